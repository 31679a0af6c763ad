//! The paths that release 0.8 adds to those of `paths_0_7.rs`. This file is never adapted either.

exported! {
    client::absent_writer: retry;
    client::data: Budget BudgetShare DRAIN_TIMEOUT;
    client::keys: KeyError SourceError;
    client::nbd: Access serve_fenced serve_with;
    client::nbd::server: Access serve_fenced serve_with;
    client::owner: Activity GrowError Keeper KeptVolume Observer Report Standing Task;
    client::setup: clusters_of_host with_default_cluster;
    shards: share_free_buffers;
    shards::control: NONCE_FILE;
    shards::descriptors: is_closed is_gone is_peer_privileged;
    shards::faults: Crash MemoryGuard WorkingFor record_crashes working_for;
    shards::host: DirError create_public_dir;
    shards::predecessor: holder lock_directory;
    shards::process: Process;
    shards::ring: report_traffic;
    shards::sim: CrashKind DiskOp FaultEffect FaultOn FaultRule HardDisk HostId NetAsk Rng SECTOR_BYTES Speeds TestIo
        VirtualDisk Weather World;
    shards::sim_heap: Lease SimAllocator lease;
    wire::coding: EncodingInUse;
    wire::cs_api: NewChunks;
    wire::data: CommitNote collect_crcs;
    wire::data::request: RequestMeta;
    wire::mds_api: ANNOUNCEMENT_LASTS Ancestor AttachmentChange AttachmentRecord AttachmentState CLONE_ORIGIN_XATTR
        FenceInfo FenceRequest HostStat KnownHost MAX_WRITING_FILES Outage Overview RecordedVolume VOLUME_XATTR
        WRITING_REPORT_PERIOD fenced_text is_host_name is_volume recorded_volumes;
    wire::progress: DiskState LARGE_PING_BYTES MAX_OVERDUE OverdueRequest PING_BYTES PathState Probe ProbeReport
        SLOW_FACTOR SLOW_FLOOR overdue_after;
    wire::property: BACKUP_FAULTS BackupFaults;
}
