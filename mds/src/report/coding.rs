//! The coded chunks in figures: their stages, their fragments, and the space that they save.

use super::Report;
use crate::state::{
    BaseRecord, ChunkView, Fragment, Link, Liveness, NO_SERVER, Refusal, Sealed, Stage, State, queries,
};
use std::collections::BTreeSet;
use wire::coding::{CodedChunk, CodingReply, CodingStage, CodingStat, FragmentInfo, FragmentState};
use wire::extents::EXTENT_BYTES;
use wire::{ChunkId, FileId};

fn bytes(extents: u32) -> u64 {
    u64::from(extents) * EXTENT_BYTES
}

/// The bytes of a base that its only chunk no longer reads. In doubt, the overlay has replaced data and added none.
fn replaced_in(sealed: &Sealed, link: Link, state: &State) -> u64 {
    if state.chunks().coded().users_of(link.base).nth(1).is_some() {
        return 0;
    }
    let data_bytes = bytes(sealed.data_extents);
    let visible_bytes = data_bytes * u64::from(link.usage.base_blocks) / u64::from(sealed.data_blocks.max(1));
    data_bytes.saturating_sub(visible_bytes).max(bytes(link.usage.extents))
}

/// The same for any chunk.
pub(super) fn replaced_bytes(chunk: ChunkId, state: &State) -> u64 {
    let coded = state.chunks().coded();
    let link = coded.base_link(chunk).filter(|link| link.stage == Stage::Coded);
    link.and_then(|link| Some(replaced_in(coded.base(link.base)?.sealed.as_ref()?, link, state))).unwrap_or(0)
}

/// What one chunk adds to the figures. `counts_base` is asked whether its base has yet to be counted.
fn stat_of(view: &ChunkView, state: &State, counts_base: &mut dyn FnMut(ChunkId) -> bool) -> CodingStat {
    let none = CodingStat::default();
    let Some(link) = state.chunks().coded().base_link(view.chunk) else { return none };
    let sealed = match (
        link.stage,
        state.chunks().coded().base(link.base).and_then(|record| record.sealed.as_ref()),
    ) {
        (Stage::Sealing | Stage::Attaching, _) => return CodingStat { sealing: 1, ..none },
        (Stage::Thawing, _) => return CodingStat { thawing: 1, ..none },
        (Stage::Coded, Some(sealed)) => sealed,
        _ => return none,
    };
    let (data_bytes, stored_bytes) = if counts_base(link.base) {
        (bytes(sealed.data_extents), bytes(sealed.stored_extents))
    } else {
        (0, 0)
    };
    let overlay_bytes = bytes(link.usage.extents);
    // What one replica would hold without the base.
    let plain_bytes = data_bytes + overlay_bytes - replaced_in(sealed, link, state);
    let replicas = state.namespace().policy(view.file).map_or(view.policy.normal, |policy| policy.normal);
    let header_bytes = bytes(state.chunks().coded().has_own_header(view.chunk, link.base).into());
    let taken_bytes = stored_bytes + (overlay_bytes + header_bytes) * u64::from(view.policy.normal);
    let saved_bytes = (plain_bytes * u64::from(replicas)) as i64 - taken_bytes as i64;
    CodingStat { coded: 1, data_bytes, stored_bytes, overlay_bytes, saved_bytes, ..none }
}

/// What one chunk adds to the figures of the cluster, where a base counts with its first coded chunk.
pub(super) fn share_of_cluster(view: &ChunkView, state: &State) -> CodingStat {
    let coded = state.chunks().coded();
    stat_of(view, state, &mut |base| {
        let is_coded = |chunk: &ChunkId| {
            coded.base_link(*chunk).is_some_and(|link| (link.base, link.stage) == (base, Stage::Coded))
        };
        coded.users_of(base).find(is_coded) == Some(view.chunk)
    })
}

pub(super) fn fragment_state(
    record: &BaseRecord,
    fragment: &Fragment,
    live: &dyn Fn(wire::CsId) -> Liveness,
) -> FragmentState {
    match () {
        () if fragment.cs == NO_SERVER => FragmentState::Lost,
        () if live(fragment.cs) != Liveness::Active => FragmentState::Down,
        () if fragment.is_damaged => FragmentState::Damaged,
        () if record.sealed.is_none() => FragmentState::Writing,
        () => FragmentState::Ok,
    }
}

impl Report<'_, '_> {
    pub fn coding_stat(&self) -> CodingStat {
        if self.cx.state.chunks().coded().has_links() {
            self.newest_counts().coding
        } else {
            CodingStat::default()
        }
    }

    /// A base that the file shares with others counts in full.
    pub fn coding_stat_of(&self, file: FileId) -> CodingStat {
        let (state, mut counted, mut sum) = (self.cx.state, BTreeSet::new(), CodingStat::default());
        for view in state.chunks_of(file, 0).take_while(|_| state.chunks().coded().has_links()) {
            sum.add(stat_of(&view, state, &mut |base| counted.insert(base)));
        }
        sum
    }

    /// `None` if the chunk is only replicated.
    pub fn coded_chunk(&self, chunk: ChunkId) -> Option<CodedChunk> {
        let state = self.cx.state;
        let link = state.chunks().coded().base_link(chunk)?;
        let record = state.chunks().coded().base(link.base);
        let base = record.and_then(|record| record.base(link.base));
        let describe = |record: &BaseRecord, nth: usize| {
            let (id, fragment) = (ChunkId(link.base.0 + nth as u64), &record.fragments[nth]);
            FragmentInfo {
                fragment: id,
                is_parity: nth >= record.encoding().data.into(),
                state: fragment_state(record, fragment, &|cs| self.servers.fitness(cs).of_data()),
                cs: Some(fragment.cs).filter(|cs| *cs != NO_SERVER),
                host: state.cluster().cs(fragment.cs).map_or_else(String::new, |server| server.host.clone()),
                addr: self.servers.registry.addr_of(fragment.cs, id),
                moving_to: fragment.next,
            }
        };
        Some(CodedChunk {
            chunk,
            stage: match link.stage {
                Stage::Sealing => CodingStage::Sealing,
                Stage::Attaching => CodingStage::Attaching,
                Stage::Coded if state.chunks().coded().rebase_of(chunk).is_some() => CodingStage::Rebasing,
                Stage::Coded => CodingStage::Coded,
                Stage::Thawing => CodingStage::Thawing,
                Stage::Unconfirmed => CodingStage::Unconfirmed,
            },
            encoding: record.map(BaseRecord::encoding),
            fragments: record.map_or_else(Vec::new, |record| {
                (0..record.fragments.len()).map(|nth| describe(record, nth)).collect()
            }),
            users: record.map_or(1, |_| state.chunks().coded().users_of(link.base).count() as u64),
            data_bytes: base.as_ref().map_or(0, |base| bytes(base.data_extents)),
            stored_bytes: base.as_ref().map_or(0, |base| bytes(base.stored_extents)),
            overlay_bytes: bytes(link.usage.extents),
            base,
        })
    }

    /// The data in the bases that would be deleted with a snapshot, for a page of its chunks.
    pub fn unshared_bases(&self, root: FileId, from: (FileId, u32)) -> Result<CodingReply, Refusal> {
        let state = self.cx.state;
        let (views, next) = queries::unshared_chunks(state, root, from)?;
        let is_inside = |chunk| {
            let mut files = state.chunks().each_file_of(chunk);
            files.all(|file| state.snapshots().root_of(state.namespace(), file) == Some(root))
        };
        let data_of = |view: &ChunkView| {
            let (base, record) = state.chunks().coded().base_of(view.chunk)?;
            let is_own = state.chunks().coded().users_of(base).next() == Some(view.chunk)
                && state.chunks().coded().users_of(base).all(is_inside);
            record.sealed.as_ref().filter(|_| is_own).map(|sealed| bytes(sealed.data_extents))
        };
        Ok(CodingReply::Unshared { bytes: views.iter().filter_map(data_of).sum(), next })
    }
}
