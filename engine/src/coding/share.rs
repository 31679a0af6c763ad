//! The first pass of a thaw beside a related clone that is replicated already, the *source*. Wherever the chunk reads from its
//! base what the source holds, its replicas name the source's extent instead of getting a copy (`replication/sharing.rs`). The
//! thaw itself (`convert.rs`) then copies the rest.
//!
//! Invariant: an extent is offered only if it had the bytes and the holes of the source's at the watermark that the offer names.

use super::calls::{Answer, Blocks, crcs_of};
use super::convert::Convert;
use super::jobs::{Next, Step};
use std::ops::Range;
use wire::coding::{EXTENT_BLOCKS, SharedThaw};
use wire::extents::{Extent, Listing, Version};
use wire::{BlockCrc, ChunkId, DataMeta, Sequence, Status};

const PIECE_BLOCKS: u32 = (wire::MAX_IO_BYTES / wire::BLOCK_BYTES) as u32;
/// Each offer costs the replicas a checkpoint. A write to the source spoils the offer that is being collected.
const EXTENTS_PER_OFFER: usize = 128;
/// So often a job compares such extents again.
const MAX_REPEATS: u32 = 3;

enum Stage {
    /// The stages of each piece.
    Check,
    Checked,
    /// With the extents of the piece that show some of the base.
    Read(Vec<bool>),
    Offered,
    Copy,
}

pub(super) struct SharingThaw {
    source: ChunkId,
    /// The first block of the current piece, and the end of the base's last extent.
    at: u32,
    end: u32,
    /// The extents that were found equal since the last offer, at this watermark of the source.
    equal: Vec<(usize, Extent)>,
    watermark: Sequence,
    repeats: u32,
    stage: Stage,
    thaw: Convert,
}

impl SharingThaw {
    pub fn new(SharedThaw { placed, source }: SharedThaw) -> Option<SharingThaw> {
        let blocks = placed.base.geometry.blocks;
        Convert::thaw(placed).map(|thaw| SharingThaw {
            source,
            at: 0,
            end: blocks.next_multiple_of(EXTENT_BLOCKS),
            equal: Vec::new(),
            watermark: Sequence(0),
            repeats: 0,
            stage: Stage::Check,
            thaw,
        })
    }

    /// What the calls of the last step do.
    pub fn awaited(&self) -> &'static str {
        match self.stage {
            Stage::Check | Stage::Checked => "look",
            Stage::Read(_) => "compare",
            Stage::Offered => "share",
            Stage::Copy => self.thaw.awaited(),
        }
    }

    fn piece(&self) -> Range<u32> {
        self.at..self.end.min(self.at + PIECE_BLOCKS)
    }

    pub fn step(&mut self, step: &mut Step, mut answers: Vec<Answer>) -> Result<Next, Status> {
        let (piece, mut next) = (self.piece(), Next::Wait);
        self.stage = match std::mem::replace(&mut self.stage, Stage::Copy) {
            Stage::Copy => return self.thaw.step(step, answers),
            Stage::Check
                if self.equal.len() >= EXTENTS_PER_OFFER || piece.is_empty() && !self.equal.is_empty() =>
            {
                step.share(self.take_offer());
                Stage::Offered
            }
            Stage::Check if piece.is_empty() => Stage::Copy,
            Stage::Check => {
                step.look(&piece, false);
                Stage::Checked
            }
            Stage::Checked => {
                let overlay = crcs_of(&answers.remove(0)?)?;
                assert_eq!(overlay.len(), piece.len(), "replication has read other blocks");
                let layer = step.layer()?;
                let is_of_base = |block: u32| {
                    overlay[(block - piece.start) as usize] == BlockCrc::HOLE
                        && layer.is_some_and(|layer| layer.visible.contains(block))
                };
                let firsts = piece.clone().step_by(EXTENT_BLOCKS as usize);
                let shows_base: Vec<bool> =
                    firsts.map(|first| (first..first + EXTENT_BLOCKS).any(is_of_base)).collect();
                if shows_base.contains(&true) {
                    step.read(&piece);
                    step.fetch_replica(self.source, &piece);
                    Stage::Read(shows_base)
                } else {
                    self.at = piece.end;
                    Stage::Check
                }
            }
            Stage::Read(shows_base) => {
                let of_source = answers.pop().expect("the source was asked");
                self.at = match (answers.remove(0), of_source) {
                    // The copy needs only the blocks of the base, and fails if one of those is lost.
                    (Err(Status::Damaged), _) => piece.end,
                    (Err(status), _) => return Err(status),
                    // The source was deleted, or has left this server.
                    (_, Err(_)) => self.end,
                    (own, Ok(of_source)) => {
                        let meta = DataMeta::decode(&of_source.meta).map_err(|_| Status::BadRequest)?;
                        let [own, theirs] =
                            [own, Ok(of_source)].map(|read| Blocks::of_answer(read, piece.len()));
                        // A secondary's watermark follows its last write later. Stores share nothing before that.
                        let version = meta.sequence.max(meta.committed);
                        self.compare(&shows_base, &own?, &theirs?, version)
                    }
                };
                next = Next::Rest;
                Stage::Check
            }
            Stage::Offered => {
                match answers.remove(0) {
                    Ok(_) => next = Next::Rest,
                    Err(Status::Damaged) => self.at = self.end,
                    Err(status) => return Err(status),
                }
                Stage::Check
            }
        };
        Ok(next)
    }

    /// Returns the block at which to go on. `version`: of the source, or 0 if it has a gap.
    fn compare(&mut self, shows_base: &[bool], own: &Blocks, theirs: &Blocks, version: Sequence) -> u32 {
        if std::mem::replace(&mut self.watermark, version) != version {
            let first = self.equal.first().map(|(nth, _)| *nth as u32 * EXTENT_BLOCKS);
            self.equal.clear();
            if let Some(first) = first.filter(|_| self.repeats < MAX_REPEATS) {
                self.repeats += 1;
                return first - first % PIECE_BLOCKS;
            }
        }
        let per_extent = EXTENT_BLOCKS as usize;
        for nth in (0..shows_base.len()).filter(|nth| shows_base[*nth] && version > Sequence(0)) {
            let blocks = nth * per_extent..(nth + 1) * per_extent;
            let (own, theirs) = (own.slice(&blocks), theirs.slice(&blocks));
            // Equal checksums prove nothing, because a guest can choose them.
            if own.crcs == theirs.crcs
                && !own.crcs.contains(&BlockCrc::GONE)
                && own.data[..] == theirs.data[..]
            {
                let extent = Extent { same_as: 1, ..Extent::of(&own.crcs) };
                self.equal.push(((self.at / EXTENT_BLOCKS) as usize + nth, extent));
            }
        }
        self.piece().end
    }

    fn take_offer(&mut self) -> Listing {
        let mut extents = Vec::new();
        for (nth, extent) in self.equal.drain(..) {
            extents.resize(nth, Extent::default());
            extents.push(extent);
        }
        let related_clones = vec![Version { chunk: self.source, sequence: self.watermark }];
        Listing { related_clones, extents, ..Listing::default() }
    }
}
