//! Connections between the gateways of a target. Other gateways open them to the owner; each begins with a [`Hello`].
//!
//! - *Line*: one per target. The owner sends a byte every [`WORD_EVERY`]; the other one does when the record changed.
//! - *Passage*: one per connection of an initiator. It carries the initiator's bytes, from the login on, and the
//!   owner's answers. Only the owner handles the protocol.
//!
//! Being passed on gives an initiator no rights: it still has to log in at the owner. But a target may let in everybody
//! who reaches its portals. So a [`Hello`] has the owner's token, which only nodes of the cluster can read.
//!
//! In a cluster that encrypts, both kinds go through TLS. The owner's record names its certificate, beside the token.

use crate::gateway::{Arrival, Entrance, Gateway};
use crate::ownership::{Role, Started};
use crate::record::Owner;
use crate::tunnel::Tunnel;
use iscsi::PortalGroup;
use serde::{Deserialize, Serialize};
use shards::blocking::InTime;
use shards::tls::{self, Tls};
use std::collections::VecDeque;
use std::io::{self, ErrorKind, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

const WORD: [u8; 1] = [b'\n'];
const WORD_EVERY: Duration = Duration::from_millis(300);
/// An owner that is silent for this long has failed. If it still works, trying to take its files does no harm.
const SILENCE: Duration = Duration::from_secs(3);
const FIRST_WORD: Duration = Duration::from_secs(1);
const CONNECT_TIME: Duration = Duration::from_secs(1);
/// How often a gateway that is not the owner looks for changes of the record.
const REFRESH_EVERY: Duration = Duration::from_secs(5);
/// How long an initiator's login waits until the target has an owner. Initiators wait for 15 s and more.
const OWNER_TIME: Duration = Duration::from_secs(14);
const MAX_HELLO_BYTES: u16 = 4096;
/// A connection that has not shown the token within this time is closed.
const HELLO_TIME: Duration = Duration::from_secs(3);
/// Most connections at a time that have not shown the token yet. For a further one, the oldest is closed.
const MAX_UNKNOWN_PEERS: usize = 1024;
const PASSAGE_BYTES: usize = 256 << 10;

#[derive(Serialize, Deserialize)]
enum Hello {
    Line { iqn: String, token: u128 },
    Passage { iqn: String, group: PortalGroup, initiator: SocketAddr, token: u128 },
}

/// Why we stopped following an owner.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Followed {
    /// Nobody listens there, or only a gateway that does not have the target. The owner's process has ended, has given
    /// up the files, or has been cut off from the cluster for so long that it does not use them any more.
    Gone,
    Silent,
    /// The line broke.
    Broken,
}

fn greet(gateway: &Gateway, owner: &Owner, hello: &Hello) -> io::Result<TcpStream> {
    let mut stream = TcpStream::connect_timeout(&owner.address, CONNECT_TIME)?;
    stream.set_nodelay(true)?;
    if let Some(certificate) = owner.certificate
        && gateway.store().cluster().encrypts().map_err(io::Error::other)?
    {
        let tls = Tls::caller().map_err(io::Error::other)?;
        let tunnel = Tunnel::shake_hands(stream, tls, Instant::now() + FIRST_WORD)?;
        if !tunnel.leads_to(certificate) {
            return Err(io::Error::new(
                ErrorKind::ConnectionRefused,
                "another process has the owner's address",
            ));
        }
        stream = tunnel.open()?;
    }
    let text = serde_json::to_vec(hello)?;
    let length = (text.len() as u16).to_be_bytes();
    stream.write_all(&[&length[..], &text].concat())?;
    Ok(stream)
}

/// Keeps the line to an owner for as long as it answers.
pub fn follow(gateway: &Gateway, started: &Started, owner: &Owner) -> Followed {
    let mut line = match greet(gateway, owner, &Hello::Line { iqn: started.iqn.clone(), token: owner.token })
    {
        Ok(line) => line,
        Err(error) if error.kind() == ErrorKind::ConnectionRefused => return Followed::Gone,
        Err(_) => return Followed::Silent,
    };
    let mut has_spoken = false;
    let mut refreshed_at = Instant::now();
    loop {
        let timeout = if has_spoken { SILENCE } else { FIRST_WORD };
        let heard = line.set_read_timeout(Some(timeout)).and_then(|()| line.read(&mut [0; 64]));
        match heard {
            Ok(0) if has_spoken => return Followed::Broken,
            Ok(0) => return Followed::Gone,
            Ok(_) if started.is_ending() => return Followed::Broken,
            Ok(_) if has_spoken && refreshed_at.elapsed() < REFRESH_EVERY => {}
            Ok(_) if has_spoken => {
                if let Err(error) = gateway.refresh(&started.iqn) {
                    tracing::debug!(iqn = started.iqn, %error, "iscsi_target_not_read");
                }
                refreshed_at = Instant::now();
            }
            Ok(_) => {
                has_spoken = true;
                started.follows(owner, &line);
            }
            Err(error) if error.kind() == ErrorKind::WouldBlock => return Followed::Silent,
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            Err(_) => return Followed::Broken,
        }
    }
}

pub fn tell(mut line: &TcpStream) {
    let _ = line.write_all(&WORD); // If it broke, the owner reads the record after the next connect.
}

/// Answers other gateways, on threads that end with the process.
pub fn listen(gateway: &Arc<Gateway>, listener: TcpListener) {
    let gateway = Arc::downgrade(gateway);
    std::thread::spawn(move || {
        // The oldest first. They belong to their threads.
        let mut unknown_peers: VecDeque<Weak<TcpStream>> = VecDeque::new();
        for stream in listener.incoming() {
            let Some(gateway) = gateway.upgrade() else { return };
            let Ok(stream) = stream else {
                // Perhaps too many open files. There may be room later.
                std::thread::sleep(Duration::from_millis(10));
                continue;
            };
            let unknown_peer = Arc::new(stream);
            unknown_peers.retain(|other| other.strong_count() > 0);
            unknown_peers.push_back(Arc::downgrade(&unknown_peer));
            if unknown_peers.len() > MAX_UNKNOWN_PEERS
                && let Some(oldest) = unknown_peers.pop_front().and_then(|oldest| oldest.upgrade())
            {
                let _ = oldest.shutdown(Shutdown::Both); // An error means that it was closed already.
            }
            // If there is no thread, the other gateway tries again.
            let _ = std::thread::Builder::new().spawn(move || {
                if let Err(error) = answer(&gateway, unknown_peer) {
                    tracing::debug!(%error, "iscsi_gateway_left");
                }
            });
        }
    });
}

fn answer(gateway: &Arc<Gateway>, unknown_peer: Arc<TcpStream>) -> io::Result<()> {
    let until = Instant::now() + HELLO_TIME;
    let mut first = [0];
    unknown_peer.set_read_timeout(Some(HELLO_TIME))?;
    unknown_peer.peek(&mut first)?;
    // No length of a plain hello begins with this byte.
    let mut decrypted = None;
    if first == [tls::FIRST_BYTE] {
        let tls = Tls::listener().map_err(io::Error::other)?;
        decrypted = Some(Tunnel::shake_hands(unknown_peer.try_clone()?, tls, until)?.open()?);
    }
    let mut greeting = InTime { stream: decrypted.as_ref().unwrap_or(&*unknown_peer), until };
    let mut length = [0; 2];
    greeting.read_exact(&mut length)?;
    let mut text = vec![0; u16::from_be_bytes(length).min(MAX_HELLO_BYTES).into()];
    greeting.read_exact(&mut text)?;
    let hello: Hello = serde_json::from_slice(&text)?;
    let (Hello::Line { token, .. } | Hello::Passage { token, .. }) = &hello;
    // As these are numbers, the time that this takes tells nothing about ours.
    if *token != gateway.identity().token {
        return Err(io::Error::new(
            ErrorKind::PermissionDenied,
            "the peer does not know this gateway's token",
        ));
    }
    // If somebody else has it too, it is just being closed to make room.
    let Some(stream) = Arc::into_inner(unknown_peer) else { return Ok(()) };
    let stream = decrypted.unwrap_or(stream);
    match hello {
        Hello::Line { iqn, .. } => speak(gateway, &iqn, stream),
        Hello::Passage { iqn, group, initiator, .. } => {
            if gateway.is_owner(&iqn) {
                let entrance = Entrance::Gateway { iqn, group };
                gateway.assign(Arrival { stream, entrance, peer: initiator, first: Vec::new() });
            }
            Ok(())
        }
    }
}

fn speak(gateway: &Arc<Gateway>, iqn: &str, mut stream: TcpStream) -> io::Result<()> {
    stream.set_read_timeout(Some(WORD_EVERY))?;
    let mut has_changed = true;
    while gateway.is_owner(iqn) {
        if has_changed && let Err(error) = gateway.refresh(iqn) {
            tracing::warn!(iqn, %error, "iscsi_record_not_read");
        }
        stream.write_all(&WORD)?;
        has_changed = match stream.read(&mut [0; 64]) {
            // Perhaps the other gateway has stopped serving the target.
            Ok(0) => return gateway.refresh(iqn).map_err(io::Error::other),
            Ok(_) => true,
            Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) => false,
            Err(error) => return Err(error),
        };
    }
    Ok(())
}

/// Passes an initiator on to the owner of the target; on a thread of its own.
pub fn pass_on(gateway: &Gateway, started: &Started, group: PortalGroup, arrival: Arrival) {
    let began = Instant::now();
    while let Some(left) = OWNER_TIME.checked_sub(began.elapsed()) {
        match started.settled(left) {
            Ok(Role::Owner) => return gateway.assign(arrival),
            Ok(Role::Passing(owner)) => {
                let (iqn, initiator, token) = (started.iqn.clone(), arrival.peer, owner.token);
                let hello = Hello::Passage { iqn, group, initiator, token };
                match greet(gateway, &owner, &hello) {
                    Ok(passage) => {
                        if let Err(error) = carry(started, &owner, arrival, passage) {
                            tracing::debug!(%error, "iscsi_passage_ended");
                        }
                        return;
                    }
                    // The owner has failed. We notice that soon, and then there is a new one.
                    Err(_) => std::thread::sleep(Duration::from_millis(50)),
                }
            }
            Ok(Role::Seeking(_)) | Err(_) => return,
        }
    }
}

fn carry(started: &Started, owner: &Owner, arrival: Arrival, passage: TcpStream) -> io::Result<()> {
    let Arrival { stream: initiator, first, peer, .. } = arrival;
    initiator.set_nonblocking(false)?;
    if !started.admit(owner, peer, [initiator.try_clone()?, passage.try_clone()?]) {
        return Ok(());
    }
    let carried = std::thread::scope(|scope| {
        (&passage).write_all(&first)?;
        std::thread::Builder::new().spawn_scoped(scope, || pump(&passage, &initiator))?;
        pump(&initiator, &passage);
        Ok(())
    });
    started.dismiss(peer);
    carried
}

/// Moves bytes until one side ends, then closes both.
fn pump(mut from: &TcpStream, mut to: &TcpStream) {
    let mut bytes = vec![0; PASSAGE_BYTES];
    loop {
        match from.read(&mut bytes) {
            Ok(0) => break,
            Ok(count) if to.write_all(&bytes[..count]).is_ok() => {}
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            Ok(_) | Err(_) => break,
        }
    }
    // An error means that it was closed already.
    let _ = (from.shutdown(Shutdown::Both), to.shutdown(Shutdown::Both));
}
