//! The place of a new chunk in a stretch: that of its neighbours if it suits, or else a new one for the whole stretch.

use super::Stretch;
use crate::master::chunks::placement::{CsView, Deviation, Pool, Random};
use crate::master::servers::registry::CsRegistry;
use crate::state::{State, queries};
use std::collections::BTreeMap;
use wire::attribute::Policy;
use wire::{ChunkId, CsId, FileId};

/// Chunks on each side of a new one whose places are tried.
const NEIGHBOURS: usize = 8;
/// Sets among which a stretch begins on the emptiest. With one, chance alone would fill the servers very unevenly.
const SET_DRAWS: usize = 8;
/// The same for shards. Their counts come with heartbeats, so with more draws a burst would go to one shard.
const SHARD_DRAWS: usize = 4;
/// Levels count as equal within this part of the margin.
const EQUAL_WITHIN: f64 = 0.2;
/// Takes the place of `mds.balance.margin` where nothing is balanced.
const USUAL_MARGIN: f64 = 0.05;
/// A shard may have this much more than the mean of its server, or half of its share. That is half of what it can hold
/// beyond its share (engine/src/capacity.rs).
const SHARD_EXCESS_BYTES: u64 = 64 << 30;
/// So many of the newest stretches are remembered at least, and twice as many at most.
const REMEMBERED: usize = 32_768;

/// Where the chunks of a stretch go.
#[derive(Clone)]
pub struct Home {
    key: Key,
    /// The primary first.
    pub servers: Vec<CsId>,
    /// An id in their shard. `None` if any will do.
    pub beside: Option<ChunkId>,
    /// How far its fullest server was above the mean when it was chosen, or 0. A luckier draw is no reason to leave it.
    accepted_excess: f64,
}

/// A file, and the first index of the stretch.
type Key = (FileId, u32);

/// The places at which this master has begun stretches. Their chunks may be only proposed, or lie far from the next one.
#[derive(Default)]
pub struct BegunStretches {
    newer: BTreeMap<Key, Home>,
    older: BTreeMap<Key, Home>,
}

impl BegunStretches {
    fn get(&self, key: Key) -> Option<&Home> {
        self.newer.get(&key).or_else(|| self.older.get(&key))
    }

    /// Forgets one for each that it learns, so that no request pays for freeing all.
    fn insert(&mut self, home: Home) {
        self.older.pop_first();
        if self.newer.len() >= REMEMBERED {
            debug_assert!(self.older.is_empty());
            self.older = std::mem::take(&mut self.newer);
        }
        self.newer.insert(home.key, home);
    }
}

pub struct Choice<'a> {
    pub stretch: Stretch,
    /// The servers that the chunk would get by itself.
    pub usual: &'a [CsId],
    pub policy: &'a Policy,
    /// Those on the writer's host.
    pub near: &'a [CsId],
    pub pool: &'a Pool,
    pub registry: &'a CsRegistry,
    pub state: &'a State,
}

impl Choice<'_> {
    /// `last`: the home of the previous chunk in the same request.
    pub fn make(&self, last: Option<Home>, begun: &mut BegunStretches, random: Random) -> Home {
        let (file, state) = (self.stretch.file, self.state);
        let key = (file, *self.stretch.indexes.start());
        if state.namespace().is_directory(file) {
            // Most new files stay small, and would all go to the emptiest set without filling it.
            return Home { key, servers: self.usual.to_vec(), beside: None, accepted_excess: 0.0 };
        }
        // What a clone has from its template says nothing: all clones would go there.
        let own = self.stretch.neighbours(NEIGHBOURS, state);
        let own = own.filter(|chunk| queries::is_own_chunk(state, file, *chunk));
        let of_neighbours = own.map(|chunk| Home {
            key,
            servers: queries::holders_of(state, chunk).collect(),
            beside: Some(chunk),
            accepted_excess: 0.0,
        });
        let known = last.filter(|home| home.key == key).into_iter().chain(of_neighbours);
        let known = known.chain(begun.get(key).cloned()).filter_map(|home| self.fit(home));

        let mut emptiest = None;
        for home in known {
            // In hosts of unequal size, every set may have a server above the mean.
            let limit = self.fullest(&home.servers) - self.margin() / 2.0;
            if self.stretch.margin.is_none()
                || limit <= home.accepted_excess
                || limit <= self.fullest(emptiest.get_or_insert_with(|| self.emptiest_set(random)))
            {
                return home;
            }
        }
        let servers = emptiest.unwrap_or_else(|| self.emptiest_set(random));
        let (beside, accepted_excess) =
            (self.emptiest_shard(&servers, random), self.fullest(&servers).max(0.0));
        let home = Home { key, servers, beside, accepted_excess };
        begun.insert(home.clone());
        home
    }

    /// The home as far as it takes new chunks, if that is as good as the usual place and has room.
    fn fit(&self, mut home: Home) -> Option<Home> {
        home.servers.retain(|cs| self.pool.servers().get(cs).is_some_and(|view| self.pool.is_open(view)));
        let is_near = |cs: &CsId| self.near.contains(cs);
        if !is_near(home.servers.first()?)
            && is_near(&self.usual[0])
            && self.pool.prefers(self.policy, self.near)
        {
            // The neighbours' primary will follow the writer too.
            let local = home.servers.iter().position(is_near)?;
            home.servers.swap(0, local);
        }
        let other = home.beside.filter(|other| self.chooses_shard(&home.servers, *other));
        let has_room = |view: &&CsView| {
            self.takes_stretch(view) && other.is_none_or(|other| self.shard_has_room(view, other))
        };
        let fits = self.is_as_good(&home.servers) && self.pool.views(&home.servers).iter().all(has_room);
        fits.then_some(Home { beside: other, ..home })
    }

    fn is_as_good(&self, set: &[CsId]) -> bool {
        let (pool, policy) = (self.pool, self.policy);
        let deviation = |set| Deviation::of(&pool.views(set), policy);
        set.len() == self.usual.len()
            && pool.views(set).iter().all(|view| view.is_flash && pool.is_open(view))
            && deviation(set) <= deviation(self.usual)
            && pool.is_outside_copysets(policy, set) <= pool.is_outside_copysets(policy, self.usual)
    }

    /// Thin chunks fill long after they are placed, so the whole stretch has to fit.
    fn takes_stretch(&self, view: &CsView) -> bool {
        let bytes = self.stretch.bytes();
        let fits = |margin| bytes <= view.room_bytes() && bytes as f64 <= view.total_bytes as f64 * margin;
        self.stretch.margin.is_none_or(fits)
    }

    fn chooses_shard(&self, set: &[CsId], other: ChunkId) -> bool {
        self.stretch.keeps_shard && set.iter().any(|cs| self.registry.shard_space(*cs, other).is_some())
    }

    /// One shard can't hold all of its server's data. Its chunks are taken for full, as they may become.
    fn shard_has_room(&self, view: &CsView, other: ChunkId) -> bool {
        let Some((shard, shards)) = self.registry.shard_space(view.cs, other) else { return true };
        let (server, shards) = (self.registry.space(view.cs), u64::from(shards));
        let excess_bytes = shard.chunks.saturating_sub(server.chunks / shards) * self.stretch.chunk_bytes;
        excess_bytes <= SHARD_EXCESS_BYTES.max(shard.total_bytes / 2)
            && 2 * shard.free_bytes >= server.free_bytes / shards
    }

    fn margin(&self) -> f64 {
        self.stretch.margin.unwrap_or(USUAL_MARGIN)
    }

    /// By how much of its space a server is fuller than the mean.
    fn excess(&self, view: &CsView) -> f64 {
        let tier = self.stretch.tier;
        let share = |free: u64, total: u64| free as f64 / total.max(1) as f64;
        share(tier.free_bytes, tier.total_bytes) - share(view.free_bytes, view.total_bytes)
    }

    fn fullest(&self, set: &[CsId]) -> f64 {
        self.pool.views(set).iter().map(|view| self.excess(view)).fold(f64::MIN, f64::max)
    }

    /// Among equally full sets, the number of replicas tells what thin chunks will take.
    fn emptiest_set(&self, random: Random) -> Vec<CsId> {
        let count = self.usual.len();
        let draws = if self.stretch.tier.servers > count { SET_DRAWS } else { 1 };
        let others = (1..draws)
            .filter_map(|_| self.pool.place(self.policy, (count, count), self.near, &|_| true, random));
        let fill = |set: &Vec<CsId>| {
            let views = self.pool.views(set);
            let level = |view: &&CsView| (self.excess(view) / (EQUAL_WITHIN * self.margin())).round() as i64;
            let replicas_per_tib = |view: &&CsView| {
                (u128::from(self.state.chunks().replica_count(view.cs)) << 40)
                    / u128::from(view.total_bytes.max(1))
            };
            let lacks_room = !views.iter().all(|view| self.takes_stretch(view));
            (
                lacks_room,
                views.iter().map(level).sum::<i64>(),
                views.iter().map(replicas_per_tib).sum::<u128>(),
            )
        };
        let sets = [self.usual.to_vec()].into_iter().chain(others.filter(|set| self.is_as_good(set)));
        sets.min_by_key(fill).expect("there is the usual set")
    }

    fn emptiest_shard(&self, set: &[CsId], random: Random) -> Option<ChunkId> {
        let chunks = |other: &ChunkId| {
            let shards = set.iter().filter_map(|cs| self.registry.shard_space(*cs, *other));
            shards.map(|(space, _)| space.chunks).sum::<u64>()
        };
        (0..SHARD_DRAWS)
            .map(|_| ChunkId(random()))
            .min_by_key(chunks)
            .filter(|other| self.chooses_shard(set, *other))
    }
}
