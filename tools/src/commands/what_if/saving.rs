//! `what-if --encoding`: the master sums what the chunks would take, and a sample of their data tells how it compresses.

use crate::commands::{encodings, properties};
use crate::{Context, Outcome};
use admin::mds_link::MdsLink;
use serde_json::json;
use shards::output::one_line;
use shards::{input, plural};
use wire::ChunkId;
use wire::ask;
use wire::attribute::{PER_DOMAIN, Policy};
use wire::coding::{Compression, Encoding};
use wire::extents::EXTENT_BYTES;
use wire::license::size_text;
use wire::mds_api::{SavingPage, SavingPlan, even_sample};
use wire::property::AUTO;

/// Extents that are read: 16 MiB, which gives the mean to about two points.
const SAMPLES: usize = 256;
/// Servers that are down would each time be waited for.
const MAX_FAILED_CHUNKS: usize = 4;

#[derive(Clone, Copy)]
pub(super) enum Choice {
    Auto,
    Named(Encoding),
}

pub(super) fn parse_choice(text: &str) -> Outcome<Choice> {
    match input::keyword(text).as_str() {
        AUTO => Ok(Choice::Auto),
        wire::property::NONE => Err("name an encoding, such as 4+2, or auto".into()),
        _ => Encoding::parse(text).map(Choice::Named),
    }
}

/// The sum of all pages, with a sample of all.
fn sum(link: &mut MdsLink, mut plan: SavingPlan) -> Outcome<SavingPage> {
    let mut sum = SavingPage::default();
    let mut weighted = Vec::new();
    loop {
        let page = link.ask(ask::PlanSaving { plan: Box::new(plan.clone()) })?;
        sum.chunks += page.chunks;
        sum.coded_chunks += page.coded_chunks;
        sum.uncounted_chunks += page.uncounted_chunks;
        sum.data_bytes += page.data_bytes;
        sum.present_bytes += page.present_bytes;
        sum.base_bytes += page.base_bytes;
        sum.bases += page.bases;
        sum.replica_bytes += page.replica_bytes;
        weighted.extend(page.sample.iter().map(|chunk| (*chunk, page.base_bytes / page.sample.len() as u64)));
        match page.next {
            Some(last) => plan.after = last,
            None => return Ok(SavingPage { sample: even_sample(&weighted, SAMPLES), ..sum }),
        }
    }
}

/// The share of the data that compression leaves, and from how many extents that is known.
fn compress(link: &mut MdsLink, sample: &[ChunkId]) -> Option<(f64, usize)> {
    let mut shares = 0.0;
    let mut weight = 0;
    let mut read = 0;
    let mut failed = 0;
    for same in sample.chunk_by(|a, b| a == b) {
        match integrity::sample::extents(link, same[0], same.len()) {
            Ok(extents) if extents.is_empty() => {}
            Ok(extents) => {
                let stored: usize = extents.iter().map(|data| Compression::Lz4.stored_bytes(data)).sum();
                // A small chunk has fewer extents than its part of the sample.
                shares += (stored * same.len()) as f64 / (extents.len() as u64 * EXTENT_BYTES) as f64;
                weight += same.len();
                read += extents.len();
            }
            Err(why) => {
                eprintln!("pstorage: warning: chunk {} is left out of the sample: {why}", same[0]);
                failed += 1;
                if failed == MAX_FAILED_CHUNKS {
                    return None;
                }
            }
        }
    }
    (weight > 0).then(|| (shares / weight as f64, read))
}

/// All replicas and fragments, if bases store this share of their data.
fn raw_bytes(sum: &SavingPage, encoding: Encoding, share: f64) -> u64 {
    let fragments = encoding.fragments() as u64;
    let coded = (sum.base_bytes as f64 * share) as u64 * fragments / u64::from(encoding.data);
    // Each fragment ends with the table of checksums.
    coded + sum.bases * fragments * EXTENT_BYTES + sum.replica_bytes
}

fn comparison(sum: &SavingPage, bytes: u64) -> String {
    let difference = size_text(bytes.abs_diff(sum.present_bytes));
    let effect = if bytes <= sum.present_bytes { "less" } else { "MORE" };
    let per_byte = bytes as f64 / sum.data_bytes as f64;
    format!("about {} ({per_byte:.2} for each byte), {difference} {effect}", size_text(bytes))
}

pub(super) fn what_if(context: &Context, choice: Choice, path: &str) -> Outcome {
    let mut link = context.link()?;
    let stat = link.ask(ask::GetClusterStat)?;
    let attr = link.resolve(path)?;
    let present = Policy::of(attr.replicas, &properties::of(&mut link, attr.file)?);
    let (encoding, per_domain) = match choice {
        Choice::Auto => encodings::choose(&present, &stat.cs)?,
        Choice::Named(encoding) => (encoding, present.per_domain),
    };
    let policy = Policy { per_domain, ..present };
    let obstacle = health::why_uncodable(encoding, &policy, &stat.cs, &health::Facts::default());
    let sum = sum(&mut link, SavingPlan { encoding, top: attr.file, after: ChunkId(0) })?;
    let compression = compress(&mut link, &sum.sample);
    let coded_bytes = raw_bytes(&sum, encoding, 1.0);
    let compressed_bytes = compression.map(|(share, _)| raw_bytes(&sum, encoding, share));

    let most = if policy.is_capped() { format!(" with {PER_DOMAIN}={per_domain}") } else { String::new() };
    let mut lines = vec![format!("Encoding: {encoding}{most}, for {}", one_line(path))];
    if sum.data_bytes == 0 {
        lines.push("Data: there is none in replicated chunks".into());
    } else {
        lines.push(format!("Data: {} in {}", size_text(sum.data_bytes), plural(sum.chunks, "chunk")));
        let per_byte = sum.present_bytes as f64 / sum.data_bytes as f64;
        lines.push(format!("At present: {} ({per_byte:.2} for each byte)", size_text(sum.present_bytes)));
        lines.push(format!("Coded: {}", comparison(&sum, coded_bytes)));
    }
    if let Some(((share, extents), bytes)) = compression.zip(compressed_bytes) {
        lines.push(format!("With compression=lz4: {}", comparison(&sum, bytes)));
        lines.push(format!("  A sample of {} shrinks to {:.0} %", plural(extents, "extent"), 100.0 * share));
    }
    for (count, why) in [(sum.coded_chunks, "coded already"), (sum.uncounted_chunks, "not counted yet")] {
        lines.extend((count > 0).then(|| format!("Left out: {}, {why}", plural(count, "chunk"))));
    }
    lines.extend(
        obstacle.iter().map(|why| format!("NOT POSSIBLE at present: {why}: {}", health::FOR_MORE_PLACES)),
    );
    lines.push("Nothing was changed.".into());
    let facts = json!({
        "path": path, "encoding": encoding, "per_domain": per_domain, "obstacle": obstacle,
        "chunks": sum.chunks, "coded_chunks": sum.coded_chunks, "uncounted_chunks": sum.uncounted_chunks,
        "data_bytes": sum.data_bytes, "present_bytes": sum.present_bytes, "coded_bytes": coded_bytes,
        "compressed_bytes": compressed_bytes, "sampled_extents": compression.map_or(0, |(_, extents)| extents),
    });
    context.tell_page(facts, &lines.join("\n"))
}
