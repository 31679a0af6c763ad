//! Where the time of requests went, as this client sees it: reported while tracing, and logged for slow requests.

use super::ClientCore;
use super::mds::Pending;
use super::parts::Part;
use shards::{Io, Timestamp};
use std::time::Duration;
use wire::trace::SlowLog;
use wire::{ChunkId, ClientId, CsId, FileId, Grant, TraceId, Work};

/// A request that has waited so long is logged before it ends: longer than a change of master or of primary takes.
pub(crate) const WAITS_LONG: Duration = Duration::from_secs(3);
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// The pause between two such lines of the log.
pub(crate) const TELL_EVERY: Duration = Duration::from_secs(30);

/// A finished request to a chunk server.
#[derive(Clone, Debug)]
pub struct PartTrace {
    pub trace: TraceId,
    pub work: Work,
    pub chunk: ChunkId,
    pub offset_bytes: u32,
    pub length_bytes: u32,
    /// The servers it was last sent to; the first in sync is the primary.
    pub grant: Grant,
    /// From its start until it was last sent: waiting for the lease, the chunk map, a connection, failed attempts.
    pub waited: Duration,
    /// From then until the answer.
    pub answered: Duration,
    /// How often it was sent.
    pub tries: u32,
    /// Why the attempt before the last failed.
    pub last_error: String,
}

impl PartTrace {
    /// `left_out`: how many slow requests before it were not logged.
    pub(crate) fn log_slow(&self, file: FileId, cs: CsId, left_out: u32) {
        let PartTrace { trace, work, chunk, waited, answered, tries, last_error, .. } = self;
        let ms = |time: Duration| time.as_millis() as u64;
        tracing::warn!(
            %trace, %work, %file, %chunk, offset = self.offset_bytes, bytes = self.length_bytes, %cs,
            total_ms = ms(*waited + *answered), waited_ms = ms(*waited), answered_ms = ms(*answered), tries,
            last_error, left_out, "slow_request"
        );
    }
}

/// Called on the client's thread with every finished request to a chunk server.
pub type OnTraced = Box<dyn FnMut(PartTrace) + Send>;

#[derive(Default)]
pub(super) struct Traces {
    on_traced: Option<OnTraced>,
    slow_log: SlowLog,
    /// When to look for requests that wait long.
    look_at: Timestamp,
}

impl ClientCore {
    /// Traces all requests to chunk servers, which do the same; `notify` is called with each.
    pub fn on_traced(mut self, notify: OnTraced) -> Self {
        self.traces.on_traced = Some(notify);
        self
    }

    pub(super) fn is_tracing(&self) -> bool {
        self.traces.on_traced.is_some()
    }

    pub(super) fn trace_id(&self, transfer: u64) -> TraceId {
        TraceId::new(self.mds.client().unwrap_or(ClientId(0)), transfer)
    }

    pub(super) fn note_part(&mut self, part: &Part, io: &dyn Io) {
        let now = io.now();
        let total = now.since(part.began);
        let slow = total > self.config.slow_request;
        if !slow && !self.is_tracing() {
            return;
        }
        let trace = PartTrace {
            trace: self.trace_id(part.transfer),
            work: part.job.work(),
            chunk: part.chunk,
            offset_bytes: part.offset,
            length_bytes: part.len,
            grant: part.map.as_ref().map(|map| map.grant.clone()).unwrap_or_default(),
            waited: part.sent.unwrap_or(now).since(part.began),
            answered: now.since(part.sent.unwrap_or(now)),
            tries: part.tries,
            last_error: part.last_error.clone(),
        };
        if let Some(left_out) = slow.then(|| self.traces.slow_log.admit(now)).flatten() {
            trace.log_slow(part.file, part.primary, left_out);
        }
        if let Some(notify) = &mut self.traces.on_traced {
            notify(trace);
        }
    }

    /// Says in the log what programs are waiting for: with a long timeout they may hang for hours.
    pub(super) fn traces_tick(&mut self, now: Timestamp) {
        if now < self.traces.look_at {
            return;
        }
        self.traces.look_at = now.after(LOOK_EVERY);
        for (since, what) in self.long_waits(now).into_iter().flatten() {
            tracing::warn!(waited_s = now.since(since).as_secs(), what, "still_waiting");
            self.traces.look_at = now.after(TELL_EVERY);
        }
    }

    /// Since when and for what the oldest request waits, if that is long: of those for data, for metadata and for a lease.
    fn long_waits(&self, now: Timestamp) -> [Option<(Timestamp, String)>; 3] {
        let is_long = |since: Timestamp| now.since(since) >= WAITS_LONG;
        let data = self.parts.values().filter(|part| is_long(part.began)).min_by_key(|part| part.began).map(
            |part| {
                let Part { file, index, primary, last_error, .. } = part;
                let flight = part.attempt.and_then(|attempt| self.lanes.own.links.flight(attempt));
                let why = match flight.and_then(|flight| flight.sent) {
                    _ if !last_error.is_empty() => last_error.clone(),
                    Some(_) => format!("chunk server {primary} has not answered"),
                    None => "not sent yet".into(),
                };
                (part.began, format!("data of file {file} in its chunk {index}: {why}"))
            },
        );
        let metadata = self.mds.oldest().filter(|pending| is_long(pending.began)).map(|pending| {
            let request: &'static str = (&pending.request).into();
            let why = match self.mds.master() {
                Some(master) => {
                    format!("the master {master} delays the reply, perhaps for an unreachable host")
                }
                None => self.mds.tried(),
            };
            (pending.began, format!("{request}: {why}"))
        });
        let opens = self.files.iter().filter_map(|(file, f)| Some((f.opening.first()?.1, file)));
        let lease = opens
            .filter(|(since, _)| is_long(*since))
            .min()
            .map(|(since, file)| (since, format!("the lease of file {file}, which another host may hold")));
        [data, metadata, lease]
    }

    /// The request with this number was answered.
    pub(super) fn note_metadata(&mut self, number: u64, pending: &Pending, io: &dyn Io) {
        let now = io.now();
        let total = now.since(pending.began);
        self.stats.mds_times.took(total);
        if total > self.config.slow_request
            && let Some(left_out) = self.traces.slow_log.admit(now)
        {
            let waited = pending.sent.unwrap_or(now).since(pending.began);
            let request: &'static str = (&pending.request).into();
            tracing::warn!(
                request,
                number,
                total_ms = total.as_millis() as u64,
                waited_ms = waited.as_millis() as u64,
                left_out,
                "slow_metadata_request"
            );
        }
    }
}
