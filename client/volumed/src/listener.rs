//! The socket of a disk. Each connection gets a thread, on which its front end serves it.

use crate::error::{Error, Result, at};
use crate::frontend::Frontend;
use crate::spawn;
use nix::sys::socket::{Shutdown, shutdown};
use nix::unistd::geteuid;
use shards::faults::working_for;
use shards::kept_connection::{KeptConnection, KeptConnections};
use shards::ring::SocketOwner;
use std::fs::{self, Permissions};
use std::io;
use std::net::{TcpListener, TcpStream};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::os::unix::fs::{PermissionsExt, lchown};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::time::Duration;
use wire::FileId;

/// Keeps one disk from using up the threads and descriptors of the daemon.
const MAX_CONNECTIONS: usize = 512;
/// After an `accept` that has failed, perhaps for too many open files. Some may be closed by then.
pub(crate) const ACCEPT_AGAIN_AFTER: Duration = Duration::from_millis(100);

pub(crate) enum Connection {
    /// The daemon's supervisor keeps it for the next process.
    Unix(UnixStream, Option<KeptConnection>),
    Tcp(TcpStream, SocketOwner),
}

enum Socket {
    Unix(UnixListener, PathBuf),
    /// With the user who may connect, beside root and this process's user.
    Tcp(TcpListener, Option<u32>),
}

pub(crate) struct Listener {
    socket: Socket,
    is_closed: AtomicBool,
}

impl AsFd for Listener {
    fn as_fd(&self) -> BorrowedFd<'_> {
        match &self.socket {
            Socket::Unix(listener, _) => listener.as_fd(),
            Socket::Tcp(listener, _) => listener.as_fd(),
        }
    }
}

impl Listener {
    pub fn unix(listener: UnixListener, path: &Path) -> Listener {
        Listener { socket: Socket::Unix(listener, path.into()), is_closed: AtomicBool::new(false) }
    }

    /// Only its `owner`, root and this process's user can connect.
    pub fn tcp(listener: TcpListener, owner: Option<u32>) -> Listener {
        Listener { socket: Socket::Tcp(listener, owner), is_closed: AtomicBool::new(false) }
    }

    /// Only its `owner`, or else this process's user, can connect.
    pub fn bind(path: &Path, owner: Option<u32>) -> Result<Listener> {
        shards::host::remove_stale_socket(path).map_err(Error::Host)?;
        let bound = UnixListener::bind(path).map_err(|why| match why.kind() {
            io::ErrorKind::AddrInUse => Error::NotASocket(path.into()),
            _ => at(path)(why),
        });
        let listener = Listener::unix(bound?, path);
        let given =
            fs::set_permissions(path, Permissions::from_mode(0o600)).and_then(|()| lchown(path, owner, None));
        given.inspect_err(|_| listener.close()).map_err(at(path))?;
        Ok(listener)
    }

    fn accept(&self, connections: Option<&Arc<KeptConnections>>) -> io::Result<Connection> {
        match &self.socket {
            Socket::Unix(listener, path) => {
                let (stream, _) = listener.accept()?;
                let kept = connections.map(|all| all.add(&path.to_string_lossy(), &stream)).transpose()?;
                Ok(Connection::Unix(stream, kept))
            }
            Socket::Tcp(listener, owner) => loop {
                let (stream, from) = listener.accept()?;
                // A peer that has left already is not known.
                let Some(peer) = SocketOwner::of_peer(&stream) else { continue };
                if [Some(0), Some(geteuid().as_raw()), *owner].contains(&Some(peer.user)) {
                    return stream.set_nodelay(true).map(|()| Connection::Tcp(stream, peer));
                }
                tracing::warn!(%from, user = peer.user, "nbd_client_refused: its user is not the --socket-owner");
            },
        }
    }

    /// Returns when it is closed.
    pub fn serve(
        &self,
        frontend: &Arc<dyn Frontend>,
        file: FileId,
        path: &str,
        kept: Option<&Arc<KeptConnections>>,
    ) {
        let serve_next = || serve_connection(self.accept(kept)?, frontend.clone(), file, path.into());
        let mut is_failing = false;
        while !self.is_closed.load(SeqCst) {
            // Each connection's thread holds the front end. Further clients wait in the socket's backlog.
            let served = (Arc::strong_count(frontend) <= MAX_CONNECTIONS).then(serve_next);
            if let Some(Err(why)) = &served
                && !is_failing
                && !self.is_closed.load(SeqCst)
            {
                tracing::warn!(path, %why, "connection_not_accepted: trying again");
            }
            is_failing = !matches!(served, Some(Ok(())));
            if is_failing {
                std::thread::sleep(ACCEPT_AGAIN_AFTER);
            }
        }
    }

    /// Takes no more connections, and removes the socket.
    pub fn close(&self) {
        self.is_closed.store(true, SeqCst);
        if let Socket::Unix(_, path) = &self.socket {
            let _ = fs::remove_file(path); // Somebody may have removed it.
        }
        let _ = shutdown(self.as_fd().as_raw_fd(), Shutdown::Both); // This ends the `accept`.
    }
}

/// Serves a connection on a thread of its own.
pub(crate) fn serve_connection(
    connection: Connection,
    frontend: Arc<dyn Frontend>,
    file: FileId,
    path: String,
) -> Result {
    spawn("connection", move || {
        let _subject = working_for(file.0);
        if let Err(why) = frontend.serve(connection) {
            tracing::warn!(path, %why, "connection_ended");
        }
    })
}
