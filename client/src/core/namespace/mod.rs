//! What this client knows of directories and attributes without asking the MDS.
//!
//! | file | subject |
//! |---|---|
//! | [`recent`] | what recent answers of the MDS say besides what was asked |
//! | [`ahead`] | names that are looked up in order: the next ones are fetched ahead |
//! | [`delegations`], [`held`] | directories delegated to this client: names that are told to the MDS later |
//! | [`pins`] | files that are kept open between a lookup and its `open` |
//!
//! [`NameCache`] owns all cached names. It learns from every answer of the MDS, and [`NameCache::invalidate`] is the one
//! way to make it forget.

mod ahead;
mod delegations;
mod held;
mod pins;
mod recent;

pub use ahead::LookupPlan;
pub use delegations::{Delegations, Prerequisite};
pub use held::{Batch, EnteredFile};
pub use pins::Pins;
pub use recent::{Known, LIFE};

use self::ahead::Ahead;
use self::recent::Recent;
use crate::error::Result;
use shards::Timestamp;
use wire::FileId;
use wire::mds_api::{DirEntry, FileAttr, FileKind, MdsReply, MdsRequest};

/// Set-uid and set-gid.
pub const PRIVILEGES: u32 = 0o6000;

pub struct NewFile {
    pub name: String,
    pub mode: u32,
    pub uid: u32,
    pub gid: u32,
    pub exclusive: bool,
    /// It need not be durable until it is synced.
    pub may_wait: bool,
}

/// Whether a file has several names.
pub fn is_linked(attr: &FileAttr) -> bool {
    attr.links > 1 && attr.kind != FileKind::Directory
}

/// Entries of a directory, as they have come from the MDS.
pub struct Listing {
    pub directory: FileId,
    pub asked: Timestamp,
    pub entries: Vec<DirEntry>,
    /// Others follow them.
    pub more: bool,
}

pub enum Scope<'a> {
    /// All that was asked for until then: other hosts may have changed anything.
    All(Timestamp),
    /// Which names the directory has.
    Directory(FileId),
    /// What was fetched ahead of this name.
    Name(FileId, &'a str),
}

#[derive(Default)]
pub struct NameCache {
    recent: Recent,
    ahead: Ahead,
    /// Entries that a program will ask for in a moment: kernels often have no room for all that have come.
    unlisted: Option<Listing>,
    invalidated_at: Timestamp,
}

impl NameCache {
    /// Learns from the answer to a request that was sent at `asked`.
    pub fn learn(
        &mut self,
        request: &MdsRequest,
        answer: &Result<MdsReply>,
        asked: Timestamp,
        now: Timestamp,
    ) {
        self.recent.learn(request, answer, asked, now);
        self.ahead.forget(request, answer, now);
    }

    pub fn invalidate(&mut self, scope: Scope) {
        match scope {
            Scope::All(now) => {
                self.invalidated_at = now;
                self.recent.doubt_all(now);
                self.ahead.forget_all(now);
            }
            Scope::Directory(directory) => self.recent.forget(directory),
            Scope::Name(parent, name) => self.ahead.forget_name(parent, name),
        }
    }

    /// What other hosts had finished by then must be seen.
    pub fn invalidated_at(&self) -> Timestamp {
        self.invalidated_at
    }

    pub fn recent(&self) -> &Recent {
        &self.recent
    }

    /// Whether a name that was absent still is, given these attributes of its directory.
    pub fn still_lacks(&mut self, directory: FileAttr, name: &str, asked: Timestamp) -> bool {
        self.recent.still_lacks(directory, name, asked)
    }

    pub fn plan_lookup(&mut self, parent: FileId, name: &str, now: Timestamp) -> LookupPlan {
        self.ahead.plan_lookup(parent, name, now)
    }

    pub fn fetched_ahead(&mut self, parent: FileId, name: &str, entries: Vec<DirEntry>, asked: Timestamp) {
        self.ahead.came(parent, name, entries, asked);
    }

    /// The entries behind `after` that are left of the last listing, unless the kernel may know newer attributes than
    /// those of the first `limit`: it would truncate files to their old sizes.
    pub fn take_unlisted(
        &mut self,
        (directory, after, limit): (FileId, &str, usize),
        now: Timestamp,
        is_written_elsewhere: impl Fn(FileId) -> bool,
    ) -> Option<Listing> {
        let mut kept = self
            .unlisted
            .take()
            .filter(|kept| kept.directory == directory && now.since(kept.asked) < LIFE)?;
        let last = kept.entries.iter().position(|entry| entry.name == after)?;
        kept.entries.drain(..=last);
        let has_changed = |file: FileId| self.ahead.may_have_changed(file, kept.asked);
        let is_old = |DirEntry { attr, .. }: &DirEntry| {
            let may_have_lost_name = is_linked(attr) && self.recent.touched >= kept.asked;
            has_changed(attr.file) || may_have_lost_name || is_written_elsewhere(attr.file)
        };
        let is_useless =
            kept.entries.is_empty() || has_changed(directory) || kept.entries.iter().take(limit).any(is_old);
        (!is_useless).then_some(kept)
    }

    /// The first `limit` entries, and whether others follow. If not all fit, all are kept: the kernel may have no room
    /// for the last of these either.
    pub fn list(&mut self, all: Listing, limit: usize) -> (Vec<DirEntry>, bool) {
        if all.entries.len() <= limit {
            return (all.entries, all.more);
        }
        (self.unlisted.insert(all).entries[..limit].to_vec(), true)
    }
}
