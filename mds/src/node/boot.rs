//! From the files on disk to a running server.
//!
//! Order: ports, snapshot files, journal, start counter. The counter (`starts`) is 0 from before the journal is created
//! until it is ready, and grows before the server promises anything. So while it is 0, the journal was never used and
//! may be created again, even if a crash left half of one. The counter also numbers this server's connections.

use super::MdsConfig;
use crate::raft::consensus::Consensus;
use crate::raft::log::{RaftStore, Replay};
use crate::raft::log_file::{self, JOURNAL, LogFile};
use crate::raft::snapshot::{BadHead, FileReader, HEAD_BYTES, SnapshotHead, SnapshotMeta};
use crate::raft::snapshot_store::{self, FILES, SNAPSHOT_OP, SnapshotStore, Stored};
use crate::recovery::{MetadataCopy, OUTDATED, SUPERSEDED};
use crate::server::Server;
use crate::state::State;
use shards::journal::{Journal, Outcome, Position};
use shards::{Buf, Event, FileHandle, Io, OpId, OpenHow};
use std::collections::VecDeque;
use std::io::ErrorKind;
use wire::FeatureLevel;

const STARTS: &str = "starts";
const STARTS_OP: OpId = OpId(0x04 << 56 | 1);
const READ_OP: OpId = OpId(SNAPSHOT_OP | 1);
/// Bytes of a snapshot read at a time.
const READ_BYTES: u64 = 1 << 20;
/// The remedy for damaged files.
const REPLACE: &str =
    "Replace this server: remove it (rm-mds), and create another in an empty directory (add-mds)";

pub struct Boot {
    config: MdsConfig,
    files: Vec<FileHandle>,
    phase: Phase,
    snapshot: Option<(Stored, State)>,
    replay: Replay,
    records: VecDeque<(Position, u64)>,
    starts: u64,
    /// The files are only read, for a recovery.
    is_read_only: bool,
}

enum Phase {
    /// Reading the heads of the snapshot files; `newest` is the newest valid one so far.
    Heads {
        slot: usize,
        newest: Option<(usize, SnapshotHead)>,
    },
    /// Reading the newest snapshot, from `at` on.
    Snapshot {
        slot: usize,
        head: SnapshotHead,
        reader: FileReader,
        at: u64,
    },
    Journal(Journal),
}

impl Boot {
    pub fn start(config: MdsConfig, io: &mut dyn Io) -> Result<Boot, String> {
        let cluster_info = config.control.cluster_info();
        assert!(
            cluster_info.level >= FeatureLevel::OLDEST && cluster_info.id.is_some(),
            "a start at {cluster_info:?}"
        );
        if io.get_blob(SUPERSEDED).is_ok_and(|file| file.is_some()) {
            return Err(crate::server::fence::last_words(config.control.id));
        }
        if let Ok(Some(reason)) = io.get_blob(OUTDATED) {
            return Err(crate::server::fence::outdated_words(
                String::from_utf8_lossy(&reason).trim(),
                &config.control,
            ));
        }
        for addr in [config.control.addr, config.control.raft_addr] {
            io.listen(addr).map_err(|e| match e.kind() {
                ErrorKind::AddrNotAvailable => {
                    format!("{e}. Restore this address of the host, or replace this server (add-mds, rm-mds). If the whole \
                         cluster has moved to another network, use recover-mds -a")
                }
                _ => format!(
                    "{e}. Stop the program that uses the port ('ss -ltnp' shows which); {addr} is the address in \
                     control.json"
                ),
            })?;
        }
        Boot::begin(config, false, io)
    }

    /// Reads the files of a server that is not going to run; [`Boot::into_copy`] follows.
    pub fn read_only(config: MdsConfig, io: &mut dyn Io) -> Result<Boot, String> {
        Boot::begin(config, true, io)
    }

    fn begin(config: MdsConfig, is_read_only: bool, io: &mut dyn Io) -> Result<Boot, String> {
        let starts = match io.get_blob(STARTS).map_err(|e| format!("reading {STARTS}: {e}"))? {
            None if io.open(JOURNAL, OpenHow::default()).is_ok() => {
                return Err(format!(
                    "file {STARTS} is missing, although this server has been in use. More may be lost: remove it from the \
                     cluster and add a new one. (If the cluster has no other, write 1000000 into that file)"
                ));
            }
            None => 0,
            Some(text) => std::str::from_utf8(&text)
                .ok()
                .and_then(|t| t.trim().parse().ok())
                .ok_or_else(|| {
                    format!("file {STARTS} is corrupt: a number is expected. {REPLACE} (If the cluster has no other, write 1000000 into that file)")
                })?,
        };
        let files = snapshot_store::open(io).map_err(|e| format!("opening {}: {e}", FILES.join(", ")))?;
        io.read(files[0], 0, HEAD_BYTES, READ_OP);
        let phase = Phase::Heads { slot: 0, newest: None };
        let (replay, records) = (Replay::default(), VecDeque::new());
        Ok(Boot { config, files, phase, snapshot: None, replay, records, starts, is_read_only })
    }

    /// True when the server can run.
    pub fn handle(&mut self, event: Event<super::MetricsRequest>, io: &mut dyn Io) -> Result<bool, String> {
        match event {
            Event::Disk { op: STARTS_OP, result } => {
                result.map_err(|e| format!("writing {STARTS}: {e}"))?;
                if self.starts > 0 {
                    return Ok(true);
                }
                let journal = Journal::create(io, JOURNAL, self.config.control.journal_bytes);
                self.phase = Phase::Journal(journal.map_err(|e| e.to_string())?);
            }
            Event::Disk { op, result } => match &mut self.phase {
                Phase::Journal(journal) => {
                    journal.on_disk(io, op, result);
                    if self.take_outcomes(io)? && self.is_read_only {
                        return Ok(true);
                    }
                }
                Phase::Heads { slot, .. } | Phase::Snapshot { slot, .. } => {
                    let bytes = result.map_err(|e| format!("reading {}: {e}", FILES[*slot]))?;
                    if self.read(bytes, io)? {
                        return self.open_journal(io);
                    }
                }
            },
            // Connections and requests for metrics are refused until the log has been read.
            Event::Accepted { conn, .. } => io.close(conn),
            Event::Shutdown => io.stop(Ok(())),
            _ => {}
        }
        Ok(false)
    }

    /// A part of a snapshot file has been read. True if it was the last.
    fn read(&mut self, bytes: Buf, io: &mut dyn Io) -> Result<bool, String> {
        match &mut self.phase {
            Phase::Heads { slot, newest } => {
                // A torn head is of a snapshot that a crash interrupted; another file holds the newest one.
                let head = match SnapshotHead::decode(&bytes) {
                    Ok(head) => head,
                    Err(why @ BadHead::Version(_)) => return Err(format!("{}: {why}", FILES[*slot])),
                    Err(why) => {
                        tracing::warn!(file = FILES[*slot], %why, "snapshot_head_bad");
                        None
                    }
                };
                let best = newest.map_or(0, |(_, head)| head.index);
                if let Some(head) = head.filter(|head| head.index > best) {
                    *newest = Some((*slot, head));
                }
                *slot += 1;
                match (self.files.get(*slot).copied(), *newest) {
                    (Some(next), _) => io.read(next, 0, HEAD_BYTES, READ_OP),
                    (None, None) => return Ok(true),
                    (None, Some((slot, head))) => {
                        let reader = FileReader::default();
                        self.phase = Phase::Snapshot { slot, head, reader, at: 0 };
                        self.read_on(io);
                    }
                }
            }
            Phase::Snapshot { slot, reader, at, .. } => {
                let slot = *slot;
                reader.take(&bytes).map_err(|why| corrupt(slot, &why))?;
                *at += bytes.len() as u64;
                if !self.read_on(io) {
                    self.restore()?;
                    return Ok(true);
                }
            }
            Phase::Journal(_) => {}
        }
        Ok(false)
    }

    /// Reads the next part of the snapshot. False at its end.
    fn read_on(&mut self, io: &mut dyn Io) -> bool {
        let Phase::Snapshot { slot, head, at, .. } = &self.phase else { return false };
        let left = head.file_bytes.saturating_sub(*at);
        if left > 0 {
            io.read(self.files[*slot], *at, left.min(READ_BYTES) as usize, READ_OP);
        }
        left > 0
    }

    fn restore(&mut self) -> Result<(), String> {
        let Phase::Snapshot { slot, head, reader, .. } = &mut self.phase else { return Ok(()) };
        let (slot, file_bytes) = (*slot, head.file_bytes);
        let (meta, state) = std::mem::take(reader).finish().map_err(|why| corrupt(slot, &why))?;
        self.snapshot = Some((Stored { slot, meta, file_bytes }, state));
        Ok(())
    }

    /// True if there is nothing more to read.
    fn open_journal(&mut self, io: &mut dyn Io) -> Result<bool, String> {
        if self.starts > 0 {
            let journal = Journal::open(io, JOURNAL, |_, _| true);
            self.phase = Phase::Journal(journal.map_err(|e| e.to_string())?);
        } else if !self.is_read_only {
            io.put_blob(STARTS, b"0\n".to_vec(), STARTS_OP); // The journal is created when this is durable.
        }
        Ok(self.starts == 0 && self.is_read_only)
    }

    /// True when the journal is ready.
    fn take_outcomes(&mut self, io: &mut dyn Io) -> Result<bool, String> {
        let mut ready = false;
        let Phase::Journal(journal) = &mut self.phase else { return Ok(false) };
        for outcome in journal.outcomes() {
            match outcome {
                Outcome::Replayed { position, meta, payload, .. } => {
                    let bytes = log_file::join(meta.into_vec(), &payload);
                    let at = |why| format!("{JOURNAL}: record at position {}: {why}. {REPLACE}", position.0);
                    self.records.push_back((position, self.replay.record(&bytes).map_err(at)?));
                }
                Outcome::Ready => ready = true,
                Outcome::Broken(error) => return Err(error.to_string()),
                Outcome::Durable { .. } | Outcome::Trimmed => {}
            }
        }
        if ready && let Some(offset) = journal.unreadable_end() {
            return Err(format!(
                "{JOURNAL} can't be read at offset {offset}, where its last records may be. This server does not start \
                 without them: remove it from the cluster and add a new one. (If the cluster has no other, write zeros \
                 to the 4096 bytes there. Its last changes may be lost then)"
            ));
        }
        if ready && !self.is_read_only {
            self.starts += 1;
            io.put_blob(STARTS, format!("{}\n", self.starts).into_bytes(), STARTS_OP);
        }
        Ok(ready)
    }

    /// The newest snapshot, what the log begins with, and the log behind that.
    fn take_log(&mut self) -> Result<(Option<Stored>, State, SnapshotMeta, RaftStore), String> {
        let control = &self.config.control;
        let (stored, state) =
            self.snapshot.take().map_or((None, State::new()), |(stored, state)| (Some(stored), state));
        let base = match &stored {
            Some(stored) => stored.meta.clone(),
            None if control.bootstrap => {
                SnapshotMeta::first_quorum(control.peers.iter().map(|p| p.id.0).collect())
            }
            None => SnapshotMeta::default(),
        };
        let store = std::mem::take(&mut self.replay)
            .finish(&base)
            .map_err(|why| format!("{JOURNAL}: {why}. {REPLACE}"))?;
        Ok((stored, state, base, store))
    }

    pub fn into_copy(mut self) -> Result<MetadataCopy, String> {
        let (stored, state, base, store) = self.take_log()?;
        MetadataCopy::of_snapshot(base, state, stored.map(|stored| stored.slot), 0).with_log(&store)
    }

    pub fn finish(mut self, io: &mut dyn Io) -> Result<Server, String> {
        let (stored, state, base, store) = self.take_log()?;
        let control = &self.config.control;
        let consensus = Consensus::new(control.id, store, base.index, io.random())?;
        let Phase::Journal(journal) = self.phase else { return Err(format!("{JOURNAL} is not open")) };
        let mut log = LogFile::new(journal, self.records, SnapshotStore::new(self.files, stored), base.index);
        // The last process may have ended between a snapshot and its cut. A full journal would stay so.
        log.cut(io);
        tracing::info!(
            mds = control.id.0,
            cluster = control.cluster,
            start = self.starts,
            snapshot = base.index,
            last = consensus.last_index(),
            term = consensus.term(),
            "mds_started"
        );
        // Leaves room for 2^32 connections per start.
        let generation = self.starts << 32;
        Server::new(self.config, consensus, log, state, base.index, base.removed, generation, io)
    }
}

fn corrupt(slot: usize, why: &str) -> String {
    format!("file {} is corrupt: {why}. {REPLACE}", FILES[slot])
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::control::{MdsControl, MdsPeer};
    use shards::sim::{CrashKind, TestIo};
    use wire::MdsId;
    use wire::auth::Credentials;

    /// Starts a server. Whether it can run after at most so many disk operations.
    fn start(io: &mut TestIo, operations: usize) -> Result<bool, String> {
        let peer = MdsPeer::at(MdsId(1), "127.0.0.1:2510".parse().unwrap()).unwrap();
        let mut control = MdsControl::first_quorum("pcs1", "00".repeat(16), peer.id, &[peer]);
        control.journal_bytes = 1 << 20;
        let control = control.with_cluster_info(wire::ClusterInfo::of_new_cluster([2; 16]));
        let mut boot = Boot::start(MdsConfig::new(control, Credentials::Open), io)?;
        for _ in 0..operations {
            let Some((op, result)) = io.complete_next() else { break };
            if boot.handle(Event::Disk { op, result }, io)? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    #[test]
    fn a_journal_is_created_again_only_if_it_was_never_used() {
        let mut io = TestIo::new(1);
        assert_eq!(start(&mut io, 5), Ok(false), "it dies while the journal is filled");
        let mut io = TestIo::with_disk(io.crash(CrashKind::Power, 1), 2);
        assert_eq!(start(&mut io, 100), Ok(true));
        assert_eq!(start(&mut io, 100), Ok(true));
        io.disk().remove(STARTS);
        assert!(start(&mut io, 100).unwrap_err().contains("starts is missing"));
    }
}
