//! Golden samples of what protocol 9 (feature level 8) adds, in the notation of `protocol_2.rs`.

use super::golden::{Sample, sample};
use crate::coding::{CodingReply, CodingRequest, EncodingInUse};
use crate::cs_api::{CsCommand, CsRequest, NewChunks};
use crate::mds_api::*;
use crate::progress::*;
use crate::*;

filled_structs! {
    Ancestor { chunk, epoch, last_sequence, replicas }
    KnownHost { host, cs, clients, fence }
    FenceInfo { since_ms, by, is_complete }
    AttachmentRecord {
        host, daemon, frontend, socket, is_read_only, socket_owner, queues, is_shared, allows_resize,
        state: AttachmentState::Incoming
    }
    RecordedVolume { file, path, records }
}

filled_with! {
    AttachmentChange = |f| AttachmentChange::Put(f.fill());
}

pub(super) fn samples() -> Vec<Sample> {
    let cluster_info = ClusterInfo { level: FeatureLevel::L8, id: Some(ClusterId([5; 16])) };
    let lists: Vec<Vec<Sample>> = vec![
        // One list for each enum.
        vec![sample("ClusterInfo at level 8", cluster_info)],
        variants!(FenceRequest: Fence { host, by, force }, Unfence { host, by }, List, Declare { host }),
        vec![sample("MdsRequest::Fences", MdsRequest::from(FenceRequest::List))],
        variants!(HostRequest: ConnectBack { to }, SetMdsAddress { mds, addr }, MdsNodes),
        variants!(HostReply: MdsNodes(_)),
        variants!(MarkRequest: SetSalvaged { file }),
        variants!(VolumeRequest: Quarantined { client, files }),
        variants!(SalvageRequest: Ancestors { chunk }),
        variants!(MdsReply: Ancestors(_), KnownHosts(_)),
        variants!(CsCommand: Ancestors { chunk, ancestors }, NewChunks(_), RevokeFenced { leases, fence },
            CopyShare { chunk, percent, copies }),
        variants!(MdsRequest: Writing { client, files }, ReturnChunks { client, file, lease, chunks }),
        variants!(ClientNote: LeadsMoved { file, maps }, HostFenced),
        variants!(CsRequest: ForksMade(_), FenceKnown { fence }),
        variants!(MdsRequest: Overdue { client, requests, slow }),
        variants!(ClientNote: Outdated { cs }),
        variants!(CsRequest: Overdue { own_disk, requests }, Probed(_)),
        variants!(CsCommand: Probe(_)),
        variants!(PathState: Works { round_trip_us }, Loses { passed_bytes, lost_bytes }, Unreachable, Unknown),
        variants!(ClientNote: HandOverToTarget { file }, Suspended { file, lease }),
        variants!(OwnerAction: StandBy(_), StandByAsTarget(_), Arrive, Inherit(_), Unchanged(_)),
        variants!(VolumeRequest: Change { client, file, change }, Records { top, after, host }),
        variants!(VolumeReply: Records { volumes, next }),
        variants!(AttachmentChange: Put(_), Remove(_), Announce { host }, CancelAnnouncement { host }),
        variants!(AttachmentState: Attached, Owned, Incoming, Fenced, TakenOver),
        variants!(MdsRequest: Overview),
        variants!(MdsReply: Overview(_)),
        variants!(CodingRequest: Failures { file }, Encodings),
        variants!(CodingReply: Failures(_), Encodings(_)),
    ];
    lists.concat()
}

filled_structs! {
    EncodingInUse { encoding, domain, path }
    Overview { health, outage, hosts }
    Outage { summary, remedy, codes }
    HostStat { name, mds, cs, mds_down, cs_down, is_down, is_in_maintenance, is_fenced }
    NewChunks { bindings, led, forks }
    OverdueRequest { cs, chunk, epoch }
    Probe { id, targets, writes }
    DiskState { stalls, hangs, service_us, is_slow }
    ProbeReport { id, paths, write_us, disk, running_ms }
}

filled_with! {
    PathState = |f| fill!(f, PathState::Loses { passed_bytes, lost_bytes });
}
