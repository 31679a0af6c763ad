//! A chunk server and the limits of its file system: one that grows, and one whose files are too small for a shard.

use crate::common::{
    Bare, Cluster, Running, pattern, programs, read, run_command, skipped, wait_until, write_synced,
};
use std::fs::{self, File};
use std::io::{ErrorKind, Write};
use std::process::{Command, Stdio};
use std::time::Duration;

const MB: u64 = 1 << 20;
const LONG: Duration = Duration::from_secs(60);

fn server(b: &Bare) -> serde_json::Value {
    serde_json::from_str::<serde_json::Value>(b.admin(&["--json", "stat"]).ok()).unwrap()["cs"][0].take()
}

fn capacity_mb(b: &Bare, cs: &str) -> u64 {
    let running = Running::start("pstorage-csd", &["-r", cs, "--etc", &b.dir.path("etc")]);
    wait_until("the server is active", LONG, || server(b)["status"] == "active");
    let total_bytes = server(b)["total_bytes"].as_u64().unwrap();
    drop(running);
    wait_until("the server is missed", LONG, || server(b)["status"] != "active");
    total_bytes / MB
}

#[test]
fn a_grown_file_system_is_used() {
    let b = Bare::new("grown").start();
    let (disk, cs) = (b.dir.path("disk"), b.dir.path("disk/cs"));
    fs::create_dir(&disk).unwrap();
    let mount = |options: &str| {
        run_command(Command::new("mount").args(["-t", "tmpfs", "-o", options, "none", &disk]))
    };
    if mount("size=400M").code != 0 || !shards::host::supports_direct_io(disk.as_ref()).unwrap() {
        return skipped("no tmpfs with direct I/O here");
    }
    b.admin(&["make-cs", "-r", &cs, "--shards", "2", "--journal-size", "8M"]).ok();
    assert!((360..400).contains(&capacity_mb(&b, &cs)));
    let running = Running::start("pstorage-csd", &["-r", &cs, "--etc", &b.dir.path("etc")]);
    wait_until("the server is active", LONG, || server(&b)["status"] == "active");
    mount("remount,size=2500M").ok();
    wait_until("the running server grows", LONG, || server(&b)["free_bytes"].as_u64() > Some(2200 * MB));
    drop(running);
    wait_until("the server is missed", LONG, || server(&b)["status"] != "active");
    mount("remount,size=5000M").ok();
    assert!((4600..5000).contains(&capacity_mb(&b, &cs)));

    let configure = |size: &str| b.admin(&["configure-cs", "-r", &cs, "--capacity", size]);
    configure("1G").refused(&["can only grow"]);
    configure("6G").refused(&["has space for", "not for 6144 MB"]);
    configure("4800M").ok();
    mount("remount,size=9000M").ok();
    assert!((4700..=4800).contains(&capacity_mb(&b, &cs)), "a capacity that was given stays");
    assert!(configure("auto").ok().contains("grows with the file system"));
    assert!((8400..9000).contains(&capacity_mb(&b, &cs)));
}

#[test]
fn the_files_of_other_programs_are_not_counted_as_data() {
    let b = Bare::new("foreign").start();
    let (disk, cs, image) = (b.dir.path("disk"), b.dir.path("disk/cs"), b.dir.path("image"));
    fs::create_dir(&disk).unwrap();
    let mounted = run_command(Command::new("mount").args(["-t", "tmpfs", "-o", "size=400M", "none", &disk]));
    if mounted.code != 0 || !shards::host::supports_direct_io(disk.as_ref()).unwrap() {
        return skipped("no tmpfs with direct I/O here");
    }
    b.admin(&["make-cs", "-r", &cs, "--shards", "2", "--journal-size", "8M"]).ok();
    let _running = Running::start("pstorage-csd", &["-r", &cs, "--etc", &b.dir.path("etc")]);
    wait_until("the server is active", LONG, || server(&b)["status"] == "active");
    fs::write(&image, pattern(1, 4 << 8)).unwrap();
    b.admin(&["volume", "import", &image, "/image"]).ok();
    fs::write(b.dir.path("disk/other"), vec![1; 200 << 20]).unwrap();
    let fs_mb = |key: &str| {
        let stat: serde_json::Value = serde_json::from_str(b.admin(&["--json", "stat"]).ok()).unwrap();
        stat["fs"][key].as_u64().unwrap() / MB
    };
    wait_until("the server has seen the file", LONG, || fs_mb("free_bytes") < 200);
    wait_until("only the image counts", LONG, || fs_mb("used_bytes") == 4);
}

/// `ulimit -f` gives the same error as the end of a file on ext4, at a size that a test can fill.
fn limited(program: &str, megabytes: u64) -> Command {
    let mut shell = Command::new("sh");
    shell
        .args(["-c", &format!("ulimit -f {}; exec \"$@\"", megabytes * MB / 512), "-"])
        .arg(programs().join(program));
    shell
}

fn start_with_limit(c: &Cluster, megabytes: u64) -> Running {
    let mut shell = limited("pstorage-csd", megabytes);
    shell.args(["-r", &c.dir.path("cs1"), "--etc", &c.dir.path("etc")]);
    let running = Running(shell.stdin(Stdio::null()).stderr(Stdio::null()).spawn().unwrap());
    wait_until("the server is active", LONG, || c.json(&["stat"])["cs"][0]["status"] == "active");
    running
}

#[test]
fn a_shard_outgrows_the_largest_file_and_a_lower_limit_only_means_no_space() {
    let c = Cluster::new("file-limit");
    let up = || {
        c.up_with(&["--mds", "1", "--cs", "1", "--shards", "1", "--replicas", "1:1", "--capacity", "256M"])
    };
    let missed =
        || wait_until("the server is missed", LONG, || c.json(&["stat"])["cs"][0]["status"] != "active");
    up();
    let (first, second) = (pattern(1, 3 << 8), pattern(2, 20 << 8));
    write_synced(&c.mnt("first"), &first);
    c.kill("cs1");
    c.admin(&["configure-cs", "-r", &c.dir.path("cs1"), "--journal-size", "4M"]);
    missed();
    let running = start_with_limit(&c, 8);
    write_synced(&c.mnt("second"), &second);
    assert_eq!(fs::metadata(c.dir.path("cs1/shard-000/data.1")).unwrap().len(), 8 * MB);
    drop(running);
    missed();

    let mut running = start_with_limit(&c, 5);
    let mut third = File::create(c.mnt("third")).unwrap();
    let error = third.write_all(&second).and_then(|()| third.sync_all()).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::StorageFull, "{error}");
    assert!(running.0.try_wait().unwrap().is_none(), "the server runs on");
    drop((third, running));
    c.down();

    let segment = c.dir.path("cs1/shard-000/data.2");
    fs::rename(&segment, c.dir.path("aside")).unwrap();
    let line = ["-r", &c.dir.path("cs1"), "--etc", &c.dir.path("etc")];
    crate::common::run("pstorage-csd", &line).refused(&["data.2"]);
    fs::rename(c.dir.path("aside"), &segment).unwrap();
    up();
    assert!(read(&c.mnt("first")) == first && read(&c.mnt("second")) == second);
}

#[test]
fn a_new_server_has_only_the_capacity_that_its_files_hold_until_it_has_started() {
    let b = Bare::new("pending-capacity").start();
    let (cs, etc) = (b.dir.path("cs"), b.dir.path("etc"));
    let make = [
        "-c",
        "bare",
        "--etc",
        &etc,
        "make-cs",
        "-r",
        &cs,
        "--shards",
        "1",
        "-s",
        "4M",
        "--capacity",
        "512M",
    ];
    run_command(limited("pstorage", 300).args(make)).ok();
    let capacity_bytes = || engine::control::read(cs.as_ref()).unwrap().capacity_bytes;
    assert_eq!(capacity_bytes(), 300 * MB);
    let _running = Running(limited("pstorage-csd", 300).args(["-r", &cs, "--etc", &etc]).spawn().unwrap());
    wait_until("the server has a second file", LONG, || {
        fs::exists(format!("{cs}/shard-000/data.1")).unwrap()
    });
    assert_eq!(capacity_bytes(), 512 * MB);
}

#[test]
fn the_daemons_in_the_io_path_are_io_flushers() {
    /// `PF_MEMALLOC_NOIO | PF_LOCAL_THROTTLE`.
    const FLUSHER: u64 = 0x0018_0000;
    let status = fs::read_to_string("/proc/self/status").unwrap();
    let capabilities = status.lines().find_map(|line| line.strip_prefix("CapEff:\t")).unwrap();
    if u64::from_str_radix(capabilities, 16).unwrap() & 1 << 24 == 0 {
        return skipped("no CAP_SYS_RESOURCE here");
    }
    let c = Cluster::new("flushers");
    c.up_with(&["--mds", "1", "--cs", "1", "--shards", "1", "--replicas", "1:1", "--capacity", "256M"]);
    for (daemon, pid) in [("mds1", c.pid("mds1")), ("cs1", c.pid("cs1")), ("mount", c.serving_pid())] {
        for thread in fs::read_dir(format!("/proc/{pid}/task")).unwrap() {
            let Ok(stat) = fs::read_to_string(thread.unwrap().path().join("stat")) else { continue };
            let flags: u64 = stat.rsplit_once(") ").unwrap().1.split(' ').nth(6).unwrap().parse().unwrap();
            assert_eq!(flags & FLUSHER, FLUSHER, "{daemon}: {stat}");
        }
    }
}

#[test]
fn an_image_takes_what_df_has_promised_however_many_shards_there_are() {
    let c = Cluster::new("one-budget");
    let shape = ["--mds", "1", "--cs", "1", "--shards", "8", "--replicas", "1:1", "--capacity", "256M"];
    c.up_with(&[&shape[..], &["--journal-size", "32M"]].concat());
    c.admin(&["set-config", "mds.alloc.free_space_margin=0"]);
    let free_mb = || shards::host::space(c.mnt("").as_ref()).unwrap().1 / MB;
    wait_until("df knows the server", LONG, || free_mb() > 200);
    // Four chunks, each twice as large as the share of a shard.
    let (promised, megabyte) = (free_mb(), pattern(1, 256));
    let mut image = File::create(c.mnt("image")).unwrap();
    (0..promised * 9 / 10).for_each(|_| image.write_all(&megabyte).unwrap());
    image.sync_all().unwrap();
    wait_until("df shows the rest", LONG, || free_mb() <= promised / 10 + 2);
    let refused =
        (0..promised / 5).find_map(|_| image.write_all(&megabyte).and_then(|()| image.sync_all()).err());
    assert_eq!(refused.map(|error| error.kind()), Some(ErrorKind::StorageFull));
}

#[test]
fn each_shard_runs_on_the_core_that_it_was_given() {
    let [first, .., last] = engine::cores::allowed()[..] else { return skipped("only one core here") };
    let b = Bare::new("cores").start();
    let (cs, etc) = (b.dir.path("cs"), b.dir.path("etc"));
    let make =
        |cores: &str| b.admin(&["make-cs", "-r", &cs, "-s", "8M", "--capacity", "256M", "--cores", cores]);
    make("8000").refused(&["core 8000 is not available"]);
    make(&format!("{first},{last}")).ok();
    // An isolated core is outside the affinity with which programs start.
    engine::cores::pin(first);
    b.admin(&["configure-cs", "-r", &cs, "--cores", &format!("{first},{last}")]).ok();
    let cores_of_shards = || {
        let running = Running::start("pstorage-csd", &["-r", &cs, "--etc", &etc]);
        let is = |status: &str| b.admin(&["--json", "stat"]).ok().contains(&format!("\"{status}\""));
        wait_until("the server is active", LONG, || is("active"));
        let threads = fs::read_dir(format!("/proc/{}/task", running.0.id())).unwrap();
        let states: Vec<String> = threads
            .filter_map(|thread| fs::read_to_string(thread.unwrap().path().join("status")).ok())
            .collect();
        drop(running);
        wait_until("the server is missed", LONG, || !is("active"));
        [0, 1].map(|shard| {
            let is_shard =
                |name: &str| name.starts_with("Name:\tcs-") && name.ends_with(&format!(".{shard}"));
            let state = states.iter().find(|state| state.lines().any(is_shard)).unwrap();
            state
                .lines()
                .find_map(|line| line.strip_prefix("Cpus_allowed_list:\t"))
                .unwrap()
                .parse::<u16>()
                .ok()
        })
    };
    assert_eq!(cores_of_shards(), [Some(first), Some(last)]);
    b.admin(&["configure-cs", "-r", &cs, "--cores", "any"]).ok();
    assert_eq!(cores_of_shards(), [Some(first); 2], "as they were started");
}
