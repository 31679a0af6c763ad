//! The loss of the metadata quorum, with real processes: `recover-mds`, `backup-metadata`, `restore-metadata`.

use crate::common::{
    Bare, Cluster, Load, Running, pattern, read, run, shrink_journal, wait_until, write_synced,
};
use serde_json::{Value, json};
use std::fs::{self, File};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

const LONG: Duration = Duration::from_secs(60);
const MB: u64 = 1 << 20;

fn control(dir: &str) -> Value {
    serde_json::from_str(&fs::read_to_string(format!("{dir}/control.json")).unwrap()).unwrap()
}

fn start_mds(c: &Cluster, name: &str) -> Running {
    Running::start("pstorage-mdsd", &["-r", &c.dir.path(name), "--etc", &c.dir.path("etc")])
}

fn write_at(path: &Path, offset: u64, seed: u64) {
    let file = File::options().write(true).open(path).unwrap();
    file.write_all_at(&pattern(seed, 4), offset).and_then(|()| file.sync_all()).unwrap();
}

fn assert_holds(path: &Path, offset: u64, seed: u64) {
    assert!(read(path)[offset as usize..][..4 * 4096] == pattern(seed, 4), "{} at {offset}", path.display());
}

fn changes_of(recovery: &Value, path: &str) -> Value {
    let file = recovery["files"].as_array().unwrap().iter().find(|file| file["path"] == path);
    file.map_or(Value::Null, |file| file["changes"].clone())
}

#[test]
fn a_backup_from_before_chunks_moved_brings_back_all_acknowledged_data() {
    let c = Cluster::new("restore");
    let shape = ["--mds", "1", "--shards", "1", "--capacity", "512M", "--journal-size", "4M"];
    c.up_with(&shape);
    c.admin(&["set-attr", "-p", "/", "chunk-size=1M"]);
    let (disk, thin, base, vm) = (c.mnt("disk"), c.mnt("thin"), c.mnt("base"), c.mnt("vm"));
    let mut load = Load::new(&disk);
    (0..64).for_each(|_| load.step());
    File::create(&thin).and_then(|file| file.set_len(8 * MB).and_then(|()| file.sync_all())).unwrap();
    write_synced(&base, &pattern(1, 4));
    c.admin(&["clone", "-p", "/base", "/vm"]);
    let (backup, mds) = (c.dir.path("backup"), c.dir.path("mds1"));
    c.admin(&["backup-metadata", &backup]);
    assert_eq!(fs::metadata(&backup).unwrap().mode() & 0o777, 0o600);

    // The backup knows neither the new server, nor the removal of the old one, nor any of these chunks.
    c.up_with(&[&shape[..], &["--cs", "4"]].concat());
    c.admin(&["rm-cs", "--wait", "1"]);
    write_at(&thin, 5 * MB, 2);
    write_at(&vm, 0, 3);
    write_at(&base, 0, 4);
    write_synced(&c.mnt("later"), &pattern(5, 4));
    let lost_inode = fs::metadata(c.mnt("later")).unwrap().ino();
    let addr = control(&mds)["addr"].as_str().unwrap().to_string();
    let restore = ["restore-metadata", &backup, "-r", &c.dir.path("other"), "-a", &addr];
    c.try_admin(&restore).refused(&["has a master", "Nothing was changed"]);

    load.close();
    let (is_over, (opened, is_open)) = (AtomicBool::new(false), std::sync::mpsc::channel());
    let restored = std::thread::scope(|scope| {
        let writer = scope.spawn(|| {
            // A command that inherited the file would close it when it starts, and that waits for a metadata server.
            nix::sched::unshare(nix::sched::CloneFlags::CLONE_FILES).unwrap();
            load.reopen(&disk);
            load.step();
            opened.send(()).unwrap();
            while !is_over.load(Ordering::Relaxed) {
                load.step();
            }
            (0..8).for_each(|_| load.step());
            load.close();
        });
        is_open.recv_timeout(LONG).expect("the writer has the file open");
        let restored = std::panic::catch_unwind(|| {
            c.kill("mds1");
            fs::remove_dir_all(&mds).unwrap();
            c.admin(&["restore-metadata", &backup, "--no-archive", "-r", &mds, "-a", &addr]);
            shrink_journal(&mds);
            let restored = start_mds(&c, "mds1");
            wait_until("the mount to be back", LONG, || c.json(&["stat"])["clients"][0].is_object());
            restored
        });
        is_over.store(true, Ordering::Relaxed);
        writer.join().expect("a running mount goes on");
        restored.unwrap()
    });
    write_synced(&c.mnt("new"), &pattern(6, 300));
    assert!(fs::metadata(c.mnt("new")).unwrap().ino() > lost_inode);

    // Clients are served before all chunk servers have listed their chunks.
    wait_until("all chunks to be listed", LONG, || {
        let recovery = c.json(&["recovery"]);
        recovery["missing_cs"] == json!([]) && recovery["waiting_chunks"] == 0
    });
    let recovery = c.json(&["recovery"]);
    assert!(recovery["unknown_chunks"].as_u64() >= Some(1), "the chunk of 'later' is kept: {recovery}");
    for (path, change) in
        [("/disk", "written"), ("/thin", "extended"), ("/vm", "extended"), ("/base", "written")]
    {
        let changes = changes_of(&recovery, path);
        assert!(changes.as_array().is_some_and(|all| all.contains(&change.into())), "{path}: {recovery}");
    }
    c.admin(&["recovery", "--finish"]);
    assert_eq!(c.json(&["recovery"])["open"], false);

    // Another mount, so that no cache answers.
    c.kill("mount");
    drop(restored);
    c.up();
    load.verify(&disk);
    assert_holds(&thin, 5 * MB, 2);
    assert_holds(&vm, 0, 3);
    assert_holds(&base, 0, 4);
    assert!(read(&c.mnt("new")) == pattern(6, 300) && !c.mnt("later").exists());
    c.check();
}

#[test]
fn a_survivor_that_lags_becomes_the_quorum_and_the_lost_majority_stops_when_it_returns() {
    let c = Cluster::new("recover-mds");
    c.up_with(&["--cs", "1", "--shards", "1", "--capacity", "512M", "--journal-size", "4M"]);
    write_synced(&c.mnt("old"), &pattern(1, 4));
    let dir = c.dir.path("mds1");
    c.try_admin(&["recover-mds", "-r", &dir, "--force"]).refused(&["is running", "Nothing was changed"]);
    c.kill("mds1");
    write_at(&c.mnt("old"), 0, 2);
    write_synced(&c.mnt("unknown"), &pattern(3, 4));
    c.try_admin(&["recover-mds", "-r", &dir, "--force"]).refused(&["has a master", "Nothing was changed"]);
    c.kill_all(&["mds2", "mds3"]);

    let files = || {
        ["control.json", "starts", "snapshot-0", "snapshot-1"]
            .map(|name| fs::read(format!("{dir}/{name}")).unwrap())
    };
    let before = files();
    c.try_admin(&["recover-mds", "-r", &dir]).refused(&[
        "has the metadata as of",
        "MDS#2 at",
        "are lost",
        "--force",
    ]);
    assert!(files() == before);
    // The first attempt is killed between its two files.
    c.admin(&["recover-mds", "-r", &dir, "--force", "--no-archive"]);
    fs::write(format!("{dir}/control.json"), &before[0]).unwrap();
    c.admin(&["recover-mds", "-r", &dir, "--force", "--no-archive"]);
    let _survivor = start_mds(&c, "mds1");
    wait_until("the mount to be back", LONG, || c.json(&["stat"])["clients"][0].is_object());
    write_synced(&c.mnt("new"), &pattern(4, 4));

    let mut lost = [start_mds(&c, "mds2"), start_mds(&c, "mds3")];
    for server in &mut lost {
        wait_until("a lost server to stop", LONG, || server.0.try_wait().unwrap().is_some());
        assert_eq!(server.0.wait().unwrap().code(), Some(3));
    }
    assert!(Path::new(&c.dir.path("mds2/superseded")).exists());
    run("pstorage-mdsd", &["-r", &c.dir.path("mds2"), "--etc", &c.dir.path("etc")])
        .refused(&["recovered without it"]);
    assert_eq!(c.json(&["stat"])["mds"].as_array().unwrap().len(), 1);
    assert_holds(&c.mnt("old"), 0, 2);
    assert_holds(&c.mnt("new"), 0, 4);
    assert_eq!(c.json(&["recovery"])["unknown_chunks"], 1);

    // The quorum grows again, at a lost server's address.
    let (addr, added) =
        (control(&c.dir.path("mds2"))["addr"].as_str().unwrap().to_string(), c.dir.path("added"));
    assert!(c.json(&["add-mds", "-a", &addr, "-r", &added])["mds"].as_u64().unwrap() > 1000);
    shrink_journal(&added);
    let _added = start_mds(&c, "added");
    wait_until("the new server to vote", LONG, || c.json(&["stat"])["mds"][1]["voter"] == true);
}

#[test]
fn a_cluster_moves_to_another_address_and_bad_backups_change_nothing() {
    let b = Bare::new("renumber");
    let (mds, backup, target) = (b.dir.path("mds"), b.dir.path("backup"), b.dir.path("restored"));
    let mut b = b.start();
    drop(b.start_cs());
    b.mds = None;
    let addr = format!("127.0.0.2:{}", b.port);
    b.admin(&["recover-mds", "-r", &mds, "-a", &addr, "--force", "--no-archive"]).ok();
    let mut b = b.start();
    let recovery = |b: &Bare| serde_json::from_str::<Value>(b.admin(&["--json", "recovery"]).ok()).unwrap();
    assert_eq!(recovery(&b)["missing_cs"], json!([1]));
    b.admin(&["recovery", "--finish"]).refused(&["CS#1 has not listed its chunks"]);
    let _cs = Running::start("pstorage-csd", &["-r", &b.dir.path("cs"), "--etc", &b.dir.path("etc")]);
    wait_until("the chunk server to be heard", LONG, || recovery(&b)["missing_cs"] == json!([]));
    b.admin(&["backup-metadata", &b.dir.path("cs")]).refused(&["not a regular file"]);
    b.admin(&["backup-metadata", &backup]).ok();
    b.mds = None;

    let other = Bare::new("same-name").start();
    other.admin(&["backup-metadata", &b.dir.path("foreign")]).ok();
    drop(other);
    let good = fs::read(&backup).unwrap();
    let mut damaged = good.clone();
    damaged[good.len() / 2] ^= 1;
    for (bytes, why) in [
        (good[..good.len() - 1].to_vec(), "bytes in place of"),
        (damaged, "damaged"),
        (b"text".to_vec(), "not a backup"),
        (fs::read(b.dir.path("foreign")).unwrap(), "another cluster of the same name"),
    ] {
        fs::write(&backup, bytes).unwrap();
        b.admin(&["restore-metadata", &backup, "-r", &target, "-a", &addr])
            .refused(&[why, "Nothing was changed"]);
        assert!(!Path::new(&target).exists());
    }
    // Sparse files that no host has the memory for: one with a longer tail, and one whose header agrees with it.
    let huge = 1u64 << 43;
    for (length, why) in [(good.len() as u64, "bytes in place of"), (huge, "no memory")] {
        fs::write(&backup, [&good[..16], &length.to_le_bytes(), &good[24..]].concat()).unwrap();
        File::options().write(true).open(&backup).and_then(|file| file.set_len(huge)).unwrap();
        b.admin(&["restore-metadata", &backup, "-r", &target, "-a", &addr])
            .refused(&[why, "Nothing was changed"]);
    }
    fs::write(&backup, good).unwrap();
    b.admin(&["restore-metadata", &backup, "-r", &mds, "-a", &addr]).refused(&["already belongs to"]);
    // A restore that was killed is repeated.
    fs::create_dir(&target).and_then(|()| fs::write(format!("{target}/snapshot-0"), "half")).unwrap();
    b.admin(&["restore-metadata", &backup, "-r", &target, "-a", &addr]).ok();
}
