//! Questions to the master about coded chunks, and the words that several commands have for the answers.

use crate::display::human;
use crate::mds_link::MdsLink;
use crate::{Error, Result};
use shards::plural;
use wire::coding::{
    CodedChunk, CodingReply, CodingRequest, CodingStat, DESCRIBED_CHUNKS, Encoding, EncodingInUse, Progress,
    SpaceCost,
};
use wire::mds_api::{ClusterStat, MdsReply, MdsRequest};
use wire::{ChunkId, Feature, FileId};

fn ask(link: &mut MdsLink, request: CodingRequest) -> Result<CodingReply> {
    match link.ask(&MdsRequest::Coding(Box::new(request)))? {
        MdsReply::Coding(reply) => Ok(*reply),
        _ => Err(Error::UnexpectedReply),
    }
}

/// Of the cluster. `None` if no chunk is coded, or the master does not tell.
pub fn stat(link: &mut MdsLink) -> Option<CodingStat> {
    if !link.cluster_info().level.has(Feature::ErasureCoding) {
        return None;
    }
    match ask(link, CodingRequest::Stat) {
        Ok(CodingReply::Stat(stat)) if !stat.is_empty() => Some(stat),
        _ => None,
    }
}

/// Of the cluster. `None` without data, or if the master does not tell.
pub fn cost(link: &mut MdsLink) -> Option<SpaceCost> {
    if !link.cluster_info().level.has(Feature::SpaceCosts) {
        return None;
    }
    match ask(link, CodingRequest::Cost) {
        Ok(CodingReply::Cost(cost)) if cost.data_bytes > 0 => Some(cost),
        _ => None,
    }
}

/// Such as `Cost: 1.62 raw bytes for each byte (1.6TB for 1.0TB); 2.0TB more would fit at that cost`.
pub fn cost_line(cost: &SpaceCost) -> String {
    let [raw, data, available] = [cost.raw_bytes, cost.data_bytes, cost.available_bytes].map(human);
    let per_byte = cost.per_byte().unwrap_or(0.0);
    format!(
        "Cost: {per_byte:.2} raw bytes for each byte ({raw} for {data}); {available} more would fit at that cost"
    )
}

/// The answer to Encode or Progress.
pub fn progress(link: &mut MdsLink, request: CodingRequest) -> Result<Progress> {
    match ask(link, request)? {
        CodingReply::Progress(progress) => Ok(progress),
        _ => Err(Error::UnexpectedReply),
    }
}

/// See [`CodingReply::Failures`]. A master below level 8 reports none.
pub fn failures(link: &mut MdsLink, file: FileId) -> Result<u64> {
    if link.has_answered_below(Feature::CodingReports.level()) {
        return Ok(0);
    }
    match ask(link, CodingRequest::Failures { file })? {
        CodingReply::Failures(chunks) => Ok(chunks),
        _ => Err(Error::UnexpectedReply),
    }
}

/// The encodings that are set. Below level 8 only that of the root is known.
pub fn encodings(link: &mut MdsLink, stat: &ClusterStat) -> Result<Vec<EncodingInUse>> {
    if link.has_answered_below(Feature::CodingReports.level()) {
        let properties = crate::properties::of(link, wire::ROOT)?;
        let set = properties.iter().filter(|property| property.name == wire::property::ENCODING);
        let of_root =
            |encoding| EncodingInUse { encoding, domain: stat.default_policy.domain, path: "/".into() };
        return Ok(set.filter_map(|property| Encoding::parse(&property.value).ok()).map(of_root).collect());
    }
    match ask(link, CodingRequest::Encodings)? {
        CodingReply::Encodings(all) => Ok(all),
        _ => Err(Error::UnexpectedReply),
    }
}

/// Those of the chunks that have a base, or are getting one.
pub fn describe(link: &mut MdsLink, chunks: &[ChunkId]) -> Result<Vec<CodedChunk>> {
    let mut all = Vec::new();
    for page in chunks.chunks(DESCRIBED_CHUNKS) {
        match ask(link, CodingRequest::Chunks(page.to_vec()))? {
            CodingReply::Chunks(coded) => all.extend(coded),
            _ => return Err(Error::UnexpectedReply),
        }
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
