//! What the chunk servers of one host share: its ports and its memory.

use crate::common::{Bare, Running, free_ports, run_command, wait_until};
use crate::metrics::{scrape, sum};
use engine::ports::{self, PORTS};
use std::fs;
use std::net::{SocketAddr, TcpListener};
use std::path::Path;
use std::process::Command;
use std::time::Duration;

const LONG: Duration = Duration::from_secs(60);

fn make(b: &Bare, name: &str, shards: &str) {
    b.admin(&["make-cs", "-r", &b.dir.path(name), "--shards", shards, "--capacity", "256M", "-s", "32M"])
        .ok();
}

fn start(b: &Bare, name: &str, more: &[&str]) -> Running {
    Running::start("pstorage-csd", &[&["-r", &b.dir.path(name), "--etc", &b.dir.path("etc")], more].concat())
}

/// Waits until so many servers are active, and returns their ports as the cluster knows them.
fn ports_of_active(b: &Bare, count: usize) -> Vec<Vec<u16>> {
    let mut all = Vec::new();
    wait_until("the servers are active", LONG, || {
        let stat: serde_json::Value = serde_json::from_str(b.admin(&["--json", "stat"]).ok()).unwrap();
        let active = stat["cs"].as_array().unwrap().iter().filter(|cs| cs["status"] == "active");
        let addrs =
            active.map(|cs| serde_json::from_value::<Vec<SocketAddr>>(cs["shard_addrs"].clone()).unwrap());
        all = addrs.map(|addrs| addrs.iter().map(SocketAddr::port).collect()).collect();
        all.len() == count
    });
    all
}

#[test]
fn servers_that_start_together_get_rows_of_ports_and_keep_them() {
    let b = Bare::new("port-rows").start();
    // The rows at which these three begin to search overlap.
    let names = [("cs1", "6"), ("cs2", "3"), ("cs3", "2")].map(|(name, shards)| {
        make(&b, name, shards);
        name
    });
    let running = names.map(|name| start(&b, name, &[]));
    let rows = ports_of_active(&b, 3);
    for row in &rows {
        assert!(row.windows(2).all(|pair| pair[1] == pair[0] + 1), "{rows:?}");
        assert!(row.iter().all(|port| PORTS.contains(port)), "{rows:?}");
    }
    wait_until("the ports are stored", LONG, || {
        names.map(|name| ports::kept(Path::new(&b.dir.path(name)))) == *rows
    });
    drop(running);
    ports_of_active(&b, 0);

    // A stored port can be anywhere, also where the next server would begin.
    let old_port = PORTS.start + 24;
    fs::write(b.dir.path("cs3/shard-000/port"), old_port.to_string()).unwrap();
    make(&b, "cs4", "8");
    let _new = start(&b, "cs4", &[]);
    let new_row = ports_of_active(&b, 1).remove(0);
    assert!(!new_row.contains(&old_port), "{new_row:?}");
    let _running = names.map(|name| start(&b, name, &[]));
    assert_eq!(ports_of_active(&b, 4)[..3], [rows[0].clone(), rows[1].clone(), vec![old_port, rows[2][1]]]);
}

#[test]
fn a_shard_whose_port_is_taken_moves_unless_it_is_a_copy_of_a_running_one() {
    let b = Bare::new("port-taken").start();
    drop(b.start_cs());
    ports_of_active(&b, 0);
    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    fs::write(b.dir.path("cs/shard-000/port"), taken.local_addr().unwrap().port().to_string()).unwrap();
    let mut original = start(&b, "cs", &[]);
    let moved = ports_of_active(&b, 1).remove(0);
    assert!(PORTS.contains(&moved[0]), "{moved:?}");
    wait_until("the port is stored", LONG, || ports::kept(Path::new(&b.dir.path("cs"))) == moved);

    original.signal("-STOP");
    run_command(Command::new("cp").args(["-a", &b.dir.path("cs"), &b.dir.path("copy")])).ok();
    original.signal("-CONT");
    b.daemon("pstorage-csd", "copy").refused(&["in use", "CS#1 already runs on this host"]);
    assert_eq!(ports_of_active(&b, 1), [moved]);
    assert!(original.0.try_wait().unwrap().is_none());
}

#[test]
fn a_running_server_follows_its_share_of_the_memory_and_doctor_counts_the_same() {
    let b = Bare::new("cache-budget").start();
    let budget = b.dir.path("etc/cache-memory");
    fs::write(&budget, "720M\n").unwrap();
    make(&b, "cs1", "2");
    let addr = SocketAddr::from(([127, 0, 0, 1], free_ports()));
    let _running = start(&b, "cs1", &["--metrics", &addr.to_string()]);
    ports_of_active(&b, 1);
    let map_cache_mib = || sum(&scrape(addr), "pstorage_cs_map_cache_size_bytes", "") as u64 >> 20;
    // The metadata server has a share too, and half of a share is for small writes.
    assert_eq!(map_cache_mib(), 180);
    make(&b, "cs2", "1");
    wait_until("the share shrinks", LONG, || map_cache_mib() == 120);
    let doctor = || b.admin(&["doctor"]).text;
    assert!(
        doctor().contains("[ OK ] caches: up to 480.0MB, and the host's budget is 720.0MB"),
        "{}",
        doctor()
    );
    b.admin(&["configure-cs", "-r", &b.dir.path("cs2"), "--map-cache", "1G"]).ok();
    assert!(doctor().contains("cs2 --map-cache auto"), "{}", doctor());
    fs::write(&budget, "plenty\n").unwrap();
    assert!(doctor().contains("cache-memory: line 1"), "{}", doctor());
}
