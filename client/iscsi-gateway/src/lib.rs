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
//! | [`tunnel`] | TLS for those connections |
//!
//! Crate `iscsi` has the protocol. This crate adds sockets, threads, and the cluster's client. Crate `iscsi_admin` has the programs.
//!
//! Invariant: the gateway that serves a target has exclusive write leases of its LUNs' files. A gateway that lost them,
//! because its host died or was cut off, can't write any more: chunk servers refuse it (docs/internals/iscsi.md). So only
//! one gateway of a target works at a time, and no write of an earlier one lands after the first of the next one.

pub mod gateway;
mod ownership;
mod peers;
mod reservation_file;
mod tunnel;
mod unit;
mod worker;

pub use iscsi_records::{Error, Result, error, record, store};
