//! Answers `explain` and `get-attr`: finds what is asked about; [`crate::report::story`] puts it into words.

use crate::report::story::Teller;
use crate::server::Server;
use crate::state::{ChunkView, Refusal};
use shards::Timestamp;
use wire::mds_api::{ChunkCounts, EXPLAINED_CHUNKS, ExplainTarget, Explanation, FileKind, FileStory};
use wire::{ChunkId, CsId, FileId, Status};

/// Chunks of a file that are counted by state: takes 50 ms, and others wait meanwhile.
const MOST_COUNTED: usize = 100_000;

impl Server {
    pub(crate) fn explain(&self, target: &ExplainTarget, now: Timestamp) -> Result<Explanation, Refusal> {
        match target {
            ExplainTarget::File { path, first } => self.explain_file(path, *first, now),
            ExplainTarget::Chunk(chunk) => self.explain_chunk(*chunk, now),
            ExplainTarget::Cs(cs) => self.explain_cs(*cs, now),
        }
    }

    /// Counts the chunks of a file by state. `total` is that of the whole file, the states may be those of its first
    /// chunks.
    pub(crate) fn file_chunks(&self, file: FileId, now: Timestamp) -> Result<ChunkCounts, Refusal> {
        self.state.policy(file)?;
        let counts = self.count(self.state.chunks_of(file, 0).take(MOST_COUNTED), now);
        Ok(ChunkCounts { total: self.state.chunk_count_of(file), ..counts })
    }

    fn with_teller<T>(&self, now: Timestamp, of: impl FnOnce(&Teller<'_>) -> T) -> T {
        let master = self.master.as_ref();
        self.with_surroundings(now, |around| {
            of(&Teller {
                state: &self.state,
                around,
                away: &|cs| master.and_then(|m| m.registry.away(cs, now)),
                addr: &|cs, chunk| {
                    master.map_or(crate::master::registry::UNKNOWN_ADDR, |m| m.addr_of(cs, chunk))
                },
                is_slow: &|cs| master.is_some_and(|m| m.registry.is_slow(cs, now)),
                offline_after: self.offline_after(),
                may_place: self.cluster_health(now).0 != "failure",
                waiting: master.map_or(0, |m| m.repair.stat(now).waiting),
            })
        })
    }

    fn explain_file(&self, path: &str, first: u32, now: Timestamp) -> Result<Explanation, Refusal> {
        let attr = self.state.resolve(path)?;
        if attr.kind != FileKind::File {
            let detail = format!("{path} is not a regular file: only regular files have chunks");
            return Err(Refusal { status: Status::InvalidArgument, detail });
        }
        let mut rest = self.state.chunks_of(attr.file, first);
        // Of shared chunks it tells what this file needs.
        let as_of_it = |view: ChunkView| ChunkView { policy: attr.replicas, ..view };
        let page: Vec<ChunkView> = rest.by_ref().take(EXPLAINED_CHUNKS).map(as_of_it).collect();
        let next_first = rest.next().map(|v| v.index);
        let tell = |t: &Teller<'_>| page.iter().map(|v| t.chunk(v, String::new())).collect();
        Ok(Explanation::File(FileStory {
            path: path.to_string(),
            size: attr.size_bytes,
            chunk_bytes: attr.chunk_bytes,
            policy: attr.replicas,
            states: if first == 0 { self.file_chunks(attr.file, now)? } else { ChunkCounts::default() },
            chunks: self.with_teller(now, tell),
            next_first,
        }))
    }

    fn explain_chunk(&self, chunk: ChunkId, now: Timestamp) -> Result<Explanation, Refusal> {
        let Some(view) = self.state.chunk(chunk) else {
            let detail = if chunk.0 > 0 && chunk <= self.state.newest_chunk() {
                format!("chunk {chunk} was deleted, with its file or by a truncation")
            } else {
                format!("chunk {chunk} never existed: 'explain FILE' lists the chunks of a file")
            };
            return Err(Refusal { status: Status::UnknownChunk, detail });
        };
        let path = self.state.path_of(view.file);
        Ok(Explanation::Chunk(self.with_teller(now, |t| t.chunk(&view, path))))
    }

    fn explain_cs(&self, cs: CsId, now: Timestamp) -> Result<Explanation, Refusal> {
        let Some(info) = self.server_info(cs, now) else {
            let detail = format!("there is no CS#{cs}: 'pstorage stat' lists the chunk servers");
            return Err(Refusal { status: Status::NotFound, detail });
        };
        let held = || self.state.chunks_on(cs, ChunkId(0)).filter_map(|c| self.state.chunk(c));
        let (states, leads) =
            (self.count(held(), now), held().filter(|v| v.primary() == Some(cs)).count() as u64);
        Ok(Explanation::Cs(self.with_teller(now, |t| t.server(info, states, leads))))
    }
}
