//! What this server uses. Each metadata server tells the others with its pings, so that the master can show all.

use crate::node::MdsConfig;
use crate::raft::log_file::LogFile;
use shards::Timestamp;
use std::time::Duration;
use wire::mds_api::{MdsBusy, MdsLoad};

const MEASURE_EVERY: Duration = Duration::from_secs(1);

/// The last measurement.
#[derive(Default)]
pub struct Usage {
    at: Timestamp,
    /// Until then, since the start.
    cpu_time: Duration,
    time_writing: Duration,
    pub load: MdsLoad,
}

impl Usage {
    pub fn measure(&mut self, config: &MdsConfig, log: &LogFile, started_at: Timestamp, now: Timestamp) {
        let time = now.since(self.at);
        if time < MEASURE_EVERY {
            return;
        }
        let (cpu_time, time_writing) = ((config.cpu_time)(), log.time_writing(now));
        let percent = |before: Duration, until_now: Duration| {
            (until_now.saturating_sub(before).as_micros() * 100 / time.as_micros()) as u32
        };
        let busy = MdsBusy {
            cpu_percent: percent(self.cpu_time, cpu_time),
            journal_percent: percent(self.time_writing, time_writing),
        };
        let uptime_ms = now.since(started_at).as_millis() as u64;
        let load = MdsLoad { uptime_ms, memory_bytes: (config.memory_bytes)(), busy };
        *self = Usage { at: now, cpu_time, time_writing, load };
    }
}
