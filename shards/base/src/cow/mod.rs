//! Ordered collections whose copies share their nodes: a copy costs one counter, and a change copies the shared nodes on
//! its path.
//!
//! The metadata has about thirty types of them, and each is compiled anew. So the tree has little code: it merges small
//! nodes, and never moves entries between neighbours (docs/decisions/016-sorted-vectors.md).

mod map;
mod node;
mod set;
#[cfg(test)]
mod tests;

pub use map::{CowMap, Range};
pub use set::CowSet;
