//! The space that conversions take at their peak, and the servers that can spare it (docs/internals/erasure-coding.md, "Space").
//!
//! Invariants:
//! - a job begins only if its peak fits beside what all other copies and jobs have reserved;
//! - a job that frees nothing leaves a server as much space as a rebuild does, so guests don't notice it;
//! - the last space of a server goes only to a job that gives it as much back.

use super::jobs::Jobs;
use super::spread::policy_of_base;
use super::{World, cost};
use crate::master::chunks::placement::{Claim, CsView};
use crate::server::Context;
use crate::state::{ChunkView, Link, Stage, State, queries};
use shards::Timestamp;
use shards::mutant::{Mutant, on};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use wire::coding::{EXTENT_BLOCKS, Encoding, Geometry, MAX_CODED_BLOCKS};
use wire::extents::{EXTENT_BYTES, reserved_extents};
use wire::{ChunkId, CsId, Feature, Status};

/// After a job has ended, its servers have deleted within this time what it has replaced.
const FREED_WITHIN: Duration = Duration::from_secs(1);
/// Servers don't report what is left of their reserves. A chunk that was refused so often in a row waits for free space.
const TRIES_OF_RESERVE: u32 = 3;

/// What a new base takes until the chunk has left its replicas or its old base.
pub(super) struct Peak {
    /// The most that one fragment can take.
    pub bytes: u64,
    /// The chunk takes less space in the end.
    frees: bool,
    /// The servers that get at least a fragment's space back.
    repaid: Vec<CsId>,
}

impl Peak {
    pub fn of_base(view: &ChunkView, encoding: Encoding, state: &State) -> Peak {
        let (chunks, coded) = (state.chunks(), state.chunks().coded());
        let blocks = cost::blocks_in_file(view, state).clamp(1, MAX_CODED_BLOCKS);
        let geometry = Geometry::new(encoding, blocks);
        // Parity has an extent wherever a fragment of data has one.
        let most_bytes = |data_extents: u64| {
            let [cells, table] = [geometry.coded_blocks(), geometry.table().len() as u32]
                .map(|blocks| u64::from(blocks.div_ceil(EXTENT_BLOCKS)));
            (cells.min(data_extents) + table) * EXTENT_BYTES
        };
        let (fragments, replicas) = (encoding.fragments() as u64, view.in_sync().count() as u64);
        let old = coded.base_link(view.chunk).and_then(|link| {
            let record = coded.base(link.base)?;
            Some((link, record, record.sealed.as_ref()?))
        });
        let Some((link, record, sealed)) = old else {
            // The count of a chunk that is being written lags behind.
            let count =
                chunks.count_of(view.chunk).filter(|_| !queries::is_written(state.namespace(), view.file));
            let bytes = most_bytes(count.map_or(u64::MAX, |stored| stored.count().held.into()));
            let frees = fragments < replicas * u64::from(encoding.data);
            return Peak { bytes, frees, repaid: view.in_sync().collect() };
        };
        let (data, overlay) =
            (cost::data_extents(view.chunk, link, sealed, state), u64::from(link.usage.extents));
        let bytes = most_bytes(data);
        // A new fragment is expected to be as dense as an old one.
        let old_share = u64::from(sealed.stored_extents) / record.fragments.len() as u64;
        let old_data = u64::from(sealed.data_extents.max(1)) * u64::from(encoding.data);
        let share =
            (old_share * u64::from(record.encoding().data) * data / old_data).min(bytes / EXTENT_BYTES);
        let members = queries::line_of(state.namespace(), chunks, view.chunk).members.len();
        let freed_share = if coded.users_of(link.base).nth(members).is_none() { old_share } else { 0 };
        let mut freed = BTreeMap::from_iter(record.holders().into_iter().map(|cs| (cs, freed_share)));
        view.in_sync().for_each(|cs| *freed.entry(cs).or_default() += overlay);
        // The cost has decided about a rebase in the same encoding.
        let frees = encoding == record.encoding() || freed.values().sum::<u64>() > fragments * share;
        freed.retain(|_, extents| *extents >= share);
        Peak { bytes, frees, repaid: freed.into_keys().collect() }
    }
}

/// The most that a thaw writes to each replica.
pub(super) fn thaw_bytes(chunk: ChunkId, link: Link, state: &State) -> u64 {
    let base = state.chunks().coded().base(link.base).and_then(|record| record.sealed.as_ref());
    let extents = base
        .map_or(0, |sealed| cost::data_extents(chunk, link, sealed, state).min(sealed.data_extents.into()));
    extents.min(link.usage.base_blocks.into()) * EXTENT_BYTES
}

/// Whether a server can spare so many bytes for good, beside those that are reserved.
pub(super) fn can_spare(server: &CsView, bytes: u64, reserved_bytes: u64) -> bool {
    bytes == 0 || server.room_for(Claim::Repair) >= bytes + reserved_bytes || on(Mutant::JobsReserveNothing)
}

/// The first server of a chunk that can't spare so many bytes, even when all other work has ended.
pub(super) fn too_full<'a>(
    view: &ChunkView,
    bytes: u64,
    server: impl Fn(CsId) -> Option<&'a CsView>,
) -> Option<CsId> {
    let is_full = |server: &CsView| server.total_bytes > 0 && !can_spare(server, bytes, 0);
    view.in_sync().find(|cs| server(*cs).is_some_and(is_full))
}

/// Whether all replicas of a chunk can grow by so many bytes. What the chunk itself has reserved before is released.
pub(super) fn replicas_fit(view: &ChunkView, bytes: u64, world: &World<'_>, jobs: &mut Jobs<'_>) -> bool {
    reserve_on_replicas(view, 0, jobs);
    view.in_sync().all(|cs| world.view(cs).is_some_and(|server| can_spare(server, bytes, jobs.reserved(cs))))
}

pub(super) fn reserve_on_replicas(view: &ChunkView, bytes: u64, jobs: &mut Jobs<'_>) {
    view.in_sync().for_each(|cs| jobs.reserve(view.chunk, cs, bytes));
}

/// How far a fragment reaches into a server's free space.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Depth {
    Spare,
    Margin,
    /// The space that the server does not report, and that no guest can take.
    Reserve,
}

/// `reserve_bytes`: what a job may take of the server's reserve now.
fn depth(server: &CsView, peak: &Peak, reserved_bytes: u64, reserve_bytes: u64) -> Option<Depth> {
    let needed = reserved_bytes + peak.bytes;
    let is_alone = reserved_bytes == 0;
    Some(match () {
        _ if can_spare(server, peak.bytes, reserved_bytes) => Depth::Spare,
        _ if !peak.frees => return None,
        _ if server.room_for(Claim::NewData) >= needed => Depth::Margin,
        // The last room for new chunks is gone only for as long as one job takes.
        _ if server.room_for(Claim::NewData) > 0 && !is_alone => return None,
        _ if server.room_for(Claim::Rebase) >= needed => Depth::Margin,
        _ if !peak.repaid.contains(&server.cs) => return None,
        _ if server.free_bytes / 2 >= needed => Depth::Margin,
        _ if is_alone && reserve_bytes > 0 && server.free_bytes + reserve_bytes >= needed => Depth::Reserve,
        _ => return None,
    })
}

/// What the master knows of space beyond the reports and the reservations.
#[derive(Default)]
pub(super) struct Room {
    /// For each server, the chunk whose new base may be in its reserve, and when that was last seen to be so.
    in_reserve: BTreeMap<CsId, (ChunkId, Timestamp)>,
    /// The servers that take no new chunks.
    full: BTreeSet<CsId>,
}

impl Room {
    pub fn review(&mut self, world: &World<'_>, jobs: &Jobs<'_>, is_goal: impl Fn(ChunkId) -> bool) {
        let (coded, now) = (world.servers.state.chunks().coded(), world.servers.now);
        let servers = world.pool.servers().values().take_while(|_| coded.has_links());
        self.full =
            servers.filter(|server| server.is_full_for(Claim::NewData)).map(|server| server.cs).collect();
        self.in_reserve.retain(|_, (chunk, seen_at)| {
            let is_under_way = |link: Link| link.stage == Stage::Sealing || is_goal(link.base);
            if jobs.has_begun(*chunk)
                || coded.rebase_of(*chunk).is_some()
                || coded.base_link(*chunk).is_some_and(is_under_way)
            {
                *seen_at = now;
            }
            now.since(*seen_at) < FREED_WITHIN
        });
    }

    /// Whether a chunk has a replica on a server that takes no new chunks.
    pub fn is_short_for(&self, view: &ChunkView) -> bool {
        view.in_sync().any(|cs| self.full.contains(&cs))
    }

    pub fn uses_reserve(&self, chunk: ChunkId) -> bool {
        self.in_reserve.values().any(|(user, _)| *user == chunk)
    }

    /// Whether another chunk's new base may be in the reserve of one of this chunk's servers.
    pub fn is_reserve_taken(&self, view: &ChunkView) -> bool {
        view.in_sync().any(|cs| self.in_reserve.contains_key(&cs))
    }

    /// A quarter of the reserve stays for the writes that other replicas have already.
    fn reserve_bytes(&self, server: &CsView, state: &State) -> u64 {
        let is_free = !self.in_reserve.contains_key(&server.cs)
            && state.level().has(Feature::ThriftyCoding)
            && !on(Mutant::RebaseLacksReserve);
        let record = state.cluster().cs(server.cs).filter(|_| is_free);
        record.map_or(0, |record| {
            let shards = u64::from(record.shards.max(1));
            reserved_extents(server.total_bytes / shards / EXTENT_BYTES) * shards * EXTENT_BYTES / 4 * 3
        })
    }

    /// Finds the servers of a chunk's new base, and reserves its peak there. `may_write`: whether a server has the writes left
    /// for today, which one that is nearly full is not asked.
    pub fn place(
        &mut self,
        view: &ChunkView,
        encoding: Encoding,
        may_write: &dyn Fn(&CsView) -> bool,
        world: &World<'_>,
        jobs: &mut Jobs<'_>,
        cx: &mut Context<'_>,
    ) -> Option<Vec<CsId>> {
        let (state, pool) = (cx.state, world.pool);
        let (peak, policy) = (Peak::of_base(view, encoding, state), policy_of_base(view, encoding, world));
        let is_refused = jobs.cause_after(view.chunk, TRIES_OF_RESERVE) == Some(&Status::NoSpace.to_string());
        let depth_on = |server: &CsView| {
            let is_willing = pool.is_well(server) && (server.is_full_for(Claim::Rebase) || may_write(server));
            depth(server, &peak, jobs.reserved(server.cs), self.reserve_bytes(server, state))
                .filter(|depth| is_willing && !(is_refused && *depth == Depth::Reserve))
        };
        let (takes, random) = (|server: &CsView| depth_on(server).is_some(), &mut || cx.io.random());
        let mut servers = policy.place(pool, &|server| depth_on(server) == Some(Depth::Spare), random);
        if peak.frees {
            // The servers of the old base get their space back.
            let old =
                state.chunks().coded().base_of(view.chunk).filter(|(_, old)| old.encoding() == encoding);
            let all_take = |holders: &Vec<CsId>| holders.iter().all(|cs| world.view(*cs).is_some_and(takes));
            servers = servers
                .or_else(|| old.map(|(_, old)| old.holders()).filter(all_take))
                .or_else(|| policy.place(pool, &takes, random))
                .or_else(|| policy.place_in_margins(pool, &takes, random));
        }
        let servers = servers?;
        let is_deep = |cs: &CsId| world.view(*cs).and_then(depth_on) == Some(Depth::Reserve);
        let deep = Vec::from_iter(servers.iter().copied().filter(is_deep));
        self.in_reserve.extend(deep.into_iter().map(|cs| (cs, (view.chunk, world.servers.now))));
        servers.iter().for_each(|cs| jobs.reserve(view.chunk, *cs, peak.bytes));
        Some(servers)
    }
}

#[cfg(test)]
mod tests {
    use super::Depth::*;
    use super::*;

    /// For a fragment of 10 bytes on a server of 10,000, whose claims end at 750, 500 and 250 free bytes.
    fn depths<const N: usize>(
        frees: bool,
        is_repaid: bool,
        reserved: u64,
        free: [u64; N],
    ) -> [Option<Depth>; N] {
        let peak = Peak { bytes: 10, frees, repaid: Vec::from_iter(is_repaid.then_some(CsId(1))) };
        let server = CsView { cs: CsId(1), total_bytes: 10_000, margin_bytes: 500, ..CsView::default() };
        free.map(|free_bytes| depth(&CsView { free_bytes, ..server.clone() }, &peak, reserved, 12))
    }

    #[test]
    fn a_job_that_frees_nothing_stops_where_rebuilds_do() {
        assert_eq!(depths(false, true, 0, [760, 759, 0]), [Some(Spare), None, None]);
        assert_eq!(depths(false, true, 40, [800, 799]), [Some(Spare), None]);
    }

    #[test]
    fn only_a_job_that_repays_a_server_gets_its_last_space_and_its_reserve() {
        assert_eq!(depths(true, false, 0, [759, 260, 259, 0]), [Some(Margin), Some(Margin), None, None]);
        assert_eq!(
            depths(true, true, 0, [259, 20, 19, 0]),
            [Some(Margin), Some(Margin), Some(Reserve), Some(Reserve)]
        );
    }

    #[test]
    fn jobs_take_the_last_room_for_new_chunks_and_the_reserve_one_at_a_time() {
        assert_eq!(depths(true, true, 0, [505]), [Some(Margin)]);
        assert_eq!(
            depths(true, true, 10, [520, 519, 500, 40, 39]),
            [Some(Margin), None, Some(Margin), Some(Margin), None]
        );
    }
}
