//! The times that `what-if`, `stat` and `health` give for a rebuild come true. The disks are far slower than real ones,
//! so that megabytes stand for terabytes.

use super::Options;
use super::cluster::Cluster;
use super::plan::{DiskKind, NetKind, Place, Plan};
use super::steady::open_alone;
use super::workload::CHUNK_BYTES;
use client::{Call, WriteHow};
use engine::CsShard;
use mds::copy_time::{DiskRates, RateOrigin};
use shards::Buf;
use shards::sim::{CrashKind, HardDisk};
use std::collections::BTreeMap;
use std::time::Duration;
use wire::mds_api::{MdsReply, MdsRequest, WhatIfPage, WhatIfPlan, WhatIfReply, WhatIfRequest};

/// No time is too long or too short by more than this factor.
const MAX_ERROR: f64 = 2.0;
const SERVERS: usize = 5;
const CHUNKS: u64 = 120;
const LOOK_EVERY: Duration = Duration::from_millis(100);
const MAX_REBUILD: Duration = Duration::from_secs(300);

fn filled_cluster(seed: u64, is_flash: bool) -> Result<Cluster, String> {
    let options = Options::default();
    let mut shape = Plan::of_seed(1, options.chaos).shape;
    shape.mds = 3;
    shape.cs = SERVERS;
    shape.shards = 1;
    shape.files = 1;
    shape.disks = DiskKind::Ssd;
    shape.net = NetKind::Fast;
    shape.bad_disk = None;
    let mut cluster = Cluster::new(seed, &shape, &options);
    cluster.slow_after = Duration::from_secs(10);
    let file = open_alone(&mut cluster)?;
    cluster.configure("net.silence.timeout", wire::SILENCE_TIMEOUT.as_millis() as u64)?;
    cluster.configure("mds.wd.offline_tout", 3000)?;
    cluster.configure("mds.balance.margin", 0)?;
    for n in 0..SERVERS {
        cluster.crash(Place::Cs(n), CrashKind::Process);
        cluster.cs[n].incarnation += 1;
        let mut config = cluster.cs_config(n, 0);
        config.store.is_flash = Some(is_flash);
        config.store.cache = None;
        config.store.map_copy_path = None;
        config.store.map_cache_bytes = 1 << 20;
        cluster.world.start(cluster.cs[n].hosts[0], CsShard::new(config));
    }
    cluster.run_for(Duration::from_secs(5))?;
    if is_flash {
        // Each server must hold its part of the one file.
        cluster.set_property(file, wire::property::KEEP_TOGETHER, "off")?;
    }
    let data = Buf::from_slice(&vec![7; CHUNK_BYTES as usize]);
    for offset in (0..CHUNKS).map(|chunk| chunk * CHUNK_BYTES) {
        let data = data.clone();
        cluster.admin("write", |done| Call::Write { file, offset, data, how: WriteHow::default(), done })?;
    }
    cluster.run_for(Duration::from_secs(10))?; // Write-back ends.
    let is_on_ssd = |path: &str| path.ends_with("journal");
    for host in cluster.cs.iter().flat_map(|cs| &cs.hosts) {
        let disk = match is_flash {
            true => HardDisk::new(Duration::ZERO, 8, is_on_ssd),
            false => HardDisk::new(Duration::from_millis(16), 10, is_on_ssd),
        };
        cluster.world.set_hard_disk(*host, disk);
    }
    Ok(cluster)
}

fn ask(cluster: &mut Cluster, request: WhatIfRequest) -> Result<WhatIfReply, String> {
    match cluster.ask(MdsRequest::WhatIf(Box::new(request)))? {
        MdsReply::WhatIf(reply) => Ok(*reply),
        other => Err(format!("what-if is answered with {other:?}")),
    }
}

/// The copies and the seconds for the loss of a server.
fn what_if(cluster: &mut Cluster, n: usize) -> Result<(u64, u64, RateOrigin), String> {
    let plan = WhatIfPlan { lost: vec![cluster.cs[n].id], ..WhatIfPlan::default() };
    let WhatIfReply::Page(page @ WhatIfPage { next: None, .. }) = ask(cluster, WhatIfRequest::Plan(plan))?
    else {
        return Err("the plan is not one page".into());
    };
    let WhatIfReply::Rates(measured) = ask(cluster, WhatIfRequest::Rates)? else {
        return Err("the master tells no rates".into());
    };
    let rates = DiskRates::new(&cluster.stat()?.cs, &BTreeMap::new(), &measured);
    let (seconds, rate) =
        rates.longest(&page.sent.into_iter().collect(), &page.received.into_iter().collect());
    Ok((page.copies, seconds, rate.origin))
}

fn check(teller: &str, seconds: u64, took: Duration) -> Result<(), String> {
    // Times are rounded up to seconds.
    let right = took.as_secs_f64() / MAX_ERROR..=(took.as_secs_f64() * MAX_ERROR).ceil();
    match right.contains(&(seconds as f64)) {
        true => Ok(()),
        false => Err(format!("{teller} gives {seconds} s for what takes {took:?}")),
    }
}

fn seconds_in_health(cluster: &mut Cluster) -> Result<u64, String> {
    let MdsReply::Overview(overview) = cluster.ask(MdsRequest::Overview)? else {
        return Err("the master gives no overview".into());
    };
    let summary = overview.outage.map(|outage| outage.summary).unwrap_or_default();
    let time =
        summary.split_once("the rebuild ends in about ").and_then(|(_, time)| time.split_once(" second"));
    time.and_then(|(seconds, _)| seconds.parse().ok())
        .ok_or_else(|| format!("health gives no time: {summary}"))
}

/// Loses a server, checks the times that are given after a tenth of the copies, and returns how long all have taken.
fn rebuild(cluster: &mut Cluster, n: usize, copies: u64) -> Result<Duration, String> {
    let made_before = cluster.stat()?.repair.copies_total;
    let lost_at = cluster.world.now();
    cluster.crash(Place::Cs(n), CrashKind::Process);
    let mut began = None;
    let mut told = None;
    while cluster.world.now().since(lost_at) < MAX_REBUILD {
        cluster.run_for(LOOK_EVERY)?;
        let repair = cluster.stat()?.repair;
        let now = cluster.world.now();
        let made = repair.copies_total - made_before;
        if repair.copying > 0 {
            began.get_or_insert(now);
        }
        if told.is_none() && made >= copies / 10 {
            let in_stat = repair.seconds_left.ok_or_else(|| format!("stat gives no time: {repair:?}"))?;
            told = Some((now, in_stat, seconds_in_health(cluster)?));
        }
        if made >= copies
            && let Some((began, (told_at, in_stat, in_health))) = began.zip(told)
        {
            check("stat", in_stat, now.since(told_at))?;
            check("health", in_health, now.since(told_at))?;
            return Ok(now.since(began));
        }
    }
    Err(format!("{copies} copies are not made in {MAX_REBUILD:?}"))
}

/// Two servers are lost, one after the other. Odd seeds have flash, and even ones hard disks.
pub fn rebuild_times_come_true(seed: u64) -> Result<(), String> {
    let cluster = &mut filled_cluster(seed, !seed.is_multiple_of(2))?;
    let first = seed as usize % SERVERS;
    let (copies, _, origin) = what_if(cluster, first)?;
    if origin == RateOrigin::Measured {
        return Err("what-if has a measured rate before anything was copied".into());
    }
    rebuild(cluster, first, copies)?;
    cluster.run_for(Duration::from_secs(15))?;
    let second = (first + 1) % SERVERS;
    let (copies, seconds, origin) = what_if(cluster, second)?;
    check("what-if", seconds, rebuild(cluster, second, copies)?)?;
    match origin {
        RateOrigin::Measured => Ok(()),
        _ => Err(format!("after a rebuild, the rate of what-if is {origin:?}")),
    }
}
