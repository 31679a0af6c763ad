//! The space that copies and jobs take or free on each server before its reports show it.

use shards::Timestamp;
use std::collections::BTreeMap;
use std::time::Duration;
use wire::{ChunkId, CsId};

/// Within this time a server's report shows what has changed.
pub const REPORTED_WITHIN: Duration = Duration::from_secs(3);

struct Reservation {
    bytes: u64,
    /// `None` while the work lasts.
    ended_at: Option<Timestamp>,
}

/// By server, chunk, and whether it is for a job of erasure coding.
#[derive(Default)]
pub struct Reservations(BTreeMap<(CsId, ChunkId, bool), Reservation>);

impl Reservations {
    pub fn add(&mut self, cs: CsId, chunk: ChunkId, is_job: bool, bytes: u64) {
        self.0.insert((cs, chunk, is_job), Reservation { bytes, ended_at: None });
    }

    fn on(&self, cs: CsId) -> impl Iterator<Item = (bool, &Reservation)> {
        let all = self.0.range((cs, ChunkId(0), false)..=(cs, ChunkId(u64::MAX), true));
        all.map(|((.., is_job), reservation)| (*is_job, reservation))
    }

    pub fn has_any(&self, cs: CsId) -> bool {
        self.on(cs).next().is_some()
    }

    pub fn bytes_on(&self, cs: CsId) -> u64 {
        self.on(cs).map(|(_, reservation)| reservation.bytes).sum()
    }

    pub fn copies_to(&self, cs: CsId) -> usize {
        self.on(cs).filter(|(is_job, reservation)| !is_job && reservation.ended_at.is_none()).count()
    }

    pub fn expire(&mut self, now: Timestamp, lasts: impl Fn(CsId, ChunkId, bool) -> bool) {
        self.0.retain(|(cs, chunk, is_job), reservation| {
            if reservation.ended_at.is_none() && !lasts(*cs, *chunk, *is_job) {
                reservation.ended_at = Some(now);
            }
            reservation.ended_at.is_none_or(|at| now.since(at) < REPORTED_WITHIN)
        });
    }
}
