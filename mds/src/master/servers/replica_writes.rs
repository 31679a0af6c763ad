//! The rates at which the chunk servers store what primaries on other servers send them. Heartbeats count a write only at
//! its primary. The shards are asked only while somebody asks the master.

use super::registry::CsRegistry;
use crate::server::Context;
use shards::{ConnId, Timestamp};
use std::collections::BTreeMap;
use std::time::Duration;
use wire::cs_api::CsCommand;
use wire::{CsId, ShardIndex};

const ASK_EVERY: Duration = Duration::from_secs(2);
/// A count lasts for two rounds of the slowest dashboard, which asks once a minute.
const OUTDATED_AFTER: Duration = Duration::from_secs(150);

#[derive(Default)]
pub struct ReplicaWrites {
    next_round_at: Timestamp,
    /// The rest of the present round.
    to_ask: Vec<ConnId>,
    shards: BTreeMap<(CsId, ShardIndex), Count>,
}

#[derive(Clone, Copy)]
struct Count {
    at: Timestamp,
    bytes: u64,
    bytes_per_s: u64,
}

impl ReplicaWrites {
    /// The bytes per second of each server that is up. Begins the next round if it is due.
    pub fn rates(&mut self, registry: &CsRegistry, now: Timestamp) -> Vec<(CsId, u64)> {
        if self.to_ask.is_empty() && now >= self.next_round_at {
            self.next_round_at = now.after(ASK_EVERY);
            self.to_ask.extend(registry.conns());
        }
        self.shards.retain(|&(cs, shard), count| {
            registry.shard_conn(cs, shard).is_some() && now.since(count.at) < OUTDATED_AFTER
        });
        let mut rates = BTreeMap::<CsId, u64>::new();
        for ((cs, _), count) in self.shards.iter() {
            let sum = rates.entry(*cs).or_default();
            *sum = sum.saturating_add(count.bytes_per_s);
        }
        rates.into_iter().collect()
    }

    pub fn tick(&mut self, budget: usize, cx: &mut Context<'_>) {
        let command = CsCommand::ReportReplicaWrites;
        for conn in self.to_ask.drain(self.to_ask.len().saturating_sub(budget)..) {
            if cx.net.addr_of(conn).is_some() {
                cx.command_cs(conn, &command);
            }
        }
    }

    pub fn report(&mut self, shard: (CsId, ShardIndex), bytes: u64, now: Timestamp) {
        let since = |last: &Count| {
            let elapsed_ms = now.since(last.at).as_millis() as u64;
            bytes.saturating_sub(last.bytes).saturating_mul(1000).checked_div(elapsed_ms)
        };
        let bytes_per_s = self.shards.get(&shard).and_then(since).unwrap_or(0);
        self.shards.insert(shard, Count { at: now, bytes, bytes_per_s });
    }
}
