//! The production runtime: an event loop per core on io_uring, with disk, network, TLS and timers.
//!
//! [`ring`] runs the state machines that [`node`] defines. The other names here come from the crates below, so that a
//! program with the `client` library needs no further dependency.

#![allow(unsafe_code)]

pub mod blocking;
pub mod closer;
pub mod faults;
pub mod journald;
pub mod kept_connection;
mod log_thread;
pub mod posts;
pub mod predecessor;
pub mod ring;
pub mod service;
pub mod shared_frames;
pub mod shared_memory;
#[cfg(feature = "sim")]
pub mod sim_heap;
pub mod splice;
pub mod tls;

pub use ::host::{
    address_space, control, descriptors, device, fuse, input, machine as host, output, process, supervisor,
    tap, text,
};
pub use base::{
    BLOCK_BYTES, BodyLength, Buf, BufMut, Bytes, Channel, ConnId, Durability, Event, FileHandle, Framing,
    HEAD_BYTES, Io, Node, OpId, OpenHow, PushInPlace, RawFrame, Segments, TimerId, Timestamp, count, fields,
    is_zero, mutant, node, numbers, plural, plural_as, prefetch, share_free_buffers, slow_assert,
};
pub use journal;
#[cfg(feature = "sim")]
pub use sim;
