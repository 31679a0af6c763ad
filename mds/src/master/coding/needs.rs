//! What the fragments on a server mean for its maintenance and its removal. Nothing here changes anything.

use super::{candidates, is_up};
use crate::master::servers::Servers;
use crate::state::Fragment;
use wire::{ChunkId, CsId};

/// The chunks whose bases can't be decoded while the servers of `host` and those in maintenance are down. A base counts
/// only for the server of the host that has its first fragment there.
pub fn unreadable_without<'a>(
    cs: CsId,
    host: &'a [CsId],
    servers: Servers<'a>,
) -> impl Iterator<Item = ChunkId> + 'a {
    let state = servers.state;
    let remains = move |fragment: &Fragment| {
        !host.contains(&fragment.cs)
            && !state.in_maintenance(fragment.cs)
            && is_up(servers, fragment.cs)
            && !fragment.is_damaged
    };
    let held = state.fragments_on(cs).filter_map(|fragment| state.base_with(fragment));
    held.filter(move |(_, record, nth)| {
        let first_here = record.fragments.iter().position(|fragment| host.contains(&fragment.cs));
        first_here == Some(*nth) && record.fragments[*nth].cs == cs && record.spare(remains) < 0
    })
    .flat_map(|(base, ..)| state.users_of(base))
}

/// The fragments on a server that no other one can take, because each has a fragment of the same base or is unfit.
pub fn without_place(cs: CsId, servers: Servers<'_>) -> u64 {
    let (state, candidates) = (servers.state, candidates(servers));
    let held = state.fragments_on(cs).filter_map(|fragment| state.base_with(fragment));
    let stuck = held.filter(|(_, record, nth)| {
        let is_used = |other: CsId| record.fragments.iter().any(|fragment| fragment.cs == other);
        record.fragments[*nth].next.is_none() && candidates.iter().all(|view| is_used(view.cs))
    });
    stuck.count() as u64
}
