//! The shard's part in a recovery of the metadata (docs/internals/recovery.md): the file `shard-NNN/ledger`, and the
//! inventory that a recovered master asks for.
//!
//! The file is [`MAGIC`], the CRC-32 of the last part, 4 zero bytes, and rkyv of [`ShardRecords`]. Nothing but a recovery reads
//! it, so a shard that can't read or write it keeps serving.

use crate::replication::Replication;
use crate::store::Store;
use shards::{Io, OpId, Timestamp};
use std::time::Duration;
use wire::recovery::{Binding, CsMembership, InventoryPage, ShardRecords};
use wire::{ChunkId, decode, encode};

pub(super) const RECORDS_OP: OpId = OpId(0x04 << 56 | 0x180);
const MAGIC: [u8; 8] = *b"PSLEDGR1";
/// 320 KiB in the file, for 1 TiB of chunks of the default size.
const MAX_BINDINGS: usize = 16_384;
const REPEATED_BINDINGS: usize = 1024;
/// The file is replaced whole, so not for each binding.
const WRITE_EVERY: Duration = Duration::from_secs(1);
const INVENTORY_PAGE: usize = 4096;

#[derive(Default)]
pub(super) struct RecoveryRecords {
    path: String,
    records: ShardRecords,
    /// The records have changed since the last write began, or that write has failed.
    is_dirty: bool,
    is_writing: bool,
    has_failed: bool,
    not_before: Timestamp,
}

fn to_bytes(records: &ShardRecords) -> Vec<u8> {
    let body = encode!(records);
    [&MAGIC[..], &wire::crc(&body).to_le_bytes(), &[0; 4], &body].concat()
}

fn from_bytes(bytes: &[u8]) -> Option<ShardRecords> {
    let (head, body) = bytes.strip_prefix(&MAGIC)?.split_at_checked(8)?;
    let is_intact = head == u64::from(wire::crc(body)).to_le_bytes();
    is_intact.then(|| decode!(ShardRecords, body).ok())?
}

impl RecoveryRecords {
    pub fn load(shard_dir: &str, io: &mut dyn Io) -> RecoveryRecords {
        let path = format!("{shard_dir}/ledger");
        let records = io.get_blob(&path).ok().flatten().and_then(|bytes| from_bytes(&bytes));
        RecoveryRecords { path, records: records.unwrap_or_default(), ..RecoveryRecords::default() }
    }

    pub fn membership(&self) -> &CsMembership {
        &self.records.membership
    }

    /// Adds to the membership. A recovered master may know less than this shard, so only a removal takes a server off it.
    pub fn add_membership(&mut self, told: &CsMembership) {
        let ours = &mut self.records.membership;
        if ours == told {
            return;
        }
        let before = ours.clone();
        for (ours, told) in [(&mut ours.servers, &told.servers), (&mut ours.removed, &told.removed)] {
            for cs in told {
                if let Err(at) = ours.binary_search(cs) {
                    ours.insert(at, *cs);
                }
            }
        }
        ours.servers.retain(|cs| ours.removed.binary_search(cs).is_err());
        if *ours != before {
            (self.is_dirty, self.not_before) = (true, Timestamp(0));
        }
    }

    pub fn add_bindings(&mut self, bindings: &[Binding]) {
        // Each master repeats the newest ones.
        let known = self.records.bindings.len();
        for binding in bindings {
            if !self.records.bindings[known.saturating_sub(REPEATED_BINDINGS)..known].contains(binding) {
                self.records.bindings.push(*binding);
                self.is_dirty = true;
            }
        }
    }

    /// Writes the file if that is due.
    pub fn tick(&mut self, io: &mut dyn Io) {
        if self.is_dirty && !self.is_writing && io.now() >= self.not_before {
            let surplus = self.records.bindings.len().saturating_sub(MAX_BINDINGS);
            self.records.bindings.drain(..surplus);
            (self.is_dirty, self.is_writing, self.not_before) = (false, true, io.now().after(WRITE_EVERY));
            io.put_blob(&self.path, to_bytes(&self.records), RECORDS_OP);
        }
    }

    pub fn written(&mut self, result: std::io::Result<()>) {
        if let (Err(error), false) = (&result, self.has_failed) {
            tracing::warn!(%error, file = self.path, "ledger_not_written");
        }
        (self.is_writing, self.has_failed) = (false, result.is_err());
        self.is_dirty |= self.has_failed;
    }

    /// All replicas of the shard at this instant, and its records.
    pub fn inventory(&self, replication: &Replication, store: &Store) -> Vec<InventoryPage> {
        let highest_deleted = store.highest_deleted();
        let page = |chunks: &[ChunkId]| InventoryPage {
            replicas: chunks.iter().filter_map(|chunk| replication.describe(*chunk, store)).collect(),
            records: None,
            highest_deleted,
        };
        let chunks: Vec<ChunkId> = store.chunks().collect();
        let mut pages: Vec<InventoryPage> = chunks.chunks(INVENTORY_PAGE).map(page).collect();
        pages.push(InventoryPage { records: Some(self.records.clone()), ..page(&[]) });
        pages
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use shards::sim::TestIo;
    use wire::{CsId, FileId};

    fn membership(servers: &[u32], removed: &[u32]) -> CsMembership {
        let ids = |ids: &[u32]| ids.iter().copied().map(CsId).collect();
        CsMembership { servers: ids(servers), removed: ids(removed) }
    }

    #[test]
    fn the_records_forget_only_removed_servers_and_the_oldest_bindings() {
        let mut io = TestIo::new(1);
        let mut file = RecoveryRecords::load("shard", &mut io);
        for told in [membership(&[1, 2, 3], &[]), membership(&[1, 3, 4], &[2]), membership(&[1, 2], &[])] {
            file.add_membership(&told);
        }
        let binding = |n| Binding { chunk: ChunkId(n), file: FileId(2), index: 3 };
        file.add_bindings(&(0..=MAX_BINDINGS as u64).map(binding).collect::<Vec<_>>());
        file.tick(&mut io);
        file.written(io.complete_next().expect("the file is written").1.map(drop));
        let loaded = RecoveryRecords::load("shard", &mut io).records;
        assert_eq!(loaded.membership, membership(&[1, 3, 4], &[2]));
        assert_eq!((loaded.bindings.len(), loaded.bindings[0]), (MAX_BINDINGS, binding(1)));
    }

    #[test]
    fn the_records_have_these_bytes_and_any_damage_is_found() {
        let bindings = vec![Binding { chunk: ChunkId(5), file: FileId(6), index: 7 }];
        let records = ShardRecords { membership: membership(&[1], &[2]), bindings };
        let bytes = to_bytes(&records);
        let golden = [
            "50534c4544475231559050e800000000",
            "01000000020000000500000000000000060000000000000007000000",
            "e4ffffff01000000e0ffffff01000000dcffffff01000000",
        ];
        assert_eq!(shards::text::hex(&bytes), golden.concat());
        assert_eq!(from_bytes(&bytes), Some(records));
        for at in 0..bytes.len() {
            let mut damaged = bytes.clone();
            damaged[at] ^= 1;
            assert_eq!((from_bytes(&damaged), from_bytes(&bytes[..at])), (None, None), "byte {at}");
        }
    }
}
