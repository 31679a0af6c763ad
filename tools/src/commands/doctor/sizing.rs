//! What the chunk servers take of this host: cores, ports and memory. Servers keep the settings that they were made with, so
//! these checks say what differs from the defaults for this host.

use super::finding::Finding;
use super::tree::Tree;
use crate::Context;
use crate::commands::cores::{ALL_CORES_FILE, Host, List, SSD_SHARDS};
use crate::commands::{services, topology};
use crate::tables::human;
use engine::control::CsControl;
use engine::drives::sysfs;
use engine::memory::{self, HostMemory};
use engine::ports::{self, PORTS};
use shards::device::Device;
use shards::plural;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};

/// What the system needs beside its chunk servers.
const SYSTEM_BYTES: u64 = 512 << 20;
/// Kubernetes takes these on all addresses of a node by a packet filter, without binding them.
const NODE_PORTS: RangeInclusive<u16> = 30_000..=32_767;

struct Server {
    dir: PathBuf,
    control: CsControl,
    is_flash: bool,
    /// Of its disk.
    node: Option<u16>,
    ports: Vec<u16>,
}

impl Server {
    fn name(&self) -> String {
        format!("CS in {}", self.dir.display())
    }

    fn configure(&self, option: &str) -> String {
        format!("stop it, run 'pstorage configure-cs -r {} {option}', and start it", self.dir.display())
    }
}

pub fn check(tree: &Tree, context: &Context) -> Vec<Finding> {
    let server = |(dir, control): (PathBuf, CsControl)| Server {
        is_flash: Device::below(&dir).is_flash() == Some(true),
        node: sysfs::numa_node(&sysfs::below(&dir)),
        ports: ports::kept(&dir),
        dir,
        control,
    };
    let servers: Vec<Server> = services::chunk_servers(context).into_iter().map(server).collect();
    let mut findings = Vec::new();
    let budget_file = context.etc.join(memory::FILE);
    let host_memory = HostMemory::read(&context.etc).unwrap_or_else(|why| {
        let todo = "write a size such as 64G into it, or a part of the memory such as 25%, or delete it";
        findings.push(Finding::warning("caches", "", why.to_string(), todo));
        HostMemory::by_default(&context.etc)
    });
    findings.push(enough_memory(tree, &host_memory, &servers));
    if servers.is_empty() {
        return findings;
    }
    findings.push(caches(&host_memory, &servers, &budget_file));
    let host = Host::with(context, servers.iter().map(|server| &server.control));
    let host = Host { threads: topology::threads(&topology::available()), ..host };
    findings.push(pinned_threads(&host, &context.etc));
    findings.extend(servers.iter().filter_map(|server| cores_of(server, &servers, &host)));
    findings.extend(servers.iter().filter_map(|server| shards_of(server, &host)));
    findings.extend(ports_of(tree, &servers));
    findings
}

fn cache_bytes(memory: &HostMemory, servers: &[Server]) -> u64 {
    servers.iter().map(|server| memory.caches_of(&server.control).bytes()).fold(0, u64::saturating_add)
}

fn enough_memory(tree: &Tree, memory: &HostMemory, servers: &[Server]) -> Finding {
    let total = memory.total_bytes;
    let Some(available) = tree.number_of("proc/meminfo", "MemAvailable").map(|kib| kib << 10) else {
        return Finding::unknown("memory", "", "its size is not reported by the kernel", "");
    };
    let others = servers.iter().map(|server| memory::other_bytes_of(&server.control));
    let needed = others.fold(cache_bytes(memory, servers), u64::saturating_add);
    if total < needed.saturating_add(SYSTEM_BYTES) {
        let servers = plural(servers.len(), "chunk server");
        let found = format!("{} in total, and up to {} for {servers}", human(total), human(needed));
        return Finding::warning("memory", "", found, "add memory, or move chunk servers to other hosts");
    }
    let mut found = format!("{} of {} available", human(available), human(total));
    if !servers.is_empty() {
        found += &format!("; chunk servers take up to {}", human(needed));
    }
    if available < SYSTEM_BYTES / 2 {
        let todo = "find out what uses the memory: if it runs out, the kernel may kill servers";
        return Finding::warning("memory", "", found, todo);
    }
    Finding::ok("memory", "", found)
}

fn caches(memory: &HostMemory, servers: &[Server], budget_file: &Path) -> Finding {
    let bytes = cache_bytes(memory, servers);
    let found = format!("up to {}, and the host's budget is {}", human(bytes), human(memory.budget_bytes()));
    if bytes <= memory.budget_bytes() {
        return Finding::ok("caches", "", found);
    }
    let mut todo = format!("write a larger budget into {}", budget_file.display());
    let largest = servers.iter().max_by_key(|server| server.control.map_cache_bytes);
    if let Some(server) = largest.filter(|server| server.control.map_cache_bytes.is_some()) {
        todo += &format!(
            ", or let CS#{} follow the budget: {}",
            server.control.id,
            server.configure("--map-cache auto")
        );
    }
    Finding::warning("caches", "", found, todo)
}

fn pinned_threads(host: &Host, etc: &Path) -> Finding {
    let found =
        format!("{} of {} have a pinned shard", host.pinned.len(), plural(host.threads.len(), "thread"));
    if host.pinned.len() <= host.limit() {
        return Finding::ok("cores", "", found);
    }
    let todo = format!(
        "leave half of them to guests: stop one server at a time, run 'pstorage configure-cs -r DIR --cores any', and start \
         it. If this host runs no guests, run 'touch {}'",
        etc.join(ALL_CORES_FILE).display()
    );
    Finding::warning("cores", "", found, todo)
}

fn cores_of(server: &Server, all: &[Server], host: &Host) -> Option<Finding> {
    let own = &server.control.cores;
    let thread = |number: u16| host.threads.iter().find(|thread| thread.number == number);
    let node = server.node.filter(|node| host.threads.iter().any(|thread| thread.node == Some(*node)));
    let others = || all.iter().filter(|other| other.dir != server.dir);
    let fault = |&core: &u16| {
        let Some(thread) = thread(core) else {
            return Some(format!("this host has no core {core}, so the shards run on any"));
        };
        if let Some(other) = others().find(|other| other.control.cores.contains(&core)) {
            return Some(format!("it shares core {core} with CS#{}", other.control.id));
        }
        let (of_disk, of_core) = node.zip(thread.node).filter(|(of_disk, of_core)| of_disk != of_core)?;
        Some(format!("its disk is on NUMA node {of_disk}, but core {core} is on node {of_core}"))
    };
    let found = own.iter().find_map(fault)?;
    let mut without = Host { pinned: Default::default(), shards: 0, ..host.clone() };
    others().for_each(|other| without.add(other.control.shards, &other.control.cores));
    let better = without.free_cores(server.control.shards.into(), node);
    // The next proposal depends on this change.
    let todo = server.configure(&format!("--cores {better}")) + "; then run doctor again";
    Some(Finding::warning("cores", server.name(), found, todo))
}

fn shards_of(server: &Server, host: &Host) -> Option<Finding> {
    let CsControl { id, shards, .. } = server.control;
    (server.is_flash && shards == 1 && host.usual_ssd_shards() == SSD_SHARDS).then(|| {
        let found =
            format!("one shard limits its SSD to the speed of one core; a new server gets {SSD_SHARDS}");
        let todo = format!(
            "if it is too slow, make it anew: 'pstorage remove-disk {id}', then 'add-disk DEVICE --wipe'"
        );
        Finding::warning("shards", server.name(), found, todo)
    })
}

fn ports_of(tree: &Tree, servers: &[Server]) -> Vec<Finding> {
    let setting = |name: &str| tree.text(&format!("proc/sys/net/ipv4/{name}")).unwrap_or_default();
    let outgoing: Vec<u16> =
        setting("ip_local_port_range").split_whitespace().filter_map(|port| port.parse().ok()).collect();
    let reserved = setting("ip_local_reserved_ports");
    let is_reserved = |port: u16| {
        reserved.split(',').any(|range| {
            let (first, last) = range.split_once('-').unwrap_or((range, range));
            first.parse().is_ok_and(|first: u16| first <= port)
                && last.parse().is_ok_and(|last: u16| port <= last)
        })
    };
    let is_outgoing = |port: &&u16| {
        matches!(outgoing[..], [first, last] if (first..=last).contains(port)) && !is_reserved(**port)
    };
    let range = format!("{}-{}", PORTS.start, PORTS.end - 1);
    let mut findings = Vec::new();
    for server in servers {
        let old = || server.ports.iter().filter(|port| !PORTS.contains(port));
        let of_kubernetes =
            old().find(|port| NODE_PORTS.contains(port)).map(|port| (port, "Kubernetes gives to services"));
        let risk = of_kubernetes.or(old().find(is_outgoing).map(|port| (port, "outgoing connections take")));
        findings.extend(risk.map(|(port, whose)| {
            let todo = format!(
                "stop it, delete {}/shard-*/{}, and start it: it then takes ports of {range}",
                server.dir.display(),
                ports::FILE
            );
            Finding::warning("ports", server.name(), format!("port {port} is among those that {whose}"), todo)
        }));
    }
    let mut all: Vec<u16> = servers.iter().flat_map(|server| server.ports.iter().copied()).collect();
    all.sort_unstable();
    if let Some(port) = all.iter().filter(|port| PORTS.contains(port)).find(is_outgoing) {
        let found = format!("an outgoing connection can take port {port} while its server is stopped");
        let todo = format!("add {range} to net.ipv4.ip_local_reserved_ports in /etc/sysctl.d");
        findings.push(Finding::warning("ports", "", found, todo));
    }
    if findings.is_empty() && !all.is_empty() {
        findings.push(Finding::ok("ports", "", format!("shards listen on {}", List(all))));
    }
    findings
}

#[cfg(test)]
mod tests {
    use super::super::finding::Verdict::{Ok, Warning};
    use super::super::tree::tests::Machine;
    use super::*;
    use crate::commands::cores;

    const GIB: u64 = 1 << 30;

    /// On an SSD of 8 TiB at node 0.
    fn server(id: u32, shards: u16, cores: &str) -> Server {
        let control = serde_json::json!({
            "format": 3, "service": "cs", "cluster": "c", "id": id, "host_id": ([0u8; 16]), "tier": 0, "shards": shards,
            "cores": cores::parse(cores).unwrap().0, "ip": "127.0.0.1", "capacity_bytes": 8192 * GIB, "journal_bytes": GIB,
        });
        let control = serde_json::from_value(control).unwrap();
        Server { dir: format!("/cs{id}").into(), control, is_flash: true, node: Some(0), ports: Vec::new() }
    }

    fn large_host(servers: &[Server]) -> Host {
        let mut host = Host {
            threads: topology::of_large_host(),
            pinned: Default::default(),
            shards: 0,
            has_all_cores: false,
        };
        servers.iter().for_each(|server| host.add(server.control.shards, &server.control.cores));
        host
    }

    #[test]
    fn a_host_whose_first_ssds_took_all_cores_is_told_what_to_change() {
        let servers = [server(1, 60, "0-59"), server(2, 60, "60-119"), server(3, 1, "any")];
        let host = large_host(&servers);
        let found = pinned_threads(&host, Path::new("/etc")).to_string();
        assert!(found.contains("[WARN] cores: 120 of 128") && found.contains("/etc/all-cores"), "{found}");
        assert_eq!(servers.each_ref().map(|server| shards_of(server, &host).is_some()), [false, false, true]);
        assert_eq!(pinned_threads(&Host { has_all_cores: true, ..host }, Path::new("/etc")).verdict, Ok);
    }

    #[test]
    fn cores_that_are_far_shared_or_missing_get_better_ones() {
        for (cores, says) in
            [("40-43", "core 40 is on node 1"), ("4-7", "core 4 with CS#1"), ("200", "no core 200")]
        {
            let servers = [server(1, 4, "1-4"), server(2, 4, cores), server(3, 4, "9-12")];
            let host = large_host(&servers);
            let found = cores_of(&servers[1], &servers, &host).unwrap().to_string();
            assert!(found.contains(says) && found.contains("-r /cs2 --cores 5-8'"), "{found}");
            assert_eq!(cores_of(&servers[2], &servers, &host), None);
        }
    }

    #[test]
    fn memory_is_counted_with_the_caches_that_the_servers_take() {
        let machine = Machine::with(&[("proc/meminfo", "MemAvailable:  4000000 kB\n")]);
        let mut servers: Vec<Server> = (1..=12).map(|id| server(id, 4, "any")).collect();
        let verdicts = |gib: u64, servers: &[Server]| {
            let memory = HostMemory { total_bytes: gib * GIB, set_bytes: None, servers: servers.len() };
            [enough_memory(&machine.tree, &memory, servers), caches(&memory, servers, Path::new("/etc"))]
                .map(|finding| finding.verdict)
        };
        assert_eq!([verdicts(256, &servers), verdicts(13, &servers)], [[Ok, Ok], [Warning, Ok]]);
        servers[3].control.map_cache_bytes = Some(8 * GIB);
        assert_eq!(verdicts(256, &servers), [Ok, Warning]);
        machine.set("proc/meminfo", "MemAvailable:  4000 kB\n");
        assert_eq!(verdicts(256, &[]), [Warning, Ok]);
    }

    #[test]
    fn ports_that_others_can_take_are_named() {
        let found = |ports: &[u16], outgoing: &str, reserved: &str| {
            let machine = Machine::with(&[
                ("proc/sys/net/ipv4/ip_local_port_range", outgoing),
                ("proc/sys/net/ipv4/ip_local_reserved_ports", reserved),
            ]);
            let all = ports_of(&machine.tree, &[Server { ports: ports.into(), ..server(1, 2, "any") }]);
            all.iter().map(ToString::to_string).collect::<String>()
        };
        let usual = "32768\t60999";
        for (ports, outgoing, reserved, says) in [
            (&[23001, 23000, 29999][..], usual, "", "[ OK ] ports: shards listen on 23000-23001,29999"),
            (&[20000, 31000], usual, "31000", "port 31000 is among those that Kubernetes"),
            (&[40000], usual, "", "delete /cs1/shard-*/port"),
            (&[23000], "1024\t65535", "80", "add 23000-23999 to net.ipv4.ip_local_reserved_ports"),
            (&[23000], "1024\t65535", "80,23000-23999", "[ OK ]"),
        ] {
            let found = found(ports, outgoing, reserved);
            assert!(found.contains(says), "{found}");
        }
    }
}
