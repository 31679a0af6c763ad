//! Moves the journal of a stopped shard: opens its store with the old journal, which writes back everything in there,
//! and creates a new, empty one that continues it. This is a node of its own, used by configure-cs.
//!
//! The old journal is not changed any more. Until the control file names the new one, the shard can start with the old
//! one, and afterwards with the new one. So nothing is lost, wherever this is interrupted.

use crate::store::{Outcome, Store, StoreConfig};
use shards::journal::{Checkpoint, Journal, Outcome as JournalOutcome};
use shards::{Buf, Event, Io, Node, OpId};
use std::io;

enum Stage {
    Start,
    Applying(Box<Store>),
    Making(Box<Journal>),
    Ended,
}

pub struct JournalMove {
    from: StoreConfig,
    to_path: String,
    to_bytes: u64,
    stage: Stage,
}

impl JournalMove {
    /// `from` is the present configuration of the shard. The new journal must not have been used.
    pub fn new(from: StoreConfig, to_path: String, to_bytes: u64) -> JournalMove {
        // The cache needs no notice of changes here: the versions of its blocks reveal them.
        let from = StoreConfig { cache: None, ..from };
        JournalMove { from, to_path, to_bytes, stage: Stage::Start }
    }

    fn start(&mut self, io: &mut dyn Io) {
        match Store::open(io, &self.from) {
            Ok(mut store) => {
                store.drain_journal_first();
                self.stage = Stage::Applying(Box::new(store));
            }
            Err(error) => self.end(io, Err(error.to_string())),
        }
    }

    fn make(&mut self, io: &mut dyn Io, batches: u64, checkpoint: Checkpoint) {
        match Journal::create_after(io, &self.to_path, self.to_bytes, batches, checkpoint) {
            Ok(journal) => self.stage = Stage::Making(Box::new(journal)),
            Err(error) => self.end(io, Err(error.to_string())),
        }
    }

    fn end(&mut self, io: &mut dyn Io, outcome: Result<(), String>) {
        self.stage = Stage::Ended;
        io.stop(outcome);
    }

    fn follow_store(&mut self, io: &mut dyn Io) {
        let Stage::Applying(store) = &mut self.stage else { return };
        let outcome = store.outcomes().next();
        match outcome {
            // Ready means that the journal is empty, and that this is durable.
            Some(Outcome::Ready) => {
                let (batches, checkpoint) = (store.journal_batches(), store.durable_checkpoint());
                self.make(io, batches, checkpoint);
            }
            Some(Outcome::Broken(error)) => self.end(io, Err(error.to_string())),
            _ => {}
        }
    }

    fn disk(&mut self, io: &mut dyn Io, op: OpId, result: io::Result<Buf>) {
        match &mut self.stage {
            Stage::Applying(store) => {
                store.on_disk(io, op, result);
                self.follow_store(io);
            }
            Stage::Making(journal) => {
                journal.on_disk(io, op, result);
                let outcome = journal.outcomes().next();
                match outcome {
                    Some(JournalOutcome::Ready) => self.end(io, Ok(())),
                    Some(JournalOutcome::Broken(error)) => self.end(io, Err(error.to_string())),
                    _ => {}
                }
            }
            Stage::Start | Stage::Ended => {}
        }
    }
}

impl Node for JournalMove {
    type Message = ();

    fn handle(&mut self, event: Event<()>, io: &mut dyn Io) {
        match event {
            Event::Start => self.start(io),
            Event::Disk { op, result } => self.disk(io, op, result),
            Event::Timer { id } => {
                if let Stage::Applying(store) = &mut self.stage {
                    store.on_timer(io, id);
                }
                self.follow_store(io);
            }
            _ => {}
        }
    }
}
