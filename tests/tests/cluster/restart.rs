//! What a server waits for after its predecessor was killed, and what not.

use crate::common::{Bare, Dir, Running, run_command, wait_until};
use pstorage_tests::real::Disk;
use rustix::process::{Pid, PidfdFlags, PidfdGetfdFlags, Signal, kill_process, pidfd_getfd, pidfd_open};
use shards::ring::{self, RingConfig};
use shards::{Buf, Durability, Event, Io, Node, OpId, OpenHow};
use std::fs::{self, File};
use std::os::fd::OwnedFd;
use std::path::PathBuf;
use std::process::Command;
use std::sync::mpsc;
use std::time::Duration;

const LONG: Duration = Duration::from_secs(60);

fn start_cs(b: &Bare) -> Running {
    Running::start("pstorage-csd", &["-r", &b.dir.path("cs"), "--etc", &b.dir.path("etc")])
}

fn is_active(b: &Bare) -> bool {
    b.admin(&["--json", "stat"]).text.contains("\"active\"")
}

/// Kills a server, and keeps its rings open, as a kernel does that is busy with the files of another process.
fn kill_but_keep_rings(server: Running) -> Vec<OwnedFd> {
    let process = pidfd_open(Pid::from_child(&server.0), PidfdFlags::empty()).unwrap();
    let descriptors = fs::read_dir(format!("/proc/{}/fd", server.0.id())).unwrap().flatten();
    let rings: Vec<OwnedFd> = descriptors
        .filter(|fd| fs::read_link(fd.path()).is_ok_and(|to| to.ends_with("anon_inode:[io_uring]")))
        .map(|fd| fd.file_name().to_str().unwrap().parse().unwrap())
        .map(|fd| pidfd_getfd(&process, fd, PidfdGetfdFlags::empty()).unwrap())
        .collect();
    assert!(!rings.is_empty());
    kill_process(Pid::from_child(&server.0), Signal::KILL).unwrap();
    rings
}

#[test]
fn servers_restart_while_the_rings_of_their_predecessors_are_open() {
    let mut b = Bare::new("rings").start();
    let cs = b.start_cs();
    let _rings = [cs, b.mds.take().unwrap()].map(kill_but_keep_rings);
    let listener = format!("@pstorage/127.0.0.1:{}/shared", b.port);
    let is_listening = |line: &str| line.contains(" 00010000 ") && line.ends_with(&listener);
    wait_until("the old address is free", LONG, || {
        !fs::read_to_string("/proc/net/unix").unwrap().lines().any(is_listening)
    });
    let b = b.start();
    let _cs = start_cs(&b);
    wait_until("the server is active", LONG, || is_active(&b));
}

#[test]
fn a_server_says_that_it_waits_for_the_lock_of_a_dead_process_and_can_be_stopped() {
    let b = Bare::new("dead-holder").start();
    drop(b.start_cs());
    wait_until("the server is missed", LONG, || !is_active(&b));
    // The lock outlives flock(1), because the file stays open here.
    let journal = File::open(b.dir.path("cs/shard-000/journal")).unwrap();
    assert!(Command::new("flock").arg("0").stdin(journal.try_clone().unwrap()).status().unwrap().success());
    let log = b.dir.path("cs/logs/csd.log");
    let start_waiting = || {
        fs::write(&log, "").unwrap();
        let server = start_cs(&b);
        let names_it = |line: &str| line.contains("waiting for") && line.contains("shard-000/journal");
        wait_until("the server says why", LONG, || fs::read_to_string(&log).unwrap().lines().any(names_it));
        server
    };
    let mut stopped = start_waiting();
    kill_process(Pid::from_child(&stopped.0), Signal::TERM).unwrap();
    wait_until("the server stops", LONG, || stopped.0.try_wait().unwrap().is_some());
    let _server = start_waiting();
    drop(journal);
    wait_until("the server is active", LONG, || is_active(&b));
}

/// Takes the lock, reports that, and ends with a write in flight.
struct Writer(mpsc::Sender<()>);

impl Node for Writer {
    type Message = ();

    fn handle(&mut self, event: Event<()>, io: &mut dyn Io) {
        match event {
            Event::Start => {
                let how = OpenHow { create: true, direct: true, read_only: false };
                let data = io.open("inner/data", how).unwrap();
                let journal = io.open("journal", how).unwrap();
                io.lock(journal).unwrap();
                self.0.send(()).unwrap();
                io.write(data, 1 << 20, vec![Buf::from_slice(&[2; 4096])], Durability::Buffered, OpId(1));
                io.set_timer(io.now().after(Duration::from_millis(200)), shards::TimerId(1));
            }
            Event::Timer { .. } => io.stop(Ok(())),
            _ => {}
        }
    }
}

struct Frozen(PathBuf);

impl Drop for Frozen {
    fn drop(&mut self) {
        run_command(Command::new("fsfreeze").arg("-u").arg(&self.0));
    }
}

#[test]
fn the_lock_is_granted_only_when_the_writes_of_its_last_holder_have_landed() {
    let dir = Dir::new("late-write");
    let at = |name: &str| dir.0.join(name);
    let Some(_outer) = Disk::new(&at("image"), &at("outer"), 128 << 20) else { return };
    let Some(_inner) = Disk::new(&at("outer/image"), &at("inner"), 64 << 20) else { return };
    // No commit of the inner file system may hang, which would hold up the first writer as well.
    run_command(Command::new("mount").args(["-o", "remount,commit=600"]).arg(at("inner"))).ok();
    crate::common::write_synced(&at("inner/data"), &vec![1; 2 << 20]);
    let start = || {
        let (sender, has_lock) = mpsc::channel();
        (ring::spawn(RingConfig::new("writer", &dir.0, wire::framing), || Writer(sender)).unwrap(), has_lock)
    };
    run_command(Command::new("fsfreeze").arg("-f").arg(at("outer"))).ok();
    let frozen = Frozen(at("outer"));
    let (first, has_lock) = start();
    has_lock.recv_timeout(LONG).unwrap();
    let (second, has_lock) = start();
    assert!(has_lock.recv_timeout(Duration::from_secs(2)).is_err(), "the old write is still in flight");
    drop(frozen);
    has_lock.recv_timeout(LONG).unwrap();
    [first, second].into_iter().for_each(|writer| writer.join().unwrap());
}
