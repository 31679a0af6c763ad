//! `snapshot receive`: a stream becomes a snapshot of a path, and the path's contents.
//!
//! The stream is applied in a staging directory beside the path, which the metadata servers remove when this command's
//! session ends, however it ends. The path is touched only after the whole stream has proved intact.

use super::export::TIMEOUT;
use crate::transfer::apply::{Applier, Destination};
use crate::transfer::plan::Plan;
use crate::transfer::policy::Policies;
use crate::transfer::site::{Site, about, if_found, plain_path};
use crate::transfer::stream::{Header, Keys, Reader};
use crate::transfer::{progress_bar, to_file, tree};
use crate::{Context, Outcome, Paths, tables};
use clap::Args;
use std::io::{BufReader, IsTerminal, Read};
use std::os::fd::AsFd;
use std::path::PathBuf;
use wire::FileId;
use wire::mds_api::{FileAttr, FileKind, MdsRequest, MirrorRole, SnapshotInfo, check_snapshot_name};

#[derive(Args)]
pub struct Receive {
    #[command(flatten)]
    pub paths: Paths,
    /// The file or directory: on a mount, or its path inside the cluster. A full stream creates it.
    #[arg(required_unless_present = "to_file")]
    pub path: Option<String>,
    /// Write a plain sparse file, without any cluster. FILE.snapshot records which snapshot it holds.
    #[arg(long, value_name = "FILE", conflicts_with = "path")]
    pub to_file: Option<PathBuf>,
    /// Replace contents that are in no snapshot. With --to-file: let a full stream replace FILE.
    #[arg(long)]
    force: bool,
}

pub fn receive(context: &Context, arguments: &Receive) -> Outcome {
    let stdin = std::io::stdin();
    if stdin.is_terminal() {
        return Err(
            "the stream comes from standard input: redirect a file, or pipe 'snapshot send' into it".into()
        );
    }
    let input = stdin.as_fd().try_clone_to_owned().map_err(|error| format!("reading the stream: {error}"))?;
    let input = BufReader::new(std::fs::File::from(input));
    let (place, header) = match (&arguments.to_file, &arguments.path) {
        (Some(file), _) => {
            (file.display().to_string(), to_file::receive(file, input, arguments.force, &progress_bar(0))?)
        }
        (None, path) => {
            let path = plain_path(path.as_deref().ok_or("specify a path, or --to-file")?)?;
            let site = Site::connect(context, "snapshot receive", TIMEOUT)?;
            let header = into_cluster(&site, &path, input, arguments.force)?;
            (path, header)
        }
    };
    let Header { snapshot, base, data_bytes, .. } = header;
    let sentence =
        format!("{place} holds snapshot '{}': {} received.", snapshot.name, tables::human(data_bytes));
    let (id, from) = (shards::text::hex(&snapshot.id), base.map(|base| base.name));
    let facts = serde_json::json!({ "path": place, "name": snapshot.name, "id": id, "from": from, "data_bytes": data_bytes });
    context.tell(facts, &sentence)
}

fn into_cluster(site: &Site, path: &str, input: impl Read, force: bool) -> Outcome<Header> {
    let (above, name) = path.rsplit_once('/').expect("a plain path begins with a slash");
    if name.is_empty() {
        return Err("the root can't be received into: specify a path below it".into());
    }
    let directory = site.resolve(above).map_err(about(above))?;
    let parent = directory.file;
    let mut reader = Reader::begin(input)?;
    let header = reader.header.clone();
    check_snapshot_name(&header.snapshot.name)?;
    let target = if_found(site.lookup(parent, name)).map_err(about(path))?;
    let base = check_target(site, path, target.as_ref(), &header, force)?;

    let staging_name = format!(".receive-{}", shards::host::random_hex::<8>());
    let like = target.as_ref().map_or(parent, |target| target.file);
    site.check_takes(like, header.keys == Keys::AtRoot).map_err(|why| format!("{path}: {why}"))?;
    let staging = site.stage(parent, &staging_name, like, false).map_err(about(path))?;
    let places = match &target {
        Some(target) => tree::names(site, target.file).map_err(about(path))?,
        None => vec![(String::new(), directory)],
    };
    let destination = Destination { site, policies: &Policies::of(places), top: "" };
    let mut applier =
        Applier::new(destination, staging, header.is_directory, base, base).map_err(about(path))?;
    let failed =
        |applier: &Applier, error| format!("receiving into {path}: {}", about(applier.path())(error));
    let bar = progress_bar(header.data_bytes);
    while let Some(record) = reader.record()? {
        bar.inc(record.data_bytes());
        applier.apply(record).map_err(|error| failed(&applier, error))?;
    }
    let tree = applier.finish().map_err(|error| failed(&applier, error))?;

    let freeze =
        |owner| site.freeze(owner, tree, &header.snapshot, Some(header.created_ms)).map_err(about(path));
    let Some(target) = target else {
        // The snapshot moves with the tree, so the path appears with both at once.
        freeze(tree)?;
        return applier.rename_to(parent, name).map(|()| header).map_err(about(path));
    };
    // The transfer may have taken hours.
    let target = site.attr(MdsRequest::GetAttr { file: target.file }).map_err(about(path))?;
    check_target(site, path, Some(&target), &header, force)?;
    site.roll_back(target.file, freeze(target.file)?.root).map_err(|error| {
        let name = &header.snapshot.name;
        format!(
            "{path} has received snapshot '{name}', but keeps its contents until 'snapshot rollback': {error}"
        )
    })?;
    Ok(header)
}

/// Refuses a stream that does not fit, or that would replace what no snapshot holds. Returns the root of its base.
fn check_target(
    site: &Site,
    path: &str,
    target: Option<&FileAttr>,
    header: &Header,
    force: bool,
) -> Outcome<Option<FileId>> {
    let all = target
        .map(|target| site.snapshots(target.file))
        .transpose()
        .map_err(about(path))?
        .unwrap_or_default();
    let with_id = |id: [u8; 16]| all.iter().find(|snapshot| snapshot.id.0 == id);
    let is_named = |name: &str| all.iter().any(|snapshot| snapshot.name == name);
    let base = header.base.as_ref().map(|base| {
        with_id(base.id).ok_or_else(|| {
            let has = if is_named(&base.name) { "another snapshot of this name" } else { "no such snapshot" };
            format!("the stream holds the changes since snapshot '{}', but {path} has {has}", base.name)
        })
    });
    let base = base.transpose()?;
    let Some(target) = target else { return Ok(None) };
    let kind = if header.is_directory { FileKind::Directory } else { FileKind::File };
    if target.kind != kind {
        let what = if header.is_directory { "directory" } else { "regular file" };
        return Err(format!("the stream holds a {what}, and {path} is none"));
    }
    let repeated = with_id(header.snapshot.id);
    if repeated.is_none() && is_named(&header.snapshot.name) {
        return Err(format!("{path} already has another snapshot named '{}'", header.snapshot.name));
    }
    if header.is_directory
        && site.mirror(target.file).map_err(about(path))?.is_some_and(|m| m.role != MirrorRole::Primary)
    {
        return Err(format!("{path} is the read-only side of a mirror"));
    }
    let is_unused = all.is_empty() && site.is_empty(target).map_err(about(path))?;
    // A stream that is repeated after later ones must not undo these.
    let newest = all.last().filter(|_| base.is_some());
    let mut known: Vec<&SnapshotInfo> = base.into_iter().chain(repeated.or(newest)).collect();
    known.dedup_by_key(|snapshot| snapshot.id);
    if force || is_unused {
        return Ok(base.map(|base| base.root));
    }
    for snapshot in known {
        if !Plan::differ(site, snapshot.root, target.file).map_err(|why| format!("{path}: {why}"))? {
            return Ok(base.map(|base| base.root));
        }
    }
    Err(match base {
        Some(base) => {
            format!("{path} has changed since snapshot '{}': add --force to replace its contents", base.name)
        }
        None => format!("{path} exists, and this is a full stream: add --force to replace its contents"),
    })
}
