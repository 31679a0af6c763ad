//! Copies a range to the same offset of another file by sharing chunks (docs/internals/posix.md).
//!
//! The steps: sync both files, lock all blocks of the target, let the MDS share the chunks, renew the target's lease, zero
//! what lies between the target's end and the range, and grow the target.
//!
//! Invariants:
//! - the target's tail counts as unclean from before the MDS is asked: shared chunks hold more than the range;
//! - unless the MDS has certainly changed nothing, the target's blocks stay locked until its lease and maps are given up;
//! - the size grows last, so a crash shows nothing of the source outside the range.

use super::File;
use crate::call::Handle;
use crate::core::maps::back_off;
use crate::core::parts::Job;
use crate::core::{ClientCore, Then};
use crate::error::{ClientError, Result};
use shards::{BLOCK_BYTES, Buf, Io, Timestamp};
use std::ops::Range;
use std::time::Duration;
use wire::mds_api::{LeaseMode, MAX_SHARED_CHUNKS, MdsReply, PosixChange};
use wire::{FileId, LeaseId, Status};

const BLOCK: u64 = BLOCK_BYTES as u64;
/// A smaller source is copied sooner than it is shared.
const MIN_SOURCE_BYTES: u64 = 1 << 20;
/// A range of this length ends with a chunk, unless it ends with the source: the kernel cuts long ones anywhere.
const LONG_BYTES: u64 = 1 << 30;
/// How long a writer of the source may take to pause.
const PAUSE_TIMEOUT: Duration = Duration::from_secs(5);
/// A new lease takes one commit of the MDS.
const LEASE_POLL: Duration = Duration::from_millis(1);

/// A copy that holds the lock on all blocks of its target.
#[derive(Clone, Copy)]
struct Copying {
    from: FileId,
    to: FileId,
    op: u64,
    began: Timestamp,
    lease: LeaseId,
    /// Of the target, before the copy.
    size: u64,
    had_clean_tail: bool,
    offset: u64,
    end: u64,
}

fn not_shared() -> ClientError {
    ClientError::refused(Status::NotSupported, "this range can't be shared")
}

/// The end of the part of a range that can be shared. `None`: no part can.
fn shared_end(source: &File, target: &File, bytes: &Range<u64>) -> Option<u64> {
    let chunk_bytes = target.chunk_bytes();
    let is_alike = (source.chunk_bytes(), source.attr.replicas) == (chunk_bytes, target.attr.replicas);
    let farthest = (bytes.start / chunk_bytes + MAX_SHARED_CHUNKS).saturating_mul(chunk_bytes);
    let end = bytes.end.min(source.size).min(farthest);
    let is_cut = end < target.size || end < source.size && end.saturating_sub(bytes.start) >= LONG_BYTES;
    let end = if is_cut { end / chunk_bytes * chunk_bytes } else { end };
    (is_alike && source.size >= MIN_SOURCE_BYTES && end > bytes.start).then_some(end)
}

impl ClientCore {
    pub(in crate::core) fn share_range(
        &mut self,
        io: &mut dyn Io,
        source: Handle,
        to: FileId,
        bytes: Range<u64>,
        then: Then<u64>,
    ) {
        let (from, target) = (source.file, self.handle_of(to));
        if let Err(why) = self.check_handle(source).and_then(|()| self.plan_range(from, to, &bytes)) {
            return then(self, io, Err(why));
        }
        let lock: Then<()> = Box::new(move |core, io, synced| {
            let op = match synced
                .and_then(|()| core.check_handle(target))
                .and_then(|()| core.op_begin(to, true))
            {
                Ok(op) => op,
                Err(why) => return then(core, io, Err(why)),
            };
            let end: Then<u64> = Box::new(move |core, io, result| {
                core.unlock(io, to, op);
                let recorded: Then<()> = match result {
                    Ok(len) => Box::new(move |core, io, recorded| then(core, io, recorded.map(|()| len))),
                    Err(why) => {
                        core.op_end(io, to, op);
                        return then(core, io, Err(why));
                    }
                };
                core.record_size(io, to, recorded);
                core.op_end(io, to, op);
            });
            let locked: Then<()> = Box::new(move |core, io, locked| {
                match locked.and_then(|()| core.begin_copying(io.now(), from, to, op, &bytes)) {
                    Ok(copying) => {
                        let end = core.cache_guards(to, copying.size.min(copying.offset)..u64::MAX, end);
                        core.ask_to_share(io, copying, 0, end);
                    }
                    Err(why) => end(core, io, Err(why)),
                }
            });
            core.lock(io, to, op, 0..u64::MAX, locked);
        });
        let sync_target: Then<()> = Box::new(move |core, io, synced| match synced {
            Ok(()) => core.sync(io, to, lock),
            Err(why) => lock(core, io, Err(why)),
        });
        self.sync(io, from, sync_target);
    }

    fn plan_range(&mut self, from: FileId, to: FileId, bytes: &Range<u64>) -> Result<u64> {
        self.open_file(from)?;
        self.check_change(to, 0)?;
        shared_end(&self.files[&from], &self.files[&to], bytes).filter(|_| from != to).ok_or_else(not_shared)
    }

    fn begin_copying(
        &mut self,
        began: Timestamp,
        from: FileId,
        to: FileId,
        op: u64,
        bytes: &Range<u64>,
    ) -> Result<Copying> {
        let end = self.plan_range(from, to, bytes)?;
        let f = self.open_file(to)?;
        // Other programs have written since the sync, or the MDS may know another size.
        let is_in_step = !(f.unrecorded() || f.may_be_cut || f.gathered.is_some() || f.behind > 0);
        let (lease, _) = f.lease.filter(|_| is_in_step).ok_or_else(not_shared)?;
        let had_clean_tail = std::mem::take(&mut f.tail_clean);
        Ok(Copying { from, to, op, began, lease, size: f.size, had_clean_tail, offset: bytes.start, end })
    }

    fn ask_to_share(&mut self, io: &mut dyn Io, copying: Copying, tries: u32, then: Then<u64>) {
        let Copying { from, to, lease, size, offset, end, .. } = copying;
        let answered: Then<MdsReply> = Box::new(move |core, io, reply| {
            let status = reply.as_ref().err().and_then(ClientError::status);
            match (reply, status) {
                (Ok(MdsReply::Done), _) => core.zero_gap(io, copying, then),
                (Ok(_), _) => {
                    core.give_up_lease(io, copying);
                    core.await_lease(io, copying, 0, then);
                }
                (_, Some(Status::FileBusy)) if io.now().since(copying.began) < PAUSE_TIMEOUT => {
                    let again = move |core: &mut ClientCore, io: &mut dyn Io| {
                        core.ask_to_share(io, copying, tries + 1, then);
                    };
                    core.after(io, back_off(tries.min(3)), Box::new(again));
                }
                // The MDS may have done it, in the last session.
                (Err(why), None | Some(Status::LeaseLost | Status::StaleHandle)) => {
                    core.give_up_lease(io, copying);
                    then(core, io, Err(if status.is_some() { not_shared() } else { why }));
                }
                (Err(_), Some(_)) => {
                    let is_held = |f: &&mut File| f.lease.is_some_and(|(held, _)| held == lease);
                    if let Some(f) = core.files.get_mut(&to).filter(is_held) {
                        f.tail_clean = copying.had_clean_tail;
                    }
                    then(core, io, Err(not_shared()));
                }
            }
        });
        let change = PosixChange::ShareChunks { from, to, lease, size_bytes: size, offset, end };
        self.mds_call(io, change.request(), answered);
    }

    /// Forgets the target's chunks, and asks for a new lease as after a clone.
    fn give_up_lease(&mut self, io: &mut dyn Io, Copying { to, lease, .. }: Copying) {
        self.pages_passed_by(to);
        let Some(f) = self.files.get_mut(&to) else { return };
        f.forget_maps(0);
        (f.edge, f.tail_clean) = (None, false);
        // Otherwise the session was renewed, and the lease with it.
        if f.lease.is_some_and(|(held, _)| held == lease) && !f.asking {
            f.set_lease(None);
            let until = io.now().after(self.config.busy_wait);
            self.ask_lease(io, to, LeaseMode::Write, lease, until);
        }
    }

    fn await_lease(&mut self, io: &mut dyn Io, copying: Copying, polls: u32, then: Then<u64>) {
        let is_late = io.now().since(copying.began) >= self.config.io_timeout;
        match self.open_file(copying.to).map(|f| f.lease.is_some()) {
            Ok(true) => self.zero_gap(io, copying, then),
            Ok(false) if is_late => {
                let detail = self.mds.tried();
                then(self, io, Err(ClientError::MdsUnreachable { detail }));
            }
            Ok(false) => {
                let again = move |core: &mut ClientCore, io: &mut dyn Io| {
                    core.await_lease(io, copying, polls + 1, then)
                };
                self.after(io, LEASE_POLL * (1 + polls / 4).min(50), Box::new(again));
            }
            Err(why) => then(self, io, Err(why)),
        }
    }

    /// Zeroes the gap between the target's end and the range: in the chunks at its two ends, since the MDS has dropped
    /// those in between. Then the target grows.
    fn zero_gap(&mut self, io: &mut dyn Io, copying: Copying, then: Then<u64>) {
        let Copying { to, op, size, offset, end, .. } = copying;
        assert!(self.files.get(&to).is_none_or(|f| !f.locks.waits(op)), "a copy holds its lock");
        let chunk_bytes = self.files.get(&to).map_or(BLOCK, File::chunk_bytes);
        let behind_end = size..size.next_multiple_of(chunk_bytes).min(offset);
        let before_range = (offset / chunk_bytes * chunk_bytes).max(behind_end.end)..offset;
        let grow: Then<()> = Box::new(move |core, io, zeroed| {
            let grown = zeroed.and_then(|()| core.open_file(to)).map(|f| {
                f.grown_to(end, io.now(), io.wall_ms());
                f.usage.has_foreign_tail |= end >= size;
                f.usage.note_holes(offset > size);
                end - offset
            });
            then(core, io, grown);
        });
        let next: Then<()> = Box::new(move |core, io, zeroed| match zeroed {
            Ok(()) => core.ensure_zero(io, to, before_range, grow),
            Err(why) => grow(core, io, Err(why)),
        });
        self.ensure_zero(io, to, behind_end, next);
    }

    /// Zeroes a locked range within one chunk. A shared chunk that has a hole there stays shared.
    fn ensure_zero(&mut self, io: &mut dyn Io, file: FileId, bytes: Range<u64>, then: Then<()>) {
        let Range { start, end } = bytes;
        let (inner_start, inner_end) = (start.next_multiple_of(BLOCK), end / BLOCK * BLOCK);
        if start >= end {
            return then(self, io, Ok(()));
        }
        if inner_start >= inner_end {
            return self.zero_locked(io, file, start, end, then);
        }
        let found: Then<Buf> = Box::new(move |core, io, found| match found {
            Ok(found) if found.iter().all(|has_data| *has_data == 0) => {
                let last_edge: Then<()> = Box::new(move |core, io, zeroed| match zeroed {
                    Ok(()) => core.zero_locked(io, file, inner_end, end, then),
                    Err(why) => then(core, io, Err(why)),
                });
                core.zero_locked(io, file, start, inner_start, last_edge);
            }
            Ok(_) => core.zero_locked(io, file, start, end, then),
            Err(why) => then(core, io, Err(why)),
        });
        self.transfer(io, file, inner_start, inner_end - inner_start, Job::Find, found);
    }

    /// Frees what the last shared chunk holds behind the end of the file: a copy of a header must not keep 64 MiB of its
    /// source alive.
    pub(in crate::core) fn trim_foreign_tail(&mut self, io: &mut dyn Io, file: FileId, then: Then<()>) {
        let is_due = |f: &mut File| std::mem::take(&mut f.usage.has_foreign_tail) && !f.tail_clean;
        let op = match self.files.get_mut(&file).is_some_and(is_due).then(|| self.op_begin(file, true)) {
            Some(Ok(op)) => op,
            _ => return then(self, io, Ok(())),
        };
        let end: Then<()> = Box::new(move |core, io, zeroed| {
            core.unlock(io, file, op);
            core.op_end(io, file, op);
            then(core, io, zeroed);
        });
        let locked: Then<()> = Box::new(move |core, io, locked| {
            match locked.and_then(|()| core.open_file(file)).map(|f| (f.size, f.chunk_bytes())) {
                Ok((size, chunk_bytes)) => {
                    core.ensure_zero(io, file, size..size.next_multiple_of(chunk_bytes), end)
                }
                Err(why) => end(core, io, Err(why)),
            }
        });
        self.lock(io, file, op, 0..u64::MAX, locked);
    }
}
