//! The known metadata servers: which one to try next, and why the others could not be used.

use shards::Timestamp;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;
use wire::Status;

/// How long making a connection may take before the next server is tried.
pub const CONNECT_WITHIN: Duration = Duration::from_millis(1500);

#[derive(Default)]
pub struct Servers {
    addrs: Vec<SocketAddr>,
    failures: BTreeMap<SocketAddr, Failure>,
    last_tried: usize,
    /// The server that was left because of its silence, and when.
    silent: Option<(SocketAddr, Timestamp)>,
    /// Where the master is said to be.
    hint: Option<SocketAddr>,
    /// Servers tried since one could be used.
    tried_in_vain: usize,
}

pub struct Failure {
    pub why: String,
    /// Trying again is useless: wrong key, wrong cluster, no common version.
    pub fatal: Option<Status>,
    /// Where the server has said the master is.
    pub master: Option<SocketAddr>,
}

impl From<String> for Failure {
    fn from(why: String) -> Failure {
        Failure { why, fatal: None, master: None }
    }
}

impl Servers {
    pub fn addrs(&self) -> &[SocketAddr] {
        &self.addrs
    }

    pub fn set_addrs(&mut self, addrs: Vec<SocketAddr>) {
        self.addrs = addrs;
    }

    pub fn begin_after(&mut self, random: u64) {
        self.last_tried = (random as usize).checked_rem(self.addrs.len()).unwrap_or(0);
    }

    pub fn expect_master_first(&mut self) {
        self.hint = self.addrs.first().copied();
    }

    pub fn expect_master_at(&mut self, addr: SocketAddr) {
        self.hint = Some(addr);
    }

    /// The presumed master, or the next server in turn, except one that has just fallen silent: a vain attempt to connect
    /// takes longer than the others need to elect a master.
    pub fn next(&mut self, now: Timestamp) -> Option<SocketAddr> {
        if let Some(hint) = self.hint.take() {
            return Some(hint);
        }
        let silent = self.silent.filter(|(_, at)| now.since(*at) < CONNECT_WITHIN).map(|(addr, _)| addr);
        let all = self.addrs.len();
        let next = (1..=all).map(|n| (self.last_tried + n) % all).find(|n| Some(self.addrs[*n]) != silent);
        self.last_tried = next.unwrap_or(0);
        self.addrs.get(self.last_tried).copied()
    }

    pub fn fell_silent(&mut self, addr: SocketAddr, now: Timestamp) {
        self.silent = Some((addr, now));
    }

    /// Returns whether a round of all servers has ended.
    pub fn failed(&mut self, addr: SocketAddr, failure: Failure) -> bool {
        // All servers are tried ten times a second, perhaps for days.
        if self.failures.get(&addr).is_none_or(|last| last.why != failure.why) {
            tracing::info!(%addr, why = failure.why, "mds_unusable");
        }
        self.hint = failure.master.filter(|master| *master != addr);
        self.failures.insert(addr, failure);
        if let Some(hint) = self.hint.filter(|hint| !self.addrs.contains(hint)) {
            self.addrs.push(hint);
        }
        self.tried_in_vain += 1;
        self.tried_in_vain.is_multiple_of(self.addrs.len().max(1))
    }

    pub fn found_master(&mut self) {
        self.tried_in_vain = 0;
        self.failures.clear();
    }

    /// Each server and why it could not be used, for messages.
    pub fn tried(&self) -> String {
        let one = |addr| format!("{addr}: {}", self.failures.get(addr).map_or("no answer", |f| &f.why));
        self.addrs.iter().map(one).collect::<Vec<_>>().join("; ")
    }

    /// Why trying again is useless: most servers refuse this node, or none can talk to it.
    pub fn refused_for_good(&self) -> Option<Status> {
        let refusals = self.addrs.iter().filter_map(|addr| self.failures.get(addr)?.fatal);
        let (shut_out, others): (Vec<Status>, Vec<Status>) =
            refusals.partition(|status| matches!(status, Status::WrongPassword | Status::TakenOut));
        let all = self.addrs.len();
        let is_hopeless = 2 * shut_out.len() > all || shut_out.len() + others.len() == all;
        shut_out.first().or(others.first()).copied().filter(|_| is_hopeless)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_that_most_servers_refuse_does_not_wait_for_the_others() {
        let addrs = [1, 2, 3].map(|n: u8| SocketAddr::from(([10, 0, 0, n], 2510)));
        let mut servers = Servers::default();
        servers.set_addrs(addrs.to_vec());
        let mut fails = |n: usize, fatal| {
            servers.failed(addrs[n], Failure { why: String::new(), fatal, master: None });
            servers.refused_for_good()
        };
        assert_eq!(fails(0, None), None);
        assert_eq!(fails(1, Some(Status::WrongPassword)), None);
        assert_eq!(fails(2, Some(Status::Version)), None, "the first may still let it in");
        assert_eq!(fails(2, Some(Status::TakenOut)), Some(Status::WrongPassword));
    }
}
