//! Lists the trash.

use crate::state::State;
use crate::state::answer::{Refusal, refuse};
use crate::state::namespace::Trashed;
use shards::numbers::ByNumber;
use wire::mds_api::{
    LOST_DIRECTORY, MdsReply, TrashEntry, TrashPage, TrashRequest, lies_below, shown_in_trash,
};
use wire::property::TRASH;
use wire::{FileId, ROOT, Status};

/// Entries that one page looks at, and the bytes at which it ends sooner.
const ENTRIES_PER_PAGE: usize = 2048;
const PAGE_BYTES: usize = 1 << 20;

/// Answers the requests that change nothing.
pub(super) fn trash_query(state: &State, request: &TrashRequest) -> Result<MdsReply, Refusal> {
    let mut page = TrashPage::default();
    match request {
        TrashRequest::Totals => {
            page.totals = state.namespace().trash().totals();
        }
        TrashRequest::List { root, path: top, after } => {
            let mut paths = ByNumber::default();
            let mut bytes = 0;
            paths.insert(*root, Some(String::new()));
            for (count, (file, record)) in state.namespace().trash().after(*after).enumerate() {
                if count == ENTRIES_PER_PAGE || bytes > PAGE_BYTES {
                    page.next = Some(FileId(file.0 - 1));
                    break;
                }
                let Some(above) = trash_path(state, record.directory, *root, &mut paths) else { continue };
                let path = format!("{above}/{}", record.name);
                if lies_below(&path, top) || lies_below(top, &path) {
                    bytes += path.len();
                    let attr = state.attr(*file)?;
                    let &Trashed { directory, removed_ms, expires_ms, used_bytes, .. } = record;
                    page.entries.push(TrashEntry {
                        file: *file,
                        directory,
                        path,
                        kind: attr.kind,
                        size_bytes: attr.size_bytes,
                        used_bytes,
                        removed_ms,
                        expires_ms,
                    });
                }
            }
        }
        TrashRequest::Restore(_) | TrashRequest::Purge(_) => {
            return refuse(Status::BadRequest, "not a query");
        }
    }
    Ok(MdsReply::Trash(Box::new(page)))
}

/// Whether a removal anywhere could make an entry.
pub fn may_keep_in_trash(state: &State) -> bool {
    let namespace = state.namespace();
    namespace.rules().protects_volumes() || namespace.properties().files_with(TRASH).next().is_some()
}

/// The path that an entry of the trash was removed from.
pub fn path_in_trash(state: &State, file: FileId) -> Option<String> {
    state.namespace().trash().get(file)?;
    trash_path(state, file, ROOT, &mut ByNumber::from_iter([(ROOT, Some(String::new()))]))
        .map(|path| shown_in_trash(&path))
}

/// The path from `root` of a directory that may be in the trash; `None` if it lies elsewhere. `known` has the results
/// so far, since finding a name takes a search of its directory.
fn trash_path(
    state: &State,
    directory: FileId,
    root: FileId,
    known: &mut ByNumber<FileId, Option<String>>,
) -> Option<String> {
    let mut at = directory;
    let mut below = Vec::new();
    let mut path = loop {
        if let Some(path) = known.get(&at) {
            break path.clone();
        }
        let Some(parent) = state.namespace().directory_of(at) else {
            // A rollback takes directories away without regard to the trash.
            break (root == ROOT).then(|| LOST_DIRECTORY.to_string());
        };
        below.push((at, parent));
        at = parent;
    };
    for (at, parent) in below.into_iter().rev() {
        path = path.map(|above| {
            let removed = state.namespace().trash().get(at).map(|record| record.name.as_str());
            let entry = || {
                state.namespace().entries(parent, "").find(|(_, child)| *child == at).map(|(name, _)| &**name)
            };
            // An answer must fit into a frame, however deep a tree is.
            let above = if above.len() > PAGE_BYTES / 16 { LOST_DIRECTORY } else { &above };
            format!("{above}/{}", removed.or_else(entry).unwrap_or("?"))
        });
        known.insert(at, path.clone());
    }
    path
}
