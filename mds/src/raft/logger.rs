//! Hands the raft crate's log (slog) to `tracing`.
//!
//! The raft crate logs each vote and message. Only its warnings matter to an administrator; the rest goes to the levels
//! for developers.

use slog::{Drain, Level, Logger, Never, OwnedKVList, Record};

struct ToTracing {
    mds: u64,
}

impl Drain for ToTracing {
    type Ok = ();
    type Err = Never;

    fn log(&self, record: &Record<'_>, _: &OwnedKVList) -> Result<(), Never> {
        let mds = self.mds;
        match record.level() {
            Level::Critical | Level::Error => tracing::error!(mds, "raft: {}", record.msg()),
            Level::Warning => tracing::warn!(mds, "raft: {}", record.msg()),
            Level::Info => tracing::debug!(mds, "raft: {}", record.msg()),
            Level::Debug | Level::Trace => tracing::trace!(mds, "raft: {}", record.msg()),
        }
        Ok(())
    }
}

/// A logger for the raft node of one server.
pub fn logger(mds: u64) -> Logger {
    Logger::root(ToTracing { mds }, slog::o!())
}
