//! Real processes for tests: our programs, run and watched, directories that are removed, and known contents.

use nix::mount::{MntFlags, umount2};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::fs::{self, File};
use std::io::{Read, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::{Mutex, Once};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

pub use host::testing::{skipped, skipped_case};

/// The variable that names the machine's own network namespace, for a test that runs in another one (`isolate`).
pub const OUTER_NETWORK: &str = "PSTORAGE_TEST_OUTER_NETWORK";

/// The directory with all programs: the one that `cargo xtask` names, or else that of this test's profile.
pub fn programs() -> PathBuf {
    if let Some(dir) = std::env::var_os("PSTORAGE_TEST_PROGRAMS") {
        // The kernel lists mounts by their real paths, and some lie below this directory.
        return std::fs::canonicalize(&dir).unwrap_or_else(|_| dir.into());
    }
    static BUILD: Once = Once::new();
    BUILD.call_once(|| {
        // For a test that is started by hand, such as in a debugger.
        if std::env::var_os("PSTORAGE_TEST_PROGRAMS_BUILT").is_some() {
            return;
        }
        let mut cargo = Command::new(env!("CARGO"));
        // With a test among the targets, libraries have the same features as in `cargo test`, and are not rebuilt.
        cargo
            .args(["build", "--workspace", "--bins", "--test", "simulator"])
            .current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/.."));
        if !cfg!(debug_assertions) {
            cargo.arg("--release");
        }
        // Cargo's variables about this test would make it rebuild crates that read them (ring).
        let of_this_test = |name: &std::ffi::OsStr| {
            let name = name.to_string_lossy();
            ["CARGO_PKG_", "CARGO_MANIFEST_", "CARGO_CRATE_", "CARGO_BIN_"]
                .iter()
                .any(|p| name.starts_with(p))
        };
        std::env::vars_os().map(|(name, _)| name).filter(|name| of_this_test(name)).for_each(|name| {
            cargo.env_remove(name);
        });
        assert!(cargo.status().expect("cargo runs").success(), "the programs do not build");
    });
    // target/PROFILE/deps/TEST or target/PROFILE/PROGRAM.
    let own = std::env::current_exe().expect("this program is a file");
    let dir = own.parent().expect("a file is in a directory");
    if dir.ends_with("deps") { dir.parent().expect("target/PROFILE").into() } else { dir.into() }
}

/// A test's directory `NAME-PID`; removed at the end, or by the next test program if this one is killed.
pub struct Dir(pub PathBuf);

const IN_MEMORY: &str = "/dev/shm/pstorage-tests";
/// Memory for the directory of one test: its servers' journals take up to 400 MB, its data up to 1 GB.
const MEMORY_BYTES: u64 = 2 << 30;

/// Directories of tests on the same file system as the sources, and kept logs.
pub fn disk_dir() -> PathBuf {
    programs().join("cluster-tests")
}

/// Whether the directories of all tests that run at once fit into memory, and servers can have their files there: they
/// need direct I/O, which Linux has for tmpfs since 6.6.
fn fit_into_memory() -> bool {
    let tests = std::thread::available_parallelism().map_or(1, usize::from) as u64;
    let is_enough = |free_bytes: u64| free_bytes >= tests * MEMORY_BYTES;
    let told = fs::read_to_string("/proc/meminfo").unwrap_or_default();
    let available = told.lines().find_map(|line| line.strip_prefix("MemAvailable:")?.strip_suffix(" kB"));
    let available_kb = available.and_then(|kb| kb.trim().parse::<u64>().ok()).unwrap_or(0);
    let dir = Path::new(IN_MEMORY);
    is_enough(available_kb << 10)
        && fs::create_dir_all(dir).is_ok()
        && shards::host::space(dir).is_ok_and(|(_, free_bytes)| is_enough(free_bytes))
        && shards::host::supports_direct_io(dir).unwrap_or(false)
}

impl Dir {
    /// In memory, if there is enough: tests would mostly wait for the disk, and kill -9 loses nothing in memory either.
    pub fn new(name: &str) -> Dir {
        Dir::below(if fit_into_memory() { IN_MEMORY.into() } else { disk_dir() }, name)
    }

    pub fn on_disk(name: &str) -> Dir {
        Dir::below(disk_dir(), name)
    }

    fn below(parent: PathBuf, name: &str) -> Dir {
        static SWEPT: Once = Once::new();
        SWEPT.call_once(sweep);
        let dir = parent.join(format!("{name}-{}", std::process::id()));
        let _ = fs::remove_dir_all(&dir);
        fs::create_dir_all(&dir).expect("a directory can be made");
        Dir(dir)
    }

    pub fn path(&self, name: &str) -> String {
        self.0.join(name).to_str().expect("a path of plain characters").into()
    }
}

impl Drop for Dir {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.0);
    }
}

/// Ends and removes what killed test programs have left: processes, mounts and directories.
fn sweep() {
    for left in [disk_dir(), IN_MEMORY.into()].into_iter().flat_map(fs::read_dir).flatten().flatten() {
        let (dir, name) = (left.path(), left.file_name().to_string_lossy().into_owned());
        let pid = name.rsplit('-').next().and_then(|pid| pid.parse::<u32>().ok());
        let is_dead = pid.is_some_and(|pid| !Path::new(&format!("/proc/{pid}")).exists());
        if is_dead && !name.starts_with("logs-") {
            kill_below(&dir);
            unmount_below(&dir);
            let _ = fs::remove_dir_all(&dir);
        }
    }
}

/// Kills all processes that have `dir`, or a path below it, among their arguments.
pub fn kill_below(dir: &Path) {
    for (pid, line) in processes() {
        if line.split('\0').any(|word| Path::new(word).starts_with(dir)) {
            let _ = kill(Pid::from_raw(pid), Signal::SIGKILL);
        }
    }
}

/// Numbers and command lines (with NUL between words) of all processes.
fn processes() -> impl Iterator<Item = (i32, String)> {
    fs::read_dir("/proc").expect("/proc").flatten().filter_map(|process| {
        let pid = process.file_name().to_str()?.parse::<i32>().ok()?;
        let line = fs::read(process.path().join("cmdline")).ok()?;
        Some((pid, String::from_utf8_lossy(&line).into_owned()))
    })
}

/// Unmounts everything below `dir`, innermost first.
pub fn unmount_below(dir: &Path) {
    let mounts = fs::read_to_string("/proc/self/mounts").unwrap_or_default();
    let unescaped = |point: &str| PathBuf::from(point.replace(r"\011", "\t").replace(r"\012", "\n"));
    let points = mounts.lines().filter_map(|l| l.split(' ').nth(1)).map(unescaped);
    let mut below: Vec<PathBuf> = points.filter(|p| p.starts_with(dir)).collect();
    below.sort();
    for point in below.iter().rev() {
        if let Err(error) = umount2(point, MntFlags::MNT_DETACH | MntFlags::UMOUNT_NOFOLLOW) {
            eprintln!("unmounting {}: {error}", point.display());
        }
    }
}

/// How a program ended, and its output.
#[derive(Debug)]
pub struct Ended {
    pub code: i32,
    pub text: String,
    pub took: Duration,
}

/// Runs a program of ours to its end. Fails if it does not end in time.
pub fn run(program: &str, args: &[&str]) -> Ended {
    run_command(Command::new(programs().join(program)).args(args))
}

fn read_all(mut pipe: impl Read + Send + 'static) -> JoinHandle<Vec<u8>> {
    std::thread::spawn(move || {
        let mut bytes = Vec::new();
        pipe.read_to_end(&mut bytes).expect("a pipe can be read");
        bytes
    })
}

pub fn run_command(command: &mut Command) -> Ended {
    let began = Instant::now();
    let shown = format!("{command:?}");
    let mut child = command
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .env_remove("PSTORAGE_NAME")
        .env_remove("PSTORAGE_ETC")
        .spawn()
        .unwrap_or_else(|e| panic!("{shown}: {e}"));
    // Read while it runs: it would stop at a full pipe.
    let stdout = read_all(child.stdout.take().expect("a pipe"));
    let stderr = read_all(child.stderr.take().expect("a pipe"));
    while child.try_wait().expect("it can be waited for").is_none() {
        if began.elapsed() > Duration::from_secs(240) {
            let _ = child.kill();
            let _ = child.wait();
            panic!("{shown} does not end");
        }
        std::thread::sleep(Duration::from_millis(5));
    }
    let status = child.wait().expect("it has ended");
    let [stdout, stderr] = [stdout, stderr].map(|reader| reader.join().expect("its output can be read"));
    let text = format!("{}{}", String::from_utf8_lossy(&stdout), String::from_utf8_lossy(&stderr));
    Ended { code: status.code().unwrap_or(-1), text, took: began.elapsed() }
}

impl Ended {
    /// Checks that it failed with a message for users: one that contains all `parts`, and no internals.
    pub fn refused(&self, parts: &[&str]) -> &Ended {
        assert!(self.code > 0, "should have failed: {}", self.text);
        assert!(!self.text.contains("panicked") && !self.text.contains("RUST_BACKTRACE"), "{}", self.text);
        for part in parts {
            assert!(self.text.contains(part), "'{part}' is not in:\n{}", self.text);
        }
        self
    }

    pub fn ok(&self) -> &str {
        assert!(self.code == 0, "exit code {}:\n{}", self.code, self.text);
        &self.text
    }
}

/// Shrinks a new metadata server's journal to that of a local cluster, as its first start writes all of it.
pub fn shrink_journal(mds_dir: &str) {
    let path = Path::new(mds_dir).join("control.json");
    let text = fs::read_to_string(&path).unwrap_or_else(|e| panic!("{}: {e}", path.display()));
    let mut control: serde_json::Value = serde_json::from_str(&text).expect("a server's card is JSON");
    control["journal_bytes"] = (64u64 << 20).into();
    fs::write(&path, control.to_string()).expect("written");
}

/// A free port with a free one above it. No port is returned twice, since its server may not listen yet.
pub fn free_ports() -> u16 {
    static GIVEN: Mutex<Vec<u16>> = Mutex::new(Vec::new());
    let mut given = GIVEN.lock().expect("no panic under this lock");
    loop {
        let port = shards::host::free_ports().expect("two free ports in a row");
        if given.iter().all(|other| other.abs_diff(port) > 1) {
            given.push(port);
            return port;
        }
    }
}

/// A process that is killed with the value that owns it.
pub struct Running(pub Child);

impl Running {
    pub fn start(program: &str, args: &[&str]) -> Running {
        Running::start_with(program, args, &[])
    }

    pub fn start_with(program: &str, args: &[&str], env: &[(&str, &str)]) -> Running {
        let child = Command::new(programs().join(program))
            .args(args)
            .envs(env.iter().copied())
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .unwrap_or_else(|e| panic!("{program}: {e}"));
        Running(child)
    }

    pub fn signal(&self, signal: &str) {
        send(signal, self.0.id());
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

pub fn send(signal: &str, pid: u32) {
    let sent = Command::new("kill").args([signal, &pid.to_string()]).status().expect("kill runs");
    assert!(sent.success(), "kill {signal} {pid}");
}

/// What the main thread of a process has started. For a mount's supervisor that is the serving process.
pub fn children_of(pid: u32) -> Vec<Pid> {
    let listed = fs::read_to_string(format!("/proc/{pid}/task/{pid}/children")).unwrap_or_default();
    listed.split_whitespace().filter_map(|child| child.parse().ok()).map(Pid::from_raw).collect()
}

/// Stops all threads of a process; SIGCONT continues them. Does not use a child process, which would also have the
/// test's files open, and close them.
pub fn halt(pid: u32) -> Pid {
    let process = Pid::from_raw(pid as i32);
    kill(process, Signal::SIGSTOP).expect("it runs");
    // They stop one after the other.
    let stands_still = |thread: fs::DirEntry| {
        let stat = fs::read_to_string(thread.path().join("stat")).unwrap_or_default();
        // 4711 (name) T …
        stat.rsplit_once(") ").is_some_and(|(_, rest)| rest.starts_with('T'))
    };
    wait_until("all its threads stand still", Duration::from_secs(20), || {
        fs::read_dir(format!("/proc/{pid}/task")).expect("it runs").flatten().all(stands_still)
    });
    process
}

/// Whether all servers are there and all chunks have all their replicas, by the JSON of `stat`.
pub fn is_healthy(stat: &serde_json::Value) -> bool {
    let all = |list: &str, good: &dyn Fn(&serde_json::Value) -> bool| {
        stat[list].as_array().is_some_and(|l| l.iter().all(good))
    };
    all("mds", &|m| m["available"] == true)
        && all("cs", &|c| c["status"] == "active" || c["status"] == "dropped")
        && stat["chunks"]["healthy"] == stat["chunks"]["total"]
}

/// The number of the master among the metadata servers, by the JSON of `stat`.
pub fn master_of(stat: &serde_json::Value) -> Option<u64> {
    stat["mds"].as_array()?.iter().find(|m| m["master"] == true)?["mds"].as_u64()
}

/// The descriptors of a process whose targets in `/proc` begin with `kind`, such as `socket:`.
pub fn descriptors_of(pid: u32, kind: &str) -> Vec<i32> {
    let all = fs::read_dir(format!("/proc/{pid}/fd")).expect("it runs").flatten();
    all.filter(|fd| fs::read_link(fd.path()).is_ok_and(|to| to.to_string_lossy().starts_with(kind)))
        .map(|fd| fd.file_name().to_string_lossy().parse().expect("a number"))
        .collect()
}

/// Waits for something that takes less than `within` on an idle machine; on a busy one it may take four times as long.
pub fn wait_until(what: &str, within: Duration, mut ready: impl FnMut() -> bool) {
    let began = Instant::now();
    while !ready() {
        assert!(began.elapsed() < within * 4, "{what}: not within {:?}", within * 4);
        // Most checks start a program, so a long wait checks less often.
        std::thread::sleep(
            (began.elapsed() / 8).clamp(Duration::from_millis(50), Duration::from_millis(250)),
        );
    }
}

/// The time limit for something fast, on this machine as it is now. `idle` is the limit for the idle machine that it
/// was set on. The result is larger if a piece of pure computing takes longer than it did there, or if threads
/// have queued for the cores in the last minute: the load that caused a stall may be over by now.
pub fn at_most(idle: Duration) -> Duration {
    const STEPS: u64 = 20_000_000;
    const STEPS_TOOK: Duration = Duration::from_millis(30);
    let began = Instant::now();
    let sum = (0..STEPS).fold(1u64, |x, n| std::hint::black_box((x ^ n).wrapping_mul(0x9e37_79b9_7f4a_7c15)));
    std::hint::black_box(sum);
    let slowness = began.elapsed().div_duration_f64(STEPS_TOOK);
    let loads = fs::read_to_string("/proc/loadavg").expect("/proc");
    let load: f64 = loads.split(' ').next().and_then(|load| load.parse().ok()).expect("a load average");
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    idle.mul_f64(slowness.max(load / cores as f64).clamp(1.0, 10.0))
}

/// Command lines of processes that contain `text`, without zombies.
pub fn processes_naming(text: &str) -> Vec<String> {
    processes().map(|(_, line)| line.replace('\0', " ")).filter(|line| line.contains(text)).collect()
}

/// The last lines of a log, for the message of a failed test.
pub fn log_tail(path: &Path, lines: usize) -> String {
    let text = fs::read_to_string(path).unwrap_or_default();
    let all: Vec<&str> = text.lines().collect();
    format!("\n--- {}\n{}", path.display(), all[all.len().saturating_sub(lines)..].join("\n"))
}

/// Bytes that differ in every block and with every seed.
pub fn pattern(seed: u64, blocks: usize) -> Vec<u8> {
    let mut out = Vec::with_capacity(blocks * 4096);
    for block in 0..blocks as u64 {
        let mut x = (seed << 32 | block).wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1;
        for _ in 0..512 {
            x ^= x << 13;
            x ^= x >> 7;
            x ^= x << 17;
            out.extend(x.to_le_bytes());
        }
    }
    out
}

/// Like [`pattern`], but most blocks end with zeros: LZ4 leaves about 60 % of it, and one group in five gains nothing.
pub fn compressible(seed: u64, blocks: usize) -> Vec<u8> {
    let mut out = pattern(seed, blocks);
    for (nth, block) in out.chunks_mut(4096).enumerate() {
        block[[4096, 300, 2500, 1500, 3000][(nth / 4 + seed as usize) % 5]..].fill(0);
    }
    out
}

pub fn write_synced(path: &Path, bytes: &[u8]) {
    let mut file = File::create(path).unwrap_or_else(|e| panic!("{}: {e}", path.display()));
    file.write_all(bytes).expect("written");
    file.sync_all().expect("synced");
}

pub fn read(path: &Path) -> Vec<u8> {
    let mut bytes = Vec::new();
    // Bypass the kernel's page cache, which may hold what was written here.
    let mut open = File::options();
    let mut file = open.read(true).custom_flags(nix::libc::O_DIRECT).open(path).expect("opens");
    file.read_to_end(&mut bytes).expect("reads");
    bytes
}
