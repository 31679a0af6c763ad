//! Proves that both sides hold the same in the snapshot from which a round starts. Its identity alone does not: a recovery
//! of the metadata can bring a snapshot back with other data.
//!
//! Names and sizes are compared in every round. Checksums are compared unless a receipt shows that a round has delivered
//! the snapshot, and that neither cluster was recovered since.

use super::receipt::{Receipt, Skipped};
use super::side::Side;
use crate::Result;
use crate::checksums::{Comparer, Differences};
use crate::site::{about, if_found};
use crate::tree::{Contents, Entry, Tree};
use std::rc::Rc;
use wire::FileId;
use wire::mds_api::{SnapshotId, SnapshotInfo};

/// The two sides of a round, the source first, with the identities of their clusters.
pub struct Pair<'a> {
    pub sides: [Side<'a>; 2],
    pub identities: [&'a str; 2],
}

impl Pair<'_> {
    pub fn check_reachable(&self) -> Result<()> {
        self.sides.iter().try_for_each(Side::check_reachable)
    }
}

#[derive(Default)]
pub struct Base {
    /// What the target holds, with the source's files as its contents.
    pub tree: Tree,
    pub id: Option<SnapshotId>,
    /// The snapshot at the target.
    pub root: Option<FileId>,
    /// The first difference that no receipt explains.
    pub difference: Option<String>,
    /// A receipt shows that the source is as it was, so any difference is damage of the target.
    pub is_source_proved: bool,
    /// The source could not show that it has all of it, and may have lost data.
    pub is_in_doubt: bool,
    /// Of the round that has delivered it to the target.
    receipt: Option<Receipt>,
}

impl Base {
    /// `sent`: all snapshots of the source. `is_demoted`: the role of the target.
    pub fn prove(
        pair: &Pair,
        snapshots: [&SnapshotInfo; 2],
        sent: &[SnapshotInfo],
        is_demoted: bool,
    ) -> Result<Base> {
        let [source, target] = &pair.sides;
        let read = |side: &Side, snapshot: &SnapshotInfo| {
            let both =
                Receipt::of(side.site, snapshot).and_then(|r| Ok((r, Tree::read(side.site, snapshot.root)?)));
            both.map_err(about(side.path))
        };
        let ((reverse, ours), (direct, theirs)) = (read(source, snapshots[0])?, read(target, snapshots[1])?);
        // Before a failback the source has received it.
        let receipt = direct.as_ref().or(reverse.as_ref());
        let is_as_it_was = receipt.map(|Receipt { sender, receiver, .. }| {
            let then = if direct.is_some() { [sender, receiver] } else { [receiver, sender] };
            [0, 1].map(|side| then[side] == pair.identities[side])
        });
        let lists_all = receipt.is_some_and(Receipt::lists_all);
        // A copy is demoted to have it repaired.
        let is_trusted = is_as_it_was == Some([true; 2]) && lists_all && !(is_demoted && direct.is_some());
        let is_source_proved = is_as_it_was.is_some_and(|[source, _]| source) && !is_trusted;
        let is_source_recovered = is_as_it_was.is_some_and(|[source, _]| !source);

        let mut base = Base { root: Some(snapshots[1].root), is_source_proved, ..Base::default() };
        let skipped = |path: &str| receipt.and_then(|receipt| receipt.file(path));
        let (mut comparer, mut entries) = (Comparer::new([source.site, target.site]), Vec::new());
        for their in theirs.entries() {
            let (path, same_path) = (&*their.path, ours.get(&their.path));
            let our = match skipped(path) {
                Some(skipped) if direct.is_some() => earlier_version(source, skipped, sent)?,
                Some(_) => None,
                None => same_path.cloned(),
            };
            // A doubtful file is known to be unreliable. It keeps itself back, and not the whole round.
            let is_doubtful = our.as_ref().is_some_and(|our| our.refusal.is_some());
            let our = our.filter(|our| our.has_shape_of(their) && their.refusal.is_none());
            base.is_in_doubt |= is_doubtful && our.is_none();
            if our.is_none() && skipped(path).is_none() && !is_doubtful && their.refusal.is_none() {
                let what =
                    if same_path.is_some() { "has another size or type" } else { "is only in the copy" };
                base.note_difference(path, what);
            }
            // The ids of the target mean nothing at the source.
            let origin = same_path.map_or(FileId(0), |our| our.origin);
            let mut entry = Entry { origin, contents: None, ..their.clone() };
            if let Some((our, (contents, copied))) =
                our.as_ref().and_then(|our| Some((our, our.contents.as_ref().zip(their.contents.as_ref())?)))
            {
                let found = match is_trusted
                    && !is_doubtful
                    && our.attributes.mtime_ns == their.attributes.mtime_ns
                {
                    true => Some(Differences::default()),
                    false => compare(pair, &mut comparer, [contents, copied])?,
                };
                base.is_in_doubt |= is_source_recovered && found.is_none();
                if let Some(Differences { unequal, lost: [_, lost_in_copy] }) = found {
                    base.is_in_doubt |= is_doubtful && !unequal.is_empty();
                    if let Some(first) = unequal.first().filter(|_| !is_doubtful) {
                        base.note_difference(path, &format!("has other data at byte {}", first.start));
                    }
                    entry.contents = Some(Rc::clone(contents));
                    entry.differs = [unequal, lost_in_copy].concat();
                    entry.differs.sort_by_key(|range| range.start);
                }
            }
            entries.push(entry);
        }
        let is_missing = |our: &&Entry| theirs.get(&our.path).is_none() && skipped(&our.path).is_none();
        if let Some(missing) = ours.entries().iter().find(is_missing) {
            base.note_difference(&missing.path, "is missing in the copy");
        }
        Ok(Base { tree: Tree::of(entries), id: Some(snapshots[0].id), receipt: direct, ..base })
    }

    /// For a round without a common snapshot: the copy's last one only provides earlier versions to files that fail.
    pub fn unrelated(target: &Side, last: &SnapshotInfo) -> Result<Base> {
        let theirs = Tree::read(target.site, last.root).map_err(about(target.path))?;
        let unknown = |entry: &Entry| Entry { origin: FileId(0), contents: None, ..entry.clone() };
        let tree = Tree::of(theirs.entries().iter().map(unknown).collect());
        Ok(Base { tree, root: Some(last.root), id: Some(last.id), ..Base::default() })
    }

    fn note_difference(&mut self, path: &str, what: &str) {
        self.difference.get_or_insert_with(|| format!("'{path}' {what}"));
    }

    /// Whether a file of the tree has the contents that it has in this earlier snapshot of the source.
    pub fn needs(&self, snapshot: SnapshotId) -> bool {
        self.receipt.as_ref().is_some_and(|receipt| receipt.needs(snapshot))
    }

    /// What the last round has noted of a file that it could not send.
    pub fn skipped(&self, path: &str) -> Option<&Skipped> {
        self.receipt.as_ref()?.file(path)
    }

    /// The source's snapshot and path that have the same bytes as an entry of the tree.
    pub fn version(&self, entry: &Entry) -> Option<(String, String)> {
        match self.skipped(&entry.path) {
            _ if entry.contents.is_none() || !entry.differs.is_empty() => None,
            Some(skipped) => skipped.version.clone(),
            None => Some((self.id?.to_string(), entry.path.clone())),
        }
    }
}

fn earlier_version(source: &Side, skipped: &Skipped, sent: &[SnapshotInfo]) -> Result<Option<Entry>> {
    let Some((id, path)) = &skipped.version else { return Ok(None) };
    let Some(snapshot) = sent.iter().find(|snapshot| snapshot.id.to_string() == *id) else { return Ok(None) };
    let file = source.site.walk(snapshot.root, path).and_then(|file| Tree::read(source.site, file));
    Ok(if_found(file).map_err(about(source.path))?.and_then(|tree| tree.get("").cloned()))
}

/// `None` if one of the two can't be read.
fn compare(pair: &Pair, comparer: &mut Comparer, files: [&Contents; 2]) -> Result<Option<Differences>> {
    for _ in 0..2 {
        match comparer.compare(files) {
            Ok(found) => return Ok(Some(found)),
            Err(_) => pair.check_reachable()?,
        }
    }
    Ok(None)
}
