//! The leases that the metadata service has revoked, and how old that knowledge is.

use shards::Timestamp;
use shards::numbers::ByNumber;
use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;
use wire::LeaseId;
use wire::cs_api::MOST_REVOKED;

#[derive(Default)]
pub(super) struct Leases {
    /// True for the leases of fenced hosts, which are never forgotten.
    revoked: ByNumber<LeaseId, bool>,
    in_order: VecDeque<LeaseId>,
    /// Leases below this one are of sessions that a recovery of the metadata has ended.
    first: LeaseId,
    /// A client that is silent for longer loses its leases; 0: not known yet.
    timeout: Duration,
    /// All leases revoked before this time are known here.
    known_at: Timestamp,
}

impl Leases {
    pub fn revoke(&mut self, leases: &[LeaseId]) {
        for lease in leases {
            if !self.revoked.contains_key(lease) {
                self.revoked.insert(*lease, false);
                self.in_order.push_back(*lease);
            }
        }
        // The lease that was revoked first is forgotten, not the smallest id: long-running VMs have old ids.
        for lease in self.in_order.drain(..self.in_order.len().saturating_sub(MOST_REVOKED)) {
            if self.revoked.get(&lease) == Some(&false) {
                self.revoked.remove(&lease);
            }
        }
    }

    pub fn revoke_fenced(&mut self, leases: &[LeaseId]) {
        self.revoked.extend(leases.iter().map(|lease| (*lease, true)));
    }

    pub fn revoke_below(&mut self, first: LeaseId) {
        self.first = self.first.max(first);
    }

    pub fn is_revoked(&self, lease: LeaseId) -> bool {
        lease < self.first || self.revoked.contains_key(&lease)
    }

    pub fn revoked(&self) -> BTreeSet<LeaseId> {
        self.in_order.iter().copied().collect()
    }

    pub fn set_timeout(&mut self, timeout: Duration) {
        self.timeout = timeout;
    }

    pub fn were_known_at(&mut self, at: Timestamp) {
        self.known_at = self.known_at.max(at);
    }

    /// Whether a lease may have been revoked without this server knowing. A late write of its former holder could then
    /// arrive while others use the file.
    pub fn are_outdated(&self, now: Timestamp) -> bool {
        self.timeout > Duration::ZERO && now.since(self.known_at) > self.timeout / 2
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn later_revocations_do_not_displace_those_of_a_fence() {
        let all: Vec<LeaseId> = (1..MOST_REVOKED as u64 + 10).map(LeaseId).collect();
        let mut leases = Leases::default();
        leases.revoke(&all[..1]);
        leases.revoke_fenced(&all[..2]);
        leases.revoke(&all);
        assert_eq!([0, 1, 2].map(|n| leases.is_revoked(all[n])), [true, true, false]);
    }
}
