//! `snapshot list`.

use super::selection::Selection;
use super::{at, reference, with_cluster};
use crate::tables::{self, human, iso_time};
use crate::{Context, Outcome, Paths};
use admin::operations::listing;
use admin::operations::snapshots::Snapshot;
use serde::Serialize;
use shards::plural;
use wire::mds_api::{FileKind, ListedSnapshot};

/// The space that one snapshot alone holds costs requests to the master and to chunk servers. A tree can have 100,000 snapshots.
const MAX_MEASURED_IN_TREE: usize = 100;

#[derive(clap::Args)]
pub struct List {
    #[command(flatten)]
    pub paths: Paths,
    /// The file or directory: on a mount, or its path inside the cluster. PATH@SNAPSHOT names the snapshot too. [default: the
    /// whole cluster, as with -R /]
    pub path: Option<String>,
    #[command(flatten)]
    selection: Selection,
    /// Do not ask the chunk servers for the space.
    #[arg(long)]
    no_space: bool,
}

#[derive(Serialize)]
struct Row {
    #[serde(flatten)]
    snapshot: Snapshot,
    exclusive_bytes: Option<u64>,
    removed_bytes: Option<u64>,
}

#[derive(Serialize)]
struct Listing<'a> {
    path: &'a str,
    snapshots: &'a [Row],
    snapshots_bytes: Option<u64>,
}

pub fn list(context: &Context, List { path, mut selection, no_space, .. }: List) -> Outcome {
    selection.recursive |= path.is_none();
    let (path, name) = reference::resolve(context, path.unwrap_or_else(|| "/".into()))?;
    let mut link = context.link()?;
    let found = selection.find(&mut link, &path, name.as_deref())?;
    let is_too_long = selection.recursive && found.len() > MAX_MEASURED_IN_TREE;
    let exclusive = match no_space || is_too_long || found.is_empty() {
        true => vec![None; found.len()],
        false => exclusive_bytes(context, &path, &found)?,
    };
    let row = |(listed, exclusive_bytes): (ListedSnapshot, Option<u64>)| Row {
        snapshot: Snapshot::new(&listed.path, &listed.info),
        exclusive_bytes,
        removed_bytes: listed.removed_bytes,
    };
    let rows: Vec<Row> = found.into_iter().zip(exclusive).map(row).collect();
    let kept = if no_space { None } else { Some(listing::snapshots_bytes(&mut link, &path)?) };
    if context.json {
        return crate::print_json(&Listing { path: &path, snapshots: &rows, snapshots_bytes: kept });
    }
    if rows.is_empty() {
        let has_more = !selection.recursive && link.resolve(&path)?.kind == FileKind::Directory;
        println!(
            "{}{}",
            selection.none_at(&path),
            if has_more { " -R lists those below it too." } else { "" }
        );
        return Ok(());
    }
    crate::print_page(table(&rows, selection.recursive));
    if !selection.recursive {
        if let Some(bytes) = kept {
            println!("Only snapshots keep {}.", human(bytes));
        }
        return Ok(());
    }
    let kept = kept.map(|bytes| format!(" Of the volumes that exist, only snapshots keep {}.", human(bytes)));
    println!("{}.{}", plural(rows.len(), "snapshot"), kept.unwrap_or_default());
    if is_too_long && !no_space {
        println!(
            "EXCLUSIVE is measured for at most {MAX_MEASURED_IN_TREE}: name a smaller tree, or add --match."
        );
    }
    Ok(())
}

fn exclusive_bytes(context: &Context, path: &str, all: &[ListedSnapshot]) -> Outcome<Vec<Option<u64>>> {
    with_cluster(context, path, |cluster| {
        let measure = |ListedSnapshot { path, info, .. }: &ListedSnapshot| {
            let unknown =
                |error| eprintln!("pstorage: the space of {} is not known: {error}", at(path, &info.name));
            cluster.snapshot_exclusive_bytes(info).map_err(unknown).ok()
        };
        Ok(all.iter().map(measure).collect())
    })
}

fn table(rows: &[Row], is_of_tree: bool) -> tables::Table {
    let heads = ["SNAPSHOT", "CREATED", "FILES", "SIZE", "EXCLUSIVE", "REMOVED"];
    let columns = heads.len() - usize::from(!is_of_tree);
    let mut table = tables::table(&heads[..columns]);
    for Row { snapshot, exclusive_bytes, removed_bytes } in rows {
        let cells = [
            if is_of_tree { at(&snapshot.path, &snapshot.name) } else { snapshot.name.clone() },
            iso_time(snapshot.created_ms),
            snapshot.files.to_string(),
            human(snapshot.size),
            exclusive_bytes.map_or("-".into(), human),
            removed_bytes.map_or("-".into(), human),
        ];
        table.add_row(&cells[..columns]);
    }
    table
}
