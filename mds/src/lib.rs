//! The metadata server: namespace, chunk map, placement and leases behind a raft quorum.
//!
//! - [`state`]: the deterministic state machine every server runs; [`placement`]: where new replicas go;
//! - [`node`]: the server around it, as a node for either driver;
//! - `consensus`, `raft_log`, `log_file`, `snapshot_file`, `snapshot_store`, `transfer`, `net`: raft, disk and network;
//! - `sessions`, `cs_registry`, `reads`, `sets`, `repair`: what only the master keeps, one concern each;
//! - `chunk_state`, `explain`: the state of each chunk and the reasons for it, for administrators;
//! - [`control`]: `control.json`, which says whose directory it is.

mod chunk_state;
mod consensus;
pub mod control;
mod cs_registry;
pub mod daemon;
mod explain;
mod log_file;
mod net;
pub mod node;
pub mod placement;
mod raft_log;
mod raft_logger;
mod reads;
mod repair;
mod sessions;
mod sets;
pub mod snapshot_file;
mod snapshot_store;
mod space;
pub mod state;
mod transfer;

pub use node::{FiguresRequest, MdsConfig, MdsNode};
