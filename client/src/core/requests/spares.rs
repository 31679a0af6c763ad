//! Allocates chunks ahead of a writer that fills holes, as `file/spares.rs` says, and gives back those that it has not
//! reached.
//!
//! Invariant: nothing is written at the index of a chunk that is being given back, until that is done or never will be.

use super::{Answer, maps};
use super::{Ended, Kind, Step, Task, done, spawn};
use crate::core::actions::Action;
use crate::core::context::Context;
use crate::core::file::{Claim, File, RUN_TIMEOUT};
use std::ops::Range;
use strum::IntoStaticStr;
use wire::mds_api::{LeaseMode, MdsRequest};
use wire::{ChunkId, FileId, LeaseId};

/// The holes ahead are looked up in aligned groups of this many chunks, so that one answer serves several windows.
const LOOK_AHEAD: u32 = 64;

fn window(f: &File) -> Range<u32> {
    f.maps.spares.window(f.chunk_at(f.size.bytes()))
}

/// A write has come to a chunk whose map was not known, or which was a spare.
pub fn after_first_write(cx: &mut Context, file: FileId, index: u32) {
    let Some(f) = cx.files.get_mut(file) else { return };
    if f.maps.spares.note_first_write(index, cx.io.now())
        && !f.maps.spares.is_asking
        && !window(f).is_empty()
        && f.maps.spare_count() <= window(f).len() / 2
    {
        spawn(cx, AllocateSpares { file, claim: Claim::default() });
    }
}

pub struct AllocateSpares {
    pub file: FileId,
    claim: Claim,
}

#[derive(Clone, Copy, PartialEq, Eq, IntoStaticStr)]
#[strum(serialize_all = "kebab-case")]
pub enum Wait {
    /// Only a chunk that was a hole is known to be empty.
    Holes,
    Answer,
}

impl Kind for AllocateSpares {
    type Wait = Wait;

    fn start(&mut self, cx: &mut Context, task: &mut Task) -> Step<Self::Wait> {
        task.hold(cx, self.file)?;
        let f = &mut cx.files[self.file];
        f.maps.spares.is_asking = true;
        let Range { start, end } = window(f);
        let last = (end | (LOOK_AHEAD - 1)).min(u32::MAX - 1);
        task.call(cx, maps::KnowMaps::new(self.file, start..=last), Wait::Holes)
    }

    fn resume(
        &mut self,
        cx: &mut Context,
        task: &mut Task,
        wait: Self::Wait,
        ended: Ended,
    ) -> Step<Self::Wait> {
        let file = self.file;
        let f = &mut cx.files[file];
        let may_ask = wait == Wait::Holes && !f.changes.is_paused() && !f.size.may_be_cut();
        let window = window(f);
        if let Some(lease) = f.write_lease().filter(|_| may_ask)
            && let Some(claim) = f.maps.claim_spares(window)
        {
            self.claim = claim;
            let Claim { first, count, .. } = claim;
            let request = MdsRequest::Allocate { client: Default::default(), file, lease, first, count };
            return task.ask(cx, request, Wait::Answer);
        }
        f.maps.spares.is_asking = false;
        if wait == Wait::Answer {
            // After a refusal, the writes that wait ask for their own chunks, and learn the reason.
            f.maps.learn_spares(self.claim, maps::maps_in(ended).unwrap_or_default());
            set_timer(cx, file);
            self.claim.indexes().for_each(|index| maps::run_parts(cx, file, index));
        }
        done(())
    }
}

fn set_timer(cx: &mut Context, file: FileId) {
    let maps = &mut cx.files[file].maps;
    if maps.spare_count() > 0 && !std::mem::replace(&mut maps.spares.is_timer_set, true) {
        cx.after(RUN_TIMEOUT, Action::ReviewSpares(file));
    }
}

/// Gives the spares back unless the writer is still on its way to them.
pub fn review(cx: &mut Context, file: FileId) {
    let Some(f) = cx.files.get_mut(file) else { return };
    f.maps.spares.is_timer_set = false;
    let is_awaited = f.maps.spares.is_running(cx.io.now()) && !window(f).is_empty();
    if is_awaited || !give_back(cx, file) {
        set_timer(cx, file);
    }
}

/// Begins to give back all spares of a file, and holds the file meanwhile. Returns false if there is nothing to do.
pub fn give_back(cx: &mut Context, file: FileId) -> bool {
    let with_spares = cx.files.get(file).filter(|f| f.maps.spare_count() > 0);
    let Some(lease) = with_spares.and_then(File::write_lease) else { return false };
    spawn(cx, ReturnSpares { file, lease, chunks: Vec::new() });
    true
}

pub struct ReturnSpares {
    pub file: FileId,
    lease: LeaseId,
    chunks: Vec<(u32, ChunkId)>,
}

impl Kind for ReturnSpares {
    type Wait = Answer;

    fn start(&mut self, cx: &mut Context, task: &mut Task) -> Step<Self::Wait> {
        let ReturnSpares { file, lease, .. } = *self;
        task.hold(cx, file)?;
        self.chunks = cx.files[file].maps.take_spares();
        let chunks = self.chunks.clone();
        task.ask(cx, MdsRequest::ReturnChunks { client: Default::default(), file, lease, chunks }, Answer)
    }

    fn resume(&mut self, cx: &mut Context, _: &mut Task, _: Self::Wait, ended: Ended) -> Step<Self::Wait> {
        done(returned(cx, self.file, &self.chunks, ended.is_ok()))
    }
}

/// A request that gives chunks back has ended. The parts that have waited for them ask the MDS what is there now.
pub fn returned(cx: &mut Context, file: FileId, chunks: &[(u32, ChunkId)], is_done: bool) {
    let f = &mut cx.files[file];
    let may_write = !f.lease().is_lost() && f.lease().mode().is_none_or(|mode| mode == LeaseMode::Write);
    if !is_done && may_write {
        // The request may yet delete the chunks, as a truncation would.
        f.size.truncation_in_doubt(cx.io.now());
        f.forget_maps(0);
    }
    f.maps.forget_returned(chunks);
    chunks.iter().for_each(|(index, _)| maps::run_parts(cx, file, *index));
}
