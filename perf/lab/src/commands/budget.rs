//! `pcs-lab budget DIR`: what a 4 KiB read and a durable 4 KiB write cost: CPU time, system calls, context switches and wakeups
//! of each process, and CPU time by layer and function, also as flame graphs. `perf/budget.sh` makes the cluster.

use crate::flames;
use crate::layers::{self, COUNTED, Sample, Shares};
use crate::turns::Turns;
use clap::Parser;
use perf::cluster::LibraryFile;
use perf::cpu::{Meter, Watched, role};
use perf::drive::{Driver, Target};
use perf::engine::{etc, median, whole_run};
use perf::measure::{Case, Figures, Operation, Pattern};
use perf::scratch::{self, ScratchFile};
use perf::text::number;
use std::collections::BTreeMap;
use std::path::PathBuf;

/// Shows what small requests cost.
#[derive(Parser)]
pub struct Args {
    /// Directory of a 'pstorage local' cluster.
    dir: PathBuf,
    /// Directory for the samples of perf.
    #[arg(long)]
    samples: PathBuf,
    /// Use a file in the cluster's mount, not the client library.
    #[arg(long)]
    mount: bool,
    /// Directory for flame graphs, one for each case and kind of process. The programs must keep frame pointers.
    #[arg(long)]
    flames: Option<PathBuf>,
    #[command(flatten)]
    turns: Turns,
    /// How many of the largest functions are shown.
    #[arg(long, default_value_t = 12)]
    functions: usize,
}

/// One chunk: one chunk server leads it, and the others only follow.
const FILE_BYTES: u64 = 64 << 20;

/// CPU us and counts per operation, of one process.
struct Cost {
    name: String,
    cpu_us: f64,
    counts: [f64; 4],
}

struct Budget {
    figures: Figures,
    costs: Vec<Cost>,
    shares: Shares,
}

impl Budget {
    fn cpu_us(&self) -> f64 {
        self.costs.iter().map(|cost| cost.cpu_us).sum()
    }
}

pub fn main(args: Args) -> Result<(), String> {
    scratch::remove_on_interrupt()?;
    let time = args.turns.time();
    if args.mount {
        let file = ScratchFile::create(&args.dir.join("mnt"), "data")?;
        let target = Target { path: file.path().into(), bytes: FILE_BYTES, writable: true, journal: None };
        let mut driver = Driver::start(target)?;
        driver.fill(|_| {})?;
        return show(&args, "program", |case| driver.run(case, time, || {}));
    }
    let file = LibraryFile::create("local", &etc(&args.dir), FILE_BYTES)?;
    file.fill(|_| {})?;
    show(&args, "client", |case| file.run(case, time, &mut || {}))?;
    file.remove()
}

/// Prints all tables. `own` names this process, `run` puts load on the cluster.
fn show(args: &Args, own: &str, mut run: impl FnMut(Case) -> Result<Figures, String>) -> Result<(), String> {
    let mut watched = Watched::of_local_cluster(&args.dir)?;
    watched.retain(|w| args.mount || role(&w.name) != "mount");
    watched.push(Watched::parse(&format!("{own}={}", std::process::id()))?);
    let mut budgets = Vec::new();
    for operation in [Operation::Read, Operation::Write] {
        for depth in [1, 32] {
            let case = Case { operation, pattern: Pattern::Random, block_bytes: 4096, depth, flushed: false };
            budgets.push((case, budget(args, &watched, &mut run, case)?));
        }
    }
    let way = if args.mount { "the mount" } else { "the client library" };
    println!("Through {way}; {} s for each figure.\n", args.turns.seconds);
    processes(&budgets);
    for (title, count, pick) in [
        ("layer", usize::MAX, (|b| &b.shares.layers) as fn(&Budget) -> &Vec<(String, f64)>),
        ("function", args.functions, |b| &b.shares.functions),
    ] {
        println!("\n| CPU us of all processes, by {title} | total | |\n|---|---|---|");
        for (case, budget) in &budgets {
            let cost =
                |(name, share): &(String, f64)| format!("`{name}` {}", number(share * budget.cpu_us()));
            let all: Vec<String> = pick(budget).iter().take(count).map(cost).collect();
            println!("| {case} | {} | {} |", number(budget.cpu_us()), all.join(", "));
        }
    }
    Ok(())
}

/// The same load three times: undisturbed, counted, sampled.
fn budget(
    args: &Args,
    watched: &[Watched],
    run: &mut impl FnMut(Case) -> Result<Figures, String>,
    case: Case,
) -> Result<Budget, String> {
    let mut rounds = Vec::new();
    for _ in 0..args.turns.rounds {
        args.turns.wait_until_quiet();
        let meter = Meter::start(watched);
        rounds.push((run(case)?, meter.stop()));
    }
    let (figures, used) = median(rounds, |(figures, _)| figures.ops_per_s);
    let counters = watched.iter().map(|w| layers::count(w.pid)).collect::<Result<Vec<_>, _>>()?;
    let ops = |figures: &Figures| figures.ops as f64 * whole_run(args.turns.time());
    let counted = ops(&run(case)?);
    let counts = counters.into_iter().map(layers::counts).collect::<Result<Vec<_>, _>>()?;
    let recorded = ScratchFile::create(&args.samples, "perf")?;
    let sampler = layers::record(&watched.iter().map(|w| w.pid).collect::<Vec<_>>(), recorded.path())?;
    run(case)?;
    layers::end(sampler)?;
    let script = layers::script(recorded.path())?;
    let samples = layers::samples(&script);
    let shares = layers::shares(&samples)?;
    draw(args, watched, case, samples)?;
    let mut costs: Vec<Cost> = used
        .watched
        .into_iter()
        .zip(counts)
        .map(|((name, time), counts)| Cost {
            name,
            cpu_us: time.as_secs_f64() * 1e6 / ops(&figures),
            counts: counts.map(|count| count / counted),
        })
        .collect();
    costs.sort_by(|a, b| b.cpu_us.total_cmp(&a.cpu_us));
    Ok(Budget { figures, costs, shares })
}

/// Makes a flame graph for each kind of process, if they are wanted. Names begin with that of the cluster's directory.
fn draw(args: &Args, watched: &[Watched], case: Case, samples: Vec<Sample>) -> Result<(), String> {
    let Some(dir) = &args.flames else { return Ok(()) };
    std::fs::create_dir_all(dir).map_err(shards::text::at(dir))?;
    let mut stacks: BTreeMap<&str, Vec<_>> = BTreeMap::new();
    for sample in samples {
        if let Some(process) = watched.iter().find(|w| w.pid == sample.pid) {
            stacks.entry(role(&process.name)).or_default().push(sample.stack);
        }
    }
    let cluster = args.dir.file_name().unwrap_or_default().display();
    stacks.into_iter().try_for_each(|(role, stacks)| {
        let name = format!("{cluster}-{:?}-{}-{role}.svg", case.operation, case.depth).to_lowercase();
        let (path, picture) = (dir.join(name), flames::file(&format!("{role}, {case}"), stacks)?);
        std::fs::write(&path, picture).map_err(shards::text::at(&path))
    })
}

fn processes(budgets: &[(Case, Budget)]) {
    println!("| | per s | p50 us | p99 us | process | CPU us | {} |", COUNTED.join(" | "));
    println!("|---|---|---|---|---|---|{}", "---|".repeat(COUNTED.len()));
    for (case, budget) in budgets {
        let figures = &budget.figures;
        let mut head = [
            case.to_string(),
            number(figures.ops_per_s),
            number(figures.latency_us.p50),
            number(figures.latency_us.p99),
        ];
        for cost in &budget.costs {
            let counts = cost.counts.map(number).join(" | ");
            println!("| {} | {} | {} | {counts} |", head.join(" | "), cost.name, number(cost.cpu_us));
            head.iter_mut().for_each(String::clear);
        }
    }
}
