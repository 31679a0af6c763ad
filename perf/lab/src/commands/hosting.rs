//! Turns the reports of `perf/hosting.sh` into tables and plots.

use perf::svg::{Bars, file_of_bars};
use perf::text::{number, time_us};
use serde_json::Value;
use shards::text::at;
use std::path::{Path, PathBuf};

/// The title of each row, the report that has it, and the number of its run there.
const ROWS: [(&str, &str, usize); 7] = [
    ("4 KiB first writes to a thin disk, depth 32", "small", 0),
    ("4 KiB overwrites, depth 1", "small", 3),
    ("4 KiB overwrites, depth 32", "small", 4),
    ("4 KiB reads, depth 1", "small", 1),
    ("4 KiB reads, depth 32", "small", 2),
    ("1 MiB overwrites, depth 8", "large", 2),
    ("1 MiB reads, depth 8", "large", 1),
];
const SYSTEMS: [(&str, &str); 6] = [
    ("raw", "raw disk"),
    ("ceph", "Ceph RBD"),
    ("mount", "pstorage, mount"),
    ("daemon", "pstorage, daemon"),
    ("baseline", "baseline, mount"),
    ("baseline_daemon", "baseline, daemon"),
];

/// Prints the tables of perf/hosting.sh.
#[derive(clap::Args)]
pub struct Args {
    #[command(subcommand)]
    part: Part,
}

#[derive(clap::Subcommand)]
enum Part {
    /// One disk on several systems: medians of the rounds in DIR/SYSTEM-ROUND-REPORT.json.
    Disk {
        dir: PathBuf,
        #[arg(required = true, value_parser = SYSTEMS.map(|(name, _)| name))]
        systems: Vec<String>,
        /// Write the plots into this directory.
        #[arg(long, value_name = "DIR")]
        plots: Option<PathBuf>,
    },
    /// The runs in reports of 'pcs-bench fleet'.
    Fleet { reports: Vec<PathBuf> },
}

fn read(path: &Path) -> Result<Value, String> {
    let text = std::fs::read_to_string(path).map_err(at(path))?;
    // fio prints warnings before its report.
    serde_json::from_str(&text[text.find('{').unwrap_or(0)..])
        .map_err(|why| format!("{}: {why}", path.display()))
}

/// The rate, and p99 in microseconds, from a report of `pcs-bench fleet` or of fio.
fn figures(report: &Value, run: usize) -> Option<[f64; 2]> {
    if let Some(guest) = report["fleet"][run]["guests"].get(0) {
        return Some([guest["ops_per_s"].as_f64()?, guest["latency_us"]["p99"].as_f64()?]);
    }
    let job = Some(&report["jobs"][run]).filter(|job| job["error"] == 0)?;
    let side = [&job["read"], &job["write"]].into_iter().find(|side| side["total_ios"].as_u64() > Some(0))?;
    Some([side["iops"].as_f64()?, side["clat_ns"]["percentile"]["99.000000"].as_f64()? / 1e3])
}

/// The figure of each round, in order.
fn rounds(
    dir: &Path,
    system: &str,
    (_, report, run): (&str, &str, usize),
    figure: usize,
) -> Result<Vec<f64>, String> {
    let paths = (1..).map(|round| dir.join(format!("{system}-{round}-{report}.json")));
    let of_round = |path: PathBuf| {
        figures(&read(&path)?, run)
            .map(|both| both[figure])
            .ok_or_else(|| format!("{} lacks run {run}", path.display()))
    };
    let mut all: Vec<f64> =
        paths.take_while(|path| path.exists()).map(of_round).collect::<Result<_, String>>()?;
    all.sort_by(f64::total_cmp);
    if all.is_empty() { Err(format!("{system} has no result")) } else { Ok(all) }
}

fn median(sorted: &[f64]) -> f64 {
    (sorted[(sorted.len() - 1) / 2] + sorted[sorted.len() / 2]) / 2.0
}

fn disk(dir: &Path, systems: &[String], plots: Option<&Path>) -> Result<(), String> {
    let title =
        |system: &String| SYSTEMS.iter().find(|(name, _)| name == system).expect("clap has checked it").1;
    let titles: Vec<&str> = systems.iter().map(title).collect();
    for (figure, heading, file) in [(0, "per second", "rates.svg"), (1, "p99, us", "p99.svg")] {
        println!("| {heading} | {} |\n|---|{}", titles.join(" | "), "---|".repeat(titles.len()));
        let mut groups = Vec::new();
        for row in ROWS {
            let all: Vec<Vec<f64>> =
                systems.iter().map(|system| rounds(dir, system, row, figure)).collect::<Result<_, _>>()?;
            let cell = |rounds: &Vec<f64>| match (figure, &rounds[..]) {
                (0, [least, .., most]) => {
                    format!("{} ({} to {})", number(median(rounds)), number(*least), number(*most))
                }
                _ => number(median(rounds)),
            };
            println!("| {} | {} |", row.0, all.iter().map(cell).collect::<Vec<_>>().join(" | "));
            let values = titles.iter().zip(&all).map(|(title, rounds)| (title.to_string(), median(rounds)));
            groups.push(Bars { title: row.0.into(), values: values.collect() });
        }
        println!();
        if let Some(path) = plots.map(|plots| plots.join(file)) {
            std::fs::write(&path, file_of_bars(heading, &groups)).map_err(at(&path))?;
            println!("![{heading}]({})\n", path.display());
        }
    }
    Ok(())
}

fn fleet_row(report: &Value, run: &Value) -> Option<String> {
    let quiet: Vec<&Value> =
        run["guests"].as_array()?.iter().filter(|guest| guest["is_noisy"] == false).collect();
    let latency = |name: &str| {
        let mut all: Vec<f64> = quiet.iter().filter_map(|guest| guest["latency_us"][name].as_f64()).collect();
        all.sort_by(f64::total_cmp);
        time_us(median(&all))
    };
    let rate =
        report["facts"].as_array()?.iter().find(|fact| fact[0] == "rate").and_then(|fact| fact[1].as_str());
    let how = run["title"].as_str()?.split_once("; ")?.1.replace("; ", ", ");
    let snapshots =
        run["snapshots"].as_u64().filter(|count| *count > 0).map(|count| format!("snapshots taken: {count}"));
    let load: Vec<&str> = [Some(&*how), rate, snapshots.as_deref()].into_iter().flatten().collect();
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
        Part::Fleet { reports } => reports,
    };
    println!(
        "| load | per second | fairness | p99 | p99.9 | CPU us | disk reads / writes |\n|---|---|---|---|---|---|---|"
    );
    for path in reports {
        let report = read(&path)?;
        let is_mix =
            |run: &&Value| run["title"].as_str().is_none_or(|title| !title.starts_with("first writes"));
        for run in report["fleet"].as_array().into_iter().flatten().filter(is_mix) {
            println!(
                "{}",
                fleet_row(&report, run).ok_or_else(|| format!("{} lacks a figure", path.display()))?
            );
        }
    }
    Ok(())
}
