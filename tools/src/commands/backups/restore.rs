//! `backup restore`. In a cluster the tree is made in a staging directory, so its path appears only when it is whole.

use super::{Place, keyring};
use crate::operations::split;
use crate::tables::human;
use crate::transfer::apply::{Applier, Destination};
use crate::transfer::policy::Policies;
use crate::transfer::progress_bar;
use crate::transfer::site::{Site, about, if_found, plain_path};
use crate::transfer::stream::{self, Attributes, Record};
use crate::transfer::tree::join;
use crate::{Context, Outcome, Paths};
use backup::manifest::{Entry, Node};
use backup::{Catalog, Manifest, Pin, Reader, Repository};
use clap::Args;
use shards::Buf;
use std::path::PathBuf;
use std::time::Duration;
use wire::mds_api::{MdsRequest, Special};
use wire::property::{self, PropertyRequest};

/// How long a request waits during an outage of the cluster.
const TIMEOUT: Duration = Duration::from_secs(600);

#[derive(Args)]
pub struct Arguments {
    #[command(flatten)]
    pub paths: Paths,
    #[command(flatten)]
    place: Place,
    /// A name from 'backup list', or the path that was backed up for its newest backup. [default: the newest]
    name: Option<String>,
    /// The new file or directory: on a mount, or its path inside the cluster. [default: the path that it had]
    #[arg(long, value_name = "PATH")]
    pub to: Option<String>,
    /// Write a sparse file or a directory of this host, without any cluster.
    #[arg(long, value_name = "OUT", conflicts_with_all = ["to", "placement"])]
    pub to_file: Option<PathBuf>,
    /// Restore only this file or directory of the backup, such as web1/disk.raw.
    #[arg(long, value_name = "PATH")]
    only: Option<String>,
    /// Also restore replicas, tier and failure domain. Otherwise they are those of the new place.
    #[arg(long)]
    placement: bool,
    /// With --to-file: replace a file that exists.
    #[arg(long, requires = "to_file")]
    force: bool,
}

pub fn restore(context: &Context, arguments: &Arguments) -> Outcome {
    let repository = arguments.place.open(TIMEOUT)?;
    let mut manifest = choose(&repository, arguments.name.as_deref())?;
    if let Some(only) = &arguments.only {
        let (whole, inner) = (plain_path(only)?, format!("{}/", manifest.path.trim_end_matches('/')));
        let part = manifest.subtree(&whole[1..]).or_else(|| manifest.subtree(whole.strip_prefix(&inner)?));
        manifest =
            part.ok_or_else(|| format!("backup {} has no file or directory '{only}'", manifest.name))?;
    }
    let (_pin, bar) = (Pin::for_reading(&repository, &manifest), progress_bar(manifest.data_bytes()));
    let progress = |bytes| bar.inc(bytes);
    let place = match &arguments.to_file {
        Some(out) => {
            let keyring = keyring(context, &manifest.cluster);
            backup::to_file::restore(&repository, &manifest, &keyring, (out, arguments.force), &progress)?;
            out.display().to_string()
        }
        None => {
            let path = plain_path(arguments.to.as_deref().unwrap_or(&manifest.path))?;
            let site = Site::connect(context, "backup restore", TIMEOUT)?;
            into_cluster(&site, &repository, &manifest, &path, &progress)?;
            apply_settings(&site, &manifest, &path, arguments.placement);
            path
        }
    };
    let facts =
        serde_json::json!({ "name": manifest.name, "path": place, "data_bytes": manifest.data_bytes() });
    context.tell(
        facts,
        &format!("{place} holds backup {}: {} restored.", manifest.name, human(manifest.data_bytes())),
    )
}

fn choose(repository: &Repository, name: Option<&str>) -> Outcome<Manifest> {
    let path = match name {
        Some(name) if !name.starts_with('/') => {
            let found = if backup::manifest::is_name(name) { repository.find(name)? } else { None };
            return found.ok_or_else(|| format!("there is no backup '{name}': see 'backup list'"));
        }
        path => path.map(plain_path).transpose()?,
    };
    let catalog = Catalog::read(repository, path.as_deref())?;
    let mut all = catalog.all();
    all.retain(|backup| path.as_ref().is_none_or(|path| backup.path == *path));
    let newest = all.last().ok_or("there is no such backup that can be read: see 'backup list'")?;
    if let Some(fault) = catalog.doubt_about(newest) {
        return Err(format!(
            "{fault}. It may be the newest backup: name the one to restore, such as {}",
            newest.name
        ));
    }
    if all.iter().any(|other| (&other.cluster, &other.path) != (&newest.cluster, &newest.path)) {
        return Err(
            "the repository has backups of several paths or clusters: name one from 'backup list'".into()
        );
    }
    let is_ahead = newest.created_ms > shards::host::unix_ms() + 3_600_000;
    if newest.number.is_none() && is_ahead {
        shards::input::warn(&format!(
            "{} is dated in the future and has no number: it may not be the newest",
            newest.name
        ));
    }
    Ok(repository.manifest(&newest.name)?)
}

fn into_cluster(
    site: &Site,
    repository: &Repository,
    manifest: &Manifest,
    path: &str,
    progress: &dyn Fn(u64),
) -> Outcome {
    let exists = || format!("{path} exists: restore to a new path with --to");
    let (above, name) = split(path).map_err(|_| exists())?;
    let directory = site.resolve(above).map_err(about(above))?;
    if if_found(site.lookup(directory.file, name)).map_err(about(path))?.is_some() {
        return Err(exists());
    }
    let root = &manifest.entries[0];
    site.check_takes(directory.file, root.key().is_some()).map_err(|why| format!("{path}: {why}"))?;
    let staging_name = format!(".restore-{}", shards::host::random_hex::<8>());
    let staging = site.stage(directory.file, &staging_name, directory.file, false).map_err(about(path))?;
    let policies = Policies::of(vec![(String::new(), directory.clone())]);
    let (destination, is_directory) =
        (Destination { site, policies: &policies, top: "" }, root.node == Node::Directory);
    let mut applier = Applier::new(destination, staging, is_directory, None, None).map_err(about(path))?;
    let mut apply = |record| {
        let applied = applier.apply(record);
        applied.map_err(|error| backup::Error::Other(about(&join(path, applier.path()))(error)))
    };
    let reader = Reader::new(repository);
    for entry in &manifest.entries[usize::from(is_directory)..] {
        apply(Record::Make { path: entry.path.clone(), node: node_of(entry) })?;
        if let Some(contents) = entry.contents() {
            reader.read_ahead(contents)?;
            reader.extents((entry, contents), 0..u64::MAX, &mut |offset, data| {
                progress(data.len() as u64);
                apply(Record::Data { offset, data: Buf::from_slice(data) })
            })?;
        }
    }
    // The times of directories change with their entries.
    for entry in manifest.entries.iter().rev().filter(|entry| !matches!(entry.node, Node::Link(_))) {
        let Entry { mode, uid, gid, atime_ns, mtime_ns, .. } = *entry;
        let xattrs = entry.xattrs.iter().map(|xattr| (xattr.0.clone(), xattr.1.clone())).collect();
        apply(Record::Attributes {
            path: entry.path.clone(),
            attributes: Attributes { mode, uid, gid, atime_ns, mtime_ns, xattrs },
        })?;
    }
    applier.finish().and_then(|_| applier.rename_to(directory.file, name)).map_err(about(path))
}

fn node_of(entry: &Entry) -> stream::Node {
    match (&entry.node, entry.key()) {
        (Node::File(contents), Some(key)) => stream::Node::Encrypted { size: contents.size, key },
        (Node::File(contents), None) => stream::Node::File { size: contents.size, from: None },
        (Node::Directory, _) => stream::Node::Directory,
        (Node::Symlink(target), _) => stream::Node::Symlink { target: target.clone() },
        (Node::Link(to), _) => stream::Node::Link { to: to.clone() },
        (Node::Fifo, _) => stream::Node::Special(Special::Fifo),
        (Node::Socket, _) => stream::Node::Special(Special::Socket),
        (&Node::CharacterDevice(device), _) => stream::Node::Special(Special::CharacterDevice { device }),
        (&Node::BlockDevice(device), _) => stream::Node::Special(Special::BlockDevice { device }),
    }
}

/// This cluster may have too few servers for a setting, or not allow it to this node. The data is there all the same.
fn apply_settings(site: &Site, manifest: &Manifest, top: &str, with_placement: bool) {
    for entry in &manifest.entries {
        let path = join(top, &entry.path);
        for (name, value) in &entry.settings {
            let set = match property::known(name) {
                Some(_) => site.resolve(&path).and_then(|attr| {
                    let set = PropertyRequest::Set {
                        file: attr.file,
                        name: name.clone(),
                        value: Some(value.clone()),
                        recursive: false,
                    };
                    site.cluster.mds(MdsRequest::Properties(Box::new(set))).map(drop)
                }),
                None if with_placement => site.cluster.set_policy(&path, name, value, true),
                None => Ok(()),
            };
            set.unwrap_or_else(|why| {
                shards::input::warn(&format!("{path} has not got {name}={value}: {why}"))
            });
        }
    }
}
