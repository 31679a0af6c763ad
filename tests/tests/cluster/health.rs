//! `health` on real clusters. The metadata server's own tests raise and clear each condition with scripted peers.

use crate::common::{Cluster, Dir, pattern, read, run, wait_until, write_synced};
use std::fs;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(30);

/// The exit status of `health`, and its codes.
pub fn codes(c: &Cluster) -> (i32, Vec<String>) {
    let ended = c.try_admin(&["--json", "health"]);
    let health: serde_json::Value =
        serde_json::from_str(&ended.text).unwrap_or_else(|e| panic!("{e} in {}", ended.text));
    assert_eq!(health["severity"], ["ok", "warning", "error"][ended.code as usize]);
    let conditions = health["conditions"].as_array().expect("a list");
    assert!(conditions.iter().all(|c| c["cause"] != "" && c["remedy"] != ""), "{health:#}");
    (ended.code, conditions.iter().map(|c| c["code"].as_str().expect("a word").to_string()).collect())
}

fn expect(c: &Cluster, status: i32, expected: &[&str]) {
    wait_until(&format!("health shows {expected:?}"), TIMEOUT, || {
        let (code, raised) = codes(c);
        code == status && raised == expected
    });
}

fn first_line(c: &Cluster) -> String {
    c.admin(&["stat"]).lines().next().unwrap_or_default().to_string()
}

#[test]
fn a_metadata_server_that_is_down_and_an_impossible_policy_are_not_healthy() {
    let c = Cluster::new("health");
    c.up_with(&["--cs", "1", "--shards", "1", "--replicas", "1", "--capacity", "512M"]);
    expect(&c, 0, &[]);
    assert_eq!(c.admin(&["health"]), "Cluster 'local': healthy\n");

    let said = c.admin(&["set-attr", "/", "replicas=3:2"]);
    assert!(said.contains("warning: replicas=3:2") && said.contains("No new data can be stored"), "{said}");
    assert_eq!(codes(&c), (2, vec!["NEW_DATA_REFUSED".into(), "POLICY_UNSATISFIABLE".into()]));
    assert_eq!(c.try_admin(&["health", "--ignore", "new_data_refused"]).code, 1);
    c.admin(&["health", "--ignore", "NEW_DATA_REFUSED,POLICY_UNSATISFIABLE"]);
    c.try_admin(&["health", "--ignore", "TYPO"]).refused(&["no such condition", "MDS_DOWN"]);
    assert!(c.try_admin(&["doctor"]).text.contains("[ERR ] health NEW_DATA_REFUSED: "));
    assert_eq!(c.admin(&["set-attr", "/", "replicas=1", "--yes"]), "");
    assert_eq!(first_line(&c), "Cluster 'local': healthy");

    let follower = c.master() % 3 + 1;
    c.kill(&format!("mds{follower}"));
    expect(&c, 2, &["QUORUM_AT_RISK", "MDS_DOWN"]);
    assert_eq!(first_line(&c), "Cluster 'local': degraded");
    assert!(c.admin(&["stat"]).contains("\nHealth: QUORUM_AT_RISK, MDS_DOWN "));
    let shown = c.try_admin(&["health"]).text;
    assert!(
        shown.contains(&format!("[WARN] MDS_DOWN: 2 of 3 metadata servers are up; down: MDS#{follower} ")),
        "{shown}"
    );
    c.up_with(&[]);
    expect(&c, 0, &[]);
}

#[test]
fn a_cluster_that_is_not_found_has_no_master() {
    let dir = Dir::new("health-nowhere");
    let list = dir.0.join("etc/clusters/x");
    fs::create_dir_all(&list).unwrap();
    fs::write(list.join("bs.list"), format!("127.0.0.1:{}\n", crate::common::free_ports())).unwrap();
    let ended = run("pstorage", &["-c", "x", "--etc", &dir.path("etc"), "health"]);
    assert!(ended.text.starts_with("Cluster 'x': unknown\n  [ERR ] NO_MASTER: "), "{}", ended.text);
    assert_eq!(ended.code, 2);
}

#[test]
fn the_replicas_on_a_disk_that_was_moved_to_another_host_are_moved_apart() {
    let c = Cluster::new("health-moved");
    c.up_with(&["--mds", "1", "--cs", "3", "--shards", "1", "--replicas", "2:1", "--capacity", "512M"]);
    // Each chunk server runs with the settings of a host of its own.
    let start = |cs: u64, host: u8| {
        let etc = c.dir.0.join(format!("etc{host}"));
        if !etc.exists() {
            crate::common::run_command(
                std::process::Command::new("cp").arg("-a").arg(c.dir.path("etc")).arg(&etc),
            )
            .ok();
            fs::write(etc.join("host_id"), format!("{host:032x}\n")).unwrap();
        }
        let name = format!("cs{cs}");
        let pid = c.pid(&name);
        if pstorage_tests::real::is_running(pid as i32) {
            c.kill(&name);
        }
        let args = ["-r", &c.dir.path(&name), "--etc", etc.to_str().unwrap()];
        let running = crate::common::Running::start("pstorage-csd", &args);
        fs::write(c.dir.path(&format!("run/{name}.pid")), running.0.id().to_string()).unwrap();
        running
    };
    let mut running = vec![start(1, 1), start(2, 2), start(3, 3)];
    c.wait_healthy();
    c.admin(&["set-attr", "/", "failure-domain=host"]);
    let data = pattern(1, 16);
    write_synced(&c.mnt("file"), &data);
    expect(&c, 0, &[]);
    let servers = || -> Vec<u64> {
        let story = c.json(&["explain", "/file"]);
        story["chunks"][0]["replicas"].as_array().unwrap().iter().map(|r| r["cs"].as_u64().unwrap()).collect()
    };
    let [stays, moved] = servers()[..] else { panic!("two replicas") };
    let spare = 6 - stays - moved;

    // While the third host is down, there is no better place.
    c.kill(&format!("cs{spare}"));
    running.push(start(moved, stays as u8));
    expect(&c, 1, &["CS_INACTIVE", "FAILURE_DOMAIN_SHARED", "CHUNKS_DEGRADED"]);
    running.push(start(spare, spare as u8));
    wait_until("a replica has moved", TIMEOUT, || servers().len() == 2 && servers().contains(&spare));
    expect(&c, 0, &[]);
    assert!(read(&c.mnt("file")) == data);
}

#[test]
fn a_server_that_is_down_is_told_in_one_statement() {
    let c = Cluster::new("health-outage");
    c.up_with(&["--mds", "1", "--cs", "2", "--shards", "1", "--replicas", "2:1", "--capacity", "512M"]);
    write_synced(&c.mnt("disk"), &pattern(1, 256));
    expect(&c, 0, &[]);
    assert!(c.json(&["health"])["outage"].is_null());
    let says = |text: &str| wait_until(text, TIMEOUT, || c.try_admin(&["health"]).text.contains(text));
    c.kill("cs2");
    says("is down; all data is readable; the rebuild starts in ");
    says("'pstorage replace-disk 2 DEVICE'");
    let list = c.admin(&["volume", "list"]);
    assert!(list.contains(" degraded "), "{list}");
    c.kill("cs1");
    says("can't be read or written");
}
