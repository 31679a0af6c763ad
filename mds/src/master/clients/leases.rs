//! The ends of sessions and leases: what expires, what is revoked, and who is told.

use super::sessions::Sessions;
use crate::master::servers::registry::CsRegistry;
use crate::server::{Context, Waiter};
use crate::state::{Command, Internal, config};
use shards::{ConnId, Timestamp};
use std::collections::BTreeMap;
use std::time::Duration;
use wire::cs_api::{CsCommand, MOST_REVOKED};
use wire::mds_api::ClientNote;
use wire::{ClientId, LeaseId};

#[derive(Default)]
pub struct Leases {
    /// When this master first saw each revoked lease.
    revoking_since: BTreeMap<LeaseId, Timestamp>,
}

impl Leases {
    /// Ends the sessions and the revoked leases whose time is over. Returns the sessions whose end it has proposed.
    pub fn expire(&mut self, sessions: &mut Sessions, cx: &mut Context<'_>) -> Vec<ClientId> {
        let timeout = Duration::from_millis(cx.state.cluster().config_number(config::LEASE_TIMEOUT_MS));
        let mut expired = sessions.take_expired(cx.now(), timeout);
        if !expired.is_empty() {
            let op = Internal::ExpireClients { clients: expired.clone() };
            if cx.propose(&Command::internal(cx.wall_ms(), op), Waiter::Nobody).is_err() {
                sessions.not_ended(&std::mem::take(&mut expired));
            }
        }
        let believed_timeout = sessions.believed_timeout(timeout);
        if believed_timeout < cx.state.cluster().believed_timeout() {
            cx.propose_own(Internal::BelievedTimeout { timeout_ms: believed_timeout.as_millis() as u64 });
        }
        self.end_revoked(believed_timeout, cx);
        expired
    }

    /// Ends revoked leases that no client believes in any more: a client unaware of the revocation has had no answer to
    /// a KeepAlive since, and trusts its session less long than this (its `session_is_sure`).
    fn end_revoked(&mut self, timeout: Duration, cx: &mut Context<'_>) {
        let now = cx.now();
        let mut since = std::mem::take(&mut self.revoking_since);
        self.revoking_since =
            cx.state.leases().revoking().map(|lease| (lease, since.remove(&lease).unwrap_or(now))).collect();
        let over = self.revoking_since.iter().filter(|(_, since)| now.since(**since) > timeout);
        let leases: Vec<LeaseId> = over.map(|(lease, _)| *lease).collect();
        if !leases.is_empty() {
            cx.propose_own(Internal::EndRevoked { leases });
        }
    }
}

/// Tells chunk servers to refuse these leases, and their holders that they are revoked.
pub fn revoke(
    leases: &[(LeaseId, ClientId)],
    sessions: &Sessions,
    registry: &CsRegistry,
    cx: &mut Context<'_>,
) {
    if leases.is_empty() {
        return;
    }
    // Chunk servers remember no more than these, and clients whose sessions ended learn of it anyway.
    let leases = &leases[leases.len().saturating_sub(MOST_REVOKED)..];
    let command = CsCommand::Revoke { leases: leases.iter().map(|(lease, _)| *lease).collect() };
    cx.command_all(&mut registry.conns(), &command);
    let mut by_client: BTreeMap<ClientId, Vec<LeaseId>> = BTreeMap::new();
    // One whose session has ended asks for its leases again, and keeps the files that nobody else has written to.
    for (lease, client) in leases.iter().filter(|(_, client)| cx.state.leases().session_exists(*client)) {
        by_client.entry(*client).or_default().push(*lease);
    }
    for (client, leases) in by_client {
        sessions.tell(client, &ClientNote::Revoked { leases }, cx);
    }
}

/// Tells clients the new timeout: going by the old one they could lose their sessions, and their open files.
pub fn tell_lease_timeout(sessions: &mut Sessions, cx: &mut Context<'_>) {
    let clients = sessions.begin_anew(cx.now(), cx.state.cluster().believed_timeout());
    let timeout_ms = cx.state.cluster().config_number(config::LEASE_TIMEOUT_MS) as u32;
    for client in clients {
        sessions.tell(client, &ClientNote::LeaseTimeout { timeout_ms }, cx);
    }
}

/// A KeepAlive's answer lets the client trust its session for another timeout: it must know the current one.
pub fn tell_unheard_timeout(client: ClientId, conn: ConnId, sessions: &mut Sessions, cx: &mut Context<'_>) {
    let timeout_ms = cx.state.cluster().config_number(config::LEASE_TIMEOUT_MS) as u32;
    let timeout = Duration::from_millis(timeout_ms.into());
    if sessions.must_hear_timeout(client, conn, timeout) {
        sessions.tell(client, &ClientNote::LeaseTimeout { timeout_ms }, cx);
    }
}
