//! Marks on files whose contents are in doubt (docs/internals/recovery.md, "Marks").
//!
//! A mark is the extended attribute [`MARK_XATTR`]. So it follows the contents by the rules that all releases have for
//! these: a snapshot of a marked file is marked, and a rollback to a snapshot without a mark removes it.

use super::inode::Inode;
use base::cow::CowSet;
use wire::FileId;

/// One byte with bits of [`doubt`], and for a file that has grown its former size in 8 more. Mounts don't show it, and
/// streams don't carry it.
pub const MARK_XATTR: &str = "pstorage.mark";

/// Derived: exactly the inodes with that attribute.
#[derive(Clone, Default)]
pub struct Marks(CowSet<FileId>);

impl Marks {
    pub fn contains(&self, file: FileId) -> bool {
        self.0.contains(&file)
    }

    pub(in crate::state) fn after(&self, file: FileId) -> impl Iterator<Item = FileId> {
        self.0.range(FileId(file.0.saturating_add(1))..).copied()
    }

    /// An inode has come or gone, or its extended attributes have changed.
    pub(super) fn update(&mut self, file: FileId, inode: Option<&Inode>) {
        if inode.is_some_and(|inode| inode.xattr(MARK_XATTR).is_some()) {
            self.0.insert(file);
        } else if !self.0.is_empty() {
            self.0.remove(&file);
        }
    }
}
