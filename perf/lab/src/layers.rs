//! Where the CPU time of processes goes: samples of `perf record`, sorted into layers by their functions. Also counts
//! system calls and the like (`perf stat`).

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::collections::BTreeMap;
use std::path::Path;
use std::process::{Child, Command, Stdio};

/// Layers, and parts of function names that belong to them. The first match counts, the last layer is for the rest.
/// Samples in the kernel are sorted by all their callers there; those in programs by the innermost function alone, as
/// others are only known of code that keeps frame pointers.
pub const LAYERS: [(&str, &[&str]); 12] = [
    ("checksums", &["crc32fast"]),
    ("FUSE", &["fuse_", "client::fuse"]),
    ("network", &["io_send", "io_recv", "tcp_", "net_rx_action", "sock_", "io_poll_", "inet_"]),
    (
        "disk",
        &[
            "io_read",
            "io_write",
            "io_fsync",
            "iomap",
            "ext4",
            "xfs",
            "blk_",
            "bio_",
            "virtio",
            "nvme",
            "submit_bio",
        ],
    ),
    ("sleeping, waking", &["schedule", "finish_task_switch", "io_cqring_wait", "try_to_wake_up", "hrtimer"]),
    ("journal", &["journal"]),
    ("chunk store", &["engine::store", "engine::cache"]),
    ("replication", &["engine::replication"]),
    ("client", &["client::"]),
    ("frames, wiring", &["engine::node", "CsShard", "wire::"]),
    (
        "ring, buffers, memory",
        &[
            "shards::",
            "base::",
            "io_uring",
            "malloc",
            "free",
            "memmove",
            "memset",
            "syscall",
            "clock_gettime",
        ],
    ),
    ("other", &[]),
];

/// Starts sampling processes.
pub fn record(pids: &[i32], file: &Path) -> Result<Child, String> {
    perf(&["record", "-q", "-g", "-p", &list(pids), "-o", &file.to_string_lossy()])
}

/// The events that are counted, in this order.
pub const COUNTED: [&str; 4] =
    ["raw_syscalls:sys_enter", "context-switches", "sched:sched_wakeup", "cpu-migrations"];

/// Starts counting events of a process, over all its threads.
pub fn count(pid: i32) -> Result<Child, String> {
    perf(&["stat", "-x", ";", "-e", &COUNTED.join(","), "-p", &pid.to_string()])
}

/// The counts, in the order of [`COUNTED`].
pub fn counts(counter: Child) -> Result<[f64; 4], String> {
    let text = end(counter)?;
    let of = |event: &str| {
        let line = text.lines().find(|line| line.split(';').nth(2) == Some(event))?;
        line.split(';').next()?.parse().ok()
    };
    let all = COUNTED.map(of);
    if all.contains(&None) {
        return Err(format!("perf stat counts less than it was asked for (as root?): {}", text.trim()));
    }
    Ok(all.map(Option::unwrap_or_default))
}

/// Ends a started `perf`. Returns its standard error.
pub fn end(perf: Child) -> Result<String, String> {
    // SIGINT makes perf write what it has.
    kill(Pid::from_raw(perf.id() as i32), Signal::SIGINT).map_err(|e| format!("ending perf: {e}"))?;
    let said = perf.wait_with_output().map_err(|e| format!("perf: {e}"))?;
    Ok(String::from_utf8_lossy(&said.stderr).into_owned())
}

fn perf(arguments: &[&str]) -> Result<Child, String> {
    Command::new("perf")
        .args(arguments)
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .spawn()
        .map_err(|e| format!("perf: {e} (apt-get install linux-perf)"))
}

fn list(pids: &[i32]) -> String {
    pids.iter().map(i32::to_string).collect::<Vec<_>>().join(",")
}

/// A function of a sample: whether it is the kernel's, and its name.
pub type Function<'a> = (bool, &'a str);

pub struct Sample<'a> {
    pub pid: i32,
    /// What the process was doing, the outermost function first.
    pub stack: Vec<Function<'a>>,
}

/// The samples in a file as text, for [`samples`].
pub fn script(file: &Path) -> Result<String, String> {
    let script = Command::new("perf")
        .args(["script", "--no-inline", "-F", "pid,ip,sym", "-i"])
        .arg(file)
        .output()
        .map_err(|e| format!("perf script: {e}"))?;
    Ok(String::from_utf8_lossy(&script.stdout).into_owned())
}

/// Each begins with a line with the process; then come the functions, the innermost first.
pub fn samples(script: &str) -> Vec<Sample<'_>> {
    script
        .split("\n\n")
        .filter_map(|sample| {
            let (pid, functions) = sample.trim_start().split_once('\n')?;
            let stack = functions.lines().rev().map(function).collect();
            Some(Sample { pid: pid.trim().parse().ok()?, stack })
        })
        .collect()
}

/// Reads `ADDRESS NAME`, and leaves out the hash that ends names of our own code.
fn function(line: &str) -> Function<'_> {
    let (address, name) = line.trim().split_once(' ').unwrap_or_default();
    let hash = |end: &str| end.len() == 16 && end.bytes().all(|b| b.is_ascii_hexdigit());
    let name = name.rsplit_once("::h").filter(|(_, end)| hash(end)).map_or(name, |(name, _)| name);
    (address.len() == 16, name) // Addresses of programs are shorter.
}

/// The place in [`LAYERS`] of what a process was doing.
pub fn layer(stack: &[Function]) -> usize {
    let inner = stack.iter().rposition(|(in_kernel, _)| !in_kernel).unwrap_or(0);
    let fits = |names: &[&str]| {
        stack[inner..].iter().any(|(_, function)| names.iter().any(|name| function.contains(name)))
    };
    LAYERS.iter().position(|(_, names)| fits(names)).unwrap_or(LAYERS.len() - 1)
}

/// The shares of all samples, the largest first. Each list adds up to 1.
pub struct Shares {
    pub layers: Vec<(String, f64)>,
    /// By the innermost function.
    pub functions: Vec<(String, f64)>,
}

pub fn shares(samples: &[Sample]) -> Result<Shares, String> {
    if samples.is_empty() {
        return Err("perf has no sample: is it allowed (as root, kernel.perf_event_paranoid)?".into());
    }
    let (mut layers, mut functions) = (BTreeMap::new(), BTreeMap::new());
    for Sample { stack, .. } in samples {
        *layers.entry(LAYERS[layer(stack)].0).or_default() += 1;
        *functions.entry(stack.last().map_or("?", |(_, name)| *name)).or_default() += 1;
    }
    let sorted = |counts: BTreeMap<&str, u32>| {
        let share = |(name, count): (&str, u32)| (name.to_string(), f64::from(count) / samples.len() as f64);
        let mut shares: Vec<_> = counts.into_iter().map(share).collect();
        shares.sort_by(|a, b| b.1.total_cmp(&a.1));
        shares
    };
    Ok(Shares { layers: sorted(layers), functions: sorted(functions) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn samples_are_sorted_by_what_the_kernel_works_for() {
        let layer = |stack: &[Function]| LAYERS[layer(stack)].0;
        assert_eq!(layer(&[(true, "tcp_v4_rcv"), (true, "_raw_spin_unlock")]), "network");
        assert_eq!(layer(&[(true, "blk_finish_plug"), (true, "iowrite16")]), "disk");
        assert_eq!(layer(&[(false, "syscall"), (true, "io_read"), (true, "fuse_direct_io")]), "FUSE");
        assert_eq!(layer(&[(false, "shards::journal::Journal::pump")]), "journal");
        // Programs: by the innermost function alone.
        assert_eq!(layer(&[(false, "crc32fast::calculate"), (false, "something_else")]), "other");
    }

    #[test]
    fn samples_are_read() {
        let script = "29 \n\tffffffff815e6430 iowrite16\n\t  55aa shards::ring::Ring::turn::h0123456789abcdef\n\n\
                      30 \n\t  55aa core::hash::of\n\n";
        let samples = samples(script);
        assert_eq!(samples[0].stack, [(false, "shards::ring::Ring::turn"), (true, "iowrite16")]);
        assert_eq!((samples[1].pid, &samples[1].stack[..]), (30, &[(false, "core::hash::of")][..]));
    }
}
