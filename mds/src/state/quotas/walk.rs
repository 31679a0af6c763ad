//! Visits a tree a little at a time, so that a large one keeps the server from nothing else.

use crate::state::State;
use crate::state::namespace::Namespace;
use crate::state::queries::footprint;
use crate::state::snapshots::Snapshots;
use roaring::RoaringTreemap;
use smol_str::SmolStr;
use wire::FileId;

/// Entries of a directory that are read at once.
const PAGE: usize = 256;
/// So many chunks take as long as a file.
const CHUNKS_PER_FILE: usize = 8;

#[derive(Clone, Default)]
pub(super) struct Walk {
    /// Visited first, the last one first.
    files: Vec<FileId>,
    listings: Vec<Listing>,
}

impl Walk {
    pub fn is_done(&self) -> bool {
        self.files.is_empty() && self.listings.is_empty()
    }

    pub fn add(&mut self, files: impl IntoIterator<Item = FileId>) {
        self.files.extend(files);
    }

    /// Visits what lies directly below a file or directory too.
    pub fn descend(&mut self, file: FileId) {
        self.listings.push(Listing::Entries(file, SmolStr::default()));
    }

    /// `with_unnamed`: the entries of the trash and tenants' snapshots lie below a directory too.
    pub fn next(
        &mut self,
        namespace: &Namespace,
        snapshots: &Snapshots,
        with_unnamed: bool,
    ) -> Option<FileId> {
        while self.files.is_empty() {
            self.files.shrink_to(4 * PAGE);
            match self.listings.pop()? {
                Listing::Entries(directory, after) => {
                    let is_directory = namespace.is_directory(directory);
                    match is_directory.then(|| self.read_entries(directory, after, namespace)).flatten() {
                        Some(last) => self.listings.push(Listing::Entries(directory, last)),
                        None if with_unnamed => self.listings.push(Listing::Trash(directory, FileId(0))),
                        None => {}
                    }
                }
                Listing::Trash(directory, after) => {
                    self.files.extend(namespace.trash().files_removed_from(directory, after).take(PAGE));
                    if let Some(last) = self.files.get(PAGE - 1) {
                        self.listings.push(Listing::Trash(directory, *last));
                        continue;
                    }
                    let roots = snapshots.roots_of(directory);
                    self.files.extend(roots.filter(|root| snapshots.is_tenants_snapshot(*root)));
                }
            }
        }
        self.files.pop()
    }

    /// Returns the last name if there may be more.
    fn read_entries(&mut self, directory: FileId, after: SmolStr, namespace: &Namespace) -> Option<SmolStr> {
        let mut last = None;
        for (name, file) in namespace.entries(directory, &after).take(PAGE) {
            self.files.push(file);
            last = Some(name);
        }
        last.filter(|_| self.files.len() == PAGE).cloned()
    }
}

#[derive(Clone)]
enum Listing {
    /// The entries of a directory behind this name.
    Entries(FileId, SmolStr),
    /// What was removed from a directory into the trash, behind this id. Then come its snapshots.
    Trash(FileId, FileId),
}

/// A file or tree whose size matters to a request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Tree {
    /// All that counts towards a quota and moves with it.
    Moved(FileId),
    /// The files in it that have names. For a frozen one: what a live copy adds to that which snapshots count already.
    Contents(FileId),
    /// The same with what snapshots count already.
    Files(FileId),
}

/// The bytes in a [`Tree`]. It is an estimate if the tree changes while it is measured.
pub struct TreeSize {
    tree: Tree,
    walk: Walk,
    bytes: u64,
    /// The files with hard links that were counted.
    linked: RoaringTreemap,
}

impl TreeSize {
    pub fn new(tree: Tree) -> TreeSize {
        let (Tree::Moved(top) | Tree::Contents(top) | Tree::Files(top)) = tree;
        TreeSize {
            tree,
            walk: Walk { files: vec![top], listings: Vec::new() },
            bytes: 0,
            linked: RoaringTreemap::new(),
        }
    }

    pub fn tree(&self) -> Tree {
        self.tree
    }

    /// Visits files until the budget is used up. Returns the size once it is known.
    pub fn advance(&mut self, state: &State, budget: &mut usize) -> Option<u64> {
        let is_moved = matches!(self.tree, Tree::Moved(_));
        while *budget > 0 {
            let Some(file) = self.walk.next(state.namespace(), state.snapshots(), is_moved) else {
                return Some(self.bytes);
            };
            *budget -= 1;
            if state.namespace().is_linked(file) && !self.linked.insert(file.0) {
                continue;
            }
            let total = state.quotas().accounts.total(file).filter(|_| is_moved).map(|sums| sums.all);
            if total.is_none() {
                self.walk.descend(file);
            }
            let own = match state.namespace().runs_of(file) {
                _ if self.tree != Tree::Moved(file) && super::is_kept(state.namespace(), file) => 0,
                _ if is_moved => {
                    state.quotas().charged_bytes(state.namespace(), state.snapshots(), file).unwrap_or(0)
                }
                Some(chunks)
                    if matches!(self.tree, Tree::Contents(_)) && state.snapshots().is_frozen(file) =>
                {
                    *budget = budget.saturating_sub(chunks.len() as usize / CHUNKS_PER_FILE);
                    let charged = state.quotas().snapshots.charged_for(chunks.chunks());
                    footprint(state.namespace(), file).bytes().saturating_sub(charged)
                }
                _ => footprint(state.namespace(), file).bytes(),
            };
            self.bytes = self.bytes.saturating_add(total.unwrap_or(own));
        }
        None
    }
}
