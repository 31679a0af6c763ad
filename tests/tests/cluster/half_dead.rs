//! Chunk servers that send heartbeats while their disk hangs or their port loses packets.

use crate::common::{
    Cluster, OUTER_NETWORK, pattern, programs, run_command, skipped, wait_until, write_synced,
};
use pstorage_tests::debian::Debian;
use pstorage_tests::real::Disk;
use std::fs::{self, File};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

const LONG: Duration = Duration::from_secs(120);
const SHARDS: usize = 2;

fn shell(line: &str) {
    run_command(Command::new("sh").args(["-c", line])).ok();
}

/// Starts what does not run. All connections use TCP, as between hosts.
pub fn start(cluster: &Cluster, servers: u32) {
    let mut up = Command::new(programs().join("pstorage"));
    up.args(["local", "up", cluster.root(), "--cs", &servers.to_string(), "--shards", &SHARDS.to_string()]);
    up.args(["--mds", "1", "--capacity", "1G", "--journal-size", "8M"]);
    run_command(up.env("PSTORAGE_LOCAL_SOCKETS", "off")).ok();
}

/// The ports of a server lose packets until this is dropped.
pub struct BadPort {
    nft: String,
}

impl BadPort {
    /// Packets to the server are lost if they are larger than `mtu`. `None`, with a message, if this machine can't.
    pub fn new(cluster: &Cluster, server: &str, mtu: u32) -> Option<BadPort> {
        BadPort::with_rule(cluster, server, &format!("meta length > {mtu} drop"))
    }

    /// Connections to the server are refused, as by a firewall.
    fn refusing(cluster: &Cluster, server: &str) -> Option<BadPort> {
        BadPort::with_rule(cluster, server, "reject with tcp reset")
    }

    fn with_rule(cluster: &Cluster, server: &str, action: &str) -> Option<BadPort> {
        if std::env::var_os(OUTER_NETWORK).is_none() {
            skipped("a packet filter needs the test's own network namespace");
            return None;
        }
        let nft = Debian::with(&["nftables"]).inspect_err(|why| skipped(why)).ok()?.command("nft");
        let port =
            |shard| fs::read_to_string(cluster.dir.path(&format!("{server}/shard-{shard:03}/port"))).unwrap();
        let ports = Vec::from_iter((0..SHARDS).map(port)).join(", ");
        let rule = format!("tcp dport {{ {ports} }} {action}");
        shell(&format!(
            "{nft} 'table inet bad {{ chain in {{ type filter hook input priority 0; {rule}; }}; }}'"
        ));
        Some(BadPort { nft })
    }
}

impl Drop for BadPort {
    fn drop(&mut self) {
        shell(&format!("{} delete table inet bad", self.nft));
    }
}

/// A control group that limits one process on one loop device, until this is dropped.
struct Throttle {
    group: PathBuf,
    device: String,
    pid: u32,
}

impl Throttle {
    /// 0: no limit.
    fn set(&self, bytes_per_s: u64) -> std::io::Result<()> {
        let Throttle { group, device, .. } = self;
        if group.join("io.max").exists() {
            let rate = if bytes_per_s == 0 { "max".into() } else { bytes_per_s.to_string() };
            return fs::write(group.join("io.max"), format!("{device} rbps={rate} wbps={rate}"));
        }
        let file = |kind| group.join(format!("blkio.throttle.{kind}_bps_device"));
        ["read", "write"]
            .into_iter()
            .try_for_each(|kind| fs::write(file(kind), format!("{device} {bytes_per_s}")))
    }

    fn new(pid: u32, dir: &str, bytes_per_s: u64) -> std::io::Result<Throttle> {
        let version_1 = Path::new("/sys/fs/cgroup/blkio");
        let root = if version_1.exists() { version_1 } else { Path::new("/sys/fs/cgroup") };
        let device = fs::metadata(dir)?.dev();
        let device = format!("{}:{}", rustix::fs::major(device), rustix::fs::minor(device));
        let throttle = Throttle { group: root.join(format!("pstorage-test-{pid}")), device, pid };
        fs::create_dir(&throttle.group)?;
        throttle.set(bytes_per_s)?;
        fs::write(throttle.group.join("cgroup.procs"), pid.to_string())?;
        Ok(throttle)
    }
}

impl Drop for Throttle {
    fn drop(&mut self) {
        _ = self.set(0);
        _ = fs::write(self.group.with_file_name("cgroup.procs"), self.pid.to_string());
        _ = fs::remove_dir(&self.group);
    }
}

/// The rate of a disk that hangs: the lowest that the kernel accepts.
pub const HUNG: u64 = 2;

/// Moves a server to a loop device of this rate for the time of `work`. `servers` is as for [`start`].
pub fn with_bad_disk(cluster: &Cluster, server: &str, servers: u32, bytes_per_s: u64, work: impl FnOnce()) {
    let home = cluster.dir.path(server);
    let mounted = cluster.dir.path("bad-disk");
    let image = cluster.dir.0.join("bad-disk.img");
    let Some(disk) = Disk::new(&image, Path::new(&mounted), 1500 << 20) else { return };
    let restart_after = |line: &str| {
        cluster.kill(server);
        // A killed server's last writes have landed when its journals are unlocked.
        shell(&format!("for journal in {home}/shard-*/journal; do flock $journal true; done && {line}"));
        start(cluster, servers);
        cluster.wait_healthy();
    };
    restart_after(&format!("mv {home}/* {mounted} && sync -f {mounted} && mount --bind {mounted} {home}"));
    match Throttle::new(cluster.pid(server), &home, bytes_per_s) {
        Ok(_throttle) => work(),
        Err(why) => skipped(&format!("no control group can limit a disk here: {why}")),
    }
    cluster.wait_healthy();
    restart_after(&format!("umount -l {home} && mv {mounted}/* {home}"));
    drop(disk);
    fs::remove_file(image).unwrap();
}

const CHUNKS: usize = 16;
const CHUNK_BYTES: u64 = 1 << 20;

/// Three servers with a file that has a block in each chunk, and the primary of the first one.
fn cluster_with_image(name: &str) -> (Cluster, String) {
    let cluster = Cluster::new(name);
    start(&cluster, 3);
    cluster.admin(&["set-attr", "/", "chunk-size=1M", "replicas=3:2"]);
    cluster.admin(&["set-config", "mds.wd.slow_tout=6000"]);
    write_synced(&cluster.mnt("image"), &[]);
    write_blocks(&cluster, 1);
    let primary = format!("cs{}", cluster.json(&["explain", "/image"])["chunks"][0]["primary"]);
    (cluster, primary)
}

fn write_blocks(cluster: &Cluster, seed: u64) {
    let file = File::options().write(true).open(cluster.mnt("image")).unwrap();
    for (chunk, block) in (0..).zip(pattern(seed, CHUNKS).chunks(4096)) {
        file.write_all_at(block, chunk * CHUNK_BYTES).unwrap();
    }
    file.sync_all().unwrap();
}

fn verify_blocks(cluster: &Cluster, seed: u64) {
    let file = File::open(cluster.mnt("image")).unwrap();
    rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::DontNeed).unwrap();
    for (chunk, block) in (0..).zip(pattern(seed, CHUNKS).chunks(4096)) {
        let mut read = [0; 4096];
        file.read_exact_at(&mut read, chunk * CHUNK_BYTES).unwrap();
        assert!(read == block, "chunk {chunk}");
    }
}

fn await_cause(cluster: &Cluster, cause: &str) {
    wait_until(cause, LONG, || {
        let health = cluster.try_admin(&["health"]).text;
        health.contains("CS_STALLED") && health.contains(cause)
    });
}

#[test]
fn reads_and_writes_go_on_beside_a_hung_disk_which_health_names() {
    let (cluster, primary) = cluster_with_image("hung-disk");
    with_bad_disk(&cluster, &primary, 3, HUNG, || {
        verify_blocks(&cluster, 1);
        write_blocks(&cluster, 2);
        await_cause(&cluster, "its disk hangs");
    });
    verify_blocks(&cluster, 2);
    cluster.check();
}

#[test]
fn writes_go_on_beside_a_wrong_mtu_which_health_names() {
    let (cluster, primary) = cluster_with_image("wrong-mtu");
    let Some(port) = BadPort::new(&cluster, &primary, 1500) else { return };
    write_blocks(&cluster, 2);
    await_cause(&cluster, "1400 bytes pass, and 1600 do not");
    verify_blocks(&cluster, 2);
    drop(port);
    cluster.wait_healthy();
    cluster.check();
}

/// After a restart of an idle cluster, `close` cuts off one replica of a chunk: 0 is its primary. No connection to that
/// server exists, so no request to it can become overdue.
fn write_beside_closed_port(
    name: &str,
    replicas: &str,
    position: usize,
    close: fn(&Cluster, &str) -> Option<BadPort>,
) {
    let cluster = Cluster::new(name);
    start(&cluster, 4);
    cluster.admin(&["set-attr", "/", replicas]);
    cluster.admin(&["set-config", "mds.wd.slow_tout=6000"]);
    write_synced(&cluster.mnt("image"), &pattern(1, 1));
    cluster.down();
    start(&cluster, 4);
    cluster.wait_healthy();
    let chunk = &cluster.json(&["explain", "/image"])["chunks"][0];
    let servers = chunk["replicas"].as_array().unwrap().iter().map(|replica| &replica["cs"]);
    let mut servers = Vec::from_iter(servers);
    servers.sort_by_key(|cs| **cs != chunk["primary"]);
    let Some(port) = close(&cluster, &format!("cs{}", servers[position])) else { return };

    let file = File::options().write(true).open(cluster.mnt("image")).unwrap();
    file.write_all_at(&pattern(2, 1), 0).and_then(|()| file.sync_all()).unwrap();
    drop(file);
    await_cause(&cluster, "reach its network port");
    drop(port);
    cluster.wait_healthy();
    assert!(fs::read(cluster.mnt("image")).unwrap() == pattern(2, 1));
    cluster.check();
}

#[test]
fn a_write_goes_on_if_its_primary_has_never_been_reached() {
    write_beside_closed_port("silent-primary", "replicas=3:2", 0, |cluster, cs| BadPort::new(cluster, cs, 0));
}

#[test]
fn a_write_goes_on_if_its_primary_refuses_connections() {
    write_beside_closed_port("refusing-primary", "replicas=3:2", 0, BadPort::refusing);
}

#[test]
fn a_write_goes_on_if_a_secondary_that_it_needs_refuses_connections() {
    write_beside_closed_port("refusing-secondary", "replicas=3:3", 1, BadPort::refusing);
}
