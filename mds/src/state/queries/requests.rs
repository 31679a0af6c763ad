//! Answers the requests of clients that only read.

use super::chunks::list_chunks;
use super::leases::{lock_query, ownership};
use super::trash::trash_query;
use super::views::{at_snapshot, lookup_by_view, query_view, shown_attr};
use crate::state::State;
use crate::state::answer::{Refusal, Reply, refuse, refuse_name};
use crate::state::namespace::Body;
use wire::mds_api::{DirEntry, FileAttr, MdsReply, MdsRequest, NO_XATTRS, is_unique_request};
use wire::{FileId, LeaseId, ROOT, Status};

/// Answers requests that only read the state (Lookup, GetAttr, ReadDir, ReadLink, GetXattr, ListXattr, Map,
/// Resolve, Events, ListChunks, GetConfig). `None` for all others.
pub fn answer_query(state: &State, request: &MdsRequest) -> Option<Reply> {
    if let Some(result) = query_view(state, request) {
        return Some(result.map_or_else(Reply::from, Reply::Wire));
    }
    let result = match request {
        MdsRequest::Lookup { parent, name } => lookup(state, *parent, name).map(MdsReply::Attr),
        MdsRequest::GetAttr { file } => state.attr(*file).map(MdsReply::Attr),
        MdsRequest::Resolve { path } => resolve(state, path).map(MdsReply::Attr),
        MdsRequest::ResolveFrom { directory, path } => {
            resolve_from(state, *directory, path).map(MdsReply::Attr)
        }
        MdsRequest::ReadDir { directory, after, limit } => read_dir(state, *directory, after, *limit)
            .map(|(entries, more)| MdsReply::Entries { entries, more }),
        MdsRequest::ReadLink { file } => state.namespace().inode(*file).and_then(|inode| match &inode.body {
            Body::Symlink { target } => Ok(MdsReply::Link { target: target.to_string() }),
            _ => refuse(Status::InvalidArgument, "not a symbolic link"),
        }),
        MdsRequest::GetXattr { file, name } => {
            state.namespace().inode(*file).and_then(|inode| match inode.xattr(name) {
                Some(value) => Ok(MdsReply::Xattr { value: value.clone() }),
                None => refuse(Status::NoAttribute, name.clone()),
            })
        }
        MdsRequest::ListXattr { file } => state
            .namespace()
            .inode(*file)
            .map(|inode| MdsReply::XattrNames { names: inode.xattr_names().cloned().collect() }),
        MdsRequest::Map { file, first, count } => match state.map(*file, *first, *count) {
            Ok(views) => return Some(Reply::Maps(views)),
            Err(refusal) => Err(refusal),
        },
        MdsRequest::ListChunks { after, limit } => {
            return Some(Reply::Maps(list_chunks(state, *after, (*limit).min(10_000))));
        }
        MdsRequest::Events { after, limit } => {
            let (events, last) = state.cluster().events().after(*after, *limit);
            Ok(MdsReply::Events { events, last })
        }
        // Opened only to look, without a lease, because another client writes to the file.
        MdsRequest::Open { file, .. } => state.namespace().inode(*file).map(|inode| MdsReply::Opened {
            attr: state.namespace().attr_of(*file, inode),
            lease: LeaseId(0),
            written_by: state.recoveries().data_version(inode.last_writer),
            first: None,
        }),
        MdsRequest::RevokeStat { file, leases } => Ok(state.leases().revoke_stat(*file, leases)),
        MdsRequest::Locks(request) => lock_query(state, request),
        MdsRequest::Owner(request) => {
            ownership(state.namespace(), state.leases(), state.recoveries(), request.file)
                .map(MdsReply::Ownership)
        }
        MdsRequest::Volumes(request) => super::attachments::attachment_query(state, request),
        MdsRequest::Trash(request) => trash_query(state, request),
        MdsRequest::GetConfig => Ok(MdsReply::Config { settings: state.cluster().settings() }),
        _ => return None,
    };
    Some(match result {
        Ok(reply) => Reply::Wire(reply),
        Err(refusal) => refusal.into(),
    })
}

pub fn lookup(state: &State, parent: FileId, name: &str) -> Result<FileAttr, Refusal> {
    if let Some(found) = lookup_by_view(state, parent, name) {
        return found;
    }
    if name == ".." {
        let above = state.namespace().inode(parent)?.parent;
        return state.attr(if parent == ROOT { ROOT } else { above });
    }
    match state.namespace().entry(parent, name)? {
        Some(file) => state.attr(file),
        None => refuse_name(Status::NotFound, name),
    }
}

pub fn resolve(state: &State, path: &str) -> Result<FileAttr, Refusal> {
    resolve_from(state, ROOT, path)
}

/// Resolves a path as if `root` were the root.
fn resolve_from(state: &State, root: FileId, path: &str) -> Result<FileAttr, Refusal> {
    let mut at = root;
    for name in path.split('/').filter(|n| !n.is_empty() && *n != ".") {
        if (at, name) != (root, "..") {
            at = lookup(state, at, name).or_else(|missing| at_snapshot(state, at, name).ok_or(missing))?.file;
        }
    }
    shown_attr(state, at)
}

pub fn read_dir(
    state: &State,
    directory: FileId,
    after: &str,
    limit: u32,
) -> Result<(Vec<DirEntry>, bool), Refusal> {
    state.namespace().directory(directory)?;
    let mut rest = state.namespace().entries(directory, after);
    let mut entries = Vec::new();
    for (name, file) in rest.by_ref().take(limit.clamp(1, 10_000) as usize) {
        let inode = state.namespace().inode(file)?;
        let mut attr = state.namespace().attr_of(file, inode);
        attr.mode &= !NO_XATTRS; // Clients can set any bit.
        if inode.xattr_names().next().is_none() {
            attr.mode |= NO_XATTRS;
        }
        entries.push(DirEntry { name: name.to_string(), attr });
    }
    Ok((entries, rest.next().is_some()))
}

/// Whether a request with this number, and without a session, is carried out only once.
pub(in crate::state) fn remembers_answer_to(state: &State, request: u64) -> bool {
    is_unique_request(request) && state.namespace().rules().remembers_tool_answers()
}
