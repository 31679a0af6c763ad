//! `cargo xtask release-test`: all tests, then the ignored ones, the scripts and the other long checks.
//!
//! Every server, mount and command is that of a plain `cargo build --release`. The test programs keep their own build,
//! because the simulator needs its assertions and mutants. Ignored tests and scripts are found by listing them.

use super::allowed::{self, AllowedSkips};
use super::csi;
use super::job::{Job, Tally};
use super::passed::PassedJobs;
use super::programs::{Artifacts, Suite, TestProgram, test_cargo};
use super::report::{IGNORED, Skip};
use crate::process::{Outcome, cargo, command, script, top};
use crate::upgrade;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

/// Debian's packages that must be installed for the tests whose names contain a word. Other tests fetch their own.
const PACKAGES: [(&str, &[&str]); 6] = [
    ("fio_", &["fio"]),
    ("postgresql", &["postgresql"]),
    ("doctor::", &["strace"]),
    ("package::the_rpm", &["rpm"]),
    ("package::units", &["systemd"]),
    ("guide::all_commands", &["curl", "libnbd-bin", "openssl", "qemu-utils"]),
];
/// Name, program and arguments of the checks that are neither tests nor scripts.
const LONG_RUNS: [(&str, &str, &[&str]); 7] = [
    ("counts", "counts", &[]),
    ("growth", "growth", &[]),
    ("mutants", "simulator", &["--mutants"]),
    ("scenarios", "simulator", &["--scenarios"]),
    ("campaign", "simulator", &["--campaign", "--seconds", "1800"]),
    ("coding-campaign", "simulator", &["--coding", "--seeds", "20000", "--seconds", "600"]),
    ("real-faults", "real-faults", &["--seconds", "600", "--quiet"]),
];

pub fn test(args: &[String]) -> Outcome {
    let resumes = args.first().is_some_and(|arg| arg == "--resume");
    let filters = &args[usize::from(resumes)..];
    if let Some(option) = filters.iter().find(|filter| filter.starts_with('-')) {
        return Err(format!("unknown option {option}; usage: release-test [--resume] [FILTER...]"));
    }
    let allowed = AllowedSkips::read()?;
    let mut suite = Suite::build()?;
    let passed = PassedJobs::of_checkout(&suite.target.join("release-test-passed"))?;
    match &passed {
        None if resumes => return Err("--resume needs a checkout without changes".into()),
        Some(passed) if !resumes && filters.is_empty() => passed.clear()?,
        _ => {}
    }
    let mut shipped = Artifacts::build(cargo().args(["build", "--locked", "--release"]))?.programs;
    shipped.extend(Artifacts::build(&mut csi::cargo(&suite, &["build", "--release"]))?.programs);
    suite.replace_programs(&shipped)?;

    // A developer who names checks without --resume wants to see them run.
    let tally = Tally::resuming(passed.filter(|_| resumes || filters.is_empty()));
    tally.step("installation of packages", install_packages(&suite, filters));
    let programs = super::run_short_tests(&suite, filters, &tally)?;
    let mut jobs = ignored_tests(&programs, &suite.isolate(), filters, &allowed, &tally)?;
    if is_selected(csi::MANIFESTS_TEST, filters) {
        tally.step("installation of Kubernetes", csi::install_kubernetes(&suite));
    }
    if upgrade::TESTS.iter().chain(&["upgrade-test"]).any(|name| is_selected(name, filters)) {
        let mut upgrade = test_cargo();
        upgrade.args(["xtask", "upgrade-test", "--new"]).arg(&suite.programs).envs([suite.variable()]);
        upgrade::TESTS.iter().for_each(|test| tally.forget_ignored(test));
        jobs.push(Job::new("upgrade-test", upgrade));
    }
    jobs.extend(other_checks(&suite)?.into_iter().filter(|job| is_selected(&job.name, filters)));
    // Each of these loads the whole machine, or measures it.
    tally.run_all(jobs, 1);
    finish(tally, &allowed)
}

fn is_selected(name: &str, filters: &[String]) -> bool {
    filters.is_empty() || filters.iter().any(|filter| name.contains(filter))
}

fn install_packages(suite: &Suite, filters: &[String]) -> Outcome {
    let tests = [suite.tests("cluster").list(filters)?, suite.tests("timed").list(filters)?].concat();
    let is_missing = |package: &&&str| {
        let query = command("dpkg-query").args(["-W", "-f", "${db:Status-Status}", package]).output();
        // Without dpkg, a test finds its programs or reports that they are missing.
        query.is_ok_and(|ended| ended.stdout != b"installed")
    };
    let needed = PACKAGES.iter().filter(|(word, _)| tests.iter().any(|test| test.contains(word)));
    needed
        .flat_map(|(_, packages)| *packages)
        .filter(is_missing)
        .try_for_each(|package| crate::lint::install(package))
}

/// Jobs for the ignored tests, which then no longer count as skipped. Those that may stay ignored get none.
fn ignored_tests(
    programs: &[TestProgram],
    isolate: &Path,
    filters: &[String],
    allowed: &AllowedSkips,
    tally: &Tally,
) -> Outcome<Vec<Job>> {
    let mut jobs = Vec::new();
    for program in programs {
        for test in program.list(&[filters, &["--ignored".into()]].concat())? {
            if !upgrade::TESTS.contains(&&*test) && !allowed.contains(&Skip::new(&test, IGNORED)) {
                tally.forget_ignored(&test);
                jobs.push(program.job(isolate, &test, &["--ignored"]));
            }
        }
    }
    Ok(jobs)
}

fn other_checks(suite: &Suite) -> Outcome<Vec<Job>> {
    let mut jobs = Vec::new();
    for name in scripts()? {
        let mut command = script(&name);
        command
            .env("BIN", &suite.programs)
            .env("NO_BUILD", "1")
            .env("PICTURES", suite.programs.join("pictures"));
        jobs.push(Job::new(&name, command));
    }
    for (name, program, args) in LONG_RUNS {
        let mut command = suite.program("isolate");
        command.arg(suite.programs.join(program)).args(args);
        jobs.push(Job::new(name, command));
    }
    Ok(jobs)
}

/// The executable shell scripts in tests/, by their paths from the top.
fn scripts() -> Outcome<Vec<String>> {
    let failed = |e| format!("tests/: {e}");
    let mut names = Vec::new();
    for entry in std::fs::read_dir(top().join("tests")).map_err(failed)? {
        let entry = entry.map_err(failed)?;
        let name = format!("tests/{}", entry.file_name().display());
        if name.ends_with(".sh") && entry.metadata().map_err(failed)?.permissions().mode() & 0o100 != 0 {
            names.push(name);
        }
    }
    names.sort();
    Ok(names)
}

fn finish(tally: Tally, allowed: &AllowedSkips) -> Outcome {
    let unlisted: Vec<String> =
        tally.skips().iter().filter(|skip| !allowed.contains(skip)).map(Skip::to_string).collect();
    if !unlisted.is_empty() {
        tally.fail(&format!("skips that {} does not list", allowed::FILE), unlisted.join("\n"));
    }
    tally.finish()
}

#[cfg(test)]
mod tests {
    use super::super::job::tests::shell;
    use super::*;

    /// Answers as a test program with the test `short` and the ignored ones `long` and `generate`.
    const HARNESS: &str = r#"
        case "$*" in
        "--ignored --list --format terse") printf 'long: test\ngenerate: test\n' ;;
        "--exact long --ignored") eval "$LONG"; echo 'test result: ok. 1 passed; 0 failed; 0 ignored;' ;;
        "") printf 'test short ... ok\ntest long ... ignored\ntest generate ... ignored, writes files\n'
            echo 'test result: ok. 1 passed; 0 failed; 2 ignored;' ;;
        *) exit 1 ;;
        esac"#;

    #[test]
    fn every_ignored_test_runs_unless_it_is_listed_and_must_not_skip() {
        let dir = std::env::temp_dir();
        let path = dir.join(format!("xtask-harness-{}", std::process::id()));
        // A file that this process had open for writing could be busy in the child of another test.
        let write = r#"printf '#!/bin/sh\n%s\n' "$1" > "$0" && chmod +x "$0""#;
        crate::process::run(command("sh").args(["-c", write]).arg(&path).arg(HARNESS)).unwrap();
        let release = |list: &str, long: &str| {
            let variables = vec![("LONG", long.into())];
            let program = TestProgram { name: "p".into(), path: path.clone(), dir: dir.clone(), variables };
            let (tally, allowed) = (Tally::new(), AllowedSkips::parse(list).unwrap());
            tally.run(Job::new("p", program.whole(&[])));
            tally.run_all(ignored_tests(&[program], "env".as_ref(), &[], &allowed, &tally).unwrap(), 1);
            finish(tally, &allowed)
        };
        let (list, skip) = ("generate | ignored* | no check\n", "echo 'SKIPPED: long: no fio'");
        assert_eq!(release(list, "true"), Ok(()));
        assert_eq!(release(list, "exit 1"), Err("failed: p long".into()));
        assert_eq!(release("", "true"), Err("failed: p generate".into()));
        assert!(release(list, skip).unwrap_err().ends_with("does not list"));
        let list = format!("{list}long | no fio | optional");
        assert_eq!(release(&list, skip), Ok(()));
        assert_eq!(release(&list, "exit 1"), Err("failed: p long".into()));
        std::fs::remove_file(path).unwrap();
    }

    #[test]
    fn an_ignored_test_that_no_job_has_run_fails_the_release() {
        let tally = Tally::new();
        tally.run(shell(
            "echo 'test doc ... ignored'; echo 'test result: ok. 1 passed; 0 failed; 1 ignored;'",
        ));
        assert!(finish(tally, &AllowedSkips::parse("").unwrap()).unwrap_err().ends_with("does not list"));
    }

    #[test]
    fn scripts_are_found_but_not_the_files_that_they_source() {
        let found = scripts().unwrap();
        assert!(
            found.contains(&"tests/apps.sh".into()) && !found.contains(&"tests/common.sh".into()),
            "{found:?}"
        );
    }
}
