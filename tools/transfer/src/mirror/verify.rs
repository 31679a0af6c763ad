//! Compares the snapshots that both sides have, by names, attributes and checksums. It changes nothing.

use super::side::{OtherSide, Side, common};
use super::{MirrorError, RoleError, directory, snapshots};
use crate::Result;
use crate::checksums::{Comparer, Differences};
use crate::plan::Plan;
use crate::site::{Site, about, if_found, plain_path};
use crate::stream::Attributes;
use crate::tree::{self, Entry, Tree, join};
use admin::Access;
use admin::display::human;
use std::ops::Range;
use std::time::Duration;
use wire::FileId;
use wire::encryption::{KEY_XATTR, Salt};
use wire::mds_api::{MirrorRole, SnapshotInfo};

pub struct Verified {
    /// `CLUSTER:PATH`, as is `copy`.
    pub source: String,
    pub copy: String,
    /// The name of the newest snapshot that both sides have.
    pub snapshot: String,
    /// How many snapshots were compared, and how many the copy still lacks.
    pub compared: usize,
    pub pending: usize,
    pub files: u64,
    pub bytes: u64,
    pub findings: Vec<Finding>,
}

pub struct Finding {
    pub snapshot: String,
    pub path: String,
    pub what: String,
    pub ranges: Vec<Range<u64>>,
}

struct Verifier<'a> {
    sides: &'a [Side<'a>; 2],
    comparer: Comparer<'a>,
    findings: Vec<Finding>,
    files: u64,
    bytes: u64,
}

/// A rotation changes the key records of snapshots only at the site where it runs.
fn without_wrapping(entry: &Entry) -> (Attributes, Option<(String, Option<Salt>)>) {
    let mut attributes = entry.attributes.clone();
    attributes.xattrs.retain(|(name, _)| name != KEY_XATTR);
    (attributes, entry.key().map(|key| (key.name, key.salt)))
}

impl Verifier<'_> {
    fn note(&mut self, snapshot: &SnapshotInfo, path: String, what: String, ranges: Vec<Range<u64>>) {
        self.findings.push(Finding { snapshot: snapshot.name.clone(), path, what, ranges });
    }

    /// `top`: the path whose snapshot it is.
    fn trees(&mut self, snapshot: &SnapshotInfo, top: &str, trees: [&Tree; 2]) -> Result<()> {
        for side in [0, 1] {
            for entry in
                trees[side].entries().iter().filter(|entry| trees[1 - side].get(&entry.path).is_none())
            {
                self.note(
                    snapshot,
                    join(top, &entry.path),
                    format!("is only in {}", self.sides[side].path),
                    Vec::new(),
                );
            }
        }
        for (side, tree) in self.sides.iter().zip(trees) {
            for entry in tree.entries().iter().filter(|entry| entry.refusal.is_some()) {
                self.note(
                    snapshot,
                    join(top, &entry.path),
                    format!("is marked as doubtful in {}", side.path),
                    Vec::new(),
                );
            }
        }
        for our in trees[0].entries() {
            let Some(their) = trees[1].get(&our.path) else { continue };
            let mut found = Vec::new();
            if !our.has_shape_of(their) {
                found.push(("has another size or type".into(), Vec::new()));
            } else {
                found = self.data([our, their])?;
                if found.is_empty()
                    && (without_wrapping(our) != without_wrapping(their)
                        || trees[0].links_of(our) != trees[1].links_of(their))
                {
                    found.push(("has other attributes or hard links".into(), Vec::new()));
                }
            }
            found
                .into_iter()
                .for_each(|(what, ranges)| self.note(snapshot, join(top, &our.path), what, ranges));
        }
        Ok(())
    }

    fn data(&mut self, [our, their]: [&Entry; 2]) -> Result<Vec<(String, Vec<Range<u64>>)>> {
        let Some((ours, theirs)) = our.contents.as_ref().zip(their.contents.as_ref()) else {
            return Ok(Vec::new());
        };
        (self.files, self.bytes) = (self.files + 1, self.bytes.saturating_add(our.attr.size_bytes));
        let Differences { unequal, lost: [lost_here, lost_there] } =
            match self.comparer.compare([ours, theirs]) {
                Ok(found) => found,
                Err(error) => {
                    self.sides.iter().try_for_each(Side::check_reachable)?;
                    return Ok(vec![(format!("could not be compared: {error}"), Vec::new())]);
                }
            };
        let lost = |side: usize| format!("is lost in {}", self.sides[side].path);
        let all = [("differs".into(), unequal), (lost(0), lost_here), (lost(1), lost_there)].into_iter();
        let describe = |(what, ranges): (String, Vec<Range<u64>>)| {
            let (first, bytes) =
                (ranges.first()?.start, ranges.iter().map(|range| range.end - range.start).sum());
            Some((format!("{what}: {}, first at byte {first}", human(bytes)), ranges))
        };
        Ok(all.filter_map(describe).collect())
    }

    /// Returns false if a side has deleted the snapshot meanwhile.
    fn user_snapshot(&mut self, path: &str, owners: [FileId; 2], both: [&SnapshotInfo; 2]) -> Result<bool> {
        let (sides, before) = (self.sides, self.findings.len());
        let read = |n: usize| if_found(Tree::read(sides[n].site, both[n].root)).map_err(about(sides[n].path));
        if let Some((ours, theirs)) = read(0)?.zip(read(1)?) {
            self.trees(both[0], path, [&ours, &theirs])?;
        }
        for n in [0, 1] {
            if !snapshots::is_listed(sides[n].site, owners[n], both[n]).map_err(about(sides[n].path))? {
                self.findings.truncate(before);
                return Ok(false);
            }
        }
        Ok(true)
    }
}

/// `path` may be either side. Requests wait for `timeout` during an outage.
pub fn verify(access: &Access, path: &str, other: &OtherSide, timeout: Duration) -> Result<Verified> {
    let path = plain_path(path)?;
    let state = |site: &Site, path: &str| -> Result<_> {
        let directory = directory(site, path)?;
        let mirror = site.mirror(directory).map_err(about(path))?;
        let place = format!("{}:{path}", site.name);
        let mirror = mirror.ok_or_else(|| RoleError::NotMirrored { path: place.clone() })?;
        Ok((directory, mirror, place))
    };
    let here = Site::connect(access, "mirror verify", timeout)?;
    let (our_directory, ours, our_place) = state(&here, &path)?;
    let (other, to_path) = other.locate(access, &path, &ours)?;
    if other == *access && to_path == path {
        return Err(MirrorError::ComparedWithItself { path }.into());
    }
    let there =
        Site::connect(&other, "mirror verify", timeout).map_err(|error| error.in_cluster(&other.cluster))?;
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
    compare(&sides, (copy.role == MirrorRole::Copy).then_some(copy.synced_ms))
}

/// The source comes first. `synced_ms`: as the copy has it.
fn compare(sides: &[Side; 2], synced_ms: Option<u64>) -> Result<Verified> {
    let [source, copy] = sides;
    let lists = [source.snapshots()?, copy.snapshots()?];
    let round = common(&lists[0], &lists[1])
        .ok_or_else(|| MirrorError::NothingInCommon { from: source.path.into(), to: copy.path.into() })?;
    let read = |n: usize| {
        let site = sides[n].site;
        site.hold(round[n])
            .and_then(|hold| Ok((hold, Tree::read(site, round[n].root)?)))
            .map_err(about(sides[n].path))
    };
    let ((_held_here, ours), (_held_there, theirs)) = (read(0)?, read(1)?);
    let comparer = Comparer::new([source.site, copy.site]);
    let mut verifier = Verifier { sides, comparer, findings: Vec::new(), files: 0, bytes: 0 };
    // A round that is published meanwhile makes them differ, or the listing fail.
    let state = || copy.site.mirror(copy.directory).map_err(about(copy.path));
    if synced_ms == Some(round[1].created_ms)
        && Plan::differ(copy.site, round[1].root, copy.directory).is_ok_and(|differ| differ)
        && state()?.map(|mirror| mirror.synced_ms) == synced_ms
        && copy.snapshots()?.last() == lists[1].last()
    {
        verifier.note(round[1], String::new(), format!("is not what {} holds", copy.path), Vec::new());
    }
    let live = tree::names(copy.site, copy.directory).map_err(about(copy.path))?;
    let (wanted, present) = (snapshots::of_tree(source, &ours)?, snapshots::of_names(copy, &live)?);
    verifier.trees(round[0], "", [&ours, &theirs])?;
    let (mut compared, mut pending) = (1, 0);
    for (path, (owner, all)) in &wanted {
        for snapshot in all.iter().filter(|snapshot| snapshot.id != round[0].id) {
            let copied = present
                .get(path)
                .and_then(|(owner, all)| Some((*owner, all.iter().find(|s| s.id == snapshot.id)?)));
            match copied {
                Some((of, copied)) => {
                    compared += usize::from(verifier.user_snapshot(path, [*owner, of], [snapshot, copied])?)
                }
                None => pending += 1,
            }
        }
    }
    let Verifier { findings, files, bytes, .. } = verifier;
    Ok(Verified {
        source: source.path.into(),
        copy: copy.path.into(),
        snapshot: round[0].name.clone(),
        compared,
        pending,
        files,
        bytes,
        findings,
    })
}
