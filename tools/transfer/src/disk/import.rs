//! Copies a disk into a new volume. That grows in a [`Staging`] directory, and gets its name when it is whole.

use super::copy::{self, Checkpoint};
use super::error::in_cluster;
use super::source::{self, FileStats};
use super::volume::Volume;
use super::{Disk, DiskError, Format, Location, Options, Report, Result, header};
use crate::site::{Site, if_found};
use crate::staging::{Staging, TREE};
use admin::operations::split;
use admin::operations::volumes::MAX_VOLUME_BYTES;
use sha2::{Digest, Sha256};
use shards::input::warn;
use std::path::Path;
use wire::FileId;
use wire::encryption::{KEY_XATTR, KeyRecord};
use wire::mds_api::{FileKind, LeaseMode, VOLUME_XATTR};

/// A longer name might not fit into that of its staging directory.
const MAX_PLAIN_NAME_BYTES: usize = 200;

/// A source that is open, and can become a volume.
pub struct Source {
    disk: Box<dyn Disk>,
    stats: FileStats,
    name: String,
    /// As the user has stated it.
    format: Option<Format>,
}

impl Source {
    /// Without a format the source is raw. The files that an image names must lie below `follow`.
    pub fn open(location: &Location, format: Option<Format>, follow: Option<&Path>) -> Result<Source> {
        let (disk, stats) = source::open(location, format, follow)?;
        let name = location.to_string();
        match disk.size() {
            1..=MAX_VOLUME_BYTES => Ok(Source { disk, stats, name, format }),
            size_bytes => Err(DiskError::Size { name, size_bytes }),
        }
    }
}

/// The directory and the name of a volume.
fn place<'a>(site: &Site, path: &'a str) -> Result<(FileId, &'a str)> {
    let (above, name) = split(path)?;
    let directory = if_found(site.resolve(above)).map_err(in_cluster(above))?;
    Ok((directory.ok_or_else(|| DiskError::NoDirectory { path: above.into() })?.file, name))
}

fn staging_name(name: &str) -> String {
    match name.len() {
        ..=MAX_PLAIN_NAME_BYTES => format!(".import-{name}"),
        _ => format!(".import-{}", shards::text::hex(&Sha256::digest(name))),
    }
}

/// Removes what an interrupted import to the path has left, and returns whether there was anything.
pub fn discard(site: &Site, path: &str) -> Result<bool> {
    let (parent, name) = place(site, path)?;
    if if_found(site.lookup(parent, &staging_name(name))).map_err(in_cluster(path))?.is_none() {
        return Ok(false);
    }
    Staging::open(site, parent, staging_name(name), "import")
        .and_then(|staging| staging.remove().map(|()| true))
        .map_err(in_cluster(path))
}

/// Fails unless the volume is equal to the source. Returns their size.
pub fn compare(site: &Site, mut source: Source, path: &str, limit: Option<u64>) -> Result<u64> {
    let mut volume = Volume::open_to_read(site, path)?;
    let size_bytes = volume.size();
    if size_bytes != source.disk.size() {
        return Err(DiskError::OtherSize { name: path.into(), size_bytes, source_bytes: source.disk.size() });
    }
    copy::compare(&mut *source.disk, &mut volume, limit)?;
    volume.check_unchanged()?;
    source.stats.check_unchanged()?;
    source.disk.close().map(|()| size_bytes)
}

pub fn import(site: &Site, source: Source, path: &str, options: Options) -> Result<Report> {
    let at = in_cluster(path);
    let (parent, name) = place(site, path)?;
    // Proxmox VE and others take the format from the name, and would then trust a header that the guest writes.
    if source.format != Some(Format::Raw) && header::is_named_like_image(Path::new(name)) {
        return Err(DiskError::NamedLikeImage { path: path.into() });
    }
    let shown = format!("{}{}", &path[..path.len() - name.len()], staging_name(name));
    let exists = |parent, name: &str| if_found(site.lookup(parent, name)).map_err(at);
    if exists(parent, name)?.is_some() {
        if let Some(staging) = exists(parent, &staging_name(name))? {
            match exists(staging.file, TREE)? {
                Some(_) => warn(&format!("{shown} holds an unfinished import, which --discard removes")),
                // An import that was killed right after its rename has left its directory. The refusal matters more.
                None => drop(discard(site, path)),
            }
        }
        return Err(DiskError::VolumeExists { path: path.into() });
    }
    let staging = Staging::open(site, parent, staging_name(name), "import").map_err(at)?;
    let mut import = Import { staging: &staging, parent, name, path, has_progress: false };
    match import.run(source, options) {
        Err(why) if import.has_progress => Err(DiskError::Interrupted { staging: shown, source: why.into() }),
        ended => {
            staging.remove().unwrap_or_else(|why| warn(&format!("{shown} stays: {why}")));
            ended
        }
    }
}

struct Import<'a> {
    staging: &'a Staging<'a>,
    parent: FileId,
    name: &'a str,
    path: &'a str,
    /// The staging directory may hold work that is worth keeping.
    has_progress: bool,
}

impl Import<'_> {
    fn run(&mut self, mut source: Source, options: Options) -> Result<Report> {
        let Import { staging, parent, name, path, .. } = *self;
        let site = staging.site;
        let at = in_cluster(path);
        let size_bytes = source.disk.size();
        // Until it is known what earlier runs have left, no error may remove it.
        self.has_progress = true;
        let key = site.key_of(parent).map_err(at)?;
        let earlier = self.earlier(size_bytes, key.as_ref()).map_err(at)?;
        self.has_progress = earlier.is_some();
        let (file, done) = match earlier {
            Some(earlier) => earlier,
            None => (self.create(size_bytes, key, &source.name).map_err(at)?, 0),
        };
        let open = site.cluster.open_id(file, LeaseMode::Write).map_err(at)?;
        open.truncate(size_bytes).map_err(at)?;
        let mut volume = Box::new(Volume::new(site, open, path)?);
        let mut save = |done_bytes| {
            self.has_progress = true;
            staging.save(&Checkpoint { format: Format::Raw, size_bytes, done_bytes }.encode()).map_err(at)
        };
        let report = copy::copy(&mut *source.disk, &mut *volume, done, options, &mut save)?;
        source.stats.check_unchanged()?;
        source.disk.close()?;
        volume.close()?;
        site.rename((staging.directory, TREE), (parent, name)).map_err(at)?;
        Ok(report)
    }

    /// The file of an earlier run and its checkpoint, if it has the size and the key that are wanted now.
    fn earlier(&self, size_bytes: u64, key: Option<&KeyRecord>) -> client::Result<Option<(FileId, u64)>> {
        let site = self.staging.site;
        let Some(staged) = if_found(site.lookup(self.staging.directory, TREE))? else { return Ok(None) };
        let has_key = site.key_of(staged.file)?.map(|own| own.name).as_ref() == key.map(|key| &key.name);
        let decode = |bytes: &[u8]| Checkpoint::done_in(bytes, Format::Raw, size_bytes).filter(|_| has_key);
        Ok(self.staging.checkpoint(decode)?.map(|done| (staged.file, done)))
    }

    fn create(&self, size_bytes: u64, key: Option<KeyRecord>, source: &str) -> client::Result<FileId> {
        let Staging { site, directory, .. } = *self.staging;
        self.staging.save(&[])?;
        if let Some(old) = if_found(site.lookup(directory, TREE))? {
            if ![0, size_bytes].contains(&old.size_bytes) {
                warn(&format!(
                    "{source} has another size than the source of the interrupted import, which begins anew"
                ));
            }
            site.discard(directory, TREE)?;
        }
        let file = site.create(directory, TREE, FileKind::File, "")?.file;
        // A file in a staging directory does not get the key of the directory above by itself.
        if let Some(key) = key {
            let own = KeyRecord { salt: Some(shards::host::random_bytes()), ..key };
            site.set_xattr(file, KEY_XATTR.into(), own.encode())?;
        }
        site.set_xattr(file, VOLUME_XATTR.into(), b"1".into())?;
        Ok(file)
    }
}
