//! The `fio` program as a second opinion: the same cases, measured by a tool that is not ours.

use perf::measure::{Case, Figures, Latency, Operation, Pattern};
use serde_json::Value;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

pub fn is_installed() -> bool {
    Command::new("fio").arg("--version").output().is_ok_and(|o| o.status.success())
}

/// Measures on an existing file with direct I/O through io_uring.
pub fn run(file: &Path, case: Case, time: Duration) -> Result<Figures, String> {
    let mut fio = Command::new("fio");
    fio.args(["--name=pcs", "--ioengine=io_uring", "--allow_file_create=0"]);
    fio.arg(format!("--filename={}", file.display()));
    fio.arg(format!("--sync={}", if case.flushed { "dsync" } else { "none" }));
    measure(fio, case, time)
}

/// A device that fio reaches by options of its own, such as `--ioengine=rbd --pool=p --rbdname=image`.
pub struct Device {
    pub options: Vec<String>,
    pub bytes: u64,
    /// The network namespace in which its servers are reached.
    pub network: Option<PathBuf>,
}

impl Device {
    fn command(&self) -> Command {
        let mut fio = Command::new(if self.network.is_some() { "nsenter" } else { "fio" });
        if let Some(network) = &self.network {
            fio.arg(format!("--net={}", network.display())).arg("fio");
        }
        fio.arg("--name=pcs").arg(format!("--size={}", self.bytes)).args(&self.options);
        fio
    }

    /// Writes every block once.
    pub fn fill(&self) -> Result<(), String> {
        output(self.command().args([
            "--rw=write",
            "--bs=1M",
            "--iodepth=8",
            "--direct=1",
            "--refill_buffers",
        ]))
        .map(drop)
    }

    pub fn run(&self, case: Case, time: Duration) -> Result<Figures, String> {
        measure(self.command(), case, time)
    }
}

fn output(fio: &mut Command) -> Result<Vec<u8>, String> {
    let ended = fio.output().map_err(|e| format!("fio: {e} (apt-get install fio)"))?;
    if !ended.status.success() {
        return Err(format!("fio failed: {}", String::from_utf8_lossy(&ended.stderr).trim()));
    }
    Ok(ended.stdout)
}

fn measure(mut run: Command, case: Case, time: Duration) -> Result<Figures, String> {
    let pattern = match (case.pattern, case.operation) {
        (Pattern::Random, Operation::Write) => "randwrite",
        (Pattern::Random, _) => "randread",
        (Pattern::Sequential, Operation::Write) => "write",
        (Pattern::Sequential, _) => "read",
    };
    run.args(["--direct=1", "--time_based", "--output-format=json"])
        // Refill each buffer: some devices handle repeated data better than real data.
        .arg("--refill_buffers")
        // Latency of the whole request: some file systems do all the work during submission.
        .args(["--lat_percentiles=1", "--clat_percentiles=0"])
        .args([
            format!("--rw={pattern}"),
            format!("--bs={}", case.block_bytes),
            format!("--iodepth={}", case.depth),
        ])
        .arg(format!("--runtime={}ms", time.as_millis()))
        .arg(format!("--ramp_time={}ms", (time / 10).min(Duration::from_millis(500)).as_millis()));
    figures(&output(&mut run)?, case)
        .ok_or_else(|| "fio's report is not understood: is it version 3?".to_string())
}

fn figures(json: &[u8], case: Case) -> Option<Figures> {
    // Some engines print a line of their own first.
    let report: Value = serde_json::from_slice(&json[json.iter().position(|byte| *byte == b'{')?..]).ok()?;
    let side = if case.operation == Operation::Write { "write" } else { "read" };
    let side = report.get("jobs")?.get(0)?.get(side)?;
    let latency_us = |name: &str| Some(side.get("lat_ns")?.get(name)?.as_f64()? / 1e3);
    let percentile_us = |p: &str| Some(side.get("lat_ns")?.get("percentile")?.get(p)?.as_f64()? / 1e3);
    let ops_per_s = side.get("iops")?.as_f64()?;
    Some(Figures {
        ops: side.get("total_ios")?.as_u64()?,
        seconds: side.get("runtime")?.as_f64()? / 1e3,
        ops_per_s,
        bytes_per_s: ops_per_s * case.block_bytes as f64,
        latency_us: Latency {
            mean: latency_us("mean")?,
            p50: percentile_us("50.000000")?,
            p99: percentile_us("99.000000")?,
            p999: percentile_us("99.900000")?,
            max: latency_us("max")?,
        },
        latency_counts: Vec::new(),
        rate: Vec::new(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn case(operation: Operation, depth: usize) -> Case {
        Case { operation, pattern: Pattern::Random, block_bytes: 4096, depth, flushed: true }
    }

    #[test]
    fn a_report_of_fio_is_read() {
        let json = br#"{"jobs": [{"write": {"iops": 500.5, "total_ios": 1001, "runtime": 2000, "lat_ns":
            {"mean": 1500.0, "max": 90000, "percentile": {"50.000000": 1000, "99.000000": 5000, "99.900000": 7000}}}}]}"#;
        let figures = figures(json, case(Operation::Write, 1)).unwrap();
        assert_eq!((figures.ops, figures.seconds, figures.latency_us.p99), (1001, 2.0, 5.0));
        assert!(super::figures(json, case(Operation::Read, 1)).is_none());
    }
}
