//! Erasure coding on one shard, following docs/internals/erasure-coding.md. Sans-io, and without access to the store:
//! [`Coding`] stands in front of replication, and is a client of it and of the shards that hold fragments.
//!
//! | part | owns |
//! |---|---|
//! | `calls` | the requests that this layer has made, and who waits for each |
//! | `overlay` | the header of each chunk that is led here, and the order of its requests |
//! | `reads` | clients' reads that may need the base |
//! | `bases`, `table` | where the fragments of a chunk are, and the checksums of their blocks |
//! | `gather` | reads of a fragment, decoded from the others if need be |
//! | `jobs`, `pace` | what the master has ordered: `seal`, `convert`, `share`, `rebase` and `rebuild`; their share of the time |
//!
//! Invariants:
//! - a block reads as the overlay's; if that is a hole, as the base's if it is visible; else as zeros;
//! - no job changes what a block reads as;
//! - no block of a base is returned or stored before it has matched the table.

mod bases;
mod calls;
mod convert;
mod gather;
mod jobs;
mod overlay;
mod pace;
mod reads;
mod rebase;
mod rebuild;
mod seal;
mod share;
mod stats;
mod table;

pub use calls::{Action, OWN};
pub use stats::{CodingStats, JobStep};
pub use table::Table as BaseTable;

use crate::disk_time::Share;
use bases::Bases;
use calls::{Calls, Waiter};
use gather::Gathers;
use jobs::{Jobs, Tools};
use overlay::{Op, Overlays};
use reads::Reads;
use shards::{ConnId, Timestamp};
use std::net::SocketAddr;
use wire::coding::{Conversion, PlacedBase};
use wire::time_slice::TimeSlice;
use wire::{ChunkId, Epoch, Frame, Head};

#[derive(Default)]
pub struct Coding {
    calls: Calls,
    overlays: Overlays,
    reads: Reads,
    bases: Bases,
    gathers: Gathers,
    jobs: Jobs,
}

impl Coding {
    /// Requests for this address go to the local replication.
    pub fn set_address(&mut self, addr: SocketAddr) {
        self.calls.me = Some(addr);
    }

    pub fn stats(&self) -> &CodingStats {
        &self.calls.stats
    }

    pub fn count_direct_read(&mut self) {
        self.calls.stats.direct_reads += 1;
    }

    /// When [`crate::disk_time::TIME_SLICE_TIMER`] must fire, if that has changed.
    pub fn take_timer(&mut self) -> Option<Timestamp> {
        self.jobs.pace.timer.take()
    }

    pub fn set_share(&mut self, fragment: ChunkId, share: Share) {
        self.jobs.set_share(fragment, share);
    }

    pub fn set_conversion_share(&mut self, chunk: ChunkId, share: Share) {
        self.jobs.set_conversion_share(chunk, share);
    }

    /// Limits the rate of jobs; 0: no limit.
    pub fn set_copy_rate(&mut self, bytes_per_s: u64) {
        self.jobs.pace.bytes_per_s = bytes_per_s;
    }

    /// Whether this shard is known to lead the chunk at this epoch.
    pub fn leads(&self, head: &Head) -> bool {
        self.overlays.epoch(head.chunk) == Some(head.epoch)
    }

    /// Peers whose answer is awaited, possibly with duplicates.
    pub fn awaited_peers(&self) -> impl Iterator<Item = SocketAddr> {
        self.calls.peers()
    }

    /// Number of entries that are kept for unfinished work.
    pub fn remembered(&self) -> usize {
        self.calls.len() + self.overlays.waiting() + self.reads.len() + self.gathers.len() + self.jobs.len()
    }

    /// A client's request for a chunk that is led here, and that may have a base.
    pub fn on_client(&mut self, conn: ConnId, frame: Frame, now: Timestamp) {
        self.calls.now = now;
        let Head { chunk, epoch, .. } = frame.head;
        self.overlays.submit(&mut self.calls, &mut self.reads, (chunk, epoch), Op::Client(conn, frame));
    }

    /// An answer of a peer, or of the local replication. It is returned if this layer has not asked for it.
    pub fn on_answer(&mut self, from: Option<SocketAddr>, frame: Frame, now: Timestamp) -> Option<Frame> {
        let head = frame.head;
        let other = self.calls.answered(from, frame);
        if other.is_none() && head.has(wire::flags::CLIENTS_WORK) {
            self.jobs.pace.clients_work(now);
        }
        other
    }

    pub fn peer_down(&mut self, peer: SocketAddr, now: Timestamp) {
        self.calls.now = now;
        self.calls.peer_down(peer);
    }

    /// The master's answer to the question for the base of a chunk.
    pub fn located(&mut self, chunk: ChunkId, placed: Option<PlacedBase>, now: Timestamp) {
        self.calls.now = now;
        self.bases.located(&mut self.calls, &mut self.gathers, chunk, placed);
    }

    pub fn convert(&mut self, job: u64, chunk: (ChunkId, Epoch), conversion: Conversion) {
        self.jobs.convert(&mut self.calls, job, chunk, conversion);
    }

    pub fn rebuild(&mut self, job: u64, placed: PlacedBase, fragment: u8, is_deep: bool, is_urgent: bool) {
        self.jobs.rebuild(&mut self.calls, job, placed, fragment.into(), is_deep, is_urgent);
    }

    /// A fork needs a moment in which nothing is written to its original.
    pub fn yield_to_fork(&mut self, chunk: ChunkId, now: Timestamp) {
        self.jobs.pause(chunk, now);
    }

    /// These chunks or fragments are being deleted.
    pub fn forget(&mut self, chunks: &[ChunkId]) {
        chunks.iter().for_each(|chunk| self.jobs.cancel(&mut self.calls, *chunk));
    }

    /// The master forgets its jobs with the session.
    pub fn session_lost(&mut self) {
        self.jobs.clear();
    }

    /// Called about every 20 ms. `clients_work`: at any shard of this disk.
    pub fn on_tick(&mut self, clients_work: bool, now: Timestamp) {
        self.calls.now = now;
        if clients_work {
            self.jobs.pace.clients_work(now);
        }
        self.calls.expire();
        self.gathers.hedge(&mut self.calls);
        self.overlays.expire(&mut self.calls);
        self.bases.expire(&mut self.calls);
    }

    pub fn is_idle(&self) -> bool {
        self.calls.is_drained() && self.jobs.len() == 0
    }

    /// Does what has become possible, up to the next action. Actions must be carried out in this order.
    pub fn next_action(&mut self, now: Timestamp) -> Option<Action> {
        let Coding { calls, overlays, reads, bases, gathers, jobs } = self;
        calls.now = now;
        loop {
            if let Some(action) = calls.next_action() {
                return Some(action);
            }
            match calls.next_answer() {
                Some((Waiter::Header { chunk, epoch }, answer)) => {
                    overlays.on_answer(calls, reads, (chunk, epoch), answer)
                }
                Some((Waiter::Read { id, part, .. }, answer)) => {
                    reads.on_answer(calls, bases, gathers, id, part, answer)
                }
                Some((Waiter::Table { chunk }, answer)) => bases.on_table(calls, chunk, answer),
                Some((Waiter::Gather { id, fragment }, answer)) => {
                    if let Some(slice) = answer.as_ref().ok().and_then(|frame| TimeSlice::of(&frame.head))
                        && let Some(subject) = gathers.job_of(id)
                    {
                        jobs.told_by_source(subject, slice, now);
                    }
                    gathers.on_answer(calls, id, fragment, answer)
                }
                Some((Waiter::Job { subject, number, part }, answer)) => {
                    jobs.on_answer(Tools { calls, overlays, reads, gathers }, subject, number, part, answer)
                }
                None if jobs.resume_one(Tools { calls, overlays, reads, gathers }) => {}
                None => return None,
            }
        }
    }
}
