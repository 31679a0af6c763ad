//! Metrics of a metadata server for Prometheus; the master adds those of the cluster ([`crate::report`]).
//! docs/admin-guide/metrics.md explains each.

use super::Server;
use crate::MetricsRequest;
use crate::master::cluster::targets::address_of_mds;
use ::metrics::{Discovery, Figures, Program};
use shards::Io;

impl Server {
    pub(super) fn follow_metrics_port(&self) {
        self.config.exporter.listen(Program::Mds(self.me.0), address_of_mds(self.me, &self.state));
    }

    /// Whoever has asked may have stopped waiting.
    pub(super) fn answer_prometheus(&mut self, request: MetricsRequest, io: &mut dyn Io) {
        match request {
            MetricsRequest::Figures(done) => drop(done.try_send(self.figures(io))),
            MetricsRequest::Targets(done) => drop(done.try_send(self.discovery(io))),
        }
    }

    fn discovery(&mut self, io: &mut dyn Io) -> Discovery {
        if address_of_mds(self.me, &self.state).is_none() {
            return Discovery::Targets(Vec::new());
        }
        let known = match self.with_context(io) {
            (Some(master), cx) => master.targets(&cx).map(Discovery::Targets),
            (None, cx) => {
                let master = cx.consensus.leader().filter(|id| *id != cx.me);
                master.and_then(|id| address_of_mds(id, cx.state)).map(Discovery::AskMaster)
            }
        };
        known.unwrap_or(Discovery::NotKnown)
    }

    fn figures(&mut self, io: &mut dyn Io) -> Figures {
        let now = io.now();
        let mut f = Figures::default();
        let is_master = self.is_ready_master();
        f.gauge("mds_is_master", "Whether this server is the master", &[], is_master.into());
        f.seconds(
            "mds_uptime_seconds",
            "Time since the start of the server",
            &[],
            now.since(self.started_at),
        );
        f.gauge("mds_memory_bytes", "Memory of the process", &[], (self.config.memory_bytes)());
        let raft = &self.consensus;
        f.gauge("mds_raft_term", "Raft term", &[], raft.term());
        f.gauge("mds_raft_last_index", "Last entry of the log", &[], raft.last_index());
        f.gauge("mds_raft_commit_index", "Last entry known to be on a majority", &[], raft.commit());
        f.gauge("mds_raft_applied_index", "Last entry applied here", &[], self.applied);
        let (used, size) = self.log.fill();
        f.gauge("mds_journal_used_bytes", "Journal of the log in use", &[], used);
        f.gauge("mds_journal_size_bytes", "Size of the journal", &[], size);
        for (from, n) in [("client", self.times.of_clients), ("cs", self.times.of_cs)] {
            f.counter("mds_requests", "Requests taken as master", &[("from", from)], n);
        }
        for (request, took) in &self.times.took {
            f.times(
                "mds_request_seconds",
                "Requests of clients, to the answer",
                &[("request", request)],
                took,
            );
        }
        if is_master && let (Some(master), cx) = self.with_context(io) {
            master.report(&cx).metrics(&mut f);
            crate::master::clients::volume_list::metrics(master, &cx, &mut f);
        }
        f
    }
}
