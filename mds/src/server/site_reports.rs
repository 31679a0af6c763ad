//! What a metadata server tells the others of its site (docs/internals/sites.md).
//!
//! It tells where it runs until the state has that. With two sites it goes on, and adds whom it hears: only through the
//! witness can a master learn whether the other site is cut off or dead.

use super::Context;
use crate::master::cluster::leadership;
use crate::state::{MdsPlace, room_of};
use shards::{Buf, Timestamp};
use std::collections::BTreeMap;
use std::time::Duration;
use wire::mds_api::SiteReport;
use wire::{Frame, Head, Kind, MdsId};

const REPORT_EVERY: Duration = Duration::from_millis(200);
/// A report says for so long that its sender is there.
pub const REPORT_LASTS: Duration = Duration::from_millis(600);
/// A witness that needs so long to hand over has no good successor. It then invites no master to try again for a while.
const HANDS_OVER_WITHIN: Duration = Duration::from_secs(2);
const MUTED_FOR: Duration = Duration::from_secs(600);

#[derive(Default)]
pub(super) struct SiteReports {
    report_at: Timestamp,
    heard_at: BTreeMap<MdsId, Timestamp>,
    yields_since: Option<Timestamp>,
    muted_until: Timestamp,
}

impl SiteReports {
    pub fn heard(&mut self, from: MdsId, now: Timestamp) {
        self.heard_at.insert(from, now);
    }

    /// Sends a report if one is due, and returns it for this server's own master.
    pub fn tick(&mut self, cx: &mut Context<'_>) -> Option<SiteReport> {
        let now = cx.now();
        if now < self.report_at || cx.consensus.hangs() {
            return None;
        }
        self.report_at = now.after(REPORT_EVERY);
        let yields = cx.consensus.is_leader() && leadership::witness_must_yield(cx);
        self.yields_since = yields.then(|| self.yields_since.unwrap_or(now));
        if self.yields_since.is_some_and(|since| now.since(since) >= HANDS_OVER_WITHIN) {
            self.muted_until = now.after(MUTED_FOR);
        }
        self.heard_at.retain(|_, at| now.since(*at) < REPORT_LASTS);
        let report = SiteReport {
            host: cx.config.host.clone(),
            room: room_of(&cx.config.location).into(),
            witness: cx.config.control.witness,
            hears: self.heard_at.keys().copied().filter(|_| now >= self.muted_until).collect(),
        };
        let cluster = cx.state.cluster();
        if cluster.two_sites().is_none() && change_of_place(&report, cluster.place_of(cx.me)).is_none() {
            return None;
        }
        let frame = Frame::new(Head::new(Kind::Site, 0), &wire::encode!(&report), Buf::empty());
        for conn in Vec::from_iter(cluster.mds_list().filter_map(|(id, _)| cx.net.line(id))) {
            cx.net.send(conn, &frame, cx.io);
        }
        Some(report)
    }
}

/// The sender's place, unless the state has it.
pub fn change_of_place(report: &SiteReport, known: Option<&MdsPlace>) -> Option<MdsPlace> {
    let is_witness = known.map_or(report.witness, |known| known.is_witness);
    let place = MdsPlace { host: report.host.clone(), room: report.room.clone(), is_witness };
    (place != known.cloned().unwrap_or_default()).then_some(place)
}
