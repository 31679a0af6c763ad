//! `check [--repair]`: prints what [`integrity::check`] finds.

use crate::{Context, Outcome};
use indicatif::{ProgressBar, ProgressStyle};
use integrity::check::{Check, Checked, Totals};
use serde_json::{Value, json};
use shards::output::one_line;
use shards::plural;

pub fn check(context: &Context, repair: bool) -> Outcome {
    let check = Check::new(context.link()?)?;
    let bar = ProgressBar::new(check.chunk_count() as u64);
    bar.set_style(
        ProgressStyle::with_template("{bar:40} {pos}/{len} chunks, {eta} left").expect("a valid template"),
    );
    let mut findings = Vec::new();
    let totals = check.run(repair, |checked| {
        findings.extend(show(&bar, checked));
        bar.inc(1);
    });
    bar.finish_and_clear();
    findings.sort_by_key(|finding| finding["chunk"].as_u64());
    let Totals { chunks, damaged, unchecked, in_use, behind, lossy, coded, damaged_bases } = totals;
    if context.json {
        crate::print_json(&json!({
            "chunks": chunks, "damaged": damaged, "unchecked": unchecked, "in_use": in_use, "behind": behind,
            "lossy": lossy, "coded": coded, "damaged_bases": damaged_bases, "findings": findings,
        }))?;
    } else {
        println!(
            "{} checked: {damaged} with differing or damaged replicas, {unchecked} not checked, {in_use} not \
             compared where they are being written to, {behind} with replicas still being caught up, {lossy} with lost \
             data",
            plural(chunks, "chunk")
        );
        if coded > 0 {
            println!("{coded} of them coded: {damaged_bases} with missing or damaged fragments");
        }
    }
    match (damaged, unchecked) {
        (0, _) if lossy > 0 => {
            Err("data is lost: 'explain CHUNK' names the file and the bytes. Write them again, \
                                    restore or delete the file, or see 'salvage'"
                .into())
        }
        (0, _) if damaged_bases > 0 && !repair => {
            Err("damage was found; 'check --repair' rebuilds it from the other fragments".into())
        }
        (0, _) if damaged_bases > 0 => {
            Err("damage was found; run check again when the cluster is healthy".into())
        }
        (0, 0) => Ok(()),
        (0, _) => {
            Err("some chunks could not be checked: see above; check again when all chunk servers run".into())
        }
        _ if repair => Err("damage was found; run check again when the cluster is healthy".into()),
        _ => Err("damage was found; 'check --repair' repairs it from the other replicas".into()),
    }
}

/// Prints what is wrong with a chunk above the progress bar, and returns the same for `--json`.
fn show(bar: &ProgressBar, Checked { chunk, replicas, base, path }: &Checked) -> Vec<Value> {
    let tell = |what: &String| bar.suspend(|| eprintln!("chunk {chunk}: {what}"));
    let mut findings = Vec::new();
    match replicas {
        Ok(verdict) => {
            if let Some(what) = &verdict.what {
                [what].into_iter().chain(&verdict.repairs).for_each(tell);
                findings.push(json!({"chunk": chunk, "bad": verdict.bad(), "what": what}));
            }
            if verdict.lost_blocks > 0 {
                let what = format!("{} lost on all replicas", plural(verdict.lost_blocks, "block"));
                tell(&what);
                findings.push(
                    json!({"chunk": chunk, "bad": [], "what": what, "lost_blocks": verdict.lost_blocks}),
                );
            }
        }
        Err(why) => {
            tell(&format!("could not be checked: {why}"));
            findings.push(json!({"chunk": chunk, "unchecked": why.to_string()}));
        }
    }
    match base {
        Ok(None) => {}
        Ok(Some(verdict)) => {
            if let Some(mut what) = verdict.what() {
                what.extend(path.iter().map(|path| format!(", and is in {}", one_line(path))));
                [&what].into_iter().chain(&verdict.repairs).for_each(tell);
                findings.push(json!({
                    "chunk": chunk, "bad": verdict.servers(), "what": what,
                    "fragments": verdict.fragments(), "path": path,
                }));
            }
        }
        Err(why) => {
            tell(&format!("its base could not be checked: {why}"));
            findings.push(json!({"chunk": chunk, "unchecked": why.to_string()}));
        }
    }
    findings
}
