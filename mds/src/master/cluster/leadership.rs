//! Which metadata server is the master in a cluster with a witness (docs/internals/sites.md).
//!
//! Invariants:
//! - a witness serves no request, and so changes nothing, while another voter could lead;
//! - the leadership leaves a site only for one with a better claim, or for the preferred one after a long calm. No rule undoes
//!   what another one has done.

use crate::master::servers::split::favoured_site;
use crate::server::Context;
use crate::server::site_reports::REPORT_LASTS;
use crate::state::{Site, TwoSites, config};
use shards::Timestamp;
use shards::mutant::{Mutant, on};
use std::collections::BTreeMap;
use std::time::Duration;
use wire::MdsId;

/// A new master has heard from all servers that it reaches by then.
const HEARS_ALL_AFTER: Duration = Duration::from_millis(400);
/// A witness waits so long for its best successor to catch up.
const CATCHES_UP_WITHIN: Duration = Duration::from_secs(3);
/// The master of a site that has lost a split stays so long, as the other site's guests need a master to go on.
const LOSER_STAYS: Duration = Duration::from_secs(5);
/// The leadership returns to the preferred site after so many times `mds.wd.slow_tout`.
const CALM_TIMEOUTS: u32 = 10;
/// A server lags if it lacks what was committed so long ago.
const LAGS_AFTER: Duration = Duration::from_millis(500);

#[derive(Default)]
pub struct Leadership {
    /// Whom each other server has heard, and when it has said so.
    heard_by: BTreeMap<MdsId, (Vec<MdsId>, Timestamp)>,
    has_lost_since: Option<Timestamp>,
    calm_since: Option<Timestamp>,
    /// What was committed at the last look at the preferred site, and when that was.
    committed: (u64, Timestamp),
}

/// The other voters that may stay the master.
fn successors(cx: &Context<'_>) -> Vec<MdsId> {
    let may_stay =
        |id: &MdsId| *id != cx.me && !cx.removed.contains(id) && !cx.state.cluster().is_witness(*id);
    cx.consensus.conf().voters.iter().map(|id| MdsId(*id)).filter(may_stay).collect()
}

fn successors_in(site: Site, sites: &TwoSites, cx: &Context<'_>) -> Vec<MdsId> {
    let is_there =
        |id: &MdsId| sites.of_mds(*id) == Some(site) && !cx.state.cluster().mds_in_maintenance(*id);
    successors(cx).into_iter().filter(is_there).collect()
}

/// Whether the master is in this site, or could hand over to it.
pub fn can_be_in(site: Site, sites: &TwoSites, cx: &Context<'_>) -> bool {
    sites.of_mds(cx.me) == Some(site) || successors_in(site, sites, cx).into_iter().any(|id| cx.hears(id))
}

pub fn witness_must_yield(cx: &Context<'_>) -> bool {
    cx.state.cluster().is_witness(cx.me)
        && !on(Mutant::WitnessLeads)
        && successors(cx).into_iter().any(|id| cx.hears(id))
}

/// `age`: for how long the witness has been the master.
pub fn leave_witness(age: Duration, cx: &mut Context<'_>) {
    let cluster = cx.state.cluster();
    let favoured = favoured_site(cx.state);
    let rank = |id: MdsId| {
        let site = cluster.two_sites().and_then(|sites| sites.of_mds(id));
        let is_in = |wished: Option<Site>| site.is_some() && site == wished;
        (
            !cluster.mds_in_maintenance(id),
            is_in(favoured),
            is_in(cluster.two_sites().and_then(TwoSites::preferred)),
        )
    };
    let mut others = successors(cx);
    others.retain(|id| age < HEARS_ALL_AFTER || cx.hears(*id));
    let best = others.iter().map(|id| rank(*id)).max();
    cx.consensus.hand_over(|id| others.contains(&id) && (Some(rank(id)) == best || age >= CATCHES_UP_WITHIN));
}

impl Leadership {
    pub fn reported(&mut self, from: MdsId, hears: Vec<MdsId>, now: Timestamp) {
        self.heard_by.insert(from, (hears, now));
    }

    /// `age`: for how long this server has been the master.
    pub fn tick(&mut self, age: Duration, cx: &mut Context<'_>) {
        let Some(sites) = cx.state.cluster().two_sites() else { return };
        let now = cx.now();
        let own = sites.of_mds(cx.me);
        let favoured = favoured_site(cx.state);
        let has_lost = own.is_some() && own == sites.lost();
        self.has_lost_since = has_lost.then(|| self.has_lost_since.unwrap_or(now));
        if let Some(better) = favoured.filter(|site| own == Some(site.other()) && age >= HEARS_ALL_AFTER) {
            self.go_to_better_site(better, sites, cx);
        }
        match sites.preferred().filter(|site| own != Some(*site) && favoured != Some(site.other())) {
            Some(preferred) if sites.lost().is_none() => self.return_when_calm(preferred, sites, cx),
            _ => self.calm_since = None,
        }
    }

    /// If the master hears no metadata server of a site: the witnesses that do.
    pub fn ways_around_to(&self, site: Site, sites: &TwoSites, cx: &Context<'_>) -> Vec<MdsId> {
        let there = successors_in(site, sites, cx);
        if there.iter().any(|id| cx.hears(*id)) {
            return Vec::new();
        }
        let fresh = self.heard_by.iter().filter(|(_, (_, at))| cx.now().since(*at) < REPORT_LASTS);
        let reaching = fresh.filter(|(_, (hears, _))| hears.iter().any(|id| there.contains(id)));
        reaching.map(|(id, _)| *id).filter(|id| sites.of_mds(*id).is_none()).collect()
    }

    /// A site that is cut off from the master can win only if the leadership gets there, which it does by way of the witness.
    fn go_to_better_site(&self, site: Site, sites: &TwoSites, cx: &mut Context<'_>) {
        let mut next = self.ways_around_to(site, sites, cx);
        if self.has_lost_since.is_some_and(|since| cx.now().since(since) >= LOSER_STAYS) {
            next.extend(successors_in(site, sites, cx));
        }
        cx.consensus.hand_over(|id| next.contains(&id));
    }

    fn return_when_calm(&mut self, site: Site, sites: &TwoSites, cx: &mut Context<'_>) {
        let now = cx.now();
        if now.since(self.committed.1) < LAGS_AFTER {
            return;
        }
        let (committed, _) = std::mem::replace(&mut self.committed, (cx.consensus.commit(), now));
        let members = cx.consensus.members();
        let keeps_up =
            |id: &MdsId| members.iter().any(|(member, of)| member == id && of.matched >= committed);
        let mut there = successors_in(site, sites, cx);
        there.retain(|id| cx.hears(*id) && keeps_up(id));
        self.calm_since = (!there.is_empty()).then(|| self.calm_since.unwrap_or(now));
        let calm =
            Duration::from_millis(cx.state.cluster().config_number(config::SLOW_TIMEOUT_MS)) * CALM_TIMEOUTS;
        if self.calm_since.take_if(|since| now.since(*since) >= calm).is_some() {
            cx.consensus.hand_over(|id| there.contains(&id));
        }
    }
}
