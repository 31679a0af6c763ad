//! Reads the fields of blocks and headers that have a fixed layout.

/// A little-endian number.
#[inline]
pub fn u16_at(bytes: &[u8], at: usize) -> u16 {
    u16::from_le_bytes(bytes[at..at + 2].try_into().expect("2 bytes"))
}

/// A little-endian number.
#[inline]
pub fn u32_at(bytes: &[u8], at: usize) -> u32 {
    u32::from_le_bytes(bytes[at..at + 4].try_into().expect("4 bytes"))
}

/// A little-endian number.
#[inline]
pub fn u64_at(bytes: &[u8], at: usize) -> u64 {
    u64::from_le_bytes(bytes[at..at + 8].try_into().expect("8 bytes"))
}

/// CRC-32, with the four bytes at `hole` replaced by zeros: there is room for the checksum itself.
pub fn crc_without(bytes: &[u8], hole: usize) -> u32 {
    crate::crc_of(&[&bytes[..hole], &[0; 4], &bytes[hole + 4..]])
}
