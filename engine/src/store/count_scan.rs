//! Counts the extents of chunks for the master (docs/internals/space.md), one chunk and one map page at a time.
//!
//! A map page is read only if it differs from that of the chunk's original, and has changed since the last count. Of any
//! other, the pool knows how many extents it has. Small writes that wait are left out: their checkpoint makes the chunk
//! count as changed.
//!
//! Invariant: a chunk counts as [`super::chunks::Chunk::is_counted`] only if the master has a count that began after its last
//! change, and has no work left for the chunk.

use super::chunks::{Chunk, Chunks};
use super::pages::cache::{PageId, Waiter};
use super::pages::map_number;
use super::{PAGE_EXTENTS, Parts, bits, has_bit};
use shards::mutant::{Mutant, on};
use wire::ChunkId;
use wire::space::{ChangeReport, ChunkCount, CountQuery, CountReport, Counted, MAX_COUNTS, Reminder};

/// A step ends after so many map pages.
const STEP_PAGES: usize = 1024;
/// One report looks at so many chunks for those that were not counted before the start, and names so many of them.
const SWEEP_CHUNKS: usize = 16_384;
const SWEEP_FINDS: usize = 256;

/// Where the extents of a map page are in `data`. It is a copy, so the cache need not hold several pages at once.
type Places = [Option<u32>; PAGE_EXTENTS as usize];

/// The count in progress.
struct Counting {
    query: CountQuery,
    /// Bit mask: the map pages that are left.
    pages: u128,
    sum: ChunkCount,
    /// Of the first page that is left: that of the chunk, of its original and of the shared ancestor, as far as known.
    places: Vec<Places>,
}

pub(super) struct CountScan {
    /// The last one is next: what guests have just written goes before what a start has found.
    asked: Vec<CountQuery>,
    counting: Option<Counting>,
    is_reading: bool,
    results: Vec<Counted>,
    /// The chunks whose counts or reminders are on their way to the master. Nothing is counted meanwhile.
    sent: Option<Vec<ChunkId>>,
    /// The chunks from this one on have not been looked at since the start.
    sweep: Option<ChunkId>,
}

impl CountScan {
    pub fn new() -> CountScan {
        let sweep = Some(ChunkId(0));
        CountScan {
            asked: Vec::new(),
            counting: None,
            is_reading: false,
            results: Vec::new(),
            sent: None,
            sweep,
        }
    }

    pub fn has_pending_changes(&self, chunks: &Chunks) -> bool {
        !self.results.is_empty() || chunks.changes.has_unreported() || self.sweep.is_some() && self.is_idle()
    }

    /// Whether all that the master has asked for is counted.
    pub fn is_idle(&self) -> bool {
        self.asked.is_empty() && self.counting.is_none()
    }

    /// `None` until the last report is answered.
    pub fn take_report(
        &mut self,
        chunks: &mut Chunks,
        take_reminders: impl FnOnce() -> Vec<Reminder>,
    ) -> Option<ChangeReport> {
        if self.sent.is_some() {
            return None;
        }
        let room = MAX_COUNTS.saturating_sub(self.asked.len());
        let mut changed = chunks.changes.take_unreported(room);
        if self.is_idle() && room - changed.len() >= SWEEP_FINDS {
            self.continue_sweep(chunks, &mut changed);
        }
        let counts: Vec<Counted> = self.results.drain(..self.results.len().min(MAX_COUNTS)).collect();
        let counted = || counts.iter().map(|counted| counted.query.chunk);
        let trimmed = counted().filter(|id| chunks.changes.take_trimmed(*id)).collect();
        let reminders = take_reminders();
        self.sent = Some(counted().chain(reminders.iter().map(|reminder| reminder.chunk)).collect());
        Some(ChangeReport { counts: CountReport { counts, changed, room: room as u32 }, trimmed, reminders })
    }

    fn continue_sweep(&mut self, chunks: &Chunks, changed: &mut Vec<ChunkId>) {
        let Some(from) = self.sweep.take() else { return };
        let most = changed.len() + SWEEP_FINDS;
        for (seen, (id, chunk)) in chunks.starting_at(from).enumerate() {
            if seen == SWEEP_CHUNKS || changed.len() == most {
                self.sweep = Some(id);
                break;
            }
            changed.extend((!chunk.is_counted && !on(Mutant::StartForgetsChanges)).then_some(id));
        }
    }

    /// The master has stored the counts of the last report, and asks for these.
    pub fn answered(
        &mut self,
        chunks: &mut Chunks,
        queries: Vec<CountQuery>,
        has_reminder: impl Fn(ChunkId) -> bool,
    ) {
        for id in self.sent.take().unwrap_or_default() {
            let is_counted_again = self.counting.as_ref().is_some_and(|other| other.query.chunk == id)
                || self.results.iter().any(|other| other.query.chunk == id);
            if has_reminder(id) {
                chunks.set_counted(id, false);
            } else if !is_counted_again && chunks.changes.end_count(id) {
                chunks.set_counted(id, true);
            }
        }
        self.asked.extend(queries);
    }

    /// Counts until a page has to be read, or the step is over.
    pub fn step(&mut self, parts: &mut Parts, may_read: bool) {
        for _ in 0..STEP_PAGES {
            if self.is_reading || self.sent.is_some() {
                return;
            }
            let Some(mut counting) = self.counting.take().or_else(|| self.begin(parts.chunks)) else {
                return;
            };
            if !counting.is_possible(parts.chunks) {
                parts.chunks.changes.end_count(counting.query.chunk);
                continue;
            }
            let Some(number) = bits(counting.pages).next() else {
                self.results.push(Counted { query: counting.query, count: counting.sum });
                continue;
            };
            let missing = counting.add_page(parts.chunks, number).err();
            self.counting = Some(counting);
            if let Some((id, number)) = missing {
                if may_read {
                    self.is_reading = true;
                    parts.read_page(id, number, Waiter::CountScan);
                }
                return;
            }
        }
    }

    /// The count of a chunk with an unreadable page is given up. Its repair makes the chunk count as changed.
    pub fn page_done(&mut self, parts: &mut Parts, has_failed: bool) {
        self.is_reading = false;
        let Some(mut counting) = self.counting.take() else { return };
        if has_failed || !counting.is_possible(parts.chunks) {
            parts.chunks.changes.end_count(counting.query.chunk);
            return;
        }
        // A small cache may drop the page before the next step.
        let number = bits(counting.pages).next().expect("a page was read for it");
        _ = counting.add_page(parts.chunks, number);
        self.counting = Some(counting);
    }

    fn begin(&mut self, chunks: &mut Chunks) -> Option<Counting> {
        let query = self.asked.pop()?;
        chunks.changes.begin_count(query);
        let pages_of = |id: Option<ChunkId>| id.and_then(|id| chunks.get(id)).map_or(0, |chunk| chunk.exists);
        let pages = pages_of(Some(query.chunk)) | pages_of(query.original);
        Some(Counting { query, pages, sum: ChunkCount::default(), places: Vec::new() })
    }
}

impl Counting {
    /// A pending fork, or a new chunk whose first writes wait, counts as changed when it gets its map pages.
    fn is_possible(&self, chunks: &Chunks) -> bool {
        let is_new = |chunk: &Chunk| chunk.exists == 0 && chunk.awaited != 0;
        chunks.pending.source_of(self.query.chunk).is_none()
            && !chunks.get(self.query.chunk).is_some_and(is_new)
    }

    /// Adds a map page to the sum, or returns a page that must be read for that.
    fn add_page(&mut self, chunks: &mut Chunks, number: u32) -> Result<(), PageId> {
        let CountQuery { chunk, original, shared } = self.query;
        let with_page = |id: Option<ChunkId>| chunks.get(id?).filter(|chunk| has_bit(chunk.exists, number));
        let [ours, theirs, shared] = [Some(chunk), original, shared].map(with_page);
        let is_saved = ours.is_none_or(|chunk| !has_bit(chunk.dirty, number));
        let remembered = chunks.changes.compared(chunk).and_then(|compared| compared.get(number));
        let held = ours.map_or(Some(0), |chunk| placed(chunks, chunk, number));
        let (held, written, released) = match (held, remembered.filter(|_| is_saved)) {
            (Some(held), _) if theirs.is_none() => (held, held, 0),
            (Some(held), _) if have_same_page(chunks, ours, theirs, number) => (held, 0, 0),
            (Some(held), Some((written, released))) => (held, written, released),
            _ => {
                let keeps_all = have_same_page(chunks, theirs, shared, number);
                let all = [ours, theirs, if keeps_all { theirs } else { shared }];
                let (held, written, released) = self.compare(all, number)?;
                // A change of the chunk while a page was read may be missing in the result.
                if is_saved && chunks.changes.is_unchanged(chunk) {
                    chunks.changes.remember(self.query, number, (written, released));
                }
                (held, written, released)
            }
        };
        self.sum.held += u16::from(held);
        self.sum.written += u16::from(written);
        self.sum.released += u16::from(released);
        self.pages &= !(1 << number);
        self.places.clear();
        Ok(())
    }

    fn compare(&mut self, all: [Option<&Chunk>; 3], number: u32) -> Result<(u8, u8, u8), PageId> {
        for chunk in &all[self.places.len()..] {
            let page = chunk.map(|chunk| chunk.pages.get(number).ok_or((chunk.id, number))).transpose()?;
            self.places.push(std::array::from_fn(|nth| page?.extent(nth as u32)));
        }
        let [ours, theirs, shared] = &self.places[..] else { unreachable!("each chunk has added its page") };
        let count = |holds: &dyn Fn(usize) -> bool| (0..ours.len()).filter(|nth| holds(*nth)).count() as u8;
        Ok((
            count(&|nth| ours[nth].is_some()),
            count(&|nth| ours[nth].is_some() && ours[nth] != theirs[nth]),
            count(&|nth| theirs[nth].is_some() && theirs[nth] != ours[nth] && theirs[nth] != shared[nth]),
        ))
    }
}

/// The extents of a page that have a place, if that is known without reading it.
fn placed(chunks: &Chunks, chunk: &Chunk, number: u32) -> Option<u8> {
    let pooled = || Some(chunks.pool.find(map_number(chunk.slot, number))?.1.extents);
    chunk.pages.get(number).map(|page| page.extent_counts()).or_else(pooled).map(|counts| counts.placed as u8)
}

fn have_same_page(chunks: &Chunks, one: Option<&Chunk>, other: Option<&Chunk>, number: u32) -> bool {
    let pair_of = |chunk: Option<&Chunk>| chunks.pool.links.pair_of(map_number(chunk?.slot, number));
    pair_of(one).is_some_and(|pair| pair_of(other) == Some(pair))
}
