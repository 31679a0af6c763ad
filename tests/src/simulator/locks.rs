//! Locks on ranges of bytes among hosts, and readers of files that another host removes.

use super::cluster::Cluster;
use super::hosts::{CLIENTS, quiet};
use super::plan::Place;
use client::call::{Handle, LockCall, Locked, Unlock};
use client::{Call, ClientCore, Done, WriteHow};
use shards::Buf;
use shards::sim::{CrashKind, Rng};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::Duration;
use wire::mds_api::LockKind::{self, Exclusive, Shared};
use wire::mds_api::{LeaseMode, MdsRequest, RangeLock};
use wire::{FileId, ROOT, Status};

const OWNERS: usize = 2;
const BYTES: usize = 4;
const ROUNDS: u64 = 8;
const STEPS: u64 = 150;
/// A session that is cut off has certainly ended after this time.
const SESSION_ENDS: Duration = Duration::from_secs(4);

/// The cluster's first file, and its clients by their numbers.
struct Hosts {
    cluster: Cluster,
    file: FileId,
}

fn range(owner: usize, first: usize, last: usize, kind: LockKind) -> RangeLock {
    RangeLock {
        first: first as u64,
        last: last as u64,
        kind,
        owner: owner as u64,
        handle: owner as u64,
        pid: 0,
    }
}

impl Hosts {
    /// Nobody has the file open.
    fn new(seed: u64) -> Result<Hosts, String> {
        let mut cluster = quiet(seed)?;
        let file = cluster.workload().files[0];
        cluster.admin("close", |done| Call::Close { file, mode: LeaseMode::Write, done })?;
        Ok(Hosts { cluster, file })
    }

    fn does<T: Send + 'static>(
        &mut self,
        host: usize,
        what: &str,
        call: impl FnOnce(FileId, Done<T>) -> Call,
    ) -> Result<T, String> {
        let file = self.file;
        self.cluster.client_does(self.cluster.clients[host], what, |done| call(file, done))
    }

    fn send(&mut self, host: usize, call: Call) {
        self.cluster.world.message::<ClientCore>(self.cluster.clients[host], call);
    }

    fn open(&mut self, host: usize, mode: LeaseMode) -> Result<Handle, String> {
        Ok(self.does(host, "open", |file, done| Call::Open { file, mode, done })?.handle)
    }

    fn close(&mut self, host: usize, mode: LeaseMode) -> Result<(), String> {
        self.does(host, "close", |file, done| Call::Close { file, mode, done })
    }

    /// Locks the first byte. Returns whether that was granted.
    fn lock(&mut self, host: usize, kind: LockKind, waits: Option<u64>) -> Result<bool, String> {
        let lock = range(0, 0, 0, kind);
        let locked =
            self.does(host, "lock", |file, done| Call::Locks(LockCall::Lock { file, lock, waits, done }))?;
        Ok(matches!(locked, Locked::Yes { .. }))
    }

    fn unlock(&mut self, host: usize) -> Result<(), String> {
        let which = Unlock::Handle(0);
        self.does(host, "unlock", |file, done| Call::Locks(LockCall::Unlock { file, which, done }))
    }

    /// Appends a byte, and leaves it in the client's buffer.
    fn append(&mut self, host: usize, byte: u8) -> Result<u64, String> {
        let (data, how) = (Buf::from_slice(&[byte]), WriteHow { may_wait: true, ..WriteHow::default() });
        self.does(host, "append", |file, done| Call::Append { file, offset: 0, data, how, done })
    }

    fn read(&mut self, host: usize, by: Handle, offset: u64) -> Result<Option<u8>, String> {
        let read =
            self.does(host, "read", |file, done| by.asks(Call::Read { file, offset, len: 1, done }))?;
        Ok(read.first().copied())
    }

    fn cut_off(&mut self, host: usize) {
        for place in self.cluster.places() {
            self.cluster.world.cut(self.cluster.ip(Place::Client(host)), self.cluster.ip(place));
        }
    }
}

/// An owner's request has ended. `Some`: this lock was granted.
type Ended = (usize, usize, Option<RangeLock>);

/// The locks that each owner of each host certainly has.
struct Model {
    held: [[[Option<LockKind>; BYTES]; OWNERS]; CLIENTS],
    is_busy: [[bool; OWNERS]; CLIENTS],
    /// Its session may end at any moment, so its locks keep nobody out. It must still get none that others have.
    cut_off: Option<usize>,
    grants: u64,
    tell: Sender<Ended>,
    ended: Receiver<Ended>,
}

impl Model {
    /// A random request of an owner. What it gives up is not counted from now on.
    fn request(&mut self, file: FileId, host: usize, owner: usize, rng: &mut Rng) -> LockCall {
        let first = rng.below(BYTES as u64) as usize;
        let last = first + rng.below((BYTES - first) as u64) as usize;
        let kind = *rng.pick(&[None, None, Some(Shared), Some(Exclusive)]);
        self.held[host][owner][first..=last].iter_mut().for_each(|held| *held = kind.min(*held));
        self.is_busy[host][owner] = true;
        let tell = self.tell.clone();
        let Some(kind) = kind else {
            let which = Unlock::Range { owner: owner as u64, first: first as u64, last: last as u64 };
            return LockCall::Unlock {
                file,
                which,
                done: Box::new(move |_| _ = tell.send((host, owner, None))),
            };
        };
        let (lock, waits) = (range(owner, first, last, kind), rng.one_in(4).then_some(owner as u64));
        let done: Done<Locked> = Box::new(move |locked| {
            _ = tell.send((host, owner, matches!(locked, Ok(Locked::Yes { .. })).then_some(lock)));
        });
        LockCall::Lock { file, lock, waits, done }
    }

    fn hear(&mut self) -> Result<(), String> {
        while let Ok((host, owner, granted)) = self.ended.try_recv() {
            self.is_busy[host][owner] = false;
            let Some(lock) = granted else { continue };
            let bytes = lock.first as usize..=lock.last as usize;
            for other in (0..CLIENTS).filter(|other| self.cut_off != Some(*other)) {
                for theirs in (0..OWNERS).filter(|theirs| (other, *theirs) != (host, owner)) {
                    let held = &self.held[other][theirs];
                    if held[bytes.clone()].iter().flatten().any(|kind| kind.excludes(lock.kind)) {
                        return Err(format!("host {host} got {lock:?} while host {other} has {held:?}"));
                    }
                }
            }
            self.held[host][owner][bytes].fill(Some(lock.kind));
            self.grants += 1;
        }
        Ok(())
    }
}

/// Owners on all hosts lock and unlock a few bytes, while masters fail, and hosts are cut off or crash. No two ever have
/// locks that exclude each other, and in the end no lock is left.
pub fn hosts_lock_ranges(seed: u64) -> Result<(), String> {
    let (mut hosts, mut rng, (tell, ended)) = (Hosts::new(seed)?, Rng::new(seed), channel());
    let (held, is_busy) = Default::default();
    let mut model = Model { held, is_busy, cut_off: None, grants: 0, tell, ended };
    (0..CLIENTS).try_for_each(|host| hosts.open(host, LeaseMode::Look).map(drop))?;
    // Until all clients have heard the short timeout of sessions, a new master lets each of them live for the default one.
    hosts.cluster.run_for(SESSION_ENDS)?;
    if hosts.cluster.newest_state().is_none_or(|state| state.cluster().believed_timeout() >= SESSION_ENDS) {
        return Err("the default timeout of sessions still holds".into());
    }
    for _ in 0..ROUNDS {
        // One host begins alone, and may get a delegation.
        let (first, alone, fault) = (rng.below(CLIENTS as u64) as usize, rng.below(STEPS / 2), rng.below(4));
        for step in 0..STEPS {
            match fault {
                _ if step != alone => {}
                0 => {
                    let servers = (0..hosts.cluster.mds.len()).map(Place::Mds);
                    servers.clone().for_each(|mds| _ = hosts.cluster.crash(mds, CrashKind::Process));
                    servers.for_each(|mds| hosts.cluster.start(mds));
                    hosts.cluster.ask(MdsRequest::GetConfig)?;
                }
                1 => {
                    hosts.cut_off(first);
                    model.cut_off = Some(first);
                }
                _ => {}
            }
            model.hear()?;
            let host = if step < alone { first } else { rng.below(CLIENTS as u64) as usize };
            let owner = rng.below(OWNERS as u64) as usize;
            let call = match model.is_busy[host][owner] {
                true => Call::Interrupt { waits: owner as u64 },
                false => Call::Locks(model.request(hosts.file, host, owner, &mut rng)),
            };
            hosts.send(host, call);
            let longest_us = if model.cut_off.is_some() { 60_000 } else { 8_000 };
            hosts.cluster.run_for(Duration::from_micros(rng.between(1, longest_us)))?;
        }
        model.hear()?;
        hosts.cluster.world.heal_all();
        if let Some(host) = model.cut_off.or((fault == 2).then_some(first)) {
            hosts.cluster.crash(Place::Client(host), CrashKind::Process);
            hosts.cluster.start(Place::Client(host));
            model.hear()?;
            (model.held[host], model.is_busy[host], model.cut_off) = Default::default();
            hosts.open(host, LeaseMode::Look)?;
        }
        // Waiting owners may have each other's ranges, so all let go.
        if rng.one_in(2) {
            for host in 0..CLIENTS {
                model.hear()?;
                let (file, which) = (hosts.file, Unlock::All);
                hosts.send(host, Call::Locks(LockCall::Unlock { file, which, done: Box::new(drop) }));
                // A grant that is on its way to the owner ends with the others.
                model.cut_off = Some(host);
                hosts.cluster.run_for(Duration::from_millis(100))?;
                model.hear()?;
                (model.held[host], model.cut_off) = Default::default();
            }
        }
    }
    (0..CLIENTS).try_for_each(|host| hosts.close(host, LeaseMode::Look))?;
    hosts.cluster.run_for(SESSION_ENDS)?;
    hosts.open(0, LeaseMode::Look)?;
    let lock = range(0, 0, BYTES, Exclusive);
    match hosts.does(0, "test", |file, done| Call::Locks(LockCall::Test { file, lock, done }))? {
        None if model.grants >= ROUNDS => Ok(()),
        left => Err(format!("{} locks were granted; left is {left:?}", model.grants)),
    }
}

/// A host that grants locks by itself is cut off. Another one waits for a lock, and from then on the first grants none.
pub fn delegate_is_cut_off(seed: u64) -> Result<(), String> {
    let mut hosts = Hosts::new(seed)?;
    hosts.open(0, LeaseMode::Write)?;
    hosts.open(1, LeaseMode::Look)?;
    for _ in 0..4 {
        hosts.lock(0, Exclusive, None)?;
        hosts.unlock(0)?;
    }
    hosts.cut_off(0);
    let (file, (tell, granted)) = (hosts.file, channel());
    let lock = |host: usize, waits| {
        let tell = tell.clone();
        let done: Done<Locked> = Box::new(move |locked| {
            if matches!(locked, Ok(Locked::Yes { .. })) {
                _ = tell.send(host);
            }
        });
        Call::Locks(LockCall::Lock { file, lock: range(0, 0, 0, Exclusive), waits, done })
    };
    hosts.send(1, lock(1, Some(1)));
    for _ in 0..SESSION_ENDS.as_millis() / 100 {
        hosts.send(0, lock(0, None));
        hosts.cluster.run_for(Duration::from_millis(100))?;
    }
    match granted.try_iter().collect::<Vec<_>>()[..] {
        [0, .., 1] => Ok(()),
        ref order => Err(format!("the hosts got the lock in the order {order:?}")),
    }
}

/// What a host has written under a lock is read by the next one that gets the lock.
pub fn locks_order_data(seed: u64) -> Result<(), String> {
    let (mut hosts, mut rng) = (Hosts::new(seed)?, Rng::new(seed));
    hosts.open(0, LeaseMode::Write)?;
    let reader = hosts.open(1, LeaseMode::Look)?;
    for byte in 1..=8 {
        let mut at = 0;
        // Several times in a row, so that the writer gets a delegation.
        for _ in 0..rng.between(1, 5) {
            hosts.lock(0, Exclusive, Some(1))?;
            at = hosts.append(0, byte)?;
            if rng.one_in(8) && hosts.lock(1, Shared, None)? {
                return Err("both hosts have the lock".into());
            }
            hosts.unlock(0)?;
        }
        if !hosts.lock(1, Shared, None)? || hosts.read(1, reader, at)? != Some(byte) {
            return Err(format!("byte {at} can't be locked and read after its writer has unlocked it"));
        }
        hosts.unlock(1)?;
        hosts.cluster.run_for(Duration::from_millis(*rng.pick(&[0, 2100])))?;
    }
    Ok(())
}

/// A host with a lock is cut off for longer than its session lasts. It keeps file and lock unless another host has
/// written meanwhile.
pub fn lock_outlasts_its_session(seed: u64) -> Result<(), String> {
    let mut hosts = Hosts::new(seed)?;
    let (is_written, mode) = (seed % 2 == 1, [LeaseMode::Look, LeaseMode::Write][seed as usize / 2 % 2]);
    let holder = hosts.open(0, mode)?;
    hosts.lock(0, Shared, None)?;
    hosts.cut_off(0);
    hosts.cluster.run_for(SESSION_ENDS)?;
    if is_written {
        hosts.open(1, LeaseMode::Write)?;
        hosts.lock(1, Exclusive, Some(1))?;
        hosts.append(1, 1)?;
        hosts.close(1, LeaseMode::Write)?;
    }
    hosts.cluster.world.heal_all();
    hosts.cluster.run_for(SESSION_ENDS)?;
    hosts.open(2, LeaseMode::Look)?;
    match (hosts.read(0, holder, 0).is_err(), hosts.lock(2, Exclusive, None)?) {
        found if found == (is_written, is_written) => Ok(()),
        (is_lost, is_free) => {
            Err(format!("written: {is_written}, file lost: {is_lost}, lock free: {is_free}"))
        }
    }
}

/// A file is removed while another host reads it without a lease. It stays until that one has closed it.
pub fn reader_keeps_a_removed_file(seed: u64) -> Result<(), String> {
    let mut hosts = Hosts::new(seed)?;
    // The reader gets no lease, or gives it up.
    let early = (seed % 2 == 0).then(|| hosts.open(1, LeaseMode::Look)).transpose()?;
    hosts.open(0, LeaseMode::Write)?;
    let at = hosts.append(0, 7)?;
    hosts.does(0, "sync", |file, done| Call::Sync { file, done })?;
    let reader = early.map_or_else(|| hosts.open(1, LeaseMode::Look), Ok)?;
    hosts.does(0, "unlink", |_, done| Call::Unlink { parent: ROOT, name: "f0".into(), done })?;
    hosts.close(0, LeaseMode::Write)?;
    hosts.cluster.run_for(Duration::from_secs(3))?;
    if hosts.read(1, reader, at)? != Some(7) {
        return Err("the removed file has changed".into());
    }
    hosts.close(1, LeaseMode::Look)?;
    hosts.cluster.run_for(Duration::from_secs(1))?;
    let file = hosts.file;
    let admin = hosts.cluster.admin;
    let found = hosts.cluster.wait_for("attributes", SESSION_ENDS, |world, done| {
        world.message::<ClientCore>(admin, Call::GetAttr { file, done });
    })?;
    match found {
        Err(error) if error.status() == Some(Status::NotFound) => Ok(()),
        other => Err(format!("the removed file is left: {other:?}")),
    }
}
