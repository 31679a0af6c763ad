//! Sets the placement attributes and the properties of files and directories.

use super::Answered;
use super::sets::policy_changed;
use super::tenants::mark_as_tenants;
use crate::state::answer::{Effect, Refusal, refuse};
use crate::state::chunks::Chunks;
use crate::state::legacy::{EntryRules, why_unknown_attribute};
use crate::state::namespace::{Body, Namespace, Saved};
use crate::state::queries::{is_live_file, is_placement, set_export};
use crate::state::snapshots::Snapshots;
use rkyv::{Archive, Deserialize, Serialize};
use wire::attribute::Attribute;
use wire::mds_api::{Export, MdsReply};
use wire::{ChunkId, FileId, ROOT, Status, property};

/// How many files and chunks of files one command changes an attribute of: a few ms of work. Never change it: it
/// decides what an entry of the log does, and servers with another number would come to another state.
const MOST_AT_ONCE: usize = 1024;

/// Stored in log entries. The master has checked name and value.
#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub struct SetProperty {
    pub file: FileId,
    pub name: String,
    /// `None` removes it.
    pub value: Option<String>,
    /// Everything below loses its own value.
    pub recursive: bool,
}

pub(in crate::state) fn parse_attribute(
    rules: EntryRules,
    name: &str,
    value: &str,
) -> Result<Attribute, Refusal> {
    why_unknown_attribute(rules, name, value)
        .map_or_else(|| Attribute::parse(name, value), Err)
        .or_else(|why| refuse(Status::InvalidArgument, why))
}

pub(in crate::state) fn set_policy(
    namespace: &mut Namespace,
    chunks: &mut Chunks,
    snapshots: &Snapshots,
    file: FileId,
    attribute: Attribute,
    recursive: bool,
    effects: &mut Vec<Effect>,
) -> Answered {
    set_attribute(namespace, chunks, snapshots, file, attribute, recursive, effects)?;
    effects.push(Effect::PolicyChanged);
    Ok(MdsReply::Done)
}

pub(in crate::state) fn set_policy_below(
    namespace: &mut Namespace,
    chunks: &mut Chunks,
    snapshots: &Snapshots,
    attribute: Attribute,
    directories: &[FileId],
    after: &str,
    effects: &mut Vec<Effect>,
) -> MdsReply {
    let reply = change_below(namespace, chunks, snapshots, attribute, directories, after, effects);
    effects.push(Effect::PolicyChanged);
    reply
}

pub(super) fn set_attribute(
    namespace: &mut Namespace,
    chunks: &mut Chunks,
    snapshots: &Snapshots,
    file: FileId,
    attribute: Attribute,
    recursive: bool,
    effects: &mut Vec<Effect>,
) -> Result<(), Refusal> {
    namespace.inode(file)?;
    let sets_replicas = matches!(attribute, Attribute::Replicas { .. });
    if sets_replicas && file == ROOT && namespace.rules().follows_hosts() && namespace.default_replicas() == 0
    {
        namespace.raise_default_replicas(1); // From now on `health` knows that they were chosen.
    }
    let mut targets = vec![file];
    let mut changed = Vec::new();
    while let Some(at) = targets.pop() {
        let Some(present) = namespace.get(at).map(|inode| namespace.with_default(inode.policy)) else {
            continue;
        };
        let inode = namespace.get_mut(at).expect("seen above");
        // Clients that have the file open continue with the old chunk size.
        let is_open = !inode.leases().is_empty();
        let holds_chunks =
            matches!(&inode.body, Body::File { chunks: runs, .. } if is_open || !runs.is_empty());
        match attribute {
            Attribute::ChunkBytes(_) if holds_chunks && at == file => {
                return refuse(
                    Status::InvalidArgument,
                    "the chunk size of a file with data, or that is open, can't change",
                );
            }
            Attribute::ChunkBytes(_) if holds_chunks => {}
            Attribute::ChunkBytes(bytes) => inode.chunk_bytes = bytes,
            _ => {
                if sets_replicas {
                    inode.policy = present; // An attribute without a minimum keeps that of the default.
                }
                inode.policy.set(attribute);
                chunks.forget_policies(snapshots.frozen_of(at).chain([at]));
            }
        }
        match &inode.body {
            Body::Directory { .. } if recursive => {
                targets.extend(namespace.entries(at, "").map(|(_, file)| file))
            }
            Body::File { chunks: runs, .. } if runs.len() > chunks.history().degraded().len() as u64 => {
                let is_its = |chunk: &ChunkId| {
                    chunks.get(*chunk).and_then(|record| runs.get(record.index)) == Some(*chunk)
                };
                changed.extend(chunks.history().degraded().filter(is_its));
            }
            Body::File { chunks: runs, .. } => {
                let lacks_some = |chunk: &ChunkId| chunks.history().is_degraded(*chunk);
                changed.extend(runs.chunks().filter(lacks_some));
            }
            _ => {}
        }
    }
    for chunk in changed {
        policy_changed(namespace, chunks, snapshots, chunk, effects);
    }
    Ok(())
}

/// Changes an attribute of up to [`MOST_AT_ONCE`] files and chunks below directories; the answer says what is left.
/// A directory is changed before its entries: files that are made there meanwhile inherit the new attribute.
fn change_below(
    namespace: &mut Namespace,
    chunks: &mut Chunks,
    snapshots: &Snapshots,
    attribute: Attribute,
    directories: &[FileId],
    mut after: &str,
    effects: &mut Vec<Effect>,
) -> MdsReply {
    let mut directories = directories.to_vec();
    let mut changed = 0;
    let mut room = MOST_AT_ONCE;
    let reaches_snapshots = namespace.rules().saves_attributes() && is_placement(attribute);
    let roots_of =
        |owner| -> Vec<FileId> { snapshots.roots_of(owner).filter(|_| reaches_snapshots).collect() };
    while let Some(directory) = directories.pop() {
        let entries = namespace.entries(directory, std::mem::take(&mut after)).take(room);
        let entries: Vec<_> = entries.map(|(name, file)| (name.clone(), file)).collect();
        for (name, file) in entries {
            changed += change_one(namespace, chunks, snapshots, file, attribute, effects);
            let count = match namespace.get(file).map(|inode| &inode.body) {
                Some(Body::Directory { .. }) => {
                    directories.push(file);
                    0
                }
                Some(Body::File { chunks: runs, .. }) => {
                    let count = runs.len() as usize;
                    let roots = roots_of(file);
                    for &root in &roots {
                        changed += change_one(namespace, chunks, snapshots, root, attribute, effects);
                    }
                    count + roots.len()
                }
                _ => 0,
            };
            room = room.saturating_sub(1 + count);
            if room == 0 {
                directories.push(directory);
                return MdsReply::SetBelow { changed, directories, after: name.to_string() };
            }
        }
        for root in roots_of(directory) {
            changed += change_one(namespace, chunks, snapshots, root, attribute, effects);
            directories.push(root);
            room = room.saturating_sub(1);
        }
        if room == 0 {
            break;
        }
    }
    MdsReply::SetBelow { changed, directories, after: String::new() }
}

/// Returns 1 if that makes a difference, which it does not for a frozen file that follows its original.
fn change_one(
    namespace: &mut Namespace,
    chunks: &mut Chunks,
    snapshots: &Snapshots,
    file: FileId,
    attribute: Attribute,
    effects: &mut Vec<Effect>,
) -> u64 {
    let original = snapshots.placed_like(namespace, file);
    let look = |namespace: &Namespace| {
        namespace.get(original).map(|i| (namespace.with_default(i.policy), i.chunk_bytes))
    };
    let before = look(namespace);
    // No walk comes to an original in the trash, which still decides where the snapshot's data is.
    let removed = (original != file && namespace.named_policy(original).is_none()).then_some(original);
    for file in removed.into_iter().chain([file]) {
        // Refused where a file with data keeps its chunk size.
        let _ = set_attribute(namespace, chunks, snapshots, file, attribute, false, effects);
    }
    u64::from(look(namespace) != before)
}

pub(in crate::state) fn set_property(
    namespace: &mut Namespace,
    set: &SetProperty,
    effects: &mut Vec<Effect>,
) -> Result<MdsReply, Refusal> {
    let SetProperty { file, ref name, ref value, recursive } = *set;
    if !namespace.inode(file)?.is_named(file) {
        return refuse(Status::NotFound, format!("file {file} was removed"));
    }
    // A value that was saved for a rollback goes too, or that would bring it back.
    for name in [name, &Saved::AtDeletion.row(name)].into_iter().filter(|_| recursive) {
        let setters = namespace.properties().files_with(name).map(|(setter, _)| setter);
        let below: Vec<FileId> = setters.filter(|setter| namespace.lies_in(*setter, file)).collect();
        for setter in below {
            namespace.properties_mut().set(setter, name, None);
            mark_as_tenants(namespace, setter, name, false);
        }
    }
    namespace.properties_mut().set(file, name, value.as_deref());
    mark_as_tenants(namespace, file, name, false);
    if property::known(name).is_some_and(|known| known.restrains) {
        effects.push(Effect::LimitsChanged { below: file });
    }
    Ok(MdsReply::Done)
}

pub(in crate::state) fn set_exports(
    namespace: &mut Namespace,
    export: &Export,
    started: &[FileId],
    stopped: &[FileId],
) {
    for (files, is_started) in [(started, true), (stopped, false)] {
        for &file in files {
            let SetProperty { name, value, .. } = set_export(file, export, is_started);
            if !is_started || is_live_file(namespace, file) {
                namespace.properties_mut().set(file, &name, value.as_deref());
            }
        }
    }
}
