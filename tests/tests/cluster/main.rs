//! What a cluster does for its administrators and users: real processes and mounts on this machine. All in one program:
//! most of these tests mostly wait, so several run at once.

#[path = "../common/mod.rs"]
mod common;

mod acknowledged;
mod balance;
mod capacity;
mod check_flush;
mod clones;
mod coherence;
mod compat;
mod damage;
mod dashboard;
mod disaster;
mod discovery;
mod doctor;
mod encryption;
mod errors;
mod explain;
mod failure_domains;
mod first_start;
mod gateways;
mod health;
mod iscsi;
mod lanes;
mod license;
mod local_cluster;
mod mds_disk;
mod membership;
mod messages;
mod metadata_kills;
mod metrics;
mod migration;
mod monitoring;
mod nbd;
mod nodes;
mod old_copies;
mod package;
mod pcs_bench;
mod power_loss;
mod read_cache;
mod report;
mod rights;
mod rm_cs;
mod semantics;
mod small_files;
mod snapshots;
mod space;
mod ssd;
mod stale_files;
mod stale_mds_files;
mod tracing;
mod typed_input;
mod upgrade;
mod vhost;
mod vhost_guest;
