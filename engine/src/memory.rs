//! One budget of memory for the caches of all chunk servers of a host: their map pages, and the small writes that wait for
//! write-back.
//!
//! Each server in the host's list has an equal share. A metadata server counts too, because telling it from a chunk server
//! would read its disk, and no server may wait for the disk of another.

use crate::control::CsControl;
use crate::host_list;
use shards::input::{self, FileError, TextFile};
use std::path::Path;

/// In ETC: the budget, as a size or as a percentage of the host's memory.
pub const FILE: &str = "cache-memory";
/// The default budget is this part of the host's memory. The rest is for guests.
const HOST_SHARE: u64 = 8;
/// Of the default budget, one map cache takes at most this part of the host's memory, which leaves room for later disks.
const MAP_CACHE_SHARE: u64 = 64;
/// Each of the two caches gets so much, even beyond the budget.
const MIN_BYTES: u64 = 64 << 20;
/// The most that a server takes beside its caches: buffers, requests in flight, the delta log and a checkpoint.
const FIXED_BYTES: u64 = 832 << 20;
/// The tables that find and verify map pages.
const TABLE_BYTES_PER_TIB: u64 = 17 << 20;
/// The table of a read cache takes this part of its size.
const READ_CACHE_SHARE: u64 = 1024;

/// The limits of one server, for all its shards together.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Caches {
    pub map_bytes: u64,
    pub overlay_bytes: u64,
}

impl Caches {
    /// What even a small disk gets if the budget allows it. Thin images and clones have more map pages than their data
    /// suggests.
    pub const USUAL: Caches = Caches { map_bytes: 192 << 20, overlay_bytes: 192 << 20 };

    pub fn bytes(self) -> u64 {
        self.map_bytes.saturating_add(self.overlay_bytes)
    }

    pub(crate) fn per_shard(self, shards: u16) -> Caches {
        let shards = u64::from(shards);
        Caches { map_bytes: self.map_bytes / shards, overlay_bytes: self.overlay_bytes / shards }
    }
}

#[derive(Debug, thiserror::Error)]
pub enum MemoryError {
    #[error("{}", String::from(.0.clone()))]
    File(FileError),
    #[error("{0}")]
    Budget(String),
}

#[derive(Clone, Copy, Debug)]
pub struct HostMemory {
    pub total_bytes: u64,
    /// The budget that the administrator has set.
    pub set_bytes: Option<u64>,
    pub servers: usize,
}

impl HostMemory {
    pub fn read(etc: &Path) -> Result<HostMemory, MemoryError> {
        let total_bytes = shards::host::memory_bytes();
        let file = TextFile::read_or_empty(&etc.join(FILE)).map_err(MemoryError::File)?;
        let set_bytes = file.value(|text| parse_budget(text, total_bytes)).map_err(MemoryError::Budget)?;
        let servers = host_list::read(etc).map_err(MemoryError::File)?.len();
        Ok(HostMemory { total_bytes, set_bytes, servers })
    }

    /// The default budget, for a host whose settings have an error.
    pub fn by_default(etc: &Path) -> HostMemory {
        let servers = host_list::read(etc).map_or(1, |dirs| dirs.len());
        HostMemory { total_bytes: shards::host::memory_bytes(), set_bytes: None, servers }
    }

    pub fn read_or_default(etc: &Path) -> HostMemory {
        HostMemory::read(etc).unwrap_or_else(|_| HostMemory::by_default(etc))
    }

    pub fn budget_bytes(&self) -> u64 {
        self.set_bytes.unwrap_or(self.total_bytes / HOST_SHARE)
    }

    pub fn caches_of(&self, control: &CsControl) -> Caches {
        let default = self.caches_for(control.capacity_bytes);
        Caches { map_bytes: control.map_cache_bytes.unwrap_or(default.map_bytes), ..default }
    }

    pub fn caches_for(&self, capacity_bytes: u64) -> Caches {
        let share_bytes = self.budget_bytes() / self.servers.max(1) as u64;
        let overlay_bytes = (share_bytes / 2).clamp(MIN_BYTES, Caches::USUAL.overlay_bytes);
        let most_bytes = self.set_bytes.unwrap_or(self.total_bytes / MAP_CACHE_SHARE);
        let wanted_bytes =
            crate::map_cache::memory_bytes(capacity_bytes).min(most_bytes).max(Caches::USUAL.map_bytes);
        let map_bytes = wanted_bytes.min(share_bytes.saturating_sub(overlay_bytes)).max(MIN_BYTES);
        Caches { map_bytes, overlay_bytes }
    }
}

/// The most that a server takes beside the budget. `read_cache_bytes`: on its SSD.
pub fn other_bytes(capacity_bytes: u64, read_cache_bytes: u64) -> u64 {
    FIXED_BYTES + capacity_bytes.div_ceil(1 << 40) * TABLE_BYTES_PER_TIB + read_cache_bytes / READ_CACHE_SHARE
}

pub fn other_bytes_of(control: &CsControl) -> u64 {
    let each = control.cache.as_ref().map_or(0, |cache| cache.bytes);
    other_bytes(control.capacity_bytes, each.saturating_mul(control.shards.into()))
}

fn parse_budget(text: &str, total_bytes: u64) -> Result<u64, String> {
    let bytes = match text.strip_suffix('%') {
        Some(percent) => input::number(percent)?.saturating_mul(total_bytes / 100),
        None => input::size(text, 1 << 20)?,
    };
    match bytes <= total_bytes {
        true => Ok(bytes),
        false => Err(format!("this host has only {} MB of memory", total_bytes >> 20)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GIB: u64 = 1 << 30;
    const TIB: u64 = 1 << 40;

    #[test]
    fn the_caches_of_any_number_of_disks_stay_within_the_budget() {
        for total_bytes in [64 * GIB, 256 * GIB, TIB] {
            for servers in 1..=60 {
                let host = HostMemory { total_bytes, set_bytes: None, servers };
                let all = host.caches_for(16 * TIB).bytes() * servers as u64;
                assert!(all <= total_bytes / 8, "{host:?}");
                assert!(servers < 8 || all > total_bytes / 9, "the budget is used: {host:?}");
            }
        }
    }

    #[test]
    fn a_map_cache_covers_its_disk_as_far_as_the_host_allows() {
        let host = HostMemory { total_bytes: 256 * GIB, set_bytes: None, servers: 2 };
        assert_eq!(host.caches_for(10 * GIB), Caches::USUAL);
        assert_eq!([TIB, 16 * TIB].map(|bytes| host.caches_for(bytes).map_bytes), [1200 << 20, 4 * GIB]);
        let generous = HostMemory { set_bytes: Some(128 * GIB), ..host };
        assert_eq!(generous.caches_for(16 * TIB).map_bytes, 16 * (1200 << 20));
        let tiny = HostMemory { total_bytes: GIB, ..host };
        assert_eq!(tiny.caches_for(TIB), Caches { map_bytes: MIN_BYTES, overlay_bytes: MIN_BYTES });
    }

    #[test]
    fn a_budget_is_a_size_or_a_part_of_the_host() {
        let parse = |text| parse_budget(text, 100 * GIB);
        assert_eq!(["25G", "25%", "25 %", "25600"].map(parse), [const { Ok(25 * GIB) }; 4]);
        for bad in ["101G", "101%", "%", "-1", "much", "18446744073709551615%"] {
            assert!(parse(bad).is_err(), "{bad}");
        }
    }
}
