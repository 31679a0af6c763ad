//! The redundancy of a chunk, from that of the files and snapshots that have it (docs/internals/clones.md).
//!
//! Invariant: a chunk survives as many failures, in as large a failure domain, as the most demanding of them asks for.
//! [`Redundancy::with`] alone decides that. `health` checks the result by other means (`report/protection.rs`).

use super::inherited::Inherited;
use super::mirrors::is_staging;
use crate::state::State;
use crate::state::chunks::Chunks;
use crate::state::namespace::{DEFAULT_POLICY, Namespace};
use crate::state::snapshots::Snapshots;
use shards::sabotage::{Sabotage, on};
use wire::attribute::Policy;
use wire::coding::Encoding;
use wire::mds_api::FailureDomain;
use wire::property::{ENCODING, PARITY_TIER};
use wire::{ChunkId, FileId, ROOT};

/// With no more files, each of them is asked.
const FEW_FILES: usize = 16;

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
        if is_too_weak && !on(Sabotage::CodeForAnyFile) { Wish::Replicated } else { self.encoding }
    }
}

/// The replicas, failure domain and tier that hold for a file's data.
pub fn placement_policy(namespace: &Namespace, snapshots: &Snapshots, file: FileId) -> Policy {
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

/// Whether a chunk is to be coded, and how.
pub fn wish_of_chunk(state: &State, chunk: ChunkId) -> Wish {
    WishSearch::default().advance(state, chunk, usize::MAX).expect("no file is left")
}

/// [`wish_of_chunk`] in steps, because a template's chunk can have more files than one turn may visit. A change between
/// two steps can be missed, so the result is only a hint.
#[derive(Default)]
pub struct WishSearch {
    /// The chunk, the file to go on with, and what those before it ask for.
    unfinished: Option<(ChunkId, FileId, Redundancy)>,
}

impl WishSearch {
    /// `None` if more than `most_files` are left to visit. The next call for the same chunk then goes on.
    pub fn advance(&mut self, state: &State, chunk: ChunkId, most_files: usize) -> Option<Wish> {
        let chunks = state.chunks();
        let base = chunks.coded().base_link(chunk).and_then(|link| chunks.coded().base(link.base));
        let base = base.map(|base| base.encoding());
        if base.is_none() && state.namespace().properties().files_from(ENCODING, FileId(0)).next().is_none() {
            return Some(Wish::Unset);
        }
        if chunks.file_count(chunk) <= FEW_FILES {
            let all = redundancy_of_files(state, chunks.each_file_of(chunk));
            return Some(all.map_or(Wish::Unset, |all| all.wish(base)));
        }
        let encodings = Inherited::of(state.namespace(), ENCODING);
        let (first, before) = match self.unfinished.take().filter(|(of, ..)| *of == chunk) {
            Some((_, first, before)) => (first, before),
            None => match wish_of_sample(state, chunk, base, &encodings) {
                Some(wish) => return Some(wish),
                None => {
                    let own = redundancy_of_files(state, chunks.each_file_of(chunk).take(1));
                    (FileId(0), own.expect("a chunk has a file"))
                }
            },
        };
        let mut files = chunks.sharers_from(chunk, first);
        let visited = redundancy_of_kinds(state, files.by_ref().take(most_files), &encodings);
        let all = visited.into_iter().fold(before, Redundancy::with);
        self.unfinished = files.next().map(|next| (chunk, next, all));
        self.unfinished.is_none().then(|| all.wish(base))
    }
}

fn redundancy_of_files(state: &State, files: impl Iterator<Item = FileId>) -> Option<Redundancy> {
    let of_file = |file| {
        let policy = placement_policy(state.namespace(), state.snapshots(), file);
        Redundancy::of_file(policy, wish_of_file(state, file), min_parity_of(state, file))
    };
    files.map(of_file).reduce(Redundancy::with)
}

/// The files of a chunk need no visit if no value that the cluster has could change the result, with any of their policies.
fn wish_of_sample(
    state: &State,
    chunk: ChunkId,
    base: Option<Encoding>,
    encodings: &Inherited<'_>,
) -> Option<Wish> {
    let values = encodings.values()?;
    let sample = Vec::from_iter(state.chunks().sample_of_files(chunk));
    let least = redundancy_of_files(state, sample.iter().copied()).expect("a chunk has a file");
    let policies = sample.iter().map(|file| placement_policy(state.namespace(), state.snapshots(), *file));
    let with_each_value = |policy| {
        let values = values.iter().map(|value| Some(*value)).chain([None]);
        values.map(move |value| Redundancy::of_file(policy, wish_of(value), parity_for(value, policy)))
    };
    let most = policies.flat_map(with_each_value).fold(least, Redundancy::with);
    let outcome = |of: Redundancy| (of.encoding, of.domains_of_encoding, of.wish(base));
    (outcome(most) == outcome(least)).then(|| least.wish(base))
}

/// Like [`redundancy_of_files`], for the clones of a template, of which thousands ask for a few things only.
fn redundancy_of_kinds(
    state: &State,
    files: impl Iterator<Item = FileId>,
    encodings: &Inherited<'_>,
) -> Option<Redundancy> {
    let namespace = state.namespace();
    let mut kinds = Vec::new();
    let is_of_new_kind = |file: &FileId| {
        let file = state.snapshots().placed_like(namespace, *file);
        let policy = namespace.get(file).map(|inode| inode.policy);
        let kind = (
            policy,
            encodings.nearest(namespace.upwards(file)),
            encodings.nearest(namespace.counted_upwards(file)),
        );
        let is_new = !kinds.contains(&kind);
        // A file that is about to go asks for less than the others of its kind.
        if is_new && is_lasting(state, file) {
            kinds.push(kind);
        }
        is_new
    };
    redundancy_of_files(state, files.filter(is_of_new_kind))
}

fn wish_of(encoding: Option<&str>) -> Wish {
    encoding.map_or(Wish::Unset, |value| Encoding::parse(value).map_or(Wish::Replicated, Wish::Coded))
}

fn parity_for(encoding: Option<&str>, policy: Policy) -> u8 {
    match wish_of(encoding) {
        Wish::Coded(encoding) => encoding.parity,
        Wish::Unset | Wish::Replicated => policy.normal.saturating_sub(1),
    }
}

/// How many failures a file's coded data has to survive: as many as its encoding, or without one as its replicas.
pub fn min_parity_of(state: &State, file: FileId) -> u8 {
    // A thaw for a file that is about to go would only be undone.
    let Some(file) = [state.snapshots().placed_like(state.namespace(), file), file]
        .into_iter()
        .find(|file| is_lasting(state, *file))
    else {
        return 0;
    };
    let policy = placement_policy(state.namespace(), state.snapshots(), file);
    parity_for(state.namespace().inherited(file, ENCODING), policy)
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

/// False for a file that was removed while open, is in a deleted snapshot, or is staged for a transfer.
fn is_lasting(state: &State, file: FileId) -> bool {
    state.namespace().counted_upwards(file).take_while(|at| !is_staging(state.namespace(), *at)).last()
        == Some(ROOT)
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
