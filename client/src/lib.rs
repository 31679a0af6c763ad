//! The file system client: everything between a program's read or write and the frames on the wire.
//!
//! - [`core::ClientCore`]: the control node (a [`shards::Node`]): session, leases, names, chunk maps;
//! - [`data`]: lanes, which move the data, and the front ends that run on their threads;
//! - [`Cluster`]: the library for programs, blocking and with callbacks, around a core on its own thread;
//! - [`changes`]: what differs between clones or snapshots, and the space that a file takes;
//! - [`Volume`]: a file as a block device;
//! - [`owner`]: how a guest keeps its disk through pauses, restarts and migrations;
//! - [`fuse`]: the mount on top of it;
//! - [`takeover_log`]: what the process of a mount leaves to its successor;
//! - [`adoption`]: the same for a process that serves volumes;
//! - [`nbd`]: files as block devices, for qemu;
//! - [`mount_helper`]: the arguments of mount(8) for a line of `/etc/fstab`;
//! - [`wait`]: which failures a request waits through, and how a server that waits is stopped;
//! - [`setup`]: finds a cluster and reads its key.
//!
//! Invariant of the whole crate: a write is reported done only when the primary of every chunk it touches has
//! acked it, which means it is durable on all in-sync replicas, and when the metadata servers have committed a size
//! that includes it. The exception is a write that asks for less ([`WriteHow::may_wait`]), as buffered ones of the mount do.
//!
//! A program that stores something in cluster `pcs1` (docs/internals/client.md says what it needs):
//!
//! ```no_run
//! use client::{Cluster, setup};
//! use shards::Buf;
//!
//! # fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let cluster = Cluster::connect(setup::load(&setup::default_etc(), "pcs1")?)?;
//! let file = cluster.create("/greeting", 0o600, false)?;
//! file.write_at(0, Buf::from_slice(b"hello"))?;
//! assert_eq!(&file.read_at(0, 5)?[..], b"hello");
//! for chunk in file.map()?.chunks {
//!     println!("{chunk:?}"); // Its number and the servers that have it.
//! }
//! file.close()?;
//! cluster.close()?;
//! # Ok(())
//! # }
//! ```

pub mod absent_writer;
pub mod adoption;
pub mod call;
pub mod changes;
pub mod checksums;
pub mod cluster;
pub mod config;
pub mod core;
pub mod data;
pub mod error;
pub mod fuse;
pub mod keys;
mod metrics;
pub mod mount_helper;
pub mod mount_program;
pub mod nbd;
pub mod owner;
pub mod posix;
pub mod setup;
mod snapshots;
pub mod takeover_log;
pub mod volume;
pub mod wait;

pub use self::core::{CACHE_MAGIC, CacheCounts, ClientCore};
pub use call::{CacheState, CacheStats, Call, Done, FileMap, OpenFile, Stats, WriteHow};
pub use cluster::{Cluster, File};
pub use config::{CacheConfig, ClientConfig};
pub use data::{
    Completion, FrontEnd, LaneHandle, LaneSet, MAX_LANES, Outcome, Polling, Queue, Request, VolumeCounts,
};
pub use error::{ClientError, Result};
pub use metrics::figures;
pub use volume::Volume;
