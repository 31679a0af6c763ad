//! The control node's transfers, which go through its own lane. A transfer moves one block-aligned range of a file in one
//! direction. Its parts are the frames that it takes: each within one chunk and at most [`MAX_IO_BYTES`] long.
//!
//! A part is attempted ([`crate::data::attempt`]) until a primary has carried it out or its deadline is over. Writes and
//! discards are idempotent, and overlapping changes of this client never run at the same time, so repeating one is harmless.

mod part;
mod table;

pub(crate) use crate::data::attempt::Job;
pub use table::{Pieces, Transfers, join};

use self::part::{Part, PartWait};
use super::actions::Action;
use super::context::Context;
use super::file::{Access, NOT_OPEN, Route};
use super::requests::{RequestId, fork, loss, maps, spares, spawn};
use crate::data::attempt::{Attempt, End, Loss, Owner, Report};
use crate::error::{ClientError, Result};
use crate::wait;
use shards::mutant::{Mutant, on};
use shards::{BLOCK_BYTES, Buf, BufMut, Timestamp};
use std::ops::Range;
use std::time::Duration;
use wire::mds_api::{LeaseMode, MdsRequest, WaitReason};
use wire::{CsId, FileId, LeaseId, MAX_IO_BYTES, Status, TraceId};

pub const BLOCK: u64 = BLOCK_BYTES as u64;
/// Most bytes for which a chunk server tells at once which blocks hold data.
pub const MAX_FIND_BYTES: u64 = 16 << 20;
/// The map of a chunk that stays busy is refreshed after this many answers.
const REFRESH_WHEN_BUSY: u32 = 16;
/// A fork that no write needs yet is given up after this time, so that other chunks get their turn.
const FORK_AHEAD_TIMEOUT: Duration = Duration::from_secs(2);

/// Waits 5 ms after the first failure, at most half a second.
pub fn back_off(failures: u32) -> Duration {
    Duration::from_millis((5u64 << failures.min(7)).min(500))
}

/// Moves whole blocks. `waiter` is woken with the data of a read, or with a byte for each block that says if it holds data.
pub fn start(cx: &mut Context, waiter: RequestId, file: FileId, bytes: Range<u64>, job: Job) {
    begin(cx, waiter, file, bytes, job, false);
}

/// Reads blocks that nobody needs yet. A part is not repeated, as a refresh of its map would hold up other requests.
pub fn try_read(cx: &mut Context, waiter: RequestId, file: FileId, bytes: Range<u64>) {
    begin(cx, waiter, file, bytes, Job::Read, true);
}

fn begin(cx: &mut Context, waiter: RequestId, file: FileId, bytes: Range<u64>, job: Job, is_optional: bool) {
    assert!(bytes.start.is_multiple_of(BLOCK) && bytes.end.is_multiple_of(BLOCK), "{bytes:?} is not aligned");
    let chunk_bytes = match cx.files.usable(file) {
        Ok(f) if !bytes.is_empty() => f.chunk_bytes(),
        usable => return cx.requests.wake(waiter, usable.map(|_| Buf::empty())),
    };
    // Once, and not for each attempt.
    let job = match (job, cx.files[file].cipher()) {
        (Job::Write(data), Ok(Some(cipher))) => Job::Write(cipher.encrypt(bytes.start, &data)),
        (Job::Write(_), Err(why)) => return cx.requests.wake::<Buf>(waiter, Err(why)),
        (job, _) => job,
    };
    // The longest part, and how many bytes of the range one byte of the result stands for.
    let (limit, scale) = match job {
        Job::Zero | Job::Extents(_) | Job::Fork => (u64::MAX, 1),
        Job::Find => (MAX_FIND_BYTES, BLOCK),
        Job::Checksums => (MAX_FIND_BYTES, BLOCK / 4),
        Job::Read | Job::Write(_) => (MAX_IO_BYTES as u64, 1),
    };
    if !job.is_read() && !on(Mutant::EdgeOutlastsWrite) {
        cx.files[file].changes.forget_edges(&(bytes.start / BLOCK..bytes.end / BLOCK));
    }
    let (len, began) = (bytes.end - bytes.start, cx.io.now());
    let cache_change = if job.is_read() { None } else { cx.cache.change_begins(file, bytes.clone()) };
    let read_at = matches!(job, Job::Read).then_some(bytes.start);
    let transfer =
        cx.transfers.add(waiter, job.is_read().then_some((len / scale) as usize), cache_change, read_at);
    let (mut at, mut last) = (0, transfer);
    while at < len {
        let (index, within) = ((bytes.start + at) / chunk_bytes, (bytes.start + at) % chunk_bytes);
        let part_len = (len - at).min(chunk_bytes - within).min(limit);
        let part_job = match &job {
            Job::Write(data) => Job::Write(data.slice(at as usize..(at + part_len) as usize)),
            other => other.clone(),
        };
        let index = u32::try_from(index).unwrap_or(u32::MAX);
        let mut part = Part::new(transfer, file, index, within as u32, part_len as u32, part_job, began);
        part.at = (at / scale) as usize;
        part.is_optional = is_optional;
        last = cx.transfers.add_part(part);
        at += part_len;
    }
    run_all(cx, transfer + 1..=last);
}

/// Makes a transfer of a lane's request at `offset` of a held file, whose first attempt has ended with `report`.
pub fn adopt(
    cx: &mut Context,
    waiter: RequestId,
    file: FileId,
    offset: u64,
    began: Timestamp,
    mut report: Report,
) {
    let attempt = &mut report.attempt;
    let transfer =
        cx.transfers.add(waiter, attempt.job.is_read().then_some(attempt.len as usize), None, None);
    if on(Mutant::RetryEncryptsTwice)
        && let (Job::Write(data), Ok(Some(cipher))) = (&mut attempt.job, cx.files[file].cipher())
    {
        *data = cipher.encrypt(offset, data);
    }
    let index = cx.files[file].chunk_at(offset);
    let mut part = Part::new(transfer, file, index, attempt.offset, attempt.len, attempt.job.clone(), began);
    part.aim(&attempt.map, attempt.lease);
    part.wait = PartWait::Attempt(report.id);
    attempt.owner = Owner::Part(cx.transfers.add_part(part));
    attempted(cx, report);
}

/// Ends all transfers that a request still has.
pub fn cancel(cx: &mut Context, waiter: RequestId) {
    for id in cx.transfers.part_ids(|part| cx.transfers.waiter_of(part) == waiter) {
        end(cx, id, Err(ClientError::Closed("the request has ended")));
    }
}

pub fn fail_all(cx: &mut Context, why: &ClientError) {
    for id in cx.transfers.part_ids(|_| true) {
        end(cx, id, Err(why.clone()));
    }
}

pub fn run_all(cx: &mut Context, parts: impl IntoIterator<Item = u64>) {
    parts.into_iter().for_each(|part| run(cx, part));
}

/// Takes the next step towards sending a part to its primary.
pub fn run(cx: &mut Context, id: u64) {
    let Some(part) = cx.transfers.part(id) else { return };
    assert!(part.attempt().is_none(), "a part has one attempt at a time");
    let (file, index) = (part.file, part.index);
    let f = match cx.files.get_mut(file).ok_or(NOT_OPEN).and_then(|f| f.lease().check_not_lost().map(|()| f))
    {
        Ok(f) => f,
        Err(why) => return end(cx, id, Err(why)),
    };
    if matches!(part.job, Job::Fork) && cx.io.now().since(part.began) > FORK_AHEAD_TIMEOUT {
        return end(cx, id, Ok(Buf::empty()));
    }
    let Some(grant) = f.lease().grant() else {
        part.wait = PartWait::Lease;
        return f.maps.await_lease(id);
    };
    part.wait = PartWait::Map;
    let known = f.maps.get(index);
    let may_be_first = known.is_none() && matches!(part.job, Job::Write(_));
    // Guests trim their free space again and again, most of which is a hole in their template too.
    let is_shared = known.is_some_and(|map| !map.belongs_to(file));
    let probes = matches!(part.job, Job::Zero) && is_shared && !part.needs_fork;
    let access = if probes { Access::Read } else { (&part.job).into() };
    match f.maps.route(file, index, id, access, grant.mode == LeaseMode::Write) {
        Route::Wait => {}
        Route::Fetch => spawn(cx, maps::FetchMaps::new(file, index)),
        Route::Allocate => spawn(cx, maps::Allocate::new(file, index)),
        Route::Hole => {
            let zeros = match part.job {
                Job::Read => BufMut::zeroed(part.len as usize).freeze(),
                Job::Find => BufMut::zeroed(part.len as usize / BLOCK_BYTES).freeze(),
                Job::Checksums => BufMut::zeroed(part.len as usize / BLOCK_BYTES * 4).freeze(),
                _ => Buf::empty(),
            };
            end(cx, id, Ok(zeros));
        }
        Route::Send(map, written) => {
            part.aim(&map, grant.id);
            let is_write = matches!(part.job, Job::Write(_)) && map.grant.primary().is_some();
            let end_in_chunk = u64::from(part.offset) + u64::from(part.len);
            let attempt = Attempt {
                owner: Owner::Part(id),
                job: if probes { Job::Find } else { part.job.clone() },
                map,
                written,
                lease: grant.id,
                offset: part.offset,
                len: if probes { part.len.min(MAX_FIND_BYTES as u32) } else { part.len },
                trace: TraceId::new(cx.session.client().unwrap_or_default(), part.transfer),
                is_traced: cx.traces.is_on(),
                is_read_only: grant.mode != LeaseMode::Write,
                route: Default::default(),
            };
            part.wait = PartWait::Attempt(cx.lanes.own().start(cx.io, attempt));
            if is_write {
                maps::allocate_ahead(cx, file, index, end_in_chunk);
            }
        }
    }
    if may_be_first {
        spares::after_first_write(cx, file, index);
    }
}

/// An attempt has ended. Its part may have ended before.
pub fn attempted(cx: &mut Context, report: Report) {
    let Owner::Part(id) = report.attempt.owner else {
        unreachable!("a lane keeps the reports of its requests")
    };
    let Some(part) = cx.transfers.part(id).filter(|part| part.attempt() == Some(report.id)) else { return };
    part.wait = PartWait::Retry;
    part.note_sent(report.sent);
    part.primary = report.server.map_or(part.primary, |server| server.cs);
    cx.counters.stats.retries += u64::from(matches!(report.end, End::Lost { .. } | End::Refused(_)));
    let cs = part.primary;
    match report.end {
        End::Done(blocks) if matches!((&part.job, &report.attempt.job), (Job::Zero, Job::Find)) => {
            probed(cx, id, &blocks)
        }
        End::Done(data) => succeeded(cx, id, data),
        _ if part.is_optional => end(cx, id, Err(ClientError::Closed("an optional read has failed"))),
        End::Refused(status) => refused(cx, id, status),
        End::Damaged(why) => damaged(cx, id, &why),
        End::NoServer => {
            part.last_error = format!("chunk {} has no replica that is in sync", part.chunk());
            refresh(cx, id, Vec::new());
        }
        End::Lost { why, link: Loss::Dropped } => {
            part.last_error = format!("chunk server {cs}: {why}");
            run(cx, id);
        }
        // The MDS may name another primary.
        End::Lost { why, .. } | End::Down(why) => {
            part.last_error = format!("chunk server {cs}: {why}");
            refresh(cx, id, vec![cs]);
        }
        End::Outdated => {
            part.last_error = format!("chunk server {cs} has not answered");
            refresh(cx, id, Vec::new());
        }
        End::Again => run(cx, id),
        End::Late => time_out(cx, id),
    }
}

fn answered(transfers: &mut Transfers, id: u64) -> &mut Part {
    transfers.part(id).expect("its attempt has just ended")
}

/// A discard has learnt which of its first blocks hold data in the shared chunk. It skips the holes before them.
fn probed(cx: &mut Context, id: u64, blocks: &[u8]) {
    if !cx.session.is_sure(cx.io.now()) {
        // Another client may have forked the chunk and written there.
        return cx.transfers.await_session(id);
    }
    let part = answered(cx.transfers, id);
    let holes =
        blocks.iter().take_while(|has_data| **has_data == 0 || on(Mutant::DiscardSkipsShared)).count();
    let bytes = part.len.min((holes * BLOCK_BYTES) as u32);
    part.needs_fork = holes < blocks.len() || holes == 0;
    if bytes == part.len {
        return end(cx, id, Ok(Buf::empty()));
    }
    (part.offset, part.len) = (part.offset + bytes, part.len - bytes);
    run(cx, id);
}

fn refused(cx: &mut Context, id: u64, status: Status) {
    let part = answered(cx.transfers, id);
    let (file, cs) = (part.file, part.primary);
    part.last_error = format!("chunk server {cs}: {status}");
    tracing::debug!(%file, chunk = %part.chunk(), epoch = %part.epoch(), ?status, "part_refused");
    match status {
        Status::OldEpoch | Status::NotPrimary => refresh(cx, id, Vec::new()),
        Status::Busy => {
            part.busy_answers += 1;
            match part.busy_answers {
                answers if answers.is_multiple_of(REFRESH_WHEN_BUSY) => refresh(cx, id, Vec::new()),
                answers => cx.after(back_off(answers.min(4)), Action::RunPart(id)),
            }
        }
        Status::LeaseLost => {
            let is_held = cx.files.is(file, |f| f.lease().id() == Some(part.lease));
            if is_held && !cx.is_sure() {
                // If the session has ended, the next one tells whether anybody else has written to the file.
                return cx.transfers.await_session(id);
            }
            if is_held {
                loss::lose(cx, file, "a chunk server has seen a newer holder");
            }
            run(cx, id); // Under the current lease; if the file is lost, this fails it.
        }
        Status::Checksum => damaged(cx, id, "the chunk server found a wrong checksum"),
        Status::UnknownChunk | Status::Denied => {
            if let Some(f) = cx.files.get_mut(file) {
                f.maps.note_failure(part.index);
            }
            refresh(cx, id, Vec::new());
        }
        Status::IoError | Status::ShuttingDown => refresh(cx, id, vec![cs]),
        Status::NoSpace => {
            let request = maps::MakeRoom { file, chunk: part.chunk(), epoch: part.epoch(), part: id };
            part.reason = WaitReason::NoSpace;
            spawn(cx, request);
        }
        _ => {
            let detail = part.last_error.clone();
            tracing::error!(chunk = %part.chunk(), detail, "part_failed");
            end(cx, id, Err(ClientError::refused(status, detail)));
        }
    }
}

/// A chunk server has no space for a part. `comes_soon`: the MDS is moving data away.
pub fn lacks_space(cx: &mut Context, id: u64, comes_soon: bool) {
    let Some(why) = cx.transfers.part(id).map(|part| part.last_error.clone()) else { return };
    match wait::after_refusal(Status::NoSpace, cx.policy.on_no_space)
        .or(comes_soon.then_some(WaitReason::NoSpace))
    {
        Some(reason) => retry_later(cx, id, reason, why),
        None => end(cx, id, Err(ClientError::refused(Status::NoSpace, ""))),
    }
}

/// A part was refused for a reason that may pass ([`wait`]).
pub fn retry_later(cx: &mut Context, id: u64, reason: WaitReason, why: String) {
    let Some(part) = cx.transfers.part(id) else { return };
    (part.wait, part.reason, part.last_error) = (PartWait::Retry, reason, why);
    part.refusal = Some(reason);
    cx.after(wait::retry_after(cx.io.now()), Action::RunPart(id));
}

/// A part can't go on with the map that it has, and waits for a better one.
fn refresh(cx: &mut Context, id: u64, unreachable: Vec<CsId>) {
    let part = answered(cx.transfers, id);
    let (file, index, access) = (part.file, part.index, (&part.job).into());
    part.wait = PartWait::Map;
    match cx.files.get_mut(file).is_some_and(|f| f.maps.await_refresh(index, part.epoch(), id, access)) {
        true => maps::refresh(cx, file, index, unreachable),
        false => run(cx, id), // Another part has refreshed it already.
    }
}

/// Damaged data is asked for again until the timeout. Nobody is told: chunk servers verify what they read from disks, so
/// this happened on the way or in some memory, perhaps our own, and the replica is good.
fn damaged(cx: &mut Context, id: u64, why: &str) {
    cx.counters.stats.checksum_errors += 1;
    let part = answered(cx.transfers, id);
    let (chunk, cs) = (part.chunk(), part.primary);
    part.bad_sums += 1;
    part.last_error = format!("chunk {chunk} on chunk server {cs}: {why}");
    tracing::warn!(file = %part.file, %chunk, %cs, offset = part.offset, why, "checksum_error");
    let pause = back_off(part.bad_sums);
    cx.after(pause, Action::RunPart(id));
}

fn succeeded(cx: &mut Context, id: u64, data: Buf) {
    let part = answered(cx.transfers, id);
    let (file, index, chunk, epoch) = (part.file, part.index, part.chunk(), part.epoch());
    let (mut had_lease, mut forks) = (part.lease != LeaseId(0), None);
    if let Some(f) = cx.files.get_mut(file) {
        had_lease &= !f.lease().is_shared_read(); // It may have been given up since this was sent.
        f.maps.note_success(index);
        if !part.job.is_read() {
            part.sent.into_iter().for_each(|sent| f.changes.chunk_written(index, sent));
            forks = Some(f.forks.note_written(index, epoch));
        }
    }
    if had_lease {
        end(cx, id, Ok(data));
    } else {
        part.wait = PartWait::Map;
        spawn(cx, maps::ConfirmMap { file, index, chunk, epoch, part: id, data });
    }
    if let Some(forks) = forks {
        fork::after_write(cx, file, forks);
    }
}

/// Ends a part, and with its last part a transfer.
pub fn end(cx: &mut Context, id: u64, result: Result<Buf>) {
    let now = cx.io.now();
    let Some(part) = cx.transfers.part(id) else { return };
    let flight = part.attempt().and_then(|attempt| cx.lanes.own().links.cancel(attempt));
    part.note_sent(flight.and_then(|flight| flight.sent));
    let is_read = part.job.is_read();
    if is_read && result.is_ok() && !cx.session.is_sure(now) {
        // Another client may hold the file by now, and the answer may come from a primary that was deposed.
        return cx.transfers.await_session(id);
    }
    let may_still_arrive = result.is_err() && !is_read && part.map.is_some();
    let (part, finished) = cx.transfers.end_part(id, result);
    let is_slow = now.since(part.began) > cx.config.slow_request;
    if is_slow || cx.traces.is_on() {
        let trace = part.trace(TraceId::new(cx.session.client().unwrap_or_default(), part.transfer), now);
        cx.traces.note_part(trace, is_slow.then_some((part.file, part.primary)), now);
    }
    if may_still_arrive && let Some(f) = cx.files.get_mut(part.file) {
        f.changes.write_in_doubt(part.index, now);
    }
    let Some(finished) = finished else { return };
    if cx.volumes.has_forwarded() {
        // The parts of a transfer begin together, so the last one has held it up.
        cx.volumes.delayed(
            cx.requests.root_of(finished.waiter),
            now.since(part.began),
            part.delay_cause(now),
        );
    }
    if finished.result.is_err() && !is_read {
        // A server may still carry out the write: nothing that is known of the file holds beyond its last close.
        cx.files.bypass_pages(part.file);
    }
    cx.cache.change_ended(part.file, finished.cache_change, finished.result.is_ok());
    let decrypt = |stored: Buf| match finished.read_at.zip(cx.files.get(part.file)) {
        Some((at, f)) => Ok(f.cipher()?.map(|cipher| cipher.decrypt(at, &stored)).unwrap_or(stored)),
        None => Ok(stored),
    };
    let result = finished.result.and_then(decrypt);
    cx.requests.wake(finished.waiter, result);
}

/// Ends the parts whose time is over, and reports those that wait.
pub fn tick(cx: &mut Context) {
    let now = cx.io.now();
    for id in cx.transfers.part_ids(|part| part.began.after(cx.config.io_timeout) <= now) {
        time_out(cx, id);
    }
    cx.transfers.parts().for_each(|part| cx.wait_report.note(part.file, part.began, part.reason, now));
    let stalled = cx.transfers.parts().filter(|part| super::accounts::is_stall(now.since(part.began)));
    let stalled: Vec<_> = stalled.map(|part| (part.file, part.began, part.delay_cause(now))).collect();
    for (file, since, cause) in stalled {
        super::requests::limits::account_wait(cx, file, since, cause);
    }
    if let Some(files) = cx.wait_report.due(now)
        && let Some(client) = cx.session.client()
    {
        cx.session.tell(cx.io, &MdsRequest::Waiting { client, files });
    }
}

fn time_out(cx: &mut Context, id: u64) {
    let part = cx.transfers.part(id).expect("it is late");
    let last = if part.last_error.is_empty() { "no answer" } else { &part.last_error };
    let detail = format!(
        "chunk {} of file {} at {} could not be used for {} s; last: {last}",
        part.chunk(),
        part.file,
        part.offset,
        cx.config.io_timeout.as_secs()
    );
    tracing::error!(detail, in_flight = part.attempt().is_some(), "part_timed_out");
    let why = wait::timed_out(part.reason, detail);
    end(cx, id, Err(why));
}
