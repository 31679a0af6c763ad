//! Reads a snapshot of the state.

use super::{Block, Counters, Small};
use crate::state::quotas::Quotas;
use crate::state::recovery::Recoveries;
use crate::state::snapshots::Snapshots;
use crate::state::{State, chunks, cluster, leases, namespace, recovery, snapshots};

#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum ReadError {
    #[error("{0}")]
    Undecodable(String),
    #[error("the first block is not the head")]
    NoHead,
    #[error("a second head")]
    SecondHead,
    #[error("the records of a rollback are out of order")]
    RollbackOutOfOrder,
    #[error("{} files and {} chunks where there should be {} and {}", found.0, found.1, expected.0, expected.1)]
    Miscounted { found: (u64, u64), expected: (u64, u64) },
    #[error("it ends before its last block")]
    NoEnd,
    #[error("a block behind the end")]
    BehindEnd,
}

/// Reads the blocks of a snapshot, in order.
#[derive(Default)]
pub struct StateReader {
    state: Option<State>,
    is_whole: bool,
}

impl StateReader {
    pub fn take(&mut self, block: &[u8]) -> Result<(), ReadError> {
        let block = wire::decode!(Block, block).map_err(ReadError::Undecodable)?;
        match (&mut self.state, block) {
            _ if self.is_whole => return Err(ReadError::BehindEnd),
            (None, Block::Head(head)) => self.state = Some(state_from_head(&head.0, head.1)),
            (None, _) => return Err(ReadError::NoHead),
            (Some(state), block) => {
                let is_last = matches!(block, Block::End { .. });
                load_block(state, block)?;
                self.is_whole = is_last;
            }
        }
        Ok(())
    }

    /// Whether the last block has come.
    pub fn is_whole(&self) -> bool {
        self.is_whole
    }

    pub fn finish(self) -> Result<State, ReadError> {
        self.state.filter(|_| self.is_whole).ok_or(ReadError::NoEnd)
    }
}

/// A state without any row, not even the root directory.
pub(in crate::state) fn state_from_head(counters: &Counters, small: Small) -> State {
    State {
        applied: counters.applied,
        log_hash: Default::default(),
        namespace: namespace::from_head(counters),
        chunks: chunks::from_head(counters),
        leases: leases::from_head(counters, &small),
        snapshots: Snapshots::default(),
        cluster: cluster::from_head(counters, small),
        recoveries: Recoveries::default(),
        quotas: Quotas::default(),
        policy_index: Default::default(),
        usages: Default::default(),
        audit: Default::default(),
    }
}

/// Hands a block to the part whose rows it has.
pub(in crate::state) fn load_block(state: &mut State, block: Block) -> Result<(), ReadError> {
    use Block as B;
    let State { namespace, chunks, leases, snapshots, cluster, recoveries, quotas, usages, audit, .. } =
        state;
    match block {
        B::Head(_) => return Err(ReadError::SecondHead),
        B::Inodes(_)
        | B::Names(_)
        | B::Links(_)
        | B::Flags(_)
        | B::Properties(_)
        | B::Trash(_)
        | B::Spaces(_)
        | B::DefaultReplicas(_)
        | B::Reclaiming(_) => namespace::load(namespace, block),
        B::Chunks(_)
        | B::InSyncUntil(_)
        | B::BelowMinimumSince(_)
        | B::HadInSync(_)
        | B::LackingDomains(_)
        | B::Gone(_)
        | B::PendingDeletes(_)
        | B::Abandoned(_)
        | B::Sharers(_)
        | B::Families(_)
        | B::FamiliesFrom(_)
        | B::Forks(_)
        | B::Ancestry(_)
        | B::Counts(_)
        | B::Coded(_) => chunks::load(chunks, block),
        B::Sessions(_)
        | B::Fences(_)
        | B::Revoking(_)
        | B::Locks(_)
        | B::Owners(_)
        | B::Attachments(_)
        | B::Migrations(_)
        | B::Suspensions(_)
        | B::Holders(_)
        | B::ToolAnswers(_) => leases::load(leases, block),
        B::Frozen(_) | B::TenantSnapshots(_) | B::Rollback(_) | B::Successors(_) => {
            snapshots::load(snapshots, namespace, block)?
        }
        B::Level(_)
        | B::Journals(_)
        | B::Maintenance(_)
        | B::Drives(_)
        | B::Seats(_)
        | B::Sites(_)
        | B::RunningTime(_)
        | B::Rights(_)
        | B::TokenPurposes(_)
        | B::Events(_) => cluster::load(cluster, block),
        B::Recoveries(_) | B::ChangedFiles(_) => recovery::load(recoveries, block),
        B::Usage(rows) => usages.load(*rows),
        B::Audit(records) => audit.load(records),
        B::LogHash(hash) => state.log_hash = *hash,
        B::End { inodes, chunks: records } => {
            let found = (namespace.file_count(), chunks.count());
            if found != (inodes, records) {
                return Err(ReadError::Miscounted { found, expected: (inodes, records) });
            }
            chunks::load(chunks, block);
            namespace.set_rules(cluster.rules());
            chunks.keep_below(recoveries.first_new_chunk());
            chunks.sort_sharers(|file| snapshots.policy_of(namespace, file));
            drop(namespace.properties_mut().take_schedule_changes());
            quotas.open_accounts(namespace, chunks, leases, snapshots);
        }
    }
    Ok(())
}
