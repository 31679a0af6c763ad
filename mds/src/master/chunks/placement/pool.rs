//! The servers as placement sees them, indexed so that a choice looks at a few of them however many there are. It refers to
//! nothing else, so a changed copy answers what would happen.
//!
//! Invariants:
//! - a server is listed as a candidate exactly while it is `Open` or `Avoided`, stays, and has room;
//! - failure domains, the tier and free space matter more than copysets: no choice fails for want of a copyset.

use super::copysets::{Copysets, Place, RingPosition, overlap};
use super::{
    Claim, CsView, Deviation, UNDERFULL, are_together, choose, is_crowded, is_domain_full, pick, weight,
    without,
};
use crate::master::chunks::scan_budget::Visits;
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use wire::CsId;
use wire::attribute::Policy;
use wire::mds_api::FailureDomain;

/// Candidates that are tried first. All are ranked only if these have no place that is as good as can be.
const SAMPLE: usize = 32;
/// Servers whose copysets are tried for one chunk.
const MAX_ANCHORS: usize = 8;
/// On larger rings a new ring position ends hardly any copyset that it need not, wherever it is, and comparing would take long.
const MAX_POSITIONS_TO_COMPARE: usize = 128;
/// The load of a server that hardly gets new chunks while others can take them.
const AVOIDED_LOAD: u32 = 1 << 30;
/// A server on the writer's host is preferred until it is fuller than the average by this share of its space: half of the
/// default of `mds.balance.margin`.
const NEAR_MARGIN: f64 = 0.025;

pub type Random<'a> = &'a mut dyn FnMut() -> u64;
pub type Filter<'a> = &'a dyn Fn(&CsView) -> bool;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Availability {
    /// It takes data if it has room.
    Open,
    /// It crashes again and again. It gets new chunks only if others are too few, and no copies.
    Avoided,
    /// It takes nothing for now: it is restarting, slow or in maintenance.
    Closed,
    /// Its data is elsewhere or will be, so it is in no copyset.
    Gone,
}

impl Availability {
    pub fn takes_new_chunks(self) -> bool {
        matches!(self, Availability::Open | Availability::Avoided)
    }
}

#[derive(Default, PartialEq)]
struct Tier {
    /// Servers that are not being removed.
    staying: usize,
    /// In order.
    candidates: Vec<CsId>,
    /// Of the candidates.
    free_bytes: u64,
    total_bytes: u64,
    on_flash: usize,
}

/// Of the servers of a tier that may take new chunks.
#[derive(Clone, Copy)]
pub struct TierSpace {
    pub servers: usize,
    pub free_bytes: u64,
    pub total_bytes: u64,
}

/// The chunks that have the same copysets. Without a tier, they are on any.
type Class = (Option<u8>, FailureDomain, u8, usize);

#[derive(Default)]
pub struct Pool {
    servers: BTreeMap<CsId, CsView>,
    /// Those that are not `Open`.
    restricted: BTreeMap<CsId, Availability>,
    tiers: BTreeMap<u8, Tier>,
    max_partners: usize,
    /// While there are none, each server stands at its own id and leaves no vacancy. Otherwise one without a ring position
    /// is in no copyset.
    ring_positions: BTreeMap<CsId, RingPosition>,
    /// Computed when they are first needed.
    copysets: RefCell<BTreeMap<Class, Option<Arc<Copysets>>>>,
    visits: Visits,
}

impl Pool {
    pub fn new(servers: impl IntoIterator<Item = (CsView, Availability)>, max_partners: usize) -> Pool {
        let mut pool = Pool { max_partners, ..Pool::default() };
        servers.into_iter().for_each(|(view, availability)| pool.update(view, availability));
        pool
    }

    pub fn entries(&self) -> impl Iterator<Item = (CsView, Availability)> + '_ {
        self.servers.values().map(|view| (view.clone(), self.availability(view.cs)))
    }

    /// Whether both have the same servers, apart from what changes with time alone, and the index follows from them.
    pub fn agrees_with(&self, other: &Pool) -> bool {
        let lasting = |(view, availability): (CsView, Availability)| {
            (view.cs, view.host_id, view.location, view.tier, view.leaving, availability.takes_new_chunks())
        };
        let is_indexed = |(number, tier): (&u8, &Tier)| self.tiers.get(number) == Some(tier);
        self.entries().map(lasting).eq(other.entries().map(lasting))
            && self.ring_positions == other.ring_positions
            && Pool::new(self.entries(), 0).tiers.iter().all(is_indexed)
    }

    pub fn servers(&self) -> &BTreeMap<CsId, CsView> {
        &self.servers
    }

    /// All servers, for a search on behalf of one chunk.
    pub fn search(&self) -> impl Iterator<Item = &CsView> {
        self.visits.count(self.servers.values())
    }

    pub fn visits(&self) -> &Visits {
        &self.visits
    }

    pub fn max_partners(&self) -> usize {
        self.max_partners
    }

    pub fn set_max_partners(&mut self, max_partners: usize) {
        if std::mem::replace(&mut self.max_partners, max_partners) != max_partners {
            self.copysets.get_mut().clear();
        }
    }

    pub fn set_ring_positions(&mut self, ring_positions: BTreeMap<CsId, RingPosition>) {
        if self.ring_positions != ring_positions {
            self.ring_positions = ring_positions;
            self.copysets.get_mut().clear();
        }
    }

    /// With the ring positions of another pool, and a new one for each server that it lacks.
    pub fn positioned_as(mut self, other: &Pool) -> Pool {
        if !other.ring_positions.is_empty() {
            let added = self.servers.values().filter(|view| !other.servers.contains_key(&view.cs));
            let mut ring_positions = other.ring_positions.clone();
            ring_positions
                .extend(added.map(|view| (view.cs, RingPosition { number: view.cs, holder: view.clone() })));
            self.set_ring_positions(ring_positions);
        }
        self
    }

    /// Those on the rings of one tier, or of all.
    fn places(&self, tier: Option<u8>) -> Vec<Place<'_>> {
        let is_member = |view: &&CsView| !view.leaving && self.availability(view.cs) != Availability::Gone;
        let mut places: Vec<Place<'_>> = if self.ring_positions.is_empty() {
            let members = self.servers.values().filter(is_member);
            members.map(|view| Place { view, number: view.cs, is_vacant: false }).collect()
        } else {
            let ring_positions = self.ring_positions.values().map(|ring_position| {
                let member = self.servers.get(&ring_position.holder.cs).filter(is_member);
                Place {
                    view: member.unwrap_or(&ring_position.holder),
                    number: ring_position.number,
                    is_vacant: member.is_none(),
                }
            });
            ring_positions.collect()
        };
        places.retain(|place| tier.is_none_or(|tier| place.view.tier == tier));
        // So no copyset depends on who has a ring position.
        places.sort_by_key(|place| place.number);
        places
    }

    /// Of these numbers for the ring position of a server that has none, the one that moves the least data between other servers.
    pub fn cheapest_position(&self, cs: CsId, numbers: &[CsId], policy: &Policy) -> Option<CsId> {
        let view = self.servers.get(&cs)?;
        let places = self.places(Some(view.tier));
        if places.len() > MAX_POSITIONS_TO_COMPARE {
            return None;
        }
        let of =
            |places: &[Place<'_>]| Copysets::new(places, policy.normal.into(), policy, self.max_partners);
        let before = of(&places)?;
        let cost = |number: CsId| {
            let after = of(&[&places[..], &[Place { view, number, is_vacant: false }]].concat())?;
            Some((after.cost_of_adding(cs, &before), number))
        };
        numbers.iter().copied().filter_map(cost).min().map(|(_, number)| number)
    }

    /// The part of a tier's ring positions that is not vacant. Its mean level falls by this factor when the missing disks
    /// are replaced.
    pub fn occupancy(&self, tier: u8) -> f64 {
        let places = self.places(Some(tier));
        let taken = places.iter().filter(|place| !place.is_vacant).count();
        if taken == 0 { 1.0 } else { taken as f64 / places.len() as f64 }
    }

    pub fn availability(&self, cs: CsId) -> Availability {
        self.restricted.get(&cs).copied().unwrap_or(Availability::Open)
    }

    /// The servers that are not `Open`.
    pub fn restricted(&self) -> impl ExactSizeIterator<Item = CsId> + '_ {
        self.restricted.keys().copied()
    }

    /// The tiers of all servers that stay.
    pub fn tiers(&self) -> BTreeSet<u8> {
        self.tiers.iter().filter(|(_, tier)| tier.staying > 0).map(|(number, _)| *number).collect()
    }

    /// How many stay.
    pub fn servers_of(&self, tier: u8) -> usize {
        self.tiers.get(&tier).map_or(0, |tier| tier.staying)
    }

    fn is_candidate(&self, view: &CsView) -> bool {
        self.availability(view.cs).takes_new_chunks() && !view.leaving && view.room_bytes() > 0
    }

    /// Whether a copy may go there.
    pub fn is_open(&self, view: &CsView) -> bool {
        self.is_well(view) && view.room_bytes() > 0
    }

    /// The same, whatever its free space.
    pub fn is_well(&self, view: &CsView) -> bool {
        !view.leaving && !self.restricted.contains_key(&view.cs)
    }

    /// All that may take new chunks.
    pub fn candidates(&self) -> impl Iterator<Item = &CsView> {
        self.visits.count(self.tiers.values().flat_map(|tier| &tier.candidates).map(|cs| &self.servers[cs]))
    }

    /// The hosts of a tier's candidates, or of all if it has none. It reads them all.
    pub fn hosts_with_room(&self, policy: &Policy) -> usize {
        let candidates = self.preferred(policy).flat_map(|tier| &tier.candidates);
        candidates.map(|cs| self.servers[cs].host_id).collect::<BTreeSet<_>>().len()
    }

    pub fn candidate_count(&self) -> usize {
        self.tiers.values().map(|tier| tier.candidates.len()).sum()
    }

    pub fn has_room(&self, tier: u8) -> bool {
        self.tiers.get(&tier).is_some_and(|tier| !tier.candidates.is_empty())
    }

    /// `None` unless most of the tier's candidates are on flash.
    pub fn flash_space(&self, tier: u8) -> Option<TierSpace> {
        let Tier { candidates, free_bytes, total_bytes, on_flash, .. } = self.tiers.get(&tier)?;
        let space =
            TierSpace { servers: candidates.len(), free_bytes: *free_bytes, total_bytes: *total_bytes };
        (2 * on_flash > space.servers).then_some(space)
    }

    /// Adds a server, or replaces what is known of it.
    pub fn update(&mut self, mut view: CsView, availability: Availability) {
        let is_member = |view: &CsView, availability| !view.leaving && availability != Availability::Gone;
        let was = self.availability(view.cs);
        let has_same_place = self.unlist(view.cs).is_some_and(|old| {
            (old.host_id, &old.location, old.tier, old.leaving, is_member(&old, was))
                == (view.host_id, &view.location, view.tier, view.leaving, is_member(&view, availability))
        });
        if !has_same_place {
            self.copysets.get_mut().clear();
        }
        if availability != Availability::Open {
            self.restricted.insert(view.cs, availability);
        }
        if availability == Availability::Avoided {
            view.load = AVOIDED_LOAD;
        }
        let is_candidate = self.is_candidate(&view);
        let tier = self.tiers.entry(view.tier).or_default();
        tier.staying += usize::from(!view.leaving);
        if is_candidate {
            let at = tier.candidates.binary_search(&view.cs).expect_err("it was unlisted");
            tier.candidates.insert(at, view.cs);
            tier.free_bytes += view.free_bytes;
            tier.total_bytes += view.total_bytes;
            tier.on_flash += usize::from(view.is_flash);
        }
        self.servers.insert(view.cs, view);
    }

    pub fn remove(&mut self, cs: CsId) {
        if self.unlist(cs).is_some() {
            self.copysets.get_mut().clear();
        }
    }

    fn unlist(&mut self, cs: CsId) -> Option<CsView> {
        let view = self.servers.remove(&cs)?;
        self.restricted.remove(&cs);
        let tier = self.tiers.get_mut(&view.tier).expect("a server is counted in its tier");
        tier.staying -= usize::from(!view.leaving);
        if let Ok(at) = tier.candidates.binary_search(&cs) {
            tier.candidates.remove(at);
            tier.free_bytes -= view.free_bytes;
            tier.total_bytes -= view.total_bytes;
            tier.on_flash -= usize::from(view.is_flash);
        }
        Some(view)
    }

    /// Takes space from a server.
    pub fn charge(&mut self, cs: CsId, bytes: u64) {
        if let Some(view) = self.servers.get(&cs) {
            let view = CsView { free_bytes: view.free_bytes.saturating_sub(bytes), ..view.clone() };
            self.update(view, self.availability(cs));
        }
    }

    /// A new replica counts as load, so that a burst of allocations is spread.
    pub fn add_load(&mut self, cs: CsId) {
        self.servers.get_mut(&cs).into_iter().for_each(|view| view.load = view.load.saturating_add(1));
    }

    /// Those of chunks with this policy and `width` replicas or fragments. `None`: they may be anywhere.
    pub fn copysets(&self, policy: &Policy, width: usize) -> Option<Arc<Copysets>> {
        let tier = Some(policy.tier).filter(|tier| self.servers_of(*tier) > 0);
        let compute = || Copysets::new(&self.places(tier), width, policy, self.max_partners).map(Arc::new);
        self.copysets
            .borrow_mut()
            .entry((tier, policy.domain, policy.per_domain, width))
            .or_insert_with(compute)
            .clone()
    }

    /// Whether these servers hold a chunk together although they are no copyset. One that has taken the data of a vacant
    /// ring position keeps it for the new disk.
    pub fn is_outside_copysets(&self, policy: &Policy, set: &[CsId]) -> bool {
        self.copysets(policy, set.len())
            .is_some_and(|copysets| !copysets.contains(set) && !copysets.fills_vacancy(set))
    }

    pub fn views(&self, set: &[CsId]) -> Vec<&CsView> {
        set.iter().filter_map(|cs| self.servers.get(cs)).collect()
    }

    /// The tiers to choose in first: that of the policy, or all if it has no room.
    fn preferred(&self, policy: &Policy) -> impl Iterator<Item = &Tier> + Clone {
        let only = Some(policy.tier).filter(|tier| self.has_room(*tier));
        self.tiers
            .iter()
            .filter(move |(number, _)| only.is_none_or(|only| only == **number))
            .map(|(_, tier)| tier)
    }

    /// Some candidates at random, or `None` if there are few.
    fn sample(&self, policy: &Policy, random: Random) -> Option<Vec<&CsView>> {
        let tiers = self.preferred(policy);
        let count: usize = tiers.clone().map(|tier| tier.candidates.len()).sum();
        let nth = |mut at: usize| {
            tiers.clone().find_map(|tier| {
                let found = tier.candidates.get(at).copied();
                at = at.saturating_sub(tier.candidates.len());
                found
            })
        };
        let mut some: Vec<CsId> = match count {
            _ if self.candidate_count() <= SAMPLE => return None,
            0..=SAMPLE => (0..count).filter_map(nth).collect(),
            _ => (0..SAMPLE).filter_map(|_| nth(random() as usize % count)).collect(),
        };
        some.sort_unstable();
        some.dedup();
        Some(self.views(&some))
    }

    /// As [`choose`] among all candidates, without regard to copysets.
    pub(super) fn choose(
        &self,
        policy: &Policy,
        (count, least): (usize, usize),
        beside: &[&CsView],
        accepts: Filter,
        random: Random,
    ) -> Option<Vec<CsId>> {
        if let Some(mut sample) = self.sample(policy, random) {
            sample.retain(|view| accepts(view));
            let is_ideal = |chosen: &Vec<CsId>| {
                let all = [beside, &self.views(chosen)].concat();
                Deviation::of(&all, policy).shared == Deviation::of(beside, policy).shared
            };
            if let Some(chosen) = choose(&sample, policy, count, count, beside, random).filter(is_ideal) {
                return Some(chosen);
            }
        }
        let all: Vec<&CsView> = self.candidates().filter(|view| accepts(view)).collect();
        choose(&all, policy, count, least, beside, random)
    }

    /// One of these sets at random, weighted by the free space and load of the members. A server that is in many sets
    /// counts for less in each.
    fn pick_set<'a>(&self, sets: Vec<&'a [CsId]>, copysets: &Copysets, random: Random) -> Option<&'a [CsId]> {
        let of_member = |cs: &CsId| weight(&self.servers[cs]) as f64 / copysets.of(*cs).len() as f64;
        let weights: Vec<f64> = sets.iter().map(|set| set.iter().map(of_member).product()).collect();
        let mut at = (random() % (1 << 24)) as f64 / f64::from(1 << 24) * weights.iter().sum::<f64>();
        let is_hit = |weight: &f64| {
            at -= weight;
            at < 0.0
        };
        weights.iter().position(is_hit).map(|at| sets[at]).or(sets.last().copied())
    }

    /// A copyset whose members all are `usable`, around `first` or else around a server chosen by its free space. That
    /// server comes first.
    fn find_copyset(
        &self,
        policy: &Policy,
        copysets: &Copysets,
        mut first: Option<CsId>,
        usable: Filter,
        random: Random,
    ) -> Option<Vec<CsId>> {
        for _ in 0..MAX_ANCHORS {
            let anchor = match first.take() {
                Some(cs) => cs,
                None => self.choose(policy, (1, 1), &[], usable, random)?[0],
            };
            let sets = copysets.of(anchor).filter(|set| set.iter().all(|cs| usable(&self.servers[cs])));
            if let Some(set) = self.pick_set(sets.collect(), copysets, random) {
                let mut others: Vec<CsId> = set.iter().copied().filter(|cs| *cs != anchor).collect();
                // The next one leads if the first fails.
                others.rotate_left(random() as usize % (set.len() - 1));
                return Some([vec![anchor], others].concat());
            }
        }
        None
    }

    /// Servers for a new chunk: `count`, or at least `least`. The first is its primary, one of `near` if that suits.
    pub fn place(
        &self,
        policy: &Policy,
        (count, least): (usize, usize),
        near: &[CsId],
        accepts: Filter,
        random: Random,
    ) -> Option<Vec<CsId>> {
        let first = self.choose_near(policy, near, random);
        let usable = |view: &CsView| self.is_open(view) && accepts(view);
        let copyset = self.copysets(policy, count).and_then(|copysets| {
            self.find_copyset(policy, &copysets, first.map(|view| view.cs), &usable, random)
        });
        match (copyset, first) {
            (Some(set), _) => Some(set),
            (None, Some(first)) if count == 1 => Some(vec![first.cs]),
            (None, Some(first)) => {
                let others =
                    self.choose(policy, (count - 1, least.saturating_sub(1)), &[first], accepts, random)?;
                Some([vec![first.cs], others].concat())
            }
            (None, None) => self.choose(policy, (count, least), &[], accepts, random),
        }
    }

    /// Whether new chunks are meant to get their primary among these servers of the writer's host.
    pub fn prefers(&self, policy: &Policy, near: &[CsId]) -> bool {
        self.choose_near(policy, near, &mut || 0).is_some()
    }

    /// A server on the writer's host: the writer then reads the chunk, and reaches its primary, without the network. None
    /// that is on another tier or much fuller than the others, as rebalancing would only move the replica again; and none
    /// if all servers are on that host.
    fn choose_near(&self, policy: &Policy, near: &[CsId], random: Random) -> Option<&CsView> {
        let has_tier = self.has_room(policy.tier);
        let mut near = self.views(near);
        near.retain(|view| self.is_open(view) && (!has_tier || view.tier == policy.tier));
        let (count, free, total) = self.preferred(policy).fold((0, 0, 0), |sum, tier| {
            (sum.0 + tier.candidates.len(), sum.1 + tier.free_bytes, sum.2 + tier.total_bytes)
        });
        let free_share = |free: u64, total: u64| free as f64 / total.max(1) as f64;
        let has_room = |view: &CsView| {
            free_share(view.free_bytes, view.total_bytes) + NEAR_MARGIN >= free_share(free, total)
        };
        let among: Vec<usize> = (0..near.len()).filter(|&at| has_room(near[at])).collect();
        (!among.is_empty() && near.len() < count).then(|| near[pick(&near, &among, random)])
    }

    /// The server for one more replica or fragment of a chunk that is to have `width` of them: one that completes a copyset
    /// if there is any, or else brings the set closest to one.
    pub fn replacement(
        &self,
        policy: &Policy,
        width: usize,
        beside: &[&CsView],
        accepts: Filter,
        random: Random,
    ) -> Option<CsId> {
        let ids: Vec<CsId> = beside.iter().map(|view| view.cs).collect();
        let usable = |view: &CsView| self.is_open(view) && !ids.contains(&view.cs) && accepts(view);
        let mut partners = BTreeMap::<usize, BTreeSet<CsId>>::new();
        if let Some(copysets) = self.copysets(policy, width) {
            let is_apart = |view: &CsView| {
                beside.iter().filter(|other| are_together(other, view, policy.domain)).count()
                    < copysets.per_domain()
                    && beside.iter().filter(|other| other.host_id == view.host_id).count()
                        < copysets.per_host()
            };
            for set in copysets.touching(&ids) {
                for view in self.views(set).into_iter().filter(|view| usable(view) && is_apart(view)) {
                    partners.entry(overlap(set, &ids)).or_default().insert(view.cs);
                }
            }
        }
        let chosen = match partners.pop_last() {
            Some((_, best)) => choose(&self.views(&Vec::from_iter(best)), policy, 1, 1, beside, random),
            None => self.choose(policy, (1, 1), beside, &usable, random),
        };
        chosen?.pop()
    }

    /// Whether two replicas share a host, or too many a failure domain, although one of them could go where it does not.
    pub fn can_unstack(&self, set: &[&CsView], policy: &Policy) -> bool {
        let has_host = |set: &[&CsView], view: &CsView| set.iter().any(|other| other.host_id == view.host_id);
        let can_move = |at: usize| {
            let rest = without(set, at);
            let suits =
                |view: &CsView| view.tier == set[at].tier && self.is_open(view) && !has_host(set, view);
            self.candidates().any(|view| suits(view) && !is_domain_full(view, &rest, policy))
        };
        let can_spread = |at: usize| {
            let rest = without(set, at);
            let suits =
                |view: &CsView| view.tier == set[at].tier && self.is_open(view) && !has_host(&rest, view);
            self.candidates().any(|view| !is_crowded(view, &rest, policy) && suits(view))
        };
        let can_improve = |at: usize| {
            has_host(&set[..at], set[at]) && can_move(at)
                || is_crowded(set[at], &set[..at], policy) && can_spread(at)
        };
        policy.is_capped() && (0..set.len()).any(can_improve)
    }

    /// The move that brings a set closest to its policy, as (from, to). None if no move helps.
    pub fn improve(
        &self,
        set: &[&CsView],
        policy: &Policy,
        accepts: Filter,
        random: Random,
    ) -> Option<(CsId, CsId)> {
        let mut best = (Deviation::of(set, policy), None);
        if best.0 == Deviation::default() {
            return None;
        }
        let is_new = |view: &CsView| {
            set.iter().all(|member| member.cs != view.cs) && view.room_for(Claim::Repair) > 0 && accepts(view)
        };
        for leaver in 0..set.len() {
            let mut moved = without(set, leaver);
            let to = match self.replacement(policy, set.len(), &moved, &is_new, random) {
                Some(to) => to,
                None if policy.is_capped() => continue, // Another leaver frees a place in another domain.
                None => return None,
            };
            moved.push(&self.servers[&to]);
            let deviation = Deviation::of(&moved, policy);
            if deviation < best.0 {
                best = (deviation, Some((set[leaver].cs, to)));
            }
        }
        best.1
    }

    /// The copyset that a set reaches with the fewest moves, where those to [`UNDERFULL`] servers count least, and that evens
    /// out the levels best. `excess`: by how many margins a server is above its share. `None` also if a member is in no
    /// copyset: it would lose all its data.
    pub fn nearest_copyset(
        &self,
        policy: &Policy,
        set: &[CsId],
        accepts: Filter,
        excess: &dyn Fn(&CsView) -> f64,
    ) -> Option<Vec<CsId>> {
        let copysets = self.copysets(policy, set.len())?;
        if set.iter().any(|cs| copysets.of(*cs).len() == 0) {
            return None;
        }
        let usable =
            |cs: &CsId| set.contains(cs) || self.is_open(&self.servers[cs]) && accepts(&self.servers[cs]);
        let cost = |other: &[CsId]| {
            let comers = || other.iter().filter(|cs| !set.contains(cs)).map(|cs| excess(&self.servers[cs]));
            let leavers = set.iter().filter(|cs| !other.contains(cs)).map(|cs| excess(&self.servers[cs]));
            let copies = (comers().filter(|excess| *excess >= -UNDERFULL).count(), comers().count());
            (copies, comers().sum::<f64>() - leavers.sum::<f64>())
        };
        let sets = copysets.touching(set).filter(|other| other.iter().all(usable));
        let costs = sets.map(|other| (cost(other), other));
        costs
            .min_by(|(a, _), (b, _)| a.0.cmp(&b.0).then(a.1.total_cmp(&b.1)))
            .map(|(_, other)| other.to_vec())
    }

    /// A set in the place of `set` that is no farther from the policy, and has none of `leavers`.
    pub fn relocation(
        &self,
        policy: &Policy,
        set: &[CsId],
        leavers: &[CsId],
        accepts: Filter,
        random: Random,
    ) -> Option<Vec<CsId>> {
        let rest: Vec<CsId> = set.iter().copied().filter(|cs| !leavers.contains(cs)).collect();
        let is_new = |view: &CsView| !set.contains(&view.cs) && self.is_open(view) && accepts(view);
        let moved = match self.copysets(policy, set.len()) {
            Some(copysets) => {
                let usable = |view: &CsView| rest.contains(&view.cs) || is_new(view);
                self.find_copyset(policy, &copysets, rest.first().copied(), &usable, random)?
            }
            None => {
                let count = set.len() - rest.len();
                let added = self.choose(policy, (count, count), &self.views(&rest), &is_new, random)?;
                [rest, added].concat()
            }
        };
        (Deviation::of(&self.views(&moved), policy) <= Deviation::of(&self.views(set), policy))
            .then_some(moved)
    }

    /// The moves, as (from, to), that turn one set into another without sharing a failure domain on the way. The primary
    /// leaves last, so the primary role changes once.
    pub fn steps(&self, policy: &Policy, set: &[CsId], target: &[CsId]) -> Vec<(CsId, CsId)> {
        let only_in = |one: &[CsId], other: &[CsId]| {
            let mut views = self.views(one);
            views.retain(|view| !other.contains(&view.cs));
            views
        };
        let (mut leavers, mut comers, mut steps) = (only_in(set, target), only_in(target, set), Vec::new());
        comers.retain(|to| {
            let twin = leavers.iter().position(|from| are_together(from, to, policy.domain));
            steps.extend(twin.map(|at| (leavers.remove(at).cs, to.cs)));
            twin.is_none()
        });
        steps.extend(leavers.iter().zip(comers).map(|(from, to)| (from.cs, to.cs)));
        steps.sort_by_key(|(from, _)| set.first() == Some(from));
        steps
    }
}

#[cfg(test)]
mod tests;
