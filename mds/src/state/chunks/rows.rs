//! [`Chunks`] in a snapshot of the state.

use super::Chunks;
use crate::state::format::{Block, Counters, Layout, Order, ROWS, Sections, of_map, of_table};

pub(in crate::state) fn from_head(counters: &Counters) -> Chunks {
    Chunks { next_chunk: counters.next_chunk, ..Chunks::default() }
}

pub(in crate::state) fn load(chunks: &mut Chunks, block: Block) {
    let history = &mut chunks.history;
    match block {
        Block::Chunks(rows) => {
            for (chunk, record) in rows {
                chunks.index.load(chunk, &record.replicas);
                chunks.records.insert(chunk, record);
            }
        }
        Block::End { .. } => chunks.index.flush(),
        Block::InSyncUntil(rows) => {
            rows.into_iter().for_each(|(chunk, cs, epoch)| history.note_left(chunk, cs, epoch))
        }
        Block::BelowMinimumSince(rows) => {
            rows.into_iter().for_each(|(chunk, epoch)| history.set_below_minimum(chunk, Some(epoch)))
        }
        Block::HadInSync(rows) => {
            rows.into_iter().for_each(|(chunk, count)| history.set_had_in_sync(chunk, Some(count)))
        }
        Block::LackingDomains(rows) => {
            rows.into_iter().for_each(|chunk| history.set_lacks_domains(chunk, true))
        }
        Block::Gone(rows) => chunks.losses.load(rows),
        Block::PendingDeletes(rows) => rows.into_iter().for_each(|(cs, id)| chunks.deletions.add(cs, &[id])),
        Block::Abandoned(rows) => chunks.abandoned.extend(rows),
        Block::Sharers(rows) => chunks.sharers.extend(rows),
        Block::Families(rows) => chunks.families.load(rows),
        Block::FamiliesFrom(chunk) => chunks.families.set_listed_from(chunk),
        Block::Forks(rows) => rows.into_iter().for_each(|(to, fork)| chunks.forks.insert(to, fork)),
        Block::Ancestry(rows) => chunks.ancestry.load(*rows),
        Block::Counts(rows) => {
            rows.into_iter().for_each(|(chunk, count)| _ = chunks.counts.insert(chunk, count))
        }
        Block::Coded(rows) => chunks.coded.load(*rows),
        _ => unreachable!("the block is of another part"),
    }
}

pub(in crate::state) fn write(
    chunks: &Chunks,
    layout: Layout,
    counters: &mut Counters,
    sections: &mut Sections,
) {
    let Chunks {
        records,
        next_chunk,
        index: _,
        history,
        losses,
        deletions,
        abandoned,
        sharers,
        families,
        ancestry,
        forks,
        coded,
        counts,
        changed: _,
        kept_below: _,
    } = chunks;
    counters.next_chunk = *next_chunk;
    sections.add(Order::Chunks, of_table(records.clone(), |_| 0, Block::Chunks));
    sections.add(
        Order::Abandoned,
        of_map(abandoned.clone(), ROWS, |chunk, record| (*chunk, record.clone()), Block::Abandoned),
    );
    sections.add(Order::Space, of_table(counts.clone(), |_| 0, Block::Counts));
    history.write(sections);
    losses.write(sections);
    deletions.write(sections);
    sharers.write(layout, sections);
    families.write(sections);
    ancestry.write(sections);
    forks.write(sections);
    coded.write(sections);
}
