//! The chunk server: chunk store on a journal, and the replication protocol.

pub mod archive;
mod ballast;
mod budget;
pub mod cache;
pub mod capacity;
mod coding;
pub mod control;
pub mod cores;
pub mod daemon;
mod disk_time;
pub mod drives;
mod handle;
pub mod host_list;
pub mod journal_move;
mod latency;
pub mod legacy;
pub mod map_cache;
pub mod memory;
mod metrics;
mod node;
pub mod ports;
mod ranges;
mod records;
mod replication;
mod scrub;
pub mod store;

pub use coding::{BaseTable, CodingStats, JobStep};
pub use metrics::figures;
pub use node::{Backlog, CsShard, CsShardConfig, FiguresRequest, HeartbeatBoard, ShardMessage};
pub use replication::acknowledged;
