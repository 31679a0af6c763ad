//! Parked blocks (docs/internals/writeback.md, "Parked blocks"). Guests overwrite the same blocks again and again, and the
//! write to a block's place in `data`, its *home*, costs much more than its record. So on flash, a checkpoint may *park* a
//! block: it saves the new checksum and trims the record, but leaves the data in the journal. The block goes home when the
//! ring comes round to it, unless it has been overwritten by then.
//!
//! A parked block is known by its home, and not by its chunk. Forks, listings and the scrub therefore see no difference,
//! and only what reads `data` asks here first.
//!
//! Invariants:
//! - the journal retains each block that memory or the committed checkpoint has parked;
//! - a parked block's home has space in the file system, and its extent is referenced;
//! - the delta log has every change of the table, so a start reads none of these blocks. A checkpoint that may not log sends
//!   all of them home.

pub mod idle;
mod recent;

use super::pages::CheckpointId;
use super::pages::deltas::DeltaLog;
use super::{EXTENT_BLOCKS, StoreConfig};
use recent::Recent;
use shards::BLOCK_BYTES;
use shards::journal::{Journal, Position};
use shards::numbers::ByNumber;
use shards::sabotage::{Sabotage, on};
use std::collections::VecDeque;

/// The table has so many parts, so that no turn of the loop rehashes or compacts all of it.
const PARTS: u64 = 256;
/// So many blocks go home together at most.
const GROUP_BLOCKS: usize = 256;

/// The number of a block in `data`.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Home(pub u64);

impl Home {
    #[inline]
    pub fn at(offset: u64) -> Home {
        Home(offset / BLOCK_BYTES as u64)
    }

    pub fn offset(self) -> u64 {
        self.0 * BLOCK_BYTES as u64
    }

    /// The part of the table that has the block.
    #[inline]
    pub fn part(self) -> u32 {
        (self.0 / u64::from(EXTENT_BLOCKS) % PARTS) as u32
    }
}

/// A block is parked at this position of the journal, or not any more.
pub type Change = (Home, Option<Position>);

/// How a journal is divided between records that a start replays, and parked blocks.
#[derive(Clone, Copy)]
pub struct Limits {
    /// Checkpoints keep the untrimmed records within this.
    pub replayed_bytes: u64,
    /// A block goes home when it is so far behind the end of the journal.
    pub window_bytes: u64,
    /// Of the queue. Its memory and that of the table stay below 48 bytes for each.
    blocks: usize,
}

impl Limits {
    /// `None` if the journal is too small to park blocks.
    pub fn of(config: &StoreConfig, journal: &Journal) -> Option<Limits> {
        let replayed_bytes = config.overlay_bytes / 3 * 4;
        let window_bytes = journal.usable_bytes().saturating_sub(replayed_bytes);
        let blocks = (config.overlay_bytes as usize / 96).min(DeltaLog::max_parked_blocks(config));
        (window_bytes >= replayed_bytes).then_some(Limits { replayed_bytes, window_bytes, blocks })
    }
}

#[derive(Clone, Copy)]
struct Entry {
    /// In blocks.
    position: u64,
    /// The running checkpoint writes to the home.
    is_leaving: bool,
}

/// Blocks that one checkpoint has parked. Many have been parked again since, or have left.
struct Group {
    oldest: Position,
    blocks: Vec<(Home, Position)>,
}

#[derive(Default)]
pub struct Parked {
    /// Empty until the first block is parked.
    parts: Vec<ByNumber<Home, Entry>>,
    count: usize,
    /// The oldest first.
    queue: VecDeque<Group>,
    queued: usize,
    /// The groups that the running checkpoint has added.
    new_groups: usize,
    /// Those that the delta log lacks.
    changes: Vec<Change>,
    /// The first checkpoint since which blocks have been parked without a pause. Earlier records of the log are void.
    since: Option<CheckpointId>,
    recent: Recent,
}

impl Parked {
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.count == 0
    }

    pub fn count(&self) -> usize {
        self.count
    }

    /// Where the data of a block is, unless that is at its home.
    #[inline]
    pub fn find(&self, home: Home) -> Option<Position> {
        if self.is_empty() { None } else { self.search(home) }
    }

    #[inline(never)]
    fn search(&self, home: Home) -> Option<Position> {
        self.parts[home.part() as usize].get(&home).map(|entry| Position(entry.position * BLOCK_BYTES as u64))
    }

    // ---- the plan of a checkpoint ----

    /// Whether a block that is due should be parked: only if it was written a short while ago. Reading it back for its way
    /// home costs about half as much as an overwrite saves, and on a large disk most blocks are not written again soon.
    #[inline]
    pub fn is_hot(&mut self, limits: Limits, home: Home) -> bool {
        let remembered = limits.blocks.min((limits.window_bytes / BLOCK_BYTES as u64) as usize) / 2;
        self.recent.note(home, remembered) || self.find(home).is_some()
    }

    /// The running checkpoint writes to a home. Returns whether that has a parked block, for which it has no other write.
    /// [`Parked::remove`] must then follow.
    #[inline]
    pub fn begin_leaving(&mut self, home: Home) -> bool {
        let entry = if self.is_empty() { None } else { self.parts[home.part() as usize].get_mut(&home) };
        entry.is_some_and(|entry| !std::mem::replace(&mut entry.is_leaving, true))
    }

    /// Whether the oldest blocks must go home. `limits` is `None` if all must.
    pub fn is_due(&self, limits: Option<Limits>, journal: &Journal) -> bool {
        self.queue.front().filter(|_| !on(Sabotage::OverwriteParkedBlocks)).is_some_and(|group| {
            limits.is_none_or(|limits| {
                journal.end().0 - group.oldest.0 > limits.window_bytes || self.queued > limits.blocks
            })
        })
    }

    /// Takes the oldest blocks from the queue. Returns those that still have to go home, which are leaving from now on.
    pub fn take_oldest(&mut self) -> Option<Vec<(Home, Position)>> {
        let mut blocks = self.queue.pop_front()?.blocks;
        self.queued -= blocks.len();
        blocks.retain(|&(home, position)| self.find(home) == Some(position) && self.begin_leaving(home));
        Some(blocks)
    }

    // ---- changes ----

    /// The running checkpoint parks a block.
    #[inline]
    pub fn park(&mut self, home: Home, position: Position) {
        self.insert(home, position);
        self.changes.push((home, Some(position)));
        self.enqueue(home, position);
    }

    fn insert(&mut self, home: Home, position: Position) {
        self.parts.resize_with(PARTS as usize, ByNumber::default);
        let entry = Entry { position: position.0 / BLOCK_BYTES as u64, is_leaving: false };
        self.count += usize::from(self.parts[home.part() as usize].insert(home, entry).is_none());
    }

    fn enqueue(&mut self, home: Home, position: Position) {
        if self.new_groups == 0 || self.queue.back().is_some_and(|group| group.blocks.len() == GROUP_BLOCKS) {
            self.queue.push_back(Group { oldest: position, blocks: Vec::with_capacity(GROUP_BLOCKS) });
            self.new_groups += 1;
        }
        let group = self.queue.back_mut().expect("one was just added");
        group.oldest = group.oldest.min(position);
        group.blocks.push((home, position));
        self.queued += 1;
    }

    /// A home has its data, or none that is needed.
    pub fn remove(&mut self, home: Home) {
        if !self.is_empty() && self.parts[home.part() as usize].remove(&home).is_some() {
            self.count -= 1;
            self.changes.extend((!on(Sabotage::KeepParkedBlocks)).then_some((home, None)));
        }
    }

    /// No map page names an extent any more, or a large write has replaced its contents.
    #[inline]
    pub fn forget_extent(&mut self, extent: u32) {
        if !self.is_empty() {
            let first = u64::from(extent) * u64::from(EXTENT_BLOCKS);
            (first..first + u64::from(EXTENT_BLOCKS)).for_each(|block| self.remove(Home(block)));
        }
    }

    // ---- the delta log ----

    /// Logs the changes so far.
    pub fn log_changes(&mut self, log: &mut DeltaLog) {
        log.log_parked(&self.changes);
        self.changes.clear();
    }

    /// Logs a part of the table again, so that its older records are not needed. Returns the number of its blocks.
    pub fn compact(&mut self, part: u32, log: &mut DeltaLog) -> usize {
        log.forget_parked(part);
        let Some(entries) = self.parts.get(part as usize) else { return 0 };
        let position = |entry: &Entry| Some(Position(entry.position * BLOCK_BYTES as u64));
        self.changes.extend(entries.iter().map(|(home, entry)| (*home, position(entry))));
        entries.len()
    }

    /// The running checkpoint has all its changes. It trims the journal next.
    pub fn checkpoint_encoded(
        &mut self,
        checkpoint: CheckpointId,
        log: &mut DeltaLog,
        journal: &mut Journal,
    ) {
        // The groups of one checkpoint are in no order, and each group must stand for all behind it.
        let new_groups = std::mem::take(&mut self.new_groups);
        let mut oldest = Position(u64::MAX);
        for (nth, group) in self.queue.iter_mut().rev().enumerate() {
            if nth >= new_groups && group.oldest <= oldest {
                break;
            }
            oldest = oldest.min(group.oldest);
            group.oldest = oldest;
        }
        if self.is_empty() {
            if self.since.take().is_some() {
                (0..PARTS as u32).for_each(|part| log.forget_parked(part));
            }
            *self = Parked { recent: std::mem::take(&mut self.recent), ..Parked::default() };
            return;
        }
        self.log_changes(log);
        log.log_parked_since(*self.since.get_or_insert(checkpoint));
        if journal.occupied_bytes() == journal.used_bytes() {
            self.retain(journal);
        }
    }

    /// Lets the journal reuse what only earlier checkpoints have parked.
    pub fn retain(&self, journal: &mut Journal) {
        journal.retain_from(self.queue.front().map(|group| group.oldest));
    }

    // ---- recovery ----

    /// Applies the changes that the log has since this checkpoint, in their order. The error says what was found.
    pub fn load(
        &mut self,
        since: CheckpointId,
        changes: impl Iterator<Item = Change>,
        journal: &mut Journal,
    ) -> Result<(), String> {
        for (home, position) in changes.filter(|_| !on(Sabotage::ForgetParkedBlocks)) {
            match position {
                Some(position) => self.insert(home, position),
                None => self.remove(home),
            }
        }
        (self.since, self.changes) = (Some(since), Vec::new());
        let entries = self.parts.iter().flatten();
        let mut blocks: Vec<_> =
            entries.map(|(home, entry)| (entry.position * BLOCK_BYTES as u64, home.0)).collect();
        blocks.sort_unstable();
        let kept = journal.end().0.saturating_sub(journal.total_bytes())..journal.end().0;
        for (position, home) in blocks {
            if !kept.contains(&position) {
                return Err(format!("one at {position}, which is outside the journal"));
            }
            self.enqueue(Home(home), Position(position));
        }
        self.new_groups = 0;
        self.retain(journal);
        Ok(())
    }
}
