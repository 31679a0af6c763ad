//! Pages in the kernel's cache that no longer match their files.

use super::kernel::{INodeNo, Notifier};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};
use wire::FileId;

/// The pages of one mount.
#[derive(Clone)]
pub struct KernelPages {
    pub(super) kernel: Notifier,
    /// Files whose pages a thread is dropping, and whether it has to do so once more.
    threads: Arc<Mutex<BTreeMap<FileId, bool>>>,
}

impl KernelPages {
    pub(super) fn new(kernel: Notifier) -> Self {
        KernelPages { kernel, threads: Arc::default() }
    }

    fn threads(&self) -> MutexGuard<'_, BTreeMap<FileId, bool>> {
        self.threads.lock().expect("no panic under this lock")
    }

    /// Makes the kernel drop its pages of a file. On a thread of its own, one for each file: the kernel waits for pages
    /// that are being read, these wait for the client's thread, and perhaps long for a server.
    pub fn forget(&self, file: FileId) {
        if self.threads().insert(file, true).is_some() {
            return;
        }
        let this = self.clone();
        let forgetting = std::thread::Builder::new().spawn(move || {
            while this.goes_round(file) {
                if let Err(error) = this.kernel.inval_inode(INodeNo(file.0), 0, 0) {
                    tracing::debug!(%file, %error, "cache_drop_failed");
                }
            }
        });
        if let Err(error) = forgetting {
            self.threads().remove(&file);
            tracing::warn!(%file, %error, "cache_drop_failed");
        }
    }

    /// Files whose outdated pages the kernel may still have.
    pub(super) fn being_dropped(&self) -> Vec<FileId> {
        self.threads().keys().copied().collect()
    }

    /// Whether the thread of a file has something to do. If not, it ends, and the next call starts another one.
    fn goes_round(&self, file: FileId) -> bool {
        let mut threads = self.threads();
        let is_asked = threads.insert(file, false) == Some(true);
        if !is_asked {
            threads.remove(&file);
        }
        is_asked
    }
}
