//! Writer generations, and reservations for a handover (docs/internals/ownership.md).
//!
//! Only files whose users have asked for a generation have a record. Generations are drawn from the counter of leases,
//! so removing a record advances the file's generation: no later one has the same number.
//!
//! Invariants:
//! - a record outlasts a new write lease only if that renews the writer's lease, or goes to the session that has
//!   reserved the file. Every other write lease, a rollback and a revocation remove it;
//! - a record that a write lease has removed comes back only if its holder says that it has changed nothing;
//! - while a session that exists has reserved a file, no other gets its write lease, and it is not rolled back.

use super::Tables;
use super::attachments::announcement_for;
use super::leases::release;
use crate::state::answer::{Effect, Refusal, refuse};
use crate::state::cluster::Cluster;
use crate::state::format::stored;
use crate::state::format::stored::As;
use crate::state::leases::{Leases, Standby, Suspension};
use crate::state::namespace::Namespace;
use crate::state::queries::{
    check_claim, check_generation, check_inheritance, holder_of, judged_claim, ownership, standbys,
    suspension,
};
use rkyv::{Archive, Deserialize, Serialize};
use shards::mutant::{Mutant, on};
use wire::mds_api::{ClientNote, LeaseMode, MdsReply, OwnerAction, OwnerClaim};
use wire::{ClientId, FileId, LeaseId, Status};

#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub struct OwnerOp {
    pub file: FileId,
    #[rkyv(with = As<stored::OwnerAction>)]
    pub action: OwnerAction,
}

pub(in crate::state) fn owner_op(
    tables: &mut Tables,
    client: ClientId,
    now_ms: u64,
    &OwnerOp { file, action }: &OwnerOp,
) -> Result<MdsReply, Refusal> {
    tables.leases.check_session(client)?;
    ownership(tables.namespace, tables.leases, tables.recoveries, file)?;
    match action {
        OwnerAction::Get => {}
        OwnerAction::Join => _ = join(tables.leases, file),
        OwnerAction::StandBy(claim) => {
            stand_by(tables.namespace, tables.leases, file, Standby { client, claim, is_announced: false })?
        }
        OwnerAction::StandByAsTarget(generation) => {
            let claim = OwnerClaim::Successor(generation);
            stand_by(tables.namespace, tables.leases, file, Standby { client, claim, is_announced: true })?
        }
        OwnerAction::Arrive => arrive(tables.namespace, tables.leases, client, now_ms, file)?,
        OwnerAction::Inherit(generation) => {
            check_claim(
                tables.namespace,
                tables.leases,
                tables.recoveries,
                client,
                file,
                OwnerClaim::Successor(generation),
            )?;
            check_inheritance(tables.namespace, tables.leases, client, file)?;
            tables.leases.set_reservation(file, Some(client));
        }
        OwnerAction::Unchanged(lease) => {
            if resume_generation(tables.namespace, tables.leases, client, file, lease) {
                release(tables, client, file, lease);
            }
        }
        OwnerAction::Take(claim) => take_file(tables, client, file, claim)?,
        OwnerAction::Confirm { .. } | OwnerAction::Offer
            if !tables.leases.writes(tables.namespace, client, file) =>
        {
            return refuse(Status::LeaseLost, format!("the write lease of file {file}"));
        }
        OwnerAction::Confirm { advance } => {
            let current = tables.leases.begin_generation(file).current;
            tables.leases.claimants_mut().overtake(file, client, current);
            tables.leases.claimants_mut().remove_standby(file, client);
            tables.leases.set_reservation(file, None);
            if advance && !on(Mutant::HandoverKeepsGeneration) {
                tables.leases.advance_generation(file);
            }
        }
        OwnerAction::Offer => tables.leases.set_reservation(file, Some(client)),
        OwnerAction::Withdraw => {
            let has_reserved = tables.leases.reserved_by(file) == Some(client);
            if has_reserved {
                tables.leases.set_reservation(file, None);
            }
            if tables.leases.claimants_mut().remove_standby(file, client) || has_reserved {
                tables.effects.push(Effect::GivenBack { file });
            }
        }
    }
    ownership(tables.namespace, tables.leases, tables.recoveries, file).map(MdsReply::Ownership)
}

fn take_file(tables: &mut Tables, client: ClientId, file: FileId, claim: OwnerClaim) -> Result<(), Refusal> {
    check_claim(tables.namespace, tables.leases, tables.recoveries, client, file, claim)?;
    let writer =
        tables.namespace.leases_of_file(file).iter().find(|lease| lease.excludes(client, LeaseMode::Read));
    match (writer.copied(), claim) {
        (None, _) => {}
        (Some(lease), OwnerClaim::Restarted(_)) => {
            release(tables, lease.client, file, lease.id);
            tables.leases.note_revoked(vec![(lease.id, lease.client)], tables.effects);
        }
        (Some(lease), _) => return refuse(Status::FileBusy, tables.leases.describe_holder(&lease)),
    }
    tables.leases.set_reservation(file, Some(client));
    Ok(())
}

/// A session gets a new write lease. `is_renewal`: no other writer has had one since its last.
pub(super) fn note_writer(leases: &mut Leases, client: ClientId, file: FileId, is_renewal: bool) {
    leases.claimants_mut().note_writer(file, client);
    match leases.reserved_by(file) {
        Some(reserver) => {
            assert_eq!(reserver, client, "file {file} is reserved for another session");
            leases.set_reservation(file, None);
        }
        None if is_renewal || on(Mutant::WriterKeepsGeneration) => {}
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

/// A successor relies on the present generation, so a suspended one must not take its place any more.
fn join(leases: &mut Leases, file: FileId) -> OwnerClaim {
    leases.claimants_mut().end_suspension(file);
    OwnerClaim::Successor(leases.begin_generation(file).current)
}

fn stand_by(
    namespace: &Namespace,
    leases: &mut Leases,
    file: FileId,
    standby: Standby,
) -> Result<(), Refusal> {
    let standby = Standby { claim: judged_claim(leases, standby.client, file, standby.claim), ..standby };
    check_generation(namespace, leases, file, standby.claim)?;
    let holder = holder_of(namespace, leases, file);
    let mut counting: Vec<Standby> = standbys(leases, file).collect();
    // A target that finds no holder has its source among the standbys: a guest that boots, and must stay ahead of it.
    if standby.is_announced
        && holder.is_none()
        && namespace.rules().announces_booting_sources()
        && counting.iter().all(|other| !other.is_announced && other.client != standby.client)
        && let Some(source) = counting.first_mut()
    {
        source.is_announced = true;
    }
    leases.claimants_mut().add_standby(file, holder, counting, standby)
}

fn arrive(
    namespace: &Namespace,
    leases: &mut Leases,
    client: ClientId,
    now_ms: u64,
    file: FileId,
) -> Result<(), Refusal> {
    let announcement = leases.host_of(client).and_then(|host| announcement_for(leases, file, host));
    if announcement.is_none_or(|announcement| announcement.until_ms <= now_ms) {
        return refuse(Status::FileBusy, "no migration to this host is announced");
    }
    let claim = join(leases, file);
    stand_by(namespace, leases, file, Standby { client, claim, is_announced: true })?;
    leases.claimants_mut().set_announcement(file, None, None);
    Ok(())
}

/// What the next lease would suspend, if it ended the file's generation.
pub(super) fn suspension_ahead(
    namespace: &Namespace,
    leases: &Leases,
    cluster: &Cluster,
    file: FileId,
) -> Option<Suspension> {
    let record = leases.generations_of(file).filter(|_| cluster.rules().suspends_generations())?;
    let inode = namespace.get(file)?;
    Some(Suspension {
        lease: leases.next_id(),
        first: record.first,
        current: record.current,
        version: inode.last_writer,
        reclaimed: inode.extras.as_ref().map_or(LeaseId(0), |extras| extras.reclaimed),
        mtime_ns: inode.mtime_ns,
    })
}

/// Keeps the `former` generation, if the lease that this client has just got has ended it.
pub(super) fn suspend_generation(
    leases: &mut Leases,
    client: ClientId,
    file: FileId,
    former: Suspension,
    effects: &mut Vec<Effect>,
) {
    if leases.generations_of(file).is_none() {
        leases.claimants_mut().suspend(file, former);
        effects
            .push(Effect::TellClient { client, note: ClientNote::Suspended { file, lease: former.lease } });
    }
}

/// Puts the file's generation and version back to what they were before the lease. Returns whether it did.
fn resume_generation(
    namespace: &mut Namespace,
    leases: &mut Leases,
    client: ClientId,
    file: FileId,
    lease: LeaseId,
) -> bool {
    // After an offer, the holder's own guest goes on in the present generation.
    let is_over = leases.holds(namespace, client, file, lease) && leases.reserved_by(file).is_none();
    let Some(former) = suspension(namespace, leases, file).filter(|former| is_over && former.lease == lease)
    else {
        return false;
    };
    leases.resume_generation(file, former);
    let inode = namespace.get_mut(file).expect("it has a lease");
    inode.set_version(former.version);
    inode.change_extras(|extras| extras.reclaimed = former.reclaimed);
    true
}
