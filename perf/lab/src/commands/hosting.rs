//! Turns the reports of `perf/hosting.sh` into tables and plots.

use crate::ratio::Ratio;
use crate::rows::{Figure, ROWS, Rounds, read_report};
use perf::svg::{Bars, file_of_bars};
use perf::text::{number, time_us};
use serde_json::Value;
use shards::text::at;
use std::path::{Path, PathBuf};

const SYSTEMS: [(&str, &str); 4] =
    [("raw", "raw disk"), ("ceph", "Ceph RBD"), ("mount", "pstorage, mount"), ("daemon", "pstorage, daemon")];
const COSTS: [Figure; 3] = [Figure::DiskWrites, Figure::WrittenKib, Figure::Cpu];
/// A comparison marks a figure as WORSE from this many percent on.
const TOLERANCE_PERCENT: f64 = 5.0;

/// Prints the tables of perf/hosting.sh.
#[derive(clap::Args)]
pub struct Args {
    #[command(subcommand)]
    part: Part,
}

#[derive(clap::Subcommand)]
enum Part {
    /// One disk on several systems: medians of the rounds in DIR/SYSTEM/.
    Disk {
        dir: PathBuf,
        #[arg(required = true, value_parser = SYSTEMS.map(|(name, _)| name))]
        systems: Vec<String>,
        /// Write the plots into this directory.
        #[arg(long, value_name = "DIR")]
        plots: Option<PathBuf>,
    },
    /// One disk on several builds, whose rounds are in DIR/0/, DIR/1/ and so on: their ratios to the first.
    Compare {
        dir: PathBuf,
        #[arg(required = true)]
        sides: Vec<String>,
    },
    /// The runs in reports of 'pcs-bench fleet'.
    Fleet { reports: Vec<PathBuf> },
}

/// Not a number if there are no figures.
fn median(figures: &[f64]) -> f64 {
    let mut sorted = figures.to_vec();
    sorted.sort_by(f64::total_cmp);
    if sorted.is_empty() {
        f64::NAN
    } else {
        (sorted[(sorted.len() - 1) / 2] + sorted[sorted.len() / 2]) / 2.0
    }
}

fn print_head(first: &str, titles: &[&str]) {
    println!("| {first} | {} |\n|---|{}", titles.join(" | "), "---|".repeat(titles.len()));
}

fn disk(dir: &Path, systems: &[String], plots: Option<&Path>) -> Result<(), String> {
    let title =
        |system: &String| SYSTEMS.iter().find(|(name, _)| name == system).expect("clap has checked it").1;
    let titles: Vec<&str> = systems.iter().map(title).collect();
    let results: Vec<Rounds> =
        systems.iter().map(|system| Rounds::read(&dir.join(system))).collect::<Result<_, _>>()?;
    for (figure, file) in [(Figure::Rate, "rates.svg"), (Figure::P99, "p99.svg")] {
        let heading = figure.heading();
        print_head(heading, &titles);
        let mut groups = Vec::new();
        for row in &ROWS {
            let all: Vec<Vec<f64>> = results.iter().map(|rounds| rounds.figures(row, figure)).collect();
            if all.iter().all(Vec::is_empty) {
                continue;
            }
            let cell = |rounds: &Vec<f64>| {
                let [least, most] =
                    [f64::min, f64::max].map(|pick| rounds.iter().copied().fold(f64::NAN, pick));
                match figure == Figure::Rate && rounds.len() > 1 {
                    true => format!("{} ({} to {})", number(median(rounds)), number(least), number(most)),
                    false => number(median(rounds)),
                }
            };
            println!("| {} | {} |", row.title, all.iter().map(cell).collect::<Vec<_>>().join(" | "));
            let measured = titles.iter().zip(&all).filter(|(_, rounds)| !rounds.is_empty());
            let values = measured.map(|(title, rounds)| (title.to_string(), median(rounds)));
            groups.push(Bars { title: row.title.into(), values: values.collect() });
        }
        println!();
        if let Some(path) = plots.map(|plots| plots.join(file)) {
            std::fs::write(&path, file_of_bars(heading, &groups)).map_err(at(&path))?;
            println!("![{heading}]({})\n", path.display());
        }
    }
    if let Some(daemon) = systems.iter().position(|system| system == "daemon") {
        print_costs(&results[daemon]);
    }
    Ok(())
}

fn print_costs(rounds: &Rounds) {
    print_head("for each write by the daemon, on three replicas", &COSTS.map(Figure::heading));
    for row in ROWS.iter().filter(|row| !rounds.figures(row, Figure::DiskWrites).is_empty()) {
        let cells = COSTS.map(|figure| number(median(&rounds.figures(row, figure))));
        println!("| {} | {} |", row.title, cells.join(" | "));
    }
}

/// A median, and its ratio to the figures of the same rounds of the first side.
fn compared(figure: Figure, base: &[f64], other: &[f64]) -> String {
    let ratios: Vec<f64> = other.iter().zip(base).map(|(other, base)| other / base).collect();
    let ratio = match Ratio::of(&ratios) {
        Some(ratio) => {
            let each: Vec<String> = ratios.iter().map(|ratio| format!("{ratio:.2}")).collect();
            let verdict = ratio.verdict(figure == Figure::Rate, TOLERANCE_PERCENT);
            format!("{:.2} ({}) {verdict}", ratio.mean, each.join(", "))
        }
        None => format!("{:.2}", median(&ratios)),
    };
    format!("{}: x {}", number(median(other)), ratio.trim_end())
}

fn compare(dir: &Path, sides: &[String]) -> Result<(), String> {
    let results: Vec<Rounds> =
        (0..sides.len()).map(|side| Rounds::read(&dir.join(side.to_string()))).collect::<Result<_, _>>()?;
    let titles: Vec<&str> = sides.iter().map(String::as_str).collect();
    for figure in [Figure::Rate, Figure::P99, Figure::Longest].into_iter().chain(COSTS) {
        print_head(figure.heading(), &titles);
        for row in &ROWS {
            let base = results[0].figures(row, figure);
            if !base.is_empty() {
                let others =
                    results[1..].iter().map(|rounds| compared(figure, &base, &rounds.figures(row, figure)));
                let cells: Vec<String> = [number(median(&base))].into_iter().chain(others).collect();
                println!("| {} | {} |", row.name, cells.join(" | "));
            }
        }
        println!();
    }
    print_by_round(&titles, &results, Figure::Strangers);
    print_by_round(&titles, &results, Figure::Flushes);
    Ok(())
}

fn print_by_round(titles: &[&str], results: &[Rounds], figure: Figure) {
    print_head(figure.heading(), titles);
    for row in ROWS.iter().filter(|row| !results[0].figures(row, figure).is_empty()) {
        let cell = |rounds: &Rounds| {
            rounds
                .figures(row, figure)
                .iter()
                .map(|percent| format!("{percent:.0}"))
                .collect::<Vec<_>>()
                .join(", ")
        };
        println!("| {} | {} |", row.name, results.iter().map(cell).collect::<Vec<_>>().join(" | "));
    }
    println!();
}

fn fleet_row(run: &Value) -> Option<String> {
    let quiet: Vec<&Value> =
        run["guests"].as_array()?.iter().filter(|guest| guest["is_noisy"] == false).collect();
    let latency = |name: &str| {
        let all: Vec<f64> = quiet.iter().filter_map(|guest| guest["latency_us"][name].as_f64()).collect();
        time_us(median(&all))
    };
    let rate = run["max_ops_per_s"].as_u64().map(|rate| format!("at most {rate} per s for each guest"));
    let how = run["title"].as_str()?.split_once("; ")?.1.replace("; ", ", ");
    let snapshots =
        run["snapshots"].as_u64().filter(|count| *count > 0).map(|count| format!("snapshots taken: {count}"));
    let load: Vec<&str> =
        [Some(&*how), rate.as_deref(), snapshots.as_deref()].into_iter().flatten().collect();
    let (reads, writes) = (run["disk_reads_per_op"].as_f64()?, run["disk_writes_per_op"].as_f64()?);
    Some(format!(
        "| {} | {} | {:.3} | {} | {} | {} | {reads:.2} / {writes:.2} |",
        load.join(", "),
        number(run["ops_per_s"].as_f64()?),
        run["fairness"].as_f64()?,
        latency("p99"),
        latency("p999"),
        number(run["cpu_us_per_op"]["host"].as_f64()?),
    ))
}

pub fn main(args: Args) -> Result<(), String> {
    let reports = match args.part {
        Part::Disk { dir, systems, plots } => return disk(&dir, &systems, plots.as_deref()),
        Part::Compare { dir, sides } => return compare(&dir, &sides),
        Part::Fleet { reports } => reports,
    };
    println!(
        "| load | per second | fairness | p99 | p99.9 | CPU us | disk reads / writes |\n|---|---|---|---|---|---|---|"
    );
    for path in reports {
        let report = read_report(&path)?;
        let is_mix = |run: &&Value| {
            run["title"].as_str().is_none_or(|title| !title.starts_with("first writes") && title != "warm-up")
        };
        for run in report["fleet"].as_array().into_iter().flatten().filter(is_mix) {
            println!("{}", fleet_row(run).ok_or_else(|| format!("{} lacks a figure", path.display()))?);
        }
    }
    Ok(())
}
