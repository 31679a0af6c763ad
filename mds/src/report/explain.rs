//! Answers `explain` and `get-attr`: finds what is asked about; [`super::story`] puts it into words.

use super::Report;
use super::story::Teller;
use crate::state::{ChunkView, Refusal};
use wire::attribute::Policy;
use wire::mds_api::{ChunkCounts, EXPLAINED_CHUNKS, ExplainTarget, Explanation, FileKind, FileStory};
use wire::{ChunkId, CsId, FileId, Status};

/// Chunks of a file that are counted by state: takes 50 ms, and others wait meanwhile.
const MOST_COUNTED: usize = 100_000;

impl Report<'_, '_> {
    pub fn explain(&self, target: &ExplainTarget) -> Result<Explanation, Refusal> {
        match target {
            ExplainTarget::File { path, first } => self.explain_file(path, *first),
            ExplainTarget::Chunk(chunk) => self.explain_chunk(*chunk),
            ExplainTarget::Cs(cs) => self.explain_cs(*cs),
        }
    }

    /// Counts the chunks of a file by state. `total` is that of the whole file, the states may be those of its first
    /// chunks.
    pub fn file_chunks(&self, file: FileId) -> Result<ChunkCounts, Refusal> {
        self.cx.state.namespace().policy(file)?;
        let counts = self.count(&mut self.cx.state.chunks_of(file, 0).take(MOST_COUNTED)).states;
        Ok(ChunkCounts { total: self.cx.state.namespace().chunk_count_of(file), ..counts })
    }

    fn with_teller<T>(&self, of: impl FnOnce(&Teller<'_>) -> T) -> T {
        let (registry, now) = (self.servers.registry, self.servers.now);
        self.with_surroundings(|around| {
            of(&Teller {
                state: self.cx.state,
                around,
                away: &|cs| registry.away(cs, now),
                addr: &|cs, chunk| registry.addr_of(cs, chunk),
                is_excluded: &|cs| self.servers.fitness(cs).is_excluded(),
                offline_after: self.servers.offline_after,
                may_place: self.servers.may_place(),
                waiting: self.repair.stat(now).waiting,
            })
        })
    }

    fn explain_file(&self, path: &str, first: u32) -> Result<Explanation, Refusal> {
        let attr = self.cx.state.resolve(path)?;
        if attr.kind != FileKind::File {
            let detail = format!("{path} is not a regular file: only regular files have chunks");
            return Err(Refusal { status: Status::InvalidArgument, detail });
        }
        let mut rest = self.cx.state.chunks_of(attr.file, first);
        // Of shared chunks it tells what this file needs.
        let policy = self.cx.state.namespace().policy(attr.file)?;
        let as_of_it = |view: ChunkView| {
            let normal = attr.replicas.normal.max(self.cx.state.chunks().overlay_replicas(view.chunk));
            ChunkView { policy: Policy { normal, ..policy }, ..view }
        };
        let page: Vec<ChunkView> = rest.by_ref().take(EXPLAINED_CHUNKS).map(as_of_it).collect();
        let next_first = rest.next().map(|v| v.index);
        let tell = |t: &Teller<'_>| page.iter().map(|v| t.chunk(v, String::new())).collect();
        Ok(Explanation::File(FileStory {
            path: path.to_string(),
            size: attr.size_bytes,
            chunk_bytes: attr.chunk_bytes,
            policy: attr.replicas,
            states: if first == 0 { self.file_chunks(attr.file)? } else { ChunkCounts::default() },
            chunks: self.with_teller(tell),
            next_first,
        }))
    }

    fn explain_chunk(&self, chunk: ChunkId) -> Result<Explanation, Refusal> {
        let state = self.cx.state;
        let coded = state.chunks().coded();
        let of_fragment = coded.base_with(chunk).and_then(|(base, ..)| coded.users_of(base).next());
        let Some(view) = state.chunk(of_fragment.unwrap_or(chunk)) else {
            let detail = if chunk.0 > 0 && chunk <= self.cx.state.chunks().newest() {
                format!("chunk {chunk} was deleted, with its file or by a truncation")
            } else {
                format!("chunk {chunk} never existed: 'explain FILE' lists the chunks of a file")
            };
            return Err(Refusal { status: Status::UnknownChunk, detail });
        };
        let path = self.cx.state.path_of(view.file);
        let mut story = self.with_teller(|t| t.chunk(&view, path));
        if of_fragment.is_some() {
            story.why.insert(0, format!("{chunk} is a fragment of the base of chunk {}.", view.chunk));
        }
        Ok(Explanation::Chunk(story))
    }

    fn explain_cs(&self, cs: CsId) -> Result<Explanation, Refusal> {
        let Some(info) = self.servers.info(cs) else {
            let detail = format!("there is no CS#{cs}: 'pstorage stat' lists the chunk servers");
            return Err(Refusal { status: Status::NotFound, detail });
        };
        let held = || self.cx.state.chunks().on_server(cs, ChunkId(0)).filter_map(|c| self.cx.state.chunk(c));
        let state = self.cx.state;
        let coded = state.chunks().coded();
        let bases = coded.fragments_on(cs).filter_map(|fragment| coded.base_with(fragment));
        let users = bases.flat_map(|(base, ..)| coded.users_of(base)).filter_map(|chunk| state.chunk(chunk));
        let coded = users.filter(|view| view.replicas.iter().all(|(other, _)| *other != cs));
        let (states, leads) = (
            self.count(&mut held().chain(coded)).states,
            held().filter(|v| v.primary() == Some(cs)).count() as u64,
        );
        Ok(Explanation::Cs(self.with_teller(|t| t.server(info, states, leads))))
    }
}
