//! Finds chunk servers that send heartbeats while their requests make no progress (docs/internals/progress.md).
//!
//! A report only makes a server a suspect. Rounds of probes ([`round`]) yield [`evidence`], and a proved fault leads to an
//! [exclusion](super::exclusion). Repair then drops it from its sets. The rounds go on until it is well.
//!
//! Invariant: no report changes a replica set by itself, whoever sends it and however often.

mod evidence;
mod round;

use super::Servers;
use super::exclusion::Review;
use super::registry::CsRegistry;
use crate::master::chunks::sets::leave_out;
use crate::master::clients::sessions::Sessions;
use crate::server::Context;
use evidence::{Answers, Evidence, Finding};
use round::Round;
use shards::mutant::{Mutant, on};
use shards::{ConnId, Timestamp};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use wire::mds_api::ClientNote;
use wire::progress::{MAX_OVERDUE, OverdueRequest, ProbeReport, overdue_after};
use wire::{ChunkId, CsId, ShardIndex};

/// Rounds at a time. In a cluster that is overloaded everywhere, all servers are suspects.
const MAX_ROUNDS: usize = 64;
/// In silence timeouts: probes that find nothing but silence, or nothing clear, end after this time.
const GIVE_UP_AFTER: u32 = 20;
/// When clients are told to forget maps that name an excluded server, as its sets change over some time.
const ANNOUNCE_AFTER_MS: [u64; 5] = [200, 1000, 4000, 15_000, 45_000];

#[derive(Default)]
struct Suspect {
    shard: ShardIndex,
    /// Set while it is probed.
    since: Option<Timestamp>,
    /// It has reported its own disk.
    suspects_disk: bool,
    /// The shards that have reported it. Unless it is at fault, they may be.
    reporters: BTreeMap<CsId, ShardIndex>,
    /// The last witness that has reached it.
    reached_by: Option<CsId>,
    round: Option<Round>,
    next_round_at: Timestamp,
    evidence: Evidence,
}

#[derive(Default)]
pub struct ProgressWatch {
    suspects: BTreeMap<CsId, Suspect>,
    announcements: BTreeSet<(Timestamp, CsId)>,
}

impl ProgressWatch {
    fn suspect(&mut self, cs: CsId, shard: ShardIndex, now: Timestamp) -> &mut Suspect {
        let suspect = self.suspects.entry(cs).or_default();
        if suspect.since.is_none() {
            suspect.since = Some(now);
            suspect.shard = shard;
            suspect.next_round_at = suspect.next_round_at.max(now);
        }
        suspect
    }

    pub fn shard_reports(
        &mut self,
        from: (CsId, ShardIndex),
        own_disk: bool,
        requests: &[OverdueRequest],
        servers: Servers<'_>,
    ) {
        if own_disk {
            let suspect = self.suspect(from.0, from.1, servers.now);
            // Of several shards, the first has waited longest.
            if !std::mem::replace(&mut suspect.suspects_disk, true) {
                suspect.shard = from.1;
            }
        }
        for request in requests.iter().take(MAX_OVERDUE) {
            if let Some(shard) = servers.registry.shard_for(request.cs, request.chunk) {
                self.suspect(request.cs, shard, servers.now).reporters.insert(from.0, from.1);
            }
        }
    }

    /// Returns the servers at which the client waits in vain, as a `Refresh` would give it another map.
    pub fn client_reports(
        &mut self,
        requests: &[OverdueRequest],
        slow: &[CsId],
        servers: Servers<'_>,
    ) -> BTreeSet<CsId> {
        let Servers { state, registry, now, .. } = servers;
        let mut outdated = BTreeSet::new();
        for request in requests.iter().take(MAX_OVERDUE) {
            if let Some(shard) = registry.shard_for(request.cs, request.chunk) {
                self.suspect(request.cs, shard, now);
            }
            let has_other_map = state.chunk(request.chunk).is_none_or(|view| {
                let stalled = view.in_sync().filter(|cs| servers.fitness(*cs).must_leave_sets()).collect();
                view.epoch > request.epoch || leave_out(&view, stalled, servers, || &[]).is_some()
            });
            outdated.extend(has_other_map.then_some(request.cs));
        }
        for cs in slow.iter().take(MAX_OVERDUE).filter(|cs| registry.is_heard(**cs, now)) {
            self.suspect(*cs, ShardIndex(0), now);
        }
        outdated
    }

    /// A request to the chunk can't be sent to the named servers, and the set stays as it is. Such a request never becomes
    /// overdue, so in an idle cluster nothing else would have a closed port probed.
    pub fn unreached(&mut self, chunk: ChunkId, named: &[CsId], servers: Servers<'_>) {
        let Servers { registry, now, .. } = servers;
        if on(Mutant::IgnoreUnreached) {
            return;
        }
        for cs in named.iter().take(MAX_OVERDUE).filter(|cs| registry.is_heard(**cs, now)) {
            if let Some(shard) = registry.shard_for(*cs, chunk) {
                self.suspect(*cs, shard, now);
            }
        }
    }

    pub fn probed(&mut self, conn: ConnId, report: ProbeReport) {
        let mut rounds = self.suspects.values_mut().filter_map(|suspect| suspect.round.as_mut());
        if let Some(round) = rounds.find(|round| round.awaits(conn, report.id)) {
            round.answered(conn, report);
        }
    }

    /// Whether a primary's complaint about these servers is refused for now, because its own port may be the cause.
    /// It would drop good replicas, which are needed when the primary is excluded.
    pub fn distrusts(&self, primary: CsId, others: &[CsId], servers: Servers<'_>) -> bool {
        let Servers { registry, now, .. } = servers;
        let is_unconfirmed = self.suspects.get(&primary).is_some_and(|suspect| {
            let is_new = suspect.since.is_some_and(|since| now.since(since) < registry.silence_timeout)
                && !suspect.evidence.was_reached_within(registry.silence_timeout * 2, now);
            is_new || suspect.evidence.blames_network()
        });
        let tells_of_own_outage = registry.has_just_returned(primary, now)
            && others.iter().all(|cs| servers.reaches(primary, *cs))
            && !on(Mutant::TrustOwnOutage);
        (is_unconfirmed || tells_of_own_outage)
            && others.iter().all(|cs| *cs != primary && servers.fitness(*cs).may_witness())
    }

    /// A server begins to leave all its sets.
    pub fn tell_clients_soon(&mut self, cs: CsId, now: Timestamp) {
        self.announcements.extend(ANNOUNCE_AFTER_MS.map(|ms| (now.after(Duration::from_millis(ms)), cs)));
    }

    pub fn tick(&mut self, registry: &mut CsRegistry, sessions: &Sessions, cx: &mut Context<'_>) {
        let now = cx.now();
        while let Some(&(_, cs)) = self.announcements.first().filter(|(at, _)| *at <= now) {
            self.announcements.pop_first();
            if registry.servers(cx).fitness(cs).is_excluded() {
                for client in cx.state.leases().clients() {
                    sessions.tell(client.client, &ClientNote::Evacuated { cs }, cx);
                }
            }
        }
        let ended = |(cs, suspect): (&CsId, &mut Suspect)| {
            Some((*cs, suspect.round.as_mut()?.advance(registry, cx)?))
        };
        for (cs, answers) in Vec::from_iter(self.suspects.iter_mut().filter_map(ended)) {
            self.judge(cs, &answers, registry, cx);
        }
        self.begin_rounds(registry, cx);
    }

    fn begin_rounds(&mut self, registry: &CsRegistry, cx: &mut Context<'_>) {
        let now = cx.now();
        let running = self.suspects.values().filter(|suspect| suspect.round.is_some()).count();
        let is_due = |suspect: &Suspect| {
            suspect.since.is_some() && suspect.round.is_none() && now >= suspect.next_round_at
        };
        let suspect_disks =
            self.suspects.iter().filter(|(_, suspect)| suspect.suspects_disk).map(|(cs, _)| *cs).collect();
        let mut due = Vec::from_iter(self.suspects.iter_mut().filter(|(_, suspect)| is_due(suspect)));
        due.sort_by_key(|(_, suspect)| suspect.next_round_at);
        for (cs, suspect) in due.into_iter().take(MAX_ROUNDS - running) {
            let writes = suspect.suspects_disk && registry.exclusions.stalled_for(*cs, now).is_none();
            let reached_by = suspect.reached_by.filter(|_| !suspect.suspects_disk);
            suspect.round =
                Round::begin((*cs, suspect.shard), writes, reached_by, &suspect_disks, registry, cx);
            suspect.next_round_at = now.after(overdue_after(registry.silence_timeout));
            if suspect.round.is_none() {
                suspect.close();
            }
        }
    }

    fn judge(&mut self, cs: CsId, answers: &Answers, registry: &mut CsRegistry, cx: &mut Context<'_>) {
        let now = cx.now();
        let suspect = self.suspects.get_mut(&cs).expect("its round has just ended");
        suspect.round = None;
        if registry.servers(cx).fitness(cs).has_lost_split() && registry.exclusions.cause(cs).is_none() {
            return suspect.close();
        }
        suspect.reached_by = answers.reached_by;
        if answers.reached_by.is_some() {
            registry.links.witness_has_reached(cs, now);
        }
        let (finding, proved) = suspect.evidence.add(answers, registry.silence_timeout, now);
        tracing::debug!(cs = cs.0, ?finding, ?proved, "cs_probed");
        let reporters = std::mem::take(&mut suspect.reporters);
        let is_in_vain = suspect.evidence.lasts(now) >= registry.silence_timeout * GIVE_UP_AFTER;
        suspect.suspects_disk &= finding != Finding::Well;
        let goes_on = if registry.exclusions.cause(cs).is_some() {
            let well_for = (finding == Finding::Well).then(|| suspect.evidence.lasts(now));
            let is_dead = is_in_vain && !registry.is_heard(cs, now) && !matches!(finding, Finding::Fault(_));
            let offline_after = registry.servers(cx).offline_after;
            registry.exclusions.review(cs, Review { well_for, proved, is_dead }, offline_after, now)
        } else if let Some(cause) = proved {
            registry.exclusions.proved(cs, cause, cx.state, now)
        } else {
            finding != Finding::Well && !is_in_vain
        };
        if !goes_on {
            suspect.close();
        }
        if matches!(finding, Finding::Well | Finding::Unclear) {
            for (reporter, shard) in reporters {
                self.suspect(reporter, shard, now);
            }
        }
    }
}

impl Suspect {
    fn close(&mut self) {
        self.since = None;
        self.suspects_disk = false;
        self.evidence.interrupt();
    }
}
