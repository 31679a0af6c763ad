//! A file of the cluster as a [`Disk`].

use super::error::in_cluster;
use super::{Disk, DiskError, Map, Result};
use crate::site::Site;
use crate::writing::Writing;
use client::{ClientError, Cluster, File};
use shards::Buf;
use std::ops::Range;
use std::sync::mpsc::sync_channel;
use wire::Status;
use wire::mds_api::{Generation, LeaseMode};

/// Such a map has at most half a million ranges, and 16 TB take 256 of them.
const MAP_BYTES: u64 = 64 << 30;

pub struct Volume {
    cluster: Cluster,
    writing: Writing,
    size: u64,
    /// Only a volume that is opened to read has one. It changes with each new writer.
    generation: Option<Generation>,
    /// For messages.
    path: String,
}

impl Volume {
    pub fn new(site: &Site, file: File, path: &str) -> Result<Volume> {
        let size = file.attr().map_err(in_cluster(path))?.size_bytes;
        let cluster = site.cluster.clone();
        Ok(Volume { cluster, writing: Writing::new(file), size, generation: None, path: path.into() })
    }

    /// A volume or a snapshot of one. Its lease keeps writers out.
    pub fn open_to_read(site: &Site, path: &str) -> Result<Volume> {
        let file = match site.cluster.open(path, LeaseMode::Read) {
            Err(source) if matches!(source.status(), Some(Status::FileBusy | Status::HolderAway)) => {
                return Err(DiskError::VolumeInUse { path: path.into(), source });
            }
            opened => opened.map_err(in_cluster(path))?,
        };
        let volume = Volume::new(site, file, path)?;
        Ok(Volume { generation: Some(volume.generation_now()?), ..volume })
    }

    fn generation_now(&self) -> Result<Generation> {
        let reader = client::Volume::standby_by_id(&self.cluster, self.writing.file.handle().file, true);
        reader.generation().map_err(in_cluster(&self.path))
    }

    /// Fails if a writer has come since [`Volume::open_to_read`]. The lease ends while this process is stopped or cut off, and
    /// the client then gets a new one without an error.
    pub fn check_unchanged(&self) -> Result {
        match self.generation {
            Some(before) if self.generation_now()? != before => {
                Err(DiskError::VolumeChanged { path: self.path.clone() })
            }
            _ => Ok(()),
        }
    }
}

impl Disk for Volume {
    fn size(&self) -> u64 {
        self.size
    }

    fn map(&mut self, from: u64) -> Result<Map> {
        let end = self.size.min(from + MAP_BYTES);
        let changes = self.writing.file.changes_in(None, from..end).map_err(in_cluster(&self.path))?;
        Ok(Map { data: changes.into_iter().map(|change| change.range).collect(), end })
    }

    fn read(&mut self, pieces: &[Range<u64>]) -> Result<Vec<Buf>> {
        let ask = |piece: &Range<u64>| {
            let (tell, hear) = sync_channel(1);
            // After an error nobody listens any more.
            let done = Box::new(move |read| drop(tell.send(read)));
            self.writing.file.submit_read(piece.start, (piece.end - piece.start) as usize, done);
            hear
        };
        let asked: Vec<_> = pieces.iter().map(ask).collect();
        let answers = pieces.iter().zip(asked).map(|(piece, hear)| {
            let data = hear.recv().unwrap_or(Err(ClientError::Closed("the client has stopped")))?;
            match data.len() as u64 == piece.end - piece.start {
                true => Ok(data),
                false => Err(ClientError::Io { detail: format!("the file ends before byte {}", piece.end) }),
            }
        });
        answers.collect::<client::Result<_>>().map_err(in_cluster(&self.path))
    }

    fn write(&mut self, offset: u64, data: Buf) -> Result {
        self.writing.write(offset, data).map_err(in_cluster(&self.path))
    }

    fn zero(&mut self, piece: Range<u64>) -> Result {
        self.writing.zero(&self.cluster, piece).map_err(in_cluster(&self.path))
    }

    fn flush(&mut self) -> Result {
        self.writing.drain().map_err(in_cluster(&self.path))
    }

    fn close(mut self: Box<Self>) -> Result {
        self.flush()?;
        self.writing.file.close().map_err(in_cluster(&self.path))
    }
}
