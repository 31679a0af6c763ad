//! Metadata servers on disks that hang, decay or are full (the faults of a plan leave their disks alone), one that dies,
//! one that dies while another is removed, and a cluster that begins to encrypt. A chunk server whose disk loses writes
//! and that dies.

use super::Options;
use super::cluster::Cluster;
use super::plan::{DiskKind, Place, Plan};
use super::steady::open_alone;
use super::workload::CHUNK_BYTES;
use client::{Call, WriteHow};
use mds::MdsNode;
use shards::Buf;
use shards::sim::{CrashKind, FaultEffect, FaultOn, FaultRule};
use std::time::Duration;
use tracing_subscriber::filter::LevelFilter;
use wire::mds_api::{AttrChange, LeaseMode, MdsReply, MdsRequest};
use wire::{ClientId, FeatureLevel, LeaseId, ROOT};

/// More log entries than the simulator's metadata servers keep, and than a server may lag behind unnoticed.
const MANY: usize = 1000;

/// A cluster at rest, and which of its three metadata servers is the master.
pub(super) fn at_rest() -> Result<(Cluster, usize), String> {
    at_rest_with(1)
}

/// As [`at_rest`], with the delays of another seed.
pub(super) fn at_rest_with(seed: u64) -> Result<(Cluster, usize), String> {
    at_rest_at_level(seed, FeatureLevel::NEWEST)
}

/// As [`at_rest_with`], in a cluster that stays at this feature level.
pub(super) fn at_rest_at_level(seed: u64, level: FeatureLevel) -> Result<(Cluster, usize), String> {
    // Only `simulator --trace` shows the servers' logs.
    let options = Options { trace: LevelFilter::current() != LevelFilter::OFF, ..Options::default() };
    bring_to_rest(seed, &options, level, 1)
}

pub(super) fn at_rest_with_shards(seed: u64, level: FeatureLevel, shards: u16) -> Result<Cluster, String> {
    Ok(bring_to_rest(seed, &Options::default(), level, shards)?.0)
}

pub(super) fn at_rest_in(seed: u64, options: &Options) -> Result<(Cluster, usize), String> {
    bring_to_rest(seed, options, FeatureLevel::NEWEST, 1)
}

fn bring_to_rest(
    seed: u64,
    options: &Options,
    level: FeatureLevel,
    shards: u16,
) -> Result<(Cluster, usize), String> {
    let mut shape = Plan::of_seed(1, options.chaos).shape;
    (shape.mds, shape.cs, shape.shards, shape.files) = (3, 3, shards, 1);
    (shape.disks, shape.bad_disk, shape.drift_ppm) = (DiskKind::Ssd, None, 0);
    let mut cluster = Cluster::new(seed, &shape, options);
    cluster.upgrade.cluster_info.level = level;
    open_alone(&mut cluster)?;
    let leads = |n: &usize| cluster.world.node::<MdsNode>(cluster.mds[*n]).is_some_and(MdsNode::is_master);
    let master = (0..3).find(leads).ok_or("there is no master")?;
    Ok((cluster, master))
}

/// One more entry in the log of the metadata servers, and none in the event log.
fn change(cluster: &mut Cluster) -> Result<(), String> {
    let (name, value) = ("replicas".to_string(), "3:2".to_string());
    cluster.ask(MdsRequest::SetPolicy { file: ROOT, name, value, recursive: false }).map(drop)
}

/// The master's disk hangs, and reports no error: another server takes over. Returns what it then has in the event log.
pub fn disk_of_master_hangs() -> Result<Vec<String>, String> {
    let (mut cluster, master) = at_rest()?;
    (0..MANY).try_for_each(|_| change(&mut cluster))?;
    cluster.run_for(Duration::from_secs(3))?;
    let known = cluster.events()?.len();
    let hangs = FaultEffect::Stall(Duration::from_secs(3600));
    let host = cluster.mds[master];
    cluster.world.disk(host).fault(FaultRule::next(FaultOn::Any, "", hangs).times(u32::MAX));
    change(&mut cluster)?;
    cluster.run_for(Duration::from_secs(3))?;
    Ok(cluster.events()?.split_off(known))
}

/// Each write to the journal of the master takes a second, and those of the others are fast: another server takes over.
pub fn disk_of_master_is_slow() -> Result<(), String> {
    let (mut cluster, master) = at_rest()?;
    let (host, slow) = (cluster.mds[master], FaultEffect::Stall(Duration::from_secs(1)));
    cluster.world.disk(host).fault(FaultRule::next(FaultOn::Write, "raft-journal", slow).times(u32::MAX));
    (0..20).try_for_each(|_| change(&mut cluster))?;
    match cluster.world.node::<MdsNode>(host).is_some_and(MdsNode::is_master) {
        true => Err("it is still the master".into()),
        false => Ok(()),
    }
}

/// The master's snapshots are damaged, and a server that was away needs one.
pub fn snapshots_decay() -> Result<(), String> {
    let (mut cluster, master) = at_rest()?;
    let away = Place::Mds((master + 1) % 3);
    cluster.crash(away, CrashKind::Process);
    (0..MANY).try_for_each(|_| change(&mut cluster))?;
    let host = cluster.mds[master];
    for file in 0..3 {
        // In the list of its members.
        cluster.world.disk(host).flip_bit(&format!("snapshot-{file}"), 4110, 0);
    }
    cluster.start(away);
    cluster.same_state_everywhere()
}

/// A server that was away stores the master's snapshot slowly, and is sent it again meanwhile, as their line breaks.
pub fn snapshot_arrives_twice() -> Result<(), String> {
    let (mut cluster, master) = at_rest()?;
    let n = (master + 1) % 3;
    let (away, host) = (Place::Mds(n), cluster.mds[n]);
    cluster.crash(away, CrashKind::Process);
    (0..MANY).try_for_each(|_| change(&mut cluster))?;
    let slow = FaultEffect::Stall(Duration::from_secs(3));
    cluster.world.disk(host).fault(FaultRule::next(FaultOn::Sync, "snapshot", slow));
    cluster.start(away);
    cluster.run_for(Duration::from_secs(1))?;
    let ends = (cluster.ip(Place::Mds(master)), cluster.ip(away));
    cluster.world.reset_links(ends.0, ends.1);
    cluster.run_for(Duration::from_secs(1))?;
    change(&mut cluster)?;
    cluster.same_state_everywhere()
}

/// No metadata server can write snapshots, or `one_died`, and one of the others can't. Before the journals are full they
/// accept nothing but deletions, and all when there is room again.
pub fn disks_are_full(one_died: bool) -> Result<(), String> {
    let (mut cluster, master) = at_rest()?;
    let (client, file, name) = (ClientId(0), ROOT, "user.long".to_string());
    let long = MdsRequest::SetXattr {
        client,
        file,
        name: name.clone(),
        value: vec![1; 4000],
        create_only: false,
        replace_only: false,
    };
    let mut full = cluster.mds.clone();
    let other = Place::Mds((master + 1) % 3);
    if one_died {
        cluster.crash(other, CrashKind::Process);
        cluster.run_for(Duration::from_secs(15))?;
        full = vec![cluster.mds[(master + 2) % 3]];
    }
    for host in &full {
        let no_space = FaultRule::next(FaultOn::Write, "snapshot", FaultEffect::NoSpace).times(u32::MAX);
        cluster.world.disk(*host).fault(no_space);
    }
    for request in [long.clone(), MdsRequest::SetAttr { client, file, change: AttrChange::default() }] {
        let mut ask = || {
            cluster.run_for(Duration::from_millis(200))?;
            cluster.ask(request.clone()).map(drop)
        };
        let refused = (0..1000).find_map(|_| ask().err()).ok_or("nothing is refused")?;
        if !refused.contains("disks of the metadata servers are full") {
            return Err(refused);
        }
    }
    if one_died {
        // It is back, and away for a moment.
        cluster.start(other);
        cluster.run_for(Duration::from_secs(5))?;
        cluster.crash(other, CrashKind::Process);
        cluster.run_for(Duration::from_secs(1))?;
        cluster.ask(long.clone())?;
        cluster.run_for(Duration::from_secs(15))?;
    }
    cluster.ask(MdsRequest::Open { client, file, mode: LeaseMode::Look, reclaim: LeaseId(0) })?;
    match cluster.ask(MdsRequest::Delegate { client, directory: ROOT, files: 1 })? {
        MdsReply::Delegated(delegated) if delegated.files == 0 => {}
        other => return Err(format!("it gets new files: {other:?}")),
    }
    cluster.ask(MdsRequest::RemoveXattr { client, file, name })?;
    full.into_iter().for_each(|host| cluster.world.disk(host).clear_faults());
    cluster.run_for(Duration::from_secs(10))?;
    cluster.ask(long).map(drop)
}

/// One that is not the master dies. Returns the event log of a quarter of a minute later.
pub fn one_dies() -> Result<Vec<String>, String> {
    let (mut cluster, master) = at_rest()?;
    cluster.crash(Place::Mds((master + 1) % 3), CrashKind::Process);
    cluster.run_for(Duration::from_secs(15))?;
    cluster.events()
}

fn remove(cluster: &mut Cluster, mds: usize) -> Result<(), String> {
    cluster.leaving.insert(mds);
    cluster.ask(MdsRequest::RemoveMds { id: cluster.peers[mds].id }).map(drop)
}

/// Of three metadata servers one is removed, and another one dies before raft has let the first one go.
pub fn removed_one_is_needed() -> Result<(), String> {
    let (mut cluster, master) = at_rest()?;
    let (removed, dies) = ((master + 1) % 3, (master + 2) % 3);
    remove(&mut cluster, removed)?;
    cluster.crash(Place::Mds(dies), CrashKind::Process);
    cluster.run_for(Duration::from_secs(2))?;
    change(&mut cluster)
}

/// Of three metadata servers two are removed, and are gone for good. Then the last one starts anew.
pub fn last_one_restarts() -> Result<(), String> {
    let (mut cluster, master) = at_rest()?;
    for removed in [(master + 1) % 3, (master + 2) % 3] {
        remove(&mut cluster, removed)?;
        cluster.run_for(Duration::from_secs(8))?;
        cluster.crash(Place::Mds(removed), CrashKind::Process);
    }
    cluster.crash(Place::Mds(master), CrashKind::Process);
    cluster.start(Place::Mds(master));
    change(&mut cluster)
}

/// The master is removed, which leaves one server, and that one's disk stalls just when it is to take over.
pub fn last_one_stalls() -> Result<(), String> {
    let (mut cluster, master) = at_rest()?;
    remove(&mut cluster, (master + 1) % 3)?;
    cluster.run_for(Duration::from_secs(8))?;
    // It stores the removal, and then its vote.
    let stall = FaultRule::next(FaultOn::Write, "raft-journal", FaultEffect::Stall(Duration::from_secs(12)));
    cluster.world.disk(cluster.mds[(master + 2) % 3]).fault(stall.skipping(1));
    remove(&mut cluster, master)?;
    cluster.run_for(Duration::from_secs(15))?;
    change(&mut cluster)
}

/// The disk of a chunk server loses what is written to each chunk of a file, and then the server dies. When it is back,
/// the file must be what was written.
pub fn last_writes_are_lost(server: usize) -> Result<(), String> {
    let (mut cluster, _) = at_rest()?;
    let (host, file) = (cluster.cs[server].hosts[0], cluster.workload().files[0]);
    let lost = FaultRule::next(FaultOn::Write, "/data", FaultEffect::Lost).times(u32::MAX);
    cluster.world.disk(host).fault(lost);
    let written = Buf::from_slice(&vec![7; CHUNK_BYTES as usize]);
    let offsets = [0, CHUNK_BYTES, 2 * CHUNK_BYTES];
    for offset in offsets {
        let (data, how) = (written.clone(), WriteHow::default());
        cluster.admin("write", |done| Call::Write { file, offset, data, how, done })?;
    }
    cluster.crash(Place::Cs(server), CrashKind::Process);
    cluster.world.disk(host).clear_faults();
    cluster.start(Place::Cs(server));
    // While it is away, another one would take its place.
    cluster.run_for(Duration::from_secs(2))?;
    for offset in offsets {
        let len = CHUNK_BYTES as usize;
        let read = cluster.admin("read", |done| Call::Read { file, offset, len, done })?;
        if read[..] != written[..] {
            return Err(format!("what was written at {offset} is not there"));
        }
    }
    Ok(())
}

/// Encryption is switched on when the cluster has been at rest for so long. Returns what is then in the event log.
pub fn begins_to_encrypt(rest: Duration) -> Result<Vec<String>, String> {
    let (mut cluster, _) = at_rest()?;
    cluster.run_for(rest)?;
    let known = cluster.events()?.len();
    cluster.ask(MdsRequest::SetConfig { key: "net.encrypt".into(), value: "on".into() })?;
    cluster.run_for(Duration::from_secs(3))?;
    Ok(cluster.events()?.split_off(known))
}
