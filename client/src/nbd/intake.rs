//! Cuts the bytes of an NBD client into requests, without waiting. One `recv` brings many small requests, and a large
//! payload is read straight into the buffer that goes to the chunk servers.

use super::protocol::{self, Agreed, Command, Errno, Offer, REQUEST_BYTES, Request};
use super::server::invalid;
use nix::sys::socket::{MsgFlags, recv};
use shards::{Buf, BufMut};
use std::io;
use std::os::fd::RawFd;

const BUFFER_BYTES: usize = 192 << 10;
/// From this many bytes on, the rest of a payload bypasses the buffer.
const DIRECT_BYTES: usize = 32 << 10;

#[derive(Debug, PartialEq)]
pub enum Item {
    Request { request: Request, payload: Buf, forbids_hole: bool, wants_one: bool },
    Refused { cookie: u64, why: Errno },
}

enum State {
    Header,
    Payload {
        request: Request,
        payload: BufMut,
        filled: usize,
    },
    /// The payload of a refused write is dropped.
    Skip {
        cookie: u64,
        why: Errno,
        left: usize,
    },
    /// No request follows.
    Ended,
}

pub struct Intake {
    socket: RawFd,
    offer: Offer,
    agreed: Agreed,
    state: State,
    buffer: Vec<u8>,
    unread: std::ops::Range<usize>,
    source: Source,
    /// The last payload was large, so the next probably is too: its header is read alone.
    expects_large: bool,
    /// The error for all further requests: the client is fenced, or the connection was shut without NBD_CMD_DISC.
    refusal: Option<Errno>,
    /// The last request is NBD_CMD_DISC.
    has_disconnect: bool,
    /// The socket is read only to the end of the present request.
    is_stopping: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Source {
    Readable,
    /// The socket had no more, and is not asked again until it is readable.
    Empty,
    Closed,
}

impl Source {
    /// Returns 0 if there is nothing to read.
    fn receive(&mut self, socket: RawFd, into: &mut [u8]) -> usize {
        if *self != Source::Readable {
            return 0;
        }
        let received = recv(socket, into, MsgFlags::MSG_DONTWAIT);
        *self = match received {
            Ok(0) => Source::Closed,
            Ok(count) if count == into.len() => Source::Readable,
            Ok(_) | Err(nix::Error::EAGAIN | nix::Error::EINTR) => Source::Empty,
            Err(_) => Source::Closed,
        };
        received.unwrap_or(0)
    }
}

impl Intake {
    pub fn new(socket: RawFd, offer: Offer, agreed: Agreed) -> Intake {
        let (state, buffer, source) = (State::Header, vec![0; BUFFER_BYTES], Source::Readable);
        Intake {
            socket,
            offer,
            agreed,
            state,
            buffer,
            unread: 0..0,
            source,
            expects_large: false,
            refusal: None,
            has_disconnect: false,
            is_stopping: false,
        }
    }

    /// These bytes come before those of the socket: an earlier process has read them.
    pub fn begin_with(&mut self, mut bytes: Vec<u8>) {
        assert!(self.is_between_requests());
        self.unread = 0..bytes.len();
        bytes.resize(bytes.len().max(BUFFER_BYTES), 0);
        self.buffer = bytes;
    }

    /// All that was read and not passed on, for [`Self::begin_with`]. `None` amid a refused request, and after the last one.
    pub fn not_passed_on(&self) -> Option<Vec<u8>> {
        let unread = &self.buffer[self.unread.clone()];
        match &self.state {
            State::Header => Some(unread.to_vec()),
            State::Payload { request, payload, filled } => {
                Some([&protocol::request_header(*request, false), &payload[..*filled], unread].concat())
            }
            State::Skip { .. } | State::Ended => None,
        }
    }

    /// The export has grown to this size.
    pub fn resized(&mut self, size_bytes: u64) {
        self.offer.size_bytes = size_bytes;
    }

    pub fn has_ended(&self) -> bool {
        matches!(self.state, State::Ended)
    }

    /// Whether more bytes may arrive.
    pub fn is_open(&self) -> bool {
        !self.has_ended() && self.source != Source::Closed
    }

    /// Whether the connection was shut without NBD_CMD_DISC, which obliges a server to carry out all earlier requests.
    pub fn is_aborted(&self) -> bool {
        !self.is_open() && !self.has_disconnect
    }

    /// Whether all bytes that were read belong to requests that were passed on.
    pub fn is_between_requests(&self) -> bool {
        matches!(self.state, State::Header) && self.unread.is_empty()
    }

    /// Leaves all requests in the socket of which nothing was read yet.
    pub fn stop(&mut self) {
        self.is_stopping = true;
    }

    pub fn has_stopped(&self) -> bool {
        self.is_stopping && self.is_between_requests() && self.source != Source::Closed
    }

    pub fn refuse_all(&mut self, why: Errno) {
        self.refusal.get_or_insert(why);
    }

    /// The size of a payload that has arrived only in part.
    pub fn partial_bytes(&self) -> usize {
        if let State::Payload { payload, .. } = &self.state { payload.len() } else { 0 }
    }

    /// The socket may have become readable.
    pub fn wake(&mut self) {
        if self.source == Source::Empty {
            self.source = Source::Readable;
        }
    }

    /// The client, or a server that stops, has shut the connection while requests wait. If the last one is
    /// NBD_CMD_DISC, they are all carried out. Otherwise they get NBD_ESHUTDOWN: the client may have sent them again
    /// through another connection, and written newer data since.
    pub fn client_closed(&mut self) {
        while self.source != Source::Closed {
            self.source = Source::Readable;
            self.buffer.resize(self.unread.end + BUFFER_BYTES, 0);
            match self.source.receive(self.socket, &mut self.buffer[self.unread.end..]) {
                0 => self.source = Source::Closed,
                count => self.unread.end += count,
            }
        }
        let last = self.buffer[self.unread.clone()].last_chunk();
        let last = last.and_then(|bytes| protocol::request(&self.offer, self.agreed, bytes).ok()?.ok());
        self.has_disconnect |= last.is_some_and(|request| request.command == Command::Disconnect);
        if !self.has_disconnect {
            self.refuse_all(Errno::Shutdown);
        }
    }

    /// The next complete request, if there is one. After an error the intake has ended.
    pub fn next(&mut self) -> io::Result<Option<Item>> {
        let Some(why) = self.refusal else { return self.cut() };
        match self.cut() {
            Ok(Some(Item::Request { request, .. })) => {
                Ok(Some(Item::Refused { cookie: request.cookie, why }))
            }
            Err(_) => Ok(None),
            other => other,
        }
    }

    fn cut(&mut self) -> io::Result<Option<Item>> {
        loop {
            let unread = &self.buffer[self.unread.clone()];
            match &mut self.state {
                State::Ended => return Ok(None),
                State::Header => {
                    if let Some(&header) = unread.first_chunk() {
                        self.unread.start += REQUEST_BYTES;
                        match self.begin(&header)? {
                            None => continue,
                            item => return Ok(item),
                        }
                    }
                }
                State::Skip { cookie, why, left } => {
                    let count = unread.len().min(*left);
                    (self.unread.start, *left) = (self.unread.start + count, *left - count);
                    if *left == 0 {
                        let item = Item::Refused { cookie: *cookie, why: *why };
                        self.state = State::Header;
                        return Ok(Some(item));
                    }
                }
                State::Payload { request, payload, filled } => {
                    let count = unread.len().min(payload.len() - *filled);
                    payload[*filled..][..count].copy_from_slice(&unread[..count]);
                    (self.unread.start, *filled) = (self.unread.start + count, *filled + count);
                    if payload.len() - *filled >= DIRECT_BYTES {
                        *filled += self.source.receive(self.socket, &mut payload[*filled..]);
                    }
                    if *filled == payload.len() {
                        let payload = std::mem::replace(payload, BufMut::scratch(0)).freeze();
                        let item = Item::Request {
                            request: *request,
                            payload,
                            forbids_hole: false,
                            wants_one: false,
                        };
                        self.state = State::Header;
                        return Ok(Some(item));
                    }
                }
            }
            if !self.refill() {
                return if self.source == Source::Closed { self.end() } else { Ok(None) };
            }
        }
    }

    fn begin(&mut self, header: &[u8; REQUEST_BYTES]) -> io::Result<Option<Item>> {
        self.state = State::Ended;
        self.expects_large = false;
        self.state = match protocol::request(&self.offer, self.agreed, header).map_err(invalid)? {
            Err((cookie, why, payload_bytes)) => State::Skip { cookie, why, left: payload_bytes as usize },
            Ok(request) if request.command == Command::Disconnect => {
                self.has_disconnect = true;
                State::Ended
            }
            Ok(request) if request.command == Command::Write => {
                self.expects_large = request.length_bytes as usize >= BUFFER_BYTES;
                State::Payload { request, payload: BufMut::scratch(request.length_bytes as usize), filled: 0 }
            }
            Ok(request) => {
                self.state = State::Header;
                let (forbids_hole, wants_one) = (protocol::forbids_hole(header), protocol::wants_one(header));
                return Ok(Some(Item::Request { request, payload: Buf::empty(), forbids_hole, wants_one }));
            }
        };
        Ok(None)
    }

    /// Reads more into the buffer, which holds less than a header. False if there was nothing.
    fn refill(&mut self) -> bool {
        self.buffer.copy_within(self.unread.clone(), 0);
        self.unread = 0..self.unread.len();
        let end = match &self.state {
            _ if self.has_stopped() => return false,
            State::Header if self.expects_large || self.is_stopping => REQUEST_BYTES,
            State::Payload { payload, filled, .. } if self.is_stopping => {
                BUFFER_BYTES.min(payload.len() - filled)
            }
            State::Skip { left, .. } if self.is_stopping => BUFFER_BYTES.min(*left),
            _ => BUFFER_BYTES,
        };
        let count = self.source.receive(self.socket, &mut self.buffer[self.unread.end..end]);
        self.unread.end += count;
        count > 0
    }

    fn end(&mut self) -> io::Result<Option<Item>> {
        match std::mem::replace(&mut self.state, State::Ended) {
            State::Header if self.unread.is_empty() => Ok(None),
            _ => Err(io::Error::new(
                io::ErrorKind::UnexpectedEof,
                "the client left in the middle of a request",
            )),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Write;
    use std::os::fd::AsRawFd;
    use std::os::unix::net::UnixStream;

    const SIZE: u64 = 1 << 20;

    fn connected() -> (Intake, UnixStream, UnixStream) {
        let (server, client) = UnixStream::pair().expect("two sockets");
        let offer = Offer { name: String::new(), size_bytes: SIZE, read_only: false };
        (Intake::new(server.as_raw_fd(), offer, Agreed::default()), server, client)
    }

    fn header(kind: u32, offset: u64, len: usize) -> Vec<u8> {
        let words = [0x2560_9513, kind, 0, 7].map(u32::to_be_bytes);
        [words.as_flattened(), &offset.to_be_bytes(), &(len as u32).to_be_bytes()].concat()
    }

    fn write(offset: u64, len: usize) -> Vec<u8> {
        [header(1, offset, len), (0..len).map(|n| (n % 251) as u8).collect()].concat()
    }

    #[test]
    fn requests_are_found_however_the_bytes_arrive() {
        let lengths = [0, 5, 4096, 300_000, 40_000, 300_000, 1];
        let mut bytes: Vec<u8> = lengths.iter().flat_map(|len| write(0, *len)).collect();
        bytes.extend([write(SIZE, 70_000), header(2 << 16 | 6, 0, 512), header(2, 0, 0)].concat());
        for piece in [13, 4099, 100_000] {
            let (mut intake, _server, mut client) = connected();
            let mut items = Vec::new();
            for part in bytes.chunks(piece) {
                client.write_all(part).unwrap();
                intake.wake();
                items.extend(std::iter::from_fn(|| intake.next().unwrap()));
            }
            assert!(intake.has_ended());
            assert!(matches!(items.pop(), Some(Item::Request { forbids_hole: true, .. })));
            assert_eq!(items.pop(), Some(Item::Refused { cookie: 7, why: Errno::NoSpace }));
            assert_eq!(items.len(), lengths.len());
            for (item, len) in items.iter().zip(lengths) {
                assert!(
                    matches!(item, Item::Request { payload, .. } if payload[..] == write(0, len)[REQUEST_BYTES..])
                );
            }
        }
    }

    #[test]
    fn an_intake_that_stops_leaves_whole_requests_in_the_socket() {
        for first in [write(0, 4096), write(0, 70_000), write(SIZE, 4096)] {
            for known in [0, 5, REQUEST_BYTES, REQUEST_BYTES + 5] {
                let (mut intake, mut server, mut client) = connected();
                client.write_all(&first[..known]).unwrap();
                assert_eq!(intake.next().unwrap(), None);
                intake.stop();
                client.write_all(&[&first[known..], &write(512, 9)].concat()).unwrap();
                intake.wake();
                let taken = std::iter::from_fn(|| intake.next().unwrap()).count();
                assert!(intake.has_stopped() && taken == usize::from(known > 0));
                drop(client);
                let mut left = Vec::new();
                io::Read::read_to_end(&mut server, &mut left).unwrap();
                assert!(left == [if known > 0 { &[] } else { &first[..] }, &write(512, 9)].concat());
            }
        }
    }

    #[test]
    fn another_intake_continues_at_any_byte() {
        let bytes = [write(512, 300_000), write(0, 9)].concat();
        for known in [0, 5, REQUEST_BYTES, REQUEST_BYTES + 5, 100_000] {
            let (mut first, server, mut client) = connected();
            client.write_all(&bytes[..known]).unwrap();
            assert_eq!(first.next().unwrap(), None);
            let mut next = Intake::new(server.as_raw_fd(), first.offer.clone(), Agreed::default());
            next.begin_with([write(4096, 250_000), first.not_passed_on().unwrap()].concat());
            let mut again = Vec::new();
            for part in bytes[known..].chunks(50_000) {
                client.write_all(part).unwrap();
                next.wake();
                while let Some(Item::Request { request, payload, .. }) = next.next().unwrap() {
                    again.extend([&protocol::request_header(request, false), &payload[..]].concat());
                }
            }
            assert!(again == [write(4096, 250_000), bytes.clone()].concat(), "{known}");
        }
    }

    #[test]
    fn a_request_that_waits_is_refused_when_its_client_has_gone() {
        for says_goodbye in [false, true] {
            let (mut intake, _server, mut client) = connected();
            client.write_all(&write(0, 4096)).unwrap();
            if says_goodbye {
                client.write_all(&header(2, 0, 0)).unwrap();
            }
            drop(client);
            intake.client_closed();
            let item = intake.next().unwrap().unwrap();
            assert_eq!(matches!(item, Item::Request { .. }), says_goodbye);
            assert_eq!(item == Item::Refused { cookie: 7, why: Errno::Shutdown }, !says_goodbye);
            assert!(intake.next().unwrap().is_none() && intake.has_ended());
        }
    }
}
