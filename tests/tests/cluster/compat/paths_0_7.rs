//! The paths that release 0.7 adds to those of `paths_0_6.rs`. This file is never adapted either.

exported! {
    client: VolumeCounts;
    client::adoption: connect servers;
    client::call: HandoverCall PendingRequest Yields;
    client::checksums: MAX_CHECKSUM_BLOCKS;
    client::core: OnVolumeCounts;
    client::data: VolumeCounts;
    client::keys: Cipher DataKey Keyring Secret Secrets Source;
    client::owner: Acquisition Action Generation OwnerClaim Verdict;
    client::setup: load_within;
    client::wait: FOREVER OnNoSpace Termination parse_timeout;
    shards::input: per_second;
    shards::journald: prefix;
    shards::output: parse_arguments;
    shards::service: await_address retry_at_boot;
    shards::supervisor: run_as upgrade_daemon;
    wire: Feature variant_levels;
    wire::archive: ArchiveCommand ArchiveReply ArchiveStat GenerationHead MAX_TRANSFER_BYTES SLOTS SlotContents;
    wire::auth: shared_secret;
    wire::compare: run_of;
    wire::cs_api: MAX_LOST_RANGES ShardHeartbeat;
    wire::drive: Drive MAX_SERVERS_PER_PAGE ServerDrives;
    wire::encryption: ENCRYPTION_KEY Fingerprint KEY_XATTR KeyRecord Salt WRAPPED_BYTES check_key_name;
    wire::frame::flags: THROTTLES;
    wire::identity: CLOCK_EVERY clock_report;
    wire::level: Feature Leveled MissingFeature;
    wire::mds_api: AddedServer AttachedVolume ChunkLineage DelayCause Export Fate Freshness Generation HostReply
        HostRequest HostService KeyRequest KeyUser KeyUsers MARKS_PER_PAGE MAX_ADDED_SERVERS MAX_ATTACHMENTS MAX_EXPORTS
        MAX_HOST_NAME_BYTES MAX_KEY_RECORDS MAX_SLOW_REQUESTS MAX_VOLUME_TEXT_BYTES MAX_WAITING_FILES MAX_WHAT_IF_PATHS
        MIN_VOLUME_BYTES MarkRequest MarkedFile OwnerAction OwnerClaim OwnerRequest Ownership QEMU_WRITE_LOCK_BYTE
        STOP_GRANT_S SalvageRequest SalvageSource Salvaged SlowRequest UNIQUE_REQUEST UnreadableChunk UnreadablePage
        VOLUME_SECTOR_BYTES VolumeBackup VolumeFrontend VolumeInfo VolumeLoad VolumeMirror VolumePage VolumeReply
        VolumeReport VolumeRequest VolumeResize WaitReason WaitingFile WhatIfPage WhatIfPlan WhatIfReply WhatIfRequest
        is_unique_request is_volume_name is_volume_size;
    wire::mds_api::doubt: ALL GROWN HOLLOW INCOMPLETE MIXED OVERWRITTEN SALVAGED UNCERTAIN words;
    wire::mds_api::mode_bits: ENCRYPTED;
    wire::property: BACKUP_MAX_AGE LAST_BACKUP;
}
