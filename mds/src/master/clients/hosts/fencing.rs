//! Tells chunk servers of fenced hosts, and decides when a fence is complete (docs/internals/fencing.md).
//!
//! Invariants:
//! - a fence is complete only when each shard has confirmed it, or accepts no writes until it hears from a master again;
//! - a shard gets the leases of all fences before its registration is answered.

use crate::master::servers::registry::CsRegistry;
use crate::server::Context;
use crate::state::{FenceOp, Internal, State};
use shards::mutant::{Mutant, on};
use shards::{ConnId, Timestamp};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use wire::LeaseId;
use wire::cs_api::{CsCommand, MOST_REVOKED};

/// For so long after an election, the former master may still answer heartbeats.
const DEPOSED_WITHIN: Duration = Duration::from_secs(2);
/// Two clocks may differ by this part.
const DRIFT_PART: u32 = 32;

#[derive(Default)]
pub struct Fencing {
    /// The answers to heartbeats so far let shards accept writes until this time at most.
    writes_until: Timestamp,
    /// For how long an answer to a heartbeat lets a shard accept writes; and `writes_until` when that was last lowered.
    allowed: Duration,
    earlier_writes_until: Timestamp,
    /// As `writes_until`, for shards that are not registered.
    absent_write_until: Timestamp,
    /// The same for shards that do not know a fence, by the numbers of the fences that were sent and are not complete.
    deadlines: BTreeMap<u64, Timestamp>,
    /// The newest fence that each shard has confirmed.
    confirmed: BTreeMap<ConnId, u64>,
}

impl Fencing {
    pub fn new(state: &State, now: Timestamp) -> Fencing {
        let mut fencing = Fencing::default();
        fencing.absent_write_until = fencing.extend_writes(state, now.after(DEPOSED_WITHIN));
        fencing
    }

    /// Counts an answer to a heartbeat. The result never falls: a shard that is cut off does not learn of a lower timeout.
    pub(super) fn extend_writes(&mut self, state: &State, answered: Timestamp) -> Timestamp {
        let allowed = state.cluster().believed_timeout() / 2;
        let allowed = allowed + allowed / DRIFT_PART;
        if allowed < std::mem::replace(&mut self.allowed, allowed) {
            self.earlier_writes_until = self.writes_until;
        }
        self.writes_until = self.writes_until.max(answered.after(allowed));
        self.writes_until
    }

    /// Until when a shard whose last heartbeat came at this time accepts writes at most.
    pub(super) fn shard_writes_until(&self, heard: Timestamp) -> Timestamp {
        heard.after(self.allowed).max(self.earlier_writes_until)
    }

    pub fn confirm(&mut self, conn: ConnId, fence: u64) {
        let newest = self.confirmed.entry(conn).or_default();
        *newest = fence.max(*newest);
    }

    /// The registry must still have the shard.
    pub fn shard_left(&mut self, conn: ConnId, registry: &CsRegistry, state: &State, now: Timestamp) {
        self.confirmed.remove(&conn);
        self.extend_writes(state, now);
        let writes_until = self.shard_writes_until(registry.heard_on(conn).unwrap_or(now));
        self.absent_write_until = self.absent_write_until.max(writes_until);
    }

    pub fn tick(&mut self, registry: &CsRegistry, cx: &mut Context<'_>) {
        let state = cx.state;
        let now = cx.now();
        let writes_until = self.extend_writes(state, now);
        let mut sent = std::mem::take(&mut self.deadlines);
        for (host, fence) in state.leases().fences().iter().filter(|(_, fence)| !fence.is_complete) {
            let number = fence.number;
            let deadline = sent.remove(&number).unwrap_or_else(|| {
                send_fences(&registry.conns().collect::<Vec<_>>(), cx);
                writes_until
            });
            self.deadlines.insert(number, deadline);
            if now > deadline
                || self.is_known(number, registry, state, now)
                || on(Mutant::FenceIgnoresSilentServers)
            {
                cx.propose_own(Internal::Fence(Box::new(FenceOp::Complete { host: host.clone(), number })));
            }
        }
    }

    /// Whether all shards that may accept writes have confirmed this fence.
    fn is_known(&self, fence: u64, registry: &CsRegistry, state: &State, now: Timestamp) -> bool {
        !self.may_absent_shard_write(registry, state, now)
            && registry.conns().all(|conn| self.confirmed.get(&conn).is_some_and(|newest| *newest >= fence))
    }

    pub(super) fn may_absent_shard_write(
        &self,
        registry: &CsRegistry,
        state: &State,
        now: Timestamp,
    ) -> bool {
        // A server that was removed while it was cut off may still run.
        let mut all = state.cluster().cs_list();
        now <= self.absent_write_until
            && all.any(|(cs, record)| record.shards > 0 && registry.away(cs, now).is_some())
    }
}

/// Sends the leases of all fences to these shards.
pub fn send_fences(conns: &[ConnId], cx: &mut Context<'_>) {
    let fences = cx.state.leases().fences();
    let Some(newest) = fences.iter().map(|(_, fence)| fence.number).max() else { return };
    let all: BTreeSet<LeaseId> = fences.iter().flat_map(|(_, fence)| &fence.leases).copied().collect();
    let mut rest: Vec<LeaseId> = all.into_iter().collect();
    let mut send = |leases, fence| {
        cx.command_all(&mut conns.iter().copied(), &CsCommand::RevokeFenced { leases, fence })
    };
    while rest.len() > MOST_REVOKED {
        send(rest.split_off(rest.len() - MOST_REVOKED), 0);
    }
    send(rest, newest);
}
