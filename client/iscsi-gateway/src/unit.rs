//! A LUN that is served: a file of the cluster under its write lease, and the device state that all sessions share.

use crate::record::{Lun, Target};
use crate::reservation_file::ReservationFile;
use crate::store::{self, Store};
use crate::worker::Place;
use crate::{Error, Result};
use client::call::{SeekFor, Yields};
use client::owner::{Activity, KeptVolume, OwnershipState};
use client::{ClientError, Request, Volume};
use iscsi::Nexus;
use iscsi::scsi::inquiry::{Identity, Paths};
use iscsi::scsi::order::Moment;
use iscsi::scsi::provisioning::Room;
use iscsi::scsi::{Answer, Begun, BlockSize, Failure, Job, JobId, LogicalUnit, Medium, UnitConfig};
use shards::Buf;
use shards::numbers::ByNumber;
use std::sync::{Arc, Mutex, MutexGuard};
use wire::Status;

/// The product revision that initiators see.
const REVISION: &str = "0001";

/// How far one request searches for data or a hole.
const MOST_SOUGHT_BYTES: u64 = 1 << 30;

pub type Outcome = std::result::Result<Answer, Failure>;

pub struct Unit {
    iqn: Arc<str>,
    lun: u16,
    store: Store,
    kept: KeptVolume,
    reservation_file: ReservationFile,
    state: Mutex<State>,
    /// Held while the file grows: one command at a time.
    growth: Mutex<()>,
}

struct State {
    device: LogicalUnit,
    /// Jobs that wait for a lock, and whom to tell when they may go on.
    waiting: ByNumber<JobId, Place>,
}

impl Unit {
    /// Takes the write lease of a LUN's file. Waits for a while if somebody else has it.
    pub fn open(store: &Store, target: &Target, lun: &Lun, paths: Paths) -> Result<Unit> {
        let path = store.lun_path(&target.iqn, lun.lun);
        // Even for a read-only LUN: whoever has the lease is the owner.
        let kept = take_file(store, &path).map_err(Error::cluster(&path))?;
        let size_bytes = kept.volume().size();
        let block = BlockSize::from_bytes(lun.block_bytes)
            .filter(|block| size_bytes >= block.bytes_u64())
            .ok_or_else(|| {
                Error::Refused(format!("{path}: {size_bytes} bytes in blocks of {}", lun.block_bytes))
            })?;
        let identity = Identity {
            vendor: lun.vendor.clone(),
            product: lun.product.clone(),
            revision: REVISION.into(),
            serial: lun.serial.clone(),
            target: target.iqn.clone(),
        };
        let config = UnitConfig { identity, block, size_bytes, read_only: lun.read_only };
        let (reservation_file, reservations) =
            ReservationFile::open(store.cluster(), &store.reservations_path(&target.iqn, lun.lun))?;
        let device = LogicalUnit::new(config, paths, reservations);
        Ok(Unit {
            iqn: target.iqn.as_str().into(),
            lun: lun.lun,
            store: store.clone(),
            kept,
            reservation_file,
            state: Mutex::new(State { device, waiting: ByNumber::default() }),
            growth: Mutex::default(),
        })
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("no panic under this lock")
    }

    pub fn lun(&self) -> u16 {
        self.lun
    }

    pub fn connect(&self, nexus: &Nexus) {
        self.state().device.connect(nexus);
    }

    pub fn disconnect(&self, nexus: &Nexus) {
        self.state().device.disconnect(nexus);
    }

    pub fn set_paths(&self, paths: Paths) {
        self.state().device.set_paths(paths);
    }

    pub fn set_room(&self, room: Room) {
        self.state().device.set_room(room);
    }

    pub fn stands(&self, nexus: &Nexus, at: Moment) {
        self.state().device.stands(nexus, at);
    }

    pub fn reset(&self) {
        self.state().device.reset();
    }

    pub fn size_bytes(&self) -> u64 {
        self.state().device.config().size_bytes
    }

    /// Grows the file and tells initiators.
    pub fn grow(&self, size_bytes: u64) -> Result {
        let _one_at_a_time = self.growth.lock().expect("no panic under this lock");
        store::grow(self.kept.volume(), &self.store.lun_path(&self.iqn, self.lun), size_bytes)?;
        self.state().device.resize(size_bytes);
        Ok(())
    }

    /// Begins a command. If it has to wait, `place` is told when it may go on.
    pub fn begin(&self, nexus: &Nexus, cdb: &[u8; 16], data: Buf, place: impl FnOnce() -> Place) -> Begun {
        let mut state = self.state();
        let begun = state.device.begin(nexus, cdb, data);
        if let Begun::Wait(job) = &begun {
            state.waiting.insert(job.id, place());
        }
        begun
    }

    /// Ends a job, or gives it up. Jobs that waited for it may go on.
    pub fn end(&self, job: &Job) {
        let mut state = self.state();
        state.waiting.remove(&job.id);
        let freed = state.device.end(job);
        let places: Vec<Place> = freed.iter().filter_map(|job| state.waiting.remove(job)).collect();
        drop(state);
        places.into_iter().for_each(Place::go);
    }

    /// Sends a request to the medium. `done` runs on another thread or at once, and must not block.
    pub fn submit(&self, medium: Medium, keeps_provision: bool, done: impl FnOnce(Outcome) + Send + 'static) {
        let (iqn, lun) = (self.iqn.clone(), self.lun);
        let failed = move |error: ClientError| {
            tracing::warn!(iqn = &*iqn, lun, %error, "iscsi_medium_failed");
            failure(&error)
        };
        // Where a search ends before the end of the unit. The initiator continues from there.
        let mut stops = None;
        let request = match medium {
            Medium::Read { offset_bytes: offset, length_bytes: len } => Request::Read { offset, len },
            Medium::Write { offset_bytes: offset, data } => Request::Write { offset, data },
            Medium::Zero { offset_bytes: offset, length_bytes: len } => Request::Zero { offset, len },
            Medium::Seek { offset_bytes: offset, hole } => {
                let end = offset + MOST_SOUGHT_BYTES;
                stops = (end < self.size_bytes()).then_some(end);
                Request::Seek { within: offset..end, what: if hole { SeekFor::Hole } else { SeekFor::Data } }
            }
            Medium::Keep(reservations) => {
                // Never two at once for one unit, as their jobs wait for each other.
                let done = move |kept: client::Result<()>| done(kept.map(|()| Answer::Done).map_err(failed));
                return self.reservation_file.keep(
                    self.kept.volume().cluster(),
                    &reservations,
                    Box::new(done),
                );
            }
        };
        let answer = move |outcome| match outcome {
            client::Outcome::Done => Answer::Done,
            client::Outcome::Data(data) => Answer::Data(data),
            client::Outcome::Found(at) => Answer::Position(at.or(stops)),
        };
        let done: client::Done<client::Outcome> =
            Box::new(move |result| done(result.map(answer).map_err(failed)));
        match request {
            Request::Zero { offset, len } if keeps_provision => {
                self.kept.volume().submit_zeroes(offset, len, done)
            }
            request => self.kept.volume().submit(request, done),
        }
    }

    /// Closes the files, which frees their leases.
    pub fn close(self) -> Result {
        let path = self.store.lun_path(&self.iqn, self.lun);
        // The reservations first, so that whoever gets the LUN can open them at once.
        self.reservation_file.close().and(self.kept.volume().release().map_err(Error::cluster(&path)))
    }
}

/// A LUN's guest is its target, with all initiators. It moves only by failover, so it gives way to nobody.
fn take_file(store: &Store, path: &str) -> client::Result<KeptVolume> {
    let kept = KeptVolume::start(Volume::standby(store.cluster(), path, false)?, Yields::Never)?;
    kept.guest_came(OwnershipState::New, Activity::Unknown);
    kept.wait()?;
    // This ends the suspended generation of the last gateway: reservations can change without a write to the file.
    kept.volume().generation()?;
    Ok(kept)
}

fn failure(error: &ClientError) -> Failure {
    match error {
        ClientError::LeaseLost { .. } | ClientError::Closed(_) => Failure::Lost,
        ClientError::MdsUnreachable { .. } | ClientError::Io { .. } => Failure::Away,
        _ => match error.status() {
            Some(Status::LeaseLost | Status::HostFenced) => Failure::Lost,
            Some(Status::NoSpace | Status::QuotaExceeded) => Failure::NoSpace,
            Some(Status::TooFewServers) => Failure::Away,
            _ => Failure::Broken,
        },
    }
}
