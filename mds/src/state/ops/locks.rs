//! Sets and ends a session's locks on ranges of bytes, and the files that it keeps open without a lease.

use super::reclaim::drop_if_unused;
use crate::state::answer::{Effect, Refusal};
use crate::state::chunks::Chunks;
use crate::state::cluster::Cluster;
use crate::state::format::stored;
use crate::state::format::stored::As;
use crate::state::leases::Leases;
use crate::state::namespace::Namespace;
use crate::state::queries::may_hold;
use crate::state::snapshots::Snapshots;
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
    namespace: &mut Namespace,
    chunks: &mut Chunks,
    leases: &mut Leases,
    snapshots: &mut Snapshots,
    cluster: &Cluster,
    client: ClientId,
    op: &LockOp,
    effects: &mut Vec<Effect>,
) -> Result<MdsReply, Refusal> {
    leases.check_session(client)?;
    match op {
        LockOp::Set { file, holding } => {
            may_hold(namespace, leases, client, *file, holding)?;
            put_holding(
                namespace,
                chunks,
                leases,
                snapshots,
                cluster,
                client,
                *file,
                Some(holding.clone()),
                effects,
            );
        }
        LockOp::Drop { file } => {
            put_holding(namespace, chunks, leases, snapshots, cluster, client, *file, None, effects)
        }
    }
    Ok(MdsReply::Done)
}

pub(super) fn put_holding(
    namespace: &mut Namespace,
    chunks: &mut Chunks,
    leases: &mut Leases,
    snapshots: &mut Snapshots,
    cluster: &Cluster,
    client: ClientId,
    file: FileId,
    new: Option<Holding>,
    effects: &mut Vec<Effect>,
) {
    if let Some(Holding::Delegation(_)) = leases.holdings_mut().replace(client, file, new) {
        effects.push(Effect::GivenBack { file });
    }
    drop_if_unused(namespace, chunks, leases, snapshots, cluster, file, effects);
}
