//! Reads parts of the files of a backup, for a mount.

use crate::fetch;
use crate::manifest::{Contents, Entry, Window};
use crate::map::Map;
use crate::pack::Blob;
use crate::repository::Repository;
use crate::{EXTENT_BYTES, Error, Result, WINDOW_BYTES};
use client::keys::{Cipher, Keyring};
use std::collections::VecDeque;
use std::ops::Range;
use std::sync::{Arc, Mutex};

const MAX_MAPS: usize = 64;

pub struct Reader {
    repository: Repository,
    /// The last ones that were read.
    maps: Mutex<VecDeque<(Blob, Arc<Map>)>>,
}

impl Reader {
    pub fn new(repository: &Repository) -> Reader {
        Reader { repository: repository.clone(), maps: Mutex::default() }
    }

    fn map(&self, window: &Window) -> Result<Arc<Map>> {
        let blob = &window.map;
        let maps = || self.maps.lock().expect("no panic under this lock");
        if let Some((_, map)) = maps().iter().find(|(known, _)| known == blob) {
            return Ok(map.clone());
        }
        let read = fetch::maps(&self.repository, [((), Some(window))].into_iter()).find_map(|(_, map)| map);
        let map = Arc::new(read.expect("the item has a window")?);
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
            let map = self.map(window)?;
            let offset_of = |extent: u16| window.number * WINDOW_BYTES + u64::from(extent) * EXTENT_BYTES;
            let all = map.0.iter().map(|(extent, blob)| (blob, offset_of(*extent)));
            let mut wanted: Vec<(&Blob, u64)> =
                all.filter(|(_, at)| at + EXTENT_BYTES > bytes.start && *at < bytes.end.min(end)).collect();
            wanted.sort_unstable_by_key(|(blob, _)| (blob.pack, blob.offset));
            for (at, data) in
                fetch::blobs(&self.repository, wanted.into_iter().map(|(blob, at)| (at, Some(*blob))))
            {
                let data = data.expect("the item has a blob")?;
                take(at, &data[..data.len().min((end - at).min(EXTENT_BYTES) as usize)])?;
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
            Some(_) if !stored.len().is_multiple_of(wire::BLOCK_BYTES) => {
                Err(Error::PartialBlock { path: file.0.path.clone() })
            }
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
        .map_err(|why| Error::NoDataKey { key: record.name, reason: why.to_string() })
}
