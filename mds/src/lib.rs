//! The metadata server: namespace, chunk map, placement and leases behind a raft quorum.
//!
//! - [`state`]: the deterministic state machine every server runs;
//! - `node`: the server around it, as a node for either driver;
//! - `raft`: the quorum, its log and its snapshots; `net`: the network;
//! - `server`: what every metadata server does; `master`: what only the master does; `report`: what administrators see;
//! - [`recovery`]: backups, and the way back after the loss of the quorum; [`archive`]: the metadata on the chunk servers;
//! - [`control`]: `control.json`, which says whose directory it is; [`legacy`]: the directories of old releases.

pub mod archive;
pub mod control;
pub mod daemon;
pub mod entry;
pub mod legacy;
mod master;
mod net;
mod node;
mod raft;
pub mod recovery;
mod report;
mod server;
pub mod state;

pub use crate::raft::snapshot as snapshot_file;
pub use node::{MdsConfig, MdsNode, MetricsRequest};
pub use report::{copy_time, epoch_text};
