//! Disks that servers use, or will use: do they keep flushed data, is there space, do servers share one.
//!
//! Whether a drive honours flushes can only be shown by cutting its power (`check-flush`). What is seen here: file systems
//! told not to flush, volatile caches, and flushes that end sooner than a disk can turn.

use super::finding::{Finding, Verdict};
use super::tree::Tree;
use crate::commands::services::Service;
use crate::tables::human;
use shards::device::Device;
use std::collections::BTreeMap;
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// A metadata server without room ends itself; the guide asks for 10 GB.
const MDS_LOW_BYTES: u64 = 2 << 30;
const MDS_END_BYTES: u64 = 256 << 20;
/// Of any other file system that servers use.
const LOW_PERCENT: u64 = 2;
/// No rotating disk can write to its platters faster.
const ROTATION: Duration = Duration::from_micros(500);
const FLUSHES: usize = 15;

/// A directory that a server keeps something in.
struct Use {
    dir: PathBuf,
    /// For people: `CS#3`.
    by: String,
    kind: Kind,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Kind {
    Mds,
    Cs,
    /// Journals and caches of chunk servers.
    Beside,
    /// A server may be made there.
    Asked,
}

/// What the system says about a file system and the disk below it.
#[derive(Default, Debug)]
struct Disk {
    name: String,
    kind: String,
    options: Vec<String>,
    device: Device,
}

pub fn check(tree: &Tree, services: &[Service], asked: &[PathBuf]) -> Vec<Finding> {
    let mut findings = Vec::new();
    let mut by_device: BTreeMap<u64, Vec<Use>> = BTreeMap::new();
    for used in uses(services, asked) {
        match std::fs::metadata(&used.dir) {
            Ok(meta) => by_device.entry(meta.dev()).or_default().push(used),
            Err(e) => {
                let todo = "is its disk mounted?";
                findings.push(Finding::error("disk", used.dir.display().to_string(), e.to_string(), todo));
            }
        }
    }
    for (device, uses) in &by_device {
        let disk = disk(tree, *device);
        findings.push(kept(&disk));
        if !disk.never_keeps() {
            findings.push(flush(&disk, time_of_flush(&uses[0].dir)));
        }
        if uses.iter().any(|used| used.kind != Kind::Mds) {
            findings.extend(scheduler(&disk));
        }
        findings.extend(room(&disk.name, uses));
        findings.extend(shared(&disk, uses));
    }
    findings.extend(super::smart::of_host(tree, by_device.into_keys()));
    findings
}

fn uses(services: &[Service], asked: &[PathBuf]) -> Vec<Use> {
    let mut all = Vec::new();
    // Servers whose card can't be read are reported by the check of services.
    for service in services.iter().filter(|s| s.status != "unreadable") {
        let by = format!("{}#{}", service.service.to_uppercase(), service.id);
        let kind = if service.service == "mds" { Kind::Mds } else { Kind::Cs };
        all.push(Use { dir: service.path.clone(), by: by.clone(), kind });
        let control = engine::control::read(&service.path).ok();
        let beside =
            control.into_iter().flat_map(|c| [c.journal_dir, c.cache.map(|cache| cache.dir)]).flatten();
        all.extend(beside.map(|dir| Use { dir, by: by.clone(), kind: Kind::Beside }));
    }
    all.extend(asked.iter().map(|dir| Use {
        dir: dir.clone(),
        by: "a new server".into(),
        kind: Kind::Asked,
    }));
    all
}

fn disk(tree: &Tree, number: u64) -> Disk {
    let device = Device::numbered(&tree.path(""), number);
    let number = format!("{}:{}", nix::sys::stat::major(number), nix::sys::stat::minor(number));
    let link = tree.link(&format!("sys/dev/block/{number}"));
    let name = link.and_then(|to| Some(to.file_name()?.to_string_lossy().into_owned()));
    let mut disk = Disk { name: name.unwrap_or_else(|| number.clone()), device, ..Disk::default() };
    // 36 35 98:0 / /srv rw,noatime shared:1 - ext4 /dev/sda1 rw,barrier=1
    let mounts = tree.text("proc/self/mountinfo").unwrap_or_default();
    let line = mounts.lines().find(|line| line.split(' ').nth(2) == Some(&number));
    if let Some((mount, system)) = line.and_then(|line| line.split_once(" - ")) {
        let mut words = system.split(' ');
        disk.kind = words.next().unwrap_or_default().into();
        let options = [mount.split(' ').nth(5), words.nth(1)];
        disk.options = options.into_iter().flatten().flat_map(|o| o.split(',')).map(String::from).collect();
    }
    disk
}

impl Disk {
    fn never_keeps(&self) -> bool {
        matches!(self.kind.as_str(), "tmpfs" | "ramfs" | "devtmpfs")
    }
}

/// Whether the file system keeps flushed data.
fn kept(disk: &Disk) -> Finding {
    let name = disk.name.as_str();
    let unsafe_option = disk.options.iter().find(|o| matches!(o.as_str(), "nobarrier" | "barrier=0"));
    if let Some(option) = unsafe_option {
        let found = format!("mounted with {option}: flushed data may be lost in a power failure");
        return Finding::error(
            "file system",
            name,
            found,
            format!("remove {option} from /etc/fstab, and mount it again"),
        );
    }
    match disk.kind.as_str() {
        _ if disk.never_keeps() => {
            let found = format!("{} is in memory: its contents are lost when the host restarts", disk.kind);
            Finding::error("file system", name, found, "use ext4 or XFS on a disk")
        }
        "ext4" | "xfs" => Finding::ok("file system", name, disk.kind.as_str()),
        "" => Finding::unknown("file system", name, "unknown type", "use ext4 or XFS"),
        other => {
            let todo = "use ext4 or XFS, which are tested";
            Finding::warning("file system", name, format!("{other} is not tested"), todo)
        }
    }
}

/// The median time of a few flushes of new data.
fn time_of_flush(dir: &Path) -> io::Result<Duration> {
    // An unnamed file: nothing is left behind, even if this is interrupted.
    let file = tempfile::tempfile_in(dir)?;
    let mut times = Vec::with_capacity(FLUSHES);
    for n in 0..FLUSHES {
        file.write_all_at(&[n as u8 + 1; 4096], n as u64 * 4096)?;
        let began = Instant::now();
        file.sync_data()?;
        times.push(began.elapsed());
    }
    times.sort();
    Ok(times[FLUSHES / 2])
}

fn flush(disk: &Disk, measured: io::Result<Duration>) -> Finding {
    let name = disk.name.as_str();
    let took = match measured {
        Ok(took) => took,
        Err(e) => {
            return Finding::unknown(
                "flush",
                name,
                format!("could not be measured: {e}"),
                "run doctor as root",
            );
        }
    };
    let time = format!("a flush takes {:.1} ms", took.as_secs_f64() * 1e3);
    let test = "before production, test the drive with 'pstorage check-flush' and a real power failure";
    // The host of a virtual machine decides what its disks do.
    if disk.device.is_virtual {
        let found = format!("{time}; whether a virtual disk keeps flushed data depends on its host");
        return Finding::unknown("flush", name, found, test);
    }
    if disk.device.rotational == Some(true) && took < ROTATION {
        let found = format!(
            "{time}, faster than a disk can rotate: there is a cache with a battery, or flushes are ignored"
        );
        return Finding::warning("flush", name, found, test);
    }
    match disk.device.write_cache.as_deref() {
        Some("write through") => {
            Finding::ok("flush", name, format!("{time}, and there is no volatile cache"))
        }
        _ => Finding::unknown(
            "flush",
            name,
            format!("{time}; whether the drive honours flushes can't be seen from here"),
            test,
        ),
    }
}

/// Advice, no fault: without platters there is nothing to gain by order, and the host of a virtual machine orders itself.
fn scheduler(disk: &Disk) -> Option<Finding> {
    let chosen = disk.device.scheduler.as_deref().filter(|chosen| *chosen != "none")?;
    if disk.device.rotational == Some(true) && !disk.device.is_virtual {
        return None;
    }
    let found = format!("{chosen}; 'none' would take less CPU time on a disk of this kind");
    let todo = "'Disks of a host' in docs/admin-guide/chunk-servers.md says how to set it";
    Some(Finding::new(Verdict::Ok, "scheduler", disk.name.as_str(), found, todo))
}

fn room(name: &str, uses: &[Use]) -> Vec<Finding> {
    let Ok((total, free)) = shards::host::space(&uses[0].dir) else { return Vec::new() };
    let promised: Vec<(&str, u64)> =
        uses.iter().filter(|u| u.kind == Kind::Cs).map(|u| (u.by.as_str(), still_promised(&u.dir))).collect();
    judge_room(name, total, free, uses.iter().any(|u| u.kind == Kind::Mds), &promised)
}

/// What a chunk server may still take, by its capacity.
fn still_promised(dir: &Path) -> u64 {
    let Ok(control) = engine::control::read(dir) else { return 0 };
    control.capacity_bytes.saturating_sub(control.taken_bytes(dir))
}

/// `promised`: what each chunk server may still take.
fn judge_room(name: &str, total: u64, free: u64, has_mds: bool, promised: &[(&str, u64)]) -> Vec<Finding> {
    let found = format!("{} of {} free", human(free), human(total));
    let mut findings = Vec::new();
    if has_mds && free < MDS_LOW_BYTES {
        let todo = "free some space: a metadata server stops when its disk is full";
        let verdict = if free < MDS_END_BYTES { Verdict::Error } else { Verdict::Warning };
        findings.push(Finding::new(verdict, "free space", name, found.clone(), todo));
    }
    let sum: u64 = promised.iter().map(|(_, bytes)| bytes).sum();
    if sum > free {
        let names: Vec<&str> = promised.iter().map(|(by, _)| *by).collect();
        let found = format!("{found}, but {} may need {} more", names.join(", "), human(sum));
        let todo = "move other files away: the cluster relies on the full capacity of its chunk servers";
        findings.push(Finding::warning("free space", name, found, todo));
    } else if promised.is_empty() && !has_mds && free < total / 100 * LOW_PERCENT {
        findings.push(Finding::warning("free space", name, found.clone(), "free some space"));
    }
    if findings.is_empty() {
        findings.push(Finding::ok("free space", name, found));
    }
    findings
}

/// A disk with several chunk servers: if it fails, all of them do.
fn shared(disk: &Disk, uses: &[Use]) -> Option<Finding> {
    let servers: Vec<&str> = uses.iter().filter(|u| u.kind == Kind::Cs).map(|u| u.by.as_str()).collect();
    if servers.len() < 2 {
        return None;
    }
    let found =
        format!("{} are on one disk: they fail together, and slow each other down", servers.join(", "));
    let todo = "run one chunk server per disk: remove the others (remove-disk CS)";
    Some(Finding::warning("shared disk", disk.name.as_str(), found, todo))
}

#[cfg(test)]
mod tests {
    use super::super::tree::tests::Machine;
    use super::*;

    fn disk_with(cache: &str, rotational: &str, mount: &str) -> Disk {
        let m = Machine::with(&[
            ("sys/dev/block/8:1/partition", "1"),
            ("sys/dev/block/queue/rotational", rotational),
            ("sys/dev/block/queue/write_cache", cache),
            ("sys/dev/block/queue/scheduler", "none [mq-deadline] kyber"),
            (
                "proc/self/mountinfo",
                &format!("22 1 0:20 / /proc rw - proc proc rw\n36 1 8:1 / /srv {mount}\n"),
            ),
        ]);
        disk(&m.tree, nix::sys::stat::makedev(8, 1))
    }

    #[test]
    fn file_systems_that_lose_flushed_data_are_errors() {
        let verdict = |mount: &str| kept(&disk_with("write back", "1", mount)).verdict;
        assert_eq!(verdict("rw,noatime shared:1 - ext4 /dev/sda1 rw"), Verdict::Ok);
        assert_eq!(verdict("rw - ext4 /dev/sda1 rw,nobarrier"), Verdict::Error);
        assert_eq!(verdict("rw shared:1 - ext4 /dev/sda1 rw,barrier=0"), Verdict::Error);
        assert_eq!(verdict("rw - tmpfs tmpfs rw"), Verdict::Error);
        assert_eq!(verdict("rw - nfs4 host:/srv rw"), Verdict::Warning);
    }

    #[test]
    fn flushes_are_never_called_good_without_a_reason() {
        let mount = "rw - ext4 /dev/sda1 rw";
        let ms = |ms: u64| Ok(Duration::from_millis(ms));
        let quick = || Ok(Duration::from_micros(60));
        assert_eq!(flush(&disk_with("write through", "0", mount), quick()).verdict, Verdict::Ok);
        assert_eq!(flush(&disk_with("write back", "0", mount), ms(2)).verdict, Verdict::Unknown);
        assert_eq!(flush(&disk_with("write back", "1", mount), ms(12)).verdict, Verdict::Unknown);
        assert_eq!(flush(&disk_with("write through", "1", mount), quick()).verdict, Verdict::Warning);
        let refused = Err(io::Error::from(io::ErrorKind::PermissionDenied));
        assert_eq!(flush(&disk_with("write back", "1", mount), refused).verdict, Verdict::Unknown);
        let mut of_a_guest = disk_with("write through", "1", mount);
        of_a_guest.device.is_virtual = true;
        assert_eq!(flush(&of_a_guest, quick()).verdict, Verdict::Unknown);
        let dir = tempfile::tempdir().unwrap();
        assert!(time_of_flush(dir.path()).unwrap() > Duration::ZERO);
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0, "nothing is left behind");
    }

    #[test]
    fn a_scheduler_is_advised_against_where_nothing_rotates() {
        let disk = |rotational| disk_with("write back", rotational, "rw - ext4 /dev/sda1 rw");
        assert!(scheduler(&disk("0")).is_some_and(|advice| advice.verdict == Verdict::Ok));
        assert!(scheduler(&disk("1")).is_none());
        let mut of_a_guest = disk("1");
        of_a_guest.device.is_virtual = true;
        assert!(scheduler(&of_a_guest).is_some());
        of_a_guest.device.scheduler = Some("none".into());
        assert!(scheduler(&of_a_guest).is_none());
    }

    #[test]
    fn room_is_judged_by_who_needs_it() {
        const GB: u64 = 1 << 30;
        let worst = |total, free, mds, promised: &[(&str, u64)]| {
            judge_room("sda1", total, free, mds, promised).iter().map(|f| f.verdict).max().unwrap()
        };
        assert_eq!(worst(100 * GB, 50 * GB, true, &[("CS#1", 40 * GB)]), Verdict::Ok);
        assert_eq!(worst(100 * GB, GB, true, &[]), Verdict::Warning);
        assert_eq!(worst(100 * GB, GB / 8, true, &[]), Verdict::Error);
        assert_eq!(
            worst(100 * GB, GB, false, &[("CS#1", GB / 2)]),
            Verdict::Ok,
            "a full server has little left"
        );
        assert_eq!(
            worst(100 * GB, 50 * GB, false, &[("CS#1", 30 * GB), ("CS#2", 30 * GB)]),
            Verdict::Warning
        );
        assert_eq!(worst(100 * GB, GB, false, &[]), Verdict::Warning);
    }
}
