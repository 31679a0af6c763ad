//! Metadata servers that start from old copies of their directories. They serve nobody, leave the archive alone and stop, and
//! a recovery brings back all that the archive has.

use super::Site;
use crate::simulator::cluster::Cluster;
use crate::simulator::plan::Place;
use client::{Call, ClientCore};
use mds::MdsNode;
use mds::recovery::OUTDATED;
use shards::Timestamp;
use shards::sim::{CrashKind, VirtualDisk};
use std::sync::mpsc;
use std::time::Duration;
use wire::archive::GenerationHead;
use wire::mds_api::MdsRequest;

const ALL: [usize; 3] = [0, 1, 2];
/// For an election, and for the chunk servers to find the master.
const NOTICED_WITHIN: Duration = Duration::from_secs(8);

impl Cluster {
    fn start_quorum(&mut self) {
        ALL.into_iter().for_each(|n| self.start(Place::Mds(n)));
    }

    fn copy_quorum(&mut self) -> [VirtualDisk; 3] {
        self.crash_quorum();
        let copies = ALL.map(|n| self.world.disk(self.mds[n]).clone());
        self.start_quorum();
        copies
    }

    fn revert(&mut self, servers: &[usize], copies: &[VirtualDisk; 3]) {
        self.has_old_mds = true;
        for &n in servers {
            *self.world.disk(self.mds[n]) = copies[n].clone();
            self.start(Place::Mds(n));
        }
    }

    fn heads(&mut self) -> Vec<Vec<(GenerationHead, String)>> {
        (0..self.cs.len()).map(|n| self.generations(n)).collect()
    }

    /// These servers have stopped, and do not start again.
    fn have_stopped(&mut self, servers: &[usize]) -> Result<(), String> {
        servers.iter().for_each(|n| self.start(Place::Mds(*n)));
        self.run_for(Duration::from_millis(100))?;
        let runs = |n: &&usize| self.world.is_up(self.mds[**n]);
        servers.iter().find(runs).map_or(Ok(()), |n| Err(format!("mds{} runs on an outdated log", n + 1)))
    }
}

impl Site {
    /// Returns when all is archived.
    fn work_and_rest(&mut self, ms: u64) -> Result<Timestamp, String> {
        self.work_for(ms)?;
        self.cluster.run_for(Duration::from_secs(1))?;
        Ok(self.cluster.world.now())
    }

    /// Recovers from the directory of an outdated server, which has its mark or has lost it.
    fn recover_outdated(mut self, keeps_mark: bool, safe_until: Timestamp) -> Result<(), String> {
        if !keeps_mark {
            self.cluster.world.disk(self.cluster.mds[0]).remove(OUTDATED);
        }
        let base = self.cluster.read_directory(0)?;
        self.cluster.has_old_mds = false;
        self.lose_quorum(Some(base), safe_until)?;
        self.finish()
    }
}

/// All three are reverted, or one that then forms a majority with a server that has been cut off since the copy. The chunk
/// servers run, or one holder is dead, or all start long after the metadata servers.
pub fn mds_are_reverted(seed: u64) -> Result<(), String> {
    let (is_majority_mixed, servers) = (seed % 2 == 0, seed / 2 % 3);
    let mut site = Site::new(seed)?;
    site.work_and_rest(1000)?;
    let copies = site.cluster.copy_quorum();
    if is_majority_mixed {
        let [first, lagging, last] = ALL.map(|n| site.cluster.ip(Place::Mds(n)));
        [first, last].into_iter().for_each(|other| site.cluster.world.cut(lagging, other));
    }
    let safe_until = site.work_and_rest(6000)?;
    let (holder, cluster) = (site.some_holder()?, &mut site.cluster);
    let (reverted, outdated): (&[usize], &[usize]) =
        if is_majority_mixed { (&[0], &[0, 1]) } else { (&ALL, &ALL) };
    for n in ALL.into_iter().filter(|n| !is_majority_mixed || *n != 1) {
        cluster.crash(Place::Mds(n), CrashKind::Power);
    }
    let down: Vec<usize> =
        (0..cluster.cs.len()).filter(|n| servers == 2 || servers == 1 && *n == holder).collect();
    down.iter().for_each(|n| _ = cluster.crash(Place::Cs(*n), CrashKind::Power));
    cluster.run_for(Duration::from_millis(100))?;
    let heads = cluster.heads();

    let (done, answer) = mpsc::channel();
    let request =
        MdsRequest::Resolve { path: format!("/{}", site.files.last().expect("there are files").name) };
    cluster.world.message::<ClientCore>(
        cluster.admin,
        Call::Mds { request, done: Box::new(move |reply| drop(done.send(reply))) },
    );
    cluster.world.heal_all();
    cluster.revert(reverted, &copies);
    if servers == 2 {
        cluster.run_for(Duration::from_secs(15))?;
        down.iter().for_each(|n| cluster.start(Place::Cs(*n)));
    }
    cluster.run_for(NOTICED_WITHIN)?;
    if let Ok(reply) = answer.try_recv() {
        return Err(format!("an outdated master has answered a client: {reply:?}"));
    }
    if cluster.heads() != heads {
        return Err("an outdated master has changed the archive".into());
    }
    cluster.have_stopped(outdated)?;
    site.recover_outdated(seed / 6 % 2 == 0, safe_until)
}

/// The copies are from before the archive was turned on, so the reverted servers go on without it, as they do if their memory
/// is reverted too. Their log grows beyond the archive before the holders return.
pub fn log_branches_off(seed: u64) -> Result<(), String> {
    let mut site = Site::new(seed)?;
    site.cluster.configure("mds.archive.copies", 0)?;
    site.work_and_rest(500)?;
    let copies = site.cluster.copy_quorum();
    site.cluster.configure("mds.archive.copies", 3)?;
    let safe_until = site.work_and_rest(2000)?;
    let cluster = &mut site.cluster;
    let end = cluster.newest_state().ok_or("no metadata server runs")?.applied();
    cluster.crash_quorum();
    (0..cluster.cs.len()).for_each(|n| _ = cluster.crash(Place::Cs(n), CrashKind::Power));
    cluster.revert(&ALL, &copies);
    while cluster.newest_state().is_none_or(|state| state.applied() <= end) {
        cluster.configure("mds.archive.copies", 0)?;
    }
    let heads = cluster.heads();
    (0..cluster.cs.len()).for_each(|n| cluster.start(Place::Cs(n)));
    cluster.run_for(NOTICED_WITHIN)?;
    if cluster.heads() != heads {
        return Err("a master whose log has branched off has changed the archive".into());
    }
    cluster.have_stopped(&ALL)?;
    site.recover_outdated(seed % 2 == 0, safe_until)
}

/// After a cold start the cluster serves, although one, two or all holders are dead. A master that only takes over does not
/// even need one chunk server.
pub fn holders_are_dead(seed: u64) -> Result<(), String> {
    let mut site = Site::with_servers(seed, 3, 6)?;
    site.work_and_rest(1000)?;
    let cluster = &mut site.cluster;
    let resolve = MdsRequest::Resolve { path: "/".into() };
    cluster.crash_quorum();
    for n in cluster.holders().into_iter().take(1 + seed as usize % 3) {
        cluster.crash(Place::Cs(n), CrashKind::Power);
    }
    cluster.start_quorum();
    cluster.ask(resolve.clone())?;
    cluster.run_for(Duration::from_secs(1))?;
    (0..cluster.cs.len()).for_each(|n| _ = cluster.crash(Place::Cs(n), CrashKind::Power));
    let leads = |n: &usize| cluster.world.node::<MdsNode>(cluster.mds[*n]).is_some_and(MdsNode::is_master);
    let master = ALL.into_iter().find(leads).ok_or("there is no master")?;
    cluster.crash(Place::Mds(master), CrashKind::Process);
    cluster.ask(resolve).map(drop)
}

/// After a cold start, one chunk server comes long before the holders. It waits on its own connection to the master.
pub fn holders_come_late(seed: u64) -> Result<(), String> {
    let mut site = Site::new(seed)?;
    site.work_and_rest(1000)?;
    let cluster = &mut site.cluster;
    let (holders, servers) = (cluster.holders(), 0..cluster.cs.len());
    servers.clone().for_each(|n| _ = cluster.crash(Place::Cs(n), CrashKind::Power));
    cluster.crash_quorum();
    cluster.start_quorum();
    cluster.run_for(Duration::from_secs(5))?;
    let early = servers.clone().find(|n| !holders.contains(n)).ok_or("all servers are holders")?;
    cluster.start(Place::Cs(early));
    for _ in 0..60 {
        cluster.run_for(Duration::from_millis(100))?;
        if cluster
            .mds
            .iter()
            .filter_map(|host| cluster.world.node::<MdsNode>(*host))
            .any(MdsNode::has_relayed_shard)
        {
            return Err("a shard has taken a relay although every path works".into());
        }
    }
    servers.filter(|n| *n != early).for_each(|n| cluster.start(Place::Cs(n)));
    site.work_for(500)
}
