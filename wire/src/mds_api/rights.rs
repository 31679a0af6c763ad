//! Parts of requests about the rights of nodes, and about the tokens that admit nodes.

use crate::rights::Rights;
use crate::token::{TokenDigest, TokenId};
use crate::{CsId, MdsId, NodeId};
use rkyv::{Archive, Deserialize, Serialize};
use std::net::SocketAddr;

#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub enum RightsRequest {
    /// Answered by Rights, with the sender's node alone.
    Own,
    /// Answered by Rights.
    List,
    /// Answered by Done.
    Change(RightsChange),
    /// Answered by Tokens.
    Tokens,
}

#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub enum RightsChange {
    /// A token for both hosts and the HTTP API, for a cluster below the level of `IssueToken`. Only through TLS.
    /// `max_nodes`: how many nodes it admits; 0 means any number.
    MakeToken { id: TokenId, digest: TokenDigest, rights: Rights, lifetime_s: u64, max_nodes: u32 },
    /// The nodes that it has admitted stay until each is revoked, and the token stays listed with them.
    RevokeToken { id: TokenId },
    /// `cs` and `mds`: servers that run on this node from now on, besides those that did.
    SetNode { node: NodeId, rights: Rights, cs: Vec<CsId>, mds: Vec<MdsId> },
    /// For the nodes that the password admits from now on.
    SetPassword { rights: Rights },
    /// Only through TLS.
    IssueToken { id: TokenId, digest: TokenDigest, rights: Rights, lifetime_s: u32, purpose: TokenPurpose },
    /// The node has set its servers up. If it came by a token of [`TokenPurpose::Init`] and has no metadata server, it is
    /// left with the roles `cs` and `client`.
    FinishJoin { node: NodeId },
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub enum TokenPurpose {
    Api,
    /// Admits so many hosts.
    Hosts {
        uses: u32,
    },
    /// The same, but only a host with a metadata server keeps its rights: see [`RightsChange::FinishJoin`].
    Init {
        uses: u32,
    },
}

impl TokenPurpose {
    /// How many hosts it admits.
    pub fn uses(self) -> u32 {
        match self {
            TokenPurpose::Api => 0,
            TokenPurpose::Hosts { uses } | TokenPurpose::Init { uses } => uses,
        }
    }
}

/// What [`TokenInfo`] does not say.
#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub struct TokenDetails {
    pub id: TokenId,
    /// `None`: it was made by [`RightsChange::MakeToken`].
    pub purpose: Option<TokenPurpose>,
    pub is_revoked: bool,
    /// Those of its nodes that run a metadata or chunk server.
    pub with_servers: Vec<NodeId>,
}

#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub struct RightsList {
    /// A node that is not listed has all rights.
    pub nodes: Vec<(NodeId, RightsInfo)>,
    pub tokens: Vec<TokenInfo>,
    /// What the password grants. `None` in the answer to [`RightsRequest::Own`].
    pub password: Option<RightsInfo>,
    /// All metadata servers of the cluster.
    pub mds: Vec<SocketAddr>,
}

#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub struct RightsInfo {
    pub rights: Rights,
    /// The current path of the root; `None` if that directory was removed.
    pub path: Option<String>,
}

#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub struct TokenInfo {
    pub id: TokenId,
    pub grants: RightsInfo,
    pub expires_ms: u64,
    /// By the master's clock.
    pub is_expired: bool,
    /// The nodes that it has admitted.
    pub nodes: Vec<NodeId>,
    /// 0: any number.
    pub max_nodes: u32,
}
