//! Whether drains fit: each replica and fragment is given to the server with most room among those that its failure domain
//! allows, much as repair will do it. Servers with many chunks take several ticks.
//!
//! All servers that leave are rehearsed together, since a further drain also takes a target away from the earlier ones.

use crate::master::chunks::pieces::{Piece, PieceCursor};
use crate::master::chunks::placement::{Claim, CsView, Deviation, is_domain_full};
use crate::master::chunks::scan_budget::Visits;
use crate::master::chunks::sizes::{Sizes, fragment_bytes};
use crate::master::servers::Servers;
use crate::server::Pace;
use crate::state::{ChunkView, State, queries};
use shards::Timestamp;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use wire::attribute::Policy;
use wire::{ChunkId, CsId};

/// Chunks that one tick looks at, at full pace.
const CHUNKS_AT_ONCE: usize = 8192;
/// A rehearsal answers other requests for so long after its own. It would miss a change of attributes meanwhile.
const VALID_FOR: Duration = Duration::from_secs(30);

/// What the servers that leave hold, and the part of it that has no room. Bytes.
#[derive(Clone, Copy, Default)]
pub struct Outcome {
    pub moved: u64,
    pub missing: u64,
    /// The failure domain of a chunk without room, if other servers that it does not allow have some.
    pub barred_by: Option<wire::mds_api::FailureDomain>,
}

pub struct Rehearsal {
    /// In order.
    leaving: Vec<CsId>,
    cursor: PieceCursor,
    /// As they were at the beginning.
    views: BTreeMap<CsId, CsView>,
    /// The servers that stay, with the room that they have left.
    rooms: BTreeSet<(Reverse<u64>, CsId)>,
    outcome: Outcome,
    pub tried_at: Timestamp,
}

impl Rehearsal {
    pub fn new(leaving: &[CsId], servers: Servers<'_>) -> Rehearsal {
        let views = servers.views();
        let stays = |view: &&CsView| !leaving.contains(&view.cs) && servers.fitness(view.cs).takes_copies();
        Rehearsal {
            leaving: leaving.to_vec(),
            cursor: PieceCursor::default(),
            rooms: views
                .values()
                .filter(stays)
                .map(|view| (Reverse(view.room_for(Claim::Repair)), view.cs))
                .collect(),
            outcome: Outcome::default(),
            tried_at: servers.now,
            views,
        }
    }

    /// Whether this finished rehearsal shows that these drains fit: it had them all, and each of its targets has still room for
    /// its part and for all that the leaving servers have gained.
    pub fn shows_room_for(&self, leaving: &[CsId], servers: Servers<'_>) -> bool {
        let lost_bytes = |cs: CsId| {
            let before = self.views.get(&cs).map_or(0, |view| view.free_bytes);
            before.saturating_sub(servers.registry.space(cs).free_bytes)
        };
        let gained_bytes: u64 = leaving.iter().map(|cs| lost_bytes(*cs)).sum();
        let still_fits = |&(Reverse(left), cs): &(Reverse<u64>, CsId)| {
            let is_target = left < self.views[&cs].room_for(Claim::Repair);
            !is_target || servers.fitness(cs).takes_copies() && lost_bytes(cs) + gained_bytes <= left
        };
        // Servers that held nothing have no targets whose room could tell.
        (self.outcome.moved > 0 && self.outcome.missing == 0)
            && servers.now.since(self.tried_at) < VALID_FOR
            && leaving.iter().all(|cs| self.leaving.contains(cs))
            && self.rooms.iter().all(still_fits)
    }

    /// `None` until all is placed.
    pub fn advance(&mut self, servers: Servers<'_>, pace: Pace) -> Option<Outcome> {
        self.tried_at = servers.now;
        let (mut cursor, leaving, visits) = (self.cursor, self.leaving.clone(), &Visits::default());
        let end = cursor.advance(&leaving, pace.scale(CHUNKS_AT_ONCE), servers.state, |cs, piece| {
            let weight = match piece {
                Piece::Replica(view) => self.place_replicas(&view, cs, servers, visits),
                Piece::Fragment(fragment) => self.place_fragments(fragment, cs, servers.state, visits),
            };
            weight + visits.take_weight()
        });
        self.cursor = cursor;
        end.map(|()| self.outcome)
    }

    /// Those of these servers that leave, in order. All pieces of a chunk are placed at the turn of the first, so that no two get
    /// the same place.
    fn leavers(&self, holders: impl Iterator<Item = CsId>) -> Vec<CsId> {
        let mut leavers: Vec<CsId> = holders.filter(|cs| self.leaving.contains(cs)).collect();
        leavers.sort_unstable();
        leavers
    }

    /// Returns the chunk's weight.
    fn place_replicas(&mut self, view: &ChunkView, on: CsId, servers: Servers<'_>, visits: &Visits) -> usize {
        let leavers = self.leavers(view.replicas.iter().map(|(cs, _)| *cs));
        if leavers.first() == Some(&on) {
            let mut set: Vec<CsId> = view.in_sync().collect();
            let staying = set.iter().filter(|cs| !leavers.contains(cs)).count();
            for from in leavers.into_iter().take(view.wanted_replicas().saturating_sub(staying)) {
                let sizes = Sizes::on(from, servers, visits).expected();
                let bytes = match queries::knows_related_clones(servers.state, view.chunk) {
                    true => sizes.beside_related_clones(view.chunk),
                    false => sizes.of(view.chunk).held_bytes,
                };
                self.place(bytes, from, &mut set, &view.policy, visits);
            }
        }
        servers.state.chunks().weight_of(view.chunk)
    }

    /// The same for the base of a fragment.
    fn place_fragments(&mut self, fragment: ChunkId, on: CsId, state: &State, visits: &Visits) -> usize {
        let coded = state.chunks().coded();
        let (base, record, nth) = coded.base_with(fragment).expect("it belongs to a base");
        let Some(user) = coded.users_of(base).next().and_then(|chunk| state.chunk(chunk)) else { return 1 };
        let (mut set, policy) = (record.holders(), user.policy.for_fragments(record.parity));
        let leavers = self.leavers(set.iter().copied());
        if leavers.first() == Some(&on) && set.iter().position(|cs| *cs == on) == Some(nth) {
            leavers
                .into_iter()
                .for_each(|from| self.place(fragment_bytes(record), from, &mut set, &policy, visits));
        }
        1 + state.chunks().weight_of(user.chunk)
    }

    /// Takes the room for a piece that leaves `from`, and puts its new server into the set.
    fn place(&mut self, bytes: u64, from: CsId, set: &mut Vec<CsId>, policy: &Policy, visits: &Visits) {
        self.outcome.moved += bytes;
        set.retain(|cs| *cs != from);
        let rest: Vec<&CsView> = set.iter().filter_map(|cs| self.views.get(cs)).collect();
        let shared = |set: &[&CsView]| Deviation::of(set, policy).shared;
        let shares_domain =
            self.views.get(&from).is_some_and(|from| shared(&[&rest[..], &[from]].concat()) > shared(&rest));
        let is_allowed = |to: &CsId| {
            !set.contains(to) && (shares_domain || !is_domain_full(&self.views[to], &rest, policy))
        };
        let place = visits.count(self.rooms.iter().copied()).find(|(_, to)| is_allowed(to));
        // Without any place, it is servers that the chunk lacks, and not space.
        let Some((Reverse(room), to)) = place else { return set.push(from) };
        set.push(to);
        self.rooms.remove(&(Reverse(room), to));
        self.rooms.insert((Reverse(room.saturating_sub(bytes)), to));
        if bytes > room {
            self.outcome.missing += bytes - room;
            let others_have_room = self.rooms.first().is_some_and(|(Reverse(most), _)| *most > room);
            self.outcome.barred_by = self.outcome.barred_by.or(others_have_room.then_some(policy.domain));
        }
    }
}
