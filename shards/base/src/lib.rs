//! Buffers, and the interface between state machines and their drivers. This crate makes no system calls.
//!
//! Read [`node`] first: it defines how all code above this crate does I/O.

#![allow(unsafe_code)]

pub mod arena;
pub mod assertions;
pub mod batch;
mod buf;
pub mod count;
pub mod cow;
mod crc;
pub mod fields;
pub mod gf256;
mod in_place;
pub mod mutant;
pub mod node;
pub mod numbers;
mod plural;
mod prefetch;

pub use buf::{BLOCK_BYTES, Buf, BufMut, is_zero, share_free_buffers, use_arena, use_arena_for_blocks};
pub use bytes::Bytes;
pub use crc::{crc, crc_of};
pub use in_place::PushInPlace;
pub use node::{
    BodyLength, Channel, ConnId, Durability, Event, FileHandle, Framing, HEAD_BYTES, Io, MARKER_FIRST_BYTE,
    Node, OpId, OpenHow, RawFrame, Segments, TLS_FIRST_BYTE, TimerId, Timestamp,
};
pub use plural::{plural, plural_as};
pub use prefetch::prefetch;
