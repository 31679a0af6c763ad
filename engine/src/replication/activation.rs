//! How a chunk becomes active at its primary (docs/architecture.md, "Becoming active"): Prepare goes to all others of
//! the set and our own epoch becomes durable; then our bytes of all tails are sent again (levelling), and what learners
//! must not hold is cleared. Client requests wait meanwhile.

use super::fill::{Fill, FillKind};
use super::flights::{Flight, Peers};
use super::primary::{BLOCK, Phase, Primary};
use super::{Action, Known, Purpose, Replication, secondaries};
use crate::ranges::{merged, overlaps, pieces, runs_of_units, split_held};
use crate::store::{Done, Stamp, Store, StoreError, WriteOp};
use shards::sabotage::{Sabotage, on};
use shards::{Buf, Io, Timestamp};
use smallvec::SmallVec;
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::ops::Range;
use wire::cs_api::CsRequest;
use wire::{
    BlockCrc, ChunkId, DataMeta, Epoch, Frame, Head, Kind, LeaseId, Prepared, Role, Sequence, Status,
    TailEntry, decode, flags,
};

/// Copies under way at once in a chunk, for levelling and for learners.
pub(super) const COPIES_AT_ONCE: usize = 4;

impl Replication {
    /// Starts (again) on the way to Active.
    pub(super) fn activate(&mut self, chunk: ChunkId, store: &mut Store, io: &mut dyn Io) {
        let me = self.me;
        self.next_activation += 1;
        let activation = self.next_activation;
        self.mark_busy(chunk);
        let held = store.chunk(chunk).is_some();
        let Some(known) = self.chunks.get_mut(&chunk) else { return };
        let (epoch, grant) = (known.epoch, known.grant.clone());
        let Some(old) = known.primary.take() else { return };
        let suspected = old.suspected;
        let mut primary = Primary::new(activation, old.unanswered());
        (primary.suspected, primary.went_on_at) = (suspected, io.now());
        let members: Vec<SocketAddr> = secondaries(&grant, me).map(|r| r.addr).collect();
        let lacking = |r: &&wire::Replica| r.role == Role::Learner && !known.joined.contains(&r.cs);
        primary.learners = grant.replicas.iter().filter(lacking).map(|r| (r.addr, FillKind::Full)).collect();
        // If ours may have been deleted, those of the others probably may too: they would refuse a write that comes
        // before a Prepare (`must_ask`).
        let is_new = epoch == Epoch(1) && !held && !store.may_have_been_deleted(chunk);
        if is_new && primary.learners.is_empty() {
            // Never written: nothing to reconcile, unless a secondary says otherwise.
            primary.phase = Phase::Active;
            primary.expect_empty = members.iter().copied().collect();
            primary.unproven = !members.is_empty();
            known.primary = Some(primary);
            return self.pump(chunk, store, io);
        }
        primary.phase = Phase::Preparing;
        primary.awaited = members.iter().copied().collect();
        known.primary = Some(primary);
        self.preparing.insert(chunk);
        let meta = DataMeta { grant: Some(grant), ..DataMeta::default() }.encode();
        for addr in members {
            let mut head = Head::new(Kind::Prepare, activation);
            head.chunk = chunk;
            head.epoch = epoch;
            head.flags = flags::GRANT;
            self.actions.push(Action::ToPeer(addr, Frame::new(head, &meta, Buf::empty())));
        }
        let ticket = self.ticket(Purpose::Adopt { chunk, activation });
        store.set_epoch(io, ticket, chunk, epoch);
    }

    pub(super) fn current(&mut self, chunk: ChunkId, activation: u64) -> Option<&mut Primary> {
        self.chunks.get_mut(&chunk)?.primary.as_mut().filter(|p| p.activation == activation)
    }

    pub(super) fn adopted(
        &mut self,
        chunk: ChunkId,
        activation: u64,
        result: Result<Done, StoreError>,
        store: &mut Store,
        io: &mut dyn Io,
    ) {
        if let Err(error) = result {
            return self.report_damaged_copy(chunk, &error, store);
        }
        if let Some(primary) = self.current(chunk, activation) {
            primary.own_epoch_durable = true;
            self.maybe_level(chunk, store, io);
        }
    }

    pub(super) fn on_prepared(
        &mut self,
        from: SocketAddr,
        frame: &Frame,
        store: &mut Store,
        io: &mut dyn Io,
    ) {
        let head = frame.head;
        let Some(primary) = self.current(head.chunk, head.request) else { return };
        if primary.phase != Phase::Preparing {
            return;
        }
        match (head.status, decode!(Prepared, &frame.meta)) {
            (Status::Ok, Ok(prepared)) => {
                primary.awaited.remove(&from);
                primary.prepared.insert(from, prepared);
                self.maybe_level(head.chunk, store, io);
            }
            // It knows a newer set than we do.
            (Status::OldEpoch, _) => {
                self.actions.push(Action::ToMds(CsRequest::AskSet { chunk: head.chunk }))
            }
            (status, _) => self.lost_member(head.chunk, from, status.text()),
        }
    }

    /// All have answered and nothing is under way locally: level the tails.
    pub(super) fn maybe_level(&mut self, chunk: ChunkId, store: &mut Store, io: &mut dyn Io) {
        let me = self.me;
        let Some(known) = self.chunks.get_mut(&chunk) else { return };
        let grant = known.grant.clone();
        let Some(primary) = known.primary.as_mut() else { return };
        if !primary.waits_for_quiet() || !store.is_quiet(chunk) {
            return;
        }
        let own = store.chunk(chunk).cloned().unwrap_or_default();
        let others: Peers = secondaries(&grant, me).map(|r| r.addr).collect();
        let complete: BTreeSet<SocketAddr> =
            others.iter().copied().filter(|addr| !primary.learners.contains_key(addr)).collect();
        let is_whole = |r: &wire::Replica| primary.prepared.get(&r.addr).is_some_and(|there| !there.torn);
        if own.is_torn()
            && grant.in_sync().any(is_whole)
            && let Some(lead) = grant.primary()
        {
            // The write may have been acknowledged. Our older data would replace it on the others.
            return self.lost_member(chunk, lead.addr, "a large write is incomplete there");
        }
        // Copies for learners take sequences too, so that a watermark may be above all that a replica stored.
        let mut last = own.last_sequence.max(own.committed);
        let mut tails = tail_blocks(&own.tail);
        for (addr, prepared) in &primary.prepared {
            last = last.max(prepared.last_sequence).max(prepared.committed);
            if complete.contains(addr) && !on(Sabotage::ForgetOthersTails) {
                tails.extend(tail_blocks(&prepared.tail));
            }
        }
        let tails = merged(tails);
        primary.largest_lease = primary.largest_lease.max(own.largest_lease);
        primary.next_sequence = last.0 + 1;
        primary.committed = own.committed.0;
        let allocated = store.allocated_ranges(chunk);
        if !complete.is_empty() && !on(Sabotage::ForgetReconciliation) {
            let (held, holes) = split_held(&tails, &allocated);
            primary.to_level = pieces(held);
            primary.to_clear = holes.into_iter().map(|blocks| (blocks, others.clone())).collect();
        }
        primary.phase = Phase::Levelling;
        // Record these ranges at this epoch: replicas missing now will lack them.
        let epoch = known.epoch;
        tails.iter().for_each(|blocks| self.written.note(chunk, epoch, blocks));
        self.plan_fills(chunk, &tails, &allocated);
        self.pump(chunk, store, io);
    }

    /// Discards blocks on these peers that are holes here.
    fn send_discard(&mut self, chunk: ChunkId, blocks: Range<u32>, targets: Peers, fill: Option<Timestamp>) {
        let Some(known) = self.chunks.get_mut(&chunk) else { return };
        let Some(primary) = known.primary.as_mut() else { return };
        let sequence = primary.next_sequence;
        primary.next_sequence += 1;
        self.last_forward += 1;
        let forward = self.last_forward;
        let (blocks_of_it, waiting) = (blocks.clone(), targets.clone());
        let flight =
            Flight { forward, blocks: blocks_of_it, local: true, waiting, fill, ..Flight::default() };
        primary.flights.insert(sequence, flight);
        let mut head = Head::new(Kind::ForwardDiscard, forward);
        head.chunk = chunk;
        head.epoch = known.epoch;
        head.offset_bytes = blocks.start * BLOCK;
        head.length_bytes = (blocks.end - blocks.start) * BLOCK;
        head.flags = if fill.is_some() { flags::FILL } else { 0 };
        let meta = DataMeta { sequence: Sequence(sequence), ..DataMeta::default() }.encode();
        for addr in targets {
            self.actions.push(Action::ToPeer(addr, Frame::new(head, &meta, Buf::empty())));
        }
    }

    pub(super) fn level_more(&mut self, chunk: ChunkId, store: &mut Store, io: &mut dyn Io) {
        let me = self.me;
        let levels = |known: &&mut Known| known.primary.as_ref().is_some_and(|p| p.phase == Phase::Levelling);
        loop {
            let Some(known) = self.chunks.get_mut(&chunk).filter(levels) else { return };
            let targets: Peers = secondaries(&known.grant, me).map(|r| r.addr).collect();
            let lacks_minimum = known.lacks_minimum();
            let Some(primary) = known.primary.as_mut() else { return };
            if primary.flights.len() >= COPIES_AT_ONCE {
                return;
            }
            let next = match primary.to_clear.pop() {
                Some((blocks, peers)) => Some((blocks, peers, true)),
                None => primary.to_level.pop().map(|blocks| (blocks, targets, false)),
            };
            let Some((range, targets, hole)) = next else {
                if primary.flights.is_empty() {
                    primary.phase = Phase::Active;
                    if lacks_minimum {
                        return; // docs/replication.md, invariant 8
                    }
                    primary.committed = primary.last_sequence();
                    let committed = Sequence(primary.committed);
                    store.note_committed(chunk, committed);
                    self.uncommitted_notes.insert(chunk);
                }
                return;
            };
            let blocked = primary.flights.values().any(|f| overlaps(&f.blocks, &range));
            match hole {
                true if blocked => return primary.to_clear.push((range, targets)),
                false if blocked => return primary.to_level.push(range),
                true => {
                    primary.went_on_at = io.now();
                    self.send_discard(chunk, range, targets, None)
                }
                false => self.start_copy(chunk, range, targets, false, store, io),
            }
        }
    }

    /// Begins a copy: reads our own bytes of a range, to send them to `targets`.
    pub(super) fn start_copy(
        &mut self,
        chunk: ChunkId,
        blocks: Range<u32>,
        targets: Peers,
        fill: bool,
        store: &mut Store,
        io: &mut dyn Io,
    ) {
        let Some(primary) = self.chunks.get_mut(&chunk).and_then(|k| k.primary.as_mut()) else { return };
        let sequence = primary.next_sequence;
        primary.next_sequence += 1;
        let activation = primary.activation;
        self.last_forward += 1;
        let flight = Flight {
            forward: self.last_forward,
            blocks: blocks.clone(),
            targets,
            fill: fill.then(|| io.now()),
            ..Flight::default()
        };
        primary.flights.insert(sequence, flight);
        let give_up = self.may_give_up(chunk);
        let ticket = self.ticket(Purpose::Copy { chunk, activation, sequence, give_up });
        store.copy(io, ticket, chunk, blocks, give_up);
    }

    pub(super) fn copy_read(
        &mut self,
        chunk: ChunkId,
        activation: u64,
        sequence: u64,
        give_up: bool,
        result: Result<Done, StoreError>,
        store: &mut Store,
        io: &mut dyn Io,
    ) {
        let (data, crcs) = match result {
            Ok(Done::Read { data, crcs }) => (data, crcs),
            Ok(_) => return,
            Err(error) => {
                return self.copy_met_damage(chunk, activation, sequence, &error, store, io);
            }
        };
        let epoch = self.chunks.get(&chunk).map_or(Epoch(0), |k| k.epoch);
        let Some(primary) = self.current(chunk, activation) else { return };
        // The first piece of levelling would end the tail of a replica whose disk has lost what it had confirmed.
        let is_levelling = primary.phase == Phase::Levelling;
        let committed = Sequence(if is_levelling { 0 } else { primary.committed });
        let Some(flight) = primary.flights.get_mut(sequence) else { return };
        // A range planned without its map page may contain holes: the others need no space for them.
        let runs = runs_of_units(&flight.blocks, &crcs);
        if runs.len() > 1 || runs[0].1 {
            let flight = primary.flights.remove(sequence).expect("just seen");
            if flight.fill.is_none() {
                for (blocks, is_hole) in runs {
                    match is_hole {
                        true => primary.to_clear.push((blocks, flight.targets.clone())),
                        false => primary.to_level.push(blocks),
                    }
                }
                return self.pump(chunk, store, io);
            }
            let to = flight.targets[0];
            if runs.len() > 1 {
                primary.to_fill.extend(runs.into_iter().rev().map(|(blocks, _)| Fill { blocks, to }));
            } else if primary.learners.get(&to) != Some(&FillKind::Full) {
                return self.send_discard(chunk, flight.blocks, flight.targets, flight.fill);
            } // Otherwise the whole copy was emptied before.
            return self.pump(chunk, store, io);
        }
        let gone = give_up && crcs.contains(&BlockCrc::GONE);
        flight.local = !gone;
        flight.waiting = flight.targets.iter().copied().collect();
        primary.went_on_at = io.now();
        let targets = std::mem::take(&mut flight.targets);
        let mut head = Head::new(Kind::Forward, flight.forward);
        head.chunk = chunk;
        head.epoch = epoch;
        head.offset_bytes = flight.blocks.start * BLOCK;
        let (fill, blocks) = (flight.fill.is_some(), flight.blocks.clone());
        head.flags = if fill { flags::FILL } else { 0 };
        let told =
            |addr| (addr, primary.watermark_for(&addr, committed), primary.learners.get(&addr).copied());
        let told: SmallVec<[_; 4]> = targets.into_iter().map(told).collect();
        let mut meta = DataMeta { sequence: Sequence(sequence), crcs, ..DataMeta::default() };
        for (addr, watermark, learner) in told {
            meta.committed = watermark;
            self.actions.push(Action::ToPeer(addr, Frame::data(head, &meta, data.clone())));
            if let Some(kind) = learner.filter(|_| fill) {
                self.stats.count_filled(kind, data.len() as u64);
            }
        }
        if gone {
            let stamp = Stamp { epoch, sequence: Sequence(sequence), committed, lease: LeaseId::default() };
            let op = WriteOp {
                chunk,
                stamp,
                offset_bytes: blocks.start * BLOCK,
                payload: data,
                crcs: meta.crcs,
                is_owed: true,
                is_last: true,
            };
            return self.store_as_gone(activation, op, store, io);
        }
        self.finish_flight(chunk, sequence, store, io);
    }

    /// Activates a chunk again that may differ between replicas. If it does not exist here, an empty one is made first.
    pub(super) fn reprepare(&mut self, chunk: ChunkId, store: &mut Store, io: &mut dyn Io) {
        let Some(known) = self.chunks.get(&chunk) else { return };
        let epoch = known.epoch;
        if store.chunk(chunk).is_none() {
            let ticket = self.ticket(Purpose::Adopt { chunk, activation: 0 });
            store.set_epoch(io, ticket, chunk, epoch);
        }
        self.activate(chunk, store, io);
    }
}

pub(super) fn tail_blocks(tail: &[TailEntry]) -> Vec<Range<u32>> {
    tail.iter().map(|t| t.first_block..t.first_block + t.block_count).collect()
}
