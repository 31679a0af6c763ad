//! The request path of decision 001, in its smallest form: a 64-byte header and a 4 KiB payload arrive over TCP, the
//! payload is written with O_DIRECT and O_DSYNC to a random block of a prewritten file, a 64-byte header is sent back.
//! Or a header arrives, and is answered with a random block.
//! `path-ring` serves it on our runtime, `path-glommio` on glommio; `path-compare` is the client of both.
//!
//! Header: payload length u32 at 0, kind u32 at 4, request id u64 at 8, CPU time of the server in ns u64 at 16
//! and its user part at 24 (answers to [`REPORT`] only).

use perf::cpu::Cpu;
use shards::fields::{u32_at, u64_at};
use shards::{BLOCK_BYTES, BodyLength, HEAD_BYTES};
use std::fs::File;
use std::io::{self, BufRead, BufReader, Read};
use std::net::TcpStream;
use std::os::fd::OwnedFd;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixStream};
use std::path::Path;
use std::process::{Child, Command, Stdio};

/// Write the payload somewhere.
pub const WRITE: u32 = 1;
/// Answer with the CPU time used so far.
pub const REPORT: u32 = 2;
/// Answer with some block (`path-ring` only).
pub const READ: u32 = 3;
/// The same with [`LARGE_BYTES`].
pub const LARGE_READ: u32 = 4;
/// Forward all later writes to the server whose port on loopback is the request id (`path-ring` only). No answer.
pub const ADD_SECONDARY: u32 = 5;
pub const LARGE_BYTES: usize = 1 << 20;

/// Name of the prewritten file.
pub const FILE: &str = "path.data";

/// Writes real blocks: glommio 0.9 can't open an empty file, and a comparison must not include allocation.
pub fn prewrite(file: &Path, bytes: u64) -> io::Result<()> {
    let mut to = File::create(file)?;
    io::copy(&mut File::open("/dev/urandom")?.take(bytes), &mut to)?;
    to.sync_all()
}

/// Starts the server `name` in `dir`, and connects to it by its Unix socket or by TCP.
pub fn start_server(name: &str, dir: &Path, is_local: bool) -> io::Result<(Child, File)> {
    let mut command = Command::new(std::env::current_exe()?);
    command.env("PSTORAGE_LOCAL_SOCKETS", if is_local { "on" } else { "off" });
    let mut server = command.arg(name).arg(dir).stdout(Stdio::piped()).spawn()?;
    let said = server.stdout.take().and_then(|output| BufReader::new(output).lines().next());
    let address = said.ok_or_else(|| io::Error::other(format!("{name} did not start")))??;
    let socket = connect(&address, is_local)
        .map_err(|error| io::Error::new(error.kind(), format!("{name} at {address}: {error}")))?;
    Ok((server, socket.into()))
}

fn connect(address: &str, is_local: bool) -> io::Result<OwnedFd> {
    if is_local {
        let name = SocketAddr::from_abstract_name(format!("pstorage/{address}"))?;
        return UnixStream::connect_addr(&name).map(OwnedFd::from);
    }
    let stream = TcpStream::connect(address)?;
    stream.set_nodelay(true).map(|()| stream.into())
}

pub type Head = [u8; HEAD_BYTES];

pub fn head(kind: u32, payload_bytes: usize, id: u64, cpu: Cpu) -> Head {
    let mut head = [0; HEAD_BYTES];
    head[0..4].copy_from_slice(&(payload_bytes as u32).to_le_bytes());
    head[4..8].copy_from_slice(&kind.to_le_bytes());
    head[8..16].copy_from_slice(&id.to_le_bytes());
    head[16..24].copy_from_slice(&cpu.total_ns.to_le_bytes());
    head[24..32].copy_from_slice(&cpu.user_ns.to_le_bytes());
    head
}

pub fn payload_bytes(head: &Head) -> usize {
    u32_at(head, 0) as usize
}

pub fn kind(head: &Head) -> u32 {
    u32_at(head, 4)
}

pub fn id(head: &Head) -> u64 {
    u64_at(head, 8)
}

pub fn cpu(head: &Head) -> Cpu {
    Cpu { total_ns: u64_at(head, 16), user_ns: u64_at(head, 24) }
}

/// For [`shards::ring::RingConfig`].
pub fn framing(head: &Head) -> Result<BodyLength, String> {
    match payload_bytes(head) {
        bytes @ (0 | BLOCK_BYTES) => Ok(BodyLength { meta_bytes: 0, payload_bytes: bytes }),
        other => Err(format!("a payload of {other} bytes")),
    }
}

/// SplitMix64: places to read or write at, the same in both servers.
pub struct Places {
    state: u64,
    blocks: u64,
}

impl Places {
    pub fn new(file_bytes: u64) -> Self {
        Places { state: 1, blocks: (file_bytes / BLOCK_BYTES as u64).max(1) }
    }

    /// Byte offset of a random block.
    pub fn next_offset(&mut self) -> u64 {
        self.state = self.state.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut x = self.state;
        x = (x ^ (x >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        x = (x ^ (x >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        ((x ^ (x >> 31)) % self.blocks) * BLOCK_BYTES as u64
    }
}
