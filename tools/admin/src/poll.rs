//! Polls the state of the cluster, for `top` and `dashboard`.

use crate::mds_link::MdsLink;
use crate::replica_writes::ReplicaWrites;
use std::net::SocketAddr;
use std::time::Duration;
use wire::ask;
use wire::coding::{CodingStat, SpaceCost};
use wire::mds_api::{ClusterStat, Event, Health, Outage, Overview, mds_to_try};
use wire::usage::BusyFile;

/// What the metadata service said, or why it could not be asked.
pub struct PolledState {
    pub stat: crate::Result<Box<ClusterStat>>,
    pub health: Health,
    pub outage: Option<Outage>,
    /// Those that are new, the oldest first.
    pub events: Vec<Event>,
    pub files: Vec<BusyFile>,
    /// `None` if no chunk is coded.
    pub coding: Option<CodingStat>,
    pub cost: Option<SpaceCost>,
    /// Only from [`Watch::poll_with_files`].
    pub sites: Option<wire::mds_api::SitesStat>,
}

/// The pause after a costly question, so that asking takes at most a fifth of the time.
pub fn pause_after(took: Duration, refresh: Duration) -> Duration {
    refresh.max(4 * took)
}

pub struct Watch {
    link: MdsLink,
    configured: Vec<SocketAddr>,
    /// Number of the last event that was returned.
    last_event: u64,
}

impl Watch {
    pub fn new(link: MdsLink) -> Watch {
        Watch { configured: link.known().to_vec(), link, last_event: 0 }
    }

    pub fn poll(&mut self) -> PolledState {
        let (mut stat, health) = match crate::health::ask_with_stat(&mut self.link) {
            Ok(asked) => asked,
            Err(why) => {
                return PolledState {
                    health: crate::health::unanswered(&why),
                    stat: Err(why),
                    events: Vec::new(),
                    files: Vec::new(),
                    outage: None,
                    coding: None,
                    cost: None,
                    sites: None,
                };
            }
        };
        let Overview { health, outage, .. } = crate::health::with_outage(&mut self.link, health);
        stat.status.clone_from(&health.status);
        // This may run for weeks: the metadata servers can change.
        let told: Vec<SocketAddr> = stat.mds.iter().map(|m| m.addr).collect();
        self.link.know(mds_to_try(&told, &self.configured));
        let coding = crate::coding::stat(&mut self.link);
        PolledState {
            stat: Ok(stat),
            health,
            outage,
            events: self.new_events(),
            files: Vec::new(),
            coding,
            cost: coding.and_then(|_| crate::coding::cost(&mut self.link)),
            sites: None,
        }
    }

    /// The same with the busiest files. There are none for a node that is no administrator.
    pub fn poll_with_files(&mut self) -> PolledState {
        let mut polled = self.poll();
        polled.sites = polled.stat.as_ref().ok().and_then(|_| crate::sites::stat(&mut self.link));
        if polled.stat.is_ok()
            && let Ok(files) = self.link.ask(ask::BusiestFiles)
        {
            polled.files = files;
        }
        polled
    }

    pub fn replica_writes(&mut self) -> ReplicaWrites {
        ReplicaWrites::ask(&mut self.link)
    }

    fn new_events(&mut self) -> Vec<Event> {
        let mut all: Vec<Event> = Vec::new();
        // After an error the rest follows with the next poll.
        while let Ok((events, _)) = self.link.events_after(self.last_event) {
            let Some(last) = events.last() else { break };
            self.last_event = last.number;
            all.extend(events);
        }
        all
    }
}
