//! `ETC/services`: the directories of the servers that were made on this host, one on each line.

use shards::input::{self, FileError, Line, TextFile};
use std::path::{Path, PathBuf};

pub const FILE: &str = "services";

pub fn read(etc: &Path) -> Result<Vec<PathBuf>, FileError> {
    Ok(TextFile::read_or_empty(&etc.join(FILE))?.entries().map(dir_of).collect())
}

/// Spaces and `#` may belong to a name, so a line is taken as it stands if there is such a directory.
pub fn dir_of(line: &Line) -> PathBuf {
    match (&*line.text, input::bare(line.shell_content())) {
        (whole, bare) if whole != bare && Path::new(whole).exists() => PathBuf::from(whole),
        (_, bare) => PathBuf::from(bare),
    }
}
