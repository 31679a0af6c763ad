//! Asks the master for the health of the cluster.

use crate::mds_link::MdsLink;
use crate::{Error, Result};
use health::{Code, Facts};
use wire::mds_api::{ClusterStat, Health, MdsReply, MdsRequest, Overview};

pub fn ask(link: &mut MdsLink) -> Result<Health> {
    match link.ask(&MdsRequest::Health) {
        Ok(MdsReply::Health(health)) => Ok(*health),
        Ok(_) => Err(Error::UnexpectedReply),
        Err(_) if link.master_is_older_than(&MdsRequest::Health) => Ok(ask_with_stat(link)?.1),
        Err(why) => Err(why),
    }
}

/// The state of the cluster and its health, which agree on the status.
pub fn ask_with_stat(link: &mut MdsLink) -> Result<(Box<ClusterStat>, Health)> {
    let mut stat = link.stat(&MdsRequest::ClusterStat)?;
    let health = if link.master_is_older_than(&MdsRequest::Health) {
        // Such a master judges by its chunk servers alone. That of release 0.1 knows no versions either.
        let versions = match link.ask(&MdsRequest::Versions) {
            Ok(MdsReply::Versions(versions)) => Some(*versions),
            _ => None,
        };
        health::judge(&stat, &Facts { versions, ..Facts::default() })
    } else if stat.status == "healthy" {
        Health { status: stat.status.clone(), conditions: Vec::new() }
    } else {
        match link.ask(&MdsRequest::Health) {
            Ok(MdsReply::Health(health)) => *health,
            // The master has changed or gone meanwhile: what it said before still stands.
            _ => Health { status: stat.status.clone(), conditions: Vec::new() },
        }
    };
    stat.status.clone_from(&health.status);
    Ok((stat, health))
}

/// After another request on this link, which tells the cluster's level.
pub fn ask_overview(link: &mut MdsLink) -> Result<Overview> {
    if link.has_answered_below(MdsRequest::Overview.level()) {
        let (stat, health) = ask_with_stat(link)?;
        return Ok(health::overview(&stat, &Facts::default(), health));
    }
    match link.ask(&MdsRequest::Overview)? {
        MdsReply::Overview(overview) => Ok(*overview),
        _ => Err(Error::UnexpectedReply),
    }
}

/// Asks for the outage if `health` shows one. If the master has gone meanwhile, `health` still stands.
pub fn with_outage(link: &mut MdsLink, health: Health) -> Overview {
    let mut codes = health.conditions.iter().filter_map(|condition| Code::named(&condition.code));
    let has_outage = codes.any(|code| matches!(code, Code::MdsDown | Code::CsInactive | Code::CsOffline));
    if has_outage && let Ok(overview) = ask_overview(link) { overview } else { health.into() }
}

/// The health that is shown when a request has failed.
pub fn unanswered(error: &Error) -> Health {
    let why = error.to_string();
    if error.is_denied() { health::access_denied(why) } else { health::without_master(why) }
}
