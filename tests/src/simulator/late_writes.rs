//! Scenarios in which a write reaches only some replicas, or a message arrives after its time. Random plans hit each of
//! these windows once in hundreds of runs. The seed chooses the delays and the variant.

use super::hosts::{create, mkdir};
use super::plan::Place::{Client, Cs, Mds};
use super::stage::{BLOCKS, SERVERS, Stage};
use client::{Call, WriteHow};
use shards::sim::{CrashKind, FaultOn, Weather};
use std::time::Duration;
use wire::ROOT;
use wire::mds_api::{LeaseMode, MdsRequest};

/// A write reaches the primary, and one secondary or none. Its client dies, and the primary dies or is cut off. The
/// others go on, in half of the runs with a newer write of the same block, and then the primary returns.
pub fn primary_fails_amid_a_write(seed: u64) -> Result<(), String> {
    let mut stage = Stage::with_one_chunk(seed)?;
    let [primary, first, second] = stage.replicas()?.map(Cs);
    stage.hand_to_client(LeaseMode::Write)?;
    // It connects the client. Then the block leaves the tails.
    stage.write(0..1, 1)?;
    stage.wait_ms(500)?;
    stage.cut(primary, [&[first, second][..], &[first], &[second]][seed as usize % 3].to_vec());
    stage.begin_write(0..1, 2)?;
    stage.cluster.crash(Client(0), CrashKind::Process);
    match seed / 3 % 2 {
        0 => _ = stage.cluster.crash(primary, CrashKind::Power),
        _ => stage.isolate(primary),
    }
    stage.open(stage.cluster.admin, LeaseMode::Write)?;
    stage.write(BLOCKS - 1..BLOCKS, 3)?;
    if seed / 6 % 2 == 1 {
        stage.write(0..1, 3)?;
    }
    stage.decide(2)?;
    stage.finish()
}

/// A host without a lease reads a block whose write has reached only the primary, which then loses power.
pub fn read_meets_an_uncommitted_write(seed: u64) -> Result<(), String> {
    let mut stage = Stage::with_one_chunk(seed)?;
    let [primary, first, second] = stage.replicas()?.map(Cs);
    let reader = stage.cluster.clients[1];
    stage.hand_to_client(LeaseMode::Write)?;
    stage.write(0..1, 1)?;
    stage.open(reader, LeaseMode::Look)?;
    stage.user = stage.cluster.clients[0];
    stage.cut(primary, [first, second]);
    stage.begin_write(0..1, 2)?;
    let seen = stage.try_read(reader);
    stage.cluster.crash(Client(0), CrashKind::Process);
    stage.cluster.crash(primary, CrashKind::Power);
    stage.open(stage.cluster.admin, LeaseMode::Write)?;
    if seen == Some(2) {
        stage.expected[0] = 2;
    }
    stage.decide(2)?;
    stage.finish()
}

/// The payload of a large write is held up between the secondaries until the same blocks have been written again.
pub fn chain_delivers_late(seed: u64) -> Result<(), String> {
    let mut stage = Stage::with_one_chunk(seed)?;
    let [_, first, second] = stage.replicas()?.map(Cs);
    stage.write(0..BLOCKS, 2)?;
    stage.cut(first, [second]);
    stage.write(0..BLOCKS, 3)?;
    stage.write(0..1, 4)?;
    stage.finish()
}

/// A secondary is away for a write, and while it catches up, a client overwrites the blocks that are being copied.
pub fn backfill_meets_writes(seed: u64) -> Result<(), String> {
    let mut stage = Stage::with_one_chunk(seed)?;
    let [primary, _, away] = stage.replicas()?;
    stage.cluster.crash(Cs(away), CrashKind::Process);
    stage.write(0..BLOCKS / 2, 2)?;
    stage.wait_ms(2500)?;
    stage.stall(primary, FaultOn::Read, "/data", 3);
    stage.cluster.start(Cs(away));
    await_backfill(&mut stage)?;
    (0..8).try_for_each(|block| stage.write(block..block + 1, 3))?;
    stage.finish()
}

fn await_backfill(stage: &mut Stage) -> Result<(), String> {
    for _ in 0..30_000 {
        if stage.cluster.fills_under_way().next().is_some() {
            return Ok(());
        }
        stage.wait_ms(1)?;
    }
    Err("no backfill begins".into())
}

/// A primary reports that a learner is complete, and the report is held up. It arrives when another primary has
/// written without that learner, and has begun to backfill it again.
pub fn backfill_is_reported_late(seed: u64) -> Result<(), String> {
    let mut stage = Stage::with_one_chunk(seed)?;
    let (name, value) = ("replicas".to_string(), "3:1".to_string());
    stage.cluster.ask(MdsRequest::SetPolicy { file: ROOT, name, value, recursive: true })?;
    let [primary, successor, learner] = stage.replicas()?;
    let metadata_servers = || (0..3).map(Mds);
    stage.cluster.crash(Cs(learner), CrashKind::Process);
    stage.write(0..BLOCKS, 2)?;
    stage.cluster.start(Cs(learner));
    await_backfill(&mut stage)?;
    stage.cut(Cs(primary), metadata_servers());
    stage.wait_ms(200)?;
    stage.cluster.crash(Cs(learner), CrashKind::Process);
    stage.isolate(Cs(primary));
    stage.cluster.crash(Cs(primary), CrashKind::Process);
    stage.write(0..BLOCKS, 3)?;
    let ip = stage.cluster.ip(Cs(learner));
    stage.cluster.world.set_weather(ip, Weather { bytes_per_us: 1, ..Weather::default() });
    stage.cluster.start(Cs(learner));
    await_backfill(&mut stage)?;
    stage.cluster.world.heal_all();
    // The blocks that are on their way never arrive.
    stage.cut(Cs(successor), [Cs(learner)]);
    stage.wait_ms(500)?;
    stage.cluster.crash(Cs(learner), CrashKind::Power);
    stage.cluster.world.set_weather(ip, Weather::default());
    stage.finish()
}

/// All chunk servers lose power while they append a write to their journals, several times.
pub fn power_fails_amid_journal_writes(seed: u64) -> Result<(), String> {
    let mut stage = Stage::with_one_chunk(seed)?;
    for byte in 2..5 {
        stage.hand_to_client(LeaseMode::Write)?;
        stage.write(1..2, byte)?;
        stage.wait_ms(200)?;
        (0..SERVERS).for_each(|n| stage.stall(n, FaultOn::Write, "/journal", 1));
        stage.begin_write(0..1, byte)?;
        (0..SERVERS).for_each(|n| _ = stage.cluster.crash(Cs(n), CrashKind::Power));
        // The client's repetition would cover what the journals have replayed.
        stage.cluster.crash(Client(0), CrashKind::Process);
        stage.cluster.start(Client(0));
        (0..SERVERS).for_each(|n| stage.cluster.start(Cs(n)));
        stage.open(stage.cluster.admin, LeaseMode::Write)?;
        stage.decide(byte)?;
        stage.cluster.become_whole()?;
        stage.cluster.replicas_are_equal()?;
    }
    stage.finish()
}

/// A client is cut off with a write on its way, and loses its lease. In half of the runs it dies, and the write arrives
/// after another host has read the block. In the others it returns after another host has written the block.
pub fn writer_is_heard_late(seed: u64) -> Result<(), String> {
    let mut stage = Stage::with_one_chunk(seed)?;
    stage.hand_to_client(LeaseMode::Write)?;
    stage.write(0..1, 1)?;
    stage.isolate(Client(0));
    stage.begin_write(0..1, 2)?;
    if seed % 2 == 1 {
        stage.cluster.crash(Client(0), CrashKind::Process);
        stage.open(stage.cluster.admin, LeaseMode::Read)?;
    } else {
        stage.open(stage.cluster.admin, LeaseMode::Write)?;
        stage.write(0..1, 3)?;
        stage.close(LeaseMode::Write)?;
        stage.cluster.world.heal_all();
        stage.wait_ms(5000)?;
        stage.cluster.crash(Client(0), CrashKind::Process);
        stage.open(stage.cluster.admin, LeaseMode::Read)?;
    }
    stage.verify()?;
    stage.finish()
}

/// A client has a block in its cache, and is cut off until another host has written the block.
pub fn reader_outlives_its_lease(seed: u64) -> Result<(), String> {
    let mut stage = Stage::with_one_chunk(seed)?;
    stage.hand_to_client(LeaseMode::Read)?;
    for _ in 0..3 {
        stage.verify()?;
        stage.wait_ms(100)?;
    }
    stage.isolate(Client(0));
    stage.open(stage.cluster.admin, LeaseMode::Write)?;
    stage.write(0..1, 2)?;
    match stage.try_read(stage.cluster.clients[0]) {
        Some(1) => Err("a client without a lease reads an overwritten block".into()),
        _ => stage.finish(),
    }
}

/// A client dies the moment that its sync of a file is answered.
pub fn client_dies_after_a_sync(seed: u64) -> Result<(), String> {
    let mut stage = Stage::with_one_chunk(seed)?;
    stage.hand_to_client(LeaseMode::Write)?;
    let (file, how) = (stage.file, WriteHow { may_wait: true, ..WriteHow::default() });
    (0..4).try_for_each(|block| stage.write_as(block..block + 1, 2, how))?;
    stage.cluster.client_does(stage.user, "sync", |done| Call::Sync { file, done })?;
    stage.cluster.crash(Client(0), CrashKind::Power);
    stage.open(stage.cluster.admin, LeaseMode::Read)?;
    stage.finish()
}

/// A client creates files in a row, and dies the moment that its sync of their directory is answered.
pub fn client_dies_after_a_sync_of_names(seed: u64) -> Result<(), String> {
    let Stage { mut cluster, .. } = Stage::with_all_chunks(seed)?;
    let client = cluster.clients[0];
    let parent = mkdir(&mut cluster, client, "row")?;
    let names = || (0..12 + seed % 8).map(|n| n.to_string());
    for name in names() {
        cluster.client_does(client, "create", |done| create(parent, name, true, done))?;
    }
    cluster.client_does(client, "sync", |done| Call::SyncNames { directory: parent, done })?;
    cluster.crash(Client(0), CrashKind::Power);
    names().try_for_each(|name| {
        cluster.admin("a synced name", |done| Call::Lookup { parent, name, done }).map(drop)
    })
}

/// The master carries out more changes of a client than it remembers, and fails before an answer has arrived.
pub fn answers_to_many_changes_are_lost(seed: u64) -> Result<(), String> {
    const CHANGES: usize = wire::mds_api::MOST_ANSWERS + 100;
    let mut stage = Stage::with_one_chunk(seed)?;
    stage.cluster.configure("mds.lease.timeout", 20_000)?;
    stage.wait_ms(1000)?;
    let master = stage.cluster.master().ok_or("no master")?;
    let [from, to] = [Mds(master), Client(0)].map(|place| stage.cluster.ip(place));
    stage.cluster.world.cut_one_way(from, to);
    let (tell, results) = std::sync::mpsc::channel();
    for name in (0..CHANGES).map(|n| format!("once-{n}")) {
        let (kind, target, tell) = (wire::mds_api::FileKind::Directory, String::new(), tell.clone());
        let done = Box::new(move |result| drop(tell.send(result)));
        let make = Call::Make { parent: ROOT, name, kind, mode: 0o755, uid: 0, gid: 0, target, done };
        stage.cluster.world.message::<client::ClientCore>(stage.cluster.clients[0], make);
    }
    stage.wait_ms(500)?;
    stage.cluster.restart_master()?;
    stage.cluster.world.heal_all();
    stage.wait_ms(10_000)?;
    match results.try_iter().filter(Result::is_ok).count() {
        CHANGES => stage.finish(),
        made => Err(format!("only {made} of {CHANGES} new directories were reported as made")),
    }
}

/// The answer to a change is lost with the master, and a host that has since been delegated the directory dies. The repetition
/// must not wait for that host, because later changes would displace its answer meanwhile.
pub fn repetition_meets_a_delegation(seed: u64) -> Result<(), String> {
    let Stage { mut cluster, .. } = Stage::with_all_chunks(seed)?;
    cluster.configure("mds.lease.timeout", 30_000)?;
    let (admin, holder) = (cluster.admin, cluster.clients[0]);
    let parent = mkdir(&mut cluster, admin, "shared")?;
    cluster.run_for(Duration::from_secs(1))?;
    let master = cluster.master().ok_or("no master")?;
    let (from, to) = (cluster.ip(Mds(master)), cluster.admin_ip());
    cluster.world.cut_one_way(from, to);
    let (tell, result) = std::sync::mpsc::channel();
    let (kind, name, target) = (wire::mds_api::FileKind::Directory, "once".into(), String::new());
    let done = Box::new(move |result| drop(tell.send(result)));
    let make = Call::Make { parent, name, kind, mode: 0o755, uid: 0, gid: 0, target, done };
    cluster.world.message::<client::ClientCore>(admin, make);
    cluster.run_for(Duration::from_millis(50))?;
    let request = MdsRequest::Delegate { client: Default::default(), directory: parent, files: 1 };
    cluster.client_does(holder, "delegate", |done| Call::Mds { request, done })?;
    // After the crash of a process, its kernel would still deliver the answer.
    for place in [Client(0), Mds(master)] {
        cluster.crash(place, CrashKind::Power);
    }
    cluster.start(Mds(master));
    cluster.world.heal_all();
    cluster.run_for(Duration::from_secs(10))?;
    match result.try_recv() {
        Ok(made) => made.map(drop).map_err(|why| format!("the repetition has failed: {why}")),
        Err(_) => Err("the repetition of a change that was carried out waits".into()),
    }
}
