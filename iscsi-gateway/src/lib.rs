//! The cluster as a SAN: LUNs are files of the cluster, served over iSCSI by gateways, as many as the administrator wants.
//!
//! | module | subject |
//! |---|---|
//! | [`record`] | records of targets and accounts: plain values |
//! | [`store`] | stores them in the cluster, so that every gateway knows all of them |
//! | [`reservation_file`] | persistent reservations in the cluster, under a write lease |
//! | [`unit`] | a LUN that is served: the file under its write lease, the state of the device |
//! | [`worker`] | event loops, each with some connections of initiators |
//! | [`gateway`] | what this host serves: targets, sessions, portals |
//! | [`ownership`] | which gateway has the files of a target, and who takes its place |
//! | [`peers`] | connections between gateways, which pass initiators on |
//! | [`control`] | how `pstorage-iscsi` talks to the daemon of its host |
//! | [`cluster`] | options that say which cluster a program works on |
//! | [`command`] | the subcommands of `pstorage-iscsi` |
//! | [`settings`] | the file ETC/iscsi/config |
//!
//! Crate `iscsi` has the protocol. This crate adds sockets, threads, and the cluster's client.
//!
//! Invariant: the gateway that serves a target has exclusive write leases of its LUNs' files. A gateway that lost them,
//! because its host died or was cut off, can't write any more: chunk servers refuse it (docs/internals/iscsi.md). So only
//! one gateway of a target works at a time, and no write of an earlier one lands after the first of the next one.

pub mod cluster;
pub mod command;
pub mod control;
pub mod error;
pub mod gateway;
pub mod ownership;
pub mod peers;
pub mod programs;
pub mod record;
pub mod reservation_file;
pub mod settings;
pub mod store;
pub mod unit;
pub mod worker;

pub use error::{Error, Result};
