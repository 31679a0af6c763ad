//! The chunk servers as the master sees them: sessions of their shards, space, load. Volatile; a new master learns all
//! of it from registrations.
//!
//! Invariants:
//! - a shard has at most one session; the next one replaces it. An older incarnation of the process is refused, even if
//!   the newer one has gone, unless that was an old copy: it counts once the journals of all its shards were accepted;
//! - a CS is active when all its shards are registered;
//! - the time a server is away counts from the loss of its first shard, at the earliest from when this master knew it.

use super::Servers;
use super::changes::Change;
use super::exclusion::Exclusions;
use crate::master::chunks::placement::CsView;

use crate::master::phase::{Phase, Trust};
use crate::server::Context;
use crate::state::{ChunkView, CsRecord, Liveness, State};
use shards::service::OLD_COPY;
use shards::{BLOCK_BYTES, ConnId, Timestamp};
use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;
use wire::cs_api::{ChunkSet, FLASH_FLAG, LatencyStat, Load, Space};
use wire::extents::EXTENT_BYTES;
use wire::mds_api::CsInfo;
use wire::{ChunkId, CsId, ShardIndex, shard_of};

/// A session without heartbeats ends after this time: the maximum of `net.silence.timeout`.
pub const SESSION_TIMEOUT: Duration = Duration::from_secs(5);
/// Chunk servers have this long to find a new master before they count as missing.
pub const GRACE: Duration = Duration::from_secs(2);
/// This much more for each shard: all come at once, and their handshakes take the metadata servers a third of this.
pub const GRACE_PER_SHARD: Duration = Duration::from_micros(500);
/// Only times away that are shorter add up: then the process crashes and is restarted. A reboot takes longer.
const RESTART: Duration = Duration::from_secs(60);

/// A server that is heard this long after another has claimed its number is alive: its last heartbeats are not just late.
const PROVES_ALIVE: Duration = Duration::from_secs(2);

/// Address of a shard that the master does not know (yet).
pub const UNKNOWN_ADDR: SocketAddr = SocketAddr::new(std::net::IpAddr::V4(Ipv4Addr::UNSPECIFIED), 0);

struct Session {
    conn: ConnId,
    incarnation: u64,
    heard: Timestamp,
    /// Since when no heartbeat was missed.
    punctual_since: Timestamp,
    load: Load,
    rates: Rates,
}

#[derive(Clone, Copy, Default)]
struct Rates {
    reads: u64,
    writes: u64,
    read_bytes: u64,
    write_bytes: u64,
}

#[derive(Default)]
struct Server {
    shards: BTreeMap<ShardIndex, Session>,
    addrs: BTreeMap<ShardIndex, SocketAddr>,
    /// As last reported: a server that is away for a moment takes no space with it.
    spaces: BTreeMap<ShardIndex, Space>,
    /// The part of its capacity that other programs' files have taken, as last known.
    foreign_bytes: u64,
    /// The last incarnation whose journal was accepted.
    latest: BTreeMap<ShardIndex, u64>,
    /// Journal positions in batches, as last reported.
    journals: BTreeMap<ShardIndex, u64>,
    shard_count: u16,
    flags: String,
    /// Since when not all shards are registered; `None` while active.
    missing_since: Option<Timestamp>,
    /// When it last came back, and how long it had been away.
    returned: (Timestamp, Duration),
    /// How long it was away before, if it is lost again and again: since it last stayed for `offline_after`.
    lost_before: Duration,
    /// Since when a process at another address has claimed to be this server.
    contested_since: Option<Timestamp>,

    /// The state last written to the event log.
    told: Option<Liveness>,
    /// Replicas placed on it since its last heartbeat: counted as load, so that a burst of allocations is spread.
    given: u32,
}

impl Server {
    /// A shard's free space is also bounded by that of its file system, and only the size of its scrub tells what its chunks
    /// take. `None` until all shards have sent that.
    fn reported_foreign_bytes(&self) -> Option<u64> {
        let loads = || self.shards.values().map(|session| &session.load);
        if loads().filter(|load| load.journal_total_bytes > 0).count() < self.spaces.len() {
            return None;
        }
        let taken = self.spaces.values().copied().sum::<Space>().used_bytes();
        let rest = taken.saturating_sub(loads().map(|load| load.scrub_total_bytes).sum());
        // Each block in a journal may have been promised an extent.
        let promised = loads().map(|load| load.journal_used_bytes / BLOCK_BYTES as u64 * EXTENT_BYTES).sum();
        Some(if rest > promised { rest } else { 0 })
    }

    fn missing(now: Timestamp) -> Server {
        Server { missing_since: Some(now), ..Server::default() }
    }

    /// The server's own flags, and two of its shards: c, the write journal is clean; R, there is a read cache.
    fn flags_now(&self) -> String {
        let mut flags = self.flags.clone();
        if flags.contains('J') && self.shards.values().all(|s| s.load.journal_used_bytes == 0) {
            flags.push('c');
        }
        if self.shards.values().any(|s| s.load.cache_total_bytes > 0) {
            flags.push('R');
        }
        flags
    }
}

/// The registration of a shard.
pub struct Registration {
    pub cs: CsId,
    pub shard: ShardIndex,
    pub shards: u16,
    pub addr: SocketAddr,
    pub incarnation: u64,
    pub space: Space,
    pub flags: String,
}

/// Why a shard is not registered.
#[derive(PartialEq, Eq, Debug)]
pub enum NotAdmitted {
    /// It runs on a copy of the server's directory, and must exit.
    Copy(String),
    /// The server is connected from another address. It may have moved, so the shard tries again.
    Contested(String),
}

#[derive(Default)]
pub struct CsRegistry {
    servers: BTreeMap<CsId, Server>,
    /// Which shard each connection is.
    by_conn: BTreeMap<ConnId, (CsId, ShardIndex)>,
    /// The shard that has last registered at each address.
    by_addr: BTreeMap<SocketAddr, (CsId, ShardIndex)>,
    since: Timestamp,
    /// [`GRACE`], and more in a large cluster.
    pub grace: Duration,
    /// A shard without a heartbeat for longer counts as unreachable if somebody complains.
    pub silence_timeout: Duration,
    /// Grows whenever a session may have made a server able or unable to take new replicas.
    version: u64,
    /// Servers that hold chunks newer than the state.
    ahead: BTreeSet<CsId>,
    /// Servers that were dropped under this master.
    dropped_at: BTreeMap<CsId, Timestamp>,
    pub exclusions: Exclusions,
    pub links: super::links::Links,
}

impl CsRegistry {
    pub fn new(now: Timestamp) -> CsRegistry {
        CsRegistry {
            since: now,
            grace: GRACE,
            silence_timeout: wire::SILENCE_TIMEOUT,
            ..CsRegistry::default()
        }
    }

    /// The servers now, with their records in the state.
    pub fn servers<'a, 'c: 'a>(&'a self, cx: &Context<'c>) -> Servers<'a> {
        Servers::new(cx.state, self, cx.now())
    }

    pub fn version(&self) -> u64 {
        self.version
    }

    /// A server holds a chunk that is newer than the state. Returns whether that is new.
    pub fn found_ahead(&mut self, cs: CsId) -> bool {
        self.version += 1;
        self.ahead.insert(cs)
    }

    /// The phase of a master that serves.
    pub fn phase(&self, cx: &Context<'_>) -> Phase {
        self.phase_at(cx.state, cx.now())
    }

    pub(super) fn phase_at(&self, state: &crate::state::State, now: Timestamp) -> Phase {
        let trust = match state.recovery() {
            _ if !self.ahead.is_empty() => Trust::OldCopy,
            Some(open) if open.is_serving => Trust::Recovering,
            Some(_) => Trust::Surveying,
            None => Trust::Current,
        };
        Phase::new(trust, self.in_grace(now))
    }

    pub fn dropped(&mut self, cs: CsId, now: Timestamp) {
        self.dropped_at.insert(cs, now);
    }

    pub fn dropped_at(&self, cs: CsId) -> Option<Timestamp> {
        self.dropped_at.get(&cs).copied()
    }

    /// This process was suspended: the pause does not count, and all get the grace time of a new master.
    pub fn stood_still(&mut self, pause: Duration, now: Timestamp) {
        self.since = now;
        let sessions = self.servers.values_mut().flat_map(|server| server.shards.values_mut());
        sessions.for_each(|session| session.heard = session.heard.after(pause).min(now));
    }

    /// The time since the election, or since this process was last suspended.
    pub fn age(&self, now: Timestamp) -> Duration {
        now.since(self.since)
    }

    /// Whether chunk servers may not have found this new master yet.
    fn in_grace(&self, now: Timestamp) -> bool {
        self.age(now) < self.grace
    }

    /// Whether a shard may register, and is not a copy of the server. This precedes any change of the server's record.
    pub fn admit(&mut self, r: &Registration, now: Timestamp) -> Result<(), NotAdmitted> {
        let Some(server) = self.servers.get_mut(&r.cs) else { return Ok(()) };
        let accepted = |shard: ShardIndex| server.latest.get(&shard).copied().unwrap_or(0);
        let latest = (0..r.shards).map(|shard| accepted(ShardIndex(shard))).min().unwrap_or(0);
        // Of two copies that have started equally often, the one that is here stays.
        let here = server.shards.get(&r.shard).map(|session| session.incarnation);
        let has_twin = here == Some(r.incarnation)
            && accepted(r.shard) == r.incarnation
            && server.addrs.get(&r.shard) != Some(&r.addr);
        if latest > r.incarnation || has_twin {
            return Err(NotAdmitted::Copy(format!(
                "a newer instance (start {}) of CS#{} has already registered, so shard {} at {} (start {}) is a \
                 duplicate or runs on {OLD_COPY}. Stop it, and create a new server with make-cs",
                latest.max(r.incarnation),
                r.cs,
                r.shard,
                r.addr,
                r.incarnation
            )));
        }
        // A copy that has been started more often looks like a restart, but the original does not fall silent.
        let rival = server.shards.iter().find_map(|(shard, session)| {
            let addr = server.addrs.get(shard).filter(|addr| addr.ip() != r.addr.ip())?;
            (now.since(session.heard) <= self.silence_timeout).then_some((addr.ip(), session.heard))
        });
        let Some((ip, heard)) = rival else { return Ok(()) };
        if heard <= server.contested_since.get_or_insert(now).after(PROVES_ALIVE) {
            return Err(NotAdmitted::Contested(format!("CS#{} is still connected from {ip}", r.cs)));
        }
        server.contested_since = None;
        Err(NotAdmitted::Copy(format!(
            "CS#{} is running at {ip}, so shard {} at {} is a duplicate or runs on {OLD_COPY}. Stop it, and create a new \
             server with make-cs",
            r.cs, r.shard, r.addr
        )))
    }

    /// A shard may get the port of one that is gone. Primaries tell replicas by their addresses, so no two may have the same.
    fn take_addr(&mut self, r: &Registration) {
        let former = self.by_addr.insert(r.addr, (r.cs, r.shard));
        if let Some((cs, shard)) = former.filter(|former| *former != (r.cs, r.shard))
            && let Some(server) = self.servers.get_mut(&cs)
            && server.addrs.get(&shard) == Some(&r.addr)
            && !server.shards.contains_key(&shard)
        {
            server.addrs.remove(&shard);
        }
    }

    /// Registers a shard. Returns the connection it replaces.
    pub fn register(
        &mut self,
        conn: ConnId,
        r: &Registration,
        now: Timestamp,
    ) -> Result<Option<ConnId>, NotAdmitted> {
        self.admit(r, now)?;
        self.take_addr(r);
        // In the grace time all come, and allocations that fail are tried again with the next tick.
        if !self.in_grace(now) {
            self.version += 1;
        }
        let server = self.servers.entry(r.cs).or_insert_with(|| Server::missing(now));
        server.contested_since = None;
        let session = Session {
            conn,
            incarnation: r.incarnation,
            heard: now,
            punctual_since: now,
            load: Load::default(),
            rates: Rates::default(),
        };
        let replaced = server.shards.insert(r.shard, session).map(|old| old.conn).filter(|old| *old != conn);
        server.addrs.insert(r.shard, r.addr);
        server.spaces.insert(r.shard, r.space);
        server.shard_count = r.shards;
        server.flags.clone_from(&r.flags);
        server.shards.retain(|shard, _| shard.0 < r.shards);
        self.exclusions.registered(r.cs);
        if server.shards.len() == usize::from(r.shards)
            && let Some(since) = server.missing_since.take()
        {
            server.returned = (now, now.since(since));
        }
        if let Some(old) = replaced {
            self.by_conn.remove(&old);
        }
        self.by_conn.insert(conn, (r.cs, r.shard));
        Ok(replaced)
    }

    pub fn heartbeat(&mut self, conn: ConnId, space: Space, load: Load, now: Timestamp) -> bool {
        let Some((cs, shard)) = self.by_conn.get(&conn) else { return false };
        let server = self.servers.get_mut(cs).expect("a session belongs to a server");
        let session = server.shards.get_mut(shard).expect("a connection belongs to a session");
        // The first one counts from the start of the process, not of the session.
        if session.load != Load::default() {
            session.rates = Rates::between(&session.load, &load, now.since(session.heard));
        }
        // Shards send at least three heartbeats within the timeout.
        if now.since(session.heard) > self.silence_timeout * 2 / 3 {
            session.punctual_since = now;
        }
        session.heard = now;
        session.load = load;
        server.spaces.insert(*shard, space);
        server.foreign_bytes = server.reported_foreign_bytes().unwrap_or(server.foreign_bytes);
        server.given = 0;
        true
    }

    /// The shard on this connection reports its journal position. If it was further before, that is an error and ends the
    /// session: what an old copy says must not count, and the server itself may come back at once. `noted`: the position
    /// in the cluster's state.
    pub fn journal_at(
        &mut self,
        conn: ConnId,
        batches: u64,
        noted: u64,
        accepts_loss: bool,
        now: Timestamp,
    ) -> Result<(), String> {
        let Some((cs, shard)) = self.by_conn.get(&conn) else { return Ok(()) };
        let server = self.servers.get_mut(cs).expect("a session belongs to a server");
        let had = server.journals.get(shard).copied().unwrap_or(0).max(noted);
        if batches < had && !accepts_loss {
            let why = format!(
                "the journal of shard {shard} of CS#{cs} ends at batch {batches}, but had reached {had}: the \
                 server runs on {OLD_COPY}, or its disk has lost acknowledged writes. Create a new server with \
                 make-cs, and remove this one (rm-cs). Only if it holds the last replica of a chunk, start it \
                 once with --accept-loss"
            );
            self.disconnected(conn, now);
            return Err(why);
        }
        server.journals.insert(*shard, batches);
        server.latest.insert(*shard, server.shards[shard].incarnation);
        Ok(())
    }

    /// A journal position from a server's heartbeat, which the shard's own report may have overtaken.
    pub fn journal_has_reached(&mut self, conn: ConnId, batches: u64) {
        let Some((cs, shard)) = self.by_conn.get(&conn) else { return };
        if let Some(at) = self.servers.get_mut(cs).and_then(|server| server.journals.get_mut(shard)) {
            *at = batches.max(*at);
        }
    }

    /// The connection of a shard in the same process as the one on `conn`.
    pub fn sibling(&self, conn: ConnId, shard: ShardIndex) -> Option<ConnId> {
        let (cs, own) = self.by_conn.get(&conn)?;
        let server = self.servers.get(cs)?;
        let process = |shard| Some((server.shards.get(shard)?.incarnation, server.addrs.get(shard)?.ip()));
        (process(&shard)? == process(own)?).then(|| server.shards[&shard].conn)
    }

    /// The last journal positions of all shards that reported one.
    pub fn journals(&self) -> impl Iterator<Item = (CsId, ShardIndex, u64)> + '_ {
        self.servers.iter().flat_map(|(cs, s)| s.journals.iter().map(|(shard, at)| (*cs, *shard, *at)))
    }

    /// The shard that talks on this connection.
    pub fn shard_at(&self, conn: ConnId) -> Option<(CsId, ShardIndex)> {
        self.by_conn.get(&conn).copied()
    }

    /// A connection is gone. Returns the CS if a session ended with it.
    pub fn disconnected(&mut self, conn: ConnId, now: Timestamp) -> Option<CsId> {
        let (cs, shard) = self.by_conn.remove(&conn)?;
        self.version += 1;
        let server = self.servers.get_mut(&cs)?;
        server.shards.remove(&shard);
        if server.missing_since.is_none() {
            server.missing_since = Some(now);
            let (_, away) = server.returned;
            server.lost_before = if away < RESTART { server.lost_before + away } else { Duration::ZERO };
        }
        Some(cs)
    }

    /// When the shard on this connection registered, or sent its last heartbeat.
    pub fn heard_on(&self, conn: ConnId) -> Option<Timestamp> {
        let (cs, shard) = self.by_conn.get(&conn)?;
        Some(self.servers.get(cs)?.shards.get(shard)?.heard)
    }

    /// Sessions without a heartbeat for too long.
    pub fn silent(&self, now: Timestamp) -> Vec<ConnId> {
        let sessions = self.servers.values().flat_map(|s| s.shards.values());
        sessions.filter(|s| now.since(s.heard) > SESSION_TIMEOUT).map(|s| s.conn).collect()
    }

    /// The connection of the shard that owns `chunk`.
    pub fn conn_for(&self, cs: CsId, chunk: ChunkId) -> Option<ConnId> {
        let server = self.servers.get(&cs)?;
        server.shards.get(&shard_of(chunk, server.shard_count)).map(|s| s.conn)
    }

    pub fn shard_conn(&self, cs: CsId, shard: ShardIndex) -> Option<ConnId> {
        Some(self.servers.get(&cs)?.shards.get(&shard)?.conn)
    }

    pub fn shard_addr(&self, cs: CsId, shard: ShardIndex) -> Option<SocketAddr> {
        self.servers.get(&cs)?.addrs.get(&shard).copied()
    }

    /// The owning shard of `chunk` if the CS has ever registered here.
    pub fn shard_for(&self, cs: CsId, chunk: ChunkId) -> Option<ShardIndex> {
        self.servers.get(&cs).filter(|s| s.shard_count > 0).map(|s| shard_of(chunk, s.shard_count))
    }

    pub fn addr_for(&self, cs: CsId, chunk: ChunkId) -> Option<SocketAddr> {
        let server = self.servers.get(&cs)?;
        server.addrs.get(&shard_of(chunk, server.shard_count)).copied()
    }

    /// The address of the shard that owns the chunk, as far as it is known.
    pub fn addr_of(&self, cs: CsId, chunk: ChunkId) -> SocketAddr {
        self.addr_for(cs, chunk).unwrap_or(UNKNOWN_ADDR)
    }

    /// A replica set as chunk servers get it.
    pub fn chunk_set(&self, view: &ChunkView, state: &State) -> ChunkSet {
        ChunkSet {
            chunk: view.chunk,
            epoch: view.epoch,
            grant: view.to_grant(&|cs, chunk| self.addr_of(cs, chunk)),
            in_sync_until: view.in_sync_until.clone(),
            below_minimum_since: state.chunks().history().below_minimum_since(view.chunk),
        }
    }

    /// Whether the shard that owns `chunk` has no session, or is late with heartbeats. In the grace time of a new master, a
    /// shard that has not registered yet does not count.
    pub(super) fn is_silent(&self, cs: CsId, chunk: ChunkId, now: Timestamp) -> bool {
        let Some(server) = self.servers.get(&cs) else { return !self.in_grace(now) };
        let shard = shard_of(chunk, server.shard_count);
        match server.shards.get(&shard) {
            Some(session) => now.since(session.heard) > self.silence_timeout,
            None => server.addrs.contains_key(&shard) || !self.in_grace(now),
        }
    }

    /// Whether `gone`, which fails the chunk, was silent together with `back`, which has just been heard again. Then
    /// this master may have been the one that was cut off, and `gone` is only slower to reconnect.
    pub fn may_follow(&self, gone: CsId, back: CsId, chunk: ChunkId, now: Timestamp) -> bool {
        let session = |server: &Server| {
            let session = server.shards.get(&shard_of(chunk, server.shard_count))?;
            Some((session.heard, session.punctual_since))
        };
        let Some((_, back_at)) = self.servers.get(&back).and_then(session) else { return false };
        let heard_last = self.servers.get(&gone).and_then(|s| session(s).map(|s| s.0).or(s.missing_since));
        now.since(back_at) < GRACE && heard_last.is_none_or(|heard| heard < back_at)
    }

    /// Whether all its shards are registered, and no heartbeat is late.
    pub(super) fn is_heard(&self, cs: CsId, now: Timestamp) -> bool {
        let is_punctual = |session: &Session| now.since(session.heard) <= self.silence_timeout;
        self.servers.get(&cs).is_some_and(|s| s.missing_since.is_none() && s.shards.values().all(is_punctual))
    }

    /// Whether the server was away, and its connections to other servers may not be back yet.
    pub(super) fn has_just_returned(&self, cs: CsId, now: Timestamp) -> bool {
        let returned = self.servers.get(&cs).map(|server| server.returned);
        returned.is_some_and(|(at, away)| {
            away >= self.silence_timeout && now.since(at) < self.silence_timeout * 2
        })
    }

    /// The longest operation of the server's disk of late, by its own heartbeats.
    pub(super) fn longest_io_us(&self, cs: CsId) -> u64 {
        let sessions = self.servers.get(&cs).into_iter().flat_map(|server| server.shards.values());
        sessions.map(|session| session.load.io_latency.max_us.into()).max().unwrap_or(0)
    }

    /// All connections of shards.
    pub fn conns(&self) -> impl Iterator<Item = ConnId> + '_ {
        self.by_conn.keys().copied()
    }

    pub fn server_count(&self) -> usize {
        self.servers.len()
    }

    pub fn conns_of(&self, cs: CsId) -> Vec<ConnId> {
        self.servers.get(&cs).map_or_else(Vec::new, |s| s.shards.values().map(|s| s.conn).collect())
    }

    fn liveness(&self, cs: CsId, now: Timestamp, offline_after: Duration) -> Liveness {
        match self.away(cs, now) {
            None => Liveness::Active,
            Some(time) if time < offline_after => Liveness::Inactive,
            Some(_) => Liveness::Offline,
        }
    }

    /// For how long not all its shards have been registered, together with the times before if it is lost again and
    /// again; `None` while it is active.
    pub fn away(&self, cs: CsId, now: Timestamp) -> Option<Duration> {
        let Some(server) = self.servers.get(&cs) else { return Some(now.since(self.since)) };
        server.missing_since.map(|at| server.lost_before + now.since(at))
    }

    /// Whether it may get new replicas. Not if it would count as offline as soon as it is lost again: they would all be
    /// copied elsewhere each time.
    pub(super) fn is_steady(&self, cs: CsId, offline_after: Duration) -> bool {
        self.servers.get(&cs).is_none_or(|server| server.lost_before < offline_after)
    }

    /// Chunk servers whose state has changed since it was last returned here.
    pub fn take_changes(
        &mut self,
        known: impl Iterator<Item = CsId>,
        now: Timestamp,
        offline_after: Duration,
    ) -> Vec<(CsId, Change)> {
        let grace = self.in_grace(now);
        let mut changes = Vec::new();
        for cs in known {
            self.servers.entry(cs).or_insert_with(|| Server::missing(now));
            let live = self.liveness(cs, now, offline_after);
            let silent_s = self.away(cs, now).map_or(0, |time| time.as_secs());
            let server = self.servers.get_mut(&cs).expect("made above");
            if server.missing_since.is_none() && now.since(server.returned.0) >= offline_after {
                // It has stayed for long: its next loss counts from zero.
                (server.lost_before, server.returned.1) = (Duration::ZERO, Duration::ZERO);
            }
            // A server that was just made gets the grace time too.
            let new = server.told.is_none() && server.missing_since.is_some_and(|at| now.since(at) < GRACE);
            if server.told == Some(live) || ((grace || new) && live != Liveness::Active) {
                continue;
            }
            server.told = Some(live);
            changes.push((cs, Change::Shown(live, silent_s)));
        }
        changes
    }

    pub fn forget(&mut self, cs: CsId) {
        for conn in self.conns_of(cs) {
            self.by_conn.remove(&conn);
        }
        self.servers.remove(&cs);
        self.exclusions.forget(cs);
        self.version += 1;
    }

    /// Counts a new replica as load until the next heartbeat reports the real one.
    pub fn given(&mut self, cs: CsId) {
        if let Some(server) = self.servers.get_mut(&cs) {
            server.given += 1;
        }
    }

    pub fn view(&self, cs: CsId, record: &CsRecord) -> CsView {
        let space = self.space(cs);
        let load = self
            .servers
            .get(&cs)
            .map_or(0, |s| s.given + s.shards.values().map(|s| s.load.queue_depth).sum::<u32>());
        CsView {
            cs,
            host_id: record.host_id,
            location: record.location.clone(),
            tier: record.tier,
            is_flash: self.servers.get(&cs).is_some_and(|server| server.flags.contains(FLASH_FLAG)),
            free_bytes: space.free_bytes,
            total_bytes: space.total_bytes,
            margin_bytes: 0, // A setting, which the caller knows.
            load,
            leaving: record.draining,
        }
    }

    /// Writes a second, of which 64 KiB count as one more.
    pub fn write_load(&self, cs: CsId) -> u64 {
        let sessions = self.servers.get(&cs).into_iter().flat_map(|server| server.shards.values());
        sessions.map(|session| session.rates.writes + (session.rates.write_bytes >> 16)).sum()
    }

    /// Space of the CS: the sum of its shards' parts.
    pub fn space(&self, cs: CsId) -> Space {
        self.servers.get(&cs).iter().flat_map(|s| s.spaces.values()).copied().sum()
    }

    /// The part of the shard that owns `chunk`, and the number of shards. `None` unless there are several.
    pub fn shard_space(&self, cs: CsId, chunk: ChunkId) -> Option<(Space, u16)> {
        let server = self.servers.get(&cs).filter(|server| server.shard_count > 1)?;
        Some((*server.spaces.get(&shard_of(chunk, server.shard_count))?, server.shard_count))
    }

    /// How much of the space that is not free holds no chunks, but other programs' files.
    pub fn foreign_bytes(&self, cs: CsId) -> u64 {
        self.servers.get(&cs).map_or(0, |server| server.foreign_bytes)
    }

    pub fn info(&self, cs: CsId, record: &CsRecord, live: Liveness, replicas: u64) -> CsInfo {
        let space = if live == Liveness::Offline { Space::default() } else { self.space(cs) };
        let server = self.servers.get(&cs);
        let sum = |of: &dyn Fn(&Session) -> u64| server.map_or(0, |s| s.shards.values().map(of).sum::<u64>());
        let addrs = server.map_or_else(Vec::new, |s| s.addrs.values().copied().collect());
        let latency = |of: &dyn Fn(&Load) -> LatencyStat| {
            let shards = server.into_iter().flat_map(|s| s.shards.values());
            shards.map(|s| of(&s.load)).fold(LatencyStat::default(), LatencyStat::with)
        };
        // All shards use one disk.
        let waits = server.and_then(|s| s.shards.values().map(|s| s.load.io_wait_percent).max());
        let passes = server.and_then(|s| s.shards.values().map(|s| s.load.scrub_passes).min());
        CsInfo {
            cs,
            status: record.status(live),
            host: record.host.clone(),
            location: record.location.clone(),
            draining: record.draining && !record.dropped,
            tier: record.tier,
            total_bytes: space.total_bytes,
            free_bytes: space.free_bytes,
            replicas,
            shard_addrs: addrs,
            io_latency: latency(&|load| load.io_latency),
            request_latency: latency(&|load| load.request_latency),
            io_wait_percent: waits.unwrap_or(0),
            queue_depth: sum(&|s| u64::from(s.load.queue_depth)) as u32,
            flags: server.map_or_else(String::new, Server::flags_now),
            cache_hits: sum(&|s| s.load.cache_hits),
            cache_misses: sum(&|s| s.load.cache_misses),
            cached_bytes: sum(&|s| s.load.cached_bytes),
            cache_total_bytes: sum(&|s| s.load.cache_total_bytes),
            read_bytes_per_s: sum(&|s| s.rates.read_bytes),
            write_bytes_per_s: sum(&|s| s.rates.write_bytes),
            read_ops_per_s: sum(&|s| s.rates.reads),
            write_ops_per_s: sum(&|s| s.rates.writes),
            scrubbed_bytes: sum(&|s| s.load.scrubbed_bytes),
            scrub_total_bytes: sum(&|s| s.load.scrub_total_bytes),
            scrub_passes: passes.unwrap_or(0),
            scrub_damaged: sum(&|s| s.load.scrub_damaged),
            catch_ups: sum(&|s| s.load.catch_ups),
            catch_up_bytes: sum(&|s| s.load.catch_up_bytes),
            full_copies: sum(&|s| s.load.full_copies),
            full_copy_bytes: sum(&|s| s.load.full_copy_bytes),
        }
    }
}

impl Rates {
    fn between(old: &Load, new: &Load, time: Duration) -> Rates {
        let ms = (time.as_millis() as u64).max(1);
        let rate = |old: u64, new: u64| new.saturating_sub(old).saturating_mul(1000) / ms;
        Rates {
            reads: rate(old.reads, new.reads),
            writes: rate(old.writes, new.writes),
            read_bytes: rate(old.read_bytes, new.read_bytes),
            write_bytes: rate(old.write_bytes, new.write_bytes),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OFFLINE: Duration = Duration::from_secs(300);

    fn at(ms: u64) -> Timestamp {
        Timestamp(ms * 1_000_000)
    }

    fn registration(shard: u16, incarnation: u64) -> Registration {
        Registration {
            cs: CsId(1),
            shard: ShardIndex(shard),
            shards: 2,
            addr: SocketAddr::from(([127, 0, 0, 1], 4000 + shard)),
            incarnation,
            space: Space { total_bytes: 100, free_bytes: 50, shared_bytes: 7, chunks: 3 },
            flags: String::new(),
        }
    }

    #[test]
    fn a_server_is_active_with_all_its_shards() {
        let mut r = CsRegistry::new(at(0));
        r.register(ConnId(1), &registration(0, 5), at(10)).unwrap();
        assert_eq!(r.liveness(CsId(1), at(20), OFFLINE), Liveness::Inactive);
        r.register(ConnId(2), &registration(1, 5), at(10)).unwrap();
        assert_eq!(r.liveness(CsId(1), at(20), OFFLINE), Liveness::Active);
        assert_eq!(
            r.space(CsId(1)),
            Space { total_bytes: 200, free_bytes: 100, shared_bytes: 14, chunks: 6 }
        );
        assert_eq!(r.disconnected(ConnId(1), at(1000)), Some(CsId(1)));
        assert_eq!(r.liveness(CsId(1), at(1001), OFFLINE), Liveness::Inactive);
        assert_eq!(r.space(CsId(1)).free_bytes, 100, "it is expected back");
        assert_eq!(r.liveness(CsId(1), at(302_000), OFFLINE), Liveness::Offline);
    }

    #[test]
    fn a_shard_that_is_gone_loses_its_address_to_the_next_one_there() {
        let mut r = CsRegistry::new(at(0));
        let old = registration(0, 5);
        r.register(ConnId(1), &old, at(0)).unwrap();
        r.disconnected(ConnId(1), at(1));
        assert_eq!(r.shard_addr(CsId(1), old.shard), Some(old.addr));
        r.register(ConnId(2), &Registration { cs: CsId(2), ..registration(0, 1) }, at(2)).unwrap();
        assert_eq!([1, 2].map(|cs| r.shard_addr(CsId(cs), old.shard)), [None, Some(old.addr)]);
    }

    #[test]
    fn a_server_that_crashes_again_and_again_counts_as_offline() {
        let mut r = CsRegistry::new(at(0));
        let shard = Registration { shards: 1, ..registration(0, 5) };
        // It is there for one second of ten.
        let run = |r: &mut CsRegistry, n: u64| {
            r.register(ConnId(n), &shard, at(n * 10_000)).unwrap();
            r.disconnected(ConnId(n), at(n * 10_000 + 1000));
        };
        (0..33).for_each(|n| run(&mut r, n));
        let told = |r: &mut CsRegistry, ms| r.take_changes([CsId(1)].into_iter(), at(ms), OFFLINE);

        assert_eq!(told(&mut r, 329_000), [(CsId(1), Change::Shown(Liveness::Inactive, 296))]);
        (33..35).for_each(|n| run(&mut r, n));
        assert_eq!(told(&mut r, 341_001), [(CsId(1), Change::Shown(Liveness::Offline, 306))]);
        r.register(ConnId(99), &shard, at(350_000)).unwrap();
        assert_eq!(r.liveness(CsId(1), at(350_000), OFFLINE), Liveness::Active);
        told(&mut r, 649_000);
        assert!(!r.is_steady(CsId(1), OFFLINE));
        told(&mut r, 650_000);
        assert!(r.is_steady(CsId(1), OFFLINE));
        r.disconnected(ConnId(99), at(650_000));
        assert_eq!(r.liveness(CsId(1), at(651_000), OFFLINE), Liveness::Inactive, "counted from zero");
    }

    #[test]
    fn a_lost_connection_is_known_at_once_and_an_unknown_server_after_the_grace() {
        let mut r = CsRegistry::new(at(0));
        let chunk = ChunkId(9);
        assert!(!r.is_silent(CsId(1), chunk, at(100)), "it may be on its way");

        assert!(r.is_silent(CsId(1), chunk, at(2100)));
        for shard in 0..2 {
            r.register(ConnId(shard), &registration(shard as u16, 5), at(2100)).unwrap();
        }
        assert!(!r.is_silent(CsId(1), chunk, at(2200)));
        assert!(r.is_silent(CsId(1), chunk, at(4200)), "no heartbeat for 2.1 s");
        r.silence_timeout = Duration::from_secs(3);
        assert!(!r.is_silent(CsId(1), chunk, at(4200)), "that is not long in this cluster");
        r.heartbeat(ConnId(0), Space::default(), Load::default(), at(4200));
        r.heartbeat(ConnId(1), Space::default(), Load::default(), at(4200));
        assert!(!r.is_silent(CsId(1), chunk, at(4201)));
        let owner = r.conn_for(CsId(1), chunk).unwrap();
        r.disconnected(owner, at(4202));
        assert!(r.is_silent(CsId(1), chunk, at(4202)));
    }

    #[test]
    fn many_shards_have_longer_to_find_a_new_master() {
        let mut r = CsRegistry::new(at(0));
        r.grace += GRACE_PER_SHARD * 12_000;
        assert!(!r.is_silent(CsId(1), ChunkId(9), at(7999)) && r.is_silent(CsId(1), ChunkId(9), at(8000)));
    }

    #[test]
    fn a_server_that_returns_is_a_candidate_at_once_except_in_the_grace_time() {
        let mut r = CsRegistry::new(at(0));
        for (ms, kept) in [(1999, true), (2000, false)] {
            let version = r.version();
            r.register(ConnId(1), &registration(0, 5), at(ms)).unwrap();
            assert_eq!(r.version() == version, kept);
        }
    }

    #[test]
    fn rates_begin_with_the_second_heartbeat() {
        let mut r = CsRegistry::new(at(0));
        r.register(ConnId(1), &registration(0, 5), at(0)).unwrap();
        let mut rate_at = |ms, read_bytes| {
            let load = Load { read_bytes, ..Load::default() };
            r.heartbeat(ConnId(1), Space::default(), load, at(ms));
            r.servers[&CsId(1)].shards[&ShardIndex(0)].rates.read_bytes
        };
        assert_eq!([rate_at(1, 1 << 40), rate_at(501, (1 << 40) + 5000)], [0, 10_000]);
    }

    #[test]
    fn a_newer_process_replaces_an_older_one_and_not_the_other_way() {
        let mut r = CsRegistry::new(at(0));
        let shard = |incarnation| Registration { shards: 1, ..registration(0, incarnation) };
        r.register(ConnId(1), &shard(5), at(0)).unwrap();
        assert_eq!(r.register(ConnId(2), &shard(6), at(0)), Ok(Some(ConnId(1))));
        assert_eq!(r.disconnected(ConnId(1), at(1)), None, "the replaced one is forgotten");
        assert_eq!(r.shard_at(ConnId(2)), Some((CsId(1), ShardIndex(0))));
        r.journal_at(ConnId(2), 3, 3, false, at(0)).unwrap();
        assert!(r.register(ConnId(3), &shard(5), at(0)).is_err());
        r.disconnected(ConnId(2), at(2));
        assert!(r.register(ConnId(4), &shard(5), at(3)).is_err(), "an old copy");
        assert!(r.register(ConnId(5), &shard(6), at(3)).is_ok(), "the same, connected again");
        let copy = Registration { addr: SocketAddr::from(([127, 0, 0, 2], 4000)), ..shard(6) };
        assert!(r.register(ConnId(6), &copy, at(3)).is_err(), "one that has started as often");
    }

    #[test]
    fn a_server_takes_its_place_back_from_an_old_copy() {
        let mut r = CsRegistry::new(at(0));
        let mut come = |conn, shard, incarnation: u64, batches| {
            let addr = SocketAddr::from(([127, 0, 0, 1], 4000 + incarnation as u16));
            let registration = Registration { addr, ..registration(shard, incarnation) };
            r.register(ConnId(conn), &registration, at(0)).unwrap();
            r.journal_at(ConnId(conn), batches, 0, false, at(0)).is_ok()
        };
        assert!(come(1, 0, 5, 9) && come(2, 1, 5, 9));
        // Nothing was written to the first shard since the copy was made.
        assert!(come(3, 0, 6, 9) && !come(4, 1, 6, 8));
        assert!(come(5, 0, 5, 9) && come(6, 1, 5, 9));
    }

    #[test]
    fn a_server_whose_journal_was_further_once_is_refused_unless_it_accepts_the_loss() {
        let mut r = CsRegistry::new(at(0));
        let mut come = |conn, batches, noted, accepts_loss| {
            r.register(ConnId(conn), &registration(0, 5), at(0)).unwrap();
            let outcome = r.journal_at(ConnId(conn), batches, noted, accepts_loss, at(0));
            outcome.map(|()| r.journals().next().unwrap().2)
        };
        assert_eq!(come(1, 7, 0, false), Ok(7));
        assert_eq!(come(1, 9, 7, false), Ok(9));
        assert!(come(2, 8, 7, false).unwrap_err().contains("had reached 9"));
        assert!(come(3, 9, 10, false).is_err(), "an earlier master knew more");
        assert_eq!(come(4, 9, 9, false), Ok(9), "nothing was stored since");
        assert_eq!(come(5, 3, 9, true), Ok(3));
    }

    #[test]
    fn an_old_copy_that_is_refused_speaks_for_the_server_no_more_and_makes_room_for_it() {
        let mut r = CsRegistry::new(at(0));
        let copy = Registration { addr: SocketAddr::from(([127, 0, 0, 2], 4000)), ..registration(0, 5) };
        r.register(ConnId(1), &registration(0, 5), at(0)).unwrap();
        r.journal_at(ConnId(1), 9, 0, false, at(0)).unwrap();
        r.disconnected(ConnId(1), at(1));
        r.register(ConnId(2), &copy, at(1)).unwrap();
        assert!(r.journal_at(ConnId(2), 8, 0, false, at(1)).is_err());
        assert_eq!(r.shard_at(ConnId(2)), None);
        assert!(r.register(ConnId(3), &registration(0, 5), at(1)).is_ok(), "though it has started as often");
    }

    #[test]
    fn a_shard_speaks_only_for_its_own_process_and_never_lowers_a_journal() {
        let mut r = CsRegistry::new(at(0));
        r.register(ConnId(1), &registration(0, 5), at(0)).unwrap();
        r.register(ConnId(2), &registration(1, 5), at(0)).unwrap();
        assert_eq!([1, 2].map(|shard| r.sibling(ConnId(1), ShardIndex(shard))), [Some(ConnId(2)), None]);
        r.journal_at(ConnId(2), 7, 0, false, at(0)).unwrap();
        [9, 8].into_iter().for_each(|batches| r.journal_has_reached(ConnId(2), batches));
        assert!(r.journals().eq([(CsId(1), ShardIndex(1), 9)]));
        r.register(ConnId(3), &registration(1, 6), at(0)).unwrap();
        assert_eq!(r.sibling(ConnId(1), ShardIndex(1)), None);
    }

    #[test]
    fn a_master_that_stood_still_gives_everybody_time() {
        let mut r = CsRegistry::new(at(0));
        r.register(ConnId(1), &registration(0, 5), at(0)).unwrap();
        assert_eq!(r.silent(at(9000)), [ConnId(1)]);
        r.stood_still(Duration::from_millis(8000), at(9000));
        assert!(r.silent(at(9000)).is_empty() && r.in_grace(at(9000)));
        assert_eq!(r.silent(at(13_001)), [ConnId(1)]);
    }

    #[test]
    fn changes_are_told_once() {
        let mut r = CsRegistry::new(at(0));
        let known = || [CsId(1), CsId(2)].into_iter();
        assert!(r.take_changes(known(), at(0), OFFLINE).is_empty(), "grace");
        r.register(ConnId(1), &registration(0, 5), at(0)).unwrap();
        r.register(ConnId(2), &registration(1, 5), at(0)).unwrap();
        let told = r.take_changes(known(), at(200), OFFLINE);
        assert_eq!(told, [(CsId(1), Change::Shown(Liveness::Active, 0))]);
        let told = r.take_changes(known(), at(5000), OFFLINE);
        assert_eq!(told, [(CsId(2), Change::Shown(Liveness::Inactive, 5))]);
        assert!(r.take_changes(known(), at(6000), OFFLINE).is_empty());
    }

    #[test]
    fn a_server_that_was_just_made_is_waited_for_as_if_it_had_been_there() {
        let mut r = CsRegistry::new(at(0));
        let known = || [CsId(1)].into_iter();
        let late = 10 * OFFLINE.as_millis() as u64;
        assert!(r.take_changes(known(), at(late), OFFLINE).is_empty());
        let told = r.take_changes(known(), at(late + 3000), OFFLINE);
        assert_eq!(told, [(CsId(1), Change::Shown(Liveness::Inactive, 3))]);
    }
}
