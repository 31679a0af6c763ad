//! How many replicas and fragments a chunk is yet to get, whether repair has queued it or not.

use super::chunk_state::{Condition, Surroundings};
use crate::master::chunks::placement;
use crate::master::chunks::repair::Stage;
use crate::state::{BaseRecord, ChunkView, Liveness, NO_SERVER, State};
use std::collections::BTreeMap;
use wire::{CsId, Role};

pub(super) fn copies_due(
    view: &ChunkView,
    condition: &Condition,
    around: &Surroundings<'_>,
    state: &State,
) -> u64 {
    let coded = state.chunks().coded();
    // Chunks that share a base share its rebuild.
    let base = coded.base_of(view.chunk).filter(|(base, _)| coded.users_of(*base).next() == Some(view.chunk));
    (replicas(view, condition, around) + base.map_or(0, |(_, record)| fragments(record, view, around))) as u64
}

/// Whether a server keeps its data, or is waited for.
fn stays(cs: CsId, around: &Surroundings<'_>) -> bool {
    around.servers.get(&cs).is_some_and(|view| !view.leaving) && (around.live)(cs) != Liveness::Offline
}

fn replicas(view: &ChunkView, condition: &Condition, around: &Surroundings<'_>) -> usize {
    if condition.usable == 0 || (around.stage)(view.chunk) == Stage::WithoutPlace {
        return 0;
    }
    let awaited = view.with_role(Role::Stale).filter(|cs| (around.live)(*cs) == Liveness::Inactive);
    let staying = view.in_sync().chain(awaited).filter(|cs| stays(*cs, around)).count();
    usize::from(view.policy.normal).saturating_sub(staying)
}

fn fragments(record: &BaseRecord, view: &ChunkView, around: &Surroundings<'_>) -> usize {
    let is_up = |cs: CsId| cs != NO_SERVER && (around.live)(cs) == Liveness::Active;
    let staying = record.fragments.iter().filter(|fragment| stays(fragment.cs, around)).count();
    if staying == record.fragments.len() || record.sealed.is_none() || record.spare(|f| is_up(f.cs)) < 0 {
        return 0;
    }
    // No server takes two fragments of a base, and no failure domain more than `per-domain`.
    let policy = view.policy.for_fragments(record.parity);
    let mut places = 0;
    let mut counts = BTreeMap::<_, usize>::new();
    for server in around.servers.values().filter(|server| stays(server.cs, around)) {
        let count = counts.entry(placement::domain_of(server, policy.domain)).or_default();
        *count += 1;
        places += usize::from(!policy.is_capped() || *count <= policy.most_per_domain());
        if places == record.fragments.len() {
            break;
        }
    }
    places.saturating_sub(staying)
}
