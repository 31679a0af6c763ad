//! Replaces small files atomically and durably.

use crate::text::none_if_missing;
use std::fs::{File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

/// Writes a temporary file, syncs it, renames it over the old one and syncs the directory.
pub fn replace_file(path: &Path, bytes: &[u8]) -> io::Result<()> {
    replace(path, bytes, OpenOptions::new().write(true).create(true).truncate(true))
}

/// Like [`replace_file`], but only the owner (root) can read the file.
pub fn replace_secret(path: &Path, bytes: &[u8]) -> io::Result<()> {
    // A crash may have left the temporary file with other permissions.
    none_if_missing(std::fs::remove_file(aside(path)))?;
    replace(path, bytes, OpenOptions::new().write(true).create_new(true).mode(0o600))
}

fn aside(path: &Path) -> PathBuf {
    path.with_extension("new")
}

fn replace(path: &Path, bytes: &[u8], how: &OpenOptions) -> io::Result<()> {
    // A bare file name has an empty parent.
    let parent = path.parent().filter(|p| *p != Path::new("")).unwrap_or(Path::new("."));
    std::fs::create_dir_all(parent)?;
    let aside = aside(path);
    let mut file = how.open(&aside)?;
    file.write_all(bytes)?;
    file.sync_all()?;
    drop(file);
    std::fs::rename(&aside, path)?;
    File::open(parent)?.sync_all()
}
