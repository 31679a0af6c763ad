//! A mirror of the kernel's dentry cache: which names the kernel has, and until when it uses them without asking.
//!
//! FUSE sends an `open` with an inode and no path. The mirror gives the path back, so that it can be checked; and it
//! lists what the kernel must look up again after a lock.
//!
//! Invariants:
//! - a node is here from its first lookup until the kernel has forgotten all of them;
//! - `by_name` has exactly the names that are not superseded.

use super::filesystem::TTL;
use crate::call::{Dentry, Permissions};
use shards::numbers::ByNumber;
use smallvec::SmallVec;
use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};
use wire::FileId;

/// A path walk that has passed a dentry may wait this long for later components before its `open` arrives.
const SLOW_WALK: Duration = Duration::from_secs(5);
/// The same for a dentry that the kernel has dropped. Shorter: until then each `open` of its node is retried.
const SUPERSEDED: Duration = Duration::from_millis(200);
/// The kernel starts a timeout when the program wakes up, which is later than the reply.
const WAKE_UP: Duration = Duration::from_secs(1);

pub type Key = (FileId, Arc<str>);

#[derive(Default)]
pub struct Dentries {
    nodes: ByNumber<FileId, Node>,
    by_name: HashMap<Key, FileId>,
    /// Nodes whose attributes or names the kernel may still trust, the oldest first: a serial number, and since when.
    trusted: VecDeque<(u64, Instant, FileId)>,
    last_serial: u64,
    /// Grows with each [`Dentries::begin_expiry`].
    epoch: u64,
}

#[derive(Default)]
struct Node {
    lookups: u64,
    /// The newest last. There are several for hard links, and after another host has renamed the file.
    names: SmallVec<[Name; 1]>,
    is_linked: bool,
    is_set_gid: bool,
    permissions: Option<Permissions>,
    /// Until then a walk may have come to this directory by an outdated path, and was not told so.
    has_moved_until: Option<Instant>,
    /// Attributes that the kernel uses until this time, and in this epoch, say that it has no ACL.
    lacks_acls: Option<(Instant, u64)>,
}

struct Name {
    key: Key,
    /// Until then the kernel uses the name without asking.
    trusted_until: Instant,
    /// Until then a request may have come by this name without a lookup.
    checked_until: Instant,
    /// A name of a file with several: the kernel looks it up in each walk, so only the path above it is checked.
    is_hard_link: bool,
}

/// What the kernel has to ask for again.
pub struct Expiry {
    pub attributes: Vec<FileId>,
    pub names: Vec<Key>,
    /// For [`Dentries::end_expiry`].
    pub serial: u64,
}

impl Dentries {
    /// An answer that was requested in an earlier epoch may be older than a lock: the kernel must not cache it.
    pub fn epoch(&self) -> u64 {
        self.epoch
    }

    /// The kernel was given attributes of a node.
    pub fn attr_given(&mut self, file: FileId, now: Instant) {
        while self.trusted.front().is_some_and(|(_, since, _)| *since + TTL + WAKE_UP < now) {
            self.trusted.pop_front();
        }
        self.last_serial += 1;
        self.trusted.push_back((self.last_serial, now, file));
    }

    /// The kernel was given a node, which counts as a lookup; with a name that it trusts for `ttl`, unless the name was
    /// `.` or `..`.
    pub fn entry_given(
        &mut self,
        key: Option<Key>,
        file: FileId,
        is_directory: bool,
        ttl: Duration,
        now: Instant,
    ) {
        self.attr_given(file, now);
        self.nodes.entry(file).or_default().lookups += 1;
        let Some(key) = key else { return };
        if self.by_name.get(&key) != Some(&file) {
            self.supersede(&key, now);
        }
        let node = self.nodes.get_mut(&file).expect("inserted above");
        node.names.retain(|name| name.key != key);
        // The kernel has one dentry for a directory, and moves it.
        let moved: SmallVec<[Key; 1]> =
            node.names.iter().filter(|_| is_directory).map(|name| name.key.clone()).collect();
        let by_name = &self.by_name;
        node.names.retain(|name| now < name.checked_until || by_name.get(&name.key) == Some(&file));
        let trusted_until = now + ttl;
        let checked_until = trusted_until + SLOW_WALK;
        node.names.push(Name { key: key.clone(), trusted_until, checked_until, is_hard_link: false });
        self.by_name.insert(key, file);
        for old in moved {
            if self.by_name.get(&old) == Some(&file) {
                self.supersede(&old, now);
            }
        }
    }

    /// The name that the node was just given with is one of several, and is not cached.
    pub fn given_as_hard_link(&mut self, file: FileId) {
        if let Some(name) = self.nodes.get_mut(&file).and_then(|node| node.names.last_mut()) {
            name.is_hard_link = true;
        }
    }

    /// What the attributes that the kernel was given say of a node. `lacks_acls_until`: `None` if it has some.
    pub fn describe(
        &mut self,
        file: FileId,
        is_linked: bool,
        is_set_gid: bool,
        lacks_acls_until: Option<Instant>,
    ) {
        // The kernel has the root without a lookup.
        if file == wire::ROOT {
            self.nodes.entry(file).or_default();
        }
        if let Some(node) = self.nodes.get_mut(&file) {
            node.is_set_gid = is_set_gid;
            (node.is_linked, node.lacks_acls) =
                (is_linked, lacks_acls_until.map(|until| (until, self.epoch)));
        }
    }

    pub fn note_permissions(&mut self, permissions: Permissions) {
        self.nodes
            .get_mut(&permissions.file)
            .into_iter()
            .for_each(|node| node.permissions = Some(permissions));
    }

    /// Those that the kernel was given last.
    pub fn permissions(&self, file: FileId) -> Option<Permissions> {
        self.nodes.get(&file)?.permissions
    }

    /// Whether the names from the root to this node are all known.
    pub fn is_rooted(&self, file: FileId) -> bool {
        // Renames by other hosts can leave a cycle.
        let above = std::iter::successors(Some(file), |file| self.parent(*file));
        above.take(self.nodes.len() + 1).any(|file| file == wire::ROOT)
    }

    pub fn lacks_acls(&self, file: FileId, now: Instant) -> bool {
        let known = self.nodes.get(&file).and_then(|node| node.lacks_acls);
        known.is_some_and(|(until, epoch)| now < until && epoch == self.epoch)
    }

    pub fn is_set_gid(&self, file: FileId) -> bool {
        self.nodes.get(&file).is_some_and(|node| node.is_set_gid)
    }

    /// A lookup in this directory is answered although the path to it is outdated.
    pub fn note_moved(&mut self, directory: FileId, now: Instant) {
        if let Some(node) = self.nodes.get_mut(&directory) {
            node.has_moved_until = Some(now + SLOW_WALK);
        }
    }

    pub fn has_moved(&self, directory: FileId, now: Instant) -> bool {
        self.nodes.get(&directory).and_then(|node| node.has_moved_until).is_some_and(|until| now < until)
    }

    pub fn doubt_acls(&mut self, file: FileId) {
        self.nodes.get_mut(&file).into_iter().for_each(|node| node.lacks_acls = None);
    }

    pub fn file_of(&self, key: &Key) -> Option<FileId> {
        self.by_name.get(key).copied()
    }

    /// Whether the file with this name has other names.
    pub fn is_linked(&self, key: &Key) -> bool {
        self.by_name.get(key).is_some_and(|file| self.nodes[file].is_linked)
    }

    /// The directory in which the kernel has found a directory.
    pub fn parent(&self, directory: FileId) -> Option<FileId> {
        self.nodes.get(&directory)?.names.last().map(|name| name.key.0)
    }

    /// The kernel has forgotten so many lookups of a node.
    pub fn forget(&mut self, file: FileId, lookups: u64) {
        let Some(node) = self.nodes.get_mut(&file) else { return };
        node.lookups = node.lookups.saturating_sub(lookups);
        if node.lookups > 0 {
            return;
        }
        for name in self.nodes.remove(&file).into_iter().flat_map(|node| node.names) {
            if self.by_name.get(&name.key) == Some(&file) {
                self.by_name.remove(&name.key);
            }
        }
    }

    /// The node that the kernel has for a name, and whether it would use the name without asking.
    pub fn cached(&self, key: &Key, now: Instant) -> Option<(FileId, bool)> {
        let file = *self.by_name.get(key)?;
        let name = self.nodes[&file].names.iter().find(|name| name.key == *key);
        Some((file, now < name.expect("its node has each name of `by_name`").trusted_until))
    }

    /// The kernel drops a dentry because another host has changed the name. Walks may have passed it already.
    fn supersede(&mut self, key: &Key, now: Instant) {
        let Some(node) = self.by_name.remove(key).and_then(|file| self.nodes.get_mut(&file)) else { return };
        for name in node.names.iter_mut().filter(|name| name.key == *key) {
            name.trusted_until = name.trusted_until.min(now);
            name.checked_until = name.checked_until.min(now + SUPERSEDED);
        }
    }

    /// A lookup has not found the node that was `cached` when it began. Another thread may have got a newer dentry since.
    pub fn outdated(&mut self, key: &Key, cached: Option<FileId>, now: Instant) {
        if self.by_name.get(key) == cached.as_ref() {
            self.supersede(key, now);
        }
    }

    /// This host has removed a name.
    pub fn removed(&mut self, key: &Key) {
        self.take(key);
    }

    /// This host has renamed something: the kernel moves the dentry, with its timeout.
    pub fn renamed(&mut self, from: Key, to: Key, exchange: bool) {
        let (moved, replaced) = (self.take(&from), self.take(&to));
        for (taken, key) in [(moved, to), (replaced.filter(|_| exchange), from)] {
            let Some((file, name)) = taken else { continue };
            let names = &mut self.nodes.get_mut(&file).expect("it had the name").names;
            names.retain(|name| name.key != key);
            names.push(Name { key: key.clone(), ..name });
            self.by_name.insert(key, file);
        }
    }

    fn take(&mut self, key: &Key) -> Option<(FileId, Name)> {
        let file = self.by_name.remove(key)?;
        let names = &mut self.nodes.get_mut(&file).expect("`by_name` has only known nodes").names;
        let at = names.iter().position(|name| name.key == *key).expect("its node has each name of `by_name`");
        Some((file, names.remove(at)))
    }

    /// Whether the kernel has the node under another name too.
    pub fn has_other_name(&self, file: FileId, key: &Key) -> bool {
        let is_other = |name: &Name| name.key != *key && self.by_name.get(&name.key) == Some(&file);
        self.nodes.get(&file).is_some_and(|node| node.names.iter().any(is_other))
    }

    /// All dentries by which the kernel may have reached these nodes without asking, the deepest first. Those of nodes
    /// for which `is_exempt` holds are left out.
    pub fn path(&self, files: &[FileId], is_exempt: impl Fn(FileId) -> bool, now: Instant) -> Vec<Dentry> {
        let mut path = Vec::new();
        let mut reached: SmallVec<[FileId; 8]> = SmallVec::from_slice(files);
        reached.dedup();
        let mut next = 0;
        while let Some(&file) = reached.get(next) {
            next += 1;
            let names = self.nodes.get(&file).map_or(&[][..], |node| &node.names);
            let is_exempt = is_exempt(file);
            let names = names.iter().rev().take(if is_exempt { 1 } else { usize::MAX }).enumerate();
            // Of hard links, the walk has looked up the newest.
            let names =
                names.filter(|(age, name)| now < name.checked_until && (*age == 0 || !name.is_hard_link));
            for (_, Name { key: (parent, name), is_hard_link, .. }) in names {
                if !is_exempt && !is_hard_link {
                    path.push(Dentry { parent: *parent, name: name.clone(), file });
                }
                if !reached.contains(parent) {
                    reached.push(*parent);
                }
            }
        }
        path
    }

    /// Lists what the kernel trusts. It stays listed until [`Dentries::end_expiry`]: a second caller must wait too.
    pub fn begin_expiry(&mut self, now: Instant) -> Expiry {
        self.epoch += 1;
        let is_trusted = |until: Instant| now < until + WAKE_UP;
        let trusted = self.trusted.iter().filter(|(_, since, _)| is_trusted(*since + TTL));
        let mut attributes: Vec<FileId> = trusted.map(|(.., file)| *file).collect();
        attributes.sort_unstable();
        attributes.dedup();
        let names = attributes.iter().filter_map(|file| self.nodes.get(file)).flat_map(|node| &node.names);
        let names =
            names.filter(|name| is_trusted(name.trusted_until)).map(|name| name.key.clone()).collect();
        Expiry { attributes, names, serial: self.last_serial }
    }

    /// For a successor: each node whose attributes the kernel may trust, without lookups, and each node with its lookups,
    /// once alone and once with every name that a walk may still use.
    pub fn list(&self, now: Instant, each: &mut dyn FnMut(FileId, u64, Option<&Key>)) {
        for (.., file) in self.trusted.iter().filter(|(_, since, _)| now < *since + TTL + WAKE_UP) {
            each(*file, 0, None);
        }
        for (file, node) in &self.nodes {
            each(*file, node.lookups, None);
            let is_used =
                |name: &&Name| now < name.checked_until && self.by_name.get(&name.key) == Some(file);
            node.names.iter().filter(is_used).for_each(|name| each(*file, node.lookups, Some(&name.key)));
        }
    }

    /// Takes over an item of a predecessor's [`Dentries::list`].
    pub fn restore(&mut self, file: FileId, lookups: u64, key: Option<Key>, now: Instant) {
        if lookups == 0 {
            return self.attr_given(file, now);
        }
        if key.is_some() {
            self.entry_given(key, file, false, TTL, now);
        }
        self.nodes.entry(file).or_default().lookups = lookups;
    }

    pub fn end_expiry(&mut self, serial: u64) {
        let expired = self.trusted.partition_point(|(given, ..)| *given <= serial);
        self.trusted.drain(..expired);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use shards::sim::Rng;
    use wire::ROOT;

    const DIRECTORY: FileId = FileId(10);
    const FILE: FileId = FileId(11);

    fn key(parent: FileId, name: &str) -> Key {
        (parent, name.into())
    }

    /// With `/d/f`.
    fn filled(now: Instant) -> Dentries {
        let mut dentries = Dentries::default();
        dentries.entry_given(Some(key(ROOT, "d")), DIRECTORY, true, TTL, now);
        dentries.entry_given(Some(key(DIRECTORY, "f")), FILE, false, TTL, now);
        dentries
    }

    fn names(dentries: &Dentries, now: Instant) -> Vec<String> {
        dentries.path(&[FILE], |_| false, now).iter().map(|dentry| dentry.name.to_string()).collect()
    }

    #[test]
    fn a_late_answer_about_an_old_dentry_leaves_the_new_one_checked() {
        let (mut dentries, now) = (Dentries::default(), Instant::now());
        let (key, old, new): (Key, _, _) = ((wire::ROOT, "f".into()), FileId(8), FileId(9));
        dentries.entry_given(Some(key.clone()), new, false, TTL, now);
        let checked = [None, Some(old), Some(new)].map(|cached| {
            dentries.outdated(&key, cached, now);
            dentries.path(&[new], |_| false, now + SUPERSEDED).len()
        });
        assert_eq!(checked, [1, 1, 0]);
    }

    #[test]
    fn a_path_has_every_name_that_a_walk_may_have_used() {
        let now = Instant::now();
        let mut dentries = filled(now);
        assert_eq!(names(&dentries, now), ["f", "d"]);
        assert!(names(&dentries, now + TTL + SLOW_WALK).is_empty());
        assert_eq!(dentries.path(&[FILE], |file| file == FILE, now).len(), 1);
        // Another host has renamed the file, and then the directory.
        dentries.entry_given(Some(key(DIRECTORY, "g")), FILE, false, TTL, now);
        dentries.entry_given(Some(key(ROOT, "e")), DIRECTORY, true, TTL, now);
        assert!(dentries.has_other_name(FILE, &key(DIRECTORY, "g")));
        assert_eq!(names(&dentries, now), ["g", "f", "e", "d"]);
        assert_eq!(names(&dentries, now + SUPERSEDED), ["g", "f", "e"]);
        // What this host changes, the kernel knows.
        dentries.removed(&key(DIRECTORY, "f"));
        dentries.renamed(key(DIRECTORY, "g"), key(ROOT, "h"), false);
        assert_eq!(names(&dentries, now), ["h"]);
    }

    #[test]
    fn a_successor_knows_the_paths_and_the_lookups() {
        let now = Instant::now();
        let (mut old, mut new) = (filled(now), Dentries::default());
        old.entry_given(None, FILE, false, TTL, now);
        old.attr_given(ROOT, now);
        old.list(now, &mut |file, lookups, key| new.restore(file, lookups, key.cloned(), now));
        assert_eq!(new.begin_expiry(now).attributes, [ROOT, DIRECTORY, FILE]);
        new.forget(FILE, 1);
        assert_eq!(names(&new, now), ["f", "d"]);
        new.forget(FILE, 1);
        assert!(names(&new, now).is_empty());
    }

    #[test]
    fn what_is_being_expired_is_listed_until_that_is_done() {
        let now = Instant::now();
        let mut dentries = filled(now);
        let first = dentries.begin_expiry(now);
        assert_eq!((&first.attributes[..], first.names.len()), (&[DIRECTORY, FILE][..], 2));
        dentries.attr_given(ROOT, now);
        assert_eq!(dentries.begin_expiry(now).attributes.len(), 3);
        dentries.end_expiry(first.serial);
        assert_eq!(dentries.begin_expiry(now).attributes, [ROOT]);
        assert!(dentries.begin_expiry(now + TTL + WAKE_UP).attributes.is_empty());
    }

    #[test]
    fn nothing_stays_when_the_kernel_has_forgotten_all_lookups() {
        for seed in 0..50 {
            let (mut rng, mut now) = (Rng::new(seed), Instant::now());
            let (mut dentries, mut lookups) = (Dentries::default(), [0; 4]);
            for _ in 0..300 {
                now += Duration::from_millis(rng.below(400));
                let [a, b] =
                    [(); 2].map(|()| key(FileId(rng.below(2)), ["a", "b", "c"][rng.below(3) as usize]));
                let node = rng.below(4) as usize;
                let file = FileId(node as u64);
                match rng.below(7) {
                    0 => dentries.supersede(&a, now),
                    1 => dentries.removed(&a),
                    2 => dentries.renamed(a, b, rng.one_in(2)),
                    3 => dentries.forget(file, std::mem::take(&mut lookups[node])),
                    _ => {
                        lookups[node] += 1;
                        dentries.entry_given(Some(a.clone()), file, node < 2, TTL, now);
                        assert_eq!(dentries.cached(&a, now), Some((file, true)));
                    }
                }
                assert!(dentries.by_name.keys().all(|key| dentries.cached(key, now).is_some()));
                assert!(dentries.path(&[file], |_| false, now).len() <= 24, "cycles end");
            }
            (0..4).for_each(|node| dentries.forget(FileId(node), lookups[node as usize]));
            assert!(dentries.nodes.is_empty() && dentries.by_name.is_empty(), "seed {seed}");
        }
    }
}
