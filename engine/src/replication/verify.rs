//! The soundness of the local replicas: the scrub's reads, block repair (`repair.rs`), and a report to the metadata service
//! (`damage.rs`) if that fails. Also the answers to other replicas that repair
//! or compare theirs.
//!
//! Invariant: blocks are given up only by the last replica in sync, after the metadata service has agreed at this epoch
//! and block repair has asked every other replica, also the stale ones and those of the chunk's ancestors.

use super::chunk::{Chunks, known_epoch};
use super::context::Rules;
use super::damage::{Damaged, Loss, Report};
use super::fragments::{is_fragment, report_damage};
use super::outbox::{Outbox, Purpose};
use super::repair::{Donation, Donor, PIECE_BLOCKS, Repairs, Step, Surroundings};
use super::request::whole_blocks;
use super::set::ReplicaSet;
use super::version::version_of;
use super::{BLOCK, status_of};
use crate::scrub::{Piece, Scrubbed, Verified};
use crate::store::{DiscardOp, Done, Store, StoreError, WriteOp, WriteVersion};
use shards::mutant::{Mutant, on};
use shards::{Buf, ConnId, Io, Timestamp};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::ops::Range;
use wire::compare::Version;
use wire::cs_api::{ChunkReport, CsRequest};
use wire::data::first_mismatch;
use wire::mds_api::{Ancestor, Severity};
use wire::{BlockCrcs, ChunkId, CsId, DataMeta, Frame, Head, Kind, Role, Status};

/// A chunk, and its replica set if that is known.
type Subject<'a> = (ChunkId, Option<&'a ReplicaSet>);

/// Why a primary should repeat the copies that damage has stopped.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Retry {
    /// The piece at which damage was met is whole again, and the repair goes on.
    PieceRepaired,
    RepairEnded,
}

struct View<'a> {
    me: CsId,
    chunks: &'a Chunks,
    store: &'a Store,
    ancestors: &'a BTreeMap<ChunkId, Vec<Ancestor>>,
}

impl Surroundings for View<'_> {
    fn donors(&self, chunk: ChunkId) -> Option<Vec<Donor>> {
        let others = self.chunks.set(chunk)?.grant.replicas.iter().filter(|r| r.cs != self.me);
        let mut donors: Vec<Donor> =
            others.filter(|r| r.addr.port() != 0).map(|r| Donor { addr: r.addr, chunk }).collect();
        for ancestor in self.ancestors.get(&chunk).into_iter().flatten() {
            donors.extend(ancestor.replicas.iter().map(|&(_, addr)| Donor { addr, chunk: ancestor.chunk }));
        }
        Some(donors)
    }

    fn next_allocated(&self, chunk: ChunkId, from: u32) -> Option<u32> {
        let held = self.store.allocated_ranges(chunk);
        held.into_iter().find(|held| held.end > from).map(|held| held.start.max(from))
    }
}

pub(super) struct Verify {
    repairs: Repairs,
    damaged: Damaged,
    /// For damaged forks: the further donors that the metadata service has named.
    ancestors: BTreeMap<ChunkId, Vec<Ancestor>>,
    scrubbed: Vec<(Piece, Scrubbed)>,
}

impl Verify {
    /// The requests of repairs are numbered from `first_request` on.
    pub fn new(first_request: u64) -> Verify {
        Verify {
            repairs: Repairs::new(first_request),
            damaged: Damaged::default(),
            ancestors: BTreeMap::new(),
            scrubbed: Vec::new(),
        }
    }

    pub fn len(&self) -> usize {
        self.repairs.len() + self.scrubbed.len()
    }

    // ---- damage ----

    /// Whether the replica has damage that was reported.
    pub fn is_damaged(&self, chunk: ChunkId) -> bool {
        self.damaged.contains(chunk)
    }

    /// Whether it leads nevertheless.
    pub fn is_kept(&self, chunk: ChunkId) -> bool {
        self.damaged.is_kept(chunk)
    }

    /// Whether it is damaged and no other is in sync. (Another one that is in sync but can't lead now may be back soon.)
    pub fn is_last_and_damaged(&self, set: &ReplicaSet) -> bool {
        self.is_kept(set.chunk) && set.grant.in_sync().count() == 1
    }

    pub fn may_give_up(&self, chunk: ChunkId) -> bool {
        self.damaged.loss(chunk) == Some(Loss::Allowed)
    }

    /// Whether a copy that damage has stopped is worth repeating. If it fails again, the damage is reported again: a
    /// replica that could not lead before may be back. A last replica asks to give blocks up instead.
    pub fn may_copy_again(&self, set: &ReplicaSet) -> bool {
        !self.repairs.contains(set.chunk) && (!self.is_last_and_damaged(set) || self.may_give_up(set.chunk))
    }

    /// Reading these blocks has met damage.
    pub fn met_damage(
        &mut self,
        out: &mut Outbox,
        rules: Rules,
        subject: Subject,
        blocks: Range<u32>,
        error: &StoreError,
        store: &Store,
    ) {
        let (chunk, set) = subject;
        let blocks = match error {
            StoreError::Checksum { block, .. } => *block..block + 1,
            _ => blocks,
        };
        if is_fragment(chunk, store) {
            log_hard_error(out, chunk, error);
            report_damage(out, chunk);
        } else if !may_repair(rules, set) && !self.ancestors.contains_key(&chunk) {
            self.report_damaged(out, subject, error, store);
        } else if self.damaged.contains(chunk) {
            // A donor that was missing may be back.
            if self.report(out, subject, error.to_string(), store) == Report::Again {
                self.repairs.repair(chunk, blocks);
            }
        } else {
            if !self.repairs.contains(chunk) {
                log_hard_error(out, chunk, error);
                self.scan(out, subject);
            }
            self.repairs.repair(chunk, blocks);
        }
    }

    /// Reports that the local replica is damaged, so that another one leads and this one is backfilled.
    pub fn report_damaged(&mut self, out: &mut Outbox, subject: Subject, error: &StoreError, store: &Store) {
        if !self.damaged.contains(subject.0) {
            log_hard_error(out, subject.0, error);
        }
        self.report(out, subject, error.to_string(), store);
    }

    fn report(&mut self, out: &mut Outbox, (chunk, set): Subject, reason: String, store: &Store) -> Report {
        let report = self.damaged.found(chunk);
        if report != Report::NotNow {
            let chunks = vec![ChunkReport { chunk, epoch: known_epoch(chunk, set, store) }];
            out.tell_mds(CsRequest::Damaged { chunks, reason });
        }
        report
    }

    /// The metadata service has no other replica to lead. Returns whether that is new.
    pub fn keep(&mut self, chunk: ChunkId) -> bool {
        self.damaged.keep(chunk)
    }

    /// The report has changed nothing. The damage is reported again when it is found again.
    pub fn report_refused(&mut self, chunk: ChunkId) {
        self.forget_damage(chunk);
    }

    /// The replica is in sync at a new epoch. Unless it was before, it has been backfilled.
    pub fn is_in_sync_at(&mut self, out: &mut Outbox, set: &ReplicaSet, was_in_sync: bool) {
        if was_in_sync && self.damaged.is_leaving(set.chunk) {
            // The MDS ignores reports of older epochs.
            out.tell_mds(CsRequest::Damaged {
                chunks: vec![set.report()],
                reason: "found before the set changed".into(),
            });
        } else {
            self.forget_damage(set.chunk);
        }
    }

    pub fn set_changed(&mut self, chunk: ChunkId) {
        self.damaged.set_loss(chunk, Loss::NotAsked);
        self.repairs.wake(chunk);
    }

    /// The chunk is being deleted.
    pub fn forget(&mut self, chunk: ChunkId) {
        self.forget_damage(chunk);
        self.repairs.forget(chunk);
    }

    fn forget_damage(&mut self, chunk: ChunkId) {
        self.damaged.forget(chunk);
        self.ancestors.remove(&chunk);
    }

    // ---- giving blocks up ----

    pub fn ask_to_give_up(&mut self, out: &mut Outbox, set: &ReplicaSet, now: Timestamp) {
        let is_open = matches!(self.damaged.loss(set.chunk), Some(Loss::NotAsked | Loss::AskedAt(_)));
        if is_open && self.is_last_and_damaged(set) {
            self.damaged.set_loss(set.chunk, Loss::AskedAt(now));
            out.tell_mds(CsRequest::MayGiveUp { chunk: set.chunk, epoch: set.epoch });
        }
    }

    /// Chunks whose loss was refused long enough ago to ask again.
    pub fn refused_losses(&self, now: Timestamp) -> Vec<ChunkId> {
        self.damaged.refused(now)
    }

    /// The metadata service agrees to the loss. Returns whether blocks may be given up at once, without a last search.
    pub fn loss_allowed(&mut self, out: &mut Outbox, rules: Rules, set: &ReplicaSet) -> bool {
        if !matches!(self.damaged.loss(set.chunk), Some(Loss::AskedAt(_))) {
            return false; // The question was repeated, and this is the second answer.
        }
        self.damaged.set_loss(set.chunk, Loss::LastSearch);
        match may_repair(rules, Some(set)) || self.ancestors.contains_key(&set.chunk) {
            true => self.scan(out, (set.chunk, Some(set))),
            false => self.damaged.set_loss(set.chunk, Loss::Allowed),
        }
        self.may_give_up(set.chunk)
    }

    // ---- block repair ----

    fn scan(&mut self, out: &mut Outbox, (chunk, set): Subject) {
        self.repairs.scan(chunk);
        if set.is_none() {
            out.ask_set(chunk);
        }
    }

    /// The metadata service answers each report of damage with these donors. Only new ones are worth another scan.
    pub fn offer_ancestors(&mut self, chunk: ChunkId, ancestors: Vec<Ancestor>) {
        if self.damaged.contains(chunk) && self.ancestors.get(&chunk) != Some(&ancestors) {
            self.ancestors.insert(chunk, ancestors);
            self.repairs.scan(chunk);
        }
    }

    /// The fork whose repair has sent this request to an ancestor, and that ancestor.
    fn fork_that_asked(&self, reply: &Head) -> Option<(ChunkId, &Ancestor)> {
        let (fork, ancestors) =
            self.ancestors.iter().find(|(fork, _)| self.repairs.awaits(**fork, reply.request))?;
        Some((*fork, ancestors.iter().find(|ancestor| ancestor.chunk == reply.chunk)?))
    }

    /// `pstorage check --repair` has found damage here.
    pub fn on_repair_request(
        &mut self,
        out: &mut Outbox,
        set: Option<&ReplicaSet>,
        conn: ConnId,
        head: Head,
        store: &Store,
    ) {
        let status = if store.chunk(head.chunk).is_some() { Status::Ok } else { Status::UnknownChunk };
        if head.epoch == wire::Epoch::OF_FRAGMENTS || is_fragment(head.chunk, store) {
            report_damage(out, head.chunk);
        } else if status == Status::Ok && !self.repairs.contains(head.chunk) {
            self.scan(out, (head.chunk, set));
        }
        out.reply(conn, &head, Kind::RepairStarted, status);
    }

    /// A write or discard of these blocks is submitted to the store.
    pub fn overwritten(&mut self, chunk: ChunkId, blocks: &Range<u32>) {
        self.repairs.overwritten(chunk, blocks);
    }

    pub fn peer_down(&mut self, peer: SocketAddr, now: Timestamp) {
        self.repairs.skip_silent(Some(peer), now);
    }

    /// Returns whether the next period begins, in which failed copies are repeated.
    pub fn on_tick(&mut self, out: &mut Outbox, chunks: &Chunks, now: Timestamp) -> bool {
        self.repairs.skip_silent(None, now);
        let is_due = self.damaged.next_period(now);
        if is_due {
            // The metadata service may have refused to tell the sets that repairs wait for.
            self.repairs
                .chunks()
                .filter(|chunk| chunks.get(*chunk).is_none())
                .for_each(|chunk| out.ask_set(chunk));
        }
        is_due
    }

    pub fn is_repairing(&self) -> bool {
        !self.repairs.is_empty()
    }

    pub fn start_pieces(&mut self, me: CsId, chunks: &Chunks, store: &Store) {
        self.repairs.start(&View { me, chunks, store, ancestors: &self.ancestors });
    }

    /// [`Verify::carry_out`] must follow for each.
    pub fn take_steps(&mut self) -> Vec<(ChunkId, Step)> {
        self.repairs.take_steps()
    }

    pub fn carry_out(
        &mut self,
        out: &mut Outbox,
        subject: Subject,
        step: Step,
        store: &mut Store,
        io: &mut dyn Io,
    ) -> Option<Retry> {
        let chunk = subject.0;
        let bytes_of = |blocks: &Range<u32>| (blocks.start * BLOCK, (blocks.end - blocks.start) * BLOCK);
        match step {
            Step::ReadChecksums { request, blocks } => {
                let ticket = out.ticket(Purpose::Repair { chunk, request });
                store.sums(io, ticket, chunk, blocks.start, blocks.end - blocks.start, false);
            }
            Step::ReadData { request, blocks } => {
                store.copy(io, out.ticket(Purpose::Repair { chunk, request }), chunk, blocks, true)
            }
            Step::Fetch { request, from, blocks } => {
                let (offset_bytes, length_bytes) = bytes_of(&blocks);
                out.send(
                    from.addr,
                    Frame::bare(Head {
                        chunk: from.chunk,
                        offset_bytes,
                        length_bytes,
                        ..Head::new(Kind::Fetch, request)
                    }),
                );
            }
            Step::Replace { request, blocks, data } => {
                let (ticket, version) =
                    (out.ticket(Purpose::Repair { chunk, request }), WriteVersion::default());
                let (offset_bytes, length_bytes) = bytes_of(&blocks);
                match data {
                    Some((payload, crcs)) => {
                        let op = WriteOp {
                            chunk: chunk.into(),
                            version,
                            offset_bytes,
                            payload,
                            crcs,
                            is_owed: true,
                            is_last: true,
                        };
                        store.write(io, ticket, op)
                    }
                    None => {
                        store.discard(io, ticket, DiscardOp { chunk, version, offset_bytes, length_bytes })
                    }
                }
            }
            Step::Failed { reason } => {
                tracing::warn!(chunk = chunk.0, reason, "block_repair_failed");
                if !self.damaged.contains(chunk) {
                    self.report(out, subject, reason, store);
                }
            }
            Step::Unblocked => return Some(Retry::PieceRepaired),
            Step::Finished { repaired, has_failed } => {
                return self.repair_ended(out, chunk, repaired, has_failed);
            }
        }
        None
    }

    fn repair_ended(
        &mut self,
        out: &mut Outbox,
        chunk: ChunkId,
        repaired: u32,
        has_failed: bool,
    ) -> Option<Retry> {
        if repaired > 0 {
            tracing::info!(chunk = chunk.0, blocks = repaired, "blocks_repaired");
            let blocks = if repaired == 1 { "block" } else { "blocks" };
            out.log_event(
                Severity::Info,
                format!("has repaired {repaired} {blocks} of chunk {chunk} from other replicas"),
            );
        }
        let was_last_search = self.damaged.loss(chunk) == Some(Loss::LastSearch);
        if was_last_search {
            self.damaged.set_loss(chunk, Loss::Allowed);
        }
        (was_last_search || repaired > 0 || !has_failed).then_some(Retry::RepairEnded)
    }

    pub fn repair_step_done(
        &mut self,
        chunk: ChunkId,
        request: u64,
        result: Result<Done, StoreError>,
        now: Timestamp,
    ) {
        let crcs = result.map_err(|error| error.to_string()).map(|done| match done {
            Done::Read { crcs, .. } | Done::Sums { crcs } => crcs,
            Done::Stored | Done::Extents(_) => BlockCrcs::new(),
        });
        self.repairs.local_done(chunk, request, crcs, now);
    }

    /// A donor has answered. The steps must be carried out at once: no write may come between the decision to replace
    /// blocks and their submission.
    pub fn on_fetched(
        &mut self,
        set: Option<&ReplicaSet>,
        unsent_tails: &[Range<u32>],
        from: SocketAddr,
        frame: Frame,
        store: &Store,
        now: Timestamp,
    ) {
        let Frame { head, meta, payload: data } = frame;
        let meta = DataMeta::decode(&meta).ok().filter(|_| head.status == Status::Ok);
        let meta = meta.filter(|meta| first_mismatch(&data, &meta.crcs).is_none());
        if let Some((fork, ancestor)) = self.fork_that_asked(&head) {
            let donation = meta.filter(|meta| ancestor.predates_fork(Version::told_by(meta))).map(|meta| {
                Donation { data, crcs: meta.crcs, is_same_version: false, may_differ: Vec::new() }
            });
            return self.repairs.fetched(fork, head.request, donation, now);
        }
        let donation = meta.map(|meta| {
            let there = Version::told_by(&meta);
            let donor = set.filter(|set| set.epoch == head.epoch).and_then(|set| set.at(from));
            // A learner has the version of its last write long before it has everything, but no watermark.
            let is_in_sync = donor.is_some_and(|donor| donor.role == Role::InSync);
            let is_complete = is_in_sync || there.is_committed();
            let is_same_version = is_complete && there.sequence() == version_of(head.chunk, store).sequence();
            let may_differ = if is_in_sync { unsent_tails.to_vec() } else { Vec::new() };
            Donation { data, crcs: meta.crcs, is_same_version, may_differ }
        });
        self.repairs.fetched(head.chunk, head.request, donation, now);
    }

    // ---- the scrub ----

    pub fn scrubbed(
        &mut self,
        out: &mut Outbox,
        rules: Rules,
        set: Option<&ReplicaSet>,
        piece: Piece,
        result: Result<Done, StoreError>,
        store: &Store,
    ) {
        let scrubbed = match result {
            Ok(Done::Sums { crcs }) => {
                Scrubbed::Intact(Verified { crcs, version: version_of(piece.chunk, store) })
            }
            Ok(other) => unreachable!("a scrub ends with {other:?}"),
            Err(error) if error.is_damage() => {
                let blocks = piece.first_block..piece.first_block + piece.blocks;
                self.met_damage(out, rules, (piece.chunk, set), blocks, &error, store);
                Scrubbed::Damaged
            }
            Err(_) => Scrubbed::Deleted,
        };
        self.scrubbed.push((piece, scrubbed));
    }

    pub fn take_scrubbed(&mut self) -> Vec<(Piece, Scrubbed)> {
        std::mem::take(&mut self.scrubbed)
    }
}

/// Whether the chunk may have another replica.
fn may_repair(rules: Rules, set: Option<&ReplicaSet>) -> bool {
    let has_others = |set: &ReplicaSet| set.grant.replicas.iter().any(|r| r.cs != rules.me);
    set.is_none_or(has_others) && !on(Mutant::EmptyBeforeBackfill)
}

fn log_hard_error(out: &mut Outbox, chunk: ChunkId, error: &StoreError) {
    out.log_event(Severity::Warn, format!("has reported hard error on chunk {chunk}: {error}"));
}

/// Another replica asks for blocks; [`donate`] follows.
pub(super) fn on_fetch(out: &mut Outbox, conn: ConnId, head: Head, store: &mut Store, io: &mut dyn Io) {
    match whole_blocks(head.offset_bytes, head.length_bytes)
        .filter(|blocks| blocks.len() <= PIECE_BLOCKS as usize)
    {
        Some(blocks) => store.copy(io, out.ticket(Purpose::Donate { conn, head }), head.chunk, blocks, true),
        None => out.reply(conn, &head, Kind::Fetched, Status::BadRequest),
    }
}

pub(super) fn donate(
    out: &mut Outbox,
    chunks: &Chunks,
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
    let reply = Head { epoch: chunks.epoch(head.chunk, store), ..head.reply(Kind::Fetched, status) };
    out.send_reply(conn, Frame::data(reply, &version.tell(crcs), data));
}

/// Answers a request for checksums.
pub(super) fn tell_sums(
    out: &mut Outbox,
    chunks: &Chunks,
    conn: ConnId,
    head: Head,
    result: Result<Done, StoreError>,
    store: &Store,
) {
    match result {
        Ok(Done::Sums { crcs }) => {
            let reply =
                Head { epoch: chunks.epoch(head.chunk, store), ..head.reply(Kind::SumsDone, Status::Ok) };
            out.send_reply(conn, Frame::data(reply, &version_of(head.chunk, store).tell(crcs), Buf::empty()));
        }
        Ok(other) => unreachable!("a request for checksums ends with {other:?}"),
        Err(error) => out.reply(conn, &head, Kind::SumsDone, status_of(&error)),
    }
}
