//! Waits while the file system of a directory is away, as when a NAS restarts or is unmounted.
//!
//! Invariant: an object counts as missing or damaged only if the rest of its repository is there.

use super::directory::Directory;
use super::{Listed, Part, Store, StoreError};
use crate::{Error, Result};
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

const CHECK_EVERY: Duration = Duration::from_millis(250);

pub struct RetryingDirectory {
    directory: Directory,
    timeout: Duration,
    /// A directory that has never had anything is new or misspelled, and is not waited for.
    was_there: AtomicBool,
}

impl RetryingDirectory {
    pub fn new(path: PathBuf, timeout: Duration) -> RetryingDirectory {
        RetryingDirectory { directory: Directory(path), timeout, was_there: AtomicBool::new(false) }
    }

    /// An empty directory is the mount point of a file system that is gone.
    fn is_away(&self) -> bool {
        let has_entries =
            std::fs::read_dir(&self.directory.0).is_ok_and(|mut all| matches!(all.next(), Some(Ok(_))));
        self.was_there.fetch_or(has_entries, Ordering::Relaxed) && !has_entries
    }

    fn when_there<T>(&self, name: &str, request: impl Fn(&Directory) -> Result<T>) -> Result<T> {
        let began = Instant::now();
        let mut has_failed = false;
        loop {
            if !self.is_away() {
                let result = request(&self.directory);
                // A failure is believed the second time, since an outage may have begun and ended within the request.
                if !self.is_away() && (result.is_ok() || std::mem::replace(&mut has_failed, true)) {
                    return result;
                }
            } else if began.elapsed() < self.timeout {
                shards::input::warn(&format!(
                    "waiting for {}, which is gone: mount it again",
                    self.directory.0.display()
                ));
                std::thread::sleep(CHECK_EVERY);
            } else {
                return Err(Error::Store { object: self.place_of(name), why: StoreError::Unmounted });
            }
        }
    }
}

impl Store for RetryingDirectory {
    fn place_of(&self, name: &str) -> String {
        self.directory.place_of(name)
    }

    fn put(&self, name: &str, bytes: &[u8]) -> Result<()> {
        self.when_there(name, |directory| directory.put(name, bytes))
    }

    fn put_if_absent(&self, name: &str, bytes: &[u8]) -> Result<()> {
        self.when_there(name, |directory| directory.put_if_absent(name, bytes))
    }

    fn get(&self, name: &str, part: Part) -> Result<Vec<u8>> {
        self.when_there(name, |directory| directory.get(name, part.clone()))
    }

    /// Requests cost next to nothing here. Small ones stay in the processor's cache, and their memory is used again.
    fn extents_per_request(&self) -> usize {
        16
    }

    fn list(&self, folder: &str) -> Result<Vec<Listed>> {
        self.when_there(folder, |directory| directory.list(folder))
    }

    fn delete(&self, name: &str) -> Result<()> {
        self.when_there(name, |directory| directory.delete(name))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;

    #[test]
    fn an_unmounted_repository_is_waited_for_and_has_lost_nothing() {
        let top = std::env::temp_dir().join(format!("pstorage-outage-{}", shards::host::random_hex::<8>()));
        let mount_point = top.join("nas");
        let [hasty, patient] =
            [0, 600].map(|seconds| RetryingDirectory::new(mount_point.clone(), Duration::from_secs(seconds)));
        let get = |store: &RetryingDirectory, name| store.get(name, Part::Bytes(0..9));
        hasty.put_if_absent("packs/a", b"data").unwrap();
        assert!(get(&patient, "packs/b").unwrap_err().is_loss());

        fs::rename(&mount_point, top.join("away")).unwrap();
        fs::create_dir(&mount_point).unwrap();
        assert!(!get(&hasty, "packs/a").unwrap_err().is_loss());
        assert!(hasty.list("packs").is_err() && hasty.put("packs/b", b"more").is_err());
        std::thread::scope(|scope| {
            let reader = scope.spawn(|| get(&patient, "packs/a"));
            // This fails unless the mount point is still empty.
            fs::rename(top.join("away"), &mount_point).unwrap();
            assert_eq!(reader.join().unwrap().unwrap(), b"data");
        });
        fs::remove_dir_all(top).unwrap();
    }
}
