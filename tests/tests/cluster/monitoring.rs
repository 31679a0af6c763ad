//! `stat` in all its formats, and `top` on a real terminal, for a real cluster.

use crate::common::{self, Cluster, wait_until};
use std::io::{Read, Write};
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, Mutex};
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(30);

/// Runs `script`, which ends together with its terminal.
struct Ending(Child);

impl Drop for Ending {
    fn drop(&mut self) {
        if let Ok(None) = self.0.try_wait() {
            common::send("-9", self.0.id());
        }
    }
}

#[test]
fn stat_is_sorted_and_told_as_xml_and_top_follows_the_cluster() {
    let c = Cluster::new("monitoring");
    c.up_with(&["--mds", "1", "--cs", "3", "--capacity", "1G"]);
    c.wait_healthy();

    let text = c.admin(&["stat", "-S", "csid=inv"]);
    let table = text.split("CSID").nth(1).expect("a table of the chunk servers");
    let ids: Vec<&str> =
        table.lines().skip(1).take(3).map(|l| l.split_whitespace().next().unwrap()).collect();
    assert_eq!(ids, ["3", "2", "1"], "{text}");
    c.try_admin(&["stat", "-S", "size"]).refused(&["no column 'size'"]);
    let xml = c.admin(&["stat", "-X"]);
    assert!(xml.starts_with("<?xml") && xml.contains("<cluster>local</cluster>"), "{xml}");
    assert_eq!(xml.matches("<status>active</status>").count(), 3, "{xml}");
    let available = c.json(&["stat"])["fs"]["available_bytes"].as_u64().unwrap();
    let mount = c.dir.path("mnt");
    let df = common::run_command(Command::new("df").args(["--output=avail", "-B1", &mount])).text;
    let shown: u64 = df.lines().last().and_then(|l| l.trim().parse().ok()).unwrap_or_else(|| panic!("{df}"));
    assert!(available > 0 && available.abs_diff(shown) <= 1 << 20, "{available} {df}");
    // 3 replicas on 3 servers, minus a margin of a quarter.
    assert!(available < 770 << 20, "{available}");

    // Every server has stored it, and one has answered the request.
    common::write_synced(&c.mnt("f"), b"stored");
    wait_until("all servers to tell how long writes take", TIMEOUT, || {
        let stat = c.json(&["stat"]);
        let servers = stat["cs"].as_array().expect("a list");
        let has = |latency: &serde_json::Value| {
            let us = |name: &str| latency[name].as_u64().expect("microseconds");
            assert!(us("mean_us") <= us("max_us"), "{latency}");
            us("operations") > 0 && us("mean_us") > 0
        };
        servers.iter().all(|cs| has(&cs["io_latency"]))
            && servers.iter().any(|cs| has(&cs["request_latency"]))
    });

    let services =
        |asked: &[&str]| c.json(&[&["list-services"], asked].concat()).as_array().expect("a list").clone();
    let all = services(&[]);
    assert_eq!(all.len(), 4, "{all:#?}");
    assert!(all.iter().all(|s| s["status"] == "running" && s["cluster"] == "local"), "{all:#?}");
    assert!((1..=3).all(|n| all.iter().any(|s| s["pid"] == c.pid(&format!("cs{n}")))), "{all:#?}");

    let explained = c.admin(&["get-config", "-v", "mds.wd.offline_tout"]);
    assert!(
        explained.contains("mds.wd.offline_tout=300000\n") && explained.contains("default 300000"),
        "{explained}"
    );

    c.try_admin(&["top"]).refused(&["needs a terminal"]);

    let top = format!(
        "stty cols 100 rows 40; exec {} -c local --etc {} top -T 200",
        common::programs().join("pstorage").display(),
        c.dir.path("etc")
    );
    let mut script = Ending(
        Command::new("script")
            .args(["-q", "-e", "-c", &top, "/dev/null"])
            .env("TERM", "xterm")
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .spawn()
            .expect("script, of Debian's bsdutils, runs"),
    );
    let screen = Arc::new(Mutex::new(vt100::Parser::new(40, 100, 0)));
    let mut output = script.0.stdout.take().expect("its output");
    let reader = std::thread::spawn({
        let screen = Arc::clone(&screen);
        move || {
            let mut piece = [0; 4096];
            while let Ok(n @ 1..) = output.read(&mut piece) {
                screen.lock().unwrap().process(&piece[..n]);
            }
        }
    });
    let mut keys = script.0.stdin.take().expect("its input");
    let seen = || screen.lock().unwrap().screen().contents();
    let shows = |word: &str| wait_until(word, TIMEOUT, || seen().contains(word));
    shows("Cluster 'local'");
    keys.write_all(b"x").unwrap();
    shows("MEANING");
    keys.write_all(b"c").unwrap();
    shows("QDEPTH");
    c.kill("cs2");
    shows("1 inactive");
    let of_cs2 =
        services(&["-C"]).into_iter().find(|s| s["service"] == "cs" && s["id"] == 2).expect("it is listed");
    assert_eq!(
        (&of_cs2["status"], &of_cs2["in_cluster"]),
        (&"stopped".into(), &"inactive".into()),
        "{of_cs2:#}"
    );
    keys.write_all(b"q").unwrap();
    let ended = script.0.wait().expect("it ends");
    assert!(ended.success(), "{ended}: {}", seen());
    reader.join().unwrap();
}

#[test]
fn top_fills_a_small_terminal() {
    let c = Cluster::new("top-small");
    // So many servers have more rows than the terminal.
    c.up_with(&["--mds", "1", "--cs", "6", "--shards", "1", "--capacity", "512M"]);
    c.admin(&["volume", "create", "/disk.raw", "1G"]);
    let _in_use = std::fs::File::options().write(true).open(c.mnt("disk.raw")).unwrap();
    let size = nix::pty::Winsize { ws_row: 22, ws_col: 80, ws_xpixel: 0, ws_ypixel: 0 };
    let pty = nix::pty::openpty(&size, None).unwrap();
    // In a session of its own it can't ask the terminal of the tests for its size.
    let mut top = Command::new("setsid");
    top.arg("--ctty").arg(common::programs().join("pstorage"));
    top.args(["-c", "local", "--etc", &c.dir.path("etc"), "top", "-T", "200"]).env("TERM", "xterm");
    let _top = common::Running(top.stdin(pty.slave.try_clone().unwrap()).stdout(pty.slave).spawn().unwrap());
    drop(top);
    let mut output = std::fs::File::from(pty.master);
    let mut screen = vt100::Parser::new(size.ws_row, size.ws_col, 0);
    wait_until("the servers, the volume and no empty line", TIMEOUT, || {
        let mut piece = [0; 4096];
        let length = output.read(&mut piece).expect("top goes on");
        screen.process(&piece[..length]);
        let shown = screen.screen().contents();
        let filled = screen.screen().rows(0, size.ws_col).filter(|row| !row.trim().is_empty()).count();
        ["CSID", "/disk", "Tab: ", " 0.00% degraded, 0.00% urgent"].iter().all(|word| shown.contains(word))
            && filled == usize::from(size.ws_row)
    });
}
