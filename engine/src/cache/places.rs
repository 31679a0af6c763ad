//! The state of the cache's slots in memory: what they hold, which to give up next, and which table pages have changed.
//!
//! A slot is *empty* (and not listed in the table on disk, so it can be filled), *held* (by a unit), or *given up* (the
//! table on disk may still list its old unit; the next write of its page makes it empty). Slots that are being read or
//! written are never given to another unit.

use super::Version;
use super::table::{Entry, PAGE_SLOTS};
use shards::numbers::ByNumber;
use std::collections::BTreeSet;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct SlotIndex(pub u32);

const NO_UNIT: u32 = u32::MAX;
/// Maximum number of slots to examine at a time when looking for some to give up.
const SWEEP: usize = 64;

#[derive(Clone, Copy)]
struct Slot {
    version: Version,
    unit: u32,
    /// Blocks that are cached, one bit each.
    have: u16,
    /// Reads and writes in flight.
    busy: u8,
    flags: u8,
}

const _: () = assert!(size_of::<Slot>() == 24);

/// Read since the clock hand last passed.
const USED: u8 = 1;
/// Filled or found since the start, so it holds the present contents of the unit, for every chunk that uses it.
const KNOWN: u8 = 2;
/// The table on disk lists nothing for this slot.
const EMPTY: u8 = 4;

impl Slot {
    fn new() -> Slot {
        Slot { version: Version::default(), unit: NO_UNIT, have: 0, busy: 0, flags: EMPTY }
    }

    fn is(&self, flag: u8) -> bool {
        self.flags & flag != 0
    }

    fn is_given_up(&self) -> bool {
        self.unit == NO_UNIT && !self.is(EMPTY)
    }
}

pub(super) struct Places {
    slots: Vec<Slot>,
    by_unit: ByNumber<u32, u32>,
    empty: Vec<u32>,
    given_up: usize,
    dirty: BTreeSet<u64>,
    /// The page behind the last one that was written.
    next_dirty: u64,
    /// Clock hand: the last slot examined for replacement.
    hand: usize,
    blocks: u64,
}

impl Places {
    pub fn new(slots: usize) -> Places {
        Places {
            slots: vec![Slot::new(); slots],
            by_unit: ByNumber::default(),
            empty: (0..slots as u32).rev().collect(),
            given_up: 0,
            dirty: BTreeSet::new(),
            next_dirty: 0,
            hand: 0,
            blocks: 0,
        }
    }

    pub fn len(&self) -> usize {
        self.slots.len()
    }

    /// Number of cached blocks.
    pub fn blocks(&self) -> u64 {
        self.blocks
    }

    /// Loads the entries of a table page. Must be called before anything else.
    pub fn load(&mut self, page: u64, entries: impl Iterator<Item = Entry>) {
        for entry in entries {
            let index = (page * PAGE_SLOTS + entry.slot) as u32;
            let Some(slot) = self.slots.get_mut(index as usize) else { continue };
            slot.flags = 0;
            if self.by_unit.contains_key(&entry.unit) {
                // Two slots claim the same unit, because a page was not written in time. Drop this one.
                self.given_up += 1;
                self.dirty.insert(page);
                continue;
            }
            (slot.unit, slot.have, slot.version) = (entry.unit, entry.have, entry.version);
            self.blocks += u64::from(entry.have.count_ones());
            self.by_unit.insert(entry.unit, index);
        }
    }

    /// All table pages were loaded.
    pub fn loaded(&mut self) {
        let slots = &self.slots;
        self.empty.retain(|s| slots[*s as usize].is(EMPTY));
    }

    /// The slot of a unit, if it has these blocks. Drops a slot from before the start that has another version.
    pub fn find(&mut self, unit: u32, version: Version, mask: u16) -> Option<SlotIndex> {
        let index = *self.by_unit.get(&unit)?;
        let slot = &mut self.slots[index as usize];
        if slot.version != version && !slot.is(KNOWN) {
            self.drop_slot(SlotIndex(index));
            return None;
        }
        slot.flags |= USED | KNOWN;
        (slot.have & mask == mask && slot.busy < u8::MAX).then_some(SlotIndex(index))
    }

    /// The slot for a unit: its present one if still valid, or an empty one. `None` if none is free.
    pub fn place_for(&mut self, unit: u32, version: Version) -> Option<SlotIndex> {
        if let Some(&index) = self.by_unit.get(&unit) {
            let slot = &self.slots[index as usize];
            if (slot.version == version || slot.is(KNOWN)) && slot.busy < u8::MAX {
                return Some(SlotIndex(index));
            }
            self.drop_slot(SlotIndex(index));
        }
        self.keep_some_empty();
        let index = self.empty.pop()?;
        self.slots[index as usize] = Slot { version, unit, have: 0, busy: 0, flags: KNOWN };
        self.by_unit.insert(unit, index);
        Some(SlotIndex(index))
    }

    /// Gives up slots in advance, because a slot can only be reused after its table page was written.
    fn keep_some_empty(&mut self) {
        let wanted = (self.slots.len() / 32).max(8).min(self.slots.len() / 2);
        for _ in 0..SWEEP {
            if self.empty.len() + self.given_up >= wanted {
                return;
            }
            self.hand = (self.hand + 1) % self.slots.len();
            let slot = &mut self.slots[self.hand];
            if slot.unit == NO_UNIT || slot.busy > 0 {
                continue;
            }
            if slot.is(USED) {
                slot.flags &= !USED;
            } else {
                self.drop_slot(SlotIndex(self.hand as u32));
            }
        }
    }

    pub fn hold(&mut self, index: SlotIndex) {
        self.slots[index.0 as usize].busy += 1;
    }

    pub fn let_go(&mut self, index: SlotIndex) {
        self.slots[index.0 as usize].busy -= 1;
    }

    /// Blocks were written to a slot. They are lost if the slot was given up meanwhile.
    pub fn filled(&mut self, index: SlotIndex, mask: u16) {
        self.let_go(index);
        let slot = &mut self.slots[index.0 as usize];
        if slot.unit == NO_UNIT {
            return;
        }
        self.blocks += u64::from((mask & !slot.have).count_ones());
        slot.have |= mask;
        self.dirty.insert(u64::from(index.0) / PAGE_SLOTS);
    }

    pub fn drop_slot(&mut self, index: SlotIndex) {
        let slot = &mut self.slots[index.0 as usize];
        if slot.unit == NO_UNIT {
            return;
        }
        self.by_unit.remove(&slot.unit);
        self.blocks -= u64::from(slot.have.count_ones());
        (slot.unit, slot.have, slot.flags) = (NO_UNIT, 0, 0);
        self.given_up += 1;
        self.dirty.insert(u64::from(index.0) / PAGE_SLOTS);
    }

    pub fn forget(&mut self, unit: u32, mask: u16) {
        let Some(&index) = self.by_unit.get(&unit) else { return };
        let slot = &mut self.slots[index as usize];
        let left = slot.have & !mask;
        // A write in flight might restore the old contents.
        if slot.busy > 0 || left == 0 {
            return self.drop_slot(SlotIndex(index));
        }
        self.blocks -= u64::from((slot.have & mask).count_ones());
        slot.have = left;
        self.dirty.insert(u64::from(index) / PAGE_SLOTS);
    }

    pub fn move_along(&mut self, unit: u32, before: Version, round: u64) {
        let Some(&index) = self.by_unit.get(&unit) else { return };
        let slot = &mut self.slots[index as usize];
        if slot.is(KNOWN) && slot.version == before {
            slot.version.round = round;
            self.dirty.insert(u64::from(index) / PAGE_SLOTS);
        }
    }

    /// Table pages that differ from those on disk, each in its turn. They now count as written.
    pub fn take_dirty(&mut self, most: usize) -> Vec<u64> {
        let (behind, before) = (self.dirty.range(self.next_dirty..), self.dirty.range(..self.next_dirty));
        let pages: Vec<u64> = behind.chain(before).copied().take(most).collect();
        self.next_dirty = pages.last().map_or(0, |last| last + 1);
        pages.iter().for_each(|p| {
            self.dirty.remove(p);
        });
        pages
    }

    fn slots_of(&self, page: u64) -> impl Iterator<Item = (u32, &Slot)> {
        let first = (page * PAGE_SLOTS) as usize;
        let end = (first + PAGE_SLOTS as usize).min(self.slots.len());
        (first as u32..).zip(&self.slots[first..end])
    }

    pub fn entries(&self, page: u64) -> impl Iterator<Item = Entry> + '_ {
        let held = self.slots_of(page).filter(|(_, s)| s.unit != NO_UNIT && s.have != 0);
        held.map(move |(index, s)| Entry {
            slot: u64::from(index) - page * PAGE_SLOTS,
            unit: s.unit,
            have: s.have,
            version: s.version,
        })
    }

    /// Slots of these pages that were given up and have no reads or writes in flight.
    pub fn given_up(&mut self, pages: &[u64]) -> Vec<SlotIndex> {
        let mut free = Vec::new();
        for &page in pages {
            let mut waits = false;
            for (index, slot) in self.slots_of(page).filter(|(_, s)| s.is_given_up()) {
                waits |= slot.busy > 0;
                if slot.busy == 0 {
                    free.push(SlotIndex(index));
                }
            }
            if waits {
                self.dirty.insert(page);
            }
        }
        free
    }

    /// The table on disk no longer lists the old contents of these slots.
    pub fn emptied(&mut self, slots: &[SlotIndex]) {
        for index in slots {
            self.slots[index.0 as usize].flags = EMPTY;
            self.empty.push(index.0);
        }
        self.given_up -= slots.len();
    }
}
