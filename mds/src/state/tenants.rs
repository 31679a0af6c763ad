//! The commands of a *tenant*, a node that is confined to a directory, which differ from an administrator's: they keep
//! what the administrator has set (docs/internals/limits.md). The master refuses the others ([`crate::master::tenants`]).
//!
//! Invariant: a property is the administrator's unless its file also has the row `tenant:NAME`.

use super::answer::{Effect, Refusal, Reply, refuse};
use super::{Op, SetProperty, State};
use rkyv::{Archive, Deserialize, Serialize};
use wire::attribute::Attribute;
use wire::mds_api::{FileKind, MdsReply, PosixChange, ReplicaPolicy};
use wire::property::{self, BANDWIDTH_BURST, BANDWIDTH_LIMIT, ENCODING, IOPS_BURST, IOPS_LIMIT, TRASH};
use wire::{ClientId, FileId, LeaseId, Status};

/// Each limit with its burst.
const RATES: [(&str, &str); 2] = [(IOPS_LIMIT, IOPS_BURST), (BANDWIDTH_LIMIT, BANDWIDTH_BURST)];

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

/// A [`PosixChange::ShareChunks`] from offset 0.
#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub struct SharedCopy {
    pub from: FileId,
    pub to: FileId,
    pub lease: LeaseId,
    pub size_bytes: u64,
    pub end: u64,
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

/// The properties that pass from one of a tenant's files to another.
struct Restraints {
    /// Limit and burst, for each of [`RATES`].
    rates: [(u64, u64); 2],
    own_encoding: Option<String>,
}

/// A limit of 0 is none.
fn is_tighter((limit, burst): (u64, u64), (other_limit, other_burst): (u64, u64)) -> bool {
    limit > 0 && (other_limit == 0 || (limit, burst) < (other_limit, other_burst))
}

fn marker(name: &str) -> String {
    format!("tenant:{name}")
}

impl State {
    /// The file's own value, unless a tenant has set it.
    pub fn administrators_property(&self, file: FileId, name: &str) -> Option<&str> {
        self.own_property(file, name).filter(|_| self.own_property(file, &marker(name)).is_none())
    }

    pub(super) fn mark_as_tenants(&mut self, file: FileId, name: &str, is_tenants: bool) {
        self.put_property(file, &marker(name), is_tenants.then_some(""));
    }

    pub(super) fn tenant_op(
        &mut self,
        client: ClientId,
        now_ms: u64,
        op: &TenantOp,
        effects: &mut Vec<Effect>,
    ) -> Result<MdsReply, Refusal> {
        let mut run = |state: &mut State, op| match state.run(client, now_ms, &op, effects) {
            Reply::Wire(reply) => reply,
            Reply::Maps(_) | Reply::Sets(_) => unreachable!("these operations have no maps"),
        };
        match op.clone() {
            TenantOp::Clone { file, parent, name } => {
                let clone = match run(self, Op::Clone { file, parent, name }) {
                    MdsReply::Attr(clone) => clone,
                    refused => return Ok(refused),
                };
                self.restrain_copy(clone.file, file, effects);
                let restrained = self.attr(clone.file)?;
                effects.extend((restrained.replicas != clone.replicas).then_some(Effect::PolicyChanged));
                Ok(MdsReply::Attr(restrained))
            }
            TenantOp::Rename { from_parent, from_name, to_parent, to_name } => {
                let regular = |parent, name| {
                    let file = self.entry(parent, name).ok()??;
                    (self.inode(file).ok()?.kind() == FileKind::File).then_some(file)
                };
                let taken_over =
                    regular(from_parent, &from_name).zip(regular(to_parent, &to_name)).map(|(file, over)| {
                        // A placement of its own is the administrator's too.
                        let is_ordinary = self.policy(file) == self.policy(from_parent);
                        (file, self.restraints_of(over), self.policy(over).ok().filter(|_| is_ordinary))
                    });
                let (no_replace, exchange) = (false, false);
                let reply = run(
                    self,
                    Op::Rename { from_parent, from_name, to_parent, to_name, no_replace, exchange },
                );
                if let (MdsReply::Renamed { .. }, Some((file, restraints, policy))) = (&reply, taken_over) {
                    if self.impose(file, restraints) {
                        effects.push(Effect::LimitsChanged { below: file });
                    }
                    if policy.is_some_and(|policy| self.replace_policy(file, policy, effects)) {
                        effects.push(Effect::PolicyChanged);
                    }
                }
                Ok(reply)
            }
            TenantOp::ShareChunks(copy) => {
                let SharedCopy { from, to, lease, size_bytes, end } = *copy;
                let change = PosixChange::ShareChunks { from, to, lease, size_bytes, offset: 0, end };
                let reply = run(self, Op::Posix(Box::new(change)));
                let source = self.placed_like(from);
                let mut rates = self.restraints_of(source).rates;
                // A directory's limit stays behind, as it does when `cp` reads and writes.
                for (rate, (limit, _)) in rates.iter_mut().zip(RATES) {
                    rate.0 = self.own_property(source, limit).map_or(0, |_| rate.0);
                }
                let is_done = !matches!(reply, MdsReply::Failed { .. });
                if is_done && self.impose(to, Restraints { rates, own_encoding: None }) {
                    effects.push(Effect::LimitsChanged { below: to });
                }
                Ok(reply)
            }
            TenantOp::SetProperty(set) => {
                self.check_tenant_may_set(&set)?;
                let reply = self.set_property(&set, effects)?;
                self.mark_as_tenants(set.file, &set.name, set.value.is_some());
                Ok(reply)
            }
        }
    }

    fn check_tenant_may_set(
        &self,
        &SetProperty { file, ref name, ref value, recursive }: &SetProperty,
    ) -> Result<(), Refusal> {
        let is_fixed = |at: FileId| self.administrators_property(at, name).is_some();
        let is_fixed_below =
            || self.files_with_property(name).any(|(at, _)| self.lies_in(at, file) && is_fixed(at));
        let is_inherited = property::known(name).is_some_and(|known| known.is_inherited);
        let above =
            self.upwards(file).find_map(|at| self.administrators_property(at, name)).filter(|_| is_inherited);
        let is_longer =
            |(fixed, value): (&str, &str)| name == TRASH && value.parse::<u64>().ok() >= fixed.parse().ok();
        if is_fixed(file)
            || recursive && is_fixed_below()
            || !above.zip(value.as_deref()).is_none_or(is_longer)
        {
            return refuse(
                Status::Denied,
                format!("permission denied: the administrator has set {name} there"),
            );
        }
        Ok(())
    }

    /// Gives a new file what holds for the one that it is a copy of, or for the original of that if it is frozen.
    pub(super) fn restrain_copy(&mut self, copy: FileId, source: FileId, effects: &mut Vec<Effect>) {
        let source = self.placed_like(source);
        let around = |file| self.directory_of(file).and_then(|directory| self.policy(directory).ok());
        // A snapshot's attributes are those of its time, and another directory's may be for its own quota.
        let keeps_policy = !self.is_frozen(source) && around(source) == around(copy);
        if let Some(policy) = if keeps_policy { self.policy(source).ok() } else { around(copy) } {
            self.replace_policy(copy, policy, effects);
        }
        self.impose(copy, self.restraints_of(source));
    }

    /// Returns whether the file had another one.
    fn replace_policy(&mut self, file: FileId, policy: ReplicaPolicy, effects: &mut Vec<Effect>) -> bool {
        if self.policy(file) == Ok(policy) {
            return false;
        }
        let replicas = Attribute::Replicas { normal: policy.normal, minimum: Some(policy.minimum) };
        let attributes = [Attribute::Tier(policy.tier), Attribute::FailureDomain(policy.domain), replicas];
        attributes.into_iter().all(|attribute| self.set_attribute(file, attribute, false, effects).is_ok())
    }

    fn restraints_of(&self, file: FileId) -> Restraints {
        let number = |name| self.inherited(file, name).and_then(|value| value.parse().ok()).unwrap_or(0);
        Restraints {
            rates: RATES.map(|(limit, burst)| (number(limit), number(burst))),
            own_encoding: self.own_property(file, ENCODING).map(String::from),
        }
    }

    /// Returns whether a limit has changed.
    fn impose(&mut self, file: FileId, restraints: Restraints) -> bool {
        let (present, mut has_changed) = (self.restraints_of(file), false);
        for (((limit, burst), rate), present) in RATES.into_iter().zip(restraints.rates).zip(present.rates) {
            if is_tighter(rate, present) {
                self.put_property(file, limit, Some(&rate.0.to_string()));
                if rate.1 != present.1 {
                    self.put_property(file, burst, Some(&rate.1.to_string()));
                }
                has_changed = true;
            }
        }
        if let (Some(encoding), None) = (restraints.own_encoding, present.own_encoding) {
            self.put_property(file, ENCODING, Some(&encoding));
        }
        has_changed
    }

    /// The attribute that a file would escape from, or carry to where it is not offered, with a name in this directory.
    pub fn attribute_against_move(&self, file: FileId, to: FileId) -> Option<&'static str> {
        let from = self.directory_of(file).filter(|from| *from != to)?;
        let [own, old, new] = [file, from, to].map(|at| self.policy(at).ok());
        if !matches!(self.inode(file).ok()?.kind(), FileKind::File | FileKind::Directory) {
            return None;
        }
        if old != new && own != new {
            return Some("replicas, tier or failure-domain");
        }
        let is_inherited = |name: &&str| self.own_property(file, name).is_none();
        let rates = self.restraints_of(from).rates.into_iter().zip(self.restraints_of(to).rates);
        let loosened = RATES.into_iter().zip(rates).filter(|(_, (old, new))| is_tighter(*old, *new));
        let recoded = (self.inherited(from, ENCODING) != self.inherited(to, ENCODING)).then_some(ENCODING);
        loosened.map(|((limit, _), _)| limit).chain(recoded).find(is_inherited)
    }
}
