//! Samples how many segments this shard's connections lose, for the master, which finds the port or link that they have in
//! common (docs/internals/progress.md, "Lost packets").
//!
//! Invariants:
//! - a tick reads [`READS_PER_TICK`] connections at most, and requests pay nothing;
//! - whether a peer is reported does not depend on its losses, so the master's sums give the true rate.

use shards::mutant::{Mutant, on};
use shards::node::TcpCounts;
use shards::numbers::ByNumber;
use shards::{ConnId, Io, Timestamp};
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;
use wire::progress::{MAX_OVERDUE, PeerLoss};

const SWEEP_EVERY: Duration = Duration::from_secs(5);
const READS_PER_TICK: usize = 8;
/// A sweep reports so many peers on average, however large the cluster is.
const PEERS_PER_SWEEP: usize = 8;
/// A connection that sends more between two sweeps fills queues, and so causes losses by itself.
const BULK_BYTES: u64 = 32 << 20;

#[derive(Default)]
pub(super) struct LossWatch {
    sweep_at: Timestamp,
    unread: Vec<ConnId>,
    /// The counts of the last sweep, and of this one.
    earlier: ByNumber<ConnId, TcpCounts>,
    latest: ByNumber<ConnId, TcpCounts>,
    by_peer: BTreeMap<IpAddr, PeerLoss>,
}

impl LossWatch {
    /// Returns a report at the end of some sweeps.
    pub fn tick(
        &mut self,
        io: &mut dyn Io,
        own_ip: IpAddr,
        conns: impl FnOnce() -> Vec<ConnId>,
    ) -> Option<Vec<PeerLoss>> {
        if self.unread.is_empty() {
            if io.now() < self.sweep_at || own_ip.is_loopback() {
                return None;
            }
            self.sweep_at = io.now().after(SWEEP_EVERY);
            self.unread = conns();
            self.earlier = std::mem::take(&mut self.latest);
        }
        for conn in self.unread.split_off(self.unread.len().saturating_sub(READS_PER_TICK)) {
            if let Some(counts) = io.tcp_counts(conn).filter(|counts| counts.peer != own_ip) {
                self.add(conn, counts);
            }
        }
        if self.unread.is_empty() { self.sample(io) } else { None }
    }

    /// A connection that was silent at the last sweep begins anew, so an outage does not count as loss.
    fn add(&mut self, conn: ConnId, counts: TcpCounts) {
        self.latest.insert(conn, counts);
        let Some(earlier) = self.earlier.get(&conn) else { return };
        let sent = counts.sent.wrapping_sub(earlier.sent);
        if sent == 0 || counts.bytes.saturating_sub(earlier.bytes) > BULK_BYTES {
            return;
        }
        // The count falls when the peer says that a retransmission was needless.
        let lost = Some(counts.lost.wrapping_sub(earlier.lost)).filter(|lost| *lost <= sent).unwrap_or(0);
        let sum = self.by_peer.entry(counts.peer).or_insert(PeerLoss { peer: counts.peer, sent: 0, lost: 0 });
        sum.sent = sum.sent.saturating_add(sent);
        sum.lost = sum.lost.saturating_add(lost);
    }

    fn sample(&mut self, io: &mut dyn Io) -> Option<Vec<PeerLoss>> {
        let mut peers = Vec::from_iter(std::mem::take(&mut self.by_peer).into_values());
        while peers.len() > MAX_OVERDUE {
            peers.swap_remove(io.random() as usize % peers.len());
        }
        let is_chosen =
            peers.len() <= PEERS_PER_SWEEP || io.random() as usize % peers.len() < PEERS_PER_SWEEP;
        (is_chosen && !peers.is_empty() && !on(Mutant::HideLostPackets)).then_some(peers)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bulk_traffic_new_connections_and_needless_retransmissions_are_no_loss() {
        let peer = IpAddr::from([10, 0, 0, 1]);
        let counts = |bytes, sent, lost| TcpCounts { peer, bytes, sent, lost };
        let mut watch = LossWatch::default();
        watch.earlier.extend([1, 2, 3].map(|conn| (ConnId(conn), counts(0, u32::MAX - 9, 5))));
        watch.add(ConnId(1), counts(4096, 90, 8));
        watch.add(ConnId(2), counts(BULK_BYTES + 1, 9000, 500));
        watch.add(ConnId(3), counts(4096, 40, 4));
        watch.add(ConnId(4), counts(4096, 70, 60));
        assert_eq!(watch.by_peer[&peer], PeerLoss { peer, sent: 150, lost: 3 });
    }
}
