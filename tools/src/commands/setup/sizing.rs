//! What the chunk servers of this host take of its threads and its memory, once a plan is carried out.

use super::disk::Disk;
use crate::Context;
use crate::commands::cores;
use crate::commands::make::NewCs;
use crate::tables::human;
use engine::control::CsControl;
use engine::memory::{self, HostMemory};
use shards::plural;

#[derive(serde::Serialize)]
pub struct Sizing {
    threads: usize,
    shards: usize,
    cores: Vec<u16>,
    memory_bytes: u64,
    cache_budget_bytes: u64,
    cache_bytes: u64,
    /// With the caches.
    max_bytes: u64,
}

impl Sizing {
    /// `host` has the shards of the `new` disks already. `leaving`: so many servers of the host's list go.
    pub fn of(
        context: &Context,
        host: &cores::Host,
        staying: &[CsControl],
        new: &[(Disk, NewCs)],
        leaving: usize,
    ) -> Sizing {
        let mut memory = HostMemory::read_or_default(&context.etc);
        memory.servers = memory.servers.saturating_sub(leaving) + new.len();
        let of_new = |(disk, server): &(Disk, NewCs)| {
            let capacity_bytes = disk.space().free_bytes / 100 * engine::capacity::DEFAULT_PERCENT;
            let other_bytes = memory::other_bytes(capacity_bytes, server.cache_bytes.unwrap_or(0));
            (memory.caches_for(capacity_bytes).bytes(), other_bytes)
        };
        let of_staying = |control| (memory.caches_of(control).bytes(), memory::other_bytes_of(control));
        let all: Vec<(u64, u64)> = staying.iter().map(of_staying).chain(new.iter().map(of_new)).collect();
        Sizing {
            threads: host.threads.len(),
            shards: host.shards,
            cores: host.pinned.iter().copied().collect(),
            memory_bytes: memory.total_bytes,
            cache_budget_bytes: memory.budget_bytes(),
            cache_bytes: all.iter().map(|(caches, _)| caches).sum(),
            max_bytes: all.iter().map(|(caches, other)| caches + other).sum(),
        }
    }

    pub fn lines(&self) -> [String; 2] {
        let pinned = match self.cores.len() {
            0 => "none is pinned".into(),
            count => format!("{count} pinned, on cores {}", cores::List(self.cores.clone())),
        };
        let [all, most, caches, budget] =
            [self.memory_bytes, self.max_bytes, self.cache_bytes, self.cache_budget_bytes].map(human);
        [
            format!(
                "Cores of this host: {} for {}; {pinned}.",
                plural(self.shards, "shard"),
                plural(self.threads, "thread")
            ),
            format!(
                "Memory of this host: at most {most} of {all} for chunk servers; {caches} of that for caches, whose budget is {budget}."
            ),
        ]
    }
}
