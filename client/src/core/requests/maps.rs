//! Asks the MDS where chunks are, and for new ones. Parts of transfers wait for the answers in their chunks' slots.

use super::{Answer, attributes, loss, sync};
use super::{Ended, Kind, Step, Task, done, done_as, spawn};
use crate::call::FileMap;
use crate::core::actions::Action;
use crate::core::context::Context;
use crate::core::file::Claim;
use crate::core::transfers::{self, back_off};
use crate::error::{ClientError, Result};
use crate::wait;
use shards::Buf;
use shards::mutant::{Mutant, on};
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;
use strum::IntoStaticStr;
use wire::ask;
use wire::mds_api::ChunkMap;
use wire::mds_api::MdsRequest;
use wire::usage::FileCounts;
use wire::{ChunkId, CsId, Epoch};
use wire::{FileId, LeaseId, Status};

/// Maps fetched at once, for transfers and for a program that asks for all.
const WINDOW: u32 = 64;
const PAGE: u32 = 1024;
/// A sequential writer gets chunks for this many bytes at once.
const ALLOCATE_AHEAD_BYTES: u64 = 8 << 20;
/// A writer that goes from one new chunk to the next gets one more at once for each so many, up to a limit. So at most an
/// eighth of its chunks stay empty when it stops.
const RUN_PER_CHUNK: u32 = 8;
const MAX_CHUNKS_OF_RUN: u32 = 4;

/// `Allocate`, `Refresh` and `ReportBadReplica` have the same answer as `Map`.
pub fn maps_in(ended: Ended) -> Result<Vec<ChunkMap>> {
    ended.reply::<ask::Map>()
}

/// Ends the request for a chunk. Returns the parts that need no new chunk, and those that may.
fn free(cx: &mut Context, file: FileId, index: u32) -> (Vec<u64>, Vec<u64>) {
    cx.files.get_mut(file).map(|f| f.maps.free(index)).unwrap_or_default()
}

/// Reads go first, because a write may make the slot busy again, perhaps only to be refused.
pub fn run_parts(cx: &mut Context, file: FileId, index: u32) {
    let (reads, writes) = free(cx, file, index);
    transfers::run_all(cx, reads.into_iter().chain(writes));
}

fn fail_parts(cx: &mut Context, file: FileId, index: u32, why: &ClientError) {
    let (reads, writes) = free(cx, file, index);
    reads.into_iter().chain(writes).for_each(|part| transfers::end(cx, part, Err(why.clone())));
}

/// There is no new chunk, but what is there can still be read. Returns the other parts.
fn run_reads(cx: &mut Context, file: FileId, index: u32) -> Vec<u64> {
    let (reads, writes) = free(cx, file, index);
    transfers::run_all(cx, reads);
    writes
}

fn learn(cx: &mut Context, file: FileId, claim: Claim, maps: Vec<ChunkMap>, are_all: bool) {
    if let Some(f) = cx.files.get_mut(file) {
        f.maps
            .learn(claim, maps, are_all)
            .into_iter()
            .for_each(|index| f.changes.delegation().recall_map(index));
    }
}

/// A request for maps, even `Allocate`, may only read, so it could overtake a truncation that was not answered. Once a later
/// change is answered, that is done or never will be.
pub struct AskForMaps {
    pub file: FileId,
    request: Option<Box<MdsRequest>>,
    version: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, IntoStaticStr)]
#[strum(serialize_all = "kebab-case")]
pub enum AskWait {
    Truncation,
    Answer,
}

fn ask_for_maps(cx: &mut Context, task: &Task, file: FileId, request: MdsRequest) -> Step<Answer> {
    match cx.files.get(file).filter(|f| f.size.may_be_cut()).map(|f| f.maps.version()) {
        Some(version) => {
            task.call(cx, AskForMaps { file, request: Some(Box::new(request)), version }, Answer)
        }
        None => task.ask(cx, request, Answer),
    }
}

impl Kind for AskForMaps {
    type Wait = AskWait;

    fn start(&mut self, cx: &mut Context, task: &mut Task) -> Step<Self::Wait> {
        task.call(cx, sync::Commit { file: self.file, size: 0 }, AskWait::Truncation)
    }

    fn resume(&mut self, cx: &mut Context, task: &mut Task, _: Self::Wait, ended: Ended) -> Step<Self::Wait> {
        let Some(request) = self.request.take().filter(|_| ended.is_ok()) else { return done_as(ended) };
        if let Some(f) = cx.files.get_mut(self.file).filter(|f| f.maps.version() == self.version) {
            f.size.truncation_settled();
        }
        task.ask(cx, *request, AskWait::Answer)
    }
}

/// Asks for the maps of unknown chunks, from one on.
pub struct FetchMaps {
    pub file: FileId,
    first: u32,
    claim: Claim,
}

impl FetchMaps {
    pub fn new(file: FileId, first: u32) -> FetchMaps {
        FetchMaps { file, first, claim: Claim::default() }
    }
}

impl Kind for FetchMaps {
    type Wait = Answer;

    fn start(&mut self, cx: &mut Context, task: &mut Task) -> Step<Self::Wait> {
        let FetchMaps { file, first, .. } = *self;
        let Some(claim) = cx.files[file].maps.claim(first, WINDOW, None) else { return done(()) };
        self.claim = claim;
        ask_for_maps(cx, task, file, MdsRequest::Map { file, first, count: claim.count })
    }

    fn resume(&mut self, cx: &mut Context, _: &mut Task, _: Self::Wait, ended: Ended) -> Step<Self::Wait> {
        let result = maps_in(ended).map(|maps| learn(cx, self.file, self.claim, maps, true));
        for index in self.claim.indexes() {
            match &result {
                Ok(()) => run_parts(cx, self.file, index),
                Err(why) => fail_parts(cx, self.file, index, why),
            }
        }
        done(())
    }
}

/// Lets the MDS allocate missing chunks, from one on, or fork that one.
pub struct Allocate {
    pub file: FileId,
    first: u32,
    claim: Claim,
    lease: LeaseId,
}

impl Allocate {
    pub fn new(file: FileId, first: u32) -> Allocate {
        Allocate { file, first, claim: Claim::default(), lease: LeaseId(0) }
    }

    fn run_parts_of_others(&self, cx: &mut Context) {
        self.claim.indexes().skip(1).for_each(|index| run_parts(cx, self.file, index));
    }

    /// The chunk servers are making a chunk that belongs to the file alone, or one of those that were chosen has just left.
    fn ask_again_soon(&self, cx: &mut Context) {
        let (file, index) = (self.file, self.first);
        self.run_parts_of_others(cx);
        // A fork takes a few milliseconds, so the pause is about a quarter of the time so far.
        let questions = cx.files.get_mut(file).map_or(0, |f| f.maps.note_failure(index) - 1);
        let pause = Duration::from_millis((1u64 << (questions / 4).min(7)).min(100));
        cx.after(pause, Action::RunPartsOfChunk { file, index });
    }

    fn refused(&self, cx: &mut Context, why: ClientError) {
        let (file, status) = (self.file, why.status());
        if status == Some(Status::Busy) {
            return self.ask_again_soon(cx);
        }
        if sync::is_stale(&why) {
            if cx.files.is(file, |f| !f.lease().is_lost() && f.lease().id() != Some(self.lease)) {
                return self.claim.indexes().for_each(|index| run_parts(cx, file, index));
            }
            loss::lose(cx, file, "the metadata server no longer knows it");
        }
        let reason = status.and_then(|status| wait::after_refusal(status, cx.policy.on_no_space));
        // A quota refuses only the first chunk. The others may exist, and a write to them is an overwrite.
        let hits_only_first = reason.is_some() || status == Some(Status::QuotaExceeded);
        for index in self.claim.indexes().take(if hits_only_first { 1 } else { usize::MAX }) {
            for part in run_reads(cx, file, index) {
                match reason {
                    Some(reason) => transfers::retry_later(cx, part, reason, why.to_string()),
                    None => transfers::end(cx, part, Err(why.clone())),
                }
            }
        }
        if hits_only_first {
            self.run_parts_of_others(cx);
        }
    }
}

impl Kind for Allocate {
    type Wait = Answer;

    fn start(&mut self, cx: &mut Context, task: &mut Task) -> Step<Self::Wait> {
        let Allocate { file, first, .. } = *self;
        let f = &mut cx.files[file];
        let is_sequential = f.chunk_at(f.changes.last_write_end()) >= first.saturating_sub(1);
        let count =
            if is_sequential { (ALLOCATE_AHEAD_BYTES / f.chunk_bytes()).clamp(1, 8) as u32 } else { 1 };
        let count = count.max((f.maps.run_before(first) / RUN_PER_CHUNK).min(MAX_CHUNKS_OF_RUN));
        let Some(claim) = f.maps.claim(first, count, Some(file)) else { return done(()) };
        f.estimate.note_growth(cx.io.now());
        (self.claim, self.lease) = (claim, f.lease().id().expect("a part that needs a chunk has a lease"));
        let request = MdsRequest::Allocate {
            client: Default::default(),
            file,
            lease: self.lease,
            first,
            count: claim.count,
        };
        ask_for_maps(cx, task, file, request)
    }

    fn resume(&mut self, cx: &mut Context, _: &mut Task, _: Self::Wait, ended: Ended) -> Step<Self::Wait> {
        let Allocate { file, first, claim, .. } = *self;
        match maps_in(ended) {
            Ok(maps) => {
                let is_still_shared = maps.iter().any(|map| map.index == first && !map.belongs_to(file));
                if let Some(f) = cx.files.get_mut(file) {
                    f.maps.spares.note_answer(claim.count, maps.len());
                }
                learn(cx, file, claim, maps, false);
                match is_still_shared {
                    true => self.ask_again_soon(cx),
                    false => claim.indexes().for_each(|index| run_parts(cx, file, index)),
                }
            }
            Err(why) => self.refused(cx, why),
        }
        done(())
    }
}

/// Gets the next chunk ready while a sequential writer of a growing file is in the second half of this one.
pub fn allocate_ahead(cx: &mut Context, file: FileId, index: u32, end_in_chunk: u64) {
    let f = &cx.files[file];
    let (chunk_bytes, start) = (f.chunk_bytes(), u64::from(index) * f.chunk_bytes());
    let is_growing =
        f.size.bytes() < start + chunk_bytes && f.changes.last_write_end() >= start + chunk_bytes / 4;
    if let Some(next) = index
        .checked_add(1)
        .filter(|next| is_growing && end_in_chunk > chunk_bytes / 2 && f.maps.lacks(*next))
    {
        spawn(cx, Allocate::new(file, next));
    }
}

/// A chunk could not be used as mapped: asks for its current map, unless a request for it is in flight.
pub fn refresh(cx: &mut Context, file: FileId, index: u32, unreachable: Vec<CsId>) {
    if let Some((claim, old)) = cx.files[file].maps.claim_refresh(index) {
        spawn(cx, Refresh { file, claim, old, unreachable });
    }
}

pub struct Refresh {
    pub file: FileId,
    claim: Claim,
    old: Arc<ChunkMap>,
    unreachable: Vec<CsId>,
}

impl Refresh {
    fn learn(&self, cx: &mut Context, maps: Vec<ChunkMap>) {
        let (file, index, old) = (self.file, self.claim.first, &self.old);
        let Some(f) = cx.files.get_mut(file) else { return };
        // A shared chunk may have left this file since, and other files may have written to it and share it now.
        let is_ours =
            |map: &ChunkMap| map.chunk == old.chunk && (map.belongs_to(file) || map.epoch == old.epoch);
        let map = maps.into_iter().find(is_ours).filter(|_| f.maps.is_current(self.claim));
        // With the old map a lane could read from a deposed primary, past what is written under the new one.
        let is_same = |map: &ChunkMap| {
            (map.epoch, &map.grant, map.belongs_to(file)) == (old.epoch, &old.grant, old.belongs_to(file))
        };
        if !map.as_ref().is_some_and(is_same) {
            f.changes.delegation().recall_map(index);
        }
        let Some(mut map) = map else {
            // The chunk is gone, or may be, or the file was truncated meanwhile.
            f.maps.refreshed(index, None);
            return run_parts(cx, file, index);
        };
        map.index = index;
        // A new master does not know the addresses of servers that have not found it yet.
        for replica in map.grant.replicas.iter_mut().filter(|replica| replica.addr.port() == 0) {
            let known = old.grant.replicas.iter().find(|known| known.cs == replica.cs);
            replica.addr = known.map_or(replica.addr, |known| known.addr);
        }
        let has_helped = map.epoch != old.epoch || map.grant.primary() != old.grant.primary();
        f.maps.refreshed(index, Some(map));
        if has_helped {
            f.maps.note_success(index);
            return run_parts(cx, file, index);
        }
        let pause = back_off(f.maps.note_failure(index));
        cx.after(pause, Action::RunPartsOfChunk { file, index });
    }
}

impl Kind for Refresh {
    type Wait = Answer;

    fn start(&mut self, cx: &mut Context, task: &mut Task) -> Step<Self::Wait> {
        let (chunk, epoch, unreachable) =
            (self.old.chunk, self.old.epoch, std::mem::take(&mut self.unreachable));
        cx.counters.stats.refreshes += 1;
        tracing::debug!(file = %self.file, index = self.claim.first, %chunk, %epoch, ?unreachable, "map_refresh");
        task.ask(cx, MdsRequest::Refresh { chunk, epoch, unreachable }, Answer)
    }

    fn resume(&mut self, cx: &mut Context, _: &mut Task, _: Self::Wait, ended: Ended) -> Step<Self::Wait> {
        match maps_in(ended) {
            Ok(maps) => self.learn(cx, maps),
            Err(why) if matches!(why.status(), Some(Status::UnknownChunk | Status::NotFound)) => {
                self.learn(cx, Vec::new())
            }
            Err(why) => fail_parts(cx, self.file, self.claim.first, &why),
        }
        done(())
    }
}

/// Tells the master from time to time which files are written here. `loads` are those since the last call.
pub fn report_writing(cx: &mut Context, loads: &[(FileId, FileCounts)]) {
    cx.writing.note(loads.iter().filter(|(_, counts)| counts.writes > 0).map(|(file, _)| *file));
    if let Some(files) = cx.writing.due(cx.io.now(), |file| cx.files.is(file, |f| f.users.has_writers()))
        && let Some(client) = cx.session.client()
    {
        cx.session.tell(cx.io, &MdsRequest::Writing { client, files });
    }
}

pub fn leads_moved(cx: &mut Context, file: FileId, maps: Vec<ChunkMap>) {
    if let Some(f) = cx.files.get_mut(file).filter(|_| !on(Mutant::IgnoreMovedLeads)) {
        // As after a refresh, no lane may read under an older epoch than that of a write.
        f.maps.learn_newer(file, maps).into_iter().for_each(|index| f.changes.delegation().recall_map(index));
    }
}

/// A chunk server had no space for a part. Asks the MDS to move data away, and lets the part wait if it will.
pub struct MakeRoom {
    pub file: FileId,
    pub chunk: ChunkId,
    pub epoch: Epoch,
    pub part: u64,
}

impl Kind for MakeRoom {
    type Wait = Answer;

    fn start(&mut self, cx: &mut Context, task: &mut Task) -> Step<Self::Wait> {
        task.ask(cx, MdsRequest::MakeRoom { chunk: self.chunk, epoch: self.epoch }, Answer)
    }

    fn resume(&mut self, cx: &mut Context, _: &mut Task, _: Self::Wait, ended: Ended) -> Step<Self::Wait> {
        transfers::lacks_space(cx, self.part, ended.is_ok());
        done(())
    }
}

/// A part has read `data` without a lease, so the chunk may now belong to a clone, or have another primary. Checks that its
/// map is unchanged.
pub struct ConfirmMap {
    pub file: FileId,
    pub index: u32,
    pub chunk: ChunkId,
    pub epoch: Epoch,
    pub part: u64,
    pub data: Buf,
}

impl Kind for ConfirmMap {
    type Wait = Answer;

    fn start(&mut self, cx: &mut Context, task: &mut Task) -> Step<Self::Wait> {
        task.ask(cx, MdsRequest::Map { file: self.file, first: self.index, count: 1 }, Answer)
    }

    fn resume(&mut self, cx: &mut Context, _: &mut Task, _: Self::Wait, ended: Ended) -> Step<Self::Wait> {
        match maps_in(ended) {
            Ok(maps) if !maps.iter().any(|map| (map.chunk, map.epoch) == (self.chunk, self.epoch)) => {
                cx.files.get_mut(self.file).into_iter().for_each(|f| f.forget_maps(self.index));
                transfers::run(cx, self.part);
            }
            result => transfers::end(cx, self.part, result.map(|_| std::mem::take(&mut self.data))),
        }
        done(())
    }
}

/// Asks for all maps of a range of chunks that are not known, window by window.
pub struct KnowMaps {
    pub file: FileId,
    indexes: RangeInclusive<u32>,
    claim: Claim,
}

impl KnowMaps {
    pub fn new(file: FileId, indexes: RangeInclusive<u32>) -> KnowMaps {
        KnowMaps { file, indexes, claim: Claim::default() }
    }
}

impl Kind for KnowMaps {
    type Wait = Answer;

    fn start(&mut self, cx: &mut Context, task: &mut Task) -> Step<Self::Wait> {
        let (file, maps) = (self.file, &cx.files.usable(self.file)?.maps);
        // From the first chunk each time, because maps that were known may have been forgotten meanwhile.
        let Some(first) = maps.first_unknown(self.indexes.clone()) else { return done(()) };
        self.claim = maps.peek(first, WINDOW.min(self.indexes.end() - first + 1));
        ask_for_maps(cx, task, file, MdsRequest::Map { file, first, count: self.claim.count })
    }

    fn resume(&mut self, cx: &mut Context, task: &mut Task, _: Self::Wait, ended: Ended) -> Step<Self::Wait> {
        let maps = maps_in(ended)?;
        cx.files.usable(self.file)?.maps.learn_unknown(self.claim, &maps);
        self.start(cx, task)
    }
}

/// All maps of a file, which need not be open.
pub struct ListChunks {
    pub file: FileId,
    map: Option<Box<FileMap>>,
    next: u32,
}

#[derive(Clone, Copy, PartialEq, Eq, IntoStaticStr)]
#[strum(serialize_all = "kebab-case")]
pub enum ListWait {
    Attributes,
    Maps,
}

impl ListChunks {
    pub fn new(file: FileId) -> ListChunks {
        ListChunks { file, map: None, next: 0 }
    }
}

impl Kind for ListChunks {
    type Wait = ListWait;

    fn start(&mut self, cx: &mut Context, task: &mut Task) -> Step<Self::Wait> {
        task.call(cx, attributes::GetAttr { file: self.file }, ListWait::Attributes)
    }

    fn resume(&mut self, cx: &mut Context, task: &mut Task, _: Self::Wait, ended: Ended) -> Step<Self::Wait> {
        let map = match self.map.take() {
            None => Box::new(FileMap { attr: ended.result()?, chunks: Vec::new() }),
            Some(mut map) => {
                map.chunks.extend(maps_in(ended)?);
                map
            }
        };
        let end =
            map.attr.size_bytes.div_ceil(map.attr.chunk_bytes.max(1).into()).min(u32::MAX.into()) as u32;
        let (first, count) = (self.next, PAGE.min(end - self.next));
        if count == 0 {
            return done(*map);
        }
        (self.map, self.next) = (Some(map), first + count);
        task.ask(cx, MdsRequest::Map { file: self.file, first, count }, ListWait::Maps)
    }
}
