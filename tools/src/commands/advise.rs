//! `advise-configuration`: proposes journals and read caches on an SSD for chunk servers on other disks, and the shards
//! and cores of new servers.

use super::{cores, make, services};
use crate::tables::{human, table};
use crate::{Context, Outcome};
use engine::drives::sysfs;
use shards::device::Device;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// Part of the SSD's free space that is given out: full SSDs are slow, and wear out sooner.
pub(super) const USED_PERCENT: u64 = 80;
/// A larger journal gains nothing: each small write in it takes some memory, even if only the journal has its bytes,
/// and a chunk server must not take more than 1 GB besides its map pages (store/chunks/overlay.rs).
const LARGEST_JOURNAL_BYTES: u64 = 4 << 30;
const LEAST_JOURNAL_BYTES: u64 = 64 << 20;
/// Smaller read caches gain too little.
const LEAST_CACHE_BYTES: u64 = 1 << 30;
/// Data that is read repeatedly is rarely more than this part of a disk.
const MOST_CACHED_PERCENT: u64 = 20;

/// Warns if the requested journals are larger than a chunk server can use.
pub fn warn_of_large_journals(asked_bytes: Option<u64>) {
    if asked_bytes.is_some_and(|bytes| bytes > LARGEST_JOURNAL_BYTES) {
        let most = human(LARGEST_JOURNAL_BYTES);
        eprintln!("pstorage: --journal-size: more than {most} for all shards together brings no benefit");
    }
}

/// What a chunk server's disk is like.
#[derive(Clone, PartialEq, Eq, Debug)]
struct Disk {
    total_bytes: u64,
    /// `None`: the kernel does not say.
    rotating: Option<bool>,
    /// It is the SSD itself.
    same: bool,
    /// Its server has journals or a read cache on the SSD already.
    served: bool,
    /// Of its server, if that exists.
    shards: Option<u16>,
}

/// What is proposed for one server.
#[derive(Clone, Copy, PartialEq, Eq, Debug, serde::Serialize)]
pub(super) struct Advice {
    /// 0: leave the journal with the server.
    pub journal_bytes: u64,
    /// 0: no cache.
    pub cache_bytes: u64,
    why: &'static str,
}

pub fn advise(context: &Context, ssd: &Path, servers: &[PathBuf]) -> Outcome {
    let ssd = ssd.canonicalize().map_err(shards::text::at(&ssd))?;
    let free_bytes = make::free_bytes(&ssd)?;
    let ssd_dev = device(&ssd)?;
    let disks: Vec<Disk> = servers.iter().map(|dir| look_at(dir, ssd_dev)).collect::<Outcome<_>>()?;
    let advice = divide(free_bytes, &disks);
    let mut host = cores::Host::with(context, services::chunk_servers(context).iter().map(|(_, cs)| cs));
    let (shards, cores): (Vec<u16>, Vec<cores::List>) = place(&mut host, servers, &disks).into_iter().unzip();
    let commands: Vec<Option<String>> = (0..servers.len())
        .map(|n| command(context, &servers[n], &ssd, &advice[n], shards[n], &cores[n]))
        .collect();
    if context.json {
        let of = |n: usize| serde_json::json!({"dir": servers[n], "advice": advice[n], "shards": shards[n], "cores": cores[n].0, "command": commands[n]});
        let all: Vec<_> = (0..servers.len()).map(of).collect();
        return crate::print_json(&serde_json::json!({"ssd": ssd, "free_bytes": free_bytes, "servers": all}));
    }
    println!("SSD {}: {} free, of which {USED_PERCENT} % may be used", ssd.display(), human(free_bytes));
    if Device::below(&ssd).rotational == Some(true) {
        println!("Warning: the kernel reports that {} is on a rotating disk, not on an SSD.", ssd.display());
    }
    let mut t = table(&["SERVER", "DISK", "JOURNAL", "CACHE", "SHARDS", "WHY"]);
    for (((dir, disk), advice), shards) in servers.iter().zip(&disks).zip(&advice).zip(&shards) {
        let size = |bytes: u64| if bytes == 0 { "-".into() } else { human(bytes) };
        t.add_row([
            dir.display().to_string(),
            human(disk.total_bytes),
            size(advice.journal_bytes),
            size(advice.cache_bytes),
            shards.to_string(),
            advice.why.into(),
        ]);
    }
    crate::print_page(t);
    println!();
    commands.iter().flatten().for_each(|c| println!("{c}"));
    println!();
    println!(
        "Before production, run 'pcs-bench disk {}': it shows whether the SSD honours flushes, and whether it is \
         fast enough for all these journals together.",
        ssd.display()
    );
    Ok(())
}

/// An SSD that other servers may use already.
pub(super) struct SharedSsd {
    pub total_bytes: u64,
    pub free_bytes: u64,
    /// What copies of map pages take. They give way to journals and read caches.
    pub copies_bytes: u64,
    /// How many disks it serves.
    pub served: usize,
    /// How many more disks it is to serve, with the new ones. 0: not known.
    pub free_slots: usize,
}

/// For `add-disk`. `kinds`: each disk's size, and whether it rotates.
pub(super) fn for_new_disks(kinds: &[(u64, Option<bool>)], ssd: Option<SharedSsd>) -> Vec<Advice> {
    let disk =
        |&(total_bytes, rotating)| Disk { total_bytes, rotating, same: false, served: false, shards: None };
    let disks: Vec<Disk> = kinds.iter().map(disk).collect();
    ssd.map_or_else(|| divide(0, &disks), |ssd| divide_shared(&ssd, &disks))
}

/// [`divide`] for disks that come at different times: the part that stays free is one of the whole SSD, and disks that are
/// expected get their shares. If earlier servers have taken the rest, that part gives journals, but no caches.
fn divide_shared(ssd: &SharedSsd, disks: &[Disk]) -> Vec<Advice> {
    let users = || disks.iter().filter(|disk| disk.rotating != Some(false));
    let expected = users().cycle().take(ssd.free_slots.saturating_sub(users().count()));
    let all: Vec<Disk> = disks.iter().chain(expected).cloned().collect();
    if let Some(equal) = equal_shares(ssd, &all) {
        return equal[..disks.len()].into();
    }
    let reserve = ssd.total_bytes.saturating_sub(ssd.free_bytes) / USED_PERCENT * (100 - USED_PERCENT);
    let regular = divide(ssd.free_bytes.saturating_sub(reserve), &all);
    let spare = divide(ssd.free_bytes, &all);
    let better = |(regular, spare): (Advice, Advice)| match regular.journal_bytes < spare.journal_bytes / 2 {
        true => Advice { cache_bytes: 0, ..spare },
        false => regular,
    };
    regular.into_iter().zip(spare).take(disks.len()).map(better).collect()
}

/// What the `coming` disks would have got together with those that the SSD serves. `None` if their number is not known, or
/// if that space is gone.
fn equal_shares(ssd: &SharedSsd, coming: &[Disk]) -> Option<Vec<Advice>> {
    let user = coming.iter().find(|disk| disk.rotating != Some(false)).filter(|_| ssd.free_slots > 0)?;
    let all: Vec<Disk> = coming.iter().chain(std::iter::repeat_n(user, ssd.served)).cloned().collect();
    let mut shares = divide(ssd.total_bytes, &all);
    shares.truncate(coming.len());
    let needed: u64 = shares.iter().map(|share| share.journal_bytes + share.cache_bytes).sum();
    // Half of the reserve is enough, as the file system takes some of it.
    let reserve = ssd.total_bytes / 100 * (100 - USED_PERCENT) / 2;
    (needed > 0 && needed + reserve <= ssd.free_bytes + ssd.copies_bytes).then_some(shares)
}

/// Divides the free space of an SSD among servers.
fn divide(free_bytes: u64, disks: &[Disk]) -> Vec<Advice> {
    let room = free_bytes / 100 * USED_PERCENT;
    let fit = |disk: &&Disk| !disk.same && !disk.served && disk.rotating != Some(false);
    let users = disks.iter().filter(fit).count() as u64;
    let share = room / users.max(1);
    disks
        .iter()
        .map(|disk| {
            let nothing = |why| Advice { journal_bytes: 0, cache_bytes: 0, why };
            if disk.same {
                return nothing("already on this disk: no gain");
            }
            // New files would need room beside those in use, so other sizes might be refused.
            if disk.served {
                return nothing("already uses this SSD: no change");
            }
            if !fit(&disk) {
                return nothing("its disk is an SSD too: no gain");
            }
            if share < LEAST_JOURNAL_BYTES {
                return nothing("too little space");
            }
            let journal_bytes = megabytes((share / 2).clamp(LEAST_JOURNAL_BYTES, LARGEST_JOURNAL_BYTES));
            // The server takes this for the copy of its map pages when it starts.
            let left =
                (share - journal_bytes).saturating_sub(engine::map_cache::copy_bytes(disk.total_bytes));
            let rest = megabytes(left.min(disk.total_bytes / 100 * MOST_CACHED_PERCENT));
            match rest {
                0..LEAST_CACHE_BYTES => Advice { journal_bytes, cache_bytes: 0, why: "no space for a cache" },
                cache_bytes => Advice { journal_bytes, cache_bytes, why: "" },
            }
        })
        .collect()
}

/// A server that exists keeps its shards. A disk of unknown kind counts as an SSD, which too few shards would slow down.
fn place(host: &mut cores::Host, dirs: &[PathBuf], disks: &[Disk]) -> Vec<(u16, cores::List)> {
    let new_disk = |(dir, disk): (&PathBuf, &Disk)| cores::NewDisk {
        rotates: disk.rotating == Some(true),
        node: sysfs::numa_node(&sysfs::below(dir)),
        shards: None,
    };
    let new: Vec<_> =
        dirs.iter().zip(disks).filter(|(_, disk)| disk.shards.is_none()).map(new_disk).collect();
    let mut placed = host.place(&new).into_iter().map(|placed| (placed.shards, placed.cores));
    let kept = |disk: &Disk| disk.shards.map(|shards| (shards, cores::List::default()));
    disks.iter().filter_map(|disk| kept(disk).or_else(|| placed.next())).collect()
}

fn megabytes(bytes: u64) -> u64 {
    bytes >> 20 << 20
}

fn look_at(dir: &Path, ssd_dev: u64) -> Outcome<Disk> {
    let dev = device(dir)?;
    let (total_bytes, _) = shards::host::space(dir).map_err(shards::text::at(&dir))?;
    let rotating = Device::below(dir).rotational;
    let shards = engine::control::read(dir).ok().map(|control| control.shards);
    Ok(Disk { total_bytes, rotating, same: dev == ssd_dev, served: is_served(dir, ssd_dev), shards })
}

/// Whether there is a chunk server in `dir` that uses the SSD.
fn is_served(dir: &Path, ssd_dev: u64) -> bool {
    let Ok(control) = engine::control::read(dir) else { return false };
    let on_ssds = [control.journal_dir, control.cache.map(|cache| cache.dir)];
    on_ssds.iter().flatten().any(|at| device(at) == Ok(ssd_dev))
}

/// The file system that a directory is on.
pub fn device(dir: &Path) -> Outcome<u64> {
    fs::metadata(dir).map(|m| m.dev()).map_err(shards::text::at(&dir))
}

/// The command that does what is proposed.
fn command(
    context: &Context,
    dir: &Path,
    ssd: &Path,
    advice: &Advice,
    shards: u16,
    cores: &cores::List,
) -> Option<String> {
    let control = engine::control::read(dir).ok();
    if advice.journal_bytes == 0 && control.is_some() {
        return None;
    }
    let known = control.as_ref().map(|c| c.cluster.as_str()).or(context.cluster.as_deref());
    let verb = if control.is_some() { "configure-cs" } else { "make-cs" };
    let mut text = format!("pstorage -c {} {verb} -r {}", known.unwrap_or("CLUSTER"), dir.display());
    if advice.journal_bytes > 0 {
        text += &format!(" --journal {} --journal-size {}M", ssd.display(), advice.journal_bytes >> 20);
    }
    if advice.cache_bytes > 0 {
        text += &format!(" --cache {} --cache-size {}M", ssd.display(), advice.cache_bytes >> 20);
    }
    if control.is_none() {
        text += &format!(" --shards {shards}");
    }
    if !cores.0.is_empty() {
        text += &format!(" --cores {cores}");
    }
    Some(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    const GB: u64 = 1 << 30;

    #[test]
    fn disks_that_come_one_by_one_share_an_ssd() {
        let hdd =
            Disk { total_bytes: 4000 * GB, rotating: Some(true), same: false, served: false, shards: None };
        let one_by_one = |slots: usize| {
            let mut ssd = SharedSsd {
                total_bytes: 1000 * GB,
                free_bytes: 1000 * GB,
                copies_bytes: 0,
                served: 0,
                free_slots: slots,
            };
            [(); 4].map(|()| {
                let advice = divide_shared(&ssd, std::slice::from_ref(&hdd))[0];
                ssd.free_bytes -= advice.journal_bytes
                    + advice.cache_bytes
                    + engine::map_cache::copy_bytes(hdd.total_bytes);
                ssd.served += 1;
                ssd.free_slots = ssd.free_slots.saturating_sub(1);
                (advice.journal_bytes / GB, advice.cache_bytes / GB)
            })
        };
        let at_once = divide(1000 * GB, &vec![hdd.clone(); 4])[0];
        assert_eq!(one_by_one(4), [(4, at_once.cache_bytes / GB); 4]);
        let unplanned = one_by_one(0);
        assert!(unplanned[0].1 > 700 && unplanned[1..] == [(4, 0); 3], "{unplanned:?}");
    }

    #[test]
    fn copies_of_map_pages_take_nothing_from_the_shares_of_later_disks() {
        let share = |served: usize, copies_bytes: u64| {
            let free_bytes = 20 * GB - served as u64 * 2 * GB - copies_bytes;
            let ssd =
                SharedSsd { total_bytes: 20 * GB, free_bytes, copies_bytes, served, free_slots: 4 - served };
            for_new_disks(&[(4000 * GB, Some(true))], Some(ssd))[0]
        };
        assert_eq!([share(1, 4 * GB), share(2, 7 * GB), share(3, 9 * GB)], [share(0, 0); 3]);
    }

    #[test]
    fn the_room_is_divided_and_never_exceeded() {
        let hdd =
            Disk { total_bytes: 4000 * GB, rotating: Some(true), same: false, served: false, shards: None };
        let own = Disk { same: true, ..hdd.clone() };
        let flash = Disk { rotating: Some(false), ..hdd.clone() };
        let disks = [hdd.clone(), own, hdd.clone(), flash, Disk { rotating: None, ..hdd.clone() }];
        for free in [0, GB, 4 * GB, 100 * GB, 5000 * GB] {
            let advice = divide(free, &disks);
            let sum: u64 = advice.iter().map(|a| a.journal_bytes + a.cache_bytes).sum();
            assert!(sum <= free / 100 * USED_PERCENT, "{free}");
            assert_eq!((advice[1].journal_bytes, advice[3].journal_bytes), (0, 0));
            assert_eq!(advice[0], advice[4]);
        }
        let much = divide(100 * GB, &disks);
        assert_eq!(much[0].journal_bytes, 4 * GB);
        assert!(much[0].cache_bytes > 14 * GB);
        assert_eq!(divide(4 * GB, &disks)[0].why, "no space for a cache");
        assert_eq!(divide(GB / 8, &disks)[0].why, "too little space");
        // Who has something there keeps it, and the others share what is free.
        let served = Disk { served: true, ..hdd.clone() };
        let next = divide(20 * GB, &[served, hdd.clone()]);
        assert_eq!((next[0].journal_bytes, next[0].cache_bytes), (0, 0));
        assert_eq!(next[1], divide(20 * GB, std::slice::from_ref(&hdd))[0]);
        let small = Disk { total_bytes: 10 * GB, ..hdd };
        assert!(divide(1000 * GB, &[small])[0].cache_bytes <= 2 * GB);
    }
}
