//! Windows for the senders of a shard's requests, which are either clients or files.
//!
//! While several senders use the shard, each may have a *window* of work in progress, and its further requests wait
//! here. So the queues of journal, disk and peers hold a window of a greedy sender, not all that it has sent. The window
//! shrinks while that shortens the latency of a modest sender, and grows otherwise: a device that is slow at any depth
//! keeps its throughput. A lone sender is not counted at all.
//!
//! Invariants:
//! - the requests of one sender, over all its connections, go on in the order in which they came;
//! - a request that hangs leaves the window after [`STUCK_AFTER`].

use shards::numbers::ByNumber;
use shards::{ConnId, Timestamp};
use std::collections::VecDeque;
use std::collections::hash_map::Entry;
use std::hash::Hash;
use std::time::Duration;
use wire::{Frame, Head, Kind};

/// A request costs 1, and 1 more for each so many bytes.
const BYTES_PER_COST: usize = 64 << 10;
const MIN_WINDOW: u32 = 8;
const MAX_WINDOW: u32 = 128;
/// A sender counts as present for this long after its last request.
const PRESENT_FOR: Duration = Duration::from_millis(250);
const STUCK_AFTER: Duration = Duration::from_millis(100);
/// A latency that is never too long.
const SHORT_NS: u64 = 200_000;

#[derive(Default)]
pub(super) struct Shares<K> {
    /// The sender of the last request, and its time.
    last: Option<(K, Timestamp)>,
    /// Empty while a sender is alone.
    shares: ByNumber<K, Share>,
    flights: ByNumber<(ConnId, u64), Flight<K>>,
    /// The cost of all that is in progress or waits.
    demand: u32,
    window: Window,
    /// Their turn has come.
    ready: VecDeque<(K, ConnId, Frame)>,
}

#[derive(Default)]
struct Share {
    heard: Timestamp,
    running: u32,
    /// With `running`.
    demand: u32,
    waiting: VecDeque<(ConnId, Frame)>,
}

impl Share {
    /// Two requests of any size fit, so that the network and the disk work at the same time.
    fn has_room(&self, cost: u32, window: u32) -> bool {
        self.running < window || self.running <= cost
    }

    /// A request enters the window. `demand` is that of all senders.
    fn begin<K>(
        &mut self,
        flight: Entry<(ConnId, u64), Flight<K>>,
        demand: &mut u32,
        sender: K,
        cost: u32,
        now: Timestamp,
    ) {
        match flight {
            // The answers to two requests with one id can't be told apart, so only the first is counted.
            Entry::Occupied(_) => {
                self.demand -= cost;
                *demand -= cost;
            }
            Entry::Vacant(free) => {
                let is_probe = cost == 1 && self.demand * 4 <= *demand;
                free.insert(Flight { sender, cost, since: now, is_probe });
                self.running += cost;
            }
        }
    }
}

struct Flight<K> {
    sender: K,
    cost: u32,
    since: Timestamp,
    /// A small request of a modest sender beside greedy ones: its latency steers the window.
    is_probe: bool,
}

#[derive(Default)]
struct Window {
    /// Above [`MIN_WINDOW`]. It outlasts a pause of the other senders: one that is nearly idle must not narrow it again and again.
    extra: u32,
    /// The latency of reads and of writes with short queues; 0 if unknown.
    base_ns: [u64; 2],
    probed_at: Timestamp,
}

impl Window {
    fn size(&self) -> u32 {
        MIN_WINDOW + self.extra
    }

    fn probed(&mut self, is_write: bool, took: Duration, now: Timestamp) {
        let (base, took) = (&mut self.base_ns[usize::from(is_write)], took.as_nanos() as u64);
        self.probed_at = now;
        // The first latency must be that of short queues.
        if *base == 0 && std::mem::take(&mut self.extra) > 0 {
            return;
        }
        if *base == 0 || took < *base {
            *base = took.max(1);
        } else if self.extra == 0 {
            *base += (took - *base) / 256;
        }
        self.extra = match took > SHORT_NS.max(2 * *base) {
            true => self.extra / 2,
            false => (self.extra + 1).min(MAX_WINDOW - MIN_WINDOW),
        };
    }
}

fn cost_of(frame: &Frame) -> u32 {
    let bytes =
        if frame.head.kind == Kind::Read { frame.head.length_bytes as usize } else { frame.payload.len() };
    1 + (bytes.min(wire::MAX_IO_BYTES) / BYTES_PER_COST) as u32
}

impl<K: Copy + Ord + Hash> Shares<K> {
    /// Takes a sender's read, write or discard. Returns it if it may begin at once; else see [`Shares::next`].
    #[inline]
    pub fn arrive(&mut self, sender: K, conn: ConnId, frame: Frame, now: Timestamp) -> Option<Frame> {
        if self.passes(sender, conn, &frame, now) {
            return Some(frame);
        }
        self.hold(sender, conn, frame, now);
        None
    }

    /// Counts a request, and returns whether it may begin at once. If not, [`Shares::hold`] must follow.
    #[inline]
    pub fn passes(&mut self, sender: K, conn: ConnId, frame: &Frame, now: Timestamp) -> bool {
        let last = self.last.replace((sender, now));
        if self.shares.is_empty() {
            let other = last.filter(|(other, at)| *other != sender && now.since(*at) < PRESENT_FOR);
            let Some((other, heard)) = other else { return true };
            self.shares.insert(other, Share { heard, ..Share::default() });
            self.window.probed_at = now;
        }
        self.passes_beside_others(sender, (conn, frame.head.request), cost_of(frame), now)
    }

    #[inline(never)]
    fn passes_beside_others(&mut self, sender: K, request: (ConnId, u64), cost: u32, now: Timestamp) -> bool {
        let share = self.shares.entry(sender).or_default();
        share.heard = now;
        share.demand += cost;
        self.demand += cost;
        let passes =
            self.ready.is_empty() && share.waiting.is_empty() && share.has_room(cost, self.window.size());
        if passes {
            share.begin(self.flights.entry(request), &mut self.demand, sender, cost, now);
        }
        passes
    }

    #[inline(never)]
    pub fn hold(&mut self, sender: K, conn: ConnId, frame: Frame, now: Timestamp) {
        self.shares.get_mut(&sender).expect("its request was counted").waiting.push_back((conn, frame));
        self.admit(sender, self.window.size(), now);
    }

    #[inline]
    pub fn has_next(&self) -> bool {
        !self.ready.is_empty()
    }

    /// A request whose turn has come. The shard answers it, or calls [`Shares::ended`] itself.
    pub fn next(&mut self) -> Option<(K, ConnId, Frame)> {
        self.ready.pop_front()
    }

    fn admit(&mut self, sender: K, window: u32, now: Timestamp) {
        let Some(share) = self.shares.get_mut(&sender) else { return };
        while let Some(cost) = share.waiting.front().map(|(_, frame)| cost_of(frame))
            && share.has_room(cost, window)
            && let Some((conn, frame)) = share.waiting.pop_front()
        {
            share.begin(self.flights.entry((conn, frame.head.request)), &mut self.demand, sender, cost, now);
            self.ready.push_back((sender, conn, frame));
        }
    }

    /// The shard sends this answer.
    #[inline]
    pub fn ended(&mut self, conn: ConnId, answer: &Head, now: Timestamp) {
        if !self.flights.is_empty() {
            self.leave_window(conn, answer, now);
        }
    }

    #[inline(never)]
    fn leave_window(&mut self, conn: ConnId, answer: &Head, now: Timestamp) {
        let Some(flight) = self.flights.remove(&(conn, answer.request)) else { return };
        if flight.is_probe && answer.status == wire::Status::Ok {
            match answer.kind {
                Kind::ReadDone => self.window.probed(false, now.since(flight.since), now),
                Kind::WriteDone => self.window.probed(true, now.since(flight.since), now),
                _ => {}
            }
        }
        let share = self.shares.get_mut(&flight.sender).expect("a sender with flights has a share");
        share.running -= flight.cost;
        share.demand -= flight.cost;
        self.demand -= flight.cost;
        if !share.waiting.is_empty() {
            self.admit(flight.sender, self.window.size(), now);
        }
    }

    pub fn tick(&mut self, now: Timestamp, is_stopping: bool) {
        if self.shares.is_empty() {
            return;
        }
        let Shares { shares, flights, demand, .. } = self;
        flights.retain(|_, flight| {
            let is_stuck = now.since(flight.since) >= STUCK_AFTER;
            if is_stuck && let Some(share) = shares.get_mut(&flight.sender) {
                share.running -= flight.cost;
                share.demand -= flight.cost;
                *demand -= flight.cost;
            }
            !is_stuck
        });
        shares.retain(|_, share| share.demand > 0 || now.since(share.heard) < PRESENT_FOR);
        if now.since(self.window.probed_at) >= PRESENT_FOR {
            self.window.extra = MAX_WINDOW - MIN_WINDOW;
        }
        let is_over = self.shares.len() < 2 || is_stopping;
        let window = if is_over { u32::MAX } else { self.window.size() };
        while let Some(sender) = self.first_with_room(window) {
            self.admit(sender, window, now);
        }
        if is_over {
            self.shares.clear();
            self.flights.clear();
            self.demand = 0;
        }
    }

    fn first_with_room(&self, window: u32) -> Option<K> {
        let may_go =
            self.shares.iter().filter(|(_, share)| share.running < window && !share.waiting.is_empty());
        may_go.map(|(sender, _)| *sender).min()
    }

    /// Whether several senders use the shard.
    pub fn is_shared(&self) -> bool {
        !self.shares.is_empty()
    }

    /// Requests that wait for their turn.
    pub fn waiting(&self) -> usize {
        self.shares.values().map(|share| share.waiting.len()).sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use wire::Status;

    const GREEDY: u64 = 1;
    const MODEST: u64 = 2;

    /// A shard that does `parallel` requests at once, each in 100 µs, for clients that keep their depths.
    struct Bench {
        fairness: Shares<u64>,
        now: Timestamp,
        queue: VecDeque<(ConnId, Head)>,
        sent_at: Vec<Timestamp>,
        /// By client: the last request that was let in, and the latencies.
        last: [u64; 3],
        took: [Vec<Duration>; 3],
    }

    impl Bench {
        fn send(&mut self, client: u64) {
            self.sent_at.push(self.now);
            let (conn, frame) =
                (ConnId(client), Frame::bare(Head::new(Kind::Write, self.sent_at.len() as u64)));
            let passed = self.fairness.arrive(client, conn, frame, self.now);
            self.take(passed.map(|frame| (conn, frame)));
        }

        fn take(&mut self, passed: Option<(ConnId, Frame)>) {
            for (conn, frame) in passed
                .into_iter()
                .chain(std::iter::from_fn(|| self.fairness.next().map(|(_, conn, frame)| (conn, frame))))
            {
                let before = std::mem::replace(&mut self.last[conn.0 as usize], frame.head.request);
                assert!(before < frame.head.request, "a client's requests keep their order");
                self.queue.push_back((conn, frame.head));
            }
        }

        fn run(depths: [usize; 2], parallel: usize, step: Duration) -> Bench {
            let (fairness, now, queue, sent_at) = Default::default();
            let mut b = Bench { fairness, now, queue, sent_at, last: [0; 3], took: Default::default() };
            (0..depths[1]).for_each(|_| b.send(MODEST));
            (0..depths[0]).for_each(|_| b.send(GREEDY));
            for round in 1..=3000 {
                b.now = b.now.after(step);
                for (conn, head) in b.queue.drain(..parallel.min(b.queue.len())).collect::<Vec<_>>() {
                    b.took[conn.0 as usize].push(b.now.since(b.sent_at[head.request as usize - 1]));
                    b.fairness.ended(conn, &head.reply(Kind::WriteDone, Status::Ok), b.now);
                    b.take(None);
                    b.send(conn.0);
                }
                if round % 10 == 0 {
                    b.fairness.tick(b.now, false);
                    b.take(None);
                }
            }
            b.took.iter_mut().for_each(|took| took.sort());
            b
        }
    }

    const STEP: Duration = Duration::from_micros(100);

    #[test]
    fn a_modest_client_does_not_wait_behind_the_whole_queue_of_a_greedy_one() {
        let b = Bench::run([256, 1], 4, STEP);
        let modest = &b.took[MODEST as usize];
        assert!(modest[modest.len() * 99 / 100] <= STEP * 256 / 4 / 8, "{:?}", modest.last());
        assert_eq!(modest.len() + b.took[GREEDY as usize].len(), 4 * 3000, "the shard is never idle");
    }

    #[test]
    fn a_device_that_is_slow_at_any_depth_keeps_a_deep_queue() {
        let b = Bench::run([100, 1], 1000, STEP * 20);
        assert!(b.took[GREEDY as usize].len() > 95 * 3000, "{}", b.took[GREEDY as usize].len());
    }

    #[test]
    fn a_client_that_returns_from_a_pause_does_not_narrow_the_window() {
        let mut b = Bench::run([100, 1], 1000, STEP * 20);
        b.now = b.now.after(PRESENT_FOR);
        b.fairness.tick(b.now, false);
        b.queue.clear();
        b.send(MODEST);
        (0..100).for_each(|_| b.send(GREEDY));
        assert_eq!(b.queue.len(), 101);
    }

    #[test]
    fn a_lone_client_is_not_counted() {
        let b = Bench::run([256, 0], 4, STEP);
        assert_eq!((b.queue.len(), b.fairness.flights.capacity(), b.fairness.shares.capacity()), (256, 0, 0));
    }

    #[test]
    fn nothing_waits_for_long_behind_requests_that_hang_or_a_client_that_has_left() {
        let mut b = Bench::run([256, 1], 0, Duration::ZERO);
        assert_eq!(b.queue.len(), 1 + MIN_WINDOW as usize);
        for (wait, let_in) in [(STUCK_AFTER, 1 + 2 * MIN_WINDOW as usize), (PRESENT_FOR, 257)] {
            b.now = b.now.after(wait);
            b.fairness.tick(b.now, false);
            b.take(None);
            assert_eq!(b.queue.len(), let_in);
        }
        assert!(b.fairness.shares.is_empty());
    }
}
