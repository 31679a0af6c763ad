//! What only a fixture at feature level 8 or higher holds: fences, records of attachments, and a repository with a
//! changed key. Stored fixtures depend on the names and contents in this file.

use super::level_7;
use super::site::Site;
use serde_json::Value;
use std::fs;
use std::path::Path;

const REPOSITORY: &str = "rekeyed-repository";
const KEY_FILE: &str = "second.key";
/// What [`export`] leaves in the site's directory.
pub const EXPORTS: [&str; 2] = [REPOSITORY, KEY_FILE];

/// Fences the host NAME.
pub fn create(site: &Site, name: &str) {
    site.admin(&format!("host fence --force {name}")).ok();
    verify(site, name);
}

pub fn verify(site: &Site, name: &str) {
    assert_eq!(site.admin(&format!("host status {name}")).text.trim(), "fenced");
}

pub fn unfence(site: &Site, name: &str) {
    site.admin(&format!("host unfence {name}")).ok();
    assert!(!site.admin("host list").ok().contains(name));
}

/// Writes [`EXPORTS`] of a directory of [`level_7`].
pub fn export(site: &Site, keyed: &str) {
    fs::write(site.path(KEY_FILE), "the second key of the repository\n").expect("written");
    site.admin(&format!("backup create /{keyed} --to {REPOSITORY} --key-file password --new-repository"))
        .ok();
    site.admin(&format!("backup change-key {REPOSITORY} --key-file password --new-key-file {KEY_FILE}")).ok();
}

/// Finds the attachment of [`level_7::export`] in the metadata, while no daemon runs, and restores the backup.
pub fn import(site: &mut Site, mount: &Path, keyed: &str) {
    let volumes: Value =
        serde_json::from_str(site.admin(&format!("--json volume list /{keyed}")).ok()).expect("JSON");
    assert!(volumes.to_string().contains("clone.sock"), "{volumes:#}");

    site.admin(&format!("backup list {REPOSITORY} --key-file password")).refused(&["key"]);
    site.admin(&format!("backup restore {REPOSITORY} --key-file {KEY_FILE} --to /rekeyed")).ok();
    let dir = mount.join("rekeyed");
    site.wait("the mount shows the directory", |_| dir.exists());
    level_7::verify(&dir);
}
