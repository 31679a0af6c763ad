//! `growth`: runs each operation of [`rows`] in clusters of N and of 10 N guests, and compares the counts (docs/testing.md).

mod daemon;
#[path = "../../../../perf/lab/src/fleet.rs"]
mod fleet;
mod heap;
mod meter;
mod rig;
mod rows;
mod verdict;

use clap::{Parser, ValueEnum};
use pstorage_tests::valgrind;
use rig::{Rig, Template};
use rows::{CODED_TEMPLATE, CODING, LOSS, MANY_BASES, ROWS, Row};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitCode, Stdio};
use verdict::{Cost, FACTOR, Growth};

const SMALL_GUESTS: usize = 100;
const FULL_GUESTS: usize = 2000;
const HEAP_ROWS: [&str; 2] = ["heap bytes after N cycles", "heap bytes of a full audit log of 1 MB"];

/// Fails if the cost of an operation grows faster with the cluster than it may. Run it with 'cargo xtask growth'.
#[derive(Parser)]
struct Args {
    /// N is 100, and not 2,000.
    #[arg(long)]
    small: bool,
    /// Keep the profiles here, for callgrind_annotate.
    #[arg(long, value_name = "DIR")]
    keep: Option<PathBuf>,
    /// This process runs under callgrind, and measures a cluster of so many guests.
    #[arg(long, hide = true, requires = "keep")]
    guests: Option<usize>,
    /// Of the cluster that this process measures.
    #[arg(long, hide = true, default_value = "replicated")]
    template: Template,
    /// Only the rows whose names contain one of these.
    filters: Vec<String>,
}

impl Args {
    fn selects(&self, name: &str) -> bool {
        self.filters.is_empty() || self.filters.iter().any(|filter| name.contains(filter))
    }

    /// The selected rows of one cluster with their names, in the order in which they run.
    fn rows(&self, template: Template) -> Vec<(String, &'static Row)> {
        let all = |state| ROWS.iter().map(move |row| (format!("{state}: {}", row.name), row));
        let named = |row: &'static Row| (row.name.into(), row);
        let between = CODING.iter().chain([&LOSS]).map(named);
        let mut rows: Vec<_> = match template {
            Template::Replicated => all("healthy").chain(between).chain(all("down")).collect(),
            Template::Coded => CODED_TEMPLATE.iter().map(named).collect(),
            Template::OwnBases => MANY_BASES.iter().map(named).collect(),
        };
        rows.retain(|(name, _)| self.selects(name));
        rows
    }
}

/// Prints the cost of each row on a line.
fn measure(args: &Args, guests: usize, dir: &Path) {
    let mut rig = Rig::with_guests(guests, args.template);
    rig.meter.instrument(dir);
    for (name, row) in args.rows(args.template) {
        if name.starts_with("down") {
            rig.lose_server();
        }
        let profile = format!("{}.{guests}", name.replace(|c: char| !c.is_ascii_alphanumeric(), "-"));
        let cost = rig.measure(row, &dir.join(profile));
        println!("{} {}", cost.total, cost.largest);
    }
}

fn start_measuring(args: &Args, guests: usize, template: Template, dir: &Path) -> Result<Child, String> {
    let template = template.to_possible_value().expect("none is skipped");
    let mut command = Command::new(valgrind::install()?.join("valgrind"));
    command.args(meter::options(dir)).arg(std::env::current_exe().expect("this program is a file"));
    command.arg(format!("--template={}", template.get_name()));
    command.arg(format!("--guests={guests}")).arg("--keep").arg(dir).arg("--").args(&args.filters);
    command.stdout(Stdio::piped()).spawn().map_err(|error| format!("starting valgrind: {error}"))
}

/// They end with the last row that was measured.
fn costs_of(child: Child) -> Result<Vec<Cost>, String> {
    let output = child.wait_with_output().map_err(|error| format!("waiting for valgrind: {error}"))?;
    let cost = |line: &str| {
        let (total, largest) = line.split_once(' ')?;
        Some(Cost { total: total.parse().ok()?, largest: largest.parse().ok()? })
    };
    Ok(String::from_utf8_lossy(&output.stdout).lines().map_while(cost).collect())
}

/// Prints a row, and returns whether it holds.
fn judge(name: &str, growth: Growth, small: Cost, large: Cost) -> bool {
    let verdict = growth.check(small, large);
    let line = |name: &str, rule: &str, small: u64, large: u64| {
        format!("{name:<52} {rule:<7} {small:>13} {large:>13} {:>6.2}", large as f64 / small as f64)
    };
    let rule = if growth == Growth::Flat { "flat" } else { "linear" };
    let remark = verdict.map_or_else(|excess| format!("  FAILED: {excess}"), |()| String::new());
    println!("{}{remark}", line(name, rule, small.total, large.total));
    if growth == Growth::Sliced {
        println!("{}", line("  its largest event", "bounded", small.largest, large.largest));
    }
    verdict.is_ok()
}

fn compare(args: &Args, dir: &Path) -> Result<(), String> {
    let guests = if args.small { SMALL_GUESTS } else { FULL_GUESTS };
    let sizes = [guests, guests * FACTOR as usize];
    let clusters = [Template::Replicated, Template::Coded, Template::OwnBases]
        .map(|template| (template, args.rows(template)));
    let mut results = Vec::new();
    let mut unmeasured = None;
    for (template, rows) in clusters.iter().filter(|(_, rows)| !rows.is_empty()) {
        let children = sizes.map(|guests| start_measuring(args, guests, *template, dir));
        let [small, large] = children.map(|child| costs_of(child?));
        let costs = small?.into_iter().zip(large?);
        unmeasured = unmeasured.or(rows.get(costs.len()));
        results.extend(rows.iter().zip(costs).map(|((name, row), costs)| (name.as_str(), row.growth, costs)));
    }
    if HEAP_ROWS.iter().any(|name| args.selects(name)) {
        let [small, large] = sizes.map(heap::after_cycles);
        let costs = small.into_iter().zip(large);
        results.extend(HEAP_ROWS.into_iter().zip(costs).map(|(name, costs)| (name, Growth::Flat, costs)));
    }
    println!(
        "{:<52} {:<7} {:>13} {:>13} {:>6}",
        "instructions with so many guests", "", sizes[0], sizes[1], "ratio"
    );
    let failed =
        results.iter().filter(|(name, growth, (small, large))| !judge(name, *growth, *small, *large));
    match (failed.count(), unmeasured) {
        (_, Some((name, _))) => Err(format!("'{name}' could not be measured")),
        _ if results.is_empty() => Err("no row has such a name".into()),
        (0, None) => Ok(()),
        (failed, None) => Err(format!("{failed} of {} rows have failed", results.len())),
    }
}

fn main() -> ExitCode {
    let args = Args::parse();
    let temporary = std::env::temp_dir().join(format!("pstorage-growth-{}", std::process::id()));
    let dir = args.keep.as_ref().unwrap_or(&temporary);
    if let Some(guests) = args.guests {
        measure(&args, guests, dir);
        return ExitCode::SUCCESS;
    }
    let made = fs::create_dir_all(dir).map_err(|error| format!("{}: {error}", dir.display()));
    let outcome = made.and_then(|()| compare(&args, dir));
    let _ = fs::remove_dir_all(&temporary); // With --keep there is none.
    outcome.map_or_else(
        |why| {
            eprintln!("growth: {why}");
            ExitCode::FAILURE
        },
        |()| ExitCode::SUCCESS,
    )
}
