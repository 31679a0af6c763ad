//! Puts the chunks that no file has together, into the files of `/lost+found`. A pure function.
//!
//! | name | has |
//! |---|---|
//! | `file-ID` | the newest chunk at each place of the file with this inode number |
//! | `file-ID.older-N` | the chunks that were at these places before, which snapshots or clones had kept |
//! | `chunk-ID` | one chunk whose place nobody has recorded |

use crate::state::LostFile;
use std::cmp::Reverse;
use std::collections::BTreeMap;
use wire::{BLOCK_BYTES, ChunkId, FileId, LeaseId};

const MIN_CHUNK_BYTES: u32 = 1 << 20;

#[derive(Clone, Copy, Debug)]
pub(super) struct Orphan {
    pub chunk: ChunkId,
    pub place: Option<(FileId, u32)>,
    /// The file has a newer chunk there.
    pub is_superseded: bool,
    /// The newest that has written it.
    pub lease: LeaseId,
    /// Where its data ends, in bytes.
    pub end: u32,
    pub replicas: u8,
    pub tier: u8,
}

/// The chunk sizes that are known.
pub(super) struct ChunkSizes<'a> {
    pub of_file: &'a dyn Fn(FileId) -> Option<u32>,
    /// Those in use, the most common first. Never empty.
    pub in_use: &'a [u32],
}

pub(super) fn files(mut orphans: Vec<Orphan>, sizes: &ChunkSizes<'_>) -> Vec<LostFile> {
    place_first_chunks(&mut orphans);
    orphans.sort_by_key(|orphan| (orphan.place, Reverse(orphan.chunk)));
    let file_of = |orphan: &Orphan| orphan.place.map(|(file, _)| file);
    let mut files = Vec::new();
    for group in orphans.chunk_by(|a, b| a.place.is_some() && file_of(a) == file_of(b)) {
        let Some(file) = file_of(&group[0]) else {
            files.push(lost_file(
                format!("chunk-{}", group[0].chunk),
                group,
                guess_chunk_bytes(group, sizes.in_use),
            ));
            continue;
        };
        let chunk_bytes = (sizes.of_file)(file).unwrap_or_else(|| guess_chunk_bytes(group, sizes.in_use));
        let mut by_age: BTreeMap<usize, Vec<Orphan>> = BTreeMap::new();
        for at_one_place in group.chunk_by(|a, b| a.place == b.place) {
            let ages = usize::from(at_one_place[0].is_superseded)..;
            ages.zip(at_one_place).for_each(|(age, orphan)| by_age.entry(age).or_default().push(*orphan));
        }
        for (age, layer) in by_age {
            let name = if age == 0 { format!("file-{file}") } else { format!("file-{file}.older-{age}") };
            files.push(lost_file(name, &layer, chunk_bytes));
        }
    }
    files
}

/// The place of the chunk that a file is created with may not be recorded. A lease is of one file, so the chunks that it
/// has written belong together.
fn place_first_chunks(orphans: &mut [Orphan]) {
    let placed = orphans.iter().filter_map(|orphan| Some((orphan.lease, orphan.place?.0)));
    let files: BTreeMap<LeaseId, FileId> = placed.filter(|(lease, _)| *lease != LeaseId(0)).collect();
    let mut candidates: BTreeMap<FileId, Vec<usize>> = BTreeMap::new();
    for (at, orphan) in orphans.iter().enumerate() {
        let file = match orphan.place {
            None => files.get(&orphan.lease).copied(),
            Some((file, index)) => (index == 0).then_some(file),
        };
        file.into_iter().for_each(|file| candidates.entry(file).or_default().push(at));
    }
    // With several, the recovery records have forgotten places, or know the first chunk.
    for (file, found) in candidates {
        if let [at] = found[..] {
            orphans[at].place = Some((file, 0));
        }
    }
}

fn index_of(orphan: &Orphan) -> u32 {
    orphan.place.map_or(0, |(_, index)| index)
}

/// Nothing records the chunk size of a lost file. It is at least the longest chunk, and that if chunks are full.
fn guess_chunk_bytes(chunks: &[Orphan], in_use: &[u32]) -> u32 {
    let end = |orphan: &Orphan| orphan.end.next_multiple_of(BLOCK_BYTES as u32);
    let longest = chunks.iter().map(end).max().unwrap_or(0);
    let smallest = longest.next_power_of_two().max(MIN_CHUNK_BYTES);
    let is_full = |orphan: &Orphan| end(orphan) == smallest;
    let is_dense =
        |run: &[Orphan]| run[..2].iter().all(is_full) && index_of(&run[0]) + 2 == index_of(&run[2]);
    if longest == smallest && in_use.contains(&smallest) || chunks.windows(3).any(is_dense) {
        return smallest;
    }
    in_use.iter().copied().find(|bytes| *bytes >= longest).unwrap_or(smallest)
}

fn lost_file(name: String, chunks: &[Orphan], chunk_bytes: u32) -> LostFile {
    let last = chunks.last().expect("a file is made for a chunk");
    let in_last = last.end.next_multiple_of(BLOCK_BYTES as u32).min(chunk_bytes);
    LostFile {
        name,
        size_bytes: u64::from(index_of(last)) * u64::from(chunk_bytes) + u64::from(in_last),
        chunk_bytes,
        replicas: chunks.iter().map(|orphan| orphan.replicas).max().unwrap_or(1),
        tier: last.tier,
        chunks: chunks.iter().map(|orphan| (index_of(orphan), orphan.chunk)).collect(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u32 = 1 << 20;

    fn orphan(chunk: u64, place: Option<(u64, u32)>, lease: u64, end_bytes: u32) -> Orphan {
        let (chunk, place) = (ChunkId(chunk), place.map(|(file, index)| (FileId(file), index)));
        let (lease, end) = (LeaseId(lease), end_bytes);
        Orphan { chunk, place, is_superseded: false, lease, end, replicas: 3, tier: 0 }
    }

    #[test]
    fn chunks_are_put_together_by_place_and_lease_and_older_ones_are_kept_apart() {
        let orphans = vec![
            orphan(1, None, 5, MIB),
            orphan(2, Some((7, 1)), 5, MIB),
            orphan(3, Some((7, 2)), 5, 10),
            orphan(4, Some((7, 1)), 6, MIB),
            orphan(5, None, 9, 4097),
            Orphan { is_superseded: true, ..orphan(6, Some((8, 3)), 2, 1) },
        ];
        let of_file = &|file| (file == FileId(8)).then_some(2 * MIB);
        let files = files(orphans, &ChunkSizes { of_file, in_use: &[64 * MIB, MIB] });
        let told = |f: &LostFile| {
            format!(
                "{} {} {:?}",
                f.name,
                f.size_bytes,
                f.chunks.iter().map(|c| (c.0, c.1.0)).collect::<Vec<_>>()
            )
        };
        assert_eq!(
            files.iter().map(told).collect::<Vec<_>>(),
            [
                "chunk-5 8192 [(0, 5)]",
                "file-7 2101248 [(0, 1), (1, 4), (2, 3)]",
                "file-7.older-1 2097152 [(1, 2)]",
                "file-8.older-1 6295552 [(3, 6)]",
            ]
        );
    }

    #[test]
    fn a_chunk_size_hides_no_data_and_is_one_in_use_unless_chunks_are_full() {
        let guess = |ends: &[u32]| {
            let chunks: Vec<Orphan> =
                (0..).zip(ends).map(|(n, end)| orphan(n, Some((7, n as u32)), 1, *end)).collect();
            guess_chunk_bytes(&chunks, &[64 * MIB, 8 * MIB]) / MIB
        };
        assert_eq!(
            [guess(&[MIB, MIB]), guess(&[MIB, MIB, 1]), guess(&[8 * MIB, 1]), guess(&[65 * MIB])],
            [64, 1, 8, 128]
        );
    }
}
