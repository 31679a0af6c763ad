//! Shared by tests with real processes on one machine: clusters made by `pstorage local`, and loads with known content.
#![allow(dead_code)] // Each test file uses a part of it.

pub use pstorage_tests::processes::*;
use pstorage_tests::real::is_running;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// A cluster below a directory of its own; stopped and removed when this is dropped, also if the test fails.
pub struct Cluster {
    pub dir: Dir,
}

impl Cluster {
    pub fn new(name: &str) -> Cluster {
        Cluster { dir: Dir::new(name) }
    }

    pub fn root(&self) -> &str {
        self.dir.0.to_str().expect("a path of plain characters")
    }

    pub fn ok(&self, args: &[&str]) -> String {
        self.text_of(args, run("pstorage", args))
    }

    fn text_of(&self, args: &[&str], ended: Ended) -> String {
        assert!(ended.code == 0, "pstorage {args:?}:\n{}{}", ended.text, self.logs());
        ended.text
    }

    /// Runs a command of the cluster's administrator. Returns its output.
    pub fn admin(&self, args: &[&str]) -> String {
        self.text_of(args, self.try_admin(args))
    }

    /// The same for a command that may fail.
    pub fn try_admin(&self, args: &[&str]) -> Ended {
        let etc = self.dir.path("etc");
        run("pstorage", &[&["-c", "local", "--etc", &etc], args].concat())
    }

    pub fn json(&self, args: &[&str]) -> serde_json::Value {
        let text = self.admin(&[&["--json"], args].concat());
        serde_json::from_str(&text).unwrap_or_else(|e| panic!("{args:?}: {e} in {text}"))
    }

    /// Starts the cluster. If there is none yet, makes a small one.
    pub fn up(&self) {
        self.up_with(&["--capacity", "1G"]);
    }

    pub fn up_with(&self, args: &[&str]) {
        self.ok(&[&["local", "up", self.root()], args].concat());
    }

    pub fn down(&self) {
        self.ok(&["local", "down", self.root()]);
    }

    pub fn check(&self) {
        self.admin(&["check"]);
    }

    /// One repair must suffice. It exits with 1 if it has found damage, so a second pass gives the verdict.
    pub fn repair(&self) {
        self.wait_healthy();
        let repair = self.try_admin(&["check", "--repair"]);
        self.wait_healthy();
        let check = self.try_admin(&["check"]);
        assert_eq!(check.code, 0, "{}after this repair:\n{}", check.text, repair.text);
    }

    pub fn mnt(&self, name: &str) -> PathBuf {
        self.dir.0.join("mnt").join(name)
    }

    pub fn pid(&self, name: &str) -> u32 {
        let file = self.dir.0.join("run").join(format!("{name}.pid"));
        let text = fs::read_to_string(&file).unwrap_or_else(|e| panic!("{}: {e}", file.display()));
        text.trim().parse().expect("a process number")
    }

    /// The process that serves the mount. `pid("mount")` is its supervisor, whose death ends the mount.
    pub fn serving_pid(&self) -> u32 {
        serving_pid(&self.mnt(""))
    }

    /// Sends a service started by `local up` a signal such as `-9`.
    pub fn signal(&self, name: &str, signal: &str) {
        send(signal, self.pid(name));
    }

    pub fn kill(&self, name: &str) {
        self.kill_all(&[name]);
    }

    /// Returns when they have ended.
    pub fn kill_all(&self, names: &[impl AsRef<str>]) {
        let mut pids: Vec<u32> = names.iter().map(|name| self.pid(name.as_ref())).collect();
        // A mount's serving process dies with its supervisor.
        let children = |pid: &u32| fs::read_to_string(format!("/proc/{pid}/task/{pid}/children")).ok();
        let children = pids.iter().filter_map(children).collect::<Vec<_>>().join(" ");
        pids.iter().for_each(|pid| send("-9", *pid));
        pids.extend(children.split_whitespace().filter_map(|pid| pid.parse::<u32>().ok()));
        wait_until("the killed to end", Duration::from_secs(60), || {
            !pids.iter().any(|pid| is_running(*pid as i32))
        });
    }

    /// Waits until every chunk has all its replicas, and all servers are there.
    pub fn wait_healthy(&self) {
        let began = Instant::now();
        loop {
            let stat = self.json(&["stat"]);
            if is_healthy(&stat) {
                return;
            }
            let waited = began.elapsed();
            assert!(waited < Duration::from_secs(240), "not healthy again: {stat:#}{}", self.logs());
            std::thread::sleep(Duration::from_millis(100));
        }
    }

    /// Waits until the clients have returned all leases, which they do a moment after a close.
    pub fn wait_leases_returned(&self) {
        wait_until("all leases have ended", Duration::from_secs(60), || {
            let stat = self.json(&["stat"]);
            let clients = stat["clients"].as_array().expect("a list");
            !clients.is_empty() && clients.iter().all(|client| client["leases"] == 0)
        });
    }

    /// Waits until the archive has every change that was made before this call, and at least so many holders.
    pub fn wait_archived(&self, holders: usize) {
        // The lag of a change begins at the master's next tick.
        const TICKED_WITHIN_MS: u64 = 200;
        let began = Instant::now();
        wait_until("the archive to catch up", Duration::from_secs(60), || {
            let waited_ms = began.elapsed().as_millis() as u64;
            // Any warning makes the command fail.
            let text = self.try_admin(&["--json", "health"]).text;
            let health: serde_json::Value = serde_json::from_str(&text).expect(&text);
            let archive = &health["archive"];
            archive["lag_ms"].as_u64().expect("a number") + TICKED_WITHIN_MS < waited_ms
                && archive["holders"].as_array().expect("a list").len() >= holders
        });
    }

    /// For a test that must not lose a chunk server only because that has waited for a core.
    pub fn tolerate_silence(&self) {
        self.admin(&["set-config", "net.silence.timeout=5000"]);
    }

    /// The number of the master among the metadata servers.
    pub fn master(&self) -> u64 {
        master_of(&self.json(&["stat"])).expect("there is a master")
    }

    /// The last lines of every log, for the message of a failed test.
    pub fn logs(&self) -> String {
        let mut all = String::new();
        for n in 1..=3 {
            all += &self.log(&format!("cs{n}/logs/csd.log"));
            all += &self.log(&format!("mds{n}/logs/mdsd.log"));
        }
        all + &self.log("logs/mount.log")
    }

    fn log(&self, file: &str) -> String {
        log_tail(&self.dir.0.join(file), 12)
    }

    /// Fails if a process or a mount of the cluster is left.
    pub fn assert_gone(&self) {
        let left = processes_naming(self.root());
        assert!(left.is_empty(), "processes are left: {left:?}");
        let mounts = fs::read_to_string("/proc/self/mounts").expect("mounts");
        assert!(!mounts.contains(self.root()), "a mount is left");
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if std::thread::panicking() {
            for command in ["stat", "get-event"] {
                eprintln!("--- {command}\n{}", self.try_admin(&[command]).text);
            }
            eprintln!("{}", self.logs());
        }
        // Kill everything at once: the servers need not hand over their work.
        kill_below(&self.dir.0);
        run("pstorage", &["local", "down", self.root()]);
    }
}

/// The process that serves the mount at `dir`.
pub fn serving_pid(dir: &Path) -> u32 {
    let text = fs::read_to_string(dir.join(".pstorage.info/pid")).expect("the mount answers");
    text.trim().parse().expect("a process number")
}

/// A cluster of one metadata server, made by hand, without a mount.
pub struct Bare {
    pub dir: Dir,
    pub port: u16,
    pub mds: Option<Running>,
}

impl Bare {
    pub fn new(name: &str) -> Bare {
        Bare::at(name, "127.0.0.1")
    }

    pub fn at(name: &str, ip: &str) -> Bare {
        let (dir, port) = (Dir::new(name), free_ports());
        // `report.rs` looks for this word.
        fs::write(dir.path("password"), "plant-Password-of-the-cluster\n").expect("written");
        let bare = Bare { dir, port, mds: None };
        let (addr, mds, password) = (format!("{ip}:{port}"), bare.dir.path("mds"), bare.dir.path("password"));
        bare.admin(&["make-mds", "-I", "-a", &addr, "-r", &mds, "--password-file", &password]).ok();
        shrink_journal(&mds);
        bare
    }

    pub fn start(mut self) -> Bare {
        let (mds, etc) = (self.dir.path("mds"), self.dir.path("etc"));
        self.mds = Some(Running::start("pstorage-mdsd", &["-r", &mds, "--etc", &etc]));
        wait_until("a master", Duration::from_secs(20), || self.admin(&["stat"]).code == 0);
        self
    }

    pub fn admin(&self, args: &[&str]) -> Ended {
        let etc = self.dir.path("etc");
        run("pstorage", &[&["-c", "bare", "--etc", &etc], args].concat())
    }

    pub fn daemon(&self, program: &str, dir: &str) -> Ended {
        run(program, &["-r", &self.dir.path(dir), "--etc", &self.dir.path("etc")])
    }

    /// Makes a chunk server in `cs` and starts it. Returns when it is active and all its files exist.
    pub fn start_cs(&self) -> Running {
        self.start_cs_with(&[])
    }

    /// The same with these variables in its environment.
    pub fn start_cs_with(&self, env: &[(&str, &str)]) -> Running {
        let cs = self.dir.path("cs");
        let shape = ["--shards", "1", "--capacity", "256M", "--journal-size", "4M"];
        self.admin(&[&["make-cs", "-r", &cs], &shape[..]].concat()).ok();
        let running = Running::start_with("pstorage-csd", &["-r", &cs, "--etc", &self.dir.path("etc")], env);
        wait_until("the chunk server is active", Duration::from_secs(20), || {
            self.admin(&["--json", "stat"]).text.contains("\"active\"")
                && Path::new(&cs).join("shards-made").exists()
        });
        running
    }
}

/// A file that is written piece by piece, each piece synced, while something happens to the cluster.
pub struct Load {
    file: Option<File>,
    /// The last acknowledged value of each piece; 0: none.
    pieces: Vec<u64>,
    next: u64,
    pub longest: Duration,
}

/// Pieces of a load, and blocks of a piece.
const PIECES: u64 = 64;
const PIECE_BLOCKS: usize = 4;

impl Load {
    pub fn new(path: &Path) -> Load {
        let file = File::create(path).unwrap_or_else(|e| panic!("{}: {e}", path.display()));
        Load { file: Some(file), pieces: vec![0; PIECES as usize], next: 1, longest: Duration::ZERO }
    }

    /// Writes and syncs the next piece; it must succeed.
    pub fn step(&mut self) {
        use std::os::unix::fs::FileExt;
        let (value, at) = (self.next, self.next % PIECES);
        let began = Instant::now();
        let offset = at * (PIECE_BLOCKS * 4096) as u64;
        let file = self.file.as_ref().expect("the load was not closed");
        file.write_all_at(&pattern(value, PIECE_BLOCKS), offset).expect("writes go on");
        file.sync_data().expect("syncs go on");
        self.longest = self.longest.max(began.elapsed());
        self.pieces[at as usize] = value;
        self.next += 1;
    }

    pub fn run_for(&mut self, time: Duration) {
        let began = Instant::now();
        while began.elapsed() < time {
            self.step();
        }
    }

    /// Closes the file, which returns its lease. The lease of a killed client would last for a while.
    pub fn close(&mut self) {
        self.file = None;
    }

    /// Continues with a file that was closed.
    pub fn reopen(&mut self, path: &Path) {
        let file = fs::OpenOptions::new().write(true).open(path);
        self.file = Some(file.unwrap_or_else(|e| panic!("{}: {e}", path.display())));
    }

    /// Reads everything back, and fails if acknowledged data is missing.
    pub fn verify(&self, path: &Path) {
        let got = read(path);
        for (at, value) in self.pieces.iter().enumerate().filter(|(_, value)| **value != 0) {
            let from = at * PIECE_BLOCKS * 4096;
            let piece = &got[from..from + PIECE_BLOCKS * 4096];
            assert!(piece == pattern(*value, PIECE_BLOCKS), "piece {at} does not hold value {value}");
        }
    }
}
