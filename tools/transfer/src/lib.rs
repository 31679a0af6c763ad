//! Moves snapshots out of a cluster and into another one, or into a plain file (docs/internals/transfer.md).
//!
//! | file | subject |
//! |---|---|
//! | [`stream`] | the records, and their bytes |
//! | [`site`] | a cluster, whose files are named by their ids |
//! | [`tree`] | the listing of a tree |
//! | [`plan`], `related_clones` | what differs between two trees, and which files are clones |
//! | `checksums` | whether files of two clusters have the same data |
//! | [`send`] | a plan as records |
//! | [`apply`], `writing` | records into a staging directory |
//! | [`staging`] | a staging directory that outlasts an interruption |
//! | [`policy`] | the replicas that staged files get |
//! | [`reencrypt`] | a copy of a file under another key |
//! | [`to_cluster`], [`to_file`] | a stream into a path of a cluster, or into a plain file |
//! | [`mirror`] | a directory that is kept copied to another cluster |
//! | [`disk`] | the import and export of a guest's disk |
//! | `legacy` | what only the streams of earlier releases need |
//!
//! This crate is built without optimisation, so nothing here loops over the bytes of a file.

pub mod apply;
mod checksums;
pub mod disk;
mod error;
mod legacy;
pub mod mirror;
pub mod plan;
pub mod policy;
pub mod reencrypt;
mod related_clones;
pub mod send;
pub mod site;
pub mod staging;
pub mod stream;
pub mod to_cluster;
pub mod to_file;
pub mod tree;
mod writing;

pub use error::{Error, Result};

use indicatif::{ProgressBar, ProgressStyle};

/// Requests for data that are in flight at once, and their bytes. That fills a line of 1 Gbit/s with 250 ms of delay.
const MAX_REQUESTS: usize = 128;
const MAX_BYTES: u64 = 32 << 20;

/// It shows only if standard error is a terminal.
pub fn progress_bar(total_bytes: u64) -> ProgressBar {
    let style = ProgressStyle::with_template("{prefix}{bar:40} {bytes}/{total_bytes} {bytes_per_sec} {eta}");
    let bar = ProgressBar::new(total_bytes).with_style(style.expect("a valid template"));
    bar.with_finish(indicatif::ProgressFinish::AndClear)
}
