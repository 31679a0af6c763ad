//! One attachment. Its thread binds the socket, waits for the cluster, starts the front end, and then accepts connections.
//! A step that fails is tried again, because the attachment is stored.

use super::incoming::Incoming;
use super::process::Kept;
use super::quarantine::Quarantine;
use super::store::{Attachment, Endpoint};
use super::{lock, nbd, spawn, ublk};
use crate::Outcome;
use client::{Cluster, Volume};
use nix::sys::socket::{Shutdown, shutdown};
use shards::faults::working_for;
use shards::text::at;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Condvar, Mutex, OnceLock};
use std::time::Duration;
use wire::mds_api::VolumeResize;

const RETRY_AFTER: Duration = Duration::from_secs(1);
/// Keeps one disk from using up the threads and descriptors of the daemon.
const MAX_CONNECTIONS: usize = 512;

/// What all disks share.
pub(super) struct Host {
    pub dir: PathBuf,
    pub kept: Kept,
    pub quarantine: Quarantine,
    lanes: usize,
    next_lane: AtomicUsize,
    cluster: OnceLock<Cluster>,
    /// The predecessor's leases that no disk has taken yet.
    leases: Mutex<Vec<client::File>>,
}

impl Host {
    pub fn new(dir: PathBuf, kept: Kept, quarantine: Quarantine, lanes: usize) -> Host {
        Host {
            dir,
            kept,
            quarantine,
            lanes,
            next_lane: AtomicUsize::new(0),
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

    pub fn disinherit(&self) {
        lock(&self.leases).clear();
    }

    fn volume(&self, attachment: &Attachment) -> Volume {
        let volume =
            Volume::standby_by_id(self.cluster.wait(), attachment.file(), attachment.options.read_only);
        let lease = lock(&self.leases).extract_if(.., |lease| lease.handle().file == volume.file()).next();
        lease.into_iter().for_each(|lease| volume.inherit(lease));
        volume
    }
}

/// The lanes of one disk. Most guests use one queue at a time, so the disks begin with different lanes.
#[derive(Clone, Copy)]
pub(super) struct Lanes {
    pub count: usize,
    pub first: usize,
}

/// Why a front end stops.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Stop {
    Detach,
    /// The daemon ends, and guests wait for the next one.
    Exit,
}

pub(super) trait Frontend: Send + Sync {
    /// Returns when the connection has ended.
    fn serve(&self, _connection: UnixStream) -> Outcome {
        Ok(())
    }
    fn has_guest(&self) -> bool;
    fn can_grow(&self) -> bool {
        true
    }
    fn grow(&self, size_bytes: u64) -> Outcome;
    /// Returns when no request is in flight. True: the disk is reserved for a guest that will reconnect.
    fn stop(&self, why: Stop) -> bool;
    /// The block device, and the link to it.
    fn device(&self) -> Option<(PathBuf, PathBuf)> {
        None
    }
}

impl Frontend for vhost::Server {
    fn serve(&self, connection: UnixStream) -> Outcome {
        vhost::Server::serve(self, connection)
    }

    fn has_guest(&self) -> bool {
        self.has_frontend()
    }

    fn grow(&self, size_bytes: u64) -> Outcome {
        vhost::Server::grow(self, size_bytes)
    }

    fn stop(&self, _: Stop) -> bool {
        self.shut_down()
    }
}

pub(super) struct Disk {
    pub attachment: Attachment,
    pub incoming: Incoming,
    host: Arc<Host>,
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Default)]
struct State {
    listener: Option<Arc<UnixListener>>,
    volume: Option<Volume>,
    frontend: Option<Arc<dyn Frontend>>,
    /// Why the last attempt to start has failed.
    failure: Option<String>,
    /// The thread is making a front end, which may take a lease.
    is_starting: bool,
    is_closed: bool,
    resize: Resize,
}

#[derive(Clone, Default)]
enum Resize {
    #[default]
    None,
    Running,
    Ended(u64, Outcome),
}

impl Disk {
    pub fn new(attachment: Attachment, host: Arc<Host>) -> Arc<Disk> {
        let (incoming, state, changed) = Default::default();
        Arc::new(Disk { attachment, incoming, host, state, changed })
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
    pub fn listen(&self) -> Outcome {
        let mut state = lock(&self.state);
        let Some(socket) = self.attachment.options.endpoint.socket() else { return Ok(()) };
        if state.listener.is_none() && !state.is_closed {
            let inherited = self.host.kept.take(socket).filter(|_| socket.exists());
            let inherited = inherited.map(|file| UnixListener::from(OwnedFd::from(file)));
            state.listener = Some(Arc::new(inherited.map_or_else(|| self.bind(socket), Ok)?));
        }
        Ok(())
    }

    fn bind(&self, socket: &Path) -> Outcome<UnixListener> {
        // A reboot empties /run.
        socket.parent().map_or(Ok(()), crate::create_public_dir)?;
        shards::host::remove_stale_socket(socket)?;
        let listener = UnixListener::bind(socket).map_err(|why| match why.kind() {
            std::io::ErrorKind::AddrInUse => format!("{} exists, and is not a socket", socket.display()),
            _ => at(socket)(why),
        })?;
        if let Err(why) = std::os::unix::fs::lchown(socket, self.attachment.options.owner, None) {
            let _ = std::fs::remove_file(socket); // Otherwise it stays as a stale socket.
            return Err(at(socket)(why));
        }
        self.host.kept.keep(socket, &listener);
        Ok(listener)
    }

    pub fn start(self: &Arc<Disk>) -> Outcome {
        let disk = self.clone();
        spawn("disk", move || {
            let file = disk.attachment.file();
            let _subject = working_for(file.0);
            disk.host.quarantine.wait(file, &disk.attachment.path, || lock(&disk.state).is_closed);
            while !lock(&disk.state).is_closed {
                match disk.listen().and_then(|()| disk.start_frontend()) {
                    Ok(()) => return disk.accept(),
                    Err(why) => disk.failed(why),
                }
            }
        })
    }

    fn failed(&self, why: String) {
        if self.change(|state| state.failure.replace(why.clone())).as_ref() != Some(&why) {
            tracing::warn!(path = self.attachment.path, why, "disk_not_served: trying again");
        }
        std::thread::sleep(RETRY_AFTER);
    }

    fn start_frontend(&self) -> Outcome {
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

    fn make_frontend(&self, volume: Volume) -> Outcome<Arc<dyn Frontend>> {
        volume.refresh_size().map_err(|why| why.to_string())?;
        let (Attachment { path, options, .. }, count) = (&self.attachment, self.host.lanes);
        let lanes = Lanes { count, first: self.host.next_lane.fetch_add(1, Ordering::Relaxed) % count };
        Ok(match &options.endpoint {
            Endpoint::VhostUser(_) => {
                let server = vhost::Server::new(volume, options.queues).map_err(|why| why.to_string())?;
                Arc::new(server.on_lanes(lanes.count, lanes.first))
            }
            Endpoint::Nbd(socket) => {
                Arc::new(nbd::Server::new(volume, path, socket, lanes, self.incoming.clone()))
            }
            Endpoint::Ublk => Arc::new(ublk::Server::start(
                volume,
                options,
                &self.host.dir,
                lanes,
                self.incoming.is_announced(),
            )?),
        })
    }

    fn accept(&self) {
        let Some((listener, frontend)) =
            self.change(|state| state.listener.clone().zip(state.frontend.clone()))
        else {
            return;
        };
        let file = self.attachment.file();
        while !lock(&self.state).is_closed {
            // Each connection's thread holds the front end. Further clients wait in the socket's backlog.
            if Arc::strong_count(&frontend) > MAX_CONNECTIONS {
                std::thread::sleep(Duration::from_millis(100));
                continue;
            }
            let (frontend, path) = (frontend.clone(), self.attachment.path.clone());
            let served = listener.accept().map_err(|why| why.to_string()).and_then(|(connection, _)| {
                spawn("connection", move || {
                    let _subject = working_for(file.0);
                    if let Err(why) = frontend.serve(connection) {
                        tracing::warn!(path, why, "connection_ended");
                    }
                })
            });
            if served.is_err() {
                // Perhaps too many open files. Some may be closed later.
                std::thread::sleep(Duration::from_millis(100));
            }
        }
    }

    /// Waits until the disk is served, or an attempt has failed.
    pub fn wait_until_served(&self, within: Duration) -> Outcome<Arc<dyn Frontend>> {
        let waits =
            |state: &mut State| state.frontend.is_none() && state.failure.is_none() && !state.is_closed;
        let waited = self.changed.wait_timeout_while(lock(&self.state), within, waits);
        let (state, _) = waited.expect("a panic ends the process");
        let why =
            || state.failure.clone().unwrap_or("the cluster does not answer: see 'pstorage health'".into());
        state.frontend.clone().ok_or_else(why)
    }

    /// Takes no more connections, and removes the socket. It does not wait.
    pub fn close(&self) {
        let listener = self.change(|state| {
            state.is_closed = true;
            state.listener.take()
        });
        if let Some((listener, socket)) = listener.zip(self.attachment.options.endpoint.socket()) {
            let _ = std::fs::remove_file(socket); // Somebody may have removed it.
            let _ = shutdown(listener.as_raw_fd(), Shutdown::Both); // This ends the thread's `accept`.
            self.host.kept.forget(socket);
        }
    }

    /// After [`Disk::close`]: waits for the requests in flight. True: the session keeps the disk for its guest.
    pub fn stop(&self, why: Stop) -> bool {
        let is_busy = |state: &mut State| state.is_starting || matches!(state.resize, Resize::Running);
        let state = self.changed.wait_while(lock(&self.state), is_busy).expect("a panic ends the process");
        let (volume, frontend) = (state.volume.clone(), state.frontend.clone());
        drop(state);
        if frontend.is_none() && why == Stop::Detach && self.attachment.options.endpoint == Endpoint::Ublk {
            ublk::remove_orphan(&self.host.dir, self.attachment.file());
        }
        let is_kept = frontend.is_some_and(|frontend| frontend.stop(why));
        let Some(volume) = volume else { return false };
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
            tracing::info!(path = disk.attachment.path, size_bytes, refusal = grown.as_ref().err(), "resize");
            disk.change(|state| state.resize = Resize::Ended(id, grown));
        });
        state.resize = begun.map_or_else(|why| Resize::Ended(id, Err(why)), |()| Resize::Running);
    }

    pub fn refused_resize(&self) -> Option<(u64, String)> {
        match &lock(&self.state).resize {
            Resize::Ended(id, Err(why)) => Some((*id, why.clone())),
            _ => None,
        }
    }
}

/// Grows a volume that holds its lease.
pub(super) fn grow_held(volume: &Volume, size_bytes: u64) -> Outcome {
    match volume.size() {
        size if size_bytes < size => {
            Err(format!("the disk has {size} bytes, and can only grow while it is attached"))
        }
        _ => volume.resize(size_bytes).map_err(|why| why.to_string()),
    }
}
