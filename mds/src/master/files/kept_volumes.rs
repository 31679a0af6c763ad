//! Bounds what the trash keeps outside a directory's quota (docs/internals/trash.md). Without that, a tenant could fill the
//! cluster by deleting volumes, and so empty the trash of all others.
//!
//! Invariant: once a pass has ended, such entries take no more than each quota over them, apart from the oldest one. That
//! holds separately for the volumes from deleted snapshots, so that a script that deletes snapshots displaces no deleted disk.

use super::trash::purge_early;
use crate::server::Context;
use crate::state::{Quota, State};
use std::collections::{BTreeMap, BTreeSet};
use wire::FileId;
use wire::mds_api::{MAX_TRASH_BATCH, Severity};

const CHECKS_PER_STEP: usize = 1024;

/// A directory with a quota, and whether its entries from deleted snapshots are meant, or the others.
type Budget = (FileId, bool);

/// Passes over the trash, the earliest expiry first, whenever it has grown below a quota.
#[derive(Default)]
pub struct QuotaExpiry {
    /// [`crate::state::Quotas::kept_additions`] when the last pass began.
    additions: u64,
    /// Where the present pass goes on.
    next: Option<(u64, FileId)>,
    /// The budgets whose oldest remaining entry this pass has found. Their later ones fit.
    settled: BTreeSet<Budget>,
    /// The log index of the last deletion. The accounts are out of date until it is applied.
    awaited: u64,
}

impl QuotaExpiry {
    pub fn step(&mut self, cx: &mut Context<'_>) {
        if cx.state.applied() < self.awaited {
            return;
        }
        let files = self.search(cx.state);
        if !files.is_empty() {
            purge_early(files, "The trash of a directory exceeds its quota", Severity::Info, cx);
            self.awaited = cx.consensus.last_index();
        }
    }

    /// The next entries to delete.
    pub fn search(&mut self, state: &State) -> Vec<FileId> {
        let additions = state.quotas().kept_additions();
        if self.next.is_none() && std::mem::replace(&mut self.additions, additions) != additions {
            self.next = Some(Default::default());
            self.settled.clear();
        }
        let Some(first) = self.next.take() else { return Vec::new() };
        let mut files = Vec::new();
        let mut freed = BTreeMap::<Budget, u64>::new();
        for (checks, (expires_ms, file)) in state.namespace().trash().expiring_from(first).enumerate() {
            if checks == CHECKS_PER_STEP || files.len() == MAX_TRASH_BATCH {
                self.next = Some((expires_ms, file));
                break;
            }
            let Some(bytes) = state.quotas().kept_bytes_of(file) else { continue };
            let is_of_snapshot = state.quotas().is_kept_of_snapshot(file);
            let budget = |quota: &Quota| (quota.directory, is_of_snapshot);
            // The entry itself does not count, so a volume as large as its quota survives the deletion of its successor.
            let is_displaced = state.quotas_over(file).any(|quota| {
                let kept = if is_of_snapshot { quota.kept_of_snapshots_bytes } else { quota.kept_bytes };
                let gone = freed.get(&budget(&quota)).map_or(bytes, |freed| freed + bytes);
                !self.settled.contains(&budget(&quota)) && kept.saturating_sub(gone) > quota.quota_bytes
            });
            if is_displaced {
                state.quotas_over(file).for_each(|quota| *freed.entry(budget(&quota)).or_default() += bytes);
                files.push(file);
            } else {
                self.settled.extend(state.quotas_over(file).map(|quota| budget(&quota)));
            }
        }
        files
    }
}
