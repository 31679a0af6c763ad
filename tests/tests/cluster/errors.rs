//! Errors as users see them, with the real programs: each must say what happened, to what, and what to do next, end
//! with a failure, and lose nothing.

use crate::common::{
    self, Bare, Cluster, Dir, Running, at_most, free_ports, pattern, read, run, run_command, wait_until,
    write_synced,
};
use nix::unistd::{Pid, getpgid, getpgrp};
use pstorage_tests::real::Disk;
use std::fs;
use std::io::{Read, Seek, SeekFrom, Write};
use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

/// All files below a directory with their contents.
fn content(dir: &str) -> Vec<(String, Vec<u8>)> {
    let mut files = Vec::new();
    let mut dirs = vec![Path::new(dir).to_path_buf()];
    while let Some(at) = dirs.pop() {
        for entry in fs::read_dir(&at).unwrap().flatten() {
            match entry.path() {
                path if path.is_dir() => dirs.push(path),
                path => files.push((path.display().to_string(), fs::read(&path).unwrap())),
            }
        }
    }
    files.retain(|(name, _)| !name.contains("/logs/") && !name.ends_with("incarnation"));
    files.sort();
    files
}

#[test]
fn output_that_nobody_reads_on_ends_without_a_word() {
    let program = common::programs().join("pstorage");
    let (reader, writer) = std::io::pipe().unwrap();
    drop(reader);
    let ended = Command::new(program).args(["completion", "bash"]).stdout(writer).output().unwrap();
    assert_eq!(String::from_utf8_lossy(&ended.stderr), "");
}

#[test]
fn absurd_arguments_are_refused_before_anything_is_made() {
    let dir = Dir::new("arguments");
    run("pstorage", &[]).refused(&["Usage: pstorage"]);
    let (cs, etc) = (dir.path("cs"), dir.path("etc"));
    let make_cs =
        |args: &[&str]| run("pstorage", &[&["-c", "x", "--etc", &etc, "make-cs", "-r", &cs], args].concat());
    for (args, said) in [
        (["-t", "9"], "not in 0..=3"),
        (["-t", "-1"], "not in 0..=3"),
        (["--journal-size", "1K"], "too small"),
        (["--journal-size", "-5"], "is not a size"),
        (["--journal-size", "99999999T"], "too large"),
        (["--shards", "0"], "not in 1..=256"),
        (["--capacity", "0"], "at least 256 MB"),
        (["--capacity", "99999T"], "not enough for journals"),
        (["-a", "0.0.0.0"], "specify the address"),
        (["-a", "192.0.2.1"], "does not have this address"),
    ] {
        make_cs(&args).refused(&[said]);
    }
    make_cs(&[]).refused(&["found no metadata server", "etc/clusters/x/bs.list"]);
    let local = dir.path("local");
    for (args, said) in [
        (&["--replicas", "0"][..], "1 to 15"),
        (&["--replicas", "2:3"], "minimum 3 is larger"),
        (&["--replicas", "16"], "1 to 15"),
        (&["--replicas", "-1"], "1 to 15"),
        (&["--cs", "0"], "not in 1..=256"),
        (&["--mds", "-1"], "not in 1..=15"),
        (&["--cs", "2", "--replicas", "3:2"], "need 3 chunk servers"),
        (&["--capacity", "99999T"], "not enough for journals"),
        (&["--journal-size", "1K"], "too small"),
    ] {
        run("pstorage", &[&["local", "up", &local], args].concat()).refused(&[said]);
    }
    assert!(fs::read_dir(&local).map_or(0, Iterator::count) == 0, "something was left in {local}");
}

#[test]
fn cluster_names_addresses_and_taken_directories_are_refused() {
    let b = Bare::new("taken");
    let etc = b.dir.path("etc");
    for (name, said) in [("b a", "contains ' '"), ("../x", "contains '.'"), ("", "1 to 63 characters")] {
        let make = ["-c", name, "--etc", &etc, "make-mds", "-I", "-a", "127.0.0.1", "-r", "/nonexistent"];
        run("pstorage", &make).refused(&[said]);
    }
    for (address, said) in [
        ("127.0.0.1:0", "between 1 and 65534"),
        ("0.0.0.0", "can't reach"),
        ("192.0.2.1", "does not have this address"),
        ("2510", "not IP"),
    ] {
        let make = ["-c", "y", "--etc", &etc, "make-mds", "-I", "-a", address, "-r", &b.dir.path("y")];
        run("pstorage", &make).refused(&[said]);
    }
    // A mistake in bs.list is told before anything is made.
    fs::create_dir_all(b.dir.path("etc/clusters/z")).unwrap();
    fs::write(b.dir.path("etc/clusters/z/bs.list"), "here!:x\n").unwrap();
    let z = b.dir.path("z");
    run("pstorage", &["-c", "z", "--etc", &etc, "make-mds", "-I", "-a", "127.0.0.1", "-r", &z])
        .refused(&["'here!:x' is not"]);
    assert!(!Path::new(&z).exists());
    let (mds, full) = (b.dir.path("mds"), b.dir.path("full"));
    fs::create_dir(&full).unwrap();
    fs::write(format!("{full}/precious"), "x").unwrap();
    let key = fs::read(format!("{etc}/clusters/bare/auth_digest.key")).unwrap();
    let before = content(&b.dir.0.display().to_string());
    b.admin(&["make-cs", "-r", &mds]).refused(&["already belongs to mds 1 of cluster 'bare'"]);
    b.admin(&["make-cs", "-r", &full]).refused(&["holds 'precious'", "empty directory"]);
    let second = ["make-mds", "-I", "-a", "127.0.0.1:9", "-p", "--password-file", &b.dir.path("password")];
    for (dir, said) in [(&mds, "already belongs to mds 1"), (&full, "holds 'precious'")] {
        b.admin(&[&second[..], &["-r", dir]].concat()).refused(&[said]);
    }
    // A second cluster of the same name would overwrite the key of the first.
    b.admin(&[&second[..], &["-r", &b.dir.path("new")]].concat())
        .refused(&["already belongs to a cluster 'bare'", "restore-metadata"]);
    assert_eq!(fs::read(format!("{etc}/clusters/bare/auth_digest.key")).unwrap(), key);
    run("pstorage", &["local", "up", &full]).refused(&["holds 'precious'"]);
    run("pstorage", &["local", "up", &mds]).refused(&["already belongs to mds 1 of cluster 'bare'"]);
    run("pstorage", &["local", "down", &full]).refused(&["no local cluster"]);
    assert!(content(&b.dir.0.display().to_string()) == before, "a refused command changed something");
    b.daemon("pstorage-csd", "mds").refused(&["belongs to mds 1", "pstorage-mdsd"]);
    b.daemon("pstorage-mdsd", "nowhere").refused(&["not the directory of a metadata server", "make-mds"]);
    b.daemon("pstorage-csd", "nowhere").refused(&["not the directory of a chunk server", "make-cs"]);
    // A cluster without a password has no key, but servers.
    fs::remove_file(format!("{etc}/clusters/bare/auth_digest.key")).unwrap();
    b.admin(&[&second[..], &["-r", &b.dir.path("new")]].concat())
        .refused(&["already belongs to a cluster 'bare'"]);
}

#[test]
fn taken_ports_are_named_with_what_to_do() {
    let b = Bare::new("ports");
    let taken = TcpListener::bind(("127.0.0.1", b.port)).unwrap();
    let (at, etc, new) = (format!("127.0.0.1:{}", b.port), b.dir.path("etc"), b.dir.path("new"));
    b.daemon("pstorage-mdsd", "mds").refused(&[&at, "in use", "ss -ltnp"]);
    let make = ["-c", "new", "--etc", &etc, "make-mds", "-I", "-a", &at, "-r", &new];
    run("pstorage", &make).refused(&[&at, "in use", "127.0.0.1:2520"]);
    drop(taken);
    let b = b.start();
    b.daemon("pstorage-mdsd", "mds").refused(&["another pstorage-mdsd runs in this directory"]);
}

#[test]
fn wrong_passwords_keys_and_clusters_are_told_apart() {
    let mut b = Bare::new("password").start();
    let (addr, wrong, etc) = (format!("127.0.0.1:{}", b.port), b.dir.path("wrong"), b.dir.path("etc2"));
    fs::write(&wrong, "guess").unwrap();
    let auth = |cluster: &str, file: &str| {
        let args = ["-c", cluster, "--etc", &etc, "auth-node", "--password-file", file, "-b", &addr];
        run("pstorage", &args)
    };
    auth("bare", &wrong).refused(&["wrong password", &addr, "Nothing was stored"]);
    auth("other", &wrong).refused(&["belongs to cluster 'bare', not 'other'"]);
    assert!(!Path::new(&etc).exists(), "a refused node stored something");
    auth("bare", &b.dir.path("password")).ok();
    run("pstorage", &["-c", "bare", "--etc", &etc, "stat"]).ok();
    // After a few wrong passwords even the right one is refused for a while.
    let guess = || auth("bare", &wrong);
    let last = (0..5).map(|_| guess()).find(|tried| tried.text.contains("wrong passwords within 60 s"));
    last.expect("the sixth try at the latest is refused").refused(&[
        "5 wrong passwords",
        "127.0.0.1",
        "wait",
    ]);
    auth("bare", &b.dir.path("password")).refused(&["5 wrong passwords"]);
    let events = b.admin(&["get-event"]);
    assert!(events.text.contains("Wrong password from 127.0.0.1 (auth-node)"), "{}", events.text);
    // A node that has lost its key.
    fs::remove_file(format!("{etc}/clusters/bare/auth_digest.key")).unwrap();
    let stat = run("pstorage", &["-c", "bare", "--etc", &etc, "stat"]);
    stat.refused(&["this node is not authenticated", "auth-node"]);
    assert!(stat.took < at_most(Duration::from_secs(5)), "a wrong key does not get better by waiting");
    let mnt = b.dir.path("mnt");
    fs::create_dir(&mnt).unwrap();
    run("pstorage-mount", &["-c", "bare", "--etc", &etc, "-l", &b.dir.path("mount.log"), &mnt])
        .refused(&["refuses this node", "auth-node"]);
    fs::write(format!("{etc}/clusters/bare/auth_digest.key"), "junk").unwrap();
    run("pstorage", &["-c", "bare", "--etc", &etc, "stat"]).refused(&["auth_digest.key", "first line"]);
    // A metadata server goes on without its own, so that the host can be authenticated again.
    drop(b.mds.take());
    fs::write(b.dir.path("etc/clusters/bare/auth_digest.key"), "junk").unwrap();
    b.mds = Some(Running::start("pstorage-mdsd", &["-r", &b.dir.path("mds"), "--etc", &b.dir.path("etc")]));
    let auth = ["auth-node", "--password-file", &b.dir.path("password")];
    b.admin(&auth).ok();
    b.admin(&["stat"]).ok();
}

#[test]
fn unreachable_metadata_servers_are_listed_with_the_reason_of_each() {
    let b = Bare::new("unreachable").start();
    // One server refuses connections, one accepts them and stays silent, one is stopped.
    let (refuses, silent) = (free_ports(), TcpListener::bind("127.0.0.1:0").unwrap());
    let silent_port = silent.local_addr().unwrap().port();
    let mds = common::halt(b.mds.as_ref().unwrap().0.id());
    let list = format!("127.0.0.1:{refuses}\n127.0.0.1:{silent_port}\n127.0.0.1:{}\n", b.port);
    fs::write(b.dir.path("etc/clusters/bare/bs.list"), list).unwrap();
    let mnt = b.dir.path("mnt");
    fs::create_dir(&mnt).unwrap();
    let parts = [
        format!("127.0.0.1:{refuses}: Connection refused"),
        format!("127.0.0.1:{silent_port}: "),
        format!("127.0.0.1:{}: ", b.port),
        "no answer within".into(),
    ];
    let parts: Vec<&str> = parts.iter().map(String::as_str).collect();
    let (etc, log) = (b.dir.path("etc"), b.dir.path("mount.log"));
    let ended = std::thread::scope(|scope| {
        let stat = scope.spawn(|| b.admin(&["stat"]));
        let mount = scope.spawn(|| run("pstorage-mount", &["-c", "bare", "--etc", &etc, "-l", &log, &mnt]));
        [stat.join().unwrap(), mount.join().unwrap()]
    });
    for ended in ended {
        ended.refused(&parts);
        assert!(ended.took < at_most(Duration::from_secs(25)), "took {:?}", ended.took);
    }
    b.mds.as_ref().unwrap().signal("-CONT");
    let stat = b.admin(&["stat"]);
    let threads = || {
        run_command(
            Command::new("sh")
                .args(["-c", &format!("cd /proc/{mds}; tail task/*/stat task/*/stack task/*/syscall")]),
        )
        .text
    };
    let log = common::log_tail(&b.dir.0.join("mds/logs/mdsd.log"), 20);
    assert!(stat.code == 0, "{}{}{log}", stat.text, threads());
}

/// Outside systemd's process group it would hang at the directory of an automount, waiting for itself.
#[test]
fn a_mount_stays_in_its_process_group_until_it_is_ready() {
    let (dir, silent) = (Dir::new("automount"), TcpListener::bind("127.0.0.1:0").unwrap());
    let [etc, log, mnt] = ["etc", "mount.log", "mnt"].map(|name| dir.path(name));
    fs::create_dir_all(format!("{etc}/clusters/bare")).unwrap();
    fs::write(format!("{etc}/clusters/bare/bs.list"), format!("{}\n", silent.local_addr().unwrap())).unwrap();
    fs::create_dir(&mnt).unwrap();
    let mount =
        Running::start("pstorage-mount", &["--daemon", "-c", "bare", "--etc", &etc, "-l", &log, &mnt]);
    silent.set_nonblocking(true).unwrap();
    wait_until("it looks for the cluster", Duration::from_secs(10), || silent.accept().is_ok());
    assert_eq!(getpgid(Some(Pid::from_raw(mount.0.id() as i32))), Ok(getpgrp()));
}

#[test]
fn too_few_chunk_servers_are_told_to_the_administrator_while_programs_wait() {
    let c = Cluster::new("few");
    c.up_with(&["--mds", "1", "--cs", "1", "--shards", "1", "--capacity", "1G"]);
    c.admin(&["set-attr", "/", "replicas=3:2"]);
    // Not a thread: the commands below would inherit its file, and wait in closing it.
    let mut write = Command::new("sh");
    let write = write.args(["-c", r#"printf x > "$0""#]).arg(c.mnt("f")).spawn();
    let mut write = Running(write.expect("it starts"));
    wait_until("the event", Duration::from_secs(10), || {
        let said = c.admin(&["get-event"]);
        said.contains("Failed to allocate 3 replicas for /f") && said.contains("1 out of 1")
    });
    for (assignment, part) in [
        ("replicas=0", "1 to 15"),
        ("replicas=2:3", "the minimum not above"),
        ("replicas=16", "1 to 15"),
        ("replicas=-1:-1", "expected N or N:M"),
        ("colour=red", "attributes are replicas"),
        ("replicas", "not NAME=VALUE"),
    ] {
        c.try_admin(&["set-attr", "/", assignment]).refused(&[part]);
    }
    assert_eq!(write.0.try_wait().unwrap(), None, "the write waits");
    c.admin(&["set-attr", "-R", "/", "replicas=1"]);
    assert!(write.0.wait().unwrap().success(), "one replica has its place");
    assert_eq!(fs::read(c.mnt("f")).unwrap(), b"x");
}

#[test]
fn a_full_file_system_refuses_new_data_in_time_and_loses_nothing() {
    let dir = Dir::new("full");
    let Some(disk) = Disk::new(&dir.0.join("image"), &dir.0.join("fs"), 1200 << 20) else { return };
    let root = dir.path("fs/c");
    let shape = ["--mds", "1", "--cs", "1", "--shards", "1"];
    run("pstorage", &[&["local", "up", &root, "--capacity", "2G"], &shape[..]].concat())
        .refused(&["MB are free, not enough for journals", "free up space"]);
    let c = Cluster { dir: Dir(root.clone().into()) };
    c.up_with(&[&shape[..], &["--capacity", "800M"]].concat());
    let kept = pattern(1, 2000);
    write_synced(&c.mnt("kept"), &kept);
    disk.fill(70 << 20);
    // Small writes until they are refused, which must happen early enough for all accepted data to find its place.
    let file = fs::File::create(c.mnt("more")).unwrap();
    let mut taken = 0;
    let refused = loop {
        let wrote =
            file.write_all_at(&pattern(100 + taken, 16), taken * 65536).and_then(|()| file.sync_data());
        match wrote {
            Ok(()) => taken += 1,
            Err(e) => break e,
        }
        assert!(taken < 20_000, "a full file system takes everything");
    };
    assert_eq!(refused.raw_os_error(), Some(28), "{refused}");
    println!("{taken} writes of 64 KiB were taken");
    assert!(read(&c.mnt("kept")) == kept, "older data can't be read{}", c.logs());
    wait_for_checkpoint(&c);
    disk.fill(2 << 20);
    assert!(run("pstorage", &["--json", "local", "status", &root]).ok().contains("\"running\": true"));
    // Blocks that have their place can still be overwritten.
    let over = fs::File::options().write(true).open(c.mnt("kept")).unwrap();
    over.write_all_at(&kept[..4096], 0).and_then(|()| over.sync_all()).expect("an overwrite needs no room");
    drop((file, over));
    c.down();
    disk.free_up();
    c.up_with(&[]);
    assert!(read(&c.mnt("kept")) == kept, "older data was lost");
    let got = read(&c.mnt("more"));
    for n in 0..taken {
        let at = n as usize * 65536;
        assert!(got[at..at + 65536] == pattern(100 + n, 16), "write {n} was acknowledged and lost");
    }
    fs::write(c.mnt("again"), "there is room").unwrap();
    c.check();
}

#[test]
fn file_systems_without_direct_io_are_refused() {
    let b = Bare::new("direct").start();
    let at = b.dir.path("ram");
    fs::create_dir(&at).unwrap();
    if run_command(Command::new("mount").args(["-t", "ramfs", "none", &at])).code != 0 {
        return common::skipped("may not mount here");
    }
    let cs = b.admin(&["make-cs", "-r", &format!("{at}/cs")]);
    let journal = b.admin(&["make-cs", "-r", &b.dir.path("cs"), "-j", &format!("{at}/journal")]);
    let mds = b.admin(&["add-mds", "-a", "127.0.0.1:9", "-r", &format!("{at}/mds")]);
    let local = run("pstorage", &["local", "up", &format!("{at}/local")]);
    run_command(Command::new("umount").args(["-l", &at])).ok();
    for ended in [cs, journal, mds, local] {
        ended.refused(&[&at, "O_DIRECT", "ext4 or XFS"]);
    }
}

#[test]
fn a_missing_dev_fuse_is_explained() {
    let (b, mnt) = (Bare::new("fuse").start(), "mnt");
    let (etc, mnt) = (b.dir.path("etc"), b.dir.path(mnt));
    fs::create_dir(&mnt).unwrap();
    let programs = common::programs();
    let hidden = |program: &str, args: &str| {
        let program = programs.join(program);
        let script = format!("mount --bind /dev/null /dev/fuse && exec {} {args}", program.display());
        run_command(Command::new("unshare").args(["-m", "sh", "-c", &script]))
    };
    let up = hidden("pstorage", &format!("local up {}", b.dir.path("local")));
    if up.text.starts_with("unshare:") || up.text.starts_with("mount:") {
        return common::skipped(&format!("no mount namespaces here: {}", up.text));
    }
    up.refused(&["/dev/fuse", "modprobe fuse"]);
    hidden("pstorage-mount", &format!("-c bare --etc {etc} -l {mnt}.log {mnt}"))
        .refused(&["/dev/fuse", "modprobe fuse"]);
}

/// Batches of a journal from where replay starts: offset in the file and length (docs/formats.md).
pub fn batches(journal: &[u8]) -> Vec<(usize, usize)> {
    let u64_at = |at: usize| u64::from_le_bytes(journal[at..at + 8].try_into().unwrap());
    let superblock = [0, 4096].into_iter().max_by_key(|at| u64_at(at + 32)).unwrap();
    let (ring, mut position) = (u64_at(superblock + 40), u64_at(superblock + 48));
    let mut found = Vec::new();
    loop {
        let at = (8192 + position % ring) as usize;
        let ours = journal.get(at..at + 8) == Some(b"PSJBATCH") && u64_at(at + 40) == position;
        if !ours {
            return found;
        }
        let headers = u32::from_le_bytes(journal[at + 52..at + 56].try_into().unwrap());
        let bytes = headers as usize * 4096 + u64_at(at + 64) as usize;
        found.push((at, bytes));
        position += bytes as u64;
    }
}

/// Waits until the first shard of CS#1 has written back all that its journal holds.
pub fn wait_for_checkpoint(c: &Cluster) {
    wait_until("an empty journal", Duration::from_secs(60), || {
        batches(&fs::read(c.dir.path("cs1/shard-000/journal")).unwrap()).is_empty()
    });
}

pub fn flip(path: &str, offset: usize) {
    let mut file = fs::File::options().read(true).write(true).open(path).unwrap();
    let mut byte = [0];
    file.seek(SeekFrom::Start(offset as u64)).unwrap();
    file.read_exact(&mut byte).unwrap();
    file.seek(SeekFrom::Start(offset as u64)).unwrap();
    file.write_all(&[byte[0] ^ 0x5a]).unwrap();
}

#[test]
fn a_corrupt_journal_record_stops_the_server_and_a_torn_tail_does_not() {
    let c = Cluster::new("corrupt");
    c.up_with(&["--mds", "1", "--cs", "1", "--shards", "1", "--capacity", "1G"]);
    let file = fs::File::create(c.mnt("f")).unwrap();
    // Written back every 2 s: a burst leaves many records in the journal.
    let pieces = 60;
    for n in 0..pieces {
        file.write_all_at(&pattern(n, 1), n * 4096).unwrap();
        file.sync_data().unwrap();
    }
    c.kill("cs1");
    let (cs, etc, journal) = (c.dir.path("cs1"), c.dir.path("etc"), c.dir.path("cs1/shard-000/journal"));
    let csd = || run("pstorage-csd", &["-r", &cs, "--etc", &etc]);
    let whole = fs::read(&journal).unwrap();
    let live = batches(&whole);
    assert!(live.len() > 8, "only {} records to damage", live.len());
    // In the middle of the journal: in a header, and in the payload.
    for offset in [100, 4096 + 700] {
        let at = live[live.len() / 2].0;
        flip(&journal, at + offset);
        let before = content(&cs);
        csd().refused(&[
            "shard-000/journal is corrupt",
            &format!("at offset {at}"),
            "expected batch",
            "nothing was changed",
            "rm-cs -f 1'",
        ]);
        assert!(content(&cs) == before, "a server that refuses to start changed its files");
        fs::write(&journal, &whole).unwrap();
    }
    // A journal with another format version is not reported as corrupt.
    let mut newer = whole.clone();
    for at in [0, 4096] {
        newer[at + 8] = 9;
        newer[at + 12..at + 16].fill(0);
        let crc = crc(&newer[at..at + 4096]);
        newer[at + 12..at + 16].copy_from_slice(&crc.to_le_bytes());
    }
    fs::write(&journal, &newer).unwrap();
    let other = csd();
    other.refused(&["shard-000/journal has format version 9", "understands"]);
    assert!(!other.text.contains("is corrupt"), "{}", other.text);
    fs::write(&journal, &whole).unwrap();
    let card = fs::read_to_string(c.dir.path("cs1/control.json")).unwrap();
    for (format, said) in
        [("99", "control.json has format 99"), ("2", "was created by a trial build from before 0.1")]
    {
        let newest = wire::FeatureLevel::NEWEST.0 + 2;
        let other = card.replace(&format!("\"format\": {newest}"), &format!("\"format\": {format}"));
        assert_ne!(other, card);
        fs::write(c.dir.path("cs1/control.json"), other).unwrap();
        csd().refused(&[said]);
    }
    fs::write(c.dir.path("cs1/control.json"), card).unwrap();
    // Missing files are not made anew, or the server would answer with zeros.
    for gone in ["shard-000", "shard-000/data", "shard-000/journal", "shard-000/index"] {
        let (here, away) = (c.dir.path(&format!("cs1/{gone}")), c.dir.path("away"));
        fs::rename(&here, &away).unwrap();
        csd().refused(&[gone, "is missing", "Nothing was changed"]);
        assert!(!Path::new(&here).exists());
        fs::rename(&away, &here).unwrap();
    }
    // What a crash during a write leaves: half a batch at the end, which was never acknowledged.
    let (mut torn, (at, bytes)) = (whole.clone(), *live.last().unwrap());
    let end = at + bytes;
    let (head, payload) = (torn[at..at + 4096].to_vec(), torn[at + 4096..end].to_vec());
    torn[end..end + 4096].copy_from_slice(&head);
    torn[end + 4096..end + 4096 + payload.len() / 2].copy_from_slice(&payload[..payload.len() / 2]);
    fs::write(&journal, &torn).unwrap();
    c.up_with(&[]);
    let got = read(&c.mnt("f"));
    for n in 0..pieces as usize {
        assert!(got[n * 4096..(n + 1) * 4096] == pattern(n as u64, 1), "piece {n} was lost");
    }
    c.check();
}

fn crc(bytes: &[u8]) -> u32 {
    wire::crc(bytes)
}

#[test]
fn a_corrupt_journal_of_a_metadata_server_stops_it() {
    let c = Cluster::new("mdscorrupt");
    c.up_with(&["--mds", "1", "--cs", "1", "--shards", "1", "--capacity", "1G"]);
    for n in 0..20 {
        fs::create_dir(c.mnt(&format!("d{n}"))).unwrap();
    }
    for service in ["mount", "mds1"] {
        c.kill(service);
    }
    let (mds, etc, journal) = (c.dir.path("mds1"), c.dir.path("etc"), c.dir.path("mds1/raft-journal"));
    let whole = fs::read(&journal).unwrap();
    let live = batches(&whole);
    flip(&journal, live[live.len() / 2].0 + 100);
    run("pstorage-mdsd", &["-r", &mds, "--etc", &etc])
        .refused(&["raft-journal is corrupt at offset", "expected batch"]);
    fs::write(&journal, &whole).unwrap();
    c.up_with(&[]);
    assert!(c.mnt("d19").is_dir());
}

#[test]
fn a_peer_of_another_protocol_version_is_told_so() {
    let b = Bare::new("version").start();
    // A Hello as a later release would send it.
    let hello = wire::hello::Hello {
        version_oldest: wire::frame::VERSION + 1,
        version_newest: wire::frame::VERSION + 2,
        cluster: "bare".into(),
        peer: wire::hello::Peer::Tool,
        nonce: [7; 32],
    };
    let meta = wire::rkyv::to_bytes::<wire::rkyv::rancor::Error>(&hello).unwrap();
    let frame = wire::Frame::new(wire::Head::new(wire::Kind::Hello, 0), &meta, shards::Buf::empty()).encode();
    let mut stream = TcpStream::connect(("127.0.0.1", b.port)).unwrap();
    stream.set_read_timeout(Some(Duration::from_secs(5))).unwrap();
    stream.write_all(&frame.head).unwrap();
    stream.write_all(&frame.meta).unwrap();
    let mut answer = Vec::new();
    let _ = stream.read_to_end(&mut answer); // It closes after its words.
    let text = String::from_utf8_lossy(&answer);
    assert!(
        text.contains("peer speaks protocol versions") && text.contains("upgrade the older side"),
        "{text}"
    );
    b.admin(&["stat"]).ok();
}
