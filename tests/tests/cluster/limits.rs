//! Limits and quotas with real processes. The simulator measures rates exactly; here a limit only has to slow down.

use crate::common::{Cluster, wait_until};
use crate::semantics::{small, small_with_writeback};
use crate::small_files::other;
use client::{Request, Volume};
use nix::libc;
use nix::sys::statvfs::statvfs;
use shards::Buf;
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::os::unix::net::UnixStream;
use std::sync::mpsc::channel;
use std::time::{Duration, Instant};
use wire::mds_api::{MdsReply, MdsRequest};
use wire::usage::{UsageReply, UsageRequest};

const MIB: u64 = 1 << 20;

fn is_over_quota<T>(result: io::Result<T>) -> bool {
    result.is_err_and(|error| error.raw_os_error() == Some(libc::EDQUOT))
}

/// Size and available space in MiB, as `df` shows them.
fn df(c: &Cluster, directory: &str) -> [u64; 2] {
    let space = statvfs(&c.mnt(directory)).expect("statfs");
    [space.blocks(), space.blocks_available()].map(|blocks| blocks * space.fragment_size() / MIB)
}

#[test]
fn a_quota_stops_growth_and_never_an_overwrite() {
    let c = small_with_writeback("quota");
    fs::create_dir_all(c.mnt("tenant/inner")).expect("made");
    fs::write(c.mnt("tenant/inner/old"), vec![1; 2 * MIB as usize]).expect("written");
    fs::write(c.mnt("outside"), vec![1; MIB as usize]).expect("written");
    c.try_admin(&["set-attr", "/outside", "quota=6M"]).refused(&["only a directory"]);
    wait_until("the file is counted", Duration::from_secs(30), || {
        c.admin(&["set-attr", "/tenant", "quota=6M"]);
        df(&c, "tenant/inner") == [6, 4]
    });
    assert!(c.admin(&["get-attr", "/tenant"]).ends_with("quota=6M\nquota-used=2097152\n"));
    assert!(df(&c, "")[0] > 100 && !c.admin(&["get-attr", "/"]).contains("quota"));

    let (mut file, data) = (File::create(c.mnt("tenant/new")).expect("created"), vec![2; MIB as usize]);
    (0..4).for_each(|_| file.write_all(&data).expect("it fits"));
    assert!(is_over_quota(file.write_all(&data)) && is_over_quota(file.set_len(5 * MIB)));
    file.sync_all().expect("what fitted is durable");
    assert_eq!(df(&c, "tenant"), [6, 0]);
    assert!(is_over_quota(fs::write(c.mnt("tenant/more"), "x")));
    assert!(is_over_quota(fs::rename(c.mnt("outside"), c.mnt("tenant/inner/moved"))));
    c.try_admin(&["clone", "/outside", "/tenant/clone"]).refused(&["quota"]);
    fs::rename(c.mnt("tenant/inner/old"), c.mnt("tenant/old")).expect("it stays within the quota");

    // Also far above the quota, and where a clone shares the chunk.
    c.admin(&["snapshot", "create", "/tenant", "full"]);
    assert_eq!(c.json(&["get-attr", "/tenant"])["quota-used"], 6 * MIB, "a snapshot counts nothing");
    c.admin(&["clone", "/tenant/new", "/copy"]);
    c.admin(&["set-attr", "/tenant", "quota=1M"]);
    file.write_all_at(&data, MIB).and_then(|()| file.sync_all()).expect("overwritten");

    // The open file learns of space that comes back.
    c.admin(&["set-attr", "/tenant", "quota=6M"]);
    fs::rename(c.mnt("tenant/old"), c.mnt("old")).expect("moved out");
    file.write_all_at(&data, 4 * MIB).and_then(|()| file.sync_all()).expect("it fits again");

    // A thin image counts by its chunks, also when many are allocated at once.
    c.admin(&["set-attr", "/tenant/inner", "chunk-size=1M", "quota=1G"]);
    c.admin(&["set-attr", "/tenant", "quota=9M"]);
    let cluster = other(&c);
    let volume = Volume::create(&cluster, "tenant/inner/thin", 1 << 40).expect("it takes no space");
    let (tell, hear) = channel();
    for n in 0..32 {
        let (write, tell) =
            (Request::Write { offset: n << 30, data: Buf::from_slice(&[3; 4096]) }, tell.clone());
        volume.submit(write, Box::new(move |result| _ = tell.send(result.map_err(|why| why.errno()).err())));
    }
    let refused: Vec<i32> = hear.iter().take(32).flatten().collect();
    assert_eq!((refused, df(&c, "tenant/inner")), (vec![libc::EDQUOT; 28], [1024, 0]));
    c.admin(&["set-attr", "/tenant", "quota=none"]);
    fs::write(c.mnt("tenant/more"), &data).expect("there is no quota");
}

#[test]
fn limits_slow_down_the_mount_and_volumes_and_show_among_the_busiest_files() {
    let c = small("limits");
    fs::create_dir(c.mnt("vms")).expect("made");
    c.try_admin(&["set-attr", "/vms", "tier=1", "iops-limit=many"])
        .refused(&["iops-limit", "Nothing was changed"]);
    c.admin(&["set-attr", "/vms", "iops-limit=20", "bandwidth-limit=100M"]);
    let takes_its_time = |request: &dyn Fn()| {
        let began = Instant::now();
        (0..12).for_each(|_| request());
        assert!(began.elapsed() >= Duration::from_millis(450), "{:?}", began.elapsed());
    };
    let mut options = File::options();
    let file =
        options.write(true).create(true).custom_flags(libc::O_DIRECT).open(c.mnt("vms/a")).expect("made");
    let block = Buf::from_slice(&[1; 4096]);
    takes_its_time(&|| file.write_all_at(&block, 0).expect("written"));
    assert!(
        c.admin(&["get-attr", "/vms/a"])
            .contains("\niops-limit=20 (inherited)\nbandwidth-limit=100M (inherited)\n")
    );
    assert_eq!(c.json(&["get-attr", "/vms"])["bandwidth-limit"], 100 * MIB);

    let cluster = other(&c);
    let volume = Volume::create(&cluster, "vms/b", MIB).expect("created");
    let read = || drop(volume.call(Request::Read { offset: 0, len: 4096 }).expect("read"));
    takes_its_time(&read);
    wait_until("the volume is among the busiest files", Duration::from_secs(30), || {
        read();
        let reply = cluster.mds_message(MdsRequest::Usage(Box::new(UsageRequest::BusiestFiles)));
        let Ok(MdsReply::Usage(reply)) = reply else { panic!("{reply:?}") };
        let UsageReply::BusiestFiles(files) = *reply else { panic!("{reply:?}") };
        files.iter().any(|f| f.path == "/vms/b" && f.per_s.reads > 0 && f.limits.operations.per_s == 20)
    });
}

/// The latencies of one client's requests, sorted. It keeps `depth` of them in progress.
fn latencies(volume: &Volume, depth: usize, is_write: bool, time: Duration) -> Vec<Duration> {
    let ((tell, hear), block) = (channel(), Buf::from_slice(&[5; 4096]));
    let (began, mut rng, mut took) = (Instant::now(), shards::sim::Rng::new(1), Vec::new());
    let mut submit = || {
        let (offset, tell, sent) = (rng.below(volume.size() / 4096) * 4096, tell.clone(), Instant::now());
        let request = match is_write {
            true => Request::Write { offset, data: block.clone() },
            false => Request::Read { offset, len: 4096 },
        };
        volume.submit(request, Box::new(move |result| _ = tell.send(result.map(|_| sent.elapsed()))));
    };
    (0..depth).for_each(|_| submit());
    let mut running = depth;
    while running > 0 {
        took.push(hear.recv().expect("an answer").expect("done"));
        if began.elapsed() < time { submit() } else { running -= 1 }
    }
    took.sort_unstable();
    took
}

/// The same for the least that any server does: a thread reads a block of this file for each request on a socket.
fn bare_latencies(path: &str, time: Duration) -> Vec<Duration> {
    let file = File::options().read(true).custom_flags(libc::O_DIRECT).open(path).expect("opened");
    let (blocks, (mut client, mut server)) =
        (file.metadata().expect("known").len() / 4096, UnixStream::pair().expect("made"));
    std::thread::spawn(move || {
        let (mut offset, mut block) = ([0; 8], shards::BufMut::for_disk(4096));
        while server.read_exact(&mut offset).is_ok() {
            file.read_exact_at(&mut block, u64::from_ne_bytes(offset)).expect("read");
            server.write_all(&block).expect("sent");
        }
    });
    let (began, mut rng, mut took) = (Instant::now(), shards::sim::Rng::new(1), Vec::new());
    while began.elapsed() < time {
        let sent = Instant::now();
        client.write_all(&(rng.below(blocks) * 4096).to_ne_bytes()).expect("sent");
        client.read_exact(&mut [0; 4096]).expect("answered");
        took.push(sent.elapsed());
    }
    took.sort_unstable();
    took
}

#[test]
#[ignore = "prints figures: cargo test --release -p pstorage-tests --test cluster what_limits_cost -- --ignored --nocapture"]
fn what_limits_cost() {
    let c = Cluster { dir: crate::common::Dir::on_disk("limit-cost") };
    c.up_with(&["--mds", "1", "--shards", "1", "--capacity", "2G"]);
    let config = client::setup::load(c.dir.path("etc").as_ref(), "local").expect("the cluster is known");
    let cluster = client::Cluster::connect(config).expect("connected");
    let [volume, _neighbour] =
        ["file", "neighbour"].map(|name| Volume::create(&cluster, name, 64 * MIB).expect("created"));
    for offset in (0..64).map(|n| n * MIB) {
        volume
            .call(Request::Write { offset, data: Buf::from_slice(&vec![1; MIB as usize]) })
            .expect("filled");
    }
    let rate_with = |limit: Option<(&str, &str)>| {
        limit.into_iter().for_each(|(path, limit)| _ = c.admin(&["set-attr", "-p", path, limit]));
        let reads = latencies(&volume, 32, false, Duration::from_millis(300)).len();
        limit.into_iter().for_each(|(path, _)| _ = c.admin(&["set-attr", "-p", path, "iops-limit=none"]));
        reads as f64
    };
    let cases = [None, Some(("/neighbour", "iops-limit=100")), Some(("/file", "iops-limit=10000000"))];
    let turns: Vec<[f64; 3]> = (0..21).map(|_| cases.map(rate_with)).collect();
    for (nth, what) in [(1, "beside a limited file"), (2, "with a limit that is not reached")] {
        let mut ratios: Vec<f64> = turns.iter().map(|rates| rates[nth] / rates[0]).collect();
        ratios.sort_by(f64::total_cmp);
        let [low, median, high] = [1, 2, 3].map(|quartile| ratios[ratios.len() * quartile / 4]);
        println!(
            "reads at depth 32 {what}, against no limits: {median:.2} (quartiles {low:.2} and {high:.2})"
        );
    }
}

#[test]
#[ignore = "prints figures: PSTORAGE_PROGRAMS=DIR cargo test --release -p pstorage-tests --test cluster fair_share -- --ignored --nocapture"]
fn fair_share_figures() {
    let number = |name, default| std::env::var(name).map_or(default, |text| text.parse().expect("a number"));
    let (time, mib) = (Duration::from_secs(number("PSTORAGE_SECONDS", 5)), number("PSTORAGE_MIB", 192));
    let programs = std::env::var_os("PSTORAGE_PROGRAMS").map_or_else(crate::common::programs, Into::into);
    let dir = crate::common::Dir::on_disk("fair-share");
    let local = |args: &[&str]| {
        let mut command = std::process::Command::new(programs.join("pstorage"));
        crate::common::run_command(command.arg("local").arg(args[0]).arg(&dir.0).args(&args[1..])).ok();
    };
    // Where servers outnumber the cores, the p99 is the time for which the kernel runs another one.
    let servers = number("PSTORAGE_SERVERS", 3);
    let (count, replicas) = (servers.to_string(), ["1:1", "2:2", "3:2"][servers.clamp(1, 3) as usize - 1]);
    local(&["up", "--mds", "1", "--cs", &count, "--shards", "1", "--replicas", replicas, "--capacity", "2G"]);
    let [greedy, modest] = ["greedy", "modest"].map(|name| {
        let config = client::setup::load(dir.path("etc").as_ref(), "local").expect("the cluster is known");
        let cluster = client::Cluster::connect(config).expect("connected");
        cluster.set_policy("/", "chunk-size", "16M", false).expect("set");
        let volume = Volume::create(&cluster, name, mib * MIB).expect("created");
        for offset in (0..mib).map(|n| n * MIB) {
            volume
                .call(Request::Write { offset, data: Buf::from_slice(&vec![1; MIB as usize]) })
                .expect("filled");
        }
        volume
    });
    for (is_write, what) in [(false, "reads"), (true, "writes")] {
        let per_s = |took: &[Duration]| took.len() as u64 / time.as_secs();
        let alone = per_s(&latencies(&greedy, 256, is_write, time));
        let (beside, took) = std::thread::scope(|threads| {
            let beside = threads.spawn(|| latencies(&greedy, 256, is_write, time));
            let took = latencies(&modest, 1, is_write, time);
            (per_s(&beside.join().expect("no failure")), took)
        });
        let [p50, p99] = [50, 99].map(|percent| took[took.len() * percent / 100]);
        println!(
            "{what}: depth 256 alone {alone}/s, shared {beside}/s; depth 1 beside it: p50 {p50:.2?}, p99 {p99:.2?}"
        );
    }
    let bare = dir.path("bare");
    crate::common::write_synced(bare.as_ref(), &vec![1; 64 * MIB as usize]);
    let took = std::thread::scope(|threads| {
        threads.spawn(|| latencies(&greedy, 256, false, time));
        bare_latencies(&bare, time)
    });
    let [p50, p99] = [50, 99].map(|percent| took[took.len() * percent / 100]);
    println!("a bare server at depth 1 beside the reads at depth 256: p50 {p50:.2?}, p99 {p99:.2?}");
    drop((greedy, modest));
    local(&["down"]);
}
