//! What the master does for files and trees, beyond proposing a change.

pub mod freezes;
pub mod holds;
pub mod kept_snapshots;
pub mod kept_volumes;
pub mod keys;
pub mod limits;
pub mod marks;
pub mod properties;
pub mod schedules;
pub mod space;
pub mod tenants;
pub mod trash;
pub mod tree_sizes;
pub mod truncations;
pub mod usage;
