//! A client that reads a file while another one writes, cuts and zeroes it ([`LeaseMode::Look`]): each cell that it
//! sees was on stable storage a moment ago.

use super::cluster::Cluster;
use super::workload::CHUNK_BYTES;
use crate::registers::CELL_BYTES;
use client::{Call, ClientCore};
use shards::sim::{HostId, World};
use shards::{Buf, Timestamp};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use wire::FileId;
use wire::mds_api::LeaseMode;

/// What it reads: the end of a chunk, and the beginning of the next.
const LEN: usize = 128 << 10;
const FROM: usize = CHUNK_BYTES as usize - LEN / 2;
/// How old what it sees may be: the client asks anew after a second (`LOOK_AGAIN`), at its next `TICK`, and the answer
/// takes a moment.
const OLDEST: Duration = Duration::from_secs(2);

/// What it may see.
struct Version {
    /// Zeros where the file had ended.
    bytes: Vec<u8>,
    /// How many of them were there.
    len: usize,
    /// Since when it is certainly stored, and what was before it is not any more.
    stored: Option<Timestamp>,
}

pub struct SharedReader {
    host: HostId,
    file: FileId,
    /// The oldest first.
    versions: Vec<Version>,
    seen: Arc<Mutex<Option<client::Result<Buf>>>>,
}

impl SharedReader {
    /// `contents`: of the whole file.
    pub fn new(cluster: &mut Cluster, file: FileId, contents: &[u8]) -> Result<SharedReader, String> {
        let (host, mode) = (cluster.clients[0], LeaseMode::Look);
        cluster.client_does(host, "open", |done| Call::Open { file, mode, done })?;
        let mut reader = SharedReader { host, file, versions: Vec::new(), seen: Arc::default() };
        reader.note(contents);
        reader.read(&mut cluster.world);
        Ok(reader)
    }

    /// The writer has closed the file, or is dead.
    pub fn all_is_stored(&mut self, world: &World) {
        if let Some(last) = self.versions.last_mut() {
            last.stored.get_or_insert(world.now());
        }
    }

    /// The contents are these now. Once it has seen something, that is checked, and it reads again.
    pub fn check(&mut self, world: &mut World, contents: &[u8]) -> Result<(), String> {
        self.note(contents);
        let Some(seen) = self.seen.lock().expect("one thread").take() else { return Ok(()) };
        let seen = seen.map_err(|why| format!("the shared reader can't read: {why}"))?;
        if !self.versions.iter().any(|version| version.len == seen.len()) {
            return Err(format!("the shared reader saw {} bytes behind {FROM}: no recent size", seen.len()));
        }
        for (n, cell) in seen.chunks(CELL_BYTES).enumerate() {
            let at = n * CELL_BYTES;
            if !self.versions.iter().any(|version| version.bytes[at..].starts_with(cell)) {
                return Err(format!(
                    "the shared reader saw what was not there within {OLDEST:?}, at {}",
                    FROM + at
                ));
            }
        }
        self.read(world);
        Ok(())
    }

    fn note(&mut self, contents: &[u8]) {
        let mut bytes: Vec<u8> = contents.iter().skip(FROM).take(LEN).copied().collect();
        let len = bytes.len();
        bytes.resize(LEN, 0);
        self.versions.push(Version { bytes, len, stored: None });
    }

    fn read(&mut self, world: &mut World) {
        let now = world.now();
        let is_old = |version: &Version| version.stored.is_some_and(|at| now.since(at) > OLDEST);
        let oldest = self.versions.iter().rposition(is_old).unwrap_or(0);
        self.versions.drain(..oldest);
        let seen = self.seen.clone();
        let done = Box::new(move |data| *seen.lock().expect("one thread") = Some(data));
        let (file, offset) = (self.file, FROM as u64);
        world.message::<ClientCore>(self.host, Call::Read { file, offset, len: LEN, done });
    }
}
