//! What a replica does about its own damage, and as a donor for others: block repair (`repair.rs`) first, and a report to
//! the metadata service (`damage.rs`) if that fails or the cluster's feature level lacks it.

use super::damage::{Loss, Report};
use super::primary::{BLOCK, Phase};
use super::repair::{Donation, PIECE_BLOCKS, Step, Surroundings};
use super::{Action, Known, Purpose, Replication, status_of};
use crate::store::{DiscardOp, Done, MOST_CHUNK_BYTES, Stamp, Store, StoreError, WriteOp};
use shards::sabotage::{Sabotage, on};
use shards::sorted::SortedMap as BTreeMap;
use shards::{Buf, ConnId, Io};
use std::net::SocketAddr;
use std::ops::Range;
use wire::compare::Version;
use wire::cs_api::{ChunkReport, CsRequest};
use wire::data::first_mismatch;
use wire::mds_api::Severity;
use wire::{BlockCrcs, ChunkId, CsId, DataMeta, FeatureLevel, Frame, Head, Kind, Role, Status};

struct View<'a> {
    me: CsId,
    chunks: &'a BTreeMap<ChunkId, Known>,
    store: &'a Store,
}

impl Surroundings for View<'_> {
    fn donors(&self, chunk: ChunkId) -> Option<Vec<SocketAddr>> {
        let others = self.chunks.get(&chunk)?.grant.replicas.iter().filter(|r| r.cs != self.me);
        Some(others.map(|r| r.addr).filter(|addr| addr.port() != 0).collect())
    }

    fn next_allocated(&self, chunk: ChunkId, from: u32) -> Option<u32> {
        let held = self.store.allocated_ranges(chunk);
        held.into_iter().find(|held| held.end > from).map(|held| held.start.max(from))
    }
}

impl Replication {
    /// Reading these blocks has met damage.
    pub(super) fn met_damage(
        &mut self,
        chunk: ChunkId,
        blocks: Range<u32>,
        error: &StoreError,
        store: &Store,
    ) {
        let blocks = match error {
            StoreError::Checksum { block, .. } => *block..block + 1,
            _ => blocks,
        };
        if !self.may_repair(chunk) {
            self.report_damaged_copy(chunk, error, store);
        } else if self.damaged.contains(chunk) {
            // A donor that was missing may be back.
            if self.report_damage(chunk, error.to_string(), store) == Report::Again {
                self.repairs.repair(chunk, blocks);
            }
        } else {
            if !self.repairs.contains(chunk) {
                self.tell_hard_error(chunk, error);
                self.scan_for_damage(chunk);
            }
            self.repairs.repair(chunk, blocks);
        }
    }

    /// Whether the cluster has block repair, and the chunk may have another replica.
    pub(super) fn may_repair(&self, chunk: ChunkId) -> bool {
        let has_others = |known: &Known| known.grant.replicas.iter().any(|r| r.cs != self.me);
        self.level >= FeatureLevel::L2
            && self.chunks.get(&chunk).is_none_or(has_others)
            && !on(Sabotage::EmptyBeforeBackfill)
    }

    pub(super) fn scan_for_damage(&mut self, chunk: ChunkId) {
        self.repairs.scan(chunk);
        if !self.chunks.contains_key(&chunk) {
            self.actions.push(Action::ToMds(CsRequest::AskSet { chunk }));
        }
    }

    /// Reports that the local copy is damaged, so that another replica leads and this one is backfilled.
    pub(super) fn report_damaged_copy(&mut self, chunk: ChunkId, error: &StoreError, store: &Store) {
        if !self.damaged.contains(chunk) {
            self.tell_hard_error(chunk, error);
        }
        self.report_damage(chunk, error.to_string(), store);
    }

    fn report_damage(&mut self, chunk: ChunkId, reason: String, store: &Store) -> Report {
        let report = self.damaged.found(chunk);
        if report != Report::NotNow {
            let chunks = vec![ChunkReport { chunk, epoch: self.epoch_of(chunk, store) }];
            self.actions.push(Action::ToMds(CsRequest::Damaged { chunks, reason }));
        }
        report
    }

    fn tell_hard_error(&mut self, chunk: ChunkId, error: &StoreError) {
        self.tell_event(Severity::Warn, format!("has reported hard error on chunk {chunk}: {error}"));
    }

    /// `pstorage check --repair` has found damage here.
    pub(super) fn on_repair_request(&mut self, conn: ConnId, head: Head, store: &Store) {
        let status = if store.chunk(head.chunk).is_some() { Status::Ok } else { Status::UnknownChunk };
        if status == Status::Ok && !self.repairs.contains(head.chunk) {
            self.scan_for_damage(head.chunk);
        }
        self.reply(conn, &head, Kind::RepairStarted, status);
    }

    /// Asks again for the replica sets that repairs wait for: the metadata service may have refused to tell them.
    pub(super) fn ask_for_donors(&mut self) {
        let unknown = self.repairs.chunks().filter(|chunk| !self.chunks.contains_key(chunk));
        self.actions.extend(unknown.map(|chunk| Action::ToMds(CsRequest::AskSet { chunk })));
    }

    /// Carries out the steps of repairs. New pieces begin only here, after an event's other work, so that a chunk is quiet
    /// between two of them and can be activated.
    pub(super) fn drive_repairs(&mut self, store: &mut Store, io: &mut dyn Io) {
        while !self.repairs.is_empty() {
            self.repairs.start(&View { me: self.me, chunks: &self.chunks, store });
            if !self.take_repair_steps(store, io) {
                return;
            }
        }
    }

    /// Returns whether there were any.
    pub(super) fn take_repair_steps(&mut self, store: &mut Store, io: &mut dyn Io) -> bool {
        let steps = self.repairs.take_steps();
        let has_steps = !steps.is_empty();
        steps.into_iter().for_each(|(chunk, step)| self.take_repair_step(chunk, step, store, io));
        has_steps
    }

    fn take_repair_step(&mut self, chunk: ChunkId, step: Step, store: &mut Store, io: &mut dyn Io) {
        match step {
            Step::ReadChecksums { request, blocks } => {
                let ticket = self.ticket(Purpose::Repair { chunk, request });
                store.sums(io, ticket, chunk, blocks.start, blocks.end - blocks.start, false);
            }
            Step::ReadData { request, blocks } => {
                let ticket = self.ticket(Purpose::Repair { chunk, request });
                store.copy(io, ticket, chunk, blocks, true);
            }
            Step::Fetch { request, from, blocks } => {
                let mut head = Head::new(Kind::Fetch, request);
                (head.chunk, head.offset_bytes) = (chunk, blocks.start * BLOCK);
                head.length_bytes = (blocks.end - blocks.start) * BLOCK;
                self.actions.push(Action::ToPeer(from, Frame::bare(head)));
            }
            Step::Replace { request, blocks, data } => {
                let ticket = self.ticket(Purpose::Repair { chunk, request });
                let stamp = Stamp::default();
                let (offset_bytes, length_bytes) =
                    (blocks.start * BLOCK, (blocks.end - blocks.start) * BLOCK);
                match data {
                    Some((payload, crcs)) => {
                        let op = WriteOp {
                            chunk,
                            stamp,
                            offset_bytes,
                            payload,
                            crcs,
                            is_owed: true,
                            is_last: true,
                        };
                        store.write(io, ticket, op)
                    }
                    None => store.discard(io, ticket, DiscardOp { chunk, stamp, offset_bytes, length_bytes }),
                }
            }
            Step::Failed { reason } => {
                tracing::warn!(chunk = chunk.0, reason, "block_repair_failed");
                if !self.damaged.contains(chunk) {
                    self.report_damage(chunk, reason, store);
                }
            }
            Step::Unblocked => {
                if self.primary(chunk).is_some_and(|p| p.copy_failed && p.phase() == Phase::Reconciling) {
                    self.activate(chunk, store, io);
                }
            }
            Step::Finished { repaired, has_failed } => {
                self.repair_finished(chunk, repaired, has_failed, store, io)
            }
        }
    }

    fn repair_finished(
        &mut self,
        chunk: ChunkId,
        repaired: u32,
        has_failed: bool,
        store: &mut Store,
        io: &mut dyn Io,
    ) {
        if repaired > 0 {
            tracing::info!(chunk = chunk.0, blocks = repaired, "blocks_repaired");
            let blocks = if repaired == 1 { "block" } else { "blocks" };
            let message = format!("has repaired {repaired} {blocks} of chunk {chunk} from other replicas");
            self.tell_event(Severity::Info, message);
        }
        let was_last_search = self.damaged.loss(chunk) == Some(Loss::LastSearch);
        if was_last_search {
            self.damaged.set_loss(chunk, Loss::Allowed);
        }
        let may_succeed = was_last_search || repaired > 0 || !has_failed;
        if may_succeed && self.primary(chunk).is_some_and(|p| p.copy_failed) {
            self.activate(chunk, store, io);
        }
    }

    pub(super) fn repair_step_done(
        &mut self,
        chunk: ChunkId,
        request: u64,
        result: Result<Done, StoreError>,
        store: &mut Store,
        io: &mut dyn Io,
    ) {
        let crcs = result.map_err(|error| error.to_string()).map(|done| match done {
            Done::Read { crcs, .. } | Done::Sums { crcs } => crcs,
            Done::Stored => BlockCrcs::new(),
        });
        self.repairs.local_done(chunk, request, crcs, io.now());
        self.take_repair_steps(store, io);
    }

    pub(super) fn on_fetched(&mut self, from: SocketAddr, frame: Frame, store: &mut Store, io: &mut dyn Io) {
        let Frame { head, meta, payload: data } = frame;
        let meta = DataMeta::decode(&meta).ok().filter(|_| head.status == Status::Ok);
        let donation = meta.filter(|meta| first_mismatch(&data, &meta.crcs).is_none()).map(|meta| {
            let there = Version::told_by(&meta);
            let is_in_sync = self.chunks.get(&head.chunk).is_some_and(|known| {
                let has_role = known.grant.replicas.iter().any(|r| r.addr == from && r.role == Role::InSync);
                has_role && known.epoch == head.epoch
            });
            // A learner has the version of its last write long before it has everything, but no watermark.
            let is_complete = is_in_sync || there.is_committed();
            let is_same_version = is_complete && there.sequence() == version_of(head.chunk, store).sequence();
            Donation { data, crcs: meta.crcs, is_same_version }
        });
        self.repairs.fetched(head.chunk, head.request, donation, io.now());
        // At once: no write may come between the decision to replace blocks and their submission.
        self.take_repair_steps(store, io);
    }

    /// As a donor: another replica asks for blocks.
    pub(super) fn on_fetch(&mut self, conn: ConnId, head: Head, store: &mut Store, io: &mut dyn Io) {
        let is_aligned = (head.offset_bytes | head.length_bytes) % BLOCK == 0;
        let fits = u64::from(head.offset_bytes) + u64::from(head.length_bytes) <= MOST_CHUNK_BYTES;
        let (first, count) = (head.offset_bytes / BLOCK, head.length_bytes / BLOCK);
        if !is_aligned || !fits || !(1..=PIECE_BLOCKS).contains(&count) {
            return self.reply(conn, &head, Kind::Fetched, Status::BadRequest);
        }
        let ticket = self.ticket(Purpose::Donate { conn, head });
        store.copy(io, ticket, head.chunk, first..first + count, true);
    }

    pub(super) fn donate(
        &mut self,
        conn: ConnId,
        head: Head,
        result: Result<Done, StoreError>,
        store: &Store,
    ) {
        let (status, data, crcs) = match result {
            Ok(Done::Read { data, crcs }) => (Status::Ok, data, crcs),
            Ok(other) => unreachable!("a copy ends with {other:?}"),
            Err(error) => (status_of(&error), Buf::empty(), BlockCrcs::new()),
        };
        // With a torn or missing write, older data is in the place of what the last sequence promises.
        let has_gap =
            store.chunk(head.chunk).is_some_and(|info| info.is_torn() || info.version() < info.last_sequence);
        let version = if has_gap { Version::default() } else { version_of(head.chunk, store) };
        let mut reply = head.reply(Kind::Fetched, status);
        reply.epoch = self.epoch_of(head.chunk, store);
        self.actions.push(Action::Reply(conn, Frame::data(reply, &version.tell(crcs), data)));
    }
}

/// The version of the local replica; zero if there is none.
pub(crate) fn version_of(chunk: ChunkId, store: &Store) -> Version {
    let version = |info: &crate::store::ChunkInfo| Version {
        last_sequence: info.last_sequence,
        committed: info.committed,
    };
    store.chunk(chunk).map(version).unwrap_or_default()
}
