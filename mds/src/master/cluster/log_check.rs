//! Keeps a master from serving an outdated log (docs/internals/archive.md#checking-the-log).
//!
//! Invariants:
//! - after a cold start, the master registers no shard and serves no client until its [`Search`] has ended;
//! - every head that a chunk server lists is compared with the log before the archiver sees it;
//! - a head that the log lacks halts the master at once. It counts as proof only when the quorum has confirmed the master
//!   since: a deposed master sees such heads too.

mod search;

use super::archive;
use crate::archive::Comparison;
use crate::master::Master;
use crate::master::waiting::{Deadline, Request};
use crate::server::{Context, Requester};
use crate::state::config;
use search::Search;
use shards::mutant::{Mutant, on};
use shards::{ConnId, Timestamp};
use std::collections::BTreeMap;
use std::time::Duration;
use wire::archive::{ArchiveCommand, ArchiveReply, GenerationHead};
use wire::cs_api::CsRequest;
use wire::mds_api::{AuditRequest, FenceRequest, HostRequest, MaintenanceRequest, MdsRequest, RightsRequest};
use wire::{CsId, ShardIndex, Status};

/// An election within this time after a master has served is a failover. No server is restored from a copy so quickly.
const FAILOVER_WITHIN: Duration = Duration::from_secs(5);

#[derive(Default)]
pub struct LogCheck {
    is_failover: bool,
    search: Option<Search>,
    /// The connections that owe a list which the archiver has not asked for.
    asked: BTreeMap<ConnId, CsId>,
    /// Why the log seems outdated. It stays set once that is proved.
    suspicion: Option<String>,
    /// The same, when it is proved and the server does not know yet.
    outdated: Option<String>,
}

impl LogCheck {
    /// `served_at`: when this server last knew a master that served.
    pub fn new(served_at: Option<Timestamp>, now: Timestamp) -> LogCheck {
        LogCheck {
            is_failover: served_at.is_some_and(|at| now.since(at) < FAILOVER_WITHIN),
            ..LogCheck::default()
        }
    }

    /// Begins to look for the archive, unless the master can serve at once.
    pub fn begin(&mut self, cx: &Context<'_>) {
        // A recovery has read the archive, and waits for the chunk servers by itself.
        let is_recovered = super::recovery::may_serve(cx).is_err();
        if !self.is_failover && !is_recovered && archive::is_on(cx.state) && !on(Mutant::ServeBeforeLogCheck)
        {
            let members =
                cx.state.cluster().cs_list().filter(|(_, record)| !record.dropped && record.shards > 0);
            let copies = cx.state.cluster().config_number(config::ARCHIVE_COPIES) as usize;
            self.search =
                Search::new(members.map(|(cs, record)| (cs, record.host_id)).collect(), copies, cx.now());
        }
    }

    pub fn is_searching(&self) -> bool {
        self.search.is_some()
    }

    /// Whether the master must not act.
    pub fn holds(&self) -> bool {
        self.search.is_some() || self.suspicion.is_some()
    }

    /// What a search that has outlasted the grace time waits for.
    pub fn overdue(&self) -> Option<String> {
        self.search.as_ref().filter(|search| search.is_overdue).map(Search::describe)
    }

    /// Has a shard that is not registered list its archive.
    pub fn ask(&mut self, conn: ConnId, cs: CsId, shard: ShardIndex, cx: &mut Context<'_>) {
        if shard == ShardIndex(0) && self.asked.insert(conn, cs).is_none() {
            archive::send(vec![(conn, ArchiveCommand::List)], cx);
        }
    }

    pub fn disconnected(&mut self, conn: ConnId) {
        self.asked.remove(&conn);
    }
}

impl Master {
    /// Returns the request if it goes on. Otherwise it was for this check, or it waits, or it is refused.
    pub(in crate::master) fn screen(
        &mut self,
        requester: Requester,
        request: Request,
        cx: &mut Context<'_>,
    ) -> Option<Request> {
        if let Request::Cs(CsRequest::Archive(reply)) = &request {
            let asked = self.log_check.asked.remove(&requester.conn);
            if let Some(cs) = asked.or_else(|| Some(self.registry.shard_at(requester.conn)?.0)) {
                self.compare_heads(requester, cs, reply, cx);
            }
            if asked.is_some() {
                self.end_search_if_due(cx);
                return None;
            }
        }
        if !self.log_check.holds() {
            return Some(request);
        }
        let overdue = self.log_check.overdue();
        if let Some(search) = &mut self.log_check.search {
            if matches!(&request, Request::Mds(asked) if passes_search(asked, overdue.is_some())) {
                return Some(request);
            }
            if let Request::Cs(CsRequest::Register { cs, shard: shard @ ShardIndex(0), .. }) = request
                && search.called(cs, cx.now())
            {
                self.log_check.ask(requester.conn, cs, shard, cx);
            }
        }
        match overdue.filter(|_| matches!(request, Request::Mds(_))) {
            Some(why) => cx.refuse(requester, Status::NotReady, format!("{why}: see 'pstorage health'")),
            None => self.keep_early(requester, request, cx),
        }
        None
    }

    fn compare_heads(&mut self, requester: Requester, cs: CsId, reply: &ArchiveReply, cx: &mut Context<'_>) {
        let Some(slots) = reply.slots() else { return };
        let (source, _) = archive::source(cx);
        let heads = slots.iter().filter_map(|slot| slot.head());
        let found: Vec<(Comparison, &GenerationHead)> =
            heads.map(|head| (source.compare(head), head)).collect();
        let reason = found.iter().find_map(|(comparison, head)| match comparison {
            Comparison::Ahead => Some(format!(
                "the log ends at entry {}, and CS#{cs} has archived entry {}",
                source.state.applied(),
                head.last_index
            )),
            Comparison::Branched => Some(format!(
                "CS#{cs} has archived other entries than the log has, up to entry {}",
                head.last_index
            )),
            Comparison::Unrelated | Comparison::Contained | Comparison::Unproven => None,
        });
        if let Some(search) = &mut self.log_check.search {
            search.listed(cs, found.iter().map(|(comparison, _)| *comparison));
        }
        if reason.is_some() && self.log_check.suspicion.is_none() {
            self.log_check.suspicion = reason;
            self.read(
                requester,
                Request::Cs(CsRequest::Archive(Box::new(reply.clone()))),
                Deadline::Fresh,
                cx,
            );
        }
    }

    /// The quorum has confirmed this master since it saw the head. So only this master can have archived an entry that its
    /// predecessors had not committed, and it archives only what it has applied.
    pub(in crate::master) fn prove_outdated(&mut self) {
        self.log_check.outdated = self.log_check.suspicion.clone();
    }

    /// Why the server has to stop for good. Returns that once.
    pub fn take_outdated(&mut self) -> Option<String> {
        self.log_check.outdated.take()
    }

    fn end_search_if_due(&mut self, cx: &mut Context<'_>) {
        let check = &mut self.log_check;
        let Some(search) = check.search.as_mut().filter(|_| check.suspicion.is_none()) else { return };
        let in_grace = self.registry.phase(cx).awaits_servers();
        if search.is_over(in_grace, cx.now()) || !archive::is_on(cx.state) {
            check.search = None;
            self.since = cx.now();
            self.expect_peers(cx);
            self.take_office(cx);
        } else if !in_grace && !std::mem::replace(&mut search.is_overdue, true) {
            tracing::warn!(why = search.describe(), "archive_not_found");
            self.dispatch_early(cx);
        }
    }

    /// All that a master does periodically while it must not act.
    pub(in crate::master) fn tick_search(&mut self, cx: &mut Context<'_>) {
        self.end_search_if_due(cx);
        if self.log_check.is_searching() {
            let parked = self.waiting.take_parked();
            self.retry(parked, cx);
        }
    }
}

/// The state of the cluster can be seen at any time. If the search does not end by itself, the administrator can do what
/// brings the chunk servers back, or turn the archive off. Nothing passes that concerns files.
fn passes_search(request: &MdsRequest, is_overdue: bool) -> bool {
    use MdsRequest::*;
    match request {
        ClusterStat
        | ListServices
        | Health
        | Overview
        | Versions
        | ArchiveStat
        | GetConfig
        | Events { .. } => true,
        // A command's connection begins with these.
        UseToken { .. } => true,
        Audit(request) => matches!(**request, AuditRequest::Declare(_)),
        Fences(request) => matches!(**request, FenceRequest::Declare { .. }),
        _ if !is_overdue => false,
        SetConfig { key, .. } => key == config::ARCHIVE_COPIES,
        AddNode(_) | ListNodes | NewCs { .. } | Drives { .. } | RemovalStat { .. } => true,
        Rights(request) => !matches!(**request, RightsRequest::Change(_)),
        Maintenance(request) => matches!(**request, MaintenanceRequest::List),
        Hosts(request) => {
            !matches!(**request, HostRequest::SetExport { .. } | HostRequest::MetricsPort { .. })
        }
        _ => false,
    }
}
