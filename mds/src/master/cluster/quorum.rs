//! The metadata servers as the master sees them. The state lists who belongs to the cluster, and raft's configuration
//! follows.
//!
//! An added server is a learner first, and a voter once it has caught up: before it runs it can't cost the cluster its
//! quorum. A removed server leaves raft's configuration once the others can go on without it; if it is the master it
//! hands over first. Changes are made one at a time and derived from the state, so a new master continues where the old
//! one stopped.

use crate::raft::ConfChangeType;
use crate::raft::consensus::MemberProgress;
use crate::server::Context;
use crate::state::{Internal, MdsRecord, Refusal, no_such_mds};
use shards::Timestamp;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;
use wire::mds_api::{MdsInfo, MdsLoad, Severity};
use wire::{MdsId, Status};

/// A learner this close to the end of the log may vote.
const CAUGHT_UP_ENTRIES: u64 = 200;
/// A server that does not answer, or stays this many entries behind, for this long, is mentioned in the event log.
const LAG_ENTRIES: u64 = 1000;
const LAGS_FOR: Duration = Duration::from_secs(10);
/// A server pings every second.
const PING_LASTS: Duration = Duration::from_secs(3);

#[derive(Default)]
pub struct Quorum {
    /// Since when servers lag behind; `None` once the event log says so.
    lagging: BTreeMap<MdsId, Option<Timestamp>>,
    /// What the other metadata servers use.
    loads: BTreeMap<MdsId, MdsLoad>,
    /// Whether the journals of metadata servers fill up, as snapshots that would shorten them can't be written.
    stuck: BTreeMap<MdsId, bool>,
    /// When servers have pinged whose last ping shows a disk that hangs.
    hung_at: BTreeMap<MdsId, Timestamp>,
}

impl Quorum {
    /// What a server, which may be this one, says about itself.
    pub fn heard(&mut self, id: MdsId, load: MdsLoad, is_stuck: bool) {
        self.loads.insert(id, load);
        self.stuck.insert(id, is_stuck);
    }

    /// A server whose disk hangs stops answering in raft, but its pings go on, and tell of a write that never ends.
    pub fn pinged(&mut self, id: MdsId, load: MdsLoad, is_stuck: bool, cx: &Context<'_>) {
        self.heard(id, load, is_stuck);
        if load.busy.journal_percent >= 100 && !cx.hears(id) {
            self.hung_at.insert(id, cx.now());
        } else {
            self.hung_at.remove(&id);
        }
    }

    fn is_stalled(&self, id: MdsId, cx: &Context<'_>) -> bool {
        self.hung_at.get(&id).is_some_and(|at| cx.now().since(*at) < PING_LASTS) && !cx.hears(id)
    }

    /// Servers that run, and whose disks hang.
    pub fn stalled(&self, cx: &Context<'_>) -> Vec<MdsId> {
        cx.state.cluster().mds_list().map(|(id, _)| id).filter(|id| self.is_stalled(*id, cx)).collect()
    }

    /// Servers that answer, and have been far behind for a while.
    pub fn lagging(&self, cx: &Context<'_>) -> Vec<MdsId> {
        let is_behind = |(id, progress): &(MdsId, MemberProgress)| {
            matches!(self.lagging.get(id), Some(None))
                && cx.hears(*id)
                && progress.matched + LAG_ENTRIES < cx.consensus.commit()
        };
        cx.consensus.members().into_iter().filter(is_behind).map(|(id, _)| id).collect()
    }

    /// Servers whose journals fill up.
    pub fn full(&self, cx: &Context<'_>) -> Vec<MdsId> {
        self.stuck.iter().filter(|(id, is_stuck)| **is_stuck && cx.hears(**id)).map(|(id, _)| *id).collect()
    }

    /// Whether too few metadata servers have room: the rest of the journals is for deletions.
    pub fn disks_are_full(&self, cx: &Context<'_>) -> bool {
        if !self.stuck.values().any(|is_stuck| *is_stuck) {
            return false;
        }
        // If one is away for long, the others need the one with the full disk.
        let is_away = |id: MdsId| matches!(self.lagging.get(&id), Some(None));
        let has_room = |id: MdsId| !is_away(id) && self.stuck.get(&id) != Some(&true);
        let voters = cx.consensus.conf().voters;
        2 * voters.iter().filter(|id| has_room(MdsId(**id))).count() <= voters.len()
    }

    pub fn tell_lagging(&mut self, cx: &mut Context<'_>) {
        let (commit, now) = (cx.consensus.commit(), cx.now());
        let mut members = cx.consensus.members();
        members.retain(|(id, _)| *id != cx.me);
        for (id, progress) in members {
            let silent = !cx.hears(id);
            // One that was just added has nothing yet.
            let behind = progress.voter && (silent || progress.matched + LAG_ENTRIES < commit);
            if !behind {
                self.lagging.remove(&id);
                continue;
            }
            // A new master does not know yet what the others have.
            let since = self.lagging.entry(id).or_insert(Some(now));
            if since.take_if(|since| now.since(*since) >= LAGS_FOR).is_some() {
                let addr = cx.client_addr_of(id).map_or_else(String::new, |a| format!(" ({a})"));
                let what = match silent {
                    true if self.is_stalled(id, cx) => "runs, but its disk hangs".to_string(),
                    true => "does not answer".to_string(),
                    false => format!("lags behind by more than {LAG_ENTRIES} log entries"),
                };
                cx.log_event("JRN", Severity::Err, format!("MDS#{id}{addr} {what}"));
            }
        }
    }

    pub fn infos(&self, cx: &Context<'_>) -> Vec<MdsInfo> {
        let members = cx.consensus.members();
        let info = |(id, record): (MdsId, &MdsRecord)| {
            let me = id == cx.me;
            let progress = members.iter().find(|(m, _)| *m == id).map(|(_, p)| *p);
            let available = cx.hears(id);
            let told = self.loads.get(&id).filter(|_| available);
            let load = if me { cx.load } else { told.copied().unwrap_or_default() };
            MdsInfo {
                mds: id,
                addr: record.addr,
                master: me,
                available,
                voter: progress.is_some_and(|p| p.voter),
                commits: if me { cx.consensus.commit() } else { progress.map_or(0, |p| p.matched) },
                uptime_ms: load.uptime_ms,
                memory_bytes: load.memory_bytes,
                busy: load.busy,
            }
        };
        cx.state.cluster().mds_list().map(info).collect()
    }
}

/// Enters the servers of the first quorum into the state, and this server's address if it has changed.
pub fn complete_first_quorum(cx: &mut Context<'_>) {
    let control = cx.config.control.clone();
    let known: BTreeMap<MdsId, (SocketAddr, SocketAddr)> =
        cx.state.cluster().mds_list().map(|(id, r)| (id, (r.addr, r.raft_addr))).collect();
    let mine = (control.addr, control.raft_addr);
    let mut missing: BTreeMap<MdsId, (SocketAddr, SocketAddr)> = control
        .peers
        .iter()
        .filter(|p| control.bootstrap && !known.contains_key(&p.id) && !cx.removed.contains(&p.id))
        .map(|p| (p.id, (p.addr, p.raft_addr)))
        .collect();
    if known.get(&cx.me).is_none_or(|at| *at != mine) && !cx.removed.contains(&cx.me) {
        missing.insert(cx.me, mine);
    }
    for (id, (addr, raft_addr)) in missing {
        cx.propose_own(Internal::SetMds { id, addr, raft_addr });
    }
}

/// Takes one step towards the members that the state lists.
pub fn reconcile_members(cx: &mut Context<'_>) {
    let removed = cx.removed;
    if removed.contains(&cx.me) && cx.hand_over_to_any(|id| !removed.contains(&id)) {
        return;
    }
    let members = cx.consensus.members();
    let commit = cx.consensus.commit();
    let may_go = |id: MdsId| id != cx.me && cx.removed.contains(&id) && can_spare(id, cx);
    if let Some((gone, _)) = members.iter().find(|(id, _)| may_go(*id)) {
        cx.consensus.propose_member(*gone, ConfChangeType::RemoveNode);
        return;
    }
    let new =
        cx.state.cluster().mds_list().map(|(id, _)| id).find(|id| !members.iter().any(|(m, _)| m == id));
    if let Some(id) = new.filter(|id| !cx.removed.contains(id)) {
        cx.consensus.propose_member(id, ConfChangeType::AddLearnerNode);
        return;
    }
    let caught_up = members.iter().find(|(id, p)| {
        let is_new = !p.voter && !cx.removed.contains(id);
        is_new && p.just_heard && p.matched > 0 && p.matched + CAUGHT_UP_ENTRIES >= commit
    });
    if let Some((id, _)) = caught_up {
        cx.consensus.propose_member(*id, ConfChangeType::AddNode);
    }
}

/// Whether a majority of the other voters is there. Some may have failed, or been removed, since a removal was
/// allowed.
fn can_spare(id: MdsId, cx: &Context<'_>) -> bool {
    let mut others = cx.consensus.members();
    others.retain(|(other, p)| *other != id && p.voter);
    others.iter().filter(|(other, p)| p.just_heard && cx.hears(*other)).count() > others.len() / 2
}

/// Refuses to remove a server if the remaining ones can't go on without it.
pub fn may_remove(id: MdsId, cx: &Context<'_>) -> Result<(), Refusal> {
    why_not_remove(id, cx).map_or(Ok(()), |detail| Err(Refusal { status: Status::InvalidArgument, detail }))
}

fn why_not_remove(id: MdsId, cx: &Context<'_>) -> Option<String> {
    let others: Vec<MdsId> =
        cx.state.cluster().mds_list().map(|(other, _)| other).filter(|o| *o != id).collect();
    let known = cx.state.cluster().mds_list().any(|(known, _)| known == id);
    if !known {
        return Some(no_such_mds(id));
    }
    if others.is_empty() {
        return Some(format!(
            "MDS#{id} is the last metadata server of the cluster: it can't be removed. Add another one first"
        ));
    }
    let voters: Vec<MdsId> = others.into_iter().filter(|o| cx.votes(*o)).collect();
    let away: Vec<MdsId> = voters.iter().copied().filter(|o| !cx.hears(*o)).collect();
    let majority = voters.len() / 2 + 1;
    if voters.len() - away.len() >= majority {
        return None;
    }
    let why = match away.first() {
        None => {
            "the others have not joined yet. Start them, and wait until 'stat' shows them as avail".into()
        }
        Some(first) => {
            let names: Vec<String> = away.iter().map(|id| format!("MDS#{id}")).collect();
            format!(
                "a quorum of the {} that would remain needs {majority}, and {} does not answer. Start it, or if \
                     it is lost remove it first (rm-mds {first})",
                voters.len(),
                names.join(", "),
            )
        }
    };
    Some(format!("removing MDS#{id} would stop the cluster: {why}"))
}
