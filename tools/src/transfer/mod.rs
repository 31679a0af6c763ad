//! Moves snapshots out of a cluster and into another one, or into a plain file (docs/internals/transfer.md).
//!
//! | file | subject |
//! |---|---|
//! | [`stream`] | the records, and their bytes |
//! | [`to_file`] | records into a plain file |
//!
//! This crate is built without optimisation, so nothing here loops over the bytes of a file.

pub mod stream;
pub mod to_file;
