//! A real loop, whose node passes each payload and its pipe to the test.

use super::*;
use crate::ring::{RingConfig, RunningShard, spawn};
use crate::{BodyLength, Event, HEAD_BYTES, Io, Node};
use base::fields::u32_at;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::sync::mpsc::{Receiver, Sender, channel};

const WAIT: Duration = Duration::from_secs(10);
const MIB: usize = 1 << 20;
/// The first byte of a frame tells the node what to claim.
const PAYLOAD: u8 = 1;
const COPY: u8 = 2;
const PREFIX: u8 = 3;

struct Claimant {
    address: Sender<SocketAddr>,
    claimed: Sender<(Buf, Option<Spliced>)>,
}

impl Node for Claimant {
    type Message = ();

    fn handle(&mut self, event: Event<()>, io: &mut dyn Io) {
        match event {
            Event::Start => self.address.send(io.listen(([127, 0, 0, 1], 0).into()).unwrap()).unwrap(),
            Event::Accepted { conn, .. } => io.trust(conn),
            Event::Frame { frame, .. } => {
                let spliced = claim(&match frame.head[0] {
                    COPY => Buf::from_slice(&frame.payload),
                    PREFIX => frame.payload.slice(0..frame.payload.len() - 1),
                    _ => frame.payload.clone(),
                });
                self.claimed.send((frame.payload, spliced)).unwrap();
            }
            Event::Shutdown => io.stop(Ok(())),
            _ => {}
        }
    }
}

struct Bench {
    shard: RunningShard<()>,
    stream: TcpStream,
    claimed: Receiver<(Buf, Option<Spliced>)>,
    seed: u32,
}

impl Bench {
    fn expecting(payloads: usize) -> Bench {
        let framing = |head: &[u8; HEAD_BYTES]| {
            Ok(BodyLength { meta_bytes: 0, payload_bytes: u32_at(head, 4) as usize })
        };
        let ((address, listening), (claimed, results)) = (channel(), channel());
        let node = move || {
            (0..payloads).for_each(|_| expect());
            Claimant { address, claimed }
        };
        let shard = spawn(RingConfig::new("splice", ".", framing), node).unwrap();
        let stream = TcpStream::connect(listening.recv_timeout(WAIT).unwrap()).unwrap();
        stream.set_nodelay(true).unwrap();
        Bench { shard, stream, claimed: results, seed: 1 }
    }

    /// Sends a new payload in pieces, and checks the buffer in which it arrives.
    fn pass(&mut self, what: u8, len: usize, piece_bytes: usize) -> (Buf, Option<Spliced>) {
        let mut frame = vec![what; HEAD_BYTES + len];
        frame[4..8].copy_from_slice(&(len as u32).to_le_bytes());
        for byte in &mut frame[HEAD_BYTES..] {
            self.seed = self.seed.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
            *byte = (self.seed >> 24) as u8;
        }
        frame.chunks(piece_bytes).for_each(|piece| self.stream.write_all(piece).unwrap());
        let (payload, spliced) = self.claimed.recv_timeout(WAIT).unwrap();
        assert!(payload[..] == frame[HEAD_BYTES..], "{len} bytes in pieces of {piece_bytes}");
        (payload, spliced)
    }
}

impl Drop for Bench {
    fn drop(&mut self) {
        self.shard.shutdown();
    }
}

/// Checks that a pipe holds its range and no more, through a socket that takes only a part at a time.
fn verify((payload, spliced): (Buf, Option<Spliced>)) -> Range<usize> {
    let (mut spliced, (near, mut far)) = (spliced.expect("a pipe"), UnixStream::pair().unwrap());
    near.set_nonblocking(true).unwrap();
    let range = spliced.range();
    while !spliced.range().is_empty() {
        let at = spliced.range().start;
        let mut sent = vec![0; spliced.send(near.as_fd()).unwrap()];
        far.read_exact(&mut sent).unwrap();
        assert!(sent == payload[at..spliced.range().start], "at {at} of {range:?}");
    }
    drop(spliced.pipe.writer);
    assert_eq!(nix::unistd::read(&spliced.pipe.reader, &mut [0]), Ok(0));
    range
}

#[test]
fn a_pipe_holds_the_bytes_of_its_payload_however_they_arrive() {
    let mut b = Bench::expecting(MAX_EXPECTED);
    for len in [MIN_PAYLOAD_BYTES, 300_001, MIB] {
        for piece_bytes in [2 * MIB, 70_001, 1448, 100] {
            verify(b.pass(PAYLOAD, len, piece_bytes));
        }
    }
    let range = verify(b.pass(PAYLOAD, MIB / 2, MIB));
    assert!(range.start < 4096 && range.end == MIB / 2, "{range:?}");
}

#[test]
fn a_payload_that_overfills_its_pipe_arrives_whole_and_so_does_the_next() {
    let mut b = Bench::expecting(2);
    assert!(verify(b.pass(PAYLOAD, 20 * MIB, 20 * MIB)).end < 20 * MIB);
    verify(b.pass(PAYLOAD, MIB, MIB));
}

#[test]
fn only_large_payloads_that_are_expected_get_a_pipe() {
    let mut b = Bench::expecting(1);
    let has_pipe = [MIN_PAYLOAD_BYTES - 1, MIB, MIB].map(|len| b.pass(PAYLOAD, len, MIB).1.is_some());
    assert_eq!(has_pipe, [false, true, false]);
}

#[test]
fn the_pages_of_a_rejected_payload_go_to_no_other_data() {
    let mut b = Bench::expecting(MAX_EXPECTED);
    for what in [COPY, PREFIX].repeat(MAX_PIPES) {
        assert!(b.pass(what, MIB, MIB).1.is_none());
        verify(b.pass(PAYLOAD, MIB, MIB));
    }
}

#[test]
fn a_thread_has_few_pipes() {
    let mut b = Bench::expecting(MAX_EXPECTED);
    let held = Vec::from_iter((0..2 * MAX_PIPES).filter_map(|_| b.pass(PAYLOAD, MIN_PAYLOAD_BYTES, MIB).1));
    assert_eq!(held.len(), MAX_PIPES);
    drop(held);
    verify(b.pass(PAYLOAD, MIB, MIB));
}

#[test]
fn a_closed_socket_is_an_error_and_its_signal_is_not_delivered() {
    expect();
    let (mut spliced, (near, mut far)) = (Spliced::begin(MIB, 0).unwrap(), UnixStream::pair().unwrap());
    far.write_all(b"x").unwrap();
    assert_eq!(spliced.consume(near.as_fd(), &mut [0]), 1);
    far.shutdown(std::net::Shutdown::Both).unwrap();
    assert_eq!(spliced.send(near.as_fd()), Err(nix::Error::EPIPE));
    let status = std::fs::read_to_string("/proc/thread-self/status").unwrap();
    assert!(status.contains(&format!("SigPnd:\t{:016x}", 1 << (libc::SIGPIPE - 1))), "{status}");
}
