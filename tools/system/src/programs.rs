//! Finds and runs other programs.

use crate::error::{Error, Result, at};
use std::ffi::OsStr;
use std::fs::File;
use std::io::{Read, Seek};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// One of our programs, of the same version as this one.
pub fn own_program(name: &str) -> Result<PathBuf> {
    Ok(std::env::current_exe().map_err(Error::OwnPath)?.with_file_name(name))
}

/// A program of the system. After `su`, PATH lacks the directories of most.
pub fn find_program(name: &str) -> Result<PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let dirs = std::env::split_paths(&path).chain(["/usr/sbin", "/sbin"].map(PathBuf::from));
    dirs.map(|dir| dir.join(name))
        .find(|path| path.is_file())
        .ok_or_else(|| Error::NotInstalled { program: name.into() })
}

/// Runs a program to its end, and returns its output.
pub fn run(program: &Path, arguments: &[&dyn AsRef<OsStr>]) -> Result<String> {
    let mut command = Command::new(program);
    let mut errors = capture_errors(command.args(arguments).env("LC_ALL", "C"))?;
    let mut output = tempfile::tempfile().map_err(temporary_file_error)?;
    let status =
        command.stdout(output.try_clone().map_err(temporary_file_error)?).status().map_err(at(program))?;
    if status.success() {
        return Ok(text_of(&mut output));
    }
    let program = program.file_name().unwrap_or_default().display().to_string();
    Err(Error::Failed { program, status, stderr: text_of(&mut errors) })
}

/// A file, because a pipe would stay open in what the program leaves running.
pub fn capture_errors(command: &mut Command) -> Result<File> {
    let file = tempfile::tempfile().map_err(temporary_file_error)?;
    command.stdin(Stdio::null()).stderr(file.try_clone().map_err(temporary_file_error)?);
    Ok(file)
}

fn temporary_file_error(error: std::io::Error) -> Error {
    at(&std::env::temp_dir())(error)
}

/// What was captured in a file, on one line.
pub fn text_of(file: &mut File) -> String {
    let mut bytes = Vec::new();
    let _ = file.rewind().and_then(|()| file.read_to_end(&mut bytes)); // Then there is nothing to show.
    String::from_utf8_lossy(&bytes).lines().map(str::trim).collect::<Vec<_>>().join(" ")
}
