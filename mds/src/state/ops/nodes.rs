//! Admits and revokes the nodes of a cluster with a password, and changes its password and its key.

use super::Answered;
use crate::state::answer::{Effect, Refusal, refuse};
use crate::state::cluster::Cluster;
use wire::auth::PasswordDigest;
use wire::mds_api::{KeyStep, MdsReply, NewNode, Severity};
use wire::{NodeId, Status};

pub(in crate::state) fn add_node(
    cluster: &mut Cluster,
    now: u64,
    new: &NewNode,
    effects: &mut Vec<Effect>,
) -> Result<NodeId, Refusal> {
    let (node, is_new) = cluster.nodes_mut().membership_mut()?.add(now, new)?;
    if is_new {
        cluster.log(
            now,
            "MDS",
            Severity::Info,
            format!("Node {node} ({}) joined the cluster", new.name),
            effects,
        );
    }
    Ok(node)
}

/// The answer to a node that has joined.
pub(in crate::state) fn admitted(
    cluster: &mut Cluster,
    node: NodeId,
    new: &NewNode,
) -> Result<MdsReply, Refusal> {
    let generation = cluster.nodes().key_generation();
    cluster.nodes_mut().note_renewed(generation, &[node]);
    match cluster.certificate_of(node, &new.public_key) {
        Some(certificate) => Ok(MdsReply::Admitted(Box::new(certificate))),
        None => refuse(Status::NotFound, format!("there is no node {node}")),
    }
}

pub(in crate::state) fn change_password(
    cluster: &mut Cluster,
    now: u64,
    digest: &PasswordDigest,
    effects: &mut Vec<Effect>,
) -> Answered {
    cluster.nodes_mut().membership_mut()?.set_password(digest)?;
    cluster.log(now, "MDS", Severity::Info, "The cluster's password was changed".into(), effects);
    Ok(MdsReply::Done)
}

pub(in crate::state) fn change_cluster_key(
    cluster: &mut Cluster,
    now: u64,
    step: &KeyStep,
    effects: &mut Vec<Effect>,
) -> Answered {
    let message = cluster.nodes_mut().membership_mut()?.change_key(step)?;
    cluster.log(now, "MDS", Severity::Warn, message.into(), effects);
    Ok(MdsReply::Done)
}

pub(in crate::state) fn take_out_node(
    cluster: &mut Cluster,
    now: u64,
    node: NodeId,
    effects: &mut Vec<Effect>,
) -> Answered {
    if let Some(name) = cluster.nodes_mut().membership_mut()?.take_out(node)? {
        super::rights::revoke_token_of(cluster, node);
        cluster.log(
            now,
            "MDS",
            Severity::Warn,
            format!("Node {node} ({name}) was taken out of the cluster"),
            effects,
        );
    }
    Ok(MdsReply::Done)
}
