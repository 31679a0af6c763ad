//! The trash, through a mount and the command. `rights.rs` has what a confined node may do with it.

use crate::common::{Cluster, wait_until};
use crate::semantics::small_with_writeback;
use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};
use std::time::Duration;

fn listed(c: &Cluster, path: &str) -> Vec<String> {
    let entries = c.json(&["trash", "list", path])["entries"].as_array().expect("a list").clone();
    entries.iter().map(|entry| entry["path"].as_str().expect("a path").to_string()).collect()
}

#[test]
fn what_is_removed_or_replaced_comes_back_until_it_is_deleted_or_expires() {
    let c = small_with_writeback("trash");
    let put = |name: &str, text: &str| fs::write(c.mnt(name), text).expect("written");
    let get = |name: &str| fs::read_to_string(c.mnt(name)).expect("it is back");
    let refused = |args: &[&str], why: &str| {
        let ended = c.try_admin(&[&["trash"], args].concat());
        assert!(ended.code == 1 && ended.text.contains(why), "{args:?}: {}", ended.text);
    };
    fs::create_dir_all(c.mnt("vm/tree/deep")).expect("made");
    put("vm/lost", "off by default");
    fs::remove_file(c.mnt("vm/lost")).expect("removed");
    c.admin(&["set-attr", "/vm", "trash=7d"]);
    assert!(listed(&c, "/").is_empty() && !c.admin(&["stat"]).contains("Trash"));

    // Versions of one name.
    for text in ["first", "second", "third"] {
        put("next", text);
        fs::rename(c.mnt("next"), c.mnt("vm/config")).expect("renamed");
    }
    assert_eq!(listed(&c, "/vm"), ["/vm/config", "/vm/config"]);
    assert!(
        c.admin(&["stat"]).contains("Trash: 2 files, 8.0KB (with shared data, which deleting does not free)")
    );
    assert_eq!(c.json(&["stat"])["trash"]["used_bytes"], 8192);
    assert!(c.admin(&["stat", "--xml"]).contains("<used_bytes>8192</used_bytes>"));
    refused(&["restore", "/vm/config"], "exists");
    refused(&["restore", "/vm/lost"], "the trash has no /vm/lost");
    refused(&["restore", "/vm/../config"], "without '..'");
    let first = c.json(&["trash", "list"])["entries"][0]["id"].to_string();
    c.admin(&["trash", "restore", "/vm/config", "--id", &first, "--to", "/first"]);
    fs::remove_file(c.mnt("vm/config")).expect("removed");
    c.admin(&["trash", "restore", c.mnt("vm/config").to_str().expect("text")]);
    assert_eq!((get("first"), get("vm/config")), ("first".into(), "third".into()));

    // A tree, across a restart and a rename above it: one file with its way first, then the rest.
    (0..12).for_each(|n| put(&format!("vm/tree/deep/{n}"), &n.to_string()));
    symlink("deep/3", c.mnt("vm/tree/link")).expect("made");
    fs::set_permissions(c.mnt("vm/tree/deep"), Permissions::from_mode(0o710)).expect("set");
    fs::remove_dir_all(c.mnt("vm/tree")).expect("removed");
    fs::rename(c.mnt("vm"), c.mnt("old")).expect("renamed");
    c.kill("mds1");
    c.up();
    assert_eq!(listed(&c, "/old/tree").len(), 15);
    assert_eq!(c.json(&["trash", "restore", "/old/tree/deep/5"])["restored"], 3);
    put("old/tree/deep/6", "new");
    let rest = c.json(&["trash", "restore", "/old/tree"]);
    assert!(rest["restored"] == 11 && rest["skipped"][0]["path"] == "/old/tree/deep/6", "{rest}");
    assert_eq!(
        ["link", "deep/6", "deep/11"].map(|name| get(&format!("old/tree/{name}"))),
        ["3", "new", "11"]
    );
    assert_eq!(fs::metadata(c.mnt("old/tree/deep")).expect("there").mode() & 0o777, 0o710);
    fs::remove_dir_all(c.mnt("old/tree")).expect("removed");
    assert_eq!(c.json(&["trash", "restore", "/old/tree", "--to", "/whole"])["restored"], 15);
    assert_eq!(get("whole/deep/6"), "new");

    assert_eq!(c.json(&["trash", "empty", "--older-than", "1h"])["files"], 0);
    assert_eq!(c.json(&["trash", "empty", "/whole"])["files"], 1);
    assert_eq!(listed(&c, "/"), ["/old/config"]);
    c.admin(&["set-attr", "/whole", "trash=1s"]);
    fs::remove_dir_all(c.mnt("whole")).expect("removed");
    wait_until("it has expired", Duration::from_secs(20), || listed(&c, "/").len() == 1);
    c.admin(&["trash", "empty"]);
    wait_until("its space is free", Duration::from_secs(20), || {
        let stat = c.json(&["stat"]);
        stat["fs"]["files"] == 4 && stat["fs"]["chunks"] == 2 && stat.get("trash").is_none()
    });
}
