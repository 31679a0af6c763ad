//! The serving process of `pstorage-volumed`: all disks of a host on one client (docs/internals/volumed.md).
//!
//! | file | subject |
//! |---|---|
//! | [`process`] | the start, the takeover from a predecessor, and the end |
//! | [`control`] | the socket for `pstorage volume attach` and `detach` |
//! | [`store`] | the attachments on the host's disk |
//! | [`table`] | the attached disks, and the rules for adding and removing one |
//! | [`disk`] | one attachment: its socket and its thread |
//! | [`nbd`], [`ublk`] | the leases of these front ends; the crate `vhost` keeps its own |
//! | [`incoming`] | their disks on the target of a live migration |
//! | [`ublk_queues`] | the requests of a block device, and the commands that wait for them |
//! | [`quarantine`] | disks that have crashed the daemon |
//! | [`report`] | each disk's counters, for the master and for Prometheus |
//!
//! None of these is on the path of a request, except [`ublk_queues`].

pub mod control;
mod disk;
mod incoming;
mod nbd;
mod process;
mod quarantine;
mod report;
pub mod store;
mod table;
mod ublk;
mod ublk_queues;

pub use process::serve;

use std::fs::Metadata;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard};

pub const PROGRAM: &str = "pstorage-volumed";

pub fn default_dir(cluster: &str) -> PathBuf {
    Path::new("/var/lib/pstorage/volumed").join(cluster)
}

/// The daemon's name among the clients of its host. It outlasts a reboot, and has no blank.
fn program_name(dir: &Path, cluster: &str) -> String {
    let dir = dir.canonicalize().unwrap_or_else(|_| dir.into());
    if default_dir(cluster).canonicalize().is_ok_and(|default| default == dir) {
        return PROGRAM.into();
    }
    let dir = dir.to_string_lossy().replace(' ', "%20");
    let room = wire::mds_api::MAX_HOST_NAME_BYTES - PROGRAM.len() - 1;
    format!("{PROGRAM}:{}", &dir[dir.ceil_char_boundary(dir.len().saturating_sub(room))..])
}

/// Names the daemon of a directory among all on this host, by whatever path it was reached.
pub fn identity(dir: &Metadata) -> String {
    format!("volumed:{}:{}", dir.dev(), dir.ino())
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().expect("a panic ends the process")
}

/// Runs `work` on a thread that nobody waits for.
fn spawn(name: &str, work: impl FnOnce() + Send + 'static) -> crate::Outcome {
    let spawned = std::thread::Builder::new().name(name.into()).spawn(work);
    spawned.map(drop).map_err(|error| format!("starting a thread: {error}"))
}
