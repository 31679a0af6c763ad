//! Whose an attachment is: of which file, which cluster, which host and which process.

use crate::common::*;
use crate::volumed::{Daemon, Nbd, cluster, create};
use pstorage_tests::debian::Debian;
use serde_json::Value;
use std::fs;
use std::os::unix::process::CommandExt;
use std::process::Command;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(60);
const NOBODY: u32 = 65534;

fn stored(c: &Cluster, daemon: &str) -> Value {
    serde_json::from_slice(&fs::read(c.dir.path(&format!("{daemon}/attachments.json"))).unwrap()).unwrap()
}

#[test]
fn a_second_process_on_an_nbd_socket_only_reads_unless_the_disk_is_shared() {
    let qemu = match Debian::with(&["qemu-utils"]) {
        Ok(qemu) => qemu,
        Err(why) => return skipped(&format!("qemu-utils can't be fetched: {why}")),
    };
    let c = cluster("attached-second", "1");
    let d = Daemon::start(&c, "d");
    for (disk, options) in [("alone", &[][..]), ("shared", &["--shared"])] {
        create(&c, disk);
        let socket = d.attach_with(disk, "--nbd", options);
        let second = |words: &str| {
            let line = format!(
                "{} -f raw {words} 'nbd+unix:///?socket={}'",
                qemu.command("qemu-io"),
                socket.display()
            );
            run_command(Command::new("sh").args(["-c", &line])).code == 0
        };
        let mut guest = Nbd::connect(&socket).unwrap();
        guest.write(0, &[1; 512]);
        assert_eq!(fs::remove_file(c.mnt(disk)).unwrap_err().kind(), std::io::ErrorKind::ResourceBusy);
        assert!(second("-r -c 'read -P 1 0 512'"));
        assert_eq!(second("-c 'write -P 2 0 512'"), disk == "shared");
        assert_eq!(guest.read(0, 512) == [1; 512], disk == "alone");
        c.admin(&["nbd", &format!("/{disk}"), "--socket", socket.to_str().unwrap(), "--resize", "64M"]);
        drop(guest);
        assert!(second("-c 'write -P 3 60M 512'"), "the next guest gets the disk");
    }
}

#[test]
fn the_owner_of_an_nbd_socket_grows_its_disk_only_if_that_is_allowed() {
    let c = cluster("attached-resize", "1");
    let d = Daemon::start(&c, "d");
    // The user may not be able to reach the directories of the build and of the test.
    let program = fs::File::open(programs().join("pstorage")).unwrap();
    for (disk, options) in [("fixed", &[][..]), ("grows", &["--allow-resize"])] {
        create(&c, disk);
        let socket = d.attach_with(disk, "--nbd", &[&["--socket-owner", "65534"], options].concat());
        let mut resize = Command::new("/proc/self/fd/0");
        resize.args([
            "-c",
            "local",
            "nbd",
            disk,
            "--socket",
            &format!("/proc/self/fd/1/{disk}"),
            "--resize",
            "64M",
        ]);
        resize.stdin(program.try_clone().unwrap()).stdout(fs::File::open(socket.parent().unwrap()).unwrap());
        let said = String::from_utf8(resize.current_dir("/").uid(NOBODY).output().unwrap().stderr).unwrap();
        assert_eq!(said.contains("--allow-resize"), disk == "fixed", "{said}");
        assert_eq!(Nbd::connect(&socket).unwrap().size == 64 << 20, disk == "grows", "{said}");
    }
}

#[test]
fn detach_goes_by_the_file_that_has_the_path_now() {
    let c = cluster("attached-renamed", "1");
    let d = Daemon::start(&c, "d");
    let [a, b, gone] = ["a", "b", "gone"].map(|disk| {
        create(&c, disk);
        d.attach(disk, "--nbd")
    });
    fs::rename(c.mnt("a"), c.mnt("former")).and_then(|()| fs::rename(c.mnt("b"), c.mnt("a"))).unwrap();
    fs::remove_file(c.mnt("gone")).unwrap();
    create(&c, "gone");
    d.ask(&["detach", "/a"]).ok();
    d.ask(&["detach", "/a"]).refused(&["present name", "--socket"]);
    d.ask(&["detach", "/gone"]).ok();
    assert_eq!([a, b, gone].map(|socket| socket.exists()), [true, false, false]);
}

#[test]
fn a_new_cluster_of_the_same_name_inherits_no_attachment() {
    let [old, new] = ["attached-old", "attached-new"].map(|name| cluster(name, "1"));
    create(&old, "a");
    create(&new, "somebody-elses");
    let d = Daemon::start(&old, "d");
    let socket = d.attach("a", "--nbd");
    d.end("-TERM");
    fs::rename(old.dir.path("d"), new.dir.path("d")).unwrap();
    let d = Daemon::start(&new, "d");
    wait_until("the daemon notices", TIMEOUT, || d.log().contains("other_cluster") && !socket.exists());
    assert_eq!(stored(&new, "d")["attachments"], Value::Array(Vec::new()));
}

#[test]
fn the_disks_of_a_dead_daemon_are_listed_and_taken_over_and_it_returns_without_them() {
    let c = cluster("attached-dead", "1");
    let host = shards::host::host_name();
    let [dead, heir] = ["dead", "heir"].map(|name| Daemon::start(&c, name));
    ["a", "b"].iter().for_each(|disk| create(&c, disk));
    c.admin(&["snapshot", "create", "/a@s"]);
    dead.attach_with("a", "--vhost-user", &["--queues", "2", "--socket-owner", "65534"]);
    let socket = dead.attach_with("b", "--nbd", &["--shared"]);
    dead.attach("a@s", "--nbd");
    heir.ask(&["attach", "--from-host", &host]).refused(&["still serves"]);
    dead.end("-TERM");
    heir.ask(&["attach", "--from-host", "mistyped"]).refused(&["host list"]);

    let listed = || c.json(&["volume", "list", "--host", &host])["volumes"].take();
    wait_until("the daemon's report has gone", TIMEOUT, || listed()[1]["frontend"].is_null());
    assert_eq!(listed()[1]["attachments"][0]["socket"].as_str(), socket.to_str());
    c.try_admin(&["volume", "delete", "-y", "/b"]).refused(&["--lost-host"]);
    for _ in 0..2 {
        heir.ask(&["attach", "--from-host", &host.to_uppercase()]).ok();
        assert_eq!(stored(&c, "heir"), stored(&c, "dead"));
    }
    c.wait_healthy();

    let _returned = Daemon::start(&c, "dead");
    wait_until("it has dropped them", TIMEOUT, || listed()[1]["attachments"][1].is_null());
    wait_until("all of them", TIMEOUT, || stored(&c, "dead")["attachments"][0].is_null());
    Nbd::connect(&socket).unwrap().write(0, &[1; 512]);
}

#[test]
fn the_result_of_a_command_outlasts_a_crash_of_daemon_and_master() {
    let c = cluster("attached-crash", "1");
    create(&c, "a");
    create(&c, "b");
    let is_missed = |path: &str| c.try_admin(&["health"]).text.contains(&format!("{path} (pstorage-volumed"));
    let daemon = Daemon::start(&c, "d");
    daemon.attach("a", "--nbd");
    daemon.attach("b", "--nbd");
    daemon.end("-TERM");
    wait_until("both disks are missed", TIMEOUT, || is_missed("/a") && is_missed("/b"));

    let daemon = Daemon::start(&c, "d");
    daemon.ask(&["detach", "/b"]).ok();
    c.kill("mds1");
    daemon.end("-KILL");
    c.up();
    wait_until("only the attached disk is missed", TIMEOUT, || is_missed("/a") && !is_missed("/b"));
}
