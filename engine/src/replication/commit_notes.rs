//! Collects the watermarks of one tick, so that each peer gets them in one message. On a large disk nearly every write
//! leaves its chunk idle, and a message for each would add a third to the messages of a write.
//!
//! Invariant: nothing is left here after the tick, so a note never overtakes or trails another message of its chunk.

use super::outbox::Outbox;
use shards::Buf;
use shards::numbers::ByNumber;
use std::net::SocketAddr;
use wire::data::CommitNote;
use wire::{BLOCK_BYTES, Frame, Head, Kind, flags};

/// So many notes fit into a buffer of one block.
const MAX_BYTES: usize = BLOCK_BYTES / CommitNote::BYTES * CommitNote::BYTES;

#[derive(Default)]
pub(super) struct CommitNotes {
    /// Encoded. Empty lists are kept to reuse their memory.
    by_peer: ByNumber<SocketAddr, Vec<u8>>,
    /// The peers whose lists are not empty.
    due: Vec<SocketAddr>,
}

impl CommitNotes {
    #[inline]
    pub fn add(&mut self, peer: SocketAddr, note: CommitNote) {
        let notes = self.by_peer.entry(peer).or_default();
        if notes.is_empty() {
            self.due.push(peer);
        }
        notes.extend_from_slice(&note.encode());
    }

    pub fn send(&mut self, out: &mut Outbox) {
        let head = Head { flags: flags::ONE_WAY, ..Head::new(Kind::CommitNotes, 0) };
        for peer in self.due.drain(..) {
            let notes = self.by_peer.get_mut(&peer).expect("a peer that is due has notes");
            for part in notes.chunks(MAX_BYTES) {
                out.send(peer, Frame::new(head, part, Buf::empty()));
            }
            notes.clear();
        }
    }
}
