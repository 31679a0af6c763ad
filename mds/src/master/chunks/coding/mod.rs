//! Erasure coding at the master (docs/internals/erasure-coding.md): it decides, and chunk servers do the work as jobs.
//! All of this is volatile. A new master finds what is unfinished in the state, and gives out new jobs.
//!
//! | part | owns |
//! |---|---|
//! | `jobs` | the pauses after failures; it keeps jobs and proposals in the table of the work on each chunk |
//! | `chunks` | which chunks are sealed, attached, measured, rebased or thawed next |
//! | `cost`, `allowance` | whether that pays; the bytes that it may write |
//! | `backlog` | which rebases go first and faster when they fall behind |
//! | `room` | which servers can spare the space that a job takes at its peak |
//! | `turns` | which of related chunks is sealed, thawed or changes its encoding first, so that the others can share its result |
//! | `hindrance` | nothing: it says why a job can't begin, and whether that passes |
//! | `fragments` | which fragments are verified, rebuilt or moved next |
//! | `base_scan` | how far the scans for such fragments have come |
//! | `balance` | the space that moves of fragments will free and take |
//! | `spread` | nothing: it says why the servers are too few for a new base |
//! | `needs`, `requests` | nothing: they answer administrators |

mod allowance;
mod backlog;
mod balance;
mod base_scan;
mod chunks;
mod cost;
mod fragments;
mod hindrance;
mod jobs;
pub mod needs;
pub mod requests;
mod room;
mod spread;
mod turns;

pub use jobs::Task;
pub use spread::check_encoding;

use super::dependence::Dependence;
use super::placement::{CsView, Pool};
use super::scan_budget::ScanBudget;
use super::scheduler::Scheduler;
use super::work::WorkTable;
use crate::master::cluster::copy_rates::Copied;
use crate::master::servers::registry::CsRegistry;
use crate::master::servers::{Fitness, Servers};
use crate::server::{Context, Requester};
use crate::state::{BaseRecord, Refusal, State};
use chunks::{Converter, has_lost_blocks, is_readable, related_clones};
use fragments::Rebuilder;
use jobs::{Jobs, Pauses};
use shards::plural;
use spread::{lack_of_domains, lack_of_places};
use std::collections::BTreeMap;
use wire::coding::{CodingReport, Place, PlacedBase};
use wire::cs_api::{ChunkReport, CsReply};
use wire::space::Reminder;
use wire::{ChunkId, CsId, Epoch, Status};

/// A restart has this many of a server's fragments verified, the newest. A new master has all servers to ask.
const VERIFIED_AT_RESTART: usize = 1024;
const VERIFIED_BY_NEW_MASTER: usize = 64;

/// While work for a chunk is due, the pause between its reminders doubles within these limits.
const RETRY_S: std::ops::RangeInclusive<u32> = 2..=900;

/// What a shard has reported of a chunk or fragment.
#[derive(Clone, Copy)]
pub enum Notice {
    /// The state has its count. `is_new`: that differs from the one before.
    Counted {
        chunk: ChunkId,
        is_new: bool,
        is_trimmed: bool,
    },
    Reminded(Reminder),
}

impl Notice {
    fn chunk(self) -> ChunkId {
        let (Notice::Counted { chunk, .. } | Notice::Reminded(Reminder { chunk, .. })) = self;
        chunk
    }
}

fn retry_after_s(notice: Notice) -> u32 {
    match notice {
        Notice::Counted { .. } => *RETRY_S.start(),
        Notice::Reminded(last) => last.after_s.saturating_mul(2).clamp(*RETRY_S.start(), *RETRY_S.end()),
    }
}

/// The chunk servers at one moment.
struct World<'a> {
    servers: Servers<'a>,
    pool: &'a Pool,
    /// As [`Servers::may_place`].
    may_place: bool,
}

impl World<'_> {
    fn view(&self, cs: CsId) -> Option<&CsView> {
        self.pool.servers().get(&cs)
    }

    fn fitness(&self, cs: CsId) -> Fitness<'_> {
        self.servers.fitness(cs)
    }

    fn is_whole(&self, record: &BaseRecord) -> bool {
        is_whole(record, self.servers)
    }
}

fn is_whole(record: &BaseRecord, servers: Servers<'_>) -> bool {
    record.fragments.iter().all(|fragment| servers.fitness(fragment.cs).serves() && !fragment.is_damaged)
}

pub fn places(id: ChunkId, record: &BaseRecord, registry: &CsRegistry) -> Vec<Place> {
    let fragments = (id.0..).map(ChunkId).zip(&record.fragments);
    fragments
        .map(|(id, fragment)| Place { cs: fragment.cs, addr: registry.addr_of(fragment.cs, id) })
        .collect()
}

/// `None` unless the base is complete.
pub fn placed(id: ChunkId, state: &State, registry: &CsRegistry) -> Option<PlacedBase> {
    let record = state.chunks().coded().base(id)?;
    Some(PlacedBase { base: record.base(id)?, places: places(id, record, registry) })
}

/// Refuses the removal of a server whose fragments are needed, or have nowhere to go.
pub fn check_removal(
    cs: CsId,
    force: bool,
    dependence: &Dependence,
    servers: Servers<'_>,
) -> Result<(), Refusal> {
    let needing = dependence.needed_bases;
    if let Some(example) = needing.example.filter(|_| force || !servers.fitness(cs).serves()) {
        let detail = format!(
            "without CS#{cs}, too few fragments are left of {} (one is in {}): that data would be lost. Start the chunk \
             servers that are down, and remove this one without -f; or see 'pstorage salvage /'",
            plural(needing.count, "coded chunk"),
            servers.state.path_of(example)
        );
        return Err(Refusal { status: Status::InvalidArgument, detail });
    }
    let others: Vec<CsView> = servers.candidates().into_iter().filter(|view| view.cs != cs).collect();
    let mut needs = dependence.encodings.iter().filter(|_| !force);
    match needs.find_map(|&(encoding, domain, most)| lack_of_places(encoding, domain, most, &others)) {
        Some(why) => {
            let detail = format!(
                "CS#{cs} holds fragments of coded chunks, {why} without it: add a chunk server, or set encoding=none \
                 ('rm-cs -f {cs}' removes the server at once, and leaves these chunks degraded)"
            );
            Err(Refusal { status: Status::TooFewServers, detail })
        }
        None => Ok(()),
    }
}

#[derive(Default)]
pub struct Coding {
    pauses: Pauses,
    converter: Converter,
    rebuilder: Rebuilder,
    /// While a recovery is open: where fragments were reported.
    found: BTreeMap<ChunkId, CsId>,
}

impl Coding {
    /// Tells the scheduler of the jobs that run or are about to.
    pub fn occupy(
        &mut self,
        work: &mut WorkTable,
        scheduler: &mut Scheduler,
        registry: &CsRegistry,
        cx: &Context<'_>,
    ) {
        let mut jobs = Jobs::new(work, &mut self.pauses);
        jobs.review(registry, cx);
        jobs.occupy(scheduler, registry);
        self.rebuilder.balance.occupy(scheduler, cx.now());
    }

    /// `is_calm`: no replica is being repaired.
    pub fn tick(
        &mut self,
        (pool, may_place): (&Pool, bool),
        work: &mut WorkTable,
        scheduler: &mut Scheduler,
        budget: &mut ScanBudget,
        registry: &CsRegistry,
        is_calm: bool,
        cx: &mut Context<'_>,
    ) {
        if cx.state.recovery().is_none() {
            self.found.clear();
        }
        let world = World { servers: registry.servers(cx), pool, may_place };
        let jobs = &mut Jobs::new(work, &mut self.pauses);
        chunks::note_births(jobs, cx);
        self.converter.resume(cx.state, cx.now());
        self.converter.scan(registry, budget, cx);
        self.rebuilder.scan(&world, is_calm && !scheduler.is_repairing(), budget, cx);
        self.rebuilder.work(&world, jobs, scheduler, &self.found, cx);
        self.converter.work(&world, jobs, scheduler, cx);
    }

    /// The fragments that were made on new servers since the last call, and how many are being made.
    pub fn take_rebuilt(&mut self, work: &mut WorkTable) -> (Vec<Copied>, usize) {
        (std::mem::take(&mut self.rebuilder.rebuilt), Jobs::new(work, &mut self.pauses).moving_fragments())
    }

    /// Begins the work that is due. Returns the reminder that the shard is to keep; `None` confirms what it has reported.
    pub fn on_notice(&mut self, notice: Notice, servers: Servers<'_>, cx: &Context<'_>) -> Option<Reminder> {
        let chunk = notice.chunk();
        if cx.state.chunks().contains(chunk) {
            return self.converter.on_notice(notice, servers, cx);
        }
        let reminder = Reminder { chunk, after_s: retry_after_s(notice), needs_check: true };
        self.rebuilder.awaits_repair(chunk, cx.state).then_some(reminder)
    }

    /// Whether a chunk will need a job that is not on its way yet.
    pub fn has_unlisted_work(&self, chunk: ChunkId, servers: Servers<'_>, cx: &Context<'_>) -> bool {
        self.converter.has_unlisted_work(chunk, servers, cx)
    }

    pub fn base_changed(&mut self, base: ChunkId) {
        self.rebuilder.look_at(base);
    }

    /// A server came or went, or is to leave.
    pub fn servers_changed(&mut self) {
        self.rebuilder.scan_anew();
    }

    /// The server has restarted, and may lack what it stored last. With `has_lost_data` it may lack anything.
    pub fn unconfirm_server(&mut self, cs: CsId, has_lost_data: bool) {
        self.rebuilder.unconfirm_server(cs, if has_lost_data { usize::MAX } else { VERIFIED_AT_RESTART });
    }

    /// The server has registered with a new master, which can't tell whether it has restarted.
    pub fn meet_server(&mut self, cs: CsId) {
        self.rebuilder.unconfirm_server(cs, VERIFIED_BY_NEW_MASTER);
    }

    /// A shard has listed some of its chunks.
    pub fn on_inventory(&mut self, cs: CsId, chunks: &[ChunkReport], state: &State) {
        if state.recovery().is_some() {
            let fragments = chunks.iter().filter(|report| report.epoch == Epoch::OF_FRAGMENTS);
            self.found.extend(fragments.map(|report| (report.chunk, cs)));
        }
    }

    pub fn on_report(
        &mut self,
        requester: Requester,
        report: CodingReport,
        work: &mut WorkTable,
        registry: &CsRegistry,
        cx: &mut Context<'_>,
    ) {
        let jobs = &mut Jobs::new(work, &mut self.pauses);
        match report {
            CodingReport::Surveyed(sequences) => {
                return self.converter.surveyed(&sequences, cx.state, cx.now());
            }
            CodingReport::Locate { chunk } => {
                let base = cx.state.chunks().coded().base_of(chunk).map(|(base, _)| base);
                return locate(requester, base, registry, cx);
            }
            CodingReport::LocateBase { chunk, base } => {
                let base = cx.state.chunks().coded().may_read(chunk, base).then_some(base);
                return locate(requester, base, registry, cx);
            }
            CodingReport::Suspect { fragment } => self.rebuilder.suspect(fragment, jobs, cx.state),
            CodingReport::Ended { job, end } => match jobs.end(job, requester.conn) {
                Some((chunk, Task::Convert(task))) => {
                    self.converter.ended(chunk, task, end, jobs, &self.found, cx)
                }
                Some((fragment, Task::Rebuild(task))) => self.rebuilder.ended(fragment, task, end, jobs, cx),
                None => {} // Another master has given it, or this one has given it up.
            },
        }
        cx.reply_cs(requester, &CsReply::Done);
    }
}

/// It needs no word of the quorum: a base never changes, and its places are hints.
fn locate(requester: Requester, base: Option<ChunkId>, registry: &CsRegistry, cx: &mut Context<'_>) {
    let placed = base.and_then(|base| placed(base, cx.state, registry));
    let lacks_address = placed.iter().flat_map(|placed| &placed.places).any(|place| place.addr.port() == 0);
    match lacks_address && registry.phase(cx).awaits_servers() {
        // The shard keeps the places that it has.
        true => cx.reply_cs(requester, &CsReply::Done),
        false => cx.reply_cs(requester, &CsReply::Base(placed.map(Box::new))),
    }
}
