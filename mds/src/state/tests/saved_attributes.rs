//! The attributes of files that only snapshots still have, and of those that a rollback brings back.

use super::frozen::{DONE, ME};
use super::tenants::with_tenant;
use super::*;
use wire::mds_api::PosixChange;
use wire::property::{IOPS_LIMIT, QUOTA, TRASH};
use wire::schedule::SNAPSHOT_SCHEDULE;

fn own<'a>(b: &'a Bench, path: &str, name: &str) -> Option<&'a str> {
    b.state.namespace().properties().own(b.at(path), name)
}

fn unset(b: &mut Bench, path: &str, name: &str, recursive: bool) {
    let set = SetProperty { file: b.at(path), name: name.into(), value: None, recursive };
    assert_eq!(b.ask(ME, Op::SetProperty(Box::new(set))), DONE);
}

fn chattr(b: &mut Bench, path: &str, is_immutable: bool) {
    b.ask(ME, Op::Posix(Box::new(PosixChange::SetImmutable { file: b.at(path), is_immutable })));
}

fn restart_and_roll(b: &mut Bench, to: &str) {
    b.state = restored(&b.state);
    assert_eq!(b.begin_rollback("/t", to), DONE);
}

#[test]
fn what_was_removed_renamed_or_replaced_returns_with_its_attributes() {
    let attributes = [
        ("/t/m", QUOTA, "1000000"),
        ("/t/m", SNAPSHOT_SCHEDULE, "1d:7"),
        ("/t/m/n", QUOTA, "500000"),
        ("/t/m/n/f", IOPS_LIMIT, "100"),
    ];
    let build = |b: &mut Bench| {
        b.make_directory("/t/m");
        b.make_directory("/t/m/n");
        b.put_file("/t/m/n/f", 8192);
    };
    for fate in ["removed", "trashed", "replaced", "/t/a", "/t/z/m", "/outside"] {
        let mut b = with_tenant();
        build(&mut b);
        b.make_directory("/t/z");
        let trash = ("/t/m", TRASH, if fate == "trashed" { "60" } else { "0" });
        for (path, name, value) in attributes.into_iter().chain([trash]) {
            b.set_at(path, name, value);
        }
        chattr(&mut b, "/t/m/n/f", true);
        b.take("/t", "s");
        for round in 0..2 {
            chattr(&mut b, "/t/m/n/f", false);
            unset(&mut b, "/t/m", SNAPSHOT_SCHEDULE, false);
            if fate.starts_with('/') {
                b.move_path("/t/m", &format!("{fate}{round}"));
            } else {
                for path in ["/t/m/n/f", "/t/m/n", "/t/m"] {
                    b.remove_path(path);
                }
            }
            if fate == "replaced" {
                build(&mut b);
            }
            for (path, name, _) in attributes {
                assert_eq!(own(&b, &path.replace("/t", "/t@s"), name), None, "it is active in the snapshot");
            }
            restart_and_roll(&mut b, "/t@s");
            for (path, name, value) in attributes.into_iter().chain([trash]) {
                assert_eq!(own(&b, path, name), Some(value), "{fate}, round {round}: {name} of {path}");
            }
            assert!(b.state.namespace().is_immutable(b.at("/t/m/n/f")), "{fate}");
            assert_eq!([b.used("/t/m"), b.used("/t/m/n")], [2, 2], "{fate}");
        }
        b.make_directory("/clone");
        assert_eq!(b.begin_rollback("/clone", "/t@s"), DONE);
        assert_eq!(own(&b, "/clone/m", SNAPSHOT_SCHEDULE), None);
        assert!(!b.state.namespace().is_immutable(b.at("/clone/m/n/f")));
        b.drop_snapshot("/t", "s");
    }
}

#[test]
fn no_rollback_undoes_what_was_set_or_unset_since() {
    let mut b = with_tenant();
    b.take("/t", "one");
    b.take("/t", "two");
    for (limit, to) in [("300", "/t@one"), ("200", "/t@two"), ("400", "/t@one")] {
        b.set_at("/t/disk", IOPS_LIMIT, limit);
        b.remove_path("/t/disk");
        restart_and_roll(&mut b, to);
        assert_eq!(own(&b, "/t/disk", IOPS_LIMIT), Some(limit));
    }
    unset(&mut b, "/t/disk", IOPS_LIMIT, false);
    restart_and_roll(&mut b, "/t@two");
    assert_eq!(own(&b, "/t/disk", IOPS_LIMIT), None);

    b.set_at("/t/disk", IOPS_LIMIT, "500");
    b.remove_path("/t/disk");
    unset(&mut b, "/t", IOPS_LIMIT, true);
    restart_and_roll(&mut b, "/t@one");
    assert_eq!(own(&b, "/t/disk", IOPS_LIMIT), None);
}

#[test]
fn the_trash_keeps_attributes_beside_a_rollback() {
    let mut b = with_tenant();
    b.set_at("/t", TRASH, "60");
    b.set_at("/t/disk", IOPS_LIMIT, "100");
    b.take("/t", "s");
    let restore = TrashOp::Restore(vec![(b.at("/t/disk"), b.at("/t"), "old".into())]);
    b.remove_path("/t/disk");
    restart_and_roll(&mut b, "/t@s");
    assert_eq!(b.ask(ME, Op::Trash(Box::new(restore))), DONE);
    assert_eq!(["/t/disk", "/t/old"].map(|path| own(&b, path, IOPS_LIMIT)), [Some("100"); 2]);
    // The original is its own counterpart again.
    b.move_path("/t/old", "/t/disk");
    restart_and_roll(&mut b, "/t@s");
    assert_eq!(b.state.snapshots().counterpart_of(b.at("/t@s/disk")), Some(b.at("/t/disk")));
}

#[test]
fn a_tenant_sheds_no_limit_and_doubles_no_raised_one() {
    let mut b = with_tenant();
    b.set_at("/t", IOPS_LIMIT, "500");
    b.tenant_takes("/t", "s");
    for limit in [100, 50, 900] {
        b.set_at("/t/disk", IOPS_LIMIT, &limit.to_string());
        b.remove_path("/t/disk");
        assert_eq!(b.tenant_clones("/t@s/disk", "/t/clone"), None);
        assert_eq!(b.attributes("/t/clone").2, limit.min(500));
        assert_eq!(b.tenant_rolls("/t", "/t@s"), None);
        assert_eq!(b.attributes("/t/disk").2, limit);
    }
    b.move_path("/t/disk", "/kept");
    assert_eq!(b.tenant_rolls("/t", "/t@s"), None);
    assert_eq!(b.attributes("/t/disk").2, 500);
}

#[test]
fn a_tenant_rolls_no_quota_away_and_its_own_attributes_stay_its_own() {
    let mut b = with_tenant();
    b.tenant_takes("/t", "without");
    b.make_directory("/t/d");
    b.tenant_sets("/t/d", TRASH, Some("0"), false);
    b.tenant_takes("/t", "with");
    b.set_at("/t/d", QUOTA, "8192");
    assert_eq!(b.tenant_rolls("/t", "/t@without"), Some(Status::Denied));
    b.move_path("/t/d", "/t/e");
    assert_eq!(b.tenant_rolls("/t", "/t@with"), None);
    assert_eq!([QUOTA, TRASH].map(|name| own(&b, "/t/d", name)), [Some("8192"), Some("0")]);
    assert_eq!(b.tenant_sets("/t/d", TRASH, None, false), None);
    restart_and_roll(&mut b, "/t@without");
}

/// As `set-attr -R` does it.
fn set_below(b: &mut Bench, name: &str, value: &str) {
    let mut left = (vec![ROOT], String::new());
    while !left.0.is_empty() {
        let (directories, after) = left;
        let mut request =
            MdsRequest::SetPolicyBelow { name: name.into(), value: value.into(), directories, after };
        queries::check_frozen(&b.state, &mut request).unwrap();
        let reply = b.ask(ME, Op::from_request(&request).unwrap().1);
        let Reply::Wire(MdsReply::SetBelow { directories, after, .. }) = reply else { panic!("{reply:?}") };
        left = (directories, after);
    }
}

#[test]
fn the_data_of_snapshots_leaves_a_tier_with_its_directory_and_does_not_return() {
    for trash in ["0", "60"] {
        let mut b = with_tenant();
        b.set_at("/t", TRASH, trash);
        for n in 0..600 {
            b.create(b.at("/t"), &n.to_string(), FileKind::Symlink);
        }
        b.take("/t", "one");
        b.take("/t", "two");
        let tiers = |b: &Bench| {
            ["/t@one/disk", "/t@two/disk"].map(|path| {
                queries::placement_policy(b.state.namespace(), b.state.snapshots(), b.at(path)).tier
            })
        };
        b.set_policy("/t/disk", "tier", "1");
        b.remove_path("/t/disk");
        assert_eq!(tiers(&b), [1, 1]);
        set_below(&mut b, "tier", "2");
        set_below(&mut b, "chunk-size", "4M");
        assert_eq!(tiers(&b), [2, 2]);
        assert_ne!(b.state.attr(b.at("/t@one")).unwrap().chunk_bytes, 4 << 20);
        restart_and_roll(&mut b, "/t@one");
        assert_eq!(b.attributes("/t/disk").1, 2);
    }
}
