//! Which replica gets an attempt. All but reads go to the primary. A read goes to a fragment if [`Bases`] knows one, or
//! else where [`Nearest`] says. If it is late, a *twin* goes to another replica, and the first answer counts.
//!
//! Invariants:
//! - the owner of an attempt gets one report, under the id that it was given;
//! - what a secondary or a fragment refuses or does not answer goes to the primary, so only the primary's failures reach
//!   the control node, besides damaged answers and outdated maps.

use super::attempt::{Attempt, End, Job, Report, Route, Sent, Target};
use super::bases::{self, Bases};
use super::links::{Links, TWIN};
use super::nearest::{Choice, Nearest, Read};
use shards::sabotage::{Sabotage, on};
use shards::{Io, TimerId, Timestamp};
use std::net::SocketAddr;
use wire::{CsId, Feature, LeaseId, Replica, Sequence, Status};

/// With this many requests in flight, a shard is no longer preferred, so that several servers work on a deep queue.
const FULL_BATCH: usize = 32;

pub(super) struct Router {
    nearest: Nearest,
    /// The shard of the last read.
    recent: Option<SocketAddr>,
    bases: Bases,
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

    /// Returns the id that the attempt's report will have.
    pub fn start(&mut self, io: &mut dyn Io, links: &mut Links, mut attempt: Attempt) -> u64 {
        if let Some(server) =
            attempt.written.is_some().then(|| self.route_to_base(io, links, &mut attempt)).flatten()
        {
            let id = links.next_id();
            links.start(io, id, attempt, Some(server));
            return id;
        }
        let mut choice = self.choose(io, links, &attempt, None);
        if let Some(Choice { server, .. }) = choice
            && !links.is_reachable(io, &server, &attempt.map)
        {
            self.nearest.strike(server.cs, io.now());
            choice = self.choose(io, links, &attempt, Some(server.cs));
        }
        let server = choice.map(|choice| choice.server).or(attempt.map.grant.primary().copied());
        if let Some(Choice { watermark, hedge_at, .. }) = choice {
            attempt.route = Route { watermark, hedge_at: Some(hedge_at), ..Route::default() };
            self.arm(io, hedge_at);
        }
        let id = links.next_id();
        links.start(io, id, attempt, server);
        id
    }

    /// For an attempt on a chunk that may have a base. Returns the server of a fragment that has all of a read.
    fn route_to_base(
        &mut self,
        io: &mut dyn Io,
        links: &mut Links,
        attempt: &mut Attempt,
    ) -> Option<Replica> {
        match attempt.job {
            Job::Write(_) | Job::Zero => bases::note_write(attempt),
            Job::Read if !attempt.is_traced => return self.route_read(io, links, attempt),
            _ => {}
        }
        None
    }

    fn route_read(&mut self, io: &mut dyn Io, links: &mut Links, read: &mut Attempt) -> Option<Replica> {
        let now = io.now();
        if self.bases.must_ask(read, now) {
            let route = Route { target: Target::BaseMap, ..Route::default() };
            let (id, question) =
                (links.next_id(), Attempt { job: Job::Extents(None), route, ..read.clone() });
            links.start(io, id, question, read.map.grant.primary().copied());
        }
        let (server, target) = self.bases.fragment_for(read)?;
        let Some(hedge_at) = self.nearest.try_alone(&server, read.len, now, &|ip| io.is_local(ip)) else {
            self.bases.failed(read, None, now);
            return None;
        };
        read.route = Route { target, hedge_at: Some(hedge_at), ..Route::default() };
        self.arm(io, hedge_at);
        Some(server)
    }

    fn choose(
        &mut self,
        io: &dyn Io,
        links: &Links,
        attempt: &Attempt,
        except: Option<CsId>,
    ) -> Option<Choice> {
        // `pstorage trace` asks the primary where the time went.
        if !matches!(attempt.job, Job::Read)
            || attempt.is_traced
            || !links.identity.stamp.level.has(Feature::SecondaryReads)
        {
            return None;
        }
        let spread = (attempt.is_read_only || attempt.map.is_shared).then_some(links.identity.client.0);
        let recent = self
            .recent
            .filter(|shard| links.in_flight() < FULL_BATCH || links.in_flight_at(*shard) < FULL_BATCH);
        let read = Read { map: &attempt.map, lease: attempt.lease, len: attempt.len, spread, recent };
        let choice = self.nearest.choose(read, except, io.now(), &|ip| io.is_local(ip))?;
        self.recent = Some(choice.server.addr);
        Some(choice)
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
        if let Some(next) = links.take_late_reads(now, &mut late) {
            self.arm(io, next);
        }
        for id in late.drain(..) {
            let flight = links.flight(id).expect("just listed");
            // A fragment's server can hang for good, and no new map would come to end the wait.
            if flight.attempt.route.is_to_fragment() {
                let twin = Attempt { route: Route::default(), ..flight.attempt.clone() };
                let primary = twin.map.grant.primary().copied();
                links.start(io, id | TWIN, twin, primary);
            } else if !self.nearest.may_hedge() {
                self.nearest.strike(flight.server.cs, now);
            } else if let Some(choice) = self.choose(io, links, &flight.attempt, Some(flight.server.cs)) {
                let route = Route { watermark: choice.watermark, ..Route::default() };
                let twin = Attempt { route, ..flight.attempt.clone() };
                links.start(io, id | TWIN, twin, Some(choice.server));
            }
        }
        self.late = late;
    }

    /// The next report for an owner.
    pub fn next_report(&mut self, io: &mut dyn Io, links: &mut Links) -> Option<Report> {
        loop {
            let report = links.reports.pop_front()?;
            if let Some(report) = self.review(io, links, report) {
                return Some(report);
            }
        }
    }

    fn review(&mut self, io: &mut dyn Io, links: &mut Links, mut report: Report) -> Option<Report> {
        if report.attempt.route.target == Target::BaseMap {
            self.bases.told(&report.attempt, &report.end, io.now());
            return None;
        }
        let Some(server) = report.server else { return (report.id & TWIN == 0).then_some(report) };
        let (now, attempt, is_twin) = (io.now(), &report.attempt, report.id & TWIN != 0);
        let is_done = matches!(report.end, End::Done(_));
        // The mutant's lane knows as little as one that has not made the write.
        let is_ignored = on(Sabotage::AckAcrossEpochs) && !attempt.job.is_read();
        if is_done && attempt.lease != LeaseId(0) && !is_ignored {
            self.nearest.told(&attempt.map, attempt.lease, report.watermark);
        }
        if !matches!(attempt.job, Job::Read) {
            return Some(report);
        }
        let is_secondary = attempt.route.watermark > Sequence(0);
        match (&report.end, report.sent) {
            (End::Done(_), _) if links.is_relayed(server.addr) => self.nearest.strike(server.cs, now),
            (End::Done(_), Some(sent)) => {
                self.nearest.answered(
                    server.cs,
                    now.since(sent.at),
                    is_twin || attempt.route.hedge_at.is_some(),
                );
            }
            (End::Down(_) | End::Lost { .. } | End::Damaged(_), _) => self.nearest.strike(server.cs, now),
            (End::Refused(_), _) if is_secondary => self.nearest.refused(attempt.map.chunk, now),
            _ => {}
        }
        // The failure of a primary counts for a read that waits for a fragment.
        let waits_for_fragment =
            || links.flight(report.id ^ TWIN).is_some_and(|first| first.attempt.route.is_to_fragment());
        if is_twin && !is_done && !waits_for_fragment() {
            return None;
        }
        match links.abandon(report.id ^ TWIN) {
            Some(other) if is_twin => {
                let was_slow_too = |sent: Sent| self.nearest.is_unusually_slow(server.cs, now.since(sent.at));
                // In a stall of this host or of the network, either replica may answer first.
                if !report.sent.is_some_and(was_slow_too) {
                    self.nearest.strike(other.server.cs, now);
                }
            }
            Some(other) => other
                .sent
                .iter()
                .for_each(|sent| self.nearest.unanswered(other.server.cs, now.since(sent.at))),
            None if is_twin => return None, // The read has failed meanwhile, and has its own report.
            None => {}
        }
        report.id &= !TWIN;
        let asks_primary = match report.end {
            End::Done(_) | End::Late => false,
            _ if report.attempt.route.is_to_fragment() => {
                self.bases.failed(&report.attempt, Some(&report.end), now);
                true
            }
            End::Refused(status) => is_secondary && status != Status::OldEpoch,
            End::Down(_) | End::Lost { .. } => is_secondary,
            _ => false,
        };
        if !asks_primary {
            return Some(report);
        }
        let primary = report.attempt.map.grant.primary().copied();
        links.start(io, report.id, Attempt { route: Route::default(), ..report.attempt }, primary);
        None
    }
}
