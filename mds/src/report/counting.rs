//! Counts of chunks by state.
//!
//! In a small cluster the counts are kept until something changes. A large one is counted in passes, a part at each tick.

use super::Report;
use super::chunk_state::{Condition, Surroundings};
use super::protection::ProtectionCheck;
use crate::master::chunks::placement;
use crate::master::chunks::scan_budget::take_with_bases;
use crate::state::{ChunkView, queries};
use shards::Timestamp;
use std::time::Duration;
use wire::coding::CodingStat;
use wire::mds_api::{ChunkCounts, ChunkState};
use wire::{ChunkId, FileId};

/// Up to this many chunks are counted when somebody asks: 10 ms.
const COUNTED_AT_ONCE: u32 = 10_000;
/// So many further files that share a chunk take as long to count as another chunk.
const SHARERS_PER_CHUNK: u64 = 4;
/// A base adds as much as so many chunks, if each disk has few chunks and its attributes must be looked up.
const CHUNKS_PER_BASE: u64 = 10;
const COUNTING_PAUSE: Duration = Duration::from_secs(10);
/// The pause is so much longer if nothing has changed.
const CALM_PAUSE: Duration = Duration::from_secs(120);
/// One more than a health condition names, so that it can tell that there are more.
const NAMED_FILES: usize = 11;

#[derive(Clone, Copy, Default)]
pub struct Counts {
    pub states: ChunkCounts,
    /// Chunks with several replicas in one failure domain.
    pub sharing: u64,
    pub coding: CodingStat,
    /// The data in bases that no chunk reads any more.
    pub replaced_bytes: u64,
    /// Chunks whose bases have too few fragments.
    pub lacking_fragments: Affected,
    /// Chunks that are healthy, but survive fewer failures than one of their files asks for.
    pub underprotected: Affected,
    /// Replicas and fragments that are yet to be made, and how many copies the master had made when they were counted.
    pub copies_due: u64,
    pub copies_made: u64,
}

/// A number of chunks, and the first of their files.
#[derive(Clone, Copy, Default)]
pub struct Affected {
    pub chunks: u64,
    files: [Option<FileId>; NAMED_FILES],
}

impl Affected {
    pub fn files(&self) -> impl Iterator<Item = FileId> {
        self.files.into_iter().flatten()
    }

    fn add(&mut self, chunks: u64, files: impl IntoIterator<Item = FileId>) {
        self.chunks += chunks;
        for file in files {
            if let Some(slot) = self.files.iter_mut().find(|slot| slot.is_none_or(|named| named == file)) {
                *slot = Some(file);
            }
        }
    }
}

#[derive(Default)]
pub struct Counting {
    /// Of the last complete pass.
    counts: Option<Counts>,
    /// Of this one so far, up to this chunk.
    pass: Counts,
    after: ChunkId,
    not_before: Timestamp,
    /// How often servers or policies have changed: by now, when this pass began, and when the last complete one did.
    upheavals: u64,
    upheavals_of_pass: u64,
    upheavals_of_counts: u64,
    /// The newest chunk when the last complete pass ended; `None` if a replica set has changed since.
    valid_up_to: Option<ChunkId>,
    /// How many files shared chunks then: a new one may ask for more than its chunks have.
    sharers: u64,
}

/// The counts of some consecutive chunks.
pub struct Part {
    counts: Counts,
    is_first: bool,
    /// The last chunk counted; `None` at the end of a pass.
    last: Option<ChunkId>,
    newest: ChunkId,
    sharers: u64,
}

impl Counting {
    pub fn add(&mut self, part: Part, now: Timestamp) {
        if part.is_first {
            (self.pass, self.upheavals_of_pass) = (Counts::default(), self.upheavals);
        }
        self.pass.states.add(part.counts.states);
        self.pass.sharing += part.counts.sharing;
        self.pass.coding.add(part.counts.coding);
        self.pass.replaced_bytes += part.counts.replaced_bytes;
        self.pass.copies_due += part.counts.copies_due;
        self.pass.copies_made = part.counts.copies_made;
        let Counts { lacking_fragments, underprotected, .. } = part.counts;
        self.pass.lacking_fragments.add(lacking_fragments.chunks, lacking_fragments.files());
        self.pass.underprotected.add(underprotected.chunks, underprotected.files());
        self.after = part.last.unwrap_or_default();
        if part.last.is_none() {
            (self.counts, self.upheavals_of_counts) = (Some(self.pass), self.upheavals_of_pass);
            (self.valid_up_to, self.sharers) = (Some(part.newest), part.sharers);
            self.not_before = now.after(COUNTING_PAUSE);
        }
    }

    /// A server came or went, or a policy changed: any number of chunks may be in another state.
    pub fn upheaval(&mut self) {
        self.upheavals += 1;
    }

    /// A single chunk may be in another state.
    pub fn chunk_changed(&mut self) {
        self.valid_up_to = None;
    }

    fn is_outdated(&self) -> bool {
        self.counts.is_none() || self.upheavals_of_counts != self.upheavals
    }
}

impl Report<'_, '_> {
    /// Calls `of` with the current state of the servers and of repair.
    pub(super) fn with_surroundings<T>(&self, of: impl FnOnce(&Surroundings<'_>) -> T) -> T {
        let servers = self.servers.views();
        let coded = self.cx.state.chunks().coded();
        of(&Surroundings {
            servers: &servers,
            tiers: placement::tiers(&servers),
            live: &|cs| self.servers.fitness(cs).of_data(),
            stage: &|chunk| self.repair.stage(chunk),
            has_gone: &|chunk| self.cx.state.chunks().losses().of(chunk).next().is_some(),
            base: &|chunk| {
                let link =
                    coded.base_link(chunk).filter(|link| link.stage != crate::state::Stage::Sealing)?;
                Some(coded.base(link.base).cloned())
            },
            parity_tier: &|chunk| queries::parity_tier_of_base(self.cx.state, coded.base_link(chunk)?.base),
            was_reported: &|chunk| self.inventory.was_reported(chunk),
        })
    }

    /// The counts without counting anything.
    pub(super) fn kept_counts(&self) -> Counts {
        self.counting.counts.unwrap_or(self.counting.pass)
    }

    pub(super) fn newest_counts(&self) -> Counts {
        if self.counts_by_and_by() || self.is_repair_idle() && self.are_counts_valid(Duration::ZERO) {
            self.kept_counts()
        } else {
            self.count(&mut queries::all_chunks(self.cx.state))
        }
    }

    /// The stages of repair change without notice.
    fn is_repair_idle(&self) -> bool {
        self.repair.has_settled() && self.repair.repairing() == 0
    }

    fn counts_by_and_by(&self) -> bool {
        let chunks = self.cx.state.chunks();
        let of_bases = chunks.coded().link_count() as u64 * CHUNKS_PER_BASE;
        chunks.count() + chunks.sharer_count() / SHARERS_PER_CHUNK + of_bases > u64::from(COUNTED_AT_ONCE)
    }

    /// Whether all chunks have been counted under this master.
    pub(super) fn has_counted(&self) -> bool {
        !self.counts_by_and_by() || self.counting.counts.is_some()
    }

    /// Whether the counts are older than the last change of a server or policy.
    pub(super) fn is_counting(&self) -> bool {
        self.counts_by_and_by() && self.counting.is_outdated()
    }

    /// Whether the kept counts of a large cluster make it needless to look at a file's chunks.
    pub(super) fn is_large_and_healthy(&self) -> bool {
        let ChunkCounts { total, healthy, lossy, .. } = self.kept_counts().states;
        self.counts_by_and_by() && !self.counting.is_outdated() && healthy == total && lossy == 0
    }

    /// While nothing is repaired or coded, they are valid for `calm_pause` longer.
    fn are_counts_valid(&self, calm_pause: Duration) -> bool {
        let (chunks, counting) = (self.cx.state.chunks(), self.counting);
        let is_calm = self.is_repair_idle() && self.kept_counts().coding == CodingStat::default();
        !counting.is_outdated()
            && counting.valid_up_to == Some(chunks.newest())
            && counting.sharers == chunks.sharer_count()
            && self.kept_counts().states.total == chunks.count()
            && self.servers.now < counting.not_before.after(if is_calm { calm_pause } else { Duration::ZERO })
    }

    /// Counts the chunks of a small cluster again, if the kept counts may be wrong.
    pub fn recount(&self, is_asked_for: bool) -> Option<Part> {
        let calm_pause = if is_asked_for { Duration::ZERO } else { CALM_PAUSE };
        let state = self.cx.state;
        let newest = state.chunks().newest();
        (!self.are_counts_valid(calm_pause) && !self.counts_by_and_by()).then(|| Part {
            counts: self.newest_counts(),
            is_first: true,
            last: None,
            newest,
            sharers: state.chunks().sharer_count(),
        })
    }

    /// Counts the next chunks, in a cluster with too many to count at once.
    pub fn count_next(&self, budget: &mut usize) -> Option<Part> {
        let (state, counting, now) = (self.cx.state, self.counting, self.servers.now);
        let is_recent = now < counting.not_before && !counting.is_outdated();
        let pauses = counting.after == ChunkId(0) && (is_recent || self.are_counts_valid(CALM_PAUSE));
        // Chunks of servers that have not found a new master yet would count as offline.
        if self.servers.phase().awaits_servers() || pauses || !self.counts_by_and_by() {
            return None;
        }
        let chunks = take_with_bases(state.chunks().ids_after(counting.after), budget, state);
        let last = chunks.last().copied().filter(|_| *budget == 0);
        let counts = self.count(&mut chunks.into_iter().filter_map(|chunk| state.chunk(chunk)));
        let (newest, sharers) = (state.chunks().newest(), state.chunks().sharer_count());
        Some(Part { counts, is_first: counting.after == ChunkId(0), last, newest, sharers })
    }

    /// Counts chunks by state.
    pub(super) fn count(&self, chunks: &mut dyn Iterator<Item = ChunkView>) -> Counts {
        let mut counts = Counts { copies_made: self.repair.copies_made(), ..Counts::default() };
        self.with_surroundings(|around| {
            let mut protection = ProtectionCheck::new(self.cx.state, around.servers);
            for view in chunks {
                let condition = Condition::of(&view, around);
                condition.count_in(&mut counts.states);
                counts.copies_due += super::due::copies_due(&view, &condition, around, self.cx.state);
                counts.sharing += u64::from(condition.deviation.shared > 0);
                counts.coding.add(super::coding::share_of_cluster(&view, self.cx.state));
                counts.replaced_bytes += super::coding::replaced_bytes(view.chunk, self.cx.state);
                if condition.lacks_fragments {
                    let files = self.cx.state.chunks().each_file_of(view.chunk);
                    counts.lacking_fragments.add(1, files.take(NAMED_FILES));
                }
                if condition.state == ChunkState::Healthy
                    && let Some(shortfall) = protection.shortfall(&view)
                {
                    counts.underprotected.add(1, [shortfall.file]);
                }
            }
        });
        counts
    }
}
