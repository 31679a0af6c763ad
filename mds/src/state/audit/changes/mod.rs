//! Says what a command is about to change, from the state before it.
//!
//! No match on a command has a wildcard, so a new one does not compile until it is described, or listed as none of the
//! audit log's business. No description holds a key, a secret, a digest or the text of a licence.
#![deny(clippy::wildcard_enum_match_arm)]

mod attachments;
mod attributes;
mod cluster;
mod names;
mod snapshots;

use super::Author;
use super::change::{CLONE, Change, Proof};
use crate::state::{Command, MirrorOp, Op, RightsOp, State, TenantOp};
use names::Names;
use wire::ClientId;
use wire::mds_api::{KeyStep, PosixChange};

/// Whether the master has to name the author of a command. The exceptions spare the frequent ones that cost.
#[allow(clippy::wildcard_enum_match_arm, reason = "an author too many costs only its bytes")]
pub fn may_be_recorded(command: &Command) -> bool {
    let Command::Client { client, op, .. } = command else { return true };
    match op {
        Op::Create { name, .. } => *client == ClientId(0) || names::is_disk_name(name),
        Op::SetAttr { change, .. } => change.size_bytes.is_some(),
        Op::Posix(change) => change.is_about_names(),
        Op::Rights(op) => !matches!(**op, RightsOp::OpenSession { .. }),
        op => !matches!(
            op,
            Op::OpenSession { .. }
                | Op::CloseSession
                | Op::Open { .. }
                | Op::Release { .. }
                | Op::Extend { .. }
                | Op::Allocate { .. }
                | Op::AllocateBeside { .. }
                | Op::Settle { .. }
                | Op::Delegate { .. }
                | Op::Share { .. }
                | Op::Locks(_)
                | Op::Owner(_)
                | Op::ReturnChunks { .. }
                | Op::Account(_)
        ),
    }
}

pub(in crate::state) fn changes_of(state: &State, command: &Command, author: &Author) -> Vec<Change> {
    let mut changes = match command {
        Command::Client { client, op, .. } => of_op(state, op, *client != ClientId(0), author),
        Command::Internal { op, .. } => cluster::internal(state, op),
    };
    changes.retain(|change| !change.is_staged());
    changes
}

fn of_op(state: &State, op: &Op, is_of_session: bool, author: &Author) -> Vec<Change> {
    let names = Names { state, is_of_session };
    let change = match op {
        Op::Create { parent, name, kind, .. } => names.create((*parent, name), *kind),
        Op::Unlink { parent, name, .. } => names.delete((*parent, name), Proof::Reply),
        Op::Rename { from_parent, from_name, to_parent, to_name, exchange, .. } => {
            return names.rename((*from_parent, from_name), (*to_parent, to_name), *exchange);
        }
        Op::Enter { directory, changes, .. } => return names.enter(*directory, changes),
        Op::Clone { file, parent, name } => names.copy(CLONE, *file, (*parent, name)),
        Op::SetAttr { file, change } => change.size_bytes.and_then(|to| names.resize(*file, to)),
        Op::Trash(op) => return names.trash(op),
        Op::Posix(change) => match &**change {
            PosixChange::Link { file, parent, name } => names.copy("link", *file, (*parent, name)),
            PosixChange::RenameWhiteout { from_parent, from_name, to_parent, to_name, .. } => {
                return names.rename((*from_parent, from_name), (*to_parent, to_name), false);
            }
            PosixChange::SetImmutable { file, is_immutable } => {
                attributes::immutable(state, *file, *is_immutable)
            }
            PosixChange::CreateUnnamed { .. }
            | PosixChange::SetFill { .. }
            | PosixChange::ShareChunks { .. } => None,
        },
        Op::Tenant(op) => match &**op {
            TenantOp::Clone { file, parent, name } => names.copy(CLONE, *file, (*parent, name)),
            TenantOp::Rename { from_parent, from_name, to_parent, to_name } => {
                return names.rename((*from_parent, from_name), (*to_parent, to_name), false);
            }
            TenantOp::SetProperty(set) => return attributes::property(state, set),
            TenantOp::ShareChunks(_) => None,
        },

        Op::SetXattr { file, name, value, .. } => {
            attributes::xattr(state, *file, name, Some(value), is_of_session)
        }
        Op::RemoveXattr { file, name } => attributes::xattr(state, *file, name, None, is_of_session),
        Op::SetPolicy { file, name, value, recursive } => {
            return attributes::policy(state, *file, name, value, *recursive);
        }
        Op::SetPolicyBelow { name, value, directories, after } => {
            attributes::policy_below(state, author, directories, after, name, value)
        }
        Op::SetProperty(set) => return attributes::property(state, set),
        Op::Rewrap(records) => attributes::rewrap(state, records),

        Op::Revoke { file } if state.namespace().leases_of_file(*file).is_empty() => None,
        Op::Revoke { file } => Some(Change::on(state, "revoke", *file)),
        Op::Attachment { file, change } => attachments::of_daemon(state, *file, change),

        Op::Frozen(op) => return snapshots::frozen(state, op),
        Op::Mirror(op) => match &**op {
            MirrorOp::Set { directory, expected, new, contents } => {
                return snapshots::mirror(state, *directory, [expected, new], *contents);
            }
            MirrorOp::Stage { .. } | MirrorOp::Discard { .. } | MirrorOp::Hold { .. } => None,
            MirrorOp::Keep { file, id, name, .. } => snapshots::kept(state, *file, **id, name),
            MirrorOp::SetConflict { .. } => None,
        },

        Op::NewCs { host, .. } => Some(Change::of_cluster("make-cs").becomes(host)),
        Op::AddMds { addr, .. } => Some(Change::of_cluster("add-mds").becomes(addr)),
        Op::RemoveMds { id } => Some(cluster::on_mds(state, "rm-mds", *id)),
        Op::SetConfig { key, value } => cluster::setting(state, key, value),
        Op::AddNode(new) => Some(Change::of_cluster("auth-node").named(&new.name)),
        Op::TakeOut { node } => cluster::take_out(state, *node),
        Op::SetPassword(_) => Some(Change::of_cluster("passwd")),
        Op::ChangeKey(step) => Some(Change::of_cluster("rotate-key").becomes(match step {
            KeyStep::Begin(_) => "started",
            KeyStep::Finish { .. } => "finished",
            KeyStep::Cancel => "cancelled",
        })),
        Op::LoadLicense { license, .. } => Some(cluster::license(state, license)),
        Op::Rights(op) => cluster::rights(state, op),
        Op::Admin(op) => return cluster::internal(state, op),

        // Sessions, leases and data.
        Op::OpenSession { .. }
        | Op::CloseSession
        | Op::Adopt { .. }
        | Op::Open { .. }
        | Op::Release { .. }
        | Op::Extend { .. }
        | Op::Allocate { .. }
        | Op::AllocateBeside { .. }
        | Op::ReturnChunks { .. }
        | Op::Settle { .. }
        | Op::Delegate { .. }
        | Op::Share { .. }
        | Op::Locks(_)
        | Op::Owner(_)
        | Op::Account(_) => None,
    };
    Vec::from_iter(change)
}
