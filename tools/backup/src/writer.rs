//! Makes a backup: each file from an earlier version and the ranges in which it differs, and then the manifest.
//!
//! An extent is uploaded unless its earlier version, or a pack of an interrupted try, has the same digest. It is also uploaded
//! if its pack is missing or damaged, or is mostly dead: the latter lets a prune free that pack one day.
//!
//! Invariant: the manifest is written only after a listing has shown all its packs whole, and while its pin holds.

use crate::inventory::Inventory;
use crate::manifest::{Contents, Entry, Manifest, Window};
use crate::map::Map;
use crate::pack::{Blob, PackId, Place, SPARE_MAPS, read_table};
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

/// What a file is made from.
#[derive(Clone, Copy)]
pub struct Version<'a> {
    pub size: u64,
    /// Outside `changes` the file equals this, which counts as zeros behind its size.
    pub start: &'a Contents,
    /// In order.
    pub changes: &'a [Change],
    /// An earlier version of which nothing is known. It only saves the upload of extents that turn out to be the same.
    pub similar: Option<&'a Contents>,
}

pub struct Writer {
    repository: Repository,
    uploader: Uploader,
    spare_maps: Uploader,
    pin: Pin,
    earlier_pins: Vec<String>,
    /// As of the start, with what this backup has found since.
    inventory: Inventory,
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
        let mut inventory = Inventory::read(repository)?;
        if let Some(base) = base {
            check_packs(repository, base, &mut inventory)?;
        }
        let whole = inventory
            .packs
            .iter()
            .filter(|(id, _)| id.place() != SPARE_MAPS && !inventory.aside.contains(id));
        let present: HashMap<PackId, u64> = whole.map(|(id, pack)| (*id, pack.bytes)).collect();
        let mut unread: HashMap<Place, Vec<PackId>> = HashMap::new();
        // Without a pin, a prune may be deleting them.
        for pack in present.keys().filter(|pack| pack.run() == run && !earlier_pins.is_empty()) {
            unread.entry(pack.place()).or_default().push(*pack);
        }
        let (sparse, move_budget) =
            base.map(|base| packs_to_empty(base, &present, changed_bytes)).unwrap_or_default();
        let (uploader, tables) = (Uploader::new(repository, run, limit), VecDeque::new());
        let spare_maps = Uploader::new(repository, run, None);
        let repository = repository.clone();
        Ok(Writer {
            repository,
            uploader,
            pin,
            earlier_pins,
            spare_maps,
            inventory,
            unread,
            tables,
            sparse,
            move_budget,
        })
    }

    /// The contents of the file of `entry`. After [`Error::Source`] the backup can go on with other files.
    pub fn file(&mut self, entry: &Entry, version: Version, source: &mut dyn Source) -> Result<Contents> {
        let Version { size, start, changes, similar } = version;
        let end = entry.stored_end(size);
        let mut numbers: BTreeSet<u64> = start.windows.iter().map(|window| window.number).collect();
        for change in changes.iter().filter(|change| !change.is_hole) {
            numbers.extend(change.range.start / WINDOW_BYTES..change.range.end.div_ceil(WINDOW_BYTES));
        }
        let mut windows = Vec::new();
        for number in numbers.into_iter().take_while(|number| number * WINDOW_BYTES < end) {
            let bytes = number * WINDOW_BYTES..end.min((number + 1) * WINDOW_BYTES);
            let old = start.window(number);
            let similar = similar.and_then(|similar| similar.window(number));
            let first = changes.partition_point(|change| change.range.end <= bytes.start);
            let changes =
                &changes[first..changes.partition_point(|change| change.range.start < bytes.end).max(first)];
            let is_cut = size < start.size && bytes.end == end;
            let place = self.repository.keys.digest(format!("place {number} {}", entry.path).as_bytes());
            let job = Job {
                bytes,
                old,
                similar,
                changes,
                is_cut,
                place: *place.first_chunk().expect("a digest is longer"),
            };
            windows.extend(self.window(job, entry.key().is_none(), source)?);
        }
        Ok(Contents { size, windows, source: None })
    }

    /// Reads again what a finished file has in packs whose damage a later window or file has shown.
    pub fn mend(&mut self, entry: &Entry, contents: &mut Contents, source: &mut dyn Source) -> Result<()> {
        while contents.windows.iter().flat_map(Window::packs).any(|pack| !self.is_whole(pack)) {
            let version = Version { size: contents.size, start: contents, changes: &[], similar: None };
            *contents = self.file(entry, version, source)?;
        }
        Ok(())
    }

    fn is_whole(&self, pack: PackId) -> bool {
        self.written_bytes(pack).is_some() || self.inventory.fault(pack, None).is_none()
    }

    fn written_bytes(&self, pack: PackId) -> Option<u64> {
        self.uploader.packs.get(&pack).or(self.spare_maps.packs.get(&pack)).copied()
    }

    fn window(&mut self, job: Job, compresses: bool, source: &mut dyn Source) -> Result<Option<Window>> {
        let Job { bytes, old, similar, changes, is_cut, place } = job;
        let is_unwanted =
            |pack: PackId| !self.is_whole(pack) || self.move_budget > 0 && self.sparse.contains(&pack);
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
        let mut similar =
            similar.map(|similar| self.read_map(similar)).transpose()?.flatten().unwrap_or_default();
        let (mut map, mut wanted) = match old.map(|old| self.read_map(old)).transpose()? {
            Some(None) => (Map::default(), extents(&bytes).collect()),
            map => (map.flatten().unwrap_or_default(), BTreeSet::new()),
        };
        similar.0.retain(|_, blob| self.is_whole(blob.pack));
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
            let stays = !is_moved && self.is_whole(blob.pack);
            wanted.extend((!stays).then_some(*extent));
            stays
        });

        let (ranges, mut next): (Vec<_>, _) =
            (wanted.iter().map(|extent| range_of(*extent)).collect(), wanted.iter());
        if !ranges.is_empty() {
            source.read(&ranges, &mut |data| {
                let extent = *next.next().expect("a source gives what was asked for");
                match self.store_extent(
                    place,
                    data,
                    [map.0.get(&extent), similar.0.get(&extent)],
                    compresses,
                )? {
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
        let has_its_maps = |old: &Window| old.maps().all(|map| self.is_whole(map.pack));
        if let Some(old) =
            old.filter(|old| map == before && has_its_maps(old) && !self.sparse.contains(&old.map.pack))
        {
            return Ok(Some(old.clone()));
        }
        let encoded = map.encode();
        let blob = self.store(place, &encoded, self.repository.keys.digest(&encoded), true)?;
        Ok(Some(Window {
            number: bytes.start / WINDOW_BYTES,
            map: blob,
            spare: Some(self.spare_maps.add(SPARE_MAPS, &encoded, blob.digest, true)?),
            extents: map.0.len() as u16,
            uses: map.uses(),
        }))
    }

    /// `None` if no copy can be read.
    fn read_map(&mut self, window: &Window) -> Result<Option<Map>> {
        for blob in window.maps() {
            let uploader =
                if blob.pack.place() == SPARE_MAPS { &mut self.spare_maps } else { &mut self.uploader };
            match uploader.read(&blob).and_then(|bytes| Map::of_blob(&self.repository, &blob, &bytes)) {
                Err(fault) if fault.is_of_one_object() => self.inventory.record(blob.pack, &fault),
                read => return read.map(Some),
            }
        }
        Ok(None)
    }

    fn store_extent(
        &mut self,
        place: Place,
        data: &[u8],
        earlier: [Option<&Blob>; 2],
        compresses: bool,
    ) -> Result<Option<Blob>> {
        if shards::is_zero(data) {
            return Ok(None);
        }
        let digest = self.repository.keys.digest(data);
        match earlier.into_iter().flatten().find(|blob| blob.digest == digest) {
            Some(same) => Ok(Some(*same)),
            None => self.store(place, data, digest, compresses).map(Some),
        }
    }

    fn store(&mut self, place: Place, plain: &[u8], digest: Digest, compresses: bool) -> Result<Blob> {
        if let Some(blob) =
            self.tables.iter().find_map(|table| table.get(&digest).filter(|blob| self.is_whole(blob.pack)))
        {
            return Ok(*blob);
        }
        self.uploader.add(place, plain, digest, compresses)
    }

    fn read_tables(&mut self, place: Place) -> Result<()> {
        for pack in self.unread.remove(&place).into_iter().flatten().take(MAX_TABLES) {
            let Some(listed) = self.inventory.packs.get(&pack) else { continue };
            match read_table(&self.repository, pack, listed.bytes) {
                Ok(blobs) => {
                    self.tables.push_front(blobs.into_iter().map(|blob| (blob.digest, blob)).collect())
                }
                Err(fault) if fault.is_of_one_object() => {}
                Err(other) => return Err(other),
            }
            self.tables.truncate(MAX_TABLES);
        }
        Ok(())
    }

    /// Returns the manifest as it is stored, and the packs as they are now.
    pub fn finish(mut self, mut manifest: Manifest) -> Result<(Manifest, Inventory)> {
        assert!(manifest.is_tree(), "a backup that could not be restored");
        self.uploader.flush()?;
        self.spare_maps.flush()?;
        let now = Inventory::read(&self.repository)?;
        if !self.pin.holds()? {
            return Err(Error::PinLost);
        }
        for pack in manifest.packs() {
            let bytes =
                self.written_bytes(pack).or(self.inventory.packs.get(&pack).map(|listed| listed.bytes));
            // A pack that was known to be bad is needed only by the earlier version of a file that is left out.
            if let Some(fault) =
                now.fault(pack, bytes).filter(|_| self.is_whole(pack) || manifest.left_out.is_empty())
            {
                return Err(Error::LostDuringBackup(Box::new(fault)));
            }
            manifest.pack_bytes.extend(bytes.filter(|_| self.is_whole(pack)).map(|bytes| (pack, bytes)));
        }
        manifest.pins = self.earlier_pins.iter().chain([&self.pin.name]).cloned().collect();
        manifest.uploaded_bytes = self.uploader.packs.values().chain(self.spare_maps.packs.values()).sum();
        self.repository.put_sealed(&format!("{MANIFESTS}/{}", manifest.name), &manifest.encode())?;
        self.pin.outlives_process = false;
        Ok((manifest, now))
    }
}

/// Sets aside the packs of the base that were cut.
fn check_packs(repository: &Repository, base: &Manifest, inventory: &mut Inventory) -> Result<()> {
    let mut without_length = Vec::new();
    for (pack, bytes) in base.needs() {
        if let Some(fault) = inventory.fault(pack, bytes) {
            inventory.record(pack, &fault);
        } else if bytes.is_none() {
            without_length.push(pack);
        }
    }
    crate::legacy::check_packs_without_length(repository, without_length, inventory)
}

/// One window of a file.
struct Job<'a> {
    bytes: Range<u64>,
    old: Option<&'a Window>,
    similar: Option<&'a Window>,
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
