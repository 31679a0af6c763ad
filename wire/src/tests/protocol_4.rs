//! Golden samples of what protocol 4 adds, in the notation of `protocol_2.rs`.

use super::golden::Sample;
use crate::cs_api::*;
use crate::data::{Holdings, Prepared4};
use crate::mds_api::*;
use crate::recovery::*;
use crate::relay::Relay;
use crate::rights::{Rights, RightsUpdate, Roles};
use crate::token::{TokenDigest, TokenId};

pub(super) fn samples() -> Vec<Sample> {
    let lists: Vec<Vec<Sample>> = vec![
        variants!(MdsRequest: Health, Unreachable { client, servers }),
        variants!(MdsReply: Health(_)),
        variants!(HealthSeverity: Warning, Error),
        variants!(CsRequest: ScrubOverdue { age_s }),
        vec![super::golden::sample("PeersDown", vec![crate::MdsId(2), crate::MdsId(3)])],
        variants!(MdsRequest: ResolveFrom { directory, path }, Rights(_)),
        variants!(MdsReply: Rights(_)),
        variants!(CsRequest: Permits { node, rights, chunks }),
        variants!(CsReply: Permits { permits }),
        variants!(CsCommand: Rights(_)),
        variants!(RightsRequest: Own, List, Change(_)),
        variants!(RightsChange: MakeToken { id, digest, rights, lifetime_s, max_nodes }, RevokeToken { id },
            SetNode { node, rights, cs, mds }, SetPassword { rights }),
        variants!(MdsRequest: Maintenance(_)),
        variants!(MdsReply: Maintenance(_)),
        variants!(MaintenanceRequest: List, Check { host, mds }, Start { host, mds, duration_s, force },
            Stop { host, force }),
        variants!(ClientNote: Evacuated { cs }),
        wholes!(Relay),
        wholes!(Prepared4),
        variants!(MdsRequest: Backup { id, piece }, BackedUp { time_ms }, Recovery { after }, FinishRecovery),
        variants!(MdsReply: BackupPiece(_), Recovery(_)),
        variants!(CsRequest: Inventory(_)),
        variants!(CsCommand: CsMembership(_), Bindings(_), TakeInventory { first_lease }, ReportAll),
    ];
    lists.concat()
}

filled_with! {
    MaintenanceRequest = |_| MaintenanceRequest::List;
    HealthSeverity = |_| HealthSeverity::Error;
    RightsRequest = |_| RightsRequest::List;
    RightsChange = |f| RightsChange::RevokeToken { id: f.fill() };
}

filled_structs! {
    HostMaintenance { host, cs, mds, seconds_left, is_ready, replicas_left, risks }
    Relay { cs, addr, client }
    Prepared4 { state, holdings }
    Holdings { complete, early, torn }
    Health { status, conditions }
    HealthCondition { code, severity, cause, remedy }
    CsMembership { servers, removed }
    Binding { chunk, file, index }
    ShardRecords { membership, bindings }
    HeldReplica { chunk, epoch, set, last_sequence, version, watermark, largest_lease, is_emptied }
    InventoryPage { replicas, records, highest_deleted }
    BackupPiece { bytes, index, term, level, time_ms }
    ChangedFile { file, path, changes }
    RecoveryStat { copy_time_ms, is_serving, missing, waiting_chunks, unknown_chunks, files, next }
    Roles(_) TokenId(_) TokenDigest(_)
    Rights { roles, root, read_only }
    RightsUpdate { reassigned, sessions }
    Permit { chunk, epoch, grant, write_lease }
    RightsInfo { rights, path }
    RightsList { nodes, tokens, password, mds }
    TokenInfo { id, grants, expires_ms, is_expired, nodes, max_nodes }
}
