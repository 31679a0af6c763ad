//! Makes this shard's copy of a fragment complete: a new one, one that moves here, or one with damage.
//!
//! Invariants:
//! - only blocks that differ from the table are written, and only with what matches it;
//! - a fragment is reported as rebuilt only after all its blocks were read here and have matched the table.

use super::calls::{Answer, Blocks, crcs_of, runs};
use super::jobs::{MAX_SUMS, Next, Step, within};
use super::table::Table;
use std::ops::Range;
use std::sync::Arc;
use wire::coding::{JobEnd, PlacedBase, Span, digest};
use wire::{BlockCrc, Status};

enum Stage {
    /// Checksums that match the digest end the job, unless it is to read the data.
    Sums,
    Summed,
    ReadTable,
    TableRead,
    /// The stages of each piece. Those after the comparison know which of its blocks are bad.
    Fetch,
    Compare,
    Gathered(Vec<bool>),
    Written(Vec<bool>),
    ReadBack(Vec<bool>),
}

pub(super) struct Rebuild {
    placed: Arc<PlacedBase>,
    fragment: usize,
    table: Option<Arc<Table>>,
    /// The first block of the current piece.
    at: u32,
    /// Blocks that were written, and those that no other fragment could supply.
    rebuilt: u32,
    lacking: u32,
    stage: Stage,
}

impl Rebuild {
    pub fn new(placed: PlacedBase, fragment: usize, is_deep: bool) -> Option<Rebuild> {
        let stage = if is_deep { Stage::ReadTable } else { Stage::Sums };
        let is_valid = placed.is_valid() && fragment < placed.places.len();
        is_valid.then(|| Rebuild {
            placed: Arc::new(placed),
            fragment,
            table: None,
            at: 0,
            rebuilt: 0,
            lacking: 0,
            stage,
        })
    }

    /// What the calls of the last step do.
    pub fn awaited(&self) -> &'static str {
        match self.stage {
            Stage::Sums | Stage::Summed => "sums",
            Stage::ReadTable | Stage::TableRead => "table",
            Stage::Fetch | Stage::Compare => "read",
            Stage::Gathered(_) => "gather",
            Stage::Written(_) => "write",
            Stage::ReadBack(_) => "verify",
        }
    }

    fn piece(&self) -> Range<u32> {
        let geometry = self.placed.base.geometry;
        if self.at < geometry.coded_blocks() { geometry.piece(self.at) } else { geometry.table() }
    }

    fn table(&self) -> &Arc<Table> {
        self.table.as_ref().expect("it is read before the first piece")
    }

    /// Which blocks of the piece differ from the table, by the answer to a local fetch.
    fn bad_blocks(&self, answer: Answer) -> Result<Vec<bool>, Status> {
        let piece = self.piece();
        let found = match Blocks::of_answer(answer, piece.len()) {
            Err(Status::UnknownChunk) => Blocks::holes(piece.len()),
            found => found?,
        };
        Ok(self.table().matches(self.fragment, &piece, &found).into_iter().map(|is_good| !is_good).collect())
    }

    pub fn step(&mut self, step: &mut Step, mut answers: Vec<Answer>) -> Result<Next, Status> {
        let (base, piece) = (&self.placed.base, self.piece());
        let (id, end) = (base.fragment(self.fragment), base.geometry.table().end);
        let mut next = Next::Wait;
        self.stage = match std::mem::replace(&mut self.stage, Stage::Fetch) {
            Stage::Sums => {
                (0..end)
                    .step_by(MAX_SUMS as usize)
                    .for_each(|first| step.sums(&(first..end.min(first + MAX_SUMS))));
                Stage::Summed
            }
            Stage::Summed => {
                let crcs: Vec<BlockCrc> = answers.iter().flatten().flat_map(crcs_of).flatten().collect();
                if crcs.len() == end as usize && digest(&crcs) == base.digests[self.fragment] {
                    return Ok(Next::End(JobEnd::Rebuilt { blocks: 0 }));
                }
                Stage::ReadTable
            }
            Stage::ReadTable => {
                step.read_table(&self.placed);
                Stage::TableRead
            }
            Stage::TableRead if answers[0] == Err(Status::Damaged) => {
                return Ok(Next::End(JobEnd::Incomplete));
            }
            Stage::TableRead => {
                self.table =
                    Some(Arc::new(Table::parse(base, &answers.remove(0)?.payload).ok_or(Status::Checksum)?));
                Stage::Fetch
            }
            Stage::Fetch if self.at == end && self.lacking > 0 => return Ok(Next::End(JobEnd::Incomplete)),
            Stage::Fetch if self.at == end => return Ok(Next::End(JobEnd::Rebuilt { blocks: self.rebuilt })),
            Stage::Fetch => {
                step.fetch(None, id, &piece);
                Stage::Compare
            }
            Stage::Compare => match self.bad_blocks(answers.remove(0))? {
                bad if !bad.contains(&true) => {
                    (self.at, next) = (piece.end, Next::Rest);
                    Stage::Fetch
                }
                bad if piece.end == end => self.write(step, &self.table().to_blocks(), bad),
                bad => {
                    step.gather_stored(
                        &self.placed,
                        self.table(),
                        Span { fragment: self.fragment, blocks: piece },
                    );
                    Stage::Gathered(bad)
                }
            },
            Stage::Gathered(bad) => {
                self.write(step, &Blocks::of_answer(answers.remove(0), piece.len())?, bad)
            }
            Stage::Written(written) => {
                answers.into_iter().try_for_each(|answer| answer.map(drop))?;
                step.fetch(None, id, &piece);
                Stage::ReadBack(written)
            }
            Stage::ReadBack(written) => {
                let bad = self.bad_blocks(answers.remove(0))?;
                if bad.iter().zip(&written).any(|(is_bad, was_written)| *is_bad && *was_written) {
                    return Err(Status::Checksum);
                }
                self.rebuilt += written.iter().filter(|was_written| **was_written).count() as u32;
                self.lacking += bad.iter().filter(|is_bad| **is_bad).count() as u32;
                (self.at, next) = (piece.end, Next::Rest);
                Stage::Fetch
            }
        };
        Ok(next)
    }

    fn write(&self, step: &mut Step, blocks: &Blocks, mut bad: Vec<bool>) -> Stage {
        let (id, piece) = (self.placed.base.fragment(self.fragment), self.piece());
        bad.iter_mut().zip(&blocks.crcs).for_each(|(is_bad, crc)| *is_bad &= *crc != BlockCrc::GONE);
        for is_hole in [false, true] {
            for run in runs(bad.len(), &|nth| bad[nth] && (blocks.crcs[nth] == BlockCrc::HOLE) == is_hole) {
                step.put(id, &within(&piece, &run), (!is_hole).then(|| blocks.slice(&run)));
            }
        }
        Stage::Written(bad)
    }
}
