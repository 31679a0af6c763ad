//! What only the streams of earlier releases need.

/// Up to release 0.9, a stream without clones and key records has this version. Its records are the same.
pub const STREAM_VERSION: u32 = 1;

pub fn stream_allows_clones(version: u32) -> bool {
    version != STREAM_VERSION
}
