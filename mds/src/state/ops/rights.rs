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
use wire::level::Feature;
use wire::mds_api::{MdsReply, NewNode, RightsChange, Severity, TokenPurpose};
use wire::rights::{Rights, Roles};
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
    if let Some(token) = record.filter(|token| !token.admits_hosts()) {
        let why = format!("token {} is for the HTTP API, and admits no host", token.id);
        return refuse(Status::Denied, why);
    }
    // A repetition, or a host that shows the public key of another one: the node keeps the rights that it has.
    if let Some(node) = cluster.nodes().node_with_key(new) {
        if record.is_some_and(|token| !token.nodes.contains(&node)) {
            return refuse(Status::Denied, "this is the key of another node");
        }
        return admitted(cluster, node, new);
    }
    if let Some(token) = record.filter(|token| token.is_used_up()) {
        let why = format!("token {} has admitted all the nodes that it may", token.id);
        return refuse(Status::Denied, why);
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
    let expiry = |lifetime_s: u64| now.saturating_add(lifetime_s.saturating_mul(1000));
    match *change {
        RightsChange::MakeToken { id, digest, rights, lifetime_s, max_nodes } => {
            let (expires_ms, nodes) = (expiry(lifetime_s), Vec::new());
            add_token(
                tables,
                now,
                TokenRecord { id, digest, rights, expires_ms, nodes, max_nodes, purpose: None },
            )
        }
        RightsChange::IssueToken { id, digest, rights, lifetime_s, purpose } => {
            if purpose != TokenPurpose::Api && purpose.uses() == 0 {
                return refuse(Status::InvalidArgument, "a token for hosts needs at least one use");
            }
            let (expires_ms, nodes) = (expiry(lifetime_s.into()), Vec::new());
            let (max_nodes, purpose) = (purpose.uses(), Some(purpose));
            add_token(tables, now, TokenRecord { id, digest, rights, expires_ms, nodes, max_nodes, purpose })
        }
        RightsChange::RevokeToken { id } => {
            Ok(revoke_token(tables.cluster, id).then(|| format!("Token {id} was revoked")))
        }
        RightsChange::FinishJoin { node } => Ok(finish_join(tables.cluster, node)),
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

fn add_token(tables: &mut Tables, now: u64, token: TokenRecord) -> Result<Option<String>, Refusal> {
    let (id, granted) = (token.id, check_rights(tables.namespace, token.rights)?);
    forget_tokens(tables.cluster, now);
    let is_new = tables.cluster.rights_mut().add_token(token, now)?;
    Ok(is_new.then(|| format!("Token {id} was created: it grants {granted}")))
}

fn revoke_token(cluster: &mut Cluster, id: TokenId) -> bool {
    let is_change = cluster.rights_mut().revoke_token(id);
    forget_tokens(cluster, 0);
    is_change
}

/// A node that loses rights must not get them back with the token that it came by.
pub(super) fn revoke_token_of(cluster: &mut Cluster, node: NodeId) {
    if let Some(id) = cluster.rights().token_of(node).map(|token| token.id) {
        revoke_token(cluster, id);
    }
}

fn forget_tokens(cluster: &mut Cluster, ended_by_ms: u64) {
    let taken_out = cluster.level().has(Feature::TokenPurposes).then(|| cluster.nodes().taken_out());
    cluster.rights_mut().forget_tokens(ended_by_ms, taken_out.as_ref());
}

/// The token stays valid for the other hosts. Returns the message for the event log, if the node's rights have changed.
fn finish_join(cluster: &mut Cluster, node: NodeId) -> Option<String> {
    let (table, taken_out) = (cluster.rights(), cluster.nodes().taken_out());
    let is_other_admin =
        |other: NodeId| other != node && !taken_out.contains(&other) && table.rights_of(other).is_admin();
    let needs_less = matches!(table.token_of(node)?.purpose, Some(TokenPurpose::Init { .. }))
        && !table.is_reassigned(node)
        && cluster.nodes_of_mds().iter().all(|(_, at)| *at != node)
        && cluster.nodes().iter().any(|(other, _)| is_other_admin(other));
    needs_less.then(|| {
        let roles = Roles::CS.with(Roles::CLIENT);
        cluster.rights_mut().reassign(node, Rights::of(roles));
        format!("Node {node} runs no metadata server, and has the role '{roles}' from now on")
    })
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
        revoke_token_of(tables.cluster, node);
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
