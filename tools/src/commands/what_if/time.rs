//! How long the copies take, and the words for the rate behind that time.

use super::Forecast;
use crate::Outcome;
use admin::mds_link::MdsLink;
use mds::copy_time::{DiskRates, RateOrigin};
use std::collections::BTreeMap;
use wire::CsId;
use wire::ask;
use wire::license::size_text;
use wire::mds_api::ClusterStat;

#[derive(Clone, Copy, PartialEq, Debug)]
pub enum Basis {
    /// `--rate`.
    Given,
    /// `mds.repl.max_rate`.
    Limit,
    Disk(RateOrigin),
}

#[derive(Clone, Copy, PartialEq, Debug)]
pub struct Estimate {
    pub seconds: u64,
    pub bytes_per_s: u64,
    pub basis: Basis,
}

pub fn disk_rates(link: &mut MdsLink, stat: &ClusterStat) -> Outcome<DiskRates> {
    let measured = link.ask(ask::CopyRates)?;
    Ok(DiskRates::new(&stat.cs, &admin::drives::ask(link)?, &measured))
}

impl Estimate {
    pub fn of(forecast: &Forecast, rates: &DiskRates, given: Option<u64>, limit: Option<u64>) -> Estimate {
        let busiest = |bytes: &BTreeMap<CsId, u64>, bytes_per_s: u64, basis| {
            let seconds = bytes.values().max().map_or(0, |most| most.div_ceil(bytes_per_s));
            Estimate { seconds, bytes_per_s, basis }
        };
        let (seconds, rate) = rates.longest(&forecast.sent, &forecast.received);
        let of_disks = match given {
            Some(rate) => {
                let of = |bytes| busiest(bytes, rate, Basis::Given);
                of(&forecast.sent).or_longer(of(&forecast.received))
            }
            None => Estimate { seconds, bytes_per_s: rate.bytes_per_s, basis: Basis::Disk(rate.origin) },
        };
        limit.map_or(of_disks, |limit| of_disks.or_longer(busiest(&forecast.sent, limit, Basis::Limit)))
    }

    fn or_longer(self, other: Estimate) -> Estimate {
        if other.seconds > self.seconds { other } else { self }
    }

    /// The word in JSON, and the sentence for people.
    pub fn words(&self) -> (&'static str, String) {
        let rate = format!("{}/s", size_text(self.bytes_per_s));
        let assumed = |kind| {
            format!(
                "The time is a guess: no rate was measured for the busiest disk, so {rate} is assumed for {kind}"
            )
        };
        match self.basis {
            Basis::Given => ("given", format!("Each server copies {rate} (--rate)")),
            Basis::Limit => ("limit", format!("Each server sends at most {rate} (mds.repl.max_rate)")),
            Basis::Disk(RateOrigin::Measured) => {
                ("measured", format!("The busiest disk copies {rate}, as measured in earlier copies"))
            }
            Basis::Disk(RateOrigin::AssumedFlash) => ("assumed", assumed("flash")),
            Basis::Disk(RateOrigin::AssumedHardDisk) => ("assumed", assumed("a hard disk")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use wire::drive::ServerDrives;

    const GIB: u64 = 1 << 30;

    /// CS#1 sends 30 GiB and receives 60, and CS#2 does the opposite.
    fn estimate(
        device: &str,
        measured: &[(CsId, u64)],
        given: Option<u64>,
        limit: Option<u64>,
    ) -> (u64, Basis) {
        let mut stat = crate::sample::cluster(3);
        for cs in &mut stat.cs {
            cs.status = wire::mds_api::CsStatus::Active;
            cs.tier = 0;
            cs.io_latency = Default::default();
        }
        let mut drives = ServerDrives::default();
        drives.data.device = device.into();
        let drives = stat.cs.iter().map(|cs| (cs.cs, drives.clone())).collect();
        let forecast = Forecast {
            sent: [(CsId(1), 30 * GIB), (CsId(2), 60 * GIB)].into(),
            received: [(CsId(1), 60 * GIB), (CsId(2), 30 * GIB)].into(),
            ..Forecast::default()
        };
        let estimate = Estimate::of(&forecast, &DiskRates::new(&stat.cs, &drives, measured), given, limit);
        (estimate.seconds, estimate.basis)
    }

    #[test]
    fn the_time_follows_the_slowest_disk_and_says_what_is_assumed() {
        use {Basis::*, RateOrigin::*};
        assert_eq!(estimate("/dev/sdb", &[], None, None), (3072, Disk(AssumedHardDisk)));
        assert_eq!(estimate("/dev/nvme0n1", &[], None, None), (308, Disk(AssumedFlash)));
        let measured = [(CsId(1), 9 * GIB), (CsId(2), GIB)];
        assert_eq!(estimate("", &measured, None, None), (90, Disk(Measured)));
        assert_eq!(estimate("", &[(CsId(3), 3 * GIB)], None, None), (30, Disk(Measured)), "one like them");
        assert_eq!(estimate("", &measured, None, Some(GIB / 2)), (120, Limit));
        assert_eq!(estimate("", &measured, Some(2 * GIB), None), (30, Given));
    }
}
