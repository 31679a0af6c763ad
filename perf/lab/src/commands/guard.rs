//! `pcs-lab guard BASE HEAD`: did a change make it slower? BASE and HEAD are directories with the programs of two builds. Each
//! build is measured by its own `pcs-bench cluster`, in turns. The ratio of each figure is printed with its confidence
//! interval. `perf/guard.sh` builds both.
//!
//! Each turn gets a new cluster. Two clusters of one build can differ by a tenth for as long as they run, and the interval
//! has to include that.

use crate::ratio::Ratio;
use clap::Parser;
use perf::scratch;
use perf::text::number;
use serde_json::Value;
use shards::text::at;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Command;

/// Compares two builds on clusters of their own, in turns.
#[derive(Parser)]
pub struct Args {
    /// Directory with the programs of the older build.
    base: PathBuf,
    /// Directory with the programs of the newer build.
    head: PathBuf,
    /// Empty directory for the clusters, on a disk.
    #[arg(long)]
    work: PathBuf,
    /// Pairs of measurements.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(2..=100))]
    rounds: u32,
    /// Length of each of the measurements that pcs-bench makes.
    #[arg(long, default_value_t = 3.0)]
    seconds: f64,
    /// Fail if a figure is worse by more percent than this, with statistical certainty.
    #[arg(long, default_value_t = 5.0)]
    tolerance: f64,
    /// Replicas in both clusters, which have three chunk servers.
    #[arg(long, default_value_t = 3)]
    replicas: u8,
}

/// One build with its cluster.
struct Side {
    programs: PathBuf,
    cluster: PathBuf,
}

impl Side {
    fn start(programs: &Path, cluster: PathBuf, replicas: u8) -> Result<Side, String> {
        let side = Side { programs: programs.to_path_buf(), cluster };
        let replicas = replicas.to_string();
        side.run("pstorage", &["local", "up", &side.dir(), "--replicas", &replicas, "--capacity", "4G"])?;
        // Journals as make-cs makes them. Builds of earlier commits have no 'local up --journal-size'.
        side.run("pstorage", &["local", "down", &side.dir()])?;
        for cs in ["cs1", "cs2", "cs3"] {
            let (etc, cs) = (format!("{}/etc", side.dir()), format!("{}/{cs}", side.dir()));
            let configure = ["configure-cs", "-r", &cs, "--journal-size", "256M"];
            side.run("pstorage", &[&["-c", "local", "--etc", &etc], &configure[..]].concat())?;
        }
        side.run("pstorage", &["local", "up", &side.dir()])?;
        Ok(side)
    }

    fn dir(&self) -> String {
        self.cluster.display().to_string()
    }

    fn run(&self, program: &str, args: &[&str]) -> Result<Vec<u8>, String> {
        let path = self.programs.join(program);
        let output =
            Command::new(&path).args(args).output().map_err(|e| format!("{}: {e}", path.display()))?;
        match output.status.success() {
            true => Ok(output.stdout),
            false => Err(format!("{}: {}", path.display(), String::from_utf8_lossy(&output.stderr).trim())),
        }
    }

    /// Figures by name: rates, and CPU time of all processes per operation.
    fn measure(&self, seconds: f64) -> Result<BTreeMap<String, Figure>, String> {
        let seconds = seconds.to_string();
        let report = self.run(
            "pcs-bench",
            &["cluster", "local", "--local", &self.dir(), "--seconds", &seconds, "--json"],
        )?;
        let report: Value =
            serde_json::from_slice(&report).map_err(|e| format!("report of pcs-bench: {e}"))?;
        let mut figures = BTreeMap::new();
        for m in report["measurements"].as_array().into_iter().flatten() {
            let name = format!("{}, depth {}", m["group"].as_str().unwrap_or("?"), m["depth"]);
            let rate = m["ops_per_s"].as_f64().ok_or("a measurement without a rate")?;
            figures.insert(format!("{name}: per second"), Figure { value: rate, more_is_better: true });
            let cpu =
                m["cpu_us_per_op"].as_object().map_or(0.0, |o| o.values().filter_map(Value::as_f64).sum());
            figures.insert(format!("{name}: CPU us"), Figure { value: cpu, more_is_better: false });
        }
        if figures.is_empty() { Err("pcs-bench measured nothing".into()) } else { Ok(figures) }
    }
}

impl Drop for Side {
    fn drop(&mut self) {
        // Files are removed only when the mount is gone.
        let down = self.run("pstorage", &["local", "down", &self.dir()]);
        if let Err(why) = down.and_then(|_| std::fs::remove_dir_all(&self.cluster).map_err(at(&self.cluster)))
        {
            eprintln!("guard: {why}");
        }
    }
}

#[derive(Clone, Copy)]
struct Figure {
    value: f64,
    more_is_better: bool,
}

pub fn main(args: Args) -> Result<(), String> {
    scratch::remove_on_interrupt()?;
    if std::fs::read_dir(&args.work).is_ok_and(|mut entries| entries.next().is_some()) {
        return Err(format!("{} is not empty", args.work.display()));
    }
    let measure =
        |programs, name| Side::start(programs, args.work.join(name), args.replicas)?.measure(args.seconds);
    let (base, head) = (|| measure(&args.base, "base"), || measure(&args.head, "head"));
    let mut pairs: BTreeMap<String, Vec<(Figure, Figure)>> = BTreeMap::new();
    for round in 0..args.rounds {
        eprintln!("guard: round {} of {}", round + 1, args.rounds);
        // They take turns in going first, so that a drift of the machine affects both.
        let (of_base, of_head) = if round % 2 == 0 {
            let of_base = base()?;
            (of_base, head()?)
        } else {
            let of_head = head()?;
            (base()?, of_head)
        };
        for (name, before) in of_base {
            if let Some(after) = of_head.get(&name) {
                pairs.entry(name).or_default().push((before, *after));
            }
        }
    }
    let worse = print(&pairs, args.tolerance);
    match worse.is_empty() {
        true => Ok(()),
        false => Err(format!("worse than before: {}", worse.join("; "))),
    }
}

/// Prints the table. Returns the figures that are worse for sure.
fn print(pairs: &BTreeMap<String, Vec<(Figure, Figure)>>, tolerance_percent: f64) -> Vec<String> {
    println!("| figure | base | head | head/base | 95 % between | |");
    println!("|---|---|---|---|---|---|");
    let mut worse = Vec::new();
    for (name, pairs) in pairs {
        let ratios: Vec<f64> = pairs.iter().map(|(before, after)| after.value / before.value).collect();
        let Some(ratio) = Ratio::of(&ratios) else { continue };
        let more_is_better = pairs[0].0.more_is_better;
        let verdict = ratio.verdict(more_is_better, tolerance_percent);
        if verdict == "WORSE" {
            worse.push(name.clone());
        }
        let mean = |value: fn(&(Figure, Figure)) -> f64| {
            number(pairs.iter().map(value).sum::<f64>() / pairs.len() as f64)
        };
        println!(
            "| {name} | {} | {} | {:.3} | {:.3} to {:.3} | {verdict} |",
            mean(|(before, _)| before.value),
            mean(|(_, after)| after.value),
            ratio.mean,
            ratio.low,
            ratio.high,
        );
    }
    worse
}
