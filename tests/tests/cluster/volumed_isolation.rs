//! One disk of `pstorage-volumed` gets into trouble, and the others are served throughout.

use crate::common::*;
use crate::vhost::{read, write};
use crate::volumed::{Daemon, Nbd, cluster, connect, create};
use std::fs;
use std::io::{Read, Write};
use std::os::unix::fs::FileExt;
use std::os::unix::net::UnixStream;
use std::time::Duration;
use vhost::blk::S_OK;
use vhost::driver::{Driver, GUEST_BASE, Layout};

const TIMEOUT: Duration = Duration::from_secs(60);
/// In a chunk that the quota of [`fill_quota`] has no room for.
const BEYOND_QUOTA: u64 = 16 << 20;

fn expect_served(driver: &mut Driver, seed: u64) {
    write(&mut driver.queues[0], 0, &pattern(seed, 1));
    assert!(read(&mut driver.queues[1], 0, 4096) == pattern(seed, 1));
}

fn health(c: &Cluster) -> String {
    c.try_admin(&["health"]).text
}

#[test]
fn truncated_memory_and_random_messages_end_only_their_connection() {
    let c = cluster("isolation-memory", "1");
    ["bad", "good"].iter().for_each(|disk| create(&c, disk));
    let d = Daemon::start(&c, "d");
    let socket = d.attach("bad", "--vhost-user");
    let mut neighbour = connect(&d.attach("good", "--vhost-user"));
    let pid = d.serving_pid();
    for (seed, truncates_record) in [(1, false), (2, true)] {
        let mut guest = connect(&socket);
        expect_served(&mut guest, seed);
        guest.queues[1].ring.write(0, 0, 4096);
        let buffer = guest.queues[1].ring.buffer_address(0) - GUEST_BASE;
        let (memory, record) = guest.files();
        if truncates_record { record.unwrap().set_len(0) } else { memory.set_len(buffer) }.unwrap();
        assert_eq!(guest.queues[1].wait().unwrap_err().kind(), std::io::ErrorKind::ConnectionAborted);
        drop(guest);
        expect_served(&mut neighbour, seed);
        assert!(read(&mut connect(&socket).queues[0], 0, 4096) == pattern(seed, 1));
    }
    wait_until("the log has the reason", TIMEOUT, || d.log().contains("memory is missing"));

    let memory = shards::shared_memory::anonymous_file("random", 1 << 16).unwrap();
    for seed in 0..20 {
        let random = pattern(seed, 1);
        memory.write_all_at(&random, 0).unwrap();
        let mut link = UnixStream::connect(&socket).unwrap();
        for choice in random.chunks(7).take(60) {
            let request = [2, 5, 8, 9, 10, 12, 13, 18, 32, 37, 38][usize::from(choice[0]) % 11];
            let words = [0, 0, 0, 1, 4096, 1 << 16, 128 << 32, u64::MAX];
            let mut message = [request, 9, 48].map(u32::to_ne_bytes).concat();
            message.extend(choice[1..].iter().flat_map(|byte| words[usize::from(byte % 8)].to_ne_bytes()));
            shards::descriptors::send(&link, &message, &[std::os::fd::AsRawFd::as_raw_fd(&memory)]).unwrap();
            link.read_exact(&mut [0; 20]).expect("an acknowledgement or a refusal");
        }
        link.write_all(&random[..5]).unwrap();
        expect_served(&mut neighbour, seed);
    }
    assert_eq!(d.serving_pid(), pid);
}

#[test]
fn queues_that_exceed_their_disks_budget_are_all_served() {
    let c = cluster("isolation-budget", "1");
    create(&c, "wide");
    let d = Daemon::start(&c, "d");
    let layout = Layout { queues: 10, slots: 1, buffer_bytes: 32 << 20 };
    let mut guest = Driver::connect(&d.attach("wide", "--vhost-user"), layout).unwrap();
    for queue in &mut guest.queues {
        queue.ring.read(0, 0, layout.buffer_bytes);
        queue.kick();
    }
    assert!(guest.queues.iter_mut().all(|queue| queue.wait().unwrap().status == S_OK));
}

/// Creates `/t/vhost` and `/t/nbd` with one chunk each, which is all that their quota allows.
fn fill_quota(c: &Cluster) {
    fs::create_dir(c.mnt("t")).unwrap();
    for disk in ["t/vhost", "t/nbd"] {
        create(c, disk);
        let file = fs::File::options().write(true).open(c.mnt(disk)).unwrap();
        file.write_all_at(&pattern(1, 1), 0).and_then(|()| file.sync_all()).unwrap();
    }
    c.admin(&["set-attr", "/t", "quota=2M"]);
}

/// On each disk, one write waits for the quota, and another for the lock of its block.
fn begin_waiting_writes(c: &Cluster, d: &Daemon) -> (Driver, Nbd) {
    let mut driver = connect(&d.attach("t/vhost", "--vhost-user"));
    let mut nbd = Nbd::connect(&d.attach("t/nbd", "--nbd")).unwrap();
    for queue in &mut driver.queues {
        queue.ring.fill(0, &[7; 512]);
        queue.ring.write(0, BEYOND_QUOTA, 512);
        queue.kick();
        nbd.begin_write(BEYOND_QUOTA, &[7; 512]);
    }
    wait_until("both disks wait", TIMEOUT, || health(c).matches("its quota is full").count() == 2);
    (driver, nbd)
}

#[test]
fn writes_that_were_never_sent_go_with_their_guest() {
    let c = cluster("isolation-gone", "1");
    fill_quota(&c);
    let d = Daemon::start(&c, "d");
    drop(begin_waiting_writes(&c, &d));
    let mut driver = connect(&d.attach("t/vhost", "--vhost-user"));
    let mut nbd = Nbd::connect(&d.attach("t/nbd", "--nbd")).unwrap();
    assert!(read(&mut driver.queues[0], 0, 4096) == pattern(1, 1) && nbd.read(0, 4096) == pattern(1, 1));
    c.admin(&["set-attr", "/t", "quota=1G"]);
    // These would queue behind the old writes of the same block.
    write(&mut driver.queues[0], BEYOND_QUOTA + 512, &[8; 512]);
    nbd.write(BEYOND_QUOTA + 512, &[8; 512]);
    assert_eq!([read(&mut driver.queues[0], BEYOND_QUOTA, 512), nbd.read(BEYOND_QUOTA, 512)], [[0; 512]; 2]);
}

#[test]
fn a_daemon_that_stops_leaves_waiting_writes_to_the_next_one() {
    let c = cluster("isolation-stop", "1");
    fill_quota(&c);
    let d = Daemon::start(&c, "d");
    let (mut driver, mut nbd) = begin_waiting_writes(&c, &d);
    // Four fill the budget, so the daemon never begins the fifth.
    for len in [16 << 20, 16 << 20, 16 << 20, 16 << 20, 512] {
        nbd.begin_write(BEYOND_QUOTA, &vec![7; len]);
    }
    d.end("-TERM");
    assert_eq!(nbd.stream.read(&mut [0]).unwrap(), 0, "no reply");
    assert!(driver.queues.iter_mut().all(|queue| queue.ring.next_used().is_none()));
    c.admin(&["set-attr", "/t", "quota=1G"]);
    let d = Daemon::start(&c, "d");
    driver.reconnect(&d.attach("t/vhost", "--vhost-user")).unwrap();
    assert!(driver.queues.iter_mut().all(|queue| queue.wait().unwrap().status == S_OK));
    assert_eq!(read(&mut driver.queues[0], BEYOND_QUOTA, 512), [7; 512]);
}

#[test]
fn a_fenced_nbd_client_gets_errors() {
    let c = cluster("isolation-fenced", "1");
    c.admin(&["set-config", "mds.lease.timeout=2000"]);
    create(&c, "a");
    let d = Daemon::start(&c, "d");
    let socket = d.attach("a", "--nbd");
    let mut nbd = Nbd::connect(&socket).unwrap();
    nbd.write(0, &pattern(1, 1));
    d.end("-KILL");
    let other_writer = fs::File::options().write(true).open(c.mnt("a"));
    other_writer.expect("the open waits until the lease has expired").write_all(&pattern(2, 1)).unwrap();
    let _d = Daemon::start(&c, "d");
    let mut nbd = Nbd::connect(&socket).expect("the negotiation succeeds");
    nbd.begin_write(0, &pattern(3, 1));
    assert_eq!(nbd.errno(), 5);
    assert!(fs::read(c.mnt("a")).unwrap()[..4096] == pattern(2, 1));
}

/// Aborts the thread of the daemon's only connection. Linux prefers the thread whose id `kill` names.
fn abort_connection(d: &Daemon) {
    let pid = d.serving_pid();
    let threads = fs::read_dir(format!("/proc/{pid}/task")).unwrap();
    let is_connection = |thread: &fs::DirEntry| {
        fs::read_to_string(thread.path().join("comm")).is_ok_and(|name| name == "connection\n")
    };
    let thread = threads.flatten().find(is_connection).expect("the connection has a thread");
    send("-ABRT", thread.file_name().to_str().unwrap().parse::<u32>().unwrap());
    wait_until("it is reaped", TIMEOUT, || !fs::exists(format!("/proc/{pid}")).unwrap());
}

#[test]
fn a_disk_that_crashes_the_daemon_twice_is_quarantined_until_it_is_attached_again() {
    let c = cluster("isolation-crash", "1");
    ["bad", "good"].iter().for_each(|disk| create(&c, disk));
    let d = Daemon::start(&c, "d");
    let [bad, good] = ["bad", "good"].map(|disk| d.attach(disk, "--vhost-user"));
    let mut guest = connect(&bad);
    expect_served(&mut guest, 1);
    abort_connection(&d);
    expect_served(&mut guest, 2);
    abort_connection(&d);
    wait_until("health names the disk", TIMEOUT, || {
        health(&c).contains("crashed their daemon twice: /bad on ")
    });
    expect_served(&mut connect(&good), 3);

    d.attach("bad", "--vhost-user");
    d.crash();
    guest.reconnect(&bad).unwrap();
    assert!(read(&mut guest.queues[0], 0, 4096) == pattern(2, 1));
    wait_until("health forgets it", TIMEOUT, || !health(&c).contains("DISK_QUARANTINED"));
}
