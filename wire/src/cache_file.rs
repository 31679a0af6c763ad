//! Tells the read cache of a mount from that of a chunk server, so that neither overwrites the other's file.
//!
//! In release 0.1 both begin with [`SHARED_MAGIC`] and version 1. Their first pages still differ:
//!
//! | bytes | superblock of a mount | table page of a chunk server |
//! |---|---|---|
//! | 40..48 | 0 or 1 | number of slots, above 1 |
//! | 48..52 | number of slots; 0 until the first superblock is written | 0 |

use base::fields::{crc_without, u32_at, u64_at};

/// The magic of a mount's cache, and of a chunk server's of release 0.1.
pub const SHARED_MAGIC: [u8; 8] = *b"PSRCACHE";
/// The magic of a chunk server's cache.
pub const CHUNK_SERVER_MAGIC: [u8; 8] = *b"PSCSCACH";

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum CacheOwner {
    Mount,
    ChunkServer,
}

/// Whose cache the file is that begins with `head`. `None`: it is empty, damaged, or no cache.
pub fn owner(head: &[u8]) -> Option<CacheOwner> {
    let page = head.get(..crate::BLOCK_BYTES)?;
    if page[..8] == CHUNK_SERVER_MAGIC {
        return Some(CacheOwner::ChunkServer);
    }
    if page[..8] != SHARED_MAGIC {
        return None;
    }
    // A mount writes the magic alone when it creates the file.
    if base::is_zero(&page[8..]) {
        return Some(CacheOwner::Mount);
    }
    // Damage must not make either lose its own cache for good.
    if u32_at(page, 12) != crc_without(page, 12) {
        return None;
    }
    let is_table = u64_at(page, 40) > 1 && u32_at(page, 48) == 0;
    Some(if is_table { CacheOwner::ChunkServer } else { CacheOwner::Mount })
}
