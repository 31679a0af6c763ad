//! `pcs-lab relay-fuse DIR FILE`: the least that a mount with a server behind it has to do for a small read. One thread passes
//! the kernel's requests on through a Unix socket, another one answers them from FILE. There are no chunks, checksums or
//! leases. So it shows what a machine allows any such mount at best (`perf/fuse.sh`). It only serves reads of 4 KiB.

use clap::Parser;
use client::fuse::{self, MountOptions};
use fuser::{Filesystem, KernelConfig, Request, Session};
use nix::fcntl::{FcntlArg, OFlag, fcntl};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use shards::BLOCK_BYTES;
use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::AsFd;
use std::os::unix::fs::FileExt;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;

/// Mounts it and serves until it is unmounted.
#[derive(Parser)]
pub struct Args {
    /// Where to mount.
    dir: PathBuf,
    /// What the mount shows as its file `data`; in /dev/shm, like the read cache that it is compared with.
    file: PathBuf,
}

// From `linux/fuse.h`.
const LOOKUP: u32 = 1;
const FORGET: u32 = 2;
const GETATTR: u32 = 3;
const OPEN: u32 = 14;
const READ: u32 = 15;
const BATCH_FORGET: u32 = 42;
const ROOT: u64 = 1;
const FILE: u64 = 2;

/// The kernel's number of a request, and its offset.
const ASK_BYTES: usize = 16;
const HEAD_BYTES: usize = 16;
/// The server answers in the kernel's format.
const ANSWER_BYTES: usize = HEAD_BYTES + BLOCK_BYTES;
const MOST_AT_ONCE: usize = 32;

struct Greeter;

impl Filesystem for Greeter {
    fn init(&mut self, _req: &Request, config: &mut KernelConfig) -> io::Result<()> {
        fuse::negotiate(config);
        Ok(())
    }
}

pub fn main(args: Args) -> io::Result<()> {
    let file = File::open(args.file)?;
    let size_bytes = file.metadata()?.len();
    let (near, far) = UnixStream::pair()?;
    std::thread::spawn(move || serve(far, &file));
    let session = Session::new(Greeter, args.dir, &fuse::config("relay", &MountOptions::default()))?;
    fcntl(session.as_fd(), FcntlArg::F_SETFL(OFlag::O_NONBLOCK))?;
    match relay(&File::from(session.as_fd().try_clone_to_owned()?), &near, size_bytes) {
        Err(unmounted) if unmounted.raw_os_error() == Some(libc::ENODEV) => Ok(()),
        ended => ended,
    }
}

fn serve(mut client: UnixStream, file: &File) -> io::Result<()> {
    let (mut asks, mut answers) = ([0; MOST_AT_ONCE * ASK_BYTES], vec![0; MOST_AT_ONCE * ANSWER_BYTES]);
    while let count @ 1.. = client.read(&mut asks)? / ASK_BYTES {
        let answers = &mut answers[..count * ANSWER_BYTES];
        for (ask, answer) in asks.chunks(ASK_BYTES).zip(answers.chunks_mut(ANSWER_BYTES)) {
            answer[..HEAD_BYTES].copy_from_slice(&head(word(ask, 0), 0, BLOCK_BYTES));
            file.read_exact_at(&mut answer[HEAD_BYTES..], word(ask, 8))?;
        }
        client.write_all(answers)?;
    }
    Ok(())
}

fn relay(mut device: &File, mut server: &UnixStream, size_bytes: u64) -> io::Result<()> {
    let (mut request, mut asks) = (vec![0; wire::MAX_IO_BYTES + BLOCK_BYTES], Vec::new());
    let (mut answers, mut received) = (vec![0; 2 * MOST_AT_ONCE * ANSWER_BYTES], 0);
    loop {
        let mut ends = [device.as_fd(), server.as_fd()].map(|end| PollFd::new(end, PollFlags::POLLIN));
        poll(&mut ends, PollTimeout::NONE)?;
        let [has_requests, has_answers] = ends.map(|end| end.any() == Some(true));
        while has_requests && asks.len() < MOST_AT_ONCE * ASK_BYTES {
            match device.read(&mut request) {
                Err(none) if none.kind() == io::ErrorKind::WouldBlock => break,
                read => read?,
            };
            let (op, unique, node) =
                ((word(&request, 0) >> 32) as u32, word(&request, 8), word(&request, 16));
            match op {
                READ => asks.extend([unique, word(&request, 48)].map(u64::to_le_bytes).as_flattened()),
                FORGET | BATCH_FORGET => {}
                _ => device.write_all(&answer_at_once(op, unique, node, size_bytes))?,
            }
        }
        server.write_all(&asks)?;
        asks.clear();
        if has_answers {
            received += server.read(&mut answers[received..])?;
            let whole = received - received % ANSWER_BYTES;
            answers[..whole].chunks(ANSWER_BYTES).try_for_each(|answer| device.write_all(answer))?;
            answers.copy_within(whole..received, 0);
            received -= whole;
        }
    }
}

/// Just enough to open the file. Every name is that of the file.
fn answer_at_once(op: u32, unique: u64, node: u64, size_bytes: u64) -> Vec<u8> {
    let attr = |node: u64| {
        let mode = if node == ROOT { libc::S_IFDIR } else { libc::S_IFREG } | 0o755;
        [node, size_bytes, 0, 0, 0, 0, 0, u64::from(mode) << 32, 1, 0, 0]
    };
    let (errno, words) = match op {
        LOOKUP => (0, [&[FILE, 0, 1, 1, 0][..], &attr(FILE)].concat()),
        GETATTR => (0, [&[1, 0][..], &attr(node)].concat()),
        OPEN => (0, vec![0, fuse::open_flags(libc::O_DIRECT).bits().into()]),
        _ => (libc::ENOSYS, Vec::new()),
    };
    let head = head(unique, errno, words.len() * 8);
    head.into_iter().chain(words.into_iter().flat_map(u64::to_le_bytes)).collect()
}

fn head(unique: u64, errno: i32, body_bytes: usize) -> [u8; HEAD_BYTES] {
    (u128::from(unique) << 64 | u128::from(-errno as u32) << 32 | (HEAD_BYTES + body_bytes) as u128)
        .to_le_bytes()
}

fn word(bytes: &[u8], at: usize) -> u64 {
    u64::from_le_bytes(*bytes[at..].first_chunk().expect("requests are long enough"))
}
