//! Turns the bytes of a generation into a copy of the metadata.
//!
//! A chunk server can write anything into its files. Only the records are believed, and the head only as far as it
//! agrees with them.

use super::format::{BadLength, Records, Segment};
use super::keys::{Envelope, Key, Keyring, Opened};
use crate::raft::snapshot::FileReader;
use crate::recovery::MetadataCopy;
use std::cmp::Ordering;
use wire::archive::{GenerationHead, LogHash};

#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum ArchiveError {
    #[error("it is encrypted, and no key or password at hand opens it")]
    Locked,
    #[error("it is damaged at byte {0}")]
    Damaged(u64),
    #[error("it was not written by this cluster's metadata servers")]
    Forged,
    /// It is intact, so it stems from a later release.
    #[error("this program can't read it: {0}")]
    Unreadable(String),
    #[error("it can't be fetched: {0}")]
    Unavailable(String),
}

/// Whether a generation has changes that the copy lacks. One of a later recovery always has: the chunk servers follow it.
pub fn is_newer(head: &GenerationHead, copy: Option<&MetadataCopy>) -> bool {
    let Some(copy) = copy else { return true };
    let order =
        copy.state.cluster_info().id.map_or(Some(Ordering::Greater), |ours| head.history.compare(ours));
    order.is_some_and(|order| order.is_gt() || order.is_eq() && copy.gives_way_to(head))
}

enum Stage {
    Envelope,
    /// The segments' entries wait for the end of the snapshot.
    Snapshot(Box<FileReader>, Vec<Segment>),
    Log(Box<MetadataCopy>),
}

pub struct Replay {
    head: GenerationHead,
    keyring: Keyring,
    key: Option<(Key, Opened)>,
    records: Records,
    stage: Stage,
}

impl Replay {
    /// `base` gives only its keys. Its state is never continued, as it may be of a log that has branched off.
    pub fn new(head: GenerationHead, keyring: &Keyring, base: Option<&MetadataCopy>) -> Replay {
        let mut keyring = keyring.clone();
        base.into_iter().for_each(|base| keyring.learn(&base.state));
        Replay { head, keyring, key: None, records: Records::default(), stage: Stage::Envelope }
    }

    /// The next bytes. After an error, [`Replay::into_copy`] has what came before it.
    pub fn take(&mut self, bytes: &[u8]) -> Result<(), ArchiveError> {
        self.records.push(bytes);
        while let Some((offset, body)) =
            self.records.next().map_err(|BadLength(offset)| ArchiveError::Damaged(offset))?
        {
            let damaged = ArchiveError::Damaged(offset);
            let Some((key, _)) = &self.key else {
                // A key that derives from a known authority needs no intact envelope.
                let envelope = Envelope::from_record(body);
                let opened = self.keyring.open(&self.head, envelope.as_ref());
                let (key, how) =
                    opened.ok_or(if envelope.is_some() { ArchiveError::Locked } else { damaged })?;
                self.stage = Stage::Snapshot(Box::default(), Vec::new());
                self.key = Some((key, how));
                continue;
            };
            let segment = Segment::from_record(body, key, self.head.history, offset).ok_or(damaged)?;
            self.take_segment(segment)?;
        }
        Ok(())
    }

    fn take_segment(&mut self, mut segment: Segment) -> Result<(), ArchiveError> {
        let (reader, waiting) = match &mut self.stage {
            Stage::Log(copy) => return apply(copy, &segment),
            Stage::Snapshot(reader, waiting) => (reader, waiting),
            Stage::Envelope => unreachable!("the envelope has given the key"),
        };
        reader.take(&std::mem::take(&mut segment.snapshot)).map_err(ArchiveError::Unreadable)?;
        let ends_snapshot = segment.ends_snapshot;
        waiting.push(segment);
        if !ends_snapshot {
            return Ok(());
        }
        let (meta, state) = std::mem::take(reader).finish().map_err(ArchiveError::Unreadable)?;
        state.cluster_info().check().map_err(ArchiveError::Unreadable)?;
        let needs_proof = matches!(self.key, Some((_, Opened::ByNodeKey)));
        if state.cluster_info().id != Some(self.head.history)
            || needs_proof && !self.keyring.is_vouched_by(&state)
        {
            return Err(ArchiveError::Forged);
        }
        let waiting = std::mem::take(waiting);
        let mut copy = Box::new(MetadataCopy::of_snapshot(meta, state, None, waiting[0].time_ms));
        let applied = waiting.iter().try_for_each(|segment| apply(&mut copy, segment));
        self.stage = Stage::Log(copy);
        applied
    }

    /// To be called when all bytes that the head covers were taken.
    pub fn check_end(&self) -> Result<(), ArchiveError> {
        match &self.stage {
            Stage::Log(copy) if copy.index >= self.head.last_index => Ok(()),
            _ => Err(ArchiveError::Damaged(self.records.offset())),
        }
    }

    /// The newer one of `base` and of what was read, and whether that is what was read.
    pub fn into_copy(self, base: Option<MetadataCopy>) -> (Option<MetadataCopy>, bool) {
        let Stage::Log(copy) = self.stage else { return (base, false) };
        let hash = copy.state.log_hash().value();
        let log_hash = self.head.log_hash.map(|claimed| LogHash { hash, ..claimed });
        let reached = GenerationHead { last_index: copy.index, last_term: copy.term, log_hash, ..self.head };
        match is_newer(&reached, base.as_ref()) {
            true => (Some(copy.in_place_of(base)), true),
            false => (base, false),
        }
    }
}

/// Applies those entries of a segment that the copy lacks.
fn apply(copy: &mut MetadataCopy, segment: &Segment) -> Result<(), ArchiveError> {
    let lacking = segment.last_index.saturating_sub(copy.index) as usize;
    let Some(known) = segment.entries.len().checked_sub(lacking) else {
        return Err(ArchiveError::Unreadable(format!("its log has a gap behind entry {}", copy.index)));
    };
    if lacking > 0 {
        let entries = &segment.entries[known..];
        copy.roll_forward(entries, segment.last_term, segment.time_ms).map_err(ArchiveError::Unreadable)?;
    }
    Ok(())
}
