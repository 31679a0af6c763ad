//! Local replicas with damage that block repair could not fix, from the report to the metadata service until the replica
//! is backfilled, or its unreadable blocks are given up (docs/internals/damage.md).
//!
//! | state | becomes | when |
//! |---|---|---|
//! | none | `Reported` | the damage is reported |
//! | `Reported` | `Kept` | the metadata service has no other replica to lead |
//! | `Kept`, `Loss::NotAsked` | `Loss::AskedAt` | a copy needs the unreadable blocks |
//! | `Loss::AskedAt` | `Loss::LastSearch` | the metadata service agrees to the loss |
//! | `Loss::LastSearch` | `Loss::Allowed` | no other replica has the blocks |
//! | any `Loss` | `Loss::NotAsked` | the replica set changes |
//! | any | none | the replica is in sync again, or is deleted |

use shards::Timestamp;
use std::collections::BTreeMap;
use std::time::Duration;
use wire::ChunkId;

/// How long to wait before asking the metadata service again after a refusal.
pub(super) const ASK_AGAIN: Duration = Duration::from_secs(2);

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Damage {
    Reported,
    /// The replica leads nevertheless. `reported_in`: the period in which the damage was last reported again.
    Kept {
        reported_in: Option<Timestamp>,
        loss: Loss,
    },
}

/// How far it is agreed that unreadable blocks of the last replica are given up.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Loss {
    NotAsked,
    AskedAt(Timestamp),
    /// Block repair asks the other replicas once more.
    LastSearch,
    Allowed,
}

/// Whether damage that was found is to be reported.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Report {
    First,
    Again,
    NotNow,
}

#[derive(Default)]
pub(super) struct Damaged {
    chunks: BTreeMap<ChunkId, Damage>,
    /// The start of the current period, in which each kept replica is reported once at most.
    period: Timestamp,
}

impl Damaged {
    pub fn contains(&self, chunk: ChunkId) -> bool {
        self.chunks.contains_key(&chunk)
    }

    /// Whether the damage was reported, and the replica is expected to leave its set.
    pub fn is_leaving(&self, chunk: ChunkId) -> bool {
        self.chunks.get(&chunk) == Some(&Damage::Reported)
    }

    pub fn is_kept(&self, chunk: ChunkId) -> bool {
        self.loss(chunk).is_some()
    }

    /// `None` unless the replica is kept.
    pub fn loss(&self, chunk: ChunkId) -> Option<Loss> {
        match self.chunks.get(&chunk)? {
            Damage::Reported => None,
            Damage::Kept { loss, .. } => Some(*loss),
        }
    }

    pub fn found(&mut self, chunk: ChunkId) -> Report {
        match self.chunks.get_mut(&chunk) {
            None => {
                self.chunks.insert(chunk, Damage::Reported);
                Report::First
            }
            Some(Damage::Kept { reported_in, .. }) if *reported_in != Some(self.period) => {
                *reported_in = Some(self.period);
                Report::Again
            }
            Some(_) => Report::NotNow,
        }
    }

    /// No other replica can lead. Returns whether that is new.
    pub fn keep(&mut self, chunk: ChunkId) -> bool {
        let is_new = self.is_leaving(chunk);
        if is_new {
            self.chunks.insert(chunk, Damage::Kept { reported_in: None, loss: Loss::NotAsked });
        }
        is_new
    }

    pub fn set_loss(&mut self, chunk: ChunkId, next: Loss) {
        let Some(Damage::Kept { loss, .. }) = self.chunks.get_mut(&chunk) else {
            return assert_eq!(next, Loss::NotAsked, "only a kept replica gives blocks up");
        };
        let is_legal = matches!(
            (*loss, next),
            (_, Loss::NotAsked)
                | (Loss::NotAsked | Loss::AskedAt(_), Loss::AskedAt(_))
                | (Loss::AskedAt(_), Loss::LastSearch)
                | (Loss::LastSearch, Loss::Allowed)
        );
        assert!(is_legal, "chunk {chunk}: from {loss:?} to {next:?}");
        *loss = next;
    }

    pub fn forget(&mut self, chunk: ChunkId) {
        self.chunks.remove(&chunk);
    }

    /// Begins the next period if it is due.
    pub fn next_period(&mut self, now: Timestamp) -> bool {
        let is_due = now.since(self.period) >= ASK_AGAIN;
        if is_due {
            self.period = now;
        }
        is_due
    }

    /// Chunks whose loss was refused long enough ago to ask again.
    pub fn refused(&self, now: Timestamp) -> Vec<ChunkId> {
        let is_due = |damage: &Damage| matches!(damage, Damage::Kept { loss: Loss::AskedAt(at), .. } if now.since(*at) >= ASK_AGAIN);
        self.chunks.iter().filter(|(_, damage)| is_due(damage)).map(|(chunk, _)| *chunk).collect()
    }
}
