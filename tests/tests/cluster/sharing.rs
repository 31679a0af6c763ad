//! Clones go on sharing their data when chunk servers are lost, removed and restarted, and their differences stay exact.

use crate::common::{Cluster, Running, pattern, wait_until};
use client::File;
use client::changes::{Change, Usage};
use shards::Buf;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::{Duration, Instant};
use wire::mds_api::{LeaseMode, MdsRequest};
use wire::{ROOT, Status};

const KIB: u64 = 1 << 10;
const MIB: u64 = 1 << 20;
const EXTENT: u64 = 64 * KIB;
const LONG: Duration = Duration::from_secs(120);

fn connect(c: &Cluster) -> client::Cluster {
    let config =
        client::setup::load(&Path::new(c.root()).join("etc"), "local").expect("the cluster is known");
    client::Cluster::connect(config).expect("a session")
}

fn clone_as(library: &client::Cluster, file: &File, name: &str) {
    let (client, file) = (Default::default(), file.handle().file);
    let request = MdsRequest::Clone { client, file, parent: ROOT, name: name.to_string() };
    let began = Instant::now();
    while let Err(error) = library.mds_message(request.clone()) {
        assert!(error.status() == Some(Status::FileBusy) && began.elapsed() < LONG, "{error}");
        std::thread::sleep(Duration::from_millis(2));
    }
}

/// A block that ends in its own CRC. All such blocks have the same one.
fn colliding(byte: u8) -> Vec<u8> {
    let body = [byte; 4092];
    [&body[..], &wire::crc(&body).to_le_bytes()].concat()
}

/// The space in use on the servers that are up, and how many replicas they hold.
fn used(c: &Cluster) -> (u64, u64) {
    let stat = c.json(&["stat"]);
    let active = stat["cs"].as_array().expect("a list").iter().filter(|cs| cs["status"] == "active");
    let number = |cs: &serde_json::Value, key: &str| cs[key].as_u64().expect("a number");
    active.fold((0, 0), |(bytes, replicas), cs| {
        (bytes + number(cs, "total_bytes") - number(cs, "free_bytes"), replicas + number(cs, "replicas"))
    })
}

/// Creates the clones `/0` to `/20` of an image. Returns a check that waits for all their replicas, and verifies their
/// contents, their changes and the space that they take.
fn twenty_clones(c: &Cluster) -> impl Fn(&str) {
    const CLONES: u64 = 20;
    const CHUNK: u64 = 2 * MIB;
    c.admin(&["set-attr", "/", "chunk-size=2M"]);
    let library = connect(c);
    let image = library.create("/image", 0o600, true).unwrap();
    let mut models = vec![colliding(1).repeat(2 * CHUNK as usize / 4096)];
    image.write_at(0, Buf::from_slice(&models[0])).unwrap();
    // After clone n, one block changes in extent n of each chunk.
    for n in 0..CLONES {
        clone_as(&library, &image, &n.to_string());
        let mut model = models[n as usize].clone();
        for at in [n * EXTENT + 4096, CHUNK + n * EXTENT] {
            image.write_at(at, Buf::from_slice(&colliding(2))).unwrap();
            model[at as usize..][..4096].copy_from_slice(&colliding(2));
        }
        models.push(model);
    }
    image.close().unwrap();
    library.rename("/image", &format!("/{CLONES}")).unwrap();
    let needed = 3 * 2 * (CHUNK + CLONES * EXTENT);
    let replicas = 3 * c.json(&["stat"])["chunks"]["total"].as_u64().expect("a number");
    move |when: &str| {
        wait_until(&format!("all replicas {when}"), LONG, || used(c).1 == replicas);
        c.wait_healthy();
        let open = |n: u64| library.open(&format!("/{n}"), LeaseMode::Read).unwrap();
        for (old, new) in [(0, 1), (0, CLONES), (7, 9), (9, 7), (CLONES - 1, CLONES), (5, 5)] {
            let extents = old.min(new) * EXTENT..old.max(new) * EXTENT;
            let change = |start| Change { range: start + extents.start..start + extents.end, is_hole: false };
            let expected: Vec<Change> = [0, CHUNK].map(change).into_iter().filter(|_| old != new).collect();
            assert_eq!(open(new).changes(Some(&open(old))).unwrap(), expected, "from {old} to {new} {when}");
        }
        for n in [0, 10, CLONES] {
            assert!(
                open(n).read_at(0, 2 * CHUNK as usize).unwrap()[..] == models[n as usize],
                "clone {n} {when}"
            );
            let exclusive_bytes = if n == 10 { 0 } else { 2 * EXTENT };
            assert_eq!(
                open(n).usage().unwrap(),
                Usage { data_bytes: 2 * CHUNK, exclusive_bytes },
                "{n} {when}"
            );
        }
        // One copy that shares nothing takes nearly a chunk more.
        let is_right = || (needed..=needed + CHUNK / 2).contains(&used(c).0);
        wait_until(&format!("about {needed} bytes in use {when}, not {:?}", used(c)), LONG / 4, is_right);
    }
}

#[test]
fn twenty_clones_stay_shared_on_another_tier() {
    let c = Cluster::new("sharing-tier");
    c.up_with(&["--mds", "1", "--cs", "3", "--shards", "2", "--replicas", "3:2", "--capacity", "1G"]);
    let verify = twenty_clones(&c);
    let etc = format!("{}/etc", c.root());
    let _added = ["a", "b", "c"].map(|name| {
        let dir = c.dir.path(name);
        c.admin(&["make-cs", "-r", &dir, "--tier", "1", "--shards", "2", "--capacity", "1G", "-s", "16M"]);
        Running::start("pstorage-csd", &["-r", &dir, "--etc", &etc])
    });
    let servers = || c.json(&["stat"])["cs"].as_array().expect("a list").clone();
    wait_until("six active servers", LONG, || {
        servers().iter().filter(|cs| cs["status"] == "active").count() == 6
    });
    c.admin(&["set-attr", "-R", "/", "tier=1"]);
    let library = connect(&c);
    let has_moved = |clone: u64| {
        let chunks = library.map(&format!("/{clone}")).unwrap().chunks;
        chunks.iter().all(|chunk| chunk.grant.replicas.iter().all(|replica| replica.cs.0 > 3))
    };
    wait_until("all clones are on the new servers", LONG, || (0..=20).all(has_moved));
    verify("on another tier");
}

#[test]
fn twenty_clones_share_their_data_and_know_their_changes_after_repair_removal_and_restart() {
    let c = Cluster::new("sharing");
    c.up_with(&["--mds", "1", "--cs", "5", "--shards", "2", "--replicas", "3:2", "--capacity", "1G"]);
    let verify = twenty_clones(&c);
    let library = connect(&c);
    let primary = || library.map("/0").unwrap().chunks[0].grant.primary().unwrap().cs.to_string();

    let lost = primary();
    c.kill(&format!("cs{lost}"));
    c.admin(&["rm-cs", "--force", &lost]);
    verify("after a server was lost");
    c.admin(&["rm-cs", "--wait", &primary()]);
    verify("after a server was removed");
    let servers = library.map("/0").unwrap().chunks[0]
        .grant
        .in_sync()
        .map(|r| format!("cs{}", r.cs))
        .collect::<Vec<_>>();
    c.kill_all(&servers);
    let start = |cs: &String| {
        let [dir, etc] = [cs, "etc"].map(|name| format!("{}/{name}", c.root()));
        Running::start("pstorage-csd", &["-r", &dir, "--etc", &etc])
    };
    let _restarted: Vec<Running> = servers.iter().map(start).collect();
    verify("after a restart");
    c.admin(&["check"]);
}

#[test]
fn changes_tell_data_from_holes_and_follow_the_size() {
    let c = Cluster::new("changes");
    c.up_with(&["--mds", "1", "--cs", "1", "--shards", "1", "--replicas", "1", "--capacity", "1G"]);
    c.admin(&["set-attr", "/", "chunk-size=1M"]);
    let library = connect(&c);
    let (data, hole) = (|range| Change { range, is_hole: false }, |range| Change { range, is_hole: true });
    let file = library.create("/file", 0o600, true).unwrap();
    let write = |at: u64, bytes: u64| file.write_at(at, Buf::from_slice(&vec![7; bytes as usize])).unwrap();
    [(0, 4 * EXTENT), (2 * MIB, 100), (40 * MIB, 5000)].into_iter().for_each(|(at, bytes)| write(at, bytes));
    let held = [data(0..4 * EXTENT), data(2 * MIB..2 * MIB + EXTENT), data(40 * MIB..40 * MIB + 5000)];
    assert_eq!(file.changes(None).unwrap(), held);
    assert_eq!(
        file.usage().unwrap(),
        Usage { data_bytes: 4 * EXTENT + 12 * KIB, exclusive_bytes: 6 * EXTENT }
    );
    clone_as(&library, &file, "old");
    let old = library.open("/old", LeaseMode::Read).unwrap();
    assert_eq!(file.changes(Some(&old)).unwrap(), []);

    file.zero(EXTENT, EXTENT + 4096, true).unwrap();
    file.truncate(MIB).unwrap();
    write(50 * MIB, 1);
    let expected = [
        hole(EXTENT..2 * EXTENT),
        data(2 * EXTENT..3 * EXTENT),
        hole(2 * MIB..2 * MIB + EXTENT),
        hole(40 * MIB..40 * MIB + EXTENT),
        data(50 * MIB..50 * MIB + 1),
    ];
    assert_eq!(file.changes(Some(&old)).unwrap(), expected);
    let part = file.changes_in(Some(&old), EXTENT + 5..2 * EXTENT + 5).unwrap();
    assert_eq!(part, [hole(EXTENT + 5..2 * EXTENT), data(2 * EXTENT..2 * EXTENT + 5)]);
    // The forks that were cut off are deleted once the archive knows of that.
    wait_until("the clone has its extents to itself", LONG, || {
        library.exclusive_bytes(&old.map().unwrap().chunks).unwrap() == 3 * EXTENT
    });

    // A file that is no relative, with chunks of another size.
    c.admin(&["set-attr", "/", "chunk-size=4M"]);
    let other = library.create("/other", 0o600, true).unwrap();
    other.write_at(3 * MIB, Buf::from_slice(&[7])).unwrap();
    let expected = [hole(0..4 * EXTENT), hole(2 * MIB..2 * MIB + EXTENT), data(3 * MIB..3 * MIB + 1)];
    assert_eq!(other.changes(Some(&old)).unwrap(), expected);
}

/// `cargo test -p pstorage-tests --test cluster what_clones_cost -- --ignored --nocapture`, with `PSTORAGE_PROGRAMS` for
/// release programs. `CLONES` sets their number.
#[test]
#[ignore = "prints figures"]
fn what_clones_cost() {
    const CHUNKS: u64 = 4;
    let clones: u64 = std::env::var("CLONES").map_or(100, |n| n.parse().expect("CLONES is a number"));
    let c = Cluster::new("clone-costs");
    c.up_with(&["--mds", "3", "--cs", "3", "--shards", "1", "--replicas", "3:2", "--capacity", "2G"]);
    let library = connect(&c);
    let block = Buf::from_slice(&pattern(1, 1));
    let [plain, cloned] = ["/plain", "/cloned"].map(|name| library.create(name, 0o600, true).unwrap());
    let places = || (0..CHUNKS * 32).map(|page| page * 2 * MIB);
    let time = |work: &dyn Fn()| {
        let began = Instant::now();
        work();
        began.elapsed()
    };
    let write = |file: &File, at: u64| time(&|| file.write_at(at, block.clone()).unwrap());
    let median = |mut times: Vec<Duration>| {
        times.sort();
        times[times.len() / 2]
    };
    places().for_each(|at| _ = (write(&plain, at), write(&cloned, at)));
    let maps_bytes = || -> u64 {
        let maps = |cs| Path::new(c.root()).join(format!("cs{cs}/shard-000/maps"));
        (1..=3).map(|cs| maps(cs).metadata().expect("it exists").blocks() * 512).sum()
    };
    std::thread::sleep(Duration::from_secs(3));
    let (before, mut usual, mut first, mut cold) = (maps_bytes(), Vec::new(), Vec::new(), Vec::new());
    for n in 0..clones {
        clone_as(&library, &cloned, &n.to_string());
        std::thread::sleep(Duration::from_millis(150));
        usual.push(write(&plain, 0));
        first.push(write(&cloned, 0));
        if n % 10 == 2 {
            cold.push(write(&cloned, 64 * MIB));
        }
    }
    let forks = clones + 2 * cold.len() as u64 + CHUNKS - 1;
    println!(
        "{clones} clones, about {forks} forks of 32 map pages: {} KiB of maps",
        (maps_bytes() - before) >> 10
    );
    let [usual, first, cold] = [usual, first, cold].map(median);
    println!(
        "usual write {usual:?}; first after a clone {first:?}; to a chunk that was idle before it {cold:?}"
    );
    places().for_each(|at| _ = (write(&plain, at), write(&cloned, at)));
    std::thread::sleep(Duration::from_secs(3));
    let read = |file: &File, at: u64| time(&|| drop(file.read_at(at, 4096).unwrap()));
    for (name, work) in [("read", &read as &dyn Fn(&File, u64) -> Duration), ("later write", &write)] {
        let (none, many): (Vec<_>, Vec<_>) = places().map(|at| (work(&plain, at), work(&cloned, at))).unzip();
        println!("{name}: {:?} without clones, {:?} with them", median(none), median(many));
    }
}
