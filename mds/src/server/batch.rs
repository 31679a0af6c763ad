//! Commands for forks and new chunks that wait to share a log entry (docs/internals/new-chunks.md).
//!
//! Invariant: commands enter the log in the order in which they were proposed. So any other command ends the wait.

use super::Waiter;
use crate::master::files::limits;
use crate::state::{Command, Internal, Op, State};
use shards::Timestamp;
use std::collections::VecDeque;
use std::time::Duration;

/// A batch of this size waits for nothing, so that applying it holds a server up only for some milliseconds.
const MAX_BYTES: usize = 32 << 10;
/// A batch of fewer commands waits this long for reports of forks that are on their way.
const FEW_COMMANDS: usize = 16;
const LINGER: Duration = Duration::from_millis(2);

#[derive(Default)]
pub struct OpenBatch {
    commands: Vec<Vec<u8>>,
    waiters: VecDeque<Waiter>,
    bytes: usize,
    lingers_until: Option<Timestamp>,
}

pub enum Due {
    Now,
    /// The caller sets a timer.
    At(Timestamp),
    Later,
}

/// Whether the command may wait in a batch. Its proposer then does not learn the index of its entry.
pub fn takes(command: &Command, state: &State) -> bool {
    match command {
        // The master counts a new chunk towards its quota until the entry with that index is applied.
        Command::Client {
            op: Op::Allocate { file, placements, .. } | Op::AllocateBeside { file, placements, .. },
            ..
        } => placements.is_empty() || !limits::has_quota(state, *file),
        Command::Internal { op: Internal::Forked { .. }, .. } => true,
        _ => false,
    }
}

impl OpenBatch {
    pub fn is_empty(&self) -> bool {
        self.commands.is_empty()
    }

    pub fn is_full(&self) -> bool {
        self.bytes >= MAX_BYTES
    }

    pub fn add(&mut self, command: &Command, waiter: Waiter) {
        let encoded = command.encode();
        self.bytes += encoded.len();
        self.commands.push(encoded);
        self.waiters.push_back(waiter);
    }

    /// When to propose the batch, given that no other one is in flight.
    pub fn due(&mut self, expects_more: bool, now: Timestamp) -> Due {
        match self.lingers_until {
            _ if !expects_more || self.commands.len() >= FEW_COMMANDS => Due::Now,
            None => Due::At(*self.lingers_until.insert(now.after(LINGER))),
            Some(until) if now < until => Due::Later,
            Some(_) => Due::Now,
        }
    }

    /// Empties the batch. Returns its entry, and who waits for each command.
    pub fn take(&mut self) -> Option<(Vec<u8>, VecDeque<Waiter>)> {
        let OpenBatch { commands, waiters, .. } = std::mem::take(self);
        (!commands.is_empty()).then(|| (crate::entry::encode(commands), waiters))
    }
}
