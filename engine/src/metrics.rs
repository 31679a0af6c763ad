//! Metrics of a chunk server for Prometheus, by shard. docs/admin-guide/metrics.md explains them.

use crate::CodingStats;
use crate::store::{DirectStat, MapStat};
use ::metrics::{Figures, Histogram};
use std::time::Duration;
use wire::ShardIndex;
use wire::cs_api::{LatencyStat, Load, Space};

/// Measurements of one shard.
pub struct ShardFigures {
    pub shard: ShardIndex,
    pub load: Load,
    pub replica_write_bytes: u64,
    pub active_primaries: u64,
    pub space: Space,
    pub maps: MapStat,
    pub direct: DirectStat,
    pub coding: CodingStats,
    /// Reads and writes of the store, and requests of clients.
    pub io_times: Histogram,
    pub read_times: Histogram,
    pub write_times: Histogram,
}

pub fn figures(shards: &[ShardFigures]) -> Figures {
    let mut f = Figures::default();
    for figures in shards {
        let shard = figures.shard.0.to_string();
        of_shard(figures, &[("shard", &shard)], &mut f);
    }
    shards::ring::report_traffic(|name, help, labels, count| f.counter(name, help, labels, count));
    f
}

fn of_shard(figures: &ShardFigures, of: &[(&'static str, &str)], f: &mut Figures) {
    let ShardFigures { load, space, maps, direct, coding, io_times, read_times, write_times, .. } = figures;
    f.counter("cs_reads", "Reads of clients", of, load.reads);
    f.counter("cs_writes", "Writes of clients, as primary", of, load.writes);
    f.counter("cs_read_bytes", "Bytes that clients read", of, load.read_bytes);
    f.counter("cs_written_bytes", "Bytes that clients wrote, as primary", of, load.write_bytes);
    let as_secondary = figures.replica_write_bytes;
    f.counter("cs_replica_written_bytes", "Bytes that clients wrote, as secondary", of, as_secondary);
    latency(
        ["cs_io_recent", "cs_io_mean_seconds", "cs_io_max_seconds"],
        [
            "Reads and writes of the store that ended in the last 20 s",
            "Their mean time on this server's disks",
            "Their longest time",
        ],
        &load.io_latency,
        of,
        f,
    );
    latency(
        ["cs_request_recent", "cs_request_mean_seconds", "cs_request_max_seconds"],
        [
            "Requests of clients that ended in the last 20 s",
            "Their mean time, with replication",
            "Their longest time",
        ],
        &load.request_latency,
        of,
        f,
    );
    f.times("cs_io_seconds", "Reads and writes of the store, on this server's disks", of, io_times);
    f.times("cs_read_seconds", "Reads of clients", of, read_times);
    f.times("cs_write_seconds", "Writes of clients, as primary, with replication", of, write_times);
    f.ratio(
        "cs_io_wait_ratio",
        "Part of the last 20 s in which requests waited for the disk",
        of,
        load.io_wait_percent,
    );
    f.gauge("cs_queue_depth", "Requests in progress", of, load.queue_depth.into());
    f.gauge("cs_journal_used_bytes", "Journal in use", of, load.journal_used_bytes);
    f.gauge("cs_journal_size_bytes", "Size of the journal", of, load.journal_total_bytes);
    f.counter("cs_cache_hits", "Extents of 64 KiB read that the read cache answered", of, load.cache_hits);
    f.counter(
        "cs_cache_misses",
        "Extents of 64 KiB read that were not in the read cache",
        of,
        load.cache_misses,
    );
    f.gauge("cs_cache_used_bytes", "Bytes in the read cache", of, load.cached_bytes);
    f.gauge("cs_cache_size_bytes", "Size of the read cache; 0 without one", of, load.cache_total_bytes);
    f.counter("cs_map_misses", "Map pages that had to be loaded, other than for the scrub", of, maps.misses);
    f.counter("cs_map_copy_hits", "Those of them that the copy on the SSD had", of, maps.copy_hits);
    f.gauge("cs_map_cache_used_bytes", "Memory that map pages take", of, maps.used_bytes);
    f.gauge("cs_map_cache_size_bytes", "Memory that they may take", of, maps.size_bytes);
    f.counter(
        "cs_direct_blocks",
        "Blocks of small writes that were written only once",
        of,
        direct.written_blocks,
    );
    f.gauge(
        "cs_remapped_extents",
        "Extents whose blocks are not together",
        of,
        u64::from(direct.remapped_extents),
    );
    f.gauge("cs_scrub_done_bytes", "Bytes verified in this pass of the scrub", of, load.scrubbed_bytes);
    f.gauge("cs_scrub_size_bytes", "Bytes that the pass has to verify", of, load.scrub_total_bytes);
    f.gauge("cs_scrub_passes", "Completed scrub passes since the server was created", of, load.scrub_passes);
    f.counter("cs_checksum_errors", "Checksum errors that the scrub found", of, load.scrub_damaged);
    f.counter("cs_catch_ups", "Returned replicas that were sent only what they lacked", of, load.catch_ups);
    f.counter("cs_catch_up_bytes", "Bytes sent to them", of, load.catch_up_bytes);
    f.counter("cs_full_copies", "Replicas that were copied whole", of, load.full_copies);
    f.counter("cs_full_copy_bytes", "Bytes sent to them", of, load.full_copy_bytes);
    f.counter("cs_sealed_bytes", "Bytes sent to the fragments of new bases", of, coding.sealed_bytes);
    f.counter("cs_overlay_copy_bytes", "Bytes copied from bases to overlays", of, coding.overlay_copy_bytes);
    f.gauge("cs_chunks", "Replicas held", of, space.chunks);
    f.gauge("cs_active_primaries", "Chunks that this shard leads", of, figures.active_primaries);
    f.gauge("cs_space_size_bytes", "Capacity for chunks", of, space.total_bytes);
    f.gauge("cs_space_free_bytes", "Free space for chunks", of, space.free_bytes);
}

fn latency(
    [count, mean, max]: [&'static str; 3],
    helps: [&'static str; 3],
    stat: &LatencyStat,
    of: &[(&'static str, &str)],
    f: &mut Figures,
) {
    f.gauge(count, helps[0], of, stat.operations.into());
    f.seconds(mean, helps[1], of, Duration::from_micros(stat.mean_us.into()));
    f.seconds(max, helps[2], of, Duration::from_micros(stat.max_us.into()));
}
