//! Remembers which shared blocks of `data` a pass over all chunks has verified, so that it reads them once.
//!
//! Invariants:
//! - a block is skipped only if it was read and found intact during the same pass. So each chunk that shares a damaged
//!   block reads it, and is repaired;
//! - only shared extents are remembered, at two bytes each. One that is rewritten during the pass keeps its marks: a
//!   pass owes only the data that is older than itself.

use super::{EXTENT_BLOCKS, EXTENT_BYTES};
use shards::Timestamp;
use std::collections::BTreeMap;
use std::time::Duration;
use wire::BLOCK_BYTES;

const PAGE_EXTENTS: u64 = 2048;
/// A further `check` at the same time displaces the one that was silent for longest, which then reads more.
const MAX_CHECKS: usize = 2;
/// Nobody tells a shard that a `check` has ended.
const FORGET_CHECK_AFTER: Duration = Duration::from_secs(3600);

/// A pass over the chunks of a store.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Pass {
    Scrub,
    /// A run of `pstorage check`, by a number that it has chosen.
    Check(u32),
}

#[derive(Default)]
struct Marks {
    /// A bit for each block of each extent, in pages.
    pages: BTreeMap<u64, Box<[u16; PAGE_EXTENTS as usize]>>,
    used_at: Timestamp,
}

impl Marks {
    fn of_extent(&self, extent: u64) -> u16 {
        self.pages.get(&(extent / PAGE_EXTENTS)).map_or(0, |page| page[(extent % PAGE_EXTENTS) as usize])
    }

    fn mark(&mut self, offset: u64) {
        let extent = offset / EXTENT_BYTES;
        let page = self.pages.entry(extent / PAGE_EXTENTS).or_insert_with(|| Box::new([0; _]));
        page[(extent % PAGE_EXTENTS) as usize] |= bit_of(offset);
    }
}

#[derive(Default)]
pub(super) struct Verified {
    passes: BTreeMap<Pass, Marks>,
    /// The offsets of the shared blocks that each read in progress verifies.
    reading: BTreeMap<u64, (Pass, Vec<u64>)>,
    skipped_bytes: u64,
}

impl Verified {
    /// Keeps those blocks of the read `id` that its pass has yet to verify. `offset_of` gives their place in `data`.
    pub fn retain_due<B>(
        &mut self,
        id: u64,
        pass: Pass,
        now: Timestamp,
        blocks: &mut Vec<B>,
        offset_of: impl Fn(&B) -> u64,
        is_shared: impl Fn(u32) -> bool,
    ) {
        self.passes.entry(pass).or_default().used_at = now;
        let others = self.passes.iter().filter(|(other, _)| ![Pass::Scrub, pass].contains(other));
        if pass != Pass::Scrub && others.clone().count() >= MAX_CHECKS {
            let (&oldest, _) = others.min_by_key(|(_, marks)| marks.used_at).expect("just counted");
            self.end(oldest);
        }
        let (marks, mut shared, mut met_before) = (&self.passes[&pass], Vec::new(), Vec::new());
        blocks.retain(|block| {
            let (offset, extent) = (offset_of(block), offset_of(block) / EXTENT_BYTES);
            let verified = marks.of_extent(extent);
            met_before.extend((verified != 0).then_some(extent));
            let is_due = verified & bit_of(offset) == 0;
            shared.extend((is_due && is_shared(extent as u32)).then_some(offset));
            is_due
        });
        if pass == Pass::Scrub {
            met_before.sort_unstable();
            met_before.dedup();
            self.skipped_bytes += met_before.len() as u64 * EXTENT_BYTES;
        }
        if !shared.is_empty() {
            self.reading.insert(id, (pass, shared));
        }
    }

    pub fn read_ended(&mut self, id: u64, is_intact: bool) {
        let Some((pass, offsets)) = self.reading.remove(&id).filter(|_| is_intact) else { return };
        let marks = self.passes.get_mut(&pass).expect("the reads of a pass are forgotten with it");
        offsets.into_iter().for_each(|offset| marks.mark(offset));
    }

    /// Bytes of the extents that the scrub has met again in another chunk, since the store was opened.
    pub fn skipped_bytes(&self) -> u64 {
        self.skipped_bytes
    }

    pub fn end(&mut self, pass: Pass) {
        self.passes.remove(&pass);
        self.reading.retain(|_, (of, _)| *of != pass);
    }

    pub fn forget_idle_checks(&mut self, now: Timestamp) {
        let is_idle = |(pass, marks): &(&Pass, &Marks)| {
            **pass != Pass::Scrub && now.since(marks.used_at) > FORGET_CHECK_AFTER
        };
        while let Some((&pass, _)) = self.passes.iter().find(is_idle) {
            self.end(pass);
        }
    }
}

fn bit_of(offset: u64) -> u16 {
    1 << (offset / BLOCK_BYTES as u64 % u64::from(EXTENT_BLOCKS))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Whether a read of the first block of a shared extent must go to the disk.
    fn reads(verified: &mut Verified, pass: Pass, at_s: u64) -> bool {
        let (mut blocks, now) = (vec![0], Timestamp(0).after(Duration::from_secs(at_s)));
        verified.retain_due(1, pass, now, &mut blocks, |offset| *offset, |_| true);
        verified.read_ended(1, true);
        !blocks.is_empty()
    }

    #[test]
    fn few_checks_are_remembered_and_not_for_long() {
        let mut verified = Verified::default();
        let passes = [Pass::Scrub, Pass::Check(1), Pass::Check(2), Pass::Check(1), Pass::Check(3)];
        let read: Vec<bool> =
            passes.iter().zip(0..).map(|(pass, s)| reads(&mut verified, *pass, s)).collect();
        assert_eq!(read, [true, true, true, false, true]);
        assert!(verified.passes.keys().eq(&[Pass::Scrub, Pass::Check(1), Pass::Check(3)]));
        verified.forget_idle_checks(Timestamp(0).after(2 * FORGET_CHECK_AFTER));
        assert!(verified.passes.keys().eq(&[Pass::Scrub]));
    }
}
