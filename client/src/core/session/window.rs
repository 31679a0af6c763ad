//! Keeps a session's changes within what the master remembers.
//!
//! The master forgets the answer to a change when it has answered [`MOST_ANSWERS`] later ones, and would then carry a repetition
//! out again. So a change that must happen only once *holds* the window until it is answered, and a change beyond the window
//! waits.
//!
//! The master may delay a change for a minute, or until this client has sent a later one. But it answers in the order of its
//! log, and a repetition of what it has carried out at once. So a change that a later one has overtaken is probably not carried out yet, and gives up its hold.

use shards::mutant::{Mutant, on};
use std::collections::BTreeSet;
use wire::mds_api::MOST_ANSWERS;

/// The position of a change among those of this process. Request numbers also count reads, which the master does not remember.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct Rank(u64);

impl Rank {
    fn displaces(self, earlier: Rank) -> bool {
        self.0 >= earlier.0 + MOST_ANSWERS as u64 && !on(Mutant::ChangesOutrunAnswers)
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Hold {
    UntilOvertaken,
    UntilAnswered,
}

#[derive(Default)]
pub struct Window {
    last: Rank,
    newest_sent: Rank,
    until_overtaken: BTreeSet<Rank>,
    until_answered: BTreeSet<Rank>,
}

impl Window {
    pub fn next_rank(&mut self) -> Rank {
        self.last.0 += 1;
        self.last
    }

    /// Whether this change may be sent.
    pub fn admits(&self, rank: Rank) -> bool {
        let oldest = self.until_overtaken.first().into_iter().chain(self.until_answered.first()).min();
        oldest.is_none_or(|oldest| !rank.displaces(*oldest))
    }

    /// Whether the master still has the answer to this change, if it has carried it out.
    pub fn is_remembered(&self, rank: Rank) -> bool {
        !self.newest_sent.displaces(rank)
    }

    pub fn sent(&mut self, rank: Rank) {
        self.newest_sent = self.newest_sent.max(rank);
    }

    pub fn hold(&mut self, rank: Rank, hold: Hold) {
        if self.is_remembered(rank) {
            match hold {
                Hold::UntilOvertaken => self.until_overtaken.insert(rank),
                Hold::UntilAnswered => self.until_answered.insert(rank),
            };
        }
    }

    pub fn end(&mut self, rank: Rank) {
        self.until_overtaken.remove(&rank);
        self.until_answered.remove(&rank);
    }

    /// The master has carried this change out.
    pub fn overtake(&mut self, rank: Rank) {
        while self.until_overtaken.first().is_some_and(|earlier| *earlier < rank) {
            self.until_overtaken.pop_first();
        }
    }

    /// The master has no answers for a new session.
    pub fn clear(&mut self) {
        *self = Window { last: self.last, ..Window::default() };
    }
}
