//! Rolling upgrades: which programs run in the cluster, and raising its feature level.
//!
//! Invariants:
//! - the level rises only while every server and every client with a session is connected and supports it;
//! - level 3 begins only when every metadata server and client has the identity, which level 2 has brought;
//! - a master is ready only when the state's level is at least the one that its handshakes show.

use crate::master::clients::sessions::Sessions;
use crate::master::servers::registry::CsRegistry;
use crate::server::{Context, Requester, Waiter};
use crate::state::{Command, Internal, Refusal, config};
use shards::ConnId;
use shards::sorted::SortedSet;
use std::time::Duration;
use wire::level::needs_level;
use wire::mds_api::{MdsRequest, Program, ProgramRole, Release, Versions};
use wire::{ClusterId, ClusterInfo, CsId, Feature, FeatureLevel, MdsId, Status};

/// `upgrade --finalize` waits this long for [`spread_identity`].
pub const IDENTITY_TIMEOUT: Duration = Duration::from_secs(5);

/// Whether the state has yet to get the level that this server was created with. Proposes that once.
pub fn awaits_first_level(cx: &mut Context<'_>) -> bool {
    let ClusterInfo { level, id: Some(id) } = cx.config.control.cluster_info() else { return false };
    if level <= cx.state.level() {
        return false;
    }
    if cx.proposals.is_empty() {
        cx.propose_own(Internal::RaiseLevel { level: level.0, id: id.0 });
    }
    true
}

/// Refuses a request that needs a higher level than the cluster has.
pub fn check_level(request: &MdsRequest, cx: &Context<'_>) -> Result<(), Refusal> {
    let (needed, level) = match request {
        MdsRequest::SetConfig { key, .. } => (config::level_of(key), cx.state.level()),
        _ => (request.level(), cx.state.level()),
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
    let mds: SortedSet<MdsId> = listed.chain(cx.consensus.members().iter().map(|(id, _)| *id)).collect();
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
    if !level.has(Feature::ClusterIdentity) {
        return cx.refuse(requester, Status::InvalidArgument, "the feature level can only rise".into());
    }
    let entry = raise_entry(level, cx);
    cx.propose_for(&Command::internal(cx.wall_ms(), entry), Waiter::Client(requester));
}

/// The identity counts only in the first such entry.
fn raise_entry(level: FeatureLevel, cx: &mut Context<'_>) -> Internal {
    let random = u128::from(cx.io.random()) << 64 | u128::from(cx.io.random());
    Internal::RaiseLevel { level: level.0, id: ClusterId::of_upgraded_cluster(random.to_le_bytes()).0 }
}

/// Says who must still get the identity before the cluster can go to `level`. A cluster at level 1 is given one.
pub fn spread_identity(level: FeatureLevel, sessions: &Sessions, cx: &mut Context<'_>) -> Result<(), String> {
    let cluster_info = cx.state.cluster_info();
    if level.has(Feature::RequiredIdentity) && cluster_info.level.is_first() {
        let entry = raise_entry(Feature::ClusterIdentity.level(), cx);
        cx.propose_own(entry);
        return Err("the cluster's identity is not committed yet: repeat the command".into());
    }
    if !level.has(Feature::RequiredIdentity) || !cluster_info.awaits_confirmation() {
        return Ok(());
    }
    let all = cx.state.cluster().mds_list().map(|(id, _)| id);
    let servers = all.filter(|id| *id != cx.me && !cx.net.mds_has_identity(*id));
    let clients = cx.state.leases().clients().into_iter().map(|info| info.client);
    let clients =
        clients.filter(|client| !sessions.conn_of(*client).is_some_and(|conn| cx.net.has_identity(conn)));
    let late: Vec<String> =
        servers.map(|id| format!("MDS#{id}")).chain(clients.map(|id| format!("client {id}"))).collect();
    match late.is_empty() {
        true => Ok(()),
        false => Err(format!(
            "the cluster is at level 2, and its identity has not reached {}: repeat the command",
            late.join(", ")
        )),
    }
}

/// Why a chunk server that shows no identity is not the one that has this number here.
pub fn why_foreign(conn: ConnId, cs: CsId, cx: &Context<'_>) -> Option<String> {
    let id = cx.state.cluster_info().id?;
    let lacks_it = cx.net.agreed(conn).is_some_and(|agreed| agreed.cluster_info.id.is_none());
    (lacks_it && !cx.state.cluster().unstamped().contains(&cs)).then(|| {
            format!(
                "this directory lacks the cluster's identity, which CS#{cs} has recorded: it is of an earlier cluster \
                 of the same name, or a copy from before the upgrade. (Only for such a copy: add \"cluster_id\": \
                 \"{id}\" to its control.json)"
            )
        })
}

/// From the moment that all its shards have recorded the identity, a chunk server has to show it.
pub fn note_stamped(registry: &CsRegistry, cx: &mut Context<'_>) {
    let has_recorded = |cs: &CsId| {
        all_shards_of(*cs, registry, cx)
            .is_some_and(|conns| conns.iter().all(|conn| cx.net.has_recorded(*conn)))
    };
    let cs: Vec<CsId> = cx.state.cluster().unstamped().iter().copied().filter(has_recorded).collect();
    if !cs.is_empty() {
        cx.propose_own(Internal::Stamped { cs });
    }
}
