//! The socket of a disk. It has one frontend at a time, and takes requests to resize at any time.

use crate::blk::{Disk, SECTOR_BYTES, SERIAL_BYTES};
use crate::drain::Drain;
use crate::error::Error;
use crate::guest::Served;
use crate::message::{self, Message, REPLY, RESIZE};
use crate::session::Session;
use crate::transcript::Transcript;
use client::LaneSet;
use client::owner::KeptVolume;
use shards::descriptors::{is_closed, is_peer_privileged};
use shards::kept_connection::KeptConnection;
use std::io;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Condvar, Mutex, MutexGuard};

/// The protocol names a queue in eight bits.
pub const MAX_QUEUES: u16 = 256;
/// The most lanes of a server that was not given a number of queues.
const DEFAULT_LANES: usize = 4;

pub struct Server {
    lanes: LaneSet,
    served: Served,
    frontend: Mutex<Option<Arc<UnixStream>>>,
    frontend_left: Condvar,
}

impl Server {
    /// Without a number of `queues`, the frontend may use as many as it likes.
    pub fn new(kept: Arc<KeptVolume>, queues: Option<u16>) -> io::Result<Server> {
        let volume = kept.volume();
        let cores = || std::thread::available_parallelism().map_or(1, usize::from);
        let count =
            queues.map_or_else(|| cores().min(DEFAULT_LANES), usize::from).clamp(1, client::MAX_LANES);
        // The number of the file is the same on every host, and a clone has another.
        let mut serial = format!("pcs-{:x}", volume.file().0).into_bytes();
        serial.resize(SERIAL_BYTES, 0);
        let disk = Disk {
            size_bytes: volume.size().into(),
            read_only: volume.is_read_only(),
            serial: serial.try_into().expect("it has this length"),
            queues: queues.unwrap_or(MAX_QUEUES).clamp(1, MAX_QUEUES),
        };
        let served = Served::new(kept, Arc::new(disk))?;
        Ok(Server {
            lanes: LaneSet::all_of(count),
            served,
            frontend: Mutex::default(),
            frontend_left: Condvar::new(),
        })
    }

    /// For a client with many disks: the queues take turns among these lanes.
    pub fn on_lanes(mut self, lanes: LaneSet) -> Server {
        self.lanes = lanes;
        self
    }

    /// Grows the disk, and tells the guest.
    pub fn grow(&self, bytes: u64) -> Result<(), Error> {
        if bytes % SECTOR_BYTES != 0 {
            return Err(Error::PartialSector(bytes));
        }
        Ok(self.served.kept.grow(bytes)?)
    }

    /// Whether the frontend has started a queue without sharing the guest's memory. QEMU 7.2 does that after it has
    /// reconnected a stopped device, and the guest never gets its disk back.
    pub fn lacks_memory(&self) -> bool {
        self.served.lacks_memory.load(Ordering::Relaxed)
    }

    /// Serves one connection until it ends. An error concerns only this connection. `admit` tells the keeper of a frontend's
    /// guest, and its result is dropped when none of the guest's requests is in flight any more.
    pub fn serve<T, E: From<Error>>(
        &self,
        socket: UnixStream,
        kept: Option<KeptConnection>,
        admit: impl FnOnce(&UnixStream) -> Result<T, E>,
    ) -> Result<(), E> {
        let mut transcript = Transcript::open(kept)?;
        let mut first = None;
        if !transcript.is_inherited() {
            let Some(message) = transcript.receive(&socket).map_err(Error::Io)? else {
                return Ok(());
            };
            if message.request == RESIZE {
                let refusal =
                    self.resize(&socket, &message).err().map(|why| why.to_string()).unwrap_or_default();
                return message::send(&socket, RESIZE, REPLY, refusal.as_bytes(), &[])
                    .map_err(|error| Error::Io(error).into());
            }
            first = Some(message);
        }
        let socket = Arc::new(socket);
        let drain = Drain::new(&socket).map_err(Error::Io)?;
        // A frontend that was killed and started again waits for the requests of its former self.
        let waited = self
            .frontend_left
            .wait_while(self.frontend(), |frontend| frontend.as_deref().is_some_and(is_closed));
        let mut frontend = waited.expect("no panic under this lock");
        if frontend.is_some() {
            return Err(Error::SecondFrontend.into());
        }
        let admission = admit(&socket)?;
        *frontend = Some(socket.clone());
        drop(frontend);
        let served = Session::new(self.lanes, &self.served, &socket, drain).run(first, &mut transcript);
        drop(admission);
        *self.frontend() = None;
        self.frontend_left.notify_all();
        Ok(served?)
    }

    fn frontend(&self) -> MutexGuard<'_, Option<Arc<UnixStream>>> {
        self.frontend.lock().expect("no panic under this lock")
    }

    fn resize(&self, socket: &UnixStream, message: &Message) -> Result<(), Error> {
        // The socket is usually given to QEMU's user, who must not be able to grow its own disk.
        if !is_peer_privileged(socket) {
            return Err(Error::ResizeDenied);
        }
        if message.u64(8)? != self.served.kept.volume().file().0 {
            return Err(Error::OtherFile);
        }
        self.grow(message.u64(0)?)
    }
}

/// Asks the server at `socket` to grow its disk, which must be `file`, to `bytes`, and to tell the guest.
pub fn resize(socket: &Path, file: wire::FileId, bytes: u64) -> io::Result<()> {
    let socket = UnixStream::connect(socket)?;
    message::send(&socket, RESIZE, 0, [bytes, file.0].map(u64::to_ne_bytes).as_flattened(), &[])?;
    match Message::receive(&socket)? {
        Some(reply) if reply.payload.is_empty() => Ok(()),
        Some(reply) => Err(io::Error::other(String::from_utf8_lossy(&reply.payload))),
        None => Err(io::Error::other("the server has closed the connection")),
    }
}
