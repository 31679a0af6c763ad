//! Messages of the metadata archive (docs/internals/archive.md).
//!
//! The first shard of a chunk server has [`SLOTS`] files, each for one *generation*: a snapshot of the metadata and the log
//! behind it. It stores their bytes without understanding them.

use crate::recovery::CsMembership;
use crate::{ClusterId, CsId, Status};
use rkyv::{Archive, Deserialize, Serialize};
use std::cmp::Ordering;

/// The current generation, the one that is being written to replace it, and one from before a recovery.
pub const SLOTS: usize = 3;
/// Most bytes in one read or write.
pub const MAX_TRANSFER_BYTES: usize = 1 << 20;

/// Describes a generation whose snapshot is complete. It is not encrypted.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub struct GenerationHead {
    /// The cluster's identity, which each recovery advances. Under one identity there is only one log.
    pub history: ClusterId,
    /// Random. The generation's key derives from it.
    pub salt: [u8; 32],
    /// Tells whether a key is the generation's.
    pub key_check: [u8; 16],
    /// Changes with the nodes and the password that can open the generation.
    pub recipients: [u8; 16],
    /// The last log entry that the snapshot covers, and the bytes that it takes.
    pub snapshot_index: u64,
    pub snapshot_bytes: u64,
    /// When the snapshot was taken, by the master's clock.
    pub begun_ms: u64,
    pub last_index: u64,
    pub last_term: u64,
    /// The length of the generation.
    pub bytes: u64,
    /// Encoded beside the head, in [`ArchiveCommand::WriteHashed`] and [`ArchiveReply::HashedSlots`]. `None` below feature
    /// level 10.
    #[rkyv(with = rkyv::with::Skip)]
    pub log_hash: Option<LogHash>,
}

/// Identifies the log up to the last entry of a generation. Terms and indexes don't: an old copy uses them again.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub struct LogHash {
    pub hash: u64,
    /// Authenticates the hash and the last entry, so that a holder can't stop a master with a head that it has made up.
    pub tag: [u8; 16],
}

impl GenerationHead {
    /// Of two generations of one cluster, the greater one has the longer log, or else the later snapshot.
    pub fn compare_age(&self, other: &GenerationHead) -> Ordering {
        let position = |head: &GenerationHead| (head.last_index, head.snapshot_index);
        // The counter in an identity begins at random and may wrap, so the histories can't be compared as numbers.
        let histories = self
            .history
            .compare(other.history)
            .unwrap_or_else(|| self.history.0[8..].cmp(&other.history.0[8..]));
        histories.then(position(self).cmp(&position(other)))
    }
}

/// To the first shard of a chunk server, which carries the commands out in order and answers each with an [`ArchiveReply`].
#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub enum ArchiveCommand {
    List,
    /// Like List, and the answer has the membership from the shard's recovery records.
    ListWithMembership,
    /// Stores whole blocks durably, and after them the head. Bytes that the stored head covers are never overwritten.
    Write {
        slot: u8,
        offset: u64,
        bytes: Vec<u8>,
        head: Option<GenerationHead>,
    },
    /// Deletes a generation.
    Clear {
        slot: u8,
    },
    /// Whole blocks. Answered by Data.
    Read {
        slot: u8,
        offset: u64,
        length: u32,
    },
    /// The encoding of a Write whose head has a hash.
    WriteHashed {
        slot: u8,
        offset: u64,
        bytes: Vec<u8>,
        head: Box<(GenerationHead, LogHash)>,
    },
}

impl ArchiveCommand {
    /// The form in which it is sent.
    pub fn packed(self) -> ArchiveCommand {
        match self {
            Self::Write {
                slot,
                offset,
                bytes,
                head: Some(head @ GenerationHead { log_hash: Some(hash), .. }),
            } => Self::WriteHashed { slot, offset, bytes, head: Box::new((head, hash)) },
            other => other,
        }
    }

    /// Undoes [`ArchiveCommand::packed`].
    pub fn unpacked(self) -> ArchiveCommand {
        let Self::WriteHashed { slot, offset, bytes, head } = self else { return self };
        Self::Write { slot, offset, bytes, head: Some(GenerationHead { log_hash: Some(head.1), ..head.0 }) }
    }
}

#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub enum ArchiveReply {
    /// The command is done, and the slots hold this.
    Slots {
        slots: Vec<SlotContents>,
        membership: Option<CsMembership>,
    },
    Data(Vec<u8>),
    Failed {
        status: Status,
        detail: String,
    },
    /// The encoding of Slots if a head has a hash.
    HashedSlots {
        slots: Vec<(SlotContents, Option<LogHash>)>,
        membership: Option<CsMembership>,
    },
}

impl ArchiveReply {
    /// [`ArchiveReply::Slots`], in the form in which it is sent.
    pub fn of_slots(slots: Vec<SlotContents>, membership: Option<CsMembership>) -> ArchiveReply {
        let hash = |slot: &SlotContents| slot.head()?.log_hash;
        match slots.iter().find_map(hash) {
            Some(_) => Self::HashedSlots {
                slots: slots.iter().map(|slot| (*slot, hash(slot))).collect(),
                membership,
            },
            None => Self::Slots { slots, membership },
        }
    }

    /// The slots with their hashes, if it lists them.
    pub fn slots(&self) -> Option<[SlotContents; SLOTS]> {
        let join = |&(slot, log_hash): &(SlotContents, Option<LogHash>)| match slot {
            SlotContents::Complete(head) => SlotContents::Complete(GenerationHead { log_hash, ..head }),
            other => other,
        };
        match self {
            Self::Slots { slots, .. } => slots.as_slice().try_into().ok(),
            Self::HashedSlots { slots, .. } => {
                Some(<&[_; SLOTS]>::try_from(slots.as_slice()).ok()?.each_ref().map(join))
            }
            Self::Data(_) | Self::Failed { .. } => None,
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Archive, Serialize, Deserialize)]
pub enum SlotContents {
    #[default]
    Empty,
    /// A generation whose snapshot is not complete, or whose head is damaged.
    Partial,
    Complete(GenerationHead),
}

impl SlotContents {
    pub fn head(&self) -> Option<&GenerationHead> {
        match self {
            SlotContents::Complete(head) => Some(head),
            SlotContents::Empty | SlotContents::Partial => None,
        }
    }
}

/// The archive as the master sees it.
#[derive(Clone, PartialEq, Eq, Debug, Default, Archive, Serialize, Deserialize, serde::Serialize)]
pub struct ArchiveStat {
    /// `mds.archive.copies`; 0: the archive is off.
    pub wanted_copies: u32,
    /// The chunk servers that have a complete snapshot, and receive the log.
    pub holders: Vec<CsId>,
    /// Chunk servers that can't store their copy.
    pub failing: Vec<CsId>,
    /// The age of the oldest change that is not archived; 0 if there is none.
    pub lag_ms: u64,
    /// Of the largest copy.
    pub bytes: u64,
    /// Replicas whose deletion waits for the archive.
    pub held_deletions: u64,
}
