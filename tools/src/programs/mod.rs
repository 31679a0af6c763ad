//! The command line and `main` of each program of this crate.

pub mod hwflush_check;
pub mod license;
pub mod pstorage;
