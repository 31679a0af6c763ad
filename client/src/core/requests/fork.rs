//! Forks shared chunks in the background, as a file's plan says (`file/forks.rs`).

use super::{Answer, maps};
use super::{Ended, Kind, Step, Task, done, spawn};
use crate::core::actions::Action;
use crate::core::context::Context;
use crate::core::file::AfterWrite;
use crate::core::transfers::{BLOCK, Job};
use std::ops::RangeInclusive;
use wire::FileId;

pub fn after_write(cx: &mut Context, file: FileId, next: AfterWrite) {
    if let Some(indexes) = next.ahead {
        spawn(cx, ForkRange { file, indexes });
    }
    if next.has_resumed {
        cx.requests.soon(Action::ForkAhead(file));
    }
}

pub fn fork_ahead(cx: &mut Context, file: FileId) {
    if cx.files.get_mut(file).is_none_or(|f| f.forks.yields(|| f.maps.writes_wait())) {
        return;
    }
    loop {
        let f = &mut cx.files[file];
        if !f.users.has_writers() || f.lease().is_lost() {
            return f.forks.cancel();
        }
        let may_begin = !f.changes.is_paused() && f.lease().is_write();
        let Some(index) = may_begin.then(|| f.forks.next()).flatten() else { return };
        if !f.maps.is_hole(index) {
            spawn(cx, Fork { file, index });
        }
    }
}

pub struct Fork {
    pub file: FileId,
    index: u32,
}

impl Kind for Fork {
    type Wait = Answer;

    fn start(&mut self, cx: &mut Context, task: &mut Task) -> Step<Self::Wait> {
        task.hold(cx, self.file)?;
        let f = &mut cx.files[self.file];
        f.forks.fork_began();
        let offset = u64::from(self.index) * f.chunk_bytes();
        task.transfer(cx, self.file, offset..offset + BLOCK, Job::Fork, Answer)
    }

    /// After a failure, the first write asks for the fork.
    fn resume(&mut self, cx: &mut Context, _: &mut Task, _: Self::Wait, _: Ended) -> Step<Self::Wait> {
        cx.files[self.file].forks.fork_ended();
        fork_ahead(cx, self.file);
        done(())
    }
}

/// Adds the shared ones among these chunks to the plan.
pub struct ForkRange {
    pub file: FileId,
    indexes: RangeInclusive<u32>,
}

impl Kind for ForkRange {
    type Wait = Answer;

    fn start(&mut self, cx: &mut Context, task: &mut Task) -> Step<Self::Wait> {
        task.hold(cx, self.file)?;
        task.call(cx, maps::KnowMaps::new(self.file, self.indexes.clone()), Answer)
    }

    /// After a failure, the maps that are missing count as not shared.
    fn resume(&mut self, cx: &mut Context, _: &mut Task, _: Self::Wait, _: Ended) -> Step<Self::Wait> {
        let f = &mut cx.files[self.file];
        f.forks.add(
            self.indexes
                .clone()
                .filter(|index| f.maps.get(*index).is_some_and(|map| !map.belongs_to(self.file))),
        );
        fork_ahead(cx, self.file);
        done(())
    }
}
