//! Requests about the key records of files ([`wire::encryption`]).

use crate::master::cluster::access::Sender;
use crate::state::{Refusal, State, queries};
use wire::encryption::{KEY_XATTR, KeyRecord};
use wire::mds_api::{KeyRequest, MdsReply, MdsRequest, SnapshotRequest};
use wire::{ROOT, Status};

/// The checks that the state does not make itself.
pub fn check(request: &MdsRequest, sender: Sender, state: &State) -> Result<(), Refusal> {
    let (file, value) = match request {
        MdsRequest::SetXattr { file, name, value, .. } if name == KEY_XATTR => (*file, Some(value)),
        MdsRequest::RemoveXattr { file, name, .. } if name == KEY_XATTR => (*file, None),
        MdsRequest::Snapshot(request) => match **request {
            SnapshotRequest::Rollback { file, to, .. } => {
                return queries::check_rollback_keys(state, file, to);
            }
            _ => return Ok(()),
        },
        _ => return Ok(()),
    };
    let is_root_of_tenant = sender.subtree().is_some_and(|subtree| subtree.shown(file) == ROOT);
    let new_name = value.and_then(|value| KeyRecord::decode(value)).map(|record| record.name);
    match queries::key_of(state.namespace(), file) {
        Some((_, present)) if is_root_of_tenant && new_name.as_ref() != Some(&present.name) => {
            let detail =
                "permission denied: only an administrator can change the key of this directory".into();
            Err(Refusal { status: Status::Denied, detail })
        }
        _ => Ok(()),
    }
}

/// The answer to a request that changes nothing.
pub fn answer(request: &KeyRequest, sender: Sender, state: &State) -> MdsReply {
    match request {
        KeyRequest::Get { file } => match (state.attr(*file), queries::key_of(state.namespace(), *file)) {
            (Err(refusal), _) => refusal.into(),
            (_, Some((_, record))) => MdsReply::Xattr { value: record.encode() },
            (_, None) => Refusal { status: Status::NoAttribute, detail: "it is not encrypted".into() }.into(),
        },
        KeyRequest::Users { name, after, paths } => {
            let root = if let Sender::Node(caller) = sender { caller.rights.root } else { ROOT };
            let page = queries::key_users(state, (name.as_deref(), *after, *paths), root, |file| {
                sender.sees(state, file)
            });
            MdsReply::KeyUsers(Box::new(page))
        }
        KeyRequest::Rewrap(_) => unreachable!("it is a command"),
    }
}
