//! Compares the data of files in two clusters by the checksums of their blocks.

use super::site::Site;
use super::tree::Contents;
use client::{File, Result};
use std::collections::{BTreeSet, HashMap};
use std::ops::Range;
use wire::mds_api::LeaseMode;
use wire::{BLOCK_BYTES, BlockCrc, ChunkId};

const BLOCK: u64 = BLOCK_BYTES as u64;
/// Pieces that are compared at once. Each lies in one chunk of either file.
const PIECES_AT_ONCE: usize = 8;

/// Ranges of bytes, in order.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub struct Differences {
    /// Both sides have data, but not the same.
    pub unequal: Vec<Range<u64>>,
    /// All replicas of that side have lost it. What both have lost counts for the first.
    pub lost: [Vec<Range<u64>>; 2],
}

fn append(ranges: &mut Vec<Range<u64>>, range: Range<u64>) {
    match ranges.last_mut() {
        Some(last) if last.end == range.start => last.end = range.end,
        _ => ranges.push(range),
    }
}

impl Differences {
    fn of_piece(piece: &Range<u64>, [ours, theirs]: [Vec<BlockCrc>; 2]) -> Differences {
        let mut found = Differences::default();
        for (at, pair) in (piece.start..piece.end).step_by(BLOCK_BYTES).zip(ours.into_iter().zip(theirs)) {
            let list = match pair {
                (BlockCrc::GONE, _) => &mut found.lost[0],
                (_, BlockCrc::GONE) => &mut found.lost[1],
                (our, their) if our != their => &mut found.unequal,
                _ => continue,
            };
            append(list, at..piece.end.min(at + BLOCK));
        }
        found
    }

    fn extend(&mut self, later: &Differences) {
        let lists = [&mut self.unequal].into_iter().chain(&mut self.lost);
        for (list, more) in lists.zip([&later.unequal].into_iter().chain(&later.lost)) {
            more.iter().for_each(|range| append(list, range.clone()));
        }
    }
}

/// Bytes of a file, and the chunk that each side has there.
type Piece = (Range<u64>, [Option<ChunkId>; 2]);

/// Compares files of snapshots. What clones and snapshots share on both sides is compared once.
pub struct Comparer<'a> {
    sites: [&'a Site; 2],
    known: HashMap<Piece, Differences>,
}

impl<'a> Comparer<'a> {
    pub fn new(sites: [&'a Site; 2]) -> Comparer<'a> {
        Comparer { sites, known: HashMap::new() }
    }

    /// The files have the same size.
    pub fn compare(&mut self, files: [&Contents; 2]) -> Result<Differences> {
        let pieces = pieces(files);
        let new: Vec<&Piece> = pieces.iter().filter(|piece| !self.known.contains_key(piece)).collect();
        if !new.is_empty() {
            let open = |n: usize| self.sites[n].cluster.open_id(files[n].attr.file, LeaseMode::Read);
            let open = [open(0)?, open(1)?];
            for batch in new.chunks(PIECES_AT_ONCE) {
                for (piece, found) in batch.iter().zip(compare_at_once(&open, batch)) {
                    self.known.insert((*piece).clone(), found?);
                }
            }
            open.into_iter().try_for_each(File::close)?;
        }
        let mut all = Differences::default();
        pieces.iter().for_each(|piece| all.extend(&self.known[piece]));
        Ok(all)
    }
}

/// Those in which either file has a chunk.
fn pieces(files: [&Contents; 2]) -> Vec<Piece> {
    let chunk_bytes = |file: &Contents| u64::from(file.attr.chunk_bytes);
    let (size, step) = (files[0].attr.size_bytes, chunk_bytes(files[0]).min(chunk_bytes(files[1])));
    let mut starts = BTreeSet::new();
    for file in files {
        for start in file.chunks.iter().map(|chunk| u64::from(chunk.index) * chunk_bytes(file)) {
            starts.extend((start..size.min(start + chunk_bytes(file))).step_by(step as usize));
        }
    }
    let chunk_at = |file: &Contents, start: u64| {
        let at = file.chunks.binary_search_by_key(&(start / chunk_bytes(file)), |chunk| chunk.index.into());
        at.ok().map(|at| file.chunks[at].chunk)
    };
    starts
        .into_iter()
        .map(|start| (start..size.min(start + step), files.map(|file| chunk_at(file, start))))
        .collect()
}

fn compare_at_once(files: &[File; 2], pieces: &[&Piece]) -> Vec<Result<Differences>> {
    std::thread::scope(|scope| {
        let ask = |(bytes, _): &&Piece| {
            let blocks = bytes.start / BLOCK..bytes.end.div_ceil(BLOCK);
            files.each_ref().map(|file| {
                let blocks = blocks.clone();
                scope.spawn(move || file.checksums(blocks))
            })
        };
        let asked: Vec<_> = pieces.iter().map(ask).collect();
        let answers = asked.into_iter().map(|threads| threads.map(|thread| thread.join().expect("no panic")));
        let found = |((bytes, _), [ours, theirs]): (&&Piece, [Result<Vec<BlockCrc>>; 2])| {
            Ok(Differences::of_piece(bytes, [ours?, theirs?]))
        };
        pieces.iter().zip(answers).map(found).collect()
    })
}
