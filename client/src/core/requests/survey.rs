//! Collects statistics and the list of pending requests from the control node and all lanes.

use super::{Ended, Kind, Request, RequestId, Step, Task, Waiter, done, resumes, waits};
use crate::call::{PendingRequest, Stats};
use crate::core::context::Context;
use crate::core::session::{MdsCall, Requester};
use crate::data::request::ToLane;
use std::collections::BTreeMap;
use strum::IntoStaticStr;

#[derive(Clone, Copy, PartialEq, Eq, IntoStaticStr)]
#[strum(serialize_all = "kebab-case")]
pub enum Wait {
    Lanes,
}

#[derive(Default)]
pub struct Statistics {
    unanswered: usize,
}

impl Kind for Statistics {
    type Wait = Wait;

    fn start(&mut self, cx: &mut Context, task: &mut Task) -> Step<Self::Wait> {
        self.unanswered = cx.lanes.count();
        cx.lanes.ask_for_counts(Some(task.id()), cx.io.now());
        cx.counters.add_lane(&cx.lanes.own().take_stats());
        resumes(Wait::Lanes, Ok(()))
    }

    fn resume(&mut self, cx: &mut Context, _: &mut Task, wait: Self::Wait, _: Ended) -> Step<Self::Wait> {
        self.unanswered -= 1;
        if self.unanswered > 0 {
            waits(wait)
        } else {
            done(Stats { cache: cx.cache.stats(), ..cx.counters.stats })
        }
    }
}

#[derive(Default)]
pub struct ListRequests {
    unanswered: usize,
    requests: Vec<PendingRequest>,
}

impl Kind for ListRequests {
    type Wait = Wait;

    fn start(&mut self, cx: &mut Context, task: &mut Task) -> Step<Self::Wait> {
        (self.unanswered, self.requests) = (cx.lanes.count(), pending(cx));
        (0..self.unanswered).for_each(|lane| cx.lanes.send(cx.io, lane, ToLane::List { waiter: task.id() }));
        waits(Wait::Lanes)
    }

    fn resume(&mut self, _: &mut Context, _: &mut Task, wait: Self::Wait, ended: Ended) -> Step<Self::Wait> {
        self.requests.extend(ended.result::<Vec<PendingRequest>>()?);
        self.unanswered -= 1;
        if self.unanswered > 0 {
            return waits(wait);
        }
        self.requests.sort_by_key(|request| std::cmp::Reverse(request.age));
        done(std::mem::take(&mut self.requests))
    }
}

fn describe_call(cx: &Context, call: &MdsCall) -> String {
    let request: &'static str = call.request().into();
    match cx.session.master() {
        Some(master) => format!("{request}: the master {master} has not answered"),
        None => format!("{request}: no master: {}", cx.session.tried()),
    }
}

/// The requests that are no step of another one. Each shows the waits of its steps, down to a server.
fn pending(cx: &Context) -> Vec<PendingRequest> {
    let rows: BTreeMap<RequestId, _> = cx.requests.rows().map(|row| (row.task.id(), row)).collect();
    let parent_of = |waiter: &Waiter| if let Waiter::Parent(parent) = waiter { Some(*parent) } else { None };
    // Of several steps, the oldest is shown.
    let step_of: BTreeMap<_, _> =
        rows.values().rev().filter_map(|row| Some((parent_of(&row.waiter)?, *row))).collect();
    let mut servers = BTreeMap::new();
    for part in cx.transfers.parts() {
        servers.entry(cx.transfers.waiter_of(part)).or_insert_with(|| part.describe());
    }
    for call in cx.session.calls() {
        if let Requester::Request(id) = call.requester() {
            servers.insert(id, describe_call(cx, call));
        }
    }
    let roots =
        rows.values().filter(|row| parent_of(&row.waiter).is_none_or(|parent| !rows.contains_key(&parent)));
    let list = roots.map(|root| {
        let mut steps: Vec<_> =
            std::iter::successors(Some(*root), |row| step_of.get(&row.task.id()).copied()).collect();
        // Only its step tells what a forwarded request is.
        if matches!(root.request, Request::Perform(..)) && steps.len() > 1 {
            steps.remove(0);
        }
        let mut waits: Vec<&str> = steps.iter().map(|row| row.request.names().1).collect();
        waits.retain(|wait| !matches!(*wait, "answer" | "master"));
        waits.extend(steps.last().and_then(|last| servers.get(&last.task.id())).map(String::as_str));
        let (kind, age) = (steps[0].request.names().0, cx.io.now().since(root.task.began()));
        PendingRequest { kind, file: root.request.file(), age, waits_for: waits.join(" > ") }
    });
    list.collect()
}

/// Logs the oldest request for data, for metadata and for a lease, if it has waited long.
pub fn log_long_waits(cx: &mut Context) {
    let (transfers, session, files) = (&*cx.transfers, &*cx.session, &*cx.files);
    cx.traces.log_long_waits(cx.io.now(), || {
        let data =
            transfers.parts().min_by_key(|part| part.began()).map(|part| (part.began(), part.describe()));
        let metadata = session.calls().min_by_key(|call| call.began()).map(|call| {
            let request: &'static str = call.request().into();
            let delays =
                |master| format!("the master {master} delays the reply, perhaps for an unreachable host");
            (call.began(), format!("{request}: {}", session.master().map_or_else(|| session.tried(), delays)))
        });
        let opener =
            files.active().filter_map(|(file, f)| Some((f.users.openers().first()?.since, file))).min();
        let lease = opener
            .map(|(since, file)| (since, format!("the lease of file {file}, which another host may hold")));
        [data, metadata, lease].into_iter().flatten().collect()
    });
}
