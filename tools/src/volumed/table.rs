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

    /// The file at a path, and whether it lies in a snapshot. The client itself would wait without end.
    fn resolve(&self, path: &str) -> Outcome<(FileId, bool)> {
        let (began, (tell, hear)) = (Instant::now(), sync_channel(1));
        while self.host.cluster().is_none() && began.elapsed() < CLUSTER_WITHIN {
            std::thread::sleep(Duration::from_millis(10));
        }
        let (cluster, name) = (self.host.cluster().cloned(), path.to_string());
        let look = move |cluster: Cluster| -> client::Result<_> {
            Ok((Volume::standby(&cluster, &name, true)?.file(), cluster.is_in_snapshot(&name)?))
        };
        spawn("resolve", move || _ = cluster.map(|cluster| tell.send(look(cluster))))?;
        match hear.recv_timeout(CLUSTER_WITHIN.saturating_sub(began.elapsed())) {
            Ok(found) => found.map_err(|why| format!("{path}: {why}")),
            Err(_) => Err(format!("{path}: the daemon does not reach its cluster: see 'pstorage health'")),
        }
    }

    fn save(&self, disks: Vec<Arc<Disk>>) -> Outcome {
        self.store.save(disks.iter().map(|disk| disk.attachment.clone()).collect())?;
        *lock(&self.disks) = disks;
        Ok(())
    }

    pub fn attach(&self, path: &str, mut options: Options) -> Outcome<Attached> {
        let (file, is_in_snapshot) = self.resolve(path)?;
        options.read_only |= is_in_snapshot;
        let (disk, is_new) = self.add(Attachment { file: file.0, path: path.into(), options })?;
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
        })
    }

    /// Returns the disk, and whether it is new.
    fn add(&self, new: Attachment) -> Outcome<(Arc<Disk>, bool)> {
        let is_ending = lock(&self.changing);
        let mut disks = self.disks();
        if let Some(same) =
            disks.iter().find(|d| d.attachment.file == new.file && d.attachment.options == new.options)
        {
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
