//! The stream of `snapshot send`: its records, their encoding, and the order in which they may come (docs/formats.md).
//!
//! [`Reader`] yields only records that have passed their checksum, whose paths stay below the root, and whose ranges
//! lie within their file. So a receiver has to check nothing but its own state.

mod error;

pub use error::{Damage, StreamError};

use crate::legacy;
use shards::{Buf, BufMut};
use std::io::{self, ErrorKind, Read, Write};
use std::ops::Range;
use wire::encryption::{KEY_XATTR, KeyRecord};
use wire::mds_api::Special;
use wire::name::is_valid as is_name;

const MAGIC: &[u8; 8] = b"PSSTREAM";
const VERSION: u32 = 2;
/// Only a stream with key records has it, so that a receiver knows of them before the first record.
const VERSION_WITH_KEYS: u32 = 3;
/// The longest body of a record. All extended attributes of a file fit, with their lengths.
const MAX_BODY_BYTES: usize = 4 << 20;
/// The most data in a record that this release writes.
pub const PIECE_BYTES: u64 = 1 << 20;

const BEGIN: u32 = 1;
const REMOVE: u32 = 2;
const MAKE: u32 = 3;
const DATA: u32 = 4;
const HOLE: u32 = 5;
const ATTRIBUTES: u32 = 6;
const END: u32 = 7;

/// A snapshot, in any cluster.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Identity {
    pub id: [u8; 16],
    pub name: String,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Header {
    pub snapshot: Identity,
    pub created_ms: u64,
    /// The snapshot that the records change. `None`: an empty file or directory.
    pub base: Option<Identity>,
    pub is_directory: bool,
    /// The sum of all data records.
    pub data_bytes: u64,
    pub keys: Keys,
}

/// What a stream has of [`KeyRecord`]s.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Keys {
    None,
    BelowRoot,
    AtRoot,
}

impl Header {
    fn version(&self) -> u32 {
        match self.keys {
            Keys::None => VERSION,
            Keys::BelowRoot | Keys::AtRoot => VERSION_WITH_KEYS,
        }
    }
}

/// Paths are relative to the root, whose own path is empty.
#[derive(Clone, PartialEq, Debug)]
pub enum Record {
    /// Removes a name, with all below it.
    Remove {
        path: String,
    },
    /// Creates a name, in place of whatever has it.
    Make {
        path: String,
        node: Node,
    },
    /// For the file that was made last.
    Data {
        offset: u64,
        data: Buf,
    },
    Hole {
        range: Range<u64>,
    },
    Attributes {
        path: String,
        attributes: Attributes,
    },
}

impl Record {
    pub fn data_bytes(&self) -> u64 {
        if let Record::Data { data, .. } = self { data.len() as u64 } else { 0 }
    }
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Node {
    /// `from`: it begins with the contents of this file of the base, cut or extended to its size.
    File {
        size: u64,
        from: Option<String>,
    },
    Directory,
    Symlink {
        target: String,
    },
    /// Another name for what the tree has at this path by now.
    Link {
        to: String,
    },
    Special(Special),
    /// Like `File`, but it begins with the contents of what the tree has at this path by now.
    Clone {
        size: u64,
        of: String,
    },
    /// A new file whose data is ciphertext. Its last block is sent whole, and so is that of a file that begins as its clone.
    Encrypted {
        size: u64,
        key: KeyRecord,
    },
}

#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Attributes {
    pub mode: u32,
    pub uid: u32,
    pub gid: u32,
    pub atime_ns: i64,
    pub mtime_ns: i64,
    /// All that the file has afterwards.
    pub xattrs: Vec<(String, Vec<u8>)>,
}

impl Attributes {
    pub fn key(&self) -> Option<KeyRecord> {
        self.xattrs.iter().find(|(name, _)| name == KEY_XATTR).and_then(|(_, value)| KeyRecord::decode(value))
    }
}

#[derive(Default)]
struct Body(Vec<u8>);

impl Body {
    fn u32(mut self, number: u32) -> Body {
        self.0.extend_from_slice(&number.to_le_bytes());
        self
    }

    fn u64(mut self, number: u64) -> Body {
        self.0.extend_from_slice(&number.to_le_bytes());
        self
    }

    fn bytes(self, bytes: &[u8]) -> Body {
        let mut body = self.u32(bytes.len() as u32);
        body.0.extend_from_slice(bytes);
        body
    }

    fn text(self, text: &str) -> Body {
        self.bytes(text.as_bytes())
    }

    fn identity(mut self, identity: &Identity) -> Body {
        self.0.extend_from_slice(&identity.id);
        self.text(&identity.name)
    }

    fn node(self, node: &Node) -> Body {
        match node {
            Node::File { size, from: None } => self.u32(1).u64(*size),
            Node::File { size, from: Some(from) } => self.u32(2).u64(*size).text(from),
            Node::Directory => self.u32(3),
            Node::Symlink { target } => self.u32(4).text(target),
            Node::Link { to } => self.u32(5).text(to),
            Node::Special(Special::Fifo) => self.u32(6),
            Node::Special(Special::Socket) => self.u32(7),
            Node::Special(Special::CharacterDevice { device }) => self.u32(8).u32(*device),
            Node::Special(Special::BlockDevice { device }) => self.u32(9).u32(*device),
            Node::Clone { size, of } => self.u32(10).u64(*size).text(of),
            Node::Encrypted { size, key } => self.u32(11).u64(*size).bytes(&key.encode()),
        }
    }
}

/// The kind of a record and its body, which is the fields and then the data.
pub fn encode(record: &Record) -> (u32, Vec<u8>, &[u8]) {
    let body = Body::default();
    let (kind, body, data): (_, _, &[u8]) = match record {
        Record::Remove { path } => (REMOVE, body.text(path), &[]),
        Record::Make { path, node } => (MAKE, body.text(path).node(node), &[]),
        Record::Data { offset, data } => (DATA, body.u64(*offset), data),
        Record::Hole { range } => (HOLE, body.u64(range.start).u64(range.end - range.start), &[]),
        Record::Attributes { path, attributes: a } => {
            let body = body.text(path).u32(a.mode).u32(a.uid).u32(a.gid);
            let body = body.u64(a.atime_ns as u64).u64(a.mtime_ns as u64).u32(a.xattrs.len() as u32);
            (ATTRIBUTES, a.xattrs.iter().fold(body, |body, (name, value)| body.text(name).bytes(value)), &[])
        }
    };
    (kind, body.0, data)
}

fn preamble(version: u32) -> Vec<u8> {
    [&MAGIC[..], &version.to_le_bytes()].concat()
}

pub struct Writer<W> {
    out: W,
    /// Of the last record. Each checksum covers the one before, so no record can be left out, repeated or moved.
    crc: u32,
    pub written_bytes: u64,
}

impl<W: Write> Writer<W> {
    pub fn begin(out: W, header: &Header) -> io::Result<Writer<W>> {
        Writer::begin_version(out, header, header.version())
    }

    fn begin_version(mut out: W, header: &Header, version: u32) -> io::Result<Writer<W>> {
        let preamble = preamble(version);
        out.write_all(&preamble)?;
        let mut writer = Writer { out, crc: wire::crc(&preamble), written_bytes: preamble.len() as u64 };
        let flags = u32::from(header.is_directory)
            | u32::from(header.base.is_some()) << 1
            | u32::from(header.keys == Keys::AtRoot) << 2;
        let body = Body::default().u32(flags).u64(header.created_ms).u64(header.data_bytes);
        let body = header.base.iter().fold(body.identity(&header.snapshot), Body::identity);
        writer.frame(BEGIN, &body.0, &[])?;
        Ok(writer)
    }

    pub fn write(&mut self, record: &Record) -> io::Result<()> {
        let (kind, fields, data) = encode(record);
        self.frame(kind, &fields, data)
    }

    /// Returns the length of the stream.
    pub fn end(mut self) -> io::Result<u64> {
        self.frame(END, &[], &[])?;
        self.out.flush().map(|()| self.written_bytes)
    }

    fn frame(&mut self, kind: u32, fields: &[u8], data: &[u8]) -> io::Result<()> {
        let length = fields.len() + data.len();
        if length > MAX_BODY_BYTES {
            return Err(io::Error::other("a path with its attributes is longer than 4 MiB"));
        }
        let head = Body::default().u32(kind).u32(length as u32).0;
        self.crc = wire::crc_of(&[&self.crc.to_le_bytes(), &head, fields, data]);
        self.written_bytes += 12 + length as u64;
        [&head[..], fields, data, &self.crc.to_le_bytes()]
            .into_iter()
            .try_for_each(|part| self.out.write_all(part))
    }
}

/// What is left of a body. `None`: the body is malformed.
struct Fields<'a>(&'a [u8]);

impl Fields<'_> {
    fn array<const N: usize>(&mut self) -> Option<[u8; N]> {
        let (first, rest) = self.0.split_first_chunk()?;
        self.0 = rest;
        Some(*first)
    }

    fn u32(&mut self) -> Option<u32> {
        self.array().map(u32::from_le_bytes)
    }

    fn u64(&mut self) -> Option<u64> {
        self.array().map(u64::from_le_bytes)
    }

    fn bytes(&mut self) -> Option<Vec<u8>> {
        let length = self.u32()? as usize;
        let (bytes, rest) = self.0.split_at_checked(length)?;
        self.0 = rest;
        Some(bytes.to_vec())
    }

    fn text(&mut self) -> Option<String> {
        String::from_utf8(self.bytes()?).ok()
    }

    fn identity(&mut self) -> Option<Identity> {
        let identity = Identity { id: self.array()?, name: self.text()? };
        is_name(&identity.name).then_some(identity)
    }

    fn header(&mut self, version: u32) -> Option<Header> {
        let flags = self.u32()?;
        let keys = match (version == VERSION_WITH_KEYS, flags >> 2) {
            (false, 0) => Keys::None,
            (true, 0) => Keys::BelowRoot,
            (true, 1) => Keys::AtRoot,
            _ => return None,
        };
        let (created_ms, data_bytes, snapshot) = (self.u64()?, self.u64()?, self.identity()?);
        let base = if flags & 2 != 0 { Some(self.identity()?) } else { None };
        let header = Header { snapshot, created_ms, base, is_directory: flags & 1 != 0, data_bytes, keys };
        self.0.is_empty().then_some(header)
    }

    fn node(&mut self) -> Option<Node> {
        Some(match self.u32()? {
            1 => Node::File { size: self.u64()?, from: None },
            2 => Node::File { size: self.u64()?, from: Some(self.text()?) },
            3 => Node::Directory,
            4 => Node::Symlink { target: self.text()? },
            5 => Node::Link { to: self.text()? },
            6 => Node::Special(Special::Fifo),
            7 => Node::Special(Special::Socket),
            8 => Node::Special(Special::CharacterDevice { device: self.u32()? }),
            9 => Node::Special(Special::BlockDevice { device: self.u32()? }),
            10 => Node::Clone { size: self.u64()?, of: self.text()? },
            11 => Node::Encrypted {
                size: self.u64()?,
                key: KeyRecord::decode(&self.bytes()?).filter(|key| key.salt.is_some())?,
            },
            _ => return None,
        })
    }

    fn attributes(&mut self) -> Option<Attributes> {
        let (mode, uid, gid) = (self.u32().filter(|mode| *mode <= 0o7777)?, self.u32()?, self.u32()?);
        let (atime_ns, mtime_ns) = (self.u64()? as i64, self.u64()? as i64);
        let xattrs = (0..self.u32()?).map(|_| Some((self.text()?, self.bytes()?))).collect::<Option<_>>()?;
        Some(Attributes { mode, uid, gid, atime_ns, mtime_ns, xattrs })
    }

    fn record(&mut self, kind: u32, data: Buf) -> Option<Record> {
        let record = match kind {
            REMOVE => Record::Remove { path: self.text()? },
            MAKE => Record::Make { path: self.text()?, node: self.node()? },
            DATA => Record::Data { offset: self.u64()?, data },
            HOLE => {
                let (offset, length) = (self.u64()?, self.u64()?);
                Record::Hole { range: offset..offset.checked_add(length)? }
            }
            ATTRIBUTES => Record::Attributes { path: self.text()?, attributes: self.attributes()? },
            _ => return None,
        };
        self.0.is_empty().then_some(record)
    }
}

/// Which records may come next.
struct Order {
    is_directory: bool,
    has_base: bool,
    allows_clones: bool,
    has_keys: bool,
    /// The part of the last file that records may still change; empty if the last record was of another kind.
    open: Range<u64>,
    has_made: bool,
    data_left: u64,
}

impl Order {
    /// A directory's stream names what is below its root; a file's, only its root.
    fn check_path(&self, path: &str) -> Result<(), Damage> {
        let fits = if self.is_directory { path.split('/').all(is_name) } else { path.is_empty() };
        if fits { Ok(()) } else { Err(Damage::Path { path: path.into() }) }
    }

    /// What the records of a file of this size may change.
    fn extent(&self, size: u64) -> Range<u64> {
        0..if self.has_keys { size.next_multiple_of(wire::BLOCK_BYTES as u64) } else { size }
    }

    fn admit(&mut self, record: &Record) -> Result<(), Damage> {
        let open = std::mem::replace(&mut self.open, 0..0);
        let range = match record {
            Record::Data { offset, data } => {
                let left = self.data_left.checked_sub(data.len() as u64);
                self.data_left = left.ok_or(Damage::TooMuchData)?;
                *offset..offset.saturating_add(data.len() as u64)
            }
            Record::Hole { range } => range.clone(),
            Record::Attributes { path, .. } if path.is_empty() && (self.is_directory || self.has_made) => {
                return Ok(());
            }
            Record::Remove { path } | Record::Attributes { path, .. } if self.is_directory => {
                return self.check_path(path);
            }
            Record::Make { path, node: Node::File { size, from } } if self.is_directory || !self.has_made => {
                if *size > i64::MAX as u64 || from.is_some() && !self.has_base {
                    return Err(Damage::File);
                }
                (self.open, self.has_made) = (self.extent(*size), true);
                return from.iter().chain([path]).try_for_each(|path| self.check_path(path));
            }
            Record::Make { path, node: Node::Clone { size, of } } if self.is_directory => {
                if *size > i64::MAX as u64 || !self.allows_clones {
                    return Err(Damage::Clone);
                }
                self.open = self.extent(*size);
                return self.check_path(of).and_then(|()| self.check_path(path));
            }
            Record::Make { path, node: Node::Encrypted { size, .. } }
                if self.is_directory || !self.has_made =>
            {
                if *size > i64::MAX as u64 || !self.has_keys {
                    return Err(Damage::EncryptedFile);
                }
                (self.open, self.has_made) = (self.extent(*size), true);
                return self.check_path(path);
            }
            Record::Make { path, node } if self.is_directory => {
                if let Node::Link { to } = node {
                    self.check_path(to)?;
                }
                return self.check_path(path);
            }
            _ => return Err(Damage::OnlyForDirectories),
        };
        if range.is_empty() || range.start < open.start || range.end > open.end {
            return Err(Damage::Range);
        }
        self.open = range.end..open.end;
        Ok(())
    }
}

/// Checks the checksums, and counts bytes for messages.
struct Frames<R> {
    input: R,
    crc: u32,
    read_bytes: u64,
    /// Where the last record begins.
    at: u64,
}

impl<R: Read> Frames<R> {
    fn fill(&mut self, into: &mut [u8]) -> Result<(), StreamError> {
        self.input.read_exact(into).map_err(|error| match error.kind() {
            ErrorKind::UnexpectedEof => StreamError::Truncated { intact_bytes: self.at },
            _ => StreamError::Read(error),
        })?;
        Ok(self.read_bytes += into.len() as u64)
    }

    fn damaged(&self, damage: Damage) -> StreamError {
        StreamError::Damaged { offset: self.at, damage }
    }

    /// The kind, the fields, and the data in a buffer that chunk servers can be sent without a copy.
    fn next(&mut self) -> Result<(u32, Vec<u8>, Buf), StreamError> {
        self.at = self.read_bytes;
        let (mut kind, mut length, mut crc) = ([0; 4], [0; 4], [0; 4]);
        self.fill(&mut kind)?;
        self.fill(&mut length)?;
        let body_bytes = u32::from_le_bytes(length) as usize;
        if body_bytes > MAX_BODY_BYTES {
            return Err(self.damaged(Damage::TooLong));
        }
        let field_bytes = if u32::from_le_bytes(kind) == DATA { body_bytes.min(8) } else { body_bytes };
        let (mut fields, mut data) = (vec![0; field_bytes], BufMut::scratch(body_bytes - field_bytes));
        self.fill(&mut fields)?;
        self.fill(&mut data)?;
        self.fill(&mut crc)?;
        self.crc = wire::crc_of(&[&self.crc.to_le_bytes(), &kind, &length, &fields, &data]);
        if self.crc != u32::from_le_bytes(crc) {
            return Err(self.damaged(Damage::Checksum));
        }
        Ok((u32::from_le_bytes(kind), fields, data.freeze()))
    }
}

pub struct Reader<R> {
    frames: Frames<R>,
    order: Order,
    pub header: Header,
}

impl<R: Read> Reader<R> {
    pub fn begin(input: R) -> Result<Reader<R>, StreamError> {
        let mut frames = Frames { input, crc: 0, read_bytes: 0, at: 0 };
        let (mut magic, mut version) = ([0; 8], [0; 4]);
        frames.fill(&mut magic)?;
        if magic != *MAGIC {
            return Err(StreamError::NotStream);
        }
        frames.fill(&mut version)?;
        let version = u32::from_le_bytes(version);
        if !(legacy::STREAM_VERSION..=VERSION_WITH_KEYS).contains(&version) {
            return Err(StreamError::Version { version });
        }
        frames.crc = wire::crc(&preamble(version));
        let (kind, fields, _) = frames.next()?;
        let header = Fields(&fields).header(version).filter(|_| kind == BEGIN);
        let header = header.ok_or_else(|| frames.damaged(Damage::NoHeader))?;
        let (is_directory, has_base) = (header.is_directory, header.base.is_some());
        let order = Order {
            is_directory,
            has_base,
            allows_clones: legacy::stream_allows_clones(version),
            has_keys: header.keys != Keys::None,
            open: 0..0,
            has_made: false,
            data_left: header.data_bytes,
        };
        Ok(Reader { frames, order, header })
    }

    /// `None` only after the end of a complete stream, with nothing behind it.
    pub fn record(&mut self) -> Result<Option<Record>, StreamError> {
        let (kind, fields, data) = self.frames.next()?;
        if kind == END && fields.is_empty() {
            return self.end().map(|()| None);
        }
        let record =
            Fields(&fields).record(kind, data).ok_or_else(|| self.frames.damaged(Damage::Malformed))?;
        self.order.admit(&record).map_err(|why| self.frames.damaged(why))?;
        Ok(Some(record))
    }

    fn end(&mut self) -> Result<(), StreamError> {
        if self.order.data_left != 0 || !(self.order.is_directory || self.order.has_made) {
            return Err(self.frames.damaged(Damage::EarlyEnd));
        }
        match self.frames.input.read_exact(&mut [0]) {
            Err(error) if error.kind() == ErrorKind::UnexpectedEof => Ok(()),
            Err(error) => Err(StreamError::Read(error)),
            Ok(()) => Err(StreamError::TrailingBytes),
        }
    }
}

#[cfg(test)]
pub(super) mod tests;
