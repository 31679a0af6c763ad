//! Erasure coding in the state (docs/internals/erasure-coding.md): which chunks have a base, and where its fragments are.
//! The chunk's own header decides what it reads as. The state only has to keep every base that a header may name.
//!
//! Invariants:
//! - a link exists before any job may write the header, and goes only after a thaw has removed that;
//! - a chunk keeps both bases of a rebase until a job of its present epoch has told which one the header names;
//! - each change of stage raises the chunk's epoch, which ends the jobs of the stage before, and cancels its forks, which
//!   may have copied the header of that stage;
//! - a fragment leaves a server only when it is complete on another one, or with its base.

use super::Tables;
use super::chunks::must_delete;
use super::forks::cancel_forks_of;
use crate::state::answer::Effect;
use crate::state::chunks::{BaseRecord, Chunks, Fragment, Link, NO_SERVER, Rebase, Sealed, Stage, Usage};
use crate::state::cluster::Cluster;
use crate::state::queries::{chunk_view, line_of};
use rkyv::{Archive, Deserialize, Serialize};
use shards::mutant::{Mutant, on};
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
    /// The fragments of the chunk's new base are complete, or with `None` are given up. In a rebase, the chunk's
    /// [line](line_of) then follows it to that base.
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
    /// All chunks and bases so far were born by the time of this entry. Level 9.
    Birth,
}

#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub enum ChunkStep {
    /// Begins a base with a fragment on each of these servers.
    Seal {
        parity: u8,
        servers: Vec<CsId>,
    },
    /// Attaches to the base of a related clone.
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

    // Level 9.
    /// As `Measured`, with the extents in which the chunk reads data.
    Counted {
        usage: Usage,
        data_extents: u32,
    },
    /// As `Seal`, for a coded chunk. It begins a rebase.
    Reseal {
        parity: u8,
        servers: Vec<CsId>,
    },
    GiveUpRebase,
    /// Ends a rebase with the base that the header names.
    Rebased {
        base: ChunkId,
        usage: Usage,
        data_extents: u32,
    },

    // Level 10.
    /// Begins a rebase of the chunk's [line](line_of) to a complete base that was sealed from another chunk of its base.
    Follow {
        base: ChunkId,
    },
    /// As `Thaw` of an outgrown chunk, for its whole line.
    ThawLine,
    /// The chunk stays coded. A job of this epoch has found that its header still names the base.
    GiveUpThaw {
        usage: Usage,
        data_extents: u32,
    },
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

pub(in crate::state) fn coding_op(tables: &mut Tables, now_ms: u64, op: &CodingOp) {
    match *op {
        CodingOp::Birth => {
            let newest = tables.chunks.newest();
            tables.chunks.coded_mut().note_birth(newest, now_ms);
        }
        CodingOp::Chunk { chunk, epoch, ref step } => {
            if tables
                .chunks
                .get(chunk)
                .is_some_and(|record| record.epoch == epoch && !record.replicas.is_waiting())
            {
                match tables.chunks.coded().rebase_of(chunk) {
                    Some(rebase) => rebase_step(tables, chunk, rebase, step),
                    None => chunk_step(tables, chunk, step, now_ms),
                }
            }
        }
        CodingOp::Sealed { chunk, base, ref sealed } => end_seal(tables, chunk, base, sealed),
        CodingOp::Fragment { fragment, step } => {
            fragment_step(tables.chunks, tables.cluster, fragment, step, tables.effects)
        }
        CodingOp::Lose { cs, ref fragments } => {
            for &fragment in fragments {
                if tables.chunks.coded().has_fragment(cs, fragment)
                    && !tables.chunks.coded().is_needed(cs, fragment, &|_| true)
                {
                    lose_fragment(tables.chunks, tables.cluster, cs, fragment, tables.effects);
                }
            }
        }
    }
}

/// `None` if a server has left the cluster.
fn begin_base(tables: &mut Tables, source: ChunkId, parity: u8, servers: &[CsId]) -> Option<ChunkId> {
    if !servers.iter().all(|cs| tables.cluster.is_member(*cs)) {
        return None;
    }
    let base = tables.chunks.take_ids(servers.len() as u64);
    put_base(
        tables.chunks,
        tables.cluster,
        base,
        Some(BaseRecord::new(parity, servers, None)),
        tables.effects,
    );
    if tables.cluster.rules().prepares_rebases() {
        tables.chunks.coded_mut().note_source(base, source);
    }
    Some(base)
}

fn end_seal(tables: &mut Tables, chunk: ChunkId, base: ChunkId, sealed: &Option<Sealed>) {
    let coded = tables.chunks.coded();
    let (Some(link), Some(record)) = (coded.base_link(chunk), coded.base(base)) else { return };
    let rebase = coded.rebase_of(chunk).filter(|rebase| rebase.to == base);
    if record.sealed.is_some() || link.base != base && rebase.is_none() {
        return;
    }
    let record = BaseRecord { sealed: sealed.clone(), ..record.clone() };
    put_base(tables.chunks, tables.cluster, base, Some(record), tables.effects);
    if tables.cluster.rules().records_disks_of_bases() {
        let file = tables.chunks.get(chunk).expect("a link keeps its chunk").file;
        tables.chunks.coded_mut().note_disk(base, tables.snapshots.origin_of(file).unwrap_or(file));
    }
    match (rebase, sealed) {
        (None, _) => {
            enter_stage(tables, chunk, sealed.as_ref().map(|_| new_link(base, Stage::Attaching)), None)
        }
        (Some(_), None) => enter_stage(tables, chunk, Some(link), None),
        (Some(rebase), Some(_)) => rebase_line(tables, chunk, rebase),
    }
}

fn rebase_line(tables: &mut Tables, head: ChunkId, rebase: Rebase) {
    for member in line_of(tables.namespace, tables.chunks, head).members {
        let link = tables.chunks.coded().base_link(member);
        enter_stage(tables, member, link, Some(rebase));
    }
}

/// If a rebase changes the encoding, the other chunks of the old base can follow to the new one.
fn note_successor(tables: &mut Tables, chunk: ChunkId, link: Link, to: ChunkId) {
    let coded = tables.chunks.coded();
    let [old, new] = [link.base, to].map(|base| coded.base(base).expect("a rebase has two bases"));
    if old.encoding() != new.encoding() && tables.cluster.rules().records_successors() {
        let data = old.sealed.as_ref().map_or(0, |sealed| sealed.data_extents);
        let discarded = coded.data_extents_of(chunk).map_or(0, |left| data.saturating_sub(left));
        tables.chunks.coded_mut().note_successor(link.base, to, data.min(link.usage.extents + discarded));
    }
}

fn rebase_step(tables: &mut Tables, chunk: ChunkId, rebase: Rebase, step: &ChunkStep) {
    let coded = tables.chunks.coded();
    let Some(link) = coded.base_link(chunk).filter(|_| coded.next_base(chunk).is_some()) else { return };
    match *step {
        ChunkStep::GiveUpRebase => {
            enter_stage(tables, chunk, Some(link), Some(Rebase { is_given_up: true, ..rebase }))
        }
        ChunkStep::Rebased { base, usage, data_extents }
            if base == rebase.to || base == link.base && rebase.is_given_up =>
        {
            let mut ended = vec![chunk];
            if on(Mutant::FreeOldBaseEarly) {
                ended = coded.users_of(rebase.to).collect();
            }
            for chunk in ended {
                tables.chunks.coded_mut().set_data_extents(chunk, Some(data_extents));
                enter_stage(tables, chunk, Some(Link { base, usage, ..link }), None);
            }
        }
        _ => {}
    }
}

/// A measurement, which also ends an attach.
fn measured(tables: &mut Tables, chunk: ChunkId, link: Link, usage: Usage, data_extents: Option<u32>) {
    let coded = Link { stage: Stage::Coded, usage, ..link };
    tables.chunks.coded_mut().set_data_extents(chunk, data_extents);
    if link.stage == Stage::Attaching {
        return enter_stage(tables, chunk, Some(coded), None);
    }
    tables.chunks.coded_mut().put_link(chunk, Some(coded));
    tables.chunks.note_changed(chunk);
    tables.effects.push(Effect::BaseChanged { base: link.base });
}

fn chunk_step(tables: &mut Tables, chunk: ChunkId, step: &ChunkStep, now_ms: u64) {
    let next = match (step, tables.chunks.coded().base_link(chunk)) {
        (ChunkStep::Seal { parity, servers }, None) => {
            let Some(base) = begin_base(tables, chunk, *parity, servers) else { return };
            Some(new_link(base, Stage::Sealing))
        }
        (ChunkStep::Reseal { parity, servers }, Some(link @ Link { stage: Stage::Coded, .. })) => {
            let Some(to) = begin_base(tables, chunk, *parity, servers) else { return };
            note_successor(tables, chunk, link, to);
            return enter_stage(tables, chunk, Some(link), Some(Rebase { to, is_given_up: false }));
        }
        (&ChunkStep::Follow { base }, Some(link @ Link { stage: Stage::Coded, .. }))
            if base != link.base
                && tables.chunks.coded().base(base).is_some_and(|to| to.sealed.is_some()) =>
        {
            return rebase_line(tables, chunk, Rebase { to: base, is_given_up: false });
        }
        (ChunkStep::ThawLine, Some(Link { stage: Stage::Coded, .. })) => {
            let members = line_of(tables.namespace, tables.chunks, chunk).members;
            let thaw = ChunkStep::Thaw { is_outgrown: true };
            return members.into_iter().for_each(|member| chunk_step(tables, member, &thaw, now_ms));
        }
        (&ChunkStep::GiveUpThaw { usage, data_extents }, Some(link @ Link { stage: Stage::Thawing, .. })) => {
            tables.chunks.coded_mut().set_data_extents(chunk, Some(data_extents));
            Some(Link { stage: Stage::Coded, usage, ..link })
        }
        (&ChunkStep::Share { base }, None)
            if tables.chunks.coded().base(base).is_some_and(|record| record.sealed.is_some()) =>
        {
            Some(new_link(base, Stage::Attaching))
        }
        (&ChunkStep::Measured(usage), Some(link @ Link { stage: Stage::Attaching | Stage::Coded, .. })) => {
            return measured(tables, chunk, link, usage, None);
        }
        (
            &ChunkStep::Counted { usage, data_extents },
            Some(link @ Link { stage: Stage::Attaching | Stage::Coded, .. }),
        ) => return measured(tables, chunk, link, usage, Some(data_extents)),
        (
            &ChunkStep::Thaw { is_outgrown },
            Some(link @ Link { stage: Stage::Attaching | Stage::Coded, .. }),
        ) => {
            if is_outgrown {
                tables.chunks.coded_mut().note_outgrown(chunk, link.base);
            }
            if is_outgrown && tables.cluster.rules().prepares_rebases() {
                tables.chunks.coded_mut().note_thaw(chunk, now_ms);
            }
            Some(Link { stage: Stage::Thawing, ..link })
        }
        (ChunkStep::Thawed, Some(Link { stage: Stage::Thawing, .. }))
        | (ChunkStep::Confirm(None), Some(Link { stage: Stage::Unconfirmed, .. })) => None,
        (ChunkStep::Confirm(Some((base, record, usage))), Some(Link { stage: Stage::Unconfirmed, .. })) => {
            if tables.chunks.coded().base(*base).is_none() {
                let mut record = record.clone();
                let left =
                    record.fragments.iter_mut().filter(|fragment| !tables.cluster.is_member(fragment.cs));
                left.for_each(|fragment| fragment.cs = NO_SERVER);
                put_base(tables.chunks, tables.cluster, *base, Some(record), tables.effects);
            }
            Some(Link { base: *base, stage: Stage::Coded, usage: *usage })
        }
        _ => return,
    };
    enter_stage(tables, chunk, next, None);
}

fn enter_stage(tables: &mut Tables, chunk: ChunkId, link: Option<Link>, rebase: Option<Rebase>) {
    let Tables { namespace, chunks, snapshots, cluster, effects, .. } = tables;
    let coded = chunks.coded_mut();
    // At the end of a rebase, the link takes over the base that the first call releases.
    let released = [coded.put_rebase(chunk, rebase), coded.put_link(chunk, link)];
    for base in released.into_iter().flatten() {
        if chunks.coded().is_unused(base) {
            put_base(chunks, cluster, base, None, effects);
        }
    }
    chunks.note_changed(chunk);
    cancel_forks_of(chunks, cluster, chunk, effects);
    chunks.raise_epoch(chunk, Epoch::FIRST_OF_OVERLAYS);
    effects.extend(chunk_view(namespace, chunks, snapshots, chunk).map(|view| Effect::SetChanged { view }));
}

pub(super) fn put_base(
    chunks: &mut Chunks,
    cluster: &Cluster,
    base: ChunkId,
    record: Option<BaseRecord>,
    effects: &mut Vec<Effect>,
) {
    // During a recovery, the header of a chunk that is not confirmed yet may name the base too.
    let is_kept = record.is_none() && chunks.is_kept(base);
    for (cs, fragment) in chunks.coded_mut().put_base(base, record).into_iter().filter(|_| !is_kept) {
        must_delete(chunks, cluster, cs, vec![fragment], effects);
    }
    effects.push(Effect::BaseChanged { base });
}

fn fragment_step(
    chunks: &mut Chunks,
    cluster: &Cluster,
    id: ChunkId,
    step: FragmentStep,
    effects: &mut Vec<Effect>,
) {
    let Some((base, record, nth)) =
        chunks.coded().base_with(id).filter(|(_, record, _)| record.sealed.is_some())
    else {
        return;
    };
    let may_take = |cs| {
        cluster.is_member(cs) && !chunks.coded().has_fragment(cs, id) && !chunks.deletions().contains(cs, id)
    };
    let old = record.fragments[nth];
    let mut record = record.clone();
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
    put_base(chunks, cluster, base, Some(record), effects);
}

/// The server has left the cluster.
pub(super) fn lose_fragments(chunks: &mut Chunks, cluster: &Cluster, cs: CsId, effects: &mut Vec<Effect>) {
    for id in chunks.coded().fragments_on(cs).collect::<Vec<ChunkId>>() {
        lose_fragment(chunks, cluster, cs, id, effects);
    }
}

fn lose_fragment(chunks: &mut Chunks, cluster: &Cluster, cs: CsId, id: ChunkId, effects: &mut Vec<Effect>) {
    let (base, record, nth) = chunks.coded().base_with(id).expect("a copy belongs to a base");
    let old = record.fragments[nth];
    let mut record = record.clone();
    record.fragments[nth] = match old.cs == cs {
        true => Fragment { cs: NO_SERVER, is_damaged: false, ..old },
        false => Fragment { next: None, ..old },
    };
    put_base(chunks, cluster, base, Some(record), effects);
}

/// A recovery has found a chunk that may have a base.
pub(super) fn unconfirm_base(chunks: &mut Chunks, chunk: ChunkId) {
    chunks.coded_mut().put_link(chunk, Some(new_link(ChunkId(0), Stage::Unconfirmed)));
}

fn new_link(base: ChunkId, stage: Stage) -> Link {
    Link { base, stage, usage: Usage::default() }
}
