//! The counters of each disk: their sums for Prometheus, and the report to the master, whose answer brings resizes.

use super::disk::{Disk, Host, writable_files};
use super::table::Table;
use super::troubles::Watch;
use super::{lock, spawn};
use crate::error::Result;
use crate::program::Arguments;
use client::core::OnVolumeCounts;
use client::{Call, ClientError, VolumeCounts};
use metrics::{Door, Exporter, Figures, Histogram};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::mpsc::{Receiver, Sender, SyncSender, channel, sync_channel};
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};
use wire::mds_api::{MAX_SLOW_REQUESTS, SlowRequest, VolumeLoad, VolumeReport, VolumeResize};
use wire::usage::FileCounts;
use wire::{FileId, Status, ask};

/// How long a request stays among the slowest.
const SLOWEST_OF_MS: u64 = 10 * 60_000;
/// The client tells its counts every second. After this time it is asked whether it still runs.
const SILENCE: Duration = Duration::from_secs(5);
/// How long a command waits until the master has heard of its result.
const REPORT_WITHIN: Duration = Duration::from_secs(1);

enum Event {
    Counts(Duration, Vec<(FileId, VolumeCounts)>),
    /// The sender is dropped when the master has answered.
    Changed(SyncSender<()>),
    Answered(client::Result<Vec<VolumeResize>>),
}

#[derive(Clone)]
pub(super) struct Events(Sender<Event>);

impl Events {
    fn send(&self, event: Event) {
        let _ = self.0.send(event); // The reporter ends only with the process.
    }

    pub fn on_counts(self) -> OnVolumeCounts {
        Box::new(move |interval, counts| self.send(Event::Counts(interval, counts)))
    }

    /// So that `volume list` shows at once what a command has changed.
    pub fn report_now(&self) {
        let (tell, hear) = sync_channel(0);
        self.send(Event::Changed(tell));
        let _ = hear.recv_timeout(REPORT_WITHIN);
    }
}

#[derive(Default)]
struct History {
    total: VolumeCounts,
    /// Of the last interval.
    last: VolumeCounts,
    interval: Duration,
    /// The slowest first.
    slowest: Vec<SlowRequest>,
}

impl History {
    fn add(&mut self, counts: VolumeCounts, interval: Duration, now_ms: u64) {
        self.total.add(&counts);
        (self.last, self.interval) = (counts, interval);
        self.slowest.retain(|request| now_ms.saturating_sub(request.ended_ms) < SLOWEST_OF_MS);
        self.slowest.extend(counts.slowest);
        self.slowest.sort_by_key(|request| std::cmp::Reverse(request.took_us));
        self.slowest.truncate(MAX_SLOW_REQUESTS);
    }

    fn load(&self) -> VolumeLoad {
        let interval_ms = (self.interval.as_millis() as u64).max(1);
        let per_s = |count: u64| (count * 1000).div_ceil(interval_ms);
        let mean_us = |times: &Histogram| times.sum_us().checked_div(times.count()).unwrap_or(0);
        let FileCounts { reads, writes, read_bytes, write_bytes } = self.last.requests;
        let [reads, writes, read_bytes, write_bytes] = [reads, writes, read_bytes, write_bytes].map(per_s);
        VolumeLoad {
            per_s: FileCounts { reads, writes, read_bytes, write_bytes },
            read_latency_us: mean_us(&self.last.read_times),
            write_latency_us: mean_us(&self.last.write_times),
            throttled_percent: (self.last.throttled.as_millis() as u64 * 100 / interval_ms).min(100) as u8,
            total: self.total.requests,
            total_throttled_ms: self.total.throttled.as_millis() as u64,
            total_errors: self.total.errors,
        }
    }
}

type Histories = Arc<Mutex<BTreeMap<FileId, History>>>;

pub(super) struct Reporter {
    events: Events,
    received: Receiver<Event>,
    histories: Histories,
    /// Reports that the master has not answered. In an outage no more are queued.
    unanswered: usize,
}

impl Reporter {
    pub fn new() -> (Reporter, Events) {
        let (sender, received) = channel();
        (
            Reporter { events: Events(sender.clone()), received, histories: Arc::default(), unanswered: 0 },
            Events(sender),
        )
    }

    /// Without a `door`, it is opened when a predecessor has let go of the port.
    pub fn start(
        mut self,
        table: Arc<Table>,
        host: Arc<Host>,
        arguments: &Arguments,
        exporter: Exporter,
        door: Option<Door>,
    ) -> Result {
        let (options, labels) = (arguments.metrics, vec![("cluster", arguments.cluster.clone())]);
        let (disks, client, histories) = (table.clone(), host.clone(), self.histories.clone());
        let source = Box::new(move |timeout| figures(&disks, &client, &histories, timeout));
        exporter.set_source(labels, source);
        spawn("metrics", move || {
            let listen = |attempt: usize| {
                std::thread::sleep(Duration::from_millis(100) * attempt.min(10) as u32);
                let listened = options.listen();
                listened
                    .inspect_err(|error| {
                        _ = (attempt == 10).then(|| tracing::warn!(%error, "metrics_not_served"))
                    })
                    .ok()
            };
            exporter.open(door.or_else(|| (0..).find_map(listen).flatten()));
        })?;
        let access = admin::Access { cluster: arguments.cluster.clone(), etc: arguments.etc.clone() };
        Watch::start(table.clone(), host.clone(), access)?;
        spawn("report", move || {
            loop {
                self.step(&table, &host);
            }
        })
    }

    fn step(&mut self, table: &Table, host: &Host) {
        match self.received.recv_timeout(SILENCE) {
            Ok(Event::Counts(interval, counts)) => {
                self.count(table, interval, counts.into_iter().collect());
                if self.unanswered == 0 {
                    self.report(table, host, None);
                }
            }
            Ok(Event::Changed(waiter)) => self.report(table, host, Some(waiter)),
            Ok(Event::Answered(reply)) => {
                self.unanswered -= 1;
                table.note_fence(reply.as_ref().is_err_and(|why| why.status() == Some(Status::HostFenced)));
                for resize in reply.unwrap_or_default() {
                    let is_meant = |disk: &Arc<Disk>| disk.attachment.file() == resize.file;
                    table.disks().into_iter().filter(is_meant).take(1).for_each(|disk| disk.resize(resize));
                }
            }
            Err(_)
                if host
                    .cluster()
                    .is_some_and(|cluster| matches!(cluster.stats(), Err(ClientError::Closed(_)))) =>
            {
                tracing::error!("client_has_ended");
                std::process::exit(shards::supervisor::TRY_AGAIN.into());
            }
            Err(_) => {}
        }
    }

    fn count(&self, table: &Table, interval: Duration, counts: BTreeMap<FileId, VolumeCounts>) {
        let now_ms = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as u64;
        let files: BTreeSet<FileId> = table.disks().iter().map(|disk| disk.attachment.file()).collect();
        let mut histories = lock(&self.histories);
        histories.retain(|file, _| files.contains(file));
        for file in files {
            histories.entry(file).or_default().add(
                counts.get(&file).copied().unwrap_or_default(),
                interval,
                now_ms,
            );
        }
    }

    fn report(&mut self, table: &Table, host: &Host, waiter: Option<SyncSender<()>>) {
        let Some(cluster) = host.cluster() else { return };
        let (histories, mut seen) = (lock(&self.histories), BTreeSet::new());
        let describe = |disk: &Arc<Disk>| {
            let (file, options) = (disk.attachment.file(), &disk.attachment.options);
            disk.frontend()?;
            // The readers of a file share its counters, which must not be summed twice.
            let history = histories.get(&file).filter(|_| seen.insert(file));
            Some(VolumeReport {
                file,
                frontend: options.endpoint.frontend(),
                address: disk.address().display().to_string(),
                is_read_only: options.read_only,
                is_in_use: disk.volume()?.is_held(),
                load: history.map(History::load).unwrap_or_default(),
                slowest: history.map(|history| history.slowest.clone()).unwrap_or_default(),
                refused_resize: disk.refused_resize(),
            })
        };
        let disks = table.disks();
        let volumes = disks.iter().filter_map(describe).collect();
        host.quarantine.report(cluster, disks.iter().map(|disk| disk.attachment.file()));
        let writable = writable_files(&disks);
        let request = ask::ReportVolumes { client: Default::default(), volumes, writable };
        let events = self.events.clone();
        self.unanswered += 1;
        cluster.submit_mds(request, move |reply| {
            events.send(Event::Answered(reply));
            drop(waiter);
        });
    }
}

/// docs/admin-guide/metrics.md explains each.
fn figures(table: &Table, host: &Host, histories: &Histories, timeout: Duration) -> Option<Figures> {
    let cluster = host.cluster()?;
    let ask = |done: SyncSender<_>| {
        cluster.submit(Call::Stats { done: Box::new(move |stats| drop(done.send(stats))) })
    };
    let mut f = client::figures(&metrics::asking(timeout, ask)?.ok()?);
    let mut files: BTreeMap<FileId, Vec<Arc<Disk>>> = BTreeMap::new();
    table.disks().into_iter().for_each(|disk| files.entry(disk.attachment.file()).or_default().push(disk));
    let histories = lock(histories);
    for (file, disks) in files {
        // After a rename, two files can have been attached under one path.
        let number = file.0.to_string();
        let of = &[("path", &*disks[0].attachment.path), ("file", &*number)];
        let volumes: Vec<_> = disks.iter().filter_map(|disk| disk.volume()).collect();
        let is_served = disks.iter().all(|disk| disk.frontend().is_some());
        f.gauge("volume_served", "Whether the attached disk is served", of, is_served.into());
        f.gauge(
            "volume_in_use",
            "Whether a guest has the disk",
            of,
            volumes.iter().any(|v| v.is_held()).into(),
        );
        f.gauge(
            "volume_size_bytes",
            "Size of the disk",
            of,
            volumes.iter().map(|v| v.size()).max().unwrap_or(0),
        );
        let total = histories.get(&file).map(|history| history.total).unwrap_or_default();
        total.add_to_figures(of, &mut f);
    }
    Some(f)
}

#[cfg(test)]
mod tests {
    use super::*;
    use wire::mds_api::DelayCause;

    #[test]
    fn the_slowest_requests_of_ten_minutes_are_kept() {
        let mut history = History::default();
        let mut add = |ended_ms, took_us| {
            let (work, cause) = (wire::Work::Read, DelayCause::Limit);
            let slowest =
                Some(SlowRequest { ended_ms, work, offset_bytes: 0, length_bytes: 0, took_us, cause });
            history.add(VolumeCounts { slowest, ..Default::default() }, Duration::from_secs(1), ended_ms);
            history.slowest.iter().map(|request| request.took_us).collect::<Vec<_>>()
        };
        add(0, 90);
        (1..=5).for_each(|n| drop(add(1000 * n, n)));
        assert_eq!(add(9000, 7), [90, 7, 5, 4, 3]);
        assert_eq!(add(SLOWEST_OF_MS, 1), [7, 5, 4, 3, 1]);
    }
}
