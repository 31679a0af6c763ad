//! The client's side of the NBD protocol, over any blocking stream: an export of another program, for `volume import` and
//! `volume export`. Many requests are in flight, and their replies may come in any order.
//!
//! Invariants:
//! - a read returns only bytes that the server has sent, or has called zeros;
//! - nothing that the server says decides how much memory a read takes.
//!
//! After an error the connection is of no further use.

use super::protocol::{self as p, Command, GREETING, Request};
use shards::{BLOCK_BYTES, Buf, BufMut};
use std::collections::HashSet;
use std::io::{self, BufReader, Read, Write};
use std::ops::Range;

/// The longest read or write. Each begins at a multiple of 4 KiB.
pub const MAX_PIECE_BYTES: u32 = 1 << 20;
/// So many requests, and the replies to so many changes, fit into a socket's buffer. Neither side waits for the other to read.
pub const MAX_IN_FLIGHT: usize = 128;
/// What one BLOCK_STATUS asks about.
const STATUS_BYTES: u64 = 1 << 31;
/// The specification allows 2^20 extents in a reply.
const MAX_STATUS_REPLY_BYTES: u32 = 4 + (8 << 20);
/// The specification's limit for the name of an export.
const MAX_NAME_BYTES: usize = 4096;

const OPTION_GO: u32 = 7;
const OPTION_STRUCTURED_REPLY: u32 = 8;
const OPTION_SET_META_CONTEXT: u32 = 10;
const IS_ERROR: u32 = 1 << 31;
const REP_ERR_TLS_REQUIRED: u32 = IS_ERROR | 5;
const PIECE_NONE: u16 = 0;
const PIECE_HOLE: u16 = 2;
const PIECE_IS_ERROR: u16 = 1 << 15;
/// An extent reads as zeros. The other flag, HOLE, only says that it takes no space there: a backing file may hold its data.
const STATE_ZERO: u32 = 2;

#[derive(Debug, thiserror::Error)]
pub enum RemoteError {
    #[error("{}", describe(.0))]
    Io(#[from] io::Error),
    #[error("this is no NBD server, or one without the 'fixed newstyle' negotiation")]
    NotNbd,
    #[error("the name of an export has at most {MAX_NAME_BYTES} bytes")]
    LongName,
    #[error("the server refuses the export: {0}")]
    Refused(String),
    #[error("the server takes only requests of {min} to {max} bytes")]
    BlockSizes { min: u32, max: u32 },
    #[error("the server has failed a request: {}", shards::text::cause(.0))]
    Failed(io::Error),
    #[error("the server breaks the protocol: {0}")]
    Protocol(&'static str),
}

type Result<T> = std::result::Result<T, RemoteError>;

fn describe(error: &io::Error) -> String {
    match error.kind() {
        io::ErrorKind::UnexpectedEof => "the server has closed the connection".into(),
        io::ErrorKind::WouldBlock => "the server does not answer".into(),
        _ => shards::text::cause(error),
    }
}

fn require(holds: bool, otherwise: &'static str) -> Result<()> {
    if holds { Ok(()) } else { Err(RemoteError::Protocol(otherwise)) }
}

/// The head of a reply that is no error.
struct Reply {
    cookie: u64,
    is_last: bool,
    /// The kind and the length of a structured reply's piece.
    piece: Option<(u16, u32)>,
}

/// A read whose reply is not complete.
struct Reading {
    start: u64,
    data: BufMut,
    filled: Vec<Range<usize>>,
    missing_bytes: usize,
    is_answered: bool,
}

impl Reading {
    /// Where the bytes of a piece go.
    fn place(&mut self, offset: u64, length: u32) -> Result<&mut [u8]> {
        let length = length as usize;
        require((1..=self.missing_bytes).contains(&length), "a reply has too many bytes, or none")?;
        let start = offset.checked_sub(self.start).filter(|at| *at <= (self.data.len() - length) as u64);
        let start = start.ok_or(RemoteError::Protocol("a reply lies outside its request"))? as usize;
        self.missing_bytes -= length;
        self.filled.push(start..start + length);
        Ok(&mut self.data[start..start + length])
    }

    fn finish(mut self) -> Result<Buf> {
        self.filled.sort_unstable_by_key(|range| range.start);
        let is_tiled = self.filled.windows(2).all(|pair| pair[0].end == pair[1].start);
        require(is_tiled && self.missing_bytes == 0, "a reply leaves out some bytes")?;
        Ok(self.data.freeze())
    }
}

pub struct Remote<S> {
    stream: BufReader<S>,
    size_bytes: u64,
    flags: u16,
    /// The length of each request is a multiple of this, unless the request ends with the export.
    alignment_bytes: u64,
    read_flags: u16,
    /// The server's number for `base:allocation`, if it has that.
    allocation: Option<u32>,
    next_cookie: u64,
    /// Those of the changes that have no reply yet.
    changes: HashSet<u64>,
}

impl<S: Read + Write> Remote<S> {
    pub fn connect(stream: S, export: &str) -> Result<Remote<S>> {
        if export.len() > MAX_NAME_BYTES {
            return Err(RemoteError::LongName);
        }
        let mut remote = Remote {
            stream: BufReader::new(stream),
            size_bytes: 0,
            flags: 0,
            alignment_bytes: 1,
            read_flags: 0,
            allocation: None,
            next_cookie: 0,
            changes: HashSet::new(),
        };
        let greeting: [u8; GREETING.len()] = remote.array()?;
        if greeting[..16] != GREETING[..16] || u32::from(greeting[17]) & p::FIXED_NEWSTYLE == 0 {
            return Err(RemoteError::NotNbd);
        }
        remote.stream.get_mut().write_all(&p::FIXED_NEWSTYLE.to_be_bytes())?;
        let text = |text: &[u8]| [&(text.len() as u32).to_be_bytes(), text].concat();
        let name = text(export.as_bytes());
        remote.ask_for_allocation(&[&name[..], &1u32.to_be_bytes(), &text(p::ALLOCATION)].concat())?;
        remote.go(&[&name[..], &1u16.to_be_bytes(), &p::INFO_BLOCK_SIZE.to_be_bytes()].concat())?;
        Ok(remote)
    }

    /// A server may refuse either option. All of its export then counts as data.
    fn ask_for_allocation(&mut self, query: &[u8]) -> Result<()> {
        let mut found = None;
        let agreed = self.option(OPTION_STRUCTURED_REPLY, &[], |_, _| {}).and_then(|()| {
            self.option(OPTION_SET_META_CONTEXT, query, |kind, data| {
                if let (p::REP_META_CONTEXT, Some((id, p::ALLOCATION))) = (kind, data.split_first_chunk()) {
                    found = Some(u32::from_be_bytes(*id));
                }
            })
        });
        match agreed {
            Ok(()) => self.allocation = found,
            Err(RemoteError::Refused(_)) => {}
            Err(error) => return Err(error),
        }
        Ok(())
    }

    fn go(&mut self, request: &[u8]) -> Result<()> {
        let mut export = None;
        let mut sizes = (1, u32::MAX);
        self.option(OPTION_GO, request, |kind, data| {
            let number =
                |bytes: Range<usize>| data[bytes].iter().fold(0, |n, byte| n << 8 | u64::from(*byte));
            match (kind, data.first_chunk().map(|info| u16::from_be_bytes(*info)), data.len()) {
                (p::REP_INFO, Some(p::INFO_EXPORT), 12) => {
                    export = Some((number(2..10), number(10..12) as u16))
                }
                (p::REP_INFO, Some(p::INFO_BLOCK_SIZE), 14) => {
                    sizes = (number(2..6) as u32, number(10..14) as u32)
                }
                _ => {}
            }
        })?;
        (self.size_bytes, self.flags) = export.ok_or(RemoteError::Protocol("the export has no size"))?;
        require(i64::try_from(self.size_bytes).is_ok(), "the export has a negative size")?;
        let (min, max) = sizes;
        let divides_block = (BLOCK_BYTES as u32).is_multiple_of(min);
        if !divides_block || u64::from(max) < self.size_bytes.min(MAX_PIECE_BYTES.into()) {
            return Err(RemoteError::BlockSizes { min, max });
        }
        self.alignment_bytes = min.into();
        Ok(())
    }

    /// Gives `take` the kind and the data of each reply before the last.
    fn option(&mut self, option: u32, data: &[u8], mut take: impl FnMut(u32, &[u8])) -> Result<()> {
        let head = [option, data.len() as u32].map(u32::to_be_bytes);
        self.stream
            .get_mut()
            .write_all(&[&p::OPTION_MAGIC.to_be_bytes(), head.as_flattened(), data].concat())?;
        loop {
            require(self.u64()? == p::REPLY_MAGIC && self.u32()? == option, "an option has another's reply")?;
            let kind = self.u32()?;
            let length = self.u32()?;
            let data = self.bytes(length, p::MAX_OPTION_BYTES)?;
            let why = match kind {
                p::REP_ACK => return Ok(()),
                REP_ERR_TLS_REQUIRED => "it demands TLS".into(),
                p::REP_ERR_UNKNOWN if data.is_empty() => "there is no export of this name".into(),
                IS_ERROR.. if data.is_empty() => format!("error {}", kind - IS_ERROR),
                IS_ERROR.. => String::from_utf8_lossy(&data).into(),
                _ => {
                    take(kind, &data);
                    continue;
                }
            };
            return Err(RemoteError::Refused(why));
        }
    }

    pub fn size_bytes(&self) -> u64 {
        self.size_bytes
    }

    pub fn is_read_only(&self) -> bool {
        self.flags & p::READ_ONLY != 0
    }

    /// Asks for each read in one piece. `qemu-nbd` otherwise looks for holes in each, which in Ceph means reading the map of
    /// the image and of its parent, while no other request goes on. Not for any server: one may refuse reads above 64 KiB then.
    pub fn read_unfragmented(&mut self) {
        if self.flags & p::SEND_DF != 0 {
            self.read_flags = p::DONT_FRAGMENT;
        }
    }

    /// Where a request ends that has to reach `end`. A volume may end within a block of the device that it is exported to.
    fn aligned(&self, end: u64) -> u64 {
        end.next_multiple_of(self.alignment_bytes).min(self.size_bytes).max(end)
    }

    /// The ranges from `from` on that the server does not call zeros, and the offset behind `from` up to which that is all.
    pub fn data_from(&mut self, from: u64) -> Result<(Vec<Range<u64>>, u64)> {
        assert!(from < self.size_bytes);
        let Some(allocation) = self.allocation else {
            return Ok((Vec::from_iter(Some(from..self.size_bytes)), self.size_bytes));
        };
        self.settle(0)?;
        let cookie = self.send(Command::BlockStatus, from..self.size_bytes.min(from + STATUS_BYTES))?;
        let mut data = Vec::new();
        let mut at = from;
        loop {
            let reply = self.reply()?;
            require(reply.cookie == cookie, "a reply has no request")?;
            match reply.piece {
                None | Some((PIECE_NONE, 0)) => {}
                Some((p::PIECE_STATUS, length)) if length % 8 == 4 && at == from => {
                    require(self.u32()? == allocation, "a status is of another context")?;
                    for extent in self.bytes(length - 4, MAX_STATUS_REPLY_BYTES)?.as_chunks::<8>().0 {
                        let extent = u64::from_be_bytes(*extent);
                        let end = self.size_bytes.min(at + (extent >> 32));
                        data.extend((extent as u32 & STATE_ZERO == 0 && at < end).then_some(at..end));
                        at = end;
                    }
                }
                Some(_) => return Err(RemoteError::Protocol("a status has a wrong reply")),
            }
            if reply.is_last {
                return require(at > from, "a status is empty").map(|()| (data, at));
            }
        }
    }

    /// At most [`MAX_IN_FLIGHT`] pieces. They show all earlier changes.
    pub fn read(&mut self, pieces: &[Range<u64>]) -> Result<Vec<Buf>> {
        assert!(pieces.len() <= MAX_IN_FLIGHT);
        self.settle(0)?;
        let first = self.next_cookie;
        let mut reads = Vec::with_capacity(pieces.len());
        for piece in pieces {
            assert!((1..=MAX_PIECE_BYTES.into()).contains(&(piece.end - piece.start)));
            let end = self.aligned(piece.end);
            let length = (end - piece.start) as usize;
            self.send(Command::Read, piece.start..end)?;
            reads.push(Reading {
                start: piece.start,
                data: BufMut::scratch(length),
                filled: Vec::new(),
                missing_bytes: length,
                is_answered: false,
            });
        }
        let mut open = reads.len();
        while open > 0 {
            let reply = self.reply()?;
            let read =
                reads.get_mut(reply.cookie.wrapping_sub(first) as usize).filter(|read| !read.is_answered);
            let read = read.ok_or(RemoteError::Protocol("a reply has no request"))?;
            match reply.piece {
                None => self.stream.read_exact(read.place(read.start, read.data.len() as u32)?)?,
                Some((PIECE_NONE, 0)) => {}
                Some((p::PIECE_DATA, length @ 8..)) => {
                    let offset = self.u64()?;
                    self.stream.read_exact(read.place(offset, length - 8)?)?;
                }
                Some((PIECE_HOLE, 12)) => read.place(self.u64()?, self.u32()?)?.fill(0),
                Some(_) => return Err(RemoteError::Protocol("a read has a wrong reply")),
            }
            read.is_answered = reply.is_last;
            open -= usize::from(reply.is_last);
        }
        let asked = |(read, piece): (Reading, &Range<u64>)| {
            Ok(read.finish()?.slice(0..(piece.end - piece.start) as usize))
        };
        reads.into_iter().zip(pieces).map(asked).collect()
    }

    /// It does not wait for the reply, so a later call may return its error.
    pub fn write(&mut self, offset: u64, data: &[u8]) -> Result<()> {
        let piece = offset..self.aligned(offset + data.len() as u64);
        let is_whole = piece.end - offset == data.len() as u64;
        let old = if is_whole { None } else { self.read(std::slice::from_ref(&piece))?.pop() };
        self.change(Command::Write, piece)?;
        let stream = self.stream.get_mut();
        stream.write_all(data)?;
        Ok(old.map_or(Ok(()), |old| stream.write_all(&old[data.len()..]))?)
    }

    /// Like a write of zeros, whose space the server may free.
    pub fn zero(&mut self, piece: Range<u64>) -> Result<()> {
        match self.flags & p::SEND_WRITE_ZEROES {
            0 => self.write(piece.start, &BufMut::zeroed((piece.end - piece.start) as usize)),
            _ => self.change(Command::WriteZeroes, piece),
        }
    }

    /// Returns when all changes are durable.
    pub fn flush(&mut self) -> Result<()> {
        self.settle(0)?;
        if self.flags & p::SEND_FLUSH != 0 {
            self.change(Command::Flush, 0..0)?;
        }
        self.settle(0)
    }

    pub fn disconnect(&mut self) -> Result<()> {
        self.settle(0)?;
        self.send(Command::Disconnect, 0..0).map(drop)
    }

    fn change(&mut self, command: Command, piece: Range<u64>) -> Result<()> {
        assert!(piece.end - piece.start <= MAX_PIECE_BYTES.into());
        self.settle(MAX_IN_FLIGHT - 1)?;
        let cookie = self.send(command, piece)?;
        self.changes.insert(cookie);
        Ok(())
    }

    /// Waits until at most so many changes have no reply.
    fn settle(&mut self, at_most: usize) -> Result<()> {
        while self.changes.len() > at_most {
            let Reply { cookie, is_last, piece } = self.reply()?;
            require(matches!(piece, None | Some((PIECE_NONE, 0))), "a change has a wrong reply")?;
            require(is_last && self.changes.remove(&cookie), "a reply has no request")?;
        }
        Ok(())
    }

    /// Returns the request's cookie.
    fn send(&mut self, command: Command, range: Range<u64>) -> Result<u64> {
        let cookie = self.next_cookie;
        self.next_cookie += 1;
        let length_bytes = (range.end - range.start) as u32;
        let request = Request { command, cookie, offset_bytes: range.start, length_bytes };
        let mut header = p::request_header(request, false);
        if command == Command::Read {
            header[4..6].copy_from_slice(&self.read_flags.to_be_bytes());
        }
        self.stream.get_mut().write_all(&header)?;
        Ok(cookie)
    }

    fn reply(&mut self) -> Result<Reply> {
        let failed = |errno: u32| Err(RemoteError::Failed(io::Error::from_raw_os_error(errno as i32)));
        let magic = self.u32()?;
        let word = self.u32()?;
        let cookie = self.u64()?;
        match magic {
            p::SIMPLE_REPLY_MAGIC if word == 0 => Ok(Reply { cookie, is_last: true, piece: None }),
            p::SIMPLE_REPLY_MAGIC => failed(word),
            p::STRUCTURED_REPLY_MAGIC => {
                let kind = word as u16;
                let length = self.u32()?;
                if kind & PIECE_IS_ERROR != 0 {
                    require(length >= 4, "an error has no number")?;
                    return failed(self.u32()?);
                }
                Ok(Reply { cookie, is_last: (word >> 16) as u16 & p::DONE != 0, piece: Some((kind, length)) })
            }
            _ => Err(RemoteError::Protocol("a reply has a wrong beginning")),
        }
    }

    fn bytes(&mut self, length: u32, at_most: u32) -> Result<Vec<u8>> {
        require(length <= at_most, "a reply is too long")?;
        let mut bytes = vec![0; length as usize];
        self.stream.read_exact(&mut bytes)?;
        Ok(bytes)
    }

    fn array<const N: usize>(&mut self) -> Result<[u8; N]> {
        let mut bytes = [0; N];
        self.stream.read_exact(&mut bytes)?;
        Ok(bytes)
    }

    fn u32(&mut self) -> Result<u32> {
        self.array().map(u32::from_be_bytes)
    }

    fn u64(&mut self) -> Result<u64> {
        self.array().map(u64::from_be_bytes)
    }
}
