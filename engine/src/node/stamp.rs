//! How a shard learns the level and identity of its cluster, and records them in `shard-NNN/cluster`.
//!
//! Invariants:
//! - a shard takes a stamp only from a master that has registered it, so a server of another cluster stays as it is;
//! - the master hears that the stamp is recorded only when it is durable: from then on it requires the identity.

use super::CsShard;
use super::peers::LinkEvent;
use crate::control::{STAMP_FILE, parse_stamp, stamp_text};
use shards::sorted::SortedSet;
use shards::{ConnId, Io, OpId};
use std::net::SocketAddr;
use wire::ClusterStamp;
use wire::hello::check_protocol;

pub(super) const STAMP_OP: OpId = OpId(0x04 << 56 | 0x100);

#[derive(Default)]
pub(super) struct Stamping {
    /// What the metadata server at the other end of the session has shown.
    pub offered: ClusterStamp,
    recorded: ClusterStamp,
    writing: Option<ClusterStamp>,
    /// The session on which the master was told of `recorded`.
    confirmed_on: Option<ConnId>,
    /// Metadata servers that have proved to be of another cluster of the same name.
    foreign: SortedSet<SocketAddr>,
}

impl CsShard {
    fn stamp_path(&self) -> String {
        format!("{}/{STAMP_FILE}", self.config.store.dir)
    }

    /// Adds what this shard has recorded to what `control.json` says.
    pub(super) fn load_stamp(&mut self, io: &mut dyn Io) -> Result<(), String> {
        let path = self.stamp_path();
        let configured = ClusterStamp { level: self.config.level, id: self.config.cluster_id };
        // The master tells the stamp again, so a file that can't be read does no harm.
        let own = io.get_blob(&path).ok().flatten().and_then(|text| parse_stamp(&text)).unwrap_or_default();
        let Some(stamp) = configured.merge(own) else {
            return Err(format!(
                "{path} names another cluster than control.json: the directories of two servers were mixed. Nothing \
                 was changed. Put back this server's own, or replace the server (rm-cs -f, make-cs)"
            ));
        };
        stamp.check().map_err(|why| format!("{path}: {why}: start a newer pstorage-csd"))?;
        (self.level, self.rules.stamp, self.stamping.recorded) = (stamp.level, stamp, stamp);
        Ok(())
    }

    /// Takes the stamp that the master has shown, records it, and tells the master when that is done. A write that has
    /// failed is repeated by the next call.
    pub(super) fn follow_stamp(&mut self, io: &mut dyn Io) {
        let Some(session) = self.session.conn().filter(|_| self.session.is_registered()) else { return };
        self.stamping.foreign.clear();
        let merged = self.rules.stamp.merge(self.stamping.offered).filter(|stamp| stamp.check().is_ok());
        let stamp = merged.unwrap_or(self.rules.stamp);
        if stamp != self.rules.stamp {
            tracing::info!(level = %stamp.level, id = ?stamp.id, "feature_level_raised");
            let is_recovered = self.rules.stamp.is_superseded_by(stamp);
            (self.level, self.rules.stamp) = (stamp.level, stamp);
            // Peers that are too old for the level learn why when they connect again.
            self.accepted.close_known(io, |version| check_protocol(stamp.level, version).is_err());
            if is_recovered {
                self.close_all_peers(io);
            }
            self.apply_level(io);
        }
        if stamp != self.stamping.recorded {
            if self.stamping.writing.is_none() {
                self.stamping.writing = Some(stamp);
                io.put_blob(&self.stamp_path(), stamp_text(stamp).into_bytes(), STAMP_OP);
            }
        } else if self.stamping.offered.id.is_some_and(|id| id.is_upgraded())
            && self.stamping.confirmed_on.replace(session) != Some(session)
        {
            io.send(session, stamp.frame().into_raw());
        }
    }

    pub(super) fn stamp_written(&mut self, result: std::io::Result<()>) {
        let stamp = self.stamping.writing.take().expect("only a write that was begun ends");
        match result {
            Ok(()) => (self.stamping.recorded, self.stamping.confirmed_on) = (stamp, None),
            Err(error) => tracing::warn!(%error, file = self.stamp_path(), "feature_level_not_recorded"),
        }
    }

    pub(super) fn has_recorded_stamp(&self) -> bool {
        self.stamping.recorded == self.rules.stamp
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
        self.stamping.foreign.insert(addr);
        let known = self.session.known(&self.config.mds);
        if 2 * known.iter().filter(|addr| self.stamping.foreign.contains(addr)).count() > known.len() {
            io.stop(Err(format!(
                "this chunk server does not belong to the cluster '{}' at {addr}: {why}. Nothing was changed. Correct \
                 bs.list; or, if this server's cluster is gone, delete its directory and create a new one (make-cs)",
                self.config.cluster
            )));
        }
    }
}
