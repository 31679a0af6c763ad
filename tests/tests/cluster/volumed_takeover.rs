//! An upgrade or a crash of `pstorage-volumed` that its guests do not notice.

use crate::common::*;
use crate::vhost::{read, write};
use crate::volumed::{Daemon, Nbd, cluster, connect, create, expect_writes, submit_writes};
use pstorage_tests::real::is_running;
use std::fs;
use std::io::Read;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use vhost::blk::S_OK;
use vhost::driver::{Driver, Layout};

const TIMEOUT: Duration = Duration::from_secs(60);

fn open_files(pid: u32) -> usize {
    fs::read_dir(format!("/proc/{pid}/fd")).expect("it runs").count()
}

#[test]
fn a_paused_guest_and_one_that_migrates_keep_their_connections_and_the_supervisor_nothing_after_them() {
    let c = cluster("takeover-paused", "1");
    create(&c, "a");
    let d = Daemon::start(&c, "d");
    let socket = d.attach("a", "--vhost-user");
    let without_guest = open_files(d.supervisor_pid());
    let mut guest = connect(&socket);
    for (seed, replace) in (1..).zip([Daemon::upgrade, Daemon::crash, Daemon::upgrade]) {
        let data = submit_writes(&mut guest, seed);
        expect_writes(&mut guest, &data);
        // The next process is asked where the queues stand before it has run them.
        replace(&d);
        let bases = guest.stop().unwrap();
        assert_eq!(bases, [5 * seed as u16; 2]);
        d.upgrade();
        guest.resume(&bases).unwrap();
    }
    guest.start_log().unwrap();
    d.upgrade();
    read(&mut guest.queues[0], 0, 4096);
    assert!(guest.take_dirty(guest.queues[0].ring.buffer_address(0)), "the dirty log goes on");
    assert!(
        open_files(d.supervisor_pid()) < without_guest + 12,
        "it keeps only the newest file of each kind"
    );
    drop(guest);
    wait_until("the guest's files are closed", TIMEOUT, || open_files(d.supervisor_pid()) <= without_guest);
}

#[test]
fn an_nbd_connection_outlasts_an_upgrade_and_a_crash_unless_that_loses_a_request() {
    let c = cluster("takeover-nbd", "1");
    create(&c, "a");
    let d = Daemon::start(&c, "d");
    let mut nbd = Nbd::connect(&d.attach("a", "--nbd")).unwrap();
    let is_upgraded = AtomicBool::new(false);
    std::thread::scope(|threads| {
        threads.spawn(|| {
            // Requests follow each other without a gap, and are larger than the socket's buffer.
            let blocks = [pattern(1, 129), pattern(2, 3)];
            nbd.begin_write(0, &blocks[0]);
            while !is_upgraded.load(Ordering::Relaxed) {
                for data in &blocks {
                    nbd.begin_write(1 << 20, data);
                    assert_eq!(nbd.errno(), 0);
                }
            }
            assert_eq!(nbd.errno(), 0);
        });
        (0..3).for_each(|_| d.upgrade());
        is_upgraded.store(true, Ordering::Relaxed);
    });
    d.upgrade();
    d.crash();
    assert!(nbd.read(0, 129 * 4096) == pattern(1, 129));

    // Writes that wait for longer than an upgrade does go to the next process.
    halt(c.pid("cs1"));
    for block in 0..3 {
        nbd.begin_write(block * 4096, &pattern(4 + block, 1));
        assert!(!nbd.answers_within(Duration::from_millis(300)));
        d.upgrade();
    }
    c.signal("cs1", "-CONT");
    assert_eq!([(); 3].map(|()| nbd.errno()), [0; 3]);
    nbd.write(4096, &pattern(9, 1));
    d.upgrade();
    assert!(nbd.read(0, 3 * 4096) == [pattern(4, 1), pattern(9, 1), pattern(6, 1)].concat());

    halt(c.pid("cs1"));
    nbd.begin_write(0, &pattern(3, 1));
    assert!(!nbd.answers_within(Duration::from_secs(1)));
    d.crash();
    c.signal("cs1", "-CONT");
    assert_eq!(nbd.stream.read(&mut [0]).unwrap(), 0, "its client must send the write again");
}

#[test]
fn the_memory_of_guests_is_in_no_core_dump_and_is_unmapped_after_the_successor_has_begun() {
    let c = cluster("takeover-memory", "1");
    create(&c, "a");
    let d = Daemon::start(&c, "d");
    let large = Layout { queues: 1, slots: 16, buffer_bytes: 32 << 20 };
    let mut guest = Driver::connect(&d.attach("a", "--vhost-user"), large).unwrap();
    for replace in [Daemon::upgrade, Daemon::crash] {
        assert_eq!(write(&mut guest.queues[0], 0, &pattern(1, 1)), S_OK);
        let mappings = fs::read_to_string(format!("/proc/{}/smaps", d.serving_pid())).unwrap();
        let (_, of_guest) = mappings.split_once("vhost-driver").expect("the guest's memory is mapped");
        let flags = of_guest.lines().find(|line| line.starts_with("VmFlags")).unwrap();
        assert!(flags.contains(" dd"), "{flags}");

        let mut holder = 0;
        wait_until("the holder waits", TIMEOUT, || {
            let threads = fs::read_dir(format!("/proc/{}/task", d.serving_pid())).unwrap().flatten();
            let children: String = threads
                .filter_map(|thread| fs::read_to_string(thread.path().join("children")).ok())
                .collect();
            holder = children.trim().parse().unwrap_or(0);
            fs::read_to_string(format!("/proc/{holder}/comm")).is_ok_and(|name| name == "pstorage-holder\n")
        });
        assert_eq!(open_files(holder), 1);
        // A holder that is stopped stands for one that needs a minute.
        send("-STOP", holder);
        replace(&d);
        assert!(read(&mut guest.queues[0], 0, 4096) == pattern(1, 1));
        assert!(fs::read_to_string(format!("/proc/{holder}/maps")).unwrap().contains("vhost-driver"));
        send("-CONT", holder);
        wait_until("the holder has exited", TIMEOUT, || !is_running(holder as i32));
    }
}
