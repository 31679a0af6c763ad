//! Copysets: the groups of servers that may hold a chunk together. The fewer there are, the less likely it is that disks
//! which fail at the same time hold all of some chunk (docs/internals/placement.md).
//!
//! They are a function of the servers, so no master has to store them. The servers stand on several rings. On each ring,
//! every server forms a copyset with the next ones that are in other failure domains. So neighbouring copysets differ in one
//! server, and a server that comes or goes changes only those around it.
//!
//! Invariants:
//! - the members of a copyset are in different failure domains;
//! - no server has more partners than [`partner_limit`].

use super::{CsView, domain_of};
use shards::sorted::{SortedMap, SortedSet};
use wire::CsId;
use wire::mds_api::FailureDomain;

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

pub struct Copysets {
    /// Each in the order of the servers' ids.
    sets: Vec<Vec<CsId>>,
    by_server: SortedMap<CsId, Vec<usize>>,
}

/// A wide set needs more partners than the setting may allow: it overlaps with its neighbours on both sides.
fn partner_limit(max_partners: usize, width: usize) -> usize {
    max_partners.max(3 * (width - 1))
}

/// The disks of a host have ids that are close together. The stride spreads them around the ring, so that hosts alternate.
fn position(view: &CsView, ring: usize) -> u64 {
    let mix = |hash: u64, byte: &u8| {
        let hash = (hash ^ u64::from(*byte)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        hash ^ hash >> 29
    };
    let offset = view.host_id.iter().fold((ring as u64 + 1).wrapping_mul(STRIDES[0]), mix);
    offset.wrapping_add(u64::from(view.cs.0).wrapping_mul(STRIDES[ring % STRIDES.len()]))
}

impl Copysets {
    /// `None` if chunks may be anywhere: the servers are too few to exceed the limit, or to keep the domains apart.
    pub fn new(
        servers: &[&CsView],
        width: usize,
        domain: FailureDomain,
        max_partners: usize,
    ) -> Option<Copysets> {
        if width < 2 || max_partners == 0 || servers.len() <= partner_limit(max_partners, width) + 1 {
            return None;
        }
        let mut numbers = SortedMap::new();
        let number = |view: &&'_ CsView| {
            let next = numbers.len();
            let (cs, name) = domain_of(view, domain);
            *numbers.entry((cs, name.to_vec())).or_insert(next)
        };
        let domains: Vec<usize> = servers.iter().map(number).collect();
        let mut partners = vec![Vec::new(); servers.len()];
        let mut sets = SortedSet::new();
        let rings = (max_partners / (2 * (width - 1))).clamp(1, servers.len()) + SPARE_RINGS;
        for ring in 0..rings {
            let limit = if ring == 0 { partner_limit(max_partners, width) } else { max_partners };
            let mut order: Vec<usize> = (0..servers.len()).collect();
            order.sort_by_cached_key(|&at| (position(servers[at], ring), servers[at].cs));
            for set in (0..order.len()).filter_map(|start| window(&order, start, width, &domains)) {
                if introduce(&set, &mut partners, limit) {
                    let mut set: Vec<CsId> = set.iter().map(|&at| servers[at].cs).collect();
                    set.sort_unstable();
                    sets.insert(set);
                }
            }
        }
        let sets: Vec<Vec<CsId>> = sets.into_iter().collect();
        let mut by_server = SortedMap::<CsId, Vec<usize>>::new();
        for (at, set) in sets.iter().enumerate() {
            set.iter().for_each(|cs| by_server.entry(*cs).or_default().push(at));
        }
        (!sets.is_empty()).then_some(Copysets { sets, by_server })
    }

    /// The copysets that a server is in.
    pub fn of(&self, cs: CsId) -> impl ExactSizeIterator<Item = &[CsId]> {
        self.by_server.get(&cs).map_or(&[][..], Vec::as_slice).iter().map(|&at| &self.sets[at][..])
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

/// The server at `start` of a ring, and the first ones after it of other domains.
fn window(order: &[usize], start: usize, width: usize, domains: &[usize]) -> Option<Vec<usize>> {
    let mut set = Vec::with_capacity(width);
    for &next in order[start..].iter().chain(&order[..start]).take(MAX_SKIPS * width) {
        if set.iter().all(|&member: &usize| domains[member] != domains[next]) {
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
    use proptest::prelude::*;
    use wire::mds_api::ReplicaPolicy;

    fn cluster(hosts: u32, disks: u32) -> Vec<CsView> {
        let view = |n: u32| {
            let mut host_id = [0; 16];
            host_id[..4].copy_from_slice(&(n / disks).to_le_bytes());
            CsView { cs: CsId(n + 1), host_id, ..CsView::default() }
        };
        (0..hosts * disks).map(view).collect()
    }

    fn of(servers: &[CsView], width: usize, domain: FailureDomain, max_partners: usize) -> Option<Copysets> {
        Copysets::new(&servers.iter().collect::<Vec<_>>(), width, domain, max_partners)
    }

    fn partners(copysets: &Copysets, cs: CsId) -> usize {
        copysets.of(cs).flatten().filter(|other| **other != cs).collect::<SortedSet<_>>().len()
    }

    #[test]
    fn of_forty_servers_few_triples_are_fatal_and_each_has_many_partners() {
        use FailureDomain::*;
        for (hosts, disks, domain) in
            [(40, 1, Host), (10, 4, Host), (5, 8, Host), (4, 10, Host), (1, 40, Disk)]
        {
            let servers = cluster(hosts, disks);
            let copysets = of(&servers, 3, domain, 12).unwrap();
            assert!(copysets.sets.len() <= 9880 / 50, "{} on {hosts} hosts", copysets.sets.len());
            let counts: Vec<usize> = servers.iter().map(|view| partners(&copysets, view.cs)).collect();
            assert!(counts.iter().all(|count| (8..=12).contains(count)), "{hosts} hosts: {counts:?}");
        }
    }

    #[test]
    fn few_triples_destroy_a_stripe_of_four_and_two() {
        for (hosts, disks) in [(40, 1), (10, 4)] {
            let copysets = of(&cluster(hosts, disks), 6, FailureDomain::Host, 12).unwrap();
            let mut fatal = SortedSet::new();
            for set in &copysets.sets {
                for picked in (0u32..64).filter(|bits| bits.count_ones() == 3) {
                    fatal.insert(
                        (0..6).filter(|at| picked >> at & 1 == 1).map(|at| set[at]).collect::<Vec<_>>(),
                    );
                }
            }
            assert!(fatal.len() <= 9880 / 20, "{} on {hosts} hosts", fatal.len());
            assert_eq!(copysets.by_server.len(), 40);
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
                lost +=
                    before.sets.iter().filter(|set| !set.contains(&gone.cs) && !after.contains(set)).count();
                servers.insert(3 * at, gone);
            }
            assert!(lost <= 10 * 6, "{lost} others in ten tries on {hosts} hosts: a server is in nine");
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
            hosts in proptest::collection::vec(0u8..12, 2..80), width in 2usize..8, max_partners in 1usize..30
        ) {
            let view = |(n, host): (u32, &u8)| CsView { cs: CsId(n), host_id: [*host; 16], ..CsView::default() };
            let servers: Vec<CsView> = (0..).zip(&hosts).map(view).collect();
            let Some(copysets) = of(&servers, width, FailureDomain::Host, max_partners) else { return Ok(()) };
            let policy = ReplicaPolicy { normal: width as u8, minimum: 1, tier: 0, domain: FailureDomain::Host };
            for set in &copysets.sets {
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
