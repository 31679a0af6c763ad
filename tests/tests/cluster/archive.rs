//! The archive of the metadata on the chunk servers, with real processes.

use crate::common::{Bare, Cluster, Running, pattern, read, run, shrink_journal, wait_until, write_synced};
use serde_json::{Value, json};
use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::FileExt;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

const LONG: Duration = Duration::from_secs(60);
const SHAPE: [&str; 6] = ["--shards", "2", "--capacity", "1G", "--journal-size", "8M"];

fn address_of(dir: &str) -> String {
    let control: Value = serde_json::from_slice(&fs::read(format!("{dir}/control.json")).unwrap()).unwrap();
    control["addr"].as_str().unwrap().into()
}

fn start_restored(c: &Cluster) -> Running {
    shrink_journal(&c.dir.path("mds1"));
    let running = Running::start("pstorage-mdsd", &["-r", &c.dir.path("mds1"), "--etc", &c.dir.path("etc")]);
    wait_until("clients to be served", LONG, || c.json(&["recovery"])["serving"] == true);
    running
}

/// The drill of the guide.
/// The generations of the archive that a chunk server has in its directory.
fn heads(dir: &str) -> Vec<wire::archive::GenerationHead> {
    let files = (0..3).map(|slot| fs::read(format!("{dir}/shard-000/archive-{slot}")).unwrap());
    files.filter_map(|file| Some(engine::archive::newest_head(&file)?.1)).collect()
}

#[test]
fn three_metadata_servers_are_destroyed_under_load_without_a_backup() {
    let c = Cluster::new("drill");
    c.up_with(&[&SHAPE[..], &["--cs", "4"]].concat());
    c.admin(&["set-config", "net.encrypt=1"]);
    let (mds, addr) = (c.dir.path("mds1"), address_of(&c.dir.path("mds1")));
    let restore = ["restore-metadata", "--from-chunk-servers", "-r", &mds, "-a", &addr];
    c.try_admin(&restore).refused(&["has a master", "Nothing was changed"]);
    c.wait_archived(3);

    let (synced, is_over) = (Mutex::new(Vec::new()), AtomicBool::new(false));
    let (restored, archived) = std::thread::scope(|scope| {
        let load = scope.spawn(|| {
            // A command that inherited a file would close it when it starts, and that waits for a metadata server.
            nix::sched::unshare(nix::sched::CloneFlags::CLONE_FILES).unwrap();
            for n in (0..).take_while(|_| !is_over.load(Ordering::Relaxed)) {
                let write = |mut file: File| file.write_all(&pattern(n, 2)).and_then(|()| file.sync_all());
                // The file of the last moment may be gone.
                if File::create(c.mnt(&format!("file{n}"))).and_then(write).is_ok() {
                    synced.lock().unwrap().push(n);
                }
                std::thread::sleep(Duration::from_millis(10));
            }
        });
        let outcome = std::panic::catch_unwind(|| {
            let count = || synced.lock().unwrap().len();
            let await_files = || {
                let before = count();
                wait_until("the load to run", LONG, || count() >= before + 30);
            };
            await_files();
            let holder = c.json(&["health"])["archive"]["holders"][0].to_string();
            c.admin(&["rm-cs", "--wait", &holder]);
            await_files();
            let archived = count();
            c.wait_archived(3);
            c.kill_all(&["mds1", "mds2", "mds3"]);
            is_over.store(true, Ordering::Relaxed);
            (1..=3).for_each(|n| fs::remove_dir_all(c.dir.path(&format!("mds{n}"))).unwrap());
            let facts = c.json(&restore);
            assert_eq!(
                (&facts["archive"]["missing_cs"], &facts["archive"]["warnings"]),
                (&json!([]), &json!([]))
            );
            (start_restored(&c), archived)
        });
        is_over.store(true, Ordering::Relaxed);
        if outcome.is_err() {
            c.kill("mount");
        }
        load.join().unwrap();
        outcome.unwrap()
    });
    c.admin(&["recovery", "--finish"]);
    // Another mount, so that no cache answers.
    c.kill("mount");
    let mount = c.dir.path("again");
    fs::create_dir(&mount).unwrap();
    run(
        "pstorage-mount",
        &["-c", "local", &mount, "--etc", &c.dir.path("etc"), "-l", &c.dir.path("logs/again.log")],
    )
    .ok();
    for n in synced.into_inner().unwrap().into_iter().take(archived) {
        assert!(read(format!("{mount}/file{n}").as_ref()) == pattern(n, 2), "file{n}");
    }
    c.wait_archived(3);
    c.check();
    drop(restored);
}

#[test]
fn a_backup_and_a_survivor_roll_forward_past_a_damaged_archive_and_an_earlier_recovery() {
    let c = Cluster::new("roll-forward");
    c.up_with(&SHAPE);
    let (backup, mds, addr) = (c.dir.path("backup"), c.dir.path("mds1"), address_of(&c.dir.path("mds1")));
    c.admin(&["backup-metadata", &backup]);
    c.kill("mds1");
    write_synced(&c.mnt("first"), &pattern(1, 4));
    c.wait_archived(3);
    // Any two copies count as archived, but only this one will be left.
    let last_index = |cs: &str| heads(&c.dir.path(cs)).iter().map(|head| head.last_index).max();
    let archived = last_index("cs1").max(last_index("cs3"));
    wait_until("CS#2 to catch up", LONG, || last_index("cs2") >= archived);
    c.kill_all(&["mds2", "mds3", "mount"]);
    for (cs, slot) in [1, 3].into_iter().flat_map(|cs| (0..3).map(move |slot| (cs, slot))) {
        let file = File::options()
            .write(true)
            .open(c.dir.path(&format!("cs{cs}/shard-000/archive-{slot}")))
            .unwrap();
        file.write_all_at(b"damage", 3 * 4096 + 100).and_then(|()| file.sync_all()).unwrap();
    }
    c.try_admin(&["recover-mds", "-r", &mds, "--force", "--before-recovery"])
        .refused(&["Nothing was changed"]);
    let recovered = c.json(&["recover-mds", "-r", &mds, "--force"]);
    assert_eq!(recovered["archive"]["read_from_cs"], json!([2]), "{recovered}");
    let running = start_restored(&c);
    c.admin(&["clone", "-p", "/first", "/second"]);
    c.wait_archived(3);
    drop(running);

    let files_after = |options: &[&str]| {
        fs::remove_dir_all(&mds).unwrap();
        c.json(&[&["restore-metadata", &backup, "-r", &mds, "-a", &addr], options].concat())["files"]
            .as_u64()
            .unwrap()
    };
    let in_backup = files_after(&["--no-archive"]);
    assert_eq!(recovered["files"], in_backup + 1);
    assert_eq!(files_after(&["--before-recovery"]), in_backup + 1);
    assert_eq!(files_after(&[]), in_backup + 2);
    let _running = start_restored(&c);
    c.admin(&["recovery", "--finish"]);
    wait_until("the chunk to be healthy", LONG, || c.json(&["stat"])["chunks"]["healthy"] == 1);
}

#[test]
fn a_host_without_a_key_restores_from_a_directory_with_the_newest_password() {
    let mut b = Bare::new("archive-password").start();
    let _cs = b.start_cs();
    fs::write(b.dir.path("new-password"), "another password of the cluster\n").unwrap();
    let salts = || heads(&b.dir.path("cs")).iter().map(|head| head.salt).collect::<Vec<_>>();
    wait_until("the first generation", LONG, || salts().len() == 1);
    let first = salts();
    b.admin(&["passwd", "--password-file", &b.dir.path("new-password")]).ok();
    wait_until("the next generation", LONG, || salts().len() == 1 && salts() != first);
    b.mds = None;

    let (etc, target, addr) =
        (b.dir.path("other-etc"), b.dir.path("restored"), format!("127.0.0.1:{}", b.port));
    let restore = |arguments: &[&str]| {
        run(
            "pstorage",
            &[&["-c", "bare", "--etc", &etc, "restore-metadata", "-r", &target, "-a", &addr], arguments]
                .concat(),
        )
    };
    let cs = b.dir.path("cs");
    restore(&["--from-chunk-servers"]).refused(&["no chunk server could be asked", "name the directory"]);
    restore(&[&b.dir.path("etc")]).refused(&["holds no archive"]);
    restore(&[&cs, "--password-file", &b.dir.path("password")])
        .refused(&["it is encrypted", "Nothing was changed"]);
    let done = restore(&[&cs, "--password-file", &b.dir.path("new-password")]);
    assert!(!done.ok().contains("was not read"), "{}", done.text);
    shrink_journal(&target);
    let _restored = Running::start("pstorage-mdsd", &["-r", &target, "--etc", &etc]);
    b.admin(&["recovery", "--finish"]).ok();
}

/// The chunk server calls by TCP from another address, as from another host.
#[test]
fn the_only_metadata_server_is_destroyed_and_no_answered_change_is_lost() {
    let mut b = Bare::at("only-mds", "127.0.0.2").start();
    let _cs = b.start_cs_with(&[("PSTORAGE_LOCAL_SOCKETS", "off")]);
    let (mds, addr) = (b.dir.path("mds"), address_of(&b.dir.path("mds")));
    wait_until("the first generation", LONG, || heads(&b.dir.path("cs")).len() == 1);
    let names: Vec<String> = (0..20).map(|n| format!("/vm{n}.img")).collect();
    for name in &names {
        b.admin(&["volume", "create", name, "1M"]).ok();
    }
    b.mds = None;
    fs::remove_dir_all(&mds).unwrap();
    b.admin(&["restore-metadata", "--from-chunk-servers", "-r", &mds, "-a", &addr]).ok();
    shrink_journal(&mds);
    let b = b.start();
    b.admin(&["recovery", "--finish"]).ok();
    let listed = b.admin(&["volume", "list"]);
    assert!(names.iter().all(|name| listed.ok().contains(name)), "{}", listed.text);
}
