//! What the dashboard knows about the cluster: the last figures, ten minutes of throughput, the newest events.

use admin::checks::{NoSpare, judge};
use admin::finding::Finding;
use admin::poll::PolledState;
use admin::replica_writes::ReplicaWrites;
use std::collections::VecDeque;
use std::time::{Duration, Instant};
use wire::cs_api::LatencyStat;
use wire::mds_api::{ClusterStat, Event, HealthCondition, Outage};

/// How far back the curves go.
pub const WINDOW: Duration = Duration::from_secs(600);
const MOST_EVENTS: usize = 10_000;
/// An election, or a late heartbeat, is not reported as an outage.
const GRACE: Duration = Duration::from_secs(2);

/// This moment, by both clocks.
#[derive(Clone, Copy, Debug)]
pub struct Moment {
    pub at: Instant,
    pub unix_ms: u64,
}

impl Moment {
    pub fn now() -> Moment {
        Moment { at: Instant::now(), unix_ms: shards::host::unix_ms() }
    }
}

/// A point of the curves: of all chunk servers together.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Sample {
    /// Grows, also from one run of this program to the next.
    pub number: u64,
    pub unix_ms: u64,
    pub read_bytes_per_s: u64,
    pub write_bytes_per_s: u64,
    pub read_ops_per_s: u64,
    pub write_ops_per_s: u64,
    /// What clients wait for, with what replication takes.
    pub requests: LatencyStat,
    /// What the servers' own disks take.
    pub disks: LatencyStat,
}

pub struct Model {
    pub cluster: String,
    pub refresh: Duration,
    pub stat: Option<Box<ClusterStat>>,
    pub coding: Option<wire::coding::CodingStat>,
    pub cost: Option<wire::coding::SpaceCost>,
    /// Findings about these figures, the worst first.
    pub findings: Vec<Finding>,
    /// Of the last poll, also if that failed.
    pub conditions: Vec<HealthCondition>,
    /// Of the same moment as the findings.
    pub outage: Option<Outage>,
    pub heard: Option<Moment>,
    /// Why nobody answered the last time.
    pub trouble: Option<String>,
    pub events: VecDeque<Event>,
    pub samples: VecDeque<Sample>,
    next_sample: u64,
    pub replica_writes: ReplicaWrites,
    /// When a browser last asked for the servers.
    pub servers_shown_at: Option<Instant>,
}

impl Model {
    pub fn new(cluster: &str, refresh: Duration, began: Moment) -> Model {
        Model {
            cluster: cluster.into(),
            refresh,
            stat: None,
            coding: None,
            cost: None,
            findings: Vec::new(),
            conditions: Vec::new(),
            outage: None,
            heard: None,
            trouble: None,
            events: VecDeque::new(),
            samples: VecDeque::new(),
            // Fewer than a thousand are taken in a second, so those of an earlier run have smaller numbers.
            next_sample: began.unix_ms,
            replica_writes: ReplicaWrites::default(),
            servers_shown_at: None,
        }
    }

    pub fn on_poll(&mut self, polled: PolledState, now: Moment) {
        self.events.extend(polled.events);
        let many = self.events.len().saturating_sub(MOST_EVENTS);
        self.events.drain(..many);
        self.conditions.clone_from(&polled.health.conditions);
        let stat = match polled.stat {
            Ok(stat) => stat,
            Err(why) => return self.trouble = Some(why.to_string()),
        };
        let window_ms = WINDOW.as_millis() as u64;
        self.samples.push_back(sample(self.next_sample, now.unix_ms, &stat));
        // The clock may have been set back.
        self.samples.retain(|s| s.unix_ms <= now.unix_ms && s.unix_ms + window_ms > now.unix_ms);
        self.next_sample += 1;
        self.outage = polled.outage;
        self.coding = polled.coding;
        self.cost = polled.cost;
        self.findings = judge(&stat, &polled.health, NoSpare::Accept);
        self.findings.sort_by_key(|finding| std::cmp::Reverse(finding.verdict));
        (self.stat, self.heard, self.trouble) = (Some(stat), Some(now), None);
    }

    /// Age of the figures; `None` if there were never any.
    pub fn age(&self, now: Moment) -> Option<Duration> {
        self.heard.map(|heard| now.at.saturating_duration_since(heard.at))
    }

    /// The master measures the writes of secondaries only while it is asked, which is not worth doing for nobody.
    pub fn shows_servers(&self) -> bool {
        self.servers_shown_at.is_some_and(|at| at.elapsed() < 3 * self.refresh + GRACE)
    }

    pub fn is_current(&self, now: Moment) -> bool {
        self.age(now).is_some_and(|age| age < 3 * self.refresh + GRACE)
    }
}

fn sample(number: u64, unix_ms: u64, stat: &ClusterStat) -> Sample {
    let sum = |of: fn(&wire::mds_api::CsInfo) -> u64| stat.cs.iter().map(of).sum();
    Sample {
        number,
        unix_ms,
        read_bytes_per_s: sum(|cs| cs.read_bytes_per_s),
        write_bytes_per_s: sum(|cs| cs.write_bytes_per_s),
        read_ops_per_s: sum(|cs| cs.read_ops_per_s),
        write_ops_per_s: sum(|cs| cs.write_ops_per_s),
        requests: together(stat.cs.iter().map(|cs| cs.request_latency)),
        disks: together(stat.cs.iter().map(|cs| cs.io_latency)),
    }
}

fn together(all: impl Iterator<Item = LatencyStat>) -> LatencyStat {
    let mut operations = 0u64;
    let mut time_us = 0u64;
    let mut max_us = 0;
    for one in all {
        operations += u64::from(one.operations);
        time_us += u64::from(one.operations) * u64::from(one.mean_us);
        max_us = max_us.max(one.max_us);
    }
    let mean_us = time_us.checked_div(operations).unwrap_or(0) as u32;
    LatencyStat { operations: operations.try_into().unwrap_or(u32::MAX), mean_us, max_us }
}

#[cfg(test)]
pub mod tests {
    use super::*;
    use admin::sample::cluster;
    use wire::mds_api::Severity;

    pub fn later(now: Moment, seconds: u64) -> Moment {
        Moment { at: now.at + Duration::from_secs(seconds), unix_ms: now.unix_ms + seconds * 1000 }
    }

    pub fn event(number: u64, severity: Severity) -> Event {
        Event { number, time_ms: number, system: "MDS".into(), severity, message: format!("event {number}") }
    }

    /// A model that was updated every second for so many seconds.
    pub fn watched(servers: u32, seconds: u64) -> (Model, Moment) {
        let began = Moment::now();
        let mut model = Model::new("pcs1", Duration::from_secs(1), began);
        for second in 0..seconds {
            let events = vec![event(second, Severity::Info)];
            model.on_poll(admin::sample::polled(Ok(cluster(servers)), events), later(began, second));
        }
        (model, later(began, seconds - 1))
    }

    #[test]
    fn ten_minutes_are_kept() {
        let (model, now) = watched(3, 700);
        assert_eq!((model.samples.len(), model.events.len()), (600, 700));
        let last = model.samples.back().unwrap();
        assert_eq!((last.read_bytes_per_s, last.write_ops_per_s), (3 << 20, 60));
        assert_eq!(last.unix_ms, now.unix_ms);
        assert!(model.samples.iter().zip(model.samples.iter().skip(1)).all(|(a, b)| a.number < b.number));
    }

    #[test]
    fn the_curves_begin_anew_when_the_clock_is_set_back() {
        let (mut model, now) = watched(3, 9);
        let earlier = Moment { unix_ms: now.unix_ms - 3_600_000, ..now };
        model.on_poll(admin::sample::polled(Ok(cluster(3)), Vec::new()), earlier);
        assert_eq!(model.samples.len(), 1);
    }

    #[test]
    fn silence_keeps_the_last_figures_and_is_noticed_after_a_while() {
        let (mut model, now) = watched(3, 2);
        model.on_poll(admin::sample::polled(Err(admin::sample::error("nobody")), Vec::new()), later(now, 1));
        assert!(model.is_current(later(now, 1)), "an election is no reason for alarm");
        assert!(!model.is_current(later(now, 5)));
        assert!(model.stat.is_some() && model.trouble.as_deref() == Some("nobody"));
        assert_eq!(model.age(later(now, 5)), Some(Duration::from_secs(5)));
        model.on_poll(admin::sample::polled(Ok(cluster(3)), Vec::new()), later(now, 6));
        assert!(model.is_current(later(now, 6)) && model.trouble.is_none());
    }

    #[test]
    fn latencies_are_weighted_by_the_operations() {
        let of = |operations, mean_us, max_us| LatencyStat { operations, mean_us, max_us };
        assert_eq!(together([of(1, 100, 100), of(3, 500, 900)].into_iter()), of(4, 400, 900));
        assert_eq!(together([].into_iter()), of(0, 0, 0));
    }
}
