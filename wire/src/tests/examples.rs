//! Golden samples of protocol 2 with chosen values: absent options, empty lists, short strings.

use super::golden::{Sample, sample};
use crate::cs_api::{CsCommand, CsReply, CsRequest, Load, Space};
use crate::hello::{Hello, Peer};
use crate::identity::Identity;
use crate::mds_api::{
    AttrChange, ChangedDirectory, ChunkCounts, ClientCounts, ClientInfo, ClientLoad, ClientNote, ClusterStat,
    Delegated, FailureDomain, FileAttr, FileKind, FsStat, LeaseMode, MdsBusy, MdsInfo, MdsLoad, MdsReply,
    MdsRequest, NameChange, NewName, ReleasedLease, RepairStat, ReplicaPolicy,
};
use crate::*;

pub(super) fn samples() -> Vec<Sample> {
    let addr = "10.1.2.3:2510".parse().expect("an address");
    let text = |text: &str| text.to_string();
    let directory = || FileAttr::unknown(FileId(2), FileKind::Directory);
    vec![
        sample(
            "hello",
            Hello {
                version_oldest: 2,
                version_newest: 2,
                cluster: text("pcs1"),
                peer: Peer::Client { client: ClientId(7), generation: 8 },
                nonce: [9; 32],
            },
        ),
        sample(
            "mds-request first",
            MdsRequest::OpenSession { host: text("host"), mount_point: text("/mnt"), nonce: 5 },
        ),
        sample("mds-request lookup", MdsRequest::Lookup { parent: ROOT, name: text("a") }),
        sample(
            "mds-request set-attr",
            MdsRequest::SetAttr {
                client: ClientId(1),
                file: FileId(2),
                change: AttrChange { size_bytes: Some(4096), ..AttrChange::default() },
            },
        ),
        sample(
            "mds-request create",
            MdsRequest::Create {
                client: ClientId(1),
                parent: ROOT,
                name: text("image"),
                kind: FileKind::File,
                mode: 0o644,
                uid: 1,
                gid: 2,
                symlink_target: String::new(),
                exclusive: true,
                open: true,
            },
        ),
        sample(
            "mds-request open",
            MdsRequest::Open {
                client: ClientId(1),
                file: FileId(2),
                mode: LeaseMode::Write,
                reclaim: LeaseId(3),
            },
        ),
        sample(
            "mds-request allocate",
            MdsRequest::Allocate {
                client: ClientId(1),
                file: FileId(2),
                lease: LeaseId(3),
                first: 4,
                count: 5,
            },
        ),
        sample("mds-request last", MdsRequest::GetLicense),
        sample("mds-reply first", MdsReply::Done),
        sample(
            "mds-reply failed",
            MdsReply::Failed { status: Status::NotMaster, detail: text("why"), master: Some(addr) },
        ),
        sample(
            "mds-reply session",
            MdsReply::Session { client: ClientId(1), lease_timeout_ms: 2, taken_out: vec![NodeId(3)] },
        ),
        sample(
            "mds-reply alive",
            MdsReply::Alive {
                revoked: vec![LeaseId(4)],
                mds: vec![addr],
                certificate: None,
                silence_timeout_ms: 0,
                taken_out: Vec::new(),
            },
        ),
        sample("mds-reply nodes", MdsReply::Nodes { nodes: Vec::new() }),
        sample(
            "cs-request register",
            CsRequest::Register {
                cs: CsId(1),
                shard: ShardIndex(2),
                shards: 3,
                addr,
                incarnation: 4,
                host_id: [5; 16],
                host: text("host"),
                location: text("room.row.rack"),
                tier: 1,
                space: Space { total_bytes: 6, free_bytes: 7, shared_bytes: 9, chunks: 8 },
                flags: text("JC"),
            },
        ),
        sample(
            "cs-request heartbeat",
            CsRequest::Heartbeat { space: Space::default(), load: Load::default(), generation: 1 },
        ),
        sample("cs-request last", CsRequest::MayGiveUp { chunk: ChunkId(1), epoch: Epoch(2) }),
        sample("cs-request journal", CsRequest::Journal { batches: 3, accepts_loss: true }),
        sample("identity", Identity { version: text("0.1.0"), time_ms: 1 }),
        sample("cs-reply done", CsReply::Done),
        sample("cs-command expelled", CsCommand::Expelled { why: text("removed") }),
        sample(
            "mds-request delegate",
            MdsRequest::Delegate { client: ClientId(1), directory: FileId(2), files: 3 },
        ),
        sample(
            "mds-request enter",
            MdsRequest::Enter {
                client: ClientId(1),
                directory: FileId(2),
                changes: vec![
                    NameChange::Add(Box::new(NewName {
                        name: text("new"),
                        mode: 0o644,
                        uid: 1,
                        gid: 2,
                        atime_ns: 3,
                        ctime_ns: 4,
                        lease: ReleasedLease::unchanged(FileId(5), LeaseId(6)),
                        closed: true,
                    })),
                    NameChange::Remove { name: text("old") },
                ],
                times_ns: None,
            },
        ),
        sample(
            "mds-reply delegated",
            MdsReply::Delegated(Box::new(Delegated {
                directory: directory(),
                lease: LeaseId(1),
                first_file: FileId(2),
                first_lease: LeaseId(3),
                files: 4,
                chunks: Vec::new(),
            })),
        ),
        sample(
            "mds-reply entered",
            MdsReply::Entered {
                directory: Box::new(ChangedDirectory { attr: directory(), ctime_was_ns: 5 }),
                refused: Vec::new(),
            },
        ),
        sample("client-note recall", ClientNote::Recall { directory: FileId(1), lease: LeaseId(2) }),
        sample("cs-command silence-timeout", CsCommand::SilenceTimeout { timeout_ms: 1000 }),
        sample("mds-request new-authority", MdsRequest::NewAuthority),
        sample(
            "mds-request keep-alive",
            MdsRequest::KeepAlive { client: ClientId(1), generation: 2, counts: None },
        ),
        sample(
            "mds-request keep-alive counts",
            MdsRequest::KeepAlive {
                client: ClientId(1),
                generation: 2,
                counts: Some(Box::new(ClientCounts { reads: 3, longest_us: 4, ..ClientCounts::default() })),
            },
        ),
        sample("mds-reply stat", MdsReply::Stat(Box::new(stat()))),
        sample(
            "mds-load",
            MdsLoad { uptime_ms: 1, memory_bytes: 2, busy: MdsBusy { cpu_percent: 3, journal_percent: 4 } },
        ),
        sample(
            "prepared",
            Prepared {
                damaged: true,
                last_sequence: Sequence(1),
                committed: Sequence(2),
                tail: vec![TailEntry { sequence: Sequence(3), first_block: 4, block_count: 5 }],
                torn: true,
            },
        ),
    ]
}

fn stat() -> ClusterStat {
    let mds = |id: u64| MdsInfo {
        mds: MdsId(id),
        addr: "10.1.2.3:2510".parse().expect("an address"),
        master: id == 1,
        available: true,
        voter: true,
        commits: 2,
        uptime_ms: 3,
        memory_bytes: 4,
        busy: MdsBusy { cpu_percent: 5, journal_percent: 6 },
    };
    let client = |id: u64| ClientInfo {
        client: ClientId(id),
        host: "host".into(),
        mount_point: "/mnt/pcs1".into(),
        leases: 7,
        load: (id == 1).then(|| ClientLoad { read_bytes_per_s: 8, ..ClientLoad::default() }),
    };
    ClusterStat {
        cluster: "pcs1".into(),
        status: "healthy".into(),
        fs: FsStat::default(),
        default_policy: ReplicaPolicy { normal: 3, minimum: 2, tier: 0, domain: FailureDomain::Host },
        mds: vec![mds(1), mds(2)],
        cs: Vec::new(),
        clients: vec![client(1), client(2)],
        chunks: ChunkCounts::default(),
        repair: RepairStat::default(),
        epoch_uptime_ms: 9,
        license: "ACTIVE".into(),
    }
}
