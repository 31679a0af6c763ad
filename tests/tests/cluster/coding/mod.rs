//! Coded chunks on real processes: what they read as through writes, clones, lost servers, a full cluster and a recovery.

mod compression;
mod figures;
mod rebases;
mod space;

use crate::common::{Cluster, Running, pattern, read, run_command, shrink_journal, wait_until, write_synced};
use serde_json::json;
use shards::Buf;
use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::FileExt;
use std::process::Command;
use std::time::Duration;
use wire::coding::{CodingReply, CodingRequest, Progress};
use wire::mds_api::{LeaseMode, MdsReply, MdsRequest};

const LONG: Duration = Duration::from_secs(90);
const MIB: usize = 1 << 20;
const BLOCK: usize = 4096;

/// One metadata server, and chunk servers of this capacity.
fn cluster(name: &str, servers: u32, capacity: &str) -> Cluster {
    let c = Cluster::new(name);
    c.up_with(&[
        "--mds",
        "1",
        "--cs",
        &servers.to_string(),
        "--shards",
        "1",
        "--capacity",
        capacity,
        "--journal-size",
        "4M",
    ]);
    c.admin(&["set-attr", "/", "chunk-size=8M"]);
    c
}

fn connect(c: &Cluster) -> client::Cluster {
    let config = client::setup::load(c.dir.path("etc").as_ref(), "local").expect("the cluster is known");
    client::Cluster::connect(client::ClientConfig { io_timeout: Duration::from_secs(20), ..config })
        .expect("connected")
}

fn ask(client: &client::Cluster, path: &str, request: fn(wire::FileId) -> CodingRequest) -> Progress {
    let request = request(client.stat(path).expect("it exists").file);
    match client.mds_message(MdsRequest::Coding(Box::new(request))).expect("answered") {
        MdsReply::Coding(reply) if matches!(*reply, CodingReply::Progress(_)) => {
            #[allow(irrefutable_let_patterns)]
            let CodingReply::Progress(progress) = *reply else { unreachable!() };
            progress
        }
        other => panic!("{other:?}"),
    }
}

fn progress(client: &client::Cluster, path: &str) -> Progress {
    ask(client, path, |file| CodingRequest::Progress { file })
}

/// Sets the encoding, and waits until all chunks follow it. Returns how many are coded.
fn encode(c: &Cluster, client: &client::Cluster, path: &str, encoding: &str) -> u64 {
    c.admin(&["set-attr", "-p", path, &format!("encoding={encoding}")]);
    ask(client, path, |file| CodingRequest::Encode { file });
    wait_until("the chunks follow their encoding", LONG, || progress(client, path).pending == 0);
    progress(client, path).coded
}

/// On all chunk servers.
fn used_bytes(c: &Cluster) -> usize {
    let stat = c.json(&["stat"]);
    let used = |cs: &serde_json::Value| {
        cs["total_bytes"].as_u64().unwrap_or(0) - cs["free_bytes"].as_u64().unwrap_or(0)
    };
    stat["cs"].as_array().expect("a list").iter().filter(|cs| cs["status"] == "active").map(used).sum::<u64>()
        as usize
}

fn destroy(c: &Cluster, servers: &[u32]) {
    c.kill_all(&servers.iter().map(|cs| format!("cs{cs}")).collect::<Vec<_>>());
    servers.iter().for_each(|cs| fs::remove_dir_all(c.dir.path(&format!("cs{cs}"))).expect("removed"));
}

fn remove(c: &Cluster, servers: &[u32]) {
    for cs in servers {
        c.admin(&["rm-cs", "-f", &cs.to_string()]);
    }
}

/// An open file, and what it must read as.
struct Image {
    file: client::File,
    model: Vec<u8>,
}

impl Image {
    fn create(client: &client::Cluster, path: &str, mib: usize) -> Image {
        let mut image =
            Image { file: client.create(path, 0o644, true).expect("created"), model: vec![0; mib * MIB] };
        (0..mib).for_each(|nth| image.write(nth * MIB, nth as u64 + 1, MIB / BLOCK));
        image
    }

    fn write(&mut self, at: usize, seed: u64, blocks: usize) {
        let data = pattern(seed, blocks);
        self.file.write_at(at as u64, Buf::from_slice(&data)).expect("written");
        self.model[at..at + data.len()].copy_from_slice(&data);
    }

    fn zero(&mut self, at: usize, len: usize) {
        self.file.zero(at as u64, len as u64, true).expect("zeroed");
        self.model[at..at + len].fill(0);
    }

    /// Reads it in pieces that lie in one cell, and in pieces that don't.
    fn verify(&self) {
        for piece in [MIB / 4, 3 * MIB / 4] {
            for (nth, expected) in self.model.chunks(piece).enumerate() {
                let found = self.file.read_at((nth * piece) as u64, expected.len()).expect("read");
                assert!(found[..] == *expected, "{piece} bytes at {}", nth * piece);
            }
        }
    }
}

#[test]
fn an_image_stays_the_same_when_it_is_sealed_written_degraded_rebuilt_and_thawed() {
    let c = cluster("coding-life", 8, "256M");
    let client = connect(&c);
    let mut image = Image::create(&client, "/image", 21);
    image.zero(9 * MIB, MIB + BLOCK);
    assert_eq!(encode(&c, &client, "/image", "4+2"), 3);
    wait_until("the replicas are empty", LONG, || used_bytes(&c) < 20 * MIB * 17 / 10);
    image.verify();

    image.write(BLOCK, 100, 3);
    image.write(9 * MIB + 16 * BLOCK, 101, 1);
    image.zero(2 * BLOCK, 70 * BLOCK + 100);
    image.zero(17 * MIB, MIB / 2);
    image.verify();
    let data: Vec<_> =
        image.file.changes(None).expect("listed").into_iter().map(|change| change.range).collect();
    let kib = |from: u64, to: u64| from << 10..to << 10;
    assert_eq!(data, [kib(0, 64), kib(256, 9216), kib(9280, 9344), kib(10240, 17408), kib(17920, 21504)]);

    destroy(&c, &[2, 5]);
    image.verify();
    image.write(20 * MIB, 102, 2);
    remove(&c, &[2, 5]);
    c.wait_healthy();
    // What is read from now on was rebuilt.
    destroy(&c, &[1, 7]);
    image.verify();
    assert!(read(&c.mnt("image")) == image.model, "a host without a lease reads through the primary");
    remove(&c, &[1, 7]);

    assert_eq!(encode(&c, &client, "/image", "none"), 0);
    image.verify();
    c.wait_healthy();
    wait_until("no fragment is left", LONG, || {
        let stat = c.json(&["stat"]);
        let held = stat["cs"].as_array().expect("a list").iter().filter_map(|cs| cs["replicas"].as_u64());
        stat["chunks"]["total"].as_u64().map(|chunks| 3 * chunks) == Some(held.sum())
    });
    c.check();
}

#[test]
fn a_template_follows_the_attributes_of_more_clones_than_a_tick_reads() {
    let c = cluster("coding-crowd", 4, "256M");
    c.admin(&["set-config", "mds.encode.after=1"]);
    let client = connect(&c);
    let Image { file, model } = Image::create(&client, "/template", 8);
    file.close().expect("closed");
    let file = client.stat("/template").expect("it exists").file;
    for name in (0..1100).map(|nth| format!("clone{nth}")) {
        let request = MdsRequest::Clone { client: wire::ClientId(0), file, parent: wire::ROOT, name };
        wait_until("the writer's lease has ended", LONG, || client.mds_message(request.clone()).is_ok());
    }
    let template = Image { file: client.open("/template", LeaseMode::Read).expect("opened"), model };
    c.admin(&["set-attr", "/", "encoding=2+1"]);
    wait_until("the scan has the chunk sealed", LONG, || progress(&client, "/template").coded == 1);

    let encoded = |path: &str| {
        c.admin(&["encode", "--wait", path]);
        let space = progress(&client, path).space;
        (space.coded, space.stored_bytes / space.data_bytes.max(1))
    };
    c.admin(&["set-attr", "-p", "/clone1000", "encoding=2+2"]);
    assert_eq!(encoded("/clone1000"), (1, 2));
    template.verify();
    c.admin(&["set-attr", "-p", "/clone1000", "encoding=none"]);
    c.admin(&["set-attr", "/", "encoding=none"]);
    assert_eq!(encoded("/template"), (0, 0));
    template.verify();
}

#[test]
fn clones_and_snapshots_share_a_base_until_a_clone_is_overwritten() {
    let c = cluster("coding-clones", 4, "256M");
    c.admin(&["set-config", "mds.encode.after=4"]);
    let client = connect(&c);
    let mut image = Image::create(&client, "/image", 16);
    let mut snapshots = Vec::new();
    for nth in 0..3 {
        c.admin(&["snapshot", "create", "/image", &format!("s{nth}")]);
        snapshots.push(image.model.clone());
        image.write(nth * MIB, 200 + nth as u64, 16);
    }
    image.zero(5 * MIB, 16 * BLOCK);
    assert_eq!(encode(&c, &client, "/image", "2+1"), 2);
    // Beside 1.5 times the data, the tables and the replicas of five headers and of what differs.
    wait_until("all have given their blocks up", LONG, || used_bytes(&c) < 28 * MIB);
    for (nth, model) in snapshots.into_iter().enumerate() {
        Image { file: client.open(&format!("/image@s{nth}"), LeaseMode::Read).expect("opened"), model }
            .verify();
    }
    image.verify();
    c.admin(&["snapshot", "create", "/image", "s3"]);
    let range = |at: usize, hole| json!({ "offset": at, "length": 16 * BLOCK, "hole": hole });
    wait_until("only the changes differ", LONG, || {
        c.json(&["snapshot", "diff", "/image", "s2", "s3"])["ranges"]
            == json!([range(2 * MIB, false), range(5 * MIB, true)])
    });

    // Surveys are now 5 s apart, so the first one of the fork comes after all its writes.
    c.admin(&["set-config", "mds.encode.after=20"]);
    std::thread::sleep(Duration::from_millis(1200));
    // A clone with three replicas would ask for more than 2+1 gives.
    c.admin(&["set-attr", "-p", "/image", "replicas=2"]);
    c.admin(&["clone", "-p", "/image", "/clone"]);
    let mut clone =
        Image { file: client.open("/clone", LeaseMode::Write).expect("opened"), model: image.model.clone() };
    clone.write(9 * MIB, 300, 1);
    assert_eq!(progress(&client, "/clone").coded, 2, "a fork keeps the base");
    (0..8).for_each(|nth| clone.write(nth * MIB, 400, MIB / BLOCK));
    wait_until("the overwritten chunk leaves the base", LONG, || {
        rebases::base_at_rest(&client, "/clone")
            .is_some_and(|own| Some(own) != rebases::base_at_rest(&client, "/image"))
    });
    clone.verify();
    image.verify();
}

#[test]
fn too_many_lost_fragments_give_errors_until_a_server_returns() {
    let c = cluster("coding-lost", 3, "256M");
    let client = connect(&c);
    let image = Image::create(&client, "/image", 4);
    assert_eq!(encode(&c, &client, "/image", "2+1"), 1);
    let Image { file, model } = image;
    file.close().expect("closed");
    c.kill_all(&["cs1", "cs2"]);
    c.try_admin(&["rm-cs", "-f", "1"]).refused(&["/image", "would be lost"]);

    let config = client::setup::load(c.dir.path("etc").as_ref(), "local").expect("the cluster is known");
    let hasty =
        client::Cluster::connect(client::ClientConfig { io_timeout: Duration::from_secs(5), ..config });
    let file = hasty.expect("connected").open("/image", LeaseMode::Read).expect("opened");
    let error = file.read_at(0, 4 * MIB).map(drop).expect_err("two of three fragments are missing");
    assert_eq!(error.errno(), nix::libc::EIO, "{error}");
    assert_eq!(c.json(&["stat"])["chunks"]["offline"], 1);

    c.up_with(&[]);
    Image { file: client.open("/image", LeaseMode::Read).expect("opened"), model }.verify();
    c.wait_healthy();
}

#[test]
fn a_full_cluster_reads_rebuilds_and_deletes() {
    let c = cluster("coding-full", 4, "256M");
    c.admin(&["set-config", "mds.alloc.fill_margin=50"]);
    let client = connect(&c);
    let mut image = Image::create(&client, "/image", 8);
    assert_eq!(encode(&c, &client, "/image", "2+1"), 1);
    wait_until("the replicas are empty", LONG, || used_bytes(&c) < 14 * MIB);
    c.admin(&["set-attr", "/", "replicas=1"]);
    let mut filler = File::create(c.mnt("filler")).expect("created");
    let refusal =
        (0..).find_map(|nth| filler.write_all(&pattern(nth, 256)).and_then(|()| filler.sync_data()).err());
    assert_eq!(refusal.and_then(|error| error.raw_os_error()), Some(nix::libc::ENOSPC));
    drop(filler);
    image.zero(MIB, MIB);
    image.verify();

    // Three of the four servers have a fragment, so at least one of these two has.
    c.admin(&["set-config", "mds.wd.offline_tout=1000"]);
    for (nth, cs) in ["cs1", "cs2"].into_iter().enumerate() {
        c.kill(cs);
        wait_until("the server is offline", LONG, || c.json(&["stat"])["cs"][nth]["status"] == "offline");
        wait_until("the image is rebuilt", LONG, || {
            c.json(&["explain", "/image"])["chunks"][0]["state"] == "healthy"
        });
        image.verify();
        c.up_with(&[]);
    }
    drop(image);
    ["image", "filler"].into_iter().for_each(|name| fs::remove_file(c.mnt(name)).expect("removed"));
    wait_until("all is free", LONG, || used_bytes(&c) == 0);
}

#[test]
fn fragments_leave_a_server_that_is_removed_and_fill_one_that_is_added() {
    let c = cluster("coding-moves", 3, "256M");
    c.admin(&["set-config", "mds.balance.margin=1"]);
    let client = connect(&c);
    let image = Image::create(&client, "/image", 48);
    c.admin(&["set-attr", "/image", "replicas=2:1"]);
    assert_eq!(encode(&c, &client, "/image", "2+1"), 6);
    c.try_admin(&["rm-cs", "1"]).refused(&["fragments", "needs 3 failure domains"]);

    c.up_with(&["--mds", "1", "--cs", "4", "--shards", "1", "--capacity", "256M", "--journal-size", "4M"]);
    wait_until("the new server has its share", LONG, || {
        c.json(&["stat"])["cs"][3]["replicas"].as_u64() >= Some(3)
    });
    c.admin(&["rm-cs", "--wait", "1"]);
    c.wait_healthy();
    c.kill("cs2");
    image.verify();
}

#[test]
fn a_backup_from_before_the_seal_finds_the_bases() {
    let c = cluster("coding-restore", 3, "256M");
    let data = pattern(7, 12 * MIB / BLOCK);
    ["sealed", "thawed"].into_iter().for_each(|name| write_synced(&c.mnt(name), &data));
    let client = connect(&c);
    assert_eq!(encode(&c, &client, "/thawed", "2+1"), 2);
    let (backup, mds) = (c.dir.path("backup"), c.dir.path("mds1"));
    c.admin(&["backup-metadata", &backup]);
    assert_eq!((encode(&c, &client, "/sealed", "2+1"), encode(&c, &client, "/thawed", "none")), (2, 0));
    client.close().expect("closed");

    let control: serde_json::Value =
        serde_json::from_slice(&read(format!("{mds}/control.json").as_ref())).expect("JSON");
    c.kill_all(&["mds1", "mount"]);
    fs::remove_dir_all(&mds).expect("removed");
    let addr = control["addr"].as_str().expect("an address");
    c.admin(&["restore-metadata", &backup, "--no-archive", "-r", &mds, "-a", addr]);
    shrink_journal(&mds);
    let restored = Running::start("pstorage-mdsd", &["-r", &mds, "--etc", &c.dir.path("etc")]);
    c.admin(&["recovery", "--finish"]);
    c.wait_healthy();
    drop(restored);
    c.up_with(&[]);
    c.kill("cs1");
    ["sealed", "thawed"].into_iter().for_each(|name| assert!(read(&c.mnt(name)) == data, "{name}"));
}

#[test]
fn damage_in_different_blocks_of_all_fragments_is_read_past_and_repaired() {
    let c = cluster("coding-damage", 3, "256M");
    c.admin(&["set-config", "cs.scrub.period=0"]);
    let data = pattern(8, 4 * MIB / BLOCK);
    write_synced(&c.mnt("image"), &data);
    let client = connect(&c);
    assert_eq!(encode(&c, &client, "/image", "2+1"), 1);
    client.close().expect("closed");
    c.down();
    for cs in 0..3 {
        let file =
            File::options().read(true).write(true).open(c.dir.path(&format!("cs{}/shard-000/data", cs + 1)));
        let (file, mut block) = (file.expect("opened"), [0; BLOCK]);
        // Blocks keep their place within an extent. The table and the header lie at the start of theirs.
        for at in (0..file.metadata().expect("known").len())
            .step_by(16 * BLOCK)
            .map(|extent| extent + (5 + cs) * BLOCK as u64)
        {
            if file.read_exact_at(&mut block, at).is_ok() && block != [0; BLOCK] {
                file.write_all_at(&[block[0] ^ 1], at).expect("written");
            }
        }
    }
    c.up_with(&[]);
    assert!(read(&c.mnt("image")) == data);
    let repairs = || {
        c.admin(&["get-event"])
            .lines()
            .filter(|line| line.contains("has repaired 32 blocks of fragment"))
            .count()
    };
    wait_until("all fragments are repaired", LONG, || repairs() == 3);
    c.kill("cs2");
    let file = connect(&c).open("/image", LeaseMode::Read).expect("opened");
    Image { file, model: data }.verify();
}

/// `cargo test --release -p pstorage-tests --test cluster -- --ignored --nocapture fio_verifies`
#[test]
#[ignore = "takes a minute, and needs fio"]
fn fio_verifies_an_image_that_is_sealed_and_thawed_while_two_of_eight_servers_are_destroyed() {
    let c = cluster("coding-fio", 8, "1G");
    let (client, is_over) = (connect(&c), std::sync::atomic::AtomicBool::new(false));
    let is_over = |set: bool| is_over.fetch_or(set, std::sync::atomic::Ordering::SeqCst);
    write_synced(&c.mnt("image"), &pattern(1, 64 * MIB / BLOCK));
    let passes = std::thread::scope(|threads| {
        let fio = threads.spawn(|| {
            let words = "--name=a --filename=image --size=64M --io_size=2M --direct=1 --rw=randwrite --bsrange=4k-64k \
                         --ioengine=libaio --iodepth=8 --verify=crc32c --verify_fatal=1 --verify_state_save=0";
            let fio = |seed| run_command(Command::new("fio").args(words.split_whitespace()).arg(format!("--randseed={seed}")).current_dir(c.mnt("")));
            (1..).take_while(|_| !is_over(false)).inspect(|seed| assert!(fio(seed.to_owned()).ok().contains("err= 0"))).count()
        });
        let conversions = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
            for lost in [None, Some(3), Some(6), None] {
                c.admin(&["set-attr", "/image", "encoding=4+2"]);
                ask(&client, "/image", |file| CodingRequest::Encode { file });
                wait_until("a chunk is coded", LONG, || progress(&client, "/image").coded > 0);
                destroy(&c, lost.as_slice());
                assert_eq!(encode(&c, &client, "/image", "none"), 0);
                remove(&c, lost.as_slice());
            }
        }));
        is_over(true);
        let passes = fio.join().expect("fio found no error");
        conversions.map(|()| passes).unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    });
    println!("{passes} passes of fio");
    c.wait_healthy();
    c.check();
}
