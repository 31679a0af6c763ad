//! Every acknowledged write is in two failure domains: the check, and scenarios on hosts with unequal servers.

use super::cluster::{Cluster, REPLICAS};
use super::full_cluster::{Image, QUIET, WRITTEN, prepared_cluster, require, restart_master};
use super::placement::write;
use super::plan::Place;
use client::{Call, ClientCore, WriteHow};
use engine::acknowledged;
use shards::Buf;
use shards::sim::CrashKind;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::mpsc;
use std::time::Duration;
use wire::mds_api::MdsRequest;
use wire::{CsId, FeatureLevel, FileId, ROOT, Status};

const MINIMUM: usize = 2;
/// In one of so many plans with enough racks, these are the failure domains from the start.
const RACK_RUNS: u64 = 4;

pub(super) struct Domains {
    /// The host of each chunk server. Without it, each has its own.
    pub hosts: Vec<usize>,
    /// Of the servers that differ from the others.
    capacities: BTreeMap<usize, u64>,
    uses_racks: bool,
    /// The failure domain of each server, while writes are checked.
    checked: BTreeMap<CsId, usize>,
    leaving: BTreeSet<CsId>,
}

impl Domains {
    pub fn new() -> Domains {
        acknowledged::record(false); // An earlier run on this thread may have failed.
        let (capacities, checked, leaving) = Default::default();
        Domains { hosts: Vec::new(), capacities, uses_racks: false, checked, leaving }
    }

    pub fn host_of(&self, server: usize) -> usize {
        self.hosts.get(server).copied().unwrap_or(server)
    }

    pub fn capacity_of(&self, server: usize) -> Option<u64> {
        self.capacities.get(&server).copied()
    }

    pub fn set_capacity(&mut self, server: usize, bytes: u64) {
        self.capacities.insert(server, bytes);
    }

    pub fn check_writes(&self) -> Result<(), String> {
        for (chunk, servers) in acknowledged::take() {
            let domains: BTreeSet<_> = servers.iter().map(|cs| self.checked.get(cs)).collect();
            if domains.len() < MINIMUM {
                return Err(format!(
                    "a write to chunk {chunk} is acknowledged in one failure domain, on {servers:?}"
                ));
            }
        }
        Ok(())
    }

    pub fn stop_checking(&mut self) {
        acknowledged::record(false);
    }

    /// A cluster with fewer domains than replicas goes on while one of them is down.
    pub fn server_leaves(&mut self, cs: CsId) {
        self.leaving.insert(cs);
        let staying = self.checked.iter().filter(|(cs, _)| !self.leaving.contains(cs));
        if staying.map(|(_, domain)| domain).collect::<BTreeSet<_>>().len() < REPLICAS {
            self.stop_checking();
        }
    }
}

impl Cluster {
    /// Decides whether the files of a plan have `failure-domain=rack`.
    pub(super) fn choose_racks(&mut self, seed: u64) {
        let shape = &self.shape;
        self.domains.uses_racks = seed % RACK_RUNS == RACK_RUNS - 1
            && (REPLICAS..shape.cs).contains(&shape.racks)
            && shape.encoding.is_none()
            && !shape.has_sites
            && self.upgrade.cluster_info.level == FeatureLevel::NEWEST;
    }

    pub(super) fn set_up_racks(&mut self) -> Result<(), String> {
        if self.domains.uses_racks {
            let (name, value, racks) = ("failure-domain".into(), "rack".into(), self.shape.racks);
            self.ask(MdsRequest::SetPolicy { file: ROOT, name, value, recursive: true })?;
            self.check_domains(|_, server| server % racks);
        }
        Ok(())
    }

    fn check_domains(&mut self, domain_of: impl Fn(&Domains, usize) -> usize) {
        self.domains.checked =
            self.cs.iter().enumerate().map(|(n, cs)| (cs.id, domain_of(&self.domains, n))).collect();
        acknowledged::record(true);
    }

    fn servers_on(&self, host: usize) -> Vec<Place> {
        (0..self.cs.len()).filter(|n| self.domains.host_of(*n) == host).map(Place::Cs).collect()
    }

    pub(super) fn switch_off(&mut self, host: usize) {
        self.servers_on(host).into_iter().for_each(|server| _ = self.crash(server, CrashKind::Power));
    }

    pub(super) fn switch_on(&mut self, host: usize) {
        self.servers_on(host).into_iter().for_each(|server| self.start(server));
    }
}

/// `hosts`: that of each server. Those of host 0 hold 64 chunks of an [`Image`], and the others `small` ones.
fn cluster_on(seed: u64, hosts: &[usize], small: u64, level: FeatureLevel) -> Result<Cluster, String> {
    let mut cluster = prepared_cluster(seed, hosts.len(), |cluster| {
        cluster.upgrade.cluster_info.level = level;
        cluster.domains.hosts = hosts.to_vec();
        let others = (0..hosts.len()).filter(|n| hosts[*n] > 0);
        cluster.domains.capacities = others.map(|n| (n, (small + 1) * WRITTEN as u64)).collect();
    })?;
    // As on real disks, the margin of a small server is more than is written between two of its reports.
    cluster.configure("mds.alloc.fill_margin", if small < 64 { 20 } else { 5 })?;
    cluster.run_for(Duration::from_secs(1))?;
    Ok(cluster)
}

/// Writes what the first chunk of an image holds already. The answer comes on the channel.
fn begin_write(cluster: &mut Cluster, file: FileId) -> mpsc::Receiver<client::Result<()>> {
    let (tell, answer) = mpsc::channel();
    let (data, how) = (Buf::from_slice(&vec![1; WRITTEN]), WriteHow::default());
    let done = Box::new(move |result| _ = tell.send(result));
    cluster.world.message::<ClientCore>(cluster.admin, Call::Write { file, offset: 0, data, how, done });
    answer
}

/// A large host stands beside one or two small ones. Writes end when those are full, and the large one can be lost.
pub fn small_hosts_fill_up(seed: u64) -> Result<(), String> {
    let hosts = if seed % 3 == 0 { &[0, 0, 0, 1][..] } else { &[0, 0, 0, 1, 2] };
    let cluster = &mut cluster_on(seed, hosts, 16, FeatureLevel::NEWEST)?;
    cluster.check_domains(Domains::host_of);
    // With too small a margin, a server may also refuse a write that the large host has stored.
    let overflows = seed % 4 >= 2;
    if overflows {
        cluster.configure("mds.alloc.fill_margin", 5)?;
        let (name, value) = ("per-domain".into(), "2".into());
        cluster.ask(MdsRequest::SetPolicy { file: ROOT, name, value, recursive: false })?;
    }
    let mut image = Image::new(cluster, "image", 12)?;
    if seed % 2 == 0 {
        restart_master(cluster);
    }
    match image.grow(cluster, 30) {
        Err(why) if why.contains("too few failure domains") => {}
        Err(why) if overflows && why.contains(Status::NoSpace.text()) => {}
        Err(why) => return Err(why),
        Ok(()) => return Err("the small hosts hold more than fits".into()),
    }
    require(cluster.has_condition("NEW_DATA_REFUSED")?, "health does not say that new data is refused")?;
    write(cluster, image.file, 0, WRITTEN, 1)?;
    cluster.switch_off(0);
    cluster.run_for(QUIET)?;
    image.verify(cluster)
}

/// Two of three hosts fail in turn, so that chunks are left with enough replicas on one. Writes to them and to their
/// forks wait until either host is back.
pub fn one_host_is_left(seed: u64) -> Result<(), String> {
    let cluster = &mut cluster_on(seed, &[0, 0, 0, 1, 2], 64, FeatureLevel::NEWEST)?;
    cluster.check_domains(Domains::host_of);
    let image = Image::new(cluster, "image", 4)?;
    let file = if seed % 3 == 0 { cluster.open_clone(image.file, "clone")? } else { image.file };
    cluster.switch_off(2);
    cluster.run_for(QUIET)?;
    cluster.switch_off(1);
    let answer = begin_write(cluster, file);
    if seed % 4 == 2 {
        restart_master(cluster);
    }
    cluster.run_for(QUIET)?;
    require(answer.try_recv().is_err(), "a write does not wait for a second host")?;
    require(cluster.has_condition("CHUNKS_BLOCKED")?, "health does not say that writes wait")?;
    cluster.switch_on(1 + seed as usize % 2);
    cluster.run_for(QUIET)?;
    require(matches!(answer.try_recv(), Ok(Ok(()))), "a write still waits although two hosts are up")?;
    (1..=2).for_each(|host| cluster.switch_on(host));
    cluster.become_whole()?;
    image.verify(cluster)
}

/// One host takes writes with `replicas=3:2`, and so does one of two while the other is down.
pub fn hosts_are_fewer_than_replicas(seed: u64) -> Result<(), String> {
    let hosts = if seed % 3 == 0 { &[0, 0, 0][..] } else { &[0, 0, 1, 1] };
    let cluster = &mut cluster_on(seed, hosts, 64, FeatureLevel::NEWEST)?;
    let mut image = Image::new(cluster, "image", 8)?;
    require(cluster.has_condition("POLICY_UNSATISFIABLE")?, "health does not say that hosts are too few")?;
    match seed % 3 {
        0 => _ = cluster.crash(Place::Cs(0), CrashKind::Power),
        n => cluster.switch_off(n as usize - 1),
    }
    (0..8).try_for_each(|nth| write(cluster, image.file, nth << 21, WRITTEN, nth as u8 + 1))?;
    image.grow(cluster, 4)?;
    cluster.run_for(QUIET)?;
    require(!cluster.has_condition("CHUNKS_BLOCKED")?, "chunks wait for the host that is down")?;
    image.verify(cluster)
}

/// The last release has filled the small hosts, or has not. Raising the level stops no write, and turns the rule on if
/// they have room.
pub fn upgrade_meets_full_hosts(seed: u64) -> Result<(), String> {
    let cluster = &mut cluster_on(seed, &[0, 0, 0, 1, 2], 16, FeatureLevel::OLDEST)?;
    let is_full = seed % 2 == 1;
    let mut image = Image::new(cluster, "image", if is_full { 40 } else { 4 })?;
    cluster.ask(MdsRequest::Finalize { level: FeatureLevel::NEWEST })?;
    image.grow(cluster, 4)?;
    require(cluster.has_condition("DOMAINS_NOT_STRICT")? == is_full, "health is wrong about the rule")?;
    cluster.configure("mds.alloc.strict_domains", 1)?;
    let last = if is_full { 43 } else { 7 };
    write(cluster, image.file, last << 21, WRITTEN, last as u8 + 1)?;
    require(image.grow(cluster, 4).is_err() == is_full, "new chunks don't follow the rule")?;
    image.verify(cluster)
}
