//! `salvage`: prints what [`integrity::salvage`] finds or replaces.

use super::marks::shown;
use crate::{Context, Outcome, Paths, print_json};
use integrity::salvage::{self, Finding, Mode, Quality, by_file};
use serde_json::{Value, json};
use shards::plural;
use std::collections::BTreeMap;
use std::ops::Range;
use wire::{CsId, FileId};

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

pub fn salvage(context: &Context, arguments: &Arguments) -> Outcome {
    let mut link = context.link()?;
    let top = link.resolve(&arguments.path)?.file;
    let unreadable = salvage::list(&mut link, top)?;
    let paths = salvage::paths_of(&mut link, &unreadable)?;
    let bar = transfer::progress_bar(unreadable.iter().map(salvage::length_of).sum());
    let mode = if arguments.yes { Mode::Replace } else { Mode::Report };
    let findings = salvage::run(&mut link, unreadable, mode, |bytes| bar.inc(bytes));
    bar.finish_and_clear();
    report(context, arguments, &findings, &paths)?;
    match findings.iter().filter(|finding| finding.losses.is_err()).count() {
        0 => Ok(()),
        failed if arguments.yes => {
            Err(format!("{} of {} were not salvaged: see above", failed, plural(findings.len(), "chunk")))
        }
        failed => Err(format!("{} could not be read: see above", plural(failed, "chunk"))),
    }
}

fn report(
    context: &Context,
    arguments: &Arguments,
    findings: &[Finding],
    paths: &BTreeMap<FileId, String>,
) -> Outcome {
    let path = |file: &FileId| paths.get(file).map_or_else(|| format!("file {file}"), |path| shown(path));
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
                "obstacle": chunk.obstacle, "error": losses.as_ref().err().map(ToString::to_string),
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
        if let Some(why) = losses.as_ref().err().map(ToString::to_string).or(chunk.obstacle.clone()) {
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
