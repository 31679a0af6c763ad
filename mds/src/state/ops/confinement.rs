//! Takes from a node what its rights no longer cover.
//!
//! Invariant: a confined node holds no valid lease on a file outside its subtree, and a read-only node no write lease. The
//! command that would make it so revokes the lease.

use super::Tables;
use super::locks::put_holding;
use crate::state::command::Op;
use crate::state::leases::Holder;
use wire::mds_api::{LeaseMode, MdsReply};
use wire::rights::{Rights, Roles};
use wire::{FileId, ROOT};

/// Keeps the invariant on leases after a command of a session.
pub(in crate::state) fn confine_leases(tables: &mut Tables, op: &Op, reply: &MdsReply) {
    if !tables.cluster.rights().limits_any_node() {
        return;
    }
    match (op, reply) {
        (
            Op::Rename { from_parent, from_name, to_parent, to_name, .. },
            MdsReply::Renamed { to: Some(_), .. },
        ) => {
            // After an exchange both names have moved.
            for (parent, name) in [(from_parent, from_name), (to_parent, to_name)] {
                let Ok(Some(moved)) = tables.namespace.entry(*parent, name) else { continue };
                revoke_out_of_reach(tables, (!tables.namespace.is_directory(moved)).then_some(moved));
            }
        }
        // The master has checked the request before a command that was ahead of it in the log.
        (_, MdsReply::Opened { attr, .. } | MdsReply::Created { attr, lease: Some(_), .. }) => {
            revoke_out_of_reach(tables, Some(attr.file));
        }
        (Op::Locks(op), _) => end_holdings_out_of_reach(tables, Some(op.file())),
        (Op::Delegate { directory, .. }, _) => revoke_out_of_reach(tables, Some(*directory)),
        _ => {}
    }
}

/// Keeps the invariant on leases after a file has gained or lost one of its names.
pub(super) fn confine_leases_of(tables: &mut Tables, file: FileId) {
    if tables.cluster.rights().limits_any_node() {
        revoke_out_of_reach(tables, Some(file));
    }
}

/// Revokes the leases that their holders' rights don't cover: on one file, or on all.
pub(super) fn revoke_out_of_reach(tables: &mut Tables, only: Option<FileId>) {
    end_holdings_out_of_reach(tables, only);
    let rights_in = |client| {
        tables
            .cluster
            .rights()
            .node_of_session(client)
            .map_or(Rights::ALL, |node| tables.cluster.rights().rights_of(node))
    };
    let files: Vec<FileId> = match only {
        Some(file) => vec![file],
        None => {
            let limited = tables.leases.session_ids().filter(|client| !rights_in(*client).is_admin());
            limited.flat_map(|client| tables.leases.leased_by(client)).collect()
        }
    };
    let mut lost = Vec::new();
    for file in files {
        let Some(inode) = tables.namespace.get(file) else { continue };
        for lease in inode.leases() {
            let rights = rights_in(lease.client);
            let is_nameless = inode.parent == FileId(0) && file != ROOT;
            let is_inside = rights.root == ROOT || is_nameless || tables.namespace.lies_in(file, rights.root);
            if !rights.has(Roles::CLIENT) || !is_inside || rights.read_only && lease.mode == LeaseMode::Write
            {
                lost.push((file, *lease));
            }
        }
    }
    tables.leases.begin_revoking(lost, tables.effects);
}

/// Ends the holdings of files that have left their nodes' subtrees, of one file or of all. Otherwise such a node would
/// see the file again once it is removed.
fn end_holdings_out_of_reach(tables: &mut Tables, only: Option<FileId>) {
    let mut ended = Vec::new();
    for (file, &Holder { client, .. }) in tables.leases.holdings().iter(only) {
        let root = tables
            .cluster
            .rights()
            .node_of_session(client)
            .map_or(ROOT, |node| tables.cluster.rights().rights_of(node).root);
        if root != ROOT
            && tables.namespace.inode(file).is_ok_and(|inode| inode.is_named(file))
            && !tables.namespace.lies_in(file, root)
        {
            ended.push((client, file));
        }
    }
    ended.into_iter().for_each(|(client, file)| put_holding(tables, client, file, None));
}
