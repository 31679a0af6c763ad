//! The workload of coding runs. Clients write, discard, truncate, search and read a few small images, several operations
//! at a time. The administrator switches the encoding, and makes and removes clones and snapshots.
//!
//! All of them are futures, which [`Work::turn`] polls. The steps of jobs cut their pauses short, so that few operations
//! are enough to meet each step.

use super::contents::{CELL_BYTES, Contents, fill, value_of};
use super::plan::{Ending, Images};
use super::set_encoding;
use crate::registers::UNWRITTEN;
use crate::simulator::Report;
use crate::simulator::cluster::Cluster;
use crate::simulator::hosts::create;
use crate::simulator::plan::Place;
use crate::simulator::snapshots::{created, creation, snapshot};
use crate::simulator::workload::OLDEST_HOLE;
use client::call::SeekFor;
use client::{Call, ClientCore, ClientError, Done, WriteHow};
use shards::sim::{HostId, Rng, World};
use shards::{BufMut, Timestamp};
use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::ops::Range;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Waker};
use std::time::Duration;
use wire::coding::{CodingRequest, Encoding};
use wire::mds_api::{AttrChange, LeaseMode, MdsReply, MdsRequest, SnapshotRequest};
use wire::{ClientId, FileId, ROOT, Status};

const MAX_IMAGES: usize = 3;
/// From so many operations on, steps of jobs end no pause.
const MAX_HURRIED_OPS: u64 = 200;
/// A clone is refused while the writer of its file settles.
const CLONE_TRIES: u32 = 30;
const FINISH_WITHIN: Duration = Duration::from_secs(90);

type Task<'a> = Pin<Box<dyn Future<Output = Result<(), Stop>> + 'a>>;

/// Why a task ends early.
enum Stop {
    /// An operation has failed, as it may under faults.
    Failed,
    Defect(String),
}

#[derive(Clone, Copy, PartialEq, Debug)]
enum How {
    Write,
    Discard,
    /// The file is truncated, and gets its size back.
    Truncate,
}

#[derive(Clone, PartialEq, Debug)]
struct Change {
    how: How,
    cells: Range<u32>,
    value: u64,
}

#[derive(Default)]
struct Image {
    file: FileId,
    is_snapshot: bool,
    /// `None` for the first one, which stays.
    removal: Option<MdsRequest>,
    contents: RefCell<Contents>,
    /// In progress, or failed: the next writer repeats those.
    unfinished: RefCell<Vec<Change>>,
    has_writer: Cell<bool>,
}

/// One `open` of an image.
#[derive(Clone, Copy)]
struct Session<'a> {
    image: &'a Image,
    mode: LeaseMode,
    /// By its number; the administrator comes last.
    user: usize,
    /// How often the user had crashed.
    crashes: u64,
}

/// Has the tasks polled when a call has ended, or was dropped by a crash.
struct Alarm(Arc<AtomicBool>);

impl Drop for Alarm {
    fn drop(&mut self) {
        self.0.store(true, Relaxed);
    }
}

struct Shared {
    plan: Images,
    encoding: Encoding,
    hosts: Vec<(HostId, Cell<u64>)>,
    images: RefCell<Vec<Rc<Image>>>,
    rng: RefCell<Rng>,
    outbox: RefCell<Vec<(HostId, Call)>>,
    is_woken: Arc<AtomicBool>,
    now: Cell<Timestamp>,
    /// The end of the first pause.
    wake_at: Cell<Timestamp>,
    job_steps: Cell<u64>,
    last_value: Cell<u64>,
    stops: Cell<bool>,
    /// More fragments are lost than the encoding survives, so reads may fail for good.
    has_lost_data: Cell<bool>,
    report: RefCell<Report>,
}

pub(in crate::simulator) struct Work {
    shared: Rc<Shared>,
    tasks: Vec<Task<'static>>,
}

fn bytes_of(cells: &Range<u32>) -> (u64, usize) {
    (u64::from(cells.start) * CELL_BYTES as u64, cells.len() * CELL_BYTES)
}

/// Polls the tasks, and removes those that have ended. Returns the first defect.
fn poll_all(tasks: &mut Vec<Task<'_>>) -> Result<(), String> {
    let mut defect = None;
    tasks.retain_mut(|task| match task.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Pending => true,
        Poll::Ready(result) => {
            if let Err(Stop::Defect(why)) = result {
                defect.get_or_insert(why);
            }
            false
        }
    });
    defect.map_or(Ok(()), Err)
}

impl Shared {
    fn below(&self, bound: usize) -> usize {
        self.rng.borrow_mut().below(bound as u64) as usize
    }

    fn next_value(&self) -> u64 {
        self.last_value.replace(self.last_value.get() + 1) + 1
    }

    fn admin(&self) -> usize {
        self.hosts.len() - 1
    }

    fn count(&self, what: &'static str) {
        *self.report.borrow_mut().coding.entry(what).or_default() += 1;
    }

    fn areas(&self) -> impl DoubleEndedIterator<Item = Range<u32>> {
        self.plan.areas.iter().map(|blocks| 2 * blocks.start..2 * blocks.end)
    }

    fn end(&self) -> u32 {
        self.areas().next_back().expect("an image has an area").end
    }

    fn any_image(&self) -> Rc<Image> {
        let images = self.images.borrow();
        images[self.below(images.len())].clone()
    }

    async fn call<T: Send + 'static>(
        &self,
        user: usize,
        call: impl FnOnce(Done<T>) -> Call,
    ) -> client::Result<T> {
        let slot = Arc::new(Mutex::new(None));
        let (into, alarm) = (slot.clone(), Alarm(self.is_woken.clone()));
        let done = Box::new(move |result| {
            *into.lock().expect("one thread") = Some(result);
            drop(alarm);
        });
        self.outbox.borrow_mut().push((self.hosts[user].0, call(done)));
        // A simulated crash does not free all memory of its process, so it may keep the call.
        let crashes = self.hosts[user].1.get();
        let has_ended = || Arc::strong_count(&slot) == 1 || self.hosts[user].1.get() != crashes;
        poll_fn(|_| if has_ended() { Poll::Ready(()) } else { Poll::Pending }).await;
        let result =
            slot.lock().expect("one thread").take().unwrap_or(Err(ClientError::Closed("it has crashed")));
        let mut report = self.report.borrow_mut();
        match &result {
            Ok(_) => report.done_ops += 1,
            Err(error) => {
                report.failed_ops += 1;
                *report.errors.entry(format!("{:?}", error.status())).or_default() += 1;
            }
        }
        result
    }

    async fn ask(&self, request: MdsRequest) -> client::Result<MdsReply> {
        self.call(self.admin(), |done| Call::Mds { request, done }).await
    }

    /// A call about an open image.
    async fn does<T: Send + 'static>(
        &self,
        session: Session<'_>,
        call: impl FnOnce(Done<T>) -> Call,
    ) -> Result<T, Stop> {
        if self.hosts[session.user].1.get() != session.crashes {
            return Err(Stop::Failed);
        }
        self.call(session.user, call).await.map_err(|error| match error.status() {
            Some(Status::Damaged) if !self.has_lost_data.get() => {
                Stop::Defect(format!("file {} is reported as damaged: {error}", session.image.file))
            }
            _ => Stop::Failed,
        })
    }

    /// For up to this long, or until jobs have taken so many steps.
    async fn pause(&self, most_ms: usize, steps: Option<u64>) {
        let end = self.now.get().after(Duration::from_millis(1 + self.below(most_ms) as u64));
        let (last_step, stopped) =
            (steps.map_or(u64::MAX, |steps| self.job_steps.get() + steps), self.stops.get());
        poll_fn(|_| {
            self.wake_at.set(self.wake_at.get().min(end));
            let is_over =
                self.now.get() >= end || self.job_steps.get() >= last_step || self.stops.get() != stopped;
            if is_over { Poll::Ready(()) } else { Poll::Pending }
        })
        .await
    }

    /// Runs `work` while the image is open.
    async fn with_open(
        &self,
        (user, image, mode): (usize, &Image, LeaseMode),
        work: impl AsyncFnOnce(Session<'_>) -> Result<(), Stop>,
    ) -> Result<(), Stop> {
        let (session, file) = (Session { image, mode, user, crashes: self.hosts[user].1.get() }, image.file);
        self.does(session, |done| Call::Open { file, mode, done }).await?;
        let result = work(session).await;
        let _ = self.does(session, |done| Call::Close { file, mode, done }).await;
        result
    }

    fn saw(
        &self,
        session: Session<'_>,
        cell: u32,
        value: Result<u64, String>,
        began: Timestamp,
    ) -> Result<(), Stop> {
        let age = if session.mode == LeaseMode::Look { OLDEST_HOLE } else { Duration::ZERO };
        let since = Timestamp(began.0.saturating_sub(age.as_nanos() as u64));
        value.and_then(|value| session.image.contents.borrow_mut().saw(cell, value, since)).map_err(|why| {
            Stop::Defect(format!(
                "file {}, user {}, {:?}: {why}",
                session.image.file, session.user, session.mode
            ))
        })
    }

    async fn read(&self, session: Session<'_>, cells: Range<u32>) -> Result<(), Stop> {
        let (file, (offset, len), began) = (session.image.file, bytes_of(&cells), self.now.get());
        let data = self.does(session, |done| Call::Read { file, offset, len, done }).await?;
        let mut found = data.chunks(CELL_BYTES);
        cells
            .into_iter()
            .try_for_each(|cell| self.saw(session, cell, value_of(found.next().unwrap_or(&[]), cell), began))
    }

    /// All that SEEK_DATA passes must be zeros.
    async fn seek(&self, session: Session<'_>, first: u32) -> Result<(), Stop> {
        let (file, within, began) =
            (session.image.file, bytes_of(&(first..first)).0..u64::MAX, self.now.get());
        let found = self.does(session, |done| Call::Seek { file, within, what: SeekFor::Data, done }).await?;
        let passed = first..found.map_or(self.end(), |at| (at / CELL_BYTES as u64) as u32);
        passed.into_iter().try_for_each(|cell| self.saw(session, cell, Ok(UNWRITTEN), began))
    }

    /// Does nothing if another change of these cells is unfinished.
    async fn change(&self, session: Session<'_>, change: Change) -> Result<(), Stop> {
        let Session { image, .. } = session;
        let overlaps =
            |other: &Change| other.cells.start < change.cells.end && change.cells.start < other.cells.end;
        if image.unfinished.borrow().iter().any(overlaps) {
            return Ok(());
        }
        image.contents.borrow_mut().begin_change(change.cells.clone(), change.value, self.now.get());
        image.unfinished.borrow_mut().push(change.clone());
        self.carry_out(session, change).await
    }

    async fn carry_out(&self, session: Session<'_>, change: Change) -> Result<(), Stop> {
        let (file, (offset, len)) = (session.image.file, bytes_of(&change.cells));
        match change.how {
            How::Write => {
                let mut data = BufMut::scratch(len);
                let cells = data.chunks_mut(CELL_BYTES).zip(change.cells.clone());
                cells.for_each(|(bytes, cell)| fill(bytes, change.value, cell));
                let (data, how) = (data.freeze(), WriteHow::default());
                self.does(session, |done| Call::Write { file, offset, data, how, done }).await?
            }
            How::Discard => {
                self.does(session, |done| Call::Zero { file, offset, len: len as u64, keep_size: true, done })
                    .await?
            }
            How::Truncate => {
                let change = AttrChange { size_bytes: Some(offset), ..AttrChange::default() };
                self.does(session, |done| Call::SetAttr { file, change, done }).await?;
                self.does(session, |done| Call::Reserve { file, offset, len: len as u64, done }).await?;
                self.does(session, |done| Call::Sync { file, done }).await?
            }
        }
        session.image.contents.borrow_mut().end_change(change.cells.clone(), self.now.get());
        session.image.unfinished.borrow_mut().retain(|other| *other != change);
        Ok(())
    }

    async fn repeat_unfinished(&self, session: Session<'_>) -> Result<(), Stop> {
        let unfinished = session.image.unfinished.borrow().clone();
        for change in unfinished {
            self.carry_out(session, change).await?;
        }
        Ok(())
    }

    /// Mostly a few whole blocks.
    fn pick_cells(&self) -> Range<u32> {
        let area = self.areas().nth(self.below(self.plan.areas.len())).expect("one of them");
        let (first, count) = match self.below(10) {
            0 => (0, area.len()),
            1 => (self.below(area.len()), 1 + self.below(4)),
            _ => (self.below(area.len()) & !1, 2 * [1, 1, 2, 3][self.below(4)]),
        };
        area.start + first as u32..area.end.min(area.start + (first + count) as u32)
    }

    async fn operate(&self, session: Session<'_>) -> Result<(), Stop> {
        let cells = self.pick_cells();
        let to_the_end = cells.start..self.end();
        let changes = session.mode == LeaseMode::Write && self.below(self.plan.changes_one_in) == 0;
        let (how, cells, value) = match self.below(30) + if changes { 30 } else { 0 } {
            0 => {
                return self
                    .read(session, cells.start.saturating_sub(16)..self.end().min(cells.end + 48))
                    .await;
            }
            1..=2 => return self.seek(session, cells.start).await,
            3..=29 => return self.read(session, cells).await,
            30 if self.below(2) == 0 => (How::Truncate, to_the_end, UNWRITTEN),
            30 => (How::Discard, to_the_end, UNWRITTEN),
            31..=36 => (How::Discard, cells, UNWRITTEN),
            37 => (How::Write, cells, UNWRITTEN),
            _ => (How::Write, cells, self.next_value()),
        };
        let first = cells.start..cells.end.min(cells.start + 8);
        self.change(session, Change { how, cells, value }).await?;
        if self.below(3) == 0 { self.read(session, first).await } else { Ok(()) }
    }

    async fn operate_for_a_while(&self, session: Session<'_>, count: usize) -> Result<(), Stop> {
        for _ in (0..count).take_while(|_| !self.stops.get()) {
            self.operate(session).await?;
            let is_hurried = self.report.borrow().done_ops < MAX_HURRIED_OPS;
            if self.below(3) > 0 {
                self.pause(400, is_hurried.then(|| 1 + self.below(6) as u64)).await;
            }
        }
        Ok(())
    }

    async fn run_client(self: Rc<Self>, user: usize) -> Result<(), Stop> {
        while !self.stops.get() {
            let image = self.any_image();
            let mode = match self.below(5) {
                _ if image.has_writer.get() => LeaseMode::Look,
                0 => LeaseMode::Read,
                _ if image.is_snapshot => LeaseMode::Read,
                _ => LeaseMode::Write,
            };
            let (workers, count) = match mode {
                LeaseMode::Write => (1 + self.below(3), 5 + self.below(20)),
                LeaseMode::Read => (1 + self.below(2), 3 + self.below(10)),
                _ => (1, 3),
            };
            let work = async |session: Session<'_>| {
                if mode == LeaseMode::Write {
                    self.repeat_unfinished(session).await?;
                }
                let worker = |_| Box::pin(self.operate_for_a_while(session, count)) as Task;
                let mut tasks: Vec<Task> = (0..workers).map(worker).collect();
                poll_fn(|_| match poll_all(&mut tasks) {
                    Ok(()) if !tasks.is_empty() => Poll::Pending,
                    result => Poll::Ready(result.map_err(Stop::Defect)),
                })
                .await
            };
            image.has_writer.update(|has| has || mode == LeaseMode::Write);
            let result = self.with_open((user, &image, mode), work).await;
            image.has_writer.update(|has| has && mode != LeaseMode::Write);
            drop(image);
            if let Err(Stop::Defect(_)) = result {
                return result;
            }
            self.pause(150, None).await;
        }
        Ok(())
    }

    /// As `pstorage encode`, which also hurries a thaw.
    async fn hurry(&self) {
        let files: Vec<FileId> = self.images.borrow().iter().map(|image| image.file).collect();
        for file in files {
            let _ = self.ask(MdsRequest::Coding(CodingRequest::Encode { file }.into())).await;
        }
    }

    /// A copy whose making seems to fail may exist all the same. Nobody uses that.
    async fn copy(&self, original: &Image, is_snapshot: bool) {
        let (file, number, began, client) = (original.file, self.next_value(), self.now.get(), ClientId(0));
        let name = format!("clone{number}");
        let request = match is_snapshot {
            true => creation(file, number),
            false => MdsRequest::Clone { client, file, parent: ROOT, name: name.clone() },
        };
        for _ in 0..CLONE_TRIES {
            let (file, removal) = match self.ask(request.clone()).await {
                Ok(MdsReply::Attr(attr)) => {
                    (attr.file, MdsRequest::Unlink { client, parent: ROOT, name, directory: false })
                }
                Ok(reply) => {
                    let info = created(reply).expect("a snapshot is answered with itself");
                    (info.root, snapshot(SnapshotRequest::Delete { client, file, id: info.id }))
                }
                Err(error) if matches!(error.status(), Some(Status::FileBusy | Status::HolderAway)) => {
                    self.pause(10, None).await;
                    continue;
                }
                Err(_) => return,
            };
            let contents = RefCell::new(original.contents.borrow().cloned(began));
            let image = Image { file, is_snapshot, removal: Some(removal), contents, ..Image::default() };
            self.count(if is_snapshot { "snapshots" } else { "clones" });
            return self.images.borrow_mut().push(Rc::new(image));
        }
    }

    async fn administer(self: Rc<Self>) -> Result<(), Stop> {
        let mut encoding = Some(self.encoding);
        self.hurry().await;
        loop {
            let steps = (self.below(3) == 0).then(|| 1 + self.below(20) as u64);
            self.pause(700, steps).await;
            if self.stops.get() {
                break;
            }
            let (count, kind) = (self.images.borrow().len(), self.below(6));
            // The copy of the metadata knows only the first image.
            if kind < 2 && count < MAX_IMAGES && self.plan.ending != Ending::Recovery {
                // Snapshots go with their file, so only the one that stays gets any.
                let original = self.any_image();
                self.copy(&original, kind == 0 && original.removal.is_none()).await;
            } else if kind == 0 {
                let is_unused = |image: &Rc<Image>| image.removal.is_some() && Rc::strong_count(image) == 1;
                let Some(at) = self.images.borrow().iter().position(is_unused) else { continue };
                let removal = self.images.borrow_mut().remove(at).removal.clone();
                let _ = self.ask(removal.expect("just seen")).await;
            } else if kind == 2 || encoding.is_none() {
                let choices = [None, None, Some(self.plan.other), Some(self.encoding)];
                let others: Vec<_> = choices.into_iter().filter(|other| *other != encoding).collect();
                encoding = others[self.below(others.len())];
                let _ = self.ask(set_encoding(encoding)).await;
                self.hurry().await;
            } else {
                self.hurry().await;
            }
        }
        Ok(())
    }

    /// The administrator opens each image that may be opened so, and tries `work` until it succeeds.
    async fn with_each(
        &self,
        mode: LeaseMode,
        work: impl AsyncFn(Session<'_>) -> Result<(), Stop>,
    ) -> Result<(), Stop> {
        let images = self.images.borrow().clone();
        let needs_it = |image: &&Rc<Image>| mode != LeaseMode::Write || !image.unfinished.borrow().is_empty();
        for image in images.iter().filter(needs_it) {
            while let Err(stop) = self.with_open((self.admin(), image, mode), &work).await {
                match stop {
                    Stop::Failed => self.pause(200, None).await,
                    defect => return Err(defect),
                }
            }
        }
        Ok(())
    }

    async fn read_all(self: Rc<Self>) -> Result<(), Stop> {
        self.with_each(LeaseMode::Write, async |session| self.repeat_unfinished(session).await).await?;
        self.with_each(LeaseMode::Read, async |session| {
            for area in self.areas() {
                match self.read(session, area).await {
                    Err(Stop::Failed) if self.has_lost_data.get() => {
                        self.count("reads refused beyond M losses")
                    }
                    result => result?,
                }
            }
            self.seek(session, 0).await
        })
        .await
    }

    /// Some areas stay holes, and some have holes.
    async fn fill_first(self: Rc<Self>) -> Result<(), Stop> {
        let image = self.any_image();
        let fill = async |session: Session<'_>| {
            for (nth, area) in self.areas().enumerate() {
                let first = if nth > 0 && self.below(4) == 0 { area.start + 2 } else { area.start };
                if first < area.end {
                    let change = Change { how: How::Write, cells: first..area.end, value: self.next_value() };
                    self.change(session, change).await?;
                }
            }
            let (file, len) = (image.file, bytes_of(&(0..self.end())).1 as u64);
            self.does(session, |done| Call::Reserve { file, offset: 0, len, done }).await
        };
        let filled = self.with_open((self.admin(), &image, LeaseMode::Write), fill).await;
        filled.map_err(|_| Stop::Defect("the first image can't be written".into()))
    }
}

impl Work {
    /// Takes answers, and sends the requests that are due. `has_stepped`: a job has begun a step.
    pub fn turn(&mut self, world: &mut World, has_stepped: bool) -> Result<(), String> {
        let shared = &self.shared;
        if !(shared.is_woken.swap(false, Relaxed) || has_stepped || world.now() >= shared.wake_at.get()) {
            return Ok(());
        }
        shared.job_steps.update(|steps| steps + u64::from(has_stepped));
        shared.now.set(world.now());
        shared.wake_at.set(Timestamp(u64::MAX));
        poll_all(&mut self.tasks)?;
        for (host, call) in shared.outbox.take() {
            if world.is_up(host) {
                world.note(|world| format!("{} calls {}", world.name(host), describe(&call)));
                world.message::<ClientCore>(host, call);
            }
        }
        Ok(())
    }

    pub fn client_crashed(&self, client: usize) {
        self.shared.hosts[client].1.update(|crashes| crashes + 1);
    }
}

fn describe(call: &Call) -> String {
    match call {
        Call::Read { file, offset, len, .. } => format!("Read of file {file} at {offset} for {len}"),
        Call::Write { file, offset, data, .. } => {
            format!("Write of file {file} at {offset} for {}", data.len())
        }
        Call::Zero { file, offset, len, .. } => format!("Zero of file {file} at {offset} for {len}"),
        Call::SetAttr { file, change, .. } => format!("SetAttr of file {file} to {:?}", change.size_bytes),
        Call::Open { file, mode, .. } => format!("Open of file {file}, {mode:?}"),
        Call::Mds { request, .. } => format!("{request:?}"),
        other => format!("{other:?}"),
    }
}

impl Cluster {
    fn shared(&self) -> Rc<Shared> {
        self.images.as_ref().expect("the images exist").shared.clone()
    }

    fn spawn(&mut self, task: impl Future<Output = Result<(), Stop>> + 'static) {
        let work = self.images.as_mut().expect("the images exist");
        work.tasks.push(Box::pin(task));
        work.shared.is_woken.store(true, Relaxed);
    }

    fn finish_tasks(&mut self, what: &str) -> Result<(), String> {
        let until = self.world.now().after(FINISH_WITHIN);
        while self.images.as_ref().is_some_and(|work| !work.tasks.is_empty()) {
            if self.world.now() > until {
                let errors = self.shared().report.borrow().errors.clone();
                return Err(format!("{what} hangs; errors {errors:?}{}", self.explain_coding()));
            }
            self.step()?;
        }
        Ok(())
    }

    pub(super) fn create_images(&mut self, seed: u64, plan: &Images) -> Result<(), String> {
        let file = self.admin("create", |done| create(ROOT, "image".into(), false, done))?.attr.file;
        let shared = Rc::new(Shared {
            plan: plan.clone(),
            encoding: self.shape.encoding.expect("a coding run has an encoding"),
            hosts: self.clients.iter().chain([&self.admin]).map(|host| (*host, Cell::new(0))).collect(),
            images: RefCell::new(vec![Rc::new(Image { file, ..Image::default() })]),
            rng: RefCell::new(Rng::new(seed)),
            outbox: RefCell::default(),
            is_woken: Arc::default(),
            now: Cell::default(),
            wake_at: Cell::default(),
            job_steps: Cell::default(),
            last_value: Cell::default(),
            stops: Cell::default(),
            has_lost_data: Cell::default(),
            report: RefCell::default(),
        });
        self.images = Some(Work { shared: shared.clone(), tasks: Vec::new() });
        self.spawn(shared.fill_first());
        self.finish_tasks("the first write")?;
        self.admin("close", |done| Call::Close { file, mode: LeaseMode::Write, done })
    }

    pub(super) fn begin_work(&mut self) -> Result<(), String> {
        self.spawn(self.shared().administer());
        while self.shared().plan.is_sealed_first
            && self.coded.step.is_none_or(|(_, step)| step != ("attach", "end"))
        {
            self.step()?;
        }
        for user in 0..self.clients.len() {
            self.start(Place::Client(user));
            self.spawn(self.shared().run_client(user));
        }
        Ok(())
    }

    /// Lets everybody finish what they have begun.
    pub(super) fn stop_work(&mut self) -> Result<(), String> {
        self.shared().stops.set(true);
        self.shared().is_woken.store(true, Relaxed);
        self.finish_tasks("an operation")
    }

    /// Finishes the changes that have failed, and reads all images. With `has_lost_data` reads may fail.
    pub(super) fn read_images(&mut self, has_lost_data: bool) -> Result<(), String> {
        self.shared().has_lost_data.set(has_lost_data);
        self.spawn(self.shared().read_all());
        self.finish_tasks("the last read")
    }

    pub(super) fn report_work(&mut self, report: &mut Report) {
        let Report { done_ops, failed_ops, errors, coding, .. } = self.shared().report.take();
        (report.done_ops, report.failed_ops, report.errors) = (done_ops, failed_ops, errors);
        self.coded.counts.extend(coding);
    }
}
