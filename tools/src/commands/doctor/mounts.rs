//! Mounts of clusters on this host: is the process behind each alive, and does it answer.

use super::finding::Finding;
use shards::host::Mount;
use std::io::Read;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

/// Longer than an election takes.
const ANSWER_WITHIN: Duration = Duration::from_secs(5);

pub fn check(etc: &Path) -> Vec<Finding> {
    let mounts = shards::host::mounts();
    // Of several mounts at one place, the last covers the others.
    let is_on_top =
        |(at, mount): &(usize, &Mount)| mounts[at + 1..].iter().all(|later| later.dir != mount.dir);
    let ours = mounts.iter().enumerate().filter(is_on_top).map(|(_, m)| m).filter(|m| belongs_to(m, etc));
    let probes: Vec<_> = ours.map(|mount| (mount, probe(&mount.dir))).collect();
    let deadline = Instant::now() + ANSWER_WITHIN;
    probes.into_iter().map(|(mount, probe)| judge(mount, probe, deadline)).collect()
}

/// A host may have several directories of settings, each with its own clusters. Those of `pstorage local` all have the
/// same name, and their mounts are beside their settings.
pub fn belongs_to(mount: &Mount, etc: &Path) -> bool {
    let Some(source) = mount.source.strip_prefix("pstorage://") else { return false };
    let cluster = source.split('/').next().unwrap_or(source);
    let is_beside =
        etc.canonicalize().is_ok_and(|etc| etc.parent().is_some_and(|top| mount.dir.starts_with(top)));
    etc == Path::new("/etc/pstorage")
        || is_beside
        || cluster != "local" && etc.join("clusters").join(cluster).exists()
}

/// `statfs` is never answered from the kernel's cache. It runs in a process of its own, because a thread that waits for a
/// mount that hangs would keep this program from exiting.
fn probe(dir: &Path) -> std::io::Result<Child> {
    let mut stat = Command::new("stat");
    stat.args(["-f", "--"]).arg(dir).env("LC_ALL", "C");
    stat.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::piped()).spawn()
}

fn judge(mount: &Mount, probe: std::io::Result<Child>, deadline: Instant) -> Finding {
    let dir = mount.dir.display().to_string();
    let mut probe = match probe {
        Ok(probe) => probe,
        Err(e) => return Finding::unknown("mount", dir, format!("can't run stat: {e}"), "install coreutils"),
    };
    while matches!(probe.try_wait(), Ok(None)) && Instant::now() < deadline {
        std::thread::sleep(Duration::from_millis(5));
    }
    let Ok(Some(status)) = probe.try_wait() else {
        let _ = probe.kill(); // It may have ended meanwhile.
        let found = format!("no answer within {} s", ANSWER_WITHIN.as_secs());
        let todo =
            "check that its cluster has a master (pstorage health), and that pstorage-mount is not stopped";
        return Finding::error("mount", dir, found, todo);
    };
    let mut said = String::new();
    probe.stderr.take().map(|mut stderr| stderr.read_to_string(&mut said));
    match said.trim().rsplit(": ").next().unwrap_or_default() {
        _ if status.success() => Finding::ok("mount", dir, "answers"),
        "Transport endpoint is not connected" | "Socket not connected" => {
            let todo = format!("run 'umount -l {}', and mount it again", shards::output::one_line(&dir));
            Finding::error("mount", dir, "dead: its pstorage-mount has exited", todo)
        }
        "Permission denied" => {
            Finding::unknown("mount", dir, "this user may not use it", "run doctor as its owner")
        }
        why => Finding::error("mount", dir, why, "see the log of its pstorage-mount"),
    }
}
