//! The table of features and their levels. Code asks for a feature by name: `level.has(Feature::Trash)`.

use super::{FeatureLevel, needs_level};

macro_rules! features {
    ($($level:ident $name:ident $text:literal;)+) => {
        /// Something that a cluster may use only when all its programs understand it.
        #[derive(Clone, Copy, PartialEq, Eq, Debug)]
        #[non_exhaustive]
        pub enum Feature {
            $(#[doc = $text] $name),+
        }

        impl Feature {
            /// The lowest level that has this feature.
            pub const fn level(self) -> FeatureLevel {
                match self { $(Feature::$name => FeatureLevel::$level),+ }
            }

            /// The subject of "... needs feature level N".
            pub const fn text(self) -> &'static str {
                match self { $(Feature::$name => $text),+ }
            }
        }
    };
}

features! {
    L2 CacheTable2 "the second format of the read cache's table";
    L2 ClusterIdentity "the identity of a cluster";
    L2 DelegatedPaths "relying on the names above a delegated directory";
    L2 DropAhead "deleting the chunks beyond the end of a closed file";
    L2 BlockRepair "repairing single blocks";
    L2 OverwritingBackfills "copying over a replica without emptying it";
    L2 ReplicaComparison "comparing replicas";
    L3 BackupTimes "recording the time of a backup";
    L3 DataSegments "a shard with several data files";
    L2 Stamps "recording a sequence without a write";
    L3 GapTracking "tracking the gaps in a replica's writes";
    L3 HealthReports "reporting overdue scrubs and unreachable servers";
    L3 LaneConnections "a connection for each lane of a client";
    L3 NodeRights "limiting the rights of a node";
    L3 Recovery "recovering the metadata";
    L3 Relays "relaying through another chunk server";
    L3 RequiredIdentity "refusing peers that lack the cluster's identity";
    L3 SecondaryReads "reading from a secondary";
    L4 ChunkFamilies "tracking the chunks that share extents";
    L4 FileLoads "reporting the load of each file";
    L4 Posix "a hard link, an ACL or a name that is not UTF-8";
    L4 Properties "an inherited attribute";
    L4 SessionAdoption "replacing a mount's process";
    L4 SharedLocks "a range lock that holds across hosts";
    L4 Snapshots "a snapshot";
    L4 Transfers "transferring files between clusters";
    L4 Trash "the trash";
    L5 ErasureCoding "erasure coding";
    L5 SteppedSnapshots "taking a snapshot in several log entries";
    L6 PendingForks "recording a fork in the journal";
    L7 BackupAges "watching the age of a backup";
    L7 ClockReports "comparing the clocks of the servers";
    L7 DeltaLog "logging the changes of map pages";
    L7 DriveNames "remembering the drives of the chunk servers";
    L7 Encryption "encryption at rest";
    L7 PartialExtents "copying single blocks on write";
    L7 RecoverySteps "logging the steps of a recovery";
    L7 Salvage "salvage";
    L7 VolumeList "the list of volumes";
    L7 TokenRequests "the HTTP API";
    L7 ServerHeartbeats "one heartbeat for all shards of a server";
    L7 SharedCapacity "a shard that holds more than its share of the capacity";
    L7 SteppedDeletions "deleting a large file in several log entries";
    L7 SteppedRollbacks "rolling back or discarding a tree in several log entries";
    L7 Tenants "telling a tenant's snapshots and attributes from the administrator's";
    L7 ToolAnswers "recognising a command's repeated request";
    L7 Copysets "limiting the partners of a chunk server";
    L7 ForkLimit "spreading the clones of a template";
    L7 HostServices "tracking what a host serves";
    L7 Lineage "finding the clones that were written to";
    L7 RewrittenBlocks "forgetting a lost block that was written again";
    L7 SnapshotHolds "holding a snapshot";
    L7 StreamedClones "a stream that keeps clones shared";
    L7 PartialRounds "a round of a mirror that leaves a file out";
    L7 KeptLinks "keeping the files of a mirror's copy that have several names";
    L7 MakeRoom "waiting for a full chunk server to shed data";
    L7 MetadataArchive "archiving the metadata on the chunk servers";
    L7 VolumeReports "reporting the attached disks";
    L7 WaitReports "reporting the files whose requests wait";
    L7 WhatIf "what-if";
    L7 WriterGenerations "a writer generation or a handover";
    L8 AbsentWriters "waiting for the lease of a dead writer before a clone";
    L8 Ancestry "using the ancestors of a fork";
    L8 BackupFaults "reporting damaged backups and marking what is restored from them";
    L8 ChunkBatches "making several forks and new chunks with one log entry";
    L8 CodingReports "reporting failed conversions and the encodings in use";
    L8 CommitNotes "sending the watermarks of several chunks together";
    L8 FailedTargets "reporting an iSCSI target that a running gateway can't start";
    L8 HostAddresses "testing the ports of a host, and changing the address of a metadata server";
    L8 HostFences "fencing a host";
    L8 CopyShares "giving each copy a share of the disks by its risk";
    L8 EarlyExpiry "emptying the trash of a full cluster";
    L8 LeadFollowsWriter "moving the lead of a chunk to the host of its writer";
    L8 PendingDiscards "a discard in a fork that no checkpoint has yet";
    L8 ProgressReports "reporting overdue requests and probing their servers";
    L8 RecordedOwners "recording attachments and announcing a migration";
    L8 SnapshotAttributes "keeping the attributes of a removed file in its snapshots";
    L8 SpareChunks "giving back chunks that were allocated ahead";
    L9 Audit "the audit log";
    L9 BootingSources "migrating a guest that has not started its disk";
    L9 Compression "compressing coded data";
    L9 CopyRates "telling the measured rates of copies";
    L9 CopyTurns "giving copies the time that the clients of another server leave";
    L9 GuestReports "reporting guests that have no disk";
    L9 LinkProbes "probing the links between hosts, and reporting lost packets";
    L9 MasterRelays "reaching the master through another metadata server";
    L9 PerDomain "a maximum of replicas for each failure domain";
    L9 Rebases "coding chunks that are being written";
    L9 ReplicaWrites "telling the writes to secondary replicas";
    L9 RoomsOfClients "keeping reads and the lead in the room of a client";
    L9 Seats "giving a new disk the place of the one that it replaces";
    L9 SharedMapPages "sharing map pages between a fork and its original";
    L9 Sites "a witness, or two sites";
    L9 SmallClusterCodes "an encoding for three to five hosts, or encoding=auto";
    L9 SnapshotTrees "finding the snapshots below a directory";
    L9 SpaceCosts "telling the cost of a byte, and what an encoding would save";
    L9 SpaceCounts "counting the space of files on the chunk servers";
    L9 UsageRecords "keeping usage records";
}

/// A feature was asked of a cluster whose level is too low. The text tells the administrator what to do.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{}", needs_level(.feature.text(), .feature.level(), *.level))]
pub struct MissingFeature {
    pub feature: Feature,
    /// The cluster's level.
    pub level: FeatureLevel,
}

impl From<MissingFeature> for String {
    fn from(missing: MissingFeature) -> String {
        missing.to_string()
    }
}

impl FeatureLevel {
    pub const fn has(self, feature: Feature) -> bool {
        self.0 >= feature.level().0
    }

    pub fn require(self, feature: Feature) -> Result<(), MissingFeature> {
        if self.has(feature) { Ok(()) } else { Err(MissingFeature { feature, level: self }) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_feature_is_refused_below_its_level_with_advice() {
        assert_eq!(FeatureLevel::L5.require(Feature::ErasureCoding), Ok(()));
        let why = FeatureLevel::L4.require(Feature::ErasureCoding).unwrap_err().to_string();
        assert!(why.starts_with("erasure coding needs feature level 5, and the cluster is at 4"), "{why}");
        assert!(why.contains("upgrade --finalize"), "{why}");
    }
}
