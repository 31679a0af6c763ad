//! What the master's other clients notice of operations on a large tree and a large file.

use crate::common::{Cluster, Dir};
use crate::small_files::other;
use std::time::{Duration, Instant};
use wire::mds_api::{LeaseMode, MdsReply, MdsRequest, ReleasedLease};
use wire::{ClientId, FileId, LeaseId, ROOT};

/// Gives a file chunks without data, which the master can't tell from full ones.
fn allocate(cluster: &client::Cluster, file: FileId, chunks: u32, size_bytes: u64) {
    let client = ClientId(0);
    let open = MdsRequest::Open { client, file, mode: LeaseMode::Write, reclaim: LeaseId(0) };
    let Ok(MdsReply::Opened { lease, .. }) = cluster.mds_message(open) else { panic!("no lease") };
    for first in (0..chunks).step_by(1024) {
        cluster
            .mds_message(MdsRequest::Allocate { client, file, lease, first, count: 1024.min(chunks - first) })
            .unwrap();
    }
    let lease = ReleasedLease { size_bytes: Some(size_bytes), ..ReleasedLease::unchanged(file, lease) };
    cluster.mds_message(MdsRequest::Release { client, leases: vec![lease] }).unwrap();
}

#[test]
#[ignore = "prints figures"]
fn figures() {
    const CHUNK: u64 = 64 << 20;
    let number = |name, usual: u64| std::env::var(name).map_or(usual, |text| text.parse().unwrap());
    let (chunks, files) = (number("CHUNKS", 1 << 18), number("FILES", 200_000));
    let c = Cluster { dir: Dir::on_disk("long-operations") };
    c.up_with(&["--mds", "3", "--cs", "3", "--replicas", "3:2", "--capacity", "8G"]);
    c.wait_healthy();
    let (admin, bystander) = (other(&c), other(&c));
    println!("| operation | takes | longest wait of another client | master changed |\n|---|---|---|---|");
    let measure = |what: &str, work: &(dyn Fn() + Sync)| {
        let (master, began, mut longest) = (c.master(), Instant::now(), Duration::ZERO);
        let takes = std::thread::scope(|scope| {
            let worker = scope.spawn(|| (work(), began.elapsed()).1);
            // Steps may go on after the answer.
            let mut until = None;
            while until.is_none_or(|until| Instant::now() < until) {
                let asked = Instant::now();
                bystander.mds_message(MdsRequest::GetAttr { file: ROOT }).unwrap();
                longest = longest.max(asked.elapsed());
                until = until.or(worker.is_finished().then(|| Instant::now() + Duration::from_secs(3)));
                std::thread::sleep(Duration::from_millis(5));
            }
            worker.join().unwrap()
        });
        println!("| {what} | {takes:.2?} | {longest:.0?} | {} |", c.master() != master);
    };
    measure("nothing", &|| {});

    // Copies of snapshots are the fastest way to many files.
    for path in ["/few", "/more", "/tree", "/tree/old"] {
        admin.mkdir(path, 0o755).unwrap();
    }
    (0..100).for_each(|n| admin.create(&format!("/few/{n}"), 0o600, true).unwrap().close().unwrap());
    for (from, to, copies) in [("/few", "/more", files.div_ceil(5000)), ("/more", "/tree/old", 50)] {
        admin.snapshot_create(from, "s").unwrap();
        for path in (0..copies).map(|n| format!("{to}/{n}")) {
            admin.mkdir(&path, 0o755).unwrap();
            admin.restore(&path, &format!("{from}@s")).unwrap();
        }
    }
    measure("snapshot of the tree", &|| drop(admin.snapshot_create("/tree", "s").unwrap()));
    admin.rename("/tree/old", "/tree/new").unwrap();
    measure("rollback that replaces all files", &|| admin.snapshot_rollback("/tree", "s").unwrap());
    assert_eq!(admin.list("/tree/old/49/0").unwrap().len(), 100);
    measure("set-attr -R", &|| admin.set_policy("/tree", "tier", "1", true).unwrap());

    admin.create("/disk", 0o600, true).unwrap().close().unwrap();
    let (file, len) = (admin.stat("/disk").unwrap().file, chunks * CHUNK);
    allocate(&other(&c), file, chunks as u32, len);
    assert_eq!(admin.statfs().unwrap().chunks, chunks);
    let clone = MdsRequest::Clone { client: ClientId(0), file, parent: ROOT, name: "clone".into() };
    measure("clone of the file", &|| drop(admin.mds_message(clone.clone()).unwrap()));
    measure("snapshot of the file", &|| drop(admin.snapshot_create("/disk", "s").unwrap()));
    let truncate = |path| {
        let file = admin.open(path, LeaseMode::Write).unwrap();
        file.truncate(0).and_then(|()| file.close()).unwrap();
    };
    measure("truncation of shared chunks", &|| truncate("/disk"));
    measure("rollback of the file", &|| admin.snapshot_rollback("/disk", "s").unwrap());
    assert_eq!(admin.stat("/disk").unwrap().size_bytes, len);
    measure("rm-cs -f", &|| drop(c.admin(&["rm-cs", "-f", "3"])));
    admin.snapshot_delete("/disk", "s").unwrap();
    truncate("/clone");
    measure("truncation", &|| truncate("/disk"));
}
