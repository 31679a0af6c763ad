//! `cargo xtask bench`: runs the measurements of perf/, stores their results, and renders docs/benchmarks.md from them.
//!
//! A result is `perf/results/NAME.txt`: the lines `command:`, `machine:`, `date:` and `commit:`, an empty line, and
//! Markdown. The page is a function of these files and of the texts here; a test checks that it is up to date.

use crate::process::{Outcome, command, output, top};
use std::fs;
use std::path::{Path, PathBuf};

const PAGE: &str = "docs/benchmarks.md";

const INTRODUCTION: &str = "\
# Benchmarks

`cargo xtask bench [NAME...]` generates this page from `perf/results/`; do not edit it. Run the command as root on an idle machine, with `BENCH_DIR`
(default `/var/tmp`) on the disk to measure. To measure your own cluster, use [`pcs-bench`](admin-guide/benchmarking.md).

All figures are of the release build. Rates and latencies are with three durable replicas over TCP. One small virtual machine runs the servers and the guests, so its two
cores and its one virtual disk bound the rates: the figures show how much work a request takes, and not what a real cluster reaches. That machine's speed varies from hour
to hour, so compare only within a table.
";

struct Measurement {
    name: &'static str,
    title: &'static str,
    /// The method, and what a reader must know to judge the figures.
    about: &'static str,
    /// A shell command that prints Markdown and removes its own files. The word `DIR` stands for the directory.
    script: &'static str,
}

const MEASUREMENTS: &[Measurement] = &[
    Measurement {
        name: "disk",
        title: "One guest",
        about: "Small requests go to a thin disk of 100 GiB that has data in every 2 MiB, and large ones to a full disk of 512 MiB. Three loop devices stand for SSDs with\n\
                power-loss protection, each with ext4 and one server. The metadata server or monitor keeps its files in memory, because its flushes would stop the one disk\n\
                below all three. The client is in another network namespace.\n\n\
                | requests of 4 KiB | where they go |\n\
                |---|---|\n\
                | first writes to a thin disk | to one block in each 2 MiB, in order: 51,200 blocks |\n\
                | first writes after a snapshot | to every fourth of these blocks once, in a random order: eight to a chunk |\n\
                | narrow overwrites, and reads | to these blocks at random |\n\
                | wide overwrites | to 16 blocks in each 2 MiB at random: 819,200 blocks, or 3,200 MiB |\n\
                | skewed overwrites | to the same blocks as in JEDEC's enterprise workload, JESD219: 50 % to the first 5 % of the disk, 30 % to the next 15 %, and 20 % to the rest |\n\n\
                | system | how it is driven |\n\
                |---|---|\n\
                | raw disk | by fio, on a file of one of the disks, without replicas |\n\
                | Ceph 20.2 RBD | by fio's `rbd` engine. BlueStore is on a file, and all settings are the defaults, except that the client has no cache |\n\
                | pstorage | by [`pcs-bench fleet`](admin-guide/benchmarking.md#many-guests), on the mount with `O_DIRECT`, or by vhost-user-blk on the [disk daemon](admin-guide/volumed.md) |\n\n\
                The systems take turns for three rounds, with a new cluster for each disk, and a timed run lasts at least 8 s. Figures are medians, with the lowest and highest rate.\n\
                Small overwrites at depth 32 go on until pstorage's journals have gone round twice, and only the second lap counts, so the figures include write-back. Those at\n\
                depth 1 and at a fixed rate follow two such laps. Rates of first writes are those of a burst, but their disk writes are counted until write-back has ended.\n\n\
                Judge latencies by the rows with a fixed rate: at full speed, they are mostly those of a queue for the two cores. A flush by any other program stops the virtual disk\n\
                for up to a second, and a service of this machine sends one every 15 s. That can decide the p99 of a run at a fixed rate, or of large writes.\n\
                A system that can't reach the fixed rate runs at full speed, as Ceph does after a snapshot.\n\
                The raw disk is one loop device, and the clusters have three. Ceph recommends several cores for each OSD on an SSD, and has far fewer here.",
        script: "JOURNAL=256M PLOTS=docs/pictures perf/hosting.sh DIR disk",
    },
    Measurement {
        name: "fleet",
        title: "Many guests",
        about: "Sixteen guests run on the daemon, on clones of a template of 100 GiB that has data in every 2 MiB, and so all its map pages. Each uses 64 MiB of that data,\n\
                spread over the disk. Their requests of 4 KiB are 60 % reads, 28 % overwrites, 6 % writes into holes,\n\
                5 % flushes and 1 % discards. The noisy guest has 128 such requests under way. Latencies are those of the median guest. CPU time is that of the whole machine, and disk requests\n\
                are those of all three disks, each for one operation.\n\n\
                In the first table, the clones are new and the runs last 8 s. Many writes are then a guest's first to their chunk, which [forks](internals/clones.md)\n\
                it on three servers. In the second table, the guests have overwritten all their data once, the journals have gone round twice, and the runs last 30 s.",
        script: "JOURNAL=256M perf/hosting.sh DIR fleet",
    },
    Measurement {
        name: "failures",
        title: "What failures cost",
        about: "Each row is one run on a new cluster of three hosts, each with one disk and one metadata server or monitor. Both systems have their default timeouts. The guest is fio,\n\
                on the mount or on Ceph 20.2's RBD. It reads and writes 4 KiB of a 1 GiB image 500 times a second each, with up to 16 requests in flight. A fault lasts 40 s.\n\n\
                | fault | how it is made |\n\
                |---|---|\n\
                | a disk dies, hangs or is slow | its server is killed, or limited to 2 bytes or to 10 requests a second in each direction |\n\
                | a host or the master vanishes | all packets of that host are dropped |\n\
                | wrong MTU | the network has jumbo frames, and one host's packets above 1,500 bytes are dropped |\n\
                | rolling restart | all six servers are restarted in turn, as in an upgrade, but with the same release and without a maintenance mode |\n\n\
                Times are in milliseconds. A wait of 40 s or more has lasted as long as the fault. A stalled guest sends nothing, so its p99 understates a stall, and the second\n\
                figure is missing if it has begun no request after the first 10 s. The rows without a fault show the noise of the machine.",
        script: "SECONDS_EACH=40 FAULTS='none disk_dies disk_hangs disk_is_slow host_vanishes master_vanishes wrong_mtu rolling_restart' perf/failures.sh DIR",
    },
    Measurement {
        name: "links",
        title: "What bad links cost",
        about: "The cluster, the guest and the columns are those of the table above. The link that is cut is that between the two hosts without the master. A lossy port drops 3 % of\n\
                the packets of one such host, in both directions.",
        script: "SYSTEMS=pstorage SECONDS_EACH=40 FAULTS='link_is_cut port_is_lossy' perf/failures.sh DIR",
    },
    Measurement {
        name: "rebuilds",
        title: "Rebuilds",
        about: "In the same cluster and beside the same guest, a server is killed and replaced by an empty one. The rate counts from that one's start. In the rows with hard disks,\n\
                each disk says that it rotates, and is limited to 120 requests and 150 MB a second in each direction. The guest then reads and writes 5 times a second each.\n\
                These limits give a hard disk's rates, but not the delay of a seek.\n\n\
                Here one disk receives everything. In a larger cluster all disks that may take a copy share the work. At half of the rate below, because a disk also sends, 200 hard\n\
                disks in one room rebuild 16 TB in about 75 minutes. A single one would need five days.",
        script: "FAULTS='rebuild rebuild_on_hard_disks' perf/failures.sh DIR",
    },
    Measurement {
        name: "space",
        title: "The space of a disk in use",
        about: "A minimal Debian 12 on ext4 lives through 30 short days with [erasure coding](admin-guide/erasure-coding.md). Each day begins with a snapshot, and seven are kept. The guest\n\
                then rewrites 3 % of the extents of 64 KiB, all over the disk, with other data of the image. Four fifths of them are the same each day. A day ends when the chunk servers\n\
                have come to rest. The first column is their used space for each byte of the disk and its snapshots. Racks stand for hosts, and `mds.encode.daily_writes` is off.\n\n\
                In the second table, fio keeps 32 requests in flight on the mount of six servers, in five rounds of 4 s. It reads all over a disk of 256 MiB, or writes to one in 32 of its\n\
                extents. The coded disk is measured while each server seals a chunk of another file, and the replicated one without any job.",
        script: "perf/space.sh DIR --together",
    },
    Measurement {
        name: "counts",
        title: "Disk requests, at ten times the size",
        about: "Requests at depth 32 are scattered over an image on one chunk server. The counters of its loop device are read once write-back has ended. The journal is on the same device,\n\
                except for the cold reads. These counts depend little on the machine.",
        script: "for gib in 10 100; do GIB=$gib PASSES=10 perf/store-counts.sh DIR || exit; done",
    },
];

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
    let fact = |line: &str| shell(line, &dir).map(|printed| printed.trim().to_string());
    let machine = fact(
        r#"echo "$(nproc) cores ($(sed -n 's/^model name[^:]*: //p' /proc/cpuinfo | head -n 1)), Linux $(uname -r), $(df --output=fstype DIR | tail -n 1)""#,
    )?;
    let date = fact("date -u +%F")?;
    // What earlier measurements have written does not change the programs.
    let commit = fact(
        "git rev-parse --short HEAD && { git diff --quiet HEAD -- ':!docs' ':!perf/results' || echo with changes; }",
    )?;
    let printed = shell(measurement.script, &dir)?;
    // The scripts describe the machine too.
    let tables = printed
        .lines()
        .filter(|line| !line.starts_with("Kernel "))
        .collect::<Vec<_>>()
        .join("\n")
        .trim()
        .to_string();
    if tables.is_empty() {
        return Err(format!("'{}' printed nothing", measurement.script));
    }
    Ok(Record {
        command: measurement.script.into(),
        machine,
        date,
        commit: commit.replace('\n', " "),
        tables,
    })
}

fn shell(line: &str, dir: &Path) -> Outcome<String> {
    output(command("bash").args(["-c", &line.replace(" DIR", " \"$1\""), "bash"]).arg(dir))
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
        assert_eq!(count(&["disk", "fleet"]), Ok(2));
        assert!(count(&["disk", "typo"]).unwrap_err().contains("'typo' is not a measurement"));
    }
}
