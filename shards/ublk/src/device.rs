//! The commands of `/dev/ublk-control`. Each waits for the kernel, so a thread that serves a queue must not call them.

use crate::queue::{DEPTH, Queue};
use crate::{Error, SECTOR_BYTES, opcode};
use io_uring::{IoUring, cqueue, opcode::UringCmd80, squeue, types};
use std::fs::{self, File};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::OpenOptionsExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

type Command = (&'static str, u32);
const GET_DEV_INFO: Command = ("GET_DEV_INFO", opcode(0x02, 32, false));
const ADD_DEV: Command = ("ADD_DEV", opcode(0x04, 32, true));
const DEL_DEV: Command = ("DEL_DEV", opcode(0x05, 32, true));
const START_DEV: Command = ("START_DEV", opcode(0x06, 32, true));
const STOP_DEV: Command = ("STOP_DEV", opcode(0x07, 32, true));
const SET_PARAMS: Command = ("SET_PARAMS", opcode(0x08, 32, true));
const START_USER_RECOVERY: Command = ("START_USER_RECOVERY", opcode(0x10, 32, true));
const END_USER_RECOVERY: Command = ("END_USER_RECOVERY", opcode(0x11, 32, true));
const UPDATE_SIZE: Command = ("UPDATE_SIZE", opcode(0x15, 32, true));

/// `USER_RECOVERY`, `USER_RECOVERY_REISSUE`, `CMD_IOCTL_ENCODE` and `USER_COPY`.
const NEEDED_FLAGS: u64 = 1 << 3 | 1 << 4 | 1 << 6 | 1 << 7;
const F_UPDATE_SIZE: u64 = 1 << 10;
const STATE_DEAD: u16 = 0;
const ANY_ID: u32 = u32::MAX;
const MAX_REQUEST_BYTES: u32 = 1 << 20;
const MAX_ZERO_SECTORS: u32 = 1 << 21;
/// How long the kernel may take to notice that a server has died, and udev to look at a new device.
const SETTLES_WITHIN: Duration = Duration::from_secs(2);

/// `struct ublksrv_ctrl_dev_info`
#[repr(C)]
#[derive(Clone, Copy, Default)]
struct Info {
    queues: u16,
    depth: u16,
    state: u16,
    _pad0: u16,
    max_request_bytes: u32,
    id: u32,
    _pid: [u32; 2],
    flags: u64,
    /// The kernel only keeps it.
    cookie: u64,
    _rest: [u64; 3],
}

/// `struct ublk_params`, up to its part about discards.
#[repr(C)]
#[derive(Default)]
struct Parameters {
    len: u32,
    types: u32,
    attributes: u32,
    /// Of the logical block, the physical block, and the best and the smallest request.
    size_shifts: [u8; 4],
    max_sectors: u32,
    _chunk_sectors: u32,
    sectors: u64,
    _boundary_mask: u64,
    _discard_alignment: u32,
    discard_granularity: u32,
    max_discard_sectors: u32,
    max_write_zeroes_sectors: u32,
    max_discard_segments: u16,
    _reserved: [u16; 3],
}

const _: () = assert!(size_of::<Info>() == 64 && size_of::<Parameters>() == 64);

/// Only for the two structures above, and `()`: the kernel may store any bytes in `buffer`.
fn command<T>((name, opcode): Command, id: u32, buffer: &mut T, data: u64) -> Result<(), Error> {
    let control = open_control()?;
    let address = if size_of::<T>() == 0 { 0 } else { std::ptr::from_mut(buffer) as u64 };
    // `struct ublksrv_ctrl_cmd`, for no particular queue.
    let mut bytes = [0; 80];
    bytes[..4].copy_from_slice(&id.to_ne_bytes());
    bytes[4..6].copy_from_slice(&u16::MAX.to_ne_bytes());
    bytes[6..8].copy_from_slice(&(size_of::<T>() as u16).to_ne_bytes());
    bytes[8..16].copy_from_slice(&address.to_ne_bytes());
    bytes[16..24].copy_from_slice(&data.to_ne_bytes());
    let mut ring = IoUring::<squeue::Entry128, cqueue::Entry>::builder().build(2)?;
    let entry = UringCmd80::new(types::Fd(control.as_raw_fd()), opcode).cmd(bytes).build();
    // SAFETY: `buffer` is borrowed until the loop below has seen the completion, or knows that nothing was submitted.
    unsafe { ring.submission().push(&entry) }.expect("a new ring has room");
    let result = loop {
        match ring.submit_and_wait(1) {
            Err(why) if why.kind() != io::ErrorKind::Interrupted && !ring.submission().is_empty() => {
                return Err(why.into());
            }
            _ => {}
        }
        if let Some(completion) = ring.completion().next() {
            break completion.result();
        }
    };
    if result < 0 { Err(Error::Command(name, io::Error::from_raw_os_error(-result))) } else { Ok(()) }
}

fn open_control() -> Result<File, Error> {
    File::options().read(true).write(true).open("/dev/ublk-control").map_err(|why| match why.kind() {
        io::ErrorKind::NotFound => Error::NoDriver,
        _ => Error::NoControl(why),
    })
}

impl Error {
    fn is(&self, errno: i32) -> bool {
        matches!(self, Error::Command(_, why) if why.raw_os_error() == Some(errno))
    }
}

/// Repeats `attempt` for a moment while it returns true.
fn persists(mut attempt: impl FnMut() -> bool) -> bool {
    let began = Instant::now();
    while attempt() {
        if began.elapsed() > SETTLES_WITHIN {
            return true;
        }
        std::thread::sleep(Duration::from_millis(10));
    }
    false
}

/// Dropping it leaves the device as it is.
pub struct Device(Info);

impl Device {
    /// The device that was added with this cookie. It fails if the kernel has no ublk.
    pub fn find(cookie: u64) -> Result<Option<Device>, Error> {
        open_control()?;
        for entry in fs::read_dir("/sys/class/ublk-char")? {
            let name = entry?.file_name();
            let Some(id) = name.to_str().and_then(|name| name.strip_prefix("ublkc")?.parse().ok()) else {
                continue;
            };
            let mut info = Info::default();
            // Another server may have removed its device just now.
            match command(GET_DEV_INFO, id, &mut info, 0) {
                Ok(()) if info.cookie == cookie => return Ok(Some(Device(info))),
                Err(why) if !why.is(libc::ENODEV) => return Err(why),
                _ => {}
            }
        }
        Ok(None)
    }

    /// [`Device::open_queues`] and [`Device::start`] follow. The kernel allows at most a queue for each processor.
    pub fn add(cookie: u64, queues: u16, size_bytes: u64, is_read_only: bool) -> Result<Device, Error> {
        let (flags, max_request_bytes) = (NEEDED_FLAGS | F_UPDATE_SIZE, MAX_REQUEST_BYTES);
        let mut info =
            Info { queues, depth: DEPTH, max_request_bytes, id: ANY_ID, flags, cookie, ..Info::default() };
        command(ADD_DEV, ANY_ID, &mut info, 0).map_err(|why| match why {
            _ if why.is(libc::EACCES) => Error::TooManyDevices,
            _ if why.is(libc::EOPNOTSUPP) || why.is(libc::ENODEV) => Error::OldDriver,
            why => why,
        })?;
        // It has no volatile cache, so the kernel sends no flushes.
        let mut parameters = Parameters {
            len: size_of::<Parameters>() as u32,
            types: if is_read_only { 0b01 } else { 0b11 },
            attributes: is_read_only.into(),
            size_shifts: [9, 12, 12, 12],
            max_sectors: info.max_request_bytes / SECTOR_BYTES as u32,
            sectors: size_bytes / SECTOR_BYTES,
            discard_granularity: 4096,
            max_discard_sectors: MAX_ZERO_SECTORS,
            max_write_zeroes_sectors: MAX_ZERO_SECTORS,
            max_discard_segments: 1,
            ..Parameters::default()
        };
        let (device, is_supported) = (Device(info), info.flags & NEEDED_FLAGS == NEEDED_FLAGS);
        let set = if is_supported {
            command(SET_PARAMS, info.id, &mut parameters, 0)
        } else {
            Err(Error::OldDriver)
        };
        set.inspect_err(|_| drop(device.delete()))?;
        Ok(device)
    }

    fn tell(&self, what: Command, data: u64) -> Result<(), Error> {
        command(what, self.0.id, &mut (), data)
    }

    pub fn path(&self) -> PathBuf {
        format!("/dev/ublkb{}", self.0.id).into()
    }

    /// Whether it had a block device when it was found.
    pub fn was_started(&self) -> bool {
        self.0.state != STATE_DEAD
    }

    pub fn open_queues(&self) -> Result<Vec<Queue>, Error> {
        let file = Arc::new(File::options().read(true).write(true).open(format!("/dev/ublkc{}", self.0.id))?);
        Ok((0..self.0.queues)
            .map(|number| Queue::new(file.clone(), number, self.0.depth))
            .collect::<io::Result<_>>()?)
    }

    /// Creates the block device, once all queues are served.
    pub fn start(&self) -> Result<(), Error> {
        self.tell(START_DEV, std::process::id().into())
    }

    /// For a device whose server has died. [`Device::open_queues`] and [`Device::end_recovery`] follow.
    pub fn begin_recovery(&self) -> Result<(), Error> {
        let mut result = Ok(());
        persists(|| {
            result = self.tell(START_USER_RECOVERY, 0);
            result.as_ref().is_err_and(|why| why.is(libc::EBUSY))
        });
        result
    }

    /// Lets the requests go on, once all queues are served.
    pub fn end_recovery(&self) -> Result<(), Error> {
        self.tell(END_USER_RECOVERY, std::process::id().into())
    }

    pub fn can_grow(&self) -> bool {
        self.0.flags & F_UPDATE_SIZE != 0
    }

    pub fn set_size(&self, size_bytes: u64) -> Result<(), Error> {
        self.tell(UPDATE_SIZE, size_bytes / SECTOR_BYTES)
    }

    /// Whether it or one of its partitions is mounted, held by another device, or open in a process.
    pub fn is_open(&self) -> bool {
        let name = self.path().display().to_string();
        let is_own = |path: PathBuf| {
            let rest = path.to_str().and_then(|path| path.strip_prefix(&name));
            rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('p'))
        };
        let entries =
            |dir: PathBuf| fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path());
        persists(|| {
            let claim = || File::options().read(true).custom_flags(libc::O_EXCL).open(&name);
            let mut files = entries("/proc".into()).flat_map(|process| entries(process.join("fd")));
            // Processes first: while one rereads the partition table, `open` waits for the caller's own queues.
            files.any(|file| file.read_link().is_ok_and(is_own))
                || claim().is_err_and(|why| why.raw_os_error() == Some(libc::EBUSY))
        })
    }

    /// Removes the block device. The queues complete their requests, and end.
    pub fn stop(&self) -> Result<(), Error> {
        self.tell(STOP_DEV, 0)
    }

    /// Waits until the queues are dropped, and nobody has the block device open.
    pub fn delete(&self) -> Result<(), Error> {
        self.tell(DEL_DEV, 0)
    }
}
