//! The master's part of the archive: it chooses the holders, and knows up to which entry the log is archived.
//!
//! Invariant: an entry counts as archived when two servers have it durably behind a complete snapshot, on two hosts if the
//! holders are on several. One is enough where only one can hold a copy.

use super::feed::Source;
use super::holder::{Goal, Holder};
use super::keys::Recipients;
use crate::master::chunks::placement::{CsView, domain_of};
use crate::state::config;
use shards::{ConnId, Io, Timestamp};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::IpAddr;
use std::time::Duration;
use wire::CsId;
use wire::archive::{ArchiveCommand, ArchiveReply, ArchiveStat};
use wire::mds_api::FailureDomain;

const SAFE_COPIES: usize = 2;
/// All servers are looked at so often, and whenever one has come, gone or failed.
const CHOOSE_EVERY: Duration = Duration::from_secs(1);
/// The first chunk servers have a small archive within this time.
const TIME_TO_BEGIN: Duration = Duration::from_secs(5);
/// While the archive stands still, later entries share the last mark.
const MAX_MARKS: usize = 1024;

pub type Commands = Vec<(ConnId, ArchiveCommand)>;

#[derive(Default)]
pub struct Archiver {
    /// The servers whose first shard is registered.
    servers: BTreeMap<CsId, Holder>,
    /// When the first of them came.
    first_came_at: Timestamp,
    /// Those that are to hold a copy. Empty until the servers have had time to register with a new master.
    chosen: Vec<CsId>,
    /// Those that get the log, or a snapshot.
    active: BTreeSet<CsId>,
    choose_at: Timestamp,
    recipients: [u8; 16],
    archived: u64,
    /// No server has space for the archive.
    is_out_of_space: bool,
    /// Entries that are not archived: the last one that each tick has found, and when.
    marks: VecDeque<(u64, Timestamp)>,
}

impl Archiver {
    /// The first shard of a server has registered. `is_remote`: it is not on the master's host.
    pub fn registered(&mut self, cs: CsId, conn: ConnId, ip: IpAddr, is_remote: bool, now: Timestamp) {
        if self.servers.is_empty() {
            self.first_came_at = now;
        }
        if self.servers.get(&cs).is_none_or(|holder| holder.conn() != conn) {
            self.servers.insert(cs, Holder::new(conn, ip, is_remote, now));
            self.choose_at = now;
        }
    }

    pub fn disconnected(&mut self, cs: CsId, conn: ConnId, now: Timestamp) {
        if self.servers.get(&cs).is_some_and(|holder| holder.conn() == conn) {
            self.servers.remove(&cs);
            self.active.remove(&cs);
            self.choose_at = now;
        }
    }

    /// Whether the chunks that the entries up to this one have freed may be deleted. If no server has space for the
    /// archive, only deletions can make some.
    pub fn allows_deletions_of(&self, index: u64) -> bool {
        index <= self.archived || self.is_out_of_space
    }

    /// The last entry that would survive the master's host. `None` if no server on another host is going to get the next.
    pub fn stored_remotely(&self, now: Timestamp) -> Option<u64> {
        let unchosen = self.chosen.is_empty().then(|| self.servers.keys()).into_iter().flatten();
        let possible = self.chosen.iter().chain(&self.active).chain(unchosen);
        let holders = possible.filter_map(|cs| self.servers.get(cs));
        holders
            .filter(|holder| holder.is_remote() && !holder.is_failing(now))
            .map(|holder| holder.current().map_or(0, |head| head.last_index))
            .max()
    }

    /// Sends the log to the holders on other hosts at once.
    pub fn hurry(&mut self, source: Source<'_>, io: &mut dyn Io) -> Commands {
        let remote: Vec<CsId> =
            self.active.iter().copied().filter(|cs| self.servers[cs].is_remote()).collect();
        let goal = self.goal(source);
        let hurry = |cs| {
            self.servers.get_mut(&cs)?.hurry(io.now());
            self.advance(cs, goal, source, io)
        };
        remote.into_iter().filter_map(hurry).collect()
    }

    /// The entries behind this one must stay in the master's memory.
    pub fn needs_log_behind(&self, now: Timestamp) -> Option<u64> {
        self.active.iter().filter_map(|cs| self.servers[cs].needs_log_behind(now)).min()
    }

    /// `views`: all servers of the cluster. `in_grace`: some may not have found this new master yet.
    pub fn tick(
        &mut self,
        views: &BTreeMap<CsId, CsView>,
        in_grace: bool,
        source: Source<'_>,
        io: &mut dyn Io,
    ) -> Commands {
        let (now, applied) = (io.now(), source.state.applied());
        let is_full = self.marks.len() == MAX_MARKS;
        match self.marks.back_mut() {
            _ if applied <= self.archived => {}
            Some((last, _)) if *last == applied || is_full => *last = applied,
            _ => self.marks.push_back((applied, now)),
        }
        let mut due: Vec<CsId> = self.active.iter().copied().collect();
        if now >= self.choose_at {
            self.choose_at = now.after(CHOOSE_EVERY);
            self.recipients = Recipients::of(source.state).digest();
            // A snapshot for a server that has come early would be wasted if the old holders follow.
            let is_unknown = |cs: &CsId| self.servers.get(cs).is_none_or(|holder| holder.is_unknown(now));
            if !self.chosen.is_empty() || !in_grace || !views.keys().any(is_unknown) {
                self.choose(views, source, now);
            }
            self.is_out_of_space =
                !self.servers.is_empty() && self.servers.values().all(|holder| holder.is_full(now));
            due = self.servers.keys().copied().collect();
        }
        self.count(views, source);
        let goal = self.goal(source);
        due.into_iter().filter_map(|cs| self.advance(cs, goal, source, io)).collect()
    }

    /// In place of [`Archiver::tick`], for a master that must not write.
    pub fn list(&mut self, now: Timestamp) -> Commands {
        self.servers
            .values_mut()
            .filter_map(|holder| Some((holder.conn(), holder.first_command(now)?)))
            .collect()
    }

    pub fn on_reply(
        &mut self,
        (cs, conn): (CsId, ConnId),
        reply: ArchiveReply,
        views: &BTreeMap<CsId, CsView>,
        source: Source<'_>,
        io: &mut dyn Io,
    ) -> Commands {
        let now = io.now();
        let Some(holder) = self.servers.get_mut(&cs).filter(|holder| holder.conn() == conn) else {
            return Vec::new();
        };
        let was_usable = holder.is_usable(now);
        holder.on_reply(reply, now);
        if holder.is_usable(now) != was_usable {
            self.choose_at = now;
        }
        self.count(views, source);
        // A holder that returns may be chosen again, so its generation is not cleared before the next choice.
        let goal = self.goal(source);
        let goal = Goal { covered: goal.covered.filter(|_| was_usable), ..goal };
        self.advance(cs, goal, source, io).into_iter().collect()
    }

    fn advance(
        &mut self,
        cs: CsId,
        goal: Goal,
        source: Source<'_>,
        io: &mut dyn Io,
    ) -> Option<(ConnId, ArchiveCommand)> {
        let holder = self.servers.get_mut(&cs)?;
        let command = holder.next_command(self.chosen.contains(&cs), goal, source, io);
        match holder.current().is_some() || holder.is_receiving_snapshot() {
            true => self.active.insert(cs),
            false => self.active.remove(&cs),
        };
        Some((holder.conn(), command?))
    }

    fn stored(&self, cs: &CsId) -> Option<u64> {
        self.servers.get(cs)?.current().map(|head| head.last_index)
    }

    fn goal(&self, source: Source<'_>) -> Goal {
        let covered = self.chosen.iter().map(|cs| self.stored(cs)).min().flatten();
        Goal { covered, recipients: self.recipients, is_off: wanted_copies(source) == 0 }
    }

    /// Spreads the copies over the failure domains and away from the metadata servers, whose loss they must survive.
    /// Otherwise they stay where they are.
    fn choose(&mut self, views: &BTreeMap<CsId, CsView>, source: Source<'_>, now: Timestamp) {
        use FailureDomain::{Host, Rack, Room, Row};
        let usable = self.servers.iter().filter(|(_, holder)| holder.is_usable(now));
        let mut candidates: Vec<_> =
            usable.filter_map(|(cs, holder)| Some((views.get(cs)?, holder))).collect();
        let mut chosen: Vec<&CsView> = Vec::new();
        while chosen.len() < wanted_copies(source) {
            let rank = |(view, holder): &(&CsView, &Holder)| {
                let neighbours = |domain| {
                    chosen.iter().filter(|other| domain_of(other, domain) == domain_of(view, domain)).count()
                };
                let is_going = view.leaving || source.state.cluster().in_maintenance(view.cs);
                let is_new = (holder.current().is_none(), !holder.is_receiving_snapshot());
                let spread = [Host, Rack, Row, Room].map(neighbours);
                let is_beside_mds =
                    source.state.cluster().mds_list().any(|(_, mds)| mds.addr.ip() == holder.ip());
                (is_going, spread, is_beside_mds, is_new, holder.is_failing(now), Reverse(view.room_bytes()))
            };
            let Some(best) = (0..candidates.len()).min_by_key(|at| rank(&candidates[*at])) else { break };
            chosen.push(candidates.remove(best).0);
        }
        self.chosen = chosen.iter().map(|view| view.cs).collect();
    }

    /// Brings `archived` up to date.
    fn count(&mut self, views: &BTreeMap<CsId, CsView>, source: Source<'_>) {
        let host = |cs: &CsId| views.get(cs).map(|view| view.host_id);
        let possible: Vec<CsId> = match self.chosen.is_empty() {
            true => views.keys().copied().collect(),
            false => self.chosen.clone(),
        };
        let has_hosts = possible.iter().any(|cs| host(cs) != host(&possible[0]));
        let needed = SAFE_COPIES.min(wanted_copies(source)).min(possible.len()).max(1);
        let mut copies: Vec<_> =
            self.active.iter().filter_map(|cs| Some((self.stored(cs)?, host(cs)))).collect();
        copies.sort_unstable_by(|a, b| b.cmp(a));
        let mut hosts = BTreeSet::new();
        copies.retain(|(_, host)| !has_hosts || hosts.insert(*host));
        self.archived = self.archived.max(copies.get(needed - 1).map_or(0, |(index, _)| *index));
        let is_off = wanted_copies(source) == 0;
        while self.marks.front().is_some_and(|(index, _)| is_off || *index <= self.archived) {
            self.marks.pop_front();
        }
    }

    /// Whether a lag has another reason than that there were no chunk servers.
    pub fn has_had_servers(&self, now: Timestamp) -> bool {
        !self.servers.is_empty() && now.since(self.first_came_at) > TIME_TO_BEGIN
    }

    pub fn stat(&self, wanted_copies: u32, now: Timestamp) -> ArchiveStat {
        let usable = || self.active.iter().filter(|cs| self.servers[*cs].is_usable(now));
        let heads = || usable().filter_map(|cs| Some((*cs, self.servers[cs].current()?)));
        let failing = self.servers.iter().filter(|(_, holder)| holder.is_failing(now));
        ArchiveStat {
            wanted_copies,
            holders: heads().map(|(cs, _)| cs).collect(),
            failing: failing.map(|(cs, _)| *cs).collect(),
            lag_ms: self.marks.front().map_or(0, |(_, since)| now.since(*since).as_millis() as u64),
            bytes: heads().map(|(_, head)| head.bytes).max().unwrap_or(0),
            held_deletions: 0,
        }
    }
}

fn wanted_copies(source: Source<'_>) -> usize {
    source.state.cluster().config_number(config::ARCHIVE_COPIES) as usize
}
