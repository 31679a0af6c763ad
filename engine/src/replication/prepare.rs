//! The first phase of an activation (docs/internals/replication.md): all members adopt the epoch and tell what they
//! have, their versions are compared (`version.rs`), and a restarted primary fetches newer blocks (`newest.rs`).
//!
//! Invariant: nothing is written to another replica in this phase.

use super::BLOCK;
use super::backfill::{Backfill, was_emptied};
use super::context::Context;
use super::flights::{Flights, Peers};
use super::newest::{Newer, newer_elsewhere};
use super::outbox::PrimaryStep;
use super::request::head_for;
use super::set::ReplicaSet;
use super::version::{Member, Part, SyncState, Verdict, judge, proven_watermark, version_of};
use crate::ranges::merged;
use crate::store::{DiscardOp, WriteOp, WriteVersion};
use shards::Buf;
use shards::mutant::{Mutant, on};
use std::net::SocketAddr;
use std::ops::Range;
use wire::compare::Version;
use wire::data::{Prepared4, first_mismatch};
use wire::{
    BlockCrc, CsId, DataMeta, Frame, Kind, Prepared, Replica, Role, Sequence, Status, TailEntry, decode,
    flags,
};

/// Set in the request of a Fetch that an activation sends, and not a block repair.
pub(super) const OF_ACTIVATION: u64 = 1 << 63;

pub(super) struct Preparation {
    /// Peers that owe the answer to a Prepare or a Fetch.
    awaited: Peers,
    answers: Vec<(SocketAddr, Prepared4)>,
    /// Operations of the local store in progress: recording the epoch, or storing fetched blocks.
    storing: usize,
    /// The metadata service was asked for the set.
    has_asked: bool,
    /// Blocks that are newer elsewhere, once that is known. The last piece is fetched next.
    to_fetch: Option<Vec<Newer>>,
}

impl Preparation {
    pub fn start(cx: &mut Context, set: &ReplicaSet, flights: &Flights) -> Preparation {
        let awaited = set.peers(cx.rules.me);
        let mut head = head_for(Kind::Prepare, flights.activation, set, &(0..0));
        head.flags = flags::GRANT | if on(Mutant::IgnoreGaps) { 0 } else { flags::HOLDINGS };
        let meta = DataMeta { grant: Some(set.grant.clone()), ..DataMeta::default() };
        awaited.iter().for_each(|peer| cx.out.send(*peer, Frame::data(head, &meta, Buf::empty())));
        let ticket = flights.ticket(cx.out, set.chunk, PrimaryStep::RecordEpoch);
        cx.store.set_epoch(cx.io, ticket, set.chunk, set.epoch);
        Preparation { awaited, answers: Vec::new(), storing: 1, has_asked: false, to_fetch: None }
    }

    pub fn awaited(&self) -> &[SocketAddr] {
        &self.awaited
    }

    pub fn waits(&self) -> bool {
        !self.awaited.is_empty() || self.storing > 0
    }

    pub fn stored(&mut self) {
        self.storing = self.storing.checked_sub(1).expect("the store has done more than it was asked");
    }

    /// Returns whether the peer's answer was awaited.
    fn has_answered(&mut self, peer: SocketAddr) -> bool {
        let was_awaited = self.awaited.contains(&peer);
        self.awaited.retain(|awaited| *awaited != peer);
        was_awaited
    }

    /// Takes the answer to a Prepare, or says why the peer has not adopted the epoch.
    pub fn prepared(&mut self, from: SocketAddr, frame: &Frame) -> Result<(), Status> {
        let answer = match frame.head.status {
            Status::Ok if frame.head.has(flags::HOLDINGS) => decode!(Prepared4, &frame.meta),
            Status::Ok => decode!(Prepared, &frame.meta).map(Prepared4::from),
            refusal => return Err(refusal),
        };
        let answer = answer.map_err(|_| Status::BadRequest)?;
        if self.has_answered(from) {
            self.answers.push((from, answer));
        }
        Ok(())
    }

    pub fn answer_of(&self, peer: SocketAddr) -> &Prepared4 {
        &self.answers.iter().find(|(from, _)| *from == peer).expect("all members have answered").1
    }

    /// The answers of the members that have all acknowledged writes.
    fn of_complete<'a>(
        &'a self,
        backfill: &'a Backfill,
    ) -> impl Iterator<Item = &'a (SocketAddr, Prepared4)> {
        self.answers.iter().filter(|(peer, _)| !backfill.has_learner(*peer))
    }

    /// The members whose contents are right for every block.
    pub fn intact_members(&self, backfill: &Backfill) -> Peers {
        self.of_complete(backfill).filter(|(_, answer)| !answer.state.torn).map(|(peer, _)| *peer).collect()
    }

    /// Whether learners may be sent anything. A write would raise the version of one that is outdated, and only the
    /// metadata service knows which version it must have for a catch-up.
    pub fn knows_learners(&mut self, cx: &mut Context, set: &ReplicaSet, backfill: &Backfill) -> bool {
        if set.is_from_mds || backfill.is_done() {
            return true;
        }
        if !std::mem::replace(&mut self.has_asked, true) {
            cx.out.ask_set(set.chunk);
        }
        let own = version_of(set.chunk, cx.store).sequence();
        let may_be_ahead = self.answers.iter().any(|(_, answer)| answer.state.committed > own);
        !cx.written.is_usable_at(set.chunk, set.epoch) && !may_be_ahead
    }

    /// Compares the versions of all members. `joined`: the learners that were reported as complete.
    pub fn judge(&self, cx: &Context, set: &ReplicaSet, sync_state: SyncState, joined: &[CsId]) -> Verdict {
        assert!(!self.waits(), "versions are compared before all are known");
        let version = version_of(set.chunk, cx.store);
        let is_torn = cx.store.chunk(set.chunk).is_some_and(|info| info.is_torn());
        let own =
            Member { cs: cx.rules.me, version, complete: own_complete(cx, set), is_torn, part: Part::InSync };
        let member = |&Replica { cs, addr, role }: &Replica| {
            let Prepared4 { state, holdings } = self.answer_of(addr);
            let part = match role {
                Role::InSync => Part::InSync,
                _ if joined.contains(&cs) => Part::Joined,
                // It is sent everything in any case.
                _ if was_emptied(state) => Part::Learner { floor: None, missed_nothing: false },
                _ => {
                    let missed_nothing = set.missed_nothing(cs);
                    let floor = set.left_at(cs).and_then(|until| cx.written.floor(set.chunk, cs, until));
                    // Below the minimum the watermark stands still, so the present one is that of the learner's time.
                    let floor = floor.or(missed_nothing.then_some(proven_watermark(version)));
                    Part::Learner { floor, missed_nothing }
                }
            };
            let version = Version { last_sequence: state.last_sequence, committed: state.committed };
            Member { cs, version, complete: holdings.complete, is_torn: state.torn, part }
        };
        let others: Vec<Member> = set.secondaries(cx.rules.me).map(member).collect();
        judge(&own, sync_state, &others, cx.rules)
    }

    /// The union of the tails of all complete members.
    pub fn tails(&self, cx: &Context, set: &ReplicaSet, backfill: &Backfill) -> Vec<Range<u32>> {
        let own = cx.store.chunk(set.chunk).into_iter().flat_map(|info| &info.tail);
        let others = self.of_complete(backfill).filter(|_| !on(Mutant::ForgetOthersTails));
        merged(own.chain(others.flat_map(|(_, answer)| &answer.state.tail)).map(TailEntry::blocks).collect())
    }

    /// Asks for the next blocks that are newer on another replica. Returns false when none are left.
    pub fn fetch_next(
        &mut self,
        cx: &mut Context,
        set: &ReplicaSet,
        flights: &mut Flights,
        backfill: &Backfill,
    ) -> bool {
        let keeps_own =
            || on(Mutant::IgnoreGaps) || on(Mutant::KeepOlderBlocks) || on(Mutant::OldestTailWins);
        if self.to_fetch.is_none() && !keeps_own() {
            let others: Vec<_> =
                self.of_complete(backfill).map(|(peer, answer)| (*peer, &answer.holdings)).collect();
            self.to_fetch =
                Some(newer_elsewhere(&cx.store.holdings(set.chunk), &others, &self.tails(cx, set, backfill)));
        }
        let Some(Newer { blocks, from, .. }) = self.to_fetch.iter().flatten().last() else { return false };
        fetch(cx, set, flights, *from, blocks);
        self.awaited.push(*from);
        true
    }

    /// Stores the blocks that [`Preparation::fetch_next`] has asked for, or says what is wrong with the answer.
    pub fn fetched(
        &mut self,
        cx: &mut Context,
        set: &ReplicaSet,
        flights: &Flights,
        from: SocketAddr,
        frame: Frame,
    ) -> Result<(), Status> {
        let (ReplicaSet { chunk, epoch, .. }, Frame { head, meta, payload }) = (set, frame);
        let (chunk, epoch) = (*chunk, *epoch);
        if head.epoch > epoch {
            return Err(Status::OldEpoch);
        }
        let asked = self.has_answered(from).then(|| self.to_fetch.as_mut()?.pop()).flatten();
        let Newer { blocks, sequence, .. } = asked.ok_or(Status::BadRequest)?;
        // A replica that can't read the blocks is the damaged one, so the others have what was acknowledged.
        if head.status != Status::Ok {
            tracing::warn!(chunk = chunk.0, %from, status = %head.status, "newer_blocks_unreadable");
            return Ok(());
        }
        let crcs = DataMeta::decode(&meta).map_err(|_| Status::BadRequest)?.crcs;
        if crcs.len() != blocks.len() || first_mismatch(&payload, &crcs).is_some() {
            return Err(Status::Checksum);
        }
        let version = WriteVersion { epoch, sequence, is_partial: true, ..WriteVersion::default() };
        let kind = |crc: &BlockCrc| [BlockCrc::HOLE, BlockCrc::GONE].contains(crc).then_some(*crc);
        let mut end = 0;
        for run in crcs.chunk_by(|a, b| kind(a) == kind(b)) {
            let start = end;
            end += run.len() as u32;
            if run[0] == BlockCrc::GONE {
                continue;
            }
            self.storing += 1;
            cx.note_write(chunk, epoch, &(blocks.start + start..blocks.start + end));
            let ticket = flights.ticket(cx.out, chunk, PrimaryStep::StoreNewer);
            let (offset_bytes, length_bytes) = ((blocks.start + start) * BLOCK, (end - start) * BLOCK);
            if run[0] == BlockCrc::HOLE {
                cx.store.discard(cx.io, ticket, DiscardOp { chunk, version, offset_bytes, length_bytes });
            } else {
                let payload = payload.slice((start * BLOCK) as usize..(end * BLOCK) as usize);
                let op = WriteOp {
                    chunk: chunk.into(),
                    version,
                    offset_bytes,
                    payload,
                    crcs: run.into(),
                    is_owed: true,
                    is_last: true,
                };
                cx.store.write(cx.io, ticket, op);
            }
        }
        Ok(())
    }

    /// Lets the sequences continue above all that any member has.
    pub fn resume_sequences(
        &self,
        cx: &Context,
        set: &ReplicaSet,
        flights: &mut Flights,
        backfill: &Backfill,
    ) {
        let own = version_of(set.chunk, cx.store);
        let own_last =
            own.sequence().max(cx.store.chunk(set.chunk).map_or(Sequence(0), |info| info.complete));
        let last = self.answers.iter().map(|(_, of)| of.state.last_sequence.max(of.holdings.complete));
        let by_others =
            self.of_complete(backfill).map(|(_, of)| of.state.last_sequence.min(of.holdings.complete));
        let by_all = by_others.fold(own.last_sequence.min(own_complete(cx, set)), Sequence::min);
        flights.resume(last.fold(own_last, Sequence::max), own.committed, by_all);
    }
}

/// Asks a member for its contents of these blocks, on behalf of the activation.
pub(super) fn fetch(
    cx: &mut Context,
    set: &ReplicaSet,
    flights: &mut Flights,
    from: SocketAddr,
    blocks: &Range<u32>,
) {
    cx.out.send(from, Frame::bare(head_for(Kind::Fetch, OF_ACTIVATION | flights.activation, set, blocks)));
    flights.progressed_at = cx.io.now();
}

/// The sequence up to which the local replica is taken to have all writes.
fn own_complete(cx: &Context, set: &ReplicaSet) -> Sequence {
    match cx.store.chunk(set.chunk) {
        Some(info) if !on(Mutant::IgnoreGaps) => info.version(),
        _ => version_of(set.chunk, cx.store).sequence(),
    }
}
