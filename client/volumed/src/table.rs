//! The attached disks.
//!
//! Invariants:
//! - a command is answered only when the store shows its result;
//! - two disks that [conflict](Attachment::conflicts_with) never run together, also while one of them drains.

use super::control::{Attached, GuestState, GuestStatus};
use super::disk::{Disk, Host, Origin};
use super::frontend::Stop;
use super::records::{Requests, Step};
use super::report::Events;
use super::store::{Attachment, Endpoint, Options, Store};
use super::taken_over::{TakenDisk, TakenOver};
use super::troubles::guest_state;
use super::{lock, spawn};
use crate::error::{Error, Result};
use client::{Cluster, Volume};
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::mpsc::sync_channel;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};
use wire::mds_api::{AttachmentState, MAX_ATTACHMENTS};
use wire::{ClusterId, FileId};

/// How long a command waits for the cluster at each step.
const CLUSTER_WITHIN: Duration = Duration::from_secs(30);
/// After this time without an answer, `detach` goes by the path that a disk was attached with.
const RESOLVE_WITHIN: Duration = Duration::from_secs(5);
/// How long `detach` waits for the requests in flight, and for the release of the lease.
const DRAIN_WITHIN: Duration = Duration::from_secs(10);

/// What an attach says about the disk's next guest.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum NextGuest {
    Any,
    Incoming,
    Restored,
}

pub(super) struct Table {
    cluster_name: String,
    store: Store,
    host: Arc<Host>,
    events: Events,
    records: Requests,
    disks: Mutex<Vec<Arc<Disk>>>,
    /// Detached, with requests in flight.
    draining: Arc<Mutex<Vec<Arc<Disk>>>>,
    taken_over: Arc<TakenOver>,
    /// By the master's last answer.
    is_host_fenced: AtomicBool,
    /// Held while the store and `disks` change. True: the daemon ends.
    changing: Mutex<bool>,
}

impl Table {
    pub fn new(
        cluster_name: &str,
        store: Store,
        attachments: Vec<Attachment>,
        host: Arc<Host>,
        events: Events,
        records: Requests,
    ) -> Result<Table> {
        let taken_over = TakenOver::start(host.clone(), &attachments)?;
        let disks: Vec<_> = attachments
            .into_iter()
            .map(|attachment| Disk::new(attachment, host.clone(), Origin::Stored))
            .collect();
        for disk in &disks {
            let _ = disk.listen(); // Its thread tries again, and logs why it fails.
            disk.start()?;
        }
        let (cluster_name, disks) = (cluster_name.into(), Mutex::new(disks));
        Ok(Table {
            cluster_name,
            store,
            host,
            events,
            records,
            disks,
            draining: Arc::default(),
            taken_over,
            is_host_fenced: AtomicBool::new(false),
            changing: Mutex::new(false),
        })
    }

    pub fn cluster_name(&self) -> &str {
        &self.cluster_name
    }

    pub fn disks(&self) -> Vec<Arc<Disk>> {
        lock(&self.disks).clone()
    }

    pub fn disks_of(&self, files: &BTreeSet<FileId>) -> Vec<Arc<Disk>> {
        lock(&self.disks).iter().filter(|disk| files.contains(&disk.attachment.file())).cloned().collect()
    }

    pub fn is_host_fenced(&self) -> bool {
        self.is_host_fenced.load(Relaxed)
    }

    pub fn note_fence(&self, is_fenced: bool) {
        self.is_host_fenced.store(is_fenced, Relaxed);
    }

    /// Of the disks that were attached under `path` and are at one of the `addresses`. Either means all if it is empty.
    pub fn guest_status(&self, path: &str, addresses: &[PathBuf]) -> Vec<GuestStatus> {
        let is_meant = |its_path: &str, address: &Path| {
            (path.is_empty() || its_path == path)
                && (addresses.is_empty() || addresses.iter().any(|asked| asked == address))
        };
        let describe = |disk: Arc<Disk>| {
            let path = &disk.attachment.path;
            let address = disk.address();
            let link = disk.frontend().and_then(|frontend| frontend.device()).map(|(_, link)| link);
            (is_meant(path, &address) || link.is_some_and(|link| is_meant(path, &link))).then(|| {
                GuestStatus { path: path.clone(), address, state: guest_state(&disk, self.is_host_fenced()) }
            })
        };
        let taken = self.taken_over.find(is_meant).into_iter();
        let taken = taken.map(|(path, address)| GuestStatus { path, address, state: GuestState::TakenOver });
        self.disks().into_iter().filter_map(describe).chain(taken).collect()
    }

    /// Whether its disks are all that the daemon is meant to serve.
    pub fn is_authoritative(&self) -> bool {
        self.store.exists() && !*lock(&self.changing)
    }

    /// The cluster was reached, and no disk is served yet. In another cluster of the same name, the numbers of the stored
    /// files are those of other people's disks.
    pub fn belongs_to(&self, identity: ClusterId) -> Result {
        match self.store.replace_identity(identity) {
            Some(stored) if stored.compare(identity).is_none() => {
                let copy = self.store.set_aside(stored)?;
                tracing::error!(copy = %copy.display(), "other_cluster: the disks of the former cluster of this name are detached");
                self.remove(&self.disks())
            }
            None if self.store.exists() => {
                let _in_turn = lock(&self.changing);
                if let Err(error) = self.save(self.disks()) {
                    tracing::warn!(%error, "cluster_identity_not_stored");
                }
                Ok(())
            }
            _ => Ok(()),
        }
    }

    /// Asks the cluster about a path, with a time limit: the client itself would wait without end.
    fn ask<T: Send + 'static>(
        &self,
        path: &str,
        within: Duration,
        look: impl FnOnce(&Cluster, &str) -> client::Result<T> + Send + 'static,
    ) -> Result<T> {
        let (began, (tell, hear)) = (Instant::now(), sync_channel(1));
        while self.host.cluster().is_none() && began.elapsed() < within {
            std::thread::sleep(Duration::from_millis(10));
        }
        let (cluster, name) = (self.host.cluster().cloned(), path.to_string());
        spawn("resolve", move || _ = cluster.map(|cluster| tell.send(look(&cluster, &name))))?;
        match hear.recv_timeout(within.saturating_sub(began.elapsed())) {
            Ok(found) => found.map_err(|why| Error::from(why).about(path)),
            Err(_) => Err(Error::Unreachable.about(path)),
        }
    }

    /// The file at a path, and whether it lies in a snapshot.
    fn resolve(&self, path: &str) -> Result<(FileId, bool)> {
        self.ask(path, CLUSTER_WITHIN, |cluster, path| {
            Ok((Volume::standby(cluster, path, true)?.file(), cluster.is_in_snapshot(path)?))
        })
    }

    fn save(&self, disks: Vec<Arc<Disk>>) -> Result {
        self.store.save(disks.iter().map(|disk| disk.attachment.clone()).collect())?;
        *lock(&self.disks) = disks;
        Ok(())
    }

    pub fn attach(&self, path: &str, mut options: Options, next: NextGuest, user: &str) -> Result<Attached> {
        let (file, is_in_snapshot) = self.resolve(path)?;
        options.read_only |= is_in_snapshot;
        // Readers share a disk, so they have nothing to wait for.
        let is_incoming = next == NextGuest::Incoming && !options.read_only;
        let attachment = Attachment { file: file.0, path: path.into(), options };
        self.remove_spent_device(&attachment, is_incoming)?;
        let (disk, is_new) =
            self.add(attachment, if is_incoming { Origin::AttachIncoming } else { Origin::Attach }, user)?;
        self.host.quarantine.lift(file);
        let frontend = disk.wait_until_served(CLUSTER_WITHIN).map_err(|why| {
            let undone = if is_new { self.remove(std::slice::from_ref(&disk)) } else { Ok(()) };
            self.tell_master(std::slice::from_ref(&disk));
            undone.err().unwrap_or(why)
        })?;
        if is_new {
            tracing::info!(path, endpoint = %disk.attachment.options.endpoint, "attached");
        } else if is_incoming {
            frontend.announce()?;
        }
        if next == NextGuest::Restored {
            frontend.expect_restored_guest();
        }
        self.tell_master(std::slice::from_ref(&disk));
        let (attachment, size_bytes) =
            (disk.attachment.clone(), disk.volume().map_or(0, |volume| volume.size()));
        Ok(Attached {
            attachment,
            size_bytes,
            address: disk.address(),
            link: frontend.device().map(|(_, link)| link),
            can_grow: frontend.can_grow(),
        })
    }

    /// Waits until the metadata has a command's result, unless the cluster does not answer.
    fn tell_master(&self, changed: &[Arc<Disk>]) {
        // The report goes first, because the master would restore the exports of the previous one.
        self.events.report_now();
        self.records.record_now(changed);
    }

    fn find(&self, like: &Attachment) -> Option<Arc<Disk>> {
        self.disks()
            .into_iter()
            .find(|disk| disk.attachment.file == like.file && disk.attachment.options == like.options)
    }

    /// A block device is one guest. So a guest that migrates back, or follows a fenced one, needs a new device.
    fn remove_spent_device(&self, new: &Attachment, is_incoming: bool) -> Result {
        let Some(disk) = self.find(new).filter(|_| new.options.endpoint == Endpoint::Ublk) else {
            return Ok(());
        };
        let is_fenced = disk.state() == AttachmentState::Fenced;
        match disk.has_guest() {
            false if is_fenced || is_incoming => self.remove(&[disk]),
            true if is_fenced && is_incoming => Err(Error::FencedDevice(disk.address())),
            _ => Ok(()),
        }
    }

    /// Returns the disk, and whether it is new.
    fn add(&self, new: Attachment, origin: Origin, user: &str) -> Result<(Arc<Disk>, bool)> {
        let is_ending = lock(&self.changing);
        let mut disks = self.disks();
        if let Some(same) = self.find(&new) {
            same.request(origin);
            return Ok((same, false));
        }
        if let Some(other) = disks.iter().map(|disk| &disk.attachment).find(|other| new.conflicts_with(other))
        {
            let difference = match other.options.endpoint == new.options.endpoint {
                true if other.file == new.file => ", with other options",
                true if other.path == new.path => ", as the file that had this name",
                _ => "",
            };
            return Err(Error::Conflict {
                path: other.path.clone(),
                endpoint: other.options.endpoint.clone(),
                difference,
            });
        }
        if lock(&self.draining).iter().any(|disk| disk.attachment.file == new.file) {
            return Err(Error::Draining.about(&new.path));
        }
        if disks.len() >= MAX_ATTACHMENTS {
            return Err(Error::TooManyDisks);
        }
        if *is_ending {
            return Err(Error::Stopping);
        }
        self.taken_over.remove(|taken| taken.socket() == new.options.endpoint.socket());
        let disk = Disk::new(new, self.host.clone(), origin);
        disk.listen()?;
        self.records.note_user(&disk, Step::Attach, user);
        disks.push(disk.clone());
        self.save(disks).inspect_err(|_| disk.close())?;
        disk.start()?;
        Ok((disk, true))
    }

    /// Removes the attachments of a file, or only the one at `socket`, and returns them.
    pub fn detach(
        &self,
        path: &str,
        socket: Option<&Path>,
        force: bool,
        user: &str,
    ) -> Result<Vec<Attachment>> {
        let is_meant = |attachment: &Attachment| {
            attachment.path == path && (socket.is_none() || attachment.options.endpoint.socket() == socket)
        };
        let taken = self.taken_over.remove(|taken| is_meant(&taken.attachment));
        if !taken.is_empty() && !self.disks().iter().any(|disk| is_meant(&disk.attachment)) {
            return Ok(taken);
        }
        let disks = self.meant_by(path, socket)?;
        if let Some(used) = disks.iter().find(|disk| !force && disk.has_guest()) {
            return Err(Error::InUse { path: path.into(), address: used.address() });
        }
        if disks.is_empty() {
            return Ok(taken);
        }
        disks.iter().for_each(|disk| self.records.note_user(disk, Step::Detach, user));
        self.remove(&disks)?;
        self.tell_master(&disks);
        Ok(disks.iter().map(|disk| disk.attachment.clone()).chain(taken).collect())
    }

    /// The attachments of the file that has this path now. The path that one was attached with counts in an outage, if no
    /// file has it, and if its own file was removed.
    fn meant_by(&self, path: &str, socket: Option<&Path>) -> Result<Vec<Arc<Disk>>> {
        let mut disks = self.disks();
        disks.retain(|disk| socket.is_none_or(|socket| disk.address() == socket));
        let named: Vec<_> = disks.iter().filter(|disk| disk.attachment.path == path).cloned().collect();
        if disks.is_empty() || socket.is_some() && !named.is_empty() {
            return Ok(named);
        }
        let within = if named.is_empty() { CLUSTER_WITHIN } else { RESOLVE_WITHIN };
        let file =
            match self.ask(path, within, |cluster, path| Ok(Volume::standby(cluster, path, true)?.file())) {
                Err(_) if !named.is_empty() => return Ok(named),
                file => file?,
            };
        disks.retain(|disk| disk.attachment.file() == file);
        if !disks.is_empty() {
            return Ok(disks);
        }
        for disk in &named {
            let file = disk.attachment.file();
            if self.ask(path, within, move |cluster, _| cluster.attr(file)).is_ok_and(|attr| attr.links > 0) {
                return Err(Error::Renamed { path: path.into(), address: disk.address() });
            }
        }
        Ok(named)
    }

    /// Detaches disks that other hosts have taken over, each with that host if it is known. Their sockets stay.
    pub fn give_up(&self, mut gone: Vec<(Arc<Disk>, Option<String>)>) -> Result {
        let in_turn = lock(&self.changing);
        let disks = self.disks();
        // A command may have come since the records were read.
        gone.retain(|(disk, _)| !disk.is_requested() && disks.iter().any(|other| Arc::ptr_eq(other, disk)));
        if gone.is_empty() || *in_turn {
            return Ok(());
        }
        let mut taken = Vec::new();
        for (disk, by) in &gone {
            let disk = TakenDisk { attachment: disk.attachment.clone(), by: by.clone() };
            tracing::warn!(path = disk.attachment.path, by = disk.successor(), "disk_taken_over");
            // Another daemon of this host needs the socket's path.
            if by.as_ref() != Some(&self.host.name) {
                taken.push(disk);
            }
        }
        self.taken_over.add(taken);
        self.remove_in_turn(&gone.into_iter().map(|(disk, _)| disk).collect::<Vec<_>>(), in_turn)
    }

    pub fn remove(&self, gone: &[Arc<Disk>]) -> Result {
        self.remove_in_turn(gone, lock(&self.changing))
    }

    fn remove_in_turn(&self, gone: &[Arc<Disk>], in_turn: MutexGuard<'_, bool>) -> Result {
        let (drained, hear) = sync_channel::<()>(0);
        let (gone, left): (Vec<_>, _) =
            self.disks().into_iter().partition(|disk| gone.iter().any(|gone| Arc::ptr_eq(gone, disk)));
        self.save(left)?;
        for disk in gone {
            tracing::info!(path = disk.attachment.path, endpoint = %disk.attachment.options.endpoint, "detached");
            disk.close();
            lock(&self.draining).push(disk.clone());
            let (draining, drained) = (self.draining.clone(), drained.clone());
            spawn("drain", move || {
                disk.stop(Stop::Detach);
                lock(&draining).retain(|other| !Arc::ptr_eq(other, &disk));
                drop(drained);
            })?;
        }
        self.taken_over.listen();
        drop((in_turn, drained));
        let _ = hear.recv_timeout(DRAIN_WITHIN); // In an outage the disks drain later.
        Ok(())
    }

    /// Stops all disks, and leaves them in the store. Returns whether the session keeps any for its guest.
    pub fn stop(&self) -> bool {
        *lock(&self.changing) = true;
        let disks = self.disks();
        // Before the guests are disconnected, so that they reconnect only to the next daemon.
        disks.iter().for_each(|disk| disk.close());
        std::thread::scope(|threads| {
            let stopping: Vec<_> = disks.iter().map(|disk| threads.spawn(|| disk.stop(Stop::Exit))).collect();
            let kept = stopping.into_iter().map(|thread| thread.join().expect("a panic ends the process"));
            kept.filter(|is_kept| *is_kept).count() > 0
        })
    }
}
