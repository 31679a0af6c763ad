//! Golden samples of what protocol 10 (feature level 9) adds, in the notation of `protocol_2.rs`.

use super::golden::{Sample, sample};
use crate::cs_api::{CsCommand, CsReply, CsRequest};
use crate::master_route::{PeerHeard, RelayToMaster, RelayedFrom};
use crate::mds_api::{
    ClientNote, FenceRequest, GuestReport, VolumeReply, VolumeRequest, WhatIfReply, WhatIfRequest,
};
use crate::space::{ChunkCount, CountOrder, CountQuery, CountReport, Counted, FileSpace};
use crate::time_slice::TimeSlice;
use crate::usage::records::{Activity, RecordKey, RecordPage, RecordQuery, UsageRecord};
use crate::usage::{AllLimits, FileCounts, Limits, Rate, Throughput, UsageReply, UsageRequest};
use crate::*;
use std::time::Duration;

fn sites() -> mds_api::SitesStat {
    let state = mds_api::SiteState::Won;
    mds_api::SitesStat {
        sites: vec![mds_api::SiteStat {
            room: "a".into(),
            state,
            missing_chunks: Some(1),
            hosts: vec!["b".into()],
        }],
        mds: vec![mds_api::MdsSite { mds: MdsId(2), host: "c".into(), room: "d".into(), witness: true }],
        preferred: Some("e".into()),
        connected_ms_ago: Some(3),
    }
}

fn snapshot_samples() -> Vec<Sample> {
    use crate::mds_api::*;
    let after = SnapshotPosition { path: "a".into(), root: FileId(1) };
    let info = SnapshotInfo {
        name: "b".into(),
        id: SnapshotId([2; 16]),
        created_ms: 3,
        root: FileId(4),
        is_directory: true,
        files: 5,
        size_bytes: 6,
        every_s: 7,
    };
    let listed = ListedSnapshot { owner: FileId(8), path: "c".into(), info, removed_bytes: Some(9) };
    let page = SnapshotPage { snapshots: vec![listed], next: Some(after.clone()) };
    vec![
        sample("SnapshotRequest::ListBelow", SnapshotRequest::ListBelow { top: FileId(10), after }),
        sample("SnapshotReply::Page", SnapshotReply::Page(Box::new(page))),
    ]
}

fn rebase_samples() -> Vec<Sample> {
    use crate::coding::*;
    let geometry = Geometry { encoding: Encoding { data: 2, parity: 1 }, cell_blocks: 3, blocks: 4 };
    let base = |id| Base {
        id: ChunkId(id),
        geometry,
        data_blocks: 5,
        data_extents: 6,
        stored_extents: 7,
        digests: vec![8],
    };
    let place = Place { cs: CsId(9), addr: ([10, 0, 0, 1], 11).into() };
    let placed = |id| PlacedBase { base: base(id), places: vec![place] };
    let change = BaseChange { from: placed(12), to: placed(13), equal: BlockSet(vec![14]) };
    let usage = OverlayUsage { extents: 15, base_blocks: 16 };
    let measurement =
        Measurement { base: Some(base(17)), usage, data_extents: 18, equal: BlockSet(vec![19]) };
    vec![
        sample("Conversion::Rebase", Conversion::Rebase(Box::new(change))),
        sample("JobEnd::Counted", JobEnd::Counted(Box::new(measurement))),
        sample("CodingReport::LocateBase", CodingReport::LocateBase { chunk: ChunkId(1), base: ChunkId(2) }),
        sample("CodingRequest::AtRest", CodingRequest::AtRest { file: FileId(1), first: 2, count: 3 }),
        sample("CodingReply::AtRest", CodingReply::AtRest(Some(1))),
        sample(
            "CodingCommand::Share",
            CodingCommand::Share { chunk: ChunkId(1), percent: 2, conversions: 3 },
        ),
        sample("CodingStage::Rebasing", CodingStage::Rebasing),
    ]
}

fn audit_samples() -> Vec<Sample> {
    use crate::mds_api::*;
    let caller = AuditCaller { host: "a".into(), user: "b".into(), program: "c".into(), is_mount: true };
    let list = AuditRequest::List(AuditQuery { path: "/d".into(), first: 1, is_backwards: true, limit: 2 });
    let author = AuditAuthor {
        node: Some(NodeId(3)),
        token: Some(token::TokenId(4)),
        address: Some([10, 0, 0, 5].into()),
        host: "e".into(),
        user: "f".into(),
        program: "g".into(),
    };
    let [path, target, name, old, new] = ["/h", "/i", "j", "k", "l"].map(|text| Some(text.into()));
    let entry =
        AuditEntry { number: 6, time_ms: 7, author, action: "m".into(), path, target, name, old, new };
    let page = AuditPage { entries: vec![entry], next: Some(8), last: 9 };
    vec![
        sample("AuditRequest::Declare", AuditRequest::Declare(caller)),
        sample("AuditRequest::List", list.clone()),
        sample("MdsRequest::Audit", MdsRequest::from(list)),
        sample("MdsReply::Audit", MdsReply::Audit(Box::new(page))),
    ]
}

pub(super) fn samples() -> Vec<Sample> {
    let cluster_info = ClusterInfo { level: FeatureLevel::L9, id: Some(ClusterId([5; 16])) };
    let query = CountQuery { chunk: ChunkId(3), original: Some(ChunkId(2)), shared: Some(ChunkId(1)) };
    let counts = vec![Counted { query, count: ChunkCount { held: 4, written: 5, released: 6 } }];
    let report = CountReport { counts, changed: vec![ChunkId(7)], room: 8 };
    let order = CountOrder { queries: vec![query], has_more: true, pause_ms: 9 };
    let share = Throughput { operations: 10, bytes: 11 };
    let own = Limits {
        operations: Rate { per_s: 1, burst: 2 },
        bytes: Rate { per_s: 3, burst: 4 },
        max_size: Some(5),
    };
    let limits =
        AllLimits { own, ceiling: Throughput { operations: 6, bytes: 7 }, shares: vec![(FileId(8), share)] };
    let requests = FileCounts { reads: 1, writes: 2, read_bytes: 3, write_bytes: 4 };
    let activity = Activity { requests, stalled_ms: [5, 6, 7, 8, 9, 10, 11, 12] };
    let key = RecordKey { hour: 13, path: "/a".into(), file: FileId(14) };
    let record =
        UsageRecord { key: key.clone(), size_bytes: 15, used_bytes: 16, snapshots_bytes: 17, activity };
    let page =
        RecordPage { records: vec![record], next: Some(key.clone()), open_hour: 18, damaged_hour: Some(19) };
    let records = RecordQuery { top: FileId(20), path: "/b".into(), after: key, end_hour: 21 };
    let space = FileSpace { used_bytes: 1, own_bytes: 2, snapshots_bytes: 3 };
    let guests =
        GuestReport { host: "a".into(), daemon: "b".into(), lost: vec![FileId(1)], waiting: vec![FileId(2)] };
    let metrics_at = || Some(Box::new(([10, 0, 0, 1], 9610).into()));
    let mut stored = Head::new(Kind::Stored, 0);
    TimeSlice { wait: Duration::from_micros(64), piece: Duration::from_micros(3) }.put_into(&mut stored);
    [
        sample("ClusterInfo at level 9", cluster_info),
        sample("CsRequest::Counts", CsRequest::Counts(Box::new(report))),
        sample(
            "CsRequest::Losses",
            CsRequest::Losses(vec![progress::PeerLoss { peer: [10, 0, 0, 1].into(), sent: 2, lost: 3 }]),
        ),
        sample("CsRequest::MetricsPort", CsRequest::MetricsPort(9610)),
        sample("CsRequest::ReplicaWrites", CsRequest::ReplicaWrites { bytes: 1 }),
        sample("CsCommand::ServeMetrics", CsCommand::ServeMetrics(metrics_at())),
        sample("CsCommand::ReportReplicaWrites", CsCommand::ReportReplicaWrites),
        sample("ClientNote::ServeMetrics", ClientNote::ServeMetrics(metrics_at())),
        sample(
            "HostRequest::MetricsPort",
            mds_api::HostRequest::MetricsPort { client: ClientId(1), port: 9610 },
        ),
        sample("HostRequest::ReplicaWrites", mds_api::HostRequest::ReplicaWrites),
        sample("HostReply::ReplicaWrites", mds_api::HostReply::ReplicaWrites(vec![(CsId(1), 2)])),
        sample("CsReply::Count", CsReply::Count(Box::new(order))),
        sample("CsCommand::ReportCounts", CsCommand::ReportCounts),
        sample("ClientNote::AllLimits", ClientNote::AllLimits(vec![(FileId(9), limits)])),
        sample("ClientNote::Share", ClientNote::Share { directory: FileId(9), share: Box::new(share) }),
        sample(
            "UsageRequest::Account",
            UsageRequest::Account { client: ClientId(1), files: vec![(FileId(2), activity)] },
        ),
        sample("UsageRequest::Records", UsageRequest::Records(Box::new(records))),
        sample("UsageRequest::Spaces", UsageRequest::Spaces { files: vec![FileId(1)] }),
        sample("UsageReply::Records", UsageReply::Records(Box::new(page))),
        sample("UsageReply::Spaces", UsageReply::Spaces(vec![space])),
        sample("Compression::Lz4", coding::Compression::Lz4),
        sample(
            "Conversion::SealCompressed",
            coding::Conversion::SealCompressed {
                base: ChunkId(1),
                encoding: coding::Encoding { data: 2, parity: 3 },
                places: vec![coding::Place { cs: CsId(4), addr: ([10, 0, 0, 5], 6).into() }],
                min_blocks: 7,
                compression: coding::Compression::Lz4,
            },
        ),
        sample("WhatIfRequest::Rates", WhatIfRequest::Rates),
        sample("WhatIfReply::Rates", WhatIfReply::Rates(vec![(CsId(1), 2)])),
        sample(
            "WhatIfRequest::Saving",
            WhatIfRequest::Saving(Box::new(mds_api::SavingPlan {
                encoding: coding::Encoding { data: 5, parity: 3 },
                top: FileId(1),
                after: ChunkId(2),
            })),
        ),
        sample(
            "WhatIfReply::Saving",
            WhatIfReply::Saving(Box::new(mds_api::SavingPage {
                next: Some(ChunkId(1)),
                chunks: 2,
                coded_chunks: 3,
                uncounted_chunks: 4,
                data_bytes: 5,
                present_bytes: 6,
                base_bytes: 7,
                bases: 8,
                replica_bytes: 9,
                sample: vec![ChunkId(10)],
            })),
        ),
        sample("CodingRequest::Cost", coding::CodingRequest::Cost),
        sample(
            "CodingReply::Cost",
            coding::CodingReply::Cost(coding::SpaceCost { data_bytes: 1, raw_bytes: 2, available_bytes: 3 }),
        ),
        sample("VolumeRequest::Guests", VolumeRequest::Guests(Box::new(guests))),
        sample("VolumeReply::GuestsNoted", VolumeReply::GuestsNoted { is_fenced: true }),
        sample("VolumeRequest::LostOn", VolumeRequest::LostOn { file: FileId(1) }),
        sample("VolumeReply::LostOn", VolumeReply::LostOn(vec!["a".into()])),
        sample(
            "FenceRequest::UnfenceUnlessGuests",
            FenceRequest::UnfenceUnlessGuests { host: "a".into(), by: "b".into() },
        ),
        sample("RelayToMaster", RelayToMaster { master: ([10, 0, 0, 1], 2510).into() }),
        sample(
            "RelayedFrom",
            RelayedFrom { follower: MdsId(2), addr: ([10, 0, 0, 3], 4).into(), certificate: Some([5; 32]) },
        ),
        sample("PeersHeard", vec![PeerHeard { mds: MdsId(1), ago_ms: 2 }]),
        sample("MdsRequest::InRoom", mds_api::MdsRequest::InRoom { client: ClientId(1), room: "a".into() }),
        sample("ClientNote::Neighbours", mds_api::ClientNote::Neighbours { servers: vec![CsId(2)] }),
        Sample::raw("flags::TIME_SLICE", &stored.flags.to_le_bytes()),
        Sample::raw("TimeSlice in a header", &stored.offset_bytes.to_le_bytes()),
        sample("HostRequest::Sites", mds_api::HostRequest::Sites { probes: true }),
        sample(
            "HostRequest::SetWitness",
            mds_api::HostRequest::SetWitness { mds: MdsId(1), is_witness: true },
        ),
        sample("HostReply::Sites", mds_api::HostReply::Sites(Box::new(sites()))),
        sample("SiteState::Up", mds_api::SiteState::Up),
        sample("SiteState::Won", mds_api::SiteState::Won),
        sample("SiteState::Lost", mds_api::SiteState::Lost),
        sample("SiteState::Behind", mds_api::SiteState::Behind),
        sample("SiteState::Undecided", mds_api::SiteState::Undecided),
        sample(
            "SiteReport",
            mds_api::SiteReport { host: "a".into(), room: "b".into(), witness: true, hears: vec![MdsId(1)] },
        ),
    ]
    .into_iter()
    .chain(rebase_samples())
    .chain(audit_samples())
    .chain(snapshot_samples())
    .collect()
}
