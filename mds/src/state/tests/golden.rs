//! Golden samples of every variant of every log entry and snapshot record.
//!
//! A new variant does not compile until [`covers!`] names it, and then fails until a sample below has it.
//! `PSTORAGE_WRITE_GOLDEN=1 cargo test -p mds golden` appends the lines of new samples to `golden-unreleased.txt`, and
//! never changes a line. A release moves them to the end of `golden-released.txt`. In both files, a line `level N` stands
//! before the samples of each level.

use super::*;
use crate::state::chunks::{
    AncestryRows, ChunkRecord, CodedRows, Descent, Fork, IdleFile, Member, Replicas, Retired,
};
use crate::state::format::stored::{self, Stored};
use crate::state::leases::{Answer, SessionRow};
use crate::state::legacy::StoredLevel;
use crate::state::namespace::Runs;
use crate::state::recovery::RecoveriesRow;
use crate::state::snapshots::{Copying, FrozenRows, Merge, Taken, Work};
use crate::state::usage::{self, Figures, UsageRows};
use crate::state::{
    BaseRecord, ChunkStep, CodingOp, Fragment, FragmentStep, Link, Outgrown, Rebase, Sealed, Stage, Usage,
};
use crate::state::{Fence, FenceOp, SalvageOp};
use crate::state::{RingPosition, SpaceOp, StoredCount, StoredSpace};
use shards::text::unhex;
use wire::auth::{Authority, Foundation, PasswordDigest, PasswordSalt, public_key};
use wire::mds_api::{ChunkMap, Delegated, KeyStep, NewNode, RefusedName, RightsChange, Severity, Special};
use wire::rights::{Rights, Roles};
use wire::space::{ChunkCount, CountQuery, Counted};
use wire::token::{TokenDigest, TokenId};
use wire::usage::records::Activity;
use wire::{FeatureLevel, Grant, NodeId, Replica, Sequence};

/// Fails unless the values have each of the variants, which must be all of the enum. Returns the name of each value's.
macro_rules! covers {
    ($values:expr, $enum:ident: $($variant:ident)|+) => {{
        let name = |value: &$enum| match value {
            $($enum::$variant { .. } => stringify!($variant),)+
        };
        let names: Vec<&'static str> = $values.into_iter().map(name).collect();
        for variant in [$(stringify!($variant)),+] {
            assert!(names.contains(&variant), "{}::{variant} has no golden sample", stringify!($enum));
        }
        names
    }};
}

/// Compares samples of this kind with the golden files. Each has a level, a name and its bytes.
fn check(kind: &str, samples: Vec<(FeatureLevel, &str, Vec<u8>)>) {
    let mut seen: BTreeMap<(FeatureLevel, &str), u32> = BTreeMap::new();
    let mut lines: BTreeMap<FeatureLevel, Vec<String>> = BTreeMap::new();
    for (level, name, bytes) in samples {
        let number = seen.entry((level, name)).and_modify(|n| *n += 1).or_insert(1);
        lines.entry(level).or_default().push(format!("{kind} {name} {number}: {}", hex(&bytes)));
    }
    for (level, lines) in lines {
        let golden = golden_lines(level, kind);
        for line in &golden {
            assert!(lines.contains(line), "this is no longer written as it was at level {level}:\n{line}");
        }
        let new: String =
            lines.iter().filter(|line| !golden.contains(line)).map(|l| format!("{l}\n")).collect();
        if std::env::var_os("PSTORAGE_WRITE_GOLDEN").is_some() && level > FeatureLevel::RELEASED {
            let mut file = std::fs::OpenOptions::new().append(true).open(golden_file(level)).unwrap();
            std::io::Write::write_all(&mut file, new.as_bytes()).unwrap();
        } else {
            assert!(new.is_empty(), "{} lacks:\n{new}", golden_file(level));
        }
    }
}

fn golden_file(level: FeatureLevel) -> String {
    let name = if level <= FeatureLevel::RELEASED { "released" } else { "unreleased" };
    format!("{}/src/state/golden-{name}.txt", env!("CARGO_MANIFEST_DIR"))
}

#[test]
fn the_golden_file_of_releases_is_frozen() {
    let file = golden_file(FeatureLevel::RELEASED);
    assert_eq!(wire::crc(&std::fs::read(&file).unwrap()), 0x24da_c5a4, "{file} has changed");
}

pub(super) fn lines_of_level(level: FeatureLevel) -> Vec<String> {
    let (text, head) = (std::fs::read_to_string(golden_file(level)).unwrap(), format!("level {level}"));
    let from_head = text.lines().skip_while(|line| *line != head).skip(1);
    from_head.take_while(|line| !line.starts_with("level ")).map(String::from).collect()
}

fn golden_lines(level: FeatureLevel, kind: &str) -> Vec<String> {
    lines_of_level(level).into_iter().filter(|line| line.split(' ').next() == Some(kind)).collect()
}

const KINDS: [FileKind; 7] = [
    FileKind::File,
    FileKind::Directory,
    FileKind::Symlink,
    FileKind::Special(Special::Fifo),
    FileKind::Special(Special::Socket),
    FileKind::Special(Special::CharacterDevice { device: 0x0103 }),
    FileKind::Special(Special::BlockDevice { device: 0x0801 }),
];
const MODES: [LeaseMode; 3] = [LeaseMode::Read, LeaseMode::Write, LeaseMode::Look];
const SEVERITIES: [Severity; 3] = [Severity::Info, Severity::Warn, Severity::Err];
const DOMAINS: [FailureDomain; 5] =
    [FailureDomain::Disk, FailureDomain::Host, FailureDomain::Rack, FailureDomain::Row, FailureDomain::Room];

fn addr(text: &str) -> SocketAddr {
    text.parse().unwrap()
}

fn foundation() -> Foundation {
    let salt = PasswordSalt { salt: [3; 16], memory_kib: 8 << 10, passes: 1, lanes: 2 };
    let authority = Authority::new([1; 32]);
    let founder = authority.certify("pcs1", NodeId(1), "the first host", public_key(&[2; 32]));
    Foundation {
        cluster: "pcs1".into(),
        authority,
        password: PasswordDigest::new("secret", salt).unwrap(),
        founder,
    }
}

fn signed_license() -> SignedLicense {
    let (capacity_bytes, grace_capacity_bytes, expires_s, grace_s) = (11, 12, 13, 14);
    let full = License {
        cluster: "pcs1".into(),
        capacity_bytes,
        grace_capacity_bytes,
        expires_s,
        grace_s,
        ..license()
    };
    full.sign(&[7; 32]).unwrap()
}

#[rustfmt::skip]
fn ops() -> Vec<Op> {
    let (file, parent, lease) = (FileId(4), FileId(5), LeaseId(6));
    let (name, value) = (|| "a name that is long".to_string(), || "v".to_string());
    let released = || ReleasedLease { file, lease, size_bytes: Some(7), mtime_ns: Some(-8) };
    let change = AttrChange {
        mode: Some(7), uid: Some(8), gid: Some(9), size_bytes: Some(10), drops_privileges: true, atime_ns: Some(11),
        mtime_ns: Some(12),
    };
    let added = NewName { name: name(), mode: 9, uid: 10, gid: 11, atime_ns: 12, ctime_ns: 13, lease: released(), closed: true };
    let changes = vec![NameChange::Add(Box::new(added)), NameChange::Remove { name: value() }];
    covers!(&changes, NameChange: Add | Remove);
    let steps = [KeyStep::Begin(Box::new(Authority::new([9; 32]))), KeyStep::Finish { force: true }, KeyStep::Cancel];
    covers!(&steps, KeyStep: Begin | Finish | Cancel);
    let mut ops = vec![
        Op::OpenSession { host: name(), mount_point: value(), nonce: 4 },
        Op::CloseSession,
        Op::SetAttr { file, change },
        Op::Unlink { parent, name: name(), directory: true },
        Op::Rename { from_parent: parent, from_name: name(), to_parent: file, to_name: value(), no_replace: true, exchange: false },
        Op::SetXattr { file, name: name(), value: vec![1, 2], create_only: true, replace_only: false },
        Op::RemoveXattr { file, name: name() },
        Op::Release { leases: vec![released(), ReleasedLease::unchanged(parent, lease)] },
        Op::Extend { file, lease, size_bytes: 7, mtime_ns: 8 },
        Op::Allocate { file, lease, first: 7, count: 8, placements: vec![Placement { index: 9, replicas: vec![CsId(10)] }] },
        Op::NewCs { nonce: [4; 16], host: name() },
        Op::SetPolicy { file, name: name(), value: value(), recursive: true },
        Op::AddMds { addr: addr("10.1.2.3:2510"), raft_addr: addr("[fd00::2]:2511") },
        Op::RemoveMds { id: MdsId(4) },
        Op::Revoke { file },
        Op::SetConfig { key: config::ENCRYPT.into(), value: value() },
        Op::AddNode(Box::new(NewNode { name: name(), public_key: [4; 32] })),
        Op::SetPassword(Box::new(foundation().password)),
        Op::TakeOut { node: NodeId(4) },
        Op::LoadLicense { license: Box::new(signed_license()), renew: true },
        Op::Clone { file, parent, name: name() },
        Op::Settle { lease: released() },
        Op::Delegate { directory: parent, replicas: vec![vec![CsId(7), CsId(8)], Vec::new()] },
        Op::Enter { directory: parent, changes, times_ns: Some((14, 15)) },
        Op::Share { file, lease, lock: Some(LeaseMode::Write) },
        Op::Share { file, lease, lock: None },
        Op::SetPolicyBelow { name: name(), value: value(), directories: vec![file, parent], after: "a".into() },
    ];
    ops.extend(steps.map(Op::ChangeKey));
    ops.extend(super::posix::golden_ops());
    ops.extend(MODES.map(|mode| Op::Open { file, mode, reclaim: lease }));
    ops.extend(KINDS.map(|kind| Op::Create {
        parent, name: name(), kind, mode: 7, uid: 8, gid: 9, symlink_target: value(), exclusive: true, open: false,
        first: vec![CsId(10)],
    }));
    ops.extend(super::frozen::golden_ops());
    ops.extend(super::mirrors::golden_ops());
    ops.extend(super::tenants::golden_ops());
    ops.extend(rights_ops().into_iter().map(|op| Op::Rights(Box::new(op))));
    ops.extend(token_changes().into_iter().map(|change| Op::Rights(Box::new(RightsOp::Change(change)))));
    ops.push(Op::SetProperty(Box::new(SetProperty { file, name: name(), value: Some(value()), recursive: true })));
    ops.extend(super::locks::samples());
    ops.extend(super::trash::samples());
    ops.push(Op::Adopt { keep: vec![file, parent] });
    ops.extend(super::owners::samples());
    ops.push(Op::Rewrap(vec![(FileId(4), vec![5, 6]); 2]));
    ops.push(Op::Admin(Box::new(Internal::DrainCs { cs: CsId(4), draining: true })));
    ops.push(Op::ReturnChunks { file, lease: LeaseId(5), chunks: vec![(6, ChunkId(7)); 2] });
    ops.extend(super::owners::samples_of_level_8());
    ops.push(Op::Account(vec![(file, figures())]));
    let (placements, beside) = (vec![Placement { index: 9, replicas: vec![CsId(10)] }], vec![(9, ChunkId(11))]);
    ops.push(Op::AllocateBeside { file, lease: LeaseId(5), first: 7, count: 8, placements, beside });
    ops
}

fn token_changes() -> Vec<RightsChange> {
    use wire::mds_api::TokenPurpose;
    let purposes = [TokenPurpose::Api, TokenPurpose::Hosts { uses: 3 }, TokenPurpose::Init { uses: 4 }];
    covers!(&purposes, TokenPurpose: Api | Hosts | Init);
    let (digest, rights) = (TokenDigest([8; 32]), Rights::ALL);
    let issue =
        |(id, purpose)| RightsChange::IssueToken { id: TokenId(id), digest, rights, lifetime_s: 9, purpose };
    (10..).zip(purposes).map(issue).chain([RightsChange::FinishJoin { node: NodeId(1) }]).collect()
}

fn state_with_token_purposes() -> State {
    let mut state = state_at_level_9();
    raise_level(&mut state, FeatureLevel::L10);
    for change in token_changes() {
        ops::rights_op(&mut state.tables(&mut Vec::new()), 9, &RightsOp::Change(change)).unwrap();
    }
    state
}

/// They succeed in this order on a state with a password and an MDS#1, and then fill every part of the table of rights.
#[rustfmt::skip]
fn rights_ops() -> Vec<RightsOp> {
    let (node, host, id) = (NodeId(1), || "a name that is long".to_string(), TokenId(7));
    let rights = Rights { roles: Roles::CLIENT, root: ROOT, read_only: true };
    let changes = [
        RightsChange::MakeToken { id, digest: TokenDigest([8; 32]), rights, lifetime_s: 9, max_nodes: 10 },
        RightsChange::RevokeToken { id: TokenId(8) },
        RightsChange::SetNode { node, rights: Rights::of(Roles::ANY), cs: vec![CsId(4)], mds: vec![MdsId(1)] },
        RightsChange::SetPassword { rights },
    ];
    covers!(changes.iter().chain(&token_changes()), RightsChange: MakeToken | RevokeToken | SetNode | SetPassword | IssueToken | FinishJoin);
    let servers = [ServerId::Cs(CsId(4)), ServerId::Mds(MdsId(1))];
    covers!(&servers, ServerId: Cs | Mds);
    let mut ops = changes.map(RightsOp::Change).to_vec();
    ops.extend([
        RightsOp::OpenSession { node, host: "h".into(), mount_point: "/m".into(), nonce: 8 },
        RightsOp::NewCs { node, nonce: [4; 16], host: host() },
        RightsOp::AddNode { new: NewNode { name: host(), public_key: [4; 32] }, token: Some(id) },
        RightsOp::Owners { servers: servers.map(|server| (server, node)).to_vec(), sessions: vec![(ClientId(1), node)] },
    ]);
    covers!(&ops, RightsOp: OpenSession | NewCs | AddNode | Change | Owners);
    ops
}

#[rustfmt::skip]
fn internals() -> Vec<Internal> {
    let (cs, chunk) = (CsId(4), ChunkId(5));
    let actions = [
        SetAction::Drop { cs: vec![cs], force: true },
        SetAction::AddLearner { cs },
        SetAction::Joined { cs },
        SetAction::Remove { cs, force: true },
        SetAction::Damaged { cs, force: true },
        SetAction::Yield { cs },
        SetAction::Lead { cs },
        SetAction::AcceptDomains,
    ];
    covers!(&actions, SetAction: Drop | AddLearner | Joined | Remove | Damaged | Yield | Lead | AcceptDomains);
    let mut ops = vec![
        Internal::Noop,
        Internal::RegisterCs { cs, host_id: [6; 16], host: "h".into(), location: "room.row.rack".into(), tier: 3, shards: 7 },
        Internal::DropCs { cs, force: true },
        Internal::Deleted { cs, chunks: vec![chunk] },
        Internal::DeleteStrays { cs, chunks: vec![chunk] },
        Internal::ExpireClients { clients: vec![ClientId(4)] },
        Internal::SetMds { id: MdsId(4), addr: addr("10.1.2.3:2510"), raft_addr: addr("[fd00::2]:2511") },
        Internal::DrainCs { cs, draining: true },
        Internal::BlocksGone { cs, chunk, first_block: 6, blocks: 7 },
        Internal::StillLost { chunk, epoch: Epoch(6), lost: vec![(7, 8); 2] },
        Internal::SetDrives { cs, drives: Box::new(drives()) },
        Internal::Fence(Box::new(FenceOp::Begin { host: "h".into(), by: "b".into() })),
        Internal::Fence(Box::new(FenceOp::Complete { host: "h".into(), number: 2 })),
        Internal::Fence(Box::new(FenceOp::End { host: "h".into(), by: "b".into() })),
        Internal::Space(Box::new(SpaceOp::Counts(vec![(ChunkId(1), stored_count())]))),
        Internal::Space(Box::new(SpaceOp::Sums(vec![(FileId(1), Some(STORED_SPACE)), (FileId(2), None)]))),
        Internal::Space(Box::new(SpaceOp::Record(vec![FileId(3)]))),
        Internal::Space(Box::new(SpaceOp::Close { hour: 4 })),
        Internal::Space(Box::new(SpaceOp::Expire { before_hour: 5 })),
        Internal::SetSeats { ring_positions: vec![(cs, Some(RING_POSITION)), (CsId(9), None)] },
        Internal::Sites(Box::new(crate::state::SiteOp::Place { mds: MdsId(1), place: witness_place() })),
        Internal::Sites(Box::new(crate::state::SiteOp::SetWitness { mds: MdsId(1), is_witness: true })),
        Internal::Sites(Box::new(crate::state::SiteOp::Prefer { site: "a".into() })),
        Internal::Sites(Box::new(crate::state::SiteOp::Split { lost: "b".into() })),
        Internal::Sites(Box::new(crate::state::SiteOp::Rejoin { why: "c".into() })),
        Internal::Ran(crate::state::Moment { running_ms: 4, wall_ms: 5 }),
        Internal::SetExports {
            export: Box::new(wire::mds_api::Export { host: "h".into(), program: "p".into(), has_failover: false }),
            started: vec![FileId(2)],
            stopped: vec![FileId(3)],
        },
        Internal::EndRevoked { leases: vec![LeaseId(4)] },
        Internal::Found(Box::new(foundation())),
        Internal::Renewed { generation: 4, nodes: vec![NodeId(5)] },
        Internal::Forked { cs, to: chunk, sequence: Some(Sequence(6)) },
        Internal::JournalsAt { journals: vec![(cs, ShardIndex(5), 6)] },
        Internal::BelievedTimeout { timeout_ms: 4 },
        Internal::RaiseLevel { level: 2, id: [5; 16] },
        Internal::Stamped { cs: vec![cs] },
        Internal::StartMaintenance(Box::new(maintenance())),
        Internal::EndMaintenance { host: "a long host name".into(), until_ms: 7 },
    ];
    let resolution = Resolution { chunk, epoch: Epoch(6), in_sync: vec![cs], stale: vec![CsId(7)], lease: LeaseId(8), changes: 9 };
    let steps = [
        RecoveryStep::Servers { added: vec![cs], retired: vec![CsId(6)] }, RecoveryStep::Bind(vec![(chunk, FileId(6), 7); 2]),
        RecoveryStep::Resolve(vec![resolution; 2]), RecoveryStep::Uncertain(vec![FileId(6)]), RecoveryStep::Serve,
        RecoveryStep::Finish, RecoveryStep::BackedUp { time_ms: 6 },
        RecoveryStep::Mark(vec![crate::state::Finding { file: FileId(6), doubts: 7, size_bytes: 8 }; 2]),
        RecoveryStep::Adopt(vec![lost_file(); 2]),
    ];
    covers!(&steps, RecoveryStep: Servers | Bind | Resolve | Uncertain | Serve | Finish | BackedUp | Mark | Adopt);
    ops.extend(steps.map(|step| Internal::Recovery(Box::new(step))));
    ops.extend(actions.map(|action| Internal::ChangeSets { changes: vec![SetChange { chunk, epoch: Epoch(6), action }] }));
    ops.extend(SEVERITIES.map(|severity| Internal::Event { system: "CS".into(), severity, message: "a long message".into() }));
    ops.extend(coding_ops().into_iter().map(|op| Internal::Coding(Box::new(op))));
    let replacement = crate::state::Replacement {
        chunk, epoch: Epoch(6), last_writer: Some(LeaseId(7)), copy: Some(FileId(8)), old_blocks: 9, lost_blocks: 10, keepers: vec![cs],
    };
    let salvage = [SalvageOp::Replace(replacement), SalvageOp::Reclaim(vec![(chunk, Some(cs)), (ChunkId(6), None)])];
    covers!(&salvage, SalvageOp: Replace | Reclaim);
    ops.extend(salvage.map(|op| Internal::Salvage(Box::new(op))));
    ops
}

#[rustfmt::skip]
fn lost_file() -> crate::state::LostFile {
    let chunks = vec![(13, ChunkId(14)); 2];
    crate::state::LostFile { name: "a long name".into(), size_bytes: 9, chunk_bytes: 10, replicas: 11, tier: 12, chunks }
}

#[rustfmt::skip]
fn base_record() -> BaseRecord {
    let fragments = vec![
        Fragment { cs: CsId(1), next: Some(CsId(4)), is_damaged: false },
        Fragment { cs: CsId(2), next: None, is_damaged: true },
        Fragment { cs: CsId(3), next: None, is_damaged: false },
    ];
    let digests = vec![16, 17, 18];
    let sealed = Sealed { cell_blocks: 11, blocks: 12, data_blocks: 13, data_extents: 14, stored_extents: 15, digests };
    BaseRecord { parity: 1, fragments, sealed: Some(sealed) }
}

#[rustfmt::skip]
fn coding_ops() -> Vec<CodingOp> {
    let (cs, chunk, base, usage) = (CsId(4), ChunkId(5), ChunkId(7), Usage { extents: 8, base_blocks: 9 });
    let of_chunks = [
        ChunkStep::Seal { parity: 2, servers: vec![cs, CsId(10)] }, ChunkStep::Share { base }, ChunkStep::Measured(usage),
        ChunkStep::Thaw { is_outgrown: true }, ChunkStep::Thawed, ChunkStep::Confirm(Some((base, base_record(), usage))),
        ChunkStep::Confirm(None), ChunkStep::Counted { usage, data_extents: 10 },
        ChunkStep::Reseal { parity: 2, servers: vec![cs, CsId(10)] }, ChunkStep::GiveUpRebase,
        ChunkStep::Rebased { base, usage, data_extents: 10 },
    ];
    covers!(of_chunks.iter().chain(&steps_of_lines()), ChunkStep: Seal | Share | Measured | Thaw | Thawed | Confirm | Counted | Reseal
        | GiveUpRebase | Rebased | Follow | ThawLine | GiveUpThaw);
    let of_fragments = [
        FragmentStep::Move { to: Some(cs) }, FragmentStep::Move { to: None },
        FragmentStep::Rebuilt { on: cs, is_damaged: true }, FragmentStep::Found { on: cs },
    ];
    covers!(&of_fragments, FragmentStep: Move | Rebuilt | Found);
    let mut ops = of_chunks.map(|step| CodingOp::Chunk { chunk, epoch: Epoch(6), step }).to_vec();
    ops.extend([base_record().sealed, None].map(|sealed| CodingOp::Sealed { chunk, base, sealed }));
    ops.extend(of_fragments.map(|step| CodingOp::Fragment { fragment: base, step }));
    ops.push(CodingOp::Lose { cs, fragments: vec![base, chunk] });
    ops.push(CodingOp::Birth);
    covers!(&ops, CodingOp: Chunk | Sealed | Fragment | Lose | Birth);
    ops
}

#[test]
#[rustfmt::skip]
fn every_log_entry_has_its_golden_bytes() {
    covers!(&KINDS, FileKind: File | Directory | Symlink | Special);
    let specials = KINDS.iter().filter_map(|kind| if let FileKind::Special(s) = kind { Some(s) } else { None });
    covers!(specials, Special: Fifo | Socket | CharacterDevice | BlockDevice);
    covers!(&MODES, LeaseMode: Read | Write | Look);
    covers!(&SEVERITIES, Severity: Info | Warn | Err);
    let (ops, internals) = (ops(), internals());
    let mut names = covers!(&ops, Op: OpenSession | CloseSession | SetAttr | Create | Unlink | Rename | SetXattr
        | RemoveXattr | Open | Release | Extend | Allocate | NewCs | SetPolicy | AddMds | RemoveMds | Revoke | SetConfig
        | AddNode | SetPassword | ChangeKey | TakeOut | LoadLicense | Clone | Settle | Delegate | Enter | Share
        | SetPolicyBelow | Rights
        | SetProperty
        | Mirror
        | Frozen
        | Locks
        | Trash
        | Posix
        | Adopt
        | Owner
        | Tenant
        | Admin
        | Rewrap
        | ReturnChunks
        | Attachment | Account | AllocateBeside
        );
    names.extend(covers!(&internals, Internal: Noop | RegisterCs | DropCs | ChangeSets | Deleted | DeleteStrays
        | ExpireClients | Event | SetMds | DrainCs | BlocksGone | EndRevoked | Found | Renewed | Forked | JournalsAt
        | BelievedTimeout | RaiseLevel | Stamped
        | StartMaintenance | EndMaintenance | Recovery | Coding | Salvage | StillLost | SetDrives | SetExports
        | Fence | Space | SetSeats | Sites
        | Ran));
    let of_client = |op| Command::Client { client: ClientId(1), request: 2, time_ms: 3, op };
    let commands: Vec<Command> =
        ops.into_iter().map(of_client).chain(internals.into_iter().map(|op| Command::internal(3, op))).collect();
    covers!(&commands, Command: Client | Internal);
    let sample = |(command, name): (&Command, &'static str)| {
        let bytes = command.encode();
        assert_eq!(Command::decode(&bytes).as_ref(), Ok(command));
        assert_eq!(u16::from(bytes[0]), command.level().0);
        for level in 1..=COMMAND_VERSION {
            let is_read = bytes[0] <= level && FeatureLevel(level.into()) >= FeatureLevel::OLDEST;
            assert_eq!(command.fits(FeatureLevel(level.into())), is_read || ["RaiseLevel", "Noop"].contains(&name), "{name}");
        }
        (command.level(), name, bytes)
    };
    check("entry", commands.iter().zip(names).map(sample).collect());
}

/// One of each reply that a session may remember.
#[rustfmt::skip]
fn replies() -> Vec<MdsReply> {
    let attr = || FileAttr {
        file: FileId(1), kind: KINDS[5], mode: 2, size_bytes: 3, allocated_bytes: 4, atime_ns: 5, mtime_ns: 6, ctime_ns: 7,
        links: 8, chunk_bytes: 9, replicas: ReplicaPolicy { normal: 10, minimum: 11, tier: 12, domain: DOMAINS[3] },
        uid: 13, gid: 14,
    };
    let directory = || Box::new(ChangedDirectory { attr: attr(), ctime_was_ns: 15 });
    let replica = |role| Replica { cs: CsId(16), addr: addr("10.1.2.3:20000"), role };
    let grant = || Grant { replicas: [Role::InSync, Role::Learner, Role::Stale].map(replica).to_vec(), min_replicas: 2 };
    let map = || ChunkMap { index: 17, chunk: ChunkId(18), epoch: Epoch(19), grant: grant(), file: FileId(20), is_shared: true };
    let (lease, first_file, first_lease) = (LeaseId(21), FileId(22), LeaseId(23));
    vec![
        MdsReply::Done,
        MdsReply::Failed { status: Status::HolderAway, detail: "a long detail".into(), master: Some(addr("10.1.2.3:2510")) },
        MdsReply::Session { client: ClientId(1), lease_timeout_ms: 2, taken_out: vec![NodeId(3)] },
        MdsReply::Attr(attr()),
        MdsReply::Created { attr: attr(), lease: Some(lease), first: Some(Box::new(map())), directory: Some(directory()) },
        MdsReply::Opened { attr: attr(), lease, written_by: first_lease, first: Some(Box::new(map())) },
        MdsReply::NewCs { cs: CsId(1) },
        MdsReply::Mds { id: MdsId(1) },
        MdsReply::Revoking { leases: vec![lease] },
        MdsReply::Admitted(Box::new(foundation().founder)),
        MdsReply::Removed(directory()),
        MdsReply::Renamed { from: directory(), to: Some(directory()) },
        MdsReply::Delegated(Box::new(Delegated { directory: attr(), lease, first_file, first_lease, files: 24, chunks: vec![map()] })),
        MdsReply::Entered { directory: directory(), refused: vec![RefusedName { name: "n".into(), status: Status::Exists }] },
        MdsReply::SetBelow { changed: 1, directories: vec![FileId(2)], after: "a".into() },
    ]
}

/// Has every record of level 1, with every variant. It is built from rows, so that no change of a rule changes it.
#[rustfmt::skip]
fn state_at_level_1() -> State {
    let mut founded = State::new();
    founded.cluster.nodes_mut().found(9, &foundation());
    let (cs, chunk, file, lease) = (CsId(4), ChunkId(5), FileId(6), LeaseId(7));
    let runs = |indexes: &[u32]| {
        let mut runs = Runs::None;
        indexes.iter().for_each(|index| runs.insert(*index, ChunkId(u64::from(*index) + 1)));
        runs
    };
    let runs = [runs(&[]), runs(&[0, 1]), runs(&[0, 2])];
    covers!(&runs, Runs: None | One | Many);
    let mut bodies = runs.map(|chunks| Body::File { size_bytes: 8, chunks }).to_vec();
    bodies.extend([Body::Directory { entries: 8, subdirectories: 9 }, Body::Symlink { target: "a/long/target".into() }]);
    bodies.extend(KINDS.iter().filter_map(|kind| if let FileKind::Special(s) = kind { Some(Body::Special(*s)) } else { None }));
    covers!(&bodies, Body: File | Directory | Symlink | Special);
    covers!(&DOMAINS, FailureDomain: Disk | Host | Rack | Row | Room);
    let mut inodes = vec![(ROOT, founded.namespace().inode(ROOT).unwrap().clone())];
    for (n, body) in bodies.into_iter().enumerate() {
        let policy = ReplicaPolicy { normal: 3, minimum: 2, tier: 1, domain: DOMAINS[n % DOMAINS.len()] };
        let mut inode = Inode::new(body, policy.into(), 1 << 20, ROOT);
        (inode.uid, inode.gid, inode.atime_ns, inode.mtime_ns, inode.ctime_ns, inode.last_writer) = (10, 11, 12, 13, 14, lease);
        if let Some(&mode) = MODES.get(n) {
            inode.change_extras(|extras| {
                extras.xattrs.insert("user.a".into(), vec![1, 2]);
                extras.leases.push(LeaseRecord { id: lease, client: ClientId(1), mode, settled: true });
                extras.reclaimed = LeaseId(15);
            });
            }
        inodes.push((FileId(n as u64 + 2), inode));
    }
    let set = [(CsId(1), Role::InSync), (CsId(2), Role::Learner), (CsId(3), Role::Stale), (cs, Role::Stale)];
    let sets = [Replicas::new(&set[..3]), Replicas::new(&set)];
    covers!(&sets, Replicas: Few | Many);
    let records = sets.map(|replicas| ChunkRecord { file, index: 8, epoch: Epoch(9), replicas });
    let answers: Vec<Answer> = replies().iter().map(Answer::of).chain([Answer::Maps]).collect();
    covers!(&answers, Answer: Wire | Maps);
    let answers = (1u64..).zip(answers).collect();
    let event = |(number, severity)| Event { number, time_ms: 8, system: "CS".into(), severity, message: "a long message".into() };
    let server = CsRecord { host_id: [8; 16], host: "h".into(), location: "room.row.rack".into(), tier: 3, shards: 9, dropped: false, draining: true };
    let small = Small {
        revoked: vec![(lease, ClientId(1))],
        cs: [(cs, server)].into(),
        mds: [(MdsId(1), MdsRecord { addr: addr("10.1.2.3:2510"), raft_addr: addr("[fd00::2]:2511") })].into(),
        config: [(config::ENCRYPT.into(), "on".into())].into(),
        believed_timeout_ms: 8,
        membership: founded.cluster().nodes().to_row(),
        license: Some(signed_license()),
    };
    let mut state = state_from_head(&Counters { next_file: 2, ..Counters::default() }, small);
    let end = Block::End { inodes: inodes.len() as u64, chunks: 2 };
    load(&mut state, [
        Block::Inodes(inodes),
        Block::Locks((0..).map(LeaseId).zip(MODES.iter().map(stored::LeaseMode::store)).collect()),
        Block::Chunks((1..).map(ChunkId).zip(records).collect()),
        Block::Sessions(vec![SessionRow { client: ClientId(1), host: "h".into(), mount_point: "/m".into(), nonce: 8, files: vec![file], answers }]),
        Block::Events((1..).zip(SEVERITIES).map(|row| stored::Event::store(&event(row))).collect()),
        Block::Names(vec![(ROOT, "a name".into(), file)]),
        Block::InSyncUntil(vec![(chunk, cs, Epoch(8))]),
        Block::BelowMinimumSince(vec![(chunk, Epoch(8))]),
        Block::HadInSync(vec![(chunk, 3)]),
        Block::PendingDeletes(vec![(cs, chunk)]),
        Block::Sharers(vec![(chunk, file)]),
        Block::Forks(vec![(ChunkId(8), Fork { file, index: 9, from: chunk, asked: vec![cs], done: vec![(CsId(10), Sequence(11))] })]),
        Block::Gone(vec![(chunk, 8, 9)]),
        Block::Revoking(vec![(lease, file)]),
        Block::Journals(vec![(cs, ShardIndex(8), 9)]),
        end,
    ]);
    state
}

/// Also has the records of level 2.
fn state_at_level_2() -> State {
    let mut state = state_at_level_1();
    raise_level(&mut state, FeatureLevel::L2);
    state
}

/// Also has the records of level 3.
fn maintenance() -> crate::state::Maintenance {
    crate::state::Maintenance {
        host: "a long host name".into(),
        cs: vec![CsId(1)],
        mds: vec![MdsId(2)],
        until_ms: 7,
    }
}

/// Each field has another value.
fn recoveries() -> RecoveriesRow {
    let open = Recovery {
        copy_time_ms: 1,
        is_serving: true,
        waiting_chunks: 2,
        steps: 3,
        first_lost_file: FileId(4),
        first_lost_chunk: ChunkId(5),
        first_lost_lease: LeaseId(6),
        first_uncommitted_chunk: ChunkId(15),
        first_new_cs: CsId(7),
        added: vec![CsId(8)],
        retired: vec![CsId(9)],
        lost: vec![CsId(10)],
    };
    let lost_mds = vec![(MdsId(11), SocketAddr::from(([10, 1, 2, 3], 2511)), 12); 2];
    RecoveriesRow { last_backup_ms: Some(13), generation_ms: 14, lost_mds, open: Some(open) }
}

/// Each field has another value.
fn frozen_rows() -> [FrozenRows; 4] {
    let name = "a long name".to_string();
    let root = FileId(21);
    let last = FileId(22);
    let taken = Taken {
        name: name.clone(),
        id: [1; 16],
        created_ms: 2,
        every_s: 3,
        root,
        last,
        files: 4,
        size_bytes: 5,
    };
    let new = NewSnapshot {
        owner: FileId(6),
        source: FileId(7),
        name,
        id: [8; 16],
        created_ms: Some(9),
        every_s: 10,
    };
    let copying =
        Copying { new, taken: taken.clone(), directories: vec![(root, last); 2], after: "a".into() };
    [
        FrozenRows::Origins(vec![(root, FileId(11)), (last, FileId(12))]),
        FrozenRows::Copies(vec![(FileId(13), root), (FileId(14), last)]),
        FrozenRows::Taken(vec![(FileId(15), vec![taken.clone(); 2]), (FileId(16), vec![taken])]),
        FrozenRows::Work(Work { copying: Some(copying), doomed: vec![FileId(17)] }),
    ]
}

fn state_at_level_3() -> State {
    let mut state = state_at_level_2();
    raise_level(&mut state, FeatureLevel::L3);
    state.cluster.start_maintenance(3, &maintenance(), &mut Vec::new());
    load(
        &mut state,
        [
            Block::Recoveries(Box::new(recoveries())),
            Block::ChangedFiles(vec![(FileId(6), 7), (FileId(8), 9)]),
        ],
    );
    state.chunks.keep_below(state.recoveries.first_new_chunk());
    rights_ops()
        .iter()
        .for_each(|op| drop(ops::rights_op(&mut state.tables(&mut Vec::new()), 9, op).unwrap()));
    state
}

/// Also has the records of level 4.
fn state_at_level_4() -> State {
    let mut state = state_at_level_3();
    raise_level(&mut state, FeatureLevel::L4);
    state.namespace.properties_mut().set(FileId(6), "a name", Some("a value"));
    load(&mut state, frozen_rows().map(|rows| Block::Frozen(Box::new(rows))));
    super::locks::add_records(&mut state);
    super::trash::add_records(&mut state);
    let member =
        |before, after| Member { family: ChunkId(8), before: ChunkId(before), after: ChunkId(after) };
    let family = vec![(ChunkId(8), member(0, 9)), (ChunkId(9), member(8, 0))];
    load(&mut state, [Block::Families(family), Block::FamiliesFrom(ChunkId(7))]);
    super::posix::add_golden_records(&mut state);
    state
}

/// Also has the records of level 5.
fn state_at_level_5() -> State {
    let mut state = state_at_level_4();
    raise_level(&mut state, FeatureLevel::L5);
    let (base, usage) = (ChunkId(20), Usage { extents: 8, base_blocks: 9 });
    let stages = [Stage::Sealing, Stage::Attaching, Stage::Coded, Stage::Thawing, Stage::Unconfirmed];
    covers!(&stages, Stage: Sealing | Attaching | Coded | Thawing | Unconfirmed);
    let rows = [
        CodedRows::Bases(vec![
            (base, base_record()),
            (ChunkId(30), BaseRecord { sealed: None, ..base_record() }),
        ]),
        CodedRows::Links((1..).map(ChunkId).zip(stages.map(|stage| Link { base, stage, usage })).collect()),
        CodedRows::Outgrown(vec![
            (ChunkId(1), Outgrown { times: 2, base }),
            (ChunkId(2), Outgrown { times: 3, base }),
        ]),
    ];
    covers!(rows.iter().chain(&rebase_rows()).chain([&disk_rows(), &successor_rows()]), CodedRows: Bases | Links | Outgrown | Rebases | Sources | DataExtents
        | Thaws | Births | Disks | Successors);
    load(&mut state, rows.map(|rows| Block::Coded(Box::new(rows))));
    state
}

fn rebase_rows() -> [CodedRows; 5] {
    [
        CodedRows::Rebases(vec![(ChunkId(3), Rebase { to: ChunkId(30), is_given_up: true })]),
        CodedRows::Sources(vec![(ChunkId(30), ChunkId(3))]),
        CodedRows::DataExtents(vec![(ChunkId(3), 4)]),
        CodedRows::Thaws(vec![(ChunkId(1), 5)]),
        CodedRows::Births(vec![(ChunkId(6), 7)]),
    ]
}

fn disk_rows() -> CodedRows {
    CodedRows::Disks(vec![(ChunkId(20), FileId(8)), (ChunkId(30), FileId(9))])
}

#[test]
fn the_disks_of_bases_have_their_golden_bytes() {
    let block = Block::Coded(Box::new(disk_rows()));
    check("disks-of-bases", vec![(block.stored_level(), "Coded", wire::encode!(&block).into_vec())]);
}

fn steps_of_lines() -> [ChunkStep; 3] {
    let give_up = ChunkStep::GiveUpThaw { usage: Usage { extents: 8, base_blocks: 9 }, data_extents: 10 };
    [ChunkStep::Follow { base: ChunkId(7) }, ChunkStep::ThawLine, give_up]
}

fn successor_rows() -> CodedRows {
    CodedRows::Successors(vec![((ChunkId(20), ChunkId(30)), 4)])
}

#[test]
fn the_steps_of_lines_and_the_successors_of_bases_have_their_golden_bytes() {
    let block = Block::Coded(Box::new(successor_rows()));
    let mut samples = vec![(block.stored_level(), "Coded", wire::encode!(&block).into_vec())];
    for (name, step) in ["Follow", "ThawLine", "GiveUpThaw"].into_iter().zip(steps_of_lines()) {
        let op = CodingOp::Chunk { chunk: ChunkId(5), epoch: Epoch(6), step };
        samples.push((op.stored_level(), name, wire::encode!(&op).into_vec()));
    }
    check("lines", samples);
}

fn witness_place() -> crate::state::MdsPlace {
    crate::state::MdsPlace { host: "h".into(), room: "r".into(), is_witness: true }
}

fn drives() -> wire::drive::ServerDrives {
    let drive = |dir: &str, smart_warnings| {
        let [dir, device, model, serial] = [dir, "/dev/sdb", "a long model", "serial"].map(String::from);
        wire::drive::Drive { dir, device, model, serial, smart_warnings }
    };
    let data = drive("/data", Some(vec!["one".into(), "two".into()]));
    wire::drive::ServerDrives { data, journal: Some(drive("/ssd", None)) }
}

/// Also has the records of level 7.
fn state_at_level_7() -> State {
    let mut state = state_at_level_5();
    raise_level(&mut state, FeatureLevel::L7);
    super::owners::add_records(&mut state);
    let abandoned =
        crate::state::AbandonedChunk { epoch: Epoch(26), servers: vec![CsId(27)], file: lost_file() };
    load(
        &mut state,
        [
            Block::Abandoned([25, 28].map(|chunk| (ChunkId(chunk), abandoned.clone())).into()),
            Block::Drives([29, 30].map(|cs| (CsId(cs), drives())).into()),
            Block::ToolAnswers([31, 32].map(|entry| (entry, !entry, Answer::of(&MdsReply::Done))).into()),
            Block::Reclaiming(vec![FileId(23), FileId(24)]),
            Block::TenantSnapshots(vec![FileId(21), FileId(22)]),
        ],
    );
    state.snapshots.take_creation();
    let [merge, ..] = Merge::samples();
    load(&mut state, merge.into_rows().map(|rows| Block::Rollback(Box::new(rows))));
    state
}

/// Also has the records of level 8.
fn state_at_level_8() -> State {
    let mut state = state_at_level_7();
    raise_level(&mut state, FeatureLevel::L8);
    let descent = Descent { original: ChunkId(33), sequence: Sequence(34) };
    let retired = Retired { epoch: Epoch(35), servers: vec![CsId(36), CsId(37)] };
    let rows = [
        AncestryRows::Descents(vec![(ChunkId(38), descent), (ChunkId(39), descent)]),
        AncestryRows::Writable(vec![
            (ChunkId(40), None),
            (ChunkId(41), Some(IdleFile { file: FileId(44), last_writer: LeaseId(45) })),
        ]),
        AncestryRows::Retired(vec![(ChunkId(42), retired.clone()), (ChunkId(43), retired)]),
    ];
    covers!(&rows, AncestryRows: Descents | Writable | Retired);
    load(&mut state, rows.map(|rows| Block::Ancestry(Box::new(rows))));
    let fence =
        Fence { number: 1, since_ms: 46, by: "b".into(), leases: vec![LeaseId(47); 2], is_complete: true };
    load(&mut state, [Block::Fences(vec![("fenced".into(), fence)])]);
    load(&mut state, [Block::Successors(vec![(FileId(48), FileId(49)), (FileId(50), FileId(51))])]);
    super::owners::add_records_of_level_8(&mut state);
    state
}

const RING_POSITION: RingPosition = RingPosition { number: CsId(6), is_new: true, vacant_since_ms: Some(7) };
const STORED_SPACE: StoredSpace = StoredSpace { used_bytes: 2, own_bytes: 3, snapshots_bytes: 4, chunks: 5 };

fn stored_count() -> StoredCount {
    let query = CountQuery { chunk: ChunkId(1), original: Some(ChunkId(2)), shared: Some(ChunkId(3)) };
    StoredCount::new(Counted { query, count: ChunkCount { held: 6, written: 5, released: 4 } })
}

fn figures() -> Figures {
    let requests = wire::usage::FileCounts { reads: 1, writes: 2, read_bytes: 3, write_bytes: 4 };
    Figures::of_activity(Activity { requests, stalled_ms: [5, 6, 7, 8, 9, 10, 11, 12] })
        .with_space([13, 14, 15])
}

/// Also has the records of level 9.
fn state_at_level_9() -> State {
    let mut state = state_at_level_8();
    raise_level(&mut state, FeatureLevel::L9);
    load(
        &mut state,
        [Block::Counts(vec![(ChunkId(1), stored_count())]), Block::Spaces(vec![(FileId(2), STORED_SPACE)])],
    );
    let taken = RingPosition { number: CsId(8), is_new: false, vacant_since_ms: None };
    load(&mut state, [Block::Seats(vec![(CsId(9), RING_POSITION), (CsId(10), taken)])]);
    let places = [(MdsId(1), witness_place())].into();
    let sites = crate::state::cluster::SiteRows { places, preferred: Some("a".into()), lost: None };
    load(&mut state, [Block::Sites(Box::new(sites))]);
    let part = usage::Part { hour: 3, offset: 4096, len: 4096, last: ("/a".into(), FileId(4)) };
    let rows = [
        UsageRows::Head { closed_before: 4, end: 8192 },
        UsageRows::Open(vec![((5, "/b".into(), FileId(6)), figures())]),
        UsageRows::Parts(vec![part]),
        UsageRows::Bytes(vec![(4096, vec![7, 8])]),
    ];
    covers!(&rows, UsageRows: Head | Open | Parts | Bytes);
    load(&mut state, rows.map(|rows| Block::Usage(Box::new(rows))));
    load(&mut state, rebase_rows().map(|rows| Block::Coded(Box::new(rows))));
    let [path, target, name, old, new] = ["/a", "/b", "c", "d", "e"].map(|text| Some(text.into()));
    let author = audit_author().shown;
    let entry = wire::mds_api::AuditEntry {
        number: 1,
        time_ms: 2,
        author,
        action: "f".into(),
        path,
        target,
        name,
        old,
        new,
    };
    let lineages = [vec![FileId(3)], vec![FileId(4)]];
    let record =
        crate::state::audit::Record { entry, authors_root: Some(FileId(5)), lineages, is_recursive: true };
    load(&mut state, [Block::Audit(vec![record])]);
    state
}

/// Also has the records of level 10.
fn state_at_level_10() -> State {
    let mut state = state_at_level_9();
    raise_level(&mut state, FeatureLevel::L10);
    load(&mut state, [Block::LackingDomains(vec![ChunkId(1)]), Block::DefaultReplicas(2)]);
    let mut log_hash = crate::state::LogHash::default();
    log_hash.add(6, b"entry");
    load(&mut state, [Block::LogHash(Box::new(log_hash))]);
    state
}

#[test]
fn the_hash_of_the_log_begins_at_level_10_and_is_pinned() {
    let hash_behind = |mut state: State| {
        state.apply(7, &Command::internal(3, Internal::Noop));
        state.hash_entry(b"entry");
        state.log_hash().value()
    };
    assert_eq!([state_at_level_9(), state_at_level_10()].map(hash_behind), [0, 0xa8b7_ca76_9a13_4481]);
}

fn state_with_running_time() -> State {
    let mut state = state_at_level_9();
    raise_level(&mut state, FeatureLevel::L10);
    state.cluster.running_time_mut().note(crate::state::Moment { running_ms: 2, wall_ms: 3 });
    state
}

fn audit_author() -> crate::state::Author {
    let shown = wire::mds_api::AuditAuthor {
        node: Some(NodeId(1)),
        token: Some(TokenId(2)),
        address: Some([10, 0, 0, 3].into()),
        host: "h".into(),
        user: "u".into(),
        program: "p".into(),
    };
    crate::state::Author { shown, root: Some(FileId(4)), is_mount: true }
}

#[test]
fn the_author_of_an_entry_has_its_golden_bytes() {
    let entry = crate::entry::with_author(&audit_author(), &Command::internal(3, Internal::Noop).encode());
    check("author", vec![(FeatureLevel::L9, "Noop", entry)]);
}

#[test]
#[rustfmt::skip]
fn every_snapshot_record_has_its_golden_bytes() {
    let states = [
        state_at_level_1(), state_at_level_2(), state_at_level_3(), state_at_level_4(), state_at_level_5(),
        state_at_level_7(), state_at_level_8(), state_at_level_9(), state_at_level_10(),
        state_with_token_purposes(), state_with_running_time(),
    ];
    let written: Vec<(FeatureLevel, Vec<u8>)> =
        states.iter().flat_map(|state| state.snapshot().map(|bytes| (state.level(), bytes))).collect();
    let blocks: Vec<Block> = written.iter().map(|(_, bytes)| wire::decode!(Block, bytes).unwrap()).collect();
    let names = covers!(&blocks, Block: Head | Inodes | Names | Chunks | InSyncUntil | BelowMinimumSince | PendingDeletes
        | Gone | Sessions | Revoking | Events | End | Sharers | Forks | Journals | Locks | HadInSync | Level
        | Maintenance | Recoveries | ChangedFiles | Rights
        | Properties
        | Frozen
        | Holders
        | Trash
        | Families | FamiliesFrom
        | Links | Flags
        | Coded
        | Owners
        | TenantSnapshots | Rollback | Reclaiming | Abandoned | Drives | ToolAnswers
        | Ancestry | Fences
        | Attachments | Migrations | Suspensions | Successors
        | Counts | Spaces | Usage | Seats | Sites | Audit
        | LackingDomains | DefaultReplicas | LogHash | TokenPurposes | RunningTime
        );
    let mut samples = Vec::new();
    for (((level, bytes), name), block) in written.into_iter().zip(names).zip(&blocks) {
        assert!(block.stored_level() <= level, "{name} is written at level {level}, whose servers can't read it");
        if block.stored_level() == level || level == FeatureLevel::L7 && ["Level", "Sessions"].contains(&name) {
            samples.push((level, name, bytes));
        }
    }
    for rows in Merge::samples().into_iter().flat_map(|merge| merge.into_rows()) {
        samples.push((FeatureLevel::L7, "Rollback", wire::encode!(&Block::Rollback(Box::new(rows))).into_vec()));
    }
    check("record", samples);
    for state in states {
        let again = restored(&state);
        assert_eq!((again.digest(), again.cluster_info(), again.cluster().unstamped()), (state.digest(), state.cluster_info(), state.cluster().unstamped()));
    }
}

#[test]
fn the_snapshot_of_release_0_1_is_read_with_all_its_answers() {
    let mut reader = StateReader::default();
    for line in golden_lines(FeatureLevel::L1, "record") {
        let (_, digits) = line.split_once(": ").expect("a name, then bytes");
        reader.take(&unhex::<Vec<u8>>(digits).expect("hexadecimal")).unwrap();
    }
    let mut state = reader.finish().unwrap();
    assert_eq!((state.level(), state.digest()), (FeatureLevel::L1, state_at_level_1().digest()));
    for (request, reply) in (1..).zip(replies()) {
        let repeated = Command::Client { client: ClientId(1), request, time_ms: 1, op: Op::CloseSession };
        assert_eq!(state.apply(request, &repeated).reply, Reply::Wire(reply));
    }
}
