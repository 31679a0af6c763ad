//! Nodes of a cluster with a password: how they join and leave, their certificates, what administrators see.

use crate::server::Context;
use crate::state::{Internal, KEYLESS, Refusal};
use shards::ConnId;
use std::time::Duration;
use wire::auth::Certificate;
use wire::mds_api::{MdsReply, NodeInfo};
use wire::{NodeId, Status};

/// Most nodes named in a refusal.
const NAMED_NODES: usize = 10;
/// How long a command waits until its node's renewal is recorded. It gives up on an answer after 10 s.
pub const RENEWAL_WAIT: Duration = Duration::from_secs(5);

/// The first master of a cluster with a password writes its keys and password to the state.
pub fn complete_foundation(cx: &mut Context<'_>) {
    if let Some(foundation) = cx.config.foundation.clone()
        && cx.state.cluster().nodes().password().is_none()
    {
        cx.propose_own(Internal::Found(foundation));
    }
}

pub fn list(cx: &Context<'_>) -> Vec<NodeInfo> {
    let (taken_out, mut connections) = (cx.state.cluster().nodes().taken_out(), cx.net.connections());
    let newest = cx.state.cluster().nodes().key_generation();
    if let Some(mine) = cx.config.credentials.certificate() {
        let (count, generation) = connections.entry(mine.node).or_insert((0, mine.generation));
        (*count, *generation) = (*count + 1, mine.generation.min(*generation));
    }
    cx.state
        .cluster()
        .nodes()
        .iter()
        .map(|(node, record)| {
            let (connections, generation) = connections.get(&node).copied().unwrap_or((0, newest));
            NodeInfo {
                node,
                name: record.name.clone(),
                added_ms: record.added_ms,
                taken_out: taken_out.contains(&node),
                renewed: cx.state.cluster().nodes().is_renewed(node) && generation == newest,
                connections,
            }
        })
        .collect()
}

/// The current certificate of the node at the other end of a connection, if it has an older one, or one with other
/// rights.
pub fn newer_certificate(conn: ConnId, cx: &Context<'_>) -> Option<Box<Certificate>> {
    let member = cx.net.member_of(conn)?;
    let is_outdated =
        member.generation < cx.state.cluster().nodes().key_generation() || cx.net.has_outdated_rights(conn);
    is_outdated.then(|| cx.state.cluster().certificate_of(member.node, &member.public_key))?.map(Box::new)
}

pub fn renew(conn: ConnId, cx: &Context<'_>) -> MdsReply {
    let member = cx.net.member_of(conn);
    match member.and_then(|m| cx.state.cluster().certificate_of(m.node, &m.public_key)) {
        Some(certificate) => MdsReply::Admitted(Box::new(certificate)),
        None => MdsReply::Failed {
            status: Status::NotFound,
            detail: "this node is not in the list of the cluster's nodes".into(),
            master: None,
        },
    }
}

/// Whether the node at the other end of a connection has shown its new certificate, and the state does not say so yet.
pub fn is_renewal_pending(conn: ConnId, cx: &Context<'_>) -> bool {
    cx.state.cluster().nodes().key_changes()
        && cx
            .net
            .member_of(conn)
            .is_some_and(|m| is_unrecorded_renewal(m.node, m.public_key, m.generation, cx))
}

fn is_unrecorded_renewal(node: NodeId, public_key: [u8; 32], generation: u32, cx: &Context<'_>) -> bool {
    let nodes = cx.state.cluster().nodes();
    // A node that shows a later generation than there is got it from a false server, and adopts no certificate of ours.
    generation == nodes.key_generation()
        && !nodes.is_renewed(node)
        && nodes.iter().any(|(id, record)| id == node && record.public_key == public_key)
}

/// Records in the state which nodes have shown that they have their newest certificate.
pub fn note_renewals(cx: &mut Context<'_>) {
    let generation = cx.state.cluster().nodes().key_generation();
    let mine = cx.config.credentials.certificate().map(|c| (c.node, c.public_key, c.generation));
    let shown = cx.net.take_shown().into_iter().map(|m| (m.node, m.public_key, m.generation));
    let is_new = |&(node, public_key, theirs): &_| is_unrecorded_renewal(node, public_key, theirs, cx);
    let nodes: Vec<NodeId> = shown.chain(mine).filter(is_new).map(|(node, ..)| node).collect();
    if !nodes.is_empty() {
        cx.propose_own(Internal::Renewed { generation, nodes });
    }
}

/// Refuses to give up the old key while nodes without a certificate by the new one would be shut out.
pub fn may_finish_key_change(cx: &Context<'_>) -> Result<(), Refusal> {
    if !cx.state.cluster().nodes().key_changes() {
        return Ok(()); // The command itself refuses: no change of keys is under way.
    }
    let left: Vec<NodeInfo> = list(cx).into_iter().filter(|n| !n.taken_out && !n.renewed).collect();
    if left.is_empty() {
        return Ok(());
    }
    let name = |n: &NodeInfo| format!("node {} ({})", n.node, n.name);
    let named: Vec<String> = left.iter().take(NAMED_NODES).map(name).collect();
    let more = left.len() - named.len();
    let more = if more > 0 { format!(" and {more} more") } else { String::new() };
    let detail = format!(
        "{}{more} would be locked out: they have no certificate signed with the new key yet. Running services \
             and mounts renew theirs within seconds; on other hosts, 'pstorage list-nodes' fetches it. With \
             --force these nodes must be authenticated again (auth-node)",
        named.join(", ")
    );
    Err(Refusal { status: Status::Busy, detail })
}

/// Refuses to take out the node that asks, and nodes that run a metadata server, which would be shut out, or may do so.
pub fn may_take_out(conn: ConnId, node: NodeId, cx: &Context<'_>) -> Result<(), Refusal> {
    if cx.state.cluster().nodes().iter().all(|(known, _)| known != node) {
        return Ok(()); // The command itself refuses.
    }
    let detail = if cx.net.member_of(conn).is_some_and(|m| m.node == node) {
        format!("node {node} is this node: run the command on another node")
    } else {
        let known = cx.net.mds_nodes().map(|(mds, at)| (mds, at.filter(|at| *at != KEYLESS)));
        let may_run_there = known.filter(|(_, at)| at.is_none_or(|at| at == node));
        match may_run_there.max_by_key(|(_, at)| at.is_some()) {
            Some((mds, Some(_))) => format!(
                "MDS#{mds} runs on node {node}: remove it from the quorum first (rm-mds {mds}), or restart it, if its host was \
                     authenticated again"
            ),
            Some((mds, None)) => format!(
                "MDS#{mds} may run on node {node}: start it, or run 'auth-node' on its host and restart it, or remove it (rm-mds {mds})"
            ),
            None => return Ok(()),
        }
    };
    Err(Refusal { status: Status::InvalidArgument, detail })
}
