//! The second driver for [`base::node`]: a world with virtual time, network and disks in which the real nodes run, on
//! one thread. The same seed gives the same run.
//!
//! - [`World`]: many nodes, a network between them, and a disk for each;
//! - [`TestIo`]: [`base::Io`] for a single component, whose operations the test completes by hand.

mod disk;
mod faults;
mod files;
mod hard_disk;
mod image;
mod net;
mod pages;
mod queue;
mod rng;
mod test_io;
mod world;

pub use disk::{CrashKind, DiskOp, SECTOR_BYTES, VirtualDisk};
pub use faults::{FaultEffect, FaultOn, FaultRule};
pub use hard_disk::HardDisk;
pub use net::Weather;
pub use rng::Rng;
pub use test_io::{NetAsk, TestIo};
pub use world::{HostId, Observation, Speeds, World};
