//! How a node that knows the password joins a cluster, as two sans-io state machines. SPAKE2 proves to each side that
//! the other knows the password's digest. An eavesdropper learns nothing, and an attacker learns only whether one
//! guess was right, so passwords can't be tried offline.
//!
//! node                                    metadata server
//!   AskSalt {cluster}                        →
//!                                            ←  SaltReply {salt, master}
//!   Try {message}                            →
//!                                            ←  TryReply {message}
//!   JoinProof {confirmation}                 →
//!                                            ←  Right {confirmation}     (or Refused at any step)
//!   MdsRequest AddNode {public key}          →  …
//!
//! A host with a token ([`crate::token`]) sends TokenTry in place of Try, and proves the token's digest in the same way.
//!
//! The exchange runs inside TLS, whose certificate is part of the proofs, so a man in the middle can't relay them.
//! The node confirms first, so that the server notices a wrong guess and can count it.

use crate::auth::{PasswordDigest, PasswordSalt};
use crate::hello::{HandshakeFailed, message, refused};
use crate::token::{Token, TokenDigest, TokenId};
use crate::{Frame, Head, Kind, Status};
use base::Channel;
use hmac::{Hmac, Mac};
use rkyv::{Archive, Deserialize, Serialize};
use sha2::Sha256;
use spake2::{Ed25519Group, Identity, Password, Spake2};
use std::net::SocketAddr;

#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub struct AskSalt {
    pub cluster: String,
}

#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub struct SaltReply {
    pub salt: PasswordSalt,
    /// The master, which alone can admit a node; `None` if this server does not know it.
    pub master: Option<SocketAddr>,
}

/// Adapts the caller's source of random numbers, which returns 64 bits per call.
struct Random<'a>(&'a mut dyn FnMut() -> u64);

impl rand_core::RngCore for Random<'_> {
    fn next_u32(&mut self) -> u32 {
        (self.0)() as u32
    }
    fn next_u64(&mut self) -> u64 {
        (self.0)()
    }
    fn fill_bytes(&mut self, dest: &mut [u8]) {
        rand_core::impls::fill_bytes_via_next(self, dest);
    }
    fn try_fill_bytes(&mut self, dest: &mut [u8]) -> Result<(), rand_core::Error> {
        self.fill_bytes(dest);
        Ok(())
    }
}
impl rand_core::CryptoRng for Random<'_> {}

/// The key that both sides share after the exchange if they hold the same digest.
struct Shared(Vec<u8>);

impl Shared {
    fn confirmation(&self, whose: &[u8]) -> Hmac<Sha256> {
        let mut mac = <Hmac<Sha256> as Mac>::new_from_slice(&self.0).expect("HMAC takes any key length");
        mac.update(whose);
        mac
    }

    fn confirm(&self, whose: &[u8]) -> [u8; 32] {
        self.confirmation(whose).finalize().into_bytes().into()
    }

    /// Compares in constant time.
    fn is_confirmed(&self, whose: &[u8], by: &[u8]) -> bool {
        self.confirmation(whose).verify_slice(by).is_ok()
    }
}

const NODE: &[u8] = b"pstorage node 1";
const SERVER: &[u8] = b"pstorage metadata server 1";

/// The identities of both sides in the exchange. The server's contains the cluster and the channel's certificate.
fn identities(cluster: &str, certificate: &[u8; 32]) -> (Identity, Identity) {
    let server = [SERVER, certificate, cluster.as_bytes()].concat();
    (Identity::new(NODE), Identity::new(&server))
}

fn bare(kind: Kind, meta: &[u8]) -> Frame {
    Frame::new(Head::new(kind, 0), meta, base::Buf::empty())
}

fn fail(status: Status, reason: impl Into<String>) -> HandshakeFailed {
    HandshakeFailed::new(status, reason.into())
}

fn certificate(channel: Channel) -> Result<[u8; 32], HandshakeFailed> {
    channel.certificate().ok_or_else(|| fail(Status::NotEncrypted, "a node can join only through TLS"))
}

/// Asks a metadata server for the salt; [`read_salt`] reads the reply.
pub fn ask_salt(cluster: &str) -> Frame {
    message(Kind::PasswordSalt, Status::Ok, &AskSalt { cluster: cluster.into() })
}

pub fn read_salt(frame: &Frame) -> Result<SaltReply, HandshakeFailed> {
    match frame.head.kind {
        Kind::PasswordSaltReply => {
            let reply = decode!(SaltReply, &frame.meta).map_err(|e| fail(Status::BadRequest, e))?;
            reply.salt.check().map_err(|e| fail(Status::BadRequest, e))?;
            Ok(reply)
        }
        Kind::Refused => Err(refused(frame)),
        other => Err(fail(Status::BadRequest, format!("{other:?} instead of the password's salt"))),
    }
}

/// The joining node.
pub struct Joiner {
    state: Option<Spake2<Ed25519Group>>,
    shared: Option<Shared>,
}

impl Joiner {
    /// Returns the state machine and the Try to send. `channel`: as this side sees it.
    pub fn new(
        digest: &PasswordDigest,
        cluster: &str,
        channel: Channel,
        random: &mut dyn FnMut() -> u64,
    ) -> Result<(Joiner, Frame), HandshakeFailed> {
        let (node, server) = identities(cluster, &certificate(channel)?);
        let (state, out) = Spake2::<Ed25519Group>::start_a_with_rng(
            &Password::new(digest.digest),
            &node,
            &server,
            Random(random),
        );
        Ok((Joiner { state: Some(state), shared: None }, bare(Kind::Try, &out)))
    }

    /// The same for a host that has a token.
    pub fn with_token(
        token: &Token,
        cluster: &str,
        channel: Channel,
        random: &mut dyn FnMut() -> u64,
    ) -> Result<(Joiner, Frame), HandshakeFailed> {
        let (joiner, first) = Joiner::new(&token.digest().as_password(), cluster, channel, random)?;
        Ok((joiner, bare(Kind::TokenTry, &[&token.id.0.to_le_bytes()[..], &first.meta].concat())))
    }

    /// The frame to send next, or `None` when the server has proved that it knows the password and admits the node.
    pub fn on_frame(&mut self, frame: &Frame) -> Result<Option<Frame>, HandshakeFailed> {
        match (frame.head.kind, self.state.take(), &self.shared) {
            (Kind::TryReply, Some(state), None) => {
                let key = state.finish(&frame.meta);
                let shared =
                    Shared(key.map_err(|e| fail(Status::BadRequest, format!("the server's part: {e:?}")))?);
                let proof = bare(Kind::JoinProof, &shared.confirm(NODE));
                self.shared = Some(shared);
                Ok(Some(proof))
            }
            (Kind::Right, None, Some(shared)) if shared.is_confirmed(SERVER, &frame.meta) => Ok(None),
            (Kind::Right, ..) => {
                Err(fail(Status::WrongPassword, "the server does not know the password itself"))
            }
            (Kind::Refused, ..) => Err(refused(frame)),
            (other, ..) => Err(fail(Status::BadRequest, format!("{other:?} while joining"))),
        }
    }
}

/// The metadata server that admits nodes.
pub struct Gate {
    cluster: String,
    digest: PasswordDigest,
    /// The salt was sent. It is sent only once.
    is_asked: bool,
    shared: Option<Shared>,
    /// What the latest exchange proves, if not the password.
    token: Option<TokenId>,
}

/// What to do after a frame.
pub enum GateStep {
    /// Send this and wait for the next frame.
    Send(Frame),
    /// Send this. The node knows the password, and may now ask for its certificate, but for nothing else.
    Open(Frame),
}

impl Gate {
    pub fn new(cluster: &str, digest: PasswordDigest) -> Gate {
        Gate { cluster: cluster.into(), digest, is_asked: false, shared: None, token: None }
    }

    /// Once the gate is open: the token that the node has proved. `None`: it has proved the password.
    pub fn token(&self) -> Option<TokenId> {
        self.token
    }

    /// Like [`Gate::on_frame`], and also admits hosts that have one of these tokens.
    pub fn on_frame_with(
        &mut self,
        tokens: &[(TokenId, TokenDigest)],
        frame: &Frame,
        channel: Channel,
        master: Option<SocketAddr>,
        random: &mut dyn FnMut() -> u64,
    ) -> Result<GateStep, HandshakeFailed> {
        if frame.head.kind != Kind::TokenTry || self.shared.is_some() {
            return self.on_frame(frame, channel, master, random);
        }
        let (id, message) =
            frame.meta.split_first_chunk().ok_or_else(|| fail(Status::BadRequest, "no token is named"))?;
        let id = TokenId(u32::from_le_bytes(*id));
        let Some((_, digest)) = tokens.iter().find(|(known, _)| *known == id) else {
            let reason = format!("token {id} was revoked, has expired, or is of another cluster");
            return Err(fail(Status::WrongPassword, reason));
        };
        self.reply_to_try(Some(id), digest.0, message, &certificate(channel)?, random)
    }

    fn reply_to_try(
        &mut self,
        token: Option<TokenId>,
        digest: [u8; 32],
        message: &[u8],
        certificate: &[u8; 32],
        random: &mut dyn FnMut() -> u64,
    ) -> Result<GateStep, HandshakeFailed> {
        let (node, server) = identities(&self.cluster, certificate);
        let (state, out) =
            Spake2::<Ed25519Group>::start_b_with_rng(&Password::new(digest), &node, &server, Random(random));
        let key =
            state.finish(message).map_err(|e| fail(Status::BadRequest, format!("the node's part: {e:?}")))?;
        (self.shared, self.token) = (Some(Shared(key)), token);
        Ok(GateStep::Send(bare(Kind::TryReply, &out)))
    }

    /// `master` is sent with the salt.
    pub fn on_frame(
        &mut self,
        frame: &Frame,
        channel: Channel,
        master: Option<SocketAddr>,
        random: &mut dyn FnMut() -> u64,
    ) -> Result<GateStep, HandshakeFailed> {
        let certificate = certificate(channel)?;
        match (frame.head.kind, self.shared.take()) {
            (Kind::PasswordSalt, None) if !std::mem::replace(&mut self.is_asked, true) => {
                let asked = decode!(AskSalt, &frame.meta).map_err(|e| fail(Status::BadRequest, e))?;
                if asked.cluster != self.cluster {
                    return Err(crate::hello::other_cluster(&self.cluster, &asked.cluster));
                }
                let reply = SaltReply { salt: self.digest.salt, master };
                Ok(GateStep::Send(message(Kind::PasswordSaltReply, Status::Ok, &reply)))
            }
            (Kind::Try, None) => {
                self.reply_to_try(None, self.digest.digest, &frame.meta, &certificate, random)
            }
            (Kind::JoinProof, Some(shared)) => match shared.is_confirmed(NODE, &frame.meta) {
                true => Ok(GateStep::Open(bare(Kind::Right, &shared.confirm(SERVER)))),
                false if self.token.is_some() => {
                    Err(fail(Status::WrongPassword, "wrong token for this cluster"))
                }
                false => Err(fail(Status::WrongPassword, "wrong password for this cluster")),
            },
            (other, _) => Err(fail(Status::NotReady, format!("{other:?} before authentication"))),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SEALED: Channel = Channel::Encrypted { certificate: [4; 32] };

    fn digest(password: &str) -> PasswordDigest {
        let salt = PasswordSalt { salt: [3; 16], memory_kib: 8 << 10, passes: 1, lanes: 1 };
        PasswordDigest::new(password, salt).unwrap()
    }

    /// Whether both sides accept each other. The channel is given as the node and the server see it.
    fn join(theirs: &str, clusters: [&str; 2], [here, there]: [Channel; 2]) -> Result<(), HandshakeFailed> {
        let mut seed = 7u64;
        let mut random = || {
            seed = seed.wrapping_mul(6364136223846793005).wrapping_add(1442695040888963407);
            seed
        };
        let mut gate = Gate::new(clusters[1], digest("secret"));
        let GateStep::Send(salt) = gate.on_frame(&ask_salt(clusters[0]), there, None, &mut random)? else {
            panic!("the salt is expected")
        };
        assert_eq!(read_salt(&salt)?.salt, digest("secret").salt);
        let (mut joiner, first) = Joiner::new(&digest(theirs), clusters[0], here, &mut random)?;
        let GateStep::Send(reply) = gate.on_frame(&first, there, None, &mut random)? else { panic!() };
        let proof = joiner.on_frame(&reply)?.expect("a proof");
        let GateStep::Open(right) = gate.on_frame(&proof, there, None, &mut random)? else { panic!() };
        assert_eq!(joiner.on_frame(&right)?, None);
        Ok(())
    }

    #[test]
    fn who_knows_the_password_comes_in_and_nobody_else() {
        join("secret", ["pcs1", "pcs1"], [SEALED; 2]).unwrap();
        let wrong = join("guess", ["pcs1", "pcs1"], [SEALED; 2]).unwrap_err();
        assert_eq!(wrong.status, Status::WrongPassword);
        let other = join("secret", ["pcs1", "pcs2"], [SEALED; 2]).unwrap_err();
        assert_eq!(other.status, Status::WrongCluster);
    }

    #[test]
    fn somebody_in_the_middle_and_plain_channels_do_not_get_in() {
        let his = Channel::Encrypted { certificate: [5; 32] };
        let found = join("secret", ["pcs1", "pcs1"], [his, SEALED]).unwrap_err();
        assert_eq!(found.status, Status::WrongPassword);
        let plain = join("secret", ["pcs1", "pcs1"], [Channel::Plain; 2]).unwrap_err();
        assert_eq!(plain.status, Status::NotEncrypted);
    }

    #[test]
    fn a_token_opens_the_gate_for_itself_and_not_for_the_password() {
        let (token, guess) = (Token::new([1; 4], [2; 16]), Token::new([1; 4], [3; 16]));
        let tokens = [(token.id, token.digest())];
        let opens = |(mut joiner, first): (Joiner, Frame)| {
            let mut gate = Gate::new("pcs1", digest("secret"));
            let mut step = |frame: &Frame| gate.on_frame_with(&tokens, frame, SEALED, None, &mut || 9);
            let GateStep::Send(reply) = step(&first)? else { panic!("open too early") };
            let GateStep::Open(right) = step(&joiner.on_frame(&reply)?.expect("a proof"))? else { panic!() };
            joiner.on_frame(&right).map(|_| gate.token())
        };
        let with = |token| Joiner::with_token(token, "pcs1", SEALED, &mut || 3).unwrap();
        let as_password = |digest| Joiner::new(&digest, "pcs1", SEALED, &mut || 3).unwrap();
        assert_eq!(opens(with(&token)), Ok(Some(token.id)));
        assert_eq!(opens(as_password(digest("secret"))), Ok(None));
        let unknown = Token::new([4; 4], [2; 16]);
        for wrong in [with(&guess), with(&unknown), as_password(token.digest().as_password())] {
            assert_eq!(opens(wrong).unwrap_err().status, Status::WrongPassword);
        }
    }

    #[test]
    fn one_try_per_exchange_and_nothing_out_of_order() {
        let mut zero = || 0;
        let mut gate = Gate::new("pcs1", digest("secret"));
        let proof = bare(Kind::JoinProof, &[0; 32]);
        assert!(gate.on_frame(&proof, SEALED, None, &mut zero).is_err(), "a proof of nothing");
        let junk = bare(Kind::Try, b"junk");
        assert!(gate.on_frame(&junk, SEALED, None, &mut zero).is_err());
        let (mut joiner, first) = Joiner::new(&digest("guess"), "pcs1", SEALED, &mut || 3).unwrap();
        let Ok(GateStep::Send(reply)) = gate.on_frame(&first, SEALED, None, &mut || 9) else { panic!() };
        let guess = joiner.on_frame(&reply).unwrap().expect("a proof");
        assert!(gate.on_frame(&guess, SEALED, None, &mut zero).is_err(), "wrong");
        assert!(
            gate.on_frame(&guess, SEALED, None, &mut zero).is_err(),
            "no second guess at the same exchange"
        );
        // The salt is sent only once.
        let mut gate = Gate::new("pcs1", digest("secret"));
        assert!(gate.on_frame(&ask_salt("pcs1"), SEALED, None, &mut zero).is_ok());
        assert!(gate.on_frame(&ask_salt("pcs1"), SEALED, None, &mut zero).is_err());
        // An invalid name is not repeated.
        let long = Gate::new("pcs1", digest("secret")).on_frame(
            &ask_salt(&"x".repeat(4 << 20)),
            SEALED,
            None,
            &mut zero,
        );
        assert!(long.is_err_and(|failed| failed.reason.len() < 100));
        // A server that does not know the password can't take a node in.
        let (mut joiner, _) = Joiner::new(&digest("secret"), "pcs1", SEALED, &mut || 3).unwrap();
        joiner.on_frame(&reply).unwrap().expect("a proof");
        let lie = joiner.on_frame(&bare(Kind::Right, &[1; 32])).unwrap_err();
        assert_eq!(lie.status, Status::WrongPassword);
    }
}
