//! Gives nodes their rights: by a token, by the password, or at the administrator's word.

use super::Tables;
use super::confinement::revoke_out_of_reach;
use super::nodes::{add_node, admitted};
use super::sessions::session_reply;
use crate::state::answer::{Effect, Refusal, refuse};
use crate::state::cluster::{Cluster, ServerId, TokenRecord};
use crate::state::format::stored;
use crate::state::format::stored::As;
use crate::state::namespace::Namespace;
use rkyv::{Archive, Deserialize, Serialize};
use wire::mds_api::{MdsReply, NewNode, RightsChange, Severity};
use wire::rights::Rights;
use wire::token::TokenId;
use wire::{ClientId, NodeId, ROOT, Status};

/// Commands about rights. The first three are those of older levels, with the node that they are made for.
#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub enum RightsOp {
    OpenSession {
        node: NodeId,
        host: String,
        mount_point: String,
        nonce: u64,
    },
    NewCs {
        node: NodeId,
        nonce: [u8; 16],
        host: String,
    },
    /// Admits a node with the rights of this token, or else with those of the password.
    AddNode {
        #[rkyv(with = As<stored::NewNode>)]
        new: NewNode,
        token: Option<TokenId>,
    },
    Change(#[rkyv(with = As<stored::RightsChange>)] RightsChange),
    /// The master has seen these run on these nodes.
    Owners {
        servers: Vec<(ServerId, NodeId)>,
        sessions: Vec<(ClientId, NodeId)>,
    },
}

pub(in crate::state) fn rights_op(tables: &mut Tables, now: u64, op: &RightsOp) -> Result<MdsReply, Refusal> {
    match op {
        RightsOp::OpenSession { node, host, mount_point, nonce } => {
            let client = tables.leases.open_session(host, mount_point, *nonce)?;
            if tables.cluster.rights_mut().claim_session(client, *node) != *node {
                return refuse(Status::Denied, "this is the session of another node");
            }
            Ok(session_reply(tables.cluster, client))
        }
        RightsOp::NewCs { node, nonce, host } => {
            let cs = tables.cluster.new_cs(*nonce, host)?;
            tables.cluster.rights_mut().claim_server(ServerId::Cs(cs), *node);
            Ok(MdsReply::NewCs { cs })
        }
        RightsOp::AddNode { new, token } => {
            admit(tables.namespace, tables.cluster, now, new, *token, tables.effects)
        }
        RightsOp::Change(change) => {
            if tables.cluster.nodes().password().is_none() {
                let why = "this cluster has no password, so every host that reaches it has all rights";
                return refuse(Status::NotSupported, why);
            }
            if let Some(message) = change_rights(tables, now, change)? {
                tables.cluster.log(now, "MDS", Severity::Info, message, tables.effects);
            }
            Ok(MdsReply::Done)
        }
        RightsOp::Owners { servers, sessions } => {
            tables.cluster.rights_mut().assign_servers(servers.iter().copied());
            let open = sessions.iter().filter(|(client, _)| tables.leases.session_exists(*client));
            tables.cluster.rights_mut().assign_sessions(open.copied());
            Ok(MdsReply::Done)
        }
    }
}

fn admit(
    namespace: &Namespace,
    cluster: &mut Cluster,
    now: u64,
    new: &NewNode,
    token: Option<TokenId>,
    effects: &mut Vec<Effect>,
) -> Result<MdsReply, Refusal> {
    let find = |id| cluster.rights().tokens().find(|t| t.id == id && t.expires_ms > now).ok_or(id);
    let record = match token.map(find).transpose() {
        Ok(record) => record,
        Err(id) => return refuse(Status::Denied, format!("token {id} was revoked or has expired")),
    };
    // A repetition, or a host that shows the public key of another one: the node keeps the rights that it has.
    if let Some(node) = cluster.nodes().node_with_key(new) {
        if record.is_some_and(|token| !token.nodes.contains(&node)) {
            return refuse(Status::Denied, "this is the key of another node");
        }
        return admitted(cluster, node, new);
    }
    if let Some(token) = record.filter(|token| token.is_used_up()) {
        return refuse(Status::Denied, format!("token {} has admitted all the nodes that it may", token.id));
    }
    let rights = record.map_or(cluster.rights().password_rights(), |token| token.rights);
    if !namespace.lies_in(rights.root, ROOT) {
        return refuse(Status::NotFound, "the directory to which this node would be confined was removed");
    }
    let node = add_node(cluster, now, new, effects)?;
    cluster.rights_mut().note_admitted(node, rights, token);
    admitted(cluster, node, new)
}

/// Returns the message for the event log, unless the change is a repetition.
fn change_rights(tables: &mut Tables, now: u64, change: &RightsChange) -> Result<Option<String>, Refusal> {
    match *change {
        RightsChange::MakeToken { id, digest, rights, lifetime_s, max_nodes } => {
            let granted = check_rights(tables.namespace, rights)?;
            let expires_ms = now.saturating_add(lifetime_s.saturating_mul(1000));
            let token = TokenRecord { id, digest, rights, expires_ms, nodes: Vec::new(), max_nodes };
            let is_new = tables.cluster.rights_mut().add_token(token, now)?;
            Ok(is_new.then(|| format!("Token {id} was created: it grants {granted}")))
        }
        RightsChange::RevokeToken { id } => {
            Ok(tables.cluster.rights_mut().remove_token(id).then(|| format!("Token {id} was revoked")))
        }
        RightsChange::SetPassword { rights } => {
            let granted = check_rights(tables.namespace, rights)?;
            tables.cluster.rights_mut().set_password_rights(rights);
            Ok(Some(format!("The cluster's password grants {granted} from now on")))
        }
        RightsChange::SetNode { node, rights, ref cs, ref mds } => {
            let cs = cs.iter().copied().map(ServerId::Cs);
            let servers: Vec<ServerId> = cs.chain(mds.iter().copied().map(ServerId::Mds)).collect();
            set_rights(tables, node, rights, &servers).map(Some)
        }
    }
}

fn set_rights(
    tables: &mut Tables,
    node: NodeId,
    rights: Rights,
    servers: &[ServerId],
) -> Result<String, Refusal> {
    let granted = check_rights(tables.namespace, rights)?;
    if tables.cluster.nodes().iter().all(|(known, _)| known != node)
        || tables.cluster.nodes().taken_out().contains(&node)
    {
        return refuse(
            Status::NotFound,
            format!("node {node} does not exist or was revoked: see list-nodes"),
        );
    }
    if let Some(unknown) = servers.iter().find(|server| !tables.cluster.has_server(**server)) {
        return refuse(Status::NotFound, format!("there is no {unknown}"));
    }
    let known = tables.cluster.rights().servers_on(node).filter(|server| tables.cluster.has_server(*server));
    if let Some(server) = known.chain(servers.iter().copied()).find(|server| !rights.has(server.role())) {
        let role = server.role();
        let why =
            format!("{server} runs on node {node}: leave it the role '{role}', or remove that server first");
        return refuse(Status::InvalidArgument, why);
    }
    tables.cluster.rights_mut().assign_servers(servers.iter().map(|server| (*server, node)));
    if tables.cluster.rights().rights_of(node) != rights {
        tables.cluster.rights_mut().reassign(node, rights);
        revoke_out_of_reach(tables, None);
    }
    Ok(format!("Node {node} has {granted} from now on"))
}

/// Returns the rights in words.
fn check_rights(namespace: &Namespace, rights: Rights) -> Result<String, Refusal> {
    rights.check().or_else(|why| refuse(Status::InvalidArgument, why))?;
    namespace.check_directory(rights.root)?;
    let place =
        if rights.root == ROOT { String::new() } else { format!(" in {}", namespace.path_of(rights.root)) };
    Ok(format!("the role '{}'{place}{}", rights.roles, if rights.read_only { ", read-only" } else { "" }))
}
