//! Where the time of requests went, as this client sees it: reported while tracing, and logged for slow requests.

use super::session::MdsCall;
use shards::Timestamp;
use std::time::Duration;
use wire::trace::SlowLog;
use wire::{ChunkId, CsId, FileId, Grant, TraceId, Work};

/// A request that has waited so long is logged before it ends: longer than a change of master or of primary takes.
pub(crate) const WAITS_LONG: Duration = Duration::from_secs(3);
const CHECK_EVERY: Duration = Duration::from_secs(1);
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
pub struct Traces {
    on_traced: Option<OnTraced>,
    slow_log: SlowLog,
    /// When to look for requests that wait long.
    check_at: Timestamp,
}

impl Traces {
    pub fn turn_on(&mut self, notify: OnTraced) {
        self.on_traced = Some(notify);
    }

    pub fn is_on(&self) -> bool {
        self.on_traced.is_some()
    }

    /// `slow`: its file and primary, if it is to be logged.
    pub fn note_part(&mut self, trace: PartTrace, slow: Option<(FileId, CsId)>, now: Timestamp) {
        if let Some((file, cs)) = slow
            && let Some(left_out) = self.slow_log.admit(now)
        {
            trace.log_slow(file, cs, left_out);
        }
        if let Some(notify) = &mut self.on_traced {
            notify(trace);
        }
    }

    pub fn log_slow_call(&mut self, number: u64, call: &MdsCall, now: Timestamp) {
        let Some(left_out) = self.slow_log.admit(now) else { return };
        let request: &'static str = call.request().into();
        let total_ms = now.since(call.began()).as_millis() as u64;
        let waited_ms = call.sent().unwrap_or(now).since(call.began()).as_millis() as u64;
        tracing::warn!(request, number, total_ms, waited_ms, left_out, "slow_metadata_request");
    }

    /// Says in the log what programs are waiting for, because with a long timeout they may hang for hours.
    pub fn log_long_waits(&mut self, now: Timestamp, oldest: impl FnOnce() -> Vec<(Timestamp, String)>) {
        if now < self.check_at {
            return;
        }
        self.check_at = now.after(CHECK_EVERY);
        for (since, what) in oldest().into_iter().filter(|(since, _)| now.since(*since) >= WAITS_LONG) {
            tracing::warn!(waited_s = now.since(since).as_secs(), what, "still_waiting");
            self.check_at = now.after(TELL_EVERY);
        }
    }
}
