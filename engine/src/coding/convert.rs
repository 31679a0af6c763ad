//! Moves blocks between an overlay that is led here and its base, while clients use the chunk. Each job can be repeated
//! after an interruption at any step.
//!
//! | job | steps |
//! |---|---|
//! | attach | make the blocks visible that both have; name the base in the header; discard the blocks that are equal |
//! | thaw | copy the visible blocks that the overlay lacks; remove the header |
//!
//! Both end with a measurement of the overlay. A rebase (`rebase.rs`) ends with an attach.

use super::calls::{Answer, Blocks, crcs_of, runs};
use super::jobs::{MAX_SUMS, Next, Step, within};
use super::overlay::{Layer, TOUCHED};
use super::reads::{held, listing_of};
use super::table::Table;
use shards::mutant::{Mutant, on};
use std::ops::Range;
use std::sync::Arc;
use wire::coding::{BlockSet, JobEnd, Measurement, OverlayUsage, PlacedBase};
use wire::{BlockCrc, ChunkId, Status};

/// An attach leaves a piece as it is if clients have touched it so often. For a thaw, each touch is progress.
const MAX_TRIMS: u32 = 3;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Direction {
    Attach,
    Thaw,
}

enum Stage {
    Begin,
    Opened,
    Sample,
    Sampled,
    /// The stages of each piece.
    Check,
    Checked,
    /// With what the overlay has, and the part of the piece that the base was asked for.
    Gathered(Blocks, Range<usize>),
    Changed,
    Measure,
    Measured,
}

struct Goal {
    direction: Direction,
    placed: Arc<PlacedBase>,
    /// A thaw needs none if all that is visible was overwritten.
    table: Result<Arc<Table>, Status>,
    /// The base that the header may still name, at the end of a rebase.
    replaced: Option<ChunkId>,
    /// The blocks that are worth a look. `None`: all.
    wanted: Option<BlockSet>,
}

pub(super) struct Convert {
    /// `None`: it only measures.
    goal: Option<Goal>,
    /// The first block of the current piece, and how often that was tried.
    at: u32,
    tries: u32,
    stage: Stage,
}

impl Convert {
    pub fn measure() -> Convert {
        Convert { goal: None, at: 0, tries: 0, stage: Stage::Measure }
    }

    pub fn attach(placed: PlacedBase) -> Option<Convert> {
        Convert::new(Direction::Attach, placed)
    }

    pub fn thaw(placed: PlacedBase) -> Option<Convert> {
        Convert::new(Direction::Thaw, placed)
    }

    fn new(direction: Direction, placed: PlacedBase) -> Option<Convert> {
        let goal = placed.is_valid().then(|| Goal {
            direction,
            placed: Arc::new(placed),
            table: Err(Status::Busy),
            replaced: None,
            wanted: None,
        })?;
        Some(Convert { goal: Some(goal), stage: Stage::Begin, ..Convert::measure() })
    }

    /// The end of a rebase. The overlay must hold each visible block in which the two bases differ. It keeps its blocks where
    /// they are `equal`: those were written after the new base's moment, and would seldom match it.
    pub fn switch(from: ChunkId, placed: Arc<PlacedBase>, table: Arc<Table>, equal: &BlockSet) -> Convert {
        let mut wanted = table.data_blocks();
        wanted.subtract(equal);
        let goal = Goal {
            direction: Direction::Attach,
            placed,
            table: Ok(table),
            replaced: Some(from),
            wanted: Some(wanted),
        };
        Convert { goal: Some(goal), stage: Stage::Sample, ..Convert::measure() }
    }

    pub fn has_goal(&self) -> bool {
        self.goal.is_some()
    }

    pub fn name(&self) -> &'static str {
        match self.goal.as_ref().map(|goal| goal.direction) {
            Some(Direction::Attach) => "attach",
            Some(Direction::Thaw) => "thaw",
            None => "measure",
        }
    }

    /// What the calls of the last step do.
    pub fn awaited(&self) -> &'static str {
        match self.stage {
            Stage::Begin | Stage::Opened => "table",
            Stage::Sample | Stage::Sampled => "sums",
            Stage::Check | Stage::Measure => "header",
            Stage::Checked => "read",
            Stage::Gathered(..) => "gather",
            Stage::Changed => "write",
            Stage::Measured => "list",
        }
    }

    pub fn step(&mut self, step: &mut Step, mut answers: Vec<Answer>) -> Result<Next, Status> {
        match std::mem::replace(&mut self.stage, Stage::Measured) {
            Stage::Measure => {
                all_done(&answers)?;
                step.list_extents();
                Ok(Next::Wait)
            }
            Stage::Measured => {
                let (held, layer) = (held(&listing_of(&answers.remove(0)?)?), step.layer()?);
                let mut of_base = layer.map_or_else(BlockSet::default, |layer| layer.visible.clone());
                of_base.subtract(&held);
                let extents = |set: &BlockSet| set.extents().filter(|blocks| *blocks != 0).count() as u32;
                let usage = OverlayUsage { extents: extents(&held), base_blocks: of_base.count() };
                let mut all = held;
                all.add(&of_base);
                Ok(Next::End(JobEnd::Counted(Box::new(Measurement {
                    base: layer.map(|layer| layer.base.clone()),
                    usage,
                    data_extents: extents(&all),
                    equal: BlockSet::default(),
                }))))
            }
            Stage::Changed => {
                let was_touched = was_touched(answers)?;
                let goal = self.goal.as_ref().expect("only a goal changes blocks");
                self.tries += 1;
                if !was_touched || goal.direction == Direction::Attach && self.tries >= MAX_TRIMS {
                    (self.at, self.tries) = (goal.piece(self.at).end, 0);
                }
                self.stage = Stage::Check;
                Ok(Next::Rest)
            }
            stage => {
                let goal = self.goal.as_mut().expect("a measurement has no other stages");
                self.stage = goal.advance(step, stage, &mut self.at, answers)?;
                Ok(Next::Wait)
            }
        }
    }
}

/// Whether a client's write has stopped one of a job's changes. Any other failure is an error.
pub(super) fn was_touched(mut answers: Vec<Answer>) -> Result<bool, Status> {
    let count = answers.len();
    answers.retain(|answer| *answer != Err(TOUCHED));
    all_done(&answers).map(|()| answers.len() < count)
}

fn all_done(answers: &[Answer]) -> Result<(), Status> {
    answers.iter().find_map(|answer| answer.as_ref().err()).map_or(Ok(()), |status| Err(*status))
}

impl Goal {
    /// From the first wanted block at or behind `at` to the last one of its cell. Empty if none is left.
    fn piece(&self, at: u32) -> Range<u32> {
        let geometry = self.placed.base.geometry;
        let is_wanted = |block: &u32| self.wanted.as_ref().is_none_or(|wanted| wanted.contains(*block));
        let Some(first) = (at..geometry.blocks).find(is_wanted) else { return at..at };
        let last = (first..geometry.piece(first).end.min(geometry.blocks)).rfind(is_wanted);
        first..last.unwrap_or(first) + 1
    }

    fn samples(&self) -> impl Iterator<Item = Range<u32>> + use<> {
        let end = self.placed.base.geometry.blocks;
        (0..end).step_by(MAX_SUMS as usize).map(move |first| first..end.min(first + MAX_SUMS))
    }

    fn visible<'a>(&self, step: &'a Step) -> Result<&'a BlockSet, Status> {
        let layer = step.layer()?.filter(|layer| layer.base == self.placed.base);
        layer.map(|layer| &layer.visible).ok_or(Status::NotFound)
    }

    /// The positions in a piece that have to move: blocks of the overlay for an attach, and its holes for a thaw.
    fn candidates(&self, step: &Step, piece: &Range<u32>, overlay: &Blocks) -> Result<Vec<bool>, Status> {
        let (visible, wants_holes) = (self.visible(step)?, self.direction == Direction::Thaw);
        let is_candidate = |(block, crc): (u32, &BlockCrc)| {
            visible.contains(block) && (*crc == BlockCrc::HOLE) == wants_holes
        };
        Ok(piece.clone().zip(&overlay.crcs).map(is_candidate).collect())
    }

    fn advance(
        &mut self,
        step: &mut Step,
        stage: Stage,
        at: &mut u32,
        mut answers: Vec<Answer>,
    ) -> Result<Stage, Status> {
        let (piece, is_attach) = (self.piece(*at), self.direction == Direction::Attach);
        Ok(match stage {
            Stage::Begin => {
                step.read_table(&self.placed);
                Stage::Opened
            }
            Stage::Opened => {
                let parse = |table: wire::Frame| {
                    Table::parse(&self.placed.base, &table.payload).ok_or(Status::Checksum)
                };
                self.table = answers.remove(0).and_then(parse).map(Arc::new);
                Stage::Sample
            }
            Stage::Sample => {
                self.samples().for_each(|blocks| step.look(&blocks, false));
                Stage::Sampled
            }
            Stage::Sampled => {
                all_done(&answers)?;
                match step.layer()? {
                    Some(layer) if layer.base == self.placed.base => Stage::Check,
                    Some(layer) if Some(layer.base.id) == self.replaced => {
                        let with_data = self.table.as_ref().map_err(|status| *status)?.data_blocks();
                        let visible = self.common_blocks(answers)?;
                        step.switch(Layer { base: self.placed.base.clone(), visible }, with_data);
                        Stage::Check
                    }
                    None if is_attach && self.replaced.is_none() => {
                        step.attach(Layer {
                            base: self.placed.base.clone(),
                            visible: self.common_blocks(answers)?,
                        });
                        Stage::Check
                    }
                    _ => Stage::Measure,
                }
            }
            Stage::Check => {
                all_done(&answers)?;
                if !piece.is_empty() {
                    step.look(&piece, is_attach);
                    return Ok(Stage::Checked);
                }
                if !is_attach {
                    step.detach();
                }
                Stage::Measure
            }
            Stage::Checked => {
                let frame = answers.remove(0)?;
                let overlay = Blocks { crcs: crcs_of(&frame)?, data: frame.payload };
                assert_eq!(overlay.crcs.len(), piece.len(), "replication has read other blocks");
                let candidates = self.candidates(step, &piece, &overlay)?;
                let (Some(first), Some(last)) =
                    (candidates.iter().position(|is| *is), candidates.iter().rposition(|is| *is))
                else {
                    *at = piece.end;
                    return Ok(Stage::Check);
                };
                let span = self.placed.base.geometry.locate(&within(&piece, &(first..last + 1)));
                step.gather(&self.placed, self.table.as_ref().map_err(|status| *status)?, span);
                Stage::Gathered(overlay, first..last + 1)
            }
            Stage::Gathered(overlay, part) => {
                let base = Blocks::of_answer(answers.remove(0), part.len())?;
                self.change(step, &piece, &overlay, &part, &base)?;
                Stage::Changed
            }
            Stage::Changed | Stage::Measure | Stage::Measured => unreachable!("these need no goal"),
        })
    }

    /// The blocks that hold data in both. A hole of the overlay must go on reading as zeros.
    fn common_blocks(&self, samples: Vec<Answer>) -> Result<BlockSet, Status> {
        let mut common = self.table.as_ref().map_err(|status| *status)?.data_blocks();
        for (blocks, sample) in self.samples().zip(samples) {
            let crcs = crcs_of(&sample?)?;
            assert_eq!(crcs.len(), blocks.len(), "replication has read other blocks");
            runs(crcs.len(), &|nth| crcs[nth] == BlockCrc::HOLE)
                .iter()
                .for_each(|run| common.remove(&within(&blocks, run)));
        }
        Ok(common)
    }

    fn change(
        &self,
        step: &mut Step,
        piece: &Range<u32>,
        overlay: &Blocks,
        part: &Range<usize>,
        base: &Blocks,
    ) -> Result<(), Status> {
        let (candidates, blocks) =
            (&self.candidates(step, piece, overlay)?[part.clone()], within(piece, part));
        let is_gone = |nth: usize| base.crcs[nth] == BlockCrc::GONE;
        match self.direction {
            Direction::Attach => {
                // Equal checksums prove nothing, because a guest can choose them.
                let is_equal =
                    |nth| overlay.block(part.start + nth) == base.block(nth) || on(Mutant::TrimUnequal);
                let equal = runs(part.len(), &|nth| candidates[nth] && !is_gone(nth) && is_equal(nth));
                equal.iter().for_each(|run| step.change(&within(&blocks, run), None));
            }
            Direction::Thaw if (0..part.len()).any(|nth| candidates[nth] && is_gone(nth)) => {
                return Err(Status::Damaged);
            }
            Direction::Thaw => {
                for run in runs(part.len(), &|nth| candidates[nth] && base.crcs[nth] != BlockCrc::HOLE) {
                    step.change(&within(&blocks, &run), Some(base.slice(&run)));
                }
            }
        }
        Ok(())
    }
}
