//! The control node: one [`shards::Node`] that holds the session with the metadata service, the leases, the chunk maps
//! and every request on its way.
//!
//! [`ClientCore`] owns the parts below, routes each event ([`calls`], [`events`]), and then runs what has become ready.
//! A part has private state, and calls nobody: it returns the ids of the requests that may go on. Whatever takes several
//! parts, or time, is a step of one of the [`requests`], which borrow the parts as a [`Context`].
//!
//! | part | subject |
//! |---|---|
//! | [`requests`] | the table of requests, and their kinds |
//! | [`actions`] | timers |
//! | [`session`] | the session with the master MDS; requests to it are executed exactly once |
//! | [`file`] | open files: lease, size, changes, write-back, chunk maps |
//! | [`transfers`] | frames to chunk servers through the node's own lane; retries |
//! | [`namespace`] | cached names and attributes; delegated directories |
//! | [`locks`] | locks on ranges of bytes among all hosts; files that are kept without a lease |
//! | [`lanes`] | the threads that serve reads and writes by themselves |
//! | [`cache`] | the read cache on a local SSD |
//! | [`throttle`] | limits and quotas of files |
//! | [`appends`] | appends that a successor of this process must repeat |
//! | [`counters`], [`traces`] | statistics; tracing, and the log of slow requests |
//! | [`accounts`] | what the usage records have yet to get |
//! | [`volumes`] | the counters of each volume, and what has delayed its requests |
//!
//! Invariants:
//! - every `Call` completes exactly once;
//! - when an event has been handled, nothing is ready: each request in the table waits for a later event.

mod accounts;
mod actions;
mod appends;
mod cache;
mod calls;
mod context;
mod counters;
mod events;
mod file;
mod lanes;
mod locks;
mod namespace;
mod requests;
mod session;
mod throttle;
pub(crate) mod traces;
mod transfers;
mod unreachable;
mod volumes;
mod writing;

pub use cache::{ADMIT_AT_USES, Counts as CacheCounts, check_cache_size, format::MAGIC as CACHE_MAGIC};
pub use file::OnLeaseLost;
pub(crate) use file::leased_files;
pub use namespace::LIFE as ATTRIBUTES_KEPT;
pub(crate) use namespace::is_linked;
pub(crate) use requests::RequestId;
pub(crate) use requests::walk::MAX_OPEN_RACES;
pub(crate) use session::known_servers;
pub use traces::{OnTraced, PartTrace};
pub use volumes::OnVolumeCounts;

use self::context::{Context, Policy};
use crate::call::Call;
use crate::config::ClientConfig;
use crate::data::{Lane, LaneHost, LaneMessage, Post};
use crate::error::Result;
use crate::keys::Keyring;
use crate::takeover_log::{Kind, TakeoverLog};
use crate::wait::{OnNoSpace, WaitReport};
use shards::{Event, Io, Node, Timestamp};
use std::sync::Arc;
use std::time::Duration;
use wire::FileId;

/// Each process of a mount has 2^40 numbers for its requests and appends, and 2^32 generations of connections. They are
/// larger than all of its predecessor's, so servers drop what still lies in that one's sockets.
const NUMBER_BITS: u32 = 40;
const GENERATION_BITS: u32 = 32;

pub struct ClientCore {
    config: ClientConfig,
    policy: Policy,
    keyring: Option<Keyring>,
    life: Life,
    requests: requests::Requests,
    timers: actions::Timers,
    session: session::Session,
    files: file::Files,
    transfers: transfers::Transfers,
    names: namespace::NameCache,
    delegations: namespace::Delegations,
    pins: namespace::Pins,
    locks: locks::Locks,
    appends: appends::Appends,
    throttles: throttle::Throttles,
    writing: writing::WritingReport,
    cache: cache::Cache,
    lanes: lanes::Lanes,
    counters: counters::Counters,
    traces: traces::Traces,
    volumes: volumes::Volumes,
    wait_report: WaitReport,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Life {
    Running,
    /// Requests in progress finish, sizes and leases are handed in, and then the session closes.
    Stopping {
        since: Timestamp,
    },
    Stopped,
}

impl ClientCore {
    pub fn new(config: ClientConfig) -> Self {
        ClientCore {
            policy: Policy {
                open_wait: config.busy_wait,
                on_no_space: OnNoSpace::default(),
                hands_over: false,
                awaits_handover: false,
            },
            keyring: Some(Keyring::on_host(&crate::setup::default_etc(), &config.cluster)),
            life: Life::Running,
            requests: Default::default(),
            timers: Default::default(),
            session: session::Session::new(&config.mds),
            files: Default::default(),
            transfers: Default::default(),
            names: Default::default(),
            delegations: Default::default(),
            pins: Default::default(),
            locks: Default::default(),
            appends: Default::default(),
            throttles: Default::default(),
            writing: Default::default(),
            cache: cache::Cache::new(config.cache.clone()),
            lanes: lanes::Lanes::new(&config),
            counters: Default::default(),
            traces: Default::default(),
            volumes: Default::default(),
            wait_report: Default::default(),
            config,
        }
    }

    /// `notify` is called on the core's thread with each file whose lease was lost.
    pub(crate) fn on_lease_lost(mut self, notify: OnLeaseLost) -> Self {
        self.files.set_on_lease_lost(notify);
        self
    }

    /// Sets what writes do when their quota or the cluster is full.
    pub fn on_no_space(mut self, what: OnNoSpace) -> Self {
        self.policy.on_no_space = what;
        self
    }

    /// Traces all requests to chunk servers, which do the same; `notify` is called with each.
    pub fn on_traced(mut self, notify: OnTraced) -> Self {
        self.traces.turn_on(notify);
        self
    }

    /// Counts the requests of front ends for each file. Call it before a lane is added.
    pub fn on_volume_counts(mut self, notify: OnVolumeCounts) -> Self {
        self.volumes.turn_on(notify);
        self
    }

    /// An `open` for writing waits this long for its turn, in place of [`crate::ClientConfig::busy_wait`].
    pub fn with_open_wait(mut self, wait: Duration) -> Self {
        self.policy.open_wait = wait;
        self
    }

    /// The first change of a [standby](crate::Volume::open_for_handover) waits for the other host without a limit.
    pub fn awaiting_handovers(mut self) -> Self {
        self.policy.awaits_handover = true;
        self
    }

    /// Lets other hosts take the lease of any file that is [unused](crate::call::Yields::WhenUnused), however it was opened.
    pub fn with_handover(mut self, hands_over: bool) -> Self {
        self.policy.hands_over = hands_over;
        self
    }

    /// Keeps `mds.list` below `etc` current, so that this host finds the cluster after its metadata servers have changed.
    /// The client also takes its room from `location` there.
    pub fn with_mds_list(mut self, etc: &std::path::Path) -> Self {
        self.session.set_mds_list(discovery::mds_list::Writer::start(etc, &self.config.cluster));
        self.in_room(&crate::setup::room_of_host(etc))
    }

    /// Has this exporter serve metrics while the cluster's setting `net.metrics.port` says so.
    pub fn with_exporter(mut self, exporter: ::metrics::Exporter) -> Self {
        self.session.set_exporter(exporter);
        self
    }

    /// Prefers the chunk servers of this room. Without one, it is the room of the chunk servers on this host.
    pub fn in_room(mut self, room: &str) -> Self {
        self.session.set_room(room);
        self
    }

    /// Takes the keys of encrypted files from here, and not from below [`crate::setup::default_etc`].
    pub fn with_keys(mut self, keyring: Keyring) -> Self {
        self.keyring = Some(keyring);
        self
    }

    /// Opens encrypted files without their keys, for a program that only moves their data. It reads and writes the
    /// ciphertext by whole blocks, and the last block reaches beyond a size that lies within it.
    pub fn without_keys(mut self) -> Self {
        self.keyring = None;
        self
    }

    /// Shows this directory as the root. Call it before the first request ([`crate::Cluster::connect_with`]).
    pub fn with_root(mut self, directory: FileId) -> ClientCore {
        self.session.confine_to(directory);
        self
    }

    /// Keeps this takeover log. If it is that of a predecessor, the client goes on in its session, and must be told
    /// [`crate::call::Takeover::Adopt`] before any call on a file.
    pub fn with_takeover_log(mut self, takeover_log: Arc<TakeoverLog>) -> ClientCore {
        let last = takeover_log.only(Kind::Process);
        let (process, blind_at_ms) = last.map_or((0, 0), |last| (last.word(0) + 1, last.word(1)));
        takeover_log.put(Kind::Process, 0, &[process, blind_at_ms], &[]);
        let (number, generation) = (process << NUMBER_BITS, process << GENERATION_BITS);
        let is_successor =
            self.session.keep_in(session::SessionRecord::new(takeover_log.clone()), number, generation);
        if is_successor {
            self.lanes.begin_generations_at(generation);
        }
        self.files.keep_in(takeover_log.clone(), is_successor);
        self.locks.keep_in(takeover_log.clone(), is_successor);
        self.delegations.keep_in(takeover_log.clone());
        self.appends = appends::Appends::with_takeover_log(takeover_log, number);
        self
    }

    /// The id of the session with the metadata service, while there is one.
    pub fn session(&self) -> Option<wire::ClientId> {
        self.session.client()
    }

    /// The next lane, for a thread with this node's clock. [`ClientCore::lane_started`] must follow before it is used.
    pub fn new_lane(&self) -> Result<Lane> {
        self.lanes.new_lane(&self.config)
    }

    /// `post` sends messages to the [`crate::data::LaneNode`] of the last new lane.
    pub fn lane_started(&mut self, post: Post<LaneMessage>) {
        self.lanes.lane_started(post);
    }

    fn context<'a>(&'a mut self, io: &'a mut dyn Io) -> Context<'a> {
        Context {
            io,
            config: &mut self.config,
            policy: self.policy,
            keyring: self.keyring.as_ref(),
            is_stopping: self.life != Life::Running,
            requests: &mut self.requests,
            timers: &mut self.timers,
            session: &mut self.session,
            files: &mut self.files,
            transfers: &mut self.transfers,
            names: &mut self.names,
            delegations: &mut self.delegations,
            pins: &mut self.pins,
            locks: &mut self.locks,
            appends: &mut self.appends,
            throttles: &mut self.throttles,
            writing: &mut self.writing,
            cache: &mut self.cache,
            lanes: &mut self.lanes,
            counters: &mut self.counters,
            traces: &mut self.traces,
            volumes: &mut self.volumes,
            wait_report: &mut self.wait_report,
        }
    }
}

impl Node for ClientCore {
    type Message = Call;

    fn handle(&mut self, event: Event<Call>, io: &mut dyn Io) {
        match event {
            // The short path of lane 0: most answers of shards need nothing of the control node.
            Event::Frame { conn, frame }
                if self.session.conn() != Some(conn) && !self.session.is_path_probe(conn) =>
            {
                self.lanes.own().on_frame(io, conn, frame);
                return self.deliver(io);
            }
            Event::Shutdown if self.life == Life::Running => {
                self.life = Life::Stopping { since: io.now() };
                events::handle(&mut self.context(io), Event::Shutdown);
            }
            Event::Shutdown => {}
            event => events::handle(&mut self.context(io), event),
        }
        if let Life::Stopping { since } = self.life
            && let Some(outcome) = events::stop_if_done(&mut self.context(io), since)
        {
            self.life = Life::Stopped;
            io.stop(outcome);
        }
    }

    fn as_any(&mut self) -> Option<&mut dyn std::any::Any> {
        Some(self)
    }
}

impl LaneHost for ClientCore {
    fn lane(&mut self) -> &mut Lane {
        self.lanes.own()
    }

    fn deliver(&mut self, io: &mut dyn Io) {
        let own = self.lanes.own();
        own.take_reports(io);
        if own.needs_control() {
            events::run_ready(&mut self.context(io));
        }
    }
}

#[cfg(test)]
mod tests;
