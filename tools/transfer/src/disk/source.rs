//! Opens a disk outside the cluster for reading.
//!
//! Invariants:
//! - an image is interpreted only in a format that the user, or the image above it, has stated;
//! - a file that an image names is opened only if it lies below the directory that the user has allowed. QEMU is told each
//!   backing file and data file, so it follows no name by itself, and takes none for a URL.

use super::error::at;
use super::header::{self, Extent, HEAD_BYTES, HeaderError};
use super::nbd::Nbd;
use super::raw::{Raw, is_device};
use super::{Disk, DiskError, Format, Location, Result, qemu, tables};
use serde_json::{Value, json};
use shards::BLOCK_BYTES;
use std::fs::File;
use std::io::{Read, Seek, SeekFrom};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// VMware allows a disk 32 snapshots.
const MAX_LAYERS: usize = 64;

/// The regular files of a source, as they were before their first read.
#[derive(Default)]
pub struct FileStats(Vec<(PathBuf, FileStat)>);

/// The inode, the size, and the times of the last write and the last change.
type FileStat = (u64, u64, [i64; 4]);

/// `None` for a device, whose times say nothing about its contents.
fn stat(path: &Path) -> Result<Option<FileStat>> {
    let found = path.metadata().map_err(at(path))?;
    let times = [found.mtime(), found.mtime_nsec(), found.ctime(), found.ctime_nsec()];
    Ok(found.is_file().then_some((found.ino(), found.len(), times)))
}

impl FileStats {
    fn add(&mut self, path: &Path) -> Result {
        Ok(self.0.extend(stat(path)?.map(|stat| (path.into(), stat))))
    }

    pub fn check_unchanged(&self) -> Result {
        for (path, before) in &self.0 {
            if stat(path)? != Some(*before) {
                return Err(DiskError::SourceChanged { path: path.clone() });
            }
        }
        Ok(())
    }
}

/// Without a format the disk is raw. `follow`: the directory below which the files that an image names may lie.
pub fn open(
    location: &Location,
    format: Option<Format>,
    follow: Option<&Path>,
) -> Result<(Box<dyn Disk>, FileStats)> {
    let name = location.to_string();
    let mut stats = FileStats::default();
    let mut disk: Box<dyn Disk> = match (location, format) {
        (Location::Path(path), None | Some(Format::Raw)) => {
            stats.add(path)?;
            Box::new(Raw::open(path, false)?)
        }
        (Location::Path(path), Some(format)) => Box::new(open_image(path, format, follow, &mut stats)?),
        (_, Some(format @ (Format::Qcow2 | Format::Vmdk))) => {
            return Err(DiskError::OnlyRaw { name, format });
        }
        (Location::Nbd { address, export, .. }, _) => Box::new(Nbd::connect(&name, address, export)?),
        (Location::Rbd(image), _) => Box::new(Nbd::through_qemu(&name, image, false)?),
    };
    if format.is_none()
        && let Some((kind, format)) = resemblance(&mut *disk)?
    {
        let format = format.filter(|_| matches!(location, Location::Path(_)));
        return Err(DiskError::FormatUnstated { name, kind, format });
    }
    Ok((disk, stats))
}

/// [`header::resemblance`] of a disk's first block.
pub fn resemblance(disk: &mut dyn Disk) -> Result<Option<(&'static str, Option<Format>)>> {
    let first = 0..disk.size().min(BLOCK_BYTES as u64);
    if first.is_empty() {
        return Ok(None);
    }
    Ok(header::resemblance(&disk.read(std::slice::from_ref(&first))?[0]))
}

fn open_image(path: &Path, format: Format, follow: Option<&Path>, stats: &mut FileStats) -> Result<Nbd> {
    let allowed = follow.map(|directory| directory.canonicalize().map_err(at(directory))).transpose()?;
    let mut chain = Chain { allowed, stats, layers: Vec::new() };
    let top = chain.describe(&std::path::absolute(path).map_err(at(path))?, format, 1)?;
    let disk = Nbd::through_qemu(&path.display().to_string(), &format!("json:{top}"), false)?;
    // QEMU must have read the headers that were examined.
    chain.stats.check_unchanged()?;
    chain.layers.iter().try_for_each(Layer::check)?;
    Ok(disk)
}

fn head_of(path: &Path) -> Result<Vec<u8>> {
    let mut head = Vec::new();
    File::open(path).and_then(|file| file.take(HEAD_BYTES).read_to_end(&mut head)).map_err(at(path))?;
    Ok(head)
}

/// QEMU's options for a file or a device.
pub fn file_node(path: &Path) -> Result<Value> {
    let name = path.to_str().ok_or_else(|| DiskError::NotUtf8 { path: path.into() })?;
    Ok(json!({ "driver": if is_device(path)? { "host_device" } else { "file" }, "filename": name }))
}

/// An image of a chain that is not raw.
struct Layer {
    path: PathBuf,
    /// Its name for QEMU.
    image: String,
    /// The size of its extents, or 0 if it has none.
    described_bytes: u64,
    /// The image itself, and its extents that are not flat.
    files_with_tables: Vec<PathBuf>,
}

impl Layer {
    /// Refuses it if QEMU would return wrong bytes without an error.
    fn check(&self) -> Result {
        let Layer { ref path, ref image, described_bytes, ref files_with_tables } = *self;
        if described_bytes > 0 {
            let size_bytes = Nbd::through_qemu(&path.display().to_string(), image, false)?.size();
            if size_bytes != described_bytes {
                return Err(DiskError::Misread { path: path.clone(), described_bytes, size_bytes });
            }
        }
        // First, so that only tables that QEMU accepts are walked.
        qemu::check(path, image)?;
        files_with_tables.iter().try_for_each(|file| {
            check_length(file, File::open(file).and_then(tables::needed_bytes).map_err(at(file))?)
        })
    }
}

/// QEMU would read zeros behind the end of the file.
fn check_length(path: &Path, needed_bytes: u64) -> Result {
    // The image may be a device, whose metadata has no size.
    let size_bytes = File::open(path).and_then(|mut file| file.seek(SeekFrom::End(0))).map_err(at(path))?;
    match size_bytes < needed_bytes {
        true => Err(DiskError::CutOff { path: path.into(), size_bytes, needed_bytes }),
        false => Ok(()),
    }
}

/// An image, and all that it names.
struct Chain<'a> {
    allowed: Option<PathBuf>,
    stats: &'a mut FileStats,
    layers: Vec<Layer>,
}

impl Chain<'_> {
    /// Returns QEMU's options for the image at an absolute path.
    fn describe(&mut self, path: &Path, format: Format, depth: usize) -> Result<Value> {
        if depth > MAX_LAYERS {
            return Err(DiskError::LongChain { path: path.into() });
        }
        self.stats.add(path)?;
        let mut node = json!({ "driver": format, "file": file_node(path)? });
        if format == Format::Raw {
            return Ok(node);
        }
        let invalid = |source| DiskError::Header { path: path.into(), source };
        let named = header::named_in(format, &head_of(path)?).map_err(invalid)?;
        let mut described_bytes = 0u64;
        let mut files_with_tables = vec![path.to_path_buf()];
        for extent in &named.extents {
            let file = self.admit_extent(path, "extent", extent)?;
            files_with_tables.extend(extent.flat_at.is_none().then_some(file));
            described_bytes = described_bytes.saturating_add(extent.size_bytes);
        }
        if let Some(data_file) = &named.data_file {
            node["data-file"] = file_node(&self.admit_extent(path, "data file", data_file)?)?;
        }
        node["backing"] = match named.backing {
            None => Value::Null,
            Some((name, format)) => {
                let backing = self.admit(path, "backing file", &name)?;
                let format =
                    format.ok_or(HeaderError::NoBackingFormat(name)).and_then(|format| format.parse());
                self.describe(&backing, format.map_err(invalid)?, depth + 1)?
            }
        };
        self.layers.push(Layer {
            path: path.into(),
            image: format!("json:{node}"),
            described_bytes,
            files_with_tables,
        });
        Ok(node)
    }

    /// Like [`Chain::admit`], for a file that holds data of the image.
    fn admit_extent(&mut self, image: &Path, role: &'static str, extent: &Extent) -> Result<PathBuf> {
        let path = self.admit(image, role, &extent.name)?;
        match extent.flat_at {
            Some(start) => check_length(&path, start.saturating_add(extent.size_bytes))?,
            None => header::check_sparse(&head_of(&path)?)
                .map_err(|source| DiskError::Header { path: path.clone(), source })?,
        }
        Ok(path)
    }

    /// Returns the path of a file that `image` names, if that is allowed.
    fn admit(&mut self, image: &Path, role: &'static str, name: &str) -> Result<PathBuf> {
        let Some(allowed) = &self.allowed else {
            return Err(DiskError::NotFollowed { image: image.into(), role, named: name.into() });
        };
        let path = image.parent().expect("the absolute path of a file").join(name);
        let real = path.canonicalize().map_err(at(&path))?;
        if !real.starts_with(allowed) || !real.is_file() {
            return Err(DiskError::Outside {
                image: image.into(),
                role,
                named: real,
                allowed: allowed.clone(),
            });
        }
        self.stats.add(&path)?;
        Ok(path)
    }
}
