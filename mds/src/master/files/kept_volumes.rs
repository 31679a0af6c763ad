//! Bounds what the trash keeps outside a directory's quota (docs/internals/trash.md). Without that, a tenant could fill the
//! cluster by deleting volumes, and so empty the trash of all others.
//!
//! Invariant: once a pass has ended, such entries take no more than each quota over them, apart from the oldest one.

use super::trash::propose;
use crate::server::Context;
use crate::state::{State, TrashOp, queries};
use shards::numbers::ByNumber;
use shards::plural;
use std::collections::BTreeSet;
use wire::FileId;
use wire::mds_api::{MAX_TRASH_BATCH, Severity};

const CHECKS_PER_STEP: usize = 1024;

/// Passes over the trash, the earliest expiry first, whenever it has grown below a quota.
#[derive(Default)]
pub struct QuotaExpiry {
    /// [`crate::state::Quotas::kept_additions`] when the last pass began.
    additions: u64,
    /// Where the present pass goes on.
    next: Option<(u64, FileId)>,
    /// The directories whose oldest remaining entry this pass has found. Their later ones fit.
    settled: BTreeSet<FileId>,
    /// The log index of the last deletion. The accounts are out of date until it is applied.
    awaited: u64,
}

impl QuotaExpiry {
    pub fn step(&mut self, cx: &mut Context<'_>) {
        if cx.state.applied() < self.awaited {
            return;
        }
        let files = self.search(cx.state);
        if let Some(first) = files.first() {
            let path = queries::path_in_trash(cx.state, *first).unwrap_or_default();
            let count = plural(files.len(), "file");
            let message =
                format!("The trash of a directory exceeds its quota: deleting {count} early, first {path}");
            cx.log_event("MDS", Severity::Info, message);
            propose(TrashOp::Purge(files), cx);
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
        let mut freed = ByNumber::<FileId, u64>::default();
        for (checks, (expires_ms, file)) in state.namespace().trash().expiring_from(first).enumerate() {
            if checks == CHECKS_PER_STEP || files.len() == MAX_TRASH_BATCH {
                self.next = Some((expires_ms, file));
                break;
            }
            let Some(bytes) = state.quotas().kept_bytes_of(file) else { continue };
            // The entry itself does not count, so a volume as large as its quota survives the deletion of its successor.
            let is_displaced = state.quotas_over(file).any(|quota| {
                let gone = freed.get(&quota.directory).map_or(bytes, |freed| freed + bytes);
                !self.settled.contains(&quota.directory)
                    && quota.kept_bytes.saturating_sub(gone) > quota.quota_bytes
            });
            if is_displaced {
                state.quotas_over(file).for_each(|quota| *freed.entry(quota.directory).or_default() += bytes);
                files.push(file);
            } else {
                self.settled.extend(state.quotas_over(file).map(|quota| quota.directory));
            }
        }
        files
    }
}
