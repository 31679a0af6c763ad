//! Files of the cluster as block devices for qemu and others: the NBD protocol, without FUSE in the path.
//!
//! | file | subject |
//! |---|---|
//! | [`protocol`] | the protocol: bytes in, bytes and requests out; no socket |
//! | [`server`] | the export; negotiation, on the caller's thread |
//! | `connection`, `intake` | requests and replies, on a data lane, through a [`crate::Volume`] |
//! | `bitmap`, `resize` | dirty bitmaps; growing an export while it is served |
//! | [`remote`] | the other side: a client of any NBD server |
//!
//! Writes are answered when they are durable on all in-sync replicas. So a flush has nothing to do, FUA changes nothing,
//! and several connections to one export are safe. TRIM frees space, and so does WRITE_ZEROES without NO_HOLE.

mod bitmap;
mod connection;
mod intake;
pub mod protocol;
pub mod remote;
mod replies;
mod resize;
pub mod server;

pub use resize::resize;
pub use server::{Access, Export, serve, serve_fenced, serve_kept, serve_with};
