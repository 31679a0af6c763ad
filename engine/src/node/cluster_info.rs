//! How a shard learns the level and identity of its cluster, and records them in `shard-NNN/cluster`.
//!
//! Invariants:
//! - a shard takes cluster info only from a master that has registered it, so a server of another cluster stays as it is;
//! - the master hears that the cluster info is recorded only when it is durable: from then on it requires the identity.

use super::CsShard;
use super::peers::LinkEvent;
use crate::control::{CLUSTER_INFO_FILE, add_shard_record, cluster_info_text};
use crate::legacy;
use crate::replication::LossPolicy;
use shards::{ConnId, Io, OpId};
use std::collections::BTreeSet;
use std::net::SocketAddr;
use wire::ClusterInfo;
use wire::hello::check_protocol;

pub(super) const CLUSTER_INFO_OP: OpId = OpId(0x04 << 56 | 0x100);

#[derive(Default)]
pub(super) struct InfoRecord {
    /// What the metadata server at the other end of the session has shown.
    pub offered: ClusterInfo,
    recorded: ClusterInfo,
    writing: Option<ClusterInfo>,
    /// The session on which the master was told of `recorded`.
    confirmed_on: Option<ConnId>,
    /// Metadata servers that have proved to be of another cluster of the same name.
    foreign: BTreeSet<SocketAddr>,
}

impl CsShard {
    fn cluster_info_path(&self) -> String {
        format!("{}/{CLUSTER_INFO_FILE}", self.config.store.dir)
    }

    /// Adds what this shard has recorded to what `control.json` says.
    pub(super) fn load_cluster_info(&mut self, io: &mut dyn Io) -> Result<(), String> {
        let path = self.cluster_info_path();
        let configured = ClusterInfo { level: self.config.level, id: self.config.cluster_id };
        let text = io.get_blob(&path).ok().flatten();
        let cluster_info = add_shard_record(configured, &path, text.as_deref())?;
        self.info_record.recorded = cluster_info;
        self.set_cluster_info(cluster_info);
        Ok(())
    }

    fn set_cluster_info(&mut self, cluster_info: ClusterInfo) {
        self.rules.cluster_info = cluster_info;
        self.replication.set_loss_policy(
            match (self.config.accepts_loss, legacy::may_have_raised_versions(cluster_info)) {
                (true, _) => LossPolicy::Leads,
                (false, true) => LossPolicy::HaltsForClients,
                (false, false) => LossPolicy::Halts,
            },
        );
    }

    /// Takes the cluster info that the master has shown, records it, and tells the master when that is done. A write that has
    /// failed is repeated by the next call.
    pub(super) fn follow_cluster_info(&mut self, io: &mut dyn Io) {
        let Some(session) = self.session.conn().filter(|_| self.session.is_registered()) else { return };
        self.info_record.foreign.clear();
        let merged = self
            .rules
            .cluster_info
            .merge(self.info_record.offered)
            .filter(|cluster_info| cluster_info.check().is_ok());
        let cluster_info = merged.unwrap_or(self.rules.cluster_info);
        if cluster_info != self.rules.cluster_info {
            tracing::info!(level = %cluster_info.level, id = ?cluster_info.id, "feature_level_raised");
            let is_recovered = self.rules.cluster_info.is_superseded_by(cluster_info);
            self.set_cluster_info(cluster_info);
            // Peers that are too old for the level learn why when they connect again.
            self.accepted.close_known(io, |version| check_protocol(cluster_info.level, version).is_err());
            if is_recovered {
                self.close_all_peers(io);
            }
        }
        if cluster_info != self.info_record.recorded {
            if self.info_record.writing.is_none() {
                self.info_record.writing = Some(cluster_info);
                io.put_blob(
                    &self.cluster_info_path(),
                    cluster_info_text(cluster_info).into_bytes(),
                    CLUSTER_INFO_OP,
                );
            }
        } else if self.info_record.offered.id.is_some_and(|id| id.is_upgraded())
            && self.info_record.confirmed_on.replace(session) != Some(session)
        {
            io.send(session, cluster_info.frame().into_raw());
        }
    }

    pub(super) fn cluster_info_written(&mut self, result: std::io::Result<()>) {
        let cluster_info = self.info_record.writing.take().expect("only a write that was begun ends");
        match result {
            Ok(()) => {
                (self.info_record.recorded, self.info_record.confirmed_on) = (cluster_info, None);
                self.allow_new_formats();
            }
            Err(error) => {
                tracing::warn!(%error, file = self.cluster_info_path(), "feature_level_not_recorded")
            }
        }
    }

    /// Once the level is on disk, a program that lacks these formats refuses the directory.
    pub(super) fn allow_new_formats(&mut self) {
        if self.info_record.recorded.level.has(wire::level::Feature::DirectWrites) {
            self.store.iter_mut().for_each(|store| store.allow_direct_writes());
        }
    }

    pub(super) fn has_recorded_cluster_info(&self) -> bool {
        self.info_record.recorded == self.rules.cluster_info
    }

    /// Clients and other shards may still obey the quorum that a recovery has replaced. The next handshake tells.
    fn close_all_peers(&mut self, io: &mut dyn Io) {
        self.accepted.close_known(io, |_| true);
        for addr in self.links.dialled() {
            self.on_link_event(io, addr, Some(LinkEvent::Reconnect));
        }
    }

    /// The metadata server at `addr` belongs to another cluster. One that is left over from an earlier cluster must not
    /// stop this server, so it exits only if that holds for most of those that it knows.
    pub(super) fn met_foreign(&mut self, io: &mut dyn Io, addr: SocketAddr, why: &str) {
        self.info_record.foreign.insert(addr);
        let known = self.session.known(&self.config.mds);
        if 2 * known.iter().filter(|addr| self.info_record.foreign.contains(addr)).count() > known.len() {
            io.stop(Err(format!(
                "this chunk server does not belong to the cluster '{}' at {addr}: {why}. Nothing was changed. Correct \
                 bs.list; or, if this server's cluster is gone, delete its directory and create a new one (make-cs)",
                self.config.cluster
            )));
        }
    }
}
