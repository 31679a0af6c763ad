//! Rolling upgrades: which programs run in the cluster, and raising its feature level.
//!
//! Invariants:
//! - the level rises only while every server and every client with a session is connected and supports it;
//! - a server shows a stamp to its peers only if it is committed, or was given to it when it was created;
//! - a master is ready only when the state's level is at least the one that its handshakes show.

use crate::master::Patience;
use crate::server::Server;
use crate::state::{Command, Internal, config};
use shards::sorted::SortedSet as BTreeSet;
use shards::{ConnId, Io, OpId, Timestamp};
use std::time::Duration;
use wire::level::needs_level;
use wire::mds_api::{MdsRequest, Program, ProgramRole, Release, Versions};
use wire::{ClusterId, ClusterStamp, CsId, FeatureLevel, Head, MdsId, Status};

pub(crate) const CONTROL_OP: OpId = OpId(0x04 << 56 | 2);
/// Pause after the control file could not be written.
const RECORD_RETRY: Duration = Duration::from_secs(5);

/// Keeps the stamp in `control.json` equal to the state's. A program that is too old for it then refuses the directory
/// before it reads anything else.
pub(crate) struct Recorder {
    recorded: ClusterStamp,
    writing: Option<ClusterStamp>,
    not_before: Timestamp,
}

impl Recorder {
    pub fn new(recorded: ClusterStamp) -> Recorder {
        Recorder { recorded, writing: None, not_before: Timestamp(0) }
    }

    /// Whether the file is to be written with this stamp now.
    fn begins(&mut self, stamp: ClusterStamp, now: Timestamp) -> bool {
        let is_due = stamp != self.recorded && self.writing.is_none() && now >= self.not_before;
        if is_due {
            self.writing = Some(stamp);
        }
        is_due
    }

    pub fn ended(&mut self, result: std::io::Result<()>, now: Timestamp) {
        let stamp = self.writing.take().expect("only a write that was begun ends");
        match result {
            Ok(()) => self.recorded = stamp,
            Err(error) => {
                tracing::error!(%error, "control.json not written: it does not show the feature level yet");
                self.not_before = now.after(RECORD_RETRY);
            }
        }
    }
}

impl Server {
    /// The directory's stamp is ahead of the state's in a new cluster, and while the log is applied after a start.
    pub(crate) fn stamp(&self) -> ClusterStamp {
        self.config.control.stamp().merge(self.state.stamp()).unwrap_or(self.config.control.stamp())
    }

    /// Records a new stamp in the directory. Fails if the state is of another cluster than the directory.
    pub(crate) fn watch_stamp(&mut self, io: &mut dyn Io) -> Result<(), String> {
        let (ours, state) = (self.config.control.stamp(), self.state.stamp());
        let Some(stamp) = ours.merge(state) else {
            return Err(format!(
                "control.json names the cluster identity {}, but the log and snapshots here are of cluster {}: the \
                 files of two servers were mixed. Put back those of this server, or replace it (add-mds, rm-mds)",
                ours.id.map_or_else(String::new, String::from),
                state.id.map_or_else(String::new, String::from),
            ));
        };
        stamp.check().map_err(|why| format!("the cluster is at {why}: start a newer pstorage-mdsd"))?;
        if self.recorder.begins(stamp, io.now()) {
            let control = self.config.control.clone().stamped(stamp);
            match (self.config.control_text)(&control) {
                Ok(text) => io.put_blob(shards::control::FILE, text.into_bytes(), CONTROL_OP),
                Err(why) => self.recorder.ended(Err(std::io::Error::other(why)), io.now()),
            }
        }
        Ok(())
    }

    /// Whether the state has yet to get the level that this server was created with. Proposes that once.
    pub(crate) fn awaits_first_level(&mut self, io: &mut dyn Io) -> bool {
        let ClusterStamp { level, id: Some(id) } = self.config.control.stamp() else { return false };
        if level <= self.state.level() {
            return false;
        }
        if self.master.as_ref().is_some_and(|master| master.proposals.is_empty()) {
            self.propose_own(Internal::RaiseLevel { level: level.0, id: id.0 }, io);
        }
        true
    }

    /// Refuses a request that needs a higher level than the cluster has.
    pub(crate) fn refuse_above_level(
        &mut self,
        conn: ConnId,
        head: Head,
        request: &MdsRequest,
        io: &mut dyn Io,
    ) -> bool {
        let (needed, level) = match request {
            MdsRequest::SetConfig { key, .. } => (config::level_of(key), self.state.level()),
            _ => (request.level(), self.state.level()),
        };
        if needed > level {
            let what = match request {
                MdsRequest::SetConfig { key, .. } => format!("the setting '{key}'"),
                _ => format!("the request '{}'", <&str>::from(request)),
            };
            self.refuse(conn, head, Status::NotSupported, needs_level(&what, needed, level), io);
        }
        needed > level
    }

    pub(crate) fn versions(&self) -> Versions {
        let master = self.master.as_ref().expect("only the master answers requests");
        let release = |conn: ConnId| self.net.agreed(conn).map(|agreed| agreed.release.clone());
        // A removed server applies the log until the quorum has let it go.
        let listed = self.state.mds_list().map(|(id, _)| id);
        let mds: BTreeSet<MdsId> = listed.chain(self.consensus.members().iter().map(|(id, _)| *id)).collect();
        let mds = mds.into_iter().map(|id| Program {
            role: ProgramRole::Mds,
            id: id.0,
            place: self.client_addr_of(id).map_or_else(|| "removed".into(), |addr| addr.to_string()),
            release: match id == self.me {
                true => Some(Release::of_this_program()),
                false => self.net.line(id).filter(|_| self.hears(id)).and_then(release),
            },
        });
        let cs = self.state.cs_list().filter(|(_, record)| !record.dropped).map(|(cs, record)| {
            let shards = self.all_shards_of(cs).unwrap_or_default().into_iter().map(release);
            let oldest = shards.min_by_key(|release| release.as_ref().map(|release| release.level));
            Program {
                role: ProgramRole::Cs,
                id: cs.0.into(),
                place: record.host.clone(),
                release: oldest.flatten(),
            }
        });
        let clients = self.state.clients().into_iter().map(|info| Program {
            role: ProgramRole::Client,
            id: info.client.0,
            place: format!("{}:{}", info.host, info.mount_point),
            release: master.sessions.conn_of(info.client).and_then(release),
        });
        Versions { stamp: self.state.stamp(), programs: mds.chain(cs).chain(clients).collect() }
    }

    /// The connections of a chunk server, if all its shards are registered.
    fn all_shards_of(&self, cs: CsId) -> Option<Vec<ConnId>> {
        let conns = self.master.as_ref()?.registry.conns_of(cs);
        let shards = usize::from(self.state.cs(cs)?.shards);
        (shards > 0 && conns.len() == shards).then_some(conns)
    }

    pub(crate) fn finalize(
        &mut self,
        conn: ConnId,
        head: Head,
        level: FeatureLevel,
        patience: Patience,
        io: &mut dyn Io,
    ) {
        match self.versions().obstacles(level).filter(|_| level > self.state.level()) {
            Some(_) if self.in_grace(io) && !patience.is_over(io.now()) => {
                self.await_servers(conn, head, MdsRequest::Finalize { level }, patience, io);
            }
            Some(why) => self.refuse(conn, head, Status::NotSupported, why, io),
            None if level < FeatureLevel::L2 => {
                self.refuse(
                    conn,
                    head,
                    Status::InvalidArgument,
                    "the feature level can only rise".into(),
                    io,
                );
            }
            None => {
                let random = u128::from(io.random()) << 64 | u128::from(io.random());
                let id = ClusterId::of_upgraded_cluster(random.to_le_bytes());
                let command =
                    Command::internal(io.wall_ms(), Internal::RaiseLevel { level: level.0, id: id.0 });
                self.mutate(conn, head, &command, io);
            }
        }
    }

    /// Why a chunk server that shows no identity is not the one that has this number here.
    pub(crate) fn why_foreign(&self, conn: ConnId, cs: CsId) -> Option<String> {
        let id = self.state.stamp().id?;
        let lacks_it = self.net.agreed(conn).is_some_and(|agreed| agreed.stamp.id.is_none());
        (lacks_it && !self.state.unstamped().contains(&cs)).then(|| {
            format!(
                "this directory lacks the cluster's identity, which CS#{cs} has recorded: it is of an earlier cluster \
                 of the same name, or a copy from before the upgrade. (Only for such a copy: add \"cluster_id\": \
                 \"{id}\" to its control.json)"
            )
        })
    }

    /// From the moment that all its shards have recorded the identity, a chunk server has to show it.
    pub(crate) fn note_stamped(&mut self, io: &mut dyn Io) {
        let has_recorded = |cs: &CsId| {
            self.all_shards_of(*cs).is_some_and(|conns| conns.iter().all(|conn| self.net.has_recorded(*conn)))
        };
        let cs: Vec<CsId> = self.state.unstamped().iter().copied().filter(has_recorded).collect();
        if !cs.is_empty() {
            self.propose_own(Internal::Stamped { cs }, io);
        }
    }
}

#[cfg(test)]
mod tests;
