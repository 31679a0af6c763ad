//! Which chunks depend on some servers: what `rm-cs` and `maintenance` check. Servers with many chunks take several ticks,
//! for which the request waits.

use super::servers::Servers;
use crate::state::{ChunkView, Liveness};
use shards::Timestamp;
use shards::sorted::SortedMap;
use std::time::Duration;
use wire::mds_api::FailureDomain;
use wire::{ChunkId, CsId, FileId};

/// Chunks that one try of a request looks at: some ms of work.
const CHUNKS_AT_ONCE: usize = 32_768;
/// The policy of a shared chunk is made of those of all its files, so it counts as so many.
const SHARED_COUNTS_AS: usize = 16;
/// A request that waits is tried at every tick, so after this time its sender is gone.
pub const ABANDONED_AFTER: Duration = Duration::from_secs(2);

/// A number of chunks, and a file of the first.
#[derive(Clone, Copy, Default)]
pub struct Chunks {
    pub count: u64,
    pub example: Option<FileId>,
}

impl Chunks {
    pub fn add(&mut self, view: &ChunkView) {
        self.count += 1;
        self.example.get_or_insert(view.file);
    }
}

/// What the chunks with a replica in sync on the servers would have without these.
#[derive(Default)]
pub struct Dependence {
    /// No other replica in sync.
    pub last: Chunks,
    /// None on a server that is up.
    pub last_up: Chunks,
    /// None, or fewer than the minimum, on servers that are up and not in maintenance.
    pub unreadable: Chunks,
    pub unwritable: Chunks,
    /// How many of all their chunks have each failure domain and number of replicas.
    pub policies: SortedMap<(FailureDomain, u8), u64>,
}

impl Dependence {
    fn add(&mut self, view: &ChunkView, on: CsId, all: &[CsId], servers: Servers<'_>) {
        *self.policies.entry((view.policy.domain, view.policy.normal)).or_default() += 1;
        // A chunk counts for the first of the servers that has it.
        if view.in_sync().find(|cs| all.contains(cs)) != Some(on) {
            return;
        }
        let others = || view.in_sync().filter(|cs| !all.contains(cs));
        let up = || others().filter(|cs| servers.liveness(*cs) == Liveness::Active);
        let serving = up().filter(|cs| !servers.state.in_maintenance(*cs)).count();
        for (is_so, chunks) in [
            (others().next().is_none(), &mut self.last),
            (up().next().is_none(), &mut self.last_up),
            (serving == 0, &mut self.unreadable),
            ((1..view.policy.minimum.into()).contains(&serving), &mut self.unwritable),
        ] {
            if is_so {
                chunks.add(view);
            }
        }
    }
}

struct Scan {
    of: Vec<CsId>,
    /// The server that it is at, and its last chunk that was looked at.
    at: (usize, ChunkId),
    found: Dependence,
    tried_at: Timestamp,
}

#[derive(Default)]
pub struct DependenceScans {
    unfinished: Vec<Scan>,
}

impl DependenceScans {
    /// Begins or goes on. `None`: the request has to be tried again.
    pub fn advance(&mut self, of: &[CsId], servers: Servers<'_>) -> Option<Dependence> {
        let (state, now) = (servers.state, servers.now);
        self.unfinished.retain(|scan| now.since(scan.tried_at) < ABANDONED_AFTER);
        let mut scan = match self.unfinished.iter().position(|scan| scan.of == of) {
            Some(at) => self.unfinished.swap_remove(at),
            None => {
                Scan { of: of.to_vec(), at: (0, ChunkId(0)), found: Dependence::default(), tried_at: now }
            }
        };
        let mut budget = CHUNKS_AT_ONCE;
        while let Some(&cs) = of.get(scan.at.0) {
            for view in state.chunks_on(cs, scan.at.1).filter_map(|chunk| state.chunk(chunk)) {
                if budget == 0 {
                    self.unfinished.push(Scan { tried_at: now, ..scan });
                    return None;
                }
                budget = budget.saturating_sub(if view.is_shared { SHARED_COUNTS_AS } else { 1 });
                scan.found.add(&view, cs, of, servers);
                scan.at.1 = view.chunk;
            }
            scan.at = (scan.at.0 + 1, ChunkId(0));
        }
        Some(scan.found)
    }
}
