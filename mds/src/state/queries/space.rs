//! Sums the counts of a file's chunks, and says which counts are needed for that (docs/internals/space.md).
//!
//! A *disk* is a live file together with its frozen copies. At each index its chunks form a tree of forks, below a chunk that
//! other disks have too. What only its snapshots keep is what each fork on the way to the live chunk has released of its
//! original, and all that was written to the chunks off that way.

use crate::state::namespace::StoredSpace;
use crate::state::{Stage, State, Usage};
use base::mutant::{Mutant, on};
use smallvec::SmallVec;
use std::ops::Range;
use wire::extents::EXTENT_BYTES;
use wire::space::{ChunkCount, CountQuery, MIN_COUNTED_BYTES};
use wire::{BLOCK_BYTES, ChunkId, FileId};

pub fn is_counted(state: &State, file: FileId) -> bool {
    let is_large = super::footprint(state.namespace(), file).size_bytes >= MIN_COUNTED_BYTES;
    is_large && !state.namespace().is_being_reclaimed(file)
}

/// The live file whose disk a file is part of. A frozen file may have none.
pub fn disk_of(state: &State, file: FileId) -> Option<FileId> {
    let live = state.snapshots().counterpart_of(file).unwrap_or(file);
    state.namespace().contains(live).then_some(live)
}

/// A file, and the frozen files whose chunks count as its snapshots.
pub struct Disk<'a> {
    state: &'a State,
    /// The file itself comes first.
    files: SmallVec<[FileId; 16]>,
    is_frozen: bool,
}

/// One of the chunks that a disk has at an index.
#[derive(Clone, Copy)]
struct Member {
    chunk: ChunkId,
    is_live: bool,
    /// So many files of the disk have it.
    files: usize,
}

type Members = SmallVec<[Member; 16]>;

impl<'a> Disk<'a> {
    pub fn of(state: &'a State, file: FileId) -> Disk<'a> {
        let frozen = state.snapshots().frozen_of(file);
        let own = frozen.filter(|frozen| state.snapshots().counterpart_of(*frozen) == Some(file));
        Disk {
            state,
            files: std::iter::once(file).chain(own).collect(),
            is_frozen: state.snapshots().is_frozen(file),
        }
    }

    /// The lowest index from this one on at which the disk has a chunk.
    pub fn next_index(&self, from: u32) -> Option<u32> {
        let next = |file: &FileId| self.state.namespace().runs_of(*file)?.range(from, u32::MAX - from).next();
        self.files.iter().filter_map(next).map(|(index, _)| index).min()
    }

    /// The sums for these indexes, and the work that they took. Counts that are missing or outdated are added to `wanted`.
    pub fn sum(&self, indexes: Range<u32>, wanted: &mut Vec<ChunkId>) -> (StoredSpace, usize) {
        let mut sum = StoredSpace::default();
        let mut work = self.files.len();
        for members in self.members(indexes) {
            work += members.iter().map(|member| member.files).sum::<usize>();
            self.add_index(&members, &mut sum, wanted);
        }
        (sum, work)
    }

    fn members(&self, indexes: Range<u32>) -> Vec<Members> {
        let mut all = vec![Members::new(); indexes.len()];
        for (nth, file) in self.files.iter().enumerate() {
            let runs = self.state.namespace().runs_of(*file).into_iter();
            for (index, chunk) in runs.flat_map(|runs| runs.range(indexes.start, indexes.len() as u32)) {
                let members = &mut all[(index - indexes.start) as usize];
                match members.iter_mut().find(|member| member.chunk == chunk) {
                    Some(member) => member.files += 1,
                    None => members.push(Member { chunk, is_live: nth == 0, files: 1 }),
                }
            }
        }
        all
    }

    /// The member with this chunk, unless another disk has that too.
    fn private<'m>(&self, members: &'m [Member], chunk: ChunkId) -> Option<&'m Member> {
        let member = members.iter().find(|member| member.chunk == chunk)?;
        (self.state.chunks().each_file_of(chunk).nth(member.files).is_none()).then_some(member)
    }

    fn query(&self, members: &[Member], chunk: ChunkId) -> CountQuery {
        let original_of = |chunk: &ChunkId| self.state.chunks().ancestry().original_of(*chunk);
        let original = original_of(&chunk);
        let is_shared = |chunk: &ChunkId| self.private(members, *chunk).is_none_or(|member| member.is_live);
        CountQuery { chunk, original, shared: std::iter::successors(original, original_of).find(is_shared) }
    }

    fn add_index(&self, members: &[Member], sum: &mut StoredSpace, wanted: &mut Vec<ChunkId>) {
        let bytes = |extents: u16| u64::from(extents) * EXTENT_BYTES;
        let live = members.first().filter(|member| member.is_live);
        let mut passed: SmallVec<[ChunkId; 16]> = SmallVec::new();
        if let Some(live) = live {
            let mut query = self.query(members, live.chunk);
            passed.push(live.chunk);
            let is_own = !self.is_frozen && live.files == 1 && self.private(members, live.chunk).is_some();
            let has_snapshots = query.original != query.shared;
            if let Some(count) = self.count(query, is_own || has_snapshots, has_snapshots, wanted) {
                sum.chunks += 1;
                sum.used_bytes += bytes(count.held);
                sum.own_bytes += if is_own { bytes(count.written) } else { 0 };
                sum.snapshots_bytes += if has_snapshots { bytes(count.released) } else { 0 };
            }
            while let Some(chunk) = query.original.filter(|_| query.original != query.shared) {
                passed.push(chunk);
                query = CountQuery {
                    chunk,
                    original: self.state.chunks().ancestry().original_of(chunk),
                    ..query
                };
                let count = (query.original != query.shared).then(|| self.count(query, true, true, wanted));
                sum.snapshots_bytes += count.flatten().map_or(0, |count| bytes(count.released));
            }
        }
        for member in members.iter().filter(|member| !passed.contains(&member.chunk)) {
            if self.private(members, member.chunk).is_some() {
                let count = self.count(self.query(members, member.chunk), true, false, wanted);
                sum.snapshots_bytes += count.map_or(0, |count| bytes(count.written));
            }
        }
    }

    /// The last count of a chunk, also if a new one is wanted. The flags say whether more than `held` is needed.
    fn count(
        &self,
        query: CountQuery,
        needs_written: bool,
        needs_released: bool,
        wanted: &mut Vec<ChunkId>,
    ) -> Option<ChunkCount> {
        let chunks = self.state.chunks();
        let stored = chunks.count_of(query.chunk);
        let is_current = stored.is_some_and(|stored| {
            let has_original = stored.has_original_of(query) || on(Mutant::CountIgnoresOriginal);
            (!needs_written || has_original || query.original.is_none())
                && (!needs_released || stored.has_shared_of(query))
        });
        wanted.extend((!is_current).then_some(query.chunk));
        let mut count = stored?.count();
        count.written = if query.original.is_none() { count.held } else { count.written };
        let part_of = |chunk: Option<ChunkId>| base_part(self.state, chunk?);
        let (own, original) = (part_of(Some(query.chunk)), part_of(query.original));
        let is_inherited = own.zip(original).is_some_and(|(own, original)| own.base == original.base);
        // The replicas of a coded chunk hold only what was written since it was sealed.
        if let Some(own) = own {
            let extents = own.beside(count.held);
            count.held = count.held.saturating_add(extents);
            count.written = count.written.saturating_add(if is_inherited { 0 } else { extents });
        }
        match original {
            Some(original) if !is_inherited => {
                count.released = count.released.saturating_add(original.extents)
            }
            // A write that replaces an extent of the base releases nothing on a chunk server.
            Some(BasePart { base, total: Some(total), .. })
                if part_of(query.shared).is_none_or(|shared| shared.base != base) =>
            {
                let replaced = total.saturating_add(count.written).saturating_sub(count.held);
                count.released = count.released.max(replaced);
            }
            _ => {}
        }
        Some(count)
    }
}

/// What a coded chunk reads from its base.
#[derive(Clone, Copy)]
struct BasePart {
    /// During a rebase the new one, so that related clones have the same whichever of them is done first.
    base: ChunkId,
    /// The extents that the overlay has nothing of, as last measured.
    extents: u16,
    /// Those together with the overlay's, if they were measured. A rebase does not change this number.
    total: Option<u16>,
}

impl BasePart {
    /// The extents that the base adds to so many of the overlay.
    fn beside(self, held: u16) -> u16 {
        self.total.map_or(self.extents, |total| total.saturating_sub(held))
    }
}

fn base_part(state: &State, chunk: ChunkId) -> Option<BasePart> {
    let coded = state.chunks().coded();
    let link = coded.base_link(chunk).filter(|link| link.stage != Stage::Sealing)?;
    let sealed = coded.base(link.base)?.sealed.as_ref()?;
    let Usage { extents: in_overlay, base_blocks } = link.usage;
    let total = match link.stage {
        Stage::Attaching => Some(sealed.data_extents),
        _ => coded.data_extents_of(chunk),
    };
    let share =
        u64::from(sealed.data_extents) * u64::from(base_blocks) / u64::from(sealed.data_blocks.max(1));
    let estimate = share.max((u64::from(base_blocks) * BLOCK_BYTES as u64).div_ceil(EXTENT_BYTES));
    Some(BasePart {
        base: coded.next_base(chunk).unwrap_or(link.base),
        extents: total.map_or(estimate as u16, |total| total.saturating_sub(in_overlay) as u16),
        total: total.map(|total| total as u16),
    })
}

/// What the primary of a chunk is to count. `None` if no file that is counted has the chunk.
pub fn count_query(state: &State, chunk: ChunkId) -> Option<CountQuery> {
    let chunks = state.chunks();
    let index = chunks.index_of(chunk)?;
    chunks.sample_of_files(chunk).find(|file| is_counted(state, *file))?;
    // Only the disk that alone has the original needs more than the comparison with that.
    let original = chunks.ancestry().original_of(chunk);
    let Some(file) = original.and_then(|original| disk_of(state, chunks.each_file_of(original).next()?))
    else {
        return Some(CountQuery { chunk, original, shared: original });
    };
    let disk = Disk::of(state, file);
    Some(disk.query(&disk.members(index..index + 1)[0], chunk))
}
