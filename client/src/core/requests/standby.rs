//! Opens a file for writers that stand by while another host has it, and keeps their claim recorded
//! (docs/internals/ownership.md). [`super::handover`] moves the lease.

use super::handover::{ask, fence, inherit, ownership};
use super::{ASK_AGAIN, Answer, Ended, Kind, Step, Task, Value, done, metadata, open, spawn};
use crate::call::{OpenFile, Yields};
use crate::core::context::Context;
use crate::core::file::{HandoverState, NOT_OPEN};
use crate::error::Result;
use strum::IntoStaticStr;
use wire::mds_api::{Generation, LeaseMode, OwnerAction, OwnerClaim, VOLUME_SECTOR_BYTES};
use wire::{FileId, Status};

/// When an open for writing stands by.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum StandsBy {
    Never,
    /// If another host has the file.
    IfTaken,
    /// If a migration to this host was announced too.
    IfAnnounced,
    /// Always, as the target of a migration that began in this generation.
    Since(Generation),
}

pub struct OpenBeside {
    pub file: FileId,
    yields: Yields,
    stands_by: StandsBy,
    /// The metadata has a standby of this session that no handle will withdraw.
    must_withdraw: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, IntoStaticStr)]
#[strum(serialize_all = "kebab-case")]
pub enum OpenWait {
    Lease,
    Announcement,
    Generation,
    Record { found: Generation },
    Standby { found: Generation },
    Retry,
}

/// Only a program whose migration was announced stands by with [`Yields::ToTarget`].
fn action_to_record(claim: OwnerClaim, yields: Option<Yields>) -> OwnerAction {
    match (claim, yields) {
        (OwnerClaim::Successor(generation), Some(Yields::ToTarget)) => {
            OwnerAction::StandByAsTarget(generation)
        }
        _ => OwnerAction::StandBy(claim),
    }
}

impl OpenBeside {
    pub fn new(file: FileId, yields: Yields, stands_by: StandsBy) -> OpenBeside {
        OpenBeside { file, yields, stands_by, must_withdraw: false }
    }

    fn opened(&self, cx: &mut Context, opened: OpenFile) -> Step<OpenWait> {
        cx.files.get_mut(self.file).ok_or(NOT_OPEN)?.handover.set_yields(self.yields);
        cx.files.update_record(self.file);
        done(opened)
    }

    /// With a generation, a guest that is cut off outlasts a foreign open that changes nothing.
    fn leased(&self, cx: &mut Context, opened: OpenFile) -> Step<OpenWait> {
        let may_be_disk = opened.attr.size_bytes > 0 && opened.attr.size_bytes % VOLUME_SECTOR_BYTES == 0;
        if may_be_disk && cx.files.is(self.file, |f| f.handover.yields().is_none()) {
            spawn(cx, metadata::Metadata::new(OwnerAction::Confirm { advance: false }.request(self.file)));
        }
        self.opened(cx, opened)
    }

    fn unannounced(&mut self, cx: &mut Context, task: &mut Task) -> Step<OpenWait> {
        if self.stands_by == StandsBy::IfTaken {
            return ask(cx, task, self.file, OwnerAction::Join, OpenWait::Generation);
        }
        self.stands_by = StandsBy::Never;
        self.start(cx, task)
    }

    fn record(&mut self, cx: &mut Context, task: &Task, found: Generation) -> Step<OpenWait> {
        if cx.files.is(self.file, |f| f.handover.claim().is_some()) {
            return self.open_for_shared_read(cx, task, found);
        }
        self.must_withdraw = true;
        let action = action_to_record(OwnerClaim::Successor(found), Some(self.yields));
        ask(cx, task, self.file, action, OpenWait::Record { found })
    }

    fn open_for_shared_read(&self, cx: &mut Context, task: &Task, found: Generation) -> Step<OpenWait> {
        task.call(cx, open::Open::at_once(self.file, LeaseMode::Look), OpenWait::Standby { found })
    }

    fn stand_by(
        &mut self,
        cx: &mut Context,
        task: &Task,
        opened: OpenFile,
        found: Generation,
    ) -> Step<OpenWait> {
        let f = &mut cx.files[self.file];
        // Another program here has got the lease meanwhile, or is getting it.
        if f.handover.is_moving() || f.handover.claim().is_none() && f.lease().is_write() {
            spawn(cx, open::Close::new(self.file, LeaseMode::Look));
            return task.sleep(cx, ASK_AGAIN, OpenWait::Retry);
        }
        f.users.remove(LeaseMode::Look)?;
        f.users.add(LeaseMode::Write);
        if f.handover.claim().is_none() {
            f.enter_handover_state(HandoverState::Standby(OwnerClaim::Successor(found)));
        }
        if std::mem::take(&mut self.must_withdraw) {
            f.handover.set_reserved(true);
        }
        self.opened(cx, opened)
    }
}

impl Kind for OpenBeside {
    type Wait = OpenWait;

    fn start(&mut self, cx: &mut Context, task: &mut Task) -> Step<Self::Wait> {
        let file = self.file;
        cx.check_running()?;
        let is_standby = cx.files.is(file, |f| f.handover.claim().is_some());
        match self.stands_by {
            StandsBy::Never => task.call(cx, open::Open::in_turn(file, false), OpenWait::Lease),
            _ if cx.files.is(file, |f| f.handover.is_moving()) => task.sleep(cx, ASK_AGAIN, OpenWait::Retry),
            StandsBy::Since(found) => self.record(cx, task, found),
            _ if is_standby => ask(cx, task, file, OwnerAction::Join, OpenWait::Generation),
            _ => task.call(cx, open::Open::at_once(file, LeaseMode::Write), OpenWait::Lease),
        }
    }

    fn resume(
        &mut self,
        cx: &mut Context,
        task: &mut Task,
        wait: Self::Wait,
        ended: Ended,
    ) -> Step<Self::Wait> {
        let file = self.file;
        match wait {
            OpenWait::Retry => self.start(cx, task),
            OpenWait::Lease => match ended.result() {
                Ok(opened) => self.leased(cx, opened),
                Err(why) if self.stands_by == StandsBy::Never || why.status() != Some(Status::FileBusy) => {
                    Err(why)
                }
                Err(_) => ask(cx, task, file, OwnerAction::Arrive, OpenWait::Announcement),
            },
            OpenWait::Announcement => match ownership(ended) {
                Err(why) if why.status() == Some(Status::FileBusy) => self.unannounced(cx, task),
                found => {
                    self.must_withdraw = true;
                    self.open_for_shared_read(cx, task, found?.current)
                }
            },
            OpenWait::Generation => {
                let found = ownership(ended)?;
                // The new handle must not share the fate of older ones that are fenced.
                if cx.files.is(file, |f| f.handover.claim().is_some_and(|claim| !claim.is_valid(&found))) {
                    fence(cx, file);
                    return self.start(cx, task);
                }
                // The standby that this open was to join has gone, and its announcement with it.
                let is_alone = !cx.files.is(file, |f| f.handover.claim().is_some());
                if is_alone && self.stands_by == StandsBy::IfAnnounced {
                    return self.start(cx, task);
                }
                self.record(cx, task, found.current)
            }
            OpenWait::Record { found } => match ended.status() {
                Ok(()) => self.open_for_shared_read(cx, task, found),
                // The file has changed hands since `Join`.
                Err(why)
                    if self.stands_by == StandsBy::IfTaken && why.status() == Some(Status::LeaseLost) =>
                {
                    self.start(cx, task)
                }
                Err(why) => Err(why),
            },
            OpenWait::Standby { found } => self.stand_by(cx, task, ended.result()?, found),
        }
    }

    fn end(&mut self, cx: &mut Context, _: &mut Task, _: &mut Result<Value>) {
        if self.must_withdraw {
            spawn(cx, metadata::Metadata::new(OwnerAction::Withdraw.request(self.file)));
        }
    }
}

pub fn tick(cx: &mut Context) {
    let now = cx.io.now();
    for file in cx.files.active_ids(|f| f.handover.is_review_due(now)) {
        let claim = cx.files[file].handover.begin_review();
        spawn(cx, Review { file, claim });
    }
}

/// Records a standby again, which a new session needs. It fences one whose file has changed, and lets a successor take
/// the file if the source's guest has ended.
pub struct Review {
    pub file: FileId,
    claim: OwnerClaim,
}

impl Kind for Review {
    type Wait = Answer;

    fn start(&mut self, cx: &mut Context, task: &mut Task) -> Step<Self::Wait> {
        let Some(f) = cx.files.get_mut(self.file) else { return done(()) };
        f.handover.set_reserved(true);
        let action = action_to_record(self.claim, f.handover.yields());
        ask(cx, task, self.file, action, Answer)
    }

    fn resume(&mut self, cx: &mut Context, _: &mut Task, _: Self::Wait, ended: Ended) -> Step<Self::Wait> {
        if cx.files.is(self.file, |f| f.handover.claim() == Some(self.claim) && !f.handover.is_moving()) {
            match (ended.status(), self.claim) {
                (Err(why), _) if why.status() == Some(Status::LeaseLost) => fence(cx, self.file),
                (Ok(()), OwnerClaim::Successor(generation)) => inherit(cx, self.file, generation),
                _ => {}
            }
        }
        done(())
    }

    fn end(&mut self, cx: &mut Context, _: &mut Task, _: &mut Result<Value>) {
        if let Some(f) = cx.files.get_mut(self.file) {
            f.handover.end_review(cx.io.now());
        }
    }
}
