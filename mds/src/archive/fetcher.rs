//! A node that gets the newest metadata from the archive.
//!
//! Only the metadata knew where the chunk servers are. But they keep calling the addresses of the metadata servers, so this
//! node listens at one. It shows no identity and registers nobody, so the chunk servers stay as they are.

use super::keys::Keyring;
use super::replay::{ArchiveError, Replay, is_newer};
use crate::recovery::{MetadataCopy, membership};
use shards::{Buf, ConnId, Event, Io, Node, RawFrame, TimerId, Timestamp};
use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;
use wire::archive::{ArchiveCommand, ArchiveReply, GenerationHead, MAX_TRANSFER_BYTES};
use wire::auth::Credentials;
use wire::cs_api::{CsCommand, CsRequest};
use wire::hello::{Acceptor, Peer, Rules, Step, check_claim, makes_room};
use wire::recovery::CsMembership;
use wire::rights::Roles;
use wire::{ClusterId, CsId, Frame, Head, Kind, ShardIndex, decode, encode};

const TICK: TimerId = TimerId(1);
/// Also the time between pings: a shard tries another address after 1.5 s of silence.
const TICK_EVERY: Duration = Duration::from_millis(300);
/// A shard comes by within this time, even if four other addresses swallow its calls.
const QUIET: Duration = Duration::from_secs(8);
/// For a read, and for the holder's return if its connection breaks.
const READ_TIMEOUT: Duration = Duration::from_secs(20);
const MAX_GREETING: usize = 512;

pub struct FetchConfig {
    pub cluster: String,
    /// An address that the chunk servers call.
    pub addr: SocketAddr,
    pub keyring: Keyring,
    /// From a backup, or from the directory of a server.
    pub base: Option<MetadataCopy>,
    /// Leave out what was archived since the last recovery.
    pub before_recovery: bool,
}

#[derive(Default)]
pub struct Fetched {
    /// The newest that there is, which may be the base.
    pub copy: Option<MetadataCopy>,
    /// The servers whose generations have advanced it.
    pub sources: Vec<CsId>,
    pub answered: Vec<CsId>,
    /// Servers of the cluster that have not answered.
    pub missing: Vec<CsId>,
    /// Generations that claim to be newer than the copy, and can't be used.
    pub unusable: Vec<(CsId, ArchiveError)>,
    /// A generation from before the copy's last recovery exists.
    pub has_earlier_history: bool,
    /// A chunk server has followed a later recovery than the copy's.
    pub is_superseded: bool,
    /// Why the last handshake with a chunk server has failed.
    pub refusal: Option<String>,
}

enum Connection {
    Greeting(Box<Acceptor>, Timestamp),
    Open(CsId),
}

#[derive(Clone, Copy)]
struct Candidate {
    cs: CsId,
    slot: u8,
    head: GenerationHead,
}

struct Reading {
    from: Candidate,
    replay: Replay,
    offset: u64,
    heard_at: Timestamp,
}

pub struct Fetcher {
    config: FetchConfig,
    /// What this node proves itself with.
    credentials: Credentials,
    connections: BTreeMap<ConnId, Connection>,
    /// The identity that each server has shown.
    identities: BTreeMap<CsId, Option<ClusterId>>,
    /// Those that have listed their slots, and those that a membership names.
    answered: BTreeSet<CsId>,
    named: BTreeSet<CsId>,
    removed: BTreeSet<CsId>,
    heard_at: Timestamp,
    candidates: Vec<Candidate>,
    /// Set when the search is over. The candidates are in order then, the newest last.
    is_reading: bool,
    reading: Option<Reading>,
    failed: Vec<(Candidate, ArchiveError)>,
    fetched: Fetched,
    done: Option<Box<dyn FnOnce(Fetched)>>,
}

impl Fetcher {
    /// `done` gets the result, also if the node stops because it can't listen.
    pub fn new(mut config: FetchConfig, done: Box<dyn FnOnce(Fetched)>) -> Fetcher {
        Fetcher {
            credentials: config.keyring.credentials.clone(),
            fetched: Fetched { copy: config.base.take(), ..Fetched::default() },
            config,
            connections: BTreeMap::new(),
            identities: BTreeMap::new(),
            answered: BTreeSet::new(),
            named: BTreeSet::new(),
            removed: BTreeSet::new(),
            heard_at: Timestamp(0),
            candidates: Vec::new(),
            is_reading: false,
            reading: None,
            failed: Vec::new(),
            done: Some(done),
        }
    }

    fn start(&mut self, io: &mut dyn Io) {
        if let Some(state) = self.fetched.copy.as_ref().map(|base| &base.state) {
            if self.credentials.is_open() || !self.credentials.rights().has(Roles::MDS) {
                self.credentials = state.cluster().nodes().keyless(io.nonce()).unwrap_or_default();
            }
            self.add_membership(membership(state));
        }
        self.heard_at = io.now();
        match io.listen(self.config.addr) {
            Ok(_) => io.set_timer(io.now().after(TICK_EVERY), TICK),
            Err(error) => self.finish(Err(error.to_string()), io),
        }
    }

    fn add_membership(&mut self, membership: CsMembership) {
        self.named.extend(membership.servers);
        self.removed.extend(membership.removed);
    }

    fn missing(&self) -> impl Iterator<Item = CsId> {
        self.named.iter().copied().filter(|cs| !self.answered.contains(cs) && !self.removed.contains(cs))
    }

    fn accept(&mut self, conn: ConnId, io: &mut dyn Io) {
        let greeting = self.connections.iter().filter_map(|(conn, connection)| match connection {
            Connection::Greeting(_, since) => Some((*since, *conn)),
            Connection::Open(_) => None,
        });
        if let Some(oldest) = makes_room(greeting, MAX_GREETING) {
            self.close(oldest, io);
        }
        let acceptor = Acceptor::new(self.credentials.clone(), &self.config.cluster, Peer::Tool, io.nonce());
        self.connections.insert(conn, Connection::Greeting(Box::new(acceptor), io.now()));
    }

    fn close(&mut self, conn: ConnId, io: &mut dyn Io) {
        self.connections.remove(&conn);
        io.close(conn);
    }

    fn is_wanted(&self, cs: CsId) -> bool {
        let mut holders = self.candidates.iter().chain(self.reading.as_ref().map(|reading| &reading.from));
        !self.is_reading && !self.answered.contains(&cs) || holders.any(|candidate| candidate.cs == cs)
    }

    fn on_frame(&mut self, conn: ConnId, raw: RawFrame, io: &mut dyn Io) {
        let Ok(frame) = Frame::decode(raw) else { return self.close(conn, io) };
        match self.connections.get(&conn) {
            Some(Connection::Greeting(..)) => self.greet(conn, &frame, io),
            Some(&Connection::Open(cs)) if frame.head.kind == Kind::CsRequest => {
                if let Ok(CsRequest::Archive(reply)) = decode!(CsRequest, &frame.meta) {
                    self.on_reply(conn, cs, *reply, io);
                }
            }
            _ => {}
        }
    }

    fn greet(&mut self, conn: ConnId, frame: &Frame, io: &mut dyn Io) {
        let Some(Connection::Greeting(acceptor, _)) = self.connections.get_mut(&conn) else { return };
        let step = acceptor.on_frame(frame, io.channel(conn), &Rules::default());
        let (claimed, agreed) = (acceptor.claimed(), acceptor.agreed().cloned());
        // Mounts and the other shards call here too. For them nobody is there.
        let cs = match claimed {
            Some(Peer::CsShard { cs, shard: ShardIndex(0), .. }) if self.is_wanted(cs) => cs,
            _ => return self.close(conn, io),
        };
        let step = step.and_then(|step| match &step {
            Step::Finished { peer, member: Some(member), .. } => {
                check_claim(&member.rights, peer).map(|()| step)
            }
            _ => Ok(step),
        });
        match step {
            Ok(Step::Send(challenge)) => io.send(conn, challenge.into_raw()),
            Ok(Step::Finished { send, .. }) => {
                let cluster_info = agreed.expect("the handshake has finished").cluster_info;
                let ours = self.fetched.copy.as_ref().and_then(|base| base.state.cluster_info().id);
                if ours.zip(cluster_info.id).is_some_and(|(ours, theirs)| ours.compare(theirs).is_none()) {
                    self.fetched.refusal =
                        Some(format!("CS#{cs} belongs to another cluster of the same name"));
                    return self.close(conn, io);
                }
                self.identities.insert(cs, cluster_info.id);
                send.into_iter().for_each(|welcome| io.send(conn, welcome.into_raw()));
                io.trust(conn);
                self.connections.retain(|old, connection| {
                    let is_replaced = matches!(connection, Connection::Open(of) if *of == cs);
                    if is_replaced {
                        io.close(*old);
                    }
                    !is_replaced
                });
                self.connections.insert(conn, Connection::Open(cs));
                match &self.reading {
                    _ if !self.answered.contains(&cs) => {
                        command(conn, ArchiveCommand::ListWithMembership, io)
                    }
                    Some(reading) if reading.from.cs == cs => self.ask_for_bytes(io),
                    _ => {}
                }
            }
            Err(failed) => {
                self.fetched.refusal = Some(format!("CS#{cs}: {}", failed.reason));
                self.close(conn, io);
            }
        }
    }

    fn note_answer(&mut self, cs: CsId, now: Timestamp) {
        self.heard_at = now;
        self.answered.insert(cs);
    }

    fn on_reply(&mut self, conn: ConnId, cs: CsId, reply: ArchiveReply, io: &mut dyn Io) {
        if !self.is_reading && !self.answered.contains(&cs) {
            self.note_answer(cs, io.now());
            let slots = (0..).zip(reply.slots().unwrap_or_default());
            self.candidates
                .extend(slots.filter_map(|(slot, it)| Some(Candidate { cs, slot, head: *it.head()? })));
            match reply {
                ArchiveReply::Slots { membership, .. } | ArchiveReply::HashedSlots { membership, .. } => {
                    self.add_membership(membership.unwrap_or_default())
                }
                ArchiveReply::Failed { detail, .. } => {
                    tracing::warn!(cs = cs.0, detail, "archive_not_listed")
                }
                ArchiveReply::Data(_) => {}
            }
            if !self.is_wanted(cs) {
                self.close(conn, io);
            }
            return;
        }
        let Some(reading) = self.reading.as_mut().filter(|reading| reading.from.cs == cs) else { return };
        let outcome = match reply {
            ArchiveReply::Data(bytes) if bytes.len() == reading.next_length() => {
                (reading.offset, reading.heard_at) = (reading.offset + bytes.len() as u64, io.now());
                reading.replay.take(&bytes)
            }
            ArchiveReply::Failed { detail, .. } => Err(ArchiveError::Unavailable(detail)),
            _ => Err(ArchiveError::Unavailable("the answer does not fit the question".into())),
        };
        match outcome {
            Ok(()) if reading.offset < reading.from.head.bytes => self.ask_for_bytes(io),
            Ok(()) => {
                let outcome = reading.replay.check_end();
                self.end_reading(outcome, io)
            }
            Err(why) => self.end_reading(Err(why), io),
        }
    }

    fn conn_of(&self, cs: CsId) -> Option<ConnId> {
        let is_its = |connection: &Connection| matches!(connection, Connection::Open(of) if *of == cs);
        self.connections.iter().find(|(_, connection)| is_its(connection)).map(|(conn, _)| *conn)
    }

    /// If the holder is not connected, its next handshake asks.
    fn ask_for_bytes(&mut self, io: &mut dyn Io) {
        let reading = self.reading.as_ref().expect("a generation is being read");
        if let Some(conn) = self.conn_of(reading.from.cs) {
            let (slot, offset, length) = (reading.from.slot, reading.offset, reading.next_length() as u32);
            command(conn, ArchiveCommand::Read { slot, offset, length }, io);
        }
    }

    fn tick(&mut self, io: &mut dyn Io) {
        let now = io.now();
        io.set_timer(now.after(TICK_EVERY), TICK);
        for (conn, _) in self.connections.iter().filter(|(_, it)| matches!(it, Connection::Open(_))) {
            io.send(*conn, Frame::bare(Head::new(Kind::Ping, 0)).into_raw());
        }
        if let Some(reading) = &self.reading {
            if now.since(reading.heard_at) > READ_TIMEOUT {
                // A late answer must not pass for that to the next question.
                self.conn_of(reading.from.cs).into_iter().for_each(|conn| self.close(conn, io));
                self.end_reading(Err(ArchiveError::Unavailable("the server does not answer".into())), io);
            }
        } else if !self.named.is_empty() && self.missing().next().is_none()
            || now.since(self.heard_at) > QUIET
        {
            self.order_candidates();
            self.read_next(io);
        }
    }

    /// The identity of the latest recovery that a server of this cluster knows. Without a base, the cluster is that of most
    /// servers: others of the same name may be left over.
    fn latest_history(&self) -> Option<ClusterId> {
        let shown = || self.identities.values().flatten().copied();
        let followers = |id: &ClusterId| shown().filter(|other| other.compare(*id).is_some()).count();
        let ours = self.fetched.copy.as_ref().and_then(|base| base.state.cluster_info().id);
        let ours = ours.or_else(|| shown().max_by_key(followers))?;
        Some(
            shown().fold(
                ours,
                |latest, id| if id.compare(latest) == Some(Ordering::Greater) { id } else { latest },
            ),
        )
    }

    fn order_candidates(&mut self) {
        self.is_reading = true;
        let Some(latest) = self.latest_history() else { return self.candidates.clear() };
        let before_recovery = self.config.before_recovery;
        self.candidates
            .retain(|it| it.head.history.compare(latest).is_some_and(|age| age.is_lt() || !before_recovery));
        self.candidates.sort_by(|a, b| a.head.compare_age(&b.head));
        let histories = self.candidates.first().zip(self.candidates.last());
        self.fetched.has_earlier_history = histories.is_some_and(|(a, b)| a.head.history != b.head.history);
    }

    fn read_next(&mut self, io: &mut dyn Io) {
        let base = self.fetched.copy.as_ref();
        self.candidates.retain(|candidate| is_newer(&candidate.head, base));
        let Some(from) = self.candidates.pop() else { return self.finish(Ok(()), io) };
        let replay = Replay::new(from.head, &self.config.keyring, base);
        self.reading = Some(Reading { from, replay, offset: 0, heard_at: io.now() });
        self.ask_for_bytes(io);
    }

    /// What a damaged generation has before the damage is kept, and the next one continues it.
    fn end_reading(&mut self, outcome: Result<(), ArchiveError>, io: &mut dyn Io) {
        let Reading { from, replay, .. } = self.reading.take().expect("a generation is being read");
        let (copy, has_advanced) = replay.into_copy(self.fetched.copy.take());
        self.fetched.copy = copy;
        self.fetched.sources.extend(has_advanced.then_some(from.cs));
        self.failed.extend(outcome.err().map(|why| (from, why)));
        self.read_next(io);
    }

    fn finish(&mut self, outcome: Result<(), String>, io: &mut dyn Io) {
        let latest = self.latest_history();
        if let Some(copy) = &self.fetched.copy {
            let (members, ours) = (membership(&copy.state), copy.state.cluster_info().id);
            self.add_membership(members);
            self.fetched.is_superseded = latest.zip(ours).is_some_and(|(latest, ours)| latest != ours);
        }
        let mut fetched = std::mem::take(&mut self.fetched);
        let unusable = self.failed.drain(..).filter(|(from, _)| is_newer(&from.head, fetched.copy.as_ref()));
        fetched.unusable = unusable.map(|(from, why)| (from.cs, why)).collect();
        fetched.missing = self.missing().collect();
        fetched.answered = self.answered.iter().copied().collect();
        self.done.take().expect("it ends once")(fetched);
        io.stop(outcome);
    }
}

impl Reading {
    fn next_length(&self) -> usize {
        (self.from.head.bytes - self.offset).min(MAX_TRANSFER_BYTES as u64) as usize
    }
}

fn command(conn: ConnId, command: ArchiveCommand, io: &mut dyn Io) {
    let meta = encode!(&CsCommand::Archive(Box::new(command)));
    io.send(conn, Frame::new(Head::new(Kind::CsCommand, 0), &meta, Buf::empty()).into_raw());
}

impl Node for Fetcher {
    type Message = crate::MetricsRequest;

    fn handle(&mut self, event: Event<Self::Message>, io: &mut dyn Io) {
        match event {
            _ if self.done.is_none() => {}
            Event::Start => self.start(io),
            Event::Accepted { conn, .. } => self.accept(conn, io),
            Event::Frame { conn, frame } => self.on_frame(conn, frame, io),
            Event::Closed { conn, .. } => _ = self.connections.remove(&conn),
            Event::Timer { .. } => self.tick(io),
            Event::Shutdown => self.finish(Err("it was interrupted".into()), io),
            Event::Connected { .. } | Event::Disk { .. } | Event::Message(_) => {}
        }
    }
}
