//! The rules of [`Recoveries`], and what a recovery demands of the other parts.

use super::Recoveries;
use crate::state::chunks::Chunks;
use crate::state::leases::Leases;
use crate::state::namespace::Namespace;
use crate::state::verify::{Report, require};

pub(in crate::state) fn verify(
    recoveries: &Recoveries,
    namespace: &Namespace,
    chunks: &Chunks,
    leases: &Leases,
    report: &mut Report,
) {
    let counted = recoveries.open().map_or(0, |open| open.waiting_chunks);
    let waiting = chunks.waiting_count();
    require!(
        report,
        counted == waiting,
        "a chunk has a replica in sync, or an open recovery counts it",
        "{waiting} chunks have none, and {counted} are counted"
    );
    report.compare(
        "unknown replicas are kept while a recovery is open",
        chunks.kept_below(),
        recoveries.first_new_chunk(),
    );
    let listed = recoveries.changed_files.len();
    require!(
        report,
        listed == 0 || recoveries.open.is_some(),
        "only an open recovery lists changed files",
        "{listed} files"
    );
    for (kind, next) in
        [("file", namespace.next_id().0), ("chunk", chunks.next_id().0), ("lease", leases.next_id().0)]
    {
        require!(
            report,
            !recoveries.predates(next),
            "new ids are above those from before a recovery",
            "{kind} {next}"
        );
    }
}
