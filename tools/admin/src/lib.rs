//! The link to the master, and the operations that the commands, the HTTP API and the dashboard share.
//!
//! | module | subject |
//! |---|---|
//! | [`Access`], [`mds_link`] | how this host finds a cluster, and the connection to its master |
//! | [`operations`], [`attached`], [`properties`] | volumes, clones, snapshots, limits, quotas and usage records |
//! | [`mod@health`], [`drives`], [`coding`], [`poll`] | the state of the cluster |
//! | [`audit`] | who has changed what |
//! | [`checks`], [`finding`] | the risks that follow from that state |
//! | [`accents`] | the two forms in which systems type an accent in a password |
//! | [`display`] | the words and colours that terminals and browsers have in common |
//!
//! An [`Error`] has the facts and the status of a failure. The caller turns it into a message or an HTTP status.

pub mod accents;
mod access;
pub mod attached;
pub mod audit;
pub mod checks;
pub mod coding;
pub mod display;
pub mod drives;
mod error;
pub mod finding;
pub mod health;
pub mod mds_link;
pub mod operations;
pub mod poll;
pub mod properties;
pub mod replica_writes;
pub mod sample;
pub mod sites;

pub use access::Access;
pub use client::absent_writer;
pub use error::{ConnectError, Error, NoMaster, Result};
