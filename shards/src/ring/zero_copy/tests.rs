//! On loopback, where the kernel copies lent memory when it delivers it. `tests/zero-copy.sh` has a network card.

use super::*;
use crate::blocking::BlockingConn;
use crate::ring::tests::{Scripted, WAIT, frame, framing};
use crate::ring::{RingConfig, RunningShard, report_traffic, spawn};
use crate::{Buf, BufMut, Bytes, Event, Io, RawFrame};
use std::cell::Cell;
use std::net::SocketAddr;
use std::process::Command;
use std::sync::mpsc;
use std::time::{Duration, Instant};

thread_local! {
    /// Added to the flags of this thread's zero-copy sends.
    pub(super) static EXTRA_FLAGS: Cell<u16> = const { Cell::new(0) };
}

const MIB: usize = 1 << 20;

/// Runs the calling test again in a process of its own, to which counters and limits belong.
fn alone(test: impl FnOnce()) {
    const MARK: &str = "PSTORAGE_TEST_ALONE";
    if std::env::var_os(MARK).is_some() {
        return test();
    }
    let mut command = Command::new(std::env::current_exe().unwrap());
    command.args(["--exact", std::thread::current().name().unwrap()]).env(MARK, "1");
    let output = command.stderr(std::process::Stdio::inherit()).output().unwrap();
    let text = String::from_utf8_lossy(&output.stdout);
    assert!(text.contains(" 1 passed"), "{text}");
}

fn metric(name: &str, label: &str) -> usize {
    let mut found = None;
    report_traffic(|of, _, labels, count| {
        if of == name && labels[0].1 == label {
            found = Some(count as usize);
        }
    });
    found.unwrap()
}

/// Sends that the kernel has copied, and that it has refused.
fn fallbacks() -> [usize; 2] {
    ["kernel_copied", "refused"].map(|why| metric("net_zero_copy_fallbacks", why))
}

/// `prepare` runs on the server's thread before it has a ring.
fn server(
    prepare: fn(),
    mut script: impl FnMut(Event<u32>, &mut dyn Io) + Send + 'static,
) -> (RunningShard<u32>, SocketAddr) {
    let (sender, address) = mpsc::channel();
    let node = Scripted(Box::new(move |event, io| match event {
        Event::Start => sender.send(io.listen(([127, 0, 0, 1], 0).into()).unwrap()).unwrap(),
        Event::Accepted { conn, .. } => io.trust(conn),
        event => script(event, io),
    }));
    let make = move || {
        prepare();
        node
    };
    (spawn(RingConfig::new("zero-copy", ".", framing), make).unwrap(), address.recv_timeout(WAIT).unwrap())
}

fn echo(event: Event<u32>, io: &mut dyn Io) {
    if let Event::Frame { conn, frame } = event {
        io.send(conn, frame);
    }
}

/// Has five frames echoed on a new connection, and checks that each byte is counted once, as copied.
fn exchange(addr: SocketAddr, payload_bytes: usize) {
    let mut conn = BlockingConn::connect(addr, framing, WAIT).unwrap();
    let mut expected = metric("net_sent_bytes", "copied");
    for tag in 0..5 {
        let sent = frame(tag, 1056, payload_bytes);
        conn.send(&sent).unwrap();
        assert!(conn.receive(WAIT).unwrap() == sent);
        expected += sent.bytes();
        let began = Instant::now();
        while metric("net_sent_bytes", "copied") != expected {
            assert!(began.elapsed() < WAIT, "frame {tag} is not counted");
            std::thread::sleep(Duration::from_millis(1));
        }
    }
    assert_eq!(metric("net_sent_bytes", "zero_copy"), 0);
}

#[test]
fn each_connection_on_which_the_kernel_copies_goes_back_to_plain_sends() {
    alone(|| {
        let (_shard, addr) = server(|| {}, echo);
        for (payload_bytes, copied) in [(4096, 0), (MIB, 1), (MIB, 2)] {
            exchange(addr, payload_bytes);
            assert_eq!(fallbacks(), [copied, 0]);
        }
    });
}

#[test]
fn a_kernel_that_lacks_a_flag_is_asked_once() {
    alone(|| {
        let (_shard, addr) = server(|| EXTRA_FLAGS.set(1 << 15), echo);
        exchange(addr, MIB);
        exchange(addr, MIB);
        assert_eq!(fallbacks(), [0, 1]);
    });
}

/// Of this thread. CAP_IPC_LOCK would exempt its ring from the limit.
fn drop_capabilities() {
    const VERSION_3: u32 = 0x2008_0522;
    // SAFETY: the kernel reads a header of two words, and two sets of three.
    let result = unsafe { libc::syscall(libc::SYS_capset, [VERSION_3, 0].as_mut_ptr(), [0u32; 6].as_ptr()) };
    assert_eq!(result, 0);
}

#[test]
fn a_send_above_the_limit_of_locked_memory_is_repeated_plainly() {
    alone(|| {
        let (_shard, addr) = server(drop_capabilities, echo);
        nix::sys::resource::setrlimit(Resource::RLIMIT_MEMLOCK, 0, 0).unwrap();
        exchange(addr, MIB);
        if fallbacks() == [1, 0] {
            return ::host::testing::skipped("this kernel does not count SENDMSG_ZC as locked memory");
        }
        assert_eq!(fallbacks(), [0, 1]);
    });
}

#[test]
fn the_memory_of_a_program_is_never_lent() {
    alone(|| {
        let echo_foreign = |event, io: &mut dyn Io| {
            if let Event::Frame { conn, frame } = event {
                io.send(conn, RawFrame { payload: Buf::from(Bytes::from(frame.payload.to_vec())), ..frame });
            }
        };
        let (_shard, addr) = server(|| {}, echo_foreign);
        exchange(addr, MIB);
        assert_eq!(fallbacks(), [0, 0]);
    });
}

#[test]
fn large_payloads_are_received_in_place_but_for_the_start_of_the_first() {
    alone(|| {
        let (_shard, addr) = server(|| {}, echo);
        exchange(addr, MIB);
        let [in_place, copied] = ["in_place", "copied"].map(|how| metric("net_received_payload_bytes", how));
        assert!(copied < 1024 && in_place + copied == 5 * MIB, "{in_place} and {copied}");
    });
}

/// The peer reads only at the end. Until then, what exceeds its window stays in the sender's memory.
#[test]
fn lent_memory_outlives_its_connection_and_its_loop() {
    const BYTES: usize = MIB / 2;
    let sent = frame(7, 0, BYTES);
    let payload = sent.payload.clone();
    let mut sent = Some(sent);
    let script = move |event, io: &mut dyn Io| match event {
        Event::Frame { conn, .. } => {
            io.send(conn, sent.take().unwrap());
            io.close(conn);
        }
        Event::Closed { .. } => io.stop(Ok(())),
        _ => {}
    };
    let (shard, addr) = server(|| {}, script);
    let mut conn = BlockingConn::connect(addr, framing, WAIT).unwrap();
    conn.send(&frame(0, 0, 0)).unwrap();
    shard.join().unwrap();
    // Overwrites the payload if the loop has let go of it.
    payload.try_into_mut().unwrap_or_else(|_| BufMut::scratch(0)).fill(0xee);
    assert!(conn.receive(WAIT).unwrap() == frame(7, 0, BYTES));
}

#[test]
fn loans_are_limited_for_a_connection_and_a_loop_and_resume_after_a_pause() {
    let traffic = Traffic::default();
    let mut lender = Lender { max_bytes: MAX_LOOP_BYTES, ..Lender::new() };
    let mut accounts: [Account; 5] = Default::default();
    let mut loans = accounts
        .each_mut()
        .map(|account| Vec::from_iter((0..100).map_while(|_| lender.lend(account, MIB, &traffic))));
    assert_eq!(loans.each_ref().map(Vec::len), [16, 16, 16, 16, 0]);
    let mut end = |of: usize, was_copied| Loan {
        result: Some(MIB as i32),
        was_copied: Some(was_copied),
        ..loans[of].pop().unwrap()
    };
    lender.settle(end(0, false), None, &traffic);
    assert!(lender.lend(&mut accounts[4], MIB, &traffic).is_some(), "a closed connection has made room");
    lender.settle(end(1, true), Some(&mut accounts[1]), &traffic);
    let resumed = (0..2000).position(|_| lender.lend(&mut accounts[1], MIB, &traffic).is_some());
    assert_eq!(resumed, Some(PAUSE_BYTES / MIB));
    assert_eq!([traffic.sent_zero_copy.get(), traffic.over_limit.get()], [MIB as u64, 5]);
}
