//! A large host: the plans of `add-disk` are those that the guide shows, and a connection lists nothing that grows with it.

use super::{Site, TIMEOUT};
use crate::common::{run_command, skipped, wait_until};
use regex::Regex;
use std::fs;
use std::process::Command;

const GUIDE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/admin-guide/sizing.md");

const AFFINITY: &str = "#define _GNU_SOURCE
#include <sched.h>
int sched_getaffinity(pid_t pid, size_t bytes, cpu_set_t *set) {
    CPU_ZERO_S(bytes, set);
    for (int n = 0; n < 128; n++) CPU_SET_S(n, bytes, set);
    return 0;
}";

/// Covers what the kernel says of the processors and the memory, for this host alone.
const LARGE_HOST: &str = r#"
cd /sys/devices/system && mount -t tmpfs none . && cd "$PWD"
mkdir -p cpu node/node0 node/node1
echo 0-127 >cpu/online; echo 0-31,64-95 >node/node0/cpulist; echo 32-63,96-127 >node/node1/cpulist
seq -f cpu/cpu%g/topology 0 127 | xargs mkdir -p
for n in $(seq 0 127); do echo $((n % 64)),$((n % 64 + 64)) >cpu/cpu$n/topology/thread_siblings_list; done
printf 'MemTotal: 1073741824 kB\nMemAvailable: 200000000 kB\n' >/tmp/meminfo; mount --bind /tmp/meminfo /proc/meminfo
mount -t tmpfs none /sys/dev/block; mkdir /tmp/dev
# The plans name the file system that would be made.
for name in mkfs.xfs xfs_db; do ln -s /bin/false /root/bin/$name; done"#;

/// Lets a loop device stand for `/dev/NAME`, with so many GB.
const DISK: &str = r#"disk() { # DEVICE NAME GB ROTATES NODE
    dir=/tmp/pci$5/$2; mkdir -p $dir/queue; echo $5 >/tmp/pci$5/numa_node
    echo $(($3 * 1000000000 / 512)) >$dir/size; echo $4 >$dir/queue/rotational
    ln -sfn $dir /sys/dev/block/$(stat -c %Hr:%Lr $1); ln -s $1 /tmp/dev/$2
}"#;

/// Runs the guide's command that has this word, and finds the lines below it in the output.
fn assert_as_in_guide(site: &Site, word: &str) {
    let is_it = |line: &&str| line.starts_with("# pstorage add-disk") && line.contains(word);
    let guide = fs::read_to_string(GUIDE).unwrap();
    let mut block = guide.lines().skip_while(|line| !is_it(line)).take_while(|line| *line != "```");
    let command = block.next().expect("the guide has it")[2..].replace("/dev/", "/tmp/dev/");
    let output = site
        .on(1, &format!("LD_PRELOAD=/tmp/affinity.so bash -c '{command}'"))
        .ok()
        .replace("/tmp/dev/", "/dev/");
    let uuid = Regex::new("-(disk|ssd)-[0-9a-f]{8}").unwrap();
    let mut lines = output.lines().map(|line| uuid.replace_all(line, "-$1-"));
    for shown in block.filter(|line| *line != "...") {
        let expected = uuid.replace_all(shown, "-$1-");
        assert!(lines.any(|line| line == expected), "the guide has\n{shown}\nbut the plan is\n{output}");
    }
}

#[test]
fn the_plans_for_a_large_host_are_those_of_the_guide() {
    let Some(site) = Site::new("setup-sizing", 1, 13) else { return };
    site.json(1, "init pcs1 --no-mount --no-volumed");
    let [source, library] = ["/tmp/affinity.c", "/tmp/affinity.so"].map(|path| site.hosts[0].file(path));
    fs::write(&source, AFFINITY).unwrap();
    run_command(Command::new("cc").args(["-shared", "-fPIC", "-o"]).args([library, source])).ok();
    site.on(1, LARGE_HOST).ok();
    let attach = |disk: &dyn Fn(usize) -> String| {
        let lines: Vec<String> = (0..12).map(|n| format!("disk $D{n} {}", disk(n))).collect();
        site.on(1, &format!("{DISK}\n{}", lines.join("\n"))).ok();
    };

    attach(&|n| format!("nvme{n}n1 8000 0 {}", n / 6));
    assert_as_in_guide(&site, "nvme{0..11}n1 --dry-run");
    assert_as_in_guide(&site, "--all-cores");

    attach(&|n| format!("sd{} 16000 1 1", char::from(b'b' + n as u8)));
    site.on(1, &format!("{DISK}\nrm /tmp/dev/nvme*; disk $D12 nvme0n1 3840 0 0")).ok();
    assert_as_in_guide(&site, "--journal");
    site.on(1, "[ ! -e /etc/pstorage/all-cores ]").ok();
}

#[test]
fn a_connection_within_a_host_lists_neither_interfaces_nor_sockets() {
    if Command::new("strace").arg("-V").output().is_err() {
        return skipped("strace is not installed");
    }
    let Some(site) = Site::new("setup-lookups", 1, 0) else { return };
    site.json(1, "init c1 --no-mount --no-volumed");
    site.json(1, "make-cs -r /srv/cs --shards 1 --capacity 256M --journal-size 8M");
    site.hosts[0].start("cs", "exec strace -f -e trace=%network,openat pstorage-csd -r /srv/cs 2>&1");
    wait_until("the server is active", TIMEOUT, || site.servers("active") == [1]);
    let calls = site.hosts[0].said("cs");
    let (_, after) = calls.split_once("@\"pstorage/10.30.100.101:2510").unwrap_or_else(|| panic!("{calls}"));
    assert!(!after.contains("AF_INET, SOCK_STREAM"), "it fell back to TCP: {calls}");
    for unwanted in ["NLM_F_DUMP", "/proc/net/"] {
        assert!(!calls.contains(unwanted), "{unwanted} in {calls}");
    }
}
