//! The commands: one file for each, or for those that belong together.

pub mod advise;
pub mod api;
pub mod attributes;
pub mod auth;
pub mod backup;
pub mod backups;
pub mod check;
pub mod check_flush;
pub mod check_metadata;
pub mod clone;
pub mod config;
pub mod configure;
mod cores;
pub mod dashboard;
pub mod directory_key;
pub mod discover;
pub mod doctor;
pub mod drives;
pub mod encode;
mod encodings;
pub mod events;
pub mod explain;
mod explain_volume;
pub mod health;
pub mod host;
pub mod host_paths;
pub mod key;
pub mod license;
pub mod local;
pub mod maintenance;
pub mod make;
pub mod make_mds;
pub mod marks;
pub mod may_stop;
pub mod mirror;
pub mod nbd;
pub mod properties;
pub mod recover;
pub mod recovery;
pub mod remove;
pub mod report;
pub mod revoke;
pub mod roles;
pub mod roll_forward;
mod room;
pub mod salvage;
pub mod services;
pub mod setup;
pub mod snapshot;
pub mod stat;
pub mod top;
mod topology;
pub mod trace;
pub mod trash;
pub mod upgrade;
pub mod vhost;
pub mod volume;
pub mod what_if;

/// A staging directory is hidden, so whoever stops the command must learn of it. Call this before any thread starts.
fn explain_at_termination(what_stays: &str) {
    let what_stays = what_stays.to_string();
    shards::host::block_termination_signals();
    std::thread::spawn(move || {
        shards::host::wait_for_termination();
        shards::input::warn(&what_stays);
        std::process::exit(130); // As a shell reports Ctrl-C.
    });
}
