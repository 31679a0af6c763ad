//! The redundancy of a chunk, from that of the files and snapshots that have it (docs/internals/clones.md).
//!
//! Invariant: a chunk survives as many failures, in as large a failure domain, as the most demanding of them asks for.
//! [`Redundancy::with`] alone decides that. `health` checks the result by other means (`report/protection.rs`).

use super::BasePolicy;
use crate::state::State;
use crate::state::chunks::Chunks;
use crate::state::namespace::{DEFAULT_POLICY, Namespace};
use crate::state::snapshots::Snapshots;
use shards::mutant::{Mutant, on};
use wire::attribute::Policy;
use wire::coding::Encoding;
use wire::mds_api::FailureDomain;
use wire::property::{ENCODING, PARITY_TIER};
use wire::{ChunkId, FileId};

/// What the `encoding` of a file asks for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Wish {
    /// Chunks stay as they are. So a clone of a coded template keeps its base, and so does a file in the trash.
    Unset,
    Replicated,
    Coded(Encoding),
}

/// What a file, or several files together, ask of a chunk.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Redundancy {
    policy: Policy,
    encoding: Wish,
    /// A base must survive the loss of this many fragments.
    min_parity: u8,
    /// It must also survive the loss of this many failure domains, and a base of `encoding` survives that many.
    min_domains: u8,
    domains_of_encoding: u8,
    /// Of the file that asks for the widest spread: its failure domain, how many of those it needs, and its `per-domain`.
    spread: (FailureDomain, usize, u8),
}

impl Redundancy {
    fn of_replicas(policy: Policy) -> Redundancy {
        let spread = (policy.domain, policy.domains_for(policy.normal.into()), policy.per_domain);
        Redundancy {
            policy,
            encoding: Wish::Unset,
            min_parity: 0,
            min_domains: 0,
            domains_of_encoding: 0,
            spread,
        }
    }

    fn of_file(policy: Policy, encoding: Wish, min_parity: u8) -> Redundancy {
        let parity = if let Wish::Coded(encoding) = encoding { encoding.parity } else { 0 };
        Redundancy {
            encoding,
            min_parity,
            min_domains: policy.domains_survived(min_parity),
            domains_of_encoding: policy.domains_survived(parity),
            ..Redundancy::of_replicas(policy)
        }
    }

    /// What satisfies both. The state machine depends on the counts of replicas, so their rule never changes.
    fn with(self, other: Redundancy) -> Redundancy {
        let (ours, theirs) = (self.policy, other.policy);
        let normal = ours.normal.max(theirs.normal);
        let spread = self.spread.max(other.spread);
        let (_, domains, most) = spread;
        let policy = Policy {
            normal,
            // The further replicas of another file have to fit into the same domains.
            per_domain: if most == 0 { 0 } else { most.max(normal / domains.max(1) as u8) },
            minimum: ours.minimum.max(theirs.minimum),
            domain: ours.domain.max(theirs.domain),
            tier: if theirs.normal > ours.normal { theirs.tier } else { ours.tier },
        };
        let weight = |of: &Redundancy| match of.encoding {
            Wish::Unset => (0, 0, 0, 0),
            Wish::Replicated => (1, 0, 0, 0),
            Wish::Coded(encoding) => (2, encoding.parity, of.domains_of_encoding, encoding.data),
        };
        Redundancy {
            policy,
            min_parity: self.min_parity.max(other.min_parity),
            min_domains: self.min_domains.max(other.min_domains),
            spread,
            ..std::cmp::max_by_key(self, other, weight)
        }
    }

    /// `base`: the encoding that the chunk has at present.
    fn wish(self, base: Option<Encoding>) -> Wish {
        let coded_as = match self.encoding {
            Wish::Coded(encoding) => Some(encoding),
            Wish::Unset => base,
            Wish::Replicated => None,
        };
        let is_too_weak = coded_as.is_some_and(|encoding| encoding.parity < self.min_parity)
            || matches!(self.encoding, Wish::Coded(_)) && self.domains_of_encoding < self.min_domains;
        if is_too_weak && !on(Mutant::CodeForAnyFile) { Wish::Replicated } else { self.encoding }
    }
}

/// The replicas, failure domain and tier that hold for a file's data.
pub fn placement_policy(namespace: &Namespace, snapshots: &Snapshots, file: FileId) -> Policy {
    namespace.with_default(placement_attributes(namespace, snapshots, file))
}

/// The same as an inode stores it, for one that is to follow the default as well.
pub(in crate::state) fn placement_attributes(
    namespace: &Namespace,
    snapshots: &Snapshots,
    file: FileId,
) -> Policy {
    namespace.get(snapshots.placed_like(namespace, file)).map_or(DEFAULT_POLICY, |inode| inode.policy)
}

/// The policy for the replicas of a chunk whose record names `file`.
pub(in crate::state) fn chunk_policy(
    namespace: &Namespace,
    chunks: &Chunks,
    snapshots: &Snapshots,
    chunk: ChunkId,
    file: FileId,
) -> Policy {
    let own = placement_policy(namespace, snapshots, file);
    let own = Policy { normal: own.normal.max(chunks.overlay_replicas(chunk)), ..own };
    let others = chunks
        .sample_of_files(chunk)
        .skip(1)
        .map(|file| Redundancy::of_replicas(placement_policy(namespace, snapshots, file)));
    others.fold(Redundancy::of_replicas(own), Redundancy::with).policy
}

pub fn wish_of_file(state: &State, file: FileId) -> Wish {
    let value = state.namespace().property(state.snapshots().placed_like(state.namespace(), file), ENCODING);
    wish_of(value.map(|(_, value)| value))
}

/// What satisfies all these base policies. `base`: the encoding that their chunk has at present.
pub(super) fn combined_wish(base_policies: impl Iterator<Item = BasePolicy>, base: Option<Encoding>) -> Wish {
    let each = base_policies
        .map(|base_policy| Redundancy::of_file(base_policy.policy, base_policy.wish, base_policy.min_parity));
    each.reduce(Redundancy::with).map_or(Wish::Unset, |all| all.wish(base))
}

pub(super) fn wish_of(encoding: Option<&str>) -> Wish {
    encoding.map_or(Wish::Unset, |value| Encoding::parse(value).map_or(Wish::Replicated, Wish::Coded))
}

/// The `parity-tier` that holds for a file's data.
pub fn parity_tier_of_file(state: &State, file: FileId) -> Option<u8> {
    let file = state.snapshots().placed_like(state.namespace(), file);
    state.namespace().inherited(file, PARITY_TIER)?.parse().ok()
}

/// A base follows the file of its oldest chunk, so a clone does not move the parity of its template.
pub fn parity_tier_of_base(state: &State, base: ChunkId) -> Option<u8> {
    state.namespace().properties().files_from(PARITY_TIER, FileId(0)).next()?;
    let oldest = state.chunks().coded().users_of(base).next()?;
    parity_tier_of_file(state, state.chunks().each_file_of(oldest).next()?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use wire::mds_api::FailureDomain::*;

    fn any_file() -> impl Strategy<Value = Redundancy> {
        let domain = prop::sample::select(vec![Disk, Host, Rack, Row, Room]);
        (1..5u8, domain, 0..5u8, 0..3u8).prop_map(|(normal, domain, kind, per_domain)| {
            let (encoding, min_parity) = match kind {
                0 => (Wish::Unset, normal - 1),
                4 => (Wish::Replicated, normal - 1),
                parity => (Wish::Coded(Encoding { data: 4, parity }), parity),
            };
            let policy = Policy { normal, minimum: 1, tier: 0, domain, per_domain };
            Redundancy::of_file(policy, encoding, min_parity)
        })
    }

    #[test]
    fn two_fragments_on_a_host_do_not_serve_a_file_that_is_to_survive_two_hosts() {
        let stacked = Policy { normal: 3, minimum: 2, tier: 0, domain: Host, per_domain: 2 };
        let apart = Policy { per_domain: 0, ..stacked };
        let coded = Wish::Coded(Encoding { data: 4, parity: 2 });
        let with_clone = |template, clone| {
            Redundancy::of_file(template, coded, 2)
                .with(Redundancy::of_file(clone, Wish::Unset, 2))
                .wish(None)
        };
        assert_eq!(with_clone(stacked, stacked), coded);
        assert_eq!(with_clone(apart, stacked), coded);
        assert_eq!(with_clone(stacked, apart), Wish::Replicated);
    }

    proptest! {
        #[test]
        fn a_chunk_survives_what_each_file_asks_for_in_any_order(
            files in prop::collection::vec(any_file(), 1..5), parity in prop::option::of(1..4u8)
        ) {
            let base = parity.map(|parity| Encoding { data: 2, parity });
            let all = files.iter().copied().reduce(Redundancy::with).unwrap();
            prop_assert_eq!(files.iter().rev().copied().reduce(Redundancy::with), Some(all));
            let stored_as = match all.wish(base) {
                Wish::Coded(encoding) => Some(encoding),
                Wish::Unset => base,
                Wish::Replicated => None,
            };
            for file in &files {
                prop_assert!(all.policy.normal >= file.policy.normal && all.policy.domain >= file.policy.domain);
                let domains = |policy: &Policy| (policy.domain, policy.domains_for(policy.normal.into()));
                prop_assert!(domains(&all.policy) >= domains(&file.policy));
                prop_assert!(stored_as.is_none_or(|encoding| encoding.parity >= file.min_parity));
            }
            // A chunk that was thawed or sealed for its files stays so.
            prop_assert!([Wish::Unset, all.wish(base)].contains(&all.wish(stored_as)));
        }
    }
}
