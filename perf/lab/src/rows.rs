//! The rows of "One guest", and their figures in the reports that `perf/hosting.sh` leaves in `DIR/SYSTEM/ROUND/`.

use serde_json::Value;
use shards::text::at;
use std::path::Path;

pub struct Row {
    /// Its name in `perf/rows.sh`, and the title of its run.
    pub name: &'static str,
    pub title: &'static str,
}

pub const ROWS: [Row; 12] = [
    Row { name: "first", title: "4 KiB first writes to a thin disk, depth 32" },
    Row { name: "snapshot", title: "4 KiB first writes after a snapshot, depth 32" },
    Row { name: "snapshot_paced", title: "4 KiB first writes after a snapshot, 1,000 a second" },
    Row { name: "wide", title: "4 KiB wide overwrites, depth 32" },
    Row { name: "skewed", title: "4 KiB skewed overwrites, depth 32" },
    Row { name: "write32", title: "4 KiB narrow overwrites, depth 32" },
    Row { name: "write1", title: "4 KiB narrow overwrites, depth 1" },
    Row { name: "write_paced", title: "4 KiB narrow overwrites, 1,000 a second" },
    Row { name: "read1", title: "4 KiB reads, depth 1" },
    Row { name: "read32", title: "4 KiB reads, depth 32" },
    Row { name: "large_write", title: "1 MiB overwrites, depth 8" },
    Row { name: "large_read", title: "1 MiB reads, depth 8" },
];

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Figure {
    Rate,
    P99,
    Longest,
    Cpu,
    DiskWrites,
    WrittenKib,
    Strangers,
    Flushes,
}

impl Figure {
    pub fn heading(self) -> &'static str {
        match self {
            Figure::Rate => "per second",
            Figure::P99 => "p99, us",
            Figure::Longest => "longest wait, us",
            Figure::Cpu => "CPU us",
            Figure::DiskWrites => "disk writes",
            Figure::WrittenKib => "KiB written",
            Figure::Strangers => "disturbance: % of the CPU for other programs",
            Figure::Flushes => "disturbance: % of the time in flushes of the disk below",
        }
    }

    fn of_fleet(self, run: &Value) -> Option<f64> {
        let latency_us = &run["guests"][0]["latency_us"];
        match self {
            Figure::Rate => run["ops_per_s"].as_f64(),
            Figure::P99 => latency_us["p99"].as_f64(),
            Figure::Longest => latency_us["max"].as_f64(),
            Figure::Cpu => run["cpu_us_per_op"]["host"].as_f64(),
            Figure::DiskWrites => run["disk_writes_per_op"].as_f64(),
            Figure::WrittenKib => Some(run["disk_written_bytes_per_op"].as_f64()? / 1024.0),
            Figure::Strangers => run["strangers_percent"].as_f64(),
            Figure::Flushes => run["other_flushes_percent"].as_f64(),
        }
    }

    fn of_fio(self, job: &Value) -> Option<f64> {
        let side =
            [&job["read"], &job["write"]].into_iter().find(|side| side["total_ios"].as_u64() > Some(0))?;
        match self {
            Figure::Rate => side["iops"].as_f64(),
            Figure::P99 => Some(side["clat_ns"]["percentile"]["99.000000"].as_f64()? / 1e3),
            _ => None,
        }
    }
}

impl Row {
    /// A fixed rate is no result, and a read writes nothing.
    pub fn has(&self, figure: Figure) -> bool {
        match figure {
            Figure::Rate => !self.name.ends_with("paced"),
            Figure::DiskWrites | Figure::WrittenKib => !self.name.contains("read"),
            _ => true,
        }
    }
}

pub fn read_report(path: &Path) -> Result<Value, String> {
    let text = std::fs::read_to_string(path).map_err(at(path))?;
    // fio prints warnings before its report.
    serde_json::from_str(&text[text.find('{').unwrap_or(0)..])
        .map_err(|why| format!("{}: {why}", path.display()))
}

/// A run of `pcs-bench fleet`, or a job of fio.
enum Run {
    Fleet(Value),
    Fio(Value),
}

/// The runs of one system, by round and by the name of their row.
pub struct Rounds(Vec<Vec<(String, Run)>>);

impl Rounds {
    pub fn read(dir: &Path) -> Result<Rounds, String> {
        let dirs = (1..).map(|round| dir.join(round.to_string())).take_while(|dir| dir.exists());
        let rounds: Vec<_> = dirs.map(|dir| read_round(&dir)).collect::<Result<_, _>>()?;
        if rounds.is_empty() { Err(format!("{} has no result", dir.display())) } else { Ok(Rounds(rounds)) }
    }

    /// The figure of each round, in order. There is none if the row was not measured.
    pub fn figures(&self, row: &Row, figure: Figure) -> Vec<f64> {
        let runs = self.0.iter().flatten().filter(|(name, _)| name == row.name && row.has(figure));
        runs.filter_map(|(_, run)| match run {
            Run::Fleet(run) => figure.of_fleet(run),
            Run::Fio(job) => figure.of_fio(job),
        })
        .collect()
    }
}

fn read_round(dir: &Path) -> Result<Vec<(String, Run)>, String> {
    let mut runs = Vec::new();
    for entry in std::fs::read_dir(dir).map_err(at(dir))? {
        let path = entry.map_err(at(dir))?.path();
        let report = read_report(&path)?;
        // The row of first writes is the run that fills the disk of the group "thin".
        let is_thin = path.ends_with("thin.json") || path.ends_with("thin-fill.json");
        let name = |nth, title: &Value| match is_thin && nth == 0 {
            true => "first".to_string(),
            false => title.as_str().unwrap_or_default().to_string(),
        };
        for (nth, run) in report["fleet"].as_array().into_iter().flatten().enumerate() {
            runs.push((name(nth, &run["title"]), Run::Fleet(run.clone())));
        }
        for (nth, job) in report["jobs"].as_array().into_iter().flatten().enumerate() {
            if job["error"] != 0 || Figure::Rate.of_fio(job).is_none() {
                return Err(format!("{}: fio has failed", path.display()));
            }
            runs.push((name(nth, &job["jobname"]), Run::Fio(job.clone())));
        }
    }
    Ok(runs)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_script_has_the_same_rows() {
        let groups = include_str!("../../rows.sh").lines().filter_map(|line| line.split_once("]=\""));
        let mut of_script: Vec<&str> =
            groups.flat_map(|(_, rows)| rows.trim_end_matches('"').split(' ')).collect();
        let mut names = ROWS.map(|row| row.name);
        of_script.sort();
        names.sort();
        assert_eq!(of_script, names);
    }
}
