//! Verifies the state of every metadata server, now and then and at the end of a run. Equal digests do not show a
//! mistake that all servers make, nor one in a derived index. The master's pool of chunk servers is such an index.

use mds::MdsNode;
use shards::Timestamp;
use shards::sim::{HostId, World};
use std::collections::BTreeMap;
use std::time::Duration;

/// Virtual time between two checks.
const CHECK_EVERY: Duration = Duration::from_millis(500);

#[derive(Default)]
pub struct Consistency {
    next: Timestamp,
    /// The log index at which each server was last verified.
    verified: BTreeMap<usize, u64>,
    has_failed: bool,
}

impl Consistency {
    pub fn check_when_due(&mut self, world: &World, servers: &[HostId]) -> Result<(), String> {
        if world.now() < self.next {
            return Ok(());
        }
        self.next = world.now().after(CHECK_EVERY);
        self.check(world, servers)
    }

    /// Panics at a violation, unless the run has been told of one.
    pub fn assert_at_end(&mut self, world: &World, servers: &[HostId]) {
        // Ticks and restarts change the derived indexes without a log entry.
        self.verified.clear();
        if !self.has_failed && !std::thread::panicking() {
            self.check(world, servers).unwrap_or_else(|why| panic!("{why}"));
        }
    }

    fn check(&mut self, world: &World, servers: &[HostId]) -> Result<(), String> {
        for (n, &host) in servers.iter().enumerate() {
            let Some(state) = world.node::<MdsNode>(host).and_then(MdsNode::state) else { continue };
            let index = state.applied();
            if !world.node::<MdsNode>(host).is_some_and(MdsNode::has_right_pool) {
                self.has_failed = true;
                return Err(format!(
                    "{} has missed a change of a chunk server in its pool",
                    world.name(host)
                ));
            }
            if self.verified.insert(n, index) == Some(index) {
                continue;
            }
            let violations: Vec<String> = state.verify().iter().map(ToString::to_string).collect();
            if !violations.is_empty() {
                self.has_failed = true;
                let name = world.name(host);
                return Err(format!(
                    "{name} is inconsistent at log entry {index}: {}",
                    violations.join("\n")
                ));
            }
        }
        Ok(())
    }
}
