//! The chunk servers at one moment: their records in the state together with what the registry has heard.

pub mod changes;
mod domains;
pub mod drives;
mod exclusion;
mod fitness;
pub mod heartbeats;
pub mod links;
pub mod position_keeper;
pub mod progress;
pub mod registry;
pub mod replica_writes;
pub mod split;
pub mod topology;

pub use fitness::Fitness;

use super::chunks::placement::{Availability, CsView, Pool};
use super::phase::Phase;
use crate::report::space::{allocatable_bytes, coded_user_bytes};
use crate::state::{CsRecord, Liveness, Site, State, config};
use registry::CsRegistry;
use shards::Timestamp;
use std::collections::BTreeMap;
use std::time::Duration;
use wire::CsId;
use wire::cs_api::Space;
use wire::mds_api::{CsInfo, FsStat};

/// How many chunk servers are in each state.
pub struct Tally {
    /// The cluster's status as far as it follows from these: healthy, degraded, failure or unknown.
    pub status: &'static str,
    pub active: u32,
    pub inactive: u32,
    pub offline: u32,
}

/// The space that new replicas leave free on a server.
#[derive(Clone, Copy)]
pub struct Margin {
    percent: u64,
    bytes: u64,
}

impl Margin {
    pub fn of(state: &State) -> Margin {
        let bytes = state.cluster().config_number(config::FREE_SPACE_MARGIN_MB) << 20;
        Margin { percent: state.cluster().config_number(config::FILL_MARGIN_PERCENT), bytes }
    }

    pub fn bytes(self, total_bytes: u64) -> u64 {
        // The fixed margin is meant for large disks: it must not make a small server useless.
        self.bytes.min(total_bytes / 4).max(total_bytes / 100 * self.percent)
    }
}

/// The servers that have ever registered and were not dropped.
pub fn members(state: &State) -> impl Iterator<Item = (CsId, &CsRecord)> {
    state.cluster().cs_list().filter(|(_, record)| !record.dropped && record.shards > 0)
}

#[derive(Clone, Copy)]
pub struct Servers<'a> {
    pub state: &'a State,
    pub registry: &'a CsRegistry,
    pub now: Timestamp,
    /// `mds.wd.offline_tout`.
    pub offline_after: Duration,
}

impl<'a> Servers<'a> {
    pub fn new(state: &'a State, registry: &'a CsRegistry, now: Timestamp) -> Servers<'a> {
        let offline_after = Duration::from_millis(state.cluster().config_number(config::OFFLINE_TIMEOUT_MS));
        Servers { state, registry, now, offline_after }
    }

    pub fn phase(&self) -> Phase {
        self.registry.phase_at(self.state, self.now)
    }

    /// The servers with room that only a chunk below its minimum may use.
    pub fn last_resorts<'p>(&self, pool: &'p Pool) -> Vec<&'p CsView> {
        let restricted = pool.restricted().filter(|cs| self.fitness(*cs).is_last_resort());
        restricted.map(|cs| &pool.servers()[&cs]).filter(|view| view.room_bytes() > 0).collect()
    }

    /// All chunk servers that have ever registered and were not dropped.
    pub fn views(&self) -> BTreeMap<CsId, CsView> {
        self.entries(members(self.state).map(|(cs, _)| cs)).map(|(view, _)| (view.cs, view)).collect()
    }

    /// What a [`Pool`] holds of these servers.
    fn entries(&self, servers: impl Iterator<Item = CsId>) -> impl Iterator<Item = (CsView, Availability)> {
        let margin = Margin::of(self.state);
        servers.filter_map(move |cs| {
            let record = self.state.cluster().cs(cs).filter(|record| !record.dropped && record.shards > 0)?;
            let mut view = self.registry.view(cs, record);
            view.margin_bytes = margin.bytes(view.total_bytes);
            Some((view, self.fitness(cs).availability()))
        })
    }

    /// A new copy of all servers. The master keeps one up to date ([`topology`]).
    pub fn pool(&self) -> Pool {
        let all = self.entries(self.state.cluster().cs_list().map(|(cs, _)| cs));
        let mut pool = Pool::new(all, self.max_partners());
        pool.set_ring_positions(position_keeper::of_pool(*self));
        pool
    }

    /// 0: there are no copysets.
    pub fn max_partners(&self) -> usize {
        self.state.cluster().config_number(config::MAX_PARTNERS) as usize
    }

    /// The servers that may take copies. It reads all.
    pub fn candidates(&self) -> Vec<CsView> {
        let takes = |view: &CsView| self.fitness(view.cs).takes_copies() && view.room_bytes() > 0;
        self.views().into_values().filter(takes).collect()
    }

    pub fn tally(&self) -> Tally {
        let (mut active, mut inactive, mut offline) = (0, 0, 0);
        for (cs, _) in members(self.state) {
            match self.fitness(cs).shown() {
                Liveness::Active => active += 1,
                Liveness::Inactive => inactive += 1,
                Liveness::Offline => offline += 1,
            }
        }
        let status = if active + inactive + offline == 0 || self.phase().awaits_servers() && inactive > 0 {
            "unknown"
        } else if offline > 0 && self.is_rebuild_paused(&|_| false) {
            "failure"
        } else if inactive + offline > 0 {
            "degraded"
        } else {
            "healthy"
        };
        Tally { status, active, inactive, offline }
    }

    /// Whether more hosts are offline than `mds.wd.max_offline_cs_hosts` allows, if the `lost` servers are offline too. A host
    /// is offline with more than half of its servers: dead disks here and there are no reason to stop their rebuild.
    pub fn is_rebuild_paused(&self, is_lost: &dyn Fn(CsId) -> bool) -> bool {
        #[derive(Default)]
        struct Host {
            servers: usize,
            offline: usize,
            is_missed: bool,
        }
        let mut hosts = BTreeMap::<[u8; 16], Host>::new();
        // Under `per-domain` nothing is rebuilt for a site that is down, so it needs no pause.
        let sites =
            self.state.cluster().two_sites().filter(|_| self.state.namespace().root_policy().is_capped());
        let is_down = |cs| is_lost(cs) || !self.fitness(cs).serves();
        let down =
            sites.and_then(|sites| Site::BOTH.into_iter().find(|site| sites.servers(*site).all(is_down)));
        let counts = |cs: CsId| down.is_none() || sites.and_then(|sites| sites.of_cs(cs)) != down;
        // Nobody misses a server that is being removed, or holds no replicas.
        for (cs, record) in members(self.state).filter(|(cs, record)| !record.draining && counts(*cs)) {
            let host = hosts.entry(record.host_id).or_default();
            host.servers += 1;
            if is_lost(cs) || self.fitness(cs).shown() == Liveness::Offline {
                host.offline += 1;
                host.is_missed |= self.state.chunks().replica_count(cs) > 0;
            }
        }
        let offline = hosts.values().filter(|host| host.is_missed && 2 * host.offline > host.servers).count();
        (1..offline as u64).contains(&self.state.cluster().config_number(config::MAX_OFFLINE_CS_HOSTS))
    }

    /// False when too many hosts are offline: then an administrator decides about the copies that can wait.
    pub fn may_place(&self) -> bool {
        self.tally().status != "failure"
    }

    pub fn info(&self, cs: CsId) -> Option<CsInfo> {
        let record = self.state.cluster().cs(cs)?;
        // One that was made and never started has not been away since this master began.
        let liveness = if record.shards == 0 { Liveness::Inactive } else { self.fitness(cs).shown() };
        Some(self.registry.info(cs, record, liveness, self.state.chunks().replica_count(cs)))
    }

    fn expected(&self) -> impl Iterator<Item = CsId> {
        // The data of an offline server is copied elsewhere: it would be counted twice.
        let is_there = |cs: &CsId| self.fitness(*cs).shown() != Liveness::Offline;
        let there = self.state.cluster().cs_list().filter(|(_, record)| !record.dropped).map(|(cs, _)| cs);
        there.filter(is_there)
    }

    /// The space of all servers that are expected to be there, and what they hold.
    pub fn physical_space(&self) -> Space {
        self.expected().map(|cs| self.registry.space(cs)).sum()
    }

    /// The same without what other programs' files have taken.
    pub fn own_space(&self) -> Space {
        let space = self.physical_space();
        let foreign_bytes = self.expected().map(|cs| self.registry.foreign_bytes(cs)).sum();
        Space { total_bytes: space.total_bytes.saturating_sub(foreign_bytes), ..space }
    }

    pub fn fs_stat(&self) -> FsStat {
        let views = self.views();
        let space = self.physical_space();
        let policy = self.state.namespace().root_policy();
        // A server that is inactive is expected back soon. One whose space this master has never heard is not full.
        let takes_data =
            |v: &&CsView| !v.leaving && v.total_bytes > 0 && self.fitness(v.cs).shown() != Liveness::Offline;
        let rooms: Vec<(&CsView, u64)> =
            views.values().filter(takes_data).map(|v| (v, v.room_bytes())).collect();
        FsStat {
            total_bytes: space.total_bytes,
            free_bytes: space.free_bytes,
            used_bytes: coded_user_bytes(
                self.own_space(),
                self.state.chunks().count(),
                self.state.chunks().coded().totals(),
            ),
            available_bytes: allocatable_bytes(&rooms, &policy),
            files: self.state.namespace().file_count(),
            chunks: self.state.chunks().count(),
        }
    }
}
