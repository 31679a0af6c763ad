//! Messages of the vhost-user protocol on a Unix socket: request, flags and length, then the payload, in the host's byte
//! order. Open files come with the first byte.

use crate::error::Error;
use crate::memory::Region;
use shards::descriptors;
use shards::faults::MemoryGuard;
use shards::shared_memory::Mapping;
use std::fs::File;
use std::io::{self, Read};
use std::os::fd::RawFd;
use std::os::unix::net::UnixStream;
use std::sync::Arc;

pub const GET_FEATURES: u32 = 1;
pub const SET_FEATURES: u32 = 2;
pub const SET_OWNER: u32 = 3;
pub const RESET_OWNER: u32 = 4;
pub const SET_MEM_TABLE: u32 = 5;
pub const SET_LOG_BASE: u32 = 6;
pub const SET_LOG_FD: u32 = 7;
pub const SET_VRING_NUM: u32 = 8;
pub const SET_VRING_ADDR: u32 = 9;
pub const SET_VRING_BASE: u32 = 10;
pub const GET_VRING_BASE: u32 = 11;
pub const SET_VRING_KICK: u32 = 12;
pub const SET_VRING_CALL: u32 = 13;
pub const SET_VRING_ERR: u32 = 14;
pub const GET_PROTOCOL_FEATURES: u32 = 15;
pub const SET_PROTOCOL_FEATURES: u32 = 16;
pub const GET_QUEUE_NUM: u32 = 17;
pub const SET_VRING_ENABLE: u32 = 18;
pub const SET_BACKEND_REQ_FD: u32 = 21;
pub const GET_CONFIG: u32 = 24;
pub const SET_CONFIG: u32 = 25;
pub const GET_INFLIGHT_FD: u32 = 31;
pub const SET_INFLIGHT_FD: u32 = 32;
pub const GET_MAX_MEM_SLOTS: u32 = 36;
pub const ADD_MEM_REG: u32 = 37;
pub const REM_MEM_REG: u32 = 38;
/// Our own, as the only request of a connection. The payload is a size in bytes and the number of the file. The reply is
/// empty, or an error text.
pub const RESIZE: u32 = u32::from_be_bytes(*b"pcs1");
/// From the server, on the channel of `SET_BACKEND_REQ_FD`.
pub const BACKEND_CONFIG_CHANGE: u32 = 2;

/// In `SET_VRING_KICK` and `SET_VRING_CALL`: the number of the queue, and "no file descriptor".
pub const QUEUE_MASK: u64 = 0xff;
pub const NO_FILE: u64 = 0x100;

/// Features of the transport, among those of the device.
pub const F_LOG_ALL: u64 = 1 << 26;
pub const F_PROTOCOL_FEATURES: u64 = 1 << 30;

pub const P_MQ: u64 = 1 << 0;
pub const P_LOG_SHMFD: u64 = 1 << 1;
pub const P_REPLY_ACK: u64 = 1 << 3;
pub const P_BACKEND_REQ: u64 = 1 << 5;
pub const P_CONFIG: u64 = 1 << 9;
pub const P_INFLIGHT_SHMFD: u64 = 1 << 12;
pub const P_CONFIGURE_MEM_SLOTS: u64 = 1 << 15;
pub const PROTOCOL_FEATURES: u64 =
    P_MQ | P_LOG_SHMFD | P_REPLY_ACK | P_BACKEND_REQ | P_CONFIG | P_INFLIGHT_SHMFD | P_CONFIGURE_MEM_SLOTS;

const VERSION: u32 = 1;
const VERSION_MASK: u32 = 3;
pub const REPLY: u32 = 1 << 2;
pub const NEED_REPLY: u32 = 1 << 3;

const REGION_BYTES: usize = 32;
const HEADER_BYTES: usize = 12;
pub const MAX_PAYLOAD_BYTES: usize = 4096;
/// Offset, size and flags, before the bytes of the configuration space.
pub const CONFIG_HEADER_BYTES: usize = 12;

pub struct Message {
    pub request: u32,
    pub flags: u32,
    pub payload: Vec<u8>,
    pub files: Vec<File>,
}

impl Message {
    /// `None` if the peer has closed the connection.
    pub fn receive(mut socket: &UnixStream) -> io::Result<Option<Message>> {
        let (mut header, mut files) = ([0; HEADER_BYTES], Vec::new());
        let count = match descriptors::receive(socket, &mut header, &mut files) {
            Ok(0) => return Ok(None),
            Err(error) if error.kind() == io::ErrorKind::ConnectionReset => return Ok(None),
            received => received?,
        };
        socket.read_exact(&mut header[count..])?;
        let [request, flags, len] = [0, 1, 2].map(|word| u32::from_ne_bytes(header.as_chunks().0[word]));
        if flags & VERSION_MASK != VERSION || len as usize > MAX_PAYLOAD_BYTES {
            return Err(io::Error::other("the peer does not speak vhost-user"));
        }
        let mut payload = vec![0; len as usize];
        socket.read_exact(&mut payload)?;
        Ok(Some(Message { request, flags, payload, files }))
    }

    fn field<const N: usize>(&self, offset: usize) -> Result<[u8; N], Error> {
        let bytes = self.payload.get(offset..).and_then(<[u8]>::first_chunk);
        bytes.copied().ok_or(Error::ShortPayload)
    }

    pub fn u16(&self, offset: usize) -> Result<u16, Error> {
        self.field(offset).map(u16::from_ne_bytes)
    }

    pub fn u32(&self, offset: usize) -> Result<u32, Error> {
        self.field(offset).map(u32::from_ne_bytes)
    }

    pub fn u64(&self, offset: usize) -> Result<u64, Error> {
        self.field(offset).map(u64::from_ne_bytes)
    }

    pub fn take_file(&mut self) -> Result<File, Error> {
        if self.files.is_empty() { Err(Error::MissingFile) } else { Ok(self.files.remove(0)) }
    }
}

pub fn send(
    socket: &UnixStream,
    request: u32,
    flags: u32,
    payload: &[u8],
    files: &[RawFd],
) -> io::Result<()> {
    let header = [request, flags | VERSION, payload.len() as u32].map(u32::to_ne_bytes);
    descriptors::send(socket, &[header.as_flattened(), payload].concat(), files)
}

/// The payload that names a queue and a number.
pub fn pair(queue: u32, number: u32) -> Vec<u8> {
    [queue.to_ne_bytes(), number.to_ne_bytes()].concat()
}

/// Maps the message's next file as its region number `index`.
pub fn region(message: &mut Message, index: usize, guard: &Arc<MemoryGuard>) -> Result<Region, Error> {
    let file = message.take_file()?;
    let field = |number: usize| message.u64(8 + index * REGION_BYTES + 8 * number);
    let mapping = Mapping::guarded(&file, field(3)?, field(1)?, guard).map_err(Error::Mapping)?;
    shards::address_space::note_mapping(mapping.bytes() as u64);
    Ok(Region { guest_address: field(0)?, user_address: field(2)?, mapping: Arc::new(mapping) })
}

/// Maps the file of a message whose payload begins with a size and an offset.
pub fn sized_mapping(message: &mut Message, guard: &Arc<MemoryGuard>) -> Result<Mapping, Error> {
    Mapping::guarded(&message.take_file()?, message.u64(8)?, message.u64(0)?, guard).map_err(Error::Mapping)
}
