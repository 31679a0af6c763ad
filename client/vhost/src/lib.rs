//! A file of the cluster as a virtio disk of a virtual machine, over the vhost-user protocol
//! (docs/internals/vhost-user.md).
//!
//! | module | subject | thread |
//! |---|---|---|
//! | `server` | the socket, one frontend at a time, resize | one for each connection |
//! | `session`, `message`, `drain` | the frontend's messages; starts and stops queues | the connection's |
//! | `transcript` | what the next server needs to continue the connection | the connection's |
//! | `guest` | tells the disk's keeper when the guest runs and migrates | the connection's |
//! | `worker`, `queue` | a running queue: requests in, completions out | a data lane |
//! | `virtqueue`, `blk`, `inflight`, `memory` | what lies in shared memory | a data lane |
//! | [`driver`] | the other side, for tests and benchmarks | the caller's |
//!
//! The guest is not trusted, nor are the files that hold its memory.
//! Whatever the guest can write is copied before it is checked or
//! used, and never asserted.

pub mod blk;
mod drain;
pub mod driver;
mod error;
#[cfg(any(test, feature = "fuzz"))]
pub mod fuzz;
mod guest;
mod inflight;
mod memory;
mod message;
mod queue;
mod server;
mod session;
mod transcript;
mod virtqueue;
mod worker;

pub use error::Error;
pub use server::{MAX_QUEUES, Server, resize};
