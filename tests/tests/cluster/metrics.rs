//! The metrics of a real cluster; and that guide and Grafana dashboard have exactly these names.

use crate::common::{
    Cluster, Running, at_most, free_ports, pattern, programs, read, run, wait_until, write_synced,
};
use crate::read_cache::Mount;
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

const TIMEOUT: Duration = Duration::from_secs(30);
/// No client may delay another one for longer.
const AT_MOST: Duration = Duration::from_secs(2);
const MIB: usize = 1 << 20;

/// Samples by name with labels, the text before the value.
type Samples = BTreeMap<String, f64>;

pub fn address() -> SocketAddr {
    ([127, 0, 0, 1], free_ports()).into()
}

/// Sends these bytes to the server. Returns its whole answer.
fn say(addr: SocketAddr, bytes: &[u8]) -> std::io::Result<String> {
    let mut stream = TcpStream::connect(addr)?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream.write_all(bytes)?;
    let mut answer = Vec::new();
    stream.read_to_end(&mut answer)?;
    Ok(String::from_utf8_lossy(&answer).into_owned())
}

pub fn get(addr: SocketAddr, path: &str) -> std::io::Result<String> {
    say(addr, format!("GET {path} HTTP/1.1\r\nHost: {addr}\r\n\r\n").as_bytes())
}

pub fn scrape(addr: SocketAddr) -> Samples {
    let answer = get(addr, "/metrics").unwrap_or_else(|e| panic!("{addr}: {e}"));
    let (head, text) = answer.split_once("\r\n\r\n").unwrap_or_else(|| panic!("{answer}"));
    assert!(head.starts_with("HTTP/1.1 200 OK\r\n") && head.contains("openmetrics-text"), "{head}");
    assert!(head.contains(&format!("Content-Length: {}", text.len())), "{head}");
    assert!(text.ends_with("# EOF\n"), "{text}");
    let lines = text.lines().filter(|line| !line.starts_with('#'));
    let sample = |line: &str| {
        let (name, value) = line.rsplit_once(' ').unwrap_or_else(|| panic!("{line}"));
        (name.to_string(), value.parse().unwrap_or_else(|_| panic!("{line}")))
    };
    lines.map(sample).collect()
}

/// The sum over all series of this name that have the label.
pub fn sum(samples: &Samples, name: &str, label: &str) -> f64 {
    let found: Vec<f64> = samples
        .iter()
        .filter(|(key, _)| key.split('{').next() == Some(name) && key.contains(label))
        .map(|(_, value)| *value)
        .collect();
    assert!(!found.is_empty(), "no {name} with {label} in {samples:#?}");
    found.iter().sum()
}

/// All names of metrics in a text.
fn names_in(text: &str) -> BTreeSet<String> {
    let words = text.split(|c: char| !(c.is_ascii_alphanumeric() || c == '_'));
    words.filter(|word| word.starts_with("pstorage_")).map(String::from).collect()
}

/// Starts a killed server of the cluster again, with metrics, and lets `local down` know its process.
pub fn start(c: &Cluster, program: &str, name: &str, more: &[&str], env: &[(&str, &str)]) -> Running {
    let mut command = Command::new(programs().join(program));
    command.args(["-r", &c.dir.path(name), "--etc", &c.dir.path("etc")]).args(more);
    command.envs(env.iter().copied()).process_group(0);
    command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    let child = command.spawn().unwrap_or_else(|e| panic!("{program}: {e}"));
    fs::write(c.dir.0.join("run").join(format!("{name}.pid")), child.id().to_string()).unwrap();
    Running(child)
}

fn repository(file: &str) -> String {
    let path = format!("{}/../{file}", env!("CARGO_MANIFEST_DIR"));
    fs::read_to_string(&path).unwrap_or_else(|e| panic!("{path}: {e}"))
}

#[test]
fn daemons_tell_prometheus_what_they_do_and_nobody_can_stop_them() {
    // Declared before the cluster, so that it is dropped after it, when the mounts are stopped.
    let started;
    let c = Cluster::new("metrics");
    c.up_with(&["--mds", "1", "--cs", "2", "--shards", "2", "--replicas", "2:1", "--capacity", "512M"]);
    c.kill_all(&["mds1", "cs1", "cs2"]);
    let open = ["-r", &c.dir.path("mds1"), "--metrics", "0.0.0.0:9525"];
    run("pstorage-mdsd", &open).refused(&["0.0.0.0:9525", "--metrics-open"]);

    let [mds, cs1, cs2, mount] = [address(), address(), address(), address()];
    started = [
        start(&c, "pstorage-mdsd", "mds1", &["--metrics", &mds.to_string()], &[]),
        start(&c, "pstorage-csd", "cs1", &["--metrics", &cs1.to_string()], &[]),
        // As a systemd unit does it.
        start(&c, "pstorage-csd", "cs2", &[], &[("PSTORAGE_METRICS", &cs2.to_string())]),
    ];
    c.wait_healthy();
    c.tolerate_silence();
    let options = format!("metrics={mount},cachesize=16,cache={}", c.dir.path("watched.cache"));
    let watched = Mount::new(&c, "watched", &["-o", &options]);
    let (volumed, dir) = (address(), c.dir.path("volumed"));
    let options = ["-c", "local", "--etc", &c.dir.path("etc"), "-r", &dir, "--metrics", &volumed.to_string()];
    let _daemon = Running::start("pstorage-volumed", &options);
    write_synced(&c.mnt("disk"), &[0; 512]);
    let all = [mds, cs1, cs2, mount, volumed];
    wait_until("all to be well", TIMEOUT, || {
        all.iter().all(|addr| get(*addr, "/healthz").is_ok_and(|a| a.starts_with("HTTP/1.1 200 ")))
    });

    c.admin(&["volume", "create", "/vms/a\"b", "1M", "--parents"]);
    c.admin(&["mirror", "run", "/vms", "--to", "local", "--to-path", "/copy", "--once"]);
    c.admin(&["volume", "attach", "/disk", "--nbd", &c.dir.path("disk.sock"), "--daemon", &dir]);

    let before = all.map(scrape);
    let bytes = pattern(7, 8 * MIB / 4096);
    write_synced(&watched.file("f"), &bytes);
    // Read once through the watched mount, and once past every cache.
    assert!(read(&watched.file("f")) == bytes && read(&c.mnt("f")) == bytes);
    std::thread::sleep(Duration::from_millis(250)); // Answers are cached for a while.
    let after = all.map(scrape);
    let moved =
        |n: usize, name: &str, label: &str| sum(&after[n], name, label) - sum(&before[n], name, label);
    let size = bytes.len() as f64;
    assert!(moved(3, "pstorage_client_written_bytes_total", "mount=") >= size, "{after:#?}");
    assert!(moved(3, "pstorage_client_read_bytes_total", "mount=") >= size, "{after:#?}");
    for name in ["pstorage_cs_written_bytes_total", "pstorage_cs_read_bytes_total"] {
        let of_both = moved(1, name, "cs=\"1\"") + moved(2, name, "cs=\"2\"");
        assert!(of_both >= size, "{name}: {after:#?}");
    }
    let of_both = |name| moved(1, name, "") + moved(2, name, "");
    assert_eq!(
        of_both("pstorage_cs_replica_written_bytes_total"),
        of_both("pstorage_cs_written_bytes_total")
    );
    assert!(moved(0, "pstorage_mds_requests_total", "from=\"client\"") >= 1.0, "{after:#?}");
    // Heartbeats are too slow for this test: these requests are from the start of the four shards.
    assert!(sum(&after[0], "pstorage_mds_requests_total", "from=\"cs\"") >= 4.0, "{after:#?}");
    assert!(moved(0, "pstorage_mds_raft_commit_index", "mds=\"1\"") >= 1.0, "{after:#?}");
    assert_eq!(sum(&after[0], "pstorage_mds_is_master", "cluster=\"local\""), 1.0);
    assert_eq!(sum(&after[0], "pstorage_cluster_cs", "state=\"active\""), 2.0);
    assert_eq!(sum(&after[0], "pstorage_cluster_health", ""), 1.0, "one state holds: {after:#?}");
    // `/disk` counts although it is small, because the daemon serves it.
    assert_eq!(sum(&after[0], "pstorage_cluster_volumes", ""), 4.0);
    assert_eq!(sum(&after[0], "pstorage_cluster_provisioned_bytes", ""), (10 * MIB + 512) as f64);
    assert_eq!(sum(&after[0], "pstorage_cluster_volume_size_bytes", r#"path="/vms/a\"b""#), MIB as f64);
    assert_eq!(sum(&after[0], "pstorage_cluster_volume_status", r#"path="/f",health="healthy""#), 1.0);
    // Chunks that were allocated ahead may go between the two answers.
    wait_until("the figures of stat", TIMEOUT, || {
        let stat = c.json(&["stat"]);
        let told = scrape(mds);
        stat["fs"]["total_bytes"] == sum(&told, "pstorage_cluster_physical_size_bytes", "")
            && stat["chunks"]["total"] == sum(&told, "pstorage_cluster_chunks", "")
    });

    for (of, name, label) in [
        (0, "pstorage_mds_request_seconds", "request=\"create\""),
        (3, "pstorage_client_read_seconds", "mount="),
        (3, "pstorage_client_write_seconds", "mount="),
        (3, "pstorage_client_mds_request_seconds", "mount="),
    ] {
        let [count, seconds, all] = [
            sum(&after[of], &format!("{name}_count"), label),
            sum(&after[of], &format!("{name}_sum"), label),
            sum(&after[of], &format!("{name}_bucket"), "le=\"+Inf\""),
        ];
        assert!(
            count >= 1.0 && seconds > 0.0 && seconds < 30.0 * count && all >= count,
            "{name}: {after:#?}"
        );
    }
    for name in ["pstorage_cs_io_seconds", "pstorage_cs_read_seconds", "pstorage_cs_write_seconds"] {
        let count = format!("{name}_count");
        let of_both = moved(1, &count, "cs=\"1\"") + moved(2, &count, "cs=\"2\"");
        assert!(of_both >= 8.0, "{name}: {after:#?}");
    }

    // The guide has each name once, the daemons have all of them, and the dashboard uses no others.
    let name_of = |key: &str| {
        let name = key.split('{').next().unwrap();
        let parts = ["_bucket", "_sum", "_count"].iter().find_map(|part| name.strip_suffix(part));
        parts.filter(|histogram| histogram.ends_with("_seconds")).unwrap_or(name).to_string()
    };
    let told: BTreeSet<String> = after.iter().flatten().map(|(key, _)| name_of(key)).collect();
    let guide = repository("docs/admin-guide/metrics.md");
    let rows: Vec<&str> =
        guide.lines().filter_map(|l| l.strip_prefix("| `pstorage_")?.split('`').next()).collect();
    let listed: BTreeSet<String> = rows.iter().map(|row| format!("pstorage_{row}")).collect();
    assert_eq!(rows.len(), listed.len(), "a metric stands in the guide twice");
    assert_eq!(listed, told, "left: the guide, right: the daemons");
    for (file, least) in [("pstorage.json", 20), ("pstorage-volume.json", 10)] {
        let dashboard: Value =
            serde_json::from_str(&repository(&format!("packaging/grafana/{file}"))).unwrap();
        let shown: BTreeSet<String> =
            names_in(&dashboard.to_string()).iter().map(|name| name_of(name)).collect();
        assert!(shown.len() > least && shown.is_subset(&told), "{file}: {:?}", shown.difference(&told));
    }
    let in_rules = names_in(&repository("packaging/prometheus/pstorage.rules.yml"));
    assert!(in_rules.len() == 5 && in_rules.is_subset(&told), "{in_rules:?}");
    // The labels that the rules select by. The unit tests of the crate `health` check their values.
    let down = "code=\"CS_INACTIVE\",severity=\"warning\"";
    let is_down = || sum(&scrape(mds), "pstorage_cluster_health_condition", down);
    assert_eq!(is_down(), 0.0);

    for addr in all {
        bother(addr);
    }
    c.wait_healthy();
    assert!(started.iter().all(|s| std::path::Path::new(&format!("/proc/{}/exe", s.0.id())).exists()));
    c.kill("cs2");
    wait_until("the condition is raised", TIMEOUT, || is_down() == 1.0);
    assert_eq!(sum(&scrape(mds), "pstorage_cluster_health", "state=\"degraded\""), 1.0);
}

/// The targets by the last part of their `instance`, with their addresses and paths. Follows a redirect, as Prometheus does.
fn discover(mds: SocketAddr) -> Option<BTreeMap<String, (SocketAddr, String)>> {
    let mut answer = get(mds, "/targets").ok()?;
    if let Some(master) = answer.lines().find_map(|line| line.strip_prefix("Location: http://")) {
        assert!(answer.starts_with("HTTP/1.1 307 "), "{answer}");
        answer = get(master.strip_suffix("/targets").unwrap().parse().unwrap(), "/targets").ok()?;
    }
    let (head, body) = answer.split_once("\r\n\r\n").filter(|_| answer.starts_with("HTTP/1.1 200 "))?;
    assert!(head.contains("Content-Type: application/json"), "{head}");
    let target = |group: &Value| {
        let label = |name: &str| group["labels"][name].as_str().unwrap();
        let name = label("instance").rsplit('/').next().unwrap().to_string();
        let addr = group["targets"][0].as_str().unwrap().parse().unwrap();
        (name, (addr, format!("/metrics?of={}", label("__param_of"))))
    };
    Some(serde_json::from_str::<Vec<Value>>(body).unwrap().iter().map(target).collect())
}

fn is_up((addr, path): &(SocketAddr, String)) -> bool {
    get(*addr, path).is_ok_and(|answer| answer.starts_with("HTTP/1.1 200 ") && answer.ends_with("# EOF\n"))
}

#[test]
fn one_setting_has_all_programs_serve_metrics_and_any_metadata_server_lists_them() {
    // Below the ports of `free_ports`, which other tests take meanwhile.
    let at = |port: u16| SocketAddr::from(([127, 0, 0, 1], port));
    let is_closed = |first: u16| (first..first + 100).all(|port| TcpStream::connect(at(port)).is_err());
    let c = Cluster::new("metrics-setting");
    c.up_with(&["--mds", "3", "--cs", "2", "--shards", "2", "--replicas", "2:1", "--capacity", "512M"]);
    let dir = c.dir.path("volumed");
    let _daemon =
        Running::start("pstorage-volumed", &["-c", "local", "--etc", &c.dir.path("etc"), "-r", &dir]);
    assert!(c.admin(&["get-config"]).contains("net.metrics.port=0") && is_closed(8600));
    c.try_admin(&["set-config", "net.metrics.port=80"]).refused(&["below 1024"]);
    c.try_admin(&["set-config", "net.metrics.port=65500"]).refused(&["65000"]);

    let all_up = |mds: u16, count: usize| {
        let mut found = BTreeMap::new();
        wait_until("all targets to be up", TIMEOUT, || {
            found = discover(at(mds)).unwrap_or_default();
            found.len() == count && found.values().all(is_up)
        });
        found
    };
    let foreign = std::net::TcpListener::bind(at(8610)).unwrap();
    c.admin(&["set-config", "net.metrics.port=8600"]);
    let targets = all_up(8600, 7);
    drop(foreign);
    let ports: BTreeSet<u16> = targets.values().map(|(addr, _)| addr.port()).collect();
    assert_eq!(Vec::from_iter(ports), [8600, 8601, 8602, 8611, 8612, 8613, 8614]);
    assert!([8601, 8602].iter().all(|mds| all_up(*mds, 7) == targets));
    assert!(sum(&scrape(targets["cs2"].0), "pstorage_cs_space_size_bytes", "cs=\"2\"") > 0.0);

    // A mount that comes later is found, and may take the port of a dead server without passing for it.
    c.kill("cs2");
    wait_until("the port to be free", TIMEOUT, || TcpStream::connect(targets["cs2"].0).is_err());
    let foreign = std::net::TcpListener::bind(at(8610)).unwrap();
    let late = Mount::new(&c, "late", &[]);
    wait_until("the mount", TIMEOUT, || {
        discover(at(8600)).is_some_and(|all| all.get("late").is_some_and(is_up))
    });
    drop(foreign);
    let now = discover(at(8600)).unwrap();
    assert!(now["late"].0 == now["cs2"].0 && !is_up(&now["cs2"]), "{now:?}");
    drop(late);
    wait_until("the mount to go", TIMEOUT, || {
        discover(at(8600)).is_some_and(|all| !all.contains_key("late"))
    });

    // A new master gets the list again, and the programs keep their ports.
    c.up();
    let before = all_up(8600, 7);
    let master = crate::common::master_of(&c.json(&["stat"])).unwrap();
    c.kill(&format!("mds{master}"));
    let survivor = 8600 + master as u16 % 3;
    wait_until("the list of a new master", TIMEOUT, || discover(at(survivor)).as_ref() == Some(&before));
    c.up();

    c.admin(&["set-config", "net.metrics.port=8800"]);
    wait_until("the old ports to be closed", TIMEOUT, || is_closed(8600));
    all_up(8800, 7);
    c.admin(&["set-config", "net.metrics.port=off"]);
    wait_until("all ports to be closed", TIMEOUT, || is_closed(8800));
}

#[test]
fn a_mount_measures_a_guests_disk_by_its_number_and_is_missed_when_it_dies() {
    let mds = SocketAddr::from(([127, 0, 0, 1], 8400));
    let c = crate::transfer::small("metrics-mount");
    c.admin(&["set-config", "net.metrics.port=8400"]);
    c.admin(&["volume", "create", "/old/disk", "1M", "--parents"]);
    let mount = || discover(mds).and_then(|mut all| all.remove("mnt"));
    wait_until("the mount's metrics", TIMEOUT, || mount().is_some_and(|target| is_up(&target)));
    let target = mount().unwrap();

    let disk =
        fs::File::options().write(true).custom_flags(nix::libc::O_DIRECT).open(c.mnt("old/disk")).unwrap();
    fs::rename(c.mnt("old"), c.mnt("new")).unwrap();
    write_synced(&c.mnt("used-once"), b"x");
    read(&c.mnt("used-once"));
    let file = format!("file=\"{}\"", c.json(&["volume", "info", "/new/disk"])["id"]);
    let counts = || {
        let mut all = scrape(target.0);
        all.retain(|key, _| key.starts_with("pstorage_volume_write_seconds_count"));
        all
    };
    wait_until("the disk's latency", TIMEOUT, || {
        disk.write_all_at(&[1; 4096], 0).unwrap();
        !counts().is_empty()
    });
    assert!(counts().len() == 1 && sum(&counts(), "pstorage_volume_write_seconds_count", &file) > 0.0);
    wait_until("the new path", TIMEOUT, || {
        scrape(mds).keys().any(|key| key.contains("path=\"/new/disk\"") && key.contains(&file))
    });
    drop(disk);

    let is_mount = |client: &Value| client["mount_point"].as_str().is_some_and(|dir| dir.ends_with("mnt"));
    let has_session = || c.json(&["stat"])["clients"].as_array().unwrap().iter().any(is_mount);
    assert!(has_session());
    c.kill("mount");
    wait_until("the session to expire", 4 * TIMEOUT, || !has_session());
    assert_eq!(mount(), Some(target));
    c.up();
    wait_until("its successor alone", TIMEOUT, || {
        get(mds, "/targets").unwrap().matches("/mnt\"").count() == 1
            && mount().is_some_and(|target| is_up(&target))
    });
}

/// Sends nonsense and endless requests, and connects silent clients. Others must get answers meanwhile.
fn bother(addr: SocketAddr) {
    let bad = |bytes: &[u8], status: &str| {
        let answer = say(addr, bytes).unwrap_or_else(|e| panic!("{addr}: {e}"));
        assert!(answer.starts_with(&format!("HTTP/1.1 {status} ")), "{answer}");
    };
    bad(b"\xff\x00\xfe nonsense\n\n", "400");
    bad(b"\r\n\r\n", "400");
    bad(b"POST /metrics HTTP/1.1\r\nHost: a\r\n\r\n", "405");
    bad(b"GET /etc/passwd HTTP/1.1\r\nHost: a\r\n\r\n", "404");
    bad(&[b'x'; 8 << 10], "431");
    let half_open = |_| {
        let mut stream = TcpStream::connect(addr).unwrap();
        stream.write_all(b"GET /metr").unwrap();
        stream
    };
    let mut silent: Vec<TcpStream> = (0..8).map(half_open).collect();
    let began = Instant::now();
    scrape(addr);
    assert!(began.elapsed() < at_most(AT_MOST), "{:?} beside silent clients", began.elapsed());
    // More clients than are served at a time: the oldest connections are closed.
    silent.extend((0..40).map(half_open));
    wait_until("an answer after too many clients", TIMEOUT, || {
        get(addr, "/healthz").is_ok_and(|answer| answer.starts_with("HTTP/1.1 200 "))
    });
    scrape(addr);
}
