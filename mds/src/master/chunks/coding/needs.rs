//! What the fragments on a server mean for its maintenance and its removal. Nothing here changes anything.

use crate::master::chunks::placement::{CsView, is_forbidden};
use crate::master::servers::Servers;
use crate::state::{Fragment, NO_SERVER, State};
use std::collections::BTreeSet;
use wire::{ChunkId, CsId};

/// The fragments of a server from which the number of those without a place is estimated.
const SAMPLE: usize = 16_384;

/// Judges many fragments at one moment.
pub struct Needs<'a> {
    state: &'a State,
    down: BTreeSet<CsId>,
}

impl<'a> Needs<'a> {
    pub fn new(servers: Servers<'a>) -> Needs<'a> {
        let all = servers.state.cluster().cs_list().map(|(cs, _)| cs).chain([NO_SERVER]);
        Needs { state: servers.state, down: all.filter(|cs| !servers.fitness(*cs).serves()).collect() }
    }

    fn is_readable(&self, fragment: &Fragment) -> bool {
        !self.down.contains(&fragment.cs) && !fragment.is_damaged
    }

    /// Whether its base can't be decoded from the other servers that are up.
    pub fn is_needed(&self, cs: CsId, fragment: ChunkId) -> bool {
        self.state.chunks().coded().is_needed(cs, fragment, &|other| self.is_readable(other))
    }

    /// The chunks of its base, if that can't be decoded while the servers of `host` and those in maintenance are down. A
    /// base counts only for its first fragment on the host.
    pub fn unreadable_without(
        &self,
        cs: CsId,
        fragment: ChunkId,
        host: &[CsId],
    ) -> impl Iterator<Item = ChunkId> {
        let remains = |other: &Fragment| {
            !host.contains(&other.cs)
                && !self.state.cluster().in_maintenance(other.cs)
                && self.is_readable(other)
        };
        let unreadable = self.state.chunks().coded().base_with(fragment).filter(|(_, record, nth)| {
            let first_here = record.fragments.iter().position(|other| host.contains(&other.cs));
            first_here == Some(*nth) && record.fragments[*nth].cs == cs && record.spare(remains) < 0
        });
        unreadable.into_iter().flat_map(|(base, ..)| self.state.chunks().coded().users_of(base))
    }
}

/// The fragments on a server that no other one can take, because each has a fragment of the same base, is unfit, or is
/// in a failure domain that has as many as `per-domain` allows.
pub fn without_place(cs: CsId, servers: Servers<'_>) -> u64 {
    let candidates = servers.candidates();
    let coded = servers.state.chunks().coded();
    let held = coded.fragments_on(cs).take(SAMPLE).filter_map(|fragment| coded.base_with(fragment));
    let views = servers.views();
    let stuck = held.filter(|(base, record, nth)| {
        let is_used = |other: CsId| record.fragments.iter().any(|fragment| fragment.cs == other);
        let user = coded.users_of(*base).next().and_then(|chunk| servers.state.chunk(chunk));
        let policy = user.map(|view| view.policy.for_fragments(record.parity));
        let others = record.fragments.iter().filter(|fragment| fragment.cs != cs);
        let beside: Vec<&CsView> = others.filter_map(|fragment| views.get(&fragment.cs)).collect();
        let is_full = |view: &CsView| policy.is_some_and(|policy| is_forbidden(view, &beside, &policy));
        record.fragments[*nth].next.is_none()
            && candidates.iter().all(|view| is_used(view.cs) || is_full(view))
    });
    let count = coded.fragment_count(cs);
    stuck.count() as u64 * count / count.clamp(1, SAMPLE as u64)
}
