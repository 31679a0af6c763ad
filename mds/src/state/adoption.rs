//! A new process continues the session of one that has exited (docs/internals/takeover.md).
//!
//! Invariants:
//! - a file that the new process keeps is never without the session's lease, so no other host can write in between;
//! - no write lease of the old process is used again: chunk servers refuse the writes that are still on their way.

use super::State;
use super::answer::{Effect, Refusal, refuse};
use super::data::LeaseRecord;
use shards::sabotage::{Sabotage, on};
use wire::mds_api::{LeaseMode, MdsReply};
use wire::{ClientId, FileId, Status};

impl State {
    /// Ends the session's leases on all files but those to `keep`. Their write leases are settled, so that the next
    /// `Open` replaces each with a larger one.
    pub(super) fn adopt(
        &mut self,
        client: ClientId,
        keep: &[FileId],
        effects: &mut Vec<Effect>,
    ) -> Result<MdsReply, Refusal> {
        let Some(mut unwanted) = self.data.sessions.get(&client).map(|session| session.files.clone()) else {
            return refuse(Status::StaleHandle, format!("session {client} has ended"));
        };
        let all: Vec<FileId> = unwanted.iter().copied().collect();
        keep.iter().for_each(|file| _ = unwanted.remove(file));
        let mut fenced = Vec::new();
        for file in all {
            let own = self.leases_of_file(file).iter().find(|lease| lease.client == client).copied();
            let Some(LeaseRecord { id, mode, .. }) = own else { continue };
            let is_fenced = mode == LeaseMode::Write && !on(Sabotage::PredecessorIsNotFenced);
            if is_fenced {
                // Under no session: the new process must not take this for the loss of its file.
                fenced.push((id, ClientId(0)));
            }
            if unwanted.contains(&file) {
                self.release(client, file, id, effects);
            } else if is_fenced {
                self.inode_mut(file)?.change_extras(|extras| {
                    extras
                        .leases
                        .iter_mut()
                        .filter(|lease| lease.id == id)
                        .for_each(|lease| lease.settled = true);
                });
            }
        }
        self.note_revoked(fenced, effects);
        Ok(MdsReply::Done)
    }
}
