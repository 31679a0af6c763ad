//! Where the chunks of a file are: a cache that is exact while the file's lease is held, as only the holder of a write
//! lease can add chunks, and chunk servers refuse replica sets of an old epoch.
//!
//! Invariants: one request per chunk is in flight at a time (`busy`); parts that need its answer wait in the slot.

use super::file::File;
use super::mds::unexpected;
use super::parts::Job;
use super::{ClientCore, Then};
use crate::call::FileMap;
use crate::error::{ClientError, Result};
use crate::wait;
use shards::Io;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;
use wire::mds_api::{ChunkMap, MdsReply, MdsRequest, WaitReason};
use wire::{CsId, FileId, Status};

/// Maps fetched at once.
const WINDOW: u32 = 64;
/// A sequential writer gets chunks for this many bytes at once.
const ALLOCATE_AHEAD_BYTES: u64 = 8 << 20;

#[derive(Default)]
pub(super) struct Slot {
    /// The MDS was asked; `map` is its answer (`None`: a hole).
    pub known: bool,
    pub map: Option<Arc<ChunkMap>>,
    pub busy: bool,
    /// The request in flight is for a fork. The MDS answers when that is complete.
    forks: bool,
    pub waiting: Vec<u64>,
    /// Refreshes in a row that did not help.
    pub failures: u32,
}

impl Slot {
    /// Whether the job waits for the request in flight. A shared chunk can be read until the file has its fork.
    pub fn holds_up(&self, job: &Job) -> bool {
        self.busy && !(self.forks && self.map.is_some() && !self.allocates_for(job))
    }

    /// Whether the job may need a new chunk. A discard does if the chunk is shared with a clone.
    fn allocates_for(&self, job: &Job) -> bool {
        match job {
            Job::Read | Job::Find | Job::Extents(_) => false,
            Job::Write(_) => true,
            Job::Zero | Job::Fork => self.map.is_some(),
        }
    }
}

impl File {
    /// Takes over the map of the first chunk, which came with the lease.
    pub(super) fn learn_first(&mut self, map: Option<Box<ChunkMap>>) {
        let Some(map) = map else { return };
        let slot = self.slots.entry(0).or_default();
        if !slot.busy && !slot.known {
            (slot.known, slot.map) = (true, Some(Arc::from(map)));
        }
    }

    /// Whether a chunk is known to be there.
    pub(super) fn has_chunk(&self, index: u32) -> bool {
        self.slots.get(&index).is_some_and(|slot| slot.map.is_some())
    }

    /// Forgets which of these chunks are holes, to save memory.
    pub(super) fn forget_holes(&mut self, indexes: RangeInclusive<u32>) {
        let holes =
            self.slots.range(indexes).filter(|(_, s)| s.map.is_none() && !s.busy && s.waiting.is_empty());
        for index in holes.map(|(index, _)| *index).collect::<Vec<_>>() {
            self.slots.remove(&index);
        }
    }

    /// Forgets the maps of chunks from `first` on.
    pub(super) fn forget_maps(&mut self, first: u32) {
        self.recall_lanes();
        self.maps_version += 1;
        for (_, slot) in self.slots.iter_mut().filter(|(index, _)| **index >= first) {
            slot.known = false;
            slot.map = None;
        }
        self.slots.retain(|index, s| *index < first || s.busy || !s.waiting.is_empty());
    }
}

/// Waits 5 ms after the first failure, at most half a second.
pub(super) fn back_off(failures: u32) -> Duration {
    Duration::from_millis((5u64 << failures.min(7)).min(500))
}

/// The wait before asking again for a fork, which takes a few milliseconds: about a quarter of the time so far.
fn fork_wait(questions: u32) -> Duration {
    Duration::from_millis((1u64 << (questions / 4).min(7)).min(100))
}

impl ClientCore {
    /// A request to a server that is switched off would wait for the silence timeout before it asks for another map.
    pub(super) fn forget_maps_naming(&mut self, cs: CsId) {
        let names_it =
            |slot: &Slot| slot.map.as_ref().is_some_and(|map| map.grant.in_sync().any(|r| r.cs == cs));
        for file in self.files.values_mut().filter(|file| file.slots.values().any(names_it)) {
            file.forget_maps(0);
        }
    }

    /// Ends the wait for a slot. Returns the parts that need no new chunk, and those that may.
    fn free_slot(&mut self, file: FileId, index: u32) -> (Vec<u64>, Vec<u64>) {
        let Some(slot) = self.files.get_mut(&file).and_then(|f| f.slots.get_mut(&index)) else {
            return Default::default();
        };
        (slot.busy, slot.forks) = (false, false);
        let waiting = std::mem::take(&mut slot.waiting).into_iter();
        waiting.partition(|id| self.parts.get(id).is_none_or(|part| !slot.allocates_for(&part.job)))
    }

    /// Reads first: a write may make the slot busy again, perhaps only to be refused.
    fn wake_slot(&mut self, io: &mut dyn Io, file: FileId, index: u32) {
        let (reads, writes) = self.free_slot(file, index);
        reads.into_iter().chain(writes).for_each(|part| self.part_run(io, part));
    }

    fn fail_slot(&mut self, io: &mut dyn Io, file: FileId, index: u32, why: &ClientError) {
        let (reads, writes) = self.free_slot(file, index);
        reads.into_iter().chain(writes).for_each(|part| self.part_end(io, part, Err(why.clone())));
    }

    /// There is no new chunk. What is there can still be read.
    fn fail_writes(&mut self, io: &mut dyn Io, file: FileId, index: u32, why: &ClientError) {
        let (reads, writes) = self.free_slot(file, index);
        reads.into_iter().for_each(|part| self.part_run(io, part));
        writes.into_iter().for_each(|part| self.part_end(io, part, Err(why.clone())));
    }

    /// Marks `first .. first + count` as asked for, up to the first one that needs no request. With `to_write` holes
    /// are asked for too, and `first` itself if its chunk is shared.
    fn claim_slots(&mut self, file: FileId, first: u32, count: u32, to_write: bool) -> (u64, u32) {
        let Some(f) = self.files.get_mut(&file) else { return (0, 0) };
        let mut claimed = 0;
        while claimed < count {
            let Some(index) = first.checked_add(claimed).filter(|index| *index < u32::MAX) else { break };
            let slot = f.slots.entry(index).or_default();
            let lacks = slot.map.as_ref().is_none_or(|map| !map.belongs_to(file) && claimed == 0);
            if slot.busy || (slot.known && !(to_write && lacks)) {
                break;
            }
            (slot.busy, slot.forks) = (true, to_write && slot.map.is_some());
            claimed += 1;
        }
        (f.maps_version, claimed)
    }

    fn learn(
        &mut self,
        file: FileId,
        version: u64,
        first: u32,
        count: u32,
        holes: bool,
        maps: Vec<ChunkMap>,
    ) {
        let Some(f) = self.files.get_mut(&file).filter(|f| f.maps_version == version) else { return };
        if f.slots.range(first..first + count).any(|(_, slot)| slot.map.is_some()) {
            f.recall_lanes();
        }
        for index in first..first + count {
            if let Some(slot) = f.slots.get_mut(&index) {
                (slot.known, slot.map) = (holes, None);
            }
        }
        for map in maps {
            if let Some(slot) =
                f.slots.get_mut(&map.index).filter(|_| (first..first + count).contains(&map.index))
            {
                slot.known = true;
                slot.map = Some(Arc::new(map));
            }
        }
    }

    /// Asks for the maps of unknown chunks around `index`.
    pub(super) fn fetch_maps(&mut self, io: &mut dyn Io, file: FileId, index: u32) {
        let (version, count) = self.claim_slots(file, index, WINDOW, false);
        if count == 0 {
            return;
        }
        let answered: Then<MdsReply> = Box::new(move |core, io, reply| {
            let result = match reply {
                Ok(MdsReply::Maps { chunks }) => Ok(core.learn(file, version, index, count, true, chunks)),
                Ok(other) => Err(unexpected(&other)),
                Err(e) => Err(e),
            };
            for i in index..index + count {
                match &result {
                    Ok(()) => core.wake_slot(io, file, i),
                    Err(why) => core.fail_slot(io, file, i, why),
                }
            }
        });
        self.ask_for_maps(io, file, MdsRequest::Map { file, first: index, count }, answered);
    }

    /// A request for maps, even `Allocate`, may only read. So it could overtake a truncation that was not answered. Once
    /// a later change is answered, that is done or never will be.
    fn ask_for_maps(&mut self, io: &mut dyn Io, file: FileId, request: MdsRequest, answered: Then<MdsReply>) {
        let Some(version) = self.files.get(&file).filter(|f| f.may_be_cut).map(|f| f.maps_version) else {
            return self.mds_call(io, request, answered);
        };
        let ask: Then<()> = Box::new(move |core, io, recorded| {
            if let Err(why) = recorded {
                return answered(core, io, Err(why));
            }
            if let Some(f) = core.files.get_mut(&file).filter(|f| f.maps_version == version) {
                f.may_be_cut = false;
            }
            core.mds_call(io, request, answered);
        });
        self.record_reached(io, file, 0, ask);
    }

    /// Lets the MDS allocate missing chunks, from `first` on.
    pub(super) fn allocate(&mut self, io: &mut dyn Io, file: FileId, first: u32) {
        let Some(f) = self.files.get(&file) else { return };
        let Some((lease, _)) = f.lease else { return };
        let ahead = (ALLOCATE_AHEAD_BYTES / f.chunk_bytes()).clamp(1, 8) as u32;
        let sequential = f.last_write_end / f.chunk_bytes() >= u64::from(first.saturating_sub(1));
        let (version, count) = self.claim_slots(file, first, if sequential { ahead } else { 1 }, true);
        if count == 0 {
            return;
        }
        let client = self.mds.client().unwrap_or_default();
        self.ask_for_maps(
            io,
            file,
            MdsRequest::Allocate { client, file, lease, first, count },
            Box::new(move |core, io, reply| {
                core.allocated(io, Asked { file, version, lease, first, count }, reply)
            }),
        );
    }

    fn allocated(&mut self, io: &mut dyn Io, asked: Asked, reply: Result<MdsReply>) {
        let Asked { file, version, lease, first, count } = asked;
        let again = |f: &File| f.lost.is_none() && f.lease.is_none_or(|(now, _)| now != lease);
        let why = match reply {
            Ok(MdsReply::Maps { chunks }) => {
                let waits = chunks.iter().any(|map| map.index == first && !map.belongs_to(file));
                self.learn(file, version, first, count, false, chunks);
                if waits {
                    return self.allocate_again(io, file, first, count);
                }
                None
            }
            Ok(other) => Some(unexpected(&other)),
            Err(e) => match e.status() {
                Some(Status::LeaseLost | Status::StaleHandle) if self.files.get(&file).is_some_and(again) => {
                    None
                }
                Some(Status::LeaseLost | Status::StaleHandle) => {
                    self.file_lost(io, file, "the metadata server no longer knows it");
                    Some(e)
                }
                Some(Status::Busy) => return self.allocate_again(io, file, first, count),
                status => match status.and_then(|status| wait::after_refusal(status, self.on_no_space)) {
                    Some(reason) => return self.allocate_later(io, asked, reason, &e),
                    None => Some(e),
                },
            },
        };
        for index in first..first + count {
            match &why {
                None => self.wake_slot(io, file, index),
                // A quota refuses only the first chunk. The others may exist, and a write to them is an overwrite.
                Some(why) if index > first && why.status() == Some(Status::QuotaExceeded) => {
                    self.wake_slot(io, file, index)
                }
                Some(why) => self.fail_writes(io, file, index, why),
            }
        }
    }

    /// Asks again in a moment: the chunk servers are making a chunk that belongs to the file alone, or one of those that
    /// were chosen has just left.
    fn allocate_again(&mut self, io: &mut dyn Io, file: FileId, first: u32, count: u32) {
        for index in first + 1..first + count {
            self.wake_slot(io, file, index);
        }
        let Some(slot) = self.files.get_mut(&file).and_then(|f| f.slots.get_mut(&first)) else { return };
        let wait = fork_wait(slot.failures);
        slot.failures += 1;
        self.after(io, wait, Box::new(move |core, io| core.wake_slot(io, file, first)));
    }

    /// The refusal may be cured ([`wait`]): the writes ask again until their timeout. Reads go on now.
    fn allocate_later(&mut self, io: &mut dyn Io, asked: Asked, reason: WaitReason, why: &ClientError) {
        let Asked { file, first, count, .. } = asked;
        let (reads, writes) = self.free_slot(file, first);
        reads.into_iter().for_each(|part| self.part_run(io, part));
        writes.into_iter().for_each(|part| self.part_waits(io, part, reason, why.to_string()));
        (first + 1..first + count).for_each(|index| self.wake_slot(io, file, index));
    }

    /// Gets the next chunk ready while a sequential writer is in the second half of this one.
    pub(super) fn allocate_ahead(&mut self, io: &mut dyn Io, file: FileId, index: u32, end_in_chunk: u64) {
        let Some(f) = self.files.get(&file) else { return };
        let Some(next) = index.checked_add(1) else { return };
        let missing = f.slots.get(&next).is_none_or(|s| !s.busy && s.map.is_none());
        if missing && end_in_chunk > f.chunk_bytes() / 2 && f.lease.is_some() {
            self.allocate(io, file, next);
        }
    }

    /// The chunk could not be used as mapped: asks for the current map, then runs the waiting parts.
    pub(super) fn refresh(&mut self, io: &mut dyn Io, file: FileId, index: u32, unreachable: Vec<CsId>) {
        let Some(f) = self.files.get_mut(&file) else { return };
        let version = f.maps_version;
        let Some(slot) = f.slots.get_mut(&index).filter(|s| !s.busy) else { return };
        let Some(map) = slot.map.clone() else { return self.wake_slot(io, file, index) };
        slot.busy = true;
        self.stats.refreshes += 1;
        tracing::debug!(%file, index, chunk = %map.chunk, epoch = %map.epoch, ?unreachable, "map_refresh");
        self.mds_call(
            io,
            MdsRequest::Refresh { chunk: map.chunk, epoch: map.epoch, unreachable },
            Box::new(move |core, io, reply| core.refreshed(io, file, index, version, map, reply)),
        );
    }

    fn refreshed(
        &mut self,
        io: &mut dyn Io,
        file: FileId,
        index: u32,
        version: u64,
        old: Arc<ChunkMap>,
        reply: Result<MdsReply>,
    ) {
        let now = match reply {
            Ok(MdsReply::Maps { chunks }) => {
                // A shared chunk may have left this file since, and other files may have written to it and share it now.
                let is_ours = |m: &ChunkMap| m.belongs_to(file) || m.epoch == old.epoch;
                chunks.into_iter().find(|m| m.chunk == old.chunk && is_ours(m))
            }
            Ok(other) => return self.fail_slot(io, file, index, &unexpected(&other)),
            Err(e) if e.status().is_some_and(|s| matches!(s, Status::UnknownChunk | Status::NotFound)) => {
                None
            }
            Err(e) => return self.fail_slot(io, file, index, &e),
        };
        let Some(f) = self.files.get_mut(&file) else { return };
        let current = f.maps_version == version;
        // With the old map a lane could read from a deposed primary, past what is written under the new one.
        let is_old = |map: &ChunkMap| {
            (map.epoch, &map.grant, map.belongs_to(file)) == (old.epoch, &old.grant, old.belongs_to(file))
        };
        if !current || !now.as_ref().is_some_and(is_old) {
            f.recall_lanes();
        }
        let Some(slot) = f.slots.get_mut(&index) else { return };
        let Some(mut map) = now.filter(|_| current) else {
            // The chunk is gone, or may be, or the file was truncated meanwhile: ask from the beginning.
            (slot.known, slot.map) = (false, None);
            return self.wake_slot(io, file, index);
        };
        map.index = index;
        // A new master does not know the addresses of servers that have not found it yet.
        for replica in map.grant.replicas.iter_mut().filter(|r| r.addr.port() == 0) {
            let known = old.grant.replicas.iter().find(|r| r.cs == replica.cs);
            replica.addr = known.map_or(replica.addr, |r| r.addr);
        }
        let helped = map.epoch != old.epoch || map.grant.primary() != old.grant.primary();
        slot.known = true;
        slot.map = Some(Arc::new(map));
        slot.failures = if helped { 0 } else { slot.failures + 1 };
        if helped {
            return self.wake_slot(io, file, index);
        }
        let wait = back_off(slot.failures);
        self.after(io, wait, Box::new(move |core, io| core.wake_slot(io, file, index)));
    }

    /// A part can't go on with the map it has: waits for a better one.
    pub(super) fn part_refresh(&mut self, io: &mut dyn Io, part: u64, unreachable: Vec<CsId>) {
        let Some(p) = self.parts.get(&part) else { return };
        let (file, index, epoch) = (p.file, p.index, p.epoch);
        let Some(slot) = self.files.get_mut(&file).and_then(|f| f.slots.get_mut(&index)) else {
            return self.part_run(io, part);
        };
        if !slot.busy && slot.map.as_ref().is_none_or(|m| m.epoch > epoch) {
            return self.part_run(io, part); // Another part has refreshed it already.
        }
        slot.waiting.push(part);
        self.refresh(io, file, index, unreachable);
    }

    /// Asks for all maps of `first..=last` that are not known, window by window.
    pub(super) fn know_maps(&mut self, io: &mut dyn Io, file: FileId, first: u32, last: u32, then: Then<()>) {
        let f = match self.open_file(file) {
            Ok(f) => f,
            Err(e) => return then(self, io, Err(e)),
        };
        let unknown = (first..=last).find(|i| f.slots.get(i).is_none_or(|s| !s.known));
        let Some(index) = unknown else { return then(self, io, Ok(())) };
        let version = f.maps_version;
        let count = WINDOW.min(last - index + 1);
        self.ask_for_maps(
            io,
            file,
            MdsRequest::Map { file, first: index, count },
            Box::new(move |core, io, reply| {
                let chunks = match reply {
                    Ok(MdsReply::Maps { chunks }) => chunks,
                    Ok(other) => return then(core, io, Err(unexpected(&other))),
                    Err(e) => return then(core, io, Err(e)),
                };
                if let Some(f) = core.files.get_mut(&file).filter(|f| f.maps_version == version) {
                    for i in index..index + count {
                        let slot = f.slots.entry(i).or_default();
                        if !slot.known {
                            slot.known = true;
                            slot.map = chunks.iter().find(|m| m.index == i).cloned().map(Arc::new);
                        }
                    }
                }
                // From `first` again: maps that were known may have been forgotten meanwhile.
                core.know_maps(io, file, first, last, then);
            }),
        );
    }

    pub(super) fn file_map(&mut self, io: &mut dyn Io, file: FileId, then: Then<FileMap>) {
        self.get_attr(
            io,
            file,
            Box::new(move |core, io, attr| match attr {
                Err(e) => then(core, io, Err(e)),
                Ok(attr) => {
                    let chunk_bytes = u64::from(attr.chunk_bytes.max(1));
                    let count = attr.size_bytes.div_ceil(chunk_bytes).min(u64::from(u32::MAX)) as u32;
                    core.map_page(io, file, 0, count, FileMap { attr, chunks: Vec::new() }, then);
                }
            }),
        );
    }

    fn map_page(
        &mut self,
        io: &mut dyn Io,
        file: FileId,
        first: u32,
        end: u32,
        mut map: FileMap,
        then: Then<FileMap>,
    ) {
        if first >= end {
            return then(self, io, Ok(map));
        }
        let count = (end - first).min(1024);
        self.mds_call(
            io,
            MdsRequest::Map { file, first, count },
            Box::new(move |core, io, reply| match reply {
                Ok(MdsReply::Maps { chunks }) => {
                    map.chunks.extend(chunks);
                    core.map_page(io, file, first + count, end, map, then);
                }
                Ok(other) => then(core, io, Err(unexpected(&other))),
                Err(e) => then(core, io, Err(e)),
            }),
        );
    }
}

/// What an Allocate in flight was about.
#[derive(Clone, Copy)]
struct Asked {
    file: FileId,
    version: u64,
    lease: wire::LeaseId,
    first: u32,
    count: u32,
}
