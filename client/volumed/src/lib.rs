//! Serves disks to guests: all those of a host in `pstorage-volumed`, or one in a command (docs/internals/volumed.md).
//!
//! | file | subject |
//! |---|---|
//! | [`program`] | the daemon's command line and supervisor |
//! | [`process`] | the start, the takeover from a predecessor, and the end |
//! | [`kept`] | the files and connections that outlast a process |
//! | [`control`] | the socket for `pstorage volume attach` and `detach` |
//! | [`store`], [`records`] | the attachments on the host's disk, and in the metadata |
//! | [`table`] | the attached disks, and the rules for adding and removing one |
//! | [`disk`] | one attachment: its socket and its thread |
//! | [`single`] | the one disk of a command |
//! | [`frontend`], [`sockets`], [`ublk`] | the front ends; [`client::owner`] keeps their disks |
//! | [`listener`], [`guests`], [`guest_file`] | a socket, and which of its processes are the guest |
//! | [`ublk_queues`] | the requests of a block device, and the commands that wait for them |
//! | [`quarantine`] | disks that have crashed the daemon |
//! | [`taken_over`] | the sockets of disks that other hosts have now |
//! | [`troubles`] | guests that have lost their disks or wait for them |
//! | [`report`] | each disk's counters, for the master and for Prometheus |
//!
//! None of these is on the path of a request, except [`ublk_queues`].

pub mod control;
mod disk;
mod error;
mod frontend;
pub mod guest_file;
mod guests;
mod kept;
mod listener;
mod process;
pub mod program;
mod quarantine;
mod records;
mod report;
pub mod single;
mod sockets;
pub mod store;
mod table;
mod taken_over;
mod troubles;
mod ublk;
mod ublk_queues;

pub use error::{Error, Result};
pub use ublk::link_of as device_link;

use std::fs::Metadata;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard};

pub const PROGRAM: &str = "pstorage-volumed";

pub fn default_dir(cluster: &str) -> PathBuf {
    Path::new("/var/lib/pstorage/volumed").join(cluster)
}

/// The daemon's name among the clients of its host. It outlasts a reboot, and has no blank.
pub fn program_name(dir: &Path, cluster: &str) -> String {
    let dir = dir.canonicalize().unwrap_or_else(|_| dir.into());
    if default_dir(cluster).canonicalize().is_ok_and(|default| default == dir) {
        return PROGRAM.into();
    }
    let dir = dir.to_string_lossy().replace(' ', "%20");
    let room = wire::mds_api::MAX_HOST_NAME_BYTES - PROGRAM.len() - 1;
    format!("{PROGRAM}:{}", &dir[dir.ceil_char_boundary(dir.len().saturating_sub(room))..])
}

/// Names the daemon of a directory among all on this host, by whatever path it was reached.
fn identity(dir: &Metadata) -> String {
    format!("volumed:{}:{}", dir.dev(), dir.ino())
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().expect("a panic ends the process")
}

/// Runs `work` on a thread that nobody waits for.
fn spawn(name: &str, work: impl FnOnce() + Send + 'static) -> Result {
    let spawned = std::thread::Builder::new().name(name.into()).spawn(work);
    Ok(spawned.map(drop)?)
}
