//! The counters of volumes from all lanes, and what has delayed the requests that lanes have forwarded. They feed the usage
//! records, and the program if it has asked for them ([`crate::ClientCore::on_volume_counts`]).

use super::requests::RequestId;
use crate::data::VolumeCounts;
use shards::Timestamp;
use shards::numbers::ByNumber;
use std::time::Duration;
use wire::FileId;
use wire::mds_api::DelayCause;

/// No request that began its wait before a file's last one ended waits this much longer.
const FORGET_THROTTLED: Duration = Duration::from_secs(600);

/// Called on the client's thread every second, with the time since the last call and the volumes that were used in it.
pub type OnVolumeCounts = Box<dyn FnMut(Duration, Vec<(FileId, VolumeCounts)>) + Send>;

#[derive(Default)]
pub struct Volumes {
    notify: Option<OnVolumeCounts>,
    pub accounts: super::accounts::Accounts,
    counts: ByNumber<FileId, VolumeCounts>,
    /// Until when each file's waits for its limits are counted.
    throttled_until: ByNumber<FileId, Timestamp>,
    forwarded: ByNumber<RequestId, Delays>,
    reported_at: Timestamp,
}

#[derive(Default)]
struct Delays {
    total: Duration,
    longest: Option<(Duration, DelayCause)>,
}

impl Volumes {
    pub fn turn_on(&mut self, notify: OnVolumeCounts) {
        self.notify = Some(notify);
    }

    pub fn forwarded(&mut self, request: RequestId) {
        self.forwarded.insert(request, Delays::default());
    }

    /// Whether a lane has forwarded any request that is in progress.
    pub fn has_forwarded(&self) -> bool {
        !self.forwarded.is_empty()
    }

    /// A step of a request has waited. It counts if a lane has forwarded the request.
    pub fn delayed(&mut self, request: RequestId, time: Duration, cause: DelayCause) {
        if let Some(delays) = self.forwarded.get_mut(&request) {
            delays.total += time;
            delays.longest = delays.longest.into_iter().chain([(time, cause)]).max_by_key(|(time, _)| *time);
        }
    }

    /// A request's wait for the limits of its file has ended. They end in the order in which they began.
    pub fn throttled(&mut self, request: RequestId, file: FileId, since: Timestamp, now: Timestamp) {
        self.delayed(request, now.since(since), DelayCause::Limit);
        let counted_until = self.throttled_until.insert(file, now).unwrap_or(since);
        self.counts.entry(file).or_default().throttled += now.since(since.max(counted_until));
    }

    /// What a forwarded request has spent most of its time on.
    pub fn ended(&mut self, request: RequestId, took: Duration) -> Option<DelayCause> {
        let Delays { total, longest } = self.forwarded.remove(&request)?;
        let longest = longest.filter(|(time, _)| *time >= took.saturating_sub(total));
        Some(longest.map_or(DelayCause::OtherRequests, |(_, cause)| cause))
    }

    pub fn add(&mut self, counts: Vec<(FileId, VolumeCounts)>) {
        counts.iter().for_each(|(file, more)| self.counts.entry(*file).or_default().add(more));
    }

    pub fn account_stalls(&mut self) {
        for (file, counts) in &self.counts {
            counts.slowest.inspect(|request| self.accounts.add_slowest(*file, request));
        }
    }

    pub fn report(&mut self, now: Timestamp, is_limited: impl Fn(FileId) -> bool) {
        self.throttled_until.retain(|file, until| is_limited(*file) && now.since(*until) < FORGET_THROTTLED);
        let interval = now.since(std::mem::replace(&mut self.reported_at, now));
        match &mut self.notify {
            Some(notify) => notify(interval, self.counts.drain().collect()),
            None => self.counts.clear(),
        }
    }
}
