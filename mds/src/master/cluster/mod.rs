//! The cluster as a whole: its quorum, nodes, versions, backups and health.

pub mod access;
pub mod archive;
pub mod audit;
pub mod copy_rates;
pub mod encryption;
pub mod events;
pub mod health;
pub mod leadership;
pub mod license;
pub mod nodes;
pub mod quorum;
pub mod recovery;
pub mod targets;
pub mod upgrade;
