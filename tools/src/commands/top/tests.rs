//! Pictures of `top` on terminals of several sizes.

use super::model::{Model, Pane};
use super::screen;
use crate::conf::Conf;
use crate::sample::cluster;
use crossterm::event::KeyCode;
use ratatui::Terminal;
use ratatui::backend::TestBackend;
use wire::mds_api::{CsStatus, Event, Severity};

fn event(number: u64, severity: Severity, message: &str) -> Event {
    Event { number, time_ms: 1_349_184_606_233, system: "MDS".into(), severity, message: message.into() }
}

fn model(servers: u32) -> Model {
    let mut model = Model::new(Conf::default()).expect("a model");
    let events = vec![
        event(1, Severity::Info, "The cluster is healthy with 3 active CS"),
        event(2, Severity::Warn, "The cluster is degraded"),
    ];
    model.on_poll(crate::sample::polled(Ok(cluster(servers)), events));
    model
}

/// The lines of the screen, without blanks at their ends.
fn picture(model: &Model, width: u16, height: u16) -> Vec<String> {
    let mut terminal = Terminal::new(TestBackend::new(width, height)).expect("a terminal");
    terminal.draw(|frame| screen::draw(frame, model)).expect("draws");
    let buffer = terminal.backend().buffer().clone();
    let line = |y| (0..width).map(|x| buffer[(x, y)].symbol()).collect::<String>().trim_end().to_string();
    (0..height).map(line).collect()
}

fn has(lines: &[String], text: &str) -> bool {
    lines.iter().any(|line| line.contains(text))
}

#[test]
fn all_of_a_small_cluster_stands_on_the_smallest_terminal() {
    let lines = picture(&model(3), 80, 24);
    for text in [
        "Cluster 'pcs1': degraded (QUORUM_AT_RISK, ",
        "Space: [!!] allocatable 600.0GB of 900.0GB, free 2.0TB of 3.0TB",
        "MDS nodes: 2 of 3, epoch uptime: 1h 2m",
        "CS nodes:  3 of 3 (3 avail, 0 inactive, 0 offline)",
        "Chunks: [!!] 100 total, 97.00% healthy, 0.00% degraded, 3.00% urgent, blocked: 1",
        "FS: 300.0GB in 9 files, 99 chunks, 6 replicas, 1 client",
        "IO: read 3.0MB/s (30ops/s), write 6.0MB/s (60ops/s)",
        "Repair: 2 queued, 1 copying",
        "M 1",
        "34%",
        "1.5",
        "99.0MB/s",
        "vmhost",
        "MESSAGE",
        "h help",
    ] {
        assert!(has(&lines, text), "no {text:?} in\n{}", lines.join("\n"));
    }
}

#[test]
fn a_small_terminal_is_filled_with_the_tables_that_fit_and_tab_reaches_the_others() {
    use admin::operations::listing::{Listing, Totals, Volume};
    let mut m = model(30);
    let volumes = vec![Volume { path: "/vms/a.raw".into(), health: "healthy", ..Volume::default() }];
    m.on_volumes(Ok(Listing { volumes, totals: Totals { volumes: 1, in_use: 1, ..Totals::default() } }));
    for height in 16..=30 {
        let lines = picture(&m, 80, height);
        assert!(has(&lines, "CSID") && !lines.iter().any(String::is_empty), "{}", lines.join("\n"));
    }
    let lines = picture(&m, 80, 24);
    assert!(has(&lines, "/vms/a") && has(&lines, "Tab: metadata servers"), "{}", lines.join("\n"));
    for _ in m.panes() {
        m.on_key(KeyCode::Tab);
        assert!(has(&picture(&m, 80, 24), m.focus.title()), "{:?}", m.focus);
    }
    m.on_key(KeyCode::Char('h'));
    assert!(has(&picture(&m, 80, 24), "R read cache"));
}

#[test]
fn a_thousand_servers_can_be_walked_sorted_and_filtered() {
    let mut m = model(1000);
    m.on_key(KeyCode::Char('c'));
    let lines = picture(&m, 80, 24);
    assert!(
        has(&lines, "Chunk servers (general), 1 of 1000") && lines.iter().any(|l| l.contains(" host1 ")),
        "{}",
        lines.join("\n")
    );
    m.on_key(KeyCode::End);
    let lines = picture(&m, 80, 24);
    assert!(has(&lines, "1000 of 1000") && has(&lines, "host1000"), "{}", lines.join("\n"));
    m.on_key(KeyCode::Home);
    (0..4).for_each(|_| m.on_key(KeyCode::Char('s')));
    m.on_key(KeyCode::Char('r'));
    assert_eq!(m.sorted_by(Pane::Cs), Some(("FREE", true)));
    assert!(has(&picture(&m, 80, 24), "FREE▼"));
    assert_eq!(m.table(Pane::Cs).rows[0].id, 1000);
    m.on_key(KeyCode::Char('/'));
    "host77".chars().for_each(|letter| m.on_key(KeyCode::Char(letter)));
    assert!(has(&picture(&m, 80, 24), "filter: host77_"));
    m.on_key(KeyCode::Enter);
    // host77 and host770 to host779.
    assert_eq!(m.table(Pane::Cs).rows.len(), 11);
    m.on_key(KeyCode::Esc);
    assert_eq!(m.table(Pane::Cs).rows.len(), 1000);
}

#[test]
fn keys_change_what_is_shown() {
    let mut m = model(3);
    m.on_key(KeyCode::Char('i'));
    assert!(has(&picture(&m, 120, 40), "Chunk servers (traffic)") && has(&picture(&m, 120, 40), "RD_OPS"));
    m.on_key(KeyCode::Char('e'));
    assert!(has(&picture(&m, 120, 40), "healthy with 3 active CS"));
    m.on_key(KeyCode::Char('v'));
    let lines = picture(&m, 120, 40);
    assert!(!has(&lines, "healthy with 3 active CS") && has(&lines, "WRN  The cluster is degraded"));
    m.on_key(KeyCode::Char('x'));
    assert!(has(&picture(&m, 120, 40), "too few replicas: writes wait"));
    m.on_key(KeyCode::Char('c'));
    m.on_key(KeyCode::Down);
    m.on_key(KeyCode::Enter);
    let lines = picture(&m, 120, 40);
    assert!(
        has(&lines, "shard_addrs") && has(&lines, "host2") && !has(&lines, "host3"),
        "{}",
        lines.join("\n")
    );
    m.on_key(KeyCode::Char('h'));
    assert!(has(&picture(&m, 80, 30), "q  quit"));
    m.on_key(KeyCode::Char('a'));
    assert!(!m.help && !m.over);
    m.on_key(KeyCode::Char('q'));
    assert!(m.over);
}

#[test]
fn silence_of_the_metadata_servers_is_said_and_the_last_picture_stays() {
    let mut m = Model::new(Conf::default()).expect("a model");
    assert!(has(&picture(&m, 80, 24), "Connecting"));
    m.on_poll(crate::sample::polled(Err(admin::sample::error("no metadata server answers")), Vec::new()));
    assert!(has(&picture(&m, 80, 24), "no metadata server answers"));
    let mut m = model(3);
    m.on_poll(crate::sample::polled(Err(admin::sample::error("no metadata server\nanswers")), Vec::new()));
    let lines = picture(&m, 80, 24);
    assert!(has(&lines, "NOT CURRENT: no metadata server answers") && has(&lines, "Cluster 'pcs1'"));
    m.on_poll(crate::sample::polled(Ok(cluster(3)), Vec::new()));
    assert!(!has(&picture(&m, 80, 24), "NOT CURRENT"));
}

#[test]
fn servers_in_trouble_have_a_colour() {
    let mut stat = cluster(3);
    stat.cs[1].status = CsStatus::Offline;
    let mut m = model(3);
    m.on_poll(crate::sample::polled(Ok(stat), Vec::new()));
    m.on_key(KeyCode::Char('c'));
    let mut terminal = Terminal::new(TestBackend::new(80, 24)).expect("a terminal");
    terminal.draw(|frame| screen::draw(frame, &m)).expect("draws");
    let buffer = terminal.backend().buffer();
    let y = (0..24).find(|y| (0..80).map(|x| buffer[(x, *y)].symbol()).collect::<String>().contains("host2"));
    assert_eq!(buffer[(0, y.expect("it is shown"))].fg, ratatui::style::Color::Red);
}

#[test]
fn a_screen_too_small_for_anything_is_no_reason_to_fall_over() {
    for (width, height) in [(1, 1), (10, 3), (20, 5), (79, 10), (300, 2)] {
        picture(&model(3), width, height);
    }
}

#[test]
fn a_wrong_column_in_the_settings_is_named() {
    let conf = Conf { cs_sort: Some("size".into()), ..Conf::default() };
    let error = Model::new(conf).err().expect("refused");
    assert!(error.contains("no column 'size'"), "{error}");
    for column in ["tier", "location", "scrub", "damaged"] {
        assert!(Model::new(Conf { cs_sort: Some(column.into()), ..Conf::default() }).is_ok(), "{column}");
    }
}

#[test]
fn no_number_is_cut_at_any_width() {
    let mut stat = cluster(1);
    stat.cs[0].host = "hv.dc.example.com".into();
    (stat.cs[0].io_latency.mean_us, stat.cs[0].io_latency.max_us) = (23_500, 319_400);
    stat.cs[0].replicas = 1_234_567_890;
    let mut m = model(1);
    m.on_poll(crate::sample::polled(Ok(stat), Vec::new()));
    for keys in ["m", "t", "x", "c", "i", "i", "i"] {
        keys.chars().for_each(|key| m.on_key(KeyCode::Char(key)));
        let words = |width| {
            let lines = picture(&m, width, 56).join(" ");
            lines.split_whitespace().map(String::from).collect::<std::collections::BTreeSet<_>>()
        };
        let whole = words(250);
        for width in (24..=100).step_by(2) {
            let is_cut = |word: &&String| word.contains(|c: char| c.is_ascii_digit()) && !word.ends_with('…');
            let cut: Vec<String> = words(width).difference(&whole).filter(is_cut).cloned().collect();
            assert!(cut.is_empty(), "{cut:?} in\n{}", picture(&m, width, 56).join("\n"));
        }
    }
    m.on_key(KeyCode::Char('i'));
    assert!(has(&picture(&m, 80, 24), " 23.5/319.4 "), "{}", picture(&m, 80, 24).join("\n"));
}

#[test]
fn names_are_shown_as_text() {
    let mut stat = cluster(1);
    stat.clients[0].mount_point = "/m\x1b[2J\nx".into();
    let mut m = model(1);
    m.on_poll(crate::sample::polled(Ok(stat), Vec::new()));
    for key in [KeyCode::Char('t'), KeyCode::Enter] {
        m.on_key(key);
        assert!(has(&picture(&m, 120, 40), r"/m\u001b[2J\nx"), "{}", picture(&m, 120, 40).join("\n"));
    }
}

#[test]
fn the_help_and_the_guide_give_each_flag_the_same_meaning() {
    let mut model = model(3);
    model.on_key(KeyCode::Char('h'));
    let help = picture(&model, 100, 40).join(" ");
    let guide =
        include_str!("../../../../docs/admin-guide/monitoring.md").replace('`', "").replace('\n', " ");
    for flag in [
        "J journal on an SSD",
        "D direct I/O without an SSD journal",
        "C checksums",
        "c journal clean",
        "R read cache",
    ] {
        assert!(help.contains(flag) && guide.contains(flag), "{flag}: {help}");
    }
}

#[test]
fn the_busiest_files_are_shown_while_there_are_some() {
    use wire::usage::{BusyFile, FileCounts, Limits, Rate};
    let mut m = model(3);
    assert!(!has(&picture(&m, 100, 40), "Busiest files"));
    let file = BusyFile {
        file: wire::FileId(7),
        path: "/vms/web.img".into(),
        client: wire::ClientId(1),
        host: "vmhost".into(),
        per_s: FileCounts { writes: 4321, write_bytes: 17 << 20, ..FileCounts::default() },
        limits: Limits { operations: Rate { per_s: 5000, burst: 0 }, ..Limits::default() },
    };
    m.on_poll(admin::poll::PolledState {
        files: vec![file],
        ..crate::sample::polled(Ok(cluster(3)), Vec::new())
    });
    for key in ['a', 'f'] {
        m.on_key(KeyCode::Char(key));
        let lines = picture(&m, 100, 40);
        let is_row = |line: &String| {
            ["/vms/web.img", "17.0MB/s", "4321", "5000"].iter().all(|part| line.contains(part))
        };
        assert!(lines.iter().any(is_row), "{}", lines.join("\n"));
    }
}

#[test]
fn the_header_tells_of_coded_chunks_while_there_are_some() {
    let mut m = model(3);
    assert!(!has(&picture(&m, 120, 40), "Erasure coding"));
    let coding =
        Some(wire::coding::CodingStat { coded: 2, thawing: 1, saved_bytes: -2048, ..Default::default() });
    m.on_poll(admin::poll::PolledState { coding, ..crate::sample::polled(Ok(cluster(3)), Vec::new()) });
    let lines = picture(&m, 120, 40);
    assert!(
        has(&lines, "Erasure coding: 2 chunks coded, 1 thawing;") && has(&lines, "2.0KB more than replicas")
    );
}

#[test]
fn thousands_of_volumes_are_shown_with_the_busiest_first() {
    use admin::operations::listing::{Listing, Totals, Volume};
    let volume = |n: u64| Volume {
        path: format!("/vms/{n}\x1b.raw"),
        health: "healthy",
        iops: (n % 2 == 1).then_some(n),
        read_latency_us: Some(4711),
        ..Volume::default()
    };
    let totals = Totals { volumes: 2000, in_use: 1000, overcommit: Some(2.5), ..Totals::default() };
    let mut m = model(3);
    assert!(!has(&picture(&m, 120, 50), "Volumes"));
    m.on_volumes(Ok(Listing { volumes: (0..2000).map(volume).collect(), totals }));
    let lines = picture(&m, 120, 50);
    for text in
        ["Volumes, 1 of 2000 (2000 volumes", "overcommit 2.50", r"/vms/1999\u001b.raw", "host3", "MESSAGE"]
    {
        assert!(has(&lines, text), "no {text:?} in\n{}", lines.join("\n"));
    }
    m.on_key(KeyCode::Char('d'));
    m.on_volumes(Err("no master".into()));
    assert!(has(&picture(&m, 80, 24), "NOT CURRENT: no master"));
    m.on_key(KeyCode::Enter);
    assert!(has(&picture(&m, 120, 50), "4711"));
}
