//! Golden samples of what no release has yet, in the notation of `protocol_2.rs`.

use super::golden::{Sample, sample};
use crate::mds_api::*;
use crate::rights::Rights;
use crate::token::{TokenDigest, TokenId};

pub(super) fn samples() -> Vec<Sample> {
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
