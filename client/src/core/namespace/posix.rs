//! Carries out a [`PosixCall`]: hard links, unnamed files and the immutable flag.

use crate::core::file::lease::ASK_AGAIN;
use crate::core::mds::unexpected;
use crate::core::{ClientCore, Then, pass};
use crate::error::{ClientError, Result};
use crate::posix::PosixCall;
use shards::{Io, Timestamp};
use wire::level::needs_level;
use wire::mds_api::{FileAttr, LeaseMode, MdsReply, PosixChange, mode_bits};
use wire::{FeatureLevel, FileId, Status};

impl ClientCore {
    pub(in crate::core) fn on_posix(&mut self, io: &mut dyn Io, call: PosixCall) {
        match call {
            PosixCall::IsWritten { file, done } => {
                done(Ok(self.files.get(&file).is_some_and(|f| f.writers > 0)))
            }
            // Before the first session the level is not known, and the master decides.
            call if self.level < FeatureLevel::L4 && self.mds.client().is_some() => {
                call.refuse(self.lacks_level("this call"));
            }
            PosixCall::Link { file, parent, name, done } => {
                // Other hosts must find an unnamed file with all that was written to it.
                let link: Then<()> = Box::new(move |core, io, written| match written {
                    Ok(()) => {
                        core.attr_call(io, PosixChange::Link { file, parent, name }.request(), pass(done))
                    }
                    Err(why) => done(Err(why)),
                });
                self.tell_written(io, file, link);
            }
            PosixCall::CreateUnnamed { parent, mode, uid, gid, done } => {
                let created: Then<MdsReply> = Box::new(move |core, io, reply| {
                    done(reply.and_then(|reply| match reply {
                        MdsReply::Created { attr, lease: Some(lease), first, .. } => {
                            Ok(core.created_open(io, attr, lease, first, true))
                        }
                        other => Err(unexpected(&other)),
                    }));
                });
                self.mds_call(io, PosixChange::CreateUnnamed { parent, mode, uid, gid }.request(), created);
            }
            PosixCall::SetImmutable { file, is_immutable, done } => {
                let until = io.now().after(self.config.busy_wait);
                self.set_immutable(io, file, is_immutable, until, pass(done));
            }
            PosixCall::Share { from, to, offset, len, done } => {
                self.share_range(io, from, to, offset..offset.saturating_add(len), pass(done));
            }
        }
    }

    pub(in crate::core) fn lacks_level(&self, what: &str) -> ClientError {
        ClientError::refused(Status::NotSupported, needs_level(what, FeatureLevel::L4, self.level))
    }

    /// The mode in a request for a new file. Below level 4 the MDS would store the umask.
    pub(super) fn mode_to_send(&self, mode: u32) -> u32 {
        if self.level < FeatureLevel::L4 { mode_bits::apply_umask(mode) } else { mode }
    }

    /// Tries until `until`: a writer may just have closed the file.
    fn set_immutable(
        &mut self,
        io: &mut dyn Io,
        file: FileId,
        is_immutable: bool,
        until: Timestamp,
        then: Then<FileAttr>,
    ) {
        let answered: Then<FileAttr> = Box::new(move |core, io, result| match result {
            Err(why) if why.status() == Some(Status::FileBusy) && io.now() < until => {
                let again = move |core: &mut ClientCore, io: &mut dyn Io| {
                    core.set_immutable(io, file, is_immutable, until, then);
                };
                core.after(io, ASK_AGAIN, Box::new(again));
            }
            result => then(core, io, result),
        });
        let is_written = |f: &crate::core::File| f.writers > 0 || !f.changes.is_empty();
        if is_immutable && self.files.get(&file).is_some_and(is_written) {
            return answered(
                self,
                io,
                Err(ClientError::refused(Status::FileBusy, "open for writing on this host")),
            );
        }
        self.attr_call(io, PosixChange::SetImmutable { file, is_immutable }.request(), answered);
    }

    /// The MDS refuses to open an immutable file for writing, but is not asked while a write lease from before lasts.
    pub(in crate::core) fn check_mutable(&self, file: FileId, mode: LeaseMode) -> Result<()> {
        let is_shut = |f: &crate::core::File| {
            f.attr.mode & mode_bits::IMMUTABLE != 0
                && (f.is_settling() || matches!(f.lease, Some((_, LeaseMode::Write))))
        };
        match mode == LeaseMode::Write && self.files.get(&file).is_some_and(is_shut) {
            true => Err(ClientError::refused(Status::NotPermitted, "the file is immutable")),
            false => Ok(()),
        }
    }
}
