//! What the master has the chunk servers record, so that a recovery can learn what its copy of the metadata lacks.

use crate::state::{ChunkView, State};
use wire::recovery::{Binding, CsMembership};
use wire::{ChunkId, CsId};

/// So many servers record each binding, on two hosts if there are two.
pub(super) const WITNESSES: usize = 3;

pub fn membership(state: &State) -> CsMembership {
    let mut membership = CsMembership::default();
    for (cs, record) in state.cluster().cs_list() {
        match record.dropped {
            true => membership.removed.push(cs),
            false if record.shards > 0 => membership.servers.push(cs),
            false => {}
        }
    }
    membership
}

/// The servers that record which file a new chunk belongs to: those of its replicas, and others if these are too few.
pub fn witnesses(view: &ChunkView, state: &State, is_up: &dyn Fn(CsId) -> bool) -> Vec<CsId> {
    let mut chosen: Vec<CsId> = view.in_sync().filter(|cs| is_up(*cs)).collect();
    let host = |cs: &CsId| state.cluster().cs(*cs).map(|record| record.host_id);
    let first = view.primary().unwrap_or_default();
    // From the primary on, so that the entries spread.
    let servers = || state.cluster().cs_list().map(|(cs, _)| cs);
    let others = || {
        servers()
            .filter(|cs| *cs > first)
            .chain(servers().take_while(|cs| *cs < first))
            .filter(|cs| is_up(*cs))
    };
    if chosen.iter().all(|cs| host(cs) == host(&first)) {
        chosen.extend(others().find(|cs| host(cs) != host(&first)));
    }
    if chosen.len() < WITNESSES {
        let more: Vec<CsId> =
            others().filter(|cs| !chosen.contains(cs)).take(WITNESSES - chosen.len()).collect();
        chosen.extend(more);
    }
    chosen
}

/// The bindings of the newest chunks on a server. A master may have died before it sent them, and a server that was away
/// has missed them.
pub fn newest_bindings(state: &State, cs: CsId) -> impl Iterator<Item = Binding> + '_ {
    const IDS: u64 = 1024;
    let newest = state.chunks().on_server(cs, ChunkId(state.chunks().newest().0.saturating_sub(IDS)));
    let views = newest.filter_map(|chunk| state.chunk(chunk)).filter(|view| view.primary().is_some());
    views.map(|view| Binding { chunk: view.chunk, file: view.file, index: view.index })
}
