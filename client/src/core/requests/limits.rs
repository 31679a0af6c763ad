//! Makes requests wait for their turn under a file's limits ([`crate::core::throttle`]).

use super::{Step, Task, maps, waits_if};
use crate::core::actions::Action;
use crate::core::context::Context;
use wire::mds_api::MdsRequest;
use wire::usage::{Limits, UsageRequest};
use wire::{FeatureLevel, FileId};

/// Waits until the file's limits allow a request of so many bytes.
pub fn await_turn<W>(cx: &mut Context, task: &Task, file: FileId, bytes: u64, wait: W) -> Step<W> {
    let is_limited = cx.throttles.meter(file).is_some();
    if is_limited && cx.throttles.enqueue(file, bytes, task.id(), cx.io.now()) {
        serve(cx, file);
    }
    waits_if(is_limited, wait)
}

/// Lets the requests go on whose turn has come, and sets a timer for the next. In a stopping client none waits.
pub fn serve(cx: &mut Context, file: FileId) {
    let now = cx.io.now();
    let (served, next) = cx.throttles.serve(file, cx.is_stopping, now);
    for (request, since) in served {
        if cx.volumes.is_on() {
            cx.volumes.throttled(cx.requests.root_of(request), file, since, now);
        }
        cx.requests.wake(request, Ok(()));
    }
    if let Some(at) = next {
        cx.after(at.since(now), Action::ServeThrottled { file, at });
    }
}

pub fn set(cx: &mut Context, file: FileId, limits: Limits) {
    if cx.throttles.set_limits(file, limits, cx.io.now()) {
        cx.files.get_mut(file).into_iter().for_each(|f| f.changes.recall_lanes());
        serve(cx, file);
    }
}

/// Called every second. The master answers with the limits of the files, in case a note was lost or a file has moved.
pub fn report_loads(cx: &mut Context) {
    cx.throttles.loads().add(cx.lanes.own().take_loads());
    cx.volumes.add(cx.lanes.own().take_volume_counts());
    cx.volumes.report(cx.io.now(), |file| cx.throttles.meter(file).is_some());
    let loads = cx.throttles.loads().take();
    maps::report_writing(cx, &loads);
    let (interval_ms, files) = cx.throttles.report(loads, cx.io.now(), |file| cx.files.get(file).is_some());
    if let Some(client) =
        cx.session.client().filter(|_| cx.session.level() >= FeatureLevel::L4 && !files.is_empty())
    {
        cx.session
            .tell(cx.io, &MdsRequest::Usage(Box::new(UsageRequest::Report { client, interval_ms, files })));
    }
}
