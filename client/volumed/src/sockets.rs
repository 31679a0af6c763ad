//! A disk on a socket, by vhost-user-blk or by NBD.

use crate::error::Result;
use crate::frontend::{Frontend, GuestTrouble, Stop};
use crate::guests::{Guests, Role, peer_process};
use crate::listener::Connection;
use client::nbd::server::Stream;
use client::nbd::{Access, Export};
use client::owner::OwnershipState;
use shards::descriptors::is_peer_privileged;
use shards::kept_connection::KeptConnection;
use shards::process::Process;
use std::sync::Arc;
use std::time::Duration;

/// A QEMU that has started has its disk protected, unless the cluster takes longer than this.
const PROTECT_WITHIN: Duration = Duration::from_secs(2);

pub(crate) enum Protocol {
    VhostUser(vhost::Server),
    Nbd {
        export: Arc<Export>,
        /// Also for users other than root and the server's own.
        allows_resize: bool,
    },
}

pub(crate) struct SocketServer {
    pub guests: Arc<Guests>,
    pub protocol: Protocol,
}

impl SocketServer {
    /// The client gets no greeting until it can have the disk.
    fn serve_nbd(
        &self,
        export: &Arc<Export>,
        allows_resize: bool,
        stream: impl Stream,
        process: Option<Process>,
        kept: Option<&mut KeptConnection>,
    ) -> Result {
        let mut admission = self.guests.admit(&stream, process)?;
        if !admission.await_disk() {
            return Ok(());
        }
        let path = &export.offer().name;
        let pid = admission.process.map(|process| process.pid.as_raw());
        match admission.role {
            Role::Guest => {}
            Role::Reader => tracing::warn!(
                path,
                pid,
                "nbd_client_read_only: another process has the disk: see 'volume attach --shared'"
            ),
            Role::Fenced => tracing::error!(
                path,
                pid,
                "nbd_guest_fenced: the process is fenced by another writer, a rollback or a revocation"
            ),
        }
        let may_resize = allows_resize || is_peer_privileged(&stream);
        let access = Access { may_write: admission.role == Role::Guest, may_resize };
        Ok(match (kept, Some(access).filter(|_| admission.role != Role::Fenced)) {
            (Some(kept), access) => client::nbd::serve_kept(export, stream, access, kept),
            (None, Some(access)) => client::nbd::serve_with(export, stream, access),
            (None, None) => client::nbd::serve_fenced(export, stream),
        }?)
    }
}

impl Frontend for SocketServer {
    fn serve(&self, connection: Connection) -> Result {
        match (&self.protocol, connection) {
            (Protocol::Nbd { export, allows_resize }, Connection::Unix(stream, mut kept)) => {
                let process = peer_process(&stream);
                self.serve_nbd(export, *allows_resize, stream, process, kept.as_mut())
            }
            (Protocol::Nbd { export, allows_resize }, Connection::Tcp(stream, peer)) => {
                self.serve_nbd(export, *allows_resize, stream, peer.process(), None)
            }
            (Protocol::VhostUser(server), Connection::Unix(stream, kept)) => {
                server.serve(stream, kept, |socket| {
                    let admission = self.guests.admit(socket, peer_process(socket))?;
                    admission.served();
                    self.guests.kept.wait_until_idle(PROTECT_WITHIN);
                    Ok(admission)
                })
            }
            (Protocol::VhostUser(_), Connection::Tcp(..)) => unreachable!("vhost-user needs a Unix socket"),
        }
    }

    fn ownership(&self) -> Option<OwnershipState> {
        self.guests
            .kept
            .ownership()
            .or_else(|| self.guests.is_announced().then_some(OwnershipState::Incoming))
    }

    fn has_guest(&self) -> bool {
        self.guests.has_guest()
    }

    fn guest_trouble(&self) -> Option<GuestTrouble> {
        let lacks_memory = matches!(&self.protocol, Protocol::VhostUser(server) if server.lacks_memory());
        if lacks_memory || self.guests.has_fenced_client() {
            return Some(GuestTrouble::Lost);
        }
        GuestTrouble::of(&self.guests.kept).filter(|_| self.guests.has_guest())
    }

    fn announce(&self) -> Result {
        self.guests.announce()
    }

    fn expect_restored_guest(&self) {
        self.guests.kept.expect_restored_guest();
    }

    fn grow(&self, size_bytes: u64) -> Result {
        match &self.protocol {
            Protocol::VhostUser(server) => Ok(server.grow(size_bytes)?),
            Protocol::Nbd { .. } => Ok(self.guests.kept.grow(size_bytes)?),
        }
    }

    fn stop(&self, why: Stop) -> bool {
        self.guests.stop(why == Stop::Exit)
    }
}
