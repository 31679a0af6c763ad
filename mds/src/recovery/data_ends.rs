//! Where the data of some chunks ends. The survey asks for the last chunks of files that were written, and for chunks
//! without a file. It takes a server some reads to tell, so it is not in the inventory.

use shards::ConnId;
use shards::sorted::{SortedMap, SortedSet};
use std::collections::VecDeque;
use wire::{ChunkId, CsId};

/// Questions without an answer, at most.
const MAX_ASKED: usize = 256;
/// Chunks whose servers are looked for in one tick.
const LOOKS_PER_TICK: usize = 4096;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DataEnd {
    Bytes(u32),
    /// Its servers run a release that can't tell.
    Unknown,
}

/// How a replica's server can be asked.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Reach {
    On(ConnId),
    TooOld,
}

#[derive(Default)]
pub(super) struct DataEnds {
    known: SortedMap<ChunkId, DataEnd>,
    /// The servers that may be asked. Each of these chunks is in one of the next two.
    wanted: SortedMap<ChunkId, Vec<CsId>>,
    queue: VecDeque<ChunkId>,
    asked: SortedMap<ChunkId, (CsId, ConnId)>,
    has_news: bool,
}

impl DataEnds {
    pub fn get(&self, chunk: ChunkId) -> Option<DataEnd> {
        self.known.get(&chunk).copied()
    }

    /// Without an answer, these servers will be asked.
    pub fn get_or_ask(&mut self, chunk: ChunkId, servers: &[CsId]) -> Option<DataEnd> {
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
    pub fn take_news(&mut self) -> bool {
        std::mem::take(&mut self.has_news)
    }

    pub fn told(&mut self, cs: CsId, chunk: ChunkId, end_bytes: u32) {
        if self.asked.get(&chunk).is_some_and(|(asked, _)| *asked == cs) {
            self.asked.remove(&chunk);
            self.learn(chunk, DataEnd::Bytes(end_bytes));
        }
    }

    fn learn(&mut self, chunk: ChunkId, end: DataEnd) {
        self.wanted.remove(&chunk);
        self.known.insert(chunk, end);
        self.has_news = true;
    }

    /// What to ask on which connection now. `reach` gives `None` for a server that is down.
    pub fn questions(
        &mut self,
        reach: &dyn Fn(CsId, ChunkId) -> Option<Reach>,
    ) -> SortedMap<ConnId, Vec<ChunkId>> {
        let broken =
            self.asked.iter().filter(|(chunk, (cs, conn))| reach(*cs, **chunk) != Some(Reach::On(*conn)));
        for chunk in broken.map(|(chunk, _)| *chunk).collect::<SortedSet<ChunkId>>() {
            self.asked.remove(&chunk);
            self.queue.push_back(chunk);
        }
        let mut questions: SortedMap<ConnId, Vec<ChunkId>> = SortedMap::new();
        for _ in 0..self.queue.len().min(LOOKS_PER_TICK) {
            if self.asked.len() >= MAX_ASKED {
                break;
            }
            let Some(chunk) = self.queue.pop_front() else { break };
            let up = self.wanted[&chunk].iter().filter_map(|cs| Some((*cs, reach(*cs, chunk)?)));
            match up.min_by_key(|(_, reach)| *reach == Reach::TooOld) {
                Some((cs, Reach::On(conn))) => {
                    self.asked.insert(chunk, (cs, conn));
                    questions.entry(conn).or_default().push(chunk);
                }
                Some((_, Reach::TooOld)) => self.learn(chunk, DataEnd::Unknown),
                None => self.queue.push_back(chunk),
            }
        }
        questions
    }
}
