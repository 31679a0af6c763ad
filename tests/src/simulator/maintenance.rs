//! Hosts in maintenance: as a fault of plans, and as a scenario that checks that nothing is rebuilt.

use super::cluster::Cluster;
use super::hosts::quiet;
use super::plan::{Fault, Place, Shape, What};
use super::workload::CHUNK_BYTES;
use client::{Call, WriteHow};
use mds::state::{State, queries};
use shards::Buf;
use shards::sim::{CrashKind, Rng};
use std::time::Duration;
use wire::mds_api::{
    AttrChange, CsStatus, HostMaintenance, HostReply, HostRequest, LeaseMode, MaintenanceRequest, MdsReply,
    MdsRequest,
};
use wire::{ClientId, FileId};

/// One of so many plans has a maintenance.
const PLANS: u64 = 5;

/// A host enters maintenance, and is mostly shut down, ready or not. The maintenance may expire before it is back. From
/// numbers of its own, so that all else in a plan stays what it was.
pub(super) fn faults(seed: u64, shape: &Shape, chaos: Duration) -> Vec<Fault> {
    let mut rng = Rng::new(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) ^ 0x6d61_696e);
    if !rng.one_in(PLANS) {
        return Vec::new();
    }
    let ms = Duration::from_millis;
    let (cs, at) = (rng.below(shape.cs as u64) as usize, ms(rng.below(chaos.as_millis() as u64 / 2)));
    let mut faults = vec![Fault { at, lasts: ms(rng.between(1000, 10_000)), what: What::Maintenance(cs) }];
    if !rng.one_in(4) {
        let at = at + ms(rng.below(chaos.as_millis() as u64 / 10));
        faults.push(Fault { at, lasts: ms(rng.between(500, 8000)), what: What::Kill(Place::Cs(cs)) });
    }
    faults
}

fn start(cs: usize, lasts: Duration) -> MdsRequest {
    let (host, duration_s) = (format!("host{}", cs + 1), lasts.as_secs().max(1));
    MdsRequest::Maintenance(Box::new(MaintenanceRequest::Start {
        host,
        mds: Vec::new(),
        duration_s,
        force: false,
    }))
}

impl Cluster {
    pub(super) fn start_maintenance(&mut self, cs: usize, lasts: Duration) {
        self.order("maintenance start", start(cs, lasts));
    }

    fn hosts_in_maintenance(&mut self) -> Result<Vec<HostMaintenance>, String> {
        match self.ask(MdsRequest::Maintenance(Box::new(MaintenanceRequest::List)))? {
            MdsReply::Maintenance(hosts) => Ok(hosts),
            other => Err(format!("maintenance list: {other:?}")),
        }
    }

    pub(super) fn stop_maintenance(&mut self) -> Result<(), String> {
        let has_any = self.newest_state().is_none_or(|state| !state.cluster().maintenance().is_empty());
        if has_any {
            for HostMaintenance { host, .. } in self.hosts_in_maintenance()? {
                // It is refused if it has just expired.
                let _ = self
                    .ask(MdsRequest::Maintenance(Box::new(MaintenanceRequest::Stop { host, force: true })));
            }
        }
        Ok(())
    }
}

/// A host is down for twice `mds.wd.offline_tout`, and the master changes. Writes go on, and its replicas only catch up.
pub fn host_is_in_maintenance(seed: u64) -> Result<(), String> {
    let mut cluster = quiet(seed)?;
    cluster.configure("mds.balance.margin", 0)?;
    let (file, how) = (cluster.workload().files[0], WriteHow::default());
    let write = |cluster: &mut Cluster, value: u8| {
        (0..2).try_for_each(|chunk| {
            let (offset, data) = (chunk * CHUNK_BYTES, Buf::from_slice(&[value; 8192]));
            cluster.admin("write", |done| Call::Write { file, offset, data, how, done })
        })
    };
    write(&mut cluster, 1)?;
    let servers = |cluster: &mut Cluster| {
        let mut all = Vec::new();
        for map in cluster.maps()? {
            all.extend(map.grant.replicas.iter().map(|replica| (map.chunk, replica.cs)));
        }
        all.sort_unstable();
        Ok::<_, String>(all)
    };
    let before = servers(&mut cluster)?;
    let id = before[seed as usize % 3].1;
    let cs = cluster.cs.iter().position(|cs| cs.id == id).ok_or("an unknown server")?;
    cluster.ask(start(cs, Duration::from_secs(3600)))?;
    while !cluster.hosts_in_maintenance()?.iter().all(|host| host.is_ready) {
        cluster.run_for(Duration::from_millis(100))?;
    }
    cluster.crash(Place::Cs(cs), CrashKind::Power);
    write(&mut cluster, 2)?;
    if seed.is_multiple_of(2) {
        cluster.restart_master()?;
    }
    cluster.run_for(Duration::from_secs(14))?;
    if cluster.stat()?.cs.iter().any(|cs| cs.status == CsStatus::Offline) {
        return Err("a server in maintenance has gone offline".into());
    }
    cluster.start(Place::Cs(cs));
    cluster.until("the host to return", Duration::from_secs(30), |stat| {
        stat.cs.iter().all(|cs| cs.status == CsStatus::Active)
    })?;
    cluster.stop_maintenance()?;
    cluster.become_whole()?;
    match servers(&mut cluster)? {
        after if after == before => cluster.replicas_are_equal(),
        after => Err(format!("replicas were rebuilt during a maintenance: {before:?} have become {after:?}")),
    }
}

/// Of three hosts, one runs in maintenance and another dies. Writes go on: to old chunks, to those that were made without
/// the first host, and to new ones.
pub fn host_in_maintenance_is_needed(seed: u64) -> Result<(), String> {
    let mut cluster = super::mds_disks::at_rest_with(seed)?.0;
    let (file, how) = (cluster.workload().files[0], WriteHow::default());
    let write = |cluster: &mut Cluster, chunks: &[u64]| {
        chunks.iter().try_for_each(|chunk| {
            let (offset, data) = (chunk * CHUNK_BYTES, Buf::from_slice(&[7; 8192]));
            cluster.admin("write", |done| Call::Write { file, offset, data, how, done })
        })
    };
    write(&mut cluster, &[0])?;
    cluster.ask(start(0, Duration::from_secs(3600)))?;
    write(&mut cluster, &[100])?;
    cluster.crash(Place::Cs(1), CrashKind::Power);
    write(&mut cluster, &[200, 100, 0])?;
    cluster.start(Place::Cs(1));
    cluster.stop_maintenance()?;
    cluster.become_whole()?;
    cluster.replicas_are_equal()
}

/// Three hosts ask again and again whether they may restart, as in an upgrade of all at once. Each does so some time after
/// its grant, and no write waits for a server.
pub fn hosts_take_turns_to_stop(seed: u64) -> Result<(), String> {
    let mut cluster = super::mds_disks::at_rest_with(seed)?.0;
    let (file, how) = (cluster.workload().files[0], WriteHow::default());
    let write = |cluster: &mut Cluster, value: u8| {
        let data = Buf::from_slice(&[value; 8192]);
        cluster.admin("write", |done| Call::Write { file, offset: 0, data, how, done })
    };
    write(&mut cluster, 0)?;
    let mut waiting: Vec<usize> = (0..3).map(|n| (n + seed as usize) % 3).collect();
    for round in 1..=100 {
        let mut granted = Vec::new();
        for &n in &waiting {
            let (host, cs) = (format!("host{}", n + 1), vec![cluster.cs[n].id]);
            let reply = cluster.ask(HostRequest::MayStop { host, cs, mds: Vec::new() }.into())?;
            if reply == MdsReply::Hosts(Box::new(HostReply::Risks(Vec::new()))) {
                granted.push(n);
            }
        }
        let pause = Duration::from_millis(cluster.world.rng().between(0, 3000));
        cluster.run_for(pause)?;
        granted.iter().for_each(|n| _ = cluster.crash(Place::Cs(*n), CrashKind::Process));
        write(&mut cluster, round).map_err(|why| format!("servers {granted:?} were let stop: {why}"))?;
        granted.iter().for_each(|n| cluster.start(Place::Cs(*n)));
        waiting.retain(|n| !granted.contains(n));
        if waiting.is_empty() {
            cluster.become_whole()?;
            return cluster.replicas_are_equal();
        }
    }
    Err(format!("servers {waiting:?} were never let stop"))
}

/// The checks of `maintenance` and `rm-cs -f` on a server with more chunks than a tick has time for, and its removal. Then
/// the file with these chunks is truncated.
pub fn large_server_is_dropped(seed: u64) -> Result<(), String> {
    const CHUNKS: u64 = 8401;
    let mut cluster = super::mds_disks::at_rest_with(seed)?.0;
    let (file, cs, client) = (cluster.workload().files[0], cluster.cs[0].id, ClientId(0));
    let writer = cluster
        .newest_state()
        .and_then(|state| state.namespace().leases_of_file(file).first().map(|l| (l.client, l.id)));
    let (writer, lease) = writer.ok_or("the file is not open")?;
    for first in (1..CHUNKS as u32).step_by(400) {
        cluster.ask(MdsRequest::Allocate { client: writer, file, lease, first, count: 400 })?;
        cluster.run_for(Duration::from_millis(200))?;
    }
    cluster.admin("reserve", |done| Call::Reserve { file, offset: 0, len: CHUNKS * CHUNK_BYTES, done })?;
    cluster.admin("close", |done| Call::Close { file, mode: LeaseMode::Write, done })?;
    cluster.run_for(Duration::from_millis(300))?;
    // Shared chunks take longer to check.
    cluster.ask(MdsRequest::Clone { client, file, parent: wire::ROOT, name: "large".into() })?;
    cluster.crash(Place::Cs(1), CrashKind::Process);
    cluster.run_for(Duration::from_millis(100))?;
    match cluster.ask(start(0, Duration::from_secs(60))) {
        Err(why) if why.contains(&format!("{CHUNKS} chunks would have too few replicas")) => {}
        other => return Err(format!("a maintenance beside a server that is down: {other:?}")),
    }
    cluster.start(Place::Cs(1));
    cluster.until("the server to return", Duration::from_secs(30), |stat| {
        stat.cs.iter().all(|cs| cs.status == CsStatus::Active)
    })?;
    cluster.run_for(Duration::from_secs(2))?;
    cluster.remove_cs(0, true);
    let (until, mut counts) = (cluster.world.now().after(Duration::from_secs(20)), vec![CHUNKS]);
    while cluster
        .newest_state()
        .is_none_or(|state| state.cluster().cs(cs).is_some_and(|record| !record.dropped))
    {
        let count = cluster.newest_state().map(|state| state.chunks().replica_count(cs));
        if count.is_some_and(|count| Some(&count) != counts.last()) {
            counts.extend(count);
            if seed.is_multiple_of(2) && counts.len() == 2 {
                cluster.restart_master()?;
            }
        }
        if cluster.world.now() > until {
            return Err(format!("the server is not dropped: it has had {counts:?} replicas"));
        }
        cluster.step()?;
    }
    let has_others = |state: &State| queries::all_chunks(state).all(|view| view.in_sync().count() == 2);
    if counts.len() < 2 || !cluster.newest_state().is_some_and(has_others) {
        return Err(format!("the server was dropped in one entry, or other replicas with it: {counts:?}"));
    }
    large_file_is_truncated(&mut cluster, file, seed.is_multiple_of(2))
}

fn large_file_is_truncated(cluster: &mut Cluster, file: FileId, changes_master: bool) -> Result<(), String> {
    cluster.admin("open", |done| Call::Open { file, mode: LeaseMode::Write, done })?;
    let change = AttrChange { size_bytes: Some(CHUNK_BYTES), ..AttrChange::default() };
    cluster.order("truncate", MdsRequest::SetAttr { client: ClientId(0), file, change });
    let (until, mut counts) = (cluster.world.now().after(Duration::from_secs(20)), Vec::new());
    while counts.last() != Some(&1) && cluster.world.now() < until {
        let count = cluster.newest_state().map(|state| state.namespace().chunk_count_of(file));
        if count.is_some_and(|count| counts.last().is_none_or(|last| count < *last)) {
            counts.extend(count);
            if changes_master && counts.len() == 2 {
                cluster.restart_master()?;
            }
        }
        cluster.step()?;
    }
    match counts[..] {
        [_, _, .., 1] => Ok(()),
        _ => {
            Err(format!("the truncation was one entry, or has not ended: the file has had {counts:?} chunks"))
        }
    }
}
