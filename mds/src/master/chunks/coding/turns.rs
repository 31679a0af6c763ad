//! The order in which related chunks are sealed, or leave their base for replicas or for another encoding, so that they go on
//! sharing: one chunk copies the data, and the others take it from there.

use super::cost::{self, Verdict};
use super::hindrance::Hindrance;
use super::jobs::Jobs;
use super::{World, has_lost_blocks, is_readable, related_clones, room};
use crate::state::{ChunkView, Link, Stage, State, Wish, queries};
use shards::mutant::{Mutant, on};
use std::collections::BTreeMap;
use wire::coding::Encoding;
use wire::extents::EXTENT_BYTES;
use wire::{ChunkId, Feature};

/// Nobody waits for a chunk of which so many jobs have failed in a row.
const AWAITED_FAILURES: u32 = 6;
/// The chunks of a base among which an older snapshot looks for one that is to go first.
const MAX_USERS: usize = 64;

pub(super) enum Turn<T> {
    Now(T),
    /// This chunk goes first.
    After(ChunkId),
    /// The new base is being sealed.
    Later,
    Hindered(Hindrance),
}

pub(super) enum Recoding {
    /// The chunk's line gets a base of its own.
    Seal,
    /// It goes to the base that another chunk has got, and each member copies at most so many bytes into its overlay.
    Follow { base: ChunkId, bytes: u64, members: u64 },
}

/// By the old base. A new master knows neither, which costs at most one more copy of a base.
#[derive(Default)]
pub(super) struct Turns {
    /// The chunk that was thawed without a source, and is the source of those that have no better one.
    first_thawed: BTreeMap<ChunkId, ChunkId>,
    /// The chunk whose seal in another encoding was proposed last.
    last_recoded: BTreeMap<ChunkId, ChunkId>,
}

fn is_worth_waiting_for(
    other: &ChunkView,
    hindrance: Option<Hindrance>,
    world: &World<'_>,
    jobs: &Jobs<'_>,
) -> bool {
    jobs.failures(other.chunk) < AWAITED_FAILURES
        && !has_lost_blocks(other.chunk, world.servers.state)
        && (jobs.has_begun(other.chunk) || hindrance.is_none_or(|why| why.is_passing(other, world, jobs)))
}

/// Whether another chunk wants a base in this encoding on the same kind of servers, and can get it.
fn can_seal_first(
    other: &ChunkView,
    view: &ChunkView,
    encoding: Encoding,
    world: &World<'_>,
    jobs: &Jobs<'_>,
) -> bool {
    let state = world.servers.state;
    let hindrance = Hindrance::of_seal(other, state.chunks().coded().base_link(other.chunk), world);
    (other.policy.tier, other.policy.domain) == (view.policy.tier, view.policy.domain)
        && queries::wish_of_chunk(state, other.chunk) == Wish::Coded(encoding)
        && is_worth_waiting_for(other, hindrance, world, jobs)
}

/// The original that is to get its first base before a fork does. A base of the fork would leave the fork's changes in the
/// overlays of all the others.
pub(super) fn sealed_before(
    view: &ChunkView,
    encoding: Encoding,
    world: &World<'_>,
    jobs: &Jobs<'_>,
) -> Option<ChunkView> {
    let state = world.servers.state;
    let original = state.chunk(cost::unsealed_original(view.chunk, state)?)?;
    can_seal_first(&original, view, encoding, world, jobs).then_some(original)
}

impl Turns {
    pub fn forget_unused(&mut self, state: &State) {
        let is_used = |base: &ChunkId, _: &mut ChunkId| state.chunks().coded().base(*base).is_some();
        self.first_thawed.retain(is_used);
        self.last_recoded.retain(is_used);
    }

    /// With the source of the thaw: a replicated chunk whose extents it can share.
    pub fn of_thaw(
        &self,
        view: &ChunkView,
        link: Link,
        world: &World<'_>,
        jobs: &Jobs<'_>,
    ) -> Turn<Option<ChunkId>> {
        let state = world.servers.state;
        let (chunks, coded, chunk) = (state.chunks(), state.chunks().coded(), view.chunk);
        let first = self.first_thawed.get(&link.base).copied();
        if first == Some(chunk) || !state.level().has(Feature::ThriftyCoding) || on(Mutant::ThawSharesNothing)
        {
            return Turn::Now(None);
        }
        let is_thawed_soon = |other: &ChunkId| {
            let theirs = coded.base_link(*other).filter(|theirs| theirs.base == link.base);
            let Some((theirs, other)) = theirs.zip(state.chunk(*other)) else { return false };
            let wish = queries::wish_of_chunk(state, other.chunk);
            let is_unwanted = cost::is_unwanted(theirs, wish, state)
                && matches!(cost::verdict(&other, theirs, wish, false, state), Verdict::Thaw { .. });
            (theirs.stage == Stage::Thawing || is_unwanted)
                && is_worth_waiting_for(&other, Hindrance::of_thaw(&other, theirs, true, world), world, jobs)
        };
        let original = chunks.ancestry().original_of(chunk);
        if let Some(original) = original.filter(is_thawed_soon) {
            return Turn::After(original);
        }
        let is_source = |other: &ChunkId| {
            coded.base_link(*other).is_none() && chunks.in_sync(*other).any(|cs| Some(cs) == view.primary())
        };
        match (original.filter(is_source), first.filter(is_thawed_soon)) {
            (Some(original), _) => Turn::Now(Some(original)),
            (None, Some(first)) => Turn::After(first),
            (None, None) => Turn::Now(first.into_iter().chain(related_clones(chunk, state)).find(is_source)),
        }
    }

    /// A thaw without a source begins.
    pub fn note_thaw(&mut self, chunk: ChunkId, base: ChunkId, state: &State) {
        if state.chunks().coded().users_of(base).nth(1).is_some() {
            self.first_thawed.insert(base, chunk);
        }
    }

    pub fn of_recoding(
        &self,
        view: &ChunkView,
        link: Link,
        encoding: Encoding,
        world: &World<'_>,
        jobs: &Jobs<'_>,
    ) -> Turn<Recoding> {
        let (state, chunk) = (world.servers.state, view.chunk);
        let (chunks, coded) = (state.chunks(), state.chunks().coded());
        let successors = || coded.successors_of(link.base).filter(|(_, to, _)| to.encoding() == encoding);
        let members_of = |head| queries::line_of(state.namespace(), chunks, head).members.len() as u64;
        let can_lead = |other: &ChunkId| {
            let theirs = coded.base_link(*other).filter(|theirs| theirs.base == link.base);
            let Some((theirs, other)) = theirs.zip(state.chunk(*other)) else { return false };
            let has_room_to_follow = |extents: u32| {
                let bytes = u64::from(extents) * EXTENT_BYTES * members_of(other.chunk);
                room::too_full(&other, bytes, |cs| world.view(cs)).is_none()
            };
            // A chunk that precedes the base has old data in its overlay, which no other chunk wants.
            !coded.precedes_base(other.chunk, link.base)
                && coded.next_base(other.chunk).is_none()
                && can_seal_first(&other, view, encoding, world, jobs)
                && cost::verdict(&other, theirs, Wish::Coded(encoding), false, state)
                    == Verdict::Recode(encoding)
                && successors().all(|(.., extents)| has_room_to_follow(extents))
        };
        if let Some(original) = chunks.ancestry().original_of(chunk).filter(can_lead) {
            return Turn::After(original);
        }
        let members = members_of(chunk);
        for (base, record, extents) in successors() {
            let Some(sealed) = &record.sealed else { return Turn::Later };
            let copies = members * u64::from(view.policy.normal) * u64::from(extents);
            if copies < sealed.stored_extents.into() && is_readable(record, world.servers) {
                let follow = Recoding::Follow { base, bytes: u64::from(extents) * EXTENT_BYTES, members };
                let lack = Turn::Hindered(Hindrance::LacksFragment(base));
                return if world.is_whole(record) { Turn::Now(follow) } else { lack };
            }
        }
        let is_proposed = |other: &ChunkId| *other != chunk && jobs.has_begun(*other);
        let leader = || coded.users_of(link.base).take(MAX_USERS).find(can_lead);
        let first = self.last_recoded.get(&link.base).copied().filter(is_proposed);
        let first = first.or_else(|| coded.precedes_base(chunk, link.base).then(leader).flatten());
        first.map_or(Turn::Now(Recoding::Seal), Turn::After)
    }

    /// A seal in another encoding is proposed.
    pub fn note_recoding(&mut self, chunk: ChunkId, base: ChunkId) {
        self.last_recoded.insert(base, chunk);
    }
}
