use super::*;
use crate::master::chunks::placement::tests::{POLICY, seeded, view};
use std::cell::Cell;

fn pool_of(servers: impl IntoIterator<Item = CsView>, max_partners: usize) -> Pool {
    Pool::new(servers.into_iter().map(|view| (view, Availability::Open)), max_partners)
}

/// Hosts with four disks each.
fn cluster(servers: u32, max_partners: usize) -> Pool {
    let server = |n: u32| {
        let mut view = view(n, 0, 0, 50);
        view.host_id[..4].copy_from_slice(&(n / 4).to_le_bytes());
        view
    };
    pool_of((0..servers).map(server), max_partners)
}

#[test]
fn the_writers_host_is_preferred_while_it_is_suitable() {
    let near = |all: &[CsView]| {
        let on_host: Vec<CsId> = all.iter().filter(|v| v.host_id == [1; 16]).map(|v| v.cs).collect();
        pool_of(all.to_vec(), 0).choose_near(&POLICY, &on_host, &mut seeded(1)).map(|v| v.cs.0)
    };
    let beside_others = |own: &[CsView]| near(&[own, &[view(8, 2, 0, 50), view(9, 3, 0, 50)]].concat());
    assert_eq!(beside_others(&[view(1, 1, 0, 49)]), Some(1));
    assert_eq!(beside_others(&[view(1, 1, 0, 30), view(2, 1, 1, 50), view(3, 1, 0, 50)]), Some(3));
    assert_eq!(beside_others(&[view(1, 1, 0, 40)]), None, "it is too full");
    assert_eq!(beside_others(&[view(1, 1, 1, 50)]), None, "it is on another tier");
    assert_eq!(beside_others(&[]), None);
    assert_eq!(near(&[view(1, 1, 0, 50), view(2, 1, 0, 50)]), None, "all are equally near");
}

#[test]
fn a_choice_looks_at_as_few_of_3000_servers_as_of_300() {
    for max_partners in [0, 12] {
        let looks = [300, 3000].map(|servers| {
            let (pool, looks, random) = (cluster(servers, max_partners), Cell::new(0), &mut seeded(1));
            let count = |_: &CsView| looks.replace(looks.get() + 1) >= 0;
            for _ in 0..100 {
                let set = pool.place(&POLICY, (3, 2), &[], &count, random).unwrap();
                pool.replacement(&POLICY, 3, &pool.views(&set[..2]), &count, random).unwrap();
            }
            looks.get() / 100
        });
        assert!(looks[1] <= looks[0] * 5 / 4 && looks[1] < 150, "{looks:?}");
    }
}

#[test]
fn new_chunks_are_on_copysets_and_fill_unequal_servers_to_the_end() {
    for (hosts, size_gb) in [(40, [100, 100]), (4, [100, 100]), (10, [50, 150])] {
        let server = |n: u32| {
            let bytes = size_gb[n as usize % 2] << 30;
            CsView { free_bytes: bytes, total_bytes: bytes, ..view(n, (n * hosts / 40) as u8, 0, 0) }
        };
        let (mut pool, random) = (pool_of((0..40).map(server), 12), &mut seeded(1));
        let mut outside = 0;
        for _ in 0..40 * 90 * 4 / 3 {
            let set = pool.place(&POLICY, (3, 3), &[], &|_| true, random).unwrap();
            assert_eq!(Deviation::of(&pool.views(&set), &POLICY), Deviation::default());
            outside += usize::from(pool.is_outside_copysets(&POLICY, &set));
            set.into_iter().for_each(|cs| pool.charge(cs, 1 << 28));
        }
        assert!(outside <= 48, "{outside} of 4800 chunks on {hosts} hosts, at 90 %");
    }
}

#[test]
fn copysets_keep_to_their_tier_and_yield_to_a_lack_of_servers() {
    let (mut pool, random) =
        (pool_of((0..40).map(|n| view(n, n as u8, (n % 2) as u8, 50)), 12), &mut seeded(1));
    let fast = Policy { tier: 1, ..POLICY };
    let set = pool.place(&fast, (3, 3), &[CsId(7)], &|_| true, random).unwrap();
    assert!(
        set[0] == CsId(7) && set.iter().all(|cs| cs.0 % 2 == 1) && !pool.is_outside_copysets(&fast, &set)
    );
    for (view, _) in pool.entries().filter(|(view, _)| view.cs.0 > 2).collect::<Vec<_>>() {
        pool.update(view, Availability::Closed);
    }
    assert_eq!(pool.place(&fast, (3, 3), &[], &|_| true, random).map(|set| set.len()), Some(3));
}

#[test]
fn steps_between_sets_share_no_domain_and_move_the_primary_last() {
    let pool = cluster(16, 0);
    let steps = pool.steps(&POLICY, &[0, 4, 8].map(CsId), &[9, 12, 1].map(CsId));
    assert_eq!(steps, [(8, 9), (4, 12), (0, 1)].map(|(from, to)| (CsId(from), CsId(to))));
}
