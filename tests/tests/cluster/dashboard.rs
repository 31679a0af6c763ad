//! The dashboard of a real cluster: the page, its figures compared with `stat`, who may see it, and servers that fail.

use crate::common::{Cluster, Running, at_most, free_ports, programs, wait_until};
use serde_json::Value;
use std::fs;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

const TIMEOUT: Duration = Duration::from_secs(30);

/// A dashboard process that ends when this is dropped.
struct Dashboard {
    addr: SocketAddr,
    _process: Running,
}

impl Dashboard {
    fn start(c: &Cluster, options: &[&str]) -> Dashboard {
        let addr = SocketAddr::from(([127, 0, 0, 1], free_ports()));
        let mut child = Command::new(programs().join("pstorage"))
            .args(["-c", "local", "--etc", &c.dir.path("etc"), "dashboard", "--listen", &addr.to_string()])
            .args(options)
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .spawn()
            .expect("pstorage runs");
        let mut line = String::new();
        let stdout = child.stdout.take().expect("a pipe");
        let process = Running(child);
        BufReader::new(stdout).read_line(&mut line).expect("it says where it is");
        assert!(line.contains(&format!("http://{addr}/")), "{line}");
        Dashboard { addr, _process: process }
    }

    fn say(&self, bytes: &[u8]) -> std::io::Result<(String, String)> {
        let mut stream = TcpStream::connect(self.addr)?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        stream.write_all(bytes)?;
        let mut text = String::new();
        stream.read_to_string(&mut text)?;
        let (head, body) = text.split_once("\r\n\r\n").unwrap_or((&text, ""));
        Ok((head.into(), body.into()))
    }

    fn get(&self, path: &str, headers: &str) -> (String, String) {
        let request = format!("GET {path} HTTP/1.1\r\nHost: {}\r\n{headers}\r\n", self.addr);
        self.say(request.as_bytes()).unwrap_or_else(|e| panic!("{path}: {e}"))
    }

    /// The three digits of the HTTP status.
    fn status_of(&self, path: &str, headers: &str) -> String {
        self.get(path, headers).0.split(' ').nth(1).unwrap_or_default().into()
    }

    fn api(&self, path: &str) -> Value {
        let (head, body) = self.get(path, "");
        assert!(head.starts_with("HTTP/1.1 200 OK\r\n"), "{path}: {head}\n{body}");
        serde_json::from_str(&body).unwrap_or_else(|e| panic!("{path}: {e} in {body}"))
    }

    /// The states of all servers in the tree.
    fn servers(&self) -> Vec<(u64, String)> {
        let state =
            |cs: &Value| (cs["cs"].as_u64().expect("a number"), cs["state"].as_str().expect("a word").into());
        let mut all: Vec<_> = servers_in(&self.api("/api/servers?all=1")).iter().map(state).collect();
        all.sort();
        all
    }
}

fn servers_in(place: &Value) -> Vec<Value> {
    let list = |name: &str| place[name].as_array().cloned().unwrap_or_default();
    list("places").iter().flat_map(servers_in).chain(list("cs")).collect()
}

#[test]
fn a_browser_sees_the_cluster_as_stat_does_and_what_is_wrong_with_it() {
    let c = Cluster::new("dashboard");
    c.up_with(&["--mds", "1", "--cs", "3", "--replicas", "3:2", "--capacity", "512M"]);
    fs::write(c.mnt("f"), vec![7; 3 << 20]).unwrap();
    c.wait_healthy();
    let d = Dashboard::start(&c, &["-T", "500"]);
    wait_until("the first figures", TIMEOUT, || d.api("/api/status")["current"] == true);

    // The page loads nothing from elsewhere, and has a strict security policy.
    let (head, page) = d.get("/", "");
    assert!(head.contains("Content-Security-Policy: default-src 'none'; script-src 'self';"), "{head}");
    assert!(head.contains("X-Frame-Options: DENY") && head.contains("Cache-Control: no-store"), "{head}");
    assert!(
        page.contains("<script src=\"app.js\" defer></script>") && page.contains("id=\"servers\""),
        "{page}"
    );
    assert!(d.get("/app.js", "").0.contains("Content-Type: text/javascript"));
    assert!(d.get("/style.css", "").0.contains("Content-Type: text/css"));
    assert_eq!(d.status_of("/etc/passwd", ""), "404");
    let asked = format!("HEAD / HTTP/1.1\r\nHost: {}\r\n\r\n", d.addr);
    let (head, body) = d.say(asked.as_bytes()).unwrap();
    assert!(head.starts_with("HTTP/1.1 200") && body.is_empty(), "{head}");
    let asked = format!("POST / HTTP/1.1\r\nHost: {}\r\n\r\n", d.addr);
    assert!(d.say(asked.as_bytes()).unwrap().0.starts_with("HTTP/1.1 405"));
    let (head, _) = d.say(b"GET /api/status HTTP/1.1\r\nHost: pcs.evil.example\r\n\r\n").unwrap();
    assert!(head.starts_with("HTTP/1.1 421"), "names of others must not lead here: {head}");

    // Compare the figures with those of `stat`, once they no longer change.
    let same = ["cluster", "status", "fs", "chunks", "license", "default_policy"];
    wait_until("the figures of stat", TIMEOUT, || {
        let (told, stat) = (d.api("/api/status"), c.json(&["stat"]));
        same.iter().all(|name| told[name] == stat[name])
    });
    assert_eq!(d.servers(), [1, 2, 3].map(|n| (n, "active".to_string())));
    let client = &d.api("/api/clients")["clients"][0];
    assert_eq!(client["mount_point"], c.json(&["stat"])["clients"][0]["mount_point"]);
    wait_until("the newest event", TIMEOUT, || {
        let events = c.admin(&["get-event"]);
        let newest = events.lines().rfind(|line| !line.contains(" AUD ")).expect("there are events");
        let told = d.api("/api/events?limit=1")["events"][0]["message"].clone();
        told.as_str().is_some_and(|message| newest.ends_with(message))
    });
    let samples = |after: u64| d.api(&format!("/api/samples?after={after}"));
    wait_until("two samples", TIMEOUT, || samples(0)["number"].as_array().is_some_and(|n| n.len() >= 2));
    let first = samples(0)["number"][0].as_u64().expect("a number");
    assert_eq!(samples(first)["number"][0], first + 1);

    // One chunk has one primary, but all three servers write it.
    wait_until("the writes of all replicas", TIMEOUT, || {
        let file = fs::File::options().write(true).open(c.mnt("f")).unwrap();
        (&file).write_all(&[8; 64 << 10]).and_then(|()| file.sync_all()).unwrap();
        let all = servers_in(&d.api("/api/servers?all=1"));
        all.iter().filter(|cs| cs["write_bytes_per_s"] != 0).count() == 3
    });

    // The other pages.
    let first_row = |list: &str| d.api(&format!("/api/{list}"))["rows"][0].take();
    wait_until("the volume", TIMEOUT, || first_row("volumes")["size_bytes"] == 3 << 20);
    wait_until("the drive", TIMEOUT, || first_row("drives")["dir"] == c.dir.path("cs1").as_str());
    c.admin(&["volume", "create", "/a b+c", "1M"]);
    c.admin(&["snapshot", "create", "/a b+c", "first"]);
    let page = |query: &str| d.api(&format!("/api/volume?path=%2Fa%20b%2Bc{query}"));
    wait_until("the volume's page", TIMEOUT, || page("")["volume"]["snapshot_list"][0]["name"] == "first");
    // A history is kept for a while, so each try asks for another period.
    let mut days = (1..=30).cycle();
    wait_until("its history", 2 * TIMEOUT, || {
        page(&format!("&days={}", days.next().unwrap()))["records"][0]["size_bytes"] == 1 << 20
    });
    c.admin(&["snapshot", "delete", "/a b+c", "first"]);
    c.admin(&["volume", "delete", "/a b+c"]);
    wait_until("who has deleted it", TIMEOUT, || {
        let told = page("");
        told["volume"].is_null()
            && told["audit"][0]["what"].as_str().is_some_and(|what| what.contains("delete"))
    });
    for list in ["/api/mirrors", "/api/targets"] {
        wait_until("an empty list", TIMEOUT, || d.api(list)["all"] == 0);
    }

    // Silent clients, however many, do not delay others.
    let silent: Vec<TcpStream> = (0..200).map(|_| TcpStream::connect(d.addr).unwrap()).collect();
    let began = Instant::now();
    d.api("/api/status");
    assert!(began.elapsed() < at_most(Duration::from_secs(3)), "{:?} beside silent clients", began.elapsed());
    drop(silent);

    // A chunk server is away.
    c.kill("cs2");
    wait_until("cs2 to be missed", TIMEOUT, || d.servers()[1].1 == "inactive");
    // A new master waits a little before it judges.
    wait_until("a degraded cluster", TIMEOUT, || d.api("/api/status")["status"] == "degraded");
    let told = d.api("/api/status");
    assert_eq!(told["cs"]["by_status"]["inactive"], 1);
    let findings = told["findings"].as_array().expect("a list").clone();
    let finding = findings.iter().find(|f| f["check"] == "chunk servers").expect("it is told");
    assert!(finding["found"].as_str().unwrap().contains("CS#2") && finding["todo"] != "", "{finding}");
    let story = d.api("/api/explain?cs=2");
    assert_eq!(story["server"]["status"], "inactive");
    assert!(!story["wrong"].as_array().expect("a list").is_empty(), "{story}");

    // No metadata server is left to ask.
    c.kill("mds1");
    wait_until("the silence to be told", TIMEOUT, || d.api("/api/status")["current"] == false);
    let told = d.api("/api/status");
    assert!(told["trouble"].as_str().is_some_and(|why| why.contains("no metadata server")), "{told}");
    assert!(told["age_ms"].as_u64().is_some_and(|age| age >= 2000), "{told}");
    assert!(told["fs"]["total_bytes"].as_u64().is_some_and(|total| total > 0), "{told}");
    assert_eq!(d.servers()[1].1, "inactive", "the last figures stay");
    assert_eq!(d.status_of("/api/explain?cs=2", ""), "503");
    c.up();
    wait_until("the figures to be new again", TIMEOUT, || d.api("/api/status")["current"] == true);
}

#[test]
fn other_users_of_the_host_read_nothing_unless_they_are_allowed() {
    use std::os::unix::process::CommandExt;
    if !nix::unistd::geteuid().is_root() {
        return crate::common::skipped("only root can connect as another user");
    }
    let c = Cluster::new("dashboard-users");
    c.up_with(&["--mds", "1", "--cs", "1", "--replicas", "1", "--capacity", "512M"]);
    c.try_admin(&["dashboard", "--allow-user", "no-such-user"]).refused(&["--allow-user", "no-such-user"]);
    let d = Dashboard::start(&c, &["--allow-user", "4711"]);
    let answer_to = |user: u32| {
        let request = r"GET /api/status HTTP/1.1\r\nHost: localhost\r\n\r\n";
        let script = format!("exec 3<>/dev/tcp/127.0.0.1/{}; printf '{request}' >&3; cat <&3", d.addr.port());
        let output = Command::new("bash").args(["-c", &script]).current_dir("/").uid(user).output();
        String::from_utf8(output.expect("bash runs").stdout).expect("text")
    };
    let refusal = answer_to(4712);
    assert!(refusal.starts_with("HTTP/1.1 403") && refusal.contains("--allow-user 4712"), "{refusal}");
    for user in [0, 4711] {
        assert!(answer_to(user).starts_with("HTTP/1.1 200"), "{user}");
    }
}

#[test]
fn others_than_this_host_need_the_password() {
    let c = Cluster::new("dashboard-password");
    c.up_with(&["--mds", "1", "--cs", "1", "--replicas", "1", "--capacity", "512M"]);
    let dashboard = |options: &[&str]| c.try_admin(&[&["dashboard"], options].concat());
    dashboard(&["--listen", "0.0.0.0:9530"]).refused(&["0.0.0.0:9530", "--password-file"]);
    let file = c.dir.path("password");
    fs::write(&file, "open s\u{e9}same\n").unwrap();
    dashboard(&["--listen", "0.0.0.0:9530", "--password-file", &file])
        .refused(&["--tls-cert", "--plain-http"]);
    dashboard(&["--password-file", &c.dir.path("none")]).refused(&["none"]);
    dashboard(&["--tls-cert", &file, "--tls-key", &file]).refused(&[&file]);
    let taken = std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
    let _held = std::net::TcpListener::bind(taken).unwrap();
    dashboard(&["--listen", &taken.to_string()]).refused(&[&taken.to_string(), "free port"]);

    let d = Dashboard::start(&c, &["--password-file", &file]);
    // With the accent as a character of its own: printf 'anybody:open se\u0301same' | base64
    let (right, wrong) =
        ("Authorization: Basic YW55Ym9keTpvcGVuIHNlzIFzYW1l\r\n", "Authorization: Basic YTpi\r\n");
    for path in ["/", "/app.js", "/api/status", "/none"] {
        assert_eq!(d.status_of(path, ""), "401", "{path}");
    }
    assert!(d.get("/", "").0.contains("WWW-Authenticate: Basic realm="));
    assert_eq!((d.status_of("/", wrong), d.status_of("/", right)), ("401".into(), "200".into()));
    wait_until("figures", TIMEOUT, || {
        let told: Value = serde_json::from_str(&d.get("/api/status", right).1).unwrap_or_default();
        told["current"] == true
    });
    (0..4).for_each(|_| assert_eq!(d.status_of("/", wrong), "401"));
    assert_eq!(d.status_of("/", right), "429", "after five wrong ones in a minute");
}

#[test]
fn the_page_of_a_volume_lists_the_backups_that_hold_it() {
    let c = crate::transfer::small("dashboard-backups");
    let script = "head -c 32 /dev/urandom >key && b() { p backup create $1 --to $2 --new-repository --key-file key; } && \
                  p volume create /vms/ab 1M --parents && b /vms one && p volume create /vms/a 1M && \
                  b /vms/ab one && b /vms/a one && b /vms two && b / one && p volume delete /vms/a --with-snapshots";
    crate::transfer::shell(&c, script).ok();
    let [one, two, gone, key] = ["one", "two", "gone", "key"].map(|name| c.dir.path(name));
    let d = Dashboard::start(
        &c,
        &["--backups", &one, "--backups", &gone, "--backups", &two, "--backup-key-file", &key],
    );
    let mut told = Value::Null;
    wait_until("the list of backups", TIMEOUT, || {
        told = d.api("/api/volume?path=/vms/a&backups=1");
        told["backups"].is_array()
    });
    let rows = told["backups"].as_array().unwrap();
    assert_eq!(rows.len(), 3, "{told}");
    for (row, (words, repository)) in rows.iter().zip([("root-2", &one), ("vms-2", &two), ("vms-a-2", &one)])
    {
        assert!(
            row["name"].as_str().unwrap().starts_with(words) && row["repository"] == **repository,
            "{told}"
        );
    }
    assert!(told["faults"][0].as_str().unwrap().starts_with(&gone), "{told}");
}
