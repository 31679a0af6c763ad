//! Runs clippy as a part of the build of the tests. `cargo clippy` would analyse every crate and dependency once more.
//!
//! `.ci/run` makes clippy's driver the compiler of the workspace. Cargo keeps those artifacts apart from all others, so
//! a crate that is fresh has been linted.

use crate::process::{Outcome, run};
use std::env;
use std::io::Write;
use std::process::{Command, Stdio};

pub const DRIVER: &str = "clippy-driver";
/// The compiler has no warning for this, and clippy has one.
const DEFECT: &str = "pub fn one() -> u8 { return 1; }";

/// Lints and builds all targets but the unit tests, which follow while the cluster tests wait.
pub fn build() -> Outcome {
    if !env::var("RUSTC_WORKSPACE_WRAPPER").is_ok_and(|wrapper| wrapper == DRIVER) {
        return Err("this is a step of .ci/run: use that, or 'cargo clippy --workspace --all-targets'".into());
    }
    if !refuses(DEFECT).map_err(|e| format!("{DRIVER}: {e}"))? {
        return Err(format!("{DRIVER} does not treat a warning as an error: check CLIPPY_ARGS"));
    }
    run(super::programs::build_command().arg("--examples"))
}

/// Lints the crate of a rustc command line, and writes no artifact.
pub fn lint_only<'a>(rustc_line: impl IntoIterator<Item = &'a str>) -> Command {
    let mut driver = Command::new(DRIVER);
    driver.args(rustc_line.into_iter().filter(|arg| !arg.starts_with("--emit=")));
    driver.arg("--emit=metadata=-").stdout(Stdio::null());
    driver
}

fn refuses(source: &str) -> std::io::Result<bool> {
    let mut driver = lint_only(["rustc", "-", "--crate-type=lib"]);
    let mut child = driver.stdin(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
    child.stdin.take().expect("it is piped").write_all(source.as_bytes())?;
    let ended = child.wait_with_output()?;
    Ok(!ended.status.success() && String::from_utf8_lossy(&ended.stderr).contains("clippy::"))
}
