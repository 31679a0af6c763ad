//! Power cuts below a real file system. In an emulated guest, a cluster runs on ext4 over `dm-log-writes`, which records
//! each write and flush of the disk, and a mark for each round of the load that was acknowledged. This machine replays
//! the record up to a flush, starts the servers on that disk, and reads everything.
//!
//! `FLUSHES` (200) is the number of flushes to start from, evenly spread, and `SEED` (1) chooses the load.

use crate::common::{
    Cluster, Running, free_ports, pattern, programs, run, run_command, shrink_journal, wait_until,
};
use crate::metrics::{address, scrape, sum};
use crate::migration::Machine;
use pstorage_tests::debian::Debian;
use shards::sim::Rng;
use shards::{BLOCK_BYTES, Buf};
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::net::SocketAddr;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::process::Command;
use std::time::Duration;
use wire::mds_api::LeaseMode;

const TEST: &str = "log_writes::a_chunk_server_starts_from_each_flush_with_all_that_it_had_acknowledged";
/// Set in the guest, where the test's own program is the load.
const IN_GUEST: &str = "PSTORAGE_LOG_WRITES_LOAD";
const GUEST_METRICS: &str = "127.0.0.1:9100";
const LONG: Duration = Duration::from_secs(3600);
/// Direct writes begin only while the file system has more than 512 MiB free.
const DISK_BYTES: u64 = 1536 << 20;
/// The image has a part for each request of a round. Two parts make a chunk.
const PARTS: usize = 4;
const PART_BLOCKS: usize = 512;
/// A shard writes small blocks directly when many are in progress, and some hundred have come.
const BURST_WRITES: usize = 512;
const DEPTH: usize = 32;

const INIT: &str = r#"#!/bin/busybox sh
export PATH=/bin
/bin/busybox mount -t proc none /proc; /bin/busybox --install -s /bin
mount -t sysfs none /sys; mount -t devtmpfs none /dev; ip link set lo up
for pass in 1 2 3; do for module in /modules/*; do insmod $module 2> /dev/null; done; done
must() { "$@" || { echo "FAILED: $*"; tail /disk/*/logs/*; poweroff -f; }; }
. /settings
must dmsetup --noudevsync create log --table "0 $(cat /sys/block/vda/size) log-writes /dev/vda /dev/vdb"
echo 0 > /sys/block/dm-0/queue/rotational
must mount -t ext4 /dev/dm-0 /disk
pstorage-mdsd -r /disk/mds --etc /disk/etc --no-mdns & mds=$!
pstorage-csd -r /disk/cs --etc /disk/etc --metrics $METRICS & cs=$!
must load --ignored --nocapture --exact $TEST
kill -9 $mds $cs; wait
while ! umount /disk; do sleep 1; done
must dmsetup --noudevsync remove log
sync; echo RECORDED; poweroff -f
"#;

/// `$0`: Debian's packages; `$1`: the programs; `$2`: the load.
const PACK: &str = r#"set -e
mkdir -p bin lib lib64 modules proc sys dev disk tmp run
for name in pstorage pstorage-csd pstorage-mdsd; do strip -o bin/$name "$1/$name"; done
strip -o bin/load "$2"
for name in dmsetup busybox; do
    for dir in usr/sbin usr/bin sbin bin; do [ ! -e "$0/$dir/$name" ] || cp "$0/$dir/$name" bin; done
done
LD_LIBRARY_PATH="$0/usr/lib/x86_64-linux-gnu:$0/lib/x86_64-linux-gnu" ldd bin/dmsetup bin/load bin/pstorage* |
    awk '/=>/ { print $3 }' | sort -u | xargs cp -L -t lib
cp -L /lib64/ld-linux-x86-64.so.2 lib64
cp "$0"/boot/vmlinuz-*-cloud-amd64 ../vmlinuz; chmod +x init
for name in virtio_ring virtio virtio_pci_legacy_dev virtio_pci_modern_dev virtio_pci virtio_blk dm-mod dm-log-writes; do
    find "$0"/lib/modules/*-cloud-amd64 -name "$name.ko*" -exec cp {} modules \;
done
find . | bin/busybox cpio -o -H newc > ../initrd"#;

// ---- the load ----

/// For each file, the value that each block was written with; 0 for a hole.
type Contents = BTreeMap<String, Vec<u64>>;

enum Round {
    /// Blocks of one file with their value, up to [`DEPTH`] at once. The value 0 discards them.
    Write(String, Vec<(Range<usize>, u64)>),
    Snapshot(String),
    Clone(String),
    DeleteSnapshot(String),
}

fn setting(name: &str, default: u64) -> u64 {
    std::env::var(name).map_or(default, |text| text.parse().expect("a number"))
}

fn rounds() -> Vec<Round> {
    let (mut rng, mut files) = (Rng::new(setting("SEED", 1)), vec!["image".to_string()]);
    let round = |n: u64| match n % 24 {
        5 | 17 => Round::Snapshot(format!("s{n}")),
        11 if files.len() < 4 => {
            files.push(format!("clone{n}"));
            Round::Clone(format!("clone{n}"))
        }
        22 => Round::DeleteSnapshot(format!("s{}", n - 17)),
        2 | 3 | 8 | 14 | 15 | 20 => {
            let (file, apart) = (rng.pick(&files).clone(), PARTS * PART_BLOCKS / BURST_WRITES);
            let request = |nth: usize| {
                let first = nth * apart + rng.below(apart as u64) as usize;
                (first..first + 1, n * PARTS as u64 + 1)
            };
            Round::Write(file, (0..BURST_WRITES).map(request).collect())
        }
        _ => {
            let file = files[rng.below(files.len() as u64 + 1) as usize % files.len()].clone();
            let request = |part: usize| {
                let value = n * PARTS as u64 + part as u64 + 1;
                let (count, value) = match rng.below(6) {
                    _ if n == 0 => (PART_BLOCKS as u64, value),
                    0 => (rng.between(1, 80), 0),
                    1 | 2 => (rng.between(16, 256), value),
                    _ => (rng.between(1, 12), value),
                };
                let first = part * PART_BLOCKS + rng.between(0, PART_BLOCKS as u64 - count) as usize;
                (first..first + count as usize, value)
            };
            Round::Write(file, (0..PARTS).map(request).collect())
        }
    };
    (0..setting("FLUSHES", 200).max(24)).map(round).collect()
}

fn block(number: usize, value: u64) -> Vec<u8> {
    if value == 0 { vec![0; BLOCK_BYTES] } else { pattern(value << 16 | number as u64, 1) }
}

fn contents_after(rounds: &[Round]) -> Contents {
    let mut contents = Contents::from([("image".into(), vec![0; PARTS * PART_BLOCKS])]);
    for round in rounds {
        match round {
            Round::Write(file, requests) => {
                let blocks = contents.get_mut(file).expect("it was made");
                requests.iter().for_each(|(range, value)| blocks[range.clone()].fill(*value));
            }
            Round::Snapshot(name) => _ = contents.insert(format!("image@{name}"), contents["image"].clone()),
            Round::Clone(name) => _ = contents.insert(name.clone(), contents["image"].clone()),
            Round::DeleteSnapshot(name) => _ = contents.remove(&format!("image@{name}")),
        }
    }
    contents
}

fn connect(disk: &str) -> client::Cluster {
    let config = client::setup::load(format!("{disk}/etc").as_ref(), "c").expect("the cluster's settings");
    client::Cluster::connect(config).expect("the cluster answers")
}

fn load_in_guest() {
    let (cluster, mut files) = (connect("/disk"), BTreeMap::new());
    let admin = |args: &[&str]| {
        run_command(Command::new("pstorage").args(["-c", "c", "--etc", "/disk/etc"]).args(args)).ok();
    };
    for round in rounds() {
        match round {
            Round::Write(name, requests) => {
                let open = |name: &String| cluster.open(name, LeaseMode::Write).expect("it opens");
                let file = &*files.entry(name).or_insert_with_key(open);
                let write = |(blocks, value): &(Range<usize>, u64)| {
                    let data: Vec<u8> = blocks.clone().flat_map(|number| block(number, *value)).collect();
                    let offset = (blocks.start * BLOCK_BYTES) as u64;
                    match value {
                        0 => file.zero(offset, data.len() as u64, true).expect("it is discarded"),
                        _ => file.write_at(offset, Buf::from_slice(&data)).expect("it is written"),
                    }
                };
                std::thread::scope(|scope| {
                    for share in requests.chunks(requests.len().div_ceil(DEPTH)) {
                        scope.spawn(move || share.iter().for_each(write));
                    }
                });
            }
            Round::Snapshot(name) => admin(&["snapshot", "create", "/image", &name]),
            Round::Clone(name) => admin(&["clone", "/image", &format!("/{name}")]),
            Round::DeleteSnapshot(name) => admin(&["snapshot", "delete", "/image", &name]),
        }
        run_command(Command::new("dmsetup").args(["message", "log", "0", "mark", "round"])).ok();
    }
    let samples = scrape(GUEST_METRICS.parse().expect("an address"));
    assert!(
        sum(&samples, "pstorage_cs_direct_blocks_total", "") > 0.0,
        "no write has gone direct: on a busy machine, the guest's disk counts as slow"
    );
}

// ---- the record ----

/// An entry of the log (drivers/md/dm-log-writes.c).
enum Entry<'a> {
    Write { offset: u64, data: &'a [u8], is_flush: bool },
    Discard(Range<u64>),
    RoundEnded,
}

fn entries(log: &[u8]) -> Vec<Entry<'_>> {
    const MAGIC: u64 = 0x006a_7366_7773_6872;
    let [flush_or_fua, discard, mark] = [3, 4, 8];
    let word = |at: usize| u64::from_le_bytes(log[at..at + 8].try_into().expect("eight bytes"));
    assert_eq!((word(0), word(8)), (MAGIC, 1), "the log's superblock");
    let sector_bytes = word(24) & u64::from(u32::MAX);
    let (mut entries, mut at) = (Vec::new(), sector_bytes as usize);
    for _ in 0..word(16) {
        let (offset, bytes, flags) = (word(at) * sector_bytes, word(at + 8) * sector_bytes, word(at + 16));
        let is_round = log[at + 32..].starts_with(b"round");
        at += sector_bytes as usize;
        if flags & mark != 0 {
            entries.extend(is_round.then_some(Entry::RoundEnded));
        } else if flags & discard != 0 {
            entries.push(Entry::Discard(offset..offset + bytes));
        } else {
            let data = &log[at..at + bytes as usize];
            entries.push(Entry::Write { offset, data, is_flush: flags & flush_or_fua != 0 });
            at += data.len();
        }
    }
    entries
}

// ---- the disk and its servers on this machine ----

struct Mounted(String);

impl Mounted {
    fn new(image: &str, dir: &str) -> Mounted {
        fs::create_dir_all(dir).expect("a directory can be made");
        run_command(Command::new("mount").args(["-o", "loop", image, dir])).ok();
        Mounted(dir.into())
    }

    fn admin(&self, args: &[&str]) -> crate::common::Ended {
        run("pstorage", &[&["-c", "c", "--etc", &format!("{}/etc", self.0)], args].concat())
    }

    fn start(&self, program: &str, dir: &str, more: &[&str]) -> Running {
        let (dir, etc) = (format!("{}/{dir}", self.0), format!("{}/etc", self.0));
        Running::start(program, &[&["-r", &dir, "--etc", &etc], more].concat())
    }

    fn start_cs(&self, metrics: SocketAddr) -> Running {
        let mut cs = self.start("pstorage-csd", "cs", &["--metrics", &metrics.to_string()]);
        wait_until("the chunk server is active", Duration::from_secs(120), || {
            let log = || fs::read_to_string(format!("{}/cs/logs/csd.log", self.0));
            assert!(cs.0.try_wait().expect("a child").is_none(), "the chunk server has exited: {:?}", log());
            self.admin(&["--json", "stat"]).text.contains("\"active\"")
        });
        cs
    }
}

impl Drop for Mounted {
    fn drop(&mut self) {
        run_command(Command::new("umount").args(["-l", &self.0]));
    }
}

/// A disk with both servers and an empty image. The small journal is used many times over.
fn make_disk(image: &str, dir: &str) {
    File::create(image).and_then(|file| file.set_len(DISK_BYTES)).expect("created");
    let eagerly = "lazy_itable_init=0,lazy_journal_init=0";
    run_command(Command::new("/sbin/mkfs.ext4").args(["-q", "-T", "largefile", "-E", eagerly, image])).ok();
    let disk = Mounted::new(image, dir);
    let (addr, mds, cs) = (format!("127.0.0.1:{}", free_ports()), format!("{dir}/mds"), format!("{dir}/cs"));
    disk.admin(&["make-mds", "-I", "--open", "--no-encrypt", "-a", &addr, "-r", &mds]).ok();
    shrink_journal(&mds);
    let _mds = disk.start("pstorage-mdsd", "mds", &["--no-mdns"]);
    disk.admin(&["make-cs", "-r", &cs, "--shards", "1", "--capacity", "512M", "--journal-size", "4M"]).ok();
    let _cs = disk.start_cs(address());
    // The guest is slow.
    disk.admin(&["set-config", "net.silence.timeout=5000"]).ok();
    disk.admin(&["set-attr", "/", "replicas=1", "chunk-size=4M"]).ok();
    let cluster = connect(dir);
    let file = cluster.create("image", 0o600, true).expect("created");
    file.truncate((PARTS * PART_BLOCKS * BLOCK_BYTES) as u64).and_then(|()| file.close()).expect("resized");
    cluster.close().expect("closed");
    run_command(Command::new("sync").args(["-f", dir])).ok();
}

/// Runs the load on a copy of the disk. Returns the log.
fn record(c: &Cluster, image: &str) -> Vec<u8> {
    let qemu = Debian::with(&["qemu-system-x86"]).expect("QEMU can be fetched");
    let linux = Debian::with(&["linux-image-cloud-amd64", "busybox-static", "dmsetup"])
        .expect("Linux can be fetched");
    let (dir, root, rounds) = (c.root(), c.dir.0.join("root"), rounds().len() as u64);
    let settings = format!(
        "export {IN_GUEST}=1 FLUSHES={rounds} SEED={}; TEST={TEST} METRICS={GUEST_METRICS}",
        setting("SEED", 1)
    );
    fs::create_dir(&root).and_then(|()| fs::write(root.join("init"), INIT)).expect("written");
    fs::write(root.join("settings"), settings).expect("written");
    let paths = [linux.path(""), programs(), std::env::current_exe().expect("this program is a file")];
    run_command(Command::new("sh").args(["-c", PACK]).args(paths).current_dir(&root)).ok();
    copy(image, &c.dir.path("guest.img"));
    File::create(c.dir.path("log")).and_then(|log| log.set_len((64 + 8 * rounds) << 20)).expect("created");
    let options = format!(
        "-cpu Nehalem -m 900 -nic none -no-reboot -serial file:{dir}/console -kernel {dir}/vmlinuz -initrd {dir}/initrd \
         -append 'console=ttyS0 quiet panic=-1 no_timer_check mitigations=off cryptomgr.notests' \
         -drive if=virtio,format=raw,cache=unsafe,file={dir}/guest.img -drive if=virtio,format=raw,cache=unsafe,file={dir}/log"
    );
    let _guest = Machine::with_options(c, &qemu, "guest", &options);
    wait_until("the guest has recorded the load", LONG, || {
        let said = String::from_utf8_lossy(&fs::read(c.dir.path("console")).unwrap_or_default()).into_owned();
        assert!(!said.contains("FAILED:") && !said.contains("Kernel panic"), "{said}");
        said.contains("RECORDED")
    });
    fs::read(c.dir.path("log")).expect("the guest has written it")
}

fn copy(from: &str, to: &str) {
    run_command(Command::new("cp").args(["--sparse=always", "--remove-destination", from, to])).ok();
}

/// Starts the servers on a copy of the disk, and reads these files. Also returns whether direct writes have left a trace.
fn read_after_power_cut(c: &Cluster, image: &str, names: &[&String]) -> (BTreeMap<String, Vec<u8>>, bool) {
    copy(image, &c.dir.path("cut.img"));
    let disk = Mounted::new(&c.dir.path("cut.img"), &c.dir.path("disk"));
    let metrics = address();
    let _servers = (disk.start("pstorage-mdsd", "mds", &["--no-mdns"]), disk.start_cs(metrics));
    // Large reads would have the displaced blocks sorted.
    let has_direct_writes = sum(&scrape(metrics), "pstorage_cs_remapped_extents", "") > 0.0;
    let cluster = connect(&disk.0);
    let read = |name: &&String| {
        // The lease of the guest's client has not expired yet.
        let file = cluster.open(name, LeaseMode::Look).unwrap_or_else(|error| panic!("{name}: {error}"));
        let part = |part: usize| {
            let data = file.read_at((part * PART_BLOCKS * BLOCK_BYTES) as u64, PART_BLOCKS * BLOCK_BYTES);
            data.unwrap_or_else(|error| panic!("{name}: {error}")).to_vec()
        };
        (name.to_string(), (0..PARTS).map(part).collect::<Vec<_>>().concat())
    };
    let files = names.iter().map(read).collect();
    disk.admin(&["check"]).ok();
    (files, has_direct_writes)
}

/// The first block that has neither its acknowledged value nor that of the round in progress.
fn first_wrong(files: &BTreeMap<String, Vec<u8>>, allowed: [&Contents; 2]) -> Option<String> {
    files.iter().find_map(|(name, data)| {
        let values =
            |number: usize| allowed.into_iter().filter_map(move |contents| Some(contents.get(name)?[number]));
        let is_right = |number: usize| {
            let found = data.chunks(BLOCK_BYTES).nth(number);
            values(number).any(|value| found == Some(&block(number, value)))
        };
        let number = (0..PARTS * PART_BLOCKS).find(|number| !is_right(*number))?;
        Some(format!(
            "block {number} of {name} has none of the values {:?}",
            values(number).collect::<Vec<_>>()
        ))
    })
}

#[test]
#[ignore = "takes half an hour: cargo test -p pstorage-tests --test cluster log_writes -- --ignored --nocapture"]
fn a_chunk_server_starts_from_each_flush_with_all_that_it_had_acknowledged() {
    if std::env::var_os(IN_GUEST).is_some() {
        return load_in_guest();
    }
    let (c, rounds, wanted) = (Cluster::new("log-writes"), rounds(), setting("FLUSHES", 200) as usize);
    let image = c.dir.path("replayed.img");
    make_disk(&image, &c.dir.path("disk"));
    let log = record(&c, &image);
    let entries = entries(&log);
    let is_mark = |entry: &&Entry| matches!(entry, Entry::RoundEnded);
    let marks = |entries: &[Entry]| entries.iter().filter(is_mark).count();
    assert_eq!(marks(&entries), rounds.len(), "the log is complete");
    let load =
        entries.iter().position(|e| is_mark(&e)).unwrap()..entries.iter().rposition(|e| is_mark(&e)).unwrap();
    let flushes: Vec<usize> =
        load.filter(|n| matches!(entries[*n], Entry::Write { is_flush: true, .. })).collect();
    assert!(flushes.len() >= wanted, "only {} flushes", flushes.len());

    let (disk, mut replayed) = (fs::OpenOptions::new().write(true).open(&image).unwrap(), 0);
    let mut cuts_with_direct_writes = 0;
    for nth in (1..=wanted).map(|n| n * flushes.len() / wanted - 1) {
        let end = flushes[nth] + 1;
        for entry in &entries[std::mem::replace(&mut replayed, end)..end] {
            match entry {
                Entry::Write { offset, data, .. } => disk.write_all_at(data, *offset).unwrap(),
                Entry::Discard(bytes) => {
                    disk.write_all_at(&vec![0; bytes.clone().count()], bytes.start).unwrap()
                }
                Entry::RoundEnded => {}
            }
        }
        // Marks that follow before the disk changes again were given on the strength of this flush.
        let acknowledged = marks(&entries[..end]) + entries[end..].iter().take_while(is_mark).count();
        eprintln!("flush {} of {}, after {acknowledged} rounds", nth + 1, flushes.len());
        let [sure, next] =
            [acknowledged, rounds.len().min(acknowledged + 1)].map(|n| contents_after(&rounds[..n]));
        let names: Vec<&String> = sure.keys().filter(|name| next.contains_key(*name)).collect();
        let (files, has_direct_writes) = read_after_power_cut(&c, &image, &names);
        cuts_with_direct_writes += usize::from(has_direct_writes);
        assert_eq!(first_wrong(&files, [&sure, &next]), None);
        let empty = contents_after(&[]);
        assert!(first_wrong(&files, [&empty, &empty]).is_some(), "the comparison can fail");
    }
    assert!(cuts_with_direct_writes > wanted / 10, "only {cuts_with_direct_writes} cuts met direct writes");
}
