//! Divides the cores of a host among its chunk servers, each of whose shards is a thread.

use super::services;
use crate::{Context, Outcome};
use engine::control::CsControl;
use shards::plural;
use std::collections::BTreeSet;
use std::fmt;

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
    let allowed = List(engine::cores::allowed());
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

/// Cores to which no server is pinned, without one for each shard that runs on any.
pub fn unassigned(context: &Context) -> Vec<u16> {
    let taken: BTreeSet<u16> = servers_of_host(context).flat_map(|cs| cs.cores).collect();
    let free = engine::cores::allowed().into_iter().filter(|core| !taken.contains(core));
    free.take(of_host().saturating_sub(shards_of_host(context))).collect()
}

/// A core of its own for each shard of these servers. If there are too few, the kernel balances better.
pub fn assign(free: &[u16], shards: &[u16]) -> Vec<List> {
    let are_enough = shards.iter().map(|count| usize::from(*count)).sum::<usize>() <= free.len();
    let mut free = free.iter().copied().filter(|_| are_enough);
    shards.iter().map(|count| List(free.by_ref().take((*count).into()).collect())).collect()
}

pub fn of_host() -> usize {
    std::thread::available_parallelism().map_or(1, usize::from)
}

/// The chunk servers that this host has, as far as their directories can be read.
fn servers_of_host(context: &Context) -> impl Iterator<Item = CsControl> {
    let dirs: BTreeSet<_> = services::noted(context).unwrap_or_default().into_iter().collect();
    dirs.into_iter().filter_map(|dir| engine::control::read(&dir).ok())
}

pub fn shards_of_host(context: &Context) -> usize {
    servers_of_host(context).map(|cs| usize::from(cs.shards)).sum()
}

/// The shards for new servers, by whether their disks rotate. One thread keeps such a disk busy, and more only make it seek.
pub fn divide(free_cores: usize, rotates: &[bool]) -> Vec<u16> {
    let rotating = rotates.iter().filter(|rotates| **rotates).count();
    let share = free_cores.saturating_sub(rotating) / (rotates.len() - rotating).max(1);
    let for_ssd = (1..=share.min(SHARING_SHARDS)).rfind(|n| SHARING_SHARDS.is_multiple_of(*n)).unwrap_or(1);
    rotates.iter().map(|rotates| if *rotates { 1 } else { for_ssd as u16 }).collect()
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

    #[test]
    fn a_rotating_disk_gets_one_shard_and_ssds_share_the_other_cores() {
        assert_eq!(divide(64, &[true; 12]), [1; 12]);
        assert_eq!(divide(64, &[false; 12]), [5; 12]);
        assert_eq!(divide(16, &[true, false, true, false]), [1, 6, 1, 6], "7 does not divide 240");
        assert_eq!(divide(0, &[true, false]), [1, 1]);
        assert_eq!(divide(1024, &[false]), [240]);
    }

    #[test]
    fn servers_get_different_cores_or_none() {
        let lists = |free: &[u16]| assign(free, &[1, 0, 3]).iter().map(List::to_string).collect::<Vec<_>>();
        assert_eq!(lists(&[0, 2, 3, 8, 9]), ["0", "any", "2-3,8"]);
        assert_eq!(lists(&[0, 2, 3]), ["any"; 3]);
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
