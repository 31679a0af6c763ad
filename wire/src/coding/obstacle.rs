//! What holds the conversions of a file up. [`Progress`] carries it as the text that all releases send and show.

use super::Progress;
use crate::CsId;
use std::fmt;

const RECOVERY: &str = "nothing is sealed until the recovery is finished";
const NO_ROOM_TO_THAW: &str = " has no room to thaw a chunk";
const FAILED: &str = "a chunk can't be converted, because ";

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Obstacle<'a> {
    Recovery,
    NoRoomToThaw(CsId),
    /// Why the master has given a chunk up. It still tries now and then.
    Failed(&'a str),
    /// The master's reason why the fragments can't be placed.
    Placement(&'a str),
}

impl fmt::Display for Obstacle<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Obstacle::Recovery => f.write_str(RECOVERY),
            Obstacle::NoRoomToThaw(cs) => write!(f, "CS#{cs}{NO_ROOM_TO_THAW}"),
            Obstacle::Failed(why) => write!(f, "{FAILED}{why}"),
            Obstacle::Placement(why) => f.write_str(why),
        }
    }
}

impl Progress {
    pub fn parsed_obstacle(&self) -> Option<Obstacle<'_>> {
        let text = self.obstacle.as_deref()?;
        let full = || text.strip_prefix("CS#")?.strip_suffix(NO_ROOM_TO_THAW)?.parse().ok().map(CsId);
        Some(match (text, text.strip_prefix(FAILED)) {
            (RECOVERY, _) => Obstacle::Recovery,
            (_, Some(why)) => Obstacle::Failed(why),
            _ => full().map_or(Obstacle::Placement(text), Obstacle::NoRoomToThaw),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_obstacle_is_recognised_by_its_text() {
        let placement = Obstacle::Placement("no server is left to thaw after the recovery");
        let failed = Obstacle::Failed("CS#3 has no room to thaw a chunk");
        for obstacle in [Obstacle::Recovery, Obstacle::NoRoomToThaw(CsId(1025)), failed, placement] {
            let progress = Progress { obstacle: Some(obstacle.to_string()), ..Progress::default() };
            assert_eq!(progress.parsed_obstacle(), Some(obstacle));
        }
    }
}
