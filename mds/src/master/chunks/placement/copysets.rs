//! Copysets: the groups of servers that may hold a chunk together. The fewer there are, the less likely it is that disks
//! which fail at the same time hold all of some chunk (docs/internals/placement.md).
//!
//! They are a function of the servers and their ring positions, so no master has to store them. The positions are on
//! several rings. On each ring, every ring position forms a copyset with the next ones that are in other failure domains.
//! So neighbouring copysets differ in one server, and a ring position that comes or goes changes mostly those around it.
//!
//! A vacant ring position stays on the rings. What remains of each of its copysets is an *orphan*, which *stand-ins* complete.
//!
//! Invariants:
//! - the members of a copyset are in different failure domains, or within `per-domain` and in as many domains and hosts as possible;
//! - no server has more partners than [`partner_limit`];
//! - a ring position that becomes vacant ends only copysets of its own server and of stand-ins.

use super::{CsView, domain_of};
use std::collections::{BTreeMap, BTreeSet};
use wire::CsId;
use wire::attribute::Policy;

/// Rings beyond those that the limit pays for. They supply the servers that met a partner twice.
const SPARE_RINGS: usize = 2;
/// The search for other domains ends after this many servers for each member.
const MAX_SKIPS: usize = 8;
/// Fractions of 2^64 whose multiples spread evenly around a ring: quadratic irrationals, the golden ratio first.
const STRIDES: [u64; 8] = [
    0x9e37_79b9_7f4a_7c15,
    0x6a09_e667_f3bc_c909,
    0x4d82_b446_159f_360f,
    0x5db3_d742_c265_539d,
    0x46c1_b474_b35c_c8c5,
    0x3c6e_f372_fe94_f82b,
    0x7311_c281_2425_cfa1,
    0xa54f_f53a_5f1d_36f1,
];

/// An orphan gets so many stand-ins if their partners allow it: more servers then take part in a rebuild.
const STAND_INS: usize = 2;

/// A place on the rings that outlasts its server.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RingPosition {
    pub number: CsId,
    /// Where the server is or was.
    pub holder: CsView,
}

/// A ring position at one moment.
#[derive(Clone, Copy)]
pub struct Place<'a> {
    pub view: &'a CsView,
    pub number: CsId,
    pub is_vacant: bool,
}

pub struct Copysets {
    sets: Index,
    orphans: Index,
    per_domain: usize,
    per_host: usize,
}

/// Which places may be in one copyset. They are given as indices.
struct Separation<'a> {
    places: &'a [Place<'a>],
    /// A number for the failure domain of each place.
    domains: Vec<usize>,
    per_domain: usize,
    per_host: usize,
}

impl<'a> Separation<'a> {
    fn new(places: &'a [Place<'a>], width: usize, policy: &Policy) -> Separation<'a> {
        let mut numbers = BTreeMap::new();
        let number = |place: &Place<'_>| {
            let next = numbers.len();
            let (cs, name) = domain_of(place.view, policy.domain);
            *numbers.entry((cs, name.to_vec())).or_insert(next)
        };
        let hosts = || places.iter().map(|place| place.view.host_id).collect::<BTreeSet<_>>().len();
        let per_host = if policy.is_capped() { width.div_ceil(hosts()) } else { usize::MAX };
        let domains = places.iter().map(number).collect();
        let per_domain = policy.most_per_domain().min(width.div_ceil(numbers.len()));
        Separation { places, domains, per_domain, per_host }
    }

    fn admits(&self, set: &[usize], next: usize) -> bool {
        let host = |at: usize| self.places[at].view.host_id;
        set.iter().filter(|&&member| self.domains[member] == self.domains[next]).count() < self.per_domain
            && set.iter().filter(|&&member| host(member) == host(next)).count() < self.per_host
            && !set.contains(&next)
    }
}

/// Sets of servers, which are found by any member.
struct Index {
    /// Each in the order of the servers' ids.
    sets: Vec<Vec<CsId>>,
    by_server: BTreeMap<CsId, Vec<usize>>,
}

impl Index {
    fn new(sets: impl Iterator<Item = Vec<CsId>>) -> Index {
        let sorted = |mut set: Vec<CsId>| {
            set.sort_unstable();
            set
        };
        let sets: Vec<Vec<CsId>> = sets.map(sorted).collect::<BTreeSet<_>>().into_iter().collect();
        let mut by_server = BTreeMap::<CsId, Vec<usize>>::new();
        for (at, set) in sets.iter().enumerate() {
            set.iter().for_each(|cs| by_server.entry(*cs).or_default().push(at));
        }
        Index { sets, by_server }
    }

    fn of(&self, cs: CsId) -> impl ExactSizeIterator<Item = &[CsId]> {
        self.by_server.get(&cs).map_or(&[][..], Vec::as_slice).iter().map(|&at| &self.sets[at][..])
    }
}

/// Whether so many servers could exceed the limit of partners.
pub fn has_copysets(servers: usize, width: usize, max_partners: usize) -> bool {
    width >= 2 && max_partners > 0 && servers > partner_limit(max_partners, width) + 1
}

/// A wide set needs more partners than the setting may allow: it overlaps with its neighbours on both sides.
fn partner_limit(max_partners: usize, width: usize) -> usize {
    max_partners.max(3 * (width - 1))
}

/// The disks of a host have ids that are close together. The stride spreads them around the ring, so that hosts alternate.
fn position(place: &Place<'_>, ring: usize) -> u64 {
    let mix = |hash: u64, byte: &u8| {
        let hash = (hash ^ u64::from(*byte)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        hash ^ hash >> 29
    };
    let offset = place.view.host_id.iter().fold((ring as u64 + 1).wrapping_mul(STRIDES[0]), mix);
    offset.wrapping_add(u64::from(place.number.0).wrapping_mul(STRIDES[ring % STRIDES.len()]))
}

impl Copysets {
    /// `None` if chunks may be anywhere: the servers are too few to exceed the limit, or to keep the domains apart.
    pub fn new(places: &[Place<'_>], width: usize, policy: &Policy, max_partners: usize) -> Option<Copysets> {
        if !has_copysets(places.len(), width, max_partners) {
            return None;
        }
        let separation = Separation::new(places, width, policy);
        let mut sets = on_rings(places, width, &separation, max_partners);
        let mut orphans = Vec::new();
        sets.retain(|set| {
            let rest: Vec<usize> = set.iter().copied().filter(|&at| !places[at].is_vacant).collect();
            let is_whole = rest.len() == width;
            orphans.extend((rest.len() + 1 == width).then_some(rest));
            is_whole
        });
        add_stand_ins(&mut sets, &orphans, places, &separation, partner_limit(max_partners, width));
        let index = |sets: &[Vec<usize>]| {
            Index::new(sets.iter().map(|set| set.iter().map(|&at| places[at].view.cs).collect()))
        };
        (!sets.is_empty()).then(|| Copysets {
            sets: index(&sets),
            orphans: index(&orphans),
            per_domain: separation.per_domain,
            per_host: separation.per_host,
        })
    }

    /// The most members of a copyset in one failure domain.
    pub fn per_domain(&self) -> usize {
        self.per_domain
    }

    /// The most members of a copyset on one host.
    pub fn per_host(&self) -> usize {
        self.per_host
    }

    /// The copysets that a server is in.
    pub fn of(&self, cs: CsId) -> impl ExactSizeIterator<Item = &[CsId]> {
        self.sets.of(cs)
    }

    /// Whether these servers are a copyset but for one, who is in the place of a vacant ring position.
    pub fn fills_vacancy(&self, servers: &[CsId]) -> bool {
        let mut orphans = servers.iter().take(2).flat_map(|cs| self.orphans.of(*cs));
        orphans.any(|orphan| overlap(orphan, servers) == orphan.len())
    }

    /// Whether a server may hold data that a vacant ring position is to get back.
    pub fn stands_in(&self, cs: CsId) -> bool {
        self.of(cs).any(|set| self.fills_vacancy(set))
    }

    /// What it costs that these have followed `before` for the sake of a new server. Each copyset that has ended counts,
    /// unless its chunks can go to that server, whose own copysets count in its favour.
    pub fn cost_of_adding(&self, cs: CsId, before: &Copysets) -> isize {
        let is_primary_there = |set: &[CsId]| self.of(cs).any(|own| overlap(own, set) + 1 == set.len());
        let ended = before.sets.sets.iter().filter(|set| !self.contains(set) && !is_primary_there(set));
        2 * ended.count() as isize - self.of(cs).len() as isize
    }

    pub fn contains(&self, servers: &[CsId]) -> bool {
        let is_it = |set: &[CsId]| set.len() == servers.len() && overlap(set, servers) == set.len();
        servers.first().is_some_and(|cs| self.of(*cs).any(is_it))
    }

    /// The copysets that have any of these servers, with repetitions.
    pub fn touching<'a>(&'a self, servers: &'a [CsId]) -> impl Iterator<Item = &'a [CsId]> {
        servers.iter().flat_map(|cs| self.of(*cs))
    }

    /// The servers that make a copyset of these.
    pub fn completions<'a>(&'a self, rest: &'a [CsId]) -> impl Iterator<Item = CsId> + 'a {
        let sets = rest.first().into_iter().flat_map(|cs| self.of(*cs));
        let whole = sets.filter(|set| set.len() == rest.len() + 1 && overlap(set, rest) == rest.len());
        whole.flatten().copied().filter(|cs| !rest.contains(cs))
    }
}

pub fn overlap(set: &[CsId], servers: &[CsId]) -> usize {
    set.iter().filter(|cs| servers.contains(cs)).count()
}

/// The copysets of all ring positions, as indices of `places`.
fn on_rings(
    places: &[Place<'_>],
    width: usize,
    separation: &Separation<'_>,
    max_partners: usize,
) -> Vec<Vec<usize>> {
    let mut partners = vec![Vec::new(); places.len()];
    let mut sets = BTreeSet::new();
    let rings = (max_partners / (2 * (width - 1))).clamp(1, places.len()) + SPARE_RINGS;
    for ring in 0..rings {
        let limit = if ring == 0 { partner_limit(max_partners, width) } else { max_partners };
        let mut order: Vec<usize> = (0..places.len()).collect();
        order.sort_by_cached_key(|&at| (position(&places[at], ring), places[at].number));
        for mut set in (0..order.len()).filter_map(|start| window(&order, start, width, separation)) {
            if introduce(&set, &mut partners, limit) {
                set.sort_unstable();
                sets.insert(set);
            }
        }
    }
    sets.into_iter().collect()
}

/// Completes each orphan with the partners of its members that need the fewest new partners for that.
fn add_stand_ins(
    sets: &mut Vec<Vec<usize>>,
    orphans: &[Vec<usize>],
    places: &[Place<'_>],
    separation: &Separation<'_>,
    limit: usize,
) {
    if orphans.is_empty() {
        return;
    }
    let mut partners = vec![Vec::new(); places.len()];
    sets.iter().chain(orphans).for_each(|set| _ = introduce(set, &mut partners, usize::MAX));
    let mut chosen = vec![Vec::new(); orphans.len()];
    // Each orphan gets its first one before any gets a second.
    for nth in (0..STAND_INS).flat_map(|_| 0..orphans.len()) {
        let orphan = &orphans[nth];
        let is_apart = |other: &usize| separation.admits(orphan, *other);
        let strangers =
            |other: usize| orphan.iter().filter(|member| !partners[other].contains(member)).count();
        let known = orphan.iter().flat_map(|&member| partners[member].iter().copied());
        let candidates: BTreeSet<(usize, u64, usize)> = known
            .filter(|other| is_apart(other) && !chosen[nth].contains(other))
            .map(|other| (strangers(other), position(&places[other], orphan.len()), other))
            .collect();
        let mut completed = candidates.into_iter().map(|(.., other)| [&orphan[..], &[other]].concat());
        if let Some(set) = completed.find(|set| introduce(set, &mut partners, limit)) {
            chosen[nth].push(set[orphan.len()]);
            sets.push(set);
        }
    }
}

/// The server at `start` of a ring, and the first ones after it that may join it.
fn window(order: &[usize], start: usize, width: usize, separation: &Separation<'_>) -> Option<Vec<usize>> {
    let mut set = Vec::with_capacity(width);
    for &next in order[start..].iter().chain(&order[..start]).take(MAX_SKIPS * width) {
        if separation.admits(&set, next) {
            set.push(next);
        }
        if set.len() == width {
            return Some(set);
        }
    }
    None
}

/// Makes the members partners of one another, unless that takes one of them beyond the limit.
fn introduce(set: &[usize], partners: &mut [Vec<usize>], limit: usize) -> bool {
    let unknown = |member: usize, known: &[usize]| -> Vec<usize> {
        set.iter().copied().filter(|other| *other != member && !known.contains(other)).collect()
    };
    let added: Vec<Vec<usize>> = set.iter().map(|&member| unknown(member, &partners[member])).collect();
    let fits = set
        .iter()
        .zip(&added)
        .all(|(&member, new)| new.is_empty() || partners[member].len() + new.len() <= limit);
    if fits {
        set.iter().zip(added).for_each(|(&member, new)| partners[member].extend(new));
    }
    fits
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::master::chunks::placement::Deviation;
    use crate::master::chunks::placement::tests::POLICY;
    use proptest::prelude::*;
    use wire::mds_api::FailureDomain;

    fn cluster(hosts: u32, disks: u32) -> Vec<CsView> {
        let view = |n: u32| {
            let mut host_id = [0; 16];
            host_id[..4].copy_from_slice(&(n / disks).to_le_bytes());
            CsView { cs: CsId(n + 1), host_id, ..CsView::default() }
        };
        (0..hosts * disks).map(view).collect()
    }

    fn of(servers: &[CsView], width: usize, domain: FailureDomain, max_partners: usize) -> Option<Copysets> {
        Copysets::new(&places(servers, &[]), width, &Policy { domain, ..POLICY }, max_partners)
    }

    fn places<'a>(servers: &'a [CsView], vacant: &[CsId]) -> Vec<Place<'a>> {
        servers
            .iter()
            .map(|view| Place { view, number: view.cs, is_vacant: vacant.contains(&view.cs) })
            .collect()
    }

    fn partners(copysets: &Copysets, cs: CsId) -> usize {
        copysets.of(cs).flatten().filter(|other| **other != cs).collect::<BTreeSet<_>>().len()
    }

    #[test]
    fn of_forty_servers_few_triples_are_fatal_and_each_has_many_partners() {
        use FailureDomain::*;
        for (hosts, disks, domain) in
            [(40, 1, Host), (10, 4, Host), (5, 8, Host), (4, 10, Host), (1, 40, Disk)]
        {
            let servers = cluster(hosts, disks);
            let copysets = of(&servers, 3, domain, 12).unwrap();
            assert!(copysets.sets.sets.len() <= 9880 / 50, "{} on {hosts} hosts", copysets.sets.sets.len());
            let counts: Vec<usize> = servers.iter().map(|view| partners(&copysets, view.cs)).collect();
            assert!(counts.iter().all(|count| (8..=12).contains(count)), "{hosts} hosts: {counts:?}");
        }
    }

    #[test]
    fn few_triples_destroy_a_stripe_of_four_and_two() {
        for (hosts, disks) in [(40, 1), (10, 4)] {
            let copysets = of(&cluster(hosts, disks), 6, FailureDomain::Host, 12).unwrap();
            let mut fatal = BTreeSet::new();
            for set in &copysets.sets.sets {
                for picked in (0u32..64).filter(|bits| bits.count_ones() == 3) {
                    fatal.insert(
                        (0..6).filter(|at| picked >> at & 1 == 1).map(|at| set[at]).collect::<Vec<_>>(),
                    );
                }
            }
            assert!(fatal.len() <= 9880 / 20, "{} on {hosts} hosts", fatal.len());
            assert_eq!(copysets.sets.by_server.len(), 40);
        }
    }

    #[test]
    fn a_server_that_comes_or_goes_changes_few_copysets() {
        for (hosts, disks) in [(40, 1), (3, 12), (30, 10), (300, 10)] {
            let mut servers = cluster(hosts, disks);
            let before = of(&servers, 3, FailureDomain::Host, 12).unwrap();
            let mut lost = 0;
            for at in 0..10 {
                let gone = servers.remove(3 * at);
                let after = of(&servers, 3, FailureDomain::Host, 12).unwrap();
                lost += before
                    .sets
                    .sets
                    .iter()
                    .filter(|set| !set.contains(&gone.cs) && !after.contains(set))
                    .count();
                servers.insert(3 * at, gone);
            }
            assert!(lost <= 10 * 6, "{lost} others in ten tries on {hosts} hosts: a server is in nine");
        }
    }

    #[test]
    fn a_vacant_ring_position_ends_no_other_copyset_and_its_own_are_completed() {
        for (hosts, disks, width) in [(40, 1, 3), (5, 6, 3), (3, 12, 3), (50, 12, 3), (10, 3, 6), (50, 12, 6)]
        {
            let servers = cluster(hosts, disks);
            let before = of(&servers, width, FailureDomain::Host, 12).unwrap();
            let (mut orphans, mut completed) = (0, 0);
            for gone in (1..=30).map(CsId) {
                let after = Copysets::new(&places(&servers, &[gone]), width, &POLICY, 12).unwrap();
                assert!(before.sets.sets.iter().all(|set| set.contains(&gone) != after.contains(set)));
                for orphan in &after.orphans.sets {
                    orphans += 1;
                    completed += after.completions(orphan).take(1).filter(|cs| after.stands_in(*cs)).count();
                }
            }
            assert!(
                completed * 100 >= orphans * 95,
                "{completed} of {orphans} on {hosts} hosts, {width} wide"
            );
        }
    }

    #[test]
    fn with_a_maximum_each_room_has_its_share_on_different_hosts() {
        let policy = Policy { normal: 4, domain: FailureDomain::Room, per_domain: 2, ..POLICY };
        for (hosts, disks) in [(4, 6), (6, 4), (50, 12)] {
            let mut servers = cluster(hosts, disks);
            servers.iter_mut().for_each(|view| view.location = format!("room{}", view.host_id[0] % 2));
            let copysets = Copysets::new(&places(&servers, &[CsId(1)]), 4, &policy, 12).unwrap();
            assert_eq!(copysets.sets.by_server.len(), servers.len() - 1, "{hosts} hosts");
            for set in &copysets.sets.sets {
                let views: Vec<&CsView> = set.iter().map(|cs| &servers[cs.0 as usize - 1]).collect();
                assert_eq!(Deviation::of(&views, &policy), Deviation::default());
            }
        }
    }

    #[test]
    fn there_are_none_where_they_would_change_nothing() {
        assert!(of(&cluster(13, 1), 3, FailureDomain::Host, 12).is_none(), "nobody can have more partners");
        assert!(of(&cluster(14, 1), 3, FailureDomain::Host, 12).is_some());
        assert!(of(&cluster(2, 20), 3, FailureDomain::Host, 12).is_none(), "too few hosts");
        assert!(of(&cluster(40, 1), 1, FailureDomain::Host, 12).is_none());
        assert!(of(&cluster(40, 1), 3, FailureDomain::Host, 0).is_none(), "turned off");
    }

    proptest! {
        #[test]
        fn domains_are_apart_and_partners_within_the_limit(
            hosts in proptest::collection::vec(0u8..12, 2..80), width in 2usize..8, max_partners in 1usize..30,
            vacant in proptest::collection::vec((0u32..80).prop_map(CsId), 0..6)
        ) {
            let view = |(n, host): (u32, &u8)| CsView { cs: CsId(n), host_id: [*host; 16], ..CsView::default() };
            let servers: Vec<CsView> = (0..).zip(&hosts).map(view).collect();
            let copysets = Copysets::new(&places(&servers, &vacant), width, &POLICY, max_partners);
            let Some(copysets) = copysets else { return Ok(()) };
            let policy = Policy { normal: width as u8, minimum: 1, tier: 0, domain: FailureDomain::Host, per_domain: 0 };
            for set in &copysets.sets.sets {
                prop_assert!(overlap(set, &vacant) == 0);
                let views: Vec<&CsView> = set.iter().map(|cs| &servers[cs.0 as usize]).collect();
                prop_assert_eq!((set.len(), Deviation::of(&views, &policy)), (width, Deviation::default()));
                prop_assert!(copysets.contains(set) && copysets.completions(&set[1..]).any(|cs| cs == set[0]));
            }
            for view in &servers {
                prop_assert!(partners(&copysets, view.cs) <= partner_limit(max_partners, width));
            }
        }
    }
}
