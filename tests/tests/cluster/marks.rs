//! What a recovery without an archive keeps and marks: `/lost+found`, `marks`, `accept`, and what marks refuse.

use crate::common::{
    Bare, Ended, Running, kill_below, pattern, read, run, shrink_journal, unmount_below, wait_until,
    write_synced,
};
use crate::transfer::small;
use serde_json::{Value, json};
use std::fs::{self, File};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

const LONG: Duration = Duration::from_secs(60);
const MIB: u64 = 1 << 20;

/// A cluster without an archive, with a password, one chunk server and a mount.
struct Site {
    mount: Option<Running>,
    _cs: Running,
    bare: Bare,
}

impl Drop for Site {
    fn drop(&mut self) {
        kill_below(&self.bare.dir.0);
        unmount_below(&self.bare.dir.0);
    }
}

impl Site {
    fn new(name: &str) -> Site {
        let bare = Bare::new(name).start();
        bare.admin(&["set-config", "mds.archive.copies=0"]).ok();
        let mut site = Site { mount: None, _cs: bare.start_cs(), bare };
        site.admin(&["set-attr", "/", "chunk-size=1M"]).ok();
        site.mount_anew();
        site
    }

    fn admin(&self, args: &[&str]) -> Ended {
        self.bare.admin(args)
    }

    fn json(&self, args: &[&str]) -> Value {
        serde_json::from_str(self.admin(&[&["--json"], args].concat()).ok()).unwrap()
    }

    fn mnt(&self, name: &str) -> PathBuf {
        self.bare.dir.0.join("mnt").join(name)
    }

    /// So that no cache answers, and no file is open.
    fn mount_anew(&mut self) {
        self.unmount();
        let [mnt, etc, log] = ["mnt", "etc", "mount.log"].map(|name| self.bare.dir.path(name));
        fs::create_dir_all(&mnt).unwrap();
        self.mount =
            Some(Running::start("pstorage-mount", &["-c", "bare", &mnt, "--etc", &etc, "-l", &log, "-f"]));
        wait_until("a mount", LONG, || {
            shards::host::mount_of(mnt.as_ref()).is_some_and(|m| m.dir == Path::new(&mnt))
        });
    }

    fn unmount(&mut self) {
        if let Some(mut mount) = self.mount.take() {
            mount.signal("-TERM");
            mount.0.wait().unwrap();
            unmount_below(&self.bare.dir.0);
        }
    }

    fn write_at(&self, name: &str, offset: u64, data: &[u8]) {
        let file = File::options().write(true).open(self.mnt(name)).unwrap();
        file.write_all_at(data, offset).and_then(|()| file.sync_all()).unwrap();
    }

    fn back_up(&mut self) {
        self.mount_anew();
        self.admin(&["backup-metadata", &self.bare.dir.path("backup")]).ok();
    }

    fn restart_mds(&mut self) {
        self.bare.mds = None;
        let (mds, etc) = (self.bare.dir.path("mds"), self.bare.dir.path("etc"));
        self.bare.mds = Some(Running::start("pstorage-mdsd", &["-r", &mds, "--etc", &etc]));
    }

    fn restore(&mut self) {
        self.unmount();
        wait_until("the deletions", LONG, || self.json(&["stat"])["chunks"]["deleting"] == 0);
        self.bare.mds = None;
        let (mds, addr) = (self.bare.dir.path("mds"), format!("127.0.0.1:{}", self.bare.port));
        fs::remove_dir_all(&mds).unwrap();
        self.admin(&["restore-metadata", &self.bare.dir.path("backup"), "-r", &mds, "-a", &addr]).ok();
        shrink_journal(&mds);
        self.restart_mds();
        wait_until("the recovery to serve", LONG, || self.json(&["recovery"])["serving"] == true);
        self.mount_anew();
    }

    /// Each marked file with its doubts.
    fn marks(&self) -> Value {
        let all = self.json(&["marks"]);
        let files = all["files"].as_array().unwrap().iter();
        Value::Object(
            files.map(|file| (file["path"].as_str().unwrap().into(), file["doubts"].clone())).collect(),
        )
    }

    fn is_warned(&self) -> bool {
        self.admin(&["health"]).text.contains("FILES_MARKED")
    }
}

#[test]
fn newer_data_is_kept_in_its_file_or_in_lost_and_found() {
    let mut site = Site::new("lost-found");
    let (grown, new) = (pattern(1, 700), pattern(2, 600));
    write_synced(&site.mnt("grown"), &grown[..64 * 4096]);
    write_synced(&site.mnt("log"), b"one\n");
    write_synced(&site.mnt("rewritten"), &pattern(3, 5)[..20_000]);
    // It is not the cluster's, and others may read it.
    fs::create_dir(site.mnt("lost+found")).unwrap();
    site.back_up();
    site.write_at("grown", 64 * 4096, &grown[64 * 4096..]);
    site.write_at("log", 4, b"two\n");
    site.write_at("rewritten", 0, &pattern(4, 5)[..20_000]);
    write_synced(&site.mnt("new"), &new);
    write_synced(&site.mnt("small"), &pattern(5, 2));
    write_synced(&site.mnt("empty"), b"");
    let inode = fs::metadata(site.mnt("new")).unwrap().ino();
    site.restore();

    let recovery = site.admin(&["recovery", "--finish"]);
    assert!(recovery.ok().contains("Unknown chunks: 4, which are kept"), "{recovery:?}");
    site.restart_mds();
    site.mount_anew();
    assert_eq!(site.marks(), json!({ "/grown": ["grown"], "/log": ["grown"] }));
    assert_eq!(site.json(&["marks", "/log"])["files"][0]["former_size"], 4);
    assert!(read(&site.mnt("grown")) == grown && read(&site.mnt("rewritten")) == pattern(4, 5)[..20_000]);
    assert_eq!(read(&site.mnt("log")), b"one\ntwo\n");
    let found = site.mnt("lost+found.1");
    let private = fs::metadata(&found).unwrap();
    assert_eq!((private.mode() & 0o777, private.uid()), (0o700, 0));
    let mut names: Vec<PathBuf> = fs::read_dir(&found).unwrap().map(|entry| entry.unwrap().path()).collect();
    names.sort();
    assert_eq!(names[1..], [found.join(format!("file-{inode}"))]);
    assert!(read(&names[0]) == pattern(5, 2) && read(&names[1]) == new);
    fs::rename(&names[1], site.mnt("new")).unwrap();
    site.write_at("new", MIB, &pattern(6, 1));
    site.admin(&["check"]).ok();
}

#[test]
fn a_doubtful_file_is_no_source_until_it_is_accepted() {
    let mut site = Site::new("marks");
    let snapshot = |site: &Site, args: &[&str]| site.admin(&[&["snapshot"], args].concat());
    fs::create_dir(site.mnt("vms")).unwrap();
    for (name, seed) in [("vms/hollow", 1), ("overwritten", 2), ("mixed", 3), ("good", 4)] {
        write_synced(&site.mnt(name), &pattern(seed, 512));
    }
    ["/vms", "/overwritten", "/mixed", "/good"]
        .iter()
        .for_each(|path| _ = snapshot(&site, &["create", path, "old"]).ok());
    site.write_at("vms/hollow", 0, &pattern(5, 1));
    site.write_at("mixed", 0, &pattern(6, 512));
    snapshot(&site, &["create", "/mixed", "abandoned"]).ok();
    site.back_up();
    snapshot(&site, &["delete", "-y", "/vms", "old"]).ok();
    snapshot(&site, &["delete", "-y", "/overwritten", "old"]).ok();
    snapshot(&site, &["rollback", "-y", "/mixed", "old"]).ok();
    ["overwritten", "mixed", "good"].iter().for_each(|name| site.write_at(name, 0, &pattern(7, 1)));
    site.restore();
    site.admin(&["recovery", "--finish"]).ok();
    site.restart_mds();

    let marks =
        json!({ "/mixed": ["mixed"], "/overwritten@old": ["overwritten"], "/vms@old/hollow": ["hollow"] });
    assert_eq!(site.marks(), marks);
    assert!(site.is_warned());
    let advice = ["marked as doubtful", "pstorage accept"];
    snapshot(&site, &["rollback", "-y", "/vms", "old"])
        .refused(&["'hollow' in the snapshot @old"])
        .refused(&advice);
    snapshot(&site, &["send", "/vms@old"]).refused(&advice);
    snapshot(&site, &["create", "/vms", "new"]).ok();
    snapshot(&site, &["send", "/vms@new"]).ok();
    snapshot(&site, &["send", "/vms@new", "--from", "old"]).refused(&advice);
    for source in ["/mixed", "/overwritten@old", "/vms@old"] {
        site.admin(&["clone", source, "/clone"]).refused(&advice);
    }
    assert!(read(&site.mnt("vms/.snapshots/old/hollow"))[..MIB as usize] == [0; MIB as usize]);

    // A mark goes with the contents.
    snapshot(&site, &["create", "/mixed", "later"]).ok();
    snapshot(&site, &["rollback", "-y", "/mixed", "old"]).ok();
    assert_eq!(
        site.json(&["marks", "/mixed"])["files"],
        json!([{ "path": "/mixed@later", "doubts": ["mixed"], "former_size": null }])
    );
    assert_eq!(site.json(&["accept", "/"])["accepted"], json!([]), "snapshots are accepted by name");

    // A tenant sees its own marks, and can't accept the administrator's snapshot.
    let [token, etc] = ["token", "tenant"].map(|name| site.bare.dir.path(name));
    fs::write(&token, site.admin(&["make-token", "--role", "client", "--path", "/vms"]).ok()).unwrap();
    let tenant = |args: &[&str]| run("pstorage", &[&["-c", "bare", "--etc", &etc], args].concat());
    tenant(&["auth-node", "-b", &format!("127.0.0.1:{}", site.bare.port), "--token-file", &token]).ok();
    assert!(tenant(&["marks"]).ok().starts_with("Marked files: 1\n  /@old/hollow: hollow\n"));
    tenant(&["accept", "/", "--snapshots"]).refused(&["permission denied"]);

    site.admin(&["accept", "/vms@old"]).ok();
    site.admin(&["clone", "/vms@old", "/clone"]).ok();
    snapshot(&site, &["delete", "-y", "/mixed", "later"]).ok();
    assert_eq!(site.json(&["accept", "/", "--snapshots"])["accepted"][0]["path"], "/overwritten@old");
    site.restart_mds();
    assert!(site.marks() == json!({}) && !site.is_warned());
}

#[test]
fn a_mirror_neither_sends_nor_promotes_what_is_in_doubt() {
    let (mut site, other) = (Site::new("marks-mirror"), small("marks-other"));
    let (here, there) = (site.bare.dir.path("etc"), other.dir.path("etc"));
    let send =
        |site: &Site| site.admin(&["mirror", "run", "/vms", "--to", "local", "--to-etc", &there, "--once"]);
    // A kept round would still have the chunks that the restored metadata names.
    let receive = || {
        other.try_admin(&[
            "mirror",
            "run",
            "/theirs",
            "--to",
            "bare",
            "--to-etc",
            &here,
            "--once",
            "--keep-for",
            "0",
        ])
    };
    fs::create_dir(site.mnt("vms")).and_then(|()| fs::create_dir(other.mnt("theirs"))).unwrap();
    write_synced(&site.mnt("vms/old"), &pattern(1, 4));
    write_synced(&other.mnt("theirs/disk"), &pattern(2, 4));
    send(&site).ok();
    receive().ok();
    site.back_up();
    write_synced(&site.mnt("vms/new"), &pattern(3, 4));
    write_synced(&other.mnt("theirs/disk"), &pattern(4, 4));
    send(&site).ok();
    receive().ok();
    site.restore();

    assert_eq!(
        (&site.marks()["/vms"], &site.marks()["/theirs/disk"]),
        (&json!(["incomplete"]), &json!(["hollow"]))
    );
    send(&site).refused(&[]);
    assert!(read(&other.mnt("vms/new")) == pattern(3, 4));
    site.admin(&["mirror", "promote", "/theirs", "--force"])
        .refused(&["'disk' is marked as doubtful (hollow)", "promotion"]);
    site.admin(&["accept", "/theirs"]).ok();
    site.admin(&["mirror", "promote", "/theirs", "--force"]).ok();
}
