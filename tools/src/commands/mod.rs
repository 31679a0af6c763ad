//! The commands: one file for each, or for those that belong together.

pub mod advise;
pub mod attributes;
pub mod auth;
pub mod check;
pub mod check_flush;
pub mod clone;
pub mod config;
pub mod configure;
pub mod dashboard;
pub mod discover;
pub mod doctor;
pub mod explain;
pub mod license;
pub mod local;
pub mod maintenance;
pub mod make;
pub mod make_mds;
pub mod nbd;
pub mod remove;
pub mod report;
pub mod revoke;
pub mod services;
pub mod stat;
pub mod top;
pub mod trace;
pub mod upgrade;
