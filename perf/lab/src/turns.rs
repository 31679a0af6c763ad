//! Options of programs that compare several things by measuring them in turns.

use clap::Args;
use perf::cpu;
use shards::device::Device;
use std::time::{Duration, Instant};

#[derive(Args, Clone, Copy, Debug)]
pub struct Turns {
    /// Length of each measurement.
    #[arg(long, default_value_t = 5.0)]
    pub seconds: f64,
    /// How often each is measured; the median counts.
    #[arg(long, default_value_t = 3)]
    pub rounds: usize,
    /// Wait at most this long before each measurement for other programs to be quiet.
    #[arg(long, default_value_t = 10.0)]
    wait_s: f64,
}

impl Turns {
    /// Length of each measurement.
    pub fn time(&self) -> Duration {
        Duration::from_secs_f64(self.seconds)
    }

    /// Waits until the system of the last turn has finished its work, in the kernel too, and has stopped writing to `disk`.
    pub fn wait_until_idle(&self, disk: Option<&Device>) {
        const SAMPLE: Duration = Duration::from_millis(300);
        let limit = Duration::from_secs_f64(self.wait_s);
        let deadline = Instant::now() + limit;
        if let Some(disk) = disk.filter(|_| !limit.is_zero()) {
            disk.settled_bytes(limit);
        }
        let busy = || cpu::MachineTime::now().map_or(Duration::ZERO, |time| time.busy);
        while Instant::now() < deadline {
            let before = busy();
            std::thread::sleep(SAMPLE);
            if busy() - before <= SAMPLE / 10 {
                return;
            }
        }
        if !limit.is_zero() {
            eprintln!("pcs-lab: the machine is not idle after {} s (--wait-s)", self.wait_s);
        }
    }

    pub fn wait_until_quiet(&self) {
        cpu::wait_until_quiet(5.0, Duration::from_secs_f64(self.wait_s));
    }
}
