//! One attachment. Its thread binds the socket, waits for the cluster, starts the front end, and then accepts connections.
//! A step that fails is tried again, because the attachment is stored.

use super::frontend::{Frontend, GuestTrouble, Stop, keep};
use super::guests::{Guests, Sharing};
use super::kept::Kept;
use super::listener::{Connection, Listener, serve_connection};
use super::quarantine::Quarantine;
use super::sockets::{Protocol, SocketServer};
use super::store::{Attachment, Endpoint};
use super::{lock, program_name, records, spawn, ublk};
use crate::error::{Error, Result};
use client::LaneSet;
use client::nbd::Export;
use client::owner::OwnershipState;
use client::{Cluster, Volume};
use nix::unistd::User;
use shards::descriptors::is_closed;
use shards::faults::working_for;
use shards::kept_connection::Inherited;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Condvar, Mutex, OnceLock};
use std::time::Duration;
use wire::FileId;
use wire::mds_api::{AttachmentRecord, AttachmentState, VolumeResize};

const RETRY_AFTER: Duration = Duration::from_secs(1);

/// What all disks share.
pub(super) struct Host {
    /// The names of the host and of this daemon, as the session has them.
    pub name: String,
    pub daemon: String,
    pub dir: PathBuf,
    pub kept: &'static Kept,
    pub quarantine: Quarantine,
    lanes: LaneSet,
    next_disk: AtomicUsize,
    cluster: OnceLock<Cluster>,
    /// The predecessor's leases that no disk has taken yet.
    leases: Mutex<Vec<client::File>>,
}

impl Host {
    pub fn new(
        dir: PathBuf,
        cluster: &str,
        kept: &'static Kept,
        quarantine: Quarantine,
        threads: usize,
    ) -> Host {
        Host {
            name: shards::host::host_name(),
            daemon: program_name(&dir, cluster),
            dir,
            kept,
            quarantine,
            lanes: LaneSet::of_threads(threads),
            next_disk: AtomicUsize::new(0),
            cluster: OnceLock::new(),
            leases: Mutex::default(),
        }
    }

    pub fn connected(&self, cluster: Cluster, leases: Vec<client::File>) {
        *lock(&self.leases) = leases;
        assert!(self.cluster.set(cluster).is_ok(), "a process connects once");
    }

    pub fn cluster(&self) -> Option<&Cluster> {
        self.cluster.get()
    }

    /// A disk in quarantine keeps its lease, because its guest waits.
    pub fn disinherit_unless(&self, is_attached: impl Fn(wire::FileId) -> bool) {
        lock(&self.leases).retain(|lease| is_attached(lease.handle().file));
    }

    fn volume(&self, attachment: &Attachment) -> Volume {
        let volume =
            Volume::standby_by_id(self.cluster.wait(), attachment.file(), attachment.options.read_only);
        let lease = lock(&self.leases).extract_if(.., |lease| lease.handle().file == volume.file()).next();
        lease.into_iter().for_each(|lease| volume.inherit(lease));
        volume
    }
}

/// Why a disk is to be served.
#[derive(Clone, Copy, PartialEq, Eq, Default)]
pub(super) enum Origin {
    /// The daemon has found it in its store.
    #[default]
    Stored,
    Attach,
    AttachIncoming,
}

pub(super) struct Disk {
    pub attachment: Attachment,
    /// The guest of an earlier process may still run.
    is_restart: bool,
    /// The name of the socket's owner.
    owner: OnceLock<Option<String>>,
    host: Arc<Host>,
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Default)]
struct State {
    origin: Origin,
    /// A command has asked for it, and the metadata does not know that yet.
    is_requested: bool,
    listener: Option<Arc<Listener>>,
    /// The predecessor's connections, until they are served.
    inherited: Vec<Inherited>,
    volume: Option<Volume>,
    frontend: Option<Arc<dyn Frontend>>,
    /// Why the last attempt to start has failed.
    failure: Option<Arc<Error>>,
    /// The thread is making a front end, which may take a lease.
    is_starting: bool,
    is_closed: bool,
    resize: Resize,
}

#[derive(Default)]
enum Resize {
    #[default]
    None,
    Running,
    Ended(u64, Result),
}

impl Disk {
    pub fn new(attachment: Attachment, host: Arc<Host>, origin: Origin) -> Arc<Disk> {
        let is_restart = origin == Origin::Stored;
        let socket = attachment.options.endpoint.socket();
        let inherited = socket.map_or_else(Vec::new, |socket| host.kept.take_connections(socket));
        let state = Mutex::new(State { origin, is_requested: !is_restart, inherited, ..State::default() });
        Arc::new(Disk {
            attachment,
            is_restart,
            owner: OnceLock::new(),
            host,
            state,
            changed: Condvar::new(),
        })
    }

    /// The command that has attached it was repeated. That counts for more than another host's takeover.
    pub fn request(&self, origin: Origin) {
        let mut state = lock(&self.state);
        state.origin = origin;
        state.is_requested = true;
        state.failure = None;
    }

    pub fn is_requested(&self) -> bool {
        lock(&self.state).is_requested
    }

    pub fn take_request(&self) -> bool {
        std::mem::take(&mut lock(&self.state).is_requested)
    }

    pub fn has_guest(&self) -> bool {
        self.frontend().is_some_and(|frontend| frontend.has_guest())
    }

    pub fn guest_trouble(&self) -> Option<GuestTrouble> {
        self.frontend()?.guest_trouble()
    }

    /// Whether a guest has it, or may turn out to when it is served.
    pub fn may_have_guest(&self) -> bool {
        let state = lock(&self.state);
        let is_unknown = state.frontend.is_none() && state.failure.is_none();
        drop(state);
        is_unknown || self.has_guest()
    }

    pub fn state(&self) -> AttachmentState {
        match self.frontend().and_then(|frontend| frontend.ownership()) {
            None | Some(OwnershipState::New | OwnershipState::Offered(_)) => AttachmentState::Attached,
            Some(OwnershipState::Incoming | OwnershipState::Target(_)) => AttachmentState::Incoming,
            Some(OwnershipState::Owner(_)) if self.volume().is_some_and(|volume| volume.is_held()) => {
                AttachmentState::Owned
            }
            // Its claim has yet to be judged.
            Some(OwnershipState::Owner(_)) => AttachmentState::Attached,
            Some(OwnershipState::Fenced) => AttachmentState::Fenced,
        }
    }

    pub fn record(&self) -> AttachmentRecord {
        let options = &self.attachment.options;
        let name_of =
            |uid: u32| User::from_uid(uid.into()).ok().flatten().map_or(uid.to_string(), |user| user.name);
        AttachmentRecord {
            host: self.host.name.clone(),
            daemon: self.host.daemon.clone(),
            frontend: options.endpoint.frontend(),
            socket: options.endpoint.socket().map(|socket| socket.display().to_string()).unwrap_or_default(),
            is_read_only: options.read_only,
            socket_owner: self.owner.get_or_init(|| options.owner.map(name_of)).clone(),
            queues: options.queues,
            is_shared: options.shared,
            allows_resize: options.allow_resize,
            state: self.state(),
        }
    }

    fn change<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        let result = change(&mut lock(&self.state));
        self.changed.notify_all();
        result
    }

    pub fn volume(&self) -> Option<Volume> {
        lock(&self.state).volume.clone()
    }

    /// `None` until it has started.
    pub fn frontend(&self) -> Option<Arc<dyn Frontend>> {
        lock(&self.state).frontend.clone()
    }

    /// The socket or the block device.
    pub fn address(&self) -> PathBuf {
        let socket = self.attachment.options.endpoint.socket().map(Path::to_path_buf);
        socket.or_else(|| Some(self.frontend()?.device()?.0)).unwrap_or_default()
    }

    /// Does nothing if it listens already, or has no socket.
    pub fn listen(&self) -> Result {
        let mut state = lock(&self.state);
        let Some(socket) = self.attachment.options.endpoint.socket() else { return Ok(()) };
        if state.listener.is_none() && !state.is_closed {
            let inherited = self.host.kept.take(socket).filter(|_| socket.exists());
            let inherited =
                inherited.map(|file| Listener::unix(UnixListener::from(OwnedFd::from(file)), socket));
            state.listener = Some(Arc::new(inherited.map_or_else(|| self.bind(socket), Ok)?));
        }
        Ok(())
    }

    fn bind(&self, socket: &Path) -> Result<Listener> {
        // A reboot empties /run.
        socket.parent().map_or(Ok(()), shards::host::create_public_dir)?;
        let listener = Listener::bind(socket, self.attachment.options.owner)?;
        self.host.kept.keep(socket, &listener);
        Ok(listener)
    }

    pub fn start(self: &Arc<Disk>) -> Result {
        let disk = self.clone();
        spawn("disk", move || {
            let file = disk.attachment.file();
            let _subject = working_for(file.0);
            // The connection may be what crashes the daemon, and its files keep the memory of a guest that has ended.
            if disk.host.quarantine.contains(file) {
                lock(&disk.state).inherited.clear();
            }
            disk.host.quarantine.wait(file, &disk.attachment.path, || lock(&disk.state).is_closed);
            while !lock(&disk.state).is_closed {
                match disk.listen().and_then(|()| disk.start_frontend()) {
                    Ok(()) => return disk.accept(),
                    Err(why) => disk.failed(why),
                }
            }
        })
    }

    fn failed(&self, why: Error) {
        let text = why.to_string();
        if self
            .change(|state| state.failure.replace(Arc::new(why)))
            .is_none_or(|last| last.to_string() != text)
        {
            tracing::warn!(path = self.attachment.path, why = text, "disk_not_served: trying again");
        }
        std::thread::sleep(RETRY_AFTER);
    }

    fn start_frontend(&self) -> Result {
        let volume = self.volume().unwrap_or_else(|| self.host.volume(&self.attachment));
        let is_open = self.change(|state| {
            (state.volume, state.is_starting) = (Some(volume.clone()), !state.is_closed);
            state.is_starting
        });
        if !is_open {
            return Ok(());
        }
        let made = self.make_frontend(volume);
        self.change(|state| {
            state.is_starting = false;
            made.map(|frontend| (state.frontend, state.failure) = (Some(frontend), None))
        })
    }

    fn make_frontend(&self, volume: Volume) -> Result<Arc<dyn Frontend>> {
        volume.check_named()?;
        volume.refresh_size()?;
        let Attachment { path, options, .. } = &self.attachment;
        let lanes = self.host.lanes.for_disk(self.host.next_disk.fetch_add(1, Ordering::Relaxed));
        let kept = keep(volume.clone())?;
        let (sharing, protocol) = match &options.endpoint {
            Endpoint::VhostUser(_) => {
                let server = vhost::Server::new(kept.clone(), options.queues)?;
                (Sharing::Refused, Protocol::VhostUser(server.on_lanes(lanes)))
            }
            Endpoint::Nbd(_) => {
                let export = Export::of(volume.clone(), path).on_lane_set(lanes).for_reconnecting_clients();
                let sharing =
                    if options.shared || options.read_only { Sharing::Writes } else { Sharing::Reads };
                (sharing, Protocol::Nbd { export: Arc::new(export), allows_resize: options.allow_resize })
            }
            Endpoint::Ublk => {
                let of_new_device = || self.ownership_of_new_device(volume.cluster());
                return Ok(Arc::new(ublk::Server::start(
                    kept,
                    options,
                    &self.host.dir,
                    lanes,
                    of_new_device,
                )?));
            }
        };
        let awaits_guest =
            self.is_restart && (volume.is_inherited() || !self.is_taken_over(volume.cluster())?);
        let guests = Guests::start(kept, options.endpoint.socket(), sharing, awaits_guest)?;
        if lock(&self.state).origin == Origin::AttachIncoming {
            guests.announce()?;
        }
        Ok(Arc::new(SocketServer { guests, protocol }))
    }

    /// A block device takes its disk at once, so after a reboot the metadata decides whether it still may.
    fn ownership_of_new_device(&self, cluster: &Cluster) -> Result<OwnershipState> {
        let origin = lock(&self.state).origin;
        match origin {
            Origin::AttachIncoming => Ok(OwnershipState::Incoming),
            Origin::Attach => Ok(OwnershipState::New),
            Origin::Stored if self.is_taken_over(cluster)? => Err(Error::TakenOver),
            Origin::Stored => Ok(OwnershipState::New),
        }
    }

    fn is_taken_over(&self, cluster: &Cluster) -> Result<bool> {
        let recorded = records::read(cluster, &self.host, self.attachment.file())?;
        Ok(recorded.values().any(|record| record.state == AttachmentState::TakenOver))
    }

    fn accept(&self) {
        if let Some((listener, frontend)) =
            self.change(|state| state.listener.clone().zip(state.frontend.clone()))
        {
            let Attachment { path, .. } = &self.attachment;
            let file = self.attachment.file();
            let inherited = std::mem::take(&mut lock(&self.state).inherited);
            // A client that has left meanwhile must not count as a new guest.
            for Inherited { socket, kept, .. } in inherited.into_iter().filter(|old| !is_closed(&old.socket))
            {
                let connection = Connection::Unix(socket, Some(kept));
                if let Err(why) = serve_connection(connection, frontend.clone(), file, path.clone()) {
                    tracing::warn!(path, %why, "connection_ended");
                }
            }
            listener.serve(&frontend, file, path, Some(&self.host.kept.connections));
        }
    }

    /// Waits until the disk is served, or an attempt has failed.
    pub fn wait_until_served(&self, within: Duration) -> Result<Arc<dyn Frontend>> {
        let waits =
            |state: &mut State| state.frontend.is_none() && state.failure.is_none() && !state.is_closed;
        let waited = self.changed.wait_timeout_while(lock(&self.state), within, waits);
        let (state, _) = waited.expect("a panic ends the process");
        let why = || {
            Error::Volume(
                self.attachment.path.clone(),
                state.failure.clone().unwrap_or(Arc::new(Error::Unreachable)),
            )
        };
        state.frontend.clone().ok_or_else(why)
    }

    /// Takes no more connections, and removes the socket. It does not wait.
    pub fn close(&self) {
        let listener = self.change(|state| {
            state.is_closed = true;
            state.inherited.clear();
            state.listener.take()
        });
        if let Some((listener, socket)) = listener.zip(self.attachment.options.endpoint.socket()) {
            listener.close();
            self.host.kept.forget(socket);
        }
    }

    /// After [`Disk::close`]: waits for the requests in flight. True: the session keeps the disk for its guest.
    pub fn stop(&self, why: Stop) -> bool {
        let is_busy = |state: &mut State| state.is_starting || matches!(state.resize, Resize::Running);
        let state = self.changed.wait_while(lock(&self.state), is_busy).expect("a panic ends the process");
        let volume = state.volume.clone();
        let frontend = state.frontend.clone();
        drop(state);
        if frontend.is_none() && why == Stop::Detach && self.attachment.options.endpoint == Endpoint::Ublk {
            ublk::remove_orphan(&self.host.dir, self.attachment.file());
        }
        let is_kept = frontend.is_some_and(|frontend| frontend.stop(why));
        let Some(volume) = volume else {
            self.host.disinherit_unless(|file| file != self.attachment.file());
            return false;
        };
        if why == Stop::Exit {
            return is_kept || volume.is_inherited();
        }
        volume.disinherit();
        if let Err(error) = volume.release() {
            tracing::warn!(path = self.attachment.path, %error, "release_failed");
        }
        false
    }

    /// Begins to grow the disk, unless it can't now. The master repeats the request.
    pub fn resize(self: &Arc<Disk>, VolumeResize { size_bytes, id, .. }: VolumeResize) {
        let mut state = lock(&self.state);
        // Until the predecessor's guest is back, taking the lease would fence it.
        let is_awaited = state.volume.as_ref().is_none_or(Volume::is_inherited);
        let is_new = match state.resize {
            Resize::None => true,
            Resize::Running => false,
            Resize::Ended(last, _) => last != id,
        };
        let Some(frontend) = state.frontend.clone().filter(|_| is_new && !is_awaited && !state.is_closed)
        else {
            return;
        };
        let disk = self.clone();
        let begun = spawn("resize", move || {
            let grown = frontend.grow(size_bytes);
            tracing::info!(
                path = disk.attachment.path,
                size_bytes,
                refusal = grown.as_ref().err().map(Error::to_string),
                "resize"
            );
            disk.change(|state| state.resize = Resize::Ended(id, grown));
        });
        state.resize = begun.map_or_else(|why| Resize::Ended(id, Err(why)), |()| Resize::Running);
    }

    pub fn refused_resize(&self) -> Option<(u64, String)> {
        match &lock(&self.state).resize {
            Resize::Ended(id, Err(why)) => Some((*id, why.to_string())),
            _ => None,
        }
    }
}

pub(crate) fn writable_files(disks: &[Arc<Disk>]) -> Vec<FileId> {
    let writers = disks.iter().filter(|disk| !disk.attachment.options.read_only);
    writers.map(|disk| disk.attachment.file()).collect()
}
