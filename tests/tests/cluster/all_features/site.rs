//! One of the two clusters, and what can happen to its servers.

use crate::common::{Cluster, Ended, programs, run_command, shrink_journal, wait_until};
use crate::half_dead::start;
use serde_json::Value;
use std::cell::Cell;
use std::fs;
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

pub const LONG: Duration = Duration::from_secs(120);
/// A little longer than the kernel caches names.
const NAMES_EXPIRE: Duration = Duration::from_millis(1100);
/// Three replicas, or the fragments of 2+1, and a server to rebuild on.
const SERVERS: u32 = 4;
/// What the servers of an empty cluster may use together, beside their journals.
const MAX_EMPTY_BYTES: u64 = 1 << 20;

pub struct Site {
    pub cluster: Arc<Cluster>,
    /// The number of the newest chunk server. Those that run are the last [`SERVERS`].
    newest: Cell<u32>,
}

impl Site {
    pub fn new(name: &str) -> Site {
        let cluster = Cluster::new(name);
        start(&cluster, SERVERS);
        cluster.admin(&["set-attr", "/", "chunk-size=1M"]);
        cluster.admin(&["set-config", "mds.lease.timeout=3000"]);
        cluster.admin(&["set-config", "mds.encode.after=2"]);
        cluster.admin(&["set-config", "mds.wd.slow_tout=3000"]);
        Site { cluster: cluster.into(), newest: Cell::new(SERVERS) }
    }

    /// Runs a line of the shell in the cluster's directory. `p` is `pstorage` for the cluster.
    pub fn try_shell(&self, line: &str) -> Ended {
        let (program, etc) = (programs().join("pstorage"), self.cluster.dir.path("etc"));
        let script = format!("p() {{ '{}' -c local --etc '{etc}' \"$@\"; }}; {line}", program.display());
        run_command(Command::new("sh").args(["-c", &script]).current_dir(&self.cluster.dir.0))
    }

    /// The same for a line that must succeed.
    pub fn shell(&self, line: &str) -> String {
        let ended = self.try_shell(line);
        assert_eq!(ended.code, 0, "{line}: {}", ended.text);
        ended.text
    }

    pub fn snapshots(&self, path: &str) -> Vec<String> {
        let listed = self.cluster.json(&["snapshot", "list", path, "--no-space"]);
        let name = |snapshot: &Value| snapshot["name"].as_str().expect("a name").to_string();
        listed["snapshots"].as_array().expect("a list").iter().map(name).collect()
    }

    pub fn remove_tree(&self, path: &str) {
        if self.try_shell(&format!("p get-attr {path}")).code == 0 {
            for name in self.snapshots(path) {
                self.shell(&format!("p snapshot delete -y --erase {path} {name}"));
            }
            // The mount may still have names that are gone.
            std::thread::sleep(NAMES_EXPIRE);
            self.shell(&format!("rm -r mnt{path} && ! p get-attr {path}"));
        }
    }

    pub fn newest(&self) -> u32 {
        self.newest.get()
    }

    pub fn server(&self, nth: u64) -> String {
        format!("cs{}", self.newest() - (nth % u64::from(SERVERS)) as u32)
    }

    /// All processes are killed at once, the mount too. Its files stay open until its session expires.
    pub fn cut_power(&self) {
        let killed = self.clients();
        let servers = (0..SERVERS).map(|nth| self.server(nth.into()));
        self.cluster.kill_all(&servers.chain(["mds1".into(), "mount".into()]).collect::<Vec<_>>());
        start(&self.cluster, self.newest());
        wait_until("the old sessions have expired", LONG, || {
            !self.clients().iter().any(|id| killed.contains(id))
        });
    }

    fn clients(&self) -> Vec<u64> {
        let id = |client: &Value| client["client"].as_u64().expect("a number");
        self.cluster.json(&["stat"])["clients"].as_array().expect("a list").iter().map(id).collect()
    }

    /// Adds a chunk server, and drains or destroys the oldest.
    pub fn replace_server(&self, is_destroyed: bool) {
        self.newest.set(self.newest() + 1);
        start(&self.cluster, self.newest());
        let name = format!("cs{}", self.newest() - SERVERS);
        let number = self.control(&name)["id"].to_string();
        if is_destroyed {
            self.cluster.wait_healthy();
            self.cluster.kill(&name);
            self.shell(&format!("p rm-cs -f {number}"));
        } else {
            self.shell(&format!("p rm-cs --wait {number}"));
        }
        self.shell(&format!("rm -r {name}/shard-*"));
        self.cluster.wait_healthy();
    }

    /// The metadata server is destroyed, and there is no backup.
    pub fn lose_metadata(&self) {
        self.cluster.wait_archived(1);
        let (directory, control) = (self.cluster.dir.path("mds1"), self.control("mds1"));
        self.cluster.kill("mds1");
        fs::remove_dir_all(&directory).unwrap();
        self.shell(&format!("p restore-metadata --from-chunk-servers -r {directory} -a {}", control["addr"]));
        shrink_journal(&directory);
        start(&self.cluster, self.newest());
        self.shell("p recovery --finish");
    }

    fn control(&self, server: &str) -> Value {
        let text = fs::read_to_string(self.cluster.dir.path(&format!("{server}/control.json"))).unwrap();
        serde_json::from_str(&text).unwrap()
    }

    pub fn await_empty(&self) {
        wait_until("all space has returned", LONG, || {
            let stat = self.cluster.json(&["stat"]);
            let number = |value: &Value| value.as_u64().expect("a number");
            let active = stat["cs"].as_array().expect("a list").iter().filter(|cs| cs["status"] == "active");
            let used: u64 = active.map(|cs| number(&cs["total_bytes"]) - number(&cs["free_bytes"])).sum();
            stat["chunks"]["total"] == 0 && stat["chunks"]["deleting"] == 0 && used <= MAX_EMPTY_BYTES
        });
    }
}
