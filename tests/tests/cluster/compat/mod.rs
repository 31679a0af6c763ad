//! What a release has promised: its stored data opens, its programs' interfaces stay, and it can be upgraded while it runs.

mod fixture;
mod level_4;
mod level_5;
mod level_7;
mod level_8;
mod level_9;
mod model;
mod pins;
pub mod site;
mod upgrade;

use std::path::{Path, PathBuf};

/// `tests/fixtures`, with a directory for each release.
fn fixtures() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("fixtures")
}

/// The directory of programs that an environment variable names.
fn programs_from(variable: &str) -> Option<PathBuf> {
    let dir = PathBuf::from(std::env::var_os(variable)?);
    assert!(dir.is_absolute(), "{variable}={}: name an absolute path", dir.display());
    assert!(dir.join("pstorage-csd").is_file(), "{variable}={}: the programs are not there", dir.display());
    Some(dir)
}
