//! `snapshot delete`.

use super::selection::Selection;
use super::{Existing, at, change};
use crate::{Context, Outcome, confirm, is_asking};
use admin::operations::snapshots::{self, Snapshot};
use indicatif::ProgressBar;
use serde::Serialize;
use serde_json::json;
use shards::{plural, plural_as};
use wire::mds_api::ListedSnapshot;

/// So many are named before the question.
const NAMED_IN_QUESTION: usize = 10;

#[derive(clap::Args)]
pub struct Delete {
    #[command(flatten)]
    pub(super) existing: Existing,
    #[command(flatten)]
    selection: Selection,
    /// Erase the volumes in it at once. Otherwise the trash keeps them, by default for a day.
    #[arg(long)]
    erase: bool,
    /// Only show what would be deleted.
    #[arg(short = 'n', long)]
    dry_run: bool,
}

#[derive(Serialize)]
struct Deleted<'a> {
    path: &'a str,
    snapshots: Vec<Snapshot>,
    dry_run: bool,
}

impl Delete {
    pub fn split_names(&mut self) -> Outcome {
        match (&self.selection.pattern, &self.existing.typed_name) {
            (Some(_), Some(name)) => {
                Err(format!("'{name}' follows --match: specify one pattern, in quotation marks"))
            }
            (Some(_), None) => Ok(()),
            (None, _) => self.existing.split_names().map_err(|why| format!("{why}, or --match PATTERN")),
        }
    }
}

pub fn delete(context: &Context, Delete { existing, selection, erase, dry_run }: &Delete) -> Outcome {
    let path = &existing.of.path;
    let name = selection.pattern.is_none().then_some(existing.name.as_str());
    if let Some(name) = name {
        existing.check_unambiguous(context)?;
        if name.contains(['*', '?']) {
            return Err(format!("{path} has no snapshot '{name}': a pattern follows --match"));
        }
        if !selection.recursive && !dry_run {
            confirm(existing.yes, &format!("Delete snapshot {}?", at(path, name)))?;
            change(context, path, name, |cluster, file, name| {
                snapshots::delete(cluster, file, name, *erase)
            })?;
            let sentence = format!("Snapshot {} was deleted.", at(path, name));
            return context.tell(json!({ "path": path, "name": name }), &sentence);
        }
    }
    // A variable of the shell that is not set, or a directory of this host, would stand for the top of the cluster.
    let is_vague = path.is_empty() || matches!(path.split('/').next(), Some("." | ".."));
    if is_vague {
        return Err(format!(
            "'{path}' is on no mount of the cluster: specify the path inside it, or / for its top"
        ));
    }
    let found = selection.find(&mut context.link()?, path, name)?;
    if !context.json {
        warn_of_schedules(&found);
    }
    let (done, failure) = match *dry_run || found.is_empty() {
        true => (found.iter().collect(), None),
        false => {
            ask(&found, existing.yes)?;
            delete_each(context, &found, *erase)?
        }
    };
    if context.json {
        let snapshots = done.iter().map(|listed| Snapshot::new(&listed.path, &listed.info)).collect();
        crate::print_json(&Deleted { path, snapshots, dry_run: *dry_run })?;
    } else if found.is_empty() {
        println!("{}", selection.none_at(path));
    } else if *dry_run {
        found.iter().for_each(|listed| println!("{}", at(&listed.path, &listed.info.name)));
        println!("Dry run: {} would be deleted.", plural(found.len(), "snapshot"));
    } else {
        println!("{} deleted.", plural_as(done.len(), "snapshot was", "snapshots were"));
    }
    failure.map_or(Ok(()), Err)
}

/// A schedule has one snapshot for each period, so it replaces that of the present one.
fn warn_of_schedules(all: &[ListedSnapshot]) {
    let now_s = shards::host::unix_ms() / 1000;
    let is_present = |ListedSnapshot { info, .. }: &&ListedSnapshot| {
        info.every_s != 0 && info.created_ms / 1000 / info.every_s == now_s / info.every_s
    };
    if let count @ 1.. = all.iter().filter(is_present).count() {
        eprintln!(
            "pstorage: schedules replace {} at once, unless you first set snapshot-schedule=none",
            plural(count, "snapshot")
        );
    }
}

fn ask(all: &[ListedSnapshot], yes: bool) -> Outcome {
    if is_asking(yes) {
        all.iter()
            .take(NAMED_IN_QUESTION)
            .for_each(|listed| eprintln!("{}", at(&listed.path, &listed.info.name)));
        if all.len() > NAMED_IN_QUESTION {
            eprintln!("and {} more, which --dry-run lists", all.len() - NAMED_IN_QUESTION);
        }
    }
    confirm(yes, &format!("Delete {}?", plural(all.len(), "snapshot")))
}

/// Returns those that it has deleted, and why some are left. A refusal of one does not spare the others; an outage does.
fn delete_each<'a>(
    context: &Context,
    all: &'a [ListedSnapshot],
    erase: bool,
) -> Outcome<(Vec<&'a ListedSnapshot>, Option<String>)> {
    let mut link = context.link()?;
    let bar = ProgressBar::new(all.len() as u64);
    let mut deleted = Vec::new();
    let mut refused = 0;
    let mut outage = None;
    for listed in all {
        match snapshots::delete_listed(&mut link, listed.owner, &listed.info, erase) {
            Ok(is_deleted) => deleted.extend(is_deleted.then_some(listed)),
            Err(error) if error.status().is_some() => {
                bar.suspend(|| eprintln!("pstorage: {}: {error}", at(&listed.path, &listed.info.name)));
                refused += 1;
            }
            Err(error) => {
                outage = Some(format!("repeat the command for the rest: {error}"));
                break;
            }
        }
        bar.inc(1);
    }
    bar.finish_and_clear();
    let refusals = (refused > 0)
        .then(|| format!("{} not deleted", plural_as(refused, "snapshot was", "snapshots were")));
    Ok((deleted, outage.or(refusals)))
}
