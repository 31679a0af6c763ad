//! Sets and ends a session's locks on ranges of bytes, and the files that it keeps open without a lease.

use super::Tables;
use super::reclaim::drop_if_unused;
use super::volumes::declare_locked;
use crate::state::answer::{Effect, Refusal};
use crate::state::format::stored;
use crate::state::format::stored::As;
use crate::state::queries::{has_qemus_write_lock, may_hold};
use rkyv::{Archive, Deserialize, Serialize};
use wire::mds_api::{Holding, LockRequest, MdsReply};
use wire::{ClientId, FileId};

#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub enum LockOp {
    Set {
        file: FileId,
        #[rkyv(with = As<stored::Holding>)]
        holding: Holding,
    },
    Drop {
        file: FileId,
    },
}

impl LockOp {
    pub(super) fn file(&self) -> FileId {
        let (LockOp::Set { file, .. } | LockOp::Drop { file }) = self;
        *file
    }

    /// The session and the operation of a request that changes the state.
    pub(in crate::state) fn from_request(request: LockRequest) -> Option<(ClientId, LockOp)> {
        match request {
            LockRequest::Set { client, file, holding } => Some((client, LockOp::Set { file, holding })),
            LockRequest::Drop { client, file } => Some((client, LockOp::Drop { file })),
            LockRequest::Test { .. } => None,
        }
    }
}

pub(in crate::state) fn lock_op(
    tables: &mut Tables,
    client: ClientId,
    op: &LockOp,
) -> Result<MdsReply, Refusal> {
    tables.leases.check_session(client)?;
    match op {
        LockOp::Set { file, holding } => {
            may_hold(tables.namespace, tables.leases, client, *file, holding)?;
            put_holding(tables, client, *file, Some(holding.clone()));
            if has_qemus_write_lock(holding) {
                declare_locked(tables.namespace, tables.snapshots, *file);
            }
        }
        LockOp::Drop { file } => put_holding(tables, client, *file, None),
    }
    Ok(MdsReply::Done)
}

pub(super) fn put_holding(tables: &mut Tables, client: ClientId, file: FileId, new: Option<Holding>) {
    if let Some(Holding::Delegation(_)) = tables.leases.holdings_mut().replace(client, file, new) {
        tables.effects.push(Effect::GivenBack { file });
    }
    drop_if_unused(tables, file);
}
