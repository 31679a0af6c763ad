//! What the master may do now.
//!
//! The facts are private, and each question is named after its purpose, so nobody combines the facts by hand.

/// How far the master can trust its state, from least to most.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Trust {
    /// The state may lack what earlier masters have committed or archived.
    Unchecked,
    /// A chunk server has chunks that are newer than the state.
    OldCopy,
    /// A recovery is asking the chunk servers what they have.
    Surveying,
    /// A recovery serves clients, but servers that come late can still bring newer chunks.
    Recovering,
    Current,
}

#[derive(Clone, Copy, Debug)]
pub struct Phase {
    trust: Trust,
    awaits_servers: bool,
}

impl Phase {
    /// A master that has not caught up with its log, or is checking that against the archive.
    pub(super) const STARTING: Phase = Phase { trust: Trust::Unchecked, awaits_servers: true };

    pub(super) fn new(trust: Trust, awaits_servers: bool) -> Phase {
        Phase { trust, awaits_servers }
    }

    pub fn serves(self) -> bool {
        self.trust > Trust::Unchecked
    }

    /// Whether chunk servers may not have found this master yet, so that a missing one need not be down.
    pub fn awaits_servers(self) -> bool {
        self.awaits_servers
    }

    /// Whether the master serves, and every chunk server that is missing is down.
    pub fn knows_servers(self) -> bool {
        self.serves() && !self.awaits_servers
    }

    /// Whether chunks may be allocated, change their replica sets, or be deleted on a server.
    pub fn may_change_chunks(self) -> bool {
        self.trust > Trust::OldCopy
    }

    /// Whether servers may be chosen for copies.
    pub fn may_move_data(self) -> bool {
        self.may_change_chunks() && !self.awaits_servers
    }

    /// Whether the state names the replicas of every chunk that a server has reported.
    pub fn knows_chunks(self) -> bool {
        self.trust > Trust::Surveying
    }

    /// Whether no file is known to be about to get newer chunks back.
    pub fn knows_files(self) -> bool {
        self.trust == Trust::Current
    }

    /// Whether kept data may be deleted for good. An old copy shows only when the chunk servers have reported.
    pub fn may_erase(self) -> bool {
        self.knows_files() && !self.awaits_servers
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_question_has_its_answer_in_each_phase() {
        use Trust::*;
        let phases = [OldCopy, Surveying, Recovering, Current]
            .into_iter()
            .flat_map(|trust| [Phase::new(trust, true), Phase::new(trust, false)]);
        let phases: Vec<Phase> = std::iter::once(Phase::STARTING).chain(phases).collect();
        let answers = |question: fn(Phase) -> bool| -> String {
            phases.iter().map(|phase| if question(*phase) { 'y' } else { '-' }).collect()
        };
        assert_eq!(answers(Phase::serves), "-yyyyyyyy");
        assert_eq!(answers(Phase::awaits_servers), "yy-y-y-y-");
        assert_eq!(answers(Phase::knows_servers), "--y-y-y-y");
        assert_eq!(answers(Phase::may_change_chunks), "---yyyyyy");
        assert_eq!(answers(Phase::may_move_data), "----y-y-y");
        assert_eq!(answers(Phase::knows_chunks), "-----yyyy");
        assert_eq!(answers(Phase::knows_files), "-------yy");
        assert_eq!(answers(Phase::may_erase), "--------y");
    }
}
