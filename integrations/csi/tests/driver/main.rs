//! The driver's processes, over gRPC, against a real cluster with a mount for each node. `cargo xtask test` runs these.

mod controller;
mod failures;
mod handover;
mod keys;
mod leftovers;
mod manifests;
mod node;
mod options;
mod recovery;
mod site;
#[allow(dead_code)]
#[path = "../../../../shards/host/src/testing.rs"]
mod testing;
mod ublk;
