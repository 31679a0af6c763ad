//! The least that any replicated disk of a virtual machine has to do, as a bound for `pcs-lab goals`: one
//! thread moves 4 KiB requests between a virtqueue and three `path-ring` servers, and computes one checksum of each
//! block. A read goes to one server, and a write to all three: at once, or through a primary. There are no maps, leases,
//! versions or journals, and a server reads or writes any block of its file.

pub mod nbd;

use crate::path;
use nix::sys::epoll::{Epoll, EpollCreateFlags, EpollEvent, EpollFlags, EpollTimeout};
use nix::sys::socket::{SockaddrIn, getpeername};
use perf::cpu::Cpu;
use perf::measure::{Case, Figures};
use shards::text::at;
use shards::{BLOCK_BYTES, Buf, HEAD_BYTES};
use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::AsRawFd;
use std::path::Path;
use std::process::Child;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tempfile::TempDir;
use vhost::driver::{Device, Queue, Storage};
use wire::BlockCrc;

const SERVERS: usize = 3;
const MAX_DEPTH: u16 = 32;
/// Epoll's name for the kick. The servers have their numbers.
const KICK: u64 = u64::MAX;
/// How soon the thread notices the end of a turn.
const IDLE_WAIT_MS: u8 = 100;

pub struct BareDisk {
    driver: Queue,
    device: Device,
    replicas: Replicas,
    bytes: u64,
}

impl BareDisk {
    /// Starts the servers, each with a file of `bytes` below `dir`.
    pub fn start(dir: &Path, bytes: u64, has_local_sockets: bool) -> Result<BareDisk, String> {
        let start = |_| Server::start(dir, bytes, has_local_sockets);
        let servers = (0..SERVERS).map(start).collect::<io::Result<_>>().map_err(at(dir))?;
        let (device, driver) = Device::with_driver(bytes, MAX_DEPTH, BLOCK_BYTES).map_err(at(dir))?;
        let replicas =
            Replicas { servers, writers: SERVERS, awaited: [0; MAX_DEPTH as usize], completed: Vec::new() };
        Ok(BareDisk { driver, device, replicas, bytes })
    }

    /// Sends writes to the first server only, which forwards them. The servers must have TCP connections.
    pub fn with_primary(mut self) -> io::Result<BareDisk> {
        let (primary, secondaries) = self.replicas.servers.split_first_mut().expect("there are servers");
        for secondary in secondaries {
            let port = getpeername::<SockaddrIn>(secondary.socket.as_raw_fd())?.port();
            primary.socket.write_all(&path::head(path::ADD_SECONDARY, 0, port.into(), Cpu::default()))?;
        }
        self.replicas.writers = 1;
        Ok(self)
    }

    pub fn run(&mut self, case: Case, time: Duration) -> Result<Figures, String> {
        assert!(case.block_bytes == BLOCK_BYTES && case.depth <= MAX_DEPTH.into(), "{case}");
        let ends = AtomicBool::new(false);
        std::thread::scope(|scope| {
            let lane = scope.spawn(|| serve(&mut self.device, &mut self.replicas, &ends));
            let figures = perf::vhost::load(&mut self.driver, case, self.bytes, time);
            ends.store(true, Ordering::Relaxed);
            lane.join().expect("no panic").map_err(|error| format!("bare program: {error}")).and(figures)
        })
    }
}

fn serve(device: &mut Device, replicas: &mut Replicas, ends: &AtomicBool) -> io::Result<()> {
    let epoll = Epoll::new(EpollCreateFlags::EPOLL_CLOEXEC)?;
    epoll.add(device.kick(), EpollEvent::new(EpollFlags::EPOLLIN | EpollFlags::EPOLLET, KICK))?;
    for (number, server) in (0..).zip(&replicas.servers) {
        epoll.add(&server.socket, EpollEvent::new(EpollFlags::EPOLLIN, number))?;
    }
    let mut events = [EpollEvent::empty(); SERVERS + 1];
    while !ends.load(Ordering::Relaxed) {
        device.turn(replicas);
        replicas.servers.iter_mut().try_for_each(Server::send)?;
        if device.may_sleep() {
            let count = epoll.wait(&mut events, EpollTimeout::from(IDLE_WAIT_MS))?;
            let readable = events[..count].iter().filter(|event| event.data() != KICK);
            readable.map(EpollEvent::data).try_for_each(|number| replicas.receive(number as usize))?;
        }
    }
    Ok(())
}

struct Replicas {
    servers: Vec<Server>,
    /// So many servers get each write from this thread.
    writers: usize,
    /// For each head of the virtqueue, the answers that have not arrived.
    awaited: [usize; MAX_DEPTH as usize],
    completed: Vec<(u16, Buf)>,
}

impl Replicas {
    fn receive(&mut self, number: usize) -> io::Result<()> {
        let Server { socket, received, have, in_flight, .. } = &mut self.servers[number];
        match socket.read(&mut received[*have..])? {
            0 => return Err(io::ErrorKind::UnexpectedEof.into()),
            count => *have += count,
        }
        let mut rest = &received[..*have];
        while let Some((head, body)) = rest.split_first_chunk::<HEAD_BYTES>()
            && let Some((data, next)) = body.split_at_checked(path::payload_bytes(head))
        {
            let request = path::id(head) as u16;
            self.awaited[usize::from(request)] -= 1;
            *in_flight -= 1;
            if self.awaited[usize::from(request)] == 0 {
                std::hint::black_box(BlockCrc::of(data));
                self.completed.push((request, Buf::from_slice(data)));
            }
            rest = next;
        }
        let unparsed = *have - rest.len()..*have;
        *have = unparsed.len();
        received.copy_within(unparsed, 0);
        Ok(())
    }
}

impl Storage for Replicas {
    fn read(&mut self, head: u16, _: u64, _: usize) {
        self.awaited[usize::from(head)] = 1;
        // Up to this depth, the reads of a lane keep to one server too.
        self.servers[0].queue(path::READ, head, &[]);
    }

    fn write(&mut self, head: u16, _: u64, data: Buf) {
        self.awaited[usize::from(head)] = self.writers;
        std::hint::black_box(BlockCrc::of(&data));
        self.servers[..self.writers].iter_mut().for_each(|server| server.queue(path::WRITE, head, &data));
    }

    fn zero(&mut self, _: u16, _: u64, _: u64) {
        unreachable!("the load has only reads and writes");
    }

    fn next_completion(&mut self) -> Option<(u16, client::Result<Buf>)> {
        self.completed.pop().map(|(head, data)| (head, Ok(data)))
    }
}

/// A process of `path-ring`, and the connection to it.
struct Server {
    process: Child,
    socket: File,
    unsent: Vec<u8>,
    in_flight: usize,
    /// `received[..have]` is the beginning of an answer.
    received: Vec<u8>,
    have: usize,
    _dir: TempDir,
}

impl Server {
    fn start(below: &Path, bytes: u64, has_local_sockets: bool) -> io::Result<Server> {
        let dir = tempfile::Builder::new().prefix("bare.").tempdir_in(below)?;
        path::prewrite(&dir.path().join(path::FILE), bytes)?;
        let (process, socket) = path::start_server("path-ring", dir.path(), has_local_sockets)?;
        let received = vec![0; usize::from(MAX_DEPTH) * (HEAD_BYTES + BLOCK_BYTES)];
        Ok(Server { process, socket, unsent: Vec::new(), in_flight: 0, received, have: 0, _dir: dir })
    }

    fn queue(&mut self, kind: u32, head: u16, payload: &[u8]) {
        self.in_flight += 1;
        self.unsent.extend(path::head(kind, payload.len(), head.into(), Cpu::default()));
        self.unsent.extend_from_slice(payload);
    }

    fn send(&mut self) -> io::Result<()> {
        self.socket.write_all(&self.unsent).map(|()| self.unsent.clear())
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        let _ = self.process.kill().and_then(|()| self.process.wait()); // It may have exited.
    }
}
