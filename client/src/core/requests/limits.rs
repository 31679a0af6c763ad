//! Makes requests wait for their turn under a file's limits ([`crate::core::throttle`]).

use super::{Step, Task, maps, waits_if};
use super::{metadata, spawn};
use crate::core::accounts::is_stall;
use crate::core::actions::Action;
use crate::core::context::Context;
use shards::Timestamp;
use wire::FileId;
use wire::mds_api::DelayCause;
use wire::mds_api::MdsRequest;
use wire::usage::{AllLimits, FileCounts, MAX_FILES, Throughput, UsageRequest};

/// Waits until the file's limits allow a request of so many bytes.
pub fn await_turn<W>(cx: &mut Context, task: &Task, file: FileId, bytes: u64, wait: W) -> Step<W> {
    let is_limited = cx.throttles.meter(file).is_some();
    if is_limited && cx.throttles.enqueue(file, bytes, task.id(), cx.io.now()) {
        serve(cx, cx.throttles.group(file));
    }
    waits_if(is_limited, wait)
}

/// Lets the requests of a group go on whose turn has come, and sets a timer for the next. In a stopping client none waits.
pub fn serve(cx: &mut Context, group: FileId) {
    let now = cx.io.now();
    let (served, next) = cx.throttles.serve(group, cx.is_stopping, now);
    for (request, file, since) in served {
        cx.volumes.throttled(cx.requests.root_of(request), file, since, now);
        cx.requests.wake(request, Ok(()));
    }
    if let Some(at) = next {
        cx.after(at.since(now), Action::ServeThrottled { file: group, at });
    }
}

pub fn set(cx: &mut Context, file: FileId, limits: AllLimits) {
    let (before, has_shares) = (cx.throttles.group(file), !limits.shares.is_empty());
    let is_new = cx.throttles.set_limits(file, limits, cx.io.now());
    if is_new {
        cx.files.get_mut(file).into_iter().for_each(|f| f.changes.recall_lanes());
        serve(cx, before);
    }
    if is_new || has_shares {
        serve(cx, cx.throttles.group(file));
    }
}

pub fn set_share(cx: &mut Context, directory: FileId, share: Throughput) {
    cx.throttles.set_share(directory, share, cx.io.now());
    cx.throttles.groups().into_iter().for_each(|group| serve(cx, group));
}

/// Adds the counts of the last second to the usage records, and sends those that are due. Returns the counts.
pub fn account(cx: &mut Context) -> Vec<(FileId, FileCounts)> {
    let now = cx.io.now();
    super::estimate::add_loads_of_own_lane(cx);
    cx.volumes.add(cx.lanes.own().take_volume_counts());
    let loads = cx.throttles.loads().take();
    let accounts = &mut cx.volumes.accounts;
    loads.iter().for_each(|(file, counts)| accounts.add(*file, cx.files.size_of(*file), counts));
    cx.volumes.account_stalls();
    // In an outage the counts are summed here, and not queued.
    if cx.session.master().is_some() {
        for files in cx.volumes.accounts.take_due(now, cx.is_stopping).chunks(MAX_FILES) {
            let request = UsageRequest::Account { client: Default::default(), files: files.to_vec() };
            spawn(cx, metadata::Metadata::new(MdsRequest::Usage(Box::new(request))));
        }
    }
    loads
}

/// A request that began at `since` has not ended. Called at each tick.
pub fn account_wait(cx: &mut Context, file: FileId, since: Timestamp, cause: DelayCause) {
    let waited = cx.io.now().since(since);
    if is_stall(waited) {
        cx.volumes.accounts.add(file, cx.files.size_of(file), &FileCounts::default());
        cx.volumes.accounts.add_stall(file, waited, cause, cx.io.wall_ms());
    }
}

/// Called every second. The master answers with the limits of the files, in case a note was lost or a file has moved.
pub fn report_loads(cx: &mut Context) {
    let loads = account(cx);
    cx.volumes.report(cx.io.now(), |file| cx.throttles.meter(file).is_some());
    maps::report_writing(cx, &loads);
    let (interval_ms, files) = cx.throttles.report(loads, cx.io.now(), |file| cx.files.get(file).is_some());
    if let Some(client) = cx.session.client().filter(|_| !files.is_empty()) {
        cx.session
            .tell(cx.io, &MdsRequest::Usage(Box::new(UsageRequest::Report { client, interval_ms, files })));
    }
}
