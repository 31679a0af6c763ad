//! Where the time of a request went: `trace`, and the logs of mounts and chunk servers about slow requests.

use crate::common::{Cluster, halt, pattern, programs, read, run_command, wait_until, write_synced};
use crate::semantics::figure;
use nix::sys::signal::{Signal, kill};
use serde_json::Value;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

/// Lines of a log about slow requests.
fn slow_lines(log: &str) -> Vec<String> {
    let text = std::fs::read_to_string(log).unwrap_or_default();
    text.lines().filter(|l| l.contains("slow_request")).map(str::to_string).collect()
}

fn us(value: &Value) -> u64 {
    value.as_u64().unwrap_or_else(|| panic!("{value} is no time"))
}

#[test]
fn requests_are_followed_from_the_client_to_every_disk() {
    let c = Cluster::new("tracing");
    let up = ["local", "up", c.root(), "--cs", "3", "--replicas", "3:2", "--capacity", "1G"];
    let pstorage = programs().join("pstorage");
    // With a lower threshold, the other requests on a busy machine could use up the lines that a log allows.
    run_command(Command::new(pstorage).args(up).env("PSTORAGE_SLOW_REQUEST_MS", "1000")).ok();
    c.tolerate_silence();
    let (image, bytes) = (c.mnt("image"), pattern(5, 512));
    write_synced(&image, &bytes);
    c.wait_healthy();

    // Only the primary answers a read.
    let told = c.json(&["trace", "/image", "--size", "64K", "--count", "5"]);
    assert_eq!(told["requests_us"].as_array().unwrap().len(), 5);
    let part = &told["parts"][0];
    let server = &part["servers"][0]["told"];
    assert_eq!(
        (&part["work"], &part["length_bytes"], &server["work"]),
        (&"read".into(), &65536.into(), &"read".into())
    );
    assert_eq!(part["servers"].as_array().unwrap().len(), 1, "{told:#}");
    assert_eq!(part["trace"], server["trace"]);
    assert!(us(&server["store_us"]) > 0 && us(&server["total_us"]) >= us(&server["store_us"]), "{told:#}");
    assert!(us(&part["answered_us"]) >= us(&server["total_us"]), "{told:#}");
    assert!(us(&told["median_us"]) >= us(&part["answered_us"]), "{told:#}");

    // A write involves the disks of all replicas, and changes nothing here.
    let told = c.json(&["trace", "/image", "--write", "--offset", "1M"]);
    let servers = told["parts"][0]["servers"].as_array().unwrap();
    let works: Vec<&Value> = servers.iter().map(|s| &s["told"]["work"]).collect();
    assert_eq!(works, ["write", "store", "store"], "{told:#}");
    let primary = &servers[0]["told"];
    for secondary in &servers[1..] {
        let replicas = primary["replicas_us"].as_array().unwrap();
        let replica = replicas.iter().find(|r| r[0] == secondary["cs"]).unwrap_or_else(|| panic!("{told:#}"));
        assert!(us(&replica[1]) >= us(&secondary["told"]["store_us"]), "{told:#}");
        assert!(us(&primary["total_us"]) >= us(&replica[1]), "{told:#}");
    }
    let text = c.admin(&["trace", "image", "--write", "--count", "3"]);
    assert!(text.contains("the median of 3 requests") && text.contains("us of disk time"), "{text}");
    assert!(read(&image) == bytes);
    // A secondary that stops for a moment makes writes slow. Client and primary log that under the same trace number.
    let story = c.json(&["explain", "/image"]);
    let leader = us(&story["chunks"][0]["primary"]);
    let other = format!("cs{}", (1..=3).find(|n| *n != leader).unwrap());
    let (halted, writes) = (halt(c.pid(&other)), figure(&c, "writes"));
    let slow_write = std::thread::spawn({
        let (image, block) = (image.clone(), bytes[..4096].to_vec());
        move || overwrite(&image, &block)
    });
    wait_until("the write to begin", Duration::from_secs(5), || figure(&c, "writes") > writes);
    std::thread::sleep(Duration::from_secs(2));
    // Not by a child process, which would have the image open and wait for the write.
    kill(halted, Signal::SIGCONT).unwrap();
    slow_write.join().unwrap();
    let mount = slow_lines(&c.dir.path("logs/mount.log"));
    // Take the last one: on a busy machine earlier requests may have been slow too.
    let line = mount.iter().rfind(|l| l.contains("work=write")).unwrap_or_else(|| panic!("{mount:?}"));
    let trace = line.split("trace=").nth(1).and_then(|rest| rest.split(' ').next()).unwrap();
    let primary = slow_lines(&c.dir.path(&format!("cs{leader}/logs/csd.log")));
    let of_it = primary.iter().find(|l| l.contains(&format!("trace={trace} ")));
    let of_it = of_it.unwrap_or_else(|| panic!("{trace}: {primary:?}"));
    assert!(of_it.contains(&format!("CS#{} ", &other[2..])), "{of_it}");
    let remembered = c.json(&["trace", "--slow"]);
    let requests = remembered["requests"].as_array().unwrap();
    assert!(requests.iter().any(|r| r["told"]["trace"] == trace && r["cs"] == leader), "{remembered:#}");
    assert!(c.admin(&["trace", "--slow"]).contains(trace));
    // A file that is open for writing elsewhere is not taken from its holder.
    let open = std::fs::OpenOptions::new().write(true).open(&image).unwrap();
    c.try_admin(&["trace", "/image"]).refused(&["/image"]);
    drop(open);
}

fn overwrite(image: &Path, block: &[u8]) {
    use std::os::unix::fs::{FileExt, OpenOptionsExt};
    // Sent at once: the mount would gather an ordinary write first.
    let mut open = std::fs::OpenOptions::new();
    let file = open.write(true).custom_flags(nix::libc::O_DSYNC).open(image).unwrap();
    file.write_all_at(block, 0).unwrap();
}
