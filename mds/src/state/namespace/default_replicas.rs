//! The replicas of the files for which nobody has set any: one for each host that has joined, up to 3:2.
//!
//! Such an inode has 0 replicas in its policy, and passes that on like any other number. So the default rises for all of
//! them at once.
//!
//! Invariant: the default never falls.

use super::{DEFAULT_POLICY, Namespace};
use wire::ROOT;
use wire::attribute::Policy;

const UNSET: u8 = 0;

impl Namespace {
    /// The default stops rising here.
    pub(in crate::state) const MAX_DEFAULT_REPLICAS: u8 = 3;

    /// The policy that holds for an inode which has this one.
    pub(in crate::state) fn with_default(&self, own: Policy) -> Policy {
        if own.normal != UNSET {
            return own;
        }
        let normal = self.default_replicas;
        assert!(normal > 0, "only a cluster with a default has inodes without replicas");
        // Two hosts go on writing while one of them restarts.
        Policy { normal, minimum: (normal - 1).max(1), ..own }
    }

    pub(in crate::state) fn default_replicas(&self) -> u8 {
        self.default_replicas
    }

    pub(in crate::state) fn raise_default_replicas(&mut self, normal: u8) {
        assert!(normal > self.default_replicas, "the default falls to {normal} replicas");
        self.default_replicas = normal;
        self.properties.note_policy_change(ROOT);
    }

    /// Lets the root of a new cluster follow the default.
    pub(in crate::state) fn unset_root_replicas(&mut self) {
        self.raise_default_replicas(DEFAULT_POLICY.normal);
        let root = self.get_mut(ROOT).expect("a namespace has a root");
        root.policy = Policy { normal: UNSET, minimum: UNSET, ..root.policy };
    }

    /// Whether the replicas of the root follow the hosts.
    pub fn root_follows_hosts(&self) -> bool {
        self.get(ROOT).is_some_and(|root| root.policy.normal == UNSET)
    }

    /// Whether somebody is known to have set the replicas of the root.
    pub fn has_chosen_replicas(&self) -> bool {
        self.default_replicas > 0 && !self.root_follows_hosts()
    }
}
