//! The attached disks.
//!
//! Invariants:
//! - a command is answered only when the store shows its result;
//! - two disks that [conflict](Attachment::conflicts_with) never run together, also while one of them drains.

use super::control::Attached;
use super::disk::{Disk, Host, Stop};
use super::report::Events;
use super::store::{Attachment, Options, Store};
use super::{lock, spawn};
use crate::Outcome;
use client::{Cluster, Volume};
use std::path::Path;
use std::sync::mpsc::sync_channel;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use wire::FileId;
use wire::mds_api::MAX_ATTACHMENTS;

/// How long a command waits for the cluster at each step.
const CLUSTER_WITHIN: Duration = Duration::from_secs(30);
/// How long `detach` waits for the requests in flight, and for the release of the lease.
const DRAIN_WITHIN: Duration = Duration::from_secs(10);

pub(super) struct Table {
    cluster_name: String,
    store: Store,
    host: Arc<Host>,
    events: Events,
    disks: Mutex<Vec<Arc<Disk>>>,
    /// Detached, with requests in flight.
    draining: Arc<Mutex<Vec<Arc<Disk>>>>,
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
    ) -> Outcome<Table> {
        let disks: Vec<_> =
            attachments.into_iter().map(|attachment| Disk::new(attachment, host.clone())).collect();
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
            disks,
            draining: Arc::default(),
            changing: Mutex::new(false),
        })
    }

    pub fn cluster_name(&self) -> &str {
        &self.cluster_name
    }

    pub fn disks(&self) -> Vec<Arc<Disk>> {
        lock(&self.disks).clone()
    }

    /// Asks the cluster about a path, with a time limit: the client itself would wait without end.
    fn ask<T: Send + 'static>(
        &self,
        path: &str,
        look: fn(&Cluster, &str) -> client::Result<T>,
    ) -> Outcome<T> {
        let (began, (tell, hear)) = (Instant::now(), sync_channel(1));
        while self.host.cluster().is_none() && began.elapsed() < CLUSTER_WITHIN {
            std::thread::sleep(Duration::from_millis(10));
        }
        let (cluster, name) = (self.host.cluster().cloned(), path.to_string());
        spawn("resolve", move || _ = cluster.map(|cluster| tell.send(look(&cluster, &name))))?;
        match hear.recv_timeout(CLUSTER_WITHIN.saturating_sub(began.elapsed())) {
            Ok(found) => found.map_err(|why| format!("{path}: {why}")),
            Err(_) => Err(format!("{path}: the daemon does not reach its cluster: see 'pstorage health'")),
        }
    }

    /// The file at a path, and whether it lies in a snapshot.
    fn resolve(&self, path: &str) -> Outcome<(FileId, bool)> {
        self.ask(path, |cluster, path| {
            Ok((Volume::standby(cluster, path, true)?.file(), cluster.is_in_snapshot(path)?))
        })
    }

    fn save(&self, disks: Vec<Arc<Disk>>) -> Outcome {
        self.store.save(disks.iter().map(|disk| disk.attachment.clone()).collect())?;
        *lock(&self.disks) = disks;
        Ok(())
    }

    pub fn attach(&self, path: &str, mut options: Options, is_incoming: bool) -> Outcome<Attached> {
        let (file, is_in_snapshot) = self.resolve(path)?;
        options.read_only |= is_in_snapshot;
        // Readers share a disk, so they have nothing to wait for.
        let is_incoming = is_incoming && !options.read_only;
        if is_incoming
            && self.ask(path, |cluster, path| Volume::standby(cluster, path, true)?.generation())?.is_none()
        {
            return Err("--incoming needs feature level 7: run 'pstorage upgrade --finalize'".into());
        }
        let (disk, is_new) =
            self.add(Attachment { file: file.0, path: path.into(), options }, is_incoming)?;
        self.host.quarantine.lift(file);
        let frontend = disk.wait_until_served(CLUSTER_WITHIN).map_err(|why| {
            let undone = if is_new { self.remove(std::slice::from_ref(&disk)) } else { Ok(()) };
            undone.err().unwrap_or_else(|| format!("{path}: {why}"))
        })?;
        if is_new {
            tracing::info!(path, endpoint = %disk.attachment.options.endpoint, "attached");
        }
        self.events.report_now();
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

    /// Returns the disk, and whether it is new.
    fn add(&self, new: Attachment, is_incoming: bool) -> Outcome<(Arc<Disk>, bool)> {
        let is_ending = lock(&self.changing);
        let mut disks = self.disks();
        if let Some(same) =
            disks.iter().find(|d| d.attachment.file == new.file && d.attachment.options == new.options)
        {
            if is_incoming {
                same.incoming.announce();
            }
            return Ok((same.clone(), false));
        }
        if let Some(other) = disks.iter().map(|disk| &disk.attachment).find(|other| new.conflicts_with(other))
        {
            let differs = match other.options.endpoint == new.options.endpoint {
                true if other.file == new.file => ", with other options",
                true if other.path == new.path => ", as the file that had this name",
                _ => "",
            };
            return Err(format!(
                "{} is attached {}{differs}: detach it first",
                other.path, other.options.endpoint
            ));
        }
        if lock(&self.draining).iter().any(|disk| disk.attachment.file == new.file) {
            return Err(format!(
                "{}: requests of its last guest still wait for the cluster: try again later",
                new.path
            ));
        }
        if disks.len() >= MAX_ATTACHMENTS {
            return Err(format!(
                "a daemon has at most {MAX_ATTACHMENTS} disks: start another, and specify --daemon"
            ));
        }
        if *is_ending {
            return Err("the daemon is stopping".into());
        }
        let disk = Disk::new(new, self.host.clone());
        if is_incoming {
            disk.incoming.announce();
        }
        disk.listen()?;
        disks.push(disk.clone());
        self.save(disks).inspect_err(|_| disk.close())?;
        disk.start()?;
        Ok((disk, true))
    }

    /// Removes the attachments of a file, or only the one at `socket`, and returns them.
    pub fn detach(&self, path: &str, socket: Option<&Path>, force: bool) -> Outcome<Vec<Attachment>> {
        let mut disks = self.disks();
        disks.retain(|disk| socket.is_none() || disk.attachment.options.endpoint.socket() == socket);
        // By the stored path first: that works in an outage, and after the file was removed.
        if disks.is_empty() || disks.iter().any(|disk| disk.attachment.path == path) {
            disks.retain(|disk| disk.attachment.path == path);
        } else {
            let (file, _) = self.resolve(path)?;
            disks.retain(|disk| disk.attachment.file() == file);
        }
        let is_used = |disk: &&Arc<Disk>| disk.frontend().is_some_and(|frontend| frontend.has_guest());
        if let Some(used) = disks.iter().filter(|_| !force).find(is_used) {
            let address = used.address();
            return Err(format!(
                "{path} is in use at {}: stop its guest first, or add --force",
                address.display()
            ));
        }
        self.remove(&disks)?;
        self.events.report_now();
        Ok(disks.iter().map(|disk| disk.attachment.clone()).collect())
    }

    fn remove(&self, gone: &[Arc<Disk>]) -> Outcome {
        let (drained, hear) = sync_channel::<()>(0);
        let in_turn = lock(&self.changing);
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
