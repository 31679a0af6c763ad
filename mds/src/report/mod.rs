//! What administrators see. Nothing here changes the cluster.

pub mod chunk_state;
mod explain;
pub mod metrics;
pub mod space;
pub mod stat;
mod story;
