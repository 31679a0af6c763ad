//! What the master knows of the archive on one chunk server, and the next command for it.
//!
//! Invariants:
//! - one command is in flight, and what is known of the slots stems from this connection. So a deposed master, whose
//!   entries are committed ones too, does no harm;
//! - a generation is cleared only when a newer one makes it needless, or when all slots are taken.

use super::feed::{Feed, Source};
use shards::{ConnId, Io, Timestamp};
use std::cmp::Ordering;
use std::net::IpAddr;
use std::time::Duration;
use wire::Status;
use wire::archive::{ArchiveCommand, ArchiveReply, GenerationHead, SLOTS, SlotContents};

/// Changes are gathered for so long. Each write costs the holder two flushes.
const WRITE_EVERY: Duration = Duration::from_millis(200);
/// A server that owes an answer, or has not caught up with the log, for longer is replaced.
const STALLED_AFTER: Duration = Duration::from_secs(10);
/// After a failure, and twice as long after each further one.
const FIRST_PAUSE: Duration = Duration::from_secs(2);
const MAX_DOUBLINGS: u32 = 7;
/// A generation is replaced when its log is longer than its snapshot, and than this.
const MIN_LOG_BYTES: u64 = if cfg!(test) { 64 << 10 } else { 4 << 20 };
/// Nobody reads a generation before the disaster, so damage is outlived rather than found.
const MAX_AGE_MS: u64 = 24 * 3_600_000;

/// What the archiver wants of all servers.
#[derive(Clone, Copy)]
pub(super) struct Goal {
    /// All chosen holders have the log up to here.
    pub covered: Option<u64>,
    /// [`GenerationHead::recipients`] of a new generation.
    pub recipients: [u8; 16],
    /// The archive is turned off.
    pub is_off: bool,
}

pub(super) struct Holder {
    conn: ConnId,
    ip: IpAddr,
    /// It is not on the master's host.
    is_remote: bool,
    /// `None` until it has answered, and after a failure.
    slots: Option<[SlotContents; SLOTS]>,
    /// The generation that is complete and gets the log, and the one whose snapshot is being sent.
    current: Option<Feed>,
    next: Option<Feed>,
    /// The slot of a snapshot that has failed. It is cleared at once: it may have filled the file system.
    abandoned: Option<usize>,
    /// When the command in flight was sent, and whether it is a write.
    asked: Option<(Timestamp, bool)>,
    /// The last write was for `current`.
    wrote_log: bool,
    log_due: Timestamp,
    /// When a write last had all entries, or none was needed.
    caught_up_at: Timestamp,
    /// Since the last complete write.
    failures: u32,
    is_full: bool,
    paused_until: Timestamp,
}

impl Holder {
    pub fn new(conn: ConnId, ip: IpAddr, is_remote: bool, now: Timestamp) -> Holder {
        Holder {
            conn,
            ip,
            is_remote,
            slots: None,
            current: None,
            next: None,
            abandoned: None,
            asked: None,
            wrote_log: false,
            log_due: now,
            caught_up_at: now,
            failures: 0,
            is_full: false,
            paused_until: now,
        }
    }

    pub fn conn(&self) -> ConnId {
        self.conn
    }

    pub fn ip(&self) -> IpAddr {
        self.ip
    }

    pub fn is_remote(&self) -> bool {
        self.is_remote
    }

    /// The next write of the log gathers no more changes.
    pub fn hurry(&mut self, now: Timestamp) {
        self.log_due = now;
    }

    /// Its first answer is still to come.
    pub fn is_unknown(&self, now: Timestamp) -> bool {
        self.slots.is_none() && !self.is_failing(now)
    }

    pub fn is_usable(&self, now: Timestamp) -> bool {
        self.slots.is_some() && !self.is_stalled(now) && now >= self.paused_until
    }

    pub fn is_failing(&self, now: Timestamp) -> bool {
        self.failures > 0 || self.is_stalled(now)
    }

    /// Its file system has refused a write for lack of space, and it is too early to try again.
    pub fn is_full(&self, now: Timestamp) -> bool {
        self.is_full && now < self.paused_until
    }

    fn is_stalled(&self, now: Timestamp) -> bool {
        self.asked.is_some_and(|(at, _)| now.since(at) > STALLED_AFTER)
    }

    pub fn is_receiving_snapshot(&self) -> bool {
        self.next.is_some()
    }

    /// The stored head of the generation that gets the log.
    pub fn current(&self) -> Option<&GenerationHead> {
        self.slots.as_ref()?[self.current.as_ref()?.slot()].head()
    }

    /// The entries behind this one must stay in the master's memory.
    pub fn needs_log_behind(&self, now: Timestamp) -> Option<u64> {
        let feeds = self.current.iter().chain(&self.next).filter(|_| !self.is_stalled(now));
        feeds.map(|feed| feed.head().last_index).min()
    }

    pub fn on_reply(&mut self, reply: ArchiveReply, now: Timestamp) {
        let Some((_, was_write)) = self.asked.take() else { return };
        if let ArchiveReply::Failed { status, .. } = reply {
            self.is_full = status == Status::NoSpace;
        }
        let Some(slots) = reply.slots() else { return self.fail(now) };
        self.slots = Some(slots);
        let is_stored = |feed: &Feed| slots[feed.slot()].head() == Some(feed.head());
        if let Some(complete) = self.next.take_if(|feed| is_stored(feed)) {
            self.current = Some(complete);
        }
        // A server that has room for the log, and none for the next snapshot, has not recovered.
        if was_write && self.next.is_none() && self.current.as_ref().is_some_and(is_stored) {
            (self.failures, self.is_full) = (0, false);
        }
    }

    fn fail(&mut self, now: Timestamp) {
        (self.slots, self.current) = (None, None);
        self.abandoned = self.next.take().map(|feed| feed.slot());
        self.paused_until = now.after(FIRST_PAUSE * (1 << self.failures.min(MAX_DOUBLINGS)));
        self.failures += 1;
    }

    /// The list of its slots, unless that is known or on its way.
    pub fn first_command(&mut self, now: Timestamp) -> Option<ArchiveCommand> {
        if self.slots.is_some() || self.asked.is_some() {
            return None;
        }
        self.asked = Some((now, false));
        Some(ArchiveCommand::List)
    }

    /// `is_chosen`: it is to hold a copy. Another server gets the log only until the chosen ones have their copies.
    pub fn next_command(
        &mut self,
        is_chosen: bool,
        goal: Goal,
        source: Source<'_>,
        io: &mut dyn Io,
    ) -> Option<ArchiveCommand> {
        if self.asked.is_some() {
            return None;
        }
        let command = self.decide(is_chosen, goal, source, io)?;
        self.asked = Some((io.now(), matches!(command, ArchiveCommand::Write { .. })));
        Some(command)
    }

    fn decide(
        &mut self,
        is_chosen: bool,
        goal: Goal,
        source: Source<'_>,
        io: &mut dyn Io,
    ) -> Option<ArchiveCommand> {
        let now = io.now();
        let is_paused = now < self.paused_until;
        if let Some(slot) = self.abandoned.take() {
            return Some(ArchiveCommand::Clear { slot: slot as u8 });
        }
        let Some(slots) = self.slots else { return (!is_paused).then_some(ArchiveCommand::List) };
        let is_needed = !goal.is_off && !is_paused && (is_chosen || goal.covered.is_none());
        self.current.take_if(|feed| !is_needed || !source.continues(feed.head()));
        self.next.take_if(|feed| !is_needed || !is_chosen || !source.continues(feed.head()));
        if self.current.is_none() && self.next.is_none() {
            self.caught_up_at = now;
            let heads =
                slots.iter().enumerate().filter_map(|(slot, contents)| Some((slot, *contents.head()?)));
            let usable = heads.filter(|(_, head)| is_needed && source.continues(head));
            let newest = usable.max_by_key(|(_, head)| (head.last_index, head.snapshot_index));
            self.current = newest.map(|(slot, head)| Feed::resume(slot, head));
        }
        let in_use = [&self.current, &self.next].map(|feed| feed.as_ref().map(Feed::slot));
        let others = || (0..SLOTS).filter(|slot| !in_use.contains(&Some(*slot)));
        let covered = goal.covered.max(self.current().map(|head| head.last_index));
        if let Some(slot) = others().find(|slot| is_needless(&slots[*slot], covered, goal.is_off, source)) {
            return Some(ArchiveCommand::Clear { slot: slot as u8 });
        }
        if is_needed && is_chosen && self.next.is_none() && self.wants_snapshot(goal, io.wall_ms()) {
            let slot = others().min_by(|a, b| value(&slots[*a], &slots[*b])).expect("two slots are left");
            if slots[slot] != SlotContents::Empty {
                return Some(ArchiveCommand::Clear { slot: slot as u8 });
            }
            self.next = Feed::begin(slot, source, io);
        }
        self.write(source, io)
    }

    fn wants_snapshot(&self, goal: Goal, now_ms: u64) -> bool {
        self.current().is_none_or(|head| {
            head.bytes.saturating_sub(head.snapshot_bytes) > head.snapshot_bytes.max(MIN_LOG_BYTES)
                || head.recipients != goal.recipients
                || head.begun_ms.abs_diff(now_ms) > MAX_AGE_MS
        })
    }

    /// The log and the next snapshot take turns.
    fn write(&mut self, source: Source<'_>, io: &mut dyn Io) -> Option<ArchiveCommand> {
        let (now, applied) = (io.now(), source.state.applied());
        let lags = |feed: &Feed| feed.has_unsent() || feed.head().last_index < applied;
        if !self.current.iter().chain(&self.next).any(lags) {
            self.caught_up_at = now;
        }
        let is_turn = now >= self.log_due && (self.next.is_none() || !self.wrote_log);
        let log = self.current.as_mut().filter(|feed| is_turn && lags(feed));
        let is_log = log.is_some();
        let feed = log.or(self.next.as_mut())?;
        let command = feed.next_write(source, io);
        self.wrote_log = is_log;
        if feed.head().last_index == applied {
            self.caught_up_at = now;
            if is_log && !feed.has_unsent() {
                self.log_due = now.after(WRITE_EVERY);
            }
        } else if now.since(self.caught_up_at) > STALLED_AFTER {
            self.fail(now);
            return None;
        }
        Some(command)
    }
}

/// `covered`: newer generations have the log up to there.
fn is_needless(contents: &SlotContents, covered: Option<u64>, is_off: bool, source: Source<'_>) -> bool {
    let Some(head) = contents.head() else { return *contents == SlotContents::Partial };
    match head.history.compare(source.history) {
        // While the recovery is open, the administrator may repeat it from this generation.
        Some(Ordering::Less) => source.state.recovery().is_none() && (is_off || covered.is_some()),
        // One that is ahead shows that this master is deposed.
        Some(Ordering::Equal) if is_off => head.last_index <= source.state.applied(),
        Some(Ordering::Equal) => covered.is_some_and(|covered| head.last_index <= covered),
        Some(Ordering::Greater) | None => false,
    }
}

/// Orders slots by what is lost if they are cleared.
fn value(one: &SlotContents, other: &SlotContents) -> Ordering {
    match (one.head(), other.head()) {
        (Some(one), Some(other)) => one.compare_age(other),
        (one, other) => one.is_some().cmp(&other.is_some()),
    }
}
