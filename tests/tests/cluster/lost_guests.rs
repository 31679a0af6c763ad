//! Guests that have lost their disks or wait for them, and the sockets of disks that another host has taken over.

use crate::common::*;
use crate::fencing::shell;
use crate::vhost::write;
use crate::volumed::{Daemon, Nbd, cluster, connect, create};
use nix::sched::{CloneFlags, unshare};
use std::io::Read;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(60);

/// Runs `work` on a thread whose children see another name of the host.
pub fn on<T: Send>(host: &str, work: impl FnOnce() -> T + Send) -> T {
    let renamed = || {
        unshare(CloneFlags::CLONE_NEWUTS).and_then(|()| nix::unistd::sethostname(host)).expect("renamed");
        work()
    };
    std::thread::scope(|threads| threads.spawn(renamed).join().expect("it succeeds"))
}

/// Gives this thread, and the programs that it starts, a host name of their own.
pub fn become_host(host: &str) -> bool {
    let renamed = unshare(CloneFlags::CLONE_NEWUTS).and_then(|()| nix::unistd::sethostname(host));
    renamed.inspect_err(|why| skipped(&format!("no namespace for a host name: {why}"))).is_ok()
}

fn health(c: &Cluster) -> String {
    c.try_admin(&["health"]).text
}

/// The exit status, and the state of the first disk.
fn status(d: &Daemon, words: &[&str]) -> (i32, String) {
    let ended = d.ask(&[&["guest-status", "--json"], words].concat());
    let facts: serde_json::Value = serde_json::from_str(&ended.text).expect("JSON");
    (ended.code, facts["disks"][0]["state"].as_str().unwrap_or_default().into())
}

fn closes_connections(socket: &Path) -> bool {
    UnixStream::connect(socket).is_ok_and(|mut stream| {
        stream.set_read_timeout(Some(Duration::from_secs(1))).expect("a valid time");
        stream.read(&mut [0]).is_ok_and(|count| count == 0)
    })
}

#[test]
fn old_guests_of_a_fenced_host_are_reported_and_keep_it_fenced() {
    let c = cluster("lost-fenced", "1");
    ["used", "idle"].iter().for_each(|disk| create(&c, disk));
    if !become_host("old") {
        return;
    }
    let d = Daemon::start(&c, "d");
    d.attach("idle", "--nbd");
    let socket = c.dir.path("used.sock");
    let agent = |action: &str| {
        let given = format!("OCF_RESKEY_socket='{socket}' OCF_RESKEY_daemon='{}'", c.dir.path("d"));
        shell(&c, &format!("OCF_RESKEY_cluster=local OCF_RESKEY_path=/used {given} attachment {action}")).code
    };
    let elsewhere = |words: &[&str]| on("other", || c.try_admin(&[&["host"], words].concat()));
    assert_eq!(agent("start"), 0);
    let mut guest = connect(socket.as_ref());
    write(&mut guest.queues[0], 0, &[1; 4096]);
    assert_eq!((status(&d, &["/used"]), agent("monitor")), ((0, "ok".into()), 0));

    elsewhere(&["fence", "old"]).ok();
    elsewhere(&["unfence", "old"]).refused(&["old guests", "1 disk", "--force"]);
    c.try_admin(&["host", "unfence", "OLD"]).refused(&["another host", "--force"]);
    let said = health(&c);
    assert!(said.contains("GUEST_WITHOUT_DISK") && said.contains("/used on old (fenced)"), "{said}");
    assert_eq!(status(&d, &["--socket", "/unknown", "--socket", &socket]), (3, "lost".into()));
    assert_eq!(status(&d, &["/idle"]), (0, "unused".into()));
    assert_eq!(agent("monitor"), 1);

    // A process that starts on a fenced host gets no session.
    d.crash();
    wait_until("it knows the guest", TIMEOUT, || status(&d, &["/used"]) == (3, "lost".into()));
    shell(&c, "fence_pstorage -c local -o on -n old").ok();
    wait_until("the guest is still lost", TIMEOUT, || health(&c).contains("/used on old\n"));
    drop(guest);
    wait_until("health forgets it", TIMEOUT, || !health(&c).contains("GUEST_WITHOUT_DISK"));
    assert_eq!(agent("monitor"), 0);
}

#[test]
fn a_guest_that_waits_for_another_one_is_reported_until_that_ends() {
    let c = cluster("lost-waits", "1");
    create(&c, "disk");
    let [a, b] = ["a", "b"].map(|name| Daemon::start(&c, name));
    let mut first = Nbd::connect(&a.attach("disk", "--nbd")).unwrap();
    first.write(0, &[1; 512]);
    let _second = UnixStream::connect(b.attach("disk", "--nbd")).unwrap();
    wait_until("the daemon knows", TIMEOUT, || status(&b, &[]) == (0, "waits".into()));
    assert!(!health(&c).contains("GUEST_WAITING"));
    let cause = format!("/disk on {0} (written on {0})", shards::host::host_name());
    wait_until("health names it", TIMEOUT, || health(&c).contains(&cause));
    drop(first);
    wait_until("health forgets it", TIMEOUT, || !health(&c).contains("GUEST_WAITING"));
    assert_eq!(status(&b, &[]), (0, "ok".into()));
}

#[test]
fn a_disk_that_was_taken_over_keeps_a_socket_that_closes_connections() {
    let c = cluster("lost-taken", "1");
    ["a", "b"].iter().for_each(|disk| create(&c, disk));
    if !become_host("old") {
        return;
    }
    let old = Daemon::start(&c, "old");
    let [a, b] = ["a", "b"].map(|disk| old.attach(disk, "--nbd"));
    let mut guest = Nbd::connect(&a).unwrap();
    guest.write(0, &[1; 512]);
    wait_until("the guest is recorded", TIMEOUT, || {
        c.json(&["volume", "list", "/a"])["volumes"][0]["attachments"][0]["state"] == "owned"
    });
    old.end("-KILL");
    drop(guest);
    // As after a reboot. The hosts of this test share their directories.
    std::fs::remove_dir_all(a.parent().unwrap()).unwrap();

    become_host("heir");
    c.admin(&["host", "fence", "old"]);
    let said = health(&c);
    assert!(said.contains("/a on old (fenced and silent)") && !said.contains("/b on old"), "{said}");
    let heir = Daemon::start(&c, "heir");
    heir.ask(&["attach", "--from-host", "old"]).ok();
    assert!(!health(&c).contains("GUEST_WITHOUT_DISK"));
    for disk in ["a", "b"] {
        heir.ask(&["detach", &format!("/{disk}")]).ok();
        heir.attach(disk, "--nbd");
    }

    become_host("old");
    let old = Daemon::start(&c, "old");
    wait_until("the fenced host has given its disks up", TIMEOUT, || status(&old, &["/b"]).1 == "taken-over");
    assert!(closes_connections(&a));
    assert!(old.log().lines().any(|line| line.contains("connection_refused") && line.contains("heir")));
    assert_eq!(status(&old, &["--socket", a.to_str().unwrap()]), (3, "taken-over".into()));
    on("heir", || c.admin(&["host", "unfence", "old"]));
    old.crash();
    wait_until("the next process has the socket", TIMEOUT, || closes_connections(&a));
    old.end("-TERM");

    let old = Daemon::start(&c, "old");
    assert!(closes_connections(&a) && closes_connections(&b));
    assert!(old.ask(&["detach", "/a"]).ok().contains("is detached"));
    assert!(!a.exists());
    Nbd::connect(&old.attach("b", "--nbd")).unwrap().write(0, &[2; 512]);
    old.ask(&["detach", "/b", "--force"]).ok();
    old.end("-TERM");
    assert_eq!(status(&Daemon::start(&c, "old"), &[]), (0, String::new()));
}
