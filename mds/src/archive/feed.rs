//! The master's end of one generation on one holder: it turns the state and the log into writes.

use super::format::Segment;
use super::hashes::LogHashes;
use super::keys::{Key, Recipients};
use crate::raft::EntryType;
use crate::raft::log::RaftStore;
use crate::raft::snapshot::{FileWriter, SnapshotHead, SnapshotMeta};
use crate::state::State;
use shards::mutant::{Mutant, on};
use shards::{Buf, Io};
use std::collections::BTreeSet;
use wire::archive::{ArchiveCommand, GenerationHead, LogHash, MAX_TRANSFER_BYTES};
use wire::level::Feature;
use wire::{ClusterId, MdsId};

/// A segment takes so much of the snapshot, and of the log. Sealing it keeps the master for a few ms.
const SNAPSHOT_BYTES: usize = 512 << 10;
const LOG_BYTES: usize = 448 << 10;

/// What is archived: all that the master has applied, and so is committed.
#[derive(Clone, Copy)]
pub struct Source<'a> {
    pub state: &'a State,
    pub log: &'a RaftStore,
    pub hashes: &'a LogHashes,
    /// Metadata servers that were removed from the cluster.
    pub removed: &'a BTreeSet<MdsId>,
    pub history: ClusterId,
}

/// What a head says about the master's log.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Comparison {
    /// It is of another history.
    Unrelated,
    /// The log has all its entries.
    Contained,
    /// The log ends earlier.
    Ahead,
    /// The log has other entries.
    Branched,
    /// It is ahead or has branched, but no key of the state has authenticated it: it is forged, or its key is newer.
    Unproven,
}

impl Source<'_> {
    /// Ahead and Branched show an outdated log only if no other master has been elected meanwhile.
    pub fn compare(&self, head: &GenerationHead) -> Comparison {
        let has_other_term = self.log.term_of(head.last_index).is_some_and(|term| term != head.last_term);
        let claim = match () {
            () if head.history != self.history => return Comparison::Unrelated,
            () if head.last_index > self.state.applied() => Comparison::Ahead,
            () if has_other_term || self.hashes.agree(head, self.state) == Some(false) => {
                Comparison::Branched
            }
            () => return Comparison::Contained,
        };
        if self.is_authentic(head) { claim } else { Comparison::Unproven }
    }

    fn is_authentic(&self, head: &GenerationHead) -> bool {
        let authorities = self.state.cluster().nodes().authorities();
        let mut keys = authorities
            .iter()
            .map(|authority| Key::of(Some(authority), &head.salt))
            .chain([self.key(&head.salt)]);
        match head.log_hash {
            Some(LogHash { hash, tag }) => keys.any(|key| key.tag(head, hash) == tag),
            None => !self.state.level().has(Feature::LogHash),
        }
    }

    fn key(&self, salt: &[u8; 32]) -> Key {
        Key::of(self.state.cluster().nodes().authorities().last(), salt)
    }

    /// Whether the log can go on behind this head. A new authority ends a generation: who has stolen the old one must not
    /// read the entry that replaces it.
    pub(super) fn continues(&self, head: &GenerationHead) -> bool {
        self.compare(head) == Comparison::Contained
            && self.log.term_of(head.last_index).is_some()
            && self.key(&head.salt).fits(head)
    }
}

pub(super) struct Feed {
    slot: usize,
    /// As it will be when all that is sealed has been stored.
    head: GenerationHead,
    /// What is left of the snapshot.
    snapshot: Option<(Buf, FileWriter)>,
    /// The end of what is sealed.
    unsent: Vec<u8>,
}

impl Feed {
    /// A new generation for an empty slot. `None` if the log no longer has the state's last entry: the next one will do.
    pub fn begin(slot: usize, source: Source<'_>, io: &mut dyn Io) -> Option<Feed> {
        let Source { state, log, removed, history, .. } = source;
        let (index, level) = (state.applied(), state.level());
        let term = log.term_of(index)?;
        let (salt, recipients) = (io.nonce(), Recipients::of(state));
        let key = source.key(&salt);
        let unsent = recipients.envelope(&key, &salt, io.nonce()).to_record();
        let head = GenerationHead {
            history,
            salt,
            key_check: key.check(),
            recipients: recipients.digest(),
            snapshot_index: index,
            snapshot_bytes: unsent.len() as u64,
            begun_ms: io.wall_ms(),
            last_index: index,
            last_term: term,
            bytes: unsent.len() as u64,
            log_hash: None,
        };
        let removed = removed.iter().copied().collect();
        let meta = SnapshotMeta { index, term, level, removed, ..SnapshotMeta::default() };
        let first = SnapshotHead { index, term, level, file_bytes: 0 }.encode();
        Some(Feed { slot, head, snapshot: Some((first, FileWriter::new(&meta, state.snapshot()))), unsent })
    }

    pub fn resume(slot: usize, head: GenerationHead) -> Feed {
        Feed { slot, head, snapshot: None, unsent: Vec::new() }
    }

    pub fn slot(&self) -> usize {
        self.slot
    }

    pub fn head(&self) -> &GenerationHead {
        &self.head
    }

    pub fn has_unsent(&self) -> bool {
        !self.unsent.is_empty()
    }

    /// Seals the next segment, unless the last one is still being sent. The source must continue this feed's head.
    pub fn next_write(&mut self, source: Source<'_>, io: &mut dyn Io) -> ArchiveCommand {
        if self.unsent.is_empty() {
            self.seal(source, io);
        }
        let offset = self.head.bytes - self.unsent.len() as u64;
        let rest = self.unsent.split_off(self.unsent.len().min(MAX_TRANSFER_BYTES));
        let bytes = std::mem::replace(&mut self.unsent, rest);
        let head = (self.unsent.is_empty() && self.snapshot.is_none()).then_some(self.head);
        ArchiveCommand::Write { slot: self.slot as u8, offset, bytes, head }
    }

    fn seal(&mut self, source: Source<'_>, io: &mut dyn Io) {
        let mut segment = Segment { time_ms: io.wall_ms(), ..Segment::default() };
        while segment.snapshot.len() < SNAPSHOT_BYTES
            && let Some((piece, writer)) = &mut self.snapshot
        {
            let length = piece.len().min(SNAPSHOT_BYTES - segment.snapshot.len());
            segment.snapshot.extend_from_slice(&piece[..length]);
            match if length < piece.len() { Some(piece.slice(length..piece.len())) } else { writer.next() } {
                Some(next) => *piece = next,
                None => (self.snapshot, segment.ends_snapshot) = (None, true),
            }
        }
        let (head, mut log_bytes) = (&mut self.head, 0);
        for entry in source.log.behind(head.last_index).take_while(|e| e.index <= source.state.applied()) {
            assert_eq!(entry.index, head.last_index + 1, "the archive has no gaps");
            let is_command = entry.get_entry_type() == EntryType::EntryNormal
                && !(on(Mutant::ArchiveSkipsEntries) && entry.index % 16 == 0);
            segment.entries.push(if is_command { entry.get_data().to_vec() } else { Vec::new() });
            (head.last_index, head.last_term) = (entry.index, entry.term);
            log_bytes += entry.get_data().len() + size_of::<u64>();
            if log_bytes >= LOG_BYTES {
                break;
            }
        }
        (segment.last_index, segment.last_term) = (head.last_index, head.last_term);
        let nonce = *io.nonce().first_chunk().expect("a nonce of the handshake is longer");
        let key = source.key(&head.salt);
        self.unsent = segment.to_record(&key, head.history, head.bytes, nonce);
        if source.state.level().has(Feature::LogHash) {
            let hash = source.hashes.at(head.last_index).expect("the hashes reach as far back as the log");
            head.log_hash = Some(LogHash { hash, tag: key.tag(head, hash) });
        }
        head.snapshot_bytes += segment.snapshot.len() as u64;
        head.bytes += self.unsent.len() as u64;
    }
}
