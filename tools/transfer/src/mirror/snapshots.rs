//! The snapshots that users and schedules have taken of the mirrored directory and of what it holds.
//!
//! They follow the snapshot of the round, the newest first, each as its difference from the one sent before, or from
//! the base of the round. Only those
//! that are older than the round's travel, so a source that has the round's snapshot has known of all that the copy has.
//!
//! A rollback removes no name that has snapshots. So before a round is published, such snapshots become snapshots of the
//! copy's own directory: for a moment if their file was renamed, and for good if the source can't send them again.
//!
//! Invariant: the only snapshots that are deleted for good are those that a round has delivered, and the source has deleted.
//! Even these are [kept](super::kept) for a time.

use super::MirrorError;
use super::base::{Base, Pair};
use super::kept::{Keeper, is_kept, is_kept_round, make_room};
use super::receipt::Receipt;
use super::side::{DIVERGED, MOVING, REMOVED, ROUND, Side, is_named_by_time};
use super::staged::Staged;
use super::transfer::{Fault, Pace};
use crate::Error;
use crate::apply::{Applier, Destination};
use crate::plan::{Plan, Purpose};
use crate::policy::Policies;
use crate::send::send;
use crate::site::{Site, about, identity, if_found};
use crate::stream::Identity;
use crate::tree::{self, Entry, Tree, join};
use client::Result;
use std::collections::{BTreeMap, HashMap, HashSet};
use wire::mds_api::{FileAttr, FileKind, MAX_SNAPSHOTS, MirrorRole, SnapshotId, SnapshotInfo};
use wire::{FileId, Status};

/// Of the snapshots that the copy's directory can have, so many are left to rounds, besides those of `--keep`.
pub const RESERVED: usize = 8;
/// The name of the one entry in a snapshot that is moving.
const CONTENTS: &str = "contents";

/// The id in the name of a snapshot that stands in for another one.
fn parked_id<'a>(snapshot: &'a SnapshotInfo, prefix: &str) -> Option<&'a str> {
    let id = snapshot.name.strip_prefix(prefix)?.rsplit('-').next()?;
    (id.len() == 32 && id.bytes().all(|digit| digit.is_ascii_hexdigit())).then_some(id)
}

/// For a snapshot of the mirrored directory itself: whether it belongs to its side alone.
fn is_of_mirror(snapshot: &SnapshotInfo) -> bool {
    [ROUND, DIVERGED].iter().any(|prefix| is_named_by_time(snapshot, prefix))
        || [REMOVED, MOVING].iter().any(|prefix| parked_id(snapshot, prefix).is_some())
}

/// The snapshots of each path, under the first name of a file. `files`: paths with their live files.
fn list<'a>(side: &Side, files: impl Iterator<Item = (&'a str, FileKind, FileId)>) -> crate::Result<Owners> {
    let mut seen = HashSet::new();
    let files: Vec<_> = files
        .filter(|(_, kind, file)| matches!(kind, FileKind::File | FileKind::Directory) && seen.insert(*file))
        .collect();
    let lists = side.site.snapshots_of_all(files.iter().map(|(.., file)| *file)).map_err(about(side.path))?;
    let mut owners = Owners::new();
    for ((path, _, file), mut all) in files.into_iter().zip(lists) {
        all.retain(|snapshot| !path.is_empty() || !is_of_mirror(snapshot));
        owners.extend((!all.is_empty()).then(|| (path.into(), (file, all))));
    }
    Ok(owners)
}

pub type Owners = BTreeMap<String, (FileId, Vec<SnapshotInfo>)>;

/// Those of the files of a snapshot that are to be sent.
pub fn of_tree(side: &Side, tree: &Tree) -> crate::Result<Owners> {
    let mut owners =
        list(side, tree.entries().iter().map(|entry| (&*entry.path, entry.attr.kind, entry.origin)))?;
    owners.retain(|_, (_, all)| {
        all.retain(|snapshot| !is_kept(snapshot));
        !all.is_empty()
    });
    Ok(owners)
}

/// Those of the files that [`tree::names`] has listed.
pub fn of_names(side: &Side, names: &[(String, FileAttr)]) -> crate::Result<Owners> {
    list(side, names.iter().map(|(path, attr)| (&**path, attr.kind, attr.file)))
}

/// The attributes and all names of each file, under its first name.
fn shapes(names: &[(String, FileAttr)]) -> HashMap<&str, (&FileAttr, Vec<&str>)> {
    let mut links: HashMap<FileId, Vec<&str>> = HashMap::new();
    names.iter().for_each(|(path, attr)| links.entry(attr.file).or_default().push(path));
    names.iter().filter_map(|(path, attr)| Some((&**path, (attr, links.remove(&attr.file)?)))).collect()
}

/// What has become of the source's snapshots in one round.
#[derive(Default)]
pub struct Delivered {
    pub count: usize,
    pub problems: Vec<String>,
}

pub struct UserSnapshots<'a> {
    pair: &'a Pair<'a>,
    staged: &'a Staged<'a>,
    policies: &'a Policies,
    wanted: Owners,
    keep: usize,
}

impl<'a> UserSnapshots<'a> {
    /// `tree`: the round's snapshot at the source.
    pub fn of(
        pair: &'a Pair<'a>,
        staged: &'a Staged<'a>,
        policies: &'a Policies,
        tree: &Tree,
        keep: usize,
    ) -> crate::Result<Self> {
        Ok(UserSnapshots { pair, staged, policies, wanted: of_tree(&pair.sides[0], tree)?, keep })
    }

    fn wanted_ids(&self) -> HashSet<SnapshotId> {
        self.wanted.values().flat_map(|(_, all)| all).map(|snapshot| snapshot.id).collect()
    }

    /// Whether the copy's directory can have one more snapshot, if need be in place of a kept one.
    fn has_room(&self) -> crate::Result<bool> {
        let (target, reserved) = (&self.pair.sides[1], self.keep + RESERVED);
        make_room(target, target.directory, reserved + 1)?;
        Ok(target.snapshots()?.len() + reserved < MAX_SNAPSHOTS)
    }

    /// Prepares the rollback to `arrived`. A demoted side loses no snapshot: its source may have lost them.
    pub fn clear_way(
        &self,
        arrived: &SnapshotInfo,
        is_demoted: bool,
        keeper: &Keeper,
        notify: &dyn Fn(&str),
    ) -> crate::Result<()> {
        let target = &self.pair.sides[1];
        let (site, failed) = (target.site, about(target.path));
        let live = tree::names(site, target.directory).map_err(failed)?;
        let owners = of_names(target, &live)?;
        if owners.values().flat_map(|(_, all)| all).all(is_kept_round) {
            return Ok(());
        }
        let next = tree::names(site, arrived.root).map_err(failed)?;
        let (before, after, wanted_ids) = (shapes(&live), shapes(&next), self.wanted_ids());
        for (path, (owner, all)) in &owners {
            // As the rollback pairs the two trees.
            let (attr, links) = &before[&**path];
            let is_linked = attr.kind == FileKind::File && attr.links > 1;
            let keeps_links = links.len() == attr.links as usize;
            let stays = after.get(&**path).is_some_and(|(new, new_links)| {
                new.kind == attr.kind && (!is_linked || keeps_links && new_links == links)
            });
            let wanted_here = self.wanted.get(path).map_or(&[][..], |(_, all)| all);
            for snapshot in all {
                if stays && !is_kept(snapshot) && wanted_here.iter().any(|wanted| wanted.id == snapshot.id) {
                    continue;
                }
                if wanted_ids.contains(&snapshot.id) {
                    // If this fails, the snapshot is sent again.
                    if self.has_room()?
                        && self.park(snapshot, &format!("{MOVING}{}", snapshot.id), CONTENTS).is_err()
                    {
                        target.check_reachable()?;
                    }
                } else if stays && is_kept(snapshot) {
                    continue;
                } else {
                    let is_received = Receipt::of(site, snapshot).map_err(failed)?.is_some();
                    if stays && !is_received {
                        continue;
                    }
                    if (is_demoted || !is_received) && !is_kept(snapshot) {
                        let short = &snapshot.name[..snapshot.name.len().min(80)];
                        let (name, place) =
                            (format!("{REMOVED}{short}-{}", snapshot.id), join(target.path, path));
                        let parked =
                            self.park(snapshot, &name, if path.is_empty() { CONTENTS } else { path });
                        parked.map_err(|source| MirrorError::SnapshotNotKept {
                            place: place.clone(),
                            snapshot: short.into(),
                            source,
                        })?;
                        notify(&format!(
                            "snapshot '{short}' of {place} is kept in the snapshot '{name}' of {}",
                            target.path
                        ));
                    } else if keeper.keeps() && stays {
                        keeper.keep(*owner, snapshot, snapshot)?;
                        continue;
                    } else if keeper.keeps() && self.has_room()? {
                        // If this round ends before it is renamed, the next one finds it under this name.
                        match self.park(snapshot, &format!("{MOVING}{}", snapshot.id), path) {
                            Ok(parked) => keeper.keep(target.directory, &parked, snapshot)?,
                            Err(error) if is_for_lack_of_space(&error) => {}
                            Err(error) => return Err(failed(error)),
                        }
                    }
                }
                target.delete_unless_held(*owner, snapshot)?;
            }
        }
        Ok(())
    }

    /// Makes a snapshot of the copy's directory that has the contents of another one at this path.
    fn park(&self, snapshot: &SnapshotInfo, name: &str, path: &str) -> Result<SnapshotInfo> {
        let Side { site, directory, .. } = self.pair.sides[1];
        if let Some(parked) = site.snapshots(directory)?.into_iter().find(|parked| parked.name == name) {
            return Ok(parked);
        }
        self.staged.clear()?;
        let root = site.create(self.staged.directory(), "parked", FileKind::Directory, "")?.file;
        let (above, last) = path.rsplit_once('/').unwrap_or(("", path));
        let mkdir = |parent, name| site.create(parent, name, FileKind::Directory, "").map(|made| made.file);
        copy(
            site,
            snapshot.root,
            snapshot.is_directory,
            (above.split_terminator('/').try_fold(root, mkdir)?, last),
        )?;
        let identity = Identity { id: shards::host::random_bytes(), name: name.into() };
        let parked = site.freeze(directory, root, &identity, Some(snapshot.created_ms))?;
        self.staged.clear().map(|()| parked)
    }

    /// After the round's snapshot was published. `round`: that snapshot on both sides; `tree`: its listing at the source;
    /// `previous`: the base of the round.
    pub fn deliver(
        &self,
        round: [&SnapshotInfo; 2],
        (tree, previous): (&Tree, &Base),
        receipt: &Receipt,
        pace: &mut Pace,
    ) -> crate::Result<Delivered> {
        let [source, target] = &self.pair.sides;
        let (site, failed, mut delivered) = (target.site, about(target.path), Delivered::default());
        let moving: Vec<SnapshotInfo> = target
            .snapshots()?
            .into_iter()
            .filter(|snapshot| parked_id(snapshot, MOVING).is_some())
            .collect();
        let skipped: HashSet<&str> = receipt.files.iter().map(|file| &*file.path).collect();
        let mut waiting: HashSet<String> = HashSet::new();
        let find = |root, path: &str| if_found(site.walk(root, path)).map_err(failed);
        let owners = match self.wanted.is_empty() {
            true => Owners::new(),
            false => of_names(target, &tree::names(site, target.directory).map_err(failed)?)?,
        };
        for (path, (source_owner, all)) in &self.wanted {
            let present = owners.get(path).map_or(&[][..], |(_, all)| all);
            let mut missing: Vec<&SnapshotInfo> =
                all.iter().filter(|snapshot| present.iter().all(|there| there.id != snapshot.id)).collect();
            waiting.extend(missing.iter().map(|snapshot| snapshot.id.to_string()));
            // Ids of files grow, whatever the clocks do.
            missing.retain(|snapshot| snapshot.root < round[0].root);
            missing.sort_by_key(|snapshot| std::cmp::Reverse(snapshot.created_ms));
            if missing.is_empty() {
                continue;
            }
            let Some((owner, root)) = find(target.directory, path)?.zip(find(round[1].root, path)?) else {
                continue;
            };
            let unknown = |entry: &Entry| Entry {
                refusal: None,
                contents: entry.contents.clone().filter(|_| !skipped.contains(&*join(path, &entry.path))),
                ..entry.clone()
            };
            let mut base = (Tree::of(tree.subtree(path).entries().iter().map(unknown).collect()), root);
            let older = Some(previous.tree.subtree(path)).filter(|older| {
                older.refusal().is_none()
                    && older.get("").map(|root| root.attr.kind) == base.0.get("").map(|root| root.attr.kind)
            });
            let older = older
                .and_then(|older| Some((older.get("")?.attr.file, older)))
                .map(|(root, older)| (older, root));
            for snapshot in missing {
                let parked =
                    moving.iter().find(|parked| parked_id(parked, MOVING) == Some(&snapshot.id.to_string()));
                let sent = match parked {
                    Some(parked) => self
                        .take_back(parked, snapshot, path, owner)
                        .map_err(|error| Fault::Target(error).to_error(self.pair, path)),
                    None => self.send(
                        snapshot,
                        path,
                        [*source_owner, owner],
                        (&mut base, older.as_ref()),
                        &skipped,
                        pace,
                    ),
                };
                let why = match sent {
                    Ok(()) => {
                        waiting.remove(&snapshot.id.to_string());
                        delivered.count += usize::from(parked.is_none());
                        continue;
                    }
                    Err(Error::Stopped) => return Err(Error::Stopped),
                    Err(error) => error,
                };
                self.pair.check_reachable()?;
                if is_listed(source.site, *source_owner, snapshot).map_err(about(source.path))? {
                    let (name, place) = (&snapshot.name, join(source.path, path));
                    delivered.problems.push(format!("snapshot '{name}' of {place} was not sent: {why}"));
                }
            }
        }
        let mut done =
            moving.iter().filter(|parked| parked_id(parked, MOVING).is_some_and(|id| !waiting.contains(id)));
        done.try_for_each(|parked| target.delete_unless_held(target.directory, parked))?;
        Ok(delivered)
    }

    fn take_back(
        &self,
        parked: &SnapshotInfo,
        snapshot: &SnapshotInfo,
        path: &str,
        owner: FileId,
    ) -> Result<()> {
        let site = self.pair.sides[1].site;
        self.staged.clear()?;
        let contents = site.lookup(parked.root, CONTENTS)?.file;
        let tree = copy(site, contents, snapshot.is_directory, (self.staged.directory(), CONTENTS))?;
        self.policies.set_below(site, path, tree)?;
        self.import(owner, tree, snapshot).map(drop)
    }

    /// It is sent against the nearer of two trees, each with its root at the target. Then it becomes `newer`.
    fn send(
        &self,
        snapshot: &SnapshotInfo,
        path: &str,
        owners: [FileId; 2],
        (newer, older): (&mut (Tree, FileId), Option<&(Tree, FileId)>),
        skipped: &HashSet<&str>,
        pace: &mut Pace,
    ) -> crate::Result<()> {
        let at_target = |error| Fault::Target(error).to_error(self.pair, path);
        let [source, target] = &self.pair.sides;
        if path.is_empty() && !self.has_room()? {
            return Err(MirrorError::TooManySnapshots { to: target.path.into() }.into());
        }
        make_room(target, owners[1], 1)?;
        let tree = Tree::read(source.site, snapshot.root).map_err(about(source.path))?;
        tree.refusal().map_or(Ok(()), |refusal| Err(refusal.clone()))?;
        if let Some(bad) = tree.entries().iter().find(|entry| skipped.contains(&*join(path, &entry.path))) {
            return Err(MirrorError::SnapshotWaits { path: join(path, &bad.path) }.into());
        }
        let destination = Destination { site: target.site, policies: self.policies, top: path };
        self.staged.clear().map_err(at_target)?;
        let (mut plan, mut root) = (Plan::between(source.site, &newer.0, &tree, Purpose::Mirror)?, newer.1);
        // A disk may have been removed or rolled back just after the snapshot.
        if let Some((older, older_root)) = older.filter(|_| plan.data_bytes() > 0) {
            let other = Plan::between(source.site, older, &tree, Purpose::Mirror)?;
            if other.data_bytes() < plan.data_bytes() {
                (plan, root) = (other, *older_root);
            }
        }
        let (staging, root) = (self.staged.directory(), Some(root));
        let mut applier =
            Applier::new(destination, staging, snapshot.is_directory, root, root).map_err(at_target)?;
        for step in &plan.steps {
            let sent = send(source.site, step, 0, &mut |record, _| {
                pace.admit(&record)?;
                Ok(applier.apply(record)?)
            });
            sent.map_err(|fault: Fault| fault.to_error(self.pair, &join(path, step.path())))?;
        }
        let staged = applier.finish().map_err(at_target)?;
        // Nothing holds it, so that its owner can delete it at any time.
        if !is_listed(source.site, owners[0], snapshot).map_err(about(source.path))? {
            return Err(MirrorError::SnapshotDeleted.into());
        }
        // After a promotion the path may be another file's.
        if target
            .site
            .mirror(target.directory)
            .map_err(at_target)?
            .is_none_or(|now| now.role != MirrorRole::Copy)
        {
            return Err(MirrorError::NoLongerCopy { to: target.path.into() }.into());
        }
        *newer = (tree, self.import(owners[1], staged, snapshot).map_err(at_target)?.root);
        Ok(())
    }

    fn import(&self, owner: FileId, tree: FileId, snapshot: &SnapshotInfo) -> Result<SnapshotInfo> {
        let (site, mut like) = (self.pair.sides[1].site, identity(snapshot));
        // This side has taken a snapshot of the same name.
        if site.snapshots(owner)?.iter().any(|own| own.name == like.name) {
            like.name =
                format!("{}+{}", &like.name[..like.name.len().min(119)], &snapshot.id.to_string()[..8]);
        }
        Receipt::new(snapshot.id, self.pair.identities).write(site, tree)?;
        site.freeze(owner, tree, &like, Some(snapshot.created_ms))
    }
}

fn is_for_lack_of_space(error: &client::ClientError) -> bool {
    matches!(error.status(), Some(Status::QuotaExceeded | Status::NoSpace))
}

pub fn is_listed(site: &Site, owner: FileId, snapshot: &SnapshotInfo) -> Result<bool> {
    Ok(if_found(site.snapshots(owner))?.is_some_and(|all| all.iter().any(|listed| listed.id == snapshot.id)))
}

/// Makes a file or directory with the contents of one in a snapshot.
fn copy(site: &Site, frozen: FileId, is_directory: bool, (parent, name): (FileId, &str)) -> Result<FileId> {
    let made =
        site.create(parent, name, if is_directory { FileKind::Directory } else { FileKind::File }, "")?.file;
    site.roll_back(made, frozen).map(|()| made)
}
