//! Keeps the exports of each `pstorage-volumed` equal to the disks that it has attached for writing. The master does that,
//! because a daemon also detaches disks while the cluster is down.

use crate::server::Context;
use crate::state::{Internal, State, queries};
use std::collections::{BTreeMap, BTreeSet};
use wire::mds_api::{Export, MAX_EXPORTS, MAX_HOST_NAME_BYTES};
use wire::{ClientId, FileId};

/// A daemon's host and the name of its program.
type Name = (String, String);

#[derive(Default)]
pub struct DaemonExports {
    /// The last report of each session.
    reported: BTreeMap<ClientId, BTreeSet<FileId>>,
    /// Sessions whose exports may differ from their reports.
    changed: BTreeSet<ClientId>,
}

impl DaemonExports {
    pub fn report(&mut self, client: ClientId, files: BTreeSet<FileId>) {
        if self.reported.get(&client) != Some(&files) {
            self.reported.insert(client, files);
            self.changed.insert(client);
        }
    }

    /// Records the exports of the daemons that have reported a change.
    pub fn tick(&mut self, cx: &mut Context<'_>) {
        let state = cx.state;
        self.reported.retain(|client, _| state.leases().session_exists(*client));
        let changed = std::mem::take(&mut self.changed);
        if changed.is_empty() {
            return;
        }
        // Of two sessions with one name, the later one is the daemon's.
        let sessions =
            state.leases().clients().into_iter().filter(|info| self.reported.contains_key(&info.client));
        let daemons: BTreeMap<Name, ClientId> =
            sessions.map(|info| ((info.host, info.mount_point), info.client)).collect();
        for (name, client) in daemons.into_iter().filter(|(_, client)| changed.contains(client)) {
            let export = Export { host: name.0, program: name.1, has_failover: false };
            let has: BTreeSet<FileId> = queries::exported_by(state, &export).into_iter().collect();
            let wants = &self.reported[&client];
            let started: Vec<FileId> =
                wants.difference(&has).copied().filter(|file| has_room(*file, state)).collect();
            let stopped: Vec<FileId> = has.difference(wants).copied().collect();
            if is_well_named(&export) && started.len() + stopped.len() > 0 {
                cx.propose_own(Internal::SetExports { export: Box::new(export), started, stopped });
                // Looked at again, because the entry may be lost.
                self.changed.insert(client);
            }
        }
    }
}

fn has_room(file: FileId, state: &State) -> bool {
    queries::is_live_file(state.namespace(), file) && queries::exports_of(state, file).count() < MAX_EXPORTS
}

pub(super) fn is_well_named(export: &Export) -> bool {
    let is_name = |name: &str| (1..=MAX_HOST_NAME_BYTES).contains(&name.len());
    is_name(&export.host) && is_name(&export.program) && !export.program.contains(' ')
}
