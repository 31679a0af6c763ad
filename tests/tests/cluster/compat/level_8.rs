//! What only a fixture at feature level 8 or higher holds: fences, records of attachments, attributes of removed
//! directories, and a repository with a changed key. Stored fixtures depend on the names and contents in this file.

use super::level_7;
use super::site::Site;
use serde_json::Value;
use std::fs;
use std::path::Path;

const QUOTA_BYTES: u64 = 777 << 20;
const REPOSITORY: &str = "rekeyed-repository";
const KEY_FILE: &str = "second.key";
/// What [`export`] leaves in the site's directory.
pub const EXPORTS: [&str; 2] = [REPOSITORY, KEY_FILE];

/// Fences the host NAME, and creates `/NAME`. A directory with a quota is removed there, brought back and removed again.
pub fn create(site: &mut Site, mount: &Path, name: &str) {
    let limited = mount.join(name).join("limited");
    fs::create_dir_all(&limited).expect("created");
    site.admin(&format!("set-attr /{name}/limited quota={QUOTA_BYTES}B")).ok();
    site.admin(&format!("snapshot create /{name} one")).ok();
    fs::remove_dir(&limited).expect("removed");
    roll_back(site, name);
    site.wait("the mount shows the directory", |_| limited.exists());
    fs::remove_dir(&limited).expect("removed");
    site.admin(&format!("host fence --force {name}")).ok();
    verify(site, name);
}

pub fn verify(site: &Site, name: &str) {
    assert_eq!(site.admin(&format!("host status {name}")).text.trim(), "fenced");
}

fn roll_back(site: &Site, name: &str) {
    site.admin(&format!("snapshot rollback /{name} one --yes")).ok();
    let attributes = site.admin(&format!("--json get-attr /{name}/limited"));
    assert!(attributes.ok().contains(&QUOTA_BYTES.to_string()), "{}", attributes.text);
}

/// Undoes the removal and the fence of [`create`].
pub fn restore(site: &Site, name: &str) {
    roll_back(site, name);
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
