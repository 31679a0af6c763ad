//! What administrators see. Nothing here changes the cluster.

pub mod backups;
mod base_state;
pub mod chunk_state;
mod coded_story;
mod coding;
pub mod copy_time;
mod cost;
pub mod counting;
mod due;
mod explain;
mod guests;
mod health;
mod metrics;
pub mod protection;
mod saving;
pub mod space;
mod stat;
mod story;
pub mod volumes;
pub mod what_if;

pub use coded_story::epoch_text;

use crate::master::chunks::inventory::Inventory;
use crate::master::chunks::repair::Repair;
use crate::master::clients::sessions::Sessions;
use crate::master::cluster::archive::Archiving;
use crate::master::cluster::health::HealthWatch;
use crate::master::cluster::license::LicenseWatch;
use crate::master::cluster::log_check::LogCheck;
use crate::master::cluster::quorum::Quorum;
use crate::master::servers::Servers;
use crate::server::Context;
use counting::Counting;
use shards::Timestamp;

/// The parts of the master at one moment, to be read.
pub struct Report<'a, 'c> {
    pub cx: &'a Context<'c>,
    /// When this server became the master.
    pub since: Timestamp,
    pub servers: Servers<'a>,
    pub sessions: &'a Sessions,
    pub inventory: &'a Inventory,
    pub repair: &'a Repair,
    pub quorum: &'a Quorum,
    pub license: &'a LicenseWatch,
    pub counting: &'a Counting,
    pub watch: &'a HealthWatch,
    pub volumes: &'a crate::master::clients::volumes::Volumes,
    pub schedules: &'a crate::master::files::schedules::Schedules,
    pub archive: &'a Archiving,
    pub log_check: &'a LogCheck,
}
