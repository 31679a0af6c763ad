//! Many seeds on all cores.

use super::shrink::shrink;
use super::{Failure, Options, Report, run};
use std::ops::Range;
use std::panic::UnwindSafe;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

/// What the seeds of a campaign did together.
#[derive(Clone, Debug, Default)]
pub struct Totals {
    pub seeds: u64,
    pub sum: Report,
    pub failures: Vec<Failure>,
}

impl Totals {
    fn add(&mut self, outcome: Result<Report, Failure>) {
        self.seeds += 1;
        match outcome {
            Err(failure) => self.failures.push(failure),
            Ok(report) => self.sum += report,
        }
    }

    pub fn failed_seeds(&self) -> Vec<u64> {
        self.failures.iter().map(|f| f.seed).collect()
    }
}

impl std::fmt::Display for Totals {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let sum = &self.sum;
        write!(
            f,
            "{} seeds, {} failed {:?}; {} operations ({} refused), {} faults {:?}, {} virtual seconds, {} events, \
             {} cache hits, {} files in a row ({} seen by others), \
             {} files of killed clients taken over at once, {} looks, {} operations on shared names, \
             {} catch-ups of {} KiB, {} full copies of {} KiB, {} rests of slow servers",
            self.seeds,
            self.failures.len(),
            self.failed_seeds(),
            sum.done_ops,
            sum.failed_ops,
            sum.faults.values().sum::<u64>(),
            sum.faults,
            sum.virtual_ms / 1000,
            sum.events,
            sum.cache_hits,
            sum.small_files,
            sum.small_files_seen,
            sum.taken_over,
            sum.looks,
            sum.shared_names,
            sum.filled.catch_ups,
            sum.filled.catch_up_bytes >> 10,
            sum.filled.full_copies,
            sum.filled.full_copy_bytes >> 10,
            sum.slow_rests
        )?;
        write!(
            f,
            "; jobs copied {} MiB where {} were needed",
            sum.copied_bytes >> 20,
            sum.needed_bytes >> 20
        )?;
        if !sum.coding.is_empty() {
            write!(f, "; erasure coding {:?}", sum.coding)?;
        }
        if let Some((step, least)) = sum.struck.iter().min_by_key(|(_, count)| **count) {
            let (hit, all) = (sum.struck.len(), super::coding::STEPS.len());
            write!(f, "; faults at {hit} of {all} steps of jobs, the fewest ({least}) at {step:?}")?;
        }
        Ok(())
    }
}

/// Runs the seeds on `jobs` threads. `go_on` is asked before each seed.
pub fn campaign(
    seeds: Range<u64>,
    options: &Options,
    jobs: usize,
    go_on: impl Fn(&Totals) -> bool + Sync,
) -> Totals {
    let next = AtomicU64::new(seeds.start);
    let totals = Mutex::new(Totals::default());
    std::thread::scope(|scope| {
        for _ in 0..jobs {
            scope.spawn(|| {
                while go_on(&totals.lock().expect("not poisoned")) {
                    let seed = next.fetch_add(1, Ordering::Relaxed);
                    if seed >= seeds.end {
                        return;
                    }
                    let outcome = run_caught(seed, options);
                    totals.lock().expect("not poisoned").add(outcome);
                }
            });
        }
    });
    totals.into_inner().expect("not poisoned")
}

/// Runs a seed; a panic of the product is a failure like others. A failure is shrunk if the options say so.
pub fn run_caught(seed: u64, options: &Options) -> Result<Report, Failure> {
    let failure = match run_once(seed, options) {
        Err(failure) if options.shrink_runs > 0 && !failure.faults.is_empty() => failure,
        outcome => return outcome,
    };
    let all: Vec<usize> = failure.faults.iter().map(|(n, _)| *n).collect();
    let mut smallest = failure;
    shrink(&all, options.shrink_runs, |faults| {
        let fewer = Options { faults: Some(faults.to_vec()), trace: false, ..options.clone() };
        match run_once(seed, &fewer) {
            Ok(_) => false,
            Err(failure) => {
                smallest = failure;
                true
            }
        }
    });
    Err(smallest)
}

fn run_once(seed: u64, options: &Options) -> Result<Report, Failure> {
    catch_panic(|| run(seed, options)).unwrap_or_else(|why| {
        let faults = options.plan(seed).chosen(options);
        let Options { harsh, bad_replicas, coding, background, encoded, tenants, servers, .. } = *options;
        Err(Failure { seed, harsh, bad_replicas, coding, background, encoded, tenants, servers, why, faults })
    })
}

pub(super) fn catch_panic<T>(run: impl FnOnce() -> T + UnwindSafe) -> Result<T, String> {
    let _heap = shards::sim_heap::lease();
    std::panic::catch_unwind(run).map_err(|panic| {
        let text = panic.downcast_ref::<String>().map(String::as_str);
        format!("panicked: {}", text.or_else(|| panic.downcast_ref::<&str>().copied()).unwrap_or("no text"))
    })
}

/// As many threads as the machine has cores.
pub fn all_cores() -> usize {
    std::thread::available_parallelism().map_or(1, usize::from)
}
