//! Shards that a lane fails to reach directly, and the *spare* connection that it tries for each in the background: one
//! through another shard ([`wire::relay`]), or a direct one while that is in use (docs/internals/reads.md, "A broken
//! path"). Decisions only: `links.rs` makes the connections.

use shards::{ConnId, Timestamp};
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

/// Pause after a relay that did not work. The shard is most likely down, and the MDS will name another one.
const NEXT_RELAY_AFTER: Duration = Duration::from_millis(300);
/// So many relays get only a short time: each may be behind the same broken link as this host.
const HASTY_TRIES: usize = 2;
/// Pause between tries of the direct path while a relay is in use.
const NEXT_DIRECT_AFTER: Duration = Duration::from_secs(1);

/// The relay for this try. A server that is not `is_apart` shares a host with the lane or the shard, and so their link: it
/// gets only every fourth try, in case nothing else is reached. No try repeats the one before while there is a choice, because
/// a server in the lane's own room may be cut off from the shard too.
pub(super) fn relay_in_turn(
    candidates: impl Iterator<Item = SocketAddr>,
    is_apart: impl Fn(SocketAddr) -> bool,
    tries: usize,
) -> Option<SocketAddr> {
    let mut seen = BTreeSet::new();
    let (apart, near): (Vec<_>, Vec<_>) =
        candidates.filter(|addr| seen.insert(*addr)).partition(|addr| is_apart(*addr));
    let (servers, turn) = match (apart.is_empty(), near.is_empty()) {
        (true, _) => (near, tries),
        (_, true) => (apart, tries),
        _ if tries % 4 == 3 => (near, tries / 4),
        _ => (apart, tries - tries / 4),
    };
    turn.checked_rem(servers.len()).map(|index| servers[index])
}

#[derive(Default)]
struct Detour {
    spare: Option<ConnId>,
    retry_at: Timestamp,
    /// Relays that were tried: the candidates take turns.
    tries: usize,
    /// The relay of the last try.
    tried: Option<SocketAddr>,
    /// The relay that has worked until the lane itself closed the connection, or still works.
    proven: Option<SocketAddr>,
    /// The lane's connection to the shard goes through a relay.
    is_relayed: bool,
}

#[derive(Default)]
pub(super) struct Detours {
    by_addr: BTreeMap<SocketAddr, Detour>,
}

impl Detours {
    pub fn is_empty(&self) -> bool {
        self.by_addr.is_empty()
    }

    /// Whether the last direct connection to the shard has failed.
    pub fn has(&self, addr: SocketAddr) -> bool {
        self.by_addr.contains_key(&addr)
    }

    pub fn is_relayed(&self, addr: SocketAddr) -> bool {
        self.by_addr.get(&addr).is_some_and(|detour| detour.is_relayed)
    }

    pub fn spare(&self, addr: SocketAddr) -> Option<ConnId> {
        self.by_addr.get(&addr)?.spare
    }

    /// The lane has no working connection to the shard, and a direct one may not work either.
    pub fn failed(&mut self, addr: SocketAddr) {
        self.by_addr.entry(addr).or_default().is_relayed = false;
    }

    /// If a relay is to be tried now: how many were before.
    pub fn relay_is_due(&self, addr: SocketAddr, now: Timestamp) -> Option<usize> {
        let detour = self.by_addr.get(&addr)?;
        (!detour.is_relayed && detour.spare.is_none() && now >= detour.retry_at).then_some(detour.tries)
    }

    /// Whether the spare connection is one of the first relays that are tried.
    pub fn is_hasty(&self, addr: SocketAddr) -> bool {
        self.by_addr.get(&addr).is_some_and(|detour| detour.tries <= HASTY_TRIES)
    }

    /// A relayed shard whose direct path is to be tried now.
    pub fn direct_is_due(&self, now: Timestamp) -> Option<SocketAddr> {
        let is_due = |detour: &Detour| detour.is_relayed && detour.spare.is_none() && now >= detour.retry_at;
        self.by_addr.iter().find(|(_, detour)| is_due(detour)).map(|(addr, _)| *addr)
    }

    /// The first choice for the next relay: a lane also closes connections that work, to fence a write of another lane.
    pub fn take_proven_relay(&mut self, addr: SocketAddr) -> Option<SocketAddr> {
        self.by_addr.get_mut(&addr)?.proven.take()
    }

    /// `via`: `None` for the direct path.
    pub fn spare_began(&mut self, addr: SocketAddr, conn: ConnId, via: Option<SocketAddr>) {
        let detour = self.by_addr.get_mut(&addr).expect("a spare was due");
        assert!(detour.spare.replace(conn).is_none(), "a shard has one spare connection at a time");
        detour.tries += usize::from(!detour.is_relayed);
        detour.tried = via.or(detour.tried);
    }

    pub fn spare_ended(&mut self, addr: SocketAddr, now: Timestamp) {
        let detour = self.by_addr.get_mut(&addr).expect("it had a spare");
        detour.spare = None;
        detour.retry_at = now.after(if detour.is_relayed { NEXT_DIRECT_AFTER } else { NEXT_RELAY_AFTER });
    }

    /// A connection to the shard works, and it is the only one.
    pub fn reached(&mut self, addr: SocketAddr, is_relayed: bool, now: Timestamp) {
        if let Some(old) = self.by_addr.remove(&addr).filter(|_| is_relayed) {
            let retry_at = now.after(NEXT_DIRECT_AFTER);
            self.by_addr.insert(addr, Detour { spare: None, retry_at, proven: old.tried, is_relayed, ..old });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The ports of the first tries. Those from 10 on are on the host of the lane or the shard.
    fn turns(ports: &[u16]) -> Vec<u16> {
        let candidates = || ports.iter().map(|port| SocketAddr::from(([10, 0, 0, 1], *port)));
        let chosen = (0..8).filter_map(|tries| relay_in_turn(candidates(), |addr| addr.port() < 10, tries));
        chosen.map(|addr| addr.port()).collect()
    }

    #[test]
    fn relays_on_other_hosts_come_first_and_take_turns() {
        assert_eq!(turns(&[1, 2, 1, 3]), [1, 2, 3, 1, 2, 3, 1, 2]);
        assert_eq!(turns(&[10, 1, 2, 11]), [1, 2, 1, 10, 2, 1, 2, 11]);
        assert_eq!(turns(&[10, 11]), [10, 11, 10, 11, 10, 11, 10, 11]);
        assert!(turns(&[]).is_empty());
    }
}
