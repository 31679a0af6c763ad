//! The rights of nodes, the tokens that admit nodes, and which node each session and server belongs to.
//!
//! Invariants:
//! - nothing is recorded here below feature level 3, or in a cluster without a password;
//! - a node that is not recorded has all rights;
//! - a token that was revoked or has expired stays while one of its nodes does, so that `revoke-token` can find them.

use crate::state::answer::{Refusal, refuse};
use crate::state::format::stored;
use crate::state::format::stored::As;
use rkyv::{Archive, Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use wire::mds_api::TokenPurpose;
use wire::rights::{Rights, RightsUpdate, Roles};
use wire::token::{TokenDigest, TokenId};
use wire::{ClientId, CsId, MdsId, NodeId, Status};

/// Tokens that have not expired.
const MAX_TOKENS: usize = 1000;
/// The `expires_ms` of a revoked token: no clock makes it valid again.
const REVOKED: u64 = 0;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Archive, Serialize, Deserialize)]
#[rkyv(derive(PartialEq, Eq, PartialOrd, Ord))]
pub enum ServerId {
    Cs(CsId),
    Mds(MdsId),
}

impl ServerId {
    pub(in crate::state) fn role(self) -> Roles {
        match self {
            ServerId::Cs(_) => Roles::CS,
            ServerId::Mds(_) => Roles::MDS,
        }
    }
}

impl std::fmt::Display for ServerId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            ServerId::Cs(cs) => write!(f, "CS#{cs}"),
            ServerId::Mds(mds) => write!(f, "MDS#{mds}"),
        }
    }
}

#[derive(Clone, Default, PartialEq, Debug, Archive, Serialize, Deserialize)]
pub struct RightsTable {
    nodes: BTreeMap<NodeId, NodeRights>,
    tokens: Vec<TokenRecord>,
    /// `None`: all rights.
    #[rkyv(with = As<Option<stored::Rights>>)]
    password: Option<Rights>,
    sessions: BTreeMap<ClientId, NodeId>,
    servers: BTreeMap<ServerId, NodeId>,
}

#[derive(Clone, PartialEq, Debug, Archive, Serialize, Deserialize)]
struct NodeRights {
    #[rkyv(with = As<stored::Rights>)]
    rights: Rights,
    /// The node may still have a valid certificate with other rights.
    is_reassigned: bool,
}

#[derive(Clone, PartialEq, Debug, Archive, Serialize, Deserialize)]
pub(in crate::state) struct TokenRecord {
    pub id: TokenId,
    pub digest: TokenDigest,
    #[rkyv(with = As<stored::Rights>)]
    pub rights: Rights,
    pub expires_ms: u64,
    pub nodes: Vec<NodeId>,
    /// 0: any number.
    pub max_nodes: u32,
    /// `None`: both hosts and the HTTP API. It is stored in a block of its own.
    #[rkyv(with = rkyv::with::Skip)]
    pub purpose: Option<TokenPurpose>,
}

impl TokenRecord {
    pub fn admits_hosts(&self) -> bool {
        self.purpose != Some(TokenPurpose::Api)
    }

    pub fn opens_api(&self) -> bool {
        matches!(self.purpose, None | Some(TokenPurpose::Api))
    }

    pub fn is_revoked(&self) -> bool {
        self.expires_ms == REVOKED
    }

    pub fn is_used_up(&self) -> bool {
        self.max_nodes != 0 && self.nodes.len() >= self.max_nodes as usize
    }
}

impl RightsTable {
    pub fn rights_of(&self, node: NodeId) -> Rights {
        self.nodes.get(&node).map_or(Rights::ALL, |record| record.rights)
    }

    /// Whether the node's certificate may name other rights than it has.
    pub fn is_reassigned(&self, node: NodeId) -> bool {
        self.nodes.get(&node).is_some_and(|record| record.is_reassigned)
    }

    pub fn node_of_session(&self, client: ClientId) -> Option<NodeId> {
        self.sessions.get(&client).copied()
    }

    pub fn node_of_server(&self, server: ServerId) -> Option<NodeId> {
        self.servers.get(&server).copied()
    }

    pub fn rights_update(&self) -> RightsUpdate {
        let RightsTable { nodes, sessions, .. } = self;
        let reassigned = nodes.iter().filter(|(_, record)| record.is_reassigned);
        let sessions = sessions.iter().filter(|(_, node)| !self.rights_of(**node).is_admin());
        RightsUpdate {
            reassigned: reassigned.map(|(node, record)| (*node, record.rights)).collect(),
            sessions: sessions.map(|(client, node)| (*client, *node)).collect(),
        }
    }

    /// The tokens that have not expired.
    pub fn token_digests(&self, now_ms: u64) -> Vec<(TokenId, TokenDigest)> {
        self.tokens.iter().filter(|t| t.expires_ms > now_ms).map(|t| (t.id, t.digest)).collect()
    }

    pub fn password_rights(&self) -> Rights {
        self.password.unwrap_or(Rights::ALL)
    }

    /// The nodes whose rights were set.
    pub(in crate::state) fn limited_nodes(&self) -> impl Iterator<Item = (NodeId, Rights)> {
        self.nodes.iter().map(|(node, record)| (*node, record.rights))
    }

    pub(in crate::state) fn limits_any_node(&self) -> bool {
        !self.nodes.is_empty()
    }

    pub(in crate::state) fn servers(&self) -> impl Iterator<Item = (ServerId, NodeId)> {
        self.servers.iter().map(|(server, node)| (*server, *node))
    }

    pub(in crate::state) fn servers_on(&self, node: NodeId) -> impl Iterator<Item = ServerId> {
        self.servers.iter().filter(move |(_, on)| **on == node).map(|(server, _)| *server)
    }

    pub(in crate::state) fn sessions(&self) -> impl Iterator<Item = ClientId> {
        self.sessions.keys().copied()
    }

    pub(in crate::state) fn tokens(&self) -> impl Iterator<Item = &TokenRecord> {
        self.tokens.iter()
    }

    /// Records the node of a session that has none yet. Returns the node that it has.
    pub(in crate::state) fn claim_session(&mut self, client: ClientId, node: NodeId) -> NodeId {
        *self.sessions.entry(client).or_insert(node)
    }

    /// Records the node of a server that has none yet.
    pub(in crate::state) fn claim_server(&mut self, server: ServerId, node: NodeId) {
        self.servers.entry(server).or_insert(node);
    }

    pub(in crate::state) fn assign_sessions(&mut self, sessions: impl Iterator<Item = (ClientId, NodeId)>) {
        self.sessions.extend(sessions);
    }

    pub(in crate::state) fn assign_servers(&mut self, servers: impl Iterator<Item = (ServerId, NodeId)>) {
        self.servers.extend(servers);
    }

    pub(in crate::state) fn forget_node_of(&mut self, session: ClientId) {
        self.sessions.remove(&session);
    }

    /// The token that has admitted a node.
    pub(in crate::state) fn token_of(&self, node: NodeId) -> Option<&TokenRecord> {
        self.tokens.iter().find(|token| token.nodes.contains(&node))
    }

    pub(super) fn load_purpose(&mut self, id: TokenId, purpose: TokenPurpose) {
        if let Some(token) = self.tokens.iter_mut().find(|token| token.id == id) {
            token.purpose = Some(purpose);
        }
    }

    /// A new node has come with these rights, by a token or else by the password.
    pub(in crate::state) fn note_admitted(&mut self, node: NodeId, rights: Rights, token: Option<TokenId>) {
        if let Some(token) = self.tokens.iter_mut().find(|record| Some(record.id) == token) {
            token.nodes.push(node);
        }
        if rights != Rights::ALL {
            self.nodes.insert(node, NodeRights { rights, is_reassigned: false });
        }
    }

    pub(in crate::state) fn reassign(&mut self, node: NodeId, rights: Rights) {
        self.nodes.insert(node, NodeRights { rights, is_reassigned: true });
    }

    pub(in crate::state) fn set_password_rights(&mut self, rights: Rights) {
        self.password = Some(rights);
    }

    /// Returns false for a repetition.
    pub(in crate::state) fn add_token(&mut self, new: TokenRecord, now: u64) -> Result<bool, Refusal> {
        match self.tokens.iter().find(|token| token.id == new.id) {
            Some(token) if token.digest == new.digest => Ok(false),
            Some(_) => refuse(Status::Exists, "another token has this id: try again"),
            None if self.tokens.iter().filter(|token| token.expires_ms > now).count() >= MAX_TOKENS => {
                refuse(Status::NoSpace, format!("there are {MAX_TOKENS} tokens: revoke some"))
            }
            None => {
                self.tokens.push(new);
                Ok(true)
            }
        }
    }

    /// Returns false if there is no such token, or it was revoked before.
    pub(in crate::state) fn revoke_token(&mut self, id: TokenId) -> bool {
        let token = self.tokens.iter_mut().find(|token| token.id == id && !token.is_revoked());
        token.map(|token| token.expires_ms = REVOKED).is_some()
    }

    /// Forgets the tokens that have ended by this time, unless they have a node that is not among `taken_out`.
    /// `None`: also those.
    pub(in crate::state) fn forget_tokens(&mut self, ended_by_ms: u64, taken_out: Option<&BTreeSet<NodeId>>) {
        let is_member = |node: &NodeId| taken_out.is_some_and(|taken_out| !taken_out.contains(node));
        self.tokens.retain(|token| token.expires_ms > ended_by_ms || token.nodes.iter().any(is_member));
    }
}
