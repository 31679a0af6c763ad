//! `pcs-bench fleet`: the load of a hosting company. Guests run at once on large thin clones of a template.
//!
//! | file | subject |
//! |---|---|
//! | `guest` | the requests of one guest |
//! | `on_mount`, `on_vhost` | the two ways to its disk |
//! | `site` | the disks in the cluster |
//! | `costs`, `results` | what is reported |

mod costs;
mod guest;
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
use guest::{Guest, Layout, Mix, Work};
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
    /// Fill each guest's disk by itself, in place of cloning a template.
    #[arg(long)]
    no_template: bool,
    /// Let each guest overwrite all data of its clone first, as a guest does that has run for long.
    #[arg(long, conflicts_with = "no_template")]
    aged: bool,
    /// Weights of read, write (over data), new (a write into a hole), flush and discard. Each --mix is a run.
    #[arg(long = "mix", value_name = "KIND=WEIGHT,...", default_value = "read=60,write=28,new=6,flush=5,discard=1", value_parser = Mix::parse)]
    mixes: Vec<Mix>,
    /// The size of reads and writes, up to that of a piece.
    #[arg(long, default_value = "4K", value_parser = request_size)]
    block: u64,
    /// Requests that each guest has under way at once. Each depth is a run.
    #[arg(long, value_delimiter = ',', default_value = "1", value_parser = clap::value_parser!(u16).range(1..=128))]
    depths: Vec<u16>,
    /// Requests per second of each guest. [default: as many as it gets]
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..))]
    rate: Option<u32>,
    /// Repeat each run beside one more guest, which has 128 requests under way and no rate.
    #[arg(long)]
    noisy: bool,
    /// Take a snapshot of all disks this often while the guests run.
    #[arg(long, value_name = "SECONDS", value_parser = seconds)]
    snapshots: Option<Duration>,
    /// The length of each run.
    #[arg(long, default_value = "10", value_parser = seconds)]
    seconds: Duration,
    /// Count the requests to these block devices of this host, until their write-back has ended.
    #[arg(long, value_delimiter = ',', value_name = "DEV")]
    disks: Vec<String>,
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

fn seconds(text: &str) -> Result<Duration, String> {
    let seconds = Some(shards::input::seconds_f64(text)?).filter(|seconds| (0.01..=3600.0).contains(seconds));
    seconds.map(Duration::from_secs_f64).ok_or("it lies between 0.01 and 3600".into())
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
}

/// For each plan, what [`Guest::result`] gives.
type Results = Vec<(Figures, u64)>;

impl Plan {
    fn guest(&self, now: Timestamp) -> Guest {
        Guest::new(self.layout, self.work, self.depth, now)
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
    fn layout(&self) -> Result<Layout, String> {
        let layout = Layout::new(self.size, self.data, self.piece)?;
        if self.block > self.piece {
            return Err("--block must not exceed --piece".into());
        }
        if self.mixes.iter().any(Mix::needs_holes)
            && layout.holes_in_stride() < self.block.div_ceil(wire::extents::EXTENT_BYTES)
        {
            return Err("'new' and 'discard' need holes between the pieces: choose a larger --size, less --data, or another --mix".into());
        }
        Ok(layout)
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
        snapshots: Option<Duration>,
    ) -> Result<&FleetRun, String> {
        let (_spinner, counter) = (self.progress.activity(&title), Counter::start(self.watched, self.disks));
        let ((running, ended), site) = (channel::<()>(), self.site);
        let take_snapshots = move || {
            let mut count = 0;
            while snapshots.is_some_and(|every| ended.recv_timeout(every) == Err(RecvTimeoutError::Timeout)) {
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
        let costs = counter.stop(results.iter().map(|(_, operations)| operations).sum());
        let named =
            |(Plan { name, .. }, (figures, _))| GuestFigures { is_noisy: name == NOISY, name, figures };
        let run = FleetRun::new(title, plans.into_iter().zip(results).map(named).collect(), snapshots, costs);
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
            .chain(arguments.noisy.then(|| NOISY.into()))
            .collect();
        let attach = |name: &String| {
            Ok::<_, String>(Plan {
                name: name.clone(),
                place: site.attach(name)?,
                layout,
                work: Work::Fill,
                depth: FILL_DEPTH,
            })
        };
        let filled = if arguments.no_template { names.clone() } else { vec![TEMPLATE.into()] };
        filled.iter().try_for_each(|name| site.create_disk(name, arguments.size))?;
        let plans: Vec<Plan> = filled.iter().map(attach).collect::<Result<_, _>>()?;
        let title = format!("first writes to a thin disk, {}, depth {FILL_DEPTH}", bytes(arguments.piece));
        self.measure(title, plans.clone(), None)?;
        if arguments.no_template {
            return Ok(plans);
        }
        let _spinner = self.progress.activity("cloning the template");
        site.detach(TEMPLATE)?;
        names.iter().map(|name| site.clone_disk(TEMPLATE, name).and_then(|()| attach(name))).collect()
    }

    fn measure_mix(
        &mut self,
        arguments: &Arguments,
        disks: &[Plan],
        mix: Mix,
        depth: usize,
    ) -> Result<(), String> {
        let plan = |disk: &Plan| {
            let (depth, rate) =
                if disk.name == NOISY { (NOISY_DEPTH, None) } else { (depth, arguments.rate) };
            let work =
                Work::Mix { mix, block_bytes: arguments.block as usize, rate, time: arguments.seconds };
            Plan { work, depth, ..disk.clone() }
        };
        let (plans, title) =
            (disks.iter().map(plan), format!("{mix}; {}, depth {depth}", bytes(arguments.block)));
        let quiet = plans.clone().take(arguments.guests.into()).collect();
        let alone = self.measure(title.clone(), quiet, arguments.snapshots)?.quiet_p99_us();
        if arguments.noisy {
            let beside = self
                .measure(format!("{title}; beside a noisy guest"), plans.collect(), arguments.snapshots)?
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
    let (dir, layout) = (&arguments.dir, arguments.layout()?);
    let disks: Vec<Disk> = arguments.disks.iter().map(|name| Disk::named(name)).collect::<Result<_, _>>()?;
    if !shards::device::mounted(dir).is_some_and(|(source, _)| source.starts_with("pstorage://")) {
        return Err(format!("{} is not a directory in a mount of a cluster", dir.display()));
    }
    let count = u64::from(arguments.guests) + u64::from(arguments.noisy) + u64::from(!arguments.no_template);
    crate::disk::enough_space(dir, count.saturating_mul(layout.stored_bytes()))?;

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
    arguments.rate.inspect(|rate| report.fact("rate", format!("at most {rate} per s for each guest")));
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
    if arguments.aged {
        let title = format!("first writes to the clones, {}, depth {FILL_DEPTH}", bytes(arguments.piece));
        bench.measure(title, plans.clone(), None)?;
    }
    for mix in &arguments.mixes {
        arguments
            .depths
            .iter()
            .try_for_each(|depth| bench.measure_mix(arguments, &plans, *mix, (*depth).into()))?;
    }
    Ok(report)
}
