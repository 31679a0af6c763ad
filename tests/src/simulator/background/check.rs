//! The check of the master's jobs, with which every run and every scenario ends:
//!
//! | check | requires |
//! |---|---|
//! | rest | Within [`REST_WITHIN`] no job is unfinished, and then nothing is copied and no chunk changes for a while. |
//! | bytes | The jobs have copied at most [`STOPS`] times what the run [needs](super::needs). |
//! | peak | The servers have never held more than at the beginning, and what the run needs. |
//! | guests | A guest is refused for lack of space only if a server would be full without what jobs take for a time, or if a base that can lose nothing more has needed the room. |

use super::needs::Needs;
use crate::simulator::Report;
use crate::simulator::cluster::{Cluster, REPLICAS};
use crate::simulator::plan::Place;
use engine::CsShard;
use mds::state::{State, config};
use shards::sim::{HostId, Observation, World};
use shards::{RawFrame, Timestamp};
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;
use wire::mds_api::MdsRequest;
use wire::property::PropertyRequest;
use wire::{ChunkId, CsId, Frame, Kind, Status};

const REST_WITHIN: Duration = Duration::from_secs(120);
/// The rest lasts at least this long, which is longer than the servers take to report and the master to react.
const SHORTEST_REST: Duration = Duration::from_secs(3);
/// It goes on until the check has added this part to the events of the run, or has outlasted the master's slowest scan.
const PART_OF_EVENTS: u64 = 5;
const LONGEST_REST: Duration = Duration::from_secs(130);
const LOOK_EVERY: Duration = Duration::from_millis(100);
/// Data may stop once on its way: on a stand-in, on a neighbouring copyset, or on a server that is relieved in turn.
const STOPS: u64 = 2;

/// What the world has shown since the last look.
#[derive(Default)]
struct Seen {
    /// Each with whether it is a discard.
    changes: Vec<(ChunkId, Range<u32>, bool)>,
    faults: BTreeSet<IpAddr>,
    has_order: bool,
    has_refusal: bool,
    /// The number of the last request for a drain, until it is answered. Its refusal is none of a guest.
    drain: Option<u64>,
}

impl Seen {
    /// A job sends no write or discard over the network, so all of these are a guest's.
    fn frame(&mut self, raw: &RawFrame) {
        let messages = Frame::decode(raw.clone()).and_then(wire::batch::unpacked);
        messages.into_iter().flatten().for_each(|message| self.message(message));
    }

    fn message(&mut self, Frame { head, meta, .. }: Frame) {
        match head.kind {
            Kind::Write | Kind::Discard => {
                let bytes = head.offset_bytes..head.offset_bytes.saturating_add(head.length_bytes);
                self.changes.push((head.chunk, bytes, head.kind == Kind::Discard));
            }
            Kind::MdsReply if self.drain.take_if(|request| *request == head.request).is_some() => {}
            // With the second status, the master makes a guest wait for space that is being freed.
            Kind::WriteDone | Kind::MdsReply => {
                self.has_refusal |= matches!(head.status, Status::NoSpace | Status::TooFewServers);
            }
            Kind::MdsRequest => {
                let Ok(request) = MdsRequest::decode(&meta) else { return };
                self.has_order |= is_order(&request);
                self.drain =
                    matches!(request, MdsRequest::RemoveCs { .. }).then_some(head.request).or(self.drain);
            }
            _ => {}
        }
    }
}

/// Whether a request may change where data belongs, or in which form.
fn is_order(request: &MdsRequest) -> bool {
    use MdsRequest::*;
    match request {
        Properties(request) => matches!(**request, PropertyRequest::Set { .. }),
        SetConfig { .. } | SetPolicy { .. } | NewCs { .. } | RemoveCs { .. } | CancelRemoval { .. } => true,
        _ => false,
    }
}

/// The first time that a guest was refused.
struct Refusal {
    at: Timestamp,
    full: Vec<FullServer>,
    /// [`Needs::freed`] at that time.
    freed_bytes: u64,
    /// A later fault or order may have emptied the servers.
    is_overtaken: bool,
}

struct FullServer {
    n: usize,
    /// From here on it takes no new chunks, and from there on no rebuilds.
    limit_bytes: u64,
    job_limit_bytes: u64,
    /// What guests had written to it, and the rebuilds that rank above them.
    written_bytes: u64,
}

#[derive(Default)]
pub struct JobCheck {
    seen: Rc<RefCell<Seen>>,
    needs: Needs,
    /// The log index and the number of events at the last look at the state.
    looked: (u64, u64),
    /// When a chunk last changed or was copied, or a fault or an order came.
    active_at: Timestamp,
    /// When a guest last wrote. One that waits sends its write again and again, which does not end a rest.
    written_at: Timestamp,
    /// By shards that have ended, by all, and by all when the figures began.
    copied_by_ended: u64,
    copied: u64,
    copied_before: u64,
    /// Of each shard, when it last ran.
    used: BTreeMap<HostId, u64>,
    used_before: BTreeMap<HostId, u64>,
    peak: u64,
    refusal: Option<Refusal>,
    needed: u64,
    /// When the last check ended.
    checked_at: Timestamp,
    is_skipped: bool,
}

/// A thaw writes each block to all replicas.
fn copied_by(shard: &CsShard) -> u64 {
    let (replicas, coding) = (shard.stats(), shard.coding_stats());
    let of_coding = coding.sealed_bytes + coding.rebuilt_bytes + coding.overlay_copy_bytes * REPLICAS as u64;
    replicas.full_copy_bytes + replicas.catch_up_bytes + of_coding
}

impl JobCheck {
    pub fn new(world: &mut World) -> JobCheck {
        let check = JobCheck::default();
        let seen = check.seen.clone();
        world.observe(move |observation| match observation {
            Observation::Frame(frame) => seen.borrow_mut().frame(frame),
            Observation::Fault(ip) => _ = seen.borrow_mut().faults.insert(ip),
        });
        check
    }

    pub fn shard_ends(&mut self, world: &World, host: HostId) {
        self.copied_by_ended += world.node::<CsShard>(host).map_or(0, copied_by);
    }

    /// The run has failed already, or has broken its cluster on purpose.
    pub fn skip(&mut self) {
        self.is_skipped = true;
    }

    /// Whether a job is under way, as far as the last look has shown.
    pub fn is_busy(&self) -> bool {
        self.needs.unfinished(false).is_some()
    }
}

thread_local! {
    /// While [`with_job_check`] runs, the failures of the clusters that were dropped.
    static FAILURES: RefCell<Option<Vec<String>>> = const { RefCell::new(None) };
}

/// A cluster checks its jobs when it is dropped, and can then only panic, which would hide the scenario's own error. Here
/// that error comes first.
pub fn with_job_check(scenario: impl FnOnce() -> Result<(), String>) -> Result<(), String> {
    struct Collecting;
    impl Drop for Collecting {
        fn drop(&mut self) {
            FAILURES.set(None);
        }
    }
    FAILURES.set(Some(Vec::new()));
    let _collecting = Collecting;
    scenario()?;
    FAILURES.take().and_then(|mut failures| failures.pop()).map_or(Ok(()), Err)
}

fn kib(bytes: u64) -> String {
    format!("{} KiB", bytes >> 10)
}

impl Cluster {
    /// The scenario ends with a cluster whose jobs can't end.
    pub(in crate::simulator) fn leave_broken(&mut self) {
        self.jobs.skip();
    }

    pub(in crate::simulator) fn assert_jobs_end(&mut self) {
        if !std::thread::panicking()
            && let Err(why) = self.last_job_check()
        {
            FAILURES.with_borrow_mut(|failures| match failures {
                Some(failures) => failures.push(why),
                None => panic!("{why}"),
            });
        }
    }

    /// Ends a random run.
    pub(in crate::simulator) fn end_run(
        &mut self,
        outcome: Result<Report, String>,
    ) -> Result<Report, String> {
        let outcome = outcome.and_then(|report| {
            // The comparison of the replicas has stopped the rebalancer.
            let is_stopped =
                |state: &State| state.cluster().config_number(config::BALANCE_MARGIN_PERCENT) == 0;
            if !self.jobs.is_skipped && self.newest_state().is_some_and(is_stopped) {
                self.configure(config::BALANCE_MARGIN_PERCENT, 5)?;
            }
            self.last_job_check()?;
            Ok(Report { copied_bytes: self.jobs.copied, needed_bytes: self.jobs.needed, ..report })
        });
        self.jobs.skip();
        outcome
    }

    fn last_job_check(&mut self) -> Result<(), String> {
        if self.jobs.is_skipped {
            return Ok(());
        }
        self.look_at_jobs(true);
        if self.jobs.checked_at > self.jobs.active_at.max(self.jobs.written_at) {
            return Ok(());
        }
        (self.workload, self.fillers, self.sharers) = (None, None, None);
        (self.snapshots, self.housekeeping, self.images) = (None, None, None);
        self.jobs_end()
    }

    /// All four checks. What follows is measured from the rest that this call reaches.
    pub(in crate::simulator) fn jobs_end(&mut self) -> Result<(), String> {
        self.jobs_end_and_rest(SHORTEST_REST)
    }

    pub(super) fn jobs_end_and_rest(&mut self, shortest: Duration) -> Result<(), String> {
        let outcome = self.come_to_rest(shortest).and_then(|()| self.check_costs());
        outcome.inspect_err(|_| self.jobs.skip())
    }

    /// Of all chunk servers.
    pub(super) fn used_bytes(&self) -> u64 {
        self.jobs.used.values().sum()
    }

    fn come_to_rest(&mut self, shortest: Duration) -> Result<(), String> {
        let (began, events) = (self.world.now(), self.world.events());
        let enough_events = events + (events - self.first_counted_event) / PART_OF_EVENTS;
        self.first_counted_event = events;
        loop {
            self.look_at_jobs(true);
            let (now, unfinished) =
                (self.world.now(), self.jobs.needs.unfinished(self.has_no_space_on_a_server()));
            let rest = now.since(self.jobs.active_at.max(self.jobs.written_at.min(began)));
            let is_long = rest >= LONGEST_REST || rest >= shortest && self.world.events() >= enough_events;
            if is_long && unfinished.is_none() {
                self.first_counted_event = self.world.events();
                return Ok(());
            }
            if now.since(began) > REST_WITHIN
                && (unfinished.is_some() || rest < now.since(began) - REST_WITHIN)
            {
                let (what, id) = match unfinished.filter(|_| rest >= shortest) {
                    Some(id) => ("a job stands still", id),
                    None => ("the last change", self.jobs.needs.last_moved),
                };
                let copied = kib(self.jobs.copied - self.jobs.copied_before);
                let place = self.newest_state().map(|state| describe(state, id)).unwrap_or_default();
                return Err(format!(
                    "the jobs do not come to rest within {REST_WITHIN:?}, and have copied {copied}; {what}: {place}"
                ));
            }
            self.run_for(LOOK_EVERY)?;
        }
    }

    fn check_costs(&mut self) -> Result<(), String> {
        self.jobs.needs.add_changes();
        let JobCheck { needs, peak, .. } = &self.jobs;
        let copied = self.jobs.copied - self.jobs.copied_before;
        let before: u64 = self.jobs.used_before.values().sum();
        let figures = format!(
            "{} copied for {} needed; the servers held {} before, {} at the peak and {} at rest, with {} needed",
            kib(copied),
            kib(needs.copy_bytes()),
            kib(before),
            kib(*peak),
            kib(self.used_bytes()),
            kib(needs.space_bytes())
        );
        let faults = [
            self.jobs.refusal.as_ref().and_then(|refusal| self.blame_for(refusal, true)),
            (*peak > before + needs.space_bytes()).then(|| "the jobs take more space than is needed".into()),
            (copied > STOPS * needs.copy_bytes()).then(|| "the jobs copy more than is needed".into()),
        ];
        let faults: Vec<String> = faults.into_iter().flatten().collect();
        if !faults.is_empty() {
            return Err(format!("{}: {figures}", faults.join(", and ")));
        }
        self.world.note(|_| format!("the jobs rest: {figures}"));
        let (used, jobs) = (self.used_bytes(), &mut self.jobs);
        jobs.needed += jobs.needs.copy_bytes();
        jobs.needs.reset();
        (jobs.copied_before, jobs.used_before) = (jobs.copied, jobs.used.clone());
        (jobs.peak, jobs.refusal, jobs.checked_at) = (used, None, self.world.now());
        Ok(())
    }

    /// A server counts with what it held before, or with what jobs have left there for good, as far as they may fill it.
    /// The jobs are to blame unless the guests' own writes fill one of the servers from there.
    fn blame_for(&self, refusal: &Refusal, is_at_rest: bool) -> Option<String> {
        let settled = |server: &FullServer| {
            let of = |used: &BTreeMap<HostId, u64>| -> u64 {
                self.cs[server.n].hosts.iter().filter_map(|host| used.get(host)).sum()
            };
            let freed = self.jobs.needs.freed - refusal.freed_bytes;
            let for_good =
                if refusal.is_overtaken || !is_at_rest { u64::MAX } else { of(&self.jobs.used) + freed };
            of(&self.jobs.used_before).max(for_good.min(server.job_limit_bytes))
        };
        if refusal.full.iter().any(|server| settled(server) + server.written_bytes >= server.limit_bytes) {
            return None;
        }
        let (at, server) = (refusal.at.since(Timestamp(0)), &refusal.full[0]);
        let [settled, written, limit] = [settled(server), server.written_bytes, server.limit_bytes].map(kib);
        Some(format!(
            "a guest was refused at {at:.1?} because jobs had filled {}, which keeps {settled} and has {written} of guests, of {limit}",
            Place::Cs(server.n)
        ))
    }

    /// What a server holds, and can hold for guests. A store keeps a 64th for overwrites.
    fn used_and_total(&self, n: usize) -> (u64, u64) {
        let hosts = &self.cs[n].hosts;
        let used = hosts.iter().filter_map(|host| self.jobs.used.get(host)).sum();
        (used, self.capacity_of(n) * hosts.len() as u64 / 64 * 63)
    }

    fn has_no_space_on_a_server(&self) -> bool {
        let running = (0..self.cs.len()).filter(|n| !self.lost.contains(n));
        running.map(|n| self.used_and_total(n)).any(|(used, total)| used >= total)
    }

    /// The servers that have less than their margin free.
    fn full_servers(&self, state: &State) -> Vec<FullServer> {
        let percent = state.cluster().config_number(config::FILL_MARGIN_PERCENT);
        let fixed = state.cluster().config_number(config::FREE_SPACE_MARGIN_MB) << 20;
        let full = self.cs.iter().enumerate().filter_map(|(n, cs)| {
            let (used, total) = self.used_and_total(n);
            let margin = fixed.min(total / 4).max(total / 100 * percent);
            let limit_bytes = total - margin;
            let job_limit_bytes = limit_bytes - margin.min(total / 20) / 2;
            let Needs { written, rescued, .. } = &self.jobs.needs;
            let written_bytes = [written, rescued].iter().filter_map(|bytes| bytes.get(&cs.id)).sum();
            (used >= limit_bytes).then_some(FullServer { n, limit_bytes, job_limit_bytes, written_bytes })
        });
        full.collect()
    }

    pub(in crate::simulator) fn watch_background(&mut self) -> Result<(), String> {
        if self.jobs.is_skipped {
            return Ok(());
        }
        self.look_at_jobs(false);
        self.jobs.refusal.as_ref().and_then(|refusal| self.blame_for(refusal, false)).map_or(Ok(()), Err)
    }

    fn look_at_jobs(&mut self, is_exact: bool) {
        let (now, mut copied) = (self.world.now(), self.jobs.copied_by_ended);
        for &host in self.cs.iter().flat_map(|cs| &cs.hosts) {
            let Some(shard) = self.world.node::<CsShard>(host) else { continue };
            copied += copied_by(shard);
            if let Some(store) = shard.store().filter(|store| store.is_ready()) {
                // A guest's direct write takes a second block until the next checkpoint, and no job is the cause.
                let is_direct = store.direct_stat().written_blocks > 0;
                self.jobs
                    .used
                    .insert(host, if is_direct { store.mapped_bytes() } else { store.used_bytes() });
            }
        }
        self.jobs.peak = self.jobs.peak.max(self.used_bytes());
        if copied > self.jobs.copied {
            (self.jobs.copied, self.jobs.active_at) = (copied, now);
        }
        // A look at a chunk costs less than an event, so in a large cluster the looks cost a bounded part.
        let (index, events) = self.jobs.looked;
        if !is_exact && self.world.events() - events < self.jobs.needs.chunk_count() as u64 {
            return;
        }
        let Some(applied) = self.newest_state().map(State::applied) else { return };
        let seen = self.jobs.seen.replace_with(|seen| Seen { drain: seen.drain, ..Seen::default() });
        let is_disturbed = seen.has_order || !seen.faults.is_empty();
        let mut needs = std::mem::take(&mut self.jobs.needs);
        for (chunk, bytes, is_discard) in &seen.changes {
            self.jobs.written_at = now;
            if *is_discard { needs.discard(*chunk, bytes) } else { needs.write(*chunk, bytes) }
        }
        // The jobs may have acted on an order or a fault by now, so this comes before the look.
        if is_disturbed {
            needs.add_changes();
            let is_hit = |n: &usize| seen.faults.contains(&self.ip(Place::Cs(*n)));
            let hit: Vec<CsId> = (0..self.cs.len()).filter(is_hit).map(|n| self.cs[n].id).collect();
            hit.into_iter().for_each(|cs| needs.add_fault(cs));
            self.jobs.refusal.iter_mut().for_each(|refusal| refusal.is_overtaken = true);
        }
        let is_stale = applied != index || !seen.changes.is_empty();
        let lost: Vec<CsId> = self.lost.iter().map(|n| self.cs[*n].id).collect();
        let has_changed = is_stale && self.newest_state().is_some_and(|state| needs.look(state, &lost));
        if is_stale {
            self.jobs.looked = (applied, self.world.events());
        }
        self.jobs.needs = needs;
        if has_changed || is_disturbed {
            self.jobs.active_at = now;
        }
        if seen.has_refusal && self.jobs.refusal.is_none() {
            let full = self.newest_state().map(|state| self.full_servers(state)).unwrap_or_default();
            let freed_bytes = self.jobs.needs.freed;
            self.jobs.refusal =
                (!full.is_empty()).then_some(Refusal { at: now, full, freed_bytes, is_overtaken: false });
        }
    }
}

fn describe(state: &State, id: ChunkId) -> String {
    let coded = state.chunks().coded();
    match state.chunk(id) {
        Some(view) => {
            let (link, rebase) = (coded.base_link(id), coded.rebase_of(id));
            format!("chunk {id} at epoch {} on {:?}, {link:?}, {rebase:?}", view.epoch, view.replicas)
        }
        None => format!("base {id} on {:?}", coded.base(id).map(|record| &record.fragments)),
    }
}
