//! The disks of a fleet: a temporary directory on a mount, which the `pstorage` command clones, snapshots and attaches.

use crate::scratch::Undo;
use serde_json::Value;
use shards::text::at;
use std::ffi::OsStr;
use std::fs;
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Arc, Mutex};

/// Whether the disks are attached to `pstorage-volumed`, and that daemon's directory unless it has the default one.
pub type Daemon = Option<Option<PathBuf>>;

#[derive(Clone)]
pub struct Site {
    dir: PathBuf,
    sockets: PathBuf,
    etc: PathBuf,
    daemon: Daemon,
    /// A snapshot that came amid the removal would make that fail.
    changing: Arc<Mutex<()>>,
}

impl Site {
    /// Everything is removed when the guard is dropped, or the program is interrupted.
    pub fn create(above: &Path, etc: &Path, daemon: Daemon) -> Result<(Site, Undo), String> {
        let name = format!("pcs-bench-{}-{}.tmp", shards::host::host_name(), std::process::id());
        let dir = above.canonicalize().map_err(at(above))?.join(&name);
        let site = Site {
            dir,
            sockets: Path::new("/run").join(name),
            etc: etc.into(),
            daemon,
            changing: Arc::default(),
        };
        fs::create_dir(&site.dir).map_err(at(&site.dir))?;
        let made = site.clone();
        let undo = Undo::new(move || made.remove());
        if site.daemon.is_some() {
            fs::create_dir(&site.sockets).map_err(at(&site.sockets))?;
        }
        Ok((site, undo))
    }

    fn pstorage(&self, words: &str, more: &[&dyn AsRef<OsStr>]) -> Result<Value, String> {
        let beside = std::env::current_exe().map(|own| own.with_file_name("pstorage"));
        let mut command = Command::new(beside.ok().filter(|path| path.exists()).unwrap_or("pstorage".into()));
        command.arg("--json").arg("--etc").arg(&self.etc).args(words.split(' ')).args(more);
        if let Some(Some(dir)) = self.daemon.as_ref().filter(|_| words.starts_with("volume")) {
            command.arg("--daemon").arg(dir);
        }
        let ended = command.output().map_err(|error| format!("running pstorage: {error}"))?;
        match ended.status.success() {
            true => serde_json::from_slice(&ended.stdout).map_err(|why| format!("pstorage {words}: {why}")),
            false => Err(String::from_utf8_lossy(&ended.stderr).trim().into()),
        }
    }

    pub fn create_disk(&self, name: &str, size_bytes: u64) -> Result<(), String> {
        let path = self.dir.join(name);
        fs::File::create_new(&path)
            .and_then(|file| file.set_len(size_bytes).and(file.sync_all()))
            .map_err(at(&path))
    }

    pub fn clone_disk(&self, from: &str, to: &str) -> Result<(), String> {
        self.pstorage("clone", &[&self.dir.join(from), &self.dir.join(to)]).map(drop)
    }

    /// Returns the file or the socket at which a guest finds the disk.
    pub fn attach(&self, name: &str) -> Result<PathBuf, String> {
        let (path, socket) = (self.dir.join(name), self.sockets.join(name));
        match self.daemon {
            None => Ok(path),
            Some(_) => {
                self.pstorage("volume attach", &[&path, &"--vhost-user", &socket]).map(|_| socket.clone())
            }
        }
    }

    pub fn detach(&self, name: impl AsRef<Path>) -> Result<(), String> {
        self.daemon
            .iter()
            .try_for_each(|_| self.pstorage("volume detach --force", &[&self.dir.join(&name)]).map(drop))
    }

    pub fn snapshot(&self) -> Result<(), String> {
        let _alone = self.changing.lock().expect("no panic under this lock");
        self.pstorage("snapshot create", &[&self.dir, &shards::host::random_hex::<4>()]).map(drop)
    }

    fn remove(&self) -> Result<(), String> {
        let _alone = self.changing.lock().expect("no panic under this lock");
        let entries = fs::read_dir(&self.sockets).into_iter().flatten().flatten();
        // The daemon keeps a file beside each socket.
        let mut sockets = entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_socket()));
        let detached = sockets.try_for_each(|socket| self.detach(socket.file_name()));
        let _ = fs::remove_dir(&self.sockets); // Only a fleet on the daemon has it.
        let removed = || {
            let listed = self.pstorage("snapshot list --no-space", &[&self.dir]).unwrap_or_default();
            for snapshot in listed["snapshots"].as_array().into_iter().flatten() {
                self.pstorage(
                    "snapshot delete -y",
                    &[&self.dir, &snapshot["name"].as_str().unwrap_or_default()],
                )?;
            }
            fs::remove_dir_all(&self.dir).map_err(|error| error.to_string())
        };
        detached
            .and_then(|()| removed())
            .map_err(|why| format!("{} stays ({why}): remove it by hand", self.dir.display()))
    }
}
