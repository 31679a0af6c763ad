//! Order of changes that one initiator sends through several sessions, as it does to use several gateways.
//!
//! An initiator that gets no answer gives the session up and repeats the command through another one. The first copy
//! may still lie in a buffer of a gateway that hung, and must not overwrite newer data later. Therefore
//! - a change waits for earlier, overlapping ones of other sessions of its initiator (an exclusive claim,
//!   [`super::locks`]);
//! - it needs a *proof* if another session of its initiator has changed the same region since its own was last
//!   confirmed.
//!
//! The proof is an answer of the initiator, in this very session, to a question that was asked after the change had
//! taken its place in the order. It confirms the session: the initiator had not given the change up by then, so a
//! repetition can only come after it. Without a proof the change is not made.
//!
//! Commands that change reservations or modes need the same proof before they are looked at.

use crate::{Name, Nexus};
use std::collections::HashMap;
use std::ops::Range;

/// Number of regions that are tracked. Further ones share an entry, which only costs more questions.
const REGIONS: usize = 1024;
/// 1 MiB, or 8 MiB with blocks of 4096 bytes.
const REGION_BLOCKS: u64 = 2048;

/// A point in the order of all changes of a unit.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct Moment(u64);

/// What a change needs.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Care {
    /// It must not overlap others, because the initiator has several sessions.
    pub exclusive: bool,
    /// The session must be confirmed after this moment.
    pub proof: Option<Moment>,
}

/// The last changes of a region.
#[derive(Clone, Copy, Default)]
struct Region {
    last: Moment,
    /// The session that made it, identified by when it began.
    by: Moment,
    /// The last change by any other session.
    others: Moment,
}

struct Session {
    began: Moment,
    /// When the session was last confirmed.
    stood: Moment,
}

#[derive(Default)]
struct Initiator {
    sessions: HashMap<Nexus, Session>,
    /// Empty until there is a second session.
    regions: Vec<Region>,
    /// Changes of reservations and modes.
    settings: Region,
}

#[derive(Default)]
pub struct ChangeOrder {
    initiators: HashMap<Name, Initiator>,
    now: Moment,
}

impl ChangeOrder {
    fn tick(&mut self) -> Moment {
        self.now.0 += 1;
        self.now
    }

    pub fn connect(&mut self, nexus: &Nexus) {
        let now = self.tick();
        let initiator = self.initiators.entry(nexus.initiator.clone()).or_default();
        initiator.sessions.insert(nexus.clone(), Session { began: now, stood: now });
        if initiator.sessions.len() > 1 && initiator.regions.is_empty() {
            initiator.regions = vec![Region::default(); REGIONS];
        }
    }

    pub fn disconnect(&mut self, nexus: &Nexus) {
        if let Some(initiator) = self.initiators.get_mut(&nexus.initiator) {
            initiator.sessions.remove(nexus);
            // Changes by a session that ended still matter to the others.
            if initiator.sessions.is_empty() {
                self.initiators.remove(&nexus.initiator);
            }
        }
    }

    /// Called before a command changes reservations or modes. `None`: it may do so at once. Otherwise it must be begun
    /// again when its session was confirmed after the returned moment.
    pub fn set(&mut self, nexus: &Nexus) -> Option<Moment> {
        let now = self.tick();
        let initiator = self.initiators.get_mut(&nexus.initiator)?;
        let Session { began, stood } = initiator.sessions.get(nexus)?;
        let last = &mut initiator.settings;
        let others = if last.by == *began { last.others } else { last.last };
        if others >= *stood && !initiator.regions.is_empty() {
            return Some(now);
        }
        *last = Region { last: now, by: *began, others };
        None
    }

    /// Gives a change its place in the order.
    pub fn change(&mut self, nexus: &Nexus, blocks: &Range<u64>) -> Care {
        let now = self.tick();
        let Some(initiator) = self.initiators.get_mut(&nexus.initiator) else { return Care::default() };
        let Some(Session { began, stood }) = initiator.sessions.get(nexus) else { return Care::default() };
        if initiator.regions.is_empty() {
            return Care::default();
        }
        let mut is_sure = true;
        let first = blocks.start / REGION_BLOCKS;
        let last = blocks.end.saturating_sub(1).max(blocks.start) / REGION_BLOCKS;
        for number in (first..=last).take(REGIONS) {
            let region = &mut initiator.regions[number as usize % REGIONS];
            if region.by != *began {
                region.others = region.last;
            }
            (region.last, region.by) = (now, *began);
            is_sure &= region.others < *stood;
        }
        Care { exclusive: true, proof: (!is_sure).then_some(now) }
    }

    /// Confirms a session: the initiator has answered a question that was asked after `at`.
    pub fn stands(&mut self, nexus: &Nexus, at: Moment) {
        let session = self.initiators.get_mut(&nexus.initiator).and_then(|i| i.sessions.get_mut(nexus));
        if let Some(session) = session {
            session.stood = session.stood.max(at);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::PortalGroup;

    fn nexus(initiator: &str, group: u16) -> Nexus {
        Nexus { initiator: initiator.into(), isid: [1; 6], group: PortalGroup(group) }
    }

    #[test]
    fn settings_wait_for_a_proof() {
        let (a, b) = (nexus("i", 1), nexus("i", 2));
        let mut order = ChangeOrder::default();
        order.connect(&a);
        assert_eq!(order.set(&a), None);
        order.connect(&b);
        assert_eq!(order.set(&b), None, "it came after the other one's");
        let asked = order.set(&a).expect("the other session was there");
        assert_eq!(order.set(&b), None, "what was not done is in nobody's way");
        order.stands(&a, asked);
        let asked = order.set(&a).expect("it may have been given up meanwhile");
        order.stands(&a, asked);
        assert_eq!(order.set(&a), None);
        assert_eq!(order.set(&a), None);
    }

    #[test]
    fn a_session_proves_that_it_stands_when_another_has_changed_the_same() {
        let (a, b, other) = (nexus("i", 1), nexus("i", 2), nexus("j", 1));
        let mut order = ChangeOrder::default();
        order.connect(&a);
        order.connect(&other);
        assert_eq!(order.change(&a, &(0..8)), Care::default(), "it has one session");
        order.connect(&b);
        assert_eq!(order.change(&a, &(0..8)), Care { exclusive: true, proof: None }, "the same as before");
        assert_eq!(order.change(&other, &(0..8)), Care::default());
        let asked = order.change(&b, &(0..8)).proof.expect("the other session was there");
        assert!(order.change(&b, &(0..8)).proof.is_some(), "as long as it has not answered");
        order.stands(&b, asked);
        assert_eq!(order.change(&b, &(0..8)).proof, None);
        assert_eq!(order.change(&a, &(1 << 20..1 << 21)).proof, None, "nobody was there");
        // The other session has ended, but its changes still count.
        order.disconnect(&b);
        assert!(order.change(&a, &(4..5)).proof.is_some());
        assert!(order.change(&a, &(0..u64::MAX)).proof.is_some());
        order.disconnect(&a);
        order.connect(&a);
        assert_eq!(order.change(&a, &(0..8)), Care::default(), "nothing of before can come any more");
    }
}
