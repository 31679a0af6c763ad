//! Messages between the processes of a cluster: encoding and decoding. The only I/O is that of the node's key file.
//!
//! - [`frame`]: the 64-byte header of every message;
//! - [`data`]: the data path (client, primary, secondaries), in fixed layouts;
//! - [`mds_api`], [`cs_api`]: requests to the metadata service, in rkyv;
//! - [`hello`], [`auth`]: version negotiation and mutual authentication; [`join`]: how a node joins a cluster;
//! - [`rights`]: what a node may do; [`token`]: what admits a node with limited rights;
//! - [`level`]: feature levels, and the identity of a cluster; [`recovery`]: backups, and recovery from a disaster;
//! - [`archive`]: the copies of the metadata on the chunk servers;
//! - [`identity`]: version and clock of a server; [`tries`]: limits how often passwords may be tried.

#[macro_use]
mod codec;
pub mod archive;
pub mod ask;
pub mod attribute;
pub mod auth;
pub mod batch;
pub mod cache_file;
pub mod coding;
pub mod compare;
pub mod cs_api;
pub mod data;
pub mod dialer;
pub mod drive;
pub mod encryption;
pub mod extents;
pub mod frame;
pub mod hello;
pub mod identity;
pub mod ids;
pub mod join;
pub mod legacy;
pub mod level;
pub mod license;
pub mod master_route;
pub mod mds_api;
pub mod name;
pub mod progress;
pub mod property;
pub mod recovery;
pub mod relay;
pub mod rights;
pub mod schedule;
pub mod space;
pub mod status;
pub mod time_slice;
pub mod token;
pub mod trace;
pub mod tries;
pub mod usage;

pub use data::{BlockCrc, BlockCrcs, DataMeta, Grant, Prepared, Replica, Role, TailEntry};
pub use frame::{Frame, FrameError, Head, Kind, flags, framing};
pub use ids::*;
pub use level::{ClusterId, ClusterInfo, Feature, FeatureLevel};
pub use rkyv;
pub use status::Status;
pub use trace::{RequestTrace, TraceId, Work};

/// Block size of the whole system, bytes.
pub use base::{BLOCK_BYTES, crc, crc_of};
/// Default chunk size, bytes.
pub const DEFAULT_CHUNK_BYTES: u32 = 64 << 20;
/// Default of `net.silence.timeout`: a chunk server that owes an answer and is silent for longer has failed.
pub const SILENCE_TIMEOUT: std::time::Duration = std::time::Duration::from_millis(1500);
/// Largest payload of one data request, bytes.
pub const MAX_IO_BYTES: usize = 1 << 20;

#[cfg(test)]
mod tests;
