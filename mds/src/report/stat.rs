//! What administrators see: space, services, chunks, the health of the cluster.

use crate::master::Master;
use crate::master::placement::{self, CsView};
use crate::master::repair::Stage;
use crate::report::chunk_state::{Condition, Surroundings};
use crate::report::space::{allocatable_bytes, user_bytes};
use crate::server::Server;
use crate::state::config;
use crate::state::{ChunkView, Liveness};
use shards::Timestamp;
use shards::sorted::SortedSet as BTreeSet;
use std::time::Duration;
use wire::cs_api::Space;
use wire::license::{LicenseStatus, size_text};
use wire::mds_api::{ChunkCounts, ClientInfo, ClusterStat, CsInfo, FsStat, MdsInfo};
use wire::{ChunkId, CsId};

/// Up to this many chunks are counted when somebody asks: 5 ms. If there are more, this many are counted at each tick,
/// and the counts are one pass old: 40 s with 8 million.
const COUNTED_AT_ONCE: u32 = 10_000;
const COUNTING_PAUSE: Duration = Duration::from_secs(10);
/// A dropped server is listed for this long (by the same master).
const SHOW_DROPPED: Duration = Duration::from_secs(600);

/// Counts of chunks, made over many ticks.
#[derive(Default)]
pub struct Counting {
    /// Of the last complete pass.
    counts: Option<ChunkCounts>,
    /// Of this one so far, up to this chunk.
    pass: ChunkCounts,
    after: ChunkId,
    not_before: Timestamp,
}

impl Counting {
    /// `last`: the last chunk counted, `None` at the end.
    fn add(&mut self, counts: ChunkCounts, last: Option<ChunkId>, now: Timestamp) {
        self.pass.add(counts);
        self.after = last.unwrap_or_default();
        if last.is_none() {
            self.counts = Some(std::mem::take(&mut self.pass));
            self.not_before = now.after(COUNTING_PAUSE);
        }
    }
}

impl Server {
    /// Healthy, degraded, failure or unknown, and the sentence for the event log.
    pub(crate) fn cluster_health(&self, now: Timestamp) -> (&'static str, String) {
        let (mut active, mut inactive, mut offline) = (0, 0, 0);
        let mut offline_hosts = BTreeSet::new();
        for (cs, record) in self.state.cs_list().filter(|(_, r)| !r.dropped && r.shards > 0) {
            match self.liveness(cs, now) {
                Liveness::Active => active += 1,
                Liveness::Inactive => inactive += 1,
                Liveness::Offline => {
                    offline += 1;
                    // Nobody misses a server that holds no replicas or is being removed.
                    if !record.draining && self.state.replica_count(cs) > 0 {
                        offline_hosts.insert(record.host_id);
                    }
                }
            }
        }
        let limit = self.state.config_number(config::MAX_OFFLINE_CS_HOSTS);
        let counts = format!("{active} active, {inactive} inactive, {offline} offline CS");
        if active + inactive + offline == 0 {
            ("unknown", "The cluster has no chunk servers yet".to_string())
        } else if self.master.as_ref().is_none_or(|m| m.registry.in_grace(now) && inactive > 0) {
            ("unknown", format!("The cluster's health is not known yet: {counts}"))
        } else if limit > 0 && offline_hosts.len() as u64 > limit {
            ("failure", format!("The cluster failed with {counts} (mds.wd.max_offline_cs_hosts={limit})"))
        } else if inactive + offline > 0 {
            ("degraded", format!("The cluster is degraded with {counts}"))
        } else {
            ("healthy", format!("The cluster is healthy with {active} active CS"))
        }
    }

    /// Chunk servers: all that were ever made, or without those dropped long ago.
    pub(crate) fn servers(&self, all: bool, now: Timestamp) -> Vec<CsInfo> {
        let Some(master) = &self.master else { return Vec::new() };
        let is_news = |cs: &CsId| master.dropped_at.get(cs).is_some_and(|at| now.since(*at) < SHOW_DROPPED);
        let shown = self.state.cs_list().filter(|(cs, r)| all || !r.dropped || is_news(cs));
        shown.filter_map(|(cs, _)| self.server_info(cs, now)).collect()
    }

    pub(crate) fn server_info(&self, cs: CsId, now: Timestamp) -> Option<CsInfo> {
        let (master, record) = (self.master.as_ref()?, self.state.cs(cs)?);
        // One that was made and never started has not been away since this master began.
        let liveness = if record.shards == 0 { Liveness::Inactive } else { self.liveness(cs, now) };
        Some(master.registry.info(cs, record, liveness, self.state.replica_count(cs)))
    }

    /// The space of all servers that are expected to be there, and what they hold.
    pub(crate) fn physical_space(&self, now: Timestamp) -> Space {
        let Some(master) = &self.master else { return Space::default() };
        // The data of an offline server is copied elsewhere: it would be counted twice.
        let is_there = |cs: &CsId| self.liveness(*cs, now) != Liveness::Offline;
        let there = self.state.cs_list().filter(|(_, record)| !record.dropped).map(|(cs, _)| cs);
        there.filter(is_there).map(|cs| master.registry.space(cs)).sum()
    }

    pub(crate) fn fs_stat(&self, now: Timestamp) -> FsStat {
        let views = self.cs_views();
        let space = self.physical_space(now);
        let policy = self.state.root_policy();
        // A server that is inactive is expected back soon.
        let takes_data = |v: &&CsView| !v.leaving && self.liveness(v.cs, now) != Liveness::Offline;
        let rooms: Vec<(&CsView, u64)> =
            views.values().filter(takes_data).map(|v| (v, v.room_bytes())).collect();
        FsStat {
            total_bytes: space.total_bytes,
            free_bytes: space.free_bytes,
            used_bytes: user_bytes(&space, self.state.chunk_count()),
            available_bytes: allocatable_bytes(&rooms, &policy),
            files: self.state.file_count(),
            chunks: self.state.chunk_count(),
        }
    }

    /// Calls `of` with the current state of the servers and of repair.
    pub(crate) fn with_surroundings<T>(&self, now: Timestamp, of: impl FnOnce(&Surroundings<'_>) -> T) -> T {
        let (master, servers) = (self.master.as_ref(), self.cs_views());
        of(&Surroundings {
            servers: &servers,
            tiers: placement::tiers(&servers),
            live: &|cs| self.liveness(cs, now),
            stage: &|chunk| master.map_or(Stage::Idle, |m| m.repair.stage(chunk)),
            has_gone: &|chunk| self.state.gone_blocks(chunk).next().is_some(),
            was_reported: &|chunk| {
                master.is_some_and(|m| m.reported.contains(chunk.0) || !m.reports_due.includes(chunk))
            },
        })
    }

    fn chunk_counts(&self, now: Timestamp) -> ChunkCounts {
        let counts = match self.master.as_ref().map(|m| &m.counting) {
            Some(counting) if self.counts_by_and_by() => counting.counts.unwrap_or(counting.pass),
            _ => self.count(self.state.all_chunks(), now),
        };
        ChunkCounts { deleting: self.state.deleting(), ..counts }
    }

    fn counts_by_and_by(&self) -> bool {
        self.state.chunk_count() > u64::from(COUNTED_AT_ONCE)
    }

    /// Whether all chunks have been counted under this master.
    pub(crate) fn has_counted(&self) -> bool {
        !self.counts_by_and_by() || self.master.as_ref().is_some_and(|m| m.counting.counts.is_some())
    }

    /// Counts the next chunks, in a cluster with too many to count at once.
    pub(crate) fn count_on(&mut self, now: Timestamp) {
        // Chunks of servers that have not found a new master yet would count as offline.
        let is_due = |m: &&Master| {
            !m.registry.in_grace(now) && now >= m.counting.not_before && self.counts_by_and_by()
        };
        let Some(after) = self.master.as_ref().filter(is_due).map(|m| m.counting.after) else { return };
        let next = self.state.list_chunks(after, COUNTED_AT_ONCE);
        let last = next.last().map(|view| view.chunk).filter(|_| next.len() == COUNTED_AT_ONCE as usize);
        let counts = self.count(next.into_iter(), now);
        if let Some(master) = &mut self.master {
            master.counting.add(counts, last, now);
        }
    }

    /// Counts chunks by state.
    pub(crate) fn count(&self, chunks: impl Iterator<Item = ChunkView>, now: Timestamp) -> ChunkCounts {
        let mut counts = ChunkCounts::default();
        self.with_surroundings(now, |around| {
            for view in chunks {
                Condition::of(&view, around).count_in(&mut counts);
            }
        });
        counts
    }

    /// With `all_servers` those dropped long ago are listed too.
    pub(crate) fn cluster_stat(&self, all_servers: bool, now: Timestamp) -> ClusterStat {
        let fs = self.fs_stat(now);
        ClusterStat {
            cluster: self.config.control.cluster.clone(),
            status: self.cluster_health(now).0.to_string(),
            license: self.license_line(fs.used_bytes),
            fs,
            default_policy: self.state.root_policy(),
            mds: self.mds_infos(),
            cs: self.servers(all_servers, now),
            clients: self.client_infos(),
            chunks: self.chunk_counts(now),
            repair: self.master.as_ref().map(|m| m.repair.stat(now)).unwrap_or_default(),
            epoch_uptime_ms: self.master.as_ref().map_or(0, |m| now.since(m.since).as_millis() as u64),
        }
    }

    /// Status and limits of the licence.
    fn license_line(&self, used_bytes: u64) -> String {
        let status = self.master.as_ref().map_or(LicenseStatus::Free, |m| m.license);
        match self.state.license() {
            None => format!("{} (free, without limits)", status.name()),
            Some(signed) => {
                format!("{} ({}, used: {})", status.name(), signed.license.limits(), size_text(used_bytes))
            }
        }
    }

    fn client_infos(&self) -> Vec<ClientInfo> {
        let load = |client| self.master.as_ref().and_then(|m| m.sessions.load(client));
        self.state.clients().into_iter().map(|c| ClientInfo { load: load(c.client), ..c }).collect()
    }

    fn mds_infos(&self) -> Vec<MdsInfo> {
        let members = self.consensus.members();
        let info = |(id, record): (wire::MdsId, &crate::state::MdsRecord)| {
            let me = id == self.me;
            let progress = members.iter().find(|(m, _)| *m == id).map(|(_, p)| *p);
            let available = self.hears(id);
            let told = self.master.as_ref().and_then(|m| m.loads.get(&id)).filter(|_| available);
            let load = if me { self.usage.load } else { told.copied().unwrap_or_default() };
            MdsInfo {
                mds: id,
                addr: record.addr,
                master: me,
                available,
                voter: progress.is_some_and(|p| p.voter),
                commits: if me { self.consensus.commit() } else { progress.map_or(0, |p| p.matched) },
                uptime_ms: load.uptime_ms,
                memory_bytes: load.memory_bytes,
                busy: load.busy,
            }
        };
        self.state.mds_list().map(info).collect()
    }
}
