//! A directory with a quota and a trash, in which the administrator's client works during the faults of a plan.
//!
//! It adds files of one block, overwrites, removes, restores and purges them, one request after the other, and repeats
//! what fails. So it knows at all times what the directory uses: the quota must refuse exactly the files that do not fit,
//! and no overwrite, and a file from the trash must hold its data.

use super::cluster::Cluster;
use super::hosts::{create, mkdir};
use super::plan::Place;
use super::snapshots::{created, creation, snapshot};
use super::{Options, mds_disks};
use client::{Call, ClientCore, ClientError, Done, WriteHow};
use shards::sim::{CrashKind, HostId, Rng, World};
use shards::{Buf, Timestamp};
use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::mpsc::{TryRecvError, channel};
use std::task::{Context, Poll, Waker};
use std::time::Duration;
use wire::mds_api::{LeaseMode, MdsReply, MdsRequest, Restored, SnapshotId, SnapshotRequest, TrashRequest};
use wire::property::{PropertyRequest, QUOTA, QUOTA_USED, TRASH};
use wire::schedule::SNAPSHOT_SCHEDULE;
use wire::{BLOCK_BYTES, ClientId, FileId, Status};

/// One of so many seeds has this work.
const SEEDS: u64 = 8;
/// The quota, in files.
const MAX_FILES: usize = 5;
/// Longer than a run, also by a clock that is a minute ahead.
const KEPT_S: u64 = 3600;

struct Entry {
    name: String,
    file: FileId,
    value: u8,
    is_in_trash: bool,
}

struct Shared {
    directory: FileId,
    /// The files begin as its clones, which the master counts at once.
    template: FileId,
    now: Cell<Timestamp>,
    outbox: RefCell<Vec<Call>>,
    stops: Cell<bool>,
}

pub(super) struct Housekeeping {
    shared: Rc<Shared>,
    host: HostId,
    task: Option<Pin<Box<dyn Future<Output = Result<(), String>>>>>,
}

fn write(file: FileId, value: u8, done: Done<()>) -> Call {
    Call::Write {
        file,
        offset: 0,
        data: Buf::from_slice(&[value; BLOCK_BYTES]),
        how: WriteHow::default(),
        done,
    }
}

fn quota_used(reply: MdsReply) -> Option<usize> {
    let MdsReply::Properties(properties) = reply else { return None };
    let bytes: usize = properties.iter().find(|property| property.name == QUOTA_USED)?.value.parse().ok()?;
    Some(bytes / BLOCK_BYTES)
}

impl Shared {
    async fn call<T: Send + 'static>(&self, call: impl FnOnce(Done<T>) -> Call) -> client::Result<T> {
        let (tell, hear) = channel();
        self.outbox.borrow_mut().push(call(Box::new(move |result| drop(tell.send(result)))));
        let answer = poll_fn(|_| match hear.try_recv() {
            Ok(result) => Poll::Ready(result),
            Err(TryRecvError::Empty) => Poll::Pending,
            Err(TryRecvError::Disconnected) => Poll::Ready(Err(ClientError::Closed("it has crashed"))),
        });
        let answer = answer.await;
        if answer.is_err() {
            self.rest(50).await;
        }
        answer
    }

    async fn rest(&self, ms: u64) {
        let end = self.now.get().after(Duration::from_millis(ms));
        poll_fn(|_| if self.now.get() >= end { Poll::Ready(()) } else { Poll::Pending }).await
    }

    /// Repeats a request until it succeeds or is refused for good.
    async fn ask(&self, request: MdsRequest) -> Result<MdsReply, Status> {
        loop {
            let request = request.clone();
            match self.call(|done| Call::Mds { request, done }).await.map_err(|error| error.status()) {
                Ok(reply) => return Ok(reply),
                Err(Some(status @ (Status::Exists | Status::NotFound | Status::QuotaExceeded))) => {
                    return Err(status);
                }
                Err(_) => {}
            }
        }
    }

    /// `None` if the quota refuses it.
    async fn add(&self, name: &str) -> Option<FileId> {
        let (client, parent) = (ClientId(0), self.directory);
        // A refusal may be for a repetition whose first try has succeeded.
        let _ = self.ask(MdsRequest::Clone { client, file: self.template, parent, name: name.into() }).await;
        match self.ask(MdsRequest::Lookup { parent, name: name.into() }).await {
            Ok(MdsReply::Attr(attr)) => Some(attr.file),
            _ => None,
        }
    }

    async fn overwrite(&self, file: FileId, value: u8) -> Result<(), String> {
        let mode = LeaseMode::Write;
        loop {
            if self.call(|done| Call::Open { file, mode, done }).await.is_ok() {
                let written = self.call(|done| write(file, value, done)).await;
                let _ = self.call(|done| Call::Close { file, mode, done }).await;
                match written.map_err(|error| error.status()) {
                    Ok(()) => return Ok(()),
                    Err(Some(Status::QuotaExceeded)) => return Err("the quota refuses an overwrite".into()),
                    Err(_) => {}
                }
            }
        }
    }

    async fn verify(&self, &Entry { ref name, file, value, .. }: &Entry) -> Result<(), String> {
        let mode = LeaseMode::Read;
        loop {
            if self.call(|done| Call::Open { file, mode, done }).await.is_ok() {
                let read = self.call(|done| Call::Read { file, offset: 0, len: BLOCK_BYTES, done }).await;
                let _ = self.call(|done| Call::Close { file, mode, done }).await;
                if let Ok(data) = read {
                    return if data[..] == [value; BLOCK_BYTES] {
                        Ok(())
                    } else {
                        Err(format!("{name} has lost its data"))
                    };
                }
            }
        }
    }

    async fn restore(&self, entry: &mut Entry) -> Result<(), String> {
        let restored = Restored { file: entry.file, directory: self.directory, name: entry.name.clone() };
        let answer = self.ask(MdsRequest::Trash(Box::new(TrashRequest::Restore(vec![restored])))).await;
        answer.map_err(|status| format!("{} can't be restored from the trash: {status}", entry.name))?;
        entry.is_in_trash = false;
        self.verify(entry).await
    }

    /// A purged file counts until its lease has ended.
    async fn expect_usage(&self, files: usize) -> Result<(), String> {
        let until = self.now.get().after(Duration::from_secs(60));
        loop {
            let get = MdsRequest::Properties(Box::new(PropertyRequest::Get { file: self.directory }));
            match self.ask(get).await.ok().and_then(quota_used) {
                Some(used) if used == files => return Ok(()),
                Some(used) if used > files && self.now.get() < until => self.rest(100).await,
                used => {
                    return Err(format!("the directory and its trash have {files} files, and use {used:?}"));
                }
            }
        }
    }

    async fn work(self: Rc<Self>, mut rng: Rng) -> Result<(), String> {
        let mut entries: Vec<Entry> = Vec::new();
        for step in (1..).take_while(|_| !self.stops.get()) {
            let (at, value) = (rng.below(MAX_FILES as u64 + 1) as usize, step as u8);
            let is_full = entries.len() == MAX_FILES;
            match (entries.get_mut(at), rng.one_in(2)) {
                (None, _) => match (self.add(&step.to_string()).await, is_full) {
                    (Some(file), false) => {
                        self.overwrite(file, value).await?;
                        entries.push(Entry { name: step.to_string(), file, value, is_in_trash: false });
                    }
                    (None, true) => {}
                    (added, _) => return Err(format!("with {} files, the next is {added:?}", entries.len())),
                },
                (Some(entry @ Entry { is_in_trash: true, .. }), true) => self.restore(entry).await?,
                (Some(Entry { is_in_trash: true, file, .. }), false) => {
                    let _ = self.ask(MdsRequest::Trash(Box::new(TrashRequest::Purge(vec![*file])))).await;
                    entries.remove(at);
                }
                (Some(entry), true) => {
                    self.overwrite(entry.file, value).await?;
                    entry.value = value;
                }
                (Some(entry), false) => {
                    let (client, parent, name) = (ClientId(0), self.directory, entry.name.clone());
                    let _ = self.ask(MdsRequest::Unlink { client, parent, name, directory: false }).await;
                    entry.is_in_trash = true;
                }
            }
            self.expect_usage(entries.len()).await?;
            self.rest(rng.below(200)).await;
        }
        for entry in &mut entries {
            self.restore(entry).await?;
        }
        Ok(())
    }
}

impl Housekeeping {
    /// Takes answers, and sends the requests that are due.
    pub fn turn(&mut self, world: &mut World) -> Result<(), String> {
        self.shared.now.set(world.now());
        let polled =
            self.task.as_mut().map(|task| task.as_mut().poll(&mut Context::from_waker(Waker::noop())));
        self.shared.outbox.take().into_iter().for_each(|call| world.message::<ClientCore>(self.host, call));
        let Some(Poll::Ready(result)) = polled else { return Ok(()) };
        self.task = None;
        result
    }
}

impl Cluster {
    pub(super) fn set_property(&mut self, file: FileId, name: &str, value: &str) -> Result<(), String> {
        let set =
            PropertyRequest::Set { file, name: name.into(), value: Some(value.into()), recursive: false };
        self.ask(MdsRequest::Properties(Box::new(set))).map(drop)
    }

    /// A closed file of one block.
    pub(super) fn put_block(&mut self, host: HostId, parent: FileId, name: &str) -> Result<FileId, String> {
        let file =
            self.client_does(host, "create", |done| create(parent, name.into(), false, done))?.attr.file;
        let written = self.client_does(host, "write", |done| write(file, 1, done));
        self.client_does(host, "close", |done| Call::Close { file, mode: LeaseMode::Write, done })?;
        written.map(|()| file)
    }

    fn remove(&mut self, parent: FileId, name: &str) -> Result<(), String> {
        self.ask(MdsRequest::Unlink { client: ClientId(0), parent, name: name.into(), directory: false })
            .map(drop)
    }

    fn blocks_used(&mut self, file: FileId) -> Result<usize, String> {
        quota_used(self.ask(MdsRequest::Properties(Box::new(PropertyRequest::Get { file })))?)
            .ok_or("no quota".into())
    }

    pub(super) fn has_condition(&mut self, code: &str) -> Result<bool, String> {
        Ok(self.health()?.conditions.iter().any(|condition| condition.code == code))
    }

    pub(super) fn master(&self) -> Option<usize> {
        self.mds
            .iter()
            .position(|host| self.world.node::<mds::MdsNode>(*host).is_some_and(mds::MdsNode::is_master))
    }

    /// Another server becomes master, and the old one reads its state from its disk.
    pub(super) fn restart_master(&mut self) -> Result<(), String> {
        let Some(master) = self.master().map(Place::Mds) else { return Ok(()) };
        self.crash(master, CrashKind::Process);
        self.run_for(Duration::from_millis(200))?;
        self.start(master);
        Ok(())
    }

    /// Takes a snapshot, and keeps it for a day as a mirror does.
    pub(super) fn keep_snapshot(&mut self, file: FileId, number: u64) -> Result<(), String> {
        self.keep_snapshot_as(self.admin, file, number)
    }

    fn keep_snapshot_as(&mut self, host: HostId, file: FileId, number: u64) -> Result<(), String> {
        let mut ask = |request| self.client_does(host, "ask", |done| Call::Mds { request, done });
        let (id, name) = (created(ask(creation(file, number))?)?.id, format!("kept-{number}"));
        ask(wire::mds_api::MirrorRequest::Keep { client: ClientId(0), file, id, name, keep_s: 86_400 }.into())
            .map(drop)
    }

    /// Lets a long time pass at little cost. The metadata servers count it as running time.
    pub(super) fn stand_still(&mut self, time: Duration) -> Result<(), String> {
        let hosts: Vec<_> = self.world.hosts().collect();
        hosts.into_iter().for_each(|host| self.world.pause(host, time));
        self.world.run_for(time);
        self.run_for(Duration::from_secs(30))
    }

    pub(super) fn set_up_housekeeping(&mut self, seed: u64) -> Result<(), String> {
        match seed % SEEDS == 6 {
            true => self.begin_housekeeping(seed),
            false => Ok(()),
        }
    }

    fn begin_housekeeping(&mut self, seed: u64) -> Result<(), String> {
        let (directory, templates) =
            (mkdir(self, self.admin, "limited")?, mkdir(self, self.admin, "templates")?);
        let template = self.put_block(self.admin, templates, "template")?;
        self.set_property(directory, QUOTA, &(MAX_FILES * BLOCK_BYTES).to_string())?;
        self.set_property(directory, TRASH, &KEPT_S.to_string())?;
        let now = Cell::new(self.world.now());
        let shared =
            Rc::new(Shared { directory, template, now, outbox: RefCell::default(), stops: Cell::new(false) });
        let task = Box::pin(shared.clone().work(Rng::new(seed)));
        self.housekeeping = Some(Housekeeping { shared, host: self.admin, task: Some(task) });
        Ok(())
    }

    /// In the end all that is in the trash is restored, and every file is read.
    pub(super) fn stop_housekeeping(&mut self) -> Result<(), String> {
        self.housekeeping.iter().for_each(|work| work.shared.stops.set(true));
        let until = self.world.now().after(Duration::from_secs(90));
        while self.housekeeping.as_ref().is_some_and(|work| work.task.is_some()) {
            if self.world.now() > until {
                return Err("the work below a quota hangs".into());
            }
            self.step()?;
        }
        Ok(())
    }
}

/// The same without other faults than restarts of the master.
pub fn quota_meets_the_trash(seed: u64) -> Result<(), String> {
    let mut cluster = mds_disks::at_rest_with(seed)?.0;
    cluster.begin_housekeeping(seed)?;
    for _ in 0..2 {
        cluster.run_for(Duration::from_secs(3))?;
        cluster.restart_master()?;
    }
    cluster.stop_housekeeping()?;
    cluster.same_state_everywhere()
}

/// An entry is kept for its time, under any master, and then gives its space and its chunk back.
pub fn trash_expires(seed: u64) -> Result<(), String> {
    let mut cluster = mds_disks::at_rest_with(seed)?.0;
    let admin = cluster.admin;
    let directory = mkdir(&mut cluster, admin, "kept")?;
    cluster.set_property(directory, QUOTA, "1M")?;
    cluster.set_property(directory, TRASH, "8")?;
    let chunks = cluster.maps()?.len();
    cluster.put_block(cluster.admin, directory, "file")?;
    cluster.remove(directory, "file")?;
    if seed.is_multiple_of(2) {
        cluster.restart_master()?;
    }
    for expected in [1, 0] {
        cluster.run_for(Duration::from_secs(5))?;
        let found = (cluster.blocks_used(directory)?, cluster.maps()?.len() - chunks);
        if found != (expected, expected) {
            return Err(format!(
                "the trash should have {expected} entries, and blocks and chunks are {found:?}"
            ));
        }
    }
    cluster.no_orphans()
}

/// The master's clock, or that of every host, is a month ahead or behind for a while, also across a restart. That costs
/// no entry of the trash and no scheduled snapshot, and `health` reports it.
pub fn clocks_are_wrong(seed: u64) -> Result<(), String> {
    const MONTH_MS: i64 = 30 * 24 * 3_600_000;
    let mut cluster = mds_disks::at_rest_with(seed)?.0;
    let admin = cluster.admin;
    let directory = mkdir(&mut cluster, admin, "kept")?;
    cluster.set_property(directory, TRASH, "604800")?;
    let scheduled = cluster.put_block(admin, directory, "scheduled")?;
    cluster.set_property(scheduled, SNAPSHOT_SCHEDULE, "7d:1")?;
    for name in ["early", "late"] {
        cluster.put_block(admin, directory, name)?;
    }
    cluster.remove(directory, "early")?;
    cluster.run_for(Duration::from_secs(6))?;
    let oldest_snapshot = |cluster: &mut Cluster| {
        created(cluster.ask(snapshot(SnapshotRequest::List { file: scheduled }))?).map(|taken| taken.id)
    };
    let first = oldest_snapshot(&mut cluster)?;

    let master = cluster.master().ok_or("no master")?;
    let (error_ms, wrong) = match seed % 4 {
        0 => (MONTH_MS, cluster.world.hosts().collect()),
        1 | 2 => (MONTH_MS, vec![cluster.mds[master]]),
        _ => (-MONTH_MS, vec![cluster.mds[master]]),
    };
    wrong.iter().for_each(|host| cluster.world.set_wall_offset_ms(*host, error_ms));
    if seed % 4 == 2 {
        cluster.restart_master()?;
    }
    cluster.run_for(Duration::from_secs(12))?;
    cluster.remove(directory, "late")?;
    let is_reported = cluster.has_condition("CLOCK_SKEW")?;
    wrong.iter().for_each(|host| cluster.world.set_wall_offset_ms(*host, 0));
    cluster.run_for(Duration::from_secs(12))?;

    match cluster.ask(MdsRequest::Trash(Box::new(TrashRequest::Totals)))? {
        MdsReply::Trash(page) if page.totals.files == 2 => {}
        other => return Err(format!("the trash should have both files: {other:?}")),
    }
    if error_ms > 0 && oldest_snapshot(&mut cluster)? != first {
        return Err("a snapshot from the future has replaced the real one".into());
    }
    match (is_reported, cluster.has_condition("CLOCK_SKEW")?) {
        (true, false) => Ok(()),
        told => Err(format!("CLOCK_SKEW during and after the fault: {told:?}")),
    }
}

/// All servers start with clocks that are a month ahead. The trash, a schedule and a mirror's kept snapshot last for their
/// day all the same, and no longer, and `health` reports it meanwhile.
pub fn clocks_are_ahead_at_a_start(seed: u64) -> Result<(), String> {
    const HOUR: Duration = Duration::from_secs(3600);
    let mut cluster = mds_disks::at_rest_with(seed)?.0;
    let admin = cluster.admin;
    let directory = mkdir(&mut cluster, admin, "kept")?;
    cluster.set_property(directory, TRASH, "86400")?;
    let scheduled = cluster.put_block(admin, directory, "scheduled")?;
    cluster.set_property(scheduled, SNAPSHOT_SCHEDULE, "1d:1")?;
    cluster.put_block(admin, directory, "removed")?;
    cluster.remove(directory, "removed")?;
    cluster.keep_snapshot(directory, 1)?;
    cluster.run_for(Duration::from_secs(6))?;
    let snapshots = |cluster: &mut Cluster, file| match cluster
        .ask(snapshot(SnapshotRequest::List { file }))?
    {
        MdsReply::Snapshot(reply) => match *reply {
            wire::mds_api::SnapshotReply::List(all) => Ok(Vec::from_iter(all.iter().map(|taken| taken.id))),
            other => Err(format!("snapshots: {other:?}")),
        },
        other => Err(format!("snapshots: {other:?}")),
    };
    let first = *snapshots(&mut cluster, scheduled)?.first().ok_or("the schedule has taken no snapshot")?;
    // The entries of the trash, the kept snapshots, and whether health warns.
    let expect = |cluster: &mut Cluster, expected, when: &str| {
        let files = super::full_cluster::files_in_trash(cluster)?;
        match (files, snapshots(cluster, directory)?.len(), cluster.has_condition("CLOCK_SKEW")?) {
            found if found == expected => Ok(()),
            found => Err(format!("{when}: {found:?} in place of {expected:?}")),
        }
    };

    let servers: Vec<Place> =
        (0..cluster.mds.len()).map(Place::Mds).chain((0..cluster.cs.len()).map(Place::Cs)).collect();
    for _ in 0..=seed % 2 {
        servers.iter().for_each(|place| _ = cluster.crash(*place, CrashKind::Power));
        let hosts: Vec<_> = cluster.world.hosts().collect();
        hosts.into_iter().for_each(|host| cluster.world.set_wall_offset_ms(host, 30 * 24 * 3_600_000));
        servers.iter().for_each(|place| cluster.start(*place));
        cluster.run_for(Duration::from_secs(30))?;
    }
    expect(&mut cluster, (1, 1, true), "after the start")?;
    if !snapshots(&mut cluster, scheduled)?.contains(&first) {
        return Err("a snapshot from the future has replaced the real one".into());
    }
    cluster.stand_still(23 * HOUR)?;
    cluster.restart_master()?;
    cluster.run_for(Duration::from_secs(20))?;
    expect(&mut cluster, (1, 1, true), "after 23 hours")?;
    cluster.stand_still(HOUR)?;
    expect(&mut cluster, (0, 0, false), "after a day")?;
    match snapshots(&mut cluster, scheduled)?.len() {
        1 => Ok(()),
        count => Err(format!("the schedule has {count} snapshots")),
    }
}

/// A tenant writes a file, takes a snapshot and removes the file, again and again. It gets no more than its quota.
pub fn tenant_hoards_snapshots(seed: u64) -> Result<(), String> {
    let mut cluster = mds_disks::at_rest_in(seed, &Options { tenants: true, ..Options::default() })?.0;
    let (admin, tenant) = (cluster.admin, cluster.clients[0]);
    let directory = mkdir(&mut cluster, admin, "rented")?;
    cluster.set_property(directory, QUOTA, &(MAX_FILES * BLOCK_BYTES).to_string())?;
    let ask = |cluster: &mut Cluster, request| {
        cluster.client_does(tenant, "ask", |done| Call::Mds { request, done })
    };
    for round in 0..MAX_FILES as u64 {
        cluster.put_block(tenant, directory, "file")?;
        ask(&mut cluster, creation(directory, round))?;
        cluster.remove(directory, "file")?;
        if round == seed % MAX_FILES as u64 {
            cluster.restart_master()?;
        }
    }
    cluster.run_for(Duration::from_secs(3))?;
    match cluster.put_block(tenant, directory, "refused") {
        Err(why) if why.contains("quota") => {}
        other => return Err(format!("a tenant whose snapshots fill its quota writes a file: {other:?}")),
    }
    let id = SnapshotId(0u128.to_be_bytes());
    ask(&mut cluster, snapshot(SnapshotRequest::Delete { client: ClientId(0), file: directory, id }))?;
    cluster.put_block(tenant, directory, "file")?;
    cluster.same_state_everywhere()
}

/// The snapshots that a confined mirror keeps count towards its quota, and give way before it refuses anything.
pub fn kept_snapshots_yield_to_a_quota(seed: u64) -> Result<(), String> {
    let mut cluster = mds_disks::at_rest_in(seed, &Options { tenants: true, ..Options::default() })?.0;
    let (admin, tenant) = (cluster.admin, cluster.clients[0]);
    let directory = mkdir(&mut cluster, admin, "rented")?;
    cluster.set_property(directory, QUOTA, &(MAX_FILES * BLOCK_BYTES).to_string())?;
    for round in 0..2 * MAX_FILES as u64 {
        cluster.put_block(tenant, directory, "file")?;
        cluster.keep_snapshot_as(tenant, directory, round)?;
        cluster.remove(directory, "file")?;
        cluster.run_for(Duration::from_secs(1))?;
    }
    cluster.same_state_everywhere()
}
