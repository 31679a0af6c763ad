//! The outputs of the jobs that have passed at one commit, so that a run of many hours can be resumed.

use crate::process::{Outcome, command, output};
use std::fs;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io;
use std::path::{Path, PathBuf};

pub struct PassedJobs {
    dir: PathBuf,
}

impl PassedJobs {
    /// The record below `parent` for the commit that is checked out. A checkout with changes has none, because nothing
    /// would tell what it has tested.
    pub fn of_checkout(parent: &Path) -> Outcome<Option<PassedJobs>> {
        if !output(command("git").args(["status", "--porcelain"]))?.is_empty() {
            return Ok(None);
        }
        let commit = output(command("git").args(["rev-parse", "HEAD"]))?;
        Ok(Some(PassedJobs::in_dir(parent.join(commit.trim()))))
    }

    pub fn in_dir(dir: PathBuf) -> PassedJobs {
        PassedJobs { dir }
    }

    pub fn clear(&self) -> Outcome {
        match fs::remove_dir_all(&self.dir) {
            Err(e) if e.kind() != io::ErrorKind::NotFound => Err(format!("{}: {e}", self.dir.display())),
            _ => Ok(()),
        }
    }

    pub fn output_of(&self, command_line: &str) -> Option<String> {
        fs::read_to_string(self.path_of(command_line)).ok()
    }

    pub fn add(&self, command_line: &str, output: &str) -> io::Result<()> {
        let path = self.path_of(command_line);
        // An output that an interruption has cut short could lack its skips.
        let partial = path.with_extension("partial");
        fs::create_dir_all(&self.dir)?;
        fs::write(&partial, output)?;
        fs::rename(partial, path)
    }

    fn path_of(&self, command_line: &str) -> PathBuf {
        let mut hasher = DefaultHasher::new();
        command_line.hash(&mut hasher);
        self.dir.join(format!("{:016x}.log", hasher.finish()))
    }
}
