//! Makes one disk equal to another. A pass reads each side where that side has data, and writes the blocks that differ. So
//! one loop copies, goes on after a kill, catches up with a source that has changed, and compares.
//!
//! Invariants:
//! - a checkpoint is saved only after all before it is durable;
//! - a checkpoint only orders the work: what an earlier run has copied is always compared with the source again, since a
//!   device or a server can't tell whether it has changed;
//! - bytes are compared, and not their CRCs, which stay the same when a block that holds its own CRC changes.

use super::{Disk, DiskError, Format, Result};
use client::nbd::remote::{MAX_IN_FLIGHT, MAX_PIECE_BYTES};
use serde::{Deserialize, Serialize};
use shards::{BLOCK_BYTES, Buf, BufMut, is_zero};
use std::collections::VecDeque;
use std::ops::Range;
use std::time::{Duration, Instant};

const BLOCK: u64 = BLOCK_BYTES as u64;
/// Half of what may be in flight, so that one batch is written while the next one is read.
const BATCH_BYTES: u64 = crate::MAX_BYTES / 2;
const CHECKPOINT_EVERY: Duration = Duration::from_secs(1);

#[derive(Clone, Copy)]
pub struct Options {
    /// The most bytes that are read from either side in a second.
    pub limit: Option<u64>,
    /// Whether this run's own work is compared in the end.
    pub compares: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Report {
    pub size_bytes: u64,
    /// What this run has written, or has zeroed.
    pub written_bytes: u64,
    /// The offset up to which earlier runs had copied.
    pub resumed_at_bytes: u64,
    /// How much of that was no longer equal to the source.
    pub changed_bytes: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) struct Checkpoint {
    /// That of the copy.
    pub format: Format,
    pub size_bytes: u64,
    pub done_bytes: u64,
}

impl Checkpoint {
    pub fn encode(&self) -> Vec<u8> {
        serde_json::to_vec(self).expect("it has no map")
    }

    /// The offset in a checkpoint, if that is of a copy with this format and size.
    pub fn done_in(bytes: &[u8], format: Format, size_bytes: u64) -> Option<u64> {
        let found: Checkpoint = serde_json::from_slice(bytes).ok()?;
        let done = found.done_bytes;
        let is_boundary = done == size_bytes || done < size_bytes && done % BLOCK == 0;
        (found.format == format && found.size_bytes == size_bytes && is_boundary).then_some(done)
    }
}

/// Goes on at `done`, and gives `save` the offsets to go on at later. The target has at least the source's size.
pub(super) fn copy(
    source: &mut dyn Disk,
    target: &mut dyn Disk,
    done: u64,
    options: Options,
    save: &mut dyn FnMut(u64) -> Result,
) -> Result<Report> {
    let size = source.size();
    let mut pair = Pair { source, target, limit: options.limit };
    let copied_bytes = pair.pass("copying   ", done..size, Mode::Write(Some(save)))?;
    let changed_bytes = pair.pass("rechecking", 0..done, Mode::Write(None))?;
    // A source that has changed may still be changing.
    let unverified = if changed_bytes > 0 { 0..size } else { done..size };
    if options.compares {
        pair.pass("comparing ", unverified, Mode::Compare).map_err(|error| match error {
            DiskError::Differ { offset } => DiskError::CopyDiffers { offset },
            other => other,
        })?;
    }
    let written_bytes = copied_bytes + changed_bytes;
    Ok(Report { size_bytes: size, written_bytes, resumed_at_bytes: done, changed_bytes })
}

/// Fails at the first difference within the source's size.
pub(super) fn compare(source: &mut dyn Disk, target: &mut dyn Disk, limit: Option<u64>) -> Result {
    let all = 0..source.size();
    Pair { source, target, limit }.pass("comparing ", all, Mode::Compare).map(drop)
}

enum Mode<'a> {
    /// With what saves checkpoints.
    Write(Option<&'a mut dyn FnMut(u64) -> Result>),
    Compare,
}

struct Pair<'a> {
    source: &'a mut dyn Disk,
    target: &'a mut dyn Disk,
    limit: Option<u64>,
}

/// Bytes in which at least one side has data.
struct Piece {
    range: Range<u64>,
    in_source: bool,
    in_target: bool,
}

impl Pair<'_> {
    /// Returns the bytes that have differed.
    fn pass(&mut self, title: &str, range: Range<u64>, mut mode: Mode) -> Result<u64> {
        assert!(range.end <= self.source.size().min(self.target.size()));
        if range.is_empty() {
            return Ok(0);
        }
        let bar = crate::progress_bar(self.source.size()).with_prefix(format!("{title} "));
        bar.set_position(range.start);
        bar.reset_eta();
        let mut cursors = [Cursor::default(), Cursor::default()];
        let mut left = range;
        let mut differing_bytes = 0;
        let mut save_at = Instant::now() + CHECKPOINT_EVERY;
        while !left.is_empty() {
            let began = Instant::now();
            let pieces = self.next_batch(&mut cursors, &mut left)?;
            for (piece, (wanted, found)) in pieces.iter().zip(self.read(&pieces)?) {
                let length = (piece.range.end - piece.range.start) as usize;
                for (bytes, data) in differences(length, wanted.as_ref(), found.as_ref()) {
                    let offset = piece.range.start + bytes.start as u64;
                    match (&mode, data) {
                        (Mode::Compare, _) => return Err(DiskError::Differ { offset }),
                        (Mode::Write(_), Some(data)) => self.target.write(offset, data)?,
                        (Mode::Write(_), None) => self.target.zero(offset..offset + bytes.len() as u64)?,
                    }
                    differing_bytes += bytes.len() as u64;
                }
            }
            if let Mode::Write(save) = &mut mode
                && (left.is_empty() || Instant::now() >= save_at)
            {
                let saving_began = Instant::now();
                self.target.flush()?;
                save.as_mut().map_or(Ok(()), |save| save(left.start))?;
                // Waiting for a slow disk takes at most a tenth of the time, and a kill costs at most a minute.
                save_at = Instant::now()
                    + (10 * saving_began.elapsed()).clamp(CHECKPOINT_EVERY, 60 * CHECKPOINT_EVERY);
            }
            bar.set_position(left.start);
            if let Some(limit) = self.limit {
                let bytes: u64 = pieces.iter().map(|piece| piece.range.end - piece.range.start).sum();
                let due = Duration::from_secs_f64(bytes as f64 / limit as f64);
                std::thread::sleep(due.saturating_sub(began.elapsed()));
            }
        }
        Ok(differing_bytes)
    }

    /// Takes pieces, and the zeros between them, from the start of `left`.
    fn next_batch(
        &mut self,
        [of_source, of_target]: &mut [Cursor; 2],
        left: &mut Range<u64>,
    ) -> Result<Vec<Piece>> {
        let quarter_second = self.limit.map(|limit| (limit / 4 + 1).next_multiple_of(BLOCK));
        let mut room = BATCH_BYTES.min(quarter_second.unwrap_or(u64::MAX));
        let mut pieces = Vec::new();
        // Gaps count too, so that progress shows while terabytes of zeros are passed over.
        for _ in 0..2 * MAX_IN_FLIGHT {
            if left.is_empty() || room == 0 || pieces.len() == MAX_IN_FLIGHT {
                break;
            }
            let at = left.start;
            let (in_source, source_end) = of_source.run_at(self.source, at)?;
            let (in_target, target_end) = of_target.run_at(self.target, at)?;
            let mut end = left.end.min(source_end).min(target_end);
            if in_source || in_target {
                end = end.min(at + room).min((at + 1).next_multiple_of(MAX_PIECE_BYTES.into()));
                room -= end - at;
                pieces.push(Piece { range: at..end, in_source, in_target });
            }
            left.start = end;
        }
        Ok(pieces)
    }

    /// What the source and the target have in each piece. `None` stands for zeros.
    fn read(&mut self, pieces: &[Piece]) -> Result<Vec<(Option<Buf>, Option<Buf>)>> {
        let read = |disk: &mut dyn Disk, has_data: fn(&Piece) -> bool| -> Result<Vec<Option<Buf>>> {
            let ranges: Vec<_> =
                pieces.iter().filter(|piece| has_data(piece)).map(|piece| piece.range.clone()).collect();
            let mut data = if ranges.is_empty() { Vec::new() } else { disk.read(&ranges)? }.into_iter();
            Ok(pieces
                .iter()
                .map(|piece| has_data(piece).then(|| data.next().expect("one for each")))
                .collect())
        };
        let Pair { source, target, .. } = self;
        std::thread::scope(|scope| {
            let found = scope.spawn(|| read(&mut **target, |piece| piece.in_target));
            let wanted = read(&mut **source, |piece| piece.in_source)?;
            Ok(wanted.into_iter().zip(found.join().expect("no panic")?).collect())
        })
    }
}

/// The runs of blocks in a piece that differ, each with the data to write, or with `None` if it is to be zeroed.
fn differences(length: usize, wanted: Option<&Buf>, found: Option<&Buf>) -> Vec<(Range<usize>, Option<Buf>)> {
    let mut runs: Vec<(Range<usize>, bool)> = Vec::new();
    for start in (0..length).step_by(BLOCK_BYTES) {
        let block = start..length.min(start + BLOCK_BYTES);
        let data = wanted.map(|wanted| &wanted[block.clone()]).filter(|data| !is_zero(data));
        let is_same = match (data, found.map(|found| &found[block.clone()])) {
            (Some(data), found) => Some(data) == found,
            (None, found) => found.is_none_or(is_zero),
        };
        // A device may refuse to zero a part of a block.
        let is_written = data.is_some() || block.len() < BLOCK_BYTES;
        match runs.last_mut() {
            _ if is_same => {}
            Some((last, was_written)) if last.end == start && *was_written == is_written => {
                last.end = block.end
            }
            _ => runs.push((block, is_written)),
        }
    }
    let data = |run: &Range<usize>| match wanted {
        Some(wanted) => wanted.slice(run.clone()),
        None => BufMut::zeroed(run.len()).freeze(),
    };
    runs.into_iter().map(|(run, is_written)| (run.clone(), is_written.then(|| data(&run)))).collect()
}

/// Walks through the map of a disk, and holds only a part of it.
#[derive(Default)]
struct Cursor {
    data: VecDeque<Range<u64>>,
    known_until: u64,
}

impl Cursor {
    /// Whether the block at `at` has data, and up to which block that stays so. A block that is zeros only in part has data.
    fn run_at(&mut self, disk: &mut dyn Disk, at: u64) -> Result<(bool, u64)> {
        assert!(at % BLOCK == 0 && at < disk.size());
        loop {
            while self.data.front().is_some_and(|range| range.end <= at) {
                self.data.pop_front();
            }
            match self.data.front() {
                Some(range) if range.start < at + BLOCK => {
                    return Ok((true, range.end.next_multiple_of(BLOCK)));
                }
                Some(range) => return Ok((false, range.start / BLOCK * BLOCK)),
                None if self.known_until >= disk.size() => return Ok((false, u64::MAX)),
                None if self.known_until >= at + BLOCK => {
                    return Ok((false, self.known_until / BLOCK * BLOCK));
                }
                None => {
                    let from = self.known_until.max(at);
                    let map = disk.map(from)?;
                    assert!(map.end > from, "a map makes progress");
                    self.data = map.data.into();
                    self.known_until = map.end;
                }
            }
        }
    }
}
