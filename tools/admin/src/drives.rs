//! Asks the master for the drives of the chunk servers.

use crate::Result;
use crate::mds_link::MdsLink;
use std::collections::BTreeMap;
use wire::CsId;
use wire::ask;
use wire::drive::{MAX_SERVERS_PER_PAGE, ServerDrives};

pub type Known = BTreeMap<CsId, ServerDrives>;

pub fn ask(link: &mut MdsLink) -> Result<Known> {
    let mut known = Known::new();
    let mut has_more = true;
    while has_more {
        let after = known.last_key_value().map_or(CsId(0), |(cs, _)| *cs);
        let page = link.ask(ask::ListDrives { after })?;
        has_more = page.len() == MAX_SERVERS_PER_PAGE;
        known.extend(page);
    }
    Ok(known)
}
