//! Real sockets on loopback and real files.

use super::*;
use crate::blocking::BlockingConn;
use crate::posts::Posts;
use crate::shared_frames::SharedFrames;
use crate::{
    BodyLength, Buf, BufMut, Channel, ConnId, Durability, Event, FileHandle, HEAD_BYTES, Io, Node, OpId,
    OpenHow, RawFrame, TimerId,
};
use std::io::{Read, Write};
use std::net::SocketAddr;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::fs::FileExt;
use std::os::unix::net::{UnixListener, UnixStream};
use std::sync::mpsc;

/// Test framing: byte 0 must be 0x5a, lengths at 4..8 and 8..12.
pub(super) fn framing(head: &[u8; HEAD_BYTES]) -> Result<BodyLength, String> {
    if head[0] != 0x5a {
        return Err(format!("bad first byte {:02x}", head[0]));
    }
    let at = |i: usize| u32::from_le_bytes(head[i..i + 4].try_into().unwrap()) as usize;
    Ok(BodyLength { meta_bytes: at(4), payload_bytes: at(8) })
}

pub(super) fn frame(tag: u64, meta: usize, payload: usize) -> RawFrame {
    let mut head = [0u8; HEAD_BYTES];
    head[0] = 0x5a;
    head[4..8].copy_from_slice(&(meta as u32).to_le_bytes());
    head[8..12].copy_from_slice(&(payload as u32).to_le_bytes());
    head[16..24].copy_from_slice(&tag.to_le_bytes());
    let fill = |n: usize| (0..n).map(|i| (i as u64 * 31 + tag) as u8).collect::<Vec<u8>>();
    RawFrame { head, meta: Buf::from_slice(&fill(meta)), payload: Buf::from_slice(&fill(payload)) }
}

fn directory(name: &str) -> PathBuf {
    let dir = PathBuf::from(env!("CARGO_MANIFEST_DIR"))
        .join("../target/ring-tests")
        .join(format!("{name}-{}", std::process::id()));
    let _ = std::fs::remove_dir_all(&dir);
    std::fs::create_dir_all(&dir).unwrap();
    dir
}

pub(super) type Script = Box<dyn FnMut(Event<u32>, &mut dyn Io) + Send>;

/// A node that runs a closure.
pub(super) struct Scripted(pub Script);

impl Node for Scripted {
    type Message = u32;
    fn handle(&mut self, event: Event<u32>, io: &mut dyn Io) {
        (self.0)(event, io)
    }
}

fn start(name: &str, script: impl FnMut(Event<u32>, &mut dyn Io) + Send + 'static) -> RunningShard<u32> {
    start_with(RingConfig::new(name, directory(name), framing), script)
}

fn start_with(
    config: RingConfig,
    script: impl FnMut(Event<u32>, &mut dyn Io) + Send + 'static,
) -> RunningShard<u32> {
    spawn(config, move || Scripted(Box::new(script))).unwrap()
}

fn echo_server() -> (RunningShard<u32>, SocketAddr, mpsc::Receiver<String>) {
    let (sender, address) = mpsc::channel();
    let (closed, closings) = mpsc::channel();
    let shard = start("echo", move |event, io| match event {
        Event::Start => sender.send(io.listen(([127, 0, 0, 1], 0).into()).unwrap()).unwrap(),
        Event::Accepted { conn, .. } => io.trust(conn),
        Event::Frame { conn, frame } => io.send(conn, frame),
        Event::Closed { why, .. } => closed.send(why).unwrap_or(()),
        Event::Shutdown => io.stop(Ok(())),
        _ => {}
    });
    let addr = address.recv().unwrap();
    (shard, addr, closings)
}

pub(super) const WAIT: Duration = Duration::from_secs(10);

/// A guest that forwards what is posted to it; 0 ends it.
struct Listener {
    posts: Arc<Posts<u32>>,
    heard: mpsc::Sender<u32>,
}

impl Guest for Listener {
    fn descriptor(&self) -> std::os::fd::RawFd {
        self.posts.as_fd().as_raw_fd()
    }

    fn turn(&mut self, is_called: bool) -> bool {
        if is_called {
            self.posts.woke();
        }
        let posts = self.posts.take(VecDeque::new());
        posts.iter().for_each(|post| self.heard.send(*post).unwrap());
        !posts.contains(&0)
    }

    fn sleep(&self) -> bool {
        self.posts.sleep()
    }

    fn awake(&self) {
        self.posts.awake();
    }
}

#[test]
fn a_guest_hears_its_host_and_other_threads_at_once() {
    let posts = Arc::new(Posts::new().unwrap());
    let (heard, hears) = mpsc::channel();
    let guest = posts.clone();
    let shard = start("host", move |event, io| match event {
        Event::Message(number) => guest.post(number),
        Event::Shutdown => io.stop(Ok(())),
        _ => {}
    });
    shard.mailbox().host(Box::new(Listener { posts: posts.clone(), heard }));
    let began = Instant::now();
    for number in 1..=100 {
        posts.post(number);
        assert_eq!(hears.recv_timeout(WAIT), Ok(number));
        shard.mailbox().send(number + 1000);
        assert_eq!(hears.recv_timeout(WAIT), Ok(number + 1000));
    }
    assert!(began.elapsed() < 100 * IDLE_WAIT / 4, "it was heard only when the host woke up by itself");
    posts.post(0);
    assert_eq!(hears.recv_timeout(WAIT), Ok(0));
    assert_eq!(hears.recv_timeout(WAIT), Err(mpsc::RecvTimeoutError::Disconnected), "the guest is gone");
    shard.shutdown();
    shard.join().unwrap();
}

/// A tenant that reports its first call, and then ends without reading.
struct Watcher {
    socket: UnixStream,
    takes_turns: bool,
    called: mpsc::Sender<bool>,
}

impl Tenant for Watcher {
    fn descriptor(&self) -> std::os::fd::RawFd {
        self.socket.as_raw_fd()
    }

    fn turn(&mut self, _: Option<&mut dyn std::any::Any>, _: &mut dyn Io, is_called: bool) -> bool {
        if is_called {
            self.called.send(self.takes_turns).unwrap();
        }
        !is_called
    }

    fn linger(&mut self, _: Option<&mut dyn std::any::Any>, _: &mut dyn Io, _: bool) -> bool {
        false
    }

    fn sleep(&self, _: Option<&mut dyn std::any::Any>) -> bool {
        true
    }

    fn awake(&self) {}

    fn takes_turns(&self) -> bool {
        self.takes_turns
    }
}

#[test]
fn an_arrival_calls_one_of_the_tenants_that_take_turns_and_all_others() {
    let (mut sender, socket) = UnixStream::pair().unwrap();
    let (called, calls) = mpsc::channel();
    let shards = [true, true, false, true].map(|takes_turns| {
        let shard = start("turns", |event, io| {
            if matches!(event, Event::Shutdown) {
                io.stop(Ok(()));
            }
        });
        let socket = socket.try_clone().unwrap();
        shard.mailbox().lodge(Box::new(Watcher { socket, takes_turns, called: called.clone() }));
        shard
    });
    // After a few iterations a loop has submitted its poll, and has handled a call that was due.
    let let_iterate = |shard: &RunningShard<u32>| {
        let until = shard.pulse().iterations + 4;
        while shard.pulse().iterations < until {
            shard.mailbox().send(0);
            std::thread::sleep(Duration::from_millis(1));
        }
    };
    shards.iter().for_each(let_iterate);
    sender.write_all(&[1]).unwrap();
    shards.iter().for_each(let_iterate);
    let mut calls: Vec<bool> = calls.try_iter().collect();
    calls.sort_unstable();
    assert_eq!(calls, [false, true]);
    for shard in shards {
        shard.shutdown();
        shard.join().unwrap();
    }
}

#[test]
fn frames_of_all_sizes_come_back_in_order_under_pipelining() {
    let (shard, addr, _) = echo_server();
    all_sizes_come_back(BlockingConn::connect(addr, framing, WAIT).unwrap());
    shard.shutdown();
    shard.join().unwrap();
}

#[test]
fn frames_of_all_sizes_come_back_encrypted() {
    let (shard, addr, _) = echo_server();
    let conn = BlockingConn::connect_encrypted(addr, framing, WAIT).unwrap();
    assert_ne!(conn.channel(), Channel::Plain);
    all_sizes_come_back(conn);
    shard.shutdown();
    shard.join().unwrap();
}

/// One node connects to another, encrypted or not: both see the same channel, and everything arrives.
#[test]
fn nodes_call_each_other_encrypted_when_told_to() {
    // A server on 0.0.0.0 has no Unix socket beside 127.0.0.1, so it is reached as another host is.
    let (near, far) = ([127, 0, 0, 1], [0, 0, 0, 0]);
    for (ip, encrypts, also_within_host, without_tls) in [
        (near, false, true, Some(Channel::Local)),
        (near, true, false, Some(Channel::Local)),
        (near, true, true, None),
        (far, false, false, Some(Channel::Plain)),
        (far, true, false, None),
    ] {
        let (sender, address) = mpsc::channel();
        let (channel_there, seen_there) = mpsc::channel();
        let server = start("sealed-echo", move |event, io| match event {
            Event::Start => sender.send(io.listen((ip, 0).into()).unwrap()).unwrap(),
            Event::Frame { conn, frame } => {
                channel_there.send(io.channel(conn)).unwrap();
                io.send(conn, frame);
            }
            Event::Shutdown => io.stop(Ok(())),
            _ => {}
        });
        let addr = SocketAddr::from((near, address.recv().unwrap().port()));
        let (channel_here, seen_here) = mpsc::channel();
        let (mut call, mut came, mut stands) = (None, 0, false);
        const FRAMES: u64 = 40;
        let size = |tag: u64| (tag as usize * 50, tag as usize * 20_000);
        let client = start("sealed-call", move |event, io| match event {
            Event::Start => {
                io.encrypt(encrypts);
                if also_within_host {
                    io.encrypt_within_host(addr);
                }
                let conn = io.connect(addr);
                call = Some(conn);
                // Sent before the connection is established, and more than fits into one send.
                for tag in 0..FRAMES {
                    io.send(conn, frame(tag, size(tag).0, size(tag).1));
                }
            }
            Event::Connected { conn } => stands = Some(conn) == call,
            Event::Frame { conn, frame: got } => {
                assert!(stands, "a frame before the connection stood");
                assert!(got == frame(came, size(came).0, size(came).1), "frame {came}");
                came += 1;
                if came == FRAMES {
                    assert_eq!(io.unsent_bytes(conn), 0);
                    channel_here.send(io.channel(conn)).unwrap();
                    io.stop(Ok(()));
                }
            }
            Event::Closed { why, .. } => io.stop(Err(why)),
            _ => {}
        });
        client.join().unwrap();
        let here = seen_here.recv_timeout(WAIT).unwrap();
        assert_eq!(here.certificate().is_none().then_some(here), without_tls);
        assert!(seen_there.try_iter().all(|there| there == here));
        server.shutdown();
        server.join().unwrap();
    }
}

fn offering(beside: SocketAddr) -> std::os::unix::net::SocketAddr {
    std::os::unix::net::SocketAddr::from_abstract_name(format!("pstorage/{beside}/shared")).unwrap()
}

/// A client that speaks to the address with the offer by itself.
fn call_for_memory(addr: SocketAddr) -> (UnixStream, std::fs::File) {
    let (stream, mut files) = (UnixStream::connect_addr(&offering(addr)).unwrap(), Vec::new());
    stream.set_read_timeout(Some(WAIT)).unwrap();
    assert_eq!(crate::descriptors::receive(&stream, &mut [0], &mut files).unwrap(), 1);
    (stream, files.remove(0))
}

#[test]
fn blocks_pass_through_shared_memory_and_a_client_that_spoils_it_loses_only_its_connection() {
    let (shard, addr, closings) = echo_server();
    let ((mut stream, file), (mut spoiler, spoiled)) = (call_for_memory(addr), call_for_memory(addr));
    let (mut shared, sent) = (SharedFrames::join(&file).unwrap(), [frame(7, 36, 4096)]);
    let marker = SharedFrames::join(&spoiled).unwrap().put(&sent, sent[0].bytes()).unwrap();
    spoiled.write_all_at(&vec![0x77; spoiled.metadata().unwrap().len() as usize], 0).unwrap();
    spoiler.write_all(&marker).unwrap();
    assert!(closings.recv_timeout(WAIT).unwrap().contains("bad first byte 77"));

    let mut marker = shared.put(&sent, sent[0].bytes()).unwrap();
    stream.write_all(&marker).unwrap();
    stream.read_exact(&mut marker).unwrap();
    let mut echoed = Vec::new();
    shared.take(&marker, framing, |frame| echoed.push(frame)).unwrap();
    assert!(echoed == sent);
    shard.shutdown();
    shard.join().unwrap();
}

#[test]
fn a_node_takes_the_memory_that_its_server_offers_and_does_without_if_there_is_none() {
    for has_memory in [true, false] {
        let port = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let addr = port.local_addr().unwrap();
        let listener = UnixListener::bind_addr(&offering(addr)).unwrap();
        let client = start("offered", move |event, io| match event {
            Event::Start => _ = io.connect(addr),
            Event::Frame { conn, frame: asked } => io.send(conn, frame(asked.head[16].into(), 36, 4096)),
            Event::Closed { .. } => io.stop(Ok(())),
            _ => {}
        });
        let ((mut stream, _), (mut shared, file)) =
            (listener.accept().unwrap(), SharedFrames::create().unwrap());
        stream.set_read_timeout(Some(WAIT)).unwrap();
        crate::descriptors::send(&stream, &[1], &[file.as_raw_fd()][..usize::from(has_memory)]).unwrap();
        stream.write_all(&frame(9, 0, 0).head).unwrap();
        let (mut first, mut answers) = ([0; HEAD_BYTES], Vec::new());
        stream.read_exact(&mut first).unwrap();
        if has_memory {
            shared.take(&first, framing, |frame| answers.push(frame)).unwrap();
            assert!(answers == [frame(9, 36, 4096)]);
        } else {
            assert_eq!(first, frame(9, 36, 4096).head);
        }
        drop(stream);
        client.join().unwrap();
    }
}

#[test]
fn a_server_that_wakes_its_client_without_an_offer_does_not_block_it() {
    let port = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let addr = port.local_addr().unwrap();
    let (listener, (sender, closed)) = (UnixListener::bind_addr(&offering(addr)).unwrap(), mpsc::channel());
    let client = start("woken", move |event, io| match event {
        Event::Start => _ = io.connect(addr),
        Event::Closed { .. } => sender.send(io.stop(Ok(()))).unwrap(),
        _ => {}
    });
    let (stream, _) = listener.accept().unwrap();
    // Such a byte makes the socket readable, and a receive skips it. Some kernels are built without them.
    if nix::sys::socket::send(stream.as_raw_fd(), &[1], nix::sys::socket::MsgFlags::MSG_OOB).is_err() {
        stream.shutdown(std::net::Shutdown::Both).unwrap();
    }
    closed.recv_timeout(WAIT).unwrap();
    client.join().unwrap();
}

#[test]
fn garbage_that_begins_like_tls_closes_the_connection() {
    use std::io::{Read, Write};
    let (shard, addr, closings) = echo_server();
    let mut stream = std::net::TcpStream::connect(addr).unwrap();
    stream.write_all(&[crate::tls::FIRST_BYTE; 5000]).unwrap();
    let why = closings.recv_timeout(WAIT).unwrap();
    assert!(why.contains("TLS"), "{why}");
    let _ = stream.read_to_end(&mut Vec::new());
    shard.shutdown();
    shard.join().unwrap();
}

/// Both ends of a man in the middle could be shards of one process, which show the same certificate.
#[test]
fn who_is_called_does_not_start_tls() {
    let called = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let addr = called.local_addr().unwrap();
    let shard = start("calls", move |event, io| match event {
        Event::Start => {
            io.connect(addr);
        }
        Event::Closed { why, .. } => io.stop(Err(why)),
        _ => {}
    });
    let (mut stream, _) = called.accept().unwrap();
    std::io::Write::write_all(&mut stream, &[crate::tls::FIRST_BYTE; 5000]).unwrap();
    let why = shard.join().unwrap_err().to_string();
    assert!(why.contains("bad first byte 16"), "{why}");
}

fn all_sizes_come_back(mut conn: BlockingConn) {
    let sizes = [
        (0, 0),
        (1, 0),
        (0, 1),
        (36, 4096),
        (200, 65536),
        (0, 1 << 20),
        (70_000, 5),
        (100, 4 << 20),
        (3, 4096),
    ];
    for round in 0..3u64 {
        for (i, &(meta, payload)) in sizes.iter().enumerate() {
            conn.send(&frame(round * 100 + i as u64, meta, payload)).unwrap();
            // Small frames are pipelined. Large ones are answered in between, or both sides' buffers fill up.
            if payload >= 1 << 20 {
                for (j, &(meta, payload)) in
                    sizes[..=i].iter().enumerate().skip(if payload == 1 << 20 { 0 } else { 6 })
                {
                    assert_eq!(conn.receive(WAIT).unwrap(), frame(round * 100 + j as u64, meta, payload));
                }
            }
        }
        assert_eq!(conn.receive(WAIT).unwrap(), frame(round * 100 + 8, 3, 4096));
    }
}

#[test]
fn a_bad_header_closes_the_connection_with_its_reason() {
    let (shard, addr, closings) = echo_server();
    let mut conn = BlockingConn::connect(addr, framing, WAIT).unwrap();
    let mut bad = frame(1, 0, 0);
    bad.head[0] = 0x77;
    conn.send(&bad).unwrap();
    assert!(closings.recv_timeout(WAIT).unwrap().contains("bad first byte 77"));
    assert!(conn.receive(WAIT).is_err());
    shard.shutdown();
    shard.join().unwrap();
}

#[test]
fn a_peer_that_vanishes_mid_frame_closes_once() {
    let (shard, addr, closings) = echo_server();
    let mut conn = BlockingConn::connect(addr, framing, WAIT).unwrap();
    let mut cut = frame(1, 0, 0);
    cut.head[8..12].copy_from_slice(&(1u32 << 20).to_le_bytes());
    conn.send(&cut).unwrap();
    drop(conn);
    closings.recv_timeout(WAIT).unwrap();
    assert!(closings.recv_timeout(Duration::from_millis(100)).is_err(), "closed twice");
    shard.shutdown();
    shard.join().unwrap();
}

/// Sends frames that arrive together.
fn send_at_once(stream: &mut std::net::TcpStream, frames: impl Iterator<Item = RawFrame>) {
    let bytes: Vec<u8> = frames.flat_map(|f| f.parts().concat()).collect();
    stream.write_all(&bytes).unwrap();
}

#[test]
fn bursts_of_blocks_and_of_large_frames_arrive_whole_in_turns() {
    let (sender, address) = mpsc::channel();
    let (told, tells) = mpsc::channel();
    let shard = start("bursts", move |event, io| match event {
        Event::Start => sender.send(io.listen(([127, 0, 0, 1], 0).into()).unwrap()).unwrap(),
        Event::Frame { frame, .. } => told.send(frame).unwrap(),
        Event::Shutdown => io.stop(Ok(())),
        _ => {}
    });
    let mut stream = std::net::TcpStream::connect(address.recv_timeout(WAIT).unwrap()).unwrap();
    let frames = || (0..400).map(|n| frame(n, 36, if n % 100 < 97 { 4096 } else { 200_000 }));
    send_at_once(&mut stream, frames());
    frames().for_each(|sent| assert!(tells.recv_timeout(WAIT).unwrap() == sent));
    shard.shutdown();
    shard.join().unwrap();
}

#[test]
fn the_wait_for_a_large_payload_holds_up_neither_the_next_frame_nor_the_end() {
    let (shard, addr, closings) = echo_server();
    let mut stream = std::net::TcpStream::connect(addr).unwrap();
    stream.set_read_timeout(Some(WAIT)).unwrap();
    // The largest does not fit into the socket's buffer.
    for payload in [0, 1 << 20, 0, 70_000, 40 << 20, 4096] {
        let sent = frame(1, 36, payload).parts().concat();
        let cuts = [0, HEAD_BYTES, HEAD_BYTES + payload / 2, sent.len() - 1, sent.len()];
        for piece in cuts.windows(2) {
            stream.write_all(&sent[piece[0]..piece[1]]).unwrap();
            std::thread::sleep(Duration::from_millis(10));
        }
        let mut echo = vec![0; sent.len()];
        stream.read_exact(&mut echo).unwrap();
        assert!(echo == sent, "{payload}");
    }
    stream.write_all(&frame(2, 0, 1 << 20).parts().concat()[..100_000]).unwrap();
    drop(stream);
    assert_eq!(closings.recv_timeout(WAIT).unwrap(), "closed by the peer");
    shard.shutdown();
    shard.join().unwrap();
}

#[test]
fn a_node_that_closes_a_connection_hears_only_its_end() {
    let (sender, address) = mpsc::channel();
    let (told, tells) = mpsc::channel();
    let shard = start("closes", move |event, io| match event {
        Event::Start => sender.send(io.listen(([127, 0, 0, 1], 0).into()).unwrap()).unwrap(),
        Event::Frame { conn, .. } => {
            told.send("frame").unwrap();
            io.close(conn);
        }
        Event::Closed { .. } => {
            told.send("end").unwrap();
            io.stop(Ok(()));
        }
        _ => {}
    });
    let mut stream = std::net::TcpStream::connect(address.recv().unwrap()).unwrap();
    send_at_once(&mut stream, (0..3).map(|tag| frame(tag, 0, 0)));
    shard.join().unwrap();
    assert_eq!(tells.iter().collect::<Vec<_>>(), ["frame", "end"]);
}

#[test]
fn what_has_arrived_is_delivered_although_sending_fails() {
    let (sender, address) = mpsc::channel();
    let (told, tells) = mpsc::channel();
    let pause = Arc::new(std::sync::Barrier::new(2));
    let paused = pause.clone();
    let mut frames = 0;
    let shard = start("reset", move |event, io| match event {
        Event::Start => sender.send(io.listen(([127, 0, 0, 1], 0).into()).unwrap()).unwrap(),
        Event::Accepted { conn, .. } => io.send(conn, frame(0, 0, 0)),
        Event::Frame { conn, frame } => {
            if frames == 0 {
                // Between these two the rest arrives, and the peer's end.
                paused.wait();
                paused.wait();
            }
            frames += 1;
            io.send(conn, frame);
        }
        Event::Closed { .. } => {
            told.send(frames).unwrap();
            io.stop(Ok(()));
        }
        _ => {}
    });
    let mut stream = std::net::TcpStream::connect(address.recv().unwrap()).unwrap();
    stream.peek(&mut [0]).unwrap();
    send_at_once(&mut stream, std::iter::once(frame(1, 0, 0)));
    pause.wait();
    // More than one receive takes.
    send_at_once(&mut stream, (0..40).map(|tag| frame(tag, 1000, 0)));
    // It was not read to its end, so this resets the connection.
    drop(stream);
    pause.wait();
    shard.join().unwrap();
    assert_eq!(tells.recv(), Ok(41));
}

#[test]
fn strangers_do_not_fill_the_memory() {
    let (sender, address) = mpsc::channel();
    let (closed, closings) = mpsc::channel();
    let shard = start("strangers", move |event, io| match event {
        Event::Start => sender.send(io.listen(([127, 0, 0, 1], 0).into()).unwrap()).unwrap(),
        Event::Frame { conn, frame } => {
            io.trust(conn); // As soon as its first frame arrives.
            io.send(conn, frame);
        }
        Event::Closed { why, .. } => closed.send(why).unwrap_or(()),
        Event::Shutdown => io.stop(Ok(())),
        _ => {}
    });
    let addr = address.recv().unwrap();
    let connect = || BlockingConn::connect(addr, framing, WAIT).unwrap();
    let mut long = frame(1, 0, 0);
    long.head[8..12].copy_from_slice(&(30u32 << 20).to_le_bytes());
    let mut strangers = [connect(), connect(), connect()];
    strangers.iter_mut().for_each(|stranger| stranger.send(&long).unwrap());
    assert!(closings.recv_timeout(WAIT).unwrap().contains("without authentication"), "one makes room");
    // Authenticated and closed connections no longer count.
    let mut known = connect();
    for _ in 0..100 {
        known.send(&frame(1, 0, 1 << 20)).unwrap();
        assert_eq!(known.receive(WAIT).unwrap(), frame(1, 0, 1 << 20));
    }
    drop(strangers);
    (0..2).for_each(|_| drop(closings.recv_timeout(WAIT).unwrap()));
    let mut next = [connect(), connect()];
    next.iter_mut().for_each(|stranger| stranger.send(&long).unwrap());
    assert!(closings.recv_timeout(Duration::from_millis(100)).is_err());
    shard.shutdown();
    shard.join().unwrap();
}

#[test]
fn a_refused_connection_says_so() {
    let (sender, reason) = mpsc::channel();
    let shard = start("refused", move |event, io| match event {
        Event::Start => {
            // Nobody listens on port 1 of loopback.
            io.connect(([127, 0, 0, 1], 1).into());
        }
        Event::Closed { why, .. } => {
            sender.send(why).unwrap();
            io.stop(Ok(()));
        }
        _ => {}
    });
    assert!(reason.recv_timeout(WAIT).unwrap().contains("refused"));
    shard.join().unwrap();
}

#[test]
fn disk_operations_round_trip() {
    round_trip(RingConfig::new("disk", directory("disk"), framing));
}

#[test]
fn disk_operations_round_trip_in_registered_memory() {
    let config = RingConfig::new("disk-arena", directory("disk-arena"), framing);
    round_trip(RingConfig { arena_bytes: 4 << 20, ..config });
}

#[test]
fn a_locked_file_is_waited_for_and_then_refused() {
    let dir = directory("lock");
    let (sender, locked) = mpsc::channel();
    let open = || {
        let sender = sender.clone();
        start_with(RingConfig::new("lock", &dir, framing), move |event, io| match event {
            Event::Start => {
                let file = io.open("file", OpenHow { create: true, ..OpenHow::default() }).unwrap();
                sender.send(io.lock(file).map_err(|e| e.to_string())).unwrap();
            }
            Event::Shutdown => io.stop(Ok(())),
            _ => {}
        })
    };
    let first = open();
    assert_eq!(locked.recv().unwrap(), Ok(()));
    let second = open();
    std::thread::sleep(Duration::from_millis(100));
    first.shutdown();
    first.join().unwrap();
    assert_eq!(locked.recv().unwrap(), Ok(()));
    let third = open();
    assert!(locked.recv().unwrap().is_err_and(|e| e.contains("another process")));
    for shard in [second, third] {
        shard.shutdown();
        shard.join().unwrap();
    }
}

fn round_trip(config: RingConfig) {
    let (sender, seen) = mpsc::channel();
    let mut file = FileHandle(0);
    let shard = start_with(config, move |event, io| match event {
        Event::Start => {
            let how = OpenHow { create: true, direct: true, read_only: false };
            file = io.open("sub/data", how).unwrap();
            let parts = vec![Buf::from_slice(&[1; 4096]), Buf::from_slice(&[2; 8192])];
            io.write(file, 4096, parts, Durability::Durable, OpId(1));
        }
        Event::Disk { op, result } => {
            let data = result.unwrap();
            match op.0 {
                1 => {
                    let mut one = BufMut::for_disk(4096);
                    one.fill(9);
                    io.write(file, 16384, vec![one.freeze()], Durability::Durable, OpId(7));
                }
                7 => io.read(file, 0, 32768, OpId(2)),
                2 => {
                    sender.send(data).unwrap();
                    io.punch(file, 4096, 4096, OpId(3));
                }
                3 => assert!(io.preallocate(file, 8192, 16384, OpId(8))),
                8 => io.sync(file, OpId(4)),
                4 => io.read(file, 4096, 8192, OpId(5)),
                5 => {
                    sender.send(data).unwrap();
                    io.put_blob("port", b"4711".to_vec(), OpId(6));
                }
                6 => {
                    assert_eq!(io.get_blob("port").unwrap().unwrap(), b"4711");
                    assert_eq!(io.get_blob("none").unwrap(), None);
                    assert_eq!(io.file_len(file).unwrap(), 24576);
                    assert!(io.disk_space().unwrap().0 > 0);
                    io.stop(Ok(()));
                }
                _ => unreachable!(),
            }
        }
        _ => {}
    });
    let first = seen.recv_timeout(WAIT).unwrap();
    assert!(first[..4096].iter().all(|&b| b == 0) && first[4096..8192].iter().all(|&b| b == 1));
    assert!(first[8192..16384].iter().all(|&b| b == 2) && first[16384..20480].iter().all(|&b| b == 9));
    assert!(first[20480..].iter().all(|&b| b == 0));
    let second = seen.recv_timeout(WAIT).unwrap();
    assert!(second[..4096].iter().all(|&b| b == 0) && second[4096..].iter().all(|&b| b == 2));
    shard.join().unwrap();
}

#[test]
fn timers_fire_in_order_and_a_node_stops_with_its_reason() {
    let (sender, seen) = mpsc::channel();
    let shard = start("timers", move |event, io| match event {
        Event::Start => {
            let now = io.now();
            for ms in [30, 10, 20] {
                io.set_timer(now.after(Duration::from_millis(ms)), TimerId(ms));
            }
        }
        Event::Timer { id } => sender.send(id.0).unwrap(),
        Event::Message(m) => {
            sender.send(u64::from(m)).unwrap();
            io.stop(Err("told to".into()));
        }
        _ => {}
    });
    let got: Vec<u64> = (0..3).map(|_| seen.recv_timeout(WAIT).unwrap()).collect();
    assert_eq!(got, [10, 20, 30]);
    shard.mailbox().send(77);
    assert_eq!(seen.recv_timeout(WAIT).unwrap(), 77);
    assert!(matches!(shard.join(), Err(RunError::Node(reason)) if reason == "told to"));
}

#[test]
fn a_cooperative_loop_has_a_short_slice_and_keeps_its_nice_value() {
    let (sender, seen) = mpsc::channel();
    let shard = start("cooperative", move |event, io| match event {
        // SAFETY: it takes no pointer, and changes only this thread.
        Event::Start => _ = unsafe { libc::nice(1) },
        Event::Message(on) => {
            io.set_cooperative(on == 1);
            sender.send(scheduling::attributes().map(|now| (now.sched_runtime, now.sched_nice))).unwrap();
        }
        Event::Shutdown => io.stop(Ok(())),
        _ => {}
    });
    [0, 1, 0].into_iter().for_each(|on| shard.mailbox().send(on));
    match [(); 3].map(|()| seen.recv_timeout(WAIT).unwrap()) {
        [Some(usual @ (1.., nice)), cooperative, again] => {
            assert_eq!((cooperative, again), (Some((scheduling::SLICE_NS, nice)), Some(usual)))
        }
        _ => ::host::testing::skipped("this kernel or scheduling policy has no slices of single threads"),
    }
    shard.shutdown();
    shard.join().unwrap();
}

#[test]
fn the_clock_stands_still_during_a_short_event_and_goes_on_with_the_next() {
    let (sender, seen) = mpsc::channel();
    let config = RingConfig::new("clock", directory("clock"), framing);
    let shard = start_with(RingConfig { short_events: true, ..config }, move |event, io| match event {
        Event::Message(_) => {
            let began = io.now();
            std::thread::sleep(Duration::from_millis(5));
            sender.send((began, io.now())).unwrap();
        }
        Event::Shutdown => io.stop(Ok(())),
        _ => {}
    });
    [1, 2].into_iter().for_each(|message| shard.mailbox().send(message));
    let [first, second] = [(); 2].map(|()| seen.recv_timeout(WAIT).unwrap());
    assert!(first.0 == first.1 && second.0 == second.1);
    assert!(second.0.since(first.0) >= Duration::from_millis(5));
    shard.shutdown();
    shard.join().unwrap();
}

#[test]
fn reads_that_complete_together_take_several_iterations_whose_ends_the_node_sees() {
    const READS: usize = 3 * READS_PER_PASS;
    let dir = directory("passes");
    std::fs::write(dir.join("file"), [1; 4096]).unwrap();
    let ((sender, iterations), mut done) = (mpsc::channel(), 0);
    let shard = start_with(RingConfig::new("passes", dir, framing), move |event, io| match event {
        Event::Start => {
            let file = io.open("file", OpenHow { create: false, direct: false, read_only: true }).unwrap();
            (0..READS).for_each(|op| io.read(file, 0, 4096, OpId(op as u64)));
        }
        Event::Disk { .. } => {
            done += 1;
            // A journal would start its batch here.
            if !io.more_follows() {
                io.set_timer(io.now(), TimerId(1));
            }
        }
        // Timers fire when an iteration begins.
        Event::Timer { .. } => {
            sender.send(done).unwrap();
            if done == READS {
                io.stop(Ok(()));
            }
        }
        _ => {}
    });
    let done: Vec<usize> = std::iter::from_fn(|| iterations.recv_timeout(WAIT).ok()).collect();
    assert!(done[0] <= READS_PER_PASS && done.ends_with(&[READS]), "{done:?}");
    shard.join().unwrap();
}

#[test]
fn files_are_read_without_access_times() {
    let (dir, mut files) = (directory("atime"), files::Files::default());
    let how = OpenHow { create: true, direct: true, read_only: false };
    let file = files.open(&dir, "file", how, crate::Segments { bytes: 0, count: 1 }).unwrap();
    // SAFETY: F_GETFL touches no memory.
    let flags = unsafe { libc::fcntl(files.segment(file, 0).fd, libc::F_GETFL) };
    let wanted = libc::O_NOATIME | libc::O_DIRECT;
    assert!(flags > 0 && flags & wanted == wanted, "{flags:o}");
}

#[test]
fn stopping_sends_what_is_queued() {
    let (sender, address) = mpsc::channel();
    let mut greeted: Option<ConnId> = None;
    let shard = start("flush", move |event, io| match event {
        Event::Start => sender.send(io.listen(([127, 0, 0, 1], 0).into()).unwrap()).unwrap(),
        Event::Accepted { conn, .. } => greeted = Some(conn),
        Event::Frame { conn, .. } => {
            assert_eq!(greeted, Some(conn));
            for tag in 0..50 {
                io.send(conn, frame(tag, 10, 100_000));
            }
            io.stop(Ok(()));
        }
        _ => {}
    });
    let mut conn = BlockingConn::connect(address.recv().unwrap(), framing, WAIT).unwrap();
    conn.send(&frame(0, 0, 0)).unwrap();
    for tag in 0..50 {
        assert_eq!(conn.receive(WAIT).unwrap(), frame(tag, 10, 100_000));
    }
    shard.join().unwrap();
}

/// Makes io_uring_setup fail with EPERM in this thread and those it starts, as container runtimes do.
fn forbid_io_uring() {
    let filter = [
        // Load the system call's number; skip one if it is not io_uring_setup; refuse; allow.
        libc::sock_filter { code: 0x20, jt: 0, jf: 0, k: 0 },
        libc::sock_filter { code: 0x15, jt: 0, jf: 1, k: libc::SYS_io_uring_setup as u32 },
        libc::sock_filter { code: 0x06, jt: 0, jf: 0, k: libc::SECCOMP_RET_ERRNO | libc::EPERM as u32 },
        libc::sock_filter { code: 0x06, jt: 0, jf: 0, k: libc::SECCOMP_RET_ALLOW },
    ];
    let program = libc::sock_fprog { len: filter.len() as u16, filter: filter.as_ptr().cast_mut() };
    // SAFETY: plain system calls; the program and its filter live until they return.
    let installed = unsafe {
        libc::prctl(libc::PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0) == 0
            && libc::prctl(libc::PR_SET_SECCOMP, libc::SECCOMP_MODE_FILTER, &program) == 0
    };
    assert!(installed, "{}", std::io::Error::last_os_error());
}

#[test]
fn a_kernel_that_refuses_io_uring_is_explained() {
    let error = std::thread::spawn(|| {
        forbid_io_uring();
        let config = RingConfig::new("refused", std::env::temp_dir(), framing);
        spawn(config, || Scripted(Box::new(|_, _| {})))
            .expect("a thread starts")
            .join()
            .expect_err("io_uring is forbidden")
            .to_string()
    })
    .join()
    .unwrap();
    for part in ["refuses io_uring", "kernel.io_uring_disabled", "seccomp", &host::machine::kernel_version()]
    {
        assert!(error.contains(part), "{error}");
    }
}

#[test]
fn a_peer_that_does_not_read_does_not_hold_up_the_end() {
    let (shard, addr, _) = echo_server();
    let mut conn = BlockingConn::connect(addr, framing, WAIT).unwrap();
    // More than the sockets of both sides can hold, because nobody reads the echoes.
    for tag in 0..64 {
        if conn.send(&frame(tag, 0, 1 << 20)).is_err() {
            break;
        }
    }
    std::thread::sleep(Duration::from_millis(200));
    shard.shutdown();
    let began = Instant::now();
    shard.join().unwrap();
    assert!(began.elapsed() < LAST_WORDS * 3, "{:?}", began.elapsed());
}

#[test]
fn a_port_that_comes_free_is_waited_for_and_a_taken_one_is_refused() {
    let taken = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let at = taken.local_addr().unwrap();
    let (sender, results) = mpsc::channel();
    let listen = move |event, io: &mut dyn Io| {
        if matches!(event, Event::Start) {
            sender.send(io.listen(at).map_err(|e| e.to_string())).unwrap();
            io.stop(Ok(()));
        }
    };
    let shard = start("waits", listen.clone());
    std::thread::sleep(Duration::from_millis(300));
    drop(taken);
    assert_eq!(results.recv().unwrap(), Ok(at));
    shard.join().unwrap();
    let taken = std::net::TcpListener::bind(at).unwrap();
    let shard = start("refused", listen);
    assert!(results.recv().unwrap().is_err_and(|e| e.contains("in use") && e.contains(&at.to_string())));
    shard.join().unwrap();
    drop(taken);
}

#[test]
fn a_shard_may_have_more_connections_than_a_shell_allows() {
    use nix::sys::resource::{Resource, getrlimit};
    let shard = start("many", |_, io| io.stop(Ok(())));
    let (soft, hard) = getrlimit(Resource::RLIMIT_NOFILE).unwrap();
    assert!(soft >= hard.min(1 << 20), "{soft} of {hard}");
    shard.join().unwrap();
}

#[test]
fn a_file_in_segments_behaves_as_one() {
    const BLOCK: usize = crate::BLOCK_BYTES;
    let at = |block: u64| block * BLOCK as u64;
    let blocks = |fill: &[u8]| fill.iter().flat_map(|byte| [*byte; BLOCK]).collect::<Vec<u8>>();
    let dir = directory("segments");
    let (sender, results) = mpsc::channel();
    let mut file = FileHandle(0);
    let shard = start_with(RingConfig::new("segments", &dir, framing), move |event, io| match event {
        Event::Start => {
            let how = OpenHow { create: true, direct: false, read_only: false };
            file = io.open_segmented("f", how, crate::Segments { bytes: at(3), count: 5 }).unwrap();
            let parts = [&[1, 2][..], &[3, 4, 5]].map(|fill| Buf::from_slice(&blocks(fill))).to_vec();
            io.write(file, at(2), parts, Durability::Buffered, OpId(1));
        }
        Event::Disk { op, result } => match (op.0, result.unwrap()) {
            (1, _) => {
                io.write(file, at(10), vec![Buf::from_slice(&blocks(&[6]))], Durability::Durable, OpId(2))
            }
            (2, _) => io.sync(file, OpId(3)),
            (3, _) => io.punch(file, at(5), at(2), OpId(4)),
            (4, _) => io.read(file, at(1), 13 * BLOCK, OpId(5)),
            (_, data) => {
                let found = [at(4), at(5), at(11)].map(|from| io.next_data(file, from).unwrap());
                sender.send((data.to_vec(), io.file_len(file).unwrap(), found)).unwrap();
                io.stop(Ok(()));
            }
        },
        _ => {}
    });
    shard.join().unwrap();
    let (data, len, found) = results.recv().unwrap();
    assert!(data == blocks(&[0, 1, 2, 3, 0, 0, 0, 0, 0, 6, 0, 0, 0]));
    assert_eq!((len, found), (at(11), [at(4), at(10), u64::MAX]));
    let lengths = ["f", "f.1", "f.2", "f.3", "f.4"].map(|name| dir.join(name).metadata().unwrap().len());
    assert_eq!(lengths, [3, 3, 1, 2, 0].map(at));
}
