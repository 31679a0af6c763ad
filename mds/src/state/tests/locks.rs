//! Locks on ranges of bytes, and files that are kept without a lease.

use super::*;
use crate::state::leases::Holder;
use wire::mds_api::LockKind::{Exclusive, Shared};
use wire::mds_api::{Holding, LockKind, LockRequest, MAX_LOCKS, RangeLock};

const A: ClientId = ClientId(1);
const B: ClientId = ClientId(2);

fn range(first: u64, last: u64, kind: LockKind) -> RangeLock {
    RangeLock { first, last, kind, owner: 7, handle: 8, pid: 9 }
}

fn holdings() -> [Holding; 2] {
    [Holding::Locks(vec![range(3, 4, Shared), range(5, 6, Exclusive)]), Holding::Delegation(Exclusive)]
}

fn set(file: FileId, holding: Holding) -> Op {
    Op::Locks(Box::new(LockOp::Set { file, holding }))
}

/// For the golden files.
pub(super) fn samples() -> Vec<Op> {
    let file = FileId(6);
    holdings()
        .map(|holding| set(file, holding))
        .into_iter()
        .chain([Op::Locks(Box::new(LockOp::Drop { file }))])
        .collect()
}

pub(super) fn add_records(state: &mut State) {
    load(
        state,
        [Block::Holders(vec![(FileId(6), holdings().map(|holding| Holder { client: A, holding }).to_vec())])],
    );
}

fn query(state: &State, request: LockRequest) -> Reply {
    state.query(&MdsRequest::Locks(Box::new(request))).expect("a query")
}

#[test]
fn locks_of_sessions_exclude_each_other_survive_a_snapshot_and_end_with_the_session() {
    let mut b = Bench::new();
    let (file, _) = b.file("f");
    let locks = |ranges: &[RangeLock]| set(file, Holding::Locks(ranges.to_vec()));
    let [mine, delegation] = holdings();
    assert_eq!(b.ask(A, set(file, mine)), Reply::Wire(MdsReply::Done));
    b.state = restored(&b.state);
    assert_eq!(b.ask(B, locks(&[range(0, 4, Shared), range(7, 9, Exclusive)])), Reply::Wire(MdsReply::Done));
    for refused in [
        locks(&[range(4, 4, Exclusive)]),
        locks(&[range(6, 9, Shared)]),
        set(file, Holding::Delegation(Shared)),
    ] {
        assert_eq!(status(&b.ask(B, refused)), Status::FileBusy);
    }
    for bad in [
        vec![range(9, 8, Shared)],
        vec![range(9, u64::MAX, Shared)],
        vec![range(9, 9, Shared); MAX_LOCKS + 1],
    ] {
        assert_eq!(status(&b.ask(B, locks(&bad))), Status::InvalidArgument);
    }
    let test = LockRequest::Test { client: B, file, lock: range(0, 99, Shared) };
    let anonymous = RangeLock { owner: 0, handle: 0, pid: 0, ..range(5, 6, Exclusive) };
    let found = |holding| Reply::Wire(MdsReply::Locks(vec![(file, holding)]));
    assert_eq!(query(&b.state, test.clone()), found(Holding::Locks(vec![anonymous])));

    b.ask(B, locks(&[]));
    assert_eq!(b.ask(A, set(file, delegation)), Reply::Wire(MdsReply::Done));
    assert_eq!(status(&b.ask(B, locks(&[range(99, 99, Shared)]))), Status::HolderAway);
    assert_eq!(status(&query(&b.state, test.clone())), Status::HolderAway);
    b.apply(Command::internal(1, Internal::ExpireClients { clients: vec![A] }));
    assert_eq!(query(&b.state, test), Reply::Wire(MdsReply::Locks(Vec::new())));
}

#[test]
fn a_removed_file_stays_until_its_last_holding_ends() {
    for end in [|file| Op::Locks(Box::new(LockOp::Drop { file })), |_| Op::CloseSession] {
        let mut b = Bench::new();
        let (file, lease) = b.file("f");
        b.ask(B, set(file, Holding::Locks(Vec::new())));
        b.release(A, file, lease, None);
        b.ask(A, Op::Unlink { parent: ROOT, name: "f".into(), directory: false });
        assert_eq!(b.state.attr(file).map(|attr| attr.links), Ok(0));
        b.ask(B, end(file));
        assert!(b.state.attr(file).is_err() && b.state.leases().holdings().iter(None).next().is_none());
        assert_eq!(status(&b.ask(A, set(file, Holding::Locks(Vec::new())))), Status::NotFound);
    }
}
