//! The replica set of a chunk at one epoch, with what the metadata service has added to it.

use super::flights::Peers;
use crate::disk_time::Share;
use crate::handle::ChunkHandle;
use std::net::SocketAddr;
use wire::cs_api::{ChunkReport, ChunkSet};
use wire::{ChunkId, CsId, Epoch, Grant, Replica, Role};

pub(super) struct ReplicaSet {
    pub chunk: ChunkId,
    /// Its row is exact. Its slot is that which the last request has found.
    pub handle: ChunkHandle,
    pub epoch: Epoch,
    pub grant: Grant,
    /// The number of its replicas in sync, which only a new epoch changes.
    in_sync: u8,
    /// The set came from the metadata service, not only from a client or another primary.
    pub is_from_mds: bool,
    /// For the backfill of its learners.
    pub share: Share,
    /// The last epoch at which each missing replica was in sync.
    in_sync_until: Vec<(CsId, Epoch)>,
    /// No write was acknowledged at or after this epoch.
    below_minimum_since: Option<Epoch>,
}

impl ReplicaSet {
    pub fn new(handle: ChunkHandle, epoch: Epoch, grant: Grant) -> ReplicaSet {
        ReplicaSet {
            chunk: handle.id,
            handle,
            epoch,
            in_sync: grant.in_sync().count() as u8,
            grant,
            is_from_mds: false,
            share: Share::default(),
            in_sync_until: Vec::new(),
            below_minimum_since: None,
        }
    }

    /// Takes what only the metadata service knows. Returns whether the minimum has changed, which needs no new epoch.
    pub fn confirm(&mut self, told: &ChunkSet) -> bool {
        assert_eq!((told.chunk, told.epoch), (self.chunk, self.epoch), "a set is confirmed by another one");
        self.is_from_mds = true;
        self.in_sync_until.clone_from(&told.in_sync_until);
        self.below_minimum_since = told.below_minimum_since;
        std::mem::replace(&mut self.grant.min_replicas, told.grant.min_replicas) != told.grant.min_replicas
    }

    /// A new master may send sets before all chunk servers have registered their addresses. Sets from others than the MDS
    /// may have outdated addresses, so they only fill gaps. Returns whether the address of a secondary has changed.
    pub fn learn_addresses(&mut self, me: CsId, grant: &Grant, is_from_mds: bool) -> bool {
        let mut has_moved = false;
        for replica in &mut self.grant.replicas {
            if let Some(told) = grant.replicas.iter().find(|r| r.cs == replica.cs).map(|r| r.addr)
                && told != replica.addr
                && told.port() != 0
                && (is_from_mds || replica.addr.port() == 0)
            {
                replica.addr = told;
                has_moved |= replica.cs != me && replica.role != Role::Stale;
            }
        }
        has_moved
    }

    pub fn report(&self) -> ChunkReport {
        ChunkReport { chunk: self.chunk, epoch: self.epoch }
    }

    pub fn has_in_sync(&self, cs: CsId) -> bool {
        self.grant.in_sync().any(|r| r.cs == cs)
    }

    pub fn at(&self, addr: SocketAddr) -> Option<&Replica> {
        self.grant.replicas.iter().find(|r| r.addr == addr)
    }

    pub fn secondaries(&self, me: CsId) -> impl Iterator<Item = &Replica> {
        secondaries(&self.grant, me)
    }

    #[inline]
    pub fn peers(&self, me: CsId) -> Peers {
        let mut peers = Peers::new();
        self.secondaries(me).for_each(|r| peers.push(r.addr));
        peers
    }

    pub fn has_peer(&self, me: CsId, peer: SocketAddr) -> bool {
        self.secondaries(me).any(|r| r.addr == peer)
    }

    /// Fewer replicas than the minimum are in sync, so writes wait.
    pub fn lacks_minimum(&self) -> bool {
        self.in_sync < self.grant.min_replicas
    }

    /// Whether this is a member without which the minimum remains.
    pub fn can_spare(&self, cs: CsId) -> bool {
        let left = self.grant.in_sync().filter(|r| r.cs != cs).count();
        let is_member = self.grant.replicas.iter().any(|r| r.cs == cs && r.role != Role::Stale);
        is_member && left >= usize::from(self.grant.min_replicas.max(1))
    }

    /// The last epoch at which a missing replica was in sync; `None` if it may hold anything.
    pub fn left_at(&self, cs: CsId) -> Option<Epoch> {
        self.in_sync_until
            .iter()
            .find(|(of, until)| *of == cs && *until < self.epoch)
            .map(|(_, until)| *until)
    }

    /// Whether a missing replica has all acknowledged writes.
    pub fn missed_nothing(&self, cs: CsId) -> bool {
        let since = self.below_minimum_since.filter(|_| self.lacks_minimum());
        self.left_at(cs).zip(since).is_some_and(|(until, since)| until.0 + 1 >= since.0)
    }
}

/// The other replicas of a set that must get every write: those in sync, and learners.
pub(super) fn secondaries(grant: &Grant, primary: CsId) -> impl Iterator<Item = &Replica> {
    grant.replicas.iter().filter(move |r| r.cs != primary && r.role != Role::Stale)
}
