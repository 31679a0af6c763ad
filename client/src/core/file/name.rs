//! Whether the MDS knows the name of a file. It does not at first if the file is made in a delegated directory
//! ([`crate::core::namespace::Delegations`]).

use super::changes::{Changes, Op};
use wire::FileId;

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
enum NameState {
    #[default]
    Entered,
    Local {
        directory: FileId,
    },
    Entering {
        directory: FileId,
    },
}

/// A program was told that the file is closed, before its changes were durable.
#[derive(Clone, Copy)]
struct Flushed {
    /// The last of those changes. `None` while its data is still gathered.
    last: Option<Op>,
    size: u64,
}

#[derive(Default)]
pub struct Name {
    state: NameState,
    flushed: Option<Flushed>,
}

impl Name {
    pub fn local(directory: FileId) -> Name {
        Name { state: NameState::Local { directory }, flushed: None }
    }

    /// The delegated directory, until the name is entered.
    pub fn pending_in(&self) -> Option<FileId> {
        match self.state {
            NameState::Entered => None,
            NameState::Local { directory } | NameState::Entering { directory } => Some(directory),
        }
    }

    pub fn is_entered(&self) -> bool {
        self.state == NameState::Entered
    }

    /// Whether the MDS has not been sent the name yet.
    pub fn is_local(&self) -> bool {
        matches!(self.state, NameState::Local { .. })
    }

    pub fn begin_entering(&mut self) {
        let NameState::Local { directory } = self.state else {
            panic!("a name that is {:?} is entered", self.state)
        };
        self.state = NameState::Entering { directory };
    }

    /// The name is entered, or never will be.
    pub fn settle(&mut self) {
        self.state = NameState::Entered;
    }

    pub fn was_flushed(&self) -> bool {
        self.flushed.is_some()
    }

    pub fn note_flush(&mut self, size: u64) {
        self.flushed = Some(Flushed { last: None, size });
    }

    pub fn note_flush_sent(&mut self, last: Op) {
        self.flushed.iter_mut().for_each(|flushed| flushed.last = Some(last));
    }

    /// The size at the last flush, once all before it is durable.
    pub fn flushed_size(&self, changes: &Changes) -> Option<u64> {
        let flushed = self.flushed?;
        changes.have_ended_up_to(flushed.last?).then_some(flushed.size)
    }
}
