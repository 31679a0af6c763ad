//! `check-metadata`: whether the tables of the metadata agree with each other.
//!
//! The check runs in this process, on a copy. So it costs the master no more than a backup does.

use super::{backup, recover};
use crate::{Context, Outcome, page_of};
use mds::control::MdsControl;
use mds::recovery::MetadataCopy;
use mds::state::{State, Violation};
use serde_json::{Value, json};
use shards::plural;
use std::path::Path;
use std::process::ExitCode;

/// The exit status if a rule is broken. 1 means that nothing was checked, and 2 that the arguments are wrong.
const INCONSISTENT: u8 = 3;

/// The result of a check, as the commands show it.
pub(super) struct Findings(Vec<Violation>);

impl Findings {
    pub fn of(state: &State) -> Findings {
        Findings(state.verify())
    }

    pub fn is_consistent(&self) -> bool {
        self.0.is_empty()
    }

    pub fn add_to(&self, facts: &mut Value) {
        let row = |Violation { part, rule, detail }: &Violation| json!({ "part": part.to_string(), "rule": rule, "detail": detail });
        facts["consistent"] = json!(self.is_consistent());
        facts["violations"] = self.0.iter().map(row).collect();
    }

    pub fn lines(&self) -> Vec<String> {
        if self.is_consistent() {
            return vec!["The metadata is consistent.".into()];
        }
        let head = format!("The metadata is inconsistent: {}.", plural(self.0.len() as u64, "violation"));
        let rows = self.0.iter().map(|violation| format!("  {violation}"));
        let advice = "This is a fault of pstorage or of a server's memory. Keep your earlier backups, and report these lines.";
        std::iter::once(head).chain(rows).chain([advice.into()]).collect()
    }
}

/// `source`: a backup, or the directory of a stopped metadata server. Without one, the master sends a copy.
pub fn check_metadata(context: &Context, source: Option<&Path>) -> Outcome<ExitCode> {
    let (cluster, copy) = match source {
        Some(path) => {
            read(context, path).map_err(|why| format!("{} can't be checked: {why}", path.display()))?
        }
        None => (context.cluster()?.to_string(), fetch(context)?),
    };
    let findings = Findings::of(&copy.state);
    let mut facts = json!({
        "cluster": cluster, "file": source.map(Path::to_string_lossy), "time_ms": copy.time_ms, "term": copy.term,
        "index": copy.index, "files": copy.state.namespace().file_count(), "chunks": copy.state.chunks().count(),
        "feature_level": copy.state.level(),
    });
    findings.add_to(&mut facts);
    let holder = source.map_or("The master".into(), Path::to_string_lossy);
    let mut lines = vec![format!("{holder} of cluster '{cluster}' has {}.", recover::contents(&copy))];
    lines.extend(findings.lines());
    context.tell_page(facts, &page_of(&lines))?;
    Ok(if findings.is_consistent() { ExitCode::SUCCESS } else { ExitCode::from(INCONSISTENT) })
}

fn fetch(context: &Context) -> Outcome<MetadataCopy> {
    let mut link = context.link()?.sealed();
    let (_, copy) = backup::download(context.cluster()?, &mut link).map_err(|error| error.to_string())?;
    Ok(copy)
}

/// The name of the cluster, and its metadata.
fn read(context: &Context, path: &Path) -> Outcome<(String, MetadataCopy)> {
    let (cluster, copy) = if path.is_dir() {
        read_stopped_server(path)?
    } else {
        mds::recovery::backup::decode(&recover::read_backup(path)?)?
    };
    match &context.cluster {
        Some(named) if *named != cluster => {
            Err(format!("it belongs to cluster '{cluster}', not to '{named}'"))
        }
        _ => Ok((cluster, copy)),
    }
}

fn read_stopped_server(dir: &Path) -> Outcome<(String, MetadataCopy)> {
    let control = MdsControl::load(dir).map_err(|why| {
        format!("it is neither a backup nor a usable directory of a metadata server ({why})")
    })?;
    let lock = shards::host::open_lock(dir).map_err(|error| shards::text::cause(&error))?;
    let _lock = shards::host::lock_within(lock, recover::LOCK_WITHIN)
        .ok_or("pstorage-mdsd is running in it. To check the running cluster, name no directory")?;
    let copy = recover::read_directory(dir, &control)?;
    if copy.state.cluster().mds_list().next().is_none() {
        return Err(format!("MDS#{} has never joined the quorum, so it holds no metadata", control.id));
    }
    Ok((control.cluster, copy))
}
