//! Makes one decision for a split of two sites (docs/internals/sites.md).
//!
//! A sign of trouble starts rounds of probes across the sites ([`round`]). If they fail, one log entry names the site that
//! has lost, and [`super::fitness`] excludes its servers. The rounds go on until the link works.
//!
//! Invariant: while the master hears a server, no primary of the other site has it dropped before probes have shown that
//! the sites are still connected. Otherwise each chunk would have a winner of its own, and a disk needs all of its chunks.

mod round;

use super::Servers;
use super::registry::CsRegistry;
use crate::master::cluster::leadership::{self, Leadership};
use crate::server::Context;
use crate::state::{ChunkView, Internal, Site, SiteOp, State, TwoSites, config};
use round::{Finding, Round};
use shards::mutant::{Mutant, on};
use shards::{ConnId, Timestamp};
use std::collections::BTreeMap;
use std::time::Duration;
use wire::mds_api::SiteState;
use wire::progress::{ProbeReport, overdue_after};
use wire::{CsId, Role};

/// Rounds in a row that must fail.
const ROUNDS: u32 = 3;
/// In silence timeouts: a complaint waits no longer for probes that prove nothing, and a verdict outlasts its winner no longer.
const TIMEOUT_IN_SILENCES: u32 = 4;
/// A verdict ends when the link has worked for this part of `mds.wd.slow_tout`, like the exclusion of one server.
const PROBATION_SHARE: u32 = 6;

/// What becomes of a primary's complaint about a path.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Screened {
    Counts,
    /// The primary repeats it.
    Waits,
    /// Another host of the primary's site may reach the last replica of the other site.
    PrimaryYields,
}

#[derive(Default)]
pub struct SplitWatch {
    /// Rounds begin until then.
    watches_until: Timestamp,
    round: Option<Round>,
    next_round_at: Timestamp,
    failed_rounds: u32,
    /// When the first and the last of the latest rounds began, if all of them have passed.
    connected: Option<(Timestamp, Timestamp)>,
    /// When each primary has first and last complained about a server of the other site.
    complaints: BTreeMap<(CsId, CsId), (Timestamp, Timestamp)>,
    winner_is_silent_since: Option<Timestamp>,
    /// The verdict that the other parts of the master know.
    announced: Option<Site>,
}

/// The site that has won a split, or else the one that lacks fewer chunks.
pub fn favoured_site(state: &State) -> Option<Site> {
    let better = || {
        let missing = state.missing_in_sites().filter(|_| !on(Mutant::StaleSiteWins))?;
        Site::BOTH.into_iter().find(|site| missing[site.index()] < missing[site.other().index()])
    };
    state.cluster().two_sites()?.lost().map(Site::other).or_else(better)
}

fn is_heard(site: Site, sites: &TwoSites, servers: Servers<'_>) -> bool {
    sites.servers(site).any(|cs| servers.fitness(cs).answers_master())
}

/// `None` while the chunks are counted.
fn winner(is_broken: [bool; 2], sites: &TwoSites, cx: &Context<'_>) -> Option<Site> {
    cx.state.missing_in_sites()?;
    let intact =
        Site::BOTH.into_iter().find(|site| !is_broken[site.index()] && is_broken[site.other().index()]);
    let own = sites.of_mds(cx.me);
    let preferred = sites.preferred().filter(|site| own.is_none() || leadership::can_be_in(*site, sites, cx));
    favoured_site(cx.state).or(intact).or(preferred).or(own).or(Some(Site::First))
}

/// The master's site, if the other one is cut off and not dead. That one would otherwise return by way of the witness, and hold
/// the guests up a second time.
fn winner_over_silent_site(
    leadership: &Leadership,
    sites: &TwoSites,
    servers: Servers<'_>,
    cx: &Context<'_>,
) -> Option<Site> {
    cx.state.missing_in_sites()?;
    sites.of_mds(cx.me).filter(|own| {
        is_heard(*own, sites, servers)
            && !is_heard(own.other(), sites, servers)
            && favoured_site(cx.state) != Some(own.other())
            && !leadership.ways_around_to(own.other(), sites, cx).is_empty()
    })
}

impl SplitWatch {
    /// Something waits, and the link between the sites may be the cause.
    pub fn watch(&mut self, servers: Servers<'_>) {
        self.watches_until = servers.now.after(servers.registry.silence_timeout);
    }

    pub fn probed(&mut self, conn: ConnId, report: &ProbeReport) {
        self.round.iter_mut().for_each(|round| round.answered(conn, report));
    }

    /// The chunk's primary can't reach these replicas.
    pub fn screen(&mut self, view: &ChunkView, suspects: &[CsId], servers: Servers<'_>) -> Screened {
        let cluster = servers.state.cluster();
        let sites = cluster.two_sites().filter(|sites| sites.lost().is_none() && !on(Mutant::SplitByChunk));
        let (Some(sites), Some(primary)) = (sites, view.primary()) else { return Screened::Counts };
        let serves = |cs: &CsId| servers.fitness(*cs).serves_chunk(view.chunk);
        let is_across = |cs: &CsId| sites.are_apart(primary, *cs);
        if suspects.iter().any(is_across) {
            self.watch(servers);
        }
        let is_guarded = |cs: &CsId| is_across(cs) && view.role_of(*cs) == Some(Role::InSync) && serves(cs);
        let Some(suspect) = suspects.iter().copied().find(is_guarded) else { return Screened::Counts };
        let now = servers.now;
        let silence = servers.registry.silence_timeout;
        let (since, last) = self.complaints.entry((primary, suspect)).or_insert((now, now));
        *last = now;
        let others = || view.in_sync().filter(serves).filter(|cs| !suspects.contains(cs));
        let is_last = !others().any(|cs| is_across(&cs));
        // The primary has waited for `silence`, so a round within that time has met the same fault. The last replica gets
        // longer, because a link that has just returned needs a moment more for the primary than for a probe.
        let is_one_link = self.connected.is_some_and(|(first, last)| match is_last {
            true => last >= first.max(*since).after(silence / 2),
            false => now.since(last) < silence,
        });
        let host_of = |cs| cluster.cs(cs).map(|record| record.host_id);
        if !is_one_link && now.since(*since) < silence * TIMEOUT_IN_SILENCES {
            Screened::Waits
        } else if is_one_link && is_last && others().any(|cs| host_of(cs) != host_of(primary)) {
            Screened::PrimaryYields
        } else {
            Screened::Counts
        }
    }

    /// Returns the servers whose site has lost a split, or is used again.
    pub fn tick(
        &mut self,
        registry: &CsRegistry,
        leadership: &Leadership,
        cx: &mut Context<'_>,
    ) -> Vec<CsId> {
        let Some(sites) = cx.state.cluster().two_sites() else {
            *self = SplitWatch::default();
            return Vec::new();
        };
        let servers = registry.servers(cx);
        let now = servers.now;
        let silence = registry.silence_timeout;
        self.complaints.retain(|_, (_, last)| now.since(*last) < silence * 2);
        if let Some((began, finding)) =
            self.round.as_ref().and_then(|round| Some((round.began, round.finding(servers)?)))
        {
            self.round = None;
            self.note(began, finding, servers);
            let winner = match finding {
                _ if self.failed_rounds < ROUNDS
                    || sites.lost().is_some()
                    || on(Mutant::SplitStaysUndecided) =>
                {
                    None
                }
                Finding::Split { is_broken } => winner(is_broken, sites, cx),
                _ => winner_over_silent_site(leadership, sites, servers, cx),
            };
            if let Some(lost) = winner.map(|winner| sites.name(winner.other()).into()) {
                cx.propose_own(Internal::Sites(Box::new(SiteOp::Split { lost })));
            }
        }
        if let Some(lost) = sites.lost() {
            self.watch(servers);
            self.review(lost, sites, servers, cx);
        }
        if self.round.is_none() && now >= self.next_round_at {
            if now < self.watches_until {
                self.round = Some(Round::begin(sites, registry, cx));
                self.next_round_at = now.after(overdue_after(silence));
            } else {
                self.failed_rounds = 0;
                self.connected = None;
            }
        }
        let before = std::mem::replace(&mut self.announced, sites.lost());
        let changed = [before, sites.lost()].into_iter().flatten().filter(|_| before != sites.lost());
        changed.flat_map(|site| sites.servers(site)).collect()
    }

    fn note(&mut self, began: Timestamp, finding: Finding, servers: Servers<'_>) {
        tracing::debug!(?finding, "sites_probed");
        let is_connected = finding == Finding::Connected;
        self.connected = is_connected.then(|| (self.connected.map_or(began, |(first, _)| first), began));
        self.failed_rounds = match finding {
            Finding::Connected | Finding::Unclear => 0,
            Finding::Split { .. } | Finding::OneSided => self.failed_rounds.saturating_add(1),
        };
        // The question is answered even if nobody asks any more. A dead site is not probed for ever.
        if matches!(finding, Finding::Split { .. }) || (1..=ROUNDS).contains(&self.failed_rounds) {
            self.watch(servers);
        }
    }

    /// Ends a verdict that has no reason any more.
    fn review(&mut self, lost: Site, sites: &TwoSites, servers: Servers<'_>, cx: &mut Context<'_>) {
        let now = servers.now;
        let is_alone = !is_heard(lost.other(), sites, servers) && is_heard(lost, sites, servers);
        self.winner_is_silent_since = is_alone.then(|| self.winner_is_silent_since.unwrap_or(now));
        let probation = Duration::from_millis(cx.state.cluster().config_number(config::SLOW_TIMEOUT_MS))
            / PROBATION_SHARE;
        let timeout = servers.registry.silence_timeout * TIMEOUT_IN_SILENCES;
        let why = if self.connected.take_if(|(first, last)| last.since(*first) >= probation).is_some() {
            "the link works".into()
        } else if self.winner_is_silent_since.take_if(|since| now.since(*since) >= timeout).is_some() {
            format!("those of {} are down", sites.name(lost.other()))
        } else {
            return;
        };
        cx.propose_own(Internal::Sites(Box::new(SiteOp::Rejoin { why })));
    }

    /// When the latest round began, if it has passed.
    pub fn connected_at(&self) -> Option<Timestamp> {
        self.connected.map(|(_, last)| last)
    }

    pub fn state_of(&self, site: Site, sites: &TwoSites, servers: Servers<'_>) -> SiteState {
        if let Some(lost) = sites.lost() {
            return if lost == site { SiteState::Lost } else { SiteState::Won };
        }
        match [site, site.other()].map(|site| is_heard(site, sites, servers)) {
            [true, true] if self.failed_rounds == 0 => SiteState::Up,
            [true, true] => SiteState::Undecided,
            _ if servers.phase().awaits_servers() => SiteState::Undecided,
            [false, _] => SiteState::Lost,
            [true, false] if favoured_site(servers.state) == Some(site.other()) => SiteState::Behind,
            [true, false] => SiteState::Won,
        }
    }
}
