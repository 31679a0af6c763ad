//! Which chunks depend on some servers: what `rm-cs` and `maintenance` check. Servers with many chunks take several ticks,
//! for which the request waits.

use super::coding::needs::Needs;
use super::pieces::{Piece, PieceCursor};
use crate::master::servers::Servers;
use crate::server::Pace;
use crate::state::{ChunkView, State};
use shards::Timestamp;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use wire::coding::Encoding;
use wire::mds_api::FailureDomain;
use wire::{ChunkId, CsId, FileId};

/// Chunks that one try of a request looks at, at full pace.
const CHUNKS_AT_ONCE: usize = 32_768;
const FRAGMENT_COUNTS_AS: usize = 2;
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
    /// How many of all their chunks have each failure domain, number of replicas, and most replicas in a domain.
    pub policies: BTreeMap<(FailureDomain, u8, usize), u64>,
    /// Bases that could not be decoded from the other servers that are up, each server taken alone.
    pub needed_bases: Chunks,
    /// Coded chunks that could not be read from those that are up and not in maintenance.
    pub undecodable: Chunks,
    /// Of the bases with a fragment on the servers, each with the most fragments in a domain.
    pub encodings: BTreeSet<(Encoding, FailureDomain, usize)>,
}

impl Dependence {
    fn add(&mut self, view: &ChunkView, on: CsId, all: &[CsId], servers: Servers<'_>) {
        *self
            .policies
            .entry((view.policy.domain, view.policy.normal, view.policy.most_per_domain()))
            .or_default() += 1;
        // A chunk counts for the first of the servers that has it.
        if view.in_sync().find(|cs| all.contains(cs)) != Some(on) {
            return;
        }
        let others = || view.in_sync().filter(|cs| !all.contains(cs));
        let up = || others().filter(|cs| servers.fitness(*cs).serves());
        let serving: Vec<CsId> = up().filter(|cs| !servers.state.cluster().in_maintenance(*cs)).collect();
        let is_writable = servers.keep_minimum_without(view, &serving, &|cs| all.contains(&cs));
        for (is_so, chunks) in [
            (others().next().is_none(), &mut self.last),
            (up().next().is_none(), &mut self.last_up),
            (serving.is_empty(), &mut self.unreadable),
            (!serving.is_empty() && !is_writable, &mut self.unwritable),
        ] {
            if is_so {
                chunks.add(view);
            }
        }
    }

    /// Returns the work that it took.
    fn add_fragment(
        &mut self,
        fragment: ChunkId,
        on: CsId,
        all: &[CsId],
        needs: &Needs<'_>,
        state: &State,
    ) -> usize {
        let (base, record, _) = state.chunks().coded().base_with(fragment).expect("a copy belongs to a base");
        let Some(user) = state.chunks().coded().users_of(base).next().and_then(|chunk| state.chunk(chunk))
        else {
            return 1;
        };
        let most = user.policy.for_fragments(record.parity).most_per_domain();
        self.encodings.insert((record.encoding(), user.policy.domain, most));
        if needs.is_needed(on, fragment) {
            self.needed_bases.add(&user);
        }
        let unreadable = needs.unreadable_without(on, fragment, all).count();
        if unreadable > 0 {
            self.undecodable.count += unreadable as u64;
            self.undecodable.example.get_or_insert(user.file);
        }
        FRAGMENT_COUNTS_AS + state.chunks().weight_of(user.chunk) + unreadable / 16
    }
}

#[derive(Default)]
struct Scan {
    cursor: PieceCursor,
    found: Dependence,
    tried_at: Timestamp,
}

/// The unfinished ones, by their servers.
#[derive(Default)]
pub struct DependenceScans(BTreeMap<Vec<CsId>, Scan>);

impl DependenceScans {
    /// Begins or goes on. `None`: the request has to be tried again.
    pub fn advance(&mut self, of: &[CsId], servers: Servers<'_>, pace: Pace) -> Option<Dependence> {
        let (state, needs) = (servers.state, Needs::new(servers));
        self.0.retain(|_, scan| servers.now.since(scan.tried_at) < ABANDONED_AFTER);
        let Scan { cursor, found, tried_at } = self.0.entry(of.to_vec()).or_default();
        *tried_at = servers.now;
        cursor.advance(of, pace.scale(CHUNKS_AT_ONCE), state, |cs, piece| match piece {
            Piece::Replica(view) => {
                found.add(&view, cs, of, servers);
                state.chunks().weight_of(view.chunk)
            }
            Piece::Fragment(fragment) => found.add_fragment(fragment, cs, of, &needs, state),
        })?;
        self.0.remove(of).map(|scan| scan.found)
    }
}
