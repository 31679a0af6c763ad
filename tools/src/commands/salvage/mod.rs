//! `salvage`: replaces the chunks that can't be read with what is left of them (docs/internals/damage.md, "Salvage").
//!
//! Invariant: every byte of the new chunk is either the last that was acknowledged, or in a range that is printed.
//!
//! | file | job |
//! |---|---|
//! | `read` | chooses each block from the replicas that are up |
//! | `base` | reads or decodes the blocks of a coded chunk's base |
//! | `write` | stores the result in a new chunk |

mod base;
mod read;
mod write;

use super::marks::shown;
use crate::mds_link::MdsLink;
use crate::{Context, Outcome, Paths, print_json, unexpected_answer};
use read::{Quality, Reader};
use serde_json::{Value, json};
use shards::{BLOCK_BYTES, plural};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::{Duration, Instant};
use wire::coding::PlacedBase;
use wire::mds_api::{
    Ancestor, MAX_WHAT_IF_PATHS, MdsReply, MdsRequest, SalvageRequest, Salvaged, UnreadableChunk,
    UnreadablePage, WhatIfReply, WhatIfRequest,
};
use wire::{ChunkId, CsId, Feature, FileId};
use write::{Copy, Session};

const BLOCK: u64 = BLOCK_BYTES as u64;
/// The most that a chunk server gives or takes at once.
const PIECE_BLOCKS: u32 = 256;
/// Leases of files that were just closed, and the default of `mds.lease.timeout`, end within this time.
const OBSTACLES_END: Duration = Duration::from_secs(12);
const LOOK_EVERY: Duration = Duration::from_millis(250);
/// Of the copy of one chunk.
const MAX_REPEATS: u32 = 5;

#[derive(clap::Args)]
pub struct Arguments {
    /// Do it. Without this option the command only reports.
    #[arg(short, long)]
    yes: bool,
    #[command(flatten)]
    pub paths: Paths,
    /// A file or a directory, with its snapshots and its trash; or PATH@SNAPSHOT.
    pub path: String,
}

/// The blocks of a chunk that are not known to be current.
type Losses = Vec<(Range<u32>, Quality)>;

/// What was found for a chunk, or why nothing was done.
struct Finding {
    chunk: UnreadableChunk,
    losses: Outcome<Losses>,
}

fn ask(link: &mut MdsLink, request: SalvageRequest) -> Outcome<UnreadablePage> {
    match link.ask(&MdsRequest::Salvage(Box::new(request)))? {
        MdsReply::Unreadable(page) => Ok(*page),
        _ => unexpected_answer(),
    }
}

fn ancestors_of(link: &mut MdsLink, chunk: ChunkId) -> Outcome<Vec<(Ancestor, Option<PlacedBase>)>> {
    if !link.stamp().level.has(Feature::Ancestry) {
        return Ok(Vec::new());
    }
    match link.ask(&MdsRequest::Salvage(Box::new(SalvageRequest::Ancestors { chunk })))? {
        MdsReply::Ancestors(ancestors) => Ok(ancestors),
        _ => unexpected_answer(),
    }
}

pub fn salvage(context: &Context, arguments: &Arguments) -> Outcome {
    let mut link = context.link()?;
    let top = link.resolve(&arguments.path)?.file;
    link.stamp().level.require(Feature::Salvage)?;
    let (mut unreadable, mut next) = (Vec::new(), Some(ChunkId(0)));
    while let Some(after) = next {
        let page = ask(&mut link, SalvageRequest::List { top, after })?;
        unreadable.extend(page.chunks);
        next = page.next;
    }
    let paths = paths_of(&mut link, &unreadable)?;
    let (mut findings, mut session) = (Vec::new(), Session::default());
    let (bar, waits_until) =
        (transfer::progress_bar(unreadable.iter().map(length_of).sum()), Instant::now() + OBSTACLES_END);
    for mut chunk in unreadable {
        let losses = match arguments.yes {
            true => replace(&mut link, &mut session, &mut chunk, waits_until),
            false => {
                read_all(&mut link, &chunk, &mut |_, _, _| Ok(())).map(|losses| if_needed(&chunk, losses))
            }
        };
        bar.inc(length_of(&chunk));
        findings.extend(losses.transpose().map(|losses| Finding { chunk, losses }));
    }
    bar.finish_and_clear();
    session.close(&mut link);
    report(context, arguments, &findings, &paths)?;
    match findings.iter().filter(|finding| finding.losses.is_err()).count() {
        0 => Ok(()),
        failed if arguments.yes => {
            Err(format!("{} of {} were not salvaged: see above", failed, plural(findings.len(), "chunk")))
        }
        failed => Err(format!("{} could not be read: see above", plural(failed, "chunk"))),
    }
}

fn paths_of(link: &mut MdsLink, chunks: &[UnreadableChunk]) -> Outcome<BTreeMap<FileId, String>> {
    let files: BTreeSet<FileId> =
        chunks.iter().flat_map(|chunk| &chunk.files).map(|(file, _)| *file).collect();
    let mut paths = BTreeMap::new();
    for page in Vec::from_iter(files).chunks(MAX_WHAT_IF_PATHS) {
        let reply = link.ask(&MdsRequest::WhatIf(Box::new(WhatIfRequest::Paths(page.to_vec()))))?;
        let MdsReply::WhatIf(reply) = reply else { return unexpected_answer() };
        let WhatIfReply::Paths(found) = *reply else { return unexpected_answer() };
        paths.extend(page.iter().copied().zip(found.iter().map(|path| shown(path))));
    }
    Ok(paths)
}

fn start_of(chunk: &UnreadableChunk) -> u64 {
    u64::from(chunk.index) * u64::from(chunk.chunk_bytes)
}

/// The bytes of a chunk that are within one of its files.
fn length_of(chunk: &UnreadableChunk) -> u64 {
    let longest = chunk.files.iter().map(|(_, size)| *size).max().unwrap_or(0);
    longest.saturating_sub(start_of(chunk)).min(chunk.chunk_bytes.into())
}

/// `None` if the chunk's lost blocks have been written since, and nothing else is wrong.
fn if_needed(chunk: &UnreadableChunk, losses: Losses) -> Option<Losses> {
    let lacks_fragments = chunk.base.as_ref().is_some_and(|placed| {
        let up = placed.places.iter().filter(|place| place.addr.port() != 0);
        up.count() < placed.base.geometry.encoding.data.into()
    });
    (!chunk.is_online || lacks_fragments || !losses.is_empty()).then_some(losses)
}

/// Gives `take` each piece, with its first block.
fn read_all(
    link: &mut MdsLink,
    chunk: &UnreadableChunk,
    take: &mut dyn FnMut(&mut MdsLink, u32, &[u8]) -> Outcome,
) -> Outcome<Losses> {
    let ancestors = ancestors_of(link, chunk.chunk)?;
    let mut reader = Reader::new(link, chunk, &ancestors)?;
    let blocks = length_of(chunk).div_ceil(BLOCK) as u32;
    let mut losses = Losses::new();
    for first in (0..blocks).step_by(PIECE_BLOCKS as usize) {
        let (data, qualities) = reader.read(link, first..blocks.min(first + PIECE_BLOCKS))?;
        for (block, quality) in (first..).zip(qualities).filter(|(_, quality)| *quality != Quality::Current) {
            match losses.last_mut() {
                Some((run, same)) if run.end == block && *same == quality => run.end += 1,
                _ => losses.push((block..block + 1, quality)),
            }
        }
        take(link, first, &data)?;
    }
    // Only the metadata has vouched for these ancestors, and a file may have begun to write to one meanwhile.
    let vouched_for = |all: &[(Ancestor, Option<PlacedBase>)]| -> BTreeSet<ChunkId> {
        all.iter()
            .filter(|(ancestor, _)| ancestor.last_sequence.is_none())
            .map(|(ancestor, _)| ancestor.chunk)
            .collect()
    };
    if !vouched_for(&ancestors).is_subset(&vouched_for(&ancestors_of(link, chunk.chunk)?)) {
        return Err("a chunk that it was forked from has changed meanwhile: repeat the command".into());
    }
    Ok(losses)
}

/// Updates `chunk`. `None` if it needs no salvage any more.
fn replace(
    link: &mut MdsLink,
    session: &mut Session,
    chunk: &mut UnreadableChunk,
    waits_until: Instant,
) -> Outcome<Option<Losses>> {
    let mut repeats = 0;
    loop {
        // Before the chunk is described: a writer that opens the file later has a newer lease than the copy's.
        let mut copy = session.create(link, chunk.policy)?;
        let done = describe(link, chunk).and_then(|is_unreadable| match &chunk.obstacle {
            _ if !is_unreadable => Ok(None),
            Some(obstacle) => Err(obstacle.clone()),
            None => replace_with(link, &mut copy, chunk),
        });
        copy.discard(link);
        if done.is_ok() {
            return done;
        }
        if chunk.obstacle.is_some() && Instant::now() < waits_until {
            std::thread::sleep(LOOK_EVERY);
            continue;
        }
        // Repair changes the replica set of such a chunk, which voids a copy that is under way.
        let epoch = chunk.epoch;
        repeats += 1;
        if repeats > MAX_REPEATS || describe(link, chunk)? && chunk.epoch == epoch {
            return done;
        }
    }
}

/// Updates `chunk`. Returns false if it needs no salvage any more.
fn describe(link: &mut MdsLink, chunk: &mut UnreadableChunk) -> Outcome<bool> {
    let now = ask(link, SalvageRequest::Get { chunk: chunk.chunk })?.chunks.pop();
    Ok(now.map(|now| *chunk = now).is_some())
}

fn replace_with(link: &mut MdsLink, copy: &mut Copy, chunk: &UnreadableChunk) -> Outcome<Option<Losses>> {
    copy.stay_writable_for(chunk.oldest_lease);
    let losses = read_all(link, chunk, &mut |link, first, data| copy.write(link, first, data))?;
    let Some(losses) = if_needed(chunk, losses) else { return Ok(None) };
    let count = |wanted| {
        losses.iter().filter(|(_, quality)| *quality == wanted).map(|(run, _)| run.len() as u32).sum()
    };
    let salvaged = Salvaged {
        chunk: chunk.chunk,
        epoch: chunk.epoch,
        last_writer: chunk.last_writer,
        was_online: chunk.is_online,
        copy: copy.file_with_data(),
        old_blocks: count(Quality::Old),
        lost_blocks: count(Quality::Lost),
    };
    link.ask(&MdsRequest::Salvage(Box::new(SalvageRequest::Replace(salvaged))))?;
    Ok(Some(losses))
}

/// The ranges of bytes of each file, in order and merged.
fn by_file(findings: &[Finding]) -> BTreeMap<FileId, Vec<(Range<u64>, Quality)>> {
    let mut files: BTreeMap<FileId, Vec<(Range<u64>, Quality)>> = BTreeMap::new();
    for Finding { chunk, losses } in findings {
        for (losses, (file, size)) in
            losses.iter().flat_map(|losses| chunk.files.iter().map(move |file| (losses, file)))
        {
            let byte = |block: u32| (start_of(chunk) + u64::from(block) * BLOCK).min(*size);
            let ranges = losses.iter().map(|(run, quality)| (byte(run.start)..byte(run.end), *quality));
            files.entry(*file).or_default().extend(ranges.filter(|(range, _)| !range.is_empty()));
        }
    }
    for ranges in files.values_mut() {
        ranges.sort_by_key(|(range, _)| range.start);
        ranges.dedup_by(|(next, quality), (range, same)| {
            let continues = range.end == next.start && quality == same;
            range.end = if continues { next.end } else { range.end };
            continues
        });
    }
    files
}

fn report(
    context: &Context,
    arguments: &Arguments,
    findings: &[Finding],
    paths: &BTreeMap<FileId, String>,
) -> Outcome {
    let path = |file: &FileId| paths.get(file).cloned().unwrap_or_else(|| format!("file {file}"));
    let mut files: Vec<_> =
        by_file(findings).into_iter().map(|(file, ranges)| (path(&file), ranges)).collect();
    files.sort_by(|a, b| a.0.cmp(&b.0));
    let salvaged =
        if arguments.yes { findings.iter().filter(|finding| finding.losses.is_ok()).count() } else { 0 };
    if context.json {
        let of_file = |(path, ranges): &(String, Vec<(Range<u64>, Quality)>)| {
            let such = |wanted| ranges.iter().filter(move |(_, quality)| *quality == wanted);
            let listed = |wanted| {
                such(wanted).map(|(r, _)| json!({ "start": r.start, "end": r.end })).collect::<Value>()
            };
            json!({ "path": path, "old": listed(Quality::Old), "lost": listed(Quality::Lost) })
        };
        let of_chunk = |Finding { chunk, losses }: &Finding| {
            json!({
                "chunk": chunk.chunk, "index": chunk.index, "down": chunk.down.iter().map(|(cs, _)| cs).collect::<Vec<_>>(),
                "sources": chunk.sources.iter().map(|source| source.cs).collect::<Vec<_>>(),
                "obstacle": chunk.obstacle, "error": losses.as_ref().err(),
            })
        };
        let (files, chunks): (Value, Value) =
            (files.iter().map(of_file).collect(), findings.iter().map(of_chunk).collect());
        return print_json(&json!({ "salvaged": salvaged, "files": files, "chunks": chunks }));
    }
    if findings.is_empty() {
        println!(
            "{} has nothing to salvage: no chunk is offline, or known to have lost blocks.",
            arguments.path
        );
        return Ok(());
    }
    let down: BTreeMap<CsId, u64> =
        findings.iter().flat_map(|finding| finding.chunk.down.iter().copied()).collect();
    println!("Chunks that can't be read: {}", findings.len());
    for (cs, seconds) in &down {
        println!("CS#{cs} has their data, and has been down for {seconds} s");
    }
    for (path, ranges) in &files {
        if ranges.is_empty() {
            println!("{path}: nothing is lost");
        }
        for (Range { start, end }, quality) in ranges {
            let fate = if *quality == Quality::Old { "may be old" } else { "are lost (zeros)" };
            println!("{path}: bytes {start} to {end} {fate}");
        }
    }
    for Finding { chunk, losses } in findings {
        if let Some(why) = losses.as_ref().err().or(chunk.obstacle.as_ref()) {
            eprintln!("chunk {} of {} can't be salvaged: {why}", chunk.chunk, path(&chunk.files[0].0));
        }
    }
    if !arguments.yes {
        let advice = if down.is_empty() { "" } else { "Start these servers if you can. " };
        println!(
            "Nothing was changed. {advice}With --yes the files get these contents, and can be used again."
        );
    } else if salvaged > 0 {
        println!(
            "Salvaged: {}. Files that have lost data stay marked until 'pstorage accept PATH'.",
            plural(salvaged, "chunk")
        );
        if !down.is_empty() {
            println!(
                "Other chunks may still wait for the lost servers: drop each with 'pstorage rm-cs -f N'."
            );
        }
    }
    Ok(())
}
