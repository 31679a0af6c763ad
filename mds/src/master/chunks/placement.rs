//! Chooses chunk servers for replicas: spread over failure domains, on the right tier, at random by space and load.
//!
//! [`Pool`] makes all choices of the master: within `copysets` if it can, and otherwise with [`choose`].
//!
//! Invariants:
//! - two replicas share a failure domain only if no server in another one can take one of them;
//! - no choice puts more into a failure domain than `per-domain` allows, even if the set stays short;
//! - separate failure domains matter more than the tier: data on the wrong disks is slow, not lost;
//! - a replica is moved only if the set comes closer to its policy ([`Deviation`]), so moves come to an end.

mod bases;
pub mod claims;
mod copysets;
mod pool;

pub use bases::BasePolicy;
pub use claims::{Claim, Missing};
pub use copysets::{RingPosition, has_copysets};
pub use pool::{Availability, Pool, Random, TierSpace};

use crate::state::queries;
use shards::mutant::{Mutant, on};
use std::collections::{BTreeMap, BTreeSet};
use wire::CsId;
use wire::attribute::Policy;
use wire::mds_api::FailureDomain;

/// Candidates that are ranked first if there are many.
const SAMPLE: usize = 64;
/// A server that is more than so many margins of the balance below its share is *underfull*: it is filled before data moves
/// between others.
pub const UNDERFULL: f64 = 0.5;

/// What the master knows about a CS.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub struct CsView {
    pub cs: CsId,
    pub host_id: [u8; 16],
    /// room.row.rack, or empty.
    pub location: String,
    pub tier: u8,
    /// As the server has told this master.
    pub is_flash: bool,
    pub free_bytes: u64,
    pub total_bytes: u64,
    /// New replicas leave this much free, for the growth of those that are there.
    pub margin_bytes: u64,
    /// Requests waiting, or any measure that grows with load.
    pub load: u32,
    /// It is being removed from the cluster: all it holds must go elsewhere.
    pub leaving: bool,
}

impl CsView {
    /// Bytes that new chunks may take.
    pub fn room_bytes(&self) -> u64 {
        self.room_for(Claim::NewData)
    }
}

/// How far a set of replicas is from its policy; the default is no deviation. Earlier fields weigh more.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct Deviation {
    /// Replicas beyond the first one in each failure domain, or beyond `per-domain`.
    pub shared: usize,
    /// Replicas on servers that are being removed.
    pub leaving: usize,
    /// Replicas on servers of another tier.
    pub other_tier: usize,
    /// With `per-domain`, or domains wider than a host: replicas beyond the first one on each host, and those that
    /// [`is_crowded`] finds. That is repaired if there is another place.
    pub stacked: usize,
}

impl Deviation {
    pub fn of(set: &[&CsView], policy: &Policy) -> Deviation {
        let repeats = |at: usize| is_domain_full(set[at], &set[..at], policy);
        let counts_hosts = policy.is_capped() || policy.domain > FailureDomain::Host;
        let is_stacked =
            |at: usize| counts_hosts && set[..at].iter().any(|other| other.host_id == set[at].host_id);
        Deviation {
            shared: (0..set.len()).filter(|&at| repeats(at)).count(),
            leaving: set.iter().filter(|v| v.leaving).count(),
            other_tier: set.iter().filter(|v| v.tier != policy.tier).count(),
            stacked: (0..set.len()).filter(|&at| is_stacked(at)).count()
                + (0..set.len()).filter(|&at| is_crowded(set[at], &set[..at], policy)).count(),
        }
    }

    /// What is wrong for certain. Not the wrong tier if there is no right one: new files are on tier 0, and perhaps no server
    /// is. Nor a shared host that `per-domain` allows.
    pub fn within(self, tiers: &BTreeSet<u8>, policy: &Policy) -> Deviation {
        let wrong = Deviation { stacked: 0, ..self };
        if tiers.contains(&policy.tier) { wrong } else { wrong.on_any_tier() }
    }

    /// The same without the wrong tier, for replicas that leave a full one.
    pub fn on_any_tier(self) -> Deviation {
        Deviation { other_tier: 0, ..self }
    }

    /// Whether the set violates the attributes of its file (replicas on leaving servers don't).
    pub fn breaks_policy(&self) -> bool {
        self.shared > 0 || self.other_tier > 0
    }
}

pub fn domain_of(view: &CsView, domain: FailureDomain) -> (CsId, &[u8]) {
    queries::domain_of(view.cs, &view.host_id, &view.location, domain)
}

pub fn are_together(a: &CsView, b: &CsView, domain: FailureDomain) -> bool {
    domain_of(a, domain) == domain_of(b, domain)
}

/// Whether the failure domain of a place has all the replicas that it should have, in `others`.
pub fn is_domain_full(place: &CsView, others: &[&CsView], policy: &Policy) -> bool {
    let neighbours =
        others.iter().filter(|other| other.cs != place.cs && are_together(other, place, policy.domain));
    neighbours.count() >= policy.most_per_domain()
}

/// Whether `per-domain` allows a replica beside `others`, although writes would then stop with the loss of its failure domain.
fn is_crowded(place: &CsView, others: &[&CsView], policy: &Policy) -> bool {
    let spare = policy.normal.saturating_sub(policy.minimum).max(1);
    let neighbours = others.iter().filter(|other| are_together(other, place, policy.domain));
    policy.per_domain > spare && neighbours.count() >= spare.into()
}

/// Whether `per-domain` forbids a place beside `others`.
pub fn is_forbidden(place: &CsView, others: &[&CsView], policy: &Policy) -> bool {
    policy.is_capped() && is_domain_full(place, others, policy) && !on(Mutant::FillSurvivingRoom)
}

/// How many replicas of a chunk these servers can take, with at most `most` in each failure domain.
pub fn places<'a>(
    servers: impl IntoIterator<Item = &'a CsView>,
    domain: FailureDomain,
    most: usize,
) -> usize {
    domain_sizes(servers, domain).into_iter().map(|size| most.min(size)).sum()
}

/// How many of these servers each of their failure domains has.
pub fn domain_sizes<'a>(servers: impl IntoIterator<Item = &'a CsView>, domain: FailureDomain) -> Vec<usize> {
    let mut sizes = BTreeMap::<_, usize>::new();
    servers.into_iter().for_each(|view| *sizes.entry(domain_of(view, domain)).or_default() += 1);
    sizes.into_values().collect()
}

/// The tiers of all servers that stay.
pub fn tiers(servers: &BTreeMap<CsId, CsView>) -> BTreeSet<u8> {
    servers.values().filter(|v| !v.leaving).map(|v| v.tier).collect()
}

/// How bad a place beside others is: neighbours in the policy's domain beyond its maximum, then a wrong tier, then any
/// neighbours there and in smaller domains (replicas that have to share a row need not share a host). The default is as good
/// as can be.
type Rank = (usize, bool, usize, [usize; 3]);

fn rank(view: &CsView, policy: &Policy, taken: &[&CsView]) -> Rank {
    let neighbours = |domain| taken.iter().filter(|t| are_together(t, view, domain)).count();
    let smaller = [FailureDomain::Row, FailureDomain::Rack, FailureDomain::Host]
        .map(|domain| if domain < policy.domain { neighbours(domain) } else { 0 });
    let in_domain = neighbours(policy.domain);
    ((in_domain + 1).saturating_sub(policy.most_per_domain()), view.tier != policy.tier, in_domain, smaller)
}

/// Whether a place beside `taken` is no worse than another one.
pub fn is_as_good(place: &CsView, other: &CsView, policy: &Policy, taken: &[&CsView]) -> bool {
    rank(place, policy, taken) <= rank(other, policy, taken)
}

/// The best of these places in the pool, and their rank.
fn best_of(
    pool: &[&CsView],
    places: impl Iterator<Item = usize>,
    policy: &Policy,
    taken: &[&CsView],
) -> (Rank, Vec<usize>) {
    let ranks: Vec<(Rank, usize)> = places.map(|at| (rank(pool[at], policy, taken), at)).collect();
    let best = ranks.iter().map(|(rank, _)| *rank).min().expect("there are places");
    (best, ranks.into_iter().filter(|(rank, _)| *rank == best).map(|(_, at)| at).collect())
}

/// Chooses up to `count` servers, beside `taken` (the existing replicas). `None` if fewer than `least` are available.
pub fn choose(
    candidates: &[&CsView],
    policy: &Policy,
    count: usize,
    least: usize,
    taken: &[&CsView],
    random: &mut dyn FnMut() -> u64,
) -> Option<Vec<CsId>> {
    let free = |v: &&CsView| taken.iter().all(|t| t.cs != v.cs);
    let mut pool: Vec<&CsView> = candidates.iter().copied().filter(free).collect();
    if pool.len() < least || pool.is_empty() {
        return None;
    }
    let mut taken = taken.to_vec();
    let mut chosen = Vec::new();
    while chosen.len() < count && !pool.is_empty() {
        // In a large cluster most places are as good as can be: all are ranked only if few of a sample are. The sample is
        // even, so that it has its share of each host and of new, empty servers.
        let step = (pool.len() / SAMPLE).max(1);
        let first = if step > 1 { random() as usize % step } else { 0 };
        let (best, mut among) = best_of(&pool, (first..pool.len()).step_by(step), policy, &taken);
        if step > 1 && (best != Rank::default() || among.len() < SAMPLE / 4) {
            among = best_of(&pool, 0..pool.len(), policy, &taken).1;
        }
        let picked = pool.swap_remove(pick(&pool, &among, random));
        if is_forbidden(picked, &taken, policy) {
            break; // and so is every other place
        }
        taken.push(picked);
        chosen.push(picked.cs);
    }
    (chosen.len() >= least.min(count)).then_some(chosen)
}

/// Grows with free space, and falls with load.
fn weight(view: &CsView) -> u128 {
    (u128::from((view.free_bytes >> 20).max(1)) * 64 / (64 + u128::from(view.load))).max(1)
}

/// One of the candidates at random, weighted by free space and load.
fn pick(pool: &[&CsView], among: &[usize], random: &mut dyn FnMut() -> u64) -> usize {
    let weights: Vec<u128> = among.iter().map(|&i| weight(pool[i])).collect();
    let mut at = u128::from(random()) % weights.iter().sum::<u128>();
    for (&i, w) in among.iter().zip(&weights) {
        if at < *w {
            return i;
        }
        at -= w;
    }
    among[0]
}

/// Whether a set comes closer to its policy if its surplus replica leaves first and another one is made then.
pub fn improves_by_leaving(
    set: &[&CsView],
    candidates: &[&CsView],
    policy: &Policy,
    random: &mut dyn FnMut() -> u64,
) -> bool {
    let leaver = surplus(set, policy);
    let mut after: Vec<&CsView> = set.iter().copied().filter(|v| Some(v.cs) != leaver).collect();
    let Some(chosen) = choose(candidates, policy, 1, 1, &after, random) else { return false };
    after.extend(candidates.iter().find(|c| c.cs == chosen[0]));
    Deviation::of(&after, policy) < Deviation::of(set, policy)
}

/// The replica that a set can spare best, by policy, then by free space. The first (the primary) stays if it may.
pub fn surplus(set: &[&CsView], policy: &Policy) -> Option<CsId> {
    let fill = |v: &CsView| 1000 - v.free_bytes.min(v.total_bytes) * 1000 / v.total_bytes.max(1);
    let worth_keeping =
        |&at: &usize| (Deviation::of(&without(set, at), policy), at == 0, u64::MAX - fill(set[at]));
    (0..set.len()).min_by_key(worth_keeping).map(|at| set[at].cs)
}

/// The replicas that remain when all of the [`surplus`] has left.
pub fn without_surplus<'a>(mut set: Vec<&'a CsView>, policy: &Policy) -> Vec<&'a CsView> {
    while set.len() > usize::from(policy.normal) {
        let leaver = surplus(&set, policy).expect("the set is not empty");
        set.retain(|server| server.cs != leaver);
    }
    set
}

fn without<'a>(set: &[&'a CsView], at: usize) -> Vec<&'a CsView> {
    let mut rest = set.to_vec();
    rest.remove(at);
    rest
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    pub(super) fn view(cs: u32, host: u8, tier: u8, free_gb: u64) -> CsView {
        let (free_bytes, total_bytes) = (free_gb << 30, 100 << 30);
        CsView { cs: CsId(cs), host_id: [host; 16], tier, free_bytes, total_bytes, ..CsView::default() }
    }

    fn at(location: &str, view: CsView) -> CsView {
        CsView { location: location.into(), ..view }
    }

    pub const POLICY: Policy =
        Policy { normal: 3, minimum: 2, tier: 0, domain: FailureDomain::Host, per_domain: 0 };

    fn random() -> impl FnMut() -> u64 {
        seeded(1)
    }

    pub(super) fn seeded(mut x: u64) -> impl FnMut() -> u64 {
        move || {
            x = x.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            x >> 7
        }
    }

    fn views<'a>(all: &'a [CsView], of: &[CsId]) -> Vec<&'a CsView> {
        of.iter().map(|cs| all.iter().find(|v| v.cs == *cs).unwrap()).collect()
    }

    fn improve(
        set: &[&CsView],
        candidates: &[&CsView],
        policy: &Policy,
        random: Random,
    ) -> Option<(CsId, CsId)> {
        let pool = Pool::new(candidates.iter().map(|view| ((*view).clone(), Availability::Open)), 4);
        pool.improve(set, policy, &|_| true, random)
    }

    fn deviation(all: &[CsView], of: &[CsId], policy: &Policy) -> Deviation {
        Deviation::of(&views(all, of), policy)
    }

    fn pick_some(
        all: &[CsView],
        policy: &Policy,
        count: usize,
        least: usize,
        random: &mut dyn FnMut() -> u64,
    ) -> Option<Vec<CsId>> {
        choose(&all.iter().collect::<Vec<_>>(), policy, count, least, &[], random)
    }

    #[test]
    fn hosts_are_distinct_while_there_are_enough() {
        let all: Vec<CsView> = (0..9).map(|i| view(i, (i / 3) as u8, 0, 50)).collect();
        let mut r = random();
        for _ in 0..200 {
            let chosen = pick_some(&all, &POLICY, 3, 3, &mut r).unwrap();
            let hosts: BTreeSet<u32> = chosen.iter().map(|c| c.0 / 3).collect();
            assert_eq!((hosts.len(), deviation(&all, &chosen, &POLICY)), (3, Deviation::default()));
        }
        let one_host: Vec<CsView> = (0..3).map(|i| view(i, 1, 0, 50)).collect();
        let chosen = pick_some(&one_host, &POLICY, 3, 3, &mut r).unwrap();
        assert_eq!(deviation(&one_host, &chosen, &POLICY), Deviation { shared: 2, ..Deviation::default() });
    }

    #[test]
    fn three_replicas_take_three_racks_although_fragments_may_share_one() {
        let policy = Policy { domain: FailureDomain::Rack, per_domain: 2, ..POLICY };
        let all: Vec<CsView> =
            (0..60).map(|i| at(&format!("a.1.r{}", i % 3), view(i, i as u8, 0, 50))).collect();
        let pool = Pool::new(all.iter().map(|view| (view.clone(), Availability::Open)), 4);
        let racks = |set: &[CsId]| BTreeSet::from_iter(set.iter().map(|cs| cs.0 % 3)).len();
        let mut r = random();
        for _ in 0..100 {
            assert_eq!(racks(&pool.place(&policy, (3, 3), &[], &|_| true, &mut r).unwrap()), 3);
        }
        let mut set = [0, 3, 1].map(CsId);
        assert!(pool.can_unstack(&pool.views(&set), &policy));
        let (from, to) = pool.improve(&pool.views(&set), &policy, &|_| true, &mut r).unwrap();
        set.iter_mut().filter(|cs| **cs == from).for_each(|cs| *cs = to);
        assert_eq!((racks(&set), pool.can_unstack(&pool.views(&set), &policy)), (3, false));
    }

    #[test]
    fn a_shared_rack_is_shared_by_different_hosts() {
        let policy = Policy { domain: FailureDomain::Rack, ..POLICY };
        // Two racks; in the first, hosts with many disks.
        let mut all: Vec<CsView> = (0..12).map(|i| at("a.1.r1", view(i, (i / 4) as u8, 0, 50))).collect();
        all.push(at("a.1.r2", view(12, 9, 0, 50)));
        let mut r = random();
        for _ in 0..200 {
            let chosen = pick_some(&all, &policy, 3, 3, &mut r).unwrap();
            let hosts: BTreeSet<[u8; 16]> = views(&all, &chosen).iter().map(|v| v.host_id).collect();
            assert_eq!((hosts.len(), deviation(&all, &chosen, &policy).shared), (3, 1));
        }
    }

    #[test]
    fn domains_are_paths_and_unknown_places_are_one() {
        let (a, b) = (at("a.1.r1", view(1, 1, 0, 5)), at("b.1.r1", view(2, 2, 0, 5)));
        for domain in [FailureDomain::Rack, FailureDomain::Row, FailureDomain::Room] {
            assert!(!are_together(&a, &b, domain), "{domain:?}");
            assert!(are_together(&view(1, 1, 0, 5), &view(2, 2, 0, 5), domain), "{domain:?}");
        }
        let c = at("a.1.r2", view(3, 1, 0, 5));
        assert!(are_together(&a, &c, FailureDomain::Row) && !are_together(&a, &c, FailureDomain::Rack));
    }

    #[test]
    fn too_few_are_refused_and_other_tiers_are_better_than_none() {
        let two = [view(1, 1, 1, 5), view(2, 2, 1, 5)];
        let mut r = random();
        assert_eq!(pick_some(&two, &POLICY, 3, 3, &mut r), None);
        let chosen = pick_some(&two, &POLICY, 3, 2, &mut r).unwrap();
        assert_eq!(deviation(&two, &chosen, &POLICY).other_tier, 2);
        // The wanted tier has one host only: the second replica goes elsewhere rather than beside the first.
        let mixed = [view(1, 1, 0, 5), view(2, 1, 0, 5), view(3, 2, 1, 5)];
        let chosen = pick_some(&mixed, &POLICY, 2, 2, &mut r).unwrap();
        assert_eq!(deviation(&mixed, &chosen, &POLICY), Deviation { other_tier: 1, ..Deviation::default() });
    }

    #[test]
    fn a_tier_is_missed_while_a_server_of_it_stays() {
        let mut all = [view(1, 1, 1, 5), view(2, 2, 0, 5)];
        let missed = |all: &[CsView]| {
            let tiers = tiers(&all.iter().map(|v| (v.cs, v.clone())).collect());
            deviation(all, &[CsId(1)], &POLICY).within(&tiers, &POLICY).other_tier
        };
        assert_eq!((missed(&all), missed(&all[..1])), (1, 0));
        all[1].leaving = true;
        assert_eq!(missed(&all), 0);
    }

    #[test]
    fn space_weighs() {
        let two = [view(1, 1, 0, 90), view(2, 2, 0, 10)];
        let mut r = random();
        let first =
            (0..1000).filter(|_| pick_some(&two, &POLICY, 1, 1, &mut r).unwrap()[0] == CsId(1)).count();
        assert!((800..980).contains(&first), "{first}");
    }

    #[test]
    fn among_many_servers_space_weighs_too_and_the_only_right_one_is_found() {
        let free_gb = |i: u32| if i < 500 { 90 } else { 10 };
        let mut all: Vec<CsView> = (0..1000).map(|i| view(i, (i / 4) as u8, 0, free_gb(i))).collect();
        all[777].tier = 1;
        let (mut r, mut emptier) = (random(), 0);
        for _ in 0..200 {
            let chosen = pick_some(&all, &POLICY, 3, 3, &mut r).unwrap();
            assert_eq!(deviation(&all, &chosen, &POLICY), Deviation::default());
            emptier += chosen.iter().filter(|cs| cs.0 < 500).count();
        }
        assert!((500..580).contains(&emptier), "{emptier} of 600, nine in ten are expected");
        let other_tier = Policy { tier: 1, ..POLICY };
        assert_eq!(pick_some(&all, &other_tier, 1, 1, &mut r), Some(vec![CsId(777)]));
    }

    #[test]
    fn load_weighs() {
        let two = [CsView { load: 64 * 9, ..view(1, 1, 0, 50) }, view(2, 2, 0, 50)];
        let mut r = random();
        let first =
            (0..1000).filter(|_| pick_some(&two, &POLICY, 1, 1, &mut r).unwrap()[0] == CsId(1)).count();
        assert!((50..150).contains(&first), "{first}");
    }

    #[test]
    fn the_surplus_replica_is_the_one_that_breaks_the_policy() {
        let all = [view(1, 1, 0, 50), view(2, 2, 0, 10), view(3, 3, 0, 50), view(4, 1, 0, 90)];
        let of = |ids: &[u32]| {
            let ids: Vec<CsId> = ids.iter().map(|n| CsId(*n)).collect();
            surplus(&views(&all, &ids), &POLICY)
        };
        assert_eq!(of(&[1, 2, 3, 4]), Some(CsId(4)), "beside the primary");
        assert_eq!(of(&[3, 1, 4]), Some(CsId(1)), "of two on one host the fuller one");
        assert_eq!(of(&[2, 1, 3]), Some(CsId(1)), "the primary stays, though it is fuller");
        let tiers = Policy { tier: 1, ..POLICY };
        let all = [view(1, 1, 0, 50), view(2, 2, 1, 50), view(3, 3, 1, 50)];
        assert_eq!(
            surplus(&all.iter().collect::<Vec<_>>(), &tiers),
            Some(CsId(1)),
            "the primary, if it must"
        );
    }

    #[test]
    fn a_leaving_server_is_left_but_not_for_a_shared_domain() {
        let mut all = [view(1, 1, 0, 50), view(2, 2, 0, 50), view(3, 3, 0, 50), view(4, 1, 0, 90)];
        all[2].leaving = true;
        let set: Vec<CsId> = [1, 2, 3].map(CsId).to_vec();
        let mut r = random();
        // The only other server is on the host of the first.
        assert_eq!(improve(&views(&all, &set), &[&all[3]], &POLICY, &mut r), None);
        let new = view(5, 5, 1, 50);
        let to = improve(&views(&all, &set), &[&all[3], &new], &POLICY, &mut r);
        assert_eq!(to, Some((CsId(3), CsId(5))), "another tier is less of an evil");
        assert_eq!(
            surplus(&all[..3].iter().rev().collect::<Vec<_>>(), &POLICY),
            Some(CsId(3)),
            "though it leads"
        );
    }

    #[test]
    fn a_maximum_is_kept_though_the_set_stays_short() {
        let policy = Policy { normal: 4, domain: FailureDomain::Room, per_domain: 2, ..POLICY };
        let all: Vec<CsView> =
            (0..12).map(|i| at(["a", "b"][i as usize / 6], view(i, i as u8 / 2, 0, 50))).collect();
        let mut r = random();
        for _ in 0..100 {
            for (servers, count) in [(&all[..], 4), (&all[..6], 2)] {
                let chosen = pick_some(servers, &policy, 4, 2, &mut r).unwrap();
                assert_eq!((chosen.len(), deviation(&all, &chosen, &policy)), (count, Deviation::default()));
            }
        }
        assert_eq!(pick_some(&all[..6], &policy, 4, 3, &mut r), None);
        assert_eq!(deviation(&all, &[0, 2, 4, 6].map(CsId), &policy).shared, 1);
    }

    fn any_cluster() -> impl Strategy<Value = Vec<CsView>> {
        let server = (0u8..6, 0u8..3, 0u8..2, 0u8..3, 0u8..2, 1u64..100);
        proptest::collection::vec(server, 1..24).prop_map(|servers| {
            let views = servers.into_iter().enumerate().map(|(n, (host, rack, row, room, tier, free))| {
                at(&format!("room{room}.row{row}.rack{rack}"), view(n as u32, host, tier, free))
            });
            views.collect()
        })
    }

    fn any_policy() -> impl Strategy<Value = Policy> {
        use FailureDomain::*;
        let domain = proptest::sample::select(vec![Disk, Host, Rack, Row, Room]);
        (1u8..6, 0u8..2, domain).prop_map(|(normal, tier, domain)| Policy {
            normal,
            minimum: 1,
            tier,
            domain,
            per_domain: 0,
        })
    }

    proptest! {
        #[test]
        fn no_domain_is_shared_while_another_choice_exists(
            all in any_cluster(), policy in any_policy(), seed in any::<u64>()
        ) {
            let chosen = pick_some(&all, &policy, policy.normal.into(), 1, &mut seeded(seed)).unwrap();
            let distinct: BTreeSet<CsId> = chosen.iter().copied().collect();
            prop_assert_eq!(distinct.len(), chosen.len());
            prop_assert_eq!(chosen.len(), all.len().min(policy.normal.into()));
            let mut domains: Vec<&CsView> = Vec::new();
            for v in &all {
                if domains.iter().all(|d| !are_together(d, v, policy.domain)) {
                    domains.push(v);
                }
            }
            let shared = deviation(&all, &chosen, &policy).shared;
            prop_assert_eq!(shared, chosen.len() - chosen.len().min(domains.len()));
        }

        /// From any set, moves come to an end within a few steps, where no other set of servers shares less.
        #[test]
        fn moves_mend_every_set_and_stop(
            all in any_cluster(), policy in any_policy(), seed in any::<u64>()
        ) {
            let mut r = seeded(seed);
            let mut set: Vec<CsId> = all.iter().map(|v| v.cs).collect();
            while set.len() > usize::from(policy.normal) {
                set.remove((r() % set.len() as u64) as usize);
            }
            let ideal = pick_some(&all, &policy, set.len(), 1, &mut r).unwrap();
            let mut moves = 0;
            while let Some((from, to)) = improve(&views(&all, &set), &all.iter().collect::<Vec<_>>(), &policy, &mut r) {
                let before = deviation(&all, &set, &policy);
                prop_assert!(set.contains(&from) && !set.contains(&to));
                set.retain(|cs| *cs != from);
                set.push(to);
                prop_assert!(deviation(&all, &set, &policy) < before);
                moves += 1;
                prop_assert!(moves <= 2 * set.len(), "no end");
            }
            let shared = deviation(&all, &set, &policy).shared;
            prop_assert_eq!(shared, deviation(&all, &ideal, &policy).shared);
        }

        /// A replica more than needed leaves without harm to the policy, if that is possible.
        #[test]
        fn the_surplus_leaves_the_best_set(all in any_cluster(), policy in any_policy()) {
            let set: Vec<&CsView> = all.iter().take(6).collect();
            let victim = surplus(&set, &policy).unwrap();
            let rest: Vec<&CsView> = set.iter().copied().filter(|v| v.cs != victim).collect();
            for at in 0..set.len() {
                prop_assert!(Deviation::of(&rest, &policy) <= Deviation::of(&without(&set, at), &policy));
            }
        }
    }
}
