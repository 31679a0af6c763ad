//! A request to the MDS. It is answered from what is known here if that is possible. Otherwise the names that it depends on
//! are entered first, and then the session repeats it until it is answered or its time is over.

use super::{ASK_AGAIN, Ended, Kind, Step, Task, done, done_as, spawn, waits, waits_if};
use super::{delegate, release};
use crate::core::actions::Action;
use crate::core::context::Context;
use crate::core::namespace::{Known, Prerequisite};
use crate::core::session::{MdsCall, Requester, may_undo};
use crate::error::{ClientError, Result};
use shards::mutant::{Mutant, on};
use strum::IntoStaticStr;
use wire::mds_api::NO_XATTRS;
use wire::mds_api::{MdsReply, MdsRequest, ReleasedLease};
use wire::{FileId, LeaseId, Status};

pub struct Metadata {
    /// Until it is sent.
    request: Option<Box<MdsRequest>>,
}

#[derive(Clone, Copy, PartialEq, Eq, IntoStaticStr)]
#[strum(serialize_all = "kebab-case")]
pub enum Wait {
    Names,
    Delegation,
    /// A name is absent unless its directory has changed.
    Directory,
    Master,
}

impl Metadata {
    pub fn new(request: MdsRequest) -> Metadata {
        Metadata { request: Some(Box::new(request)) }
    }

    fn request(&self) -> &MdsRequest {
        self.request.as_ref().expect("it has not been sent")
    }

    fn ask_unless_known(&mut self, cx: &mut Context, task: &Task) -> Step<Wait> {
        match known(cx, self.request()) {
            Some(Known::Answer(answer)) => done(answer?),
            Some(Known::IfUnchanged(file)) => send(cx, task, MdsRequest::GetAttr { file }, Wait::Directory),
            None => self.send(cx, task),
        }
    }

    fn send(&mut self, cx: &mut Context, task: &Task) -> Step<Wait> {
        send(cx, task, *self.request.take().expect("it is sent once"), Wait::Master)
    }
}

impl Kind for Metadata {
    type Wait = Wait;

    fn start(&mut self, cx: &mut Context, task: &mut Task) -> Step<Self::Wait> {
        let request = self.request();
        if let Some((number, answer)) = cx.session.record().take_first_answer(request) {
            cx.requests.soon(Action::ForgetRequest(number));
            return done(answer?);
        }
        if let Some(answer) = local_answer(cx, request) {
            return done(answer?);
        }
        match cx.delegations.prerequisite(cx.names, cx.files, request) {
            None => self.ask_unless_known(cx, task),
            Some(Prerequisite::Enter(directory)) => match known(cx, request) {
                // A name was removed here: that it is gone is known before the MDS is told.
                Some(Known::Answer(answer)) => done(answer?),
                _ => waits_if(delegate::await_entered(cx, directory, task.id()), Wait::Names),
            },
            Some(first @ (Prerequisite::GiveBack(directory) | Prerequisite::GiveBackAll(directory))) => {
                if matches!(first, Prerequisite::GiveBackAll(_)) {
                    cx.delegations.give_way(request, cx.io.now());
                    delegate::give_all_back(cx);
                } else {
                    delegate::give_back(cx, &[directory]);
                }
                waits_if(delegate::await_entered(cx, directory, task.id()), Wait::Delegation)
            }
        }
    }

    fn resume(
        &mut self,
        cx: &mut Context,
        task: &mut Task,
        wait: Self::Wait,
        ended: Ended,
    ) -> Step<Self::Wait> {
        match wait {
            Wait::Master => done_as(ended),
            Wait::Directory => match cx.names.recent().answer(self.request(), cx.io.now()) {
                Some(Known::Answer(answer)) => done(answer?),
                _ => self.send(cx, task),
            },
            Wait::Names | Wait::Delegation => match ended.status() {
                // The changes were not entered, because no server has answered, or the session has ended.
                Err(why) if matches!(why, ClientError::MdsUnreachable { .. }) || may_undo(self.request()) => {
                    Err(why)
                }
                _ if wait == Wait::Names => self.ask_unless_known(cx, task),
                _ => self.start(cx, task),
            },
        }
    }
}

/// Sends a request as it is, whatever is known here.
pub fn send<W>(cx: &mut Context, task: &Task, request: MdsRequest, wait: W) -> Step<W> {
    cx.counters.stats.mds_requests += 1;
    cx.session.ask(cx.io, request, Requester::Request(task.id()));
    waits(wait)
}

/// What recent answers say. After a long silence no directory is certainly delegated to this client.
fn known(cx: &Context, request: &MdsRequest) -> Option<Known> {
    let known = cx.names.recent().answer(request, cx.io.now()).filter(|_| cx.is_sure())?;
    Some(match request {
        // Another host may have created the name a moment ago, and an `open` must find it.
        MdsRequest::Lookup { parent, .. }
            if cx.names.recent().delegated(*parent).is_none() && !on(Mutant::TrustAbsentNames) =>
        {
            Known::IfUnchanged(*parent)
        }
        _ => known,
    })
}

/// Answers requests about files that the MDS does not know yet.
pub fn local_answer(cx: &Context, request: &MdsRequest) -> Option<Result<MdsReply>> {
    let local = |file: &FileId| cx.files.get(*file).filter(|f| !f.name.is_entered() && !f.lease().is_lost());
    let attr = |file: &FileId| local(file).map(|f| Ok(MdsReply::Attr(f.local_attr())));
    match request {
        MdsRequest::GetAttr { file } => attr(file),
        MdsRequest::Lookup { parent, name } => {
            let (held, recent) = (cx.delegations.get(*parent)?, cx.names.recent());
            if recent.knows_all_names(*parent) {
                recent.name(*parent, name)?; // Nobody has made it.
            }
            attr(held.changes().rfind(|change| change.name == *name)?.file.as_ref()?)
        }
        MdsRequest::GetXattr { file, name } => {
            local(file).map(|_| Err(ClientError::refused(Status::NoAttribute, name.as_str())))
        }
        MdsRequest::ListXattr { file } => local(file).map(|_| Ok(MdsReply::XattrNames { names: Vec::new() })),
        _ => None,
    }
}

/// The session's request with this number has ended.
pub fn answered(cx: &mut Context, number: u64, call: MdsCall, mut result: Result<MdsReply>) {
    let now = cx.io.now();
    cx.names.learn(call.request(), &result, call.sent().unwrap_or(now), now);
    // Programs would take the mark for a part of the mode, and could set it.
    if let Ok(MdsReply::Entries { entries, .. }) = &mut result {
        entries.iter_mut().for_each(|entry| entry.attr.mode &= !NO_XATTRS);
    }
    cx.counters.stats.mds_times.took(now.since(call.began()));
    if now.since(call.began()) > cx.config.slow_request {
        cx.traces.log_slow_call(number, &call, now);
    }
    match (call.requester(), call.for_requester(result)) {
        (Requester::Predecessor, result) => {
            return cx.session.record().add_first_answer(number, call.request(), result);
        }
        (Requester::Request(id), result) => cx.requests.wake(id, result),
        (Requester::Abandoned, Ok(MdsReply::Created { attr, lease: Some(lease), .. })) => {
            spawn(cx, ReturnLate { file: attr.file, lease })
        }
        (Requester::Abandoned, Ok(MdsReply::Delegated(delegated))) => {
            release::give_back(
                cx,
                delegated.spare().map(|(file, lease)| ReleasedLease::unchanged(file, lease)).collect(),
            );
            delegate::recalled(cx, delegated.directory.file, delegated.lease);
        }
        (Requester::Abandoned, _) => {}
    }
    if call.is_in_takeover_log() {
        cx.requests.soon(Action::ForgetRequest(number));
    }
}

/// A lease has come after its caller had given up. It would keep other hosts away as long as the session lives.
pub struct ReturnLate {
    file: FileId,
    lease: LeaseId,
}

#[derive(Clone, Copy, PartialEq, Eq, IntoStaticStr)]
#[strum(serialize_all = "kebab-case")]
pub enum LateWait {
    /// The program may have tried again, which brings the same lease.
    OtherCreate,
}

impl Kind for ReturnLate {
    type Wait = LateWait;

    fn start(&mut self, cx: &mut Context, task: &mut Task) -> Step<Self::Wait> {
        if cx.session.calls().any(|call| matches!(call.request(), MdsRequest::Create { open: true, .. })) {
            return task.sleep(cx, ASK_AGAIN, LateWait::OtherCreate);
        }
        // If a program has opened the file since, it gets the same lease.
        if cx.files.get(self.file).is_none() {
            release::give_back(cx, vec![ReleasedLease::unchanged(self.file, self.lease)]);
        }
        done(())
    }

    fn resume(&mut self, cx: &mut Context, task: &mut Task, _: Self::Wait, _: Ended) -> Step<Self::Wait> {
        self.start(cx, task)
    }
}

/// Ends when there is a session and the read cache has started, with the session's timeout.
pub struct AwaitSession;

#[derive(Clone, Copy, IntoStaticStr)]
#[strum(serialize_all = "kebab-case")]
pub enum StartWait {
    Session,
    Cache,
}

pub fn await_session<W>(cx: &mut Context, task: &Task, wait: W) -> Step<W> {
    waits_if(cx.session.await_session(task.id(), cx.io.now().after(cx.config.start_timeout)), wait)
}

impl Kind for AwaitSession {
    type Wait = StartWait;

    fn start(&mut self, cx: &mut Context, task: &mut Task) -> Step<Self::Wait> {
        await_session(cx, task, StartWait::Session)
    }

    fn resume(
        &mut self,
        cx: &mut Context,
        task: &mut Task,
        wait: Self::Wait,
        ended: Ended,
    ) -> Step<Self::Wait> {
        ended.status()?;
        match wait {
            StartWait::Session => waits_if(cx.cache.await_start(task.id()), StartWait::Cache),
            StartWait::Cache => done(cx.session.lease_timeout()),
        }
    }
}
