//! Golden samples of protocol 2 (release 0.1): every variant of every message, with all fields filled. The order of the
//! fields here decides their values, so it never changes; a field that is added gets `field: 0`, `false` or `None`.

use super::filled::Filler;
use super::golden::Sample;
use crate::auth::{Authority, Certificate, Foundation, PasswordDigest, PasswordSalt, Proof, Voucher};
use crate::cs_api::{ChunkReport, ChunkSet, CsCommand, CsReply, CsRequest, LatencyStat, Load, Space};
use crate::hello::{Challenge, Hello, Peer, Refusal};
use crate::identity::Identity;
use crate::join::{AskSalt, SaltReply};
use crate::license::{License, LicenseStatus, SignedLicense};
use crate::mds_api::*;
use crate::*;
use base::Buf;

pub(super) fn samples() -> Vec<Sample> {
    [handshake(), mds_requests(), mds_replies(), cs_api(), nested_enums(), data_path()].concat()
}

fn handshake() -> Vec<Sample> {
    let peers = variants!(Peer:
        Client { client, generation },
        CsShard { cs, shard, generation },
        Mds { mds, generation },
        Tool,
    );
    let messages =
        wholes!(Hello, Challenge, Option<Proof>, Refusal, AskSalt, SaltReply, Foundation, Identity, MdsLoad);
    [peers, messages].concat()
}

fn mds_requests() -> Vec<Sample> {
    variants!(MdsRequest:
        OpenSession { host, mount_point, nonce },
        KeepAlive { client, generation, counts },
        CloseSession { client },
        Lookup { parent, name },
        GetAttr { file },
        SetAttr { client, file, change },
        Create { client, parent, name, kind, mode, uid, gid, symlink_target, exclusive, open },
        Unlink { client, parent, name, directory },
        Rename { client, from_parent, from_name, to_parent, to_name, no_replace, exchange },
        ReadDir { directory, after, limit },
        ReadLink { file },
        GetXattr { file, name },
        SetXattr { client, file, name, value, create_only, replace_only },
        ListXattr { file },
        RemoveXattr { client, file, name },
        Open { client, file, mode, reclaim },
        Release { client, leases },
        Extend { client, file, lease, size_bytes, mtime_ns },
        Map { file, first, count },
        Allocate { client, file, lease, first, count },
        Refresh { chunk, epoch, unreachable },
        StatFs,
        NewCs { host, nonce },
        SetPolicy { file, name, value, recursive },
        Resolve { path },
        ClusterStat,
        Events { after, limit },
        ListChunks { after, limit },
        ReportBadReplica { chunk, epoch, cs },
        AddMds { addr, raft_addr },
        RemoveMds { id },
        Revoke { file },
        ListServices,
        GetConfig,
        SetConfig { key, value },
        RemoveCs { cs, force },
        CancelRemoval { cs },
        RemovalStat { cs },
        FileChunks { file },
        Explain { target },
        RevokeStat { file, leases },
        AddNode(_),
        SetPassword(_),
        ChangeKey(_),
        Renew,
        ListNodes,
        TakeOut { node },
        LoadLicense { text, renew },
        GetLicense,
        Clone { client, file, parent, name },
        MayRemoveCs { cs, force },
        MayRemoveMds { id },
        Settle { client, lease },
        EndAway { file },
        Delegate { client, directory, files },
        Enter { client, directory, changes, times_ns },
        Share { client, file, lease, lock },
        SetPolicyBelow { name, value, directories, after },
        NewAuthority,
    )
}

fn mds_replies() -> Vec<Sample> {
    let replies = variants!(MdsReply:
        Done,
        Failed { status, detail, master },
        Session { client, lease_timeout_ms, taken_out },
        Alive { revoked, mds, certificate, silence_timeout_ms, taken_out },
        Attr(_),
        Created { attr, lease, first, directory },
        Opened { attr, lease, written_by, first },
        Entries { entries, more },
        Link { target },
        Xattr { value },
        XattrNames { names },
        Maps { chunks },
        Fs(_),
        NewCs { cs },
        Stat(_),
        Events { events, last },
        Mds { id },
        Config { settings },
        Removal(_),
        Chunks(_),
        Explained(_),
        Revoking { leases },
        Admitted(_),
        Nodes { nodes },
        License(_),
        Removed(_),
        Renamed { from, to },
        Delegated(_),
        Entered { directory, refused },
        SetBelow { changed, directories, after },
    );
    let notes = variants!(ClientNote:
        Revoked { leases },
        Settle { file },
        GoOn { file },
        Recall { directory, lease },
        LeaseTimeout { timeout_ms },
        Wanted { file },
    );
    [replies, notes].concat()
}

fn cs_api() -> Vec<Sample> {
    let requests = variants!(CsRequest:
        Register { cs, shard, shards, addr, incarnation, host_id, host, location, tier, space, flags },
        Report { chunks, last },
        Heartbeat { space, load, generation },
        Suspect { chunks, cs, reason },
        Damaged { chunks, reason },
        Joined { chunk, epoch, cs },
        AskSet { chunk },
        Deleted { chunks },
        Slow { chunks, cs, takes_us, others_us },
        Event { severity, message },
        Gone { chunk, first_block, blocks },
        Forked { to, sequence },
        MayGiveUp { chunk, epoch },
        Journal { batches, accepts_loss },
    );
    let replies = variants!(CsReply:
        Done,
        Settings { scrub_period_s, copy_bytes_per_s, encrypt, mds, lease_timeout_ms, taken_out, certificate },
        Failed { status, detail, master },
        Registered { silence_timeout_ms, revoked },
        Sets { sets },
    );
    let commands = variants!(CsCommand:
        Repair { set },
        Delete { chunks },
        Revoke { leases },
        Fork { set, to },
        Expelled { why },
        SilenceTimeout { timeout_ms },
    );
    [requests, replies, commands].concat()
}

fn nested_enums() -> Vec<Sample> {
    [
        variants!(NameChange: Add(_), Remove { name }),
        variants!(KeyStep: Begin(_), Finish { force }, Cancel),
        variants!(ExplainTarget: File { path, first }, Chunk(_), Cs(_)),
        variants!(Explanation: File(_), Chunk(_), Cs(_)),
        variants!(FileKind: File, Directory, Symlink, Special(_)),
        variants!(Special: Fifo, Socket, CharacterDevice { device }, BlockDevice { device }),
        variants!(FailureDomain: Disk, Host, Rack, Row, Room),
        variants!(LeaseMode: Read, Write, Look),
        variants!(CsStatus: Active, Inactive, Offline, Dropped),
        variants!(ChunkState: Healthy, Standby, Degraded, Urgent, Blocked, Offline),
        variants!(Severity: Info, Warn, Err),
        variants!(LicenseStatus: Free, Active, Graced, Expired, Exceeded),
        variants!(Role: InSync, Learner, Stale),
        variants!(Work: Read, Write, Discard, Store),
    ]
    .concat()
}

/// Whole frames of the data path. Requests that name a replica set have one, and those with data have its checksums.
fn data_path() -> Vec<Sample> {
    use Kind::*;
    let mut samples = wholes!(data::Prepared, Vec<RequestTrace>);
    let with_grant = [Write, Read, Discard, Forward, ForwardDiscard, Prepare];
    let with_checksums = [Write, ReadDone, SumsDone, Forward];
    let with_payload = [Write, ReadDone, Forward, Pass];
    let with_numbers = [Stored, CommitNote];
    let others = [WriteDone, ReadDone, DiscardDone, Sums, SumsDone, Traces, Pass, Ping, Pong, Identify];
    for kind in [&with_grant[..], &with_numbers, &others].concat() {
        let f = &mut Filler::default();
        let mut head = Head::new(kind, f.fill());
        (head.chunk, head.epoch, head.trace) = (f.fill(), f.fill(), f.fill());
        (head.offset_bytes, head.length_bytes) = (8192, 4096);
        let mut meta =
            DataMeta { lease: f.fill(), sequence: f.fill(), committed: f.fill(), ..DataMeta::default() };
        if with_grant.contains(&kind) {
            (head.flags, meta.grant) = (flags::GRANT, f.fill());
        }
        if with_checksums.contains(&kind) {
            meta.crcs = [BlockCrc::of(&[7; BLOCK_BYTES]), BlockCrc::HOLE, BlockCrc::GONE].as_slice().into();
        }
        let payload = if with_payload.contains(&kind) { Buf::from_slice(&[0xab; 16]) } else { Buf::empty() };
        let has_meta = [&with_grant[..], &with_numbers, &with_checksums].concat().contains(&kind);
        let raw = if has_meta { Frame::data(head, &meta, payload) } else { Frame::new(head, &[], payload) }
            .encode();
        samples.push(Sample::raw(
            format!("frame {kind:?}"),
            &[&raw.head[..], &raw.meta[..], &raw.payload[..]].concat(),
        ));
        let decoded = Frame::decode(raw).expect("a frame");
        assert_eq!(decoded.head, head);
        assert!(!has_meta || DataMeta::decode(&decoded.meta) == Ok(meta), "{kind:?}");
    }
    macro_rules! flags {
        ($($flag:ident),*) => { [$(Sample::raw(concat!("flags::", stringify!($flag)), &flags::$flag.to_le_bytes())),*] };
    }
    samples.extend(flags!(GRANT, EXPECT_EMPTY, FILL, DEEP, ONE_WAY, CLIENTS_WORK, NO_DATA, TRACE, CHAIN));
    samples
}

// The variant that stands for an enum inside another message.
filled_with! {
    Peer = |f| fill!(f, Peer::CsShard { cs, shard, generation });
    NameChange = |f| NameChange::Add(f.fill());
    KeyStep = |f| KeyStep::Begin(f.fill());
    ExplainTarget = |f| fill!(f, ExplainTarget::File { path, first });
    Explanation = |f| Explanation::Chunk(f.fill());
    FileKind = |f| FileKind::Special(f.fill());
    Special = |f| fill!(f, Special::BlockDevice { device });
    FailureDomain = |_| FailureDomain::Room;
    LeaseMode = |_| LeaseMode::Write;
    CsStatus = |_| CsStatus::Offline;
    ChunkState = |_| ChunkState::Urgent;
    Severity = |_| Severity::Warn;
    LicenseStatus = |_| LicenseStatus::Graced;
    Role = |_| Role::Learner;
    Work = |_| Work::Discard;
    Status = |_| Status::FileBusy;
    Authority = |f| Authority::new(f.fill());
    SignedLicense = |f| f.fill::<License>().sign(&f.fill()).expect("a valid license");
}

filled_structs! {
    // Handshake and keys.
    Hello { version_oldest, version_newest, cluster, peer, nonce }
    Challenge { version, peer, nonce, proof }
    Refusal { reason }
    Proof { certificate, signature }
    Certificate { node, name, public_key, generation, vouchers }
    Voucher { authority, signature }
    PasswordSalt { salt, memory_kib, passes, lanes }
    PasswordDigest { salt, digest }
    Foundation { cluster, authority, password, founder }
    AskSalt { cluster }
    SaltReply { salt, master }
    Identity { version, time_ms }
    NewNode { name, public_key }

    // Data path.
    Grant { replicas, min_replicas }
    Replica { cs, addr, role }
    Prepared { damaged, last_sequence, committed, tail, torn }
    TailEntry { sequence, first_block, block_count }
    RequestTrace {
        trace, work, chunk, offset_bytes, length_bytes, status, waited_us, store_us, replicas_us, total_us, ended_ms, slow
    }

    // Chunk servers.
    ChunkReport { chunk, epoch }
    ChunkSet { chunk, epoch, grant, in_sync_until, below_minimum_since }
    Space { total_bytes, free_bytes, shared_bytes, chunks }
    LatencyStat { operations, mean_us, max_us }
    Load {
        reads, writes, read_bytes, write_bytes, io_latency, request_latency, io_wait_percent, queue_depth,
        journal_used_bytes, journal_total_bytes, cpu_us, scrubbed_bytes, scrub_total_bytes, scrub_passes, scrub_damaged,
        cache_hits, cache_misses, cached_bytes, cache_total_bytes, catch_ups, catch_up_bytes, full_copies, full_copy_bytes
    }

    // Files.
    FileAttr {
        file, kind, mode, size_bytes, allocated_bytes, atime_ns, mtime_ns, ctime_ns, links, chunk_bytes, replicas, uid, gid
    }
    ReplicaPolicy { normal, minimum, tier, domain }
    AttrChange { mode, uid, gid, size_bytes, drops_privileges, atime_ns, mtime_ns }
    DirEntry { name, attr }
    ChunkMap { index, chunk, epoch, grant, file, is_shared }
    ReleasedLease { file, lease, size_bytes, mtime_ns }
    NewName { name, mode, uid, gid, atime_ns, ctime_ns, lease, closed }
    ChangedDirectory { attr, ctime_was_ns }
    Delegated { directory, lease, first_file, first_lease, files, chunks }
    RefusedName { name, status }

    // Administration.
    NodeInfo { node, name, added_ms, taken_out, renewed, connections }
    License {
        key_number, product, owner, cluster, capacity_bytes, grace_capacity_bytes, issued_s, expires_s, grace_s
    }
    LicenseInfo { status, license, used_bytes }
    RemovalStat { cs, draining, dropped, replicas_left, without_place }
    Setting { key, value, default, least, most, unit, meaning }
    FsStat { total_bytes, free_bytes, used_bytes, available_bytes, files, chunks }
    CsInfo {
        cs, status, host, location, draining, tier, total_bytes, free_bytes, replicas, shard_addrs, io_latency,
        request_latency, io_wait_percent, queue_depth, flags, cache_hits, cache_misses, cached_bytes, cache_total_bytes,
        read_bytes_per_s, write_bytes_per_s, read_ops_per_s, write_ops_per_s, scrubbed_bytes, scrub_total_bytes,
        scrub_passes, scrub_damaged, catch_ups, catch_up_bytes, full_copies, full_copy_bytes
    }
    MdsInfo { mds, addr, master, available, voter, commits, uptime_ms, memory_bytes, busy }
    MdsBusy { cpu_percent, journal_percent }
    MdsLoad { uptime_ms, memory_bytes, busy }
    ClientInfo { client, host, mount_point, leases, load }
    ClientCounts { reads, writes, read_bytes, write_bytes, fsyncs, ended, took_us, longest_us }
    ClientLoad { read_bytes_per_s, write_bytes_per_s, read_ops_per_s, write_ops_per_s, fsyncs_per_s, io_latency }
    ChunkCounts {
        total, healthy, standby, degraded, urgent, blocked, offline, pending, replicating, overcommitted, deleting, void,
        unique, lossy, misplaced
    }
    RepairStat { waiting, copying, without_place, done, copies_total, chunks_per_s, seconds_left }
    ClusterStat { cluster, status, fs, default_policy, mds, cs, clients, chunks, repair, epoch_uptime_ms, license }
    Event { number, time_ms, system, severity, message }
    ReplicaStory { cs, addr, role, server, host, says }
    ChunkStory { chunk, path, index, epoch, state, also, primary, replicas, why, wrong, next }
    FileStory { path, size, chunk_bytes, policy, states, chunks, next_first }
    CsStory { server, states, why, wrong, next }
}
