//! What files use and may use: limits, quotas, and the load that `top` shows (docs/internals/limits.md).

use crate::{ClientId, FileId};
use rkyv::{Archive, Deserialize, Serialize};

pub mod records;

/// Most files in one report or note.
pub const MAX_FILES: usize = 1024;

/// What a client enforces for one file ([`crate::mds_api::ClientNote::Limits`]). The default is no limit.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Archive, Serialize, Deserialize)]
pub struct Limits {
    pub operations: Rate,
    pub bytes: Rate,
    /// A larger size would exceed a quota, even without a new chunk.
    pub max_size: Option<u64>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Archive, Serialize, Deserialize)]
pub struct Rate {
    /// 0: unlimited.
    pub per_s: u64,
    /// What an idle file saves up.
    pub burst: u64,
}

/// [`Limits`], and further ones ([`crate::mds_api::ClientNote::AllLimits`]).
#[derive(Clone, PartialEq, Eq, Debug, Default, Archive, Serialize, Deserialize)]
pub struct AllLimits {
    pub own: Limits,
    /// How fast the file may spend its burst.
    pub ceiling: Throughput,
    /// This client's shares of the limits of the directories above the file, the outermost first.
    pub shares: Vec<(FileId, Throughput)>,
}

impl From<Limits> for AllLimits {
    fn from(own: Limits) -> AllLimits {
        AllLimits { own, ..AllLimits::default() }
    }
}

/// Per second. As a limit, 0 is unlimited.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Archive, Serialize, Deserialize)]
pub struct Throughput {
    pub operations: u64,
    pub bytes: u64,
}

/// What a client has done with a file. Discards count as writes without bytes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Archive, Serialize, Deserialize)]
pub struct FileCounts {
    pub reads: u64,
    pub writes: u64,
    pub read_bytes: u64,
    pub write_bytes: u64,
}

impl FileCounts {
    pub fn add(&mut self, other: &FileCounts) {
        self.reads = self.reads.saturating_add(other.reads);
        self.writes = self.writes.saturating_add(other.writes);
        self.read_bytes = self.read_bytes.saturating_add(other.read_bytes);
        self.write_bytes = self.write_bytes.saturating_add(other.write_bytes);
    }

    /// For ranking: 64 KiB weigh as much as an operation.
    pub fn weight(&self) -> u64 {
        let bytes = self.read_bytes.saturating_add(self.write_bytes);
        self.reads.saturating_add(self.writes).saturating_add(bytes >> 16)
    }
}

#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub enum UsageRequest {
    /// A client's busiest files in the last interval. The master sends a note with their limits, and answers Done.
    Report { client: ClientId, interval_ms: u32, files: Vec<(FileId, FileCounts)> },
    /// Answered by [`UsageReply::BusiestFiles`].
    BusiestFiles,
    /// Answered by [`UsageReply::Quota`] if one holds for the file, otherwise as StatFs.
    Space { file: FileId },
    /// What a client has done with its volumes since its last such request, for the usage records. Answered by Done.
    Account { client: ClientId, files: Vec<(FileId, records::Activity)> },
    /// Answered by [`UsageReply::Records`].
    Records(Box<records::RecordQuery>),
    /// Answered by [`UsageReply::Spaces`], for at most [`MAX_FILES`] files.
    Spaces { files: Vec<FileId> },
}

#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub enum UsageReply {
    /// The busiest first.
    BusiestFiles(Vec<BusyFile>),
    /// Of the nearest quota. Quotas above it and the cluster's free space may leave less available than it does.
    Quota {
        quota_bytes: u64,
        used_bytes: u64,
        available_bytes: u64,
    },
    Records(Box<records::RecordPage>),
    /// In the order of the request. A file that is gone, or that the requester may not see, has none.
    Spaces(Vec<crate::space::FileSpace>),
}

#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub struct BusyFile {
    pub file: FileId,
    pub path: String,
    pub client: ClientId,
    pub host: String,
    pub per_s: FileCounts,
    pub limits: Limits,
}
