//! Cooperative scheduling of a loop's thread ([`base::node::Io::set_cooperative`]).
//!
//! Where busy threads outnumber the cores, one that wakes waits until another has used up its time slice and the next tick
//! has come, which takes milliseconds. A cooperative loop asks for the shortest slice, so that it gets a core soon, and
//! yields while it finds no time to sleep. That costs up to a tenth of its rate on such a machine.

use base::node::Timestamp;
use nix::sys::resource::{UsageWho, getrusage};
use std::time::Duration;

/// The shortest slice that Linux grants.
pub(super) const SLICE_NS: u64 = 100_000;
/// A thread that has not slept for this long yields.
const YIELD_AFTER: Duration = Duration::from_micros(200);

#[derive(Default)]
pub(super) struct Scheduling {
    is_cooperative: bool,
    /// The slice to go back to, which an administrator may have set.
    usual_slice_ns: u64,
    /// The kernel has granted the short slice (Linux 6.12). With a long one, each yield could cost the thread milliseconds.
    yields: bool,
    checked_at: Timestamp,
    /// How often the thread had slept by then.
    sleeps: libc::c_long,
}

impl Scheduling {
    pub fn set_cooperative(&mut self, on: bool) {
        if std::mem::replace(&mut self.is_cooperative, on) != on {
            if on {
                self.usual_slice_ns = attributes().map_or(0, |usual| usual.sched_runtime);
            }
            set_slice_ns(if on { SLICE_NS } else { self.usual_slice_ns });
            self.yields = on && attributes().is_some_and(|now| now.sched_runtime == SLICE_NS);
        }
    }

    /// Call this once for each iteration, when its sends and disk operations are submitted.
    pub fn yield_if_busy(&mut self, now: Timestamp) {
        if !self.yields || now.since(self.checked_at) < YIELD_AFTER {
            return;
        }
        self.checked_at = now;
        let Ok(usage) = getrusage(UsageWho::RUSAGE_THREAD) else { return };
        let sleeps = usage.voluntary_context_switches();
        if std::mem::replace(&mut self.sleeps, sleeps) == sleeps {
            std::thread::yield_now();
        }
    }
}

/// Of this thread. `None` if an administrator has given it another policy than the usual one.
pub(super) fn attributes() -> Option<libc::sched_attr> {
    // SAFETY: all-zero is a valid sched_attr, and the kernel writes at most the size that it is told.
    let (result, attributes) = unsafe {
        let mut attributes: libc::sched_attr = std::mem::zeroed();
        (
            libc::syscall(libc::SYS_sched_getattr, 0, &raw mut attributes, size_of_val(&attributes), 0),
            attributes,
        )
    };
    (result == 0 && attributes.sched_policy == libc::SCHED_OTHER as u32).then_some(attributes)
}

/// 0: the kernel's default. The nice value stays.
fn set_slice_ns(sched_runtime: u64) {
    if let Some(attributes) = attributes() {
        let attributes = libc::sched_attr { sched_runtime, ..attributes };
        // SAFETY: the kernel only reads the struct, which has its size from `sched_getattr`. A refusal costs only latency.
        unsafe { libc::syscall(libc::SYS_sched_setattr, 0, &raw const attributes, 0) };
    }
}
