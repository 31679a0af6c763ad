//! Passes open files over a Unix socket (`SCM_RIGHTS`). The calls block, unless their names say otherwise.

use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::socket::{ControlMessage, ControlMessageOwned, MsgFlags, recvmsg, sendmsg};
use std::fs::File;
use std::io::{self, IoSlice, IoSliceMut};
use std::os::fd::{AsFd, AsRawFd, FromRawFd, RawFd};

/// The kernel's limit for one message (`SCM_MAX_FD`). With space for all, none is cut off and leaked.
pub(crate) const MAX_FILES: usize = 253;

/// Sends all `bytes`, and `files` with the first of them.
pub fn send(socket: &impl AsRawFd, mut bytes: &[u8], files: &[RawFd]) -> io::Result<()> {
    let rights = [ControlMessage::ScmRights(files)];
    let mut control = if files.is_empty() { &[][..] } else { &rights[..] };
    while !bytes.is_empty() {
        match sendmsg::<()>(socket.as_raw_fd(), &[IoSlice::new(bytes)], control, MsgFlags::MSG_NOSIGNAL, None)
        {
            Ok(count) => (bytes, control) = (&bytes[count..], &[]),
            Err(Errno::EINTR) => {}
            Err(error) => return Err(error.into()),
        }
    }
    Ok(())
}

/// Like `read`, and appends the files that came with the bytes to `files`.
pub fn receive(socket: &impl AsRawFd, into: &mut [u8], files: &mut Vec<File>) -> io::Result<usize> {
    receive_with(socket.as_raw_fd(), into, files, MsgFlags::empty())
}

/// The same, but fails with `WouldBlock` if nothing has arrived.
pub fn try_receive(socket: &impl AsRawFd, into: &mut [u8], files: &mut Vec<File>) -> io::Result<usize> {
    receive_with(socket.as_raw_fd(), into, files, MsgFlags::MSG_DONTWAIT)
}

/// The kernel does not say why it has dropped files of a message.
fn files_dropped() -> io::Error {
    io::Error::other(
        "files that came with a message were dropped: this process is at its limit of open files (LimitNOFILE, ulimit -n), \
         or the peer has sent too many",
    )
}

fn receive_with(socket: RawFd, into: &mut [u8], files: &mut Vec<File>, flags: MsgFlags) -> io::Result<usize> {
    let mut control = nix::cmsg_space!([RawFd; MAX_FILES]);
    loop {
        let mut parts = [IoSliceMut::new(into)];
        let message =
            match recvmsg::<()>(socket, &mut parts, Some(&mut control), flags | MsgFlags::MSG_CMSG_CLOEXEC) {
                Err(Errno::EINTR) => continue,
                received => received?,
            };
        for part in message.cmsgs().map_err(|_| files_dropped())? {
            if let ControlMessageOwned::ScmRights(numbers) = part {
                // SAFETY: the kernel has just opened these descriptors for this process, and nothing else knows them.
                files.extend(numbers.into_iter().map(|number| unsafe { File::from_raw_fd(number) }));
            }
        }
        return Ok(message.bytes);
    }
}

/// Whether the peer has closed the connection. There may still be bytes to read. It does not block.
pub fn is_closed(stream: &impl AsFd) -> bool {
    let closed = PollFlags::from_bits_retain(libc::POLLRDHUP);
    poll(&mut [PollFd::new(stream.as_fd(), closed)], PollTimeout::ZERO).is_ok_and(|count| count > 0)
}

/// Whether the peer of a Unix socket is root, or this process's user.
pub fn is_peer_privileged(stream: &impl AsFd) -> bool {
    let peer = nix::sys::socket::getsockopt(stream, nix::sys::socket::sockopt::PeerCredentials);
    peer.is_ok_and(|peer| [0, nix::unistd::geteuid().as_raw()].contains(&peer.uid()))
}

/// Whether the peer can't receive either, which tells its end from a `shutdown` of this side.
pub fn is_gone(stream: &impl AsFd) -> bool {
    poll(&mut [PollFd::new(stream.as_fd(), PollFlags::empty())], PollTimeout::ZERO)
        .is_ok_and(|count| count > 0)
}
