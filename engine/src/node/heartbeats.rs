//! One heartbeat for all shards of a server (docs/internals/scaling.md, "Heartbeats").
//!
//! The first shard opens a *round*, each shard posts its figures on a [`HeartbeatBoard`], and the first sends them
//! together. The master answers for which shards it vouches: those that have all its commands and settings. Any other
//! shard sends its own heartbeat, so nothing depends on the first shard or on the board.
//!
//! Invariants:
//! - a shard is in a round only if it has posted for that round: the others can't keep a hung shard alive;
//! - no shard waits for another.

use shards::Timestamp;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use wire::ShardIndex;
use wire::cs_api::ShardHeartbeat;

/// How long the first shard waits for the others: some ticks.
const GATHER_WITHIN: Duration = Duration::from_millis(60);

/// Shared by the shards of one process.
#[derive(Clone, Debug)]
pub struct HeartbeatBoard(Arc<Board>);

#[derive(Debug)]
struct Board {
    round: AtomicU64,
    slots: Vec<Slot>,
}

#[derive(Debug, Default)]
struct Slot {
    posted: Mutex<Option<(u64, ShardHeartbeat)>>,
    /// The last round in which the master has vouched for the shard.
    vouched: AtomicU64,
}

impl HeartbeatBoard {
    /// `None` for a server of one shard.
    pub fn of(shards: u16) -> Option<HeartbeatBoard> {
        let slots = (0..shards).map(|_| Slot::default()).collect();
        (shards > 1).then(|| HeartbeatBoard(Arc::new(Board { round: AtomicU64::new(0), slots })))
    }
}

/// One shard's part in the rounds.
pub(super) struct Rounds {
    board: Arc<Board>,
    me: usize,
    posted_round: u64,
    /// When it posted for that round, until the master has vouched.
    posted_at: Option<Timestamp>,
    /// Of the first shard: when it opened the last round, and what it has gathered while that is not sent.
    opened_at: Timestamp,
    gathered: Option<Vec<ShardHeartbeat>>,
}

impl Rounds {
    pub fn new(board: &HeartbeatBoard, me: ShardIndex) -> Rounds {
        let (board, me) = (board.0.clone(), usize::from(me.0));
        assert!(me < board.slots.len(), "the board has no slot for shard {me}");
        Rounds { board, me, posted_round: 0, posted_at: None, opened_at: Timestamp(0), gathered: None }
    }

    /// The first shard opens a round after each `interval`.
    pub(crate) fn open_if_due(&mut self, now: Timestamp, interval: Duration) {
        if self.me == 0 && self.gathered.is_none() && now.since(self.opened_at) >= interval {
            self.board.round.fetch_add(1, Relaxed);
            (self.opened_at, self.gathered) = (now, Some(Vec::new()));
        }
    }

    /// Posts the shard's figures if a new round is open.
    pub fn post(&mut self, now: Timestamp, figures: impl FnOnce() -> ShardHeartbeat) {
        let round = self.board.round.load(Relaxed);
        if round == self.posted_round {
            return;
        }
        let heartbeat = figures();
        if let Ok(mut posted) = self.board.slots[self.me].posted.try_lock() {
            *posted = Some((round, heartbeat));
            (self.posted_round, self.posted_at) = (round, Some(now));
        }
    }

    /// What the first shard must send now, with the number of the round.
    pub fn gather(&mut self, now: Timestamp) -> Option<(u64, Vec<ShardHeartbeat>)> {
        let (gathered, round) = (self.gathered.as_mut()?, self.board.round.load(Relaxed));
        let posts = self.board.slots.iter().filter_map(|slot| slot.posted.try_lock().ok()?.take());
        gathered.extend(posts.filter(|(of, _)| *of == round).map(|(_, heartbeat)| heartbeat));
        let is_over = gathered.len() == self.board.slots.len() || now.since(self.opened_at) >= GATHER_WITHIN;
        Some((round, self.gathered.take_if(|_| is_over)?))
    }

    /// The master has answered the first shard.
    pub fn answered(&self, round: u64, shards: &[ShardIndex]) {
        let slots = shards.iter().filter_map(|shard| self.board.slots.get(usize::from(shard.0)));
        slots.for_each(|slot| slot.vouched.store(round, Relaxed));
    }

    /// When this shard posted the figures for which the master has vouched since the last call.
    pub(crate) fn take_vouched(&mut self) -> Option<Timestamp> {
        self.posted_at.take_if(|_| self.board.slots[self.me].vouched.load(Relaxed) == self.posted_round)
    }

    pub fn session_lost(&mut self) {
        (self.posted_at, self.gathered) = (None, None);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const INTERVAL: Duration = Duration::from_millis(500);

    fn at(ms: u64) -> Timestamp {
        Timestamp(ms * 1_000_000)
    }

    fn server() -> [Rounds; 3] {
        let board = HeartbeatBoard::of(3).unwrap();
        [0, 1, 2].map(|shard| Rounds::new(&board, ShardIndex(shard)))
    }

    /// A tick of a shard. Returns the round and the shards that it sends.
    fn tick(shard: &mut Rounds, ms: u64) -> Option<(u64, Vec<u16>)> {
        let heartbeat = ShardHeartbeat { shard: ShardIndex(shard.me as u16), ..ShardHeartbeat::default() };
        shard.open_if_due(at(ms), INTERVAL);
        shard.post(at(ms), || heartbeat);
        shard.gather(at(ms)).map(|(round, all)| (round, all.iter().map(|one| one.shard.0).collect()))
    }

    #[test]
    fn a_round_is_sent_when_all_have_posted_and_only_the_vouched_count_as_heard() {
        let mut shards = server();
        assert_eq!([0, 1, 2].map(|n| tick(&mut shards[n], 500 + n as u64)), [None, None, None]);
        assert_eq!(tick(&mut shards[0], 520), Some((1, vec![0, 1, 2])));
        shards[0].answered(1, &[ShardIndex(0), ShardIndex(2), ShardIndex(9)]);
        assert_eq!(shards.each_mut().map(Rounds::take_vouched), [Some(at(500)), None, Some(at(502))]);
        assert_eq!(shards.each_mut().map(Rounds::take_vouched), [None; 3]);
    }

    #[test]
    fn a_late_post_and_a_late_answer_do_not_count_for_the_next_round() {
        let [mut first, mut late, _] = server();
        assert_eq!([tick(&mut first, 500), tick(&mut first, 560)], [None, Some((1, vec![0]))]);
        tick(&mut late, 600);
        assert_eq!([tick(&mut first, 1000), tick(&mut first, 1060)], [None, Some((2, vec![0]))]);
        first.answered(1, &[ShardIndex(0)]);
        assert_eq!(first.take_vouched(), None);
    }
}
