//! File handles of `.snapshots`, of `.pstorage.info`, and of the directories below them.
//!
//! To open the handle of a directory that it has forgotten, the kernel looks up "..", and then lists that parent to find
//! the directory's name. So the next listing by that thread must have the name, although no other listing does.

use super::info;
use std::time::{Duration, Instant};
use wire::FileId;
use wire::mds_api::SNAPSHOTS_DIRECTORY;

/// Set in the id of a `.snapshots` (docs/internals/snapshots.md).
const SNAPSHOTS_BIT: u64 = 1 << 62;
/// A thread that has not opened the parent by then was killed.
const ABANDONED: Duration = Duration::from_secs(120);

/// The name of a directory that listings leave out. The handle of a listing that must find one is its node, so a
/// successor needs no record of it; other handles are smaller numbers.
pub fn unlisted_name(node: u64) -> Option<&'static str> {
    match info::is_info(node) {
        true => Some(info::NAME),
        false => (node & SNAPSHOTS_BIT != 0).then_some(SNAPSHOTS_DIRECTORY),
    }
}

#[derive(Default)]
pub struct Reconnects(Vec<Reconnect>);

struct Reconnect {
    pid: u32,
    parent: FileId,
    node: u64,
    since: Instant,
}

impl Reconnects {
    /// A thread is told the parent of `node`. Path walks never ask for that.
    pub fn parent_found(&mut self, pid: u32, node: u64, parent: FileId, now: Instant) {
        if unlisted_name(node).is_some() {
            self.0.retain(|reconnect| now < reconnect.since + ABANDONED);
            self.0.push(Reconnect { pid, parent, node, since: now });
        }
    }

    /// A thread opens a directory: the unlisted node that it is looking for, if any.
    pub fn take(&mut self, pid: u32, directory: FileId) -> Option<u64> {
        let at =
            self.0.iter().rposition(|reconnect| (reconnect.pid, reconnect.parent) == (pid, directory))?;
        Some(self.0.remove(at).node)
    }
}
