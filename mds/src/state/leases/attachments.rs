//! The attachments that disk daemons have recorded. They outlast sessions, so they tell what a dead host has served.
//!
//! Invariant: a file's list is not empty, and has each key once.

use crate::state::answer::{Refusal, refuse};
use crate::state::format::{Block, FEW_ROWS, Order, Sections, of_map};
use crate::state::namespace::Namespace;
use crate::state::verify::{ROW_HAS_FILE, Report, require};
use base::cow::CowMap;
use std::collections::BTreeSet;
use std::ops::Bound::{Excluded, Unbounded};
use wire::mds_api::{AttachmentRecord, AttachmentState, VolumeFrontend};
use wire::{FileId, Status};

/// A template may be attached on each host.
const MAX_PER_FILE: usize = 512;

#[derive(Clone, Default)]
pub struct Attachments(CowMap<FileId, Vec<AttachmentRecord>>);

impl Attachments {
    pub fn of(&self, file: FileId) -> &[AttachmentRecord] {
        self.0.get(&file).map_or(&[], Vec::as_slice)
    }

    pub fn after(&self, file: FileId) -> impl Iterator<Item = (FileId, &[AttachmentRecord])> {
        self.0.range((Excluded(file), Unbounded)).map(|(file, records)| (*file, &records[..]))
    }

    /// `has_lease`: the sender writes to the file, so its word that a guest owns the disk is current.
    pub(in crate::state) fn put(
        &mut self,
        file: FileId,
        new: &AttachmentRecord,
        has_lease: bool,
    ) -> Result<(), Refusal> {
        let mut records = self.of(file).to_vec();
        let is_owner = has_lease && new.state == AttachmentState::Owned;
        if is_owner {
            records.iter_mut().filter(|other| !other.is_read_only).for_each(lose_ownership);
        }
        // A daemon that was cut off first reports what it knew then.
        let is_back = is_owner || new.state == AttachmentState::Incoming;
        match records.iter().position(|old| old.key() == new.key()) {
            Some(at) if records[at].state == AttachmentState::TakenOver && !is_back => {}
            Some(at) => records[at] = new.clone(),
            None if records.len() < MAX_PER_FILE => records.push(new.clone()),
            None => {
                return refuse(Status::TooManyLinks, format!("a file records {MAX_PER_FILE} attachments"));
            }
        }
        self.0.insert(file, records);
        Ok(())
    }

    pub(in crate::state) fn remove(&mut self, file: FileId, gone: &AttachmentRecord) {
        let left: Vec<_> =
            self.of(file).iter().filter(|record| record.key() != gone.key()).cloned().collect();
        match left.is_empty() {
            true => self.0.remove(&file),
            false => self.0.insert(file, left),
        };
    }

    pub(super) fn forget_file(&mut self, file: FileId) {
        self.0.remove(&file);
    }

    pub(super) fn load(&mut self, rows: Vec<(FileId, Vec<AttachmentRecord>)>) {
        self.0.extend(rows);
    }

    pub(super) fn write(self, sections: &mut Sections) {
        let section = of_map(self.0, FEW_ROWS, |file, records| (*file, records.clone()), Block::Attachments);
        sections.add(Order::Guests, section);
    }

    pub(super) fn verify(&self, namespace: &Namespace, report: &mut Report) {
        for (file, records) in &self.0 {
            require!(report, namespace.inode(*file).is_ok(), ROW_HAS_FILE, "file {file} in the attachments");
            let keys: BTreeSet<_> = records.iter().map(AttachmentRecord::key).collect();
            let is_sound = !keys.is_empty() && keys.len() == records.len();
            require!(report, is_sound, "an attachment is recorded once", "file {file}");
        }
    }
}

/// A socket takes nothing until a guest comes. A block device would take the disk as soon as its host has booted.
fn lose_ownership(record: &mut AttachmentRecord) {
    record.state = match (record.frontend, record.state) {
        (_, AttachmentState::Incoming) => return,
        (VolumeFrontend::Ublk, _) => AttachmentState::TakenOver,
        (_, AttachmentState::Owned) => AttachmentState::Attached,
        _ => return,
    };
}
