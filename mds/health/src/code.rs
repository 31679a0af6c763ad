//! The codes of health conditions. Scripts and alert rules rely on them: none is ever renamed or reused.
//! docs/admin-guide/health.md lists them, and packaging/prometheus has their alerts.

use wire::mds_api::{HealthCondition, HealthSeverity};

macro_rules! codes {
    ($($variant:ident $name:literal $severity:ident $remedy:literal;)*) => {
        #[derive(Clone, Copy, PartialEq, Eq, Debug)]
        pub enum Code { $($variant),* }

        impl Code {
            pub const ALL: &[Code] = &[$(Code::$variant),*];

            pub fn name(self) -> &'static str {
                match self { $(Code::$variant => $name),* }
            }

            pub fn severity(self) -> HealthSeverity {
                match self { $(Code::$variant => HealthSeverity::$severity),* }
            }

            pub fn remedy(self) -> &'static str {
                match self { $(Code::$variant => $remedy),* }
            }
        }
    };
}

codes! {
    NoMaster "NO_MASTER" Error
        "start a majority of the metadata servers, and check their addresses in this host's bs.list; if a majority is lost for good, see recover-mds, or restore-metadata if all are";
    AccessDenied "ACCESS_DENIED" Error
        "ask on a host with the role admin, mds or cs whose key is valid; this says nothing about the cluster itself";
    HealthUnknown "HEALTH_UNKNOWN" Warning
        "try again: this takes seconds, or minutes with millions of chunks";
    MdsDown "MDS_DOWN" Warning
        "start the servers that are down; for a reinstalled host run 'pstorage join TOKEN' there, and for a lost one \
         'pstorage host remove HOST'";
    MdsStalled "MDS_STALLED" Warning
        "check that disk, its cable and the kernel's log: the server catches up when the disk answers; if the disk is dead, \
         replace the server (rm-mds, then add-mds on another disk)";
    QuorumAtRisk "QUORUM_AT_RISK" Error
        "bring the missing metadata servers back, or replace them, before any other work";
    QuorumLayout "QUORUM_LAYOUT" Warning
        "move or add metadata servers (add-mds, rm-mds) until each of these has less than half of them; with only two rooms \
         or hosts, keep one in each, and run 'pstorage join TOKEN --witness' on a machine elsewhere";
    MdsLagging "MDS_LAGGING" Warning
        "check the disks and the network of these servers";
    MdsDiskFull "MDS_DISK_FULL" Warning
        "free some space in the directories of these servers";
    MetadataFull "METADATA_FULL" Error
        "free some space in the directories of the metadata servers";
    MetadataOutdated "METADATA_OUTDATED" Error
        "stop the metadata servers, and start those with the newest state; if it is lost, see recover-mds";
    MetadataUnchecked "METADATA_UNCHECKED" Error
        "start the chunk servers; if they are lost for good, go on with 'set-config mds.archive.copies=0'";
    RecoveryWaiting "RECOVERY_WAITING" Error
        "start the chunk servers that 'pstorage recovery' names as missing; remove one (rm-cs -f) only if it is lost";
    MdsPathBroken "MDS_PATH_BROKEN" Warning
        "check routes and firewalls between these servers: without the master they may elect no other";
    MasterPathBroken "MASTER_PATH_BROKEN" Warning
        "repair the cables, routes, firewalls or MTU between these hosts, in both directions, for the ports of the \
         metadata servers; the hosts run, and nothing needs a restart";
    WitnessDown "WITNESS_DOWN" Warning
        "start the witness, or repair its links; if it is lost, run rm-mds, and 'pstorage join TOKEN --witness' on another machine";
    SiteDown "SITE_DOWN" Error
        "start the hosts of that site, or repair the link to it: its replicas then catch up. 'pstorage host fence --room ROOM' \
         lets its guests start in the other one";
    OneSiteOnly "ONE_SITE_ONLY" Warning
        "keep the site that has these chunks running until the other one has caught up; if they stay, 'explain FILE' shows why";
    SingleCopy "SINGLE_COPY" Error
        "bring the other site back before any other work";
    SitePolicy "SITE_POLICY" Warning
        "set replicas, failure-domain and per-domain so that each site has its share (set-attr -R)";
    SiteLayout "SITE_LAYOUT" Warning
        "put all chunk servers into two rooms (/etc/pstorage/location on their hosts, then restart them); if the cluster is not \
         meant to have two sites, run 'pstorage host set-witness HOST --clear'";
    NoChunkServers "NO_CHUNK_SERVERS" Error
        "add a disk (add-disk), or create one (make-cs) and start it (pstorage-csd)";
    CsInactive "CS_INACTIVE" Warning
        "start these servers within mds.wd.offline_tout; after that the cluster rebuilds their replicas on other servers";
    CsOffline "CS_OFFLINE" Error
        "start these servers. For a dead disk run 'pstorage replace-disk CS DEVICE' or 'remove-disk CS' on its host, for a dead \
         journal SSD 'replace-ssd CS DEVICE', and for a lost host 'host remove HOST' on another one";
    RebuildPaused "REBUILD_PAUSED" Error
        "bring the offline hosts back, or raise mds.wd.max_offline_cs_hosts to rebuild without them";
    CsSlow "CS_SLOW" Warning
        "check their disks and network (IOLAT in top); if it recurs, run 'pstorage replace-disk CS DEVICE' on their hosts";
    CsStalled "CS_STALLED" Warning
        "repair what is named: the disk or its controller, the cable, or the MTU of the port; the server then returns by itself";
    DriveFailing "DRIVE_FAILING" Warning
        "replace these drives while they still work: 'pstorage replace-disk CS DEVICE' on their hosts, or 'pstorage \
         replace-ssd CS DEVICE' for the SSD of a journal";
    CsFull "CS_FULL" Error
        "add chunk servers, or delete files; free the space that other programs use on these disks";
    CsPathBroken "CS_PATH_BROKEN" Warning
        "check the cables, switches, routes, firewalls and MTU between these hosts, and run 'pstorage doctor' on both; their \
         replicas catch up by themselves when the link works again";
    ClientPathBroken "CLIENT_PATH_BROKEN" Warning
        "check routes, firewalls and MTU between these hosts: 'pstorage doctor' on the client's host tries them";
    PacketsLost "PACKETS_LOST" Warning
        "check the cables, transceivers and switch ports of these hosts ('pstorage doctor' there counts damaged packets), and \
         whether the link is overloaded; until then 'pstorage maintenance start HOST' keeps requests off a host's disks";
    HostIdShared "HOST_ID_SHARED" Warning
        "on all of these hosts but one, write 32 new random hexadecimal digits to /etc/pstorage/host_id and restart the \
         chunk servers; after renaming a host, only restart them";
    ChunksOffline "CHUNKS_OFFLINE" Error
        "start the chunk servers that are down; if they are lost, 'pstorage salvage /' shows what is left of which files";
    ChunksBlocked "CHUNKS_BLOCKED" Error
        "start the chunk servers that are down, add more, or lower the minimum of replicas; 'explain FILE' shows why";
    ChunksLossy "CHUNKS_LOSSY" Error
        "restore the files that 'get-event' names from a backup, or give the blocks up with 'pstorage salvage PATH'";
    FragmentsLost "FRAGMENTS_LOST" Error
        "start the chunk servers that are down; if they are lost, restore these files from a backup, or see 'pstorage salvage /'";
    FilesMarked "FILES_MARKED" Warning
        "'pstorage marks' lists them with the reasons: check each, then 'pstorage accept PATH', or restore or delete it";
    ChunksDegraded "CHUNKS_DEGRADED" Warning
        "wait for the rebuild (see stat); if chunks stay degraded, 'explain FILE' shows why";
    ChunksUnderprotected "CHUNKS_UNDERPROTECTED" Warning
        "wait until the chunks are thawed or coded anew; if they stay, free some space: 'explain FILE' shows why";
    FailureDomainShared "FAILURE_DOMAIN_SHARED" Warning
        "wait until the replicas have moved; if they stay, add a chunk server in another failure domain";
    ChunksMisplaced "CHUNKS_MISPLACED" Warning
        "wait until the replicas have moved; if they stay, 'explain FILE' shows why";
    RepairLoop "REPAIR_LOOP" Warning
        "see the logs of the target and of the chunk's primary ('explain CHUNK'): 'silent' and 'timed out' mean the \
         network between them, such as one cable of a bond; other errors mean a full or failing disk";
    OneReplica "ONE_REPLICA" Warning
        "run 'pstorage set-attr -R / replicas=3:2' if three hosts have room for that; to keep one replica, set replicas=1";
    RedundancyLowered "REDUNDANCY_LOWERED" Warning
        "run 'pstorage set-attr -R PATH replicas=3:2', or repeat the change with --yes to keep it";
    DomainsNotStrict "DOMAINS_NOT_STRICT" Warning
        "see that enough failure domains have free space, and run 'pstorage set-config mds.alloc.strict_domains=1'";
    PolicyUnsatisfiable "POLICY_UNSATISFIABLE" Warning
        "add chunk servers, or change the attributes (set-attr -R)";
    EncodingUnsatisfiable "ENCODING_UNSATISFIABLE" Warning
        "add chunk servers in other failure domains or on that tier, or change encoding, per-domain or parity-tier (set-attr -R)";
    NoSpace "NO_SPACE" Error
        "start missing chunk servers, add more, or delete files; fstrim in virtual machines frees unused space";
    NoRoomForRebuild "NO_ROOM_FOR_REBUILD" Warning
        "add disks on other hosts, or delete files; 'pstorage what-if --lose HOST' shows what would not be rebuilt";
    NoRoomForWrites "NO_ROOM_FOR_WRITES" Warning
        "add disks, or delete files or snapshots; if guests rewrite less than that in a day, lower mds.encode.reserve";
    NewDataRefused "NEW_DATA_REFUSED" Error
        "start or add chunk servers, free space on them, or lower the minimum of replicas (set-attr)";
    IoWaiting "IO_WAITING" Warning
        "start the servers that are down, add space or raise the quota; 'explain CHUNK' shows a chunk's servers";
    DiskNotServed "DISK_NOT_SERVED" Warning
        "start that program there, or unfence its host, and see its log; if the host is gone or renamed, start the disk on another host, and \
         remove the old one (volume detach --lost-host HOST, or pstorage-iscsi unregister -f --host HOST)";
    TargetOpen "TARGET_OPEN" Warning
        "see who uses each one ('pstorage-iscsi state'), and admit them with 'pstorage-iscsi set -t TARGET --initiator IQN' or \
         '-u USER'; to go on admitting everybody, run 'pstorage-iscsi set -t TARGET --open'";
    DiskQuarantined "DISK_QUARANTINED" Error
        "see the daemon's log on that host, stop the guest or upgrade the daemon, and repeat the disk's 'volume attach'";
    GuestWithoutDisk "GUEST_WITHOUT_DISK" Error
        "end these guests ('virsh destroy'), and start them anew unless they run on another host; if their host is fenced \
         and their disks were attached by hand, first run 'pstorage volume attach --from-host HOST' on their new host";
    GuestWaiting "GUEST_WAITING" Warning
        "end the waiting guest, or the program that writes its disk; for a fenced host run 'pstorage host unfence HOST' on \
         another one; in other cases the daemon's log on the guest's host has the reason";
    LicenseGrace "LICENSE_GRACE" Warning
        "install a valid license (load-license or update-license); 'stat-license' shows the details";
    LicenseInvalid "LICENSE_INVALID" Error
        "install a valid license (load-license or update-license); 'stat-license' shows the details";
    ScrubOverdue "SCRUB_OVERDUE" Warning
        "check whether their disks are overloaded or slow, or raise cs.scrub.period";
    ArchiveLagging "ARCHIVE_LAGGING" Warning
        "check the disks of the chunk servers, and free some space on them; mds.archive.copies=0 turns the archive off";
    BackupOverdue "BACKUP_OVERDUE" Warning
        "run backup-metadata, and enable its timer; mds.backup.max_age=0 turns this check off";
    DataBackupOverdue "DATA_BACKUP_OVERDUE" Warning
        "run 'pstorage backup create' for it, and see why its timer fails; 'set-attr PATH backup-max-age=off' ends the watch";
    DataBackupDamaged "DATA_BACKUP_DAMAGED" Warning
        "see 'pstorage backup list', and check the bucket's lifecycle rules; make a new backup, then prune the damaged ones";
    DataBackupIncomplete "DATA_BACKUP_INCOMPLETE" Warning
        "'pstorage backup list' names the files; repair, accept or remove them, and make a new backup";
    SchedulesLate "SCHEDULES_LATE" Warning
        "give the schedules longer periods or fewer rules, or the metadata servers faster disks";
    SnapshotFailed "SNAPSHOT_FAILED" Warning
        "remove the cause: the master tries again every minute, and keeps the older snapshots meanwhile";
    MirrorConflict "MIRROR_CONFLICT" Error
        "stop the guests of one side, and run 'mirror demote' there (with --discard on the newer side); then mirror to it";
    MirrorLagging "MIRROR_LAGGING" Warning
        "check that 'mirror run' is running and reaches both clusters, or raise its --limit; 'mirror forget' ends a mirror";
    CopyAbandoned "COPY_ABANDONED" Warning
        "repeat the 'volume import' or 'backup restore' to finish it, or repeat it with --discard to remove what it has left";
    TokenUnrestricted "TOKEN_UNRESTRICTED" Warning
        "give a panel a token of 'pstorage make-token --api', and new hosts one of 'make-token'; then run 'pstorage \
         revoke-token ID --keep-nodes'";
    ClockSkew "CLOCK_SKEW" Warning
        "run a time service with several sources on these hosts; 'pstorage doctor' checks it";
    MixedVersions "MIXED_VERSIONS" Warning
        "finish the upgrade, one host after the other; 'pstorage upgrade' lists all programs";
    HostFenced "HOST_FENCED" Warning
        "when the host's old guests have ended, run 'pstorage host unfence HOST' on another host; Pacemaker does that when the host rejoins";
    HostInMaintenance "HOST_IN_MAINTENANCE" Warning
        "when the work is done, run 'pstorage maintenance stop HOST'";
}

impl Code {
    pub fn named(name: &str) -> Option<Code> {
        Code::ALL.iter().copied().find(|code| code.name() == name)
    }

    pub fn raised(self, cause: String) -> HealthCondition {
        HealthCondition {
            code: self.name().into(),
            severity: self.severity(),
            cause,
            remedy: self.remedy().into(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_guide_lists_every_code_with_its_severity_and_no_other() {
        let guide = include_str!("../../../docs/admin-guide/health.md");
        let row = |line: &'static str| {
            let (code, rest) = line.strip_prefix("| `")?.split_once("` | ")?;
            let is_code = code.bytes().all(|b| b.is_ascii_uppercase() || b == b'_');
            is_code.then_some((code, rest.split_once(" | ")?.0))
        };
        let listed: Vec<(&str, &str)> = guide.lines().filter_map(row).collect();
        let all: Vec<(&str, &str)> = Code::ALL.iter().map(|c| (c.name(), c.severity().name())).collect();
        assert_eq!(listed, all);
    }

    /// The values that the alert rules compare a label with.
    fn matched(label: &str) -> Vec<&'static str> {
        let rules = include_str!("../../../packaging/prometheus/pstorage.rules.yml");
        let selectors = rules.split("pstorage_cluster_health_condition{").skip(1);
        let matchers = selectors.flat_map(|rest| rest.split('}').next().expect("closed").split(','));
        let of_label = matchers.filter(|matcher| matcher.trim().starts_with(label));
        of_label.flat_map(|matcher| matcher.split('"').nth(1).expect("quoted").split('|')).collect()
    }

    #[test]
    fn the_alert_rules_name_only_codes_and_severities_that_exist_and_leave_no_code_out() {
        let (codes, severities) = (matched("code"), matched("severity"));
        assert!(!codes.is_empty());
        for name in &codes {
            assert!(Code::named(name).is_some(), "{name}");
            // A code that one rule excludes has a rule of its own.
            assert_eq!(codes.iter().filter(|other| *other == name).count(), 2, "{name}");
        }
        assert_eq!(severities, [HealthSeverity::Error.name(), HealthSeverity::Warning.name()]);
    }
}
