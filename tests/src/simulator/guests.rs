//! The rule for ownership (docs/internals/ownership.md): guests pause, migrate and lose their server, beside rollbacks,
//! second writers and revocations.
//!
//! The checks:
//! - a guest's request never succeeds on a disk that somebody else has changed since that guest last wrote to it;
//! - nobody gets the disk of a guest that is paused or migrates, or whose server is restarting;
//! - a guest is fenced only if somebody else has changed the disk, or has revoked it.

use super::lanes::LanedClient;
use super::plan::Place;
use super::snapshots::{created, creation, snapshot};
use super::stage::Stage;
use client::call::{Handle, HandoverCall, LockCall, Locked, Takeover, Unlock, Yields};
use client::takeover_log::TakeoverLog;
use client::{Call, ClientCore, ClientError, Done, WriteHow};
use shards::Buf;
use shards::sim::{CrashKind, Rng};
use std::sync::Arc;
use std::time::Duration;
use wire::mds_api::{LeaseMode, LockKind, QEMU_WRITE_LOCK_BYTE, RangeLock, SnapshotRequest};
use wire::{BLOCK_BYTES, ClientId, FileId};

pub(super) const EVENTS: usize = 14;
/// By then the session of a silent host has ended.
const EXPIRY_MS: u64 = 4500;

/// A guest's memory: what it knows of its disk.
#[derive(Clone, Copy)]
pub(super) struct Guest {
    pub host: usize,
    /// [`Site::changes`] after its last write.
    pub knows: u64,
    pub handle: Handle,
}

pub(super) struct Site {
    pub stage: Stage,
    pub rng: Rng,
    snapshot: FileId,
    snapshots: u64,
    /// Counts the writes and rollbacks that have succeeded.
    pub changes: u64,
    /// Somebody else has had the disk since the present guest has started.
    pub was_taken: bool,
    lanes: usize,
    hands_over: bool,
    takeover_logs: [Option<Arc<TakeoverLog>>; 2],
}

impl Site {
    pub fn new(seed: u64, hands_over: bool) -> Result<Site, String> {
        let mut stage = Stage::with_one_chunk(seed)?;
        stage.close(LeaseMode::Write)?;
        let snapshot = created(stage.cluster.ask(creation(stage.file, 1))?)?.root;
        let (rng, lanes, takeover_logs) = (Rng::new(seed), 1 + seed as usize % 2 * 2, [None, None]);
        let mut site = Site {
            stage,
            rng,
            snapshot,
            snapshots: 1,
            changes: 0,
            was_taken: false,
            lanes,
            hands_over,
            takeover_logs,
        };
        (0..2).try_for_each(|host| site.reboot(host))?;
        Ok(site)
    }

    pub fn crash(&mut self, host: usize) {
        self.stage.cluster.crash(Place::Client(host), CrashKind::Process);
    }

    /// Starts a client with a new session.
    pub fn reboot(&mut self, host: usize) -> Result<(), String> {
        self.crash(host);
        self.takeover_logs[host] = Some(Arc::new(TakeoverLog::new().map_err(|e| e.to_string())?));
        self.start(host);
        self.must(host, "connect", |done| Call::Ready { done }).map(drop)
    }

    fn start(&mut self, host: usize) {
        let (cluster, takeover_log) =
            (&mut self.stage.cluster, self.takeover_logs[host].clone().expect("it has booted"));
        let core = cluster.client(&format!("client{}", host + 1), cluster.client_key(host));
        let core = core
            .with_open_wait(Duration::from_secs(2))
            .with_handover(self.hands_over)
            .with_takeover_log(takeover_log);
        match self.lanes {
            1 => cluster.world.start(cluster.clients[host], core),
            lanes => cluster.world.start(cluster.clients[host], LanedClient::new(core, lanes)),
        }
    }

    pub fn call<T: Send + 'static>(
        &mut self,
        host: usize,
        call: impl FnOnce(Done<T>) -> Call,
    ) -> Result<client::Result<T>, String> {
        let host = self.stage.cluster.clients[host];
        self.stage.cluster.wait_for("a guest's request", Duration::from_secs(90), |world, done| {
            world.message::<ClientCore>(host, call(done));
        })
    }

    pub fn must<T: Send + 'static>(
        &mut self,
        host: usize,
        what: &str,
        call: impl FnOnce(Done<T>) -> Call,
    ) -> Result<T, String> {
        self.call(host, call)?.map_err(|why| format!("{what}: {why}"))
    }

    pub fn close(&mut self, host: usize) -> Result<(), String> {
        let file = self.stage.file;
        // A file that was lost reports that.
        self.call(host, |done| Call::Close { file, mode: LeaseMode::Write, done }).map(drop)
    }

    /// Returns whether the write has succeeded.
    pub fn write(&mut self, guest: &mut Guest) -> Result<bool, String> {
        let (file, byte) = (self.stage.file, self.changes as u8 | 0x80);
        let (data, how, handle) = (Buf::from_slice(&[byte; BLOCK_BYTES]), WriteHow::default(), guest.handle);
        // Lanes add the last handle of their host, which is this guest's.
        let has_lanes = self.lanes > 1;
        let written = self.call(guest.host, |done| {
            let write = Call::Write { file, offset: 0, data, how, done };
            if has_lanes { write } else { handle.asks(write) }
        })?;
        match written {
            Ok(()) if guest.knows != self.changes => {
                Err("a guest has written to a disk that somebody else had changed".into())
            }
            Ok(()) => {
                self.changes += 1;
                (guest.knows, self.stage.expected[0]) = (self.changes, byte);
                Ok(true)
            }
            Err(ClientError::LeaseLost { .. }) => Ok(false),
            Err(why) if why.errno() == nix::libc::EBUSY => Ok(false),
            Err(why) => Err(format!("a guest's write: {why}")),
        }
    }

    /// Returns whether the guest goes on. It writes often enough for lanes to get permits.
    pub fn works(&mut self, guest: &mut Guest) -> Result<bool, String> {
        for _ in 0..6 {
            if !self.write(guest)? {
                return self.fenced().map(|()| false);
            }
        }
        Ok(true)
    }

    pub fn fenced(&self) -> Result<(), String> {
        if self.was_taken {
            Ok(())
        } else {
            Err("a guest is fenced although nobody else has had its disk".into())
        }
    }

    /// The administrator tries to roll the disk back, or to write to it. Returns whether that has succeeded.
    fn meddle(&mut self) -> Result<bool, String> {
        let (file, to, mode) = (self.stage.file, self.snapshot, LeaseMode::Write);
        if self.rng.one_in(2) {
            let rollback = snapshot(SnapshotRequest::Rollback { client: ClientId(0), file, to });
            if self.stage.cluster.ask(rollback).is_err() {
                return Ok(false);
            }
            self.stage.expected.fill(1);
        } else {
            if self.stage.cluster.admin("open", |done| Call::Open { file, mode, done }).is_err() {
                return Ok(false);
            }
            self.stage.write(0..1, 2)?;
            self.stage.close(mode)?;
        }
        (self.changes, self.was_taken) = (self.changes + 1, true);
        self.stage.wait_ms(50).map(|()| true)
    }

    pub fn is_protected(&mut self, when: &str) -> Result<(), String> {
        if self.meddle()? {
            Err(format!("somebody else has changed the disk of a guest that {when}"))
        } else {
            Ok(())
        }
    }

    /// Nobody keeps the disk, so the administrator may have it.
    pub fn is_unprotected(&mut self) -> Result<(), String> {
        self.stage.wait_ms(EXPIRY_MS)?;
        // An open that changes nothing must fence nobody.
        self.stage.open(self.stage.cluster.admin, LeaseMode::Write)?;
        self.stage.close(LeaseMode::Write)?;
        self.stage.wait_ms(200)?;
        if self.rng.one_in(4) || self.meddle()? {
            Ok(())
        } else {
            Err("a disk without an owner is not free".into())
        }
    }

    /// What happens to guests of both kinds.
    pub fn meets_trouble(&mut self, guest: &Guest) -> Result<(), String> {
        match self.rng.below(5) {
            0 => self.is_protected("is paused"),
            1 => {
                self.stage.isolate(Place::Client(guest.host));
                self.is_unprotected()?;
                self.stage.cluster.world.heal_all();
                self.stage.wait_ms(3000)
            }
            2 => {
                // Its writer gets a new lease.
                self.snapshots += 1;
                self.stage.cluster.ask(creation(self.stage.file, self.snapshots)).map(drop)
            }
            3 => {
                let server = Place::Mds(self.rng.below(3) as usize);
                self.stage.cluster.crash(server, CrashKind::Power);
                self.stage.wait_ms(500)?;
                self.stage.cluster.start(server);
                self.stage.wait_ms(2000)
            }
            _ => {
                self.stage.cluster.ask(wire::mds_api::MdsRequest::Revoke { file: self.stage.file })?;
                self.was_taken = true;
                self.stage.wait_ms(500)?;
                match self.write(&mut guest.clone())? {
                    true => Err("a guest writes after a revocation".into()),
                    false => Ok(()),
                }
            }
        }
    }

    pub fn finish(mut self, guest: Guest) -> Result<(), String> {
        self.close(guest.host)?;
        self.stage.open(self.stage.cluster.admin, LeaseMode::Read)?;
        self.stage.finish()
    }

    // A guest of QEMU on a mount with `-o handover`.

    fn open_image(&mut self, host: usize) -> Result<Guest, String> {
        let (file, yields) = (self.stage.file, Yields::WhenUnused);
        let opened =
            self.must(host, "open", |done| Call::Handover(HandoverCall::Open { file, yields, done }))?;
        self.takeover_logs[host]
            .iter()
            .for_each(|takeover_log| takeover_log.opened(1, file, LeaseMode::Write, 1));
        Ok(Guest { host, knows: self.changes, handle: opened.handle })
    }

    /// Returns whether QEMU has got its write lock.
    fn activate(&mut self, guest: &Guest) -> Result<bool, String> {
        let (file, byte) = (self.stage.file, QEMU_WRITE_LOCK_BYTE);
        let lock = RangeLock { first: byte, last: byte, kind: LockKind::Shared, owner: 1, handle: 1, pid: 1 };
        let call = |done| guest.handle.asks(Call::Locks(LockCall::Lock { file, lock, waits: None, done }));
        Ok(matches!(self.call(guest.host, call)?, Ok(Locked::Yes { .. })))
    }

    fn inactivate(&mut self, guest: &Guest) -> Result<(), String> {
        let (file, which) = (self.stage.file, Unlock::All);
        self.must(guest.host, "unlock", |done| Call::Locks(LockCall::Unlock { file, which, done }))
    }

    /// The machine ends. Its mount is made anew, so that the takeover log has no handle.
    fn quit(&mut self, guest: &Guest) -> Result<(), String> {
        self.close(guest.host)?;
        self.stage.wait_ms(100)?;
        self.reboot(guest.host)
    }

    fn boot_on_mount(&mut self, host: usize) -> Result<Guest, String> {
        let guest = self.open_image(host)?;
        self.was_taken = false;
        if self.activate(&guest)? { Ok(guest) } else { Err("a new guest does not get a free disk".into()) }
    }

    /// Now and then a mount's process is replaced.
    fn may_take_over(&mut self, host: usize) -> Result<(), String> {
        // A successor's lanes would need a new handle.
        if self.lanes > 1 || !self.rng.one_in(3) {
            return Ok(());
        }
        self.crash(host);
        self.start(host);
        self.must(host, "adopt", |done| Call::Takeover(Takeover::Adopt { done }))
    }

    fn second_machine_starts(&mut self, guest: &Guest) -> Result<(), String> {
        let mut second = self.open_image(1 - guest.host)?;
        if self.activate(&second)? || self.write(&mut second)? {
            return Err("a second machine has taken the disk of a guest that is paused".into());
        }
        self.quit(&second)
    }

    fn migrates_on_mount(&mut self, mut source: Guest) -> Result<Option<Guest>, String> {
        let target = self.open_image(1 - source.host)?;
        if !self.works(&mut source)? {
            return Ok(None);
        }
        let mut target = Guest { knows: source.knows, ..target };
        self.inactivate(&source)?;
        self.may_take_over(target.host)?;
        self.is_protected("migrates")?;
        if self.rng.one_in(4) {
            self.quit(&source)?;
            self.is_protected("has migrated, and is idle")?;
            return if self.activate(&target)? {
                Ok(Some(target))
            } else {
                self.quit(&target).map(|()| None)
            };
        }
        if !self.activate(&target)? {
            return Err("the target of a migration does not get the disk".into());
        }
        (0..2).try_for_each(|host| self.may_take_over(host))?;
        if self.rng.one_in(3) {
            self.quit(&target)?;
            return if self.activate(&source)? {
                Ok(Some(source))
            } else {
                Err("a failed migration does not resume".into())
            };
        }
        self.works(&mut target)?;
        // The source is resumed by mistake, at a moment when the target has no lock.
        self.inactivate(&target)?;
        if self.activate(&source)? && self.write(&mut source)? || !self.activate(&target)? {
            return Err("the source of a migration disturbs the target".into());
        }
        self.quit(&source).map(|()| Some(target))
    }
}

/// Guests on mounts that hand files over.
pub fn guests_migrate_on_mounts(seed: u64) -> Result<(), String> {
    let mut site = Site::new(seed, true)?;
    let mut guest = site.boot_on_mount(0)?;
    for _ in 0..EVENTS {
        let next = match site.rng.below(4) {
            0 => site.meets_trouble(&guest).map(|()| Some(guest))?,
            1 => site.second_machine_starts(&guest).map(|()| Some(guest))?,
            _ => site.migrates_on_mount(guest)?,
        };
        guest = match next {
            // A guest may be idle from one migration to the next.
            Some(next) if !site.was_taken && site.rng.one_in(4) => next,
            Some(mut next) => match site.works(&mut next)? {
                true => next,
                false => site.quit(&next).and_then(|()| site.boot_on_mount(next.host))?,
            },
            None => site.fenced().and_then(|()| site.boot_on_mount(guest.host))?,
        };
    }
    site.finish(guest)
}
