//! Why a job that is due can't begin, and whether work that is under way will end that. Nothing here changes anything.
//!
//! Invariant: neither another chunk nor `encode --wait` waits without limit for a chunk whose hindrance is not passing.

use super::jobs::Jobs;
use super::{World, has_lost_blocks, is_readable, room};
use crate::master::servers::Servers;
use crate::state::{ChunkView, Link};
use std::fmt;
use wire::coding::Obstacle;
use wire::{ChunkId, CsId, Role};

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Hindrance {
    NoPrimary,
    LacksReplica,
    LostBlocks,
    BaseUnreadable,
    /// Of the base to which the chunk is to go.
    LacksFragment(ChunkId),
    /// Beside what other work has reserved.
    NoRoom,
    /// Even when all other work has ended.
    TooFullToThaw(CsId),
}

impl Hindrance {
    /// What keeps a chunk from getting a new base.
    pub fn of_seal(view: &ChunkView, link: Option<Link>, world: &World<'_>) -> Option<Hindrance> {
        let servers = world.servers;
        let is_healthy = !view.lacks_minimum()
            && view.replicas.iter().all(|(cs, role)| *role == Role::InSync && world.fitness(*cs).serves())
            && servers.phase().knows_files();
        let old = link.and_then(|link| servers.state.chunks().coded().base(link.base));
        Some(match () {
            _ if has_lost_blocks(view.chunk, servers.state) => Hindrance::LostBlocks,
            _ if !is_healthy => Hindrance::LacksReplica,
            _ if old.is_some_and(|old| old.sealed.is_some() && !is_readable(old, servers)) => {
                Hindrance::BaseUnreadable
            }
            _ => return None,
        })
    }

    /// What keeps a chunk from being thawed. A learner gets the source next, and can share nothing before.
    pub fn of_thaw(view: &ChunkView, link: Link, has_source: bool, world: &World<'_>) -> Option<Hindrance> {
        let Servers { state, registry, .. } = world.servers;
        if view.primary().and_then(|cs| registry.conn_for(cs, view.chunk)).is_none() {
            return Some(Hindrance::NoPrimary);
        }
        let full = room::too_full(view, room::thaw_bytes(view.chunk, link, state), |cs| world.view(cs));
        let has_learner = has_source && view.with_role(Role::Learner).next().is_some();
        full.map(Hindrance::TooFullToThaw).or(has_learner.then_some(Hindrance::LacksReplica))
    }

    pub fn is_passing(self, view: &ChunkView, world: &World<'_>, jobs: &Jobs<'_>) -> bool {
        let is_being_mended = match self {
            Hindrance::LacksReplica => {
                view.with_role(Role::Learner).next().is_some()
                    && !jobs.copy_stands_still(view.chunk, world.servers.now)
            }
            Hindrance::LacksFragment(base) => {
                let record = world.servers.state.chunks().coded().base(base);
                let mut fragments = record.into_iter().flat_map(|record| (base.0..).zip(&record.fragments));
                fragments.any(|(id, fragment)| fragment.next.is_some() && jobs.failures(ChunkId(id)) == 0)
            }
            Hindrance::NoRoom => view.in_sync().any(|cs| jobs.may_release(cs, world.servers.now)),
            _ => false,
        };
        is_being_mended || world.servers.phase().awaits_servers()
    }
}

impl fmt::Display for Hindrance {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Hindrance::NoPrimary => "its primary is down",
            Hindrance::LacksReplica => "one of its replicas is down or out of date",
            Hindrance::LostBlocks => "some of its blocks are lost, and have to be restored",
            Hindrance::BaseUnreadable => "too few fragments of its base are up",
            Hindrance::LacksFragment(_) => "a fragment of its new base is down or damaged",
            Hindrance::NoRoom => "too few chunk servers have room for it",
            Hindrance::TooFullToThaw(cs) => return Obstacle::NoRoomToThaw(*cs).fmt(f),
        })
    }
}
