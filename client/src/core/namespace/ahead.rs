//! Fetches names ahead: if names of a directory are looked up in order, the next ones come with the answer. `stat` or
//! `unlink` of many files then costs one request for each page of names, not for each name.
//!
//! Invariants:
//! - names fetched ahead are valid for [`LIFE`] after the request: changes of other hosts are seen that much later;
//! - a change by this client of a name or a file invalidates what was fetched of it, or is still being fetched;
//! - after a page that was hardly used no other one is fetched: names looked up at random are asked for one by one.

use super::recent::LIFE;
use crate::error::Result;
use shards::Timestamp;
use std::collections::{BTreeMap, HashMap};
use wire::FileId;
use wire::mds_api::{DirEntry, FileAttr, MdsReply, MdsRequest, NameChange};

/// Names in the first answer. If all of them are looked up, the next answer has twice as many, up to the longest page:
/// a program that stops on the way has then used a good part of what was fetched.
const PAGE: u32 = 64;
const LONGEST_PAGE: u32 = 512;
/// This many names must be looked up in order before more are fetched.
const IN_ORDER: u32 = 3;
/// A page is worth it if this many of its names are looked up.
const WORTH: u32 = 4;
const MOST_WALKS: usize = 64;
const MOST_CHANGES: usize = 4096;

#[derive(Default)]
pub struct Ahead {
    walks: HashMap<FileId, Walk>,
    /// When this client changed a file, or a name in a directory.
    files: BTreeMap<FileId, Timestamp>,
    names: BTreeMap<(FileId, Box<str>), Timestamp>,
    /// When it last did something that may have changed anything.
    all: Timestamp,
}

/// A program goes through a directory.
#[derive(Default)]
struct Walk {
    last: Box<str>,
    in_order: u32,
    page: HashMap<Box<str>, FileAttr>,
    /// The most names in this page, or in the next one.
    limit: u32,
    asked: Timestamp,
    /// Names of the page that were looked up.
    used: u32,
}

/// How to look up a name.
#[derive(PartialEq, Debug)]
pub enum LookupPlan {
    Known(Box<FileAttr>),
    /// Together with the names that follow this one, so many in all.
    After(String, u32),
    Alone,
}

impl Ahead {
    pub fn plan_lookup(&mut self, parent: FileId, name: &str, now: Timestamp) -> LookupPlan {
        let known = self.known(parent, name, now);
        if self.walks.len() >= MOST_WALKS && !self.walks.contains_key(&parent) {
            self.walks.clear();
        }
        let walk = self.walks.entry(parent).or_default();
        let follows = *name > *walk.last;
        let before = std::mem::replace(&mut walk.last, name.into());
        if let Some(attr) = known {
            walk.used += 1;
            return LookupPlan::Known(attr);
        }
        let paid = walk.page.is_empty() || walk.used >= WORTH;
        let is_used_up = !walk.page.is_empty() && walk.used as usize >= walk.page.len();
        walk.limit = if is_used_up { LONGEST_PAGE.min(2 * walk.limit) } else { PAGE };
        walk.page.clear();
        walk.in_order = if follows && paid { walk.in_order + 1 } else { 0 };
        if walk.in_order < IN_ORDER {
            LookupPlan::Alone
        } else {
            LookupPlan::After(before.into(), walk.limit)
        }
    }

    fn known(&self, parent: FileId, name: &str, now: Timestamp) -> Option<Box<FileAttr>> {
        let walk = self.walks.get(&parent).filter(|walk| now.since(walk.asked) < LIFE)?;
        let attr = walk.page.get(name)?;
        let is_named_anew = self.names.get(&(parent, Box::from(name))).is_some_and(|at| *at >= walk.asked);
        let is_old = is_named_anew || self.may_have_changed(attr.file, walk.asked);
        (!is_old).then(|| Box::new(attr.clone()))
    }

    pub fn forget_name(&mut self, parent: FileId, name: &str) {
        if let Some(walk) = self.walks.get_mut(&parent) {
            walk.page.remove(name);
        }
    }

    /// Nothing that was requested until now is used any more.
    pub fn forget_all(&mut self, now: Timestamp) {
        self.all = now;
    }

    /// Whether this client may have changed the file since then.
    pub fn may_have_changed(&self, file: FileId, since: Timestamp) -> bool {
        self.all >= since || self.files.get(&file).is_some_and(|at| *at >= since)
    }

    /// The page has come that was requested at `asked` to look up `name`.
    pub fn came(&mut self, parent: FileId, name: &str, entries: Vec<DirEntry>, asked: Timestamp) {
        let Some(walk) = self.walks.get_mut(&parent) else { return };
        if !entries.iter().any(|entry| entry.name == name) {
            walk.in_order = 0;
        }
        (walk.asked, walk.used) = (asked, 1);
        walk.page = entries.into_iter().map(|entry| (entry.name.into(), entry.attr)).collect();
    }

    /// The answer to a request of this client has come: forgets what the request may have changed.
    pub fn forget(&mut self, request: &MdsRequest, answer: &Result<MdsReply>, now: Timestamp) {
        use MdsRequest as R;
        match request {
            R::Create { parent, name, .. } | R::Unlink { parent, name, .. } => {
                self.files.insert(*parent, now);
                self.names.insert((*parent, name.as_str().into()), now);
                if let Ok(MdsReply::Created { attr, .. }) = answer {
                    self.files.insert(attr.file, now);
                }
            }
            R::SetAttr { file, .. }
            | R::SetXattr { file, .. }
            | R::RemoveXattr { file, .. }
            | R::Open { file, .. }
            | R::Extend { file, .. }
            | R::ReturnChunks { file, .. }
            | R::Allocate { file, .. } => drop(self.files.insert(*file, now)),
            R::Release { leases, .. } => self.files.extend(leases.iter().map(|lease| (lease.file, now))),
            R::Enter { directory, changes, .. } => {
                self.files.insert(*directory, now);
                for change in changes {
                    let name = match change {
                        NameChange::Add(new) => &new.name,
                        NameChange::Remove { name } => name,
                    };
                    self.names.insert((*directory, name.as_str().into()), now);
                }
            }
            R::Settle { .. }
            | R::Snapshot(_)
            | R::Rename { .. }
            | R::Clone { .. }
            | R::Posix(_)
            | R::SetPolicy { .. }
            | R::Revoke { .. } => {
                self.all = now;
            }
            _ => {}
        }
        if self.files.len() + self.names.len() > MOST_CHANGES {
            let is_recent = |at: &Timestamp| now.since(*at) < LIFE;
            self.files.retain(|_, at| is_recent(at));
            self.names.retain(|_, at| is_recent(at));
            // What was changed before is not known any more.
            self.all = self.all.max(Timestamp(now.0.saturating_sub(LIFE.as_nanos() as u64)));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;
    use wire::mds_api::{FileKind, ReleasedLease};
    use wire::{ClientId, LeaseId};

    const DIRECTORY: FileId = FileId(1);

    fn at(ms: u64) -> Timestamp {
        Timestamp(0).after(Duration::from_millis(ms))
    }

    fn name(n: u64) -> String {
        format!("file{n:04}")
    }

    /// Files 100 and on, by the numbers of their names.
    fn page(names: std::ops::Range<u64>) -> Vec<DirEntry> {
        let entry = |n| DirEntry { name: name(n), attr: FileAttr::unknown(FileId(100 + n), FileKind::File) };
        names.map(entry).collect()
    }

    /// A walk that has looked up three names and got a page.
    fn walking() -> Ahead {
        let mut ahead = Ahead::default();
        assert_eq!(ahead.plan_lookup(DIRECTORY, "a", at(10)), LookupPlan::Alone);
        assert_eq!(ahead.plan_lookup(DIRECTORY, &name(0), at(10)), LookupPlan::Alone);
        assert_eq!(ahead.plan_lookup(DIRECTORY, &name(1), at(10)), LookupPlan::After(name(0), PAGE));
        ahead.came(DIRECTORY, &name(1), page(1..65), at(10));
        ahead
    }

    impl Ahead {
        fn knows(&self, n: u64, now: Timestamp) -> bool {
            let known = self.known(DIRECTORY, &name(n), now);
            known.is_some_and(|attr| attr.file == FileId(100 + n))
        }

        fn does(&mut self, request: &MdsRequest, now: Timestamp) {
            self.forget(request, &Ok(MdsReply::Done), now);
        }
    }

    #[test]
    fn who_looks_names_up_in_order_gets_them_by_longer_and_longer_pages() {
        let mut ahead = Ahead::default();
        let (mut alone, mut pages) = (0, Vec::new());
        let mut walk = |names: std::ops::Range<u64>, ms: u64| {
            for n in names {
                let now = at(ms + n / 20);
                match ahead.plan_lookup(DIRECTORY, &name(n), now) {
                    LookupPlan::Known(attr) => assert_eq!(attr.file, FileId(100 + n)),
                    LookupPlan::Alone => alone += 1,
                    LookupPlan::After(before, limit) => {
                        assert_eq!(before, name(n - 1));
                        ahead.came(DIRECTORY, &name(n), page(n..n + u64::from(limit)), now);
                        pages.push(limit);
                    }
                }
            }
        };
        walk(0..1400, 1);
        walk(1400..1410, 1000); // The rest of the last page is too old by now.
        assert_eq!((alone, pages), (2, vec![64, 128, 256, 512, 512, 64]));
    }

    #[test]
    fn who_looks_here_and_there_asks_for_each() {
        let mut ahead = Ahead::default();
        let mut pages = 0;
        for n in 0..1000u64 {
            let wanted = n * 7919 % 1000;
            if let LookupPlan::After(..) = ahead.plan_lookup(DIRECTORY, &name(wanted), at(n)) {
                pages += 1;
                ahead.came(DIRECTORY, &name(wanted), page(0..0), at(n));
            }
        }
        assert!(pages <= 200, "{pages}");
        assert_eq!(ahead.plan_lookup(DIRECTORY, "a", at(1000)), LookupPlan::Alone);
        assert_eq!(ahead.plan_lookup(DIRECTORY, "a", at(1000)), LookupPlan::Alone, "the same again");
    }

    #[test]
    fn what_came_ahead_holds_for_a_moment_and_until_it_is_changed() {
        let ahead = walking();
        assert!(ahead.knows(2, at(59)) && ahead.knows(64, at(59)) && !ahead.knows(65, at(59)));
        assert!(!ahead.knows(2, at(60)));

        let client = ClientId(0);
        let unlink = |n| MdsRequest::Unlink { client, parent: DIRECTORY, name: name(n), directory: false };
        let extend =
            MdsRequest::Extend { client, file: FileId(103), lease: LeaseId(1), size_bytes: 1, mtime_ns: 1 };
        let release =
            MdsRequest::Release { client, leases: vec![ReleasedLease::unchanged(FileId(104), LeaseId(1))] };
        let mut ahead = walking();
        for request in [unlink(2), extend, release] {
            ahead.does(&request, at(11));
        }
        let known: Vec<u64> = (1..7).filter(|n| ahead.knows(*n, at(12))).collect();
        assert_eq!(known, [1, 5, 6]);
        // A page that was on its way during the changes shows what was before.
        ahead.came(DIRECTORY, &name(1), page(1..7), at(10));
        assert!(!ahead.knows(2, at(12)) && ahead.knows(5, at(12)));
        ahead.came(DIRECTORY, &name(1), page(1..7), at(12));
        assert!(ahead.knows(2, at(13)));
        ahead.does(&MdsRequest::Revoke { file: FileId(9) }, at(14));
        assert!(!ahead.knows(5, at(14)));
    }

    #[test]
    fn it_does_not_grow_without_end() {
        let mut ahead = Ahead::default();
        for n in 0..20_000 {
            ahead.plan_lookup(FileId(n), "a", at(n));
            let unlink = MdsRequest::Unlink {
                client: ClientId(0),
                parent: FileId(n),
                name: name(n),
                directory: false,
            };
            ahead.does(&unlink, at(n));
        }
        assert!(ahead.walks.len() <= MOST_WALKS && ahead.files.len() + ahead.names.len() <= MOST_CHANGES + 2);
    }
}
