//! An export and its clients. The thread that calls [`serve`] negotiates, and then waits while a data lane serves the
//! connection ([`super::connection`]).

use super::connection::Connection;
use super::protocol::{self, Agreed, CLIENT_FLAGS_BYTES, GREETING, Next, OPTION_HEAD_BYTES, Offer};
use crate::{Cluster, Volume};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, AsRawFd, OwnedFd, RawFd};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Condvar, Mutex};

/// The most lanes that the connections of an export use.
const MAX_LANES: usize = 4;

/// A file that is offered to NBD clients. Its lease is held as long as this exists.
pub struct Export {
    volume: Volume,
    offer: Offer,
    connections: Connections,
    /// How many connections each lane serves.
    lane_loads: Vec<AtomicUsize>,
}

impl Export {
    /// Opens a file of the cluster; one writer or many readers, as for a mount.
    pub fn open(cluster: &Cluster, path: &str, read_only: bool) -> crate::Result<Export> {
        let volume = Volume::open(cluster, path, read_only)?;
        let offer = Offer { name: path.trim_matches('/').to_string(), size_bytes: volume.size(), read_only };
        let lanes = std::thread::available_parallelism().map_or(1, usize::from).min(MAX_LANES);
        let lane_loads = (0..lanes).map(|_| AtomicUsize::new(0)).collect();
        Ok(Export { volume, offer, connections: Connections::default(), lane_loads })
    }

    pub fn offer(&self) -> &Offer {
        &self.offer
    }

    /// Gives the file back, when no connection uses it any more.
    pub fn close(self) -> crate::Result<()> {
        self.volume.close()
    }

    /// Serves the requests of a connection on the lane with the fewest, and returns when all have ended.
    fn serve_on_lane(&self, socket: OwnedFd, agreed: Agreed) -> io::Result<()> {
        let loads = self.lane_loads.iter().enumerate();
        let (lane, load) =
            loads.min_by_key(|(_, load)| load.load(Ordering::Relaxed)).expect("there is a lane");
        let (connection, ended) = Connection::new(socket, self.volume.clone(), self.offer.clone(), agreed)?;
        self.volume.cluster().lanes(lane + 1).map_err(io::Error::other)?[lane].host(Box::new(connection));
        load.fetch_add(1, Ordering::Relaxed);
        let outcome = ended.recv().unwrap_or_else(|_| Err(io::Error::other("the client has stopped")));
        load.fetch_sub(1, Ordering::Relaxed);
        outcome
    }
}

/// A connected socket.
pub trait Stream: Read + Write + AsFd + Send + Sized + 'static {
    fn try_clone(&self) -> io::Result<Self>;
    /// Ends both directions, for all clones too.
    fn end(&self);
    /// Makes [`serve`] return when it has answered the requests that have arrived.
    fn stop_reading(&self) {
        // It may be gone already.
        let _ = nix::sys::socket::shutdown(self.as_fd().as_raw_fd(), nix::sys::socket::Shutdown::Read);
    }
}

impl Stream for std::os::unix::net::UnixStream {
    fn try_clone(&self) -> io::Result<Self> {
        self.try_clone()
    }
    fn end(&self) {
        let _ = self.shutdown(std::net::Shutdown::Both); // It may be gone already.
    }
}

impl Stream for std::net::TcpStream {
    fn try_clone(&self) -> io::Result<Self> {
        self.try_clone()
    }
    fn end(&self) {
        let _ = self.shutdown(std::net::Shutdown::Both); // It may be gone already.
    }
}

/// The sockets of connections that may have writes under way, in order of arrival.
#[derive(Default)]
struct Connections {
    all: Mutex<Vec<OwnedFd>>,
    changed: Condvar,
}

impl Connections {
    /// Adds a connection, and waits for the requests of earlier ones whose clients have gone: a virtual machine that was
    /// killed and started again must find all that it has written. Returns what [`Self::leave`] needs.
    fn enter(&self, stream: &impl AsFd) -> io::Result<RawFd> {
        let socket = stream.as_fd().try_clone_to_owned()?;
        let own = socket.as_raw_fd();
        let mut all = self.all.lock().expect("no panic under this lock");
        all.push(socket);
        let left_behind =
            |all: &mut Vec<OwnedFd>| all.iter().take_while(|other| other.as_raw_fd() != own).any(is_closed);
        drop(self.changed.wait_while(all, left_behind).expect("no panic under this lock"));
        Ok(own)
    }

    fn leave(&self, own: RawFd) {
        self.all.lock().expect("no panic under this lock").retain(|socket| socket.as_raw_fd() != own);
        self.changed.notify_all();
    }
}

/// Whether the client has closed the connection. There may still be requests to read.
pub(super) fn is_closed(stream: &impl AsFd) -> bool {
    let closed = PollFlags::from_bits_retain(libc::POLLRDHUP);
    poll(&mut [PollFd::new(stream.as_fd(), closed)], PollTimeout::ZERO).is_ok_and(|count| count > 0)
}

/// Serves one connection until it and all its requests have ended. Errors concern only the connection.
pub fn serve<S: Stream>(export: &Arc<Export>, mut stream: S) -> io::Result<()> {
    let Some(agreed) = negotiate(export, &mut stream)? else { return Ok(()) };
    let socket = stream.as_fd().try_clone_to_owned()?;
    // Readers leave nothing behind that others must find.
    let own = (!export.offer.read_only).then(|| export.connections.enter(&stream)).transpose()?;
    let outcome = export.serve_on_lane(socket, agreed);
    stream.end();
    if let Some(own) = own {
        export.connections.leave(own);
    }
    outcome
}

pub(super) fn invalid(why: String) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, why)
}

/// False if the client has closed the connection.
fn read_or_end(stream: &mut impl Read, into: &mut [u8]) -> io::Result<bool> {
    match stream.read_exact(into) {
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(false),
        other => other.map(|()| true),
    }
}

/// `None` if the client has ended the connection.
fn negotiate(export: &Export, stream: &mut impl Stream) -> io::Result<Option<Agreed>> {
    stream.write_all(&GREETING)?;
    let mut flags = [0; CLIENT_FLAGS_BYTES];
    if !read_or_end(stream, &mut flags)? {
        return Ok(None);
    }
    let zeroes = protocol::client_flags(flags).map_err(invalid)?;
    let mut agreed = Agreed::default();
    loop {
        let mut head = [0; OPTION_HEAD_BYTES];
        if !read_or_end(stream, &mut head)? {
            return Ok(None);
        }
        let (option, length) = protocol::option_head(&head).map_err(invalid)?;
        let mut data = vec![0; length as usize];
        stream.read_exact(&mut data)?;
        let (reply, next) = protocol::option(&export.offer, &mut agreed, option, &data, zeroes);
        stream.write_all(&reply)?;
        match next {
            Next::Option => {}
            Next::Requests => return Ok(Some(agreed)),
            Next::End => return Ok(None),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::net::UnixStream;
    use std::time::Duration;

    #[test]
    fn a_client_waits_only_for_the_requests_of_those_that_have_gone() {
        let [(gone, client), (open, _client), (new, _other)] =
            [(); 3].map(|()| UnixStream::pair().expect("two sockets"));
        let connections = Connections::default();
        let first = connections.enter(&gone).expect("a socket");
        connections.enter(&open).expect("a socket");
        drop(client);
        std::thread::scope(|scope| {
            let waits = scope.spawn(|| connections.enter(&new));
            std::thread::sleep(Duration::from_millis(50));
            assert!(!waits.is_finished());
            connections.leave(first);
            assert!(waits.join().expect("no panic").is_ok());
        });
    }
}
