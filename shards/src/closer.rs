//! Closes the connections of a killed server immediately.
//!
//! When a process is killed, the kernel cleans up its io_urings in the background, and closes the sockets they wait for
//! only then. So its peers would notice the end 5 to 60 ms late. Therefore a server has a companion, a small process
//! that also holds each of its sockets. When the server's main thread ends, the kernel sends the companion a signal
//! before that clean-up; the companion shuts the sockets down and exits. Without a companion, peers only notice the end
//! later.

use nix::errno::Errno;
use nix::sys::prctl;
use nix::sys::signal::{self, SaFlags, SigAction, SigHandler, SigSet, Signal};
use nix::sys::socket::{
    AddressFamily, ControlMessage, ControlMessageOwned, MsgFlags, SockFlag, SockType, recvmsg, sendmsg,
    shutdown, socketpair,
};
use std::collections::HashMap;
use std::ffi::CString;
use std::io::{self, IoSlice, IoSliceMut};
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd, RawFd};
use std::os::unix::process::CommandExt;
use std::process::{Command, ExitCode, Stdio};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};

/// The companion's process name, by which it also recognises itself.
const NAME: &str = "pstorage-closer";
/// The signal that the server has ended.
const ENDED: Signal = Signal::SIGUSR1;

static LINE: OnceLock<OwnedFd> = OnceLock::new();
static HAS_ENDED: AtomicBool = AtomicBool::new(false);

/// To be called first in a server's `main`: if this process is a companion, does its work and returns the exit status.
pub fn was_companion() -> Option<ExitCode> {
    std::env::args_os().next().is_some_and(|name| name == NAME).then(accompany)
}

/// Starts the companion of this process. Call this from the main thread before connections are made.
pub fn start() {
    match spawn() {
        Ok(line) => drop(LINE.set(line)),
        Err(error) => {
            tracing::warn!(%error, "closer_not_started: connections would be closed late after a kill")
        }
    }
}

fn spawn() -> io::Result<OwnedFd> {
    let (ours, theirs) = socketpair(AddressFamily::Unix, SockType::SeqPacket, None, SockFlag::SOCK_CLOEXEC)?;
    let mut command = Command::new("/proc/self/exe");
    command.arg0(NAME).stdin(Stdio::from(theirs)).stdout(Stdio::null()).stderr(Stdio::null());
    // SAFETY: one system call, which may be made between fork and exec.
    unsafe { command.pre_exec(|| Ok(prctl::set_pdeathsig(ENDED)?)) };
    command.spawn()?;
    Ok(ours)
}

/// Gives this socket to the companion too.
pub(crate) fn hold(socket: RawFd) {
    tell(socket, &[ControlMessage::ScmRights(&[socket])]);
}

/// To be called before a socket is closed. The companion need not hold it.
pub(crate) fn release(socket: RawFd) {
    tell(socket, &[]);
}

/// Never waits for the companion: if it can't receive, it only misses this message.
fn tell(socket: RawFd, what: &[ControlMessage<'_>]) {
    if let Some(line) = LINE.get() {
        let name = socket.to_ne_bytes();
        let flags = MsgFlags::MSG_DONTWAIT | MsgFlags::MSG_NOSIGNAL;
        let _ = sendmsg::<()>(line.as_raw_fd(), &[IoSlice::new(&name)], what, flags, None);
    }
}

extern "C" fn note_the_end(_: i32) {
    HAS_ENDED.store(true, SeqCst);
}

/// The main loop of the companion.
fn accompany() -> ExitCode {
    let on = |signal, handler| {
        // Without SA_RESTART, so that the signal interrupts `listen` below.
        let action = SigAction::new(handler, SaFlags::empty(), SigSet::empty());
        // SAFETY: the handler only writes to an atomic.
        unsafe { signal::sigaction(signal, &action) }
    };
    let ready = on(ENDED, SigHandler::Handler(note_the_end)).and_then(|_| {
        // These signals are meant for the server, but reach the whole process group.
        [Signal::SIGINT, Signal::SIGTERM, Signal::SIGHUP]
            .into_iter()
            .try_for_each(|signal| on(signal, SigHandler::SigIgn).map(drop))
    });
    if ready.is_err() {
        return ExitCode::FAILURE;
    }
    let _ = prctl::set_name(&CString::new(NAME).expect("no zero in it")); // Otherwise some tools would show "exe".
    host::machine::allow_open_files();
    let mut held = HashMap::new();
    while !HAS_ENDED.load(SeqCst) {
        match listen() {
            Ok(Some((name, Some(socket)))) => drop(held.insert(name, socket)),
            Ok(Some((name, None))) => drop(held.remove(&name)),
            Ok(None) => break,
            // A socket that can't be received, because there are too many, is not held.
            Err(Errno::EINTR | Errno::ENOBUFS) => {}
            // The server is alive, so its sockets must stay open.
            Err(_) => return ExitCode::FAILURE,
        }
    }
    for socket in held.values() {
        let _ = shutdown(socket.as_raw_fd(), nix::sys::socket::Shutdown::Both); // It may have been closed already.
    }
    ExitCode::SUCCESS
}

/// Receives the server's next message: the number of a socket in the server, and the socket itself if it is new.
/// `None`: the server has ended.
fn listen() -> nix::Result<Option<(RawFd, Option<OwnedFd>)>> {
    let mut name = [0; size_of::<RawFd>()];
    let mut rights = nix::cmsg_space!(RawFd);
    let mut parts = [IoSliceMut::new(&mut name)];
    let stdin = io::stdin().as_raw_fd();
    let message = recvmsg::<()>(stdin, &mut parts, Some(&mut rights), MsgFlags::MSG_CMSG_CLOEXEC)?;
    if message.bytes == 0 {
        return Ok(None);
    }
    let mut socket = None;
    for part in message.cmsgs()? {
        if let ControlMessageOwned::ScmRights(sockets) = part {
            // SAFETY: the kernel has just made these descriptors for us.
            socket = sockets.into_iter().map(|fd| unsafe { OwnedFd::from_raw_fd(fd) }).next();
        }
    }
    Ok(Some((RawFd::from_ne_bytes(name), socket)))
}
