//! Pauses changes of a file for a clone or a snapshot. The MDS asks the client that writes to the file to settle: the client
//! ends the changes in progress, reports that, and begins no others until the clone is made or a moment has passed.
//! Then it asks for its lease again and forgets the file's chunks, as they may be shared now.
//!
//! Invariants:
//! - between Settle and the new lease no change is in progress: the lock on all blocks of the file keeps them waiting,
//!   or, if the MDS is away for long, the missing lease;
//! - no write is acknowledged before it is durable: nothing is gathered meanwhile ([`super::writeback`]);
//! - `settling` ends with a new lease, with the loss of the file, or after a long wait for either, whatever happens to
//!   the session; or earlier, if a change in progress does not end.

use crate::core::{Alarm, ClientCore};
use shards::Io;
use shards::sabotage::{Sabotage, on};
use std::time::Duration;
use wire::FileId;
use wire::mds_api::{LeaseMode, MdsRequest};

/// Longest pause of the writer if no clone is made. Whoever wants the clone asks again much sooner.
const STAND_STILL: Duration = Duration::from_millis(300);
/// Longest wait for the changes in progress, one of which may hang: later changes wait as well.
const LONGEST_WAIT: Duration = Duration::from_secs(5);

impl ClientCore {
    pub(in crate::core) fn settle(&mut self, io: &mut dyn Io, file: FileId) {
        let may = |f: &crate::core::File| !f.is_settling() && matches!(f.lease, Some((_, LeaseMode::Write)));
        if !self.files.get(&file).is_some_and(may) {
            return;
        }
        self.write_gathered(io, file);
        let Ok(op) = self.op_begin(file, false) else { return };
        if let Some(f) = self.files.get_mut(&file) {
            f.settling = Some(op);
        }
        self.lock(io, file, op, 0..u64::MAX, Box::new(move |core, io, _| core.say_settled(io, file, op)));
        let give_up: Alarm = Box::new(move |core, io| {
            if core.files.get(&file).is_some_and(|f| f.locks.waits(op)) {
                core.end_settling(io, file);
            }
        });
        self.after(io, LONGEST_WAIT, give_up);
    }

    /// All blocks are locked.
    fn say_settled(&mut self, io: &mut dyn Io, file: FileId, op: u64) {
        let Some(f) = self.files.get(&file) else { return };
        // Without a lease, one is being requested already; when it comes, it ends the pause.
        let Some((lease, _)) = f.lease else { return };
        let lease = f.handed_in(file, lease);
        let client = self.mds.client().unwrap_or_default();
        self.mds_call(
            io,
            MdsRequest::Settle { client, lease },
            Box::new(move |core, io, answer| {
                let wait = if answer.is_ok() { STAND_STILL } else { Duration::ZERO };
                core.after(
                    io,
                    wait,
                    Box::new(move |core, io| {
                        if core.files.get(&file).is_some_and(|f| f.settling == Some(op)) {
                            core.go_on(io, file);
                        }
                    }),
                );
            }),
        );
    }

    /// The clone was made, or nobody wants it any more.
    pub(in crate::core) fn go_on(&mut self, io: &mut dyn Io, file: FileId) {
        let Some(f) = self.files.get_mut(&file).filter(|f| f.is_settling() && !f.asking) else { return };
        if on(Sabotage::KeepMapsOfClone) {
            return self.end_settling(io, file);
        }
        if let Some((lease, _)) = f.set_lease(None) {
            let until = io.now().after(self.config.busy_wait);
            self.ask_lease(io, file, LeaseMode::Write, lease, until);
        }
    }

    /// This client has given up its lease on a file for a rollback, which has ended.
    pub(in crate::core) fn may_be_rolled_back(&mut self, io: &mut dyn Io, file: FileId) {
        self.drop_caches(io);
        if !self.files.get(&file).is_some_and(|f| f.is_looking() && !f.releasing) {
            return;
        }
        if let Some(notify) = &mut self.on_lease_lost {
            notify(file);
        }
        let now = io.now();
        self.look_again(io, file, now);
    }

    pub(in crate::core) fn end_settling(&mut self, io: &mut dyn Io, file: FileId) {
        let Some(op) = self.files.get_mut(&file).and_then(|f| f.settling.take()) else { return };
        self.unlock(io, file, op);
        self.op_end(io, file, op);
    }
}
