//! Decides by cost whether a coded chunk keeps its base, gets a new one, or is thawed (docs/internals/erasure-coding.md,
//! "When"). Nothing here changes anything.

use crate::state::{ChunkView, Link, Sealed, Stage, State, Usage, Wish, config, queries};
use shards::BLOCK_BYTES;
use shards::mutant::{Mutant, on};
use wire::coding::{EXTENT_BLOCKS, Encoding};
use wire::{ChunkId, Feature};

/// A rebase must free at least one extent for so many that it writes. With 4+2 that is a twelfth of the chunk in its overlay.
const WRITTEN_PER_FREED: u64 = 6;
/// No line has more members.
const MAX_HEADERS: usize = 257;
/// The originals among which a chunk looks for the oldest that has most of its data.
const MAX_ORIGINALS: usize = 16;

/// What decides the cost of a [line](queries::Line), in extents.
#[derive(Clone, Copy, Debug)]
struct Sizes {
    encoding: Encoding,
    /// Of an overlay.
    replicas: u64,
    /// Of the chunk without a base, which are fewer if the base has three fragments of parity.
    plain_replicas: u64,
    /// As [`replicas_to_beat`].
    must_beat_replicas: bool,
    members: u64,
    /// The members that share their header with no older one.
    headers: u64,
    /// The data of the present base, and all its fragments.
    base_data: u64,
    base_stored: u64,
    /// No chunk outside the line uses that base.
    owns_base: bool,
    /// What the head reads as.
    data: u64,
    /// The part of the head's overlay that all members have, and no other chunk.
    overlay: u64,
}

/// The extents of a line on all disks. What its later members have written is left out, as it costs the same in each case.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Costs {
    now: u64,
    rebased: u64,
    replicated: u64,
}

impl Sizes {
    /// Compression, holes and tables are expected to weigh as in the present base. Further data counts as incompressible.
    fn new_base(&self) -> u64 {
        let added = self.data.saturating_sub(self.base_data);
        let of_added = added * self.encoding.fragments() as u64 / u64::from(self.encoding.data);
        (self.base_stored * (self.data - added)).div_ceil(self.base_data.max(1)) + of_added
    }

    fn costs(&self) -> Costs {
        let overlay = self.replicas * self.overlay;
        // Each member writes a header, whose extent it then no longer shares.
        let rebased = self.new_base() + self.replicas * (self.members - 1);
        match self.owns_base {
            true => Costs {
                now: self.base_stored + overlay,
                rebased,
                replicated: self.plain_replicas * self.data,
            },
            // Replicas would share what the others keep, too.
            false => Costs { now: overlay, rebased, replicated: overlay },
        }
    }

    /// The extents that a rebase frees for each hundred that it writes. `None` if that is not worth it.
    fn gain_percent(&self) -> Option<u64> {
        let Costs { now, rebased, .. } = self.costs();
        let (freed, written) = (now.saturating_sub(rebased), self.new_base().max(1));
        // Chunks on different bases can't be compared, so leaving others behind must at most double an incremental backup.
        let may_leave = self.owns_base || 2 * self.overlay >= self.data;
        (may_leave && WRITTEN_PER_FREED * freed >= written).then(|| 100 * freed / written)
    }

    /// Whether the line costs more than replicas, and no rebase changes that. Thin data does: it gets as much parity as full
    /// rows, and each fragment has a table. So does a small chunk with many forks, for their headers.
    fn is_dear(&self) -> bool {
        let Costs { now, rebased, replicated } = self.costs();
        let least = match self.gain_percent() {
            Some(_) => rebased + self.replicas,
            None => now + self.replicas * self.headers,
        };
        self.must_beat_replicas && self.owns_base && least > replicated
    }

    /// `is_young`: the base is not as old as `mds.encode.after`.
    fn verdict(&self, is_young: bool, min_extents: u64) -> Verdict {
        if self.is_dear() {
            return Verdict::Thaw { is_outgrown: true };
        }
        let Some(gain_percent) = self.gain_percent() else { return Verdict::Keep };
        let Costs { now, replicated, .. } = self.costs();
        match (is_young, now > replicated) {
            _ if self.data < min_extents.max(1) => Verdict::Thaw { is_outgrown: true },
            (true, false) => Verdict::Keep,
            // The snapshots of a longer line keep their data, so a new base lasts.
            (true, true) if self.members == 1 => Verdict::Thaw { is_outgrown: true },
            _ => Verdict::Rebase { gain_percent },
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Verdict {
    Keep,
    Rebase {
        gain_percent: u64,
    },
    /// A rebase to this encoding, whatever it gains.
    Recode(Encoding),
    /// `is_outgrown`: because of writes or discards, and not of the attributes.
    Thaw {
        is_outgrown: bool,
    },
}

pub(super) fn min_blocks(state: &State) -> u32 {
    (state.cluster().config_number(config::ENCODE_MIN_SIZE_MB) << 20).div_ceil(BLOCK_BYTES as u64) as u32
}

/// The blocks of a chunk that lie within its file.
pub(super) fn blocks_in_file(view: &ChunkView, state: &State) -> u32 {
    state.attr(view.file).map_or(0, |attr| {
        let chunk_bytes = u64::from(attr.chunk_bytes);
        let bytes = attr.size_bytes.saturating_sub(u64::from(view.index) * chunk_bytes).min(chunk_bytes);
        bytes.div_ceil(BLOCK_BYTES as u64) as u32
    })
}

fn plain_replicas(view: &ChunkView, state: &State) -> u8 {
    queries::placement_policy(state.namespace(), state.snapshots(), view.file).normal
}

/// The replicas than which a chunk must take less space to be coded. `None` if its cost does not matter: the encoding survives
/// more failures than they do, or `mds.encode.min_size` is 0.
pub(super) fn replicas_to_beat(view: &ChunkView, encoding: Encoding, state: &State) -> Option<u8> {
    let matters = min_blocks(state) > 0 && state.level().has(Feature::ThriftyCoding);
    Some(plain_replicas(view, state)).filter(|replicas| matters && *replicas > encoding.parity)
}

/// The original of a replicated chunk, if that has no complete base and holds most of the chunk's data. In doubt it does.
pub(super) fn unsealed_original(chunk: ChunkId, state: &State) -> Option<ChunkId> {
    let chunks = state.chunks();
    let count = chunks.count_of(chunk).map(|stored| stored.count());
    chunks.ancestry().original_of(chunk).filter(|original| {
        count.is_none_or(|count| count.written <= count.held / 2)
            && chunks.coded().base_link(*original).is_none_or(|link| link.stage == Stage::Sealing)
    })
}

/// The other chunks that have to get a header before the replicas can give up this chunk's data. `None` if the headers alone
/// would take as much space as that data can.
pub(super) fn followers(view: &ChunkView, state: &State) -> Option<u16> {
    let originals = std::iter::successors(Some(view.chunk), |chunk| unsealed_original(*chunk, state));
    let oldest = originals.take(MAX_ORIGINALS).last()?;
    let most = blocks_in_file(view, state).div_ceil(EXTENT_BLOCKS) as usize;
    let followers = state.chunks().ancestry().descendants_of(oldest).take(most).count();
    u16::try_from(followers).ok().filter(|_| followers < most)
}

/// Whether the files of a chunk ask for something that the base of its rebase does not give.
pub(super) fn is_goal_unwanted(chunk: ChunkId, to: ChunkId, state: &State) -> bool {
    state.chunks().coded().base(to).is_some_and(|record| {
        let wish = queries::BasePolicies::new(state).wish_on(chunk, Some(record.encoding()));
        ![Wish::Unset, Wish::Coded(record.encoding())].contains(&wish)
    })
}

/// Whether the files of a chunk ask for something that its base does not give.
pub(super) fn is_unwanted(link: Link, wish: Wish, state: &State) -> bool {
    let is_complete = matches!(link.stage, Stage::Attaching | Stage::Coded);
    state
        .chunks()
        .coded()
        .base(link.base)
        .filter(|_| is_complete)
        .is_some_and(|record| ![Wish::Unset, Wish::Coded(record.encoding())].contains(&wish))
}

/// For a chunk that is not being rebased.
pub(super) fn verdict(view: &ChunkView, link: Link, wish: Wish, is_young: bool, state: &State) -> Verdict {
    let min_extents = u64::from(min_blocks(state) / EXTENT_BLOCKS);
    if !is_unwanted(link, wish, state) {
        return sizes_of(view, link, state)
            .map_or(Verdict::Keep, |sizes| sizes.verdict(is_young, min_extents));
    }
    let can_recode = state.level().has(Feature::ThriftyCoding) && !on(Mutant::RecodeByThaw);
    let has_data = |(_, sealed)| data_extents(view.chunk, link, sealed, state) >= min_extents.max(1);
    match wish {
        Wish::Coded(encoding) if can_recode && base_at_rest(link, state).is_some_and(has_data) => {
            Verdict::Recode(encoding)
        }
        _ => Verdict::Thaw { is_outgrown: false },
    }
}

/// What a rebase would free for each hundred that it writes, however young the base is. `None` if that is not worth it.
pub(super) fn gain_percent(view: &ChunkView, link: Link, state: &State) -> Option<u64> {
    sizes_of(view, link, state).filter(|sizes| sizes.data > 0)?.gain_percent()
}

fn base_at_rest(link: Link, state: &State) -> Option<(Encoding, &Sealed)> {
    let record = state.chunks().coded().base(link.base).filter(|_| link.stage == Stage::Coded)?;
    Some((record.encoding(), record.sealed.as_ref()?))
}

/// `None` if neither a rebase nor a thaw can pay, or its line can't move now.
fn sizes_of(view: &ChunkView, link: Link, state: &State) -> Option<Sizes> {
    let (encoding, sealed) = base_at_rest(link, state)?;
    let (chunks, head) = (state.chunks(), view.chunk);
    let coded = chunks.coded();
    let overlay_of = |chunk| {
        let usage = coded.base_link(chunk).filter(|other| other.base == link.base)?.usage;
        Some(u64::from(usage.extents))
    };
    let inherited = chunks.ancestry().original_of(head).and_then(overlay_of);
    let data = data_extents(head, link, sealed, state);
    let users = coded.users_of(link.base).take(if inherited.is_none() { MAX_HEADERS } else { 0 });
    let at_best = Sizes {
        encoding,
        replicas: view.policy.normal.into(),
        plain_replicas: plain_replicas(view, state).into(),
        must_beat_replicas: replicas_to_beat(view, encoding, state).is_some(),
        members: 1,
        headers: users.take_while(|user| coded.has_own_header(*user, link.base)).count().max(1) as u64,
        base_data: sealed.data_extents.into(),
        base_stored: sealed.stored_extents.into(),
        owns_base: inherited.is_none(),
        data,
        overlay: u64::from(link.usage.extents).saturating_sub(inherited.unwrap_or(0)),
    };
    // Most chunks end here, without a check of their related clones.
    if at_best.gain_percent().is_none() && !at_best.is_dear() {
        return None;
    }
    let line = queries::line_of(state.namespace(), chunks, head);
    let members = line.members.len();
    let owns_base = coded.users_of(link.base).nth(members).is_none();
    let smallest = line.members.iter().filter_map(|member| overlay_of(*member)).min()?;
    // Such a chunk shares its overlay with forks that don't follow it.
    let is_tied = !owns_base && coded.precedes_base(head, link.base);
    (line.is_complete && !is_tied).then_some(Sizes {
        members: members as u64,
        owns_base,
        overlay: smallest.saturating_sub(inherited.unwrap_or(0)),
        ..at_best
    })
}

/// The extents in which a coded chunk reads data.
pub(super) fn data_extents(chunk: ChunkId, link: Link, sealed: &Sealed, state: &State) -> u64 {
    state
        .chunks()
        .coded()
        .data_extents_of(chunk)
        .map_or_else(|| estimated_data(link.usage, sealed), u64::from)
}

/// For a chunk whose extents of data were never counted. In doubt, the overlay has replaced data and added none.
fn estimated_data(usage: Usage, sealed: &Sealed) -> u64 {
    let (data, overlay) = (u64::from(sealed.data_extents), u64::from(usage.extents));
    let visible = (data * u64::from(usage.base_blocks)).div_ceil(sealed.data_blocks.max(1).into());
    data.min(visible + overlay).max(overlay)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A full chunk that is alone on its base.
    const ALONE: Sizes = Sizes {
        encoding: Encoding { data: 4, parity: 2 },
        replicas: 3,
        plain_replicas: 3,
        must_beat_replicas: true,
        members: 1,
        headers: 1,
        base_data: 1024,
        base_stored: 1536,
        owns_base: true,
        data: 1024,
        overlay: 0,
    };
    const THAW: Verdict = Verdict::Thaw { is_outgrown: true };

    /// The smallest overlay that is not kept, and what happens to it.
    fn limit(sizes: Sizes, is_young: bool) -> Option<(u64, Verdict)> {
        let mut verdicts =
            (0..=sizes.data).map(|overlay| (overlay, Sizes { overlay, ..sizes }.verdict(is_young, 16)));
        verdicts.find(|(_, verdict)| *verdict != Verdict::Keep)
    }

    #[test]
    fn a_chunk_is_rebased_from_a_twelfth_on_and_thawed_only_if_half_is_rewritten_at_once() {
        assert_eq!(limit(ALONE, false), Some((86, Verdict::Rebase { gain_percent: 16 })));
        assert_eq!(limit(ALONE, true), Some((513, THAW)));
        assert_eq!(
            Sizes { overlay: 1024, ..ALONE }.verdict(false, 16),
            Verdict::Rebase { gain_percent: 200 }
        );
    }

    #[test]
    fn a_compressed_base_is_cheaper_to_replace_and_later_to_give_up() {
        let compressed = Sizes { base_stored: 768, ..ALONE };
        assert_eq!(limit(compressed, false).map(|(overlay, _)| overlay), Some(43));
        assert_eq!(limit(compressed, true), Some((769, THAW)));
    }

    #[test]
    fn the_fourth_replica_of_an_overlay_counts_against_three_of_a_plain_chunk() {
        let wide =
            Sizes { encoding: Encoding { data: 3, parity: 3 }, replicas: 4, base_stored: 2048, ..ALONE };
        assert_eq!(limit(wide, true), Some((257, THAW)));
    }

    #[test]
    fn snapshots_are_never_thawed_for_their_writes() {
        assert_eq!(
            limit(Sizes { members: 8, ..ALONE }, true),
            Some((513, Verdict::Rebase { gain_percent: 98 }))
        );
    }

    #[test]
    fn a_clone_leaves_its_template_only_for_a_base_that_costs_less_than_its_overlay() {
        let clone = Sizes { owns_base: false, ..ALONE };
        assert_eq!(limit(clone, false).map(|(overlay, _)| overlay), Some(598));
        assert_eq!(limit(Sizes { base_stored: 200, ..clone }, false).map(|(overlay, _)| overlay), Some(512));
        assert_eq!(limit(clone, true), None);
    }

    #[test]
    fn discards_and_growth_count_too() {
        let discarded = |data| Sizes { data, ..ALONE }.verdict(false, 16);
        assert_eq!(
            [900, 512, 15].map(discarded),
            [Verdict::Keep, Verdict::Rebase { gain_percent: 100 }, THAW]
        );
        let grown = Sizes { base_data: 16, base_stored: 30, overlay: 1008, ..ALONE };
        assert_eq!(grown.costs(), Costs { now: 3054, rebased: 1542, replicated: 3072 });
    }

    #[test]
    fn thin_data_goes_back_with_its_line_unless_the_code_protects_it_better() {
        let thin = Sizes { base_data: 64, base_stored: 3 * 64 + 12, data: 64, ..ALONE };
        for (members, is_young) in [(1, true), (1, false), (8, true), (8, false)] {
            assert_eq!(Sizes { members, ..thin }.verdict(is_young, 16), THAW);
        }
        let kept = [
            Sizes { must_beat_replicas: false, ..thin },
            Sizes { owns_base: false, ..thin },
            Sizes { base_stored: 189, ..thin },
        ];
        assert_eq!(kept.map(|sizes| sizes.verdict(false, 16)), [Verdict::Keep; 3]);
    }

    #[test]
    fn whatever_is_kept_costs_no_more_than_replicas() {
        let steps = || (64..=1024).step_by(32);
        for (members, is_young) in [(1, false), (1, true), (8, false), (8, true)] {
            for (data, overlay) in steps().flat_map(|data| (0..=data).map(move |overlay| (data, overlay))) {
                let sizes = Sizes { members, data, overlay, ..ALONE };
                let Costs { now, replicated, .. } = sizes.costs();
                assert!(sizes.verdict(is_young, 16) != Verdict::Keep || now <= replicated, "{sizes:?}");
            }
        }
    }
}
