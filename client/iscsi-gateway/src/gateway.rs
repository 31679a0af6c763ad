//! What this host serves: started targets, sessions of initiators, and the addresses it listens on.

use crate::ownership::{self, Role, Started};
use crate::peers;
use crate::record::{Lun, Owner, Target, Way};
use crate::store::{ExportState, Store};
use crate::unit::Unit;
use crate::worker::{Mailbox, Message, Place, Worker};
use crate::{Error, Result};
use client::{Call, Cluster};
use iscsi::login::{Account, Catalog, LoggedIn, TargetInfo};
use iscsi::scsi::inquiry::Paths;
use iscsi::scsi::provisioning::Room;
use iscsi::scsi::{BlockSize, Failure, Medium};
use iscsi::{Nexus, PortalGroup};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU16, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};
use wire::level::Feature;
use wire::mds_api::FsStat;

/// How long stopping a target waits for requests that are under way.
const STOP_TIME: Duration = Duration::from_secs(70);
/// How long starting a target waits for files that another gateway or a mount has. The leases of a dead one last for
/// `mds.lease.timeout`.
const START_TIME: Duration = Duration::from_secs(60);
/// If the cluster has not answered for `mds.lease.timeout`, and at least this long, another gateway may have the files.
const LEAST_CUT_OFF: Duration = Duration::from_secs(10);
/// How long stopping a target waits for the note of its initiators. An outage must not hold up the shutdown of a host.
const NOTE_TIME: Duration = Duration::from_secs(5);
/// Most names of initiators that a target remembers, since anybody may log in to an open one.
const MOST_ATTACHED: usize = 1024;

/// What was done for a target since we have its files.
#[derive(Default)]
pub struct Counts {
    reads: AtomicU64,
    writes: AtomicU64,
    read_bytes: AtomicU64,
    write_bytes: AtomicU64,
    zeroed_bytes: AtomicU64,
}

impl Counts {
    pub fn count(&self, medium: &Medium) {
        match medium {
            Medium::Read { length_bytes, .. } => {
                self.reads.fetch_add(1, Relaxed);
                self.read_bytes.fetch_add(*length_bytes as u64, Relaxed);
            }
            Medium::Write { data, .. } => {
                self.writes.fetch_add(1, Relaxed);
                self.write_bytes.fetch_add(data.len() as u64, Relaxed);
            }
            Medium::Zero { length_bytes, .. } => drop(self.zeroed_bytes.fetch_add(*length_bytes, Relaxed)),
            Medium::Seek { .. } | Medium::Keep(_) => {}
        }
    }
}

/// A target whose files we have.
pub struct Running {
    pub iqn: String,
    pub units: BTreeMap<u16, Arc<Unit>>,
    pub counts: Counts,
    low_room_percent: AtomicU8,
    /// Other gateways serve the target too, and would take the files.
    has_others: AtomicBool,
    /// Initiators that have logged in and not out. Those whose connection has ended may come back with their caches.
    attached: Mutex<BTreeSet<String>>,
}

impl Running {
    fn attached(&self) -> MutexGuard<'_, BTreeSet<String>> {
        self.attached.lock().expect("no panic under this lock")
    }

    /// Calls `lost`, on another thread, if another gateway has taken the files.
    pub(crate) fn ask_whether_lost(&self, lost: impl FnOnce() + Send + 'static) {
        if let Some(unit) = self.units.values().next() {
            // It changes nothing, and is not counted as a sync of a program.
            unit.submit(Medium::Zero { offset_bytes: 0, length_bytes: 0 }, false, |outcome| {
                if outcome == Err(Failure::Lost) {
                    lost();
                }
            });
        }
    }

    /// Asks how much space the cluster has, and tells the units; on another thread.
    pub(crate) fn ask_for_room(self: &Arc<Self>, cluster: &Cluster) {
        let running = Arc::downgrade(self);
        let tell = move |reply: client::Result<FsStat>| {
            let (Some(running), Ok(fs)) = (running.upgrade(), reply) else { return };
            let percent = u64::from(running.low_room_percent.load(Relaxed));
            let mark_bytes = (fs.available_bytes + fs.used_bytes) / 100 * percent;
            let room = Room { available_bytes: fs.available_bytes, used_bytes: fs.used_bytes, mark_bytes };
            running.units.values().for_each(|unit| unit.set_room(room));
        };
        cluster.submit_mds(wire::ask::StatFs, tell);
    }
}

/// How an initiator has reached this gateway.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Entrance {
    Portal(SocketAddr),
    /// Passed on by another gateway, which knows the target.
    Gateway {
        iqn: String,
        group: PortalGroup,
    },
}

/// A connection of an initiator.
pub struct Arrival {
    pub stream: TcpStream,
    pub entrance: Entrance,
    pub peer: SocketAddr,
    /// What was read from it already.
    pub first: Vec<u8>,
}

/// A target that is started here, and its thread.
struct Entry {
    started: Arc<Started>,
    info: Arc<TargetInfo>,
    /// Version of the records that `info` was made from, or an older one.
    version: [i64; 2],
    keeper: JoinHandle<Result>,
}

/// A session of an initiator.
struct SessionEntry {
    iqn: String,
    nexus: Nexus,
    place: Place,
    tsih: u16,
    cid: u16,
    user: Option<String>,
    peer: SocketAddr,
    since: Instant,
    /// Its connection has ended, or it was replaced.
    is_over: bool,
}

impl SessionEntry {
    fn is_at(&self, place: &Place) -> bool {
        Arc::ptr_eq(&self.place.mailbox, &place.mailbox) && self.place.link == place.link
    }
}

#[derive(Default)]
struct State {
    started: BTreeMap<String, Entry>,
    /// Those of them whose files we have.
    targets: BTreeMap<String, Arc<Running>>,
    /// Each until nothing of it runs any more.
    sessions: Vec<SessionEntry>,
    portals: Vec<SocketAddr>,
    /// All targets are started again that were when the previous gateway of this host ended.
    is_whole: bool,
    /// The targets of the cluster, as last listed.
    known: Vec<String>,
    /// The gateway is ending: no more targets are started.
    ending: bool,
}

impl State {
    /// Adds a session. Returns the former ones of its initiator: that may have restarted, with another ISID, and must
    /// find all that it has written.
    fn begin_session(&mut self, new: SessionEntry) -> Vec<Place> {
        let mut former = Vec::new();
        for entry in &mut self.sessions {
            if entry.iqn == new.iqn && entry.nexus.initiator == new.nexus.initiator {
                entry.is_over |= entry.nexus == new.nexus;
                former.extend(entry.is_over.then(|| entry.place.clone()));
            }
        }
        self.sessions.push(new);
        former
    }

    fn leave_session(&mut self, place: &Place) {
        self.sessions.iter_mut().filter(|entry| entry.is_at(place)).for_each(|entry| entry.is_over = true);
    }

    /// The sessions of a target that are not over.
    fn sessions_of(&self, iqn: &str) -> impl Iterator<Item = &SessionEntry> {
        self.sessions.iter().filter(move |entry| !entry.is_over && entry.iqn == iqn)
    }
}

pub struct Gateway {
    store: Store,
    /// How other gateways know us.
    identity: Owner,
    /// A command that the medium has not completed by then is answered with BUSY.
    pub timeout: Duration,
    workers: Vec<Arc<Mailbox>>,
    /// One per worker. Each of its connections has a clone, so that they can be counted.
    load_tokens: Vec<Arc<()>>,
    next_tsih: AtomicU16,
    /// From then on another gateway may have our files, unless the cluster answers before.
    cut_off_at: Arc<Mutex<Instant>>,
    state: Mutex<State>,
    /// Held while a target is started or stopped: one at a time.
    changes: Mutex<()>,
}

// What `pstorage-iscsi state` shows.

#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct GatewayState {
    pub host: String,
    pub targets: Vec<TargetState>,
}

#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct TargetState {
    pub iqn: String,
    pub portals: Vec<SocketAddr>,
    /// Host whose gateway has its files, if that is known.
    pub owner: Option<String>,
    /// Connections of initiators that are passed on to the owner.
    pub passed_on: usize,
    pub luns: Vec<LunState>,
    pub sessions: Vec<SessionState>,
    pub reads: u64,
    pub writes: u64,
    pub read_bytes: u64,
    pub write_bytes: u64,
    pub zeroed_bytes: u64,
}

#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct LunState {
    pub lun: u16,
    pub size_bytes: u64,
}

#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct SessionState {
    pub initiator: String,
    pub address: SocketAddr,
    pub user: Option<String>,
    pub seconds: u64,
}

/// A gateway and its threads.
pub struct RunningGateway {
    pub gateway: Arc<Gateway>,
    /// Of all workers but the first, which runs on the thread of the cluster's client.
    threads: Vec<JoinHandle<()>>,
}

impl RunningGateway {
    /// Stops all targets, which stay marked as started, and ends.
    pub fn end(self) -> Result {
        let mut state = self.gateway.state();
        state.ending = true;
        let iqns: Vec<String> = state.started.keys().cloned().collect();
        drop(state);
        let stopped: Vec<Result> = iqns.iter().map(|iqn| self.gateway.end(iqn)).collect();
        self.gateway.workers.iter().for_each(|worker| worker.post(Message::Quit));
        self.threads.into_iter().for_each(|thread| drop(thread.join()));
        stopped.into_iter().collect()
    }
}

impl Gateway {
    /// `listener`: for other gateways.
    pub fn start(
        store: Store,
        host: String,
        listener: TcpListener,
        threads: usize,
        timeout: Duration,
    ) -> std::io::Result<RunningGateway> {
        let workers =
            (0..threads.max(1)).map(|_| Mailbox::new().map(Arc::new)).collect::<std::io::Result<Vec<_>>>()?;
        let [low, high] = shards::host::random_bytes::<2>();
        let token = u128::from_le_bytes(shards::host::random_bytes());
        let gateway = Arc::new(Gateway {
            store,
            identity: Owner { host, address: listener.local_addr()?, token, certificate: None },
            timeout,
            workers: workers.clone(),
            load_tokens: workers.iter().map(|_| Arc::new(())).collect(),
            // Random, so that numbers from before a restart are not reused soon.
            next_tsih: AtomicU16::new(u16::from_le_bytes([low, high])),
            cut_off_at: Arc::new(Mutex::new(Instant::now() + LEAST_CUT_OFF)),
            state: Mutex::default(),
            changes: Mutex::default(),
        });
        let mut threads = Vec::new();
        for (n, mailbox) in workers.into_iter().enumerate() {
            let worker = Worker::new(gateway.clone(), mailbox)?;
            match n {
                // It runs on the client's thread, so that with few initiators a request wakes no further thread.
                0 => gateway.store.cluster().mailbox().host(Box::new(worker)),
                _ => {
                    let thread = std::thread::Builder::new().name(format!("iscsi-{n}"));
                    threads.push(thread.spawn(move || worker.run())?);
                }
            }
        }
        peers::listen(&gateway, listener);
        Ok(RunningGateway { gateway, threads })
    }

    pub fn store(&self) -> &Store {
        &self.store
    }

    pub fn identity(&self) -> &Owner {
        &self.identity
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("no panic under this lock")
    }

    /// Asks the cluster for an answer, which moves `cut_off_at`. It may come later, on another thread.
    pub(crate) fn ask_whether_connected(&self) {
        // A question that is still open holds the other reference. In a long outage more of them would pile up.
        if Arc::strong_count(&self.cut_off_at) > 1 {
            return;
        }
        let cut_off_at = self.cut_off_at.clone();
        let done = Box::new(move |ready: client::Result<Duration>| {
            if let Ok(lease_timeout) = ready {
                let at = Instant::now() + lease_timeout.max(LEAST_CUT_OFF);
                *cut_off_at.lock().expect("no panic under this lock") = at;
            }
        });
        self.store.cluster().submit(Call::Ready { done });
    }

    /// Whether another gateway may have taken the files of a target while we could not reach the cluster.
    pub fn is_cut_off(&self, running: &Running) -> bool {
        let cut_off_at = *self.cut_off_at.lock().expect("no panic under this lock");
        running.has_others.load(Relaxed) && Instant::now() > cut_off_at
    }

    // Targets.

    /// Starts the targets that were started when the gateway ended. Errors are logged, unless `told` has them from the
    /// last time. False: trying again may help.
    pub fn start_all(self: &Arc<Self>, told: &mut HashMap<String, String>) -> bool {
        let mut tell = |iqn: &str, error: &Error| {
            let error = error.to_string();
            if told.get(iqn) != Some(&error) {
                tracing::error!(iqn, error, "iscsi_target_not_started");
                told.insert(iqn.to_string(), error);
            }
        };
        let iqns = match self.store.iqns() {
            Ok(iqns) => iqns,
            Err(error) => {
                tell("all", &error);
                return false;
            }
        };
        let mut is_done = true;
        for iqn in iqns {
            let begun = match self.store.target(&iqn) {
                Ok(target) if target.way(&self.identity.host).is_some_and(|way| way.started) => {
                    self.begin(&iqn)
                }
                // Not started here; or just being made, or deleted.
                Ok(_) | Err(Error::Refused(_)) => Ok(()),
                Err(error) => Err(error),
            };
            if let Err(error) = begun {
                tell(&iqn, &error);
                // Another try does not help with a damaged record.
                is_done &= matches!(error, Error::Record { .. });
            }
        }
        self.state().is_whole |= is_done;
        is_done
    }

    /// Learns which targets exist, so that a login to one that is stopped is told to try again.
    pub fn list_targets(&self) {
        if let Ok(iqns) = self.store.iqns() {
            self.state().known = iqns;
        }
    }

    /// Whether a target that is missing may be served soon, here or by the next gateway process.
    pub fn is_changing(&self) -> bool {
        let state = self.state();
        state.ending || !state.is_whole
    }

    /// Serves a target on this host, now and after a restart.
    pub fn start_target(self: &Arc<Self>, iqn: &str) -> Result {
        // Mark it first: commands check the mark before they change what must stay while a target is served.
        let was_started = self.note_started(iqn, true)?;
        let serve = || {
            self.begin(iqn)?;
            let started = self.state().started.get(iqn).map(|entry| entry.started.clone());
            started.map_or(Ok(()), |started| started.settled(START_TIME).map(drop))?;
            self.refresh(iqn)
        };
        serve().inspect_err(|_| {
            if !was_started && let Err(error) = self.stop_target(iqn) {
                tracing::warn!(iqn, %error, "iscsi_target_not_stopped");
            }
        })
    }

    /// Marks a target as started on this host, or stopped. Returns whether it was started before.
    fn note_started(&self, iqn: &str, is_started: bool) -> Result<bool> {
        let mut locked = self.store.lock(iqn)?;
        let Some(way) = locked.target.way_mut(&self.identity.host) else {
            return Error::refused(format!(
                "{iqn} is not registered on this host: run 'pstorage-iscsi register -t {iqn} -a IP' first"
            ));
        };
        let before = std::mem::replace(&mut way.started, is_started);
        if is_started {
            locked.target.check_admits_somebody()?;
        }
        if before != is_started {
            locked.save()?;
        }
        Ok(before)
    }

    /// Begins to serve a target that is marked as started, unless it is served already.
    fn begin(self: &Arc<Self>, iqn: &str) -> Result {
        let _one_at_a_time = self.changes.lock().expect("no panic under this lock");
        let state = self.state();
        if state.ending || state.started.contains_key(iqn) {
            return Ok(());
        }
        drop(state);
        // Read it under the lock: a command that stops the target first changes the mark, and then waits for us.
        let target = self.store.target(iqn)?;
        let Some(way) = target.way(&self.identity.host) else {
            return Error::refused(format!("{iqn} is not registered on this host any more"));
        };
        if !way.started {
            return Ok(());
        }
        if target.luns.is_empty() {
            return Error::refused(format!(
                "{iqn} has no LUN: create one with 'pstorage-iscsi lun-add -t {iqn} -l 0 -s SIZE'"
            ));
        }
        // Stored records may have LUNs that share a serial number. Refusing them now would take disks away.
        if let Err(error) = target.luns.iter().try_for_each(|lun| target.check_serial(iqn, lun)) {
            tracing::warn!(iqn, %error, "iscsi_serial_not_unique");
        }
        let info = self.check_unchanged(&target).and_then(|()| self.info(&target));
        let prepared = info.and_then(|info| Ok((info, self.bind(&way.portals)?)));
        let export = if prepared.is_ok() { ExportState::Started } else { ExportState::Failed };
        self.store.set_export(&target, &self.identity.host, export)?;
        let (info, listeners) = prepared?;
        for (portal, listener) in listeners {
            self.state().portals.push(portal);
            self.workers[0].post(Message::Listen(listener, portal));
        }
        let started = Arc::new(Started::new(iqn, way.portals.clone()));
        let (gateway, kept) = (self.clone(), started.clone());
        let keeper = std::thread::spawn(move || ownership::keep(&gateway, &kept));
        self.state().started.insert(iqn.into(), Entry { started, info, version: [0; 2], keeper });
        tracing::info!(iqn, "iscsi_target_started");
        Ok(())
    }

    fn check_unchanged(&self, target: &Target) -> Result {
        let Err(refusal) = self.store.check_unchanged(target) else { return Ok(()) };
        // Another gateway that runs takes the files as soon as they are free, and removes the note only after that.
        let unserved = self.store.unserved_hosts(target)?;
        let serves =
            |way: &Way| way.started && way.host != self.identity.host && !unserved.contains(&way.host);
        if target.ways.iter().any(serves) { Ok(()) } else { Err(refusal) }
    }

    pub fn stop_target(&self, iqn: &str) -> Result {
        self.note_started(iqn, false)?;
        self.list_targets();
        let ended = self.end(iqn);
        // Once more: a start that was under way may have set it again.
        ended.and(self.store.set_export(&self.store.target(iqn)?, &self.identity.host, ExportState::Stopped))
    }

    /// Stops serving a target. If it has other gateways, one of them takes over.
    fn end(&self, iqn: &str) -> Result {
        let _one_at_a_time = self.changes.lock().expect("no panic under this lock");
        let Some(entry) = self.state().started.remove(iqn) else { return Ok(()) };
        self.unlisten();
        entry.started.end();
        let ended =
            entry.keeper.join().unwrap_or_else(|_| Error::refused(format!("{iqn}: its thread has failed")));
        tracing::info!(iqn, "iscsi_target_stopped");
        ended
    }

    /// Whether a target is registered on this host.
    pub fn is_registered(&self, iqn: &str) -> Result<bool> {
        match self.store.target(iqn) {
            Ok(target) => Ok(target.way(&self.identity.host).is_some()),
            Err(Error::Refused(_)) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Stops serving a target that is no longer ours. Its own thread calls this, so another one waits for its end.
    pub fn forget(self: &Arc<Self>, started: &Started) {
        started.end();
        let (gateway, iqn) = (self.clone(), started.iqn.clone());
        std::thread::spawn(move || {
            if let Err(error) = gateway.end(&iqn) {
                tracing::warn!(iqn, %error, "iscsi_target_not_stopped");
            }
        });
    }

    /// Takes the files of a target, if nobody has them.
    pub fn take(&self, started: &Started) -> Result<Arc<Running>> {
        let iqn = &started.iqn;
        // Before the record, so that the next refresh notices any later change.
        let version = self.store.version(iqn)?;
        let target = self.store.target(iqn)?;
        let mut units = BTreeMap::new();
        for lun in &target.luns {
            let open = || Unit::open(&self.store, &target, lun, self.paths(&target));
            units.insert(lun.lun, Arc::new(self.store.opening_lun(iqn, lun.lun, open)?));
        }
        let level = self.store.cluster().cluster_info().map_err(Error::cluster(iqn))?.level;
        let certificate = level.has(Feature::GatewayTls).then(shards::tls::own_certificate).transpose();
        let certificate = certificate.map_err(Error::Refused)?;
        self.store.set_owner(iqn, &Owner { certificate, ..self.identity.clone() })?;
        let attached = Mutex::new(self.store.take_waiting(iqn)?);
        let info = self.info(&target);
        let running = Arc::new(Running {
            iqn: iqn.clone(),
            units,
            counts: Counts::default(),
            low_room_percent: AtomicU8::new(target.low_room_percent),
            has_others: AtomicBool::new(self.has_others(&target)),
            attached,
        });
        let mut state = self.state();
        // What we know of accounts is from when the target was started here.
        match (info, state.started.get_mut(iqn)) {
            (Ok(info), Some(entry)) => (entry.info, entry.version) = (info, version),
            (Ok(_), None) => {}
            (Err(error), _) => tracing::warn!(iqn, %error, "iscsi_target_not_read"),
        }
        state.targets.insert(iqn.clone(), running.clone());
        drop(state);
        tracing::info!(iqn, "iscsi_target_owned");
        Ok(running)
    }

    fn has_others(&self, target: &Target) -> bool {
        target.ways.iter().any(|way| way.started && way.host != self.identity.host)
    }

    /// Whether other gateways may pass initiators of a target on to us.
    pub fn is_owner(&self, iqn: &str) -> bool {
        self.state().targets.get(iqn).is_some_and(|running| !self.is_cut_off(running))
    }

    fn paths(&self, target: &Target) -> Paths {
        let owner = target.way(&self.identity.host).map_or_else(PortalGroup::default, |way| way.group);
        let served = target.ways.iter().filter(|way| way.started || way.group == owner);
        Paths { groups: served.map(|way| way.group).collect(), owner }
    }

    fn info(&self, target: &Target) -> Result<Arc<TargetInfo>> {
        let account = |user: &String| {
            let account = self.store.account(user)?;
            Ok(Account { user: account.user, secret: account.secret })
        };
        let ours = target.way(&self.identity.host);
        // An unspecified address ("all addresses") means nothing on another host; for this one see `View::told`.
        let is_told = |way: &&Way, portal: &&SocketAddr| Some(*way) == ours || !portal.ip().is_unspecified();
        let portals = target.ways.iter().filter(|way| way.started || Some(*way) == ours).flat_map(|way| {
            let told = way.portals.iter().filter(move |portal| is_told(&way, portal));
            told.map(|portal| (portal.to_string(), way.group))
        });
        let block = |lun: &Lun| Some((lun.lun, BlockSize::from_bytes(lun.block_bytes)?));
        Ok(Arc::new(TargetInfo {
            name: target.iqn.clone(),
            accounts: target.users.iter().map(account).collect::<Result<_>>()?,
            mutual: target.mutual_user.as_ref().map(account).transpose()?,
            initiators: target.initiators.clone(),
            is_open: target.is_open(),
            group: ours.map_or_else(PortalGroup::default, |way| way.group),
            portals: portals.collect(),
            blocks: target.luns.iter().filter_map(block).collect(),
        }))
    }

    /// Takes over changes of a target's record, here and at its owner. Existing sessions are left alone.
    pub fn refresh(&self, iqn: &str) -> Result {
        let Some(known) = self.state().started.get(iqn).map(|entry| entry.version) else {
            return Ok(());
        };
        let version = self.store.version(iqn)?;
        if version == known {
            return Ok(());
        }
        let target = self.store.target(iqn)?;
        let info = self.info(&target)?;
        let mut state = self.state();
        let Some(entry) = state.started.get_mut(iqn) else { return Ok(()) };
        (entry.info, entry.version) = (info, version);
        entry.started.tell_owner();
        if let Some(running) = state.targets.get(iqn) {
            running.low_room_percent.store(target.low_room_percent, Relaxed);
            running.has_others.store(self.has_others(&target), Relaxed);
            running.units.values().for_each(|unit| unit.set_paths(self.paths(&target)));
        }
        Ok(())
    }

    /// Ends all sessions of a target, waits for requests that are under way, and closes its files. `is_lost`: another
    /// gateway has taken them.
    pub fn give_up(&self, iqn: &str, is_lost: bool) -> Result {
        let Some(mut running) = self.state().targets.remove(iqn) else { return Ok(()) };
        self.end_sessions(&running, None);
        let began = Instant::now();
        let running = loop {
            match Arc::try_unwrap(running) {
                Ok(running) => break running,
                Err(shared) if began.elapsed() < STOP_TIME => running = shared,
                Err(_) => {
                    return Error::refused(format!(
                        "{iqn}: requests are stuck because the cluster does not respond"
                    ));
                }
            }
            std::thread::sleep(Duration::from_millis(5));
        };
        tracing::info!(iqn, "iscsi_target_given_up");
        // While we have the files, so that the next owner finds the note.
        let attached = std::mem::take(&mut *running.attached());
        if !is_lost {
            self.note_waiting(iqn, attached);
        }
        let closed = running.units.into_values().filter_map(Arc::into_inner).map(Unit::close);
        closed.collect::<Vec<_>>().into_iter().collect()
    }

    fn note_waiting(&self, iqn: &str, initiators: BTreeSet<String>) {
        let (store, name, (tell, noted)) = (self.store.clone(), iqn.to_string(), std::sync::mpsc::channel());
        std::thread::spawn(move || drop(tell.send(store.note_waiting(&name, initiators))));
        let noted =
            noted.recv_timeout(NOTE_TIME).unwrap_or_else(|_| Error::refused("the cluster does not answer"));
        if let Err(error) = noted {
            tracing::warn!(iqn, %error, "iscsi_initiators_not_noted");
        }
    }

    /// Called when another gateway has taken a target's files.
    pub fn lost(&self, running: &Running) {
        let started = self.state().started.get(&running.iqn).map(|entry| entry.started.clone());
        if let Some(started) = started {
            tracing::error!(iqn = running.iqn, "iscsi_target_lost: the leases of its files were revoked");
            started.lose();
        }
    }

    /// Grows a LUN. False: we don't have the files of the target.
    pub fn grow(&self, iqn: &str, lun: u16, size_bytes: u64) -> Result<bool> {
        let Some(running) = self.state().targets.get(iqn).cloned() else { return Ok(false) };
        match running.units.get(&lun) {
            Some(unit) => unit.grow(size_bytes).map(|()| true),
            None => Error::refused(format!("{iqn} has no LUN {lun}")),
        }
    }

    // Portals.

    /// Binds those of the portals that no other target has opened.
    fn bind(&self, portals: &[SocketAddr]) -> Result<BTreeMap<SocketAddr, TcpListener>> {
        let mut listeners = BTreeMap::new();
        for &portal in portals {
            if self.state().portals.contains(&portal) || listeners.contains_key(&portal) {
                continue;
            }
            let failed = |error: std::io::Error| {
                Error::Refused(format!(
                    "listening on {portal}: {error}; 'pstorage-iscsi set -a IP[:PORT]' gives a target another address"
                ))
            };
            let listener = TcpListener::bind(portal).map_err(failed)?;
            listener.set_nonblocking(true).map_err(failed)?;
            listeners.insert(portal, listener);
        }
        Ok(listeners)
    }

    /// Closes portals that no target needs any more.
    fn unlisten(&self) {
        let mut state = self.state();
        let State { started, portals, .. } = &mut *state;
        portals.retain(|portal| {
            let is_needed = started.values().any(|entry| entry.started.portals.contains(portal));
            if !is_needed {
                self.workers[0].post(Message::Unlisten(*portal));
            }
            is_needed
        });
    }

    /// Gives a new connection to the worker that has the fewest.
    pub fn assign(&self, arrival: Arrival) {
        let loops = self.workers.iter().zip(&self.load_tokens);
        if let Some((worker, load_token)) = loops.min_by_key(|(_, load_token)| Arc::strong_count(load_token))
        {
            worker.post(Message::Accept(arrival, load_token.clone()));
        }
    }

    /// If another gateway has the target that an initiator asks for at this portal: what is needed to pass it on.
    pub fn elsewhere(&self, iqn: &str, portal: SocketAddr) -> Option<(Arc<Started>, PortalGroup)> {
        let state = self.state();
        let entry = state.started.get(iqn).filter(|entry| entry.started.portals.contains(&portal))?;
        (!state.targets.contains_key(iqn)).then(|| (entry.started.clone(), entry.info.group))
    }

    pub(crate) fn next_tsih(&self) -> u16 {
        // 0 means none.
        self.next_tsih.fetch_add(1, Relaxed).max(1)
    }

    /// The targets that an initiator may see.
    pub fn catalog<'a>(&'a self, entrance: &'a Entrance, stream: &'a TcpStream) -> impl Catalog + 'a {
        View { gateway: self, entrance, stream }
    }

    // Sessions.

    /// Registers a session. Returns the target, and earlier sessions of the same initiator, which must end first.
    /// `None`: the target is not served here, or may no longer be.
    pub(crate) fn session_began(
        &self,
        iqn: &str,
        login: &LoggedIn,
        peer: SocketAddr,
        place: &Place,
    ) -> Option<(Arc<Running>, Vec<Place>)> {
        let mut state = self.state();
        let running = state.targets.get(iqn).filter(|running| !self.is_cut_off(running))?.clone();
        let LoggedIn { nexus, user, tsih, cid, .. } = login.clone();
        let mut attached = running.attached();
        if attached.len() < MOST_ATTACHED {
            attached.insert(nexus.initiator.to_string().to_ascii_lowercase());
        }
        drop(attached);
        let (iqn, place, since) = (iqn.to_string(), place.clone(), Instant::now());
        let new = SessionEntry { iqn, nexus, place, tsih, cid, user, peer, since, is_over: false };
        Some((running, state.begin_session(new)))
    }

    /// The sessions of a target, with those that have ended and still have work under way.
    pub(crate) fn other_sessions(&self, running: &Running, own: &Place) -> Vec<Place> {
        let state = self.state();
        let others = state.sessions.iter().filter(|entry| entry.iqn == running.iqn && !entry.is_at(own));
        others.map(|entry| entry.place.clone()).collect()
    }

    /// Called when the connection of a session has ended.
    pub(crate) fn session_left(&self, place: &Place) {
        self.state().leave_session(place);
    }

    /// Called after [`Gateway::session_left`] if the initiator has logged out.
    pub(crate) fn logged_out(&self, running: &Running, nexus: &Nexus) {
        let state = self.state();
        if !state.sessions_of(&running.iqn).any(|entry| entry.nexus.initiator == nexus.initiator) {
            running.attached().remove(&nexus.initiator.to_string().to_ascii_lowercase());
        }
    }

    /// Called when nothing of a session runs any more. Its units forget it, unless a newer session has replaced it.
    pub(crate) fn session_ended(&self, running: &Running, nexus: &Nexus, place: &Place) {
        let mut state = self.state();
        state.sessions.retain(|entry| !entry.is_at(place));
        if !state.sessions_of(&running.iqn).any(|entry| entry.nexus == *nexus) {
            // Under the lock, so that no newer session begins before.
            running.units.values().for_each(|unit| unit.disconnect(nexus));
        }
    }

    pub(crate) fn end_sessions(&self, running: &Running, except: Option<&Place>) {
        let state = self.state();
        let is_other = |entry: &&SessionEntry| !except.is_some_and(|place| entry.is_at(place));
        state.sessions_of(&running.iqn).filter(is_other).for_each(|entry| entry.place.clone().end(None));
    }

    pub fn report(&self) -> GatewayState {
        let state = self.state();
        let served = |iqn: &String, entry: &Entry| {
            let running = state.targets.get(iqn);
            let mut sessions: Vec<SessionState> = state
                .sessions_of(iqn)
                .map(|entry| SessionState {
                    initiator: entry.nexus.initiator.to_string(),
                    address: entry.peer,
                    user: entry.user.clone(),
                    seconds: entry.since.elapsed().as_secs(),
                })
                .collect();
            sessions.sort_by(|a, b| (&a.initiator, a.address).cmp(&(&b.initiator, b.address)));
            let lun = |(lun, unit): (&u16, &Arc<Unit>)| LunState { lun: *lun, size_bytes: unit.size_bytes() };
            let count = |of: fn(&Counts) -> &AtomicU64| {
                running.map_or(0, |running| of(&running.counts).load(Relaxed))
            };
            TargetState {
                iqn: iqn.clone(),
                portals: entry.started.portals.clone(),
                owner: match entry.started.role() {
                    Role::Owner => Some(self.identity.host.clone()),
                    Role::Passing(owner) => Some(owner.host),
                    Role::Seeking(_) => None,
                },
                passed_on: entry.started.passed_on(),
                luns: running.map_or_else(Vec::new, |running| running.units.iter().map(lun).collect()),
                sessions,
                reads: count(|counts| &counts.reads),
                writes: count(|counts| &counts.writes),
                read_bytes: count(|counts| &counts.read_bytes),
                write_bytes: count(|counts| &counts.write_bytes),
                zeroed_bytes: count(|counts| &counts.zeroed_bytes),
            }
        };
        let targets = state.started.iter().map(|(iqn, entry)| served(iqn, entry)).collect();
        GatewayState { host: self.identity.host.clone(), targets }
    }
}

struct View<'a> {
    gateway: &'a Gateway,
    entrance: &'a Entrance,
    stream: &'a TcpStream,
}

impl View<'_> {
    /// Replaces an unspecified address ("all addresses") by the one that the initiator has connected to.
    fn told(&self, info: &Arc<TargetInfo>, portal: SocketAddr) -> Arc<TargetInfo> {
        if !portal.ip().is_unspecified() {
            return info.clone();
        }
        let local = self.stream.local_addr().unwrap_or(portal);
        // IPv4 connections to [::] have a mapped address, which initiators must not see.
        let local = SocketAddr::new(local.ip().to_canonical(), local.port()).to_string();
        let portals = info.portals.iter().map(|(address, group)| match *address == portal.to_string() {
            true => (local.clone(), *group),
            false => (address.clone(), *group),
        });
        Arc::new(TargetInfo { portals: portals.collect(), ..(**info).clone() })
    }
}

impl Catalog for View<'_> {
    fn target(&self, name: &str) -> Option<Arc<TargetInfo>> {
        let state = self.gateway.state();
        let entry = state.started.get(name)?;
        match self.entrance {
            Entrance::Portal(portal) => {
                entry.started.portals.contains(portal).then(|| self.told(&entry.info, *portal))
            }
            Entrance::Gateway { iqn, group } => {
                let passed = || Arc::new(TargetInfo { group: *group, ..(*entry.info).clone() });
                (iqn == name).then(passed)
            }
        }
    }

    fn targets(&self) -> Vec<Arc<TargetInfo>> {
        let state = self.gateway.state();
        let names: Vec<String> = state.started.keys().cloned().collect();
        drop(state);
        names.iter().filter_map(|name| self.target(name)).collect()
    }

    fn is_stopped(&self, name: &str) -> bool {
        let state = self.gateway.state();
        !state.started.contains_key(name) && state.known.iter().any(|known| known == name)
    }

    fn connection_of(&self, target: &str, nexus: &Nexus, tsih: u16) -> Option<u16> {
        let state = self.gateway.state();
        state
            .sessions_of(target)
            .find(|entry| entry.nexus == *nexus && entry.tsih == tsih)
            .map(|entry| entry.cid)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_initiator_waits_for_the_sessions_that_it_has_left() {
        let mailbox = Arc::new(Mailbox::new().expect("a mailbox"));
        let place = |link| Place { mailbox: mailbox.clone(), link, job: 0 };
        let nexus = |initiator: &str, isid| {
            let group = PortalGroup::default();
            Nexus { initiator: initiator.into(), isid: [isid; 6], group }
        };
        let mut state = State::default();
        let waits_for = |state: &mut State, link, nexus: &Nexus| -> Vec<u64> {
            let (iqn, nexus, place, user) = ("t".to_string(), nexus.clone(), place(link), None);
            let peer = SocketAddr::from(([10, 0, 0, 1], 1));
            let new = SessionEntry {
                iqn,
                nexus,
                place,
                tsih: 1,
                cid: 0,
                user,
                peer,
                since: Instant::now(),
                is_over: false,
            };
            state.begin_session(new).iter().map(|earlier| earlier.link).collect()
        };
        assert!(waits_for(&mut state, 1, &nexus("a", 1)).is_empty());
        assert!(waits_for(&mut state, 2, &nexus("a", 2)).is_empty(), "another path");
        state.leave_session(&place(1));
        assert!(waits_for(&mut state, 3, &nexus("b", 1)).is_empty());
        assert_eq!(waits_for(&mut state, 4, &nexus("a", 3)), [1u64]);
        assert_eq!(waits_for(&mut state, 5, &nexus("a", 2)), [1u64, 2], "it replaces one");
    }
}
