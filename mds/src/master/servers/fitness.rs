//! What a chunk server is good for. The master knows many facts about a server: it is late, away, suspected, slow,
//! stalled, crashing, in maintenance or leaving. Only this file combines them, and callers ask for a purpose.
//!
//! A [`Fitness`] reads a fact when a question needs it, as repair asks about every replica that it looks at. The table of
//! the answers is in docs/internals/failures.md, and a test compares it with this code.

use super::Servers;
use super::registry::CsRegistry;
use crate::master::chunks::placement::Availability;
use crate::state::Liveness::{self, Active, Inactive, Offline};
use shards::mutant::{Mutant, on};
use std::time::Duration;
use wire::{ChunkId, CsId};

#[derive(Clone, Copy)]
pub struct Fitness<'a> {
    servers: Servers<'a>,
    cs: CsId,
}

impl<'a> Servers<'a> {
    pub fn fitness(self, cs: CsId) -> Fitness<'a> {
        Fitness { servers: self, cs }
    }
}

impl Fitness<'_> {
    fn registry(&self) -> &CsRegistry {
        self.servers.registry
    }

    fn away_for(self) -> Option<Duration> {
        self.registry().away(self.cs, self.servers.now)
    }

    fn stalled_for(self) -> Option<Duration> {
        let stalled_for = self.registry().exclusions.stalled_for(self.cs, self.servers.now);
        // The data of a site that has lost a split is waited for however long that lasts.
        stalled_for.or_else(|| self.has_lost_split().then_some(Duration::ZERO))
    }

    /// Whether its whole site is excluded, so that probes of the server alone prove nothing.
    pub(super) fn has_lost_split(self) -> bool {
        self.servers.state.cluster().two_sites().is_some_and(|sites| sites.has_lost(self.cs))
    }

    fn in_maintenance(self) -> bool {
        self.servers.state.cluster().in_maintenance(self.cs)
    }

    fn is_leaving(self) -> bool {
        self.servers.state.cluster().cs(self.cs).is_none_or(|record| record.draining)
    }

    /// A server in maintenance is waited for however long it is out of use.
    fn after(self, out_of_use: Option<Duration>) -> Liveness {
        match out_of_use {
            None => Active,
            Some(time) if time < self.servers.offline_after => Inactive,
            Some(_) if self.in_maintenance() && !on(Mutant::RebuildInMaintenance) => Inactive,
            Some(_) => Offline,
        }
    }

    /// What `stat` shows. It tells only of the server's sessions, and `health` names the other faults.
    pub fn shown(self) -> Liveness {
        self.after(self.away_for())
    }

    /// Whether the server's data can be counted on (`Active`), is waited for (`Inactive`) or is given up (`Offline`).
    pub fn of_data(self) -> Liveness {
        self.after(self.away_for().max(self.stalled_for().filter(|_| !on(Mutant::StalledServerIsUp))))
    }

    pub fn serves(self) -> bool {
        self.of_data() == Active
    }

    /// Whether failover can rely on the shard that owns the chunk. For a new master, a server that it has not heard yet
    /// neither serves a chunk nor has failed it.
    pub fn serves_chunk(self, chunk: ChunkId) -> bool {
        self.registry().conn_for(self.cs, chunk).is_some() && !self.fails_chunk(chunk)
    }

    pub fn fails_chunk(self, chunk: ChunkId) -> bool {
        self.registry().is_silent(self.cs, chunk, self.servers.now) || self.must_leave_sets()
    }

    /// As [`Fitness::of_data`], but a server that is to leave is not waited for, and a suspected one is left alone.
    pub fn for_repair(self) -> Liveness {
        match self.of_data() {
            Inactive if self.is_leaving() => Offline,
            Active if self.pauses_repair() => Inactive,
            other => other,
        }
    }

    /// Whether repair may copy from and to the server.
    pub fn serves_repair(self) -> bool {
        self.for_repair() == Active
    }

    /// Whether a primary complained a moment ago. Repair is told when the pause ends.
    pub fn pauses_repair(self) -> bool {
        self.registry().exclusions.is_suspected(self.cs, self.servers.now)
    }

    /// Whether the server leaves the sets that can spare it.
    pub fn is_excluded(self) -> bool {
        self.registry().exclusions.is_slow(self.cs, self.servers.now) || self.has_lost_split()
    }

    /// Whether it also leaves those that fall below their minimum, as their requests would never end.
    pub fn must_leave_sets(self) -> bool {
        self.stalled_for().is_some()
    }

    /// Whether the server's stale replicas are worth filling. The copies that replace those of a server that crashes again
    /// and again must not be given up each time it comes back.
    pub fn may_catch_up(self) -> bool {
        self.registry().is_steady(self.cs, self.servers.offline_after) && !self.is_excluded()
    }

    /// Whether the server is up and keeps its replicas, so that their chunks may be moved.
    pub fn stays(self) -> bool {
        self.serves_repair() && !self.is_leaving() && !self.in_maintenance()
    }

    /// Whether it is also unlikely to crash, so that the cluster may be balanced around it.
    pub fn is_settled(self) -> bool {
        self.stays() && self.registry().is_steady(self.cs, self.servers.offline_after)
    }

    /// Whether the master itself hears all shards, so that another's failure to reach them is the fault of a path.
    pub fn answers_master(self) -> bool {
        self.registry().is_heard(self.cs, self.servers.now)
    }

    /// Whether the server's own figures explain most of the time that a primary has measured for its writes.
    pub fn admits_taking(self, takes_us: u64) -> bool {
        self.registry().longest_io_us(self.cs) >= takes_us - takes_us / 4
    }

    /// Whether the server's word about another one counts.
    pub(super) fn may_witness(self) -> bool {
        self.answers_master() && !self.is_excluded()
    }

    /// What the server takes if it has room and is not leaving, which its view tells.
    pub fn availability(self) -> Availability {
        match self.shown() {
            _ if self.in_maintenance() => Availability::Closed,
            Offline => Availability::Gone,
            // An earlier master has found it offline, and replaced its replicas.
            Inactive if self.servers.state.chunks().replica_count(self.cs) == 0 => Availability::Gone,
            Inactive => Availability::Closed,
            Active if self.is_excluded() || !self.servers.phase().may_change_chunks() => Availability::Closed,
            Active if !self.may_catch_up() => Availability::Avoided,
            Active => Availability::Open,
        }
    }

    pub fn takes_new_chunks(self) -> bool {
        self.availability().takes_new_chunks() && !self.is_leaving()
    }

    pub fn takes_copies(self) -> bool {
        self.availability() == Availability::Open && !self.is_leaving()
    }

    /// Whether nothing at all speaks against the server, so that it may get the lead, or let a duplicate go.
    pub fn is_sound(self) -> bool {
        self.takes_copies() && !self.pauses_repair()
    }

    /// Whether the server's failure domain counts as up because of it. A new master waits for those that it has not heard.
    pub(super) fn keeps_domain_up(self) -> bool {
        let is_there = self.servers.phase().awaits_servers() || self.serves() && self.answers_master();
        is_there && !self.is_excluded() && !self.in_maintenance()
    }

    /// Whether only a chunk below its minimum may use the server: it runs during its maintenance, or is slow but makes
    /// progress. Either can last for long, and writes must not wait for its end.
    pub fn is_last_resort(self) -> bool {
        (self.in_maintenance() || self.is_excluded()) && self.serves() && !self.is_leaving()
    }
}

#[cfg(test)]
mod tests;
