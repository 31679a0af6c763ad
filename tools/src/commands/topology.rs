//! The threads of this host's processors: which share a physical core, and which NUMA node each is on.

use super::cores;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

const SYSTEM: &str = "/sys/devices/system";

#[derive(Clone, Copy, Debug)]
pub struct Thread {
    /// As in `--cores`.
    pub number: u16,
    /// The lowest number on its physical core.
    pub core: u16,
    pub node: Option<u16>,
}

/// A thread of which the kernel says nothing has a core to itself.
pub fn threads(numbers: &[u16]) -> Vec<Thread> {
    let mut nodes = BTreeMap::new();
    for entry in Path::new(SYSTEM).join("node").read_dir().into_iter().flatten().flatten() {
        let name = entry.file_name().to_string_lossy().into_owned();
        if let Some(node) = name.strip_prefix("node").and_then(|number| number.parse::<u16>().ok()) {
            nodes.extend(list(&format!("node/{name}/cpulist")).into_iter().map(|number| (number, node)));
        }
    }
    let thread = |&number: &u16| {
        let siblings = list(&format!("cpu/cpu{number}/topology/thread_siblings_list"));
        Thread {
            number,
            core: siblings.first().copied().unwrap_or(number),
            node: nodes.get(&number).copied(),
        }
    };
    numbers.iter().map(thread).collect()
}

/// The threads to which a shard can be pinned. Isolated ones are online, but outside the affinity of every process.
pub fn available() -> Vec<u16> {
    let all: BTreeSet<u16> = engine::cores::allowed().into_iter().chain(list("cpu/online")).collect();
    all.into_iter().collect()
}

fn list(file: &str) -> Vec<u16> {
    let text = std::fs::read_to_string(Path::new(SYSTEM).join(file)).unwrap_or_default();
    cores::parse(text.trim()).unwrap_or_default().0
}

/// Two nodes of 32 cores with two threads each, numbered as Linux does.
#[cfg(test)]
pub fn of_large_host() -> Vec<Thread> {
    (0..128).map(|number| Thread { number, core: number % 64, node: Some(number % 64 / 32) }).collect()
}
