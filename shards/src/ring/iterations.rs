//! Measures the iterations of a loop: the longest for the metrics, and what a long one was doing for the log.

use base::node::Timestamp;
use host::iterations::{LongestIteration, PERIOD};
use nix::sys::resource::{UsageWho, getrusage};
use nix::sys::time::TimeValLike;
use std::sync::Arc;
use std::time::Duration;

/// A longer iteration is logged.
const LONG: Duration = Duration::from_millis(100);
/// The thread's CPU time is read so often, because that is a system call. A long iteration's is too high by this at most.
const READ_CPU_EVERY: Duration = Duration::from_millis(10);

pub(super) struct Iterations {
    longest: Arc<LongestIteration>,
    longest_ns: u64,
    period_ends: Timestamp,
    cpu_ms: i64,
    /// Until then, an iteration that is no record needs no further look.
    calm_until: Timestamp,
}

fn cpu_ms() -> i64 {
    getrusage(UsageWho::RUSAGE_THREAD)
        .map_or(0, |usage| (usage.user_time() + usage.system_time()).num_milliseconds())
}

impl Iterations {
    pub fn new(name: &str) -> Iterations {
        let longest = LongestIteration::register(name);
        Iterations {
            longest,
            longest_ns: 0,
            period_ends: Timestamp(0),
            cpu_ms: cpu_ms(),
            calm_until: Timestamp(0),
        }
    }

    /// `timers_ended`: when the iteration had fired its timers. Returns what to log about a long iteration: its CPU time,
    /// and its longer half.
    #[inline]
    pub fn ended(
        &mut self,
        began: Timestamp,
        timers_ended: Timestamp,
        ended: Timestamp,
    ) -> Option<(i64, &'static str)> {
        let took_ns = ended.0.wrapping_sub(began.0);
        if took_ns <= self.longest_ns && ended < self.calm_until {
            return None;
        }
        let cpu_ms = self.note(took_ns, ended);
        let doing = if timers_ended.since(began) > ended.since(timers_ended) { "timers" } else { "messages" };
        (ended > began.after(LONG)).then_some((cpu_ms, doing))
    }

    /// Returns the CPU time since the last call.
    #[cold]
    fn note(&mut self, took_ns: u64, now: Timestamp) -> i64 {
        if now >= self.period_ends {
            self.longest.end_period();
            (self.longest_ns, self.period_ends) = (0, now.after(PERIOD));
        }
        self.longest_ns = self.longest_ns.max(took_ns);
        self.longest.set(self.longest_ns);
        self.calm_until = now.after(READ_CPU_EVERY);
        let before = std::mem::replace(&mut self.cpu_ms, cpu_ms());
        self.cpu_ms - before
    }
}
