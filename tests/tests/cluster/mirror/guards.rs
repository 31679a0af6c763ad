//! A mistake at the first site can be undone at the second, and a promotion leaves one side writable.

use super::{TIMEOUT, all_snapshots_of, in_step, once, snapshots_of};
use crate::common::{Cluster, pattern, read, wait_until, write_synced};
use crate::transfer::{shell, small, write_at};
use std::fs;
use std::io::ErrorKind;
use std::os::unix::fs::FileExt;

fn kept(c: &Cluster, path: &str, name: &str) -> Vec<String> {
    let prefix = format!("kept-{name}");
    all_snapshots_of(c, path).into_iter().filter(|kept| kept.starts_with(&prefix)).collect()
}

#[test]
fn the_copy_keeps_what_rounds_remove_overwrite_and_delete_until_its_time_is_over() {
    let (a, b) = (small("mirror-kept-a"), small("mirror-kept-b"));
    let in_snapshot = |path: String| read(&b.mnt(&format!("vms/.snapshots/{path}")));
    fs::create_dir(a.mnt("vms")).unwrap();
    for (seed, name) in (1..).zip(["removed", "overwritten"]) {
        write_synced(&a.mnt("vms").join(name), &pattern(seed, 16));
        a.admin(&["snapshot", "create", &format!("/vms/{name}"), "monday"]);
        write_at(&a.mnt("vms").join(name), 0, &pattern(seed + 10, 16));
    }
    once(&a, &b, &[]).ok();
    shell(&a, "p snapshot delete /vms/removed monday && rm mnt/vms/removed").ok();
    write_at(&a.mnt("vms/overwritten"), 0, &pattern(3, 16));
    shell(&a, "p snapshot delete /vms/overwritten monday && p snapshot create /vms/overwritten monday").ok();
    for _ in 0..3 {
        once(&a, &b, &[]).ok();
    }
    in_step(&a, &b);
    let [round] = &kept(&b, "/vms", "mirror-")[..] else { panic!("{:?}", all_snapshots_of(&b, "/vms")) };
    assert!(in_snapshot(format!("{round}/overwritten")) == pattern(12, 16));
    assert!(in_snapshot(format!("{}/removed", kept(&b, "/vms", "monday")[0])) == pattern(1, 16));
    assert!(
        in_snapshot(format!("overwritten@{}", kept(&b, "/vms/overwritten", "monday")[0])) == pattern(2, 16)
    );
    assert!(in_snapshot("overwritten@monday".into()) == pattern(3, 16));
    b.admin(&["clone", &format!("/vms@{round}/removed"), "/back"]);
    assert!(read(&b.mnt("back")) == pattern(11, 16));

    // No hourly round has a disk that comes and goes within the hour.
    write_synced(&a.mnt("vms/brief"), &pattern(4, 256));
    once(&a, &b, &[]).ok();
    shell(&a, "rm mnt/vms/brief && p snapshot delete /vms/overwritten monday").ok();
    once(&a, &b, &["--keep-for", "1s"]).ok();
    assert!(in_snapshot(format!("{}/brief", kept(&b, "/vms", "mirror-")[1])) == pattern(4, 256));
    wait_until("the newer one has expired", TIMEOUT, || all_snapshots_of(&b, "/vms/overwritten").len() == 1);

    // A failback does not bring deleted snapshots back.
    a.admin(&["mirror", "demote", "/vms"]);
    b.admin(&["mirror", "promote", "/vms", "--to-etc", &a.dir.path("etc")]);
    once(&b, &a, &[]).ok();
    in_step(&b, &a);
    assert!(all_snapshots_of(&a, "/vms/overwritten").is_empty() && snapshots_of(&a, "/vms").len() == 1);
}

#[test]
fn a_promotion_beside_a_writable_side_needs_force_and_then_the_older_side_starts_no_guest() {
    let (a, b) = (small("mirror-both-a"), small("mirror-both-b"));
    let open = |c: &Cluster, name: &str| fs::File::options().write(true).open(c.mnt("vms").join(name));
    let has_conflict = |c: &Cluster| c.try_admin(&["health"]).text.contains("MIRROR_CONFLICT");
    let promote = |more: &[&str]| b.try_admin(&[&["mirror", "promote", "/vms"], more].concat());
    shell(&a, "mkdir mnt/vms && echo 1 >mnt/vms/running && echo 2 >mnt/vms/stopped").ok();
    once(&a, &b, &[]).ok();
    let (first, running) = (a.dir.path("etc"), open(&a, "running").unwrap());
    promote(&["--to-etc", &first]).refused(&["still runs and is writable"]);
    promote(&[]).refused(&["can't ask", "--force"]);
    assert_eq!(open(&b, "stopped").unwrap_err().kind(), ErrorKind::ReadOnlyFilesystem);

    promote(&["--force"]).ok();
    once(&a, &b, &[]).refused(&["primary too"]);
    assert!(has_conflict(&a) && has_conflict(&b));
    // A mount keeps the lease of a closed file for a moment.
    wait_until("the older side refuses", TIMEOUT, || {
        std::thread::sleep(std::time::Duration::from_secs(2));
        open(&a, "stopped").is_err_and(|error| error.kind() == ErrorKind::ReadOnlyFilesystem)
    });
    assert_eq!(fs::File::create(a.mnt("vms/new")).unwrap_err().kind(), ErrorKind::ReadOnlyFilesystem);
    running.write_all_at(b"goes on", 8 << 20).and_then(|()| running.sync_all()).unwrap();
    drop((open(&b, "stopped").unwrap(), running));

    b.admin(&["mirror", "demote", "/vms", "--discard"]);
    once(&a, &b, &[]).ok();
    assert!(!has_conflict(&a) && !has_conflict(&b) && open(&a, "stopped").is_ok());

    // A site that is lost needs no option.
    a.down();
    promote(&["--to-etc", &first]).ok();
}
