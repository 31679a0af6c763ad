//! The handshake: version negotiation and mutual authentication, as two sans-io state machines.
//!
//! initiator                         acceptor
//!   Hello {versions, cluster, who, nonce}   →
//!                                   ←  Challenge {version, who, nonce, proof over both}
//!   Proof {proof over both}         →
//!                                   ←  Welcome        (or Refused {reason} at any step)
//!
//! Hello and Refused are the same in all versions, so that any two releases can tell each other why they don't match.
//! Challenge and Proof also carry an [`About`], which the proofs cover: the sender's release, and the level and identity
//! of its cluster. Each side refuses a peer of another cluster, and one that is too old for the cluster's level.
//!
//! A proof is a node's certificate and a signature ([`crate::auth`]); clusters without a password have none.
//! The proofs also cover the channel ([`Channel`]). On an encrypted one this is the certificate that the acceptor has
//! shown, so a man in the middle can't relay them. They also say whether it is local, so that a proof that has crossed the
//! network is of no use on a Unix socket.
//!
//! A cluster that encrypts accepts a local channel. Its Welcome then has the status NotEncrypted: the initiator, which was
//! never refused, must know of the setting before it calls another host.
//!
//! The initiator may send requests behind its Proof without waiting for Welcome. A peer's identity contains a
//! `generation` that grows with each connection or process start. On a new connection of a peer, the acceptor closes
//! all older connections of that peer before it handles any of its requests, so a request that still lies in an old
//! socket can't be applied after its repetition.

use crate::auth::{Credentials, Member, NotBelieved, Proof};
use crate::frame::{VERSION, VERSION_OLDEST};
use crate::level::Feature;
use crate::mds_api::Release;
use crate::rights::{Rights, Roles};
use crate::{
    ClientId, ClusterInfo, CsId, FeatureLevel, Frame, Head, Kind, MdsId, NodeId, ShardIndex, Status,
};
use base::mutant::{Mutant, on};
use base::{Channel, ConnId, Timestamp};
use rkyv::{Archive, Deserialize, Serialize};
use std::collections::BTreeSet;
use std::time::Duration;

#[derive(Clone, Copy, PartialEq, Eq, Debug, Hash, Archive, Serialize, Deserialize)]
pub enum Peer {
    Client {
        client: ClientId,
        generation: u64,
    },
    CsShard {
        cs: CsId,
        shard: ShardIndex,
        generation: u64,
    },
    Mds {
        mds: MdsId,
        generation: u64,
    },
    /// An administrator's command, or a client before it has a session.
    Tool,
}

/// In the place of a lane's number: a connection of lane 0 that replaces the older ones of all lanes.
pub const FENCING_LANE: u8 = u8::MAX;
/// The top byte of a client's generation is the number of its lane.
const LANE_SHIFT: u32 = 56;

impl Peer {
    /// One of a client's lanes, each of which has its own connection to a shard. All count one `generation`.
    pub fn lane(client: ClientId, lane: u8, generation: u64) -> Peer {
        Peer::Client { client, generation: u64::from(lane) << LANE_SHIFT | generation }
    }

    /// Whether `self` is the same peer as `older` with a larger generation, so that connections of `older` must end.
    pub fn replaces(&self, older: &Peer) -> bool {
        match (self, older) {
            (Peer::Client { client: a, generation: g }, Peer::Client { client: b, generation: h }) => {
                let [(lane, g), (older_lane, h)] =
                    [g, h].map(|n| ((n >> LANE_SHIFT) as u8, n & ((1 << LANE_SHIFT) - 1)));
                let covers =
                    lane == FENCING_LANE || lane == older_lane || (lane, older_lane) == (0, FENCING_LANE);
                a == b && g > h && covers
            }
            (
                Peer::CsShard { cs: a, shard: s, generation: g },
                Peer::CsShard { cs: b, shard: t, generation: h },
            ) => a == b && s == t && g > h,
            (Peer::Mds { mds: a, generation: g }, Peer::Mds { mds: b, generation: h }) => a == b && g > h,
            _ => false,
        }
    }
}

#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub struct Hello {
    pub version_oldest: u16,
    pub version_newest: u16,
    pub cluster: String,
    pub peer: Peer,
    pub nonce: [u8; 32],
}

#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub struct Challenge {
    pub version: u16,
    pub peer: Peer,
    pub nonce: [u8; 32],
    pub proof: Option<Proof>,
}

/// What a side says of itself.
#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub struct About {
    pub release: Release,
    pub cluster_info: ClusterInfo,
}

#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub struct Challenge3 {
    pub challenge: Challenge,
    pub about: About,
}

#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub struct Proof3 {
    pub proof: Option<Proof>,
    pub about: About,
}

/// Longest version of a program that is kept: it is shown on terminals.
const MAX_VERSION_CHARS: usize = 40;

/// What the handshake has established about a connection.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Agreed {
    /// The protocol version. No message of a later one may be sent.
    pub version: u16,
    /// What the other side runs.
    pub release: Release,
    /// What the other side knows of its cluster.
    pub cluster_info: ClusterInfo,
}

impl Agreed {
    fn new(version: u16, About { mut release, cluster_info }: About) -> Agreed {
        let printable = |c: char| if c.is_ascii_graphic() { c } else { '?' };
        release.version = release.version.chars().take(MAX_VERSION_CHARS).map(printable).collect();
        Agreed { version, release, cluster_info }
    }
}

/// Refuses a peer whose protocol is too old for the cluster's level.
pub fn check_protocol(level: FeatureLevel, version: u16) -> Result<(), HandshakeFailed> {
    if version >= level.protocol() {
        return Ok(());
    }
    let reason = format!(
        "the cluster is at feature level {level}, which needs protocol version {}, but one side of this connection \
         speaks only {version}: upgrade the older side",
        level.protocol()
    );
    Err(fail(Status::Version, reason))
}

/// Refuses a connection between programs that know different recoveries of their cluster. Only the recovered metadata
/// servers admit those that lag, which learn the new identity from the master. [`Status::Superseded`] says that this side
/// is a metadata server that must stop: another server has proved that the cluster went on without it.
fn check_recovery(ours: (Peer, ClusterInfo), theirs: (Peer, ClusterInfo)) -> Result<(), HandshakeFailed> {
    let (older, newer, is_ours_older) = match () {
        _ if on(Mutant::ObeyLostQuorum) => return Ok(()),
        _ if ours.1.is_superseded_by(theirs.1) => (ours.0, theirs.0, true),
        _ if theirs.1.is_superseded_by(ours.1) => (theirs.0, ours.0, false),
        _ => return Ok(()),
    };
    let replaced = || "the metadata server belongs to a quorum that a recovery has replaced".to_string();
    match (older, newer) {
        (Peer::Mds { .. }, Peer::Mds { .. } | Peer::CsShard { .. }) if is_ours_older => {
            Err(fail(Status::Superseded, replaced()))
        }
        (Peer::Mds { .. }, _) => Err(fail(Status::NotReady, replaced())),
        (_, Peer::Mds { .. }) => Ok(()),
        _ => Err(fail(Status::NotReady, "one side has not reached the recovered metadata server yet".into())),
    }
}

/// Refuses a connection between two clusters of the same name. The same for both sides.
fn check_identity(sides: [(Peer, ClusterInfo); 2]) -> Result<(), HandshakeFailed> {
    let foreign = |ids: String| {
        fail(
            Status::WrongCluster,
            format!("the two sides belong to different clusters of the same name ({ids})"),
        )
    };
    match sides.map(|(peer, cluster_info)| (peer, cluster_info.id)) {
        [(_, Some(one)), (_, Some(other))] if one.compare(other).is_none() => {
            Err(foreign(format!("identities {one} and {other}")))
        }
        // A command or a new client goes by the name.
        [(_, Some(id)), (lacks, None)] | [(lacks, None), (_, Some(id))] if lacks != Peer::Tool => {
            Err(foreign(format!("one has the identity {id}, the other none")))
        }
        _ => Ok(()),
    }
}

/// Refuses a metadata server whose cluster has not been finalized to the oldest level that this program knows. Another
/// metadata server goes on, because the refused one may only lag, and then catches up from it.
fn check_floor(me: Peer, other: Peer, level: FeatureLevel) -> Result<(), HandshakeFailed> {
    let is_mds = |peer| matches!(peer, Peer::Mds { .. });
    match is_mds(other) && !is_mds(me) && level < FeatureLevel::OLDEST {
        true => Err(fail(Status::Version, format!("the cluster is only at feature level {level}"))),
        false => Ok(()),
    }
}

#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub struct Refusal {
    pub reason: String,
}

const SERVER: &str = "pstorage acceptor 1";
const CLIENT: &str = "pstorage initiator 1";

pub(crate) fn message<T>(kind: Kind, status: Status, value: &T) -> Frame
where
    T: for<'a> Serialize<
        rkyv::api::high::HighSerializer<
            rkyv::util::AlignedVec,
            rkyv::ser::allocator::ArenaHandle<'a>,
            rkyv::rancor::Error,
        >,
    >,
{
    let mut head = Head::new(kind, 0);
    head.status = status;
    Frame::new(head, &encode!(value), base::Buf::empty())
}

const MOST_REASON_BYTES: usize = 1024;

/// A refusal, sent before the connection is closed.
pub fn refusal(status: Status, reason: impl Into<String>) -> Frame {
    let mut reason = reason.into();
    reason.truncate(reason.floor_char_boundary(MOST_REASON_BYTES));
    message(Kind::Refused, status, &Refusal { reason })
}

/// Why a handshake failed. `reply` must be sent to the other side before closing.
#[derive(Clone, PartialEq, Debug)]
pub struct HandshakeFailed {
    pub status: Status,
    pub reason: String,
    pub reply: Option<Frame>,
}

impl HandshakeFailed {
    /// Also tells the other side.
    pub fn new(status: Status, reason: String) -> HandshakeFailed {
        HandshakeFailed { status, reply: Some(refusal(status, reason.clone())), reason }
    }
}

fn fail(status: Status, reason: String) -> HandshakeFailed {
    HandshakeFailed::new(status, reason)
}

/// The reason that the other side gives for its refusal. It may be a stranger, and the text is shown in logs and on
/// terminals.
pub(crate) fn refused(frame: &Frame) -> HandshakeFailed {
    let told = decode!(Refusal, &frame.meta).map_or_else(|e| e, |r| r.reason);
    let reason = told.chars().take(MOST_REASON_BYTES).map(|c| if c.is_control() { '?' } else { c }).collect();
    HandshakeFailed { status: frame.head.status, reason, reply: None }
}

pub(crate) fn other_cluster(ours: &str, theirs: &str) -> HandshakeFailed {
    // Text that is not a valid name is not repeated: it may be megabytes long.
    let theirs = crate::check_cluster_name(theirs).map_or(String::new(), |()| format!(", not '{theirs}'"));
    fail(Status::WrongCluster, format!("this server belongs to cluster '{ours}'{theirs}"))
}

/// An accepted connection that has not authenticated itself within this time is closed.
pub const GREETING_TIMEOUT: Duration = Duration::from_secs(10);

/// `strangers` are the accepted connections still in the handshake, with the time of their arrival. If there are
/// `most`, returns the oldest, which must be closed for a new one: whoever only holds connections open must not keep
/// others out. Each takes up to 200 KB for buffers, and what all of them send is bounded too (`Io::trust` in shards),
/// so strangers can't exhaust memory.
pub fn makes_room(
    strangers: impl Iterator<Item = (Timestamp, ConnId)> + Clone,
    most: usize,
) -> Option<ConnId> {
    let is_full = strangers.clone().count() >= most;
    strangers.min().filter(|_| is_full).map(|(_, oldest)| oldest)
}

/// What a server requires of its peers besides a proof.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Rules {
    /// Unencrypted connections from the network are refused ([`Status::NotEncrypted`]).
    pub encrypts: bool,
    /// Nodes that were removed from the cluster ([`Status::TakenOut`]).
    pub taken_out: BTreeSet<NodeId>,
    /// Peers must support this level ([`Status::Version`]) and be of this cluster ([`Status::WrongCluster`]).
    pub cluster_info: ClusterInfo,
}

impl Rules {
    /// Refuses a node that was removed from the cluster. Both sides of a connection check this.
    pub fn admit(&self, member: Option<&Member>) -> Result<(), HandshakeFailed> {
        match member.map(|m| m.node).filter(|node| self.taken_out.contains(node)) {
            None => Ok(()),
            Some(node) => Err(fail(
                Status::TakenOut,
                format!("node {node} was revoked (deauth-node); auth-node admits it again"),
            )),
        }
    }
}

/// Refuses a node that calls itself what its rights don't allow.
pub fn check_claim(rights: &Rights, peer: &Peer) -> Result<(), HandshakeFailed> {
    let what = match peer {
        _ if rights.may_be(peer) => return Ok(()),
        Peer::Client { .. } => "a client",
        Peer::CsShard { .. } => "a chunk server",
        Peer::Mds { .. } => "a metadata server",
        Peer::Tool => "commands",
    };
    let roles = rights.roles;
    Err(fail(
        Status::Denied,
        format!("a node with the role '{roles}' can't run {what}: set-role changes that"),
    ))
}

/// What to do after a frame.
#[derive(Clone, PartialEq, Debug)]
pub enum Step {
    /// Send this and wait for the next frame.
    Send(Frame),
    /// Send this (only the accepting side has to). The peer is authenticated, and its next frames are requests.
    /// `member`: its proven identity, `None` without a password.
    Finished { send: Option<Frame>, peer: Peer, member: Option<Member> },
}

/// The side that connects.
#[derive(Debug)]
pub struct Initiator {
    credentials: Credentials,
    hello: Hello,
    cluster_info: ClusterInfo,
    /// The other side's certificate must have one of these.
    expected: Roles,
    accepted: Option<(Peer, Option<Member>, Agreed)>,
    met_foreign: bool,
}

impl Initiator {
    /// Returns the state machine and the Hello to send.
    pub fn new(credentials: Credentials, cluster: &str, me: Peer, nonce: [u8; 32]) -> (Self, Frame) {
        Initiator::up_to(VERSION, credentials, cluster, me, nonce)
    }

    /// Speaks no newer protocol than `version_newest`, as the last release does.
    pub fn up_to(
        version_newest: u16,
        credentials: Credentials,
        cluster: &str,
        me: Peer,
        nonce: [u8; 32],
    ) -> (Self, Frame) {
        let hello = Hello {
            version_oldest: VERSION_OLDEST,
            version_newest,
            cluster: cluster.to_string(),
            peer: me,
            nonce,
        };
        let frame = message(Kind::Hello, Status::Ok, &hello);
        let cluster_info = ClusterInfo::default();
        (
            Initiator {
                credentials,
                hello,
                cluster_info,
                expected: Roles::SERVER,
                accepted: None,
                met_foreign: false,
            },
            frame,
        )
    }

    /// Sets what this side knows of its cluster. Without it, the name of the cluster alone decides.
    pub fn with_cluster_info(self, cluster_info: ClusterInfo) -> Initiator {
        Initiator { cluster_info, ..self }
    }

    /// Goes on only with a node that may run a metadata server. Without this, one that may run any server will do.
    pub fn expecting_mds(self) -> Initiator {
        Initiator { expected: Roles::MDS, ..self }
    }

    /// Whether the Challenge was accepted: requests may follow the Proof.
    pub fn may_send(&self) -> bool {
        self.accepted.is_some()
    }

    /// The node that has proved to be at the other end, once requests may follow. `None` without a password.
    pub fn member(&self) -> Option<&Member> {
        self.accepted.as_ref().and_then(|(_, member, _)| member.as_ref())
    }

    /// Known once requests may follow.
    pub fn agreed(&self) -> Option<&Agreed> {
        self.accepted.as_ref().map(|(_, _, agreed)| agreed)
    }

    /// The agreed protocol version; until there is one, the oldest.
    pub fn version(&self) -> u16 {
        self.agreed().map_or(VERSION_OLDEST, |agreed| agreed.version)
    }

    /// Whether the other side has given a valid proof, and belongs to another cluster of the same name.
    pub fn met_foreign(&self) -> bool {
        self.met_foreign
    }

    /// `channel`: as this side sees it.
    pub fn on_frame(&mut self, frame: &Frame, channel: Channel) -> Result<Step, HandshakeFailed> {
        match frame.head.kind {
            Kind::Challenge3 => {
                let Challenge3 { challenge, about } = decode!(Challenge3, &frame.meta).map_err(malformed)?;
                self.challenged(challenge, about, channel)
            }
            Kind::Welcome => match self.accepted {
                Some((peer, member, _)) => Ok(Step::Finished { send: None, peer, member }),
                None => Err(fail(Status::BadRequest, "Welcome before Challenge".into())),
            },
            Kind::Refused if frame.head.status == Status::Version => {
                let refused = refused(frame);
                let reason = format!("it answers \"{}\"", refused.reason);
                Err(HandshakeFailed { reason, ..refused })
            }
            Kind::Refused => Err(refused(frame)),
            other => Err(fail(Status::BadRequest, format!("{other:?} during the handshake"))),
        }
    }

    fn challenged(&mut self, c: Challenge, theirs: About, channel: Channel) -> Result<Step, HandshakeFailed> {
        if !(self.hello.version_oldest..=self.hello.version_newest).contains(&c.version) {
            return Err(fail(Status::Version, format!("server chose protocol version {}", c.version)));
        }
        let mut transcript = transcript(&self.hello, c.version, &c.peer, &c.nonce, channel);
        transcript.add(&theirs);
        let member =
            self.credentials.believe(SERVER, &transcript.parts(), c.proof.as_ref()).map_err(not_believed)?;
        if let Some(Member { node, rights, .. }) = member
            && !(rights.has(self.expected) && rights.may_be(&c.peer))
        {
            let reason = format!(
                "node {node} answers there, whose role '{}' is not that of this server",
                rights.roles
            );
            return Err(fail(Status::Denied, reason));
        }
        let about = about(self.cluster_info);
        let agreed = Agreed::new(c.version, theirs);
        check_protocol(self.cluster_info.level, agreed.version)?;
        check_floor(self.hello.peer, c.peer, agreed.cluster_info.level)?;
        check_identity([(self.hello.peer, self.cluster_info), (c.peer, agreed.cluster_info)])
            .inspect_err(|failed| self.met_foreign = failed.status == Status::WrongCluster)?;
        // A replaced metadata server gets the proof that makes it stop, and no request.
        let is_replaced =
            matches!(c.peer, Peer::Mds { .. }) && agreed.cluster_info.is_superseded_by(self.cluster_info);
        let recovery = check_recovery((self.hello.peer, self.cluster_info), (c.peer, agreed.cluster_info));
        let may_send = recovery.is_ok();
        if !is_replaced {
            recovery?;
        }
        transcript.add(&about);
        let proof = self.credentials.prove(CLIENT, &transcript.parts());
        self.accepted = may_send.then_some((c.peer, member, agreed));
        Ok(Step::Send(message(Kind::Proof3, Status::Ok, &Proof3 { proof, about })))
    }
}

/// The side that accepts.
#[derive(Debug)]
pub struct Acceptor {
    credentials: Credentials,
    cluster: String,
    me: Peer,
    nonce: [u8; 32],
    version_newest: u16,
    challenged: Option<Challenged>,
    agreed: Option<Agreed>,
}

/// What a Challenge has answered, and what it has said.
#[derive(Debug)]
struct Challenged {
    hello: Hello,
    version: u16,
    about: About,
}

impl Acceptor {
    pub fn new(credentials: Credentials, cluster: &str, me: Peer, nonce: [u8; 32]) -> Self {
        let cluster = cluster.to_string();
        Acceptor { credentials, cluster, me, nonce, version_newest: VERSION, challenged: None, agreed: None }
    }

    /// Speaks no newer protocol than `version_newest`, as the last release does.
    pub fn up_to(self, version_newest: u16) -> Acceptor {
        Acceptor { version_newest, ..self }
    }

    /// Who the other side says it is, once it has; not proved yet.
    pub fn claimed(&self) -> Option<Peer> {
        self.challenged.as_ref().map(|c| c.hello.peer)
    }

    /// Known once the handshake has finished.
    #[inline]
    pub fn agreed(&self) -> Option<&Agreed> {
        self.agreed.as_ref()
    }

    /// The agreed protocol version; until there is one, the oldest.
    pub fn version(&self) -> u16 {
        self.challenged.as_ref().map_or(VERSION_OLDEST, |c| c.version)
    }

    /// The cluster info that the Challenge has shown. The cluster's may have changed since.
    pub fn shown_cluster_info(&self) -> Option<ClusterInfo> {
        Some(self.challenged.as_ref()?.about.cluster_info)
    }

    /// `channel`: as this side sees it.
    pub fn on_frame(
        &mut self,
        frame: &Frame,
        channel: Channel,
        rules: &Rules,
    ) -> Result<Step, HandshakeFailed> {
        // A Hello is first told of what TLS would not cure.
        if rules.encrypts
            && channel == Channel::Plain
            && !matches!(frame.head.kind, Kind::Hello | Kind::Refused)
        {
            return Err(needs_tls());
        }
        let (challenged, proof, theirs) = match (frame.head.kind, &self.challenged) {
            (Kind::Hello, None) => {
                return self.challenge(decode!(Hello, &frame.meta).map_err(malformed)?, channel, rules);
            }
            (Kind::Proof3, Some(c)) => {
                let Proof3 { proof, about } = decode!(Proof3, &frame.meta).map_err(malformed)?;
                (c, proof, about)
            }
            (Kind::Refused, _) => return Err(refused(frame)),
            (other, _) => return Err(fail(Status::NotReady, format!("{other:?} before authentication"))),
        };
        let Challenged { hello, version, about } = challenged;
        let mut transcript = transcript(hello, *version, &self.me, &self.nonce, channel);
        transcript.add(about);
        transcript.add(&theirs);
        let member =
            self.credentials.believe(CLIENT, &transcript.parts(), proof.as_ref()).map_err(not_believed)?;
        rules.admit(member.as_ref())?;
        let (peer, agreed) = (hello.peer, Agreed::new(*version, theirs));
        // The level may have risen since the Hello.
        check_protocol(rules.cluster_info.level, agreed.version)?;
        check_identity([(peer, agreed.cluster_info), (self.me, rules.cluster_info)])?;
        if let Some(member) =
            member.as_ref().filter(|_| rules.cluster_info.is_superseded_by(agreed.cluster_info))
        {
            check_claim(&member.rights, &peer)?; // Its word is about to stop a metadata server.
        }
        check_recovery((self.me, rules.cluster_info), (peer, agreed.cluster_info))?;
        self.agreed = Some(agreed);
        let status =
            if rules.encrypts && channel == Channel::Local { Status::NotEncrypted } else { Status::Ok };
        let welcome = Frame::bare(Head { status, ..Head::new(Kind::Welcome, 0) });
        Ok(Step::Finished { send: Some(welcome), peer, member })
    }

    fn challenge(&mut self, hello: Hello, channel: Channel, rules: &Rules) -> Result<Step, HandshakeFailed> {
        let version = hello.version_newest.min(self.version_newest);
        if version < hello.version_oldest.max(VERSION_OLDEST) {
            return Err(fail(
                Status::Version,
                format!(
                    "peer speaks protocol versions {} to {}, this server {VERSION_OLDEST} to {}: upgrade the older side",
                    hello.version_oldest, hello.version_newest, self.version_newest
                ),
            ));
        }
        if hello.cluster != self.cluster {
            return Err(other_cluster(&self.cluster, &hello.cluster));
        }
        check_protocol(rules.cluster_info.level, version)?;
        if rules.encrypts && as_seen_by(version, channel) == Channel::Plain {
            return Err(needs_tls());
        }
        let about = about(rules.cluster_info);
        let mut transcript = transcript(&hello, version, &self.me, &self.nonce, channel);
        transcript.add(&about);
        let proof = self.credentials.prove(SERVER, &transcript.parts());
        let challenge = Challenge { version, peer: self.me, nonce: self.nonce, proof };
        self.challenged = Some(Challenged { hello, version, about: about.clone() });
        Ok(Step::Send(message(Kind::Challenge3, Status::Ok, &Challenge3 { challenge, about })))
    }
}

fn about(cluster_info: ClusterInfo) -> About {
    About { release: Release::of_this_program(), cluster_info }
}

fn needs_tls() -> HandshakeFailed {
    fail(Status::NotEncrypted, "this cluster encrypts its traffic (net.encrypt): connect through TLS".into())
}

/// The channel as both sides of this protocol version see it.
fn as_seen_by(version: u16, channel: Channel) -> Channel {
    let knows_local = version >= Feature::LocalWithoutTls.level().protocol();
    if channel == Channel::Local && !knows_local { Channel::Plain } else { channel }
}

fn malformed(why: String) -> HandshakeFailed {
    fail(Status::BadRequest, why)
}

fn not_believed(why: NotBelieved) -> HandshakeFailed {
    fail(Status::WrongPassword, why.to_string())
}

/// What a proof signs.
struct Transcript {
    channel: Channel,
    hello: rkyv::util::AlignedVec,
    peer: rkyv::util::AlignedVec,
    version: [u8; 2],
    nonce: [u8; 32],
    /// The acceptor's, and in the initiator's proof also its own.
    abouts: Vec<rkyv::util::AlignedVec>,
}

impl Transcript {
    fn add(&mut self, about: &About) {
        self.abouts.push(encode!(about));
    }

    fn parts(&self) -> Vec<&[u8]> {
        let mut parts = vec![&self.hello[..], &self.peer[..], &self.version[..], &self.nonce[..]];
        parts.extend(self.abouts.iter().map(|about| &about[..]));
        match &self.channel {
            Channel::Plain => {}
            Channel::Local => parts.push(b"local"),
            Channel::Encrypted { certificate } => parts.push(certificate),
        }
        parts
    }
}

fn transcript(
    hello: &Hello,
    version: u16,
    acceptor: &Peer,
    nonce: &[u8; 32],
    channel: Channel,
) -> Transcript {
    Transcript {
        channel: as_seen_by(version, channel),
        hello: encode!(hello),
        peer: encode!(acceptor),
        version: version.to_le_bytes(),
        nonce: *nonce,
        abouts: Vec::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SEALED: Channel = Channel::Encrypted { certificate: [4; 32] };

    fn tool_to_mds(key: Credentials, cluster: &str) -> Result<(Peer, Peer), HandshakeFailed> {
        through(key, cluster, [Channel::Plain; 2], &Rules::default())
    }

    /// `here` and `there`: the channel as the initiator and the acceptor see it.
    fn through(
        key: Credentials,
        cluster: &str,
        [here, there]: [Channel; 2],
        rules: &Rules,
    ) -> Result<(Peer, Peer), HandshakeFailed> {
        let server_peer = Peer::Mds { mds: MdsId(1), generation: 5 };
        let (mut i, hello) = Initiator::new(key, cluster, Peer::Tool, [1; 32]);
        let mut a = Acceptor::new(Credentials::for_test(7, 1), "pcs1", server_peer, [2; 32]);
        let Step::Send(challenge) = a.on_frame(&hello, there, rules)? else { panic!("challenge expected") };
        let Step::Send(proof) = i.on_frame(&challenge, here)? else { panic!("proof expected") };
        assert!(i.may_send());
        let Step::Finished { send: Some(welcome), peer: seen_by_server, .. } =
            a.on_frame(&proof, there, rules)?
        else {
            panic!("welcome expected")
        };
        let Step::Finished { peer: seen_by_client, .. } = i.on_frame(&welcome, here)? else { panic!() };
        Ok((seen_by_server, seen_by_client))
    }

    #[test]
    fn a_cluster_that_encrypts_refuses_plain_frames_and_says_so() {
        let key = || Credentials::for_test(7, 2);
        let encrypts = Rules { encrypts: true, ..Rules::default() };
        assert!(through(key(), "pcs1", [SEALED; 2], &encrypts).is_ok());
        assert!(through(key(), "pcs1", [SEALED; 2], &Rules::default()).is_ok());
        let plain = through(key(), "pcs1", [Channel::Plain; 2], &encrypts).unwrap_err();
        assert_eq!(plain.status, Status::NotEncrypted);
        let (mut initiator, _) = Initiator::new(key(), "pcs1", Peer::Tool, [1; 32]);
        let told = initiator.on_frame(&plain.reply.expect("the other side is told"), Channel::Plain);
        assert_eq!(told.unwrap_err().status, Status::NotEncrypted);
    }

    #[test]
    fn a_local_caller_needs_no_tls_if_it_can_be_told_that_the_cluster_encrypts() {
        let status_of_answer = |version, encrypts| {
            let (key, rules) = (Credentials::for_test(7, 1), Rules { encrypts, ..Rules::default() });
            let (mut caller, hello) = Initiator::up_to(version, key.clone(), "pcs1", Peer::Tool, [1; 32]);
            let mut server = Acceptor::new(key, "pcs1", Peer::Mds { mds: MdsId(1), generation: 1 }, [2; 32]);
            let Step::Send(challenge) = server.on_frame(&hello, Channel::Local, &rules)? else { panic!() };
            // The last release takes a Unix socket for any other connection.
            let seen = if version == VERSION { Channel::Local } else { Channel::Plain };
            let Step::Send(proof) = caller.on_frame(&challenge, seen)? else { panic!() };
            let Step::Finished { send, .. } = server.on_frame(&proof, Channel::Local, &rules)? else {
                panic!()
            };
            Ok::<_, HandshakeFailed>(send.expect("a Welcome").head.status)
        };
        assert_eq!(status_of_answer(VERSION, false), Ok(Status::Ok));
        assert_eq!(status_of_answer(VERSION, true), Ok(Status::NotEncrypted));
        assert_eq!(status_of_answer(VERSION_OLDEST, false), Ok(Status::Ok));
        assert_eq!(status_of_answer(VERSION_OLDEST, true), Err(needs_tls()));
    }

    #[test]
    fn somebody_in_the_middle_is_found_by_his_certificate() {
        let his = Channel::Encrypted { certificate: [5; 32] };
        for seen in [
            [his, SEALED],
            [Channel::Plain, SEALED],
            [SEALED, Channel::Plain],
            [Channel::Plain, Channel::Local],
        ] {
            let found = through(Credentials::for_test(7, 1), "pcs1", seen, &Rules::default()).unwrap_err();
            assert_eq!(found.status, Status::WrongPassword, "{seen:?}");
        }
    }

    #[test]
    fn both_sides_learn_who_the_other_is() {
        let (client, server) = tool_to_mds(Credentials::for_test(7, 1), "pcs1").unwrap();
        assert_eq!(client, Peer::Tool);
        assert_eq!(server, Peer::Mds { mds: MdsId(1), generation: 5 });
    }

    #[test]
    fn wrong_key_and_wrong_cluster_are_refused_with_a_reason() {
        assert_eq!(
            tool_to_mds(Credentials::for_test(8, 1), "pcs1").unwrap_err().status,
            Status::WrongPassword
        );
        let other = tool_to_mds(Credentials::for_test(7, 1), "pcs2").unwrap_err();
        assert_eq!(other.status, Status::WrongCluster);
        assert!(other.reason.contains("pcs1") && other.reply.is_some());
    }

    #[test]
    fn a_forged_proof_is_refused_by_the_server() {
        let mut a = Acceptor::new(Credentials::for_test(7, 1), "pcs1", Peer::Tool, [2; 32]);
        let (_, hello) = Initiator::new(Credentials::for_test(8, 1), "pcs1", Peer::Tool, [1; 32]);
        a.on_frame(&hello, Channel::Plain, &Rules::default()).unwrap();
        let borrowed = Credentials::for_test(7, 2).prove(CLIENT, &[b"another hello"]);
        for forged in [None, borrowed, Credentials::for_test(8, 1).prove(CLIENT, &[])] {
            let about = about(ClusterInfo::default());
            let forged = message(Kind::Proof3, Status::Ok, &Proof3 { proof: forged, about });
            let refused = a.on_frame(&forged, Channel::Plain, &Rules::default()).unwrap_err();
            assert_eq!(refused.status, Status::WrongPassword);
        }
        let junk = Frame::new(Head::new(Kind::Proof3, 0), &[0; 32], base::Buf::empty());
        assert!(a.on_frame(&junk, Channel::Plain, &Rules::default()).is_err());
    }

    #[test]
    fn a_node_that_was_taken_out_is_told_so() {
        let rules = Rules { taken_out: [NodeId(2)].into(), ..Rules::default() };
        let came = |node| through(Credentials::for_test(7, node), "pcs1", [Channel::Plain; 2], &rules);
        assert!(came(3).is_ok());
        let refused = came(2).unwrap_err();
        assert_eq!(refused.status, Status::TakenOut);
        assert!(refused.reason.contains("node 2") && refused.reply.is_some(), "{refused:?}");
    }

    #[test]
    fn who_is_not_authenticated_is_told_so_by_itself() {
        let stranger = tool_to_mds(Credentials::Open, "pcs1").unwrap_err();
        assert_eq!(stranger.status, Status::WrongPassword);
        assert!(stranger.reason.contains("this node is not authenticated"), "{}", stranger.reason);
    }

    #[test]
    fn a_release_before_the_last_is_told_why_it_is_refused() {
        let mut acceptor = Acceptor::new(Credentials::Open, "pcs1", MDS, [2; 32]);
        let (mut us, _) = Initiator::new(Credentials::Open, "pcs1", Peer::Tool, [1; 32]);
        let hello = Hello { version_oldest: 2, version_newest: VERSION_OLDEST - 1, ..us.hello.clone() };
        let hello = message(Kind::Hello, Status::Ok, &hello);
        let refused = acceptor.on_frame(&hello, Channel::Plain, &Rules::default()).unwrap_err();
        assert_eq!(refused.status, Status::Version);
        assert!(
            refused.reason.contains(&format!("versions 2 to {}", VERSION_OLDEST - 1)),
            "{}",
            refused.reason
        );
        let reply = refused.reply.expect("the other side is told");
        assert_eq!(reply.encode().head[4], 2, "every release reads it");
        // An old server refuses us in the same way.
        let told = us.on_frame(&reply, Channel::Plain).unwrap_err().reason;
        assert!(told.starts_with("it answers \"peer speaks"), "{told}");
    }

    #[test]
    fn a_reason_is_short_and_has_no_control_characters() {
        let reason = "\x1b[2J\n".repeat(1000);
        let told = refused(&message(Kind::Refused, Status::Busy, &Refusal { reason })).reason;
        assert!(told.starts_with("?[2J??[2J?") && told.len() == MOST_REASON_BYTES, "{told}");
    }

    #[test]
    fn requests_before_authentication_are_refused() {
        let mut a = Acceptor::new(Credentials::for_test(7, 1), "pcs1", Peer::Tool, [2; 32]);
        assert!(
            a.on_frame(&Frame::bare(Head::new(Kind::Write, 1)), Channel::Plain, &Rules::default()).is_err()
        );
    }

    const MDS: Peer = Peer::Mds { mds: MdsId(1), generation: 1 };
    const CS: Peer = Peer::CsShard { cs: CsId(1), shard: ShardIndex(0), generation: 1 };
    const MOUNT: Peer = Peer::Client { client: ClientId(1), generation: 1 };

    #[test]
    fn a_connection_replaces_those_of_its_lane_and_a_fencing_one_those_of_all() {
        let replaces = |(lane, generation), (older_lane, older)| {
            Peer::lane(ClientId(1), lane, generation).replaces(&Peer::lane(ClientId(1), older_lane, older))
        };
        for (lane, older, expected) in
            [(0, 0, true), (2, 2, true), (2, 1, false), (0, 1, false), (1, 0, false)]
        {
            assert_eq!((replaces((lane, 5), (older, 4)), replaces((lane, 4), (older, 5))), (expected, false));
        }
        assert!(replaces((FENCING_LANE, 5), (3, 4)) && !replaces((FENCING_LANE, 4), (3, 5)));
        assert!(replaces((0, 5), (FENCING_LANE, 4)) && !replaces((3, 5), (FENCING_LANE, 4)));
    }

    const NONE: ClusterInfo = ClusterInfo { level: FeatureLevel::OLDEST, id: None };

    fn new_cluster(n: u8) -> ClusterInfo {
        ClusterInfo::of_new_cluster([n; 16])
    }

    fn not_finalized() -> ClusterInfo {
        ClusterInfo { level: FeatureLevel::OLDEST, ..new_cluster(2) }
    }

    /// Who a side is, the newest protocol that it speaks, and what it knows of its cluster.
    type Side = (Peer, u16, ClusterInfo);

    fn sides((peer, newest, cluster_info): Side, there: Side) -> (Initiator, Frame, Acceptor, Rules) {
        let (initiator, hello) = Initiator::up_to(newest, Credentials::for_test(7, 2), "pcs1", peer, [1; 32]);
        let acceptor = Acceptor::new(Credentials::for_test(7, 1), "pcs1", there.0, [2; 32]).up_to(there.1);
        (
            initiator.with_cluster_info(cluster_info),
            hello,
            acceptor,
            Rules { cluster_info: there.2, ..Rules::default() },
        )
    }

    /// A whole handshake: what initiator and acceptor have learned.
    fn meet(here: Side, there: Side) -> Result<[Agreed; 2], HandshakeFailed> {
        let (mut i, hello, mut a, rules) = sides(here, there);
        let Step::Send(challenge) = a.on_frame(&hello, SEALED, &rules)? else { panic!("no challenge") };
        let Step::Send(proof) = i.on_frame(&challenge, SEALED)? else { panic!("no proof") };
        a.on_frame(&proof, SEALED, &rules)?;
        Ok([i.agreed(), a.agreed()].map(|agreed| agreed.expect("finished").clone()))
    }

    #[test]
    fn both_sides_learn_release_and_cluster_info() {
        let [here, there] = meet((Peer::Tool, VERSION, NONE), (MDS, VERSION, new_cluster(2))).unwrap();
        let release = Release::of_this_program;
        assert_eq!(here, Agreed { version: VERSION, release: release(), cluster_info: new_cluster(2) });
        assert_eq!(there, Agreed { version: VERSION, release: release(), cluster_info: NONE });
    }

    #[test]
    fn the_last_release_takes_part_until_the_level_rises() {
        let (before, after) = (not_finalized(), new_cluster(2));
        for (ours, theirs) in [(VERSION, VERSION_OLDEST), (VERSION_OLDEST, VERSION)] {
            let agreed = meet((CS, ours, before), (MDS, theirs, before)).unwrap();
            assert_eq!(agreed.map(|a| a.version), [VERSION_OLDEST; 2]);
        }
        let (old, new) = ((VERSION_OLDEST, before), (VERSION, after));
        for (here, there) in [(old, new), (new, old)] {
            let refused = meet((CS, here.0, here.1), (MDS, there.0, there.1)).unwrap_err();
            assert_eq!(refused.status, Status::Version);
            assert!(refused.reason.contains(&format!("feature level {}", after.level)), "{}", refused.reason);
        }
        // The level rises in the middle of the handshake.
        let (mut i, hello, mut a, rules) = sides((MOUNT, VERSION_OLDEST, before), (MDS, VERSION, before));
        let Ok(Step::Send(challenge)) = a.on_frame(&hello, SEALED, &rules) else { panic!("no challenge") };
        let Ok(Step::Send(proof)) = i.on_frame(&challenge, SEALED) else { panic!("no proof") };
        let raised = Rules { cluster_info: after, ..rules };
        assert_eq!(a.on_frame(&proof, SEALED, &raised).unwrap_err().status, Status::Version);
    }

    #[test]
    fn a_cluster_that_the_last_release_has_not_finalized_is_refused() {
        let below = ClusterInfo { level: FeatureLevel(FeatureLevel::OLDEST.0 - 1), ..not_finalized() };
        for (peer, known) in [(Peer::Tool, NONE), (MOUNT, not_finalized()), (CS, not_finalized())] {
            let refused = meet((peer, VERSION, known), (MDS, VERSION_OLDEST, below)).unwrap_err();
            assert_eq!(
                (refused.status, refused.reason),
                (Status::Version, format!("the cluster is only at feature level {}", below.level))
            );
            // The last release shows a lower level until it has heard from the master.
            assert!(meet((peer, VERSION_OLDEST, below), (MDS, VERSION, not_finalized())).is_ok());
        }
        assert!(meet((MDS, VERSION, not_finalized()), (MDS, VERSION_OLDEST, below)).is_ok());
    }

    #[test]
    fn after_a_recovery_only_the_recovered_quorum_is_obeyed_and_the_lost_one_learns_it_from_servers() {
        let old = new_cluster(0xff); // Its counter wraps.
        let new = ClusterInfo { id: old.id.map(|id| id.advanced(5)), ..old };
        assert_eq!((old.merge(new), new.merge(old)), (Some(new), Some(new)));
        let status = |(here, ours), (there, theirs)| {
            meet((here, VERSION, ours), (there, VERSION, theirs)).map_or_else(|e| e.status, |_| Status::Ok)
        };
        for peer in [CS, MOUNT, Peer::Tool] {
            assert_eq!(status((peer, old), (MDS, new)), Status::Ok);
            assert_eq!(status((peer, old), (CS, new)), Status::NotReady);
            assert_eq!(status((peer, new), (CS, old)), Status::NotReady);
        }
        assert_eq!(status((MOUNT, new), (MDS, old)), Status::NotReady, "a client can't stop a server");
        for (here, there) in [((CS, new), (MDS, old)), ((MDS, new), (MDS, old)), ((MDS, old), (MDS, new))] {
            assert_eq!(status(here, there), Status::Superseded);
        }
        // A lost server that does not stop commands nobody.
        let (mut i, hello, mut a, rules) = sides((CS, VERSION, new), (MDS, VERSION, old));
        let Ok(Step::Send(challenge)) = a.on_frame(&hello, SEALED, &rules) else { panic!("no challenge") };
        assert!(i.on_frame(&challenge, SEALED).is_ok() && !i.may_send() && !i.met_foreign());
        assert!(i.on_frame(&Frame::bare(Head::new(Kind::Welcome, 0)), SEALED).is_err());
    }

    #[test]
    fn a_cluster_of_the_same_name_is_told_by_its_identity() {
        use Status::{Ok as Fine, WrongCluster};
        let (ours, other) = (new_cluster(2), new_cluster(4));
        let old = ClusterInfo { id: Some(crate::ClusterId::of_first_release("pcs1")), ..ours };
        let cases = [
            (CS, ours, MDS, ours, Fine),
            (CS, other, MDS, ours, WrongCluster),
            (CS, old, CS, ours, WrongCluster),
            (MDS, other, MDS, ours, WrongCluster),
            (MOUNT, other, CS, ours, WrongCluster),
            (Peer::Tool, other, MDS, ours, WrongCluster),
            // Only newcomers lack the identity.
            (Peer::Tool, NONE, MDS, ours, Fine),
            (CS, NONE, MDS, ours, WrongCluster),
            (MOUNT, NONE, CS, ours, WrongCluster),
            (MDS, ours, MDS, NONE, WrongCluster),
            (CS, ours, MDS, NONE, WrongCluster),
            (CS, NONE, MDS, old, WrongCluster),
        ];
        for (me, mine, peer, theirs, expected) in cases {
            let status = meet((me, VERSION, mine), (peer, VERSION, theirs))
                .map_or_else(|failed| failed.status, |_| Fine);
            assert_eq!(status, expected, "{me:?} with {mine:?} to {peer:?} with {theirs:?}");
        }
    }

    #[test]
    fn a_node_is_believed_to_be_a_server_only_if_it_has_that_role() {
        for (roles, claims, wants_mds, is_believed) in [
            (Roles::ADMIN, MDS, true, true),
            (Roles::MDS, MDS, true, true),
            (Roles::CS, CS, false, true),
            (Roles::CS, CS, true, false),
            (Roles::CS, MDS, false, false),
            (Roles::MDS, CS, false, false),
            (Roles::CLIENT, MDS, true, false),
            (Roles::CLIENT, CS, false, false),
            (Roles::CLIENT, Peer::Tool, false, false),
        ] {
            let (tool, hello) = Initiator::new(Credentials::for_test(7, 1), "pcs1", Peer::Tool, [1; 32]);
            let mut tool = if wants_mds { tool.expecting_mds() } else { tool };
            let key = Credentials::for_test_with(7, 2, Rights::of(roles));
            let step =
                Acceptor::new(key, "pcs1", claims, [2; 32]).on_frame(&hello, SEALED, &Rules::default());
            let Ok(Step::Send(challenge)) = step else { panic!("no challenge") };
            let refusal = tool.on_frame(&challenge, SEALED).err().map(|failed| failed.status);
            assert_eq!(refusal, (!is_believed).then_some(Status::Denied), "{roles} as {claims:?}");
            assert_eq!(tool.may_send(), is_believed);
        }
    }

    #[test]
    fn the_proofs_cover_the_cluster_info() {
        let (mut i, hello, mut a, rules) =
            sides((CS, VERSION, new_cluster(2)), (MDS, VERSION, new_cluster(2)));
        let Ok(Step::Send(challenge)) = a.on_frame(&hello, SEALED, &rules) else { panic!("no challenge") };
        let changed =
            Challenge3 { about: about(new_cluster(4)), ..decode!(Challenge3, &challenge.meta).unwrap() };
        let refused = i.on_frame(&message(Kind::Challenge3, Status::Ok, &changed), SEALED).unwrap_err();
        assert!(refused.status == Status::WrongPassword && !i.met_foreign());
        let Ok(Step::Send(proof)) = i.on_frame(&challenge, SEALED) else { panic!("no proof") };
        let changed = Proof3 { about: about(NONE), ..decode!(Proof3, &proof.meta).unwrap() };
        let refused = a.on_frame(&message(Kind::Proof3, Status::Ok, &changed), SEALED, &rules).unwrap_err();
        assert_eq!(refused.status, Status::WrongPassword);
    }
}
