//! Bytes of a file: reads, writes, zeroing and truncation at any offset, on top of transfers of whole blocks.
//!
//! A change holds the locks of its blocks from before it reads an edge until its last part is durable. The steps of
//! a write that does not cover whole blocks: lock, read the edges, write, unlock, answer.

use super::File;
use super::lease::ASK_AGAIN;
use crate::call::SeekFor;
use crate::core::mds::unexpected;
use crate::core::parts::{Job, MAX_FIND_BYTES};
use crate::core::{Alarm, ClientCore, Then, wall_ns};
use crate::error::{ClientError, Result};
use shards::sabotage::{Sabotage, on};
use shards::{BLOCK_BYTES, Buf, BufMut, Io, Timestamp};
use std::ops::Range;
use std::time::Duration;
use wire::mds_api::{AttrChange, FileAttr, LeaseMode, MdsReply, MdsRequest};
use wire::{FileId, Status};

const BLOCK: u64 = BLOCK_BYTES as u64;
/// Chunks that are zeroed at once. A range may have billions, and each takes memory.
const ZEROED_AT_ONCE: u64 = 256;

fn block_start(offset: u64) -> u64 {
    offset / BLOCK * BLOCK
}

fn block_end(offset: u64) -> u64 {
    offset.next_multiple_of(BLOCK)
}

/// A change of a file in progress: what is needed to end it.
#[derive(Clone, Copy)]
struct Change {
    file: FileId,
    op: u64,
    started: Timestamp,
}

/// What is durable when a write is acknowledged.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::core) enum Durable {
    /// Its blocks. For buffered writes that can't be coalesced.
    Data,
    /// All that is needed to read it after a crash: its blocks, the file's name and a size that includes it.
    Readable,
    /// Also the file's whole size, and the writes that were acknowledged before.
    File,
}

/// Ends a write. Gets the change, unless it could not begin, and the result.
type Finish = Box<dyn FnOnce(&mut ClientCore, &mut dyn Io, Option<Change>, Result<()>) + Send>;

impl File {
    pub(in crate::core) fn max_bytes(&self) -> u64 {
        self.chunk_bytes() * u64::from(u32::MAX)
    }

    /// Blocks that a change of `from..to` must lock; also the old tail if the file grows over it and it is not clean.
    fn blocks_to_lock(&self, from: u64, to: u64) -> std::ops::Range<u64> {
        if to > self.size && !self.tail_clean {
            // The MDS is then told the size: acknowledged writes that have made the file larger must end before.
            let first = if self.behind > 0 && self.unrecorded() { 0 } else { from.min(self.size) / BLOCK };
            first..u64::MAX
        } else {
            from / BLOCK..to.div_ceil(BLOCK)
        }
    }
}

impl ClientCore {
    // Reading.

    pub(in crate::core) fn read(
        &mut self,
        io: &mut dyn Io,
        file: FileId,
        offset: u64,
        len: usize,
        then: Then<Buf>,
    ) {
        let now = io.now();
        let is_outdated = |f: &File| f.is_outdated(now) || f.is_looking() && f.looked < self.caches_dropped;
        if !self.files.get(&file).is_some_and(is_outdated) {
            return self.read_now(io, file, offset, len, now, then);
        }
        let asked = self.handle_of(file);
        let read: Then<FileAttr> = Box::new(move |core, io, attr| {
            if let Some(f) = core.files.get_mut(&file).filter(|f| f.is_looking()) {
                f.forget_maps(0);
            }
            match attr.and_then(|_| core.check_handle(asked)) {
                Ok(()) => core.read_now(io, file, offset, len, now, then),
                Err(why) => then(core, io, Err(why)),
            }
        });
        self.get_attr(io, file, read); // This also updates the size.
    }

    /// Reads within the size known here.
    fn read_now(
        &mut self,
        io: &mut dyn Io,
        file: FileId,
        offset: u64,
        len: usize,
        started: Timestamp,
        then: Then<Buf>,
    ) {
        let op = match self.op_begin(file, false) {
            Ok(op) => op,
            Err(e) => return then(self, io, Err(e)),
        };
        let size = self.files.get(&file).map_or(0, |f| f.size);
        let end = offset.saturating_add(len as u64).min(size);
        if end <= offset {
            self.op_end(io, file, op);
            return then(self, io, Ok(Buf::empty()));
        }
        let from = block_start(offset);
        let cut = (offset - from) as usize..(end - from) as usize;
        let done: Then<Buf> = Box::new(move |core, io, data| {
            core.op_end(io, file, op);
            // Another host has appended. The kernel may know the new size already: it would fill up with zeros.
            let has_grown = |f: &File| f.writers == 0 && f.size > size;
            if data.is_ok() && end - offset < len as u64 && core.files.get(&file).is_some_and(has_grown) {
                return core.read_now(io, file, offset, len, started, then);
            }
            core.stats.reads += 1;
            core.stats.read_bytes += cut.len() as u64;
            let took = core.note_time(io, started);
            core.stats.read_times.took(took);
            then(core, io, data.map(|d| if cut == (0..d.len()) { d } else { d.slice(cut) }));
        });
        let blocks_bytes = block_end(end) - from;
        if !self.has_written_behind(file) && !self.has_orphans(file) {
            return self.read_blocks(io, file, from, blocks_bytes, done);
        }
        self.behind_writes(
            io,
            file,
            op,
            offset..end,
            Box::new(move |core, io, written| match written {
                Ok(()) => core.read_blocks(io, file, from, blocks_bytes, done),
                Err(e) => done(core, io, Err(e)),
            }),
        );
    }

    fn note_time(&mut self, io: &mut dyn Io, started: Timestamp) -> Duration {
        let took = io.now().since(started);
        let us = took.as_micros() as u64;
        self.stats.longest_us = self.stats.longest_us.max(us);
        self.mds.longest_us = self.mds.longest_us.max(us);
        took
    }

    // Changing.

    /// Begins a change of `from..to`: lease, limits, locks, and a clean tail if the file grows.
    fn begin_change(
        &mut self,
        io: &mut dyn Io,
        file: FileId,
        from: u64,
        to: u64,
        then: Box<dyn FnOnce(&mut ClientCore, &mut dyn Io, Result<Change>) + Send>,
    ) {
        let started = io.now();
        let op = match self.check_change(file, to).and_then(|()| self.op_begin(file, true)) {
            Ok(op) => op,
            Err(e) => return then(self, io, Err(e)),
        };
        let change = Change { file, op, started };
        let stood_still = self.stood_still;
        let blocks = self.files.get(&file).map_or(0..0, |f| f.blocks_to_lock(from, to));
        self.lock(
            io,
            file,
            op,
            blocks.clone(),
            Box::new(move |core, io, locked| {
                if let Err(e) = locked {
                    return core.abandon(io, change, e, then);
                }
                let waited = core.ticked_at.since(started.after(core.stood_still - stood_still));
                let Some(f) = core.files.get_mut(&file) else {
                    return core.abandon(io, change, ClientError::Closed("the file is not open"), then);
                };
                // Who has waited for less gets the whole time to try, so all end within two timeouts. What was
                // acknowledged already is tried in any case, until some of it is lost.
                if waited >= core.config.io_timeout && (f.behind == 0 || f.write_failed.is_some()) {
                    let detail = format!("earlier changes of the same blocks took {} s", waited.as_secs());
                    let late = ClientError::Io { detail };
                    // Through an alarm: each lets the next one go on, and many would overflow the stack.
                    let fail: Alarm = Box::new(move |core, io| core.abandon(io, change, late, then));
                    return core.after(io, Duration::ZERO, fail);
                }
                if to <= f.size || f.tail_clean {
                    return then(core, io, Ok(change));
                }
                if blocks.end != u64::MAX {
                    // The file shrank or was opened anew while this waited: not enough is locked.
                    core.unlock(io, file, op);
                    core.op_end(io, file, op);
                    return core.begin_change(io, file, from, to, then);
                }
                core.clean_tail(
                    io,
                    file,
                    Box::new(move |core, io, cleaned| match cleaned {
                        Ok(()) => then(core, io, Ok(change)),
                        Err(e) => core.abandon(io, change, e, then),
                    }),
                );
            }),
        );
    }

    pub(in crate::core) fn check_change(&mut self, file: FileId, to: u64) -> Result<()> {
        let f = self.open_file(file)?;
        if f.lease.is_some_and(|(_, mode)| mode != LeaseMode::Write) {
            return Err(ClientError::Closed("the file is not open for writing"));
        }
        if to > f.max_bytes() {
            return Err(ClientError::TooLarge);
        }
        let size = f.size;
        self.throttles.check_growth(file, size, to)
    }

    fn abandon(
        &mut self,
        io: &mut dyn Io,
        change: Change,
        why: ClientError,
        then: Box<dyn FnOnce(&mut ClientCore, &mut dyn Io, Result<Change>) + Send>,
    ) {
        self.end_change(io, change);
        then(self, io, Err(why));
    }

    fn end_change(&mut self, io: &mut dyn Io, change: Change) {
        self.unlock(io, change.file, change.op);
        let took = self.note_time(io, change.started);
        self.stats.write_times.took(took);
        self.op_end(io, change.file, change.op);
    }

    pub(in crate::core) fn write(
        &mut self,
        io: &mut dyn Io,
        file: FileId,
        offset: u64,
        data: Buf,
        durable: Durable,
        then: Then<()>,
    ) {
        let Some(end) = offset.checked_add(data.len() as u64) else {
            return then(self, io, Err(ClientError::TooLarge));
        };
        if data.is_empty() {
            return then(self, io, Ok(()));
        }
        self.write_gathered(io, file);
        self.stats.writes += 1;
        self.stats.write_bytes += data.len() as u64;
        let id = self.next_id();
        if let Some(f) = self.files.get_mut(&file).filter(|f| !f.is_committed_to(end)) {
            f.growth.begin(id, offset);
        }
        let finish: Finish = Box::new(move |core, io, change, result| {
            match core.files.get_mut(&file) {
                Some(f) if result.is_ok() => f.grown_to(end, io.now(), io.wall_ms()),
                // Some of the data may have been written behind the end.
                Some(f) if end > f.size => f.tail_clean = false,
                _ => {}
            }
            if result.is_ok() && durable == Durable::File {
                change.into_iter().for_each(|change| core.end_change(io, change));
                core.record_size(io, file, then);
                return core.end_growth(io, file, id);
            }
            let commits = result.is_ok() && durable == Durable::Readable;
            core.acknowledge(io, file, (id, change), commits.then_some(end), result, then);
        });
        self.write_range(io, file, offset, data, finish);
    }

    /// Ends a change, and answers its caller once a size of at least `end` is committed.
    fn acknowledge(
        &mut self,
        io: &mut dyn Io,
        file: FileId,
        (id, change): (u64, Option<Change>),
        end: Option<u64>,
        result: Result<()>,
        then: Then<()>,
    ) {
        // A file that was lost has forgotten whether its size is recorded.
        let mut is_committed = |end: &u64| self.open_file(file).is_ok_and(|f| f.is_committed_to(*end));
        let at_once = match end.filter(|end| !is_committed(end) && !on(Sabotage::AckBeforeSize)) {
            Some(end) => {
                self.commit_end(io, file, id, end, then);
                None
            }
            None => Some(then),
        };
        change.into_iter().for_each(|change| self.end_change(io, change));
        self.end_growth(io, file, id);
        if let Some(then) = at_once {
            then(self, io, result);
        }
    }

    /// Writes acknowledged data: size, time and statistics are updated already. `then` runs before those who wait for
    /// the change.
    pub(in crate::core) fn write_noted(
        &mut self,
        io: &mut dyn Io,
        file: FileId,
        offset: u64,
        data: Buf,
        then: Then<()>,
    ) {
        let finish: Finish = Box::new(move |core, io, change, result| {
            then(core, io, result);
            change.into_iter().for_each(|change| core.end_change(io, change));
        });
        self.write_range(io, file, offset, data, finish);
    }

    /// Writes bytes when their blocks are free; `finish` ends the change.
    fn write_range(&mut self, io: &mut dyn Io, file: FileId, offset: u64, data: Buf, finish: Finish) {
        let end = offset + data.len() as u64;
        self.begin_change(
            io,
            file,
            offset,
            end,
            Box::new(move |core, io, change| {
                let change = match change {
                    Ok(change) => change,
                    Err(e) => return finish(core, io, None, Err(e)),
                };
                let written: Then<()> = Box::new(move |core, io, result| {
                    if let Some(f) = core.files.get_mut(&file).filter(|_| result.is_ok()) {
                        f.last_write_end = end;
                    }
                    finish(core, io, Some(change), result);
                });
                core.write_locked(io, file, offset, data, written);
            }),
        );
    }

    /// Writes bytes whose blocks are locked, and completes the edges with what is stored.
    fn write_locked(&mut self, io: &mut dyn Io, file: FileId, offset: u64, data: Buf, then: Then<()>) {
        let Some(f) = self.files.get_mut(&file) else {
            return then(self, io, Err(ClientError::Closed("the file is not open")));
        };
        let end = offset + data.len() as u64;
        let (from, to) = (block_start(offset), block_end(end));
        let edge = f.edge.take_if(|(block, _)| (from / BLOCK..to / BLOCK).contains(block));
        if (from, to) == (offset, end) {
            return self.transfer(io, file, from, to - from, Job::Write(data), unit(then));
        }
        let need_head = from < offset && from < f.size;
        let need_tail = end < to && end < f.size;
        let last = to - BLOCK;
        let mut wanted = Vec::new();
        if need_head {
            wanted.push(from);
        }
        if need_tail && !(need_head && last == from) {
            wanted.push(last);
        }
        let mut known = Vec::new();
        if let Some((block, bytes)) = edge
            && let Some(at) = wanted.iter().position(|w| *w == block * BLOCK)
        {
            known.push((wanted.remove(at), bytes));
        }
        self.read_edges(
            io,
            file,
            wanted,
            known,
            Box::new(move |core, io, edges| {
                let edges = match edges {
                    Ok(edges) => edges,
                    Err(e) => return then(core, io, Err(e)),
                };
                let whole = complete(from, to, offset, data, edges);
                // A copy: a view would keep all the memory of the write.
                let tail =
                    (end < to).then(|| (last / BLOCK, Buf::from_slice(&whole[(last - from) as usize..])));
                let keep: Then<Buf> = Box::new(move |core, io, result| {
                    if result.is_ok()
                        && let Some(f) = core.files.get_mut(&file).filter(|f| !f.lending.lanes_may_write())
                    {
                        f.edge = tail; // The next write of a sequential writer begins in this block.
                    }
                    then(core, io, result.map(|_| ()));
                });
                core.transfer(io, file, from, to - from, Job::Write(whole), keep);
            }),
        );
    }

    /// Reads single blocks, one after the other.
    fn read_edges(
        &mut self,
        io: &mut dyn Io,
        file: FileId,
        mut wanted: Vec<u64>,
        mut known: Vec<(u64, Buf)>,
        then: Then<Vec<(u64, Buf)>>,
    ) {
        let Some(offset) = wanted.pop() else { return then(self, io, Ok(known)) };
        self.stats.edge_reads += 1;
        self.read_blocks(
            io,
            file,
            offset,
            BLOCK,
            Box::new(move |core, io, data| match data {
                Ok(data) => {
                    known.push((offset, data));
                    core.read_edges(io, file, wanted, known, then);
                }
                Err(e) => then(core, io, Err(e)),
            }),
        );
    }

    /// Zeroes `from..to` within one block, which is locked.
    fn zero_edge(&mut self, io: &mut dyn Io, file: FileId, from: u64, to: u64, then: Then<()>) {
        let start = block_start(from);
        if from >= to {
            return then(self, io, Ok(()));
        }
        self.read_edges(
            io,
            file,
            vec![start],
            Vec::new(),
            Box::new(move |core, io, edges| {
                let (_, old) = match edges.map(|mut e| e.pop()) {
                    Ok(Some(edge)) => edge,
                    Ok(None) => return then(core, io, Ok(())),
                    Err(e) => return then(core, io, Err(e)),
                };
                let range = (from - start) as usize..(to - start) as usize;
                if shards::is_zero(&old[range.clone()]) {
                    return then(core, io, Ok(()));
                }
                let mut block = BufMut::from_slice(&old);
                block[range].fill(0);
                core.transfer(io, file, start, BLOCK, Job::Write(block.freeze()), unit(then));
            }),
        );
    }

    /// Zeroes `from..to`, whose blocks are locked: rewrites the edges, and frees the space of whole blocks.
    pub(super) fn zero_locked(&mut self, io: &mut dyn Io, file: FileId, from: u64, to: u64, then: Then<()>) {
        if let Some(f) = self.files.get_mut(&file) {
            f.edge = None;
        }
        let (inner_from, inner_to) = (block_end(from), block_start(to));
        if inner_from > inner_to {
            return self.zero_edge(io, file, from, to, then); // All within one block.
        }
        self.zero_edge(
            io,
            file,
            from,
            inner_from,
            Box::new(move |core, io, result| {
                if result.is_err() {
                    return then(core, io, result);
                }
                core.zero_edge(
                    io,
                    file,
                    inner_to,
                    to,
                    Box::new(move |core, io, result| match result {
                        Err(e) => then(core, io, Err(e)),
                        Ok(()) => core.zero_blocks(io, file, inner_from, inner_to, then),
                    }),
                );
            }),
        );
    }

    /// Frees the space of the whole blocks `from..to`, which are locked.
    fn zero_blocks(&mut self, io: &mut dyn Io, file: FileId, from: u64, to: u64, then: Then<()>) {
        let chunk_bytes = self.files.get(&file).map_or(BLOCK, File::chunk_bytes);
        let next = from + ZEROED_AT_ONCE * chunk_bytes;
        if next >= to {
            return self.transfer(io, file, from, to - from, Job::Zero, unit(then));
        }
        let go_on: Then<Buf> = Box::new(move |core, io, zeroed| {
            if let Err(why) = zeroed {
                return then(core, io, Err(why));
            }
            if let Some(f) = core.files.get_mut(&file) {
                f.forget_holes((from / chunk_bytes) as u32..=(next / chunk_bytes) as u32);
            }
            // Through an alarm: known holes are done at once, and many steps would overflow the stack.
            core.after(
                io,
                Duration::ZERO,
                Box::new(move |core, io| core.zero_blocks(io, file, next, to, then)),
            );
        });
        self.transfer(io, file, from, next - from, Job::Zero, go_on);
    }

    pub(in crate::core) fn zero(
        &mut self,
        io: &mut dyn Io,
        file: FileId,
        offset: u64,
        len: u64,
        keep_size: bool,
        then: Then<()>,
    ) {
        self.write_gathered(io, file);
        let Some(mut end) = offset.checked_add(len) else {
            return then(self, io, Err(ClientError::Invalid("range")));
        };
        self.note_holes_before(file, u64::MAX);
        if keep_size {
            end = end.min(self.files.get(&file).map_or(0, |f| f.size));
        }
        if end <= offset {
            let open = self.open_file(file).map(|_| ());
            return then(self, io, open);
        }
        self.begin_change(
            io,
            file,
            offset,
            end,
            Box::new(move |core, io, change| {
                let change = match change {
                    Ok(change) => change,
                    Err(e) => return then(core, io, Err(e)),
                };
                // Behind the end of the file everything is zero already, and the last block may be freed completely.
                let size = core.files.get(&file).map_or(0, |f| f.size);
                let to = if end >= size { block_end(size) } else { end };
                core.zero_locked(
                    io,
                    file,
                    offset.min(to),
                    to,
                    Box::new(move |core, io, result| {
                        if result.is_ok()
                            && let Some(f) = core.files.get_mut(&file)
                        {
                            let end = if keep_size { 0 } else { end };
                            f.grown_to(end, io.now(), io.wall_ms());
                        }
                        let end = (result.is_ok() && !keep_size).then_some(end);
                        core.acknowledge(io, file, (change.op, Some(change)), end, result, then);
                    }),
                );
            }),
        );
    }

    pub(in crate::core) fn reserve(
        &mut self,
        io: &mut dyn Io,
        file: FileId,
        offset: u64,
        len: u64,
        then: Then<()>,
    ) {
        self.write_gathered(io, file);
        let Some(end) = offset.checked_add(len) else {
            return then(self, io, Err(ClientError::Invalid("range")));
        };
        if len == 0 && offset == 0 {
            let open = self.open_file(file).map(|_| ());
            return then(self, io, open);
        }
        let size = self.files.get(&file).map_or(0, |f| f.size);
        self.note_holes_before(file, end);
        if end <= size {
            // The size may have been reached by writes that are not durable yet.
            let id = self.next_id();
            return self.acknowledge(io, file, (id, None), Some(end), Ok(()), then);
        }
        self.begin_change(
            io,
            file,
            size,
            end,
            Box::new(move |core, io, change| {
                let change = match change {
                    Ok(change) => change,
                    Err(e) => return then(core, io, Err(e)),
                };
                if let Some(f) = core.files.get_mut(&file) {
                    f.grown_to(end, io.now(), io.wall_ms());
                }
                core.end_change(io, change);
                core.record_size(io, file, then);
            }),
        );
    }

    // Sizes.

    /// Makes sure that there are only zeros behind the size, where a client that died may have written. The caller has
    /// locked all blocks from the size on.
    fn clean_tail(&mut self, io: &mut dyn Io, file: FileId, then: Then<()>) {
        let Some(f) = self.files.get(&file) else {
            return then(self, io, Err(ClientError::Closed("the file is not open")));
        };
        let size = f.size;
        self.cut(
            io,
            file,
            AttrChange { size_bytes: Some(size), ..AttrChange::default() },
            Box::new(move |core, io, result| then(core, io, result.map(|_| ()))),
        );
    }

    /// Zeroes what lies behind the new size in its chunk, and tells the MDS, which drops the chunks behind. If the file
    /// shrinks, the MDS is told first: if that fails, no data is lost. The caller has locked all blocks from the
    /// smaller of both sizes on.
    fn cut(&mut self, io: &mut dyn Io, file: FileId, change: AttrChange, then: Then<FileAttr>) {
        let Some(f) = self.files.get_mut(&file) else {
            return then(self, io, Err(ClientError::Closed("the file is not open")));
        };
        f.edge = None;
        let new = change.size_bytes.unwrap_or(f.size);
        let chunk_end = new.next_multiple_of(f.chunk_bytes());
        let dirty_to = if f.tail_clean { block_end(f.size).min(chunk_end) } else { chunk_end };
        if new < f.size {
            let zero: Then<FileAttr> = Box::new(move |core, io, cut| match cut {
                Ok(attr) if new < dirty_to => core.zero_behind(io, file, new..dirty_to, attr, then),
                cut => then(core, io, cut),
            });
            return self.set_size(io, file, change, zero);
        }
        let record: Then<()> = Box::new(move |core, io, zeroed| match zeroed {
            Err(e) => then(core, io, Err(e)),
            Ok(()) => core.set_size(io, file, change, then),
        });
        if new < dirty_to {
            self.zero_locked(io, file, new, dirty_to, record);
        } else {
            record(self, io, Ok(()));
        }
    }

    /// Zeroes what lies behind the end of a truncated file; if that fails, it is done before the file grows.
    fn zero_behind(
        &mut self,
        io: &mut dyn Io,
        file: FileId,
        bytes: Range<u64>,
        attr: FileAttr,
        then: Then<FileAttr>,
    ) {
        let done: Then<()> = Box::new(move |core, io, zeroed| {
            if let Some(f) = core.files.get_mut(&file) {
                f.tail_clean = zeroed.is_ok();
            }
            then(core, io, Ok(attr));
        });
        self.zero_locked(io, file, bytes.start, bytes.end, done);
    }

    /// Tells the MDS the size, while no other request tells it one.
    fn set_size(&mut self, io: &mut dyn Io, file: FileId, change: AttrChange, then: Then<FileAttr>) {
        let tell: Then<()> = Box::new(move |core, io, begun| match begun {
            Err(e) => then(core, io, Err(e)),
            Ok(()) => {
                let then = match change.size_bytes {
                    Some(size) => core.cache_guards(file, size..u64::MAX, then),
                    None => then,
                };
                core.tell_size(io, file, change, then)
            }
        });
        self.begin_size_change(io, file, tell);
    }

    fn tell_size(&mut self, io: &mut dyn Io, file: FileId, change: AttrChange, then: Then<FileAttr>) {
        // It may have been lost while this waited. The request names no lease, and would pass under the next one.
        let lease = match self.open_file(file) {
            Ok(f) => f.lease,
            Err(lost) => {
                self.end_size_change(io, file);
                return then(self, io, Err(lost));
            }
        };
        let client = self.mds.client().unwrap_or_default();
        let size = change.size_bytes;
        self.mds_call(
            io,
            MdsRequest::SetAttr { client, file, change: change.clone() },
            Box::new(move |core, io, reply| {
                let mut result = match reply {
                    Ok(MdsReply::Attr(attr)) => Ok(attr),
                    Ok(other) => Err(unexpected(&other)),
                    Err(e) => Err(e),
                };
                let status = result.as_ref().err().and_then(ClientError::status);
                let is_stale = matches!(status, Some(Status::LeaseLost | Status::StaleHandle));
                match core.open_file(file).map(|f| f.lease) {
                    Err(lost) if is_stale => result = Err(lost),
                    // The session was renewed meanwhile, or is being renewed.
                    Ok(now) if is_stale && (now.is_none() || now != lease) => {
                        let again: Alarm = Box::new(move |core, io| core.tell_size(io, file, change, then));
                        return core.after(io, ASK_AGAIN, again);
                    }
                    _ => {}
                }
                if let (Err(_), Some(size), Some(f)) = (&result, size, core.files.get_mut(&file)) {
                    f.size_unsure(io.now()); // The MDS may have done it.
                    f.forget_maps_behind(size);
                    f.may_be_cut = true;
                }
                if let (Ok(attr), Some(f)) = (&result, core.files.get_mut(&file)) {
                    if let Some(size) = size {
                        f.forget_maps_behind(size);
                        f.size_set(size, attr.mtime_ns);
                        f.tail_clean = true;
                    }
                    f.refresh_attr(attr.clone());
                }
                core.end_size_change(io, file);
                let current = core.files.get(&file).map(|f| f.current_attr());
                then(core, io, result.map(|attr| current.unwrap_or(attr)));
            }),
        );
    }

    /// Sets the size (and other attributes with it); opens the file for this if necessary.
    pub(in crate::core) fn truncate(
        &mut self,
        io: &mut dyn Io,
        file: FileId,
        mut change: AttrChange,
        then: Then<FileAttr>,
    ) {
        // For `ftruncate` and O_TRUNC the kernel leaves the time to us: that of this host, as for writes.
        change.mtime_ns.get_or_insert(wall_ns(io));
        let asked = self.handle_of(file);
        self.open(
            io,
            file,
            LeaseMode::Write,
            Box::new(move |core, io, opened| {
                if let Err(e) = opened {
                    return then(core, io, Err(e));
                }
                let finish: Then<FileAttr> = Box::new(move |core, io, result| {
                    core.close_unseen(io, file, Box::new(move |core, io, _| then(core, io, result)));
                });
                // If the file was lost while this waited, others may have written what it would cut off.
                match core.check_handle(asked) {
                    Ok(()) => core.truncate_open(io, file, change, finish),
                    Err(lost) => finish(core, io, Err(lost)),
                }
            }),
        );
    }

    fn truncate_open(&mut self, io: &mut dyn Io, file: FileId, change: AttrChange, then: Then<FileAttr>) {
        self.write_gathered(io, file);
        let new = change.size_bytes.unwrap_or(0);
        self.note_holes_before(file, new);
        let op = match self.check_change(file, new).and_then(|()| self.op_begin(file, true)) {
            Ok(op) => op,
            Err(e) => return then(self, io, Err(e)),
        };
        let started = io.now();
        let size = self.files.get(&file).map_or(0, |f| f.size);
        let end: Then<FileAttr> = Box::new(move |core, io, result| {
            core.end_change(io, Change { file, op, started });
            then(core, io, result);
        });
        self.lock(
            io,
            file,
            op,
            // From the first block: the size may change while this waits, and truncation is rare.
            0..u64::MAX,
            Box::new(move |core, io, locked| {
                if let Err(e) = locked {
                    return end(core, io, Err(e));
                }
                let grows_over_old_tail =
                    core.files.get(&file).is_some_and(|f| new > f.size && !f.tail_clean);
                tracing::debug!(%file, size, new, "truncate");
                if !grows_over_old_tail {
                    return core.cut(io, file, change, end);
                }
                core.clean_tail(
                    io,
                    file,
                    Box::new(move |core, io, cleaned| match cleaned {
                        Ok(()) => core.cut(io, file, change, end),
                        Err(e) => end(core, io, Err(e)),
                    }),
                );
            }),
        );
    }

    // Holes.

    pub(in crate::core) fn seek(
        &mut self,
        io: &mut dyn Io,
        file: FileId,
        within: Range<u64>,
        what: SeekFor,
        then: Then<Option<u64>>,
    ) {
        // A chunk that is not there yet would look like a hole.
        if self.has_written_behind(file) {
            let again: Then<()> = Box::new(move |core, io, written| match written {
                Ok(()) => core.seek(io, file, within, what, then),
                Err(e) => then(core, io, Err(e)),
            });
            return self.sync(io, file, again);
        }
        let (offset, until) = (within.start, within.end);
        let (size, chunk_bytes) = match self.open_file(file) {
            Ok(f) => (f.size.min(until), f.chunk_bytes()),
            Err(e) => return then(self, io, Err(e)),
        };
        if offset >= size {
            return then(self, io, Ok(None));
        }
        let first = (offset / chunk_bytes) as u32;
        let last = (((size - 1) / chunk_bytes) as u32).min(first.saturating_add(255));
        self.know_maps(
            io,
            file,
            first,
            last,
            Box::new(move |core, io, known| {
                let f = match known.and_then(|()| core.open_file(file)) {
                    Ok(f) => f,
                    Err(e) => return then(core, io, Err(e)),
                };
                let has_chunk = |i: &u32| f.slots.get(i).is_some_and(|s| s.map.is_some());
                let start = |index: u32| offset.max(u64::from(index) * chunk_bytes);
                // A hole may begin within a chunk; data is within one in any case.
                let end = u64::from(last) * chunk_bytes + chunk_bytes;
                match ((first..=last).find(has_chunk), what) {
                    (Some(index), SeekFor::Hole) if index > first => then(core, io, Ok(Some(offset))),
                    (None, SeekFor::Hole) => then(core, io, Ok(Some(offset))),
                    (Some(index), _) => core.seek_in_chunk(io, file, start(index)..until, what, then),
                    (None, SeekFor::Data) => {
                        f.forget_holes(first..=last);
                        // Through an alarm: direct calls would recurse thousands of times in a large hole.
                        let go_on: Alarm =
                            Box::new(move |core, io| core.seek(io, file, end..until, what, then));
                        core.after(io, Duration::ZERO, go_on);
                    }
                }
            }),
        );
    }

    /// As `seek`, within a chunk: asks which of its next blocks hold data.
    fn seek_in_chunk(
        &mut self,
        io: &mut dyn Io,
        file: FileId,
        within: Range<u64>,
        what: SeekFor,
        then: Then<Option<u64>>,
    ) {
        let (offset, until) = (within.start, within.end);
        let (size, chunk_bytes) = match self.open_file(file) {
            Ok(f) => (f.size.min(until), f.chunk_bytes()),
            Err(e) => return then(self, io, Err(e)),
        };
        let from = offset / BLOCK * BLOCK;
        let chunk_end = (offset / chunk_bytes + 1) * chunk_bytes;
        let end = chunk_end.min(size.next_multiple_of(BLOCK)).min(from + MAX_FIND_BYTES);
        if from >= end {
            return self.seek(io, file, within, what, then); // It was truncated meanwhile.
        }
        let found: Then<Buf> = Box::new(move |core, io, found| {
            let found = match found {
                Ok(found) => found,
                Err(e) => return then(core, io, Err(e)),
            };
            let wanted = |byte: &u8| (*byte != 0) == (what == SeekFor::Data);
            let at = found.iter().position(wanted).map(|n| offset.max(from + n as u64 * BLOCK));
            match at {
                Some(at) => then(core, io, Ok(Some(at.min(size)))),
                None if end < size => core.seek(io, file, end..until, what, then),
                None if what == SeekFor::Hole => then(core, io, Ok(Some(size))),
                None => then(core, io, Ok(None)),
            }
        });
        self.transfer(io, file, from, end - from, Job::Find, found);
    }
}

fn unit(then: Then<()>) -> Then<Buf> {
    Box::new(move |core, io, result| then(core, io, result.map(|_| ())))
}

/// Builds the whole blocks `from..to` from `data` at `offset` and the old contents of the edge blocks.
fn complete(from: u64, to: u64, offset: u64, data: Buf, edges: Vec<(u64, Buf)>) -> Buf {
    let len = (to - from) as usize;
    let data = match data.try_into_mut() {
        // Only zeros are missing at the end, and the buffer has the room for them.
        Ok(own) if offset == from && edges.is_empty() && own.capacity() >= len => return padded(own, len),
        Ok(own) => own.freeze(),
        Err(data) => data,
    };
    let mut whole = BufMut::zeroed(len);
    for (at, bytes) in &edges {
        let at = (at - from) as usize;
        whole[at..at + bytes.len()].copy_from_slice(bytes);
    }
    let at = (offset - from) as usize;
    whole[at..at + data.len()].copy_from_slice(&data);
    whole.freeze()
}

fn padded(mut data: BufMut, len: usize) -> Buf {
    let used = data.len();
    data.set_len(len);
    data[used..].fill(0);
    data.freeze()
}
