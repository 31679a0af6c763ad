//! Starts cargo and scripts at the top of the checkout.

use std::ffi::OsStr;
use std::path::Path;
use std::process::{Command, ExitStatus, Stdio};

/// Errors are sentences for the developer.
pub type Outcome<T = ()> = Result<T, String>;

/// The top of the checkout.
pub fn top() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().nth(2).expect("tools/xtask/ is in the checkout")
}

/// A command that runs at the top of the checkout.
pub fn command(program: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new(program);
    command.current_dir(top());
    // Cargo's variables about this program would make another cargo rebuild the crates that read them (ring).
    let prefixes = ["CARGO_PKG_", "CARGO_MANIFEST_", "CARGO_CRATE_", "CARGO_BIN_"];
    for (name, _) in std::env::vars_os() {
        if prefixes.iter().any(|prefix| name.to_string_lossy().starts_with(prefix)) {
            command.env_remove(name);
        }
    }
    command
}

pub fn cargo() -> Command {
    command(env!("CARGO"))
}

/// A script of the checkout, by its path from the top.
pub fn script(path: &str) -> Command {
    command(top().join(path))
}

/// Runs a command to its end; it must succeed.
pub fn run(command: &mut Command) -> Outcome {
    let status = command.status().map_err(|e| format!("{}: {e}", describe(command)))?;
    succeeded(command, status)
}

/// Like [`run`], and returns the standard output.
pub fn output(command: &mut Command) -> Outcome<String> {
    let ended =
        command.stderr(Stdio::inherit()).output().map_err(|e| format!("{}: {e}", describe(command)))?;
    succeeded(command, ended.status).map(|()| String::from_utf8_lossy(&ended.stdout).into_owned())
}

fn succeeded(command: &Command, status: ExitStatus) -> Outcome {
    if status.success() { Ok(()) } else { Err(format!("'{}' failed ({status})", describe(command))) }
}

fn describe(command: &Command) -> String {
    let words = std::iter::once(command.get_program()).chain(command.get_args());
    words.map(OsStr::to_string_lossy).collect::<Vec<_>>().join(" ")
}
