//! `cargo xtask bench`: runs the measurements of perf/, stores their results, and renders docs/benchmarks.md from them.
//!
//! A result is `perf/results/NAME.txt`: the lines `command:`, `machine:`, `date:` and `commit:`, an empty line, and
//! Markdown. The page is a function of these files and of the texts here; a test checks that it is up to date.

use crate::process::{Outcome, command, top};
use std::fs;
use std::io::{BufRead, BufReader, Read};
use std::path::{Path, PathBuf};
use std::process::Stdio;

const PAGE: &str = "docs/benchmarks.md";

const INTRODUCTION: &str = "\
# Benchmarks

`cargo xtask bench [NAME...]` generates this page from `perf/results/`; do not edit it. Run the command as root on an idle machine, with `BENCH_DIR`
(default `/var/tmp`) on the disk to measure. To measure your own cluster, use [`pcs-bench`](admin-guide/benchmarking.md).

All processes share one machine and one disk, and writes are flushed. Virtual disks vary from day to day, so compare figures only within a section.
Each section names its commit, and was built with that commit's compiler settings. Up to release 0.6 these differ from today's release build.
A run with `--programs target/pgo/bin` used a profile-guided build, which neither `cargo build` nor `cargo install` makes.
A `~` marks a run whose exact build is unknown; the commit is the one that published the run.
";

struct Measurement {
    name: &'static str,
    title: &'static str,
    /// The method, and what a reader must know to judge the figures.
    about: &'static str,
    run: Run,
}

enum Run {
    /// A shell command that prints Markdown and removes its own files. The word `DIR` stands for the directory.
    Script(&'static str),
    /// A laboratory program that prints plain text and leaves its files in the directory.
    Lab(&'static str),
}

const MEASUREMENTS: &[Measurement] = &[
    Measurement {
        name: "goals",
        title: "The data path of a virtual machine",
        about: "vhost-user-blk, the mount and NBD are compared with the mount of release 0.1, whose programs are in the directory `BASELINE`.\n\
                A command with `--programs target/pgo/bin` measures the [profile-guided build](decisions/014-release-build.md#profile-guided-builds) of `packaging/pgo.sh`.\n\
                All other programs, including the baseline and the bare program, are plain release builds.\n\n\
                Turns are short, because the machine's speed drifts, but span ten periods of its [CPU quota](decisions/002-when-the-ring-submits.md).\n\
                With two queues, each has the whole depth. All replicas are on one host, so small reads\n\
                [keep to one server](internals/reads.md#which-replica) also over TCP. Reads from other hosts lack that [gain](decisions/002-when-the-ring-submits.md).\n\n\
                The last column is the same ratio for a bare program (`perf/lab/src/bare.rs`), which only moves blocks between a virtqueue or an NBD socket and servers that\n\
                read and write them in place. It shows what the machine leaves to gain.\n\n\
                Figures are medians of all turns. A ratio is taken within each round, and is the geometric mean of the medians of the sets, with its 95 % interval.",
        run: Run::Script(
            r#"perf/goals.sh DIR --baseline "$BASELINE" --rows read-1,vhost-read-32,mount-read-32,nbd-read-32,two-lanes --seconds 1 --sets 4 --rounds 5 --wait-s 0"#,
        ),
    },
    Measurement {
        name: "goals-large",
        title: "Large requests, and a slow server",
        about: "The comparison is the same. A server is slowed by stopping it for 50 of every 52 ms.",
        run: Run::Script(
            r#"perf/goals.sh DIR --baseline "$BASELINE" --rows vhost-1m,mount-1m,1m-write,p99 --seconds 0.5 --sets 5 --rounds 7 --wait-s 0.3"#,
        ),
    },
    Measurement {
        name: "goals-close",
        title: "Reads close to their floors",
        about: "Two rows of the same comparison get more sets, for narrower intervals. The bare NBD program copies its replies, where pstorage\n\
                [splices](decisions/022-splice-for-nbd.md) them.",
        run: Run::Script(
            r#"perf/goals.sh DIR --baseline "$BASELINE" --rows local-read-32,nbd-1m-read --seconds 1 --sets 12 --rounds 5 --wait-s 0"#,
        ),
    },
    Measurement {
        name: "goals-write",
        title: "Small writes at depth 1",
        about: "Each turn of the same comparison includes one whole checkpoint, and the next one waits until the disk is idle. The bare program sends a write to all three\n\
                servers itself, or through a primary as pstorage does.",
        run: Run::Script(
            r#"perf/goals.sh DIR --baseline "$BASELINE" --rows write-1 --seconds 3.5 --sets 8 --rounds 3 --wait-s 2"#,
        ),
    },
    Measurement {
        name: "goals-sustained",
        title: "Sustained small writes",
        about: "The same comparison runs for long enough to wrap the journals.",
        run: Run::Script(r#"perf/goals.sh DIR --baseline "$BASELINE" --rows write-32 --rounds 5 --wait-s 2"#),
    },
    Measurement {
        name: "compare",
        title: "Other systems",
        about: "Each system keeps three replicas, is mounted through FUSE with default settings (pstorage with `-o writeback`), and is driven by fio with direct I/O. MooseFS\n\
                acknowledges writes from memory, so its write rates are not comparable. The peers use TCP while pstorage uses Unix sockets, small files\n\
                are counted before they are durable, and the runs are too short to show sustained write rates.",
        run: Run::Script(
            "perf/compare.sh DIR --seconds 2 --rounds 3 --wait-s 1 --files 1000 --kill-seconds 6 --plots docs/peers",
        ),
    },
    Measurement {
        name: "budget",
        title: "Cost of a small request",
        about: "These are the costs of one operation through the mount, by process and by layer. The run also draws [flame graphs](pictures/flames/).",
        run: Run::Script(
            "REPLICAS=3 perf/budget.sh DIR --mount --seconds 3 --rounds 2 --flames docs/pictures/flames",
        ),
    },
    Measurement {
        name: "limits",
        title: "Limits of the machine",
        about: "These 4 KiB requests bound any storage system. The bare server only reads a block and sends it over a Unix socket.",
        run: Run::Script("perf/limits.sh DIR"),
    },
    Measurement {
        name: "engine",
        title: "One chunk server",
        about: "One shard with one replica is compared with fio on the same disk.",
        run: Run::Script("perf/engine.sh DIR --seconds 1 --rounds 9 --wait-s 0"),
    },
    Measurement {
        name: "fuse",
        title: "The mount",
        about: "A mount with one replica is compared with the raw disk, an empty FUSE file system, and a bare relay to a thread that reads memory.",
        run: Run::Script("perf/fuse.sh DIR --seconds 1 --rounds 7 --wait-s 0"),
    },
    Measurement {
        name: "iscsi",
        title: "iSCSI",
        about: "Random 4 KiB requests at depth 32 through a gateway are compared with the client library.",
        run: Run::Script("perf/iscsi.sh DIR"),
    },
    Measurement {
        name: "network-1g",
        title: "Network of 1 Gb/s",
        about: "Each process has its own network namespace and a rate-limited port. The client sends sequential 1 MiB requests.",
        run: Run::Script("RATES=1 perf/network.sh DIR --seconds 3 --rounds 2 --wait-s 1"),
    },
    Measurement {
        name: "network-10g",
        title: "Network of 10 Gb/s",
        about: "The set-up is the same. On a small machine, the shared disk and cores limit writes long before the ports do.",
        run: Run::Script("RATES=10 perf/network.sh DIR --seconds 2 --rounds 2 --wait-s 0"),
    },
    Measurement {
        name: "repair",
        title: "Rebuild",
        about: "One of five chunk servers is lost, with three replicas.",
        run: Run::Script("perf/repair.sh DIR"),
    },
    Measurement {
        name: "engine-cores",
        title: "A second core",
        about: "Clients read from a chunk server's read cache in memory.",
        run: Run::Script("perf/engine-cores.sh DIR"),
    },
    Measurement {
        name: "engine-scale",
        title: "Many chunks",
        about: "A chunk server with 100,000 chunks is compared with one that has a few.",
        run: Run::Script("perf/engine-scale.sh DIR"),
    },
    Measurement {
        name: "store-scale",
        title: "Start of a full chunk server",
        about: "The server holds 16 TB in a million chunks.",
        run: Run::Lab("store-scale"),
    },
    Measurement {
        name: "mds-state",
        title: "Metadata size",
        about: "A metadata server holds 100 million chunks with three replicas, and 11 million files and directories.",
        run: Run::Lab("mds-state"),
    },
    Measurement {
        name: "mds",
        title: "Metadata rates",
        about: "Three metadata servers serve clients that have many requests in progress.",
        run: Run::Script("perf/mds.sh DIR"),
    },
    Measurement {
        name: "scale",
        title: "Scale model",
        about: "The idle costs are measured. The rates are computed for servers with four shards and 10 Gb/s ports, ignoring disks and placement, from the\n\
                fixed per-request costs that `pcs-lab scale-model --help` lists. Those costs are assumptions, not the results above.",
        run: Run::Script("perf/scale.sh DIR"),
    },
];

/// The measuring programs fail when they miss a goal, with one of these phrases. Their figures are valid all the same.
const MISSED_GOAL: [&str; 5] = ["missed", "are wanted", "the cost grows", "over the limit", "more than"];

#[derive(Debug, PartialEq)]
struct Record {
    command: String,
    machine: String,
    date: String,
    commit: String,
    /// Markdown, with links relative to the top of the checkout.
    tables: String,
}

impl Record {
    fn parse(text: &str) -> Outcome<Record> {
        let (head, tables) = text.split_once("\n\n").ok_or("no empty line follows the header")?;
        let field = |name: &str| {
            let value = head.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(": "));
            value.map(String::from).ok_or(format!("the line '{name}: ' is missing"))
        };
        if tables.trim().is_empty() {
            return Err("there are no figures".into());
        }
        Ok(Record {
            command: field("command")?,
            machine: field("machine")?,
            date: field("date")?,
            commit: field("commit")?,
            tables: tables.trim().into(),
        })
    }

    fn to_text(&self) -> String {
        let Record { command, machine, date, commit, tables } = self;
        format!("command: {command}\nmachine: {machine}\ndate: {date}\ncommit: {commit}\n\n{tables}\n")
    }
}

/// Measures the named parts, or all of them, and renders the page. `--render` only renders.
pub fn bench(args: &[String]) -> Outcome {
    let mut failed = Vec::new();
    for measurement in select(args)? {
        eprintln!("xtask bench: measuring {}", measurement.name);
        match measure(measurement) {
            Ok(record) => write(&result_path(measurement.name), &record.to_text())?,
            Err(why) => failed.push(format!("{} keeps its old result: {why}", measurement.name)),
        }
        // After each part, so that an interrupted run leaves a page that matches the results.
        write(&top().join(PAGE), &render()?)?;
    }
    write(&top().join(PAGE), &render()?)?;
    if failed.is_empty() { Ok(()) } else { Err(failed.join("\n")) }
}

fn select(args: &[String]) -> Outcome<Vec<&'static Measurement>> {
    let find = |name: &String| {
        MEASUREMENTS.iter().find(|measurement| measurement.name == name).ok_or_else(|| {
            let names: Vec<_> = MEASUREMENTS.iter().map(|measurement| measurement.name).collect();
            format!("'{name}' is not a measurement. Give --render alone, or some of: {}", names.join(" "))
        })
    };
    match args {
        [] => Ok(MEASUREMENTS.iter().collect()),
        [only] if only == "--render" => Ok(Vec::new()),
        names => names.iter().map(find).collect(),
    }
}

fn result_path(name: &str) -> PathBuf {
    top().join(format!("perf/results/{name}.txt"))
}

fn write(path: &Path, text: &str) -> Outcome {
    fs::write(path, text).map_err(|e| format!("{}: {e}", path.display()))
}

fn render() -> Outcome<String> {
    let mut page = String::from(INTRODUCTION);
    for Measurement { name, title, about, .. } in MEASUREMENTS {
        let path = result_path(name);
        let record =
            fs::read_to_string(&path).map_err(|e| e.to_string()).and_then(|text| Record::parse(&text));
        let Record { command, machine, date, commit, tables } =
            record.map_err(|why| format!("{}: {why}", path.display()))?;
        let tables = tables.replace("](docs/", "](");
        page += &format!(
            "\n## {title}\n{about}\n\n{tables}\n\n**{name}**: `{command}`; {machine}; {date}; commit {commit}.\n"
        );
    }
    Ok(page)
}

fn measure(measurement: &Measurement) -> Outcome<Record> {
    let dir = std::env::var_os("BENCH_DIR").map_or(PathBuf::from("/var/tmp"), PathBuf::from);
    let dir = dir.canonicalize().map_err(|e| format!("BENCH_DIR {}: {e}", dir.display()))?;
    let fact = |line: &str| shell(line, &dir).map(|printed| printed.text.trim().to_string());
    let machine = fact(
        r#"echo "$(nproc) cores ($(sed -n 's/^model name[^:]*: //p' /proc/cpuinfo | head -n 1)), Linux $(uname -r), $(df --output=fstype DIR | tail -n 1)""#,
    )?;
    let date = fact("date -u +%F")?;
    // What earlier measurements have written does not change the programs.
    let commit = fact(
        "git rev-parse --short HEAD && { git diff --quiet HEAD -- ':!docs' ':!perf/results' || echo with changes; }",
    )?;
    let (command, printed, mut tables);
    match measurement.run {
        Run::Script(line) => {
            command = line.to_string();
            printed = shell(&command, &dir)?;
            // The scripts describe the machine too.
            let lines: Vec<_> = printed.text.lines().filter(|line| !line.starts_with("Kernel ")).collect();
            tables = lines.join("\n").trim().to_string();
        }
        Run::Lab(program) => {
            command = format!("cargo run --release -p pcs-lab -- {program} DIR");
            let scratch = dir.join(format!("{program}.{}", std::process::id()));
            fs::create_dir(&scratch).map_err(|e| format!("{}: {e}", scratch.display()))?;
            // store-scale starts the chunk server that lies beside it.
            let outcome = shell(&format!("cargo build --release && {command}"), &scratch);
            fs::remove_dir_all(&scratch).map_err(|e| format!("{}: {e}", scratch.display()))?;
            printed = outcome?;
            tables = format!("```\n{}\n```", printed.text.trim());
        }
    }
    if printed.text.trim().is_empty() {
        return Err(format!("'{command}' printed nothing"));
    }
    if let Some(missed) = printed.missed_goal {
        tables += &format!("\n\nThe run reported: {missed}.");
    }
    Ok(Record { command, machine, date, commit: commit.replace('\n', " "), tables })
}

#[derive(Debug, PartialEq)]
struct Printed {
    text: String,
    missed_goal: Option<String>,
}

/// Runs a shell command, and passes its standard error on. The command must succeed or miss a goal.
fn shell(line: &str, dir: &Path) -> Outcome<Printed> {
    let failed = |e: std::io::Error| format!("'{line}': {e}");
    let mut child = command("bash")
        .args(["-c", &line.replace(" DIR", " \"$1\""), "bash"])
        .arg(dir)
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .map_err(failed)?;
    let stderr = BufReader::new(child.stderr.take().expect("it is piped"));
    let last_error = std::thread::spawn(move || {
        let lines =
            stderr.split(b'\n').map_while(Result::ok).map(|line| String::from_utf8_lossy(&line).into_owned());
        lines
            .inspect(|line| eprintln!("{line}"))
            .filter_map(|line| Some(line.strip_prefix("pcs-lab: ")?.to_string()))
            .last()
    });
    let mut text = String::new();
    let read = child.stdout.take().expect("it is piped").read_to_string(&mut text);
    let status = child.wait().map_err(failed)?;
    read.map_err(failed)?;
    match last_error.join().expect("the thread only copies lines") {
        _ if status.success() => Ok(Printed { text, missed_goal: None }),
        Some(error) if MISSED_GOAL.iter().any(|phrase| error.contains(phrase)) => {
            Ok(Printed { text, missed_goal: Some(error) })
        }
        _ => Err(format!("'{line}' failed ({status})")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_page_is_the_rendering_of_the_results() {
        let page = fs::read_to_string(top().join(PAGE)).unwrap();
        assert!(page == render().unwrap(), "{PAGE} is out of date: run cargo xtask bench --render");
    }

    #[test]
    fn every_result_file_belongs_to_a_measurement() {
        for file in fs::read_dir(top().join("perf/results")).unwrap() {
            let path = file.unwrap().path();
            assert!(MEASUREMENTS.iter().any(|m| result_path(m.name) == path), "{}", path.display());
        }
    }

    #[test]
    fn a_result_needs_its_whole_header_and_figures() {
        let text = "command: a: b\nmachine: m\ndate: d\ncommit: c\n\n| x |\n\n| y |\n";
        assert_eq!(Record::parse(text).unwrap().to_text(), text);
        assert_eq!(
            Record::parse(&text.replace("date: d\n", "")).unwrap_err(),
            "the line 'date: ' is missing"
        );
        assert!(Record::parse("command: a\nmachine: m\ndate: d\ncommit: c\n\n").is_err());
    }

    #[test]
    fn arguments_select_measurements() {
        let count = |args: &[&str]| {
            select(&args.iter().map(|arg| arg.to_string()).collect::<Vec<_>>()).map(|chosen| chosen.len())
        };
        assert_eq!(count(&[]), Ok(MEASUREMENTS.len()));
        assert_eq!(count(&["--render"]), Ok(0));
        assert_eq!(count(&["fuse", "mds"]), Ok(2));
        assert!(count(&["fuse", "typo"]).unwrap_err().contains("'typo' is not a measurement"));
    }

    #[test]
    fn a_missed_goal_is_a_result_and_another_error_is_not() {
        let run =
            |error: &str| shell(&format!("echo DIR; echo 'pcs-lab: {error}' >&2; exit 1"), Path::new("a  b"));
        let missed = Printed { text: "a  b\n".into(), missed_goal: Some("2 goals missed".into()) };
        assert_eq!(run("2 goals missed"), Ok(missed));
        assert!(run("the mount is gone").is_err());
    }
}
