//! A cluster in a network namespace of its own, in which each process can be the program of another release. The
//! namespace makes fixed ports safe: metadata servers keep their addresses in their log.

use crate::common::{
    Dir, Ended, Running, children_of, is_healthy, kill_below, log_tail, run_command, unmount_below,
};
use nix::sched::{CloneFlags, unshare};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::Value;
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant, SystemTime};

pub const CLUSTER: &str = "pcs1";
pub const SERVERS: [&str; 6] = ["mds1", "mds2", "mds3", "cs1", "cs2", "cs3"];
pub const GATEWAY: &str = "gateway";
pub const PORTAL_PORT: u16 = 3260;
const TIMEOUT: Duration = Duration::from_secs(180);
/// A snapshot is due when half of the journal is used: after about 250 changes.
const MDS_JOURNAL_BYTES: u64 = 2 << 20;

/// Runs `work` in a new network namespace that has only the loopback interface. Its threads and children inherit it.
pub fn isolated(work: impl FnOnce() + Send) {
    let in_namespace = || {
        unshare(CloneFlags::CLONE_NEWNET).expect("a network namespace (needs root, like the mounts)");
        shards::tap::loopback_up().expect("the loopback interface");
        work();
    };
    if let Err(panic) = std::thread::scope(|scope| scope.spawn(in_namespace).join()) {
        std::panic::resume_unwind(panic);
    }
}

pub fn files_below(dir: &Path) -> Vec<PathBuf> {
    let paths = fs::read_dir(dir).expect("a directory").map(|entry| entry.expect("an entry").path());
    paths.flat_map(|path| if path.is_dir() { files_below(&path) } else { vec![path] }).collect()
}

pub struct Site {
    /// The programs that administer the cluster, and that [`Site::start`] starts.
    pub programs: PathBuf,
    /// Added to the environment of each program.
    pub variables: Vec<(&'static str, String)>,
    running: BTreeMap<String, Running>,
    pub dir: Dir,
}

impl Site {
    /// An empty directory. Call this within [`isolated`].
    pub fn new(name: &str, programs: &Path) -> Site {
        Site {
            programs: programs.into(),
            variables: Vec::new(),
            running: BTreeMap::new(),
            dir: Dir::new(name),
        }
    }

    /// Creates and starts [`SERVERS`], with a password and replicas 3:2. `cs1` has two shards; `cs1` and `cs2` have their
    /// journals and read caches in `ssd`.
    pub fn create(name: &str, programs: &Path) -> Site {
        Site::create_with(name, programs, Vec::new())
    }

    pub fn create_with(name: &str, programs: &Path, variables: Vec<(&'static str, String)>) -> Site {
        let mut site = Site::new(name, programs);
        site.variables = variables;
        let (password, ssd) = (site.path("password"), site.path("ssd"));
        fs::write(&password, "the password of the cluster\n").expect("written");
        fs::create_dir(&ssd).expect("a directory");
        for n in 1..=3 {
            let name = format!("mds{n}");
            let how =
                if n == 1 { format!("make-mds -I --password-file {password}") } else { "add-mds".into() };
            site.admin(&format!("{how} -a 127.0.0.1:25{n}0 -r {}", site.path(&name))).ok();
            site.shrink_journal(&name);
            if n == 1 {
                site.sign_license();
            }
            site.start(&name);
            site.wait("the metadata server votes", |site| {
                let all = site.stat()["mds"].as_array().cloned().unwrap_or_default();
                all.iter().filter(|mds| mds["voter"] == true && mds["available"] == true).count() == n
            });
        }
        site.admin("set-attr / replicas=3:2 failure-domain=disk").ok();
        let on_ssd = format!("--journal {ssd} --cache {ssd} --cache-size 8M");
        for (name, shards, more) in [("cs1", 2, on_ssd.as_str()), ("cs2", 1, &on_ssd), ("cs3", 1, "")] {
            let shape = format!("--shards {shards} --capacity 1G --journal-size 8M {more}");
            site.admin(&format!("make-cs -a 127.0.0.1 -r {} {shape}", site.path(name))).ok();
            site.start(name);
        }
        site.wait_healthy();
        site
    }

    pub fn shrink_journal(&self, mds: &str) {
        self.configure(mds, "journal_bytes", MDS_JOURNAL_BYTES);
    }

    /// Changes a setting of a stopped server.
    pub fn configure(&self, server: &str, key: &str, value: u64) {
        let path = self.dir.0.join(server).join("control.json");
        let mut control: Value =
            serde_json::from_slice(&fs::read(&path).expect("it is there")).expect("JSON");
        control[key] = value.into();
        fs::write(&path, format!("{control:#}\n")).expect("written");
    }

    pub fn path(&self, name: &str) -> String {
        self.dir.path(name)
    }

    /// A program with the words of `line` as its arguments. Only the site's directory may contain spaces.
    pub fn command(&self, program: &str, line: &str) -> Command {
        let root = self.dir.0.to_str().expect("a path of plain characters");
        let mut command = Command::new(self.programs.join(program));
        command.args(line.replace(root, "\0").split_whitespace().map(|word| word.replace('\0', root)));
        command.current_dir(root).env_remove("PSTORAGE_NAME").env_remove("PSTORAGE_ETC");
        command.envs(self.variables.iter().cloned());
        command
    }

    /// The arguments that name the cluster.
    pub fn cluster_arguments(&self) -> String {
        format!("-c {CLUSTER} --etc {}", self.path("etc"))
    }

    pub fn admin(&self, line: &str) -> Ended {
        run_command(&mut self.command("pstorage", &format!("{} {line}", self.cluster_arguments())))
    }

    /// Null if the command has printed no JSON.
    pub fn json(&self, line: &str) -> serde_json::Value {
        serde_json::from_str(&self.admin(&format!("--json {line}")).text).unwrap_or_default()
    }

    pub fn iscsi_command(&self, line: &str) -> Command {
        let (cluster, socket) = (self.cluster_arguments(), self.path("gateway.sock"));
        self.command("pstorage-iscsi", &format!("{cluster} --socket {socket} {line}"))
    }

    pub fn iscsi(&self, line: &str) -> Ended {
        run_command(&mut self.iscsi_command(line))
    }

    /// Creates an account for CHAP.
    pub fn create_account(&self, user: &str, secret: &str) {
        fs::write(self.path("secret"), format!("{secret}\n")).expect("written");
        let mut command = self.iscsi_command(&format!("account-create -u {user} --secret-stdin"));
        let ended =
            command.stdin(File::open(self.path("secret")).expect("it is there")).output().expect("it runs");
        assert!(ended.status.success(), "{ended:?}");
    }

    /// Signs a license that never expires into `license.txt`, with a key that metadata servers trust from their next start.
    fn sign_license(&self) {
        let license = |line: &str| self.command("pstorage-license", line);
        let public_key = license("new-key maker.key").output().expect("it runs").stdout;
        fs::write(self.path("etc/license-makers"), public_key).expect("written");
        run_command(&mut license(
            "sign --key maker.key --number PS.1 --owner Owner --capacity 1T -o license.txt",
        ))
        .ok();
    }

    /// The JSON of `stat`; null while there is no master.
    pub fn stat(&self) -> Value {
        serde_json::from_str(&self.admin("--json stat").text).unwrap_or_default()
    }

    /// Starts a process, with its output in `logs/NAME.log`.
    pub fn spawn(&mut self, name: &str, program: &str, line: &str) {
        assert!(!self.running.contains_key(name), "{name} runs already");
        fs::create_dir_all(self.path("logs")).expect("a directory");
        let log = File::options().create(true).append(true).open(self.log(name)).expect("a log");
        let mut command = self.command(program, line);
        command.stdin(Stdio::null()).stdout(log.try_clone().expect("a descriptor")).stderr(log);
        self.running
            .insert(name.into(), Running(command.spawn().unwrap_or_else(|e| panic!("{command:?}: {e}"))));
    }

    pub fn log(&self, name: &str) -> PathBuf {
        self.dir.0.join(format!("logs/{name}.log"))
    }

    /// The address at which one of [`SERVERS`] serves its metrics.
    pub fn metrics_address(server: &str) -> String {
        format!("127.0.0.1:{}", 9600 + SERVERS.iter().position(|name| *name == server).expect("a server"))
    }

    /// The program of one of [`SERVERS`], and its arguments.
    fn server_line(&self, server: &str) -> (&'static str, String) {
        let program = if server.starts_with("mds") { "pstorage-mdsd" } else { "pstorage-csd" };
        let (dir, etc, metrics) = (self.path(server), self.path("etc"), Site::metrics_address(server));
        (program, format!("-r {dir} --etc {etc} --log - --metrics {metrics}"))
    }

    /// Starts one of [`SERVERS`].
    pub fn start(&mut self, server: &str) {
        let (program, line) = self.server_line(server);
        self.spawn(server, program, &line);
    }

    /// Runs a server that is to refuse its directory.
    pub fn run_server(&self, server: &str) -> Ended {
        let (program, line) = self.server_line(server);
        run_command(&mut self.command(program, &line))
    }

    /// Each file below these directories, with its length and the time of its last change.
    pub fn contents_of(&self, dirs: &[&str]) -> BTreeMap<PathBuf, (u64, SystemTime)> {
        let state = |path: PathBuf| {
            let found = fs::metadata(&path).expect("it is there");
            (path, (found.len(), found.modified().expect("a time")))
        };
        dirs.iter().flat_map(|dir| files_below(&self.dir.0.join(dir))).map(state).collect()
    }

    pub fn start_gateway(&mut self) {
        let (cluster, socket) = (self.cluster_arguments(), self.path("gateway.sock"));
        self.spawn(GATEWAY, "pstorage-iscsid", &format!("{cluster} --socket {socket} --host {GATEWAY}"));
        self.wait("the gateway answers", |site| site.iscsi("state").code == 0);
    }

    /// Mounts the cluster on the directory `name`, and returns that.
    pub fn mount(&mut self, name: &str, options: &str) -> PathBuf {
        self.wait("the cluster has a master", |site| site.stat()["mds"].is_array());
        let (dir, log) = (self.path(name), self.log(name));
        fs::create_dir_all(&dir).expect("a directory");
        let line = format!("{} {dir} -f -l {} {options}", self.cluster_arguments(), log.display());
        self.spawn(name, "pstorage-mount", &line);
        self.wait("the mount answers", |_| Path::new(&dir).join(".pstorage.info/statistics").exists());
        dir.into()
    }

    /// Unmounts, and waits until the mount's process has exited.
    pub fn unmount(&mut self, name: &str) {
        // The children of other tests hold this program's files until they have called exec.
        let dir = self.dir.0.join(name);
        self.wait("the mount is not busy", |_| nix::mount::umount(&dir).is_ok());
        self.reap(name);
    }

    /// Stops a process with SIGTERM.
    pub fn stop(&mut self, name: &str) {
        self.signal(name, Signal::SIGTERM);
        self.reap(name);
    }

    /// Kills processes, all at the same moment.
    pub fn kill(&mut self, names: &[&str]) {
        names.iter().for_each(|name| self.signal(name, Signal::SIGSTOP));
        // A mount's serving process would go on until its supervisor has died.
        let mounts = names.iter().filter(|name| !SERVERS.contains(name));
        for serving in mounts.flat_map(|name| children_of(self.running[*name].0.id())) {
            kill(serving, Signal::SIGSTOP).expect("its parent stands still");
        }
        names.iter().for_each(|name| self.signal(name, Signal::SIGKILL));
        names.iter().for_each(|name| drop(self.running.remove(*name)));
    }

    fn signal(&self, name: &str, signal: Signal) {
        kill(Pid::from_raw(self.running[name].0.id() as i32), signal).expect("it is our child");
    }

    /// Waits until a process has exited with success.
    fn reap(&mut self, name: &str) {
        let mut process = self.running.remove(name).expect("it was started");
        let mut status = None;
        self.wait(&format!("{name} exits"), |_| {
            status = process.0.try_wait().expect("it is our child");
            status.is_some()
        });
        assert!(status.is_some_and(|s| s.success()), "{name}: {status:?}");
    }

    /// Waits until `ready`. Fails at once if a process exits by itself.
    pub fn wait(&mut self, what: &str, mut ready: impl FnMut(&Site) -> bool) {
        let began = Instant::now();
        loop {
            for (name, process) in &mut self.running {
                let status = process.0.try_wait().expect("it is our child");
                assert!(status.is_none(), "{name} has exited ({status:?}) before this: {what}");
            }
            if ready(self) {
                return;
            }
            assert!(began.elapsed() < TIMEOUT, "not within {TIMEOUT:?}: {what}\n{}", self.admin("stat").text);
            std::thread::sleep(Duration::from_millis(100));
        }
    }

    /// Waits until the three chunk servers and all metadata servers are up, and every chunk has all its replicas.
    pub fn wait_healthy(&mut self) {
        self.wait("the cluster is healthy", |site| {
            let stat = site.stat();
            let active = stat["cs"].as_array().into_iter().flatten().filter(|cs| cs["status"] == "active");
            active.count() == 3 && is_healthy(&stat)
        });
    }
}

impl Drop for Site {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let logs = fs::read_dir(self.path("logs")).into_iter().flatten().flatten();
            logs.for_each(|log| eprintln!("{}", log_tail(&log.path(), 15)));
        }
        self.running.clear();
        kill_below(&self.dir.0);
        unmount_below(&self.dir.0);
    }
}
