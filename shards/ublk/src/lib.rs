//! Block devices that a process serves, through the ublk driver of Linux (`Documentation/block/ublk.rst`).
//!
//! A [`Device`] outlasts its server. The kernel holds its requests, and sends those that were in flight again when the
//! next server has recovered it. Data is copied by `pread` and `pwrite` (`UBLK_F_USER_COPY`, Linux 6.5), so an idle device
//! has no buffers.

#![allow(unsafe_code)]

mod device;
mod queue;

pub use device::Device;
pub use queue::{Operation, Queue, Request};

use std::io;

pub const SECTOR_BYTES: u64 = 512;

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("/dev/ublk-control is missing: run 'modprobe ublk_drv'. If this kernel has no ublk, use --nbd")]
    NoDriver,
    #[error("/dev/ublk-control: {0}: ublk needs root rights")]
    NoControl(io::Error),
    #[error("the ublk driver of this kernel is too old: it needs Linux 6.5")]
    OldDriver,
    #[error("the kernel has no more ublk devices: raise /sys/module/ublk_drv/parameters/ublks_max")]
    TooManyDevices,
    #[error("ublk command {0}: {1}")]
    Command(&'static str, io::Error),
    #[error("ublk: {0}")]
    Io(#[from] io::Error),
}

/// `_IOWR('u', number, bytes)`, or `_IOR` if the command changes nothing.
const fn opcode(number: u32, bytes: u32, changes: bool) -> u32 {
    (2 | changes as u32) << 30 | bytes << 16 | (b'u' as u32) << 8 | number
}
