//! Files and values as people save and type them, through the real programs. Unit tests of `host::input` have the forms.

use crate::common::{Bare, Cluster, Dir, Running, free_ports, run, shrink_journal};
use nix::pty::{OpenptyResult, openpty};
use nix::sys::termios::{FlowArg, LocalFlags, tcflow, tcgetattr};
use pstorage_tests::processes::{programs, wait_until};
use std::fs;
use std::os::unix::process::ExitStatusExt;
use std::process::{Child, Command};
use std::time::Duration;

#[test]
fn edited_files_and_typed_values_work_like_clean_ones() {
    let b = Bare::new("typed").start();
    let write = |name: &str, bytes: &[u8]| fs::write(b.dir.path(name), bytes).unwrap();
    write("etc/location", b"\xef\xbb\xbf# Gr\xf6\xdfe\r\n\"cellar.1.rack7\" \r\n");
    write(
        "etc/clusters/bare/bs.list",
        format!("\u{feff}127.000.000.001 {}\r\n10.30.100\r\n", b.port).as_bytes(),
    );
    let cs = b.start_cs();
    let stat = b.admin(&["stat"]).ok().to_string();
    assert!(
        stat.contains("cellar.1.rack7") && stat.contains("bs.list: line 2: '10.30.100' is not"),
        "{stat}"
    );
    drop(cs);
    write("etc/location", b"a.b.c\n\nd.e.f\n");
    b.daemon("pstorage-csd", "cs").refused(&["location: line 3"]);

    b.admin(&["set-config", "MDS.wd.offline_tout=2h", "net.encrypt=OFF"]).ok();
    assert!(b.admin(&["get-config"]).ok().contains("mds.wd.offline_tout=7200000\n"));
    b.admin(&["set-attr", "-p", "/", "chunk-size=32MiB"]).ok();
    assert!(b.admin(&["get-attr", "-p", "/"]).ok().contains("chunk-size=33554432"));
    b.admin(&["get-attr", "-p", "/a\x1b[2J"]).refused(&[r"/a\u001b[2J"]);

    write("password", b"\xef\xbb\xbf# ours\r\nplant-Password-of-the-cluster \r\n");
    let (other, by_name) = (b.dir.path("other"), format!("localhost:{}", b.port));
    let join = ["auth-node", "-b", &by_name, "--password-file", &b.dir.path("password")];
    run("pstorage", &[&["-c", "bare", "--etc", &other], &join[..]].concat()).ok();
}

#[test]
fn a_password_that_release_0_1_set_with_a_byte_order_mark_stays_valid() {
    let dir = Dir::new("typed-bom");
    let (mds, etc, password) = (dir.path("mds"), dir.path("etc"), dir.path("password"));
    let addr = format!("127.0.0.1:{}", free_ports());
    // Only the first mark is removed, so the second one becomes part of the password.
    fs::write(&password, "\u{feff}\u{feff}secret\n").unwrap();
    let make =
        ["-c", "x", "--etc", &etc, "make-mds", "-I", "-a", &addr, "-r", &mds, "--password-file", &password];
    assert!(run("pstorage", &make).ok().contains("password: line 1: "));
    shrink_journal(&mds);
    let _mds = Running::start("pstorage-mdsd", &["-r", &mds, "--etc", &etc]);
    let join = |text: &str| {
        fs::write(&password, text).unwrap();
        run(
            "pstorage",
            &["-c", "x", "--etc", &dir.path("other"), "auth-node", "-b", &addr, "--password-file", &password],
        )
    };
    join("secret\n").refused(&["wrong password"]);
    join("\u{feff}secret\r\n").ok();
}

#[test]
fn a_block_device_is_refused_with_the_next_step() {
    use nix::sys::stat::{Mode, SFlag, makedev, mknod};
    let dir = Dir::new("typed-device");
    let (device, etc) = (dir.path("disk"), dir.path("etc"));
    // No driver has this number.
    if mknod(&*device, SFlag::S_IFBLK, Mode::S_IRUSR, makedev(0, 1)).is_err() {
        return crate::common::skipped("only root can create a device");
    }
    for make in [&["make-cs"][..], &["make-mds", "-I", "-a", "127.0.0.1"]] {
        run("pstorage", &[&["-c", "x", "--etc", &etc], make, &["-r", &device]].concat())
            .refused(&["is a block device", "create a file system"]);
    }
}

#[test]
fn a_retention_without_a_clear_unit_is_explained_and_asked_about_on_a_terminal() {
    let b = Bare::new("typed-retention").start();
    let has = |line: &str| b.admin(&["get-attr", "/"]).ok().lines().any(|shown| shown == line);
    assert_eq!(b.admin(&["set-attr", "/", "trash=1y", "bandwidth-limit=100MB/s"]).ok(), "");
    assert!(has("trash=365d") && has("bandwidth-limit=100M"));
    assert!(b.admin(&["set-attr", "/", "trash=30"]).ok().contains("30 seconds. Write 30d"));
    assert!(b.admin(&["trash", "empty", "--older-than", "7", "-y"]).ok().contains("7 seconds. Write 7d"));
    let on_terminal = |words: &[&str], answer: &str| {
        let pty = openpty(None, None).unwrap();
        nix::unistd::write(&pty.master, answer.as_bytes()).unwrap();
        let mut set = Command::new(programs().join("pstorage"));
        set.args(["-c", "bare", "--etc", &b.dir.path("etc"), "set-attr", "/"]).args(words);
        set.stdin(pty.slave).output().unwrap().status.success()
    };
    assert!(!on_terminal(&["tier=1", "trash=1d", "snapshot-schedule=1M:12"], "no\n"));
    assert!(has("trash=30s") && has("tier=0"));
    assert!(on_terminal(&["trash=3M"], "yes\n") && has("trash=3m"));
    assert!(on_terminal(&["trash=5", "--yes"], "no\n") && has("trash=5s"));
    assert!(on_terminal(&["trash=off"], "no\n") && has("trash=0"));
}

#[test]
fn path_at_snapshot_never_takes_the_place_of_a_file_with_that_name() {
    let c = Cluster::new("typed-at");
    c.up_with(&["--mds", "1", "--cs", "1", "--shards", "1", "--capacity", "1G"]);
    let snapshots = |path: &str| c.json(&["snapshot", "list", path])["snapshots"].as_array().unwrap().len();
    fs::write(c.mnt("a"), "old").unwrap();
    for name in ["/a@one", "/a@two", &c.dir.path("mnt@all")] {
        c.admin(&["snapshot", "create", name]);
    }
    assert_eq!(["/a", "/a@two", "/"].map(snapshots), [2, 1, 1]);
    c.try_admin(&["snapshot", "list", "/a@three"]).refused(&["no snapshot 'three'"]);
    for usage in ["/a", "/@all/a"] {
        assert_eq!(c.try_admin(&["snapshot", "delete", usage]).code, 2);
    }
    fs::write(c.mnt("a@one"), "another file").unwrap();
    assert_eq!(c.json(&["snapshot", "create", "/a@one"])["path"], "/a@one");
    c.try_admin(&["snapshot", "delete", "/a@one"]).refused(&["separately"]);
    c.admin(&["snapshot", "delete", &c.dir.path("mnt/a@two")]);
    assert_eq!(["/a", "/a@one"].map(snapshots), [1, 1]);
}

/// Starts a command that asks for a password twice, on a terminal whose stopped output holds it at its first prompt.
fn held_at_prompt(dir: &Dir) -> (OpenptyResult, Child) {
    let mut pty = openpty(None, None).unwrap();
    pty.master = pty.master.try_clone().unwrap(); // A copy is not inherited, so a failed test hangs up on the program.
    tcflow(&pty.slave, FlowArg::TCOOFF).unwrap();
    let mut make = Command::new("setsid");
    // A shell's background job would ignore SIGINT.
    make.args(["--ctty", "env", "--default-signal=INT"]);
    make.arg(programs().join("pstorage")).stdin(pty.slave.try_clone().unwrap());
    make.args(["-c", "x", "--etc", &dir.path("etc"), "make-mds", "-I", "-p", "-r", &dir.path("mds")]);
    (pty, make.args(["-a", &format!("127.0.0.1:{}", free_ports())]).spawn().unwrap())
}

fn has_flags(pty: &OpenptyResult, flags: LocalFlags) -> bool {
    tcgetattr(&pty.slave).unwrap().local_flags.contains(flags)
}

#[test]
fn the_echo_is_off_before_a_password_is_asked_for_and_on_afterwards() {
    let dir = Dir::new("typed-echo");
    let (pty, mut make) = held_at_prompt(&dir);
    wait_until("the echo is off", Duration::from_secs(30), || !has_flags(&pty, LocalFlags::ECHO));
    nix::unistd::write(&pty.master, b"secret\nsecret\n").unwrap();
    tcflow(&pty.slave, FlowArg::TCOON).unwrap();
    assert!(make.wait().unwrap().success() && has_flags(&pty, LocalFlags::ECHO));
}

#[test]
fn ctrl_c_at_a_password_prompt_restores_the_terminal() {
    let dir = Dir::new("typed-ctrl-c");
    let (pty, mut make) = held_at_prompt(&dir);
    tcflow(&pty.slave, FlowArg::TCOON).unwrap();
    wait_until("the terminal is raw", Duration::from_secs(30), || !has_flags(&pty, LocalFlags::ISIG));
    nix::unistd::write(&pty.master, b"sec\x03").unwrap();
    assert_eq!(make.wait().unwrap().signal(), Some(nix::libc::SIGINT));
    assert!(has_flags(&pty, LocalFlags::ECHO | LocalFlags::ICANON | LocalFlags::ISIG));
}
