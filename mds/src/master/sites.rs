//! Routes what concerns two sites and their witness: reports of metadata servers, requests, and the verdict of a split.

use super::Master;
use super::servers::changes::Change;
use crate::server::site_reports::change_of_place;
use crate::server::{Context, Requester};
use crate::state::{Internal, Site, SiteOp, State, TwoSites};
use std::collections::BTreeSet;
use std::time::Duration;
use wire::MdsId;
use wire::mds_api::{MAX_HOST_NAME_BYTES, MdsSite, SiteReport, SiteStat, SiteState, SitesStat};

/// All clients are told of each server that has lost a split, so the servers of a large site take turns.
const TELL_APART: Duration = Duration::from_millis(10);

impl Master {
    pub fn site_reported(&mut self, from: MdsId, report: SiteReport, cx: &mut Context<'_>) {
        let cluster = cx.state.cluster();
        let is_valid = report.host.len().max(report.room.len()) <= MAX_HOST_NAME_BYTES;
        if !is_valid || cluster.mds_list().all(|(id, _)| id != from) {
            return;
        }
        if let Some(place) =
            change_of_place(&report, cluster.place_of(from)).filter(|_| self.phase(cx).serves())
        {
            cx.propose_own(Internal::Sites(Box::new(SiteOp::Place { mds: from, place })));
        }
        if from != cx.me {
            self.leadership.reported(from, report.hears, cx.now());
        }
    }

    pub(super) fn watch_sites(&mut self, cx: &mut Context<'_>) {
        let now = cx.now();
        self.leadership.tick(now.since(self.since), cx);
        for (nth, cs) in (0u32..).zip(self.split.tick(&self.registry, &self.leadership, cx)) {
            self.announce(cs, Change::Probed, cx);
            self.progress.tell_clients_soon(cs, now.after(TELL_APART * nth));
        }
    }

    pub(super) fn sites_stat(&self, cx: &Context<'_>) -> SitesStat {
        let cluster = cx.state.cluster();
        let both = |sites| Site::BOTH.map(|site| self.site_stat(site, sites, cx)).to_vec();
        SitesStat {
            sites: cluster.two_sites().map(both).unwrap_or_default(),
            mds: mds_places(cx.state),
            preferred: cluster.preferred_site().map(String::from),
            connected_ms_ago: self.split.connected_at().map(|at| cx.now().since(at).as_millis() as u64),
        }
    }

    fn site_stat(&self, site: Site, sites: &TwoSites, cx: &Context<'_>) -> SiteStat {
        let cluster = cx.state.cluster();
        let of_cs = sites.servers(site).filter_map(|cs| Some(&cluster.cs(cs)?.host));
        let mds = cluster.mds_list().map(|(id, _)| id).filter(|id| sites.of_mds(*id) == Some(site));
        let hosts = BTreeSet::from_iter(of_cs.chain(mds.filter_map(|id| Some(&cluster.place_of(id)?.host))));
        // A master that is cut off would call its own site the winner until it steps down.
        let voters = Vec::from_iter(cx.consensus.members().into_iter().filter(|(_, of)| of.voter));
        let has_quorum =
            2 * voters.iter().filter(|(id, of)| of.just_heard && cx.hears(*id)).count() > voters.len();
        SiteStat {
            room: sites.name(site).into(),
            state: if has_quorum {
                self.split.state_of(site, sites, self.registry.servers(cx))
            } else {
                SiteState::Undecided
            },
            missing_chunks: cx.state.missing_in_sites().map(|missing| missing[site.index()]),
            hosts: hosts.into_iter().cloned().collect(),
        }
    }
}

pub fn mds_places(state: &State) -> Vec<MdsSite> {
    let of_mds = |(mds, _)| {
        let place = state.cluster().place_of(mds).cloned().unwrap_or_default();
        MdsSite { mds, host: place.host, room: place.room, witness: place.is_witness }
    };
    state.cluster().mds_list().map(of_mds).collect()
}

pub(super) fn set_preferred(requester: Requester, site: String, cx: &mut Context<'_>) {
    cx.propose_for_admin(requester, Internal::Sites(Box::new(SiteOp::Prefer { site })));
}
