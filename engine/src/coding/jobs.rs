//! The jobs that the master has given this shard. A job works in steps: each makes some calls, and the next one gets all
//! their answers. Between its pieces a job rests, and [`Pace`] says when it goes on.
//!
//! Invariants:
//! - a chunk or fragment has one job at a time;
//! - the master hears how each job has ended, unless it has replaced the job or lost the session.

use super::calls::{Answer, BLOCK, Blocks, Calls, OWN, Waiter, head_for, without_data};
use super::convert::Convert;
use super::gather::{Gathers, fetch};
use super::overlay::{Layer, Op, Overlays};
use super::pace::{JobPace, Pace};
use super::reads::Reads;
use super::rebase::Rebase;
use super::rebuild::Rebuild;
use super::seal::Seal;
use super::share::SharingThaw;
use super::stats::{CodingStats, JobStep};
use super::table::Table;
use crate::disk_time::Share;
use shards::{Buf, Timestamp};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;
use wire::coding::{BlockSet, CodingReport, Conversion, JobEnd, PlacedBase, SealOrder, Span};
use wire::extents::Listing;
use wire::time_slice::TimeSlice;
use wire::{ChunkId, DataMeta, Epoch, Frame, Kind, LeaseId, Status, flags};

/// A job rests for this long after a request for a fork of its chunk. The master repeats that request sooner.
const FORK_PAUSE: Duration = Duration::from_millis(700);
/// The most blocks whose checksums the store tells at once.
pub(super) const MAX_SUMS: u32 = 4096;

pub(super) enum Next {
    /// For the answers to the calls of this step, of which there may be none.
    Wait,
    Rest,
    End(JobEnd),
}

/// The parts that jobs use.
pub(super) struct Tools<'a> {
    pub calls: &'a mut Calls,
    pub overlays: &'a mut Overlays,
    pub reads: &'a mut Reads,
    pub gathers: &'a mut Gathers,
}

/// Makes the calls of one step.
pub(super) struct Step<'a, 't> {
    tools: &'a mut Tools<'t>,
    /// The chunk or fragment of the job.
    id: (ChunkId, Epoch),
    number: u64,
    calls: usize,
    bytes: u64,
}

impl Step<'_, '_> {
    fn waiter(&mut self) -> Waiter {
        self.calls += 1;
        Waiter::Job { subject: self.id.0, number: self.number, part: self.calls - 1 }
    }

    fn submit(&mut self, op: impl FnOnce(Waiter) -> Op) {
        let op = op(self.waiter());
        self.tools.overlays.submit(self.tools.calls, self.tools.reads, self.id, op);
    }

    pub fn layer(&self) -> Result<Option<&Layer>, Status> {
        self.tools.overlays.layer(self.id)
    }

    /// Reads blocks of the overlay, or only their checksums.
    pub fn look(&mut self, blocks: &Range<u32>, with_data: bool) {
        let head = head_for(Kind::Read, self.id, blocks, if with_data { 0 } else { flags::NO_DATA });
        self.submit(|waiter| Op::Read(waiter, without_data(head)));
    }

    fn listing_question(&self) -> Frame {
        let head = head_for(Kind::Read, self.id, &(0..1), flags::NO_DATA | flags::EXTENTS);
        let meta = DataMeta { crcs: Listing::question(None).encode(), ..DataMeta::default() };
        Frame::data(head, &meta, Buf::empty())
    }

    /// Lists the extents of the overlay.
    pub fn list_extents(&mut self) {
        let question = self.listing_question();
        self.submit(|waiter| Op::Read(waiter, question));
    }

    /// Lists the extents of the overlay together with those that it reads from its base.
    pub fn list_contents(&mut self) {
        self.ask_as_client(self.listing_question());
    }

    /// Reads blocks of the chunk through its overlay and its base.
    pub fn read(&mut self, blocks: &Range<u32>) {
        self.ask_as_client(without_data(head_for(Kind::Read, self.id, blocks, 0)));
    }

    fn ask_as_client(&mut self, frame: Frame) {
        let waiter = self.waiter();
        let frame = self.tools.calls.open(waiter, None, frame);
        self.tools.overlays.submit(self.tools.calls, self.tools.reads, self.id, Op::Client(OWN, frame));
    }

    /// Writes blocks of the overlay, or without `data` discards them.
    pub fn change(&mut self, blocks: &Range<u32>, data: Option<Blocks>) {
        self.tools.calls.stats.overlay_copy_bytes +=
            data.as_ref().map_or(0, |blocks| blocks.data.len() as u64);
        let frame = match data {
            Some(data) => data.into_frame(head_for(Kind::Write, self.id, blocks, 0), LeaseId(0)),
            None => without_data(head_for(Kind::Discard, self.id, blocks, 0)),
        };
        self.submit(|waiter| Op::Change(waiter, frame));
    }

    /// See [`Op::Share`].
    pub fn share(&mut self, offer: Listing) {
        self.tools.calls.stats.offers += 1;
        self.submit(|waiter| Op::Share(waiter, Box::new(offer)));
    }

    /// Reads this shard's replica of another chunk. The answer has that replica's last sequence and watermark.
    pub fn fetch_replica(&mut self, chunk: ChunkId, blocks: &Range<u32>) {
        self.bytes += blocks.len() as u64 * u64::from(BLOCK);
        self.ask(None, Frame::bare(head_for(Kind::Fetch, (chunk, Epoch(0)), blocks, 0)));
    }

    pub fn attach(&mut self, layer: Layer) {
        self.submit(|waiter| Op::Attach(waiter, layer));
    }

    /// See [`Op::Switch`].
    pub fn switch(&mut self, layer: Layer, with_data: BlockSet) {
        self.submit(|waiter| Op::Switch(waiter, layer, with_data));
    }

    pub fn detach(&mut self) {
        self.submit(Op::Detach);
    }

    pub fn read_table(&mut self, placed: &Arc<PlacedBase>) {
        let waiter = self.waiter();
        self.tools.gathers.read_table(self.tools.calls, waiter, placed);
    }

    pub fn gather(&mut self, placed: &Arc<PlacedBase>, table: &Arc<Table>, span: Span) {
        self.bytes += span.blocks.len() as u64 * u64::from(BLOCK);
        let waiter = self.waiter();
        self.tools.gathers.read(self.tools.calls, waiter, placed, table, span);
    }

    /// Like [`Step::gather`], for blocks as a fragment stores them.
    pub fn gather_stored(&mut self, placed: &Arc<PlacedBase>, table: &Arc<Table>, span: Span) {
        self.bytes += span.blocks.len() as u64 * u64::from(BLOCK);
        let waiter = self.waiter();
        self.tools.gathers.read_stored(self.tools.calls, waiter, placed, table, span, None);
    }

    /// `at`: `None` for this shard.
    fn ask(&mut self, at: Option<SocketAddr>, frame: Frame) {
        let waiter = self.waiter();
        match at {
            Some(addr) => self.tools.calls.ask(waiter, addr, frame),
            None => self.tools.calls.ask_here(waiter, frame),
        }
    }

    pub fn fetch(&mut self, at: Option<SocketAddr>, fragment: ChunkId, blocks: &Range<u32>) {
        self.ask(at, fetch(fragment, blocks, flags::FILL));
    }

    /// The checksums of blocks of this shard's fragment.
    pub fn sums(&mut self, blocks: &Range<u32>) {
        self.ask(None, Frame::bare(head_for(Kind::Sums, self.id, blocks, 0)));
    }

    /// Writes blocks of this shard's fragment, or without `data` makes holes of them. It may use reserved space.
    pub fn put(&mut self, fragment: ChunkId, blocks: &Range<u32>, data: Option<Blocks>) {
        let head = head_for(Kind::PutFragment, (fragment, Epoch::OF_FRAGMENTS), blocks, flags::FILL);
        self.ask(None, data.map_or_else(|| without_data(head), |data| data.into_frame(head, LeaseId(0))));
    }

    /// Writes blocks of a new base's fragment.
    pub fn put_sealed(
        &mut self,
        at: SocketAddr,
        fragment: ChunkId,
        blocks: &Range<u32>,
        data: Blocks,
        uses_reserve: bool,
    ) {
        let reserve = if uses_reserve { flags::FILL } else { 0 };
        let head = head_for(Kind::PutFragment, (fragment, Epoch::OF_FRAGMENTS), blocks, reserve);
        self.bytes += u64::from(head.length_bytes);
        self.tools.calls.stats.sealed_bytes += u64::from(head.length_bytes);
        self.ask(Some(at), data.into_frame(head, LeaseId(0)));
    }
}

/// These positions within a piece, as blocks.
pub(super) fn within(piece: &Range<u32>, run: &Range<usize>) -> Range<u32> {
    piece.start + run.start as u32..piece.start + run.end as u32
}

enum Work {
    Seal(Seal),
    Convert(Convert),
    SharingThaw(Box<SharingThaw>),
    Rebase(Box<Rebase>),
    Rebuild(Rebuild),
}

impl Work {
    fn next_step(&self) -> JobStep {
        match self {
            Work::Seal(seal) => ("seal", seal.awaited()),
            Work::Convert(convert) => (convert.name(), convert.awaited()),
            Work::SharingThaw(thaw) => ("thaw", thaw.awaited()),
            Work::Rebase(rebase) => ("rebase", rebase.awaited()),
            Work::Rebuild(rebuild) => ("rebuild", rebuild.awaited()),
        }
    }

    fn count(&self, next: &Next, stats: &mut CodingStats) {
        let (job, awaited) = self.next_step();
        match (next, self) {
            (Next::Rest, _) => return,
            (Next::End(JobEnd::Sealed(_)), _) => stats.seals += 1,
            (Next::End(JobEnd::Rebuilt { blocks: blocks @ 1.. }), _) => {
                stats.rebuilds += 1;
                stats.rebuilt_bytes += u64::from(*blocks) * wire::BLOCK_BYTES as u64;
            }
            (Next::End(JobEnd::Counted(found)), Work::Convert(convert)) if convert.has_goal() => {
                *if found.base.is_some() { &mut stats.attaches } else { &mut stats.thaws } += 1
            }
            (Next::End(JobEnd::Counted(_)), Work::SharingThaw(_)) => stats.thaws += 1,
            (Next::End(JobEnd::Counted(_)), Work::Rebase(_)) => stats.rebases += 1,
            _ => {}
        }
        stats.steps += 1;
        stats.last_step = (job, if matches!(next, Next::Wait) { awaited } else { "end" });
    }
}

enum Activity {
    /// The job that has rested longest goes on first.
    Resting {
        since: Timestamp,
    },
    Waiting {
        piece_began: Timestamp,
        bytes: u64,
        answers: Vec<Option<Answer>>,
    },
}

struct Job {
    number: u64,
    epoch: Epoch,
    pace: JobPace,
    paused_until: Timestamp,
    work: Work,
    activity: Activity,
}

#[derive(Default)]
pub(super) struct Jobs {
    by_subject: BTreeMap<ChunkId, Job>,
    pub pace: Pace,
}

impl Jobs {
    pub fn len(&self) -> usize {
        self.by_subject.len()
    }

    pub fn clear(&mut self) {
        self.by_subject.clear();
    }

    pub fn convert(
        &mut self,
        calls: &mut Calls,
        number: u64,
        (chunk, epoch): (ChunkId, Epoch),
        conversion: Conversion,
    ) {
        // A measurement is one request, and a recovery waits for it.
        let is_urgent = matches!(conversion, Conversion::Measure);
        let work = match conversion {
            _ if !epoch.may_have_base() => None,
            Conversion::Seal { base, encoding, places, min_blocks } => {
                Seal::new(SealOrder::plain(base, encoding, places, min_blocks)).map(Work::Seal)
            }
            Conversion::SealCompressed { base, encoding, places, min_blocks, compression } => {
                let plain = SealOrder::plain(base, encoding, places, min_blocks);
                Seal::new(SealOrder { compression: Some(compression), ..plain }).map(Work::Seal)
            }
            Conversion::SealAsOrdered(order) => Seal::new(*order).map(Work::Seal),
            Conversion::ThawShared(thaw) => SharingThaw::new(*thaw).map(Box::new).map(Work::SharingThaw),
            Conversion::Attach(placed) => Convert::attach(placed).map(Work::Convert),
            Conversion::Thaw(placed) => Convert::thaw(placed).map(Work::Convert),
            Conversion::Measure => Some(Work::Convert(Convert::measure())),
            Conversion::Rebase(change) => Rebase::new(*change).map(Box::new).map(Work::Rebase),
        };
        self.add(calls, number, (chunk, epoch), is_urgent, work);
    }

    pub fn rebuild(
        &mut self,
        calls: &mut Calls,
        number: u64,
        placed: PlacedBase,
        fragment: usize,
        is_deep: bool,
        is_urgent: bool,
    ) {
        let id = (ChunkId(placed.base.id.0.wrapping_add(fragment as u64)), Epoch::OF_FRAGMENTS);
        self.add(calls, number, id, is_urgent, Rebuild::new(placed, fragment, is_deep).map(Work::Rebuild));
    }

    fn add(
        &mut self,
        calls: &mut Calls,
        number: u64,
        (subject, epoch): (ChunkId, Epoch),
        is_urgent: bool,
        work: Option<Work>,
    ) {
        let Some(work) = work else {
            return calls
                .report(CodingReport::Ended { job: number, end: JobEnd::Failed("a malformed job".into()) });
        };
        let activity = Activity::Resting { since: Timestamp(0) };
        let pace = JobPace::new(is_urgent.then_some(Share::ALL));
        self.by_subject
            .insert(subject, Job { number, epoch, pace, paused_until: Timestamp(0), work, activity });
    }

    pub fn set_share(&mut self, fragment: ChunkId, share: Share) {
        if let Some(job) =
            self.by_subject.get_mut(&fragment).filter(|job| matches!(job.work, Work::Rebuild(_)))
        {
            job.pace.share = Some(share);
        }
    }

    /// A backfill of the same chunk has a share of its own.
    pub fn set_conversion_share(&mut self, chunk: ChunkId, share: Share) {
        if let Some(job) = self.by_subject.get_mut(&chunk).filter(|job| job.pace.share.is_none()) {
            job.pace.share = Some(share);
        }
    }

    pub fn told_by_source(&mut self, subject: ChunkId, slice: TimeSlice, now: Timestamp) {
        if let Some(job) = self.by_subject.get_mut(&subject) {
            job.pace.told_there(slice, now);
        }
    }

    pub fn pause(&mut self, chunk: ChunkId, now: Timestamp) {
        if let Some(job) = self
            .by_subject
            .get_mut(&chunk)
            .filter(|job| matches!(job.work, Work::Convert(_) | Work::SharingThaw(_) | Work::Rebase(_)))
        {
            job.paused_until = now.after(FORK_PAUSE);
        }
    }

    pub fn cancel(&mut self, calls: &mut Calls, subject: ChunkId) {
        if let Some(job) = self.by_subject.remove(&subject) {
            calls.report(CodingReport::Ended {
                job: job.number,
                end: JobEnd::Failed("it was deleted".into()),
            });
        }
    }

    /// Begins the next piece of a job, if one may. Returns whether it did.
    pub fn resume_one(&mut self, mut tools: Tools<'_>) -> bool {
        let now = tools.calls.now;
        let is_alone = self.by_subject.values().all(|job| matches!(job.activity, Activity::Resting { .. }));
        let may_go_on = |(subject, job): (&ChunkId, &Job)| match job.activity {
            Activity::Resting { since }
                if now >= job.paused_until && self.pace.may_begin(&job.pace, is_alone, now) =>
            {
                Some((since, *subject))
            }
            _ => None,
        };
        let Some((_, subject)) = self.by_subject.iter().filter_map(may_go_on).min() else { return false };
        self.by_subject.get_mut(&subject).expect("just seen").pace.slices.begin(now);
        self.step(&mut tools, subject, now, 0, Vec::new());
        true
    }

    pub fn on_answer(
        &mut self,
        mut tools: Tools<'_>,
        subject: ChunkId,
        number: u64,
        part: usize,
        answer: Answer,
    ) {
        let Some(job) = self.by_subject.get_mut(&subject).filter(|job| job.number == number) else {
            return; // It was replaced or cancelled.
        };
        let Activity::Waiting { piece_began, bytes, answers } = &mut job.activity else {
            unreachable!("a job rests before all its calls are answered")
        };
        if let Some(slice) = answer.as_ref().ok().and_then(|frame| TimeSlice::of(&frame.head)) {
            job.pace.told_here(slice, tools.calls.now);
        }
        answers[part] = Some(answer);
        if answers.iter().all(Option::is_some) {
            let (began, bytes, answers) = (*piece_began, *bytes, answers.drain(..).flatten().collect());
            self.step(&mut tools, subject, began, bytes, answers);
        }
    }

    fn step(
        &mut self,
        tools: &mut Tools<'_>,
        subject: ChunkId,
        piece_began: Timestamp,
        bytes: u64,
        mut answers: Vec<Answer>,
    ) {
        let (job, now) =
            (self.by_subject.get_mut(&subject).expect("the caller has seen it"), tools.calls.now);
        let mut step = Step { tools, id: (subject, job.epoch), number: job.number, calls: 0, bytes };
        let next = loop {
            let answers = std::mem::take(&mut answers);
            let next = match &mut job.work {
                Work::Seal(seal) => seal.step(&mut step, answers),
                Work::Convert(convert) => convert.step(&mut step, answers),
                Work::SharingThaw(thaw) => thaw.step(&mut step, answers),
                Work::Rebase(rebase) => rebase.step(&mut step, answers),
                Work::Rebuild(rebuild) => rebuild.step(&mut step, answers),
            };
            if !matches!(next, Ok(Next::Wait)) || step.calls > 0 {
                break next.unwrap_or_else(|status| Next::End(JobEnd::Failed(status.to_string())));
            }
        };
        job.work.count(&next, &mut step.tools.calls.stats);
        match next {
            Next::Wait => {
                job.activity =
                    Activity::Waiting { piece_began, bytes: step.bytes, answers: vec![None; step.calls] }
            }
            Next::Rest => {
                assert_eq!(step.calls, 0, "a job rests with calls in progress");
                job.activity = Activity::Resting { since: now };
                self.pace.piece_ended(&mut job.pace, piece_began, step.bytes, now);
            }
            Next::End(end) => {
                tools.calls.report(CodingReport::Ended { job: job.number, end });
                self.by_subject.remove(&subject);
            }
        }
    }
}
