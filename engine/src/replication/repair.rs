//! Block repair: a replica replaces its damaged blocks with those of other replicas, and stays in its set
//! (docs/internals/damage.md, "Block repair"). [`Repairs`] decides; `verify.rs` carries out its [`Step`]s.
//!
//! A job verifies a chunk piece by piece, first where the damage was met. For each piece it reads the recorded checksums,
//! then the data, and asks one donor after the other for the blocks that are unreadable.
//!
//! Invariants:
//! - only blocks that are unreadable here are written, and none that a write has touched since their piece began;
//! - a block is accepted if it matches the checksum recorded here. If that is lost too, only a donor with the same
//!   version will do;
//! - another version of a block is accepted only after every donor was asked, and only where [`Donation::may_differ`];
//! - a repair takes no sequence: it restores what the replica had, so its version and its tail stay right.

use crate::ranges::{merged, overlaps};
use crate::store::LOST;
use shards::mutant::{Mutant, on};
use shards::{Buf, Timestamp};
use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::ops::Range;
use std::time::Duration;
use wire::{BLOCK_BYTES, BlockCrc, BlockCrcs, ChunkId};

/// Blocks of a piece: 1 MiB.
pub(super) const PIECE_BLOCKS: u32 = 256;
/// Pieces in progress at once. Those that no request waits for run alone.
const MAX_RUNNING: usize = 4;
/// A donor that has not answered by then is not asked again by this job.
const FETCH_TIMEOUT: Duration = Duration::from_secs(3);

/// A replica that may have the blocks: one of the same chunk, or of a chunk that this one was forked from.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Donor {
    pub addr: SocketAddr,
    pub chunk: ChunkId,
}

/// What a job needs next. Local operations end with a call that names the same `request`.
#[derive(Debug)]
pub(super) enum Step {
    ReadChecksums {
        request: u64,
        blocks: Range<u32>,
    },
    ReadData {
        request: u64,
        blocks: Range<u32>,
    },
    Fetch {
        request: u64,
        from: Donor,
        blocks: Range<u32>,
    },
    /// Stores blocks, or holes if `data` is `None`.
    Replace {
        request: u64,
        blocks: Range<u32>,
        data: Option<(Buf, BlockCrcs)>,
    },
    /// Some blocks can't be repaired. Told once for each job, which continues with the other pieces.
    Failed {
        reason: String,
    },
    Finished {
        repaired: u32,
        has_failed: bool,
    },
    /// A piece at which damage was met is whole again.
    Unblocked,
}

/// A donor's answer.
pub(super) struct Donation {
    pub data: Buf,
    /// Verified against `data`.
    pub crcs: BlockCrcs,
    /// The donor holds exactly the writes that this replica holds.
    pub is_same_version: bool,
    /// Where the donor's contents are as valid as the local ones.
    pub may_differ: Vec<Range<u32>>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Stage {
    ReadingChecksums,
    ReadingData,
    Fetching { from: Donor, since: Timestamp },
    Replacing { writes: usize },
}

struct Piece {
    /// Identifies the current stage's operations, so that late answers are recognized.
    request: u64,
    stage: Stage,
    blocks: Range<u32>,
    is_urgent: bool,
    recorded: BlockCrcs,
    /// Unreadable blocks that were not replaced yet, in order.
    bad: Vec<u32>,
    overwritten: Vec<Range<u32>>,
    /// Donors that were not asked yet. The last one is next.
    donors: Vec<Donor>,
    /// Donors that have offered another valid version of a block. They are asked again if nobody has the local one.
    with_other_version: Vec<Donor>,
    takes_other_version: bool,
}

#[derive(Default)]
struct Job {
    /// Pieces at which damage was met, by their first blocks.
    urgent: Vec<u32>,
    /// Where the scan of the whole chunk continues.
    scan_from: Option<u32>,
    piece: Option<Piece>,
    silent: Vec<SocketAddr>,
    repaired: u32,
    has_failed: bool,
}

/// What a job must know of its chunk to begin a piece.
pub(super) trait Surroundings {
    /// The other replicas, those in sync first, and then those of ancestors; `None` while the replica set is unknown.
    fn donors(&self, chunk: ChunkId) -> Option<Vec<Donor>>;
    /// The first block at or after `from` that may hold data.
    fn next_allocated(&self, chunk: ChunkId, from: u32) -> Option<u32>;
}

#[derive(Default)]
pub(super) struct Repairs {
    jobs: BTreeMap<ChunkId, Job>,
    /// Jobs that wait for their turn. An entry whose job has ended or is running is skipped.
    urgent: VecDeque<ChunkId>,
    scans: VecDeque<ChunkId>,
    running: usize,
    last_request: u64,
    steps: Vec<(ChunkId, Step)>,
}

impl Repairs {
    /// Requests are numbered from `first_request` on.
    pub fn new(first_request: u64) -> Repairs {
        Repairs { last_request: first_request, ..Repairs::default() }
    }

    pub fn len(&self) -> usize {
        self.jobs.len()
    }

    pub fn is_empty(&self) -> bool {
        self.jobs.is_empty()
    }

    pub fn contains(&self, chunk: ChunkId) -> bool {
        self.jobs.contains_key(&chunk)
    }

    pub fn chunks(&self) -> impl Iterator<Item = ChunkId> {
        self.jobs.keys().copied()
    }

    pub fn take_steps(&mut self) -> Vec<(ChunkId, Step)> {
        std::mem::take(&mut self.steps)
    }

    /// Damage was met in these blocks: they go before all scans.
    pub fn repair(&mut self, chunk: ChunkId, blocks: Range<u32>) {
        let job = self.jobs.entry(chunk).or_default();
        let running = job.piece.as_ref().map(|piece| piece.blocks.start);
        for first in (blocks.start / PIECE_BLOCKS * PIECE_BLOCKS..blocks.end).step_by(PIECE_BLOCKS as usize) {
            if running != Some(first) && !job.urgent.contains(&first) {
                job.urgent.push(first);
            }
        }
        if !self.urgent.contains(&chunk) {
            self.urgent.push_back(chunk);
        }
    }

    /// Verifies the whole chunk, from its start, and asks every donor anew.
    pub fn scan(&mut self, chunk: ChunkId) {
        let job = self.jobs.entry(chunk).or_default();
        (job.scan_from, job.silent) = (Some(0), Vec::new());
        self.scans.push_back(chunk);
    }

    /// The replica set of a chunk has become known.
    pub fn wake(&mut self, chunk: ChunkId) {
        match self.jobs.get(&chunk) {
            Some(job) if job.urgent.is_empty() => self.scans.push_back(chunk),
            Some(_) => self.urgent.push_back(chunk),
            None => {}
        }
    }

    pub fn forget(&mut self, chunk: ChunkId) {
        let was_running = self.jobs.remove(&chunk).is_some_and(|job| job.piece.is_some());
        self.running -= usize::from(was_running);
    }

    /// A write or discard of these blocks is submitted to the store.
    pub fn overwritten(&mut self, chunk: ChunkId, blocks: &Range<u32>) {
        if let Some(Job { piece: Some(piece), .. }) = self.jobs.get_mut(&chunk)
            && overlaps(&piece.blocks, blocks)
            && !on(Mutant::RepairOverNewer)
        {
            piece.overwritten.push(blocks.clone());
        }
    }

    /// Begins the next pieces.
    pub fn start(&mut self, world: &impl Surroundings) {
        while self.running < MAX_RUNNING {
            let may_scan = self.running == 0;
            let next = self.urgent.pop_front().or_else(|| may_scan.then(|| self.scans.pop_front()).flatten());
            let Some(chunk) = next else { return };
            let Some(job) = self.jobs.get_mut(&chunk).filter(|job| job.piece.is_none()) else { continue };
            let Some(mut donors) = world.donors(chunk) else { continue }; // See `wake`.
            donors.retain(|donor| !job.silent.contains(&donor.addr));
            donors.reverse();
            let is_urgent = !job.urgent.is_empty();
            let first = job.urgent.pop().or_else(|| {
                let first = world.next_allocated(chunk, job.scan_from?)? / PIECE_BLOCKS * PIECE_BLOCKS;
                job.scan_from = Some(first + PIECE_BLOCKS);
                Some(first)
            });
            let Some(first) = first else {
                let Job { repaired, has_failed, .. } = *job;
                self.jobs.remove(&chunk);
                self.steps.push((chunk, Step::Finished { repaired, has_failed }));
                continue;
            };
            self.last_request += 1;
            let (request, blocks) = (self.last_request, first..first + PIECE_BLOCKS);
            job.piece = Some(Piece {
                request,
                stage: Stage::ReadingChecksums,
                blocks: blocks.clone(),
                is_urgent,
                recorded: BlockCrcs::new(),
                bad: Vec::new(),
                overwritten: Vec::new(),
                donors,
                with_other_version: Vec::new(),
                takes_other_version: false,
            });
            self.running += 1;
            self.steps.push((chunk, Step::ReadChecksums { request, blocks }));
        }
    }

    /// Whether the repair of the chunk waits for the answer to this request.
    pub fn awaits(&self, chunk: ChunkId, request: u64) -> bool {
        self.jobs.get(&chunk).and_then(|job| job.piece.as_ref()).is_some_and(|piece| piece.request == request)
    }

    fn piece(&mut self, chunk: ChunkId, request: u64) -> Option<&mut Piece> {
        self.jobs.get_mut(&chunk)?.piece.as_mut().filter(|piece| piece.request == request)
    }

    /// A local operation has ended: with the checksums that it read, or with the reason for its failure.
    pub fn local_done(
        &mut self,
        chunk: ChunkId,
        request: u64,
        result: Result<BlockCrcs, String>,
        now: Timestamp,
    ) {
        let Some(piece) = self.piece(chunk, request) else { return };
        let crcs = match result {
            Ok(crcs) => crcs,
            Err(reason) => return self.end_piece(chunk, Some(reason)),
        };
        match piece.stage {
            Stage::ReadingChecksums => {
                (piece.recorded, piece.stage) = (crcs, Stage::ReadingData);
                let blocks = piece.blocks.clone();
                self.steps.push((chunk, Step::ReadData { request, blocks }));
            }
            Stage::ReadingData => {
                let read = piece.blocks.clone().zip(crcs.iter().zip(&piece.recorded));
                let unreadable =
                    read.filter(|(_, (read, recorded))| **read == BlockCrc::GONE && read != recorded);
                piece.bad = unreadable.map(|(block, _)| block).collect();
                self.ask_next_donor(chunk, now);
            }
            Stage::Replacing { writes: 1 } => self.ask_next_donor(chunk, now),
            Stage::Replacing { writes } => piece.stage = Stage::Replacing { writes: writes - 1 },
            Stage::Fetching { .. } => unreachable!("a fetch has a request of its own"),
        }
    }

    fn ask_next_donor(&mut self, chunk: ChunkId, now: Timestamp) {
        let job = self.jobs.get_mut(&chunk).expect("its piece runs");
        let piece = job.piece.as_mut().expect("it runs");
        piece.bad.retain(|block| !piece.overwritten.iter().any(|written| written.contains(block)));
        let (Some(&first), Some(&last)) = (piece.bad.first(), piece.bad.last()) else {
            return self.end_piece(chunk, None);
        };
        if piece.donors.is_empty() && !std::mem::replace(&mut piece.takes_other_version, true) {
            piece.donors = std::mem::take(&mut piece.with_other_version);
        }
        let Some(from) = piece.donors.pop() else {
            let reason =
                format!("chunk {chunk} block {first}: damaged, and no other replica has supplied it");
            return self.end_piece(chunk, Some(reason));
        };
        self.last_request += 1;
        (piece.request, piece.stage) = (self.last_request, Stage::Fetching { from, since: now });
        self.steps.push((chunk, Step::Fetch { request: piece.request, from, blocks: first..last + 1 }));
    }

    /// A donor has answered, with `None` if it has nothing to give.
    pub fn fetched(&mut self, chunk: ChunkId, request: u64, donation: Option<Donation>, now: Timestamp) {
        let Some(piece) = self.piece(chunk, request) else { return };
        let Stage::Fetching { from, .. } = piece.stage else { return };
        let asked = piece.bad[0]..piece.bad[piece.bad.len() - 1] + 1;
        let Some(Donation { data, crcs, is_same_version, may_differ }) =
            donation.filter(|d| d.crcs.len() == asked.len())
        else {
            return self.ask_next_donor(chunk, now);
        };
        let offered = |block: u32| crcs[(block - asked.start) as usize];
        let is_undecided = |block: &u32| may_differ.iter().any(|blocks| blocks.contains(block));
        let is_right = |block: &mut u32| {
            let recorded = piece.recorded[(*block - piece.blocks.start) as usize];
            let is_current = offered(*block) == recorded
                || recorded == LOST && is_same_version
                || piece.takes_other_version && is_undecided(block)
                || on(Mutant::RepairFromAnybody);
            let is_newer_here = piece.overwritten.iter().any(|written| written.contains(block));
            is_current && offered(*block) != BlockCrc::GONE && !is_newer_here
        };
        let right: Vec<u32> = piece.bad.extract_if(.., is_right).collect();
        if piece.bad.iter().any(is_undecided) {
            piece.with_other_version.push(from);
        }
        let runs = |holes: bool| {
            let of_kind = right.iter().filter(|block| (offered(**block) == BlockCrc::HOLE) == holes);
            merged(of_kind.map(|block| *block..block + 1).collect()).into_iter().map(move |run| (run, holes))
        };
        let runs: Vec<(Range<u32>, bool)> = runs(false).chain(runs(true)).collect();
        if runs.is_empty() {
            return self.ask_next_donor(chunk, now);
        }
        piece.stage = Stage::Replacing { writes: runs.len() };
        self.jobs.get_mut(&chunk).expect("its piece runs").repaired += right.len() as u32;
        for (blocks, is_hole) in runs {
            let part = (blocks.start - asked.start) as usize..(blocks.end - asked.start) as usize;
            let bytes = part.start * BLOCK_BYTES..part.end * BLOCK_BYTES;
            let data = (!is_hole).then(|| (data.slice(bytes), BlockCrcs::from_slice(&crcs[part])));
            self.steps.push((chunk, Step::Replace { request, blocks, data }));
        }
    }

    /// Skips donors that have not answered in time, and `down`, whose connection is lost.
    pub fn skip_silent(&mut self, down: Option<SocketAddr>, now: Timestamp) {
        if self.running == 0 {
            return;
        }
        let mut late = Vec::new();
        for (chunk, job) in &mut self.jobs {
            if let Some(Piece { stage: Stage::Fetching { from, since }, .. }) = job.piece
                && (down == Some(from.addr) || now.since(since) >= FETCH_TIMEOUT)
            {
                job.silent.push(from.addr);
                late.push(*chunk);
            }
        }
        late.into_iter().for_each(|chunk| self.ask_next_donor(chunk, now));
    }

    fn end_piece(&mut self, chunk: ChunkId, failure: Option<String>) {
        let job = self.jobs.get_mut(&chunk).expect("its piece runs");
        let piece = job.piece.take().expect("it runs");
        self.running -= 1;
        match failure {
            Some(reason) if !std::mem::replace(&mut job.has_failed, true) => {
                self.steps.push((chunk, Step::Failed { reason }));
            }
            None if piece.is_urgent && job.repaired > 0 => self.steps.push((chunk, Step::Unblocked)),
            _ => {}
        }
        // A scan that has begun ends before the next one begins.
        if job.urgent.is_empty() { self.scans.push_front(chunk) } else { self.urgent.push_back(chunk) }
    }
}
