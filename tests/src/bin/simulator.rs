//! `simulator`: runs seeds of a whole cluster under faults, in virtual time. The last line and the exit status give the
//! result.

use clap::Parser;
use nix::sys::resource::{UsageWho, getrusage};
use nix::sys::signal::{SigSet, Signal};
use nix::sys::time::TimeValLike;
use pstorage_tests::simulator::{Options, Totals, all_cores, campaign, mutants, run_caught, scenarios};
use shards::mutant::Mutant;
use shards::sim_heap::SimAllocator;
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::{Duration, Instant};
use tracing_subscriber::filter::{LevelFilter, Targets};
use tracing_subscriber::prelude::*;

#[global_allocator]
static ALLOCATOR: SimAllocator = SimAllocator;

/// Runs a whole cluster in virtual time under random faults. One seed is one run.
#[derive(Parser)]
struct Args {
    /// Run this seed only, and show its plan.
    #[arg(long)]
    seed: Option<u64>,
    /// With --seed: only these faults of its plan, as "0,3,7"; "none" runs it without any.
    #[arg(long, requires = "seed")]
    faults: Option<String>,
    /// With --seed: print everything that happens. RUST_LOG chooses what the servers say ("info").
    #[arg(long, requires = "seed")]
    trace: bool,
    /// First seed of many.
    #[arg(long, default_value_t = 1)]
    from: u64,
    /// How many seeds. [default: 200; 20,000 with --campaign; 5,000 for each of --mutants; 12 for each of --scenarios]
    #[arg(long)]
    seeds: Option<u64>,
    /// Run ten usual seeds for each harsh one, report as it goes, and go on after failures. Ctrl-C ends it with a result.
    #[arg(long, conflicts_with_all = ["seed", "harsh"])]
    campaign: bool,
    /// Stop starting new seeds after this many seconds.
    #[arg(long)]
    seconds: Option<u64>,
    /// Virtual seconds during which faults begin. Another number gives another plan.
    #[arg(long, default_value_t = 10)]
    chaos_s: u64,
    /// Use this many chunk servers if the plan has fewer.
    #[arg(long, value_parser = clap::value_parser!(u16).range(..=10_000))]
    servers: Option<u16>,
    /// Give the clients of every seed this many lanes.
    #[arg(long, value_parser = clap::value_parser!(u8).range(1..=16))]
    lanes: Option<u8>,
    /// Plans with more kinds of faults.
    #[arg(long)]
    harsh: bool,
    /// Only plans in which one chunk server is put back in time or damaged at will, or all are damaged in different blocks.
    #[arg(long)]
    bad_replicas: bool,
    /// Short runs of erasure coding. Many seeds report as they go, and Ctrl-C ends them with a result.
    #[arg(long, conflicts_with_all = ["campaign", "harsh", "bad_replicas", "encoded", "servers", "lanes", "tenants", "chaos_s"])]
    coding: bool,
    /// Short runs of the master's jobs, after changes to a cluster of unequal servers and chunks.
    #[arg(long, conflicts_with_all = ["campaign", "coding", "harsh", "bad_replicas", "encoded", "servers", "lanes", "tenants", "chaos_s"])]
    background: bool,
    /// Give the files of every seed an encoding, if its servers allow that.
    #[arg(long)]
    encoded: bool,
    /// Threads. [default: all cores]
    #[arg(long)]
    jobs: Option<usize>,
    /// Do not look for the faults that a failure needs.
    #[arg(long)]
    no_shrink: bool,
    /// The cluster has a password, and its clients are confined to a directory.
    #[arg(long)]
    tenants: bool,
    /// Run with this mutant.
    #[arg(long)]
    mutant: Option<String>,
    /// Search for these mutants, or for all; finding them is success.
    #[arg(long, num_args = 0.., value_name = "NAME", conflicts_with_all = ["seed", "campaign", "mutant"])]
    mutants: Option<Vec<String>>,
    /// Run these scenarios, or all, in place of plans.
    #[arg(long, num_args = 0.., value_name = "NAME", conflicts_with_all = ["campaign", "mutants"])]
    scenarios: Option<Vec<String>>,
    /// With --mutants: only those that a few seeds find.
    #[arg(long, requires = "mutants")]
    quick: bool,
    /// Go on after a failure.
    #[arg(long)]
    keep_going: bool,
}

/// Runs spent on shrinking one failure.
const SHRINK_RUNS: usize = 60;
const USUAL_SEEDS: u64 = 200;
const PROGRESS_EVERY: u64 = 500;
const CAMPAIGN_SEEDS: u64 = 20_000;

fn main() -> ExitCode {
    shards::host::end_with_readers();
    let args = Args::parse();
    let outcome = options(&args).and_then(|options| match (args.seed, &args.mutants) {
        _ if args.scenarios.is_some() => play_scenarios(&args, &options),
        (Some(seed), _) => one(seed, &options),
        (None, Some(names)) => find_mutants(names, &args),
        (None, None) if args.campaign => long_campaign(&args, &options),
        (None, None) => many(&args, &options),
    });
    match outcome {
        Ok(text) => {
            println!("OK: {text}");
            ExitCode::SUCCESS
        }
        Err(text) => {
            println!("FAILED: {text}");
            ExitCode::FAILURE
        }
    }
}

fn options(args: &Args) -> Result<Options, String> {
    let faults = match args.faults.as_deref() {
        None => None,
        Some("none") => Some(Vec::new()),
        Some(list) => Some(
            list.split(',')
                .map(|n| n.trim().parse().map_err(|_| format!("--faults {list}: '{n}' is not a number")))
                .collect::<Result<_, _>>()?,
        ),
    };
    // Whoever asks for certain faults or for a trace wants to see exactly this run.
    let as_it_is = args.no_shrink || args.trace || faults.is_some();
    Ok(Options {
        harsh: args.harsh,
        bad_replicas: args.bad_replicas,
        coding: args.coding,
        background: args.background,
        encoded: args.encoded,
        chaos: Duration::from_secs(args.chaos_s),
        faults,
        shrink_runs: if as_it_is { 0 } else { SHRINK_RUNS },
        mutant: args.mutant.as_deref().map(mutants::named).transpose()?,
        lanes: args.lanes.map(usize::from),
        servers: args.servers.map(usize::from),
        tenants: args.tenants,
        trace: args.trace,
    })
}

fn show_logs(options: &Options) {
    if options.trace {
        let chosen = std::env::var("RUST_LOG").ok().and_then(|targets| targets.parse().ok());
        let targets = chosen.unwrap_or_else(|| Targets::new().with_default(LevelFilter::INFO));
        let lines = tracing_subscriber::fmt::layer().without_time().with_ansi(false);
        // A second call is refused; the first one holds.
        let _ = tracing_subscriber::registry().with(lines).with(targets).try_init();
    }
}

fn play_scenarios(args: &Args, options: &Options) -> Result<String, String> {
    show_logs(options);
    let names = args.scenarios.as_deref().unwrap_or_default();
    let known: Vec<&str> = scenarios::ALL.iter().map(|(name, _)| *name).collect();
    if let Some(unknown) = names.iter().find(|name| !known.contains(&name.as_str())) {
        return Err(format!("there is no scenario {unknown}; there are: {}", known.join(", ")));
    }
    let many = args.from..args.from + args.seeds.unwrap_or(scenarios::VARIANTS);
    let (mut runs, mut failed) = (0, 0);
    for (name, scenario) in
        scenarios::ALL.iter().filter(|(name, _)| names.is_empty() || names.contains(&name.to_string()))
    {
        for seed in args.seed.map_or(many.clone(), |seed| seed..seed + 1) {
            runs += 1;
            if let Err(why) = scenarios::run(*scenario, seed, options.mutant) {
                println!("{name}, seed {seed}: {why}");
                failed += 1;
            }
        }
    }
    let text = format!("{runs} runs, {failed} failed ({:.1} core-seconds)", cpu_seconds());
    if failed == 0 { Ok(text) } else { Err(text) }
}

fn one(seed: u64, options: &Options) -> Result<String, String> {
    show_logs(options);
    let plan = options.plan(seed);
    println!("{:?}", plan.shape);
    plan.images.iter().for_each(|images| println!("{images:?}"));
    for (n, fault) in plan.chosen(options) {
        println!("fault {n}: {fault}");
    }
    match run_caught(seed, options) {
        Ok(report) => {
            println!("{report:#?}");
            Ok(format!("seed {seed}, {} operations", report.done_ops))
        }
        Err(failure) => {
            println!("{failure}");
            Err(format!("seed {seed}: {}", failure.why.lines().next().unwrap_or("")))
        }
    }
}

fn many(args: &Args, options: &Options) -> Result<String, String> {
    let begun = Instant::now();
    let (shown, told) = (AtomicUsize::new(0), AtomicU64::new(0));
    let is_stopped = if args.coding || args.background { catch_signals() } else { Arc::default() };
    let go_on = |totals: &Totals| {
        let before = shown.swap(totals.failures.len(), Ordering::Relaxed);
        totals.failures.iter().skip(before).for_each(|failure| println!("{failure}\n"));
        let late = args.seconds.is_some_and(|s| begun.elapsed().as_secs() >= s);
        let rounds = totals.seeds / PROGRESS_EVERY;
        if told.swap(rounds, Ordering::Relaxed) < rounds {
            let (tally, cost) = (
                Tally { seeds: totals.seeds, failed: totals.failed_seeds() },
                cpu_seconds() / totals.seeds as f64,
            );
            println!("from seed {}: {tally}; {cost:.3} core-seconds a seed", args.from);
        }
        !late && !is_stopped.load(Ordering::Relaxed) && (args.keep_going || totals.failures.is_empty())
    };
    let jobs = args.jobs.unwrap_or_else(all_cores);
    let totals = campaign(args.from..args.from + args.seeds.unwrap_or(USUAL_SEEDS), options, jobs, go_on);
    go_on(&totals);
    let text =
        format!("{totals}, in {:.1} s ({:.1} core-seconds)", begun.elapsed().as_secs_f64(), cpu_seconds());
    if totals.failures.is_empty() { Ok(text) } else { Err(text) }
}

/// Runs ten usual seeds for each harsh one, until the seeds or the time are used up, or a signal arrives.
fn long_campaign(args: &Args, options: &Options) -> Result<String, String> {
    let (begun, is_stopped) = (Instant::now(), catch_signals());
    let goes_on =
        || !is_stopped.load(Ordering::Relaxed) && args.seconds.is_none_or(|s| begun.elapsed().as_secs() < s);
    let jobs = args.jobs.unwrap_or_else(all_cores);
    let (mut usual, mut harsh) = (Tally::default(), Tally::default());
    let (wanted, mut text) = (args.seeds.unwrap_or(CAMPAIGN_SEEDS), String::new());
    while usual.seeds < wanted && goes_on() {
        let target = wanted.min(usual.seeds + 50 * jobs as u64);
        for (tally, target, harsh) in [(&mut usual, target, false), (&mut harsh, target / 10, true)] {
            let seeds = args.from + tally.seeds..args.from + target;
            let totals = campaign(seeds, &Options { harsh, ..options.clone() }, jobs, |_| goes_on());
            totals.failures.iter().for_each(|failure| println!("{failure}\n"));
            tally.seeds += totals.seeds;
            tally.failed.extend(totals.failed_seeds());
        }
        let cost = cpu_seconds() / (usual.seeds + harsh.seeds).max(1) as f64;
        text =
            format!("from seed {}: usual: {usual}; harsh: {harsh}; {cost:.2} core-seconds a seed", args.from);
        println!("{text}");
    }
    if usual.failed.is_empty() && harsh.failed.is_empty() { Ok(text) } else { Err(text) }
}

/// The seeds of one kind that have run.
#[derive(Default)]
struct Tally {
    seeds: u64,
    failed: Vec<u64>,
}

impl std::fmt::Display for Tally {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let failed = self.failed.len() as u64;
        write!(f, "{} passed, {failed} failed {:?}", self.seeds - failed, self.failed)
    }
}

/// The first SIGINT or SIGTERM sets the result, and the second ends the program. Call it before any thread starts.
fn catch_signals() -> Arc<AtomicBool> {
    let signals = SigSet::from_iter([Signal::SIGINT, Signal::SIGTERM]);
    signals.thread_block().expect("these signals can be blocked");
    let is_stopped = Arc::new(AtomicBool::new(false));
    let flag = is_stopped.clone();
    std::thread::spawn(move || {
        while signals.wait().is_ok() && !flag.swap(true, Ordering::Relaxed) {}
        std::process::exit(1)
    });
    is_stopped
}

fn cpu_seconds() -> f64 {
    let usage = getrusage(UsageWho::RUSAGE_SELF).expect("a process may ask about itself");
    (usage.user_time() + usage.system_time()).num_milliseconds() as f64 / 1000.0
}

/// Searches for the mutants that are named, or for all.
fn find_mutants(names: &[String], args: &Args) -> Result<String, String> {
    let mut wanted = names.iter().map(|name| mutants::named(name)).collect::<Result<Vec<_>, _>>()?;
    if wanted.is_empty() {
        wanted = if args.quick { mutants::quick().collect() } else { Mutant::ALL.to_vec() };
    }
    let budget = args.seeds.unwrap_or(if args.quick { mutants::QUICK_BUDGET } else { mutants::BUDGET });
    let mut missed = Vec::new();
    for &mutant in &wanted {
        let name = <&str>::from(mutant);
        match mutants::search(mutant, budget, args.jobs.unwrap_or_else(all_cores)) {
            Ok(found) => println!("{name}: {found}"),
            Err(why) => {
                println!("{name}: {why}");
                missed.push(name);
            }
        }
    }
    match missed.len() {
        0 => Ok(format!("all {} mutants were found", wanted.len())),
        n => Err(format!("{n} of {} mutants were not found: {}", wanted.len(), missed.join(", "))),
    }
}
