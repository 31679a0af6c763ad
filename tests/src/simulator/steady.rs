//! A cluster without load or faults, from which scenarios start.

use super::cluster::Cluster;
use client::Call;
use wire::FileId;
use wire::mds_api::LeaseMode;

/// Sets the cluster up and opens a file for writing, zeros from end to end; nobody else does anything.
pub(super) fn open_alone(cluster: &mut Cluster) -> Result<FileId, String> {
    cluster.set_up()?;
    let work = cluster.workload.as_mut().expect("set up");
    work.stop();
    let file = work.files[0];
    cluster.fillers = None;
    cluster.admin("open", |done| Call::Open { file, mode: LeaseMode::Write, done })?;
    Ok(file)
}
