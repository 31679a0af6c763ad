//! What a server passes to its master for one call: the state to read, raft to propose to, the network to answer on.

use super::authors;
use super::batch::{self, Due};
use super::clocks::Clocks;
use super::members;
use super::pace::Pace;
use super::proposals::{Proposals, Waiter};
use super::times::Times;
use crate::archive::LogHashes;
use crate::net::Net;
use crate::node::MdsConfig;
use crate::raft::consensus::Consensus;
use crate::state::{Author, Command, Internal, Op, Refusal, State, may_be_recorded};
use shards::{Buf, ConnId, Io, Timestamp};
use std::collections::BTreeSet;
use std::net::SocketAddr;
use wire::cs_api::{CsCommand, CsReply};
use wire::frame::MAX_META_BYTES;
use wire::mds_api::{AuditCaller, MdsLoad, MdsReply, Severity};
use wire::{ClientId, FileId, Frame, Head, Kind, MdsId, Status};

/// Where the answer to a request goes.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Requester {
    pub conn: ConnId,
    pub head: Head,
}

pub struct Context<'a> {
    pub me: MdsId,
    pub config: &'a MdsConfig,
    pub state: &'a State,
    pub hashes: &'a LogHashes,
    /// Metadata servers that were removed from the cluster.
    pub removed: &'a BTreeSet<MdsId>,
    /// What this server uses.
    pub load: MdsLoad,
    pub pace: Pace,
    pub clocks: &'a Clocks,
    pub consensus: &'a mut Consensus,
    pub proposals: &'a mut Proposals,
    pub net: &'a mut Net,
    pub times: &'a mut Times,
    pub io: &'a mut dyn Io,
}

impl Context<'_> {
    pub fn now(&self) -> Timestamp {
        self.io.now()
    }

    pub fn wall_ms(&self) -> u64 {
        self.io.wall_ms()
    }

    /// The time that has surely passed, unless the clocks of most hosts are wrong.
    pub fn earliest_ms(&self) -> u64 {
        self.clocks.span_ms(self.wall_ms(), self.now()).0
    }

    /// The latest time that it may be. A retention begins at this.
    pub fn latest_ms(&self) -> u64 {
        self.clocks.span_ms(self.wall_ms(), self.now()).1
    }

    /// Whether the cluster has run for as long as lies between these times, since the first.
    pub fn has_run(&self, since_ms: u64, until_ms: u64) -> bool {
        let logged = self.state.cluster().running_time();
        self.clocks.run_since_ms(since_ms, logged, self.wall_ms(), self.now())
            >= until_ms.saturating_sub(since_ms)
    }

    /// Whether a retention is over, whichever clocks are wrong. Data is deleted by this.
    pub fn is_over(&self, since_ms: u64, until_ms: u64) -> bool {
        until_ms <= self.earliest_ms() && self.has_run(since_ms, until_ms)
    }

    pub fn log_running_time(&mut self) {
        let due = self.clocks.due_for_log(self.state.cluster().running_time(), self.wall_ms(), self.now());
        if let Some(moment) = due.filter(|_| self.state.level().has(wire::Feature::RunningTime)) {
            self.propose_own(Internal::Ran(moment));
        }
    }

    pub fn encrypts(&self) -> bool {
        crate::master::cluster::encryption::is_on(self.state, self.config)
    }

    /// Whether a metadata server has a vote, as far as this one knows.
    pub fn votes(&self, id: MdsId) -> bool {
        members::votes(self.consensus, id)
    }

    /// The address of a metadata server for clients.
    pub fn client_addr_of(&self, id: MdsId) -> Option<SocketAddr> {
        members::client_addr_of(id, self.state, self.config)
    }

    /// Addresses of all servers. Clients and chunk servers learn them from the master, as those they were started with
    /// may have been removed.
    pub fn mds_addrs(&self) -> Vec<SocketAddr> {
        self.state.cluster().mds_list().map(|(_, record)| record.addr).collect()
    }

    /// Whether the master hears from a server.
    pub fn hears(&self, id: MdsId) -> bool {
        let members = self.consensus.members();
        let heard = members.iter().any(|(member, p)| *member == id && p.recently_heard);
        id == self.me || heard && self.net.way_to(id).is_some()
    }

    /// Hands over to one of these servers, and to a witness only if no other can lead. False if none can.
    pub fn hand_over_to_any(&mut self, may_lead: impl Fn(MdsId) -> bool) -> bool {
        let cluster = self.state.cluster();
        self.consensus.hand_over(|id| may_lead(id) && !cluster.is_witness(id))
            || self.consensus.hand_over(may_lead)
    }

    /// Who has asked, for the audit log.
    pub fn author_of(&self, requester: Requester) -> Author {
        authors::author_of(requester.conn, self.net, self.state)
    }

    /// Keeps what a requester says of itself, for its later requests.
    pub fn declare(&mut self, requester: Requester, caller: &AuditCaller) {
        self.net.set_caller(requester.conn, authors::shortened(caller));
    }

    /// Makes the requester the author of a resize that the holder of the file's lease is about to ask for.
    pub fn expect_resize(&mut self, requester: Requester, file: FileId, size_bytes: u64) {
        let author = self.author_of(requester);
        self.proposals.resizes.note(file, size_bytes, author, self.io.now());
    }

    /// Proposes a command; `waiter` is answered when it is applied. Returns the waiter if raft refuses the proposal. A client
    /// that waits is the command's author in the audit log.
    pub fn propose(&mut self, command: &Command, waiter: Waiter) -> Result<(), Waiter> {
        let author = match waiter {
            Waiter::Client(requester) if may_be_recorded(command) => self
                .proposals
                .resizes
                .take(command, self.state, self.io.now())
                .or_else(|| Some(self.author_of(requester))),
            // A registration brings what `configure-cs` has changed.
            Waiter::Cs { requester, registration: Some(_) } => Some(self.author_of(requester)),
            _ => None,
        };
        self.propose_by(author.as_ref(), command, waiter)
    }

    /// As [`Context::propose`], for a step of a request that its author does not wait for.
    pub fn propose_by(
        &mut self,
        author: Option<&Author>,
        command: &Command,
        waiter: Waiter,
    ) -> Result<(), Waiter> {
        assert!(command.fits(self.state.level()), "{command:?} at feature level {}", self.state.level());
        if batch::takes(command, self.state) {
            self.proposals.open.add(command, waiter);
            if self.proposals.open.is_full() {
                self.propose_batch();
            }
            return Ok(());
        }
        self.propose_batch();
        let corrected = crate::master::files::trash::with_safe_time(command, self);
        let mut entry = corrected.as_ref().unwrap_or(command).encode();
        if let Some(author) = author {
            entry = crate::entry::with_author(author, &entry);
        }
        match self.consensus.propose(entry) {
            Some(at) => {
                self.proposals.insert(at, waiter);
                Ok(())
            }
            None => Err(waiter),
        }
    }

    /// The log index that a command would get now, unless it is one for a batch.
    pub fn next_index(&self) -> u64 {
        self.consensus.last_index() + 1 + u64::from(!self.proposals.open.is_empty())
    }

    /// Proposes the open batch if it is due. It grows while the previous one is in flight, so a lone command does not wait.
    pub fn launch_batch(&mut self, expects_more: impl FnOnce() -> bool) {
        if self.proposals.open.is_empty() || self.proposals.has_batch_in_flight() {
            return;
        }
        match self.proposals.open.due(expects_more(), self.io.now()) {
            Due::Now => self.propose_batch(),
            Due::At(time) => self.io.set_timer(time, super::BATCH_TIMER),
            Due::Later => {}
        }
    }

    fn propose_batch(&mut self) {
        let Some((entry, waiters)) = self.proposals.open.take() else { return };
        match self.consensus.propose(entry) {
            Some(at) => self.proposals.insert_batch(at, waiters),
            None => waiters.into_iter().for_each(|waiter| self.refuse_waiter(waiter)),
        }
    }

    /// Proposes a command, or tells the waiter to try again.
    pub fn propose_for(&mut self, command: &Command, waiter: Waiter) {
        if let Err(waiter) = self.propose(command, waiter) {
            self.refuse_waiter(waiter);
        }
    }

    /// Proposes a command that an administrator has asked for.
    pub fn propose_for_admin(&mut self, requester: Requester, op: Internal) {
        let (request, time_ms) = (requester.head.request, self.wall_ms());
        let command = match wire::mds_api::is_unique_request(request) {
            true => Command::Client { client: ClientId(0), request, time_ms, op: Op::Admin(Box::new(op)) },
            false => Command::internal(time_ms, op),
        };
        self.propose_for(&command, Waiter::Client(requester));
    }

    /// Proposes a command that a chunk server has asked for.
    pub fn propose_for_cs(&mut self, requester: Requester, op: Internal) {
        self.propose_for(
            &Command::internal(self.wall_ms(), op),
            Waiter::Cs { requester, registration: None },
        );
    }

    /// Proposes a command nobody waits for. If it is lost, the next periodic check proposes it again.
    pub fn propose_own(&mut self, op: Internal) {
        let _ = self.propose(&Command::internal(self.wall_ms(), op), Waiter::Nobody);
    }

    /// Proposes an entry of the event log.
    pub fn log_event(&mut self, system: &str, severity: Severity, message: String) {
        self.propose_own(Internal::Event { system: system.into(), severity, message });
    }

    /// Redirects a client or chunk server to the master.
    pub fn not_master(&mut self, requester: Requester) {
        let leader = self.consensus.leader().filter(|id| *id != self.me);
        let master = leader.and_then(|id| self.client_addr_of(id));
        let detail = match (leader, master) {
            (Some(id), Some(addr)) => format!("the master is MDS#{id} at {addr}"),
            _ => "no master is elected: the metadata servers have no quorum, or an election is in progress"
                .to_string(),
        };
        self.fail(requester, Status::NotMaster, detail, master);
    }

    /// Raft did not take a proposal: another server is the master, or too many proposals are in flight.
    pub fn refuse_waiter(&mut self, waiter: Waiter) {
        let (Waiter::Client(requester) | Waiter::Cs { requester, .. }) = waiter else { return };
        if self.consensus.is_leader() {
            let detail =
                "the metadata servers are overloaded or are electing a master: try again".to_string();
            self.refuse(requester, Status::NotReady, detail);
        } else {
            self.not_master(requester);
        }
    }

    pub fn refuse(&mut self, requester: Requester, status: Status, detail: String) {
        self.fail(requester, status, detail, None);
    }

    /// Passes a refusal on, if there is one. Returns whether there was.
    pub fn refuses(&mut self, requester: Requester, verdict: Result<(), Refusal>) -> bool {
        let Err(Refusal { status, detail }) = verdict else { return false };
        self.refuse(requester, status, detail);
        true
    }

    fn fail(&mut self, requester: Requester, status: Status, detail: String, master: Option<SocketAddr>) {
        if requester.head.kind == Kind::CsRequest {
            self.reply_cs(requester, &CsReply::Failed { status, detail, master });
        } else {
            self.reply(requester, &MdsReply::Failed { status, detail, master });
        }
    }

    pub fn reply(&mut self, requester: Requester, reply: &MdsReply) {
        let confined = self.net.sender(requester.conn).confine(reply);
        let reply = confined.as_ref().unwrap_or(reply);
        let status = match reply {
            MdsReply::Failed { status, .. } => *status,
            _ => Status::Ok,
        };
        debug_assert!(self.net.understands(requester.conn, reply), "{reply:?} to an older peer");
        self.send_reply(requester, requester.head.reply(Kind::MdsReply, status), &wire::encode!(reply));
    }

    pub fn reply_cs(&mut self, requester: Requester, reply: &CsReply) {
        let status = match reply {
            CsReply::Failed { status, .. } => *status,
            _ => Status::Ok,
        };
        debug_assert!(self.net.understands(requester.conn, reply), "{reply:?} to an older peer");
        self.send_reply(requester, requester.head.reply(Kind::CsReply, status), &wire::encode!(reply));
    }

    fn send_reply(&mut self, requester: Requester, reply: Head, meta: &[u8]) {
        if meta.len() > MAX_META_BYTES {
            let detail = format!("the answer of {} bytes is too long: request less at a time", meta.len());
            return self.refuse(requester, Status::InvalidArgument, detail);
        }
        self.times.ended(requester.conn, &requester.head, reply.status, self.io.now());
        let frame = Frame::new(reply, meta, Buf::empty());
        match reply.kind {
            Kind::CsReply => self.net.send(requester.conn, &frame, self.io),
            _ => self.net.send_to_client(requester.conn, frame, self.io),
        }
    }

    pub fn command_cs(&mut self, conn: ConnId, command: &CsCommand) {
        self.command_all(&mut std::iter::once(conn), command);
    }

    /// Encodes the command once: its copies for thousands of shards share the memory.
    pub fn command_all(&mut self, conns: &mut dyn Iterator<Item = ConnId>, command: &CsCommand) {
        let frame = Frame::new(self.net.unasked(Kind::CsCommand), &wire::encode!(command), Buf::empty());
        for conn in conns {
            debug_assert!(self.net.understands(conn, command), "{command:?} to an older peer");
            self.net.send_command(conn, &frame, self.io);
        }
    }
}
