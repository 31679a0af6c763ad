//! Connections that outlast the process which serves them (docs/internals/volumed.md, "Takeover").
//!
//! A supervisor keeps each connection's socket, the files that have come through it, and a *record* in memory. The record
//! has the protocol's state, and says whether the connection is *at rest*: all bytes that were read from the socket have
//! been answered or are in the state, and the state shows their effect. A successor continues the connections that are at rest, and closes the
//! others.
//!
//! Invariant: the socket, the state and the files change only while the connection is not at rest.

use crate::shared_memory::{Mapping, anonymous_file};
use nix::sys::socket::{Shutdown, shutdown};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::FileExt;
use std::os::unix::net::UnixStream;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

// The record (docs/formats.md): its phase, its version, the length of the state, and the state.
const VERSION: u8 = 1;
const LENGTH_AT: u64 = 4;
const STATE_AT: u64 = 8;
const BUSY: u8 = 0;
const AT_REST: u8 = 1;
/// At rest, and this process will not use it again.
const HANDED_OVER: u8 = 2;

/// Where files outlast this process.
pub trait FileStore: Send + Sync {
    fn keep(&self, name: &str, file: BorrowedFd<'_>);
    fn forget(&self, name: &str);
}

/// All kept connections of a process.
pub struct KeptConnections {
    store: Arc<dyn FileStore>,
    next_number: AtomicU64,
    flags: Mutex<BTreeMap<u64, RestFlag>>,
    is_handing_over: Arc<AtomicBool>,
}

/// One connection's files, as a predecessor has left them.
#[derive(Default)]
struct Parts {
    /// With the name of its listener.
    socket: Option<(String, File)>,
    record: Option<File>,
    files: BTreeMap<u32, File>,
}

/// A connection that a predecessor has left at rest.
pub struct Inherited {
    pub listener: String,
    pub socket: UnixStream,
    pub kept: KeptConnection,
}

impl KeptConnections {
    /// `kept`: the files with [its names](Self::is_own_name). Connections that can't be continued are closed.
    pub fn open(
        store: Arc<dyn FileStore>,
        kept: impl IntoIterator<Item = (String, File)>,
    ) -> (Arc<KeptConnections>, Vec<Inherited>) {
        let mut all = BTreeMap::<u64, Parts>::new();
        for (name, file) in kept {
            let Some((number, part)) = parse_name(&name) else {
                store.forget(&name);
                continue;
            };
            let parts = all.entry(number).or_default();
            match (part.strip_prefix("socket "), part.parse()) {
                (Some(listener), _) => parts.socket = Some((listener.into(), file)),
                (_, Ok(index)) => _ = parts.files.insert(index, file),
                _ if part == "record" => parts.record = Some(file),
                _ => store.forget(&name),
            }
        }
        let connections = Arc::new(KeptConnections {
            store,
            next_number: AtomicU64::new(all.last_key_value().map_or(0, |(number, _)| number + 1)),
            flags: Mutex::default(),
            is_handing_over: Arc::default(),
        });
        let inherited =
            all.into_iter().filter_map(|(number, parts)| connections.inherit(number, parts)).collect();
        (connections, inherited)
    }

    /// Whether a file of this name belongs to a connection.
    pub fn is_own_name(name: &str) -> bool {
        name.starts_with("connection ")
    }

    fn inherit(self: &Arc<Self>, number: u64, Parts { socket, record, files }: Parts) -> Option<Inherited> {
        let mut names = Names { connections: self.clone(), number, listener: None, files: BTreeSet::new() };
        names.files.extend(files.keys());
        let (listener, socket) = socket?;
        names.listener = Some(listener.clone());
        let socket = UnixStream::from(OwnedFd::from(socket));
        let record = record?;
        let state = read_state(&record)
            .inspect_err(|why| tracing::warn!(listener, %why, "connection_not_continued"))
            .ok()?;
        let mut kept = KeptConnection::new(names, &socket, record).ok()?;
        kept.state = state;
        kept.inherited = files;
        kept.flag.rest();
        Some(Inherited { listener, socket, kept })
    }

    /// Keeps a connection from which nothing has been read.
    pub fn add(self: &Arc<Self>, listener: &str, socket: &UnixStream) -> io::Result<KeptConnection> {
        let record = anonymous_file("connection", STATE_AT)?;
        record.write_all_at(&[AT_REST, VERSION], 0)?;
        let number = self.next_number.fetch_add(1, Ordering::Relaxed);
        let names = Names {
            connections: self.clone(),
            number,
            listener: Some(listener.into()),
            files: BTreeSet::new(),
        };
        self.store.keep(&names.of("record"), record.as_fd());
        self.store.keep(&names.of(format_args!("socket {listener}")), socket.as_fd());
        KeptConnection::new(names, socket, record)
    }

    /// Waits until all connections are at rest, which none leaves again. Returns how many were still busy at the end.
    pub fn hand_over(&self, within: Duration) -> usize {
        self.is_handing_over.store(true, Ordering::SeqCst);
        let began = Instant::now();
        loop {
            let busy = self.flags().values().filter(|flag| !flag.hand_over()).count();
            if busy == 0 || began.elapsed() > within {
                return busy;
            }
            std::thread::sleep(Duration::from_millis(1));
        }
    }

    fn flags(&self) -> MutexGuard<'_, BTreeMap<u64, RestFlag>> {
        self.flags.lock().expect("no panic under this lock")
    }
}

fn parse_name(name: &str) -> Option<(u64, &str)> {
    let (number, part) = name.strip_prefix("connection ")?.split_once(' ')?;
    Some((number.parse().ok()?, part))
}

fn read_state(record: &File) -> io::Result<Vec<u8>> {
    let mut head = [0; STATE_AT as usize];
    record.read_exact_at(&mut head, 0)?;
    match head {
        [BUSY, ..] => Err(io::Error::other("the last process has ended amid one of its requests")),
        [_, VERSION, _, _, length @ ..] => {
            let mut state = vec![0; u32::from_le_bytes(length) as usize];
            record.read_exact_at(&mut state, STATE_AT).map(|()| state)
        }
        _ => Err(io::Error::other("its record is of a newer release")),
    }
}

/// What the store has of a connection. Dropping it has the store close these files.
struct Names {
    connections: Arc<KeptConnections>,
    number: u64,
    listener: Option<String>,
    files: BTreeSet<u32>,
}

impl Names {
    fn of(&self, part: impl std::fmt::Display) -> String {
        format!("connection {} {part}", self.number)
    }
}

impl Drop for Names {
    fn drop(&mut self) {
        let store = &self.connections.store;
        store.forget(&self.of("record"));
        self.listener.iter().for_each(|listener| store.forget(&self.of(format_args!("socket {listener}"))));
        self.files.iter().for_each(|index| store.forget(&self.of(index)));
        self.connections.flags().remove(&self.number);
    }
}

/// Says whether a connection is at rest. Its methods make no system call.
#[derive(Clone)]
pub struct RestFlag {
    record: Arc<Mapping>,
    is_handing_over: Arc<AtomicBool>,
}

impl RestFlag {
    fn phase(&self) -> &AtomicU8 {
        self.record.u8(0)
    }

    /// Call this before reading from a connection that is at rest. False: it belongs to the next process.
    #[must_use]
    pub fn try_leave(&self) -> bool {
        !self.is_handing_over()
            && self.phase().compare_exchange(AT_REST, BUSY, Ordering::AcqRel, Ordering::Acquire).is_ok()
    }

    pub fn rest(&self) {
        self.phase().store(AT_REST, Ordering::Release);
    }

    /// Whether the connection should come to rest as soon as it can.
    pub fn is_handing_over(&self) -> bool {
        self.is_handing_over.load(Ordering::Acquire)
    }

    /// False while the connection is busy.
    fn hand_over(&self) -> bool {
        self.phase().compare_exchange(AT_REST, HANDED_OVER, Ordering::AcqRel, Ordering::Acquire) != Err(BUSY)
    }
}

/// Dropping it ends the connection, in all processes that have its socket.
pub struct KeptConnection {
    names: Names,
    socket: OwnedFd,
    record: File,
    flag: RestFlag,
    state: Vec<u8>,
    inherited: BTreeMap<u32, File>,
}

impl KeptConnection {
    fn new(names: Names, socket: &UnixStream, record: File) -> io::Result<KeptConnection> {
        let is_handing_over = names.connections.is_handing_over.clone();
        let flag = RestFlag { record: Arc::new(Mapping::new(&record, 0, 1)?), is_handing_over };
        let socket = socket.as_fd().try_clone_to_owned()?;
        names.connections.flags().insert(names.number, flag.clone());
        Ok(KeptConnection { names, socket, record, flag, state: Vec::new(), inherited: BTreeMap::new() })
    }

    pub fn flag(&self) -> &RestFlag {
        &self.flag
    }

    /// As [`RestFlag::try_leave`], for a thread that serves only this connection. In a handover it waits for the exit.
    pub fn leave_rest(&self) {
        while !self.flag.try_leave() {
            std::thread::park();
        }
    }

    /// What was saved last. It is empty for a new connection.
    pub fn state(&self) -> &[u8] {
        &self.state
    }

    pub fn save(&mut self, state: Vec<u8>) -> io::Result<()> {
        if state != self.state {
            let length = u32::try_from(state.len()).map_err(io::Error::other)?;
            self.record.write_all_at(&[&length.to_le_bytes()[..], &state].concat(), LENGTH_AT)?;
            self.record.set_len(STATE_AT + u64::from(length))?;
            self.state = state;
        }
        Ok(())
    }

    /// Returns the index by which the state can name the file.
    pub fn keep_file(&mut self, file: &File) -> u32 {
        let index = self.names.files.last().map_or(0, |last| last.wrapping_add(1));
        self.names.files.insert(index);
        self.names.connections.store.keep(&self.names.of(index), file.as_fd());
        index
    }

    pub fn forget_file(&mut self, index: u32) {
        self.names.files.remove(&index);
        self.names.connections.store.forget(&self.names.of(index));
    }

    /// A file that the predecessor has kept. It stays in the store.
    pub fn take_inherited(&mut self, index: u32) -> Option<File> {
        self.inherited.remove(&index)
    }
}

impl Drop for KeptConnection {
    fn drop(&mut self) {
        self.flag.phase().store(BUSY, Ordering::Release);
        let _ = shutdown(self.socket.as_raw_fd(), Shutdown::Both); // The peer may be gone already.
    }
}

/// A store in this process, for tests.
#[derive(Default)]
pub struct MemoryStore(Mutex<BTreeMap<String, OwnedFd>>);

impl MemoryStore {
    /// What a successor would get.
    pub fn files(&self) -> Vec<(String, File)> {
        let all = self.0.lock().expect("no panic under this lock");
        all.iter()
            .map(|(name, file)| (name.clone(), file.try_clone().expect("a descriptor").into()))
            .collect()
    }
}

impl FileStore for MemoryStore {
    fn keep(&self, name: &str, file: BorrowedFd<'_>) {
        let file = file.try_clone_to_owned().expect("a descriptor");
        self.0.lock().expect("no panic under this lock").insert(name.into(), file);
    }

    fn forget(&self, name: &str) {
        self.0.lock().expect("no panic under this lock").remove(name);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_successor_continues_only_connections_at_rest() {
        let store = Arc::new(MemoryStore::default());
        let (connections, _) = KeptConnections::open(store.clone(), []);
        let sockets = [(); 2].map(|()| UnixStream::pair().unwrap());
        let [mut resting, busy] =
            [0, 1].map(|n| connections.add(&format!("/run/a {n}"), &sockets[n].0).unwrap());
        resting.leave_rest();
        let index = resting.keep_file(&anonymous_file("kept", 7).unwrap());
        resting.save(b"state".to_vec()).unwrap();
        resting.flag().rest();
        busy.leave_rest();
        assert_eq!(connections.hand_over(Duration::ZERO), 1);
        assert!(!resting.flag().try_leave());
        let mut record = [0; 13];
        resting.record.read_exact_at(&mut record, 0).unwrap();
        assert_eq!(&record, b"\x02\x01\0\0\x05\0\0\0state");

        let (next, mut inherited) = KeptConnections::open(store.clone(), store.files());
        let names: Vec<String> = store.files().into_iter().map(|(name, _)| name).collect();
        assert_eq!(names, ["connection 0 0", "connection 0 record", "connection 0 socket /run/a 0"]);
        let Inherited { listener, mut kept, .. } = inherited.pop().unwrap();
        assert_eq!((&*listener, kept.state(), inherited.len()), ("/run/a 0", &b"state"[..], 0));
        assert_eq!(kept.take_inherited(index).unwrap().metadata().unwrap().len(), 7);
        assert!(kept.flag().try_leave());
        assert_eq!(next.add("/run/b", &sockets[1].0).unwrap().names.number, 2);
        drop(kept);
        assert!(store.files().is_empty() && crate::descriptors::is_closed(&sockets[0].1));
    }
}
