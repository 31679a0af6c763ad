//! The valgrind with which instructions are counted.

use crate::conda;
use std::path::PathBuf;

/// Under Debian 12's valgrind 3.19, a client hangs in its ring.
const PACKAGE: &str = "valgrind=3.27";

/// Returns the directory of its programs.
pub fn install() -> Result<PathBuf, String> {
    // Not beside the other programs, which may be those of an installed release.
    let own = std::env::current_exe().expect("this program is a file");
    conda::install_below(own.parent().expect("a file is in a directory"), PACKAGE)
        .map_err(|why| format!("installing {PACKAGE} with micromamba: {why}"))
}
