//! The messages of a [batch](wire::batch). Each is handled as if it had come alone, but their sender is looked up once, and
//! what they cause is sent together.

use super::CsShard;
use super::accepted::Sender;
use shards::mutant::{Mutant, on};
use shards::{ConnId, Io};
use wire::{Frame, FrameError};

impl CsShard {
    pub(super) fn on_batch(
        &mut self,
        io: &mut dyn Io,
        conn: ConnId,
        batch: &Frame,
    ) -> Result<(), FrameError> {
        let messages = wire::batch::messages(batch)?;
        self.accepted.note_batch(conn);
        let sender = match self.accepted.sender(conn) {
            Some(Sender::Limited(..)) if on(Mutant::BatchSkipsPermits) => Some(Sender::Trusted(None)),
            sender => sender,
        };
        if let Some(Sender::Trusted(client)) = sender {
            for request in messages {
                self.request_of(io, client, conn, request);
                self.take_outcomes(io);
            }
        } else if let Some(addr) = self.links.addr_of(conn).filter(|addr| self.links.hears(*addr, io.now())) {
            for answer in messages {
                self.peer_answer(io, addr, answer);
                self.take_outcomes(io);
            }
        } else {
            // Any of these may end the connection, and the others then have no sender.
            for message in messages {
                self.on_frame(io, conn, message);
                self.take_outcomes(io);
            }
        }
        self.act(io);
        Ok(())
    }
}
