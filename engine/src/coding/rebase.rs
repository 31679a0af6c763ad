//! Takes an overlay that is led here from an old base to a new one, while clients use the chunk. The job can be repeated
//! after an interruption at any step.
//!
//! It first compares the two bases wherever the chunk reads the old one, and copies the blocks that differ into the overlay.
//! No client can make the chunk read more of a base, so the result still holds when the header changes. The rest is an attach
//! (`convert.rs`).
//!
//! Invariant: the header names the new base only once that has the bytes of every block which is read from the old one.

use super::calls::{Answer, Blocks, bytes_of, crcs_of, runs};
use super::convert::{Convert, was_touched};
use super::jobs::{Next, Step, within};
use super::table::Table;
use shards::mutant::{Mutant, on};
use std::ops::Range;
use std::sync::Arc;
use wire::coding::{BaseChange, BlockSet, JobEnd, PlacedBase};
use wire::{BlockCrc, Status};

enum Stage {
    Begin,
    Opened,
    /// The stages of each piece.
    Checked(Range<u32>),
    /// With the blocks that the bases were asked for, and which of them the chunk reads from the old one.
    Gathered(Range<u32>, Vec<bool>),
    /// The next piece begins at this block.
    Copied(u32),
    Resting,
    Attach(Convert),
}

struct Side {
    placed: Arc<PlacedBase>,
    /// That of the old base is not needed if nothing is left to compare.
    table: Result<Arc<Table>, Status>,
}

impl Side {
    fn new(placed: PlacedBase) -> Side {
        Side { placed: Arc::new(placed), table: Err(Status::Busy) }
    }

    fn opened(&mut self, answer: Answer) {
        let parse =
            |table: wire::Frame| Table::parse(&self.placed.base, &table.payload).ok_or(Status::Checksum);
        self.table = answer.and_then(parse).map(Arc::new);
    }

    /// The end of a piece that begins at this block. `None` behind the base.
    fn end_of_piece(&self, first: u32) -> Option<u32> {
        let geometry = self.placed.base.geometry;
        (first < geometry.blocks).then(|| geometry.piece(first).end.min(geometry.blocks))
    }

    fn gather(&self, step: &mut Step, blocks: &Range<u32>) -> Result<(), Status> {
        let table = self.table.as_ref().map_err(|status| *status)?;
        step.gather(&self.placed, table, self.placed.base.geometry.locate(blocks));
        Ok(())
    }
}

pub(super) struct Rebase {
    old: Side,
    new: Side,
    /// Blocks that this chunk or a relative reads from the old base, and that have the same bytes in the new one.
    equal: BlockSet,
    /// The blocks before this one are done.
    at: u32,
    stage: Stage,
}

impl Rebase {
    pub fn new(BaseChange { from, to, equal }: BaseChange) -> Option<Rebase> {
        let is_valid = from.is_valid() && to.is_valid() && from.base.id != to.base.id && equal.is_valid();
        is_valid.then(|| Rebase {
            old: Side::new(from),
            new: Side::new(to),
            equal,
            at: 0,
            stage: Stage::Begin,
        })
    }

    /// What the calls of the last step do.
    pub fn awaited(&self) -> &'static str {
        match &self.stage {
            Stage::Begin | Stage::Opened => "table",
            Stage::Checked(_) | Stage::Resting => "look",
            Stage::Gathered(..) => "compare",
            Stage::Copied(_) => "copy",
            Stage::Attach(attach) => attach.awaited(),
        }
    }

    pub fn step(&mut self, step: &mut Step, mut answers: Vec<Answer>) -> Result<Next, Status> {
        if let Stage::Attach(attach) = &mut self.stage {
            let mut next = attach.step(step, answers)?;
            if let Next::End(JobEnd::Counted(found)) = &mut next {
                found.equal = std::mem::take(&mut self.equal);
            }
            return Ok(next);
        }
        self.stage = match std::mem::replace(&mut self.stage, Stage::Resting) {
            Stage::Begin => {
                step.read_table(&self.old.placed);
                step.read_table(&self.new.placed);
                Stage::Opened
            }
            Stage::Opened => {
                self.old.opened(answers.remove(0));
                self.new.opened(answers.remove(0));
                if on(Mutant::NameBaseBeforeCopy) { self.attach()? } else { self.look(step)? }
            }
            Stage::Resting => self.look(step)?,
            Stage::Checked(piece) => self.gather(step, &piece, &crcs_of(&answers.remove(0)?)?)?,
            Stage::Gathered(blocks, is_read) => {
                self.compare(step, &blocks, &is_read, answers)?;
                Stage::Copied(blocks.end)
            }
            Stage::Copied(end) => {
                // A client's write has replaced a block of the old base, so each further try has less to copy.
                if !was_touched(answers)? {
                    self.at = end;
                }
                return Ok(Next::Rest);
            }
            Stage::Attach(_) => unreachable!("it has taken its step"),
        };
        Ok(Next::Wait)
    }

    /// Looks at the next blocks that are not known to be equal, within one cell of each base.
    fn look(&self, step: &mut Step) -> Result<Stage, Status> {
        let is_unconfirmed = |block: &u32| !self.equal.contains(*block);
        let Some(first) = (self.at..self.old.placed.base.geometry.blocks).find(is_unconfirmed) else {
            return self.attach();
        };
        let ends = [&self.old, &self.new].map(|side| side.end_of_piece(first));
        let piece = first..ends.into_iter().flatten().min().expect("the block lies in the old base");
        step.look(&piece, false);
        Ok(Stage::Checked(piece))
    }

    fn gather(&mut self, step: &mut Step, piece: &Range<u32>, overlay: &[BlockCrc]) -> Result<Stage, Status> {
        assert_eq!(overlay.len(), piece.len(), "replication has read other blocks");
        let Some(layer) = step.layer()?.filter(|layer| layer.base == self.old.placed.base) else {
            return self.attach(); // An earlier try has changed the header.
        };
        let is_unconfirmed = |(block, crc): (u32, &BlockCrc)| {
            *crc == BlockCrc::HOLE && layer.visible.contains(block) && !self.equal.contains(block)
        };
        let is_read: Vec<bool> = piece.clone().zip(overlay).map(is_unconfirmed).collect();
        let (Some(first), Some(last)) =
            (is_read.iter().position(|is| *is), is_read.iter().rposition(|is| *is))
        else {
            self.at = piece.end;
            return self.look(step);
        };
        let blocks = within(piece, &(first..last + 1));
        self.old.gather(step, &blocks)?;
        if self.new.end_of_piece(blocks.start).is_some() {
            self.new.gather(step, &blocks)?;
        }
        Ok(Stage::Gathered(blocks, is_read[first..=last].to_vec()))
    }

    fn compare(
        &mut self,
        step: &mut Step,
        blocks: &Range<u32>,
        is_read: &[bool],
        answers: Vec<Answer>,
    ) -> Result<(), Status> {
        let count = blocks.len();
        let mut answers = answers.into_iter().map(|answer| Blocks::of_answer(answer, count));
        let old = answers.next().expect("the old base was asked")?;
        let new = answers.next().unwrap_or_else(|| Ok(Blocks::holes(count)))?;
        if (0..count).any(|nth| is_read[nth] && old.crcs[nth] == BlockCrc::GONE) {
            return Err(Status::Damaged);
        }
        let is_stored = |nth: usize| ![BlockCrc::HOLE, BlockCrc::GONE].contains(&new.crcs[nth]);
        // Equal checksums prove nothing, because a guest can choose them.
        let is_equal: Vec<bool> = (0..count)
            .map(|nth| is_read[nth] && is_stored(nth) && old.block(nth) == new.block(nth))
            .collect();
        runs(count, &|nth| is_equal[nth]).iter().for_each(|run| self.equal.insert(&within(blocks, run)));
        for run in runs(count, &|nth| is_read[nth] && !is_equal[nth]) {
            step.change(&within(blocks, &run), Some(Blocks::of_data(old.data.slice(bytes_of(&run)))));
        }
        Ok(())
    }

    fn attach(&self) -> Result<Stage, Status> {
        let (from, table) = (self.old.placed.base.id, self.new.table.clone()?);
        Ok(Stage::Attach(Convert::switch(from, self.new.placed.clone(), table, &self.equal)))
    }
}
