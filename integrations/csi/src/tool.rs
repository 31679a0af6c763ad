//! Runs other programs.

use crate::{Outcome, internal};
use std::process::{Command, Output, Stdio};
use tonic::Status;

/// Runs a program to its end, whatever its exit code.
pub fn output(command: &mut Command) -> Outcome<Output> {
    let ended = command.env("LC_ALL", "C").stdin(Stdio::null()).output();
    ended.map_err(|why| {
        Status::failed_precondition(format!("can't run {}: {why}", command.get_program().display()))
    })
}

/// Runs a program that must succeed, and returns its output without the last line end.
pub fn run(command: &mut Command) -> Outcome<String> {
    let ended = output(command)?;
    match ended.status.success() {
        true => Ok(String::from_utf8_lossy(&ended.stdout).trim_end().into()),
        false => Err(failure(command, &ended)),
    }
}

/// The message has no arguments: mount options can hold secrets.
pub fn failure(command: &Command, ended: &Output) -> Status {
    let said = String::from_utf8_lossy(if ended.stderr.is_empty() { &ended.stdout } else { &ended.stderr });
    internal(format!("{} failed ({}): {}", command.get_program().display(), ended.status, said.trim()))
}
