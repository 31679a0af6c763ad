//! The feature level that each message needs.
//!
//! A request is checked against its level before it is sent, and again by the master. The sender of any other message asks
//! for its [`Feature`](super::Feature) first. A test holds the rows to the golden files.

use super::FeatureLevel;
use crate::Kind;
use crate::archive::{ArchiveCommand, ArchiveReply};
use crate::coding::{CodingCommand, Conversion};
use crate::cs_api::{CsCommand, CsReply, CsRequest};
use crate::mds_api::{ClientNote, MdsReply, MdsRequest, MirrorRequest, RightsChange, RightsRequest};
use crate::mds_api::{SalvageRequest, SnapshotRequest};

impl Kind {
    /// The oldest protocol version that has this kind of message. Frames carry it, not their sender's newest version.
    #[rustfmt::skip]
    pub const fn protocol(self) -> u16 {
        use Kind::*;
        match self {
            Hello | Welcome | Refused | Ping | Pong | PasswordSalt | PasswordSaltReply | Try
            | TryReply | JoinProof | Right | Identify | Identity | Write | WriteDone | Read | ReadDone | Discard
            | DiscardDone | Sums | SumsDone | Traces | TracesDone | Forward | Stored | Prepare | Prepared | CommitNote
            | ForwardDiscard | Pass | MdsRequest | MdsReply | CsRequest | CsReply | CsCommand | ClientNote | Raft
            | RaftSnapshot | RaftSnapshotDone | RaftSnapshotTaken => 2,
            NoOp | Fetch | Fetched | Repair | RepairStarted | Challenge3 | Proof3 | ClusterInfo => 3,
            Relay | Relayed | TokenTry | PeersDown => 4,
            Share | Shared => 5,
            PutFragment => 6,
            Clock => 8,
            CommitNotes => 9,
            UsagePart | Site => 10,
            RelayToMaster | RelayedFrom | PeersHeard => 10,
            Batch => 11,
        }
    }
}

/// A message that the last release may be unable to decode.
pub trait Leveled {
    /// The lowest feature level whose programs decode it.
    fn min_level(&self) -> FeatureLevel;
}

macro_rules! message_levels {
    ($($message:ident { $($pattern:pat $(if $guard:expr)? => $level:ident,)* })+) => {
        $(impl Leveled for $message {
            fn min_level(&self) -> FeatureLevel {
                match self {
                    $($pattern $(if $guard)? => FeatureLevel::$level,)*
                    _ => FeatureLevel::OLDEST,
                }
            }
        })+
    };
}

// Only what lies above `FeatureLevel::OLDEST`. Rows read:
//     Self::Name { .. } => L10,
//     Self::Hosts(request) if matches!(**request, HostRequest::Name { .. }) => L10,
message_levels! {
    MdsRequest {
        Self::DrainsFit { .. } => L10,
        Self::Mirror(request) if matches!(**request, MirrorRequest::Keep { .. } | MirrorRequest::SetConflict { .. }) => L10,
        Self::Snapshot(request) if matches!(**request, SnapshotRequest::Trash { .. }) => L10,
        Self::Salvage(request) if matches!(**request, SalvageRequest::NextBases { .. }) => L10,
        Self::Rights(request) if matches!(
            **request,
            RightsRequest::Tokens | RightsRequest::Change(RightsChange::IssueToken { .. } | RightsChange::FinishJoin { .. })
        ) => L10,
    }
    MdsReply {
        Self::NextBases(_) => L10,
        Self::Tokens(_) => L10,
    }
    ClientNote {}
    CsRequest {
        Self::Changes(_) => L10,
        Self::Archive(reply) if matches!(**reply, ArchiveReply::HashedSlots { .. }) => L10,
    }
    CsReply {
        Self::Changes(_) => L10,
    }
    CsCommand {
        Self::Coding(command) if matches!(
            **command,
            CodingCommand::Convert { conversion: Conversion::SealAsOrdered(_) | Conversion::ThawShared(_), .. }
        ) => L10,
        Self::Archive(command) if matches!(**command, ArchiveCommand::WriteHashed { .. }) => L10,
    }
}
