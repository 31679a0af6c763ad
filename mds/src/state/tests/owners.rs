//! Writer generations and reservations.

use super::*;
use crate::state::leases::{Answer, OwnerRecord};
use wire::mds_api::OwnerAction::*;
use wire::mds_api::OwnerClaim::*;
use wire::mds_api::{Generation, Holding, LockKind, OwnerAction, Ownership, RangeLock};

const A: ClientId = ClientId(1);
const B: ClientId = ClientId(2);

fn op(file: FileId, action: OwnerAction) -> Op {
    Op::Owner(Box::new(OwnerOp { file, action }))
}

/// For the golden files.
pub(super) fn samples() -> Vec<Op> {
    let claims = [Successor, Owner, Restarted].map(|claim| Take(claim(Generation(7))));
    let others = [Get, Join, Confirm { advance: true }, Offer, Withdraw];
    claims.into_iter().chain(others).map(|action| op(FileId(6), action)).collect()
}

pub(super) fn add_records(state: &mut State) {
    let record = OwnerRecord { first: Generation(7), current: Generation(8), reserved_by: Some(ClientId(9)) };
    load(
        state,
        [Block::Owners(vec![(FileId(6), record), (FileId(10), OwnerRecord { reserved_by: None, ..record })])],
    );
    let ownership = Ownership { first: Generation(7), current: Generation(8), written_by: LeaseId(9) };
    state.leases.remember_answer(A, 100, Answer::of(&MdsReply::Ownership(ownership)));
}

impl Bench {
    fn owner(&mut self, client: ClientId, file: FileId, action: OwnerAction) -> Result<Generation, Status> {
        match self.ask(client, op(file, action)) {
            Reply::Wire(MdsReply::Ownership(ownership)) => Ok(ownership.current),
            Reply::Wire(MdsReply::Failed { status, .. }) => Err(status),
            other => panic!("{other:?}"),
        }
    }

    fn write_lease(&mut self, client: ClientId, file: FileId, reclaim: LeaseId) -> Result<LeaseId, Status> {
        match self.ask(client, Op::Open { file, mode: LeaseMode::Write, reclaim }) {
            Reply::Wire(MdsReply::Opened { lease, .. }) => Ok(lease),
            Reply::Wire(MdsReply::Failed { status, .. }) => Err(status),
            other => panic!("{other:?}"),
        }
    }

    fn expire(&mut self, client: ClientId) {
        self.apply(Command::internal(1, Internal::ExpireClients { clients: vec![client] }));
    }
}

/// A has the write lease, and a generation.
fn owned() -> (Bench, FileId, LeaseId, Generation) {
    let mut b = Bench::new();
    let (file, lease) = b.file("disk");
    assert_eq!(b.owner(B, file, Confirm { advance: false }), Err(Status::LeaseLost), "only the holder");
    let generation = b.owner(A, file, Confirm { advance: false }).unwrap();
    (b, file, lease, generation)
}

#[test]
fn a_generation_outlasts_renewed_leases_and_ends_with_another_writer() {
    let (mut b, file, lease, generation) = owned();
    b.ask(A, Op::Settle { lease: ReleasedLease::unchanged(file, lease) });
    let renewed = b.write_lease(A, file, lease).unwrap();
    b.expire(A);
    let reclaimed = b.write_lease(B, file, renewed).unwrap();
    assert!(lease < renewed && renewed < reclaimed);
    b.release(B, file, reclaimed, None);
    b.state = restored(&b.state);
    assert_eq!(b.owner(B, file, Get), Ok(generation));
    b.write_lease(B, file, LeaseId(0)).unwrap();
    for claim in [Successor, Owner, Restarted] {
        assert_eq!(b.owner(B, file, Take(claim(generation))), Err(Status::LeaseLost));
    }
    assert!(b.owner(B, file, Join).unwrap() > generation);
}

#[test]
fn a_revocation_fences_also_an_owner_whose_session_has_ended() {
    let (mut b, file, lease, generation) = owned();
    b.expire(A);
    b.ask(ClientId(0), Op::Revoke { file });
    assert_eq!(b.write_lease(B, file, lease), Err(Status::LeaseLost));
    assert_eq!(b.owner(B, file, Take(Owner(generation))), Err(Status::LeaseLost));
}

#[test]
fn an_offered_file_goes_only_to_a_successor_and_comes_back_until_that_one_advances() {
    let (mut b, file, lease, generation) = owned();
    assert_eq!(b.owner(B, file, Take(Successor(generation))), Err(Status::FileBusy));
    b.owner(A, file, Offer).unwrap();
    b.release(A, file, lease, None);
    assert_eq!(b.write_lease(B, file, LeaseId(0)), Err(Status::FileBusy));
    let pass = |b: &mut Bench, client, claim, advance| {
        b.owner(client, file, Take(claim))?;
        let lease = b.write_lease(client, file, LeaseId(0))?;
        let current = b.owner(client, file, Confirm { advance });
        b.release(client, file, lease, None);
        current
    };
    assert_eq!(pass(&mut b, B, Successor(generation), false), Ok(generation));
    assert_eq!(pass(&mut b, A, Owner(generation), false), Ok(generation));
    assert!(pass(&mut b, B, Successor(generation), true).unwrap() > generation);
    assert_eq!(pass(&mut b, A, Owner(generation), false), Err(Status::LeaseLost));
    assert!(pass(&mut b, A, Successor(generation), false).is_ok(), "the next migration began earlier");
}

#[test]
fn a_reservation_ends_when_it_is_withdrawn_and_with_its_session() {
    for is_withdrawn in [true, false] {
        let (mut b, file, lease, _) = owned();
        b.owner(A, file, Offer).unwrap();
        b.release(A, file, lease, None);
        b.owner(B, file, Withdraw).unwrap();
        assert_eq!(
            queries::reserved_within(b.state.namespace(), b.state.leases(), b.state.snapshots(), ROOT),
            Some((file, A))
        );
        match is_withdrawn {
            true => drop(b.owner(A, file, Withdraw)),
            false => b.expire(A),
        }
        b.write_lease(B, file, LeaseId(0)).unwrap();
    }
}

#[test]
fn a_restarted_server_ends_its_predecessors_lease_but_no_claim_passes_a_write_lock() {
    let (mut b, file, lease, generation) = owned();
    let lock = RangeLock { first: 100, last: 101, kind: LockKind::Shared, owner: 1, handle: 1, pid: 1 };
    b.ask(A, Op::Locks(Box::new(LockOp::Set { file, holding: Holding::Locks(vec![lock]) })));
    assert_eq!(b.owner(B, file, Take(Restarted(generation))), Err(Status::Busy));
    b.ask(A, Op::Locks(Box::new(LockOp::Drop { file })));
    assert_eq!(b.owner(B, file, Take(Restarted(generation))), Ok(generation));
    assert_eq!(
        (b.state.leases().revoked(), b.state.namespace().leases_of_file(file)),
        (vec![lease], &[][..])
    );
    let lease = b.write_lease(B, file, LeaseId(0)).unwrap();
    b.release(B, file, lease, None);
    b.ask(B, Op::Unlink { parent: ROOT, name: "disk".into(), directory: false });
    assert!(b.state.leases().generations_of(file).is_none(), "the record goes with its file");
}
