//! Four replicas on virtual disks, without a metadata service: the test says which set holds.

mod full;
mod near;
mod repairs;
mod versions;

use super::*;
use crate::store::Ticket;
use crate::store::{CHECK_DISK_EVERY, DISK_RESERVE_BYTES, EXTENT_BLOCKS, StoreConfig};
use shards::Buf;
use shards::sim::{CrashKind, FaultEffect, FaultOn, FaultRule, TestIo, VirtualDisk};
use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use wire::Grant;
use wire::data::block_crcs;
use wire::{BLOCK_BYTES, Replica, Sequence, flags};

const CHUNK: ChunkId = ChunkId(7);
const EXTENT_BYTES: u64 = EXTENT_BLOCKS as u64 * BLOCK_BYTES as u64;
/// Units the chunk has at first.
const UNITS: u32 = 40;
const CLIENT: ConnId = ConnId(1000);
/// So many servers were started in this process.
static STARTS: AtomicU64 = AtomicU64::new(1);

fn addr(n: usize) -> SocketAddr {
    (Ipv4Addr::LOCALHOST, n as u16 + 1).into()
}

fn cs(n: usize) -> CsId {
    CsId(n as u32 + 1)
}

struct Side {
    replication: Replication,
    store: Store,
    io: TestIo,
}

impl Side {
    fn open(n: usize, mut io: TestIo) -> Side {
        let config = StoreConfig {
            dir: "shard-000".into(),
            journal_path: "shard-000/journal".into(),
            journal_bytes: 8 << 20,
            capacity_bytes: 64 << 20,
            data_segments: shards::Segments::ONE,
            sharers: 1,
            map_cache_bytes: 1 << 20,
            map_copy_path: None,
            overlay_bytes: 1 << 20,
            is_flash: None,
            cache: None,
        };
        let mut store = Store::open(&mut io, &config).unwrap();
        while !store.is_ready() {
            let (op, result) = io.complete_next().expect("the store opens");
            store.on_disk(&mut io, op, result);
            store.outcomes();
        }
        let replication = Replication::new(Settings {
            me: cs(n),
            incarnation: STARTS.fetch_add(1, Ordering::Relaxed),
            slow_after: Duration::from_secs(10),
            slow_request: Duration::from_secs(1),
            chain_from_bytes: 256 << 10,
        });

        Side { replication, store, io }
    }

    /// Lets the disk and what follows from it go on.
    fn settle(&mut self) {
        loop {
            let mut outcomes: Vec<Outcome> = self.store.outcomes().collect();
            let idle = outcomes.is_empty();
            self.replication.on_store(&mut outcomes, &mut self.store, &mut self.io);
            match self.io.complete_next() {
                Some((op, result)) => {
                    self.store.on_disk(&mut self.io, op, result);
                }
                None if idle => return,
                None => {}
            }
        }
    }

    fn contents(&mut self) -> Vec<u8> {
        let blocks = (UNITS + 8) * EXTENT_BLOCKS;
        self.store.read(&mut self.io, Ticket(1), CHUNK, 0, blocks * BLOCK_BYTES as u32);
        loop {
            for outcome in self.store.outcomes() {
                if let Outcome::Finished { ticket: Ticket(1), result } = outcome {
                    let Ok(Done::Read { data, .. }) = result else { panic!("{result:?}") };
                    return data.chunks(BLOCK_BYTES).map(|block| block[0]).collect();
                }
            }
            let (op, result) = self.io.complete_next().expect("the read ends");
            self.store.on_disk(&mut self.io, op, result);
        }
    }
}

struct Travelling {
    from: usize,
    to: usize,
    frame: Frame,
    is_answer: bool,
}

struct Bench {
    sides: Vec<Side>,
    epoch: Epoch,
    grant: Grant,
    /// The last epoch at which a replica that is not in sync was.
    until: Vec<(CsId, Epoch)>,
    min_replicas: u8,
    below_since: Option<Epoch>,
    /// Of the client.
    lease: LeaseId,
    /// The sequence that the client's reads name as acknowledged.
    acknowledged: Sequence,
    /// Nothing reaches these.
    away: BTreeSet<usize>,
    /// Without them, each request for the blocks of a repair fails.
    has_donors: bool,
    /// Frames that may still be delivered.
    frames_left: usize,
    /// What goes from the first to the second stays on its way.
    late_line: Option<(usize, usize)>,
    on_the_way: Vec<Travelling>,
    /// Bytes of payloads that each has sent to others.
    sent: Vec<usize>,
    replies: Vec<Frame>,
    joined: Vec<CsId>,
    found_slow: Vec<CsId>,
    suspected: Vec<CsId>,
    /// Of the last suspicion.
    reason: String,
    /// Complaints of a replica about its own copy.
    damaged: usize,
    gone: Vec<(u32, u32)>,
    still_lost: Option<Vec<(u32, u32)>>,
    requests: u64,
}

use Role::{InSync, Learner, Stale};

impl Bench {
    /// A chunk with `UNITS` units, all replicas in sync.
    fn new(replicas: usize) -> Bench {
        let mut bench = Bench::unwritten(replicas);
        bench.write(0..UNITS * EXTENT_BLOCKS, 1);
        // Brings the watermark of the first to the disks.
        bench.write(0..1, 1);
        bench.tick();
        bench
    }

    fn unwritten(replicas: usize) -> Bench {
        let mut bench = Bench {
            sides: (0..replicas).map(|n| Side::open(n, TestIo::new(n as u64))).collect(),
            epoch: Epoch(0),
            grant: Grant::default(),
            until: Vec::new(),
            min_replicas: 1,
            below_since: None,
            lease: LeaseId(1),
            acknowledged: Sequence(0),
            away: BTreeSet::new(),
            has_donors: true,
            frames_left: usize::MAX,
            late_line: None,
            on_the_way: Vec::new(),
            sent: vec![0; replicas],
            replies: Vec::new(),
            joined: Vec::new(),
            found_slow: Vec::new(),
            suspected: Vec::new(),
            reason: String::new(),
            damaged: 0,
            gone: Vec::new(),
            still_lost: None,
            requests: 0,
        };
        let all: Vec<(usize, Role)> = (0..replicas).map(|n| (n, InSync)).collect();
        bench.set(&all);
        bench
    }

    /// The set from now on, as the MDS would make it.
    fn set(&mut self, roles: &[(usize, Role)]) {
        for old in self.grant.in_sync() {
            let stays = roles.iter().any(|(n, role)| cs(*n) == old.cs && *role == InSync);
            if !stays {
                self.until.push((old.cs, self.epoch));
            }
        }
        self.until.retain(|(c, _)| !roles.iter().any(|(n, role)| cs(*n) == *c && *role == InSync));
        self.epoch = Epoch(self.epoch.0 + 1);
        let replica = |&(n, role): &(usize, Role)| Replica { cs: cs(n), addr: addr(n), role };
        self.grant = Grant { replicas: roles.iter().map(replica).collect(), min_replicas: self.min_replicas };
        let is_below = self.grant.in_sync().count() < usize::from(self.min_replicas);
        self.below_since = is_below.then(|| self.below_since.unwrap_or(self.epoch));
        self.tell();
    }

    fn primary(&self) -> usize {
        self.grant.primary().unwrap().cs.0 as usize - 1
    }

    /// As the MDS tells it.
    fn set_now(&self) -> ChunkSet {
        ChunkSet {
            chunk: CHUNK,
            epoch: self.epoch,
            grant: self.grant.clone(),
            in_sync_until: self.until.clone(),
            below_minimum_since: self.below_since,
        }
    }

    fn tell(&mut self) {
        let set = self.set_now();
        let primary = self.primary();
        let side = &mut self.sides[primary];
        side.replication.on_command(CsCommand::Repair { set }, &mut side.store, &mut side.io);
        self.run();
    }

    /// Everything goes on until nothing does.
    fn run(&mut self) {
        loop {
            let mut idle = true;
            for n in 0..self.sides.len() {
                self.sides[n].settle();
                for action in self.sides[n].replication.take_actions(Vec::new()) {
                    idle = false;
                    self.deliver(n, action);
                }
            }
            if idle {
                return;
            }
        }
    }

    fn deliver(&mut self, from: usize, action: Action) {
        let (to, frame, is_answer) = match action {
            Action::Reply(CLIENT | crate::coding::OWN, frame) => return self.replies.push(frame),
            Action::ToMds(request) => {
                return match *request {
                    CsRequest::Joined { cs, epoch, .. } if epoch == self.epoch => self.joined.push(cs),
                    CsRequest::Slow { cs, chunks, .. } => {
                        assert_eq!(chunks, [ChunkReport { chunk: CHUNK, epoch: self.epoch }]);
                        self.found_slow.push(cs)
                    }
                    CsRequest::Suspect { cs, chunks, reason } => {
                        self.reason = reason;
                        assert_eq!(chunks, [ChunkReport { chunk: CHUNK, epoch: self.epoch }]);
                        self.suspected.extend(cs)
                    }
                    CsRequest::Damaged { .. } => self.damaged += 1,
                    CsRequest::Gone { first_block, blocks, .. } => self.gone.push((first_block, blocks)),
                    CsRequest::StillLost { lost, .. } => self.still_lost = Some(lost),
                    _ => {}
                };
            }
            Action::Reply(conn, frame) => (conn.0 as usize, frame, true),
            Action::ToPeer(addr, frame) => (addr.port() as usize - 1, frame, false),
        };
        let lacks_donor = frame.head.kind == Kind::Fetch && !self.has_donors;
        if lacks_donor || self.frames_left == 0 || self.away.contains(&from) || self.away.contains(&to) {
            if frame.head.kind == Kind::Fetch {
                // As when the connection fails.
                let Side { replication, store, io } = &mut self.sides[from];
                replication.verify.peer_down(addr(to), io.now());
                replication.follow_up(store, io);
            }
            return;
        }
        self.frames_left -= 1;
        if let Some(sent) = self.sent.get_mut(from) {
            *sent += frame.payload.len();
        }
        let travelling = Travelling { from, to, frame, is_answer };
        match self.late_line == Some((from, to)) {
            true => self.on_the_way.push(travelling),
            false => self.arrive(travelling),
        }
    }

    fn arrive(&mut self, Travelling { from, to, frame, is_answer }: Travelling) {
        let Side { replication, store, io } = &mut self.sides[to];
        match is_answer {
            true => replication.on_peer(addr(from), frame, store, io),
            false => replication.on_request(ConnId(from as u64), frame, store, io),
        }
    }

    /// What was on its way arrives now.
    fn arrive_late(&mut self) {
        self.late_line = None;
        let late = std::mem::take(&mut self.on_the_way);
        assert!(!late.is_empty(), "something is late");
        late.into_iter().for_each(|travelling| self.arrive(travelling));
        self.run();
    }

    fn tick(&mut self) {
        for n in 0..self.sides.len() {
            let Side { replication, store, io } = &mut self.sides[n];
            let now = io.now();
            replication.on_tick(now, store, io);
        }
        self.run();
    }

    /// A client's write or, with `None`, discard. True when it was acknowledged.
    fn change(&mut self, blocks: Range<u32>, value: Option<u8>) -> bool {
        self.change_from(CLIENT, blocks, value)
    }

    fn change_from(&mut self, conn: ConnId, blocks: Range<u32>, value: Option<u8>) -> bool {
        self.requests += 1;
        let mut head = Head::new(if value.is_some() { Kind::Write } else { Kind::Discard }, self.requests);
        (head.chunk, head.epoch, head.flags) = (CHUNK, self.epoch, flags::GRANT);
        head.offset_bytes = blocks.start * BLOCK_BYTES as u32;
        let bytes = (blocks.end - blocks.start) as usize * BLOCK_BYTES;
        let data = value.map_or_else(Vec::new, |v| vec![v; bytes]);
        let meta = DataMeta {
            lease: self.lease,
            grant: Some(self.grant.clone()),
            crcs: block_crcs(&data).collect(),
            ..DataMeta::default()
        };
        let mut frame = Frame::data(head, &meta, Buf::from_slice(&data));
        frame.head.length_bytes = bytes as u32;
        let primary = self.primary();
        let Side { replication, store, io } = &mut self.sides[primary];
        replication.on_request(conn, frame, store, io);
        self.run();
        let answered =
            self.replies.iter().any(|r| r.head.request == self.requests && r.head.status == Status::Ok);
        self.replies.clear();
        answered
    }

    /// What a client reads from the primary: the first byte of the block, or why not.
    fn read(&mut self, block: u32) -> Result<u8, Status> {
        self.try_read(block).expect("an answer")
    }

    /// `None`: it waits.
    fn try_read(&mut self, block: u32) -> Option<Result<u8, Status>> {
        self.requests += 1;
        let mut head = Head::new(Kind::Read, self.requests);
        (head.chunk, head.epoch, head.flags) = (CHUNK, self.epoch, flags::GRANT);
        (head.offset_bytes, head.length_bytes) = (block * BLOCK_BYTES as u32, BLOCK_BYTES as u32);
        let meta = DataMeta {
            lease: self.lease,
            sequence: self.acknowledged,
            grant: Some(self.grant.clone()),
            ..DataMeta::default()
        };
        let primary = self.primary();
        let Side { replication, store, io } = &mut self.sides[primary];
        replication.on_request(CLIENT, Frame::data(head, &meta, Buf::empty()), store, io);
        self.run();
        let reply = self.replies.pop()?;
        Some(if reply.head.status == Status::Ok { Ok(reply.payload[0]) } else { Err(reply.head.status) })
    }

    /// Turns a bit in the first `count` blocks with this value in a replica's file.
    fn damage(&mut self, n: usize, value: u8, count: usize) {
        let disk = self.sides[n].io.disk();
        let blocks = disk.len_of("shard-000/data").expect("a data file") / BLOCK_BYTES as u64;
        let holds = |disk: &VirtualDisk, block: u64| {
            let bytes = disk.peek("shard-000/data", block * BLOCK_BYTES as u64, BLOCK_BYTES);
            bytes.is_some_and(|b| b.iter().all(|&byte| byte == value))
        };
        let there: Vec<u64> = (0..blocks).filter(|b| holds(disk, *b)).take(count).collect();
        assert_eq!(there.len(), count);
        for block in there {
            assert!(disk.flip_bit("shard-000/data", block * BLOCK_BYTES as u64 + 100, 3));
        }
    }

    /// The MDS agrees that what can't be read is given up.
    fn allow_loss(&mut self) {
        let (epoch, primary) = (self.epoch, self.primary());
        let Side { replication, store, io } = &mut self.sides[primary];
        replication.loss_allowed(CHUNK, epoch, store, io);
        self.run();
    }

    /// The MDS answers a complaint of the primary: the set stays as it is.
    fn nobody_else_can_lead(&mut self) {
        let set = self.set_now();
        let primary = self.primary();
        let Side { replication, store, io } = &mut self.sides[primary];
        replication.on_sets(vec![set], &[CHUNK], true, store, io);
        self.run();
    }

    /// The MDS tells the set to a replica that has restarted, and needs it for a repair.
    fn answer_for_set(&mut self, n: usize) {
        let set = self.set_now();
        let Side { replication, store, io } = &mut self.sides[n];
        replication.on_sets(vec![set], &[CHUNK], false, store, io);
        self.run();
    }

    /// The MDS wants a chunk made from this one. Returns whether the replica has it.
    fn fork(&mut self, n: usize, to: ChunkId) -> bool {
        let set = self.set_now();
        let Side { replication, store, io } = &mut self.sides[n];
        replication.on_command(CsCommand::Fork { set, to }, store, io);
        self.run();
        self.sides[n].store.chunk(to).is_some()
    }

    fn write(&mut self, blocks: Range<u32>, value: u8) {
        assert!(self.change(blocks, Some(value)), "acknowledged");
    }

    /// A replica stores a write that nobody acknowledged, as from a primary that died of it.
    fn store_alone(&mut self, n: usize, blocks: Range<u32>, value: u8) {
        let data = vec![value; (blocks.end - blocks.start) as usize * BLOCK_BYTES];
        let mut head = Head::new(Kind::Forward, 1);
        (head.chunk, head.epoch) = (CHUNK, self.epoch);
        head.offset_bytes = blocks.start * BLOCK_BYTES as u32;
        let crcs = block_crcs(&data).collect();
        let meta = DataMeta { sequence: Sequence(500), crcs, ..DataMeta::default() };
        let frame = Frame::data(head, &meta, Buf::from_slice(&data));
        let Side { replication, store, io } = &mut self.sides[n];
        replication.on_request(ConnId(900), frame, store, io);
        self.sides[n].settle();
        self.sides[n].replication.take_actions(Vec::new());
    }

    /// The process ends and starts again.
    fn restart(&mut self, n: usize) {
        let placeholder = Side::open(n, TestIo::new(0));
        let old = std::mem::replace(&mut self.sides[n], placeholder);
        let disk = old.io.crash(CrashKind::Process, 5);
        self.sides[n] = Side::open(n, TestIo::with_disk(disk, 6));
    }

    /// No other replica supplies the blocks for a repair, so damage is reported.
    fn without_donors(mut self) -> Bench {
        self.has_donors = false;
        self
    }

    /// The replica comes back and is filled; returns what that took.
    fn bring_back(&mut self, n: usize, roles: &[(usize, Role)]) -> Stats {
        self.away.remove(&n);
        let before = self.sides[roles[0].0].replication.stats;
        self.joined.clear();
        self.set(roles);
        assert_eq!(self.joined, [cs(n)], "it is to be put in sync");
        let after = self.sides[roles[0].0].replication.stats;
        Stats {
            catch_ups: after.catch_ups - before.catch_ups,
            catch_up_bytes: after.catch_up_bytes - before.catch_up_bytes,
            full_copies: after.full_copies - before.full_copies,
            full_copy_bytes: after.full_copy_bytes - before.full_copy_bytes,
            ..Stats::default()
        }
    }

    fn assert_equal(&mut self) {
        let in_set: Vec<usize> =
            self.grant.replicas.iter().filter(|r| r.role != Stale).map(|r| r.cs.0 as usize - 1).collect();
        let contents: Vec<Vec<u8>> = in_set.iter().map(|n| self.sides[*n].contents()).collect();
        for (n, other) in in_set.iter().zip(&contents) {
            let differs = contents[0].iter().zip(other).position(|(a, b)| a != b);
            assert_eq!(differs, None, "replica {n} differs from {} at this block", in_set[0]);
        }
    }
}

fn caught_up(stats: Stats) -> u64 {
    assert_eq!((stats.catch_ups, stats.full_copies, stats.full_copy_bytes), (1, 0, 0));
    stats.catch_up_bytes / EXTENT_BYTES
}

fn copied_whole(stats: Stats) {
    assert_eq!((stats.catch_ups, stats.catch_up_bytes, stats.full_copies), (0, 0, 1));
    assert!(stats.full_copy_bytes >= u64::from(UNITS) * EXTENT_BYTES - 2 * EXTENT_BYTES, "{stats:?}");
}

#[test]
fn the_secondaries_get_the_watermark_of_a_jobs_write_without_a_tick() {
    for (conn, is_at_once) in [(CLIENT, false), (crate::coding::OWN, true)] {
        let mut b = Bench::new(3);
        b.change_from(conn, 0..1, Some(2));
        let watermark = |n: usize| b.sides[n].store.chunk(CHUNK).unwrap().committed;
        assert_eq!([1, 2].map(|n| watermark(n) == watermark(0)), [is_at_once; 2]);
    }
}

#[test]
fn what_is_there_can_be_read_and_overwritten_when_a_secondary_is_full() {
    let mut b = Bench::new(2);
    let new = UNITS * EXTENT_BLOCKS;
    let io = &mut b.sides[1].io;
    io.disk().set_capacity(DISK_RESERVE_BYTES);
    io.advance(CHECK_DISK_EVERY);
    assert!(!b.change(new - 8..new + 8, Some(2)), "refused");
    assert_eq!((b.read(0), b.read(new)), (Ok(1), Ok(0)), "and undone");
    b.write(3..5, 3);
    b.assert_equal();
    // Each further try would have to be undone too.
    let sent = b.sent[0];
    for n in 1..20 {
        assert!(!b.change(new + 16 * n..new + 16 * n + 1, Some(4)), "refused");
    }
    assert_eq!(b.sent[0], sent, "the one without room is not asked each time");
    let pause = |b: &mut Bench| {
        for side in &mut b.sides {
            side.io.advance(Duration::from_secs(3));
        }
    };
    pause(&mut b);
    assert!(!b.change(new + 16..new + 17, Some(4)), "refused");
    assert_eq!(b.read(new + 16), Ok(0), "and nowhere: who may refuse is asked first");
    b.sides[1].io.disk().set_capacity(u64::MAX);
    pause(&mut b);
    b.write(new + 16..new + 17, 5);
    b.assert_equal();
}

#[test]
fn a_learner_without_room_fails_no_write() {
    let mut b = Bench::new(3);
    b.set(&[(0, InSync), (1, InSync), (2, Stale)]);
    b.write(0..UNITS * EXTENT_BLOCKS, 2);
    // The other hears that this is committed: else all of it would be reconciled, on the learner too.
    b.tick();
    // It is empty, and gets nothing yet.
    b.sides[2] = Side::open(2, TestIo::new(9));
    b.sides[0].replication.set_copy_rate(1);
    b.set(&[(0, InSync), (1, InSync), (2, Learner)]);
    let io = &mut b.sides[2].io;
    io.disk().set_capacity(DISK_RESERVE_BYTES);
    io.advance(CHECK_DISK_EVERY);
    let last = UNITS * EXTENT_BLOCKS - 2; // It would be copied last.
    assert!(!b.change(last..last + 2, Some(3)), "it waits for a set without the learner");
    assert_eq!(b.suspected, [cs(2)]);
    b.set(&[(0, InSync), (1, InSync), (2, Stale)]);
    assert_eq!(b.replies.pop().expect("an answer").head.status, Status::Ok);
    b.assert_equal();
}

#[test]
fn a_quiet_chunk_keeps_nothing_of_its_work() {
    let mut b = Bench::new(2);
    b.set(&[(0, InSync), (1, InSync)]);
    b.write(0..1, 2);
    b.tick();
    let primary = b.sides[0].replication.chunks.primary(CHUNK).expect("it leads");
    assert!(
        primary.is_active() && !primary.is_busy() && b.sides[0].replication.agenda.busy.members().is_empty()
    );
    b.write(0..1, 3);
    b.assert_equal();
}

/// Nobody has to read there for it.
#[test]
fn a_first_write_that_fails_on_the_primary_alone_is_made_equal() {
    let mut b = Bench::unwritten(3);
    // There was room when the primary looked.
    b.sides[0].io.fault(FaultRule::next(FaultOn::Write, "shard-000/data", FaultEffect::NoSpace));
    assert!(!b.change(0..EXTENT_BLOCKS, Some(2)), "refused");
    assert_eq!(b.sides[0].replication.stats.write_bytes, 0);
    b.tick();
    b.assert_equal();
}

/// The primary has lost its power, and the client is gone too.
#[test]
fn a_first_write_that_only_the_others_have_keeps_no_fork_waiting() {
    let mut b = Bench::unwritten(3);
    b.write(0..1, 2);
    b.sides[0] = Side::open(0, TestIo::new(9));
    let to = ChunkId(8);
    for n in 0..3 {
        b.fork(n, to);
    }
    assert_eq!(b.suspected, [cs(0)], "the empty one does not lead");
    b.set(&[(1, InSync), (2, InSync), (0, InSync)]);
    b.tick();
    (0..3).for_each(|n| _ = b.fork(n, to));
    assert!(b.sides.iter().all(|side| side.store.chunk(to).is_some()));
}

#[test]
fn a_fork_that_is_asked_for_late_changes_nothing() {
    let (mut b, to) = (Bench::new(2), ChunkId(8));
    let asked = b.set_now();
    // The original has gone on without it. A fork would get its new epoch, and perhaps data of another file.
    b.set(&[(0, InSync), (1, InSync)]);
    b.write(0..1, 2);
    let Side { replication, store, io } = &mut b.sides[1];
    replication.on_command(CsCommand::Fork { set: asked, to }, store, io);
    (0..3).for_each(|_| b.tick());
    assert!(b.sides[1].store.chunk(to).is_none());
    // The fork has been completed, and is prepared for writes while the repeated request is carried out.
    let set = b.set_now();
    let Side { replication, store, io } = &mut b.sides[1];
    replication.on_command(CsCommand::Fork { set, to }, store, io);
    store.set_epoch(io, Ticket(0), to, Epoch(9));
    replication.on_command(CsCommand::Delete { chunks: vec![CHUNK] }, store, io);
    b.run();
    assert_eq!(b.sides[1].store.chunk(to).map(|info| info.epoch), Some(Epoch(9)));
}

#[test]
fn a_discard_does_not_count_as_written_bytes() {
    let mut b = Bench::new(2);
    let before = b.sides[0].replication.stats.write_bytes;
    b.write(0..3, 2);
    assert!(b.change(0..EXTENT_BLOCKS, None), "discarded");
    assert_eq!(b.sides[0].replication.stats.write_bytes - before, 3 * BLOCK_BYTES as u64);
}

#[test]
fn a_full_primary_refuses_new_data_before_anybody_has_it() {
    let mut b = Bench::new(3);
    b.set(&[(0, InSync), (1, InSync), (2, Stale)]);
    b.write(0..UNITS * EXTENT_BLOCKS, 2);
    b.tick();
    // It gets nothing yet.
    b.sides[0].replication.set_copy_rate(1);
    b.set(&[(0, InSync), (1, InSync), (2, Learner)]);
    let io = &mut b.sides[0].io;
    io.disk().set_capacity(DISK_RESERVE_BYTES);
    io.advance(CHECK_DISK_EVERY);
    let sent = b.sent[0];
    let new = UNITS * EXTENT_BLOCKS;
    assert!(!b.change(new..new + 1, Some(3)), "refused");
    let copies = b.sides[0].replication.stats.full_copies;
    assert_eq!((b.sent[0], copies), (sent, 1), "the filling of the learner does not begin anew");
}

#[test]
fn a_returned_replica_gets_the_units_written_while_it_was_away() {
    let mut b = Bench::new(3);
    b.away.insert(2);
    b.set(&[(0, InSync), (1, InSync), (2, Stale)]);
    b.write(3..4, 2);
    b.write(160..200, 3);
    assert!(b.change(320..336, None), "a whole unit is discarded");
    let stats = b.bring_back(2, &[(0, InSync), (1, InSync), (2, Learner)]);
    assert_eq!(caught_up(stats), 1 + 3, "the discarded unit is only cleared");
    b.assert_equal();
    b.set(&[(0, InSync), (1, InSync), (2, InSync)]);
    b.write(0..1, 9);
    b.assert_equal();
    assert_eq!(b.sides[0].replication.written.after(CHUNK, b.epoch), None, "nobody is missing");
}

#[test]
fn what_a_returned_replica_stored_and_nobody_acknowledged_goes() {
    let mut b = Bench::new(3);
    b.store_alone(2, 100..104, 66);
    b.store_alone(2, UNITS * EXTENT_BLOCKS + 3..UNITS * EXTENT_BLOCKS + 5, 67);
    b.away.insert(2);
    b.set(&[(0, InSync), (1, InSync), (2, Stale)]);
    b.write(0..1, 2);
    let stats = b.bring_back(2, &[(0, InSync), (1, InSync), (2, Learner)]);
    assert_eq!(stats.catch_up_bytes, EXTENT_BYTES + 4 * BLOCK_BYTES as u64, "a unit, and its tail");
    b.assert_equal();
}

#[test]
fn a_catch_up_that_ends_half_way_is_made_good_by_the_next() {
    for frames in [1, 2, 3, 4, 5, 6, 7, 8, 10, 12, 15] {
        let mut b = Bench::new(3);
        b.store_alone(2, 100..104, 66);
        b.away.insert(2);
        b.set(&[(0, InSync), (1, InSync), (2, Stale)]);
        b.write(16..80, 2);
        b.write(300..301, 2);
        // It comes, gets some of it, and a write that nobody acknowledges.
        (b.frames_left, b.until) = (frames, b.until.clone());
        b.away.remove(&2);
        b.set(&[(0, InSync), (1, InSync), (2, Learner)]);
        b.change(200..204, Some(5));
        b.store_alone(2, 400..404, 68);
        b.frames_left = usize::MAX;
        b.away.insert(2);
        b.set(&[(0, InSync), (1, InSync), (2, Stale)]);
        b.write(17..18, 4);
        b.restart(2);
        let stats = b.bring_back(2, &[(0, InSync), (1, InSync), (2, Learner)]);
        assert!(caught_up(stats) < u64::from(UNITS) / 2, "after {frames} frames: {stats:?}");
        b.assert_equal();
    }
}

#[test]
fn who_leads_next_knows_it_too() {
    let mut b = Bench::new(4);
    b.away.insert(3);
    b.set(&[(0, InSync), (1, InSync), (2, InSync), (3, Stale)]);
    b.write(16..32, 2);
    b.tick();
    b.away.insert(0);
    b.set(&[(1, InSync), (2, InSync), (0, Stale), (3, Stale)]);
    b.write(64..80, 3);
    let stats = b.bring_back(3, &[(1, InSync), (2, InSync), (3, Learner), (0, Stale)]);
    assert_eq!(caught_up(stats), 2);
    b.set(&[(1, InSync), (2, InSync), (3, InSync), (0, Stale)]);
    b.write(96..112, 4);
    b.tick();
    let stats = b.bring_back(0, &[(1, InSync), (2, InSync), (3, InSync), (0, Learner)]);
    assert_eq!(caught_up(stats), 2, "it was there for the first write");
    b.assert_equal();
}

#[test]
fn writes_of_unknown_outcome_are_sent_too() {
    let mut b = Bench::new(4);
    // Stored by a secondary and by nobody else: the next primary may reconcile it into all, or away.
    b.store_alone(1, 100..104, 66);
    b.away.extend([0, 3]);
    b.set(&[(1, InSync), (2, InSync), (0, Stale), (3, Stale)]);
    let stats = b.bring_back(3, &[(1, InSync), (2, InSync), (3, Learner), (0, Stale)]);
    assert_eq!(caught_up(stats), 1);
    assert_eq!(b.sides[3].contents()[100], 66);
    b.assert_equal();
}

#[test]
fn a_primary_that_does_not_know_what_was_written_copies_everything() {
    let mut b = Bench::new(3);
    b.away.insert(2);
    b.set(&[(0, InSync), (1, InSync), (2, Stale)]);
    b.write(16..32, 2);
    b.restart(0);
    copied_whole(b.bring_back(2, &[(0, InSync), (1, InSync), (2, Learner)]));
    b.assert_equal();
}

#[test]
fn a_primary_that_started_again_before_the_replica_left_knows_enough() {
    let mut b = Bench::new(3);
    b.restart(0);
    b.away.insert(2);
    b.set(&[(0, InSync), (1, InSync), (2, Stale)]);
    b.write(16..32, 2);
    // Its watermark is older than before: the last write but one is sent again.
    assert_eq!(caught_up(b.bring_back(2, &[(0, InSync), (1, InSync), (2, Learner)])), 2);
    b.assert_equal();
}

#[test]
fn a_replica_that_lost_what_it_had_is_copied_whole() {
    let mut b = Bench::new(3);
    b.away.insert(2);
    b.set(&[(0, InSync), (1, InSync), (2, Stale)]);
    b.sides[2] = Side::open(2, TestIo::new(77));
    copied_whole(b.bring_back(2, &[(0, InSync), (1, InSync), (2, Learner)]));
    b.assert_equal();
    // Cut off in the middle: what it was just given is no proof of more.
    let mut b = Bench::new(3);
    b.away.insert(2);
    b.set(&[(0, InSync), (1, InSync), (2, Stale)]);
    b.sides[2] = Side::open(2, TestIo::new(77));
    b.away.remove(&2);
    b.frames_left = 9;
    b.set(&[(0, InSync), (1, InSync), (2, Learner)]);
    b.frames_left = usize::MAX;
    b.set(&[(0, InSync), (1, InSync), (2, Stale)]);
    copied_whole(b.bring_back(2, &[(0, InSync), (1, InSync), (2, Learner)]));
    b.assert_equal();
}

#[test]
fn a_learner_that_has_everything_is_not_emptied_again() {
    let mut b = Bench::new(3);
    b.away.insert(2);
    b.set(&[(0, InSync), (1, InSync), (2, Stale)]);
    b.restart(0);
    copied_whole(b.bring_back(2, &[(0, InSync), (1, InSync), (2, Learner)]));
    // The word is on its way to the MDS when the connection breaks. The set may have it in sync at any moment.
    let side = &mut b.sides[0];
    side.replication.peer_down(addr(2), "test", &mut side.store, &mut side.io);
    side.replication.peer_up(addr(2), &mut side.store, &mut side.io);
    b.frames_left = 8;
    b.change(0..1, Some(9));
    assert_eq!(b.sides[2].contents()[16..600], b.sides[0].contents()[16..600]);
    assert_eq!(b.sides[0].replication.stats.full_copies, 1);
    b.joined.clear();
    b.frames_left = usize::MAX;
    b.tell();
    assert_eq!(b.joined, [cs(2)], "told again when the MDS asks for the fill again");
}

#[test]
fn a_deleted_copy_is_made_anew_on_the_word_of_the_metadata_service_only() {
    let mut b = Bench::new(3);
    // The second was replaced. The primary has not heard of it, and has work.
    let Side { replication, store, io } = &mut b.sides[1];
    replication.on_command(CsCommand::Delete { chunks: vec![CHUNK] }, store, io);
    b.run();
    b.change(0..1, Some(2));
    b.sides[1].io.advance(Duration::from_secs(5));
    b.tick();
    assert_eq!(b.suspected, [cs(1)], "the metadata service does not answer");
    // A client has the map of a later set, which was replaced too.
    b.epoch = Epoch(b.epoch.0 + 1);
    b.grant.replicas.rotate_left(1);
    assert_eq!(b.primary(), 1);
    assert_eq!(b.read(5), Err(Status::Busy), "if it led, this would be a hole");

    // An answer from before it is added again proves nothing: another Delete may follow it.
    b.set(&[(0, InSync), (2, InSync)]);
    let set = b.set_now();
    let Side { replication, store, io } = &mut b.sides[1];
    replication.on_sets(vec![set], &[CHUNK], false, store, io);
    b.set(&[(0, InSync), (2, InSync), (1, Learner)]);
    assert!(b.joined.is_empty(), "it asks whether it is of the set");
    let set = b.set_now();
    let Side { replication, store, io } = &mut b.sides[1];
    replication.on_sets(vec![set], &[CHUNK], false, store, io);
    b.run();
    assert_eq!(b.joined, [cs(1)]);
    b.set(&[(0, InSync), (2, InSync), (1, InSync)]);
    b.assert_equal();
}

#[test]
fn the_first_write_to_a_chunk_older_than_a_deleted_one_is_sent_once() {
    let mut b = Bench::unwritten(3);
    for Side { replication, store, io } in &mut b.sides {
        replication.on_command(CsCommand::Delete { chunks: vec![ChunkId(CHUNK.0 + 1)] }, store, io);
    }
    b.run();
    b.restart(0);
    b.tell();
    assert!(!b.change(0..1, Some(2)), "the others ask whether theirs was deleted");
    let set = b.set_now();
    for Side { replication, store, io } in &mut b.sides[1..] {
        replication.on_sets(vec![set.clone()], &[CHUNK], false, store, io);
    }
    b.run();
    assert_eq!((b.read(0), &b.sent[..]), (Ok(2), &[2 * BLOCK_BYTES, 0, 0][..]));
}

#[test]
fn a_learner_gets_no_room_for_holes() {
    let mut b = Bench::new(3);
    b.away.insert(2);
    b.set(&[(0, InSync), (1, InSync), (2, Stale)]);
    // The first start writes its map pages, after the second they are on the disk alone: which units are holes is seen as it copies.
    b.restart(0);
    b.restart(0);
    copied_whole(b.bring_back(2, &[(0, InSync), (1, InSync), (2, Learner)]));
    let held = b.sides[2].store.allocated_ranges(CHUNK);
    assert_eq!((held.len(), &held[0]), (1, &(0..UNITS * EXTENT_BLOCKS)), "the last page has room for more");
}

#[test]
fn a_server_that_stays_away_does_not_disturb_the_filling_of_another() {
    let mut b = Bench::new(4);
    b.set(&[(0, InSync), (1, InSync), (2, Stale), (3, Stale)]);
    b.write(0..UNITS * EXTENT_BLOCKS, 2);
    // Nothing is under way between two pieces.
    b.sides[0].replication.set_copy_rate(1);
    b.set(&[(0, InSync), (1, InSync), (2, Learner), (3, Stale)]);
    let Side { replication, store, io } = &mut b.sides[0];
    assert!(replication.queue_depth() > 0, "it is being filled");
    assert!(!replication.wanted_peers().contains(&addr(3)));
    replication.peer_down(addr(3), "not reachable", store, io);
    b.tick();
    assert_eq!(b.sides[0].replication.stats.full_copies, 1, "it did not begin again");
    b.sides[0].replication.set_copy_rate(0);
    b.tick();
    assert_eq!(b.joined, [cs(2)]);
}

#[test]
fn a_replica_that_goes_between_two_pieces_of_a_copy_is_told() {
    let mut b = Bench::new(4);
    b.set(&[(0, InSync), (1, InSync), (2, InSync), (3, Stale)]);
    b.write(0..UNITS * EXTENT_BLOCKS, 2);
    b.sides[0].replication.set_copy_rate(1);
    b.set(&[(0, InSync), (1, InSync), (2, InSync), (3, Learner)]);
    let Side { replication, store, io } = &mut b.sides[0];
    replication.peer_down(addr(2), "not reachable", store, io);
    b.tick();
    assert_eq!(b.suspected, [cs(2)]);
    b.sides[0].replication.set_copy_rate(0);
    b.set(&[(0, InSync), (1, InSync), (2, Stale), (3, Learner)]);
    b.tick();
    assert_eq!(b.joined, [cs(3)]);
}

#[test]
fn a_connection_that_breaks_again_before_the_mds_has_answered_costs_no_write() {
    let mut b = Bench::new(2);
    for value in [2, 3] {
        b.away.insert(1);
        assert!(!b.change(0..1, Some(value)));
        b.away.remove(&1);
        let Side { replication, store, io } = &mut b.sides[0];
        replication.peer_down(addr(1), "test", store, io);
        replication.peer_up(addr(1), store, io);
        b.run();
        assert_eq!(b.replies.pop().expect("an answer").head.status, Status::Ok);
        b.assert_equal();
    }
    assert_eq!(b.suspected, [cs(1)]);
}

#[test]
fn a_replica_that_hangs_is_told_once_it_has_for_long() {
    let mut b = Bench::new(3);
    // Its process answers pings, so that nobody thinks it dead; its disk does not answer.
    b.away.insert(2);
    assert!(!b.change(0..1, Some(2)));
    let mut windows = 0;
    while b.found_slow.is_empty() && windows < 10 {
        windows += 1;
        b.sides[0].io.advance(Duration::from_millis(2001));
        b.tick();
    }
    assert_eq!((b.found_slow.clone(), windows), (vec![cs(2)], 5));
    b.set(&[(0, InSync), (1, InSync), (2, Stale)]);
    b.found_slow.clear();
    for _ in 0..10 {
        b.write(0..1, 3);
        b.sides[0].io.advance(Duration::from_millis(2001));
        b.tick();
    }
    assert!(b.found_slow.is_empty(), "all that remain are well");
}

#[test]
fn one_that_answers_no_prepare_is_given_up_if_the_set_can_spare_it() {
    for (role, min_replicas, given_up) in [(InSync, 2, 1), (InSync, 3, 0), (Learner, 3, 1)] {
        let mut b = Bench::new(3);
        b.min_replicas = min_replicas;
        b.away.insert(2);
        b.set(&[(0, InSync), (1, InSync), (2, role)]);
        b.sides[0].io.advance(Duration::from_secs(8));
        b.tick();
        assert!(b.suspected.is_empty() && b.found_slow.is_empty(), "it may be busy");
        b.sides[0].io.advance(Duration::from_millis(2001));
        b.tick();
        assert_eq!(b.suspected.len() + b.found_slow.len(), given_up, "{role:?}, at least {min_replicas}");
    }
}

#[test]
fn a_primary_that_stood_still_gives_nobody_up() {
    let mut b = Bench::new(3);
    b.min_replicas = 2;
    b.away.insert(2);
    b.set(&[(0, InSync), (1, InSync), (2, InSync)]);
    let pause = Duration::from_secs(20);
    let Side { replication, io, .. } = &mut b.sides[0];
    io.advance(pause);
    replication.stood_still(pause, io.now());
    b.tick();
    assert!(b.suspected.is_empty() && b.found_slow.is_empty(), "its answer may wait to be read");
}

#[test]
fn what_the_last_replica_can_not_read_is_gone_on_all_and_the_rest_is_copied() {
    let mut b = Bench::new(2);
    b.write(32..48, 77);
    b.damage(0, 77, 2);
    assert_eq!(b.sides.len(), 2);
    b.sides.push(Side::open(2, TestIo::new(9)));
    b.away.insert(1);
    b.set(&[(0, InSync), (1, Stale), (2, Learner)]);
    assert_eq!((b.damaged, b.joined.len()), (1, 0), "it met the damage, and tells");
    assert!(b.gone.is_empty(), "another replica might have the blocks");
    assert_eq!((b.read(34), b.read(0)), (Ok(77), Ok(1)), "what is whole can be read");
    assert_eq!(b.read(32), Err(Status::Busy), "another might lead");

    b.nobody_else_can_lead();
    assert!(b.joined.is_empty() && b.gone.is_empty(), "the one that is away may have them, and come back");
    assert_eq!((b.read(34), b.read(32)), (Ok(77), Err(Status::Damaged)));
    b.write(40..41, 78); // Beside them, where the copy failed: nobody waits for the answer.
    b.allow_loss();
    assert_eq!((&b.joined[..], &b.gone[..]), (&[cs(2)][..], &[(32, 2)][..]));
    let complaints = b.damaged;
    b.set(&[(0, InSync), (1, Stale), (2, InSync)]);
    for _ in 0..2 {
        assert_eq!((b.read(32), b.read(33)), (Err(Status::Damaged), Err(Status::Damaged)));
        assert_eq!((b.read(34), b.read(31), b.read(600)), (Ok(77), Ok(1), Ok(1)));
        // The other leads, after a restart.
        b.set(&[(2, InSync), (0, InSync)]);
        b.restart(2);
        b.set(&[(2, InSync), (0, InSync)]);
    }
    assert_eq!(b.damaged, complaints, "what is known to be gone is no reason to complain");

    // One that returns learns it too; what is written anew is whole again, everywhere.
    b.away.remove(&1);
    b.joined.clear();
    b.set(&[(2, InSync), (0, InSync), (1, Learner)]);
    assert_eq!(b.joined, [cs(1)]);
    b.set(&[(1, InSync), (2, InSync), (0, InSync)]);
    assert_eq!((b.read(32), b.read(34)), (Err(Status::Damaged), Ok(77)));
    let still_lost = |b: &mut Bench| {
        let (command, primary) =
            (CsCommand::ListLost { chunk: CHUNK, epoch: b.epoch, known: vec![(32, 2)] }, b.primary());
        let Side { replication, store, io } = &mut b.sides[primary];
        replication.on_command(command, store, io);
        b.run();
        b.still_lost.take()
    };
    assert_eq!(still_lost(&mut b), None);
    b.write(33..34, 5);
    b.tick();
    assert_eq!(still_lost(&mut b), Some(vec![(32, 1)]));
    b.late_line = Some((1, 2));
    b.change(32..33, Some(5));
    assert_eq!(still_lost(&mut b), None, "a replica lacks the write");
    b.arrive_late();
    b.tick();
    assert_eq!(still_lost(&mut b), Some(Vec::new()));
    assert_eq!((b.read(32), b.read(33)), (Ok(5), Ok(5)));
    b.assert_equal();
}

#[test]
fn a_replica_tells_of_damage_that_no_request_meets() {
    let mut b = Bench::new(2).without_donors();
    b.write(32..48, 77);
    b.damage(1, 77, 1);
    let Side { replication, store, io } = &mut b.sides[1];
    replication.on_store(&mut vec![Outcome::Damaged { chunk: CHUNK, block: 32 }], store, io);
    b.run();
    assert_eq!(b.damaged, 1);
}

#[test]
fn damage_that_a_last_replica_finds_at_its_start_is_known_when_clients_read() {
    let mut b = Bench::new(1).without_donors();
    b.write(32..48, 77);
    b.write(0..1, 1); // Brings the watermark of the first to the disk.
    b.damage(0, 77, 1);
    b.restart(0);
    let Side { replication, store, io } = &mut b.sides[0];
    replication.on_store(&mut vec![Outcome::Damaged { chunk: CHUNK, block: 32 }], store, io);
    b.answer_for_set(0);
    assert_eq!(b.damaged, 1);
    b.nobody_else_can_lead();
    assert_eq!((b.read(32), b.read(33)), (Err(Status::Damaged), Ok(77)));
}

/// To the server, it looks like a write that the crash has cut off.
#[test]
fn a_primary_whose_disk_has_lost_the_last_write_before_a_crash_lets_another_lead() {
    for restarts in 1..=2 {
        let mut b = Bench::new(3);
        b.write(32..48, 77);
        b.damage(0, 77, 1);
        (0..restarts).for_each(|_| b.restart(0));
        assert_eq!((b.try_read(32), &b.suspected[..]), (None, &[cs(0)][..]));
        b.set(&[(1, InSync), (2, InSync), (0, InSync)]);
        assert_eq!(b.read(32), Ok(77));
        b.tick(); // The others hear that all have it.
        b.set(&[(0, InSync), (1, InSync), (2, InSync)]);
        assert_eq!((b.read(32), b.suspected.len()), (Ok(77), 1), "it leads again");
        b.assert_equal();
    }
}

#[test]
fn a_primary_with_an_incomplete_write_waits_until_another_one_leads() {
    let mut b = Bench::new(2);
    b.write(32..48, 77);
    b.damage(0, 77, 1);
    b.restart(0);
    for asked in 1..=3 {
        assert_eq!((b.try_read(32), b.suspected.len()), (None, asked));
        b.nobody_else_can_lead(); // The answer to something else.
    }
    b.set(&[(1, InSync), (0, InSync)]);
    assert_eq!(b.read(32), Ok(77));
    b.assert_equal();
}

#[test]
fn a_declined_complaint_is_repeated_while_a_request_waits_for_the_peer() {
    let mut b = Bench::new(2);
    b.away.insert(1);
    assert!(!b.change(0..1, Some(9)));
    let side = &mut b.sides[0];
    side.replication.peer_down(addr(1), "silent for too long", &mut side.store, &mut side.io);
    b.tick();
    for complaints in 1..=3 {
        b.nobody_else_can_lead(); // The set stays as it is.
        b.tick();
        assert_eq!(b.suspected, vec![cs(1); complaints]);
        b.sides[0].io.advance(REPEAT_COMPLAINTS_EVERY);
        b.tick();
    }
}

#[test]
fn damage_is_reported_again_when_the_set_changes_until_the_copy_is_made_anew() {
    let mut b = Bench::new(3).without_donors();
    b.write(32..48, 77);
    b.write(0..1, 1); // Brings the watermark of the first to the disk.
    b.damage(1, 77, 1);
    b.restart(1);
    let Side { replication, store, io } = &mut b.sides[1];
    replication.on_store(&mut vec![Outcome::Damaged { chunk: CHUNK, block: 32 }], store, io);
    b.answer_for_set(1);
    assert_eq!(b.damaged, 1);
    b.set(&[(0, InSync), (1, InSync), (2, Stale)]);
    assert_eq!(b.damaged, 2);
    copied_whole(b.bring_back(1, &[(0, InSync), (1, Learner), (2, Stale)]));
    b.set(&[(0, InSync), (1, InSync), (2, Stale)]);
    assert_eq!(b.damaged, 2);
}

#[test]
fn a_disk_that_is_away_for_a_while_loses_nothing_on_the_last_replica() {
    let mut b = Bench::new(2);
    b.write(32..48, 77);
    b.write(0..1, 1); // Brings the watermark to the disk: a start takes no damage for a write that was cut off.
    b.damage(0, 77, 1);
    b.away.insert(1);
    b.sides.push(Side::open(2, TestIo::new(9)));
    let away = FaultRule::next(FaultOn::Read, "shard-000", FaultEffect::Eio).times(u32::MAX);
    let comes_back = |b: &mut Bench| {
        assert!(!b.sides[0].store.is_ready(), "a server whose disk reads nothing at all stops");
        b.sides[0].io.disk().clear_faults();
        b.restart(0);
        b.tell();
        b.nobody_else_can_lead();
    };
    // During an ordinary copy, and when what can't be read may be given up.
    b.sides[0].io.fault(away.clone());
    b.set(&[(0, InSync), (1, Stale), (2, Learner)]);
    assert_eq!(b.damaged, 0);
    comes_back(&mut b);
    b.sides[0].io.fault(away);
    b.allow_loss();
    comes_back(&mut b);
    assert!(b.joined.is_empty() && b.gone.is_empty());
    b.allow_loss();
    assert_eq!((&b.joined[..], &b.gone[..]), (&[cs(2)][..], &[(32, 1)][..]));
}

/// Two replicas with a minimum of two, of which the second left in the middle of a write that it never got, and clients have
/// read it from the first since.
fn left_below_the_minimum() -> Bench {
    let mut b = Bench::new(2);
    b.min_replicas = 2;
    b.set(&[(0, InSync), (1, InSync)]);
    b.write(32..48, 77);
    b.tick();
    b.away.insert(1);
    assert!(!b.change(64..65, Some(9)), "the other does not answer");
    b.restart(0); // The client's request is forgotten; what it wrote is not.
    b.set(&[(0, InSync), (1, Stale)]);
    assert!(!b.change(66..67, Some(9)), "writes wait below the minimum");
    assert_eq!(b.read(64), Ok(9));
    b
}

#[test]
fn what_a_replica_missed_below_the_minimum_is_remembered_by_a_restarted_primary() {
    for restarts in 0..3 {
        let mut b = left_below_the_minimum();
        for _ in 0..restarts {
            b.restart(0);
            b.tell();
            assert_eq!(b.read(64), Ok(9));
        }
        let took = b.bring_back(1, &[(0, InSync), (1, Learner)]);
        assert_eq!((took.catch_ups, took.full_copies), (1, 0));
        assert!(took.catch_up_bytes <= EXTENT_BYTES, "{} bytes", took.catch_up_bytes);
        b.set(&[(1, InSync), (0, InSync)]);
        assert_eq!((b.read(64), b.read(32)), (Ok(9), Ok(77)));
        b.assert_equal();
    }
}

#[test]
fn writes_go_on_when_the_minimum_is_lowered() {
    let mut b = left_below_the_minimum();
    (b.grant.min_replicas, b.below_since) = (1, None);
    assert!(!b.change(68..69, Some(9)), "a client's word is not enough");
    b.tell();
    b.write(70..71, 9);
}

#[test]
fn one_that_missed_nothing_gives_back_what_the_last_one_has_lost() {
    // The block that was written last, of which the other never heard, and one that both have.
    for (value, block, was) in [(77, 32, 77), (9, 64, 1)] {
        let mut b = left_below_the_minimum();
        b.damage(0, value, 1);
        b.restart(0);
        b.tell();
        assert!(b.read(block).is_err());
        b.nobody_else_can_lead();
        let took = b.bring_back(1, &[(0, InSync), (1, Learner)]);
        assert_eq!((took.full_copies, b.gone.len()), (0, 0));
        // The damaged one complains again, leaves, and is filled.
        b.set(&[(1, InSync), (0, Stale)]);
        b.until.clear();
        assert_eq!(b.read(block), Ok(was));
        let took = b.bring_back(0, &[(1, InSync), (0, Learner)]);
        assert_eq!(took.full_copies, 1);
        b.set(&[(1, InSync), (0, InSync)]);
        b.assert_equal();
    }
}

#[test]
fn who_has_damage_and_led_for_want_of_others_tells_again_when_one_may_be_back() {
    let mut b = Bench::new(2).without_donors();
    b.write(32..48, 77);
    b.damage(0, 77, 1);
    assert_eq!(b.read(32), Err(Status::Busy), "another might lead");
    b.nobody_else_can_lead();
    for complaints in [2, 3] {
        for _ in 0..2 {
            // The other is in sync: clients wait for it.
            assert_eq!((b.read(32), b.damaged), (Err(Status::Busy), complaints));
        }
        b.sides[0].io.advance(Duration::from_millis(2001));
        b.tick();
    }
}

#[test]
fn a_copy_that_met_damage_is_made_again_until_another_replica_can_lead() {
    let mut b = Bench::new(2).without_donors();
    b.write(32..48, 77);
    b.damage(0, 77, 1);
    // The other has not heard that this is committed: it is to be sent again.
    let Side { replication, store, io } = &mut b.sides[0];
    replication.peer_down(addr(1), "test", store, io);
    replication.peer_up(addr(1), store, io);
    assert!(!b.change(0..1, Some(5)), "it waits for that");
    assert_eq!(b.damaged, 1);
    // The metadata service has not heard of the other yet.
    b.nobody_else_can_lead();
    b.nobody_else_can_lead();
    assert_eq!(b.damaged, 2);
    for complaints in [3, 4] {
        b.sides[0].io.advance(Duration::from_millis(2001));
        b.tick();
        assert_eq!(b.damaged, complaints);
    }
}

/// Each replica has one good version of each block, so neither may leave.
#[test]
fn damage_in_both_versions_of_an_unacknowledged_write_loses_nothing() {
    let mut b = Bench::new(2);
    b.write(32..33, 70);
    b.write(33..34, 71);
    b.store_alone(0, 32..33, 80);
    b.store_alone(0, 33..34, 81);
    (0..2).for_each(|n| b.restart(n));
    b.damage(0, 80, 1);
    b.damage(1, 71, 1);
    b.tell();
    b.write(0..1, 5);
    assert_eq!((b.read(32), b.read(33), b.damaged), (Ok(70), Ok(81), 0));
    b.assert_equal();
}

#[test]
fn a_learner_is_not_emptied_on_the_word_of_a_client() {
    let mut b = left_below_the_minimum();
    b.set(&[(0, InSync), (1, Learner)]);
    b.restart(0);
    b.away.remove(&1);
    assert_eq!(b.read(64), Ok(9), "it leads as the client's map says");
    let stats = b.sides[0].replication.stats;
    assert_eq!(
        (stats.catch_ups, stats.full_copies),
        (0, 0),
        "the metadata service has not told what the other has"
    );
    b.tell();
    let stats = b.sides[0].replication.stats;
    assert_eq!((stats.catch_ups, stats.full_copies), (1, 0));
    assert_eq!(b.joined, [cs(1)]);
}

#[test]
fn a_client_can_not_write_blocks_as_gone() {
    let mut b = Bench::new(1);
    let mut head = Head::new(Kind::Write, 77);
    (head.chunk, head.epoch, head.flags) = (CHUNK, b.epoch, flags::GRANT);
    let crcs = [wire::BlockCrc::GONE].into_iter().collect();
    let meta = DataMeta { lease: LeaseId(1), grant: Some(b.grant.clone()), crcs, ..DataMeta::default() };
    let frame = Frame::data(head, &meta, Buf::from_slice(&[0; BLOCK_BYTES]));
    let Side { replication, store, io } = &mut b.sides[0];
    replication.on_request(CLIENT, frame, store, io);
    b.run();
    assert_eq!(b.replies.pop().expect("an answer").head.status, Status::BadRequest);
    assert_eq!(b.read(0), Ok(1));
}

#[test]
fn who_may_have_missed_a_revocation_takes_no_writes() {
    let mut b = Bench::new(1);
    let unsure_after = Duration::from_secs(30);
    b.sides[0].replication.set_lease_timeout(2 * unsure_after);
    let asked = b.sides[0].io.now();
    b.sides[0].replication.leases_known_at(asked);
    b.write(0..1, 2);
    b.sides[0].io.advance(unsure_after + Duration::from_millis(1));
    assert!(!b.change(0..1, Some(3)), "not even if the client's lease is new");
    assert_eq!(b.read(0), Ok(2), "reads go on");
    let asked = b.sides[0].io.now();
    b.sides[0].replication.leases_known_at(asked);
    b.write(0..1, 4);
}

#[test]
fn who_had_a_file_before_another_client_writes_to_it_no_more() {
    let mut b = Bench::new(1);
    b.lease = LeaseId(2);
    b.write(0..1, 2);
    b.lease = LeaseId(1);
    for _ in 0..2 {
        assert!(!b.change(0..1, Some(3)));
        assert_eq!(b.read(0), Ok(2));
        b.restart(0);
    }
}

#[test]
fn nobody_reads_a_write_that_not_all_replicas_have() {
    let mut b = Bench::new(2);
    b.away.insert(1);
    assert!(!b.change(0..1, Some(9)), "the other does not answer");
    assert_eq!((b.try_read(0), b.try_read(1)), (None, Some(Ok(1))));
}

#[test]
fn a_primary_that_was_replaced_has_no_write_acknowledged() {
    let mut b = Bench::new(3);
    let before = (b.epoch, b.grant.clone());
    b.away.insert(0);
    b.set(&[(1, InSync), (2, InSync), (0, Stale)]);
    // It is back, has not heard of that, and a client has the old map too.
    b.away.remove(&0);
    (b.epoch, b.grant) = before;
    assert!(!b.change(0..1, Some(9)));
    assert_eq!([1, 2].map(|n| b.sides[n].contents()[0]), [1, 1]);
}

/// A file that has a chunk alone again writes to it at a new epoch, which only its client knows. Others that shared the
/// chunk may have its old map.
#[test]
fn nobody_reads_by_an_older_map_what_was_written_since() {
    let mut b = Bench::new(3);
    let old = b.epoch;
    b.epoch = Epoch(old.0 + 1);
    b.write(0..1, 2);
    b.epoch = old;
    for _ in 0..2 {
        assert_eq!(b.read(0), Err(Status::OldEpoch));
        b.restart(0);
    }
}

/// Large enough for a chain.
const LARGE: Range<u32> = 100..180;
const LARGE_BYTES: usize = 80 * BLOCK_BYTES;

#[test]
fn a_large_write_leaves_each_replica_once() {
    let mut b = Bench::new(4);
    let whole = UNITS as usize * EXTENT_BYTES as usize;
    assert_eq!(
        b.sent,
        [whole + 3 * BLOCK_BYTES, whole, whole, 0],
        "the first write to a new chunk, and a small one"
    );
    b.sent = vec![0; 4];
    b.write(LARGE, 2);
    assert_eq!(b.sent, [LARGE_BYTES, LARGE_BYTES, LARGE_BYTES, 0]);
    b.assert_equal();
    // Whoever leads, and learners too.
    b.set(&[(3, Learner), (2, InSync), (0, InSync), (1, Stale)]);
    b.sent = vec![0; 4];
    b.write(LARGE, 3);
    assert_eq!(b.sent, [0, 0, LARGE_BYTES, LARGE_BYTES]);
    b.assert_equal();
}

#[test]
fn a_chain_that_is_cut_costs_time_only() {
    let mut b = Bench::new(3);
    b.late_line = Some((1, 2));
    assert!(!b.change(LARGE, Some(2)), "the last one does not have it");
    b.sides[0].io.advance(Duration::from_millis(999));
    b.tick();
    assert_eq!(b.sides[2].contents()[100], 1);
    b.sides[0].io.advance(Duration::from_millis(2));
    b.tick();
    b.assert_equal();
    b.write(LARGE, 3);
    b.assert_equal();
    assert!(b.suspected.is_empty() && b.found_slow.is_empty(), "it is nobody's fault");
    // The chain is tried again after a while.
    b.late_line = None;
    b.sides[0].io.advance(Duration::from_secs(60));
    b.sent = vec![0; 3];
    b.write(LARGE, 4);
    assert_eq!(b.sent, [LARGE_BYTES, LARGE_BYTES, 0]);
}

/// A write whose payload has yet to reach the last replica.
fn late_in_a_chain() -> (Bench, Vec<Travelling>) {
    let mut b = Bench::new(3);
    b.late_line = Some((1, 2));
    assert!(!b.change(LARGE, Some(2)));
    b.late_line = None;
    let late = std::mem::take(&mut b.on_the_way);
    (b, late)
}

#[test]
fn what_is_late_in_a_chain_does_not_land_over_newer_bytes() {
    // It was sent again meanwhile.
    let mut b = Bench::new(3);
    b.late_line = Some((1, 2));
    assert!(!b.change(LARGE, Some(2)));
    b.sides[0].io.advance(Duration::from_secs(1));
    b.tick();
    b.write(LARGE, 3);
    b.arrive_late();
    assert_eq!(b.sides[2].contents()[100], 3);
    b.assert_equal();

    // The primary began anew at the same epoch.
    let (mut b, late) = late_in_a_chain();
    let Side { replication, store, io } = &mut b.sides[0];
    replication.peer_down(addr(2), "test", store, io);
    replication.peer_up(addr(2), store, io);
    b.run();
    b.write(LARGE, 3);
    b.on_the_way = late;
    b.arrive_late();
    b.assert_equal();

    // Another one leads.
    let (mut b, late) = late_in_a_chain();
    b.away.insert(0);
    b.set(&[(2, InSync), (1, InSync), (0, Stale)]);
    b.write(LARGE, 3);
    b.on_the_way = late;
    b.arrive_late();
    b.assert_equal();
}

#[test]
fn a_payload_may_come_before_its_announcement() {
    let mut b = Bench::new(3);
    b.late_line = Some((0, 2));
    assert!(!b.change(LARGE, Some(2)));
    assert_eq!(b.sides[2].contents()[100], 1, "nothing is stored on the word of another secondary");
    b.arrive_late();
    b.assert_equal();
    assert_eq!(b.sides[2].contents()[100], 2);
    assert_eq!(b.sides[2].replication.remembered(), 0);
}

#[test]
fn halves_that_wait_in_vain_are_forgotten() {
    for (line, sender) in [((0, 2), 0), ((1, 2), 1)] {
        let mut b = Bench::new(3);
        b.late_line = Some(line);
        assert!(!b.change(LARGE, Some(2)));
        assert_eq!(b.sides[2].replication.remembered(), 1, "from {sender}");
        b.away.insert(0);
        b.sides[2].io.advance(Duration::from_secs(2));
        b.tick();
        assert_eq!(b.sides[2].replication.remembered(), 0);
    }
}

#[test]
fn what_is_damaged_in_a_chain_comes_from_the_primary() {
    let mut b = Bench::new(3);
    b.late_line = Some((1, 2));
    assert!(!b.change(LARGE, Some(2)));
    let pass = b.on_the_way.iter_mut().find(|t| t.frame.head.kind == Kind::Pass).expect("passed on");
    pass.frame.payload = Buf::from_slice(&vec![7; LARGE_BYTES]);
    b.arrive_late();
    assert_eq!(b.sides[2].contents()[100], 1);
    b.sides[0].io.advance(Duration::from_secs(1));
    b.tick();
    assert!(b.suspected.is_empty());
    b.assert_equal();
}

#[test]
fn reconciliation_takes_no_space_for_holes() {
    let mut b = Bench::new(3);
    let hole = (UNITS + 2) * EXTENT_BLOCKS;
    // After the second start its map page is not in memory: the primary does not know where the holes are.
    b.restart(0);
    b.restart(0);
    b.tell();
    b.store_alone(1, hole..hole + 4 * EXTENT_BLOCKS, 66);
    b.set(&[(0, InSync), (1, InSync), (2, InSync)]);
    b.write(0..1, 2);
    b.assert_equal();
    let used: Vec<u64> = b.sides.iter().map(|side| side.store.used_bytes()).collect();
    assert_eq!(used, [used[0]; 3]);
}
