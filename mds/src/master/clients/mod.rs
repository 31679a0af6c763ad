//! The clients, their hosts, and what they hold.

pub mod delegations;
pub mod guests;
pub mod hosts;
pub mod leases;
pub mod locks;
pub mod owners;
pub mod sessions;
pub mod shares;
pub mod volume_list;
pub mod volumes;
pub mod writer_queue;
