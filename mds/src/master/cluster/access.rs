//! The master's check of requests against the rights of their senders. [`wire::rights::rules`] has the rules.
//!
//! A file outside a node's subtree is refused with the same words as one that was deleted, and likewise a chunk and a
//! session: guessing ids tells a node nothing.

#[cfg(test)]
mod tests;

use crate::master::clients::sessions::Sessions;
use crate::master::servers::registry::CsRegistry;
use crate::server::{Context, Requester, Waiter};
use crate::state::{ChunkView, Command, KEYLESS, Op, Refusal, RightsOp, ServerId, State, TenantOp, queries};
use wire::cs_api::{CsReply, MAX_PERMITS, Permit};
use wire::mds_api::{LeaseMode, MdsReply, MdsRequest, RightsChange, RightsInfo, RightsList, RightsRequest};
use wire::rights::{Rights, Roles, Subtree};
use wire::token::TokenId;
use wire::{ChunkId, ClientId, CsId, FileId, LeaseId, NodeId, Status};

/// Who has sent a request.
#[derive(Clone, Copy, Debug)]
pub enum Sender {
    /// The cluster has no password.
    Anybody,
    /// A host that has proved the password, or this token. It can only have sent AddNode.
    Newcomer(Option<TokenId>),
    Node(Caller),
    /// The connection has ended while the request waited, so its rights are not known.
    Gone,
}

#[derive(Clone, Copy, Debug)]
pub struct Caller {
    pub node: NodeId,
    pub rights: Rights,
}

fn refuse<T>(status: Status, detail: String) -> Result<T, Refusal> {
    Err(Refusal { status, detail })
}

impl Sender {
    /// Refuses a request, or makes it mean the sender's subtree. A request that has waited is checked again.
    pub fn admit(self, state: &State, request: &mut MdsRequest) -> Result<(), Refusal> {
        match self {
            Sender::Anybody | Sender::Newcomer(_) => Ok(()),
            Sender::Node(caller) => caller.admit(state, request),
            Sender::Gone => refuse(Status::Denied, "the connection has ended".into()),
        }
    }

    /// Refuses a chunk server of another node. An administrator's node may run any: disks move between hosts.
    pub fn may_run(self, state: &State, cs: CsId) -> Result<(), Refusal> {
        match self {
            Sender::Anybody => Ok(()),
            Sender::Node(Caller { node, rights }) => {
                // A recovered state does not know the nodes of the servers that joined after its copy was made.
                let is_added = || state.recovery().is_some_and(|recovery| recovery.added.contains(&cs));
                if rights.is_admin()
                    || state
                        .cluster()
                        .rights()
                        .node_of_server(ServerId::Cs(cs))
                        .map_or_else(is_added, |at| at == node)
                {
                    return Ok(());
                }
                let remedy =
                    format!("if it has moved there, run 'set-role {node} --role {} --cs {cs}'", rights.roles);
                refuse(Status::Denied, format!("CS#{cs} does not belong to node {node}: {remedy}"))
            }
            Sender::Newcomer(_) | Sender::Gone => refuse(Status::Denied, "the connection has ended".into()),
        }
    }

    /// The command with the sender in it, if it creates a session, a chunk server or a node, and the cluster records that.
    /// Or the tenant's form of it.
    pub fn attribute(self, command: &Command) -> Option<Command> {
        let &Command::Client { client, request, time_ms, ref op } = command else { return None };
        if let Some(op) = self.is_tenant().then(|| TenantOp::of(op)).flatten() {
            return Some(Command::Client { client, request, time_ms, op: Op::Tenant(Box::new(op)) });
        }
        let op = match (self, op) {
            (Sender::Node(Caller { node, .. }), Op::OpenSession { host, mount_point, nonce }) => {
                RightsOp::OpenSession {
                    node,
                    host: host.clone(),
                    mount_point: mount_point.clone(),
                    nonce: *nonce,
                }
            }
            (Sender::Node(Caller { node, .. }), Op::NewCs { nonce, host }) => {
                RightsOp::NewCs { node, nonce: *nonce, host: host.clone() }
            }
            (Sender::Newcomer(token), Op::AddNode(new)) => RightsOp::AddNode { new: (**new).clone(), token },
            _ => return None,
        };
        Some(Command::Client { client, request, time_ms, op: Op::Rights(Box::new(op)) })
    }

    /// Whether it is confined to a directory.
    pub fn is_tenant(self) -> bool {
        self.subtree().is_some()
    }

    pub fn is_admin(self) -> bool {
        matches!(self, Sender::Anybody) || matches!(self, Sender::Node(caller) if caller.rights.is_admin())
    }

    pub fn is_read_only(self) -> bool {
        matches!(self, Sender::Node(caller) if caller.rights.read_only)
    }

    pub fn sees(self, state: &State, file: FileId) -> bool {
        match self {
            Sender::Node(caller) => caller.sees(state, file),
            _ => self.is_admin() && state.attr(file).is_ok(),
        }
    }

    pub fn subtree(self) -> Option<Subtree> {
        let Sender::Node(caller) = self else { return None };
        Subtree::at(caller.rights.root)
    }

    /// The reply as a node with a subtree gets it; `None` for other senders, which get it as it is.
    pub fn confine(self, reply: &MdsReply) -> Option<MdsReply> {
        let subtree = self.subtree()?;
        let mut reply = reply.clone();
        subtree.translate_reply(&mut reply);
        // Only the space that it may still fill concerns it.
        if let MdsReply::Fs(fs) = &mut reply {
            (fs.total_bytes, fs.used_bytes, fs.files, fs.chunks) = (fs.free_bytes, 0, 0, 0);
        }
        // The state names the file by its path from the cluster's root.
        if let MdsReply::Failed { status: Status::NotDirectory, detail, .. } = &mut reply
            && detail.starts_with('/')
        {
            *detail = "the file is not a directory".into();
        }
        Some(reply)
    }
}

impl Caller {
    fn admit(&self, state: &State, request: &mut MdsRequest) -> Result<(), Refusal> {
        let Caller { node, rights } = *self;
        if rights.is_admin() {
            return self.keeps_itself_admin(request);
        }
        if let Some(subtree) = Subtree::at(rights.root) {
            subtree.translate_request(request);
        }
        let name = <&str>::from(&*request);
        let permission = request.permission();
        if !rights.has(permission.roles) {
            let needed = permission.roles.with(Roles::ADMIN).names().collect::<Vec<_>>().join("' or '");
            let has = rights.roles;
            let why =
                format!("permission denied: node {node} has the role '{has}', and '{name}' needs '{needed}'");
            return refuse(Status::Denied, why);
        }
        // The state would take it for an administrator, and never revoke its leases.
        if permission.roles == Roles::CLIENT && state.cluster().nodes().has_forgotten(node) {
            let why = format!(
                "permission denied: node {node} is newer than the recovered metadata: run 'auth-node' on its host, and mount again"
            );
            return refuse(Status::Denied, why);
        }
        if permission.writes && rights.read_only {
            return refuse(Status::ReadOnly, format!("permission denied: node {node} is read-only"));
        }
        // What no longer exists is passed on: the state refuses it, or has the answer to a repeated request.
        let is_own = |client: &_| {
            state.cluster().rights().node_of_session(*client) == Some(node)
                || state.leases().session_is_over(*client)
        };
        if let Some(client) = permission.session.filter(|client| !is_own(client)) {
            return refuse(Status::StaleHandle, format!("session {client} has ended"));
        }
        if let Some(file) = permission
            .files
            .iter()
            .find(|file| !self.sees(state, ***file) && !state.namespace().was_deleted(***file))
        {
            return refuse(Status::NotFound, format!("file {file} no longer exists"));
        }
        if let Some(chunk) = permission.chunk.filter(|chunk| !self.sees_chunk(state, *chunk)) {
            return refuse(Status::UnknownChunk, format!("chunk {chunk} does not exist (any more)"));
        }
        drop(permission);
        if Subtree::at(rights.root).is_some() {
            crate::master::files::tenants::check(request, state)?;
        }
        match request {
            MdsRequest::Release { leases, .. } if rights.read_only => {
                leases.iter_mut().for_each(|lease| (lease.size_bytes, lease.mtime_ns) = (None, None));
            }
            MdsRequest::EndAway { file } => return self.may_end_holders(state, *file),
            _ => {}
        }
        Ok(())
    }

    /// So that the cluster keeps an administrator.
    fn keeps_itself_admin(&self, request: &MdsRequest) -> Result<(), Refusal> {
        if let MdsRequest::Rights(request) = request
            && let RightsRequest::Change(RightsChange::SetNode { node, rights, .. }) = **request
            && node == self.node
            && !rights.is_admin()
        {
            return refuse(
                Status::InvalidArgument,
                format!("node {node} is this node: run the command on another node"),
            );
        }
        Ok(())
    }

    /// A session ends with all its files, so only that of a node which reaches no further than the caller may be ended.
    fn may_end_holders(&self, state: &State, file: FileId) -> Result<(), Refusal> {
        let is_peer = |node: NodeId| {
            let theirs = state.cluster().rights().rights_of(node);
            node == self.node || !theirs.is_admin() && self.sees(state, theirs.root)
        };
        match state
            .namespace()
            .leases_of_file(file)
            .iter()
            .find(|l| !state.cluster().rights().node_of_session(l.client).is_some_and(is_peer))
        {
            Some(lease) => refuse(Status::FileBusy, format!("client {} has the file open", lease.client)),
            None => Ok(()),
        }
    }

    fn sees(&self, state: &State, file: FileId) -> bool {
        queries::is_visible(state, file, self.node, self.rights.root)
    }

    fn sees_chunk(&self, state: &State, chunk: ChunkId) -> bool {
        state.chunks().each_file_of(chunk).any(|file| self.sees(state, file))
    }
}

/// Tells a shard what a confined client may do with those of the chunks that it sees.
pub fn reply_permits(
    requester: Requester,
    client: Caller,
    chunks: &[ChunkId],
    registry: &CsRegistry,
    cx: &mut Context<'_>,
) {
    let state = cx.state;
    let seen = chunks.iter().take(MAX_PERMITS).filter(|chunk| client.sees_chunk(state, **chunk));
    let views: Vec<ChunkView> = seen.filter_map(|chunk| state.chunk(*chunk)).collect();
    // A primary would report the replicas that have not found this new master yet. The shard asks again.
    let lacks_address =
        |view: &ChunkView| view.in_sync().any(|cs| registry.addr_for(cs, view.chunk).is_none());
    if registry.phase(cx).awaits_servers() && views.iter().any(lacks_address) {
        return cx.refuse(requester, Status::Busy, "chunk servers are still registering".into());
    }
    let permit = |view: ChunkView| {
        let mut leases = queries::valid_leases(state, view.file, client.node);
        let lease = leases.find(|lease| lease.mode == LeaseMode::Write).map_or(LeaseId(0), |lease| lease.id);
        let write_lease = (!client.rights.read_only && !view.is_shared).then_some(lease);
        let grant = view.to_grant(&|cs, chunk| registry.addr_of(cs, chunk));
        Permit { chunk: view.chunk, epoch: view.epoch, grant, write_lease }
    };
    cx.reply_cs(requester, &CsReply::Permits { permits: views.into_iter().map(permit).collect() });
}

/// The answer to a [`RightsRequest`] that changes nothing.
pub fn list(requester: Requester, request: &RightsRequest, cx: &Context<'_>) -> MdsReply {
    let state = cx.state;
    if *request == RightsRequest::Tokens {
        return MdsReply::Tokens(queries::token_details(state));
    }
    let mut list = RightsList { nodes: Vec::new(), tokens: Vec::new(), password: None, mds: cx.mds_addrs() };
    if *request == RightsRequest::List {
        (list.nodes, list.tokens) =
            (queries::describe_nodes(state), queries::describe_tokens(state, cx.wall_ms()));
        list.password = Some(queries::describe_rights(state, state.cluster().rights().password_rights()));
    } else if let Sender::Node(Caller { node, rights }) = cx.net.sender(requester.conn) {
        list.nodes.push((node, queries::describe_rights(state, rights)));
    }
    MdsReply::Rights(Box::new(list))
}

/// Gives a connection the rights of a token. The refusal does not say what is wrong with it, as its sender may be anybody.
pub fn use_token(requester: Requester, id: TokenId, proof: [u8; 32], cx: &mut Context<'_>) -> MdsReply {
    let found = queries::rights_by_proof(cx.state, id, proof, cx.wall_ms());
    let (Some(rights), Sender::Node(Caller { node, .. })) = (found, cx.net.sender(requester.conn)) else {
        let detail = "the token is unknown, revoked, expired or not for the HTTP API (make-token --api), or its directory was removed".into();
        return Refusal { status: Status::WrongPassword, detail }.into();
    };
    cx.net.use_token(requester.conn, id, rights);
    let nodes = vec![(node, RightsInfo { rights, path: None })];
    MdsReply::Rights(Box::new(RightsList { nodes, tokens: Vec::new(), password: None, mds: cx.mds_addrs() }))
}

/// Records the nodes of servers that have moved or were made without one, and of sessions that were opened without one.
/// Such a node can then lose other rights, and keep what it runs.
pub fn note_owners(registry: &CsRegistry, sessions: &Sessions, cx: &mut Context<'_>) {
    let state = cx.state;
    if state.cluster().nodes().password().is_none() {
        return;
    }
    let node_at = |conn| cx.net.member_of(conn).map(|member| member.node);
    // One shard speaks for its server, so that a copy of it on another node can't make the record alternate.
    let first_shard = |conn| registry.shard_at(conn).filter(|(_, shard)| shard.0 == 0);
    let cs = registry.conns().filter_map(|conn| Some((ServerId::Cs(first_shard(conn)?.0), node_at(conn)?)));
    let mds = cx.net.mds_nodes().filter_map(|(mds, node)| Some((ServerId::Mds(mds), node?)));
    let is_change = |&(server, node): &(ServerId, NodeId)| {
        let known = state.cluster().rights().node_of_server(server);
        node != KEYLESS
            && state.cluster().has_server(server)
            && known.is_none_or(|known| known != node && state.cluster().rights().rights_of(node).is_admin())
    };
    let servers: Vec<_> = cs.chain(mds).filter(is_change).collect();
    let found = |client| Some((client, node_at(sessions.conn_of(client)?)?));
    let sessions: Vec<_> = queries::sessions_without_node(state).filter_map(found).collect();
    if !servers.is_empty() || !sessions.is_empty() {
        let op = Op::Rights(Box::new(RightsOp::Owners { servers, sessions }));
        let command = Command::Client { client: ClientId(0), request: 0, time_ms: cx.wall_ms(), op };
        let _ = cx.propose(&command, Waiter::Nobody); // The next call proposes it again.
    }
}
