//! Fences a host, and ends its fence (docs/internals/fencing.md).
//!
//! Invariants:
//! - from `Begin` on, no entry of the host's sessions changes anything, and the host gets no new session;
//! - the sessions keep other hosts from their files until `Complete`, or until their time is over.

use super::Tables;
use super::sessions::end_session;
use crate::state::answer::{Effect, Refusal, refuse};
use crate::state::leases::{Fence, Leases};
use crate::state::namespace::Namespace;
use rkyv::{Archive, Deserialize, Serialize};
use std::collections::BTreeSet;
use wire::mds_api::{ClientNote, FileKind, LeaseMode, Severity};
use wire::{FileId, LeaseId, Status};

#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub enum FenceOp {
    Begin {
        host: String,
        by: String,
    },
    /// No chunk server accepts writes under the leases of the fence with this number.
    Complete {
        host: String,
        number: u64,
    },
    End {
        host: String,
        by: String,
    },
}

pub(in crate::state) fn fence_op(tables: &mut Tables, now_ms: u64, op: &FenceOp) -> Result<(), Refusal> {
    let (FenceOp::Begin { host, .. } | FenceOp::Complete { host, .. } | FenceOp::End { host, .. }) = op;
    match (op, tables.leases.fences().of(host).cloned()) {
        (FenceOp::Begin { by, .. }, None) => {
            // Of two hosts that fence each other, one must survive.
            tables.leases.fences().check(by)?;
            let revoked = revoke_writes(tables.namespace, tables.leases, host, tables.effects);
            let number = tables.leases.take_id().0;
            let fence =
                Fence { number, since_ms: now_ms, by: by.clone(), leases: revoked, is_complete: false };
            tables.leases.fences_mut().set(host, fence);
        }
        (FenceOp::Complete { number, .. }, Some(fence)) if fence.number == *number && !fence.is_complete => {
            for client in tables.leases.sessions_on(host) {
                end_session(tables, client, true);
            }
            tables.cluster.log(
                now_ms,
                "MDS",
                Severity::Warn,
                format!("Host {host} was fenced by {}", fence.by),
                tables.effects,
            );
            tables.leases.fences_mut().set(host, Fence { is_complete: true, ..fence });
        }
        (FenceOp::End { .. }, Some(fence)) if !fence.is_complete => {
            return refuse(Status::Busy, format!("{host} is being fenced: try again"));
        }
        (FenceOp::End { by, .. }, Some(_)) => {
            tables.leases.fences_mut().remove(host);
            tables.cluster.log(
                now_ms,
                "MDS",
                Severity::Info,
                format!("Host {host} was unfenced by {by}"),
                tables.effects,
            );
        }
        // A repetition.
        _ => {}
    }
    Ok(())
}

/// Revokes the host's write leases. Returns all leases under which it may still send writes.
fn revoke_writes(
    namespace: &mut Namespace,
    leases: &mut Leases,
    host: &str,
    effects: &mut Vec<Effect>,
) -> Vec<LeaseId> {
    // The host's sessions may have expired already, and nothing records which of these leases were theirs.
    let mut revoked: BTreeSet<LeaseId> = leases.revoked().into_iter().collect();
    for client in leases.sessions_on(host) {
        effects.push(Effect::TellClient { client, note: ClientNote::HostFenced });
        for file in leases.leased_by(client).collect::<Vec<FileId>>() {
            if let [lease] = *namespace.leases_of_file(file)
                && lease.mode == LeaseMode::Write
                && namespace.inode(file).is_ok_and(|inode| inode.kind() == FileKind::File)
            {
                revoked.insert(lease.id);
                leases.begin_revoking([(file, lease)], effects);
                // That fences the host's guest. The target of its migration, where it may run already, keeps its claim.
                if leases.generations_of(file).is_some() {
                    leases.advance_generation(file);
                }
                // A client that is cut off until the fence has ended must not reclaim the lease, and repeat its writes.
                namespace.inode_mut(file).expect("the file exists").set_version(leases.take_id());
            }
        }
    }
    revoked.into_iter().collect()
}
