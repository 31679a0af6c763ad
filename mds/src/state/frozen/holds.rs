//! Holds: a session that sends a snapshot keeps it from being deleted. The master decides which holds count
//! (`master/holds.rs`), so no entry's outcome depends on them.

use crate::state::State;
use crate::state::answer::{Refusal, refuse};
use wire::{ClientId, FileId, Status};

/// A property of a snapshot's root: the numbers of the sessions, with spaces between them. Some may have ended.
const HOLDS: &str = "holds";

impl State {
    /// The sessions that hold the snapshot with this root.
    pub fn holders_of_snapshot(&self, root: FileId) -> impl Iterator<Item = ClientId> {
        let numbers = self.own_property(root, HOLDS).unwrap_or_default().split(' ');
        numbers.filter_map(|n| n.parse().ok().map(ClientId)).filter(|client| self.session_exists(*client))
    }

    pub(super) fn set_hold(&mut self, client: ClientId, root: FileId, is_held: bool) -> Result<(), Refusal> {
        if self.snapshot_root_of(root) != Some(root) {
            return refuse(Status::NotFound, "the snapshot was deleted");
        }
        if !self.session_exists(client) {
            return refuse(Status::StaleHandle, format!("session {client} has ended"));
        }
        let others = self.holders_of_snapshot(root).filter(|holder| *holder != client);
        let all: Vec<String> = others.chain(is_held.then_some(client)).map(|c| c.0.to_string()).collect();
        self.put_property(root, HOLDS, Some(&*all.join(" ")).filter(|text| !text.is_empty()));
        Ok(())
    }
}
