//! Tells the MDS how much data a thin file has when its writer closes it, for those who look before it is counted.

use super::{Ended, Kind, Step, Task, done, survey};
use crate::core::context::Context;
use strum::IntoStaticStr;
use wire::mds_api::{FULL, PosixChange};
use wire::usage::FileCounts;
use wire::{FeatureLevel, FileId};

/// While no master is known, `close` does not wait for one just to send an estimate.
pub fn is_due(cx: &Context, file: FileId) -> bool {
    let takes_it = cx.session.cluster_info().level >= FeatureLevel::L10 && cx.session.master().is_some();
    takes_it && !cx.is_stopping && cx.files.is(file, |f| f.estimate.untold_bytes(f.size.bytes()).is_some())
}

/// Takes what a lane has done to files, for their estimates and their loads.
pub fn add_loads_of_lane(cx: &mut Context, loads: Vec<(FileId, FileCounts)>) {
    for (file, counts) in loads.iter().filter(|(_, counts)| counts.writes > 0) {
        cx.files.get_mut(*file).into_iter().for_each(|f| f.estimate.note_writes_of_lane(counts));
    }
    cx.throttles.loads().add(loads);
}

pub fn add_loads_of_own_lane(cx: &mut Context) {
    let loads = cx.lanes.own().take_loads();
    add_loads_of_lane(cx, loads);
}

pub struct TellEstimate {
    pub file: FileId,
}

#[derive(Clone, Copy, PartialEq, Eq, IntoStaticStr)]
#[strum(serialize_all = "kebab-case")]
pub enum Wait {
    /// For their counts of writes.
    Lanes,
    Answer,
}

impl Kind for TellEstimate {
    type Wait = Wait;

    fn start(&mut self, cx: &mut Context, task: &mut Task) -> Step<Self::Wait> {
        task.hold(cx, self.file)?;
        task.call(cx, survey::Statistics::default(), Wait::Lanes)
    }

    fn resume(&mut self, cx: &mut Context, task: &mut Task, wait: Wait, ended: Ended) -> Step<Self::Wait> {
        if wait == Wait::Answer {
            return done(ended.status()?);
        }
        let file = self.file;
        add_loads_of_own_lane(cx);
        let f = cx.files.usable(file)?;
        let size = f.size.bytes();
        // It is told as a part of the size, so the MDS must have the same.
        let lease = f.write_lease().filter(|_| f.is_committed_to(size));
        let Some((lease, bytes)) = lease.zip(f.estimate.untold_bytes(size)) else { return done(()) };
        f.estimate.note_told();
        let fill = (u128::from(bytes) * u128::from(FULL)).div_ceil(size.into()) as u32;
        task.ask(cx, PosixChange::SetFill { file, lease, fill }.request(), Wait::Answer)
    }
}

pub fn tick(cx: &mut Context) {
    let now = cx.io.now();
    for file in cx.files.active_ids(|f| f.estimate.is_in_use()) {
        cx.files[file].estimate.expire(now);
    }
}
