//! A blocking connection to the master metadata server, and to any shard of a chunk server.

use crate::{ConnectError, Error, NoMaster, Result};
use client::ClientConfig;
use mds::control::MdsPeer;
use shards::blocking::BlockingConn;
use std::collections::{BTreeSet, HashMap};
use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use wire::ask::{self, Request};
use wire::auth::{Credentials, Member};
use wire::hello::{Agreed, Initiator, Peer, Rules, Step};
use wire::master_route::RelayToMaster;
use wire::mds_api::{
    AuditCaller, ChunkMap, Event, ExplainTarget, Explanation, FileAttr, MdsReply, MdsRequest, Release,
    mds_to_try,
};
use wire::rights::{Rights, Roles};
use wire::token::Token;
use wire::{ChunkId, ClusterInfo, Frame, Head, Kind, NodeId, Status, decode, encode};

const CONNECT: Duration = Duration::from_secs(2);
const ANSWER: Duration = Duration::from_secs(10);
/// How long to look for a master: an election takes about a second.
const TIMEOUT: Duration = Duration::from_secs(10);
/// So much longer for a request for which the master reads or changes all chunks of some servers.
const LONG_WORK: Duration = Duration::from_secs(600);
/// How long to wait for a file that another client has open, and how often to ask. A loaded host takes seconds to return
/// the lease of a closed file, or to finish its writes for a clone.
pub const BUSY_WAIT: Duration = Duration::from_secs(5);
pub const BUSY_PAUSE: Duration = Duration::from_millis(50);
/// For commands that poll.
const HASTY_ANSWER: Duration = Duration::from_secs(1);

/// A connection, who is at its other end (`None` without a password), and what that runs.
type Reached = (BlockingConn, Option<Member>, Agreed);

/// What the node at the other end must be allowed to run.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Server {
    Mds,
    Any,
}

pub fn connect_encrypted(to: SocketAddr, within: Duration) -> Result<BlockingConn, ConnectError> {
    BlockingConn::connect_encrypted(to, wire::framing, within).map_err(|e| match e.kind() {
        io::ErrorKind::ConnectionRefused => ConnectError::Io(e),
        _ => ConnectError::Tls(e),
    })
}

/// The next frame, decoded.
pub fn receive(conn: &mut BlockingConn, within: Duration) -> Result<Frame, ConnectError> {
    let raw = conn.receive(within).map_err(|e| match e.kind() {
        io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut => ConnectError::TimedOut { within },
        io::ErrorKind::UnexpectedEof => ConnectError::Closed,
        _ => ConnectError::Io(e),
    })?;
    Ok(Frame::decode(raw)?)
}

/// Connections to shards that are kept: a large cluster has thousands of shards.
const KEPT_SHARDS: usize = 16;
/// How long a connection is used: new keys of the cluster are only seen on a new one.
const KEEP_LINE: Duration = Duration::from_secs(10);

/// How long a follower relays before the direct path to the master is tried again.
const KEEP_RELAY: Duration = Duration::from_secs(30);

/// The follower through which this host reaches the master ([`wire::master_route`]).
#[derive(Clone, Copy)]
struct Relay {
    follower: SocketAddr,
    master: SocketAddr,
    since: Instant,
}

/// What is at the address of a metadata server.
pub enum Presence {
    /// It has taken the connection and not answered, as when it starts, is overloaded or changes its keys.
    Busy,
    Master,
    /// With the address of the master, if it knows one.
    Follower(Option<SocketAddr>),
    /// A server of this name that does not admit this node, and why.
    Refuses(String),
    Silent,
}

/// A connection to a metadata server.
struct Line {
    addr: SocketAddr,
    conn: BlockingConn,
    since: Instant,
    agreed: Agreed,
    /// The master knows from which host it comes.
    is_declared: bool,
    /// The master knows for whom the link acts.
    has_caller: bool,
}

pub struct MdsLink {
    cluster: String,
    credentials: Credentials,
    rules: Rules,
    known: Vec<SocketAddr>,
    master: Option<Line>,
    relay: Option<Relay>,
    cluster_info: ClusterInfo,
    /// The newest generation of the cluster's keys that a server has shown us.
    newest_generation: u32,
    shards: HashMap<SocketAddr, BlockingConn>,
    answer: Duration,
    timeout: Duration,
    seals: bool,
    /// A server has demanded TLS. Others may not know of the setting yet, and would accept a plain connection.
    encrypts: AtomicBool,
    /// The [`MdsRequest::UseToken`] with which every connection to a master begins.
    token: Option<MdsRequest>,
    /// The directory of settings whose mds.list this link keeps current.
    etc: Option<PathBuf>,
    /// For the audit log. `None`: the user of this process.
    caller: Option<AuditCaller>,
}

impl MdsLink {
    /// `known` may be any of the cluster's metadata servers.
    pub fn new(cluster: &str, credentials: Credentials, known: &[SocketAddr]) -> MdsLink {
        MdsLink {
            cluster: cluster.into(),
            credentials,
            rules: Rules::default(),
            known: known.to_vec(),
            master: None,
            relay: None,
            cluster_info: ClusterInfo::default(),
            newest_generation: 0,
            shards: HashMap::new(),
            answer: ANSWER,
            timeout: TIMEOUT,
            seals: false,
            encrypts: AtomicBool::new(false),
            token: None,
            etc: None,
            caller: None,
        }
    }

    /// Talks to no server on these nodes.
    pub fn without(self, taken_out: BTreeSet<NodeId>) -> MdsLink {
        MdsLink { rules: Rules { taken_out, ..Rules::default() }, ..self }
    }

    pub(crate) fn with_mds_list(self, etc: &Path) -> MdsLink {
        MdsLink { etc: Some(etc.into()), ..self }
    }

    /// The audit log names this caller in place of the user of this process.
    pub fn acting_for(self, caller: AuditCaller) -> MdsLink {
        MdsLink { caller: Some(caller), ..self }
    }

    /// Always uses TLS, to send secrets.
    pub fn sealed(self) -> MdsLink {
        MdsLink { seals: true, ..self }
    }

    /// Asks every server once and waits for none of them long.
    pub fn hasty(self) -> MdsLink {
        MdsLink { answer: HASTY_ANSWER, timeout: Duration::ZERO, ..self }
    }

    /// Looks for a master for so long before a request fails.
    pub fn waiting(self, timeout: Duration) -> MdsLink {
        MdsLink { timeout, ..self }
    }

    /// Another link to the same cluster, for another thread.
    pub fn another(&self) -> MdsLink {
        let taken_out = self.rules.taken_out.clone();
        let link = MdsLink::new(&self.cluster, self.credentials.clone(), &self.known).without(taken_out);
        MdsLink {
            token: self.token.clone(),
            encrypts: self.encrypts.load(Ordering::Relaxed).into(),
            etc: self.etc.clone(),
            relay: self.relay,
            caller: self.caller.clone(),
            ..link
        }
    }

    /// A link whose requests the master judges by the rights of a token, and those rights. It knows all metadata servers, the
    /// master first.
    pub fn for_token(mut self, token: &Token) -> Result<(MdsLink, Rights)> {
        let request = ask::UseToken { id: token.id, proof: token.digest().proof() };
        (self.token, self.master) = (Some(request.clone().into_message()), None);
        let list = self.ask(request)?;
        let [(_, granted)] = &list.nodes[..] else {
            return Err(Error::IncompleteReply { what: "the token's rights" });
        };
        let master: Vec<SocketAddr> = self.master.iter().map(|line| line.addr).collect();
        self.known = mds_to_try(&master, &list.mds);
        Ok((self, granted.rights))
    }

    /// For a client that `stat` shows as `program`. It has this node's rights, not those of the link's token.
    pub fn client_config(&self, program: &str) -> ClientConfig {
        let config = ClientConfig::new(&self.cluster, self.credentials.clone(), self.known.clone());
        ClientConfig {
            host: shards::host::host_name(),
            mount_point: program.into(),
            busy_wait: BUSY_WAIT,
            ..config
        }
    }

    /// The metadata servers that are tried.
    pub fn known(&self) -> &[SocketAddr] {
        &self.known
    }

    pub fn know(&mut self, servers: Vec<SocketAddr>) {
        self.known = servers;
    }

    /// The cluster's level and identity, as of the last request that a master has carried out.
    pub fn cluster_info(&self) -> ClusterInfo {
        self.cluster_info
    }
    /// Whether a master has answered the last request, if only with a refusal.
    pub fn has_master(&self) -> bool {
        self.master.is_some()
    }

    /// `None` in a cluster without a password.
    pub fn node(&self) -> Option<NodeId> {
        self.credentials.node_id()
    }

    /// Stores this node's current certificate, from the master that answered last.
    pub fn fetch_certificate(&mut self) {
        if let Some(master) = self.master.as_ref().map(|line| line.addr) {
            self.renew(master);
        }
    }

    /// What the metadata server or shard at this address runs; `None` if it can't be reached.
    pub fn release_at(&self, addr: SocketAddr) -> Option<Release> {
        self.connect(addr, Server::Any).ok().map(|(_, _, agreed)| agreed.release)
    }

    /// Asks one server, once. One that answers also tells [`MdsLink::cluster_info`].
    pub fn presence_at(&mut self, addr: SocketAddr) -> Presence {
        let answer = self.ask_one(addr, &MdsRequest::GetConfig);
        if let (Ok(_), Some(line)) = (&answer, &self.master) {
            self.cluster_info = line.agreed.cluster_info;
        }
        match answer {
            Ok(MdsReply::Failed { status: Status::NotMaster, master, .. }) => Presence::Follower(master),
            Ok(_) => Presence::Master,
            Err(ConnectError::Refused { status, reason }) if status != Status::WrongCluster => {
                Presence::Refuses(reason)
            }
            Err(ConnectError::Closed | ConnectError::Send(_) | ConnectError::TimedOut { .. }) => {
                Presence::Busy
            }
            Err(_) => Presence::Silent,
        }
    }

    /// Closes the connection until the next question.
    pub fn hang_up(&mut self) {
        self.master = None;
    }

    /// Connects and authenticates, through a follower if that is the way to this server.
    fn connect(&self, to: SocketAddr, server: Server) -> Result<Reached, ConnectError> {
        let Some(relay) = self.relay.filter(|relay| relay.master == to) else {
            return self.connect_directly(to, server);
        };
        let (mut conn, ..) = self.connect_directly(relay.follower, Server::Mds)?;
        conn.send(&RelayToMaster { master: to }.frame().into_raw()).map_err(ConnectError::Send)?;
        // A follower that does not relay closes the connection.
        while receive(&mut conn, CONNECT)?.head.kind != Kind::Relayed {}
        self.authenticate(conn, Server::Mds)
    }

    /// Encrypted if this link sends secrets there, or if the cluster requires it.
    fn connect_directly(&self, to: SocketAddr, server: Server) -> Result<Reached, ConnectError> {
        if !self.encrypts.load(Ordering::Relaxed) && (!self.seals || server == Server::Any) {
            let plain = BlockingConn::connect(to, wire::framing, CONNECT).map_err(ConnectError::Io)?;
            match self.authenticate(plain, server) {
                Err(ConnectError::Refused { status: Status::NotEncrypted, .. }) => {
                    self.encrypts.store(true, Ordering::Relaxed)
                }
                outcome => return outcome,
            }
        }
        self.authenticate(connect_encrypted(to, CONNECT)?, server)
    }

    fn authenticate(&self, mut conn: BlockingConn, server: Server) -> Result<Reached, ConnectError> {
        let random = shards::host::random_bytes();
        let (mut greeting, hello) =
            Initiator::new(self.credentials.clone(), &self.cluster, Peer::Tool, random);
        if server == Server::Mds {
            greeting = greeting.expecting_mds();
        }
        conn.send(&hello.encode()).map_err(ConnectError::Send)?;
        loop {
            let frame = receive(&mut conn, CONNECT)?;
            let step = greeting.on_frame(&frame, conn.channel());
            match step
                .map_err(|failed| ConnectError::Refused { status: failed.status, reason: failed.reason })?
            {
                Step::Send(proof) => conn.send(&proof.encode()).map_err(ConnectError::Send)?,
                Step::Finished { member, .. } => {
                    self.rules
                        .admit(member.as_ref())
                        .map_err(|refused| ConnectError::Untrusted { reason: refused.reason })?;
                    return Ok((
                        conn,
                        member,
                        greeting.agreed().expect("the handshake has finished").clone(),
                    ));
                }
            }
        }
    }

    /// The metadata servers of the cluster.
    pub fn members(&mut self) -> Result<Vec<MdsPeer>> {
        let stat = self.ask(ask::GetClusterStat)?;
        stat.mds
            .iter()
            .map(|m| MdsPeer::at(m.mds, m.addr).map_err(|reason| Error::MemberAddress { mds: m.mds, reason }))
            .collect()
    }

    /// The file or directory at a path inside the cluster.
    pub fn resolve(&mut self, path: &str) -> Result<FileAttr> {
        let asked = self.ask(ask::Resolve { path: path.into() });
        let with_path = |error| match std::fs::symlink_metadata(path) {
            Ok(_) => Error::HostPath { path: path.into(), source: Box::new(error) },
            Err(_) => Error::At { path: path.into(), source: Box::new(error) },
        };
        asked.map_err(with_path)
    }

    /// The master's account of a file, a chunk or a chunk server.
    pub fn explain(&mut self, target: ExplainTarget) -> Result<Explanation> {
        self.ask(ask::Explain { target })
    }

    /// All chunks of the cluster, page by page.
    pub fn all_chunks(&mut self) -> Result<Vec<ChunkMap>> {
        let (mut all, mut after) = (Vec::new(), ChunkId(0));
        loop {
            let chunks = self.ask(ask::ListChunks { after, limit: 1000 })?;
            let Some(last) = chunks.last() else { return Ok(all) };
            after = last.chunk;
            all.extend(chunks);
        }
    }

    /// The current map of a chunk; `None` if it was deleted.
    pub fn chunk_map(&mut self, chunk: ChunkId) -> Result<Option<ChunkMap>> {
        let chunks = self.ask(ask::ListChunks { after: ChunkId(chunk.0 - 1), limit: 1 })?;
        Ok(chunks.into_iter().find(|map| map.chunk == chunk))
    }

    /// Some of the events behind number `after`, the oldest first, and the number of the last one there is.
    pub fn events_after(&mut self, after: u64) -> Result<(Vec<Event>, u64)> {
        self.ask(ask::Events { after, limit: 1000 })
    }

    /// Asks the master; follows redirections and waits out an election.
    pub fn ask<R: Request>(&mut self, request: R) -> Result<R::Reply> {
        Ok(R::reply(self.ask_message(&request.into_message())?)?)
    }

    /// The same for a message whose kind is not known in advance. The reply is never [`MdsReply::Failed`].
    pub fn ask_message(&mut self, request: &MdsRequest) -> Result<MdsReply> {
        let mut deadline = Instant::now() + self.timeout;
        let is_long = matches!(
            request,
            MdsRequest::RemoveCs { .. }
                | MdsRequest::MayRemoveCs { .. }
                | MdsRequest::DrainsFit { .. }
                | MdsRequest::Maintenance(_)
                | MdsRequest::Hosts(_)
        );
        let is_long = is_long && self.timeout > Duration::ZERO;
        let long_until = Instant::now() + if is_long { LONG_WORK } else { Duration::ZERO };
        let free_until = Instant::now() + BUSY_WAIT;
        // All tries have the same number, by which a master knows what an earlier one has done.
        let number = request_number();
        self.relay.take_if(|relay| relay.since.elapsed() > KEEP_RELAY);
        loop {
            let mut tried = Vec::new();
            // Followers that could relay to the master that they have named, and servers that this host can't reach.
            let mut relays: Vec<Relay> = Vec::new();
            let mut unreached = Vec::new();
            let mut candidates: Vec<SocketAddr> =
                self.master.iter().map(|line| line.addr).chain(self.known.clone()).collect();
            let mut at = 0;
            while at < candidates.len() && at < 12 {
                let addr = candidates[at];
                at += 1;
                let next = at;
                let asked_at = Instant::now();
                match self.ask_numbered(addr, request, number) {
                    // The master goes on where it was when the request is repeated at once.
                    Err(_) if asked_at.elapsed() >= self.answer && Instant::now() < long_until => {
                        deadline = Instant::now() + self.timeout;
                        at -= 1;
                    }
                    Ok(MdsReply::Failed {
                        status: status @ (Status::NotMaster | Status::NotReady),
                        detail,
                        master,
                    }) => {
                        tried.push((addr, ConnectError::Refused { status, reason: detail }));
                        // The time that a master has worked on it is not that of the search for the next one.
                        if Instant::now() < long_until {
                            deadline += asked_at.elapsed();
                        }
                        if let Some(master) = master {
                            relays.push(Relay { follower: addr, master, since: Instant::now() });
                        }
                        if let Some(master) =
                            master.filter(|m| !candidates[at..].contains(m) && !unreached.contains(m))
                        {
                            candidates.insert(at, master);
                        }
                    }
                    // A client that has just closed the file returns its lease a moment later.
                    Ok(MdsReply::Failed { status: Status::FileBusy, .. }) if Instant::now() < free_until => {
                        std::thread::sleep(BUSY_PAUSE);
                        at -= 1;
                    }
                    Ok(MdsReply::Failed { status, detail, .. }) => {
                        return Err(Error::Refused { status, detail });
                    }
                    Ok(reply) => {
                        self.cluster_info =
                            self.master.as_ref().expect("it has answered").agreed.cluster_info;
                        if self.credentials.generation() < self.newest_generation {
                            self.renew(addr);
                        }
                        self.update_mds_list(&reply);
                        return Ok(reply);
                    }
                    Err(error)
                        if error.status() == Some(Status::WrongPassword) && self.credentials.reload() =>
                    {
                        at -= 1; // Once more, with the newer certificate.
                    }
                    Err(error) => {
                        unreached.extend(error.status().is_none().then_some(addr));
                        // The failure of a relay says nothing new about the master.
                        let is_relayed = self.relay.is_some_and(|relay| relay.master == addr);
                        if !is_relayed || error.status().is_some() || tried.iter().all(|(of, _)| *of != addr)
                        {
                            tried.push((addr, error));
                        }
                    }
                }
                self.master = None;
                // A server that is asked once more keeps its way.
                if at == next {
                    self.relay.take_if(|relay| relay.master == addr);
                    if let Some(found) = relays.iter().position(|relay| unreached.contains(&relay.master)) {
                        let relay = relays.remove(found);
                        candidates.insert(at, relay.master);
                        self.relay = Some(relay);
                    }
                }
            }
            let search = NoMaster { cluster: self.cluster.clone(), tried };
            if search.is_permanent() || Instant::now() > deadline {
                return Err(search.into());
            }
            std::thread::sleep(Duration::from_millis(100));
        }
    }

    /// On a host without services only commands can keep the file current.
    fn update_mds_list(&self, reply: &MdsReply) {
        let Some(etc) = &self.etc else { return };
        let members = match reply {
            MdsReply::Stat(stat) => stat.mds.iter().map(|mds| mds.addr).collect(),
            MdsReply::Rights(list) => list.mds.clone(),
            _ => return,
        };
        // A user who can't write there may still run commands.
        let _ = discovery::mds_list::store(etc, &self.cluster, &members);
    }

    /// Fetches this node's certificate by newer keys, and uses it. On a host without services nobody else does that.
    fn renew(&mut self, master: SocketAddr) {
        let Ok(MdsReply::Admitted(certificate)) = self.ask_one(master, &MdsRequest::Renew) else { return };
        match self.credentials.renew(&certificate) {
            Ok(true) => {
                // A new connection shows the certificate, and the master answers when it has recorded that.
                self.master = None;
                self.ask_one(master, &MdsRequest::Renew).ok();
            }
            Ok(false) => {}
            Err(why) => eprintln!(
                "pstorage: this node's certificate is not renewed: {}",
                shards::output::one_line(&why)
            ),
        }
    }

    fn ask_one(&mut self, addr: SocketAddr, request: &MdsRequest) -> Result<MdsReply, ConnectError> {
        self.ask_numbered(addr, request, request_number())
    }

    fn ask_numbered(
        &mut self,
        addr: SocketAddr,
        request: &MdsRequest,
        number: u64,
    ) -> Result<MdsReply, ConnectError> {
        let kept = self.master.take().filter(|line| line.addr == addr && line.since.elapsed() < KEEP_LINE);
        let mut line = match kept {
            Some(line) => line,
            None => {
                let (conn, member, agreed) = self.connect(addr, Server::Mds)?;
                self.newest_generation = member.map_or(0, |m| m.generation).max(self.newest_generation);
                let mut line =
                    Line { addr, conn, since: Instant::now(), agreed, is_declared: false, has_caller: false };
                if let Some(token) = self.token.clone().filter(|token| token != request) {
                    match self.exchange(&mut line, &token, request_number())? {
                        MdsReply::Rights(_) => {}
                        // The connection is dropped, because it still has this node's rights.
                        refused => return Ok(refused),
                    }
                }
                line
            }
        };
        if let Some(refusal) = request.refusal_by(line.agreed.version) {
            // The refusal counts only if this server is the master, which any request of its own protocol shows.
            self.master = Some(line);
            let probed = self.ask_one(addr, &MdsRequest::GetConfig)?;
            return Ok(if matches!(probed, MdsReply::Failed { .. }) { probed } else { refusal });
        }
        // A command has no session, by which the master would know that its host is fenced.
        if !line.is_declared && request.clone().permission().writes {
            let declare = ask::DeclareHost { host: shards::host::host_name() }.into_message();
            match self.exchange(&mut line, &declare, request_number())? {
                MdsReply::Done => line.is_declared = true,
                refused => return Ok(refused),
            }
        }
        if !line.has_caller && may_change(request) {
            let caller = self.caller.get_or_insert_with(AuditCaller::of_process).clone();
            // If it is refused, so is the request, which gets the better explanation.
            let reply =
                self.exchange(&mut line, &ask::DeclareCaller { caller }.into_message(), request_number())?;
            line.has_caller = reply == MdsReply::Done;
        }
        let reply = self.exchange(&mut line, request, number)?;
        self.master = Some(line);
        Ok(reply)
    }

    fn exchange(&self, line: &mut Line, request: &MdsRequest, number: u64) -> Result<MdsReply, ConnectError> {
        let head = Head::new(Kind::MdsRequest, number);
        line.conn
            .send(&Frame::new(head, &encode!(request), shards::Buf::empty()).encode())
            .map_err(ConnectError::Send)?;
        loop {
            let frame = receive(&mut line.conn, self.answer)?;
            match frame.head.kind {
                Kind::MdsReply if frame.head.request == head.request => {
                    return decode!(MdsReply, &frame.meta).map_err(ConnectError::Message);
                }
                Kind::ClusterInfo => {
                    line.agreed.cluster_info =
                        decode!(ClusterInfo, &frame.meta).map_err(ConnectError::Message)?
                }
                Kind::Ping => {
                    let pong = Frame::bare(frame.head.reply(Kind::Pong, Status::Ok));
                    line.conn.send(&pong.encode()).map_err(ConnectError::Send)?;
                }
                _ => {}
            }
        }
    }

    /// The clock of the master that has answered last, in milliseconds since 1970.
    pub fn master_time_ms(&mut self) -> Result<u64> {
        let master = self.master.as_ref().map(|line| line.addr).ok_or(Error::NotConnected)?;
        let answer = self.ask_shard(master, &Frame::bare(Head::new(Kind::Identify, 1)))?;
        wire::decode!(wire::identity::Identity, &answer.meta)
            .map(|identity| identity.time_ms)
            .map_err(|why| Error::Server { addr: master, source: ConnectError::Message(why) })
    }

    /// Asks a shard of a chunk server. The connection is kept for the next question.
    pub fn ask_shard(&mut self, addr: SocketAddr, frame: &Frame) -> Result<Frame> {
        let at = |source| Error::Server { addr, source };
        let mut conn = match self.shards.remove(&addr) {
            Some(conn) => conn,
            None => {
                if self.shards.len() == KEPT_SHARDS {
                    self.shards.clear();
                }
                self.connect(addr, Server::Any).map_err(at)?.0
            }
        };
        conn.send(&frame.encode()).map_err(|e| at(ConnectError::Send(e)))?;
        let answer = receive(&mut conn, self.answer).map_err(at)?;
        self.shards.insert(addr, conn);
        Ok(answer)
    }
}

/// False for the reads that programs repeat all the time. They spare the message that names the user.
fn may_change(request: &MdsRequest) -> bool {
    if matches!(request, MdsRequest::Events { .. } | MdsRequest::UseToken { .. } | MdsRequest::Renew) {
        return false;
    }
    let mut request = request.clone();
    let permission = request.permission();
    permission.writes || ![Roles::CLIENT, Roles::SERVER].contains(&permission.roles)
}

fn request_number() -> u64 {
    u64::from_le_bytes(shards::host::random_bytes()) | wire::mds_api::UNIQUE_REQUEST
}
