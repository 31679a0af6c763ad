//! The Kubernetes CSI driver. docs/internals/platforms.md explains its design.
//!
//! The driver keeps nothing in memory: each call looks at the cluster and the kernel, and does what is still missing. So
//! a call that was killed at any point can be repeated.

mod catalog;
mod cluster;
mod controller;
pub mod driver;
mod filesystem;
pub mod grpc;
mod keys;
mod loops;
pub mod messages;
mod mounts;
mod node;
mod ownership;
mod request;
mod staged;
pub mod sweep;
mod tool;
mod ublk;
pub mod watchdog;

use std::fmt::Display;
use std::path::Path;
use tonic::Status;

/// Errors are what the orchestrator gets: a code of the specification, and a sentence for the administrator.
pub type Outcome<T = ()> = Result<T, Status>;

/// Turns the error of a system call on `path` into a status.
fn at<E: Into<std::io::Error>>(path: &Path) -> impl Fn(E) -> Status {
    move |error| {
        let error = error.into();
        let message = format!("{}: {error}", path.display());
        match error.kind() {
            std::io::ErrorKind::StorageFull | std::io::ErrorKind::QuotaExceeded => {
                Status::resource_exhausted(message)
            }
            _ if error.raw_os_error() == Some(rustix::io::Errno::NOKEY.raw_os_error()) => {
                Status::failed_precondition(format!(
                    "{message}: its key is neither in the secret nor on this node"
                ))
            }
            _ => Status::internal(message),
        }
    }
}

fn internal(error: impl Display) -> Status {
    Status::internal(error.to_string())
}

fn none_if_missing<T>(result: std::io::Result<T>, path: &Path) -> Outcome<Option<T>> {
    match result {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
        other => other.map(Some).map_err(at(path)),
    }
}

/// In order. A missing directory has none.
fn names_in(dir: &Path) -> Outcome<Vec<String>> {
    let mut names = Vec::new();
    for entry in none_if_missing(std::fs::read_dir(dir), dir)?.into_iter().flatten() {
        names.extend(entry.map_err(at(dir))?.file_name().into_string());
    }
    names.sort();
    Ok(names)
}
