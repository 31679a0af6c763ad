//! Who has a file open, who waits to open or close it, and whether another host waits for it.

use crate::core::requests::RequestId;
use crate::error::{ClientError, Result};
use shards::Timestamp;
use std::time::Duration;
use wire::mds_api::LeaseMode;

/// Another host waits for this long after the master has last said so, which it does every 50 ms.
const WANTED_FOR: Duration = Duration::from_millis(500);

/// An `open` that waits for a lease.
#[derive(Clone, Copy)]
pub struct Opener {
    pub request: RequestId,
    pub mode: LeaseMode,
    pub since: Timestamp,
    /// It waits for another host that is connected and has the file.
    pub is_patient: bool,
}

#[derive(Default)]
pub struct Users {
    shared_readers: u32,
    readers: u32,
    writers: u32,
    /// The writers stand by for a handover, and are shared readers meanwhile.
    is_standby: bool,
    openers: Vec<Opener>,
    /// Each was the last to close the file, and waits until it is unused.
    closers: Vec<RequestId>,
    /// A request is about to turn the write lease into a read lease, because no writer is left.
    is_downgrading: bool,
    wanted_until: Timestamp,
    /// When a lease was last refused because its holder was down. Another host may get the file first when that
    /// holder's session ends, and has the whole time to give it up.
    holder_down_at: Timestamp,
}

impl Users {
    fn count_of(&mut self, mode: LeaseMode) -> &mut u32 {
        match mode {
            LeaseMode::Look => &mut self.shared_readers,
            LeaseMode::Read => &mut self.readers,
            LeaseMode::Write => &mut self.writers,
        }
    }

    pub fn add(&mut self, mode: LeaseMode) {
        *self.count_of(mode) += 1;
    }

    pub fn remove(&mut self, mode: LeaseMode) -> Result<()> {
        let count = self.count_of(mode);
        *count = count.checked_sub(1).ok_or(ClientError::Closed("the file is not open in this mode"))?;
        Ok(())
    }

    pub fn remove_all(&mut self) {
        (self.shared_readers, self.readers, self.writers) = (0, 0, 0);
    }

    pub fn count(&self) -> u32 {
        self.shared_readers + self.readers + self.writers
    }

    pub fn is_open(&self) -> bool {
        self.count() > 0
    }

    pub fn has_readers(&self) -> bool {
        self.readers > 0
    }

    pub fn has_writers(&self) -> bool {
        self.has_write_handles() && !self.is_standby
    }

    /// Also if they stand by.
    pub fn has_write_handles(&self) -> bool {
        self.writers > 0
    }

    pub fn set_standby(&mut self, is_standby: bool) {
        self.is_standby = is_standby;
    }

    pub fn has_only_shared_readers(&self) -> bool {
        self.is_open() && !self.has_readers() && !self.has_writers()
    }

    /// The oldest first.
    pub fn openers(&self) -> &[Opener] {
        &self.openers
    }

    pub fn add_opener(&mut self, opener: Opener) {
        self.openers.push(opener);
    }

    pub fn take_openers(&mut self, which: impl Fn(&Opener) -> bool) -> Vec<Opener> {
        self.openers.extract_if(.., |opener| which(opener)).collect()
    }

    /// The strongest mode that an opener waits for.
    pub fn wanted_mode(&self) -> Option<LeaseMode> {
        let modes = self.openers.iter().map(|opener| opener.mode);
        modes.reduce(|strongest, mode| if strongest.includes(mode) { strongest } else { mode })
    }

    pub fn add_closer(&mut self, request: RequestId) {
        assert!(!self.is_open(), "only the last close waits");
        self.closers.push(request);
    }

    pub fn take_closers(&mut self) -> Vec<RequestId> {
        std::mem::take(&mut self.closers)
    }

    /// Returns what it was.
    pub fn set_downgrading(&mut self, is_downgrading: bool) -> bool {
        std::mem::replace(&mut self.is_downgrading, is_downgrading)
    }

    pub fn note_wanted_elsewhere(&mut self, now: Timestamp) {
        self.wanted_until = now.after(WANTED_FOR);
    }

    pub fn clear_wanted_elsewhere(&mut self) {
        self.wanted_until = Timestamp(0);
    }

    pub fn is_wanted_elsewhere(&self, now: Timestamp) -> bool {
        now < self.wanted_until
    }

    pub fn note_holder_down(&mut self, now: Timestamp) {
        self.holder_down_at = now;
    }

    pub fn holder_down_at(&self) -> Timestamp {
        self.holder_down_at
    }
}
