//! The space that chunks and files take, as chunk servers count it (docs/internals/space.md).

use crate::ChunkId;
use rkyv::{Archive, Deserialize, Serialize};

/// Smaller files are not counted: they take their size.
pub const MIN_COUNTED_BYTES: u64 = 1 << 20;

/// The most counts, changed chunks or queries in one message.
pub const MAX_COUNTS: usize = 1024;

/// The most reminders in one report.
pub const MAX_REMINDERS: usize = 256;

/// A chunk to count, and the chunks to compare it with.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Archive, Serialize, Deserialize)]
pub struct CountQuery {
    pub chunk: ChunkId,
    /// The nearest chunk that it was forked from.
    pub original: Option<ChunkId>,
    /// The nearest of these ancestors that another disk has too, such as a template. It may be `original`.
    pub shared: Option<ChunkId>,
}

/// In extents of [`crate::extents::EXTENT_BYTES`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Archive, Serialize, Deserialize)]
pub struct ChunkCount {
    /// Those that hold data.
    pub held: u16,
    /// Those of them that the original does not have.
    pub written: u16,
    /// Those of the original that neither the chunk nor the shared ancestor has.
    pub released: u16,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub struct Counted {
    pub query: CountQuery,
    pub count: ChunkCount,
}

/// What a shard tells the master. Answered by a [`CountOrder`] once the counts are in the log.
#[derive(Clone, PartialEq, Eq, Debug, Default, Archive, Serialize, Deserialize)]
pub struct CountReport {
    pub counts: Vec<Counted>,
    /// Chunks whose counts may be outdated.
    pub changed: Vec<ChunkId>,
    /// The most queries that the shard takes. Those for `changed` fit.
    pub room: u32,
}

#[derive(Clone, PartialEq, Eq, Debug, Default, Archive, Serialize, Deserialize)]
pub struct CountOrder {
    pub queries: Vec<CountQuery>,
    /// The master has further queries.
    pub has_more: bool,
    /// The next report waits so long.
    pub pause_ms: u32,
}

/// A chunk or fragment for which the master has work left. A shard keeps it, and hands it to whoever is the master then.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub struct Reminder {
    pub chunk: ChunkId,
    /// The shard waits so long.
    pub after_s: u32,
    /// It has changed in a way that only a job can tell, and no result of such a job is in the log yet.
    pub needs_check: bool,
}

/// A [`CountReport`] with what else may make work for the master. Answered by a [`ChangeOrder`].
#[derive(Clone, PartialEq, Eq, Debug, Default, Archive, Serialize, Deserialize)]
pub struct ChangeReport {
    pub counts: CountReport,
    /// Those of the counted chunks in which a discard may have hidden blocks of the base. No count shows that.
    pub trimmed: Vec<ChunkId>,
    /// Those that are due.
    pub reminders: Vec<Reminder>,
}

#[derive(Clone, PartialEq, Eq, Debug, Default, Archive, Serialize, Deserialize)]
pub struct ChangeOrder {
    pub counts: CountOrder,
    /// For the report's counts and reminders. The master confirms all others.
    pub reminders: Vec<Reminder>,
}

/// The space of a file, or of several, counting one replica.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Archive, Serialize, Deserialize)]
pub struct FileSpace {
    /// The data in the file.
    pub used_bytes: u64,
    /// The part of that which it has written since it was cloned, or since its last snapshot. It shares the rest.
    pub own_bytes: u64,
    /// What its snapshots keep, and neither the file nor its template has.
    pub snapshots_bytes: u64,
}

impl FileSpace {
    pub fn shared_bytes(&self) -> u64 {
        self.used_bytes.saturating_sub(self.own_bytes)
    }

    pub fn add(&mut self, other: FileSpace) {
        self.used_bytes = self.used_bytes.saturating_add(other.used_bytes);
        self.own_bytes = self.own_bytes.saturating_add(other.own_bytes);
        self.snapshots_bytes = self.snapshots_bytes.saturating_add(other.snapshots_bytes);
    }
}
