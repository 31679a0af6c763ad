//! A made-up cluster, for tests.

use wire::mds_api::{
    ChunkCounts, ClientInfo, ClientLoad, ClusterStat, CsInfo, FailureDomain, FsStat, MdsBusy, MdsInfo,
    RepairStat, ReplicaPolicy,
};
use wire::{ClientId, MdsId};

fn server(id: u32) -> CsInfo {
    let json = serde_json::json!({
        "cs": id, "status": "active", "host": format!("host{id}"), "location": format!("r1.1.{}", id % 7),
        "draining": false, "tier": 0, "total_bytes": 100u64 << 30, "free_bytes": u64::from(id) << 20, "replicas": id,
        "shard_addrs": ["127.0.0.1:20000"], "io_latency": {"operations": 9, "mean_us": 1500, "max_us": 4000}, "io_wait_percent": 12,
        "request_latency": {"operations": 3, "mean_us": 2500, "max_us": 5000}, "queue_depth": 3, "flags": "JCD",
        "cache_hits": 0, "cache_misses": 0, "cached_bytes": 0, "cache_total_bytes": 0,
        "read_bytes_per_s": 1 << 20, "write_bytes_per_s": 2 << 20, "read_ops_per_s": 10, "write_ops_per_s": 20,
        "scrubbed_bytes": 0, "scrub_total_bytes": 0, "scrub_passes": 0, "scrub_damaged": 0,
        "catch_ups": 0, "catch_up_bytes": 0, "full_copies": 0, "full_copy_bytes": 0,
    });
    serde_json::from_value(json).expect("a chunk server")
}

/// A cluster with a fault of each kind.
pub fn cluster(servers: u32) -> Box<ClusterStat> {
    let mds = |n: u64| MdsInfo {
        mds: MdsId(n),
        addr: format!("10.0.0.{n}:2510").parse().expect("an address"),
        master: n == 1,
        available: n != 3,
        voter: true,
        commits: 1000 + n,
        uptime_ms: 90_061_000,
        memory_bytes: 64 << 20,
        busy: MdsBusy { cpu_percent: 12, journal_percent: 34 },
    };
    let client = ClientInfo {
        client: ClientId(7),
        host: "vmhost".into(),
        mount_point: "/vms".into(),
        leases: 4,
        load: Some(ClientLoad { write_bytes_per_s: 99 << 20, fsyncs_per_s: 321, ..ClientLoad::default() }),
    };
    Box::new(ClusterStat {
        cluster: "pcs1".into(),
        status: "degraded".into(),
        fs: FsStat {
            total_bytes: 3 << 40,
            free_bytes: 2 << 40,
            used_bytes: 300 << 30,
            available_bytes: 600 << 30,
            files: 9,
            chunks: 99,
        },
        default_policy: ReplicaPolicy { normal: 3, minimum: 2, tier: 0, domain: FailureDomain::Host },
        mds: (1..=3).map(mds).collect(),
        cs: (1..=servers).map(server).collect(),
        clients: vec![client],
        chunks: ChunkCounts { total: 100, healthy: 97, urgent: 3, blocked: 1, ..ChunkCounts::default() },
        repair: RepairStat { waiting: 2, copying: 1, ..RepairStat::default() },
        epoch_uptime_ms: 3_720_000,
        license: "none".into(),
    })
}

/// The health that follows from a made-up cluster.
pub fn health(stat: &ClusterStat) -> wire::mds_api::Health {
    health::judge(stat, &health::Facts::default())
}

/// What a poll of a made-up cluster returns.
pub fn polled(
    stat: crate::Result<Box<ClusterStat>>,
    events: Vec<wire::mds_api::Event>,
) -> crate::poll::PolledState {
    let health = stat.as_deref().map_or_else(|why| health::without_master(why.to_string()), health);
    crate::poll::PolledState {
        stat,
        health,
        outage: None,
        events,
        files: Vec::new(),
        coding: None,
        cost: None,
        sites: None,
    }
}

/// An error with this message.
pub fn error(message: &str) -> crate::Error {
    crate::Error::Refused { status: wire::Status::NotReady, detail: message.into() }
}
