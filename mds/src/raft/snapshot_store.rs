//! The three snapshot files of a server: one holds the newest snapshot, another one takes the next, and an older one
//! may still be on its way to another server.
//!
//! A snapshot is either the server's own, written from a copy of the state, or the master's, written as it arrives.
//!
//! Invariants:
//! - one operation is in flight at a time, so a late write of an abandoned snapshot never lands in the next one;
//! - the head is erased, durably, before anything behind it is written, and written when all of that is durable: the
//!   newest complete file is the one with the largest index;
//! - the server's own snapshots never overwrite a file that is being sent to another server. (The master's may: a
//!   server that receives one is not the master any more, and what it still sends is useless.)

use crate::raft::snapshot::{FileWriter, HEAD_BYTES, SnapshotHead, SnapshotMeta};
use crate::state::StateWriter;
use shards::{Buf, BufMut, Durability, FileHandle, Io, OpId, OpenHow};
use std::collections::VecDeque;
use std::io;

pub const FILES: [&str; 3] = ["snapshot-0", "snapshot-1", "snapshot-2"];
/// Top byte of this component's operation ids.
pub const SNAPSHOT_OP: u64 = 0x03 << 56;

/// A whole snapshot file.
#[derive(Clone, Debug)]
pub struct Stored {
    pub slot: usize,
    pub meta: SnapshotMeta,
    pub file_bytes: u64,
}

pub enum StoreEvent {
    /// `installed` if it came from the master.
    Stored { installed: bool },
    /// It could not be written; the newest one is unchanged. `installing`: the state is already the master's.
    Failed { why: String, installing: bool },
}

enum Source {
    Own(FileWriter),
    Master { queue: VecDeque<Buf>, is_whole: bool },
}

struct Writing {
    slot: usize,
    /// Of the master's snapshot: known once it is complete.
    meta: Option<SnapshotMeta>,
    source: Source,
    /// Where the next piece goes.
    at: u64,
    /// The step that is under way or comes next.
    step: Step,
}

#[derive(Clone, Copy, PartialEq)]
enum Step {
    /// Erases the old head.
    Strike,
    /// Writes a piece. Repeated until the source has ended.
    Piece,
    Sync,
    Head,
}

pub struct SnapshotStore {
    files: Vec<FileHandle>,
    newest: Option<Stored>,
    writing: Option<Writing>,
    /// The operation in flight, and whether it belongs to what is being written now.
    under_way: Option<(OpId, bool)>,
    next_op: u64,
}

/// Opens all files, making those that are not there. Blocking: only while starting.
pub fn open(io: &mut dyn Io) -> io::Result<Vec<FileHandle>> {
    let how = OpenHow { create: true, direct: true, read_only: false };
    FILES.iter().map(|name| io.open(name, how)).collect()
}

impl SnapshotStore {
    pub fn new(files: Vec<FileHandle>, newest: Option<Stored>) -> SnapshotStore {
        SnapshotStore { files, newest, writing: None, under_way: None, next_op: 0 }
    }

    pub fn newest(&self) -> Option<&Stored> {
        self.newest.as_ref()
    }

    pub fn file(&self, slot: usize) -> FileHandle {
        self.files[slot]
    }

    /// A file for the next snapshot: neither the newest one, nor one that is being sent.
    pub fn free_slot(&self, is_sent: &dyn Fn(usize) -> bool) -> Option<usize> {
        let newest = self.newest.as_ref().map(|newest| newest.slot);
        (0..FILES.len()).find(|slot| newest != Some(*slot) && !is_sent(*slot))
    }

    pub fn is_writing(&self) -> bool {
        self.writing.is_some()
    }

    /// Whether the state is the master's already and its snapshot is not durable yet.
    pub fn is_installing(&self) -> bool {
        let writing = self.writing.as_ref();
        writing.is_some_and(|w| matches!(w.source, Source::Master { is_whole: true, .. }))
    }

    /// Bytes of the master's snapshot that wait to be written.
    pub fn waiting_bytes(&self) -> usize {
        match self.writing.as_ref().map(|w| &w.source) {
            Some(Source::Master { queue, .. }) => queue.iter().map(|piece| piece.len()).sum(),
            _ => 0,
        }
    }

    /// Begins to write the server's own snapshot.
    pub fn begin(&mut self, slot: usize, meta: SnapshotMeta, state: StateWriter, io: &mut dyn Io) {
        let source = Source::Own(FileWriter::new(&meta, state));
        let at = HEAD_BYTES as u64;
        let meta = Some(meta);
        self.replace(Some(Writing { slot, meta, source, at, step: Step::Strike }), io);
    }

    /// Begins to write the master's snapshot, and abandons the server's own if one is being written.
    pub fn begin_master(&mut self, io: &mut dyn Io) {
        let source = Source::Master { queue: VecDeque::new(), is_whole: false };
        let slot = self.free_slot(&|_| false).expect("only one of three files is the newest");
        let at = HEAD_BYTES as u64;
        self.replace(Some(Writing { slot, meta: None, source, at, step: Step::Strike }), io);
    }

    /// The next piece of the master's snapshot, without the head: a multiple of 4,096 bytes.
    pub fn piece(&mut self, piece: &[u8], io: &mut dyn Io) {
        if let Some(Writing { source: Source::Master { queue, .. }, .. }) = &mut self.writing {
            queue.push_back(Buf::from_slice(piece));
        }
        self.pump(io);
    }

    /// The master's snapshot is complete and in use.
    pub fn seal(&mut self, meta: SnapshotMeta, io: &mut dyn Io) {
        if let Some(Writing { meta: known, source: Source::Master { is_whole, .. }, .. }) = &mut self.writing
        {
            (*known, *is_whole) = (Some(meta), true);
        }
        self.pump(io);
    }

    /// The master's snapshot will not be used.
    pub fn discard_master(&mut self, io: &mut dyn Io) {
        if matches!(&self.writing, Some(Writing { source: Source::Master { is_whole: false, .. }, .. })) {
            self.replace(None, io);
        }
    }

    fn replace(&mut self, writing: Option<Writing>, io: &mut dyn Io) {
        if let Some((_, is_ours)) = &mut self.under_way {
            *is_ours = false;
        }
        self.writing = writing;
        self.pump(io);
    }

    fn pump(&mut self, io: &mut dyn Io) {
        let next = OpId(SNAPSHOT_OP | (self.next_op + 1));
        let Some(writing) = self.writing.as_mut().filter(|_| self.under_way.is_none()) else { return };
        let file = self.files[writing.slot];
        let piece = match &mut writing.source {
            _ if writing.step != Step::Piece => None,
            Source::Own(writer) => writer.next(),
            Source::Master { queue, is_whole: false } if queue.is_empty() => return,
            Source::Master { queue, .. } => queue.pop_front(),
        };
        match (writing.step, piece) {
            (Step::Strike, _) => {
                let nothing = BufMut::zeroed(HEAD_BYTES).freeze();
                io.write(file, 0, vec![nothing], Durability::Durable, next);
            }
            (_, Some(piece)) => {
                let at = writing.at;
                writing.at += piece.len() as u64;
                io.write(file, at, vec![piece], Durability::Buffered, next);
            }
            (Step::Piece | Step::Sync, None) => {
                writing.step = Step::Sync;
                io.sync(file, next);
            }
            (Step::Head, None) => {
                let meta = writing.meta.as_ref().expect("known when the source has ended");
                let head = SnapshotHead {
                    index: meta.index,
                    term: meta.term,
                    file_bytes: writing.at,
                    level: meta.level,
                };
                io.write(file, 0, vec![head.encode()], Durability::Durable, next);
            }
        }
        self.next_op += 1;
        self.under_way = Some((next, true));
    }

    pub fn on_disk(&mut self, op: OpId, result: io::Result<Buf>, io: &mut dyn Io) -> Option<StoreEvent> {
        let (_, is_ours) = self.under_way.take_if(|(under_way, _)| *under_way == op)?;
        let event = match (is_ours, result) {
            (false, _) => None,
            (true, Err(error)) => {
                let installing = self.is_installing();
                let name = self.writing.take().map_or("a snapshot", |writing| FILES[writing.slot]);
                Some(StoreEvent::Failed { why: format!("writing {name}: {error}"), installing })
            }
            (true, Ok(_)) => self.step_done(),
        };
        self.pump(io);
        event
    }

    fn step_done(&mut self) -> Option<StoreEvent> {
        let writing = self.writing.as_mut()?;
        writing.step = match writing.step {
            Step::Strike | Step::Piece => Step::Piece,
            Step::Sync => Step::Head,
            Step::Head => return self.stored(),
        };
        None
    }

    fn stored(&mut self) -> Option<StoreEvent> {
        let installed = self.is_installing();
        let Writing { slot, meta, at, .. } = self.writing.take()?;
        self.newest = Some(Stored { slot, meta: meta?, file_bytes: at });
        Some(StoreEvent::Stored { installed })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::snapshot::FileReader;
    use crate::state::{Command, Internal, State};
    use shards::sim::{CrashKind, TestIo};

    fn begin(store: &mut SnapshotStore, index: u64, io: &mut TestIo) {
        let mut state = State::new();
        state.apply(index, &Command::internal(1, Internal::Noop));
        let slot = store.free_slot(&|_| false).unwrap();
        let meta = SnapshotMeta { index, term: 1, ..SnapshotMeta::default() };
        store.begin(slot, meta, state.snapshot(), io);
    }

    fn complete_next(store: &mut SnapshotStore, io: &mut TestIo) {
        let (op, result) = io.complete_next().unwrap();
        store.on_disk(op, result, io);
    }

    /// After a loss of power at this moment, every file with a head can be read.
    fn assert_whole(io: &TestIo) {
        let mut later = TestIo::with_disk(io.crash_copy(CrashKind::Power, 1), 2);
        for name in FILES {
            let bytes = later.get_blob(name).unwrap().unwrap_or_default();
            if let Ok(Some(_)) = SnapshotHead::decode(&bytes) {
                let mut reader = FileReader::default();
                reader.take(&bytes).unwrap();
                reader.finish().unwrap();
            }
        }
    }

    #[test]
    fn a_head_that_was_written_for_nobody_is_gone_before_its_file_is_used_again() {
        let mut io = TestIo::new(1);
        let files = open(&mut io).unwrap();
        let mut store = SnapshotStore::new(files, None);
        begin(&mut store, 1, &mut io);
        while store.writing.as_ref().unwrap().step != Step::Head {
            complete_next(&mut store, &mut io);
        }
        store.begin_master(&mut io);
        complete_next(&mut store, &mut io);
        store.discard_master(&mut io);
        begin(&mut store, 2, &mut io);
        while store.is_writing() {
            complete_next(&mut store, &mut io);
            assert_whole(&io);
        }
        assert_eq!(store.newest().unwrap().meta.index, 2);
    }
}
