//! Reads the files of /dev, /proc and /sys, which may vanish at any moment.

use std::fs;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::Path;

pub fn is_device(found: &fs::Metadata, number: u64) -> bool {
    found.file_type().is_block_device() && found.rdev() == number
}

pub fn names_in(dir: &Path) -> impl Iterator<Item = String> + use<> {
    fs::read_dir(dir).into_iter().flatten().flatten().filter_map(|entry| entry.file_name().into_string().ok())
}
