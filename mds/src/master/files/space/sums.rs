//! Sums the counts of the files that have changed, a few thousand chunks at each tick, and proposes the results.
//!
//! A file is summed in *spans* of chunks. While it is open for writing, the sums of its spans are kept, so a change costs one
//! span however large the file is.

use crate::server::{Context, Waiter};
use crate::state::queries::space::{Disk, disk_of, is_counted};
use crate::state::{ALL_INDEXES, Command, Internal, SpaceOp, State, StoredSpace, queries};
use shards::Timestamp;
use shards::numbers::ByNumber;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;
use wire::space::MIN_COUNTED_BYTES;
use wire::{ChunkId, FileId};

const SPAN: u32 = 8;
/// So many inodes that need no sum take as long as one chunk.
const INODES_PER_WORK: usize = 32;
/// A changed file waits for further changes: longer when many do, so that the log gets some hundred sums a second.
const WAIT_PER_FILE: Duration = Duration::from_millis(1);
const WAIT: std::ops::RangeInclusive<Duration> = Duration::from_millis(100)..=Duration::from_secs(10);
/// The spans that have lacked a count are summed again after this time, which asks for the count again.
const ASK_AGAIN: Duration = Duration::from_secs(20);
/// The kept sums of so many files are examined in a tick, and dropped if their file was closed.
const REVIEWED_PER_TICK: usize = 16;

/// The spans of a file that are outdated. `None`: all.
type Outdated = Option<BTreeSet<u32>>;

#[derive(Default)]
struct Tally {
    spans: BTreeMap<u32, StoredSpace>,
    total: StoredSpace,
}

impl Tally {
    fn set(&mut self, span: u32, new: StoredSpace) {
        let old = if new == StoredSpace::default() {
            self.spans.remove(&span)
        } else {
            self.spans.insert(span, new)
        };
        let (old, total) = (old.unwrap_or_default(), &mut self.total);
        total.used_bytes = total.used_bytes + new.used_bytes - old.used_bytes;
        total.own_bytes = total.own_bytes + new.own_bytes - old.own_bytes;
        total.snapshots_bytes = total.snapshots_bytes + new.snapshots_bytes - old.snapshots_bytes;
        total.chunks = total.chunks + new.chunks - old.chunks;
    }
}

/// The file that is being summed.
struct Pass {
    file: FileId,
    tally: Tally,
    outdated: Outdated,
    /// If all spans are outdated: the next one.
    next: u32,
    /// The spans that have lacked a count.
    incomplete: Vec<u32>,
}

pub struct Sums {
    outdated: ByNumber<FileId, Outdated>,
    /// The files of `outdated` with their times: those that need few spans, and those that need all. They take turns, so
    /// that the snapshots of a night don't hold up what guests write.
    queues: [VecDeque<(Timestamp, FileId)>; 2],
    passes: [Option<Pass>; 2],
    tallies: BTreeMap<FileId, Tally>,
    reviewed: FileId,
    /// Chunks with new counts, whose files are yet to be marked.
    counted: VecDeque<ChunkId>,
    /// The spans that have lacked a count, and when those of each file are summed again.
    incomplete: ByNumber<FileId, BTreeSet<u32>>,
    retries: VecDeque<(Timestamp, FileId)>,
    /// This master has not summed the files from this one on.
    sweep: Option<FileId>,
}

impl Default for Sums {
    fn default() -> Sums {
        Sums {
            outdated: Default::default(),
            queues: Default::default(),
            passes: Default::default(),
            tallies: Default::default(),
            reviewed: FileId(0),
            counted: Default::default(),
            incomplete: Default::default(),
            retries: Default::default(),
            sweep: Some(FileId(0)),
        }
    }
}

impl Sums {
    pub fn note(&mut self, file: FileId, index: u32, state: &State, now: Timestamp) {
        let span = (index != ALL_INDEXES).then_some(index / SPAN);
        self.mark(file, span, state, now);
        if let Some(disk) = disk_of(state, file).filter(|disk| *disk != file) {
            self.mark(disk, span, state, now);
        }
    }

    pub fn note_counted(&mut self, chunks: Vec<ChunkId>) {
        self.counted.extend(chunks);
    }

    fn mark(&mut self, file: FileId, span: Option<u32>, state: &State, now: Timestamp) {
        if let Some(outdated) = self.outdated.get_mut(&file) {
            match (outdated, span) {
                (Some(spans), Some(span)) => _ = spans.insert(span),
                (outdated, _) => *outdated = None,
            }
        } else if is_counted(state, file) || state.namespace().stored_space(file).is_some() {
            let wait = (WAIT_PER_FILE * self.queues[0].len() as u32).clamp(*WAIT.start(), *WAIT.end());
            let is_partial = span.is_some() && self.tallies.contains_key(&file);
            self.outdated.insert(file, span.map(|span| [span].into()));
            self.queues[usize::from(!is_partial)].push_back((now.after(wait), file));
        }
    }

    /// Returns the chunks whose counts are missing or outdated.
    pub fn tick(&mut self, mut budget: usize, cx: &mut Context<'_>) -> Vec<ChunkId> {
        let (state, now) = (cx.state, cx.now());
        self.mark_counted(budget / 2, state, now);
        while let Some(file) = pop_due(&mut self.retries, now) {
            let spans = self.incomplete.remove(&file).unwrap_or_default();
            spans.into_iter().for_each(|span| self.mark(file, Some(span), state, now));
        }
        self.review_tallies(state);
        let (mut wanted, mut results) = (Vec::new(), Vec::new());
        for lane in [0, 1] {
            // The first leaves half to the second.
            let reserved = if lane == 0 { budget / 2 } else { 0 };
            while budget > reserved
                && let Some(mut pass) =
                    self.passes[lane].take().or_else(|| self.begin(lane, &mut budget, state, now))
            {
                match pass.advance(state, &mut budget, reserved, &mut wanted) {
                    true => results.extend(self.end(pass, state, now)),
                    false => self.passes[lane] = Some(pass),
                }
            }
        }
        if !results.is_empty() {
            let files: Vec<FileId> = results.iter().map(|(file, _)| *file).collect();
            let op = Internal::Space(Box::new(SpaceOp::Sums(results)));
            if cx.propose(&Command::internal(cx.wall_ms(), op), Waiter::Nobody).is_err() {
                files.into_iter().for_each(|file| self.mark(file, Some(0), state, now));
            }
        }
        wanted
    }

    fn mark_counted(&mut self, mut budget: usize, state: &State, now: Timestamp) {
        while budget > 0
            && let Some(chunk) = self.counted.pop_front()
        {
            let Some(index) = state.chunks().index_of(chunk) else { continue };
            // What a fork has released counts for the disk of its original, which may be another.
            let original = state.chunks().ancestry().original_of(chunk);
            let of_original = original.and_then(|original| state.chunks().each_file_of(original).next());
            let of_original = of_original.filter(|file| state.snapshots().is_frozen(*file));
            of_original.and_then(|file| disk_of(state, file)).into_iter().for_each(|disk| {
                self.mark(disk, Some(index / SPAN), state, now);
            });
            for file in state.chunks().each_file_of(chunk) {
                self.note(file, index, state, now);
                budget = budget.saturating_sub(1);
            }
        }
    }

    fn review_tallies(&mut self, state: &State) {
        let next = self.tallies.range(self.reviewed..).map(|(file, _)| *file).take(REVIEWED_PER_TICK + 1);
        let mut next: Vec<FileId> = next.collect();
        self.reviewed = next.get(REVIEWED_PER_TICK).copied().unwrap_or(FileId(0));
        next.retain(|file| {
            !queries::is_written(state.namespace(), *file) && !self.outdated.contains_key(file)
        });
        next.into_iter().for_each(|file| _ = self.tallies.remove(&file));
    }

    fn begin(&mut self, lane: usize, budget: &mut usize, state: &State, now: Timestamp) -> Option<Pass> {
        let running = self.passes[1 - lane].as_ref().map(|pass| pass.file);
        let queued = pop_due(&mut self.queues[lane], now);
        if let Some(file) = queued.filter(|file| running == Some(*file)) {
            self.queues[lane].push_back((now.after(*WAIT.start()), file));
            return None;
        }
        let (file, outdated) = match queued {
            Some(file) => (file, self.outdated.remove(&file).expect("a queued file is outdated")),
            None if lane == 1 => {
                (self.next_of_sweep(budget, state).filter(|file| running != Some(*file))?, None)
            }
            None => return None,
        };
        let kept = self.tallies.remove(&file).filter(|_| outdated.is_some());
        let outdated = outdated.filter(|_| kept.is_some());
        Some(Pass { file, tally: kept.unwrap_or_default(), outdated, next: 0, incomplete: Vec::new() })
    }

    fn next_of_sweep(&mut self, budget: &mut usize, state: &State) -> Option<FileId> {
        for (seen, (file, size_bytes)) in state.namespace().sizes_from(self.sweep.take()?).enumerate() {
            *budget = budget.saturating_sub(usize::from(seen % INODES_PER_WORK == 0));
            let is_due = size_bytes >= MIN_COUNTED_BYTES && !self.outdated.contains_key(&file);
            if is_due || *budget == 0 {
                self.sweep = Some(FileId(file.0 + 1));
                return is_due.then_some(file);
            }
        }
        None
    }

    /// Returns the new sums, unless the state has them.
    fn end(&mut self, pass: Pass, state: &State, now: Timestamp) -> Option<(FileId, Option<StoredSpace>)> {
        let Pass { file, tally, incomplete, outdated, .. } = pass;
        let is_whole = outdated.is_none();
        let (namespace, total) = (state.namespace(), tally.total);
        let stored = namespace.stored_space(file);
        if !is_counted(state, file) {
            return stored.map(|_| (file, None));
        }
        if queries::is_written(namespace, file) {
            self.tallies.insert(file, tally);
        }
        if is_whole {
            self.incomplete.entry(file).and_modify(BTreeSet::clear);
        }
        if !incomplete.is_empty() {
            self.retries
                .extend((!self.incomplete.contains_key(&file)).then_some((now.after(ASK_AGAIN), file)));
            self.incomplete.entry(file).or_default().extend(incomplete);
        }
        // The chunks without a count are taken for full, which is further from the truth than what the file shows now.
        let missing = namespace.chunk_count_of(file).saturating_sub(total.chunks);
        let is_early =
            missing > total.chunks || missing > 0 && stored.is_none() && namespace.was_measured(file);
        let is_change = stored.unwrap_or_default() != total;
        (is_change && !is_early).then_some((file, Some(total)))
    }
}

fn pop_due(queue: &mut VecDeque<(Timestamp, FileId)>, now: Timestamp) -> Option<FileId> {
    queue.front().filter(|(due, _)| *due <= now)?;
    queue.pop_front().map(|(_, file)| file)
}

impl Pass {
    /// Sums spans until only `reserved` is left of the budget. Returns whether all are done.
    fn advance(
        &mut self,
        state: &State,
        budget: &mut usize,
        reserved: usize,
        wanted: &mut Vec<ChunkId>,
    ) -> bool {
        *budget = budget.saturating_sub(1);
        if !is_counted(state, self.file) {
            return true;
        }
        let disk = Disk::of(state, self.file);
        loop {
            let span = match &mut self.outdated {
                Some(spans) => spans.pop_first(),
                None => self
                    .next
                    .checked_mul(SPAN)
                    .and_then(|from| disk.next_index(from))
                    .map(|index| index / SPAN),
            };
            let Some(span) = span else { return true };
            self.next = span + 1;
            let before = wanted.len();
            let (sum, work) = disk.sum(span * SPAN..(span * SPAN).saturating_add(SPAN), wanted);
            self.tally.set(span, sum);
            self.incomplete.extend((wanted.len() > before).then_some(span));
            *budget = budget.saturating_sub(work);
            if *budget <= reserved {
                return false;
            }
        }
    }
}
