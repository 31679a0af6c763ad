//! Keeps the servers that a recovery has left behind from forming a second cluster, should they return.
//!
//! The recovered servers keep connecting to their addresses. A lost server learns from the handshake that the cluster's
//! identity has advanced, records that in its directory, and stops for good.

use crate::recovery::SUPERSEDED;
use crate::state::State;
use shards::service::REMOVED;
use shards::{Io, OpId};
use std::net::SocketAddr;
use wire::{MdsId, Status};

pub(super) const SUPERSEDED_OP: OpId = OpId(0x04 << 56 | 0x180);
/// After 30 days, lost servers learn it only if they or a chunk server make the connection.
const CALL_FOR_MS: u64 = 30 * 24 * 3_600_000;

/// The lost servers whose addresses no member has taken over.
pub(super) fn to_call(state: &State, now_ms: u64) -> impl Iterator<Item = (MdsId, SocketAddr)> + '_ {
    let is_free = |addr: &SocketAddr| state.cluster().mds_list().all(|(_, record)| record.raft_addr != *addr);
    let lost = state.recoveries().lost_mds().iter();
    lost.filter(move |(_, addr, since_ms)| now_ms < since_ms + CALL_FOR_MS && is_free(addr))
        .map(|(id, addr, _)| (*id, *addr))
}

#[derive(Default)]
pub(super) struct Fence {
    is_superseded: bool,
}

impl Fence {
    /// The server stops when [`SUPERSEDED_OP`] ends.
    pub fn supersede(&mut self, io: &mut dyn Io) {
        if !std::mem::replace(&mut self.is_superseded, true) {
            io.put_blob(SUPERSEDED, format!("{}\n", Status::Superseded.text()).into_bytes(), SUPERSEDED_OP);
        }
    }
}

pub fn last_words(me: MdsId) -> String {
    format!(
        "MDS#{me} {REMOVED}, whose metadata was recovered without it (recover-mds or restore-metadata): delete its \
         directory, and create a new server with add-mds"
    )
}
