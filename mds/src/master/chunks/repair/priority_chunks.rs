//! The chunks below their minimum that a request waits for. They are copied first, in slots of their own.
//!
//! A primary asks for its set every two seconds while writes wait, and a writer repeats its Allocate while its fork has
//! to wait. So a new master learns of all within seconds, and one that is not named again is forgotten.

use crate::state::ChunkView;
use shards::Timestamp;
use shards::mutant::{Mutant, on};
use std::collections::BTreeMap;
use std::time::Duration;
use wire::ChunkId;

const LASTS: Duration = Duration::from_secs(30);

/// When a request was last known to wait for each chunk.
#[derive(Default)]
pub struct PriorityChunks(BTreeMap<ChunkId, Timestamp>);

impl PriorityChunks {
    /// Returns whether the chunk has become more urgent.
    pub fn note(&mut self, view: &ChunkView, now: Timestamp) -> bool {
        view.lacks_minimum() && !on(Mutant::AwaitedChunkQueues) && self.0.insert(view.chunk, now).is_none()
    }

    pub fn includes(&self, view: &ChunkView) -> bool {
        self.0.contains_key(&view.chunk) && view.lacks_minimum()
    }

    pub fn expire(&mut self, now: Timestamp) {
        self.0.retain(|_, at| now.since(*at) < LASTS);
    }
}
