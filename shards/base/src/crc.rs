//! CRC-32 (IEEE), the checksum of frames, blocks and stored headers.

use crc32fast::Hasher;
use std::sync::LazyLock;

/// A new hasher would test the processor's features again, several times for each frame.
static NEW: LazyLock<Hasher> = LazyLock::new(Hasher::new);

pub fn crc(bytes: &[u8]) -> u32 {
    crc_of(&[bytes])
}

/// The checksum of the concatenated parts.
#[inline]
pub fn crc_of(parts: &[&[u8]]) -> u32 {
    let mut hasher = NEW.clone();
    parts.iter().for_each(|part| hasher.update(part));
    hasher.finalize()
}
