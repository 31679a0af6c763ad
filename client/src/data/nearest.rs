//! Which replica a lane reads from, and when it asks a second one (docs/internals/reads.md). Decisions only: `route.rs`
//! sends the reads.
//!
//! Invariants:
//! - a secondary is named only together with a watermark that the primary has told at the map's epoch and under the
//!   read's lease;
//! - second reads are a bounded share of all reads, so they can't overload a cluster that is slow everywhere;
//! - a server that is avoided gets one read for each period, so its recovery is noticed.

use super::chunks::Chunk;
use super::table::Table;
use shards::Timestamp;
use shards::mutant::{Mutant, on};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;
use wire::mds_api::ChunkMap;
use wire::{CsId, Replica, Sequence};

/// A read is hedged after this time at the earliest. A timer of this period runs while a lane reads.
const MIN_HEDGE_AFTER_NS: u64 = 5_000_000;
/// And later by the time of its payload at 100 MB/s.
const HEDGE_NS_PER_BYTE: u64 = 10;
/// And by this many times what another replica usually takes, or this one if that is less.
const HEDGE_FACTOR: u64 = 4;
/// So many reads pay for one hedge.
const READS_PER_HEDGE: u32 = 16;
const MAX_HEDGES_SAVED: u32 = 128;
/// A server that was slow or unreachable is avoided for this long, and twice as long each time that it still is.
const AVOID_FOR: Duration = Duration::from_millis(200);
const MAX_DOUBLINGS: u32 = 4;
/// After a secondary has refused a read, the chunk is read from its primary for this long: two `CommitNote`s.
pub(super) const REFUSED_FOR: Duration = Duration::from_millis(40);
/// Larger reads gain nothing from sharing a send.
const MAX_BATCHED_BYTES: u32 = 16 << 10;
/// A slower server probably has a rotating disk, where the reads of a batch would wait for each other.
const MAX_BATCHED_LATENCY_NS: u64 = 2_000_000;
const SILENCE_NS: u64 = wire::SILENCE_TIMEOUT.as_nanos() as u64;
/// The ranks of servers on other hosts. The odd ones between them spread reads.
const IN_ROOM: u64 = 2;
const IN_OTHER_ROOM: u64 = 4;

#[cold]
fn distance(cs: CsId, neighbours: &[CsId]) -> u64 {
    let is_near = neighbours.is_empty() || neighbours.binary_search(&cs).is_ok();
    if is_near || on(Mutant::ReadAcrossRooms) { IN_ROOM } else { IN_OTHER_ROOM }
}

fn hedge_at(now: Timestamp, usual_ns: u64, len: u32) -> Timestamp {
    Timestamp(now.0 + MIN_HEDGE_AFTER_NS + usual_ns * HEDGE_FACTOR + u64::from(len) * HEDGE_NS_PER_BYTE)
}

#[derive(Default)]
struct Server {
    is_local: bool,
    /// [`IN_ROOM`] or [`IN_OTHER_ROOM`].
    distance: u64,
    /// Moving average of its reads; zero until it has answered one.
    usual_ns: u64,
    /// The same over hundreds of reads.
    long_term_ns: u64,
    /// The lowest `usual_ns` of the other replicas, when it last won a ranking.
    fastest_other_ns: u64,
    /// [`Nearest::answers`] at that ranking.
    ranked_at: Option<u64>,
    /// Its last read was late. One alone is a hiccup, such as any disk has.
    was_late: bool,
    /// In how many periods in a row it was slow or unreachable.
    strikes: u32,
    struck_at: Timestamp,
    avoided_until: Timestamp,
}

impl Server {
    fn new(replica: &Replica, neighbours: &[CsId], is_local: &dyn Fn(IpAddr) -> bool) -> Server {
        Server {
            is_local: is_local(replica.addr.ip()),
            distance: distance(replica.cs, neighbours),
            ..Server::default()
        }
    }

    /// A remote server keeps to its own chunks, so that the read caches of a cluster hold each block once.
    fn takes_batches(&self) -> bool {
        self.is_local && self.long_term_ns < MAX_BATCHED_LATENCY_NS
    }

    /// 0 unless it is avoided. Among those that are, fewer strikes come first, and then the shorter usual time.
    fn avoidance(&self, now: Timestamp) -> u64 {
        if now >= self.avoided_until {
            return 0;
        }
        u64::from(self.strikes.min(u16::MAX.into())) << 40 | self.usual_ns.min((1 << 40) - 1)
    }

    fn avoid(&mut self, now: Timestamp) {
        self.avoided_until = now.after(AVOID_FOR * (1 << (self.strikes - 1).min(MAX_DOUBLINGS)));
    }
}

/// A read of one chunk.
#[derive(Clone, Copy)]
pub(super) struct Read<'a, 'map> {
    pub map: &'map ChunkMap,
    pub chunk: &'a Chunk,
    pub len: u32,
    /// Set if many hosts may read the chunk: a number that differs between them.
    pub spread: Option<u64>,
    /// The shard of the previous read, unless it has enough to do. Reads of one shard share sends and wake-ups.
    pub recent: Option<&'a SocketAddr>,
}

/// Where a read goes.
#[derive(Clone, Copy, PartialEq, Debug)]
pub(super) struct Choice<'map> {
    pub server: &'map Replica,
    /// To be sent with the read: 0 for the primary.
    pub watermark: Sequence,
    /// When another replica is asked too.
    pub hedge_at: Timestamp,
    /// Whether the next read may follow this one.
    pub takes_batches: bool,
}

#[derive(Default)]
pub(super) struct Nearest {
    servers: Table<CsId, Server>,
    /// How many more reads must pay for the hedges so far.
    debt: u32,
    /// Counts the changes of usual times.
    answers: u64,
    /// The servers in this host's room, in order. Empty if none is nearer than another.
    neighbours: Arc<[CsId]>,
}

impl Nearest {
    pub fn set_neighbours(&mut self, neighbours: Arc<[CsId]>) {
        self.servers.iter_mut().for_each(|(cs, server)| server.distance = distance(cs, &neighbours));
        self.neighbours = neighbours;
    }

    /// The best replica, other than `except`. `None`: only the primary may be read, or no other replica is left.
    #[inline(always)]
    pub fn choose<'map>(
        &mut self,
        mut read: Read<'_, 'map>,
        except: Option<CsId>,
        now: Timestamp,
        is_local: &dyn Fn(IpAddr) -> bool,
    ) -> Option<Choice<'map>> {
        let watermark = read.chunk.watermark(read.map.epoch)?;
        read.recent = read.recent.filter(|_| read.len <= MAX_BATCHED_BYTES);
        // Most reads of a deep queue follow the previous one to a server that none could outrank.
        let (at, replica, server) = if except.is_none()
            && now >= read.chunk.refused_until
            && let Some(recent) = read.recent
            && let Some((at, replica)) = read.map.grant.in_sync().enumerate().find(|(_, r)| r.addr == *recent)
            && let Some(server) =
                self.servers.get_mut(&replica.cs).filter(|s| s.takes_batches() && s.strikes == 0)
        {
            (at, replica, &*server)
        } else {
            self.rank(read, except, now, is_local)?
        };
        // What is known of the others may be old, as they are not read while this one is.
        let hedge_at = hedge_at(now, server.fastest_other_ns.min(server.long_term_ns), read.len);
        let takes_batches = server.takes_batches();
        self.debt = self.debt.saturating_sub(1);
        Some(Choice {
            server: replica,
            watermark: if at == 0 { Sequence(0) } else { watermark },
            hedge_at,
            takes_batches,
        })
    }

    /// The best replica, with its position among those in sync.
    #[inline(always)]
    fn rank<'map>(
        &mut self,
        Read { map, chunk, spread, recent, .. }: Read<'_, 'map>,
        except: Option<CsId>,
        now: Timestamp,
        is_local: &dyn Fn(IpAddr) -> bool,
    ) -> Option<(usize, &'map Replica, &Server)> {
        let first = spread.map_or(0, |client| {
            (client.wrapping_add(map.chunk.0) % map.grant.in_sync().count().max(1) as u64) as usize
        });
        let is_refused = now < chunk.refused_until;
        let mut is_of_all = except.is_none();
        let mut best = None;
        let mut best_rank = u64::MAX;
        let mut fastest = [u64::MAX; 2];
        for (at, replica) in map.grant.in_sync().enumerate() {
            if Some(replica.cs) == except || replica.addr.port() == 0 {
                continue;
            }
            let neighbours = &self.neighbours;
            let new = move || Server::new(replica, neighbours, is_local);
            let server = self.servers.get_or_insert_with(replica.cs, new);
            // The lowest rank wins, and a higher bit outweighs all lower ones. Among equals the earlier replica wins.
            let nearness = match server.is_local {
                true => u64::from(!(recent == Some(&replica.addr) && server.takes_batches())),
                false => server.distance + u64::from(at < first),
            };
            let rank = server.avoidance(now) << 4 | u64::from(is_refused && at > 0) << 3 | nearness;
            if rank < best_rank {
                best_rank = rank;
                best = Some((at, replica));
                // No later replica can outrank this one, and no usual time has changed since it last won.
                if rank == u64::from(recent.is_none()) && server.ranked_at == Some(self.answers) {
                    is_of_all = false;
                    break;
                }
            }
            fastest = [fastest[0].min(server.usual_ns), fastest[1].min(server.usual_ns.max(fastest[0]))];
        }
        let (at, replica) = best?;
        let server = self.servers.get_mut(&replica.cs).expect("it was ranked");
        if server.strikes > 0 && now >= server.avoided_until {
            server.avoid(now); // This read finds out whether it has recovered.
        }
        // Later reads use this figure, so it must be of all replicas.
        if is_of_all {
            server.ranked_at = Some(self.answers);
            server.fastest_other_ns = fastest[usize::from(server.usual_ns == fastest[0])].min(SILENCE_NS);
            // The other room is read only for a reason, and is late only by its own standard.
            if server.distance == IN_OTHER_ROOM {
                server.fastest_other_ns = SILENCE_NS;
            }
        }
        Some((at, replica, server))
    }

    /// For a read that only this server can answer alone: when it is hedged. `None`: the server is avoided.
    pub fn try_alone(
        &mut self,
        only: &Replica,
        len: u32,
        now: Timestamp,
        is_local: &dyn Fn(IpAddr) -> bool,
    ) -> Option<Timestamp> {
        let new = || Server::new(only, &self.neighbours, is_local);
        let server = Some(only)
            .filter(|only| only.addr.port() != 0)
            .map(|only| self.servers.get_or_insert_with(only.cs, new))?;
        if now < server.avoided_until {
            return None;
        }
        if server.strikes > 0 {
            server.avoid(now); // This read finds out whether it has recovered.
        }
        self.debt = self.debt.saturating_sub(1);
        Some(hedge_at(now, server.long_term_ns.min(SILENCE_NS), len))
    }

    /// The servers that are avoided, and have been for several periods.
    pub fn long_avoided(&mut self, now: Timestamp) -> impl Iterator<Item = CsId> {
        let is_avoided = move |server: &Server| server.strikes >= MAX_DOUBLINGS && now < server.avoided_until;
        self.servers.iter_mut().filter_map(move |(cs, server)| is_avoided(server).then_some(cs))
    }

    /// Whether one more read may be hedged. If so, it is counted.
    pub fn may_hedge(&mut self) -> bool {
        let may = self.debt < MAX_HEDGES_SAVED * READS_PER_HEDGE;
        self.debt += if may { READS_PER_HEDGE + 1 } else { 0 };
        may
    }

    /// A server has answered a read. `in_time`: before the read's `hedge_at`.
    #[inline]
    pub fn answered(&mut self, cs: CsId, took_ns: u64, in_time: bool) {
        let Some(server) = self.servers.get_mut(&cs) else { return };
        self.answers += 1;
        server.usual_ns = if server.usual_ns == 0 { took_ns } else { (server.usual_ns * 7 + took_ns) / 8 };
        server.long_term_ns =
            if server.long_term_ns == 0 { took_ns } else { (server.long_term_ns * 255 + took_ns) / 256 };
        if in_time {
            (server.was_late, server.strikes, server.avoided_until) = (false, 0, Timestamp(0));
        }
    }

    /// A read was cancelled after this time, so the server takes at least as long.
    pub fn unanswered(&mut self, cs: CsId, waited_ns: u64) {
        if self.servers.get(&cs).is_some_and(|server| server.usual_ns < waited_ns) {
            self.answered(cs, waited_ns, false);
        }
    }

    /// Whether a read that took so long would have been hedged, by the server's own standard.
    pub fn is_unusually_slow(&self, cs: CsId, took_ns: u64) -> bool {
        self.servers
            .get(&cs)
            .is_some_and(|server| took_ns > MIN_HEDGE_AFTER_NS + server.long_term_ns * HEDGE_FACTOR)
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
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::LazyLock;
    use wire::{ChunkId, Epoch, FileId, Grant, Role};

    const START: Timestamp = Timestamp(1_000_000_000);
    const MS: u64 = 1_000_000;
    static MAP: LazyLock<ChunkMap> = LazyLock::new(map);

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

    fn told(watermark: u64) -> Chunk {
        let mut chunk = Chunk::default();
        chunk.note_watermark(&MAP, Sequence(watermark));
        chunk
    }

    /// On the host of server `local`.
    fn choice(nearest: &mut Nearest, local: u8, spread: Option<u64>, now: Timestamp) -> Choice<'static> {
        let read = Read { map: &MAP, chunk: &told(9), len: 0, spread, recent: None };
        nearest.choose(read, None, now, &|ip| ip == IpAddr::from([10, 0, 0, local])).expect("it was told")
    }

    #[test]
    fn no_secondary_is_read_without_a_watermark_of_this_epoch() {
        let may = |chunk: &Chunk, epoch| {
            let read = Read { map: &ChunkMap { epoch, ..map() }, chunk, len: 0, spread: None, recent: None };
            Nearest::default().choose(read, None, START, &|_| false).is_some()
        };
        assert!(may(&told(9), Epoch(2)));
        assert!(!may(&told(0), Epoch(2)) && !may(&told(9), Epoch(3)));
    }

    #[test]
    fn after_a_refusal_the_primary_is_read_for_a_while() {
        let mut nearest = Nearest::default();
        let mut chunk = told(9);
        chunk.refused_until = START.after(REFUSED_FOR);
        let recent = &MAP.grant.replicas[2].addr;
        let read = Read { map: &MAP, chunk: &chunk, len: 4096, spread: None, recent: Some(recent) };
        let server = |now| nearest.choose(read, None, now, &|ip| ip == recent.ip()).unwrap().server.cs.0;
        assert_eq!([START, START, chunk.refused_until].map(server), [1, 1, 3]);
    }

    #[test]
    fn this_host_comes_first_then_the_primary_unless_reads_are_spread() {
        let server = |local, spread| choice(&mut Nearest::default(), local, spread, START).server.cs.0;
        assert_eq!([1, 2, 3, 4, 9].map(|local| server(local, None)), [1, 2, 3, 1, 1]);
        assert_eq!([0, 1, 2].map(|client| server(9, Some(client))), [2, 3, 1]);
        assert_eq!([0, 1, 2].map(|client| server(3, Some(client))), [3, 3, 3]);
        assert_eq!(
            [1, 2].map(|local| choice(&mut Nearest::default(), local, None, START).watermark.0),
            [0, 9]
        );
    }

    #[test]
    fn this_room_comes_before_the_primary_and_a_distant_server_is_not_late() {
        let mut nearest = Nearest::default();
        assert_eq!(choice(&mut nearest, 9, None, START).server.cs.0, 1);
        nearest.set_neighbours([CsId(3)].into());
        assert_eq!(
            [None, Some(0), Some(2)].map(|spread| choice(&mut nearest, 9, spread, START).server.cs.0),
            [3; 3]
        );
        [(1, 10 * MS), (3, MS / 10)]
            .into_iter()
            .for_each(|(cs, took)| nearest.answered(CsId(cs), took, true));
        (0..2).for_each(|_| nearest.strike(CsId(3), START));
        let distant = choice(&mut nearest, 9, None, START);
        assert_eq!((distant.server.cs.0, distant.hedge_at), (1, hedge_at(START, 10 * MS, 0)));
    }

    #[test]
    fn only_a_small_read_follows_the_previous_one_and_only_to_a_fast_server_of_this_host() {
        let server = |nearest: &mut Nearest, len, are_local| {
            let recent = Some(&MAP.grant.replicas[2].addr);
            let read = Read { map: &map(), chunk: &told(9), len, spread: None, recent };
            nearest.choose(read, None, START, &|_| are_local).expect("it was told").server.cs.0
        };
        assert_eq!(server(&mut Nearest::default(), 4096, false), 1);
        assert_eq!(server(&mut Nearest::default(), 1 << 20, true), 1);
        let setbacks: [fn(&mut Nearest); 2] = [
            |nearest| nearest.answered(CsId(3), 8 * MS, true),
            |nearest| (0..2).for_each(|_| nearest.strike(CsId(3), START)),
        ];
        for setback in setbacks {
            let mut nearest = Nearest::default();
            assert_eq!(server(&mut nearest, 4096, true), 3);
            setback(&mut nearest);
            assert_eq!(server(&mut nearest, 4096, true), 1);
        }
    }

    #[test]
    fn a_read_that_follows_the_previous_one_gets_the_same_choice_unless_that_server_is_left_out() {
        for replica in map().grant.in_sync() {
            let mut nearest = Nearest::default();
            let read =
                Read { map: &MAP, chunk: &told(9), len: 4096, spread: None, recent: Some(&replica.addr) };
            let [ranked, followed, hedged] = [None, None, Some(replica.cs)]
                .map(|except| nearest.choose(read, except, START, &|_| true).expect("it was told"));
            assert_eq!((ranked.server, followed), (replica, ranked));
            assert_ne!(hedged.server, replica);
        }
    }

    #[test]
    fn a_slow_server_gets_one_read_in_each_period_until_it_answers_in_time() {
        let mut nearest = Nearest::default();
        let twice = |nearest: &mut Nearest, now| [(); 2].map(|()| choice(nearest, 2, None, now).server.cs.0);
        assert_eq!(twice(&mut nearest, START), [2, 2]);
        nearest.strike(CsId(2), START);
        assert_eq!(twice(&mut nearest, START), [2, 2], "a hiccup");
        (0..32).for_each(|_| nearest.strike(CsId(2), START));
        assert_eq!(twice(&mut nearest, START), [1, 1]);
        let mut now = START.after(AVOID_FOR);
        assert_eq!(twice(&mut nearest, now), [2, 1]);
        nearest.strike(CsId(2), Timestamp(now.0 + 6 * MS));
        now = now.after(AVOID_FOR * 3 / 2);
        assert_eq!(twice(&mut nearest, now), [1, 1], "the period has doubled");
        nearest.answered(CsId(2), MS, true);
        assert_eq!(twice(&mut nearest, now), [2, 2]);
    }

    #[test]
    fn an_answer_is_unusually_slow_only_for_a_server_that_is_usually_fast() {
        let mut nearest = Nearest::default();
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
        let mut nearest = Nearest::default();
        let wait = |nearest: &mut Nearest| choice(nearest, 1, None, START).hedge_at.0 - START.0;
        wait(&mut nearest);
        nearest.answered(CsId(1), 50 * MS, false);
        assert_eq!(wait(&mut nearest), MIN_HEDGE_AFTER_NS);
        nearest.unanswered(CsId(2), 10 * MS);
        nearest.unanswered(CsId(3), 20 * MS);
        assert_eq!(wait(&mut nearest), MIN_HEDGE_AFTER_NS + 10 * MS * HEDGE_FACTOR);
        let hedges = (0..10_000).filter(|_| wait(&mut nearest) > MS && nearest.may_hedge()).count() as u32;
        assert!((500..=10_000 / READS_PER_HEDGE + MAX_HEDGES_SAVED).contains(&hedges), "{hedges}");
    }
}
