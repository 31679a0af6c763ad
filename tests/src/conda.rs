//! Programs from conda-forge, for tests against the real thing. `micromamba` installs them below `target/`.

use crate::debian::{lock, run, with_mirror};
use crate::processes::programs;
use std::fs;
use std::path::{Path, PathBuf};

/// The directory with the programs of a package. The error says why they can't be had here.
pub fn install(package: &str) -> Result<PathBuf, String> {
    install_below(&programs(), package)
}

pub fn install_below(dir: &Path, package: &str) -> Result<PathBuf, String> {
    let all = dir.join("conda-packages");
    let (prefix, done) = (all.join(package), all.join(format!("{package}.complete")));
    fs::create_dir_all(&all).map_err(|e| format!("{}: {e}", all.display()))?;
    let _installing = lock(&all)?;
    if !done.exists() {
        let _ = fs::remove_dir_all(&prefix); // An interrupted installation may have left it.
        run(with_mirror(300)
            .args(["micromamba", "create", "-q", "-y", "-c", "conda-forge", package, "-p"])
            .arg(&prefix))?;
        fs::write(&done, "").map_err(|e| format!("{}: {e}", done.display()))?;
    }
    Ok(prefix.join("bin"))
}
