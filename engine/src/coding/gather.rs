//! Reads blocks of one fragment. If its server fails, is late, or lacks some, they are decoded from the others, block by
//! block, so damage in different blocks of many fragments loses nothing. The blocks of a compressed base are then unpacked.
//!
//! Invariant: every block of an answer matches the table, or is [`BlockCrc::GONE`] because all servers have answered and
//! too few have it.

use super::calls::{Answer, Blocks, Calls, Waiter, bytes_of, head_for};
use super::table::Table;
use erasure::Code;
use shards::mutant::{Mutant, on};
use shards::{BufMut, Timestamp};
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;
use wire::coding::{CodingReport, Encoding, Packing, PlacedBase, Span};
use wire::{BlockCrc, ChunkId, CsId, Epoch, Frame, Head, Kind, LeaseId, Status, flags};

/// After this time without an answer, other fragments are asked too: for a client, and for a job.
const HEDGE_AFTER: Duration = Duration::from_millis(30);
const HEDGE_JOB_AFTER: Duration = Duration::from_millis(500);
/// The master hears of a bad fragment once in this time.
const REPORT_AGAIN: Duration = Duration::from_secs(5);

enum Source {
    Unasked,
    Asked(Timestamp),
    Late,
    /// It may have the blocks.
    Unreachable,
    /// For each block, whether it matches the table.
    Answered(Blocks, Vec<bool>),
    Lacking,
}

impl Source {
    fn has(&self, nth: usize) -> Option<&Blocks> {
        if let Source::Answered(blocks, good) = self { good[nth].then_some(blocks) } else { None }
    }
}

struct Gather {
    waiter: Waiter,
    placed: Arc<PlacedBase>,
    /// `None`: the table itself is wanted, of which every fragment has a copy.
    table: Option<Arc<Table>>,
    span: Span,
    /// The blocks of the chunk that are to be unpacked from the span.
    packed: Option<Range<u32>>,
    sources: Vec<Source>,
}

#[derive(Default)]
pub(super) struct Gathers {
    open: BTreeMap<u64, Gather>,
    reported_at: BTreeMap<ChunkId, Timestamp>,
    codes: BTreeMap<Encoding, Code>,
}

impl Gathers {
    pub fn len(&self) -> usize {
        self.open.len()
    }

    /// The subject of the job that waits for this read.
    pub fn job_of(&self, id: u64) -> Option<ChunkId> {
        if let Waiter::Job { subject, .. } = self.open.get(&id)?.waiter { Some(subject) } else { None }
    }

    /// The answer has a payload that [`Table::parse`] accepts, or is an error.
    pub fn read_table(&mut self, calls: &mut Calls, waiter: Waiter, placed: &Arc<PlacedBase>) {
        let fragment = placed.places.iter().position(|place| Some(place.addr) == calls.me).unwrap_or(0);
        let span = Span { fragment, blocks: placed.base.geometry.table() };
        let sources = placed.places.iter().map(|_| Source::Unasked).collect();
        self.begin(
            calls,
            Gather { waiter, placed: placed.clone(), table: None, span, packed: None, sources },
        );
    }

    /// Reads blocks of the chunk, by the span that the base's geometry gives for them.
    pub fn read(
        &mut self,
        calls: &mut Calls,
        waiter: Waiter,
        placed: &Arc<PlacedBase>,
        table: &Arc<Table>,
        span: Span,
    ) {
        let Some(packing) = table.packing() else {
            return self.read_stored(calls, waiter, placed, table, span, None);
        };
        let first = placed.base.geometry.block_at(span.fragment, span.blocks.start);
        let blocks = first..first + span.blocks.len() as u32;
        let stored = packing.locate(&blocks);
        self.read_stored(calls, waiter, placed, table, stored.span, (!stored.is_raw).then_some(blocks));
    }

    /// Reads blocks as a fragment stores them. With `packed`, the answer has those blocks of the chunk in their place.
    pub fn read_stored(
        &mut self,
        calls: &mut Calls,
        waiter: Waiter,
        placed: &Arc<PlacedBase>,
        table: &Arc<Table>,
        span: Span,
        packed: Option<Range<u32>>,
    ) {
        let count = span.blocks.len();
        let source =
            |fragment| match table.of(fragment, &span.blocks).iter().all(|crc| *crc == BlockCrc::HOLE) {
                true => Source::Answered(Blocks::holes(count), vec![true; count]),
                false => Source::Unasked,
            };
        let sources = (0..placed.places.len()).map(source).collect();
        self.begin(
            calls,
            Gather { waiter, placed: placed.clone(), table: Some(table.clone()), span, packed, sources },
        );
    }

    fn begin(&mut self, calls: &mut Calls, gather: Gather) {
        let id = calls.next_id();
        self.open.insert(id, gather);
        self.advance(calls, id);
    }

    pub fn on_answer(&mut self, calls: &mut Calls, id: u64, fragment: usize, answer: Answer) {
        let Some(gather) = self.open.get_mut(&id) else { return }; // Other fragments were faster.
        let source = gather.judge(fragment, answer);
        let is_bad = match &source {
            Source::Answered(_, good) => good.contains(&false),
            other => matches!(other, Source::Lacking),
        };
        gather.sources[fragment] = source;
        let fragment = gather.placed.base.fragment(fragment);
        if is_bad && !self.reported_at.contains_key(&fragment) {
            self.reported_at.insert(fragment, calls.now);
            calls.report(CodingReport::Suspect { fragment });
        }
        self.advance(calls, id);
    }

    /// Asks further fragments in place of those that are late.
    pub fn hedge(&mut self, calls: &mut Calls) {
        self.reported_at.retain(|_, at| calls.now.since(*at) < REPORT_AGAIN);
        let mut late = Vec::new();
        for (id, gather) in &mut self.open {
            let timeout = if gather.is_of_job() { HEDGE_JOB_AFTER } else { HEDGE_AFTER };
            for (source, place) in gather.sources.iter_mut().zip(&gather.placed.places) {
                if matches!(source, Source::Asked(at) if calls.now.since(*at) > timeout) {
                    *source = Source::Late;
                    calls.avoid(place.addr);
                    late.push(*id);
                }
            }
        }
        late.dedup();
        late.into_iter().for_each(|id| self.advance(calls, id));
    }

    fn advance(&mut self, calls: &mut Calls, id: u64) {
        let gather = self.open.get_mut(&id).expect("the caller has seen it");
        let lacking = gather.lacking();
        if lacking > 0 && gather.ask_more(calls, id, lacking) {
            return;
        }
        let gather = self.open.remove(&id).expect("just seen");
        let answer = match lacking > 0 && gather.sources.iter().any(|s| matches!(s, Source::Unreachable)) {
            true => Err(Status::Busy),
            false => {
                let encoding = gather.placed.base.geometry.encoding;
                let new = || Code::new(encoding.data.into(), encoding.parity.into());
                gather.result(self.codes.entry(encoding).or_insert_with(new), &mut calls.stats.decoded_blocks)
            }
        };
        let answer = match gather.table.as_deref().and_then(Table::packing).zip(gather.packed.as_ref()) {
            Some((packing, blocks)) => {
                calls.stats.unpacked_blocks += blocks.len() as u64;
                answer.map(|stored| unpacked(packing, blocks, &stored))
            }
            None => answer,
        };
        calls.answer(
            gather.waiter,
            answer.map(|blocks| blocks.into_frame(Head::new(Kind::Fetched, 0), LeaseId(0))),
        );
    }
}

impl Gather {
    fn is_of_job(&self) -> bool {
        matches!(self.waiter, Waiter::Job { .. } | Waiter::Read { is_of_job: true, .. })
    }

    /// So many fragments give one that is not among them.
    fn quorum(&self) -> usize {
        if self.table.is_some() { self.placed.base.geometry.encoding.data.into() } else { 1 }
    }

    fn judge(&self, fragment: usize, answer: Answer) -> Source {
        let count = self.span.blocks.len();
        match (Blocks::of_answer(answer, count), &self.table) {
            (Ok(blocks), Some(_)) if on(Mutant::TrustAnyFragment) => {
                Source::Answered(blocks, vec![true; count])
            }
            (Ok(blocks), Some(table)) => {
                let good = table.matches(fragment, &self.span.blocks, &blocks);
                Source::Answered(blocks, good)
            }
            (Ok(blocks), None) if Table::parse(&self.placed.base, &blocks.data).is_some() => {
                Source::Answered(blocks, vec![true; count])
            }
            (Err(Status::Busy | Status::ShuttingDown), _) => Source::Unreachable,
            _ => Source::Lacking,
        }
    }

    /// How many more fragments the block needs that is worst off.
    fn lacking(&self) -> usize {
        let missing =
            (0..self.span.blocks.len()).filter(|nth| self.sources[self.span.fragment].has(*nth).is_none());
        let holders = |nth| self.sources.iter().filter(|source| source.has(nth).is_some()).count();
        missing.map(|nth| self.quorum().saturating_sub(holders(nth))).max().unwrap_or(0)
    }

    /// Returns whether an answer is awaited.
    fn ask_more(&mut self, calls: &mut Calls, id: u64, lacking: usize) -> bool {
        let (wanted, places) = (self.span.fragment, &self.placed.places);
        for (source, place) in self.sources.iter_mut().zip(places) {
            if place.cs == CsId(0) && matches!(source, Source::Unasked) {
                *source = Source::Lacking; // Its server has left the cluster.
            }
        }
        let mut unasked: Vec<usize> =
            (0..places.len()).filter(|nth| matches!(self.sources[*nth], Source::Unasked)).collect();
        unasked.sort_by_key(|nth| {
            (calls.is_avoided(places[*nth].addr), *nth != wanted, Some(places[*nth].addr) != calls.me)
        });
        let asked = self.sources.iter().filter(|source| matches!(source, Source::Asked(_))).count();
        let more = match self.sources[wanted] {
            Source::Unasked if !calls.is_avoided(places[wanted].addr) => 1,
            Source::Asked(_) => 0,
            _ => lacking.saturating_sub(asked),
        };
        let background = if self.is_of_job() { flags::FILL } else { 0 };
        for fragment in unasked.into_iter().take(more) {
            self.sources[fragment] = Source::Asked(calls.now);
            let frame = fetch(self.placed.base.fragment(fragment), &self.span.blocks, background);
            calls.ask(Waiter::Gather { id, fragment }, places[fragment].addr, frame);
        }
        self.sources.iter().any(|source| matches!(source, Source::Asked(_) | Source::Late))
    }

    fn result(&self, code: &Code, decoded_blocks: &mut u64) -> Result<Blocks, Status> {
        let (wanted, count) = (self.span.fragment, self.span.blocks.len());
        let Some(table) = &self.table else {
            return self.sources.iter().find_map(|source| source.has(0)).cloned().ok_or(Status::Damaged);
        };
        if let Source::Answered(blocks, good) = &self.sources[wanted]
            && !good.contains(&false)
        {
            return Ok(blocks.clone());
        }
        let mut data = BufMut::zeroed(bytes_of(&(0..count)).len());
        let mut crcs: wire::BlockCrcs = table.of(wanted, &self.span.blocks).into();
        let holders = |nth| self.sources.iter().enumerate().filter_map(move |(n, s)| Some((n, s.has(nth)?)));
        let blocks: Vec<usize> = (0..count).collect();
        let holder_ids = |nth: &usize| holders(*nth).map(|(fragment, _)| fragment);
        for run in blocks.chunk_by(|a, b| holder_ids(a).eq(holder_ids(b))) {
            let bytes = bytes_of(&(run[0]..run[0] + run.len()));
            let sources: Vec<(usize, &[u8])> =
                holders(run[0]).map(|(fragment, blocks)| (fragment, &blocks.data[bytes.clone()])).collect();
            match sources.iter().find(|(fragment, _)| *fragment == wanted) {
                Some((_, own)) => data[bytes].copy_from_slice(own),
                None if sources.len() >= self.quorum() => {
                    *decoded_blocks += run.len() as u64;
                    code.decode(&sources[..self.quorum()], &mut [(wanted, &mut data[bytes])])
                }
                None => {}
            }
        }
        for (crc, block) in crcs.iter_mut().zip(data.chunks_mut(shards::BLOCK_BYTES)) {
            if !crc.matches(block) {
                block.fill(0);
                *crc = if *crc == BlockCrc::HOLE { BlockCrc::HOLE } else { BlockCrc::GONE };
            }
        }
        Ok(Blocks { data: data.freeze(), crcs })
    }
}

/// A block is gone if a stored block of its group is, or if the group does not match its own CRC.
fn unpacked(packing: &Packing, blocks: &Range<u32>, stored: &Blocks) -> Blocks {
    let mut data = BufMut::scratch(blocks.len() * shards::BLOCK_BYTES);
    let lost = packing.unpack(blocks, &stored.data, |nth| stored.crcs[nth] != BlockCrc::GONE, &mut data);
    let crc = |(block, data): (u32, &[u8])| match packing.has(block) {
        false => BlockCrc::HOLE,
        true if lost.contains(&block) && !on(Mutant::HideLostGroups) => BlockCrc::GONE,
        true => BlockCrc::of(data),
    };
    Blocks {
        crcs: blocks.clone().zip(data.chunks(shards::BLOCK_BYTES)).map(crc).collect(),
        data: data.freeze(),
    }
}

/// Asks a shard for blocks of a fragment. It marks those that it can't read as gone.
pub(super) fn fetch(fragment: ChunkId, blocks: &Range<u32>, more_flags: u16) -> Frame {
    Frame::bare(head_for(Kind::Fetch, (fragment, Epoch::OF_FRAGMENTS), blocks, more_flags))
}
