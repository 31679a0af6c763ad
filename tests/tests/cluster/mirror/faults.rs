//! A mirror beside what goes wrong: a source that is older than its copy, a base that differs, bad disks, quotas, kills.

use super::{TIMEOUT, in_step, is_lagging, once, rounds, sent, snapshots, start, verify};
use crate::common::{Cluster, Running, pattern, programs, read, wait_until, write_synced};
use crate::transfer::{becomes, described, shell, small, write_at};
use serde_json::json;
use std::fs;
use std::io::Read;
use std::os::unix::fs::FileExt;
use std::process::{Command, Stdio};
use std::time::Duration;

const MIB: u64 = 1 << 20;

#[test]
fn a_source_that_went_back_in_time_is_refused_and_the_copy_is_kept() {
    let (a, b) = (small("mirror-back-a"), small("mirror-back-b"));
    fs::create_dir(a.mnt("vms")).unwrap();
    write_synced(&a.mnt("vms/old"), &pattern(1, 16));
    once(&a, &b, &[]).ok();
    // A source that has only lost its snapshot goes on.
    a.admin(&["snapshot", "delete", "/vms", &snapshots(&a)[0]]);
    assert_eq!(sent(&once(&a, &b, &["--keep", "3"])), [0x1_0000]);
    a.down();
    shell(&a, "mkdir then && cp -a --sparse=always mds1 cs1 then").ok();
    a.up_with(&[]);
    write_synced(&a.mnt("vms/new"), &pattern(2, 16));
    a.admin(&["snapshot", "create", "/vms/old", "later"]);
    once(&a, &b, &["--keep", "3"]).ok();
    let (newest, kept) = (described(&a.mnt("vms")), snapshots(&b));

    // It keeps its identity, has a snapshot in common with the copy, and gives the ids of 'new' to another file.
    a.down();
    shell(&a, "rm -r mds1 cs1 && mv then/* .").ok();
    a.up_with(&[]);
    write_synced(&a.mnt("vms/other"), &pattern(3, 16));
    for _ in 0..2 {
        once(&a, &b, &[]).refused(&["went back in time", "The copy is kept"]);
    }
    becomes(&b.mnt("vms"), &newest);
    assert_eq!((snapshots(&b), shell(&b, "ls -A mnt").ok().trim()), (kept, "vms"));

    b.admin(&["mirror", "demote", "--discard", "/vms"]);
    assert_eq!(sent(&once(&a, &b, &[])), [0x1_0000]);
    in_step(&a, &b);
    let kept = |prefix: &str, path: &str| {
        let name = snapshots(&b).into_iter().find(|name| name.starts_with(prefix)).expect(prefix);
        read(&b.mnt(&format!("vms/.snapshots/{name}/{path}")))
    };
    assert!(kept("diverged-", "new") == pattern(2, 16) && kept("removed-later-", "old") == pattern(1, 16));
}

#[test]
fn a_base_without_a_receipt_is_proved_by_checksums_and_verify_names_what_differs() {
    let (a, b) = (small("mirror-base-a"), small("mirror-base-b"));
    b.admin(&["set-attr", "/", "chunk-size=1M"]);
    fs::create_dir(a.mnt("vms")).unwrap();
    write_at(&a.mnt("vms/disk"), 4096, &pattern(1, 600)[..2_400_000]);
    once(&a, &b, &[]).ok();
    let client =
        client::Cluster::connect(client::setup::load(&b.dir.0.join("etc"), "local").unwrap()).unwrap();
    // The same identity with the contents of a plain copy, as a recovery leaves it.
    let replace_base = |change: &str| {
        let base = client.snapshot("/vms", &snapshots(&b)[0]).unwrap();
        becomes(&b.mnt("vms"), &described(&a.mnt("vms")));
        shell(
            &b,
            &format!("cd mnt && rm -rf fake && cp -a vms fake && {change} && touch -r vms/disk fake/disk"),
        )
        .ok();
        client.snapshot_delete("/vms", &base.name).unwrap();
        client.snapshot_import("/vms", "/fake", &base.name, base.id, base.created_ms).unwrap();
    };
    replace_base("true");
    write_at(&a.mnt("vms/disk"), 0, b"changed");
    assert_eq!(sent(&once(&a, &b, &[])), [0x1_0000]);
    in_step(&a, &b);

    replace_base("echo x | dd of=fake/disk bs=1 seek=1060000 conv=notrunc");
    let before = described(&a.mnt("vms"));
    write_at(&a.mnt("vms/disk"), 0, b"once more");
    once(&a, &b, &[]).refused(&["do not hold the same", "'disk' has other data at byte 1056768", "is kept"]);
    assert_eq!(described(&b.mnt("vms")), before);
    for (here, there) in [(&a, &b), (&b, &a)] {
        let differing = verify(here, there);
        differing.refused(&["the two sides differ", "\"offset\": 1056768", "\"length\": 4096"]);
    }
    b.admin(&["mirror", "demote", "--discard", "/vms"]);
    assert_eq!(sent(&once(&a, &b, &[])), [0x1_0000 + 4096]);
    in_step(&a, &b);
    verify(&a, &a).refused(&["with itself"]);
}

/// Stops the cluster, and flips a bit in each of these blocks on its first chunk server.
fn damage(c: &Cluster, blocks: &[&[u8]]) {
    c.down();
    c.up_with(&[]); // Starting applies the journal.
    c.wait_healthy();
    c.down();
    let path = c.dir.path("cs1/shard-000/data");
    let (data, file) = (fs::read(&path).unwrap(), fs::File::options().write(true).open(&path).unwrap());
    for block in blocks {
        let at = data.chunks(4096).position(|stored| stored == *block).expect("the block is stored") * 4096;
        file.write_all_at(&[block[0] ^ 1], at as u64).unwrap();
    }
}

#[test]
fn a_bad_disk_keeps_its_earlier_version_while_the_others_go_on() {
    let (a, b) = (small("mirror-bad-a"), small("mirror-bad-b"));
    a.admin(&["set-config", "cs.scrub.period=0"]);
    fs::create_dir(a.mnt("vms")).unwrap();
    let (at, first) = (|name: &str| a.mnt("vms").join(name), pattern(1, 512));
    write_synced(&at("bad"), &first);
    write_synced(&at("good"), &pattern(2, 16));
    once(&a, &b, &[]).ok();
    let whole = snapshots(&b);
    write_at(&at("bad"), 0, b"intact");
    write_at(&at("bad"), MIB, &pattern(3, 16));
    write_synced(&at("new"), &pattern(4, 16));
    shell(&a, "cd mnt/vms && mv bad renamed && ln renamed second && ln new third").ok();
    a.admin(&["clone", "/vms/new", "/vms/clone"]);
    write_at(&at("clone"), 0, &pattern(5, 16));
    damage(&a, &[&pattern(3, 1), &pattern(4, 1)]);
    a.up_with(&[]);

    for round in 0..2 {
        write_at(&at("good"), 0, &[round]);
        let partial = once(&a, &b, &["--timeout", "4", "--max-lag", "1"]);
        partial.refused(&["/vms/renamed: ", "keeps its earlier version", "/vms/new: ", "the copy lacks it"]);
        assert_eq!(rounds(&partial)[0]["skipped"].as_array().unwrap().len(), 4, "{}", partial.text);
        wait_until("the good disk", TIMEOUT, || fs::read(b.mnt("vms/good")).unwrap() == read(&at("good")));
        assert_eq!(shell(&b, "ls mnt/vms | xargs").ok().trim(), "clone good renamed second");
        assert!(read(&b.mnt("vms/second")) == first && read(&b.mnt("vms/clone")) == pattern(5, 16));
        assert_eq!(snapshots(&b)[..1], whole, "the last state that the disks had together");
    }
    assert!(is_lagging(&a) && is_lagging(&b));
    assert!(b.admin(&["mirror", "status"]).contains("left out: "));

    write_at(&at("renamed"), MIB, &pattern(6, 16));
    shell(&a, "rm mnt/vms/new mnt/vms/third").ok();
    assert_eq!(
        sent(&once(&a, &b, &["--max-lag", "1h"])),
        [0x2_0000],
        "its changes since the version that the copy had"
    );
    in_step(&a, &b);
    assert!(snapshots(&a).len() == 1 && snapshots(&a) == snapshots(&b) && !is_lagging(&b));
}

#[test]
fn a_disk_that_exceeds_a_quota_is_left_out_and_a_promotion_says_so() {
    let (a, b) = (small("mirror-quota-a"), small("mirror-quota-b"));
    fs::create_dir(a.mnt("vms")).unwrap();
    fs::create_dir(b.mnt("vms")).unwrap();
    b.admin(&["set-attr", "/vms", "quota=3M", "chunk-size=1M", "trash=1d"]);
    write_synced(&a.mnt("vms/small"), &pattern(1, 256));
    fs::hard_link(a.mnt("vms/small"), a.mnt("vms/link")).unwrap();
    for _ in 0..3 {
        once(&a, &b, &[]).ok();
    }
    assert!(
        !b.admin(&["trash", "list", "/vms"]).contains("/vms/"),
        "no round has replaced the file with two names"
    );
    write_synced(&a.mnt("vms/large"), &pattern(2, 1024));
    write_at(&a.mnt("vms/small"), 0, b"changed");
    once(&a, &b, &["--timeout", "4"]).refused(&["/vms/large: ", "quota", "the copy lacks it"]);
    assert_eq!(b.json(&["mirror", "promote", "/vms", "--force"])["skipped"], json!(["large"]));
    wait_until("the small disk", TIMEOUT, || {
        fs::read(b.mnt("vms/link")).unwrap() == read(&a.mnt("vms/small"))
    });

    // The failback keeps what the second site never got.
    a.admin(&["mirror", "demote", "/vms"]);
    assert_eq!(sent(&once(&b, &a, &[])), [0]);
    in_step(&b, &a);
    let diverged = snapshots(&a).into_iter().find(|name| name.starts_with("diverged-")).expect("it is kept");
    assert!(read(&a.mnt(&format!("vms/.snapshots/{diverged}/large"))) == pattern(2, 1024));
}

#[test]
fn rounds_that_are_killed_anywhere_lose_neither_disks_nor_snapshots() {
    let (a, b) = (small("mirror-kill-a"), small("mirror-kill-b"));
    fs::create_dir_all(a.mnt("vms/0")).unwrap();
    write_synced(&a.mnt("vms/0/disk"), &pattern(1, 64));
    let began = std::time::Instant::now();
    once(&a, &b, &[]).ok();
    let round = began.elapsed();
    // Only for the killed rounds: on a busy machine a live one can lose so short a session too.
    b.admin(&["set-config", "mds.lease.timeout=1000"]);
    for n in 1..=8 {
        shell(&a, &format!("mv mnt/vms/{} mnt/vms/{n} && p clone /vms/{n}/disk /vms/clone{n}", n - 1)).ok();
        write_at(&a.mnt(&format!("vms/{n}/disk")), 20_000 * u64::from(n), &pattern(n.into(), 2));
        a.admin(&["snapshot", "create", &format!("/vms/{n}/disk"), &format!("s{n}")]);
        let mut killed = start(&a, &b, &["--once"]);
        std::thread::sleep(round * n / 3);
        killed.0.kill().and_then(|()| killed.0.wait()).unwrap();
        wait_until("the end of its session", TIMEOUT, || {
            !b.admin(&["--json", "stat"]).contains("\"mirror\"")
        });
    }
    b.admin(&["set-config", "mds.lease.timeout=10000"]);
    once(&a, &b, &[]).ok();
    in_step(&a, &b);
    let compared: serde_json::Value = serde_json::from_str(verify(&a, &b).ok()).unwrap();
    assert_eq!((&compared["snapshots"], snapshots(&b)), (&json!(9), snapshots(&a)));
    assert_eq!(shell(&b, "ls -A mnt").ok().trim(), "vms");
}

#[test]
fn a_running_send_holds_both_its_snapshots_also_against_a_schedule() {
    let c = small("send-holds");
    write_synced(&c.mnt("disk"), &pattern(1, 16));
    c.admin(&["snapshot", "create", "/disk", "old"]);
    write_synced(&c.mnt("disk"), &pattern(2, 512));
    let names = || {
        let all = c.json(&["snapshot", "list", "/disk", "--no-space"])["snapshots"].take();
        all.as_array().unwrap().iter().map(|of| of["name"].as_str().unwrap().into()).collect::<Vec<String>>()
    };
    c.admin(&["set-attr", "/disk", "snapshot-schedule=1s:100"]);
    wait_until("the schedule's snapshot", TIMEOUT, || names().len() >= 2);
    let scheduled = names().remove(1);
    // It waits for its reader.
    let send = || {
        let mut command = Command::new(programs().join("pstorage"));
        command.args([
            "-c",
            "local",
            "--etc",
            &c.dir.path("etc"),
            "snapshot",
            "send",
            "/disk",
            &scheduled,
            "--from",
            "old",
        ]);
        let mut sender = Running(command.stdout(Stdio::piped()).spawn().unwrap());
        sender.0.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
        sender
    };
    let (mut finished, mut killed) = (send(), send());
    for name in ["old", &scheduled] {
        c.try_admin(&["snapshot", "delete", "/disk", name]).refused(&["is being sent by"]);
    }
    let newer = names().pop().filter(|newest| *newest != scheduled);
    c.admin(&["set-attr", "/disk", "snapshot-schedule=1s:1"]);
    wait_until("the schedule to delete a newer one", TIMEOUT, || {
        names().len() == 3 && newer.as_ref().is_none_or(|newer| !names().contains(newer))
    });
    assert!(names().contains(&scheduled));
    let length = std::io::copy(finished.0.stdout.as_mut().unwrap(), &mut std::io::sink()).unwrap();
    assert!(length > 2 * MIB && finished.0.wait().unwrap().success());
    c.try_admin(&["snapshot", "delete", "/disk", "old"]).refused(&["is being sent by"]);
    killed.0.kill().unwrap();
    wait_until("the end of the hold", Duration::from_secs(10), || {
        c.try_admin(&["snapshot", "delete", "/disk", "old"]).code == 0
    });
    wait_until("the schedule to delete its oldest", TIMEOUT, || !names().contains(&scheduled));
}

#[test]
fn health_forgets_lost_blocks_when_they_are_written_again() {
    let c = small("lossy-rewritten");
    c.admin(&["set-attr", "/", "failure-domain=disk"]);
    let image = pattern(1, 64);
    write_synced(&c.mnt("disk"), &image);
    damage(&c, &[&image[4096..8192], &image[40 * 4096..41 * 4096]]);
    c.up_with(&["--mds", "1", "--cs", "2", "--shards", "1", "--capacity", "1G", "--journal-size", "16M"]);
    c.admin(&["set-attr", "/disk", "replicas=2:1"]);
    let is_lossy = || c.try_admin(&["health"]).text.contains("CHUNKS_LOSSY");
    let explained = || c.admin(&["explain", "/disk"]);
    wait_until("the loss of both blocks", TIMEOUT, || is_lossy() && explained().contains("at block 40."));
    write_at(&c.mnt("disk"), 40 * 4096, &image[40 * 4096..41 * 4096]);
    wait_until("one to be forgotten", TIMEOUT, || !explained().contains("at block 40."));
    assert!(is_lossy() && explained().contains("at block 1."));
    write_at(&c.mnt("disk"), 4096, &image[4096..8192]);
    wait_until("both to be forgotten", TIMEOUT, || !is_lossy());
    assert!(read(&c.mnt("disk")) == image);
    c.check();
}
