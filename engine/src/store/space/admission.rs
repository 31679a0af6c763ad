//! Decides whether there is free space for a write, in the capacity and in the file system.
//!
//! Invariant: an acknowledged small write finds an extent when it is written back, because the extents that it may need
//! count as promised from its admission on.
//!
//! A shard that draws on a [`Budget`] has more extents than its share of the capacity, and new data must fit into both.

use super::Space;
use crate::budget::{Account, Budget};
use crate::store::chunks::{Chunk, Chunks, blocks_of};
use crate::store::pages::PAIR_BYTES;
use crate::store::{EXTENT_BLOCKS, EXTENT_BYTES, sharing};
use shards::{Io, Timestamp};
use std::ops::Range;
use std::time::Duration;
use wire::BLOCK_BYTES;
use wire::extents::reserved_extents as reserve_of;

/// New data is refused if less than this would stay free on the file system. Acknowledged writes must always find space
/// in the files, even if other programs fill the file system meanwhile.
pub const DISK_RESERVE_BYTES: u64 = 64 << 20;
/// Part of the reserve for overwrites, and for writes that other replicas have and that may have been acknowledged. The
/// capacity has such a reserve too.
const OWED_BYTES: u64 = 32 << 20;
/// How often to check the free space of the file system.
pub const CHECK_DISK_EVERY: Duration = Duration::from_millis(100);
/// Direct writes leave this part of the capacity in whole extents, for large writes.
const WHOLE_SHARE: u64 = 64;

/// The space that a write needs, as far as is known without reading map pages.
pub struct Needs {
    /// It fills holes or writes to shared extents, which takes space for good. Otherwise new extents replace old ones.
    pub is_new: bool,
    /// Its whole extents go through the journal too, like its small blocks.
    pub is_all_small: bool,
    /// Its small blocks go straight to free blocks (direct/).
    pub is_direct: bool,
    /// So many of its whole extents go that way too, for lack of free ones.
    pub diverted_extents: u32,
    /// There will be free blocks for it when the waiting writes have their extents.
    gets_blocks_soon: bool,
    whole_extents: u64,
    /// Extents that its small blocks may need when they are written back.
    pub small_extents: u64,
    /// Space in the file system.
    bytes: u64,
}

impl Needs {
    #[inline(always)]
    fn none(is_all_small: bool) -> Needs {
        Needs {
            is_new: false,
            is_all_small,
            is_direct: false,
            diverted_extents: 0,
            gets_blocks_soon: false,
            whole_extents: 0,
            small_extents: 0,
            bytes: 0,
        }
    }

    /// Whether all of it would go through the journal, although it need not.
    #[inline]
    pub fn is_small(&self) -> bool {
        self.whole_extents == 0 && !self.is_all_small
    }

    /// Of a write to a pending clone. That has no map pages that could name new extents, and all its extents will be shared.
    pub fn of_pending(blocks: &Range<u32>) -> Needs {
        let touched = blocks.end.div_ceil(EXTENT_BLOCKS) - blocks.start / EXTENT_BLOCKS;
        let (small_extents, bytes) = (touched.into(), u64::from(touched) * EXTENT_BYTES);
        Needs { is_new: true, small_extents, bytes, ..Needs::none(true) }
    }

    #[inline]
    pub fn of(chunk: &Chunk, blocks: &Range<u32>, space: &Space) -> Needs {
        Needs::count(chunk, blocks, space, false)
    }

    /// Of a write that goes through the journal as a whole, so that write-back puts it into the extents that it has.
    pub fn in_place(chunk: &Chunk, blocks: &Range<u32>, space: &Space) -> Needs {
        Needs::count(chunk, blocks, space, true)
    }

    #[inline(always)]
    fn count(chunk: &Chunk, blocks: &Range<u32>, space: &Space, is_all_small: bool) -> Needs {
        let mut needs = Needs::none(is_all_small);
        for nth in blocks.start / EXTENT_BLOCKS..blocks.end.div_ceil(EXTENT_BLOCKS) {
            let all = blocks_of(nth);
            let written = all.start.max(blocks.start)..all.end.min(blocks.end);
            let place = chunk.place(nth);
            let is_shared =
                place.is_some_and(|place| chunk.shares_page_of(nth) || space.shares.of(place.extent) > 0);
            if is_shared {
                needs.is_new = true;
                needs.bytes += EXTENT_BYTES;
            }
            if written == all && !is_all_small {
                // Single blocks are checked only if the chunk has no extent there.
                needs.is_new |= place.is_none() && written.into_iter().any(|block| chunk.is_hole(block));
                needs.whole_extents += 1;
                needs.bytes += EXTENT_BYTES;
                continue;
            }
            let mut needs_extent = is_shared || place.is_none_or(|place| space.is_shared(place.extent));
            for block in written {
                let is_hole = chunk.is_hole(block);
                // A block that a partial extent takes from its base is a hole in the extent itself.
                if is_hole || place.is_some_and(|place| place.holder(block) != place.extent) {
                    needs.is_new = true;
                    needs.bytes += BLOCK_BYTES as u64;
                }
                // If the block fills a hole, a discard may free the extent before write-back.
                needs_extent |= is_hole;
            }
            needs.small_extents += u64::from(needs_extent);
        }
        needs
    }
}

#[derive(PartialEq)]
pub enum Verdict {
    Fits,
    /// Other writes, holes being punched or a checkpoint occupy the rest. Try again when one of them ends.
    Later,
    NoSpace,
}

pub struct Admission {
    /// Shards that share the file system.
    sharers: u16,
    /// Free bytes of the file system at the last check, without the parts of other shards, minus what was used since.
    disk_free_bytes: u64,
    checked_at: Option<Timestamp>,
    /// Upper bound for the extents that the small blocks of writes in progress will need when they are written back.
    promised_extents: u64,
    account: Option<Account>,
}

impl Admission {
    pub fn new(sharers: u16) -> Admission {
        Admission { sharers, disk_free_bytes: u64::MAX, checked_at: None, promised_extents: 0, account: None }
    }

    pub fn draw_on(&mut self, budget: Budget) {
        self.account = Some(Account::new(budget));
    }

    pub fn grow_budget(&mut self, capacity_bytes: u64) {
        if let Some(account) = &mut self.account {
            account.grow(capacity_bytes);
        }
    }

    /// Lets the other shards see what this one uses.
    #[inline]
    pub fn publish_use(&mut self, space: &Space) {
        if let Some(account) = &mut self.account {
            account.follow(named_extents(space));
        }
    }

    /// Checks the free space of the file system, unless that was done a moment ago.
    #[inline]
    pub fn refresh(&mut self, io: &mut dyn Io) {
        let now = io.now();
        if self.checked_at.is_none_or(|at| now >= at.after(CHECK_DISK_EVERY)) {
            self.check_disk(io, now);
        }
    }

    #[cold]
    fn check_disk(&mut self, io: &mut dyn Io, now: Timestamp) {
        self.checked_at = Some(now);
        match io.disk_space() {
            Ok((_, free)) => {
                // The shards have one reserve together.
                let reserve = free.min(DISK_RESERVE_BYTES);
                self.disk_free_bytes = reserve + (free - reserve) / u64::from(self.sharers);
            }
            Err(error) => tracing::warn!(%error, "disk_space_unknown"),
        }
    }

    /// A write has just failed because the file system is full.
    pub fn disk_is_full(&mut self, now: Timestamp) {
        (self.disk_free_bytes, self.checked_at) = (0, Some(now));
    }

    /// Total and free bytes for new data. With a budget they are equal parts of the server's, so that they add up.
    pub fn total_and_free(&mut self, space: &Space, chunks: &Chunks) -> (u64, u64) {
        let mut total = u64::from(space.extents.total()) - owed_extents(space);
        // The checkpoint frees a block for each one that a direct write has taken.
        let twice = (chunks.backlog.direct / EXTENT_BLOCKS as usize) as u64;
        let used =
            (u64::from(space.extents.in_use()) + chunks.backlog.likely_extents as u64).saturating_sub(twice);
        let mut free = total.saturating_sub(used);
        if let Some(account) = &mut self.account {
            let (named, reserve) = (named_extents(space), reserve_of(account.share_extents()));
            account.publish(named);
            total = account.share_extents() - reserve;
            let part = account.free_extents(named) / account.shards();
            free = free.min(part.saturating_sub(reserve + used.saturating_sub(named)));
        }
        // Free blocks have their space in the file system, but their map pages need some too. And they are of no use to
        // another shard that has run out of space there.
        let are_usable = match self.sharers {
            1 => self.disk_free_bytes > DISK_RESERVE_BYTES,
            _ => !self.is_disk_tight(space, chunks),
        };
        let in_file = if are_usable { space.free_blocks() } else { 0 };
        let on_disk = self.disk_free_bytes.saturating_sub(DISK_RESERVE_BYTES) + in_file * BLOCK_BYTES as u64;
        (total * EXTENT_BYTES, (free * EXTENT_BYTES).min(on_disk))
    }

    /// Whether new data may soon be refused.
    pub fn is_tight(&self, space: &Space, chunks: &Chunks) -> bool {
        self.is_tight_after(0, space, chunks)
    }

    /// Whether space would not be tight if so many more extents were promised, and all promised ones were used.
    pub fn has_plenty(&self, extents: u64, space: &Space, chunks: &Chunks) -> bool {
        !self.is_tight_after(extents + self.promised_extents, space, chunks)
    }

    fn is_tight_after(&self, extents: u64, space: &Space, chunks: &Chunks) -> bool {
        u64::from(space.extents.free()) < chunks.backlog.extents as u64 + extents + 4 * owed_extents(space)
            || self.disk_free_bytes < ample_bytes(space, chunks) + extents * EXTENT_BYTES
            || self.account.as_ref().is_some_and(|account| {
                let wanted =
                    unsettled_extents(space, chunks) + extents + 4 * reserve_of(account.share_extents());
                account.free_extents(named_extents(space)) < wanted * account.shards()
            })
    }

    /// Whether the file system is close to its reserve.
    pub fn is_disk_tight(&self, space: &Space, chunks: &Chunks) -> bool {
        self.disk_free_bytes < ample_bytes(space, chunks)
    }

    /// Whether the file system has the part of the reserve that serves overwrites.
    pub fn has_room_for_overwrites(&self) -> bool {
        self.disk_free_bytes > DISK_RESERVE_BYTES - OWED_BYTES
    }

    /// Whether so many whole extents may become free blocks.
    pub fn may_split(&self, extents: u64, space: &Space, chunks: &Chunks) -> bool {
        let share = self.account.as_ref().map_or(space.extents.total().into(), Account::share_extents);
        let whole = u64::from(space.extents.free_whole()) - space.extents.stock.len() as u64;
        whole.min(self.room_to_grow(space, chunks)) >= extents + share / WHOLE_SHARE
            && self.has_plenty(extents, space, chunks)
    }

    /// Whether new data should go to free blocks, which have their space in the file system already.
    pub fn must_not_grow(&self, space: &Space, chunks: &Chunks) -> bool {
        self.room_to_grow(space, chunks) == 0
    }

    /// The extents that `data` may gain within the file system, and within this shard's part of the free capacity.
    fn room_to_grow(&self, space: &Space, chunks: &Chunks) -> u64 {
        let on_disk = self.disk_free_bytes.saturating_sub(2 * ample_bytes(space, chunks)) / EXTENT_BYTES;
        let of_budget = |account: &Account| {
            let held = space.free_blocks() / u64::from(EXTENT_BLOCKS) + unsettled_extents(space, chunks);
            (account.free_extents(named_extents(space)) / account.shards()).saturating_sub(held)
        };
        self.account.as_ref().map_or(on_disk, |account| on_disk.min(of_budget(account)))
    }

    /// Sends those whole extents of a write to free blocks that get no free extent.
    #[inline]
    pub fn divert(&self, needs: &mut Needs, blocks: &Range<u32>, space: &Space, chunks: &Chunks) {
        if needs.whole_extents == 0 || space.extents.blocks.count() == 0 {
            return;
        }
        // The checkpoint needs as many blocks again for the extents. Without them it would take holes of the file, and leave
        // free blocks that have no space.
        let left = space.extents.blocks.count().checked_sub(2 * blocks.len() as u64);
        let left = left.filter(|_| self.must_not_grow(space, chunks));
        let claimed = chunks.backlog.direct as u64 + self.promised_extents * u64::from(EXTENT_BLOCKS);
        let takes_none = left.is_some_and(|left| left >= claimed);
        needs.gets_blocks_soon = left.is_some() && !takes_none;
        let free = if takes_none { 0 } else { space.extents.free_whole().into() };
        let diverted = needs.whole_extents.saturating_sub(free);
        if diverted > 0 {
            (needs.is_direct, needs.diverted_extents) = (true, diverted as u32);
            // Its blocks take their space now, and their extents may need it once more until the checkpoint has ended.
            needs.whole_extents = (blocks.len() as u64).div_ceil(EXTENT_BLOCKS.into());
            needs.small_extents += diverted;
            needs.bytes = needs.bytes.saturating_sub(diverted * EXTENT_BYTES) + PAIR_BYTES as u64;
        }
    }

    /// Free extents, minus those that small writes may need when they are written back.
    pub fn spare_extents(&self, space: &Space, chunks: &Chunks) -> u64 {
        u64::from(space.extents.free()).saturating_sub(chunks.backlog.extents as u64 + self.promised_extents)
    }

    /// `is_owed`: other replicas have the write already.
    pub fn judge(&self, needs: &Needs, is_owed: bool, space: &Space, chunks: &Chunks) -> Verdict {
        let is_optional = needs.is_new && !is_owed;
        let (kept, reserve) = match is_optional {
            true => (owed_extents(space).saturating_sub(needs.diverted_extents.into()), DISK_RESERVE_BYTES),
            false => (0, DISK_RESERVE_BYTES - OWED_BYTES),
        };
        let wanted = needs.whole_extents + needs.small_extents + kept;
        // An overwrite frees as much as it takes, so it need not leave space for waiting writes.
        let waiting = if needs.is_new { backlog_bytes(space, chunks) } else { 0 };
        let fits_on_disk = needs.bytes == 0 || self.disk_free_bytes >= needs.bytes + waiting + reserve;
        // Each waiting block of a diverted extent counts as an extent, until its checkpoint.
        let fits_soon = chunks.backlog.direct > 0 && self.disk_free_bytes >= needs.bytes + reserve
            || needs.gets_blocks_soon && self.disk_free_bytes >= reserve;
        let of_budget = match &self.account {
            // An overwrite frees as much as it takes, so it is never refused for what other shards have taken.
            Some(account) if needs.is_new => self.judge_budget(account, needs, is_optional, space, chunks),
            _ => Verdict::Fits,
        };
        if of_budget == Verdict::NoSpace {
            return Verdict::NoSpace;
        }
        if of_budget == Verdict::Later || self.spare_extents(space, chunks) < wanted {
            // On a full file system, a checkpoint would not end.
            let comes =
                u64::from(space.extents.unnamed()) >= wanted && (fits_on_disk || fits_soon || !is_optional);
            return if comes { Verdict::Later } else { Verdict::NoSpace };
        }
        match (fits_on_disk, fits_soon) {
            (true, _) => Verdict::Fits,
            (false, true) => Verdict::Later,
            (false, false) => Verdict::NoSpace,
        }
    }

    /// Other shards don't see this one's writes until they are written back, so these may take only its part of what is
    /// free. One write at a time may take more: no write then waits for another shard, and none is refused while it fits.
    fn judge_budget(
        &self,
        account: &Account,
        needs: &Needs,
        is_optional: bool,
        space: &Space,
        chunks: &Chunks,
    ) -> Verdict {
        let reserve = if is_optional { reserve_of(account.share_extents()) * account.shards() } else { 0 };
        let free = account.free_extents(named_extents(space)).saturating_sub(reserve);
        let wanted = needs.whole_extents + needs.small_extents;
        match unsettled_extents(space, chunks) + self.promised_extents {
            _ if wanted > free => Verdict::NoSpace,
            unsettled if unsettled > 0 && (unsettled + wanted) * account.shards() > free => Verdict::Later,
            _ => Verdict::Fits,
        }
    }

    /// A write that fits starts.
    pub fn admit(&mut self, needs: &Needs) {
        self.disk_free_bytes = self.disk_free_bytes.saturating_sub(needs.bytes);
        self.promised_extents += needs.small_extents;
    }

    /// An admitted write has failed, or its small blocks count in the backlog.
    pub fn write_ended(&mut self, small_extents: u64) {
        self.promised_extents -= small_extents;
    }
}

/// Extents of the capacity that are reserved for the purposes of [`OWED_BYTES`].
fn owed_extents(space: &Space) -> u64 {
    reserve_of(space.extents.total().into())
}

fn named_extents(space: &Space) -> u64 {
    (space.extents.total() - space.extents.unnamed()).into()
}

/// Extents that are being written or freed, and those that waiting small writes may need.
fn unsettled_extents(space: &Space, chunks: &Chunks) -> u64 {
    u64::from(space.extents.in_use()) - named_extents(space) + chunks.backlog.extents as u64
}

/// With less free space than this, the file system is close to its reserve.
fn ample_bytes(space: &Space, chunks: &Chunks) -> u64 {
    backlog_bytes(space, chunks) + 4 * DISK_RESERVE_BYTES
}

/// Space in the file system that waiting small writes may need when they are written back.
fn backlog_bytes(space: &Space, chunks: &Chunks) -> u64 {
    // A write to a shared extent copies it, which needs space for a whole extent. Those of a pending clone do not count
    // as shared yet.
    let copied = if sharing::shared_extents(chunks, space) > 0 || !chunks.pending.is_empty() {
        chunks.backlog.extents as u64 * EXTENT_BYTES
    } else {
        0
    };
    (chunks.backlog.blocks - chunks.backlog.direct) as u64 * BLOCK_BYTES as u64
        + u64::from(chunks.backlog.map_pages) * PAIR_BYTES as u64
        + copied
}
