//! Divides the cores of a host among its chunk servers, each of whose shards is a thread.

use super::services;
use super::topology::{self, Thread};
use crate::{Context, Outcome};
use engine::control::CsControl;
use shards::plural;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

/// In ETC: an empty file, which says that the host runs no guests.
pub const ALL_CORES_FILE: &str = "all-cores";
/// The shards of an SSD. Twelve SSDs then leave most of a large host to its guests.
pub const SSD_SHARDS: usize = 4;
/// On a host without guests. A disk that comes when all cores are taken still gets a quarter of this.
const MAX_SSD_SHARDS: usize = 16;
/// Clones keep sharing their data on servers whose number of shards divides this (docs/internals/clones.md).
const SHARING_SHARDS: usize = 240;
/// `make-cs` warns above so many shards for each core.
const MAX_SHARDS_PER_CORE: usize = 4;
/// Linux has no more.
const MAX_CORES: u64 = 8192;

/// Numbers of cores, in ascending order. Empty: any.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct List(pub Vec<u16>);

impl fmt::Display for List {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let range = |row: &[u16]| match row {
            [first, .., last] => format!("{first}-{last}"),
            _ => row[0].to_string(),
        };
        let ranges: Vec<String> = self.0.chunk_by(|a, b| a.checked_add(1) == Some(*b)).map(range).collect();
        f.write_str(&if ranges.is_empty() { "any".into() } else { ranges.join(",") })
    }
}

/// Reads a list as `taskset -c` does, or `any`.
pub fn parse(text: &str) -> Result<List, String> {
    if text.trim().eq_ignore_ascii_case("any") {
        return Ok(List::default());
    }
    let number = |text: &str| shards::input::number(text).ok().filter(|core| *core < MAX_CORES);
    let mut cores = BTreeSet::new();
    for range in text.split(',') {
        let (first, last) = range.split_once('-').unwrap_or((range, range));
        match (number(first), number(last)) {
            (Some(first), Some(last)) if first <= last => cores.extend(first as u16..=last as u16),
            _ => return Err("expected numbers of cores such as 4-7,12, or 'any'".into()),
        }
    }
    Ok(List(cores.into_iter().collect()))
}

/// The cores for a server of so many shards. Warns of those that another server than `own` has.
pub fn checked(context: &Context, list: &List, shards: u16, own: Option<&CsControl>) -> Outcome<Vec<u16>> {
    let allowed = List(topology::available());
    if let Some(core) = list.0.iter().find(|core| !allowed.0.contains(core)) {
        return Err(format!("--cores: core {core} is not available; this host has {allowed}"));
    }
    if list.0.len() > shards.into() {
        let (cores, shards) = (list.0.len(), plural(shards, "shard"));
        return Err(format!("--cores: {cores} cores for {shards}; a shard runs on one core"));
    }
    for other in servers_of_host(context).filter(|other| Some(other) != own) {
        if let Some(core) = other.cores.iter().find(|core| list.0.contains(core)) {
            eprintln!(
                "pstorage: --cores: CS#{} of cluster '{}' runs on core {core} too",
                other.id, other.cluster
            );
        }
    }
    Ok(list.0.clone())
}

/// The disk of a new server.
#[derive(Clone, Copy, Default)]
pub struct NewDisk {
    /// One thread keeps such a disk busy, and more only make it seek.
    pub rotates: bool,
    pub node: Option<u16>,
    /// As the administrator has asked.
    pub shards: Option<u16>,
}

#[derive(Clone, PartialEq, Debug)]
pub struct Placement {
    pub shards: u16,
    pub cores: List,
}

/// The threads of a host, and what its chunk servers have of them.
#[derive(Clone)]
pub struct Host {
    pub threads: Vec<Thread>,
    pub pinned: BTreeSet<u16>,
    /// Pinned or not.
    pub shards: usize,
    /// Storage may have all threads, not only half of them.
    pub has_all_cores: bool,
}

impl Host {
    /// Isolated cores are left out: somebody has set them aside, and only `--cores` takes them.
    pub fn with<'a>(context: &Context, servers: impl Iterator<Item = &'a CsControl>) -> Host {
        let mut host = Host {
            threads: topology::threads(&engine::cores::allowed()),
            pinned: BTreeSet::new(),
            shards: 0,
            has_all_cores: context.etc.join(ALL_CORES_FILE).exists(),
        };
        servers.for_each(|server| host.add(server.shards, &server.cores));
        host
    }

    pub fn add(&mut self, shards: u16, cores: &[u16]) {
        self.shards += usize::from(shards);
        self.pinned.extend(cores);
    }

    /// So many shards may be pinned.
    pub fn limit(&self) -> usize {
        if self.has_all_cores { self.threads.len() } else { self.threads.len() / 2 }
    }

    /// The least that an SSD gets, however many came before it.
    pub fn usual_ssd_shards(&self) -> usize {
        (self.threads.len() / 2).clamp(1, SSD_SHARDS)
    }

    /// Gives new servers their shards, and each shard a core of its own while there are any.
    pub fn place(&mut self, disks: &[NewDisk]) -> Vec<Placement> {
        let rotating = disks.iter().filter(|disk| disk.rotates).count();
        let share = self.limit().saturating_sub(self.shards + rotating) / (disks.len() - rotating).max(1);
        let most = if self.has_all_cores { share.min(MAX_SSD_SHARDS) } else { 0 };
        let usual = self.usual_ssd_shards();
        let for_ssd = (usual..=most).rfind(|n| SHARING_SHARDS.is_multiple_of(*n)).unwrap_or(usual) as u16;
        let place = |disk: &NewDisk| {
            let shards = disk.shards.unwrap_or(if disk.rotates { 1 } else { for_ssd });
            let cores = self.free_cores(shards.into(), disk.node);
            self.add(shards, &cores.0);
            Placement { shards, cores }
        };
        disks.iter().map(place).collect()
    }

    /// Cores of one node: that of the disk, or else the one with the most. If there are too few, the kernel balances better.
    pub fn free_cores(&self, count: usize, node: Option<u16>) -> List {
        if self.shards + count > self.limit() {
            return List::default();
        }
        let node = node.filter(|node| self.threads.iter().any(|thread| thread.node == Some(*node)));
        let is_pinned = |thread: &&Thread| self.pinned.contains(&thread.number);
        let mut busy: BTreeSet<u16> =
            self.threads.iter().filter(is_pinned).map(|thread| thread.core).collect();
        let mut free: BTreeMap<Option<u16>, Vec<_>> = BTreeMap::new();
        for thread in self.threads.iter().filter(|thread| !is_pinned(thread)) {
            let is_shared = !busy.insert(thread.core);
            if (self.has_all_cores || !is_shared) && node.is_none_or(|node| thread.node == Some(node)) {
                // Core 0 comes last, because the kernel does much of its own work there.
                free.entry(thread.node).or_default().push((is_shared, thread.core == 0, thread.number));
            }
        }
        let mut best = free.into_values().rev().max_by_key(Vec::len).unwrap_or_default();
        best.sort_unstable();
        let chosen: BTreeSet<u16> = best.get(..count).unwrap_or_default().iter().map(|rank| rank.2).collect();
        List(chosen.into_iter().collect())
    }
}

pub fn of_host() -> usize {
    std::thread::available_parallelism().map_or(1, usize::from)
}

fn servers_of_host(context: &Context) -> impl Iterator<Item = CsControl> {
    services::chunk_servers(context).into_iter().map(|(_, control)| control)
}

pub fn shards_of_host(context: &Context) -> usize {
    servers_of_host(context).map(|cs| usize::from(cs.shards)).sum()
}

/// For a new server with `new` of the host's `shards`.
pub fn warning(cores: usize, shards: usize, new: u16) -> Option<String> {
    (new > 1 && shards > MAX_SHARDS_PER_CORE * cores).then(|| {
        format!(
            "the chunk servers of this host now have {shards} shards for {cores} cores. Give each new one fewer \
             --shards, and one for a rotating disk; 'pstorage advise-configuration' proposes numbers"
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const HARD_DISK: NewDisk = NewDisk { rotates: true, node: None, shards: None };

    fn large_host(has_all_cores: bool) -> Host {
        Host { threads: topology::of_large_host(), pinned: BTreeSet::new(), shards: 0, has_all_cores }
    }

    fn ssd(node: u16) -> NewDisk {
        NewDisk { node: Some(node), ..NewDisk::default() }
    }

    fn place(host: &mut Host, disks: &[NewDisk]) -> Vec<String> {
        host.place(disks).iter().map(|placed| format!("{} on {}", placed.shards, placed.cores)).collect()
    }

    #[test]
    fn ssds_get_physical_cores_of_their_node_and_later_ones_as_many_shards() {
        let at_once = place(&mut large_host(false), &[ssd(0); 10]);
        let mut host = large_host(false);
        assert_eq!(at_once, [(); 10].map(|()| place(&mut host, &[ssd(0)]).remove(0)));
        assert_eq!(at_once[0], "4 on 1-4");
        assert_eq!(at_once[7..], ["4 on 0,29-31", "4 on any", "4 on any"]);
        assert_eq!(place(&mut host, &[ssd(1), HARD_DISK]), ["4 on 32-35", "1 on 36"]);
    }

    #[test]
    fn at_most_half_of_the_threads_are_pinned() {
        let mut host = large_host(false);
        host.threads.iter_mut().for_each(|thread| thread.core = thread.number);
        let placed = place(&mut host, &[NewDisk::default(); 20]);
        assert_eq!((host.pinned.len(), &*placed[16]), (64, "4 on any"));
        assert_eq!(placed[..2], ["4 on 1-4", "4 on 32-35"], "disks of no known node take turns");
        let mut small = Host { threads: host.threads[..2].into(), ..large_host(false) };
        assert_eq!(place(&mut small, &[ssd(7), ssd(7)]), ["1 on 1", "1 on any"]);
    }

    #[test]
    fn a_core_whose_other_thread_has_a_shard_is_left_alone() {
        let mut host = large_host(false);
        host.add(2, &[65, 66]);
        assert_eq!(place(&mut host, &[NewDisk { shards: Some(6), ..ssd(0) }]), ["6 on 3-8"]);
    }

    #[test]
    fn a_host_without_guests_gives_all_its_threads() {
        let mut host = large_host(true);
        let placed = place(&mut host, &[[ssd(0); 6], [ssd(1); 6]].concat());
        assert_eq!((host.pinned.len(), &*placed[0]), (120, "10 on 1-10"));
        assert_eq!(place(&mut host, &[ssd(0); 3])[2], "4 on any");
        assert_eq!(place(&mut large_host(true), &[ssd(1)]), ["16 on 32-47"]);
    }

    #[test]
    fn every_list_reads_as_it_is_printed_and_others_are_refused() {
        for mask in 0..1 << 10 {
            let list = List((0..10).filter(|core| mask >> core & 1 == 1).collect());
            assert_eq!(parse(&list.to_string()), Ok(list));
        }
        assert_eq!(parse("3, 1-3"), Ok(List(vec![1, 2, 3])));
        for bad in ["", ",", "1,", "-1", "1-", "3-1", "1-2-3", "x", "0-99999", "18446744073709551616"] {
            assert!(parse(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn only_a_server_that_could_have_fewer_shards_gets_the_warning() {
        assert_eq!([warning(64, 256, 64), warning(2, 12, 1)], [None, None]);
        assert!(warning(64, 320, 64).is_some_and(|text| text.contains("320 shards for 64 cores")));
    }
}
