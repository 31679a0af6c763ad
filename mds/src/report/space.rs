//! How much users can still store, and when to report that space gets short.

use crate::master::chunks::placement::{CsView, domain_of};
use crate::state::Totals;
use std::collections::BTreeMap;
use wire::attribute::Policy;
use wire::cs_api::Space;
use wire::extents::EXTENT_BYTES;
use wire::mds_api::FailureDomain;

/// Used space is reported from the first of these on, at each step of the second, and as a warning from the third on.
const FILL_FIRST_PERCENT: u64 = 50;
const FILL_STEP_PERCENT: u64 = 10;
pub const FULL_PERCENT: u64 = 80;

/// Bytes that files of `policy` can take, given the room on each server: the replicas of each byte are in different
/// failure domains. If there are fewer domains than replicas, replicas share domains, never servers.
pub fn allocatable_bytes(servers: &[(&CsView, u64)], policy: &Policy) -> u64 {
    let rooms = |domain| {
        let mut rooms: BTreeMap<_, u64> = BTreeMap::new();
        for (view, room) in servers {
            *rooms.entry(domain_of(view, domain)).or_default() += room;
        }
        rooms.into_values().collect::<Vec<_>>()
    };
    let replicas = usize::from(policy.normal.max(1));
    if policy.is_capped() {
        return in_different(shares(servers, policy), replicas);
    }
    let mut by_domain = rooms(policy.domain);
    if by_domain.len() < replicas {
        by_domain = rooms(FailureDomain::Disk);
    }
    in_different(by_domain, replicas)
}

/// The room for each of the replicas that `per-domain` allows in each failure domain.
fn shares(servers: &[(&CsView, u64)], policy: &Policy) -> Vec<u64> {
    let mut domains: BTreeMap<_, Vec<u64>> = BTreeMap::new();
    for (view, room) in servers {
        domains.entry(domain_of(view, policy.domain)).or_default().push(*room);
    }
    let split = |rooms: Vec<u64>| {
        let count = policy.most_per_domain().min(rooms.len());
        std::iter::repeat_n(in_different(rooms, count), count)
    };
    domains.into_values().flat_map(split).collect()
}

/// Bytes of users' data in the used space of servers that hold `space.chunks` replicas: each of the cluster's chunks
/// has as many as a replica has on average. So surplus replicas, and old ones that are to be deleted, add nothing. An
/// estimate if large chunks have more replicas than small ones, or fewer: the master does not know the size of a chunk.
pub fn user_bytes(space: &Space, chunks: u64) -> u64 {
    // Chunks that were never written have no replicas.
    space.used_bytes() / space.chunks.max(chunks).max(1) * chunks
}

/// [`user_bytes`] in a cluster with coded chunks, whose sizes the master knows.
pub fn coded_user_bytes(space: Space, chunks: u64, coded: Totals) -> u64 {
    let of_replicas = Space {
        free_bytes: space.free_bytes + coded.stored_extents * EXTENT_BYTES,
        chunks: space.chunks.saturating_sub(coded.fragments),
        ..space
    };
    coded.data_extents * EXTENT_BYTES + user_bytes(&of_replicas, chunks)
}

/// How much can be stored if each byte takes room in `replicas` different ones of `rooms`.
fn in_different(mut rooms: Vec<u64>, replicas: usize) -> u64 {
    rooms.sort_unstable_by(|a, b| b.cmp(a));
    let mut left = replicas.min(rooms.len()) as u64;
    let mut total: u64 = rooms.iter().sum();
    for room in rooms {
        // A room larger than its share takes one replica of everything, and does not limit the others.
        if left == 0 || room <= total / left {
            break;
        }
        total -= room;
        left -= 1;
    }
    total.checked_div(left).unwrap_or(0)
}

/// The step that was last reported.
#[derive(Default)]
pub struct Filling {
    told_percent: u64,
}

impl Filling {
    /// The step to report now. It is reported again only after the used space went well below it.
    pub fn step(&mut self, percent: u64) -> Option<u64> {
        let step = percent / FILL_STEP_PERCENT * FILL_STEP_PERCENT;
        if percent + FILL_STEP_PERCENT / 2 < self.told_percent {
            self.told_percent = step;
        }
        (step > self.told_percent && step >= FILL_FIRST_PERCENT).then(|| {
            self.told_percent = step;
            step
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use wire::CsId;

    fn view(cs: u32, host: u8) -> CsView {
        let location = format!("room.row.rack{host}");
        CsView { cs: CsId(cs), host_id: [host; 16], location, ..CsView::default() }
    }

    fn allocatable(servers: &[(u32, u8, u64)], normal: u8, domain: FailureDomain) -> u64 {
        let views: Vec<_> = servers.iter().map(|(cs, host, room)| (view(*cs, *host), *room)).collect();
        let servers: Vec<_> = views.iter().map(|(view, room)| (view, *room)).collect();
        allocatable_bytes(&servers, &Policy { normal, minimum: 1, tier: 0, domain, per_domain: 0 })
    }

    #[test]
    fn replicas_do_not_share_a_domain_so_the_largest_does_not_help() {
        use FailureDomain::{Disk, Host, Rack, Room};
        let even = [(1, 1, 10), (2, 2, 10), (3, 3, 10)];
        assert_eq!(allocatable(&even, 3, Host), 10);
        assert_eq!(allocatable(&even, 2, Host), 15);
        assert_eq!(allocatable(&[(1, 1, 100), (2, 2, 10), (3, 3, 10)], 3, Host), 10, "not 120 / 3");
        assert_eq!(allocatable(&[(1, 1, 100), (2, 2, 10), (3, 3, 10)], 2, Host), 20);
        let two_hosts = [(1, 1, 10), (2, 1, 10), (3, 2, 10), (4, 2, 10)];
        assert_eq!(allocatable(&two_hosts, 2, Host), 20);
        assert_eq!(allocatable(&two_hosts, 3, Host), 13, "two hosts for three replicas: they share one");
        assert_eq!(allocatable(&two_hosts, 2, Rack), 20);
        assert_eq!(allocatable(&two_hosts, 4, Room), 10);
        assert_eq!(
            allocatable(&[(1, 1, 10), (2, 2, 6)], 3, Disk),
            6,
            "with fewer servers, as many as there are"
        );
        assert_eq!(allocatable(&[], 3, Host), 0);
        assert_eq!(allocatable(&[(1, 1, 10)], 1, Host), 10);
    }

    #[test]
    fn surplus_replicas_are_no_data_of_users() {
        let stored = |replicas: u64, chunks| {
            let (total_bytes, free_bytes) = (9000, 9000 - 10 * replicas);
            user_bytes(&Space { total_bytes, free_bytes, shared_bytes: 0, chunks: replicas }, chunks)
        };
        // Three of each; two are wanted, and half of the others is deleted; a rack is back whose data was copied.
        assert_eq!([300, 250, 400].map(|replicas| stored(replicas, 100)), [1000; 3]);
        assert_eq!((stored(0, 5), stored(0, 0), stored(10, 20)), (0, 0, 100), "never more than is in use");
    }

    #[test]
    fn each_step_is_told_once_until_the_space_went_well_below_it() {
        let mut filling = Filling::default();
        let told: Vec<Option<u64>> =
            [0, 49, 50, 55, 60, 59, 60, 85, 79, 80, 74, 80, 20, 95].map(|p| filling.step(p)).into();
        assert_eq!(
            told,
            [
                None,
                None,
                Some(50),
                None,
                Some(60),
                None,
                None,
                Some(80),
                None,
                None,
                None,
                Some(80),
                None,
                Some(90)
            ]
        );
    }

    proptest! {
        /// Chunks of one byte, each put where most room is, fit exactly.
        #[test]
        fn as_much_fits_as_is_said(mut rooms in prop::collection::vec(0..40_u64, 1..7), replicas in 1..4_usize) {
            let said = in_different(rooms.clone(), replicas);
            let replicas = replicas.min(rooms.len());
            let mut stored = 0;
            loop {
                rooms.sort_unstable_by(|a, b| b.cmp(a));
                if rooms[replicas - 1] == 0 {
                    break;
                }
                rooms[..replicas].iter_mut().for_each(|room| *room -= 1);
                stored += 1;
            }
            prop_assert_eq!(stored, said);
        }
    }
}
