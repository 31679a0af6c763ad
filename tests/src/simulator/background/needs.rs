//! What a run needs of the master's jobs, in bytes.
//!
//! It needs one copy of each replica, fragment and base that has come since the last fault or order and is still there at
//! the next one, or at the end. It needs one more of what a server holds at each of its faults, and of what guests write or
//! free.
//!
//! So a copy that the jobs themselves undo is never needed, except a base whose chunks change meanwhile, and an
//! unfinished one as far as guests may have taken its room. The places come from the replicated state, and the sizes from the
//! guests' messages: nothing here asks the master.

use mds::state::{Stage, State, queries};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use wire::extents::EXTENT_BYTES;
use wire::{ChunkId, CsId, Epoch, Role};

/// The extent of an overlay that holds its header and its bitmap.
const HEADER: u32 = u32::MAX;

/// The data of a chunk, whether it lies in replicas or in a base.
#[derive(Default)]
struct Contents {
    /// The chunk in which each extent was last written: this one, or an ancestor.
    writers: BTreeMap<u32, ChunkId>,
    /// Extents whose space [`Needs::written`] has already.
    counted: BTreeSet<u32>,
}

/// Where a chunk is.
#[derive(Default, PartialEq)]
struct Place {
    epoch: Epoch,
    in_sync: Vec<CsId>,
    learners: Vec<CsId>,
    base: Option<(ChunkId, Stage)>,
    next_base: Option<ChunkId>,
}

impl Place {
    fn bases(&self) -> impl Iterator<Item = ChunkId> + use<> {
        self.base.map(|(base, _)| base).into_iter().chain(self.next_base)
    }

    fn servers(&self) -> impl Iterator<Item = &CsId> {
        self.in_sync.iter().chain(&self.learners)
    }

    fn reads_a_base(&self) -> bool {
        self.base.is_some_and(|(_, stage)| stage != Stage::Sealing)
    }
}

struct Chunk {
    /// The same for a file and its snapshots.
    disk: String,
    place: Place,
    /// Its replicas, and whether it read a base, when its needs were last added up.
    had: Vec<CsId>,
    had_base: bool,
    /// The most extents that it has had since then.
    extents: u64,
}

impl Chunk {
    fn bytes(&self) -> u64 {
        (self.extents + u64::from(self.place.base.is_some())) * EXTENT_BYTES
    }
}

struct Base {
    /// The server of each fragment, and the one on which it is being rebuilt.
    fragments: Vec<(CsId, Option<CsId>)>,
    is_sealed: bool,
    /// Of the largest fragment, with its table.
    fragment_bytes: u64,
    bytes: u64,
    /// Its servers when its needs were last added up, if it was complete then.
    had: Option<Vec<CsId>>,
}

impl Base {
    fn servers(&self) -> impl Iterator<Item = CsId> {
        self.fragments.iter().flat_map(|(cs, next)| next.iter().chain([cs])).copied()
    }

    fn uses(&self, cs: CsId) -> bool {
        self.servers().any(|server| server == cs)
    }
}

/// What a guest has done to a chunk since the last look.
#[derive(Default)]
struct Touch {
    written_extents: u64,
    freed_extents: u64,
}

#[derive(Default)]
pub struct Needs {
    /// Chunks stay here after their deletion: their forks may be seen later, and a recovery can bring them back.
    contents: BTreeMap<ChunkId, Contents>,
    chunks: BTreeMap<ChunkId, Chunk>,
    bases: BTreeMap<ChunkId, Base>,
    touched: BTreeMap<ChunkId, Touch>,
    /// By the first sentence of the rule, and for faults.
    pub copies: u64,
    /// The bases whose seals were given up.
    given_up: u64,
    /// The space that guests may have taken on each server, and what they have freed on all.
    pub written: BTreeMap<CsId, u64>,
    pub freed: u64,
    /// The fragments that each server has got for bases that could lose no other. They may take the margin.
    pub rescued: BTreeMap<CsId, u64>,
    /// The chunk or base whose place has changed last.
    pub last_moved: ChunkId,
}

fn extents_within(bytes: &Range<u32>) -> Range<u32> {
    bytes.start.div_ceil(EXTENT_BYTES as u32)..bytes.end / EXTENT_BYTES as u32
}

fn extents_around(bytes: &Range<u32>) -> Range<u32> {
    bytes.start / EXTENT_BYTES as u32..bytes.end.div_ceil(EXTENT_BYTES as u32)
}

impl Needs {
    pub fn space_bytes(&self) -> u64 {
        let written: u64 = self.written.values().sum();
        self.copies + written + self.given_up.min(written)
    }

    pub fn copy_bytes(&self) -> u64 {
        self.space_bytes() + self.freed
    }

    pub fn chunk_count(&self) -> usize {
        self.chunks.len()
    }

    /// The figures begin again at 0.
    pub fn reset(&mut self) {
        (self.copies, self.given_up, self.freed) = (0, 0, 0);
        self.written.clear();
        self.rescued.clear();
        self.contents.values_mut().for_each(|contents| contents.counted.clear());
    }

    pub fn write(&mut self, chunk: ChunkId, bytes: &Range<u32>) {
        let (contents, touch) =
            (self.contents.entry(chunk).or_default(), self.touched.entry(chunk).or_default());
        for nth in extents_around(bytes) {
            contents.writers.insert(nth, chunk);
            // A whole extent is written beside the old one, which only a checkpoint frees.
            touch.written_extents +=
                u64::from(contents.counted.insert(nth) || extents_within(bytes).contains(&nth));
        }
    }

    pub fn discard(&mut self, chunk: ChunkId, bytes: &Range<u32>) {
        let (contents, touch) =
            (self.contents.entry(chunk).or_default(), self.touched.entry(chunk).or_default());
        touch.written_extents += u64::from(contents.counted.insert(HEADER));
        for nth in extents_around(bytes) {
            match extents_within(bytes).contains(&nth) {
                true => touch.freed_extents += u64::from(contents.writers.remove(&nth).is_some()),
                // The rest of a shared extent is copied.
                false => touch.written_extents += u64::from(contents.counted.insert(nth)),
            }
        }
    }

    /// Follows the state. Returns whether a chunk or fragment has come, gone or changed.
    pub fn look(&mut self, state: &State, lost: &[CsId]) -> bool {
        let (coded, mut has_changed) = (state.chunks().coded(), false);
        let mut changed_bases = BTreeSet::new();
        for view in queries::all_chunks(state) {
            let with_role = |role| view.replicas.iter().filter(|r| r.1 == role).map(|r| r.0).collect();
            let place = Place {
                epoch: view.epoch,
                in_sync: with_role(Role::InSync),
                learners: with_role(Role::Learner),
                base: coded.base_link(view.chunk).map(|link| (link.base, link.stage)),
                next_base: coded.rebase_of(view.chunk).map(|rebase| rebase.to),
            };
            if !self.chunks.contains_key(&view.chunk) {
                self.inherit(view.chunk, state);
                let (had, had_base) = (place.in_sync.clone(), place.reads_a_base());
                let disk = state.path_of(view.file).split('@').next().unwrap_or_default().to_string();
                self.chunks
                    .insert(view.chunk, Chunk { disk, place: Place::default(), had, had_base, extents: 0 });
            }
            let chunk = self.chunks.get_mut(&view.chunk).expect("inserted above");
            chunk.extents = chunk.extents.max(self.contents[&view.chunk].writers.len() as u64);
            if chunk.place != place {
                (chunk.place, has_changed, self.last_moved) = (place, true, view.chunk);
            }
            if let Some(touch) = self.touched.remove(&view.chunk) {
                for cs in chunk.place.servers() {
                    *self.written.entry(*cs).or_default() += touch.written_extents * EXTENT_BYTES;
                    self.freed += touch.freed_extents * EXTENT_BYTES;
                }
                changed_bases.extend(chunk.place.bases());
                chunk.had_base |= chunk.place.reads_a_base();
            }
        }
        for (_, chunk) in self.chunks.extract_if(.., |id, _| !state.chunks().contains(*id)) {
            let new_replicas = chunk.place.servers().filter(|cs| !chunk.had.contains(cs)).count();
            self.copies += chunk.bytes() * new_replicas as u64;
            self.freed += chunk.bytes() * chunk.place.servers().count() as u64;
            changed_bases.extend(chunk.place.bases());
            has_changed = true;
        }
        has_changed |= self.look_at_bases(state, lost);
        changed_bases.into_iter().for_each(|base| self.add_base(base));
        let gone = self.bases.extract_if(.., |id, _| coded.base(*id).is_none());
        self.given_up += gone.filter(|(_, base)| !base.is_sealed).map(|(_, base)| base.bytes).sum::<u64>();
        has_changed
    }

    fn inherit(&mut self, chunk: ChunkId, state: &State) {
        let original = state.chunks().ancestry().original_of(chunk);
        let original = original.or_else(|| Some(state.chunks().forks().progress(chunk)?.0));
        let inherited = original.and_then(|original| self.contents.get(&original)).map(|c| c.writers.clone());
        let contents = self.contents.entry(chunk).or_default();
        for (nth, writer) in inherited.unwrap_or_default() {
            contents.writers.entry(nth).or_insert(writer);
        }
    }

    fn look_at_bases(&mut self, state: &State, lost: &[CsId]) -> bool {
        let (coded, mut has_changed) = (state.chunks().coded(), false);
        for (id, record) in coded.bases(ChunkId(0)) {
            let fragments: Vec<_> = record.fragments.iter().map(|f| (f.cs, f.next)).collect();
            let is_sealed = record.sealed.is_some();
            if self.bases.get(&id).is_some_and(|b| b.fragments == fragments && b.is_sealed && is_sealed) {
                continue;
            }
            let users = coded.users_of(id).filter_map(|user| self.chunks.get(&user));
            let data = match &record.sealed {
                Some(sealed) => sealed.data_extents.into(),
                None => users.map(|user| user.extents).max().unwrap_or(0),
            };
            // The data of a thin chunk can lie in one fragment, and each parity fragment is then as large.
            let thinnest = data * (1 + u64::from(record.parity));
            let stored = record.sealed.as_ref().map_or(thinnest, |sealed| sealed.stored_extents.into());
            let fragment = data.min(stored.div_ceil(1 + u64::from(record.parity)));
            let before = self.bases.remove(&id);
            let base = Base {
                bytes: (stored + fragments.len() as u64) * EXTENT_BYTES,
                fragment_bytes: (fragment + 1) * EXTENT_BYTES,
                had: before.as_ref().and_then(|base| base.had.clone()),
                fragments,
                is_sealed,
            };
            let can_lose_none = |base: &Base| {
                base.fragments.iter().filter(|(cs, _)| lost.contains(cs)).count() >= record.parity.into()
            };
            if let Some(before) = before.filter(|base| base.is_sealed && can_lose_none(base)) {
                for cs in base.servers().filter(|cs| !before.uses(*cs)) {
                    *self.rescued.entry(cs).or_default() += base.fragment_bytes;
                }
            }
            self.bases.insert(id, base);
            (has_changed, self.last_moved) = (true, id);
        }
        has_changed
    }

    /// A chunk or base on which a job has begun and not ended. `is_full`: a server has no space left, so an attach may lack
    /// room for its header, or for a lost fragment.
    pub fn unfinished(&self, is_full: bool) -> Option<ChunkId> {
        let is_busy = |place: &Place| {
            let may_stay = |stage| stage == Stage::Coded || is_full && stage == Stage::Attaching;
            let is_converting = place.base.is_some_and(|(_, stage)| !may_stay(stage));
            is_converting || place.next_base.is_some() || !place.learners.is_empty()
        };
        let chunk = self.chunks.iter().find(|(_, chunk)| is_busy(&chunk.place)).map(|(id, _)| *id);
        chunk.or_else(|| {
            let moves = |base: &Base| base.fragments.iter().any(|(_, next)| next.is_some());
            self.bases.iter().find(|(_, base)| moves(base)).map(|(id, _)| *id)
        })
    }

    fn add_base(&mut self, id: ChunkId) {
        let Some(base) = self.bases.get_mut(&id) else { return };
        let moved = |had: &[CsId]| {
            let is_new = |((cs, next), had): &(&(CsId, Option<CsId>), &CsId)| cs != *had || next.is_some();
            base.fragments.iter().zip(had).filter(is_new).count() as u64
        };
        self.copies += base.had.as_deref().map_or(base.bytes, |had| moved(had) * base.fragment_bytes);
        base.had = base.is_sealed.then(|| base.fragments.iter().map(|(cs, _)| *cs).collect());
    }

    /// At an order, a fault or the end: what has come since the last one is needed. What is unfinished may begin again.
    pub fn add_changes(&mut self) {
        // A disk and its snapshots need one copy of the extents that they have in common.
        let mut thawed = BTreeSet::new();
        for (id, chunk) in &mut self.chunks {
            let (place, writers) = (&chunk.place, &self.contents[id].writers);
            self.copies +=
                chunk.bytes() * place.servers().filter(|cs| !chunk.had.contains(cs)).count() as u64;
            let is_thawing = place.base.is_some_and(|(_, stage)| stage == Stage::Thawing);
            if is_thawing || chunk.had_base && !place.reads_a_base() {
                let disk = &chunk.disk;
                thawed.extend(
                    place
                        .servers()
                        .flat_map(|cs| writers.iter().map(move |w| (*cs, disk.clone(), *w.0, *w.1))),
                );
            }
            if place.base.is_some() && !chunk.had_base {
                self.copies += EXTENT_BYTES * place.servers().count() as u64;
            }
            (chunk.had, chunk.had_base) = (place.in_sync.clone(), place.reads_a_base());
            chunk.extents = writers.len() as u64;
        }
        self.copies += thawed.len() as u64 * EXTENT_BYTES;
        Vec::from_iter(self.bases.keys().copied()).into_iter().for_each(|base| self.add_base(base));
    }

    /// A fault may have cost a server all that it holds.
    pub fn add_fault(&mut self, cs: CsId) {
        let replicas = self.chunks.values().filter(|chunk| chunk.place.servers().any(|at| *at == cs));
        let fragments = self.bases.values().filter(|base| base.fragments.iter().any(|(at, _)| *at == cs));
        self.copies +=
            replicas.map(Chunk::bytes).chain(fragments.map(|base| base.fragment_bytes)).sum::<u64>();
    }
}
