use super::*;
use crate::sites::tests::{in_two_rooms, west};
use crate::{Backup, Placed};
use wire::archive::ArchiveStat;
use wire::coding::Encoding;
use wire::drive::{Drive, ServerDrives};
use wire::mds_api::{
    ChunkCounts, FailureDomain, FsStat, HealthSeverity, MdsInfo, ProgramRole, Release, ReplicaPolicy,
    Versions,
};
use wire::{ChunkId, ClientId};

const HOUR: Duration = Duration::from_secs(3600);
const POLICY: ReplicaPolicy = ReplicaPolicy { normal: 3, minimum: 2, tier: 0, domain: FailureDomain::Host };

fn server(n: u8) -> CsInfo {
    CsInfo {
        cs: CsId(n.into()),
        status: CsStatus::Active,
        host: format!("host{n}"),
        location: String::new(),
        draining: false,
        tier: 0,
        total_bytes: 100 << 30,
        free_bytes: 50 << 30,
        replicas: 10,
        shard_addrs: vec![([10, 0, 1, n], 20_000).into()],
        io_latency: Default::default(),
        request_latency: Default::default(),
        io_wait_percent: 0,
        queue_depth: 0,
        flags: String::new(),
        cache_hits: 0,
        cache_misses: 0,
        cached_bytes: 0,
        cache_total_bytes: 0,
        read_bytes_per_s: 0,
        write_bytes_per_s: 0,
        read_ops_per_s: 0,
        write_ops_per_s: 0,
        scrubbed_bytes: 0,
        scrub_total_bytes: 0,
        scrub_passes: 0,
        scrub_damaged: 0,
        catch_ups: 0,
        catch_up_bytes: 0,
        full_copies: 0,
        full_copy_bytes: 0,
    }
}

/// Five metadata servers, and four chunk servers on hosts of their own.
pub fn healthy() -> (ClusterStat, Facts) {
    let mds = |n: u8| MdsInfo {
        mds: MdsId(n.into()),
        addr: ([10, 0, 0, n], 2510).into(),
        master: n == 1,
        available: true,
        voter: true,
        commits: 1,
        uptime_ms: 1,
        memory_bytes: 1,
        busy: Default::default(),
    };
    let stat = ClusterStat {
        cluster: "c".into(),
        status: "healthy".into(),
        fs: FsStat { total_bytes: 400 << 30, available_bytes: 60 << 30, ..FsStat::default() },
        default_policy: POLICY,
        mds: (1..=5).map(mds).collect(),
        cs: (1..=4).map(server).collect(),
        clients: Vec::new(),
        chunks: ChunkCounts { total: 13, healthy: 13, ..ChunkCounts::default() },
        repair: Default::default(),
        epoch_uptime_ms: 60_000,
        license: "ACTIVE (free, without limits)".into(),
    };
    let placed = |n: u8| Placed { cs: CsId(n.into()), host_id: [n; 16], source: Some([10, 0, 1, n].into()) };
    let program = |id| {
        let release = Some(Release::of_this_program());
        Program { role: ProgramRole::Cs, id, place: String::new(), release }
    };
    let facts = Facts {
        hosts: (1..=4).map(placed).collect(),
        accepting: Some(4),
        backup: Some(Backup { age: 23 * HOUR, exists: false, max_age: 24 * HOUR }),
        versions: Some(Versions {
            cluster_info: Default::default(),
            programs: (1..=4).map(program).collect(),
        }),
        ..Facts::default()
    };
    (stat, facts)
}

pub fn drives(of_journal: &[&str]) -> ServerDrives {
    let drive =
        |dir: &str, serial: &str| Drive { dir: dir.into(), serial: serial.into(), ..Drive::default() };
    let smart_warnings = Some(of_journal.iter().map(|text| text.to_string()).collect());
    ServerDrives { data: drive("/cs", "A"), journal: Some(Drive { smart_warnings, ..drive("/ssd", "B") }) }
}

pub type Change = fn(&mut ClusterStat, &mut Facts);

fn after(change: Change) -> Health {
    let (mut stat, mut facts) = healthy();
    change(&mut stat, &mut facts);
    judge(&stat, &facts)
}

fn release(facts: &mut Facts) -> &mut Option<Release> {
    &mut facts.versions.as_mut().unwrap().programs[2].release
}

#[test]
fn each_fault_raises_its_condition_and_names_its_cause() {
    use Code::*;
    let faults: &[(Code, &str, &str, Change)] = &[
        (HealthUnknown, "unknown", "reported", |s, _| (s.status, s.chunks.offline) = ("unknown".into(), 9)),
        (NoRoomForWrites, "degraded", "rewriting 10 % of the coded data takes", |_, f| {
            f.write_reserve =
                Some(crate::WriteReserve { percent: 10, wanted_bytes: 2 << 30, room_bytes: 1 << 30 })
        }),
        (NoRoomForRebuild, "degraded", "host host2 has", |s, _| {
            s.cs[1].total_bytes = 1 << 50;
            s.cs[1].free_bytes = 1 << 49;
            s.cs[1].replicas = 1 << 30;
        }),
        (OneReplica, "degraded", "one replica", |s, f| {
            (s.default_policy.normal, s.default_policy.minimum, f.has_unchosen_replicas) = (1, 1, true)
        }),
        (RedundancyLowered, "degraded", "/vms (replicas 3:2 -> 1:1)", |_, f| {
            f.unconfirmed_replicas = vec![("/vms".into(), "replicas 3:2 -> 1:1".into())]
        }),
        (DomainsNotStrict, "degraded", "one failure domain", |_, f| f.ignores_domains = true),
        (NewDataRefused, "degraded", "too few for the failure domains of /", |_, f| {
            f.without_domains = vec![POLICY.into()]
        }),
        (HealthUnknown, "unknown", "counted", |_, f| f.is_counting = true),
        (MdsDown, "degraded", "4 of 5 metadata servers are up; down: MDS#2 (10.0.0.2:2510)", |s, _| {
            s.mds[1].available = false
        }),
        (QuorumAtRisk, "degraded", "one more", |s, _| {
            s.mds[3..].iter_mut().for_each(|m| m.available = false)
        }),
        (MdsDown, "degraded", "2 of 3", |s, f| {
            s.mds.truncate(3);
            (s.mds[2].available, f.mds_in_maintenance) = (false, vec![MdsId(3)]);
        }),
        (MdsStalled, "degraded", "journal hangs: MDS#3", |s, f| {
            s.mds[2].available = false;
            f.stalled_mds = vec![MdsId(3)];
        }),
        (MdsLagging, "degraded", "MDS#3", |_, f| f.lagging_mds = vec![MdsId(3)]),
        (MdsDiskFull, "degraded", "MDS#3", |_, f| f.full_mds = vec![MdsId(3)]),
        (MetadataFull, "degraded", "no file", |_, f| f.refuses_metadata = true),
        (MetadataOutdated, "degraded", "older", |_, f| f.is_old_copy = true),
        (MetadataUnchecked, "degraded", "no holder", |_, f| f.unchecked_log = Some("no holder".into())),
        (RecoveryWaiting, "degraded", "recovered", |_, f| f.recovery_waits = true),
        (MdsPathBroken, "degraded", ") can't reach MDS#3", |_, f| f.mds_paths = vec![(MdsId(2), MdsId(3))]),
        (MasterPathBroken, "degraded", "the master on 10.0.0.1 and 10.0.0.2, host4 (10.0.1.4)", |s, f| {
            s.mds[0].master = true;
            s.mds[1].available = false;
            f.cut_mds = vec![MdsId(2)];
            f.relayed_hosts = vec![([10, 0, 1, 4].into(), "host4".into())];
        }),
        (NoChunkServers, "unknown", "no chunk server", |s, _| (s.status, s.cs) = ("unknown".into(), vec![])),
        (CsInactive, "degraded", "inactive: CS#4 (host4)", |s, _| s.cs[3].status = CsStatus::Inactive),
        (CsOffline, "degraded", "offline: CS#4 (host4)", |s, _| s.cs[3].status = CsStatus::Offline),
        (RebuildPaused, "failure", "minimum are rebuilt", |s, _| s.status = "failure".into()),
        (CsSlow, "degraded", "CS#2", |_, f| f.slow = vec![CsId(2)]),
        (CsStalled, "degraded", "CS#2 (host2) in /cs (serial A)", |_, f| {
            f.slow = vec![CsId(2)];
            f.causes = vec![(CsId(2), crate::Cause::DiskHangs)];
            f.drives = vec![(CsId(2), drives(&[]))];
        }),
        (DriveFailing, "degraded", "of the journal of CS#2 (host2) in /ssd (serial B): worn, hot", |_, f| {
            f.drives = vec![(CsId(2), drives(&["worn", "hot"]))]
        }),
        (CsInactive, "degraded", "inactive: CS#4 (host4) in /cs (serial A)", |s, f| {
            (s.cs[3].status, f.drives) = (CsStatus::Inactive, vec![(CsId(4), drives(&[]))])
        }),
        (CsFull, "degraded", "CS#1", |s, _| s.cs[0].free_bytes = 1 << 20),
        (CsPathBroken, "degraded", "CS#1 (host1) can't reach CS#2 (host2) and 2 more", |_, f| {
            f.cs_paths = vec![crate::BadLink { from: CsId(1), to: CsId(2), fault: crate::LinkFault::Cut }; 12]
        }),
        (
            PacketsLost,
            "degraded",
            "the network port of host4 (10.0.1.4) loses 3.1 % of its packets",
            |_, f| {
                f.packet_losses =
                    vec![crate::PacketLoss { at: [10, 0, 1, 4].into(), other: None, per_mille: 31 }]
            },
        ),
        (ClientPathBroken, "degraded", "client 7 can't reach CS#2", |_, f| {
            f.client_paths = vec![(ClientId(7), CsId(2))]
        }),
        (HostIdShared, "degraded", "CS#1 (host1) and CS#4 (host4)", |_, f| f.hosts[3].host_id = [1; 16]),
        (HostIdShared, "degraded", "CS#4 (host1) at 10.0.1.4", |s, f| {
            (f.hosts[3].host_id, s.cs[3].host) = ([1; 16], "host1".into())
        }),
        (ChunksOffline, "degraded", "2 of 13 chunks", |s, _| s.chunks.offline = 2),
        (ChunksBlocked, "degraded", "2 of 13 chunks", |s, _| s.chunks.blocked = 2),
        (ChunksLossy, "degraded", "2 of 13 chunks", |s, _| s.chunks.lossy = 2),
        (FragmentsLost, "degraded", "3 coded chunks, in /a, /b", |_, f| {
            (f.chunks_lacking_fragments, f.files_lacking_fragments) = (3, vec!["/a".into(), "/b".into()])
        }),
        (FragmentsLost, "degraded", "/a, /a and more", |_, f| {
            (f.chunks_lacking_fragments, f.files_lacking_fragments) = (30, vec!["/a".into(); 11])
        }),
        (
            EncodingUnsatisfiable,
            "degraded",
            "/a: encoding=3+2 needs 5 failure domains (host), and the cluster has 4",
            |s, f| f.encodings = vec![(Encoding { data: 3, parity: 2 }, f.root_policy(s), "/a".into())],
        ),
        (
            EncodingUnsatisfiable,
            "degraded",
            "at most 2 in a failure domain (host), and the cluster has 4",
            |s, f| {
                let policy = wire::attribute::Policy { per_domain: 3, ..f.root_policy(s) };
                f.encodings = vec![(Encoding { data: 4, parity: 2 }, policy, "/a".into())]
            },
        ),
        (EncodingUnsatisfiable, "degraded", "/a: parity-tier=3 has no chunk server", |_, f| {
            f.parity_tiers = vec![(3, "/a".into())]
        }),
        (ChunksDegraded, "degraded", "1 urgent, 2 standby", |s, _| {
            (s.chunks.urgent, s.chunks.standby) = (1, 2)
        }),
        (FailureDomainShared, "degraded", "3 of 13", |s, f| (s.chunks.misplaced, f.sharing_chunks) = (3, 3)),
        (ChunksMisplaced, "degraded", "3 of 13", |s, _| s.chunks.misplaced = 3),
        (ChunksUnderprotected, "degraded", "ask for, in /disk", |_, f| {
            (f.underprotected_chunks, f.underprotected_files) = (2, vec!["/disk".into()])
        }),
        (RepairLoop, "degraded", "to CS#2 5 times", |_, f| f.repair_loops = vec![(ChunkId(9), CsId(2), 5)]),
        (PolicyUnsatisfiable, "degraded", "has 4 chunk servers", |s, _| s.default_policy.normal = 5),
        (PolicyUnsatisfiable, "degraded", "/a has replicas=3:2 failure-domain=rack, but", |_, f| {
            f.policies = vec![(ReplicaPolicy { domain: FailureDomain::Rack, ..POLICY }.into(), "/a".into())]
        }),
        (PolicyUnsatisfiable, "degraded", "tier 2 are in 0", |s, _| s.default_policy.tier = 2),
        (PolicyUnsatisfiable, "degraded", "has 2 chunk", |s, _| {
            s.cs[2..].iter_mut().for_each(|c| c.draining = true)
        }),
        (NoSpace, "degraded", "allocatable", |s, _| s.fs.available_bytes = 0),
        (NewDataRefused, "degraded", "1 chunk server can take new chunks, too few for / (", |_, f| {
            f.accepting = Some(1)
        }),
        (IoWaiting, "degraded", "/vm/disk on client 99 for 70 s (its quota is full)", |_, f| {
            let waiting =
                wire::mds_api::WaitingFile { file: wire::FileId(5), waited_s: 70, reason: WaitReason::Quota };
            (f.waiting, f.waiting_paths) = (vec![(wire::ClientId(99), waiting)], vec!["/vm/disk".into()]);
        }),
        (LicenseGrace, "degraded", "GRACED", |s, _| s.license = "GRACED (1 TB)".into()),
        (LicenseInvalid, "degraded", "EXPIRED", |s, _| s.license = "EXPIRED (1 TB)".into()),
        (LicenseInvalid, "degraded", "EXCEEDED", |s, _| s.license = "EXCEEDED (1 TB)".into()),
        (ScrubOverdue, "degraded", "CS#2 (host2) 400 hours", |_, f| {
            f.late_scrubs = vec![(CsId(2), 400 * HOUR)]
        }),
        (BackupOverdue, "degraded", "never", |_, f| f.backup.as_mut().unwrap().age = 25 * HOUR),
        (BackupOverdue, "degraded", "2 hours old", |_, f| {
            f.backup = Some(Backup { age: 2 * HOUR, exists: true, max_age: HOUR })
        }),
        (MixedVersions, "degraded", "(CS#1 and 2 more), 0.9.0 (CS#3)", |_, f| {
            *release(f) = Some(Release { version: "0.9.0".into(), ..Release::of_this_program() })
        }),
        (DataBackupDamaged, "degraded", "/vms (2 backups)", |_, f| {
            f.damaged_backups = vec![("/vms".into(), 2)]
        }),
        (DataBackupIncomplete, "degraded", "/vms (1 file)", |_, f| {
            f.incomplete_backups = vec![("/vms".into(), 1)]
        }),
        (DataBackupOverdue, "degraded", "/vms (2 hours ago)", |_, f| {
            f.overdue_backups = vec![("/vms".into(), Some(2 * HOUR)), ("/new".into(), None)]
        }),
        (MirrorConflict, "degraded", "/vms (the older side", |_, f| {
            f.mirror_conflicts = vec![("/vms".into(), true)]
        }),
        (MirrorLagging, "degraded", "/vms by 2 hours", |_, f| {
            f.late_mirrors = vec![("/vms".into(), 2 * HOUR)]
        }),
        (CopyAbandoned, "degraded", "/vms/.import-a (idle for 30 hours)", |_, f| {
            f.abandoned_copies = vec![("/vms/.import-a".into(), 30 * HOUR)]
        }),
        (FilesMarked, "degraded", "1 file are in doubt: /vm", |_, f| {
            (f.marked_files, f.marked_paths) = (1, vec!["/vm".into()])
        }),
        (ArchiveLagging, "degraded", "lags by 9 seconds, and holds back the deletion of 2", |_, f| {
            let idle = ArchiveStat { wanted_copies: 1, holders: vec![CsId(1)], ..Default::default() };
            f.archive = Some(ArchiveStat { lag_ms: 9000, held_deletions: 2, ..idle })
        }),
        (ArchiveLagging, "degraded", "has 0 of 3 copies", |_, f| {
            f.archive = Some(ArchiveStat { wanted_copies: 3, failing: vec![CsId(2)], ..Default::default() })
        }),
        (ClockSkew, "degraded", "CS#2 (host2) is", |_, f| {
            f.skewed_clocks = vec![(ClockOwner::Cs(CsId(2)), -90_000)]
        }),
        (ClockSkew, "degraded", "was set forward", |_, f| f.clock_step_ms = Some(86_400_000)),
        (DiskQuarantined, "degraded", "/disk on a", |_, f| {
            f.quarantined = vec![("/disk".into(), "a".into())]
        }),
        (GuestWithoutDisk, "degraded", "/disk on a (fenced) and 19990 more", |_, f| {
            let circumstance = Some(Circumstance::HostFenced);
            let guest = TroubledGuest { path: "/disk".into(), host: "a".into(), circumstance };
            f.lost_guests = TroubledGuests { count: 20_000, named: vec![guest; MAX_NAMED] }
        }),
        (GuestWaiting, "degraded", "/disk on a (written on b)", |_, f| {
            let circumstance = Some(Circumstance::WrittenOn("b".into()));
            let guest = TroubledGuest { path: "/disk".into(), host: "a".into(), circumstance };
            f.waiting_guests = TroubledGuests { count: 1, named: vec![guest] }
        }),
        (DiskNotServed, "degraded", "/disk (gateway on old)", |_, f| {
            let export =
                wire::mds_api::Export { host: "old".into(), program: "gateway".into(), has_failover: true };
            f.unserved = vec![("/disk".into(), export)]
        }),
        (TokenUnrestricted, "degraded", "HTTP API: 0a1b2c3d", |_, f| {
            f.unrestricted_tokens = vec!["0a1b2c3d".into()]
        }),
        (TargetOpen, "degraded", "everybody: /iscsi/iqn.a", |_, f| {
            f.open_targets = vec!["/iscsi/iqn.a".into()]
        }),
        (SnapshotFailed, "degraded", "failed: /vms (quota)", |_, f| {
            f.failed_snapshots = vec![("/vms".into(), Some("quota".into()))]
        }),
        (SchedulesLate, "degraded", "700 due, the first for 400 s", |_, f| {
            f.late_schedules = Some((700, Duration::from_secs(400)))
        }),
        (WitnessDown, "degraded", "down: MDS#3", |s, f| {
            in_two_rooms(s, f);
            s.mds[2].available = false
        }),
        (SiteDown, "degraded", "east goes on, and west waits", |s, f| {
            in_two_rooms(s, f);
            west(f).has_lost_split = true
        }),
        (OneSiteOnly, "degraded", "until west has caught up", |s, f| {
            in_two_rooms(s, f);
            west(f).missing_chunks = 1
        }),
        (SingleCopy, "degraded", "east has the only current copy", |s, f| {
            in_two_rooms(s, f);
            (s.default_policy.normal, s.default_policy.minimum, f.per_domain) = (2, 1, 1);
            west(f).missing_chunks = 1
        }),
        (SitePolicy, "degraded", "/ (replicas=4:2 failure-domain=host", |s, f| {
            in_two_rooms(s, f);
            s.default_policy.domain = FailureDomain::Host
        }),
        (QuorumLayout, "degraded", "host host1 has 2 of 3", |s, f| {
            crate::quorum::tests::place(s, f, &[("host1", ""), ("host1", ""), ("host2", "")])
        }),
        (SiteLayout, "degraded", "on 4 hosts in one room", |_, f| f.witnesses = vec![MdsId(3)]),
        (HostFenced, "degraded", "fenced: a", |_, f| f.fenced_hosts = vec!["a".into()]),
        (HostInMaintenance, "degraded", r"a\nb", |_, f| f.maintenance = vec!["a\nb".into()]),
    ];
    for (code, status, cause, change) in faults {
        let health = after(*change);
        let expected = match code {
            QuorumAtRisk => vec![*code, MdsDown],
            SingleCopy => vec![*code, OneSiteOnly],
            _ => vec![*code],
        };
        let raised: Vec<Code> = health.conditions.iter().filter_map(|c| Code::named(&c.code)).collect();
        assert_eq!((raised, &*health.status), (expected, *status), "{health:#?}");
        assert!(health.conditions[0].cause.contains(cause), "{cause}: {health:#?}");
    }
    let untested = |code: &&Code| faults.iter().all(|(tested, ..)| tested != *code);
    assert_eq!(Code::ALL.iter().filter(untested).collect::<Vec<_>>(), [&NoMaster, &AccessDenied]);
    assert_eq!(without_master("nobody answers".into()).worst(), Some(HealthSeverity::Error));
}

#[test]
fn what_is_no_fault_raises_nothing() {
    let harmless: &[Change] = &[
        |_, _| {},
        |_, f| *f = Facts::default(),
        |s, _| s.mds.truncate(1),
        |s, _| s.mds[4].voter = false,
        |s, _| s.cs[3].status = CsStatus::Dropped,
        |s, _| s.cs[3].draining = true,
        |s, _| s.cs.iter_mut().for_each(|cs| cs.tier = 1),
        |s, _| s.cs.iter_mut().for_each(|cs| cs.host = "localhost".into()),
        |s, f| (s.cs[3].host, f.hosts[3]) = ("host1".into(), Placed { cs: CsId(4), ..f.hosts[0] }),
        |s, _| (s.chunks.overcommitted, s.chunks.void, s.chunks.deleting) = (1, 1, 1),
        |_, f| f.backup = Some(Backup { age: 999 * HOUR, exists: false, max_age: Duration::ZERO }),
        |_, f| *release(f) = None,
        |_, f| f.write_reserve = Some(crate::WriteReserve { percent: 10, wanted_bytes: 9, room_bytes: 9 }),
        |s, f| f.encodings = vec![(Encoding { data: 2, parity: 2 }, f.root_policy(s), "/a".into())],
    ];
    for (n, change) in harmless.iter().enumerate() {
        assert_eq!(after(*change), Health { status: "healthy".into(), conditions: Vec::new() }, "change {n}");
    }
}

#[test]
fn a_failing_ssd_is_replaced_once_and_its_sound_disks_stay() {
    let health = after(|s, f| {
        s.cs[2].host = "host2".into();
        f.drives = vec![(CsId(2), drives(&["worn"])), (CsId(3), drives(&["worn"])), (CsId(4), drives(&[]))];
        f.drives[2].1.data.smart_warnings = Some(vec!["bad".into()]);
    });
    let (_, commands) = health.conditions[0].remedy.split_once(": ").unwrap();
    assert_eq!(
        commands,
        "'pstorage replace-ssd 2 DEVICE' on host2, 'pstorage replace-disk 4 DEVICE' on host4"
    );
}

#[test]
fn a_full_cluster_is_told_of_the_removal_that_holds_back_space() {
    let health = after(|s, _| (s.fs.available_bytes, s.cs[3].draining) = (0, true));
    let full = health.conditions.iter().find(|found| found.code == "NO_SPACE").unwrap();
    assert!(full.cause.contains("'pstorage rm-cs --cancel 4'"), "{}", full.cause);
}
