//! The end of a run with an encoding: every chunk follows it, no job remains, and every fragment matches its digest.

use super::faults::punch;
use super::plan::CHAOS;
use crate::simulator::cluster::Cluster;
use crate::simulator::disasters::{Disaster, OUTAGE};
use mds::recovery::MetadataCopy;
use mds::state::{Stage, State, Wish, queries};
use std::net::SocketAddr;
use std::ops::Range;
use std::time::Duration;
use wire::coding::{Base, digest};
use wire::mds_api::{FileAttr, MdsRequest};
use wire::{BLOCK_BYTES, BlockCrc, ChunkId, CsId, DataMeta, Epoch, Frame, Head, Kind, Status, flags};

const REST_WITHIN: Duration = Duration::from_secs(120);
/// Longer than the master's scan needs to find work.
const QUIET_FOR: Duration = Duration::from_millis(1300);
const LOOK_EVERY: Duration = Duration::from_millis(50);
const MAX_REPAIRS: usize = 6;

fn of_fragment(kind: Kind, chunk: ChunkId, blocks: Range<u32>) -> Frame {
    let [offset_bytes, length_bytes] = [blocks.start, blocks.len() as u32].map(|n| n * BLOCK_BYTES as u32);
    let (epoch, flags) = (Epoch::OF_FRAGMENTS, if kind == Kind::Sums { flags::DEEP } else { 0 });
    Frame::bare(Head { chunk, epoch, offset_bytes, length_bytes, flags, ..Head::new(kind, 1) })
}

/// The epoch of each chunk, unless a chunk or fragment is on its way.
fn epochs_at_rest(state: &State) -> Option<Vec<(ChunkId, Epoch)>> {
    let mut fragments = state.chunks().coded().bases(ChunkId(0)).flat_map(|(_, record)| &record.fragments);
    let follows = |chunk: ChunkId| {
        let Some(link) = state.chunks().coded().base_link(chunk) else { return true };
        let fitting = state
            .chunks()
            .coded()
            .base(link.base)
            .map(|record| [Wish::Unset, Wish::Coded(record.encoding())]);
        link.stage == Stage::Coded
            && state.chunks().coded().rebase_of(chunk).is_none()
            && fitting.is_some_and(|fitting| fitting.contains(&queries::wish_of_chunk(state, chunk)))
    };
    let is_at_rest = fragments.all(|f| f.next.is_none() && !f.is_damaged && f.cs != CsId(0))
        && state.chunks().ids_after(ChunkId(0)).all(follows);
    is_at_rest.then(|| queries::all_chunks(state).map(|view| (view.chunk, view.epoch)).collect())
}

impl Cluster {
    pub(in crate::simulator) fn explain_coding(&self) -> String {
        let Some(state) = self.newest_state().filter(|_| self.shape.encoding.is_some()) else {
            return String::new();
        };
        let chunks = queries::all_chunks(state).map(|view| {
            let (wish, link) =
                (queries::wish_of_chunk(state, view.chunk), state.chunks().coded().base_link(view.chunk));
            format!(
                "\n  chunk {} of file {} epoch {} {:?} {wish:?} {link:?} {:?}",
                view.chunk,
                view.file,
                view.epoch,
                view.replicas,
                state.chunks().coded().rebase_of(view.chunk)
            )
        });
        chunks
            .chain(
                state
                    .chunks()
                    .coded()
                    .bases(ChunkId(0))
                    .map(|(id, record)| format!("\n  base {id} {:?}", record.fragments)),
            )
            .collect()
    }

    /// A chunk that holds data and is to be coded, but has no base. A writer that crashes can leave data beyond the end of
    /// its file, which is not sealed.
    fn unsealed_chunk(&mut self) -> Result<Option<ChunkId>, String> {
        for map in self.maps()? {
            let waits = |state: &State| {
                let is_within =
                    |attr: FileAttr| u64::from(map.index) * u64::from(attr.chunk_bytes) < attr.size_bytes;
                matches!(queries::wish_of_chunk(state, map.chunk), Wish::Coded(_))
                    && state.chunks().coded().base_link(map.chunk).is_none()
                    && state.attr(map.file).is_ok_and(is_within)
            };
            if let Some(primary) = map.grant.primary().filter(|_| self.newest_state().is_some_and(waits))
                && !self
                    .checksums(&map, primary)?
                    .is_ok_and(|sums| sums.iter().all(|sum| *sum == BlockCrc::HOLE))
            {
                return Ok(Some(map.chunk));
            }
        }
        Ok(None)
    }

    /// Waits until all chunks follow their encoding, and stay as they are.
    pub(in crate::simulator) fn coding_comes_to_rest(&mut self) -> Result<(), String> {
        if self.shape.encoding.is_none() {
            return Ok(());
        }
        let (until, mut seen, mut since) = (self.world.now().after(REST_WITHIN), None, self.world.now());
        while self.world.now() < until {
            let epochs = self.newest_state().and_then(epochs_at_rest);
            if epochs.is_none() || epochs != seen {
                (seen, since) = (epochs, self.world.now());
            } else if self.world.now().since(since) >= QUIET_FOR {
                if self.unsealed_chunk()?.is_none() {
                    self.redundancy_is_kept()?;
                    return self.become_whole();
                }
                seen = None;
            }
            self.run_for(LOOK_EVERY)?;
        }
        Err(format!("the chunks do not come to follow their encoding{}", self.explain_coding()))
    }

    /// Each complete base, with the address of each fragment whose server runs.
    pub(super) fn placed_bases(&self) -> Vec<(Base, Vec<Option<SocketAddr>>)> {
        let bases =
            self.newest_state().into_iter().flat_map(|state| state.chunks().coded().bases(ChunkId(0)));
        let placed = bases.filter_map(|(id, record)| {
            let base = record.base(id)?;
            let servers = record.fragments.iter().map(|f| self.cs.iter().position(|cs| cs.id == f.cs));
            let places =
                servers.enumerate().map(|(nth, n)| self.address_of(n?, base.fragment(nth))).collect();
            Some((base, places))
        });
        placed.collect()
    }

    /// The fragments whose data does not match their digest.
    fn bad_fragments(&mut self) -> Result<Vec<(ChunkId, Option<SocketAddr>)>, String> {
        let mut bad = Vec::new();
        for (base, places) in self.placed_bases() {
            for (nth, place) in places.into_iter().enumerate() {
                let request = of_fragment(Kind::Sums, base.fragment(nth), 0..base.geometry.table().end);
                let answer =
                    place.map(|addr| self.ask_shard(addr, request)).transpose()?.and_then(Result::ok);
                let sums = answer
                    .filter(|a| a.head.status == Status::Ok)
                    .and_then(|a| DataMeta::decode(&a.meta).ok());
                if sums.is_none_or(|sums| digest(&sums.crcs) != base.digests[nth]) {
                    bad.push((base.fragment(nth), place));
                }
            }
        }
        Ok(bad)
    }

    /// Damage that a fault has done in silence is pointed out to its server, as `pstorage check --repair` does.
    pub(in crate::simulator) fn fragments_are_whole(&mut self) -> Result<(), String> {
        let may_be_damaged =
            self.has_punched_fragments || self.shape.bad_disk.is_some_and(|(_, kind)| kind.is_silent());
        for round in 0..MAX_REPAIRS {
            let (before, bad) = (self.placed_bases(), self.bad_fragments()?);
            if bad.is_empty() {
                return Ok(());
            }
            if !may_be_damaged && before == self.placed_bases() {
                break;
            }
            for (fragment, addr) in bad.into_iter().filter_map(|(fragment, place)| Some((fragment, place?))) {
                let _ = self.ask_shard(addr, of_fragment(Kind::Repair, fragment, 0..0))?; // The next round shows the result.
            }
            self.run_for(Duration::from_millis(300 << round))?;
        }
        Err(format!(
            "fragments do not match their digests: {:?}{}",
            self.bad_fragments()?,
            self.explain_coding()
        ))
    }

    /// Ends the faults. The images are read before the servers that are lost get successors.
    pub(super) fn heal_images(&mut self) -> Result<(), String> {
        while let Disaster::Recovery(_) = self.disaster {
            self.run_for(LOOK_EVERY)?;
        }
        self.end_faults();
        self.stop_work()?;
        self.read_images(false)?;
        self.make_whole()
    }

    pub(super) fn check_images(&mut self) -> Result<(), String> {
        self.fragments_are_whole()?;
        self.read_images(false)?;
        self.replicas_are_equal()?;
        self.no_orphans()?;
        self.nothing_left_over()?;
        self.no_damage_of_its_own()?;
        self.nobody_is_outdated_in_vain()?;
        self.same_state_everywhere()
    }

    /// The first M+1 fragments of each base lose all but their tables. Reads may fail, but none may be wrong.
    pub(super) fn lose_too_many_fragments(&mut self) -> Result<(), String> {
        for (base, places) in self.placed_bases() {
            for (nth, addr) in
                places.into_iter().flatten().enumerate().take(usize::from(base.geometry.encoding.parity) + 1)
            {
                for first in (0..base.geometry.coded_blocks()).step_by(64) {
                    let request =
                        punch(base.fragment(nth), first..base.geometry.coded_blocks().min(first + 64));
                    let status = self.ask_shard(addr, request)??.head.status;
                    assert_eq!(status, Status::Ok, "fragment {} keeps its blocks", base.fragment(nth));
                }
            }
        }
        self.read_images(true)
    }

    /// The quorum is lost, and a copy that knows no base takes its place.
    pub(super) fn recover_images(&mut self, copy: MetadataCopy) -> Result<(), String> {
        self.crash_quorum();
        self.run_for(OUTAGE)?;
        self.recover(0, copy, true);
        self.run_for(CHAOS)?;
        self.read_images(false)?;
        let until = self.world.now().after(REST_WITHIN);
        while let Err(why) = self.ask(MdsRequest::FinishRecovery) {
            if self.world.now() > until {
                return Err(format!("{why}{}", self.explain_coding()));
            }
            self.run_for(Duration::from_millis(300))?;
        }
        self.coded.count("recoveries", 1);
        self.coding_comes_to_rest()?;
        self.check_images()
    }
}
