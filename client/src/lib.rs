//! The file system client: everything between a program's read or write and the frames on the wire.
//!
//! - [`core::ClientCore`]: the control node (a [`shards::Node`]): session, leases, names, chunk maps;
//! - [`data`]: lanes, which move the data, and the front ends that run on their threads;
//! - [`Cluster`]: the library for programs, blocking and with callbacks, around a core on its own thread;
//! - [`changes`]: what differs between clones or snapshots, and the space that a file takes;
//! - [`Volume`]: a file as a block device;
//! - [`owner`]: how a guest keeps its disk through pauses, restarts and migrations;
//! - `fuse`: the mount on top of it;
//! - [`takeover_log`]: what the process of a mount leaves to its successor;
//! - [`adoption`]: the same for a process that serves volumes;
//! - [`nbd`]: files as block devices, for qemu;
//! - `mount_helper`: the arguments of mount(8) for a line of `/etc/fstab`;
//! - [`wait`]: which failures a request waits through, and how a server that waits is stopped;
//! - [`setup`]: finds a cluster and reads its key.
//!
//! Invariant of the whole crate: a write is reported done only when the primary of every chunk it touches has
//! acked it, which means it is durable on all in-sync replicas, and when the metadata servers have committed a size
//! that includes it. The exception is a write that asks for less ([`WriteHow::may_wait`]), as buffered ones of the mount do.
//!
//! docs/admin-guide/library.md shows a program, and says which names stay compatible. The other public names are for the
//! crates of this repository.

pub mod absent_writer;
pub mod adoption;
pub mod call;
pub mod changes;
mod checksums;
mod cluster;
mod config;
pub mod core;
pub mod data;
mod error;
mod fuse;
pub mod keys;
mod metrics;
mod mount_helper;
pub mod mount_program;
pub mod nbd;
pub mod owner;
mod posix;
pub mod setup;
mod snapshots;
pub mod takeover_log;
mod volume;
pub mod wait;

pub use self::core::ClientCore;
pub use call::{CacheState, CacheStats, Call, Done, FileMap, OpenFile, Stats, WriteHow};
pub use cluster::{Cluster, File};
pub use config::{CacheConfig, ClientConfig};
pub use data::{
    Completion, FrontEnd, LaneHandle, LaneSet, MAX_LANES, Outcome, Polling, Queue, Request, VolumeCounts,
};
pub use error::{ClientError, Result};
pub use fuse::check_fuse_device;
pub use metrics::figures;
pub use shards::Buf;
pub use volume::Volume;
