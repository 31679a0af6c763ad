//! Records in the cluster. Each target has a directory with its record, its LUNs' files and their reservations;
//! accounts have one directory.
//!
//! ```text
//! /iscsi/IQN/lun0            blocks
//! /iscsi/IQN/lun0@NAME       a snapshot of it
//! /iscsi/IQN/reservations0   persistent reservations of LUN 0 (crate::reservation_file)
//! ```
//! Records are JSON in extended attributes of these directories, which root can see in a mount: a change replaces one as
//! a whole, and needs no space on chunk servers, so that targets can be served and deleted when a cluster is full.
//!
//! ```text
//! /iscsi/IQN       trusted.iscsi.target   the target
//!                  trusted.iscsi.owner    the gateway that serves it; written by whoever has taken the LUNs' files
//!                  trusted.iscsi.waiting  initiators that had not logged out when it stopped (crate::waiting)
//! /iscsi/accounts  trusted.iscsi.USER     an account
//! ```
//! Whoever changes a target holds the write lease of the file `lock` in its directory, so that several hosts do it one
//! after the other.

use crate::record::{AccountRecord, Lun, Owner, Target, check_iqn};
use crate::{Error, Result, legacy};
use client::{Cluster, File, Volume};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::time::{Duration, Instant};
use wire::license::size_text;
use wire::mds_api::{Export, FileKind, SnapshotInfo};
use wire::{ClientId, FileId, Status, ask};

/// How the names of attributes with records begin.
pub const RECORD: &str = "trusted.iscsi.";
const ACCOUNTS: &str = "accounts";
/// The name of a gateway among the clients of the cluster.
pub const GATEWAY: &str = "pstorage-iscsid";
/// The program in the export of a target that a gateway can't start. No session has this name, so it is never served.
const FAILED_GATEWAY: &str = "pstorage-iscsid:failed";

/// What the gateway of one host does with a target.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ExportState {
    Stopped,
    Started,
    /// The target is marked as started, but the gateway can't offer it.
    Failed,
}
/// How long to wait for a record that somebody else is changing.
const LOCK_TIME: Duration = Duration::from_secs(15);

/// How long a snapshot waits for the writer of the file to pause.
const SETTLE_TIME: Duration = Duration::from_secs(15);
const ASK_AGAIN: Duration = Duration::from_millis(50);

/// A snapshot of a LUN.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct Snapshot {
    pub lun: u16,
    pub name: String,
    pub size_bytes: u64,
    /// Seconds since 1970.
    pub made_at: i64,
}

/// Access to the records of a cluster. Cheap to clone.
#[derive(Clone)]
pub struct Store {
    cluster: Cluster,
    root: String,
}

/// A locked record: only we may change it.
pub struct Locked {
    store: Store,
    pub target: Target,
    /// The hosts on which it was started when it was locked.
    started: Vec<String>,
    lock: File,
}

impl Locked {
    /// Stores the record and keeps the lock.
    pub fn write(&self) -> Result {
        // First, so that an interrupted command leaves no export that the record does not explain.
        for host in self.started.iter().filter(|host| self.target.way(host).is_none_or(|way| !way.started)) {
            self.store.set_export(&self.target, host, ExportState::Stopped)?;
        }
        self.store.write(&self.target.iqn, "target", &self.target)
    }

    /// Stores the record and releases the lock.
    pub fn save(self) -> Result<Target> {
        self.write()?;
        self.lock.close().map_err(Error::cluster(&self.store.path(&self.target.iqn, "lock")))?;
        Ok(self.target)
    }
}

/// Grows a LUN's file. Never shrinks it: another command may have been faster.
pub fn grow(volume: &Volume, path: &str, size_bytes: u64) -> Result {
    let now_bytes = volume.refresh_size().map_err(Error::cluster(path))?;
    if size_bytes < now_bytes {
        let now = size_text(now_bytes);
        return Error::refused(format!("{path} has already grown to {now}: it can only grow"));
    }
    volume.resize(size_bytes).map_err(Error::cluster(path))
}

/// Repeats a request about a file while its holder has yet to pause, or to give it back.
pub(crate) fn while_busy(path: &str, request: impl Fn() -> client::Result<()>) -> Result {
    let began = Instant::now();
    loop {
        match request().map_err(Error::cluster(path)) {
            Err(error) if error.is_busy() && began.elapsed() < SETTLE_TIME => std::thread::sleep(ASK_AGAIN),
            other => return other,
        }
    }
}

impl Store {
    pub fn new(cluster: &Cluster, root: &str) -> Store {
        Store { cluster: cluster.clone(), root: root.trim_matches('/').to_string() }
    }

    pub fn cluster(&self) -> &Cluster {
        &self.cluster
    }

    pub(crate) fn path(&self, directory: &str, name: &str) -> String {
        format!("/{}/{directory}/{name}", self.root)
    }

    pub(crate) fn directory(&self, name: &str) -> String {
        format!("/{}/{name}", self.root)
    }

    pub fn lun_path(&self, iqn: &str, lun: u16) -> String {
        self.path(iqn, &format!("lun{lun}"))
    }

    pub fn reservations_path(&self, iqn: &str, lun: u16) -> String {
        self.path(iqn, &format!("reservations{lun}"))
    }

    fn make_directories(&self, directory: &str) -> Result {
        let mut path = String::new();
        for part in self.root.split('/').chain([directory]).filter(|part| !part.is_empty()) {
            path = format!("{path}/{part}");
            match self.cluster.mkdir(&path, 0o700) {
                Err(error) if error.status() != Some(wire::Status::Exists) => {
                    return Err(Error::Cluster { path, source: error });
                }
                _ => {}
            }
        }
        Ok(())
    }

    /// Sends a request about a record in one of our directories.
    fn ask<R: ask::Request>(
        &self,
        directory: &str,
        record: &str,
        request: impl FnOnce(FileId, String) -> R,
    ) -> Result<R::Reply> {
        let found = self.cluster.stat(&self.directory(directory));
        let reply = found.and_then(|at| self.cluster.mds(request(at.file, format!("{RECORD}{record}"))));
        reply.map_err(Error::cluster(&self.path(directory, record)))
    }

    pub(crate) fn read<T: DeserializeOwned>(&self, directory: &str, record: &str) -> Result<T> {
        let value = self.ask(directory, record, |file, name| ask::GetXattr { file, name })?;
        serde_json::from_slice(&value)
            .map_err(|source| Error::Record { path: self.path(directory, record), source })
    }

    pub(crate) fn write(&self, directory: &str, record: &str, value: &impl Serialize) -> Result {
        let value = serde_json::to_vec(value)
            .map_err(|source| Error::Record { path: self.path(directory, record), source })?;
        let (client, create_only, replace_only) = (ClientId::default(), false, false);
        let set = |file, name| ask::SetXattr { client, file, name, value, create_only, replace_only };
        self.ask(directory, record, set)
    }

    pub(crate) fn remove(&self, directory: &str, record: &str) -> Result {
        let client = ClientId::default();
        self.ask(directory, record, |file, name| ask::RemoveXattr { client, file, name })
    }

    /// Removes a file with its snapshots, if it is there.
    pub(crate) fn unlink(&self, path: &str) -> Result {
        for snapshot in self.snapshots_of(path)? {
            self.cluster.snapshot_delete(path, &snapshot.name).map_err(Error::cluster(path))?;
        }
        match self.cluster.unlink(path).map_err(Error::cluster(path)) {
            Err(error) if !error.is_missing() => Err(error),
            _ => Ok(()),
        }
    }

    pub(crate) fn names(&self, directory: &str) -> Result<Vec<(String, FileKind)>> {
        let entries = match self.cluster.list(directory).map_err(Error::cluster(directory)) {
            Err(error) if error.is_missing() => Vec::new(),
            entries => entries?,
        };
        Ok(entries.into_iter().map(|e| (e.name, e.attr.kind)).collect())
    }

    // Targets.

    pub fn iqns(&self) -> Result<Vec<String>> {
        let names = self.names(&format!("/{}", self.root))?;
        let of_targets = names.into_iter().filter(|(_, kind)| *kind == FileKind::Directory);
        Ok(of_targets.map(|(name, _)| name).filter(|name| check_iqn(name).is_ok()).collect())
    }

    pub fn targets(&self) -> Result<Vec<Target>> {
        let mut all = Vec::new();
        for iqn in self.iqns()? {
            match self.target(&iqn) {
                Ok(target) => all.push(target),
                // It is just being made, or deleted.
                Err(Error::Refused(_)) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(all)
    }

    pub fn target(&self, iqn: &str) -> Result<Target> {
        check_iqn(iqn)?;
        self.read(iqn, "target").map(legacy::with_admission).map_err(|error| match error.is_missing() {
            true => {
                Error::Refused(format!("there is no target {iqn}: 'pstorage-iscsi list' lists the targets"))
            }
            false => error,
        })
    }

    /// Version of a target's record and all accounts: when their directories were last changed. Other changes there,
    /// such as a new snapshot, only have the records read once more.
    pub fn version(&self, iqn: &str) -> Result<[i64; 2]> {
        let changed = |directory: &str| {
            let path = self.directory(directory);
            self.cluster.stat(&path).map(|attr| attr.ctime_ns).map_err(Error::cluster(&path))
        };
        let accounts = match changed(ACCOUNTS) {
            Err(error) if error.is_missing() => 0,
            accounts => accounts?,
        };
        Ok([changed(iqn)?, accounts])
    }

    /// Locks a record to change it.
    pub fn lock(&self, iqn: &str) -> Result<Locked> {
        // Otherwise a lock would be made for a target that does not exist.
        self.target(iqn)?;
        let path = self.path(iqn, "lock");
        let began = Instant::now();
        let lock = loop {
            match self.cluster.create(&path, 0o600, false).map_err(Error::cluster(&path)) {
                Err(error) if error.is_busy() && began.elapsed() < LOCK_TIME => {}
                other => break other?,
            }
        };
        // Whoever had the lock before may have changed the record.
        let target = self.target(iqn)?;
        let started = target.ways.iter().filter(|way| way.started).map(|way| way.host.clone()).collect();
        Ok(Locked { store: self.clone(), target, started, lock })
    }

    pub fn create(&self, target: &Target) -> Result {
        let iqn = &target.iqn;
        check_iqn(iqn)?;
        self.make_directories(iqn)?;
        match self.target(iqn) {
            Ok(_) => Error::refused(format!(
                "target {iqn} already exists: 'pstorage-iscsi list' lists the targets"
            )),
            Err(Error::Refused(_)) => self.write(iqn, "target", target),
            Err(error) => Err(error),
        }
    }

    /// Deletes a target with all data of its LUNs.
    pub fn delete(&self, iqn: &str) -> Result {
        let directory = self.directory(iqn);
        for (name, _) in self.names(&directory)?.iter().filter(|(name, _)| name != "lock") {
            self.unlink(&self.path(iqn, name))?;
        }
        // The record goes last, so that an interrupted deletion can be repeated; only its lock goes after it.
        self.remove(iqn, "target")?;
        self.unlink(&self.path(iqn, "lock"))?;
        self.cluster.rmdir(&directory).map_err(Error::cluster(&directory))
    }

    /// Makes a LUN's file. It is thin: it takes no space until it is written.
    pub fn create_lun(&self, iqn: &str, lun: u16, size_bytes: u64) -> Result {
        let path = self.lun_path(iqn, lun);
        let file = self.cluster.create(&path, 0o600, true).map_err(Error::cluster(&path))?;
        let declared = self.cluster.mds(ask::declare_volume(file.handle().file));
        let sized = declared.and_then(|()| file.truncate(size_bytes));
        sized.and(file.close()).map_err(|error| {
            let _ = self.cluster.unlink(&path); // Of no use without its size.
            Error::cluster(&path)(error)
        })
    }

    pub fn delete_lun(&self, iqn: &str, lun: u16) -> Result {
        for snapshot in self.snapshots(iqn)?.iter().filter(|snapshot| snapshot.lun == lun) {
            self.delete_snapshot(iqn, lun, &snapshot.name)?;
        }
        self.unlink(&self.lun_path(iqn, lun))?;
        self.unlink(&self.reservations_path(iqn, lun))
    }

    pub fn lun_size_bytes(&self, iqn: &str, lun: u16) -> Result<u64> {
        let path = self.lun_path(iqn, lun);
        Ok(self.cluster.stat(&path).map_err(Error::cluster(&path))?.size_bytes)
    }

    /// Grows a LUN that nobody serves.
    pub fn grow_lun(&self, iqn: &str, lun: u16, size_bytes: u64) -> Result {
        let path = self.lun_path(iqn, lun);
        let volume = Volume::open(&self.cluster, &path, false).map_err(Error::cluster(&path))?;
        grow(&volume, &path, size_bytes)?;
        volume.close().map_err(Error::cluster(&path))
    }

    // Snapshots.

    /// The cluster's snapshots of a file.
    pub(crate) fn snapshots_of(&self, path: &str) -> Result<Vec<SnapshotInfo>> {
        match self.cluster.snapshots(path) {
            Err(error) if error.status() == Some(Status::NotFound) => Ok(Vec::new()),
            all => all.map_err(Error::cluster(path)),
        }
    }

    pub fn snapshots(&self, iqn: &str) -> Result<Vec<Snapshot>> {
        let directory = self.directory(iqn);
        let entries = self.cluster.list(&directory).map_err(Error::cluster(&directory))?;
        let mut all: Vec<Snapshot> = entries.iter().filter_map(legacy::clone_as_snapshot).collect();
        for lun in entries.iter().filter_map(|entry| entry.name.strip_prefix("lun")?.parse().ok()) {
            all.extend(self.snapshots_of(&self.lun_path(iqn, lun))?.into_iter().map(|snapshot| Snapshot {
                lun,
                name: snapshot.name,
                size_bytes: snapshot.size_bytes,
                made_at: (snapshot.created_ms / 1000) as i64,
            }));
        }
        all.sort_by(|a, b| (a.lun, a.made_at, &a.name).cmp(&(b.lun, b.made_at, &b.name)));
        Ok(all)
    }

    /// Makes a snapshot of a LUN. If the LUN is served, its gateway pauses for a moment.
    pub fn create_snapshot(&self, iqn: &str, lun: u16, name: &str) -> Result {
        let path = self.lun_path(iqn, lun);
        while_busy(&path, || self.cluster.snapshot_create(&path, name).map(drop))
    }

    /// Restores a LUN that nobody serves from a snapshot, which stays.
    pub fn restore_snapshot(&self, iqn: &str, lun: u16, name: &str) -> Result {
        let path = self.lun_path(iqn, lun);
        match legacy::find_clone(self, iqn, lun, name)? {
            Some(clone) => legacy::restore_clone(self, iqn, lun, &clone),
            None => while_busy(&path, || self.cluster.snapshot_rollback(&path, name)),
        }
    }

    pub fn delete_snapshot(&self, iqn: &str, lun: u16, name: &str) -> Result {
        let path = self.lun_path(iqn, lun);
        match legacy::find_clone(self, iqn, lun, name)? {
            Some(clone) => self.unlink(&clone),
            None => self.cluster.snapshot_delete(&path, name).map_err(Error::cluster(&path)),
        }
    }

    /// Revokes the leases of the LUNs' files. By the time others can write, the previous holder can't any more.
    pub fn revoke(&self, target: &Target) -> Result {
        let iqn = &target.iqn;
        let files = |lun: &Lun| [self.lun_path(iqn, lun.lun), self.reservations_path(iqn, lun.lun)];
        for path in target.luns.iter().flat_map(files) {
            let revoke = || {
                let file = self.cluster.stat(&path)?.file;
                self.cluster.mds(ask::Revoke { file })
            };
            match revoke().map_err(Error::cluster(&path)) {
                Ok(_) => {}
                Err(error) if error.is_missing() => {} // No reservations yet: it was never served.
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Asks about the file of the first LUN, which stands for the target. `None` if it has none.
    fn ask_about_exports<R: ask::Request>(
        &self,
        target: &Target,
        request: impl FnOnce(FileId) -> R,
    ) -> Result<Option<R::Reply>> {
        let Some(lun) = target.luns.first() else { return Ok(None) };
        let path = self.lun_path(&target.iqn, lun.lun);
        match self.cluster.stat(&path).and_then(|attr| self.cluster.mds(request(attr.file))) {
            Err(error) if error.status() == Some(Status::NotFound) => Ok(None),
            reply => reply.map(Some).map_err(Error::cluster(&path)),
        }
    }

    /// Tells the cluster whether the gateway of a host must serve a target, so that `health` misses it.
    pub fn set_export(&self, target: &Target, host: &str, state: ExportState) -> Result {
        let set = |program: &str, is_started| {
            let export = Export { host: host.into(), program: program.into(), has_failover: true };
            self.ask_about_exports(target, |file| ask::SetExport { file, export, is_started }).map(drop)
        };
        // The new export is set first, so that a started target has one at all times.
        let [new, old] =
            if state == ExportState::Failed { [FAILED_GATEWAY, GATEWAY] } else { [GATEWAY, FAILED_GATEWAY] };
        set(new, state != ExportState::Stopped)?;
        set(old, false)
    }

    /// The hosts on which a target is started, but not served.
    pub fn unserved_hosts(&self, target: &Target) -> Result<Vec<String>> {
        let exports = self.ask_about_exports(target, |file| ask::UnservedExports { file })?;
        Ok(exports.into_iter().flatten().map(|export| export.host).collect())
    }

    /// The gateway that took the files of a target last, if any.
    pub fn owner(&self, iqn: &str) -> Result<Option<Owner>> {
        match self.read(iqn, "owner") {
            Err(error) if error.is_missing() => Ok(None),
            other => other.map(Some),
        }
    }

    /// Notes that we have taken them.
    pub fn set_owner(&self, iqn: &str, owner: &Owner) -> Result {
        self.write(iqn, "owner", owner)
    }

    /// Ends the sessions of gateways that have the files of a target and are gone. Refused while one may be alive.
    pub fn end_away(&self, target: &Target) -> Result {
        let Some(lun) = target.luns.first() else { return Ok(()) };
        let path = self.lun_path(&target.iqn, lun.lun);
        let end = || {
            let file = self.cluster.stat(&path)?.file;
            self.cluster.mds(ask::EndAway { file })
        };
        end().map_err(Error::cluster(&path))
    }

    // Accounts.

    pub fn accounts(&self) -> Result<Vec<String>> {
        match self.ask(ACCOUNTS, "", |file, _| ask::ListXattr { file }) {
            Ok(names) => {
                Ok(names.iter().filter_map(|name| name.strip_prefix(RECORD)).map(String::from).collect())
            }
            Err(error) if error.is_missing() => Ok(Vec::new()),
            Err(error) => Err(error),
        }
    }

    pub fn account(&self, user: &str) -> Result<AccountRecord> {
        self.read(ACCOUNTS, user).map_err(|error| match error.is_missing() {
            true => Error::Refused(format!(
                "there is no account '{user}': create it with 'pstorage-iscsi account-create -u {user}'"
            )),
            false => error,
        })
    }

    pub fn set_account(&self, account: &AccountRecord) -> Result {
        self.make_directories(ACCOUNTS)?;
        self.write(ACCOUNTS, &account.user, account)
    }

    pub fn delete_account(&self, user: &str) -> Result {
        self.remove(ACCOUNTS, user)
    }
}
