//! An export and its clients. The thread that calls [`serve`] negotiates, and then waits while a data lane serves the
//! connection ([`super::connection`]).

use super::bitmap::{Bitmap, MAX_BITMAPS};
use super::connection::{Connection, End, Terms};
use super::protocol::{
    self, Agreed, CLIENT_FLAGS_BYTES, GREETING, MAX_OPTION_BYTES, Next, OPTION_HEAD_BYTES, Offer,
};
use super::resize::Resizer;
use crate::{ClientError, Cluster, LaneSet, Volume};
use shards::descriptors::is_closed;
use shards::kept_connection::KeptConnection;
use std::io::{self, Read, Write};
use std::ops::Range;
use std::os::fd::{AsFd, AsRawFd, OwnedFd, RawFd};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Condvar, Mutex};

/// The most lanes that the connections of an export use.
const MAX_LANES: usize = 4;

/// A file that is offered to NBD clients. Its lease is held as long as this exists.
pub struct Export {
    volume: Volume,
    offer: Offer,
    bitmaps: Arc<Vec<Bitmap>>,
    resizer: Resizer,
    connections: Connections,
    lanes: LaneSet,
    /// How many connections each of `lanes` serves.
    lane_loads: Vec<AtomicUsize>,
    clients_reconnect: bool,
}

impl Export {
    /// Opens a file of the cluster; one writer or many readers, as for a mount.
    pub fn open(cluster: &Cluster, path: &str, read_only: bool) -> crate::Result<Export> {
        Ok(Export::of(Volume::open(cluster, path, read_only)?, path))
    }

    /// Offers a volume that holds its lease, under the name `path`.
    pub fn of(volume: Volume, path: &str) -> Export {
        let read_only = volume.is_read_only();
        let offer = Offer { name: path.trim_matches('/').to_string(), size_bytes: volume.size(), read_only };
        let lanes = std::thread::available_parallelism().map_or(1, usize::from).min(MAX_LANES);
        let lane_loads = (0..lanes).map(|_| AtomicUsize::new(0)).collect();
        let (bitmaps, resizer) = (Arc::default(), Resizer::default());
        Export {
            volume,
            offer,
            bitmaps,
            resizer,
            connections: Connections::default(),
            lane_loads,
            lanes: LaneSet::all_of(lanes),
            clients_reconnect: false,
        }
    }

    /// For a client with many exports: uses `count` lanes, beginning with the `first`.
    pub fn on_lanes(self, count: usize, first: usize) -> Export {
        self.on_lane_set(LaneSet::all_of(count).for_disk(first))
    }

    /// The same for any set of lanes.
    pub fn on_lane_set(self, lanes: LaneSet) -> Export {
        Export { lane_loads: (0..lanes.count()).map(|_| AtomicUsize::new(0)).collect(), lanes, ..self }
    }

    /// A request that a stopping server has not begun gets no reply, so that its client repeats it with the next
    /// server. Otherwise it gets NBD_ESHUTDOWN, which QEMU passes to its guest as an I/O error.
    pub fn for_reconnecting_clients(self) -> Export {
        Export { clients_reconnect: true, ..self }
    }

    /// Offers these ranges, which are in order, as the dirty ones of the context `qemu:dirty-bitmap:NAME`. A bitmap
    /// does not follow writes, so the export must be read-only.
    pub fn add_bitmap(&mut self, name: &str, dirty: &[Range<u64>]) -> crate::Result<()> {
        let bitmap = Bitmap::new(name, dirty).ok_or(ClientError::Invalid("the ranges are not in order"))?;
        if !self.offer.read_only {
            return Err(ClientError::Invalid("only a read-only export has bitmaps"));
        }
        if self.bitmaps.len() == MAX_BITMAPS || self.bitmaps.iter().any(|b| b.context == bitmap.context) {
            return Err(ClientError::Invalid("an export has at most 32 bitmaps, with different names"));
        }
        Ok(Arc::make_mut(&mut self.bitmaps).push(bitmap))
    }

    /// With the size that the file had when it was opened.
    pub fn offer(&self) -> &Offer {
        &self.offer
    }

    /// Gives the file back, when no connection uses it any more.
    pub fn close(self) -> crate::Result<()> {
        self.volume.close()
    }

    /// Serves the requests of a connection on the lane with the fewest, and returns when all have ended.
    /// Returns what [`End::HandedOver`] has, if the connection ends so.
    fn serve_on_lane(&self, socket: OwnedFd, terms: Terms) -> io::Result<Option<Vec<u8>>> {
        let loads = self.lane_loads.iter().enumerate();
        let (lane, load) =
            loads.min_by_key(|(_, load)| load.load(Ordering::Relaxed)).expect("there is a lane");
        let (connection, ended) = Connection::new(socket, self.volume.clone(), self.resizer.clone(), terms)?;
        self.lanes.lane(self.volume.cluster(), lane).map_err(io::Error::other)?.host(Box::new(connection));
        load.fetch_add(1, Ordering::Relaxed);
        let end = ended.recv();
        load.fetch_sub(1, Ordering::Relaxed);
        match end.map_err(|_| io::Error::other("the client has stopped"))? {
            End::Closed(outcome) => outcome.map(|()| None),
            End::HandedOver(unanswered) => Ok(Some(unanswered)),
        }
    }
}

/// A connected socket.
pub trait Stream: Read + Write + AsFd + Send + Sized + 'static {
    fn try_clone(&self) -> io::Result<Self>;
    /// Ends both directions, for all clones too.
    fn end(&self);
    /// Whether `Read` and `Write` do nothing but read and write the descriptor. A lane then uses it directly.
    fn is_plain(&self) -> bool {
        false
    }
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
    fn is_plain(&self) -> bool {
        true
    }
    fn end(&self) {
        let _ = self.shutdown(std::net::Shutdown::Both); // It may be gone already.
    }
}

impl Stream for std::net::TcpStream {
    fn try_clone(&self) -> io::Result<Self> {
        self.try_clone()
    }
    fn is_plain(&self) -> bool {
        true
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

/// Serves one connection until it and all its requests have ended. Errors concern only the connection.
pub fn serve<S: Stream>(export: &Arc<Export>, stream: S) -> io::Result<()> {
    serve_with(export, stream, Access { may_write: true, may_resize: true })
}

/// What one client may do to an export that is not read-only.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Access {
    /// Otherwise it is told that the export is read-only.
    pub may_write: bool,
    pub may_resize: bool,
}

/// As [`serve`]. What the client may not do is refused with NBD_EPERM.
pub fn serve_with<S: Stream>(export: &Arc<Export>, stream: S, access: Access) -> io::Result<()> {
    serve_client(export, stream, access, false, None)
}

/// Answers each request with NBD_EIO, and needs no lease. If its socket were closed instead, a fenced QEMU would
/// reconnect again and again while its guest hangs.
pub fn serve_fenced<S: Stream>(export: &Arc<Export>, stream: S) -> io::Result<()> {
    serve_client(export, stream, Access { may_write: true, may_resize: false }, true, None)
}

/// As [`serve_with`], or without `access` as [`serve_fenced`], for a connection that can outlast this process. It continues
/// one that an earlier process has negotiated.
pub fn serve_kept<S: Stream>(
    export: &Arc<Export>,
    stream: S,
    access: Option<Access>,
    kept: &mut KeptConnection,
) -> io::Result<()> {
    let of_fenced = Access { may_write: true, may_resize: false };
    serve_client(export, stream, access.unwrap_or(of_fenced), access.is_none(), Some(kept))
}

/// The start of a kept connection's state, which holds the result of its negotiation.
const TERMS_BYTES: usize = 8;

/// Leaves the connection to the next process, and waits for the exit of this one.
fn hand_over(kept: &mut KeptConnection, unanswered: &[u8]) -> io::Result<()> {
    kept.save([kept.state(), unanswered].concat())?;
    kept.flag().rest();
    loop {
        std::thread::park();
    }
}

/// Negotiates, unless the connection's state has the result (docs/formats.md).
fn kept_terms(
    export: &Export,
    stream: &mut impl Stream,
    access: Access,
    is_fenced: bool,
    kept: &mut KeptConnection,
) -> io::Result<Option<Terms>> {
    let rest = Some(kept.flag().clone());
    if let Some((&[structured, allocation, may_write, was_fenced], more)) = kept.state().split_first_chunk() {
        let (&selected, unanswered) =
            more.split_first_chunk().ok_or_else(|| invalid("the kept state is too short".into()))?;
        let unanswered = unanswered.to_vec();
        if !unanswered.is_empty() {
            kept.leave_rest();
            kept.save(kept.state()[..TERMS_BYTES].to_vec())?;
        }
        return Ok(Some(Terms {
            offer: Offer { size_bytes: export.volume.size(), ..export.offer.clone() },
            agreed: Agreed { structured: structured != 0, allocation: allocation != 0 },
            bitmaps: export.bitmaps.clone(),
            selected: u32::from_le_bytes(selected),
            client_reconnects: export.clients_reconnect,
            access: Access { may_write: access.may_write && may_write != 0, ..access },
            is_fenced: is_fenced || was_fenced != 0,
            rest,
            unanswered,
        }));
    }
    kept.leave_rest();
    let Some(terms) = negotiate(export, stream, access, is_fenced)? else { return Ok(None) };
    let flags = [terms.agreed.structured, terms.agreed.allocation, access.may_write, is_fenced];
    kept.save([flags.map(u8::from), terms.selected.to_le_bytes()].concat())?;
    kept.flag().rest();
    Ok(Some(Terms { rest, ..terms }))
}

fn serve_client(
    export: &Export,
    mut stream: impl Stream,
    access: Access,
    is_fenced: bool,
    mut kept: Option<&mut KeptConnection>,
) -> io::Result<()> {
    let terms = match &mut kept {
        Some(kept) => kept_terms(export, &mut stream, access, is_fenced, kept),
        None => negotiate(export, &mut stream, access, is_fenced),
    };
    let terms = match terms {
        Ok(Some(terms)) => terms,
        ended => {
            // The caller may hold a clone, which would keep the client waiting.
            stream.end();
            return ended.map(drop);
        }
    };
    let socket = stream.as_fd().try_clone_to_owned()?;
    // Readers leave nothing behind that others must find.
    let own =
        (!export.offer.read_only && !is_fenced).then(|| export.connections.enter(&stream)).transpose()?;
    let outcome = match stream.is_plain() {
        true => export.serve_on_lane(socket, terms).and_then(|unanswered| match kept.zip(unanswered) {
            Some((kept, unanswered)) => hand_over(kept, &unanswered),
            None => Ok(()),
        }),
        false => through_socket_pair(&mut stream, |socket| export.serve_on_lane(socket, terms).map(drop)),
    };
    stream.end();
    if let Some(own) = own {
        export.connections.leave(own);
    }
    outcome
}

/// Gives `serve` a plain socket, and copies between that and a stream that buffers or encrypts.
fn through_socket_pair(
    stream: &mut impl Stream,
    serve: impl FnOnce(OwnedFd) -> io::Result<()>,
) -> io::Result<()> {
    let ((served, own), mut replies) = (std::os::unix::net::UnixStream::pair()?, stream.try_clone()?);
    let own = &own;
    std::thread::scope(|threads| {
        // `serve` sees an error of either direction as the end of its socket.
        threads.spawn(move || {
            let _ = io::copy(stream, &mut &*own);
            let _ = own.shutdown(std::net::Shutdown::Write);
        });
        threads.spawn(move || {
            let _ = io::copy(&mut &*own, &mut replies);
            replies.end();
            own.end();
        });
        serve(served.into())
    })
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
fn negotiate(
    export: &Export,
    stream: &mut impl Stream,
    access: Access,
    is_fenced: bool,
) -> io::Result<Option<Terms>> {
    stream.write_all(&GREETING)?;
    let mut flags = [0; CLIENT_FLAGS_BYTES];
    if !read_or_end(stream, &mut flags)? {
        return Ok(None);
    }
    let zeroes = protocol::client_flags(flags).map_err(invalid)?;
    // One size for the whole negotiation: GO must say the same as an INFO before it.
    let offer = Offer { size_bytes: export.volume.size(), ..export.offer.clone() };
    let told = Offer { read_only: offer.read_only || !access.may_write, ..offer.clone() };
    let (mut agreed, mut selected, bitmaps) = (Agreed::default(), 0, export.bitmaps.clone());
    loop {
        let mut head = [0; OPTION_HEAD_BYTES];
        if !read_or_end(stream, &mut head)? {
            return Ok(None);
        }
        let (option, length) = protocol::option_head(&head).map_err(invalid)?;
        let mut data = vec![0; length.min(MAX_OPTION_BYTES) as usize];
        for at in (0..length).step_by(MAX_OPTION_BYTES as usize) {
            stream.read_exact(&mut data[..(length - at).min(MAX_OPTION_BYTES) as usize])?;
        }
        let chosen = (&mut agreed, &mut selected);
        let (reply, next) = match length > MAX_OPTION_BYTES {
            true => protocol::too_long(chosen, option),
            false => protocol::option_with_bitmaps((&told, &bitmaps), chosen, option, &data, zeroes),
        };
        let sent = stream.write_all(&reply);
        match next {
            Next::Option => sent?,
            Next::Requests => {
                let client_reconnects = export.clients_reconnect;
                return sent.map(|()| {
                    Some(Terms {
                        offer,
                        agreed,
                        bitmaps,
                        selected,
                        client_reconnects,
                        access,
                        is_fenced,
                        rest: None,
                        unanswered: Vec::new(),
                    })
                });
            }
            // A client need not wait for the reply to ABORT.
            Next::End => return Ok(None),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Inverts each byte, in both directions.
    struct Inverting(std::os::unix::net::UnixStream);

    impl Read for Inverting {
        fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
            let count = self.0.read(into)?;
            into[..count].iter_mut().for_each(|byte| *byte = !*byte);
            Ok(count)
        }
    }

    impl Write for Inverting {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.0.write(&bytes.iter().map(|byte| !byte).collect::<Vec<u8>>())
        }
        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    impl AsFd for Inverting {
        fn as_fd(&self) -> std::os::fd::BorrowedFd<'_> {
            self.0.as_fd()
        }
    }

    impl Stream for Inverting {
        fn try_clone(&self) -> io::Result<Self> {
            self.0.try_clone().map(Inverting)
        }
        fn end(&self) {
            self.0.end();
        }
    }

    #[test]
    fn a_stream_that_is_not_plain_is_used_through_its_methods() {
        let (mut client, server) = std::os::unix::net::UnixStream::pair().unwrap();
        client.write_all(&[!1, !2]).unwrap();
        let mut stream = Inverting(server);
        assert!(!stream.is_plain());
        let answer = |socket: OwnedFd| {
            let (mut socket, mut request) = (std::fs::File::from(socket), [0; 2]);
            socket.read_exact(&mut request)?;
            socket.write_all(&[request[0] + request[1]])
        };
        through_socket_pair(&mut stream, answer).unwrap();
        let mut reply = Vec::new();
        client.read_to_end(&mut reply).unwrap();
        assert_eq!(reply, [!3]);
    }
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
