//! The addresses of hosts: whether others reach them, and where the metadata servers run (docs/internals/hosts.md).

use crate::master::Request;
use crate::master::cluster::upgrade;
use crate::server::{Context, Requester};
use crate::state::{Internal, ServerId, no_such_mds};
use std::net::SocketAddr;
use wire::mds_api::{HostRequest, MdsReply, MdsRequest};
use wire::{MdsId, NodeId, Status};

/// A follower connects back too, because the master may be on the requester's own host. It redirects all other requests.
pub fn answer_as_follower(requester: Requester, request: Request, cx: &mut Context<'_>) {
    let Request::Mds(MdsRequest::Hosts(inner)) = request else { return cx.not_master(requester) };
    let HostRequest::ConnectBack { to } = &*inner else { return cx.not_master(requester) };
    if cx.state.is_below_oldest_level() {
        // It may not know the requester's rights.
        return cx.refuse(
            requester,
            Status::NotReady,
            "this server has yet to get the metadata: try again".into(),
        );
    }
    let to = **to;
    let mut request = MdsRequest::Hosts(inner);
    let verdict = upgrade::check_level(&request, cx)
        .and_then(|()| cx.net.sender(requester.conn).admit(cx.state, &mut request));
    if !cx.refuses(requester, verdict) {
        connect_back(requester, to, cx);
    }
}

pub fn connect_back(requester: Requester, to: SocketAddr, cx: &mut Context<'_>) {
    let conn = cx.io.connect(to);
    // The connection counts as an unauthenticated one, which bounds the number and the life of such connections.
    cx.net.accepted(conn, to, cx.io);
    cx.reply(requester, &MdsReply::Done);
}

pub fn set_mds_address(requester: Requester, id: MdsId, addr: SocketAddr, cx: &mut Context<'_>) {
    let cluster = cx.state.cluster();
    if cluster.mds_list().all(|(known, _)| known != id) {
        return cx.refuse(requester, Status::NotFound, no_such_mds(id));
    }
    if let Some((other, _)) = cluster.mds_list().find(|(other, record)| *other != id && record.addr == addr) {
        return cx.refuse(requester, Status::Exists, format!("{addr} is the address of MDS#{other}"));
    }
    match crate::control::raft_addr_of(addr) {
        Ok(raft_addr) => cx.propose_for_admin(requester, Internal::SetMds { id, addr, raft_addr }),
        Err(why) => cx.refuse(requester, Status::InvalidArgument, why),
    }
}

pub fn mds_nodes(cx: &Context<'_>) -> Vec<(MdsId, NodeId)> {
    let recorded = |mds| cx.state.cluster().rights().node_of_server(ServerId::Mds(mds));
    cx.net.mds_nodes().filter_map(|(mds, seen)| Some((mds, seen.or_else(|| recorded(mds))?))).collect()
}
