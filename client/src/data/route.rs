//! Which replica gets an attempt. All but reads go to the primary. A read goes to a fragment if [`Bases`] knows one, or
//! else where [`Nearest`] says. If it is late, a *twin* goes to another replica, and the first answer counts.
//!
//! Invariants:
//! - the owner of an attempt gets one report, under the id that it was given;
//! - what a secondary or a fragment refuses or does not answer goes to the primary, so only the primary's failures reach
//!   the control node, besides damaged answers and outdated maps.

use super::attempt::{Attempt, End, Job, Route, Target};
use super::bases::{self, Bases};
use super::flight::{Flight, Hedge};
use super::links::Links;
use super::nearest::{Nearest, REFUSED_FOR, Read};
use super::overdue::waiting_for;
use shards::{Io, TimerId, Timestamp};
use std::net::SocketAddr;
use wire::{CsId, Sequence, Status};

/// With this many requests in flight, a shard is no longer preferred, so that several servers work on a deep queue.
const FULL_BATCH: usize = 32;

pub(super) struct Router {
    nearest: Nearest,
    /// The shard of the last read, if others may follow it there.
    recent: Option<SocketAddr>,
    pub bases: Bases,
    timer: TimerId,
    /// When the timer fires next.
    armed: Option<Timestamp>,
    /// Empty; kept to reuse its memory.
    late: Vec<u64>,
}

impl Router {
    pub fn new(timer: TimerId) -> Router {
        Router {
            nearest: Nearest::default(),
            recent: None,
            bases: Bases::default(),
            timer,
            armed: None,
            late: Vec::new(),
        }
    }

    /// Gives a new flight its server, and sends it.
    #[inline(always)]
    pub fn start(&mut self, io: &mut dyn Io, links: &mut Links, id: u64, now: Timestamp) {
        let attempt = &links.flights[id].attempt;
        // `pstorage trace` asks the primary where the time went.
        let hedge_at = if matches!(attempt.job, Job::Read) && !attempt.is_traced {
            let fragment =
                if attempt.written.is_some() { self.aim_at_fragment(io, links, id, now) } else { None };
            if fragment.is_some() { fragment } else { self.aim_at_reachable(io, links, id, now) }
        } else {
            if attempt.written.is_some() && !attempt.job.is_read() {
                bases::note_write(attempt);
            }
            None
        };
        if let Some(hedge_at) = hedge_at {
            links.flights[id].attempt.route.hedge_at = Some(hedge_at);
            self.arm(io, hedge_at);
        } else {
            aim_at_primary(&mut links.flights[id]);
        }
        links.send(io, id, now);
    }

    /// Gives a read the best replica other than `except`, and returns when to hedge it. `None`: there is no choice.
    #[inline(always)]
    fn aim(
        &mut self,
        io: &dyn Io,
        links: &mut Links,
        id: u64,
        except: Option<CsId>,
        now: Timestamp,
    ) -> Option<Timestamp> {
        let recent = match &self.recent {
            Some(shard) if links.flights.len() > FULL_BATCH && links.in_flight_at(*shard) >= FULL_BATCH => {
                None
            }
            recent => recent.as_ref(),
        };
        let flight = &mut links.flights[id];
        let chunk = flight.chunk(&mut links.chunks);
        let attempt = &mut flight.attempt;
        let spread = (attempt.is_read_only || attempt.map.is_shared).then_some(links.identity.client.0);
        let read = Read { map: &attempt.map, chunk, len: attempt.len, spread, recent };
        let choice = self.nearest.choose(read, except, now, &|ip| io.is_local(ip))?;
        self.recent = choice.takes_batches.then_some(choice.server.addr);
        flight.server = Some(*choice.server);
        attempt.route.watermark = choice.watermark;
        Some(choice.hedge_at)
    }

    #[inline(always)]
    fn aim_at_reachable(
        &mut self,
        io: &mut dyn Io,
        links: &mut Links,
        id: u64,
        now: Timestamp,
    ) -> Option<Timestamp> {
        let hedge_at = self.aim(io, links, id, None, now)?;
        if links.is_reachable(io, id) {
            return Some(hedge_at);
        }
        let cs = links.flights[id].cs();
        self.nearest.strike(cs, now);
        self.aim(io, links, id, Some(cs), now)
    }

    /// Like [`Router::aim`], in a chunk that may have a base. `None`: no fragment has all of the read.
    #[inline(never)]
    fn aim_at_fragment(
        &mut self,
        io: &mut dyn Io,
        links: &mut Links,
        id: u64,
        now: Timestamp,
    ) -> Option<Timestamp> {
        let Flight { attempt: read, slot, .. } = &links.flights[id];
        if self.bases.must_ask(read, now) {
            let route = Route { target: Target::BaseMap, ..Route::default() };
            let mut question =
                Flight::new(Attempt { job: Job::Extents(None), route, ..read.clone() }, *slot, None);
            question.server = read.map.grant.primary().copied();
            let question = links.flights.insert(|| question);
            links.send(io, question, now);
        }
        let flight = &mut links.flights[id];
        let (server, target) = self.bases.fragment_for(&flight.attempt)?;
        let Some(hedge_at) = self.nearest.try_alone(&server, flight.attempt.len, now, &|ip| io.is_local(ip))
        else {
            self.bases.failed(&flight.attempt, None, now);
            return None;
        };
        flight.server = Some(server);
        flight.attempt.route.target = target;
        Some(hedge_at)
    }

    fn arm(&mut self, io: &mut dyn Io, at: Timestamp) {
        if self.armed.is_none_or(|armed| at < armed) {
            self.armed = Some(at);
            io.set_timer(at, self.timer);
        }
    }

    /// Sends twins of the reads that are late.
    pub fn on_timer(&mut self, io: &mut dyn Io, links: &mut Links) {
        let now = io.now();
        self.armed = self.armed.filter(|armed| *armed > now);
        let mut late = std::mem::take(&mut self.late);
        let mut next: Option<Timestamp> = None;
        for (id, flight) in links.flights.iter_mut().filter(|(_, flight)| flight.conn.is_some()) {
            let hedge_at = &mut flight.attempt.route.hedge_at;
            if hedge_at.take_if(|at| *at <= now).is_some() {
                late.push(id);
            } else if let Some(at) = *hedge_at {
                next = Some(next.map_or(at, |next| next.min(at)));
            }
        }
        if let Some(next) = next {
            self.arm(io, next);
        }
        late.sort_unstable();
        for id in late.drain(..) {
            self.hedge(io, links, id, now);
        }
        self.late = late;
    }

    fn hedge(&mut self, io: &mut dyn Io, links: &mut Links, id: u64, now: Timestamp) {
        let first = &links.flights[id];
        // A fragment's server can hang for good, and no new map would come to end the wait.
        if !first.attempt.route.is_to_fragment() && !self.nearest.may_hedge() {
            return self.nearest.strike(first.cs(), now);
        }
        self.send_twin(io, links, id, now);
    }

    /// Sends twins of the reads that still have none after the silence timeout, whatever the share of hedged reads.
    pub fn hedge_overdue(&mut self, io: &mut dyn Io, links: &mut Links, now: Timestamp) {
        let is_stuck = |flight: &Flight| {
            matches!(flight.attempt.job, Job::Read)
                && flight.hedge == Hedge::Alone
                && flight.attempt.route.hedge_at.is_none()
                && waiting_for(links.identity.silence, flight, now).is_some()
        };
        for id in links.flights.ids(is_stuck) {
            self.send_twin(io, links, id, now);
        }
    }

    pub fn set_neighbours(&mut self, neighbours: std::sync::Arc<[CsId]>) {
        self.nearest.set_neighbours(neighbours);
    }

    pub fn long_avoided(&mut self, now: Timestamp) -> impl Iterator<Item = CsId> {
        self.nearest.long_avoided(now)
    }

    fn send_twin(&mut self, io: &mut dyn Io, links: &mut Links, id: u64, now: Timestamp) {
        let first = &links.flights[id];
        assert!(first.hedge == Hedge::Alone, "a read has one twin at a time");
        let cs = first.cs();
        let is_to_fragment = first.attempt.route.is_to_fragment();
        let attempt = Attempt { route: Route::default(), ..first.attempt.clone() };
        let twin = Flight { hedge: Hedge::TwinOf(id), ..Flight::new(attempt, first.slot, None) };
        let twin = links.flights.insert(|| twin);
        if is_to_fragment {
            aim_at_primary(&mut links.flights[twin]);
        } else if self.aim(io, links, twin, Some(cs), now).is_none() {
            return links.flights.remove(twin);
        }
        links.send(io, twin, now);
        links.flights[id].hedge = Hedge::HasTwin(twin);
    }

    /// Learns from the end of a flight. Returns the flight whose owner gets this end, if any does. Compressed data in it
    /// is unpacked.
    #[inline(always)]
    pub fn review(
        &mut self,
        io: &mut dyn Io,
        links: &mut Links,
        id: u64,
        end: &mut End,
        now: Timestamp,
    ) -> Option<u64> {
        let flight = &links.flights[id];
        match flight.attempt.route.target {
            Target::Chunk | Target::Fragment { .. } => {}
            Target::Packed { base, .. } => {
                if let End::Done(stored) = end {
                    *end = self.bases.unpack(base, &flight.attempt, stored);
                }
            }
            Target::BaseMap => {
                self.bases.told(&flight.attempt, end, now);
                links.flights.remove(id);
                return None;
            }
        }
        let end = &*end;
        if !matches!(flight.attempt.job, Job::Read) {
            return Some(id);
        }
        let (End::Done(_), Some(server), Some(sent)) = (end, &flight.server, flight.sent) else {
            return self.read_failed(io, links, id, end, now);
        };
        if links.is_relayed(server.addr) {
            self.nearest.strike(server.cs, now);
        } else {
            let in_time = flight.attempt.route.hedge_at.is_some() || matches!(flight.hedge, Hedge::TwinOf(_));
            self.nearest.answered(server.cs, now.0.saturating_sub(sent.at.0), in_time);
        }
        if flight.hedge == Hedge::Alone { Some(id) } else { self.end_race(links, id, true, now) }
    }

    #[cold]
    fn read_failed(
        &mut self,
        io: &mut dyn Io,
        links: &mut Links,
        id: u64,
        end: &End,
        now: Timestamp,
    ) -> Option<u64> {
        let flight = &mut links.flights[id];
        let route = flight.attempt.route;
        let is_secondary = route.watermark > Sequence(0);
        match end {
            End::Down(_) | End::Lost { .. } | End::Damaged(_) => self.nearest.strike(flight.cs(), now),
            End::Refused(_) if is_secondary => {
                flight.chunk(&mut links.chunks).refused_until = now.after(REFUSED_FOR)
            }
            _ => {}
        }
        let id = self.end_race(links, id, false, now)?;
        let asks_primary = match end {
            End::Late => false,
            _ if route.is_to_fragment() => {
                self.bases.failed(&links.flights[id].attempt, Some(end), now);
                true
            }
            End::Refused(status) => is_secondary && *status != Status::OldEpoch,
            End::Down(_) | End::Lost { .. } => is_secondary,
            _ => false,
        };
        if !asks_primary {
            return Some(id);
        }
        links.flights[id].sent = None;
        aim_at_primary(&mut links.flights[id]);
        links.send(io, id, now);
        None
    }

    /// One flight of a read has ended, so its twin is removed, if it has one. Returns the first flight if this end counts.
    #[cold]
    fn end_race(&mut self, links: &mut Links, id: u64, is_done: bool, now: Timestamp) -> Option<u64> {
        let waited_ns = |flight: &Flight| flight.sent.map(|sent| now.0.saturating_sub(sent.at.0));
        match std::mem::replace(&mut links.flights[id].hedge, Hedge::Alone) {
            Hedge::Alone => Some(id),
            Hedge::HasTwin(twin) => {
                links.abandon(twin);
                let twin = links.flights.take(twin).expect("a twin ends with its race");
                if let Some(waited_ns) = waited_ns(&twin) {
                    self.nearest.unanswered(twin.cs(), waited_ns);
                }
                Some(id)
            }
            Hedge::TwinOf(first_id) => {
                let twin = links.flights.take(id).expect("it has just ended");
                let first = &mut links.flights[first_id];
                first.hedge = Hedge::Alone;
                // The failure of a primary counts for a read that waits for a fragment.
                let counts = is_done || twin.server.is_some() && first.attempt.route.is_to_fragment();
                // A first flight without a connection has failed meanwhile, and that end is still to be reviewed.
                if !counts || first.conn.is_none() {
                    return None;
                }
                // In a stall of this host or of the network, either replica may answer first.
                if !waited_ns(&twin).is_some_and(|took_ns| self.nearest.is_unusually_slow(twin.cs(), took_ns))
                {
                    self.nearest.strike(first.cs(), now);
                }
                links.abandon(first_id);
                let first = &mut links.flights[first_id];
                first.attempt.route = twin.attempt.route;
                first.server = twin.server;
                first.sent = twin.sent;
                Some(first_id)
            }
        }
    }
}

#[inline(always)]
fn aim_at_primary(flight: &mut Flight) {
    flight.attempt.route = Route::default();
    flight.server = flight.attempt.map.grant.primary().copied();
}
