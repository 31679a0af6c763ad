//! Whether a drain fits: each replica and fragment is given to the server with most room among those that its failure domain
//! allows, much as repair will do it. Servers with many chunks take several ticks.

use crate::master::chunks::placement::{Claim, CsView, Deviation, is_domain_full};
use crate::master::chunks::sizes::{Sizes, fragment_bytes};
use crate::master::servers::Servers;
use crate::server::Pace;
use crate::state::queries;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use wire::attribute::Policy;
use wire::{ChunkId, CsId};

/// Chunks that one tick looks at, at full pace.
const CHUNKS_AT_ONCE: usize = 8192;
/// Passing over so many servers takes as long as one chunk.
const SERVERS_PER_CHUNK: usize = 32;

/// What the servers that were asked about hold, and the part of it that has no room. Bytes.
#[derive(Clone, Copy, Default)]
pub struct Outcome {
    pub moved: u64,
    pub missing: u64,
    /// The failure domain of a chunk without room, if other servers that it does not allow have some.
    pub barred_by: Option<wire::mds_api::FailureDomain>,
}

pub struct Rehearsal {
    /// Those that are being drained already come first, and take their room.
    leaving: Vec<CsId>,
    asked: Vec<CsId>,
    /// The server that it is at, and its last replica and fragment that were placed.
    at: (usize, ChunkId, ChunkId),
    views: BTreeMap<CsId, CsView>,
    /// The servers that stay, with the room that they have left.
    rooms: BTreeSet<(Reverse<u64>, CsId)>,
    outcome: Outcome,
}

impl Rehearsal {
    pub fn new(asked: &[CsId], servers: Servers<'_>) -> Rehearsal {
        let views = servers.views();
        let others = || views.values().filter(|view| !asked.contains(&view.cs));
        let leaving = others().filter(|view| view.leaving).map(|view| view.cs).chain(asked.iter().copied());
        let staying = others().filter(|view| servers.fitness(view.cs).takes_copies());
        Rehearsal {
            leaving: leaving.collect(),
            asked: asked.to_vec(),
            at: Default::default(),
            rooms: staying.map(|view| (Reverse(view.room_for(Claim::Repair)), view.cs)).collect(),
            outcome: Outcome::default(),
            views,
        }
    }

    /// `None` until all is placed.
    pub fn advance(&mut self, servers: Servers<'_>, pace: Pace) -> Option<Outcome> {
        let (state, chunks) = (servers.state, servers.state.chunks());
        let mut budget = pace.scale(CHUNKS_AT_ONCE);
        while let Some(&cs) = self.leaving.get(self.at.0) {
            let sizes = Sizes::on(cs, servers).expected();
            for view in chunks.on_server(cs, self.at.1).filter_map(|chunk| state.chunk(chunk)) {
                budget = budget.checked_sub(1)?.saturating_sub(chunks.weight_of(view.chunk) - 1);
                self.at.1 = view.chunk;
                let rest: Vec<CsId> = view.in_sync().filter(|other| *other != cs).collect();
                if rest.iter().filter(|other| !self.leaving.contains(other)).count() < view.wanted_replicas()
                {
                    let bytes = match queries::knows_related_clones(state, view.chunk) {
                        true => sizes.beside_related_clones(view.chunk),
                        false => sizes.of(view.chunk).held_bytes,
                    };
                    budget = budget.saturating_sub(self.place(bytes, cs, &rest, &view.policy));
                }
            }
            for fragment in chunks.coded().fragments_behind(cs, self.at.2) {
                budget = budget.checked_sub(1)?;
                self.at.2 = fragment;
                let (base, record, _) = chunks.coded().base_with(fragment).expect("it belongs to a base");
                if let Some(user) = chunks.coded().users_of(base).next().and_then(|chunk| state.chunk(chunk))
                {
                    let rest: Vec<CsId> = record.holders().into_iter().filter(|other| *other != cs).collect();
                    let policy = user.policy.for_fragments(record.parity);
                    let work = self.place(fragment_bytes(record), cs, &rest, &policy);
                    budget = budget.saturating_sub(work + chunks.weight_of(user.chunk));
                }
            }
            self.at = (self.at.0 + 1, ChunkId(0), ChunkId(0));
        }
        Some(self.outcome)
    }

    /// Takes the room for a piece that leaves `from`, and whose other pieces are on `rest`. Returns the work, in chunks.
    fn place(&mut self, bytes: u64, from: CsId, rest: &[CsId], policy: &Policy) -> usize {
        let rest: Vec<&CsView> = rest.iter().filter_map(|cs| self.views.get(cs)).collect();
        let shared = |set: &[&CsView]| Deviation::of(set, policy).shared;
        let shares_domain =
            self.views.get(&from).is_some_and(|from| shared(&[&rest[..], &[from]].concat()) > shared(&rest));
        let is_allowed = |to: &CsView| {
            rest.iter().all(|other| other.cs != to.cs)
                && (shares_domain || !is_domain_full(to, &rest, policy))
        };
        let (mut left, mut passed) = (bytes, 0);
        while left > 0 {
            let mut places = self.rooms.iter().copied().inspect(|_| passed += 1);
            // Without any place, it is servers that the chunk lacks, and not space.
            let Some((Reverse(room), to)) = places.find(|(_, cs)| is_allowed(&self.views[cs])) else {
                left = 0;
                break;
            };
            if room == 0 {
                break;
            }
            let taken = left.min(room);
            self.rooms.remove(&(Reverse(room), to));
            self.rooms.insert((Reverse(room - taken), to));
            left -= taken;
        }
        if self.asked.contains(&from) {
            self.outcome.moved += bytes;
            self.outcome.missing += left;
            let has_room = self.rooms.first().is_some_and(|(Reverse(room), _)| *room > 0);
            self.outcome.barred_by =
                self.outcome.barred_by.or((left > 0 && has_room).then_some(policy.domain));
        }
        passed / SERVERS_PER_CHUNK
    }
}
