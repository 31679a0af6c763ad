//! How a chunk becomes active at its primary (docs/internals/replication.md): Prepare goes to all others of the set
//! and our own epoch becomes durable; the versions are compared (`version.rs`); then our bytes of all tails are sent
//! again (reconciliation), and what learners must not hold is cleared. Client requests wait meanwhile.

use super::backfill::{BackfillKind, EVERYTHING, Fill, was_emptied};
use super::flights::{Flight, Peers};
use super::newest::{Newer, newer_elsewhere};
use super::primary::{BLOCK, Phase, Primary};
use super::version::{Member, Part, Rules, Standing, Verdict, judge, proven_watermark};
use super::{Action, Known, Purpose, Replication, secondaries, version_of};
use crate::ranges::{merged, overlaps, pieces, runs_of_units, split_held};
use crate::store::{DiscardOp, Done, Stamp, Store, StoreError, WriteOp};
use shards::sabotage::{Sabotage, on};
use shards::sorted::SortedSet as BTreeSet;
use shards::{Buf, Io, Timestamp};
use smallvec::SmallVec;
use std::net::SocketAddr;
use std::ops::Range;
use wire::compare::Version;
use wire::cs_api::{BEHIND, CsRequest};
use wire::data::{Prepared4, first_mismatch};
use wire::mds_api::Severity;
use wire::{
    BlockCrc, ChunkId, CsId, DataMeta, Epoch, FeatureLevel, Frame, Head, Kind, Prepared, Role, Sequence,
    Status, TailEntry, decode, flags,
};

/// Copies under way at once in a chunk, for reconciliation and for learners.
pub(super) const COPIES_AT_ONCE: usize = 4;
/// Set in the request of a Fetch that an activation sends, and not a block repair.
pub(super) const OF_ACTIVATION: u64 = 1 << 63;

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
        primary.learners =
            grant.replicas.iter().filter(lacking).map(|r| (r.addr, BackfillKind::Full)).collect();
        // If ours may have been deleted, those of the others probably may too: they would refuse a write that comes
        // before a Prepare (`must_ask`).
        let is_new = epoch == Epoch(1) && !held && !store.may_have_been_deleted(chunk);
        if is_new && primary.learners.is_empty() {
            // Never written: nothing to reconcile, unless a secondary says otherwise.
            primary.enter(Phase::Active);
            primary.expect_empty = members.iter().copied().collect();
            primary.unproven = !members.is_empty();
            known.primary = Some(primary);
            return self.pump(chunk, store, io);
        }
        primary.enter(Phase::Preparing);
        primary.awaited = members.iter().copied().collect();
        known.primary = Some(primary);
        self.preparing.insert(chunk);
        let meta = DataMeta { grant: Some(grant), ..DataMeta::default() }.encode();
        for addr in members {
            let mut head = Head::new(Kind::Prepare, activation);
            head.chunk = chunk;
            head.epoch = epoch;
            head.flags = flags::GRANT | if self.knows_gaps() { flags::HOLDINGS } else { 0 };
            self.actions.push(Action::ToPeer(addr, Frame::new(head, &meta, Buf::empty())));
        }
        let ticket = self.ticket(Purpose::Adopt { chunk, activation });
        store.set_epoch(io, ticket, chunk, epoch);
    }

    /// Whether replicas tell exactly which writes they have.
    fn knows_gaps(&self) -> bool {
        self.level >= FeatureLevel::L3 && !on(Sabotage::IgnoreGaps)
    }

    /// The flag for a write to a replica that lacks older data.
    pub(super) fn partial_flag(&self) -> u16 {
        if self.knows_gaps() { flags::PARTIAL } else { 0 }
    }

    /// The sequence up to which the local replica is taken to have all writes.
    fn own_complete(&self, chunk: ChunkId, store: &Store) -> Sequence {
        match store.chunk(chunk) {
            Some(info) if self.knows_gaps() => info.version(),
            _ => version_of(chunk, store).sequence(),
        }
    }

    pub(super) fn current(&mut self, chunk: ChunkId, activation: u64) -> Option<&mut Primary> {
        self.primary_mut(chunk).filter(|p| p.activation == activation)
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
            self.maybe_reconcile(chunk, store, io);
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
        if primary.phase() != Phase::Preparing {
            return;
        }
        let answer = match head.has(flags::HOLDINGS) {
            true => decode!(Prepared4, &frame.meta),
            false => decode!(Prepared, &frame.meta).map(Prepared4::from),
        };
        match (head.status, answer) {
            (Status::Ok, Ok(prepared)) => {
                primary.awaited.remove(&from);
                primary.prepared.insert(from, prepared);
                self.maybe_reconcile(head.chunk, store, io);
            }
            // It knows a newer set than we do.
            (Status::OldEpoch, _) => {
                self.actions.push(Action::ToMds(CsRequest::AskSet { chunk: head.chunk }))
            }
            (status, _) => self.lost_member(head.chunk, from, status.text()),
        }
    }

    /// All have answered and nothing is under way locally: reconcile the tails.
    pub(super) fn maybe_reconcile(&mut self, chunk: ChunkId, store: &mut Store, io: &mut dyn Io) {
        let is_ready = self.primary(chunk).is_some_and(Primary::waits_for_quiet) && store.is_quiet(chunk);
        if !is_ready
            || !self.knows_its_learners(chunk, store)
            || !self.may_lead(chunk, store)
            || self.fetch_newer(chunk, store, io)
        {
            return;
        }
        let (me, own_complete) = (self.me, self.own_complete(chunk, store));
        let known = self.chunks.get_mut(&chunk).expect("it leads");
        known.standing.advance(Standing::Current);
        let grant = known.grant.clone();
        let primary = known.primary.as_mut().expect("it leads");
        let own = store.chunk(chunk).cloned().unwrap_or_default();
        let others: Peers = secondaries(&grant, me).map(|r| r.addr).collect();
        let complete: BTreeSet<SocketAddr> =
            others.iter().copied().filter(|addr| !primary.learners.contains_key(addr)).collect();
        // At feature level 1 a watermark may be all that a replica has recorded of some sequences.
        let takes_stamps = self.level >= FeatureLevel::L2;
        let recorded =
            |last: Sequence, complete: Sequence| if takes_stamps { last.min(complete) } else { complete };
        let mut last = own.last_sequence.max(own.version());
        let mut recorded_by_all = recorded(own.last_sequence, own_complete);
        let mut tails = tail_blocks(&own.tail);
        for (addr, Prepared4 { state: prepared, holdings }) in &primary.prepared {
            last = last.max(prepared.last_sequence).max(holdings.complete);
            if complete.contains(addr) {
                recorded_by_all = recorded_by_all.min(recorded(prepared.last_sequence, holdings.complete));
            }
            if complete.contains(addr) && !on(Sabotage::ForgetOthersTails) {
                tails.extend(tail_blocks(&prepared.tail));
            }
        }
        let tails = merged(tails);
        primary.largest_lease = primary.largest_lease.max(own.largest_lease);
        primary.next_sequence = last.0 + 1;
        (primary.committed, primary.recorded_by_all) = (own.committed.0, recorded_by_all.0);
        let allocated = store.allocated_ranges(chunk);
        if !complete.is_empty() && !on(Sabotage::ForgetReconciliation) {
            let (held, holes) = split_held(&tails, &allocated);
            primary.to_reconcile = pieces(held);
            primary.to_clear = holes.into_iter().map(|blocks| (blocks, others.clone())).collect();
        }
        primary.enter(Phase::Reconciling);
        // Record these ranges at this epoch: replicas missing now will lack them.
        let epoch = known.epoch;
        tails.iter().for_each(|blocks| self.written.note(chunk, epoch, blocks));
        self.plan_backfills(chunk, &tails, &allocated);
        self.pump(chunk, store, io);
    }

    /// After a restart, fetches the next blocks that are newer on another replica. Returns false when none are left.
    fn fetch_newer(&mut self, chunk: ChunkId, store: &Store, io: &mut dyn Io) -> bool {
        let knows_gaps = self.knows_gaps() && !on(Sabotage::KeepOlderBlocks);
        let known = self.chunks.get_mut(&chunk).expect("it leads");
        let Primary { to_fetch, prepared, learners, awaited, activation, went_on_at, .. } =
            known.primary.as_mut().expect("it leads");
        if !knows_gaps || known.standing != Standing::Unchecked {
            return false;
        }
        let plan = || {
            let complete = || prepared.iter().filter(|(addr, _)| !learners.contains_key(addr));
            let own = store.chunk(chunk).into_iter().flat_map(|info| &info.tail);
            let tails = own.chain(complete().flat_map(|(_, answer)| &answer.state.tail));
            let others: Vec<_> = complete().map(|(addr, answer)| (*addr, &answer.holdings)).collect();
            newer_elsewhere(&store.holdings(chunk), &others, &merged(tails.map(TailEntry::blocks).collect()))
        };
        let Some(Newer { blocks, from, .. }) = to_fetch.get_or_insert_with(plan).last() else { return false };
        let mut head = Head::new(Kind::Fetch, OF_ACTIVATION | *activation);
        (head.chunk, head.offset_bytes, head.length_bytes) =
            (chunk, blocks.start * BLOCK, blocks.len() as u32 * BLOCK);
        awaited.insert(*from);
        *went_on_at = io.now();
        self.actions.push(Action::ToPeer(*from, Frame::bare(head)));
        true
    }

    /// Stores the blocks that [`Self::fetch_newer`] has asked for.
    pub(super) fn on_newer(&mut self, from: SocketAddr, frame: Frame, store: &mut Store, io: &mut dyn Io) {
        let Frame { head, meta, payload } = frame;
        let (chunk, activation, epoch) =
            (head.chunk, head.request & !OF_ACTIVATION, self.epoch_of(head.chunk, store));
        let Some(primary) = self.current(chunk, activation).filter(|p| p.is_preparing()) else { return };
        if head.epoch > epoch {
            return self.actions.push(Action::ToMds(CsRequest::AskSet { chunk }));
        }
        let asked = primary.to_fetch.as_mut().filter(|_| primary.awaited.remove(&from)).and_then(Vec::pop);
        let Some(Newer { blocks, sequence, .. }) = asked else { return };
        // A replica that can't read them is the damaged one, so the others have what was acknowledged.
        if head.status != Status::Ok {
            return tracing::warn!(chunk = chunk.0, %from, status = %head.status, "newer_blocks_unreadable");
        }
        let crcs = DataMeta::decode(&meta).map(|meta| meta.crcs).unwrap_or_default();
        if crcs.len() != blocks.len() || first_mismatch(&payload, &crcs).is_some() {
            return self.lost_member(chunk, from, Status::Checksum.text());
        }
        let stamp = Stamp { epoch, sequence, is_partial: true, ..Stamp::default() };
        let kind = |crc: &BlockCrc| [BlockCrc::HOLE, BlockCrc::GONE].contains(crc).then_some(*crc);
        let mut at = 0;
        for run in crcs.chunk_by(|a, b| kind(a) == kind(b)) {
            let (first, count) = (blocks.start + at, run.len() as u32);
            let payload = payload.slice((at * BLOCK) as usize..((at + count) * BLOCK) as usize);
            at += count;
            if run[0] == BlockCrc::GONE {
                continue;
            }
            self.primary_mut(chunk).expect("it leads").storing += 1;
            self.note_write(chunk, epoch, &(first..first + count));
            let (ticket, offset_bytes) = (self.ticket(Purpose::Newer { chunk, activation }), first * BLOCK);
            if run[0] == BlockCrc::HOLE {
                store.discard(
                    io,
                    ticket,
                    DiscardOp { chunk, stamp, offset_bytes, length_bytes: count * BLOCK },
                );
            } else {
                let op = WriteOp {
                    chunk,
                    stamp,
                    offset_bytes,
                    payload,
                    crcs: run.into(),
                    is_owed: true,
                    is_last: true,
                };
                store.write(io, ticket, op);
            }
        }
    }

    pub(super) fn newer_stored(
        &mut self,
        chunk: ChunkId,
        activation: u64,
        result: Result<Done, StoreError>,
        store: &Store,
    ) {
        match (result, self.current(chunk, activation)) {
            (_, None) => {}
            (Ok(_), Some(primary)) => primary.storing -= 1,
            (Err(error), Some(_)) if error.is_damage() => self.report_damaged_copy(chunk, &error, store),
            (Err(_), Some(_)) => {
                let own = self.chunks[&chunk].grant.primary().expect("it leads").addr;
                self.lost_member(chunk, own, "it has no space for the later writes of another replica");
            }
        }
    }

    /// Whether learners may be sent anything. A write would raise the version of one that is outdated, and only the
    /// metadata service knows which version it must have for a catch-up.
    fn knows_its_learners(&mut self, chunk: ChunkId, store: &Store) -> bool {
        let own = version_of(chunk, store).sequence();
        let known = self.chunks.get_mut(&chunk).expect("it leads");
        let primary = known.primary.as_mut().expect("it leads");
        if known.told || primary.learners.is_empty() {
            return true;
        }
        if !std::mem::replace(&mut primary.has_asked, true) {
            self.actions.push(Action::ToMds(CsRequest::AskSet { chunk }));
        }
        let may_be_ahead = primary.prepared.values().any(|answer| answer.state.committed > own);
        !self.written.is_usable_at(chunk, known.epoch) && !may_be_ahead
    }

    /// Compares the versions of all members. Unless the local replica may lead them, asks for another set.
    fn may_lead(&mut self, chunk: ChunkId, store: &Store) -> bool {
        let complete = self.own_complete(chunk, store);
        let known = self.chunks.get_mut(&chunk).expect("it leads");
        let version = version_of(chunk, store);
        let is_torn = store.chunk(chunk).is_some_and(|info| info.is_torn());
        let own = Member { cs: self.me, version, complete, is_torn, part: Part::InSync };
        let primary = known.primary.as_ref().expect("it leads");
        let member = |replica: &wire::Replica| {
            let (cs, Prepared4 { state: answer, holdings }) =
                (replica.cs, primary.prepared.get(&replica.addr)?);
            let part = match replica.role {
                Role::InSync => Part::InSync,
                _ if known.joined.contains(&cs) => Part::Joined,
                _ => {
                    let left = known.left_at(cs);
                    let missed_nothing = left.is_some_and(|until| known.missed_nothing(until));
                    // Below the minimum the watermark stands still, so the present one is that of the learner's time.
                    let floor = left.and_then(|until| self.written.floor(chunk, cs, until));
                    let floor = floor.or(missed_nothing.then_some(proven_watermark(version)));
                    // One that was emptied is sent everything in any case.
                    let floor = floor.filter(|_| !was_emptied(answer));
                    Part::Learner { floor, missed_nothing: missed_nothing && !was_emptied(answer) }
                }
            };
            Some(Member {
                cs,
                version: version_in(answer),
                complete: holdings.complete,
                is_torn: answer.torn,
                part,
            })
        };
        let others: Vec<Member> = secondaries(&known.grant, self.me).filter_map(member).collect();
        let (cs, why) = match judge(
            &own,
            known.standing,
            &others,
            Rules { level: self.level, doubt: self.doubt },
        ) {
            Verdict::Lead => return true,
            Verdict::LeadInDoubt(cs) => {
                let message = format!(
                    "has the only replica in sync of chunk {chunk}, with a lower version than CS#{cs}. Unless release 0.1 \
                     wrote that one, this server has lost writes: verify the file"
                );
                self.tell_event(Severity::Warn, message);
                return true;
            }
            Verdict::Yield(why) => (self.me, why),
            Verdict::Expel(cs, why) => (cs, why),
            Verdict::Promote(heir) => return self.halt(chunk, Some(heir)),
            Verdict::Halt => return self.halt(chunk, None),
        };
        if (cs, why) == (self.me, BEHIND) {
            known.standing.advance(Standing::Behind);
        }
        let addr = known.grant.replicas.iter().find(|r| r.cs == cs).expect("a member").addr;
        self.lost_member(chunk, addr, why);
        false
    }

    /// The only replica in sync is outdated: it serves nothing, and sends nothing to learners. Returns false.
    fn halt(&mut self, chunk: ChunkId, heir: Option<CsId>) -> bool {
        let known = self.chunks.get_mut(&chunk).expect("it leads");
        let epoch = known.epoch;
        known.standing.advance(Standing::Behind);
        known.joined.extend(heir.filter(|cs| !known.joined.contains(cs)));
        let primary = known.primary.as_mut().expect("it leads");
        primary.enter(Phase::Idle);
        // Only a client's request or another set begins the next activation.
        let is_news = !std::mem::replace(&mut primary.suspected, true);
        match heir {
            Some(cs) => self.actions.push(Action::ToMds(CsRequest::Joined { chunk, epoch, cs })),
            None if is_news => {
                tracing::error!(chunk = chunk.0, "last_replica_outdated");
                let message = format!(
                    "has the only replica in sync of chunk {chunk}, but another replica has later writes: the chunk is \
                     not served. Start the other servers of the chunk; or, to accept the loss, restart this one with \
                     --accept-loss"
                );
                self.tell_event(Severity::Err, message);
            }
            None => {}
        }
        false
    }

    /// Has all members record the next sequence durably, so that the watermark may pass sequences that only some of them
    /// were sent.
    pub(super) fn start_stamp(&mut self, chunk: ChunkId, store: &mut Store, io: &mut dyn Io) {
        let partial = self.partial_flag();
        let known = self.chunks.get_mut(&chunk).expect("it leads");
        let primary = known.primary.as_mut().expect("it leads");
        let (epoch, activation, sequence) = (known.epoch, primary.activation, primary.take_sequence());
        // At feature level 1 the discard of a hole serves as a stamp. Without one, the watermark must do (`finish_flight`).
        let (kind, blocks) = match self.level >= FeatureLevel::L2 {
            true => (Kind::Stamp, Some(0..0)),
            false => (Kind::ForwardDiscard, unused_hole(&store.allocated_ranges(chunk), primary)),
        };
        let waiting: Peers =
            secondaries(&known.grant, self.me).filter(|_| blocks.is_some()).map(|r| r.addr).collect();
        let blocks = blocks.unwrap_or(0..0);
        self.last_forward += 1;
        let mut head = Head::new(kind, self.last_forward);
        (head.chunk, head.epoch) = (chunk, epoch);
        (head.offset_bytes, head.length_bytes) = (blocks.start * BLOCK, (blocks.end - blocks.start) * BLOCK);
        let meta = DataMeta { sequence: Sequence(sequence), ..DataMeta::default() };
        for addr in &waiting {
            head.flags = if primary.is_incomplete(addr) { partial } else { 0 };
            self.actions.push(Action::ToPeer(*addr, Frame::data(head, &meta, Buf::empty())));
        }
        primary.went_on_at = io.now();
        let flight = Flight { forward: head.request, blocks, is_stamp: true, waiting, ..Flight::default() };
        primary.flights.insert(sequence, flight);
        let ticket = self.ticket(Purpose::Flight { chunk, activation, sequence });
        store.stamp(io, ticket, chunk, Stamp { epoch, sequence: Sequence(sequence), ..Stamp::default() });
    }

    /// Discards blocks on these peers that are holes here.
    fn send_discard(&mut self, chunk: ChunkId, blocks: Range<u32>, targets: Peers, fill: Option<Timestamp>) {
        let partial = self.partial_flag();
        let Some(known) = self.chunks.get_mut(&chunk) else { return };
        let Some(primary) = known.primary.as_mut() else { return };
        let sequence = primary.take_sequence();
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
        head.flags = partial | if fill.is_some() { flags::FILL } else { 0 };
        let meta = DataMeta { sequence: Sequence(sequence), ..DataMeta::default() }.encode();
        for addr in targets {
            self.actions.push(Action::ToPeer(addr, Frame::new(head, &meta, Buf::empty())));
        }
    }

    pub(super) fn reconcile_more(&mut self, chunk: ChunkId, store: &mut Store, io: &mut dyn Io) {
        let (me, knows_gaps) = (self.me, self.knows_gaps());
        let levels =
            |known: &&mut Known| known.primary.as_ref().is_some_and(|p| p.phase() == Phase::Reconciling);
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
                None => primary.to_reconcile.pop().map(|blocks| (blocks, targets, false)),
            };
            let Some((range, targets, hole)) = next else {
                if primary.flights.is_empty() {
                    // What a client reads from now on must not depend on a copy that a disk could lose unnoticed.
                    if knows_gaps && !lacks_minimum && primary.recorded_by_all < primary.last_sequence() {
                        return self.start_stamp(chunk, store, io);
                    }
                    primary.enter(Phase::Active);
                    if lacks_minimum {
                        return; // docs/internals/replication.md, invariant 8
                    }
                    store.note_committed(chunk, primary.raise_watermark());
                    self.uncommitted_notes.insert(chunk);
                    if primary.recorded_by_all < primary.last_sequence() {
                        self.start_stamp(chunk, store, io);
                    }
                }
                return;
            };
            let blocked = primary.flights.values().any(|f| overlaps(&f.blocks, &range));
            match hole {
                true if blocked => return primary.to_clear.push((range, targets)),
                false if blocked => return primary.to_reconcile.push(range),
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
        let primary = self.chunks.get_mut(&chunk).and_then(|k| k.primary.as_mut()).expect("it leads");
        let sequence = primary.take_sequence();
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
            Ok(other) => unreachable!("a copy ends with {other:?}"),
            Err(error) => {
                return self.copy_met_damage(chunk, activation, sequence, &error, store, io);
            }
        };
        let epoch = self.chunks.get(&chunk).map_or(Epoch(0), |k| k.epoch);
        let partial = self.partial_flag();
        let Some(primary) = self.current(chunk, activation) else { return };
        // The first piece of reconciliation would end the tail of a replica whose disk has lost what it had confirmed.
        let is_reconciling = primary.phase() == Phase::Reconciling;
        let committed = Sequence(if is_reconciling { 0 } else { primary.committed });
        let Some(flight) = primary.flights.get_mut(sequence) else { return };
        // A range planned without its map page may contain holes: the others need no space for them.
        let runs = runs_of_units(&flight.blocks, &crcs);
        if runs.len() > 1 || runs[0].1 {
            let flight = primary.flights.remove(sequence).expect("just seen");
            if flight.fill.is_none() {
                for (blocks, is_hole) in runs {
                    match is_hole {
                        true => primary.to_clear.push((blocks, flight.targets.clone())),
                        false => primary.to_reconcile.push(blocks),
                    }
                }
                return self.pump(chunk, store, io);
            }
            let to = flight.targets[0];
            if runs.len() > 1 {
                primary.to_backfill.extend(runs.into_iter().rev().map(|(blocks, _)| Fill { blocks, to }));
            } else if primary.learners.get(&to) != Some(&BackfillKind::Full) {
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
        head.flags = partial | if fill { flags::FILL } else { 0 };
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
            let stamp = Stamp {
                epoch,
                sequence: Sequence(sequence),
                committed,
                is_partial: true,
                ..Stamp::default()
            };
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

/// A block that holds nothing and is not being written, as far from the usual writes as possible.
fn unused_hole(allocated: &[Range<u32>], primary: &Primary) -> Option<Range<u32>> {
    let (_, holes) = split_held(&[EVERYTHING], allocated);
    let mut candidates = holes.into_iter().rev().map(|hole| hole.end - 1..hole.end);
    candidates.find(|block| !primary.flights.values().any(|flight| overlaps(&flight.blocks, block)))
}

fn version_in(answer: &Prepared) -> Version {
    Version { last_sequence: answer.last_sequence, committed: answer.committed }
}

pub(super) fn tail_blocks(tail: &[TailEntry]) -> Vec<Range<u32>> {
    tail.iter().map(TailEntry::blocks).collect()
}
