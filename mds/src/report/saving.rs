//! `what-if --encoding`: what replicated chunks would take once they are coded, by the counts of their extents
//! (docs/internals/space.md). One request sums a page of chunks.
//!
//! The oldest chunk of a family gets a base. A fork keeps what it has written in an overlay over that base, unless a base
//! of its own is smaller.

use super::what_if::PAGE_WORK;
use crate::state::queries::space::disk_of;
use crate::state::{ChunkView, Refusal, State, config, queries};
use wire::coding::{Encoding, MAX_CODED_CHUNK_BYTES};
use wire::extents::EXTENT_BYTES;
use wire::mds_api::{SavingPage, SavingPlan, even_sample};
use wire::{FileId, ROOT, Status};

const SAMPLES_PER_PAGE: usize = 64;
/// Between two rebases, the overlay of a chunk in use has about a sixteenth of its data.
const DATA_PER_OVERLAY: u64 = 16;

/// In bytes of one replica.
#[derive(Clone, Copy)]
struct Contents {
    held: u64,
    /// What it has of its own, if it is a fork.
    written: Option<u64>,
    is_in_use: bool,
}

/// What a chunk would be made of.
#[derive(PartialEq, Debug)]
struct Outcome {
    base_bytes: u64,
    replica_bytes: u64,
}

impl Contents {
    fn own(self) -> u64 {
        self.written.unwrap_or(self.held)
    }

    fn coded(self, encoding: Encoding, replicas: u64) -> Outcome {
        let overlay_replicas = replicas.max(u64::from(encoding.parity) + 1);
        let hot_bytes = if self.is_in_use { self.held / DATA_PER_OVERLAY } else { 0 };
        let alone = Outcome { base_bytes: self.held, replica_bytes: hot_bytes * overlay_replicas };
        let alone_bytes =
            self.held * encoding.fragments() as u64 / u64::from(encoding.data) + alone.replica_bytes;
        match self.written.map(|written| written * overlay_replicas) {
            Some(replica_bytes) if replica_bytes <= alone_bytes => Outcome { base_bytes: 0, replica_bytes },
            _ => alone,
        }
    }
}

fn contents_of(view: &ChunkView, state: &State) -> Option<Contents> {
    let count = state.chunks().count_of(view.chunk)?.count();
    let bytes = |extents: u16| u64::from(extents) * EXTENT_BYTES;
    Some(Contents {
        held: bytes(count.held),
        written: state.chunks().ancestry().original_of(view.chunk).map(|_| bytes(count.written)),
        is_in_use: !view.is_shared && queries::is_written(state.namespace(), view.file),
    })
}

fn is_below(file: FileId, top: FileId, state: &State) -> bool {
    let is_within = |live| queries::is_live_within(state.namespace(), state.snapshots(), live, top);
    top == ROOT || disk_of(state, file).is_some_and(is_within)
}

pub(super) fn page(plan: &SavingPlan, state: &State) -> Result<SavingPage, Refusal> {
    if !Encoding::ALL.contains(&plan.encoding) {
        let detail = format!("there is no encoding {}", plan.encoding);
        return Err(Refusal { status: Status::InvalidArgument, detail });
    }
    state.attr(plan.top)?;
    let min_bytes = (state.cluster().config_number(config::ENCODE_MIN_SIZE_MB) << 20).max(1);
    let mut page = SavingPage::default();
    let mut bases = Vec::new();
    let chunks = state.chunks().within_budget(state.chunks().ids_after(plan.after), PAGE_WORK as usize);
    let views = chunks.iter().filter_map(|chunk| state.chunk(*chunk));
    for view in views.filter(|view| is_below(view.file, plan.top, state)) {
        if state.chunks().coded().base_of(view.chunk).is_some() {
            page.coded_chunks += 1;
            continue;
        }
        let Some(contents) = contents_of(&view, state) else {
            page.uncounted_chunks += 1;
            continue;
        };
        let replicas = u64::from(view.policy.normal);
        let present_bytes = contents.own() * replicas;
        let fits = state.attr(view.file).is_ok_and(|attr| attr.chunk_bytes <= MAX_CODED_CHUNK_BYTES);
        let outcome = match fits && contents.held >= min_bytes {
            true => contents.coded(plan.encoding, replicas),
            false => Outcome { base_bytes: 0, replica_bytes: present_bytes },
        };
        page.chunks += 1;
        page.data_bytes += contents.own();
        page.present_bytes += present_bytes;
        page.base_bytes += outcome.base_bytes;
        page.replica_bytes += outcome.replica_bytes;
        bases.extend((outcome.base_bytes > 0).then_some((view.chunk, outcome.base_bytes)));
    }
    page.next = chunks.last().copied().filter(|last| state.chunks().ids_after(*last).next().is_some());
    page.bases = bases.len() as u64;
    page.sample = even_sample(&bases, SAMPLES_PER_PAGE);
    Ok(page)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_fork_stays_an_overlay_while_that_is_smaller_than_a_base() {
        for (written, is_in_use, parity, base_bytes, replica_bytes) in [
            (None, false, 2, 1600, 0),
            (None, true, 2, 1600, 300),
            (None, true, 3, 1600, 400),
            (Some(0), false, 2, 0, 0),
            (Some(800), false, 2, 0, 2400),
            (Some(801), false, 2, 1600, 0),
        ] {
            let outcome = Contents { held: 1600, written, is_in_use }.coded(Encoding { data: 4, parity }, 3);
            assert_eq!(outcome, Outcome { base_bytes, replica_bytes }, "{written:?}");
        }
    }
}
