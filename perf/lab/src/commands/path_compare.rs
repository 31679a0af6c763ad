//! `pcs-lab path-compare DIR`: decision 001. Runs `path-ring` and `path-glommio` in turns with the same
//! client and prints one Markdown table; `perf/decision-001.sh` builds all three and adds the raw disk. `perf/limits.sh` compares
//! reads of `path-ring` with fio's.

use crate::fio;
use crate::path::{self, Head};
use clap::Parser;
use hdrhistogram::Histogram;
use perf::cpu::{self, Cpu, MachineTime};
use perf::measure::{Case, Operation, Pattern};
use shards::{BLOCK_BYTES, HEAD_BYTES};
use std::fs::File;
use std::io::{Read, Write};
use std::path::PathBuf;
use std::process::Child;
use std::time::{Duration, Instant};

/// Compares the request path of a chunk server on our runtime and on glommio.
#[derive(Parser)]
pub struct Args {
    /// Directory for the file that is written to (prewritten, removed at the end).
    dir: PathBuf,
    #[arg(long, default_value_t = 1024)]
    file_mb: u64,
    #[arg(long, default_value_t = 5)]
    rounds: usize,
    #[arg(long, default_value_t = 5.0)]
    seconds: f64,
    /// Leave out measurements during which other programs used more than this percent of the machine.
    #[arg(long, default_value_t = 5.0)]
    quiet_percent: f64,
    /// Wait at most this long before each measurement for the machine to be quiet.
    #[arg(long, default_value_t = 20.0)]
    wait_s: f64,
    #[arg(long, value_delimiter = ',', default_value = "1,32")]
    depths: Vec<usize>,
    /// What to compare: path-ring, path-glommio, and fio (io_uring, the same writes without a network).
    #[arg(long, value_delimiter = ',', default_value = "path-ring,path-glommio,fio")]
    servers: Vec<String>,
    /// Read instead, over a Unix socket as clients on a server's host do. Not with path-glommio.
    #[arg(long)]
    read: bool,
}

type Failure = Box<dyn std::error::Error>;

/// One measurement.
#[derive(Clone, Copy, Debug)]
struct Sample {
    ops_per_s: f64,
    p50_us: f64,
    p99_us: f64,
    cpu_us: f64,
    /// Percent of the machine that others took meanwhile.
    strangers: f64,
}

struct Server {
    child: Child,
    stream: File,
    reads: bool,
    next_id: u64,
}

impl Server {
    fn start(name: &str, args: &Args) -> Result<Server, Failure> {
        let (child, stream) = path::start_server(name, &args.dir, args.read)?;
        Ok(Server { child, stream, reads: args.read, next_id: 0 })
    }

    fn cpu(&mut self) -> Result<Cpu, Failure> {
        self.stream.write_all(&path::head(path::REPORT, 0, 0, Cpu::default()))?;
        let mut head: Head = [0; HEAD_BYTES];
        self.stream.read_exact(&mut head)?;
        Ok(path::cpu(&head))
    }

    /// Keeps `depth` requests under way for `time`. Returns when all are answered.
    fn load(&mut self, depth: usize, time: Duration) -> Result<(Histogram<u64>, Duration), Failure> {
        let mut latency_ns = Histogram::new(3)?;
        let (kind, payload, answer_bytes) = match self.reads {
            true => (path::READ, &[][..], HEAD_BYTES + BLOCK_BYTES),
            false => (path::WRITE, &[0x5a; BLOCK_BYTES][..], HEAD_BYTES),
        };
        let mut sent_at = vec![Instant::now(); depth];
        let (mut out, mut input) = (Vec::new(), vec![0; depth * answer_bytes]);
        let mut free: Vec<usize> = (0..depth).collect();
        let (began, mut have) = (Instant::now(), 0);
        loop {
            let more = began.elapsed() < time;
            out.clear();
            while more && let Some(slot) = free.pop() {
                // The low byte of the request number is the slot, which knows when the request was sent.
                self.next_id += 256;
                out.extend_from_slice(&path::head(
                    kind,
                    payload.len(),
                    self.next_id | slot as u64,
                    Cpu::default(),
                ));
                out.extend_from_slice(payload);
                sent_at[slot] = Instant::now();
            }
            self.stream.write_all(&out)?;
            if free.len() == depth {
                return Ok((latency_ns, began.elapsed()));
            }
            have += match self.stream.read(&mut input[have..])? {
                0 => return Err("the server closed the connection".into()),
                bytes => bytes,
            };
            let now = Instant::now();
            for answer in input[..have].chunks_exact(answer_bytes) {
                let slot = (path::id(answer.first_chunk().expect("a whole header")) & 0xff) as usize;
                latency_ns.record((now - sent_at[slot]).as_nanos() as u64)?;
                free.push(slot);
            }
            let whole = have / answer_bytes * answer_bytes;
            input.copy_within(whole..have, 0);
            have -= whole;
        }
    }

    fn measure(&mut self, depth: usize, time: Duration) -> Result<Sample, Failure> {
        self.load(depth, time / 5)?; // Warm up.
        let machine = MachineTime::now().ok_or("/proc/stat can't be read")?;
        let (before, own) = (self.cpu()?, Cpu::of_this_process());
        let (latency_ns, took) = self.load(depth, time)?;
        let (after, own_after) = (self.cpu()?, Cpu::of_this_process());
        let own_user = after.user_ns - before.user_ns + own_after.user_ns - own.user_ns;
        let now = MachineTime::now().ok_or("/proc/stat can't be read")?;
        let ops = latency_ns.len() as f64;
        Ok(Sample {
            ops_per_s: ops / took.as_secs_f64(),
            p50_us: latency_ns.value_at_quantile(0.5) as f64 / 1e3,
            p99_us: latency_ns.value_at_quantile(0.99) as f64 / 1e3,
            cpu_us: (after.total_ns - before.total_ns) as f64 / 1e3 / ops,
            strangers: now.strangers_percent(&machine, Duration::from_nanos(own_user)),
        })
    }

    fn stop(mut self) -> Result<(), Failure> {
        drop(self.stream);
        let status = self.child.wait()?;
        if status.success() { Ok(()) } else { Err(format!("the server ended badly: {status}").into()) }
    }
}

/// What is measured.
enum Target {
    Server(Server),
    Fio(PathBuf, Operation),
}

impl Target {
    fn start(name: &str, args: &Args) -> Result<Target, Failure> {
        Ok(if name == "fio" {
            Target::Fio(args.dir.join(path::FILE), if args.read { Operation::Read } else { Operation::Write })
        } else {
            Target::Server(Server::start(name, args)?)
        })
    }

    fn measure(&mut self, depth: usize, time: Duration) -> Result<Sample, Failure> {
        match self {
            Target::Server(server) => server.measure(depth, time),
            Target::Fio(file, operation) => raw(file, *operation, depth, time),
        }
    }

    fn stop(self) -> Result<(), Failure> {
        match self {
            Target::Server(server) => server.stop(),
            Target::Fio(..) => Ok(()),
        }
    }
}

fn raw(
    file: &std::path::Path,
    operation: Operation,
    depth: usize,
    time: Duration,
) -> Result<Sample, Failure> {
    let case = Case {
        operation,
        pattern: Pattern::Random,
        block_bytes: BLOCK_BYTES,
        depth,
        flushed: operation == Operation::Write,
    };
    let (before, machine) = (Cpu::of_children(), MachineTime::now().ok_or("/proc/stat can't be read")?);
    let figures = fio::run(file, case, time)?;
    let (after, now) = (Cpu::of_children(), MachineTime::now().ok_or("/proc/stat can't be read")?);
    Ok(Sample {
        ops_per_s: figures.ops_per_s,
        p50_us: figures.latency_us.p50,
        p99_us: figures.latency_us.p99,
        cpu_us: (after.total_ns - before.total_ns) as f64 / 1e3 / figures.ops as f64,
        strangers: now.strangers_percent(&machine, Duration::from_nanos(after.user_ns - before.user_ns)),
    })
}

fn median(samples: &[Sample], of: impl Fn(&Sample) -> f64) -> f64 {
    let mut values: Vec<f64> = samples.iter().map(of).collect();
    values.sort_by(f64::total_cmp);
    values[values.len() / 2]
}

fn range(samples: &[Sample], of: impl Fn(&Sample) -> f64) -> (f64, f64) {
    samples.iter().map(of).fold((f64::MAX, f64::MIN), |(low, high), v| (low.min(v), high.max(v)))
}

pub fn main(args: Args) -> Result<(), Failure> {
    if args.depths.iter().any(|&d| d == 0 || d > 256) {
        return Err("depths lie between 1 and 256".into());
    }
    if args.read && args.servers.iter().any(|name| name == "path-glommio") {
        return Err("path-glommio can't read: add --servers path-ring,fio".into());
    }
    let file = args.dir.join(path::FILE);
    path::prewrite(&file, args.file_mb << 20)?;
    let outcome = compare(&args);
    std::fs::remove_file(&file)?;
    outcome
}

fn compare(args: &Args) -> Result<(), Failure> {
    let time = Duration::from_secs_f64(args.seconds);
    let mut rows = vec![Vec::new(); args.servers.len() * args.depths.len()];
    for round in 0..args.rounds {
        let mut order: Vec<usize> = (0..args.servers.len()).collect();
        order.rotate_left(round % args.servers.len());
        for which in order {
            let mut target = Target::start(&args.servers[which], args)?;
            for (d, &depth) in args.depths.iter().enumerate() {
                cpu::wait_until_quiet(args.quiet_percent, Duration::from_secs_f64(args.wait_s));
                let sample = target.measure(depth, time)?;
                eprintln!("round {} {} depth {depth}: {sample:?}", round + 1, args.servers[which]);
                if sample.strangers <= args.quiet_percent {
                    rows[d * args.servers.len() + which].push(sample);
                }
            }
            target.stop()?;
        }
    }
    println!("| depth | server | samples | per s (lowest-highest) | p50 us | p99 us | server CPU us/op |");
    println!("|---|---|---|---|---|---|---|");
    for (row, samples) in rows.iter().enumerate() {
        if samples.is_empty() {
            return Err("the machine was never quiet enough: raise --quiet-percent or --rounds".into());
        }
        let (depth, server) =
            (args.depths[row / args.servers.len()], &args.servers[row % args.servers.len()]);
        let (low, high) = range(samples, |s| s.ops_per_s);
        println!(
            "| {depth} | {server} | {} | {:.0} ({low:.0}-{high:.0}) | {:.0} | {:.0} | {:.1} |",
            samples.len(),
            median(samples, |s| s.ops_per_s),
            median(samples, |s| s.p50_us),
            median(samples, |s| s.p99_us),
            median(samples, |s| s.cpu_us),
        );
    }
    Ok(())
}
