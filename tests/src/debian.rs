//! Programs from Debian's packages, for tests against the real thing. Nothing is installed on this machine: apt-get fetches
//! the packages with all that they depend on, and they are unpacked below `target/` for later runs. A program and its files
//! are thus all installed or all unpacked, whatever else the machine has.

use crate::processes::{OUTER_NETWORK, programs, wait_until};
use crate::real::is_running;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

pub struct Debian {
    root: PathBuf,
}

impl Debian {
    /// Fetches and unpacks packages, unless all are installed. The error says why that is not possible here.
    pub fn with(packages: &[&str]) -> Result<Debian, String> {
        let are_installed = packages.iter().all(|name| is_installed(name));
        Ok(Debian { root: if are_installed { "/".into() } else { unpack(packages)? } })
    }

    /// Where a file of the packages is, such as `usr/share/qemu`.
    pub fn path(&self, name: &str) -> PathBuf {
        self.root.join(name)
    }

    /// The start of a shell command that runs a program of the packages with its libraries.
    pub fn command(&self, program: &str) -> String {
        let places = ["usr/sbin", "usr/bin", "sbin", "bin"].map(|dir| self.path(dir).join(program));
        let path = places.iter().find(|path| path.exists());
        let path = path.unwrap_or_else(|| panic!("{program} is not in {}", self.root.display()));
        let libs =
            ["usr/lib", "lib"].map(|dir| self.path(&format!("{dir}/{}-linux-gnu", std::env::consts::ARCH)));
        format!("env LD_LIBRARY_PATH={}:{} {}", libs[0].display(), libs[1].display(), path.display())
    }
}

/// Like [`wait_until`], for something that a process must do. Fails as soon as that has exited.
pub fn wait_for_process(pid: u32, what: &str, within: Duration, mut ready: impl FnMut() -> bool) {
    wait_until(what, within, || {
        let was_running = is_running(pid as i32);
        ready() || {
            assert!(was_running, "{what}: process {pid} has exited");
            false
        }
    });
}

/// Returns the directory that stands for `/`.
fn unpack(packages: &[&str]) -> Result<PathBuf, String> {
    let dir = programs().join("debian-packages").join(packages.join("+"));
    let (root, archives, done) = (dir.join("root"), dir.join("archives"), dir.join("complete"));
    fs::create_dir_all(archives.join("partial")).map_err(|e| format!("{}: {e}", archives.display()))?;
    let _unpacking = lock(&dir)?;
    if done.exists() {
        return Ok(root);
    }
    let fetching = lock(&programs().join("debian-packages"))?;
    fetch(packages, &archives).or_else(|_| {
        // The lists may be missing or old.
        run(apt_get().arg("update"))?;
        fetch(packages, &archives)
    })?;
    drop(fetching);
    for entry in fs::read_dir(&archives).map_err(|e| e.to_string())?.flatten() {
        let name = entry.file_name().to_string_lossy().into_owned();
        // The C library must be that of the machine's dynamic loader.
        if name.ends_with(".deb") && !name.starts_with("libc6") {
            run(Command::new("dpkg-deb").arg("-x").arg(entry.path()).arg(&root))?;
        }
    }
    fs::write(&done, "").map_err(|e| format!("{}: {e}", done.display()))?;
    Ok(root)
}

/// With an empty status file apt-get takes nothing for installed. It writes only below `target/`.
fn fetch(packages: &[&str], archives: &Path) -> Result<(), String> {
    let mut apt = apt_get();
    apt.args(["install", "--download-only", "-y", "--no-install-recommends"]);
    let archives = format!("Dir::Cache::Archives={}", archives.display());
    // Parsing the lists takes seconds, and containers turn apt's own cache of them off.
    let lists = format!("Dir::Cache::srcpkgcache={}", programs().join("debian-packages/lists.bin").display());
    for option in
        ["Dir::State::status=/dev/null", "Dir::Cache::pkgcache=", &lists, "Debug::NoLocking=1", &archives]
    {
        apt.args(["-o", option]);
    }
    run(apt.args(packages))
}

/// A test may run in a network namespace of its own, from which the mirror can't be reached.
fn apt_get() -> Command {
    let mut command = with_mirror(120);
    command.args(["apt-get", "-qq"]);
    command
}

/// The start of a command that reaches the mirror, and is ended after this time.
pub fn with_mirror(timeout_s: u32) -> Command {
    let mut command = Command::new("timeout");
    command.arg(timeout_s.to_string());
    if let Ok(namespace) = std::env::var(OUTER_NETWORK) {
        command.args(["nsenter", &format!("--net={namespace}")]);
    }
    command
}

/// Keeps other tests, which may be other processes, out of a directory.
pub(crate) fn lock(dir: &Path) -> Result<fs::File, String> {
    let locked = fs::File::create(dir.join("lock")).and_then(|file| file.lock().map(|()| file));
    locked.map_err(|e| format!("{}: {e}", dir.display()))
}

fn is_installed(package: &str) -> bool {
    let query = Command::new("dpkg-query").args(["-W", "-f", "${db:Status-Status}", package]).output();
    query.is_ok_and(|ended| ended.stdout == b"installed")
}

pub(crate) fn run(command: &mut Command) -> Result<(), String> {
    let shown = format!("{command:?}");
    let ended = command.output().map_err(|e| format!("{shown}: {e}"))?;
    if ended.status.success() {
        return Ok(());
    }
    let said = String::from_utf8_lossy(&ended.stderr);
    Err(format!("{shown}: {}: {}", ended.status, said.trim()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[should_panic(expected = "has exited")]
    fn nobody_waits_for_a_process_that_has_exited() {
        let exited = crate::processes::Running(Command::new("true").spawn().unwrap());
        wait_for_process(exited.0.id(), "what never happens", Duration::from_secs(60), || false);
    }
}
