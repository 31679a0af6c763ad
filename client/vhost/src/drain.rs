//! How long a session waits for the requests of a queue that stops. One may wait for a quota or for servers without end.

use client::data::DRAIN_TIMEOUT;
use shards::descriptors::{is_closed, is_gone};
use shards::faults::MemoryGuard;
use std::cell::OnceCell;
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::time::Instant;

#[derive(Debug, thiserror::Error)]
pub enum Abandoned {
    #[error("a page of the guest's memory is missing: its file is truncated, or its file system is full")]
    MemoryFault,
    #[error("requests that still waited were withdrawn")]
    Withdrawn,
}

pub struct Drain<'a> {
    socket: &'a UnixStream,
    /// Of all mappings and queues of the connection.
    pub guard: Arc<MemoryGuard>,
    /// The frontend keeps an inflight record, from which the next server repeats requests.
    pub is_repeatable: bool,
    closed_at: OnceCell<Instant>,
}

impl Drain<'_> {
    pub fn new(socket: &UnixStream) -> std::io::Result<Drain<'_>> {
        Ok(Drain { socket, guard: MemoryGuard::new()?, is_repeatable: false, closed_at: OnceCell::new() })
    }

    /// Abandons all queues if the frontend has gone, or if this server stops and has waited long enough.
    pub fn abandon_if_unwanted(&self) {
        if !self.guard.is_tripped() && is_closed(self.socket) {
            let waited = self.closed_at.get_or_init(Instant::now).elapsed();
            if is_gone(self.socket) || self.is_repeatable && waited >= DRAIN_TIMEOUT {
                self.guard.trip();
            }
        }
    }

    /// After an error the connection must end without a further reply: the queues' indices are not valid.
    pub fn check(&self) -> Result<(), Abandoned> {
        match self.closed_at.get() {
            _ if !self.guard.is_tripped() => Ok(()),
            Some(_) => Err(Abandoned::Withdrawn),
            None => Err(Abandoned::MemoryFault),
        }
    }
}
