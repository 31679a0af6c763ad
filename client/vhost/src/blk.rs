//! The virtio block device (virtio 1.2, section 5.2): its features, its configuration space and its requests.

use crate::memory::{GuestMemory, Segment};
use crate::virtqueue::Chain;
use shards::{BLOCK_BYTES, Buf, BufMut};
use std::sync::atomic::{AtomicU64, Ordering};

pub const SECTOR_BYTES: u64 = 512;
pub(crate) const SERIAL_BYTES: usize = 20;
/// Type, a reserved word, and the first sector.
pub const HEADER_BYTES: usize = 16;
/// The data of a discard or write-zeroes request: first sector, number of sectors, flags.
pub(crate) const RANGE_BYTES: usize = 16;

pub(crate) const T_IN: u32 = 0;
pub const T_OUT: u32 = 1;
pub(crate) const T_FLUSH: u32 = 4;
pub(crate) const T_GET_ID: u32 = 8;
pub const T_DISCARD: u32 = 11;
pub const T_WRITE_ZEROES: u32 = 13;

pub const S_OK: u8 = 0;
pub const S_IOERR: u8 = 1;
pub const S_UNSUPP: u8 = 2;

const F_SIZE_MAX: u64 = 1 << 1;
const F_SEG_MAX: u64 = 1 << 2;
pub(crate) const F_RO: u64 = 1 << 5;
const F_BLK_SIZE: u64 = 1 << 6;
const F_FLUSH: u64 = 1 << 9;
const F_TOPOLOGY: u64 = 1 << 10;
const F_CONFIG_WCE: u64 = 1 << 11;
const F_MQ: u64 = 1 << 12;
const F_DISCARD: u64 = 1 << 13;
const F_WRITE_ZEROES: u64 = 1 << 14;
const F_INDIRECT_DESC: u64 = 1 << 28;
pub(crate) const F_EVENT_IDX: u64 = 1 << 29;
const F_VERSION_1: u64 = 1 << 32;

/// With header and status, a request fits QEMU's default queue of 128 descriptors.
const MAX_SEGMENTS: u32 = 126;
const MAX_SEGMENT_BYTES: u32 = 256 << 10;
/// The longest part of a read or write. A driver that keeps to the two limits above needs only one; UEFI firmware does
/// not negotiate them.
pub const MAX_TRANSFER_BYTES: u64 = 32 << 20;
const MAX_ZERO_SECTORS: u32 = 1 << 21;
const RANGE_F_UNMAP: u32 = 1;

const CONFIG_BYTES: usize = 256;
/// Where the configuration space begins for Firecracker and Cloud Hypervisor, as in virtio-mmio. For QEMU it begins at 0.
const CONFIG_MMIO_BASE: u32 = 0x100;
/// The offset of the only field that a guest may write: whether it sends flushes.
pub(crate) const CONFIG_WRITEBACK: usize = 32;

/// What all queues know about the disk.
pub(crate) struct Disk {
    /// Changes only with a resize, so the lanes share its cache line without contention.
    pub size_bytes: AtomicU64,
    pub read_only: bool,
    pub serial: [u8; SERIAL_BYTES],
    pub queues: u16,
}

#[derive(Debug)]
pub(crate) enum Request {
    Transfer(Transfer),
    Zero {
        offset: u64,
        len: u64,
        may_unmap: bool,
    },
    GetId,
    /// A request without data, or a flush: completed writes are durable already.
    Nothing,
}

/// A read or write. Its parts go to the storage one after the other, which bounds the memory that it takes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Transfer {
    pub is_read: bool,
    offset: u64,
    len: u32,
    /// The bytes before the current part.
    done_bytes: u32,
}

impl Transfer {
    /// The offset in the disk and the length of the current part.
    pub fn part(&self) -> (u64, usize) {
        let len = u64::from(self.len - self.done_bytes).min(MAX_TRANSFER_BYTES);
        (self.offset + u64::from(self.done_bytes), len as usize)
    }

    /// `None` after the last part.
    pub fn advance(self) -> Option<Transfer> {
        let done_bytes = self.done_bytes + self.part().1 as u32;
        (done_bytes < self.len).then_some(Transfer { done_bytes, ..self })
    }

    /// Copies the current part of a write, so that its checksum and what is stored agree even if the guest changes the
    /// buffer meanwhile.
    #[inline(always)]
    pub fn payload(&self, memory: &GuestMemory, readable: &[Segment]) -> Option<Buf> {
        let mut data = BufMut::scratch(self.part().1);
        gather(memory, readable, HEADER_BYTES + self.done_bytes as usize, &mut data)?;
        Some(data.freeze())
    }
}

/// The place in the configuration space that a frontend means by `offset`.
pub(crate) fn config_offset(offset: u32) -> usize {
    offset.checked_sub(CONFIG_MMIO_BASE).unwrap_or(offset) as usize
}

/// The status for the guest, and the reason for the log.
pub(crate) type Refusal = (u8, &'static str);

impl Disk {
    pub fn sectors(&self) -> u64 {
        self.size_bytes.load(Ordering::Acquire) / SECTOR_BYTES
    }

    pub fn features(&self) -> u64 {
        let access = if self.read_only { F_RO } else { F_DISCARD | F_WRITE_ZEROES };
        let geometry = F_SIZE_MAX | F_SEG_MAX | F_BLK_SIZE | F_TOPOLOGY;
        access | geometry | F_FLUSH | F_CONFIG_WCE | F_MQ | F_INDIRECT_DESC | F_EVENT_IDX | F_VERSION_1
    }

    pub fn config(&self, sectors: u64, writeback: u8) -> [u8; CONFIG_BYTES] {
        let block_sectors = BLOCK_BYTES as u32 / SECTOR_BYTES as u32;
        let fields: [(usize, &[u8]); 14] = [
            (0, &sectors.to_le_bytes()),                 // capacity
            (8, &MAX_SEGMENT_BYTES.to_le_bytes()),       // size_max
            (12, &MAX_SEGMENTS.to_le_bytes()),           // seg_max
            (20, &(SECTOR_BYTES as u32).to_le_bytes()),  // blk_size
            (24, &[block_sectors.ilog2() as u8]),        // physical_block_exp
            (26, &(block_sectors as u16).to_le_bytes()), // min_io_size
            (CONFIG_WRITEBACK, &[writeback]),
            (34, &self.queues.to_le_bytes()),      // num_queues
            (36, &MAX_ZERO_SECTORS.to_le_bytes()), // max_discard_sectors
            (40, &[1]),                            // max_discard_seg
            (44, &block_sectors.to_le_bytes()),    // discard_sector_alignment
            (48, &MAX_ZERO_SECTORS.to_le_bytes()), // max_write_zeroes_sectors
            (52, &[1]),                            // max_write_zeroes_seg
            (56, &[1]),                            // write_zeroes_may_unmap
        ];
        let mut config = [0; CONFIG_BYTES];
        fields.iter().for_each(|(at, bytes)| config[*at..at + bytes.len()].copy_from_slice(bytes));
        config
    }

    /// Checks a request. `chain` is without the status byte.
    #[inline(always)]
    pub fn request(&self, memory: &GuestMemory, chain: &Chain) -> Result<Request, Refusal> {
        let readable = &chain.readable;
        let header = words(memory, readable, 0).ok_or((S_IOERR, "the header is too short"))?;
        let (kind, sector) = (header as u32, (header >> 64) as u64);
        let data_in = chain.readable_bytes - HEADER_BYTES as u64;
        let data_out = chain.writable_bytes;
        match kind {
            T_OUT | T_DISCARD | T_WRITE_ZEROES if self.read_only => Err((S_IOERR, "the disk is read-only")),
            T_IN if data_in > 0 => Err((S_IOERR, "a read has a readable buffer")),
            T_OUT if data_out > 0 => Err((S_IOERR, "a write has a writable buffer")),
            T_IN | T_OUT => {
                // Virtio allows no longer chain: the used ring could not tell its length.
                let len =
                    u32::try_from(data_in + data_out).map_err(|_| (S_IOERR, "the data has 4 GiB or more"))?;
                if u64::from(len) % SECTOR_BYTES != 0 {
                    return Err((S_IOERR, "the data is not whole sectors"));
                }
                let offset = self.offset_of(sector, u64::from(len) / SECTOR_BYTES)?;
                let transfer = Transfer { is_read: kind == T_IN, offset, len, done_bytes: 0 };
                Ok(if len == 0 { Request::Nothing } else { Request::Transfer(transfer) })
            }
            T_DISCARD | T_WRITE_ZEROES => {
                let range =
                    words(memory, readable, HEADER_BYTES).ok_or((S_IOERR, "the range is too short"))?;
                let (sector, sectors, flags) = (range as u64, (range >> 64) as u32, (range >> 96) as u32);
                let allowed = if kind == T_WRITE_ZEROES { RANGE_F_UNMAP } else { 0 };
                if data_in != RANGE_BYTES as u64 || flags & !allowed != 0 {
                    return Err((S_UNSUPP, "several ranges, or unknown flags"));
                }
                if sectors > MAX_ZERO_SECTORS {
                    return Err((S_IOERR, "the range is too long"));
                }
                let (offset, len) =
                    (self.offset_of(sector, sectors.into())?, u64::from(sectors) * SECTOR_BYTES);
                let may_unmap = kind == T_DISCARD || flags & RANGE_F_UNMAP != 0;
                Ok(if len == 0 { Request::Nothing } else { Request::Zero { offset, len, may_unmap } })
            }
            T_FLUSH => Ok(Request::Nothing),
            T_GET_ID => Ok(Request::GetId),
            _ => Err((S_UNSUPP, "the type of request is unknown")),
        }
    }

    fn offset_of(&self, sector: u64, sectors: u64) -> Result<u64, Refusal> {
        match sector.checked_add(sectors) {
            Some(end) if end <= self.sectors() => Ok(sector * SECTOR_BYTES),
            _ => Err((S_IOERR, "the request is beyond the end of the disk")),
        }
    }
}

/// The 16 bytes at `skip`, as one number.
#[inline(always)]
fn words(memory: &GuestMemory, segments: &[Segment], skip: usize) -> Option<u128> {
    if skip == 0
        && let Some(first) = segments.first().filter(|first| first.len >= 16)
    {
        return memory.read_u128(first.address);
    }
    let mut bytes = [0; 16];
    gather(memory, segments, skip, &mut bytes).map(|()| u128::from_le_bytes(bytes))
}

/// Fills `into` from the bytes of `segments` behind `skip`. A driver may cut a request into buffers anywhere.
#[inline(always)]
fn gather(memory: &GuestMemory, segments: &[Segment], mut skip: usize, mut into: &mut [u8]) -> Option<()> {
    for segment in segments {
        let len = segment.len as usize;
        if skip >= len {
            skip -= len;
            continue;
        }
        let address = segment.address.checked_add(skip as u64)?;
        if into.len() <= len - skip {
            return memory.read(address, into);
        }
        memory.read(address, into.split_off_mut(..len - skip)?)?;
        skip = 0;
    }
    None
}
