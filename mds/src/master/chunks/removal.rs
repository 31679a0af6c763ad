//! Removal of chunk servers: whether it is possible, its start and its end. The replicas are moved by repair
//! ([`super::placement::Deviation`]).

mod rehearsal;

use super::coding::needs::Needs;
use super::dependence::{ABANDONED_AFTER, Chunks, Dependence, DependenceScans};
use super::placement::{self, CsView};
use super::repair::Repair;
use crate::master::servers::{Servers, members};
use crate::server::{Context, Pace, Requester, Waiter};
use crate::state::{ChunkView, CodingOp, Command, CsRecord, Internal, Refusal, SetAction, SetChange};
use rehearsal::Rehearsal;
use shards::{Timestamp, plural};
use std::collections::BTreeMap;
use wire::mds_api::{MdsReply, RemovalStat};
use wire::{ChunkId, CsId, Status};

/// Replicas that one log entry takes from a server that is dropped. Each has its chunk activated anew, and in a small
/// cluster one shard leads half of them.
const DROPPED_AT_ONCE: usize = 1024;
const FRAGMENTS_AT_ONCE: usize = 2048;

/// What requests have done so far that need several ticks.
#[derive(Default)]
pub struct Removals {
    scans: DependenceScans,
    /// By the servers that leave, so a rehearsal begins anew when another drain has begun meanwhile.
    rehearsals: BTreeMap<Vec<CsId>, Rehearsal>,
    /// The last one that has answered a request. A tool asks about all disks of a host, and then removes them one by one.
    finished: Option<Rehearsal>,
    /// The log entry of the last removal. The next one is judged by a state that has it.
    last_index: u64,
    drops: BTreeMap<CsId, Dropping>,
}

/// A server that loses its replicas and fragments before it is dropped.
#[derive(Clone, Copy, Default)]
struct Dropping {
    after: ChunkId,
    fragments_after: ChunkId,
    /// The last entry that was proposed.
    index: u64,
    tried_at: Timestamp,
}

impl Removals {
    /// Returns false if the request has to be tried again.
    pub fn begin(
        &mut self,
        requester: Requester,
        cs: CsId,
        force: bool,
        servers: Servers<'_>,
        cx: &mut Context<'_>,
    ) -> bool {
        if servers.state.applied() < self.last_index {
            return false;
        }
        self.drops.retain(|_, dropping| servers.now.since(dropping.tried_at) < ABANDONED_AFTER);
        if !force || !self.drops.contains_key(&cs) {
            match self.may_remove(cs, force, servers, cx.pace) {
                None => return false,
                Some(Ok(())) => {}
                Some(Err(Refusal { status, detail })) => {
                    cx.refuse(requester, status, format!("{detail}. {}", state_after_refusal(cs, servers)));
                    return true;
                }
            }
        }
        if force && self.drops_more(requester, cs, servers, cx) {
            return false;
        }
        let op = match force {
            true => Internal::DropCs { cs, force: true },
            false => Internal::DrainCs { cs, draining: true },
        };
        cx.propose_for_admin(requester, op);
        self.last_index = cx.consensus.last_index();
        true
    }

    /// `None` if the request has to be tried again.
    pub fn may_remove(
        &mut self,
        cs: CsId,
        force: bool,
        servers: Servers<'_>,
        pace: Pace,
    ) -> Option<Result<(), Refusal>> {
        let leaving = leaving_with(&[cs], servers);
        let room = if force { Ok(()) } else { self.rehearse(&leaving, servers, pace)? };
        let dependence = self.scans.advance(&[cs], servers, pace)?;
        let verdict = match force {
            true => can_drop(servers, cs, &dependence),
            false => {
                self.finish(&leaving, servers);
                can_drain(servers, cs, room, &dependence)
            }
        };
        Some(verdict.and_then(|()| super::coding::check_removal(cs, force, &dependence, servers)))
    }

    /// Whether the others have room for all that these and the draining servers hold. `None` if the request has to be tried again.
    pub fn drains_fit(
        &mut self,
        of: &[CsId],
        servers: Servers<'_>,
        pace: Pace,
    ) -> Option<Result<(), Refusal>> {
        let leaving = leaving_with(of, servers);
        self.rehearse(&leaving, servers, pace).inspect(|_| self.finish(&leaving, servers))
    }

    /// The rehearsal stays, so that a request which has other checks to wait for does not begin it anew.
    fn rehearse(
        &mut self,
        leaving: &[CsId],
        servers: Servers<'_>,
        pace: Pace,
    ) -> Option<Result<(), Refusal>> {
        self.rehearsals.retain(|_, rehearsal| servers.now.since(rehearsal.tried_at) < ABANDONED_AFTER);
        if self.finished.as_ref().is_some_and(|finished| finished.shows_room_for(leaving, servers)) {
            self.rehearsals.remove(leaving);
            return Some(Ok(()));
        }
        let rehearsal =
            self.rehearsals.entry(leaving.to_vec()).or_insert_with(|| Rehearsal::new(leaving, servers));
        let outcome = rehearsal.advance(servers, pace)?;
        // What the earlier drains lack anyway is no reason to refuse this one.
        let draining = leaving_with(&[], servers);
        if outcome.missing > 0 && !draining.is_empty() && draining != leaving {
            let earlier =
                self.rehearsals.entry(draining.clone()).or_insert_with(|| Rehearsal::new(&draining, servers));
            if outcome.missing <= earlier.advance(servers, pace)?.missing {
                return Some(Ok(()));
            }
        }
        Some(has_room(leaving, outcome))
    }

    fn finish(&mut self, leaving: &[CsId], servers: Servers<'_>) {
        self.finished = self.rehearsals.remove(leaving).or(self.finished.take());
        self.rehearsals.remove(&leaving_with(&[], servers));
    }

    /// Takes the next replicas or fragments from a server that has too many for one entry. Returns false once the rest is
    /// few enough.
    fn drops_more(
        &mut self,
        requester: Requester,
        cs: CsId,
        servers: Servers<'_>,
        cx: &mut Context<'_>,
    ) -> bool {
        let known = self.drops.remove(&cs);
        let mut dropping = Dropping { tried_at: servers.now, ..known.unwrap_or_default() };
        if servers.state.applied() >= dropping.index {
            let step = dropping.next_replicas(cs, servers).or_else(|| dropping.next_fragments(cs, servers));
            // A recovery has to know that the server is lost before any of its chunks change.
            let Some(step) = step.filter(|_| servers.phase().knows_files()) else { return false };
            if known.is_none() {
                // It gets no new replicas meanwhile, and is drained if the administrator goes away.
                let drain = Command::internal(cx.wall_ms(), Internal::DrainCs { cs, draining: true });
                let _ = cx.propose_by(Some(&cx.author_of(requester)), &drain, Waiter::Nobody);
            }
            cx.propose_own(step);
            dropping.index = cx.consensus.last_index();
        }
        self.drops.insert(cs, dropping);
        true
    }
}

impl Dropping {
    fn next_replicas(&mut self, cs: CsId, servers: Servers<'_>) -> Option<Internal> {
        let state = servers.state;
        let chunks = state.chunks().within_budget(state.chunks().on_server(cs, self.after), DROPPED_AT_ONCE);
        self.after =
            chunks.last().copied().filter(|last| state.chunks().on_server(cs, *last).next().is_some())?;
        let has_other =
            |view: &ChunkView| view.in_sync().any(|other| other != cs && servers.fitness(other).serves());
        let views = chunks.into_iter().filter_map(|chunk| state.chunk(chunk)).filter(has_other);
        let action = || SetAction::Remove { cs, force: true };
        let changes = views.map(|view| SetChange { chunk: view.chunk, epoch: view.epoch, action: action() });
        Some(Internal::ChangeSets { changes: changes.collect() })
    }

    fn next_fragments(&mut self, cs: CsId, servers: Servers<'_>) -> Option<Internal> {
        let (state, needs) = (servers.state, Needs::new(servers));
        let behind = state.chunks().coded().fragments_behind(cs, self.fragments_after);
        let mut fragments: Vec<ChunkId> = behind.take(FRAGMENTS_AT_ONCE).collect();
        self.fragments_after = *fragments.get(FRAGMENTS_AT_ONCE - 1)?;
        fragments.retain(|fragment| !needs.is_needed(cs, *fragment));
        Some(Internal::Coding(Box::new(CodingOp::Lose { cs, fragments })))
    }
}

/// These servers and those that are being drained, in order. A request may name a server twice, or any number that don't exist.
fn leaving_with(asked: &[CsId], servers: Servers<'_>) -> Vec<CsId> {
    members(servers.state)
        .filter(|(cs, record)| record.draining || asked.contains(cs))
        .map(|(cs, _)| cs)
        .collect()
}

/// A draining server may have lost replicas to this very request, under an earlier master.
fn state_after_refusal(cs: CsId, servers: Servers<'_>) -> String {
    match servers.state.cluster().cs(cs) {
        Some(record) if record.draining && !record.dropped => {
            format!("CS#{cs} is still being drained; 'pstorage rm-cs --cancel {cs}' cancels that")
        }
        _ => "Nothing was changed".into(),
    }
}

pub fn cancel(requester: Requester, cs: CsId, cx: &mut Context<'_>) {
    let refusal = match cx.state.cluster().cs(cs) {
        Some(r) if r.draining => {
            return cx.propose_for_admin(requester, Internal::DrainCs { cs, draining: false });
        }
        Some(r) if r.dropped => format!("CS#{cs} has been removed: create a new server with make-cs"),
        Some(_) => format!("CS#{cs} is not being removed: there is nothing to cancel"),
        None => no_such(cs),
    };
    cx.refuse(requester, Status::InvalidArgument, refusal);
}

pub fn stat(cs: CsId, repair: &Repair, servers: Servers<'_>) -> MdsReply {
    let state = servers.state;
    let Some(record) = state.cluster().cs(cs) else {
        return Refusal { status: Status::NotFound, detail: no_such(cs) }.into();
    };
    let of_fragments = if record.draining { super::coding::needs::without_place(cs, servers) } else { 0 };
    MdsReply::Removal(RemovalStat {
        cs,
        draining: record.draining,
        dropped: record.dropped,
        replicas_left: state.chunks().replica_count(cs),
        without_place: repair.without_place(cs, state) + of_fragments,
    })
}

/// Drops servers that were to leave and hold nothing any more.
pub fn drop_drained(cx: &mut Context<'_>) {
    let empty = |(cs, r): (CsId, &CsRecord)| {
        (r.draining && !r.dropped && cx.state.chunks().replica_count(cs) == 0).then_some(cs)
    };
    let drained: Vec<CsId> = cx.state.cluster().cs_list().filter_map(empty).collect();
    for cs in drained {
        cx.propose_own(Internal::DropCs { cs, force: false });
    }
}

/// Forgets some of the deletions that dropped servers will never confirm.
pub fn forget_deletions(budget: usize, cx: &mut Context<'_>) {
    let state = cx.state;
    let mut dropped = state.cluster().cs_list().filter(|(_, record)| record.dropped).map(|(cs, _)| cs);
    if let Some(cs) = dropped.find(|cs| state.chunks().deletions().on_server(*cs).next().is_some()) {
        let chunks = state.chunks().deletions().on_server(cs).take(budget).collect();
        cx.propose_own(Internal::Deleted { cs, chunks });
    }
}

/// Whether every chunk has a good replica on another server that is up.
fn can_drop(servers: Servers<'_>, cs: CsId, dependence: &Dependence) -> Result<(), Refusal> {
    is_known(servers, cs)?;
    match described(dependence.last_up, servers) {
        None => Ok(()),
        Some((count, example)) if dependence.last.count == 0 => {
            let detail = format!(
                "CS#{cs} may hold the only good replica of {} (one is in {example}): the others are on servers \
                 that are down. Start those first ('pstorage stat' lists them); if they are lost, remove this \
                 server without -f; if it is lost too, see 'pstorage salvage /'",
                plural(count, "chunk")
            );
            Err(Refusal { status: Status::InvalidArgument, detail })
        }
        Some((count, example)) => {
            let detail = format!(
                "CS#{cs} holds the only good replica of {} (one is in {example}): that data would be lost. \
                     Remove the server without -f, so that it is drained first; if it is down, start it; if it is \
                     lost, see 'pstorage salvage /', or delete the affected files",
                plural(count, "chunk")
            );
            Err(Refusal { status: Status::InvalidArgument, detail })
        }
    }
}

/// Whether everything it holds can go elsewhere.
fn can_drain(
    servers: Servers<'_>,
    cs: CsId,
    room: Result<(), Refusal>,
    dependence: &Dependence,
) -> Result<(), Refusal> {
    is_known(servers, cs)?;
    let is_there = servers.fitness(cs).serves();
    if !is_there && let Some((count, example)) = described(dependence.last, servers) {
        let detail = format!(
            "CS#{cs} is down and holds the only good replica of {} (one is in {example}): start it first",
            plural(count, "chunk")
        );
        return Err(Refusal { status: Status::InvalidArgument, detail });
    }
    let others: Vec<CsView> = servers.candidates().into_iter().filter(|v| v.cs != cs).collect();
    room?;
    has_domains(servers, cs, &others, dependence)
}

fn is_known(servers: Servers<'_>, cs: CsId) -> Result<(), Refusal> {
    let detail = match servers.state.cluster().cs(cs) {
        None => no_such(cs),
        Some(r) if r.dropped => format!("CS#{cs} has been removed already"),
        Some(_) => return Ok(()),
    };
    Err(Refusal { status: Status::NotFound, detail })
}

/// How many chunks there are, if any, and the path of one of them.
fn described(chunks: Chunks, servers: Servers<'_>) -> Option<(u64, String)> {
    chunks.example.map(|file| (chunks.count, servers.state.path_of(file)))
}

fn has_room(of: &[CsId], outcome: rehearsal::Outcome) -> Result<(), Refusal> {
    if outcome.missing == 0 {
        return Ok(());
    }
    let names = of.iter().map(|cs| format!("CS#{cs}")).collect::<Vec<_>>().join(", ");
    let (others, place) = match outcome.barred_by {
        Some(domain) => (
            format!("the chunk servers that may take this data with failure-domain={domain}"),
            " in the same or a new failure domain",
        ),
        None => ("the remaining chunk servers".into(), ""),
    };
    let detail = format!(
        "draining {names} would move {} MB, and {others} lack {} MB of free space for that: add a chunk \
         server{place}, or delete data",
        outcome.moved.div_ceil(1 << 20),
        outcome.missing.div_ceil(1 << 20)
    );
    Err(Refusal { status: Status::NoSpace, detail })
}

/// Whether the others are in as many failure domains as its chunks need, or at least as many as there are now.
fn has_domains(
    servers: Servers<'_>,
    cs: CsId,
    others: &[CsView],
    dependence: &Dependence,
) -> Result<(), Refusal> {
    let views = servers.views();
    let Some(own) = views.get(&cs) else { return Ok(()) };
    let with_it: Vec<CsView> = others.iter().chain([own]).cloned().collect();
    for (&(domain, normal, most), &chunks) in &dependence.policies {
        let needed = usize::from(normal);
        let (without, with) =
            (placement::places(others, domain, most), placement::places(&with_it, domain, most));
        let name = domain.to_string();
        let why = if others.len() < needed {
            format!("{} can take replicas", plural(others.len(), "other chunk server"))
        } else if without < needed.min(with) && most > 1 {
            format!("with per-domain={most} the other chunk servers can take {without} of them")
        } else if without < needed.min(with) {
            format!("the other chunk servers are in {} ({name})", plural(without, "failure domain"))
        } else {
            continue;
        };
        let detail = format!(
            "CS#{cs} holds {} with replicas={normal} and failure-domain={name}, and {why}: add a chunk \
                 server, or relax these attributes with set-attr (if every chunk has another good replica, \
                 'rm-cs -f {cs}' removes the server at once)",
            plural(chunks, "chunk")
        );
        return Err(Refusal { status: Status::TooFewServers, detail });
    }
    Ok(())
}

fn no_such(cs: CsId) -> String {
    format!("there is no CS#{cs}: 'pstorage stat' lists the chunk servers")
}
