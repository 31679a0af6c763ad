//! Routes the control node's events to its parts and requests, and runs what has become ready.

use super::actions::{Action, TICK_TIMER};
use super::calls;
use super::context::Context;
use super::requests::{self, Ready, spawn};
use super::requests::{
    acquire, cache, delegate, discards, flock, fork, lanes, limits, lock, loss, maps, metadata,
};
use super::requests::{open, quiesce, release, spares, survey, sync, walk, write};
use super::session::SessionEvent;
use super::transfers;
use crate::call::Call;
use crate::config::TICK;
use shards::{ConnId, Event, RawFrame, Timestamp};
use std::time::Duration;
use wire::mds_api::ClientNote;

/// How long a stopping client tries to give leases back. For acknowledged changes that are not durable it tries longer.
const STOP_WITHIN: Duration = Duration::from_secs(10);

pub fn handle(cx: &mut Context, event: Event<Call>) {
    cx.lanes.note_writes(cx.files);
    match event {
        Event::Start => {
            cx.io.set_timer(cx.io.now().after(TICK), TICK_TIMER);
            cx.delegations.start(cx.io.now());
            let (session, mut env) = cx.session_with_env();
            session.start(&mut env);
            if cx.cache.exists() {
                spawn(cx, cache::StartCache);
            }
        }
        Event::Message(call) => calls::route(cx, call),
        Event::Frame { conn, frame } => on_mds_frame(cx, conn, frame),
        Event::Closed { conn, why } if cx.session.conn() == Some(conn) => {
            let (session, mut env) = cx.session_with_env();
            session.on_closed(&mut env, why);
        }
        Event::Closed { conn, why } => cx.lanes.own().on_closed(cx.io, conn, why),
        Event::Timer { id: TICK_TIMER } => {
            tick(cx);
            cx.io.set_timer(cx.io.now().after(TICK), TICK_TIMER);
        }
        Event::Timer { id } if cx.lanes.own().on_hedge_timer(cx.io, id) => {}
        Event::Timer { id } => cx.timers.fired(id).into_iter().for_each(|action| act(cx, action)),
        Event::Shutdown => shut_down(cx),
        Event::Connected { .. } => {}
        Event::Accepted { conn, .. } => cx.io.close(conn),
        Event::Disk { op, result } => {
            if !cx.cache.device().is_some_and(|device| device.on_disk(cx.io, op, result)) {
                tracing::warn!(?op, "unexpected_disk_completion");
            }
            cache::wake(cx);
        }
    }
    run_ready(cx);
}

/// Runs until every request waits. All that one answer or report makes possible happens before the next is taken.
pub fn run_ready(cx: &mut Context) {
    loop {
        if let Some(ready) = cx.requests.next_ready() {
            match ready {
                Ready::Request(id, ended) => requests::resume(cx, id, ended),
                Ready::Action(action) => act(cx, action),
            }
        } else if let Some(event) = cx.session.next_event() {
            on_session_event(cx, event);
        } else if !lanes::take_from_own_lane(cx) {
            let (session, mut env) = cx.session_with_env();
            return session.probe_fence(&mut env);
        }
    }
}

fn act(cx: &mut Context, action: Action) {
    match action {
        Action::Resume(id) => cx.requests.wake(id, Ok(())),
        Action::Expire(id) => cx.requests.wake::<()>(id, Err(crate::ClientError::Closed("the time is over"))),
        Action::ConnectToMds => {
            let (session, mut env) = cx.session_with_env();
            session.connect(&mut env);
        }
        Action::RunPart(part) => transfers::run(cx, part),
        Action::RunPartsOfChunk { file, index } => maps::run_parts(cx, file, index),
        Action::ReleaseIfUnused(file) => release::if_unused(cx, file),
        Action::ReleaseLingering => release::lingering(cx),
        Action::WriteClosedFiles => write::write_closed_files(cx),
        Action::ForkAhead(file) => fork::fork_ahead(cx, file),
        Action::ReviewSpares(file) => spares::review(cx, file),
        Action::CheckDiscards(file) => discards::timer_fired(cx, file),
        Action::GiveUpPause { file, request } => quiesce::give_up(cx, file, request),
        Action::SettleFlocks(file) => flock::end_telling(cx, file),
        Action::SettleLocks { file, ends_pause } => {
            if ends_pause {
                cx.locks.end_pause(file);
            }
            lock::settle(cx, file);
        }
        Action::EnterNames(directory) => delegate::timer_fired(cx, directory),
        Action::Unpin { owner, pin } if cx.pins.is_current(owner, pin) => walk::unpin(cx, owner),
        Action::Unpin { .. } => {}
        Action::ServeThrottled { file, at } => {
            cx.throttles.timer_fired(file, at);
            limits::serve(cx, file);
        }
        Action::ForgetRequest(number) => cx.session.record().forget_request(number),
        Action::ForgetAppend(key) => cx.appends.forget(key),
    }
}

fn on_mds_frame(cx: &mut Context, conn: ConnId, raw: RawFrame) {
    let (session, mut env) = cx.session_with_env();
    match wire::Frame::decode(raw) {
        Ok(frame) if session.is_path_probe(conn) => session.on_path_probe_frame(&mut env, frame),
        Err(_) if session.is_path_probe(conn) => {} // The probe fails at its time.
        Ok(frame) => session.on_frame(&mut env, frame),
        Err(error) => {
            tracing::warn!(?conn, %error, "bad_frame");
            session.on_closed(&mut env, format!("sent a bad frame: {error}"));
        }
    }
    cx.lanes.follow_session(cx.io, cx.session, cx.config);
}

fn on_session_event(cx: &mut Context, event: SessionEvent) {
    match event {
        SessionEvent::Confirmed { is_renewal, revoked } => {
            let parts = cx.transfers.take_awaiting_session();
            transfers::run_all(cx, parts);
            if is_renewal {
                loss::session_renewed(cx);
            }
            loss::revoked(cx, &revoked);
            cx.session.tell_room(cx.io);
            cx.session.send_unsent(cx.io);
        }
        SessionEvent::Lost => loss::session_lost(cx),
        SessionEvent::Fenced => loss::host_fenced(cx),
        SessionEvent::Note(note) => on_note(cx, note),
        SessionEvent::Answered { number, call, result } => metadata::answered(cx, number, call, result),
        SessionEvent::Wake(id, result) => cx.requests.wake(id, result),
        SessionEvent::Stalled { files, why } => {
            let files =
                files.unwrap_or_else(|| [cx.files.ids(|_| true), cx.delegations.directories()].concat());
            files.into_iter().for_each(|file| loss::stalled(cx, file, &why));
        }
    }
}

fn on_note(cx: &mut Context, note: ClientNote) {
    match note {
        ClientNote::Revoked { leases } => loss::revoked(cx, &leases),
        ClientNote::Settle { file } => spawn(cx, quiesce::Quiesce { file }),
        ClientNote::GoOn { file } => quiesce::go_on(cx, file),
        ClientNote::Recall { directory, lease } => delegate::recalled(cx, directory, lease),
        ClientNote::LookAgain { file } => quiesce::may_be_rolled_back(cx, file),
        ClientNote::Wanted { file } => flock::make_way(cx, file),
        ClientNote::HandOver { file } => requests::handover::asked(cx, file, false),
        ClientNote::HandOverToTarget { file } => requests::handover::asked(cx, file, true),
        ClientNote::Suspended { file, lease } => {
            if let Some(f) = cx.files.get_mut(file) {
                f.handover.note_suspension(lease);
            }
        }
        ClientNote::LeadsMoved { file, maps } => maps::leads_moved(cx, file, maps),
        ClientNote::Outdated { cs } => cx.lanes.give_up_overdue(cx.io, cs),
        ClientNote::Neighbours { servers } => cx.lanes.set_neighbours(cx.io, servers),
        ClientNote::ServeMetrics(first) => cx.session.serve_metrics(cx.io, first.map(|first| *first)),
        ClientNote::RecallLocks { file } => {
            cx.locks.recall(file, cx.io.now());
            lock::settle(cx, file);
        }
        ClientNote::Limits(told) => {
            told.into_iter().for_each(|(file, told)| limits::set(cx, file, told.into()))
        }
        ClientNote::AllLimits(told) => told.into_iter().for_each(|(file, told)| limits::set(cx, file, told)),
        ClientNote::Share { directory, share } => limits::set_share(cx, directory, *share),
        // A request to a server that is switched off would wait for the silence timeout before it asks for another map.
        ClientNote::Evacuated { cs } => {
            cx.files.iter_mut().filter(|(_, f)| f.maps.names_server(cs)).for_each(|(_, f)| f.forget_maps(0));
        }
        ClientNote::LeaseTimeout { .. } | ClientNote::HostFenced => {
            unreachable!("the session takes this note")
        }
    }
}

pub fn tick(cx: &mut Context) {
    let now = cx.io.now();
    // What arrived while this process stood still has not been read yet: no server was silent, and no request has waited
    // for that long. The session may have ended all the same.
    if let Some(pause) = cx.timers.tick(now, cx.config.silence / 4) {
        cx.transfers.paused(pause, now);
        cx.session.paused(pause, now);
    }
    let is_awaited = cx.requests.rows().next().is_some() || cx.transfers.parts().len() > 0;
    let (session, mut env) = cx.session_with_env();
    session.tick(&mut env);
    session.search_on(&mut env, is_awaited);
    let jobs = [
        lanes::tick,
        transfers::tick,
        write::tick,
        cache::tick,
        sync::tick,
        acquire::tick,
        requests::standby::tick,
        lock::tick,
        delegate::tick,
        requests::estimate::tick,
        survey::log_long_waits,
    ];
    for job in jobs {
        run_ready(cx);
        job(cx);
    }
    cx.lanes.follow_files(cx.files);
    cx.files.end_tick();
    cx.delegations.update_all_records();
}

fn shut_down(cx: &mut Context) {
    tracing::info!(open_files = cx.files.iter().len(), parts = cx.transfers.parts().len(), "client_stopping");
    cx.throttles.groups().into_iter().for_each(|group| limits::serve(cx, group));
    limits::account(cx);
    run_ready(cx);
    cx.files.ids(|_| true).into_iter().for_each(|file| open::close_for_all(cx, file));
    run_ready(cx);
    release::lingering(cx);
    delegate::give_all_back(cx);
}

/// Closes the session of a client that has been stopping `since`, if it is done or its time is over. Returns the outcome.
pub fn stop_if_done(cx: &mut Context, since: Timestamp) -> Option<Result<(), String>> {
    let (waited, are_names_entered) = (cx.io.now().since(since), cx.delegations.are_all_entered());
    let is_done = cx.files.iter().len() == 0 && cx.transfers.parts().len() == 0 && are_names_entered;
    if waited < STOP_WITHIN && !(is_done && cx.cache.save(cx.io)) {
        return None;
    }
    let unsaved = cx.files.ids(|f| f.size.is_dirty());
    let is_saved = unsaved.is_empty() && !cx.files.has_buffered_bytes() && are_names_entered;
    if !is_saved && waited < cx.config.io_timeout {
        return None;
    }
    cx.session.close(cx.io);
    Some(match is_saved {
        true => Ok(()),
        false => Err(format!(
            "stopped before the last writes, the sizes of files {unsaved:?} and the last changes of names were \
             durable: {}",
            cx.session.tried()
        )),
    })
}
