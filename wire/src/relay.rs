//! How a client reaches a shard through another shard (docs/internals/reads.md, "A broken path").
//!
//! The client connects to the relay as [`Peer::Tool`], so that its own connection there stays, and sends
//! [`Kind::Relay`]. After [`Kind::Relayed`] the connection behaves like one to the target. If the target can't be
//! reached, or is lost later, the relay closes the connection.

use crate::hello::Peer;
use crate::{ChunkId, CsId, Frame, Kind, Status};
use rkyv::{Archive, Deserialize, Serialize};
use std::net::SocketAddr;

/// Metadata of [`Kind::Relay`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub struct Relay {
    pub cs: CsId,
    pub addr: SocketAddr,
    /// What the relay calls itself at the target: a [`Peer::Client`] of a new generation. So the target closes the
    /// client's older connections, direct or relayed, and no write that is stuck in one of them arrives late.
    pub client: Peer,
}

impl Relay {
    /// `chunk` has a replica at the target. For a client that is no administrator, the relay has the master confirm that.
    pub fn frame(&self, chunk: ChunkId) -> Frame {
        let mut frame = crate::hello::message(Kind::Relay, Status::Ok, self);
        frame.head.chunk = chunk;
        frame
    }
}
