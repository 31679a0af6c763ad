//! The cluster's feature level and identity in this server's directory. [`crate::master::cluster::upgrade`] raises it.
//!
//! Invariant: a server shows cluster info to its peers only if it is committed, or was given to its directory when that was
//! created or migrated.

use super::Server;
use shards::{Io, OpId, Timestamp};
use std::time::Duration;
use wire::ClusterInfo;

pub(super) const CONTROL_OP: OpId = OpId(0x04 << 56 | 2);
/// Pause after the control file could not be written.
const RECORD_RETRY: Duration = Duration::from_secs(5);

/// Keeps the cluster info in `control.json` equal to the state's. A program that is too old for it then refuses the directory
/// before it reads anything else.
pub(super) struct Recorder {
    recorded: ClusterInfo,
    writing: Option<ClusterInfo>,
    not_before: Timestamp,
}

impl Recorder {
    pub fn new(recorded: ClusterInfo) -> Recorder {
        Recorder { recorded, writing: None, not_before: Timestamp(0) }
    }

    /// Whether the file is to be written with this cluster info now.
    fn begins(&mut self, cluster_info: ClusterInfo, now: Timestamp) -> bool {
        let is_due = cluster_info != self.recorded && self.writing.is_none() && now >= self.not_before;
        if is_due {
            self.writing = Some(cluster_info);
        }
        is_due
    }

    pub fn ended(&mut self, result: std::io::Result<()>, now: Timestamp) {
        let cluster_info = self.writing.take().expect("only a write that was begun ends");
        match result {
            Ok(()) => self.recorded = cluster_info,
            Err(error) => {
                tracing::error!(%error, "control.json not written: it does not show the feature level yet");
                self.not_before = now.after(RECORD_RETRY);
            }
        }
    }
}

impl Server {
    /// The directory's cluster info is ahead of the state's in a new or migrated cluster, and while the log is applied
    /// after a start.
    pub(super) fn cluster_info(&self) -> ClusterInfo {
        self.config
            .control
            .cluster_info()
            .merge(self.state.cluster_info())
            .unwrap_or(self.config.control.cluster_info())
    }

    /// Records a new cluster info in the directory. Fails if the state is of another cluster than the directory.
    pub(super) fn watch_cluster_info(&mut self, io: &mut dyn Io) -> Result<(), String> {
        let (ours, state) = (self.config.control.cluster_info(), self.state.cluster_info());
        let Some(cluster_info) = ours.merge(state).filter(|_| !state.is_superseded_by(ours)) else {
            return Err(format!(
                "control.json names the cluster identity {}, but the log and snapshots here are of cluster {}: the \
                 files of two servers were mixed. Put back those of this server, or replace it (add-mds, rm-mds)",
                ours.id.map_or_else(String::new, String::from),
                state.id.map_or_else(String::new, String::from),
            ));
        };
        cluster_info
            .check()
            .map_err(|why| format!("the cluster is at {why}: start a newer pstorage-mdsd"))?;
        if self.recorder.begins(cluster_info, io.now()) {
            let control = self.config.control.clone().with_cluster_info(cluster_info);
            match (self.config.control_text)(&control) {
                Ok(text) => io.put_blob(shards::control::FILE, text.into_bytes(), CONTROL_OP),
                Err(why) => self.recorder.ended(Err(std::io::Error::other(why)), io.now()),
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
