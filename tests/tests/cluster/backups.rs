//! `backup`, into a directory and into a real S3 server.

mod bad_days;
mod buckets;

use crate::common::*;
use crate::keys::{encrypt, key_file};
use crate::transfer::{becomes, described, shell, small, write_at};
use std::fs::{self, File};
use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering::SeqCst};
use std::time::Duration;

const MIB: u64 = 1 << 20;
const EXTENT: u64 = 64 << 10;
const TIMEOUT: Duration = Duration::from_secs(30);

/// Bytes that don't compress.
fn noise(bytes: u64) -> Vec<u8> {
    let mut all = Vec::new();
    File::open("/dev/urandom").unwrap().take(bytes).read_to_end(&mut all).unwrap();
    all
}

fn backup(c: &Cluster, words: &str) -> Ended {
    shell(c, &format!("p backup {words} --key-file key"))
}

fn json_of(ended: &Ended) -> serde_json::Value {
    serde_json::from_str(ended.ok()).unwrap_or_else(|why| panic!("{why}: {}", ended.text))
}

fn names(listed: &Ended) -> Vec<String> {
    json_of(listed)["backups"]
        .as_array()
        .unwrap()
        .iter()
        .map(|backup| backup["name"].as_str().unwrap().into())
        .collect()
}

fn without_cluster(c: &Cluster, words: &str) -> Command {
    let mut command = Command::new(programs().join("pstorage"));
    command.args(["--etc", "etc", "backup"]).args(words.split(' ')).current_dir(&c.dir.0);
    command.env_clear().env("PSTORAGE_BACKUP_KEY_FILE", "key");
    command
}

#[test]
fn a_tree_comes_back_into_a_cluster_a_directory_and_a_mount() {
    let c = small("backups-tree");
    encrypt(&c);
    fs::write(c.dir.path("key"), "a passphrase\n").unwrap();
    shell(&c, "mkdir -p mnt/vms/a/deep && mv mnt/t mnt/vms/t && cd mnt/vms && mkfifo fifo && ln -s a/disk link && touch empty").ok();
    write_at(&c.mnt("vms/a/disk"), 0, &noise(4 * MIB));
    write_at(&c.mnt("vms/a/disk"), 130 * MIB + 7, b"far");
    write_synced(&c.mnt("vms/t/secret"), &noise(MIB + 777));
    rustix::fs::setxattr(c.mnt("vms/a/disk"), "user.colour", b"red", rustix::fs::XattrFlags::empty())
        .unwrap();
    shell(&c, "ln mnt/vms/t/secret mnt/vms/a/deep/name && p clone /vms/a/disk /vms/clone && p set-attr /vms/a quota=1G").ok();
    let (first, key) = (described(&c.mnt("vms")), fs::read(key_file(&c)).unwrap());
    fs::remove_file(key_file(&c)).unwrap();
    let made = json_of(&backup(&c, "create /vms --to repository --json"));
    assert!(
        (5 * MIB..6 * MIB).contains(&made["uploaded_bytes"].as_u64().unwrap()),
        "a clone is stored once: {made}"
    );
    backup(&c, "restore repository --to-file locked").refused(&["encrypted", "lacks the key 't'"]);
    assert!(!c.dir.0.join("locked").exists());
    fs::write(key_file(&c), key).unwrap();

    write_at(&c.mnt("vms/clone"), MIB, b"changed");
    shell(&c, "cd mnt/vms && mv a/disk a/renamed && truncate -s 70001 t/secret && rm link && fallocate -p -o 1M -l 1M a/renamed").ok();
    let second = described(&c.mnt("vms"));
    assert!(
        json_of(&backup(&c, "create /vms --to repository --json"))["uploaded_bytes"].as_u64()
            < Some(3 * EXTENT)
    );
    assert_eq!(c.json(&["snapshot", "list", "/vms"])["snapshots"].as_array().unwrap().len(), 1);
    let all = names(&backup(&c, "list repository --json"));
    backup(&c, "restore repository").refused(&["/vms exists", "--to"]);
    backup(&c, &format!("restore repository {} --to /first", all[0])).ok();
    becomes(&c.mnt("first"), &first);
    assert_eq!(c.json(&["get-attr", "/first/a"])["quota"], 1 << 30);
    assert_eq!(c.json(&["get-attr", "/first/t"])["encryption-key"], "t");
    backup(&c, "restore repository --only a/deep/name --to /one").ok();
    assert!(read(&c.mnt("one")) == read(&c.mnt("vms/t/secret")));
    c.down();

    fs::create_dir(c.dir.path("all")).unwrap();
    let mut mount =
        Running(without_cluster(&c, "mount repository all").stdout(Stdio::null()).spawn().unwrap());
    wait_until("the backups show", TIMEOUT, || c.dir.0.join("all").join(&all[1]).exists());
    for (name, expected) in all.iter().zip([&first, &second]) {
        let shown = described(&c.dir.0.join("all").join(name));
        // The mount shows no extended attributes, and counts no subdirectories.
        let contents =
            |text: &String| text.split([')']).nth(1).unwrap().split(' ').take(3).collect::<String>();
        assert!(
            shown.keys().eq(expected.keys())
                && shown.values().map(contents).eq(expected.values().map(contents)),
            "{shown:?}"
        );
    }
    assert_eq!(File::create(c.dir.path("all/new")).unwrap_err().raw_os_error(), Some(libc::EROFS));
    mount.signal("-TERM");
    assert!(mount.0.wait().unwrap().success() && fs::read_dir(c.dir.path("all")).unwrap().count() == 0);

    run_command(&mut without_cluster(&c, "prune repository --keep-last 1")).ok();
    run_command(&mut without_cluster(&c, "restore repository --to-file out")).ok();
    let files = |all: &std::collections::BTreeMap<_, String>| {
        all.iter()
            .filter(|(path, _)| !c.dir.0.join("out").join(path).is_dir())
            .map(|(_, text)| text.replace("Some([114, 101, 100])", "None"))
            .collect::<Vec<_>>()
    };
    assert_eq!(files(&described(&c.dir.0.join("out"))), files(&second));
    assert!(fs::metadata(c.dir.path("out/clone")).unwrap().blocks() * 512 < 8 * MIB);
    run_command(&mut without_cluster(&c, "restore repository --to-file out")).refused(&["out exists"]);
}

#[test]
fn bad_keys_and_objects_are_named_and_an_old_backup_is_overdue() {
    let c = small("backups-damage");
    write_synced(&c.mnt("disk"), &noise(2 * MIB));
    backup(&c, "create /disk --to repository").refused(&["key: ", "openssl rand"]);
    fs::write(c.dir.path("key"), noise(32)).unwrap();
    backup(&c, "list repository").refused(&["there is no repository"]);
    backup(&c, "create /disk --to /dev/null/repository --max-age 1h").refused(&["/dev/null/repository"]);
    let is_overdue = || c.try_admin(&["health"]).text.contains("DATA_BACKUP_OVERDUE");
    wait_until("health misses the first backup", TIMEOUT, is_overdue);
    assert!(c.admin(&["volume", "list"]).contains("overdue"));
    backup(&c, "create /disk --to repository").ok();
    wait_until("health is content", TIMEOUT, || !is_overdue());
    assert!(c.json(&["volume", "list"])["volumes"][0]["backup_age_s"].is_u64());
    shell(&c, "echo another key >wrong; p backup create /disk --to repository --key-file wrong")
        .refused(&["wrong key"]);

    let only = |folder: &str| fs::read_dir(c.dir.path(folder)).unwrap().next().unwrap().unwrap().path();
    let (pack, manifest) = (only("repository/packs"), only("repository/manifests"));
    let pack_name = pack.file_name().unwrap().to_str().unwrap();
    File::options().write(true).open(&pack).unwrap().write_all_at(b"rot", MIB).unwrap();
    for words in ["verify repository", "restore repository --to-file out", "restore repository --to /out"] {
        let ended = backup(&c, words);
        assert!(
            ended.code == 1 && ended.text.contains(&format!("{pack_name} is damaged")),
            "{words}: {}",
            ended.text
        );
    }
    let name = json_of(&backup(&c, "create /disk --to repository --json 2>warnings"))["name"]
        .as_str()
        .unwrap()
        .to_string();
    backup(&c, &format!("verify repository {name}")).ok();

    fs::copy(&manifest, c.dir.path("repository/manifests/foreign")).unwrap();
    backup(&c, "prune repository --keep-last 1")
        .refused(&["manifests/foreign is damaged", "Nothing was deleted"]);
    backup(&c, "prune repository foreign --keep-last 1").ok();
    assert_eq!(names(&backup(&c, "list repository --json")), [name]);
}

/// MinIO, behind a relay that counts and can kill.
struct Bucket<'a> {
    c: &'a Cluster,
    _server: Running,
    port: u16,
    relay: Arc<Relay>,
}

#[derive(Default)]
struct Relay {
    requests: AtomicU64,
    sent_bytes: AtomicU64,
    /// The process is killed in place of the answer to this request. Without one, that answer is cut short.
    last_request: AtomicU64,
    victim: AtomicU32,
}

impl Relay {
    fn serve(self: &Arc<Relay>, mut client: TcpStream, port: u16) {
        let mut server = TcpStream::connect(("127.0.0.1", port)).unwrap();
        let (mut from, mut to, relay) =
            (client.try_clone().unwrap(), server.try_clone().unwrap(), self.clone());
        std::thread::spawn(move || {
            let mut bytes = vec![0; 1 << 20];
            while let Ok(len @ 1..) = from.read(&mut bytes) {
                relay.sent_bytes.fetch_add(len as u64, SeqCst);
                let _ = to.write_all(&bytes[..len]);
            }
            to.shutdown(Shutdown::Both)
        });
        let relay = self.clone();
        std::thread::spawn(move || {
            let mut bytes = vec![0; 1 << 20];
            while let Ok(len @ 1..) = server.read(&mut bytes) {
                if bytes[..len].starts_with(b"HTTP/1.1 ")
                    && relay.requests.fetch_add(1, SeqCst) + 1 == relay.last_request.load(SeqCst)
                {
                    match relay.victim.load(SeqCst) {
                        0 => _ = client.write_all(&bytes[..len - 1]),
                        pid => send("-KILL", pid),
                    }
                    break;
                }
                let _ = client.write_all(&bytes[..len]);
            }
            client.shutdown(Shutdown::Both)
        });
    }
}

/// Returns its port too. It speaks HTTPS if the cluster's directory has `certs`.
fn start_minio(c: &Cluster, programs: &std::path::Path) -> (Running, u16) {
    let port = free_ports();
    let mut minio = Command::new(programs.join("minio"));
    minio.args(["server", &c.dir.path("minio"), "--quiet", "--address", &format!("127.0.0.1:{port}")]);
    minio.args(["--certs-dir", &c.dir.path("certs")]);
    minio.env_clear().env("HOME", &c.dir.0).envs([("MINIO_UPDATE", "off"), ("MINIO_BROWSER", "off")]);
    minio.envs([("MINIO_ROOT_USER", "tester"), ("MINIO_ROOT_PASSWORD", "a-test-password")]);
    let server = Running(minio.spawn().unwrap());
    wait_until("MinIO listens", TIMEOUT, || TcpStream::connect(("127.0.0.1", port)).is_ok());
    (server, port)
}

impl<'a> Bucket<'a> {
    fn start(c: &'a Cluster) -> Option<Bucket<'a>> {
        let programs = pstorage_tests::conda::install("minio-server").inspect_err(|why| skipped(why)).ok()?;
        fs::create_dir_all(c.dir.path("minio/bucket")).unwrap();
        fs::write(c.dir.path("key"), noise(32)).unwrap();
        let (server, inner) = start_minio(c, &programs);
        let (listener, relay) = (TcpListener::bind("127.0.0.1:0").unwrap(), Arc::<Relay>::default());
        let bucket =
            Bucket { c, _server: server, port: listener.local_addr().unwrap().port(), relay: relay.clone() };
        std::thread::spawn(move || {
            listener.incoming().for_each(|client| relay.serve(client.unwrap(), inner))
        });
        Some(bucket)
    }

    /// `R` stands for the repository.
    fn command(&self, words: &str) -> Command {
        let mut command = without_cluster(self.c, &words.replace(" R", " s3://bucket/site/one"));
        command.args(["-c", "local"]).env("AWS_ENDPOINT_URL", format!("http://127.0.0.1:{}", self.port));
        command.envs([("AWS_ACCESS_KEY_ID", "tester"), ("AWS_SECRET_ACCESS_KEY", "a-test-password")]);
        command
    }

    fn run(&self, words: &str) -> Ended {
        run_command(&mut self.command(words))
    }

    /// Its requests, the bytes that it has sent, and its peak of memory in KiB.
    fn cost(&self, words: &str) -> (u64, u64, i64) {
        [&self.relay.requests, &self.relay.sent_bytes].iter().for_each(|count| count.store(0, SeqCst));
        let (mut child, mut peak) = (self.command(words).stdout(Stdio::null()).spawn().unwrap(), 0);
        while child.try_wait().unwrap().is_none() {
            let status = fs::read_to_string(format!("/proc/{}/status", child.id())).unwrap_or_default();
            let kib = status
                .lines()
                .find_map(|line| line.strip_prefix("VmHWM:")?.split_whitespace().next()?.parse().ok());
            peak = kib.unwrap_or(peak);
            std::thread::sleep(Duration::from_millis(10));
        }
        assert!(child.wait().unwrap().success(), "{words}");
        (self.relay.requests.load(SeqCst), self.relay.sent_bytes.load(SeqCst), peak)
    }

    /// Returns whether the command has made so many requests, and was killed.
    fn is_killed_after(&self, requests: u64, words: &str) -> bool {
        // It waits for its key, so it makes no request before the relay knows it.
        let mut command = self.command(words);
        command.env("PSTORAGE_BACKUP_KEY_FILE", "/dev/stdin");
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::null()).spawn().unwrap();
        self.relay.victim.store(child.id(), SeqCst);
        self.relay.last_request.store(self.relay.requests.load(SeqCst) + requests, SeqCst);
        child.stdin.take().unwrap().write_all(&fs::read(self.c.dir.path("key")).unwrap()).unwrap();
        let code = child.wait().unwrap().code();
        self.relay.last_request.store(0, SeqCst);
        self.relay.victim.store(0, SeqCst);
        assert!(matches!(code, None | Some(0)), "{words}");
        code.is_none()
    }
}

#[test]
fn backup_and_prune_are_killed_after_each_request_and_every_listed_backup_restores() {
    let c = small("backups-kills");
    let Some(bucket) = Bucket::start(&c) else { return };
    // Each version of the disk begins with its number.
    let mut versions = Vec::new();
    let mut change = || {
        write_at(&c.mnt("disk"), 0, &[vec![versions.len() as u8], noise(EXTENT)].concat());
        write_at(
            &c.mnt("disk"),
            versions.len() as u64 % 4 * 4 * EXTENT,
            &[vec![versions.len() as u8], noise(EXTENT)].concat(),
        );
        versions.push(read(&c.mnt("disk")));
        versions.clone()
    };
    let check = |versions: &[Vec<u8>]| {
        let listed = bucket.run("list R --json");
        let all = if listed.text.contains("there is no repository") { Vec::new() } else { names(&listed) };
        for name in &all {
            bucket.run(&format!("restore R {name} --to-file out --force")).ok();
            let bytes = read(&c.dir.0.join("out"));
            assert!(bytes == versions[usize::from(bytes[0])], "{name}");
        }
        all.len()
    };
    for _full_then_incremental in 0..2 {
        let requests = (1..).take_while(|requests| {
            let versions = change();
            let is_killed = bucket.is_killed_after(*requests, "create /disk --to R");
            assert!(check(&versions) > 0 || is_killed);
            // Each try reads the packs and manifests of those before it, so without this no try would be the last.
            if requests % 4 == 0 {
                bucket.run("prune R --keep-last 1 --grace 0").ok();
            }
            assert!(*requests < 40);
            is_killed
        });
        assert!(requests.count() > 6);
        bucket.run("prune R --keep-last 1").ok();
    }
    let requests = (1..).take_while(|requests| {
        let versions = change();
        bucket.run("create /disk --to R").ok();
        let is_killed = bucket.is_killed_after(*requests, "prune R --keep-last 1 --grace 0");
        assert!(check(&versions) > 0);
        bucket.run("prune R --keep-last 1 --grace 0").ok();
        is_killed
    });
    assert!(requests.count() > 6);
    assert_eq!(c.json(&["snapshot", "list", "/disk"])["snapshots"].as_array().unwrap().len(), 1);

    // An answer that is cut short is asked for again.
    for request in 1..=5 {
        bucket.relay.last_request.store(bucket.relay.requests.load(SeqCst) + request, SeqCst);
        bucket.run("verify R").ok();
    }
    run_command(bucket.command("list R").env("AWS_SECRET_ACCESS_KEY", "wrong"))
        .refused(&["403", "AWS_SECRET_ACCESS_KEY"]);
    bucket.run("list s3://absent/x").refused(&["NoSuchBucket"]);
}

/// Returns the peak of memory of the full backup.
fn counts(c: &Cluster, bucket: &Bucket, mib: u64) -> i64 {
    let (name, piece) = (format!("disk{mib}"), noise(MIB));
    let disk = File::create(c.mnt(&name)).unwrap();
    (0..mib).for_each(|at| disk.write_all_at(&piece, at * MIB).unwrap());
    disk.sync_all().unwrap();
    let create = format!("create /{name} --to R");
    let (requests, full_bytes, memory) = bucket.cost(&create);
    (0..mib * MIB).step_by(100 * EXTENT as usize).for_each(|at| disk.write_all_at(&noise(4096), at).unwrap());
    disk.sync_all().unwrap();
    let (later_requests, bytes, _) = bucket.cost(&create);
    let (restoring, ..) = bucket.cost(&format!("restore R /{name} --to-file out --force"));
    eprintln!(
        "{mib} MiB: {requests} requests, {memory} KiB of memory. With 1 % changed: {later_requests} requests, {:.2} % sent. \
         Its restore: {restoring} requests",
        100.0 * bytes as f64 / full_bytes as f64
    );
    assert!(full_bytes > mib * MIB && bytes * 50 <= mib * MIB);
    assert!([requests, later_requests, restoring].iter().all(|count| *count * 1024 <= 100 * mib));
    shell(c, &format!("cmp out mnt/{name} && rm out")).ok();
    memory
}

#[test]
fn a_backup_takes_few_requests_and_uploads_what_has_changed() {
    let c = small("backups-counts");
    Bucket::start(&c).inspect(|bucket| _ = counts(&c, bucket, 320));
}

#[test]
#[ignore = "writes 35 GiB"]
fn memory_is_the_same_for_1_and_10_gib() {
    let c = Cluster { dir: Dir::on_disk("backups-memory") };
    c.up_with(&["--mds", "1", "--cs", "1", "--shards", "1", "--capacity", "16G"]);
    let Some(bucket) = Bucket::start(&c) else { return };
    let [small, large] = [1, 10].map(|gib| counts(&c, &bucket, gib << 10));
    assert!(2 * large <= 3 * small);
}

#[test]
fn a_disk_that_came_after_the_backup_of_its_directory_shows_none() {
    let c = small("backups-newcomer");
    fs::write(c.dir.path("key"), noise(32)).unwrap();
    fs::create_dir(c.mnt("d")).unwrap();
    c.admin(&["volume", "create", "/d/old", "1M"]);
    c.admin(&["volume", "create", "/moved", "1M"]);
    backup(&c, "create /d --to repository").ok();
    c.admin(&["volume", "create", "/d/new", "1M"]);
    fs::rename(c.mnt("moved"), c.mnt("d/moved")).unwrap();
    let have_backups = || {
        ["/d/old", "/d/new", "/d/moved"]
            .map(|path| c.json(&["volume", "list", path])["volumes"][0]["backup_age_s"].is_u64())
    };
    assert_eq!(have_backups(), [true, false, false]);
    backup(&c, "create /d --to repository").ok();
    assert_eq!(have_backups(), [true; 3]);
}
