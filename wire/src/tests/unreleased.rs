//! Golden samples of what no release has yet, in the notation of `protocol_2.rs`.

use super::filled::Filler;
use super::golden::{Sample, sample};
use crate::archive::{ArchiveCommand, ArchiveReply, LogHash};
use crate::cs_api::{CsCommand, CsRequest};
use crate::mds_api::*;
use crate::rights::Rights;
use crate::token::{TokenDigest, TokenId};

filled_structs! {
    LogHash { hash, tag }
}

fn drains() -> Vec<Sample> {
    variants!(MdsRequest: DrainsFit { servers })
}

fn log_hashes() -> Vec<Sample> {
    let filler = &mut Filler::default();
    let write = fill!(filler, ArchiveCommand::WriteHashed { slot, offset, bytes, head });
    let slots = fill!(filler, ArchiveReply::HashedSlots { slots, membership });
    vec![
        sample("ArchiveCommand::WriteHashed", write.clone()),
        sample("ArchiveReply::HashedSlots", slots.clone()),
        sample("CsCommand::Archive with a hash", CsCommand::Archive(Box::new(write))),
        sample("CsRequest::Archive with hashes", CsRequest::Archive(Box::new(slots))),
    ]
}

fn reminders() -> Vec<Sample> {
    use crate::space::{ChangeOrder, ChangeReport, CountOrder, CountReport, Reminder};
    let reminders = vec![Reminder { chunk: crate::ChunkId(1), after_s: 2, needs_check: true }];
    let counts = CountReport { room: 3, ..CountReport::default() };
    let report = ChangeReport { counts, trimmed: vec![crate::ChunkId(4)], reminders: reminders.clone() };
    let order = ChangeOrder { counts: CountOrder { pause_ms: 5, ..CountOrder::default() }, reminders };
    vec![
        sample("CsRequest::Changes", CsRequest::Changes(Box::new(report))),
        sample("CsReply::Changes", crate::cs_api::CsReply::Changes(Box::new(order))),
    ]
}

fn conversions() -> Vec<Sample> {
    use crate::coding::{CodingCommand, Compression, Conversion, SealOrder, SharedThaw};
    let filler = &mut Filler::default();
    let plain = SealOrder::plain(filler.fill(), filler.fill(), filler.fill(), filler.fill());
    let (compression, must_beat_replicas) = (Some(Compression::Lz4), Some(3));
    let order = SealOrder { compression, must_beat_replicas, uses_reserve: true, followers: 7, ..plain };
    let thaw = Conversion::ThawShared(Box::new(SharedThaw { placed: filler.fill(), source: filler.fill() }));
    let command = CodingCommand::Convert { job: 1, set: filler.fill(), conversion: thaw.clone() };
    let seal = Conversion::SealAsOrdered(Box::new(order));
    let sealing = CodingCommand::Convert { job: 1, set: filler.fill(), conversion: seal.clone() };
    vec![
        sample("Conversion::SealAsOrdered", seal),
        sample("CsCommand::Coding with an ordered seal", CsCommand::Coding(Box::new(sealing))),
        sample("Conversion::ThawShared", thaw),
        sample("CsCommand::Coding with a shared thaw", CsCommand::Coding(Box::new(command))),
    ]
}

pub(super) fn samples() -> Vec<Sample> {
    [log_hashes(), conversions(), drains(), reminders(), tokens(), undoing(), super::mirrors::guard_samples()]
        .concat()
}

filled_structs! {
    NextBase { base, is_own }
}

fn undoing() -> Vec<Sample> {
    let filler = &mut Filler::default();
    let trash = fill!(filler, SnapshotRequest::Trash { client, file, id });
    let next_bases = fill!(filler, SalvageRequest::NextBases { chunk });
    let lists: Vec<Vec<Sample>> = vec![
        variants!(SnapshotRequest: Trash { client, file, id }),
        variants!(SalvageRequest: NextBases { chunk }),
        variants!(MdsReply: NextBases(_)),
        vec![
            sample("MdsRequest::Snapshot Trash", MdsRequest::Snapshot(Box::new(trash))),
            sample("MdsRequest::Salvage NextBases", MdsRequest::Salvage(Box::new(next_bases))),
        ],
    ];
    lists.concat()
}

fn tokens() -> Vec<Sample> {
    let lists: Vec<Vec<Sample>> = vec![
        variants!(RightsRequest: Tokens),
        variants!(RightsChange: IssueToken { id, digest, rights, lifetime_s, purpose }, FinishJoin { node }),
        variants!(TokenPurpose: Api, Hosts { uses }, Init { uses }),
        variants!(MdsReply: Tokens(_)),
    ];
    let rights = |name: &str, request| {
        sample(format!("MdsRequest::Rights {name}"), MdsRequest::Rights(Box::new(request)))
    };
    let issue = |purpose| {
        let (id, digest) = (TokenId(1), TokenDigest([2; 32]));
        RightsRequest::Change(RightsChange::IssueToken {
            id,
            digest,
            rights: Rights::ALL,
            lifetime_s: 3,
            purpose,
        })
    };
    let of_tokens = vec![
        rights("Tokens", RightsRequest::Tokens),
        rights("IssueToken Api", issue(TokenPurpose::Api)),
        rights("IssueToken Init", issue(TokenPurpose::Init { uses: 4 })),
        rights("IssueToken Hosts", issue(TokenPurpose::Hosts { uses: 4 })),
        rights("FinishJoin", RightsRequest::Change(RightsChange::FinishJoin { node: crate::NodeId(5) })),
    ];
    [lists.concat(), of_tokens].concat()
}

filled_with! {
    TokenPurpose = |f| TokenPurpose::Hosts { uses: f.fill() };
}

filled_structs! {
    TokenDetails { id, purpose, is_revoked, with_servers }
}
