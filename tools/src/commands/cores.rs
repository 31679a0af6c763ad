//! Divides the cores of a host among its chunk servers, each of whose shards is a thread.

use super::services;
use crate::Context;
use std::collections::BTreeSet;

/// Clones keep sharing their data on servers whose number of shards divides this (docs/internals/clones.md).
const SHARING_SHARDS: usize = 240;
/// `make-cs` warns above so many shards for each core.
const MAX_SHARDS_PER_CORE: usize = 4;

pub fn of_host() -> usize {
    std::thread::available_parallelism().map_or(1, usize::from)
}

/// The shards of the chunk servers that this host has, as far as their directories can be read.
pub fn shards_of_host(context: &Context) -> usize {
    let dirs: BTreeSet<_> = services::noted(context).unwrap_or_default().into_iter().collect();
    dirs.iter().filter_map(|dir| engine::control::read(dir).ok()).map(|cs| usize::from(cs.shards)).sum()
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
    fn only_a_server_that_could_have_fewer_shards_gets_the_warning() {
        assert_eq!([warning(64, 256, 64), warning(2, 12, 1)], [None, None]);
        assert!(warning(64, 320, 64).is_some_and(|text| text.contains("320 shards for 64 cores")));
    }
}
