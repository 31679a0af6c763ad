//! Ordered collections whose copies share their nodes: a copy costs one counter, and a change copies the shared nodes on
//! its path. A metadata server writes its snapshot from such a copy while the state goes on changing.

pub use imbl::{OrdMap as CowMap, OrdSet as CowSet};
