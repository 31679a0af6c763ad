//! The one record of an attempt, and of the request that it serves. It stays in its slot from the submission to the
//! completion, also if another replica has to be asked. The slot's id is the number of the request on the wire.

use super::attempt::{Attempt, End, Report, Sent};
use super::cached_lease::{Claim, Shared, Terms};
use super::chunks::{Chunk, ChunkSlot, Chunks};
use super::ports::Caller;
use super::request::{Outcome, ToControl};
use super::volume_meter::Submitted;
use crate::core::traces::PartTrace;
use shards::{Buf, ConnId, Timestamp};
use std::collections::VecDeque;
use std::sync::Arc;
use wire::{CsId, Replica, Work};

pub(crate) struct Flight {
    pub attempt: Attempt,
    /// `None` for an attempt of the control node, a twin, and a question about a base.
    pub(super) request: Option<Begun>,
    pub(super) slot: ChunkSlot,
    pub server: Option<Replica>,
    /// The connection whose answer it waits for.
    pub(super) conn: Option<ConnId>,
    pub sent: Option<Sent>,
    pub(super) hedge: Hedge,
}

/// How the two flights of a hedged read name each other.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Hedge {
    Alone,
    HasTwin(u64),
    TwinOf(u64),
}

impl Flight {
    #[inline]
    pub(super) fn new(attempt: Attempt, slot: ChunkSlot, request: Option<Begun>) -> Flight {
        Flight { attempt, request, slot, server: None, conn: None, sent: None, hedge: Hedge::Alone }
    }

    #[inline]
    pub(super) fn chunk<'a>(&mut self, chunks: &'a mut Chunks) -> &'a mut Chunk {
        chunks.at(&mut self.slot, self.attempt.map.chunk, self.attempt.lease)
    }

    pub(super) fn cs(&self) -> CsId {
        self.server.as_ref().expect("a flight that was on a connection has a server").cs
    }

    pub fn report(self, id: u64, end: End) -> Report {
        Report { id, attempt: self.attempt, server: self.server, sent: self.sent, end }
    }

    #[cold]
    pub(super) fn trace(&self, began: Timestamp, now: Timestamp) -> PartTrace {
        let attempt = &self.attempt;
        let sent = self.sent.map_or(now, |sent| sent.at);
        PartTrace {
            trace: attempt.trace,
            work: attempt.job.work(),
            chunk: attempt.map.chunk,
            offset_bytes: attempt.offset,
            length_bytes: attempt.len,
            grant: attempt.map.grant.clone(),
            waited: sent.since(began),
            answered: now.since(sent),
            tries: 1,
            last_error: String::new(),
        }
    }
}

/// A front end's read or write that the lane has begun.
pub(super) struct Begun {
    pub caller: Caller,
    pub terms: Arc<Terms>,
    pub offset: u64,
    /// Of the chunk in the file.
    pub index: u32,
    /// The file's count of replaced maps when that of the chunk was current.
    pub replaced_seen: u64,
    pub len: u32,
    /// Of a write.
    pub claim: Option<Claim>,
    pub submitted_at: Timestamp,
    /// Timeouts count from here. A pause of this process moves it on.
    pub began: Timestamp,
}

impl Begun {
    /// Whether the cached lease and the map that the request was sent with are still valid.
    #[inline(always)]
    pub fn has_cached_lease(&self) -> bool {
        self.terms.hold() && !self.terms.gate.replaced.includes(self.index, self.replaced_seen)
    }

    /// Returns what the front end gets for the verified answer, which is empty for a write.
    #[inline(always)]
    pub fn succeed(&self, shared: &Shared, stored: Buf, wall_ms: impl FnOnce() -> u64) -> Outcome {
        if let (Some(claim), Some(claims)) = (self.claim, &self.terms.claims) {
            claims.note_written(claim, wall_ms(), self.terms.handle.file, shared);
            Outcome::Done
        } else if let Some(cipher) = &self.terms.cipher {
            Outcome::Data(cipher.decrypt(self.offset, &stored))
        } else {
            Outcome::Data(stored)
        }
    }

    #[inline(always)]
    pub fn release(&self, outbox: &mut VecDeque<ToControl>) {
        if let (Some(claim), Some(claims)) = (self.claim, &self.terms.claims)
            && claims.release(claim)
        {
            outbox.push_back(ToControl::Released { file: self.terms.handle.file });
        }
    }

    #[inline]
    pub fn submitted(&self) -> Submitted {
        Submitted {
            file: self.terms.handle.file,
            work: if self.claim.is_some() { Work::Write } else { Work::Read },
            offset_bytes: self.offset,
            length_bytes: self.len.into(),
            at: self.submitted_at,
        }
    }

    pub fn unanswered_by(&self, cs: CsId) -> String {
        let file = self.terms.handle.file;
        format!("data of file {file} in its chunk {}: chunk server {cs} has not answered", self.index)
    }
}
