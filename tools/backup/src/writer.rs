//! Makes a backup: each file from an earlier version and the ranges in which it differs, and then the manifest.
//!
//! An extent is uploaded unless its earlier version, or a pack of an interrupted try, has the same digest. It is also uploaded
//! if its pack is missing or damaged, or is mostly dead: the latter lets a prune free that pack one day.
//!
//! Invariant: the manifest is written only after all its packs, and while its pin holds.

use crate::manifest::{Contents, Entry, Manifest, Window};
use crate::map::Map;
use crate::pack::{Blob, PACKS, PackId, Place, Run, read_table};
use crate::pins::{PINS, Pin, run_of};
use crate::repository::{MANIFESTS, Repository};
use crate::seal::Digest;
use crate::uploader::Uploader;
use crate::{EXTENT_BYTES, Error, Result, WINDOW_BYTES};
use client::changes::Change;
use std::collections::{BTreeSet, HashMap, HashSet, VecDeque};
use std::ops::Range;

/// The tables of so many packs of interrupted tries are kept.
const MAX_TABLES: usize = 64;

/// The data of a file in its snapshot.
pub trait Source {
    /// Gives `take` the bytes of each range, in order. None is longer than an extent.
    fn read(&mut self, ranges: &[Range<u64>], take: &mut dyn FnMut(&[u8]) -> Result<()>) -> Result<()>;
}

pub struct Writer {
    repository: Repository,
    uploader: Uploader,
    pin: Pin,
    earlier_pins: Vec<String>,
    /// The packs that were there at the start, with their lengths.
    present: HashMap<PackId, u64>,
    run: Run,
    /// Packs of interrupted tries whose tables are not read yet, and the last tables that were.
    unread: HashMap<Place, Vec<PackId>>,
    tables: VecDeque<HashMap<Digest, Blob>>,
    /// The packs that this backup empties, and the stored bytes that may still be moved out of them.
    sparse: HashSet<PackId>,
    move_budget: u64,
}

impl Writer {
    /// `base`: the backup whose files are the earlier versions. `series` tells this cluster and path from all others.
    /// `changed_bytes`: the data in all changes. `limit`: bytes per second.
    pub fn begin(
        repository: &Repository,
        base: Option<&Manifest>,
        series: &str,
        changed_bytes: u64,
        limit: Option<u64>,
    ) -> Result<Writer> {
        let identity = format!("run {series} {}", base.map_or("", |base| &base.name));
        let run = *repository.keys.digest(identity.as_bytes()).first_chunk().expect("a digest is longer");
        let pins = repository.store.list(PINS)?.into_iter().map(|pin| pin.name);
        let earlier_pins: Vec<String> = pins.filter(|name| run_of(name) == Some(run)).collect();
        let mut pin = Pin::put(repository, run, base)?;
        pin.outlives_process = true; // The next try needs the packs of this one.
        let listed = repository.store.list(PACKS)?.into_iter();
        let present: HashMap<PackId, u64> =
            listed.filter_map(|pack| Some((PackId::parse(&pack.name)?, pack.bytes))).collect();
        let mut unread: HashMap<Place, Vec<PackId>> = HashMap::new();
        // Without a pin, a prune may be deleting them.
        for pack in present.keys().filter(|pack| pack.run() == run && !earlier_pins.is_empty()) {
            unread.entry(pack.place()).or_default().push(*pack);
        }
        let (sparse, move_budget) =
            base.map(|base| packs_to_empty(base, &present, changed_bytes)).unwrap_or_default();
        let (uploader, tables) = (Uploader::new(repository, run, limit), VecDeque::new());
        let repository = repository.clone();
        Ok(Writer {
            repository,
            uploader,
            pin,
            earlier_pins,
            present,
            run,
            unread,
            tables,
            sparse,
            move_budget,
        })
    }

    /// The contents of the file of `entry`, which has `size` bytes. Outside `changes` it equals `start`, which counts as
    /// zeros behind its size. The changes are in order.
    pub fn file(
        &mut self,
        entry: &Entry,
        size: u64,
        start: &Contents,
        changes: &[Change],
        source: &mut dyn Source,
    ) -> Result<Contents> {
        let end = entry.stored_end(size);
        let mut numbers: BTreeSet<u64> = start.windows.iter().map(|window| window.number).collect();
        for change in changes.iter().filter(|change| !change.is_hole) {
            numbers.extend(change.range.start / WINDOW_BYTES..change.range.end.div_ceil(WINDOW_BYTES));
        }
        let mut windows = Vec::new();
        for number in numbers.into_iter().take_while(|number| number * WINDOW_BYTES < end) {
            let bytes = number * WINDOW_BYTES..end.min((number + 1) * WINDOW_BYTES);
            let old = start
                .windows
                .binary_search_by_key(&number, |window| window.number)
                .ok()
                .map(|at| &start.windows[at]);
            let first = changes.partition_point(|change| change.range.end <= bytes.start);
            let changes =
                &changes[first..changes.partition_point(|change| change.range.start < bytes.end).max(first)];
            let is_cut = size < start.size && bytes.end == end;
            let place = self.repository.keys.digest(format!("place {number} {}", entry.path).as_bytes());
            let job =
                Job { bytes, old, changes, is_cut, place: *place.first_chunk().expect("a digest is longer") };
            windows.extend(self.window(job, entry.key().is_none(), source)?);
        }
        Ok(Contents { size, windows })
    }

    fn is_missing(&self, pack: &PackId) -> bool {
        pack.run() != self.run && !self.present.contains_key(pack)
    }

    fn window(&mut self, job: Job, compresses: bool, source: &mut dyn Source) -> Result<Option<Window>> {
        let Job { bytes, old, changes, is_cut, place } = job;
        let is_unwanted =
            |pack: PackId| self.is_missing(&pack) || self.move_budget > 0 && self.sparse.contains(&pack);
        if changes.is_empty() && !is_cut && !old.is_some_and(|old| old.packs().any(is_unwanted)) {
            return Ok(old.cloned());
        }
        self.read_tables(place)?;
        let extents = |range: &Range<u64>| {
            let within = range.start.max(bytes.start) - bytes.start..range.end.min(bytes.end) - bytes.start;
            (within.start / EXTENT_BYTES) as u16..within.end.div_ceil(EXTENT_BYTES) as u16
        };
        let range_of = |extent: u16| {
            let start = bytes.start + u64::from(extent) * EXTENT_BYTES;
            start..bytes.end.min(start + EXTENT_BYTES)
        };
        let (mut map, mut wanted) = match old.map(|old| self.read_map(&old.map)).transpose() {
            Ok(map) => (map.unwrap_or_default(), BTreeSet::new()),
            Err(Error::Missing { .. } | Error::Damaged { .. }) => (Map::default(), extents(&bytes).collect()),
            Err(other) => return Err(other),
        };
        let before = map.clone();
        map.0.retain(|extent, _| extents(&bytes).contains(extent));
        // Its blob may hold bytes that lie behind the end now, and would return if the file grows.
        wanted.extend(extents(&bytes).last().filter(|last| is_cut && map.0.contains_key(last)));
        for Change { range, is_hole } in changes {
            for extent in extents(range) {
                match *is_hole && range.start <= range_of(extent).start && range_of(extent).end <= range.end {
                    true => _ = map.0.remove(&extent),
                    false => _ = wanted.insert(extent),
                }
            }
        }
        map.0.retain(|extent, blob| {
            let is_moved = self.sparse.contains(&blob.pack) && self.move_budget > 0;
            if is_moved {
                self.move_budget = self.move_budget.saturating_sub(blob.stored_bytes.into());
            }
            let stays = !is_moved && !self.is_missing(&blob.pack);
            wanted.extend((!stays).then_some(*extent));
            stays
        });

        let (ranges, mut next): (Vec<_>, _) =
            (wanted.iter().map(|extent| range_of(*extent)).collect(), wanted.iter());
        if !ranges.is_empty() {
            source.read(&ranges, &mut |data| {
                let extent = *next.next().expect("a source gives what was asked for");
                match self.store_extent(place, data, map.0.get(&extent), compresses)? {
                    Some(blob) => _ = map.0.insert(extent, blob),
                    None => _ = map.0.remove(&extent),
                }
                Ok(())
            })?;
        }
        assert!(next.next().is_none(), "a source has left out a range");
        if map.0.is_empty() {
            return Ok(None);
        }
        if let Some(old) = old.filter(|old| map == before && !self.sparse.contains(&old.map.pack)) {
            return Ok(Some(old.clone()));
        }
        let encoded = map.encode();
        let blob = self.store(place, &encoded, self.repository.keys.digest(&encoded), true)?;
        Ok(Some(Window {
            number: bytes.start / WINDOW_BYTES,
            map: blob,
            extents: map.0.len() as u16,
            uses: map.uses(),
        }))
    }

    fn read_map(&mut self, blob: &Blob) -> Result<Map> {
        Map::of_blob(&self.repository, blob, &self.uploader.read(blob)?)
    }

    fn store_extent(
        &mut self,
        place: Place,
        data: &[u8],
        old: Option<&Blob>,
        compresses: bool,
    ) -> Result<Option<Blob>> {
        if shards::is_zero(data) {
            return Ok(None);
        }
        let digest = self.repository.keys.digest(data);
        match old.filter(|old| old.digest == digest) {
            Some(same) => Ok(Some(*same)),
            None => self.store(place, data, digest, compresses).map(Some),
        }
    }

    fn store(&mut self, place: Place, plain: &[u8], digest: Digest, compresses: bool) -> Result<Blob> {
        if let Some(blob) = self.tables.iter().find_map(|table| table.get(&digest)) {
            return Ok(*blob);
        }
        self.uploader.add(place, plain, digest, compresses)
    }

    fn read_tables(&mut self, place: Place) -> Result<()> {
        for pack in self.unread.remove(&place).into_iter().flatten().take(MAX_TABLES) {
            match read_table(&self.repository, pack, self.present[&pack]) {
                Ok(blobs) => {
                    self.tables.push_front(blobs.into_iter().map(|blob| (blob.digest, blob)).collect())
                }
                Err(Error::Missing { .. } | Error::Damaged { .. }) => {}
                Err(other) => return Err(other),
            }
            self.tables.truncate(MAX_TABLES);
        }
        Ok(())
    }

    /// Returns the manifest as it is stored.
    pub fn finish(mut self, mut manifest: Manifest) -> Result<Manifest> {
        assert!(manifest.is_tree(), "a backup that could not be restored");
        self.uploader.flush()?;
        if !self.pin.holds()? {
            return Err(Error::Other("a prune has taken this backup for abandoned: run it again".into()));
        }
        manifest.pins = self.earlier_pins.iter().chain([&self.pin.name]).cloned().collect();
        manifest.uploaded_bytes = self.uploader.uploaded_bytes;
        self.repository.put_sealed(&format!("{MANIFESTS}/{}", manifest.name), &manifest.encode())?;
        self.pin.outlives_process = false;
        Ok(manifest)
    }
}

/// One window of a file.
struct Job<'a> {
    bytes: Range<u64>,
    old: Option<&'a Window>,
    changes: &'a [Change],
    /// The file ends here, and was longer.
    is_cut: bool,
    place: Place,
}

/// A backup moves up to half as much as has changed, out of the emptiest of the packs of which the base uses less than half.
/// Returns these packs, and that budget in stored bytes.
fn packs_to_empty(
    base: &Manifest,
    present: &HashMap<PackId, u64>,
    changed_bytes: u64,
) -> (HashSet<PackId>, u64) {
    let (mut used, mut counted, mut extents) = (HashMap::<PackId, u64>::new(), HashSet::new(), 0);
    for window in base.windows().filter(|window| counted.insert(window.map)) {
        extents += u64::from(window.extents);
        for (pack, bytes) in window.uses.iter().chain([&(window.map.pack, window.map.stored_bytes)]) {
            *used.entry(*pack).or_default() += u64::from(*bytes);
        }
    }
    let budget = used.values().sum::<u64>() / extents.max(1) * changed_bytes.div_ceil(EXTENT_BYTES) / 2;
    let with_share =
        |(pack, bytes): (PackId, u64)| Some((1000 * bytes / present.get(&pack)?.max(&1), bytes, pack));
    let mut sparse: Vec<_> =
        used.into_iter().filter_map(with_share).filter(|(permille, ..)| *permille < 500).collect();
    sparse.sort_unstable();
    let mut taken = 0;
    let is_begun = |(_, bytes, _): &(u64, u64, PackId)| {
        taken += bytes;
        taken - bytes < budget
    };
    (sparse.into_iter().take_while(is_begun).map(|(.., pack)| pack).collect(), budget)
}
