//! Erasure coding in the state (docs/internals/erasure-coding.md): which chunks have a base, and where its fragments are.
//! The chunk's own header decides what it reads as. The state only has to keep every base that a header may name.
//!
//! Invariants:
//! - a link exists before any job may write the header, and goes only after a thaw has removed that;
//! - each change of stage raises the chunk's epoch, which ends the jobs of the stage before, and cancels its forks, which
//!   may have copied the header of that stage;
//! - a fragment leaves a server only when it is complete on another one, or with its base.

mod tables;

pub use tables::{BaseRecord, Fragment, Link, NO_SERVER, Outgrown, Sealed, Stage, Totals, Usage};
pub(super) use tables::{Coded, CodedRows};

use super::State;
use super::answer::Effect;
use rkyv::{Archive, Deserialize, Serialize};
use wire::{ChunkId, CsId, Epoch};

/// A log entry. It does nothing if the state has moved on since the master looked.
#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub enum CodingOp {
    /// The chunk must still be at this epoch, and so at the same stage.
    Chunk {
        chunk: ChunkId,
        epoch: Epoch,
        step: ChunkStep,
    },
    /// The fragments of the chunk's new base are complete, or with `None` are given up.
    Sealed {
        chunk: ChunkId,
        base: ChunkId,
        sealed: Option<Sealed>,
    },
    Fragment {
        fragment: ChunkId,
        step: FragmentStep,
    },
    /// A server that is to be dropped loses these fragments, except those that their bases can't do without. Level 7.
    Lose {
        cs: CsId,
        fragments: Vec<ChunkId>,
    },
}

#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub enum ChunkStep {
    /// Begins a base with a fragment on each of these servers.
    Seal {
        parity: u8,
        servers: Vec<CsId>,
    },
    /// Attaches to the base of a relative.
    Share {
        base: ChunkId,
    },
    /// Also ends the stage `Attaching`.
    Measured(Usage),
    Thaw {
        is_outgrown: bool,
    },
    Thawed,
    /// What the header of an unconfirmed chunk says, with the servers that have reported the fragments.
    Confirm(Option<(ChunkId, BaseRecord, Usage)>),
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub enum FragmentStep {
    /// Begins a rebuild on another server, or with `None` gives it up.
    Move { to: Option<CsId> },
    /// A rebuild on this server has ended, in place or for a move.
    Rebuilt { on: CsId, is_damaged: bool },
    /// A server has reported a fragment whose place a recovery did not know.
    Found { on: CsId },
}

impl State {
    pub fn base_link(&self, chunk: ChunkId) -> Option<Link> {
        self.data.coded.links.get(&chunk).copied()
    }

    pub fn has_links(&self) -> bool {
        !self.data.coded.links.is_empty()
    }

    pub fn base(&self, id: ChunkId) -> Option<&BaseRecord> {
        self.data.coded.bases.get(&id)
    }

    /// The base that a chunk may be read from.
    pub fn base_of(&self, chunk: ChunkId) -> Option<(ChunkId, &BaseRecord)> {
        let link = self.base_link(chunk).filter(|link| link.stage != Stage::Sealing)?;
        Some((link.base, self.base(link.base)?))
    }

    /// The bases above `after`, in order.
    pub fn bases(&self, after: ChunkId) -> impl Iterator<Item = (ChunkId, &BaseRecord)> {
        self.data.coded.bases.range(ChunkId(after.0.saturating_add(1))..).map(|(id, record)| (*id, record))
    }

    /// The base that has a fragment, and the number of the fragment there.
    pub fn base_with(&self, fragment: ChunkId) -> Option<(ChunkId, &BaseRecord, usize)> {
        let (id, record) = self.data.coded.bases.get_prev(&fragment)?;
        let nth = fragment.0 - id.0;
        (nth < record.fragments.len() as u64).then_some((*id, record, nth as usize))
    }

    pub fn users_of(&self, base: ChunkId) -> impl Iterator<Item = ChunkId> {
        self.data.coded.users_of(base)
    }

    /// With those that are being rebuilt there, in order.
    pub fn fragments_on(&self, cs: CsId) -> impl DoubleEndedIterator<Item = ChunkId> {
        self.fragments_behind(cs, ChunkId(0))
    }

    pub fn fragments_behind(&self, cs: CsId, after: ChunkId) -> impl DoubleEndedIterator<Item = ChunkId> {
        let copies = self.data.coded.copies.range((cs, ChunkId(after.0 + 1))..=(cs, ChunkId(u64::MAX)));
        copies.map(|(_, fragment)| *fragment)
    }

    pub fn fragment_count(&self, cs: CsId) -> u64 {
        self.data.coded.copy_counts.get(&cs).copied().unwrap_or(0)
    }

    pub(super) fn has_fragment(&self, cs: CsId, fragment: ChunkId) -> bool {
        self.data.coded.copies.contains(&(cs, fragment))
    }

    pub fn coded_totals(&self) -> Totals {
        self.data.coded.totals
    }

    pub fn outgrown(&self, chunk: ChunkId) -> Outgrown {
        self.data.coded.outgrown.get(&chunk).copied().unwrap_or_default()
    }

    /// An overlay survives as many failures as its base. It gets its further replicas when it is nearly empty.
    pub fn overlay_replicas(&self, chunk: ChunkId) -> u8 {
        let Some(link) = self.base_link(chunk) else { return 0 };
        match link.stage {
            Stage::Sealing | Stage::Attaching => 0,
            Stage::Coded | Stage::Thawing => self.base(link.base).map_or(0, |record| record.parity + 1),
            Stage::Unconfirmed => {
                let record = self.data.chunks.get(chunk);
                record.map_or(0, |record| {
                    record.replicas.iter().filter(|r| r.1 == wire::Role::InSync).count() as u8
                })
            }
        }
    }

    pub(super) fn coding_op(&mut self, op: &CodingOp, effects: &mut Vec<Effect>) {
        match *op {
            CodingOp::Chunk { chunk, epoch, ref step } => {
                if self
                    .data
                    .chunks
                    .get(chunk)
                    .is_some_and(|record| record.epoch == epoch && !record.replicas.is_waiting())
                {
                    self.chunk_step(chunk, step, effects);
                }
            }
            CodingOp::Sealed { chunk, base, ref sealed } => {
                if self.base_link(chunk).is_some_and(|link| (link.base, link.stage) == (base, Stage::Sealing))
                {
                    let record =
                        BaseRecord { sealed: sealed.clone(), ..self.data.coded.bases[&base].clone() };
                    self.put_base(base, Some(record), effects);
                    self.enter_stage(
                        chunk,
                        sealed.as_ref().map(|_| new_link(base, Stage::Attaching)),
                        effects,
                    );
                }
            }
            CodingOp::Fragment { fragment, step } => self.fragment_step(fragment, step, effects),
            CodingOp::Lose { cs, ref fragments } => {
                for &fragment in fragments {
                    if self.has_fragment(cs, fragment) && !self.is_needed(cs, fragment, &|_| true) {
                        self.lose_fragment(cs, fragment, effects);
                    }
                }
            }
        }
    }

    fn is_member(&self, cs: CsId) -> bool {
        self.cs(cs).is_some_and(|record| !record.dropped)
    }

    fn chunk_step(&mut self, chunk: ChunkId, step: &ChunkStep, effects: &mut Vec<Effect>) {
        let next = match (step, self.base_link(chunk)) {
            (ChunkStep::Seal { parity, servers }, None) if servers.iter().all(|cs| self.is_member(*cs)) => {
                let base = ChunkId(self.data.counters.next_chunk);
                self.data.counters.next_chunk += servers.len() as u64;
                self.put_base(base, Some(BaseRecord::new(*parity, servers, None)), effects);
                Some(new_link(base, Stage::Sealing))
            }
            (&ChunkStep::Share { base }, None)
                if self.base(base).is_some_and(|record| record.sealed.is_some()) =>
            {
                Some(new_link(base, Stage::Attaching))
            }
            (&ChunkStep::Measured(usage), Some(link @ Link { stage: Stage::Attaching, .. })) => {
                Some(Link { stage: Stage::Coded, usage, ..link })
            }
            (&ChunkStep::Measured(usage), Some(link @ Link { stage: Stage::Coded, .. })) => {
                self.data.coded.put_link(chunk, Some(Link { usage, ..link }));
                return effects.push(Effect::BaseChanged { base: link.base });
            }
            (
                &ChunkStep::Thaw { is_outgrown },
                Some(link @ Link { stage: Stage::Attaching | Stage::Coded, .. }),
            ) => {
                if is_outgrown {
                    let times = self.outgrown(chunk).times.saturating_add(1);
                    self.data.coded.outgrown.insert(chunk, Outgrown { times, base: link.base });
                }
                Some(Link { stage: Stage::Thawing, ..link })
            }
            (ChunkStep::Thawed, Some(Link { stage: Stage::Thawing, .. }))
            | (ChunkStep::Confirm(None), Some(Link { stage: Stage::Unconfirmed, .. })) => None,
            (
                ChunkStep::Confirm(Some((base, record, usage))),
                Some(Link { stage: Stage::Unconfirmed, .. }),
            ) => {
                if self.base(*base).is_none() {
                    let mut record = record.clone();
                    let left = record.fragments.iter_mut().filter(|fragment| !self.is_member(fragment.cs));
                    left.for_each(|fragment| fragment.cs = NO_SERVER);
                    self.put_base(*base, Some(record), effects);
                }
                Some(Link { base: *base, stage: Stage::Coded, usage: *usage })
            }
            _ => return,
        };
        self.enter_stage(chunk, next, effects);
    }

    fn enter_stage(&mut self, chunk: ChunkId, link: Option<Link>, effects: &mut Vec<Effect>) {
        self.put_link(chunk, link, effects);
        self.cancel_forks_of(chunk, effects);
        let record = self.data.chunks.get_mut(chunk).expect("a link goes with its chunk");
        record.epoch = Epoch(record.epoch.0 + 1).max(Epoch::FIRST_OF_OVERLAYS);
        effects.extend(self.chunk(chunk).map(|view| Effect::SetChanged { view }));
    }

    fn put_link(&mut self, chunk: ChunkId, link: Option<Link>, effects: &mut Vec<Effect>) {
        if let Some(unused) = self.data.coded.put_link(chunk, link) {
            self.put_base(unused, None, effects);
        }
    }

    fn put_base(&mut self, base: ChunkId, record: Option<BaseRecord>, effects: &mut Vec<Effect>) {
        // During a recovery, the header of a chunk that is not confirmed yet may name the base too.
        let is_kept = record.is_none() && self.is_kept(base);
        for (cs, fragment) in self.data.coded.put_base(base, record).into_iter().filter(|_| !is_kept) {
            self.must_delete(cs, vec![fragment], effects);
        }
        effects.push(Effect::BaseChanged { base });
    }

    fn fragment_step(&mut self, id: ChunkId, step: FragmentStep, effects: &mut Vec<Effect>) {
        let Some((base, record, nth)) = self.base_with(id).filter(|(_, record, _)| record.sealed.is_some())
        else {
            return;
        };
        let may_take = |cs| self.is_member(cs) && !self.has_fragment(cs, id) && !self.is_to_delete(cs, id);
        let (mut record, old) = (record.clone(), record.fragments[nth]);
        record.fragments[nth] = match step {
            FragmentStep::Move { to } if to.is_none_or(may_take) => Fragment { next: to, ..old },
            FragmentStep::Rebuilt { on, is_damaged } if on == old.cs => Fragment { is_damaged, ..old },
            // The old copy may have blocks that the new one lacks.
            FragmentStep::Rebuilt { on, is_damaged }
                if Some(on) == old.next && (!is_damaged || old.cs == NO_SERVER) =>
            {
                Fragment { cs: on, next: None, is_damaged }
            }
            FragmentStep::Found { on } if old.cs == NO_SERVER && may_take(on) => Fragment { cs: on, ..old },
            _ => return,
        };
        self.put_base(base, Some(record), effects);
    }

    /// A fork has the header of its original.
    pub(super) fn inherit_base(&mut self, from: ChunkId, fork: ChunkId) {
        self.data.coded.put_link(fork, self.base_link(from).filter(|link| link.stage != Stage::Sealing));
        if let Some(outgrown) = self.data.coded.outgrown.get(&from).copied() {
            self.data.coded.outgrown.insert(fork, outgrown);
        }
    }

    /// The chunk is deleted.
    pub(super) fn release_base(&mut self, chunk: ChunkId, effects: &mut Vec<Effect>) {
        self.data.coded.outgrown.remove(&chunk);
        if self.has_links() {
            self.put_link(chunk, None, effects);
        }
    }

    /// Whether a complete base could not be decoded from the fragments that count, without this one on this server.
    pub fn is_needed(&self, cs: CsId, fragment: ChunkId, counts: &dyn Fn(&Fragment) -> bool) -> bool {
        self.base_with(fragment).is_some_and(|(_, record, nth)| {
            let is_other = |fragment: &Fragment| ![cs, NO_SERVER].contains(&fragment.cs) && counts(fragment);
            record.sealed.is_some() && record.fragments[nth].cs == cs && record.spare(is_other) < 0
        })
    }

    /// The server has left the cluster.
    pub(super) fn lose_fragments(&mut self, cs: CsId, effects: &mut Vec<Effect>) {
        for id in self.fragments_on(cs).collect::<Vec<ChunkId>>() {
            self.lose_fragment(cs, id, effects);
        }
    }

    fn lose_fragment(&mut self, cs: CsId, id: ChunkId, effects: &mut Vec<Effect>) {
        let (base, record, nth) = self.base_with(id).expect("a copy belongs to a base");
        let (mut record, old) = (record.clone(), record.fragments[nth]);
        record.fragments[nth] = match old.cs == cs {
            true => Fragment { cs: NO_SERVER, is_damaged: false, ..old },
            false => Fragment { next: None, ..old },
        };
        self.put_base(base, Some(record), effects);
    }

    /// A copy of the metadata knows nothing of the bases that chunks have by now. No fragment is deleted for that.
    pub(super) fn forget_bases(&mut self) {
        let is_replica = |(_, id): &(CsId, ChunkId)| self.base_with(*id).is_none();
        self.data.pending_deletes = self.data.pending_deletes.iter().copied().filter(is_replica).collect();
        self.data.coded = Coded::default();
    }

    /// A recovery has found a chunk that may have a base.
    pub(super) fn doubt_base(&mut self, chunk: ChunkId) {
        self.data.coded.put_link(chunk, Some(new_link(ChunkId(0), Stage::Unconfirmed)));
    }

    /// The chunks of a recovered cluster whose base is unknown, or has too few known fragments.
    pub fn chunks_without_base(&self) -> impl Iterator<Item = ChunkId> {
        let lacks_fragments = |(_, record): &(ChunkId, &BaseRecord)| record.spare(|f| f.cs != NO_SERVER) < 0;
        let lacking = self.bases(ChunkId(0)).filter(lacks_fragments).map(|(base, _)| base);
        [ChunkId(0)].into_iter().chain(lacking).flat_map(|base| self.users_of(base))
    }
}

fn new_link(base: ChunkId, stage: Stage) -> Link {
    Link { base, stage, usage: Usage::default() }
}
