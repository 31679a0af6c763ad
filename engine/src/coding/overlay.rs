//! The chunks that are led here and may have a base: the header of each, and the order in which requests reach replication.
//!
//! Requests pass in the order of their arrival, and wait only while the header is read or written. Replication runs those
//! that overlap in that order too. So a job needs no lock: it looks at blocks, and its change is refused if a client has
//! touched them since.
//!
//! Invariants:
//! - `Header::Known` is what all in-sync replicas hold, because only this primary writes the header at this epoch;
//! - a discard hides the base's blocks before it removes the overlay's;
//! - the visible blocks are written before the header that gives them a meaning.

use super::calls::{Answer, BLOCK, Blocks, Calls, Waiter, head_for, without_data};
use super::reads::Reads;
use shards::mutant::{Mutant, on};
use shards::numbers::ByNumber;
use shards::{ConnId, Timestamp};
use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;
use wire::coding::{Base, BlockSet, HEADER_BLOCK, VISIBLE_BLOCK};
use wire::extents::Listing;
use wire::{BlockCrc, ChunkId, DataMeta, Epoch, Frame, Head, Kind, LeaseId, Status, flags};

/// A request that waits for longer is answered with Busy.
const WAIT_TIMEOUT: Duration = Duration::from_secs(2);
const KEEP_IDLE: Duration = Duration::from_secs(60);
const EXPIRE_EVERY: Duration = Duration::from_millis(500);
/// The refusal of a job's change whose blocks a client has touched.
pub(super) const TOUCHED: Status = Status::NotEmpty;

/// A base, and which of its blocks show through the holes of the overlay.
pub(super) struct Layer {
    pub base: Base,
    pub visible: BlockSet,
}

pub(super) enum Op {
    Client(ConnId, Frame),
    /// A job's read.
    Read(Waiter, Frame),
    /// A job's write or discard of blocks that it has looked at.
    Change(Waiter, Frame),
    /// A job's offer of a related clone's extents, which it has looked at. Those that were touched since are left out.
    Share(Waiter, Box<Listing>),
    /// Blocks that were touched since the job has looked at them don't become visible.
    Attach(Waiter, Layer),
    /// An attach in the place of another base. The set has the blocks for which the new one has data. Visible ones among them
    /// stay visible, and the overlay must hold all other visible blocks.
    Switch(Waiter, Layer, BlockSet),
    Detach(Waiter),
}

impl Op {
    fn refuse(self, calls: &mut Calls, status: Status) {
        match self {
            Op::Client(conn, frame) => calls.refuse(conn, &frame.head, status),
            Op::Read(waiter, _)
            | Op::Change(waiter, _)
            | Op::Share(waiter, _)
            | Op::Attach(waiter, _)
            | Op::Switch(waiter, ..)
            | Op::Detach(waiter) => calls.answer(waiter, Err(status)),
        }
    }
}

/// All but the first two wait for an answer of replication.
enum Header {
    /// Also after a write with an unknown outcome.
    Unknown,
    Known(Option<Arc<Layer>>),
    Reading,
    /// The first step of a discard. It may fail, so jobs go by `before`.
    Hiding {
        conn: ConnId,
        discard: Frame,
        before: Arc<Layer>,
        after: Layer,
    },
    Showing(Waiter, Layer),
    /// The last step of a job's Attach, Switch or Detach.
    Naming(Waiter, Option<Layer>),
}

struct Overlay {
    id: (ChunkId, Epoch),
    header: Header,
    waiting: VecDeque<(Op, Timestamp)>,
    /// The blocks that clients have written or discarded since a job has looked at them. `None` without a job.
    touched: Option<BlockSet>,
    used_at: Timestamp,
}

#[derive(Default)]
pub(super) struct Overlays {
    by_chunk: ByNumber<ChunkId, Overlay>,
    expire_at: Timestamp,
}

impl Overlays {
    pub fn epoch(&self, chunk: ChunkId) -> Option<Epoch> {
        self.by_chunk.get(&chunk).map(|overlay| overlay.id.1)
    }

    pub fn waiting(&self) -> usize {
        self.by_chunk.values().map(|overlay| overlay.waiting.len()).sum()
    }

    /// The chunk's base, for a job whose look was just answered. Later discards count as touches.
    pub fn layer(&self, id: (ChunkId, Epoch)) -> Result<Option<&Layer>, Status> {
        match self.by_chunk.get(&id.0).filter(|overlay| overlay.id == id).map(|overlay| &overlay.header) {
            Some(Header::Known(layer)) => Ok(layer.as_deref()),
            Some(Header::Hiding { before, .. }) => Ok(Some(before)),
            _ => Err(Status::Busy),
        }
    }

    pub fn submit(&mut self, calls: &mut Calls, reads: &mut Reads, id: (ChunkId, Epoch), op: Op) {
        assert!(id.1.may_have_base(), "chunk {} at epoch {} has no header", id.0, id.1);
        let overlay = self.by_chunk.entry(id.0).or_insert_with(|| Overlay::new(id));
        if id.1 < overlay.id.1 {
            return op.refuse(calls, Status::OldEpoch);
        }
        if id.1 > overlay.id.1 {
            std::mem::replace(overlay, Overlay::new(id)).fail(calls, Status::OldEpoch);
        }
        overlay.used_at = calls.now;
        overlay.waiting.push_back((op, calls.now));
        overlay.pump(calls, reads);
    }

    pub fn on_answer(&mut self, calls: &mut Calls, reads: &mut Reads, id: (ChunkId, Epoch), answer: Answer) {
        // At a later epoch, those who waited were answered when it began.
        if let Some(overlay) = self.by_chunk.get_mut(&id.0).filter(|overlay| overlay.id == id) {
            overlay.on_answer(calls, answer);
            overlay.pump(calls, reads);
        }
    }

    pub fn expire(&mut self, calls: &mut Calls) {
        let now = calls.now;
        if now < self.expire_at {
            return;
        }
        self.expire_at = now.after(EXPIRE_EVERY);
        self.by_chunk.retain(|_, overlay| {
            let overdue =
                overlay.waiting.iter().take_while(|(_, since)| now.since(*since) > WAIT_TIMEOUT).count();
            overlay.waiting.drain(..overdue).for_each(|(op, _)| op.refuse(calls, Status::Busy));
            !matches!(overlay.header, Header::Unknown | Header::Known(_))
                || now.since(overlay.used_at) < KEEP_IDLE
        });
    }
}

impl Overlay {
    fn new(id: (ChunkId, Epoch)) -> Overlay {
        Overlay {
            id,
            header: Header::Unknown,
            waiting: VecDeque::new(),
            touched: None,
            used_at: Timestamp(0),
        }
    }

    fn fail(&mut self, calls: &mut Calls, status: Status) {
        self.fail_header(calls, status);
        self.waiting.drain(..).for_each(|(op, _)| op.refuse(calls, status));
    }

    fn fail_header(&mut self, calls: &mut Calls, status: Status) {
        match std::mem::replace(&mut self.header, Header::Unknown) {
            Header::Hiding { conn, discard, .. } => calls.refuse(conn, &discard.head, status),
            Header::Showing(waiter, _) | Header::Naming(waiter, _) => calls.answer(waiter, Err(status)),
            Header::Unknown | Header::Known(_) | Header::Reading => {}
        }
    }

    fn ask(&mut self, calls: &mut Calls, frame: Frame, then: Header) {
        calls.ask_here(Waiter::Header { chunk: self.id.0, epoch: self.id.1 }, frame);
        self.header = then;
    }

    fn write_of(&self, block: u32, data: shards::Buf, lease: LeaseId) -> Frame {
        Blocks::of_data(data).into_frame(head_for(Kind::Write, self.id, &(block..block + 1), 0), lease)
    }

    fn both_blocks(&self, kind: Kind) -> Frame {
        without_data(head_for(kind, self.id, &(HEADER_BLOCK..VISIBLE_BLOCK + 1), 0))
    }

    fn pump(&mut self, calls: &mut Calls, reads: &mut Reads) {
        if matches!(self.header, Header::Unknown) && !self.waiting.is_empty() {
            self.ask(calls, self.both_blocks(Kind::Read), Header::Reading);
        }
        while matches!(self.header, Header::Known(_))
            && let Some((op, _)) = self.waiting.pop_front()
        {
            match op {
                Op::Client(conn, frame) => self.start_for_client(calls, reads, conn, frame),
                of_job => self.start_for_job(calls, of_job),
            }
        }
    }

    fn start_for_client(&mut self, calls: &mut Calls, reads: &mut Reads, conn: ConnId, frame: Frame) {
        let Header::Known(layer) = &self.header else { unreachable!("a request waits for the header") };
        let head = frame.head;
        let Some(blocks) = blocks_of(&frame) else { return calls.refuse(conn, &head, Status::BadRequest) };
        if let Some(touched) = self.touched.as_mut().filter(|_| head.kind != Kind::Read) {
            touched.insert(&blocks);
        }
        let shows = |layer: &&Arc<Layer>| head.has(flags::EXTENTS) || layer.visible.intersects(&blocks);
        match (head.kind, layer.as_ref().filter(|layer| head.kind != Kind::Write && shows(layer))) {
            (Kind::Read, Some(layer)) => reads.begin(calls, conn, frame, layer.clone()),
            (Kind::Read, None) if head.has(flags::BASE_MAP) => calls.refuse(conn, &head, Status::Ok),
            (Kind::Discard, Some(before)) if !on(Mutant::DiscardUncoversBase) => {
                let mut after = Layer { base: before.base.clone(), visible: before.visible.clone() };
                after.visible.remove(&blocks);
                // Replication takes lease 0 for that of a job, which no revocation stops.
                let Some((lease, _)) = DataMeta::peek(&frame.meta).filter(|(lease, _)| lease.0 != 0) else {
                    return calls.refuse(conn, &head, Status::LeaseLost);
                };
                let write = self.write_of(VISIBLE_BLOCK, after.visible.to_block(), lease);
                self.ask(
                    calls,
                    write,
                    Header::Hiding { conn, discard: frame, before: before.clone(), after },
                );
            }
            _ => calls.pass(conn, frame),
        }
    }

    fn start_for_job(&mut self, calls: &mut Calls, op: Op) {
        let range = |frame: &Frame| blocks_of(frame).expect("a job stays within the chunk's data");
        match (op, &mut self.touched) {
            (Op::Read(waiter, frame), touched) => {
                // This record may have replaced one that knew of writes to blocks which the job has looked at before.
                let touched = touched.get_or_insert_with(|| BlockSet(vec![u8::MAX; wire::BLOCK_BYTES]));
                if !frame.head.has(flags::EXTENTS) {
                    touched.remove(&range(&frame));
                }
                calls.ask_here(waiter, frame);
            }
            // The job has looked before this record was made.
            (op, None) => op.refuse(calls, Status::Busy),
            (Op::Change(waiter, frame), Some(touched)) => {
                match touched.intersects(&range(&frame)) && !on(Mutant::ConvertOverWrites) {
                    true => calls.answer(waiter, Err(TOUCHED)),
                    false => calls.ask_here(waiter, frame),
                }
            }
            (Op::Share(waiter, mut offer), Some(touched)) => {
                let pairs = offer.extents.iter_mut().zip(touched.extents());
                pairs.filter(|(_, touched)| *touched != 0).for_each(|(extent, _)| extent.same_as = 0);
                let meta = DataMeta { crcs: offer.encode(), ..DataMeta::default() };
                let head = head_for(Kind::Share, self.id, &(0..1), 0);
                calls.ask_here(waiter, Frame::data(head, &meta, shards::Buf::empty()));
            }
            (op @ Op::Attach(..), _) if matches!(self.header, Header::Known(Some(_))) => {
                op.refuse(calls, Status::Exists)
            }
            (Op::Attach(waiter, mut layer), Some(touched)) => {
                layer.visible.subtract(touched);
                self.show(calls, waiter, layer);
            }
            (Op::Switch(waiter, mut layer, with_data), Some(touched)) => {
                let Header::Known(Some(old)) = &self.header else {
                    return calls.answer(waiter, Err(Status::NotFound));
                };
                // The overlay holds each block whose bit changes, so the new bits are right for both headers.
                layer.visible.subtract(touched);
                layer.visible.add(&old.visible);
                layer.visible.keep_only(&with_data);
                self.show(calls, waiter, layer);
            }
            (Op::Detach(waiter), _) => {
                self.ask(calls, self.both_blocks(Kind::Discard), Header::Naming(waiter, None))
            }
            (Op::Client(..), _) => unreachable!("it is no job's"),
        }
    }

    fn show(&mut self, calls: &mut Calls, waiter: Waiter, layer: Layer) {
        let write = self.write_of(VISIBLE_BLOCK, layer.visible.to_block(), LeaseId(0));
        self.ask(calls, write, Header::Showing(waiter, layer));
    }

    fn on_answer(&mut self, calls: &mut Calls, answer: Answer) {
        let answer = match (answer, &self.header) {
            (Ok(answer), _) => answer,
            (Err(status), Header::Reading) => return self.fail(calls, status),
            (Err(status), _) => return self.fail_header(calls, status),
        };
        match std::mem::replace(&mut self.header, Header::Unknown) {
            Header::Reading => match parse(answer) {
                Ok(layer) => self.header = Header::Known(layer.map(Arc::new)),
                Err(why) => {
                    tracing::error!(chunk = self.id.0.0, why, "overlay_header_unreadable");
                    self.fail(calls, Status::Damaged);
                }
            },
            Header::Hiding { conn, discard, after, .. } => {
                self.header = Header::Known(Some(Arc::new(after)));
                calls.pass(conn, discard);
            }
            Header::Showing(waiter, layer) => {
                let write = self.write_of(HEADER_BLOCK, layer.base.to_header(), LeaseId(0));
                self.ask(calls, write, Header::Naming(waiter, Some(layer)));
            }
            Header::Naming(waiter, layer) => {
                self.header = Header::Known(layer.map(Arc::new));
                calls.answer(waiter, Ok(answer));
            }
            Header::Unknown | Header::Known(_) => {
                unreachable!("an answer about a header that nobody waits for")
            }
        }
    }
}

fn parse(answer: Frame) -> Result<Option<Layer>, String> {
    let blocks = Blocks::of_answer(Ok(answer), 2).map_err(|status| status.to_string())?;
    if blocks.crcs[0] == BlockCrc::HOLE {
        return Ok(None);
    }
    let (base, mut visible) = (Base::from_header(blocks.block(0))?, BlockSet::from_block(blocks.block(1)));
    visible.remove(&(base.geometry.blocks..HEADER_BLOCK));
    Ok(Some(Layer { base, visible }))
}

/// The blocks of a request, if they are whole and lie before the header.
pub(super) fn blocks_of(Frame { head, payload, .. }: &Frame) -> Option<Range<u32>> {
    let Head { kind, offset_bytes, length_bytes, .. } = *head;
    let length_bytes = if kind == Kind::Write { payload.len() as u32 } else { length_bytes };
    let blocks = offset_bytes / BLOCK..offset_bytes.checked_add(length_bytes)? / BLOCK;
    ((offset_bytes | length_bytes).is_multiple_of(BLOCK) && blocks.end <= HEADER_BLOCK).then_some(blocks)
}
