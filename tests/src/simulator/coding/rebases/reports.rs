//! What chunk servers report until a master has confirmed it (docs/internals/space.md, "Reminders").

use super::{Disk, ENCODING, EXTENTS, WITHIN};
use crate::simulator::plan::Place;
use client::Call;
use shards::sim::CrashKind;
use std::time::Duration;
use wire::ROOT;
use wire::coding::CodingRequest;
use wire::extents::EXTENT_BYTES;
use wire::mds_api::{LeaseMode, MdsReply, MdsRequest};
use wire::usage::{UsageReply, UsageRequest};

/// With this `mds.encode.after`, nothing is due by its age, and the master's scans are 10 s apart.
const HOUR_S: u64 = 3600;
/// The reports of a change have been confirmed by then.
const QUIET: Duration = Duration::from_secs(15);

impl Disk {
    fn coded(seed: u64) -> Result<Disk, String> {
        let mut disk = Disk::new(seed)?;
        // A smaller file is not counted.
        let (file, mode, len) = (disk.file, LeaseMode::Write, EXTENTS as u64 * EXTENT_BYTES);
        disk.cluster.admin("open", |done| Call::Open { file, mode, done })?;
        disk.cluster.admin("grow", |done| Call::Zero { file, offset: 0, len, keep_size: false, done })?;
        disk.cluster.admin("close", |done| Call::Close { file, mode, done })?;
        disk.write(0..EXTENTS, 1)?;
        disk.cluster.set_up_encoding(HOUR_S)?;
        disk.cluster.ask(MdsRequest::Coding(CodingRequest::Encode { file: disk.file }.into()))?;
        disk.cluster.coding_comes_to_rest()?;
        Ok(disk)
    }

    fn trim(&mut self, extent: usize) -> Result<(), String> {
        let (file, mode, offset) = (self.file, LeaseMode::Write, extent as u64 * EXTENT_BYTES);
        self.cluster.admin("open", |done| Call::Open { file, mode, done })?;
        self.cluster.admin("trim", |done| Call::Zero {
            file,
            offset,
            len: EXTENT_BYTES,
            keep_size: true,
            done,
        })?;
        self.contents[extent] = 0;
        self.cluster.admin("close", |done| Call::Close { file, mode, done })
    }

    fn used_extents(&mut self) -> Result<usize, String> {
        let request = UsageRequest::Spaces { files: vec![self.file] };
        match self.cluster.ask(MdsRequest::Usage(request.into()))? {
            MdsReply::Usage(reply) => match *reply {
                UsageReply::Spaces(spaces) => Ok((spaces[0].used_bytes / EXTENT_BYTES) as usize),
                other => Err(format!("the space is {other:?}")),
            },
            other => Err(format!("the space is {other:?}")),
        }
    }

    fn await_measurement(&mut self) -> Result<(), String> {
        let until = self.cluster.world.now().after(WITHIN);
        while self.cluster.coded.step.is_none_or(|(_, (job, _))| job != "measure") {
            if self.cluster.world.now() > until {
                return Err(format!("a trim is not measured{}", self.cluster.explain_coding()));
            }
            self.cluster.step()?;
        }
        Ok(())
    }

    fn cut_power(&mut self, is_hit: fn(&Place) -> bool) {
        let places = Vec::from_iter(self.cluster.places().into_iter().filter(is_hit));
        places.iter().for_each(|place| _ = self.cluster.crash(*place, CrashKind::Power));
        places.into_iter().for_each(|place| self.cluster.start(place));
    }
}

/// The master dies before it hears of a trim, and after it has answered the report. In the end all chunk servers die with it.
pub fn trims_reach_a_new_master(seed: u64) -> Result<(), String> {
    let mut disk = Disk::coded(seed)?;
    for round in 0..3 {
        disk.cluster.run_for(QUIET)?;
        disk.trim(round)?;
        if round > 0 {
            disk.await_measurement()?;
        }
        match round {
            2 => disk.cut_power(|place| !matches!(place, Place::Client(_))),
            _ => disk.cut_power(|place| matches!(place, Place::Mds(_))),
        }
        disk.cluster.run_for(WITHIN)?;
        let (used, expected) = (disk.used_extents()?, EXTENTS - 1 - round);
        if used != expected {
            return Err(format!("after trim {round}, {used} extents count as used, and not {expected}"));
        }
    }
    disk.verify()
}

/// Each change of the encoding takes effect long before the next scan.
pub fn conversions_need_no_scan(seed: u64) -> Result<(), String> {
    let mut disk = Disk::coded(seed)?;
    disk.snapshot()?; // Its chunk does not wait for `mds.encode.after`.
    for encoding in ["none".to_string(), ENCODING.to_string()].iter().cycle().take(4) {
        disk.cluster.run_for(QUIET)?;
        let epochs = |disk: &mut Disk| {
            disk.cluster.maps().map(|maps| Vec::from_iter(maps.iter().map(|map| map.epoch)))
        };
        let before = epochs(&mut disk)?;
        disk.cluster.set_property(ROOT, wire::property::ENCODING, encoding)?;
        disk.cluster.run_for(Duration::from_secs(2))?;
        if epochs(&mut disk)? == before {
            return Err(format!("encoding={encoding} has begun no job{}", disk.cluster.explain_coding()));
        }
    }
    disk.cluster.coding_comes_to_rest()?;
    disk.verify()
}
