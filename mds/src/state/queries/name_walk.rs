//! Visits the names below a directory, depth first and in their order. The position is a path, so a walk can go on after
//! any change of the tree, and at another master.

use super::mirrors::is_staging;
use crate::state::State;
use smol_str::SmolStr;
use wire::FileId;

/// Directories with longer paths are not entered.
const MAX_PATH_BYTES: usize = 4096;

pub struct NameWalk<'a> {
    state: &'a State,
    /// From the top down: each directory, and the last name that was visited in it.
    levels: Vec<(FileId, SmolStr)>,
}

impl<'a> NameWalk<'a> {
    /// `after`: a [`NameWalk::path`], or empty.
    pub fn new(state: &'a State, top: FileId, after: &str) -> NameWalk<'a> {
        let mut walk = NameWalk { state, levels: vec![(top, SmolStr::default())] };
        for name in after.split('/').filter(|name| !name.is_empty()) {
            let (directory, last) = walk.levels.last_mut().expect("the top stays");
            *last = name.into();
            match state.namespace().entry(*directory, name) {
                Ok(Some(file)) if walk.descend(file) => {}
                _ => break,
            }
        }
        walk
    }

    /// Of the name that was visited last, without a leading slash.
    pub fn path(&self) -> String {
        let names = self.levels.iter().map(|(_, name)| name.as_str()).filter(|name| !name.is_empty());
        names.collect::<Vec<_>>().join("/")
    }

    /// The last part of [`NameWalk::path`].
    pub fn name(&self) -> &str {
        self.levels
            .iter()
            .rev()
            .map(|(_, name)| name.as_str())
            .find(|name| !name.is_empty())
            .unwrap_or_default()
    }

    /// Returns whether the file is a directory to visit. What a mirror has yet to receive whole is left out.
    fn descend(&mut self, file: FileId) -> bool {
        let path_bytes = || self.levels.iter().map(|(_, name)| name.len() + 1).sum::<usize>();
        let enters = self.state.namespace().is_directory(file)
            && !is_staging(self.state.namespace(), file)
            && path_bytes() < MAX_PATH_BYTES;
        if enters {
            self.levels.push((file, SmolStr::default()));
        }
        enters
    }
}

impl Iterator for NameWalk<'_> {
    type Item = FileId;

    fn next(&mut self) -> Option<FileId> {
        loop {
            let (directory, last) = self.levels.last_mut()?;
            let next = self
                .state
                .namespace()
                .entries(*directory, last)
                .next()
                .map(|(name, file)| (name.clone(), file));
            let Some((name, file)) = next else {
                self.levels.pop();
                continue;
            };
            *last = name;
            self.descend(file);
            return Some(file);
        }
    }
}
