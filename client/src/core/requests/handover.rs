//! Moves a file's lease between two hosts that have it open for writing (docs/internals/ownership.md).
//!
//! A call that needs more than its file's [`HandoverState`] allows waits whole, as a [`Gate`], and is routed again
//! afterwards. So no other request knows of a handover. [`Take`], [`Advance`] and [`Offer`] are the moves.

use super::standby::{OpenBeside, StandsBy};
use super::{ASK_AGAIN, Answer, Ended, Kind, Step, Task, Value, done, serve, spawn, waits};
use super::{acquire, discards, flock, loss, metadata, open, release, write};
use crate::call::{Call, Flocked, HandoverCall, LockCall, Locked, Yields};
use crate::core::calls;
use crate::core::context::Context;
use crate::core::file::{HandoverState, NOT_OPEN, Need};
use crate::data::request::{Op, ToControl, ToLane};
use crate::data::{LaneCall, Request as LaneRequest};
use crate::error::{ClientError, Result};
use crate::posix::PosixCall;
use shards::mutant::{Mutant, on};
use std::time::Duration;
use strum::IntoStaticStr;
use wire::mds_api::{Generation, LeaseMode, LockKind, OwnerAction, OwnerClaim, Ownership};
use wire::{FileId, Status};

/// The pause of a request that waits for another host's write lock. Each attempt takes a commit.
const LOCKED_PAUSE: Duration = Duration::from_millis(250);
/// How long an offer keeps new changes waiting for those in progress, and how often it looks at them.
const DRAIN_WITHIN: Duration = Duration::from_secs(1);
const DRAIN_POLL: Duration = Duration::from_millis(2);

pub fn route(cx: &mut Context, call: HandoverCall) {
    match call {
        HandoverCall::Open { file, yields, done } => {
            serve(cx, OpenBeside::new(file, yields, StandsBy::IfTaken), done)
        }
        HandoverCall::OpenIfAnnounced { file, yields, done } => {
            serve(cx, OpenBeside::new(file, yields, StandsBy::IfAnnounced), done)
        }
        HandoverCall::OpenAsTarget { file, since, done } => {
            serve(cx, OpenBeside::new(file, Yields::ToTarget, StandsBy::Since(since)), done)
        }
        HandoverCall::OpenAlone { file, done } => {
            serve(cx, OpenBeside::new(file, Yields::Never, StandsBy::Never), done)
        }
        HandoverCall::Set { file, yields, done } => {
            let set = cx.files.usable(file).map(|f| f.handover.set_yields(yields));
            cx.files.update_record(file);
            done(set);
        }
        HandoverCall::Pin { file, done } => {
            let cluster = cx.session.cluster_info().id;
            done(cx.files.usable(file).map(|f| f.coherence.pin(cluster)))
        }
        HandoverCall::IsOwned { file, done } => {
            done(cx.files.usable(file).map(|f| f.handover.allows(Need::Change)))
        }
    }
}

/// What a call needs of which file, if it could be too much for a standby.
fn need_of(call: &Call) -> Option<(FileId, Need)> {
    match call {
        Call::Through { call, .. } => need_of(call),
        Call::Write { file, .. }
        | Call::Append { file, .. }
        | Call::Zero { file, .. }
        | Call::Reserve { file, len: 1.., .. }
        | Call::Posix(PosixCall::WriteZeroes { file, .. })
        | Call::Posix(PosixCall::Share { to: file, .. }) => Some((*file, Need::Change)),
        Call::SetAttr { file, change, .. } => change.size_bytes.map(|_| (*file, Need::Change)),
        Call::Locks(LockCall::Lock { file, lock, .. }) => {
            lock.is_write_lock().then_some((*file, Need::Lease))
        }
        Call::Flock { file, lock: Some(LeaseMode::Write), .. }
        | Call::Open { file, mode: LeaseMode::Write, .. }
        | Call::OpenInTurn { file, .. }
        | Call::Handover(HandoverCall::OpenAlone { file, .. }) => Some((*file, Need::Lease)),
        Call::Lane(LaneCall(message)) => need_of_message(message),
        _ => None,
    }
}

fn need_of_message(message: &ToControl) -> Option<(FileId, Need)> {
    let (ToControl::Perform { op, .. } | ToControl::Forward { op, .. }) = message else { return None };
    let Op { handle, request, .. } = op;
    let is_change = matches!(request, LaneRequest::Write { .. } | LaneRequest::Zero { len: 1.., .. });
    is_change.then_some((handle.file, Need::Change))
}

/// Whether the call's handle is from before a loss: it must fail, and take no lease for that.
fn is_stale(cx: &Context, call: &Call) -> bool {
    match call {
        Call::Through { handle, .. }
        | Call::Lane(LaneCall(ToControl::Perform { op: Op { handle, .. }, .. }))
        | Call::Lane(LaneCall(ToControl::Forward { op: Op { handle, .. }, .. })) => {
            cx.files.check_handle(*handle).is_err()
        }
        _ => false,
    }
}

fn is_held_up(cx: &mut Context, file: FileId, need: Need) -> bool {
    let Some(f) = cx.files.get_mut(file).filter(|f| !f.handover.allows(need)) else { return false };
    // The next write lease begins a generation of its own.
    if f.handover.state() == HandoverState::Taken
        && !(f.handover.is_moving() || f.users.has_writers() || f.lease().is_write() || f.lease().is_asking())
    {
        f.enter_handover_state(HandoverState::Owned);
    }
    !f.handover.allows(need) && !cx.is_stopping
}

/// Returns the call, unless it has to wait for its file.
pub fn admit(cx: &mut Context, call: Call) -> Option<Call> {
    let Some((file, need)) = need_of(&call) else { return Some(call) };
    if is_held_up(cx, file, need) && !is_stale(cx, &call) {
        spawn(cx, Gate { file, need, call: Some(Box::new(call)) });
        return None;
    }
    // A call with a handle comes here again without it.
    if let Call::Locks(LockCall::Lock { lock, .. }) = &call
        && let Some(f) = cx.files.get_mut(file).filter(|_| lock.kind == LockKind::Shared)
    {
        f.handover.note_qemu();
    }
    Some(call)
}

/// The same for a message of a lane.
pub fn admit_message(cx: &mut Context, message: ToControl) -> Option<ToControl> {
    if !need_of_message(&message).is_some_and(|(file, need)| is_held_up(cx, file, need)) {
        return Some(message);
    }
    match admit(cx, Call::Lane(LaneCall(message)))? {
        Call::Lane(LaneCall(message)) => Some(message),
        other => unreachable!("a lane's message has become the call {other:?}"),
    }
}

/// A call that waits until its file allows it.
pub struct Gate {
    pub file: FileId,
    need: Need,
    /// Until it is routed or refused.
    call: Option<Box<Call>>,
}

#[derive(Clone, Copy, PartialEq, Eq, IntoStaticStr)]
#[strum(serialize_all = "kebab-case")]
pub enum GateWait {
    Move,
    OtherHost,
}

/// The number of a request that waits for its lock.
fn lock_number(call: &Call) -> Option<u64> {
    match call {
        Call::Through { call, .. } => lock_number(call),
        Call::Locks(LockCall::Lock { waits, .. }) | Call::Flock { waits, .. } => *waits,
        _ => None,
    }
}

/// Ends a call that has not got the lease. `None`: it was interrupted.
fn turn_away(cx: &mut Context, call: Call, why: Option<ClientError>) {
    let is_busy = why.as_ref().is_some_and(|why| why.errno() == libc::EBUSY);
    match (call, why) {
        (Call::Through { call, .. }, why) => turn_away(cx, *call, why),
        (Call::Locks(LockCall::Lock { done, .. }), None) => done(Ok(Locked::Interrupted)),
        (Call::Locks(LockCall::Lock { done, .. }), _) if is_busy => done(Ok(Locked::Busy)),
        (Call::Flock { done, .. }, None) => done(Ok(Flocked::Interrupted)),
        (Call::Flock { done, .. }, _) if is_busy => done(Ok(Flocked::Busy)),
        (Call::Lane(LaneCall(ToControl::Forward { ticket, .. })), Some(why)) => {
            cx.lanes.send(
                cx.io,
                ticket.lane,
                ToLane::Done { request: ticket.request, result: Err(why), cause: None },
            );
        }
        (call, why) => calls::refuse(call, why.expect("only locks are interrupted")),
    }
}

pub fn interrupt(cx: &mut Context, waits: u64) {
    cx.files.iter_mut().for_each(|(_, f)| f.handover.remove_waiting_lock(waits));
}

impl Gate {
    pub(super) fn ticket(&self) -> Option<crate::data::request::Ticket> {
        match self.call.as_deref()? {
            Call::Lane(LaneCall(ToControl::Forward { ticket, .. })) => Some(*ticket),
            _ => None,
        }
    }

    fn lock_number(&self) -> Option<u64> {
        lock_number(self.call.as_ref().expect("it has not ended"))
    }

    fn take_call(&mut self, cx: &mut Context) -> Call {
        if let Some((f, number)) = cx.files.get_mut(self.file).zip(self.lock_number()) {
            f.handover.remove_waiting_lock(number);
        }
        *self.call.take().expect("a call ends once")
    }

    fn fail(&mut self, cx: &mut Context, why: Option<ClientError>) -> Step<GateWait> {
        let call = self.take_call(cx);
        done(turn_away(cx, call, why))
    }

    fn advance(&mut self, cx: &mut Context, task: &Task) -> Step<GateWait> {
        let file = self.file;
        // A volume is closed to withdraw its waiting writes. The lease may have come meanwhile, and would let them land.
        if matches!(self.call.as_deref(), Some(Call::Lane(_)))
            && !cx.files.is(file, |f| f.users.has_write_handles())
        {
            return self.fail(cx, Some(NOT_OPEN));
        }
        if !is_held_up(cx, file, self.need) || self.call.as_ref().is_some_and(|call| is_stale(cx, call)) {
            let call = self.take_call(cx);
            return done(calls::route(cx, call));
        }
        let handover = &mut cx.files[file].handover;
        let is_first = !handover.is_moving();
        if is_first {
            handover.begin_move();
        }
        handover.await_move(task.id());
        match handover.claim() {
            _ if !is_first => {}
            Some(claim) => {
                spawn(cx, Take { file, claim, first_step: OwnerAction::Take(claim), has_opened: false })
            }
            None => spawn(cx, Advance { file }),
        }
        waits(GateWait::Move)
    }
}

impl Kind for Gate {
    type Wait = GateWait;

    fn start(&mut self, cx: &mut Context, task: &mut Task) -> Step<Self::Wait> {
        if let Some(number) = self.lock_number() {
            cx.files[self.file].handover.add_waiting_lock(number);
        }
        self.advance(cx, task)
    }

    fn resume(&mut self, cx: &mut Context, task: &mut Task, _: Self::Wait, ended: Ended) -> Step<Self::Wait> {
        let (file, number, waited) = (self.file, self.lock_number(), cx.io.now().since(task.began()));
        if number.is_some_and(|number| !cx.files.is(file, |f| f.handover.has_waiting_lock(number))) {
            return self.fail(cx, None);
        }
        let Err(why) = ended.status() else { return self.advance(cx, task) };
        let (max_wait, pause) = match why.status() {
            Some(Status::Busy) => (Duration::ZERO, LOCKED_PAUSE),
            Some(Status::FileBusy) => (cx.policy.open_wait, Duration::ZERO),
            Some(Status::HolderAway) => {
                (cx.policy.open_wait + acquire::HOLDER_TIMEOUTS * cx.session.lease_timeout(), Duration::ZERO)
            }
            // The lease is being renewed.
            Some(Status::LeaseLost) if waited < cx.config.io_timeout => (Duration::MAX, ASK_AGAIN),
            _ => return self.fail(cx, Some(why)),
        };
        if number.is_none() && waited >= max_wait && !cx.policy.awaits_handover {
            // Programs get only EBUSY, without the name of the host that has the file.
            tracing::warn!(%file, %why, "file_busy");
            return self.fail(cx, Some(ClientError::refused(Status::FileBusy, why.to_string())));
        }
        // The master lets a request wait for a holder, so the next one can follow at once.
        if pause.is_zero() { self.advance(cx, task) } else { task.sleep(cx, pause, GateWait::OtherHost) }
    }
}

pub(super) fn ask<W>(cx: &mut Context, task: &Task, file: FileId, action: OwnerAction, wait: W) -> Step<W> {
    if matches!(action, OwnerAction::Take(_) | OwnerAction::Offer) {
        cx.files[file].handover.set_reserved(true);
    }
    task.ask(cx, action.request(file), wait)
}

pub(super) fn ownership(ended: Ended) -> Result<Ownership> {
    ended.reply::<wire::ask::Owner>()
}

fn end_move(cx: &mut Context, file: FileId, result: Result<()>) {
    cx.requests.wake_all(cx.files[file].handover.end_move(), result);
    closed(cx, file);
    cx.files.update_record(file);
    release::when_unused(cx, file);
}

/// To be called when a writer has closed the file.
pub fn closed(cx: &mut Context, file: FileId) {
    let f = &mut cx.files[file];
    if f.users.has_write_handles() || f.handover.is_moving() {
        return;
    }
    f.handover.writers_left();
    f.follow_owner_state();
    if f.handover.set_reserved(false) {
        spawn(cx, metadata::Metadata::new(OwnerAction::Withdraw.request(file)));
    }
}

/// Makes a successor that has not written the owner, if the source's guest has ended.
pub(super) fn inherit(cx: &mut Context, file: FileId, since: Generation) {
    cx.files[file].handover.begin_move();
    let claim = OwnerClaim::Successor(since);
    spawn(cx, Take { file, claim, first_step: OwnerAction::Inherit(since), has_opened: false });
}

pub(super) fn fence(cx: &mut Context, file: FileId) {
    loss::lose_and_return(cx, file, "another host has changed it since this one stood by");
}

/// One attempt of a standby to get the lease. It succeeds also if the file is lost: calls then fail by themselves.
pub struct Take {
    pub file: FileId,
    claim: OwnerClaim,
    first_step: OwnerAction,
    has_opened: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, IntoStaticStr)]
#[strum(serialize_all = "kebab-case")]
pub enum TakeWait {
    Reservation,
    Lease,
    Generation,
}

impl Kind for Take {
    type Wait = TakeWait;

    fn start(&mut self, cx: &mut Context, task: &mut Task) -> Step<Self::Wait> {
        ask(cx, task, self.file, self.first_step, TakeWait::Reservation)
    }

    fn resume(
        &mut self,
        cx: &mut Context,
        task: &mut Task,
        wait: Self::Wait,
        ended: Ended,
    ) -> Step<Self::Wait> {
        let file = self.file;
        self.has_opened |= wait == TakeWait::Lease && ended.is_ok();
        if cx.files[file].handover.claim() != Some(self.claim) {
            return done(());
        }
        match wait {
            TakeWait::Reservation => match ownership(ended) {
                Err(why) if why.status() == Some(Status::LeaseLost) => done(fence(cx, file)),
                Err(why) => Err(why),
                Ok(_) => {
                    cx.check_running()?;
                    task.call(cx, open::Open::new(file, LeaseMode::Write), TakeWait::Lease)
                }
            },
            TakeWait::Lease => {
                ended.status()?;
                // Otherwise the lease would be given up for the next host that asks.
                cx.files[file].users.set_standby(false);
                ask(cx, task, file, OwnerAction::Confirm { advance: false }, TakeWait::Generation)
            }
            TakeWait::Generation if self.claim.is_valid(&ownership(ended)?) => {
                cx.files[file].handover.set_reserved(false);
                done(cx.files[file].enter_handover_state(HandoverState::Taken))
            }
            TakeWait::Generation => done(fence(cx, file)),
        }
    }

    fn end(&mut self, cx: &mut Context, _: &mut Task, result: &mut Result<Value>) {
        cx.files[self.file].follow_owner_state();
        if self.has_opened {
            spawn(cx, open::Close::new(self.file, LeaseMode::Write));
        }
        match self.first_step {
            OwnerAction::Take(_) => end_move(cx, self.file, result.as_ref().map(drop).map_err(Clone::clone)),
            // No source is left that could take the file back, so the move goes on.
            _ if cx.files[self.file].handover.state() == HandoverState::Taken => {
                spawn(cx, Advance { file: self.file })
            }
            // Calls that have waited make their own attempt.
            _ => end_move(cx, self.file, Ok(())),
        }
    }
}

/// Fences the earlier owners of a file that was taken.
pub struct Advance {
    pub file: FileId,
}

impl Kind for Advance {
    type Wait = Answer;

    fn start(&mut self, cx: &mut Context, task: &mut Task) -> Step<Self::Wait> {
        ask(cx, task, self.file, OwnerAction::Confirm { advance: true }, Answer)
    }

    fn resume(&mut self, cx: &mut Context, _: &mut Task, _: Self::Wait, ended: Ended) -> Step<Self::Wait> {
        ownership(ended)?;
        done(cx.files[self.file].enter_handover_state(HandoverState::Owned))
    }

    fn end(&mut self, cx: &mut Context, _: &mut Task, result: &mut Result<Value>) {
        end_move(cx, self.file, result.as_ref().map(drop).map_err(Clone::clone));
    }
}

/// Another host wants to continue on the file. `is_target`: its migration was announced.
pub fn asked(cx: &mut Context, file: FileId, is_target: bool) {
    flock::make_way(cx, file);
    let default = if cx.policy.hands_over { Yields::WhenUnused } else { Yields::Never };
    let (is_locked, now) = (cx.locks.has_write_lock(file) && !on(Mutant::TakeFromPausedGuest), cx.io.now());
    let has_lease = |f: &&mut crate::core::file::File| f.lease().is_write() && !f.lease().is_changing();
    let Some(f) = cx.files.get_mut(file).filter(has_lease) else { return };
    if !f.users.has_writers() || f.handover.is_moving() {
        return;
    }
    let gives_way = match f.handover.yields().unwrap_or(default) {
        Yields::Never => false,
        Yields::AtOnce => true,
        Yields::ToTarget if !is_target => false,
        _ if is_locked || f.flocks.is_held() || f.flocks.has_waiters() => false,
        _ if f.handover.has_qemu() => true,
        Yields::WhenUnused | Yields::ToTarget => match f.handover.is_unused(f.size.mtime_ns(), now) {
            Some(is_unused) => is_unused && !f.changes.any_in_progress(),
            // That writes back what programs have changed through mappings.
            None => return cx.files.invalidate_pages(file),
        },
    };
    if gives_way {
        f.handover.begin_move();
        f.changes.recall_lanes();
        spawn(cx, Offer { file });
    }
}

/// Drains a file, and lets its writers stand by.
pub struct Offer {
    pub file: FileId,
}

#[derive(Clone, Copy, PartialEq, Eq, IntoStaticStr)]
#[strum(serialize_all = "kebab-case")]
pub enum OfferWait {
    Changes,
    Reservation,
}

impl Kind for Offer {
    type Wait = OfferWait;

    fn start(&mut self, cx: &mut Context, task: &mut Task) -> Step<Self::Wait> {
        let file = self.file;
        write::write_gathered(cx, file);
        super::spares::give_back(cx, file);
        discards::finish(cx, file, discards::BEFORE_HANDOVER);
        let f = &cx.files[file];
        // A write that has failed is for its program to learn, and the other host would not find it.
        if !f.lease().is_write()
            || f.writeback.failure().is_some()
            || cx.io.now().since(task.began()) > DRAIN_WITHIN
        {
            return done(());
        }
        match f.is_quiet() {
            true => ask(cx, task, file, OwnerAction::Offer, OfferWait::Reservation),
            false => task.sleep(cx, DRAIN_POLL, OfferWait::Changes),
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
        if wait == OfferWait::Changes {
            return self.start(cx, task);
        }
        let claim = OwnerClaim::Owner(ownership(ended)?.current);
        if cx.files[file].lease().is_write() {
            cx.files[file].enter_handover_state(HandoverState::Standby(claim));
            cx.files.update_record(file);
            spawn(cx, flock::StopLeasing { file });
        }
        done(())
    }

    /// If it has failed, the file stays here, and the calls that have waited go on.
    fn end(&mut self, cx: &mut Context, _: &mut Task, _: &mut Result<Value>) {
        end_move(cx, self.file, Ok(()));
    }
}
