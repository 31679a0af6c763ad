use super::*;
use crate::master::chunks::placement::tests::{POLICY, seeded, view};
use crate::master::chunks::placement::{Availability, Missing};

/// Each host has the disks of these tiers.
fn cluster(hosts: &[&[u8]]) -> Pool {
    let disks = (1..).zip(hosts).flat_map(|(host, tiers)| tiers.iter().map(move |tier| (host, *tier)));
    Pool::new((1..).zip(disks).map(|(cs, (host, tier))| (view(cs, host, tier, 50), Availability::Open)), 12)
}

fn policy(pool: &Pool, encoding: &str, per_domain: u8, parity_tier: Option<u8>) -> BasePolicy {
    let encoding = Encoding::parse(encoding).unwrap();
    BasePolicy::new(&Policy { per_domain, ..POLICY }, encoding, parity_tier, &pool.tiers())
}

fn most_on_a_host(pool: &Pool, holders: &[CsId]) -> usize {
    let set = pool.views(holders);
    let on_host = |view: &&CsView| set.iter().filter(|other| other.host_id == view.host_id).count();
    set.iter().map(on_host).max().unwrap()
}

fn tiers(pool: &Pool, holders: &[CsId]) -> Vec<u8> {
    pool.views(holders).iter().map(|view| view.tier).collect()
}

/// Moves fragments until no move helps. Returns how many have moved.
fn settle(policy: &BasePolicy, holders: &mut [CsId], pool: &Pool) -> usize {
    let random = &mut seeded(3);
    for moves in 0..20 {
        let Some((from, to)) = policy.improve(holders, &[], pool, &|_| true, random) else { return moves };
        *holders.iter_mut().find(|cs| **cs == from).unwrap() = to;
        assert_eq!(policy.deviation(holders, pool.servers()).shared, 0, "on the way");
    }
    panic!("the moves do not end");
}

#[test]
fn small_clusters_get_two_fragments_on_a_host_and_use_all_their_disks() {
    for (hosts, encoding) in [(3, "4+2"), (3, "3+3"), (4, "5+3"), (5, "5+3"), (4, "4+2")] {
        for disks in [2, 3, 12] {
            let mut pool = cluster(&vec![&[0; 12][..disks]; hosts]);
            let policy = policy(&pool, encoding, 2, None);
            let random = &mut seeded(1);
            let mut held: BTreeMap<CsId, usize> = pool.servers().keys().map(|cs| (*cs, 0)).collect();
            for _ in 0..50 * disks {
                let holders = policy.place(&pool, &|_| true, random).unwrap();
                assert_eq!(BTreeSet::from_iter(&holders).len(), policy.encoding.fragments());
                assert_eq!(most_on_a_host(&pool, &holders), 2);
                assert!(!pool.is_outside_copysets(&policy.data, &holders));
                assert_eq!(policy.improve(&holders, &[], &pool, &|_| true, random), None);
                for cs in holders {
                    pool.charge(cs, 256 << 20);
                    *held.entry(cs).or_default() += 1;
                }
            }
            let mean = held.values().sum::<usize>() / held.len();
            assert!(held.values().all(|count| 2 * count > mean), "{encoding} on {hosts} hosts: {held:?}");
        }
    }
}

#[test]
fn a_host_never_gets_more_fragments_than_the_base_can_lose() {
    let place = |hosts: &[&[u8]], encoding, per_domain| {
        let pool = cluster(hosts);
        policy(&pool, encoding, per_domain, None).place(&pool, &|_| true, &mut seeded(1)).is_some()
    };
    let host = &[0; 4][..];
    assert!(!place(&[host; 3], "4+2", 0));
    assert!(!place(&[host; 2], "4+2", 3));
    assert!(!place(&[host; 2], "2+1", 2));
    assert!(!place(&[host, host, &[0]], "4+2", 3));
    assert!(place(&[host; 2], "3+3", 3));
}

#[test]
fn a_lost_disk_is_rebuilt_on_its_host_and_a_lost_host_nowhere() {
    for disks in [3, 12] {
        let pool = cluster(&[&[0; 12][..disks]; 3]);
        let policy = policy(&pool, "4+2", 2, None);
        let random = &mut seeded(1);
        let holders = policy.place(&pool, &|_| true, random).unwrap();
        let lost = &pool.servers()[&holders[0]];
        let mut rebuild = |is_lost: &dyn Fn(&CsView) -> bool| {
            let beside = &Vec::from_iter(pool.views(&holders).into_iter().filter(|view| !is_lost(view)));
            let missing =
                Missing { policy: &policy.data, width: 6, beside, is_below_minimum: true, bytes: 1 };
            missing.place(&pool, &|view| !is_lost(view), random).map(|cs| pool.servers()[&cs].host_id)
        };
        assert_eq!(rebuild(&|view| view.cs == lost.cs), Some(lost.host_id));
        assert_eq!(rebuild(&|view| view.host_id == lost.host_id), None);
    }
}

#[test]
fn fragments_move_apart_once_there_is_a_host_for_each() {
    let host = &[0; 4][..];
    let small = cluster(&[host; 3]);
    let holders = policy(&small, "4+2", 2, None).place(&small, &|_| true, &mut seeded(1)).unwrap();
    for (hosts, moves, most) in [(5, 0, 2), (6, 3, 1)] {
        let pool = cluster(&vec![host; hosts]);
        let mut holders = holders.clone();
        assert_eq!(settle(&policy(&pool, "4+2", 2, None), &mut holders, &pool), moves);
        assert_eq!(most_on_a_host(&pool, &holders), most);
    }
}

#[test]
fn parity_is_placed_on_its_tier_and_moves_there_and_back() {
    let mixed = &[0, 0, 1][..];
    let large = &[0, 0, 0, 0, 0, 0, 1, 1][..];
    for (hosts, per_domain) in [(vec![mixed; 3], 2), (vec![mixed; 6], 0), (vec![large; 9], 0)] {
        let pool = cluster(&hosts);
        let [split, plain] = [Some(1), None].map(|tier| policy(&pool, "4+2", per_domain, tier));
        let mut holders = split.place(&pool, &|_| true, &mut seeded(1)).unwrap();
        assert_eq!(tiers(&pool, &holders), [0, 0, 0, 0, 1, 1]);
        assert_eq!(settle(&split, &mut holders, &pool), 0);
        assert_eq!(plain.deviation(&holders, pool.servers()).other_tier, 2);
        assert_eq!(settle(&plain, &mut holders, &pool), 2);
        assert_eq!(tiers(&pool, &holders), [0; 6]);
        assert_eq!(settle(&split, &mut holders, &pool), 2);
        assert_eq!(tiers(&pool, &holders), [0, 0, 0, 0, 1, 1]);
    }
}

#[test]
fn each_tier_gets_the_hosts_that_only_it_can_use() {
    let mixed = &[0, 1][..];
    for hosts in [[mixed, mixed, &[0], &[0], &[0], &[0]], [mixed, mixed, mixed, mixed, &[1], &[1]]] {
        let pool = cluster(&hosts);
        for seed in 0..20 {
            let holders =
                policy(&pool, "4+2", 0, Some(1)).place(&pool, &|_| true, &mut seeded(seed)).unwrap();
            assert_eq!(tiers(&pool, &holders), [0, 0, 0, 0, 1, 1]);
        }
    }
}

#[test]
fn a_parity_tier_without_servers_is_ignored() {
    let pool = cluster(&[&[0][..]; 3]);
    let policy = policy(&pool, "2+1", 0, Some(3));
    let holders = policy.place(&pool, &|_| true, &mut seeded(1)).unwrap();
    assert_eq!(policy.deviation(&holders, pool.servers()), Deviation::default());
}

#[test]
fn fragments_leave_a_shared_host_and_a_drained_server_while_a_room_is_down() {
    // Three rooms of two hosts with two disks. The servers 1 to 4 are in the first.
    let entry = |cs: u32| {
        let location = format!("room{}.1.1", (cs - 1) / 4);
        let server = CsView { location, leaving: cs == 5, ..view(cs, (cs as u8 - 1) / 2, 0, 50) };
        (server, if cs > 8 { Availability::Gone } else { Availability::Open })
    };
    let pool = Pool::new((1..=12).map(entry), 12);
    let rooms = Policy { domain: wire::mds_api::FailureDomain::Room, per_domain: 2, ..POLICY };
    let policy = BasePolicy::new(&rooms, Encoding::parse("4+2").unwrap(), None, &pool.tiers());
    let (mut holders, absent) = ([1, 2, 5, 7, 9, 11].map(CsId), [9, 11].map(CsId));
    let random = &mut seeded(3);
    for _ in 0..2 {
        let (from, to) = policy.improve(&holders, &absent, &pool, &|_| true, random).unwrap();
        *holders.iter_mut().find(|cs| **cs == from).unwrap() = to;
    }
    assert_eq!(policy.improve(&holders, &absent, &pool, &|_| true, random), None);
    assert_eq!((most_on_a_host(&pool, &holders), &holders[4..]), (1, &absent[..]));
    assert_eq!(policy.deviation(&holders, pool.servers()), Deviation::default());
}
