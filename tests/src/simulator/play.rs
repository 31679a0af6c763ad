//! Carries out a plan: its faults begin and end at their times, while clients work.

use super::bad_replicas::{ReplicaFault, Snapshot};
use super::cluster::Cluster;
use super::coding::Traps;
use super::plan::{DiskFault, Fault, Place, Plan, What};
use super::{Options, Report};
use shards::Timestamp;
use shards::sim::{CrashKind, FaultEffect, FaultOn, HostId, Weather};
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;
use wire::ClusterId;
use wire::mds_api::MdsRequest;

/// Something ordered for later.
#[derive(PartialEq)]
enum Later {
    Begin(Fault),
    Restart(Place),
    Heal(IpAddr, IpAddr),
    Quicken(Place),
    /// Until this time, again and again.
    Reset(IpAddr, IpAddr, Timestamp),
    Clear(IpAddr),
    /// Cancels the removal of a chunk server.
    Keep(usize),
    /// The bad disk has room again.
    Room,
    Strand {
        client: usize,
        leaders: Vec<Place>,
        pause: bool,
        until: Timestamp,
    },
    Pause(Place, Timestamp),
    /// Looks for a copy that is being made; who makes it and who gets it are then cut off for so long.
    StrandFill {
        lasts: Duration,
        look_until: Timestamp,
    },
    /// Who made the copy comes back once another one makes it, at the latest by then.
    ComeBack {
        from: Place,
        to: Place,
        rest: Vec<Place>,
        at_latest: Timestamp,
    },
    /// The untrusted server is killed, and one of the snapshots is put in place of its disk.
    RollBack {
        snapshot: usize,
        file: Option<&'static str>,
        blackout: bool,
    },
    CrashLiar {
        crash: CrashKind,
        blackout: bool,
    },
    /// A foreign server is killed.
    Dismiss(HostId),
    EndOfChaos,
}

/// Servers that lost power together come back one after another.
const RESTART_APART: Duration = Duration::from_millis(170);
const RESET_EVERY: Duration = Duration::from_millis(700);
/// One of those that a stranded client's writes should reach is cut off so much earlier than the others.
const EARLY: Duration = Duration::from_millis(60);

/// A client sends something within this time after a cut, and stands still so long after the cut's end.
const SENDS: Duration = Duration::from_millis(15);
const STILL: Duration = Duration::from_millis(500);

/// A foreign server runs this much longer than its fault, so that it can find the master.
const FOREIGN_STAYS: Duration = Duration::from_secs(1);

/// So long a chunk server is drained until that is cancelled.
const DRAINS: Duration = Duration::from_millis(100);

/// Copies of small chunks are made within milliseconds.
const LOOK_EVERY: Duration = Duration::from_micros(300);
/// How long after who was filled the other one comes back, at the latest.
const COMES_BACK: Duration = Duration::from_secs(3);

struct Player<'a> {
    cluster: &'a mut Cluster,
    /// By time; the number keeps the order of those at one time.
    agenda: BTreeMap<(Timestamp, u64), Later>,
    ordered: u64,
    snapshots: Vec<Snapshot>,
    traps: Traps,
}

/// Runs the faults that the options choose of the plan, for the time `chaos`. The report counts them.
pub fn inflict(
    cluster: &mut Cluster,
    plan: &Plan,
    options: &Options,
    chaos: Duration,
) -> Result<Report, String> {
    let begin = cluster.world.now();
    let mut report = Report::default();
    let mut player = Player {
        cluster,
        agenda: BTreeMap::new(),
        ordered: 0,
        snapshots: Vec::new(),
        traps: Traps::default(),
    };
    player.order(begin.after(chaos), Later::EndOfChaos);
    for (_, fault) in plan.chosen(options) {
        *report.faults.entry(fault.what.name()).or_default() += 1;
        player.order(begin.after(fault.at), Later::Begin(fault));
    }
    player.run()?;
    cluster.world.note(|_| "everything heals".into());
    Ok(report)
}

/// Runs the faults that the options choose of the plan, heals everything, and checks.
pub fn play(cluster: &mut Cluster, plan: &Plan, options: &Options) -> Result<Report, String> {
    cluster.choose_racks(plan.seed);
    cluster.set_up()?;
    cluster.set_up_sharers()?;
    cluster.set_up_snapshots(plan.seed)?;
    cluster.set_up_housekeeping(plan.seed)?;
    cluster.set_up_encoding(0)?;
    let mut report = inflict(cluster, plan, options, options.chaos)?;
    let end_of_chaos = cluster.world.now();
    cluster.heal()?;
    report.heal_ms = cluster.world.now().since(end_of_chaos).as_millis() as u64;
    cluster.check()?;
    let work = cluster.workload();
    report.done_ops = work.done_ops;
    report.failed_ops = work.failed_ops;
    report.errors = work.errors.clone();
    report.trace = cluster.world.trace();
    report.cache_hits = cluster.cache_hits();
    report.filled = cluster.filled();
    report.slow_rests = cluster.slow_rests()?;
    (report.small_files, report.small_files_seen) = cluster.small_files();
    (report.taken_over, report.looks) = (cluster.workload().taken_over, cluster.workload().looks);
    report.shared_names = cluster.sharers.as_ref().map_or(0, |sharers| sharers.checked);
    report.snapshot_checks = cluster.snapshots.as_ref().map_or(0, |snapshots| snapshots.checked());
    cluster.report_coding(&mut report);
    report.events = cluster.world.events();
    report.virtual_ms = cluster.world.now().since(Timestamp(0)).as_millis() as u64;
    Ok(report)
}

impl Player<'_> {
    fn order(&mut self, at: Timestamp, later: Later) {
        self.ordered += 1;
        self.agenda.insert((at, self.ordered), later);
    }

    /// Opens a link in both directions then.
    fn order_heal(&mut self, at: Timestamp, a: IpAddr, b: IpAddr) {
        self.order(at, Later::Heal(a.min(b), a.max(b)));
    }

    /// Whether this ends a fault while another one of its kind goes on at the same place.
    fn is_early(&self, later: &Later) -> bool {
        let ends = matches!(later, Later::Heal(..) | Later::Quicken(_) | Later::Clear(_) | Later::Room);
        ends && self.agenda.values().any(|other| other == later)
    }

    /// Until the end of the chaos.
    fn run(&mut self) -> Result<(), String> {
        loop {
            let (&(at, _), _) = self.agenda.first_key_value().expect("the end of the chaos is on the agenda");
            if self.cluster.world.next_at().is_some_and(|next| next <= at) {
                self.cluster.step()?;
                for fault in self.traps.spring(self.cluster) {
                    self.order(self.cluster.world.now().after(fault.at), Later::Begin(fault));
                }
                continue;
            }
            self.cluster.world.wait_until(at);
            match self.agenda.pop_first().expect("looked at above").1 {
                later if self.is_early(&later) => {}
                Later::Begin(fault) => self.begin(fault),
                Later::Restart(place) => self.cluster.start(place),
                Later::Heal(a, b) => self.cluster.world.heal(a, b),
                Later::Quicken(place) => self.cluster.slow_down(place, 1),
                Later::Reset(a, b, until) => self.reset(a, b, until),
                Later::Clear(ip) => self.cluster.world.set_weather(ip, Weather::default()),
                Later::Keep(cs) => self.cluster.keep_cs(cs),
                Later::Room => self.cluster.mend_disk(),
                Later::Strand { client, leaders, pause, until } => self.strand(client, leaders, pause, until),
                Later::Pause(place, until) => {
                    let now = self.cluster.world.now();
                    self.cluster.pause(place, until.since(now));
                }
                Later::StrandFill { lasts, look_until } => self.strand_fill(lasts, look_until),
                Later::ComeBack { from, to, rest, at_latest } => self.come_back(from, to, rest, at_latest),
                Later::RollBack { snapshot, file, blackout } => self.roll_back(snapshot, file, blackout),
                Later::CrashLiar { crash, blackout } => self.crash_bad_server(crash, blackout),
                Later::Dismiss(host) => self.cluster.world.crash(host, CrashKind::Process),
                Later::EndOfChaos => return Ok(()),
            }
        }
    }

    fn begin(&mut self, fault: Fault) {
        self.cluster.world.note(|_| format!("fault: {}, for {:?}", fault.what, fault.lasts));
        let then = self.cluster.world.now().after(fault.lasts);
        let places = self.cluster.places();
        match fault.what {
            What::Kill(place) => self.crash([place], CrashKind::Process, then),
            What::PowerLoss(place) => self.crash([place], CrashKind::Power, then),
            What::RackPowerLoss(rack) => {
                self.crash(self.cluster.shape.clone().rack(rack), CrashKind::Power, then)
            }
            What::Blackout => self.crash(places, CrashKind::Power, then),
            What::Cut(a, b) => self.cut(&[a], &[b], then),
            What::Isolation(place) => self.cut(&[place], &places, then),
            What::Island(island) => {
                let rest: Vec<Place> = places.into_iter().filter(|p| !island.contains(p)).collect();
                self.cut(&island, &rest, then);
            }
            What::Split(split) => {
                for (a, b) in self.cluster.split_rooms(split) {
                    self.order_heal(then, a, b);
                }
            }
            What::Pause(place) => self.cluster.pause(place, fault.lasts),
            What::SlowDisk(place, factor) => {
                self.cluster.slow_down(place, factor);
                self.order(then, Later::Quicken(place));
            }
            What::OneWay(from, to) => {
                let (from, to) = (self.cluster.ip(from), self.cluster.ip(to));
                self.cluster.world.cut_one_way(from, to);
                self.order_heal(then, from, to);
            }
            What::Resets(a, b) => self.reset(self.cluster.ip(a), self.cluster.ip(b), then),
            What::Loss(p, loses_one_in) => {
                self.weather(p, then, Weather { loses_one_in, ..Weather::default() })
            }
            What::Far(p, ms) => {
                let delay = Duration::from_millis(ms);
                self.weather(p, then, Weather { delay, ..Weather::default() });
            }
            What::Narrow(p, bytes_per_us) => {
                self.weather(p, then, Weather { bytes_per_us, ..Weather::default() });
            }
            What::Stranded { client, pause, early } => {
                let leaders = self.cluster.leaders_for(client);
                match early.map(Place::Cs).filter(|cs| !leaders.contains(cs)) {
                    Some(early) => {
                        self.cut(&leaders, &[early], then);
                        let soon = self.cluster.world.now().after(EARLY);
                        self.order(soon, Later::Strand { client, leaders, pause, until: then });
                    }
                    None => self.strand(client, leaders, pause, then),
                }
            }
            What::SpeaksLate(client) => {
                let client = Place::Client(client);
                let others: Vec<Place> = places.into_iter().filter(|p| *p != client).collect();
                self.cut(&[client], &others, then);
                // Once it has sent something that does not arrive.
                let soon = self.cluster.world.now().after(SENDS);
                self.order(soon, Later::Pause(client, then.after(STILL)));
            }
            What::StrandedFill => self.strand_fill(fault.lasts, then),
            What::Change(change) => unreachable!("{change:?} needs the disks of a run of background work"),
            What::LossForGood(cs) => self.cluster.lose(cs),
            What::Losses { first, count } => self.cluster.lose_servers(first, count),
            What::FragmentsLoseBlocks(cs) => self.cluster.punch_fragments(cs),
            What::AtStep(trap) => self.traps.set(trap, fault.lasts, self.cluster.world.now()),
            What::Disk(fault) => self.disk(fault, then),
            What::Replica(fault) => self.spoil_replicas(fault, then),
            What::Foreign(cs) => {
                let host = self.cluster.start_foreign(cs, ClusterId::of_new_cluster([4; 16]));
                self.order(then.after(FOREIGN_STAYS), Later::Dismiss(host));
            }
            What::AddMds => self.cluster.add_mds(),
            What::RemoveMds(n) => self.cluster.remove_mds(n),
            What::Revoke(file) => {
                self.cluster.revoke(file);
            }
            What::FailureDomain(domain) => self.cluster.set_failure_domain(domain),
            What::RemoveCs { cs, force } => self.cluster.remove_cs(cs, force),
            What::Maintenance(cs) => self.cluster.start_maintenance(cs, fault.lasts),
            What::KeepCs(cs) => {
                self.cluster.remove_cs(cs, false);
                self.order(self.cluster.world.now().after(DRAINS), Later::Keep(cs));
            }
            What::Configure(key, value) => {
                let (key, value) = (key.to_string(), value.to_string());
                self.cluster.order("set-config", MdsRequest::SetConfig { key, value });
            }
        }
    }

    /// Cuts a client and those that lead the chunks of its file off from all others.
    fn strand(&mut self, client: usize, leaders: Vec<Place>, pause: bool, until: Timestamp) {
        let island: Vec<Place> = leaders.into_iter().chain([Place::Client(client)]).collect();
        let rest: Vec<Place> = self.cluster.places().into_iter().filter(|p| !island.contains(p)).collect();
        self.cut(&island, &rest, until);
        if pause {
            let lasts = until.since(self.cluster.world.now());
            self.cluster.pause(Place::Client(client), lasts / 2);
        }
        if self.cluster.shape.harsh {
            self.cluster.strand(client, until);
        }
    }

    /// Cuts a chunk server and one that it is filling off from all others, once there is such a pair.
    fn strand_fill(&mut self, lasts: Duration, look_until: Timestamp) {
        let now = self.cluster.world.now();
        let Some((from, to)) = self.cluster.fills_under_way().next() else {
            if now < look_until {
                self.order(now.after(LOOK_EVERY), Later::StrandFill { lasts, look_until });
            }
            return;
        };
        let rest: Vec<Place> =
            self.cluster.places().into_iter().filter(|p| ![from, to].contains(p)).collect();
        self.cluster.world.note(|_| format!("fault: {from}, which fills {to}, and this one are cut off"));
        // Who was filled comes back first, with a connection that makes the next copy take a while. The other one comes
        // back meanwhile, and tells that its copy is whole.
        let then = now.after(lasts);
        self.cut(&[to], &rest, then);
        let at_latest = then.after(COMES_BACK);
        self.cut(&[from], &rest, at_latest);
        self.weather(to, at_latest, Weather { bytes_per_us: 1, ..Weather::default() });
        self.order(then, Later::ComeBack { from, to, rest, at_latest });
    }

    fn come_back(&mut self, from: Place, to: Place, rest: Vec<Place>, at_latest: Timestamp) {
        let now = self.cluster.world.now();
        let is_filled_by_another = self.cluster.fills_under_way().any(|(by, of)| of == to && by != from);
        if !is_filled_by_another && now < at_latest {
            return self.order(now.after(LOOK_EVERY), Later::ComeBack { from, to, rest, at_latest });
        }
        for place in rest {
            let (a, b) = (self.cluster.ip(from), self.cluster.ip(place));
            self.cluster.world.heal(a, b);
        }
    }

    fn reset(&mut self, a: IpAddr, b: IpAddr, until: Timestamp) {
        self.cluster.world.reset_links(a, b);
        let next = self.cluster.world.now().after(RESET_EVERY);
        if next < until {
            self.order(next, Later::Reset(a, b, until));
        }
    }

    fn weather(&mut self, place: Place, then: Timestamp, weather: Weather) {
        let ip = self.cluster.ip(place);
        self.cluster.world.set_weather(ip, weather);
        self.order(then, Later::Clear(ip));
    }

    fn disk(&mut self, fault: DiskFault, then: Timestamp) {
        let (on, effect) = match fault {
            DiskFault::Rot(bits) => return self.cluster.rot(bits),
            DiskFault::MapRot => {
                let Some(bad) = self.cluster.bad_disk() else { return };
                // Not long, so that it comes back as the primary it was.
                let now = self.cluster.world.now();
                self.crash([bad], CrashKind::Process, now.after(then.since(now) / 8));
                return self.cluster.rot_maps();
            }
            DiskFault::Full => {
                self.cluster.fill_disk();
                return self.order(then, Later::Room);
            }
            DiskFault::LostWrite => (FaultOn::Write, FaultEffect::Lost),
            DiskFault::Misdirected => (FaultOn::Write, FaultEffect::Misdirected(4096)),
            DiskFault::WriteFlip => (FaultOn::Write, FaultEffect::WriteFlip),
            DiskFault::ReadFlip => (FaultOn::Read, FaultEffect::ReadFlip),
            DiskFault::ReadError => (FaultOn::Read, FaultEffect::Eio),
            DiskFault::WriteError => (FaultOn::Write, FaultEffect::Eio),
        };
        self.cluster.spoil_disk(on, effect);
    }

    fn spoil_replicas(&mut self, fault: ReplicaFault, then: Timestamp) {
        let untrusted = self.cluster.bad_disk();
        match fault {
            ReplicaFault::RollBack { file, blackout } => {
                self.snapshots.push(self.cluster.snapshot_bad_disk());
                self.order(then, Later::RollBack { snapshot: self.snapshots.len() - 1, file, blackout });
            }
            ReplicaFault::Lies { file, on, effect, crash, blackout } => {
                self.cluster.lie(file, on, effect);
                self.order(then, Later::CrashLiar { crash, blackout });
            }
            ReplicaFault::Rot(file) => {
                self.crash(untrusted, CrashKind::Process, self.cluster.world.now().after(RESTART_APART));
                self.cluster.rot_file(file);
            }
            ReplicaFault::Zeroed(file) | ReplicaFault::Truncated(file) => {
                self.crash(untrusted, CrashKind::Process, self.cluster.world.now().after(RESTART_APART));
                self.cluster.wipe_file(file, matches!(fault, ReplicaFault::Zeroed(_)));
            }
            ReplicaFault::RotEverywhere => self.cluster.rot_everywhere(),
        }
    }

    fn roll_back(&mut self, snapshot: usize, file: Option<&str>, blackout: bool) {
        self.cluster.world.note(|_| format!("fault: {} is put back", file.unwrap_or("the directory")));
        self.crash_bad_server(CrashKind::Process, blackout);
        self.cluster.roll_back(self.snapshots[snapshot].clone(), file);
    }

    /// With `blackout` every other process crashes too, and all start again at the same time.
    fn crash_bad_server(&mut self, kind: CrashKind, blackout: bool) {
        let soon = self.cluster.world.now().after(RESTART_APART);
        self.crash(self.cluster.bad_disk(), kind, soon);
        for place in self.cluster.places().into_iter().filter(|_| blackout) {
            self.crash([place], kind, soon);
        }
    }

    fn crash(&mut self, places: impl IntoIterator<Item = Place>, kind: CrashKind, then: Timestamp) {
        let mut then = then;
        for place in places {
            if self.cluster.crash(place, kind) {
                self.order(then, Later::Restart(place));
                then = then.after(RESTART_APART);
            }
        }
    }

    fn cut(&mut self, these: &[Place], those: &[Place], then: Timestamp) {
        for a in these {
            for b in those {
                let (a, b) = (self.cluster.ip(*a), self.cluster.ip(*b));
                self.cluster.world.cut(a, b);
                self.order_heal(then, a, b);
            }
        }
    }
}
