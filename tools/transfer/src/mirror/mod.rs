//! A directory that is kept copied to another cluster (docs/internals/transfer.md).
//!
//! | file | subject |
//! |---|---|
//! | `roles` | which side may be sent to which; what promotion and demotion change |
//! | `control` | promotion, demotion, the status and the end of a mirror |
//! | `round` | one snapshot, from its creation to its publication |
//! | `side` | a mirrored directory, and the mirror's own snapshots |
//! | `base`, `receipt` | the proof that both sides start from the same, and what a round notes for it |
//! | `transfer` | the files of a round, and those that are left out |
//! | `staged` | the tree that is being received, and how far it has got |
//! | `snapshots` | users' snapshots |
//! | `kept` | the earlier rounds and deleted snapshots that the copy keeps |
//! | `renames` | keeps renamed files out of the copy's trash |
//! | `limits` | copies quotas and I/O limits |
//! | `verify` | the comparison of both sides |

mod base;
mod control;
mod error;
mod kept;
mod limits;
mod receipt;
mod renames;
mod roles;
mod round;
mod side;
mod snapshots;
mod staged;
mod transfer;
mod verify;

pub use control::{SideState, SideStatus, demote, forget, promote, status};
pub use error::MirrorError;
pub use roles::RoleError;
pub use round::{Done, Job};
pub use side::OtherSide;
pub use verify::{Finding, Verified, verify};

use crate::Result;
use crate::site::{Site, about};
use admin::Access;
use std::path::Path;
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};
use wire::FileId;
use wire::mds_api::FileKind;

/// Stops a round when the channel's sender is dropped.
pub struct Stop(pub Receiver<()>);

impl Stop {
    /// Waits until then. True as soon as the mirror is to stop.
    pub fn comes_before(&self, time: Instant) -> bool {
        self.0.recv_timeout(time.saturating_duration_since(Instant::now())) != Err(RecvTimeoutError::Timeout)
    }
}

/// Runs the rounds of a job.
pub struct Runner<'a> {
    job: Job<'a>,
    clusters: [Access; 2],
    timeout: Duration,
    /// The sessions last from round to round: a new one would have to wait for the leases of the old one.
    sites: [Option<Site>; 2],
}

impl<'a> Runner<'a> {
    /// Requests wait for `timeout` during an outage. The first round connects.
    pub fn new(job: Job<'a>, source: Access, target: Access, timeout: Duration) -> Result<Runner<'a>> {
        if job.to_path == "/" {
            return Err(MirrorError::CopyIsRoot.into());
        }
        let is_nested =
            Path::new(&job.path).starts_with(&job.to_path) || Path::new(&job.to_path).starts_with(&job.path);
        if source == target && is_nested {
            return Err(MirrorError::IntoItself { path: job.path }.into());
        }
        Ok(Runner { job, clusters: [source, target], timeout, sites: [None, None] })
    }

    pub fn round(&mut self) -> Result<Done> {
        for (site, access) in self.sites.iter_mut().zip(&self.clusters).filter(|(site, _)| site.is_none()) {
            let connected = Site::connect(access, "mirror", self.timeout);
            *site = Some(connected.map_err(|error| error.in_cluster(&access.cluster))?);
        }
        let [Some(source), Some(target)] = &self.sites else { unreachable!("both are connected") };
        self.job.round(source, target)
    }
}

fn directory(site: &Site, path: &str) -> Result<FileId> {
    let attr = site.resolve(path).map_err(about(path))?;
    if attr.kind == FileKind::Directory {
        Ok(attr.file)
    } else {
        Err(admin::Error::NotDirectory { path: path.into() }.into())
    }
}
