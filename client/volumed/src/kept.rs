//! The files that the supervisor keeps for the next serving process: the directory's lock, the takeover log, each
//! listening socket under its path, and the guests' connections.

use crate::error::Result;
use crate::lock;
use shards::kept_connection::{FileStore, Inherited, KeptConnections};
use shards::supervisor::Link;
use std::collections::HashMap;
use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

/// If a message can't be sent the supervisor has exited, which ends this process too.
struct Supervisor(Arc<Link>);

impl Supervisor {
    fn set(&self, name: &OsStr, file: Option<BorrowedFd<'_>>) {
        let _ = self.0.send("keep", &[name], file.map(|file| file.as_raw_fd()).as_slice());
    }
}

impl FileStore for Supervisor {
    fn keep(&self, name: &str, file: BorrowedFd<'_>) {
        self.set(name.as_ref(), Some(file));
    }

    fn forget(&self, name: &str) {
        self.set(name.as_ref(), None);
    }
}

pub(crate) struct Kept {
    supervisor: Arc<Supervisor>,
    pub connections: Arc<KeptConnections>,
    /// The files, and the connections of each socket, that nobody has taken yet.
    inherited: Mutex<HashMap<OsString, File>>,
    inherited_connections: Mutex<HashMap<PathBuf, Vec<Inherited>>>,
}

impl Kept {
    pub fn new(link: Arc<Link>, files: Vec<(OsString, File)>) -> Kept {
        let supervisor = Arc::new(Supervisor(link));
        let (of_connections, others): (Vec<_>, Vec<_>) =
            files.into_iter().partition(|(name, _)| name.to_str().is_some_and(KeptConnections::is_own_name));
        let of_connections =
            of_connections.into_iter().map(|(name, file)| (name.to_string_lossy().into_owned(), file));
        let (connections, inherited) = KeptConnections::open(supervisor.clone(), of_connections);
        let mut by_socket = HashMap::<PathBuf, Vec<Inherited>>::new();
        for connection in inherited {
            by_socket.entry(connection.listener.clone().into()).or_default().push(connection);
        }
        Kept {
            supervisor,
            connections,
            inherited: Mutex::new(others.into_iter().collect()),
            inherited_connections: Mutex::new(by_socket),
        }
    }

    pub fn take(&self, name: &(impl AsRef<OsStr> + ?Sized)) -> Option<File> {
        lock(&self.inherited).remove(name.as_ref())
    }

    pub fn take_connections(&self, socket: &Path) -> Vec<Inherited> {
        lock(&self.inherited_connections).remove(socket).unwrap_or_default()
    }

    pub fn keep(&self, name: &(impl AsRef<OsStr> + ?Sized), file: &impl AsFd) {
        self.supervisor.set(name.as_ref(), Some(file.as_fd()));
    }

    pub fn forget(&self, name: &(impl AsRef<OsStr> + ?Sized)) {
        self.supervisor.set(name.as_ref(), None);
    }

    pub fn take_or_keep(&self, name: &str, make: impl FnOnce() -> Result<File>) -> Result<File> {
        self.take(name).map_or_else(|| make().inspect(|file| self.keep(name, file)), Ok)
    }

    /// A predecessor may have been killed in the middle of a detach.
    pub fn forget_the_rest(&self) {
        lock(&self.inherited).drain().for_each(|(name, _)| self.forget(&name));
        lock(&self.inherited_connections).clear();
    }
}
