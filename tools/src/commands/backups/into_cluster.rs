//! Restores into a cluster. The tree grows in a staging directory that outlasts an interruption, and gets its path at the end.

use super::health::set_property;
use crate::Outcome;
use crate::commands::host_paths::TO_FILE;
use admin::operations::split;
use backup::Manifest;
use backup::manifest::{Entry, Node};
use backup::restore::{Checkpoint, Found, Losses, Restore, STAGING_PREFIX, Target, staging_name};
use shards::Buf;
use shards::input::warn;
use std::ops::Range;
use transfer::apply::{Applier, Destination};
use transfer::policy::Policies;
use transfer::site::{Site, about, if_found};
use transfer::staging::{Staging, TREE};
use transfer::stream::{self, Attributes, Record};
use transfer::tree::join;
use wire::ask;
use wire::encryption::KEY_XATTR;
use wire::mds_api::Special;
use wire::property;
use wire::{FileId, Status};

fn open_staging<'a>(site: &'a Site, parent: FileId, target: &str) -> client::Result<Staging<'a>> {
    let name = staging_name(target.as_bytes());
    for other in site
        .entries(parent)?
        .iter()
        .filter(|other| other.name.starts_with(STAGING_PREFIX) && other.name != name)
    {
        warn(&format!(
            "{} beside {target} holds another restore, which is running or was interrupted",
            other.name
        ));
    }
    Staging::open(site, parent, name, "restore")
}

/// Removes what an interrupted restore to the path has left.
pub fn discard(site: &Site, path: &str) -> Outcome {
    let (above, name) = split(path).map_err(|_| "name the path of the restore with --to")?;
    site.resolve(above)
        .and_then(|parent| open_staging(site, parent.file, name)?.remove())
        .map_err(about(path))?;
    Ok(())
}

pub fn restore(site: &Site, restore: &Restore, path: &str, with_placement: bool) -> Outcome<Losses> {
    let exists = || format!("{path} exists: restore to a new path with --to, or move it away");
    let at = about(path);
    let (above, name) = split(path).map_err(|_| exists())?;
    let directory = if_found(site.resolve(above)).map_err(about(above))?;
    let directory = directory.ok_or_else(|| {
        format!("{above} does not exist in the cluster: create or restore it, or use --to. {TO_FILE}")
    })?;
    if if_found(site.lookup(directory.file, name)).map_err(at)?.is_some() {
        return Err(exists());
    }
    let manifest = restore.manifest;
    let root = &manifest.entries[0];
    let key_there = site
        .key_of(directory.file)
        .map_err(at)?
        .filter(|key| root.key().is_some_and(|own| own.name == key.name));
    let is_directory = root.node == Node::Directory;
    site.check_takes(directory.file, key_there.is_some() || is_directory && root.key().is_some())
        .map_err(|why| format!("{path}: {why}"))?;

    let staging = open_staging(site, directory.file, name).map_err(at)?;
    let checkpoint = staging.checkpoint(|bytes| Checkpoint::decode(bytes, manifest)).map_err(at)?;
    let policies = Policies::of(vec![(String::new(), directory.clone())]);
    let applier =
        Applier::of_tree(Destination { site, policies: &policies, top: "" }, staging.directory, TREE.into());
    let mut tree = Tree { applier, staging: &staging, path, has_checkpoint: checkpoint.is_some() };
    let published = restore.run(&mut tree, checkpoint).map_err(String::from).and_then(|losses| {
        let top = tree.applier.finish().map_err(at)?;
        // The key may have been rotated since the backup, and new files must not get a retired secret.
        if let Some(key) = key_there.filter(|_| is_directory) {
            site.set_xattr(top, KEY_XATTR.into(), key.encode()).map_err(at)?;
        }
        for entry in losses.keys() {
            let file = site.walk(top, &manifest.entries[*entry].path).map_err(at)?;
            mark(site, file).map_err(at)?;
        }
        Ok(tree.applier.rename_to(directory.file, name).map(|()| losses).map_err(at)?)
    });
    let shown = format!("{}/{}", above.trim_end_matches('/'), staging.name);
    match published {
        Err(why) if tree.has_checkpoint => Err(backup::Error::Interrupted { why, staging: shown }.into()),
        ended => {
            staging.remove().unwrap_or_else(|why| warn(&format!("{shown} stays: {why}")));
            ended.inspect(|_| apply_settings(site, manifest, path, with_placement))
        }
    }
}

/// Keeps a file that has lost data from replacing a good copy in a mirror or a backup. Only an administrator may do that.
fn mark(site: &Site, file: FileId) -> client::Result<()> {
    match site.ask(ask::SetSalvaged { file }) {
        Err(error) if error.status() != Some(Status::Denied) => Err(error),
        _ => Ok(()),
    }
}

struct Tree<'a> {
    applier: Applier<'a>,
    staging: &'a Staging<'a>,
    path: &'a str,
    has_checkpoint: bool,
}

impl Tree<'_> {
    fn failed(&self, error: client::ClientError) -> backup::Error {
        backup::Error::Destination { path: join(self.path, self.applier.path()), source: error }
    }

    fn apply(&mut self, record: Record) -> backup::Result<()> {
        self.applier.apply(record).map_err(|error| self.failed(error))
    }
}

impl Target for Tree<'_> {
    fn can_clone(&self) -> bool {
        true
    }

    fn find(&self, entry: &Entry) -> backup::Result<Option<Found>> {
        let Staging { site, directory, .. } = *self.staging;
        let attr =
            site.walk(directory, &join(TREE, &entry.path)).and_then(|file| site.ask(ask::GetAttr { file }));
        let attr = if_found(attr).map_err(|error| self.failed(error))?;
        Ok(attr.map(|attr| Found { size: attr.size_bytes, mtime_ns: attr.mtime_ns }))
    }

    fn make(&mut self, entry: &Entry, original: Option<&Entry>) -> backup::Result<()> {
        let node = match entry.contents().zip(original) {
            Some((contents, original)) => {
                stream::Node::Clone { size: contents.size, of: original.path.clone() }
            }
            None => node_of(entry),
        };
        self.apply(Record::Make { path: entry.path.clone(), node })
    }

    fn reopen(&mut self, entry: &Entry) -> backup::Result<()> {
        self.applier
            .close_file()
            .and_then(|()| self.applier.resume_file(&entry.path))
            .map_err(|error| self.failed(error))
    }

    fn write(&mut self, offset: u64, data: Buf) -> backup::Result<()> {
        self.apply(Record::Data { offset, data })
    }

    fn zero(&mut self, range: Range<u64>) -> backup::Result<()> {
        self.apply(Record::Hole { range })
    }

    fn set_attributes(&mut self, entry: &Entry) -> backup::Result<()> {
        let Entry { mode, uid, gid, atime_ns, mtime_ns, .. } = *entry;
        let xattrs = entry.xattrs.iter().map(|xattr| (xattr.0.clone(), xattr.1.clone())).collect();
        let attributes = Attributes { mode, uid, gid, atime_ns, mtime_ns, xattrs };
        self.apply(Record::Attributes { path: entry.path.clone(), attributes })
    }

    fn save(&mut self, checkpoint: &[u8]) -> backup::Result<()> {
        self.applier
            .drain()
            .and_then(|()| self.staging.save(checkpoint))
            .map_err(|error| self.failed(error))?;
        self.has_checkpoint = true;
        Ok(())
    }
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
    let there = site
        .resolve(top)
        .and_then(|attr| site.ask(ask::GetProperties { file: attr.file }))
        .unwrap_or_default();
    // What the new place hands down goes before what the old one did.
    let is_wanted = |(name, _): &&(String, String)| {
        there.iter().all(|property| property.name != *name)
            && property::known(name)
                .is_some_and(|known| !known.directories_only || manifest.entries[0].node == Node::Directory)
    };
    let inherited = manifest.inherited.iter().filter(is_wanted).map(|setting| ("", setting));
    let own = manifest
        .entries
        .iter()
        .flat_map(|entry| entry.settings.iter().map(|setting| (&*entry.path, setting)));
    for (path, (name, value)) in inherited.chain(own) {
        let path = join(top, path);
        let set = match property::known(name) {
            Some(_) => site.resolve(&path).and_then(|attr| set_property(site, attr.file, name, Some(value))),
            None if with_placement => site.cluster.set_policy(&path, name, value, true),
            None => Ok(()),
        };
        set.unwrap_or_else(|why| warn(&format!("{path} has not got {name}={value}: {why}")));
    }
}
