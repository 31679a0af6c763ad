//! Objects as the files of a directory. Each is written under a name that begins with a dot, and then renamed.

use super::{Listed, Part, Store, StoreError, too_long};
use crate::{Error, Result};
use shards::text::none_if_missing;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Read, Seek, SeekFrom, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

const UNFINISHED: &str = ".unfinished-";
/// What a killed writer has left is removed by a listing after this time.
const ABANDONED_AFTER: Duration = Duration::from_secs(86_400);

pub struct Directory(pub PathBuf);

/// Creates the directory durably.
fn make_directory(path: &Path) -> io::Result<()> {
    let Some(above) = path.parent().filter(|_| !path.is_dir()) else { return Ok(()) };
    let above = if above.as_os_str().is_empty() { Path::new(".") } else { above };
    make_directory(above)?;
    fs::DirBuilder::new().recursive(true).mode(0o700).create(path)?;
    File::open(above)?.sync_all()
}

impl Directory {
    fn failed(&self, name: &str) -> impl Fn(io::Error) -> Error {
        let object = self.place_of(name);
        move |error| Error::Store { object: object.clone(), why: StoreError::Io(error.into()) }
    }

    fn write(&self, name: &str, bytes: &[u8], publish: fn(&Path, &Path) -> io::Result<()>) -> io::Result<()> {
        let path = self.0.join(name);
        let folder = path.parent().expect("it has a name");
        // A file system that is unmounted meanwhile must not leave the rest of a backup on the disk below it.
        fs::metadata(&self.0)?;
        make_directory(folder)?;
        let aside = folder.join(format!("{UNFINISHED}{}", shards::host::random_hex::<8>()));
        let mut file = File::options().write(true).create_new(true).mode(0o600).open(&aside)?;
        let written =
            file.write_all(bytes).and_then(|()| file.sync_all()).and_then(|()| publish(&aside, &path));
        none_if_missing(fs::remove_file(&aside))?;
        written.and_then(|()| File::open(folder)?.sync_all())
    }
}

impl Store for Directory {
    fn place_of(&self, name: &str) -> String {
        self.0.join(name).display().to_string()
    }

    fn put(&self, name: &str, bytes: &[u8]) -> Result<()> {
        self.write(name, bytes, |from, to| fs::rename(from, to)).map_err(self.failed(name))
    }

    fn put_if_absent(&self, name: &str, bytes: &[u8]) -> Result<()> {
        let publish = |from: &Path, to: &Path| match fs::hard_link(from, to) {
            // Some file systems have no links.
            Err(_) if !to.try_exists()? => fs::rename(from, to),
            _ => Ok(()),
        };
        make_directory(&self.0).and_then(|()| self.write(name, bytes, publish)).map_err(self.failed(name))
    }

    fn get(&self, name: &str, part: Part) -> Result<Vec<u8>> {
        let mut file = match File::open(self.0.join(name)) {
            Err(error) if error.kind() == ErrorKind::NotFound => {
                return Err(Error::Missing { object: self.place_of(name) });
            }
            opened => opened.map_err(self.failed(name))?,
        };
        let size = file.metadata().map_err(self.failed(name))?.len();
        let range = match part {
            Part::Whole { limit } if size > limit => return Err(too_long(self, name)),
            Part::Whole { .. } => 0..size,
            Part::Bytes(range) => range.start.min(size)..range.end.min(size),
        };
        let mut bytes = Vec::with_capacity((range.end - range.start) as usize);
        let read = file
            .seek(SeekFrom::Start(range.start))
            .and_then(|_| file.take(range.end - range.start).read_to_end(&mut bytes));
        read.map(|_| bytes).map_err(|error| match error.raw_os_error() {
            // A bad sector, or a checksum of the file system.
            Some(libc::EIO | libc::EBADMSG | libc::EUCLEAN) => {
                Error::Damaged { object: self.place_of(name), why: "its disk can't read it" }
            }
            _ => self.failed(name)(error),
        })
    }

    fn list(&self, folder: &str) -> Result<Vec<Listed>> {
        let (mut all, failed) = (Vec::new(), self.failed(folder));
        for entry in
            none_if_missing(fs::read_dir(self.0.join(folder))).map_err(&failed)?.into_iter().flatten()
        {
            let entry = entry.map_err(&failed)?;
            let name = entry.file_name().to_string_lossy().into_owned();
            let Some(found) = none_if_missing(fs::metadata(entry.path())).map_err(&failed)? else { continue };
            let age = found.modified().ok().and_then(|at| at.elapsed().ok());
            if name.starts_with(UNFINISHED) && age.is_some_and(|age| age > ABANDONED_AFTER) {
                let _ = fs::remove_file(entry.path()); // The directory may be read-only.
            } else if !name.starts_with('.') && found.is_file() {
                all.push(Listed {
                    name,
                    bytes: found.len(),
                    written_s: found.mtime().max(0) as u64,
                    is_archived: false,
                });
            }
        }
        Ok(all)
    }

    fn delete(&self, name: &str) -> Result<()> {
        let path = self.0.join(name);
        // A manifest must be gone for good before its packs are.
        let synced = |()| File::open(path.parent().expect("it has a name"))?.sync_all();
        none_if_missing(fs::remove_file(&path).and_then(synced)).map(drop).map_err(self.failed(name))
    }
}
