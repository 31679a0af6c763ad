//! The control node's transfers, which go through its own lane. A transfer moves one block-aligned range of a file in one direction; its parts are the frames it
//! takes: each within one chunk and at most [`MAX_IO_BYTES`] long.
//!
//! A part is attempted ([`crate::data::attempt`]) until a primary has carried it out or its deadline is over. Writes and discards are idempotent,
//! and overlapping changes of this client never run at the same time, so repeating one is harmless.

use super::maps::back_off;
use super::{ClientCore, Then};
pub(super) use crate::data::attempt::Job;
use crate::data::attempt::{Attempt, End, Loss, Owner, Report, Route, Sent};
use crate::error::{ClientError, Result};
use crate::wait;
use shards::sabotage::{Sabotage, on};
use shards::{BLOCK_BYTES, Buf, BufMut, Io, Timestamp};
use smallvec::SmallVec;
use std::sync::Arc;
use wire::mds_api::{ChunkMap, LeaseMode, MdsReply, MdsRequest, WaitReason};
use wire::{ChunkId, CsId, Epoch, FileId, LeaseId, MAX_IO_BYTES, Status};

/// The map of a chunk that stays busy is refreshed after this many answers.
const REFRESH_WHEN_BUSY: u32 = 16;

/// A fork that no write needs yet is given up after this time, so that other chunks get their turn.
const FORK_AHEAD_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(2);

/// Most bytes for which a chunk server tells at once which blocks hold data.
pub(super) const MAX_FIND_BYTES: u64 = 16 << 20;

/// Data read, by position in the range.
pub(super) type Pieces = SmallVec<[(usize, Buf); 1]>;

pub(super) struct Transfer {
    len: usize,
    left: usize,
    error: Option<ClientError>,
    pieces: Pieces,
    is_read: bool,
    then: Then<Buf>,
}

pub(super) struct Part {
    pub(super) transfer: u64,
    pub file: FileId,
    pub index: u32,
    pub(super) offset: u32,
    pub(super) len: u32,
    /// Position in the transfer's range.
    at: usize,
    pub(super) job: Job,
    /// The attempt in progress. Without one the part waits for a slot, a lease or an alarm.
    pub attempt: Option<u64>,
    pub(super) began: Timestamp,
    /// When it was last sent.
    pub(super) sent: Option<Timestamp>,
    pub(super) tries: u32,
    pub last_error: String,
    waits_for: WaitReason,
    /// As last sent.
    pub chunk: ChunkId,
    pub epoch: Epoch,
    /// Its grant names the servers.
    pub(super) map: Option<Arc<ChunkMap>>,
    pub(super) primary: CsId,
    pub(super) lease: LeaseId,
    busy: u32,
    bad_sums: u32,
}

impl Part {
    /// `len` bytes from `offset` in chunk `index`, at the beginning of their transfer.
    fn new(
        transfer: u64,
        file: FileId,
        index: u32,
        offset: u32,
        len: u32,
        job: Job,
        began: Timestamp,
    ) -> Part {
        Part {
            transfer,
            file,
            index,
            offset,
            len,
            at: 0,
            job,
            attempt: None,
            began,
            sent: None,
            tries: 0,
            last_error: String::new(),
            waits_for: WaitReason::Metadata,
            chunk: ChunkId(0),
            epoch: Epoch(0),
            map: None,
            primary: CsId(0),
            lease: LeaseId(0),
            busy: 0,
            bad_sums: 0,
        }
    }

    fn aim(&mut self, map: &Arc<ChunkMap>, lease: LeaseId) {
        (self.chunk, self.epoch, self.lease) = (map.chunk, map.epoch, lease);
        self.primary = map.grant.primary().map_or(self.primary, |primary| primary.cs);
        self.map = Some(map.clone());
        self.waits_for = WaitReason::Replicas(map.chunk);
    }

    fn note_sent(&mut self, sent: Option<Sent>) {
        if let Some(sent) = sent {
            (self.sent, self.tries) = (Some(sent.at), self.tries + 1);
        }
    }
}

impl ClientCore {
    /// Moves `len` bytes at `offset` (both whole blocks). `then` gets the data of a read, or which blocks hold data.
    pub(super) fn transfer(
        &mut self,
        io: &mut dyn Io,
        file: FileId,
        offset: u64,
        len: u64,
        job: Job,
        then: Then<Buf>,
    ) {
        assert!(offset.is_multiple_of(BLOCK_BYTES as u64) && len.is_multiple_of(BLOCK_BYTES as u64));
        let chunk_bytes = match self.open_file(file) {
            Ok(f) => f.chunk_bytes(),
            Err(e) => return then(self, io, Err(e)),
        };
        if len == 0 {
            return then(self, io, Ok(Buf::empty()));
        }
        let then = if job.is_read() { then } else { self.cache_guards(file, offset..offset + len, then) };
        // How many bytes of the range one byte of the result stands for.
        let scale = if matches!(job, Job::Find) { BLOCK_BYTES } else { 1 };
        let id = self.next_id();
        let began = io.now();
        let mut runs = SmallVec::<[u64; 2]>::new();
        let mut at = 0u64;
        while at < len {
            let (index, within) = ((offset + at) / chunk_bytes, (offset + at) % chunk_bytes);
            let limit = match job {
                Job::Zero | Job::Extents(_) | Job::Fork => u64::MAX,
                Job::Find => MAX_FIND_BYTES,
                Job::Read | Job::Write(_) => MAX_IO_BYTES as u64,
            };
            let part_len = (len - at).min(chunk_bytes - within).min(limit);
            let part_job = match &job {
                Job::Write(data) => Job::Write(data.slice(at as usize..(at + part_len) as usize)),
                other => other.clone(),
            };
            let index = u32::try_from(index).unwrap_or(u32::MAX);
            let part = Part::new(id, file, index, within as u32, part_len as u32, part_job, began);
            let part = Part { at: at as usize / scale, ..part };
            let part_id = self.next_id();
            self.parts.insert(part_id, part);
            runs.push(part_id);
            at += part_len;
        }
        let is_read = job.is_read();
        let transfer = Transfer {
            len: len as usize / scale,
            left: runs.len(),
            error: None,
            pieces: Pieces::new(),
            is_read,
            then,
        };
        self.transfers.insert(id, transfer);
        for part in runs {
            self.part_run(io, part);
        }
    }

    /// Makes a transfer of a lane's request at `offset` of the open file, whose first attempt has ended with `report`.
    pub(super) fn adopt(
        &mut self,
        io: &mut dyn Io,
        file: FileId,
        offset: u64,
        began: Timestamp,
        mut report: Report,
        then: Then<Buf>,
    ) {
        let (transfer, id) = (self.next_id(), self.next_id());
        let index = (offset / self.files[&file].chunk_bytes()) as u32;
        let attempt = &mut report.attempt;
        let mut part =
            Part::new(transfer, file, index, attempt.offset, attempt.len, attempt.job.clone(), began);
        part.aim(&attempt.map, attempt.lease);
        (part.attempt, attempt.owner) = (Some(report.id), Owner::Part(id));
        let (len, is_read) = (part.len as usize, part.job.is_read());
        self.transfers
            .insert(transfer, Transfer { len, left: 1, error: None, pieces: Pieces::new(), is_read, then });
        self.parts.insert(id, part);
        self.part_attempted(io, report);
    }

    /// Takes the next step towards sending the part to its primary.
    pub(super) fn part_run(&mut self, io: &mut dyn Io, id: u64) {
        let Some(part) = self.parts.get_mut(&id) else { return };
        let (file, index) = (part.file, part.index);
        assert!(part.attempt.is_none(), "a part has one attempt at a time");
        let f = match self.files.get_mut(&file) {
            Some(f) if f.lost.is_none() => f,
            Some(f) => {
                let why = ClientError::LeaseLost { detail: f.lost.clone().unwrap_or_default() };
                return self.part_end(io, id, Err(why));
            }
            None => return self.part_end(io, id, Err(ClientError::Closed("the file is not open"))),
        };
        if matches!(part.job, Job::Fork) && io.now().since(part.began) > FORK_AHEAD_TIMEOUT {
            return self.part_end(io, id, Ok(Buf::empty()));
        }
        let Some((lease, mode)) = f.lease else { return f.waiting_lease.push(id) };
        let slot = f.slots.entry(index).or_default();
        if slot.holds_up(&part.job) {
            return slot.waiting.push(id);
        }
        let forks = matches!(part.job, Job::Fork) && mode == LeaseMode::Write;
        let may_use = |map: &&Arc<ChunkMap>| {
            map.belongs_to(file) || part.job.is_read() && !forks || on(Sabotage::WriteToShared)
        };
        if let Some(map) = slot.map.as_ref().filter(may_use) {
            part.aim(map, lease);
            let written = f.written.of(map);
            let (job, map, offset, len, transfer) =
                (part.job.clone(), map.clone(), part.offset, part.len, part.transfer);
            let writes = matches!(job, Job::Write(_)) && map.grant.primary().is_some();
            let (owner, trace, is_traced) = (Owner::Part(id), self.trace_id(transfer), self.is_tracing());
            let (is_read_only, route) = (mode != LeaseMode::Write, Route::default());
            let attempt = Attempt {
                owner,
                job,
                map,
                written,
                lease,
                offset,
                len,
                trace,
                is_traced,
                is_read_only,
                route,
            };
            let attempt = self.lanes.own.start(io, attempt);
            self.parts.get_mut(&id).expect("looked up above").attempt = Some(attempt);
            if writes {
                self.allocate_ahead_if_sequential(io, file, index, u64::from(offset) + u64::from(len));
            }
            return;
        }
        match (&part.job, slot.known) {
            (Job::Read, true) => {
                let zeros = BufMut::zeroed(part.len as usize).freeze();
                self.part_end(io, id, Ok(zeros));
            }
            (Job::Find, true) => {
                let holes = BufMut::zeroed(part.len as usize / BLOCK_BYTES).freeze();
                self.part_end(io, id, Ok(holes));
            }
            (Job::Extents(_), true) => self.part_end(io, id, Ok(Buf::empty())),
            (Job::Zero | Job::Fork, true) if slot.map.is_none() => self.part_end(io, id, Ok(Buf::empty())),
            (Job::Read | Job::Find | Job::Zero | Job::Extents(_) | Job::Fork, false) => {
                slot.waiting.push(id);
                self.fetch_maps(io, file, index);
            }
            (Job::Write(_) | Job::Zero | Job::Fork, _) => {
                slot.waiting.push(id);
                self.allocate(io, file, index);
            }
        }
    }

    fn allocate_ahead_if_sequential(&mut self, io: &mut dyn Io, file: FileId, index: u32, end: u64) {
        let Some(f) = self.files.get(&file) else { return };
        let start_of_next = (u64::from(index) + 1) * f.chunk_bytes();
        // Chunks behind the end of the file are only allocated ahead, and only growing files need that.
        let growing = f.size < start_of_next
            && f.last_write_end >= u64::from(index) * f.chunk_bytes() + f.chunk_bytes() / 4;
        if growing {
            self.allocate_ahead(io, file, index, end);
        }
    }

    /// An attempt has ended. Its part may have ended before.
    pub(super) fn part_attempted(&mut self, io: &mut dyn Io, report: Report) {
        let Owner::Part(id) = report.attempt.owner else {
            unreachable!("a lane keeps the reports of its requests")
        };
        let Some(part) = self.parts.get_mut(&id).filter(|part| part.attempt == Some(report.id)) else {
            return;
        };
        part.attempt = None;
        part.note_sent(report.sent);
        part.primary = report.server.map_or(part.primary, |server| server.cs);
        self.stats.retries += u64::from(matches!(report.end, End::Lost { .. }));
        match report.end {
            End::Done(data) => self.part_done(io, id, data),
            End::Refused(status) => self.part_refused(io, id, status),
            End::Damaged(why) => self.part_bad_sum(io, id, &why),
            End::NoServer => {
                part.last_error = format!("chunk {} has no replica that is in sync", part.chunk);
                self.part_refresh(io, id, Vec::new());
            }
            End::Lost { why, link: Loss::Dropped } => {
                part.last_error = format!("chunk server {}: {why}", part.primary);
                self.part_run(io, id);
            }
            // The MDS may name another primary.
            End::Lost { why, .. } | End::Down(why) => {
                let cs = part.primary;
                part.last_error = format!("chunk server {cs}: {why}");
                self.part_refresh(io, id, vec![cs]);
            }
            End::Again => self.part_run(io, id),
            End::Late => self.part_timed_out(io, id),
        }
    }

    fn part_refused(&mut self, io: &mut dyn Io, id: u64, status: Status) {
        let Some(part) = self.parts.get_mut(&id) else { return };
        self.stats.retries += 1;
        part.last_error = format!("chunk server {}: {status}", part.primary);
        tracing::debug!(file = %part.file, chunk = %part.chunk, epoch = %part.epoch, ?status, "part_refused");
        match status {
            Status::OldEpoch | Status::NotPrimary => self.part_refresh(io, id, Vec::new()),
            Status::Busy => self.part_busy(io, id),
            Status::LeaseLost => self.part_lease_lost(io, id),
            Status::Checksum => self.part_bad_sum(io, id, "the chunk server found a wrong checksum"),
            Status::UnknownChunk | Status::Denied => {
                if let Some(slot) = self.files.get_mut(&part.file).and_then(|f| f.slots.get_mut(&part.index))
                {
                    slot.failures += 1;
                }
                self.part_refresh(io, id, Vec::new());
            }
            Status::IoError | Status::ShuttingDown => {
                let cs = part.primary;
                self.part_refresh(io, id, vec![cs]);
            }
            Status::NoSpace => match wait::after_refusal(status, self.on_no_space) {
                Some(reason) => {
                    let why = part.last_error.clone();
                    self.part_waits(io, id, reason, why);
                }
                None => self.part_end(io, id, Err(ClientError::refused(Status::NoSpace, ""))),
            },
            _ => {
                let detail = part.last_error.clone();
                tracing::error!(chunk = %part.chunk, detail, "part_failed");
                self.part_end(io, id, Err(ClientError::refused(status, detail)));
            }
        }
    }

    /// The part was refused for a reason that may pass ([`wait`]).
    pub(super) fn part_waits(&mut self, io: &mut dyn Io, id: u64, reason: WaitReason, why: String) {
        let Some(part) = self.parts.get_mut(&id) else { return };
        (part.waits_for, part.last_error) = (reason, why);
        let pause = wait::retry_after(io.now());
        self.after(io, pause, Box::new(move |core, io| core.part_run(io, id)));
    }

    fn part_busy(&mut self, io: &mut dyn Io, id: u64) {
        let Some(part) = self.parts.get_mut(&id) else { return };
        part.busy += 1;
        if part.busy.is_multiple_of(REFRESH_WHEN_BUSY) {
            return self.part_refresh(io, id, Vec::new());
        }
        let wait = back_off(part.busy.min(4));
        self.after(io, wait, Box::new(move |core, io| core.part_run(io, id)));
    }

    fn part_lease_lost(&mut self, io: &mut dyn Io, id: u64) {
        let Some(part) = self.parts.get(&id) else { return };
        let (file, sent) = (part.file, part.lease);
        let is_held = self.files.get(&file).is_some_and(|f| f.lease.is_some_and(|(now, _)| now == sent));
        if is_held && !self.mds.session_is_sure(io.now()) {
            // If it has ended, the next one tells whether anybody else has written to the file.
            return self.unsure_parts.push(id);
        }
        if is_held {
            self.file_lost(io, file, "a chunk server has seen a newer holder");
        }
        self.part_run(io, id); // Under the current lease; if the file is lost, this fails it.
    }

    fn part_done(&mut self, io: &mut dyn Io, id: u64, data: Buf) {
        let Some(part) = self.parts.get(&id) else { return };
        // A lease may have been given up since this was sent.
        let mut had_lease = part.lease != LeaseId(0);
        let (file, mut forks) = (part.file, None);
        if let Some(f) = self.files.get_mut(&file) {
            had_lease &= !f.is_looking();
            if let Some(slot) = f.slots.get_mut(&part.index) {
                slot.failures = 0;
            }
            if let Some(sent) = part.sent.filter(|_| !part.job.is_read()) {
                f.lending.written(part.index, sent);
                forks = Some(f.fork_ahead.note_written(part.index, part.epoch));
            }
        }
        match had_lease {
            true => self.part_end(io, id, Ok(data)),
            false => self.part_confirm(io, id, data),
        }
        if let Some(forks) = forks {
            self.fork_after_write(io, file, forks);
        }
    }

    /// Without a lease the chunk may now belong to a clone, or have another primary: checks that the map is unchanged.
    fn part_confirm(&mut self, io: &mut dyn Io, id: u64, data: Buf) {
        let Some(part) = self.parts.get(&id) else { return };
        let (file, first, used) = (part.file, part.index, (part.chunk, part.epoch));
        self.mds_call(
            io,
            MdsRequest::Map { file, first, count: 1 },
            Box::new(move |core, io, reply| match reply {
                Ok(MdsReply::Maps { chunks }) if chunks.iter().any(|map| (map.chunk, map.epoch) == used) => {
                    core.part_end(io, id, Ok(data));
                }
                Ok(_) => {
                    if let Some(f) = core.files.get_mut(&file) {
                        f.forget_maps(first);
                    }
                    core.part_run(io, id);
                }
                Err(why) => core.part_end(io, id, Err(why)),
            }),
        );
    }

    /// Damaged data: asks again, gives up in the end. Nobody is told: chunk servers verify what they read from disks, so
    /// this happened on the way or in some memory, perhaps our own, and the replica is good.
    fn part_bad_sum(&mut self, io: &mut dyn Io, id: u64, why: &str) {
        self.stats.checksum_errors += 1;
        let Some(part) = self.parts.get_mut(&id) else { return };
        part.bad_sums += 1;
        part.last_error = format!("chunk {} on chunk server {}: {why}", part.chunk, part.primary);
        tracing::warn!(file = %part.file, chunk = %part.chunk, cs = %part.primary, offset = part.offset, why, "checksum_error");
        let wait = back_off(part.bad_sums);
        self.after(io, wait, Box::new(move |core, io| core.part_run(io, id)));
    }

    /// The part has ended; the transfer ends with its last part.
    pub(super) fn part_end(&mut self, io: &mut dyn Io, id: u64, result: Result<Buf>) {
        let Some(part) = self.parts.get_mut(&id) else { return };
        let flight = part.attempt.take().and_then(|attempt| self.lanes.own.links.cancel(attempt));
        part.note_sent(flight.and_then(|flight| flight.sent));
        if part.job.is_read() && result.is_ok() && !self.mds.session_is_sure(io.now()) {
            // Another client may hold the file by now, and the answer may come from a primary that was deposed.
            return self.unsure_parts.push(id);
        }
        let part = self.parts.remove(&id).expect("just seen");
        self.note_part(&part, io);
        if result.is_err()
            && !part.job.is_read()
            && part.map.is_some()
            && let Some(f) = self.files.get_mut(&part.file)
        {
            f.write_in_doubt(part.index, io.now());
        }
        let Some(transfer) = self.transfers.get_mut(&part.transfer) else { return };
        transfer.left -= 1;
        match result {
            Ok(data) if transfer.is_read => transfer.pieces.push((part.at, data)),
            Ok(_) => {}
            Err(why) => transfer.error = Some(why),
        }
        if transfer.left > 0 {
            return;
        }
        let transfer = self.transfers.remove(&part.transfer).expect("looked up above");
        let result = match transfer.error {
            Some(why) => {
                // A server may still carry out a write: nothing that is known of the file holds beyond its last close.
                if !transfer.is_read {
                    self.pages_passed_by(part.file);
                }
                Err(why)
            }
            None if transfer.is_read => Ok(join(transfer.len, transfer.pieces)),
            None => Ok(Buf::empty()),
        };
        (transfer.then)(self, io, result);
    }

    /// Ends parts whose time is over, and reports those that wait.
    pub(super) fn parts_tick(&mut self, io: &mut dyn Io) {
        let now = io.now();
        let is_late = |p: &Part| p.began.after(self.config.io_timeout) <= now;
        let mut late: Vec<u64> = self.parts.iter().filter(|(_, p)| is_late(p)).map(|(id, _)| *id).collect();
        late.sort_unstable();
        late.into_iter().for_each(|id| self.part_timed_out(io, id));
        self.parts.values().for_each(|p| self.wait_report.note(p.file, p.began, p.waits_for, now));
        if let Some(files) = self.wait_report.due(now)
            && let Some(client) = self.mds.client().filter(|_| self.level.has(wire::Feature::WaitReports))
        {
            self.mds_tell(io, &MdsRequest::Waiting { client, files });
        }
    }

    fn part_timed_out(&mut self, io: &mut dyn Io, id: u64) {
        let Some(part) = self.parts.get(&id) else { return };
        let last = if part.last_error.is_empty() { "no answer" } else { &part.last_error };
        let detail = format!(
            "chunk {} of file {} at {} could not be used for {} s; last: {last}",
            part.chunk,
            part.file,
            part.offset,
            self.config.io_timeout.as_secs()
        );
        tracing::error!(detail, in_flight = part.attempt.is_some(), "part_timed_out");
        self.part_end(io, id, Err(wait::timed_out(part.waits_for, detail)));
    }
}

/// The data of a range from the data of its parts; a single part is handed on without a copy.
pub(super) fn join(len: usize, mut pieces: Pieces) -> Buf {
    if pieces.len() == 1 {
        return pieces.pop().expect("one piece").1;
    }
    let mut whole = BufMut::zeroed(len);
    for (at, piece) in &pieces {
        whole[*at..*at + piece.len()].copy_from_slice(piece);
    }
    whole.freeze()
}
