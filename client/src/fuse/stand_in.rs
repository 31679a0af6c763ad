//! Answers `stat` of the mount point while the successor of a crashed process waits for a master ([`super::root`] says
//! why that matters).
//!
//! The kernel hands out requests only in order, so this reads all of them. It answers the others only if their programs
//! are killed, and has the kernel send the rest again when the successor is ready. To that one they look as if its
//! predecessor had read them.

use super::MountPoint;
use super::convert::{self, Attr};
use super::device::{Body, Device, Head, is_killed, op};
use super::kernel::Connection;
use super::root::ANSWER_WITHIN;
use super::served::BUFFER_BYTES;
use crate::takeover_log::{Kind, TakeoverLog};
use nix::errno::Errno;
use nix::fcntl::{FcntlArg, OFlag, fcntl};
use rustix::fs::{AtFlags, CWD, StatxFlags, StatxTimestamp, statx};
use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Works until it is ended or dropped.
pub(crate) struct StandIn(Arc<Mutex<Option<Reader>>>);

struct Reader {
    device: Arc<Device>,
    /// The requests that were read and not answered, by number.
    held: BTreeMap<u64, Held>,
}

struct Held {
    head: Head,
    is_interrupted: bool,
}

impl StandIn {
    /// Reads nothing for [`ANSWER_WITHIN`], in which most takeovers end.
    pub fn start(connection: &Connection, takeover_log: &TakeoverLog) -> io::Result<StandIn> {
        // After a planned handover, a later process would not ask the kernel for what this one has read.
        if takeover_log.only(Kind::HandedOver).is_some() {
            return Ok(StandIn(Arc::default()));
        }
        let file = connection.devices[0].try_clone()?;
        fcntl(&file, FcntlArg::F_SETFL(OFlag::O_NONBLOCK))?;
        let reader = Reader { device: Arc::new(Device::new(file, None)), held: BTreeMap::new() };
        let reader = Arc::new(Mutex::new(Some(reader)));
        let (shared, place) = (Arc::downgrade(&reader), connection.place.clone());
        std::thread::Builder::new().name("stand-in".into()).spawn(move || run(&shared, &place))?;
        Ok(StandIn(reader))
    }

    /// Gives the unanswered requests back to the kernel. No lane may have read one yet.
    pub fn end(self, connection: &Connection) -> Result<(), String> {
        let reader = self.0.lock().expect("no panic under this lock").take();
        if reader.is_some_and(|reader| !reader.held.is_empty()) { connection.resend() } else { Ok(()) }
    }
}

fn run(shared: &Weak<Mutex<Option<Reader>>>, place: &MountPoint) -> Option<()> {
    std::thread::sleep(ANSWER_WITHIN);
    shared.upgrade()?;
    let (root, mut buffer) = (cached_attr(place)?, vec![0; BUFFER_BYTES]);
    loop {
        let reader = shared.upgrade()?;
        let has_read = reader.lock().expect("no panic under this lock").as_mut()?.take(&root, &mut buffer);
        if !has_read.ok()? {
            std::thread::sleep(POLL_INTERVAL);
        }
    }
}

/// The attributes of the mount point that the kernel saw last. Asking for them sends no request.
fn cached_attr(place: &MountPoint) -> Option<Attr> {
    let seen = statx(CWD, &place.dir, AtFlags::STATX_DONT_SYNC, StatxFlags::BASIC_STATS).ok()?;
    let ns = |time: StatxTimestamp| convert::wall_ns(time.tv_sec as u64, time.tv_nsec);
    place.is_ours().then(|| Attr {
        inode: seen.stx_ino,
        size_bytes: seen.stx_size,
        sectors: seen.stx_blocks,
        atime_ns: ns(seen.stx_atime),
        mtime_ns: ns(seen.stx_mtime),
        ctime_ns: ns(seen.stx_ctime),
        mode: seen.stx_mode.into(),
        links: seen.stx_nlink,
        uid: seen.stx_uid,
        gid: seen.stx_gid,
        device: 0,
        block_bytes: seen.stx_blksize,
    })
}

impl Reader {
    /// Handles one request. False if there is none; fails when the mount is gone.
    fn take(&mut self, root: &Attr, buffer: &mut [u8]) -> nix::Result<bool> {
        match nix::unistd::read(&self.device.file, buffer) {
            Ok(len) => _ = self.request(root, Body(&buffer[..len])),
            Err(Errno::EINTR | Errno::ENOENT) => {} // The request was withdrawn meanwhile.
            Err(Errno::EAGAIN) => {
                self.release_killed();
                return Ok(false);
            }
            Err(error) => return Err(error),
        }
        Ok(true)
    }

    fn request(&mut self, root: &Attr, mut body: Body<'_>) -> Option<()> {
        let head = body.head()?;
        match head.op {
            op::GETATTR if head.node == wire::ROOT.0 => {
                self.device.reply_to(head, &[]).attr(root, Duration::ZERO);
            }
            op::INTERRUPT => self.held.get_mut(&body.u64()?)?.is_interrupted = true,
            // The successor of a crashed process has counted no lookups.
            op::FORGET | op::BATCH_FORGET => {}
            _ => _ = self.held.insert(head.unique, Held { head, is_interrupted: false }),
        }
        Some(())
    }

    /// Does what the kernel does for a request that nobody has read. A flush must arrive: it releases locks.
    fn release_killed(&mut self) {
        self.held.retain(|unique, Held { head, is_interrupted }| {
            let is_released = *is_interrupted && head.op != op::FLUSH && is_killed(head.pid);
            if is_released {
                self.device.write(*unique, libc::EINTR, &[]);
            }
            !is_released
        });
    }
}
