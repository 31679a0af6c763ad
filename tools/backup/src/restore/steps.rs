//! The steps that restore some entries. Within a window the extents go by their places in the packs.

use crate::manifest::{Contents, Manifest};
use crate::map::{EXTENTS, Map};
use crate::pack::{Blob, PackId};
use crate::repository::Repository;
use crate::{EXTENT_BYTES, Error, Result, WINDOW_BYTES, fetch};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::ops::Range;

/// An extent of a file. The order is that of the steps.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Extent {
    window: u64,
    pub pack: PackId,
    offset_in_pack: u32,
    pub at: u64,
}

/// An entry to restore.
#[derive(Clone, Default, Serialize, Deserialize)]
pub struct Task {
    pub entry: usize,
    /// The entry that it begins as a clone of.
    pub original: Option<usize>,
    /// Where that has zeros for lost data, in order.
    pub lost_in_original: Vec<Range<u64>>,
    /// The file exists, and is complete up to this step.
    pub done: Option<Extent>,
}

pub enum Step {
    /// With the index of the task.
    Begin(usize),
    Write(Extent),
    /// The original has data here, and the file has none.
    Zero(Range<u64>),
    /// A window whose map can't be read.
    Lose(Range<u64>, Error),
}

enum Wanted {
    Begin(usize),
    OriginalsMap,
    Map { task: usize, window: u64 },
}

/// Each [`Step::Write`] comes with its blob.
pub fn steps(
    repository: &Repository,
    manifest: &Manifest,
    tasks: &[Task],
) -> impl Iterator<Item = (Step, Option<Blob>)> {
    let wanted = tasks.iter().enumerate().flat_map(|(nth, task)| {
        let own = manifest.entries[task.entry].contents();
        let original = task.original.and_then(|original| manifest.entries[original].contents());
        let left =
            task.done.map_or(0, |done| done.window)..own.map_or(0, |own| own.size.div_ceil(WINDOW_BYTES));
        let windows = own.into_iter().chain(original).flat_map(|contents| &contents.windows);
        let numbers: BTreeSet<u64> =
            windows.map(|window| window.number).filter(|number| left.contains(number)).collect();
        let maps = numbers.into_iter().flat_map(move |window| {
            [
                (Wanted::OriginalsMap, original.and_then(|original| original.window(window))),
                (Wanted::Map { task: nth, window }, own.and_then(|own| own.window(window))),
            ]
        });
        [(Wanted::Begin(nth), None)].into_iter().chain(maps)
    });
    let mut of_original = None;
    fetch::maps(repository, wanted).flat_map(move |(wanted, map)| {
        let map = map.transpose().map(Option::unwrap_or_default);
        match wanted {
            Wanted::Begin(nth) => vec![(Step::Begin(nth), None)],
            Wanted::OriginalsMap => {
                of_original = map.ok();
                Vec::new()
            }
            Wanted::Map { task, window } => {
                of_window(manifest, &tasks[task], window, map, of_original.take())
            }
        }
    })
}

/// `of_original` is empty for a file that is no clone, and `None` if it can't be read.
fn of_window(
    manifest: &Manifest,
    task: &Task,
    window: u64,
    map: Result<Map>,
    of_original: Option<Map>,
) -> Vec<(Step, Option<Blob>)> {
    let size_of = |entry: usize| manifest.entries[entry].contents().map_or(0, |Contents { size, .. }| *size);
    let size = size_of(task.entry);
    let start = window * WINDOW_BYTES;
    let map = match map {
        Ok(map) => map,
        Err(fault) => return vec![(Step::Lose(start..size.min(start + WINDOW_BYTES), fault), None)],
    };
    // A change of the size may alter the extent in which the shorter file ends.
    let same_until =
        task.original.map(size_of).filter(|other| *other != size).map_or(u64::MAX, |other| other.min(size));
    let is_lost = |at: u64| {
        let next = task.lost_in_original.partition_point(|lost| lost.end <= at);
        task.lost_in_original.get(next).is_some_and(|lost| lost.contains(&at))
    };
    let mut steps = Vec::new();
    let mut writes = Vec::new();
    for (extent, at) in (0..EXTENTS).zip((start..size).step_by(EXTENT_BYTES as usize)) {
        let end = size.min(at + EXTENT_BYTES);
        let there = of_original.as_ref().map(|map| map.0.get(&extent).map(|blob| blob.digest));
        match (map.0.get(&extent), steps.last_mut()) {
            (Some(blob), _) if there == Some(Some(blob.digest)) && end < same_until && !is_lost(at) => {}
            (Some(blob), _) => {
                writes.push((Extent { window, pack: blob.pack, offset_in_pack: blob.offset, at }, *blob))
            }
            (None, _) if there == Some(None) => {}
            (None, Some((Step::Zero(last), _))) if last.end == at => last.end = end,
            (None, _) => steps.push((Step::Zero(at..end), None)),
        }
    }
    writes.retain(|(extent, _)| Some(*extent) > task.done);
    writes.sort_unstable_by_key(|(extent, _)| *extent);
    steps.extend(writes.into_iter().map(|(extent, blob)| (Step::Write(extent), Some(blob))));
    steps
}
