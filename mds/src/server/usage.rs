//! What this server uses. Each metadata server tells the others with its pings, so that the master can show all.

use crate::server::Server;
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

impl Server {
    pub(crate) fn measure(&mut self, now: Timestamp) {
        let time = now.since(self.usage.at);
        if time < MEASURE_EVERY {
            return;
        }
        let (cpu_time, time_writing) = ((self.config.cpu_time)(), self.log.time_writing(now));
        let percent = |before: Duration, until_now: Duration| {
            (until_now.saturating_sub(before).as_micros() * 100 / time.as_micros()) as u32
        };
        let busy = MdsBusy {
            cpu_percent: percent(self.usage.cpu_time, cpu_time),
            journal_percent: percent(self.usage.time_writing, time_writing),
        };
        let uptime_ms = now.since(self.started_at).as_millis() as u64;
        let load = MdsLoad { uptime_ms, memory_bytes: (self.config.memory_bytes)(), busy };
        self.usage = Usage { at: now, cpu_time, time_writing, load };
    }
}
