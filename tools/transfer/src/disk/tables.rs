//! Finds how long a qcow2 file or a sparse VMDK file must be, from the tables that map its clusters. QEMU reads zeros behind the
//! end of a file, and `qemu-img check` passes one that ends within its last cluster, since a sound image may do so too.

use super::header::{QCOW2_HAS_DATA_FILE, QCOW2_MAGIC, SECTOR, VMDK_MAGIC};
use std::io::{self, Read, Seek, SeekFrom};

/// The fields of both formats that are needed here lie in so many bytes.
const HEADER_BYTES: usize = 80;

const QCOW2_HAS_SUBCLUSTERS: u64 = 1 << 4;
const QCOW2_OFFSET: u64 = 0x00ff_ffff_ffff_fe00;
const QCOW2_IS_COMPRESSED: u64 = 1 << 62;
const QCOW2_IS_ZERO: u64 = 1;
const QCOW2_SUBCLUSTERS: u64 = 32;
const VMDK_IS_COMPRESSED: u64 = 1 << 16;
/// Smaller entries of a grain table stand for a grain that is absent, or zeros.
const VMDK_FIRST_GRAIN: u64 = 2;

/// The end of the last table or data that the guest's view of an image needs. It is 0 for a file without such tables, and for a
/// compressed VMDK, whose grains have checksums.
pub fn needed_bytes(mut file: impl Read + Seek) -> io::Result<u64> {
    let mut header = Vec::new();
    file.by_ref().take(HEADER_BYTES as u64).read_to_end(&mut header)?;
    header.resize(HEADER_BYTES, 0);
    let mut walk = Walk { file, needed_bytes: 0 };
    if header.starts_with(QCOW2_MAGIC) {
        walk.qcow2(&header)?;
    } else if header.starts_with(VMDK_MAGIC) {
        walk.vmdk(&header)?;
    }
    Ok(walk.needed_bytes)
}

struct Walk<F> {
    file: F,
    needed_bytes: u64,
}

impl<F: Read + Seek> Walk<F> {
    fn need(&mut self, start: u64, length: u64) {
        self.needed_bytes = self.needed_bytes.max(start.saturating_add(length));
    }

    /// As much of a table as the file has.
    fn table(&mut self, start: u64, length: u64) -> io::Result<Vec<u8>> {
        self.need(start, length);
        self.file.seek(SeekFrom::Start(start))?;
        let mut table = Vec::new();
        self.file.by_ref().take(length).read_to_end(&mut table)?;
        Ok(table)
    }

    fn qcow2(&mut self, header: &[u8]) -> io::Result<()> {
        let field = |at: usize, length: usize| header[at..at + length].iter().fold(0, push_byte);
        let cluster_bits = field(20, 4);
        if !(9..=21).contains(&cluster_bits) {
            return Err(io::ErrorKind::InvalidData.into());
        }
        let cluster_bytes = 1u64 << cluster_bits;
        let size_bytes = field(24, 8);
        let features = if field(4, 4) >= 3 { field(72, 8) } else { 0 };
        let words_in_entry = if features & QCOW2_HAS_SUBCLUSTERS == 0 { 1 } else { 2 };
        let entries_in_l2 = cluster_bytes / 8 / words_in_entry as u64;
        let offset_bits = 70 - cluster_bits;
        let l1 = self.table(field(40, 8), field(36, 4) * 8)?;
        for (nth, entry) in (0..).zip(l1.as_chunks::<8>().0) {
            let l2_start = u64::from_be_bytes(*entry) & QCOW2_OFFSET;
            if l2_start == 0 {
                continue;
            }
            let l2 = self.table(l2_start, cluster_bytes)?;
            if features & QCOW2_HAS_DATA_FILE != 0 {
                continue;
            }
            for (cluster, words) in
                (nth * entries_in_l2..).zip(l2.as_chunks::<8>().0.chunks_exact(words_in_entry))
            {
                let entry = u64::from_be_bytes(words[0]);
                if entry & QCOW2_IS_COMPRESSED != 0 {
                    // The entry tells only in which sector the data ends.
                    let start = entry & ((1 << offset_bits) - 1);
                    let further_sectors = (entry & (QCOW2_IS_COMPRESSED - 1)) >> offset_bits;
                    self.need((start / SECTOR + further_sectors) * SECTOR, 1);
                    continue;
                }
                let stored_bytes = match words.get(1).map(|bitmap| u64::from_be_bytes(*bitmap) as u32) {
                    Some(stored) => {
                        u64::from(u32::BITS - stored.leading_zeros()) * cluster_bytes / QCOW2_SUBCLUSTERS
                    }
                    None if entry & QCOW2_IS_ZERO != 0 => 0,
                    None => cluster_bytes,
                };
                let length =
                    stored_bytes.min(size_bytes.saturating_sub(cluster.saturating_mul(cluster_bytes)));
                if entry & QCOW2_OFFSET != 0 && length > 0 {
                    self.need(entry & QCOW2_OFFSET, length);
                }
            }
        }
        Ok(())
    }

    /// The header and the tables count in sectors.
    fn vmdk(&mut self, header: &[u8]) -> io::Result<()> {
        let field = |at: usize, length: usize| header[at..at + length].iter().rev().fold(0, push_byte);
        let capacity = field(12, 8);
        let grain = field(20, 8);
        let entries_in_table = field(44, 4);
        let directory_start = field(56, 8);
        // A stream has the place of its directory in a footer, which QEMU demands.
        if field(8, 4) & VMDK_IS_COMPRESSED != 0 || directory_start == u64::MAX {
            return Ok(());
        }
        let covered = grain.checked_mul(entries_in_table).filter(|covered| *covered > 0);
        let covered = covered.ok_or(io::ErrorKind::InvalidData)?;
        let directory_bytes = capacity.div_ceil(covered).saturating_mul(4);
        let directory = self.table(directory_start.saturating_mul(SECTOR), directory_bytes)?;
        let sector_in = |entry: &[u8; 4]| u64::from(u32::from_le_bytes(*entry));
        for (nth, table_start) in (0..).zip(directory.as_chunks().0.iter().map(sector_in)) {
            if table_start == 0 {
                continue;
            }
            let table = self.table(table_start * SECTOR, entries_in_table * 4)?;
            let mut left = capacity - nth * covered;
            for start in table.as_chunks().0.iter().map(sector_in) {
                if start >= VMDK_FIRST_GRAIN && left > 0 {
                    self.need(start * SECTOR, grain.min(left).saturating_mul(SECTOR));
                }
                left = left.saturating_sub(grain);
            }
        }
        Ok(())
    }
}

fn push_byte(number: u64, byte: &u8) -> u64 {
    number << 8 | u64::from(*byte)
}
