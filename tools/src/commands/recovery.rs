//! `recovery`: what a recovered cluster waits for and which files may have changed; and the end of the recovery.

use super::marks;
use super::recover::time_text;
use crate::{Context, Outcome, print_json};
use admin::mds_link::MdsLink;
use serde_json::json;
use std::time::{Duration, Instant};
use wire::FileId;
use wire::ask;
use wire::recovery::{RecoveryStat, change};

/// How long running chunk servers get to find a new master and list their chunks, and how often to ask.
const LISTED_WITHIN: Duration = Duration::from_secs(15);
const CHECK_EVERY: Duration = Duration::from_millis(250);

/// Each bit of [`change`], its word, and what that means.
const CHANGES: [(u8, &str, &str); 6] = [
    (change::WAITING, "waiting", "a chunk can't be read or written until a missing chunk server is back"),
    (
        change::UNCERTAIN,
        "uncertain",
        "it may have been rolled back, or a removed or late chunk server may have had newer data: verify it",
    ),
    (
        change::SHARED,
        "shared",
        "a chunk that it shared with a clone was written: it may hold the clone's data",
    ),
    (change::CHUNK_GONE, "gone", "a chunk was deleted or never written, and reads as zeros"),
    (change::REBOUND, "extended", "it has got back chunks that were allocated or forked later"),
    (change::WRITTEN, "written", "it has its newest data, and the times of the copy"),
];

fn words(changes: u8) -> Vec<&'static str> {
    CHANGES.iter().filter(|(bit, ..)| changes & bit != 0).map(|(_, word, _)| *word).collect()
}

/// With all its files.
fn ask(link: &mut MdsLink) -> Outcome<Option<RecoveryStat>> {
    let mut page = |after| link.ask(ask::GetRecovery { after }).map(|stat| stat.map(|stat| *stat));
    let Some(mut stat) = page(FileId(0))? else { return Ok(None) };
    while let Some(after) = stat.next {
        let Some(more) = page(after)? else { return Ok(None) };
        stat.files.extend(more.files);
        stat.next = more.next;
    }
    Ok(Some(stat))
}

/// Like [`ask`], but gives the chunk servers time. The master would advise to remove one that it has not heard yet.
fn ask_when_listed(link: &mut MdsLink) -> Outcome<Option<RecoveryStat>> {
    let is_listed =
        |stat: &RecoveryStat| stat.is_serving && stat.missing.is_empty() && stat.waiting_chunks == 0;
    let began = Instant::now();
    loop {
        let stat = ask(link)?;
        if stat.as_ref().is_none_or(is_listed) || began.elapsed() >= LISTED_WITHIN {
            return Ok(stat);
        }
        std::thread::sleep(CHECK_EVERY);
    }
}

pub fn recovery(context: &Context, finish: bool, consent: crate::Consent) -> Outcome {
    let mut link = context.link()?;
    let stat = if finish { ask_when_listed(&mut link) } else { ask(&mut link) };
    let Some(stat) = stat? else {
        return context.tell(json!({ "open": false }), "No recovery is in progress.");
    };
    if finish {
        consent.ask("End the recovery? Its list of files that may have changed is forgotten.")?;
        link.ask(ask::FinishRecovery)?;
    }
    let marked = marks::list(&mut link, "/")?;
    let unknown = format!("Unknown chunks: {}, which are kept in /lost+found", stat.unknown_chunks);
    let advice = if marked.is_empty() { "" } else { ". See 'pstorage marks', then 'pstorage accept PATH'" };
    let doubts = format!("Marked files: {}{advice}", marked.len());
    if finish {
        let facts = json!({ "open": false, "unknown_chunks": stat.unknown_chunks, "marked": marks::to_json(&marked) });
        return context.tell_page(facts, &format!("The recovery is finished.\n{unknown}\n{doubts}"));
    }
    if context.json {
        let files: Vec<_> =
            stat.files.iter().map(|f| json!({ "path": f.path, "changes": words(f.changes) })).collect();
        return print_json(&json!({
            "open": true, "time_ms": stat.copy_time_ms, "serving": stat.is_serving, "missing_cs": stat.missing,
            "waiting_chunks": stat.waiting_chunks, "unknown_chunks": stat.unknown_chunks, "files": files,
            "marked": marks::to_json(&marked),
        }));
    }
    println!("Recovered from the metadata of {}", time_text(stat.copy_time_ms));
    println!(
        "Clients: {}",
        if stat.is_serving { "served" } else { "wait until the chunk servers have listed their chunks" }
    );
    if !stat.missing.is_empty() {
        let names: Vec<String> = stat.missing.iter().map(|cs| format!("CS#{cs}")).collect();
        println!(
            "Missing: {}. Start them; remove one with 'rm-cs -f' only if it is lost for good",
            names.join(", ")
        );
    }
    println!("Waiting chunks: {}", stat.waiting_chunks);
    println!("{unknown}");
    println!("{doubts}");
    println!("Files that may have changed: {}", stat.files.len());
    for file in &stat.files {
        println!("  {}: {}", file.path, words(file.changes).join(", "));
    }
    let all = stat.files.iter().fold(0, |all, file| all | file.changes);
    for (_, word, meaning) in CHANGES.iter().filter(|(bit, ..)| all & bit != 0) {
        println!("{word}: {meaning}");
    }
    Ok(())
}
