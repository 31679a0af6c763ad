//! The transfers in progress, and their parts.
//!
//! Invariant: a transfer is in the table exactly while one of its parts is.

use super::part::{Part, PartWait};
use crate::core::requests::RequestId;
use crate::error::{ClientError, Result};
use shards::numbers::ByNumber;
use shards::{Buf, BufMut, Timestamp};
use smallvec::SmallVec;
use std::time::Duration;
use wire::{FileId, LeaseId};

/// Data read, by position in the range.
pub type Pieces = SmallVec<[(usize, Buf); 1]>;

struct Transfer {
    waiter: RequestId,
    /// The length of its result. `None` if it has none.
    len: Option<usize>,
    /// Its change in the read cache.
    cache_change: Option<u64>,
    /// Where in its file a read lies that is decrypted at its end. A lane decrypts the reads that it has begun.
    read_at: Option<u64>,
    parts_left: usize,
    pieces: Pieces,
    error: Option<ClientError>,
}

pub(super) struct Finished {
    pub waiter: RequestId,
    pub cache_change: Option<u64>,
    pub read_at: Option<u64>,
    pub result: Result<Buf>,
}

#[derive(Default)]
pub struct Transfers {
    transfers: ByNumber<u64, Transfer>,
    parts: ByNumber<u64, Part>,
    last_id: u64,
    awaiting_session: Vec<u64>,
}

impl Transfers {
    pub(super) fn add(
        &mut self,
        waiter: RequestId,
        len: Option<usize>,
        cache_change: Option<u64>,
        read_at: Option<u64>,
    ) -> u64 {
        self.last_id += 1;
        let transfer = Transfer {
            waiter,
            len,
            cache_change,
            read_at,
            parts_left: 0,
            pieces: Pieces::new(),
            error: None,
        };
        self.transfers.insert(self.last_id, transfer);
        self.last_id
    }

    /// Ids of parts that are added in a row follow each other.
    pub(super) fn add_part(&mut self, part: Part) -> u64 {
        self.transfers.get_mut(&part.transfer).expect("a part has a transfer").parts_left += 1;
        self.last_id += 1;
        self.parts.insert(self.last_id, part);
        self.last_id
    }

    /// `None`: the part has ended, perhaps by its timeout.
    pub(super) fn part(&mut self, id: u64) -> Option<&mut Part> {
        self.parts.get_mut(&id)
    }

    /// Removes a part. Returns it, and its transfer if that has ended with it.
    pub(super) fn end_part(&mut self, id: u64, result: Result<Buf>) -> (Part, Option<Finished>) {
        let part = self.parts.remove(&id).expect("a part ends once");
        let transfer = self.transfers.get_mut(&part.transfer).expect("a part has a transfer");
        transfer.parts_left -= 1;
        match result {
            Ok(data) if transfer.len.is_some() => transfer.pieces.push((part.at, data)),
            Ok(_) => {}
            Err(why) => transfer.error = Some(why),
        }
        if transfer.parts_left > 0 {
            return (part, None);
        }
        let Transfer { waiter, len, cache_change, read_at, pieces, error, .. } =
            self.transfers.remove(&part.transfer).expect("looked up above");
        let result = error.map_or_else(|| Ok(len.map_or(Buf::empty(), |len| join(len, pieces))), Err);
        (part, Some(Finished { waiter, cache_change, read_at, result }))
    }

    pub(super) fn await_session(&mut self, id: u64) {
        self.part(id).expect("it has just been answered").wait = PartWait::Session;
        self.awaiting_session.push(id);
    }

    pub fn take_awaiting_session(&mut self) -> Vec<u64> {
        std::mem::take(&mut self.awaiting_session)
    }

    pub fn parts(&self) -> impl ExactSizeIterator<Item = &Part> {
        self.parts.values()
    }

    /// In the order in which they began.
    pub fn part_ids(&self, holds: impl Fn(&Part) -> bool) -> Vec<u64> {
        let mut ids: Vec<u64> =
            self.parts.iter().filter(|(_, part)| holds(part)).map(|(id, _)| *id).collect();
        ids.sort_unstable();
        ids
    }

    pub fn waiter_of(&self, part: &Part) -> RequestId {
        self.transfers[&part.transfer].waiter
    }

    pub fn any_under(&self, file: FileId, lease: LeaseId) -> bool {
        self.parts().any(|part| part.file == file && part.lease == lease)
    }

    /// This process has stood still, which no request has waited for.
    pub fn paused(&mut self, pause: Duration, now: Timestamp) {
        self.parts.values_mut().for_each(|part| part.began = part.began.after(pause).min(now));
    }
}

/// The data of a range from the data of its parts. A single part is handed on without a copy.
pub fn join(len: usize, mut pieces: Pieces) -> Buf {
    if pieces.len() == 1 {
        return pieces.pop().expect("one piece").1;
    }
    let mut whole = BufMut::zeroed(len);
    for (at, piece) in &pieces {
        whole[*at..*at + piece.len()].copy_from_slice(piece);
    }
    whole.freeze()
}
