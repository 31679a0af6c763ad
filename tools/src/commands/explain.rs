//! `explain FILE|CHUNK|CS`: prints what the metadata server says about it.

use super::{drives, explain_volume};
use crate::tables::{chunk_states, human, table};
use crate::{Context, Outcome};
use admin::coding;
use mds::epoch_text;
use shards::output::one_line;
use shards::{plural, plural_as};
use wire::ask;
use wire::coding::{CodedChunk, CodingStat, FragmentState};
use wire::drive::ServerDrives;
use wire::mds_api::{
    AttachedVolume, ChunkCounts, ChunkState, ChunkStory, CsStory, ExplainTarget, Explanation, FileStory,
};
use wire::{ChunkId, CsId};

/// Most chunks of a file whose problems are printed in full.
const MOST_STORIES: usize = 5;

/// The chunks that have a base, or are getting one.
type Coded = std::collections::BTreeMap<ChunkId, CodedChunk>;

/// `CS#12` or `cs12` is a server, a number (also `chunk#7`) a chunk or a fragment, anything else a path inside the cluster.
fn target_of(what: &str) -> ExplainTarget {
    let lower = what.to_ascii_lowercase();
    let number =
        |prefix: &str| lower.strip_prefix(prefix).and_then(|d| d.trim_start_matches('#').parse().ok());
    if let Some(cs) = number("cs") {
        return ExplainTarget::Cs(CsId(cs));
    }
    match number("chunk").or_else(|| number("")) {
        Some(chunk) => ExplainTarget::Chunk(ChunkId(u64::from(chunk))),
        None => ExplainTarget::File { path: what.into(), first: 0 },
    }
}

fn is_mds(what: &str) -> bool {
    what.to_ascii_lowercase().starts_with("mds#")
}

/// Whether it names a file, not a server or a chunk.
pub fn is_file(what: &str) -> bool {
    !is_mds(what) && matches!(target_of(what), ExplainTarget::File { .. })
}

pub fn explain(context: &Context, what: &str) -> Outcome {
    if what.is_empty() || is_mds(what) {
        return Err(format!(
            "'{what}': expected a file (/vm1.raw), the number of a chunk, or a chunk server (CS#3); 'pstorage stat' shows metadata \
             servers"
        ));
    }
    let mut link = context.link()?;
    let mut story = link.explain(target_of(what)).map_err(|e| match e.to_string().contains(what) {
        true => e.to_string(),
        false => format!("{what}: {e}"),
    })?;
    if let Explanation::File(file) = &mut story {
        while let Some(first) = file.next_first.take() {
            let more = link.explain(ExplainTarget::File { path: what.into(), first })?;
            if let Explanation::File(more) = more {
                file.chunks.extend(more.chunks);
                file.next_first = more.next_first;
            }
        }
    }
    let chunks = match &story {
        Explanation::File(file) => &file.chunks[..],
        Explanation::Chunk(chunk) => std::slice::from_ref(chunk),
        Explanation::Cs(_) => &[],
    };
    let asked: Vec<ChunkId> = chunks.iter().filter(|c| c.epoch.may_have_base()).map(|c| c.chunk).collect();
    let coded: Coded =
        coding::describe(&mut link, &asked)?.into_iter().map(|coded| (coded.chunk, coded)).collect();
    let space = match &story {
        Explanation::File(_) if !coded.is_empty() => {
            let file = link.resolve(what)?.file;
            Some(link.ask(ask::CodingProgress { file })?.space)
        }
        _ => None,
    };
    let drives = match &story {
        Explanation::Cs(cs) => drives::ask(&mut link)?.remove(&cs.server.cs),
        _ => None,
    };
    let attached = match &story {
        Explanation::File(_) => {
            link.resolve(what).and_then(|attr| admin::attached::list(&mut link, attr.file))?
        }
        _ => Vec::new(),
    };
    if context.json {
        return print_json(&story, &coded, space, drives, &attached);
    }
    match &story {
        Explanation::File(file) => print_file(file, &coded, space),
        Explanation::Chunk(chunk) => print_chunk(chunk, coded.get(&chunk.chunk)),
        Explanation::Cs(cs) => print_server(cs, drives),
    }
    attached.iter().for_each(explain_volume::print);
    Ok(())
}

fn print_json(
    story: &Explanation,
    coded: &Coded,
    space: Option<CodingStat>,
    drives: Option<ServerDrives>,
    attached: &[AttachedVolume],
) -> Outcome {
    let mut value = serde_json::to_value(story).map_err(|e| e.to_string())?;
    let add_coding = |value: &mut serde_json::Value, chunk: &ChunkStory| {
        if let Some(coded) = coded.get(&chunk.chunk) {
            value["coding"] = serde_json::json!(coded);
        }
    };
    match story {
        Explanation::File(file) => {
            value["replicas"] = format!("{}:{}", file.policy.normal, file.policy.minimum).into();
            file.chunks
                .iter()
                .enumerate()
                .for_each(|(nth, chunk)| add_coding(&mut value["chunks"][nth], chunk));
        }
        Explanation::Chunk(chunk) => add_coding(&mut value, chunk),
        Explanation::Cs(_) => value["drive"] = serde_json::json!(drives),
    }
    if let Some(space) = space {
        value["coding"] = serde_json::json!(space);
    }
    if !attached.is_empty() {
        value["attachments"] = attached.iter().map(explain_volume::to_json).collect();
    }
    crate::print_json(&value)
}

/// The states that occur, such as `10 healthy, 2 degraded, 1 unique`.
pub fn states(c: &ChunkCounts) -> String {
    let there = chunk_states(c).into_iter().filter(|of| of.count > 0);
    let mut words: Vec<String> = there.map(|of| format!("{} {}", of.count, of.state)).collect();
    let counted = c.healthy + c.standby + c.degraded + c.urgent + c.blocked + c.offline;
    if counted < c.total {
        words.push(format!("of the first {counted}"));
    }
    if words.is_empty() { "none".into() } else { words.join(", ") }
}

fn print_file(file: &FileStory, coded: &Coded, space: Option<CodingStat>) {
    println!(
        "{}: {} in {} of {}, replicas {}:{}, failure-domain {}, tier {}",
        one_line(&file.path),
        human(file.size),
        plural(file.chunks.len(), "chunk"),
        human(file.chunk_bytes.into()),
        file.policy.normal,
        file.policy.minimum,
        file.policy.domain,
        file.policy.tier
    );
    println!("Chunks: {}", states(&file.states));
    if let Some(space) = space {
        println!("Erasure coding: {}", coding::line(&space));
    }
    let heads = ["INDEX", "CHUNK", "EPOCH", "STATE", "PRIMARY", "REPLICAS", "CODING", "OVERLAY", "FRAGMENTS"];
    let columns = if coded.is_empty() { 6 } else { heads.len() };
    let mut t = table(&heads[..columns]);
    for c in &file.chunks {
        let replicas: Vec<String> =
            c.replicas.iter().map(|r| format!("CS#{} {} {}", r.cs, r.addr, r.role)).collect();
        let of_replicas = [
            c.index.to_string(),
            c.chunk.to_string(),
            epoch_text(c.epoch),
            state_of(c),
            c.primary.map_or("none".into(), |p| format!("CS#{p}")),
            replicas.join(", "),
        ];
        let of_base = coded.get(&c.chunk).map_or_else(|| ["-"; 3].map(String::from), coded_cells);
        t.add_row(of_replicas.into_iter().chain(of_base).take(columns));
    }
    crate::print_page(t);
    let sick = || file.chunks.iter().filter(|c| c.state != ChunkState::Healthy || !c.wrong.is_empty());
    for chunk in sick().take(MOST_STORIES) {
        println!();
        print_chunk(chunk, coded.get(&chunk.chunk));
    }
    if sick().count() > MOST_STORIES {
        println!();
        println!(
            "{} problems; 'explain CHUNK' describes each one.",
            plural_as(sick().count() - MOST_STORIES, "more chunk has", "more chunks have")
        );
    }
}

fn state_of(c: &ChunkStory) -> String {
    [&[c.state.to_string()], &c.also[..]].concat().join(", ")
}

/// Such as `coded 4+2`.
fn stage_of(coded: &CodedChunk) -> String {
    coded.encoding.map_or_else(|| coded.stage.to_string(), |encoding| format!("{} {encoding}", coded.stage))
}

fn coded_cells(coded: &CodedChunk) -> [String; 3] {
    let fragments = coded.fragments.iter().map(|fragment| match (fragment.cs, fragment.state) {
        (None, state) => state.to_string(),
        (Some(cs), FragmentState::Ok) => format!("CS#{cs}"),
        (Some(cs), state) => format!("CS#{cs} {state}"),
    });
    [stage_of(coded), human(coded.overlay_bytes), fragments.collect::<Vec<_>>().join(", ")]
}

fn print_base(coded: &CodedChunk) {
    let mut line = stage_of(coded);
    if coded.base.is_some() {
        let [data, stored, overlay] = [coded.data_bytes, coded.stored_bytes, coded.overlay_bytes].map(human);
        line += &format!("; {data} of data in {stored}, overlay {overlay}");
    }
    if coded.users > 1 {
        line += &format!("; {} chunks share the base", coded.users);
    }
    println!("  Erasure coding: {line}");
    for f in &coded.fragments {
        let place =
            f.cs.map_or_else(String::new, |cs| format!(" at CS#{cs} on {} ({})", one_line(&f.host), f.addr));
        let moves = f.moving_to.map_or_else(String::new, |to| format!(", being rebuilt on CS#{to}"));
        let kind = if f.is_parity { "parity" } else { "data" };
        println!("  Fragment {} ({kind}){place}: {}{moves}", f.fragment, f.state);
    }
}

fn print_chunk(c: &ChunkStory, coded: Option<&CodedChunk>) {
    println!("Chunk {}: {} (epoch {})", c.chunk, state_of(c), epoch_text(c.epoch));
    for r in &c.replicas {
        println!("  CS#{} on {} ({}) {}", r.cs, one_line(&r.host), r.addr, r.says);
    }
    coded.into_iter().for_each(print_base);
    print_parts(&c.why, &c.wrong, &c.next);
}

fn print_server(s: &CsStory, drives: Option<ServerDrives>) {
    let status = format!("{:?}", s.server.status).to_lowercase();
    println!("CS#{}: {status}{}", s.server.cs, if s.server.draining { ", draining" } else { "" });
    for (label, drive) in ["Drive", "Journal"].into_iter().zip(drives.iter().flat_map(ServerDrives::all)) {
        println!("  {label}: {drive}; SMART: {}", drives::smart_text(drive));
    }
    println!("  Chunks: {}", states(&s.states));
    print_parts(&s.why, &s.wrong, &s.next);
}

/// A line for each sentence, the first one after the label.
fn print_list(label: &str, sentences: &[String]) {
    for (nth, sentence) in sentences.iter().enumerate() {
        println!("  {:width$} {sentence}", if nth == 0 { label } else { "" }, width = label.len());
    }
}

fn print_parts(why: &[String], wrong: &[String], next: &[String]) {
    print_list("Details:", why);
    match wrong {
        [] => println!("  No problems found."),
        wrong => print_list("Problem:", wrong),
    }
    print_list("Next:", next);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn states_of_a_part_are_not_told_as_those_of_the_whole_file() {
        let all = ChunkCounts { total: 5, healthy: 3, urgent: 2, unique: 1, ..ChunkCounts::default() };
        assert_eq!(states(&all), "3 healthy, 2 urgent, 1 unique");
        let part = ChunkCounts { total: 6, ..all };
        assert_eq!(states(&part), "3 healthy, 2 urgent, 1 unique, of the first 5");
    }

    #[test]
    fn files_chunks_and_servers_are_told_apart() {
        assert_eq!(target_of("CS#12"), ExplainTarget::Cs(CsId(12)));
        assert_eq!(target_of("cs3"), ExplainTarget::Cs(CsId(3)));
        assert_eq!(target_of("77"), ExplainTarget::Chunk(ChunkId(77)));
        assert_eq!(target_of("chunk#77"), ExplainTarget::Chunk(ChunkId(77)));
        for path in ["/77", "image", "cs-images/x", "/cs1"] {
            assert_eq!(target_of(path), ExplainTarget::File { path: path.into(), first: 0 }, "{path}");
        }
        assert!(is_file("/77") && !is_file("77") && !is_file("MDS#1"));
    }
}
