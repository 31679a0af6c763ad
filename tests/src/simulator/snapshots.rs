//! Snapshots of a directory that several clients change, taken, rolled back and deleted during the faults of a plan.
//!
//! A *chain* makes one change after the other, each by another client: a write to a file that stays open, a write to one
//! that is opened for it, a rename. So its cells pass through a known sequence of states. A snapshot must hold one of the
//! states between its request and the answer, and hold it for ever; after a rollback every client must read that state.
//!
//! Chains and the administrator are futures, which [`Snapshots::turn`] polls. They repeat what fails.

use super::cluster::Cluster;
use super::hosts::{create, mkdir, quiet};
use super::plan::Place;
use super::stage::Stage;
use super::workload::CHUNK_BYTES;
use client::{Call, ClientCore, ClientError, Done, WriteHow};
use shards::sim::{HostId, Rng, World};
use shards::{Buf, Timestamp};
use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::mpsc::{TryRecvError, channel};
use std::task::{Context, Poll, Waker};
use std::time::Duration;
use wire::mds_api::{
    FileKind, LeaseMode, MdsReply, MdsRequest, SnapshotId, SnapshotInfo, SnapshotReply, SnapshotRequest,
};
use wire::{BLOCK_BYTES, ClientId, FileId, Status};

/// One of so many seeds has snapshots, and one of so many a tree that takes several log entries to copy.
const SNAPSHOT_SEEDS: u64 = 8;
const LARGE_SEEDS: u64 = 32;
const DOUBLINGS: u64 = 12;
const MAX_KEPT: usize = 3;

/// What a chain changes. A copy of the tree comes to the directory `a` last, after the large `z`.
#[derive(Clone, Copy)]
enum Slot {
    Block {
        directory: &'static str,
        name: &'static str,
        offset: u64,
        stays_open: bool,
    },
    /// A link whose name is this letter and the value.
    Name {
        directory: &'static str,
        letter: char,
    },
}

const CHAINS: [&[Slot]; 2] = [
    &[
        Slot::Block { directory: "", name: "one", offset: 0, stays_open: true },
        Slot::Block { directory: "a", name: "two", offset: CHUNK_BYTES, stays_open: true },
        Slot::Block { directory: "a", name: "closed", offset: 0, stays_open: false },
        Slot::Name { directory: "a", letter: 'N' },
    ],
    &[Slot::Name { directory: "", letter: 'E' }, Slot::Name { directory: "a", letter: 'L' }],
];

/// The values of a chain's slots.
type Values = Vec<u64>;
type Task = Pin<Box<dyn Future<Output = Result<(), String>>>>;

#[derive(Default)]
struct Chain {
    /// Every state so far. The last one is not acknowledged yet while `is_changing`.
    states: RefCell<Vec<Values>>,
    is_changing: Cell<bool>,
    /// It has no file open.
    is_parked: Cell<bool>,
}

struct Shared {
    top: FileId,
    admin: HostId,
    clients: Vec<HostId>,
    rng: RefCell<Rng>,
    now: Cell<Timestamp>,
    outbox: RefCell<Vec<(HostId, Call)>>,
    chains: [Chain; 2],
    kept: RefCell<Vec<(SnapshotInfo, Vec<Values>)>>,
    last_value: Cell<u64>,
    /// Chains make no pauses while a snapshot is taken.
    hurry_until: Cell<Timestamp>,
    parks: Cell<bool>,
    stops: Cell<bool>,
    checked: Cell<u64>,
}

pub(super) struct Snapshots {
    shared: Rc<Shared>,
    tasks: Vec<Task>,
}

pub(super) fn snapshot(request: SnapshotRequest) -> MdsRequest {
    MdsRequest::Snapshot(Box::new(request))
}

pub(super) fn creation(file: FileId, number: u64) -> MdsRequest {
    let (name, id) = (number.to_string(), SnapshotId(u128::from(number).to_be_bytes()));
    snapshot(SnapshotRequest::Create { file, source: file, name, id, created_ms: None })
}

pub(super) fn created(reply: MdsReply) -> Result<SnapshotInfo, String> {
    if let MdsReply::Snapshot(reply) = &reply
        && let SnapshotReply::List(one) = &**reply
    {
        return Ok(one[0].clone());
    }
    Err(format!("a snapshot was answered with {reply:?}"))
}

fn make(parent: FileId, name: String, kind: FileKind, done: Done<wire::mds_api::FileAttr>) -> Call {
    Call::Make { parent, name, kind, mode: 0o755, uid: 0, gid: 0, target: "target".into(), done }
}

fn block(value: u64) -> Vec<u8> {
    value.to_le_bytes().repeat(BLOCK_BYTES / 8)
}

impl Shared {
    async fn call<T: Send + 'static>(
        &self,
        host: HostId,
        call: impl FnOnce(Done<T>) -> Call,
    ) -> client::Result<T> {
        let (tell, hear) = channel();
        self.outbox.borrow_mut().push((host, call(Box::new(move |result| drop(tell.send(result))))));
        let answer = poll_fn(|_| match hear.try_recv() {
            Ok(result) => Poll::Ready(result),
            Err(TryRecvError::Empty) => Poll::Pending,
            Err(TryRecvError::Disconnected) => Poll::Ready(Err(ClientError::Closed("it has crashed"))),
        });
        let answer = answer.await;
        if answer.is_err() {
            self.rest(50, 100).await;
        }
        answer
    }

    async fn ask(&self, host: HostId, request: MdsRequest) -> client::Result<MdsReply> {
        self.call(host, |done| Call::Mds { request, done }).await
    }

    async fn until(&self, holds: impl Fn() -> bool) {
        poll_fn(|_| if holds() { Poll::Ready(()) } else { Poll::Pending }).await
    }

    async fn rest(&self, least_ms: u64, most_ms: u64) {
        let end =
            self.now.get().after(Duration::from_millis(self.rng.borrow_mut().between(least_ms, most_ms)));
        self.until(|| self.now.get() >= end).await
    }

    fn below(&self, bound: usize) -> usize {
        self.rng.borrow_mut().below(bound as u64) as usize
    }

    fn next_value(&self) -> u64 {
        self.last_value.replace(self.last_value.get() + 1) + 1
    }

    async fn find(&self, root: FileId, path: String) -> Result<FileId, String> {
        loop {
            match self.ask(self.admin, MdsRequest::ResolveFrom { directory: root, path: path.clone() }).await
            {
                Ok(MdsReply::Attr(attr)) => return Ok(attr.file),
                Err(error) if error.status() == Some(Status::NotFound) => {
                    return Err(format!("{path} is gone"));
                }
                _ => {}
            }
        }
    }

    async fn run_chain(self: Rc<Self>, number: usize) -> Result<(), String> {
        let (chain, slots) = (&self.chains[number], CHAINS[number]);
        // A rollback keeps these inodes.
        let mut files = Vec::new();
        for slot in slots {
            files.push(match *slot {
                Slot::Block { directory, name, .. } => {
                    self.find(self.top, format!("{directory}/{name}")).await?
                }
                Slot::Name { directory, .. } => self.find(self.top, directory.into()).await?,
            });
        }
        let host_of = |at: usize| self.clients[at % self.clients.len()];
        let mut is_open = vec![false; slots.len()];
        for at in (0..slots.len()).cycle() {
            if self.parks.get() || self.stops.get() {
                for at in (0..slots.len()).filter(|at| is_open[*at]) {
                    self.close(host_of(at), files[at], LeaseMode::Write).await;
                }
                is_open.fill(false);
                chain.is_parked.set(true);
                self.until(|| !self.parks.get()).await;
                if self.stops.get() {
                    break;
                }
                chain.is_parked.set(false);
            }
            let mut values = chain.states.borrow().last().expect("the first state").clone();
            let (host, file, value) = (host_of(at), files[at], self.next_value());
            let old = std::mem::replace(&mut values[at], value);
            chain.states.borrow_mut().push(values);
            chain.is_changing.set(true);
            match slots[at] {
                Slot::Block { offset, stays_open, .. } => {
                    self.write(host, file, offset, value, is_open[at]).await;
                    is_open[at] = stays_open;
                    if !stays_open {
                        self.close(host, file, LeaseMode::Write).await;
                    }
                }
                Slot::Name { letter, .. } => self.rename(host, file, letter, old, value).await,
            }
            chain.is_changing.set(false);
            let end = self.now.get().after(Duration::from_millis(self.below(150) as u64));
            self.until(|| self.now.get() < self.hurry_until.get() || self.now.get() >= end).await;
        }
        Ok(())
    }

    async fn close(&self, host: HostId, file: FileId, mode: LeaseMode) {
        let _ = self.call(host, |done| Call::Close { file, mode, done }).await;
    }

    /// Leaves the file open.
    async fn write(&self, host: HostId, file: FileId, offset: u64, value: u64, mut is_open: bool) {
        let (mode, how) = (LeaseMode::Write, WriteHow::default());
        loop {
            if is_open || self.call(host, |done| Call::Open { file, mode, done }).await.is_ok() {
                let data = Buf::from_slice(&block(value));
                if self.call(host, |done| Call::Write { file, offset, data, how, done }).await.is_ok() {
                    return;
                }
                self.close(host, file, mode).await;
            }
            is_open = false;
        }
    }

    async fn rename(&self, host: HostId, directory: FileId, letter: char, old: u64, new: u64) {
        let request = MdsRequest::Rename {
            client: ClientId(0),
            from_parent: directory,
            from_name: format!("{letter}{old}"),
            to_parent: directory,
            to_name: format!("{letter}{new}"),
            no_replace: true,
            exchange: false,
        };
        // If the name is gone, an earlier attempt has succeeded.
        while self.ask(host, request.clone()).await.is_err_and(|e| e.status() != Some(Status::NotFound)) {}
    }

    /// `None` if the attempt has failed.
    async fn read_slot(&self, host: HostId, root: FileId, slot: Slot) -> Result<Option<u64>, String> {
        match slot {
            Slot::Block { directory, name, offset, .. } => {
                let (file, mode) = (self.find(root, format!("{directory}/{name}")).await?, LeaseMode::Read);
                if self.call(host, |done| Call::Open { file, mode, done }).await.is_err() {
                    return Ok(None);
                }
                let data = self.call(host, |done| Call::Read { file, offset, len: BLOCK_BYTES, done }).await;
                self.close(host, file, mode).await;
                let Ok(data) = data else { return Ok(None) };
                let value = data.first_chunk().map(|bytes| u64::from_le_bytes(*bytes));
                value
                    .filter(|value| data[..] == block(*value))
                    .map(Some)
                    .ok_or(format!("{name} is torn or short"))
            }
            Slot::Name { directory, letter } => {
                let directory = self.find(root, directory.into()).await?;
                let request = MdsRequest::ReadDir { directory, after: String::new(), limit: 100 };
                let Ok(MdsReply::Entries { entries, .. }) = self.ask(host, request).await else {
                    return Ok(None);
                };
                let values = entries.iter().filter_map(|entry| entry.name.strip_prefix(letter)?.parse().ok());
                match values.collect::<Vec<u64>>()[..] {
                    [value] => Ok(Some(value)),
                    ref values => Err(format!("the name {letter} exists as {values:?}")),
                }
            }
        }
    }

    async fn read_tree(&self, host: HostId, root: FileId) -> Result<Vec<Values>, String> {
        let mut all = Vec::new();
        for slots in CHAINS {
            let mut values = Vec::new();
            while let Some(slot) = slots.get(values.len()) {
                values.extend(self.read_slot(host, root, *slot).await?);
            }
            all.push(values);
        }
        Ok(all)
    }

    async fn expect(
        &self,
        host: HostId,
        root: FileId,
        expected: &[Values],
        what: &str,
    ) -> Result<(), String> {
        let found = self.read_tree(host, root).await?;
        self.checked.set(self.checked.get() + 1);
        if found == expected { Ok(()) } else { Err(format!("{what} holds {found:?}, not {expected:?}")) }
    }

    async fn take(&self) -> Result<(), String> {
        self.hurry_until.set(self.now.get().after(Duration::from_millis(100)));
        self.rest(1, 10).await;
        let acknowledged =
            |chain: &Chain| chain.states.borrow().len() - 1 - usize::from(chain.is_changing.get());
        let (first, request) =
            (self.chains.each_ref().map(acknowledged), creation(self.top, self.next_value()));
        let info = loop {
            match self.ask(self.admin, request.clone()).await {
                Ok(reply) => break created(reply)?,
                Err(error)
                    if matches!(
                        error.status(),
                        None | Some(Status::FileBusy | Status::HolderAway | Status::NoSpace)
                    ) => {}
                Err(error) => return Err(format!("a snapshot is refused: {error}")),
            }
        };
        self.hurry_until.set(Timestamp(0));
        let states = |(chain, first): (&Chain, usize)| chain.states.borrow()[first..].to_vec();
        let moments: Vec<Vec<Values>> = self.chains.iter().zip(first).map(states).collect();
        let found = self.read_tree(self.admin, info.root).await?;
        if let Some((values, moments)) =
            found.iter().zip(&moments).find(|(values, all)| !all.contains(values))
        {
            return Err(format!("snapshot {} holds {values:?}, which is none of {moments:?}", info.name));
        }
        self.checked.set(self.checked.get() + 1);
        self.kept.borrow_mut().push((info, found));
        Ok(())
    }

    async fn roll_back(&self, to: FileId, values: &[Values]) -> Result<(), String> {
        self.parks.set(true);
        self.until(|| self.chains.iter().all(|chain| chain.is_parked.get())).await;
        // The reader's cache gets what the rollback outdates.
        let reader = self.clients[self.below(self.clients.len())];
        self.expect(reader, self.top, &self.present(), "the directory").await?;
        let request = snapshot(SnapshotRequest::Rollback { client: ClientId(0), file: self.top, to });
        while self.ask(self.admin, request.clone()).await.is_err() {}
        self.expect(reader, self.top, values, "the directory, after a rollback,").await?;
        self.chains
            .iter()
            .zip(values)
            .for_each(|(chain, values)| chain.states.borrow_mut().push(values.clone()));
        self.parks.set(false);
        Ok(())
    }

    fn present(&self) -> Vec<Values> {
        self.chains.iter().filter_map(|chain| chain.states.borrow().last().cloned()).collect()
    }

    async fn administer(self: Rc<Self>) -> Result<(), String> {
        while !self.stops.get() {
            self.rest(50, 400).await;
            let count = self.kept.borrow().len();
            if count == 0 || count < MAX_KEPT && self.below(3) > 0 {
                self.take().await?;
                continue;
            }
            let at = self.below(count);
            let (info, values) = self.kept.borrow()[at].clone();
            self.expect(self.admin, info.root, &values, "a snapshot").await?;
            if self.below(3) == 0 {
                self.roll_back(info.root, &values).await?;
            } else {
                let request =
                    snapshot(SnapshotRequest::Delete { client: ClientId(0), file: self.top, id: info.id });
                while self
                    .ask(self.admin, request.clone())
                    .await
                    .is_err_and(|e| e.status() != Some(Status::NotFound))
                {}
                self.kept.borrow_mut().remove(at);
            }
        }
        Ok(())
    }

    async fn check_all(self: Rc<Self>) -> Result<(), String> {
        for (info, values) in self.kept.take() {
            self.expect(self.admin, info.root, &values, "a snapshot, at the end,").await?;
        }
        self.expect(self.admin, self.top, &self.present(), "the directory, at the end,").await
    }
}

impl Snapshots {
    /// Takes answers, and sends the requests that are due.
    pub fn turn(&mut self, world: &mut World) -> Result<(), String> {
        self.shared.now.set(world.now());
        let (mut context, mut outcome) = (Context::from_waker(Waker::noop()), Ok(()));
        self.tasks.retain_mut(|task| match task.as_mut().poll(&mut context) {
            Poll::Pending => true,
            Poll::Ready(result) => {
                outcome = std::mem::replace(&mut outcome, Ok(())).and(result);
                false
            }
        });
        for (host, call) in self.shared.outbox.take() {
            if world.is_up(host) {
                world.message::<ClientCore>(host, call);
            }
        }
        outcome
    }

    /// How often a snapshot or the directory was compared with what it must hold.
    pub fn checked(&self) -> u64 {
        self.shared.checked.get()
    }
}

impl Cluster {
    pub(super) fn set_up_snapshots(&mut self, seed: u64) -> Result<(), String> {
        if seed.is_multiple_of(SNAPSHOT_SEEDS) {
            self.begin_snapshots(seed, seed.is_multiple_of(LARGE_SEEDS))?;
        }
        Ok(())
    }

    /// Each copy of the directory into itself doubles it.
    fn make_large(&mut self, top: FileId) -> Result<(), String> {
        for number in 0..DOUBLINGS {
            let (info, client) = (created(self.ask(creation(top, number))?)?, ClientId(0));
            let file =
                self.admin("mkdir", |done| make(top, number.to_string(), FileKind::Directory, done))?.file;
            self.ask(snapshot(SnapshotRequest::Rollback { client, file, to: info.root }))?;
            self.ask(snapshot(SnapshotRequest::Delete { client, file: top, id: info.id }))?;
        }
        Ok(())
    }

    fn begin_snapshots(&mut self, seed: u64, is_large: bool) -> Result<(), String> {
        let top = mkdir(self, self.admin, "taken")?;
        let [a, z] = ["a", "z"]
            .map(|name| self.admin("mkdir", |done| make(top, name.into(), FileKind::Directory, done)));
        let (a, z) = (a?.file, z?.file);
        for slot in CHAINS.concat() {
            let parent = |directory: &str| if directory.is_empty() { top } else { a };
            match slot {
                Slot::Block { directory, name, offset, .. } => {
                    let file = self
                        .admin("create", |done| create(parent(directory), name.into(), false, done))?
                        .attr
                        .file;
                    let (data, how) = (Buf::from_slice(&block(0)), WriteHow::default());
                    self.admin("write", |done| Call::Write { file, offset, data, how, done })?;
                    self.admin("close", |done| Call::Close { file, mode: LeaseMode::Write, done })?;
                }
                Slot::Name { directory, letter } => {
                    self.admin("link", |done| {
                        make(parent(directory), format!("{letter}0"), FileKind::Symlink, done)
                    })?;
                }
            }
        }
        if is_large {
            self.make_large(z)?;
        }
        let shared = Rc::new(Shared {
            top,
            admin: self.admin,
            clients: self.clients.clone(),
            rng: RefCell::new(Rng::new(seed)),
            now: Cell::new(self.world.now()),
            outbox: RefCell::default(),
            chains: CHAINS
                .map(|slots| Chain { states: RefCell::new(vec![vec![0; slots.len()]]), ..Chain::default() }),
            kept: RefCell::default(),
            last_value: Cell::new(0),
            hurry_until: Cell::new(Timestamp(0)),
            parks: Cell::new(false),
            stops: Cell::new(false),
            checked: Cell::new(0),
        });
        let mut tasks: Vec<Task> = vec![Box::pin(shared.clone().administer())];
        tasks.extend((0..CHAINS.len()).map(|number| Box::pin(shared.clone().run_chain(number)) as Task));
        self.snapshots = Some(Snapshots { shared, tasks });
        Ok(())
    }

    /// Lets the chains and the administrator finish what they have begun.
    pub(super) fn stop_snapshots(&mut self) -> Result<(), String> {
        self.snapshots.iter().for_each(|snapshots| snapshots.shared.stops.set(true));
        let until = self.world.now().after(Duration::from_secs(90));
        while self.snapshots.as_ref().is_some_and(|snapshots| !snapshots.tasks.is_empty()) {
            if self.world.now() > until {
                return Err("the work with snapshots hangs".into());
            }
            self.step()?;
        }
        Ok(())
    }

    pub(super) fn check_snapshots(&mut self) -> Result<(), String> {
        if let Some(snapshots) = &mut self.snapshots {
            snapshots.tasks.push(Box::pin(snapshots.shared.clone().check_all()));
        }
        self.stop_snapshots()
    }
}

/// The same without faults, except that with even seeds a metadata server is killed again and again.
pub fn snapshots_meet_writers(seed: u64) -> Result<(), String> {
    let mut cluster = quiet(seed)?;
    cluster.begin_snapshots(seed, seed % 9 == 1)?;
    for round in 0..4 {
        cluster.run_for(Duration::from_millis(700))?;
        if seed.is_multiple_of(2) {
            let place = Place::Mds(round % cluster.mds.len());
            cluster.crash(place, shards::sim::CrashKind::Process);
            cluster.run_for(Duration::from_millis(200))?;
            cluster.start(place);
        }
    }
    cluster.stop_snapshots()?;
    cluster.check_snapshots()?;
    cluster.same_state_everywhere()
}

/// Each log entry takes longer than the longest round, and others keep the log busy. A tree without writers gets its
/// snapshot, and with even seeds is rolled back to an older one.
pub fn snapshot_meets_a_slow_log(seed: u64) -> Result<(), String> {
    let mut cluster = quiet(seed)?;
    let (admin, other) = (cluster.admin, cluster.clients[0]);
    let top = mkdir(&mut cluster, admin, "idle")?;
    let busy = mkdir(&mut cluster, admin, "busy")?;
    let to = created(cluster.ask(creation(top, 1))?)?.root;
    let rollback = snapshot(SnapshotRequest::Rollback { client: ClientId(0), file: top, to });
    let mut request = Some(if seed.is_multiple_of(2) { rollback } else { creation(top, 2) });
    let (tell, answer) = channel();
    cluster.world.speeds.disk_delay = (Duration::from_millis(400), Duration::from_millis(450));
    for turn in 0..1500 {
        let link = make(busy, turn.to_string(), FileKind::Symlink, Box::new(drop));
        cluster.world.message::<ClientCore>(other, link);
        if let Some(request) = request.take_if(|_| turn == 50) {
            let tell = tell.clone();
            let done = Box::new(move |result| drop(tell.send(result)));
            cluster.world.message::<ClientCore>(admin, Call::Mds { request, done });
        }
        cluster.run_for(Duration::from_millis(20))?;
        if let Ok(result) = answer.try_recv() {
            return result.map(drop).map_err(|why| format!("a tree without writers is refused: {why}"));
        }
    }
    Err("the request about a tree without writers is not answered".into())
}

/// A writer is cut off with a write in progress, and the file is rolled back once its lease has ended. It must not repeat
/// the write when it returns.
pub fn rollback_meets_a_lost_writer(seed: u64) -> Result<(), String> {
    let mut stage = Stage::with_one_chunk(seed)?;
    stage.hand_to_client(LeaseMode::Write)?;
    let (file, client) = (stage.file, ClientId(0));
    let to = created(stage.cluster.ask(creation(file, 1))?)?.root;
    let rollback = snapshot(SnapshotRequest::Rollback { client, file, to });
    if stage.cluster.ask(rollback.clone()).is_ok() {
        return Err("a file that is open for writing was rolled back".into());
    }
    stage.isolate(Place::Client(0));
    stage.begin_write(0..1, 2)?;
    stage.wait_ms(4000)?;
    stage.cluster.ask(rollback)?;
    stage.cluster.world.heal_all();
    stage.wait_ms(5000)?;
    let _ = stage.close(LeaseMode::Write);
    stage.open(stage.cluster.admin, LeaseMode::Read)?;
    stage.finish()
}

/// A rollback takes many log entries, and with even seeds its master dies after the first. A reader that has seen the top of
/// the tree rolled back must see all of it so, and the requester is answered only then.
pub fn rollback_meets_a_reader(seed: u64) -> Result<(), String> {
    let mut cluster = quiet(seed)?;
    let (admin, reader) = (cluster.admin, cluster.clients[0]);
    let top = mkdir(&mut cluster, admin, "taken")?;
    let [a, z] = ["a", "z"]
        .map(|name| cluster.admin("mkdir", |done| make(top, name.into(), FileKind::Directory, done)));
    let (a, z) = (a?.file, z?.file);
    cluster.make_large(z)?;
    if seed.is_multiple_of(3) {
        cluster.set_property(top, wire::property::QUOTA, "1G")?;
    }
    let to = created(cluster.ask(creation(top, 1))?)?.root;
    for parent in [top, a] {
        cluster.admin("link", |done| make(parent, "new".into(), FileKind::Symlink, done))?;
    }
    let has_new = |cluster: &mut Cluster, path: &str| {
        let request = MdsRequest::Resolve { path: format!("/{path}/new") };
        cluster.client_does(reader, "resolve", |done| Call::Mds { request, done }).is_ok()
    };
    if !has_new(&mut cluster, "taken/a") {
        return Err("the reader does not see the new name".into());
    }
    let (tell, answer) = channel();
    let request = snapshot(SnapshotRequest::Rollback { client: ClientId(0), file: top, to });
    let done = Box::new(move |result| drop(tell.send(result)));
    cluster.world.message::<ClientCore>(admin, Call::Mds { request, done });
    let is_in_progress = |cluster: &Cluster| {
        cluster.newest_state().is_some_and(|s| s.snapshots().being_rolled_back().is_some())
    };
    while cluster.newest_state().is_none_or(|state| state.lookup(top, "new").is_ok()) {
        cluster.step()?;
    }
    if !is_in_progress(&cluster) || answer.try_recv().is_ok() {
        return Err("the rollback has taken one entry, or was answered before its last".into());
    }
    if seed.is_multiple_of(2) {
        cluster.restart_master()?;
    }
    if has_new(&mut cluster, "taken/a") {
        return Err("a reader sees a tree that is partly rolled back".into());
    }
    cluster.run_for(Duration::from_secs(3))?;
    match answer.try_recv() {
        Ok(Ok(MdsReply::Done)) => cluster.same_state_everywhere(),
        other => Err(format!("the rollback is answered with {other:?}")),
    }
}
