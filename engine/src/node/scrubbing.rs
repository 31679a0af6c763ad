//! Runs the scrub of a shard: its pieces, their comparison with other replicas, and the file that keeps its position.

use super::{CsShard, SCRUB_OP};
use crate::replication::{is_fragment, version_of};
use crate::scrub::{Scrubbed, Step};
use crate::store::Pass;
use shards::Io;
use std::time::Duration;
use wire::Frame;
use wire::cs_api::CsRequest;
use wire::mds_api::Severity;

/// How often the position of the scrub is saved.
const SAVE_SCRUB_EVERY: Duration = Duration::from_secs(30);

impl CsShard {
    pub(super) fn scrub_path(&self) -> String {
        format!("{}/scrub", self.config.store.dir)
    }

    /// Starts the next piece of the scrub when it is due.
    pub(super) fn scrub_on(&mut self, io: &mut dyn Io) {
        let now = io.now();
        let compares = self.session.is_registered() && self.early.is_none();
        for (piece, scrubbed) in self.replication.take_scrubbed() {
            if !self.comparison.is_busy() {
                self.scrub.done(piece, matches!(scrubbed, Scrubbed::Damaged));
            }
            let own = if let Scrubbed::Intact(own) = scrubbed { Some(own) } else { None };
            let is_replica = self.store.as_ref().is_some_and(|store| !is_fragment(piece.chunk, store));
            self.comparison.verified(piece, own.filter(|_| compares && is_replica), now);
        }
        self.comparison.on_tick(now);
        self.compare_on(io);
        let Some(store) = self.store.as_mut() else { return };
        store.forget_idle_checks(now);
        if self.scrub.is_between_passes() {
            store.end_pass(Pass::Scrub);
        }
        if self.scrub.is_read_back_due(now) {
            store.start_reading_back();
        }
        // Reads go before write-back, so those of the scrub would hold up the checkpoint.
        let busy = store.waits_for_slow_checkpoint()
            || self.scrub.gives_way(self.replication.clients_wait())
            || store.read_back(io);
        let waits = self.scrub.pauses(io.wall_ms()) || self.comparison.is_busy();
        let passes = self.scrub.progress().passes;
        if let Some(piece) = self.scrub.next(now, store, busy || waits) {
            self.replication.scrub(piece, store, io);
        }
        if self.scrub.progress().passes > passes {
            self.comparison.forget_chunk();
        }
        if now.since(self.scrub_saved.0) >= SAVE_SCRUB_EVERY {
            let place = self.scrub.save();
            self.scrub_saved.0 = now;
            if place != self.scrub_saved.1 {
                io.put_blob(&self.scrub_path(), place.clone(), SCRUB_OP);
                self.scrub_saved.1 = place;
            }
            if let Some(age) = self.scrub.overdue().filter(|_| self.session.is_registered()) {
                self.session.ask(io, wire::cs_api::CsRequest::ScrubOverdue { age_s: age.as_secs() });
            }
        }
    }

    /// Another replica has told its checksums.
    pub(super) fn checksums_told(&mut self, io: &mut dyn Io, answer: &Frame) {
        if let Some(store) = &self.store {
            self.comparison.answered(answer, version_of(answer.head.chunk, store), io.now());
        }
        self.compare_on(io);
    }

    pub(super) fn compare_on(&mut self, io: &mut dyn Io) {
        for step in self.comparison.take_steps() {
            match step {
                Step::AskSet(chunk) => self.ask_set_to_compare(io, chunk),
                Step::Send(to, frame) => self.send_peer(io, to, frame),
                Step::Verify(piece) => {
                    let store = self.store.as_mut().expect("it has verified the piece before");
                    self.replication.scrub(piece, store, io);
                }
                Step::Diverged { chunk, other, block } => {
                    tracing::error!(chunk = chunk.0, other = other.0, block, "replicas_diverged");
                    self.scrub.count_damage();
                    let message = format!(
                        "and CS#{other} have different data in block {block} of chunk {chunk}, at the same version: \
                         nothing was changed. Run 'pstorage check'"
                    );
                    self.session.ask(io, CsRequest::Event { severity: Severity::Err, message });
                }
            }
        }
    }
}
