//! Scenarios in which the host of a writer is fenced. Once the fence is complete, no write of that host may take effect.
//! The same holds once another client has opened a file whose lease has expired.

use super::plan::Place::{Client, Cs, Mds};
use super::stage::Stage;
use client::{Call, ClientCore};
use shards::sim::CrashKind;
use std::time::Duration;
use wire::Status;
use wire::mds_api::{FenceRequest, LeaseMode, MdsReply};

/// The host of the first client.
const HOST: &str = "client1";

/// The first client writes. Its leases would outlast the scenario, and chunk servers go on for ten seconds without a master.
fn stage_with_writer(seed: u64) -> Result<Stage, String> {
    let mut stage = Stage::with_one_chunk(seed)?;
    stage.cluster.configure("mds.lease.timeout", 20_000)?;
    // A new replica set would keep the old primary out by itself.
    stage.cluster.configure("mds.wd.offline_tout", 60_000)?;
    stage.hand_to_client(LeaseMode::Write)?;
    stage.wait_ms(1000)?;
    stage.write(0..1, 1)?;
    Ok(stage)
}

fn begin_fence(stage: &mut Stage) -> Result<(), String> {
    stage
        .cluster
        .ask(FenceRequest::Fence { host: HOST.into(), by: "admin".into(), force: false }.into())
        .map(drop)
}

fn await_fence(stage: &mut Stage, within_ms: u64) -> Result<(), String> {
    for _ in 0..within_ms / 100 {
        if let MdsReply::KnownHosts(hosts) = stage.cluster.ask(FenceRequest::List.into())?
            && hosts.iter().any(|known| known.fence.as_ref().is_some_and(|fence| fence.is_complete))
        {
            return Ok(());
        }
        stage.wait_ms(100)?;
    }
    Err(format!("the fence is not complete after {within_ms} ms"))
}

fn unfence(stage: &mut Stage) -> Result<(), String> {
    stage.cluster.ask(FenceRequest::Unfence { host: HOST.into(), by: "admin".into() }.into()).map(drop)
}

/// Only a reader comes, because the lease of a writer would keep the old one out by itself.
fn finish_unchanged(mut stage: Stage) -> Result<(), String> {
    stage.cluster.world.heal_all();
    stage.wait_ms(5000)?;
    stage.open(stage.cluster.admin, LeaseMode::Read)?;
    stage.finish()
}

/// The writer and its primary reach no metadata server. In some runs the master changes during the fence, and in some the
/// host is unfenced before it has heard of anything.
pub fn fenced_with_its_primary(seed: u64) -> Result<(), String> {
    let mut stage = stage_with_writer(seed)?;
    let primary = Cs(stage.replicas()?[0]);
    stage.cut(Client(0), (0..3).map(Mds));
    stage.cut(primary, (0..3).map(Mds));
    stage.wait_ms([6000, 0, 2000][seed as usize % 3])?;
    begin_fence(&mut stage)?;
    if seed % 2 == 0 {
        stage.cluster.restart_master()?;
    }
    await_fence(&mut stage, 15_000)?;
    stage.begin_write(0..1, 2)?;
    if seed / 6 % 2 == 1 {
        unfence(&mut stage)?;
    }
    finish_unchanged(stage)
}

/// The master stands still while its successor fences the writer. It wakes up where only the primary reaches it.
pub fn deposed_master_wakes_up(seed: u64) -> Result<(), String> {
    let mut stage = stage_with_writer(seed)?;
    let primary = Cs(stage.replicas()?[0]);
    let master = stage.cluster.master().ok_or("no master")?;
    let others = || (0..3).filter(move |n| *n != master).map(Mds);
    let pause = Duration::from_millis(20_000 + seed % 12 * 400);
    let wakes_at = stage.cluster.world.now().after(pause);
    stage.cluster.pause(Mds(master), pause);
    stage.cut(Client(0), (0..3).map(Mds));
    stage.cut(primary, others());
    stage.cut(Mds(master), others());
    begin_fence(&mut stage)?;
    await_fence(&mut stage, 15_000)?;
    stage.cluster.run_for(wakes_at.since(stage.cluster.world.now()) + Duration::from_secs(1))?;
    stage.begin_write(0..1, 2)?;
    finish_unchanged(stage)
}

/// All hear of the fence, so it is complete at once. It outlasts restarts of the host and of the master.
pub fn fenced_host_returns(seed: u64) -> Result<(), String> {
    let mut stage = stage_with_writer(seed)?;
    begin_fence(&mut stage)?;
    await_fence(&mut stage, 500)?;
    if seed / 2 % 2 == 1 {
        stage.cluster.restart_master()?;
    }
    if seed % 2 == 1 {
        stage.cluster.crash(Client(0), CrashKind::Power);
        stage.cluster.start(Client(0));
    }
    stage.wait_ms(3000)?;
    let opened = stage.cluster.wait_for("open", Duration::from_millis(500), |world, done| {
        world
            .message::<ClientCore>(stage.user, Call::Open { file: stage.file, mode: LeaseMode::Write, done });
    })?;
    if opened.err().and_then(|why| why.status()) != Some(Status::HostFenced) {
        return Err("an open on a fenced host does not fail for that reason".into());
    }
    if stage.cluster.stat()?.clients.iter().any(|client| client.host == HOST) {
        return Err("a fenced host has a session".into());
    }
    unfence(&mut stage)?;
    let open = |done| Call::Open { file: stage.file, mode: LeaseMode::Write, done };
    stage.cluster.client_does(stage.user, "the first open after the fence", open)?;
    stage.write(0..1, 3)?;
    stage.finish()
}

/// Waits until the session of the first client has expired.
fn await_expiry(stage: &mut Stage) -> Result<(), String> {
    for _ in 0..300 {
        if stage.cluster.stat()?.clients.iter().all(|client| client.host != HOST) {
            return Ok(());
        }
        stage.wait_ms(100)?;
    }
    Err("the session does not expire".into())
}

/// A write is stuck on its way to the primary, which loses the master shortly before the writer's lease expires. The write
/// arrives when a reader has the file. In some runs the master changes in between.
pub fn lease_expires_unknown_to_primary(seed: u64) -> Result<(), String> {
    let mut stage = stage_with_writer(seed)?;
    let primary = Cs(stage.replicas()?[0]);
    let [writer_ip, primary_ip] = [Client(0), primary].map(|place| stage.cluster.ip(place));
    stage.cluster.world.speeds.tcp_patience = (Duration::from_secs(60), Duration::from_secs(90));
    stage.isolate(Client(0));
    stage.begin_write(0..1, 2)?;
    stage.cluster.crash(Client(0), CrashKind::Process);
    stage.wait_ms(17_500)?;
    stage.cut(primary, (0..3).map(Mds));
    await_expiry(&mut stage)?;
    if seed % 2 == 1 {
        stage.cluster.restart_master()?;
    }
    stage.open(stage.cluster.admin, LeaseMode::Read)?;
    stage.cluster.world.heal(writer_ip, primary_ip);
    stage.wait_ms(2500)?;
    stage.finish()
}

/// The writer fails alone, or together with a chunk server. Its file is free as soon as its session has expired.
pub fn lease_of_dead_host_expires(seed: u64) -> Result<(), String> {
    let mut stage = stage_with_writer(seed)?;
    stage.cluster.configure("mds.lease.timeout", 10_000)?;
    stage.wait_ms(15_000)?;
    stage.isolate(Client(0));
    if seed % 2 == 1 {
        let server = Cs(stage.replicas()?[seed as usize / 2 % 3]);
        stage.isolate(server);
    }
    stage.cluster.crash(Client(0), CrashKind::Power);
    await_expiry(&mut stage)?;
    let (file, admin) = (stage.file, stage.cluster.admin);
    let opened =
        stage.cluster.wait_for("the open after the expiry", Duration::from_millis(200), |world, done| {
            world.message::<ClientCore>(admin, Call::Open { file, mode: LeaseMode::Write, done });
        })?;
    opened.map_err(|why| why.to_string())?;
    stage.user = admin;
    stage.finish()
}
