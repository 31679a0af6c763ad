//! Files: their policies, their chunks, and the steps in which a large one is cut.

use super::keys::key_of;
use crate::state::State;
use crate::state::answer::{Refusal, refuse};
use crate::state::chunks::Chunks;
use crate::state::namespace::{Footprint, Namespace};
use std::collections::BTreeMap;
use wire::attribute::Policy;
use wire::property::{KNOWN, Property, QUOTA_USED};
use wire::{ChunkId, ClientId, FileId, Status};

/// Chunks that one entry deletes: a few ms of work. Never change it: it decides what an entry does.
const RECLAIM_STEP: u64 = 4096;

/// The policies of the files and directories that have names, from an id on.
pub fn policies_from(state: &State, first: FileId) -> impl Iterator<Item = (FileId, Policy)> {
    let named = state.namespace().inodes_from(first).filter(|(file, inode)| inode.is_named(*file));
    named
        .filter(|(file, _)| state.snapshots().placed_like(state.namespace(), *file) == *file)
        .map(|(file, inode)| (file, state.namespace().with_default(inode.policy)))
}

/// As [`State::chunks_of`], but only their indexes and ids.
pub fn chunk_ids_of(state: &State, file: FileId, first: u32) -> impl Iterator<Item = (u32, ChunkId)> {
    state.namespace().runs_of(file).into_iter().flat_map(move |runs| runs.range(first, u32::MAX))
}

/// The indexes at which two files have different chunks, or only one has a chunk. An index may come twice.
pub fn differing_indexes(state: &State, one: FileId, other: FileId) -> impl Iterator<Item = u32> {
    let both = state
        .namespace()
        .runs_of(one)
        .zip(state.namespace().runs_of(other))
        .filter(|(one, other)| one != other);
    both.into_iter().flat_map(|(one, other)| [(one, other), (other, one)]).flat_map(|(these, others)| {
        let differing = these.range(0, u32::MAX).filter(|own| others.range(own.0, 1).next() != Some(*own));
        differing.map(|(index, _)| index)
    })
}

/// The chunk sizes of all files and directories, the most common first.
pub fn chunk_sizes(state: &State) -> Vec<u32> {
    let mut counts: BTreeMap<u32, u64> = BTreeMap::new();
    state
        .namespace()
        .inodes_from(FileId(0))
        .for_each(|(_, inode)| *counts.entry(inode.chunk_bytes).or_default() += 1);
    let mut sizes: Vec<u32> = counts.keys().copied().collect();
    sizes.sort_by_key(|bytes| std::cmp::Reverse(counts[bytes]));
    sizes
}

pub fn chunk_bytes_of(state: &State, file: FileId) -> u32 {
    state.namespace().get(file).map_or(0, |inode| inode.chunk_bytes)
}

pub fn footprint(namespace: &Namespace, file: FileId) -> Footprint {
    namespace.get(file).map(Footprint::of).unwrap_or_default()
}

pub fn is_within(state: &State, directory: FileId, ancestors: &[FileId]) -> bool {
    ancestors.iter().any(|ancestor| state.namespace().lies_in(directory, *ancestor))
}

pub(in crate::state) fn path_below(namespace: &Namespace, file: FileId, top: FileId) -> String {
    let path = namespace.path_of(file);
    let above = namespace.path_of(top);
    match path.strip_prefix(&above).map(|rest| rest.trim_start_matches('/')) {
        Some("") => "it".into(),
        Some(rest) => format!("'{rest}'"),
        None => "a file".into(),
    }
}

/// What `get-attr` shows.
pub fn properties_of(state: &State, file: FileId) -> Result<Vec<Property>, Refusal> {
    let policy = state.namespace().policy(file)?;
    let per_domain = (policy.per_domain > 0).then(|| Property {
        name: wire::attribute::PER_DOMAIN.into(),
        value: policy.per_domain_text(),
        inherited: false,
    });
    let found = KNOWN.iter().filter_map(|known| {
        let (setter, value) = state.namespace().property(file, known.name)?;
        let property = Property { name: known.name.into(), value: value.into(), inherited: setter != file };
        (known.is_inherited || !property.inherited).then_some(property)
    });
    let own_quota = state.quotas_over(file).next().filter(|quota| quota.directory == file);
    let used = own_quota.map(|quota| Property {
        name: QUOTA_USED.into(),
        value: quota.used_bytes.to_string(),
        inherited: false,
    });
    let key = key_of(state.namespace(), file).map(|(owner, record)| Property {
        name: wire::encryption::ENCRYPTION_KEY.into(),
        value: record.name,
        inherited: owner != file,
    });
    Ok(per_domain.into_iter().chain(found).chain(used).chain(key).collect())
}

/// Refuses to change a whole tree that has something immutable.
pub(super) fn check_none_immutable(namespace: &Namespace, top: FileId) -> Result<(), Refusal> {
    match namespace.immutable_files().find(|file| namespace.lies_in(*file, top)) {
        Some(file) => {
            let why = format!("{} is immutable: see chattr -i", path_below(namespace, file, top));
            refuse(Status::NotPermitted, why)
        }
        None => Ok(()),
    }
}

/// The place from which one entry deletes the chunks of a file; `None` if it can delete all.
pub(in crate::state) fn start_of_step(namespace: &Namespace, chunks: &Chunks, file: FileId) -> Option<u32> {
    let runs = namespace.runs_of(file)?;
    let last: Vec<(u32, ChunkId)> = runs.range(runs.start_of_last(RECLAIM_STEP), u32::MAX).collect();
    let mut work = 0;
    let fits = |(_, chunk): &&(u32, ChunkId)| {
        // The forks of a deleted chunk get another original, and a template's chunk has thousands.
        let is_deleted = namespace.rules().counts_space() && !chunks.is_shared(*chunk);
        let forks =
            chunks.ancestry().forks_of(*chunk).take(if is_deleted { RECLAIM_STEP as usize } else { 0 });
        work += RECLAIM_STEP.min((chunks.coded().deletion_weight(*chunk) + forks.skip(1).count()) as u64);
        work <= RECLAIM_STEP
    };
    let (count, (first, _)) = (1..).zip(last.iter().rev().take_while(fits)).last()?;
    (count < runs.len()).then_some(*first)
}

pub fn may_truncate(state: &State, client: ClientId, file: FileId) -> bool {
    state.leases().writes(state.namespace(), client, file) && !state.namespace().is_immutable(file)
}

/// The size to cut a file to first, if a truncation drops more chunks than one entry should.
pub fn truncation_step(state: &State, file: FileId, target_bytes: u64) -> Option<u64> {
    let inode = state.namespace().inode(file).ok()?;
    let step_bytes =
        u64::from(start_of_step(state.namespace(), state.chunks(), file)?) * u64::from(inode.chunk_bytes);
    // The trash takes over all chunks of a volume at once, and none is deleted.
    if crate::state::ops::keeps_contents(state.namespace(), file, target_bytes) {
        return None;
    }
    // The file must not grow over what its writer has allocated ahead.
    Some(step_bytes.min(footprint(state.namespace(), file).size_bytes)).filter(|bytes| *bytes > target_bytes)
}
