//! Finds out whether a name is absent wherever an outdated path may lead.
//!
//! `mkdir`, `mknod`, `symlink`, `link` and `bind` pass an `ESTALE` from the lookup of their new name on to the program, so
//! such a lookup needs the answer `ENOENT`. The mount can't tell where the kernel's walk began: at the root, or in a
//! working directory that has moved. `ENOENT` is right if the name is absent for each possible beginning.

use super::dentries::Key;
use crate::call::{Dentry, Walked};
use std::sync::Arc;
use wire::FileId;
use wire::mds_api::FileKind;

/// Renames by other hosts can leave cycles among the cached names.
const MAX_LOOKUPS: usize = 256;

pub struct Probe {
    path: Vec<Dentry>,
    target: Key,
    /// The last one is in progress.
    due: Vec<Component>,
    lookups_left: usize,
}

struct Component {
    directory: FileId,
    name: Arc<str>,
    /// The node that the kernel has for this component of the path; `None` for the target.
    cached: Option<FileId>,
}

#[derive(PartialEq, Eq, Debug)]
pub enum Verdict {
    Absent,
    MayExist,
}

impl Probe {
    /// `path`: the cached names that lead to the directory of `target`.
    pub fn new(path: Vec<Dentry>, target: Key) -> Probe {
        let mut due: Vec<_> = path.iter().map(|dentry| Component::of(dentry, dentry.parent)).collect();
        due.push(Component { directory: target.0, name: target.1.clone(), cached: None });
        Probe { path, target, due, lookups_left: MAX_LOOKUPS }
    }

    /// What to look up next.
    pub fn wanted(&self) -> (FileId, String) {
        let next = self.due.last().expect("a probe ends with its verdict");
        (next.directory, next.name.to_string())
    }

    /// Takes the result of that lookup. `None`: another one is needed.
    pub fn advance(&mut self, walked: &Walked) -> Option<Verdict> {
        let asked = self.due.pop().expect("a probe ends with its verdict");
        match (walked, asked.cached) {
            (Walked::Absent, _) => {}
            (Walked::Found(found), Some(cached)) if found.file == cached => {}
            (Walked::Found(found), Some(cached)) if found.kind == FileKind::Directory => {
                let below = self.path.iter().filter(|dentry| dentry.parent == cached);
                self.due.extend(below.map(|dentry| Component::of(dentry, found.file)));
                if cached == self.target.0 {
                    self.due.push(Component {
                        directory: found.file,
                        name: self.target.1.clone(),
                        cached: None,
                    });
                }
            }
            // The target itself, or a symbolic link, which only the kernel can follow.
            _ => return Some(Verdict::MayExist),
        }
        self.lookups_left -= 1;
        match self.due.is_empty() {
            true => Some(Verdict::Absent),
            false => (self.lookups_left == 0).then_some(Verdict::MayExist),
        }
    }
}

impl Component {
    fn of(dentry: &Dentry, directory: FileId) -> Component {
        Component { directory, name: dentry.name.clone(), cached: Some(dentry.file) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use wire::mds_api::FileAttr;

    /// The kernel has `/d/e` as the nodes 1, 2 and 3, and looks for `x` there. `tree`: directory, name and node.
    fn verdict(tree: &[(u64, &str, u64)], kind: FileKind) -> Verdict {
        let dentry = |parent, name: &str| Dentry {
            parent: FileId(parent),
            name: name.into(),
            file: FileId(parent + 1),
        };
        let mut probe = Probe::new(vec![dentry(2, "e"), dentry(1, "d")], (FileId(3), "x".into()));
        loop {
            let (directory, name) = probe.wanted();
            let entry = tree.iter().find(|entry| (entry.0, entry.1) == (directory.0, &name));
            let walked =
                entry.map_or(Walked::Absent, |entry| Walked::Found(FileAttr::unknown(FileId(entry.2), kind)));
            if let Some(verdict) = probe.advance(&walked) {
                return verdict;
            }
        }
    }

    #[test]
    fn a_name_is_absent_only_if_no_beginning_of_the_walk_leads_to_it() {
        let replaced = [(1, "d", 4), (4, "e", 5), (2, "e", 6)];
        for (directory, expected) in
            [(3, Verdict::MayExist), (4, Verdict::Absent), (5, Verdict::MayExist), (6, Verdict::MayExist)]
        {
            let tree = [&replaced[..], &[(directory, "x", 9)]].concat();
            assert_eq!(verdict(&tree, FileKind::Directory), expected, "x in {directory}");
        }
        assert_eq!(verdict(&[], FileKind::Directory), Verdict::Absent);
        assert_eq!(verdict(&[(1, "d", 4)], FileKind::Symlink), Verdict::MayExist);
    }
}
