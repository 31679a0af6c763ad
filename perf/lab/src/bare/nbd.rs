//! The bare program for large reads through NBD: one thread receives each MiB from one server into the same buffer,
//! computes the checksums of its blocks, and writes it to the client's socket.

use super::Server;
use crate::nbd::{NbdDisk, REPLY_BYTES};
use crate::path::{self, LARGE_BYTES};
use client::nbd::protocol::{self, Answer, REQUEST_BYTES};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::socket::{MsgFlags, recv, setsockopt, sockopt};
use shards::ring::set_low_water;
use shards::{BLOCK_BYTES, HEAD_BYTES};
use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, AsRawFd};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::thread::JoinHandle;
use wire::BlockCrc;

pub struct BareNbd {
    // The relay ends when the disk is closed, so that is dropped first.
    pub disk: NbdDisk,
    _relay: Relay,
}

struct Relay(Option<JoinHandle<io::Result<()>>>);

impl Drop for Relay {
    fn drop(&mut self) {
        if let Some(Ok(Err(error))) = self.0.take().map(JoinHandle::join) {
            eprintln!("pcs-lab: bare program: {error}");
        }
    }
}

impl BareNbd {
    pub fn start(dir: &Path, bytes: u64, has_local_sockets: bool) -> io::Result<BareNbd> {
        let (server, (near, far)) = (Server::start(dir, bytes, has_local_sockets)?, UnixStream::pair()?);
        // Only root may exceed net.core.wmem_max.
        setsockopt(&far, sockopt::SndBufForce, &(2 * LARGE_BYTES))
            .or_else(|_| setsockopt(&far, sockopt::SndBuf, &(2 * LARGE_BYTES)))?;
        let disk = NbdDisk::negotiated(near, bytes)?;
        Ok(BareNbd { disk, _relay: Relay(Some(std::thread::spawn(move || relay(far, server)))) })
    }
}

/// Sleeps once until so many bytes have arrived, as the product's runtime does.
fn wait_for(socket: &File, bytes: usize) -> nix::Result<()> {
    set_low_water(socket.as_raw_fd(), bytes);
    poll(&mut [PollFd::new(socket.as_fd(), PollFlags::POLLIN)], PollTimeout::NONE)?;
    Ok(set_low_water(socket.as_raw_fd(), 1))
}

fn relay(mut client: UnixStream, mut server: Server) -> io::Result<()> {
    let (mut requests, mut answer) = ([0; 64 * REQUEST_BYTES], vec![0; HEAD_BYTES + LARGE_BYTES]);
    loop {
        let flags = if server.in_flight > 0 { MsgFlags::MSG_DONTWAIT } else { MsgFlags::empty() };
        let count = match recv(client.as_raw_fd(), &mut requests, flags) {
            Ok(0) => return Ok(()),
            Err(nix::Error::EAGAIN) => 0,
            received => received?,
        };
        assert_eq!(count % REQUEST_BYTES, 0, "the load writes whole requests");
        for request in requests[..count].chunks(REQUEST_BYTES) {
            server.queue(path::LARGE_READ, u16::from_be_bytes([request[14], request[15]]), &[]);
        }
        server.send()?;
        wait_for(&server.socket, answer.len())?;
        server.socket.read_exact(&mut answer)?;
        server.in_flight -= 1;
        let (head, data) = answer.split_first_chunk_mut().expect("the buffer begins with a header");
        data.chunks(BLOCK_BYTES).for_each(|block| _ = std::hint::black_box(BlockCrc::of(block)));
        let reply = protocol::answer(path::id(head), Answer::Done);
        head[HEAD_BYTES - REPLY_BYTES..].copy_from_slice(&reply);
        client.write_all(&answer[HEAD_BYTES - REPLY_BYTES..])?;
    }
}
