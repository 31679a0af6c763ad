//! The one ranking of the claims on free space (docs/internals/placement.md). Each leaves more of a server's space free
//! than the one above it, so it stops first.
//!
//! Overwrites rank above all of these, with a reserve that servers don't report as free. The archive lies outside their
//! capacity, and ends where new data does. The trash claims nothing, and yields to [`Claim::Repair`].

use super::pool::Filter;
use super::{CsView, Pool, Random, are_together, choose, is_domain_full};
use shards::mutant::{Mutant, on};
use wire::CsId;
use wire::attribute::Policy;

/// The first is the highest.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Claim {
    /// A copy that writes wait for, or a fragment of a base that can lose no other.
    BelowMinimum,
    /// A new base that frees more than it takes. On a server that gets its space back, it may go further.
    Rebase,
    NewData,
    /// Any other missing replica or fragment, and one that has to leave its server.
    Repair,
    Rebalance,
    /// A replica in a failure domain that has one already. It is dropped where there is no room for the claim above.
    Duplicate,
}

impl CsView {
    /// The bytes that a claim leaves free.
    pub fn floor_bytes(&self, claim: Claim) -> u64 {
        // The margin of a small server is a quarter of its space, which it can't spare several times.
        let step = self.margin_bytes.min(self.total_bytes / 20);
        match claim {
            Claim::BelowMinimum => 0,
            Claim::Rebase => self.margin_bytes / 2,
            _ if on(Mutant::RepairFillsCluster) => self.margin_bytes,
            Claim::NewData => self.margin_bytes,
            Claim::Repair => self.margin_bytes + step / 2,
            Claim::Rebalance => self.margin_bytes + step,
            Claim::Duplicate => self.margin_bytes + 2 * step,
        }
    }

    pub fn room_for(&self, claim: Claim) -> u64 {
        self.free_bytes.saturating_sub(self.floor_bytes(claim))
    }

    /// False for a server that has not reported its space yet.
    pub fn is_full_for(&self, claim: Claim) -> bool {
        self.total_bytes > 0 && self.room_for(claim) == 0
    }
}

/// Whether a replica on this server shares its failure domain with too many others of the set. In a cluster with only one
/// domain, such replicas are all the redundancy there is, and don't count.
pub fn is_duplicate(server: &CsView, set: &[&CsView], policy: &Policy, pool: &Pool) -> bool {
    is_domain_full(server, set, policy)
        && pool.search().any(|other| !are_together(other, server, policy.domain))
}

/// The replicas that a chunk keeps however short space is: one copy could not be repaired.
pub fn kept_replicas(policy: &Policy) -> usize {
    policy.minimum.max(2).into()
}

/// A replica or fragment that is to be rebuilt.
pub struct Missing<'a> {
    pub policy: &'a Policy,
    /// How many its chunk is to have, and the servers of those that it has.
    pub width: usize,
    pub beside: &'a [&'a CsView],
    pub is_below_minimum: bool,
    /// An estimate.
    pub bytes: u64,
}

impl Missing<'_> {
    pub fn claim_on(&self, server: &CsView, pool: &Pool) -> Claim {
        if self.is_below_minimum {
            Claim::BelowMinimum
        } else if is_duplicate(server, self.beside, self.policy, pool) {
            Claim::Duplicate
        } else {
            Claim::Repair
        }
    }

    pub fn fits_on(&self, server: &CsView, pool: &Pool) -> bool {
        match self.claim_on(server, pool) {
            Claim::BelowMinimum => server.room_bytes() > 0 || server.free_bytes > self.bytes,
            // One that fits only in part would be dropped again.
            Claim::Duplicate => server.room_for(Claim::Duplicate) > self.bytes,
            claim => server.room_for(claim) > 0,
        }
    }

    /// A server that has room for its claim.
    pub fn place(&self, pool: &Pool, accepts: Filter, random: Random) -> Option<CsId> {
        let fits = |server: &CsView| accepts(server) && self.fits_on(server, pool);
        let chosen = pool.replacement(self.policy, self.width, self.beside, &fits, random);
        if chosen.is_some() || !self.is_below_minimum {
            return chosen;
        }
        let within_margins: Vec<&CsView> =
            pool.search().filter(|server| pool.is_well(server) && fits(server)).collect();
        choose(&within_margins, self.policy, 1, 1, self.beside, random)?.pop()
    }
}

/// Removes the duplicates from the servers of a new chunk that have no room for them.
pub fn trim_duplicates(set: &mut Vec<CsId>, policy: &Policy, pool: &Pool) {
    for at in (0..set.len()).rev() {
        let server = &pool.servers()[&set[at]];
        if set.len() > kept_replicas(policy)
            && server.is_full_for(Claim::Duplicate)
            && is_duplicate(server, &pool.views(set), policy, pool)
        {
            set.remove(at);
        }
    }
}
