//! `pcs-bench fleet`: the load of a hosting company. Guests run at once on large thin clones of a template.
//!
//! | file | subject |
//! |---|---|
//! | `load` | the options of the runs |
//! | `guest` | the requests of one guest |
//! | `on_mount`, `on_vhost` | the two ways to its disk |
//! | `site` | the disks in the cluster |
//! | `costs`, `results` | what is reported |

mod costs;
mod guest;
mod load;
mod on_mount;
mod on_vhost;
mod results;
mod site;

use crate::cpu::Watched;
use crate::measure::Figures;
use crate::progress::Progress;
use crate::report::{Finding, Report};
use crate::text::{bytes, time_us};
use clap::Args;
use costs::{Counter, Disk};
use guest::{Guest, Layout, Work};
use load::{Load, Snapshots, seconds};
pub use results::FleetRun;
use results::GuestFigures;
use shards::text::parse_size;
use shards::{BLOCK_BYTES, Timestamp, plural};
use site::Site;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::time::Duration;

const MAX_REQUEST_BYTES: usize = 1 << 20;
const FILL_DEPTH: usize = 32;
const NOISY_DEPTH: usize = 128;
const NOISY: &str = "noisy";
const TEMPLATE: &str = "template";

#[derive(Args)]
pub struct Arguments {
    /// A directory in a mount of the cluster. The disks get its attributes, and are removed afterwards.
    dir: PathBuf,
    /// Attach the disks to this host's pstorage-volumed by vhost-user-blk. Otherwise the guests use the mount.
    #[arg(long, value_name = "DIR", num_args = 0..=1, require_equals = true)]
    daemon: Option<Option<PathBuf>>,
    /// The number of guests.
    #[arg(long, default_value_t = 8, value_parser = clap::value_parser!(u16).range(1..=1000))]
    guests: u16,
    /// The size of each disk.
    #[arg(long, default_value = "100G", value_parser = blocks)]
    size: u64,
    /// How much data the template has. It is spread evenly over the disk.
    #[arg(long, default_value = "256M", value_parser = blocks)]
    data: u64,
    /// The size of the pieces of that data, up to 1M.
    #[arg(long, default_value = "64K", value_parser = request_size)]
    piece: u64,
    /// How much of that data the guests use, spread evenly over the disk. [default: all]
    #[arg(long, value_name = "SIZE", value_parser = blocks)]
    used: Option<u64>,
    /// Fill each guest's disk by itself, in place of cloning a template.
    #[arg(long)]
    no_template: bool,
    /// Let each guest overwrite all data that it uses first, as a guest does that has run for long.
    #[arg(long, conflicts_with = "no_template")]
    aged: bool,
    /// Count the requests to these block devices of this host, until their write-back has ended.
    #[arg(long, value_delimiter = ',', value_name = "DEV")]
    disks: Vec<String>,
    /// Write-back has ended when these devices have rested for this long.
    #[arg(long, value_name = "SECONDS", default_value = "2.5", value_parser = seconds)]
    rest: Duration,
    /// One more load for the same disks, in options of the section "Load": --then '--mix write --skewed'.
    #[arg(long, value_name = "OPTIONS", allow_hyphen_values = true, value_parser = Load::parse)]
    then: Vec<Load>,
    #[command(flatten)]
    load: Load,
}

fn blocks(text: &str) -> Result<u64, String> {
    let size = parse_size(text, 1)?;
    if size > 0 && size % BLOCK_BYTES as u64 == 0 {
        Ok(size)
    } else {
        Err("it must be a multiple of 4K".into())
    }
}

fn request_size(text: &str) -> Result<u64, String> {
    blocks(text).and_then(|size| {
        if size > MAX_REQUEST_BYTES as u64 { Err("it must be at most 1M".into()) } else { Ok(size) }
    })
}

/// What one guest does in a run.
#[derive(Clone)]
struct Plan {
    name: String,
    /// Its file or socket.
    place: PathBuf,
    layout: Layout,
    work: Work,
    depth: usize,
    rate: Option<u32>,
}

/// For each plan, what [`Guest::result`] gives.
type Results = Vec<(Figures, u64)>;

impl Plan {
    fn guest(&self, now: Timestamp) -> Guest {
        Guest::new(self.layout, self.work, self.depth, self.rate, now)
    }

    fn request_bytes(&self) -> usize {
        if let Work::Mix { block_bytes, .. } = self.work {
            block_bytes
        } else {
            self.layout.piece_bytes as usize
        }
    }
}

impl Arguments {
    fn loads(&self) -> impl Iterator<Item = &Load> {
        std::iter::once(&self.load).chain(&self.then)
    }

    fn has_noisy_guest(&self) -> bool {
        self.loads().any(|load| load.noisy)
    }

    /// All data of a disk, and the part that the guests use.
    fn layouts(&self) -> Result<(Layout, Layout), String> {
        let whole = Layout::new(self.size, self.data, self.piece)?;
        let used = whole.sample(self.used.unwrap_or(self.data));
        let used = used.ok_or("--used must lie between --piece and --data")?;
        self.loads().try_for_each(|load| load.check(used))?;
        Ok((whole, used))
    }
}

struct Bench<'a> {
    site: &'a Site,
    is_on_daemon: bool,
    watched: &'a [Watched],
    disks: &'a [Disk],
    progress: &'a Progress,
    report: &'a mut Report,
}

impl Bench<'_> {
    fn measure(
        &mut self,
        title: String,
        plans: Vec<Plan>,
        snapshots: Snapshots,
        rest: Duration,
    ) -> Result<&FleetRun, String> {
        let (_spinner, counter) = (self.progress.activity(&title), Counter::start(self.watched, self.disks));
        let ((running, ended), site) = (channel::<()>(), self.site);
        if snapshots == Snapshots::AtStart {
            site.snapshot()?;
        }
        let take_snapshots = move || {
            let mut count = u32::from(snapshots == Snapshots::AtStart);
            while let Snapshots::Every(every) = snapshots
                && ended.recv_timeout(every) == Err(RecvTimeoutError::Timeout)
            {
                count += site.snapshot().map(|()| 1)?;
            }
            Ok::<u32, String>(count)
        };
        let (results, snapshots) = std::thread::scope(|scope| {
            let taker = scope.spawn(take_snapshots);
            let results =
                if self.is_on_daemon { on_vhost::run(plans.clone()) } else { on_mount::run(plans.clone()) };
            drop(running);
            Ok::<_, String>((results?, taker.join().expect("no panic")?))
        })?;
        let costs = counter.stop(results.iter().map(|(_, operations)| operations).sum(), rest);
        let named =
            |(Plan { name, .. }, (figures, _))| GuestFigures { is_noisy: name == NOISY, name, figures };
        let run = FleetRun::new(
            title,
            plans[0].rate,
            plans.into_iter().zip(results).map(named).collect(),
            snapshots,
            costs,
        );
        drop(_spinner);
        self.progress.table(&run.text());
        self.report.fleet.push(run);
        Ok(self.report.fleet.last().expect("it was just added"))
    }

    /// Makes the disks, the noisy guest's last, and measures the first writes to them.
    fn prepare(&mut self, arguments: &Arguments, layout: Layout) -> Result<Vec<Plan>, String> {
        let site = self.site;
        let names: Vec<String> = (1..=arguments.guests)
            .map(|number| format!("guest{number}"))
            .chain(arguments.has_noisy_guest().then(|| NOISY.into()))
            .collect();
        let attach = |name: &String| {
            Ok::<_, String>(Plan {
                name: name.clone(),
                place: site.attach(name)?,
                layout,
                work: Work::Fill { is_shuffled: false },
                depth: FILL_DEPTH,
                rate: None,
            })
        };
        let filled = if arguments.no_template { names.clone() } else { vec![TEMPLATE.into()] };
        filled.iter().try_for_each(|name| site.create_disk(name, arguments.size))?;
        let plans: Vec<Plan> = filled.iter().map(attach).collect::<Result<_, _>>()?;
        let title = format!("first writes to a thin disk, {}, depth {FILL_DEPTH}", bytes(arguments.piece));
        self.measure(title, plans.clone(), Snapshots::Never, arguments.rest)?;
        if arguments.no_template {
            return Ok(plans);
        }
        let _spinner = self.progress.activity("cloning the template");
        site.detach(TEMPLATE)?;
        names.iter().map(|name| site.clone_disk(TEMPLATE, name).and_then(|()| attach(name))).collect()
    }

    fn measure_work(
        &mut self,
        arguments: &Arguments,
        disks: &[Plan],
        load: &Load,
        work: Work,
        depth: u16,
    ) -> Result<(), String> {
        let layout = load.layout(disks[0].layout);
        let plan = |disk: &Plan| match disk.name == NOISY {
            true => Plan { layout, work, depth: NOISY_DEPTH, rate: None, ..disk.clone() },
            false => Plan { layout, work, depth: depth.into(), rate: load.rate, ..disk.clone() },
        };
        let plans = disks.iter().map(plan);
        let title = load.title(work, layout, depth);
        let rest = if load.no_pause { Duration::ZERO } else { arguments.rest };
        let quiet = plans.clone().take(arguments.guests.into()).collect();
        let alone = self.measure(title.clone(), quiet, load.snapshots(), rest)?.quiet_p99_us();
        if load.noisy {
            let beside = self
                .measure(format!("{title}; beside a noisy guest"), plans.collect(), load.snapshots(), rest)?
                .quiet_p99_us();
            let text = format!(
                "{title}: a noisy guest takes the others' p99 from {} to {}.",
                time_us(alone),
                time_us(beside)
            );
            self.report.findings.push(match beside <= 2.0 * alone {
                true => Finding::good(text),
                false => Finding::note(text + " An iops-limit on the disks' directory protects them."),
            });
        }
        Ok(())
    }
}

pub fn run(
    arguments: &Arguments,
    etc: &Path,
    watched: &[Watched],
    progress: &Progress,
) -> Result<Report, String> {
    let dir = &arguments.dir;
    let (layout, used) = arguments.layouts()?;
    let disks: Vec<Disk> = arguments.disks.iter().map(|name| Disk::named(name)).collect::<Result<_, _>>()?;
    if !shards::device::mounted(dir).is_some_and(|(source, _)| source.starts_with("pstorage://")) {
        return Err(format!("{} is not a directory in a mount of a cluster", dir.display()));
    }
    let guests = u64::from(arguments.guests) + u64::from(arguments.has_noisy_guest());
    let needed_bytes = match arguments.no_template {
        true => guests.saturating_mul(layout.stored_bytes()),
        false => guests.saturating_mul(used.stored_bytes()).saturating_add(layout.stored_bytes()),
    };
    crate::disk::enough_space(dir, needed_bytes)?;

    let mut report = Report::new("fleet", dir.display().to_string());
    let origin = if arguments.no_template { "disks of their own" } else { "clones of a template" };
    report.fact("guests", format!("{} on {origin}", plural(arguments.guests, "guest")));
    report.fact(
        "disks",
        format!(
            "{}, with {} in pieces of {}",
            bytes(arguments.size),
            bytes(arguments.data),
            bytes(arguments.piece)
        ),
    );
    report.fact(
        "way",
        if arguments.daemon.is_some() {
            "vhost-user-blk of pstorage-volumed"
        } else {
            "the mount, with O_DIRECT"
        },
    );
    arguments.load.rate.inspect(|rate| report.fact("rate", format!("at most {rate} per s for each guest")));
    progress.header(&report);

    let (site, _undo) = Site::create(dir, etc, arguments.daemon.clone())?;
    let mut bench = Bench {
        site: &site,
        is_on_daemon: arguments.daemon.is_some(),
        watched,
        disks: &disks,
        progress,
        report: &mut report,
    };
    let plans = bench.prepare(arguments, layout)?;
    let plans: Vec<Plan> = plans.into_iter().map(|plan| Plan { layout: used, ..plan }).collect();
    if arguments.aged {
        let title = format!("first writes to the clones, {}, depth {FILL_DEPTH}", bytes(arguments.piece));
        bench.measure(title, plans.clone(), Snapshots::Never, arguments.rest)?;
    }
    for load in arguments.loads() {
        for work in load.works() {
            load.depths
                .iter()
                .try_for_each(|depth| bench.measure_work(arguments, &plans, load, work, *depth))?;
        }
    }
    Ok(report)
}
