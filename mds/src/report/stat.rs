//! The answer to `stat`: space, services, clients and chunks.

use super::Report;
use super::counting::Counts;
use std::time::Duration;
use wire::CsId;
use wire::license::size_text;
use wire::mds_api::{ChunkCounts, ClientInfo, ClusterStat, CsInfo, Health, RepairStat};

/// A dropped server is listed for this long (by the same master).
const SHOW_DROPPED: Duration = Duration::from_secs(600);

impl Report<'_, '_> {
    /// With `all_servers` those dropped long ago are listed too.
    pub fn cluster_stat(&self, all_servers: bool) -> (ClusterStat, Health) {
        let counts = self.newest_counts();
        let mut stat = self.raw_stat(all_servers, counts);
        let health = self.judge(&stat, counts, false);
        stat.status.clone_from(&health.status);
        (stat, health)
    }

    /// With the status that the liveness of the chunk servers alone gives.
    pub(super) fn raw_stat(&self, all_servers: bool, counts: Counts) -> ClusterStat {
        let (fs, now) = (self.servers.fs_stat(), self.servers.now);
        ClusterStat {
            cluster: self.cx.config.control.cluster.clone(),
            status: self.servers.tally().status.to_string(),
            license: self.license_line(fs.used_bytes),
            fs,
            default_policy: self.cx.state.namespace().root_policy().replicas(),
            mds: self.quorum.infos(self.cx),
            cs: self.cs_infos(all_servers),
            clients: self.client_infos(),
            chunks: ChunkCounts { deleting: self.cx.state.chunks().deletions().count(), ..counts.states },
            repair: self.repair_stat(counts),
            epoch_uptime_ms: now.since(self.since).as_millis() as u64,
        }
    }

    fn repair_stat(&self, counts: Counts) -> RepairStat {
        // The counts of a large cluster are up to a minute old.
        let due = counts.copies_due.saturating_sub(self.repair.copies_made() - counts.copies_made);
        let stat = self.repair.stat_with(due, self.servers.now);
        RepairStat { seconds_left: stat.seconds_left.filter(|_| !self.is_counting()), ..stat }
    }

    /// Chunk servers: all that were ever made, or without those dropped long ago.
    fn cs_infos(&self, all: bool) -> Vec<CsInfo> {
        let is_change = |cs: &CsId| {
            self.servers.registry.dropped_at(*cs).is_some_and(|at| self.servers.now.since(at) < SHOW_DROPPED)
        };
        let shown = self.cx.state.cluster().cs_list().filter(|(cs, r)| all || !r.dropped || is_change(cs));
        shown.filter_map(|(cs, _)| self.servers.info(cs)).collect()
    }

    /// Status and limits of the licence.
    fn license_line(&self, used_bytes: u64) -> String {
        let status = self.license.status();
        match self.cx.state.cluster().license() {
            None => format!("{} (free, without limits)", status.name()),
            Some(signed) => {
                format!("{} ({}, used: {})", status.name(), signed.license.limits(), size_text(used_bytes))
            }
        }
    }

    fn client_infos(&self) -> Vec<ClientInfo> {
        self.cx
            .state
            .leases()
            .clients()
            .into_iter()
            .map(|c| ClientInfo { load: self.sessions.load(c.client), ..c })
            .collect()
    }
}
