//! How long the copies of a `what-if` plan take (docs/admin-guide/free-space.md). The requester computes it, because only it
//! has all pages of the plan.

use shards::mutant::{Mutant, on};
use std::collections::BTreeMap;
use wire::CsId;
use wire::drive::ServerDrives;
use wire::mds_api::{CsInfo, CsStatus};

/// What is assumed of a disk beside guests, in bytes a second that it sends and receives together.
const HARD_DISK_RATE: u64 = 30 << 20;
const FLASH_RATE: u64 = 300 << 20;
/// No hard disk has a lower mean latency, unless a journal on an SSD takes its writes.
const MAX_FLASH_LATENCY_US: u32 = 2000;

/// Where a disk's rate comes from.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum RateOrigin {
    /// From copies of this disk, or of others of its tier and kind.
    Measured,
    AssumedFlash,
    AssumedHardDisk,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct DiskRate {
    pub bytes_per_s: u64,
    pub origin: RateOrigin,
}

const OF_HARD_DISK: DiskRate = DiskRate { bytes_per_s: HARD_DISK_RATE, origin: RateOrigin::AssumedHardDisk };
const OF_FLASH: DiskRate = DiskRate { bytes_per_s: FLASH_RATE, origin: RateOrigin::AssumedFlash };

pub struct DiskRates {
    of_servers: BTreeMap<CsId, DiskRate>,
    /// That of a disk that the cluster does not have yet.
    pub usual: DiskRate,
}

/// A disk of which nothing is known counts as a hard disk.
fn is_flash(info: &CsInfo, drives: Option<&ServerDrives>) -> bool {
    let is_quick = info.io_latency.operations > 0 && info.io_latency.mean_us < MAX_FLASH_LATENCY_US;
    drives.is_some_and(|drives| drives.data.device.contains("nvme")) || is_quick && !info.flags.contains('J')
}

fn median(mut rates: Vec<DiskRate>) -> Option<DiskRate> {
    rates.sort_unstable();
    rates.get(rates.len().saturating_sub(1) / 2).copied()
}

impl DiskRates {
    pub fn new(
        servers: &[CsInfo],
        drives: &BTreeMap<CsId, ServerDrives>,
        measured: &[(CsId, u64)],
    ) -> DiskRates {
        let measured: BTreeMap<CsId, DiskRate> = measured
            .iter()
            .filter(|(_, bytes_per_s)| *bytes_per_s > 0 && !on(Mutant::AssumeCopyRates))
            .map(|&(cs, bytes_per_s)| (cs, DiskRate { bytes_per_s, origin: RateOrigin::Measured }))
            .collect();
        let mut kinds = BTreeMap::<(u8, bool), Vec<CsId>>::new();
        for info in servers.iter().filter(|info| info.status == CsStatus::Active) {
            kinds.entry((info.tier, is_flash(info, drives.get(&info.cs)))).or_default().push(info.cs);
        }
        let mut of_servers = BTreeMap::new();
        for ((_, is_flash), alike) in kinds {
            let of_kind = median(alike.iter().filter_map(|cs| measured.get(cs).copied()).collect());
            let of_kind = of_kind.unwrap_or(if is_flash { OF_FLASH } else { OF_HARD_DISK });
            of_servers
                .extend(alike.into_iter().map(|cs| (cs, measured.get(&cs).copied().unwrap_or(of_kind))));
        }
        let usual = median(of_servers.values().copied().collect()).unwrap_or(OF_HARD_DISK);
        DiskRates { of_servers, usual }
    }

    /// The disks copy side by side, so the one that takes longest decides: its seconds, and its rate.
    pub fn longest(&self, sent: &BTreeMap<CsId, u64>, received: &BTreeMap<CsId, u64>) -> (u64, DiskRate) {
        let time = |cs: &CsId| {
            let rate = self.of_servers.get(cs).copied().unwrap_or(self.usual);
            let bytes: u64 = sent.get(cs).into_iter().chain(received.get(cs)).sum();
            (bytes.div_ceil(rate.bytes_per_s), rate)
        };
        sent.keys().chain(received.keys()).map(time).max().unwrap_or((0, self.usual))
    }
}
