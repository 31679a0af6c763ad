//! What the log entries do. A function that needs four or more parts takes [`Tables`]. The arguments of any other name
//! the parts that it reads, and those that it changes.
//!
//! Invariant: the meaning of an entry never changes (`command`). That includes the order in which it takes ids, and the
//! order of its effects.

mod attachments;
mod attributes;
mod chunks;
mod clones;
mod coding;
mod confinement;
mod delegations;
mod fences;
mod files;
mod forks;
mod immutable;
mod keys;
mod leases;
mod locks;
mod losses;
mod lost_found;
mod merge;
mod mirrors;
mod nodes;
mod owners;
mod policies;
mod posix;
mod ranges;
mod rebirth;
mod reclaim;
mod recovery;
mod rights;
mod rollback;
mod salvage;
mod saved_attributes;
mod servers;
mod sessions;
mod sets;
mod snapshots;
mod space;
mod sweep;
mod tenants;
mod trash;
mod volumes;

pub(super) use attachments::change_attachment;
pub(super) use attributes::{remove_xattr, set_attr, set_xattr};
pub(super) use chunks::{allocate, delete_strays, return_chunks};
pub(super) use clones::clone_file;
pub(super) use coding::coding_op;
pub use coding::{ChunkStep, CodingOp, FragmentStep};
pub(super) use confinement::confine_leases;
pub(super) use delegations::{delegate, enter_changes};
pub use fences::FenceOp;
pub(super) use fences::fence_op;
#[cfg(test)]
pub(super) use files::unlinked;
pub(super) use files::{NewFile, create_file, rename_op, unlink};
pub(super) use forks::forked;
pub(super) use keys::rewrap;
#[cfg(test)]
pub(super) use leases::note_written;
pub(super) use leases::{end_revoked, extend_file, open_file, release_leases, revoke, settle};
pub use locks::LockOp;
pub(super) use locks::lock_op;
pub(super) use losses::{lose_blocks, replace_lost};
pub use mirrors::MirrorOp;
pub(super) use mirrors::mirror_op;
pub(super) use nodes::{add_node, admitted, change_cluster_key, change_password, take_out_node};
pub use owners::OwnerOp;
pub(super) use owners::owner_op;
pub use policies::SetProperty;
pub(super) use policies::{parse_attribute, set_exports, set_policy, set_policy_below, set_property};
pub(super) use posix::posix_op;
pub use rebirth::Rebirth;
pub(super) use rebirth::{Committed, begin_recovery};
pub(super) use recovery::recovery_step;
pub use recovery::{Finding, RecoveryStep, Resolution, SKIPPED_EPOCHS};
pub use rights::RightsOp;
pub(super) use rights::rights_op;
#[cfg(test)]
pub(super) use rollback::{begin_rollback, create_like, restore_inode, step_rollback};
pub(super) use salvage::salvage_op;
pub use salvage::{Replacement, SalvageOp};
pub(super) use servers::{drain_cs, drop_cs, follow_hosts, raise_level};
pub(super) use sessions::{adopt, end_session, session_reply};
pub(super) use sets::change_set;
pub use snapshots::FrozenOp;
pub(super) use snapshots::frozen_op;
pub use space::SpaceOp;
pub(super) use space::{record, space_op};
#[cfg(test)]
pub(super) use tenants::SharedCopy;
pub use tenants::TenantOp;
pub(super) use tenants::tenant_op;
pub use trash::TrashOp;
#[cfg(test)]
pub(super) use trash::keep_in_trash;
pub(super) use trash::{keeps_contents, trash_op};

use crate::state::answer::{Effect, Refusal};
use crate::state::chunks::Chunks;
use crate::state::cluster::Cluster;
use crate::state::command::Op;
use crate::state::leases::Leases;
use crate::state::namespace::Namespace;
use crate::state::recovery::Recoveries;
use crate::state::snapshots::Snapshots;
use crate::state::usage::Usages;
use immutable::check_mutable;
use keys::check_keys;
use wire::ClientId;
use wire::mds_api::MdsReply;

/// The parts of the state, and the effects that the log entry has had so far. The tables of each part stay private to it.
pub(in crate::state) struct Tables<'a> {
    pub namespace: &'a mut Namespace,
    pub chunks: &'a mut Chunks,
    pub leases: &'a mut Leases,
    pub snapshots: &'a mut Snapshots,
    pub cluster: &'a mut Cluster,
    pub recoveries: &'a mut Recoveries,
    pub usages: &'a mut Usages,
    pub effects: &'a mut Vec<Effect>,
}

type Answered = Result<MdsReply, Refusal>;

/// The time of an entry, as inodes have it.
pub(in crate::state) fn nanoseconds(time_ms: u64) -> i64 {
    (time_ms as i64).saturating_mul(1_000_000)
}

/// The checks that every command of a client passes first.
pub(in crate::state) fn check_allowed(
    namespace: &Namespace,
    leases: &Leases,
    client: ClientId,
    op: &Op,
) -> Result<(), Refusal> {
    check_mutable(namespace, leases, client, op)?;
    check_keys(namespace, op)
}
