//! CRC-32 (IEEE), the checksum of frames, blocks and stored headers.

#[cfg(target_arch = "x86_64")]
mod folding;

use crc32fast::Hasher;
use std::sync::LazyLock;

/// A new hasher would test the processor's features again, several times for each frame.
static NEW: LazyLock<Hasher> = LazyLock::new(Hasher::new);

#[inline(always)]
pub fn crc(bytes: &[u8]) -> u32 {
    if bytes.is_empty() {
        return 0;
    }
    #[cfg(target_arch = "x86_64")]
    if let Some(crc) = folding::crc(bytes) {
        return crc;
    }
    crc_of(&[bytes])
}

/// The checksum of the concatenated parts.
pub fn crc_of(parts: &[&[u8]]) -> u32 {
    let mut hasher = NEW.clone();
    parts.iter().for_each(|part| hasher.update(part));
    hasher.finalize()
}
