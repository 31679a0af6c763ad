//! `snapshot diff`, `send` and `receive`, and NBD's dirty bitmaps: between two clusters, and into a plain file.

use crate::common::{Cluster, Ended, Running, pattern, programs, run_command, skipped, wait_until};
use pstorage_tests::debian::Debian;
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt, lchown, symlink};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

const TIMEOUT: Duration = Duration::from_secs(60);
const EXTENT: u64 = 64 << 10;
const MIB: u64 = 1 << 20;

pub fn small(name: &str) -> Cluster {
    let c = Cluster::new(name);
    c.up_with(&["--mds", "1", "--cs", "1", "--shards", "1", "--capacity", "1G", "--journal-size", "16M"]);
    c
}

/// Runs a line of the shell in the cluster's directory. `p` is `pstorage` for the cluster.
pub fn shell(c: &Cluster, line: &str) -> Ended {
    let p = format!("p() {{ '{}' -c local --etc etc \"$@\"; }}", programs().join("pstorage").display());
    run_command(Command::new("sh").args(["-c", &format!("{p}; {line}")]).current_dir(&c.dir.0))
}

pub fn write_at(path: &Path, offset: u64, bytes: &[u8]) {
    let file = File::options().create(true).truncate(false).write(true).open(path).expect("it opens");
    file.write_all_at(bytes, offset).and_then(|()| file.sync_all()).expect("written");
}

/// All that a stream carries of each path below `root`, with the changes that commands have just made.
pub fn described(root: &Path) -> BTreeMap<PathBuf, String> {
    // A mount trusts its caches for a second.
    std::thread::sleep(Duration::from_millis(1200));
    shown(root)
}

/// The same as far as the mount knows it now.
pub fn shown(root: &Path) -> BTreeMap<PathBuf, String> {
    let (mut all, mut paths) = (BTreeMap::new(), vec![root.to_path_buf()]);
    while let Some(path) = paths.pop() {
        let Ok(m) = path.symlink_metadata() else { continue };
        let contents = match m.file_type() {
            kind if kind.is_file() => {
                format!("{} {}", m.len(), wire::crc(&fs::read(&path).unwrap_or_default()))
            }
            kind if kind.is_symlink() => format!("{:?}", fs::read_link(&path).ok()),
            _ => String::new(),
        };
        let mut value = [0; 16];
        let xattr = rustix::fs::lgetxattr(&path, "user.colour", &mut value)
            .ok()
            .map(|length| value[..length].to_vec());
        let numbers = (m.mode(), m.uid(), m.gid(), m.nlink(), m.mtime(), m.mtime_nsec());
        all.insert(
            path.strip_prefix(root).expect("below it").into(),
            format!("{numbers:?} {contents} {xattr:?}"),
        );
        if m.is_dir() {
            paths.extend(fs::read_dir(&path).into_iter().flatten().flatten().map(|entry| entry.path()));
        }
    }
    all
}

pub fn becomes(copy: &Path, original: &BTreeMap<PathBuf, String>) {
    let began = Instant::now();
    while shown(copy) != *original && began.elapsed() < TIMEOUT {
        std::thread::sleep(Duration::from_millis(50));
    }
    assert_eq!(shown(copy), *original);
}

#[test]
fn a_directory_travels_whole_and_then_by_its_changes_and_a_bad_stream_changes_nothing() {
    let (a, b) = (small("send-a"), small("send-b"));
    a.admin(&["set-attr", "/", "chunk-size=1M"]);
    let (at, stream) = (|name: &str| a.mnt("vms").join(name), |name: &str| a.dir.path(name));
    let colour =
        |name: &str| rustix::fs::setxattr(at(name), "user.colour", b"red", rustix::fs::XattrFlags::empty());
    fs::create_dir_all(at("old/deep")).unwrap();
    for (seed, name) in (1..).zip(["disk", "moved", "same", "old/deep/gone", "becomes-dir"]) {
        write_at(&at(name), MIB * u64::from(seed == 1), &pattern(seed, if seed < 3 { 768 } else { 1 }));
    }
    symlink("../elsewhere", at("link")).unwrap();
    shell(&a, "cd mnt/vms && mkfifo fifo && ln same old/deep/also && ln becomes-dir linked && echo bytes >$(printf 'caf\\351')").ok();
    lchown(at("same"), Some(7), Some(8)).unwrap();
    fs::set_permissions(at("same"), fs::Permissions::from_mode(0o4750)).unwrap();
    ["same", "disk", ""].into_iter().try_for_each(colour).unwrap();
    shell(&a, "p snapshot create /vms s1 && p snapshot send /vms s1 >full").ok();
    let first = described(&at(""));

    write_at(&at("disk"), 2 * MIB + 5, b"new");
    shell(&a, "cd mnt/vms && fallocate -p -o 3M -l 128K disk && truncate -s 5000000 disk && ln disk disk2")
        .ok();
    shell(&a, "cd mnt/vms && rm -r old becomes-dir link && mkdir becomes-dir && mv moved becomes-dir/ && ln -s x link").ok();
    rustix::fs::removexattr(at("disk"), "user.colour").unwrap();
    shell(&a, "p snapshot create /vms s2 && p snapshot send /vms s2 --from s1 >changes").ok();
    let second = described(&at(""));
    let changes = fs::read(stream("changes")).unwrap();
    assert!((EXTENT..EXTENT + 2000).contains(&(changes.len() as u64)), "{} bytes", changes.len());
    let diff = a.admin(&["snapshot", "diff", "/vms", "s1", "s2"]);
    assert!(
        diff.contains("becomes-dir/moved (from moved)") && diff.contains("removed") && !diff.contains("fifo"),
        "{diff}"
    );

    let receive = |path: &str, name: &str| shell(&b, &format!("p snapshot receive {path} <{}", stream(name)));
    let names = || shell(&b, "ls -A mnt").ok().to_string();
    receive("/copy", "changes").refused(&["since snapshot 's1'", "no such snapshot"]);
    receive("/copy", "full").ok();
    becomes(&b.mnt("copy"), &first);
    let mut damaged = changes.clone();
    damaged[40_000] ^= 1;
    for (bytes, why) in [(&changes[..changes.len() - 1], "cut off"), (&damaged[..], "wrong checksum")] {
        fs::write(stream("bad"), bytes).unwrap();
        receive("/copy", "bad").refused(&[why]);
    }
    // A receiver that is killed in the middle.
    b.admin(&["set-config", "mds.lease.timeout=3000"]);
    let mut command = Command::new(programs().join("pstorage"));
    command
        .args(["-c", "local", "--etc", &b.dir.path("etc"), "snapshot", "receive", "/copy"])
        .stdin(Stdio::piped());
    let mut killed = Running(command.spawn().unwrap());
    killed.0.stdin.as_ref().unwrap().write_all(&changes[..changes.len() - 100]).unwrap();
    wait_until("its staging directory", TIMEOUT, || names().contains(".receive-"));
    killed.0.kill().unwrap();
    wait_until("the end of its session", TIMEOUT, || !names().contains(".receive-"));
    b.admin(&["set-config", "mds.lease.timeout=10000"]);
    assert_eq!(described(&b.mnt("copy")), first);
    assert_eq!(
        b.json(&["snapshot", "list", "/copy", "--no-space"])["snapshots"].as_array().unwrap().len(),
        1
    );

    write_at(&b.mnt("copy/local"), 0, b"in no snapshot");
    receive("/copy", "changes").refused(&["has changed since", "--force"]);
    receive("/copy --force", "changes").ok();
    receive("/copy", "changes").ok();
    receive("/copy", "full").refused(&["--force"]);
    becomes(&b.mnt("copy"), &second);
    // Another snapshot of the same name is another base.
    shell(&a, "p snapshot delete /vms s2 && p snapshot create /vms s2 && p snapshot create /vms s3").ok();
    shell(&a, "p snapshot send /vms s3 --from s2 >other").ok();
    receive("/copy", "other").refused(&["another snapshot of this name"]);

    // Intact records that try to go through a symbolic link.
    let mut crafted = b"PSSTREAM\x01\0\0\0".to_vec();
    let mut crc = wire::crc(&crafted);
    let text = |text: &str| [&(text.len() as u32).to_le_bytes()[..], text.as_bytes()].concat();
    for (kind, body) in [
        (1u32, [&[1, 0, 0, 0][..], &[0; 16], &[9; 16], &text("s")].concat()),
        (3, [&text("up")[..], &[4, 0, 0, 0], &text("../../copy")].concat()),
        (2, text("up/same")),
        (7, Vec::new()),
    ] {
        let record = [&kind.to_le_bytes()[..], &(body.len() as u32).to_le_bytes(), &body].concat();
        crc = wire::crc_of(&[&crc.to_le_bytes(), &record]);
        crafted.extend(record.into_iter().chain(crc.to_le_bytes()));
    }
    fs::write(stream("crafted"), crafted).unwrap();
    receive("/new", "crafted").refused(&["up/same", "not a directory"]);
    assert!(!names().contains("new") && described(&b.mnt("copy")) == second);
    b.check();
}

#[test]
fn the_changes_of_an_image_reach_a_plain_file_another_path_and_qemu() {
    let c = small("send-file");
    fs::create_dir(c.mnt("vm")).unwrap();
    let (image, backup) = (c.mnt("vm/disk"), c.dir.0.join("backup"));
    write_at(&image, 0, &pattern(1, 512));
    write_at(&image, 100 * MIB, &pattern(2, 3)[..10_000]);
    write_at(&c.mnt("vm/other"), 0, b"other");
    let both = |options: &str| {
        let send = format!("p snapshot send /vm/disk {options} >stream");
        shell(
            &c,
            &format!(
                "{send} && p snapshot receive /copy <stream && p snapshot receive --to-file backup <stream"
            ),
        )
        .ok();
        let original = fs::read(&image).unwrap();
        assert!(
            fs::read(&backup).unwrap() == original && backup.metadata().unwrap().blocks() < 4 * MIB / 512
        );
        wait_until("the mount shows the copy", TIMEOUT, || {
            fs::read(c.mnt("copy")).is_ok_and(|copy| copy == original)
        });
    };
    c.admin(&["snapshot", "create", "/vm", "s1"]);
    both("s1");
    write_at(&image, 3 * EXTENT + 1, b"changed");
    write_at(&image, 70 * MIB, b"new");
    shell(
        &c,
        "fallocate -p -o 1M -l 64K mnt/vm/disk && truncate -s 80M mnt/vm/disk && p snapshot create /vm s2",
    )
    .ok();
    shell(&c, "p snapshot send /vm/other s2 --from s1 | p snapshot receive --to-file backup")
        .refused(&["another snapshot"]);
    shell(&c, "p snapshot send /vm s2 | p snapshot receive --to-file backup")
        .refused(&["stream of a directory"]);
    both("s2 --from s1");

    let diff = c.json(&["snapshot", "diff", "/vm/disk", "s1", "s2"]);
    let range = |offset: u64, hole| serde_json::json!({ "offset": offset, "length": EXTENT, "hole": hole });
    assert_eq!(
        diff["ranges"],
        serde_json::json!([range(3 * EXTENT, false), range(MIB, true), range(70 * MIB, false)])
    );
    c.try_admin(&["snapshot", "diff", "/vm/disk", "s0", "s2"]).refused(&["no snapshot 's0'"]);

    let (etc, socket) = (c.dir.path("etc"), c.dir.path("sock"));
    c.try_admin(&["nbd", "/vm/disk", "--socket", &socket, "--bitmap", "s1"]).refused(&["PATH@SNAPSHOT"]);
    let tools = match Debian::with(&["qemu-utils", "libnbd-bin"]) {
        Ok(tools) => tools,
        Err(why) => return skipped(&format!("qemu-utils and libnbd-bin can't be fetched: {why}")),
    };
    let nbd = ["-c", "local", "--etc", &etc, "nbd", "/vm@s2/disk", "--socket", &socket, "--bitmap", "s1"];
    let _served = Running::start("pstorage", &nbd);
    wait_until("the socket", TIMEOUT, || std::os::unix::net::UnixStream::connect(&socket).is_ok());
    let dirty = |program: &str,
                 arguments: &str,
                 start: &str,
                 is_dirty: &dyn Fn(&serde_json::Value) -> bool| {
        let line = format!("{} {arguments}", tools.command(program));
        let map: Vec<serde_json::Value> = serde_json::from_str(shell(&c, &line).ok()).unwrap();
        let dirty: Vec<_> =
            map.iter().filter(|e| is_dirty(e)).map(|e| (e[start].as_u64(), e["length"].as_u64())).collect();
        assert_eq!(
            dirty,
            [3 * EXTENT, MIB, 70 * MIB].map(|offset| (Some(offset), Some(EXTENT))),
            "{program}"
        );
    };
    let context = "qemu:dirty-bitmap:s1";
    dirty("nbdinfo", &format!("--json --map={context} 'nbd+unix:///?socket={socket}'"), "offset", &|e| {
        e["type"] == 1
    });
    // qemu shows the bitmap in place of the allocation, so a dirty extent looks like a hole.
    let options = format!("driver=nbd,server.type=unix,server.path={socket},x-dirty-bitmap={context}");
    dirty("qemu-img", &format!("map --output=json --image-opts {options}"), "start", &|e| e["data"] == false);
}

/// An image of `SEND_IMAGE_MB` (default 1024) of which 1 % changes in extents of 64 KiB. `PSTORAGE_PROGRAMS` names the
/// directory of optimised programs.
#[test]
#[ignore = "prints figures; docs/testing.md has the command"]
fn figures_of_an_incremental_stream() {
    let megabytes: u64 = std::env::var("SEND_IMAGE_MB").map_or(1024, |text| text.parse().expect("megabytes"));
    let pstorage =
        std::env::var_os("PSTORAGE_PROGRAMS").map_or_else(programs, PathBuf::from).join("pstorage");
    let c = Cluster { dir: crate::common::Dir::on_disk("send-figures") };
    let (capacity, etc) = (format!("{}M", 2 * megabytes + 512), c.dir.path("etc"));
    let shape = ["--mds", "1", "--cs", "1", "--capacity", &capacity];
    run_command(Command::new(&pstorage).args(["local", "up", c.root()]).args(shape)).ok();
    let snapshot = |args: &[&str]| {
        let mut command = Command::new(&pstorage);
        command.args(["-c", "local", "--etc", &etc, "snapshot"]).args(args);
        command
    };
    let (image, piece) = (File::create(c.mnt("image")).unwrap(), pattern(1, 256));
    (0..megabytes)
        .try_for_each(|n| image.write_all_at(&piece, n * MIB))
        .and_then(|()| image.sync_all())
        .unwrap();
    run_command(&mut snapshot(&["create", "/image", "old"])).ok();
    let changed = megabytes * MIB / EXTENT / 100;
    let write = |n: u64| image.write_all_at(&pattern(n + 2, 16), (n * 100 + n * 37 % 100) * EXTENT);
    (0..changed).try_for_each(write).and_then(|()| image.sync_all()).unwrap();
    run_command(&mut snapshot(&["create", "/image", "new"])).ok();
    let send = |args: &[&str]| {
        let began = Instant::now();
        let mut sender = snapshot(args).stdout(Stdio::piped()).spawn().unwrap();
        let counted = Command::new("wc").arg("-c").stdin(sender.stdout.take().unwrap()).output().unwrap();
        assert!(sender.wait().unwrap().success());
        (
            String::from_utf8_lossy(&counted.stdout).trim().parse::<f64>().unwrap(),
            began.elapsed().as_secs_f64(),
        )
    };
    let (full, changes) =
        (send(&["send", "/image", "new"]), send(&["send", "/image", "new", "--from", "old"]));
    let size_ratio = changes.0 / (changed * EXTENT) as f64;
    println!(
        "full: {} bytes in {:.3} s; incremental: {} bytes in {:.3} s",
        full.0, full.1, changes.0, changes.1
    );
    println!(
        "stream / change: {size_ratio:.4} (at most 1.1); time of full / incremental: {:.1} (at least 20)",
        full.1 / changes.1
    );
    assert!(size_ratio <= 1.1);
}
