use super::change::Place;
use super::*;
use crate::state::verify::Part;
use wire::NodeId;
use wire::mds_api::AuditQuery;

const MAX_BYTES: u64 = 2 << 20;
/// More records than fit into [`MAX_BYTES`].
const FLOOD: usize = 5000;

fn author(node: u32, root: Option<u64>) -> Author {
    let shown = AuditAuthor { node: Some(NodeId(node)), ..AuditAuthor::default() };
    Author { shown, root: root.map(FileId), is_mount: false }
}

fn push(log: &mut AuditLog, author: &Author, path: &str, lineage: &[u64]) {
    let place =
        Place { path: path.into(), lineage: lineage.iter().copied().map(FileId).collect(), is_staged: false };
    log.push(1, author, Change::at("delete", place), MAX_BYTES);
    assert!(log.bytes <= MAX_BYTES);
}

/// The paths that a search finds, and the pages that it takes.
fn search(log: &AuditLog, root: Option<u64>, path: &str, is_backwards: bool) -> (Vec<String>, usize) {
    let mut next = Some(if is_backwards { u64::MAX } else { 0 });
    let mut paths = Vec::new();
    let mut pages = 0;
    while let Some(first) = next {
        let page = search::page(
            log,
            root.map(FileId),
            &AuditQuery { path: path.into(), first, is_backwards, limit: 1000 },
            |_, _| None,
        );
        paths.extend(page.entries.into_iter().filter_map(|entry| entry.path));
        next = page.next;
        pages += 1;
    }
    (paths, pages)
}

#[test]
fn a_flood_displaces_only_itself() {
    let floods: [(Author, fn(usize) -> String); 5] = [
        (author(1, None), |nth| format!("/vms/quiet/flood/{nth}/disk")),
        (author(2, Some(7)), |nth| format!("/t/{nth}/disk")),
        (author(1, None), |nth| format!("/vms/flood/{nth}/disk")),
        (author(1, None), |nth| format!("/flood/{nth}/disk")),
        (author(3, None), |nth| format!("/{nth}/disk")),
    ];
    for (flooder, path) in floods {
        let mut log = AuditLog::default();
        (0..100).for_each(|nth| push(&mut log, &author(1, None), &format!("/vms/quiet/guest/{nth}"), &[]));
        (0..FLOOD).for_each(|nth| push(&mut log, &flooder, &path(nth), &[]));
        // The flood also pays for what others add later.
        (100..200).for_each(|nth| push(&mut log, &author(1, None), &format!("/vms/quiet/guest/{nth}"), &[]));
        assert_eq!(search(&log, None, "/vms/quiet/guest", false).0.len(), 200, "{}", path(0));
        assert_eq!(search(&log, None, &path(0), false).0.len(), 0);
        assert_eq!(search(&log, None, &path(FLOOD - 1), false).0.len(), 1);
        assert!(Report::of(Part::Cluster, |report| log.verify(report)).is_empty());
    }
}

#[test]
fn without_a_flood_the_oldest_records_go() {
    let mut log = AuditLog::default();
    (0..FLOOD as u32).for_each(|nth| push(&mut log, &author(nth, None), "/disk", &[]));
    let first = FLOOD as u64 + 1 - log.records.len() as u64;
    assert!(first > 1 && log.records.keys().copied().eq(first..=FLOOD as u64));
}

#[test]
fn a_search_costs_what_it_finds_and_misses_nothing() {
    let mut log = AuditLog::default();
    let path = |nth| match nth % 5000 {
        0 => format!("/a/{nth}"),
        1 => "/a.raw".into(),
        2 => "/a0".into(),
        _ => format!("/many/{nth}"),
    };
    for nth in 0..20_000 {
        let place = Place { path: path(nth), ..Place::default() };
        log.push(1, &author(1, None), Change::at("delete", place), u64::MAX);
    }
    let few = ["/a/0", "/a/5000", "/a/10000", "/a/15000"].map(String::from).to_vec();
    assert_eq!(search(&log, None, "many/../a//", false), (few, 1));
    let many: Vec<String> = (0..20_000).map(path).filter(|path| path.starts_with("/many")).collect();
    assert!(search(&log, None, "/many", false).0 == many);
    assert!(search(&log, None, "/many", true).0.iter().eq(many.iter().rev()));
}

#[test]
fn a_tenant_sees_nothing_of_a_former_directory_with_the_same_name() {
    let mut log = AuditLog::default();
    push(&mut log, &author(1, None), "/t/former", &[1, 7]);
    push(&mut log, &author(1, None), "/t/own", &[1, 8]);
    push(&mut log, &author(1, None), "/other", &[1]);
    for path in ["/", "/..", "own"] {
        assert_eq!(search(&log, Some(8), path, false).0, ["/own"]);
    }
    assert!(search(&log, Some(8), "../other", false).0.is_empty());
}

#[test]
fn other_changes_displace_no_deletion() {
    let floods: [(&str, fn(u32) -> Author); 4] = [
        (CREATE_SNAPSHOT, |_| author(1, None)),
        (CREATE_SNAPSHOT, |nth| author(nth % 50, None)),
        ("set-attr", |_| author(1, None)),
        ("set-attr", |_| author(1, Some(7))),
    ];
    for (action, author) in floods {
        let mut log = AuditLog::default();
        push(&mut log, &author(1), "/vms/deleted", &[]);
        for nth in 0..FLOOD as u32 {
            let place = Place { path: "/vms/disk".into(), ..Place::default() };
            log.push(1, &author(nth), Change::at(action, place), MAX_BYTES);
        }
        assert!(log.records.len() < FLOOD);
        assert_eq!(search(&log, None, "/vms/deleted", false).0.len(), 1, "{action}");
    }
}

#[test]
fn snapshots_of_a_directory_cost_a_search_below_it_nothing() {
    let mut log = AuditLog::default();
    push(&mut log, &author(1, None), "/vms/disk", &[]);
    for _ in 0..FLOOD {
        let place = Place { path: "/vms".into(), ..Place::default() };
        log.push(1, &author(1, None), Change::at(CREATE_SNAPSHOT, place), u64::MAX);
    }
    assert_eq!(search(&log, None, "/vms/disk", true), (vec!["/vms/disk".into()], 1));
}

#[test]
fn a_tenant_keeps_its_entries_under_any_number_of_names() {
    for names in [2, 100] {
        let mut log = AuditLog::default();
        for nth in 0..names {
            push(&mut log, &author(1, None), &format!("/name{nth}/disk"), &[1, 8]);
            push(&mut log, &author(1, None), &format!("/deep/er{nth}/disk"), &[1, 5, 8]);
            push(&mut log, &author(1, None), &format!("/name{nth}/disk"), &[1, 9]);
        }
        for path in ["/", "/disk"] {
            assert_eq!(search(&log, Some(8), path, false).0, vec!["/disk"; 2 * names]);
        }
        assert!(Report::of(Part::Cluster, |report| log.verify(report)).is_empty());
    }
}
