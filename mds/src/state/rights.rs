//! The rights of nodes, the tokens that admit nodes, and which node each session and server belongs to.
//!
//! Invariants:
//! - nothing is recorded here below feature level 3, or in a cluster without a password;
//! - a node that is not recorded has all rights;
//! - a confined node holds no valid lease on a file outside its subtree, and a read-only node no write lease: the
//!   command that would make it so revokes the lease.

use super::answer::{Effect, Refusal, refuse};
use super::stored::{self, As};
use super::{Op, State};
use rkyv::{Archive, Deserialize, Serialize};
use std::collections::BTreeMap;
use wire::mds_api::{LeaseMode, MdsReply, NewNode, RightsChange, RightsInfo, Severity, TokenInfo};
use wire::rights::{Rights, RightsRoster, Roles};
use wire::token::{TokenDigest, TokenId};
use wire::{ClientId, CsId, FileId, MdsId, NodeId, ROOT, Status};

/// Tokens that have not expired.
const MAX_TOKENS: usize = 1000;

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

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Archive, Serialize, Deserialize)]
#[rkyv(derive(PartialEq, Eq, PartialOrd, Ord))]
pub enum ServerId {
    Cs(CsId),
    Mds(MdsId),
}

impl ServerId {
    fn role(self) -> Roles {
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
pub(super) struct RightsTable {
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
struct TokenRecord {
    id: TokenId,
    digest: TokenDigest,
    #[rkyv(with = As<stored::Rights>)]
    rights: Rights,
    expires_ms: u64,
    nodes: Vec<NodeId>,
    /// 0: any number.
    max_nodes: u32,
}

impl State {
    pub fn rights_of(&self, node: NodeId) -> Rights {
        self.data.rights.nodes.get(&node).map_or(Rights::ALL, |record| record.rights)
    }

    /// Whether the node's certificate may name other rights than it has.
    pub fn is_reassigned(&self, node: NodeId) -> bool {
        self.data.rights.nodes.get(&node).is_some_and(|record| record.is_reassigned)
    }

    /// Sessions that were opened below feature level 3, and whose nodes the master has yet to record.
    pub fn sessions_without_node(&self) -> impl Iterator<Item = ClientId> {
        self.data.sessions.keys().copied().filter(|client| self.node_of_session(*client).is_none())
    }

    pub fn node_of_session(&self, client: ClientId) -> Option<NodeId> {
        self.data.rights.sessions.get(&client).copied()
    }

    pub fn node_of_server(&self, server: ServerId) -> Option<NodeId> {
        self.data.rights.servers.get(&server).copied()
    }

    /// The metadata servers whose nodes are known.
    pub fn nodes_of_mds(&self) -> Vec<(MdsId, NodeId)> {
        let with_node = |mds: &MdsId| Some((*mds, self.node_of_server(ServerId::Mds(*mds))?));
        self.data.small.mds.keys().filter_map(with_node).collect()
    }

    pub fn has_server(&self, server: ServerId) -> bool {
        match server {
            ServerId::Cs(cs) => self.cs(cs).is_some_and(|record| !record.dropped),
            ServerId::Mds(mds) => self.data.small.mds.contains_key(&mds),
        }
    }

    pub fn roster(&self) -> RightsRoster {
        let RightsTable { nodes, sessions, .. } = &self.data.rights;
        let reassigned = nodes.iter().filter(|(_, record)| record.is_reassigned);
        let sessions = sessions.iter().filter(|(_, node)| !self.rights_of(**node).is_admin());
        RightsRoster {
            reassigned: reassigned.map(|(node, record)| (*node, record.rights)).collect(),
            sessions: sessions.map(|(client, node)| (*client, *node)).collect(),
        }
    }

    /// The tokens that have not expired.
    pub fn token_digests(&self, now_ms: u64) -> Vec<(TokenId, TokenDigest)> {
        self.data.rights.tokens.iter().filter(|t| t.expires_ms > now_ms).map(|t| (t.id, t.digest)).collect()
    }

    /// What a token grants, if it would admit a host now.
    pub fn rights_by_proof(&self, id: TokenId, proof: [u8; 32], now_ms: u64) -> Option<Rights> {
        let token = self.data.rights.tokens.iter().find(|token| token.id == id)?;
        let is_used_up = token.max_nodes != 0 && token.nodes.len() >= token.max_nodes as usize;
        let is_valid = token.expires_ms > now_ms && !is_used_up && self.lies_in(token.rights.root, ROOT);
        (is_valid && token.digest.proof() == proof).then_some(token.rights)
    }

    pub fn describe(&self, rights: Rights) -> RightsInfo {
        RightsInfo {
            rights,
            path: self.lies_in(rights.root, ROOT).then(|| self.unmasked_path_of(rights.root)),
        }
    }

    pub fn describe_nodes(&self) -> Vec<(NodeId, RightsInfo)> {
        self.data.rights.nodes.iter().map(|(node, record)| (*node, self.describe(record.rights))).collect()
    }

    pub fn describe_tokens(&self, now_ms: u64) -> Vec<TokenInfo> {
        let describe = |token: &TokenRecord| TokenInfo {
            id: token.id,
            grants: self.describe(token.rights),
            expires_ms: token.expires_ms,
            is_expired: token.expires_ms <= now_ms,
            nodes: token.nodes.clone(),
            max_nodes: token.max_nodes,
        };
        self.data.rights.tokens.iter().map(describe).collect()
    }

    pub fn password_rights(&self) -> Rights {
        self.data.rights.password.unwrap_or(Rights::ALL)
    }

    /// Whether a node whose root is `root` may see an existing file: it is in the subtree, or it has no name and the
    /// node holds a valid lease on it (it was removed while open, or came with a delegation).
    pub fn is_visible(&self, file: FileId, node: NodeId, root: FileId) -> bool {
        let file = super::frozen::behind_view(file);
        let Some(inode) = self.data.inodes.get(file) else { return false };
        let is_held = || self.valid_leases(file, node).next().is_some() || self.is_kept_by(file, node);
        let was_inside = || self.trash_anchor(file).is_some_and(|directory| self.lies_in(directory, root));
        root == ROOT || self.lies_in(file, root) || inode.parent == FileId(0) && (is_held() || was_inside())
    }

    /// The leases on a file that sessions of this node hold, and that were not revoked.
    pub fn valid_leases(
        &self,
        file: FileId,
        node: NodeId,
    ) -> impl Iterator<Item = &super::data::LeaseRecord> {
        let of_node =
            self.leases_of_file(file).iter().filter(move |l| self.node_of_session(l.client) == Some(node));
        of_node.filter(|lease| !self.data.revoking.contains_key(&lease.id))
    }

    /// Whether there was such a file once. Its id is never given again.
    pub fn was_deleted(&self, file: FileId) -> bool {
        file.0 < self.data.counters.next_file
            && (!self.data.inodes.contains(file) || self.is_being_reclaimed(file))
    }

    /// Whether there was such a session once, or it is that of commands, which have none.
    pub fn session_is_over(&self, client: ClientId) -> bool {
        client.0 < self.data.counters.next_client && !self.session_exists(client)
    }

    pub(super) fn forget_node_of(&mut self, session: ClientId) {
        self.data.rights.sessions.remove(&session);
    }

    /// A node that loses rights must not get them back with the token that it came by.
    pub(super) fn revoke_token_of(&mut self, node: NodeId) {
        self.data.rights.tokens.retain(|token| !token.nodes.contains(&node));
    }

    pub(super) fn rights_op(
        &mut self,
        now: u64,
        op: &RightsOp,
        effects: &mut Vec<Effect>,
    ) -> Result<MdsReply, Refusal> {
        match op {
            RightsOp::OpenSession { node, host, mount_point, nonce } => {
                let client = self.open_session(host, mount_point, *nonce);
                if self.data.rights.sessions.entry(client).or_insert(*node) != node {
                    return refuse(Status::Denied, "this is the session of another node");
                }
                Ok(self.session_reply(client))
            }
            RightsOp::NewCs { node, nonce, host } => {
                let reply = self.admin_op(now, &Op::NewCs { nonce: *nonce, host: host.clone() }, effects)?;
                if let MdsReply::NewCs { cs } = reply {
                    self.data.rights.servers.entry(ServerId::Cs(cs)).or_insert(*node);
                }
                Ok(reply)
            }
            RightsOp::AddNode { new, token } => self.admit(now, new, *token, effects),
            RightsOp::Change(change) => {
                if self.password().is_none() {
                    let why = "this cluster has no password, so every host that reaches it has all rights";
                    return refuse(Status::NotSupported, why);
                }
                if let Some(message) = self.change_rights(now, change, effects)? {
                    self.log(now, "MDS", Severity::Info, message, effects);
                }
                Ok(MdsReply::Done)
            }
            RightsOp::Owners { servers, sessions } => {
                self.data.rights.servers.extend(servers.iter().copied());
                let open = sessions.iter().filter(|(client, _)| self.data.sessions.contains_key(client));
                self.data.rights.sessions.extend(open.copied());
                Ok(MdsReply::Done)
            }
        }
    }

    fn admit(
        &mut self,
        now: u64,
        new: &NewNode,
        token: Option<TokenId>,
        effects: &mut Vec<Effect>,
    ) -> Result<MdsReply, Refusal> {
        let find =
            |id| self.data.rights.tokens.iter().position(|t| t.id == id && t.expires_ms > now).ok_or(id);
        let at = match token.map(find).transpose() {
            Ok(at) => at,
            Err(id) => return refuse(Status::Denied, format!("token {id} was revoked or has expired")),
        };
        let record = at.map(|at| &self.data.rights.tokens[at]);
        // A repetition, or a host that shows the public key of another one: the node keeps the rights that it has.
        if let Some(node) = self.node_with_key(new) {
            if record.is_some_and(|token| !token.nodes.contains(&node)) {
                return refuse(Status::Denied, "this is the key of another node");
            }
            return self.admitted(node, new);
        }
        if let Some(token) = record.filter(|t| t.max_nodes != 0 && t.nodes.len() >= t.max_nodes as usize) {
            return refuse(
                Status::Denied,
                format!("token {} has admitted all the nodes that it may", token.id),
            );
        }
        let rights = record.map_or(self.password_rights(), |token| token.rights);
        if !self.lies_in(rights.root, ROOT) {
            return refuse(
                Status::NotFound,
                "the directory to which this node would be confined was removed",
            );
        }
        self.node_op(now, &Op::AddNode(Box::new(new.clone())), effects)?;
        let node = self.node_with_key(new).expect("it was just added");
        if let Some(at) = at {
            self.data.rights.tokens[at].nodes.push(node);
        }
        if rights != Rights::ALL {
            self.data.rights.nodes.insert(node, NodeRights { rights, is_reassigned: false });
        }
        self.admitted(node, new)
    }

    /// Returns the message for the event log, unless the change is a repetition.
    fn change_rights(
        &mut self,
        now: u64,
        change: &RightsChange,
        effects: &mut Vec<Effect>,
    ) -> Result<Option<String>, Refusal> {
        match *change {
            RightsChange::MakeToken { id, digest, rights, lifetime_s, max_nodes } => {
                let granted = self.check_rights(rights)?;
                let tokens = &mut self.data.rights.tokens;
                tokens.retain(|token| token.expires_ms > now);
                match tokens.iter().find(|token| token.id == id) {
                    Some(token) if token.digest == digest => return Ok(None),
                    Some(_) => return refuse(Status::Exists, "another token has this id: try again"),
                    None if tokens.len() >= MAX_TOKENS => {
                        return refuse(
                            Status::NoSpace,
                            format!("there are {MAX_TOKENS} tokens: revoke some"),
                        );
                    }
                    None => {}
                }
                let expires_ms = now.saturating_add(lifetime_s.saturating_mul(1000));
                tokens.push(TokenRecord { id, digest, rights, expires_ms, nodes: Vec::new(), max_nodes });
                Ok(Some(format!("Token {id} was created: it grants {granted}")))
            }
            RightsChange::RevokeToken { id } => {
                let revoked = self.data.rights.tokens.extract_if(.., |token| token.id == id).next();
                Ok(revoked.map(|_| format!("Token {id} was revoked")))
            }
            RightsChange::SetPassword { rights } => {
                let granted = self.check_rights(rights)?;
                self.data.rights.password = Some(rights);
                Ok(Some(format!("The cluster's password grants {granted} from now on")))
            }
            RightsChange::SetNode { node, rights, ref cs, ref mds } => {
                let cs = cs.iter().copied().map(ServerId::Cs);
                let servers: Vec<ServerId> = cs.chain(mds.iter().copied().map(ServerId::Mds)).collect();
                self.set_rights(node, rights, &servers, effects).map(Some)
            }
        }
    }

    fn set_rights(
        &mut self,
        node: NodeId,
        rights: Rights,
        servers: &[ServerId],
        effects: &mut Vec<Effect>,
    ) -> Result<String, Refusal> {
        let granted = self.check_rights(rights)?;
        if self.nodes().all(|(known, _)| known != node) || self.taken_out().contains(&node) {
            return refuse(
                Status::NotFound,
                format!("node {node} does not exist or was revoked: see list-nodes"),
            );
        }
        if let Some(unknown) = servers.iter().find(|server| !self.has_server(**server)) {
            return refuse(Status::NotFound, format!("there is no {unknown}"));
        }
        let known =
            self.data.rights.servers.iter().filter(|(server, at)| **at == node && self.has_server(**server));
        let known = known.map(|(server, _)| *server);
        if let Some(server) = known.chain(servers.iter().copied()).find(|server| !rights.has(server.role())) {
            let role = server.role();
            let why = format!(
                "{server} runs on node {node}: leave it the role '{role}', or remove that server first"
            );
            return refuse(Status::InvalidArgument, why);
        }
        self.data.rights.servers.extend(servers.iter().map(|server| (*server, node)));
        if self.rights_of(node) != rights {
            self.data.rights.nodes.insert(node, NodeRights { rights, is_reassigned: true });
            self.revoke_token_of(node);
            self.revoke_out_of_reach(None, effects);
        }
        Ok(format!("Node {node} has {granted} from now on"))
    }

    /// Returns the rights in words.
    fn check_rights(&self, rights: Rights) -> Result<String, Refusal> {
        rights.check().or_else(|why| refuse(Status::InvalidArgument, why))?;
        self.check_directory(rights.root)?;
        let place =
            if rights.root == ROOT { String::new() } else { format!(" in {}", self.path_of(rights.root)) };
        Ok(format!("the role '{}'{place}{}", rights.roles, if rights.read_only { ", read-only" } else { "" }))
    }

    /// Keeps the invariant on leases after a command of a session.
    pub(super) fn confine_leases(&mut self, op: &Op, reply: &MdsReply, effects: &mut Vec<Effect>) {
        if self.data.rights.nodes.is_empty() {
            return;
        }
        match (op, reply) {
            (
                Op::Rename { from_parent, from_name, to_parent, to_name, .. },
                MdsReply::Renamed { to: Some(_), .. },
            ) => {
                // After an exchange both names have moved.
                for (parent, name) in [(from_parent, from_name), (to_parent, to_name)] {
                    let Ok(Some(moved)) = self.entry(*parent, name) else { continue };
                    self.revoke_out_of_reach((!self.is_directory(moved)).then_some(moved), effects);
                }
            }
            // The master has checked the request before a command that was ahead of it in the log.
            (_, MdsReply::Opened { attr, .. } | MdsReply::Created { attr, lease: Some(_), .. }) => {
                self.revoke_out_of_reach(Some(attr.file), effects);
            }
            (Op::Locks(op), _) => self.end_holdings_out_of_reach(Some(op.file()), effects),
            (Op::Delegate { directory, .. }, _) => self.revoke_out_of_reach(Some(*directory), effects),
            _ => {}
        }
    }

    /// Keeps the invariant on leases after a file has gained or lost one of its names.
    pub(super) fn confine_leases_of(&mut self, file: FileId, effects: &mut Vec<Effect>) {
        if !self.data.rights.nodes.is_empty() {
            self.revoke_out_of_reach(Some(file), effects);
        }
    }

    /// Revokes the leases that their holders' rights don't cover: on one file, or on all.
    fn revoke_out_of_reach(&mut self, only: Option<FileId>, effects: &mut Vec<Effect>) {
        self.end_holdings_out_of_reach(only, effects);
        let rights_in =
            |client| self.node_of_session(client).map_or(Rights::ALL, |node| self.rights_of(node));
        let limited = self.data.sessions.iter().filter(|(client, _)| !rights_in(**client).is_admin());
        let files: Vec<FileId> = match only {
            Some(file) => vec![file],
            None => limited.flat_map(|(_, session)| session.files.iter().copied()).collect(),
        };
        let mut lost = Vec::new();
        for file in files {
            let Some(inode) = self.data.inodes.get(file) else { continue };
            for lease in inode.leases() {
                let rights = rights_in(lease.client);
                let is_nameless = inode.parent == FileId(0) && file != ROOT;
                let is_inside = rights.root == ROOT || is_nameless || self.lies_in(file, rights.root);
                if !rights.has(Roles::CLIENT)
                    || !is_inside
                    || rights.read_only && lease.mode == LeaseMode::Write
                {
                    lost.push((file, lease.id, lease.client));
                }
            }
        }
        let fresh =
            lost.into_iter().filter(|(file, lease, _)| self.data.revoking.insert(*lease, *file).is_none());
        let fresh = fresh.map(|(_, lease, client)| (lease, client)).collect();
        self.note_revoked(fresh, effects);
    }
}
