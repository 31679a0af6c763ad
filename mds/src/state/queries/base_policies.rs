//! What the files of a chunk ask of its base: the encoding, the least parity and the compression.
//!
//! These attributes are inherited, so each file costs a walk to the root. The thousands of files of a template's chunk are
//! therefore looked up in an index (`state/policy_index.rs`), and no log entry may depend on an answer from here.

use super::mirrors::is_staging;
use super::redundancy::{Wish, combined_wish, placement_policy, wish_of, wish_of_file};
use crate::state::State;
use shards::numbers::ByNumber;
use wire::attribute::Policy;
use wire::coding::{Compression, Encoding};
use wire::property::{COMPRESSION, ENCODING};
use wire::{ChunkId, FileId, ROOT};

/// While the index is incomplete, the files of a chunk are visited if there are no more than this.
const MAX_VISITED: usize = 256;

/// What one file asks of its chunks.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct BasePolicy {
    pub policy: Policy,
    pub wish: Wish,
    /// How many failures its coded data has to survive: as many as its encoding, or without one as its replicas.
    pub min_parity: u8,
    /// `Some(None)` stands for `compression=none`.
    compression: Option<Option<Compression>>,
}

/// Reads base policies. It keeps those of the disks that it has met, because a disk has many chunks and snapshots.
pub struct BasePolicies<'a> {
    state: &'a State,
    of_disks: ByNumber<FileId, BasePolicy>,
}

impl<'a> BasePolicies<'a> {
    pub fn new(state: &'a State) -> BasePolicies<'a> {
        BasePolicies { state, of_disks: ByNumber::default() }
    }

    pub fn of_file(&mut self, file: FileId) -> BasePolicy {
        let (state, namespace) = (self.state, self.state.namespace());
        let disk = state.snapshots().placed_like(namespace, file);
        if let Some(known) = self.of_disks.get(&disk) {
            return *known;
        }
        let policy = placement_policy(namespace, state.snapshots(), file);
        let parity_of = |file| match wish_of(namespace.inherited(file, ENCODING)) {
            Wish::Coded(encoding) => encoding.parity,
            Wish::Unset | Wish::Replicated => policy.normal.saturating_sub(1),
        };
        // A thaw for a file that is about to go would only be undone.
        let lasting = [disk, file].into_iter().find(|file| is_lasting(state, *file));
        let base_policy = BasePolicy {
            policy,
            wish: wish_of_file(state, file),
            min_parity: lasting.map_or(0, parity_of),
            compression: namespace.inherited(disk, COMPRESSION).map(|value| value.parse().ok()),
        };
        if lasting == Some(disk) {
            self.of_disks.insert(disk, base_policy);
        }
        base_policy
    }

    /// The different base policies among a chunk's files, each with a file that has it. `None` until the index knows them.
    pub fn of_chunk(&mut self, chunk: ChunkId) -> Option<Vec<(FileId, BasePolicy)>> {
        let (chunks, index) = (self.state.chunks(), self.state.policy_index());
        let mut files = chunks.each_file_of(chunk);
        match chunks.wide_sharers_of(chunk) {
            Some((wide_sharers, deferred)) if index.is_complete() => {
                let mut base_policies = self.of_files(files.next().into_iter().chain(deferred));
                base_policies.extend(index.base_policies_among(wide_sharers));
                Some(base_policies)
            }
            Some((wide_sharers, _)) if wide_sharers.len() as usize > MAX_VISITED => None,
            _ => Some(self.of_files(files)),
        }
    }

    /// The different base policies among these files, each with the first file that has it.
    pub fn of_files(&mut self, files: impl Iterator<Item = FileId>) -> Vec<(FileId, BasePolicy)> {
        let mut base_policies: Vec<(FileId, BasePolicy)> = Vec::new();
        for file in files {
            let base_policy = self.of_file(file);
            if base_policies.iter().all(|(_, known)| *known != base_policy) {
                base_policies.push((file, base_policy));
            }
        }
        base_policies
    }

    /// Whether the index lacks a change of this file of the chunk, or of the first file with one of the chunk's base policies.
    /// The files that a round has read leave their old base policy, so a change of all of them shows until the last is read.
    pub fn lags_behind(&mut self, chunk: ChunkId, file: Option<FileId>) -> bool {
        let index = self.state.policy_index();
        let Some((wide_sharers, _)) = self.state.chunks().wide_sharers_of(chunk) else { return false };
        let of_file = file.and_then(|file| Some((file, index.base_policy_of(file)?)));
        let mut known = index.base_policies_among(wide_sharers).chain(of_file);
        !index.is_complete() || known.any(|(file, base_policy)| base_policy != self.of_file(file))
    }

    /// Whether a chunk is to be coded, and how. It stays as it is while the base policies of its files are not known.
    pub fn wish(&mut self, chunk: ChunkId) -> Wish {
        let coded = self.state.chunks().coded();
        let base = coded.base_link(chunk).and_then(|link| coded.base(link.base)).map(|base| base.encoding());
        self.wish_on(chunk, base)
    }

    /// The same if the chunk had a base of this encoding.
    pub fn wish_on(&mut self, chunk: ChunkId, base: Option<Encoding>) -> Wish {
        if base.is_none() && !has_encodings(self.state) {
            return Wish::Unset;
        }
        combined_wish(self.of_chunk(chunk).into_iter().flatten().map(|(_, base_policy)| base_policy), base)
    }
}

/// [`BasePolicies::wish`] for a single chunk.
pub fn wish_of_chunk(state: &State, chunk: ChunkId) -> Wish {
    BasePolicies::new(state).wish(chunk)
}

/// The compression of a chunk's next base. A file that shares the chunk and has `compression=none` prevents it, and one
/// without a value leaves the choice to the others.
pub fn compression_of_chunk(state: &State, chunk: ChunkId) -> Option<Compression> {
    let base_policies = BasePolicies::new(state).of_chunk(chunk)?;
    base_policies
        .iter()
        .filter_map(|(_, base_policy)| base_policy.compression)
        .try_fold(None, |_, value| value.map(Some))?
}

/// Whether the base policies of all files of a chunk are known, with all changes up to the log entry `applied`.
pub fn knows_base_policies(state: &State, chunk: ChunkId, applied: u64) -> bool {
    state.chunks().wide_sharers_of(chunk).is_none() || state.policy_index().has_read(applied)
}

/// Whether any chunk is coded, or may be asked to be.
pub fn uses_coding(state: &State) -> bool {
    state.chunks().coded().has_links() || has_encodings(state)
}

fn has_encodings(state: &State) -> bool {
    state.namespace().properties().files_from(ENCODING, FileId(0)).next().is_some()
}

/// False for a file that was removed while open, is in a deleted snapshot, or is staged for a transfer.
fn is_lasting(state: &State, file: FileId) -> bool {
    state.namespace().counted_upwards(file).take_while(|at| !is_staging(state.namespace(), *at)).last()
        == Some(ROOT)
}
