//! What a mirror carries besides bytes: clones, users' snapshots, and the policy of the second site.

use super::{in_step, once, rounds, sent, snapshots, snapshots_of, verify};
use crate::common::{Cluster, pattern, read, write_synced};
use crate::transfer::{becomes, described, shell, small, write_at};
use std::fs;

const EXTENT: u64 = 64 << 10;
const MIB: u64 = 1 << 20;

#[test]
fn clones_stay_shared_in_a_mirror_and_in_a_stream_also_after_writes() {
    let (a, b) = (small("mirror-clones-a"), small("mirror-clones-b"));
    let clone = |of: &str, name: &str, writes: Option<u64>| {
        a.admin(&["clone", &format!("/vms/{of}"), &format!("/vms/{name}")]);
        writes.into_iter().for_each(|offset| write_at(&a.mnt("vms").join(name), offset, name.as_bytes()));
    };
    fs::create_dir_all(a.mnt("vms/z")).unwrap();
    write_synced(&a.mnt("vms/z/template"), &pattern(1, 512));
    clone("z/template", "a", None);
    clone("z/template", "b", Some(0));
    clone("b", "c", Some(MIB));
    fs::hard_link(a.mnt("vms/c"), a.mnt("vms/z/link")).unwrap();
    assert_eq!(sent(&once(&a, &b, &[])), [2 * MIB + 2 * EXTENT]);
    in_step(&a, &b);
    let client =
        client::Cluster::connect(client::setup::load(&b.dir.0.join("etc"), "local").unwrap()).unwrap();
    let usage =
        client.open(&format!("/vms@{}/b", snapshots(&b)[0]), wire::mds_api::LeaseMode::Read).unwrap().usage();
    assert!(usage.is_ok_and(|usage| usage.data_bytes == 2 * MIB && usage.exclusive_bytes <= EXTENT));

    (0..10).for_each(|n| clone("z/template", &format!("new{n}"), (n % 2 == 0).then_some(n * EXTENT)));
    // An old name, and another file's data.
    fs::remove_file(a.mnt("vms/a")).unwrap();
    clone("c", "a", None);
    assert_eq!(sent(&once(&a, &b, &[])), [5 * EXTENT]);
    in_step(&a, &b);

    let stream = a.dir.path("stream");
    shell(&a, "p snapshot create /vms all && p snapshot send /vms all >stream").ok();
    assert!(fs::metadata(&stream).unwrap().len() < 2 * MIB + 8 * EXTENT);
    shell(&b, &format!("p snapshot receive /restored <{stream}")).ok();
    becomes(&b.mnt("restored"), &described(&a.mnt("vms")));
}

#[test]
fn users_snapshots_follow_their_files_through_renames_removals_and_a_failback() {
    let (a, b) = (small("mirror-users-a"), small("mirror-users-b"));
    let in_snapshot = |c: &Cluster, path: &str| fs::read(c.mnt(&format!("vms/{path}"))).unwrap();
    shell(&a, "mkdir -p mnt/vms/100 mnt/vms/200").ok();
    for (seed, name) in (1..).zip(["100/disk", "200/disk", "left", "right", "gone"]) {
        write_synced(&a.mnt("vms").join(name), &pattern(seed, 64));
    }
    let take =
        "for of in '' 100 100/disk 200 left right gone; do p snapshot create /vms/$of first || exit; done";
    shell(&a, take).ok();
    write_at(&a.mnt("vms/100/disk"), 0, b"second");
    a.admin(&["snapshot", "create", "/vms/100", "second"]);
    write_at(&a.mnt("vms/100/disk"), EXTENT, b"live");
    let first = once(&a, &b, &[]);
    assert_eq!(
        (sent(&first), &rounds(&first)[0]["snapshots"]),
        (vec![5 * 4 * EXTENT + 6 * EXTENT], &8.into())
    );
    in_step(&a, &b);
    assert!(in_snapshot(&b, "100/.snapshots/first/disk") == pattern(1, 64));
    let id = |c: &Cluster| {
        c.json(&["snapshot", "list", "/vms/100@second", "--no-space"])["snapshots"][0]["id"].take()
    };
    assert_eq!(id(&a), id(&b));

    // The second site's own snapshots stay, whatever the first one does.
    shell(
        &b,
        "p snapshot create /vms/200 own && p snapshot create /vms/gone own && p snapshot create /vms third",
    )
    .ok();
    shell(&a, "p snapshot delete /vms/200 first && p snapshot delete /vms/gone first && p snapshot create /vms third").ok();
    shell(&a, "cd mnt/vms && rm gone && mv 100 101 && mv left x && mv right left && mv x right").ok();
    assert_eq!(sent(&once(&a, &b, &[])), [0]);
    in_step(&a, &b);
    assert_eq!(
        [snapshots_of(&b, "/vms/200"), snapshots_of(&b, "/vms/101")],
        [vec!["own"], vec!["second", "first"]]
    );
    assert!(in_snapshot(&b, ".snapshots/right@first") == pattern(3, 64));
    let all = snapshots(&b);
    let removed = all.iter().find(|name| name.starts_with("removed-own-")).expect("that of the removed file");
    assert!(in_snapshot(&b, &format!(".snapshots/{removed}/gone")) == pattern(5, 64));
    assert!(all.iter().any(|name| name.starts_with("third+")) && all.len() == 5, "{all:?}");

    // The first site still has snapshots of what the second one renames and removes.
    b.admin(&["mirror", "promote", "/vms", "--force"]);
    a.admin(&["snapshot", "create", "/vms/200", "unsent"]);
    b.admin(&["snapshot", "delete", "/vms/200", &super::all_snapshots_of(&b, "/vms/200")[0]]);
    shell(&b, "p snapshot delete /vms/200 own && p snapshot delete /vms/left first").ok();
    shell(&b, "cd mnt/vms && rm -r 200 left && mkdir new && mv 101 new/102 && mv right 200").ok();
    write_at(&b.mnt("vms/new/102/disk"), 0, b"at the second site");
    a.admin(&["mirror", "demote", "/vms"]);
    let back = once(&b, &a, &[]);
    in_step(&b, &a);
    // The second site's snapshot 'third' has the two removed files, and the disk as it was.
    assert!(sent(&back)[0] <= (1 + 3 * 4 + 1) * EXTENT, "{}", back.text);
    assert!(in_snapshot(&a, "new/102/.snapshots/disk@first") == pattern(1, 64));
    let unsent =
        snapshots(&a).into_iter().find(|name| name.starts_with("removed-unsent-")).expect("it is kept");
    assert!(in_snapshot(&a, &format!(".snapshots/{unsent}/200/disk")) == pattern(2, 64));
}

#[test]
fn the_copy_follows_the_policy_of_its_place_and_coded_files_are_verified() {
    let (a, b) = (small("mirror-policy-a"), Cluster::new("mirror-policy-b"));
    b.up_with(&["--mds", "1", "--cs", "3", "--shards", "1", "--capacity", "1G", "--journal-size", "16M"]);
    b.admin(&["set-attr", "/", "replicas=1", "chunk-size=2M"]);
    fs::create_dir_all(a.mnt("vms/100")).unwrap();
    for (seed, name) in (1..).zip(["100/first", "same", "special"]) {
        write_synced(&a.mnt("vms").join(name), &pattern(seed, 512));
    }
    once(&a, &b, &[]).ok();
    let policies = |expected: &[(&str, &str)]| {
        let snapshot = format!("@{}", snapshots(&b)[0]);
        for (path, replicas) in expected {
            for of in ["", &snapshot] {
                let shown = b.admin(&["get-attr", &format!("/vms{of}/{path}")]);
                assert!(shown.contains(&format!("replicas={replicas}")), "/vms{of}/{path}: {shown}");
            }
        }
    };
    b.admin(&["set-attr", "-R", "/vms", "replicas=3:2"]);
    b.admin(&["set-attr", "/vms/special", "replicas=2:1"]);
    shell(
        &a,
        "p clone /vms/special /vms/clone && cd mnt/vms && mv 100 101 && mkdir 200 && echo new >200/disk",
    )
    .ok();
    write_at(&a.mnt("vms/special"), 0, b"changed");
    once(&a, &b, &[]).ok();
    policies(&[
        ("101", "3:2"),
        ("101/first", "3:2"),
        ("200/disk", "3:2"),
        ("same", "3:2"),
        ("clone", "3:2"),
        ("special", "2:1"),
    ]);
    b.admin(&["set-attr", "-R", "/vms", "replicas=2:1"]);
    once(&a, &b, &[]).ok();
    policies(&[("101/first", "2:1"), ("same", "2:1")]);

    b.admin(&["set-attr", "/vms", "encoding=2+1"]);
    b.admin(&["encode", "/vms/same", "--wait"]);
    verify(&a, &b).ok();
    write_at(&a.mnt("vms/same"), MIB, b"over a base");
    assert_eq!(sent(&once(&a, &b, &[])), [EXTENT]);
    in_step(&a, &b);
    assert!(read(&b.mnt("vms/same")) == read(&a.mnt("vms/same")));
}

#[test]
fn the_trash_of_the_copy_keeps_deleted_files_but_not_renamed_ones() {
    let a = small("mirror-trash-a");
    let b = small("mirror-trash-b");
    fs::create_dir(b.mnt("vms")).unwrap();
    b.admin(&["set-attr", "/vms", "quota=4M", "chunk-size=1M", "trash=1d"]);
    shell(&a, "mkdir -p mnt/vms/old && cd mnt/vms && echo 1 >old/deleted && echo 2 >left && echo 3 >right")
        .ok();
    write_synced(&a.mnt("vms/old/disk"), &pattern(1, 512));
    once(&a, &b, &[]).ok();
    shell(&a, "cd mnt/vms && rm old/deleted && mv old new && mv left x && mv right left && mv x right").ok();
    once(&a, &b, &[]).ok();
    write_synced(&a.mnt("vms/more"), &pattern(2, 256));
    once(&a, &b, &[]).ok();
    in_step(&a, &b);
    b.admin(&["mirror", "promote", "/vms", "--force"]);
    b.admin(&["trash", "restore", "/vms/old"]);
    assert_eq!(fs::read(b.mnt("vms/old/deleted")).unwrap(), b"1\n");
    assert!(fs::File::open(b.mnt("vms/old/disk")).is_err());
}

#[test]
fn quotas_and_limits_follow_their_files_if_asked_to() {
    let a = small("mirror-limits-a");
    let b = small("mirror-limits-b");
    let has = |path: &str, setting: &str| b.admin(&["get-attr", path]).contains(setting);
    fs::create_dir_all(a.mnt("vms/tenant")).unwrap();
    write_synced(&a.mnt("vms/tenant/disk"), &pattern(1, 256));
    a.admin(&["set-attr", "/vms", "quota=1G", "iops-limit=900"]);
    a.admin(&["set-attr", "/vms/tenant", "quota=1M", "bandwidth-limit=70M"]);
    a.admin(&["set-attr", "/vms/tenant/disk", "iops-limit=500"]);
    once(&a, &b, &[]).ok();
    assert!(!has("/vms/tenant", "quota=1M"));
    once(&a, &b, &["--copy-limits"]).ok();
    assert!(has("/vms", "iops-limit=900") && !has("/vms", "quota=1G"));
    assert!(has("/vms/tenant", "quota=1M") && has("/vms/tenant", "bandwidth-limit=70M"));

    // The tenant outgrows the quota that the copy still has.
    a.admin(&["set-attr", "/vms/tenant", "quota=8M", "bandwidth-limit=none"]);
    write_synced(&a.mnt("vms/tenant/more"), &pattern(2, 256));
    fs::rename(a.mnt("vms/tenant/disk"), a.mnt("vms/tenant/renamed")).unwrap();
    once(&a, &b, &["--copy-limits"]).ok();
    in_step(&a, &b);
    b.admin(&["mirror", "promote", "/vms", "--force"]);
    assert!(has("/vms/tenant", "quota=8M") && !has("/vms/tenant", "bandwidth-limit=70M"));
    assert!(has("/vms/tenant/renamed", "iops-limit=500"));

    // The same in a failback, which starts from a snapshot that the first site took under the old quota.
    b.admin(&["set-attr", "/vms/tenant", "quota=16M"]);
    write_synced(&b.mnt("vms/tenant/large"), &pattern(3, 2048));
    a.admin(&["mirror", "demote", "/vms"]);
    once(&b, &a, &["--copy-limits"]).ok();
    assert!(a.admin(&["get-attr", "/vms/tenant"]).contains("quota=16M"));
}
