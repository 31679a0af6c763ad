//! `mirror`: the commands for a directory that is kept copied to another cluster ([`transfer::mirror`]).

use crate::{Context, Outcome, Paths, tables};
use clap::{Args, Subcommand};
use serde_json::{Value, json};
use shards::input::seconds;
use shards::plural;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::mpsc::channel;
use std::time::{Duration, Instant};
use transfer::mirror::{self, Finding, Job, OtherSide, Runner, SideState, SideStatus, Stop, Verified};
use transfer::site::{Site, plain_path};
use transfer::tree::join;
use wire::mds_api::MirrorRole;

const TIMEOUT: Duration = Duration::from_secs(60);
/// The pause after a failed round doubles up to this.
const LONGEST_PAUSE: Duration = Duration::from_secs(30);
/// The ranges of one file that `--json` lists.
const MAX_RANGES: usize = 1000;
const YEAR_S: u64 = 366 * 86_400;

#[derive(Subcommand)]
pub enum Action {
    /// Keeps a directory copied to another cluster, by a snapshot each period, until SIGTERM or SIGINT. This host must
    /// be a client of both clusters. The copy is read-only, and changes from one snapshot to the next at once. A file that
    /// can't be sent is reported, and keeps its earlier version there.
    ///
    /// Example: pstorage -c pcs1 mirror run /vms --to pcs2 --every 5m --limit 50M
    Run(Run),
    /// Shows the mirrors at and below a directory, with their roles and lag.
    ///
    /// Example: pstorage -c pcs2 mirror status
    Status {
        #[command(flatten)]
        paths: Paths,
        /// The directory.
        #[arg(default_value = "/")]
        path: String,
    },
    /// Compares the two sides in the last snapshot that has arrived, and in users' snapshots: names, attributes and the
    /// checksums of all blocks. Exits with 1 if they differ. It may run on either side, and beside 'mirror run'.
    ///
    /// Example: pstorage -c pcs1 mirror verify /vms
    Verify(Verify),
    /// Makes this side of a mirror writable. Refused while the other side answers and is not demoted.
    ///
    /// Example: pstorage -c pcs2 mirror promote /vms
    Promote {
        #[command(flatten)]
        of: Directory,
        #[command(flatten)]
        other: Other,
        /// Do not ask the other side. If it is writable too, the next round stops new writers on the side that was
        /// promoted earlier.
        #[arg(long)]
        force: bool,
    },
    /// Makes a directory read-only, so that the other side can take over and be mirrored here. Refused while a file in
    /// it is open for writing.
    ///
    /// Example: pstorage -c pcs1 mirror demote /vms
    Demote {
        #[command(flatten)]
        of: Directory,
        /// Let the other side replace this one although this one was promoted later, as after a drill.
        #[arg(long)]
        discard: bool,
        #[command(flatten)]
        consent: crate::Consent,
    },
    /// Ends the mirror on this side: the directory is an ordinary one again, and the mirror's snapshots are deleted.
    ///
    /// Example: pstorage -c pcs1 mirror forget /vms
    Forget {
        #[command(flatten)]
        of: Directory,
        #[command(flatten)]
        consent: crate::Consent,
    },
}

#[derive(Args)]
pub struct Directory {
    #[command(flatten)]
    paths: Paths,
    /// The directory: on a mount, or its path inside the cluster.
    path: String,
}

#[derive(Args)]
pub struct Run {
    #[command(flatten)]
    of: Directory,
    /// The cluster that holds the copy.
    #[arg(long, value_name = "CLUSTER", value_parser = wire::parse_cluster_name)]
    to: String,
    /// The copy's path inside that cluster. [default: the same]
    #[arg(long, value_name = "PATH")]
    to_path: Option<String>,
    /// The directory of that cluster's keys and settings. [default: as --etc]
    #[arg(long, value_name = "DIR")]
    to_etc: Option<PathBuf>,
    /// The time from one snapshot to the next.
    #[arg(long = "every", value_name = "TIME", default_value = "5m", value_parser = crate::retention::flag("--every", 1..=YEAR_S))]
    every_s: u64,
    /// Send at most this much data in a second, such as 50MB/s.
    #[arg(long, value_name = "SIZE", value_parser = parse_limit, allow_hyphen_values = true)]
    limit: Option<u64>,
    /// The health of both clusters warns if the copy is older; 0: never. [default: three periods, and at least 5m;
    /// with --once as it was]
    #[arg(long = "max-lag", value_name = "TIME", value_parser = seconds(0..=YEAR_S))]
    max_lag_s: Option<u64>,
    /// How many of the newest rounds the copy keeps.
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..=1000))]
    keep: u16,
    /// For how long the copy also keeps a round of each hour, and the snapshots that were deleted here; 0: not at all.
    #[arg(long = "keep-for", value_name = "TIME", default_value = "1d", value_parser = crate::retention::flag("--keep-for", 0..=30 * 86_400))]
    keep_for_s: u64,
    /// Give the copy's files and directories the quotas and I/O limits that they have here, in place of their own.
    #[arg(long)]
    copy_limits: bool,
    /// Exit when the present contents have arrived, or with 1 at the first error or if anything was left out.
    #[arg(long, conflicts_with = "every_s")]
    once: bool,
    /// How long requests wait during an outage before the round fails.
    #[arg(long = "timeout", value_name = "SECONDS", default_value_t = 60, value_parser = seconds(1..=86_400))]
    timeout_s: u64,
}

#[derive(Args)]
pub struct Other {
    /// The cluster of the other side. [default: the one in 'mirror status']
    #[arg(long, value_name = "CLUSTER", value_parser = wire::parse_cluster_name)]
    to: Option<String>,
    /// The other side's path inside that cluster. [default: the one in 'mirror status']
    #[arg(long, value_name = "PATH")]
    to_path: Option<String>,
    /// The directory of that cluster's keys and settings. [default: as --etc]
    #[arg(long, value_name = "DIR")]
    to_etc: Option<PathBuf>,
}

impl Other {
    fn side(&self) -> OtherSide<'_> {
        OtherSide { cluster: self.to.as_deref(), path: self.to_path.as_deref(), etc: self.to_etc.as_deref() }
    }
}

#[derive(Args)]
pub struct Verify {
    #[command(flatten)]
    of: Directory,
    #[command(flatten)]
    other: Other,
    /// How long requests wait during an outage.
    #[arg(long = "timeout", value_name = "SECONDS", default_value_t = 60, value_parser = seconds(1..=86_400))]
    timeout_s: u64,
}

pub(super) fn parse_limit(text: &str) -> Outcome<u64> {
    let limit = shards::text::parse_size(shards::input::per_second(text)?, 1)?;
    if limit < 64 << 10 {
        Err("the limit is in bytes per second, and at least 64K: specify one such as 50M".into())
    } else {
        Ok(limit)
    }
}

impl Action {
    /// The name that may be a path on a mount, and the option that says it is not.
    pub fn paths(&mut self) -> (&mut Paths, Vec<&mut String>) {
        match self {
            Action::Status { paths, path } => (paths, vec![path]),
            Action::Run(Run { of, .. })
            | Action::Verify(Verify { of, .. })
            | Action::Promote { of, .. }
            | Action::Demote { of, .. }
            | Action::Forget { of, .. } => (&mut of.paths, vec![&mut of.path]),
        }
    }
}

pub fn mirror(context: &Context, action: Action) -> Outcome {
    match action {
        Action::Run(arguments) => run(context, &arguments),
        Action::Verify(arguments) => verify(context, &arguments),
        Action::Status { path, .. } => status(context, &plain_path(&path)?),
        Action::Promote { of, other, force } => {
            let other = (!force).then(|| other.side());
            let promoted = mirror::promote(&connect(context)?, &context.access()?, &of.path, other.as_ref())?;
            show_role(context, &of.path, promoted)
        }
        Action::Demote { of, discard, consent } => {
            if discard {
                consent.ask(&format!(
                    "Let the other side replace {}? What was written here is lost then.",
                    of.path
                ))?;
            }
            show_role(context, &of.path, mirror::demote(&connect(context)?, &of.path, discard)?)
        }
        Action::Forget { of, consent } => {
            let path = plain_path(&of.path)?;
            consent.ask(&format!("End the mirror of {path}, and delete its snapshots?"))?;
            mirror::forget(&connect(context)?, &path)?;
            context.tell(
                json!({ "path": path, "role": null }),
                &format!("{path} is no longer mirrored, and is writable."),
            )
        }
    }
}

fn connect(context: &Context) -> Outcome<Site> {
    Ok(Site::connect(&context.access()?, "mirror", TIMEOUT)?)
}

fn show_role(context: &Context, path: &str, SideState { mirror, skipped }: SideState) -> Outcome {
    let mut sentence = match mirror.role {
        MirrorRole::Primary => format!("{path} is the primary, and writable."),
        _ => format!("{path} is read-only."),
    };
    if mirror.role == MirrorRole::Primary && !skipped.is_empty() {
        sentence += &format!(
            " The last round left out these files, which are older or missing: {}.",
            skipped.join(", ")
        );
    }
    let synced_ms = mirror.has_synced.then_some(mirror.synced_ms);
    context.tell(
        json!({ "path": path, "role": mirror.role.name(), "synced_ms": synced_ms, "skipped": skipped }),
        &sentence,
    )
}

fn verify(context: &Context, arguments: &Verify) -> Outcome {
    let other = arguments.other.side();
    let timeout = Duration::from_secs(arguments.timeout_s);
    let Verified { source, copy, snapshot, compared, pending, files, bytes, findings } =
        mirror::verify(&context.access()?, &arguments.of.path, &other, timeout)?;
    let facts = |Finding { snapshot, path, what, ranges }: &Finding| {
        let range = |range: &Range<u64>| json!({ "offset": range.start, "length": range.end - range.start });
        let ranges: Vec<Value> = ranges.iter().take(MAX_RANGES).map(range).collect();
        json!({ "snapshot": snapshot, "path": path, "what": what, "ranges": ranges })
    };
    let line = |Finding { snapshot, path, what, .. }: &Finding| {
        format!("{}: {what}", join(&format!("@{snapshot}"), path))
    };
    let mut lines: Vec<String> = findings.iter().map(line).collect();
    lines.extend((pending > 0).then(|| format!("The copy still lacks {}.", plural(pending, "snapshot"))));
    let outcome =
        if findings.is_empty() { "no difference".into() } else { plural(findings.len(), "difference") };
    let of_files = plural(files, "file");
    let of_snapshots = plural(compared, "snapshot");
    lines.push(format!("Compared {of_files} of {} in {of_snapshots}: {outcome}.", tables::human(bytes)));
    let all = json!({
        "source": source, "copy": copy, "snapshot": snapshot, "snapshots": compared, "pending_snapshots": pending,
        "files": files, "bytes": bytes, "differences": findings.iter().map(facts).collect::<Vec<_>>(),
    });
    context.tell_page(all, &crate::page_of(&lines))?;
    match findings.is_empty() {
        true => Ok(()),
        false => Err(format!(
            "the two sides differ. If {source} is right, 'mirror demote --discard' at the copy has the next round repair it"
        )),
    }
}

fn status(context: &Context, path: &str) -> Outcome {
    let all = mirror::status(&connect(context)?, path)?;
    let mut table = tables::table(&["PATH", "ROLE", "PEER", "LAG"]);
    let mut listed = Vec::new();
    for SideStatus { path: whole, lag_s, state: SideState { mirror, skipped } } in &all {
        let mut lag =
            tables::duration(*lag_s) + if mirror.has_synced { "" } else { ", no snapshot has arrived" };
        if !skipped.is_empty() {
            lag += &format!(", left out: {}", shards::input::excerpt(&skipped.join(", ")));
        }
        table.add_row([whole.as_str(), mirror.role.name(), &mirror.peer, &lag]);
        listed.push(json!({
            "path": whole, "role": mirror.role.name(), "peer": mirror.peer, "epoch": mirror.epoch, "lag_s": lag_s,
            "max_lag_s": mirror.max_lag_s, "synced_ms": mirror.has_synced.then_some(mirror.synced_ms), "skipped": skipped,
        }));
    }
    let text = if all.is_empty() { format!("Nothing in {path} is mirrored.") } else { table.to_string() };
    context.tell_page(json!({ "mirrors": listed }), &text)
}

/// Stops at SIGTERM or SIGINT. Call it before any other thread starts, so that each inherits the mask.
fn stop_on_signal() -> Stop {
    shards::host::block_termination_signals();
    let (tell, hear) = channel();
    std::thread::spawn(move || {
        shards::host::wait_for_termination();
        drop(tell);
        // Somebody who does not want to wait for an unreachable cluster.
        shards::host::wait_for_termination();
        std::process::exit(1);
    });
    Stop(hear)
}

fn run(context: &Context, arguments: &Run) -> Outcome {
    let stop = stop_on_signal();
    let path = plain_path(&arguments.of.path)?;
    let to_path = plain_path(arguments.to_path.as_ref().unwrap_or(&path))?;
    let etc = arguments.to_etc.as_ref().unwrap_or(&context.etc).clone();
    let there = admin::Access { cluster: arguments.to.clone(), etc };
    let usual_lag_s = (!arguments.once).then_some((3 * arguments.every_s).max(300));
    let job = Job {
        path,
        to_path: to_path.clone(),
        limit: arguments.limit,
        keep: arguments.keep.into(),
        keep_for_s: arguments.keep_for_s,
        copies_limits: arguments.copy_limits,
        max_lag_s: arguments.max_lag_s.or(usual_lag_s),
        stop: &stop,
        notify: &|notice| eprintln!("pstorage mirror: {notice}"),
    };
    let mut runner = Runner::new(job, context.access()?, there, Duration::from_secs(arguments.timeout_s))?;
    let mut pause = Duration::from_millis(500);
    let warning = shards::journald::prefix(tracing::Level::WARN);
    loop {
        let began = Instant::now();
        let next = match runner.round() {
            Ok(done) => {
                let facts = json!({
                    "snapshot": done.name, "data_bytes": done.data_bytes, "resumed": done.is_resumed,
                    "snapshots": done.snapshots, "skipped": done.skipped, "problems": done.problems,
                });
                let but = match done.skipped.len() {
                    0 => String::new(),
                    count => format!(" except {}", plural(count, "file")),
                };
                let name = &done.name;
                let bytes = tables::human(done.data_bytes);
                let sentence =
                    format!("{}:{} holds snapshot '{name}'{but}: {bytes} sent.", arguments.to, to_path);
                context.announce(facts, &sentence);
                done.problems.iter().for_each(|problem| eprintln!("{warning}pstorage mirror: {problem}"));
                pause = Duration::from_millis(500);
                match done.is_resumed {
                    // That snapshot is older than this round.
                    true => began,
                    false if arguments.once && done.problems.is_empty() => return Ok(()),
                    false if arguments.once => return Err("not everything has arrived: see above".into()),
                    false => began + Duration::from_secs(arguments.every_s),
                }
            }
            Err(why) if arguments.once => return Err(why.into()),
            Err(_) if stop.comes_before(began) => return Ok(()),
            Err(why) => {
                pause = LONGEST_PAUSE.min(2 * pause);
                eprintln!("{warning}pstorage mirror: {why}; trying again in {} s", pause.as_secs());
                Instant::now() + pause
            }
        };
        if stop.comes_before(next) {
            return if arguments.once { Err(transfer::Error::Stopped.into()) } else { Ok(()) };
        }
    }
}
