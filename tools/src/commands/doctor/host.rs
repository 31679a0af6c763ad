//! The machine and what runs on it: kernel, clock, memory, rights, key files, services.

use super::finding::{Finding, Verdict};
use super::tree::Tree;
use crate::commands::services::{self, Service};
use crate::tables::human;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use wire::auth::KEY_FILE;

const LEAST_KERNEL: (u32, u32) = (6, 1);
/// Names of processes that keep the clock right, as the kernel shows them: 15 characters at most.
const TIME_SERVICES: [&str; 6] = ["chronyd", "ntpd", "systemd-timesyn", "ntp-daemon", "ptp4l", "phc2sys"];
/// Clock sources that need a system call, or are even slower.
const SLOW_CLOCKS: [&str; 5] = ["hpet", "acpi_pm", "pit", "jiffies", "refined-jiffies"];
/// Memory that the shards of a chunk server want to lock for disk transfers.
const LOCKED_BYTES: u64 = 64 << 20;
/// The bit of a process's capabilities that frees it from the limit on locked memory.
const CAP_IPC_LOCK: u64 = 1 << 14;

/// What was tried on this host: settings don't show all that forbids something, such as a container's seccomp profile.
pub struct Trials {
    ring: Result<(), String>,
    fuse: std::io::Result<()>,
}

impl Trials {
    pub fn run() -> Trials {
        let fuse = std::fs::File::options().read(true).write(true).open("/dev/fuse").map(drop);
        Trials { ring: shards::ring::try_ring().map_err(|e| e.to_string()), fuse }
    }
}

/// Checks that do not depend on servers.
pub fn check(tree: &Tree, trials: &Trials) -> Vec<Finding> {
    let ring = match (io_uring(tree), &trials.ring) {
        // If the setting forbids it, that explains the failure.
        (by_setting, Err(why)) if by_setting.verdict != Verdict::Error => {
            let todo = "allow io_uring for this user and, in a container, in its seccomp profile";
            Finding::error("io_uring", "", format!("servers and mounts can't start: {why}"), todo)
        }
        (by_setting, _) => by_setting,
    };
    let fuse = match &trials.fuse {
        Err(e) if tree.exists("dev/fuse") => {
            let todo = "for mounts on this host: run as root, and in a container allow the device";
            Finding::warning(
                "fuse",
                "",
                format!("/dev/fuse can't be opened: {}", shards::text::cause(e)),
                todo,
            )
        }
        _ => fuse(tree),
    };
    vec![kernel(tree, trials), ring, time_service(tree), clock_source(tree), fuse]
}

/// Distributions backport what is needed, as RHEL 9 does to Linux 5.14. So the number only explains a failed trial.
fn kernel(tree: &Tree, trials: &Trials) -> Finding {
    let Some(release) = tree.text("proc/sys/kernel/osrelease") else {
        return Finding::unknown("kernel", "", "unknown version", "see 'uname -r'");
    };
    let mut numbers = release.split(|c: char| !c.is_ascii_digit()).map_while(|n| n.parse::<u32>().ok());
    let (least_major, least_minor) = LEAST_KERNEL;
    match (numbers.next(), numbers.next()) {
        _ if trials.ring.is_ok() => Finding::ok("kernel", "", release),
        (Some(major), Some(minor)) if (major, minor) >= LEAST_KERNEL => Finding::ok("kernel", "", release),
        _ if io_uring(tree).verdict != Verdict::Ok => {
            let found = format!("Linux {release} can't be tried while io_uring is not allowed");
            Finding::unknown("kernel", "", found, "allow it, and run doctor again")
        }
        (Some(_), Some(_)) => Finding::error(
            "kernel",
            "",
            format!("Linux {release} is too old: it lacks the needed features of io_uring"),
            format!("install Linux {least_major}.{least_minor} or newer"),
        ),
        _ => Finding::unknown("kernel", "", format!("unexpected version '{release}'"), ""),
    }
}

fn io_uring(tree: &Tree) -> Finding {
    let at = "run 'sysctl kernel.io_uring_disabled=0', and put this setting into /etc/sysctl.d";
    match tree.number("proc/sys/kernel/io_uring_disabled") {
        // Kernels before 6.6 have no such switch.
        None | Some(0) => Finding::ok("io_uring", "", "allowed"),
        Some(1) => Finding::warning(
            "io_uring",
            "",
            "allowed only for root and kernel.io_uring_group, but the package's servers run as pstorage",
            at,
        ),
        Some(_) => Finding::error("io_uring", "", "disabled: servers and mounts can't start", at),
    }
}

fn time_service(tree: &Tree) -> Finding {
    let is_process = |name: &String| name.bytes().all(|b| b.is_ascii_digit());
    let mut names = tree.names("proc").into_iter().filter(is_process);
    let found = names.find_map(|pid| {
        let name = tree.text(&format!("proc/{pid}/comm"))?;
        TIME_SERVICES.contains(&name.as_str()).then_some(name)
    });
    match found {
        None => Finding::warning(
            "time service",
            "",
            "no time service is running",
            "install chrony: files, the event log and licenses depend on the clocks of the hosts",
        ),
        Some(name) if name == "systemd-timesyn" && !tree.exists("run/systemd/timesync/synchronized") => {
            Finding::warning(
                "time service",
                "",
                "systemd-timesyncd runs, but has not reached a time server",
                "'timedatectl timesync-status' shows which one it uses",
            )
        }
        Some(name) => Finding::ok("time service", "", format!("{name} runs")),
    }
}

fn clock_source(tree: &Tree) -> Finding {
    match tree.text("sys/devices/system/clocksource/clocksource0/current_clocksource") {
        None => Finding::unknown("clock source", "", "not reported by the kernel", ""),
        Some(name) if SLOW_CLOCKS.contains(&name.as_str()) => Finding::warning(
            "clock source",
            "",
            format!("{name}: reading the clock takes a microsecond or more"),
            "find out why the kernel does not use the processor's clock (dmesg | grep -i clocksource)",
        ),
        Some(name) => Finding::ok("clock source", "", name),
    }
}

fn fuse(tree: &Tree) -> Finding {
    if tree.exists("dev/fuse") {
        Finding::ok("fuse", "", "/dev/fuse can be opened")
    } else {
        Finding::unknown("fuse", "", "there is no /dev/fuse", "for mounts on this host: modprobe fuse")
    }
}

/// The keys of clusters are for root alone.
pub fn keys(etc: &Path) -> Vec<Finding> {
    let clusters = std::fs::read_dir(etc.join("clusters")).into_iter().flatten().flatten();
    let mut files: Vec<_> = clusters.map(|cluster| cluster.path().join(KEY_FILE)).collect();
    files.sort();
    let of = |file: &std::path::PathBuf| {
        let mode = std::fs::metadata(file).ok()?.permissions().mode() & 0o777;
        let shown = file.display().to_string();
        if mode & 0o077 == 0 {
            return Some(Finding::ok("key file", shown, "only its owner can read it"));
        }
        let todo = format!(
            "chmod 600 {shown}; if someone may have read it, authenticate again (auth-node) and remove the old node \
             (deauth-node)"
        );
        Some(Finding::error("key file", shown, format!("others can read or change it (mode {mode:o})"), todo))
    };
    files.iter().filter_map(of).collect()
}

/// A server that does not run.
fn stopped(service: &Service, list: &Path) -> Finding {
    let path = service.path.display();
    let (found, todo) = match service.in_cluster.as_str() {
        "removed" | "dropped" => (
            format!("no longer a member of cluster '{}'", service.cluster),
            format!("delete {path} if you need nothing in it, and remove its line from {}", list.display()),
        ),
        services::NOT_KNOWN => (
            format!(
                "cluster '{}' does not know {}#{}",
                service.cluster,
                service.service.to_uppercase(),
                service.id
            ),
            "keep its data, unless you have removed this server: the metadata servers may have been restored from \
             an old copy, or it belongs to another cluster with this name"
                .into(),
        ),
        _ => {
            let start = services::start_command(&service.service, &service.path);
            ("not running".into(), format!("start it: {start}"))
        }
    };
    Finding::warning("service", name_of(service), found, todo)
}

pub fn name_of(service: &Service) -> String {
    format!("{} in {}", service.service.to_uppercase(), service.path.display())
}

/// Whether a server that was made here runs, with the installed program, and with the rights it needs. `list`: the file
/// that names it.
pub fn service(tree: &Tree, service: &Service, list: &Path) -> Vec<Finding> {
    let name = name_of(service);
    match service.status.as_str() {
        "running" => {}
        "stopped" => return vec![stopped(service, list)],
        _ => {
            let found = format!("{} can't be read", service.path.join("control.json").display());
            let todo = format!(
                "is its disk mounted? If the server is permanently lost, remove its line from {}",
                list.display()
            );
            return vec![Finding::error("service", service.path.display().to_string(), found, todo)];
        }
    }
    let mut findings = Vec::new();
    let program = tree.link(&format!("proc/{}/exe", service.pid));
    if program.is_some_and(|path| path.to_string_lossy().ends_with(" (deleted)")) {
        let found = "still runs the old binary, which has been replaced";
        findings.push(Finding::warning("service", name.clone(), found, "restart it, one server at a time"));
    } else {
        findings.push(Finding::ok("service", name.clone(), format!("running (process {})", service.pid)));
    }
    if service.service == "cs" {
        findings.push(memlock(tree, service.pid, name));
    }
    findings
}

/// Whether a chunk server may lock its buffers in memory.
fn memlock(tree: &Tree, pid: u32, name: String) -> Finding {
    let status = tree.text(&format!("proc/{pid}/status")).unwrap_or_default();
    let capabilities = status.lines().find_map(|line| line.strip_prefix("CapEff:"));
    let capabilities = capabilities.and_then(|hex| u64::from_str_radix(hex.trim(), 16).ok()).unwrap_or(0);
    if capabilities & CAP_IPC_LOCK != 0 {
        return Finding::ok("memlock", name, "unlimited (CAP_IPC_LOCK)");
    }
    let limits = tree.text(&format!("proc/{pid}/limits")).unwrap_or_default();
    let limit = limits.lines().find_map(|line| line.strip_prefix("Max locked memory"));
    match limit.and_then(|limits| limits.split_whitespace().next()) {
        None => Finding::unknown("memlock", name, "its limit can't be read", "run doctor as root"),
        Some("unlimited") => Finding::ok("memlock", name, "unlimited"),
        Some(bytes) => match bytes.parse::<u64>() {
            Ok(bytes) if bytes < LOCKED_BYTES => Finding::warning(
                "memlock",
                name,
                format!("it may lock {} of the {} that it can use", human(bytes), human(LOCKED_BYTES)),
                "set LimitMEMLOCK=infinity in its service (or ulimit -l unlimited): disk transfers then need less CPU",
            ),
            _ => Finding::ok("memlock", name, format!("{bytes} bytes")),
        },
    }
}

#[cfg(test)]
mod tests {

    use super::super::tree::tests::Machine;
    use super::*;

    fn worst(findings: &[Finding]) -> Verdict {
        findings.iter().map(|f| f.verdict).max().expect("something was found")
    }

    fn healthy() -> Machine {
        Machine::with(&[
            ("proc/sys/kernel/osrelease", "6.1.0-18-amd64\n"),
            ("proc/sys/kernel/io_uring_disabled", "0\n"),
            ("proc/1/comm", "systemd\n"),
            ("proc/77/comm", "chronyd\n"),
            ("sys/devices/system/clocksource/clocksource0/current_clocksource", "tsc\n"),
            ("dev/fuse", ""),
        ])
    }

    #[test]
    fn a_good_machine_is_found_good_and_each_fault_is_found() {
        let m = healthy();
        let found = check(&m.tree, &Trials { ring: Ok(()), fuse: Ok(()) });
        assert_eq!(worst(&found), Verdict::Ok, "{found:?}");
        let denied =
            Trials { ring: Err("refused".into()), fuse: Err(std::io::ErrorKind::PermissionDenied.into()) };
        let found = check(&m.tree, &denied);
        assert_eq!([found[1].verdict, found[4].verdict], [Verdict::Error, Verdict::Warning], "{found:?}");
        type Fault = (&'static str, &'static str, fn(&Tree) -> Finding, Verdict, &'static str);
        let faults: [Fault; 5] = [
            ("proc/sys/kernel/io_uring_disabled", "2", io_uring, Verdict::Error, "disabled: servers"),
            ("proc/sys/kernel/io_uring_disabled", "1", io_uring, Verdict::Warning, "run as pstorage"),
            ("proc/77/comm", "sshd", time_service, Verdict::Warning, "chrony"),
            ("proc/77/comm", "systemd-timesyn", time_service, Verdict::Warning, "not reached"),
            (
                "sys/devices/system/clocksource/clocksource0/current_clocksource",
                "hpet",
                clock_source,
                Verdict::Warning,
                "microsecond",
            ),
        ];
        for (file, text, check, verdict, word) in faults {
            let m = healthy();
            m.set(file, text);
            let finding = check(&m.tree);
            assert_eq!(finding.verdict, verdict, "{finding}");
            assert!(finding.to_string().contains(word), "{finding}");
            assert!(!finding.todo.is_empty(), "{finding}");
        }
        m.set("proc/77/comm", "systemd-timesyn");
        m.set("run/systemd/timesync/synchronized", "");
        assert_eq!(time_service(&m.tree).verdict, Verdict::Ok);
        m.remove("dev/fuse");
        assert_eq!(fuse(&m.tree).verdict, Verdict::Unknown);
        m.remove("proc/sys/kernel/io_uring_disabled");
        assert_eq!(io_uring(&m.tree).verdict, Verdict::Ok, "older kernels");
    }

    #[test]
    fn a_kernel_is_judged_by_what_it_can_do() {
        let verdict = |release: &str, disabled: &str, works: bool| {
            let m = healthy();
            m.set("proc/sys/kernel/osrelease", release);
            m.set("proc/sys/kernel/io_uring_disabled", disabled);
            let ring = if works { Ok(()) } else { Err("refused".into()) };
            kernel(&m.tree, &Trials { ring, fuse: Ok(()) }).verdict
        };
        const RHEL_9: &str = "5.14.0-503.el9.x86_64";
        assert_eq!(verdict(RHEL_9, "0", true), Verdict::Ok);
        assert_eq!(verdict(RHEL_9, "2", false), Verdict::Unknown);
        assert_eq!(verdict("5.10.0-9", "0", false), Verdict::Error);
        assert_eq!(verdict("6.1.0", "0", false), Verdict::Ok, "the check of io_uring has the reason");
    }

    #[test]
    fn only_what_a_cluster_has_removed_is_to_be_deleted() {
        let todo = |in_cluster: &str| {
            let service = Service {
                cluster: "pcs1".into(),
                service: "cs".into(),
                id: 3,
                status: "stopped".into(),
                pid: 0,
                in_cluster: in_cluster.into(),
                path: "/srv/cs".into(),
            };
            stopped(&service, Path::new("/etc/pstorage/services")).todo
        };
        assert!(todo("dropped").contains("delete /srv/cs"));
        for said in [services::NOT_KNOWN, "offline", "unknown"] {
            assert!(!todo(said).contains("delete"), "{said}");
        }
    }

    #[test]
    fn locked_memory_is_limited_unless_the_process_is_free_of_limits() {
        let limits = |n: &str| format!("Limit   Soft  Hard  Units\nMax locked memory   {n}   {n}   bytes\n");
        let m = Machine::with(&[
            ("proc/9/limits", &limits("8388608")),
            ("proc/9/status", "CapEff:\t0000000000000000\n"),
        ]);
        assert_eq!(memlock(&m.tree, 9, "".into()).verdict, Verdict::Warning);
        m.set("proc/9/limits", &limits("unlimited"));
        assert_eq!(memlock(&m.tree, 9, "".into()).verdict, Verdict::Ok);
        m.set("proc/9/limits", &limits("8388608"));
        m.set("proc/9/status", "CapEff:\t000001ffffffffff\n");
        assert_eq!(memlock(&m.tree, 9, "".into()).verdict, Verdict::Ok);
    }

    #[test]
    fn keys_are_for_their_owner_alone() {
        let etc = tempfile::tempdir().unwrap();
        let dir = etc.path().join("clusters/pcs1");
        std::fs::create_dir_all(&dir).unwrap();
        assert!(keys(etc.path()).is_empty());
        let file = dir.join(KEY_FILE);
        std::fs::write(&file, "secret").unwrap();
        for (mode, verdict) in [(0o600, Verdict::Ok), (0o640, Verdict::Error), (0o644, Verdict::Error)] {
            std::fs::set_permissions(&file, PermissionsExt::from_mode(mode)).unwrap();
            let found = keys(etc.path());
            assert_eq!(found[0].verdict, verdict, "{mode:o}");
            assert!(!format!("{found:?}").contains("secret"));
        }
    }
}
