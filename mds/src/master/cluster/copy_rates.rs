//! The rates at which the chunk servers' disks have copied under this master, for `what-if`. A disk's rate is the bytes
//! that it has sent and received, by the time in which it had copies to make.

use crate::master::servers::Servers;
use crate::state::config;
use shards::Timestamp;
use std::collections::BTreeMap;
use std::time::Duration;
use wire::CsId;
use wire::extents::EXTENT_BYTES;

/// A shorter gap between a disk's copies is the master's turn, and so a part of their time.
const MAX_GAP: Duration = Duration::from_millis(250);
/// A disk has a rate once it has copied for this long.
const MIN_BUSY: Duration = Duration::from_secs(2);
/// After this long, what was measured counts half.
const HALVED_AFTER: Duration = Duration::from_secs(1200);

/// A copy that has ended.
pub struct Copied {
    pub piece: Piece,
    pub to: CsId,
    pub began: Timestamp,
    pub ended: Timestamp,
}

pub enum Piece {
    Replica {
        from: CsId,
    },
    /// What a replica has missed. The master does not know how much that is.
    Changes {
        from: CsId,
    },
    /// So many bytes are read from each of these servers, and written once.
    Fragment {
        from: Vec<CsId>,
        bytes: u64,
    },
}

#[derive(Default)]
struct Disk {
    bytes: u64,
    /// The time in which it had any copy, and the sum of its copies' times.
    busy: Duration,
    copying: Duration,
    ended: Timestamp,
}

impl Disk {
    fn add(&mut self, bytes: u64, copy: &Copied) {
        let began = if copy.began <= self.ended.after(MAX_GAP) { self.ended } else { copy.began };
        self.bytes += bytes;
        self.busy += copy.ended.since(began);
        self.copying += copy.ended.since(copy.began.min(began));
        self.ended = copy.ended;
        if self.busy > HALVED_AFTER {
            self.bytes /= 2;
            self.busy /= 2;
            self.copying /= 2;
        }
    }

    fn copies_at_once(&self) -> f64 {
        self.copying.div_duration_f64(self.busy)
    }
}

#[derive(Default)]
pub struct CopyRates {
    disks: BTreeMap<CsId, Disk>,
    /// `mds.repl.max_rate`: the rates under one limit say nothing about those under another.
    limit: u64,
}

impl CopyRates {
    pub fn measure(&mut self, copies: Vec<Copied>, servers: Servers<'_>) {
        let limit = servers.state.cluster().config_number(config::COPY_RATE_MB);
        if std::mem::replace(&mut self.limit, limit) != limit {
            self.disks.clear();
        }
        for copy in &copies {
            match &copy.piece {
                Piece::Replica { from } => self.add(&[*from], replica_bytes(*from, servers), copy),
                Piece::Fragment { from, bytes } => self.add(from, *bytes, copy),
                Piece::Changes { .. } => {}
            }
        }
    }

    fn add(&mut self, senders: &[CsId], bytes: u64, copy: &Copied) {
        for cs in senders.iter().chain([&copy.to]) {
            self.disks.entry(*cs).or_default().add(bytes, copy);
        }
    }

    /// In bytes a second. A disk that had far fewer copies at once than others was waiting for these, and has no rate.
    pub fn measured(&self) -> Vec<(CsId, u64)> {
        let disks = || self.disks.iter().filter(|(_, disk)| disk.busy >= MIN_BUSY && disk.bytes > 0);
        let most = disks().map(|(_, disk)| disk.copies_at_once()).fold(0.0, f64::max);
        let loaded = disks().filter(|(_, disk)| disk.copies_at_once() >= most / 2.0);
        loaded.map(|(cs, disk)| (*cs, (disk.bytes as f64 / disk.busy.as_secs_f64()).ceil() as u64)).collect()
    }
}

/// The master does not know the size of a replica, only the mean on each server.
pub fn replica_bytes(cs: CsId, servers: Servers<'_>) -> u64 {
    let chunks = servers.state.chunks();
    let coded = chunks.coded().totals();
    let mut space = servers.registry.space(cs);
    let mut fragments = chunks.coded().fragment_count(cs);
    let mut replicas = chunks.replica_count(cs) - fragments;
    if space.total_bytes == 0 {
        // This master has never heard the server.
        space = servers.physical_space();
        fragments = coded.fragments;
        replicas = space.chunks.saturating_sub(fragments);
    }
    let of_fragments = coded.stored_extents * EXTENT_BYTES / coded.fragments.max(1) * fragments;
    space.used_bytes().saturating_sub(of_fragments) / replicas.max(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn copy(rates: &mut CopyRates, from: u32, to: u32, ms: std::ops::Range<u64>) {
        let at = |ms: u64| Timestamp((60_000 + ms) * 1_000_000);
        let from = CsId(from);
        let piece = Piece::Replica { from };
        rates.add(&[from], 1000, &Copied { piece, to: CsId(to), began: at(ms.start), ended: at(ms.end) });
    }

    #[test]
    fn a_rate_includes_short_gaps_and_no_rest() {
        let mut rates = CopyRates::default();
        copy(&mut rates, 1, 2, 0..1000);
        assert_eq!(rates.measured(), [], "too short");
        copy(&mut rates, 2, 1, 1200..2000);
        copy(&mut rates, 1, 2, 50_000..52_000);
        assert_eq!(rates.measured(), [(CsId(1), 750), (CsId(2), 750)]);
    }

    #[test]
    fn the_senders_to_one_new_disk_have_no_rate() {
        let mut rates = CopyRates::default();
        for second in 0..10 {
            (1..=4).for_each(|from| copy(&mut rates, from, 5, second * 1000..(second + 1) * 1000));
        }
        assert_eq!(rates.measured(), [(CsId(5), 4000)]);
    }
}
