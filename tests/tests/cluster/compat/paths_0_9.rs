//! The paths that release 0.9 adds to those of `paths_0_8.rs`. This file is never adapted either.

exported! {
    client: LaneSet;
    client::data: LaneSet;
    client::nbd: serve_kept;
    client::nbd::remote: MAX_IN_FLIGHT MAX_PIECE_BYTES Remote RemoteError;
    client::nbd::server: serve_kept;
    client::owner: Stamp;
    shards: PushInPlace;
    shards::kept_connection: FileStore Inherited KeptConnection KeptConnections MemoryStore RestFlag;
    shards::node: TcpCounts;
    wire::attribute: PER_DOMAIN Policy;
    wire::coding: BaseChange Compression GROUP_BLOCKS Measurement Obstacle Packer Packing SpaceCost Stored;
    wire::master_route: MasterRoute PeerHeard RelayToMaster RelayedFrom;
    wire::mds_api: AuditAuthor AuditCaller AuditEntry AuditPage AuditQuery AuditRequest GuestReport ListedSnapshot
        MAX_AUDIT_ENTRIES MdsSite PREFERRED_SITE SavingPage SavingPlan SiteReport SiteStat SiteState SitesStat
        SnapshotPage SnapshotPosition even_sample;
    wire::progress: PeerLoss;
    wire::property: AUTO BANDWIDTH_BURST_LIMIT BANDWIDTH_LIMIT_PER_GB COMPRESSION IOPS_BURST_LIMIT IOPS_LIMIT_PER_GB
        PARITY_TIER TOTAL_BANDWIDTH_LIMIT TOTAL_IOPS_LIMIT;
    wire::space: ChunkCount CountOrder CountQuery CountReport Counted FileSpace MAX_COUNTS;
    wire::turn: CopyTurn;
    wire::usage: AllLimits Throughput;
    wire::usage::records: Activity HOUR_MS RecordKey RecordPage RecordQuery STALL_CAUSES STALL_US UsageRecord;
}
