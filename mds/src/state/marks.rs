//! Marks on files whose contents are in doubt, and what they refuse (docs/internals/recovery.md, "Marks").
//!
//! A mark is the extended attribute [`MARK_XATTR`]. So it follows the contents by the rules that all releases have for
//! these: a snapshot of a marked file is marked, and a rollback to a snapshot without a mark removes it.
//!
//! Invariant: [`Marks`] has exactly the inodes with that attribute.

use super::State;
use super::answer::{Refusal, refuse};
use super::data::Inode;
use base::cow::CowSet;
use wire::mds_api::{
    MARKS_PER_PAGE, MarkedFile, MdsRequest, MirrorRequest, MirrorRole, PosixChange, SnapshotRequest, doubt,
};
use wire::{Feature, FileId, Status};

/// One byte with bits of [`doubt`], and for a file that has grown its former size in 8 more. Mounts don't show it, and
/// streams don't carry it.
pub const MARK_XATTR: &str = "pstorage.mark";

/// Derived from the inodes.
#[derive(Clone, Default)]
pub(super) struct Marks(CowSet<FileId>);

impl Marks {
    /// To be called whenever an inode comes or goes, or its extended attributes change.
    pub fn update(&mut self, file: FileId, inode: Option<&Inode>) {
        if inode.is_some_and(|inode| inode.xattr(MARK_XATTR).is_some()) {
            self.0.insert(file);
        } else if !self.0.is_empty() {
            self.0.remove(&file);
        }
    }
}

impl State {
    pub(super) fn index_mark(&mut self, file: FileId) {
        self.data.marks.update(file, self.data.inodes.get(file));
    }

    fn mark_of(&self, file: FileId) -> (u8, Option<u64>) {
        let value = self.data.inodes.get(file).and_then(|inode| inode.xattr(MARK_XATTR));
        let Some((doubts, rest)) = value.and_then(|value| value.split_first()) else { return (0, None) };
        (*doubts, rest.first_chunk().copied().map(u64::from_le_bytes))
    }

    pub fn doubts_of(&self, file: FileId) -> u8 {
        self.mark_of(file).0
    }

    pub fn is_marked(&self, file: FileId) -> bool {
        self.data.marks.0.contains(&file)
    }

    /// Adds to the mark of a file. The first former size stays.
    pub(super) fn mark(&mut self, file: FileId, doubts: u8, former_bytes: Option<u64>) {
        let (had, former) = self.mark_of(file);
        let Ok(inode) = self.inode_mut(file) else { return };
        let size = former.or(former_bytes).into_iter().flat_map(u64::to_le_bytes);
        let value = [had | doubts].into_iter().chain(size).collect();
        inode.change_extras(|extras| extras.xattrs.insert(MARK_XATTR.into(), value));
        self.index_mark(file);
    }

    /// Those that have a name. An entry of the trash keeps its mark for the time when it is restored.
    pub fn marked_files(&self) -> impl Iterator<Item = FileId> {
        self.data.marks.0.iter().copied().filter(|file| self.named_policy(*file).is_some())
    }

    pub fn list_marks(&self, top: FileId, after: FileId) -> Result<Vec<MarkedFile>, Refusal> {
        self.inode(top)?;
        let above = format!("{}/", self.unmasked_path_of(top).trim_end_matches('/'));
        let behind = self.data.marks.0.range(FileId(after.0.saturating_add(1))..).copied();
        let describe = |file| {
            let ((doubts, former_bytes), path) = (self.mark_of(file), self.unmasked_path_of(file));
            // Without the prefix it is too long to be shown whole, or a hard link whose path the asker may not learn.
            let path = if file == top { "" } else { path.strip_prefix(&above).unwrap_or("…") }.into();
            let is_in_snapshot = self.is_frozen(file) && !self.is_frozen(top);
            MarkedFile { file, path, is_in_snapshot, doubts, former_bytes }
        };
        Ok(behind.filter(|file| self.lies_in(*file, top)).take(MARKS_PER_PAGE).map(describe).collect())
    }

    /// Refuses a request that would spread doubtful contents, or that would set or remove a mark by its attribute.
    pub fn check_marks(&self, request: &MdsRequest) -> Result<(), Refusal> {
        match request {
            MdsRequest::SetXattr { name, .. } | MdsRequest::RemoveXattr { name, .. }
                if name == MARK_XATTR =>
            {
                refuse(
                    Status::InvalidArgument,
                    "only the cluster sets a mark, and 'pstorage accept' removes it",
                )
            }
            MdsRequest::Clone { file, .. } => self.check_source(*file, "a clone"),
            MdsRequest::Posix(request) => match request.change {
                // The client copies the bytes instead, as any program may.
                PosixChange::ShareChunks { from, .. } if self.is_marked(from) => {
                    refuse(Status::NotSupported, "the source is marked as doubtful")
                }
                _ => Ok(()),
            },
            MdsRequest::Snapshot(request) => match &**request {
                SnapshotRequest::Rollback { to, .. } => self.check_source(*to, "a rollback"),
                // The senders of all releases ask this of every file of a snapshot and of its base, before they read any.
                SnapshotRequest::Origins { files } => {
                    let marked = files.iter().find(|file| self.is_marked(**file) && self.is_frozen(**file));
                    let Some(&file) = marked else { return Ok(()) };
                    let root = self.snapshot_root_of(file).unwrap_or(file);
                    self.refuse_source(file, root, "a stream or mirror")
                }
                _ => Ok(()),
            },
            MdsRequest::Mirror(request) => match &**request {
                MirrorRequest::Set { contents: Some(to), .. } => self.check_source(*to, "a mirror"),
                MirrorRequest::Set { directory, expected: Some(old), new: Some(new), .. }
                    if old.role != MirrorRole::Primary && new.role == MirrorRole::Primary =>
                {
                    self.check_source(*directory, "a promotion")
                }
                _ => Ok(()),
            },
            _ => Ok(()),
        }
    }

    fn check_source(&self, top: FileId, what: &str) -> Result<(), Refusal> {
        if self.recovery().is_some_and(|open| !open.is_serving) {
            return refuse(
                Status::NotReady,
                "the recovery has not judged the files yet: see 'pstorage recovery'",
            );
        }
        let is_part =
            |file: &FileId| self.is_frozen(*file) == self.is_frozen(top) && self.lies_in(*file, top);
        let marked = match self.is_directory(top) {
            true => self.data.marks.0.iter().copied().find(is_part),
            false => self.is_marked(top).then_some(top),
        };
        marked.map_or(Ok(()), |file| self.refuse_source(file, top, what))
    }

    /// Names the file by its path below `top`: a node that is confined to a subtree must not learn the rest.
    fn refuse_source(&self, file: FileId, top: FileId, what: &str) -> Result<(), Refusal> {
        let root = self.snapshot_root_of(file);
        let snapshot = root.and_then(|root| self.label_of_root(root, self.inode(root).ok()?.parent));
        let (name, other_way) = match (snapshot, file == top) {
            (Some(label), true) => (format!("the snapshot {label}"), ", or delete the snapshot"),
            (Some(label), false) => (
                format!("{} in the snapshot {label}", self.path_below(file, top)),
                ", or delete the snapshot",
            ),
            (None, _) => (self.path_below(file, top), ""),
        };
        let why = format!(
            "{name} is marked as doubtful ({}), and can't be the source of {what}: see 'pstorage marks', check its \
             contents, and run 'pstorage accept' on it{other_way}",
            doubt::words(self.doubts_of(file)).join(", ")
        );
        refuse(if self.level().has(Feature::Posix) { Status::NotPermitted } else { Status::Denied }, why)
    }
}
