//! Reads the files of a backup. Blobs that lie close together in a pack come in one request.

use crate::manifest::{Contents, Entry, Window};
use crate::map::Map;
use crate::pack::{Blob, PackId, open_blob};
use crate::repository::Repository;
use crate::store::Part;
use crate::{EXTENT_BYTES, Error, Result, WINDOW_BYTES};
use client::keys::{Cipher, Keyring};
use std::collections::VecDeque;
use std::ops::Range;
use std::sync::{Arc, Mutex};

/// Bytes between two blobs that are fetched rather than making another request.
const MAX_GAP_BYTES: u64 = 1 << 20;
const MAX_MAPS: usize = 64;
/// What a restore fetches ahead of a small file, whose neighbours follow it in the pack.
const AHEAD_BYTES: u64 = 4 << 20;

pub struct Reader {
    repository: Repository,
    /// The last ones that were read.
    maps: Mutex<VecDeque<(Blob, Arc<Map>)>>,
    /// A part of a pack, and where it begins.
    ahead: Mutex<Option<(PackId, u64, Vec<u8>)>>,
}

impl Reader {
    pub fn new(repository: &Repository) -> Reader {
        Reader { repository: repository.clone(), maps: Mutex::default(), ahead: Mutex::default() }
    }

    fn fetch(&self, pack: PackId, range: Range<u64>) -> Result<Vec<u8>> {
        if let Some((_, from, bytes)) =
            self.ahead.lock().expect("no panic under this lock").as_ref().filter(|kept| kept.0 == pack)
            && let Some(start) = range.start.checked_sub(*from)
            && let Some(part) = bytes.get(start as usize..(range.end - from) as usize)
        {
            return Ok(part.to_vec());
        }
        self.repository.store.get(&pack.object(), Part::Bytes(range))
    }

    /// Fetches a small file with its map and the files behind it, if they are in one pack.
    pub fn read_ahead(&self, contents: &Contents) -> Result<()> {
        let [Window { map, uses, .. }] = &contents.windows[..] else { return Ok(()) };
        let &[(pack, bytes)] = &uses[..] else { return Ok(()) };
        let (start, mut ahead) = (
            u64::from(map.offset.saturating_sub(bytes)),
            self.ahead.lock().expect("no panic under this lock"),
        );
        let has_it = |(of, from, kept): &(PackId, u64, Vec<u8>)| {
            *of == pack && *from <= start && map.end() <= from + kept.len() as u64
        };
        if pack == map.pack && map.end() - start <= AHEAD_BYTES && !ahead.as_ref().is_some_and(has_it) {
            *ahead = Some((
                pack,
                start,
                self.repository.store.get(&pack.object(), Part::Bytes(start..start + AHEAD_BYTES))?,
            ));
        }
        Ok(())
    }

    fn map(&self, blob: &Blob) -> Result<Arc<Map>> {
        let maps = || self.maps.lock().expect("no panic under this lock");
        if let Some((_, map)) = maps().iter().find(|(known, _)| known == blob) {
            return Ok(map.clone());
        }
        let mut sealed = self.fetch(blob.pack, blob.offset.into()..blob.end())?;
        let contents = open_blob(&self.repository, blob, blob.offset.into(), &mut sealed)?;
        let map = Arc::new(Map::of_blob(&self.repository, blob, &contents)?);
        let mut maps = maps();
        maps.push_front((*blob, map.clone()));
        maps.truncate(MAX_MAPS);
        Ok(map)
    }

    /// Gives `take` the offset and the stored bytes of each extent that has data within `bytes`, in no order. They end at
    /// the file's [`Entry::stored_end`] at the latest, and zeros follow those that end sooner.
    pub fn extents(
        &self,
        (entry, contents): (&Entry, &Contents),
        bytes: Range<u64>,
        take: &mut dyn FnMut(u64, &[u8]) -> Result<()>,
    ) -> Result<()> {
        let end = entry.stored_end(contents.size);
        let first =
            contents.windows.partition_point(|window| (window.number + 1) * WINDOW_BYTES <= bytes.start);
        for window in
            contents.windows[first..].iter().take_while(|window| window.number * WINDOW_BYTES < bytes.end)
        {
            let map = self.map(&window.map).or_else(|fault| self.map(&window.spare.ok_or(fault)?))?;
            let offset_of = |extent: u16| window.number * WINDOW_BYTES + u64::from(extent) * EXTENT_BYTES;
            let all = map.0.iter().map(|(extent, blob)| (blob, offset_of(*extent)));
            let mut wanted: Vec<(&Blob, u64)> =
                all.filter(|(_, at)| at + EXTENT_BYTES > bytes.start && *at < bytes.end.min(end)).collect();
            wanted.sort_unstable_by_key(|(blob, _)| (blob.pack, blob.offset));
            let is_near = |a: &(&Blob, u64), b: &(&Blob, u64)| {
                a.0.pack == b.0.pack && u64::from(b.0.offset) <= a.0.end() + MAX_GAP_BYTES
            };
            for group in wanted.chunk_by(is_near) {
                let (from, to) =
                    (u64::from(group[0].0.offset), group.iter().map(|(blob, _)| blob.end()).max());
                let mut sealed = self.fetch(group[0].0.pack, from..to.expect("a group has a blob"))?;
                // Several extents may have one blob, which can be opened only once.
                for same in group.chunk_by(|a, b| a.0 == b.0) {
                    let data = open_blob(&self.repository, same[0].0, from, &mut sealed)?;
                    same.iter().try_for_each(|(_, at)| {
                        take(*at, &data[..data.len().min((end - at).min(EXTENT_BYTES) as usize)])
                    })?;
                }
            }
        }
        Ok(())
    }

    /// The same with the bytes that a program would read. `cipher`: [`data_cipher`] of the file.
    pub fn plain_extents(
        &self,
        file: (&Entry, &Contents),
        cipher: Option<&Cipher>,
        bytes: Range<u64>,
        take: &mut dyn FnMut(u64, &[u8]) -> Result<()>,
    ) -> Result<()> {
        self.extents(file, bytes, &mut |at, stored| match cipher {
            None => take(at, stored),
            Some(_) if !stored.len().is_multiple_of(wire::BLOCK_BYTES) => Err(Error::Other(format!(
                "the backup has only a part of an encrypted block of '{}'",
                file.0.path
            ))),
            Some(cipher) => {
                take(at, &cipher.decrypt(at, stored)[..stored.len().min((file.1.size - at) as usize)])
            }
        })
    }
}

/// What decrypts a file that was encrypted in its cluster.
pub fn data_cipher(entry: &Entry, keyring: &Keyring) -> Result<Option<Cipher>> {
    let Some(record) = entry.key().filter(|record| record.salt.is_some()) else { return Ok(None) };
    let key = keyring.data_key(&record);
    key.map(|key| Some(Cipher::new(key)))
        .map_err(|why| Error::Other(format!("the file is encrypted, and {why}")))
}
