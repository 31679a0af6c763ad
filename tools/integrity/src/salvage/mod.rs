//! Replaces the chunks that can't be read with what is left of them (docs/internals/damage.md, "Salvage").
//!
//! Invariant: every byte of the new chunk is either the last that was acknowledged, or in a range that is reported.
//!
//! | file | job |
//! |---|---|
//! | `read` | chooses each block from the replicas that are up |
//! | `base` | reads or decodes the blocks of a coded chunk's base |
//! | `write` | stores the result in a new chunk |

mod base;
mod error;
mod read;
mod write;

pub use error::{Error, Result};
pub(crate) use read::Piece;
pub use read::Quality;

use admin::mds_link::MdsLink;
use read::Reader;
use shards::BLOCK_BYTES;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::{Duration, Instant};
use wire::ask;
use wire::coding::PlacedBase;
use wire::mds_api::{Ancestor, MAX_WHAT_IF_PATHS, Salvaged, UnreadableChunk};
use wire::{ChunkId, FileId};
use write::{Copy, Session};

const BLOCK: u64 = BLOCK_BYTES as u64;
/// The most that a chunk server gives or takes at once.
const PIECE_BLOCKS: u32 = 256;
/// Leases of files that were just closed, and the default of `mds.lease.timeout`, end within this time.
const OBSTACLES_END: Duration = Duration::from_secs(12);
const CHECK_EVERY: Duration = Duration::from_millis(250);
/// Of the copy of one chunk.
const MAX_REPEATS: u32 = 5;

/// The blocks of a chunk that are not known to be current.
pub type Losses = Vec<(Range<u32>, Quality)>;

/// What was found for a chunk, or why nothing was done.
pub struct Finding {
    pub chunk: UnreadableChunk,
    pub losses: Result<Losses>,
}

/// The chunks at or below `top` that can't be read.
pub fn list(link: &mut MdsLink, top: FileId) -> Result<Vec<UnreadableChunk>> {
    let mut unreadable = Vec::new();
    let mut next = Some(ChunkId(0));
    while let Some(after) = next {
        let page = link.ask(ask::ListUnreadable { top, after })?;
        unreadable.extend(page.chunks);
        next = page.next;
    }
    Ok(unreadable)
}

#[derive(Clone, Copy)]
pub enum Mode {
    /// Reads what is left, and changes nothing.
    Report,
    Replace,
}

/// Chunks that turn out to need no salvage get no finding. `progress` gets the bytes of each chunk that is done.
pub fn run(
    link: &mut MdsLink,
    chunks: Vec<UnreadableChunk>,
    mode: Mode,
    progress: impl Fn(u64),
) -> Vec<Finding> {
    let mut findings = Vec::new();
    let mut session = Session::default();
    let waits_until = Instant::now() + OBSTACLES_END;
    for mut chunk in chunks {
        let mut report = || read_all(link, &chunk, &mut |_, _, _| Ok(()));
        let losses = match mode {
            Mode::Report => report(),
            // Nobody is told to stop a guest that can read all of the chunk.
            Mode::Replace if chunk.is_online && chunk.obstacle.is_some() && matches!(report(), Ok(None)) => {
                Ok(None)
            }
            Mode::Replace => replace(link, &mut session, &mut chunk, waits_until),
        };
        progress(length_of(&chunk));
        findings.extend(losses.transpose().map(|losses| Finding { chunk, losses }));
    }
    session.close(link);
    findings
}

pub fn paths_of(link: &mut MdsLink, chunks: &[UnreadableChunk]) -> Result<BTreeMap<FileId, String>> {
    let files: BTreeSet<FileId> =
        chunks.iter().flat_map(|chunk| &chunk.files).map(|(file, _)| *file).collect();
    let mut paths = BTreeMap::new();
    for page in Vec::from_iter(files).chunks(MAX_WHAT_IF_PATHS) {
        let found = link.ask(ask::FilePaths { files: page.to_vec() })?;
        paths.extend(page.iter().copied().zip(found));
    }
    Ok(paths)
}

fn start_of(chunk: &UnreadableChunk) -> u64 {
    u64::from(chunk.index) * u64::from(chunk.chunk_bytes)
}

/// The bytes of a chunk that are within one of its files.
pub fn length_of(chunk: &UnreadableChunk) -> u64 {
    let longest = chunk.files.iter().map(|(_, size)| *size).max().unwrap_or(0);
    longest.saturating_sub(start_of(chunk)).min(chunk.chunk_bytes.into())
}

/// Gives `take` each piece, with its first block. `None` if the chunk needs no salvage: its lost blocks have been written
/// since, or the base that lacks fragments is not the one that it reads.
fn read_all(
    link: &mut MdsLink,
    chunk: &UnreadableChunk,
    take: &mut dyn FnMut(&mut MdsLink, u32, &[u8]) -> Result,
) -> Result<Option<Losses>> {
    let ancestors = link.ask(ask::ListAncestors { chunk: chunk.chunk })?;
    let next_bases = match link.ask(ask::ListNextBases { chunk: chunk.chunk }) {
        // The cluster's level is too low.
        Err(error) if error.status() == Some(wire::Status::NotSupported) => Vec::new(),
        answer => answer?,
    };
    let mut reader = Reader::new(link, chunk, &ancestors, &next_bases)?;
    let lacks_fragments = chunk.is_online && reader.lacks_fragments()?;
    let blocks = length_of(chunk).div_ceil(BLOCK) as u32;
    let mut losses = Losses::new();
    for first in (0..blocks).step_by(PIECE_BLOCKS as usize) {
        let (data, qualities) = reader.read(link, first..blocks.min(first + PIECE_BLOCKS))?;
        for (block, quality) in (first..).zip(qualities).filter(|(_, quality)| *quality != Quality::Current) {
            match losses.last_mut() {
                Some((run, same)) if run.end == block && *same == quality => run.end += 1,
                _ => losses.push((block..block + 1, quality)),
            }
        }
        take(link, first, &data)?;
    }
    // Only the metadata has vouched for these ancestors, and a file may have begun to write to one meanwhile.
    let vouched_for = |all: &[(Ancestor, Option<PlacedBase>)]| -> BTreeSet<ChunkId> {
        all.iter()
            .filter(|(ancestor, _)| ancestor.last_sequence.is_none())
            .map(|(ancestor, _)| ancestor.chunk)
            .collect()
    };
    if !vouched_for(&ancestors).is_subset(&vouched_for(&link.ask(ask::ListAncestors { chunk: chunk.chunk })?))
    {
        return Err(Error::AncestorChanged);
    }
    Ok((!chunk.is_online || lacks_fragments || !losses.is_empty()).then_some(losses))
}

/// Updates `chunk`. `None` if it needs no salvage any more.
fn replace(
    link: &mut MdsLink,
    session: &mut Session,
    chunk: &mut UnreadableChunk,
    waits_until: Instant,
) -> Result<Option<Losses>> {
    let mut repeats = 0;
    loop {
        // Before the chunk is described: a writer that opens the file later has a newer lease than the copy's.
        let mut copy = session.create(link, chunk.policy)?;
        let done = describe(link, chunk).and_then(|is_unreadable| match &chunk.obstacle {
            _ if !is_unreadable => Ok(None),
            Some(obstacle) => Err(Error::Obstacle(obstacle.clone())),
            None => replace_with(link, &mut copy, chunk),
        });
        copy.discard(link);
        if done.is_ok() {
            return done;
        }
        if chunk.obstacle.is_some() && Instant::now() < waits_until {
            std::thread::sleep(CHECK_EVERY);
            continue;
        }
        // Repair changes the replica set of such a chunk, which voids a copy that is under way.
        let epoch = chunk.epoch;
        repeats += 1;
        if repeats > MAX_REPEATS || describe(link, chunk)? && chunk.epoch == epoch {
            return done;
        }
    }
}

/// Updates `chunk`. Returns false if it needs no salvage any more.
fn describe(link: &mut MdsLink, chunk: &mut UnreadableChunk) -> Result<bool> {
    let now = link.ask(ask::GetUnreadable { chunk: chunk.chunk })?.chunks.pop();
    Ok(now.map(|now| *chunk = now).is_some())
}

fn replace_with(link: &mut MdsLink, copy: &mut Copy, chunk: &UnreadableChunk) -> Result<Option<Losses>> {
    copy.stay_writable_for(chunk.oldest_lease);
    let losses = read_all(link, chunk, &mut |link, first, data| copy.write(link, first, data))?;
    let Some(losses) = losses else { return Ok(None) };
    // The master refuses only if the whole chunk has become readable.
    let mut now = chunk.clone();
    if !describe(link, &mut now)? {
        return Ok(None);
    }
    if let Some((cs, _)) = chunk.down.iter().find(|(cs, _)| now.down.iter().all(|(still, _)| still != cs)) {
        return Err(Error::ServerReturned(*cs));
    }
    let count = |wanted| {
        losses.iter().filter(|(_, quality)| *quality == wanted).map(|(run, _)| run.len() as u32).sum()
    };
    let salvaged = Salvaged {
        chunk: chunk.chunk,
        epoch: chunk.epoch,
        last_writer: chunk.last_writer,
        was_online: chunk.is_online,
        copy: copy.file_with_data(),
        old_blocks: count(Quality::Old),
        lost_blocks: count(Quality::Lost),
    };
    link.ask(ask::ReplaceChunk { salvaged })?;
    Ok(Some(losses))
}

/// The ranges of bytes of each file, in order and merged.
pub fn by_file(findings: &[Finding]) -> BTreeMap<FileId, Vec<(Range<u64>, Quality)>> {
    let mut files: BTreeMap<FileId, Vec<(Range<u64>, Quality)>> = BTreeMap::new();
    for Finding { chunk, losses } in findings {
        for (losses, (file, size)) in
            losses.iter().flat_map(|losses| chunk.files.iter().map(move |file| (losses, file)))
        {
            let byte = |block: u32| (start_of(chunk) + u64::from(block) * BLOCK).min(*size);
            let ranges = losses.iter().map(|(run, quality)| (byte(run.start)..byte(run.end), *quality));
            files.entry(*file).or_default().extend(ranges.filter(|(range, _)| !range.is_empty()));
        }
    }
    for ranges in files.values_mut() {
        ranges.sort_by_key(|(range, _)| range.start);
        ranges.dedup_by(|(next, quality), (range, same)| {
            let continues = range.end == next.start && quality == same;
            range.end = if continues { next.end } else { range.end };
            continues
        });
    }
    files
}
