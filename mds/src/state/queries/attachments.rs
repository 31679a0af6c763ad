//! Lists the recorded attachments at or below a file.

use super::files::is_within;
use crate::state::State;
use crate::state::answer::{Refusal, refuse};
use wire::mds_api::{FileKind, MdsReply, RecordedVolume, VolumeReply, VolumeRequest};
use wire::{FileId, Status};

/// A page ends with the file that brings it to this many records.
const RECORDS_PER_PAGE: usize = 128;

/// The volumes that a request about `top` means.
pub struct VolumeScope<'a> {
    state: &'a State,
    top: FileId,
    /// The path of `top` with a slash, if it is a directory. The snapshots of a file lie below it, but are other disks.
    prefix: Option<String>,
}

impl<'a> VolumeScope<'a> {
    pub fn new(state: &'a State, top: FileId) -> Result<VolumeScope<'a>, Refusal> {
        let prefix = (state.attr(top)?.kind == FileKind::Directory)
            .then(|| format!("{}/", state.namespace().unmasked_path_of(top).trim_end_matches('/')));
        Ok(VolumeScope { state, top, prefix })
    }

    pub fn has(&self, file: FileId) -> bool {
        file == self.top || self.prefix.is_some() && is_within(self.state, file, &[self.top])
    }

    /// Below `top`.
    pub fn path_of(&self, file: FileId) -> String {
        let Some(prefix) = &self.prefix else { return String::new() };
        // Without the prefix it is too long to be shown whole, or a hard link whose path the requester may not learn.
        self.state.namespace().unmasked_path_of(file).strip_prefix(prefix).unwrap_or("…").into()
    }
}

/// `top` and the files below it with their frozen copies, in order, unless they are more than `most`.
pub fn few_volumes_below(state: &State, top: FileId, most: usize) -> Option<Vec<FileId>> {
    let mut files = state.namespace().files_within(top, most)?;
    let roots: Vec<FileId> = files.iter().flat_map(|file| state.snapshots().roots_of(*file)).collect();
    for root in roots {
        files.extend(state.namespace().files_within(root, most.checked_sub(files.len())?)?);
    }
    files.sort_unstable();
    Some(files)
}

pub(super) fn attachment_query(state: &State, request: &VolumeRequest) -> Result<MdsReply, Refusal> {
    let VolumeRequest::Records { top, after, host } = request else {
        return refuse(Status::BadRequest, "not a query");
    };
    let scope = VolumeScope::new(state, *top)?;
    let mut volumes = Vec::new();
    let mut count = 0;
    let mut next = None;
    let (after, last) = match scope.prefix {
        Some(_) => (*after, FileId(u64::MAX)),
        None => (FileId(after.0.max(top.0 - 1)), *top),
    };
    let records = state.leases().attachments();
    let few = few_volumes_below(state, *top, RECORDS_PER_PAGE);
    let many = few.is_none().then(|| records.after(after)).into_iter().flatten();
    let few = few.into_iter().flatten().filter(|file| *file > after).map(|file| (file, records.of(file)));
    for (file, all) in few.chain(many).take_while(|(file, _)| *file <= last) {
        let mut meant =
            all.iter().filter(|record| host.is_empty() || record.host.eq_ignore_ascii_case(host)).peekable();
        if meant.peek().is_none() || !scope.has(file) {
            continue;
        }
        let records: Vec<_> = meant.cloned().collect();
        count += records.len();
        volumes.push(RecordedVolume { file, path: scope.path_of(file), records });
        if count >= RECORDS_PER_PAGE {
            next = Some(file);
            break;
        }
    }
    Ok(MdsReply::Volumes(Box::new(VolumeReply::Records { volumes, next })))
}
