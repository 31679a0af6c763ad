//! What a node may do: its roles and, for a client, the subtree that it sees.
//!
//! [`Rights`] are signed with the node's certificate ([`crate::auth`]). A certificate that names none, and every peer in
//! a cluster without a password, has all of them. The metadata servers can replace the rights of a node whose old
//! certificate is still valid ([`RightsUpdate`]). [`rules`] says which rights each frame and request needs.

pub mod rules;
mod subtree;

pub use subtree::Subtree;

use crate::auth::Member;
use crate::hello::Peer;
use crate::{ClientId, FileId, NodeId, ROOT};
use rkyv::{Archive, Deserialize, Serialize};
use std::fmt;

/// A set of roles: a host may run a chunk server and mount the cluster with one key.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub struct Roles(pub u8);

impl Roles {
    pub const NONE: Roles = Roles(0);
    /// Includes all other roles.
    pub const ADMIN: Roles = Roles(1);
    pub const MDS: Roles = Roles(2);
    pub const CS: Roles = Roles(4);
    pub const CLIENT: Roles = Roles(8);
    /// May fence and unfence hosts.
    pub const FENCE: Roles = Roles(16);
    pub const SERVER: Roles = Roles::MDS.with(Roles::CS);
    /// The roles that store or use data.
    pub const ANY: Roles = Roles::SERVER.with(Roles::CLIENT);
    pub const EVERY: Roles = Roles::ANY.with(Roles::FENCE);
    const NAMES: [(Roles, &str); 5] = [
        (Roles::ADMIN, "admin"),
        (Roles::MDS, "mds"),
        (Roles::CS, "cs"),
        (Roles::CLIENT, "client"),
        (Roles::FENCE, "fence"),
    ];

    pub const fn with(self, other: Roles) -> Roles {
        Roles(self.0 | other.0)
    }

    pub fn names(self) -> impl Iterator<Item = &'static str> {
        Roles::NAMES.into_iter().filter(move |(role, _)| self.0 & role.0 != 0).map(|(_, name)| name)
    }

    /// Reads what [`fmt::Display`] writes.
    pub fn parse(text: &str) -> Option<Roles> {
        let add = |all: Roles, word| Some(all.with(Roles::NAMES.iter().find(|(_, name)| *name == word)?.0));
        text.split(',').try_fold(Roles::NONE, add)
    }
}

impl fmt::Display for Roles {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.names().collect::<Vec<_>>().join(","))
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub struct Rights {
    pub roles: Roles,
    /// The directory that the node sees as the root. It stays the same directory when it is renamed.
    pub root: FileId,
    pub read_only: bool,
}

impl Rights {
    pub const ALL: Rights = Rights::of(Roles::ADMIN);
    pub const NONE: Rights = Rights::of(Roles::NONE);

    pub const fn of(roles: Roles) -> Rights {
        Rights { roles, root: ROOT, read_only: false }
    }

    pub fn is_admin(&self) -> bool {
        self.roles.0 & Roles::ADMIN.0 != 0
    }

    /// Whether the node has one of these roles. Not even an administrator has [`Roles::NONE`].
    pub fn has(&self, any_of: Roles) -> bool {
        self.roles.0 & any_of.0 != 0 || self.is_admin() && any_of != Roles::NONE
    }

    /// Whether some data is out of the node's reach, so that chunk servers must check its requests.
    pub fn is_confined(&self) -> bool {
        self.root != ROOT || self.read_only
    }

    /// Whether the node may call itself `peer` in a handshake.
    pub fn may_be(&self, peer: &Peer) -> bool {
        self.has(match peer {
            // A chunk server relays for clients.
            Peer::Client { .. } => Roles::CLIENT.with(Roles::CS),
            Peer::CsShard { .. } => Roles::CS,
            Peer::Mds { .. } => Roles::MDS,
            Peer::Tool => Roles::EVERY,
        })
    }

    /// Refuses rights that would promise a limit and not keep it.
    pub fn check(&self) -> Result<(), &'static str> {
        if self.roles == Roles::NONE || self.roles.0 & !Roles::EVERY.with(Roles::ADMIN).0 != 0 {
            return Err("the roles are admin, mds, cs, client and fence");
        }
        if self.is_admin() && self.roles != Roles::ADMIN {
            return Err("the role admin includes all others: give it alone");
        }
        if self.is_confined() && self.roles != Roles::CLIENT {
            return Err(
                "--path and --read-only are for the role client alone: the other roles can reach all data",
            );
        }
        Ok(())
    }

    /// The form in certificates and key files: `client 57 ro`.
    pub fn to_text(&self) -> String {
        format!("{} {} {}", self.roles, self.root, if self.read_only { "ro" } else { "rw" })
    }

    pub fn from_text(text: &str) -> Option<Rights> {
        let (roles, rest) = text.split_once(' ')?;
        let (root, mode) = rest.split_once(' ')?;
        let rights =
            Rights { roles: Roles::parse(roles)?, root: FileId(root.parse().ok()?), read_only: mode == "ro" };
        (rights.check().is_ok() && rights.to_text() == text).then_some(rights)
    }
}

/// What servers must know of nodes beyond their certificates. Both lists are sorted.
#[derive(Clone, PartialEq, Eq, Debug, Default, Archive, Serialize, Deserialize)]
pub struct RightsUpdate {
    /// The nodes whose rights were changed after they had joined. These rights count, whatever certificate they show.
    pub reassigned: Vec<(NodeId, Rights)>,
    /// The sessions of nodes that are no administrators.
    pub sessions: Vec<(ClientId, NodeId)>,
}

impl RightsUpdate {
    /// The rights of a peer. `None`: the cluster has no password.
    pub fn rights_of(&self, member: Option<&Member>) -> Rights {
        let Some(member) = member else { return Rights::ALL };
        let found = self.reassigned.binary_search_by_key(&member.node, |(node, _)| *node);
        found.map_or(member.rights, |at| self.reassigned[at].1)
    }

    /// Whether `peer` is a session that this node is known to have opened.
    pub fn is_session_of(&self, node: NodeId, peer: &Peer) -> bool {
        matches!(peer, Peer::Client { client, .. } if self.sessions.binary_search(&(*client, node)).is_ok())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rights_are_read_only_from_their_own_text() {
        let tenant = Rights { roles: Roles::CLIENT, root: FileId(57), read_only: true };
        assert_eq!(tenant.to_text(), "client 57 ro");
        for rights in [tenant, Rights::ALL, Rights::of(Roles::EVERY)] {
            assert_eq!(Rights::from_text(&rights.to_text()), Some(rights));
        }
        let bad =
            ["", "client", "client 57", "client 57 RO", "client +57 ro", "root 1 rw", "cs 57 rw", " 1 rw"];
        for text in bad.into_iter().chain(["admin 1 ro", "admin,cs 1 rw", "client 57 ro more"]) {
            assert_eq!(Rights::from_text(text), None, "{text}");
        }
    }
}
