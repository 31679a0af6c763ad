//! The cluster's metrics for Prometheus, which only the master has. docs/admin-guide/metrics.md explains each.

use super::Report;
use crate::state::queries;
use ::metrics::Figures;
use health::Code;
use std::collections::BTreeSet;
use wire::mds_api::CsStatus;

const HEALTH: [&str; 4] = ["healthy", "degraded", "failure", "unknown"];
const LICENSE: [&str; 4] = ["active", "graced", "expired", "exceeded"];
const CS: [(&str, CsStatus); 4] = [
    ("active", CsStatus::Active),
    ("inactive", CsStatus::Inactive),
    ("offline", CsStatus::Offline),
    ("dropped", CsStatus::Dropped),
];

impl Report<'_, '_> {
    pub fn metrics(&self, f: &mut Figures) {
        let (stat, health) = self.cluster_stat(false);
        f.state("cluster_health", "1 for the state of the cluster", "state", &HEALTH, &stat.status);
        for code in Code::ALL.iter().filter(|code| ![Code::NoMaster, Code::AccessDenied].contains(code)) {
            let is_raised = health.conditions.iter().any(|condition| condition.code == code.name());
            let labels = [("code", code.name()), ("severity", code.severity().name())];
            f.gauge("cluster_health_condition", "1 while the condition is raised", &labels, is_raised.into());
        }
        let answering = stat.mds.iter().filter(|mds| mds.available).count();
        for (state, n) in [("available", answering), ("offline", stat.mds.len() - answering)] {
            f.gauge("cluster_mds", "Metadata servers", &[("state", state)], n as u64);
        }
        let tiers: BTreeSet<u8> = stat.cs.iter().map(|cs| cs.tier).collect();
        for tier in tiers {
            for (state, status) in CS {
                let n = stat.cs.iter().filter(|cs| (cs.status, cs.tier) == (status, tier)).count() as u64;
                f.gauge("cluster_cs", "Chunk servers", &[("state", state), ("tier", &tier.to_string())], n);
            }
        }
        f.gauge("cluster_clients", "Sessions of clients", &[], stat.clients.len() as u64);
        f.gauge("cluster_files", "Files and directories", &[], stat.fs.files);
        f.gauge("cluster_chunks", "Chunks", &[], stat.fs.chunks);
        // While the health is unknown, servers are awaited whose chunks would count as offline.
        if self.servers.tally().status != "unknown" && self.has_counted() {
            let mut chunks = stat.chunks;
            for (state, n) in chunks.fields().into_iter().skip(1) {
                f.gauge("cluster_chunk_states", "Chunks in a state", &[("state", state)], *n);
            }
        }
        for (state, n) in [
            ("waiting", stat.repair.waiting),
            ("copying", stat.repair.copying),
            ("without_place", stat.repair.without_place),
        ] {
            f.gauge("cluster_repair_chunks", "Chunks to be copied", &[("state", state)], n);
        }
        let outside = self.repair.outside_copysets();
        f.gauge("cluster_chunks_outside_copysets", "Chunks whose servers are no copyset", &[], outside);
        f.counter("cluster_repair_copies", "Copies made under this master", &[], stat.repair.copies_total);
        let moved = self.repair.primaries_moved();
        f.counter("cluster_lead_moves", "Primaries moved to their writers under this master", &[], moved);
        f.gauge("cluster_physical_size_bytes", "Size of all chunk servers", &[], stat.fs.total_bytes);
        f.gauge("cluster_physical_free_bytes", "Free space of all chunk servers", &[], stat.fs.free_bytes);
        f.gauge("cluster_logical_used_bytes", "Users' data, without replicas", &[], stat.fs.used_bytes);
        f.gauge(
            "cluster_available_bytes",
            "Space left for files replicated like the root",
            &[],
            stat.fs.available_bytes,
        );
        let coding = self.coding_stat();
        for (stage, n) in [("sealing", coding.sealing), ("coded", coding.coded), ("thawing", coding.thawing)]
        {
            f.gauge("cluster_coded_chunks", "Chunks in a stage of erasure coding", &[("stage", stage)], n);
        }
        for (name, help, bytes) in [
            ("cluster_coded_data_bytes", "Users' data in coded chunks", coding.data_bytes),
            ("cluster_coded_stored_bytes", "All fragments of coded chunks", coding.stored_bytes),
            ("cluster_coded_overlay_bytes", "One replica of all overlays", coding.overlay_bytes),
            (
                "cluster_coded_saved_bytes",
                "Space saved, compared with replicas",
                coding.saved_bytes.max(0) as u64,
            ),
        ] {
            f.gauge(name, help, &[], bytes);
        }
        let archive = self.archive.stat(self.cx.state, self.cx.now());
        for (name, help, value) in [
            (
                "cluster_archive_copies",
                "Chunk servers that hold the metadata archive",
                archive.holders.len() as u64,
            ),
            (
                "cluster_archive_lag_seconds",
                "Age of the oldest change that is not archived",
                archive.lag_ms / 1000,
            ),
            ("cluster_archive_size_bytes", "The largest copy of the metadata archive", archive.bytes),
        ] {
            f.gauge(name, help, &[], value);
        }
        let mirrors = queries::mirrors(self.cx.state);
        for role in wire::mds_api::MirrorRole::ALL {
            let lags =
                mirrors.iter().filter(|(_, m)| m.role == role).map(|(_, m)| m.lag_s(self.cx.wall_ms()));
            let labels = [("role", role.name())];
            f.gauge("cluster_mirror_lag_seconds", "Age of the oldest copy", &labels, lags.max().unwrap_or(0));
        }
        let status = self.license.status().name().to_ascii_lowercase();
        f.state("license_status", "1 for the status of the license", "status", &LICENSE, &status);
        let capacity = self.cx.state.cluster().license().map_or(0, |signed| signed.license.capacity_bytes);
        f.gauge("license_capacity_bytes", "Licensed users' data; 0: unlimited", &[], capacity);
    }
}
