//! Where the replicas and fragments of chunks are, and how they get there.

pub mod allocation;
pub mod ancestors;
pub mod coding;
pub mod complaints;
pub mod dependence;
pub mod forks;
pub mod inventory;
pub mod lossy;
pub mod maintenance;
mod moving;
pub mod new_chunks;
mod pieces;
pub mod placement;
pub mod removal;
pub mod repair;
pub mod risk;
pub mod salvage;
pub mod scan_budget;
pub mod scheduler;
pub mod sets;
pub mod sizes;
pub mod stretches;
pub mod work;
