//! What a shard tells the master about progress: of its own disk, of its peers, and of the probes that it was asked for.

use super::disk_watch::DiskWatch;
use super::probes::Probes;
use super::{CsShardConfig, TICK_EVERY};
use crate::replication::Replication;
use crate::store::Store;
use shards::mutant::{Mutant, on};
use shards::{Io, Timestamp};
use std::net::SocketAddr;
use std::time::Duration;
use wire::cs_api::CsRequest;
use wire::progress::{ProbeReport, overdue_after};

pub(super) struct Progress {
    pub probes: Probes,
    disk: DiskWatch,
    /// The first tick since the start or the last pause.
    running_since: Option<Timestamp>,
    /// The peers that have answered neither a request nor a ping in time, at this tick.
    silent_peers: Vec<SocketAddr>,
    report_at: Timestamp,
}

impl Progress {
    pub fn new(config: &CsShardConfig) -> Progress {
        Progress {
            probes: Probes::default(),
            disk: DiskWatch::new(config.slow_after, config.shards),
            running_since: None,
            silent_peers: Vec::new(),
            report_at: Timestamp(0),
        }
    }

    pub fn paused(&mut self, io: &mut dyn Io) {
        self.running_since = None;
        self.probes.paused(io);
    }

    pub fn peer_is_overdue(&mut self, addr: SocketAddr) {
        self.silent_peers.push(addr);
    }

    /// Returns the messages for the master. None is repeated, as it would be outdated by then.
    pub fn tick(
        &mut self,
        io: &mut dyn Io,
        store: &Store,
        replication: &Replication,
        silence: Duration,
    ) -> Vec<CsRequest> {
        let now = io.now();
        let sample = store.disk_sample(now);
        if !on(Mutant::HideHungDisk) {
            self.disk.sample(sample, TICK_EVERY);
        }
        let running_ms = now.since(*self.running_since.get_or_insert(now)).as_millis() as u64;
        let own = ProbeReport { disk: self.disk.state(silence), running_ms, ..ProbeReport::default() };
        let reports = self.probes.tick(io, overdue_after(silence), sample.batches, &own);
        let mut messages =
            Vec::from_iter(reports.into_iter().map(|report| CsRequest::Probed(Box::new(report))));
        let own_disk = own.disk.stalls || own.disk.is_slow;
        if now >= self.report_at && (own_disk || !self.silent_peers.is_empty()) {
            self.report_at = now.after(overdue_after(silence));
            messages
                .push(CsRequest::Overdue { own_disk, requests: replication.requests_to(&self.silent_peers) });
        }
        self.silent_peers.clear();
        messages
    }
}
