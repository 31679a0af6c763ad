//! Why a mirror refuses a round or a command.

use client::ClientError;
use shards::text::Civil;

const KEPT: &str = "The copy is kept. Promote it and mirror in the other direction, or 'mirror demote --discard' there \
                    allows its contents to be replaced";

/// `from`, `to` and `place` are `CLUSTER:PATH`.
#[derive(Debug, thiserror::Error)]
pub enum MirrorError {
    #[error("the root can't be made read-only, nor be mirrored into: mirror a directory below it")]
    ReadOnlyRoot,
    #[error("the copy can't be the root of its cluster: specify a --to-path")]
    CopyIsRoot,
    #[error("{path} can't be mirrored into itself: specify another cluster with --to")]
    IntoItself { path: String },

    #[error("{from} went back in time: it does not know the snapshot of {} UTC that {to} holds. {KEPT}", time_text(*.created_ms))]
    WentBack { from: String, to: String, created_ms: u64 },
    #[error("{from} and {to} do not hold the same in snapshot '{snapshot}': {difference}. {KEPT}")]
    Diverged { from: String, to: String, snapshot: String, difference: String },
    #[error("{from}: snapshot '{snapshot}' was deleted, or a cluster was recovered, during the round")]
    SourceChanged { from: String, snapshot: String },
    #[error("{to}: its mirror's state has just been changed by another command")]
    StateChanged { to: String },
    #[error("{to}: the last round can't be resumed")]
    NotResumable { to: String },

    #[error("{place}: keeping its snapshot '{snapshot}': {source}")]
    SnapshotNotKept { place: String, snapshot: String, source: ClientError },
    #[error("{to} has too many snapshots")]
    TooManySnapshots { to: String },
    /// A user's snapshot has a file that the round has left out.
    #[error("it waits for '{path}'")]
    SnapshotWaits { path: String },
    #[error("it was deleted")]
    SnapshotDeleted,
    #[error("{to} is no copy any more")]
    NoLongerCopy { to: String },

    #[error("{place} still runs and is writable: demote it first. With --force, both sides are writable")]
    OtherSideIsWritable { place: String },
    #[error(
        "this host can't ask {place} whether it is still writable: {reason}. Promote on the host of 'mirror run', or specify \
         --to-etc, or use --force if that side is lost or demoted"
    )]
    OtherSideUnknown { place: String, reason: String },

    #[error("{path} has no other side yet")]
    NoPeer { path: String },
    #[error("{reason}")]
    PeerName { reason: String },
    #[error("{path} can't be compared with itself: specify the other side with --to or --to-etc")]
    ComparedWithItself { path: String },
    #[error("{from} and {to} have no snapshot in common")]
    NothingInCommon { from: String, to: String },
}

fn time_text(unix_ms: u64) -> String {
    let Civil { year, month, day, hour, minute, second } = Civil::from_unix_s(unix_ms / 1000);
    format!("{year}-{month:02}-{day:02} {hour:02}:{minute:02}:{second:02}")
}
