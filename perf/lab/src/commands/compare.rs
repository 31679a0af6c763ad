//! `pcs-lab compare --system NAME=DIR...`: the same work on this product, other systems and the raw disk, in turns: a large
//! file or a block device of each, and many small files. Measures CPU, memory and disk writes too, and how long a request
//! waits when a server is killed. Prints tables and draws plots; `perf/compare.sh` starts all systems.

use crate::fio;
use crate::names::{self, NameRates};
use crate::turns::Turns;
use clap::Parser;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use perf::cpu::{MachineTime, Meter, Watched};
use perf::drive::{self, Driver, Target};
use perf::engine::whole_run;
use perf::measure::{Case, Operation, Pattern};
use perf::report::Machine;
use perf::scratch::{self, ScratchFile};
use perf::svg::{self, Bars};
use perf::text::number;
use perf::vhost::VhostDisk;
use serde::Serialize;
use shards::device::Device;
use shards::text::parse_size;
use std::cell::RefCell;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

const OURS: &str = "pstorage";
const OURS_BY_VHOST: &str = "pstorage, vhost-user-blk";
const RAW: &str = "raw disk";

/// Compares file systems by the same work in turns.
#[derive(Parser)]
pub struct Args {
    /// A directory to work in: of the product ("pstorage"), the disk below all ("raw disk") or any other system. A
    /// peer's script writes more files beside it: "processes" (their ids), "victim" (the id of a server that may be
    /// killed), "version" and "durability" (what an acknowledged write means there).
    #[arg(long = "system", value_name = "NAME=DIR", required = true)]
    systems: Vec<String>,
    /// The socket of 'pstorage vhost-user-blk', beside the directory of "pstorage". Its disk is overwritten.
    #[arg(long, value_name = "SOCKET")]
    vhost_user: Option<PathBuf>,
    /// Any other running system, by the options with which fio reaches a device there, which is overwritten:
    /// 'rbd=--ioengine=rbd --pool=p --rbdname=test'. Add --fsync=1 if its writes are not durable without.
    #[arg(long, value_name = "NAME=OPTIONS")]
    fio: Vec<String>,
    /// The network namespace for --fio, such as /proc/1/ns/net.
    #[arg(long, value_name = "PATH")]
    fio_network: Option<PathBuf>,
    /// Length of each turn of 4 KiB writes at depth 32, which must wrap the journals.
    #[arg(long, default_value_t = 45.0)]
    sustained_seconds: f64,
    /// Size of the file that fio works on.
    #[arg(long, default_value = "512M", value_parser = |s: &str| parse_size(s, 1))]
    size: u64,
    #[command(flatten)]
    turns: Turns,
    /// Small files made, looked at, listed and deleted in each round by one program.
    #[arg(long, default_value_t = 1000)]
    files: usize,
    /// At the end a server of each system is killed with -9 during reads and writes of this length; 0: none is.
    #[arg(long, default_value_t = 15.0)]
    kill_seconds: f64,
    /// Also write every single figure to this file.
    #[arg(long)]
    json: Option<PathBuf>,
    /// Also draw plots (SVG) into this directory, and show them in the page.
    #[arg(long, value_name = "DIR")]
    plots: Option<PathBuf>,
}

/// How long to wait, after the load has ended, for a system to write everything to the disk.
const SETTLE: Duration = Duration::from_secs(15);

/// How load is put on a system.
enum Access {
    Directory(PathBuf, ScratchFile),
    Fio(fio::Device),
    VhostUser(RefCell<VhostDisk>),
}

struct System {
    name: String,
    access: Access,
    processes: Vec<Watched>,
    victim: Option<i32>,
    /// The disk below all systems.
    disk: Device,
    version: String,
    durability: String,
}

/// What one measurement found.
#[derive(Serialize, Clone)]
struct Found {
    per_s: f64,
    #[serde(skip_serializing_if = "Option::is_none")]
    p50_us: Option<f64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    p99_us: Option<f64>,
    /// CPU time of all processes of the system, without the load and the kernel's own threads.
    cpu_us_per_op: Option<f64>,
    /// CPU time of the whole machine.
    machine_cpu_us_per_op: Option<f64>,
    /// Memory of all processes of the system, right after the measurement.
    memory_mib: Option<f64>,
    /// Bytes written to the disk by any program until it was quiet, for each byte that the load wrote.
    #[serde(skip_serializing_if = "Option::is_none")]
    disk_bytes_per_byte: Option<f64>,
    strangers_percent: f64,
}

/// The longest 4 KiB request while a server was killed.
#[derive(Serialize)]
struct Stall {
    system: String,
    operation: Operation,
    longest_ms: Option<f64>,
    error: Option<String>,
}

/// A line of the tables: the rounds of each system, in the order of the systems.
#[derive(Serialize)]
struct Row {
    work: String,
    rounds: Vec<Vec<Found>>,
}

fn cases() -> [Case; 6] {
    let case = |operation, pattern, block_bytes, depth| Case {
        operation,
        pattern,
        block_bytes,
        depth,
        flushed: operation == Operation::Write,
    };
    let small = |operation, depth| case(operation, Pattern::Random, 4096, depth);
    let large = |operation| case(operation, Pattern::Sequential, 1 << 20, 8);
    // Reads come first: small writes stay in the memory of servers for a while.
    let (read, write) = (Operation::Read, Operation::Write);
    [small(read, 1), small(read, 32), large(read), small(write, 1), small(write, 32), large(write)]
}

pub fn main(args: Args) -> Result<(), String> {
    scratch::remove_on_interrupt()?;
    if !fio::is_installed() {
        return Err("fio is needed to put load on mounts: apt-get install fio".into());
    }
    let systems = prepare_all(&args)?;
    let mut rows = Vec::new();
    for case in cases() {
        let work = format!("{}, depth {}", case.group(), case.depth);
        eprintln!("compare: {work}");
        let rounds = in_turns(&args, &systems, |system| measure_file(&args, system, case).map(|f| vec![f]))?;
        rows.push(Row { work, rounds: by_system(&rounds, 0) });
    }
    eprintln!("compare: small files");
    let rounds = in_turns(&args, &systems, |system| measure_names(&args, system))?;
    for (i, work) in NameRates::WORK.iter().enumerate() {
        rows.push(Row { work: format!("4 KiB files, {work}"), rounds: by_system(&rounds, i) });
    }
    eprintln!("compare: killing servers");
    let victims = systems.iter().filter(|_| args.kill_seconds > 0.0);
    let stalls: Vec<Stall> = victims.flat_map(|system| stalls_of(&args, system)).collect();
    print_page(&args, &systems, &rows, &stalls);
    if let Some(dir) = &args.plots {
        draw(dir, &systems, &rows, &stalls)?;
    }
    if let Some(path) = &args.json {
        write_json(path, &systems, &rows, &stalls)?;
    }
    Ok(())
}

fn prepare_all(args: &Args) -> Result<Vec<System>, String> {
    let mut systems =
        args.systems.iter().map(|text| prepare(text, args.size)).collect::<Result<Vec<_>, _>>()?;
    let below = args.systems[0].split_once('=').map_or(Path::new("."), |(_, dir)| Path::new(dir));
    let device = |name: &str, access, processes, version: &str, durability: &str| System {
        name: name.into(),
        access,
        processes,
        victim: None,
        disk: Device::below(below.parent().unwrap_or(below)),
        version: version.into(),
        durability: durability.into(),
    };
    if let Some(socket) = &args.vhost_user {
        let ours = systems
            .iter()
            .find(|system| system.name == OURS)
            .ok_or("--vhost-user needs the system pstorage")?;
        let mut disk = VhostDisk::connect(socket, 1, args.size)?;
        disk.fill(|_| {})?;
        let access = Access::VhostUser(disk.into());
        systems.push(device(
            OURS_BY_VHOST,
            access,
            ours.processes.clone(),
            "the driver of pcs-bench",
            &ours.durability,
        ));
    }
    for text in &args.fio {
        let (name, words) = text.split_once('=').ok_or(format!("'{text}' is not NAME=OPTIONS"))?;
        let options = words.split_whitespace().map(String::from).collect();
        let disk = fio::Device { options, bytes: args.size, network: args.fio_network.clone() };
        disk.fill().map_err(|why| format!("{name}: {why}"))?;
        systems.push(device(
            name,
            Access::Fio(disk),
            Vec::new(),
            &format!("fio {words}"),
            "durable as it is set up",
        ));
    }
    Ok(systems)
}

fn prepare(text: &str, size: u64) -> Result<System, String> {
    let (name, dir) = text.split_once('=').ok_or(format!("'{text}' is not NAME=DIR"))?;
    let dir = PathBuf::from(dir);
    let beside = |file: &str| std::fs::read_to_string(dir.with_file_name(file)).unwrap_or_default();
    let processes = match name {
        RAW => Vec::new(),
        _ => beside("processes").lines().map(Watched::parse).collect::<Result<_, _>>()?,
    };
    let victim = beside("victim").trim().parse().ok().filter(|_| name != RAW);
    let told = |file: &str| if name == RAW { String::new() } else { beside(file).trim().to_string() };
    Ok(System {
        name: name.into(),
        access: Access::Directory(dir.clone(), drive::filled(&dir, "large", size)?),
        processes,
        victim,
        disk: Device::below(dir.parent().unwrap_or(&dir)),
        version: told("version"),
        durability: told("durability"),
    })
}

/// Measures all systems one after the other, again and again: `[round][system][figure]`.
fn in_turns(
    args: &Args,
    systems: &[System],
    measure: impl Fn(&System) -> Result<Vec<Found>, String>,
) -> Result<Vec<Vec<Vec<Found>>>, String> {
    let round = |_| {
        let one = |system: &System| {
            args.turns.wait_until_idle(Some(&system.disk));
            measure(system).map_err(|why| format!("{}: {why}", system.name))
        };
        systems.iter().map(one).collect()
    };
    (0..args.turns.rounds).map(round).collect()
}

fn by_system(rounds: &[Vec<Vec<Found>>], figure: usize) -> Vec<Vec<Found>> {
    let count = rounds.first().map_or(0, Vec::len);
    let of_system =
        |system: usize| rounds.iter().filter_map(|round| round[system].get(figure).cloned()).collect();
    (0..count).map(of_system).collect()
}

fn measure_file(args: &Args, system: &System, case: Case) -> Result<Found, String> {
    let writes = case.operation == Operation::Write;
    let is_sustained = writes && case.pattern == Pattern::Random && case.depth > 1;
    let time = if is_sustained { Duration::from_secs_f64(args.sustained_seconds) } else { args.turns.time() };
    let before = system.disk.written_bytes().filter(|_| writes);
    let (meter, machine) = (Meter::start(&system.processes), MachineTime::now());
    let figures = match &system.access {
        Access::Directory(_, file) => fio::run(file.path(), case, time),
        Access::Fio(device) => device.run(case, time),
        Access::VhostUser(disk) => disk.borrow_mut().run(case, time, &mut || {}),
    }?;
    let busy = machine.zip(MachineTime::now()).map(|(before, after)| after.busy - before.busy);
    let (used, ops) = (meter.stop(), figures.ops as f64 * whole_run(time));
    let memory_mib = system.memory_mib();
    let written = before.and_then(|before| Some(system.disk.settled_bytes(SETTLE)? - before));
    Ok(Found {
        memory_mib,
        disk_bytes_per_byte: written.map(|bytes| bytes as f64 / (ops * case.block_bytes as f64)),
        per_s: figures.ops_per_s,
        p50_us: Some(figures.latency_us.p50),
        p99_us: Some(figures.latency_us.p99),
        cpu_us_per_op: system.if_watched(used.of_watched().as_secs_f64() * 1e6 / ops),
        machine_cpu_us_per_op: busy.map(|busy| busy.as_secs_f64() * 1e6 / ops),
        // The processes of a system that only fio knows would count as strangers.
        strangers_percent: system.if_watched(used.strangers_percent).unwrap_or(0.0),
    })
}

fn measure_names(args: &Args, system: &System) -> Result<Vec<Found>, String> {
    let Access::Directory(dir, _) = &system.access else { return Ok(Vec::new()) };
    let rates = names::measure(dir, args.files, &system.processes)?;
    let memory_mib = system.memory_mib();
    let all = rates.per_s.iter().zip(&rates.used).map(|(per_s, used)| Found {
        per_s: *per_s,
        p50_us: None,
        p99_us: None,
        cpu_us_per_op: Some(used.of_watched().as_secs_f64() * 1e6 / args.files as f64),
        // The machine's clock has ticks of 10 ms, too coarse for these short runs.
        machine_cpu_us_per_op: None,
        memory_mib,
        disk_bytes_per_byte: None,
        strangers_percent: used.strangers_percent,
    });
    Ok(all.collect())
}

impl System {
    fn if_watched(&self, value: f64) -> Option<f64> {
        (!matches!(self.access, Access::Fio(_))).then_some(value)
    }

    fn memory_mib(&self) -> Option<f64> {
        let bytes = self.processes.iter().filter_map(Watched::memory_bytes).sum::<u64>();
        self.if_watched(bytes as f64 / f64::from(1 << 20))
    }
}

/// Kills a server of the system under two programs that read and write one block after the other.
fn stalls_of(args: &Args, system: &System) -> Vec<Stall> {
    let (Some(victim), Access::Directory(_, file)) = (system.victim, &system.access) else {
        return Vec::new();
    };
    args.turns.wait_until_idle(Some(&system.disk));
    let time = Duration::from_secs_f64(args.kill_seconds);
    let longest_ms = |operation, waiting: &mut dyn FnMut()| {
        let target = Target { path: file.path().into(), bytes: args.size, writable: true, journal: None };
        let (pattern, flushed) = (Pattern::Random, operation == Operation::Write);
        let case = Case { operation, pattern, block_bytes: 4096, depth: 1, flushed };
        let figures = Driver::start(target)?.run(case, time, waiting)?;
        Ok(figures.latency_us.max / 1e3)
    };
    let (began, mut killed) = (Instant::now(), false);
    let mut kill_once = || {
        if !killed && began.elapsed() > time / 3 {
            killed = true;
            // The process ran when the systems were started. If it has ended since, the figures show no stall.
            let _ = kill(Pid::from_raw(victim), Signal::SIGKILL);
        }
    };
    let found: [(Operation, Result<f64, String>); 2] = std::thread::scope(|scope| {
        let reader = scope.spawn(|| longest_ms(Operation::Read, &mut || {}));
        let written = longest_ms(Operation::Write, &mut kill_once);
        [(Operation::Write, written), (Operation::Read, reader.join().expect("no panic"))]
    });
    let stall = |(operation, found): (Operation, Result<f64, String>)| Stall {
        system: system.name.clone(),
        operation,
        longest_ms: found.as_ref().ok().copied(),
        error: found.err(),
    };
    found.map(stall).into()
}

/// `None` if the system has no such value.
fn median(rounds: &[Found], key: impl Fn(&Found) -> Option<f64>) -> Option<f64> {
    let values: Vec<f64> = rounds.iter().filter_map(key).collect();
    (!values.is_empty()).then(|| perf::engine::median(values, |value| *value))
}

fn cell(rounds: &[Found], key: impl Fn(&Found) -> Option<f64>) -> String {
    median(rounds, key).map_or_else(|| "-".into(), number)
}

fn print_page(args: &Args, systems: &[System], rows: &[Row], stalls: &[Stall]) {
    let machine = Machine::this();
    println!(
        "Linux {}, {} cores; one file of {} MiB each, direct I/O, {} rounds of {} s in turns ({} s for small writes at depth 32), the median counts; three replicas on the one disk.\n",
        machine.kernel,
        machine.cores,
        args.size >> 20,
        args.turns.rounds,
        args.turns.seconds,
        args.sustained_seconds
    );
    for system in systems.iter().filter(|system| system.name != RAW) {
        println!("- {}: {}; {}", system.name, system.version, system.durability);
    }
    let names: Vec<&str> = systems.iter().map(|system| &*system.name).collect();
    println!("\n| per s (p50 / p99 us) | {} | best way: of raw | of the best peer |", names.join(" | "));
    println!("|---|{}---|---|", "---|".repeat(names.len()));
    for row in rows {
        let cells: Vec<String> = row.rounds.iter().map(|rounds| rate_cell(rounds)).collect();
        let best = |counts: fn(&str) -> bool| {
            let named = names.iter().zip(&row.rounds).filter(|(name, _)| counts(name));
            named.filter_map(|(_, rounds)| median(rounds, |f| Some(f.per_s))).reduce(f64::max)
        };
        let ours = best(|name| [OURS, OURS_BY_VHOST].contains(&name));
        let of_raw = ratio_cell(ours, best(|name| name == RAW));
        let of_peers = ratio_cell(ours, best(|name| ![OURS, OURS_BY_VHOST, RAW].contains(&name)));
        println!("| {} | {} | {of_raw} | {of_peers} |", row.work, cells.join(" | "));
    }
    let table = |head: &str, rows: &[(&str, Vec<String>)]| {
        println!("\n| {head} | {} |\n|---|{}", names.join(" | "), "---|".repeat(names.len()));
        rows.iter().for_each(|(work, cells)| println!("| {work} | {} |", cells.join(" | ")));
    };
    let by_work = |key: fn(&Found) -> Option<f64>| -> Vec<(&str, Vec<String>)> {
        let told = rows.iter().filter(|row| row.rounds.iter().flatten().any(|f| key(f).is_some()));
        told.map(|row| (&*row.work, row.rounds.iter().map(|rounds| cell(rounds, key)).collect())).collect()
    };
    table("CPU us of the whole machine, with the load, per operation", &by_work(|f| f.machine_cpu_us_per_op));
    table("CPU us of all processes of the system, per operation", &by_work(|f| f.cpu_us_per_op));
    table("Memory of all processes of the system after it, MiB", &by_work(|f| f.memory_mib));
    // Any program's writes count. At depth 1 little is written, so there the figure first shows disturbance by others.
    table(
        "Bytes written to the disk (by any program, until it was quiet) for each byte written",
        &by_work(|f| f.disk_bytes_per_byte),
    );
    if !stalls.is_empty() {
        let longest = [Operation::Write, Operation::Read].map(|operation| {
            let cell = |name: &&str| {
                let stall = stalls.iter().find(|s| s.system == **name && s.operation == operation)?;
                Some(stall.longest_ms.map_or_else(|| stall.error.clone().unwrap_or_default(), number))
            };
            let work = if operation == Operation::Write { "write" } else { "read" };
            (work, names.iter().map(|name| cell(name).unwrap_or("-".into())).collect())
        });
        table("Longest 4 KiB request when a server of data was killed with -9, ms", &longest);
    }
    if let Some(dir) = &args.plots {
        println!();
        plots(systems, rows, stalls)
            .iter()
            .for_each(|(file, heading, _)| println!("![{heading}]({}/{file}.svg)", dir.display()));
    }
    let busiest = rows.iter().flat_map(|row| row.rounds.iter().flatten()).map(|f| f.strangers_percent);
    println!(
        "\nAt most {:.0} % of the machine was taken by other programs during a measurement.",
        busiest.fold(0.0, f64::max)
    );
}

fn rate_cell(rounds: &[Found]) -> String {
    let (rate, latency) =
        (cell(rounds, |f| Some(f.per_s)), |key: fn(&Found) -> Option<f64>| cell(rounds, key));
    match rounds.first().and_then(|f| f.p50_us) {
        Some(_) => format!("{rate} ({} / {})", latency(|f| f.p50_us), latency(|f| f.p99_us)),
        None => rate,
    }
}

fn ratio_cell(ours: Option<f64>, theirs: Option<f64>) -> String {
    match (ours, theirs) {
        (Some(ours), Some(theirs)) if theirs > 0.0 => format!("{:.2}", ours / theirs),
        _ => "-".into(),
    }
}

/// Name of the file, heading, and what is in it.
fn plots(systems: &[System], rows: &[Row], stalls: &[Stall]) -> Vec<(&'static str, &'static str, Vec<Bars>)> {
    let by_work = |key: fn(&Found) -> Option<f64>| -> Vec<Bars> {
        let told = rows.iter().filter(|row| row.rounds.iter().flatten().any(|f| key(f).is_some()));
        let bars = |row: &Row| {
            let value = |rounds: &Vec<Found>| median(rounds, key).unwrap_or_default();
            let named = systems.iter().zip(&row.rounds);
            let values = named.map(|(system, rounds)| (system.name.clone(), value(rounds))).collect();
            Bars { title: row.work.clone(), values }
        };
        told.map(bars).collect()
    };
    let of_stalls = |(operation, title): (Operation, &str)| {
        let longest_ms = |system: &System| {
            let stall = stalls.iter().find(|s| s.system == system.name && s.operation == operation);
            stall.and_then(|s| s.longest_ms).unwrap_or_default()
        };
        let values = systems.iter().map(|system| (system.name.clone(), longest_ms(system))).collect();
        Bars { title: title.into(), values }
    };
    let stalls = [(Operation::Write, "write"), (Operation::Read, "read")].map(of_stalls).into();
    vec![
        ("rates", "Per second", by_work(|f| Some(f.per_s))),
        ("latency", "Median time of a request, us", by_work(|f| f.p50_us)),
        ("p99", "99th percentile of the time of a request, us", by_work(|f| f.p99_us)),
        ("cpu", "CPU us of all processes, per operation", by_work(|f| f.cpu_us_per_op)),
        ("memory", "Memory of all processes, MiB", by_work(|f| f.memory_mib)),
        (
            "disk-writes",
            "Bytes written to the disk for each byte written",
            by_work(|f| f.disk_bytes_per_byte),
        ),
        ("stall", "Longest 4 KiB request when a server was killed, ms", stalls),
    ]
}

fn draw(dir: &Path, systems: &[System], rows: &[Row], stalls: &[Stall]) -> Result<(), String> {
    std::fs::create_dir_all(dir).map_err(shards::text::at(&dir))?;
    plots(systems, rows, stalls).into_iter().try_for_each(|(file, heading, bars)| {
        let path = dir.join(file).with_extension("svg");
        std::fs::write(&path, svg::file_of_bars(heading, &bars)).map_err(shards::text::at(&path))
    })
}

fn write_json(path: &Path, systems: &[System], rows: &[Row], stalls: &[Stall]) -> Result<(), String> {
    let told: Vec<serde_json::Value> = systems
        .iter()
        .map(|s| serde_json::json!({ "name": s.name, "version": s.version, "durability": s.durability }))
        .collect();
    let page = serde_json::json!({ "systems": told, "rows": rows, "stalls": stalls });
    let text = serde_json::to_string_pretty(&page).map_err(|e| e.to_string())?;
    std::fs::write(path, text + "\n").map_err(|e| format!("{}: {e}", path.display()))
}
