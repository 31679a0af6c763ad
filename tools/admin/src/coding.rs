//! Questions to the master about coded chunks, and the words that several commands have for the answers.

use crate::Result;
use crate::display::human;
use crate::mds_link::MdsLink;
use shards::plural;
use wire::ChunkId;
use wire::ask;
use wire::coding::{CodedChunk, CodingStat, DESCRIBED_CHUNKS, SpaceCost};

/// Of the cluster. `None` if no chunk is coded, or the master does not tell.
pub fn stat(link: &mut MdsLink) -> Option<CodingStat> {
    link.has_master().then(|| link.ask(ask::GetCodingStat).ok()).flatten().filter(|stat| !stat.is_empty())
}

/// Of the cluster. `None` without data, or if the master does not tell.
pub fn cost(link: &mut MdsLink) -> Option<SpaceCost> {
    link.has_master().then(|| link.ask(ask::GetSpaceCost).ok()).flatten().filter(|cost| cost.data_bytes > 0)
}

/// Such as `Cost: 1.62 raw bytes for each byte (1.6TB for 1.0TB); 2.0TB more would fit at that cost`.
pub fn cost_line(cost: &SpaceCost) -> String {
    let [raw, data, available] = [cost.raw_bytes, cost.data_bytes, cost.available_bytes].map(human);
    let per_byte = cost.per_byte().unwrap_or(0.0);
    format!(
        "Cost: {per_byte:.2} raw bytes for each byte ({raw} for {data}); {available} more would fit at that cost"
    )
}

/// Those of the chunks that have a base, or are getting one.
pub fn describe(link: &mut MdsLink, chunks: &[ChunkId]) -> Result<Vec<CodedChunk>> {
    let mut all = Vec::new();
    for page in chunks.chunks(DESCRIBED_CHUNKS) {
        all.extend(link.ask(ask::CodedChunks { chunks: page.to_vec() })?);
    }
    Ok(all)
}

/// Such as `3 chunks coded, 1 sealing; 192.0MB of data in 289.1MB, overlays 1.0MB, saved 283.9MB`.
pub fn line(stat: &CodingStat) -> String {
    let mut line = format!("{} coded", plural(stat.coded, "chunk"));
    for (count, stage) in [(stat.sealing, "sealing"), (stat.thawing, "thawing")] {
        if count > 0 {
            line += &format!(", {count} {stage}");
        }
    }
    if stat.coded > 0 {
        line += &format!("; {}", space(stat));
    }
    line
}

pub fn space(stat: &CodingStat) -> String {
    let [data, stored, overlays, difference] =
        [stat.data_bytes, stat.stored_bytes, stat.overlay_bytes, stat.saved_bytes.unsigned_abs()].map(human);
    let saved = match stat.saved_bytes {
        0.. => format!("saved {difference}"),
        _ => format!("{difference} more than replicas"),
    };
    format!("{data} of data in {stored}, overlays {overlays}, {saved}")
}
