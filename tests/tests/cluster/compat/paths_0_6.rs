//! The paths that `client`, `shards` and `wire` exported in release 0.6. This file stops compiling when one is gone, so it
//! is never adapted: a moved item keeps its old path.

macro_rules! exported {
    ($($($module:ident)::+: $($item:ident)+;)+) => {$(
        const _: () = {
            #[allow(unused_imports)]
            use $($module)::+::{$($item),+};
        };
    )+};
}

exported! {
    client: CACHE_MAGIC CacheConfig CacheCounts CacheState CacheStats Call ClientConfig ClientCore ClientError Cluster
        Completion Done File FileMap FrontEnd LaneHandle MAX_LANES OpenFile Outcome Polling Queue Request Result Stats
        Volume WriteHow figures;
    client::call: CacheState CacheStats Call Dentry Done FileMap Flocked Freshness Handle IsNested LockCall Locked
        OpenFile SeekFor Stats Takeover Unlock Walked WriteHow;
    client::changes: Change Usage proves;
    client::cluster: Cluster File;
    client::config: CacheConfig ClientConfig;
    client::core: ADMIT_AT_USES ATTRIBUTES_KEPT CACHE_MAGIC CacheCounts ClientCore OnLeaseLost OnTraced PartTrace
        check_cache_size;
    client::data: Completion FrontEnd Lane LaneCall LaneHandle LaneHost LaneMessage LaneNode MAX_LANES Outcome Polling
        Port Post Queue Request;
    client::error: ClientError Result;
    client::fuse: KernelPages MountExtras MountOption MountOptions MountPoint Mounted cache_mb config device_is_there
        explain_mount_error mount mount_with negotiate open_flags subdirectory;
    client::ledger: Ledger;
    client::mount_helper: Words words;
    client::mount_program: main;
    client::nbd: Export MAX_BITMAPS resize serve;
    client::nbd::protocol: Agreed Answer CLIENT_FLAGS_BYTES Command Errno GREETING MAX_OPTION_BYTES MAX_PAYLOAD_BYTES
        Next OPTION_HEAD_BYTES Offer REQUEST_BYTES Request answer client_flags option option_head request;
    client::nbd::server: Export Stream serve;
    client::posix: PosixCall;
    client::setup: default_etc load own_address;
    client::volume: Volume;
    shards: BLOCK_BYTES BodyLength Buf BufMut Bytes Channel ConnId Durability Event FileHandle Framing HEAD_BYTES Io
        Node OpId OpenHow RawFrame Segments TimerId Timestamp is_zero plural plural_as prefetch slow_assert;
    shards::blocking: BlockingConn InTime;
    shards::closer: start was_companion;
    shards::control: FILE Kind check_free peek refuse_device text write;
    shards::count: CountingAllocator allocations count_this_thread;
    shards::descriptors: receive send try_receive;
    shards::device: Device mounted;
    shards::fields: crc_without u32_at u64_at;
    shards::fuse: detach is_gone mount page_bytes unmount;
    shards::host: DIRECT_IO_PROBE LOCK_WITHIN Mount addresses allow_open_files block_termination_signals clone_fuse
        cpu_time end_with_readers free_ports host_name join_io_path kernel_version lock_within max_file_bytes mount_of
        mounts open_lock random_bytes random_hex remove_stale_socket resident_bytes space supports_direct_io
        tunables_without_rseq unix_ms wait_for_termination;
    shards::input: Address DAY Field FileError HOUR Host Json JsonKey Line MAX_FILE_BYTES MILLISECOND Password SECOND
        TextFile address address_with_port addresses ask_secret bare boolean duration duration_in excerpt is_blank
        is_quote keyword milliseconds number own_address own_ip seconds seconds_f64 size size_in trim warn;
    shards::journal: Attempt Checkpoint Full Journal JournalError MAX_META_BYTES Outcome PayloadCheck Position
        RecordMeta SMALLEST_JOURNAL_BYTES Urgency Verify;
    shards::node: BodyLength Channel ConnId Durability Event FileHandle Framing HEAD_BYTES Io MARKER_FIRST_BYTE Node
        OpId OpenHow RawFrame Segments TLS_FIRST_BYTE TimerId Timestamp;
    shards::numbers: ByNumber Multiply;
    shards::output: LogWriter one_line printable;
    shards::posts: Posts;
    shards::ring: Guest Mailbox Pulse RingConfig RunError RunningShard Tenant replace_file replace_secret
        set_low_water spawn spawn_beside try_ring;
    shards::mutant: Mutant choose on;
    shards::service: OLD_COPY REMOVED ServiceManager ended start_log start_server_log;
    shards::shared_frames: AREA_BYTES Marker SharedFrames;
    shards::shared_memory: Mapping anonymous_file;
    shards::sorted: Entry HintedMap IntoIter IntoKeys Iter IterMut Keys OccupiedEntry SortedMap SortedSet VacantEntry
        Values ValuesMut;
    shards::splice: MIN_PAYLOAD_BYTES Spliced claim expect;
    shards::supervisor: DEVICE HANDED_OVER Link Message READY SERVE TRY_AGAIN detach run upgrade;
    shards::tap: Tap TapConfig loopback_up;
    shards::text: Civil at cause hex none_if_missing parse_day parse_size read_if_there unhex;
    shards::tls: Channel FIRST_BYTE RECORD_BYTES Tls;
    wire: BLOCK_BYTES BlockCrc BlockCrcs ChunkId ClientId ClusterId ClusterInfo CsId DEFAULT_CHUNK_BYTES DataMeta
        Epoch FeatureLevel FileId Frame FrameError Grant Head Kind LeaseId MAX_IO_BYTES MdsId NodeId Prepared ROOT
        Replica RequestTrace Role SILENCE_TIMEOUT Sequence ShardIndex Status TailEntry TraceId Work check_cluster_name
        check_location crc crc_of decode encode flags framing parse_cluster_name rkyv shard_of;
    wire::attribute: Attribute;
    wire::auth: Authority Certificate Credentials Foundation KEY_FILE Member NodeKey NotBelieved PasswordDigest
        PasswordSalt Proof Voucher certify public_key subject;
    wire::cache_file: CHUNK_SERVER_MAGIC CacheOwner SHARED_MAGIC owner;
    wire::coding: Base BaseMap BlockSet CodedChunk CodingCommand CodingReply CodingReport CodingRequest CodingStage
        CodingStat Conversion DESCRIBED_CHUNKS EXTENT_BLOCKS Encoding FragmentInfo FragmentState Geometry HEADER_BLOCK
        JobEnd MAX_CODED_BLOCKS MAX_CODED_CHUNK_BYTES OverlayUsage Place PlacedBase Progress Span VISIBLE_BLOCK
        digest;
    wire::compare: Version as_read checksums differing_or_gone;
    wire::cs_api: BEHIND ChunkReport ChunkSet CsCommand CsReply CsRequest EMPTY LatencyStat Load MAX_PERMITS
        MOST_REVOKED Permit Space;
    wire::data: BlockCrc BlockCrcs DataMeta Grant Holdings MAX_REPLICAS Prepared Prepared4 Replica Role TailEntry
        block_crcs crcs_in first_mismatch sequence_in watermark_in;
    wire::dialer: Callee Caller Dialed Dialer;
    wire::extents: EXTENT_BYTES Extent Listing MAX_EXTENTS MAX_RELATIVES Version;
    wire::frame: Frame FrameError Head Kind MAGIC MAX_META_BYTES MAX_PAYLOAD_BYTES VERSION VERSION_OLDEST framing;
    wire::frame::flags: BASE_MAP CHAIN CLIENTS_WORK DEEP EXPECT_EMPTY EXTENTS FILL GRANT HOLDINGS NEAR NO_DATA ONE_WAY
        PARTIAL TRACE;
    wire::hello: About Acceptor Agreed Challenge Challenge3 FENCING_LANE GREETING_TIMEOUT HandshakeFailed Hello
        Initiator Peer Proof3 Refusal Rules Step check_claim check_protocol makes_room refusal;
    wire::identity: Identity PROGRAM_VERSION answer;
    wire::ids: ChunkId ClientId CsId Epoch FileId LeaseId MdsId NodeId ROOT Sequence ShardIndex check_cluster_name
        check_location parse_cluster_name shard_of;
    wire::join: AskSalt Gate GateStep Joiner SaltReply ask_salt read_salt;
    wire::level: ClusterId ClusterInfo FeatureLevel needs_level;
    wire::license: License LicenseStatus MAX_BYTES SignedLicense date size_text;
    wire::mds_api: ACCESS_ACL_XATTR AttrChange ChangedDirectory ChunkCounts ChunkMap ChunkState ChunkStory
        ClientCounts ClientInfo ClientLoad ClientNote ClusterStat CsInfo CsStatus CsStory DEFAULT_ACL_XATTR Delegated
        DirEntry EXPLAINED_CHUNKS Event ExplainTarget Explanation FULL FailureDomain FileAttr FileKind FileStory
        FsStat Health HealthCondition HealthSeverity Holding HostMaintenance KeyStep LAST_BYTE LOST_DIRECTORY
        LeaseMode LicenseInfo LockKind LockRequest MAX_LOCKS MAX_MAINTENANCE_S MAX_PEER_BYTES MAX_SHARED_CHUNKS
        MAX_SNAPSHOTS MAX_TRASH_BATCH MaintenanceRequest MdsBusy MdsInfo MdsLoad MdsReply MdsRequest Mirror MirrorInfo
        MirrorRequest MirrorRole NO_XATTRS NameChange NewName NewNode NodeInfo PosixChange PosixRequest Program
        ProgramRole RangeLock RefusedName Release ReleasedLease RemovalStat RepairStat ReplicaPolicy ReplicaStory
        Restored RightsChange RightsInfo RightsList RightsRequest SNAPSHOTS_DIRECTORY Setting Severity SnapshotId
        SnapshotInfo SnapshotReply SnapshotRequest Special TokenInfo TrashEntry TrashPage TrashRequest TrashTotals
        Versions check_snapshot_name is_acl lies_below mds_to_try setting_number;
    wire::mds_api::mode_bits: ACCESS_ACL DEFAULT_ACL IMMUTABLE STORED apply_umask with_umask;
    wire::name: MAX_BYTES from_bytes is_escaped is_valid to_bytes;
    wire::property: BANDWIDTH_BURST BANDWIDTH_LIMIT ENCODING IOPS_BURST IOPS_LIMIT KNOWN Known NONE Property
        PropertyRequest QUOTA QUOTA_USED TRASH known;
    wire::recovery: BackupPiece Binding ChangedFile HeldReplica InventoryPage Ledger RecoveryStat CsMembership;
    wire::recovery::change: CHUNK_GONE REBOUND SHARED UNCERTAIN WAITING WRITTEN;
    wire::relay: Relay;
    wire::rights: Rights RightsUpdate Roles Subtree;
    wire::rights::rules: Permission;
    wire::schedule: Rule SNAPSHOT_SCHEDULE rules;
    wire::status: Status;
    wire::token: Token TokenDigest TokenId;
    wire::trace: RequestTrace SlowLog TraceId Work;
    wire::tries: MOST_TRIES TRIES_WITHIN Tries;
    wire::usage: BusyFile FileCounts Limits MAX_FILES Rate UsageReply UsageRequest;
}
