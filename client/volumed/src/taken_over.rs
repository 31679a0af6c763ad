//! The sockets of disks that other hosts have taken over, and `DIR/taken-over.json`, which lists them (docs/formats.md).
//!
//! QEMU waits without end for a socket that is missing, and libvirt waits for QEMU. So such a socket stays, and closes each
//! connection. One thread serves them all.

use crate::disk::Host;
use crate::error::{Error, Result, at};
use crate::listener::{ACCEPT_AGAIN_AFTER, Listener};
use crate::store::Attachment;
use crate::{lock, spawn};
use nix::sys::epoll::{Epoll, EpollCreateFlags, EpollEvent, EpollFlags, EpollTimeout};
use serde::{Deserialize, Serialize};
use shards::text::read_if_there;
use std::io::{self, ErrorKind};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use wire::mds_api::MAX_ATTACHMENTS;

const FILE: &str = "taken-over.json";
const FORMAT: u32 = 1;
/// A QEMU that has run before reconnects every second.
const LOG_EVERY: Duration = Duration::from_secs(10);

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct TakenDisk {
    pub attachment: Attachment,
    /// The host that has taken it, if that is known.
    pub by: Option<String>,
}

impl TakenDisk {
    pub fn socket(&self) -> Option<&Path> {
        self.attachment.options.endpoint.socket()
    }

    pub fn successor(&self) -> &str {
        self.by.as_deref().unwrap_or("another host")
    }
}

#[derive(Serialize, Deserialize)]
struct Contents {
    format: u32,
    disks: Vec<TakenDisk>,
}

struct Entry {
    disk: TakenDisk,
    socket: PathBuf,
    /// `None` while the attached disk still has the socket.
    listener: Option<UnixListener>,
    logged_at: Option<Instant>,
}

impl Entry {
    /// `None` for a block device.
    fn new(disk: TakenDisk) -> Option<Entry> {
        Some(Entry { socket: disk.socket()?.into(), disk, listener: None, logged_at: None })
    }
}

pub(crate) struct TakenOver {
    host: Arc<Host>,
    epoll: Epoll,
    /// The oldest first.
    entries: Mutex<Vec<Entry>>,
}

fn load(path: &Path) -> Result<Vec<TakenDisk>> {
    let Some(text) = read_if_there(path).map_err(Error::Host)? else { return Ok(Vec::new()) };
    let contents: Contents = serde_json::from_str(&text).map_err(|why| at(path)(why.into()))?;
    match contents.format {
        FORMAT => Ok(contents.disks),
        other => Err(at(path)(io::Error::other(format!("it has format {other}")))),
    }
}

impl TakenOver {
    /// Binds the listed sockets, except those that are `attached` again. Damage to the list keeps no disk from being served.
    pub fn start(host: Arc<Host>, attached: &[Attachment]) -> Result<Arc<TakenOver>> {
        let listed = load(&host.dir.join(FILE)).unwrap_or_else(|error| {
            tracing::warn!(%error, "taken_over_disks_forgotten");
            Vec::new()
        });
        let count = listed.len();
        let is_free =
            |entry: &Entry| attached.iter().all(|disk| disk.options.endpoint.socket() != Some(&entry.socket));
        let entries = listed.into_iter().filter_map(Entry::new).filter(is_free).take(MAX_ATTACHMENTS);
        let entries: Vec<_> = entries.collect();
        let epoll = Epoll::new(EpollCreateFlags::EPOLL_CLOEXEC).map_err(io::Error::from)?;
        let taken = Arc::new(TakenOver { host, epoll, entries: Mutex::new(entries) });
        taken.listen();
        let entries = lock(&taken.entries);
        if entries.len() < count {
            taken.save(&entries);
        }
        drop(entries);
        let serving = taken.clone();
        spawn("taken-over", move || {
            loop {
                if serving.close_next_connection().is_err() {
                    std::thread::sleep(ACCEPT_AGAIN_AFTER);
                }
            }
        })?;
        Ok(taken)
    }

    /// A list that can't be stored must not keep a disk from being attached or given up.
    fn save(&self, entries: &[Entry]) {
        let path = self.host.dir.join(FILE);
        let contents = Contents { format: FORMAT, disks: entries.iter().map(|e| e.disk.clone()).collect() };
        let text = serde_json::to_string_pretty(&contents).map_err(io::Error::from);
        let saved = text.and_then(|text| shards::ring::replace_file(&path, (text + "\n").as_bytes()));
        if let Err(error) = saved.map_err(at(&path)) {
            tracing::warn!(%error, "taken_over_disks_not_stored");
        }
    }

    /// Stores disks that are about to be detached. [`TakenOver::listen`] binds their sockets afterwards.
    pub fn add(&self, disks: Vec<TakenDisk>) {
        let mut entries = lock(&self.entries);
        for new in disks.into_iter().filter_map(Entry::new) {
            entries.extract_if(.., |old| old.socket == new.socket).for_each(|old| self.close(&old));
            entries.push(new);
        }
        let excess = entries.len().saturating_sub(MAX_ATTACHMENTS);
        entries.drain(..excess).for_each(|oldest| self.close(&oldest));
        self.save(&entries);
    }

    /// A socket that can't be bound is left to the program that has it now.
    pub fn listen(&self) {
        lock(&self.entries).retain_mut(|entry| {
            if entry.listener.is_none() {
                let warn = |error: &Error| tracing::warn!(%error, "socket_of_taken_over_disk_not_kept");
                entry.listener = self.listener_of(entry).inspect_err(warn).ok();
            }
            entry.listener.is_some()
        });
    }

    fn listener_of(&self, Entry { disk, socket, .. }: &Entry) -> Result<UnixListener> {
        let listener = UnixListener::from(match self.host.kept.take(socket).filter(|_| socket.exists()) {
            Some(inherited) => OwnedFd::from(inherited),
            None => {
                // A reboot empties /run.
                socket.parent().map_or(Ok(()), shards::host::create_public_dir)?;
                let bound = Listener::bind(socket, disk.attachment.options.owner)?;
                self.host.kept.keep(socket, &bound);
                bound.as_fd().try_clone_to_owned()?
            }
        });
        listener.set_nonblocking(true)?;
        let event = EpollEvent::new(EpollFlags::EPOLLIN, listener.as_raw_fd() as u64);
        self.epoll.add(&listener, event).map_err(io::Error::from)?;
        Ok(listener)
    }

    fn close_next_connection(&self) -> io::Result<()> {
        let mut event = [EpollEvent::empty()];
        self.epoll.wait(&mut event, EpollTimeout::NONE)?;
        let is_ready = |listener: &UnixListener| listener.as_raw_fd() as u64 == event[0].data();
        let mut entries = lock(&self.entries);
        let ready = entries.iter_mut().find(|entry| entry.listener.as_ref().is_some_and(is_ready));
        let Some(Entry { disk, socket, listener: Some(listener), logged_at }) = ready else { return Ok(()) };
        let _connection = match listener.accept() {
            Err(why) if why.kind() == ErrorKind::WouldBlock => return Ok(()),
            accepted => accepted?,
        };
        if logged_at.is_none_or(|at| at.elapsed() >= LOG_EVERY) {
            *logged_at = Some(Instant::now());
            tracing::warn!(
                path = disk.attachment.path,
                socket = %socket.display(),
                by = disk.successor(),
                "connection_refused: the disk was taken over: start its guest on that host, or attach it here again"
            );
        }
        Ok(())
    }

    fn close(&self, entry: &Entry) {
        let Some(listener) = &entry.listener else { return };
        let _ = self.epoll.delete(listener); // The supervisor's copy would keep it in the set.
        let _ = std::fs::remove_file(&entry.socket); // Somebody may have removed it.
        self.host.kept.forget(&entry.socket);
    }

    /// Removes the sockets of the disks that are meant, and returns their former attachments.
    pub fn remove(&self, is_meant: impl Fn(&TakenDisk) -> bool) -> Vec<Attachment> {
        let mut entries = lock(&self.entries);
        let gone: Vec<_> = entries.extract_if(.., |entry| is_meant(&entry.disk)).collect();
        if !gone.is_empty() {
            self.save(&entries);
        }
        gone.into_iter().inspect(|entry| self.close(entry)).map(|entry| entry.disk.attachment).collect()
    }

    /// The path and the socket of each disk that is meant.
    pub fn find(&self, is_meant: impl Fn(&str, &Path) -> bool) -> Vec<(String, PathBuf)> {
        let entries = lock(&self.entries);
        let bound = entries.iter().filter(|entry| entry.listener.is_some());
        let meant = bound.filter(|entry| is_meant(&entry.disk.attachment.path, &entry.socket));
        meant.map(|entry| (entry.disk.attachment.path.clone(), entry.socket.clone())).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FORMAT_1: &str = r#"{"format":1,"disks":[{"attachment":
        {"file":7,"path":"/a","endpoint":{"vhost-user":"/run/a"},"read_only":false,"owner":107,"queues":2},"by":"host2"}]}"#;

    #[test]
    fn format_1_is_read_and_no_other() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join(FILE);
        assert_eq!(load(&path).unwrap(), []);
        let read = |text: &str| std::fs::write(&path, text).map_err(Error::from).and_then(|()| load(&path));
        let disks = read(FORMAT_1).unwrap();
        assert_eq!((disks[0].socket(), disks[0].successor()), (Some(Path::new("/run/a")), "host2"));
        assert!(read(&FORMAT_1.replace(r#""format":1"#, r#""format":2"#)).is_err());
        assert!(read(&FORMAT_1[..40]).is_err());
    }
}
