//! What lanes and the control node share. It is all atomic words, and nobody ever waits on one.
//!
//! The control node lends a file to a lane with a [`Permit`]: lease, size and chunk maps, valid while the file's
//! [`Gate`] shows the permit's version. Closing the gate recalls all permits at once, without a message.
//!
//! A writer publishes its blocks in its own row of the file's [`Claims`], and then reads the other rows. All accesses
//! are sequentially consistent, so of two overlapping writers at least one sees the other. A lane that sees another
//! writer withdraws, and forwards its write; the control node keeps its claim, and waits.
//!
//! Invariants:
//! - a lane sends a write only if it found the gate open after it had published its claim, so the control node knows of
//!   all writes of lanes once it has closed the gate;
//! - a claim lasts until its write has ended, including all repetitions by the control node;
//! - a row has one writer.

use super::MAX_LANES;
use super::bases::Written;
use crate::call::Handle;
use shards::Timestamp;
use shards::sabotage::{Sabotage, on};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize};
use wire::LeaseId;
use wire::mds_api::ChunkMap;

/// The state of the whole client.
#[derive(Default)]
pub(crate) struct Shared {
    /// Leases are certainly valid before this time. All lanes use the control node's clock.
    valid_until: AtomicU64,
    /// Counts the connections of all lanes to shards.
    generation: AtomicU64,
    /// A time in some file's [`Claims`] is new.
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

    /// Whether a lane has written to some file since this was last asked.
    pub fn take_written(&self) -> bool {
        self.is_written.load(SeqCst) && self.is_written.swap(false, SeqCst)
    }
}

/// Stores only what differs: a store takes the cache line from all readers.
fn raise(word: &AtomicU64, to: u64) {
    if word.load(SeqCst) != to {
        word.store(to, SeqCst);
    }
}

/// The version of a file's valid permits; 0 while there are none.
#[derive(Default)]
pub(crate) struct Gate(AtomicU64);

impl Gate {
    pub fn open(&self, version: u64) {
        self.0.store(version, SeqCst);
    }

    pub fn close(&self) {
        self.0.store(0, SeqCst);
    }
}

/// What is the same in all permits of one version.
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
        self.gate.0.load(SeqCst) == self.version || on(Sabotage::LaneIgnoresRecall)
    }

    pub fn are(&self, other: &Terms) -> bool {
        Arc::ptr_eq(&self.gate, &other.gate) && self.version == other.version
    }
}

pub(crate) struct Permit {
    pub terms: Terms,
    /// The MDS has committed at least this size.
    pub size: u64,
    /// The MDS has committed the whole size, so a write with `O_SYNC` needs no more than any other.
    pub is_recorded: bool,
    /// By the index of the chunk.
    pub maps: Vec<(u32, ChunkMap, Option<Arc<Written>>)>,
}

/// Claims in one row, which then fills 1 KiB. Further writes of a lane go to the control node.
const SLOTS: usize = 126;
/// A claim is the first block and, in this many lower bits, the number of blocks. 0 is a free slot.
const COUNT_BITS: u32 = 14;
/// Enough for 1 TiB in chunks of the default size.
const CHUNK_WORDS: usize = 256;

#[repr(align(64))]
struct Row {
    /// No slot from this one on is in use.
    used: AtomicUsize,
    /// Unix time of the lane's last write, until the control node takes it.
    written_ms: AtomicU64,
    slots: [AtomicU64; SLOTS],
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
    row: usize,
    slot: usize,
}

/// The blocks of one file that are being changed.
pub(crate) struct Claims {
    rows: [Row; MAX_LANES + 1],
    /// No row from this one on has a writer.
    writers: AtomicUsize,
    /// The control node wants to hear of the next claim that a lane releases.
    control_waits: AtomicBool,
    /// A bit for each chunk that a lane has written. The chunks of a larger file share bits.
    chunks: [AtomicU64; CHUNK_WORDS],
}

impl Default for Claims {
    fn default() -> Self {
        let row = |_| Row {
            used: AtomicUsize::new(0),
            written_ms: AtomicU64::new(0),
            slots: [const { AtomicU64::new(0) }; SLOTS],
        };
        Claims {
            rows: std::array::from_fn(row),
            writers: AtomicUsize::new(1),
            control_waits: AtomicBool::new(false),
            chunks: [const { AtomicU64::new(0) }; CHUNK_WORDS],
        }
    }
}

impl Claims {
    /// Called before `writer` gets its permit.
    pub fn admit(&self, writer: Writer) {
        self.writers.fetch_max(writer.0 + 1, SeqCst);
    }

    /// `None` if the row is full, or the range too large for a slot.
    pub fn publish(&self, writer: Writer, blocks: &Range<u64>) -> Option<Claim> {
        let count = blocks.end - blocks.start;
        if count == 0 || count >> COUNT_BITS != 0 || blocks.start >> (64 - COUNT_BITS) != 0 {
            return None;
        }
        let row = &self.rows[writer.0];
        let slot = row.slots.iter().position(|slot| slot.load(Relaxed) == 0)?;
        if slot >= row.used.load(Relaxed) {
            row.used.store(slot + 1, SeqCst);
        }
        row.slots[slot].store(blocks.start << COUNT_BITS | count, SeqCst);
        Some(Claim { row: writer.0, slot })
    }

    /// Whether any other claim overlaps these blocks of `own`.
    pub fn is_contested(&self, own: Claim, blocks: &Range<u64>) -> bool {
        !on(Sabotage::LaneIgnoresClaims) && self.overlaps(0, blocks, Some(own))
    }

    fn overlaps(&self, first_row: usize, blocks: &Range<u64>, except: Option<Claim>) -> bool {
        (first_row..self.writers.load(SeqCst)).any(|at| {
            let row = &self.rows[at];
            row.slots[..row.used.load(SeqCst)].iter().enumerate().any(|(slot, word)| {
                let word = word.load(SeqCst);
                let first = word >> COUNT_BITS;
                let end = first + (word & ((1 << COUNT_BITS) - 1));
                first < blocks.end
                    && blocks.start < end
                    && except.is_none_or(|own| (own.row, own.slot) != (at, slot))
            })
        })
    }

    pub fn withdraw(&self, claim: Claim) {
        let row = &self.rows[claim.row];
        row.slots[claim.slot].store(0, SeqCst);
        let used = row.used.load(Relaxed);
        if claim.slot + 1 == used {
            let last = row.slots[..used].iter().rposition(|slot| slot.load(Relaxed) != 0);
            row.used.store(last.map_or(0, |last| last + 1), SeqCst);
        }
    }

    /// Withdraws a lane's claim. True: the lane must tell the control node.
    #[must_use]
    pub fn release(&self, claim: Claim) -> bool {
        self.withdraw(claim);
        self.control_waits.load(SeqCst) && self.control_waits.swap(false, SeqCst)
    }

    /// Whether a lane writes to some of these blocks. If so, the control node hears when a lane next releases a claim.
    pub fn control_must_wait(&self, blocks: &Range<u64>) -> bool {
        if !self.overlaps(1, blocks, None) {
            return false;
        }
        self.control_waits.store(true, SeqCst);
        // The lane may have released its claim before it could see the flag.
        self.overlaps(1, blocks, None)
    }

    pub fn note_written(&self, claim: Claim, wall_ms: u64, shared: &Shared) {
        raise(&self.rows[claim.row].written_ms, wall_ms.max(1));
        if !shared.is_written.load(SeqCst) {
            shared.is_written.store(true, SeqCst);
        }
    }

    pub fn note_chunk(&self, index: u32) {
        if !self.has_written_chunk(index) {
            self.chunks[index as usize / 64 % CHUNK_WORDS].fetch_or(1 << (index % 64), SeqCst);
        }
    }

    pub fn has_written_chunk(&self, index: u32) -> bool {
        self.chunks[index as usize / 64 % CHUNK_WORDS].load(SeqCst) >> (index % 64) & 1 == 1
    }

    pub fn forget_chunks(&self) {
        self.chunks.iter().for_each(|word| word.store(0, SeqCst));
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
            for (blocks, overlaps) in [(0..10, false), (9..11, true), (19..20, true), (20..276, false)] {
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
