//! Builds test programs, and the programs that they start, and lists their tests.

use super::job::Job;
use crate::process::{Outcome, cargo, command, output};
use std::ffi::OsString;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Command;

/// A program with Rust's test harness.
#[derive(Clone)]
pub struct TestProgram {
    pub name: String,
    pub path: PathBuf,
    /// The directory of its package, where cargo would start it.
    pub dir: PathBuf,
    pub variables: Vec<(&'static str, OsString)>,
}

impl TestProgram {
    /// The names of the tests that these filters and options of the harness select.
    pub fn list(&self, args: &[String]) -> Outcome<Vec<String>> {
        let list = output(self.whole(args).args(["--list", "--format", "terse"]))?;
        Ok(list.lines().filter_map(|line| line.strip_suffix(": test")).map(String::from).collect())
    }

    /// The command that runs the tests in one process.
    pub fn whole(&self, args: &[String]) -> Command {
        let mut command = self.start(&self.path);
        command.args(args);
        command
    }

    /// Runs one test through the program `isolate`, which gives it namespaces of its own.
    pub fn job(&self, isolate: &Path, test: &str, options: &[&str]) -> Job {
        let mut command = self.start(isolate);
        command.arg(&self.path).args(["--exact", test]).args(options);
        Job::new(&format!("{} {test}", self.name), command)
    }

    fn start(&self, program: &Path) -> Command {
        let mut command = command(program);
        command.current_dir(&self.dir).envs(self.variables.iter().cloned());
        command
    }
}

/// The executables of one cargo command.
#[derive(Default)]
pub struct Artifacts {
    pub programs: Vec<PathBuf>,
    pub tests: Vec<TestProgram>,
}

impl Artifacts {
    pub fn build(cargo: &mut Command) -> Outcome<Artifacts> {
        Self::parse(&output(cargo.arg("--message-format=json-render-diagnostics"))?)
    }

    fn parse(messages: &str) -> Outcome<Artifacts> {
        let mut built = Artifacts::default();
        for message in messages.lines() {
            let Some(path) = path_in(message, "executable", "fresh") else { continue };
            if path.parent().is_some_and(|dir| dir.ends_with("deps")) {
                let mut dir = path_in(message, "manifest_path", "target").ok_or("cargo names no manifest")?;
                dir.pop();
                built.tests.push(TestProgram {
                    name: target_name(&path).into(),
                    path,
                    dir,
                    variables: vec![],
                });
            } else {
                built.programs.push(path);
            }
        }
        if built.programs.is_empty() && built.tests.is_empty() {
            return Err("cargo names no program".into());
        }
        Ok(built)
    }
}

/// The integration tests of the workspace, and the programs that they start.
pub struct Suite {
    built: Artifacts,
    /// Cargo's target directory.
    pub target: PathBuf,
    /// The directory in which tests find the programs.
    pub programs: PathBuf,
}

impl Suite {
    pub fn build() -> Outcome<Suite> {
        let built = Artifacts::build(test_cargo().args(["build", "--workspace", "--bins", "--test", "*"]))?;
        let mut names: Vec<&str> = built.tests.iter().map(|test| test.name.as_str()).collect();
        names.sort_unstable();
        if names != ["cluster", "simulator", "timed"] {
            return Err(format!(
                "the integration test programs are {names:?}: a new test belongs in cluster, simulator or timed"
            ));
        }
        let above =
            |levels| built.tests[0].path.ancestors().nth(levels).expect("target/debug/deps/TEST").into();
        Ok(Suite { programs: above(2), target: above(3), built })
    }

    /// Makes the tests start the `shipped` programs in place of those of their own build.
    pub fn replace_programs(&mut self, shipped: &[PathBuf]) -> Outcome {
        self.programs = self.target.join("release-test");
        std::fs::create_dir_all(&self.programs).map_err(|e| format!("{}: {e}", self.programs.display()))?;
        let is_shipped = |own: &&PathBuf| shipped.iter().any(|other| other.file_name() == own.file_name());
        for program in self.built.programs.iter().filter(|own| !is_shipped(own)).chain(shipped) {
            let link = self.programs.join(program.file_name().expect("a program is a file"));
            // Another run may be using the link, and a program whose link is removed can't start itself again.
            if is_same_file(program, &link) {
                continue;
            }
            let _ = std::fs::remove_file(&link);
            // A symbolic link would not do: a program looks for the others beside its real path.
            std::fs::hard_link(program, &link).map_err(|e| format!("{}: {e}", link.display()))?;
        }
        Ok(())
    }

    pub fn tests(&self, name: &str) -> TestProgram {
        let mut program =
            self.built.tests.iter().find(|test| test.name == name).expect("it is built").clone();
        program.variables.push(self.variable());
        program
    }

    /// A job for each selected test of a program.
    pub fn jobs(&self, program: &TestProgram, filters: &[String]) -> Outcome<Vec<Job>> {
        Ok(program.list(filters)?.iter().map(|test| program.job(&self.isolate(), test, &[])).collect())
    }

    pub fn isolate(&self) -> PathBuf {
        self.programs.join("isolate")
    }

    /// The command that starts a program that is no test.
    pub fn program(&self, name: &str) -> Command {
        let mut command = command(self.programs.join(name));
        command.envs([self.variable()]);
        command
    }

    /// Tells a test where the programs are. It would otherwise build them, and wait for cargo's lock.
    pub fn variable(&self) -> (&'static str, OsString) {
        ("PSTORAGE_TEST_PROGRAMS", self.programs.clone().into())
    }
}

/// Cargo for the build of the tests. It is not incremental unless the developer asks for that: incremental builds
/// inline so little that servers take twice the instructions.
pub fn test_cargo() -> Command {
    let mut cargo = cargo();
    cargo.env("CARGO_INCREMENTAL", std::env::var_os("CARGO_INCREMENTAL").unwrap_or("0".into()));
    cargo
}

fn is_same_file(one: &Path, other: &Path) -> bool {
    match (one.metadata(), other.metadata()) {
        (Ok(one), Ok(other)) => (one.dev(), one.ino()) == (other.dev(), other.ino()),
        _ => false,
    }
}

/// The value of `key` in one of cargo's JSON messages, which ends where the `next` key begins.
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
    use std::fs;
    use std::os::fd::AsRawFd;

    #[test]
    fn executables_are_read_from_cargos_messages() {
        let library = r#"{"manifest_path":"/p/Cargo.toml","target":{},"executable":null,"fresh":true}"#;
        let messages =
            [r#""/a \"b\"/deps/timed-01ab""#, r#""/a/pcs-lab""#].map(|path| library.replace("null", path));
        let Artifacts { programs, tests } = Artifacts::parse(&messages.join("\n")).unwrap();
        assert_eq!(programs, [Path::new("/a/pcs-lab")]);
        let tests: Vec<_> =
            tests.iter().map(|test| (&*test.name, test.path.to_str(), test.dir.to_str())).collect();
        assert_eq!(tests, [("timed", Some("/a \"b\"/deps/timed-01ab"), Some("/p"))]);
        assert!(Artifacts::parse(library).is_err());
    }

    #[test]
    fn shipped_programs_replace_those_of_the_tests_and_the_others_stay() {
        let target = std::env::temp_dir().join(format!("xtask-programs-{}", std::process::id()));
        let file = |name: &str| {
            let path = target.join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(&path, name).unwrap();
            path
        };
        let built =
            Artifacts { programs: vec![file("debug/pstorage"), file("debug/isolate")], tests: vec![] };
        let mut suite = Suite { built, target: target.clone(), programs: target.join("debug") };
        for shipped in ["older/pstorage", "release/pstorage"] {
            suite.replace_programs(&[file(shipped)]).unwrap();
            let found = ["pstorage", "isolate"]
                .map(|name| fs::read_to_string(Path::new(&suite.variable().1).join(name)).unwrap());
            assert_eq!(found, [shipped, "debug/isolate"]);
        }
        assert_eq!(fs::read_to_string(target.join("debug/pstorage")).unwrap(), "debug/pstorage");

        let link = suite.programs.join("pstorage").canonicalize().unwrap();
        let in_use = fs::File::open(&link).unwrap();
        suite.replace_programs(&[target.join("release/pstorage")]).unwrap();
        let own_path = fs::read_link(format!("/proc/self/fd/{}", in_use.as_raw_fd())).unwrap();
        assert_eq!(own_path, link, "a second run has taken a program from the first");
        fs::remove_dir_all(target).unwrap();
    }
}
