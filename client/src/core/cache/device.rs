//! The cache file: moves bytes to and from it, as [`ReadCache`] decides.
//!
//! Life cycle: the table is loaded, the cluster's identity is requested, the table is marked as invalid on the device,
//! and only then is the cache used. When the client ends in good order, the table is written and marked as valid.
//! Failures of the cache file turn hits into misses, or the cache off; they never reach a program.

use super::format::{ClusterIdentity, Geometry, PAGE_BYTES, Superblock, decode_table, encode_table};
use super::{BLOCK_BYTES, Piece, ReadCache};
use crate::call::{CacheState, CacheStats};
use crate::config::CacheConfig;
use crate::core::requests::RequestId;
use crate::core::transfers::{Pieces, join};
use crate::error::{ClientError, Result};
use shards::{Buf, Durability, FileHandle, Io, OpId, OpenHow, Timestamp};
use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;
use wire::cache_file::{self, CacheOwner};
use wire::data::{block_crcs, first_mismatch};
use wire::{FileId, LeaseId};

/// Disk operations of the cache carry this in their top byte.
const OP_SPACE: u64 = 0x07 << 56;
const LARGEST_IO_BYTES: usize = 1 << 20;
/// After this many errors the device is not used any more.
const MAX_IO_ERRORS: u64 = 8;
/// Most blocks that wait to be stored. Without a limit a device that hangs would fill the memory.
const MAX_UNSTORED: usize = 64;
/// What the device has not answered by then is read from the cluster.
const LONGEST_READ: Duration = Duration::from_secs(1);

enum Phase {
    Loading { head: Vec<u8> },
    Identifying { found: Option<(Superblock, Vec<u8>)> },
    Invalidating,
    Active,
    Saving { writes_left: usize },
    Saved,
    Off,
}

enum Op {
    Load,
    Invalidate,
    Read { request: RequestId, piece: usize },
    Fill { slot: u32 },
    SaveTable,
    SaveSync,
    SaveHead,
}

/// A read that the cache answers.
struct DeviceRead {
    since: Timestamp,
    pieces: Vec<Piece>,
    bytes: Vec<Option<Buf>>,
    left: usize,
}

/// The read cache, if the client has one.
pub struct Cache(Option<Box<Device>>);

pub struct Device {
    config: CacheConfig,
    geometry: Geometry,
    handle: FileHandle,
    phase: Phase,
    cache: ReadCache,
    cluster: ClusterIdentity,
    generation: u64,
    ops: BTreeMap<u64, Op>,
    last_op: u64,
    reads: BTreeMap<RequestId, DeviceRead>,
    /// The request that waits until the table is loaded.
    loader: Option<RequestId>,
    /// Requests that wait until the cache is in use, or off.
    waiting: Vec<RequestId>,
    /// Requests whose waits have ended.
    woken: Vec<RequestId>,
    io_errors: u64,
    /// It has not answered a read in time, and gets no others until it answers something.
    hangs: bool,
}

impl Cache {
    pub fn new(config: Option<CacheConfig>) -> Cache {
        Cache(config.and_then(Device::new).map(Box::new))
    }

    pub fn device(&mut self) -> Option<&mut Device> {
        self.0.as_deref_mut()
    }

    pub fn exists(&self) -> bool {
        self.0.is_some()
    }

    pub fn may_answer(&self) -> bool {
        self.0.as_ref().is_some_and(|device| matches!(device.phase, Phase::Active) && !device.hangs)
    }

    pub fn stats(&self) -> Option<CacheStats> {
        self.0.as_ref().map(|device| device.stats())
    }

    /// A lease was granted for a file that had the version `before`, and has `now` from now on.
    pub fn granted(&mut self, file: FileId, before: LeaseId, now: LeaseId, lease: LeaseId) {
        self.device().into_iter().for_each(|device| device.cache.granted(file, before, now, lease));
    }

    pub fn lost(&mut self, file: FileId) {
        self.device().into_iter().for_each(|device| device.cache.lost(file));
    }

    pub fn closed(&mut self, file: FileId) {
        self.device().into_iter().for_each(|device| device.cache.closed(file));
    }

    /// The result must be passed to [`Cache::change_ended`].
    #[must_use]
    pub fn change_begins(&mut self, file: FileId, bytes: Range<u64>) -> Option<u64> {
        self.device().map(|device| device.cache.change_begins(file, bytes))
    }

    pub fn change_ended(&mut self, file: FileId, change: Option<u64>, is_certain: bool) {
        if let Some((device, change)) = self.device().zip(change) {
            device.cache.change_ended(file, change, is_certain);
        }
    }

    /// True: `waiter` is woken when the cache is in use, or off.
    pub fn await_start(&mut self, waiter: RequestId) -> bool {
        let starting = self.device().filter(|device| !matches!(device.phase, Phase::Active | Phase::Off));
        starting.map(|device| device.waiting.push(waiter)).is_some()
    }

    /// Whether nothing is left to save. Begins to save if necessary.
    pub fn save(&mut self, io: &mut dyn Io) -> bool {
        let Some(device) = self.device() else { return true };
        if matches!(device.phase, Phase::Active) {
            device.save_table(io);
        }
        !matches!(device.phase, Phase::Saving { .. })
    }

    pub fn take_woken(&mut self) -> Vec<RequestId> {
        self.device().map_or_else(Vec::new, |device| std::mem::take(&mut device.woken))
    }
}

impl Device {
    fn new(config: CacheConfig) -> Option<Device> {
        let geometry = Geometry::of(config.bytes)?;
        Some(Device {
            geometry,
            handle: FileHandle(0),
            phase: Phase::Loading { head: Vec::new() },
            cache: ReadCache::new(geometry.slots, config.admit_at_uses),
            config,
            cluster: [0; 16],
            generation: 0,
            ops: BTreeMap::new(),
            last_op: 0,
            reads: BTreeMap::new(),
            loader: None,
            waiting: Vec::new(),
            woken: Vec::new(),
            io_errors: 0,
            hangs: false,
        })
    }

    fn op(&mut self, op: Op) -> OpId {
        self.last_op += 1;
        self.ops.insert(self.last_op, op);
        OpId(OP_SPACE | self.last_op)
    }

    fn stats(&self) -> CacheStats {
        CacheStats {
            state: match self.phase {
                Phase::Active => CacheState::Active,
                Phase::Off => CacheState::Off,
                Phase::Saving { .. } | Phase::Saved => CacheState::Ending,
                _ => CacheState::Starting,
            },
            file_bytes: self.config.bytes,
            block_bytes: BLOCK_BYTES,
            blocks: self.cache.slots().into(),
            used_blocks: self.cache.used_slots().into(),
            counts: self.cache.counts,
            io_errors: self.io_errors,
        }
    }

    /// Opens the file. `loader` is woken when its table is loaded, or the cache is off.
    pub fn open(&mut self, io: &mut dyn Io, loader: RequestId) {
        self.loader = Some(loader);
        match io.open(&self.config.path, OpenHow { create: true, direct: true, read_only: false }) {
            Ok(handle) => {
                self.handle = handle;
                self.load(io, &[]);
            }
            Err(error) => self.turn_off(&error.to_string()),
        }
    }

    fn load(&mut self, io: &mut dyn Io, data: &[u8]) {
        let Phase::Loading { head } = &mut self.phase else { return };
        head.extend_from_slice(data);
        let (at, all) = (head.len(), self.geometry.head_bytes());
        if at < all {
            let op = self.op(Op::Load);
            return io.read(self.handle, at as u64, (all - at).min(LARGEST_IO_BYTES), op);
        }
        if cache_file::owner(head) == Some(CacheOwner::ChunkServer) {
            return self.turn_off("the file is the read cache of a chunk server: specify another file");
        }
        let table = head.get(PAGE_BYTES..).unwrap_or_default().to_vec();
        self.phase =
            Phase::Identifying { found: Superblock::decode(head).map(|superblock| (superblock, table)) };
        self.woken.extend(self.loader.take());
    }

    pub fn is_off(&self) -> bool {
        matches!(self.phase, Phase::Off)
    }

    /// Takes over what the file holds if it is of this cluster, and marks its table as invalid before anything changes.
    pub fn activate(&mut self, io: &mut dyn Io, identity: ClusterIdentity) {
        let Phase::Identifying { found } = &mut self.phase else { return };
        let slots = self.geometry.slots;
        if let Some((superblock, table)) = found.take() {
            self.generation = superblock.generation;
            if superblock.table_is_valid && superblock.cluster == identity && superblock.slots == slots {
                self.cache.restore(decode_table(&table, superblock.generation, slots));
            }
        }
        (self.cluster, self.generation, self.phase) = (identity, self.generation + 1, Phase::Invalidating);
        self.write_superblock(io, false, Op::Invalidate);
    }

    fn write_superblock(&mut self, io: &mut dyn Io, table_is_valid: bool, op: Op) {
        let (cluster, generation, slots) = (self.cluster, self.generation, self.geometry.slots);
        let (superblock, op) = (Superblock { cluster, generation, table_is_valid, slots }, self.op(op));
        io.write(self.handle, 0, vec![superblock.encode()], Durability::Durable, op);
    }

    pub fn turn_off(&mut self, why: &str) {
        if !matches!(self.phase, Phase::Off | Phase::Saved) {
            tracing::error!(path = self.config.path, why, "read_cache_off");
            self.phase = Phase::Off;
            self.woken.extend(self.loader.take().into_iter().chain(self.waiting.drain(..)));
        }
    }

    /// Begins a read if the cache has all its blocks: `request` is woken for [`Device::end_read`]. Otherwise returns the
    /// blocks that are worth storing.
    pub fn begin_read(
        &mut self,
        io: &mut dyn Io,
        request: RequestId,
        file: FileId,
        bytes: Range<u64>,
    ) -> std::result::Result<(), Vec<u64>> {
        let Some(pieces) = self.cache.look_up(file, bytes.clone()) else {
            return Err(self.cache.note_use(file, bytes));
        };
        for (piece, at) in pieces.iter().enumerate() {
            let op = self.op(Op::Read { request, piece });
            io.read(self.handle, self.geometry.slot_at(at.slot) + at.from as u64, at.len, op);
        }
        let (since, left, bytes) = (io.now(), pieces.len(), vec![None; pieces.len()]);
        self.reads.insert(request, DeviceRead { since, pieces, bytes, left });
        Ok(())
    }

    /// The data, if it has come, is intact and is still current.
    pub fn end_read(&mut self, request: RequestId, may_answer: bool) -> Option<Buf> {
        let read = self.reads.remove(&request)?;
        let is_whole = |(piece, bytes): &(&Piece, &Option<Buf>)| {
            bytes.as_ref().is_some_and(|bytes| first_mismatch(bytes, &piece.sums).is_none())
        };
        let damaged =
            read.pieces.iter().zip(&read.bytes).find(|pair| !is_whole(pair)).map(|(piece, _)| piece);
        if !may_answer || damaged.is_some() || !self.cache.still_holds(&read.pieces) {
            self.cache.failed(damaged);
            return None;
        }
        self.cache.answered(&read.pieces);
        let (mut len, mut placed) = (0, Pieces::with_capacity(read.bytes.len()));
        for bytes in read.bytes.into_iter().flatten() {
            let at = len;
            len += bytes.len();
            placed.push((at, bytes));
        }
        Some(join(len, placed))
    }

    /// Gives up the reads that a hanging device has not answered. Late answers are dropped.
    pub fn tick(&mut self, now: Timestamp) {
        while let Some(oldest) =
            self.reads.first_entry().filter(|read| now.since(read.get().since) >= LONGEST_READ)
        {
            self.woken.push(oldest.remove_entry().0);
            if !std::mem::replace(&mut self.hangs, true) {
                tracing::warn!(path = self.config.path, "read_cache_hangs");
            }
            self.cache.failed(None);
        }
    }

    /// The number of the fill, if the block is to be fetched. [`Device::end_fill`] must follow.
    pub fn begin_fill(&mut self, file: FileId, block: u64) -> Option<u64> {
        let unstored = self.ops.values().filter(|op| matches!(op, Op::Fill { .. })).count();
        (unstored < MAX_UNSTORED).then(|| self.cache.fill_begins(file, block))?
    }

    pub fn end_fill(&mut self, io: &mut dyn Io, fill: u64, data: Option<Buf>) {
        let data = data.filter(|_| matches!(self.phase, Phase::Active));
        let sums = data.as_ref().map(|data| block_crcs(data).collect());
        let (Some(slot), Some(data)) = (self.cache.fill_ended(fill, sums), data) else { return };
        let data = if data.is_aligned() { data } else { Buf::from_slice(&data) };
        let op = self.op(Op::Fill { slot });
        io.write(self.handle, self.geometry.slot_at(slot), vec![data], Durability::Buffered, op);
    }

    fn save_table(&mut self, io: &mut dyn Io) {
        let table = encode_table(&self.cache.entries(), self.generation);
        self.phase = Phase::Saving { writes_left: table.len().div_ceil(LARGEST_IO_BYTES) };
        for at in (0..table.len()).step_by(LARGEST_IO_BYTES) {
            let (piece, op) =
                (table.slice(at..table.len().min(at + LARGEST_IO_BYTES)), self.op(Op::SaveTable));
            io.write(self.handle, (PAGE_BYTES + at) as u64, vec![piece], Durability::Buffered, op);
        }
    }

    /// Returns whether the completion was the cache's.
    pub fn on_disk(&mut self, io: &mut dyn Io, op: OpId, result: std::io::Result<Buf>) -> bool {
        let Some(op) = self.ops.remove(&(op.0 ^ OP_SPACE)) else { return false };
        self.hangs = false;
        if let Err(error) = &result {
            self.io_errors += 1;
            tracing::warn!(path = self.config.path, %error, "read_cache_io_error");
        }
        match (op, result, &mut self.phase) {
            (Op::Read { request, piece }, result, _) => {
                if let Some(read) = self.reads.get_mut(&request) {
                    (read.bytes[piece], read.left) = (result.ok(), read.left - 1);
                    self.woken.extend((read.left == 0).then_some(request));
                }
            }
            (Op::Fill { slot }, result, _) => self.cache.written(slot, result.is_ok()),
            (_, Err(error), _) => self.turn_off(&error.to_string()),
            (Op::Load, Ok(data), _) => self.load(io, &data),
            (Op::Invalidate, _, Phase::Invalidating) => {
                let (blocks, used) = (self.cache.slots(), self.cache.used_slots());
                tracing::info!(path = self.config.path, blocks, used, "read_cache_active");
                self.phase = Phase::Active;
                self.woken.append(&mut self.waiting);
            }
            (Op::SaveTable, _, Phase::Saving { writes_left }) => {
                *writes_left -= 1;
                if *writes_left == 0 {
                    // Also the blocks: what the table names must be there.
                    let op = self.op(Op::SaveSync);
                    io.sync(self.handle, op);
                }
            }
            (Op::SaveSync, _, Phase::Saving { .. }) => self.write_superblock(io, true, Op::SaveHead),
            (Op::SaveHead, _, Phase::Saving { .. }) => self.phase = Phase::Saved,
            _ => {} // The cache was turned off meanwhile.
        }
        if self.io_errors >= MAX_IO_ERRORS {
            self.turn_off("too many errors of the device");
        }
        true
    }
}

/// Checks whether a cache can have this size.
pub fn check_cache_size(bytes: u64) -> Result<()> {
    match Geometry::of(bytes) {
        Some(_) => Ok(()),
        None => Err(ClientError::Invalid("a read cache has at least 1 MB")),
    }
}
