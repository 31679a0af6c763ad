//! The commands of a *tenant*, a node that is confined to a directory, which differ from an administrator's: they keep
//! what the administrator has set (docs/internals/limits.md). The master refuses the others ([`crate::master::files::tenants`]).
//!
//! Invariant: a property is the administrator's unless its file also has the row `tenant:NAME`.

use super::clones::clone_file;
use super::files::nested_rename;
use super::policies::{SetProperty, set_attribute, set_property};
use super::ranges::share_chunks;
use super::{Tables, check_allowed};
use crate::state::answer::{Effect, Refusal, refuse};
use crate::state::chunks::Chunks;
use crate::state::command::Op;
use crate::state::namespace::Namespace;
use crate::state::queries::{
    RATES, Restraints, administrators_property, is_tighter, marker, own_or_saved, restraints_of,
};
use crate::state::snapshots::Snapshots;
use rkyv::{Archive, Deserialize, Serialize};
use wire::attribute::Attribute;
use wire::attribute::Policy;
use wire::mds_api::{FileKind, MdsReply, PosixChange};
use wire::property::{ENCODING, TRASH};
use wire::{ClientId, FileId, LeaseId, Status, property};

#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub enum TenantOp {
    /// The clone has the limits of its original, and no placement that its directory does not offer.
    Clone { file: FileId, parent: FileId, name: String },
    /// The file takes over the attributes of the one that it replaces, as if it had overwritten that.
    Rename { from_parent: FileId, from_name: String, to_parent: FileId, to_name: String },
    /// Refused where the administrator has set this property.
    SetProperty(SetProperty),
    /// What `cp` does. A file that takes over the beginning of another one gets the limits that were set on that.
    ShareChunks(Box<SharedCopy>),
}

impl TenantOp {
    /// `None` if the operation is the same for a tenant.
    pub fn of(op: &Op) -> Option<TenantOp> {
        match op {
            Op::Clone { file, parent, name } => {
                Some(TenantOp::Clone { file: *file, parent: *parent, name: name.clone() })
            }
            Op::Rename { from_parent, from_name, to_parent, to_name, no_replace: false, exchange: false } => {
                let (from_name, to_name) = (from_name.clone(), to_name.clone());
                Some(TenantOp::Rename {
                    from_parent: *from_parent,
                    from_name,
                    to_parent: *to_parent,
                    to_name,
                })
            }
            Op::SetProperty(set) => Some(TenantOp::SetProperty((**set).clone())),
            Op::Posix(change) => match **change {
                PosixChange::ShareChunks { from, to, lease, size_bytes, offset: 0, end } => {
                    Some(TenantOp::ShareChunks(Box::new(SharedCopy { from, to, lease, size_bytes, end })))
                }
                _ => None,
            },
            _ => None,
        }
    }
}

/// A [`PosixChange::ShareChunks`] from offset 0.
#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub struct SharedCopy {
    pub from: FileId,
    pub to: FileId,
    pub lease: LeaseId,
    pub size_bytes: u64,
    pub end: u64,
}

pub(in crate::state) fn tenant_op(
    tables: &mut Tables,
    client: ClientId,
    now: i64,
    op: &TenantOp,
) -> Result<MdsReply, Refusal> {
    match op.clone() {
        TenantOp::Clone { file, parent, name } => {
            check_allowed(
                tables.namespace,
                tables.leases,
                client,
                &Op::Clone { file, parent, name: name.clone() },
            )?;
            let clone = clone_file(
                tables.namespace,
                tables.chunks,
                tables.leases,
                file,
                parent,
                &name,
                now,
                tables.effects,
            )?;
            restrain_copy(
                tables.namespace,
                tables.chunks,
                tables.snapshots,
                clone.file,
                file,
                tables.effects,
            );
            let restrained = tables.namespace.attr(clone.file)?;
            tables.effects.extend((restrained.replicas != clone.replicas).then_some(Effect::PolicyChanged));
            Ok(MdsReply::Attr(restrained))
        }
        TenantOp::Rename { from_parent, from_name, to_parent, to_name } => {
            let regular = |parent, name| {
                let file = tables.namespace.entry(parent, name).ok()??;
                (tables.namespace.inode(file).ok()?.kind() == FileKind::File).then_some(file)
            };
            let taken_over =
                regular(from_parent, &from_name).zip(regular(to_parent, &to_name)).map(|(file, over)| {
                    // A placement of its own is the administrator's too.
                    let is_ordinary = tables.namespace.policy(file) == tables.namespace.policy(from_parent);
                    (
                        file,
                        restraints_of(tables.namespace, over),
                        tables.namespace.inode(over).ok().map(|inode| inode.policy).filter(|_| is_ordinary),
                    )
                });
            let rename =
                Op::Rename { from_parent, from_name, to_parent, to_name, no_replace: false, exchange: false };
            let reply = nested_rename(tables, client, &rename, now)?;
            if let (MdsReply::Renamed { .. }, Some((file, restraints, policy))) = (&reply, taken_over) {
                if impose(tables.namespace, file, restraints) {
                    tables.effects.push(Effect::LimitsChanged { below: file });
                }
                if policy.is_some_and(|policy| {
                    replace_policy(
                        tables.namespace,
                        tables.chunks,
                        tables.snapshots,
                        file,
                        policy,
                        tables.effects,
                    )
                }) {
                    tables.effects.push(Effect::PolicyChanged);
                }
            }
            Ok(reply)
        }
        TenantOp::ShareChunks(copy) => {
            let SharedCopy { from, to, lease, size_bytes, end } = *copy;
            let change = PosixChange::ShareChunks { from, to, lease, size_bytes, offset: 0, end };
            check_allowed(tables.namespace, tables.leases, client, &Op::Posix(Box::new(change)))?;
            let reply = share_chunks(tables, client, from, (to, lease, size_bytes), 0..end)?;
            let source = tables.snapshots.limited_like(tables.namespace, from);
            let mut rates = restraints_of(tables.namespace, source).rates;
            // A directory's limit stays behind, as it does when `cp` reads and writes.
            for (rate, (limit, _)) in rates.iter_mut().zip(RATES) {
                rate.0 = own_or_saved(tables.namespace, source, limit).map_or(0, |_| rate.0);
            }
            if impose(tables.namespace, to, Restraints { rates, own_encoding: None }) {
                tables.effects.push(Effect::LimitsChanged { below: to });
            }
            Ok(reply)
        }
        TenantOp::SetProperty(set) => {
            check_tenant_may_set(tables.namespace, &set)?;
            let reply = set_property(tables.namespace, &set, tables.effects)?;
            mark_as_tenants(tables.namespace, set.file, &set.name, set.value.is_some());
            Ok(reply)
        }
    }
}

pub(super) fn mark_as_tenants(namespace: &mut Namespace, file: FileId, name: &str, is_tenants: bool) {
    namespace.properties_mut().set(file, &marker(name), is_tenants.then_some(""));
}

fn check_tenant_may_set(
    namespace: &Namespace,
    &SetProperty { file, ref name, ref value, recursive }: &SetProperty,
) -> Result<(), Refusal> {
    let is_fixed = |at: FileId| administrators_property(namespace, at, name).is_some();
    let is_fixed_below =
        || namespace.properties().files_with(name).any(|(at, _)| namespace.lies_in(at, file) && is_fixed(at));
    let is_inherited = property::known(name).is_some_and(|known| known.is_inherited);
    let above = namespace
        .upwards(file)
        .find_map(|at| administrators_property(namespace, at, name))
        .filter(|_| is_inherited);
    let is_longer = |(fixed, value): (&str, &str)| {
        let least =
            if fixed == property::AUTO { Some(property::DEFAULT_TRASH_S) } else { fixed.parse().ok() };
        name == TRASH && (value == fixed || value.parse().ok() >= least)
    };
    if is_fixed(file) || recursive && is_fixed_below() || !above.zip(value.as_deref()).is_none_or(is_longer) {
        return refuse(Status::Denied, format!("permission denied: the administrator has set {name} there"));
    }
    Ok(())
}

/// Gives a new file what holds for the one that it is a copy of, or for the original of that if it is frozen.
pub(super) fn restrain_copy(
    namespace: &mut Namespace,
    chunks: &mut Chunks,
    snapshots: &Snapshots,
    copy: FileId,
    source: FileId,
    effects: &mut Vec<Effect>,
) {
    let restraints = restraints_of(namespace, snapshots.limited_like(namespace, source));
    let source = snapshots.placed_like(namespace, source);
    let own = |file| namespace.inode(file).ok().map(|inode| inode.policy);
    let around = |file| namespace.directory_of(file).and_then(own);
    // A snapshot's attributes are those of its time, and another directory's may be for its own quota.
    let keeps_policy = !snapshots.is_frozen(source) && around(source) == around(copy);
    if let Some(policy) = if keeps_policy { own(source) } else { around(copy) } {
        replace_policy(namespace, chunks, snapshots, copy, policy, effects);
    }
    impose(namespace, copy, restraints);
}

/// Returns whether the file had another one.
fn replace_policy(
    namespace: &mut Namespace,
    chunks: &mut Chunks,
    snapshots: &Snapshots,
    file: FileId,
    policy: Policy,
    effects: &mut Vec<Effect>,
) -> bool {
    if namespace.inode(file).is_ok_and(|inode| inode.policy == policy) {
        return false;
    }
    let replicas = Attribute::Replicas { normal: policy.normal, minimum: Some(policy.minimum) };
    // Each attribute has effects of its own, and the entries of releases without `per-domain` keep theirs.
    let has_other_maximum = namespace.policy(file).is_ok_and(|own| own.per_domain != policy.per_domain);
    [Attribute::Tier(policy.tier), Attribute::FailureDomain(policy.domain)]
        .into_iter()
        .chain(has_other_maximum.then_some(Attribute::PerDomain(policy.per_domain)))
        .chain([replicas])
        .all(|attribute| set_attribute(namespace, chunks, snapshots, file, attribute, false, effects).is_ok())
}

/// Returns whether a limit has changed.
pub(super) fn impose(namespace: &mut Namespace, file: FileId, restraints: Restraints) -> bool {
    let present = restraints_of(namespace, file);
    let mut has_changed = false;
    for (((limit, burst), rate), present) in RATES.into_iter().zip(restraints.rates).zip(present.rates) {
        if is_tighter(rate, present) {
            namespace.properties_mut().set(file, limit, Some(&rate.0.to_string()));
            if let Some(burst) = burst.filter(|_| rate.1 != present.1) {
                namespace.properties_mut().set(file, burst, Some(&rate.1.to_string()));
            }
            has_changed = true;
        }
    }
    if let (Some(encoding), None) = (restraints.own_encoding, present.own_encoding) {
        namespace.properties_mut().set(file, ENCODING, Some(&encoding));
    }
    has_changed
}
