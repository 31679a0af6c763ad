//! Ends a client's session, or lets a new process continue it (docs/internals/takeover.md).
//!
//! Invariants:
//! - a file that the new process keeps is never without the session's lease, so no other host can write in between;
//! - no write lease of the old process is used again: chunk servers refuse the writes that are still on their way.

use super::Tables;
use super::leases::release;
use super::locks::put_holding;
use super::mirrors::discard_abandoned;
use super::reclaim::drop_if_unused;
use crate::state::answer::{Effect, Refusal};
use crate::state::cluster::Cluster;
use crate::state::config;
use crate::state::namespace::LeaseRecord;
use shards::mutant::{Mutant, on};
use std::collections::BTreeSet;
use wire::mds_api::{LeaseMode, MdsReply};
use wire::{ClientId, FileId};

pub(in crate::state) fn session_reply(cluster: &Cluster, client: ClientId) -> MdsReply {
    let lease_timeout_ms = cluster.config_number(config::LEASE_TIMEOUT_MS) as u32;
    MdsReply::Session {
        client,
        lease_timeout_ms,
        taken_out: cluster.nodes().taken_out().into_iter().collect(),
    }
}

/// Ends a session; with `revoke` its leases are revoked (it may still be writing somewhere).
pub(in crate::state) fn end_session(tables: &mut Tables, client: ClientId, revoke: bool) {
    let Some(files) = tables.leases.remove_session(client) else { return };
    tables.cluster.rights_mut().forget_node_of(client);
    for file in tables.leases.holdings().files_held_by(client) {
        put_holding(tables, client, file, None);
    }
    let mut ended = Vec::new();
    for file in files {
        ended.extend(tables.leases.end_lease(tables.namespace, client, file).map(|lease| (lease, client)));
        drop_if_unused(tables, file);
    }
    if revoke && !on(Mutant::KeepSilentLeases) {
        tables.leases.note_revoked(ended, tables.effects);
    }
    discard_abandoned(tables);
    tables.effects.push(Effect::SessionEnded { client });
}

/// Ends the session's leases on all files but those to `keep`. Their write leases are settled, so that the next
/// `Open` replaces each with a larger one.
pub(in crate::state) fn adopt(
    tables: &mut Tables,
    client: ClientId,
    keep: &[FileId],
) -> Result<MdsReply, Refusal> {
    tables.leases.check_session(client)?;
    let all: Vec<FileId> = tables.leases.leased_by(client).collect();
    let keep: BTreeSet<&FileId> = keep.iter().collect();
    tables.leases.claimants_mut().adopt(client, |file| keep.contains(file));
    let mut fenced = Vec::new();
    for file in all {
        let own = tables.namespace.leases_of_file(file).iter().find(|lease| lease.client == client).copied();
        let Some(LeaseRecord { id, mode, .. }) = own else { continue };
        let is_fenced = mode == LeaseMode::Write && !on(Mutant::PredecessorIsNotFenced);
        if is_fenced {
            // Under no session: the new process must not take this for the loss of its file.
            fenced.push((id, ClientId(0)));
        }
        if !keep.contains(&file) {
            release(tables, client, file, id);
        } else if is_fenced {
            tables.leases.set_settled(tables.namespace, file, id)?;
        }
    }
    tables.leases.note_revoked(fenced, tables.effects);
    Ok(MdsReply::Done)
}
