//! Golden samples of what protocol 8 (feature level 7) adds, in the notation of `protocol_2.rs`.

use super::golden::{Sample, sample};
use crate::archive::*;
use crate::cs_api::{CsCommand, CsReply, CsRequest, ShardHeartbeat};
use crate::drive::{Drive, ServerDrives};
use crate::mds_api::*;
use crate::*;

filled_structs! {
    GenerationHead {
        history: ClusterId([5; 16]), salt, key_check, recipients, snapshot_index, snapshot_bytes, begun_ms, last_index,
        last_term, bytes, log_hash: None
    }
    ArchiveStat { wanted_copies, holders, failing, lag_ms, bytes, held_deletions }
    Drive { dir, device, model, serial, smart_warnings }
    ServerDrives { data, journal }
    Export { host, program, has_failover }
    HostService { program, files_in_use, paths, other_exports }
    MarkedFile { file, path, is_in_snapshot, doubts, former_bytes }
    Salvaged { chunk, epoch, last_writer, was_online, copy, old_blocks, lost_blocks }
    SalvageSource { cs, addr, freshness }
    UnreadablePage { chunks, next }
    UnreadableChunk {
        chunk, epoch, index, chunk_bytes, policy, files, last_writer, oldest_lease, is_online, sources, down, base,
        is_base_own, obstacle
    }
    VolumeResize { file, size_bytes, id }
    AttachedVolume { client, host, path, report }
    VolumeReport { file, frontend, address, is_read_only, is_in_use, load, slowest, refused_resize }
    VolumeLoad { per_s, read_latency_us, write_latency_us, throttled_percent, total, total_throttled_ms, total_errors }
    SlowRequest { ended_ms, work: Work::Write, offset_bytes, length_bytes, took_us, cause }
    WaitingFile { file, waited_s, reason }
    VolumePage { volumes, next }
    VolumeInfo {
        file, path, size_bytes, used_bytes, state, is_damaged, hosts, per_s, limits, snapshots, directory_snapshots, mirror,
        is_linked_outside, backup
    }
    VolumeBackup { age_s, is_overdue }
    KeyUsers { users, next }
    KeyUser { file, record, size_bytes, is_in_snapshot, path }
    VolumeMirror { role, lag_s }
    ShardHeartbeat { shard, session, last_command, settings_crc, generation, journal_batches, space, load }
    Generation(_)
    ChunkLineage { index, chunk, parent, family }
    Ownership { first, current, written_by }
    OwnerRequest { client, file, action }
    WhatIfPlan { lost, added, after, received }
    AddedServer { host, location, tier, total_bytes }
    WhatIfPage {
        next, chunks, files, sent, received, copies, without_room_bytes, without_server_bytes, sharing_chunks,
        is_rebuild_paused, allocatable_bytes, rebalance_bytes
    }
}

filled_with! {
    ArchiveCommand = |f| ArchiveCommand::Clear { slot: f.fill() };
    ArchiveReply = |f| ArchiveReply::Data(f.fill());
    SlotContents = |f| SlotContents::Complete(f.fill());
    KeyRequest = |f| KeyRequest::Rewrap(f.fill());
    MarkRequest = |f| MarkRequest::Accept { files: f.fill() };
    SalvageRequest = |f| SalvageRequest::Replace(f.fill());
    HostRequest = |f| HostRequest::Unserved { file: f.fill() };
    HostReply = |f| HostReply::Risks(f.fill());
    VolumeRequest = |f| VolumeRequest::List { top: f.fill(), after: f.fill() };
    VolumeReply = |f| VolumeReply::Resizes(f.fill());
    VolumeFrontend = |_| VolumeFrontend::Nbd;
    DelayCause = |f| DelayCause::Retry(f.fill());
    Freshness = |_| Freshness::Stale;
    WhatIfRequest = |f| WhatIfRequest::Plan(f.fill());
    WhatIfReply = |f| WhatIfReply::Page(f.fill());
    Fate = |_| Fate::Unavailable;
    WaitReason = |f| WaitReason::Replicas(f.fill());
    OwnerAction = |f| OwnerAction::Take(f.fill());
    OwnerClaim = |f| OwnerClaim::Restarted(f.fill());
}

pub(super) fn samples() -> Vec<Sample> {
    let cluster_info = ClusterInfo { level: FeatureLevel::L7, id: Some(ClusterId([5; 16])) };
    let lists: Vec<Vec<Sample>> = vec![
        // One list for each enum.
        vec![sample("ClusterInfo at level 7", cluster_info)],
        variants!(MdsRequest: Waiting { client, files }),
        variants!(WaitReason: TooFewServers, NoSpace, Quota, Replicas(_), Metadata),
        variants!(CsRequest: ServerHeartbeat { round, shards }),
        variants!(CsReply: Vouched { round, shards }, PartialSets { sets, withheld }),
        variants!(CsRequest: Archive(_)),
        variants!(CsCommand: Archive(_)),
        variants!(MdsRequest: ArchiveStat),
        variants!(MdsReply: ArchiveStat(_)),
        variants!(ArchiveCommand: List, ListWithMembership, Write { slot, offset, bytes, head }, Clear { slot }),
        variants!(ArchiveCommand: Read { slot, offset, length }),
        variants!(ArchiveReply: Slots { slots, membership }, Data(_), Failed { status, detail }),
        variants!(SlotContents: Empty, Partial, Complete(_)),
        variants!(CsCommand: ListLost { chunk, epoch, known }),
        variants!(CsRequest: StillLost { chunk, epoch, lost }),
        variants!(MirrorRequest: Hold { client, root, is_held }),
        variants!(SnapshotRequest: Lineage { file, first }),
        variants!(SnapshotReply: Lineage { chunks, next }),
        variants!(MdsRequest: Owner(_)),
        variants!(MdsReply: Ownership(_)),
        variants!(ClientNote: HandOver { file }),
        variants!(OwnerAction: Get, Join, Take(_), Confirm { advance }, Offer, Withdraw),
        variants!(OwnerClaim: Successor(_), Owner(_), Restarted(_)),
        variants!(MdsRequest: WhatIf(_)),
        variants!(MdsReply: WhatIf(_)),
        variants!(WhatIfRequest: Plan(_), Paths(_)),
        variants!(WhatIfReply: Page(_), Paths(_)),
        variants!(Fate: WritesWait, WritesStall, Unavailable, Lost),
        variants!(CsRequest: Drives(_)),
        variants!(MdsRequest: Drives { after }),
        variants!(MdsReply: Drives(_)),
        variants!(MdsRequest: Volumes(_)),
        variants!(MdsReply: Volumes(_)),
        variants!(VolumeRequest: Report { client, volumes, writable }, List { top, after }, Grow { file, size_bytes, id }),
        variants!(VolumeReply: Resizes(_), Attached { volumes, next }, Growing, Grown, NotAttached),
        variants!(VolumeFrontend: VhostUser, Nbd, Ublk),
        variants!(DelayCause: ChunkServer(_), Retry(_), Limit, Metadata, NoSpace, Quota, TooFewServers, OtherRequests),
        variants!(MdsRequest: MakeRoom { chunk, epoch }),
        variants!(MdsRequest: Marks(_), Salvage(_)),
        variants!(MdsReply: Marks(_), Unreadable(_)),
        variants!(MarkRequest: List { top, after }, Accept { files }),
        variants!(SalvageRequest: List { top, after }, Get { chunk }, Replace(_)),
        variants!(Freshness: Current, Stale, Partial),
        variants!(MdsRequest: Hosts(_)),
        variants!(MdsReply: Hosts(_)),
        variants!(HostRequest: MayStop { host, cs, mds }, Services { host, mds }, Unserved { file }),
        variants!(HostRequest: SetExport { file, export, is_started }),
        variants!(HostReply: Risks(_), Services { has_servers, services }, Unserved(_)),
        variants!(CsRequest: DataEnd { chunk, end_bytes }),
        variants!(CsCommand: FindDataEnds(_), Fence(_)),
        variants!(MdsRequest: ListVolumes { top, after, limit }, UseToken { id, proof }),
        variants!(MdsReply: VolumePage(_)),
        variants!(MdsRequest: Keys(_)),
        variants!(MdsReply: KeyUsers(_)),
        variants!(KeyRequest: Get { file }, Users { name, after, paths }, Rewrap(_)),
    ];
    lists.concat()
}
