//! `explain FILE|CHUNK|CS`: prints what the metadata server says about it.

use crate::mds_link::MdsLink;
use crate::tables::{chunk_states, human, table};
use crate::{Context, Outcome, unexpected_answer};
use shards::output::one_line;
use shards::{plural, plural_as};
use wire::mds_api::{
    ChunkCounts, ChunkState, ChunkStory, CsStory, ExplainTarget, Explanation, FileStory, MdsReply, MdsRequest,
};
use wire::{ChunkId, CsId};

/// Most chunks of a file whose problems are printed in full.
const MOST_STORIES: usize = 5;

/// `CS#12` or `cs12` is a server, a number (also `chunk#7`) a chunk, anything else a path inside the cluster.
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

pub fn ask(link: &mut MdsLink, target: ExplainTarget) -> Outcome<Explanation> {
    match link.ask(&MdsRequest::Explain { target })? {
        MdsReply::Explained(story) => Ok(*story),
        _ => unexpected_answer(),
    }
}

pub fn explain(context: &Context, what: &str) -> Outcome {
    if what.is_empty() || is_mds(what) {
        return Err(format!(
            "'{what}': expected a file (/vm1.raw), the number of a chunk, or a chunk server (CS#3); 'pstorage stat' shows metadata \
             servers"
        ));
    }
    let mut link = context.link()?;
    let mut story = ask(&mut link, target_of(what)).map_err(|e| match e.contains(what) {
        true => e,
        false => format!("{what}: {e}"),
    })?;
    if let Explanation::File(file) = &mut story {
        while let Some(first) = file.next_first.take() {
            let more = ask(&mut link, ExplainTarget::File { path: what.into(), first })?;
            if let Explanation::File(more) = more {
                file.chunks.extend(more.chunks);
                file.next_first = more.next_first;
            }
        }
    }
    if context.json {
        return print_json(&story);
    }
    match &story {
        Explanation::File(file) => print_file(file),
        Explanation::Chunk(chunk) => print_chunk(chunk),
        Explanation::Cs(cs) => print_server(cs),
    }
    Ok(())
}

fn print_json(story: &Explanation) -> Outcome {
    let mut value = serde_json::to_value(story).map_err(|e| e.to_string())?;
    if let Explanation::File(file) = story {
        value["replicas"] = format!("{}:{}", file.policy.normal, file.policy.minimum).into();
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

fn print_file(file: &FileStory) {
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
    let mut t = table(&["INDEX", "CHUNK", "EPOCH", "STATE", "PRIMARY", "REPLICAS"]);
    for c in &file.chunks {
        let replicas: Vec<String> =
            c.replicas.iter().map(|r| format!("CS#{} {} {}", r.cs, r.addr, r.role)).collect();
        t.add_row([
            c.index.to_string(),
            c.chunk.to_string(),
            c.epoch.to_string(),
            state_of(c),
            c.primary.map_or("none".into(), |p| format!("CS#{p}")),
            replicas.join(", "),
        ]);
    }
    println!("{t}");
    let sick = || file.chunks.iter().filter(|c| c.state != ChunkState::Healthy || !c.wrong.is_empty());
    for chunk in sick().take(MOST_STORIES) {
        println!();
        print_chunk(chunk);
    }
    if sick().count() > MOST_STORIES {
        println!(
            "\n{} problems; 'explain CHUNK' describes each one.",
            plural_as(sick().count() - MOST_STORIES, "more chunk has", "more chunks have")
        );
    }
}

fn state_of(c: &ChunkStory) -> String {
    [&[c.state.to_string()], &c.also[..]].concat().join(", ")
}

fn print_chunk(c: &ChunkStory) {
    println!("Chunk {}: {} (epoch {})", c.chunk, state_of(c), c.epoch);
    for r in &c.replicas {
        println!("  CS#{} on {} ({}) {}", r.cs, one_line(&r.host), r.addr, r.says);
    }
    print_parts(&c.why, &c.wrong, &c.next);
}

fn print_server(s: &CsStory) {
    let status = format!("{:?}", s.server.status).to_lowercase();
    println!("CS#{}: {status}{}", s.server.cs, if s.server.draining { ", draining" } else { "" });
    println!("  Chunks: {}", states(&s.states));
    print_parts(&s.why, &s.wrong, &s.next);
}

/// Sentences, each on one line whatever names it holds.
fn joined(sentences: &[String], between: &str) -> String {
    sentences.iter().map(|sentence| one_line(sentence)).collect::<Vec<_>>().join(between)
}

fn print_parts(why: &[String], wrong: &[String], next: &[String]) {
    if !why.is_empty() {
        println!("  Details: {}", joined(why, "\n           "));
    }
    match wrong {
        [] => println!("  No problems found."),
        wrong => println!("  Problem: {}", joined(wrong, "\n           ")),
    }
    if !next.is_empty() {
        println!("  Next: {}", joined(next, "\n        "));
    }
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
