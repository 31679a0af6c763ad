//! Records the drives that chunk servers report, and lists them.

use crate::server::{Context, Requester};
use crate::state::{Internal, State};
use wire::CsId;
use wire::cs_api::CsReply;
use wire::drive::{MAX_SERVERS_PER_PAGE, ServerDrives};
use wire::mds_api::MdsReply;

/// Servers repeat their reports, so only a change goes into the log.
pub fn on_report(requester: Requester, cs: CsId, report: ServerDrives, cx: &mut Context<'_>) {
    let known = cx.state.cluster().drives().of(cs);
    let drives = report.merged_with(known);
    if known == Some(&drives) {
        return cx.reply_cs(requester, &CsReply::Done);
    }
    cx.propose_for_cs(requester, Internal::SetDrives { cs, drives: Box::new(drives) });
}

pub fn list(after: CsId, state: &State) -> MdsReply {
    let page = state.cluster().drives().after(after).take(MAX_SERVERS_PER_PAGE);
    MdsReply::Drives(page.map(|(cs, drives)| (cs, drives.clone())).collect())
}
