//! What the loss or the addition of chunk servers would do, or an encoding. The master keeps nothing between the
//! requests: each plans some chunks, and the requester passes on what has been planned so far.

use crate::coding::Encoding;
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
    Saving(Box<SavingPlan>),
}

#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub enum WhatIfReply {
    Page(WhatIfPage),
    Paths(Vec<String>),
    /// The bytes a second that servers have sent and received together, while they had copies to make.
    Rates(Vec<(CsId, u64)>),
    Saving(Box<SavingPage>),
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

/// Asks what an encoding would make of the next chunks.
#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub struct SavingPlan {
    pub encoding: Encoding,
    /// The chunks of this file count, or those of all files below this directory, with their snapshots.
    pub top: FileId,
    pub after: ChunkId,
}

#[derive(Clone, Default, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub struct SavingPage {
    /// The last chunk that was looked at; `None` if there are no more.
    pub next: Option<ChunkId>,
    /// Replicated chunks whose extents are counted. All sums are of these.
    pub chunks: u64,
    /// Chunks that are left out, because they have a base already or no count yet.
    pub coded_chunks: u64,
    pub uncounted_chunks: u64,
    /// What chunks share counts once.
    pub data_bytes: u64,
    /// All replicas of that.
    pub present_bytes: u64,
    /// The data that bases would hold, and the number of these.
    pub base_bytes: u64,
    pub bases: u64,
    /// All replicas that would remain: overlays, and chunks for which a base does not pay.
    pub replica_bytes: u64,
    /// Chunks that would get a base, as [`even_sample`] picks them by their data.
    pub sample: Vec<ChunkId>,
}

/// Picks `count` items, each of which stands for an equal part of the weight. A heavy item is picked several times.
pub fn even_sample<T: Copy>(weighted: &[(T, u64)], count: usize) -> Vec<T> {
    let total: u128 = weighted.iter().map(|(_, weight)| u128::from(*weight)).sum();
    let mut picked = Vec::new();
    let mut passed = 0;
    for &(item, weight) in weighted {
        passed += u128::from(weight);
        // The item that has the middle of a part stands for it.
        while picked.len() < count && (2 * picked.len() as u128 + 1) * total < 2 * count as u128 * passed {
            picked.push(item);
        }
    }
    picked
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sample_follows_the_weights() {
        assert_eq!(even_sample(&[('a', 30), ('b', 0), ('c', 1), ('d', 9)], 4), ['a', 'a', 'a', 'd']);
        assert_eq!(even_sample(&[('a', u64::MAX), ('b', u64::MAX)], 2), ['a', 'b']);
        assert!(even_sample(&[('a', 0)], 2).is_empty());
    }
}
