//! Rolling upgrades: which programs run in the cluster, and raising its feature level.
//!
//! Invariants:
//! - the level rises only while every server and every client with a session is connected and supports it;
//! - a master is ready only when the state's level is at least the one that its handshakes show.

use crate::master::clients::sessions::Sessions;
use crate::master::servers::registry::CsRegistry;
use crate::server::{Context, Requester, Waiter};
use crate::state::{Command, Internal, Refusal, config};
use shards::ConnId;
use std::collections::BTreeSet;
use wire::level::{Leveled, needs_level};
use wire::mds_api::{MdsRequest, Program, ProgramRole, Release, Versions};
use wire::{CsId, FeatureLevel, MdsId, Status};

/// Whether the state has yet to get the level that this server's directory was created with, or migrated to. Proposes that
/// once.
pub fn awaits_first_level(cx: &mut Context<'_>) -> bool {
    let level = cx.config.control.feature_level;
    if level <= cx.state.level() {
        return false;
    }
    if cx.proposals.is_empty() {
        cx.propose_own(raise_entry(level, cx));
    }
    true
}

/// Refuses a request that needs a higher level than the cluster has.
pub fn check_level(request: &MdsRequest, cx: &Context<'_>) -> Result<(), Refusal> {
    let level = cx.state.level();
    let needed = match request {
        MdsRequest::SetConfig { key, .. } => config::level_of(key),
        _ => request.min_level(),
    };
    if needed > level {
        let what = match request {
            MdsRequest::SetConfig { key, .. } => format!("the setting '{key}'"),
            _ => format!("the request '{}'", <&str>::from(request)),
        };
        return Err(Refusal { status: Status::NotSupported, detail: needs_level(&what, needed, level) });
    }
    Ok(())
}

pub fn versions(registry: &CsRegistry, sessions: &Sessions, cx: &Context<'_>) -> Versions {
    let release = |conn: ConnId| cx.net.agreed(conn).map(|agreed| agreed.release.clone());
    // A removed server applies the log until the quorum has let it go.
    let listed = cx.state.cluster().mds_list().map(|(id, _)| id);
    let mds: BTreeSet<MdsId> = listed.chain(cx.consensus.members().iter().map(|(id, _)| *id)).collect();
    let mds = mds.into_iter().map(|id| Program {
        role: ProgramRole::Mds,
        id: id.0,
        place: cx.client_addr_of(id).map_or_else(|| "removed".into(), |addr| addr.to_string()),
        release: match id == cx.me {
            true => Some(Release::of_this_program()),
            false => cx.net.line(id).filter(|_| cx.hears(id)).and_then(release),
        },
    });
    let cs = cx.state.cluster().cs_list().filter(|(_, record)| !record.dropped).map(|(cs, record)| {
        let shards = all_shards_of(cs, registry, cx).unwrap_or_default().into_iter().map(release);
        let oldest = shards.min_by_key(|release| release.as_ref().map(|release| release.level));
        Program {
            role: ProgramRole::Cs,
            id: cs.0.into(),
            place: record.host.clone(),
            release: oldest.flatten(),
        }
    });
    let clients = cx.state.leases().clients().into_iter().map(|info| Program {
        role: ProgramRole::Client,
        id: info.client.0,
        place: format!("{}:{}", info.host, info.mount_point),
        release: sessions.conn_of(info.client).and_then(release),
    });
    Versions { cluster_info: cx.state.cluster_info(), programs: mds.chain(cs).chain(clients).collect() }
}

/// The connections of a chunk server, if all its shards are registered.
fn all_shards_of(cs: CsId, registry: &CsRegistry, cx: &Context<'_>) -> Option<Vec<ConnId>> {
    let conns = registry.conns_of(cs);
    let shards = usize::from(cx.state.cluster().cs(cs)?.shards);
    (shards > 0 && conns.len() == shards).then_some(conns)
}

/// Raises the feature level, which every program supports.
pub fn raise_level(requester: Requester, level: FeatureLevel, cx: &mut Context<'_>) {
    cx.propose_for(&Command::internal(cx.wall_ms(), raise_entry(level, cx)), Waiter::Client(requester));
    super::encryption::propose_default(level, cx);
}

/// The identity counts only for a state that has none.
fn raise_entry(level: FeatureLevel, cx: &Context<'_>) -> Internal {
    let id = cx.config.control.cluster_id.expect("a server starts only with an identity");
    Internal::RaiseLevel { level: level.0, id: id.0 }
}
