//! Where the data of some chunks ends. The survey asks for the last chunks of files that were written, and for chunks
//! without a file. It takes a server some reads to tell, so it is not in the inventory.

use shards::ConnId;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use wire::{ChunkId, CsId};

/// Questions without an answer, at most.
const MAX_ASKED: usize = 256;
/// Chunks whose servers are looked for in one tick.
const CHECKS_PER_TICK: usize = 4096;

#[derive(Default)]
pub(super) struct DataEnds {
    /// In bytes.
    known: BTreeMap<ChunkId, u32>,
    /// The servers that may be asked. Each of these chunks is in one of the next two.
    wanted: BTreeMap<ChunkId, Vec<CsId>>,
    queue: VecDeque<ChunkId>,
    asked: BTreeMap<ChunkId, (CsId, ConnId)>,
    has_pending_changes: bool,
}

impl DataEnds {
    pub fn get(&self, chunk: ChunkId) -> Option<u32> {
        self.known.get(&chunk).copied()
    }

    /// Without an answer, these servers will be asked.
    pub fn get_or_ask(&mut self, chunk: ChunkId, servers: &[CsId]) -> Option<u32> {
        let known = self.get(chunk);
        if known.is_none() && self.wanted.insert(chunk, servers.to_vec()).is_none() {
            self.queue.push_back(chunk);
        }
        known
    }

    pub fn is_waiting(&self) -> bool {
        !self.wanted.is_empty()
    }

    /// Whether an answer has come since the last call.
    pub fn take_pending_changes(&mut self) -> bool {
        std::mem::take(&mut self.has_pending_changes)
    }

    pub fn told(&mut self, cs: CsId, chunk: ChunkId, end_bytes: u32) {
        if self.asked.get(&chunk).is_some_and(|(asked, _)| *asked == cs) {
            self.asked.remove(&chunk);
            self.wanted.remove(&chunk);
            self.known.insert(chunk, end_bytes);
            self.has_pending_changes = true;
        }
    }

    /// What to ask on which connection now. `reach` gives `None` for a server that is down.
    pub fn questions(
        &mut self,
        reach: &dyn Fn(CsId, ChunkId) -> Option<ConnId>,
    ) -> BTreeMap<ConnId, Vec<ChunkId>> {
        let broken = self.asked.iter().filter(|(chunk, (cs, conn))| reach(*cs, **chunk) != Some(*conn));
        for chunk in broken.map(|(chunk, _)| *chunk).collect::<BTreeSet<ChunkId>>() {
            self.asked.remove(&chunk);
            self.queue.push_back(chunk);
        }
        let mut questions: BTreeMap<ConnId, Vec<ChunkId>> = BTreeMap::new();
        for _ in 0..self.queue.len().min(CHECKS_PER_TICK) {
            if self.asked.len() >= MAX_ASKED {
                break;
            }
            let Some(chunk) = self.queue.pop_front() else { break };
            match self.wanted[&chunk].iter().find_map(|cs| Some((*cs, reach(*cs, chunk)?))) {
                Some((cs, conn)) => {
                    self.asked.insert(chunk, (cs, conn));
                    questions.entry(conn).or_default().push(chunk);
                }
                None => self.queue.push_back(chunk),
            }
        }
        questions
    }
}
