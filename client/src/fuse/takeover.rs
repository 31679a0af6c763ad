//! The kernel's side of replacing the serving process (docs/internals/takeover.md): what a successor makes of the
//! requests and handles of its predecessor, and how a process stops at a point where nothing is lost.
//!
//! Invariants:
//! - the takeover log has every handle that the kernel has, from before the answer to its `open` until its release is done;
//! - after a planned handover, every request that was read and not answered is in the takeover log;
//! - the predecessor's answers serve only requests that the kernel has sent again. These come before all new ones.

use super::MountPoint;
use super::dentries::Key;
use super::device::{Body, Device, Head, op};
use super::filesystem::{OPENS, PstorageFs};
use super::kernel::{Connection, InitFlags, KernelConfig, Version};
use super::locks::Writer;
use super::names::Names;
use super::pages::KernelPages;
use crate::call::{Call, Takeover};
use crate::cluster::Cluster;
use crate::takeover_log::{Kind, Record, TakeoverLog, mode_in, word_at};
use nix::time::ClockId;
use shards::ring::Mailbox;
use std::ffi::OsStr;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::sync::Arc;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::{Duration, Instant};
use wire::FileId;
use wire::mds_api::LeaseMode;

/// Set in the number of a request that the kernel sends again.
pub(super) const RESENT: u64 = 1 << 63;
/// How long each attempt at a handover may keep programs waiting, and the time between two attempts.
const PAUSES_MS: [u64; 4] = [500, 500, 1000, 3000];
const BETWEEN_PAUSES: Duration = Duration::from_secs(1);
/// Requests that may wait for other programs get this long to end. Then they are left to the successor.
const PARK_AFTER: Duration = Duration::from_millis(50);
/// This long after a blind process has begun, the calls that it has refused have come again.
const SECOND_WALKS_END_MS: u64 = 3000;
const MOUNT_WORDS: usize = 4;

/// What all lanes share.
pub(super) struct Succession {
    mailbox: Mailbox<Call>,
    takeover_log: Option<Arc<TakeoverLog>>,
    /// The handles that the predecessor has left, by number.
    inherited: Vec<Record>,
    /// No new request has come yet.
    awaits_resends: AtomicBool,
    /// While lanes must not read requests: the number of this pause. Otherwise 0.
    pause: AtomicU64,
}

impl Succession {
    pub fn new(mailbox: Mailbox<Call>, takeover_log: Option<Arc<TakeoverLog>>) -> Succession {
        let inherited =
            takeover_log.as_ref().map_or_else(Vec::new, |takeover_log| takeover_log.records(Kind::Handle));
        let awaits_resends = AtomicBool::new(takeover_log.is_some());
        Succession { mailbox, takeover_log, inherited, awaits_resends, pause: AtomicU64::new(0) }
    }

    pub fn pause(&self) -> u64 {
        self.pause.load(SeqCst)
    }

    /// Whether this request shows that the kernel has no more to send again: [`Succession::end_resends`] is due.
    pub fn follows_resends(&self, head: Head) -> bool {
        self.awaits_resends.load(Relaxed)
            && head.unique & RESENT == 0
            && !matches!(head.op, op::INTERRUPT | op::FORGET | op::BATCH_FORGET)
    }

    pub fn end_resends(&self) {
        if self.awaits_resends.swap(false, SeqCst) {
            self.mailbox.send(Call::Takeover(Takeover::EndResends));
        }
    }

    /// Whether this is a release that the predecessor has carried out.
    pub fn is_released(&self, head: Head, mut body: Body<'_>) -> bool {
        let is_gone = |handle: u64| self.inherited.iter().all(|inherited| inherited.key != handle);
        head.op == op::RELEASE && body.u64().is_some_and(is_gone)
    }

    /// Closes the handle with which the predecessor was about to answer a request that has been served anew.
    pub fn close_unanswered(&self, head: Head) {
        for handle in self.inherited.iter().filter(|handle| handle.word(2) == head.unique & !RESENT) {
            self.takeover_log.iter().for_each(|takeover_log| takeover_log.remove(Kind::Handle, handle.key));
            let (file, mode) = (FileId(handle.word(0)), mode_in(handle.word(1)).unwrap_or(LeaseMode::Look));
            self.mailbox.send(Call::Close { file, mode, done: Box::new(|_| ()) });
        }
    }
}

impl Connection {
    /// Records the handshake and the place. `root`: the directory of the cluster that is mounted.
    pub fn keep_in(&self, takeover_log: &TakeoverLog, root: FileId) {
        let KernelConfig { version, offered, used, .. } = self.config;
        let place = [self.place.device().as_bytes(), self.place.dir.as_os_str().as_bytes()].join(&0);
        takeover_log.put(Kind::Mount, 0, &[version.1.into(), offered.0, used.0, root.0], &place);
    }

    /// The connection of a predecessor, and its root. The kernel sends again what a dead predecessor had read.
    pub fn inherit(
        takeover_log: &TakeoverLog,
        devices: Vec<OwnedFd>,
    ) -> Result<(Connection, FileId), String> {
        let mount = takeover_log.only(Kind::Mount).filter(|_| !devices.is_empty());
        let mount = mount.ok_or("the state of the mount is incomplete")?;
        let version = Version(7, mount.word(0) as u32);
        let config = KernelConfig::new(version, InitFlags(mount.word(1)), InitFlags(mount.word(2)));
        let mut place = mount.bytes_after(MOUNT_WORDS).splitn(2, |byte| *byte == 0);
        let device = Some(String::from_utf8_lossy(place.next().unwrap_or_default()).into_owned());
        let dir = OsStr::from_bytes(place.next().unwrap_or_default()).into();
        let connection = Connection { devices, config, place: MountPoint { dir, device } };
        if takeover_log.only(Kind::HandedOver).is_none() {
            if !config.offered.contains(InitFlags::FUSE_HAS_RESEND) {
                return Err("a mount outlives the crash of its process only on Linux 6.9 and later".into());
            }
            // At once: a program can be killed while its request waits in the kernel's queue.
            connection.resend()?;
        }
        Ok((connection, FileId(mount.word(3))))
    }

    /// Has the kernel queue all requests again that were read and not answered.
    pub(super) fn resend(&self) -> Result<(), String> {
        match self.notifier().and_then(|kernel| kernel.resend()) {
            Err(error) if error.raw_os_error() != Some(libc::ENODEV) => {
                Err(format!("the kernel does not send its requests again: {error}"))
            }
            _ => Ok(()),
        }
    }
}

/// Takes over what a predecessor has left in the takeover log. Returns its parked requests, each with its lane. From now on
/// the end of this process is a crash.
pub(super) fn restore(
    succession: &Succession,
    fs: &PstorageFs,
    names: &Names,
    pages: &KernelPages,
) -> Vec<(usize, Vec<u8>)> {
    let Some(takeover_log) = &succession.takeover_log else { return Vec::new() };
    fs.directories.cursors().keep_in(takeover_log.clone());
    let locked: Vec<u64> = takeover_log.records(Kind::RangeLocks).iter().map(|locks| locks.key).collect();
    for handle in succession.inherited.iter().filter(|handle| locked.contains(&handle.word(0))) {
        fs.locks.note(FileId(handle.word(0)), handle.key, Writer::Unknown);
    }
    let numbers = succession.inherited.iter().map(|handle| (handle.key as u32 >> 1) + 1);
    OPENS.fetch_max(numbers.max().unwrap_or(0), Relaxed);
    let (handed_over, parked) = (takeover_log.only(Kind::HandedOver), takeover_log.records(Kind::Parked));
    let dentries = takeover_log.only(Kind::Dentries);
    takeover_log.remove(Kind::HandedOver, 0);
    takeover_log.remove(Kind::Dentries, 0);
    parked.iter().for_each(|request| takeover_log.remove(Kind::Parked, request.key));
    let Some(handed_over) = handed_over else {
        if let Some(process) = takeover_log.only(Kind::Process).filter(|process| process.word(0) > 0) {
            // A call that a blind predecessor has refused may be in its second walk, and would fail if refused again.
            let now = ClockId::CLOCK_MONOTONIC.now().expect("Linux has this clock");
            let now_ms = Duration::from(now).as_millis() as u64;
            let refuses = now_ms > process.word(1) + SECOND_WALKS_END_MS;
            if refuses {
                takeover_log.put(Kind::Process, 0, &[process.word(0), now_ms], &[]);
            }
            names.begin_blind(refuses);
        }
        // The kernel may have pages of writes that were lost, or of a file whose lease was being given up.
        succession.inherited.iter().for_each(|handle| pages.forget(FileId(handle.word(0))));
        return Vec::new();
    };
    handed_over.bytes_after(0).chunks(8).for_each(|file| pages.forget(FileId(word_at(file, 0))));
    let mut rest = dentries.as_ref().map_or(&[][..], |dentries| dentries.bytes_after(0));
    while let Some((words, behind)) = rest.split_at_checked(32) {
        let [file, lookups, parent, len] = [0, 8, 16, 24].map(|at| word_at(words, at));
        let Some((name, behind)) = behind.split_at_checked(len as usize) else { break };
        let key = (len > 0).then(|| (FileId(parent), String::from_utf8_lossy(name).into()));
        names.restore(FileId(file), lookups, key);
        rest = behind;
    }
    parked.iter().map(|request| (request.word(0) as usize, request.bytes_after(1).to_vec())).collect()
}

/// The means to stop a mount that is being served.
#[derive(Clone)]
pub(crate) struct Handover {
    pub(super) succession: Arc<Succession>,
    pub(super) devices: Vec<Arc<Device>>,
    pub(super) names: Names,
    pub(super) pages: KernelPages,
}

impl Handover {
    /// Makes everything durable, and leaves the rest in the takeover log. The process must then exit without answering or
    /// closing anything. After an error it serves as before.
    pub fn run(&self, cluster: &Cluster) -> Result<(), String> {
        static PAUSES: AtomicU64 = AtomicU64::new(0);
        let takeover_log =
            self.succession.takeover_log.as_ref().ok_or("the mount keeps no state for a successor")?;
        takeover_log.only(Kind::Session).ok_or("the mount has no session that a successor could continue")?;
        let mut stopped = Ok(());
        for (attempt, ms) in PAUSES_MS.into_iter().enumerate() {
            std::thread::sleep(if attempt == 0 { Duration::ZERO } else { BETWEEN_PAUSES });
            self.succession.pause.store(PAUSES.fetch_add(1, Relaxed) + 1, SeqCst);
            stopped = self.quiesce(cluster, Duration::from_millis(ms));
            if stopped.is_ok() {
                break;
            }
            self.succession.pause.store(0, SeqCst);
        }
        stopped.map_err(|why| format!("{why}: try again when 'pstorage health' finds nothing wrong"))?;
        for (lane, device) in self.devices.iter().enumerate() {
            for (unique, request) in device.freeze() {
                takeover_log.put(Kind::Parked, unique, &[lane as u64], &request);
            }
        }
        let mut dentries = Vec::new();
        self.names.list(&mut |file, lookups, key: Option<&Key>| {
            let (parent, name) = key.map_or((0, &[][..]), |(parent, name)| (parent.0, name.as_bytes()));
            dentries.extend_from_slice(
                [file.0, lookups, parent, name.len() as u64].map(u64::to_le_bytes).as_flattened(),
            );
            dentries.extend_from_slice(name);
        });
        takeover_log.put(Kind::Dentries, 0, &[], &dentries);
        let _ = cluster.call(|done| Call::Takeover(Takeover::SaveCache { done })); // Otherwise it starts empty.
        let outdated: Vec<u64> = self.pages.being_dropped().iter().map(|file| file.0).collect();
        takeover_log.put(Kind::HandedOver, 0, &outdated, &[]);
        Ok(())
    }

    fn quiesce(&self, cluster: &Cluster, within: Duration) -> Result<(), String> {
        let (began, pause) = (Instant::now(), self.succession.pause());
        while !self.devices.iter().all(|device| device.is_drained(pause, began.elapsed() >= PARK_AFTER)) {
            if began.elapsed() >= within {
                return Err("requests of programs wait for the cluster".into());
            }
            std::thread::sleep(Duration::from_millis(1));
        }
        let within = within.saturating_sub(began.elapsed());
        cluster.call(|done| Call::Takeover(Takeover::Save { within, done })).map_err(|why| why.to_string())
    }
}
