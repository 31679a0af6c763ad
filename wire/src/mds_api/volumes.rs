//! The disks that `pstorage-volumed` serves (docs/internals/volumed.md). Daemons report them every second, and the master
//! keeps the reports in memory only.

use super::{AttachmentChange, MdsRequest, RecordedVolume};
use crate::usage::FileCounts;
use crate::{ClientId, CsId, FileId, Work};
use rkyv::{Archive, Deserialize, Serialize};

/// Most disks of one daemon.
pub const MAX_ATTACHMENTS: usize = 1024;
/// Most entries of [`VolumeReport::slowest`].
pub const MAX_SLOW_REQUESTS: usize = 5;
/// The longest text in a report.
pub const MAX_VOLUME_TEXT_BYTES: usize = 200;

#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub enum VolumeRequest {
    /// All disks that a daemon serves, and the files that it has attached for writing, served or not. Answered by
    /// [`VolumeReply::Resizes`].
    Report { client: ClientId, volumes: Vec<VolumeReport>, writable: Vec<FileId> },
    /// The attachments of `top` and of the files below it, in order of their files, from the one behind `after` on.
    /// Answered by [`VolumeReply::Attached`].
    List { top: FileId, after: FileId },
    /// Has the daemon that serves the file grow it. `id` is random; repeat the request while it is answered by
    /// [`VolumeReply::Growing`]. It fails if the daemon has refused.
    Grow { file: FileId, size_bytes: u64, id: u64 },

    /// Sent with each `Report`: the disks that the daemon does not serve because they have crashed it. Answered by an empty
    /// [`VolumeReply::Resizes`].
    Quarantined { client: ClientId, files: Vec<FileId> },
    /// Answered by `Done`.
    Change { client: ClientId, file: FileId, change: Box<AttachmentChange> },
    /// As `List`, for the recorded attachments: those of one `host`, unless that is empty. Answered by
    /// [`VolumeReply::Records`].
    Records { top: FileId, after: FileId, host: String },

    /// It needs no session, so a fenced host can send it too. Answered by [`VolumeReply::GuestsNoted`].
    Guests(Box<GuestReport>),
    /// Where guests run that have lost this disk. Answered by [`VolumeReply::LostOn`].
    LostOn { file: FileId },
}

/// All guests of a daemon that can't use their disks. The daemon repeats it every second while there are any, or while it has
/// no session.
#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub struct GuestReport {
    pub host: String,
    /// The daemon's name among the programs of its host.
    pub daemon: String,
    /// Disks whose guests still run, and can never use them again.
    pub lost: Vec<FileId>,
    /// Disks for which guests have waited for some seconds.
    pub waiting: Vec<FileId>,
}

impl From<VolumeRequest> for MdsRequest {
    fn from(request: VolumeRequest) -> MdsRequest {
        MdsRequest::Volumes(Box::new(request))
    }
}

#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub enum VolumeReply {
    Resizes(Vec<VolumeResize>),
    /// `next`: the `after` of the next page.
    Attached {
        volumes: Vec<AttachedVolume>,
        next: Option<FileId>,
    },
    Growing,
    Grown,
    /// No daemon has the file attached for writing.
    NotAttached,

    Records {
        volumes: Vec<RecordedVolume>,
        next: Option<FileId>,
    },

    /// `is_fenced`: the host that has reported is.
    GuestsNoted {
        is_fenced: bool,
    },
    /// The names of hosts.
    LostOn(Vec<String>),
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub struct VolumeResize {
    pub file: FileId,
    pub size_bytes: u64,
    pub id: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Archive, Serialize, Deserialize, strum::Display)]
#[strum(serialize_all = "kebab-case")]
pub enum VolumeFrontend {
    VhostUser,
    Nbd,
    Ublk,
}

#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub struct AttachedVolume {
    pub client: ClientId,
    pub host: String,
    /// Below `top`, without a leading slash; empty for `top` itself.
    pub path: String,
    pub report: VolumeReport,
}

#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub struct VolumeReport {
    pub file: FileId,
    pub frontend: VolumeFrontend,
    /// The socket or the block device.
    pub address: String,
    pub is_read_only: bool,
    /// The daemon holds the lease for a guest.
    pub is_in_use: bool,
    pub load: VolumeLoad,
    /// Of the last minutes, the slowest first.
    pub slowest: Vec<SlowRequest>,
    /// The id of the last [`VolumeResize`] that has failed, and why.
    pub refused_resize: Option<(u64, String)>,
}

/// Rates and latencies are those of the last second. Totals begin anew with the daemon's process.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Archive, Serialize, Deserialize)]
pub struct VolumeLoad {
    pub per_s: FileCounts,
    /// Means; 0 without requests.
    pub read_latency_us: u64,
    pub write_latency_us: u64,
    /// The share of the time in which a request waited for the file's limits.
    pub throttled_percent: u8,
    pub total: FileCounts,
    pub total_throttled_ms: u64,
    pub total_errors: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub struct SlowRequest {
    /// Unix time, by the daemon's clock.
    pub ended_ms: u64,
    pub work: Work,
    pub offset_bytes: u64,
    pub length_bytes: u64,
    pub took_us: u64,
    /// What most of that time went to.
    pub cause: DelayCause,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub enum DelayCause {
    /// The answer of this server, which for a write includes those of the other replicas.
    ChunkServer(CsId),
    /// This server has failed or refused the request, which was sent again.
    Retry(CsId),
    /// The file's limit of operations or bandwidth.
    Limit,
    /// The lease, a chunk's map, or a new chunk.
    Metadata,
    NoSpace,
    Quota,
    TooFewServers,
    /// A write to the same blocks, a snapshot or a resize.
    OtherRequests,
}
