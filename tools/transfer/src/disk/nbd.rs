//! An export of an NBD server as a [`Disk`]. The server may be a `qemu-nbd` that runs only for this.

use super::error::at;
use super::location::Address;
use super::qemu::Server;
use super::{Disk, DiskError, Map, Result, TIMEOUT};
use client::nbd::remote::{Remote, RemoteError};
use shards::Buf;
use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::ops::Range;
use std::os::unix::net::UnixStream;

trait Stream: Read + Write + Send {}

impl<S: Read + Write + Send> Stream for S {}

pub struct Nbd {
    remote: Remote<Box<dyn Stream>>,
    peer: Peer,
}

struct Peer {
    name: String,
    server: Option<Server>,
}

impl Peer {
    /// When `qemu-nbd` has ended, its own words say why.
    fn failed(&mut self, source: RemoteError) -> DiskError {
        let name = self.name.clone();
        match self.server.as_mut().map(Server::said) {
            Some(said) if matches!(source, RemoteError::Io(_)) && !said.is_empty() => {
                DiskError::Qemu { name, said }
            }
            _ => DiskError::Nbd { name, source },
        }
    }
}

fn over_unix(stream: UnixStream) -> io::Result<Box<dyn Stream>> {
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream.set_write_timeout(Some(TIMEOUT))?;
    Ok(Box::new(stream))
}

fn over_tcp(stream: TcpStream) -> io::Result<Box<dyn Stream>> {
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream.set_write_timeout(Some(TIMEOUT))?;
    stream.set_nodelay(true)?;
    Ok(Box::new(stream))
}

impl Nbd {
    /// `name` is for messages.
    pub fn connect(name: &str, address: &Address, export: &str) -> Result<Nbd> {
        let stream = match address {
            Address::Unix(socket) => UnixStream::connect(socket).and_then(over_unix),
            Address::Tcp(host, port) => TcpStream::connect((&**host, *port)).and_then(over_tcp),
        };
        Nbd::negotiate(stream, export, Peer { name: name.into(), server: None })
    }

    /// `image` is a file name for QEMU.
    pub fn through_qemu(name: &str, image: &str, writes: bool) -> Result<Nbd> {
        let (server, stream) = Server::start(image, writes)?;
        let mut disk =
            Nbd::negotiate(over_unix(stream), "", Peer { name: name.into(), server: Some(server) })?;
        disk.remote.read_unfragmented();
        Ok(disk)
    }

    fn negotiate(stream: io::Result<Box<dyn Stream>>, export: &str, mut peer: Peer) -> Result<Nbd> {
        let stream = stream.map_err(at(peer.name.as_ref()))?;
        let remote = Remote::connect(stream, export).map_err(|error| peer.failed(error))?;
        Ok(Nbd { remote, peer })
    }

    pub fn is_read_only(&self) -> bool {
        self.remote.is_read_only()
    }
}

impl Disk for Nbd {
    fn size(&self) -> u64 {
        self.remote.size_bytes()
    }

    fn map(&mut self, from: u64) -> Result<Map> {
        let (data, end) = self.remote.data_from(from).map_err(|error| self.peer.failed(error))?;
        Ok(Map { data, end })
    }

    fn read(&mut self, pieces: &[Range<u64>]) -> Result<Vec<Buf>> {
        self.remote.read(pieces).map_err(|error| self.peer.failed(error))
    }

    fn write(&mut self, offset: u64, data: Buf) -> Result {
        self.remote.write(offset, &data).map_err(|error| self.peer.failed(error))
    }

    fn zero(&mut self, piece: Range<u64>) -> Result {
        self.remote.zero(piece).map_err(|error| self.peer.failed(error))
    }

    fn flush(&mut self) -> Result {
        self.remote.flush().map_err(|error| self.peer.failed(error))
    }

    fn close(self: Box<Self>) -> Result {
        let Nbd { mut remote, mut peer } = *self;
        remote.disconnect().map_err(|error| peer.failed(error))?;
        drop(remote);
        peer.server.map_or(Ok(()), |server| server.wait(&peer.name))
    }
}
