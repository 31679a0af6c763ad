//! Clusters and file systems that are nearly full, or full.

use crate::common::{Cluster, pattern, read, run_command, wait_until, write_synced};
use pstorage_tests::real::Disk;
use std::fs;
use std::os::unix::fs::FileExt;
use std::process::Command;
use std::time::Duration;

const LONG: Duration = Duration::from_secs(120);
const CODE: &str = "NO_ROOM_FOR_REBUILD";

#[test]
fn a_loss_that_does_not_fit_is_announced_and_its_rebuild_leaves_room_for_guests() {
    let c = Cluster::new("nearly-full");
    c.up_with(&["--mds", "1", "--cs", "4", "--shards", "1", "--capacity", "256M", "--journal-size", "4M"]);
    c.down();
    for (cs, rack) in [("cs1", "hall.1.a"), ("cs2", "hall.1.a"), ("cs3", "hall.1.b"), ("cs4", "hall.1.b")] {
        c.ok(&["configure-cs", "-r", &c.dir.path(cs), "--location", rack]);
    }
    c.up();
    c.admin(&["set-attr", "/", "chunk-size=1M", "replicas=2:1", "failure-domain=rack"]);
    // Half of the space is margin, so that little data fills the cluster.
    c.admin(&["set-config", "mds.alloc.fill_margin=50"]);
    assert!(!c.try_admin(&["health"]).text.contains(CODE));
    let data = pattern(1, 20 << 8);
    (0..7).for_each(|n| write_synced(&c.mnt(&format!("disk{n}")), &data));
    for command in [&["health"][..], &["doctor"], &["what-if", "--lose", "b"]] {
        wait_until("the warning", LONG, || c.try_admin(command).text.contains(CODE));
    }
    assert_eq!(c.json(&["what-if", "--lose", "b"])["fits"], false);

    c.kill_all(&["cs3", "cs4"]);
    c.admin(&["set-config", "mds.wd.offline_tout=1000"]);
    wait_until("the rebuild has ended", LONG, || {
        let repair = &c.json(&["stat"])["repair"];
        repair["without_place"].as_u64() >= Some(140) && repair["waiting"] == 0 && repair["copying"] == 0
    });
    write_synced(&c.mnt("new"), &data[..5 << 20]);
    assert!(read(&c.mnt("disk0")) == data);
}

#[test]
fn a_server_whose_file_system_another_program_has_filled_overwrites_starts_and_deletes() {
    let c = Cluster::new("filled");
    let shape = ["--mds", "1", "--cs", "1", "--shards", "2", "--replicas", "1:1"];
    c.up_with(&[&shape[..], &["--capacity", "256M", "--journal-size", "32M"]].concat());
    c.down();
    let dir = c.dir.0.join("cs1");
    fs::rename(&dir, c.dir.path("made")).unwrap();
    let Some(disk) = Disk::new(&c.dir.0.join("image"), &dir, 400 << 20) else { return };
    run_command(Command::new("cp").args(["-a", "--sparse=never", &c.dir.path("made/.")]).arg(&dir)).ok();
    c.up_with(&[]);
    let data = pattern(1, 16 << 8);
    ["first", "second", "kept"].iter().for_each(|name| write_synced(&c.mnt(name), &data));
    wait_until("the ballast", LONG, || {
        fs::metadata(dir.join("ballast-checkpoint"))
            .is_ok_and(|file| std::os::unix::fs::MetadataExt::blocks(&file) > 0)
    });
    let delete = |name: &str| {
        fs::remove_file(c.mnt(name)).unwrap();
        wait_until("the space returns", LONG, || shards::host::space(&dir).unwrap().1 > 15 << 20);
    };
    disk.fill(0);
    let data = pattern(2, 16 << 8);
    let kept = fs::File::options().write(true).open(c.mnt("kept")).unwrap();
    kept.write_all_at(&data, 0).and_then(|()| kept.sync_all()).expect("an overwrite needs no space");
    drop(kept);
    delete("first");
    c.kill("cs1");
    disk.fill(0);
    c.up_with(&[]);
    delete("second");
    assert!(read(&c.mnt("kept")) == data);
    c.down();
}
