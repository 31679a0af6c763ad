//! What a node may see, and rights in words.

use super::views::behind_view;
use crate::state::State;
use crate::state::cluster::TokenRecord;
use crate::state::namespace::LeaseRecord;
use std::collections::BTreeSet;
use wire::level::Feature;
use wire::mds_api::{RightsInfo, TokenDetails, TokenInfo};
use wire::rights::Rights;
use wire::token::TokenId;
use wire::{ClientId, FileId, NodeId, ROOT};

/// Sessions that were opened below feature level 3, and whose nodes the master has yet to record.
pub fn sessions_without_node(state: &State) -> impl Iterator<Item = ClientId> {
    state.leases().session_ids().filter(|client| state.cluster().rights().node_of_session(*client).is_none())
}

/// What a token grants, if it opens the HTTP API now.
pub fn rights_by_proof(state: &State, id: TokenId, proof: [u8; 32], now_ms: u64) -> Option<Rights> {
    let token = state.cluster().rights().tokens().find(|token| token.id == id)?;
    let is_valid = token.expires_ms > now_ms
        && token.opens_api()
        && !token.is_used_up()
        && state.namespace().lies_in(token.rights.root, ROOT);
    (is_valid && token.digest.proof() == proof).then_some(token.rights)
}

pub fn describe_rights(state: &State, rights: Rights) -> RightsInfo {
    RightsInfo {
        rights,
        path: state
            .namespace()
            .lies_in(rights.root, ROOT)
            .then(|| state.namespace().unmasked_path_of(rights.root)),
    }
}

pub fn describe_nodes(state: &State) -> Vec<(NodeId, RightsInfo)> {
    state
        .cluster()
        .rights()
        .limited_nodes()
        .map(|(node, rights)| (node, describe_rights(state, rights)))
        .collect()
}

pub fn describe_tokens(state: &State, now_ms: u64) -> Vec<TokenInfo> {
    let describe = |token: &TokenRecord| TokenInfo {
        id: token.id,
        grants: describe_rights(state, token.rights),
        expires_ms: token.expires_ms,
        is_expired: token.expires_ms <= now_ms,
        nodes: token.nodes.clone(),
        max_nodes: token.max_nodes,
    };
    state.cluster().rights().tokens().map(describe).collect()
}

pub fn token_details(state: &State) -> Vec<TokenDetails> {
    let cluster = state.cluster();
    let running = cluster.rights().servers().filter(|(server, _)| cluster.has_server(*server));
    let with_servers: BTreeSet<NodeId> = running.map(|(_, node)| node).collect();
    let describe = |token: &TokenRecord| TokenDetails {
        id: token.id,
        purpose: token.purpose,
        is_revoked: token.is_revoked(),
        with_servers: token.nodes.iter().copied().filter(|node| with_servers.contains(node)).collect(),
    };
    cluster.rights().tokens().map(describe).collect()
}

/// The tokens that will still serve both hosts and the HTTP API at this time, once the cluster can replace them.
pub fn tokens_without_purpose(state: &State, at_ms: u64) -> impl Iterator<Item = TokenId> {
    let is_replaceable = state.level().has(Feature::TokenPurposes);
    let lasts = move |token: &&TokenRecord| token.expires_ms > at_ms && !token.is_used_up();
    let tokens = state.cluster().rights().tokens().filter(lasts);
    tokens.filter(move |token| is_replaceable && token.purpose.is_none()).map(|token| token.id)
}

/// Whether a node whose root is `root` may see an existing file: it is in the subtree, or it has no name and the
/// node holds a valid lease on it (it was removed while open, or came with a delegation).
pub fn is_visible(state: &State, file: FileId, node: NodeId, root: FileId) -> bool {
    let file = behind_view(file);
    let Some(inode) = state.namespace().get(file) else { return false };
    let is_held = || valid_leases(state, file, node).next().is_some() || is_kept_by(state, file, node);
    let was_inside = || {
        state
            .namespace()
            .trash()
            .anchor_of(file)
            .is_some_and(|directory| state.namespace().lies_in(directory, root))
    };
    root == ROOT
        || state.namespace().lies_in(file, root)
        || inode.parent == FileId(0) && (is_held() || was_inside())
}

/// The leases on a file that sessions of this node hold, and that were not revoked.
pub fn valid_leases(state: &State, file: FileId, node: NodeId) -> impl Iterator<Item = &LeaseRecord> {
    let of_node = state
        .namespace()
        .leases_of_file(file)
        .iter()
        .filter(move |l| state.cluster().rights().node_of_session(l.client) == Some(node));
    of_node.filter(|lease| !state.leases().is_revoking(lease.id))
}

/// Whether a session of this node keeps the file.
fn is_kept_by(state: &State, file: FileId, node: NodeId) -> bool {
    state
        .leases()
        .holdings()
        .holders(file)
        .iter()
        .any(|holder| state.cluster().rights().node_of_session(holder.client) == Some(node))
}
