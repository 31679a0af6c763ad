//! What all iSCSI gateways of a cluster share: the [`record`]s of targets and accounts, and their [`store`] in the cluster.
//! None of this is on the data path, so it is built without optimisation.

pub mod error;
mod legacy;
pub mod record;
pub mod store;
pub mod waiting;

pub use error::{Error, Result};
