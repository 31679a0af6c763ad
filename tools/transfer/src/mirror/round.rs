//! One round of a mirror: take a snapshot, send what differs from the newest one that both sides have, and publish it.
//!
//! A round can be interrupted anywhere. All that the next one needs is in the two clusters, and a snapshot that both
//! sides have is deleted only after a newer one has arrived.

use super::base::{Base, Pair};
use super::kept::{self, Keeper};
use super::receipt::Receipt;
use super::side::{DIVERGED, ROUND, Side, common, is_named_by_time, is_of_round, named_by_time};
use super::snapshots::UserSnapshots;
use super::staged::{self, Staged};
use super::transfer::{Pace, Transfer, Transferred};
use super::{MirrorError, Stop, directory, limits, renames, roles};
use crate::Result;
use crate::apply::Destination;
use crate::plan::{Plan, Purpose, list};
use crate::policy::Policies;
use crate::site::{Site, about, identity, if_found};
use crate::tree;
use shards::host::unix_ms;
use wire::Status;
use wire::ask;
use wire::mds_api::{FileKind, Mirror, MirrorRole, SnapshotInfo};

pub struct Job<'a> {
    pub path: String,
    pub to_path: String,
    /// Bytes per second.
    pub limit: Option<u64>,
    pub keep: usize,
    /// For how long the copy keeps what a round replaces or deletes.
    pub keep_for_s: u64,
    /// The copy's files get the quotas and I/O limits of the source's.
    pub copies_limits: bool,
    /// `None` leaves it as it is.
    pub max_lag_s: Option<u64>,
    pub stop: &'a Stop,
    /// Is told at once of each snapshot in which a round keeps what it replaces, because the round may fail later.
    pub notify: &'a dyn Fn(&str),
}

pub struct Done {
    pub name: String,
    pub data_bytes: u64,
    /// An earlier round has taken the snapshot.
    pub is_resumed: bool,
    /// Users' snapshots that were sent.
    pub snapshots: usize,
    /// The files that were left out.
    pub skipped: Vec<String>,
    /// A sentence for each file, snapshot and limit that was not sent.
    pub problems: Vec<String>,
}

impl Job<'_> {
    pub(super) fn round(&self, here: &Site, there: &Site) -> Result<Done> {
        let (from, to) = (format!("{}:{}", here.name, self.path), format!("{}:{}", there.name, self.to_path));
        let (at_source, at_target) = (about(&from), about(&to));
        let source = Side { site: here, path: &from, directory: directory(here, &self.path)? };
        let identities = [cluster_identity(here)?, cluster_identity(there)?];
        let (target, ours, theirs) = self.set_up(&source, there, &to)?;
        let pair = Pair { sides: [source, target], identities: [&identities[0], &identities[1]] };
        let ([source, target], is_demoted) = (&pair.sides, theirs.role == MirrorRole::Demoted);

        let keeper = Keeper::new(target, self.keep_for_s)?;
        let staged = Staged::open(target).map_err(at_target)?;
        let (sent, received) = (source.snapshots()?, target.snapshots()?);
        let both = common(&sent, &received);
        let base = self.admit(&pair, [&ours, &theirs], [&sent, &received]).or_else(|why| {
            // A refused round leaves nothing behind, but keeps what an earlier one has staged.
            if staged.progress().is_ok_and(|progress| progress.is_none()) {
                staged::remove(target).map_err(at_target)?;
            }
            Err(why)
        })?;
        let begun = staged.progress().map_err(at_target)?.map(|progress| progress.snapshot);
        let is_new = |snapshot: &&SnapshotInfo| received.iter().all(|copy| copy.id != snapshot.id);
        let last = sent.iter().rfind(|snapshot| is_of_round(snapshot));
        let begun = last.filter(|snapshot| Some(snapshot.id.0) == begun).filter(is_new);
        let snapshot = match begun {
            Some(begun) => begun.clone(),
            None => {
                let freeze = || here.freeze(source.directory, source.directory, &named_by_time(ROUND), None);
                client::absent_writer::retry(freeze, client::ClientError::status, |_| ())
                    .map_err(at_source)?
            }
        };
        let _held = here.hold(&snapshot).map_err(at_source)?;
        // Rounds that keep failing must not pile up snapshots on either side.
        let is_base = |other: &SnapshotInfo| base.id == Some(other.id);
        source.prune(|other| is_base(other) || other.id == snapshot.id || base.needs(other.id), 0)?;
        keeper.prune(|other| is_base(other) || other.created_ms == theirs.synced_ms, self.keep + 1)?;

        let files = list(here, snapshot.root).map_err(|error| error.at(&from))?;
        // After the first round the copy's own key is the source's.
        let place = match theirs.has_synced {
            true => there.lookup(target.directory, "..").map_err(at_target)?.file,
            false => target.directory,
        };
        there.check_takes(place, files.is_encrypted()).map_err(|error| error.at(&to))?;
        let plan =
            Plan::between(here, &base.tree, &files, Purpose::Mirror).map_err(|error| error.at(&from))?;
        let policies = Policies::of(tree::names(there, target.directory).map_err(at_target)?);
        let (destination, mut pace) =
            (Destination { site: there, policies: &policies, top: "" }, Pace::new(self.limit, self.stop));
        let transfer = Transfer::begin(&pair, &base, (&plan, snapshot.id), (&staged, destination), &mut pace);
        let Transferred { tree, receipt, mut problems } =
            transfer.and_then(|transfer| transfer.run(&plan)).or_else(|failure| {
                if failure.is_lasting {
                    staged::remove(target).map_err(at_target)?;
                }
                Err(failure.error)
            })?;
        let is_whole = source.snapshots()?.iter().any(|listed| listed.id == snapshot.id);
        if !is_whole || [cluster_identity(here)?, cluster_identity(there)?] != identities {
            staged::remove(target).map_err(at_target)?;
            return Err(
                MirrorError::SourceChanged { from: from.clone(), snapshot: snapshot.name.clone() }.into()
            );
        }

        kept::make_room(target, target.directory, super::snapshots::RESERVED)?;
        if is_demoted || base.is_in_doubt {
            // A snapshot that had arrived at the source, but was not published when that was promoted, is not part of
            // its contents, and is about to be pruned on both sides. Nor is one that has arrived in part.
            let is_at_source = base.difference.is_none() && !base.is_in_doubt;
            keep_diverged(
                target,
                both.map(|[_, copy]| copy).filter(|copy| is_at_source && copy.created_ms <= ours.synced_ms),
                self.notify,
            )?;
        }
        let arrived = there
            .freeze(target.directory, tree, &identity(&snapshot), Some(snapshot.created_ms))
            .map_err(at_target)?;
        // It would count towards the quotas beside the published one.
        staged.clear().map_err(at_target)?;
        let of_users = UserSnapshots::of(&pair, &staged, &policies, &files, self.keep)?;
        check_unchanged(target, &theirs)?;
        of_users.clear_way(&arrived, is_demoted, &keeper, self.notify)?;
        // A demoted side may have changed its files since the starting snapshot.
        let renamed = match is_demoted {
            true => Vec::new(),
            false => renames::find(target, &policies, &base, &files, &receipt).map_err(at_target)?,
        };
        // The lag is that of the last snapshot that has arrived whole.
        let before = if is_demoted { &ours } else { &theirs };
        let synced_ms = if receipt.skipped == 0 { snapshot.created_ms } else { before.synced_ms };
        let copy = Mirror { has_synced: true, synced_ms, ..roles::copy_of(&ours, &from) };
        there
            .set_mirror(target.directory, Some(&theirs), Some(&copy), Some(arrived.root))
            .map_err(at_target)?;
        renames::purge(target, &renamed).map_err(at_target)?;
        note_synced(source, ours.pair, synced_ms)?;
        if self.copies_limits {
            problems.extend(limits::copy(&pair, &files)?);
        }

        let delivered = of_users.deliver([&snapshot, &arrived], (&files, &base), &receipt, &mut pace)?;
        // That may have taken so long that a failback has begun, with snapshots of its own.
        let is_recent = |other: &SnapshotInfo| {
            other.id == snapshot.id || sent.iter().chain(&received).all(|known| known.id != other.id)
        };
        source.prune(|other| is_recent(other) || receipt.needs(other.id), 0)?;
        keeper.prune(|other| is_recent(other) || other.created_ms == synced_ms, self.keep)?;
        staged::remove(target).map_err(at_target)?;
        problems.extend(delivered.problems);
        let skipped = receipt.files.into_iter().map(|file| file.path).collect();
        let (name, data_bytes, is_resumed) = (snapshot.name.clone(), pace.sent_bytes(), begun.is_some());
        Ok(Done { name, data_bytes, is_resumed, snapshots: delivered.count, skipped, problems })
    }

    /// Refuses a source that does not continue what the copy holds. Returns the base of the round.
    fn admit(
        &self,
        pair: &Pair,
        [ours, theirs]: [&Mirror; 2],
        [sent, received]: [&[SnapshotInfo]; 2],
    ) -> Result<Base> {
        let ([source, target], is_copy) = (&pair.sides, theirs.role == MirrorRole::Copy);
        let (from, to) = (source.path, target.path);
        let last = received.iter().rfind(|snapshot| is_of_round(snapshot));
        if is_copy && (theirs.has_synced || last.is_some()) {
            let receipt = Receipt::read(target.site, last.map_or(target.directory, |last| last.root))
                .map_err(about(to))?;
            let newest = roles::Newest {
                created_ms: last.map_or(theirs.synced_ms, |last| last.created_ms),
                is_at_source: last.is_some_and(|last| sent.iter().any(|snapshot| snapshot.id == last.id)),
                is_source_recovered: receipt.is_some_and(|receipt| receipt.sender != pair.identities[0]),
            };
            if roles::went_back(ours, newest) {
                return Err(MirrorError::WentBack {
                    from: from.into(),
                    to: to.into(),
                    created_ms: newest.created_ms,
                }
                .into());
            }
        }
        let Some(both) = common(sent, received) else {
            return last.map_or(Ok(Base::default()), |last| Base::unrelated(target, last));
        };
        let base = Base::prove(pair, both, sent, !is_copy)?;
        match &base.difference {
            Some(what) if is_copy && !base.is_source_proved => Err(MirrorError::Diverged {
                from: from.into(),
                to: to.into(),
                snapshot: both[0].name.clone(),
                difference: what.clone(),
            }
            .into()),
            _ => Ok(base),
        }
    }

    /// Checks the roles, and sets up what a new mirror lacks. Returns the target, and the states of both sides.
    fn set_up<'a>(&self, source: &Side, there: &'a Site, to: &'a str) -> Result<(Side<'a>, Mirror, Mirror)> {
        let (here, at_source, at_target) = (source.site, about(source.path), about(to));
        let (above, name) = self.to_path.rsplit_once('/').expect("a plain path begins with a slash");
        let parent = there.resolve(above).map_err(at_target)?.file;
        let found = if_found(there.lookup(parent, name)).map_err(at_target)?;
        let (mut theirs, mut is_unused) = (None, true);
        if let Some(found) = &found {
            if found.kind != FileKind::Directory {
                return Err(admin::Error::NotDirectory { path: to.into() }.into());
            }
            theirs = there.mirror(found.file).map_err(at_target)?;
            let has_nothing = || Ok(there.snapshots(found.file)?.is_empty() && there.is_empty(found)?);
            is_unused = theirs.is_none() && has_nothing().map_err(at_target)?;
        }
        let was = here.mirror(source.directory).map_err(at_source)?;
        let side = |place, mirror| roles::Found { place, mirror };
        if let (Some(ours), Some(theirs), Some(found)) = (&was, &theirs, &found)
            && let Some(conflict) = roles::conflict(ours, theirs)
        {
            let target = Side { site: there, path: to, directory: found.file };
            // The failure of one cluster must not leave the other without its note.
            let noted = source.set_conflict(Some(conflict));
            target.set_conflict(roles::conflict(theirs, ours)).and(noted)?;
        }
        roles::check(&side(source.path, was.as_ref()), &side(to, theirs.as_ref()), is_unused)?;
        if was.is_some() {
            source.set_conflict(None)?;
        }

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
}

fn cluster_identity(site: &Site) -> Result<String> {
    site.identity().map_err(|error| error.in_cluster(&site.name))
}

/// The snapshots of a side that was promoted during the transfer must stay where they are.
fn check_unchanged(target: &Side, was: &Mirror) -> Result<()> {
    match target.site.mirror(target.directory).map_err(about(target.path))? {
        Some(now) if now == *was => Ok(()),
        _ => Err(MirrorError::StateChanged { to: target.path.into() }.into()),
    }
}

/// The source may have been demoted meanwhile.
fn note_synced(source: &Side, pair: u64, synced_ms: u64) -> Result<()> {
    let (site, failed) = (source.site, about(source.path));
    while let Some(now) = site.mirror(source.directory).map_err(failed)?.filter(|now| now.pair == pair) {
        let synced = Mirror { has_synced: true, synced_ms, ..now.clone() };
        match site.set_mirror(source.directory, Some(&now), Some(&synced), None) {
            Err(error) if error.status() == Some(Status::Exists) => {}
            done => return done.map_err(failed),
        }
    }
    Ok(())
}

/// Keeps what a side alone holds, in a snapshot that the mirror never deletes.
fn keep_diverged(target: &Side, base: Option<&SnapshotInfo>, notify: &dyn Fn(&str)) -> Result<()> {
    let (site, failed) = (target.site, about(target.path));
    let all = site.snapshots(target.directory).map_err(failed)?;
    let attr = site.ask(ask::GetAttr { file: target.directory }).map_err(failed)?;
    // An earlier round may have kept it, and failed afterwards.
    let kept = all.iter().rfind(|snapshot| is_named_by_time(snapshot, DIVERGED));
    for snapshot in base.into_iter().chain(kept) {
        // What can't be compared is kept.
        if Plan::differ(site, snapshot.root, target.directory).is_ok_and(|differ| !differ) {
            return Ok(());
        }
    }
    if !site.is_empty(&attr).map_err(failed)? {
        let kept = site
            .freeze(target.directory, target.directory, &named_by_time(DIVERGED), None)
            .map_err(failed)?;
        notify(&format!("what only {} held is kept in its snapshot '{}'", target.path, kept.name));
    }
    Ok(())
}
