//! Faults that wait for a step of a job, the loss of several servers, and fragments that lose blocks.

use crate::simulator::cluster::Cluster;
use crate::simulator::plan::{Fault, Place, What};
use crate::simulator::prober::{Probe, Prober};
use engine::{CsShard, JobStep};
use mds::MdsNode;
use mds::state::queries;
use shards::{Buf, Timestamp};
use std::net::SocketAddr;
use std::ops::Range;
use std::time::Duration;
use wire::{BLOCK_BYTES, ChunkId, DataMeta, Epoch, Frame, Head, Kind};

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Victim {
    /// The chunk server that has the job.
    Worker,
    Server(usize),
    Master,
    /// All chunk servers and metadata servers.
    Servers,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Strike {
    Kill,
    PowerLoss,
    Isolation,
    Pause,
    /// The fragments on this chunk server lose blocks.
    Holes(usize),
    /// So many chunk servers are lost for good, also if the step does not come.
    Loss(usize),
}

/// A fault that begins `delay` after a job has begun a step, if one does `within` this time.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Trap {
    pub step: JobStep,
    pub delay: Duration,
    pub within: Duration,
    pub victim: Victim,
    pub strike: Strike,
}

/// The traps that are set, with the end of their wait and the duration of their faults.
#[derive(Default)]
pub(in crate::simulator) struct Traps(Vec<(Trap, Timestamp, Duration)>);

impl Traps {
    pub fn set(&mut self, trap: Trap, lasts: Duration, now: Timestamp) {
        self.0.push((trap, now.after(trap.within), lasts));
    }

    /// The faults that the last event has set off. Their times count from now.
    pub fn spring(&mut self, cluster: &mut Cluster) -> Vec<Fault> {
        let (mut faults, now) = (Vec::new(), cluster.world.now());
        self.0.retain(|&(trap, until, lasts)| {
            let worker = match cluster.coded.step {
                Some((worker, step)) if step == trap.step => {
                    *cluster.coded.struck.entry(step).or_default() += 1;
                    worker
                }
                _ if now < until => return true,
                _ if matches!(trap.strike, Strike::Loss(_)) => 0,
                _ => return false,
            };
            faults.extend(trap.faults(worker, cluster).into_iter().map(|what| Fault {
                at: trap.delay,
                lasts,
                what,
            }));
            false
        });
        faults
    }
}

impl Trap {
    fn faults(&self, worker: usize, cluster: &Cluster) -> Vec<What> {
        let fault = match self.strike {
            Strike::Kill => What::Kill,
            Strike::PowerLoss => What::PowerLoss,
            Strike::Isolation => What::Isolation,
            Strike::Pause => What::Pause,
            Strike::Holes(server) => return vec![What::FragmentsLoseBlocks(server)],
            Strike::Loss(count) => {
                let first = if let Victim::Server(n) = self.victim { n } else { worker };
                return vec![What::Losses { first, count }];
            }
        };
        let is_hit = |place: &Place| match (self.victim, *place) {
            (Victim::Worker, Place::Cs(n)) => n == worker,
            (Victim::Server(victim), Place::Cs(n)) => n == victim,
            (Victim::Master, Place::Mds(n)) => {
                cluster.world.node(cluster.mds[n]).is_some_and(MdsNode::is_master)
            }
            (Victim::Servers, Place::Cs(_) | Place::Mds(_)) => true,
            _ => false,
        };
        cluster.places().into_iter().filter(is_hit).map(fault).collect()
    }
}

/// Makes holes of blocks of a fragment.
pub(super) fn punch(fragment: ChunkId, blocks: Range<u32>) -> Frame {
    let [offset_bytes, length_bytes] = [blocks.start, blocks.len() as u32].map(|n| n * BLOCK_BYTES as u32);
    let (chunk, epoch) = (fragment, Epoch::OF_FRAGMENTS);
    let head = Head { chunk, epoch, offset_bytes, length_bytes, ..Head::new(Kind::PutFragment, 1) };
    Frame::data(head, &DataMeta::default(), Buf::empty())
}

impl Cluster {
    /// Of the shard of a chunk server that holds a chunk or fragment, while it runs.
    pub(super) fn address_of(&self, server: usize, chunk: ChunkId) -> Option<SocketAddr> {
        let host = self.cs[server].hosts[usize::from(wire::shard_of(chunk, self.shape.shards).0)];
        self.world.node::<CsShard>(host)?.address()
    }

    /// Loses `count` chunk servers, beginning with `first`. It spares the last replica of a chunk that is in sync, but
    /// has no regard for fragments.
    pub(in crate::simulator) fn lose_servers(&mut self, first: usize, count: usize) {
        let Some(state) = self.newest_state() else { return };
        let mut sets: Vec<Vec<_>> = queries::all_chunks(state).map(|view| view.in_sync().collect()).collect();
        for n in (first..self.cs.len()).chain(0..first) {
            let id = self.cs[n].id;
            if self.lost.len() < count && !sets.iter().any(|set| set[..] == [id]) {
                sets.iter_mut().for_each(|set| set.retain(|cs| *cs != id));
                self.lose(n);
                self.coded.count("servers lost", 1);
            }
        }
    }

    /// Each fragment on a server loses some blocks without a trace, as if they had never been written.
    pub(in crate::simulator) fn punch_fragments(&mut self, server: usize) {
        let mut rng = self.world.rng().fork();
        let Some(state) = self.newest_state() else { return };
        let mut probes = Vec::new();
        for fragment in state.chunks().coded().fragments_on(self.cs[server].id) {
            let base = state.chunks().coded().base_with(fragment).and_then(|(id, record, _)| record.base(id));
            let Some((base, addr)) = base.zip(self.address_of(server, fragment)) else { continue };
            let end = u64::from(base.geometry.table().end);
            let first = if rng.one_in(2) { 0 } else { rng.below(end) };
            let request = punch(fragment, first as u32..rng.between(first + 1, end.min(first + 64)) as u32);
            probes.push(Probe { addr, request, done: Box::new(drop) });
        }
        self.coded.count("fragments that lose blocks", probes.len() as u64);
        self.has_punched_fragments = true;
        probes.into_iter().for_each(|probe| self.world.message::<Prober>(self.prober, probe));
    }
}
