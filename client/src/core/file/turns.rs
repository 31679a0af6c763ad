//! Hosts take turns to write to a file. One that finds it taken keeps asking, which keeps its place in the master's
//! queue. The one that has it is told, and holds back new writers for a while, so that the last `close` comes even if
//! its programs overlap.

use super::File;
use super::lease::{ASK_AGAIN, HOLDER_TIMEOUTS, LOOK_AGAIN};
use crate::call::{IsNested, OpenFile};
use crate::core::{Alarm, ClientCore, Then};
use crate::error::ClientError;
use shards::{Io, Timestamp};
use std::time::Duration;
use wire::mds_api::LeaseMode;
use wire::{FileId, LeaseId, Status};

/// Another host waits for this long after the master has last said so, which it does every 50 ms.
pub(super) const WANTED_FOR: Duration = Duration::from_millis(500);
/// How long a new writer is held back at most: the programs that have the file open may be waiting for it.
const HOLD_BACK: Duration = Duration::from_secs(2);
const LOOK_EVERY: Duration = Duration::from_millis(5);

impl File {
    /// Whether another host waits for the write lease of this one.
    pub(super) fn is_wanted(&self, now: Timestamp) -> bool {
        now < self.wanted_until && matches!(self.lease, Some((_, LeaseMode::Write))) && !self.releasing
    }
}

impl ClientCore {
    /// An `open` for writing waits this long for its turn, in place of [`crate::ClientConfig::busy_wait`].
    pub fn with_open_wait(mut self, wait: Duration) -> Self {
        self.open_wait = wait;
        self
    }

    pub(in crate::core) fn open_in_turn(
        &mut self,
        io: &mut dyn Io,
        file: FileId,
        is_nested: IsNested,
        then: Then<OpenFile>,
    ) {
        let now = io.now();
        let yields = self.files.get(&file).is_some_and(|f| f.is_wanted(now)) && !is_nested();
        self.open_after_others(io, file, if yields { now.after(HOLD_BACK) } else { now }, then);
    }

    fn open_after_others(&mut self, io: &mut dyn Io, file: FileId, until: Timestamp, then: Then<OpenFile>) {
        let now = io.now();
        if now < until && self.files.get(&file).is_some_and(|f| f.is_wanted(now)) {
            let again: Alarm = Box::new(move |core, io| core.open_after_others(io, file, until, then));
            return self.after(io, LOOK_EVERY, again);
        }
        match self.stopping {
            Some(_) => then(self, io, Err(ClientError::Closed("the client is stopping"))),
            None => self.open(io, file, LeaseMode::Write, then),
        }
    }

    /// Another host has the file that programs here want to write to. Fails those whose time is over.
    pub(super) fn wait_for_turn(&mut self, io: &mut dyn Io, file: FileId, why: ClientError) {
        let is_away = why.status() == Some(Status::HolderAway);
        let expiry = if is_away { HOLDER_TIMEOUTS * self.mds.lease_timeout() } else { Duration::ZERO };
        let (now, timeout) = (io.now(), self.open_wait + expiry);
        let Some(f) = self.files.get_mut(&file) else { return };
        let earliest = if is_away { Timestamp(0) } else { f.holder_down_at };
        let is_late = |mode: LeaseMode, since: Timestamp| {
            mode == LeaseMode::Write && now.since(since.max(earliest)) >= timeout
        };
        if f.opening.iter().all(|(mode, since, _)| *mode != LeaseMode::Write || is_late(*mode, *since)) {
            return self.lease_refused(io, file, LeaseMode::Write, why);
        }
        let late: Vec<_> = f.opening.extract_if(.., |(mode, since, _)| is_late(*mode, *since)).collect();
        self.after(io, ASK_AGAIN, Box::new(move |core, io| core.ask_for_turn(io, file)));
        for (.., then) in late {
            tracing::warn!(%file, %why, "file_busy");
            then(self, io, Err(why.clone()));
        }
    }

    /// Asks for the write lease again. Programs that only read are served first: they don't wait for a writer's turn.
    fn ask_for_turn(&mut self, io: &mut dyn Io, file: FileId) {
        let now = io.now();
        let Some(f) = self.files.get_mut(&file) else { return };
        let looks =
            f.opening.iter().any(|(mode, since, _)| *mode == LeaseMode::Look && !f.covers(*mode, *since));
        if looks || f.is_looking() && f.is_open() && now.since(f.looked) >= LOOK_AGAIN {
            self.ask_lease(io, file, LeaseMode::Look, LeaseId(0), now);
        } else if f.opening.iter().any(|(mode, since, _)| f.covers(*mode, *since)) {
            f.asking = false;
            self.serve_opening(io, file);
        } else {
            self.ask_lease(io, file, LeaseMode::Write, LeaseId(0), now);
        }
    }
}
