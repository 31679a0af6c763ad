//! Whether the data of a lost host or rack could be rebuilt on the other servers, by the sums of their space, and
//! whether a wave of writes to coded data would fit.

use crate::Facts;
use crate::policy::domain_of;
use std::collections::BTreeMap;
use std::fmt;
use wire::attribute::Policy;
use wire::license::size_text;
use wire::mds_api::{ClusterStat, CsInfo, CsStatus, FailureDomain};

/// The largest chunk.
pub const MAX_REPLICA_BYTES: u64 = 256 << 20;

/// The bytes that a rebuild may take on a server.
#[derive(Clone, Copy, Debug)]
pub struct Room {
    pub for_repair: u64,
    /// For replicas in a failure domain that has one already.
    pub for_duplicates: u64,
}

/// Writes to coded data take new space for their replicas, even if they only overwrite.
#[derive(Clone, Copy, Debug)]
pub struct WriteReserve {
    /// `mds.encode.reserve`, and that share of the coded data.
    pub percent: u64,
    pub wanted_bytes: u64,
    /// How much can be written before the servers are full.
    pub room_bytes: u64,
}

impl WriteReserve {
    /// The cause of a warning, if the room is too small.
    pub(crate) fn shortage(&self) -> Option<String> {
        let [wanted, room] = [self.wanted_bytes, self.room_bytes].map(size_text);
        (self.room_bytes < self.wanted_bytes).then(|| {
            format!(
                "new writes are replicated, and only {room} of them fit; rewriting {} % of the coded data takes {wanted}",
                self.percent
            )
        })
    }
}

/// The loss of one failure domain.
pub struct Loss {
    name: String,
    bytes: u64,
    room_bytes: u64,
}

impl Loss {
    pub fn fits(&self) -> bool {
        self.bytes <= self.room_bytes
    }
}

impl fmt::Display for Loss {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [bytes, room] = [self.bytes, self.room_bytes].map(size_text);
        write!(f, "{} has {bytes} in use, and the others have room to rebuild {room}", self.name)
    }
}

/// The loss of a domain of this kind that fits worst. `None` if no free space would let any be rebuilt.
pub fn worst_loss(kind: FailureDomain, policy: &Policy, stat: &ClusterStat, facts: &Facts) -> Option<Loss> {
    let stays = |cs: &&CsInfo| matches!(cs.status, CsStatus::Active | CsStatus::Inactive) && !cs.draining;
    let servers: Vec<&CsInfo> = stat.cs.iter().filter(stays).collect();
    // A new master does not know the space of a server that is down.
    if policy.normal < 2 || servers.iter().any(|cs| cs.total_bytes == 0 && cs.replicas > 0) {
        return None;
    }
    let mut domains: BTreeMap<String, Vec<&CsInfo>> = BTreeMap::new();
    servers.iter().for_each(|cs| domains.entry(domain_of(cs, kind, facts)).or_default().push(cs));
    let needs_duplicates =
        kind == policy.domain && !policy.is_capped() && domains.len() <= policy.normal.into();
    let room = |cs: &&CsInfo| match facts.rooms.get(&cs.cs) {
        Some(room) if needs_duplicates => room.for_duplicates,
        Some(room) => room.for_repair,
        None => cs.free_bytes,
    };
    // What other programs keep on a server's file system counts as used too.
    let held =
        |cs: &&CsInfo| cs.total_bytes.saturating_sub(cs.free_bytes).min(cs.replicas * MAX_REPLICA_BYTES);
    // Under `per-domain`, a replica stays in its domain unless another one can take it.
    let outer = |cs: &CsInfo| domain_of(cs, policy.domain, facts);
    let mut outer_domains: BTreeMap<String, Vec<&CsInfo>> = BTreeMap::new();
    servers.iter().for_each(|cs| outer_domains.entry(outer(cs)).or_default().push(cs));
    let is_confined =
        policy.is_capped() && outer_domains.len() * policy.most_per_domain() <= policy.normal.into();
    let losses = domains.iter().filter_map(|(name, lost)| {
        let (around, needed) = match is_confined {
            true => (&outer_domains[&outer(lost[0])], policy.most_per_domain()),
            false => (&servers, policy.normal.into()),
        };
        (around.len() >= lost.len() + needed).then(|| Loss {
            name: format!("{kind} {}", if kind == FailureDomain::Host { &lost[0].host } else { name }),
            bytes: lost.iter().map(held).sum(),
            room_bytes: around.iter().map(room).sum::<u64>().saturating_sub(lost.iter().map(room).sum()),
        })
    });
    losses.max_by_key(|loss| i128::from(loss.bytes) - i128::from(loss.room_bytes))
}

/// A host, or a larger failure domain of a policy in use, whose data would not fit on the others.
pub(crate) fn unfit_loss(stat: &ClusterStat, facts: &Facts) -> Option<Loss> {
    let root = facts.root_policy(stat);
    let mut policies = std::iter::once(&root).chain(facts.policies.iter().map(|(policy, _)| policy));
    policies.find_map(|policy| {
        let loss_of = |kind| worst_loss(kind, policy, stat, facts);
        let loss = loss_of(policy.domain.max(FailureDomain::Host)).or_else(|| loss_of(FailureDomain::Host));
        loss.filter(|loss| !loss.fits())
    })
}
