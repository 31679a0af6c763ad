//! The connections that a shard has accepted: their handshakes, who is at the other end, and which of them a newer one
//! replaces. The node decides what their requests do.
//!
//! Invariant: a connection that this file closes is forgotten at once, so its remaining frames have no [`Sender`].

use super::{MAX_GREETING, is_admitted};
use shards::numbers::ByNumber;
use shards::{Channel, ConnId, Io, Timestamp};
use wire::auth::{Credentials, Member};
use wire::hello::{Acceptor, GREETING_TIMEOUT, HandshakeFailed, Peer, Rules, Step, check_claim, refusal};
use wire::rights::{Rights, RightsUpdate, Roles};
use wire::{ClientId, Frame, NodeId, Status};

/// Whose frame has arrived.
pub(super) enum Sender {
    /// A node that is no administrator.
    Limited(NodeId, Rights),
    /// A peer that may send anything, with its session if it is a client.
    Trusted(Option<ClientId>),
    /// A peer whose handshake has not ended.
    Stranger,
}

/// An accepted connection.
enum Accepted {
    /// `replaced_by`: the nodes that have opened a newer connection as the peer that this one claims to be.
    Greeting { acceptor: Box<Acceptor>, since: Timestamp, replaced_by: Vec<Option<NodeId>> },
    Known {
        peer: Peer,
        member: Option<Member>,
        version: u16,
        rights: Rights,
        /// It has sent a batch, so it is answered in batches.
        takes_batches: bool,
    },
}

impl Accepted {
    /// Who is at the other end, or claims to be.
    fn peer(&self) -> Option<Peer> {
        match self {
            Accepted::Greeting { acceptor, .. } => acceptor.claimed(),
            Accepted::Known { peer, .. } => Some(*peer),
        }
    }
}

#[derive(Default)]
pub(super) struct Connections {
    by_conn: ByNumber<ConnId, Accepted>,
}

impl Connections {
    #[inline(always)]
    pub fn sender(&self, conn: ConnId) -> Option<Sender> {
        Some(match *self.by_conn.get(&conn)? {
            Accepted::Known { rights, member: Some(Member { node, .. }), .. } if !rights.is_admin() => {
                Sender::Limited(node, rights)
            }
            Accepted::Known { peer, .. } => Sender::Trusted(client_of(peer)),
            Accepted::Greeting { .. } => Sender::Stranger,
        })
    }

    /// The client at the other end, once its handshake has ended.
    #[inline]
    pub fn client(&self, conn: ConnId) -> Option<ClientId> {
        let Accepted::Known { peer, .. } = self.by_conn.get(&conn)? else { return None };
        client_of(*peer)
    }

    /// `None` until the handshake has ended. A cluster without a password has no members.
    pub fn member(&self, conn: ConnId) -> Option<Option<Member>> {
        let Accepted::Known { member, .. } = self.by_conn.get(&conn)? else { return None };
        Some(*member)
    }

    #[inline]
    pub fn note_batch(&mut self, conn: ConnId) {
        if let Some(Accepted::Known { takes_batches, .. }) = self.by_conn.get_mut(&conn) {
            *takes_batches = true;
        }
    }

    #[inline]
    pub fn takes_batches(&self, conn: ConnId) -> bool {
        matches!(self.by_conn.get(&conn), Some(Accepted::Known { takes_batches: true, .. }))
    }

    #[inline]
    pub fn has(&self, conn: ConnId) -> bool {
        self.by_conn.contains_key(&conn)
    }

    pub fn conns(&self) -> impl Iterator<Item = ConnId> {
        self.by_conn.keys().copied()
    }

    pub fn forget(&mut self, conn: ConnId) {
        self.by_conn.remove(&conn);
    }

    pub fn close(&mut self, io: &mut dyn Io, conn: ConnId) {
        self.forget(conn);
        io.close(conn);
    }

    fn matching(&self, is_meant: impl Fn(ConnId, &Accepted) -> bool) -> Vec<ConnId> {
        self.by_conn
            .iter()
            .filter(|(conn, accepted)| is_meant(**conn, accepted))
            .map(|(conn, _)| *conn)
            .collect()
    }

    pub fn accept(
        &mut self,
        io: &mut dyn Io,
        conn: ConnId,
        credentials: &Credentials,
        cluster: &str,
        me: Peer,
    ) {
        let strangers = self.by_conn.iter().filter_map(|(conn, accepted)| match accepted {
            Accepted::Greeting { since, .. } => Some((*since, *conn)),
            Accepted::Known { .. } => None,
        });
        if let Some(oldest) = wire::hello::makes_room(strangers, MAX_GREETING) {
            self.close(io, oldest);
        }
        let acceptor = Box::new(Acceptor::new(credentials.clone(), cluster, me, io.nonce()));
        self.by_conn.insert(conn, Accepted::Greeting { acceptor, since: io.now(), replaced_by: Vec::new() });
    }

    /// A frame of a [`Sender::Stranger`].
    pub fn greet(
        &mut self,
        io: &mut dyn Io,
        conn: ConnId,
        frame: &Frame,
        rules: &Rules,
        credentials: &Credentials,
        rights_table: &RightsUpdate,
    ) {
        let Some(Accepted::Greeting { acceptor, .. }) = self.by_conn.get_mut(&conn) else { return };
        let version = acceptor.version();
        match acceptor.on_frame(frame, io.channel(conn), rules) {
            Ok(Step::Send(reply)) => io.send(conn, reply.encode()),
            // The keys have changed since it was accepted.
            Ok(Step::Finished { member, .. }) if !is_admitted(rules, credentials, member.as_ref()) => {
                self.close(io, conn)
            }
            Ok(Step::Finished { send, peer, member, .. }) => {
                let rights = match self.let_in(io, conn, &peer, member.as_ref(), rights_table) {
                    Ok(rights) => rights,
                    Err(failed) => return self.turn_away(io, conn, failed),
                };
                self.by_conn
                    .insert(conn, Accepted::Known { peer, member, version, rights, takes_batches: false });
                io.trust(conn);
                if let Some(welcome) = send {
                    io.send(conn, welcome.encode());
                }
            }
            Err(failed) => self.turn_away(io, conn, failed),
        }
    }

    fn turn_away(&mut self, io: &mut dyn Io, conn: ConnId, failed: HandshakeFailed) {
        tracing::debug!(reason = %failed.reason, "refused a connection");
        if let Some(reply) = failed.reply {
            io.send(conn, reply.encode());
        }
        self.close(io, conn);
    }

    /// Ends the handshake of an accepted connection: closes those that it replaces, and returns its rights.
    fn let_in(
        &mut self,
        io: &mut dyn Io,
        conn: ConnId,
        peer: &Peer,
        member: Option<&Member>,
        rights_table: &RightsUpdate,
    ) -> Result<Rights, HandshakeFailed> {
        let node = member.map(|member| member.node);
        let rights = rights_table.rights_of(member);
        check_claim(&rights, peer)?;
        if let Some(Accepted::Greeting { replaced_by, .. }) = self.by_conn.get(&conn)
            && replaced_by.contains(&node)
        {
            return Err(HandshakeFailed::new(Status::Busy, "replaced by a newer connection".into()));
        }
        // A client's connection may come from its own node or through a relay. Any other claim counts only against the
        // node's own connections.
        let is_proved = rights.is_admin()
            || rights.has(Roles::CS) && matches!(peer, Peer::Client { .. })
            || node.is_some_and(|node| rights_table.is_session_of(node, peer));
        // Also those that still greet: a client sends its writes right behind its proof, and both may arrive long after
        // it has given that connection up.
        self.by_conn.retain(|old_conn, old| {
            let ends = old.peer().is_some_and(|old| peer.replaces(&old))
                && match old {
                    _ if is_proved => true,
                    Accepted::Known { member, .. } => member.map(|member| member.node) == node,
                    Accepted::Greeting { replaced_by, .. } => {
                        replaced_by.retain(|known| *known != node);
                        replaced_by.push(node);
                        false
                    }
                };
            if ends {
                io.close(*old_conn);
            }
            !ends
        });
        Ok(rights)
    }

    /// Closes the connections whose handshake takes too long.
    pub fn watch(&mut self, io: &mut dyn Io) {
        let now = io.now();
        let is_late = |_, accepted: &Accepted| matches!(accepted, Accepted::Greeting { since, .. } if now.since(*since) > GREETING_TIMEOUT);
        self.matching(is_late).into_iter().for_each(|conn| self.close(io, conn));
    }

    /// Closes the connections that the rules now forbid. `plain_ends`: the cluster has begun to encrypt.
    pub fn close_unadmitted(
        &mut self,
        io: &mut dyn Io,
        is_admitted: impl Fn(Option<&Member>) -> bool,
        plain_ends: bool,
    ) {
        let is_forbidden = |conn: ConnId, accepted: &Accepted| {
            let member = if let Accepted::Known { member, .. } = accepted { member.as_ref() } else { None };
            !is_admitted(member) || plain_ends && io.channel(conn) == Channel::Plain
        };
        for conn in self.matching(is_forbidden) {
            // Without a word, a primary would take this for a crash, and report our replicas.
            let status = match self.by_conn.remove(&conn) {
                Some(Accepted::Known { peer: Peer::CsShard { .. }, .. }) => Some(Status::Busy),
                Some(Accepted::Greeting { .. }) if plain_ends => Some(Status::NotEncrypted),
                _ => None,
            };
            if let Some(status) = status {
                io.send(conn, refusal(status, "the cluster's security settings have changed").into_raw());
            }
            io.close(conn);
        }
    }

    /// Closes the connections whose handshake has ended with a protocol version that `is_closed` names.
    pub fn close_known(&mut self, io: &mut dyn Io, is_closed: impl Fn(u16) -> bool) {
        self.by_conn.retain(|conn, accepted| {
            let ends = matches!(accepted, Accepted::Known { version, .. } if is_closed(*version));
            if ends {
                io.close(*conn);
            }
            !ends
        });
    }

    pub fn set_rights(&mut self, rights_table: &RightsUpdate) {
        for accepted in self.by_conn.values_mut() {
            if let Accepted::Known { member, rights, .. } = accepted {
                *rights = rights_table.rights_of(member.as_ref());
            }
        }
    }
}

#[inline(always)]
fn client_of(peer: Peer) -> Option<ClientId> {
    if let Peer::Client { client, .. } = peer { Some(client) } else { None }
}
