//! Recovery from the loss of the metadata quorum (docs/internals/recovery.md).
//!
//! - `copy`: the metadata in a stopped server's directory, and the snapshot that makes a quorum of one from it;
//! - [`backup`]: the file format of a backup; `backups`: the backups that the master is sending;
//! - `witness`: what the master has chunk servers record for a later recovery;
//! - `survey`: how a recovered master learns from them where the chunks are; `verdict`: its decision about one chunk;
//! - `doubts`: the files that it marks; `orphans`: the files of `/lost+found`; `data_ends`: the sizes for both.

pub mod backup;
mod backups;
mod copy;
mod data_ends;
mod doubts;
mod orphans;
mod survey;
#[cfg(test)]
mod tests;
mod verdict;
mod witness;

pub(crate) use backups::Backups;
pub use copy::{MetadataCopy, OUTDATED, Reader, Recovered, SUPERSEDED};
pub(crate) use survey::Survey;
pub(crate) use witness::{membership, newest_bindings, witnesses};
