//! The rules of [`Leases`], and those that tie sessions to files and nodes.

use super::Leases;
use super::holdings::Holder;
use crate::state::cluster::Cluster;
use crate::state::namespace::{LeaseRecord, Namespace};
use crate::state::verify::{ID_WAS_GIVEN, ROW_HAS_FILE, Report, require};
use std::collections::{BTreeMap, BTreeSet};
use wire::mds_api::LeaseMode;
use wire::{FileId, LeaseId};

pub(in crate::state) fn verify(
    leases: &Leases,
    namespace: &Namespace,
    cluster: &Cluster,
    report: &mut Report,
) {
    let files_of_leases = verify_leases(leases, namespace, report);
    for client in leases.session_ids() {
        require!(report, client.0 < leases.next_client, ID_WAS_GIVEN, "client {client}");
    }
    for (host, fence) in leases.fences.iter() {
        require!(report, fence.number < leases.next_lease, ID_WAS_GIVEN, "the fence of {host:?}");
        let is_kept_out = !fence.is_complete || leases.sessions_on(host).is_empty();
        require!(report, is_kept_out, "a fenced host has no session", "{host:?}");
    }
    for (lease, file) in &leases.revoking {
        require!(
            report,
            files_of_leases.get(lease) == Some(file),
            "a lease that is being revoked exists",
            "lease {lease} of file {file}"
        );
    }
    for lease in leases.locks.keys() {
        require!(report, files_of_leases.contains_key(lease), "a lock has its lease", "lease {lease}");
    }
    for (file, record) in &leases.owners {
        require!(
            report,
            namespace.inode(*file).is_ok(),
            ROW_HAS_FILE,
            "file {file} in the writer generations"
        );
        let is_given = record.first.0 <= record.current.0 && record.current.0 < leases.next_lease;
        require!(report, is_given, ID_WAS_GIVEN, "the writer generation of file {file}");
    }
    let has_session = "a client that ends leaves no row";
    for (file, Holder { client, .. }) in leases.holdings.iter(None) {
        require!(report, namespace.inode(file).is_ok(), ROW_HAS_FILE, "file {file} in the holdings");
        require!(report, leases.session_exists(*client), has_session, "client {client} holds file {file}");
    }
    for client in cluster.rights().sessions() {
        require!(report, leases.session_exists(client), has_session, "client {client} has a node");
    }
    leases.holdings.verify(report);
    leases.attachments.verify(namespace, report);
    leases.claimants.verify(namespace, report);
    leases.tool_answers.verify(report);
}

/// Returns the file of each lease.
fn verify_leases(leases: &Leases, namespace: &Namespace, report: &mut Report) -> BTreeMap<LeaseId, FileId> {
    let mut files = BTreeMap::new();
    let mut leased = BTreeSet::new();
    for (file, inode) in namespace.inodes_from(FileId(0)) {
        require!(report, inode.last_writer < leases.next_id(), ID_WAS_GIVEN, "the version of file {file}");
        for &LeaseRecord { id, client, mode, .. } in inode.leases() {
            let lease = format_args!("lease {id} of client {client} on file {file}");
            require!(report, id < leases.next_id(), ID_WAS_GIVEN, "{lease}");
            require!(report, files.insert(id, file).is_none(), "leases have different ids", "{lease}");
            require!(report, leased.insert((client, file)), "a session has one lease on a file", "{lease}");
            let is_allowed = mode == LeaseMode::Read || inode.leases().len() == 1;
            require!(report, is_allowed, "a file has one writer or many readers", "{lease}");
            require!(
                report,
                !namespace.is_being_reclaimed(file),
                "a file that is being deleted has no lease",
                "{lease}"
            );
        }
    }
    report.compare("a session lists the files on which it has a lease", leases.leased(), leased);
    files
}
