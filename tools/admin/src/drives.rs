//! Asks the master for the drives of the chunk servers.

use crate::mds_link::MdsLink;
use crate::{Error, Result};
use std::collections::BTreeMap;
use wire::drive::{MAX_SERVERS_PER_PAGE, ServerDrives};
use wire::mds_api::{MdsReply, MdsRequest};
use wire::{CsId, Feature};

pub type Known = BTreeMap<CsId, ServerDrives>;

/// After another request on this link, which tells the cluster's level. Empty before `upgrade --finalize`.
pub fn ask(link: &mut MdsLink) -> Result<Known> {
    let mut known = Known::new();
    let mut has_more = link.cluster_info().level.has(Feature::DriveNames);
    while has_more {
        let after = known.last_key_value().map_or(CsId(0), |(cs, _)| *cs);
        let MdsReply::Drives(page) = link.ask(&MdsRequest::Drives { after })? else {
            return Err(Error::UnexpectedReply);
        };
        has_more = page.len() == MAX_SERVERS_PER_PAGE;
        known.extend(page);
    }
    Ok(known)
}
