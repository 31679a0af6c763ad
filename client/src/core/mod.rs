//! The control node: one [`shards::Node`] that holds the session with the metadata service, the leases,
//! the chunk maps and every request on its way.
//!
//! | file | subject |
//! |---|---|
//! | [`mds`] | session with the master MDS: finding it, requests executed exactly once |
//! | [`lanes`] | what lanes forward and hand over; their permits |
//! | [`parts`] | transfers through the node's own lane: one part = one frame to one chunk; retries |
//! | [`maps`] | which chunk lies where: cache, allocation, refresh after failures |
//! | [`file`] | an open file: lease, size, bytes, write-back, locks |
//! | [`locks`] | locks on ranges of bytes among all hosts; files that are kept without a lease |
//! | [`cache`], [`cached`] | the read cache on a local SSD: what it holds; moving its bytes |
//! | [`namespace`] | directories and attributes; delegations; cached names |
//! | [`throttle`] | limits and quotas of files |
//! | [`adoption`] | what a successor of this process needs; continuing the session of a predecessor |
//! | [`traces`] | where the time of requests went: tracing, and the log of slow ones |
//!
//! Steps that follow one another are closures ([`Then`]) that get the core back when the step before has ended.
//!
//! Invariants:
//! - every `Call` completes exactly once;
//! - two changes of a file that touch the same block never run at the same time ([`file::locks`]), so a
//!   read-modify-write of a block's part can't undo another write;
//! - bytes of a file behind its size are zero, or the file's tail is not yet known to be clean
//!   (`File::tail_clean`), in which case it is cleaned before the size grows over it.

mod adoption;
mod cache;
mod cached;
mod file;
mod lanes;
mod locks;
mod maps;
mod mds;
mod namespace;
mod parts;
mod throttle;
pub(crate) mod traces;
mod unreachable;

use crate::call::{Call, Done, Flocked, Stats, Takeover, WriteHow};
use crate::config::{ClientConfig, TICK};
use crate::data::LaneHost;
use crate::data::request::ToControl;
use crate::error::{ClientError, Result};
use crate::wait::{OnNoSpace, WaitReport};
use adoption::Adoption;
pub(crate) use adoption::{check_level, known_servers};
pub use cache::{ADMIT_AT_USES, Counts as CacheCounts, format::MAGIC as CACHE_MAGIC};
use cached::Cached;
pub use cached::check_cache_size;
use file::io::Durable;
use file::{File, Pages};
use lanes::Lanes;
use mds::Mds;
use namespace::Unlisted;
use namespace::ahead::Ahead;
use namespace::delegations::Delegations;
pub(crate) use namespace::is_linked;
pub use namespace::recent::LIFE as ATTRIBUTES_KEPT;
use namespace::recent::Recent;
pub(crate) use namespace::revalidate::MAX_OPEN_RACES;
use namespace::revalidate::{Checked, Pins};
use parts::{Part, Transfer};
use shards::numbers::ByNumber;
use shards::sorted::SortedMap;
use shards::{ConnId, Event, Io, Node, TimerId, Timestamp};
use std::time::Duration;
use traces::Traces;
pub use traces::{OnTraced, PartTrace};
use wire::mds_api::MdsRequest;
use wire::{FileId, LeaseId};

/// What to do when a step has ended.
type Then<T> = Box<dyn FnOnce(&mut ClientCore, &mut dyn Io, Result<T>) + Send>;
/// What to do when a time has come.
type Alarm = Box<dyn FnOnce(&mut ClientCore, &mut dyn Io) + Send>;

/// Timers of the client core carry this in their top byte.
const TIMER_SPACE: u64 = 0x06 << 56;
const TICK_TIMER: TimerId = TimerId(TIMER_SPACE);
/// How long a stopping client tries to give leases back. For acknowledged changes that are not durable it tries longer.
const STOP_WITHIN: Duration = Duration::from_secs(10);

/// Called with a file whose data may have changed without local caches noticing.
pub type OnLeaseLost = Box<dyn FnMut(FileId) + Send>;

pub struct ClientCore {
    config: ClientConfig,
    /// The cluster's feature level: decides what may be sent. Only rises.
    level: wire::FeatureLevel,
    mds: Mds,
    /// Which nodes were revoked.
    rules: wire::hello::Rules,
    /// The cluster requires encryption.
    encrypts: bool,
    lanes: Lanes,
    adoption: Adoption,
    files: SortedMap<FileId, File>,
    transfers: ByNumber<u64, Transfer>,
    parts: ByNumber<u64, Part>,
    /// Reads that were answered, and writes that were refused, while the session was not sure: repeated once it is.
    unsure_parts: Vec<u64>,
    recent: Recent,
    ahead: Ahead,
    unlisted: Option<Unlisted>,
    /// What other hosts had finished by then must be seen: a lock was granted.
    caches_dropped: Timestamp,
    pins: Pins,
    locks: locks::Locks,
    /// How long an `open` for writing waits for its turn.
    open_wait: Duration,
    delegations: Delegations,
    /// Files that nobody here uses any more. Their leases are given back in a moment.
    unused: Vec<FileId>,
    /// New files that were closed. Their data is written in a moment.
    unwritten: Vec<FileId>,
    /// Closed files: the version of which the kernel may have pages, and its size if the tail is clean.
    seen: SortedMap<FileId, (LeaseId, Option<u64>)>,
    alarms: SortedMap<u64, Alarm>,
    cached: Option<Box<Cached>>,
    last_id: u64,
    /// Bytes of programs that were answered and are not yet durable.
    waiting_bytes: usize,
    stats: Stats,
    on_lease_lost: Option<OnLeaseLost>,
    ticked_at: Timestamp,
    /// For how long this process has stood still, all told.
    stood_still: Duration,
    /// Whether the leases were certainly valid at the last tick.
    was_sure: bool,
    /// When the MDS was last told the times of writes to files that have not grown.
    told_times: Timestamp,
    traces: Traces,
    on_no_space: OnNoSpace,
    wait_report: WaitReport,
    throttles: throttle::Throttles,
    /// When the client began to stop.
    stopping: Option<Timestamp>,
    stop_said: bool,
}

impl ClientCore {
    pub fn new(config: ClientConfig) -> Self {
        let mds = Mds::new(&config.mds);
        let cached = config.cache.clone().and_then(Cached::new);
        ClientCore {
            lanes: Lanes::new(&config),
            locks: locks::Locks::default(),
            open_wait: config.busy_wait,
            adoption: Adoption::default(),
            config,
            level: wire::FeatureLevel::L1,
            mds,
            rules: wire::hello::Rules::default(),
            encrypts: false,
            files: SortedMap::new(),
            transfers: ByNumber::default(),
            parts: ByNumber::default(),
            unsure_parts: Vec::new(),
            recent: Recent::default(),
            ahead: Ahead::default(),
            unlisted: None,
            caches_dropped: Timestamp(0),
            pins: Pins::new(),
            delegations: Delegations::default(),
            unused: Vec::new(),
            unwritten: Vec::new(),
            seen: SortedMap::new(),
            alarms: SortedMap::new(),
            cached,
            last_id: 0,
            waiting_bytes: 0,
            stats: Stats::default(),
            on_lease_lost: None,
            ticked_at: Timestamp(0),
            stood_still: Duration::ZERO,
            was_sure: false,
            told_times: Timestamp(0),
            traces: Traces::default(),
            on_no_space: OnNoSpace::default(),
            wait_report: WaitReport::default(),
            throttles: Default::default(),
            stopping: None,
            stop_said: false,
        }
    }

    /// `notify` is called on the core's thread with each file whose lease was lost.
    pub fn on_lease_lost(mut self, notify: OnLeaseLost) -> Self {
        self.on_lease_lost = Some(notify);
        self
    }

    /// Sets what writes do when their quota or the cluster is full.
    pub fn on_no_space(mut self, what: OnNoSpace) -> Self {
        self.on_no_space = what;
        self
    }

    /// The cluster's feature level, as far as this client has learned it.
    pub fn level(&self) -> wire::FeatureLevel {
        self.level
    }

    /// The id of the session with the metadata service, while there is one.
    pub fn session(&self) -> Option<wire::ClientId> {
        self.mds.client()
    }

    fn next_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    /// Runs `alarm` no earlier than after `wait`.
    fn after(&mut self, io: &mut dyn Io, wait: Duration, alarm: Alarm) {
        let id = self.next_id();
        self.alarms.insert(id, alarm);
        io.set_timer(io.now().after(wait), TimerId(TIMER_SPACE | id));
    }

    fn on_timer(&mut self, io: &mut dyn Io, id: TimerId) {
        if id == TICK_TIMER {
            self.tick(io);
            io.set_timer(io.now().after(TICK), TICK_TIMER);
        } else if let Some(alarm) = self.alarms.remove(&(id.0 & !TIMER_SPACE)) {
            alarm(self, io);
        }
    }

    fn tick(&mut self, io: &mut dyn Io) {
        let now = io.now();
        let pause = now.since(std::mem::replace(&mut self.ticked_at, now).after(TICK));
        if pause > self.config.silence / 4 {
            self.stood_still(pause, now);
        }
        self.mds_tick(io);
        self.lanes_tick(io);
        self.deliver(io);
        self.parts_tick(io);
        self.gather_tick(io);
        self.cache_tick(io);
        self.leases_tick(io);
        self.locks_tick(io);
        self.delegations_tick(io);
        self.usage_tick(io);
        self.keep_all();
        self.traces_tick(now);
        self.stop_if_done(io);
    }

    /// What arrived while this process stood still has not been read yet: no server was silent, and no request has
    /// waited for that long. The session may have ended all the same.
    fn stood_still(&mut self, pause: Duration, now: Timestamp) {
        self.stood_still += pause;
        for part in self.parts.values_mut() {
            part.began = part.began.after(pause).min(now);
        }
        self.mds.paused(pause, now);
    }

    fn on_frame(&mut self, io: &mut dyn Io, conn: ConnId, raw: shards::RawFrame) {
        if self.mds.conn() != Some(conn) {
            return self.lanes.own.on_frame(io, conn, raw);
        }
        self.note_lane_writes(io);
        let frame = match wire::Frame::decode(raw) {
            Ok(frame) => frame,
            Err(error) => {
                tracing::warn!(?conn, %error, "bad_frame");
                let why = format!("sent a bad frame: {error}");
                io.close(conn);
                return self.on_closed(io, conn, why);
            }
        };
        self.mds_frame(io, frame);
        self.update_lanes(io);
    }

    fn on_closed(&mut self, io: &mut dyn Io, conn: ConnId, why: String) {
        if self.mds.conn() == Some(conn) {
            self.mds_lost(io, why);
        } else {
            self.lanes.own.on_closed(io, conn, why);
        }
    }

    fn on_call(&mut self, io: &mut dyn Io, call: Call) {
        if self.stopping.is_some() && !matches!(call, Call::Close { .. } | Call::Lane(_)) {
            return refuse(call, ClientError::Closed("the client is stopping"));
        }
        self.stats.fsyncs += u64::from(matches!(call, Call::Sync { .. } | Call::SyncNames { .. }));
        match call {
            Call::Through { handle, call } => match self.check_handle(handle) {
                Ok(()) => self.on_call(io, *call),
                Err(lost) => refuse(*call, lost),
            },
            Call::Ready { done } => self.when_ready(
                io,
                Box::new(|core, io, ready| {
                    let tell: Then<()> =
                        Box::new(move |core, _, _| done(ready.map(|_| core.mds.lease_timeout())));
                    core.when_cache_settled(io, tell);
                }),
            ),
            Call::Stats { done } => self.stats(io, done),
            Call::Mds { request: MdsRequest::SetXattr { ref name, .. }, .. }
                if self.level < wire::FeatureLevel::L4 && wire::mds_api::is_acl(name) =>
            {
                refuse(call, self.lacks_level("an ACL"));
            }
            // The MDS must hear of earlier writes first: they take capabilities away.
            Call::Mds { request: request @ MdsRequest::SetXattr { file, .. }, done } => {
                let set: Then<()> = Box::new(move |core, io, _| core.mds_call(io, request, pass(done)));
                self.tell_written(io, file, set);
            }
            Call::Mds { request: MdsRequest::Rename { to_parent, ref to_name, .. }, .. }
                if !self.unused.is_empty() && !self.recent.lacks_name(to_parent, to_name) =>
            {
                // A new file replaces one that other hosts read. Without a lease they could not keep it from being
                // replaced in turn.
                self.release_unused(io);
                self.on_call(io, call);
            }
            Call::Mds { request: MdsRequest::Usage(usage), done }
                if self.level < wire::FeatureLevel::L4
                    && matches!(*usage, wire::usage::UsageRequest::Space { .. }) =>
            {
                self.mds_call(io, MdsRequest::StatFs, pass(done))
            }
            Call::Mds { request, done } => self.mds_call(io, request, pass(done)),
            Call::Posix(call) => self.on_posix(io, call),
            Call::Lookup { parent, name, done } => self.lookup(io, parent, name, pass(done)),
            Call::GetAttr { file, done } => self.get_attr(io, file, pass(done)),
            Call::SetAttr { file, change, done } => self.set_attr(io, file, change, pass(done)),
            Call::ReadDir { directory, after, limit, done } => {
                self.read_dir(io, directory, after, limit, pass(done))
            }
            Call::Open { file, mode, done } => self.open(io, file, mode, pass(done)),
            Call::Create { parent, name, mode, uid, gid, exclusive, may_wait, done } => {
                let new = namespace::NewFile { parent, name, mode, uid, gid, exclusive, may_wait };
                self.create(io, new, pass(done))
            }
            Call::Unlink { parent, name, done } => self.unlink(io, parent, name, pass(done)),
            Call::Make { parent, name, kind, mode, uid, gid, target, done } => {
                self.make(io, namespace::NewName { parent, name, kind, mode, uid, gid, target }, pass(done))
            }
            Call::Close { file, mode: mode @ wire::mds_api::LeaseMode::Write, done }
                if self.owes_account(file) =>
            {
                let close: Then<()> = Box::new(move |core, io, _| core.close(io, file, mode, pass(done)));
                self.account_space(file, close)(self, io, Ok(()));
            }
            Call::Close { file, mode, done } => self.close(io, file, mode, pass(done)),
            Call::Read { file, offset, len, done } => self.read_in_turn(io, file, offset, len, pass(done)),
            Call::Write { file, offset, data, how, done } => {
                let then = self.answer_in_turn(file, data.len(), pass(done));
                self.write_as(io, file, offset, data, how, then)
            }
            Call::Append { file, offset, data, how, done } => {
                let then = self.answer_in_turn(file, data.len(), pass(done));
                self.append(io, file, offset, data, how, then)
            }
            Call::Flush { file, done } => self.flush(io, file, self.account_space(file, pass(done))),
            Call::Sync { file, done } => self.sync(io, file, pass(done)),
            Call::SyncNames { directory, done } => self.sync_names(io, directory, pass(done)),
            Call::Zero { file, offset, len, keep_size, done } => {
                let then = self.answer_in_turn(file, 0, pass(done));
                self.zero(io, file, offset, len, keep_size, then)
            }
            Call::Reserve { file, offset, len, done } => self.reserve(io, file, offset, len, pass(done)),
            Call::DropPrivileges { file, done } => self.drop_privileges(io, file, pass(done)),
            Call::Seek { file, within, what, done } => self.seek(io, file, within, what, pass(done)),
            Call::Extents { file, index, relative, done } => {
                self.list_extents(io, file, index, relative, pass(done))
            }
            Call::Map { file, done } => self.file_map(io, file, pass(done)),
            Call::Flock { file, owner, lock, waits, done } => {
                let answered: Then<Flocked> = Box::new(move |core, io, locked| {
                    if lock.is_some() && matches!(locked, Ok(Flocked::Yes)) {
                        core.drop_caches(io);
                    }
                    done(locked);
                });
                self.flock(io, file, owner, lock, waits, answered)
            }
            Call::Interrupt { waits } => self.interrupt(io, waits),
            Call::Walk { parent, name, path, freshness, done } => {
                self.walk(io, parent, name, path, freshness, pass(done))
            }
            Call::Revalidate { path, done } => {
                let checked: Then<Checked> =
                    Box::new(move |_, _, checked| done(checked.map(|checked| checked.is_valid)));
                self.revalidate(io, path, checked);
            }
            Call::Unpin { owner } => self.unpin(io, owner),
            Call::DropCaches { done } => done(Ok(self.drop_caches(io))),
            Call::Lane(call) => self.on_lane(io, call.0),
            Call::Locks(call) => self.on_lock_call(io, call),
            Call::OpenInTurn { file, is_nested, done } => self.open_in_turn(io, file, is_nested, pass(done)),
            Call::Takeover(step) => self.on_takeover(io, step),
        }
    }

    fn write_as(
        &mut self,
        io: &mut dyn Io,
        file: FileId,
        offset: u64,
        data: shards::Buf,
        how: WriteHow,
        then: Then<()>,
    ) {
        if how.drops_privileges {
            let how = WriteHow { drops_privileges: false, ..how };
            let asked = self.handle_of(file);
            // If the file was lost while this waited, others may have written to it.
            let write: Then<()> =
                Box::new(move |core, io, dropped| match dropped.and_then(|()| core.check_handle(asked)) {
                    Ok(()) => core.write_as(io, file, offset, data, how, then),
                    Err(error) => then(core, io, Err(error)),
                });
            return self.drop_privileges(io, file, write);
        }
        self.note_holes_before(file, offset);
        if !how.may_wait {
            self.pages_passed_by(file);
        }
        match how {
            WriteHow { sync: true, .. } => self.write(io, file, offset, data, Durable::File, then),
            WriteHow { may_wait: true, .. } => self.write_soon(io, file, offset, data, then),
            _ => self.write(io, file, offset, data, Durable::Readable, then),
        }
    }

    /// Writes after all earlier appends: one of a program that was killed may still be in progress.
    fn append(
        &mut self,
        io: &mut dyn Io,
        file: FileId,
        believed: u64,
        data: shards::Buf,
        how: WriteHow,
        then: Then<u64>,
    ) {
        let offset = self.files.get(&file).map_or(believed, |f| f.size.max(f.append_end));
        let (offset, key) = self.begin_append(file, believed, data.len() as u64, offset);
        let end = offset.saturating_add(data.len() as u64);
        if let Some(f) = self.files.get_mut(&file) {
            f.append_end = f.append_end.max(end);
        }
        if offset != believed {
            self.pages_passed_by(file);
        }
        let ended: Then<()> = Box::new(move |core, io, result| {
            if let Some(f) = core.files.get_mut(&file).filter(|f| f.append_end == end) {
                f.append_end = 0;
            }
            then(core, io, result.map(|()| offset));
            core.append_ended(key);
        });
        self.write_as(io, file, offset, data, how, ended);
    }

    /// The kernel's pages of the file lack what is written now.
    fn pages_passed_by(&mut self, file: FileId) {
        if let Some(f) = self.files.get_mut(&file) {
            f.pages = Pages::PassedBy;
        }
    }

    /// Begins to stop the client: requests in progress finish, sizes and leases are handed in, the session closes.
    fn shutdown(&mut self, io: &mut dyn Io) {
        if self.stopping.is_none() {
            tracing::info!(open_files = self.files.len(), parts = self.parts.len(), "client_stopping");
            self.stopping = Some(io.now());
            self.end_throttles(io);
            let files: Vec<FileId> = self.files.keys().copied().collect();
            for file in files {
                self.close_all(io, file);
            }
            self.release_unused(io);
            self.delegations_stop(io);
        }
        self.stop_if_done(io);
    }

    fn stop_if_done(&mut self, io: &mut dyn Io) {
        let Some(since) = self.stopping else { return };
        let unsaved: Vec<FileId> =
            self.files.iter().filter(|(_, f)| f.unrecorded()).map(|(id, _)| *id).collect();
        let is_saved = unsaved.is_empty() && self.waiting_bytes == 0 && self.all_entered();
        let timeout = if is_saved { STOP_WITHIN } else { STOP_WITHIN.max(self.config.io_timeout) };
        let late = io.now().since(since) >= timeout;
        let is_done = self.files.is_empty() && self.transfers.is_empty() && self.all_entered();
        if self.stop_said || !(late || is_done) {
            return;
        }
        if !late && !self.cache_is_saved(io) {
            return;
        }
        self.stop_said = true;
        let outcome = if is_saved {
            Ok(())
        } else {
            Err(format!(
                "stopped before the last writes, the sizes of files {unsaved:?} and the last changes of names were \
                 durable: {}",
                self.mds.tried()
            ))
        };
        self.mds_bye(io);
        io.stop(outcome);
    }
}

impl Node for ClientCore {
    type Message = Call;

    fn handle(&mut self, event: Event<Call>, io: &mut dyn Io) {
        if !matches!(event, Event::Frame { .. }) {
            self.note_lane_writes(io);
        }
        match event {
            Event::Start => {
                io.set_timer(io.now().after(TICK), TICK_TIMER);
                self.adoption_start(io);
                self.mds_start(io);
                self.cache_start(io);
            }
            Event::Message(call) => self.on_call(io, call),
            Event::Frame { conn, frame } => self.on_frame(io, conn, frame),
            Event::Closed { conn, why } => self.on_closed(io, conn, why),
            Event::Timer { id } if self.lanes.own.on_hedge_timer(io, id) => {}
            Event::Timer { id } => self.on_timer(io, id),
            Event::Shutdown => self.shutdown(io),
            Event::Connected { .. } => {}
            Event::Accepted { conn, .. } => io.close(conn),
            Event::Disk { op, result } => {
                if !self.cache_disk(io, op, result) {
                    tracing::warn!(?op, "unexpected_disk_completion");
                }
            }
        }
        self.deliver(io);
    }

    fn as_any(&mut self) -> Option<&mut dyn std::any::Any> {
        Some(self)
    }
}

/// The time that files get which are changed now.
fn wall_ns(io: &dyn Io) -> i64 {
    (io.wall_ms() as i64).saturating_mul(1_000_000)
}

/// Passes the result of the last step to the program that asked.
fn pass<T: 'static>(done: Done<T>) -> Then<T> {
    Box::new(move |_, _, result| done(result))
}

/// Ends a call that can't be started.
pub(crate) fn refuse(call: Call, why: ClientError) {
    match call {
        Call::Through { call, .. } => refuse(*call, why),
        Call::Ready { done } => done(Err(why)),
        Call::Stats { done } => done(Err(why)),
        Call::Mds { done, .. } => done(Err(why)),
        Call::Lookup { done, .. }
        | Call::GetAttr { done, .. }
        | Call::SetAttr { done, .. }
        | Call::Make { done, .. } => done(Err(why)),
        Call::ReadDir { done, .. } => done(Err(why)),
        Call::Open { done, .. } | Call::Create { done, .. } => done(Err(why)),
        Call::Read { done, .. } => done(Err(why)),
        Call::Close { done, .. }
        | Call::Write { done, .. }
        | Call::Unlink { done, .. }
        | Call::Flush { done, .. }
        | Call::Sync { done, .. }
        | Call::SyncNames { done, .. }
        | Call::Zero { done, .. }
        | Call::Reserve { done, .. }
        | Call::DropPrivileges { done, .. } => done(Err(why)),
        Call::Append { done, .. } => done(Err(why)),
        Call::Seek { done, .. } => done(Err(why)),
        Call::Extents { done, .. } => done(Err(why)),
        Call::Posix(call) => call.refuse(why),
        Call::Map { done, .. } => done(Err(why)),
        Call::Flock { done, .. } => done(Err(why)),
        Call::Locks(call) => call.refuse(why),
        Call::OpenInTurn { done, .. } => done(Err(why)),
        Call::Walk { done, .. } => done(Err(why)),
        Call::Revalidate { done, .. } => done(Err(why)),
        Call::DropCaches { done } => done(Err(why)),
        Call::Lane(call) => {
            if let ToControl::Perform { done, .. } = call.0 {
                done(Err(why));
            }
        }
        Call::Takeover(
            Takeover::Adopt { done } | Takeover::Save { done, .. } | Takeover::SaveCache { done },
        ) => done(Err(why)),
        Call::Takeover(Takeover::EndResends) => {}
        Call::Interrupt { .. } | Call::Unpin { .. } => {}
    }
}
