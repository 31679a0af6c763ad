//! Writer generations and reservations.

use super::*;
use crate::state::leases::{Announcement, Answer, Migration, OwnerRecord, Standby, Suspension};
use wire::mds_api::OwnerAction::*;
use wire::mds_api::OwnerClaim::*;
use wire::mds_api::{AttachmentChange, AttachmentRecord, AttachmentState, VolumeFrontend};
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
    owned_in(Bench::new())
}

fn owned_in(mut b: Bench) -> (Bench, FileId, LeaseId, Generation) {
    let (file, lease) = b.file("disk");
    assert_eq!(b.owner(B, file, Confirm { advance: false }), Err(Status::LeaseLost), "only the holder");
    let generation = b.owner(A, file, Confirm { advance: false }).unwrap();
    (b, file, lease, generation)
}

#[test]
fn a_generation_outlasts_renewed_leases_and_ends_with_another_writer() {
    // From level 8 on, another writer at first only suspends it.
    let (mut b, file, lease, generation) = owned_in(Bench::at_level(wire::FeatureLevel::L7));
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

fn attachment(host: &str, frontend: VolumeFrontend, state: AttachmentState) -> AttachmentRecord {
    AttachmentRecord {
        host: host.into(),
        daemon: "pstorage-volumed".into(),
        frontend,
        socket: "/run/disk.sock".into(),
        is_read_only: false,
        socket_owner: Some("qemu".into()),
        queues: Some(2),
        is_shared: false,
        allows_resize: true,
        state,
    }
}

pub(super) fn samples_of_level_8() -> Vec<Op> {
    let record = attachment("host", VolumeFrontend::Nbd, AttachmentState::Owned);
    let changes = [
        AttachmentChange::Put(record.clone()),
        AttachmentChange::Remove(record),
        AttachmentChange::Announce { host: "host".into() },
        AttachmentChange::CancelAnnouncement { host: "host".into() },
    ];
    let since = Generation(7);
    let actions =
        [StandBy(Owner(since)), StandByAsTarget(since), Arrive, Inherit(since), Unchanged(LeaseId(8))];
    let changes = changes.map(|change| Op::Attachment { file: FileId(6), change: Box::new(change) });
    changes.into_iter().chain(actions.map(|action| op(FileId(6), action))).collect()
}

pub(super) fn add_records_of_level_8(state: &mut State) {
    let migration = Migration {
        source: Some(A),
        announcement: Some(Announcement { host: "host".into(), until_ms: 3 }),
        standbys: vec![Standby { client: B, claim: Successor(Generation(4)), is_announced: true }; 2],
    };
    let [lease, version, reclaimed] = [5, 6, 7].map(LeaseId);
    let suspension =
        Suspension { lease, first: Generation(8), current: Generation(9), version, reclaimed, mtime_ns: 10 };
    let record = attachment("host", VolumeFrontend::Nbd, AttachmentState::Owned);
    let files = [FileId(6), FileId(10)];
    let blocks = [
        Block::Attachments(files.map(|file| (file, vec![record.clone(); 2])).into()),
        Block::Migrations(files.map(|file| (file, migration.clone())).into()),
        Block::Suspensions(files.map(|file| (file, suspension)).into()),
    ];
    load(state, blocks);
}

/// As [`owned`], with a third session.
fn owned_with_third() -> (Bench, FileId, LeaseId, Generation, ClientId) {
    let (mut b, file, lease, generation) = owned();

    let third = b.state.leases.open_session("third", "/mnt", 99).unwrap();
    (b, file, lease, generation, third)
}

#[test]
fn an_open_that_changes_nothing_fences_nobody() {
    let (mut b, file, lease, generation, returned) = owned_with_third();
    b.expire(A);
    let foreign = b.write_lease(B, file, LeaseId(0)).unwrap();
    b.state = restored(&b.state);
    assert_eq!(b.owner(returned, file, Take(Owner(generation))), Err(Status::FileBusy));
    assert_eq!(b.write_lease(returned, file, lease), Err(Status::FileBusy));
    assert_eq!(b.owner(B, file, Unchanged(foreign)), Ok(generation));
    let lease = b.write_lease(returned, file, lease).unwrap();

    b.release(returned, file, lease, None);
    b.write_lease(B, file, LeaseId(0)).unwrap();
    b.expire(B);
    assert_eq!(
        b.owner(returned, file, Take(Owner(generation))),
        Err(Status::LeaseLost),
        "B may have written"
    );
}

#[test]
fn a_target_inherits_from_a_guest_that_has_ended_but_not_from_a_silent_one() {
    for has_ended in [true, false] {
        let (mut b, file, lease, generation, target) = owned_with_third();
        assert_eq!(b.owner(target, file, Arrive), Err(Status::FileBusy));
        let change = Box::new(AttachmentChange::Announce { host: "third".into() });
        b.ask(ClientId(0), Op::Attachment { file, change });
        let arrivals = [B, target, target].map(|client| b.owner(client, file, Arrive).is_ok());
        assert_eq!(arrivals, [false, true, false]);
        assert_eq!(b.owner(target, file, Inherit(generation)), Err(Status::FileBusy));
        if has_ended {
            b.release(A, file, lease, None)
        } else {
            b.expire(A)
        }
        assert_eq!(b.write_lease(B, file, LeaseId(0)), Err(Status::FileBusy));
        assert_eq!(b.owner(target, file, Inherit(generation)).is_ok(), has_ended);
        b.owner(target, file, Withdraw).unwrap();
        b.write_lease(B, file, LeaseId(0)).unwrap();
    }
}

#[test]
fn a_target_that_never_wrote_is_fenced_by_the_next_one() {
    let (mut b, file, _, generation, next) = owned_with_third();
    b.expire(A);
    for client in [B, next] {
        b.owner(client, file, StandByAsTarget(generation)).unwrap();
    }
    b.owner(next, file, Take(Successor(generation))).unwrap();
    b.write_lease(next, file, LeaseId(0)).unwrap();
    b.owner(next, file, Confirm { advance: true }).unwrap();
    assert_eq!(b.owner(B, file, Take(Successor(generation))), Err(Status::LeaseLost));
}

#[test]
fn a_block_device_stays_taken_over_whatever_its_host_reports_without_the_lease() {
    let (mut b, file, _, _, old) = owned_with_third();
    let mut put = |client, frontend| {
        let record = attachment(b.state.leases().host_of(client).unwrap(), frontend, AttachmentState::Owned);
        b.ask(client, Op::Attachment { file, change: Box::new(AttachmentChange::Put(record)) });
        b.state.leases().attachments().of(file).iter().map(|record| record.state).collect::<Vec<_>>()
    };
    put(old, VolumeFrontend::Ublk);
    assert_eq!(put(A, VolumeFrontend::Nbd), [AttachmentState::TakenOver, AttachmentState::Owned]);
    assert_eq!(put(old, VolumeFrontend::Ublk), [AttachmentState::TakenOver, AttachmentState::Owned]);
}

#[test]
fn fencing_the_source_of_a_migration_leaves_the_disk_to_its_target() {
    let (mut b, file, _, generation, target) = owned_with_third();
    b.owner(target, file, StandByAsTarget(generation)).unwrap();
    let host = b.state.leases().host_of(A).unwrap().into();
    let begin = crate::state::FenceOp::Begin { host, by: "third".into() };
    b.apply(Command::internal(1, Internal::Fence(Box::new(begin))));
    b.expire(A);
    assert_eq!(b.owner(target, file, Take(Owner(generation))), Err(Status::LeaseLost));
    b.owner(target, file, Take(Successor(generation))).unwrap();
}
