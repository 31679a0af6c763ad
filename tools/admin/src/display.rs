//! The words and colours for sizes, times and states, which the commands and the dashboard share.

use wire::mds_api::{ChunkCounts, ClusterStat, CsInfo, CsStatus, MdsInfo};

/// State of a row, or of the cluster: its colour.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, serde::Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Mood {
    Good,
    Plain,
    Warn,
    Bad,
}

/// Bytes as people read them.
pub fn human(bytes: u64) -> String {
    let units = ["B", "KB", "MB", "GB", "TB", "PB"];
    let mut value = bytes as f64;
    let mut unit = 0;
    while value >= 1024.0 && unit + 1 < units.len() {
        value /= 1024.0;
        unit += 1;
    }
    if unit == 0 { format!("{bytes}B") } else { format!("{value:.1}{}", units[unit]) }
}

/// `90061` seconds are `1d 1h`.
pub fn duration(seconds: u64) -> String {
    match seconds {
        0..60 => format!("{seconds}s"),
        60..3600 => format!("{}m {}s", seconds / 60, seconds % 60),
        3600..86_400 => format!("{}h {}m", seconds / 3600, seconds / 60 % 60),
        _ => format!("{}d {}h", seconds / 86_400, seconds / 3600 % 24),
    }
}

/// The word for a metadata server's state.
pub fn mds_status(m: &MdsInfo) -> &'static str {
    match (m.available, m.voter) {
        (true, true) => "avail",
        (true, false) => "joining",
        (false, _) => "offline",
    }
}

pub fn mds_mood(m: &MdsInfo) -> Mood {
    match (m.available, m.voter) {
        (true, true) => Mood::Plain,
        (true, false) => Mood::Warn,
        (false, _) => Mood::Bad,
    }
}

/// The word for a chunk server's state.
pub fn cs_status(cs: &CsInfo) -> String {
    match (cs.draining, cs.status) {
        (true, CsStatus::Active) => "draining".into(),
        (true, status) => format!("{status:?}, draining").to_lowercase(),
        (false, status) => format!("{status:?}").to_lowercase(),
    }
}

pub fn cs_mood(cs: &CsInfo) -> Mood {
    match (cs.status, cs.draining) {
        (CsStatus::Active, false) => Mood::Plain,
        (CsStatus::Active, true) | (CsStatus::Inactive, _) => Mood::Warn,
        _ => Mood::Bad,
    }
}

/// How many chunks are in a state.
#[derive(Clone, Copy, PartialEq, Debug, serde::Serialize)]
pub struct ChunksInState {
    pub state: &'static str,
    pub count: u64,
    /// For a count above 0.
    pub mood: Mood,
    pub meaning: &'static str,
}

/// All states, and what else may be true of a chunk: `stat` relies on the order.
pub fn chunk_states(counts: &ChunkCounts) -> Vec<ChunksInState> {
    let states: [(&str, u64, Mood, &str); 14] = [
        ("healthy", counts.healthy, Mood::Good, "all replicas are in sync and available"),
        ("standby", counts.standby, Mood::Warn, "a replica's server is down, but not offline yet"),
        ("degraded", counts.degraded, Mood::Warn, "too few replicas, but enough for writes"),
        ("urgent", counts.urgent, Mood::Warn, "too few replicas, and one of them is stale"),
        ("blocked", counts.blocked, Mood::Bad, "too few replicas: writes wait, and reads may wait"),
        ("pending", counts.pending, Mood::Warn, "blocked, with a backfill running or queued"),
        ("offline", counts.offline, Mood::Bad, "no replica can be reached: all requests wait"),
        ("replicating", counts.replicating, Mood::Plain, "a replica is being backfilled"),
        ("overcommitted", counts.overcommitted, Mood::Plain, "more replicas than needed"),
        ("deleting", counts.deleting, Mood::Plain, "replicas that servers have yet to delete"),
        ("void", counts.void, Mood::Plain, "allocated for a file, but never written"),
        ("unique", counts.unique, Mood::Plain, "only one replica is in sync"),
        ("misplaced", counts.misplaced, Mood::Warn, "wrong failure domain or tier"),
        ("lossy", counts.lossy, Mood::Bad, "some blocks are lost: reading them fails"),
    ];
    let told = states.into_iter();
    told.map(|(state, count, mood, meaning)| ChunksInState { state, count, mood, meaning }).collect()
}

/// How much of `total_bytes` is used, in percent.
pub fn used_percent(total_bytes: u64, free_bytes: u64) -> u64 {
    (total_bytes.saturating_sub(free_bytes) as f64 * 100.0 / total_bytes.max(1) as f64) as u64
}

pub fn cluster_mood(stat: &ClusterStat) -> Mood {
    match &*stat.status {
        "healthy" => Mood::Good,
        "failure" => Mood::Bad,
        _ => Mood::Warn,
    }
}

pub fn chunks_mood(counts: &ChunkCounts) -> Mood {
    if counts.blocked + counts.offline + counts.lossy > 0 {
        Mood::Bad
    } else if counts.standby + counts.degraded + counts.urgent + counts.misplaced > 0 {
        Mood::Warn
    } else {
        Mood::Good
    }
}
