//! The command line and `main` of `pstorage-iscsi` ([`admin`]) and `pstorage-iscsid` ([`daemon`]).

pub mod admin;
pub mod daemon;
