//! Asks the master for the health of the cluster.

use crate::mds_link::MdsLink;
use crate::{Error, Result};
use health::Code;
use wire::ask;
use wire::mds_api::{ClusterStat, Health, Overview};

/// The state of the cluster and its health, which agree on the status.
pub fn ask_with_stat(link: &mut MdsLink) -> Result<(Box<ClusterStat>, Health)> {
    let mut stat = link.ask(ask::GetClusterStat)?;
    let asked = (stat.status != "healthy").then(|| link.ask(ask::GetHealth).ok()).flatten();
    // If the master has changed or gone meanwhile, what it said before still stands.
    let health = asked.unwrap_or_else(|| Health { status: stat.status.clone(), conditions: Vec::new() });
    stat.status.clone_from(&health.status);
    Ok((stat, health))
}

/// Asks for the outage if `health` shows one. If the master has gone meanwhile, `health` still stands.
pub fn with_outage(link: &mut MdsLink, health: Health) -> Overview {
    let mut codes = health.conditions.iter().filter_map(|condition| Code::named(&condition.code));
    let has_outage = codes.any(|code| matches!(code, Code::MdsDown | Code::CsInactive | Code::CsOffline));
    if has_outage && let Ok(overview) = link.ask(ask::GetOverview) { overview } else { health.into() }
}

/// The health that is shown when a request has failed.
pub fn unanswered(error: &Error) -> Health {
    let why = error.to_string();
    let mut health = if error.is_denied() { health::access_denied(why) } else { health::without_master(why) };
    if error.is_of_other_release() {
        health.conditions[0].remedy =
            "ask with the cluster's own release of pstorage, or upgrade the cluster".into();
    }
    health
}
