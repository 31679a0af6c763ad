//! What lanes and the control node share. It is all atomic words, and nobody ever waits on one.
//!
//! The control node delegates a file to a lane with a [`CachedLease`]: lease, size and chunk maps, valid while the file's
//! [`Gate`] shows the cached lease's version. Closing the gate recalls all cached leases at once, without a message.
//!
//! A writer publishes its blocks in its own row of the file's [`Claims`], and then reads the other rows. A sequentially
//! consistent fence lies between, so of two overlapping writers at least one sees the other. A lane that sees another
//! writer withdraws, and forwards its write; the control node keeps its claim, and waits.
//!
//! Invariants:
//! - a lane sends a write only if it found the gate open after it had published its claim, so the control node knows of
//!   all writes of lanes once it has closed the gate;
//! - a claim lasts until its write has ended, including all repetitions by the control node;
//! - a row has one writer.

use super::MAX_LANES;
use super::bases::Written;
use super::replaced::Replaced;
use crate::call::Handle;
use shards::Timestamp;
use shards::mutant::{Mutant, on};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering::{Relaxed, Release, SeqCst};
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, AtomicUsize, fence};
use wire::mds_api::ChunkMap;
use wire::{FileId, LeaseId};

/// Files are marked as written in groups, each with a bit. There are more groups than a host has disks.
const GROUP_WORDS: usize = 32;

pub(crate) fn group_of(file: FileId) -> usize {
    file.0 as usize % (GROUP_WORDS * 64)
}

/// The state of the whole client.
#[derive(Default)]
pub(crate) struct Shared {
    /// Leases are certainly valid before this time. All lanes use the control node's clock.
    valid_until: AtomicU64,
    /// Counts the connections of all lanes to shards.
    generation: AtomicU64,
    /// The groups of files in whose [`Claims`] a time is new.
    written_groups: [AtomicU64; GROUP_WORDS],
    /// Some bit of `written_groups` is set.
    is_written: AtomicBool,
}

impl Shared {
    pub fn set_valid_until(&self, until: Timestamp) {
        raise(&self.valid_until, until.0);
    }

    pub fn leases_are_valid(&self, now: Timestamp) -> bool {
        now.0 < self.valid_until.load(SeqCst)
    }

    pub fn next_generation(&self) -> u64 {
        self.generation.fetch_add(1, SeqCst) + 1
    }

    pub fn skip_generations(&self, count: u64) {
        self.generation.fetch_add(count, SeqCst);
    }

    pub fn generation(&self) -> u64 {
        self.generation.load(SeqCst)
    }

    #[inline(always)]
    fn note_written(&self, file: FileId) {
        let (word, bit) = (&self.written_groups[group_of(file) / 64], 1 << (group_of(file) % 64));
        if word.load(SeqCst) & bit == 0 {
            word.fetch_or(bit, SeqCst);
        }
        if !self.is_written.load(SeqCst) {
            self.is_written.store(true, SeqCst);
        }
    }

    /// Visits the [groups](group_of) of the files that lanes have written since this was last asked.
    pub fn take_written(&self, mut visit: impl FnMut(usize)) {
        if !(self.is_written.load(SeqCst) && self.is_written.swap(false, SeqCst)) {
            return;
        }
        for (at, word) in self.written_groups.iter().enumerate().filter(|(_, word)| word.load(SeqCst) != 0) {
            let mut bits = word.swap(0, SeqCst);
            while bits != 0 {
                visit(at * 64 + bits.trailing_zeros() as usize);
                bits &= bits - 1;
            }
        }
    }
}

/// Stores only what differs: a store takes the cache line from all readers.
fn raise(word: &AtomicU64, to: u64) {
    if word.load(SeqCst) != to {
        word.store(to, SeqCst);
    }
}

#[derive(Default)]
pub(crate) struct Gate {
    /// The version of a file's valid cached leases; 0 while there are none.
    version: AtomicU64,
    /// The maps in those cached leases that are valid no longer.
    pub replaced: Replaced,
}

impl Gate {
    pub fn open(&self, version: u64) {
        self.version.store(version, SeqCst);
    }

    pub fn close(&self) {
        self.version.store(0, SeqCst);
    }
}

/// What is the same in all cached leases of one version.
#[derive(Clone)]
pub(crate) struct Terms {
    pub handle: Handle,
    pub gate: Arc<Gate>,
    pub version: u64,
    pub lease: LeaseId,
    pub chunk_bytes: u64,
    /// `None`: only reads are permitted.
    pub claims: Option<Arc<Claims>>,
    /// The file has a set-uid or set-gid bit, which some writes must clear first.
    pub has_privileges: bool,
    /// Of an encrypted file.
    pub cipher: Option<Arc<crate::keys::Cipher>>,
    /// Of a file with limits.
    pub meter: Option<Arc<super::meter::Meter>>,
}

impl Terms {
    pub fn hold(&self) -> bool {
        self.gate.version.load(SeqCst) == self.version || on(Mutant::LaneIgnoresRecall)
    }

    pub fn are(&self, other: &Terms) -> bool {
        Arc::ptr_eq(&self.gate, &other.gate) && self.version == other.version
    }
}

pub(crate) struct CachedLease {
    pub terms: Terms,
    /// The MDS has committed at least this size.
    pub size: u64,
    /// The MDS has committed the whole size, so a write with `O_SYNC` needs no more than any other.
    pub is_recorded: bool,
    pub maps: Vec<DelegatedMap>,
    /// The count of [`Gate::replaced`] when the maps were current.
    pub replaced_seen: u64,
}

pub(crate) struct DelegatedMap {
    pub index: u32,
    pub map: ChunkMap,
    pub written: Option<Arc<Written>>,
    /// False: the chunk is shared, or the control node has to see its next write.
    pub may_write: bool,
}

/// Claims in one row. Further writes of a lane go to the control node.
pub(crate) const SLOTS: usize = 128;
/// A claim is the first block and, in this many lower bits, the number of blocks.
const COUNT_BITS: u32 = 14;
/// A row counts its claims in each zone of 1 MiB, so that a writer seldom has to read them. Distant zones share a counter.
const ZONE_BLOCKS: u64 = 256;
const ZONES: usize = 509; // A prime, so that writes at a regular distance use all counters.
/// Stands for the zone of a claim that lies in several.
const WIDE: usize = ZONES;

fn zone_of(blocks: &Range<u64>) -> usize {
    let zone = blocks.start / ZONE_BLOCKS;
    if (blocks.end - 1) / ZONE_BLOCKS == zone { zone as usize % ZONES } else { WIDE }
}

fn blocks_in(claim: u64) -> Range<u64> {
    let first = claim >> COUNT_BITS;
    first..first + claim % (1 << COUNT_BITS)
}

#[repr(align(64))]
struct Row {
    /// A bit for each slot that holds a claim.
    used: [AtomicU64; SLOTS / 64],
    /// Unix time of the lane's last write, until the control node takes it.
    written_ms: AtomicU64,
    slots: [AtomicU64; SLOTS],
    zones: [AtomicU8; ZONES + 1],
}

impl Row {
    #[inline(never)]
    fn overlaps(&self, blocks: &Range<u64>, except: Option<u8>) -> bool {
        for (word, used) in self.used.iter().enumerate() {
            let mut used = used.load(SeqCst);
            while used != 0 {
                let slot = word * 64 + used.trailing_zeros() as usize;
                used &= used - 1;
                let claimed = blocks_in(self.slots[slot].load(SeqCst));
                if claimed.start < blocks.end && blocks.start < claimed.end && except != Some(slot as u8) {
                    return true;
                }
            }
        }
        false
    }
}

/// Who claims blocks: the number of a row.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct Writer(usize);

impl Writer {
    pub const CONTROL: Writer = Writer(0);

    pub fn lane(number: usize) -> Writer {
        Writer(number + 1)
    }
}

#[derive(Clone, Copy)]
pub(crate) struct Claim {
    row: u8,
    slot: u8,
    zone: u16,
}

/// The blocks of one file that are being changed.
pub(crate) struct Claims {
    rows: [Row; MAX_LANES + 1],
    /// No row from this one on has a writer.
    writers: AtomicUsize,
    /// The control node wants to hear of the next claim that a lane releases.
    control_waits: AtomicBool,
}

impl Default for Claims {
    fn default() -> Self {
        let row = |_| Row {
            used: [const { AtomicU64::new(0) }; SLOTS / 64],
            zones: [const { AtomicU8::new(0) }; ZONES + 1],
            written_ms: AtomicU64::new(0),
            slots: [const { AtomicU64::new(0) }; SLOTS],
        };
        Claims {
            rows: std::array::from_fn(row),
            writers: AtomicUsize::new(1),
            control_waits: AtomicBool::new(false),
        }
    }
}

impl Claims {
    /// Called before `writer` gets its cached lease.
    pub fn admit(&self, writer: Writer) {
        self.writers.fetch_max(writer.0 + 1, SeqCst);
    }

    /// `None` if the row is full, or the range too large for a slot.
    #[inline(always)]
    pub fn publish(&self, writer: Writer, blocks: &Range<u64>) -> Option<Claim> {
        let count = blocks.end - blocks.start;
        if count == 0 || count >> COUNT_BITS != 0 || blocks.start >> (64 - COUNT_BITS) != 0 {
            return None;
        }
        let row = &self.rows[writer.0];
        let word = row.used.iter().position(|used| used.load(Relaxed) != u64::MAX)?;
        let used = row.used[word].load(Relaxed);
        let slot = word * 64 + used.trailing_ones() as usize;
        row.slots[slot].store(blocks.start << COUNT_BITS | count, Release);
        row.used[word].store(used | 1 << (slot % 64), Release);
        let zone = zone_of(blocks);
        row.zones[zone].store(row.zones[zone].load(Relaxed) + 1, Release);
        fence(SeqCst);
        Some(Claim { row: writer.0 as u8, slot: slot as u8, zone: zone as u16 })
    }

    /// Whether any other claim overlaps these blocks of `own`.
    #[inline(always)]
    pub fn is_contested(&self, own: Claim, blocks: &Range<u64>) -> bool {
        let rows = &self.rows[..self.writers.load(SeqCst)];
        // A wide claim counts itself twice here, and so is always compared.
        let mut near = 0;
        for row in rows {
            near += u32::from(row.zones[usize::from(own.zone)].load(SeqCst))
                + u32::from(row.zones[WIDE].load(SeqCst));
            if near > 1 {
                let contests = |(at, row): (usize, &Row)| {
                    row.overlaps(blocks, (at == usize::from(own.row)).then_some(own.slot))
                };
                return !on(Mutant::LaneIgnoresClaims) && rows.iter().enumerate().any(contests);
            }
        }
        false
    }

    fn is_claimed_by_lane(&self, blocks: &Range<u64>) -> bool {
        self.rows[1..self.writers.load(SeqCst)].iter().any(|row| row.overlaps(blocks, None))
    }

    #[inline(always)]
    pub fn withdraw(&self, claim: Claim) {
        let row = &self.rows[usize::from(claim.row)];
        let slot = usize::from(claim.slot);
        let used = row.used[slot / 64].load(Relaxed);
        assert!(used >> (slot % 64) & 1 == 1, "a claim is withdrawn once");
        row.used[slot / 64].store(used ^ 1 << (slot % 64), SeqCst);
        let zone = &row.zones[usize::from(claim.zone)];
        zone.store(zone.load(Relaxed) - 1, Release);
    }

    /// Withdraws a lane's claim. True: the lane must tell the control node.
    #[must_use]
    #[inline(always)]
    pub fn release(&self, claim: Claim) -> bool {
        self.withdraw(claim);
        self.control_waits.load(SeqCst) && self.control_waits.swap(false, SeqCst)
    }

    /// Whether a lane writes to some of these blocks. If so, the control node hears when a lane next releases a claim.
    pub fn control_must_wait(&self, blocks: &Range<u64>) -> bool {
        if !self.is_claimed_by_lane(blocks) {
            return false;
        }
        self.control_waits.store(true, SeqCst);
        // The lane may have released its claim before it could see the flag.
        self.is_claimed_by_lane(blocks)
    }

    #[inline(always)]
    pub fn note_written(&self, claim: Claim, wall_ms: u64, file: FileId, shared: &Shared) {
        raise(&self.rows[usize::from(claim.row)].written_ms, wall_ms.max(1));
        shared.note_written(file);
    }

    /// Unix time of the last write of a lane, if there was one since this was last asked.
    pub fn take_written(&self) -> Option<u64> {
        let rows = &self.rows[1..self.writers.load(SeqCst)];
        let written = rows.iter().filter(|row| row.written_ms.load(SeqCst) != 0);
        written.map(|row| row.written_ms.swap(0, SeqCst)).max()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn claims_conflict_exactly_where_they_overlap() {
        let claims = Claims::default();
        claims.admit(Writer::lane(3));
        let first = claims.publish(Writer::lane(3), &(10..20)).unwrap();
        for writer in [Writer::lane(0), Writer::lane(3)] {
            for (blocks, overlaps) in
                [(0..10, false), (9..11, true), (19..20, true), (20..276, false), (19..276, true)]
            {
                let own = claims.publish(writer, &blocks).unwrap();
                assert_eq!(claims.is_contested(own, &blocks), overlaps, "{blocks:?}");
                assert!(!claims.release(own), "nobody waits");
            }
        }
        assert!(!claims.control_must_wait(&(20..u64::MAX)) && claims.control_must_wait(&(0..u64::MAX)));
        assert!(claims.release(first) && !claims.control_must_wait(&(0..u64::MAX)));
        assert!(claims.publish(Writer::CONTROL, &(0..1 << COUNT_BITS)).is_none());
        let published = (0..200).filter_map(|n| claims.publish(Writer::lane(0), &(n..n + 1)));
        assert_eq!(published.count(), SLOTS);
    }

    #[test]
    fn a_wide_claim_is_seen_in_each_of_its_zones() {
        let claims = Claims::default();
        claims.admit(Writer::lane(0));
        let lap = ZONES as u64 * ZONE_BLOCKS;
        let long = claims.publish(Writer::CONTROL, &(lap - 1..lap + ZONE_BLOCKS + 1)).unwrap();
        for (block, overlaps) in
            [(lap - 2, false), (lap - 1, true), (lap, true), (lap + ZONE_BLOCKS, true), (0, false)]
        {
            let own = claims.publish(Writer::lane(0), &(block..block + 1)).unwrap();
            assert_eq!(claims.is_contested(own, &(block..block + 1)), overlaps, "{block}");
            claims.withdraw(own);
        }
        claims.withdraw(long);
        assert!(claims.rows.iter().flat_map(|row| &row.zones).all(|zone| zone.load(SeqCst) == 0));
    }

    #[test]
    fn the_control_node_visits_only_the_files_that_lanes_have_written() {
        let shared = Shared::default();
        let take = || {
            let mut groups = Vec::new();
            shared.take_written(|group| groups.push(group));
            groups
        };
        [400, 7, 63, 7].into_iter().for_each(|file| shared.note_written(FileId(file)));
        assert_eq!(take(), [7, 63, 400].map(|file| group_of(FileId(file))));
        assert!(take().is_empty());
    }

    #[test]
    fn two_threads_never_hold_the_same_block() {
        let (claims, holders) = (Claims::default(), AtomicUsize::new(0));
        claims.admit(Writer::lane(1));
        let write = |lane| {
            let mut held = 0;
            while held < 20_000 {
                let own = claims.publish(Writer::lane(lane), &(7..8)).unwrap();
                if !claims.is_contested(own, &(7..8)) {
                    assert_eq!(holders.fetch_add(1, SeqCst), 0);
                    holders.fetch_sub(1, SeqCst);
                    held += 1;
                }
                claims.withdraw(own);
            }
        };
        std::thread::scope(|threads| {
            threads.spawn(|| write(0));
            write(1);
        });
    }
}
