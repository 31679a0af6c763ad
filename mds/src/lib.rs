//! The metadata server: namespace, chunk map, placement and leases behind a raft quorum.
//!
//! - [`state`]: the deterministic state machine every server runs; [`placement`]: where new replicas go;
//! - [`node`]: the server around it, as a node for either driver;
//! - [`raft`](crate::raft): the quorum, its log and its snapshots; `net`: the network;
//! - `sessions`, `cs_registry`, `reads`, `sets`, `repair`: what only the master keeps, one concern each;
//! - `chunk_state`, `explain`: the state of each chunk and the reasons for it, for administrators;
//! - [`control`]: `control.json`, which says whose directory it is.

mod chunk_state;
pub mod control;
mod cs_registry;
pub mod daemon;
mod explain;
mod net;
pub mod node;
pub mod placement;
pub mod raft;
mod reads;
mod repair;
mod sessions;
mod sets;
mod space;
pub mod state;

pub use crate::raft::snapshot as snapshot_file;
pub use node::{FiguresRequest, MdsConfig, MdsNode};
