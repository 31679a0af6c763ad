//! Tells each shard in one message what the entries that were just applied mean for its forks and new chunks.
//!
//! Invariant: the sets and forks in a message are those of the state at the time of sending. A shard would otherwise be
//! asked for a fork after the order to delete it.

use super::forks;
use crate::master::cluster::recovery;
use crate::master::servers::registry::CsRegistry;
use crate::server::Context;
use crate::state::ChunkView;
use shards::ConnId;
use std::collections::BTreeMap;
use wire::cs_api::{CsCommand, NewChunks};
use wire::{ChunkId, Role};

/// Keeps a message far below the limit of a frame.
const MAX_CHUNKS: usize = 128;

#[derive(Clone, Copy, PartialEq, Eq)]
enum PendingChange {
    ForkWanted,
    /// The chunk has entered its file.
    Bound,
    /// The same, and its primary is to activate it.
    BoundAndLed,
}

#[derive(Default)]
pub struct Announcements(BTreeMap<ChunkId, PendingChange>);

impl Announcements {
    /// A fork has begun, or is asked for again: servers may have been away, or connected to another master.
    pub fn ask_for_fork(&mut self, to: ChunkId) {
        self.0.insert(to, PendingChange::ForkWanted);
    }

    pub fn bound(&mut self, chunk: ChunkId) {
        self.0.insert(chunk, PendingChange::Bound);
    }

    /// Takes on telling a set to its primary, if it is that of a chunk that was just bound. Returns whether it does.
    pub fn take_set(&mut self, view: &ChunkView) -> bool {
        let is_first = self.0.get(&view.chunk) == Some(&PendingChange::Bound)
            && view.with_role(Role::Learner).next().is_none();
        if is_first {
            self.0.insert(view.chunk, PendingChange::BoundAndLed);
        }
        is_first
    }

    pub fn send(&mut self, registry: &CsRegistry, cx: &mut Context<'_>) {
        while !self.0.is_empty() {
            let mut messages = BTreeMap::new();
            for (chunk, pending_change) in std::iter::from_fn(|| self.0.pop_first()).take(MAX_CHUNKS) {
                add(&mut messages, chunk, pending_change, registry, cx);
            }
            for (conn, message) in messages {
                cx.command_cs(conn, &CsCommand::NewChunks(Box::new(message)));
            }
        }
    }
}

fn add(
    messages: &mut BTreeMap<ConnId, NewChunks>,
    chunk: ChunkId,
    pending_change: PendingChange,
    registry: &CsRegistry,
    cx: &mut Context<'_>,
) {
    if pending_change == PendingChange::ForkWanted {
        if let Some((original, conns)) = forks::pursue(chunk, registry, cx) {
            for conn in conns {
                messages.entry(conn).or_default().forks.push((original.clone(), chunk));
            }
        }
        return;
    }
    let Some(view) = cx.state.chunk(chunk) else { return };
    let (bindings, conns) = recovery::bindings_for(&view, registry, cx);
    for conn in conns {
        messages.entry(conn).or_default().bindings.extend_from_slice(&bindings);
    }
    if pending_change == PendingChange::BoundAndLed
        && let Some(conn) = view.primary().and_then(|primary| registry.conn_for(primary, chunk))
    {
        messages.entry(conn).or_default().led.push(registry.chunk_set(&view, cx.state));
    }
}
