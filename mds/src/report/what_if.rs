//! `what-if`: repairs the real chunks on a changed copy of the servers, with the master's own placement
//! (docs/admin-guide/free-space.md). It changes nothing, and one request plans only a page of chunks.
//!
//! A lost server never returns. One that is only down keeps its data, and is waited for until it is offline.

use super::space::allocatable_bytes;
use crate::master::chunks::placement::{
    Availability, BasePolicy, CsView, Deviation, Missing, Pool, is_forbidden,
};
use crate::master::cluster::copy_rates::{CopyRates, replica_bytes};
use crate::master::servers::{Margin, Servers, members};
use crate::state::{BaseRecord, ChunkView, Liveness, NO_SERVER, Refusal, State, config, queries};
use std::collections::{BTreeMap, BTreeSet};
use wire::attribute::Policy;
use wire::extents::EXTENT_BYTES;
use wire::mds_api::{
    AddedServer, Fate, MAX_ADDED_SERVERS, MAX_WHAT_IF_PATHS, MdsReply, WhatIfPage, WhatIfPlan, WhatIfReply,
    WhatIfRequest,
};
use wire::{ChunkId, CsId, FileId, Status};

/// The work of one request, some ms. A chunk and each of its files count 1.
pub(super) const PAGE_WORK: u64 = 16_384;
const PLACEMENT_WORK: u64 = 16;

pub fn answer(request: &WhatIfRequest, servers: Servers<'_>, rates: &CopyRates) -> Result<MdsReply, Refusal> {
    let reply = match request {
        WhatIfRequest::Plan(plan) => WhatIfReply::Page(Planner::new(plan, servers)?.page(plan.after)),
        WhatIfRequest::Saving(plan) => {
            WhatIfReply::Saving(Box::new(super::saving::page(plan, servers.state)?))
        }
        WhatIfRequest::Rates => WhatIfReply::Rates(rates.measured()),
        WhatIfRequest::Paths(files) => {
            let paths = files.iter().take(MAX_WHAT_IF_PATHS).map(|file| {
                match queries::path_in_trash(servers.state, *file) {
                    Some(path) => format!("{path} (in the trash)"),
                    None => servers.state.namespace().unmasked_path_of(*file),
                }
            });
            WhatIfReply::Paths(paths.collect())
        }
    };
    Ok(MdsReply::WhatIf(Box::new(reply)))
}

/// What would be known of a server.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Outlook {
    Up,
    /// It is expected back, so its data is not rebuilt.
    Down,
    /// Its data is rebuilt elsewhere, but is not destroyed.
    Offline,
    Lost,
}

struct Planner<'a> {
    servers: Servers<'a>,
    /// With the added servers, and with what has been planned.
    pool: Pool,
    lost: BTreeSet<CsId>,
    added: BTreeSet<CsId>,
    sent: BTreeMap<CsId, u64>,
    received: BTreeMap<CsId, u64>,
    page: WhatIfPage,
    work: u64,
    /// Fixed, so that a question has one answer while the cluster stays as it is.
    seed: u64,
}

fn invalid<T>(detail: String) -> Result<T, Refusal> {
    Err(Refusal { status: Status::InvalidArgument, detail })
}

fn splitmix(seed: &mut u64) -> u64 {
    *seed = seed.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let mixed = (*seed ^ *seed >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let mixed = (mixed ^ mixed >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
    mixed ^ mixed >> 31
}

fn view_of_added(cs: CsId, added: &AddedServer, state: &State) -> CsView {
    let beside = members(state).find(|(_, r)| r.host.eq_ignore_ascii_case(&added.host));
    let (host_id, location) = match beside {
        Some((_, record)) => (record.host_id, record.location.as_str()),
        None => ((u128::MAX - u128::from(wire::crc(added.host.as_bytes()))).to_be_bytes(), ""),
    };
    CsView {
        cs,
        host_id,
        location: if added.location.is_empty() { location } else { &added.location }.into(),
        tier: added.tier,
        free_bytes: added.total_bytes,
        total_bytes: added.total_bytes,
        margin_bytes: Margin::of(state).bytes(added.total_bytes),
        ..CsView::default()
    }
}

impl<'a> Planner<'a> {
    fn new(plan: &WhatIfPlan, servers: Servers<'a>) -> Result<Planner<'a>, Refusal> {
        let (state, real) = (servers.state, servers.pool());
        if let Some(unknown) = plan.lost.iter().find(|cs| !real.servers().contains_key(cs)) {
            return invalid(format!("there is no CS#{unknown}: 'pstorage stat' lists the chunk servers"));
        }
        if plan.added.len() > MAX_ADDED_SERVERS || plan.added.iter().any(|added| added.total_bytes > 1 << 50)
        {
            return invalid(format!("at most {MAX_ADDED_SERVERS} servers of up to 1 PiB can be added"));
        }
        let next = state.cluster().cs_list().map(|(cs, _)| cs.0 + 1).max().unwrap_or(1);
        let added: BTreeSet<CsId> = (next..).map(CsId).take(plan.added.len()).collect();
        let lost: BTreeSet<CsId> = plan.lost.iter().copied().collect();
        let old = real.entries().map(|(view, availability)| {
            let availability = if lost.contains(&view.cs) { Availability::Gone } else { availability };
            (view, availability)
        });
        let new = added
            .iter()
            .zip(&plan.added)
            .map(|(cs, added)| (view_of_added(*cs, added, state), Availability::Open));
        let mut planner = Planner {
            servers,
            pool: Pool::new(old.chain(new), real.max_partners()).positioned_as(&real),
            lost,
            added,
            sent: BTreeMap::new(),
            received: BTreeMap::new(),
            page: WhatIfPage::default(),
            work: 0,
            seed: plan.after.0,
        };
        plan.received.iter().for_each(|(cs, bytes)| planner.pool.charge(*cs, *bytes));
        planner.page.is_rebuild_paused = planner.servers.is_rebuild_paused(&|cs| planner.lost.contains(&cs));
        Ok(planner)
    }

    fn outlook(&self, cs: CsId) -> Outlook {
        match self.servers.fitness(cs).of_data() {
            _ if cs == NO_SERVER || self.lost.contains(&cs) => Outlook::Lost,
            _ if self.added.contains(&cs) => Outlook::Up,
            Liveness::Active => Outlook::Up,
            Liveness::Inactive => Outlook::Down,
            Liveness::Offline => Outlook::Offline,
        }
    }

    fn stays(&self, cs: CsId) -> bool {
        matches!(self.outlook(cs), Outlook::Up | Outlook::Down)
    }

    fn page(mut self, after: ChunkId) -> WhatIfPage {
        let state = self.servers.state;
        let (mut chunks, mut files) = (BTreeMap::<Fate, u64>::new(), BTreeMap::<FileId, Fate>::new());
        for view in state.chunks().ids_after(after).filter_map(|chunk| state.chunk(chunk)) {
            let of_base = state.chunks().coded().base_of(view.chunk).and_then(|(base, record)| {
                // Chunks that share a base share its rebuild.
                self.plan_base(
                    base,
                    record,
                    &view.policy,
                    state.chunks().coded().users_of(base).next() == Some(view.chunk),
                )
            });
            let (fate, all) = (self.plan_replicas(&view).max(of_base), state.chunks().files_of(view.chunk));
            self.work += 1 + all.len() as u64;
            if let Some(fate) = fate {
                *chunks.entry(fate).or_default() += 1;
                // Nothing is written to a snapshot.
                for file in all
                    .into_iter()
                    .filter(|file| fate >= Fate::Unavailable || !state.snapshots().is_frozen(*file))
                {
                    files.entry(file).and_modify(|worst| *worst = fate.max(*worst)).or_insert(fate);
                }
            }
            if self.work >= PAGE_WORK {
                self.page.next = Some(view.chunk);
                break;
            }
        }
        if self.page.next.is_none() {
            self.add_space();
        }
        WhatIfPage {
            chunks: chunks.into_iter().collect(),
            files: files.into_iter().collect(),
            sent: self.sent.into_iter().collect(),
            received: self.received.into_iter().collect(),
            ..self.page
        }
    }

    fn plan_replicas(&mut self, view: &ChunkView) -> Option<Fate> {
        let sources = view.in_sync().filter(|cs| self.outlook(*cs) == Outlook::Up);
        let source = sources.min_by_key(|cs| self.sent.get(cs).copied());
        let Some(source) = source else {
            // After a recovery a chunk has no replica in sync until its servers have reported.
            let is_lost = |cs| self.outlook(cs) == Outlook::Lost;
            let is_lost = view.in_sync().all(is_lost)
                && (view.primary().is_some() || view.replicas.iter().all(|r| is_lost(r.0)));
            return Some(if is_lost { Fate::Lost } else { Fate::Unavailable });
        };
        let all: Vec<CsId> = view.replicas.iter().map(|(cs, _)| *cs).collect();
        let mut set: Vec<CsId> = all.iter().copied().filter(|cs| self.stays(*cs)).collect();
        let like = all.iter().copied().find(|cs| !self.stays(*cs)).unwrap_or(source);
        let bytes = replica_bytes(like, self.servers);
        let normal = usize::from(view.policy.normal);
        let missing = vec![view.policy; normal.saturating_sub(set.len())];
        self.rebuild(&mut set, &missing, normal, view.policy.minimum.into(), &[source], bytes);
        self.separate(&mut set, &view.policy, &[source], bytes);
        let is_up = |cs: &CsId| self.outlook(*cs) == Outlook::Up;
        let is_enough = |left: Vec<CsId>| self.servers.keep_minimum_without(view, &left, &|cs| !is_up(&cs));
        match is_enough(set.iter().copied().filter(is_up).collect()) {
            _ if is_enough(view.in_sync().filter(is_up).collect()) => None,
            true => Some(Fate::WritesWait),
            false => Some(Fate::WritesStall),
        }
    }

    fn plan_base(
        &mut self,
        base: ChunkId,
        record: &BaseRecord,
        policy: &Policy,
        rebuilds: bool,
    ) -> Option<Fate> {
        let sealed = record.sealed.as_ref()?;
        let whole =
            || record.fragments.iter().filter(|fragment| !fragment.is_damaged).map(|fragment| fragment.cs);
        let needed = usize::from(record.encoding().data);
        let sources: Vec<CsId> = whole().filter(|cs| self.outlook(*cs) == Outlook::Up).take(needed).collect();
        if sources.len() < needed {
            let is_lost = whole().filter(|cs| self.outlook(*cs) != Outlook::Lost).count() < needed;
            return Some(if is_lost { Fate::Lost } else { Fate::Unavailable });
        }
        if rebuilds {
            let parity_tier = queries::parity_tier_of_base(self.servers.state, base);
            let policy = BasePolicy::new(policy, record.encoding(), parity_tier, &self.pool.tiers());
            let holders = record.holders();
            let missing = (0..holders.len()).filter(|nth| !self.stays(holders[*nth]));
            let missing: Vec<Policy> = missing.map(|nth| policy.of_fragment(nth)).collect();
            let mut set = holders.iter().copied().filter(|cs| self.stays(*cs)).collect();
            let bytes = u64::from(sealed.stored_extents) * EXTENT_BYTES / holders.len() as u64;
            self.rebuild(&mut set, &missing, policy.copyset_width(), needed + 1, &sources, bytes);
            self.separate(&mut set, &policy.data, &sources, bytes);
        }
        None
    }

    /// Adds a server to a set for each of the `missing` replicas or fragments, by its policy.
    fn rebuild(
        &mut self,
        set: &mut Vec<CsId>,
        missing: &[Policy],
        width: usize,
        minimum: usize,
        sources: &[CsId],
        bytes: u64,
    ) {
        for (done, policy) in missing.iter().enumerate() {
            self.work += PLACEMENT_WORK;
            let random = &mut || splitmix(&mut self.seed);
            let beside = &self.pool.views(set);
            let next = Missing { policy, width, beside, is_below_minimum: set.len() < minimum, bytes };
            let Some(to) = next.place(&self.pool, &|_| true, random) else {
                let has_other = self.pool.servers().values().any(|view| {
                    self.pool.is_well(view) && !set.contains(&view.cs) && !is_forbidden(view, beside, policy)
                });
                let sum = if has_other {
                    &mut self.page.without_room_bytes
                } else {
                    &mut self.page.without_server_bytes
                };
                *sum += (missing.len() - done) as u64 * bytes.max(1);
                break;
            };
            self.copy(sources, to, bytes);
            set.push(to);
        }
    }

    /// Moves the members of a set that share a failure domain, if there are better places.
    fn separate(&mut self, set: &mut Vec<CsId>, policy: &Policy, sources: &[CsId], bytes: u64) {
        while self.shared(set, policy) > 0 {
            self.work += PLACEMENT_WORK;
            let random = &mut || splitmix(&mut self.seed);
            let step = self.pool.improve(&self.pool.views(set), policy, &|_| true, random);
            let moved: Vec<CsId> =
                set.iter().map(|cs| step.filter(|step| step.0 == *cs).map_or(*cs, |step| step.1)).collect();
            let Some((_, to)) = step.filter(|_| self.shared(&moved, policy) < self.shared(set, policy))
            else {
                self.page.sharing_chunks += 1;
                return;
            };
            self.copy(sources, to, bytes);
            *set = moved;
        }
    }

    fn shared(&self, set: &[CsId], policy: &Policy) -> usize {
        Deviation::of(&self.pool.views(set), policy).shared
    }

    fn copy(&mut self, sources: &[CsId], to: CsId, bytes: u64) {
        sources.iter().for_each(|source| *self.sent.entry(*source).or_default() += bytes);
        *self.received.entry(to).or_default() += bytes;
        self.pool.charge(to, bytes);
        self.page.copies += 1;
    }

    fn add_space(&mut self) {
        let state = self.servers.state;
        let counts = |view: &&CsView| self.stays(view.cs) && !view.leaving && view.total_bytes > 0;
        let rooms: Vec<(&CsView, u64)> =
            self.pool.servers().values().filter(counts).map(|view| (view, view.room_bytes())).collect();
        self.page.allocatable_bytes = allocatable_bytes(&rooms, &state.namespace().root_policy());
        if state.cluster().config_number(config::BALANCE_MARGIN_PERCENT) == 0 {
            return;
        }
        let used = |view: &CsView| view.total_bytes.saturating_sub(view.free_bytes);
        let mut tiers: BTreeMap<u8, (u128, u128)> = BTreeMap::new();
        for (view, _) in &rooms {
            let sums = tiers.entry(view.tier).or_default();
            *sums = (sums.0 + u128::from(used(view)), sums.1 + u128::from(view.total_bytes));
        }
        let lacking = |view: &CsView| {
            let (used_bytes, total_bytes) = tiers[&view.tier];
            ((used_bytes * u128::from(view.total_bytes) / total_bytes) as u64).saturating_sub(used(view))
        };
        self.page.rebalance_bytes = rooms
            .iter()
            .filter(|(view, _)| self.added.contains(&view.cs))
            .map(|(view, _)| lacking(view))
            .sum();
    }
}
