//! `pcs-bench` as a person or a script runs it.

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::Value;
use std::path::PathBuf;
use std::process::{Command, Output, Stdio};
use std::time::{Duration, Instant};

/// On a disk: the system's temporary directory may lie in memory.
fn directory(name: &str) -> PathBuf {
    let dir = PathBuf::from(env!("CARGO_TARGET_TMPDIR")).join(format!("{name}-{}", std::process::id()));
    let _ = std::fs::remove_dir_all(&dir);
    std::fs::create_dir_all(&dir).unwrap();
    dir
}

fn pcs_bench(args: &[&str]) -> Output {
    Command::new(crate::common::programs().join("pcs-bench")).args(args).output().unwrap()
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

#[test]
fn a_disk_is_measured_and_nothing_stays_behind() {
    let dir = directory("disk");
    let (work, page) = (dir.join("work"), dir.join("page.html"));
    std::fs::create_dir(&work).unwrap();
    let (work_text, page_text) = (work.to_str().unwrap(), page.to_str().unwrap());
    let run =
        pcs_bench(&["disk", work_text, "--size", "32M", "--seconds", "0.05", "--json", "--html", page_text]);
    assert!(run.status.success(), "{}", text(&run.stderr));
    let report: Value = serde_json::from_slice(&run.stdout).unwrap();
    assert_eq!(report["command"], "disk");
    assert!(report["machine"]["cores"].as_u64().unwrap() > 0);
    let measurements = report["measurements"].as_array().unwrap();
    // 2 patterns x 2 sizes x (read, write, flushed write) x 3 depths, and the journal at 3 depths.
    assert_eq!(measurements.len(), 39);
    for m in measurements {
        assert!(m["ops"].as_u64().unwrap() > 0, "{m}");
        let us = |name: &str| m["latency_us"][name].as_f64().unwrap();
        assert!(us("p50") <= us("p99") && us("p99") <= us("p999") && us("p999") <= us("max"), "{m}");
        let rate = m["ops_per_s"].as_f64().unwrap() * m["block_bytes"].as_f64().unwrap();
        assert!((m["bytes_per_s"].as_f64().unwrap() / rate - 1.0).abs() < 1e-6, "{m}");
        assert_eq!(m["rate"].as_array().unwrap().len(), 40);
    }
    // At depth 1 one operation is always under way: rate times latency is all the time there is. A single run is so
    // short that a wait for a core can take most of it.
    let busy = |m: &Value| m["ops_per_s"].as_f64().unwrap() * m["latency_us"]["mean"].as_f64().unwrap() / 1e6;
    let mut shares: Vec<f64> = measurements.iter().filter(|m| m["depth"] == 1).map(busy).collect();
    shares.sort_by(f64::total_cmp);
    assert!(
        (0.5..1.5).contains(&shares[shares.len() / 2]),
        "the clock ran while nothing was under way: {shares:?}"
    );
    let is =
        |m: &&Value, operation: &str, flushed: bool| m["operation"] == operation && m["flushed"] == flushed;
    assert_eq!(measurements.iter().filter(|m| is(m, "read", false)).count(), 12);
    assert_eq!(measurements.iter().filter(|m| is(m, "write", true)).count(), 12);
    assert_eq!(measurements.iter().filter(|m| is(m, "journal", true)).count(), 3);
    let findings = report["findings"].as_array().unwrap();
    assert!(findings.iter().any(|f| f["text"].as_str().unwrap().contains("A journal here")), "{findings:?}");
    assert!(std::fs::read_to_string(&page).unwrap().contains("<svg"));
    assert_eq!(std::fs::read_dir(&work).unwrap().count(), 0, "files were left");
    std::fs::remove_dir_all(&dir).unwrap();
}

#[test]
fn nothing_stays_behind_when_it_is_ended() {
    let dir = directory("ended");
    let files = || std::fs::read_dir(&dir).unwrap().count();
    let start = |seconds: &str| {
        let mut bench = Command::new(crate::common::programs().join("pcs-bench"));
        bench.args(["disk", dir.to_str().unwrap(), "--size", "16M", "--seconds", seconds]);
        bench.stdout(Stdio::piped()).spawn().unwrap()
    };
    let mut bench = start("60");
    let timeout = Instant::now() + Duration::from_secs(30);
    while files() == 0 {
        assert!(Instant::now() < timeout, "it makes no files");
        std::thread::sleep(Duration::from_millis(10));
    }
    kill(Pid::from_raw(bench.id() as i32), Signal::SIGTERM).unwrap();
    assert!(!bench.wait().unwrap().success() && files() == 0);
    // The reader of its output has gone.
    let mut bench = start("0.05");
    drop(bench.stdout.take());
    assert!(!bench.wait().unwrap().success() && files() == 0);
    std::fs::remove_dir_all(&dir).unwrap();
}

#[test]
fn tables_for_people_have_graphs_and_findings() {
    let dir = directory("tables");
    let place = dir.to_str().unwrap();
    let run =
        pcs_bench(&["disk", place, "--size", "16M", "--seconds", "0.05", "--depths", "1", "--blocks", "4K"]);
    let shown = text(&run.stdout);
    assert!(run.status.success(), "{}", text(&run.stderr));
    assert!(shown.contains("random write, 4 KiB, flushed\ndepth") && shown.contains('█'), "{shown}");
    assert!(shown.contains("A journal here acknowledges"), "{shown}");
    std::fs::remove_dir_all(&dir).unwrap();
}

#[test]
fn journals_on_two_disks_are_compared() {
    let dir = directory("journal");
    let ssd = dir.join("ssd");
    std::fs::create_dir(&ssd).unwrap();
    let (work, ssd) = (dir.to_str().unwrap(), ssd.to_str().unwrap());
    let run = pcs_bench(&[
        "journal",
        work,
        "--journal",
        ssd,
        "--size",
        "16M",
        "--seconds",
        "0.05",
        "--depths",
        "1,64",
        "--json",
    ]);
    assert!(run.status.success(), "{}", text(&run.stderr));
    let report: Value = serde_json::from_slice(&run.stdout).unwrap();
    let measurements = report["measurements"].as_array().unwrap();
    assert_eq!(measurements.len(), 6);
    for m in measurements {
        let counts = m["latency_counts"].as_array().unwrap().iter().map(|n| n.as_u64().unwrap());
        assert_eq!(counts.sum::<u64>(), m["ops"].as_u64().unwrap(), "{m}");
        assert!(m["ops"].as_u64().unwrap() > 0 && m["flushed"] == true, "{m}");
    }
    let findings: Vec<&str> =
        report["findings"].as_array().unwrap().iter().map(|f| f["text"].as_str().unwrap()).collect();
    assert!(findings.iter().any(|f| f.contains("With the journal in the other directory")), "{findings:?}");
    assert_eq!(std::fs::read_dir(&dir).unwrap().count(), 1, "files were left");
    std::fs::remove_dir_all(&dir).unwrap();
}

#[test]
fn a_page_that_cannot_be_written_is_refused_before_anything_is_measured() {
    let dir = directory("page");
    let place = dir.to_str().unwrap();
    let run = pcs_bench(&["disk", place, "--seconds", "3600", "--html", "/nowhere/page.html"]);
    assert!(!run.status.success() && text(&run.stderr).contains("--html /nowhere/page.html"));
    std::fs::remove_dir_all(&dir).unwrap();
}

#[test]
fn existing_files_and_unconfirmed_devices_are_never_written() {
    let dir = directory("refusals");
    let file = dir.join("precious");
    std::fs::write(&file, "precious").unwrap();
    let refused = pcs_bench(&["disk", file.to_str().unwrap(), "--seconds", "0.05"]);
    assert!(!refused.status.success() && text(&refused.stderr).contains("neither a directory"));
    let place = dir.to_str().unwrap();
    let refused = pcs_bench(&["disk", place, "--destroy-data-on", "/dev/null", "--seconds", "0.05"]);
    assert!(!refused.status.success() && text(&refused.stderr).contains("for block devices"));
    let refused = pcs_bench(&["disk", place, "--size", "900T", "--seconds", "0.05"]);
    assert!(!refused.status.success() && text(&refused.stderr).contains("smaller --size"));
    let refused = pcs_bench(&["journal", place, "--journal", place]);
    assert!(!refused.status.success() && text(&refused.stderr).contains("on another disk"));
    assert_eq!(std::fs::read_to_string(&file).unwrap(), "precious");
    assert_eq!(std::fs::read_dir(&dir).unwrap().count(), 1);
    std::fs::remove_dir_all(&dir).unwrap();
}

#[test]
fn an_unknown_cluster_is_explained() {
    let dir = directory("cluster");
    let run = pcs_bench(&["cluster", "-c", "nowhere", "--etc", dir.to_str().unwrap()]);
    assert!(!run.status.success() && text(&run.stderr).contains("bs.list"), "{}", text(&run.stderr));
    std::fs::remove_dir_all(&dir).unwrap();
}

#[test]
fn a_fleet_runs_on_the_mount_and_on_the_daemon_and_leaves_nothing() {
    let c = crate::transfer::small("bench-fleet");
    let _daemon = crate::volumed::Daemon::start(&c, "d");
    let (mnt, root, page) = (c.dir.path("mnt"), c.dir.path(""), c.dir.path("page.html"));
    let common = ["fleet", &mnt, "--local", &root, "--guests", "3", "--size", "8M", "--data", "1M"];
    let on_daemon = format!("--daemon={}", c.dir.path("d"));
    let is_clean = || {
        std::fs::read_dir(&mnt)
            .unwrap()
            .all(|entry| !entry.unwrap().path().to_string_lossy().ends_with(".tmp"))
    };
    for way in [&*on_daemon, "--no-template"] {
        let more = [
            way,
            "--noisy",
            "--seconds",
            "1.5",
            "--rate",
            "200",
            "--snapshots",
            "0.2",
            "--json",
            "--html",
            &page,
        ];
        let run = pcs_bench(&[&common[..], &more].concat());
        assert!(run.status.success(), "{}", text(&run.stderr));
        let report: Value = serde_json::from_slice(&run.stdout).unwrap();
        let [fill, alone, beside] = &report["fleet"].as_array().unwrap()[..] else { panic!("{report}") };
        assert_eq!(fill["guests"][0]["ops"], 16);
        assert!(
            alone["snapshots"].as_u64() > Some(0) && alone["cpu_us_per_op"]["cs"].as_f64() > Some(0.0),
            "{alone}"
        );
        assert!(
            alone["guests"].as_array().unwrap().iter().all(|guest| guest["ops"].as_u64() < Some(390)),
            "{alone}"
        );
        assert_eq!((&beside["guests"][3]["is_noisy"], &alone["guests"][3]), (&true.into(), &Value::Null));
        let page = std::fs::read_to_string(&page).unwrap();
        assert!(page.matches("<polyline").count() == 7 && !page.contains("NaN") && is_clean());
    }

    let then =
        ["--then", "--after-snapshot 256K", "--then", "--mix write --seconds 0.01 --at-least 1M --title lap"];
    let run = pcs_bench(
        &[&common[..], &["--aged", "--used", "512K", "--seconds", "0.1", "--json"], &then].concat(),
    );
    assert!(run.status.success(), "{}", text(&run.stderr));
    let report: Value = serde_json::from_slice(&run.stdout).unwrap();
    let [_template, clones, _mix, forks, lap] = &report["fleet"].as_array().unwrap()[..] else {
        panic!("{report}")
    };
    assert_eq!([0, 1, 2].map(|guest| clones["guests"][guest]["ops"].as_u64()), [Some(8); 3]);
    assert_eq!((&forks["snapshots"], &forks["guests"][2]["ops"]), (&1.into(), &4.into()));
    assert!(lap["title"] == "lap" && lap["snapshots"] == 0, "{lap}");

    let mut long = Command::new(crate::common::programs().join("pcs-bench"));
    let mut long = long
        .args(common)
        .args([&on_daemon, "--seconds", "600", "--snapshots", "0.1"])
        .stdout(Stdio::null())
        .spawn()
        .unwrap();
    crate::common::wait_until("a snapshot", Duration::from_secs(60), || {
        std::fs::read_dir(&mnt).unwrap().any(|entry| entry.unwrap().path().join(".snapshots").exists())
    });
    kill(Pid::from_raw(long.id() as i32), Signal::SIGINT).unwrap();
    assert!(!long.wait().unwrap().success() && is_clean());

    for (wrong, why) in
        [("--block=128K", "--piece"), ("--disks=nothing", "no block device"), ("--mix=seek", "none of")]
    {
        let run = pcs_bench(&[&common[..], &[wrong]].concat());
        assert!(!run.status.success() && text(&run.stderr).contains(why), "{}", text(&run.stderr));
    }
    assert!(text(&pcs_bench(&["fleet", &root]).stderr).contains("not a directory in a mount"));
}
