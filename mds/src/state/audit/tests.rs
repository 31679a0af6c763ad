use super::changes::Place;
use super::*;
use crate::state::verify::Part;
use wire::NodeId;
use wire::mds_api::AuditQuery;

const MAX_BYTES: u64 = 1 << 20;
/// More records than fit into [`MAX_BYTES`].
const FLOOD: usize = 5000;

fn author(node: u32, root: Option<u64>) -> Author {
    let shown = AuditAuthor { node: Some(NodeId(node)), ..AuditAuthor::default() };
    Author { shown, root: root.map(FileId), is_mount: false }
}

fn push(log: &mut AuditLog, author: &Author, path: &str, lineage: &[u64]) {
    let place = Place { path: path.into(), lineage: lineage.iter().copied().map(FileId).collect() };
    log.push(1, author, Change::at("delete", place), MAX_BYTES);
    assert!(log.bytes <= MAX_BYTES);
}

/// The paths that a search finds, and the pages that it takes.
fn search(log: &AuditLog, reader: &Reader, path: &str, is_backwards: bool) -> (Vec<String>, usize) {
    let mut next = Some(if is_backwards { u64::MAX } else { 0 });
    let mut paths = Vec::new();
    let mut pages = 0;
    while let Some(first) = next {
        let page = log.search(reader, &AuditQuery { path: path.into(), first, is_backwards, limit: 1000 });
        paths.extend(page.entries.into_iter().filter_map(|entry| entry.path));
        next = page.next;
        pages += 1;
    }
    (paths, pages)
}

fn admin() -> Reader {
    Reader { root: None, root_path: "/".into() }
}

#[test]
fn a_flood_displaces_only_itself() {
    let floods: [(Author, fn(usize) -> String); 4] = [
        (author(2, Some(7)), |nth| format!("/t/{nth}/disk")),
        (author(1, None), |nth| format!("/vms/flood/{nth}/disk")),
        (author(1, None), |nth| format!("/flood/{nth}/disk")),
        (author(3, None), |nth| format!("/{nth}/disk")),
    ];
    for (flooder, path) in floods {
        let mut log = AuditLog::default();
        (0..100).for_each(|nth| push(&mut log, &author(1, None), &format!("/vms/quiet/{nth}"), &[]));
        (0..FLOOD).for_each(|nth| push(&mut log, &flooder, &path(nth), &[]));
        // The flood also pays for what others add later.
        (100..200).for_each(|nth| push(&mut log, &author(1, None), &format!("/vms/quiet/{nth}"), &[]));
        assert_eq!(search(&log, &admin(), "/vms/quiet", false).0.len(), 200, "{}", path(0));
        assert_eq!(search(&log, &admin(), &path(0), false).0.len(), 0);
        assert_eq!(search(&log, &admin(), &path(FLOOD - 1), false).0.len(), 1);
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
        let place = Place { path: path(nth), lineage: Vec::new() };
        log.push(1, &author(1, None), Change::at("delete", place), u64::MAX);
    }
    let few = ["/a/0", "/a/5000", "/a/10000", "/a/15000"].map(String::from).to_vec();
    assert_eq!(search(&log, &admin(), "many/../a//", false), (few, 1));
    let many: Vec<String> = (0..20_000).map(path).filter(|path| path.starts_with("/many")).collect();
    assert!(search(&log, &admin(), "/many", false).0 == many);
    assert!(search(&log, &admin(), "/many", true).0.iter().eq(many.iter().rev()));
}

#[test]
fn a_tenant_sees_nothing_of_a_former_directory_with_the_same_name() {
    let mut log = AuditLog::default();
    push(&mut log, &author(1, None), "/t/former", &[1, 7]);
    push(&mut log, &author(1, None), "/t/own", &[1, 8]);
    push(&mut log, &author(1, None), "/other", &[1]);
    let tenant = Reader { root: Some(FileId(8)), root_path: "/t".into() };
    for path in ["/", "/..", "own"] {
        assert_eq!(search(&log, &tenant, path, false).0, ["/own"]);
    }
    assert!(search(&log, &tenant, "../other", false).0.is_empty());
}
