//! The driver's processes, over gRPC, against a real cluster with a mount for each node. `cargo xtask csi-test` runs these.

mod controller;
mod failures;
mod manifests;
mod node;
mod site;
