//! What the loss or the addition of chunk servers would do. The master keeps nothing between the requests: each plans
//! some chunks, and the asker passes on what has been planned so far.

use crate::{ChunkId, CsId, FileId};
use rkyv::{Archive, Deserialize, Serialize};

/// Files in one [`WhatIfRequest::Paths`]: finding a path takes long in a large directory.
pub const MAX_WHAT_IF_PATHS: usize = 8;
pub const MAX_ADDED_SERVERS: usize = 4096;

#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub enum WhatIfRequest {
    Plan(WhatIfPlan),
    Paths(Vec<FileId>),
    Rates,
}

#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub enum WhatIfReply {
    Page(WhatIfPage),
    Paths(Vec<String>),
    /// The bytes a second that servers have sent and received together, while they had copies to make.
    Rates(Vec<(CsId, u64)>),
}

#[derive(Clone, Default, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub struct WhatIfPlan {
    pub lost: Vec<CsId>,
    /// They get the numbers that follow the highest in the cluster.
    pub added: Vec<AddedServer>,
    /// The chunks up to this one are planned.
    pub after: ChunkId,
    /// The bytes that those copy to each server.
    pub received: Vec<(CsId, u64)>,
}

#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub struct AddedServer {
    /// A new host, unless the cluster has one of this name.
    pub host: String,
    /// room.row.rack. If it is empty, that of its host.
    pub location: String,
    pub tier: u8,
    pub total_bytes: u64,
}

/// What becomes of a chunk, and so of its files. The worst is the largest.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Archive, Serialize, Deserialize)]
pub enum Fate {
    /// Writes wait until a replica is rebuilt.
    WritesWait,
    /// Writes wait until an administrator acts: no replica can be rebuilt.
    WritesStall,
    /// The data that is left is on servers that are down.
    Unavailable,
    Lost,
}

/// The result for some chunks.
#[derive(Clone, Default, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub struct WhatIfPage {
    /// The last of them; `None` if there are no more.
    pub next: Option<ChunkId>,
    /// Those with a [`Fate`].
    pub chunks: Vec<(Fate, u64)>,
    /// Each of their files, with its worst.
    pub files: Vec<(FileId, Fate)>,
    /// The bytes that each server sends and receives to rebuild them.
    pub sent: Vec<(CsId, u64)>,
    pub received: Vec<(CsId, u64)>,
    /// Replicas and fragments that are rebuilt.
    pub copies: u64,
    /// The bytes that can't be, because the other servers are full, and because there are too few of them.
    pub without_room_bytes: u64,
    pub without_server_bytes: u64,
    /// Chunks that are left with several replicas or fragments in one failure domain.
    pub sharing_chunks: u64,
    /// More hosts would be offline than `mds.wd.max_offline_cs_hosts` allows.
    pub is_rebuild_paused: bool,
    /// In the last page: the space for new data afterwards, and what rebalancing then moves to the added servers.
    pub allocatable_bytes: u64,
    pub rebalance_bytes: u64,
}
