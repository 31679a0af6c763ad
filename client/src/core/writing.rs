//! The report of the files that this client keeps writing to. The master moves the lead of their chunks to this host
//! (docs/internals/placement.md, "The primary follows the writer").

use shards::Timestamp;
use std::collections::BTreeSet;
use wire::FileId;
use wire::mds_api::{MAX_WRITING_FILES, WRITING_REPORT_PERIOD};

#[derive(Default)]
pub struct WritingReport {
    files: BTreeSet<FileId>,
    next: Timestamp,
}

impl WritingReport {
    pub fn note(&mut self, written: impl Iterator<Item = FileId>) {
        self.files.extend(written);
    }

    /// The files to report now, if there are any. Those that have been closed meanwhile are left out.
    pub fn due(&mut self, now: Timestamp, is_open: impl Fn(FileId) -> bool) -> Option<Vec<FileId>> {
        if now < self.next {
            return None;
        }
        self.next = now.after(WRITING_REPORT_PERIOD);
        let open = std::mem::take(&mut self.files).into_iter().filter(|file| is_open(*file));
        let files: Vec<FileId> = open.take(MAX_WRITING_FILES).collect();
        (!files.is_empty()).then_some(files)
    }
}
