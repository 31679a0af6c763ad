//! `ETC/clusters/NAME/mds.list`: the metadata servers as the cluster has last reported them to a program of this host.
//!
//! It has the format of bs.list, but belongs to the programs, so they never have to rewrite what an administrator wrote.

use crate::bs_list;
use shards::input::TextFile;
use std::fs::{self, File, Permissions};
use std::io::{self, Write};
use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::time::Duration;

const HEADING: &str = "# pstorage rewrites this file. Put your own addresses into bs.list.\n";
const RETRY_AFTER: Duration = Duration::from_secs(60);

pub fn path(etc: &Path, cluster: &str) -> PathBuf {
    bs_list::path(etc, cluster).with_file_name("mds.list")
}

/// Empty if the file is missing or damaged: the next program that reaches the cluster writes it again.
pub fn read(etc: &Path, cluster: &str) -> Vec<SocketAddr> {
    numeric_addresses(&path(etc, cluster))
}

fn numeric_addresses(path: &Path) -> Vec<SocketAddr> {
    TextFile::read_or_empty(path).map(|file| bs_list::numeric_addresses(&file)).unwrap_or_default()
}

/// Replaces the file if it differs. It is not created while bs.list has exactly these addresses, or on a host without a
/// directory for the cluster.
pub fn store(etc: &Path, cluster: &str, members: &[SocketAddr]) -> io::Result<()> {
    let path = path(etc, cluster);
    let dir = path.parent().expect("the file is in the cluster's directory");
    let known =
        if path.exists() { read(etc, cluster) } else { numeric_addresses(&bs_list::path(etc, cluster)) };
    let is_known = known.len() == members.len() && members.iter().all(|addr| known.contains(addr));
    if is_known || members.is_empty() || !dir.exists() {
        return Ok(());
    }
    // All programs of a host hear of a change at the same time, so each needs a temporary file of its own.
    let temporary = dir.join(format!(".mds.list-{}", shards::host::random_hex::<8>()));
    if let Err(error) = write(&temporary, members).and_then(|()| fs::rename(&temporary, &path)) {
        let _ = fs::remove_file(&temporary); // It may not have been created.
        return Err(error);
    }
    File::open(dir)?.sync_all()
}

fn write(path: &Path, members: &[SocketAddr]) -> io::Result<()> {
    let mut file = File::create_new(path)?;
    // The umask of a server would hide the file from other users' programs.
    file.set_permissions(Permissions::from_mode(0o644))?;
    file.write_all(HEADING.as_bytes())?;
    members.iter().try_for_each(|addr| writeln!(file, "{addr}"))?;
    file.sync_all()
}

/// Calls [`store`] on a thread of its own, so that a shard never waits for the file. The default one stores nothing.
#[derive(Clone, Default)]
pub struct Writer {
    thread: Option<Sender<Vec<SocketAddr>>>,
    last: Vec<SocketAddr>,
}

impl Writer {
    /// The thread ends with the writer.
    pub fn start(etc: &Path, cluster: &str) -> Writer {
        // Daemons leave the directory where a relative path begins.
        let etc = std::path::absolute(etc).unwrap_or_else(|_| etc.into());
        let cluster = cluster.to_string();
        let (sender, updates) = channel();
        let thread = std::thread::Builder::new().name("mds-list".into());
        match thread.spawn(move || store_updates(&etc, &cluster, &updates)) {
            Ok(_) => Writer { thread: Some(sender), last: Vec::new() },
            Err(error) => {
                tracing::warn!(%error, "mds_list_not_stored");
                Writer::default()
            }
        }
    }

    /// Does not block, and allocates only when the members have changed.
    pub fn update(&mut self, members: &[SocketAddr]) {
        if let Some(thread) = self.thread.as_ref().filter(|_| self.last != members) {
            self.last = members.to_vec();
            let _ = thread.send(members.to_vec()); // The receiver lives as long as this sender.
        }
    }
}

fn store_updates(etc: &Path, cluster: &str, updates: &Receiver<Vec<SocketAddr>>) {
    let mut unstored = None;
    loop {
        match updates.recv_timeout(RETRY_AFTER) {
            Ok(members) => {
                let stored = store(etc, cluster, &members);
                if let Err(error) = &stored {
                    tracing::warn!(%error, path = %path(etc, cluster).display(), "mds_list_not_stored");
                }
                unstored = stored.is_err().then_some(members);
            }
            Err(RecvTimeoutError::Timeout) => {
                unstored.take_if(|members| store(etc, cluster, members).is_ok());
            }
            Err(RecvTimeoutError::Disconnected) => return,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::TcpListener;
    use std::time::SystemTime;

    fn etc_with(list: &str) -> tempfile::TempDir {
        let etc = tempfile::tempdir().unwrap();
        shards::ring::replace_file(&bs_list::path(etc.path(), "c"), list.as_bytes()).unwrap();
        etc
    }

    #[test]
    fn the_file_appears_when_bs_list_differs_and_a_damaged_one_is_replaced() {
        let dir = etc_with("127.0.0.1 # mine\n");
        let etc = dir.path();
        let members = bs_list::parse("127.0.0.1 [::1]:7").unwrap();
        store(etc, "c", &members[..1]).unwrap();
        store(etc, "other", &members).unwrap();
        assert!(!path(etc, "c").exists() && !path(etc, "other").exists());
        for damage in [&b""[..], b"\0\xff\xfe", b"127.0.0.1:2510\n[::"] {
            fs::write(path(etc, "c"), damage).unwrap();
            store(etc, "c", &members).unwrap();
            assert_eq!(read(etc, "c"), members);
        }
        store(etc, "c", &[]).unwrap();
        assert_eq!(read(etc, "c"), members);
    }

    #[test]
    fn the_newer_file_is_used_unless_its_servers_are_silent() {
        let [listed, reported] = [(); 2].map(|()| TcpListener::bind("127.0.0.1:0").unwrap());
        let [by_hand, member] = [&listed, &reported].map(|server| server.local_addr().unwrap());
        let dir = etc_with(&by_hand.to_string());
        let etc = dir.path();
        store(etc, "c", &[member]).unwrap();
        let date_bs_list = |time| File::open(bs_list::path(etc, "c")).unwrap().set_modified(time).unwrap();
        date_bs_list(SystemTime::UNIX_EPOCH);
        assert_eq!(crate::mds_of(etc, "c").unwrap(), [member]);
        date_bs_list(SystemTime::now() + RETRY_AFTER);
        assert_eq!(crate::mds_of(etc, "c").unwrap(), [by_hand]);
        drop(listed);
        assert_eq!(crate::mds_of(etc, "c").unwrap(), [member, by_hand]);
    }
}
