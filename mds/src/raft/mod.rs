//! Raft and its storage. The `raft` and `protobuf` crates are used nowhere else.
//!
//! - `consensus`: elections and replication, without I/O; `codec`: raft's messages as bytes;
//! - `log`: the entries in memory and their records; `log_file`: the journal that holds the records;
//! - [`snapshot`]: the format of a snapshot; `snapshot_store`: its files; `transfer`: its way to another server.

pub(crate) mod codec;
pub(crate) mod consensus;
pub(crate) mod log;
pub(crate) mod log_file;
mod logger;
pub mod snapshot;
pub(crate) mod snapshot_store;
pub(crate) mod transfer;

pub(crate) use raft::eraftpb::{ConfChangeType, Entry, EntryType, Message, MessageType, Snapshot};
