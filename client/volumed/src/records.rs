//! Keeps the metadata's records of this daemon's attachments equal to its disks. A daemon also detaches disks while the
//! cluster is down, so it compares the two instead of sending each command's result.
//!
//! In one case the record decides: a disk that another host has taken over is detached here, once it has no guest.

use crate::control::GuestState;
use crate::disk::{Disk, Host, writable_files};
use crate::error::Result;
use crate::table::Table;
use crate::troubles::guest_state;
use crate::{lock, spawn};
use admin::mds_link::MdsLink;
use client::Cluster;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::mpsc::{Receiver, Sender, SyncSender, channel, sync_channel};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use wire::ask::{self, ListAttachmentRecords};
use wire::mds_api::{
    AttachmentChange, AttachmentRecord, AttachmentState, AuditCaller, Export, RecordedVolume,
};
use wire::{FileId, ROOT};

const COMPARE_EVERY: Duration = Duration::from_secs(1);
/// Other hosts, and a recovery of the metadata, change the records too.
pub(crate) const READ_EVERY: Duration = Duration::from_secs(15);
/// How long a command waits until its result is recorded.
const RECORD_WITHIN: Duration = Duration::from_secs(5);
/// A command's user is forgotten after this time, because some commands change no record.
const USER_KEPT_FOR: Duration = Duration::from_secs(3600);

/// The file, the socket, and whether it is read-only.
type Key = (FileId, String, bool);
type Records = BTreeMap<Key, AttachmentRecord>;
/// The last command for each attachment, with its user and its time, until its record is sent.
type Users = Arc<Mutex<BTreeMap<Key, (Step, String, Instant)>>>;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Step {
    Attach,
    Detach,
}

fn key_of(file: FileId, record: &AttachmentRecord) -> Key {
    (file, record.socket.clone(), record.is_read_only)
}

/// The records of this daemon at or below `top`.
pub(crate) fn read(cluster: &Cluster, host: &Host, top: FileId) -> client::Result<Records> {
    read_with(host, top, |request| cluster.mds(request))
}

type Page = <ListAttachmentRecords as ask::Request>::Reply;

/// An empty `host` means all hosts.
fn recorded_volumes<E>(
    top: FileId,
    host: &str,
    mut ask: impl FnMut(ListAttachmentRecords) -> std::result::Result<Page, E>,
) -> std::result::Result<Vec<RecordedVolume>, E> {
    let mut all = Vec::new();
    let mut from = Some(FileId(0));
    while let Some(after) = from {
        let (volumes, next) = ask(ListAttachmentRecords { top, after, host: host.into() })?;
        all.extend(volumes);
        from = next;
    }
    Ok(all)
}

fn read_with<E>(
    host: &Host,
    top: FileId,
    ask: impl FnMut(ListAttachmentRecords) -> std::result::Result<Page, E>,
) -> std::result::Result<Records, E> {
    let mut records = Records::new();
    for volume in recorded_volumes(top, &host.name, ask)? {
        for record in volume.records.into_iter().filter(|record| record.daemon == host.daemon) {
            records.insert(key_of(volume.file, &record), record);
        }
    }
    Ok(records)
}

/// The host that has a disk in place of this daemon: at best one whose guest owns it, and at the same socket.
fn successor_of<E>(
    file: FileId,
    own: &AttachmentRecord,
    ask: impl FnMut(ListAttachmentRecords) -> std::result::Result<Page, E>,
) -> Option<String> {
    let records = recorded_volumes(file, "", ask).ok()?.into_iter().flat_map(|volume| volume.records);
    let likeness = |record: &AttachmentRecord| {
        let is_owner = record.state == AttachmentState::Owned && !record.is_read_only;
        (is_owner, record.socket == own.socket, record.host == own.host)
    };
    let others = records.filter(|record| record.state != AttachmentState::TakenOver);
    others.max_by_key(likeness).map(|record| record.host)
}

/// A fenced host gives up the sockets that were taken over too, so that no guest which starts there waits for the end of the
/// fence. The recorder removes their records when there is a session.
pub(crate) fn give_up_without_session(link: &mut MdsLink, table: &Table, host: &Host) -> admin::Result<()> {
    let records = read_with(host, ROOT, |request| link.ask(request))?;
    let mut gone = Vec::new();
    for disk in table.disks() {
        let file = disk.attachment.file();
        let own = disk.record();
        let recorded = records.get(&key_of(file, &own));
        if recorded.is_some_and(|record| record.state == AttachmentState::TakenOver)
            && !own.socket.is_empty()
            && guest_state(&disk, table.is_host_fenced()) == GuestState::Unused
        {
            gone.push((disk, successor_of(file, &own, |request| link.ask(request))));
        }
    }
    // With a session, a command may have attached one of them again meanwhile.
    if (host.cluster().is_none() || table.is_host_fenced())
        && let Err(error) = table.give_up(gone)
    {
        tracing::warn!(%error, "taken_over_disks_not_detached");
    }
    Ok(())
}

/// A command that waits until its result is recorded.
struct Waiter {
    /// The files that it has attached or detached, and those among them that are written.
    files: Vec<FileId>,
    writable: Vec<FileId>,
    /// Dropped when the records are current.
    _recorded: SyncSender<()>,
}

/// A command's way to the [`Recorder`].
pub(crate) struct Requests {
    waiters: Sender<Waiter>,
    users: Users,
}

impl Requests {
    /// For the audit log. Call it before the table changes: the recorder may see that before the command waits for it.
    pub fn note_user(&self, disk: &Disk, step: Step, user: &str) {
        let key = key_of(disk.attachment.file(), &disk.record());
        let mut users = lock(&self.users);
        users.retain(|_, (.., at)| at.elapsed() < USER_KEPT_FOR);
        users.insert(key, (step, user.into(), Instant::now()));
    }

    pub fn record_now(&self, changed: &[Arc<Disk>]) {
        let (tell, hear) = sync_channel(0);
        let files = changed.iter().map(|disk| disk.attachment.file()).collect();
        let waiter = Waiter { files, writable: writable_files(changed), _recorded: tell };
        let _ = self.waiters.send(waiter); // The recorder ends only with the process.
        let _ = hear.recv_timeout(RECORD_WITHIN);
    }
}

pub(crate) struct Recorder {
    waiters: Receiver<Waiter>,
    users: Users,
    known: Records,
    read_at: Option<Instant>,
    /// When all disks were last compared with `known`.
    compared_at: Instant,
}

impl Recorder {
    pub fn new() -> (Recorder, Requests) {
        let (requests, waiters) = channel();
        let users = Users::default();
        (
            Recorder {
                waiters,
                users: users.clone(),
                known: Records::new(),
                read_at: None,
                compared_at: Instant::now(),
            },
            Requests { waiters: requests, users },
        )
    }

    pub fn start(mut self, table: Arc<Table>, host: Arc<Host>) -> Result {
        spawn("record", move || {
            loop {
                let first = self.waiters.recv_timeout(COMPARE_EVERY);
                let waiters: Vec<_> = first.into_iter().chain(self.waiters.try_iter()).collect();
                self.read_at = self.read_at.filter(|at| at.elapsed() < READ_EVERY);
                if let Some(cluster) = host.cluster()
                    && let Err(error) = set_exports(&waiters, cluster, &table, &host)
                        .and_then(|()| self.reconcile(&waiters, cluster, &table, &host))
                {
                    tracing::debug!(%error, "attachments_not_recorded");
                    self.read_at = None;
                }
            }
        })
    }

    /// Sends a change of a record, in the name of the user whose command has caused it.
    fn record(&self, cluster: &Cluster, file: FileId, step: Step, record: AttachmentRecord) -> Result {
        let key = key_of(file, &record);
        let request = change_of(
            file,
            match step {
                Step::Attach => AttachmentChange::Put(record),
                Step::Detach => AttachmentChange::Remove(record),
            },
        );
        let command = lock(&self.users).get(&key).filter(|(asked, ..)| *asked == step).cloned();
        let Some((_, user, at)) = command else { return send(cluster, request) };
        let declare =
            |user| send(cluster, ask::DeclareCaller { caller: AuditCaller { user, ..Default::default() } });
        declare(user)?;
        send(cluster, request).and(declare(String::new()))?;
        lock(&self.users).retain(|other, (.., other_at)| *other != key || *other_at != at);
        Ok(())
    }

    fn take_known(&mut self, file: FileId) -> Records {
        let first_of = |file| (file, String::new(), false);
        self.known.extract_if(first_of(file)..first_of(FileId(file.0 + 1)), |_, _| true).collect()
    }

    fn read_again(&mut self, cluster: &Cluster, host: &Host, file: FileId) -> Result {
        match read(cluster, host, file) {
            Ok(records) => {
                self.take_known(file);
                Ok(self.known.extend(records))
            }
            // The file may have been deleted. What is known of it is good enough to remove its records.
            Err(why) if why.status().is_some() => Ok(()),
            Err(why) => Err(why.into()),
        }
    }

    fn reconcile(&mut self, waiters: &[Waiter], cluster: &Cluster, table: &Table, host: &Host) -> Result {
        // A daemon that has lost its directory leaves the records, from which an administrator can attach the disks again.
        if !table.is_authoritative() {
            return Ok(());
        }
        let changed: BTreeSet<FileId> = waiters.iter().flat_map(|waiter| &waiter.files).copied().collect();
        // A command waits only for its own files, unless all are due.
        let is_partial =
            !waiters.is_empty() && self.read_at.is_some() && self.compared_at.elapsed() < COMPARE_EVERY;
        let disks = if is_partial { table.disks_of(&changed) } else { table.disks() };
        let disks: Vec<_> = disks.into_iter().map(|disk| (disk.take_request(), disk)).collect();
        if self.read_at.is_none() {
            self.known = read(cluster, host, ROOT)?;
            self.read_at = Some(Instant::now());
        } else {
            let requested = disks.iter().filter(|(is_requested, _)| *is_requested);
            let requested = requested.map(|(_, disk)| disk.attachment.file()).collect();
            changed.union(&requested).try_for_each(|file| self.read_again(cluster, host, *file))?;
        }
        let mut stale = match is_partial {
            true => changed.iter().flat_map(|file| self.take_known(*file)).collect(),
            false => {
                self.compared_at = Instant::now();
                std::mem::take(&mut self.known)
            }
        };
        let mut gone = Vec::new();
        for (is_requested, disk) in disks {
            let file = disk.attachment.file();
            let mut record = disk.record();
            let key = key_of(file, &record);
            let known = stale.get(&key);
            match known.map(|known| known.state) {
                Some(AttachmentState::TakenOver) if is_requested => {
                    send(cluster, change_of(file, AttachmentChange::Remove(record.clone())))?
                }
                Some(AttachmentState::TakenOver) if is_unused(&disk, &record) => {
                    gone.push((disk, successor_of(file, &record, |request| cluster.mds(request))));
                    continue;
                }
                // Its guest is not known yet.
                Some(state) if disk.frontend().is_none() => record.state = state,
                _ => {}
            }
            if stale.remove(&key).as_ref() != Some(&record) {
                self.record(cluster, file, Step::Attach, record.clone())?;
            }
            self.known.insert(key, record);
        }
        table.give_up(gone)?;
        stale
            .into_iter()
            .try_for_each(|((file, ..), record)| self.record(cluster, file, Step::Detach, record))
    }
}

/// The master derives the exports from the daemon's reports too, but later: by then either of them may have stopped.
fn set_exports(waiters: &[Waiter], cluster: &Cluster, table: &Table, host: &Host) -> Result {
    for &file in waiters.iter().flat_map(|waiter| &waiter.writable) {
        let export = Export { host: host.name.clone(), program: host.daemon.clone(), has_failover: false };
        let is_started = !writable_files(&table.disks_of(&[file].into())).is_empty();
        send(cluster, ask::SetExport { file, export, is_started })?;
    }
    Ok(())
}

fn is_unused(disk: &Disk, record: &AttachmentRecord) -> bool {
    let has_claim =
        matches!(record.state, AttachmentState::Owned | AttachmentState::Incoming) && !record.is_read_only;
    !has_claim && !disk.is_requested() && !disk.may_have_guest()
}

fn change_of(file: FileId, change: AttachmentChange) -> ask::ChangeAttachment {
    ask::ChangeAttachment { client: Default::default(), file, change: Box::new(change) }
}

/// A refusal, as for a file that was deleted, must not hold up the other disks. The next reading or report repeats the change.
fn send(cluster: &Cluster, request: impl ask::Request) -> Result {
    match cluster.mds(request) {
        Err(why) if why.status().is_none() => Err(why.into()),
        _ => Ok(()),
    }
}
