//! Builds the integration test programs, and the programs that they start, and lists their tests.

use super::job::Job;
use crate::process::{Outcome, cargo, command, output, top};
use std::path::{Path, PathBuf};
use std::process::Command;

/// The executables of one build.
pub struct TestPrograms {
    executables: Vec<PathBuf>,
}

impl TestPrograms {
    pub fn build() -> Outcome<TestPrograms> {
        let messages = output(build_command().arg("--message-format=json-render-diagnostics"))?;
        let programs = TestPrograms { executables: messages.lines().filter_map(executable).collect() };
        let tests =
            programs.executables.iter().filter(|path| path.parent().is_some_and(|dir| dir.ends_with("deps")));
        let mut names: Vec<&str> = tests.map(|path| target_name(path)).collect();
        names.sort_unstable();
        if names != ["cluster", "simulator", "timed"] {
            return Err(format!(
                "the integration test programs are {names:?}: a new test belongs in cluster, simulator or timed"
            ));
        }
        Ok(programs)
    }

    /// A job for each test of a program, in a process and namespaces of its own.
    pub fn jobs(&self, program: &str, filters: &[String]) -> Outcome<Vec<Job>> {
        let list = output(self.whole(program, filters).args(["--list", "--format", "terse"]))?;
        let job = |test: &str| {
            let mut isolated = as_cargo_starts(self.find(|path| path.ends_with("isolate")));
            isolated.arg(self.test_program(program)).args(["--exact", test]);
            Job::new(&format!("{program} {test}"), isolated)
        };
        Ok(list.lines().filter_map(|line| line.strip_suffix(": test")).map(job).collect())
    }

    /// The command that runs the tests of a program in one process.
    pub fn whole(&self, program: &str, filters: &[String]) -> Command {
        let mut command = as_cargo_starts(self.test_program(program));
        command.args(filters);
        command
    }

    /// The command that starts a program that is no test.
    pub fn program(&self, name: &str) -> Command {
        as_cargo_starts(self.find(|path| path.ends_with(name)))
    }

    fn test_program(&self, name: &str) -> &Path {
        self.find(|path| target_name(path) == name && !path.ends_with(name))
    }

    fn find(&self, is_it: impl Fn(&Path) -> bool) -> &Path {
        self.executables.iter().find(|path| is_it(path)).expect("the build has made this program")
    }
}

pub fn build_command() -> Command {
    let mut cargo = cargo();
    super::optimisation::wrap(&mut cargo);
    cargo.args(["build", "--workspace", "--bins", "--test", "*"]);
    cargo
}

/// The name and command of each program that `cargo_test` would run. They are built already.
pub fn unit_tests(mut cargo_test: Command) -> Outcome<Vec<(String, Command)>> {
    let messages =
        output(cargo_test.args(["--no-run", "--quiet", "--message-format=json-render-diagnostics"]))?;
    let program = |message: &str| {
        let (program, manifest) = (executable(message)?, path_in(message, "manifest_path", "target")?);
        let mut command = command(&program);
        command.current_dir(manifest.parent()?);
        Some((target_name(&program).to_string(), command))
    };
    let programs: Vec<_> = messages.lines().filter_map(program).collect();
    if programs.is_empty() { Err("cargo names no program".into()) } else { Ok(programs) }
}

fn as_cargo_starts(program: &Path) -> Command {
    let mut command = command(program);
    // A test that built the programs itself would wait for cargo's lock, which the build of the unit tests holds.
    command.current_dir(top().join("tests")).env("PSTORAGE_TEST_PROGRAMS_BUILT", "1");
    command
}

/// The executable that one of cargo's JSON messages names.
fn executable(message: &str) -> Option<PathBuf> {
    path_in(message, "executable", "fresh")
}

/// The value of `key`, which ends where the `next` key begins.
fn path_in(message: &str, key: &str, next: &str) -> Option<PathBuf> {
    let (_, rest) = message.split_once(&format!(r#""{key}":""#))?;
    let (path, _) = rest.split_once(&format!(r#"","{next}":"#))?;
    Some(path.replace(r#"\""#, "\"").replace(r"\\", r"\").into())
}

/// `cluster` for `deps/cluster-0123abcd`.
fn target_name(path: &Path) -> &str {
    let file = path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
    file.rsplit_once('-').map_or(file, |(name, _)| name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn executables_are_read_from_cargos_messages() {
        let message =
            r#"{"reason":"compiler-artifact","executable":"/a \"b\"/deps/timed-01ab","fresh":true}"#;
        let path = executable(message).unwrap();
        assert_eq!((path.to_str().unwrap(), target_name(&path)), ("/a \"b\"/deps/timed-01ab", "timed"));
        assert_eq!(executable(r#"{"reason":"compiler-artifact","executable":null,"fresh":true}"#), None);
    }
}
