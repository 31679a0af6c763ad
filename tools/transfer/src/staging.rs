//! A staging directory that outlasts an interruption, for work that a repeated command goes on with.
//!
//! The write lease of the file `checkpoint` there keeps a second command out. An extended attribute of it has the checkpoint.

use crate::site::{Site, if_found};
use client::{ClientError, Result};
use shards::input::warn;
use std::time::{Duration, Instant};
use wire::ask;
use wire::mds_api::{FileKind, LeaseMode, STAGING_CHECKPOINT};
use wire::{FileId, Status};

/// The name of the file or directory that grows there.
pub const TREE: &str = "tree";
const CHECKPOINT_XATTR: &str = "user.checkpoint";
/// How long to wait for the leases of a command that was killed.
const LEASE_WAIT: Duration = Duration::from_secs(600);

pub struct Staging<'a> {
    pub site: &'a Site,
    pub name: String,
    pub directory: FileId,
    parent: FileId,
    lock: client::File,
}

impl<'a> Staging<'a> {
    /// Creates or finds it. `work` is a word for messages, such as "restore".
    pub fn open(site: &'a Site, parent: FileId, name: String, work: &str) -> Result<Staging<'a>> {
        let directory = site.stage(parent, &name, parent, true).map_err(|error| match error.status() {
            // A copy of a staging directory is an ordinary one, which can't be told from a user's.
            Some(status @ Status::Exists) => {
                let detail =
                    format!("remove '{name}' beside it, which a rollback or a copy may have brought there");
                ClientError::Refused { status, detail }
            }
            _ => error,
        })?;
        let file = match if_found(site.lookup(directory, STAGING_CHECKPOINT))? {
            Some(found) => found.file,
            None => match site.create(directory, STAGING_CHECKPOINT, FileKind::File, "") {
                // A second command has begun at the same moment.
                Err(error) if error.status() == Some(Status::Exists) => {
                    site.lookup(directory, STAGING_CHECKPOINT)?.file
                }
                created => created?.file,
            },
        };
        let began = Instant::now();
        let mut has_warned = false;
        loop {
            match site.cluster.open_id(file, LeaseMode::Write) {
                Err(error) if error.status() == Some(Status::HolderAway) && began.elapsed() < LEASE_WAIT => {
                    if !std::mem::replace(&mut has_warned, true) {
                        warn(&format!("waiting until the leases of the interrupted {work} have ended"));
                    }
                    std::thread::sleep(Duration::from_millis(500));
                }
                Err(error) if error.status() == Some(Status::FileBusy) => {
                    let detail = format!("another {work} to it is running ({error})");
                    return Err(ClientError::Refused { status: Status::FileBusy, detail });
                }
                lock => return Ok(Staging { site, name, directory, parent, lock: lock? }),
            }
        }
    }

    /// One that `decode` does not take is erased, before its tree is.
    pub fn checkpoint<T>(&self, decode: impl FnOnce(&[u8]) -> Option<T>) -> Result<Option<T>> {
        let has_tree = if_found(self.site.lookup(self.directory, TREE))?.is_some();
        let get = ask::GetXattr { file: self.lock.handle().file, name: CHECKPOINT_XATTR.into() };
        let found = match self.site.ask(get) {
            Ok(value) if has_tree => decode(&value),
            Err(error) if error.status() != Some(Status::NoAttribute) => return Err(error),
            _ => None,
        };
        if found.is_none() {
            self.save(&[])?;
        }
        Ok(found)
    }

    pub fn save(&self, checkpoint: &[u8]) -> Result<()> {
        self.site.set_xattr(self.lock.handle().file, CHECKPOINT_XATTR.into(), checkpoint.into())
    }

    pub fn remove(&self) -> Result<()> {
        self.site.discard(self.parent, &self.name)
    }
}
