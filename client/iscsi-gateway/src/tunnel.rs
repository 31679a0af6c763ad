//! TLS between gateways. Two threads stand between the network and a local socket, so that an encrypted connection is
//! used as a plain one is.

use shards::blocking::InTime;
use shards::tls::{Channel, Tls};
use std::io::{self, ErrorKind, Read, Write};
use std::net::{Shutdown, TcpStream};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

/// Several records of TLS.
const PIECE_BYTES: usize = 64 << 10;
/// Closing the plain end does not wake a thread that sends, so this frees it from a peer that hangs.
const SEND_TIME: Duration = Duration::from_secs(60);

/// A connection whose handshake is complete.
pub struct Tunnel {
    network: TcpStream,
    cipher: Mutex<Cipher>,
}

struct Cipher {
    tls: Tls,
    /// Received, but not decrypted yet.
    received: Vec<u8>,
    /// Decrypted, but not passed on yet.
    plain: Vec<u8>,
    /// To be sent, in this order.
    sealed: Vec<u8>,
}

impl Cipher {
    fn receive(&mut self, bytes: &[u8]) -> io::Result<()> {
        let Cipher { tls, received, plain, sealed } = self;
        received.extend_from_slice(bytes);
        let used = tls.receive(received, sealed, |bytes| {
            plain.extend_from_slice(bytes);
            Ok(())
        });
        received.drain(..used.map_err(|why| io::Error::new(ErrorKind::InvalidData, why))?);
        Ok(())
    }
}

/// Fails at the end of the stream.
fn read_some(mut from: impl Read, room: &mut [u8]) -> io::Result<&[u8]> {
    loop {
        match from.read(room) {
            Ok(0) => return Err(ErrorKind::UnexpectedEof.into()),
            Ok(count) => return Ok(&room[..count]),
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
}

impl Tunnel {
    pub fn shake_hands(network: TcpStream, tls: Tls, until: Instant) -> io::Result<Tunnel> {
        network.set_nodelay(true)?;
        network.set_write_timeout(Some(SEND_TIME))?;
        let mut cipher = Cipher { tls, received: Vec::new(), plain: Vec::new(), sealed: Vec::new() };
        cipher.receive(&[])?;
        loop {
            (&network).write_all(&std::mem::take(&mut cipher.sealed))?;
            if cipher.tls.channel().is_some() {
                network.set_read_timeout(None)?;
                return Ok(Tunnel { network, cipher: Mutex::new(cipher) });
            }
            cipher.receive(read_some(InTime { stream: &network, until }, &mut [0; 4096])?)?;
        }
    }

    /// Whether the listener has shown the certificate with this digest.
    pub fn leads_to(&self, certificate: [u8; 32]) -> bool {
        self.cipher().tls.channel() == Some(Channel::Encrypted { certificate })
    }

    /// Returns the plain end. It is a Unix socket, so it has no addresses and no options of TCP. The threads end when
    /// either it or the connection is closed.
    pub fn open(self) -> io::Result<TcpStream> {
        let (theirs, ours) = UnixStream::pair()?;
        let outward = Arc::new((self, ours));
        let inward = outward.clone();
        // An error only says how the connection has ended.
        std::thread::Builder::new().spawn(move || {
            let (tunnel, plain) = &*outward;
            let _ = tunnel.send_all(plain);
            let _ = (tunnel.network.shutdown(Shutdown::Both), plain.shutdown(Shutdown::Both));
        })?;
        std::thread::Builder::new().spawn(move || {
            let (tunnel, plain) = &*inward;
            let _ = tunnel.receive_all(plain);
            // The other thread sends what is left, and closes the connection.
            let _ = plain.shutdown(Shutdown::Both);
        })?;
        Ok(OwnedFd::from(theirs).into())
    }

    fn cipher(&self) -> MutexGuard<'_, Cipher> {
        self.cipher.lock().expect("no panic under this lock")
    }

    fn send_all(&self, plain: &UnixStream) -> io::Result<()> {
        let (mut room, mut sending) = (vec![0; PIECE_BYTES], Vec::new());
        loop {
            let bytes = read_some(plain, &mut room)?;
            let mut cipher = self.cipher();
            let Cipher { tls, sealed, .. } = &mut *cipher;
            tls.seal(bytes, sealed).map_err(io::Error::other)?;
            std::mem::swap(sealed, &mut sending);
            drop(cipher);
            (&self.network).write_all(&sending)?;
            sending.clear();
        }
    }

    fn receive_all(&self, mut plain: &UnixStream) -> io::Result<()> {
        let (mut room, mut passing) = (vec![0; PIECE_BYTES], Vec::new());
        // The first bytes may have come with the end of the handshake.
        let mut bytes: &[u8] = &[];
        loop {
            let mut cipher = self.cipher();
            cipher.receive(bytes)?;
            std::mem::swap(&mut cipher.plain, &mut passing);
            drop(cipher);
            plain.write_all(&passing)?;
            passing.clear();
            bytes = read_some(&self.network, &mut room)?;
        }
    }
}
