//! Serves the list of volumes ([`crate::report::volumes`]) to tools and to the metrics.

use crate::master::Master;
use crate::report::volumes::{VolumeQuery, page};
use crate::server::{Context, Requester};
use ::metrics::Figures;
use wire::mds_api::MdsReply;
use wire::{FileId, ROOT};

pub fn answer(
    requester: Requester,
    (top, after, limit): (FileId, &str, u32),
    master: &Master,
    cx: &Context<'_>,
) -> MdsReply {
    let root = match cx.net.sender(requester.conn) {
        crate::master::cluster::access::Sender::Node(caller) => caller.rights.root,
        _ => ROOT,
    };
    page(&master.report(cx), &master.limits, &VolumeQuery { top, after, limit, root })
        .map_or_else(MdsReply::from, |page| MdsReply::VolumePage(Box::new(page)))
}

pub fn metrics(master: &mut Master, cx: &Context<'_>, figures: &mut Figures) {
    take_page(master, cx);
    master.volume_scan.metrics(figures);
}

pub fn advance_scan(master: &mut Master, cx: &Context<'_>) {
    if master.volume_scan.position().is_some() {
        take_page(master, cx);
    }
}

fn take_page(master: &mut Master, cx: &Context<'_>) {
    let query = VolumeQuery::of_cluster(master.volume_scan.position().unwrap_or_default());
    let page = page(&master.report(cx), &master.limits, &query).expect("the root is a directory");
    master.volume_scan.add(page, cx.state);
}
