//! Where the fragments of a base belong. Unlike replicas they have an order: the data comes first, and the parity may
//! have a tier of its own.
//!
//! Invariants:
//! - no choice gives a failure domain more fragments than `per-domain` allows, or than the base can lose;
//! - a base on two tiers is on no copyset, because the members of a copyset have one tier;
//! - a copyset is never too uneven for [`BasePolicy::improve`], so the two do not undo each other's moves.

use super::pool::Filter;
use super::{Claim, CsView, Deviation, Pool, Random, choose, is_forbidden};
use shards::mutant::{Mutant, on};
use std::collections::{BTreeMap, BTreeSet};
use wire::CsId;
use wire::attribute::Policy;
use wire::coding::Encoding;

#[derive(Clone, Copy, Debug)]
pub struct BasePolicy {
    /// That of the fragments with data.
    pub data: Policy,
    encoding: Encoding,
    /// `None` unless it differs from the tier of the data, and has servers.
    parity_tier: Option<u8>,
    /// Without servers on the tier of the data, any tier is right for it.
    has_data_tier: bool,
}

impl BasePolicy {
    /// `policy` is that of the chunk, and `tiers` are those that have servers.
    pub fn new(
        policy: &Policy,
        encoding: Encoding,
        parity_tier: Option<u8>,
        tiers: &BTreeSet<u8>,
    ) -> BasePolicy {
        // No write waits for a fragment.
        let policy = &Policy { minimum: 0, ..*policy };
        BasePolicy {
            data: if on(Mutant::FragmentsBeyondParity) {
                *policy
            } else {
                policy.for_fragments(encoding.parity)
            },
            encoding,
            parity_tier: parity_tier.filter(|tier| *tier != policy.tier && tiers.contains(tier)),
            has_data_tier: tiers.contains(&policy.tier),
        }
    }

    pub fn parity_tier(&self) -> Option<u8> {
        self.parity_tier
    }

    pub fn uses_copysets(&self) -> bool {
        self.parity_tier.is_none()
    }

    fn own_tier(&self, nth: usize) -> Option<u8> {
        self.parity_tier.filter(|_| nth >= self.encoding.data.into())
    }

    pub fn of_fragment(&self, nth: usize) -> Policy {
        Policy { tier: self.own_tier(nth).unwrap_or(self.data.tier), ..self.data }
    }

    /// As [`super::Missing::width`]. There are no copysets of one server.
    pub fn copyset_width(&self) -> usize {
        if self.uses_copysets() { self.encoding.fragments() } else { 1 }
    }

    /// What is wrong for certain with these servers, one for each fragment.
    pub fn deviation(&self, holders: &[CsId], servers: &BTreeMap<CsId, CsView>) -> Deviation {
        let set: Vec<&CsView> = holders.iter().filter_map(|cs| servers.get(cs)).collect();
        let is_on_other_tier = |(nth, cs): &(usize, &CsId)| {
            let wanted = self.own_tier(*nth).or(self.has_data_tier.then_some(self.data.tier));
            wanted.zip(servers.get(*cs)).is_some_and(|(tier, view)| view.tier != tier)
        };
        let other_tier = holders.iter().enumerate().filter(is_on_other_tier).count();
        Deviation { other_tier, stacked: 0, ..Deviation::of(&set, &self.data) }
    }

    /// The fragments that exceed their host's even share. `hosts` is asked for [`Pool::hosts_with_room`] only if a host
    /// has two.
    pub fn stacked(&self, set: &[&CsView], hosts: impl FnOnce() -> usize) -> usize {
        let earlier = |at: usize| set[..at].iter().filter(|other| other.host_id == set[at].host_id).count();
        if !self.data.is_capped() || (0..set.len()).all(|at| earlier(at) == 0) {
            return 0;
        }
        let share = self.encoding.fragments().div_ceil(hosts().max(1));
        (0..set.len()).filter(|&at| earlier(at) >= share).count()
    }

    /// Whether a server may take one more fragment beside these.
    pub fn admits(&self, view: &CsView, beside: &[&CsView]) -> bool {
        beside.iter().all(|other| other.cs != view.cs) && !is_forbidden(view, beside, &self.data)
    }

    /// A server for each fragment of a new base. `None` if the failure domains are too few.
    pub fn place(&self, pool: &Pool, is_open: Filter, random: Random) -> Option<Vec<CsId>> {
        let count = self.encoding.fragments();
        let deviation = |holders: &[CsId]| self.deviation(holders, pool.servers());
        let holders = if self.uses_copysets() {
            let mut holders = pool.place(&self.data, (count, count), &[], is_open, random)?;
            // The emptiest servers are chosen first, and would get all the reads.
            holders.rotate_left(random() as usize % count);
            holders
        } else {
            // The first choice may fill the only failure domains that have the tier of the second.
            let both = [true, false]
                .map(|is_parity_first| self.place_on_tiers(is_parity_first, pool, is_open, random));
            both.into_iter().flatten().min_by_key(|holders| deviation(holders))?
        };
        (deviation(&holders).shared == 0).then_some(holders)
    }

    /// The same among servers that may have no room for new data, without regard to copysets and to the tier of the parity.
    pub fn place_in_margins(&self, pool: &Pool, takes: Filter, random: Random) -> Option<Vec<CsId>> {
        let (count, servers) = (self.encoding.fragments(), pool.servers());
        let takers: Vec<&CsView> = servers.values().filter(|server| takes(server)).collect();
        choose(&takers, &self.data, count, count, &[], random)
            .filter(|holders| self.deviation(holders, servers).shared == 0)
    }

    fn place_on_tiers(
        &self,
        is_parity_first: bool,
        pool: &Pool,
        is_open: Filter,
        random: Random,
    ) -> Option<Vec<CsId>> {
        let Encoding { data, parity } = self.encoding;
        let mut choose = |nth: u8, count: u8, beside: &[CsId]| {
            let counts = (count.into(), count.into());
            pool.choose(&self.of_fragment(nth.into()), counts, &pool.views(beside), is_open, random)
        };
        if is_parity_first {
            let last = choose(data, parity, &[])?;
            Some([choose(0, data, &last)?, last].concat())
        } else {
            let first = choose(0, data, &[])?;
            let last = choose(data, parity, &first)?;
            Some([first, last].concat())
        }
    }

    /// The move that brings a base closest to its policy, as (from, to). `None` if no move helps. The fragments of `absent`
    /// servers can't be rebuilt. They keep their places, so that no move has to be undone when they return.
    pub fn improve(
        &self,
        holders: &[CsId],
        absent: &[CsId],
        pool: &Pool,
        has_room: Filter,
        random: Random,
    ) -> Option<(CsId, CsId)> {
        let absent_hosts = || BTreeSet::from_iter(pool.views(absent).iter().map(|view| view.host_id)).len();
        let hosts = std::cell::LazyCell::new(|| pool.hosts_with_room(&self.data) + absent_hosts());
        let judge = |holders: &[CsId]| Deviation {
            stacked: self.stacked(&pool.views(holders), || *hosts),
            ..self.deviation(holders, pool.servers())
        };
        let mut least = judge(holders);
        if least == Deviation::default() {
            return None;
        }
        let is_new =
            |view: &CsView| !holders.contains(&view.cs) && view.room_for(Claim::Repair) > 0 && has_room(view);
        let mut best = None;
        for (nth, &from) in holders.iter().enumerate().filter(|(_, cs)| !absent.contains(cs)) {
            let mut moved = holders.to_vec();
            moved.remove(nth);
            let policy = self.of_fragment(nth);
            let Some(to) =
                pool.replacement(&policy, self.copyset_width(), &pool.views(&moved), &is_new, random)
            else {
                continue;
            };
            moved.insert(nth, to);
            let deviation = judge(&moved);
            if deviation < least {
                (least, best) = (deviation, Some((from, to)));
            }
        }
        best
    }
}

#[cfg(test)]
mod tests;
