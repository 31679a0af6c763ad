//! Keeps a *stock* of whole extents for direct writes, while there is demand.
//!
//! An extent that is a hole in `data` is first filled with zeros. Otherwise each batch would wait for the file system to
//! commit its metadata.

use super::MAX_WAITING_BLOCKS;
use crate::store::disk::{File, Op};
use crate::store::space::admission::Admission;
use crate::store::{EXTENT_BLOCKS, EXTENT_BYTES, Parts, STOCK_TIMER, StoreError};
use shards::{Buf, BufMut, Durability};
use std::io;
use std::ops::Range;
use std::time::Duration;

/// Extents are added so many at a time, or this part of a small store.
const MAX_STEP: u32 = 32;
const STEP_SHARE: u32 = 512;
/// The stock holds so many steps.
const STEPS: u32 = 8;
/// If extents must first wait for a checkpoint, it also covers the writes of two, or this part of a small store.
const RETIRED_EXTENTS: u32 = 2 * MAX_WAITING_BLOCKS / EXTENT_BLOCKS;
const RETIRED_SHARE: u32 = 32;
/// It gains a quarter more blocks than writes ask for. So a short burst writes few zeros in vain.
const CREDIT_PER_BLOCK: u32 = 5;
const CREDIT_PER_EXTENT: u32 = 4 * EXTENT_BLOCKS;
/// It is given back after so long without demand.
const KEPT_FOR: Duration = Duration::from_secs(5);

#[derive(Default)]
pub struct Stock {
    credit: u32,
    /// Extents that are being filled with zeros.
    filling: u32,
    has_demand: bool,
    is_timer_set: bool,
}

impl Stock {
    #[inline]
    pub fn note_demand(&mut self, parts: &mut Parts, admission: &Admission, blocks: u32) {
        let step = step_of(parts);
        self.has_demand = true;
        self.credit = (self.credit + blocks * CREDIT_PER_BLOCK).min(2 * step * CREDIT_PER_EXTENT);
        if self.credit >= step * CREDIT_PER_EXTENT
            && self.filling <= step
            && self.is_low(parts)
            && may_grow(parts, admission)
        {
            self.credit -= step * CREDIT_PER_EXTENT;
            self.grow(parts, step);
        }
    }

    #[inline]
    fn is_low(&self, parts: &Parts) -> bool {
        let space = &parts.space;
        let retired = RETIRED_EXTENTS.min(space.extents.total() / RETIRED_SHARE);
        let wanted = STEPS * step_of(parts) + if space.are_free_extents_settled() { 0 } else { retired };
        (space.extents.stock.len() + space.retired_stock()) as u32 + self.filling < wanted
    }

    #[cold]
    fn grow(&mut self, parts: &mut Parts, step: u32) {
        let mut holes = Vec::new();
        for _ in 0..step {
            let extent =
                parts.space.extents.take_unstocked().expect("the caller has counted the free extents");
            match parts.space.extents.is_hole(extent) {
                true => holes.push(extent..extent + 1),
                false => add(parts, extent),
            }
        }
        let zeros = BufMut::zeroed(EXTENT_BYTES as usize).freeze();
        for run in crate::ranges::merged(holes) {
            self.filling += run.len() as u32;
            let (offset, buffers) = (u64::from(run.start) * EXTENT_BYTES, vec![zeros.clone(); run.len()]);
            parts.disk.write(parts.io, File::Physical, offset, buffers, Durability::Durable, Op::Stock(run));
        }
        self.set_timer(parts);
    }

    pub fn on_filled(
        &mut self,
        parts: &mut Parts,
        run: Range<u32>,
        result: io::Result<Buf>,
    ) -> Result<(), StoreError> {
        self.filling -= run.len() as u32;
        match result {
            Ok(_) => run.for_each(|extent| add(parts, extent)),
            Err(error) if error.kind() == io::ErrorKind::StorageFull => {
                run.for_each(|extent| parts.space.extents.put_back(extent))
            }
            Err(source) => return Err(parts.disk.io_error(File::Data, source)),
        }
        Ok(())
    }

    pub fn on_timer(&mut self, parts: &mut Parts) {
        self.is_timer_set = false;
        if std::mem::take(&mut self.has_demand) || self.filling > 0 || parts.space.retired_stock() > 0 {
            return self.set_timer(parts);
        }
        self.credit = 0;
        while let Some(extent) = parts.space.extents.stock.pop_front() {
            parts.space.extents.put_back(extent);
        }
    }

    fn set_timer(&mut self, parts: &mut Parts) {
        if !std::mem::replace(&mut self.is_timer_set, true) {
            parts.io.set_timer(parts.io.now().after(KEPT_FOR), STOCK_TIMER);
        }
    }
}

fn add(parts: &mut Parts, extent: u32) {
    parts.space.extents.note_written(extent);
    match parts.space.are_free_extents_settled() {
        true => parts.space.extents.stock.push_back(extent),
        false => parts.space.retire_into_stock(extent),
    }
}

#[inline]
fn step_of(parts: &Parts) -> u32 {
    (parts.space.extents.total() / STEP_SHARE).clamp(1, MAX_STEP)
}

/// Free blocks take space in the file system. So they may at most double that of the remapped extents.
#[inline]
pub fn may_grow(parts: &Parts, admission: &Admission) -> bool {
    let most = u64::from(parts.disk.remap.len() + STEPS * step_of(parts)) * u64::from(EXTENT_BLOCKS);
    parts.space.extents.blocks.count() <= most
        && admission.may_split(step_of(parts).into(), parts.space, parts.chunks)
}
