//! The replica policies that files and directories have, each with an example.
//!
//! Files inherit their policies, so a new one appears only when an attribute is set. The namespace is read then, and when
//! an example has gone, a part at each tick.

use crate::state::{State, queries};
use wire::FileId;
use wire::attribute::Policy;

/// Files read at once: takes less than a millisecond.
const FILES_AT_ONCE: usize = 20_000;

struct Example {
    policy: Policy,
    file: FileId,
    /// Kept, because finding a path takes long in large directories.
    path: String,
}

pub struct Policies {
    examples: Vec<Example>,
    /// The next file of the pass that is under way.
    next: Option<FileId>,
    /// Whether another pass has to follow.
    is_outdated: bool,
}

impl Default for Policies {
    fn default() -> Policies {
        Policies { examples: Vec::new(), next: None, is_outdated: true }
    }
}

impl Policies {
    pub fn changed(&mut self) {
        self.is_outdated = true;
    }

    /// Checks the examples, and reads the next files if any have to be read.
    pub fn advance(&mut self, state: &State) {
        let known = self.examples.len();
        self.examples.retain(|example| state.namespace().named_policy(example.file) == Some(example.policy));
        self.is_outdated |= self.examples.len() < known;
        if self.next.is_none() && std::mem::take(&mut self.is_outdated) {
            self.next = Some(FileId(0));
        }
        let Some(first) = self.next.take() else { return };
        for (read, (file, policy)) in queries::policies_from(state, first).enumerate() {
            if read == FILES_AT_ONCE {
                self.next = Some(file);
                break;
            }
            if self.examples.iter().all(|example| example.policy != policy) {
                self.examples.push(Example { policy, file, path: state.path_of(file) });
            }
        }
    }

    /// With the path that each example had when it was found, unless it has been renamed since or paths are secret.
    pub fn in_use(&self, state: &State, shows_paths: bool) -> Vec<(Policy, String)> {
        let name = |example: &Example| {
            let is_there = || state.resolve(&example.path).is_ok_and(|attr| attr.file == example.file);
            if shows_paths && is_there() { example.path.clone() } else { format!("file {}", example.file) }
        };
        self.examples.iter().map(|example| (example.policy, name(example))).collect()
    }
}
