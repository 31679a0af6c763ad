//! Finds ports and links that lose packets, from the samples of the shards (docs/internals/progress.md, "Lost packets").
//!
//! Congestion and outages lose packets in bursts, and a bad cable loses them all the time. So a link counts as lossy only
//! if most windows of the last minute were bad.

use health::PacketLoss;
use shards::Timestamp;
use shards::mutant::{Mutant, on};
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;
use wire::progress::{MAX_OVERDUE, PeerLoss};

const WINDOW: Duration = Duration::from_secs(10);
const WINDOWS: usize = 6;
const MIN_BAD_WINDOWS: usize = 4;
/// A link is well again when so many windows, with the one that has begun, were not bad.
const RECENT_WINDOWS: usize = 3;
const BAD_PER_MILLE: u64 = 10;
/// Fewer losses in all windows together may be chance.
const MIN_LOST: u64 = 10;
/// A link speaks for the ports at its ends if it has carried so many segments, and lost at most this share.
const MIN_SENT: u64 = 300;
const CLEAN_PER_MILLE: u64 = 2;
/// A port is named instead of its links if it has more than so many lossy ones for each clean one.
const LOSSY_PER_CLEAN: usize = 3;
const MAX_LINKS: usize = 20_000;

#[derive(Clone, Copy, Default)]
struct Counts {
    sent: u64,
    lost: u64,
}

impl Counts {
    fn with(self, more: Counts) -> Counts {
        Counts { sent: self.sent + more.sent, lost: self.lost + more.lost }
    }

    fn per_mille(self) -> u64 {
        self.lost * 1000 / self.sent.max(1)
    }
}

/// Both directions of a link.
#[derive(Clone, Copy, Default)]
struct History {
    /// The number of the first of `windows`, which is the newest.
    newest: u64,
    windows: [Counts; WINDOWS],
}

fn window_at(now: Timestamp) -> u64 {
    now.since(Timestamp(0)).as_secs() / WINDOW.as_secs()
}

impl History {
    fn at(mut self, now: Timestamp) -> History {
        let passed = (window_at(now).saturating_sub(self.newest) as usize).min(WINDOWS);
        self.windows.rotate_right(passed);
        self.windows[..passed].fill(Counts::default());
        History { newest: window_at(now), ..self }
    }

    fn total(&self) -> Counts {
        self.windows.into_iter().fold(Counts::default(), Counts::with)
    }

    fn is_lossy(&self) -> bool {
        let is_bad = |counts: &&Counts| counts.per_mille() >= BAD_PER_MILLE;
        let lasts = self.windows.iter().filter(is_bad).count() >= MIN_BAD_WINDOWS;
        (lasts || on(Mutant::BlameBurstOfLosses))
            && self.windows[..RECENT_WINDOWS].iter().any(|counts| is_bad(&counts))
            && self.total().lost >= MIN_LOST
    }

    fn is_clean(&self) -> bool {
        self.total().sent >= MIN_SENT && self.total().per_mille() <= CLEAN_PER_MILLE
    }
}

/// The links of one port.
#[derive(Default)]
struct Port {
    lossy: usize,
    clean: usize,
    of_lossy: Counts,
}

impl Port {
    fn is_blamed(&self) -> bool {
        self.lossy >= 2 && self.lossy > LOSSY_PER_CLEAN * self.clean
    }
}

#[derive(Default)]
pub struct Losses {
    links: BTreeMap<[IpAddr; 2], History>,
}

impl Losses {
    pub fn report(&mut self, from: IpAddr, peers: &[PeerLoss], now: Timestamp) {
        for peer in peers.iter().take(MAX_OVERDUE) {
            let ends = [from.min(peer.peer), from.max(peer.peer)];
            if self.links.len() < MAX_LINKS || self.links.contains_key(&ends) {
                let history = self.links.entry(ends).or_default();
                let counts = Counts { sent: peer.sent.into(), lost: peer.lost.min(peer.sent).into() };
                *history = history.at(now);
                history.windows[0] = history.windows[0].with(counts);
            }
        }
    }

    pub(super) fn expire(&mut self, now: Timestamp) {
        self.links.retain(|_, history| history.newest + WINDOWS as u64 > window_at(now));
    }

    /// The ports that lossy links have in common, and then the other lossy links.
    pub fn found(&self, now: Timestamp) -> Vec<PacketLoss> {
        let links = || self.links.iter().map(|(ends, history)| (*ends, history.at(now)));
        let lossy = Vec::from_iter(links().filter(|(_, history)| history.is_lossy()));
        if lossy.is_empty() {
            return Vec::new();
        }
        let mut ports = BTreeMap::<IpAddr, Port>::new();
        for (ends, history) in &lossy {
            for end in ends {
                let port = ports.entry(*end).or_default();
                port.lossy += 1;
                port.of_lossy = port.of_lossy.with(history.total());
            }
        }
        for end in links().filter(|(_, history)| history.is_clean()).flat_map(|(ends, _)| ends) {
            ports.entry(end).or_default().clean += 1;
        }
        ports.retain(|_, port| port.is_blamed());
        let of_ports = ports.iter().map(|(at, port)| PacketLoss {
            at: *at,
            other: None,
            per_mille: port.of_lossy.per_mille(),
        });
        let unexplained = lossy.iter().filter(|(ends, _)| !ends.iter().any(|end| ports.contains_key(end)));
        let of_links = unexplained.map(|&([at, other], history)| PacketLoss {
            at,
            other: Some(other),
            per_mille: history.total().per_mille(),
        });
        of_ports.chain(of_links).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// What is named after a minute in which each pair of six hosts has sent 1,000 segments in each window.
    fn named(lost: impl Fn(u64, u8, u8) -> u32) -> Vec<(IpAddr, Option<IpAddr>)> {
        let mut losses = Losses::default();
        let at = |window: u64| Timestamp(0).after(WINDOW * window as u32);
        for (window, from) in (0..6).flat_map(|window| (1..=6).map(move |from| (window, from))) {
            let peers =
                (from + 1..=6).map(|to| PeerLoss { peer: ip(to), sent: 1000, lost: lost(window, from, to) });
            losses.report(ip(from), &Vec::from_iter(peers), at(window));
        }
        losses.found(at(5)).into_iter().map(|loss| (loss.at, loss.other)).collect()
    }

    fn ip(host: u8) -> IpAddr {
        IpAddr::from([10, 0, 0, host])
    }

    #[test]
    fn the_port_that_lossy_links_have_in_common_is_named_or_else_the_links() {
        assert_eq!(named(|_, from, to| 30 * u32::from(from == 5 || to == 5)), [(ip(5), None)]);
        assert_eq!(named(|_, from, to| 30 * u32::from((from, to) == (2, 5))), [(ip(2), Some(ip(5)))]);
        let between_rooms = named(|_, from, to| 30 * u32::from(from <= 3 && to > 3));
        assert!(between_rooms.len() == 9 && between_rooms.iter().all(|(_, other)| other.is_some()));
    }

    #[test]
    fn rare_losses_and_bursts_are_not_named() {
        assert_eq!(named(|_, _, _| 5), []);
        assert_eq!(named(|window, _, _| 300 * u32::from(window >= 3)), []);
    }
}
