//! Deletes the snapshots that a mirror's copy keeps for undoing its rounds (docs/internals/transfer.md): when their time is
//! over, or earlier if their space is needed.

use super::freezes::propose;
use super::holds::holders;
use crate::master::clients::sessions::Sessions;
use crate::server::Context;
use crate::state::queries::{self, KeptKey, KeptSnapshot};
use crate::state::{ChunkView, FrozenOp, Quota, State};
use wire::mds_api::Severity;
use wire::{ChunkId, CsId, FileId};

/// No further deletion begins while so many are in progress.
const DELETED_AT_ONCE: usize = 16;
/// One step looks at so many snapshots, or at so many files and chunks.
const SNAPSHOTS_PER_STEP: usize = 256;
const CHECKS_PER_STEP: usize = 4096;
/// A quota is tight when less than this part of it is free, or less than a chunk.
const TIGHT_PARTS: u64 = 10;

#[derive(Default)]
pub struct KeptSnapshots {
    /// Where the search for those under a tight quota goes on.
    next: KeptKey,
    /// The log index of the last deletion.
    proposed: u64,
}

impl KeptSnapshots {
    pub fn tick(&mut self, sessions: &Sessions, cx: &mut Context<'_>) {
        let state = cx.state;
        if self.proposed > state.applied() {
            return;
        }
        let (mut room, earliest_ms) = (room_for_deletions(state), cx.earliest_ms());
        let due = queries::kept_snapshots(state, KeptKey::default()).take(SNAPSHOTS_PER_STEP);
        for kept in due.take_while(|kept| kept.until_ms <= earliest_ms) {
            if room > 0 && cx.is_over(kept.since_ms, kept.until_ms) && is_free(&kept, sessions, state) {
                room -= 1;
                self.proposed = delete(&kept, cx).unwrap_or(self.proposed);
            }
        }
        // The quotas show the space of a deletion only when it has ended.
        if room == DELETED_AT_ONCE && state.quotas().is_any_set() {
            self.relieve_quotas(sessions, cx);
        }
    }

    /// Deletes one snapshot under each tight quota. Only a tenant's snapshots count towards quotas.
    fn relieve_quotas(&mut self, sessions: &Sessions, cx: &mut Context<'_>) {
        let (state, mut relieved) = (cx.state, Vec::new());
        let first = std::mem::take(&mut self.next);
        for (seen, kept) in queries::kept_snapshots(state, first).enumerate() {
            if seen == SNAPSHOTS_PER_STEP || relieved.len() == DELETED_AT_ONCE {
                self.next = if relieved.is_empty() { kept.key() } else { first };
                return;
            }
            if !state.snapshots().is_tenants_snapshot(kept.taken.root) || !is_free(&kept, sessions, state) {
                continue;
            }
            let chunk_bytes = state.attr(kept.owner).map_or(0, |attr| attr.chunk_bytes.into());
            let is_tight = |quota: &Quota| {
                let margin_bytes = (quota.quota_bytes / TIGHT_PARTS).max(chunk_bytes);
                quota.used_bytes > quota.live_bytes
                    && quota.quota_bytes.saturating_sub(quota.used_bytes) < margin_bytes
            };
            if let Some(quota) = state.quotas_over(kept.owner).find(is_tight)
                && !relieved.contains(&quota.directory)
            {
                relieved.push(quota.directory);
                self.proposed = delete_early(&kept, "A quota", cx).unwrap_or(self.proposed);
            }
        }
    }
}

/// The search for kept snapshots whose deletion helps a full chunk server.
#[derive(Default)]
pub struct SpaceSearch {
    /// The snapshot, its file and that file's chunk at which the search goes on.
    next: Option<(KeptKey, FileId, u32)>,
}

impl SpaceSearch {
    pub fn is_under_way(&self) -> bool {
        self.next.is_some()
    }

    /// Deletes the first such snapshot of a few owners, and returns a replica that they held. `full_server_of` says where a
    /// chunk's space is needed.
    pub fn step(
        &mut self,
        mut full_server_of: impl FnMut(&ChunkView) -> Option<CsId>,
        sessions: &Sessions,
        cx: &mut Context<'_>,
    ) -> Option<(CsId, ChunkId)> {
        let state = cx.state;
        let (first, first_file, first_index) = self.next.take().unwrap_or_default();
        let (mut owners, mut checks, mut freed) = (Vec::new(), 0, None);
        'search: for kept in queries::kept_snapshots(state, first) {
            checks += 1;
            let is_resumed = kept.key() == first;
            let is_candidate = !owners.contains(&kept.owner) && is_free(&kept, sessions, state);
            let start = if is_resumed { first_file } else { kept.taken.root };
            'files: for file in (start.0..=kept.taken.last.0).map(FileId) {
                let mut index = if is_resumed && file == first_file { first_index } else { 0 };
                let is_own = is_candidate && state.snapshots().is_frozen(file);
                let mut chunks = is_own.then(|| state.chunks_of(file, index)).into_iter().flatten();
                loop {
                    if checks >= CHECKS_PER_STEP || owners.len() == DELETED_AT_ONCE {
                        // After a deletion the search begins anew, with the oldest.
                        self.next = freed.is_none().then_some((kept.key(), file, index));
                        break 'search;
                    }
                    if !is_candidate {
                        break 'files;
                    }
                    checks += 1;
                    let Some(view) = chunks.next() else { break };
                    index = view.index + 1;
                    let is_expendable = |file| {
                        checks += 1;
                        state.namespace().trash().contains(file) || queries::is_in_kept_snapshot(state, file)
                    };
                    if let Some(cs) = full_server_of(&view)
                        && state.chunks().each_file_of(view.chunk).all(is_expendable)
                    {
                        delete_early(&kept, "The cluster", cx);
                        owners.push(kept.owner);
                        freed = Some((cs, view.chunk));
                        break 'files;
                    }
                }
            }
        }
        freed
    }
}

fn room_for_deletions(state: &State) -> usize {
    DELETED_AT_ONCE.saturating_sub(state.snapshots().doomed_count())
}

/// One that is being sent stays.
fn is_free(kept: &KeptSnapshot, sessions: &Sessions, state: &State) -> bool {
    holders(kept.taken.root, sessions, state).next().is_none()
}

fn delete(kept: &KeptSnapshot, cx: &mut Context<'_>) -> Option<u64> {
    propose(FrozenOp::Delete { file: kept.owner, id: kept.taken.id }, cx)
}

fn delete_early(kept: &KeptSnapshot, what: &str, cx: &mut Context<'_>) -> Option<u64> {
    let (name, path) = (&kept.taken.name, cx.state.path_of(kept.owner));
    cx.log_event(
        "MDS",
        Severity::Warn,
        format!("{what} is nearly full: deleting snapshot '{name}' of {path} early"),
    );
    delete(kept, cx)
}
