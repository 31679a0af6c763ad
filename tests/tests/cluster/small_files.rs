//! Many small files in a row: with `-o writeback` the mount answers before it has told the metadata servers, and nobody may notice.

use crate::common::{Cluster, wait_until};
use client::ClientConfig;
use std::fs::{self, File, Permissions};
use std::io::Write;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::time::{Duration, Instant};
use wire::mds_api::LeaseMode;

const LONG: Duration = Duration::from_secs(60);
/// A mount commits the changes in a delegated directory at this interval.
const COMMIT_MS: u64 = 20;

/// A client on another host.
pub fn other(c: &Cluster) -> client::Cluster {
    let etc = c.dir.path("etc");
    let config = client::setup::load(etc.as_ref(), "local").expect("the cluster is known");
    client::Cluster::connect(ClientConfig { mount_point: "test".into(), ..config }).expect("connected")
}

fn contents(name: &str) -> Vec<u8> {
    name.bytes().cycle().take(5000).collect()
}

fn make(c: &Cluster, name: &str) {
    fs::write(c.mnt(name), contents(name)).expect("written");
}

/// Requests that the mount has sent to the metadata servers.
fn requests(c: &Cluster) -> u64 {
    let all = fs::read_to_string(c.mnt(".pstorage.info/statistics")).expect("readable");
    let line = all.lines().find(|line| line.starts_with("mds_requests")).expect("named");
    line.split_whitespace().last().and_then(|n| n.parse().ok()).expect("a number")
}

/// The requests that `make_files` has cost, without the periodic commits: a slow machine needs more of those, up to one
/// for each file. A file that the metadata servers make costs three requests. The simulator's `small_files` holds the
/// same limits with those commits included.
fn requests_for(c: &Cluster, files: u64, make_files: impl FnOnce()) -> u64 {
    let before = requests(c);
    let began = Instant::now();
    make_files();
    let periodic = (began.elapsed().as_millis() as u64 / COMMIT_MS).min(files);
    (requests(c) - before).saturating_sub(periodic)
}

/// Makes files in a row until the mount needs less than one request for four of them: the directory is delegated to it.
fn make_in_a_row(c: &Cluster, prefix: &str) -> Vec<String> {
    let mut made = Vec::new();
    wait_until("files to be made without asking", LONG, || {
        let names = (made.len()..).take(100).map(|n| format!("{prefix}{n}"));
        requests_for(c, 100, || made.extend(names.inspect(|name| make(c, name)))) < 25
    });
    made
}

#[test]
fn new_files_are_whole_for_others_as_soon_as_they_are_closed() {
    let c = Cluster::new("row");
    c.up_with(&["--mds", "3", "--cs", "3", "--shards", "1", "--capacity", "2G", "--writeback"]);
    let other = other(&c);
    fs::create_dir(c.mnt("d")).expect("made");
    let mut made = make_in_a_row(&c, "d/a");
    let holds = |name: &String, bytes: Vec<u8>| {
        let file = other.open(name, LeaseMode::Read).unwrap_or_else(|e| panic!("{name}: {e}"));
        assert!(file.read_at(0, 10_000).expect("read")[..] == bytes, "{name} is not whole");
        file.close().expect("closed");
    };
    let whole = |name: &String| holds(name, contents(name));
    whole(made.last().expect("some"));
    assert_eq!(other.list("d").expect("listed").len(), made.len());

    // Other hosts can make and remove files there too.
    made.extend(make_in_a_row(&c, "d/b"));
    other.unlink(&made[0]).expect("removed");
    other.create("d/new", 0o644, true).expect("made").close().expect("closed");
    wait_until("the mount to see it", LONG, || !c.mnt(&made[0]).exists() && c.mnt("d/new").exists());
    assert!(File::create_new(c.mnt("d/new")).is_err());
    made.remove(0);
    made.iter().step_by(17).for_each(whole);

    // Removed files are gone for other hosts too.
    fs::create_dir(c.mnt("e")).expect("made");
    let made = make_in_a_row(&c, "e/a");
    for name in &made {
        fs::remove_file(c.mnt(name)).expect("removed");
    }
    assert!(other.list("e").expect("listed").is_empty());
    fs::remove_dir(c.mnt("e")).expect("empty");

    // A new file takes the place of another one.
    fs::create_dir(c.mnt("f")).expect("made");
    let made = make_in_a_row(&c, "f/a");
    make(&c, "f/new");
    fs::rename(c.mnt("f/new"), c.mnt(&made[0])).expect("renamed");
    holds(&made[0], contents("f/new"));
    c.down();
}

#[test]
fn what_was_synced_outlives_the_mount_and_nothing_is_there_in_part() {
    let c = Cluster::new("row-killed");
    c.up_with(&["--mds", "3", "--cs", "3", "--shards", "1", "--capacity", "2G", "--writeback"]);
    c.admin(&["set-config", "mds.lease.timeout=4000"]); // The killed mount has its files for that long.
    fs::create_dir(c.mnt("d")).expect("made");
    let closed = make_in_a_row(&c, "d/a");
    let mut file = File::create_new(c.mnt("d/synced")).expect("made");
    file.write_all(&contents("d/synced")).expect("written");
    file.sync_all().expect("synced");
    make(&c, "d/last");
    File::open(c.mnt("d")).expect("opened").sync_all().expect("synced");
    let unsynced: Vec<String> = (0..50).map(|n| format!("d/unsynced-{n}")).collect();
    unsynced.iter().for_each(|name| make(&c, name));
    c.kill("mount");
    c.up_with(&[]);
    let found = |name: &String| fs::read(c.mnt(name)).ok();
    let synced = ["d/synced".to_string(), "d/last".to_string()];
    for name in closed.iter().chain(&synced) {
        assert!(found(name).is_some_and(|data| data == contents(name)), "{name}");
    }
    for name in &unsynced {
        assert!(found(name).is_none_or(|data| data == contents(name)), "{name} is there in part");
    }
    c.down();
}

/// As `tar` does it: each directory has few files, and gets its mode after them.
#[test]
fn files_of_a_tree_are_made_without_asking_though_its_directories_are_small() {
    const DIRECTORIES: u64 = 20;
    let c = Cluster::new("tree");
    c.up_with(&[
        "--mds",
        "1",
        "--cs",
        "1",
        "--shards",
        "1",
        "--replicas",
        "1",
        "--capacity",
        "2G",
        "--writeback",
    ]);
    let (mut made, mut number) = (Vec::new(), 0);
    wait_until("a directory of five files to need fewer than 8 requests", LONG, || {
        let make_tree = || {
            for _ in 0..DIRECTORIES {
                number += 1;
                fs::create_dir(c.mnt(&format!("d{number}"))).expect("made");
                made.extend((0..5).map(|file| format!("d{number}/{file}")).inspect(|name| make(&c, name)));
                fs::set_permissions(c.mnt(&format!("d{number}")), Permissions::from_mode(0o750))
                    .expect("set");
            }
        };
        requests_for(&c, 5 * DIRECTORIES, make_tree) < 8 * DIRECTORIES
    });
    let other = other(&c);
    for name in made.iter().rev().take(100) {
        let file = other.open(name, LeaseMode::Read).unwrap_or_else(|e| panic!("{name}: {e}"));
        assert!(file.read_at(0, 10_000).expect("read")[..] == contents(name), "{name} is not whole");
    }
    c.down();
}

/// As `rsync -a` does it: a directory gets its mode while it is empty, and each file is renamed when it is complete.
#[test]
fn a_file_that_is_renamed_into_place_costs_two_requests_and_outlives_the_mount() {
    const FILES: u64 = 40;
    let c = crate::semantics::small_with_writeback("renamed");
    c.admin(&["set-config", "mds.lease.timeout=4000"]); // The killed mount has its files for that long.
    let (mut made, mut number) = (Vec::new(), 0);
    wait_until("a file to need fewer than three requests", Duration::from_secs(20), || {
        number += 1;
        fs::create_dir(c.mnt(&format!("d{number}"))).expect("made");
        fs::set_permissions(c.mnt(&format!("d{number}")), Permissions::from_mode(0o750)).expect("set");
        let before = requests(&c);
        for name in (0..FILES).map(|file| format!("d{number}/{file}")) {
            let temporary = c.mnt(&format!("{name}.tmp"));
            fs::write(&temporary, contents(&name)).expect("written");
            fs::set_permissions(&temporary, Permissions::from_mode(0o640)).expect("set");
            fs::rename(&temporary, c.mnt(&name)).expect("renamed");
            made.push(name);
        }
        requests(&c) - before < 3 * FILES
    });
    c.kill("mount");
    c.up_with(&[]);
    assert_eq!(fs::read_dir(c.mnt(&format!("d{number}"))).expect("listed").count() as u64, FILES);
    for name in &made {
        assert!(fs::read(c.mnt(name)).expect("there") == contents(name), "{name} is not whole");
        assert_eq!(fs::metadata(c.mnt(name)).expect("there").permissions().mode() & 0o777, 0o640);
    }
}

/// As `git add` does it: each file is linked to its name, in one of many directories.
#[test]
fn a_file_that_is_linked_into_place_costs_three_requests_and_is_whole_for_others() {
    const FILES: u64 = 48;
    let c = crate::semantics::small_with_writeback("linked");
    (0..4).for_each(|number| fs::create_dir(c.mnt(&format!("d{number}"))).expect("made"));
    let mut made = Vec::new();
    wait_until("a file to need fewer than four requests", Duration::from_secs(20), || {
        let before = requests(&c);
        for number in made.len()..made.len() + FILES as usize {
            let name = format!("d{}/{number}", number % 4);
            let temporary = c.mnt(&format!("{name}.tmp"));
            fs::write(&temporary, contents(&name)).expect("written");
            fs::hard_link(&temporary, c.mnt(&name)).expect("linked");
            fs::remove_file(&temporary).expect("removed");
            made.push(name);
        }
        requests(&c) - before < 4 * FILES
    });
    let other = other(&c);
    for name in made.iter().rev().take(FILES as usize) {
        let file = other.open(name, LeaseMode::Read).unwrap_or_else(|e| panic!("{name}: {e}"));
        assert!(file.read_at(0, 10_000).expect("read")[..] == contents(name), "{name} is not whole");
        assert_eq!(fs::metadata(c.mnt(name)).expect("there").nlink(), 1);
    }
}
