//! The part of `check` for coded chunks: reads every fragment and compares it with its digest, and compares the
//! overlay's header with the base that the master knows. `check` itself compares the header blocks among the replicas.
//!
//! Invariant: the tool writes nothing. A repair is a request to the master, whose rebuild overwrites no good block.

use super::compare::WINDOW;
use super::{Error, Result};
use admin::coding;
use admin::mds_link::MdsLink;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::{Duration, Instant};
use wire::ask;
use wire::coding::{Base, CodedChunk, CodingStage, FragmentInfo, FragmentState, HEADER_BLOCK, digest};
use wire::mds_api::ChunkMap;
use wire::{BlockCrc, ChunkId, CsId, DataMeta, Epoch, Status};

/// A chunk whose base or fragments change while it is checked is looked at again, at most so often.
const TRIES: u32 = 5;
const CHECK_EVERY: Duration = Duration::from_millis(250);
/// How long `--repair` waits for the rebuild of a base, and for the master to find a server for a lost fragment.
const REBUILD_TIMEOUT: Duration = Duration::from_secs(60);
const PLACED_WITHIN: Duration = Duration::from_secs(3);

#[derive(Clone, PartialEq, Debug)]
enum Fault {
    Damaged,
    /// Its server does not have it.
    Missing,
    /// It has no server.
    Lost,
    /// Its server can't be asked, and why.
    Unreachable(String),
}

/// The result for the base of one chunk.
#[derive(Clone, Default)]
pub struct BaseVerdict {
    faults: Vec<(FragmentInfo, Fault)>,
    parity: usize,
    /// What is wrong with the overlay's header.
    header: Option<String>,
    /// What `--repair` has done.
    pub repairs: Vec<String>,
}

impl BaseVerdict {
    /// `None` if all is well.
    pub fn what(&self) -> Option<String> {
        let words = |(info, fault): &(FragmentInfo, Fault)| match (fault, name(info)) {
            (Fault::Damaged, name) => format!("{name} is damaged"),
            (Fault::Missing, name) => format!("{name} is missing"),
            (Fault::Lost, name) => format!("{name} is lost with its server"),
            (Fault::Unreachable(why), name) => format!("{name} can't be read: {why}"),
        };
        let mut all: Vec<String> = self.header.iter().cloned().chain(self.faults.iter().map(words)).collect();
        if self.lacks_fragments() {
            all.push(format!("the base survives the loss of only {}", self.parity));
        }
        (!all.is_empty()).then(|| all.join("; "))
    }

    /// Whether so many fragments are affected that blocks may be unreadable.
    pub fn lacks_fragments(&self) -> bool {
        self.faults.len() > self.parity
    }

    /// Whether data is gone for certain. Damaged fragments may still have different blocks.
    pub fn is_lost(&self) -> bool {
        self.faults.iter().filter(|(_, fault)| matches!(fault, Fault::Missing | Fault::Lost)).count()
            > self.parity
    }

    /// Whether anything is wrong besides servers that are down.
    pub fn is_damaged(&self) -> bool {
        self.header.is_some() || self.faults.iter().any(|(_, fault)| !matches!(fault, Fault::Unreachable(_)))
    }

    pub fn fragments(&self) -> Vec<ChunkId> {
        self.faults.iter().map(|(info, _)| info.fragment).collect()
    }

    pub fn servers(&self) -> Vec<CsId> {
        self.faults.iter().filter_map(|(info, _)| info.cs).collect()
    }
}

fn name(info: &FragmentInfo) -> String {
    format!("fragment {}{}", info.fragment, info.cs.map_or_else(String::new, |cs| format!(" on CS#{cs}")))
}

type Shared = Arc<OnceLock<Result<Option<BaseVerdict>>>>;

/// The verdicts on bases that several chunks use, so that each is read once.
#[derive(Default)]
pub struct Bases(Mutex<BTreeMap<ChunkId, Shared>>);

impl Bases {
    /// `None` if the chunk has no complete base.
    pub fn check(&self, link: &mut MdsLink, map: &ChunkMap, repair: bool) -> Result<Option<BaseVerdict>> {
        if !map.epoch.may_have_base() {
            return Ok(None);
        }
        let Some(coded) = describe(link, map.chunk)? else { return Ok(None) };
        if coded.stage == CodingStage::Unconfirmed {
            return Err(Error::BaseUnconfirmed);
        }
        let Some(base) = &coded.base else { return Ok(None) };
        let shared = match coded.users {
            1 => Shared::default(),
            _ => self.0.lock().expect("no thread panics with it").entry(base.id).or_default().clone(),
        };
        let verdict = shared.get_or_init(|| check_base(link, coded.clone(), repair)).clone()?;
        // The chunk that the base was read for has left it meanwhile.
        let verdict = if verdict.is_none() { check_base(link, coded.clone(), repair)? } else { verdict };
        let header = check_header(link, map, &coded)?;
        Ok(verdict.map(|verdict| BaseVerdict { header, ..verdict }))
    }
}

fn describe(link: &mut MdsLink, chunk: ChunkId) -> Result<Option<CodedChunk>> {
    Ok(coding::describe(link, &[chunk])?.pop())
}

/// The chunk as it is now, if it still has the same base.
fn again(link: &mut MdsLink, coded: &CodedChunk) -> Result<Option<CodedChunk>> {
    Ok(describe(link, coded.chunk)?.filter(|newer| newer.base == coded.base))
}

/// Replicas that can't be read are left to `check`, which reports them.
fn check_header(link: &mut MdsLink, map: &ChunkMap, coded: &CodedChunk) -> Result<Option<String>> {
    let Some(base) = coded.base.as_ref().filter(|_| coded.stage == CodingStage::Coded) else {
        return Ok(None);
    };
    let request = map.checksums_request(HEADER_BLOCK..HEADER_BLOCK + 1);
    let wanted = BlockCrc::of(&base.to_header());
    let Some(primary) = map.grant.primary() else { return Ok(None) };
    let answer =
        link.ask_shard(primary.addr, &request).ok().filter(|answer| answer.head.status == Status::Ok);
    let told = answer.and_then(|answer| DataMeta::decode(&answer.meta).ok());
    let differs = told.is_some_and(|meta| meta.crcs.first() != Some(&wanted));
    let is_current = differs
        && again(link, coded)?.is_some_and(|newer| newer.stage == CodingStage::Coded)
        && link.chunk_map(map.chunk)?.is_some_and(|newer| newer.grant.primary() == Some(primary));
    Ok(is_current
        .then(|| format!("the overlay's header on CS#{} does not name base {}", primary.cs, base.id)))
}

/// `None` if the chunk has left its base meanwhile.
fn check_base(link: &mut MdsLink, mut coded: CodedChunk, repair: bool) -> Result<Option<BaseVerdict>> {
    let base = coded.base.clone().expect("the base is complete");
    let mut verdict = BaseVerdict { parity: base.geometry.encoding.parity.into(), ..BaseVerdict::default() };
    for _ in 0..TRIES {
        let fault_of = |info: &FragmentInfo| Some((info.clone(), fault(link, &base, info)?));
        verdict.faults = coded.fragments.iter().filter_map(fault_of).collect();
        if verdict.faults.is_empty() {
            return Ok(Some(verdict));
        }
        let Some(newer) = again(link, &coded)? else { return Ok(None) };
        let has_moved = newer.fragments.iter().zip(&coded.fragments).any(|(new, old)| new.addr != old.addr);
        coded = newer;
        if !has_moved {
            break;
        }
    }
    if repair && !verdict.is_lost() {
        let deadline = Instant::now() + REBUILD_TIMEOUT;
        for (info, _) in &verdict.faults {
            let told = rebuild(link, &coded, info.fragment, deadline);
            verdict.repairs.push(told.unwrap_or_else(|why| format!("{}: {why}", name(info))));
        }
    }
    Ok(Some(verdict))
}

/// Has a fragment read from its disk.
fn fault(link: &mut MdsLink, base: &Base, info: &FragmentInfo) -> Option<Fault> {
    match info.state {
        FragmentState::Lost => return Some(Fault::Lost),
        FragmentState::Down => return Some(Fault::Unreachable("the server is down".into())),
        FragmentState::Ok | FragmentState::Writing | FragmentState::Damaged => {}
    }
    let chunk = info.fragment;
    let end = base.geometry.table().end;
    let map = ChunkMap {
        chunk,
        epoch: Epoch::OF_FRAGMENTS,
        index: 0,
        grant: Default::default(),
        file: Default::default(),
        is_shared: false,
    };
    let mut crcs = Vec::new();
    for first in (0..end).step_by(WINDOW as usize) {
        let blocks = first..end.min(first + WINDOW);
        let answer = match link.ask_shard(info.addr, &map.checksums_request(blocks.clone())) {
            Ok(answer) => answer,
            Err(why) => return Some(Fault::Unreachable(why.into())),
        };
        match (answer.head.status, DataMeta::decode(&answer.meta)) {
            (Status::Ok, Ok(meta)) => crcs.extend(meta.crcs),
            (Status::Ok, Err(why)) => return Some(Fault::Unreachable(why)),
            (Status::UnknownChunk, _) => return Some(Fault::Missing),
            (Status::Checksum | Status::IoError, _) => return Some(Fault::Damaged),
            (other, _) => return Some(Fault::Unreachable(other.to_string())),
        }
        crcs.resize(blocks.end as usize, BlockCrc::HOLE);
    }
    (base.digests.get((chunk.0 - base.id.0) as usize) != Some(&digest(&crcs))).then_some(Fault::Damaged)
}

/// Has the master rebuild a fragment, and waits until it is whole.
fn rebuild(link: &mut MdsLink, coded: &CodedChunk, fragment: ChunkId, deadline: Instant) -> Result<String> {
    let base = coded.base.as_ref().expect("the base is complete");
    let began = Instant::now();
    loop {
        let now = again(link, coded)?.ok_or(Error::FragmentUnused)?;
        let info = now.fragments.iter().find(|info| info.fragment == fragment).ok_or(Error::BaseChanged)?;
        match (fault(link, base, info), info.moving_to) {
            (None, _) => return Ok(format!("{} was rebuilt from the others", name(info))),
            _ if Instant::now() > deadline => return Err(Error::RebuildTimedOut),
            (_, Some(_)) => {}
            (Some(Fault::Unreachable(_)), None) => {
                return Err(Error::FragmentUnreachable);
            }
            (Some(Fault::Lost), None) if began.elapsed() > PLACED_WITHIN => {
                return Err(Error::FragmentUnplaced);
            }
            (Some(Fault::Lost), None) => {}
            (Some(_), None) if info.state == FragmentState::Damaged && began.elapsed() > PLACED_WITHIN => {
                return Err(Error::FragmentStillDamaged);
            }
            (Some(_), None) => link.ask(ask::VerifyFragment { fragment })?,
        }
        std::thread::sleep(CHECK_EVERY.max(began.elapsed() / 4));
    }
}
