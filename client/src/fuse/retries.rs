//! Threads that were answered `ESTALE`. The kernel then walks the path again and looks up every component, but only
//! once: a second `ESTALE` reaches the program. So what the second walk finds is exact, is not checked again, and its
//! file is pinned until it is opened.
//!
//! FUSE does not tell when a system call ends, so a retry may outlast it. So the kernel must not cache a name that
//! any thread would use unchecked ([`Retries::exempts`]): that thread's next call then looks it up again.

use super::dentries::Key;
use crate::call::{Dentry, Freshness};
use shards::numbers::ByNumber;
use std::time::{Duration, Instant};
use wire::FileId;

/// A thread that was silent for this long is in another system call.
const IDLE: Duration = Duration::from_secs(1);
/// Lookups in one walk: more than paths have, with their symbolic links.
const MAX_LOOKUPS: u32 = 128;
/// How often the kernel may ask for the last component again. It does so if the answer is not the node of its dentry, and
/// with several threads at one name, the mount can't tell which dentry each of them has.
const MAX_REPEATS: u32 = 3;
/// With more retries than this, those of threads that were silent for [`ABANDONED`] are dropped.
const MAX_RETRIES: usize = 1024;
const ABANDONED: Duration = Duration::from_secs(120);

#[derive(Default)]
pub struct Retries {
    by_thread: ByNumber<u32, Retry>,
    /// When a retry was last begun or answered.
    latest: Option<Instant>,
}

/// What the system call is about to do with the file at the end of its path.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Purpose {
    MayOpen,
    Truncates,
    ChangesName,
    Links,
    /// `open` with `O_CREAT`, which may find the file after all.
    Creates,
}

pub struct Retry {
    purpose: Purpose,
    answered: Instant,
    /// 0 once the walk has reached its last component.
    lookups_left: u32,
    /// The name of the latest lookup of the second walk.
    name: Option<Key>,
    repeats_left: u32,
    /// Directories that are not checked: those of the second walk, and those above the place where it begins.
    directories: Vec<FileId>,
    /// The node that is not checked either: the last one found. At first the one that was refused, since a path such as
    /// `/proc/self/fd/3` leads to it without a lookup.
    last: Option<FileId>,
}

/// The answer to a lookup.
#[derive(Clone, Copy)]
pub enum Step {
    Directory(FileId),
    /// The walk goes on: at a symbolic link, or because the kernel drops its dentry and asks again.
    Passed,
    /// Another file than the cached one. The kernel asks again, unless it had dropped its dentry already.
    Replaced(FileId),
    Last(Option<FileId>),
}

impl Retry {
    pub fn is_exempt(&self, file: FileId) -> bool {
        self.last == Some(file) || self.directories.contains(&file)
    }
}

impl Retries {
    /// A thread is answered `ESTALE`: about the node `refused`, or because `path` is outdated.
    pub fn begin(
        &mut self,
        pid: u32,
        purpose: Purpose,
        refused: Option<FileId>,
        path: &[Dentry],
        now: Instant,
    ) {
        self.latest = Some(now);
        if self.by_thread.len() >= MAX_RETRIES {
            self.by_thread.retain(|_, retry| now < retry.answered + ABANDONED);
        }
        let directories =
            path.iter().map(|dentry| dentry.file).filter(|file| Some(*file) != refused).collect();
        self.by_thread.insert(
            pid,
            Retry {
                purpose,
                answered: now,
                lookups_left: MAX_LOOKUPS,
                name: None,
                repeats_left: MAX_REPEATS,
                directories,
                last: refused,
            },
        );
    }

    /// Whether some thread would use the name of this node without a check.
    pub fn exempts(&self, file: FileId, now: Instant) -> bool {
        let is_recent = |answered: Instant| now < answered + IDLE;
        self.latest.is_some_and(is_recent)
            && self.by_thread.values().any(|retry| is_recent(retry.answered) && retry.is_exempt(file))
    }

    /// Why the thread has had an `ESTALE` a moment ago, if it has.
    pub fn purpose(&self, pid: u32, now: Instant) -> Option<Purpose> {
        self.by_thread.get(&pid).filter(|retry| now < retry.answered + IDLE).map(|retry| retry.purpose)
    }

    /// The request that a walk was for has arrived.
    pub fn end(&mut self, pid: u32, now: Instant) -> Option<Retry> {
        self.by_thread.remove(&pid).filter(|retry| now < retry.answered + IDLE)
    }

    /// A lookup has arrived: the thread's retry, and how to look up if this belongs to its second walk.
    pub fn lookup(&mut self, pid: u32, name: &Key, now: Instant) -> (Option<&Retry>, Option<Freshness>) {
        let Some(mut retry) = self.end(pid, now) else { return (None, None) };
        if retry.lookups_left == 0 && retry.repeats_left > 0 && retry.name.as_ref() == Some(name) {
            (retry.lookups_left, retry.repeats_left) = (MAX_LOOKUPS, retry.repeats_left - 1);
        }
        retry.name = (retry.lookups_left > 0).then(|| name.clone());
        let freshness = (retry.lookups_left > 0).then_some(match retry.purpose {
            Purpose::MayOpen | Purpose::Truncates | Purpose::Creates => {
                Freshness::Pinned { owner: pid.into() }
            }
            Purpose::ChangesName | Purpose::Links => Freshness::Exact,
        });
        retry.last = None;
        (Some(self.by_thread.entry(pid).or_insert(retry)), freshness)
    }

    /// A lookup is answered.
    pub fn answered(&mut self, pid: u32, step: Step, now: Instant) {
        let Some(retry) = self.by_thread.get_mut(&pid) else { return };
        if retry.lookups_left == 0 {
            // The kernel caches this name again.
            retry.directories.retain(|directory| !matches!(step, Step::Directory(of) if of == *directory));
            return;
        }
        (retry.answered, retry.lookups_left) = (now, retry.lookups_left - 1);
        self.latest = Some(now);
        match step {
            Step::Directory(directory) => retry.directories.push(directory),
            Step::Passed => {}
            Step::Replaced(file) => retry.last = Some(file),
            Step::Last(file) => (retry.last, retry.lookups_left) = (file, 0),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_second_walk_of_the_refused_thread_goes_unchecked() {
        let now = Instant::now();
        let [above, directory, old, new] = [2, 3, 4, 5].map(FileId);
        let path = [old, above].map(|file| Dentry { parent: above, name: "n".into(), file });
        let refused = || {
            let mut retries = Retries::default();
            retries.begin(7, Purpose::MayOpen, Some(old), &path, now);
            retries
        };
        let exempt = |retry: Option<Retry>| {
            [above, directory, old, new].map(|f| retry.as_ref().is_some_and(|r| r.is_exempt(f)))
        };
        assert_eq!(exempt(refused().end(7, now)), [true, false, true, false], "a path without lookups");
        assert!(refused().end(8, now).is_none() && refused().end(7, now + IDLE).is_none());

        let walked = || {
            let mut retries = refused();
            for step in [Step::Directory(directory), Step::Passed, Step::Last(Some(new))] {
                assert_eq!(
                    retries.lookup(7, &(directory, "n".into()), now).1,
                    Some(Freshness::Pinned { owner: 7 })
                );
                retries.answered(7, step, now);
            }
            retries
        };
        assert_eq!(exempt(walked().end(7, now)), [true, true, false, true]);
        let uncached = |at| [above, directory, old, new].map(|file| walked().exempts(file, at));
        assert_eq!((uncached(now), uncached(now + IDLE)), ([true, true, false, true], [false; 4]));
        let mut replaced = refused();
        replaced.answered(7, Step::Replaced(new), now);
        assert!(replaced.exempts(new, now) && replaced.lookup(7, &(above, "n".into()), now).1.is_some());
        // That was a `stat`, and this is the next call.
        let mut retries = walked();
        assert_eq!(retries.lookup(7, &(above, "n".into()), now).1, None);
        retries.answered(7, Step::Directory(directory), now);
        assert_eq!(exempt(retries.end(7, now)), [true, false, false, false]);
    }

    #[test]
    fn the_second_walk_goes_on_if_the_kernel_asks_for_its_last_name_again() {
        let (now, name) = (Instant::now(), (FileId(2), "n".into()));
        let is_exempt_after = |lookups: u32| {
            let mut retries = Retries::default();
            retries.begin(7, Purpose::MayOpen, Some(FileId(3)), &[], now);
            for _ in 0..lookups {
                retries.lookup(7, &name, now);
                retries.answered(7, Step::Last(Some(FileId(4))), now);
            }
            retries.end(7, now).is_some_and(|retry| retry.is_exempt(FileId(4)))
        };
        assert_eq!([1, 2, 1 + MAX_REPEATS, 2 + MAX_REPEATS].map(is_exempt_after), [true, true, true, false]);
    }
}
