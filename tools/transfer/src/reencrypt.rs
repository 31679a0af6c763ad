//! Copies a file under a new data key. The copy is made in a staging directory, so its name appears only when it is whole.

use super::apply::{Applier, Destination};
use super::plan::{Plan, Purpose, list};
use super::policy::Policies;
use super::send::{Unreadable, send};
use super::site::{Site, about, if_found};
use super::stream::{Node, Record};
use super::tree::Tree;
use crate::{Error, Result};
use admin::Access;
use admin::mds_link::{BUSY_PAUSE, BUSY_WAIT};
use admin::operations::split;
use client::ClientError;
use std::time::{Duration, Instant};
use wire::encryption::{KEY_XATTR, KeyRecord};
use wire::mds_api::{FileAttr, FileKind, LeaseMode};
use wire::{FileId, Status};

const TIMEOUT: Duration = Duration::from_secs(60);

impl From<Unreadable> for ClientError {
    fn from(unreadable: Unreadable) -> ClientError {
        unreadable.error
    }
}

/// Returns the size of the copy.
pub fn copy_with_key(access: &Access, from: &str, to: &str, key: &str) -> Result<u64> {
    let keyring = access.keyring();
    let secrets = keyring.secrets(key).map_err(|reason| Error::KeyUnavailable { key: key.into(), reason })?;
    let record = KeyRecord { salt: Some(shards::host::random_bytes()), ..secrets.newest().record(key) };
    let site = Site::connect_with(access, "clone", TIMEOUT, Some(keyring))?;
    let (above, name) = split(to)?;
    let (original, directory) =
        (site.cluster.stat(from).map_err(about(from))?, site.resolve(above).map_err(about(above))?);
    if original.kind != FileKind::File {
        return Err(Error::NotRegularFile { path: from.into() });
    }
    if if_found(site.lookup(directory.file, name)).map_err(about(to))?.is_some() {
        return Err(about(to)(ClientError::Refused { status: Status::Exists, detail: String::new() }));
    }
    if let Some(other) = site.key_of(directory.file).map_err(about(above))?.filter(|other| other.name != key)
    {
        return Err(Error::OtherKey { directory: above.into(), found: other.name, wanted: key.into() });
    }
    let staging_name = format!(".clone-{}", shards::host::random_hex::<8>());
    let staging = site.stage(directory.file, &staging_name, directory.file, false).map_err(about(to))?;
    let source = hold_still(&site, &original, staging).map_err(about(from))?;
    let (empty, files) = (Tree::default(), list(&site, source.handle().file)?);
    let plan = Plan::between(&site, &empty, &files, Purpose::Diff)?;

    let policies = Policies::of(vec![(String::new(), directory.clone())]);
    let destination = Destination { site: &site, policies: &policies, top: "" };
    let mut applier = Applier::new(destination, staging, false, None, None).map_err(about(to))?;
    let (size, bar) = (files.entries()[0].attr.size_bytes, super::progress_bar(plan.data_bytes()));
    let mut take = |mut taken: Record, _| {
        match &mut taken {
            Record::Make { node, .. } => *node = Node::Encrypted { size, key: record.clone() },
            // The copy stays as thin as it can.
            Record::Data { data, .. } if shards::is_zero(data) => return Ok(bar.inc(data.len() as u64)),
            Record::Attributes { attributes, .. } => {
                attributes.xattrs.retain(|(name, _)| name != KEY_XATTR);
                attributes.xattrs.push((KEY_XATTR.into(), record.encode()));
            }
            _ => {}
        }
        bar.inc(taken.data_bytes());
        applier.apply(taken)
    };
    let copied = plan.steps.iter().try_for_each(|step| send(&site, step, 0, &mut take));
    let named = copied.and_then(|()| applier.finish()).and_then(|_| applier.rename_to(directory.file, name));
    named.map(|()| size).map_err(|source| Error::Copy { from: from.into(), to: to.into(), source })
}

/// Opens the original, which keeps writers out. If it has one, this opens a clone.
fn hold_still(site: &Site, original: &FileAttr, staging: FileId) -> client::Result<client::File> {
    let (mut opened, began) = (site.cluster.open_id(original.file, LeaseMode::Read), Instant::now());
    while opened.as_ref().is_err_and(|why| why.status() == Some(Status::FileBusy))
        && began.elapsed() < BUSY_WAIT
    {
        std::thread::sleep(BUSY_PAUSE);
        let clone = site.clone_file(original.file, staging, "original");
        opened = clone.and_then(|clone| site.cluster.open_id(clone.file, LeaseMode::Read));
    }
    opened
}
