//! `marks` and `accept`: the files whose contents are in doubt after a recovery or a salvage.

use crate::{Context, Outcome, Paths, print_json};
use admin::mds_link::MdsLink;
use serde_json::{Value, json};
use shards::plural;
use wire::FileId;
use wire::ask;
use wire::mds_api::{MARKS_PER_PAGE, MarkedFile, doubt};

#[derive(clap::Args)]
pub struct ListArguments {
    #[command(flatten)]
    pub paths: Paths,
    /// Only this file or snapshot, or what is below this directory.
    #[arg(default_value = "/")]
    pub path: String,
}

#[derive(clap::Args)]
pub struct AcceptArguments {
    /// Also accept the snapshots of PATH and of what is below it.
    #[arg(long)]
    snapshots: bool,
    #[command(flatten)]
    consent: crate::Consent,
    #[command(flatten)]
    pub paths: Paths,
    /// A file, a directory with all below it, or PATH@SNAPSHOT.
    pub path: String,
}

/// With whole paths, in their order.
pub fn list(link: &mut MdsLink, path: &str) -> Outcome<Vec<MarkedFile>> {
    let (top, mut all) = (link.resolve(path)?.file, Vec::<MarkedFile>::new());
    loop {
        let after = all.last().map_or(FileId(0), |last| last.file);
        let page = link.ask(ask::ListMarks { top, after })?;
        let is_last = page.len() < MARKS_PER_PAGE;
        all.extend(page);
        if is_last {
            break;
        }
    }
    for marked in &mut all {
        marked.path = match &*marked.path {
            "" => path.into(),
            below => shown(&format!("{}/{below}", path.trim_end_matches('/'))),
        };
    }
    all.sort_by(|a, b| a.path.cmp(&b.path));
    Ok(all)
}

/// A path of the master's, with `PATH@SNAPSHOT` as people type it.
pub fn shown(path: &str) -> String {
    match path.split_once("/@") {
        Some((owner, rest)) if !owner.is_empty() => format!("{owner}@{rest}"),
        _ => path.into(),
    }
}

pub fn to_json(marked: &[MarkedFile]) -> Value {
    let of = |m: &MarkedFile| json!({ "path": m.path, "doubts": doubt::words(m.doubts), "former_size": m.former_bytes });
    marked.iter().map(of).collect()
}

fn print_files(marked: &[MarkedFile]) {
    for file in marked {
        let size = file.former_bytes.map_or_else(String::new, |bytes| format!(" (its size was {bytes})"));
        println!("  {}: {}{size}", file.path, doubt::words(file.doubts).join(", "));
    }
}

pub fn marks(context: &Context, arguments: &ListArguments) -> Outcome {
    let marked = list(&mut context.link()?, &arguments.path)?;
    if context.json {
        return print_json(&json!({ "files": to_json(&marked) }));
    }
    println!("Marked files: {}", marked.len());
    print_files(&marked);
    let all = marked.iter().fold(0, |all, file| all | file.doubts);
    for (_, word, meaning) in doubt::ALL.iter().filter(|(bit, ..)| all & bit != 0) {
        println!("{word}: {meaning}");
    }
    if all != 0 {
        println!(
            "They can be read and written, but not cloned, rolled back to, sent or promoted until 'pstorage accept PATH'."
        );
    }
    Ok(())
}

pub fn accept(context: &Context, arguments: &AcceptArguments) -> Outcome {
    let (mut link, path) = (context.link()?, &arguments.path);
    let (left, accepted): (Vec<_>, Vec<_>) =
        list(&mut link, path)?.into_iter().partition(|marked| marked.is_in_snapshot && !arguments.snapshots);
    if !accepted.is_empty() {
        let files = plural(accepted.len(), "file");
        arguments
            .consent
            .ask(&format!("Accept {files} at {path} for good? Nothing tells of their doubts afterwards."))?;
    }
    for page in accepted.chunks(MARKS_PER_PAGE) {
        let request = ask::AcceptMarks { files: page.iter().map(|marked| marked.file).collect() };
        link.ask(request).map_err(|why| format!("{path}: {why}"))?;
    }
    if context.json {
        return print_json(&json!({ "accepted": to_json(&accepted), "left": to_json(&left) }));
    }
    println!("Accepted: {}", plural(accepted.len(), "file"));
    print_files(&accepted);
    if !left.is_empty() {
        println!(
            "Still marked, in snapshots: {}. Accept PATH@SNAPSHOT, or all with --snapshots",
            plural(left.len(), "file")
        );
    }
    Ok(())
}
