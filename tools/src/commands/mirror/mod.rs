//! `mirror`: a directory that is kept copied to another cluster (docs/internals/transfer.md).
//!
//! | file | subject |
//! |---|---|
//! | `roles` | which side may be sent to which; what promotion and demotion change |
//! | `round` | one snapshot, from its creation to its publication |
//! | `side` | a mirrored directory, and the mirror's own snapshots |
//! | `base`, `receipt` | the proof that both sides start from the same, and what a round notes for it |
//! | `transfer` | the files of a round, and those that are left out |
//! | `staged` | the tree that is being received, and how far it has got |
//! | `snapshots` | users' snapshots |
//! | `verify` | `mirror verify` |

mod base;
mod receipt;
mod roles;
mod round;
mod side;
mod snapshots;
mod staged;
mod transfer;
mod verify;

use crate::transfer::site::{Site, about, plain_path};
use crate::{Context, Outcome, Paths, tables};
use clap::{Args, Subcommand};
use receipt::Receipt;
use round::Job;
use serde_json::json;
use shards::input::seconds;
use shards::plural;
use side::Side;
use std::path::PathBuf;
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::time::{Duration, Instant};
use wire::mds_api::{FileKind, Mirror, MirrorRole};
use wire::{FileId, Status};

const TIMEOUT: Duration = Duration::from_secs(60);
/// The pause after a failed round doubles up to this.
const LONGEST_PAUSE: Duration = Duration::from_secs(30);
/// How long `demote` waits for the leases of files that were closed a moment ago.
const WRITERS_TIMEOUT: Duration = Duration::from_secs(3);
const YEAR_S: u64 = 366 * 86_400;
const STOPPED: &str = "stopped by a signal";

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
    /// Makes this side of a mirror writable. The other cluster is not asked: demote it first, if it still runs.
    ///
    /// Example: pstorage -c pcs2 mirror promote /vms
    Promote(Directory),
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
    },
    /// Ends the mirror on this side: the directory is an ordinary one again, and the mirror's snapshots are deleted.
    ///
    /// Example: pstorage -c pcs1 mirror forget /vms
    Forget(Directory),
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
    /// How many of the received snapshots the copy keeps.
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..=1000))]
    keep: u16,
    /// Exit when the present contents have arrived, or with 1 at the first error or if anything was left out.
    #[arg(long, conflicts_with = "every_s")]
    once: bool,
    /// How long requests wait during an outage before the round fails.
    #[arg(long = "timeout", value_name = "SECONDS", default_value_t = 60, value_parser = seconds(1..=86_400))]
    timeout_s: u64,
}

#[derive(Args)]
pub struct Verify {
    #[command(flatten)]
    of: Directory,
    /// The cluster of the other side. [default: the one in 'mirror status']
    #[arg(long, value_name = "CLUSTER", value_parser = wire::parse_cluster_name)]
    to: Option<String>,
    /// The other side's path inside that cluster. [default: the one in 'mirror status']
    #[arg(long, value_name = "PATH")]
    to_path: Option<String>,
    /// The directory of that cluster's keys and settings. [default: as --etc]
    #[arg(long, value_name = "DIR")]
    to_etc: Option<PathBuf>,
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
            | Action::Promote(of)
            | Action::Demote { of, .. }
            | Action::Forget(of) => (&mut of.paths, vec![&mut of.path]),
        }
    }
}

pub fn mirror(context: &Context, action: Action) -> Outcome {
    match action {
        Action::Run(arguments) => run(context, &arguments),
        Action::Verify(arguments) => verify(context, &arguments),
        Action::Status { path, .. } => status(context, &plain_path(&path)?),
        Action::Promote(of) => change_role(context, &of.path, roles::promoted),
        Action::Demote { of, discard } => {
            change_role(context, &of.path, |was| Ok(roles::demoted(was, discard, shards::host::unix_ms())))
        }
        Action::Forget(of) => forget(context, &plain_path(&of.path)?),
    }
}

fn directory(site: &Site, path: &str) -> Outcome<FileId> {
    let attr = site.resolve(path).map_err(about(path))?;
    if attr.kind == FileKind::Directory { Ok(attr.file) } else { Err(format!("{path} is not a directory")) }
}

fn change_role(
    context: &Context,
    path: &str,
    change: impl Fn(Option<&Mirror>) -> Outcome<Mirror>,
) -> Outcome {
    let site = Site::connect(context, "mirror", TIMEOUT)?;
    let (directory, began) = (directory(&site, path)?, Instant::now());
    let new = loop {
        let was = site.mirror(directory).map_err(about(path))?;
        let new = change(was.as_ref()).map_err(|why| format!("{path} {why}"))?;
        if new.role != MirrorRole::Primary && plain_path(path)? == "/" {
            return Err(
                "the root can't be made read-only, nor be mirrored into: mirror a directory below it".into(),
            );
        }
        match site.set_mirror(directory, was.as_ref(), Some(&new), None) {
            // A snapshot has just arrived.
            Err(error) if error.status() == Some(Status::Exists) => {}
            Err(error) if error.status() == Some(Status::FileBusy) && began.elapsed() < WRITERS_TIMEOUT => {
                std::thread::sleep(Duration::from_millis(100));
            }
            done => break done.map(|()| new).map_err(about(path))?,
        }
    };
    let skipped = skipped_files(&site, directory, &new)?;
    let mut sentence = match new.role {
        MirrorRole::Primary => format!("{path} is the primary, and writable."),
        _ => format!("{path} is read-only."),
    };
    if new.role == MirrorRole::Primary && !skipped.is_empty() {
        sentence += &format!(
            " The last round left out these files, which are older or missing: {}.",
            skipped.join(", ")
        );
    }
    let synced_ms = new.has_synced.then_some(new.synced_ms);
    context.tell(
        json!({ "path": path, "role": new.role.name(), "synced_ms": synced_ms, "skipped": skipped }),
        &sentence,
    )
}

/// The files that were left out by the round that has given a side its contents, unless it was sent since.
fn skipped_files(site: &Site, directory: FileId, mirror: &Mirror) -> Outcome<Vec<String>> {
    let failed = |error: client::ClientError| error.to_string();
    let Some(receipt) = Receipt::read(site, directory).map_err(failed)?.filter(|receipt| receipt.skipped > 0)
    else {
        return Ok(Vec::new());
    };
    let all = site.snapshots(directory).map_err(failed)?;
    let is_last =
        all.iter().any(|of| of.id.to_string() == receipt.snapshot && of.created_ms != mirror.synced_ms);
    let more = (!receipt.lists_all()).then(|| format!("and {} more", receipt.skipped - receipt.files.len()));
    Ok(receipt.files.into_iter().map(|file| file.path).chain(more).filter(|_| is_last).collect())
}

fn verify(context: &Context, arguments: &Verify) -> Outcome {
    let (path, timeout) = (plain_path(&arguments.of.path)?, Duration::from_secs(arguments.timeout_s));
    let state = |site: &Site, path: &str| {
        let directory = directory(site, path)?;
        let mirror = site.mirror(directory).map_err(about(path))?;
        let place = format!("{}:{path}", site.name);
        mirror.map(|mirror| (directory, mirror, place.clone())).ok_or(format!("{place} is not mirrored"))
    };
    let here = Site::connect(context, "mirror verify", timeout)?;
    let (our_directory, ours, our_place) = state(&here, &path)?;
    let (peer, peer_path) =
        ours.peer.split_once(":/").ok_or_else(|| format!("{path} has no other side yet"))?;
    let to_path = plain_path(arguments.to_path.as_deref().unwrap_or(peer_path))?;
    let (cluster, etc) =
        (arguments.to.as_deref().unwrap_or(peer), arguments.to_etc.as_ref().unwrap_or(&context.etc));
    let other = Context { cluster: Some(cluster.into()), etc: etc.clone(), json: context.json };
    if other.cluster_dir()? == context.cluster_dir()? && to_path == path {
        return Err(format!(
            "{path} can't be compared with itself: specify the other side with --to or --to-etc"
        ));
    }
    let there = Site::connect(&other, "mirror verify", timeout)
        .map_err(|why| format!("cluster '{cluster}': {why}"))?;
    let (their_directory, theirs, their_place) = state(&there, &to_path)?;
    let mut sides = [
        Side { site: &here, path: &our_place, directory: our_directory },
        Side { site: &there, path: &their_place, directory: their_directory },
    ];
    let mut copy = theirs;
    if ours.role == MirrorRole::Copy || copy.role == MirrorRole::Primary {
        sides.reverse();
        copy = ours;
    }
    verify::verify(context, &sides, (copy.role == MirrorRole::Copy).then_some(copy.synced_ms))
}

fn forget(context: &Context, path: &str) -> Outcome {
    let site = Site::connect(context, "mirror", TIMEOUT)?;
    let side = Side { site: &site, path, directory: directory(&site, path)? };
    let was =
        site.mirror(side.directory).map_err(about(path))?.ok_or_else(|| format!("{path} is not mirrored"))?;
    // The state goes last, so that the command can be repeated.
    staged::remove(&side).map_err(about(path))?;
    for snapshot in side.snapshots()?.into_iter().filter(side::is_of_round) {
        site.delete_snapshot(side.directory, snapshot.id).map_err(about(path))?;
    }
    site.set_mirror(side.directory, Some(&was), None, None).map_err(about(path))?;
    context.tell(
        json!({ "path": path, "role": null }),
        &format!("{path} is no longer mirrored, and is writable."),
    )
}

fn status(context: &Context, path: &str) -> Outcome {
    let site = Site::connect(context, "mirror", TIMEOUT)?;
    let all = site.mirrors_within(directory(&site, path)?).map_err(about(path))?;
    let (mut table, mut listed) = (tables::table(&["PATH", "ROLE", "PEER", "LAG"]), Vec::new());
    for info in &all {
        let (whole, mirror) = (plain_path(&format!("{path}/{}", info.path))?, &info.mirror);
        let mut lag =
            tables::duration(info.lag_s) + if mirror.has_synced { "" } else { ", no snapshot has arrived" };
        // A path that is too long to be shown can't be resolved.
        let copy = directory(&site, &whole).ok().filter(|_| mirror.role == MirrorRole::Copy);
        let skipped = copy.map_or(Ok(Vec::new()), |copy| skipped_files(&site, copy, mirror))?;
        if !skipped.is_empty() {
            lag += &format!(", left out: {}", shards::input::excerpt(&skipped.join(", ")));
        }
        table.add_row([&*whole, mirror.role.name(), &mirror.peer, &lag]);
        listed.push(json!({
            "path": whole, "role": mirror.role.name(), "peer": mirror.peer, "epoch": mirror.epoch, "lag_s": info.lag_s,
            "max_lag_s": mirror.max_lag_s, "synced_ms": mirror.has_synced.then_some(mirror.synced_ms), "skipped": skipped,
        }));
    }
    let text = if all.is_empty() { format!("Nothing in {path} is mirrored.") } else { table.to_string() };
    context.tell_page(json!({ "mirrors": listed }), &text)
}

/// Learns of SIGTERM and SIGINT.
struct Stop(Receiver<()>);

impl Stop {
    /// Before any other thread starts, so that each inherits the mask.
    fn new() -> Stop {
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

    /// Waits until then. True as soon as the command is to stop.
    fn comes_before(&self, time: Instant) -> bool {
        self.0.recv_timeout(time.saturating_duration_since(Instant::now())) != Err(RecvTimeoutError::Timeout)
    }
}

fn run(context: &Context, arguments: &Run) -> Outcome {
    let stop = Stop::new();
    let path = plain_path(&arguments.of.path)?;
    let to_path = plain_path(arguments.to_path.as_ref().unwrap_or(&path))?;
    let etc = arguments.to_etc.as_ref().unwrap_or(&context.etc).clone();
    let there = Context { cluster: Some(arguments.to.clone()), etc, json: context.json };
    if to_path == "/" {
        return Err("the copy can't be the root of its cluster: specify a --to-path".into());
    }
    let is_within = |inner: &str, outer: &str| std::path::Path::new(inner).starts_with(outer);
    if there.cluster_dir()? == context.cluster_dir()?
        && (is_within(&path, &to_path) || is_within(&to_path, &path))
    {
        return Err(format!("{path} can't be mirrored into itself: specify another cluster with --to"));
    }
    let usual_lag_s = (!arguments.once).then_some((3 * arguments.every_s).max(300));
    let (limit, keep, max_lag_s) =
        (arguments.limit, arguments.keep.into(), arguments.max_lag_s.or(usual_lag_s));
    let job = Job { path, to_path, limit, keep, max_lag_s, stop: &stop };
    // They last from round to round: a new session would have to wait for the leases of the old one.
    let mut sites: [Option<Site>; 2] = [None, None];
    let mut round = || {
        for (site, context) in sites.iter_mut().zip([context, &there]).filter(|(site, _)| site.is_none()) {
            let connected = Site::connect(context, "mirror", Duration::from_secs(arguments.timeout_s));
            *site = Some(
                connected
                    .map_err(|why| format!("cluster '{}': {why}", context.cluster().unwrap_or_default()))?,
            );
        }
        let [Some(source), Some(target)] = &sites else { unreachable!("both are connected") };
        job.round(source, target)
    };
    let mut pause = Duration::from_millis(500);
    let warning = shards::journald::prefix(tracing::Level::WARN);
    loop {
        let began = Instant::now();
        let next = match round() {
            Ok(done) => {
                let facts = json!({
                    "snapshot": done.name, "data_bytes": done.data_bytes, "resumed": done.is_resumed,
                    "snapshots": done.snapshots, "skipped": done.skipped, "problems": done.problems,
                });
                let but = match done.skipped.len() {
                    0 => String::new(),
                    count => format!(" except {}", plural(count, "file")),
                };
                let (name, bytes) = (&done.name, tables::human(done.data_bytes));
                let sentence =
                    format!("{}:{} holds snapshot '{name}'{but}: {bytes} sent.", arguments.to, job.to_path);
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
            Err(why) if arguments.once => return Err(why),
            Err(_) if stop.comes_before(began) => return Ok(()),
            Err(why) => {
                pause = LONGEST_PAUSE.min(2 * pause);
                eprintln!("{warning}pstorage mirror: {why}; trying again in {} s", pause.as_secs());
                Instant::now() + pause
            }
        };
        if stop.comes_before(next) {
            return if arguments.once { Err(STOPPED.into()) } else { Ok(()) };
        }
    }
}
