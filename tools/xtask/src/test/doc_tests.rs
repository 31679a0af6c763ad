//! `cargo test --doc` has rustdoc read every library, also those with `doctest = false`. Naming the other packages would
//! change the features of their dependencies, and so compile them again. So xtask stands in for rustdoc.

use crate::process::cargo;
use std::os::unix::process::CommandExt;
use std::process::Command;
use std::{env, fs};

/// Set when cargo runs xtask in place of rustdoc. Its value is the real program.
const RUSTDOC: &str = "PSTORAGE_XTASK_RUSTDOC";

/// Runs the doc tests that `cargo test --workspace` would run.
pub fn command(filters: &[String]) -> Command {
    let mut command = cargo();
    command.env(RUSTDOC, env::var_os("RUSTDOC").unwrap_or("rustdoc".into()));
    command.env("RUSTDOC", env::current_exe().expect("this program is a file"));
    command.args(["test", "--workspace", "--doc", "--"]).args(filters);
    command
}

/// Returns only if cargo has not started this process in place of rustdoc.
pub fn exec_if_wrapping(args: &[String]) {
    let Some(rustdoc) = env::var_os(RUSTDOC) else { return };
    let manifest = env::var_os("CARGO_MANIFEST_PATH").and_then(|path| fs::read_to_string(path).ok());
    if manifest.is_some_and(|text| text.lines().any(|line| line == "doctest = false")) {
        std::process::exit(0);
    }
    panic!("rustdoc: {}", Command::new(rustdoc).args(args).exec());
}
