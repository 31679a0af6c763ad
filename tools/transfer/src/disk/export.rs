//! Copies a volume out of the cluster. A file grows in the directory `FILE.partial`, and gets its name when it is whole.
//!
//! A device, an NBD export and an image of Ceph are written in place. They have no room for a checkpoint, so a repeated
//! command reads them from the start, and writes what still differs.

use super::copy::{self, Checkpoint};
use super::error::at;
use super::nbd::Nbd;
use super::raw::{Raw, is_device};
use super::volume::Volume;
use super::{Disk, DiskError, Format, Location, Options, Report, Result, header, qemu, source};
use crate::site::Site;
use serde_json::json;
use shards::input::warn;
use shards::text::none_if_missing;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

pub struct Target<'a> {
    pub location: &'a Location,
    /// Without one it is raw.
    pub format: Option<Format>,
    /// What exists may be overwritten.
    pub overwrites: bool,
}

/// The absolute path of a target that is a regular file, or is to become one.
fn file_of(location: &Location) -> Result<Option<PathBuf>> {
    let Location::Path(path) = location else { return Ok(None) };
    if path.exists() {
        return if is_device(path)? { Ok(None) } else { path.canonicalize().map(Some).map_err(at(path)) };
    }
    let file = std::path::absolute(path).map_err(at(path))?;
    // The mistyped name of a device must not become a file in memory, nor that of a directory a file.
    let is_in_dev = file.starts_with("/dev") && !file.starts_with("/dev/shm");
    if is_in_dev || file.file_name().is_none() || path.as_os_str().as_encoded_bytes().ends_with(b"/") {
        return Err(at(path)(nix::Error::ENOENT));
    }
    Ok(Some(file))
}

/// The directory in which the target grows. `None` if it is written in place.
pub fn partial_of(location: &Location) -> Result<Option<PathBuf>> {
    Ok(file_of(location)?.map(|file| Partial::directory_of(&file)))
}

/// Removes what an interrupted export to a file has left, and returns whether there was anything.
pub fn discard(location: &Location) -> Result<bool> {
    let file =
        file_of(location)?.ok_or_else(|| DiskError::NothingToDiscard { name: location.to_string() })?;
    if !Partial::directory_of(&file).exists() {
        return Ok(false);
    }
    Partial::open(&file)?.remove().map(|()| true)
}

/// Fails unless the target is equal to the volume. Returns the volume's size.
pub fn compare(site: &Site, path: &str, target: &Target, limit: Option<u64>) -> Result<u64> {
    let mut volume = Volume::open_to_read(site, path)?;
    let (mut disk, _) = source::open(target.location, target.format, None)?;
    check_size(target.location, &*disk, volume.size(), file_of(target.location)?.is_none())?;
    copy::compare(&mut volume, &mut *disk, limit)?;
    volume.check_unchanged()?;
    disk.close().map(|()| volume.size())
}

pub fn export(site: &Site, path: &str, target: &Target, options: Options) -> Result<Report> {
    let mut volume = Volume::open_to_read(site, path)?;
    if target.format != Some(Format::Raw) {
        check_is_raw(&mut volume, path)?;
    }
    match file_of(target.location)? {
        Some(file) => to_file(&mut volume, &file, target, options),
        None => in_place(&mut volume, target, options),
    }
}

/// A qcow2 file on a mount counts as a volume too, and no guest could use a disk that holds that file. The header alone does not
/// show that it is one, because a guest can write any header into its raw disk.
fn check_is_raw(volume: &mut Volume, path: &str) -> Result {
    let Some((kind, Some(_))) = source::resemblance(volume)? else { return Ok(()) };
    let without_snapshot = path.rsplit_once('@').map_or(path, |(file, _)| file);
    if [path, without_snapshot].iter().any(|name| header::is_named_like_image(Path::new(name))) {
        return Err(DiskError::VolumeIsImage { path: path.into(), kind });
    }
    Ok(warn(&format!("{path} looks like {kind}, but is exported as a raw disk")))
}

/// Volume managers round the size of a device up.
fn check_size(location: &Location, disk: &dyn Disk, source_bytes: u64, may_be_larger: bool) -> Result {
    let size_bytes = disk.size();
    if size_bytes > source_bytes && may_be_larger {
        warn(&format!(
            "{location} is larger than the volume: its last {} bytes keep their old contents",
            size_bytes - source_bytes
        ));
    } else if size_bytes != source_bytes {
        return Err(DiskError::OtherSize { name: location.to_string(), size_bytes, source_bytes });
    }
    Ok(())
}

fn in_place(volume: &mut Volume, target: &Target, options: Options) -> Result<Report> {
    let name = target.location.to_string();
    if let Some(format) = target.format.filter(|format| *format != Format::Raw) {
        return Err(DiskError::OnlyRaw { name, format });
    }
    let mut disk: Box<dyn Disk> = match target.location {
        Location::Rbd(image) => {
            match qemu::create(&name, image, Format::Raw, volume.size()) {
                Err(DiskError::Qemu { said, .. }) if said.contains("File exists") && target.overwrites => {}
                Err(DiskError::Qemu { said, .. }) if said.contains("File exists") => {
                    return Err(DiskError::ImageExists { name });
                }
                created => created?,
            }
            Box::new(Nbd::through_qemu(&name, image, true)?)
        }
        _ if !target.overwrites => return Err(DiskError::TargetExists { name }),
        Location::Path(device) => Box::new(Raw::open(device, true)?),
        Location::Nbd { address, export, .. } => match Nbd::connect(&name, address, export)? {
            disk if disk.is_read_only() => return Err(DiskError::ReadOnly { name }),
            disk => Box::new(disk),
        },
    };
    check_size(target.location, &*disk, volume.size(), true)?;
    let copied = copy::copy(volume, &mut *disk, 0, options, &mut |_| Ok(()));
    let closed = copied.and_then(|report| disk.close().and(volume.check_unchanged()).map(|()| report));
    closed.map_err(|why| DiskError::Incomplete { name, source: why.into() })
}

fn to_file(volume: &mut Volume, file: &Path, target: &Target, options: Options) -> Result<Report> {
    if target.format.is_none() && header::is_named_like_image(file) {
        return Err(DiskError::TargetFormatUnstated { path: file.into() });
    }
    let check_free = || match file.symlink_metadata() {
        Ok(_) if !target.overwrites => Err(DiskError::TargetExists { name: target.location.to_string() }),
        // A guest would go on writing to the file that has lost its name.
        Ok(found) if found.is_file() => Raw::open(file, false).map(drop),
        _ => Ok(()),
    };
    check_free()?;
    let partial = Partial::open(file)?;
    let published = partial.fill(volume, target, options).and_then(|report| {
        check_free()?;
        let renamed = fs::rename(&partial.image, file);
        renamed.and_then(|()| File::open(partial.directory.join(".."))?.sync_all()).map_err(at(file))?;
        Ok(report)
    });
    match published {
        Err(why) if partial.checkpoint.exists() => Err(DiskError::Interrupted {
            staging: partial.directory.display().to_string(),
            source: why.into(),
        }),
        ended => {
            partial.remove().unwrap_or_else(|why| warn(&why.to_string()));
            ended
        }
    }
}

/// The directory in which a file grows.
struct Partial {
    directory: PathBuf,
    /// It has its final name already, because a VMDK records that.
    image: PathBuf,
    checkpoint: PathBuf,
    /// Keeps a second export out.
    lock: File,
}

impl Partial {
    fn directory_of(file: &Path) -> PathBuf {
        file.with_added_extension("partial")
    }

    fn open(file: &Path) -> Result<Partial> {
        let directory = Partial::directory_of(file);
        let image = directory.join(file.file_name().expect("the path of a file"));
        match fs::DirBuilder::new().mode(0o700).create(&directory) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
                // Whoever else can enter it could put a link in the way.
                let found = directory.symlink_metadata().map_err(at(&directory))?;
                if !found.is_dir()
                    || found.uid() != nix::unistd::geteuid().as_raw()
                    || found.mode() & 0o022 != 0
                {
                    return Err(DiskError::NotPrivate { path: directory });
                }
            }
            made => made.map_err(at(file))?,
        }
        let lock = File::open(&directory).map_err(at(&directory))?;
        // Some file systems have no locks.
        if let Err(fs::TryLockError::WouldBlock) = lock.try_lock() {
            return Err(DiskError::ExportRunning { path: file.into() });
        }
        Ok(Partial { directory, checkpoint: image.with_added_extension("checkpoint"), image, lock })
    }

    fn fill(&self, volume: &mut Volume, target: &Target, options: Options) -> Result<Report> {
        let format = target.format.unwrap_or(Format::Raw);
        let size_bytes = volume.size();
        let name = target.location.to_string();
        let saved = fs::read(&self.checkpoint).ok().filter(|_| self.image.exists());
        let done = match saved.and_then(|bytes| Checkpoint::done_in(&bytes, format, size_bytes)) {
            Some(done) => done,
            None => self.create(&name, format, size_bytes).map(|()| 0)?,
        };
        let mut disk: Box<dyn Disk> = if format == Format::Raw {
            Box::new(Raw::open(&self.image, true)?)
        } else {
            let node = json!({ "driver": format, "file": source::file_node(&self.image)?, "backing": null });
            Box::new(Nbd::through_qemu(&name, &format!("json:{node}"), true)?)
        };
        check_size(target.location, &*disk, size_bytes, false)?;
        let mut save = |done_bytes| {
            let checkpoint = Checkpoint { format, size_bytes, done_bytes }.encode();
            shards::ring::replace_file(&self.checkpoint, &checkpoint).map_err(at(&self.checkpoint))
        };
        let report = copy::copy(volume, &mut *disk, done, options, &mut save)?;
        disk.close()?;
        volume.check_unchanged()?;
        File::open(&self.image).and_then(|image| image.sync_all()).map_err(at(&self.image))?;
        Ok(report)
    }

    fn create(&self, name: &str, format: Format, size_bytes: u64) -> Result {
        let failed = at(&self.image);
        self.clear()?;
        self.lock.sync_all().map_err(failed)?;
        if format == Format::Raw {
            File::create(&self.image).and_then(|image| image.set_len(size_bytes)).map_err(failed)?;
        } else {
            let image = self.image.to_str().ok_or_else(|| DiskError::NotUtf8 { path: self.image.clone() })?;
            qemu::create(name, image, format, size_bytes)?;
        }
        // Some file systems have no modes.
        let _ = fs::set_permissions(&self.image, PermissionsExt::from_mode(0o600));
        Ok(())
    }

    /// Removes only what an export has made, since the directory might be the user's own.
    fn clear(&self) -> Result {
        // A kill may have left a checkpoint under its temporary name.
        for path in [&self.checkpoint, &self.checkpoint.with_extension("new"), &self.image] {
            none_if_missing(fs::remove_file(path)).map_err(at(path))?;
        }
        Ok(())
    }

    fn remove(&self) -> Result {
        self.clear()?;
        fs::remove_dir(&self.directory).map_err(at(&self.directory))
    }
}
