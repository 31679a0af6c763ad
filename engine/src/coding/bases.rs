//! What clients' reads need of the base of each chunk: the places of its fragments, from the master, and its table.
//!
//! Invariant: a base is used only if the master names the same one for the chunk as the chunk's header does. A header
//! that a client has made up therefore opens no other file's data.

use super::calls::{Answer, Calls, Waiter};
use super::gather::Gathers;
use super::table::Table;
use shards::Timestamp;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use wire::coding::{Base, CodingReport, PlacedBase};
use wire::{ChunkId, Frame, Head, Kind, Status};

/// Places that are in use are asked for again after this time, and sooner while a fragment can't be reached.
const REFRESH_AFTER: Duration = Duration::from_secs(5);
const ASK_AGAIN: Duration = Duration::from_millis(200);
/// A read that waits for longer is answered with Busy.
const WAIT_TIMEOUT: Duration = Duration::from_secs(2);
const KEEP_IDLE: Duration = Duration::from_secs(30);
/// A table takes about 100 KiB.
const MAX_BASES: usize = 512;

/// Whether blocks that no fragment has are lost. The fragments may only have moved, or the chunk may have been thawed.
#[derive(Clone, Copy, Default)]
enum Loss {
    #[default]
    Unsuspected,
    Suspected,
    /// The master has named the same places since.
    ConfirmedAt(Timestamp),
}

#[derive(Default)]
enum TableState {
    #[default]
    Missing,
    Loading,
    Loaded(Arc<Table>),
}

struct Waiting {
    waiter: Waiter,
    needs_table: bool,
    since: Timestamp,
}

#[derive(Default)]
struct Known {
    /// The base that the header named at the last read.
    named: ChunkId,
    placed: Option<Arc<PlacedBase>>,
    table: TableState,
    loss: Loss,
    waiting: Vec<Waiting>,
    asked_at: Option<Timestamp>,
    used_at: Timestamp,
}

#[derive(Default)]
pub(super) struct Bases(BTreeMap<ChunkId, Known>);

impl Bases {
    /// The base of a chunk, with its table if that is needed. `None`: the waiter is answered when it should ask again.
    pub fn get(
        &mut self,
        calls: &mut Calls,
        gathers: &mut Gathers,
        (chunk, base): (ChunkId, &Base),
        needs_table: bool,
        waiter: Waiter,
    ) -> Option<(Arc<PlacedBase>, Option<Arc<Table>>)> {
        let known = self.0.entry(chunk).or_default();
        known.used_at = calls.now;
        if std::mem::replace(&mut known.named, base.id) != base.id {
            known.asked_at = None;
        }
        let placed = known.placed.clone().filter(|placed| placed.base == *base);
        let is_whole =
            placed.as_ref().is_some_and(|p| !p.places.iter().any(|place| calls.is_avoided(place.addr)));
        known.ask(calls, chunk, if is_whole { REFRESH_AFTER } else { ASK_AGAIN });
        match (placed, &known.table) {
            (Some(placed), _) if !needs_table => return Some((placed, None)),
            (Some(placed), TableState::Loaded(table)) => return Some((placed, Some(table.clone()))),
            (Some(_), _) => known.load_table(calls, gathers, chunk),
            (None, _) => {}
        }
        known.waiting.push(Waiting { waiter, needs_table, since: calls.now });
        None
    }

    pub fn located(
        &mut self,
        calls: &mut Calls,
        gathers: &mut Gathers,
        chunk: ChunkId,
        placed: Option<PlacedBase>,
    ) {
        let Some(known) = self.0.get_mut(&chunk) else { return }; // It was idle.
        let (old, new) = (known.placed.take(), placed.filter(PlacedBase::is_valid).map(Arc::new));
        if old.as_ref().map(|placed| &placed.base) != new.as_ref().map(|placed| &placed.base) {
            known.table = TableState::Missing;
        }
        known.loss = match known.loss {
            Loss::Suspected if old == new => Loss::ConfirmedAt(calls.now),
            loss if old == new => loss,
            _ => Loss::Unsuspected,
        };
        known.placed = new;
        if known.placed.is_none() {
            return known.wake(calls, &|_| true, Err(Status::Busy));
        }
        if known.waiting.iter().any(|waiting| waiting.needs_table) {
            known.load_table(calls, gathers, chunk);
        }
        let is_loading = matches!(known.table, TableState::Loading);
        known.wake(calls, &|waiting| !(waiting.needs_table && is_loading), Ok(()));
    }

    pub fn on_table(&mut self, calls: &mut Calls, chunk: ChunkId, answer: Answer) {
        let Some(known) = self.0.get_mut(&chunk).filter(|known| matches!(known.table, TableState::Loading))
        else {
            return; // The chunk has another base by now.
        };
        let base = &known.placed.as_ref().expect("a table is loaded from its places").base;
        let table = answer.and_then(|frame| Table::parse(base, &frame.payload).ok_or(Status::Busy));
        let result = match &table {
            Ok(_) => Ok(()),
            Err(Status::Damaged) => Err(known.status_of_loss(calls, chunk)),
            Err(_) => Err(Status::Busy),
        };
        known.table = table.map_or(TableState::Missing, |table| TableState::Loaded(Arc::new(table)));
        known.wake(calls, &|_| true, result);
    }

    /// What a client is told of blocks that too few fragments have. The chunk may have left that base during the read.
    pub fn status_of_loss(&mut self, calls: &mut Calls, chunk: ChunkId, base: ChunkId) -> Status {
        let is_current =
            |known: &&mut Known| known.placed.as_ref().is_some_and(|placed| placed.base.id == base);
        self.0
            .get_mut(&chunk)
            .filter(is_current)
            .map_or(Status::Busy, |known| known.status_of_loss(calls, chunk))
    }

    pub fn expire(&mut self, calls: &mut Calls) {
        let now = calls.now;
        for (chunk, known) in self.0.iter_mut().filter(|(_, known)| !known.waiting.is_empty()) {
            known.wake(calls, &|waiting| now.since(waiting.since) > WAIT_TIMEOUT, Err(Status::Busy));
            if !matches!(known.table, TableState::Loading) {
                known.ask(calls, *chunk, ASK_AGAIN);
            }
        }
        let mut keep = KEEP_IDLE;
        loop {
            self.0.retain(|_, known| !known.waiting.is_empty() || now.since(known.used_at) < keep);
            if self.0.len() <= MAX_BASES || keep.is_zero() {
                return;
            }
            keep /= 4;
        }
    }
}

impl Known {
    fn ask(&mut self, calls: &mut Calls, chunk: ChunkId, at_most_every: Duration) {
        if self.asked_at.is_none_or(|at| calls.now.since(at) >= at_most_every) {
            self.asked_at = Some(calls.now);
            calls.report(CodingReport::LocateBase { chunk, base: self.named });
        }
    }

    fn load_table(&mut self, calls: &mut Calls, gathers: &mut Gathers, chunk: ChunkId) {
        if let (Some(placed), TableState::Missing) = (&self.placed, &self.table) {
            self.table = TableState::Loading;
            gathers.read_table(calls, Waiter::Table { chunk }, placed);
        }
    }

    fn wake(&mut self, calls: &mut Calls, is_due: &dyn Fn(&Waiting) -> bool, result: Result<(), Status>) {
        for Waiting { waiter, .. } in self.waiting.extract_if(.., |waiting| is_due(waiting)) {
            calls.answer(waiter, result.map(|()| Frame::bare(Head::new(Kind::Pong, 0))));
        }
    }

    fn status_of_loss(&mut self, calls: &mut Calls, chunk: ChunkId) -> Status {
        if matches!(self.loss, Loss::ConfirmedAt(at) if calls.now.since(at) < WAIT_TIMEOUT) {
            return Status::Damaged;
        }
        self.loss = Loss::Suspected;
        self.ask(calls, chunk, Duration::ZERO);
        Status::Busy
    }
}
