//! Follows a request from the client to the disk: its id in the logs of all processes, and what a chunk server
//! remembers of requests that were to be traced or took long.

use crate::{ChunkId, ClientId, CsId, Status};
use base::Timestamp;
use rkyv::{Archive, Deserialize, Serialize};
use std::fmt;
use std::time::Duration;

/// Bits of a [`TraceId`] below the client's id.
const NUMBER_BITS: u32 = 40;

/// One request of a program, identified by the client's session and a number; shown as `CLIENT.NUMBER`. All requests
/// to chunk servers that result from it carry it. 0: not from a client.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Archive, Serialize, Deserialize)]
pub struct TraceId(pub u64);

impl TraceId {
    /// Unique among clients whose ids differ in the lower 24 bits, and among 2^40 requests of each.
    pub fn new(client: ClientId, number: u64) -> TraceId {
        TraceId(client.0 << NUMBER_BITS | number & ((1 << NUMBER_BITS) - 1))
    }
}

impl fmt::Display for TraceId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.0 >> NUMBER_BITS, self.0 & ((1 << NUMBER_BITS) - 1))
    }
}

impl serde::Serialize for TraceId {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

#[derive(
    Clone, Copy, PartialEq, Eq, Debug, Archive, Serialize, Deserialize, serde::Serialize, strum::Display,
)]
#[serde(rename_all = "snake_case")]
#[strum(serialize_all = "snake_case")]
pub enum Work {
    Read,
    Write,
    Discard,
    /// As secondary: storing what the primary has forwarded.
    Store,
}

/// Where the time of a request went in one shard of a chunk server. Times in microseconds.
#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize, serde::Serialize)]
pub struct RequestTrace {
    pub trace: TraceId,
    pub work: Work,
    pub chunk: ChunkId,
    pub offset_bytes: u32,
    pub length_bytes: u32,
    pub status: Status,
    /// From its arrival until work began: waiting for the replicas to be ready and for overlapping writes.
    pub waited_us: u32,
    /// From the start of the work until the data was read, or durable here.
    pub store_us: u32,
    /// From the start of the work until each secondary confirmed it, including the network.
    pub replicas_us: Vec<(CsId, u32)>,
    /// From its arrival to the answer.
    pub total_us: u32,
    /// Time of the answer, in milliseconds since 1970 by this server's clock.
    pub ended_ms: u64,
    /// It took longer than the server's limit for slow requests.
    pub slow: bool,
}

/// A slow disk makes many requests slow, so at most this many lines are logged within [`LINES_WITHIN`].
const MOST_LINES: u32 = 10;
const LINES_WITHIN: Duration = Duration::from_secs(10);

/// Limits how many slow requests are logged.
#[derive(Default)]
pub struct SlowLog {
    since: Timestamp,
    requests: u32,
}

impl SlowLog {
    /// Counts a slow request. Returns `None` if it must not be logged, else how many were left out before it.
    pub fn admit(&mut self, now: Timestamp) -> Option<u32> {
        let mut left_out = 0;
        if now.since(self.since) > LINES_WITHIN {
            left_out = self.requests.saturating_sub(MOST_LINES);
            (self.since, self.requests) = (now, 0);
        }
        self.requests += 1;
        (self.requests <= MOST_LINES).then_some(left_out)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_log_of_slow_requests_is_limited_by_time() {
        let mut log = SlowLog::default();
        let mut said = |s: u64| -> Vec<u32> {
            (0..25).filter_map(|_| log.admit(Timestamp(s * 1_000_000_000))).collect()
        };
        assert_eq!(said(20), [0; 10]);
        assert!(said(25).is_empty());
        assert_eq!(said(31), [40, 0, 0, 0, 0, 0, 0, 0, 0, 0]);
    }

    #[test]
    fn a_trace_is_shown_as_its_client_and_a_number() {
        assert_eq!(TraceId::new(ClientId(17), 42).to_string(), "17.42");
        assert_eq!(TraceId::new(ClientId(1 << 24 | 3), 1 << 40 | 5).to_string(), "3.5");
    }
}
