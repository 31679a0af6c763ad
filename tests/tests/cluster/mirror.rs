//! `pstorage mirror` between two clusters: resumption, roles, lag, and the way back.

mod contents;
mod faults;
mod guards;

use crate::common::{Cluster, Ended, Running, pattern, wait_until, write_synced};
use crate::transfer::{becomes, described, shown, small};
use std::fs;
use std::io::ErrorKind;
use std::os::unix::fs::FileExt;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(60);

fn once(from: &Cluster, to: &Cluster, more: &[&str]) -> Ended {
    let etc = to.dir.path("etc");
    from.try_admin(
        &[&["--json", "mirror", "run", "/vms", "--to", "local", "--to-etc", &etc, "--once"], more].concat(),
    )
}

fn start(from: &Cluster, to: &Cluster, more: &[&str]) -> Running {
    let (etc, to_etc) = (from.dir.path("etc"), to.dir.path("etc"));
    let run = ["-c", "local", "--etc", &etc, "mirror", "run", "/vms", "--to", "local", "--to-etc", &to_etc];
    Running::start("pstorage", &[&run[..], more].concat())
}

fn verify(here: &Cluster, there: &Cluster) -> Ended {
    here.try_admin(&["--json", "mirror", "verify", "/vms", "--to-etc", &there.dir.path("etc")])
}

/// The mounts show the same, and `verify` finds all snapshots equal.
fn in_step(source: &Cluster, copy: &Cluster) {
    // The source's mount has caches too, which matters if a mirror has just written there.
    wait_until("the sites show the same", TIMEOUT, || shown(&copy.mnt("vms")) == shown(&source.mnt("vms")));
    let compared = verify(source, copy);
    assert!(compared.ok().contains("\"pending_snapshots\": 0"), "{}", compared.text);
}

fn rounds(ended: &Ended) -> Vec<serde_json::Value> {
    ended.text.lines().filter_map(|line| serde_json::from_str(line).ok()).collect()
}

/// The bytes of data of each round.
fn sent(ended: &Ended) -> Vec<u64> {
    ended.ok();
    rounds(ended).iter().map(|round| round["data_bytes"].as_u64().expect("bytes")).collect()
}

fn is_lagging(c: &Cluster) -> bool {
    c.try_admin(&["health"]).text.contains("MIRROR_LAGGING")
}

fn snapshots(c: &Cluster) -> Vec<String> {
    snapshots_of(c, "/vms")
}

/// Without those that are only kept for a time.
fn snapshots_of(c: &Cluster, path: &str) -> Vec<String> {
    all_snapshots_of(c, path).into_iter().filter(|name| !name.starts_with("kept-")).collect()
}

fn all_snapshots_of(c: &Cluster, path: &str) -> Vec<String> {
    let all = c.json(&["snapshot", "list", path, "--no-space"])["snapshots"].take();
    all.as_array()
        .expect("a list")
        .iter()
        .map(|snapshot| snapshot["name"].as_str().expect("text").into())
        .collect()
}

#[test]
fn a_mirror_resumes_fails_over_and_fails_back_by_differences() {
    let (a, b) = (small("mirror-a"), small("mirror-b"));
    let change = |c: &Cluster, offset: u64| {
        let file = fs::File::options().write(true).open(c.mnt("vms/d/disk"))?;
        file.write_all_at(b"changed", offset).and_then(|()| file.sync_all())
    };
    fs::create_dir_all(a.mnt("vms/d")).unwrap();
    write_synced(&a.mnt("vms/d/disk"), &pattern(1, 2048));
    fs::create_dir_all(b.mnt("used/d")).unwrap();
    once(&a, &b, &["--to-path", "/used"]).refused(&["in use"]);
    once(&a, &a, &[]).refused(&["into itself"]);

    // The first transfer would take 8 s, and is stopped.
    let mut slow = start(&a, &b, &["--limit", "1M", "--max-lag", "1"]);
    wait_until("some data has arrived", TIMEOUT, || {
        let staged = fs::read_dir(b.mnt("")).unwrap().flatten().map(|entry| entry.path().join("progress"));
        staged
            .flat_map(fs::read_to_string)
            .any(|text| text.contains("offset") && !text.contains("\"offset\":0"))
    });
    slow.signal("-TERM");
    assert!(slow.0.wait().unwrap().success());
    wait_until("both clusters warn", TIMEOUT, || is_lagging(&a) && is_lagging(&b));
    assert_eq!(fs::read_dir(b.mnt("vms")).unwrap().count(), 0, "nothing shows before it is complete");
    b.try_admin(&["mirror", "promote", "/vms"]).refused(&["not received a complete snapshot"]);
    change(&a, 0).unwrap();
    let rounds = sent(&once(&a, &b, &["--max-lag", "1h"]));
    assert!(matches!(rounds[..], [1..=0x70_0000, 0x1_0000]), "the rest, and then the change: {rounds:?}");
    becomes(&b.mnt("vms"), &described(&a.mnt("vms")));
    assert!(!is_lagging(&a) && !is_lagging(&b));
    assert!(snapshots(&a).len() == 1 && snapshots(&a) == snapshots(&b));
    for refused in [change(&b, 0), fs::remove_file(b.mnt("vms/d/disk")), fs::create_dir(b.mnt("vms/new"))] {
        assert_eq!(refused.unwrap_err().kind(), ErrorKind::ReadOnlyFilesystem);
    }
    b.try_admin(&["snapshot", "rollback", "/vms", &snapshots(&b)[0]]).refused(&["read-only"]);
    once(&b, &a, &[]).refused(&["not the primary"]);

    // Both sides are written to after the failover.
    b.admin(&["mirror", "promote", "/vms", "--force"]);
    change(&b, 1 << 20).and_then(|()| change(&a, 2 << 20)).unwrap();
    let (lost, open) = (fs::read(a.mnt("vms/d/disk")).unwrap(), fs::File::create(a.mnt("vms/open")).unwrap());
    once(&a, &b, &[]).refused(&["primary too"]);
    a.try_admin(&["mirror", "demote", "/vms"]).refused(&["open for writing"]);
    drop(open);
    a.admin(&["mirror", "demote", "/vms"]);
    assert_eq!(sent(&once(&b, &a, &[])), [0x1_0000]);
    becomes(&a.mnt("vms"), &described(&b.mnt("vms")));
    let diverged =
        snapshots(&a).into_iter().find(|name| name.starts_with("diverged-")).expect("what only a held");
    assert!(fs::read(a.mnt(&format!("vms/.snapshots/{diverged}/d/disk"))).unwrap() == lost);

    // The planned way back loses nothing.
    change(&b, 3 << 20).unwrap();
    b.admin(&["mirror", "demote", "/vms"]);
    assert_eq!(sent(&once(&b, &a, &[])), [0x1_0000]);
    a.admin(&["mirror", "promote", "/vms", "--to-etc", &b.dir.path("etc")]);
    change(&a, 4 << 20).unwrap();
    assert_eq!(sent(&once(&a, &b, &[])), [0x1_0000]);
    becomes(&b.mnt("vms"), &described(&a.mnt("vms")));
    assert_eq!(
        (snapshots(&b).len(), &b.json(&["mirror", "status"])["mirrors"][0]["role"]),
        (1, &"copy".into())
    );
    b.admin(&["mirror", "forget", "/vms"]);
    change(&b, 0).unwrap();
    assert!(all_snapshots_of(&b, "/vms").is_empty() && b.admin(&["mirror", "status"]).contains("Nothing"));
}
