//! Keeps the servers that a recovery has left behind from forming a second cluster, should they return.
//!
//! The recovered servers keep connecting to their addresses. A lost server learns from the handshake that the cluster's
//! identity has advanced, records that in its directory, and stops for good.
//!
//! A server whose log lacks entries of the archive stops in the same way.

use crate::control::MdsControl;
use crate::recovery::{OUTDATED, SUPERSEDED};
use crate::state::State;
use shards::service::{OLD_COPY, REMOVED};
use shards::{Io, OpId};
use std::net::SocketAddr;
use wire::{MdsId, Status};

pub(super) const MARK_OP: OpId = OpId(0x04 << 56 | 0x180);
/// The status of the empty raft frame with which a master says that its log is outdated.
pub(super) const OUTDATED_STATUS: Status = Status::StaleHandle;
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
    /// Why the server stops when [`MARK_OP`] ends.
    last_words: Option<String>,
}

impl Fence {
    pub fn supersede(&mut self, me: MdsId, io: &mut dyn Io) {
        self.mark(SUPERSEDED, Status::Superseded.text(), last_words(me), io);
    }

    pub fn mark_outdated(&mut self, reason: &str, control: &MdsControl, io: &mut dyn Io) {
        self.mark(OUTDATED, reason, outdated_words(reason, control), io);
    }

    fn mark(&mut self, file: &str, reason: &str, last_words: String, io: &mut dyn Io) {
        if self.last_words.is_none() {
            self.last_words = Some(last_words);
            io.put_blob(file, format!("{reason}\n").into_bytes(), MARK_OP);
        }
    }

    pub fn take_last_words(&mut self) -> String {
        self.last_words.take().expect("only a write that was begun ends")
    }
}

pub fn outdated_words(reason: &str, control: &MdsControl) -> String {
    format!(
        "the metadata is older than its archive: {reason}. A metadata server was started on {OLD_COPY}, or its disk has \
         lost writes. Stop all metadata servers. If you have their newest directories, put those back. Otherwise leave \
         the chunk servers running, and run 'pstorage -c {} recover-mds -r DIR' for one directory: that reads the archive",
        control.cluster
    )
}

pub fn last_words(me: MdsId) -> String {
    format!(
        "MDS#{me} {REMOVED}, whose metadata was recovered without it (recover-mds or restore-metadata): delete its \
         directory, and create a new server with add-mds"
    )
}
