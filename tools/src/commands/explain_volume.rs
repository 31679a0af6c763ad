//! The part of `explain FILE` about an attached disk: where it is served, its load, and its slowest recent requests.

use crate::tables::{human, precise_iso_time, table};
use serde_json::{Value, json};
use wire::mds_api::{AttachedVolume, DelayCause, SlowRequest};

/// Its name for programs, the chunk server, and words for people.
fn describe(cause: DelayCause) -> (&'static str, Option<wire::CsId>, String) {
    match cause {
        DelayCause::ChunkServer(cs) => ("chunk-server", Some(cs), format!("the answer of CS#{cs}")),
        DelayCause::Retry(cs) => {
            ("retry", Some(cs), format!("a retry after CS#{cs} had failed or refused it"))
        }
        DelayCause::Limit => ("limit", None, "the disk's iops-limit or bandwidth-limit".into()),
        DelayCause::Metadata => {
            ("metadata", None, "the metadata servers: a new chunk, a map or the lease".into())
        }
        DelayCause::NoSpace => ("no-space", None, "lack of space in the cluster".into()),
        DelayCause::Quota => ("quota", None, "a full quota".into()),
        DelayCause::TooFewServers => {
            ("too-few-servers", None, "too few chunk servers for a new chunk".into())
        }
        DelayCause::OtherRequests => {
            ("other-requests", None, "a write to the same blocks, a snapshot or a resize".into())
        }
    }
}

fn milliseconds(us: u64) -> String {
    format!("{:.2} ms", us as f64 / 1000.0)
}

pub fn to_json(AttachedVolume { host, report, .. }: &AttachedVolume) -> Value {
    let request =
        |&SlowRequest { ended_ms, work, offset_bytes, length_bytes, took_us, cause }: &SlowRequest| {
            let (held_by, cs, _) = describe(cause);
            json!({
                "ended_ms": ended_ms, "work": work, "offset_bytes": offset_bytes, "length_bytes": length_bytes,
                "took_us": took_us, "held_by": held_by, "cs": cs,
            })
        };
    let load = &report.load;
    json!({
        "host": host, "frontend": report.frontend.to_string(), "address": report.address,
        "read_only": report.is_read_only, "in_use": report.is_in_use,
        "reads_per_s": load.per_s.reads, "writes_per_s": load.per_s.writes,
        "read_latency_us": load.read_latency_us, "write_latency_us": load.write_latency_us,
        "throttled_percent": load.throttled_percent, "throttled_ms": load.total_throttled_ms,
        "reads": load.total.reads, "writes": load.total.writes, "errors": load.total_errors,
        "slowest_requests": report.slowest.iter().map(request).collect::<Vec<_>>(),
    })
}

pub fn print(AttachedVolume { host, report, .. }: &AttachedVolume) {
    let (state, load) = (if report.is_in_use { "in use" } else { "no guest" }, &report.load);
    println!();
    println!("Attached on {host} by {} at {}: {state}", report.frontend, report.address);
    if report.is_in_use {
        println!(
            "Load: {} reads/s at {}, {} writes/s at {}, throttled {}% of the time",
            load.per_s.reads,
            milliseconds(load.read_latency_us),
            load.per_s.writes,
            milliseconds(load.write_latency_us),
            load.throttled_percent
        );
    }
    if report.slowest.is_empty() {
        return;
    }
    println!("Slowest requests of the last 10 minutes:");
    let mut rows = table(&["ENDED", "REQUEST", "OFFSET", "LENGTH", "TOOK", "HELD BY"]);
    for request in &report.slowest {
        rows.add_row([
            precise_iso_time(request.ended_ms),
            request.work.to_string(),
            request.offset_bytes.to_string(),
            human(request.length_bytes),
            milliseconds(request.took_us),
            describe(request.cause).2,
        ]);
    }
    crate::print_page(rows);
}
