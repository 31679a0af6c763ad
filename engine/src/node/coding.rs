//! The wiring of [`Coding`](crate::coding::Coding): which requests pass through it, its actions, and the master's orders.

use super::CsShard;
use crate::coding::{Action, CodingStats};
use crate::disk_time::Share;
use shards::{ConnId, Io};
use wire::coding::{CodingCommand, CodingReport};
use wire::cs_api::{CsCommand, CsRequest};
use wire::{ChunkId, Epoch, Frame, Sequence};

impl CsShard {
    /// Counters, for checkers in tests.
    pub fn coding_stats(&self) -> &CodingStats {
        self.coding.stats()
    }

    /// Where it listens, for checkers in tests.
    pub fn address(&self) -> Option<std::net::SocketAddr> {
        self.addr
    }

    /// Begins a Read, Write or Discard. [`CsShard::act`] must follow.
    #[inline(always)]
    pub(super) fn serve(&mut self, io: &mut dyn Io, conn: ConnId, frame: Frame) {
        let store = self.store.as_mut().expect("requests are taken only while the store is open");
        if frame.head.epoch == Epoch::OF_FRAGMENTS {
            self.coding.count_direct_read();
        }
        let is_of_overlay = frame.head.epoch.may_have_base()
            && (self.coding.leads(&frame.head) || self.replication.leads(&frame, store, io));
        match is_of_overlay {
            true => self.coding.on_client(conn, frame, io.now()),
            false => self.replication.on_request(conn, frame, store, io),
        }
    }

    /// Carries out the actions of the coding layer until there are none left.
    pub(super) fn act_for_coding(&mut self, io: &mut dyn Io) {
        while !self.coding.is_idle()
            && let Some(action) = self.coding.next_action(io.now())
        {
            match action {
                Action::Reply(conn, frame) => self.reply(io, conn, frame),
                Action::ToReplication(conn, frame) => {
                    let store =
                        self.store.as_mut().expect("the coding layer works only while the store is open");
                    self.replication.on_request(conn, frame, store, io)
                }
                Action::ToPeer(addr, frame) => self.send_peer(io, addr, frame),
                Action::ToMds(request) => self.session.ask(io, request),
            }
        }
        if let Some(at) = self.coding.take_timer() {
            io.set_timer(at, crate::disk_time::TIME_SLICE_TIMER);
        }
    }

    /// Lets the coding layer see a command of the master. Returns what replication has to do for it.
    pub(super) fn command_coding(&mut self, io: &mut dyn Io, command: CsCommand) -> Option<CsCommand> {
        match &command {
            CsCommand::Fork { set, .. } => self.coding.yield_to_fork(set.chunk, io.now()),
            &CsCommand::CopyShare { chunk, percent, copies } => {
                self.coding.set_share(chunk, Share { percent, copies })
            }
            CsCommand::Delete { chunks } => self.coding.forget(chunks),
            _ => {}
        }
        let CsCommand::Coding(command) = command else { return Some(command) };
        match *command {
            CodingCommand::Survey(chunks) => {
                let store = self.store.as_ref()?;
                let sequence = |chunk: ChunkId| {
                    (chunk, store.chunk(chunk).map_or(Sequence(0), |info| info.last_sequence))
                };
                let report = CodingReport::Surveyed(chunks.into_iter().map(sequence).collect());
                self.session.send(io, 0, &CsRequest::Coding(Box::new(report)));
                None
            }
            CodingCommand::Convert { job, set, conversion } => {
                self.coding.convert(job, (set.chunk, set.epoch), conversion);
                Some(CsCommand::Repair { set })
            }
            CodingCommand::Rebuild { job, placed, fragment, is_deep, is_urgent } => {
                self.coding.rebuild(job, placed, fragment, is_deep, is_urgent);
                None
            }
            CodingCommand::Share { chunk, percent, conversions } => {
                self.coding.set_conversion_share(chunk, Share { percent, copies: conversions });
                None
            }
        }
    }
}
