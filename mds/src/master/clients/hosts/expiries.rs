//! Keeps a file whose lease has expired from others until no chunk server accepts the old holder's writes
//! (docs/internals/fencing.md).
//!
//! Invariant: an expiry is pending until each shard has confirmed its revocation, or accepts no writes until it hears from a
//! master again.

use super::fencing::Fencing;
use crate::master::servers::registry::CsRegistry;
use crate::server::Context;
use crate::state::State;
use shards::mutant::{Mutant, on};
use shards::{ConnId, Timestamp};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use wire::LeaseId;
use wire::cs_api::CsCommand;

/// A shard answers `RevokeFenced` with its number, after all earlier commands. Numbers from this one on are those of expiries.
pub const FIRST_EXPIRY: u64 = 1 << 63;

/// The leases of the sessions that one log entry has ended.
struct Expiry {
    number: u64,
    leases: BTreeSet<LeaseId>,
    /// A shard that does not know of it accepts no writes after this time.
    deadline: Timestamp,
}

#[derive(Default)]
pub struct Expiries {
    /// The oldest first.
    pending: VecDeque<Expiry>,
    begun: u64,
    /// The newest expiry that each shard has confirmed.
    confirmed: BTreeMap<ConnId, u64>,
}

impl Expiries {
    /// A new master does not know which revocations the shards have confirmed to the last one.
    pub fn new(fencing: &mut Fencing, state: &State, now: Timestamp) -> Expiries {
        let mut expiries = Expiries::default();
        expiries.add(state.leases().revoked_of_ended_sessions().collect(), fencing.extend_writes(state, now));
        expiries
    }

    fn add(&mut self, leases: BTreeSet<LeaseId>, deadline: Timestamp) -> bool {
        if leases.is_empty() || on(Mutant::ExpiryIgnoresSilentServers) {
            return false;
        }
        self.pending.push_back(Expiry { number: FIRST_EXPIRY + self.begun, leases, deadline });
        self.begun += 1;
        true
    }

    /// The revocation of these leases has just been sent to all shards.
    pub fn begin(
        &mut self,
        leases: BTreeSet<LeaseId>,
        fencing: &mut Fencing,
        registry: &CsRegistry,
        cx: &mut Context<'_>,
    ) {
        if self.add(leases, fencing.extend_writes(cx.state, cx.now())) {
            self.ask(&mut registry.conns(), cx);
        }
    }

    /// Asks shards that were sent all revocations to confirm them.
    pub fn ask(&self, conns: &mut dyn Iterator<Item = ConnId>, cx: &mut Context<'_>) {
        if let Some(newest) = self.pending.back() {
            cx.command_all(conns, &CsCommand::RevokeFenced { leases: Vec::new(), fence: newest.number });
        }
    }

    pub fn confirm(&mut self, conn: ConnId, number: u64) {
        self.confirmed.insert(conn, number);
    }

    pub fn shard_left(&mut self, conn: ConnId) {
        self.confirmed.remove(&conn);
    }

    /// Ends the expiries whose leases no shard accepts any more.
    pub fn settle(&mut self, fencing: &Fencing, registry: &CsRegistry, state: &State, now: Timestamp) {
        while let Some(expiry) = self.pending.front() {
            let refuses = |conn| {
                self.confirmed.get(&conn).is_some_and(|newest| *newest >= expiry.number)
                    || registry.heard_on(conn).is_some_and(|heard| now > fencing.shard_writes_until(heard))
            };
            let all_refuse =
                || !fencing.may_absent_shard_write(registry, state, now) && registry.conns().all(refuses);
            if now <= expiry.deadline && !all_refuse() {
                return;
            }
            self.pending.pop_front();
        }
    }

    /// Whether a write under this expired lease may still take effect.
    pub fn is_pending(&self, lease: LeaseId) -> bool {
        self.pending.iter().any(|expiry| expiry.leases.contains(&lease))
    }
}
