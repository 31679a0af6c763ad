//! What a node that is confined to a directory can't loosen, and what its snapshots count.

use super::frozen::{DONE, ME, id_of};
use super::*;
use crate::master::files::limits::LimitWatch;
use crate::master::files::tenants::check;
use crate::state::ops::SharedCopy;
use shards::sim::Rng;
use wire::mds_api::{PosixChange, PosixRequest, SnapshotId, SnapshotRequest};
use wire::property::{ENCODING, IOPS_BURST, IOPS_LIMIT, PropertyRequest, QUOTA, TRASH};
use wire::schedule::SNAPSHOT_SCHEDULE;

const BLOCK: u64 = 4096;

pub(super) fn golden_ops() -> Vec<Op> {
    let (file, parent, name) = (FileId(4), FileId(5), || "a name that is long".to_string());
    let ops = [
        TenantOp::Clone { file, parent, name: name() },
        TenantOp::Rename { from_parent: file, from_name: name(), to_parent: parent, to_name: "b".into() },
        TenantOp::SetProperty(SetProperty { file, name: name(), value: Some("v".into()), recursive: true }),
        TenantOp::ShareChunks(Box::new(SharedCopy {
            from: file,
            to: parent,
            lease: LeaseId(6),
            size_bytes: 7,
            end: 8,
        })),
    ];
    ops.map(|op| Op::Tenant(Box::new(op))).to_vec()
}

impl Bench {
    /// Does with a tenant's request what the master does. Returns the status of a refusal.
    pub(super) fn tenant(&mut self, request: MdsRequest) -> Option<Status> {
        if let Err(refusal) = check(&request, &self.state) {
            return Some(refusal.status);
        }
        let admitted = match (&request, Op::from_request(&request)) {
            (MdsRequest::Snapshot(request), _) => LimitWatch::default().admit_rollback(request, &self.state),
            (_, op) => LimitWatch::default().admit(&op.unwrap().1, &self.state).map(drop),
        };
        if let Err(refusal) = admitted {
            return Some(refusal.status);
        }
        let op = match &request {
            MdsRequest::Snapshot(request) => match (NewSnapshot::of_request(request), &**request) {
                (Some(new), _) => Some(FrozenOp::BeginForTenant(Box::new(new))),
                (_, &SnapshotRequest::Rollback { file, to, .. }) => {
                    Some(FrozenOp::BeginRollback(Box::new(NewRollback {
                        is_by_tenant: true,
                        ..NewRollback::plain(file, to)
                    })))
                }
                _ => None,
            },
            _ => None,
        };
        let op = op.map_or_else(|| Op::from_request(&request).unwrap().1, |op| Op::Frozen(Box::new(op)));
        let reply = self.ask(ME, TenantOp::of(&op).map_or(op, |op| Op::Tenant(Box::new(op))));
        while queries::snapshots_need_step(&self.state) {
            self.frozen(FrozenOp::Step);
        }
        if let Reply::Wire(MdsReply::Failed { status, .. }) = reply { Some(status) } else { None }
    }

    pub(super) fn tenant_sets(
        &mut self,
        path: &str,
        name: &str,
        value: Option<&str>,
        recursive: bool,
    ) -> Option<Status> {
        let set = PropertyRequest::Set {
            file: self.at(path),
            name: name.into(),
            value: value.map(Into::into),
            recursive,
        };
        self.tenant(MdsRequest::Properties(Box::new(set)))
    }

    pub(super) fn tenant_clones(&mut self, from: &str, to: &str) -> Option<Status> {
        let (parent, name) = self.parent_of(to);
        self.tenant(MdsRequest::Clone { client: ME, file: self.at(from), parent, name: name.into() })
    }

    fn tenant_moves(&mut self, from: &str, to: &str) -> Option<Status> {
        let ((from_parent, from_name), (to_parent, to_name)) = (self.parent_of(from), self.parent_of(to));
        let (from_name, to_name, no_replace, exchange) = (from_name.into(), to_name.into(), false, false);
        self.tenant(MdsRequest::Rename {
            client: ME,
            from_parent,
            from_name,
            to_parent,
            to_name,
            no_replace,
            exchange,
        })
    }

    pub(super) fn tenant_takes(&mut self, path: &str, name: &str) -> Option<Status> {
        let (file, id, name) = (self.at(path), SnapshotId(id_of(name)), name.into());
        self.tenant(MdsRequest::Snapshot(Box::new(SnapshotRequest::Create {
            file,
            source: file,
            name,
            id,
            created_ms: None,
        })))
    }

    pub(super) fn tenant_rolls(&mut self, path: &str, to: &str) -> Option<Status> {
        let (file, to) = (self.at(path), self.at(to));
        self.tenant(MdsRequest::Snapshot(Box::new(SnapshotRequest::Rollback { client: ME, file, to })))
    }

    /// Replicas, tier, and the limit of IOPS.
    pub(super) fn attributes(&self, path: &str) -> (u8, u8, u64) {
        let (file, policy) = (self.at(path), self.state.namespace().policy(self.at(path)).unwrap());
        (policy.normal, policy.tier, self.state.namespace().property_number(file, IOPS_LIMIT).unwrap_or(0))
    }

    /// In blocks. A restarted server must have the same.
    pub(super) fn used(&self, path: &str) -> u64 {
        let of = |state: &State| state.quotas_over(self.at(path)).next().unwrap().used_bytes;
        assert_eq!(of(&self.state), of(&restored(&self.state)));
        of(&self.state) / BLOCK
    }
}

pub(super) fn with_tenant() -> Bench {
    let mut b = Bench::new();
    b.make_directory("/t");
    b.put_file("/t/disk", 10 * BLOCK);
    b
}

#[test]
fn a_tenant_changes_no_placement_and_no_limit() {
    let mut b = with_tenant();
    b.set_at("/", ENCODING, "4+2");
    for (name, value, refusal) in [
        ("replicas", "1", Some(Status::Denied)),
        ("replicas", "15", Some(Status::Denied)),
        ("tier", "3", Some(Status::Denied)),
        ("failure-domain", "disk", Some(Status::Denied)),
        ("chunk-size", "256M", Some(Status::Denied)),
        ("chunk-size", "1M", None),
    ] {
        let (file, name, value) = (b.at("/t"), name.to_string(), value.to_string());
        let below = MdsRequest::SetPolicyBelow {
            name: name.clone(),
            value: value.clone(),
            directories: vec![file],
            after: String::new(),
        };
        assert_eq!(b.tenant(below), refusal, "{name}");
        assert_eq!(b.tenant(MdsRequest::SetPolicy { file, name, value, recursive: false }), refusal);
    }
    for name in [ENCODING, wire::property::COMPRESSION, QUOTA, IOPS_LIMIT, IOPS_BURST] {
        assert_eq!(b.tenant_sets("/t", name, None, false), Some(Status::Denied), "{name}");
    }
}

#[test]
fn a_tenant_changes_its_own_schedule_and_trash_but_not_the_administrators() {
    let mut b = with_tenant();
    b.make_directory("/t/sub");
    for value in [Some("1h:2"), Some("1d:1"), None, Some("1h:1")] {
        assert_eq!(b.tenant_sets("/t/sub", SNAPSHOT_SCHEDULE, value, false), None);
    }
    b.set_at("/t/sub", SNAPSHOT_SCHEDULE, "1h:24");
    b.state = restored(&b.state);
    assert_eq!(b.tenant_sets("/t/sub", SNAPSHOT_SCHEDULE, Some("1h:1"), false), Some(Status::Denied));
    assert_eq!(b.tenant_sets("/t", SNAPSHOT_SCHEDULE, None, true), Some(Status::Denied));
    let (sub, id) = (b.at("/t/sub"), [1; 16]);
    let scheduled = NewSnapshot {
        owner: sub,
        source: sub,
        name: "auto-1h-1".into(),
        id,
        created_ms: None,
        every_s: 3600,
    };
    assert_eq!(b.frozen(FrozenOp::Begin(scheduled)), DONE);
    let delete = SnapshotRequest::Delete { client: ME, file: sub, id: SnapshotId(id) };
    assert_eq!(b.tenant(MdsRequest::Snapshot(Box::new(delete))), Some(Status::Denied));
    assert_eq!(
        (b.tenant_takes("/t/sub", "auto-1h-2"), b.tenant_takes("/t/sub", "mine")),
        (Some(Status::Denied), None)
    );

    b.make_directory("/t/kept");
    b.set_at("/t", TRASH, "600");
    for (value, refusal) in
        [(Some("0"), Some(Status::Denied)), (Some("900"), None), (Some("600"), None), (None, None)]
    {
        assert_eq!(b.tenant_sets("/t/kept", TRASH, value, false), refusal, "{value:?}");
    }
    b.set_at("/t/kept", QUOTA, "4096");
    let remove = MdsRequest::Unlink { client: ME, parent: b.at("/t"), name: "kept".into(), directory: true };
    b.make_directory("/t/plain");
    assert_eq!([b.tenant(remove), b.tenant_moves("/t/plain", "/t/kept")], [Some(Status::Denied); 2]);
}

#[test]
fn clones_replacements_and_rollbacks_keep_what_the_administrator_has_set() {
    let mut b = with_tenant();
    b.tenant_takes("/t", "s");
    b.set_at("/t/disk", IOPS_LIMIT, "100");
    b.set_policy("/t/disk", "replicas", "3");
    assert_eq!((b.tenant_clones("/t/disk", "/t/a"), b.tenant_clones("/t@s/disk", "/t/b")), (None, None));
    b.put_file("/t/copy", 1);
    assert_eq!(b.tenant_moves("/t/copy", "/t/disk"), None);
    assert_eq!(["/t/a", "/t/b", "/t/disk"].map(|path| b.attributes(path)), [(3, 0, 100); 3]);

    // The snapshot's file has lost its original, and has the placement of its time.
    b.set_policy("/t", "tier", "2");
    b.remove_path("/t/disk");
    assert_eq!((b.tenant_rolls("/t", "/t@s"), b.tenant_clones("/t@s/disk", "/t/c")), (None, None));
    assert_eq!(["/t/disk", "/t/c"].map(|path| b.attributes(path).1), [2; 2]);
}

#[test]
fn a_copy_that_shares_chunks_keeps_the_limit_of_its_file_but_not_of_its_directory() {
    let mut b = with_tenant();
    b.set_at("/t/disk", IOPS_LIMIT, "100");
    b.tenant_takes("/t", "s");
    b.make_directory("/t/slow");
    b.set_at("/t/slow", IOPS_LIMIT, "50");
    b.put_file("/t/slow/disk", 10 * BLOCK);
    for (n, (path, limit)) in
        [("/t/disk", 100), ("/t@s/disk", 100), ("/t/slow/disk", 0)].into_iter().enumerate()
    {
        let (to, lease) = created(b.create(b.at("/t"), &n.to_string(), FileKind::File));
        let change = PosixChange::ShareChunks {
            from: b.at(path),
            to,
            lease,
            size_bytes: 0,
            offset: 0,
            end: 10 * BLOCK,
        };
        assert_eq!(b.tenant(MdsRequest::Posix(Box::new(PosixRequest { client: ME, change }))), None);
        assert_eq!(b.attributes(&format!("/t/{n}")).2, limit, "{path}");
    }
}

#[test]
fn a_tenant_that_restores_and_overwrites_again_and_again_stays_within_twice_its_quota() {
    for by_rollback in [false, true] {
        let mut b = Bench::new();
        ["/t", "/t/vm"].into_iter().for_each(|path| b.make_directory(path));
        b.put_file("/t/vm/disk", 10 * BLOCK);
        b.set_at("/t", QUOTA, &(16 * BLOCK).to_string());
        b.tenant_takes("/t/vm", "s");
        let overwrite = |b: &mut Bench| {
            let (lease, _) = b.open_to_write(b.at("/t/vm/disk"));
            b.forked(1, b.only_fork(), Some(1));
            b.release(ME, b.at("/t/vm/disk"), lease, None);
        };
        let restore = |b: &mut Bench| match by_rollback {
            true => b.tenant_rolls("/t/vm", "/t/vm@s"),
            false => b.tenant_clones("/t/vm@s/disk", "/t/vm/disk"),
        };
        overwrite(&mut b);
        b.tenant_moves("/t/vm/disk", "/t/old");
        assert_eq!((b.used("/t"), restore(&mut b)), (20, Some(Status::QuotaExceeded)));

        // Above the quota it can still return to its snapshot, also if that has more.
        b.remove_path("/t/old");
        b.put_file("/t/vm/new", 7 * BLOCK);
        if !by_rollback {
            b.remove_path("/t/vm/new");
        }
        assert_eq!((restore(&mut b), b.used("/t")), (None, 10));
    }
}

#[test]
fn a_tenant_moves_nothing_out_of_a_limit_or_into_another_placement() {
    let mut b = with_tenant();
    ["/t/slow", "/t/ssd", "/t/cold", "/t/plain"].into_iter().for_each(|path| b.make_directory(path));
    b.set_at("/t/slow", IOPS_LIMIT, "100");
    b.set_policy("/t/ssd", "tier", "3");
    b.set_at("/t/cold", ENCODING, "4+2");
    for directory in ["/t/slow", "/t/ssd", "/t/cold"] {
        let (file, below) = (format!("{directory}/file"), format!("{directory}/sub"));
        b.put_file(&file, 1);
        b.make_directory(&below);
        let link = PosixChange::Link { file: b.at(&file), parent: b.at("/t"), name: "out".into() }.request();
        let refusals = [b.tenant_moves(&file, "/t/out"), b.tenant_moves(&below, "/t/out"), b.tenant(link)];
        assert_eq!(refusals, [Some(Status::CrossDevice); 3], "{directory}");
        assert_eq!(b.tenant_moves(&file, &format!("{below}/file")), None);
    }
    b.tenant_clones("/t/ssd/sub/file", "/t/fast");
    b.tenant_clones("/t/slow/sub/file", "/t/free");
    assert_eq!((b.attributes("/t/fast"), b.attributes("/t/free")), ((1, 0, 0), (1, 0, 100)));
    assert_eq!(
        (b.tenant_moves("/t/disk", "/t/plain/disk"), b.tenant_moves("/t/plain", "/t/slow/in")),
        (None, None)
    );
}

#[test]
fn a_tenants_snapshots_count_what_no_live_file_has_and_the_administrators_nothing() {
    let mut b = with_tenant();
    b.set_at("/t", QUOTA, &(16 * BLOCK).to_string());
    b.take("/t", "admin");
    assert_eq!((b.tenant_takes("/t", "one"), b.tenant_takes("/t", "two"), b.used("/t")), (None, None, 10));
    b.remove_path("/t/disk");
    assert_eq!(b.used("/t"), 10, "once, for both");
    b.drop_snapshot("/t", "one");
    assert_eq!(b.used("/t"), 10);
    let restoring = TreeSize::new(Tree::Contents(b.at("/t@two"))).advance(&b.state, &mut 100);
    assert_eq!((restoring, b.tenant_rolls("/t", "/t@two"), b.used("/t")), (Some(0), None, 10));

    b.open_to_write(b.at("/t/disk"));
    b.forked(1, b.only_fork(), Some(1));
    assert_eq!((b.used("/t"), b.tenant_takes("/t", "three")), (20, Some(Status::QuotaExceeded)));
    b.drop_snapshot("/t", "two");
    assert_eq!(b.used("/t"), 10);
}

#[test]
fn usage_follows_random_changes_with_snapshots_and_the_trash() {
    for seed in 0..20 {
        let (mut b, mut rng) = (with_tenant(), Rng::new(seed));
        b.make_directory("/t/sub");
        b.set_at("/t/sub", TRASH, "60");
        let mut largest = 0;
        for step in 0..200 {
            let mut any = || format!("{}/{}", ["/t", "/t/sub"][rng.below(2) as usize], rng.below(3));
            let (path, other, owner) = (any(), any(), ["/t", "/t/sub"][step % 2]);
            let snapshots: Vec<String> =
                b.state.snapshots().of(b.at(owner)).iter().map(|t| t.name.clone()).collect();
            let snapshot = snapshots.get(rng.below(4) as usize);
            match (rng.below(9), b.state.resolve(&path).is_ok(), snapshot) {
                (0, _, _) => drop(b.put(b.at(owner), QUOTA, (!rng.one_in(3)).then_some("1000000000"), false)),
                (1, _, None) if rng.one_in(3) => drop(b.take(owner, &step.to_string())),
                (1 | 2, _, None) => drop(b.tenant_takes(owner, &step.to_string())),
                (1, _, Some(name)) => b.drop_snapshot(owner, name),
                (2, _, Some(name)) => drop(b.tenant_rolls(owner, &format!("{owner}@{name}"))),
                (3, ..) => drop(b.ask(ME, Op::Trash(Box::new(TrashOp::Expire { until_ms: u64::MAX })))),
                (_, false, _) => b.put_file(&path, BLOCK),
                (4, true, _) => drop(b.tenant_clones(&path, &other)),
                (5, true, _) => drop(b.tenant_moves(&path, &other)),
                (_, true, _) => drop(b.remove_path(&path)),
            }
            if b.state.namespace().properties().own(b.at("/t"), QUOTA).is_some() {
                let state = &b.state;
                let live = state
                    .namespace()
                    .inodes_from(ROOT)
                    .filter(|(file, _)| !state.snapshots().is_frozen(*file));
                let held =
                    state.chunks().ids_after(ChunkId(0)).map(|chunk| state.chunks().files_of(chunk)).filter(
                        |files| {
                            files.iter().all(|file| state.snapshots().is_frozen(*file))
                                && files.iter().any(|file| state.snapshots().is_tenants_snapshot(*file))
                        },
                    );
                let held: u64 =
                    held.map(|files| queries::footprint(state.namespace(), files[0]).bytes()).sum();
                let expected = held
                    + live.map(|(file, _)| queries::footprint(state.namespace(), file).bytes()).sum::<u64>();
                assert_eq!(b.used("/t") * BLOCK, expected, "seed {seed}, step {step}");
                largest = largest.max(held);
            }
        }
        assert!(largest > 0, "seed {seed}");
    }
}

#[test]
fn a_quota_on_a_large_tree_is_counted_in_the_background_also_if_it_comes_and_goes() {
    let mut b = with_tenant();
    b.set_at("/", QUOTA, "4096");
    b.make_directory("/t/sub");
    let (file, parent) = (b.at("/t/disk"), b.at("/t/sub"));
    (0..5000).for_each(|n| drop(b.ask(ME, Op::Clone { file, parent, name: n.to_string() })));
    let used = |b: &Bench, path| b.state.quotas_over(b.at(path)).next().unwrap().used_bytes / BLOCK;
    b.set_at("/t", QUOTA, "4096");
    assert!(used(&b, "/t") < 20_000, "one command has visited all files");
    b.put(b.at("/t"), QUOTA, None, false);
    b.put_file("/t/sub/new", BLOCK);
    b.set_at("/t", QUOTA, "4096");
    assert_eq!(used(&b, "/"), 50_011, "the quota above is right meanwhile");
    b.state.quotas.advance(&mut b.state.namespace, &mut b.state.chunks, &b.state.leases, &b.state.snapshots);
    assert_eq!((b.used("/t"), b.used("/")), (50_011, 50_011));

    let (mut size, mut tries) = (TreeSize::new(Tree::Moved(parent)), 1);
    while size.advance(&b.state, &mut 1000).is_none() {
        tries += 1;
    }
    assert_eq!((size.advance(&b.state, &mut 1), tries), (Some(50_001 * BLOCK), 6));
}

#[test]
fn a_file_with_hard_links_counts_once_in_the_size_of_a_tree() {
    let mut b = Bench::new();
    b.make_directory("/d");
    b.put_file("/d/a", 4096);
    let link = wire::mds_api::PosixChange::Link { file: b.at("/d/a"), parent: b.at("/d"), name: "b".into() };
    b.ask(ME, Op::Posix(Box::new(link)));
    b.take("/d", "s");
    for tree in [Tree::Moved(b.at("/d")), Tree::Contents(b.at("/d@s")), Tree::Files(b.at("/d@s"))] {
        assert_eq!(TreeSize::new(tree).advance(&b.state, &mut 100), Some(4096), "{tree:?}");
    }
}
