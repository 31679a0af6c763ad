//! One round of a mirror: take a snapshot, send what differs from the newest one that both sides have, and publish it.
//!
//! A round can be interrupted anywhere. All that the next one needs is in the two clusters, and a snapshot that both
//! sides have is deleted only after a newer one has arrived.

use super::staged::{self, Progress, Staged};
use super::{Stop, directory, roles};
use crate::Outcome;
use crate::transfer::plan::Plan;
use crate::transfer::progress_bar;
use crate::transfer::send::{Position, send};
use crate::transfer::site::{Site, about, identity, if_found};
use crate::transfer::stream::{Identity, Record, encode};
use sha2::{Digest, Sha256};
use shards::host::{random_bytes, unix_ms};
use shards::text::{Civil, hex};
use std::time::{Duration, Instant};
use wire::mds_api::{FileKind, MdsRequest, Mirror, MirrorRole, SnapshotId, SnapshotInfo};
use wire::{FileId, Status};

pub const STOPPED: &str = "stopped by a signal";
/// An interruption repeats the data of about this much time.
const RECORD_PROGRESS_EVERY: Duration = Duration::from_secs(1);
/// After a stall, the limit lets data catch up by this much time at most.
const BURST: Duration = Duration::from_millis(100);
const PREFIX: &str = "mirror-";

pub struct Job<'a> {
    pub path: String,
    pub to_path: String,
    /// Bytes per second.
    pub limit: Option<u64>,
    pub keep: usize,
    /// `None` leaves it as it is.
    pub max_lag_s: Option<u64>,
    pub(super) stop: &'a Stop,
}

pub struct Done {
    pub name: String,
    pub data_bytes: u64,
    /// An earlier round has taken the snapshot.
    pub is_resumed: bool,
}

pub struct Side<'a> {
    pub site: &'a Site,
    pub path: &'a str,
    pub directory: FileId,
}

fn named_by_time(prefix: &str) -> Identity {
    let now_ms = unix_ms();
    let Civil { year, month, day, hour, minute, second } = Civil::from_unix_s(now_ms / 1000);
    let name =
        format!("{prefix}{year}{month:02}{day:02}-{hour:02}{minute:02}{second:02}.{:03}", now_ms % 1000);
    Identity { id: random_bytes(), name }
}

/// Whether a mirror has taken the snapshot, and may delete it.
fn is_of_mirror(snapshot: &SnapshotInfo) -> bool {
    let shape =
        snapshot.name.strip_prefix(PREFIX).map(|time| time.replace(|c: char| c.is_ascii_digit(), "0"));
    shape.as_deref() == Some("00000000-000000.000")
}

impl Side<'_> {
    /// Deletes the mirror's snapshots, except those in `needed` and the newest `keep`.
    pub fn prune(&self, needed: &[SnapshotId], keep: usize) -> client::Result<()> {
        let newest_first = self.site.snapshots(self.directory)?.into_iter().rev().filter(is_of_mirror);
        let mut old = newest_first.skip(keep).filter(|snapshot| !needed.contains(&snapshot.id));
        old.try_for_each(|snapshot| self.site.delete_snapshot(self.directory, snapshot.id))
    }
}

impl Job<'_> {
    pub fn round(&self, here: &Site, there: &Site) -> Outcome<Done> {
        let (from, to) = (format!("{}:{}", here.name, self.path), format!("{}:{}", there.name, self.to_path));
        let (at_source, at_target) = (about(&from), about(&to));
        let source = Side { site: here, path: &from, directory: directory(here, &self.path)? };
        let (target, ours, theirs) = self.pair(&source, there, &to)?;

        let staged = Staged::open(&target).map_err(at_target)?;
        let sent = here.snapshots(source.directory).map_err(at_source)?;
        let received = there.snapshots(target.directory).map_err(at_target)?;
        let copy_of = |snapshot: &SnapshotInfo| received.iter().find(|copy| copy.id == snapshot.id);
        let base = sent.iter().rev().find_map(|snapshot| Some((snapshot, copy_of(snapshot)?)));
        let begun = staged.progress().map_err(at_target)?.map(|progress| progress.snapshot);
        let begun = sent.iter().find(|snapshot| Some(snapshot.id.0) == begun && copy_of(snapshot).is_none());
        let snapshot = match begun {
            Some(begun) => begun.clone(),
            None => here
                .freeze(source.directory, source.directory, &named_by_time(PREFIX), None)
                .map_err(at_source)?,
        };
        // Rounds that keep failing must not pile up snapshots on either side.
        let needed: Vec<SnapshotId> = base.iter().map(|(base, _)| base.id).chain([snapshot.id]).collect();
        source.prune(&needed, 0).map_err(at_source)?;
        target.prune(&needed, self.keep + 1).map_err(at_target)?;

        let plan = Plan::between(here, base.map(|(base, _)| base.root), snapshot.root)
            .map_err(|why| format!("{from}: {why}"))?;
        let (tree, data_bytes) =
            self.transfer(&source, &target, &staged, &plan, &snapshot, base.map(|(_, copy)| copy))?;

        if theirs.role == MirrorRole::Demoted {
            // A snapshot that had arrived at the source, but was not published when that was promoted, is not part of
            // its contents, and is about to be pruned on both sides.
            let published = base.map(|(_, copy)| copy).filter(|copy| copy.created_ms <= ours.synced_ms);
            keep_diverged(&target, published)?;
        }
        let arrived = there
            .freeze(target.directory, tree, &identity(&snapshot), Some(snapshot.created_ms))
            .map_err(at_target)?;
        let synced =
            |was: &Mirror| Mirror { has_synced: true, synced_ms: snapshot.created_ms, ..was.clone() };
        let copy = synced(&roles::copy_of(&ours, &from));
        there
            .set_mirror(target.directory, Some(&theirs), Some(&copy), Some(arrived.root))
            .map_err(at_target)?;
        // It may have been demoted meanwhile.
        while let Some(now) =
            here.mirror(source.directory).map_err(at_source)?.filter(|now| now.pair == ours.pair)
        {
            match here.set_mirror(source.directory, Some(&now), Some(&synced(&now)), None) {
                Err(error) if error.status() == Some(Status::Exists) => {}
                done => {
                    done.map_err(at_source)?;
                    break;
                }
            }
        }
        source.prune(&[snapshot.id], 0).map_err(at_source)?;
        target.prune(&[snapshot.id], self.keep).and_then(|()| staged::remove(&target)).map_err(at_target)?;
        Ok(Done { name: snapshot.name, data_bytes, is_resumed: begun.is_some() })
    }

    /// Checks the roles, and sets up what a new mirror lacks. Returns the target, and the states of both sides.
    fn pair<'a>(&self, source: &Side, there: &'a Site, to: &'a str) -> Outcome<(Side<'a>, Mirror, Mirror)> {
        let (here, at_source, at_target) = (source.site, about(source.path), about(to));
        let (above, name) = self.to_path.rsplit_once('/').expect("a plain path begins with a slash");
        let parent = there.resolve(above).map_err(at_target)?.file;
        let found = if_found(there.lookup(parent, name)).map_err(at_target)?;
        let (mut theirs, mut is_unused) = (None, true);
        if let Some(found) = &found {
            if found.kind != FileKind::Directory {
                return Err(format!("{to} is not a directory"));
            }
            theirs = there.mirror(found.file).map_err(at_target)?;
            let has_nothing = || Ok(there.snapshots(found.file)?.is_empty() && there.is_empty(found)?);
            is_unused = theirs.is_none() && has_nothing().map_err(at_target)?;
        }
        let was = here.mirror(source.directory).map_err(at_source)?;
        let side = |place, mirror| roles::Found { place, mirror };
        roles::check(&side(source.path, was.as_ref()), &side(to, theirs.as_ref()), is_unused)?;

        // The source comes first: a copy whose pair no source knows would have to be demoted by hand.
        let mut ours = was.clone().unwrap_or_else(|| roles::first_primary(to, unix_ms()));
        (ours.peer, ours.max_lag_s) = (to.into(), self.max_lag_s.unwrap_or(ours.max_lag_s));
        if was.as_ref() != Some(&ours) {
            here.set_mirror(source.directory, was.as_ref(), Some(&ours), None).map_err(at_source)?;
        }
        let directory = found
            .map_or_else(|| there.create(parent, name, FileKind::Directory, ""), Ok)
            .map_err(at_target)?
            .file;
        if theirs.is_none() {
            let empty = Mirror { has_synced: false, ..roles::copy_of(&ours, source.path) };
            there.set_mirror(directory, None, Some(&empty), None).map_err(at_target)?;
            theirs = Some(empty);
        }
        Ok((Side { site: there, path: to, directory }, ours, theirs.expect("set above")))
    }

    /// Returns the complete tree, and the bytes of data that this round has sent.
    fn transfer(
        &self,
        source: &Side,
        target: &Side,
        staged: &Staged,
        plan: &Plan,
        snapshot: &SnapshotInfo,
        base: Option<&SnapshotInfo>,
    ) -> Outcome<(FileId, u64)> {
        let (at_target, there) = (about(target.path), |why: String| format!("{}: {why}", target.path));
        let mut digest = Sha256::new().chain_update(base.map_or([0; 16], |base| base.id.0));
        for (kind, fields, _) in plan.steps.iter().map(|step| encode(&step.record)) {
            digest = digest.chain_update(kind.to_le_bytes()).chain_update(fields);
        }
        let (plan_digest, position) = (hex(&digest.finalize()), Position::default());
        let mut progress =
            Progress { snapshot: snapshot.id.0, plan: plan_digest, tree: String::new(), position };
        let mut applier = staged.begin(base.map(|base| base.root), &mut progress).map_err(at_target)?;
        let from = progress.position;
        if let Some(Record::Make { path, .. }) = plan.steps.get(from.step).map(|step| &step.record)
            && from.offset != 0
        {
            applier.resume_file(path).map_err(there)?;
        }
        let rest = plan.steps.iter().enumerate().skip(from.step);
        let data_bytes =
            rest.map(|(n, step)| step.data_bytes_from(if n == from.step { from.offset } else { 0 })).sum();
        let (bar, mut due, mut recorded) = (progress_bar(data_bytes), Instant::now(), Instant::now());
        send(source.site, plan, from, &mut |record, position| {
            let bytes = record.data_bytes();
            let share = self
                .limit
                .map_or(Duration::ZERO, |limit| Duration::from_secs_f64(bytes as f64 / limit as f64));
            due = due.max(Instant::now() - BURST) + share;
            let is_stopped = self.stop.comes_before(due);
            if !is_stopped {
                applier.apply(record).map_err(there)?;
                progress.position = position;
                bar.inc(bytes);
            }
            if is_stopped || recorded.elapsed() >= RECORD_PROGRESS_EVERY {
                applier.drain().map_err(there)?;
                staged.record(&progress).map_err(at_target)?;
                recorded = Instant::now();
            }
            if is_stopped { Err(STOPPED.into()) } else { Ok(()) }
        })?;
        Ok((applier.finish().map_err(there)?, data_bytes))
    }
}

/// Keeps what a demoted side alone holds, in a snapshot that the mirror never deletes.
fn keep_diverged(target: &Side, base: Option<&SnapshotInfo>) -> Outcome {
    let (site, failed) = (target.site, about(target.path));
    let all = site.snapshots(target.directory).map_err(failed)?;
    let attr = site.attr(MdsRequest::GetAttr { file: target.directory }).map_err(failed)?;
    // An earlier round may have kept it, and failed afterwards.
    let kept = all.iter().rfind(|snapshot| snapshot.name.starts_with("diverged-"));
    for snapshot in base.into_iter().chain(kept) {
        if !Plan::differ(site, snapshot.root, target.directory)? {
            return Ok(());
        }
    }
    if !site.is_empty(&attr).map_err(failed)? {
        let kept = site
            .freeze(target.directory, target.directory, &named_by_time("diverged-"), None)
            .map_err(failed)?;
        eprintln!("pstorage mirror: what only {} held is kept in its snapshot '{}'", target.path, kept.name);
    }
    Ok(())
}
