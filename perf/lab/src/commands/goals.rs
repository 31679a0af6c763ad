//! `pcs-lab goals --baseline DIR`: the data path of a virtual machine as ratios to the mount of another build, with the
//! floor and the aim of each. Both builds run at the same time, and are measured in turns. So is a [bare
//! program](crate::bare), which shows what this machine allows.
//!
//! Two clusters of one build can differ by a tenth for as long as they run, and a virtual machine's speed changes from
//! minute to minute. So ratios are taken within each round, and on several sets of clusters.

use crate::ratio::Ratio;
use crate::testbed::{Setup, Testbed, Way, while_slowed};
use crate::turns::Turns;
use clap::Parser;
use perf::cpu::MachineTime;
use perf::engine::{median, whole_run};
use perf::measure::{Case, Operation, Pattern};
use perf::text::number;
use shards::device::Device;
use shards::text::{at, parse_size};
use shards::{BLOCK_BYTES, plural};
use std::path::PathBuf;
use std::time::Duration;

/// Measures the data path against the mount of another build. Fails if a floor is missed.
#[derive(Parser)]
pub struct Args {
    /// A directory on the disk to measure, for up to four clusters.
    #[arg(default_value = "/var/tmp")]
    dir: PathBuf,
    /// The programs of the other build. The goals are set for release 0.1.
    #[arg(long, value_name = "DIR")]
    baseline: PathBuf,
    /// The programs to measure. [default: those beside pcs-lab]
    #[arg(long, value_name = "DIR")]
    programs: Option<PathBuf>,
    /// Only the rows whose names contain one of these, such as vhost-read,nbd.
    #[arg(long, value_delimiter = ',', value_name = "TEXT")]
    rows: Vec<String>,
    #[command(flatten)]
    turns: Turns,
    /// How often all is measured, each time on new clusters. With more than one set, ratios get an interval.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=100))]
    sets: u32,
    /// Length of each turn of 4 KiB writes at depth 32, which must wrap the journals.
    #[arg(long, default_value_t = 45.0)]
    sustained_seconds: f64,
    /// Size of each disk.
    #[arg(long, default_value = "512M", value_parser = |s: &str| parse_size(s, 1))]
    size: u64,
    /// Size of each chunk server's journals.
    #[arg(long, default_value = "256M")]
    journal_size: String,
}

#[derive(Clone, Copy, PartialEq)]
struct Work {
    name: &'static str,
    case: Case,
}

const fn work(name: &'static str, operation: Operation, block_bytes: usize, depth: usize) -> Work {
    let pattern = if block_bytes == 4096 { Pattern::Random } else { Pattern::Sequential };
    // Every way answers a write when it is durable. O_DSYNC would add a request to the mount alone.
    Work { name, case: Case { operation, pattern, block_bytes, depth, flushed: false } }
}

const READ_1: Work = work("read-1", Operation::Read, 4096, 1);
const READ_32: Work = work("read-32", Operation::Read, 4096, 32);
const WRITE_1: Work = work("write-1", Operation::Write, 4096, 1);
const WRITE_32: Work = work("write-32", Operation::Write, 4096, 32);
const LARGE_READ: Work = work("1m-read", Operation::Read, 1 << 20, 8);
const LARGE_WRITE: Work = work("1m-write", Operation::Write, 1 << 20, 8);
/// Last, since the cluster may react to a slow server.
const SLOWED_READ: Work = Work { name: "slowed", ..READ_1 };
/// Reads come first: small writes stay in the memory of chunk servers for a while.
const ORDER: [Work; 7] = [READ_1, READ_32, LARGE_READ, WRITE_1, WRITE_32, LARGE_WRITE, SLOWED_READ];

/// What one turn measures.
#[derive(Clone, Copy, PartialEq)]
struct Subject {
    setup: Setup,
    way: Way,
    is_slowed: bool,
}

impl std::fmt::Display for Subject {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.way {
            Way::Mount if self.setup.is_baseline => write!(f, "baseline's mount"),
            Way::Mount => write!(f, "mount"),
            Way::Bare | Way::BareNbd => write!(f, "bare program"),
            Way::BarePrimary => write!(f, "bare program with a primary"),
            Way::Nbd => write!(f, "NBD"),
            Way::Vhost { queues } => write!(f, "vhost-user-blk, {}", plural(queues, "queue")),
        }?;
        let sockets = if self.setup.has_local_sockets { "Unix sockets" } else { "TCP" };
        write!(f, ", {sockets}{}", if self.is_slowed { ", one server slowed" } else { "" })
    }
}

#[derive(Clone, Copy, PartialEq)]
enum Metric {
    Rate,
    /// Of the whole machine, with the load and the kernel, in us for an operation.
    Cpu,
    P99,
}

struct Row {
    name: String,
    work: Work,
    metric: Metric,
    ours: Subject,
    against: Subject,
    floor: f64,
    aim: f64,
}

impl Row {
    /// The bare program in our place, for the rows that compare small requests to vhost-user-blk, or large reads
    /// through NBD, with the baseline.
    fn bare(&self) -> Option<Subject> {
        let way = match self.ours.way {
            Way::Vhost { .. } if self.work.case.block_bytes == BLOCK_BYTES => Way::Bare,
            Way::Nbd if self.work == LARGE_READ => Way::BareNbd,
            _ => return None,
        };
        self.against.setup.is_baseline.then_some(Subject { way, ..self.ours })
    }

    /// At depth 1, the two hops through a primary are part of each write's time.
    fn bare_with_primary(&self) -> Option<Subject> {
        self.bare().filter(|_| self.work == WRITE_1).map(|bare| Subject { way: Way::BarePrimary, ..bare })
    }

    fn verdict(&self, ratio: f64) -> &'static str {
        let reaches = |goal| if self.metric == Metric::Rate { ratio >= goal } else { ratio <= goal };
        match (reaches(self.aim), reaches(self.floor)) {
            (true, _) => "aim",
            (_, true) => "floor",
            _ => MISSED,
        }
    }
}

const MISSED: &str = "MISSED";

fn rows() -> Vec<Row> {
    let subject = |is_baseline, has_local_sockets, way| Subject {
        setup: Setup { is_baseline, has_local_sockets },
        way,
        is_slowed: false,
    };
    let (vhost, baseline) =
        (subject(false, false, Way::Vhost { queues: 1 }), subject(true, false, Way::Mount));
    let mut rows = Vec::new();
    let mut add = |name: &str, (ours, against), work: Work, metric, floor, aim| {
        let name = format!("{name}-{}{}", work.name, if metric == Metric::Cpu { "-cpu" } else { "" });
        rows.push(Row { name, work, metric, ours, against, floor, aim });
    };
    for (work, floor, aim) in
        [(READ_1, 1.4, 2.3), (READ_32, 1.6, 2.2), (WRITE_1, 1.15, 1.5), (WRITE_32, 1.4, 2.0)]
    {
        add("vhost", (vhost, baseline), work, Metric::Rate, floor, aim);
    }
    [READ_32, WRITE_32]
        .into_iter()
        .for_each(|work| add("vhost", (vhost, baseline), work, Metric::Cpu, 0.7, 0.45));
    [LARGE_READ, LARGE_WRITE]
        .into_iter()
        .for_each(|work| add("vhost", (vhost, baseline), work, Metric::Rate, 1.0, 1.3));
    let local = (subject(false, true, vhost.way), subject(true, true, Way::Mount));
    add("local", local, READ_1, Metric::Rate, 1.7, 2.5);
    add("local", local, READ_32, Metric::Rate, 2.0, 3.0);
    for (name, way) in [("mount", Way::Mount), ("nbd", Way::Nbd)] {
        let pair = (subject(false, false, way), baseline);
        for work in [READ_1, READ_32, WRITE_1, WRITE_32, LARGE_READ, LARGE_WRITE] {
            add(name, pair, work, Metric::Rate, 1.0, 1.3);
        }
        [READ_32, WRITE_32].into_iter().for_each(|work| add(name, pair, work, Metric::Cpu, 1.0, 0.77));
    }
    add(
        "two-lanes",
        (Subject { way: Way::Vhost { queues: 2 }, ..vhost }, vhost),
        READ_32,
        Metric::Cpu,
        1.1,
        1.0,
    );
    add("p99", (Subject { is_slowed: true, ..vhost }, vhost), SLOWED_READ, Metric::P99, 3.0, 1.5);
    rows
}

/// The turns of one subject at one work. Each has a value for each [`Metric`].
struct Series {
    work: Work,
    subject: Subject,
    turns: Vec<[f64; 3]>,
}

impl Series {
    /// All that the rows need, in the order of their works.
    fn of(rows: &[Row]) -> Vec<Series> {
        let mut all = Vec::<Series>::new();
        for row in ORDER.iter().flat_map(|work| rows.iter().filter(move |row| row.work == *work)) {
            for subject in
                [row.against, row.ours].into_iter().chain(row.bare()).chain(row.bare_with_primary())
            {
                if !all.iter().any(|series| (series.work, series.subject) == (row.work, subject)) {
                    all.push(Series { work: row.work, subject, turns: Vec::new() });
                }
            }
        }
        all
    }

    /// The geometric mean over the sets of the median ratio of their rounds, and the same as text with its interval.
    fn ratio_to(&self, other: &Series, metric: Metric, rounds: usize) -> (f64, String) {
        let pairs = self.turns.iter().zip(&other.turns);
        let ratios: Vec<f64> =
            pairs.map(|(ours, other)| ours[metric as usize] / other[metric as usize]).collect();
        let of_sets: Vec<f64> =
            ratios.chunks(rounds).map(|set| median(set.to_vec(), |ratio| *ratio)).collect();
        match Ratio::of(&of_sets) {
            Some(Ratio { mean, low, high }) => (mean, format!("{mean:.2} ({low:.2} to {high:.2})")),
            None => {
                let only = if of_sets.len() == 1 { of_sets[0] } else { f64::NAN };
                (only, format!("{only:.2}"))
            }
        }
    }

    fn median(&self, metric: Metric) -> f64 {
        median(self.turns.iter().map(|turn| turn[metric as usize]).collect(), |value| *value)
    }
}

pub fn main(args: Args) -> Result<(), String> {
    let mut rows = rows();
    let names: Vec<String> = rows.iter().map(|row| row.name.clone()).collect();
    rows.retain(|row| args.rows.is_empty() || args.rows.iter().any(|text| row.name.contains(text)));
    if rows.is_empty() || args.turns.rounds == 0 {
        return Err(format!("nothing to measure; the rows are {}", names.join(", ")));
    }
    let own = std::env::current_exe().map_err(|error| error.to_string())?;
    let programs = args.programs.clone().unwrap_or_else(|| own.with_file_name(""));
    let dir = args.dir.canonicalize().map_err(at(&args.dir))?;
    let (disk, mut all) = (Device::below(&dir), Series::of(&rows));
    for _ in 0..args.sets {
        let (baseline, journal_size) = (args.baseline.clone(), args.journal_size.clone());
        let mut testbed = Testbed::new(&dir, programs.clone(), baseline, args.size, journal_size);
        for of_work in all.chunk_by_mut(|one, other| one.work == other.work) {
            measure_rounds(&args, &mut testbed, &disk, of_work)?;
        }
    }
    match print_page(&args, &rows, &all) {
        0 => Ok(()),
        missed => Err(format!("{missed} goals missed")),
    }
}

/// Adds a turn for each round to each series. All are of one work.
fn measure_rounds(
    args: &Args,
    testbed: &mut Testbed,
    disk: &Device,
    all: &mut [Series],
) -> Result<(), String> {
    let work = all[0].work;
    for Series { subject, .. } in &*all {
        testbed.disk(subject.setup, subject.way)?;
    }
    let time =
        if work == WRITE_32 { Duration::from_secs_f64(args.sustained_seconds) } else { args.turns.time() };
    for round in 0..args.turns.rounds {
        // Each round begins with another subject, so that a drift of the machine favours none.
        let first = all[0].turns.len();
        for turn in 0..all.len() {
            let series = &mut all[(first + turn) % all.len()];
            let follows_writes = work.case.operation == Operation::Write || round + turn == 0;
            args.turns.wait_until_idle(follows_writes.then_some(disk));
            let found = measure(testbed, series.subject, work.case, time)?;
            let [rate, cpu, p99] = found.map(number);
            eprintln!("{}, {}: {rate}/s, CPU {cpu} us, p99 {p99} us", work.name, series.subject);
            series.turns.push(found);
        }
    }
    Ok(())
}

fn measure(testbed: &mut Testbed, subject: Subject, case: Case, time: Duration) -> Result<[f64; 3], String> {
    let busy = || MachineTime::now().map(|time| time.busy).ok_or("/proc/stat can't be read");
    let Subject { setup, way, is_slowed } = subject;
    // Each queue has the whole depth. Smaller batches would cost more also on a single lane.
    let queues = if let Way::Vhost { queues } = way { queues.into() } else { 1 };
    let case = Case { depth: case.depth * queues, ..case };
    let slowed = is_slowed.then(|| testbed.busiest_server(setup, way, case, time / 4)).transpose()?;
    let (disk, before) = (testbed.disk(setup, way)?, busy()?);
    let figures = match slowed {
        Some(server) => while_slowed(server, || disk.run(case, time)),
        None => disk.run(case, time),
    };
    let figures = figures.map_err(|why| format!("{subject}: {why}"))?;
    let cpu_us = (busy()? - before).as_secs_f64() * 1e6 / (figures.ops as f64 * whole_run(time));
    Ok([figures.ops_per_s, cpu_us, figures.latency_us.p99])
}

/// Returns how many floors are missed.
fn print_page(args: &Args, rows: &[Row], all: &[Series]) -> usize {
    println!(
        "Three durable replicas, disks of {} MiB, {} of clusters with {} of {} s each ({} s for `write-32`).\n",
        args.size >> 20,
        plural(args.sets, "set"),
        plural(args.turns.rounds, "turn"),
        args.turns.seconds,
        args.sustained_seconds
    );
    println!(
        "| row | way | against | figures | ratio | floor | aim | reached | bare program |\n|{}",
        "---|".repeat(9)
    );
    let mut missed = 0;
    for row @ Row { name, ours, against, floor, aim, .. } in rows {
        let series = |subject: Subject| {
            let series = all.iter().find(|series| series.work == row.work && series.subject == subject);
            series.expect("each row was measured")
        };
        let ratio_of = |subject| series(subject).ratio_to(series(*against), row.metric, args.turns.rounds);
        let mut bare = row.bare().map_or_else(String::new, |bare| ratio_of(bare).1);
        bare.extend(row.bare_with_primary().map(|bare| format!("; with a primary {}", ratio_of(bare).1)));
        let ((mean, ratio), bound) =
            (ratio_of(*ours), if row.metric == Metric::Rate { "" } else { "at most " });
        let (unit, verdict) = (["per s", "us CPU", "us"][row.metric as usize], row.verdict(mean));
        let [value, other] = [ours, against].map(|subject| number(series(*subject).median(row.metric)));
        let figures = format!("{value} / {other} {unit}");
        println!(
            "| `{name}` | {ours} | {against} | {figures} | {ratio} | {bound}{floor} | {aim} | {verdict} | {bare} |"
        );
        missed += usize::from(verdict == MISSED);
    }
    println!("\n| work | way | per s | CPU us of the machine | p99 us |\n|{}", "---|".repeat(5));
    for series in all {
        let cells = [Metric::Rate, Metric::Cpu, Metric::P99].map(|metric| number(series.median(metric)));
        println!("| {} | {} | {} |", series.work.case, series.subject, cells.join(" | "));
    }
    missed
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rate_must_be_high_and_a_cost_low() {
        let rows = rows();
        let verdicts = |name, ratios: [f64; 4]| {
            let row = rows.iter().find(|row| row.name == name).expect("there is such a row");
            ratios.map(|ratio| row.verdict(ratio))
        };
        assert_eq!(verdicts("vhost-read-1", [1.39, 1.4, 2.3, f64::NAN]), [MISSED, "floor", "aim", MISSED]);
        assert_eq!(
            verdicts("vhost-read-32-cpu", [0.71, 0.7, 0.45, f64::NAN]),
            [MISSED, "floor", "aim", MISSED]
        );
        assert!(rows.iter().all(|row| ORDER.contains(&row.work)));
    }

    #[test]
    fn a_ratio_is_taken_within_rounds_and_its_interval_over_sets() {
        let series = |rates: [f64; 6]| Series {
            turns: rates.map(|rate| [rate; 3]).to_vec(),
            ..Series::of(&rows()).remove(0)
        };
        // The machine's speed changes between the rounds, and one turn of each set stalls.
        let (ours, other) =
            (series([20.0, 2.0, 1.0, 80.0, 8.0, 800.0]), series([10.0, 1.0, 100.0, 10.0, 1.0, 1.0]));
        let (mean, text) = ours.ratio_to(&other, Metric::Rate, 3);
        assert!((mean - 4.0).abs() < 1e-9 && text.starts_with("4.00 (0.00 to "), "{text}");
        assert_eq!(ours.ratio_to(&other, Metric::Rate, 6), (8.0, "8.00".to_string()));
    }
}
