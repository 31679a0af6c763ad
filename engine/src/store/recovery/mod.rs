//! Recovery: opens the store after a stop or a crash. Each step starts when the previous one is complete:
//!
//! 1. the journal hands over its records and the root;
//! 2. a superblock announces the id of the next checkpoint; the mark is written, and `data` is synced;
//! 3. the witness shows whether the journal is older than the other files;
//! 4. the delta log (deltas.rs), `index` and the other tables are loaded and verified against the root (metadata.rs);
//! 5. the CRCs of map pages of old releases are loaded and verified against the index (legacy/);
//! 6. the records are applied (replay.rs).
//!
//! The store accepts requests after one checkpoint, and serves the remaining blocks from the journal. That checkpoint
//! flushes each chunk that has an incomplete large or direct write: it must not be judged again once its extents have new owners.
//!
//! Nothing here is asserted of what the disk returns: a contradiction is an error that names the file.

mod deltas;
mod direct;
mod metadata;
mod replay;

use super::disk::{Disk, File, Op, mark_path};
use super::legacy::CrcLoader;
use super::pages::cache::PageId;
use super::pages::checksums::Witness;
use super::pages::root::Root;
use super::pages::{CheckpointId, PageKind};
use super::{Parts, StoreError};
use deltas::DeltaLoader;
use metadata::MetadataLoader;
use replay::{Check, Replay};
use shards::journal::Position;
use shards::{BLOCK_BYTES, Buf, Io};
use std::io;
use wire::ChunkId;

/// Maximum number of map pages, or extents of large writes, to read at the same time.
pub(super) const READS_AT_ONCE: usize = 32;

/// The purpose of a disk operation during recovery.
pub(super) enum RecoveryOp {
    Mark,
    /// A killed process may have left large writes unsynced. They must not be accepted and vanish afterwards.
    SyncData,
    Witness,
    Deltas,
    /// Pages of one of the tables, starting with this one.
    Pages(PageKind, u64),
    /// Pages of `checksums`, starting with this one.
    Checksums(u64),
    /// A map page whose CRC is needed to rebuild a page of `checksums`.
    MapCrc(PageId),
    LargeWrite(Check),
}

/// What the store reports or does once it is ready. Damage can't be reported earlier, as epochs are not known.
#[derive(Default)]
pub(super) struct Findings {
    /// Chunks found damaged, with a block of each.
    pub damaged: Vec<(ChunkId, u32)>,
    /// Damaged map pages were replaced. The extents that they named still count as taken.
    pub lost_pages: bool,
    /// A leak scan was not complete when the store stopped.
    pub unfinished_scan: bool,
    pub rebuilt_checksums: bool,
    /// Chunks with a large or direct write that is incomplete.
    pub torn: Vec<ChunkId>,
    /// A block of the delta log has lost one of its copies.
    pub damaged_deltas: bool,
    /// Partial extents may have a base that nobody else names.
    pub may_merge: bool,
    /// The caller needs an empty journal.
    pub must_drain: bool,
}

impl Findings {
    pub fn needs_leak_scan(&self) -> bool {
        self.lost_pages || self.unfinished_scan
    }

    /// Whether the first checkpoint must trim all records.
    pub fn needs_empty_journal(&self) -> bool {
        self.must_drain || self.needs_leak_scan() || !self.damaged.is_empty()
    }
}

#[derive(Default)]
pub(super) struct Recovery {
    root: Root,
    deltas: DeltaLoader,
    metadata: MetadataLoader,
    crcs: CrcLoader,
    replay: Replay,
    pub findings: Findings,
}

impl Recovery {
    pub fn add_record(
        &mut self,
        disk: &Disk,
        position: Position,
        meta: &[u8],
        payload: Buf,
        payload_at: u64,
    ) -> Result<(), StoreError> {
        let added = self.replay.add(disk.config.overlay_bytes, position, meta, payload, payload_at);
        added.map_err(|found| disk.corrupt(File::Journal, 0, "a chunk store record", found))
    }

    /// The journal has handed over all its records. Returns the root.
    pub fn journal_ready(&mut self, io: &mut dyn Io, disk: &mut Disk) -> Result<Root, StoreError> {
        let root = Root::decode(disk.journal.durable_checkpoint());
        self.root = root.map_err(|found| disk.corrupt(File::Journal, 0, "a checkpoint", found))?;
        // Pages written from now on must differ from those of an interrupted checkpoint, so its id is skipped.
        let announced = Root { begun: CheckpointId(self.root.begun.0 + 1), ..self.root };
        disk.journal.trim_with(io, Position(0), announced.encode());
        Ok(self.root)
    }

    pub fn superblock_written(&mut self, io: &mut dyn Io, disk: &mut Disk) {
        // Rewriting the mark at every start is harmless, and simpler than a special case.
        disk.write_mark(io, Op::Recovery(RecoveryOp::Mark));
    }

    /// Returns whether recovery is complete.
    pub fn on_disk(
        &mut self,
        parts: &mut Parts,
        op: RecoveryOp,
        result: io::Result<Buf>,
    ) -> Result<bool, StoreError> {
        let has_crcs = match op {
            RecoveryOp::Mark => {
                result.map_err(|source| StoreError::Io { file: mark_path(&parts.disk.config), source })?;
                parts.disk.sync(parts.io, File::Data, Op::Recovery(RecoveryOp::SyncData));
                false
            }
            RecoveryOp::SyncData => {
                result.map_err(|source| parts.disk.io_error(File::Data, source))?;
                parts.disk.read(
                    parts.io,
                    PageKind::Checksums,
                    0,
                    BLOCK_BYTES,
                    Op::Recovery(RecoveryOp::Witness),
                );
                false
            }
            RecoveryOp::Witness => {
                self.check_witness(parts.disk, result.ok().and_then(|bytes| Witness::decode(&bytes)))?;
                self.deltas.start(parts, self.root) && self.load_pages(parts)?
            }
            RecoveryOp::Deltas => self.deltas.on_read(parts, result)? && self.load_pages(parts)?,
            RecoveryOp::Pages(kind, first) => {
                let data = result.map_err(|source| parts.disk.io_error(kind, source))?;
                self.metadata.on_read(parts, &mut self.crcs, kind, first, &data)? && self.crcs.start(parts)?
            }
            RecoveryOp::Checksums(first) => self.crcs.on_checksums(parts, first, result.ok())?,
            RecoveryOp::MapCrc(page) => {
                let bytes = result.map_err(|source| parts.disk.io_error(PageKind::Map, source))?;
                self.findings.rebuilt_checksums = true;
                self.crcs.on_map_page(parts, page, &bytes)?
            }
            RecoveryOp::LargeWrite(check) => {
                return self.replay.on_checked(parts, &mut self.findings, check, result);
            }
        };
        Ok(has_crcs && self.replay.start(parts, &mut self.findings)?)
    }

    /// The delta log is loaded. Returns whether the CRCs of the map pages are too.
    fn load_pages(&mut self, parts: &mut Parts) -> Result<bool, StoreError> {
        self.findings.damaged_deltas = parts.chunks.deltas.is_damaged();
        let logged = std::mem::take(&mut self.deltas.logged);
        Ok(self.metadata.start(parts, self.root, logged)? && self.crcs.start(parts)?)
    }

    /// A map page that the replay waits for is in memory. Returns whether recovery is complete.
    pub fn page_done(&mut self, parts: &mut Parts) -> Result<bool, StoreError> {
        self.replay.page_done(parts, &mut self.findings)
    }

    fn check_witness(&mut self, disk: &Disk, witness: Option<Witness>) -> Result<(), StoreError> {
        let Witness { committed, may_leak, may_merge } = witness.unwrap_or_default();
        if committed > self.root.committed {
            let expected = format!("checkpoint {}, which the other files have", committed.0);
            let found = format!("checkpoint {}: this is an old copy of the journal", self.root.committed.0);
            return Err(disk.corrupt(File::Journal, 0, expected, found));
        }
        (self.findings.unfinished_scan, self.findings.may_merge) = (may_leak, may_merge);
        Ok(())
    }
}
