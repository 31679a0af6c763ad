//! Checks the tables against each other. Equal digests prove little, because all servers make the same mistakes.
//!
//! Each part rebuilds its indexes and sums, and follows its references in both directions.
//!
//! Invariant: no check trusts a table. It neither panics nor loops, whatever the rows are.

mod report;

pub(super) use report::{ID_WAS_GIVEN, ROW_HAS_CHUNK, ROW_HAS_FILE, Report, require};
pub use report::{Part, Violation};

use crate::state::State;
use crate::state::namespace::Inode;
use std::collections::BTreeSet;
use wire::FileId;

pub(in crate::state) fn verify_state(state: &State) -> Vec<Violation> {
    let State {
        applied: _,
        log_hash: _,
        namespace,
        chunks,
        leases,
        snapshots,
        cluster,
        recoveries,
        usages,
        audit,
        quotas,
        policy_index: _,
    } = state;
    let in_progress: BTreeSet<FileId> = snapshots.unnamed_in_progress().collect();
    let is_kept = |file, inode: &Inode| {
        let is_open = !inode.leases().is_empty() || !leases.holdings().holders(file).is_empty();
        is_open && !inode.is_named(file)
            || in_progress.contains(&file)
            || namespace.label_of_root(file).is_some()
    };
    let mut found = Report::of(Part::Namespace, |report| {
        super::namespace::verify(namespace, cluster.rules(), &is_kept, report)
    });
    found.extend(Report::of(Part::Chunks, |report| {
        super::chunks::verify(chunks, namespace, snapshots, cluster, report)
    }));
    found
        .extend(Report::of(Part::Leases, |report| super::leases::verify(leases, namespace, cluster, report)));
    found
        .extend(Report::of(Part::Snapshots, |report| super::snapshots::verify(snapshots, namespace, report)));
    found.extend(Report::of(Part::Cluster, |report| super::cluster::verify(cluster, report)));
    found.extend(Report::of(Part::Recovery, |report| {
        super::recovery::verify(recoveries, namespace, chunks, leases, report)
    }));
    found.extend(Report::of(Part::Usage, |report| usages.verify(report)));
    found.extend(Report::of(Part::Cluster, |report| audit.verify(report)));
    // The accounts are derived by walks up the tree, which must be sound for that.
    if found.is_empty() {
        found = Report::of(Part::Quotas, |report| quotas.verify(namespace, chunks, snapshots, report));
    }
    found
}
