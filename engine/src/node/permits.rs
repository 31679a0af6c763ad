//! Holds the requests of confined clients to their subtrees ([`wire::rights`]).
//!
//! The shard asks the master what such a client may do with a chunk, and keeps the answer as a permit. Permits in use
//! are renewed in the background, so only the first request for a chunk waits.
//!
//! Invariants:
//! - a permit counts for [`VALID_FOR`] from when it was asked for, so access ends in that time even without a master;
//! - a request is denied only by an answer that was asked for after the request had arrived;
//! - a node's requests for a chunk are passed on in the order of their arrival;
//! - epoch, replica set and lease of a request are those that the master knows: made up, they could lock others out
//!   of the chunk, or make a stale replica its primary;
//! - only a chunk's writer can say that a write was acknowledged: a primary that lacks that write stops serving;
//! - a listing compares its chunk only with chunks that have a permit too;
//! - the relay of a client that is no administrator, confined or not, leads to a replica in a permit. A listener of the
//!   client's own could pass the handshake on, and so get a connection with the rights of this shard's node.

use shards::mutant::{Mutant, on};
use shards::numbers::ByNumber;
use shards::{ConnId, Timestamp};
use std::time::Duration;
use wire::cs_api::{CsRequest, MAX_PERMITS, Permit};
use wire::extents::Listing;
use wire::relay::Relay;
use wire::rights::Rights;
use wire::{ChunkId, DataMeta, Frame, Kind, NodeId, Sequence, Status, decode, flags};

const VALID_FOR: Duration = Duration::from_secs(10);
const RENEW_AFTER: Duration = Duration::from_secs(4);
/// How often permits are looked through for renewal.
const SCAN_EVERY: Duration = Duration::from_secs(1);
/// A question without an answer by then is given up. Its requests are answered with Busy, and the client repeats them.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);
/// Limits for the requests of one node that wait.
const MAX_WAITING: usize = 4096;
const MAX_WAITING_BYTES: usize = 64 << 20;
/// The request ids of questions begin here, apart from those of the session's other requests.
const FIRST_QUESTION: u64 = 1 << 62;

/// What becomes of a request.
#[derive(PartialEq, Debug)]
pub(super) enum Verdict {
    Pass(ConnId, Frame),
    Refuse(ConnId, wire::Head, Status),
}

struct Held {
    permit: Permit,
    asked_at: Timestamp,
    is_used: bool,
}

impl Held {
    fn is_valid(&self, now: Timestamp) -> bool {
        now.since(self.asked_at) < VALID_FOR || on(Mutant::KeepOldPermits)
    }
}

struct Waiting {
    conn: ConnId,
    frame: Frame,
    /// The question that covers it, once that is sent.
    question: Option<u64>,
}

struct Question {
    id: u64,
    asked_at: Timestamp,
    chunks: Vec<ChunkId>,
}

/// A confined node, or one that has asked for a relay.
struct Tenant {
    node: NodeId,
    rights: Rights,
    permits: ByNumber<ChunkId, Held>,
    to_renew: Vec<ChunkId>,
    waiting: Vec<Waiting>,
    /// One at a time: the requests that arrive meanwhile share the next one.
    question: Option<Question>,
}

#[derive(Default)]
pub(super) struct Permits {
    tenants: ByNumber<NodeId, Tenant>,
    questions: u64,
    scan_at: Timestamp,
}

impl Permits {
    /// Decides on a Read, Write, Discard or Relay. `None`: it waits, and [`Permits::next_question`] has to be sent.
    pub fn check(
        &mut self,
        node: NodeId,
        rights: Rights,
        conn: ConnId,
        frame: Frame,
        now: Timestamp,
    ) -> Option<Verdict> {
        if rights.read_only && !matches!(frame.head.kind, Kind::Read | Kind::Relay) {
            return Some(Verdict::Refuse(conn, frame.head, Status::ReadOnly));
        }
        let tenant = self.tenants.entry(node).or_insert_with(|| Tenant::new(node, rights));
        if tenant.rights != rights {
            // The node has a new certificate, and the rights table that says so has not come yet.
            return Some(Verdict::Refuse(conn, frame.head, Status::Busy));
        }
        tenant.check(conn, frame, now)
    }

    /// Forgets the permits of a node if they were given for other rights.
    pub fn reassign(&mut self, node: NodeId, rights: Rights, verdicts: &mut Vec<Verdict>) {
        if let Some(tenant) = self.tenants.get_mut(&node).filter(|tenant| tenant.rights != rights) {
            tenant.give_up(verdicts);
            self.tenants.remove(&node);
        }
    }

    /// The next question for the master about this node, and its request id.
    pub fn next_question(&mut self, node: NodeId, now: Timestamp) -> Option<(u64, CsRequest)> {
        let tenant = self.tenants.get_mut(&node).filter(|tenant| tenant.question.is_none())?;
        let id = FIRST_QUESTION + self.questions;
        let mut chunks = Vec::new();
        for waiting in tenant.waiting.iter_mut().take(MAX_PERMITS) {
            let related = listing_in(&waiting.frame).map_or(Vec::new(), |listing| listing.related_clones);
            if chunks.len() + 1 + related.len() > MAX_PERMITS {
                break;
            }
            waiting.question = Some(id);
            for chunk in [waiting.frame.head.chunk].into_iter().chain(related.iter().map(|of| of.chunk)) {
                if !chunks.contains(&chunk) {
                    chunks.push(chunk);
                }
            }
        }
        let later = tenant.to_renew.len().saturating_sub(MAX_PERMITS - chunks.len());
        chunks.extend(tenant.to_renew.drain(later..));
        if chunks.is_empty() {
            return None;
        }
        self.questions += 1;
        tenant.question = Some(Question { id, asked_at: now, chunks: chunks.clone() });
        Some((id, CsRequest::Permits { node, rights: tenant.rights, chunks }))
    }

    /// Takes the master's answer. Returns the node that it is about, unless it comes too late.
    pub fn answered(
        &mut self,
        id: u64,
        permits: Vec<Permit>,
        now: Timestamp,
        verdicts: &mut Vec<Verdict>,
    ) -> Option<NodeId> {
        let tenant = self.tenants.values_mut().find(|t| t.question.as_ref().is_some_and(|q| q.id == id))?;
        let Question { asked_at, chunks, .. } = tenant.question.take()?;
        for chunk in chunks {
            tenant.permits.remove(&chunk);
        }
        for permit in permits {
            tenant.permits.insert(permit.chunk, Held { permit, asked_at, is_used: false });
        }
        // Those that the question covers come first. Later ones need no question of their own if they pass.
        for Waiting { conn, frame, question } in std::mem::take(&mut tenant.waiting) {
            if question != Some(id) {
                verdicts.extend(tenant.check(conn, frame, now));
                continue;
            }
            verdicts.push(match tenant.judge(&frame, now) {
                Ok(meta) => {
                    let meta = tenant.without_foreign_clones(&frame, meta, now);
                    pass(conn, frame, meta)
                }
                Err(status) => Verdict::Refuse(conn, frame.head, status),
            });
        }
        Some(tenant.node)
    }

    /// Gives up late questions, forgets old permits, and returns the nodes that may have a question to send.
    pub fn tick(&mut self, now: Timestamp, verdicts: &mut Vec<Verdict>) -> Vec<NodeId> {
        let scans = now >= self.scan_at;
        if scans {
            self.scan_at = now.after(SCAN_EVERY);
        }
        for tenant in self.tenants.values_mut() {
            if tenant.question.take_if(|question| now.since(question.asked_at) > ANSWER_TIMEOUT).is_some() {
                tenant.give_up(verdicts);
            }
            if scans {
                tenant.permits.retain(|_, held| held.is_valid(now));
                let is_due = |held: &&Held| held.is_used && now.since(held.asked_at) >= RENEW_AFTER;
                tenant.to_renew =
                    tenant.permits.values().filter(is_due).map(|held| held.permit.chunk).collect();
            }
        }
        self.tenants.retain(|_, tenant| !tenant.permits.is_empty() || !tenant.waiting.is_empty());
        self.tenants.values().filter(|tenant| !tenant.to_renew.is_empty()).map(|tenant| tenant.node).collect()
    }
}

impl Tenant {
    fn new(node: NodeId, rights: Rights) -> Tenant {
        Tenant {
            node,
            rights,
            permits: ByNumber::default(),
            to_renew: Vec::new(),
            waiting: Vec::new(),
            question: None,
        }
    }

    fn give_up(&mut self, verdicts: &mut Vec<Verdict>) {
        verdicts.extend(self.waiting.drain(..).map(|w| Verdict::Refuse(w.conn, w.frame.head, Status::Busy)));
    }

    fn check(&mut self, conn: ConnId, frame: Frame, now: Timestamp) -> Option<Verdict> {
        let must_queue = self.waiting.iter().any(|waiting| waiting.frame.head.chunk == frame.head.chunk);
        let lacks_related = listing_in(&frame)
            .is_some_and(|listing| listing.related_clones.iter().any(|of| !self.has_permit(of.chunk, now)));
        if !must_queue
            && !lacks_related
            && let Ok(meta) = self.judge(&frame, now)
        {
            return Some(pass(conn, frame, meta));
        }
        let frames = self.waiting.iter().map(|waiting| &waiting.frame).chain([&frame]);
        let bytes: usize = frames.map(|frame| frame.meta.len() + frame.payload.len()).sum();
        if self.waiting.len() >= MAX_WAITING || bytes > MAX_WAITING_BYTES {
            return Some(Verdict::Refuse(conn, frame.head, Status::Busy));
        }
        let frame =
            Frame { head: frame.head, meta: frame.meta.detached(), payload: frame.payload.detached() };
        self.waiting.push(Waiting { conn, frame, question: None });
        None
    }

    fn has_permit(&self, chunk: ChunkId, now: Timestamp) -> bool {
        self.permits.get(&chunk).is_some_and(|held| held.is_valid(now))
    }

    /// The metadata from [`Tenant::judge`], without the related clones of a listing that have no permit.
    fn without_foreign_clones(
        &self,
        frame: &Frame,
        meta: Option<DataMeta>,
        now: Timestamp,
    ) -> Option<DataMeta> {
        let Some(Listing { mut related_clones, .. }) = listing_in(frame) else { return meta };
        related_clones.retain(|of| self.has_permit(of.chunk, now));
        let meta = meta.or_else(|| DataMeta::decode(&frame.meta).ok())?;
        Some(DataMeta { crcs: Listing { related_clones, ..Listing::default() }.encode(), ..meta })
    }

    /// Whether a permit covers the request, and the metadata that it gets in place of its own if that claims too much.
    fn judge(&mut self, frame: &Frame, now: Timestamp) -> Result<Option<DataMeta>, Status> {
        let held = self.permits.get_mut(&frame.head.chunk).filter(|held| held.is_valid(now));
        let Held { permit, is_used, .. } = held.ok_or(Status::Denied)?;
        if frame.head.kind == Kind::Relay {
            let Relay { cs, addr, .. } = decode!(Relay, &frame.meta).map_err(|_| Status::BadRequest)?;
            let is_named =
                permit.grant.replicas.iter().any(|replica| (replica.cs, replica.addr) == (cs, addr));
            return if is_named { Ok(None) } else { Err(Status::Denied) };
        }
        if frame.head.epoch != permit.epoch {
            return Err(Status::OldEpoch);
        }
        let (lease, has_grant) = DataMeta::peek(&frame.meta).ok_or(Status::BadRequest)?;
        if frame.head.kind != Kind::Read {
            let held = permit.write_lease.ok_or(Status::Denied)?;
            if held.0 == 0 || lease != held {
                return Err(Status::LeaseLost);
            }
        }
        *is_used = true;
        let claimed = wire::data::sequence_in(&frame.meta);
        let is_writer = permit.write_lease.is_some_and(|held| held.0 != 0);
        let sequence = if is_writer { claimed } else { Sequence(0) };
        if !has_grant && sequence == claimed {
            return Ok(None);
        }
        let meta = DataMeta::decode(&frame.meta).map_err(|_| Status::BadRequest)?;
        Ok(Some(DataMeta { grant: has_grant.then(|| permit.grant.clone()), sequence, ..meta }))
    }
}

/// The question of a read that asks for extents. A malformed one is refused later.
fn listing_in(frame: &Frame) -> Option<Listing> {
    let is_listing = frame.head.kind == Kind::Read && frame.head.has(flags::EXTENTS);
    let meta = is_listing.then(|| DataMeta::decode(&frame.meta).ok())??;
    Listing::decode(&meta.crcs).ok()
}

fn pass(conn: ConnId, frame: Frame, meta: Option<DataMeta>) -> Verdict {
    Verdict::Pass(conn, Frame { meta: meta.map_or(frame.meta, |meta| meta.encode()), ..frame })
}

#[cfg(test)]
mod tests {
    use super::*;
    use shards::Buf;
    use wire::rights::Roles;
    use wire::{CsId, Epoch, FileId, Grant, Head, LeaseId, Replica, Role};

    const NODE: NodeId = NodeId(7);
    const TENANT: Rights = Rights { roles: Roles::CLIENT, root: FileId(5), read_only: false };

    fn grant(cs: u32) -> Grant {
        let replica = Replica { cs: CsId(cs), addr: ([127, 0, 0, 1], 20_000).into(), role: Role::InSync };
        Grant { replicas: vec![replica], min_replicas: 1 }
    }

    fn permit(chunk: u64, write_lease: Option<u64>) -> Permit {
        Permit {
            chunk: ChunkId(chunk),
            epoch: Epoch(3),
            grant: grant(1),
            write_lease: write_lease.map(LeaseId),
        }
    }

    fn request(kind: Kind, chunk: u64, epoch: u32, lease: u64) -> Frame {
        let head = Head { chunk: ChunkId(chunk), epoch: Epoch(epoch), ..Head::new(kind, lease) };
        Frame::data(head, &DataMeta { lease: LeaseId(lease), ..DataMeta::default() }, Buf::empty())
    }

    fn status(verdict: &Verdict) -> Status {
        match verdict {
            Verdict::Pass(..) => Status::Ok,
            Verdict::Refuse(.., status) => *status,
        }
    }

    #[derive(Default)]
    struct Bench {
        permits: Permits,
        now: Timestamp,
    }

    impl Bench {
        fn check(&mut self, frame: Frame) -> Option<Verdict> {
            self.permits.check(NODE, TENANT, ConnId(1), frame, self.now)
        }

        fn ask(&mut self) -> Option<u64> {
            self.permits.next_question(NODE, self.now).map(|(id, _)| id)
        }

        fn answer(&mut self, id: u64, permits: &[Permit]) -> Vec<Verdict> {
            let mut verdicts = Vec::new();
            self.permits.answered(id, permits.to_vec(), self.now, &mut verdicts);
            verdicts
        }

        /// The verdict on a request, if the master has these permits.
        fn decide(&mut self, frame: Frame, permits: &[Permit]) -> Verdict {
            self.check(frame).unwrap_or_else(|| {
                let id = self.ask().expect("a question");
                self.answer(id, permits).pop().expect("a verdict")
            })
        }

        fn pass_time(&mut self, time: Duration) -> Vec<Verdict> {
            let mut verdicts = Vec::new();
            self.now = self.now.after(time);
            self.permits.tick(self.now, &mut verdicts);
            verdicts
        }
    }

    #[test]
    fn a_request_passes_only_within_its_permit() {
        let permits = [permit(1, Some(9)), permit(2, None), permit(3, Some(0))];
        let mut b = Bench::default();
        for (kind, chunk, epoch, lease, expected) in [
            (Kind::Read, 1, 3, 0, Status::Ok),
            (Kind::Write, 1, 3, 9, Status::Ok),
            (Kind::Write, 1, 3, 10, Status::LeaseLost),
            (Kind::Write, 1, 3, 8, Status::LeaseLost),
            (Kind::Read, 1, 4, 0, Status::OldEpoch),
            (Kind::Read, 1, 2, 0, Status::OldEpoch),
            (Kind::Read, 2, 3, 0, Status::Ok),
            (Kind::Discard, 2, 3, 9, Status::Denied),
            (Kind::Write, 3, 3, 0, Status::LeaseLost),
            (Kind::Read, 4, 3, 0, Status::Denied),
        ] {
            let verdict = b.decide(request(kind, chunk, epoch, lease), &permits);
            assert_eq!(status(&verdict), expected, "{kind:?} of chunk {chunk} at {epoch} under {lease}");
        }
        let (read_only, write) = (Rights { read_only: true, ..TENANT }, request(Kind::Write, 1, 3, 9));
        let verdict = Permits::default().check(NODE, read_only, ConnId(1), write, b.now);
        assert_eq!(verdict.as_ref().map(status), Some(Status::ReadOnly));
    }

    #[test]
    fn the_replica_set_of_a_request_is_replaced_by_that_of_the_master() {
        let made_up = DataMeta { grant: Some(grant(66)), ..DataMeta::default() };
        let frame = Frame { meta: made_up.encode(), ..request(Kind::Read, 1, 3, 0) };
        let Verdict::Pass(_, passed) = Bench::default().decide(frame, &[permit(1, None)]) else {
            panic!("refused")
        };
        assert_eq!(DataMeta::decode(&passed.meta).unwrap().grant, Some(grant(1)));
    }

    #[test]
    fn a_listing_is_compared_only_with_chunks_that_have_a_permit() {
        let mut b = Bench::default();
        b.decide(request(Kind::Read, 1, 3, 0), &[permit(1, None)]);
        for (related, is_permitted) in [(2, true), (4, false)] {
            let meta =
                DataMeta { crcs: Listing::question(Some(ChunkId(related))).encode(), ..DataMeta::default() };
            let head = Head { flags: flags::EXTENTS, ..request(Kind::Read, 1, 3, 0).head };
            assert_eq!(b.check(Frame::data(head, &meta, Buf::empty())), None);
            let Some((id, CsRequest::Permits { chunks, .. })) = b.permits.next_question(NODE, b.now) else {
                panic!("no question")
            };
            assert_eq!(chunks, [ChunkId(1), ChunkId(related)]);
            let permits = [permit(1, None), permit(2, None)];
            let Some(Verdict::Pass(_, passed)) = b.answer(id, &permits).pop() else { panic!("refused") };
            assert_eq!(
                listing_in(&passed),
                Some(Listing::question(is_permitted.then_some(ChunkId(related))))
            );
        }
    }

    #[test]
    fn only_the_writer_of_a_chunk_can_claim_that_a_write_was_acknowledged() {
        for (write_lease, expected) in [(None, 0), (Some(0), 0), (Some(9), u64::MAX)] {
            let claim = DataMeta { lease: LeaseId(9), sequence: Sequence(u64::MAX), ..DataMeta::default() };
            let frame = Frame { meta: claim.encode(), ..request(Kind::Read, 1, 3, 9) };
            let Verdict::Pass(_, passed) = Bench::default().decide(frame, &[permit(1, write_lease)]) else {
                panic!("refused")
            };
            assert_eq!(DataMeta::decode(&passed.meta).unwrap().sequence.0, expected, "{write_lease:?}");
        }
    }

    #[test]
    fn an_answer_does_not_deny_a_request_that_is_newer_than_its_question() {
        let mut b = Bench::default();
        assert_eq!(b.check(request(Kind::Read, 1, 3, 0)), None);
        let first = b.ask().unwrap();
        // The read would pass, but must not overtake the write.
        assert_eq!(
            [request(Kind::Write, 1, 3, 9), request(Kind::Read, 1, 3, 1)].map(|f| b.check(f)),
            [None, None]
        );
        assert_eq!((b.ask(), b.answer(first, &[permit(1, Some(0))]).len()), (None, 1));
        let second = b.ask().unwrap();
        let expected = [request(Kind::Write, 1, 3, 9), request(Kind::Read, 1, 3, 1)];
        assert_eq!(
            b.answer(second, &[permit(1, Some(9))]),
            expected.map(|frame| Verdict::Pass(ConnId(1), frame))
        );
    }

    #[test]
    fn a_permit_in_use_is_renewed_without_a_wait_and_ends_without_a_master() {
        let (mut b, read) = (Bench::default(), || request(Kind::Read, 1, 3, 0));
        b.decide(read(), &[permit(1, None)]);
        let mut questions = 0;
        for _ in 0..20 {
            b.pass_time(Duration::from_secs(1));
            if let Some(id) = b.ask() {
                b.answer(id, &[permit(1, None)]);
                questions += 1;
            }
            assert_eq!(b.check(read()).as_ref().map(status), Some(Status::Ok));
        }
        assert_eq!(questions, 5);
        b.pass_time(VALID_FOR);
        assert_eq!(b.check(read()), None);
        let late = b.ask().unwrap();
        assert_eq!(b.pass_time(ANSWER_TIMEOUT * 2).iter().map(status).collect::<Vec<_>>(), [Status::Busy]);
        assert!(b.answer(late, &[permit(1, None)]).is_empty() && b.permits.tenants.is_empty());
    }

    #[test]
    fn other_rights_end_the_permits_and_waiting_requests_are_bounded() {
        let mut b = Bench::default();
        b.decide(request(Kind::Read, 1, 3, 0), &[permit(1, None)]);
        let large =
            || Frame { payload: shards::BufMut::zeroed(4 << 20).freeze(), ..request(Kind::Write, 2, 3, 9) };
        let waiting =
            std::iter::repeat_with(|| b.check(large())).take(100).take_while(Option::is_none).count();
        assert_eq!(waiting, 15);
        let mut verdicts = Vec::new();
        b.permits.reassign(NODE, Rights::of(Roles::CS), &mut verdicts);
        assert_eq!((verdicts.len(), b.check(request(Kind::Read, 1, 3, 0))), (waiting, None));
    }
}
