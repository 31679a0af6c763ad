//! Real servers are killed and stopped, under load and during repair: how long do requests stall, and what survives?

use crate::common::{Cluster, Load, at_most, descriptors_of, pattern, read, send, wait_until, write_synced};
use pstorage_tests::real::is_running;
use rustix::process::{Pid, PidfdFlags, PidfdGetfdFlags, pidfd_getfd, pidfd_open};
use std::io::{ErrorKind, Read};
use std::net::TcpStream;
use std::time::Duration;

/// Times are measured, so only one cluster runs at a time.
#[test]
fn kill_9_of_the_master_mds_stalls_requests_for_less_than_3_s() {
    let _alone = crate::alone();
    let c = Cluster::new("master");
    c.up_with(&["--shards", "1", "--capacity", "1G"]);
    // Small chunks, so that chunks are allocated and files made while there is no master.
    c.admin(&["set-attr", "/", "chunk-size=1M"]);
    let old = c.master();
    let mut load = Load::new(&c.mnt("f"));
    load.run_for(Duration::from_millis(500));
    c.kill(&format!("mds{old}"));
    let mut names = Duration::ZERO;
    let began = std::time::Instant::now();
    for n in 0.. {
        let one = std::time::Instant::now();
        std::fs::write(c.mnt(&format!("n{n}")), b"made without the old master").expect("names go on");
        names = names.max(one.elapsed());
        load.run_for(Duration::from_millis(100));
        if began.elapsed() > Duration::from_secs(4) {
            break;
        }
    }
    println!("master killed: longest synced write {:?}, longest creation of a file {names:?}", load.longest);
    let worst = load.longest.max(names);
    assert!(worst < at_most(Duration::from_secs(3)), "stalled for {worst:?}{}", c.logs());
    load.verify(&c.mnt("f"));

    // The killed server comes back, follows, and votes: the quorum then survives the loss of another one.
    let new = c.master();
    assert_ne!(new, old);
    c.up();
    c.wait_healthy();
    wait_until("the returned MDS follows", Duration::from_secs(10), || {
        let stat = c.json(&["stat"]);
        let commits = |id: u64| {
            stat["mds"]
                .as_array()
                .unwrap()
                .iter()
                .find(|m| m["mds"] == id)
                .and_then(|m| m["commits"].as_u64())
        };
        commits(old).is_some_and(|have| have + 20 >= commits(new).unwrap_or(u64::MAX))
    });
    c.kill(&format!("mds{new}"));
    load.run_for(Duration::from_secs(3));
    let after = std::fs::write(c.mnt("after"), b"two of three are a quorum");
    assert!(after.is_ok(), "{after:?}\n{}{}{}", c.admin(&["stat"]), c.admin(&["get-event"]), c.logs());
    assert_ne!(c.master(), new);
    load.verify(&c.mnt("f"));
    c.up();
    c.wait_healthy();
    c.check();
}

/// Sockets live as long as the kernel, or here this test, holds them. The server's companion process still ends them.
#[test]
fn peers_of_a_killed_server_hear_of_it_whoever_still_has_its_sockets() {
    let _alone = crate::alone();
    let c = Cluster::new("closer");
    c.up_with(&["--shards", "1", "--capacity", "1G"]);
    let addr = c.json(&["stat"])["cs"][0]["shard_addrs"][0].as_str().expect("an address").to_string();
    let mut peer = TcpStream::connect(&addr).expect("it listens");
    // A connection has no inode until it is accepted.
    let port = format!(":{:04X}", peer.local_addr().expect("it is bound").port());
    wait_until("the server accepts", Duration::from_secs(20), || {
        let table = std::fs::read_to_string("/proc/net/tcp").expect("/proc");
        let mut rows = table.lines().map(|line| line.split_whitespace().collect::<Vec<_>>());
        rows.any(|row| row[2].ends_with(&port) && row[9] != "0")
    });
    peer.set_read_timeout(Some(Duration::from_millis(300))).expect("a time");
    let says_nothing = peer.read(&mut [0]).expect_err("it stands");
    assert_eq!(says_nothing.kind(), ErrorKind::WouldBlock);
    let pid = c.pid("cs1");
    let server = Pid::from_raw(pid as i32).expect("a process");
    let server = pidfd_open(server, PidfdFlags::empty()).expect("it runs");
    let held: Vec<_> = descriptors_of(pid, "socket:")
        .into_iter()
        .map(|fd| pidfd_getfd(&server, fd, PidfdGetfdFlags::empty()).expect("root may"))
        .collect();
    assert!(held.len() > 3, "connections to metadata servers and others, and ours: {held:?}");
    c.kill("cs1");
    peer.set_read_timeout(Some(Duration::from_secs(10))).expect("a time");
    assert_eq!(peer.read(&mut [0]).expect("the end, not silence"), 0);
    drop(held);
}

/// The repair would take half a minute at this rate. Servers end without waiting for it, and it continues afterwards.
#[test]
fn chunk_servers_end_on_request_while_they_fill_others() {
    let _alone = crate::alone();
    let c = Cluster::new("ends");
    c.up_with(&["--mds", "1", "--cs", "4", "--shards", "2", "--capacity", "1G"]);
    for setting in ["mds.wd.offline_tout=1000", "mds.repl.max_rate=1"] {
        c.admin(&["set-config", setting]);
    }
    c.admin(&["set-attr", "/", "chunk-size=4M", "keep-together=off"]);
    let bytes = pattern(1, 128 << 8);
    write_synced(&c.mnt("f"), &bytes);
    c.wait_healthy();
    c.kill("cs4");
    let replicating = || c.json(&["stat"])["chunks"]["replicating"].as_u64().expect("a number") > 0;
    wait_until("copies are made", Duration::from_secs(30), replicating);
    let pids = ["cs1", "cs2", "cs3"].map(|name| (name, c.pid(name)));
    pids.iter().for_each(|(_, pid)| send("-TERM", *pid));
    for (name, pid) in pids {
        wait_until(&format!("{name} ends"), Duration::from_secs(15), || !is_running(pid as i32));
    }
    c.up();
    c.admin(&["set-config", "mds.repl.max_rate=0"]);
    c.wait_healthy();
    assert!(read(&c.mnt("f")) == bytes, "it reads back");
    c.check();
}
