//! Writer generations, and reservations for a handover (docs/internals/ownership.md).
//!
//! Only files whose users have asked for a generation have a record. Generations are drawn from the counter of leases,
//! so removing a record advances the file's generation: no later one has the same number.
//!
//! Invariants:
//! - a record outlasts a new write lease only if that renews the writer's lease, or goes to the session that has
//!   reserved the file. Every other write lease, a rollback and a revocation remove it;
//! - while a session that exists has reserved a file, no other gets its write lease, and it is not rolled back.

use super::leases::release;
use crate::state::answer::{Effect, Refusal, refuse};
use crate::state::chunks::Chunks;
use crate::state::cluster::Cluster;
use crate::state::format::stored;
use crate::state::format::stored::As;
use crate::state::leases::Leases;
use crate::state::namespace::Namespace;
use crate::state::queries::{check_claim, ownership};
use crate::state::recovery::Recoveries;
use crate::state::snapshots::Snapshots;
use rkyv::{Archive, Deserialize, Serialize};
use shards::sabotage::{Sabotage, on};
use wire::mds_api::{LeaseMode, MdsReply, OwnerAction, OwnerClaim};
use wire::{ClientId, FileId, Status};

#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub struct OwnerOp {
    pub file: FileId,
    #[rkyv(with = As<stored::OwnerAction>)]
    pub action: OwnerAction,
}

pub(in crate::state) fn owner_op(
    namespace: &mut Namespace,
    chunks: &mut Chunks,
    leases: &mut Leases,
    snapshots: &mut Snapshots,
    cluster: &Cluster,
    recoveries: &Recoveries,
    client: ClientId,
    &OwnerOp { file, action }: &OwnerOp,
    effects: &mut Vec<Effect>,
) -> Result<MdsReply, Refusal> {
    leases.check_session(client)?;
    ownership(namespace, leases, recoveries, file)?;
    match action {
        OwnerAction::Get => {}
        OwnerAction::Join => _ = leases.begin_generation(file),
        OwnerAction::Take(claim) => take_file(
            namespace, chunks, leases, snapshots, cluster, recoveries, client, file, claim, effects,
        )?,
        OwnerAction::Confirm { .. } | OwnerAction::Offer if !leases.writes(namespace, client, file) => {
            return refuse(Status::LeaseLost, format!("the write lease of file {file}"));
        }
        OwnerAction::Confirm { advance } => {
            leases.set_reservation(file, None);
            if advance && !on(Sabotage::HandoverKeepsGeneration) {
                leases.advance_generation(file);
            }
        }
        OwnerAction::Offer => leases.set_reservation(file, Some(client)),
        OwnerAction::Withdraw if leases.reserved_by(file) == Some(client) => {
            leases.set_reservation(file, None);
            effects.push(Effect::GivenBack { file });
        }
        OwnerAction::Withdraw => {}
    }
    ownership(namespace, leases, recoveries, file).map(MdsReply::Ownership)
}

fn take_file(
    namespace: &mut Namespace,
    chunks: &mut Chunks,
    leases: &mut Leases,
    snapshots: &mut Snapshots,
    cluster: &Cluster,
    recoveries: &Recoveries,
    client: ClientId,
    file: FileId,
    claim: OwnerClaim,
    effects: &mut Vec<Effect>,
) -> Result<(), Refusal> {
    check_claim(namespace, leases, recoveries, client, file, claim)?;
    let writer = namespace.leases_of_file(file).iter().find(|lease| lease.excludes(client, LeaseMode::Read));
    match (writer.copied(), claim) {
        (None, _) => {}
        (Some(lease), OwnerClaim::Restarted(_)) => {
            release(namespace, chunks, leases, snapshots, cluster, lease.client, file, lease.id, effects);
            leases.note_revoked(vec![(lease.id, lease.client)], effects);
        }
        (Some(lease), _) => return refuse(Status::FileBusy, leases.describe_holder(&lease)),
    }
    leases.set_reservation(file, Some(client));
    Ok(())
}

/// A session gets a new write lease. `is_renewal`: no other writer has had one since its last.
pub(super) fn note_writer(leases: &mut Leases, client: ClientId, file: FileId, is_renewal: bool) {
    match leases.reserved_by(file) {
        Some(reserver) => {
            assert_eq!(reserver, client, "file {file} is reserved for another session");
            leases.set_reservation(file, None);
        }
        None if is_renewal || on(Sabotage::WriterKeepsGeneration) => {}
        None => leases.end_generation(file),
    }
}

/// Fences the owner of a file whose leases are revoked. Its session may have ended, and it must not reclaim its lease.
pub(super) fn revoke_generation(namespace: &mut Namespace, leases: &mut Leases, file: FileId) {
    if leases.generations_of(file).is_some() {
        leases.end_generation(file);
        namespace.get_mut(file).expect("a record goes with its inode").set_version(leases.take_id());
    }
}
