//! The program version and the clock of a server, which `pstorage doctor` compares across the cluster.
//!
//! Every server answers [`crate::Kind::Identify`] with an [`Identity`] and returns the payload of the question. This
//! also shows whether large messages get through in both directions.

use crate::{Frame, Head, Kind, Status};
use rkyv::{Archive, Deserialize, Serialize};
use std::time::Duration;

#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub struct Identity {
    /// Version of the program.
    pub version: String,
    /// The host's clock, in milliseconds since 1970.
    pub time_ms: u64,
}

/// The version of all programs of this build.
pub const PROGRAM_VERSION: &str = env!("CARGO_PKG_VERSION");

/// How often a server reports its clock to the metadata servers.
pub const CLOCK_EVERY: Duration = Duration::from_secs(5);

/// The report of a clock. It gets no answer, so the place of the request id holds the time.
pub fn clock_report(time_ms: u64) -> Frame {
    Frame::bare(Head::new(Kind::Clock, time_ms))
}

/// The answer of a server of this version.
pub fn answer(question: &Frame, time_ms: u64) -> Frame {
    let identity = Identity { version: PROGRAM_VERSION.into(), time_ms };
    let head = question.head.reply(Kind::Identity, Status::Ok);
    Frame::new(head, &encode!(&identity), question.payload.clone())
}
