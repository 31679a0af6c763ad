//! Stored data opens: the crashed clusters in `tests/fixtures`, and their generator (`tests/fixtures/README.md`).

use super::model::{Attributes, Model, assert_same_bytes, content};
use super::site::{CLUSTER, GATEWAY, PORTAL_PORT, SERVERS, Site, files_below, isolated};
use super::{fixtures, level_4, level_5, level_7, level_8, level_9, programs_from};
use crate::common::{programs, run_command};
use crate::iscsi::{Initiator, keys, reserve_out};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::process::Command;

const ARCHIVE: &str = "cluster.tar.gz";
const MANIFEST: &str = "manifest.json";
const KIB: usize = 1 << 10;
const MIB: usize = 1 << 20;
/// The file that the mount's read cache holds, and how much of it.
const CACHED: &str = "cached";
const CACHED_BLOCKS: u64 = 4;
const ACCOUNT: (&str, &str) = ("guest", "the-secret-of-the-guest");
const HOLDER: &str = "iqn.2026-12.test:holder";
const RESERVATION_KEY: u8 = 77;
/// Write Exclusive, Registrants Only.
const RESERVATION_TYPE: u8 = 5;
const LUN_BYTES: usize = 2 * MIB;
const LUN_PIECE_BYTES: usize = 64 * KIB;

/// What a fixture holds; stored in its archive.
#[derive(Default, Serialize, Deserialize)]
struct Manifest {
    /// The directory in which the cluster ran.
    root: String,
    /// The tree below `/data`.
    files: Model,
    target: String,
    /// The seed of each written piece of the target's LUN.
    lun: BTreeMap<usize, u64>,
    /// Commands, and the JSON that they printed.
    answers: BTreeMap<String, Value>,
    /// The directories of [`level_4`]; none in a fixture of a lower level. The archive has the streams of the first.
    #[serde(default)]
    level_4: Vec<String>,
    /// The directories of [`level_5`].
    #[serde(default)]
    level_5: Vec<String>,
    /// The directories of [`level_7`]. The archive has the exports of the first.
    #[serde(default)]
    level_7: Vec<String>,
    /// The directories and fenced hosts of [`level_8`].
    #[serde(default)]
    level_8: Vec<String>,
    /// The directories of [`level_9`].
    #[serde(default)]
    level_9: Vec<String>,
}

#[test]
fn the_clusters_of_all_releases_open_and_can_be_upgraded() {
    let dirs = fs::read_dir(fixtures()).expect("tests/fixtures").map(|entry| entry.expect("an entry").path());
    let archives: Vec<PathBuf> =
        dirs.map(|dir| dir.join(ARCHIVE)).filter(|archive| archive.exists()).collect();
    assert!(archives.contains(&fixtures().join("0.1").join(ARCHIVE)), "{archives:?}");
    let programs = programs_from("PSTORAGE_PROGRAMS").unwrap_or_else(programs);
    for archive in archives {
        println!("{}", archive.display());
        isolated(|| open(&archive, &programs));
    }
}

fn open(archive: &Path, programs: &Path) {
    let mut site = Site::new("fixture", programs);
    let mut manifest = unpack(archive, &site);
    for server in ["mds1", "mds2", "mds3"] {
        check_metadata(&site, &site.path(server));
    }
    migrate(&site);
    let (metadata_servers, chunk_servers) = SERVERS.split_at(3);
    chunk_servers.iter().for_each(|server| site.start(server));
    // Once there is a master, repair reads the blocks that the crash has left changed, and a cache drops those.
    site.wait("a chunk server's read cache has its contents", |_| {
        chunk_servers.iter().any(|cs| has_cached_blocks(cs))
    });
    metadata_servers.iter().for_each(|server| site.start(server));
    site.wait_healthy();
    verify_answers(&site, &manifest);
    // Leases of the killed clients keep their short timeout; those of this test must survive a busy machine.
    manifest.files.root = mount_with_cache(&mut site).join("data");
    verify_read_cache(&site, &manifest.files);
    site.wait("the killed clients' sessions end", |site| {
        site.stat()["clients"].as_array().is_some_and(|all| all.len() == 1)
    });
    site.admin("set-config mds.lease.timeout=60000").ok();
    site.start_gateway();
    verify(&mut site, &manifest);
    check_replicas(&mut site);
    let password = site.path("password");
    let join = format!(
        "-c {CLUSTER} --etc {} auth-node -b 127.0.0.1:2510 --password-file {password}",
        site.path("etc2")
    );
    run_command(&mut site.command("pstorage", &join)).ok();

    change(&mut site, &mut manifest, "before");
    let upgraded = answer(&site, "upgrade --finalize");
    assert_eq!(upgraded["feature_level"], wire::FeatureLevel::NEWEST.0, "{upgraded:#}");
    site.wait("the cluster encrypts", |site| answer(site, "get-config")["net.encrypt"] == "1");
    change(&mut site, &mut manifest, "after");
    site.stop(GATEWAY);
    site.unmount("mnt");
    site.kill(&SERVERS);
    SERVERS.iter().for_each(|server| site.start(server));
    site.wait_healthy();
    mount_with_cache(&mut site);
    site.start_gateway();
    verify(&mut site, &manifest);
    change(&mut site, &mut manifest, "restarted");
    for name in ["vms/base", "vms/restarted", "vms/journaled", "small/restarted"] {
        manifest.files.verify_entry(name);
    }
    let mount = site.dir.0.join("mnt");
    manifest.level_5.iter().for_each(|name| level_5::thaw(&site, &mount, name));
    manifest.level_4.iter().for_each(|name| level_4::restore(&mut site, &mount, name));
    if !manifest.level_4.is_empty() {
        level_4::receive(&mut site, &mount);
    }
    if !manifest.level_8.is_empty() {
        level_8::import(&mut site, &mount, &manifest.level_7[0]);
    }
    manifest.level_8.iter().for_each(|name| level_8::restore(&site, name));
    if !manifest.level_7.is_empty() {
        level_7::import(&mut site, &mount);
    }
    check_replicas(&mut site);
    check_metadata(&site, "");
}

/// Servers refuse old directories untouched. The migration takes them a few at a time, as on several hosts or after a kill.
fn migrate(site: &Site) {
    let (_, recorded) = mds::legacy::recorded(&site.dir.0.join("mds1")).expect("a directory of any release");
    let is_old = recorded.level < wire::FeatureLevel::OLDEST;
    let contents = || site.contents_of(&[&SERVERS[..], &["ssd"]].concat());
    if is_old {
        let before = contents();
        for server in SERVERS {
            site.run_server(server).refused(&[server, "upgrade --finalize", "upgrade --offline"]);
        }
        assert!(contents() == before, "a server has changed an old directory");
    }
    let migrated = |dirs: &str| {
        let all = answer(site, &format!("upgrade --offline {dirs}"))["directories"].take();
        all.as_array().expect("a list").iter().filter(|dir| dir["migrated"] == true).count()
    };
    assert_eq!(["cs1 ./cs1/", "mds2 cs1", ""].map(migrated), if is_old { [1, 1, 4] } else { [0; 3] });
    let before = contents();
    assert_eq!(migrated(""), 0);
    assert!(contents() == before, "the repeated command has changed a directory");
}

/// As after a crash in the middle of the first `upgrade --finalize`.
#[test]
fn a_directory_without_an_identity_gets_that_of_the_running_quorum() {
    isolated(|| {
        let mut site = Site::new("late-identity", &programs());
        let mut files = unpack(&fixtures().join("0.1").join(ARCHIVE), &site).files;
        let (metadata_servers, chunk_servers) = SERVERS.split_at(3);
        for server in metadata_servers {
            mds::legacy::migrate(&site.dir.0.join(server), wire::ClusterId([7; 16])).expect("migrated");
            site.start(server);
        }
        site.wait("there is a master", |site| site.stat().is_object());
        let wrong_name = format!("-c other --etc {} upgrade --offline", site.path("etc"));
        run_command(&mut site.command("pstorage", &wrong_name)).refused(&["no server of cluster 'other'"]);
        let with_dead_disk = format!("--json upgrade --offline {} dead", chunk_servers.join(" "));
        site.admin(&with_dead_disk).refused(&["\"migrated\": true", "not migrated: dead has no"]);
        chunk_servers.iter().for_each(|server| site.start(server));
        site.wait_healthy();
        files.root = site.mount("mnt", "").join("data");
        files.verify_entry(CACHED);
    });
}

/// Checks a stopped server's directory, or with "" the running cluster. Other programs than ours may lack the command.
fn check_metadata(site: &Site, dir: &str) {
    let line = format!("{} check-metadata {dir}", site.cluster_arguments());
    run_command(Command::new(programs().join("pstorage")).args(line.split_whitespace())).ok();
}

#[test]
fn the_metadata_archives_of_releases_are_restored() {
    let programs = programs_from("PSTORAGE_PROGRAMS").unwrap_or_else(programs);
    for release in ["0.7", "0.8", "0.9"] {
        isolated(|| {
            let mut site = Site::new("fixture-archive", &programs);
            let manifest = unpack(&fixtures().join(release).join(ARCHIVE), &site);
            // The metadata servers' disks are lost.
            site.admin(&format!("upgrade --offline {}", SERVERS[3..].join(" "))).ok();
            level_7::recover(&mut site, &manifest.level_7[0]);
            if let Some(name) = manifest.level_8.first() {
                level_8::verify(&site, name);
            }
            if let Some(name) = manifest.level_9.first() {
                level_9::verify(&site, &site.dir.0.join("mnt"), name);
            }
            check_metadata(&site, "");
        });
    }
}

/// In 0.1 both kinds of read cache begin with the same magic and version.
#[test]
fn mounts_and_chunk_servers_refuse_each_others_read_caches() {
    let programs = programs_from("PSTORAGE_PROGRAMS").unwrap_or_else(programs);
    isolated(|| {
        let mut site = Site::new("cache-kinds", &programs);
        let mut files = unpack(&fixtures().join("0.1").join(ARCHIVE), &site).files;
        site.admin("upgrade --offline").ok();
        let caches_of = |server: &str| {
            let mut all = files_below(&site.dir.0.join("ssd"));
            all.retain(|path| {
                path.to_string_lossy().ends_with(".cache") && path.to_string_lossy().contains(server)
            });
            all
        };
        let of_mount = fs::read(site.path("ssd/mount.cache")).expect("a cache");
        let mut of_servers = caches_of("/pcs1-cs").into_iter().map(|path| fs::read(path).expect("a cache"));
        let of_server = of_servers.find(|bytes| bytes[..12] == of_mount[..12]).expect("a cache with a table");
        let misplaced = site.path("misplaced.cache");
        fs::write(&misplaced, &of_server).expect("written");
        let overwritten = [caches_of("/pcs1-cs1"), caches_of("/pcs1-cs2")].concat();
        overwritten.iter().for_each(|path| fs::write(path, &of_mount).expect("written"));
        SERVERS.iter().for_each(|server| site.start(server));
        site.wait_healthy();

        files.root = site.mount("mnt", "").join("data");
        for _ in 0..5 {
            ["vms/base", "vms/clone", CACHED]
                .iter()
                .for_each(|name| read_in_small_pieces(&files.root.join(name)));
        }
        files.verify_entry(CACHED);
        fs::create_dir(site.path("refused")).expect("a directory");
        let line = format!(
            "{} {} -l logs/refused.log -C {misplaced} -R 2",
            site.cluster_arguments(),
            site.path("refused")
        );
        let by_program = run_command(&mut site.command("pstorage-mount", &line));
        let mut config = client::setup::load(&site.dir.0.join("etc"), CLUSTER).expect("the cluster is known");
        config.cache = Some(client::CacheConfig::new(&misplaced, 2 << 20));
        let library = client::Cluster::connect(config).expect("a session");
        let state = || library.stats().expect("it runs").cache.expect("a cache").state;
        site.wait("the library has looked at its cache", |_| state() != client::CacheState::Starting);
        let by_library = state();
        library.close().expect("it ends");
        ["cs1", "cs2"].iter().for_each(|server| site.stop(server));

        let is_intact = |path: &Path, bytes: &[u8]| fs::read(path).expect("it is there") == bytes;
        let intact = (
            overwritten.iter().all(|path| is_intact(path, &of_mount)),
            is_intact(misplaced.as_ref(), &of_server),
        );
        assert_eq!(intact, (true, true), "the mount's cache, and the chunk server's");
        by_program.refused(&[&misplaced, "chunk server"]);
        assert_eq!(by_library, client::CacheState::Off);
        assert!(fs::read_to_string(site.log("cs2")).expect("a log").contains("read cache of a mount"));
    });
}

/// Unpacks a fixture, and corrects the absolute paths in its settings.
fn unpack(archive: &Path, site: &Site) -> Manifest {
    run_command(
        Command::new("tar").args(["--no-same-owner", "-xzf"]).arg(archive).arg("-C").arg(&site.dir.0),
    )
    .ok();
    let manifest: Manifest =
        serde_json::from_slice(&fs::read(site.path(MANIFEST)).expect("a manifest")).expect("JSON");
    let controls = SERVERS.map(|server| site.dir.0.join(server).join("control.json"));
    let attachments = Some(site.dir.0.join(level_7::ATTACHMENTS)).filter(|path| path.exists());
    for path in files_below(&site.dir.0.join("etc")).into_iter().chain(controls).chain(attachments) {
        let text = fs::read_to_string(&path).expect("settings are text");
        fs::write(&path, text.replace(&manifest.root, &site.dir.0.to_string_lossy())).expect("written");
    }
    manifest
}

fn mount_with_cache(site: &mut Site) -> PathBuf {
    let mount = site.mount("mnt", &format!("-C {} -R 4", site.path("ssd/mount.cache")));
    site.wait("the mount's read cache is active", |_| cache_figure(&mount, "state") == "active");
    mount
}

fn cache_figure(mount: &Path, name: &str) -> String {
    let text = fs::read_to_string(mount.join(".pstorage.info/read_cache")).expect("the mount answers");
    text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(": ")).expect("a figure").into()
}

fn answer(site: &Site, command: &str) -> Value {
    let ended = site.admin(&format!("--json {command}"));
    let values =
        serde_json::Deserializer::from_str(ended.ok()).into_iter().collect::<Result<Vec<Value>, _>>();
    // A log is printed as one value a line.
    match values.expect("JSON") {
        lines if command.starts_with("get-event") => lines.into(),
        mut only => only.pop().expect("a value"),
    }
}

/// Whether `now` says all that `then` does. Objects may have gained keys.
fn includes(now: &Value, then: &Value) -> bool {
    match (now, then) {
        (Value::Object(now), Value::Object(then)) => {
            then.iter().all(|(key, then)| now.get(key).is_some_and(|now| includes(now, then)))
        }
        (Value::Array(now), Value::Array(then)) => {
            then.iter().all(|then| now.iter().any(|now| includes(now, then)))
        }
        _ => now == then,
    }
}

fn verify_answers(site: &Site, manifest: &Manifest) {
    for (command, then) in &manifest.answers {
        let now = answer(site, command);
        assert!(includes(&now, then), "{command}: {now:#}\nThe release said: {then:#}");
    }
}

/// The cache of the mount has kept its contents.
fn verify_read_cache(site: &Site, files: &Model) {
    let mount = site.dir.0.join("mnt");
    assert_eq!(cache_figure(&mount, "used_blocks"), CACHED_BLOCKS.to_string());
    read_in_small_pieces(&files.root.join(CACHED));
    assert_eq!(
        (cache_figure(&mount, "hits"), cache_figure(&mount, "misses")),
        (CACHED_BLOCKS.to_string(), "0".into())
    );
    files.verify_entry(CACHED);
}

fn has_cached_blocks(server: &str) -> bool {
    let addr = Site::metrics_address(server).parse().expect("an address");
    let metrics = crate::metrics::get(addr, "/metrics").unwrap_or_default();
    metrics.lines().any(|line| line.starts_with("pstorage_cs_cache_used_bytes") && !line.ends_with(" 0"))
}

fn has_cached_bytes(site: &Site) -> bool {
    site.stat()["cs"].as_array().into_iter().flatten().any(|cs| cs["cached_bytes"].as_u64() > Some(0))
}

/// Reads 4 KiB of each of the first blocks of 64 KiB, backwards: read caches leave streams out.
fn read_in_small_pieces(path: &Path) {
    let file = File::options().read(true).custom_flags(libc::O_DIRECT).open(path).expect("it opens");
    for block in (0..CACHED_BLOCKS).rev() {
        file.read_exact_at(&mut shards::BufMut::zeroed(4096), block << 16).expect("it can be read");
    }
}

fn login(site: &mut Site, target: &str, initiator: &str) -> Initiator {
    let mut session = None;
    site.wait("the target accepts a login", |_| {
        session = Initiator::login(PORTAL_PORT, initiator, target, Some(ACCOUNT)).ok();
        session.is_some()
    });
    session.expect("logged in")
}

fn lba_of(piece: usize) -> u32 {
    (piece * LUN_PIECE_BYTES / 512) as u32
}

fn write_lun(session: &mut Initiator, manifest: &mut Manifest, piece: usize) {
    let seed = manifest.lun.values().max().unwrap_or(&1_000_000) + 1;
    session.write(lba_of(piece), &content(seed, LUN_PIECE_BYTES)).expect("the gateway answers").ok();
    manifest.lun.insert(piece, seed);
}

/// Verifies every byte of the files and the LUN, and the reservation.
fn verify(site: &mut Site, manifest: &Manifest) {
    manifest.files.verify();
    if !manifest.level_9.is_empty() {
        level_9::verify_witness(site);
    }
    manifest.level_9.iter().for_each(|name| level_9::verify(site, &site.dir.0.join("mnt"), name));
    manifest.level_8.iter().for_each(|name| level_8::verify(site, name));
    manifest.level_7.iter().for_each(|name| level_7::verify(&site.dir.0.join("mnt").join(name)));
    for name in &manifest.level_5 {
        level_5::verify(site, &site.dir.0.join("mnt"), name, true);
    }
    for name in &manifest.level_4 {
        level_4::verify(site, &site.dir.0.join("mnt"), name);
    }
    let mut holder = login(site, &manifest.target, HOLDER);
    for piece in 0..LUN_BYTES / LUN_PIECE_BYTES {
        let expected =
            manifest.lun.get(&piece).map_or(vec![0; LUN_PIECE_BYTES], |seed| content(*seed, LUN_PIECE_BYTES));
        assert_same_bytes(
            &format!("piece {piece} of the LUN"),
            &holder.read(lba_of(piece), LUN_PIECE_BYTES),
            &expected,
        );
    }
    let reservation = holder.command(&[0x5e, 1, 0, 0, 0, 0, 0, 0, 64, 0], &[], 64).ok();
    assert_eq!(
        (reservation.len(), reservation[15], reservation[21]),
        (24, RESERVATION_KEY, RESERVATION_TYPE)
    );
    let mut other = login(site, &manifest.target, "iqn.2026-12.test:other");
    assert_eq!(
        other.write(0, &[1; 512]).expect("the gateway answers").status,
        0x18,
        "a reservation conflict"
    );
    assert!(
        Initiator::login(PORTAL_PORT, HOLDER, &manifest.target, None).is_err(),
        "the target needs its account"
    );
}

/// Reads and compares all replicas.
fn check_replicas(site: &mut Site) {
    site.wait_healthy();
    site.admin("check").ok();
}

fn clone(site: &Site, files: &mut Model, from: &str, to: &str) {
    site.admin(&format!("clone /data/{from} /data/{to}")).ok();
    files.cloned(from, to);
}

/// Changes what the release has stored, in every way that the store distinguishes, and adds to it.
fn change(site: &mut Site, manifest: &mut Manifest, name: &str) {
    let files = &mut manifest.files;
    let shift = name.len() * 64 * KIB;
    for file in ["vms/base", "vms/clone", "vms/journaled"] {
        files.write(file, shift + 4 * KIB, 4 * KIB);
        files.write(file, shift + 20_001, 777);
        files.write(file, MIB + shift, 192 * KIB);
    }
    files.punch("vms/clone", shift + 64 * KIB, 68 * KIB);
    files.write(CACHED, shift / 8, 4 * KIB);
    clone(site, files, "vms/clone", &format!("vms/{name}"));
    files.write(&format!("vms/{name}"), 0, 8 * KIB);
    files.write(&format!("small/{name}"), 0, 5000);
    files.set_xattr("small", &format!("user.{name}"), name.as_bytes());
    files.remove(&format!("small/{}", name.len()));
    let mut holder = login(site, &manifest.target, HOLDER);
    write_lun(&mut holder, manifest, name.len());
}

// ---- The generator ----

#[test]
#[ignore = "generates a fixture: tests/fixtures/README.md"]
fn generate() {
    let dir = fixtures().join(std::env::var("PSTORAGE_FIXTURE").expect("PSTORAGE_FIXTURE names the release"));
    let archive = dir.join(ARCHIVE);
    assert!(!archive.exists(), "{} exists, and the fixture of a release never changes", archive.display());
    let programs = programs_from("PSTORAGE_PROGRAMS").unwrap_or_else(programs);
    isolated(|| {
        let mut site = Site::create_with("fixture", &programs, level_9::earlier_clock());
        let mut manifest = Manifest { root: site.dir.0.to_string_lossy().into(), ..Manifest::default() };
        manifest.answers.extend([level_9::record_usage(&mut site)]);
        manifest.files.root = site.mount("writer", "").join("data");
        fs::create_dir(&manifest.files.root).expect("created");
        create_files(&site, &mut manifest.files);
        let mount = site.dir.0.join("writer");
        level_4::create(&site, &mount, "early");
        level_4::send(&site, "early");
        manifest.level_4.push("early".into());
        level_5::create(&site, &mount, "coded-early");
        manifest.level_5.push("coded-early".into());
        level_7::create(&site, &mount, "keyed-early");
        level_7::export(&mut site, "keyed-early");
        manifest.level_7.push("keyed-early".into());
        level_8::create(&mut site, &mount, "fenced-early");
        level_8::export(&site, "keyed-early");
        manifest.level_8.push("fenced-early".into());
        level_9::create(&mut site, &mount, "rebased-early");
        level_9::set_witness(&mut site);
        manifest.level_9.push("rebased-early".into());
        create_target(&mut site, &mut manifest);
        store_tables(&mut site, &mount);
        site.admin("load-license -f license.txt").ok();
        fill_read_caches(&mut site, &manifest.files);
        crash(&mut site, &mut manifest);
        fs::write(site.path(MANIFEST), serde_json::to_vec(&manifest).expect("JSON")).expect("written");
        fs::create_dir_all(&dir).expect("a directory");
        let mut tar = Command::new("tar");
        tar.args(["--sparse", "--sort=name", "--numeric-owner", "-czf"])
            .arg(&archive)
            .arg("-C")
            .arg(&site.dir.0);
        tar.args(level_4::STREAMS).args(level_7::EXPORTS).args(level_8::EXPORTS);
        run_command(tar.args([MANIFEST, "password", "etc", "ssd"]).args(SERVERS)).ok();
    });
}

fn create_files(site: &Site, files: &mut Model) {
    ["vms", "small", "small/empty", "two replicas"].iter().for_each(|name| files.mkdir(name));
    site.admin("set-attr /data/vms chunk-size=2M").ok();
    files.write("vms/base", 0, 3 * MIB);
    files.write("vms/base", 12_345, 6_789);
    clone(site, files, "vms/base", "vms/clone");
    files.write("vms/clone", 8 * KIB, 4 * KIB);
    files.write("vms/clone", 2 * MIB, 128 * KIB);
    clone(site, files, "vms/clone", "vms/clone-of-clone");
    files.write("vms/base", MIB + 4 * KIB, 100 * KIB);
    files.write("vms/sparse", 0, 512 * KIB);
    files.punch("vms/sparse", 60 * KIB, 200 * KIB);
    files.write("vms/sparse", 9 * MIB - 1000, 300 * KIB);
    files.truncate("vms/sparse", 9 * MIB + 77);
    files.truncate("vms/sparse", 10 * MIB);
    files.write("vms/journaled", 0, 2 * MIB);
    files.write(CACHED, 0, MIB);
    for n in 0..12 {
        files.write(&format!("small/{n}"), 0, 1 + n * n * 500);
    }
    files.truncate("small/no bytes", 0);
    files.write("small/größe 名前", 0, 4 * KIB);
    files.rename("small/0", "renamed");
    files.remove("small/1");
    files.symlink("link", "vms/base");
    files.mkfifo("fifo");
    files.set_xattr("small", "user.of-a-directory", b"text");
    files.set_xattr("renamed", "user.empty", b"");
    files.set_xattr("renamed", "user.binary", &content(0, 1000));
    let attributes = Attributes { mode: 0o2751, uid: 1234, gid: 5678, mtime_ns: 1_700_000_000_123_456_789 };
    files.set_attributes("renamed", attributes);
    files.set_attributes("small/empty", Attributes { mode: 0o1777, ..attributes });
    let two_replicas = files.root.join("two replicas");
    run_command(
        site.command("pstorage", &format!("--etc {} set-attr", site.path("etc")))
            .arg(two_replicas)
            .arg("replicas=2:1"),
    )
    .ok();
    files.write("two replicas/file", 0, 70 * KIB);
}

fn create_target(site: &mut Site, manifest: &mut Manifest) {
    site.start_gateway();
    site.create_account(ACCOUNT.0, ACCOUNT.1);
    let create = format!("create -n vm1 -s {}M -a 127.0.0.1:{PORTAL_PORT}", LUN_BYTES / MIB);
    manifest.target = site.iscsi(&create).ok().trim().into();
    site.iscsi(&format!("set -t vm1 -u {}", ACCOUNT.0)).ok();
    site.iscsi("start -t vm1").ok();
    let mut holder = login(site, &manifest.target, HOLDER);
    holder.command(&reserve_out(6, 0), &keys(0, RESERVATION_KEY.into()), 0).ok();
    holder.command(&reserve_out(1, RESERVATION_TYPE), &keys(RESERVATION_KEY.into(), 0), 0).ok();
    [0, 1, 5, 31].into_iter().for_each(|piece| write_lun(&mut holder, manifest, piece));
    site.iscsi("snapshot-create -t vm1 -n first").ok();
    write_lun(&mut holder, manifest, 1);
}

/// Causes checkpoints until a chunk server has written pages of its tables, whose changes go to the delta log first.
fn store_tables(site: &mut Site, mount: &Path) {
    // The size of that log follows from the map cache.
    site.stop("cs2");
    site.configure("cs2", "map_cache_bytes", 128 << 10);
    site.start("cs2");
    site.wait_healthy();
    let path = mount.join("scratch");
    let file = File::create(&path).expect("created");
    site.wait("the tables have pages", |site| {
        for page in 0..32 {
            file.write_all_at(&[1; 4 * KIB], page << 21).and_then(|()| file.sync_all()).expect("written");
        }
        let files = files_below(&site.dir.0.join("cs2"));
        let has_pages = |path: &PathBuf| fs::read(path).expect("a file").iter().any(|byte| *byte != 0);
        ["deltas", "bases", "links", "pairs"]
            .iter()
            .all(|kind| files.iter().any(|path| path.ends_with(kind) && has_pages(path)))
    });
    fs::remove_file(path).expect("removed");
}

/// Leaves read caches with saved tables. Chunk servers save theirs when they stop, mounts when they are unmounted.
fn fill_read_caches(site: &mut Site, files: &Model) {
    // Only primaries are read, and those of these files are on different servers.
    site.wait("a chunk server caches something", |site| {
        ["vms/base", "vms/journaled", CACHED]
            .iter()
            .for_each(|name| read_in_small_pieces(&files.root.join(name)));
        has_cached_bytes(site)
    });
    for server in ["cs1", "cs2"] {
        site.stop(server);
        site.start(server);
        site.wait_healthy();
    }
    let mount = mount_with_cache(site);
    site.wait("the mount caches the file", |_| {
        read_in_small_pieces(&mount.join("data").join(CACHED));
        cache_figure(&mount, "used_blocks") == CACHED_BLOCKS.to_string()
    });
    site.unmount("mnt");
}

/// How many snapshots each metadata server has written.
fn snapshots_stored(site: &Site) -> [usize; 3] {
    let count = |mds| fs::read_to_string(site.log(mds)).expect("a log").matches("snapshot_stored").count();
    ["mds1", "mds2", "mds3"].map(count)
}

/// Kills everything, with a snapshot and a log behind it, a stale chunk server, leases, and data only in journals.
fn crash(site: &mut Site, manifest: &mut Manifest) {
    let files = &mut manifest.files;
    let before = snapshots_stored(site);
    for n in 0u32.. {
        assert!(n < 10_000, "the metadata servers log no snapshot_stored");
        files.set_xattr("vms", "user.count", &n.to_le_bytes());
        if snapshots_stored(site).iter().zip(&before).all(|(now, before)| now > before) {
            break;
        }
    }
    std::thread::sleep(std::time::Duration::from_secs(1));
    let snapshots = snapshots_stored(site);

    files.mkdir("tail");
    files.write("tail/new", 0, 100 * KIB);
    files.rename("small/2", "tail/moved");
    files.remove("small/3");
    files.set_xattr("tail/new", "user.in-the-log", b"only");
    clone(site, files, "vms/sparse", "tail/clone");
    let mount = site.dir.0.join("writer");
    level_9::create(site, &mount, "rebased-late");
    manifest.level_9.push("rebased-late".into());
    level_8::create(site, &mount, "fenced-late");
    manifest.level_8.push("fenced-late".into());
    level_7::create(site, &mount, "keyed-late");
    manifest.level_7.push("keyed-late".into());
    level_5::create(site, &mount, "coded-late");
    manifest.level_5.push("coded-late".into());
    level_4::create(site, &mount, "late");
    manifest.level_4.push("late".into());
    for question in manifest.level_9.iter().flat_map(|name| level_9::questions(name)) {
        manifest.answers.insert(question.clone(), answer(site, &question));
    }
    // A short timeout spares the test the wait for the leases of the killed clients.
    site.admin("set-config mds.lease.timeout=4000 mds.repl.max_rate=123").ok();
    for command in ["get-config mds.lease.timeout mds.repl.max_rate", "get-attr /data/vms", "view-license"] {
        let mut answer = answer(site, command);
        answer.as_object_mut().expect("an object").remove("used_bytes");
        manifest.answers.insert(command.into(), answer);
    }
    let leased = files.open("vms/journaled");
    site.kill(&["cs3"]);
    files.write("vms/journaled", 256 * KIB, 256 * KIB);
    files.write("vms/journaled", 600_000, 100);
    // The fork that the last write needs is only in the journals too.
    let before_fork = files.write("vms/journaled", 800 * KIB, 4 * KIB);
    clone(site, files, "vms/journaled", "tail/pending");
    let last = files.write("vms/journaled", 700 * KIB, 4 * KIB);
    site.kill(&["cs1", "cs2", "mds1", "mds2", "mds3", "writer", GATEWAY]);
    drop(leased);

    let has_tail = snapshots_stored(site).iter().zip(snapshots).any(|(now, before)| *now == before);
    assert!(has_tail, "snapshots have replaced the tail of the log: repeat this");
    for last in [before_fork, last] {
        let copies_below = |dir: &str| {
            let holds =
                |path: &PathBuf| fs::read(path).expect("a file").chunks(4096).any(|block| block == last);
            files_below(&site.dir.0.join(dir)).iter().filter(|path| holds(path)).count()
        };
        let copies = ["ssd", "cs1", "cs2", "cs3"].map(copies_below);
        assert_eq!(
            copies,
            [2, 0, 0, 0],
            "the last write must be in two journals and nowhere else: repeat this"
        );
    }
}
