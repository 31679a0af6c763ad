//! Which replica a lane reads from, and when it asks a second one (docs/internals/reads.md). Decisions only: `route.rs`
//! sends the reads.
//!
//! Invariants:
//! - a secondary is named only together with a watermark that the primary has told at the map's epoch and under the
//!   read's lease;
//! - second reads are a bounded share of all reads, so they can't overload a cluster that is slow everywhere;
//! - a server that is avoided gets one read for each period, so its recovery is noticed.

use shards::Timestamp;
use shards::numbers::ByNumber;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;
use wire::mds_api::ChunkMap;
use wire::{ChunkId, CsId, Epoch, LeaseId, Replica, Sequence};

/// A read is hedged after this time at the earliest. A timer of this period runs while a lane reads.
const MIN_HEDGE_AFTER: Duration = Duration::from_millis(5);
/// And later by the time of its payload at 100 MB/s.
const HEDGE_NS_PER_BYTE: u64 = 10;
/// And by this many times what another replica usually takes, or this one if that is less.
const HEDGE_FACTOR: u32 = 4;
/// So many reads pay for one hedge.
const READS_PER_HEDGE: u32 = 16;
const MAX_HEDGES_SAVED: u32 = 128;
/// A server that was slow or unreachable is avoided for this long, and twice as long each time that it still is.
const AVOID_FOR: Duration = Duration::from_millis(200);
const MAX_DOUBLINGS: u32 = 4;
/// After a secondary has refused a read, the chunk is read from its primary for this long: two `CommitNote`s.
const REFUSED_FOR: Duration = Duration::from_millis(40);
/// Larger reads gain nothing from sharing a send.
const MAX_BATCHED_BYTES: u32 = 16 << 10;
/// A slower server probably has a rotating disk, where the reads of a batch would wait for each other.
const MAX_BATCHED_LATENCY: Duration = Duration::from_millis(2);
const MAX_CHUNKS: usize = 1 << 16;

fn hedge_at(now: Timestamp, usual: Duration, len: u32) -> Timestamp {
    now.after(
        MIN_HEDGE_AFTER + usual * HEDGE_FACTOR + Duration::from_nanos(u64::from(len) * HEDGE_NS_PER_BYTE),
    )
}

/// What the primary has told of a chunk.
struct Told {
    epoch: Epoch,
    lease: LeaseId,
    watermark: Sequence,
    refused_until: Timestamp,
}

#[derive(Default)]
struct Server {
    is_local: bool,
    /// Moving average of its reads; zero until it has answered one.
    usual: Duration,
    /// The same over hundreds of reads.
    long_term: Duration,
    /// The lowest `usual` of the other replicas, when it last won a ranking.
    fastest_other: Duration,
    /// Its last read was late. One alone is a hiccup, such as any disk has.
    was_late: bool,
    /// In how many periods in a row it was slow or unreachable.
    strikes: u32,
    struck_at: Timestamp,
    avoided_until: Timestamp,
}

impl Server {
    /// A remote server keeps to its own chunks, so that the read caches of a cluster hold each block once.
    fn takes_batches(&self) -> bool {
        self.is_local && self.long_term < MAX_BATCHED_LATENCY
    }

    fn avoid(&mut self, now: Timestamp) {
        self.avoided_until = now.after(AVOID_FOR * (1 << (self.strikes - 1).min(MAX_DOUBLINGS)));
    }
}

/// A read of one chunk.
#[derive(Clone, Copy)]
pub(super) struct Read<'a> {
    pub map: &'a ChunkMap,
    pub lease: LeaseId,
    pub len: u32,
    /// Set if many hosts may read the chunk: a number that differs between them.
    pub spread: Option<u64>,
    /// The shard of the previous read, unless it has enough to do. Reads of one shard share sends and wake-ups.
    pub recent: Option<SocketAddr>,
}

/// Where a read goes.
#[derive(Clone, Copy, PartialEq, Debug)]
pub(super) struct Choice {
    pub server: Replica,
    /// To be sent with the read: 0 for the primary.
    pub watermark: Sequence,
    /// When another replica is asked too.
    pub hedge_at: Timestamp,
}

#[derive(Default)]
pub(super) struct Nearest {
    chunks: ByNumber<ChunkId, Told>,
    servers: ByNumber<CsId, Server>,
    /// How many more reads must pay for the hedges so far.
    debt: u32,
}

impl Nearest {
    /// The primary has answered a request with this watermark, which is 0 if secondaries must not be read yet.
    pub fn told(&mut self, map: &ChunkMap, lease: LeaseId, watermark: Sequence) {
        match self.chunks.get_mut(&map.chunk) {
            _ if watermark == Sequence(0) => {}
            Some(told) if (told.epoch, told.lease) == (map.epoch, lease) => {
                told.watermark = told.watermark.max(watermark)
            }
            _ if map.grant.in_sync().count() < 2 => {}
            _ => {
                if self.chunks.len() >= MAX_CHUNKS {
                    self.chunks.clear(); // The primaries tell them again.
                }
                self.chunks.insert(
                    map.chunk,
                    Told { epoch: map.epoch, lease, watermark, refused_until: Timestamp(0) },
                );
            }
        }
    }

    /// The best replica, other than `except`. `None`: only the primary may be read, or no other replica is left.
    pub fn choose(
        &mut self,
        read: Read<'_>,
        except: Option<CsId>,
        now: Timestamp,
        is_local: &dyn Fn(IpAddr) -> bool,
    ) -> Option<Choice> {
        let Read { map, lease, len, spread, recent } = read;
        let recent = recent.filter(|_| len <= MAX_BATCHED_BYTES);
        let is_valid = |told: &&Told| (told.epoch, told.lease) == (map.epoch, lease);
        let told = self.chunks.get(&map.chunk).filter(is_valid)?;
        let mut choice = |at: usize, replica: &Replica, server: &Server| {
            self.debt = self.debt.saturating_sub(1);
            let watermark = if at == 0 { Sequence(0) } else { told.watermark };
            // What is known of the others may be old, as they are not read while this one is.
            let usual = server.fastest_other.min(server.long_term);
            Some(Choice { server: *replica, watermark, hedge_at: hedge_at(now, usual, len) })
        };
        // Most reads of a deep queue follow the previous one to a server that none could outrank.
        if except.is_none()
            && now >= told.refused_until
            && let Some((at, replica)) = map.grant.in_sync().enumerate().find(|(_, r)| recent == Some(r.addr))
            && let Some(server) =
                self.servers.get(&replica.cs).filter(|s| s.takes_batches() && s.strikes == 0)
        {
            return choice(at, replica, server);
        }
        let count = map.grant.in_sync().count().max(1);
        let first = spread.map_or(0, |client| (client.wrapping_add(map.chunk.0) % count as u64) as usize);
        let mut best: Option<(_, usize, &Replica)> = None;
        let mut fastest = [Duration::MAX; 2];
        for (at, replica) in map.grant.in_sync().enumerate() {
            if Some(replica.cs) == except || replica.addr.port() == 0 {
                continue;
            }
            let new = || Server { is_local: is_local(replica.addr.ip()), ..Server::default() };
            let server = self.servers.entry(replica.cs).or_insert_with(new);
            let turn = if server.is_local { at } else { (at + count - first) % count };
            let avoided = (now < server.avoided_until).then_some((server.strikes, server.usual));
            let joins = recent == Some(replica.addr) && server.takes_batches();
            let rank = (avoided, at > 0 && now < told.refused_until, !server.is_local, !joins, turn);
            if best.is_none_or(|(best, ..)| rank < best) {
                best = Some((rank, at, replica));
            }
            fastest = [fastest[0].min(server.usual), fastest[1].min(server.usual.max(fastest[0]))];
        }
        let (_, at, replica) = best?;
        let server = self.servers.get_mut(&replica.cs).expect("it was ranked");
        if server.strikes > 0 && now >= server.avoided_until {
            server.avoid(now); // This read finds out whether it has recovered.
        }
        // Later reads use this figure, so it must be of all replicas.
        if except.is_none() {
            server.fastest_other =
                fastest[usize::from(server.usual == fastest[0])].min(wire::SILENCE_TIMEOUT);
        }
        choice(at, replica, server)
    }

    /// For a read that only this server can answer alone: when it is hedged. `None`: the server is avoided.
    pub fn try_alone(
        &mut self,
        only: &Replica,
        len: u32,
        now: Timestamp,
        is_local: &dyn Fn(IpAddr) -> bool,
    ) -> Option<Timestamp> {
        let new = || Server { is_local: is_local(only.addr.ip()), ..Server::default() };
        let server = Some(only)
            .filter(|only| only.addr.port() != 0)
            .map(|only| self.servers.entry(only.cs).or_insert_with(new))?;
        if now < server.avoided_until {
            return None;
        }
        if server.strikes > 0 {
            server.avoid(now); // This read finds out whether it has recovered.
        }
        self.debt = self.debt.saturating_sub(1);
        Some(hedge_at(now, server.long_term.min(wire::SILENCE_TIMEOUT), len))
    }

    /// Whether one more read may be hedged. If so, it is counted.
    pub fn may_hedge(&mut self) -> bool {
        let may = self.debt < MAX_HEDGES_SAVED * READS_PER_HEDGE;
        self.debt += if may { READS_PER_HEDGE + 1 } else { 0 };
        may
    }

    /// A server has answered a read. `in_time`: before the read's `hedge_at`.
    pub fn answered(&mut self, cs: CsId, took: Duration, in_time: bool) {
        let Some(server) = self.servers.get_mut(&cs) else { return };
        server.usual = if server.usual.is_zero() { took } else { (server.usual * 7 + took) / 8 };
        server.long_term =
            if server.long_term.is_zero() { took } else { (server.long_term * 255 + took) / 256 };
        if in_time {
            (server.was_late, server.strikes, server.avoided_until) = (false, 0, Timestamp(0));
        }
    }

    /// A read was cancelled after this time, so the server takes at least as long.
    pub fn unanswered(&mut self, cs: CsId, waited: Duration) {
        if self.servers.get(&cs).is_some_and(|server| server.usual < waited) {
            self.answered(cs, waited, false);
        }
    }

    /// Whether a read that took so long would have been hedged, by the server's own standard.
    pub fn is_unusually_slow(&self, cs: CsId, took: Duration) -> bool {
        self.servers.get(&cs).is_some_and(|server| took > MIN_HEDGE_AFTER + server.long_term * HEDGE_FACTOR)
    }

    /// A server can't be reached directly, or a replica that was asked later has answered first, or none could be asked.
    pub fn strike(&mut self, cs: CsId, now: Timestamp) {
        if let Some(server) = self.servers.get_mut(&cs)
            && std::mem::replace(&mut server.was_late, true)
        {
            // Reads that fail together count once, or a deep queue would reach the longest time at once.
            if server.strikes == 0 || now.since(server.struck_at) >= AVOID_FOR {
                (server.strikes, server.struck_at) = (server.strikes.saturating_add(1), now);
                server.avoid(now);
            }
        }
    }

    /// A secondary does not answer reads of the chunk now.
    pub fn refused(&mut self, chunk: ChunkId, now: Timestamp) {
        if let Some(told) = self.chunks.get_mut(&chunk) {
            told.refused_until = now.after(REFUSED_FOR);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use wire::{FileId, Grant, Role};

    const LEASE: LeaseId = LeaseId(3);
    const START: Timestamp = Timestamp(1_000_000_000);
    const MS: Duration = Duration::from_millis(1);

    /// Servers 1 to 3 are in sync, and 4 is a learner. Each has its number as the last byte of its address.
    fn map() -> ChunkMap {
        let replica = |n: u8| Replica {
            cs: CsId(n.into()),
            addr: ([10, 0, 0, n], 20_000).into(),
            role: if n < 4 { Role::InSync } else { Role::Learner },
        };
        let grant = Grant { replicas: (1..=4).map(replica).collect(), min_replicas: 2 };
        ChunkMap { index: 0, chunk: ChunkId(7), epoch: Epoch(2), grant, file: FileId(5), is_shared: false }
    }

    fn told() -> Nearest {
        let mut nearest = Nearest::default();
        nearest.told(&map(), LEASE, Sequence(9));
        nearest
    }

    /// On the host of server `local`.
    fn choice(nearest: &mut Nearest, local: u8, spread: Option<u64>, now: Timestamp) -> Choice {
        let read = Read { map: &map(), lease: LEASE, len: 0, spread, recent: None };
        nearest.choose(read, None, now, &|ip| ip == IpAddr::from([10, 0, 0, local])).expect("it was told")
    }

    #[test]
    fn no_secondary_is_read_without_a_watermark_of_this_epoch_and_lease() {
        let may = |nearest: &mut Nearest, epoch, lease| {
            let read = Read { map: &ChunkMap { epoch, ..map() }, lease, len: 0, spread: None, recent: None };
            nearest.choose(read, None, START, &|_| false).is_some()
        };
        let mut nearest = Nearest::default();
        nearest.told(&map(), LEASE, Sequence(0));
        assert!(!may(&mut nearest, Epoch(2), LEASE));
        let mut nearest = told();
        assert!(may(&mut nearest, Epoch(2), LEASE));
        assert!(!may(&mut nearest, Epoch(3), LEASE) && !may(&mut nearest, Epoch(2), LeaseId(4)));
    }

    #[test]
    fn this_host_comes_first_then_the_primary_unless_reads_are_spread() {
        let server = |local, spread| choice(&mut told(), local, spread, START).server.cs.0;
        assert_eq!([1, 2, 3, 4, 9].map(|local| server(local, None)), [1, 2, 3, 1, 1]);
        assert_eq!([0, 1, 2].map(|client| server(9, Some(client))), [2, 3, 1]);
        assert_eq!([0, 1, 2].map(|client| server(3, Some(client))), [3, 3, 3]);
        assert_eq!([1, 2].map(|local| choice(&mut told(), local, None, START).watermark.0), [0, 9]);
    }

    #[test]
    fn only_a_small_read_follows_the_previous_one_and_only_to_a_fast_server_of_this_host() {
        let server = |nearest: &mut Nearest, len, are_local| {
            let recent = Some(map().grant.replicas[2].addr);
            let read = Read { map: &map(), lease: LEASE, len, spread: None, recent };
            nearest.choose(read, None, START, &|_| are_local).expect("it was told").server.cs.0
        };
        assert_eq!(server(&mut told(), 4096, false), 1);
        assert_eq!(server(&mut told(), 1 << 20, true), 1);
        let setbacks: [fn(&mut Nearest); 3] = [
            |nearest| nearest.answered(CsId(3), 8 * MS, true),
            |nearest| nearest.refused(ChunkId(7), START),
            |nearest| (0..2).for_each(|_| nearest.strike(CsId(3), START)),
        ];
        for setback in setbacks {
            let mut nearest = told();
            assert_eq!(server(&mut nearest, 4096, true), 3);
            setback(&mut nearest);
            assert_eq!(server(&mut nearest, 4096, true), 1);
        }
    }

    #[test]
    fn a_read_that_follows_the_previous_one_gets_the_same_choice_unless_that_server_is_left_out() {
        for replica in map().grant.in_sync() {
            let (mut nearest, map) = (told(), &map());
            let read = Read { map, lease: LEASE, len: 4096, spread: None, recent: Some(replica.addr) };
            let [ranked, followed, hedged] = [None, None, Some(replica.cs)]
                .map(|except| nearest.choose(read, except, START, &|_| true).expect("it was told"));
            assert_eq!((ranked.server, followed), (*replica, ranked));
            assert_ne!(hedged.server, *replica);
        }
    }

    #[test]
    fn a_slow_server_gets_one_read_in_each_period_until_it_answers_in_time() {
        let mut nearest = told();
        let twice = |nearest: &mut Nearest, now| [(); 2].map(|()| choice(nearest, 2, None, now).server.cs.0);
        assert_eq!(twice(&mut nearest, START), [2, 2]);
        nearest.strike(CsId(2), START);
        assert_eq!(twice(&mut nearest, START), [2, 2], "a hiccup");
        (0..32).for_each(|_| nearest.strike(CsId(2), START));
        assert_eq!(twice(&mut nearest, START), [1, 1]);
        let mut now = START.after(AVOID_FOR);
        assert_eq!(twice(&mut nearest, now), [2, 1]);
        nearest.strike(CsId(2), now.after(6 * MS));
        now = now.after(AVOID_FOR * 3 / 2);
        assert_eq!(twice(&mut nearest, now), [1, 1], "the period has doubled");
        nearest.answered(CsId(2), MS, true);
        assert_eq!(twice(&mut nearest, now), [2, 2]);
        nearest.refused(ChunkId(7), now);
        assert_eq!([now, now.after(REFUSED_FOR)].map(|now| twice(&mut nearest, now)), [[1, 1], [2, 2]]);
    }

    #[test]
    fn an_answer_is_unusually_slow_only_for_a_server_that_is_usually_fast() {
        let mut nearest = told();
        choice(&mut nearest, 1, None, START);
        nearest.answered(CsId(2), MS / 10, true);
        nearest.answered(CsId(3), 10 * MS, true);
        // The answers of a deep queue after one stall.
        (0..32).for_each(|_| nearest.answered(CsId(2), 15 * MS, true));
        let slow = [(2, MS), (2, 15 * MS), (3, 15 * MS), (3, 50 * MS)];
        assert_eq!(
            slow.map(|(cs, took)| nearest.is_unusually_slow(CsId(cs), took)),
            [false, true, false, true]
        );
    }

    #[test]
    fn the_wait_for_a_hedge_follows_the_other_replicas_and_hedges_are_few() {
        let mut nearest = told();
        let wait = |nearest: &mut Nearest| choice(nearest, 1, None, START).hedge_at.since(START);
        wait(&mut nearest);
        nearest.answered(CsId(1), 50 * MS, false);
        assert_eq!(wait(&mut nearest), MIN_HEDGE_AFTER);
        nearest.unanswered(CsId(2), 10 * MS);
        nearest.unanswered(CsId(3), 20 * MS);
        assert_eq!(wait(&mut nearest), MIN_HEDGE_AFTER + 10 * MS * HEDGE_FACTOR);
        let hedges = (0..10_000).filter(|_| wait(&mut nearest) > MS && nearest.may_hedge()).count() as u32;
        assert!((500..=10_000 / READS_PER_HEDGE + MAX_HEDGES_SAVED).contains(&hedges), "{hedges}");
    }
}
