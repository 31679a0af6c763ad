//! `encode PATH [--wait]`: has the chunks of files follow their `encoding` now, and rebases those in which that frees space.
//!
//! Each chunk is asked for once under each master. So the command ends although writers thaw chunks again.

use super::properties;
use crate::{Context, Outcome, Paths};
use admin::coding;
use admin::mds_link::MdsLink;
use indicatif::{ProgressBar, ProgressStyle};
use serde_json::json;
use shards::{plural, plural_as};
use std::collections::BTreeSet;
use std::time::{Duration, Instant};
use wire::FileId;
use wire::ask::{self, Request};
use wire::coding::{Obstacle, Progress};
use wire::mds_api::{FileAttr, FileKind};
use wire::property::ENCODING;

const CHECK_EVERY: Duration = Duration::from_millis(100);
/// Files that are asked about in one round.
const FILES_AT_ONCE: usize = 64;
/// What is still pending this long after the master has finished with a file is the work of a writer.
const SETTLES_WITHIN: Duration = Duration::from_secs(2);
/// An obstacle ends the wait after this time, which is enough for a chunk server to restart.
const OBSTACLE_TIMEOUT: Duration = Duration::from_secs(15);
/// The user is told when no chunk was finished for this long.
const STALLED_AFTER: Duration = Duration::from_secs(60);

#[derive(clap::Args)]
pub struct Arguments {
    #[command(flatten)]
    pub paths: Paths,
    /// Wait until it is done, and show the progress.
    #[arg(long)]
    wait: bool,
    /// A file, or a directory with everything below it.
    pub path: String,
}

/// A regular file, and what the master has last said of it.
struct Subject {
    file: FileId,
    path: String,
    progress: Progress,
    /// When the master was first seen to have finished with it.
    finished_at: Option<Instant>,
    blocked_at: Option<Instant>,
    /// Chunks that can't be converted, once nothing else is left to do.
    failures: u64,
}

impl Subject {
    /// Only the master can tell whether a coded chunk is worth a rebase.
    fn has_work(&self) -> bool {
        let Progress { encoding, chunks, coded, pending, .. } = self.progress;
        pending > 0 || coded > 0 || encoding.is_some() && chunks > 0
    }

    fn chunks_left(&self) -> u64 {
        if self.failures > 0 {
            return 0;
        }
        let Progress { encoding, pending, requested, .. } = self.progress;
        // No writer adds to the thaws of a file that is to be replicated.
        match encoding.is_some() && self.is_settled() {
            true => 0,
            false => pending.max(requested),
        }
    }

    /// The master reports the failures only of requested chunks, and a request ends with a job that was under way.
    fn has_unrequested_thaws(&self) -> bool {
        self.is_settled() && self.chunks_left() > 0
    }

    fn is_settled(&self) -> bool {
        self.finished_at.is_some_and(|at| at.elapsed() > SETTLES_WITHIN)
    }

    /// A file that was deleted has no chunks.
    fn ask(&mut self, link: &mut MdsLink, request: impl Request<Reply = Progress>) -> Outcome {
        self.progress = match link.ask(request) {
            Ok(progress) => progress,
            Err(_) if is_deleted(link, self.file) => {
                Progress { term: self.progress.term, ..Progress::default() }
            }
            Err(why) => return Err(format!("{}: {why}", self.path)),
        };
        let since = |is_so: bool, at: Option<Instant>| is_so.then(|| at.unwrap_or_else(Instant::now));
        self.finished_at = since(self.progress.requested == 0, self.finished_at);
        self.blocked_at = since(self.obstacle().is_some(), self.blocked_at);
        Ok(())
    }

    fn obstacle(&self) -> Option<String> {
        let Progress { encoding, chunks, coded, small, .. } = self.progress;
        let why = self.progress.parsed_obstacle()?;
        let remedy = match why {
            Obstacle::NoRoomToThaw(_) => "Free some space, or set the former encoding again",
            Obstacle::Failed(_) => return None, // Another try may succeed, and the other chunks go on.
            _ if encoding.is_none() || coded + small >= chunks => return None,
            Obstacle::Recovery => "See 'pstorage recovery'",
            Obstacle::Placement(_) => {
                "Start or add chunk servers, or set a narrower encoding or a smaller failure-domain (set-attr)"
            }
        };
        Some(format!("{}: {why}. {remedy}", self.path))
    }
}

fn is_deleted(link: &mut MdsLink, file: FileId) -> bool {
    // Only a master that answers can tell.
    link.has_master() && link.ask(ask::GetAttr { file }).is_err() && link.has_master()
}

pub fn encode(context: &Context, arguments: &Arguments) -> Outcome {
    let (path, mut link) = (&arguments.path, context.link()?);
    let top = link.resolve(path)?;
    let mut subjects = subjects(&mut link, path, &top)?;
    for subject in &mut subjects {
        subject.ask(&mut link, ask::CodingProgress { file: subject.file })?;
    }
    if !has_encoding(&mut link, top.file, &subjects)? {
        return Err(format!(
            "{path} has no encoding. Set one first, such as: pstorage -c {} set-attr {path} encoding=4+2",
            context.cluster()?
        ));
    }
    if let Some(why) = subjects.iter().find_map(Subject::obstacle) {
        return Err(why);
    }
    for subject in subjects.iter_mut().filter(|subject| subject.has_work()) {
        subject.ask(&mut link, ask::Encode { file: subject.file })?;
    }
    if arguments.wait {
        wait(context, &mut link, &mut subjects)?;
    }
    tell(context, arguments, top.kind, &subjects)
}

/// The regular files at and below a path that hold something, each once.
fn subjects(link: &mut MdsLink, path: &str, top: &FileAttr) -> Outcome<Vec<Subject>> {
    let subject = |file, path| Subject {
        file,
        path,
        progress: Progress::default(),
        finished_at: None,
        blocked_at: None,
        failures: 0,
    };
    match top.kind {
        FileKind::File => return Ok(vec![subject(top.file, path.into())]),
        FileKind::Directory => {}
        _ => return Err(format!("{path} is neither a regular file nor a directory")),
    }
    let (mut found, mut seen) = (Vec::new(), BTreeSet::new());
    let mut directories = vec![(top.file, path.trim_end_matches('/').to_string(), String::new())];
    while let Some((directory, path, after)) = directories.pop() {
        let (entries, more) = match link.ask(ask::ReadDir { directory, after, limit: 1000 }) {
            Ok(page) => page,
            Err(_) if is_deleted(link, directory) => continue,
            Err(why) => return Err(format!("{path}: {why}")),
        };
        if let Some(last) = entries.last().filter(|_| more) {
            directories.push((directory, path.clone(), last.name.clone()));
        }
        for entry in entries {
            let (file, path) = (entry.attr.file, format!("{path}/{}", entry.name));
            match entry.attr.kind {
                FileKind::Directory => directories.push((file, path, String::new())),
                FileKind::File if entry.attr.size_bytes > 0 && seen.insert(file) => {
                    found.push(subject(file, path))
                }
                _ => {}
            }
        }
    }
    Ok(found)
}

/// `encoding=none` counts too.
fn has_encoding(link: &mut MdsLink, top: FileId, subjects: &[Subject]) -> Outcome<bool> {
    if subjects.iter().any(|subject| subject.progress.encoding.is_some() || subject.progress.pending > 0) {
        return Ok(true);
    }
    let with_data = subjects.iter().filter(|subject| subject.progress.chunks > 0);
    for file in [top].into_iter().chain(with_data.map(|subject| subject.file)) {
        if properties::of(link, file)?.iter().any(|property| property.name == ENCODING) {
            return Ok(true);
        }
    }
    Ok(false)
}

fn wait(context: &Context, link: &mut MdsLink, subjects: &mut [Subject]) -> Outcome {
    let mut open: Vec<&mut Subject> =
        subjects.iter_mut().filter(|subject| subject.chunks_left() > 0).collect();
    let left = |open: &[&mut Subject]| open.iter().map(|subject| subject.chunks_left()).sum::<u64>();
    let all = left(&open);
    let bar = if context.json { ProgressBar::hidden() } else { ProgressBar::new(all) };
    bar.set_style(
        ProgressStyle::with_template("{bar:40} {pos}/{len} chunks, {eta} left").expect("a valid template"),
    );
    let (mut least, mut advanced_at) = (all, Instant::now());
    while !open.is_empty() {
        std::thread::sleep(CHECK_EVERY);
        let mut unfinished = 0;
        for subject in &mut open {
            let (file, term) = (subject.file, subject.progress.term);
            subject.ask(link, ask::CodingProgress { file })?;
            if subject.progress.term != term || subject.has_unrequested_thaws() {
                subject.ask(link, ask::Encode { file })?;
            }
            if subject.has_work() {
                // The next question for the progress reports an error that lasts.
                subject.failures = link.ask(ask::CodingFailures { file }).unwrap_or(0);
            }
            if let Some(why) = subject
                .obstacle()
                .filter(|_| subject.blocked_at.is_some_and(|at| at.elapsed() > OBSTACLE_TIMEOUT))
            {
                bar.finish_and_clear();
                return Err(format!("{why}, and run encode again"));
            }
            unfinished += usize::from(subject.chunks_left() > 0);
            if unfinished == FILES_AT_ONCE {
                break;
            }
        }
        open.retain(|subject| subject.chunks_left() > 0);
        let now_left = left(&open);
        if now_left < least {
            (least, advanced_at) = (now_left, Instant::now());
            bar.set_position(all - least);
        } else if let Some(subject) = open.first().filter(|_| advanced_at.elapsed() > STALLED_AFTER) {
            advanced_at = Instant::now();
            let path = &subject.path;
            bar.suspend(|| {
                eprintln!("No chunk was finished for a minute; 'explain {path}' and 'get-event' show why.")
            });
        }
    }
    bar.finish_and_clear();
    let chunks = plural(subjects.iter().map(|subject| subject.failures).sum::<u64>(), "chunk");
    let Some(first) = subjects.iter_mut().find(|subject| subject.failures > 0) else { return Ok(()) };
    // The master may have given up after it has last told the progress.
    first.ask(link, ask::CodingProgress { file: first.file })?;
    let why = match first.progress.parsed_obstacle() {
        Some(Obstacle::Failed(why)) => format!("The cause: {why}"),
        _ => first.obstacle().unwrap_or_else(|| "'check' and 'get-event' show why".into()),
    };
    Err(format!(
        "{chunks} can't be converted, the first in {}; all others are done. {why}. Fix that, and run encode again",
        first.path
    ))
}

fn tell(context: &Context, arguments: &Arguments, kind: FileKind, subjects: &[Subject]) -> Outcome {
    let (path, mut coded, mut small) = (&arguments.path, 0, 0);
    // Chunks that wait for their turn, that writers have kept replicated, and that stay coded without an encoding.
    let (mut pending, mut rewritten, mut kept) = (0, 0, 0);
    for subject in subjects {
        let of_file = &subject.progress;
        let waiting = if subject.chunks_left() > 0 { of_file.pending } else { 0 };
        (coded, pending) = (coded + of_file.coded, pending + waiting);
        match of_file.encoding {
            Some(_) => {
                small += of_file.small;
                rewritten += of_file.chunks - of_file.coded - of_file.small - waiting;
            }
            None => kept += of_file.coded,
        }
    }
    let chunks: u64 = subjects.iter().map(|subject| subject.progress.chunks).sum();
    let mut facts = json!({
        "path": path, "files": subjects.len(), "chunks": chunks, "coded": coded, "small": small, "pending": pending,
        "rewritten": rewritten,
    });
    let mut lines = vec![format!("{path}: {coded} of {} coded", plural(chunks, "chunk"))];
    // The files of a directory may share their bases.
    if let (FileKind::File, [only]) = (kind, subjects) {
        facts["coding"] = json!(only.progress.space);
        if only.progress.space.coded > 0 {
            lines[0] += &format!("; {}", coding::space(&only.progress.space));
        }
    }
    lines[0].push('.');
    for (count, one, many, why) in [
        (
            pending,
            "chunk is",
            "chunks are",
            "being converted in the background; 'encode --wait' shows the progress.",
        ),
        (
            small,
            "chunk stays",
            "chunks stay",
            "replicated, with less data than mds.encode.min_size, or because the code would save no space.",
        ),
        (
            rewritten,
            "chunk was",
            "chunks were",
            "written meanwhile, and will be sealed again later (mds.encode.after).",
        ),
        (
            kept,
            "chunk stays",
            "chunks stay",
            "coded: no encoding is set, or a clone that shares the data has one.",
        ),
    ] {
        lines.extend((count > 0).then(|| format!("{} {why}", plural_as(count, one, many))));
    }
    context.tell_page(facts, &crate::page_of(&lines))
}
