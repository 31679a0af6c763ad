//! Fills packs with blobs, and uploads one while the next is filled. So a backup needs the memory of two packs.

use crate::Result;
use crate::pack::{Blob, Builder, PackId, Place, Run, SPARE_MAPS, open_blob, read_blob};
use crate::repository::Repository;
use crate::seal::{Compressor, Digest};
use std::collections::HashMap;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

/// A pack of spare maps is small, because one map that stays in use keeps all of it.
const SPARE_MAPS_BYTES: u64 = 1 << 20;

pub struct Uploader {
    repository: Repository,
    run: Run,
    compressor: Compressor,
    filling: Option<Builder>,
    /// It returns the pack's memory.
    uploading: Option<JoinHandle<Result<Vec<u8>>>>,
    spare: Vec<u8>,
    /// Bytes per second, and the time until which the blobs so far have used them up.
    limit: Option<(u64, Instant)>,
    /// The packs that were begun here, with their lengths once they are finished.
    pub packs: HashMap<PackId, u64>,
}

impl Uploader {
    pub fn new(repository: &Repository, run: Run, limit: Option<u64>) -> Uploader {
        let (repository, limit) = (repository.clone(), limit.map(|limit| (limit, Instant::now())));
        let (compressor, filling, uploading, spare) = Default::default();
        Uploader { repository, run, compressor, filling, uploading, spare, limit, packs: HashMap::new() }
    }

    /// `place` names the pack if this is its first blob.
    pub fn add(&mut self, place: Place, plain: &[u8], digest: Digest, compresses: bool) -> Result<Blob> {
        let begin =
            || Builder::new(&self.repository, PackId::new(self.run, place), std::mem::take(&mut self.spare));
        let pack = self.filling.get_or_insert_with(begin);
        let blob = pack.add(plain, digest, compresses.then_some(&mut self.compressor));
        self.packs.insert(blob.pack, 0);
        if let Some((limit, due)) = &mut self.limit {
            // Time that was not used is saved up only briefly.
            *due = (*due).max(Instant::now() - Duration::from_millis(100));
            *due += Duration::from_secs_f64(f64::from(blob.stored_bytes) / *limit as f64);
            std::thread::sleep(due.saturating_duration_since(Instant::now()));
        }
        // With a limit a pack still goes at the line's speed, so it is smaller, down to ten seconds of the rate.
        let is_enough =
            self.limit.is_some_and(|(limit, _)| blob.end() >= limit.saturating_mul(10).max(4 << 20));
        if pack.is_full() || is_enough || place == SPARE_MAPS && blob.end() >= SPARE_MAPS_BYTES {
            self.begin_upload()?;
        }
        Ok(blob)
    }

    fn begin_upload(&mut self) -> Result<()> {
        self.await_upload()?;
        if let Some(pack) = self.filling.take() {
            let store = self.repository.store.clone();
            let id = pack.id;
            let bytes = pack.finish();
            self.packs.insert(id, bytes.len() as u64);
            self.uploading =
                Some(std::thread::spawn(move || store.put(&id.object(), &bytes).map(|()| bytes)));
        }
        Ok(())
    }

    fn await_upload(&mut self) -> Result<()> {
        if let Some(upload) = self.uploading.take() {
            self.spare = upload.join().expect("an upload does not panic")?;
        }
        Ok(())
    }

    /// Returns when all blobs are in the repository.
    pub fn flush(&mut self) -> Result<()> {
        self.begin_upload().and_then(|()| self.await_upload())
    }

    /// A blob of the repository, or one that was added here.
    pub fn read(&mut self, blob: &Blob) -> Result<Vec<u8>> {
        if let Some(pack) = self.filling.as_ref().filter(|pack| pack.id == blob.pack) {
            let mut sealed = pack.bytes[blob.offset as usize..blob.end() as usize].to_vec();
            return open_blob(&self.repository, blob, blob.offset.into(), &mut sealed);
        }
        if blob.pack.run() == self.run {
            self.await_upload()?;
        }
        read_blob(&self.repository, blob)
    }
}

impl Drop for Uploader {
    /// After a failure the next try uses the pack.
    fn drop(&mut self) {
        let _ = self.await_upload();
    }
}
