//! Asks the master for the health of the cluster.

use crate::mds_link::MdsLink;
use crate::{Error, Result};
use health::Facts;
use wire::mds_api::{ClusterStat, Health, MdsReply, MdsRequest};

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

/// The health that is shown when a request has failed.
pub fn unanswered(error: &Error) -> Health {
    let why = error.to_string();
    if error.is_denied() { health::access_denied(why) } else { health::without_master(why) }
}
