//! The files with an attribute of their own that `health` looks at.
//!
//! Each of 20,000 guests can have its own `encoding` or `backup-max-age`, which are too many for each judgement. So `health`
//! looks at the first few, and at those that a pass over the others has found notable.

use crate::report::backups;
use crate::state::State;
use std::collections::BTreeSet;
use wire::FileId;
use wire::property::{BACKUP_MAX_AGE, ENCODING, PARITY_TIER};

const ALWAYS_SEEN: usize = 200;
/// Of an attribute for which `health` needs only one file of each value.
const EXAMPLES_ALWAYS_SEEN: usize = 32;
/// A pass over 20,000 takes ten seconds.
const READ_PER_TICK: usize = 100;

/// The files that have one attribute.
pub struct Setters {
    name: &'static str,
    always_seen: usize,
    /// Of the last complete pass, and of this one so far.
    notable: BTreeSet<FileId>,
    found: BTreeSet<FileId>,
    /// The next file of this pass. `None` before it has begun.
    next: Option<FileId>,
}

impl Setters {
    fn of(name: &'static str, always_seen: usize) -> Setters {
        Setters { name, always_seen, notable: BTreeSet::new(), found: BTreeSet::new(), next: None }
    }

    /// `is_notable` also gets the files that this pass has found.
    fn advance(&mut self, state: &State, is_notable: impl Fn(FileId, &BTreeSet<FileId>) -> bool) {
        let from = |first| state.namespace().properties().files_from(self.name, first);
        let first = self.next.or_else(|| from(FileId(0)).nth(self.always_seen));
        let mut files = first.into_iter().flat_map(from);
        for file in files.by_ref().take(READ_PER_TICK) {
            if is_notable(file, &self.found) {
                self.found.insert(file);
            }
        }
        self.next = files.next();
        if self.next.is_none() {
            self.notable = std::mem::take(&mut self.found);
        }
    }

    /// Finds one file for each pair of a value and a policy.
    fn advance_examples(&mut self, state: &State) {
        let (namespace, name) = (state.namespace(), self.name);
        let pair = |file| Some((namespace.properties().own(file, name)?, namespace.named_policy(file)?));
        self.advance(state, |file, examples| {
            let is_new = |own| examples.iter().all(|example| pair(*example) != Some(own));
            pair(file).is_some_and(is_new) && !state.snapshots().is_frozen(file)
        });
    }

    /// The files to look at, in order and with their values.
    pub fn files<'a>(&self, state: &'a State) -> impl Iterator<Item = (FileId, &'a str)> + use<'a> {
        let (properties, name) = (state.namespace().properties(), self.name);
        let mut files: BTreeSet<FileId> =
            properties.files_from(name, FileId(0)).take(self.always_seen).collect();
        files.extend(self.notable.iter().chain(self.found.iter()).copied());
        files.into_iter().filter_map(move |file| Some((file, properties.own(file, name)?)))
    }
}

pub struct Attributes {
    pub encodings: Setters,
    pub parity_tiers: Setters,
    pub backup_ages: Setters,
}

impl Default for Attributes {
    fn default() -> Attributes {
        let [encodings, parity_tiers] =
            [ENCODING, PARITY_TIER].map(|name| Setters::of(name, EXAMPLES_ALWAYS_SEEN));
        Attributes { encodings, parity_tiers, backup_ages: Setters::of(BACKUP_MAX_AGE, ALWAYS_SEEN) }
    }
}

impl Attributes {
    pub fn tick(&mut self, state: &State, now_ms: u64) {
        self.encodings.advance_examples(state);
        self.parity_tiers.advance_examples(state);
        self.backup_ages.advance(state, |file, _| backups::own(state, file, now_ms).is_overdue);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::tests::state_with_attributes;

    #[test]
    fn the_one_that_differs_among_a_thousand_is_seen_and_its_equals_are_not() {
        let of_guest = |nth| match nth {
            900 => [(ENCODING, "4+2"), (BACKUP_MAX_AGE, "60")],
            _ => [(ENCODING, "2+1"), (BACKUP_MAX_AGE, "0")],
        };
        let state = state_with_attributes((0..1000).map(of_guest));
        let mut attributes = Attributes::default();
        for tick in 0..30 {
            attributes.tick(&state, 0);
            let later = |setters: &Setters| {
                Vec::from_iter(setters.files(&state).skip(setters.always_seen).map(|(_, value)| value))
            };
            let encodings = if tick < 8 { vec!["2+1"] } else { vec!["2+1", "4+2"] };
            let expected = (encodings, if tick < 7 { vec![] } else { vec!["60"] });
            assert_eq!((later(&attributes.encodings), later(&attributes.backup_ages)), expected, "{tick}");
        }
    }
}
