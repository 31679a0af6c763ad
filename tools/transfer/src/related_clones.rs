//! Finds the file with which another one shares most data, by their chunks: its template, or itself under an earlier
//! name. No I/O. A wrong answer costs bandwidth and space, never data.

use std::cmp::Reverse;
use std::collections::HashMap;
use wire::ChunkId;
use wire::mds_api::ChunkLineage;

/// The files that are compared with one, chunk by chunk. So the work does not grow with the number of clones.
const MAX_CANDIDATES: usize = 8;

/// A template is older than its clones, or as old.
pub fn age(chunks: &[ChunkLineage]) -> Option<ChunkId> {
    chunks.iter().map(|chunk| chunk.chunk).max()
}

/// How much two files seem to share. 0: nothing.
pub fn closeness(ours: &[ChunkLineage], theirs: &[ChunkLineage]) -> u64 {
    let of_chunk = |our: &ChunkLineage| {
        let their = theirs[theirs.binary_search_by_key(&our.index, |their| their.index).ok()?];
        Some(match () {
            _ if our.chunk == their.chunk => 4,
            _ if our.parent == their.chunk || our.chunk == their.parent => 2,
            _ => u64::from(our.family == their.family),
        })
    };
    ours.iter().filter_map(of_chunk).sum()
}

pub struct RelatedClones<'a, T> {
    files: Vec<(T, &'a [ChunkLineage])>,
    /// The first file that has a chunk.
    holders: HashMap<ChunkId, usize>,
    /// The first file that has a chunk which stems from it.
    descendants: HashMap<ChunkId, usize>,
}

impl<T> Default for RelatedClones<'_, T> {
    fn default() -> Self {
        RelatedClones { files: Vec::new(), holders: HashMap::new(), descendants: HashMap::new() }
    }
}

impl<'a, T: Copy> RelatedClones<'a, T> {
    /// Among equals the file that was added first wins, so add them by [`age`].
    pub fn add(&mut self, file: T, chunks: &'a [ChunkLineage]) {
        let at = self.files.len();
        self.files.push((file, chunks));
        for chunk in chunks {
            self.holders.entry(chunk.chunk).or_insert(at);
            for ancestor in [chunk.parent, chunk.family].into_iter().filter(|id| *id != chunk.chunk) {
                self.descendants.entry(ancestor).or_insert(at);
            }
        }
    }

    /// With its [`closeness`].
    pub fn nearest(&self, chunks: &[ChunkLineage]) -> Option<(T, u64)> {
        let mut votes: HashMap<usize, u64> = HashMap::new();
        for chunk in chunks {
            for id in [chunk.chunk, chunk.parent, chunk.family] {
                for at in self.holders.get(&id).into_iter().chain(self.descendants.get(&id)) {
                    *votes.entry(*at).or_default() += 1;
                }
            }
        }
        let mut candidates: Vec<(usize, u64)> = votes.into_iter().collect();
        candidates.sort_unstable_by_key(|(at, votes)| (Reverse(*votes), *at));
        let scored = candidates
            .iter()
            .take(MAX_CANDIDATES)
            .map(|(at, _)| (closeness(chunks, self.files[*at].1), Reverse(*at)));
        scored.max().map(|(closeness, Reverse(at))| (self.files[at].0, closeness))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Chunk `n` of the template has the id `n + 1`. Each fork is its index, its id and that of its parent.
    fn clone_with(forks: &[(u32, u64, u64)]) -> Vec<ChunkLineage> {
        let chunk = |index: u32| {
            let family = u64::from(index) + 1;
            let (_, chunk, parent) =
                *forks.iter().find(|fork| fork.0 == index).unwrap_or(&(0, family, family));
            ChunkLineage { index, chunk: ChunkId(chunk), parent: ChunkId(parent), family: ChunkId(family) }
        };
        (0..20).map(chunk).collect()
    }

    #[test]
    fn among_thousands_of_clones_a_file_finds_its_template_or_its_own_earlier_version() {
        let files: Vec<_> =
            [clone_with(&[])].into_iter().chain((1..3000).map(|n| clone_with(&[(0, 100 + n, 1)]))).collect();
        let mut related_clones = RelatedClones::default();
        files.iter().enumerate().for_each(|(n, chunks)| related_clones.add(n, chunks));
        let nearest = |chunks: Vec<ChunkLineage>| related_clones.nearest(&chunks).map(|(file, _)| file);
        assert_eq!(nearest(clone_with(&[])), Some(0));
        assert_eq!(nearest(clone_with(&[(0, 9000, 1), (5, 9001, 6)])), Some(0));
        assert_eq!(nearest(clone_with(&[(0, 2100, 1), (5, 9001, 6)])), Some(2000), "a clone of a clone");
        assert_eq!(nearest(clone_with(&[(0, 9000, 2100)])), Some(2000), "renamed and written to");
        let id = ChunkId(9000);
        assert_eq!(nearest(vec![ChunkLineage { index: 0, chunk: id, parent: id, family: id }]), None);
    }
}
