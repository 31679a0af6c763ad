//! Servers that start on an old copy of their directory, with real processes.

use crate::common::{
    Bare, Cluster, Running, halt, pattern, read, run, run_command, wait_until, write_synced,
};
use crate::read_cache::Mount;
use std::fs::{self, File};
use std::io::Write;
use std::process::Command;
use std::time::Duration;

const LONG: Duration = Duration::from_secs(30);

#[test]
fn an_old_copy_of_a_chunk_server_is_refused_and_the_server_itself_is_not() {
    let c = Cluster::new("old-copy");
    c.up_with(&["--mds", "1", "--shards", "1", "--capacity", "512M"]);
    let (server, copy, aside) = (c.dir.path("cs2"), c.dir.path("copy"), c.dir.path("aside"));
    let (old, new) = (pattern(1, 256), pattern(2, 256));
    write_synced(&c.mnt("file"), &old);
    // Copy the directory, as a snapshot of a virtual machine or a backup does.
    halt(c.pid("cs2"));
    run_command(Command::new("cp").args(["-a", &server, &copy])).ok();
    c.signal("cs2", "-CONT");
    c.wait_healthy();
    write_synced(&c.mnt("file"), &new);
    // The heartbeat that reports this space also tells how far the journal has come.
    let free_bytes = || c.json(&["stat"])["cs"][1]["free_bytes"].as_u64().unwrap();
    let before = free_bytes();
    write_synced(&c.mnt("later"), &pattern(3, 16 << 8));
    wait_until("the server to report its progress", LONG, || free_bytes() + (12 << 20) < before);
    c.kill("cs2");

    fs::rename(&server, &aside).unwrap();
    fs::rename(&copy, &server).unwrap();
    let etc = c.dir.path("etc");
    let args = ["-r", server.as_str(), "--etc", etc.as_str()];
    run("pstorage-csd", &args).refused(&["an old copy of its directory", "make-cs", "--accept-loss"]);
    assert!(read(&c.mnt("file")) == new);

    fs::rename(&server, &copy).unwrap();
    fs::rename(&aside, &server).unwrap();
    let running = Running::start("pstorage-csd", &args);
    wait_until("the server itself to be let in", LONG, || {
        let stat = c.json(&["stat"]);
        stat["cs"].as_array().unwrap().iter().all(|cs| cs["status"] == "active")
    });
    assert!(read(&c.mnt("file")) == new);
    c.check();
    drop(running);
}

#[test]
fn a_clone_of_a_running_chunk_server_is_refused_and_leaves_no_trace() {
    let b = Bare::new("clone").start();
    let (server, clone, etc) = (b.dir.path("cs"), b.dir.path("clone"), b.dir.path("etc"));
    let start = |dir: &str| Running::start("pstorage-csd", &["-r", dir, "--etc", &etc]);
    let record = || {
        let stat: serde_json::Value = serde_json::from_str(b.admin(&["--json", "stat"]).ok()).unwrap();
        ["status", "tier", "location"].map(|key| stat["cs"][0].get(key).expect(key).clone())
    };
    drop(b.start_cs());
    wait_until("it is missed", LONG, || record()[0] != "active");
    run_command(Command::new("cp").args(["-a", &server, &clone])).ok();
    b.admin(&["configure-cs", "-r", &clone, "-a", "127.0.0.2", "-t", "2", "--location", "far.far.away"]).ok();
    let mut original = start(&server);
    wait_until("it is back", LONG, || record()[0] == "active");
    let before = record();
    // The first time both have started equally often, and the second time the clone more often.
    for _ in 0..2 {
        b.daemon("pstorage-csd", "clone").refused(&["duplicate", "make-cs"]);
        assert_eq!(record(), before);
    }
    assert!(original.0.try_wait().unwrap().is_none(), "the original runs on");

    // A disk that was pulled from a host which hangs looks the same, until that host has been silent for long enough.
    drop(original);
    let stopped = start(&server);
    wait_until("it is back", LONG, || record()[0] == "active");
    stopped.signal("-STOP");
    fs::remove_dir_all(&clone).unwrap();
    run_command(Command::new("cp").args(["-a", &server, &clone])).ok();
    b.admin(&["configure-cs", "-r", &clone, "-a", "127.0.0.2", "-t", "2"]).ok();
    let _moved = start(&clone);
    wait_until("the moved disk to be let in", LONG, || {
        record()[..2] == [serde_json::json!("active"), 2.into()]
    });
}

/// A cluster that is down, with the files "old" and "new". Its metadata server runs on a copy from between the two, and the
/// newest directory is "aside".
fn with_old_metadata(name: &str, copies: usize) -> Cluster {
    let c = Cluster::new(name);
    let up = || c.up_with(&["--mds", "1", "--shards", "1", "--capacity", "512M"]);
    up();
    c.admin(&["set-config", &format!("mds.archive.copies={copies}")]);
    write_synced(&c.mnt("old"), &pattern(1, 256));
    c.down();
    let (server, copy) = (c.dir.path("mds1"), c.dir.path("copy"));
    run_command(Command::new("cp").args(["-a", &server, &copy])).ok();
    up();
    write_synced(&c.mnt("new"), &pattern(2, 256));
    c.wait_archived(copies);
    c.down();
    fs::rename(&server, c.dir.path("aside")).unwrap();
    fs::rename(&copy, &server).unwrap();
    c
}

#[test]
fn an_old_copy_of_a_metadata_server_stops_and_is_recovered_from_the_archive() {
    let c = with_old_metadata("reverted-mds", 3);
    let (server, etc) = (c.dir.path("mds1"), c.dir.path("etc"));
    let start = |name: &str| Running::start("pstorage-csd", &["-r", &c.dir.path(name), "--etc", &etc]);
    let servers = ["cs1", "cs2"].map(start);
    let words = ["older than its archive", "an old copy of its directory", "recover-mds"];
    run("pstorage-mdsd", &["-r", &server, "--etc", &etc]).refused(&words);
    drop(servers);
    run("pstorage-mdsd", &["-r", &server, "--etc", &etc]).refused(&words);
    let recover = ["recover-mds", "-r", &server, "--force"];
    c.try_admin(&recover).refused(&["known to be outdated", "no chunk server has called", "--no-archive"]);

    let servers = ["cs1", "cs2", "cs3"].map(start);
    assert!(c.admin(&recover).contains("The archive on the chunk servers has"));
    drop(servers);
    c.up_with(&[]);
    assert!(read(&c.mnt("old")) == pattern(1, 256) && read(&c.mnt("new")) == pattern(2, 256));
    c.check();
}

#[test]
fn the_successor_of_a_master_that_has_not_checked_its_log_checks_it_too() {
    let c = Cluster::new("unchecked-master");
    let shape = ["--shards", "1", "--capacity", "256M", "--journal-size", "4M"];
    c.up_with(&shape);
    c.wait_archived(3);
    c.down();
    let etc = c.dir.path("etc");
    let start =
        |n| Some(Running::start("pstorage-mdsd", &["-r", &c.dir.path(&format!("mds{n}")), "--etc", &etc]));
    let mut servers = [1, 2, 3].map(start);
    let await_search = |what| {
        wait_until(what, LONG, || c.try_admin(&["--json", "health"]).text.contains("METADATA_UNCHECKED"))
    };
    await_search("the master to miss the chunk servers");
    // Its followers get an entry of its term.
    c.admin(&[&["make-cs", "-r", &c.dir.path("cs4")], &shape[..]].concat());
    servers[c.master() as usize - 1] = None;
    await_search("its successor to miss them too");
}

#[test]
fn without_an_archive_an_old_copy_of_a_metadata_server_has_nothing_deleted_or_overwritten() {
    let c = with_old_metadata("old-mds", 0);
    c.up_with(&[]);
    wait_until("the event log to say so", LONG, || {
        c.admin(&["get-event"]).contains("the metadata is older than the data")
    });
    // Otherwise its chunk would get the number of a chunk of "new".
    let brief = Mount::new(&c, "brief", &["-o", "timeout=5"]);
    let mut file = File::create(brief.file("newer")).unwrap();
    assert!(file.write_all(&pattern(3, 256)).and_then(|()| file.sync_all()).is_err());
    drop((file, brief));
    c.down();

    fs::remove_dir_all(c.dir.path("mds1")).unwrap();
    fs::rename(c.dir.path("aside"), c.dir.path("mds1")).unwrap();
    c.up_with(&[]);
    assert!(read(&c.mnt("new")) == pattern(2, 256));
    c.check();
}
